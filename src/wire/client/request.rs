//! What clients ask.

use bytes::Bytes;

use super::command::{Operation, Write};
use super::{MemberChange, SeenMembers};
use crate::types::{NodeId, Term};
use crate::wire::MAX_KEY_BYTES;
use crate::wire::codec::{DecodeError, Writer};
use crate::wire::entry::SnapshotId;
use crate::wire::layout::{Key, UpTo, layout, put, take_whole};

/// One request of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The client's number for this request on this connection; the answer carries it.
    pub id: u64,
    /// How long the client will still wait, in milliseconds.
    pub time_left_ms: u32,
    /// A leader that the client found silent: do not send it back there.
    pub unresponsive_leader: Option<UnresponsiveLeader>,
    /// What is asked.
    pub body: RequestBody,
}

/// A leader that did not answer, as far as the client knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnresponsiveLeader {
    /// The silent node.
    pub id: NodeId,
    /// The term in which it led.
    pub term: Term,
}

/// What a request asks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestBody {
    /// A write, applied exactly once however often it is sent. Only the leader takes it.
    Write(Write),
    /// One key's value. Linearizable, or what the asked node has if `stale`.
    Get {
        /// The key, 1 byte to 4 KiB.
        key: Bytes,
        /// Answer at once from the node's own state.
        stale: bool,
    },
    /// The rows whose keys begin with a prefix, in byte order of the keys.
    Scan {
        /// The prefix, 0 bytes to 4 KiB.
        prefix: Bytes,
        /// Only keys above this one: the last key of the page before.
        after: Option<Bytes>,
        /// At most this many rows (and never more than [`super::MAX_SCAN_PAIRS`]).
        limit: u32,
        /// Answer at once from the node's own state.
        stale: bool,
    },
    /// The asked node's own view.
    Status,
    /// Hand leadership over. Only the leader takes it.
    Transfer {
        /// The node that shall lead.
        to: NodeId,
    },
    /// The named sessions. Linearizable.
    ListSessions,
    /// Take a snapshot now, on the asked node. Answered once it is durable there.
    Snapshot,
    /// The next bytes of a backup. The first request names no snapshot: the node answers with one
    /// that has all that was acknowledged before. An answer that names another snapshot than the
    /// request begins the backup anew.
    Backup {
        /// The snapshot of which the caller has the bytes before `offset`.
        snapshot: Option<SnapshotId>,
        /// Where the bytes asked for begin.
        offset: u64,
    },
    /// The members, as the leader sees them.
    Members,
    /// Change the members. Only the leader takes it, and only if nothing has changed since the client
    /// looked. Answered once the goal is committed.
    ChangeMembers {
        /// See [`super::MemberList::seen`].
        seen: SeenMembers,
        /// What shall become of them.
        change: MemberChange,
    },
}

/// Why a payload is no request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestDecodeError {
    /// The request's id, if it could still be read: then there is somebody to answer.
    pub id: Option<u64>,
    /// What is wrong.
    pub error: DecodeError,
}

impl Request {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Writer) {
        put(self, out);
    }

    /// Takes the encoding of exactly one request.
    pub fn decode(payload: Bytes) -> Result<Self, RequestDecodeError> {
        let id = payload.first_chunk().map(|id| u64::from_le_bytes(*id));
        take_whole(payload).map_err(|error| RequestDecodeError { id, error })
    }
}

layout! { struct Request { id, time_left_ms, unresponsive_leader, body } }
layout! { struct UnresponsiveLeader { id, term } }

impl RequestBody {
    /// Copies its keys and values. A decoded request holds slices of its connection's input buffer, and would keep
    /// that whole buffer allocated while it waits.
    pub fn detach(&mut self) {
        let fields = match self {
            RequestBody::Write(write) => match &mut write.operation {
                Operation::Put { key, value } => [Some(key), Some(value), None],
                Operation::Delete { key } => [Some(key), None, None],
                Operation::CompareAndSet { key, expected, new } => [Some(key), expected.as_mut(), Some(new)],
                Operation::CloseSession { .. } => return,
            },
            RequestBody::Get { key, .. } => [Some(key), None, None],
            RequestBody::Scan { prefix, after, .. } => [Some(prefix), after.as_mut(), None],
            RequestBody::Status
            | RequestBody::Transfer { .. }
            | RequestBody::ListSessions
            | RequestBody::Snapshot
            | RequestBody::Backup { .. }
            | RequestBody::Members
            | RequestBody::ChangeMembers { .. } => return,
        };
        for bytes in fields.into_iter().flatten() {
            *bytes = Bytes::copy_from_slice(bytes);
        }
    }

    /// Bytes of keys and values in it: what it takes in memory while it waits, give or take a
    /// hundred.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        match self {
            RequestBody::Write(write) => write.operation.payload_bytes(),
            RequestBody::Get { key, .. } => key.len(),
            RequestBody::Scan { prefix, after, .. } => prefix.len() + after.as_ref().map_or(0, Bytes::len),
            RequestBody::Status
            | RequestBody::Transfer { .. }
            | RequestBody::ListSessions
            | RequestBody::Snapshot
            | RequestBody::Backup { .. }
            | RequestBody::Members
            | RequestBody::ChangeMembers { .. } => 0,
        }
    }
}

layout! {
    enum RequestBody "request type" {
        1 => Write(write),
        2 => Get { key: Key, stale },
        3 => Scan { prefix: UpTo<MAX_KEY_BYTES>, after: Option<Key>, limit, stale },
        4 => Status,
        5 => Transfer { to },
        6 => ListSessions,
        8 => Snapshot,
        9 => Backup { snapshot, offset },
        10 => Members,
        11 => ChangeMembers { seen, change },
    }
}
