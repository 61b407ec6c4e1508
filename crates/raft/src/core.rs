//! The state shared by all roles, and the errors of proposals and leadership transfers.

use litemap::LiteMap;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use thiserror::Error;

use super::config::Config;
use super::latency::WriteLatency;
use super::log::{Log, Position};
use super::membership::Voters;
use super::ready::{Mark, Outbox, RaftEvent, ReadState, StepDown};
use super::rivals::SplitVoteDelays;
use super::snapshots::SnapshotInput;
use super::timeouts::{RETRANSMISSION_TIME, Timeouts};
use kvstore_core::time::{Duration, Instant, nanos};
use kvstore_core::types::{LogIndex, Term};
use kvstore_wire::entry::{
    Entry, HardState, LeaderPriority, Member, Payload, Snapshot, SnapshotId,
};
use kvstore_wire::raft::{
    Message, PreVote, ReadIndex, ReadIndexResponse, RequestVote, RequestVoteResponse,
};

/// The state that a node keeps in every role.
#[derive(Debug)]
pub(super) struct Core {
    pub(super) config: Config,
    rng: StdRng,
    pub(super) hard_state: HardState,
    pub(super) durable: Durable,
    pub(super) log: Log,
    pub(super) outbox: Outbox,
    /// The peers that this node is currently connected to, and when each link was last reported to
    /// be up.
    pub(super) links: LiteMap<Member, Instant>,
    /// The [quarantined](super::quarantine) members, each with its applied index.
    pub(super) quarantined: LiteMap<Member, LogIndex>,
    /// Whether this node has [withdrawn](super::withdrawal).
    pub(super) is_withdrawn: bool,
    /// See [`Raft::allow_campaigns`](super::Raft::allow_campaigns).
    pub(super) allows_campaigns: bool,
    /// How far the timestamp of this node's next no-op is ahead of that of the entry before it.
    pub(super) no_op_step: Duration,
    pub(super) reads: Vec<ReadState>,
    pub(super) events: Vec<RaftEvent>,
    /// Received snapshot messages for the caller, which handles the snapshot data.
    pub(super) snapshot_inputs: Vec<SnapshotInput>,
    pub(super) numbers: UniqueCounter,
    pub(super) timeouts: Timeouts,
    pub(super) rivals: SplitVoteDelays,
    /// The speed of this node's disk.
    pub(super) latency: WriteLatency,
}

/// Tracks which Raft state is already on disk, and the disk write that is in progress.
#[derive(Debug)]
pub(super) struct Durable {
    pub(super) hard_state: HardState,
    pub(super) in_flight: Option<Mark>,
    pub(super) batches: u64,
    /// The term that this node was leading before it restarted. Cleared when the node reports
    /// stepping down or wins another election.
    pub(super) led_before: Option<Term>,
}

/// Counters that number pre-vote rounds and ReadIndex requests. They start at a random value and
/// only increase, so a response to a request from before a restart does not match a new request.
#[derive(Debug)]
pub(super) struct UniqueCounter {
    pub(super) pre_vote_round: u64,
    pub(super) read_request: u64,
}

/// Whether a proposal must respect [`Config::max_uncommitted_bytes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The proposal is rejected once the uncommitted entries have reached the limit.
    Normal,
    /// The proposal may exceed the limit. The caller must limit the total size of such proposals.
    Reserved,
}

/// The reason that a proposal was rejected. A rejected proposal is not in any log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// Only the leader accepts proposals.
    #[error("this node is not the leader")]
    NotLeader,
    /// A leadership transfer is in progress. Retry shortly.
    #[error("a leadership transfer is in progress")]
    Transferring,
    /// The uncommitted entries have reached their size limit. Retry shortly.
    #[error("too many log entries are uncommitted")]
    Full,
}

/// The reason that a leadership transfer could not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TransferError {
    /// Only the leader can transfer leadership.
    #[error("this node is not the leader")]
    NotLeader,
    /// The target is not a voter, or is the leader itself.
    #[error("the target must be a voter other than the leader")]
    NotAVoter,
    /// The leader is not connected to the target.
    #[error("the leader is not connected to the target")]
    NoLink,
    /// A transfer to the given member is already in progress.
    #[error("a leadership transfer to node {0} is already in progress")]
    InProgress(Member),
}

