//! A Raft node: the rules for all servers (Figure 2) and the role transitions (Figure 4).

use bytes::Bytes;

use super::candidate::{Campaign, Candidate};
use super::config::Config;
use super::core::{Core, Priority, ProposeError};
use super::follower::Follower;
use super::follower_reads::on_accusation;
use super::leader::Leader;
use super::liveness::Liveness;
use super::log::{Log, Position};
use super::ready::{Cause, RaftEvent, ReadState, Timeline};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClusterTime, LogIndex, Term};
use kvstore_wire::entry::{Configuration, Entry, HardState, Member, Payload, Snapshot};
use kvstore_wire::raft::{
    AppendEntriesResponse, AppendResult, HeartbeatResponse, InstallResult, InstallSnapshotResponse,
    Message,
};

/// The largest amount by which a message's term may exceed the local term. No correct node is
/// further ahead, and adopting such terms could exhaust the term counter.
const MAX_TERM_JUMP: u64 = 1 << 32;

/// The consensus state of one node. It does no I/O and reads no clock: the caller passes in time
/// and messages, and carries out the resulting actions.
///
/// The [module documentation](super#api) lists the methods by purpose.
#[derive(Debug)]
pub struct Raft {
    pub(super) core: Core,
    pub(super) role: Role,
    pub(super) liveness: Liveness,
}

/// A node's role and its state: "at any given time each server is in one of three states" (section
/// 5.1).
#[derive(Debug)]
pub(super) enum Role {
    Follower(Follower),
    Candidate(Candidate),
    Leader(Leader),
}

/// A role change requested by a message or timer handler. Only [`Raft::transition`] performs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    Stay,
    Follower,
    PreCandidate(Cause),
    Candidate { cause: Cause },
    Leader,
}

impl Raft {
    /// Creates a node from the state that storage recovered. "When servers start up, they begin as
    /// followers" (section 5.2). A node with an empty log does not belong to a cluster yet.
    ///
    /// - `term_starts` lists the oldest position on disk and the first entry of each later term. It
    ///   lets the log reach back before the snapshot, and may be empty.
    /// - `entries` follow the snapshot. They may omit commands that are on disk, except for the
    ///   last entry and the first entry of each term.
    ///
    /// # Panics
    /// If there is no snapshot, and there are entries but no configuration among them.
    pub fn new(
        config: Config,
        hard_state: HardState,
        snapshot: Option<Snapshot>,
        term_starts: &[(LogIndex, Term)],
        entries: Vec<Entry>,
        now: Instant,
    ) -> Self {
        let mut core = Core::recover(config, hard_state, snapshot, term_starts, entries);
        let is_empty = core.log.last_index() == LogIndex::ZERO;
        assert!(
            is_empty || core.log.configuration().is_some(),
            "the first log entry is not a configuration"
        );
        let mut liveness = Liveness::new(&mut core, now);
        liveness.timer.may_resume =
            config.resumes_leadership && hard_state.voted_for == Some(config.member);
        // A node that is the only member has no leader to wait for. A single voter with learners
        // does wait one election timeout, so that the learners can reject it if its data directory
        // has been rolled back.
        if core.is_voter() && core.log.members().len() == 1 {
            liveness.timer.set(now, Cause::OnlyVoter);
        }
        Self { core, role: Role::Follower(Follower::default()), liveness }
    }

    /// Restores the commit index that this node has stored in an earlier run. Raft does not need it
    /// while all disks keep their data. Otherwise it keeps a leader that lacks committed entries from
    /// overwriting them here.
    ///
    /// # Panics
    /// If `index` is beyond the last entry.
    pub fn recover_commit(&mut self, index: LogIndex) {
        self.core.log.commit_to(index);
    }

