//! What nodes say to each other once they have shaken hands.
//!
//! Names and fields are those of the paper's Figure 2, with two departures. `candidateId` and
//! `leaderId` are not fields: the sender is known from its link, and no message can claim another.
//! And every answer carries what it answers (a round, an index), since late answers are common.
//!
//! | message | from | to | answered by |
//! |---|---|---|---|
//! | PreVote | pre-candidate | all | PreVoteResponse |
//! | PreVote | a follower that was told to take over | its leader | PreVoteResponse |
//! | RequestVote | candidate | all | RequestVoteResponse |
//! | AppendEntries | leader | each follower | AppendEntriesResponse, after the follower's disk |
//! | InstallSnapshot | leader | a follower that lacks what the log no longer has | InstallSnapshotResponse |
//! | Heartbeat | leader | each follower | HeartbeatResponse, at once |
//! | ReadIndex | follower | leader | ReadIndexResponse, when a round has confirmed it |
//! | TimeoutNow | leader | one follower | its PreVote |
//! | Admit | a member | a member that does not know of it yet | - |
//! | Knock | a member | its leader | - |
//! | PeerStatus | every member | every other | - |

mod join;
mod status;

use bytes::Bytes;

use super::MAX_SNAPSHOT_CHUNK_BYTES;
use super::entry::{Entries, Entry, SnapshotId};
use super::layout::{UpTo, formats, layout};
use crate::types::{LogIndex, Term};

pub use join::{JoinAccept, JoinRequest};
pub use status::{DiskSpace, PeerStatus, SpaceLevel};

/// A message from one member to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// "Would you vote for me?" (thesis 9.6). Changes nothing at the receiver.
    PreVote(PreVote),
    /// The answer to it.
    PreVoteResponse(PreVoteResponse),
    /// "Invoked by candidates to gather votes" (Figure 2).
    RequestVote(RequestVote),
    /// The answer to it: a promise, sent only once it is durable.
    RequestVoteResponse(RequestVoteResponse),
    /// "Invoked by leader to replicate log entries" (Figure 2).
    AppendEntries(AppendEntries),
    /// The answer to it.
    AppendEntriesResponse(AppendEntriesResponse),
    /// A heartbeat, which is also a read round (thesis 6.4) and carries the commit index.
    Heartbeat(Heartbeat),
    /// The answer to it. It says only "I am loyal to you in this term", never how far a log goes.
    HeartbeatResponse(HeartbeatResponse),
    /// A follower asks for the commit index, for reads of its own (thesis 6.4).
    ReadIndex(ReadIndex),
    /// The answer to it.
    ReadIndexResponse(ReadIndexResponse),
    /// "Start an election at once" (thesis 3.10).
    TimeoutNow(TimeoutNow),
    /// "Invoked by leader to send chunks of a snapshot to a follower" (the paper's Figure 13).
    InstallSnapshot(InstallSnapshot),
    /// The answer to it.
    InstallSnapshotResponse(InstallSnapshotResponse),
    /// The receiver belongs to a cluster, and does not know of it yet.
    JoinAccept(JoinAccept),
    /// Somebody wants to come in who was invited.
    JoinRequest(JoinRequest),
    /// How a member stands, and how far it saw others come. No answer to anybody depends on it.
    PeerStatus(PeerStatus),
}

/// Fields of PreVote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreVote {
    /// The term that the sender would campaign in: one above its own.
    pub term: Term,
    /// Index of the sender's last log entry.
    pub last_log_index: LogIndex,
    /// Term of the sender's last log entry.
    pub last_log_term: Term,
    /// Counts the sender's pre-votes, so that an old answer is told from a new one.
    pub round: u64,
}

/// Fields of PreVoteResponse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreVoteResponse {
    /// The asked-for term if granted; else the refuser's own, for the sender to adopt.
    pub term: Term,
    /// The round that is answered.
    pub round: u64,
    /// Whether the sender would get the vote.
    pub vote_granted: bool,
}

/// Fields of RequestVote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVote {
    /// Candidate's term.
    pub term: Term,
    /// Index of candidate's last log entry.
    pub last_log_index: LogIndex,
    /// Term of candidate's last log entry.
    pub last_log_term: Term,
    /// The old leader asked for this election (TimeoutNow): loyalty to it is no reason to refuse.
    pub leadership_transfer: bool,
}