impl Core {
    /// Builds the state shared by all roles from the term, vote, snapshot and entries recovered
    /// from disk.
    pub(super) fn recover(
        config: Config,
        hard_state: HardState,
        snapshot: Option<Snapshot>,
        term_starts: &[(LogIndex, Term)],
        entries: Vec<Entry>,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(config.seed);
        // Start below 2^63, so that the counters never overflow.
        let mut start = || rng.random::<u64>() >> 1;
        let numbers = UniqueCounter { pre_vote_round: start(), read_request: start() };
        let led_before = term_led(config.member, &entries);
        let log = Log::recover_after(snapshot.as_ref(), term_starts, entries);
        Self {
            config,
            rng,
            hard_state,
            durable: Durable { hard_state, in_flight: None, batches: 0, led_before },
            log,
            outbox: Outbox::default(),
            links: LiteMap::new(),
            quarantined: LiteMap::new(),
            is_withdrawn: false,
            allows_campaigns: true,
            no_op_step: Duration::ZERO,
            reads: Vec::new(),
            events: Vec::new(),
            snapshot_inputs: Vec::new(),
            numbers,
            timeouts: Timeouts::default(),
            rivals: SplitVoteDelays::default(),
            latency: WriteLatency::default(),
        }
    }

    pub(super) fn term(&self) -> Term {
        self.hard_state.term
    }

    pub(super) fn voters(&self) -> &Voters {
        self.log.voters()
    }

    /// Returns whether this node is a voter. Only voters may start elections.
    pub(super) fn is_voter(&self) -> bool {
        self.voters().contains(self.config.member)
    }

    /// Returns whether an expired timer may start an election. Only a voter that has not withdrawn
    /// may, and only if its caller allows it. It also may not while its term or vote is waiting for
    /// the disk, because the election that changed them cannot have ended yet.
    pub(super) fn may_campaign(&self) -> bool {
        self.is_voter()
            && self.is_hard_state_durable()
            && !self.is_withdrawn
            && self.allows_campaigns
    }

    pub(super) fn is_hard_state_durable(&self) -> bool {
        self.durable.hard_state == self.hard_state
    }

    /// Returns whether the term, the vote or any entry is not known to be durable.
    pub(super) fn has_unsynced(&self) -> bool {
        !self.is_hard_state_durable() || self.log.stable() < self.log.last_index()
    }

    /// Returns whether this node is [quarantined](super::quarantine).
    pub(super) fn is_quarantined(&self) -> bool {
        self.quarantined.contains_key(&self.config.member)
    }

    /// Returns the current minimum election timeout.
    pub(super) fn election_min(&self) -> Duration {
        self.config.election_min + self.timeouts.extension(&self.config)
    }

    /// Returns the current maximum election timeout.
    pub(super) fn election_max(&self) -> Duration {
        self.config.election_max + self.timeouts.extension(&self.config)
    }

    /// Returns the minimum time that a follower waits for `leader`, or that `leader` itself waits
    /// for a quorum. This is `RETRANSMISSION_TIME` if the voters that this node is connected to,
    /// including itself, form a majority only together with `leader`. No other leader could be
    /// elected then. Otherwise it is zero.
    pub(super) fn least_wait(&self, leader: Member) -> Duration {
        let is_linked =
            |voter: Member| voter == self.config.member || self.links.contains_key(&voter);
        let linked = self.voters().iter().filter(|voter| is_linked(*voter)).count();
        let is_needed = linked == self.voters().majority()
            && self.voters().contains(leader)
            && is_linked(leader);
        if is_needed { RETRANSMISSION_TIME } else { Duration::ZERO }
    }

    pub(super) fn other_voters(&self) -> Vec<Member> {
        self.voters().iter().filter(|voter| *voter != self.config.member).collect()
    }

    /// Returns whether `member` is due to leave the cluster. Such a member is a poor choice of
    /// leader, because it would have to transfer leadership again.
    pub(super) fn is_to_leave(&self, member: Member) -> bool {
        self.log.member_record(member.id).is_some_and(|record| record.goal.is_some())
    }

    pub(super) fn priority_of(&self, member: Member) -> LeaderPriority {
        self.log.member_record(member.id).map_or_default(|record| record.priority)
    }

    /// Returns this node's zero-based position in the order in which voters campaign after the
    /// leader `dead` has died. Voters are ordered by id, and those that are leaving the cluster
    /// come last.
    pub(super) fn rank_without(&self, dead: Member) -> u32 {
        let place = |voter: Member| (self.is_to_leave(voter), voter);
        let local = place(self.config.member);
        let before = self.voters().iter().filter(|voter| place(*voter) < local && *voter != dead);
        u32::try_from(before.count()).expect("the number of voters fits in a u32")
    }

    /// Returns a new random election timeout: "election timeouts are chosen randomly from a fixed
    /// interval" (section 5.2).
    pub(super) fn election_timeout(&mut self) -> Duration {
        self.random_between(self.election_min(), self.election_max())
    }

    /// Returns a candidate's random timeout, before backoff. It is shorter than the election
    /// timeout, because a candidate only has to wait for the responses to its vote requests.
    pub(super) fn candidate_timeout(&mut self) -> Duration {
        self.random_between(self.config.election_min / 4, self.config.election_min / 2)
    }

    pub(super) fn random_between(&mut self, low: Duration, high: Duration) -> Duration {
        Duration::from_nanos(self.rng.random_range(nanos(low)..=nanos(high)))
    }

