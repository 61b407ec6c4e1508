//! What nodes answer.

use bytes::Bytes;

use super::command::Outcome;
use super::members::MemberList;
use super::status::{NodeStatus, SessionInfo};
use crate::types::{ClusterTime, Revision, Term};
use crate::wire::MAX_SNAPSHOT_CHUNK_BYTES;
use crate::wire::entry::SnapshotId;
use crate::wire::hello::MemberAddress;
use crate::wire::layout::{Key, Line, UpTo, Value, formats, layout};

/// Rows in one answer to a scan, at most.
pub const MAX_SCAN_PAIRS: u32 = 10_000;
/// Bytes of keys and values in one answer to a scan, at most, but for a single larger row.
pub const MAX_SCAN_BYTES: usize = 1 << 20;

/// One answer of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The request's id.
    pub id: u64,
    /// The revision of the state that this answer reflects; of a write, the one that it made.
    pub revision: Revision,
    /// The answer itself.
    pub body: ResponseBody,
}

/// What a node answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResponseBody {
    /// The write was applied.
    Written {
        /// What it came to.
        outcome: Outcome,
        /// It had been applied before this attempt; this is the result of then.
        cached: bool,
    },
    /// The answer to a get.
    Value(Option<Bytes>),
    /// The answer to a scan.
    Pairs {
        /// Keys and values, in byte order of the keys.
        pairs: Vec<(Bytes, Bytes)>,
        /// Whether there are more after the last of them.
        more: bool,
    },
    /// The answer to a status request.
    Status(Box<NodeStatus>),
    /// The node asked for leads now.
    Transferred,
    /// The answer to a list of sessions.
    Sessions(Vec<SessionInfo>),
    /// Not done; see [`RequestError::is_definite`].
    Error(RequestError),
    /// A snapshot is durable on the node that was asked.
    SnapshotSaved(SnapshotId),
    /// Some bytes of a backup.
    BackupChunk {
        /// The snapshot that is the backup. If the request named another, the backup begins anew.
        snapshot: SnapshotId,
        /// Where the bytes begin.
        offset: u64,
        /// The bytes, at most [`MAX_SNAPSHOT_CHUNK_BYTES`], inside the file; none at the snapshot's end.
        chunk: Bytes,
    },
    /// The answer to a list of the members.
    Members(MemberList),
    /// A change of the members is committed, and the leader goes on with it; or nothing had to change. What
    /// that means, and what to do next, for people.
    MembersChanged(String),
}

/// Why a request was not done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// Ask the leader.
    NotLeader {
        /// The node's term.
        term: Term,
        /// Who leads it, if the node knows.
        leader: Option<MemberAddress>,
    },
    /// No leader was found within the time that a node keeps a request.
    NoLeader,
    /// A cap is reached; try again later.
    Busy(String),
    /// A key or value above its limit.
    TooLarge(String),
    /// The request makes no sense.
    Malformed(String),
    /// The same client used this number for another write.
    SequenceReused,
    /// This client id has no session, and cannot open one now. This attempt was not applied.
    SessionExpired {
        /// The time of which a new id is to be made.
        cluster_time: ClusterTime,
        /// The id never had a session and never will: no write under it was applied, or will be. Otherwise
        /// nobody knows what became of earlier attempts.
        unused: bool,
    },
    /// The number lies below those whose results are kept. This attempt was not applied; an
    /// earlier one may have been.
    OutcomeForgotten,
    /// This node led when it took the write and leads no more: the write may yet be applied. Of a
    /// hand-over: the node that shall lead was told so, and may yet come to it.
    LeadershipLost,
    /// Leadership was not handed over, nor will it be by this request.
    TransferFailed(String),
    /// The disks of so many nodes are nearly full that a majority has no room for the write.
    NoSpace(String),
    /// The node is in no cluster: there is none yet, or its directory is empty and the others keep it
    /// out. The text says what it waits for.
    NoCluster(String),
    /// The members are not changed. The text says why, and what to do.
    Members(String),
    /// The members have changed since the client looked, or are about to: it may look again.
    MembersMoved,
    /// The certificate of whoever asks does not have the right. The text names it.
    Forbidden(String),
}

impl Response {
    fn is_sound(&self) -> bool {
        match &self.body {
            ResponseBody::BackupChunk { snapshot, offset, chunk } => snapshot.has_chunk(*offset, chunk.len()),
            _ => true,
        }
    }
}

layout! {
    struct Response { id, revision, body } if Response::is_sound, "chunk of a snapshot"
}
formats! { whole Response }

impl ResponseBody {
    /// How large it is, about: what each value and row takes, and the bytes in them.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        const PAIR_BYTES: usize = 64;
        match self {
            ResponseBody::Value(value) => PAIR_BYTES + value.as_ref().map_or(0, Bytes::len),
            ResponseBody::Pairs { pairs, .. } => {
                PAIR_BYTES
                    + pairs.iter().map(|(key, value)| PAIR_BYTES + key.len() + value.len()).sum::<usize>()
            }
            ResponseBody::Sessions(sessions) => PAIR_BYTES * (1 + sessions.len()),
            ResponseBody::BackupChunk { chunk, .. } => PAIR_BYTES + chunk.len(),
            _ => PAIR_BYTES,
        }
    }
}

layout! {
    enum ResponseBody "response type" {
        1 => Written { outcome, cached },
        2 => Value(value: Option<Value>),
        3 => Pairs { pairs: Vec<(Key, Value)>, more },
        4 => Status(status),
        5 => Transferred,
        6 => Sessions(sessions),
        8 => Error(error),
        9 => SnapshotSaved(snapshot),
        10 => BackupChunk { snapshot, offset, chunk: UpTo<MAX_SNAPSHOT_CHUNK_BYTES> },
        11 => Members(list),
        12 => MembersChanged(message: Line),
    }
}

impl RequestError {
    /// Whether this very attempt was certainly not applied and never will be.
    #[must_use]
    pub fn is_definite(&self) -> bool {
        !matches!(self, RequestError::LeadershipLost)
    }
}

layout! {
    enum RequestError "refusal" {
        1 => NotLeader { term, leader },
        2 => NoLeader,
        3 => Busy(message: Line),
        4 => TooLarge(message: Line),
        5 => Malformed(message: Line),
        6 => SequenceReused,
        7 => SessionExpired { cluster_time, unused },
        8 => OutcomeForgotten,
        9 => LeadershipLost,
        10 => TransferFailed(message: Line),
        11 => NoSpace(message: Line),
        12 => NoCluster(message: Line),
        13 => Members(message: Line),
        14 => MembersMoved,
        15 => Forbidden(message: Line),
    }
}