    /// Bootstraps the cluster: appends `configuration` as entry 1 and campaigns immediately. The
    /// other nodes receive that entry through normal replication.
    ///
    /// # Panics
    /// If this node already belongs to a cluster.
    pub fn bootstrap(&mut self, now: Instant, configuration: Configuration) {
        assert_eq!(
            self.core.log.last_index(),
            LogIndex::ZERO,
            "cannot bootstrap a node whose log is not empty"
        );
        let payload = Payload::Configuration(configuration);
        self.core.log.append(Entry::new(LogIndex(1), Term::ZERO, ClusterTime::ZERO, payload));
        if let Role::Follower(_) = self.role {
            self.liveness.begin_to_wait(&mut self.core, now);
        }
        self.transition(now, Transition::PreCandidate(Cause::Bootstrap));
    }

    /// Processes a message from peer `from`. Call this only once this node belongs to the same
    /// cluster as `from`.
    pub fn step(&mut self, now: Instant, from: Member, message: Message) {
        if self.core.is_withdrawn {
            return;
        }
        // Accept messages from any connected peer, even one that is not in the local configuration
        // yet: the local log may be behind.
        if from == self.core.config.member || self.is_implausible(from, &message) {
            return;
        }
        self.liveness.suspicion.check_for_false_alarm(&mut self.core, now, from);
        // These two cases precede the term check, because they must not raise this node's term.
        match &message {
            Message::PreVote(pre_vote) => return self.on_pre_vote(now, from, *pre_vote),
            Message::RequestVote(request)
                if !request.leadership_transfer && self.status().is_sticky(now) =>
            {
                return self.core.reject_vote(from);
            }
            _ => {}
        }
        if let Some(term) = message.term() {
            if term > self.core.term() {
                self.adopt_term(now, term);
            } else if term < self.core.term() {
                return self.respond_to_stale(from, &message);
            }
        }
        let transition = self.step_in_term(now, from, message);
        self.transition(now, transition);
        self.respond_to_held(now);
    }

    /// Returns whether the message's term is more than [`MAX_TERM_JUMP`] ahead, and reports the
    /// sender if so.
    fn is_implausible(&mut self, from: Member, message: &Message) -> bool {
        let claimed = match message {
            Message::PreVote(pre_vote) => Some(pre_vote.term),
            other => other.term(),
        };
        let is_implausible =
            claimed.is_some_and(|term| term.0 > self.core.term().0.saturating_add(MAX_TERM_JUMP));
        if is_implausible {
            self.core.violation(from, "a term that is implausibly far ahead");
        }
        is_implausible
    }

    /// Adopts a higher term: "if RPC request or response contains term T > currentTerm: set
    /// currentTerm = T, convert to follower" (Figure 2, All Servers).
    fn adopt_term(&mut self, now: Instant, term: Term) {
        self.core.begin_term(term);
        self.core.end_old_leadership();
        // Do not reset the election timer. Only a message from the leader or a granted vote resets
        // it, not a higher term alone.
        match &mut self.role {
            Role::Follower(follower) => follower.forget_leader(&mut self.core, &mut self.liveness),
            Role::Candidate(candidate) => {
                let deadline = candidate.next_deadline();
                let cause = candidate.campaign().cause;
                self.transition(now, Transition::Follower);
                self.liveness.timer.set(deadline, cause);
            }
            Role::Leader(_) => self.transition(now, Transition::Follower),
        }
    }

    /// Rejects a request from an older term: "reply false if term < currentTerm" (Figure 2). The
    /// term in the rejection shows the sender that it is behind. Responses from older terms are
    /// dropped.
    fn respond_to_stale(&mut self, from: Member, message: &Message) {
        let term = self.core.term();
        let response = match message {
            Message::RequestVote(_) => return self.core.reject_vote(from),
            Message::AppendEntries(stale) => {
                let Position { index: hint_index, term: hint_term } = self.core.log.last();
                let prev_log_index = stale.prev_log_index;
                let result = AppendResult::Conflict { prev_log_index, hint_index, hint_term };
                Message::AppendEntriesResponse(AppendEntriesResponse { term, result })
            }
            Message::Heartbeat(_) => {
                Message::HeartbeatResponse(HeartbeatResponse { term, round: 0 })
            }
            Message::InstallSnapshot(stale) => {
                let snapshot = stale.snapshot;
                let result = InstallResult::Received { chunk: stale.offset, offset: 0 };
                Message::InstallSnapshotResponse(InstallSnapshotResponse { term, snapshot, result })
            }
            Message::ReadIndex(stale) => return self.core.reject_read(from, *stale),
            _ => return,
        };
        self.core.send_in_term(from, response);
    }

