//! Writes, the commands that become log entries, and what they come to.
//!
//! These bytes are stored: in the log as part of an entry, and with a session as a kept result.

use bytes::Bytes;

use crate::types::account::Account;
use crate::types::{ClientId, Sequence};
use crate::wire::codec::Writer;
use crate::wire::layout::{Key, UpTo, Value, formats, layout};

/// A value in a mismatch is cut to this many bytes.
pub const MAX_MISMATCH_BYTES: usize = 1 << 10;

/// A write and the identity by which it is applied once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// Whose write it is.
    pub client: ClientId,
    /// The client's number for it.
    pub sequence: Sequence,
    /// The client has the answers to all its writes below this number; they may be forgotten.
    /// Zero says nothing.
    pub acknowledged: Sequence,
    /// What it does.
    pub operation: Operation,
}

/// What a write does to the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Sets a key.
    Put {
        /// The key.
        key: Bytes,
        /// Its value from now on.
        value: Bytes,
    },
    /// Removes a key.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Sets a key if its value is as expected.
    CompareAndSet {
        /// The key.
        key: Bytes,
        /// The value that it must have; `None`: it must be absent.
        expected: Option<Bytes>,
        /// Its value if so.
        new: Bytes,
    },
    /// Ends a session: of another client, or the writer's own by its last write.
    CloseSession {
        /// The session's owner.
        client: ClientId,
    },
}

/// What a write came to. It is a result, also where it is a "no": it is kept and given again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Done.
    Done,
    /// The key to delete, or the session to end, was not there.
    NotFound,
    /// The value to compare with was another.
    Mismatch {
        /// The value that the key has, cut to [`MAX_MISMATCH_BYTES`]; `None` if it is absent.
        current: Option<Bytes>,
        /// Whether `current` was cut.
        truncated: bool,
    },
}

/// What a write's encoding has besides keys and values, unless its client has a long name.
const USUAL_OVERHEAD_BYTES: usize = 64;

/// An entry's command for the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A write of a plain-text client.
    Write(Write),
    /// A write of a client with a certificate. The leader adds the account, so that every node charges the same identity.
    AuthenticatedWrite(Account, Write),
    /// Forget the library sessions that are too old by this entry's stamp.
    ExpireSessions,
}

layout! { struct Write { client, sequence, acknowledged, operation } }

impl Operation {
    /// The key that is written, if it is one.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Operation::Put { key, .. } | Operation::Delete { key } | Operation::CompareAndSet { key, .. } => {
                Some(key)
            }
            Operation::CloseSession { .. } => None,
        }
    }

    /// Bytes of the key and the values.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        match self {
            Operation::Put { key, value } => key.len() + value.len(),
            Operation::Delete { key } => key.len(),
            Operation::CompareAndSet { key, expected, new } => {
                key.len() + expected.as_ref().map_or(0, Bytes::len) + new.len()
            }
            Operation::CloseSession { .. } => 0,
        }
    }
}

layout! {
    enum Operation "operation" {
        1 => Put { key: Key, value: Value },
        2 => Delete { key: Key },
        3 => CompareAndSet { key: Key, expected: Option<Value>, new: Value },
        4 => CloseSession { client },
    }
}
formats! { part Operation }

impl Command {
    /// Returns the command for a write that `account` sent.
    #[must_use]
    pub fn write(account: Account, write: Write) -> Self {
        match account {
            Account::ANONYMOUS => Self::Write(write),
            _ => Self::AuthenticatedWrite(account, write),
        }
    }

    /// Returns the write in this command, if it is one.
    #[must_use]
    pub fn as_write(&self) -> Option<&Write> {
        match self {
            Self::Write(write) | Self::AuthenticatedWrite(_, write) => Some(write),
            Self::ExpireSessions => None,
        }
    }

    /// The encoding by itself, as an entry holds it.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let payload_bytes = self.as_write().map_or(0, |write| write.operation.payload_bytes());
        let mut out = Writer::with_capacity(USUAL_OVERHEAD_BYTES + payload_bytes);
        self.encode(&mut out);
        out.into_bytes()
    }
}

layout! {
    enum Command "command" {
        1 => Write(write),
        3 => ExpireSessions,
        5 => AuthenticatedWrite(account, write),
    }
}
formats! { whole Command }

layout! {
    enum Outcome "outcome" {
        0 => Done,
        1 => NotFound,
        2 => Mismatch { current: Option<UpTo<MAX_MISMATCH_BYTES>>, truncated },
    }
}
formats! { part Outcome }

layout! {
    enum ClientId "client id" {
        0 => Ephemeral { born, nonce },
        1 => Named(name),
    }
}
