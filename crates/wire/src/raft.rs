//! Raft's messages and the names of its roles, with their encodings. The crate
//! `kvstore-raft` exports them.
//!
//! Names and fields follow Figure 2 of the Raft paper, with two differences. There are no
//! `candidateId` and `leaderId` fields: the connection identifies the sender, so a message cannot
//! claim another one. And responses identify their request by a round or an index, because late
//! responses are common.
//!
//! | message | from | to | response |
//! |---|---|---|---|
//! | PreVote | pre-candidate | all | PreVoteResponse |
//! | PreVote | the target of a leadership transfer | its leader | PreVoteResponse |
//! | RequestVote | candidate | all | RequestVoteResponse |
//! | AppendEntries | leader | each follower | AppendEntriesResponse, after the follower's sync |
//! | InstallSnapshot | leader | a follower that needs compacted entries | InstallSnapshotResponse |
//! | Heartbeat | leader | each follower | HeartbeatResponse, immediately |
//! | ReadIndex | follower | leader | ReadIndexResponse, if necessary after a heartbeat round |
//! | ReadIndex | a follower that suspects its leader | the other voters | ReadIndexResponse, which rejects it |
//! | TimeoutNow | leader | one follower | its PreVote |

use bytes::Bytes;

use super::MAX_SNAPSHOT_CHUNK_BYTES;
use super::entry::{Entries, Entry, SnapshotId};
use super::layout::{UpTo, formats, layout};
use kvstore_core::time::Duration;
use kvstore_core::types::{LogIndex, Term};

/// The default minimum and maximum of the election timeout.
pub const DEFAULT_ELECTION_TIMEOUTS: [Duration; 2] =
    [Duration::from_millis(150), Duration::from_millis(250)];

/// A message from one Raft node to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Asks whether the receiver would grant a vote (Raft thesis, section 9.6). It does not change
    /// the receiver's state.
    PreVote(PreVote),
    /// The response to a pre-vote.
    PreVoteResponse(PreVoteResponse),
    /// "Invoked by candidates to gather votes" (Figure 2).
    RequestVote(RequestVote),
    /// The response to a vote request. A vote is sent only after it is durable.
    RequestVoteResponse(RequestVoteResponse),
    /// "Invoked by leader to replicate log entries" (Figure 2).
    AppendEntries(AppendEntries),
    /// Reports whether the follower's log matched and the entries were stored.
    AppendEntriesResponse(AppendEntriesResponse),
    /// A heartbeat. It carries the commit index and confirms leadership for reads (Raft thesis,
    /// section 6.4).
    Heartbeat(Heartbeat),
    /// Confirms that the sender follows this leader in this term. It says nothing about the
    /// sender's log.
    HeartbeatResponse(HeartbeatResponse),
    /// Asks the leader for its commit index, so that a follower can serve linearizable reads (Raft
    /// thesis, section 6.4).
    ReadIndex(ReadIndex),
    /// The leader's response to a read index request.
    ReadIndexResponse(ReadIndexResponse),
    /// Asks the target of a leadership transfer to start an election immediately (Raft thesis,
    /// section 3.10).
    TimeoutNow(TimeoutNow),
    /// "Invoked by leader to send chunks of a snapshot to a follower" (the paper's Figure 13).
    InstallSnapshot(InstallSnapshot),
    /// Reports a follower's progress in receiving a snapshot.
    InstallSnapshotResponse(InstallSnapshotResponse),
}

/// A request to find out whether the sender could win an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreVote {
    /// The term that the sender would campaign in, which is its current term plus 1.
    pub term: Term,
    /// The index of the sender's last log entry.
    pub last_log_index: LogIndex,
    /// The term of the sender's last log entry.
    pub last_log_term: Term,
    /// A number that increases with each of the sender's pre-vote attempts. Responses repeat it, so
    /// that the sender can ignore responses to earlier attempts.
    pub round: u64,
}

/// The response to a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreVoteResponse {
    /// The requested term if the vote is granted. Otherwise the responder's term, which the
    /// pre-candidate adopts if it is higher.
    pub term: Term,
    /// The `round` number of the pre-vote request, which identifies the attempt that this responds
    /// to.
    pub round: u64,
    /// Whether the responder would vote for the pre-candidate.
    pub vote_granted: bool,
}