    /// Handles a message of the current term, which may first turn a candidate into a follower.
    fn step_in_term(&mut self, now: Instant, from: Member, message: Message) -> Transition {
        let is_leader_message = matches!(
            message,
            Message::AppendEntries(_)
                | Message::Heartbeat(_)
                | Message::InstallSnapshot(_)
                | Message::TimeoutNow(_)
        );
        // A late response to a probe restores a leader that this node has just given up on.
        let is_late_response = self.leader().is_none()
            && matches!(message, Message::ReadIndexResponse(m) if m.read_index.is_some());
        if (is_leader_message || is_late_response) && !self.follow(now, from) {
            self.core.violation(from, "a claim to lead a term that already has a leader");
            return Transition::Stay;
        }
        // A pre-candidate that has not voted in this term can grant its vote, and becomes a
        // follower to do so. A real candidate has already voted for itself.
        if let (Role::Candidate(_), Message::RequestVote(request)) = (&self.role, &message)
            && self.core.would_grant(from, request)
        {
            self.transition(now, Transition::Follower);
        }
        self.dispatch(now, from, message)
    }

    /// Passes a message of the current term to the handler for the current role.
    fn dispatch(&mut self, now: Instant, from: Member, message: Message) -> Transition {
        let Self { core, liveness, .. } = self;
        // Each role ignores the responses to requests that the node sent in a previous role.
        match &mut self.role {
            Role::Follower(follower) => match message {
                Message::AppendEntries(m) => {
                    liveness.suspicion.time_entries(now);
                    follower.on_append_entries(core, from, m);
                }
                Message::Heartbeat(m) => follower.on_heartbeat(core, liveness, now, from, m),
                Message::InstallSnapshot(m) => follower.on_install_snapshot(core, from, m),
                Message::RequestVote(m) => follower.on_request_vote(core, liveness, now, from, &m),
                Message::ReadIndexResponse(m) => {
                    follower.on_read_index_response(core, liveness, now, from, m)
                }
                Message::TimeoutNow(_) => follower.on_timeout_now(core, from),
                Message::PreVoteResponse(m) => return follower.on_pre_vote_response(from, m),
                Message::ReadIndex(m) => on_accusation(core, liveness, from, m),
                Message::HeartbeatResponse(m) => core.note_late_response(now, from, m.round),
                _ => {}
            },
            Role::Candidate(candidate) => match message {
                Message::PreVoteResponse(m) => {
                    return candidate.on_pre_vote_response(core, from, m);
                }
                Message::RequestVoteResponse(m) => {
                    return candidate.on_request_vote_response(core, from, m);
                }
                Message::RequestVote(_) => core.reject_vote(from),
                Message::ReadIndex(m) => core.reject_read(from, m),
                Message::HeartbeatResponse(m) => core.note_late_response(now, from, m.round),
                _ => {}
            },
            Role::Leader(leader) => match message {
                Message::AppendEntriesResponse(m) => {
                    leader.note_response(now, from);
                    leader.on_append_entries_response(core, now, from, m);
                }
                Message::InstallSnapshotResponse(m) => {
                    leader.note_response(now, from);
                    leader.on_install_snapshot_response(core, now, from, m);
                }
                Message::HeartbeatResponse(m) => leader.on_heartbeat_response(core, now, from, m),
                Message::ReadIndex(m) => leader.on_read_index(core, now, from, m),
                // A leader has already voted for itself in this term.
                Message::RequestVote(_) => core.reject_vote(from),
                _ => {}
            },
        }
        Transition::Stay
    }

    /// Recognizes `from` as the leader of the current term; a candidate returns to follower state
    /// (section 5.2). Returns `false` if the term already has a different leader.
    fn follow(&mut self, now: Instant, from: Member) -> bool {
        if let Role::Candidate(_) = self.role {
            self.transition(now, Transition::Follower);
        }
        self.core.end_old_leadership();
        match &mut self.role {
            Role::Follower(follower) => {
                follower.follow(&mut self.core, &mut self.liveness, now, from)
            }
            _ => false,
        }
    }