/// Fields of RequestVoteResponse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVoteResponse {
    /// The voter's term, for the candidate to update itself. A grant is for exactly this term.
    pub term: Term,
    /// True means candidate received vote.
    pub vote_granted: bool,
}

/// Fields of AppendEntries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendEntries {
    /// Leader's term.
    pub term: Term,
    /// Index of log entry immediately preceding new ones.
    pub prev_log_index: LogIndex,
    /// Term of that entry.
    pub prev_log_term: Term,
    /// Log entries to store, contiguous from `prev_log_index` on; empty to probe.
    pub entries: Vec<Entry>,
    /// Leader's commit index.
    pub leader_commit: LogIndex,
}

/// Fields of AppendEntriesResponse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendEntriesResponse {
    /// The follower's term, for the leader to update itself.
    pub term: Term,
    /// Whether the follower's log matched, and how far.
    pub result: AppendResult,
}

/// The "success" of Figure 2, with what the leader learns of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResult {
    /// The follower's log equals the leader's up to here, durably: the message's
    /// `prev_log_index` plus its entries, never more.
    Match {
        /// The last index that matches.
        match_index: LogIndex,
    },
    /// The follower has no entry like `prev_log_index`, `prev_log_term`.
    Conflict {
        /// The `prev_log_index` that was refused.
        prev_log_index: LogIndex,
        /// Where to try next: no entry above this index of the follower's can match (the
        /// paper's section 5.3, last paragraphs).
        hint_index: LogIndex,
        /// Term of the follower's entry at `hint_index`: the leader skips its own entries of
        /// higher terms.
        hint_term: Term,
    },
}

/// Fields of Heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// Leader's term.
    pub term: Term,
    /// The leader's commit index, or how far the follower is known to match if that is less.
    pub commit: LogIndex,
    /// Counts the leader's rounds in this term, from 1; zero asks for no answer.
    pub round: u64,
}

/// Fields of HeartbeatResponse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatResponse {
    /// The follower's term.
    pub term: Term,
    /// The round of this term that is answered; 0, which is none, if the heartbeat was of an earlier
    /// term: its leader may lead this one too, and counts its rounds anew.
    pub round: u64,
}

/// Fields of ReadIndex.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadIndex {
    /// The follower's term.
    pub term: Term,
    /// The follower's number for this request, never used twice.
    pub request: u64,
}

/// Fields of ReadIndexResponse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadIndexResponse {
    /// The leader's term, or the refuser's.
    pub term: Term,
    /// The request that is answered.
    pub request: u64,
    /// What the follower must have applied before it reads; none if the receiver does not lead.
    pub read_index: Option<LogIndex>,
}

/// Fields of TimeoutNow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutNow {
    /// The leader's term.
    pub term: Term,
}

/// Fields of InstallSnapshot (Figure 13). The index and term of the last entry, the size and the
/// checksum of the whole are the snapshot's id; the configuration is in its bytes, and `done` is
/// where they end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallSnapshot {
    /// Leader's term.
    pub term: Term,
    /// Which snapshot this is a chunk of.
    pub snapshot: SnapshotId,
    /// Where in its file the chunk begins.
    pub offset: u64,
    /// The chunk, at most [`MAX_SNAPSHOT_CHUNK_BYTES`], inside the file. An empty one only asks how far the
    /// follower is.
    pub chunk: Bytes,
}

/// Fields of InstallSnapshotResponse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstallSnapshotResponse {
    /// The follower's term.
    pub term: Term,
    /// The snapshot that is answered for.
    pub snapshot: SnapshotId,
    /// How far the follower is.
    pub result: InstallResult,
}

/// How far a follower is with a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstallResult {
    /// It has the bytes before `offset` and waits for those from there on. This promises nothing:
    /// at 0 it begins, or has lost what it had.
    Received {
        /// Where the chunk began that is answered. If that is beyond `offset`, it was not taken.
        chunk: u64,
        /// The next byte that it waits for.
        offset: u64,
    },
    /// Its log equals the leader's up to the snapshot's index, durably.
    Installed,
}

