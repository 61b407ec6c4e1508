//! The requests that clients send to nodes.

use bytes::Bytes;

use super::command::{Operation, Write};
use super::{MemberChange, SeenMembers};
use crate::types::{NodeId, Term};
use crate::wire::MAX_KEY_BYTES;
use crate::wire::codec::{DecodeError, Writer};
use crate::wire::entry::SnapshotId;
use crate::wire::layout::{Key, UpTo, layout, put, take_whole};

/// A request from a client to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// An id that the client chooses, unique on this connection. The response repeats it.
    pub id: u64,
    /// The time until the client gives up on this request, in milliseconds.
    pub time_left_ms: u32,
    /// A leader that did not respond to the client. The node should not redirect the client there.
    pub unresponsive_leader: Option<UnresponsiveLeader>,
    /// The type of request and its arguments.
    pub body: RequestBody,
}

/// A leader that a client has found to be unresponsive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnresponsiveLeader {
    /// The id of the unresponsive leader.
    pub id: NodeId,
    /// The term in which that node was the leader.
    pub term: Term,
}

/// The type of a request, with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestBody {
    /// A write, which is applied only once even if it is retried. Only the leader accepts it.
    Write(Write),
    /// Reads one key. The read is linearizable unless `stale` is set.
    Get {
        /// The key, 1 byte to 4 KiB.
        key: Bytes,
        /// Whether to respond immediately from the node's local state, which may be out of date.
        stale: bool,
    },
    /// Reads the key-value pairs whose keys start with a prefix, in byte order of the keys.
    Scan {
        /// The prefix, 0 bytes to 4 KiB.
        prefix: Bytes,
        /// If set, only greater keys are returned. Pass the last key of the previous page.
        after: Option<Bytes>,
        /// The maximum number of pairs to return. The node also limits it to [`super::MAX_SCAN_PAIRS`].
        limit: u32,
        /// Whether to respond immediately from the node's local state, which may be out of date.
        stale: bool,
    },
    /// Requests the status of the receiving node.
    Status,
    /// Transfers leadership to another node. Only the leader accepts it.
    Transfer {
        /// The node that should become the leader.
        to: NodeId,
    },
    /// Lists the named sessions. The read is linearizable.
    ListSessions,
    /// Makes the receiving node take a snapshot. The node responds once the snapshot is durable.
    Snapshot,
    /// Requests the next chunk of a backup. For the first request, `snapshot` is `None` and the node picks a
    /// snapshot that includes all writes acknowledged so far. If a later response carries a different
    /// snapshot id, the client must restart the backup.
    Backup {
        /// The snapshot of which the client has received the first `offset` bytes, or `None` in the first
        /// request.
        snapshot: Option<SnapshotId>,
        /// The byte offset of the requested chunk in the snapshot file.
        offset: u64,
    },
    /// Requests the leader's view of the members.
    Members,
    /// Changes the membership. Only the leader accepts this request, and only if the configuration is still
    /// the one in `seen`. The leader responds once it has committed the intent to make the change, which may
    /// be before the change is complete.
    ChangeMembers {
        /// The configuration that the change is based on. See [`super::MemberList::seen`].
        seen: SeenMembers,
        /// The change to make.
        change: MemberChange,
    },
}

/// An error from decoding a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestDecodeError {
    /// The request's id, if it was readable. The node needs it to send an error response.
    pub id: Option<u64>,
    /// The reason why decoding failed.
    pub error: DecodeError,
}

impl Request {
    /// Appends the encoded request to `out`.
    pub fn encode(&self, out: &mut Writer) {
        put(self, out);
    }

    /// Decodes a request that must fill all of `payload`.
    pub fn decode(payload: Bytes) -> Result<Self, RequestDecodeError> {
        let id = payload.first_chunk().map(|id| u64::from_le_bytes(*id));
        take_whole(payload).map_err(|error| RequestDecodeError { id, error })
    }
}

layout! { struct Request { id, time_left_ms, unresponsive_leader, body } }
layout! { struct UnresponsiveLeader { id, term } }

impl RequestBody {
    /// Copies the request's keys and values into separate allocations. A decoded request holds slices of its
    /// connection's input buffer, and would otherwise keep that whole buffer allocated while the request is
    /// pending.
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

    /// Returns the total size of the keys and values, which approximates the request's memory use.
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