/// A candidate's request for a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVote {
    /// The term in which the candidate is campaigning.
    pub term: Term,
    /// The index of the candidate's last log entry.
    pub last_log_index: LogIndex,
    /// The term of the candidate's last log entry.
    pub last_log_term: Term,
    /// Whether the old leader requested this election with TimeoutNow. If so, a voter may grant its
    /// vote even though it has recently heard from a leader.
    pub leadership_transfer: bool,
}

/// A voter's response to a vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVoteResponse {
    /// The voter's current term. A granted vote is valid for this term only.
    pub term: Term,
    /// Whether the voter voted for the candidate.
    pub vote_granted: bool,
}

/// The leader's request to append entries to a follower's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendEntries {
    /// The leader's current term.
    pub term: Term,
    /// The index of the entry just before the new ones.
    pub prev_log_index: LogIndex,
    /// The term of the entry at `prev_log_index`.
    pub prev_log_term: Term,
    /// The consecutive entries that follow `prev_log_index`. May be empty, for example when the
    /// leader only checks whether earlier entries were lost.
    pub entries: Vec<Entry>,
    /// The leader's commit index.
    pub leader_commit: LogIndex,
}

/// A follower's response to an append request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendEntriesResponse {
    /// The follower's current term. The leader steps down if it is higher than its own.
    pub term: Term,
    /// Whether the follower's log matched, and how far.
    pub result: AppendResult,
}

/// The `success` flag of Figure 2 in the Raft paper, extended with the indexes that the leader
/// needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResult {
    /// The follower's durable log matches the leader's up to `match_index`.
    Match {
        /// The request's `prev_log_index` plus its number of entries, even if the follower's log is
        /// longer.
        match_index: LogIndex,
    },
    /// The follower has no entry with `prev_log_index` and `prev_log_term`.
    Conflict {
        /// The `prev_log_index` of the rejected request.
        prev_log_index: LogIndex,
        /// The index for the leader to try next. None of the follower's later entries can match
        /// (see the end of section 5.3 of the Raft paper).
        hint_index: LogIndex,
        /// The term of the follower's entry at `hint_index`. The leader skips its entries with
        /// higher terms.
        hint_term: Term,
    },
}

/// The leader's periodic message to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The leader's current term.
    pub term: Term,
    /// The leader's commit index, limited to the index up to which the follower's log is known to
    /// match.
    pub commit: LogIndex,
    /// A number that counts the leader's heartbeat broadcasts within the term, starting at 1. The
    /// response repeats it. Zero means that no response is wanted.
    pub round: u64,
}

/// A follower's response to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatResponse {
    /// The follower's current term.
    pub term: Term,
    /// The `round` number of the heartbeat that this responds to, or 0 if that heartbeat was from
    /// an earlier term. The numbers restart in each term, so a re-elected leader could mistake an
    /// old one for a response to a new heartbeat. A follower also sends 0 unasked while a large
    /// message from its leader is arriving.
    pub round: u64,
}

/// A follower's request for the index at which it may serve a linearizable read. A follower also
/// sends it to probe its leader, and to accuse that leader before the other voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadIndex {
    /// The follower's current term. It shows that the follower had voted in no later term when its
    /// reads arrived.
    pub term: Term,
    /// An id that the follower chooses for this request and never reuses.
    pub request: u64,
    /// Whether no read waits for the response, so that the follower needs no quick news of commits.
    pub is_only_probe: bool,
}

impl ReadIndex {
    /// The first cluster version in which `is_only_probe` may be set.
    pub const PROBE_VERSION: u32 = 7;
}

/// The response to a read index request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadIndexResponse {
    /// The responder's current term.
    pub term: Term,
    /// The id of the request that this responds to.
    pub request: u64,
    /// The index that the follower must apply before it reads, or `None` if the responder is not
    /// the leader.
    pub read_index: Option<LogIndex>,
}

/// The leader's request that a follower start an election, to complete a leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutNow {
    /// The leader's current term.
    pub term: Term,
}

/// One chunk of a snapshot (Figure 13 of the Raft paper). The snapshot id carries the last index
/// and term, and the configuration is inside the file. There is no `done` flag, because the id
/// includes the file size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallSnapshot {
    /// The leader's current term.
    pub term: Term,
    /// The snapshot that this chunk belongs to.
    pub snapshot: SnapshotId,
    /// The byte offset of the chunk in the snapshot file.
    pub offset: u64,
    /// At most [`MAX_SNAPSHOT_CHUNK_BYTES`] of the file. An empty chunk only asks for the
    /// follower's progress.
    pub chunk: Bytes,
}