    /// Returns how long a follower waits for a read index before it repeats the request.
    pub(super) fn read_retry(&self) -> Duration {
        self.config.heartbeat * 2
    }

    /// Returns whether the link to `peer` has been up without interruption since `time`.
    pub(super) fn is_linked_since(&self, peer: Member, time: Instant) -> bool {
        self.links.get(&peer).is_some_and(|linked_at| *linked_at <= time)
    }

    /// Handles a heartbeat response that arrives after this node has stepped down in the same term,
    /// by recording the delay as a stall in `timeouts`. A response with round 0 belongs to no
    /// heartbeat of this term, so it does not count.
    pub(super) fn note_late_response(&mut self, now: Instant, from: Member, round: u64) {
        if round != 0
            && let Some(began) = self.timeouts.quorum_heard_at.take()
            && self.is_linked_since(from, began)
        {
            self.timeouts.observe(&self.config, from, began, now);
        }
    }

    /// Enters a higher term and clears the vote; both are persisted in one record. Drops the
    /// messages of the old term that are still waiting for a disk write.
    pub(super) fn begin_term(&mut self, term: Term) {
        assert!(
            term > self.term(),
            "new term {term} is not higher than current term {}",
            self.term()
        );
        self.hard_state = HardState { term, voted_for: None };
        self.outbox.forget_promises();
        self.timeouts.quorum_heard_at = None;
    }

    /// Reports `SteppingDown` if this node was the leader before it restarted and has now seen a
    /// higher term.
    pub(super) fn end_old_leadership(&mut self) {
        let to = self.term();
        if let Some(from) = self.durable.led_before.take_if(|led| *led < to) {
            self.events.push(RaftEvent::SteppingDown { from, to, cause: StepDown::HigherTerm });
        }
    }

    /// Sends a message that carries the current term. If the term and vote are already on disk, the
    /// message is sent immediately; otherwise it is sent after the next disk write.
    ///
    /// Waiting for the disk keeps a pre-vote response from overtaking a vote that is still being
    /// written. Otherwise a candidate could win its next pre-vote before the real votes arrive. It
    /// would then start a new election and lose those votes, again and again.
    pub(super) fn send_in_term(&mut self, to: Member, message: Message) {
        if self.is_hard_state_durable() {
            self.outbox.send(to, message);
        } else {
            self.outbox.promise(to, message);
        }
    }

    /// Starts a new pre-vote round and returns its request.
    pub(super) fn next_pre_vote(&mut self) -> PreVote {
        self.numbers.pre_vote_round += 1;
        let Position { index, term } = self.log.last();
        PreVote {
            term: self.term().next(),
            last_log_index: index,
            last_log_term: term,
            round: self.numbers.pre_vote_round,
        }
    }

    /// Returns whether this node must install the snapshot `id`: the snapshot covers entries that
    /// this log is not known to contain, or it would end this node's quarantine.
    pub(super) fn needs_snapshot(&self, id: &SnapshotId) -> bool {
        if self.log.term_at(id.index) == Some(id.term) {
            self.is_quarantined() && id.index > self.log.applied()
        } else {
            id.index > self.log.committed()
        }
    }

    pub(super) fn violation(&mut self, from: Member, what: &'static str) {
        self.events.push(RaftEvent::ProtocolViolation { from, what });
    }

    /// Returns whether this node may vote for `from`: "if votedFor is null or candidateId, and
    /// candidate's log is at least as up-to-date as receiver's log, grant vote" (Figure 2).
    pub(super) fn would_grant(&self, from: Member, request: &RequestVote) -> bool {
        let candidate = Position { index: request.last_log_index, term: request.last_log_term };
        let is_free = self.hard_state.voted_for.is_none_or(|voted_for| voted_for == from);
        is_free && self.log.is_up_to_date(candidate)
    }

    /// Rejects a ReadIndex request because this node is not the leader of the request's term.
    pub(super) fn reject_read(&mut self, from: Member, message: ReadIndex) {
        let rejection =
            ReadIndexResponse { term: self.term(), request: message.request, read_index: None };
        self.send_in_term(from, Message::ReadIndexResponse(rejection));
    }

    pub(super) fn reject_vote(&mut self, from: Member) {
        let rejection = RequestVoteResponse { term: self.term(), vote_granted: false };
        self.send_in_term(from, Message::RequestVoteResponse(rejection));
    }
}

/// Returns the term that node `local` led, if it is the most recent leader recorded in `entries`.
/// Every new leader appends a no-op entry with its id, so the last no-op identifies that leader.
fn term_led(local: Member, entries: &[Entry]) -> Option<Term> {
    let is_no_op = |entry: &&Entry| matches!(entry.payload, Payload::NoOp { .. });
    let last = entries.iter().rev().find(is_no_op)?;
    matches!(last.payload, Payload::NoOp { leader, .. } if leader == local.id).then_some(last.term)
}