impl Message {
    /// The sender's term as the paper's "All Servers" rule means it: none for a pre-vote, which
    /// claims a term that nobody has yet, and for what has nothing to do with terms.
    #[must_use]
    pub fn term(&self) -> Option<Term> {
        match self {
            Message::PreVote(_)
            | Message::JoinAccept(_)
            | Message::JoinRequest(_)
            | Message::PeerStatus(_) => None,
            Message::PreVoteResponse(m) if m.vote_granted => None,
            Message::PreVoteResponse(m) => Some(m.term),
            Message::RequestVote(m) => Some(m.term),
            Message::RequestVoteResponse(m) => Some(m.term),
            Message::AppendEntries(m) => Some(m.term),
            Message::AppendEntriesResponse(m) => Some(m.term),
            Message::Heartbeat(m) => Some(m.term),
            Message::HeartbeatResponse(m) => Some(m.term),
            Message::ReadIndex(m) => Some(m.term),
            Message::ReadIndexResponse(m) => Some(m.term),
            Message::TimeoutNow(m) => Some(m.term),
            Message::InstallSnapshot(m) => Some(m.term),
            Message::InstallSnapshotResponse(m) => Some(m.term),
        }
    }
}

layout! {
    enum Message "message type" {
        1 => PreVote(fields),
        2 => PreVoteResponse(fields),
        3 => RequestVote(fields),
        4 => RequestVoteResponse(fields),
        5 => AppendEntries(fields),
        6 => AppendEntriesResponse(fields),
        7 => Heartbeat(fields),
        8 => HeartbeatResponse(fields),
        9 => ReadIndex(fields),
        10 => ReadIndexResponse(fields),
        11 => TimeoutNow(fields),
        12 => JoinAccept(fields),
        13 => InstallSnapshot(fields),
        14 => InstallSnapshotResponse(fields),
        15 => PeerStatus(fields),
        16 => JoinRequest(fields),
    }
}
formats! { whole Message }

layout! { struct PreVote { term, last_log_index, last_log_term, round } }
layout! { struct PreVoteResponse { term, round, vote_granted } }
layout! { struct RequestVote { term, last_log_index, last_log_term, leadership_transfer } }
layout! { struct RequestVoteResponse { term, vote_granted } }
layout! {
    struct AppendEntries { term, prev_log_index, prev_log_term, leader_commit, entries: Entries }
    if AppendEntries::is_contiguous, "order of entries"
}
layout! { struct AppendEntriesResponse { term, result } }
layout! {
    enum AppendResult "append result" {
        0 => Match { match_index },
        1 => Conflict { prev_log_index, hint_index, hint_term },
    }
}
layout! { struct Heartbeat { term, commit, round } }
layout! { struct HeartbeatResponse { term, round } }
layout! { struct ReadIndex { term, request } }
layout! { struct ReadIndexResponse { term, request, read_index } }
layout! { struct TimeoutNow { term } }
layout! {
    struct InstallSnapshot { term, snapshot, offset, chunk: UpTo<MAX_SNAPSHOT_CHUNK_BYTES> }
    if InstallSnapshot::is_of_its_snapshot, "chunk of a snapshot"
}
layout! { struct InstallSnapshotResponse { term, snapshot, result } }
layout! {
    enum InstallResult "install result" {
        0 => Received { chunk, offset },
        1 => Installed,
    }
}

impl AppendEntries {
    /// Whether the entries follow `prev_log_index` without a gap, with terms that never fall
    /// within them and never exceed the leader's.
    #[must_use]
    pub fn is_contiguous(&self) -> bool {
        let (mut index, mut term) = (self.prev_log_index.0, self.prev_log_term);
        self.entries.iter().all(|entry| {
            let follows = index.checked_add(1) == Some(entry.index.0) && entry.term >= term;
            (index, term) = (entry.index.0, entry.term);
            follows
        }) && term <= self.term
    }
}

impl InstallSnapshot {
    fn is_of_its_snapshot(&self) -> bool {
        self.snapshot.has_chunk(self.offset, self.chunk.len()) && self.snapshot.term <= self.term
    }
}
