//! Writes, the log commands that carry them, and their outcomes.
//!
//! These encodings are also stored on disk: commands in log entries, and outcomes as a session's cached
//! results.

use bytes::Bytes;

use crate::types::account::Account;
use crate::types::{ClientId, Sequence};
use crate::wire::codec::Writer;
use crate::wire::layout::{Key, UpTo, Value, formats, layout};

/// The maximum number of bytes of the current value that a failed compare-and-set returns.
pub const MAX_MISMATCH_BYTES: usize = 1 << 10;

/// A write operation, with the client id and sequence number that ensure it is applied only once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The session that this write belongs to.
    pub client: ClientId,
    /// The write's number within its session. A retry uses the same number.
    pub sequence: Sequence,
    /// The client has received the responses to all its writes below this number, so their cached results can
    /// be dropped. Zero acknowledges nothing.
    pub acknowledged: Sequence,
    /// The change to apply.
    pub operation: Operation,
}

/// A change to the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Sets a key's value, creating the key if needed.
    Put {
        /// The key to set, 1 byte to 4 KiB.
        key: Bytes,
        /// The new value, at most 1 MiB.
        value: Bytes,
    },
    /// Removes a key and its value.
    Delete {
        /// The key to remove.
        key: Bytes,
    },
    /// Sets a key only if its current value equals `expected`.
    CompareAndSet {
        /// The key to compare and set.
        key: Bytes,
        /// The required current value, or `None` if the key must be absent.
        expected: Option<Bytes>,
        /// The value to store if the comparison succeeds.
        new: Bytes,
    },
    /// Closes a session, either another client's or the writer's own.
    CloseSession {
        /// The id of the session to close.
        client: ClientId,
    },
}

/// The result of applying a write. Negative results are also cached and returned again for retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation took effect.
    Done,
    /// The key to delete or the session to close did not exist.
    NotFound,
    /// A compare-and-set found a different value than expected, and changed nothing.
    Mismatch {
        /// The current value, truncated to [`MAX_MISMATCH_BYTES`], or `None` if the key is absent.
        current: Option<Bytes>,
        /// Whether `current` is only a prefix of the value.
        truncated: bool,
    },
}

/// The buffer space reserved for an encoded write in addition to its key and values. The buffer grows if a
/// long client name does not fit.
const USUAL_OVERHEAD_BYTES: usize = 64;

/// A state machine command, carried in a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A write from a plain-text client.
    Write(Write),
    /// A write from a client with a certificate. The leader adds the client's account (a hash of its name),
    /// so that every node counts the session against the same user's limit.
    AuthenticatedWrite(Account, Write),
    /// Removes the ephemeral sessions that have expired as of this entry's timestamp.
    ExpireSessions,
}

layout! { struct Write { client, sequence, acknowledged, operation } }

impl Operation {
    /// Returns the key that this operation modifies, or `None` if it closes a session.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Operation::Put { key, .. } | Operation::Delete { key } | Operation::CompareAndSet { key, .. } => {
                Some(key)
            }
            Operation::CloseSession { .. } => None,
        }
    }

    /// Returns the total size of the key and values, in bytes.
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

    /// Encodes the command as the payload of a log entry.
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