    /// Handles all timeouts that have expired by `now`.
    pub fn tick(&mut self, now: Instant) {
        self.core.timeouts.forget_old(now);
        self.check_suspicion(now);
        self.respond_to_held(now);
        let transition = match &mut self.role {
            Role::Follower(follower) => follower.tick(&mut self.core, &mut self.liveness, now),
            // An installed snapshot may have removed this node from the voters.
            Role::Candidate(_) if !self.core.is_voter() => Transition::Follower,
            Role::Candidate(_) if !self.core.is_hard_state_durable() => Transition::Stay,
            Role::Candidate(candidate) => candidate.tick(now),
            Role::Leader(leader) => leader.tick(&mut self.core, now),
        };
        self.transition(now, transition);
    }

    /// Returns the time by which `tick` must be called next. Calling it earlier is harmless.
    pub fn next_deadline(&self) -> Instant {
        match &self.role {
            Role::Follower(follower) => follower.next_deadline(&self.core, &self.liveness),
            Role::Candidate(_) if !self.core.is_hard_state_durable() => Instant::MAX,
            Role::Candidate(candidate) => candidate.next_deadline(),
            Role::Leader(leader) => leader.next_deadline(&self.core),
        }
    }

    /// Appends a command to the log, with the given cluster time as its timestamp, and returns the
    /// entry's index. "If command received from client: append entry to local log, respond after
    /// entry applied to state machine" (Figure 2).
    pub fn propose(
        &mut self,
        timestamp: ClusterTime,
        command: Bytes,
        priority: Priority,
    ) -> Result<LogIndex, ProposeError> {
        let core = &mut self.core;
        let Role::Leader(leader) = &mut self.role else { return Err(ProposeError::NotLeader) };
        if leader.transfer.is_some() {
            return Err(ProposeError::Transferring);
        }
        let is_full = core.log.pending_bytes() >= core.config.max_uncommitted_bytes;
        if is_full && priority == Priority::Normal {
            return Err(ProposeError::Full);
        }
        Ok(leader.append(core, timestamp, Payload::Command(command)))
    }

    /// Sets how far the timestamp of the no-op is ahead of that of the last entry, if this node
    /// wins an election. It is initially zero.
    pub fn set_no_op_step(&mut self, step: Duration) {
        self.core.no_op_step = step;
    }

    /// Requests a read index (the log index that must be applied before a linearizable read) for a
    /// batch of reads. The leader confirms with a majority that it still leads, and `take_reads`
    /// then returns the index.
    pub fn read_index(&mut self, batch: u64) {
        match &mut self.role {
            Role::Leader(leader) => leader.read_index(batch),
            Role::Follower(follower) => follower.read_index(&mut self.core, batch),
            Role::Candidate(_) => self.core.reads.push(ReadState { batch, read_index: None }),
        }
    }

    /// Reports that `from` had applied the log up to `index` when it was in `term`. If `from` is
    /// this node's leader and the local entry at `index` is from `term`, this node commits up to
    /// `index`.
    ///
    /// This is safe because the leader of `term` created the local entry, and that leader's log
    /// contains every entry that is committed by then (section 5.4). So the local entry is the one
    /// that `from` has applied. A heartbeat would report the commit only a sync and a round trip
    /// later, once the follower has acknowledged the entry.
    pub fn on_leader_applied(&mut self, from: Member, term: Term, index: LogIndex) {
        if self.follows(from) && self.core.log.term_at(index) == Some(term) {
            self.core.log.commit_to(index);
        }
    }

    /// Performs a role transition and any that follow from it. This is the only place where the
    /// role changes. It implements Figure 4, with a pre-candidate state between follower and
    /// candidate (thesis 9.6).
    pub(super) fn transition(&mut self, now: Instant, mut next: Transition) {
        loop {
            next = match next {
                Transition::Stay => return,
                Transition::Follower => self.become_follower(now),
                Transition::PreCandidate(cause) => self.become_pre_candidate(now, cause),
                Transition::Candidate { cause } => self.become_candidate(now, cause),
                Transition::Leader => self.become_leader(now),
            }
        }
    }