/// A follower's response to a snapshot chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstallSnapshotResponse {
    /// The follower's current term.
    pub term: Term,
    /// The snapshot that this response refers to.
    pub snapshot: SnapshotId,
    /// How much of the snapshot the follower has.
    pub result: InstallResult,
}

/// A follower's progress in receiving a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstallResult {
    /// The follower has the snapshot's bytes before `offset` and is waiting for the rest. The bytes
    /// are not necessarily durable, so a follower that loses them reports offset 0 again.
    Received {
        /// The offset of the chunk that this responds to. If it is greater than `offset`, earlier
        /// bytes are missing and the follower has discarded the chunk.
        chunk: u64,
        /// The offset of the next byte that the follower needs.
        offset: u64,
    },
    /// The follower's durable log matches the leader's up to the snapshot's index.
    Installed,
}

impl Message {
    /// Returns the name of the message's type, such as `AppendEntries`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Message::PreVote(_) => "PreVote",
            Message::PreVoteResponse(_) => "PreVoteResponse",
            Message::RequestVote(_) => "RequestVote",
            Message::RequestVoteResponse(_) => "RequestVoteResponse",
            Message::AppendEntries(_) => "AppendEntries",
            Message::AppendEntriesResponse(_) => "AppendEntriesResponse",
            Message::Heartbeat(_) => "Heartbeat",
            Message::HeartbeatResponse(_) => "HeartbeatResponse",
            Message::ReadIndex(_) => "ReadIndex",
            Message::ReadIndexResponse(_) => "ReadIndexResponse",
            Message::TimeoutNow(_) => "TimeoutNow",
            Message::InstallSnapshot(_) => "InstallSnapshot",
            Message::InstallSnapshotResponse(_) => "InstallSnapshotResponse",
        }
    }

    /// Returns the term that the receiver must compare with its current term ("Rules for Servers"
    /// in Figure 2 of the Raft paper). Returns `None` for pre-votes and granted pre-vote responses,
    /// whose term has not started yet.
    #[must_use]
    pub fn term(&self) -> Option<Term> {
        match self {
            Message::PreVote(_) => None,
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

// `PeerMessage` uses the tags 12 and 15 to 18.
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
        13 => InstallSnapshot(fields),
        14 => InstallSnapshotResponse(fields),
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
layout! { struct ReadIndex { term, request; #[since(7)] is_only_probe } }
layout! { struct ReadIndexResponse { term, request, read_index } }
layout! { struct TimeoutNow { term } }
layout! {
    struct InstallSnapshot { term, snapshot, offset, chunk: UpTo<MAX_SNAPSHOT_CHUNK_BYTES> }
    if InstallSnapshot::is_of_its_snapshot, "snapshot chunk"
}
layout! { struct InstallSnapshotResponse { term, snapshot, result } }
layout! {
    enum InstallResult "install result" {
        0 => Received { chunk, offset },
        1 => Installed,
    }
}

impl AppendEntries {
    /// Returns whether the entries follow `prev_log_index` without a gap, and their terms never
    /// decrease or exceed the leader's term.
    #[must_use]
    pub fn is_contiguous(&self) -> bool {
        let mut index = self.prev_log_index.0;
        let mut term = self.prev_log_term;
        self.entries.iter().all(|entry| {
            let follows = index.checked_add(1) == Some(entry.index.0) && entry.term >= term;
            index = entry.index.0;
            term = entry.term;
            follows
        }) && term <= self.term
    }
}

impl InstallSnapshot {
    fn is_of_its_snapshot(&self) -> bool {
        self.snapshot.has_chunk(self.offset, self.chunk.len()) && self.snapshot.term <= self.term
    }
}

/// A node's Raft role, as shown in its status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// The node follows a leader, or is waiting for one.
    Follower,
    /// The node is running a pre-vote to find out whether it could win an election.
    PreCandidate,
    /// The node is requesting votes in an election.
    Candidate,
    /// The node is the leader of its term.
    Leader,
    /// The node replicates the log but does not vote.
    Learner,
}

impl RoleName {
    /// Returns the role's name as it appears in command-line and JSON output.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            RoleName::Follower => "follower",
            RoleName::PreCandidate => "pre-candidate",
            RoleName::Candidate => "candidate",
            RoleName::Leader => "leader",
            RoleName::Learner => "learner",
        }
    }
}

layout! {
    enum RoleName "role" {
        1 => Follower,
        2 => PreCandidate,
        3 => Candidate,
        4 => Leader,
        5 => Learner,
    }
}