    fn become_follower(&mut self, now: Instant) -> Transition {
        assert!(
            !matches!(self.role, Role::Follower(_)),
            "a follower cannot transition to follower"
        );
        let left = std::mem::replace(&mut self.role, Role::Follower(Follower::default()));
        self.liveness.on_follower(&mut self.core, now, matches!(left, Role::Leader(_)));
        if let Role::Leader(leader) = left {
            leader.step_down(&mut self.core, now);
        }
        Transition::Stay
    }

    fn become_pre_candidate(&mut self, now: Instant, cause: Cause) -> Transition {
        let (campaign, votes) = match &mut self.role {
            Role::Follower(_) => (self.stop_following(now, cause), None),
            Role::Candidate(candidate) => (candidate.campaign(), candidate.take_votes()),
            Role::Leader(_) => unreachable!("a leader cannot start a pre-vote"),
        };
        let candidate = Candidate::pre_vote(&mut self.core, now, campaign, votes);
        let counted = candidate.count(&self.core);
        self.role = Role::Candidate(candidate);
        counted
    }

    fn become_candidate(&mut self, now: Instant, cause: Cause) -> Transition {
        let (campaign, is_transfer) = match &mut self.role {
            Role::Follower(_) => {
                assert_eq!(
                    cause,
                    Cause::LeadershipTransfer,
                    "a follower may skip the pre-vote only for a leadership transfer"
                );
                (self.stop_following(now, cause), true)
            }
            Role::Candidate(candidate) => (candidate.campaign(), false),
            Role::Leader(_) => unreachable!("a leader cannot start an election"),
        };
        self.role = Role::Candidate(Candidate::vote(&mut self.core, now, campaign, is_transfer));
        self.core.events.push(RaftEvent::ElectionStarted { term: self.core.term(), cause });
        Transition::Stay
    }

    /// Prepares a follower to campaign: forgets its leader and responds to the pre-votes that it
    /// has delayed.
    fn stop_following(&mut self, now: Instant, cause: Cause) -> Campaign {
        let Role::Follower(follower) = &mut self.role else {
            unreachable!("the node must be a follower");
        };
        follower.forget_leader(&mut self.core, &mut self.liveness);
        self.respond_to_held(now);
        Campaign { cause, noticed: now, tries: 0, late_rounds: 0 }
    }

    fn become_leader(&mut self, now: Instant) -> Transition {
        let Role::Candidate(candidate) = &self.role else {
            unreachable!("only a candidate can become leader");
        };
        // Pre-votes cannot elect a leader, so this node must have voted for itself in this term.
        assert_eq!(
            self.core.hard_state.voted_for,
            Some(self.core.config.member),
            "a leader must have voted for itself"
        );
        self.core.durable.led_before = None;
        self.core.events.push(RaftEvent::Won { term: self.core.term() });
        let Campaign { cause, noticed, .. } = candidate.campaign();
        let timeline = Timeline { cause, last_heard: self.liveness.heard_at(), noticed, won: now };
        self.role = Role::Leader(Leader::new(&mut self.core, now, timeline));
        Transition::Stay
    }

    /// Returns the leader of the current term, if known. It may be this node.
    pub fn leader(&self) -> Option<Member> {
        match &self.role {
            Role::Follower(follower) => follower.leader(),
            Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.core.config.member),
        }
    }

    /// Returns whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Returns this node's identity.
    pub fn member(&self) -> Member {
        self.core.config.member
    }

    /// Returns the current term.
    pub fn term(&self) -> Term {
        self.core.term()
    }

    /// Returns the log.
    pub fn log(&self) -> &Log {
        &self.core.log
    }

    /// Returns the log, so that the caller can take committed entries and discard applied ones.
    /// Only Raft itself can append, truncate or commit entries.
    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.core.log
    }

    /// Returns this node's Raft settings.
    pub fn config(&self) -> &Config {
        &self.core.config
    }
}
