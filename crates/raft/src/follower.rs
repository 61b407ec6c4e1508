//! The follower role: "respond to RPCs from candidates and leaders" (Figure 2).
//!
//! The [election timer](super::election_timer) decides when a follower becomes a candidate.

use super::config::Config;
use super::core::Core;
use super::election_timer::ElectionTimer;
use super::log::{Mismatch, Position};
use super::node::Transition;
use super::read_index::ForwardedReads;
use super::ready::{Cause, RaftEvent, ReadState};
use super::snapshots::SnapshotInput;
use kvstore_core::time::Instant;
use kvstore_wire::entry::Member;
use kvstore_wire::raft::{
    AppendEntries, AppendEntriesResponse, AppendResult, Heartbeat, HeartbeatResponse,
    InstallResult, InstallSnapshot, InstallSnapshotResponse, Message, PreVote, PreVoteResponse,
    ReadIndex, ReadIndexResponse, RequestVote, RequestVoteResponse,
};

/// The state of a follower.
///
/// Invariant: a follower without a leader is not waiting for a reconnection attempt, for the
/// confirmation of a leadership transfer, or for a read index.
#[derive(Debug)]
pub(super) struct Follower {
    /// The leader of the current term, if known.
    leader: Option<Member>,
    pub(super) timer: ElectionTimer,
    /// The time until which responses to pre-votes are delayed. Set while this node is reconnecting
    /// to the leader or probing it, and has no evidence yet that the leader is dead.
    undecided_until: Option<Instant>,
    /// Pre-vote requests whose responses are delayed until `undecided_until`.
    held: Vec<(Member, PreVote)>,
    /// The last pre-vote that this node rejected because it still trusted its leader, and when.
    rejected: Option<(Member, PreVote, Instant)>,
    /// The number of the pre-vote that this node sent to the leader after a TimeoutNow, to confirm
    /// that the leader still wants to transfer leadership.
    transfer_round: Option<u64>,
    reads: ForwardedReads,
}

impl Follower {
    /// Creates a follower whose election timer starts now. `heard_at` is when the node last heard
    /// from a leader.
    pub(super) fn new(core: &mut Core, now: Instant, heard_at: Instant) -> Self {
        Self {
            leader: None,
            timer: ElectionTimer::new(core, now, heard_at),
            undecided_until: None,
            held: Vec::new(),
            rejected: None,
            transfer_round: None,
            reads: ForwardedReads::default(),
        }
    }

    /// Asserts that a follower without a leader is not waiting for any response from a leader.
    pub(super) fn check(&self) {
        let waits = self.undecided_until.is_some()
            || self.transfer_round.is_some()
            || self.reads.asked_at().is_some();
        assert!(
            self.leader.is_some() || !waits,
            "a follower without a leader is still waiting for one to respond: {self:?}"
        );
    }

    pub(super) fn leader(&self) -> Option<Member> {
        self.leader
    }

    /// Returns whether this follower heard from its leader within the minimum election timeout, and
    /// therefore rejects candidates.
    pub(super) fn is_sticky(&self, now: Instant, core: &Core) -> bool {
        self.leader.is_some() && self.timer.has_recent_contact(now, core)
    }

    /// Returns whether responses to pre-votes should be delayed: an attempt to reconnect to the
    /// leader, or a probe, will soon have a result.
    pub(super) fn is_undecided(&self) -> bool {
        self.undecided_until.is_some()
    }

    /// Delays the response to a pre-vote, in place of any earlier one from the same node.
    pub(super) fn hold(&mut self, from: Member, message: PreVote) {
        self.held.retain(|(candidate, _)| *candidate != from);
        self.held.push((from, message));
    }

    /// Remembers a pre-vote that this node has rejected because it still trusts its leader. The
    /// candidate may only have been the first to notice that the leader is dead.
    pub(super) fn on_rejected_for_leader(&mut self, now: Instant, from: Member, message: PreVote) {
        self.rejected = Some((from, message, now));
    }

    pub(super) fn next_deadline(&self, core: &Core) -> Instant {
        let retry = self.reads.asked_at().map_or(Instant::MAX, |asked| asked + core.read_retry());
        let waits = core.may_campaign() || self.leader.is_some();
        let election = if waits { self.timer.expires_at(core, self.leader) } else { Instant::MAX };
        let silence = self.leader.map_or(Instant::MAX, |leader| core.suspicion_ends_at(leader));
        let undecided = self.undecided_until.unwrap_or(Instant::MAX);
        election.min(undecided).min(retry).min(silence).min(self.probe_due_at(core))
    }

    fn probe_due_at(&self, core: &Core) -> Instant {
        self.leader.map_or(Instant::MAX, |leader| core.probe_due_at(leader, self.reads.since()))
    }

    /// Gives up on a leader that has not responded to a [probe](super::suspicion) in time.
    pub(super) fn check_suspicion(&mut self, core: &mut Core, now: Instant) {
        if let Some(leader) = self.leader
            && core.has_fallen_silent(now, leader)
        {
            self.presume_dead(core, now, leader, Cause::Timeout);
        }
    }

    /// Starts a pre-vote if the election deadline has passed: "if election timeout elapses without
    /// receiving AppendEntries RPC from current leader or granting vote to candidate: convert to
    /// candidate" (Figure 2). A node that may not campaign only forgets the unresponsive leader.
    pub(super) fn tick(&mut self, core: &mut Core, now: Instant) -> Transition {
        if now >= self.timer.expires_at(core, self.leader) {
            if core.may_campaign() {
                return Transition::PreCandidate(self.timer.cause());
            }
            self.forget_leader(core);
        }
        Transition::Stay
    }

    /// Gives up on the leader, but starts no pre-vote before `until`.
    pub(super) fn postpone(&mut self, core: &mut Core, until: Instant) {
        self.forget_leader(core);
        self.timer.postpone(until);
    }

    /// Takes the pre-votes whose responses were delayed. Returns none while this node is still
    /// [undecided](Self::is_undecided).
    pub(super) fn take_decided(&mut self, now: Instant) -> Vec<(Member, PreVote)> {
        match self.undecided_until {
            Some(until) if now < until => Vec::new(),
            _ => {
                self.undecided_until = None;
                std::mem::take(&mut self.held)
            }
        }
    }

    /// Counts unread bytes as contact if `from` is the leader, whose heartbeats may be stuck behind
    /// a large entry. Without responses the leader would step down, so this sends one (with round
    /// 0) in each heartbeat interval.
    pub(super) fn on_unread(&mut self, core: &mut Core, now: Instant, from: Member) {
        if self.leader != Some(from) {
            return;
        }
        core.suspicion.on_sign_of_life(now);
        if self.timer.on_unread(core, now) {
            let response = HeartbeatResponse { term: core.term(), round: 0 };
            core.send_in_term(from, Message::HeartbeatResponse(response));
        }
    }

    pub(super) fn on_drained(&mut self, now: Instant, from: Member, core: &Core) {
        if self.leader == Some(from) {
            self.timer.on_drained(now, core);
        }
    }

    pub(super) fn on_still_leading(&mut self, from: Member) {
        if self.leader == Some(from) {
            self.timer.on_still_leading();
        }
    }

    pub(super) fn on_stalled(&mut self, began: Instant, now: Instant, core: &mut Core) {
        if self.leader.is_some() {
            core.suspicion.on_sign_of_life(now);
            self.timer.on_stalled(began, now, core);
        }
    }

    /// Starts delaying the responses to pre-votes if the lost link was the one to the leader.
    pub(super) fn on_link_down(&mut self, core: &mut Core, now: Instant, peer: Member) {
        if self.leader == Some(peer) {
            core.suspicion.on_sign_of_life(now);
            self.undecided_until = Some(now + Config::HOLD);
        }
    }

    /// Handles a new connection to `peer`. A connection to the leader shows that the leader is
    /// alive. Without a leader, it may let this node [resume](ElectionTimer::resume) leading.
    pub(super) fn on_link_up(&mut self, core: &mut Core, now: Instant, peer: Member) {
        if self.leader == Some(peer) {
            core.suspicion.on_sign_of_life(now);
            self.undecided_until = None;
            self.timer.on_leader_linked(now, &core.config);
        } else if self.leader.is_none() {
            self.timer.resume(core, now);
        }
    }

    /// Handles evidence that `peer`'s process has died.
    pub(super) fn on_peer_dead(&mut self, core: &mut Core, now: Instant, peer: Member) {
        if self.leader == Some(peer) {
            self.presume_dead(core, now, peer, Cause::LostConnection);
        }
    }

    /// Forgets `leader` and schedules an early pre-vote.
    ///
    /// If this node has just rejected a pre-vote because it trusted that leader, it responds to
    /// that pre-vote a second time.
    fn presume_dead(&mut self, core: &mut Core, now: Instant, leader: Member, cause: Cause) {
        self.forget_leader(core);
        self.timer.on_leader_dead(core, now, leader, cause);
        // Respond again only to a pre-vote from the last heartbeat interval. An older one may be
        // from before the leader died, and show an outdated log. If its sender is still a
        // candidate, it is about to ask again.
        if let Some((from, message, at)) = self.rejected.take()
            && now.since(at) < core.config.heartbeat
            && self.held.iter().all(|(candidate, _)| *candidate != from)
        {
            self.hold(from, message);
        }
    }

    /// Forgets the current leader and fails the reads that were waiting for it, so that the caller
    /// retries them.
    pub(super) fn forget_leader(&mut self, core: &mut Core) {
        self.leader = None;
        core.suspicion.forget_leader();
        self.timer.forget_leader();
        self.undecided_until = None;
        self.transfer_round = None;
        let unread = self.reads.abandon();
        core.reads.extend(unread.into_iter().map(|batch| ReadState { batch, read_index: None }));
    }

    /// Accepts `from` as the leader of the current term, restarts the election timer and drops any
    /// suspicion that the leader is dead. Returns `false` if this term already has a different
    /// leader.
    pub(super) fn follow(&mut self, core: &mut Core, now: Instant, from: Member) -> bool {
        match self.leader {
            Some(leader) if leader != from => return false,
            Some(_) => {}
            None => {
                self.leader = Some(from);
                self.reads.begin(core.numbers.read_request);
                core.events.push(RaftEvent::NewLeader { leader: from, term: core.term() });
            }
        }
        if let Some(began) = core.timeouts.contact_at.replace(now)
            && core.is_linked_since(from, began)
        {
            let late = if self.timer.has_stalled() { core.config.member } else { from };
            core.timeouts.observe(&core.config, late, began, now);
        }
        self.timer.on_leader_message(core, now);
        core.suspicion.on_sign_of_life(now);
        self.undecided_until = None;
        true
    }

    /// Appends the leader's entries and updates the commit index (AppendEntries receiver steps 2 to
    /// 5 in Figure 2). The caller has done step 1, the term check.
    pub(super) fn on_append_entries(
        &mut self,
        core: &mut Core,
        from: Member,
        message: AppendEntries,
    ) {
        let prev = Position { index: message.prev_log_index, term: message.prev_log_term };
        match core.log.splice(prev, message.entries) {
            Ok(match_index) => {
                // "If leaderCommit > commitIndex, set commitIndex = min(leaderCommit, index of last
                // new entry)". Local entries beyond this message's last entry may be stale, so they
                // must not be committed.
                core.log.commit_to(message.leader_commit.min(match_index));
                core.outbox.promise_match(from, core.term(), match_index);
            }
            Err(Mismatch::Conflict { hint }) => {
                let result = AppendResult::Conflict {
                    prev_log_index: prev.index,
                    hint_index: hint.index,
                    hint_term: hint.term,
                };
                let term = core.term();
                core.send_in_term(
                    from,
                    Message::AppendEntriesResponse(AppendEntriesResponse { term, result }),
                );
            }
            Err(Mismatch::Contradiction) => {
                core.violation(from, "entries that contradict the committed log");
            }
        }
    }

    /// Handles a snapshot chunk. If the log already has the snapshot's last entry, or has committed
    /// past it, there is nothing to install (Figure 13, step 6). Otherwise the chunk is queued for
    /// the caller of `Raft`, which stores snapshot data.
    pub(super) fn on_install_snapshot(
        &mut self,
        core: &mut Core,
        from: Member,
        message: InstallSnapshot,
    ) {
        if core.needs_snapshot(&message.snapshot) {
            core.snapshot_inputs.push(SnapshotInput::Chunk(from, message));
            return;
        }
        core.log.commit_to(message.snapshot.index);
        let response = InstallSnapshotResponse {
            term: core.term(),
            snapshot: message.snapshot,
            result: InstallResult::Installed,
        };
        core.outbox.promise(from, Message::InstallSnapshotResponse(response));
    }

    /// Handles a heartbeat: updates the commit index and responds without waiting for entries to be
    /// written to disk. The response therefore does not acknowledge any entries.
    pub(super) fn on_heartbeat(
        &mut self,
        core: &mut Core,
        now: Instant,
        from: Member,
        message: Heartbeat,
    ) {
        // A correct leader never sends a commit index beyond the entries that this follower has
        // acknowledged.
        if message.commit > core.log.last_index() {
            core.violation(from, "a commit index beyond the end of this node's log");
            return;
        }
        core.log.commit_to(message.commit);
        if message.round > 0 {
            let response = HeartbeatResponse { term: core.term(), round: message.round };
            core.send_in_term(from, Message::HeartbeatResponse(response));
            if core.time_heartbeat(now) {
                self.probe(core, now, from);
            }
        }
    }

    /// Grants or rejects a vote. A grant is sent only after it is durable. Once the term has a
    /// known leader, no new vote is granted, but an existing vote is repeated in case the first
    /// response was lost.
    pub(super) fn on_request_vote(
        &mut self,
        core: &mut Core,
        now: Instant,
        from: Member,
        message: &RequestVote,
    ) {
        let is_open = self.leader.is_none() || core.hard_state.voted_for == Some(from);
        if !is_open || !core.would_grant(from, message) {
            return core.reject_vote(from);
        }
        core.hard_state.voted_for = Some(from);
        self.timer.restart(core, now);
        let grant = RequestVoteResponse { term: core.term(), vote_granted: true };
        core.outbox.promise(from, Message::RequestVoteResponse(grant));
    }

    /// Handles TimeoutNow by sending a pre-vote to the leader alone, while continuing to follow it.
    ///
    /// In thesis 3.10, TimeoutNow "is equivalent to the server's election timer firing". But the
    /// message may have been delayed while this node was paused or partitioned, and the leader may
    /// have abandoned the transfer since. Campaigning then would depose a healthy leader.
    pub(super) fn on_timeout_now(&mut self, core: &mut Core, from: Member) {
        if !core.is_voter() {
            return;
        }
        let pre_vote = core.next_pre_vote();
        self.transfer_round = Some(pre_vote.round);
        core.outbox.send(from, Message::PreVote(pre_vote));
    }

    /// Handles the leader's response to the pre-vote that followed a TimeoutNow. If it is granted,
    /// this node starts an election immediately, with the transfer flag that overrides leader
    /// stickiness.
    pub(super) fn on_pre_vote_response(
        &mut self,
        from: Member,
        message: PreVoteResponse,
    ) -> Transition {
        if self.leader != Some(from) || self.transfer_round != Some(message.round) {
            return Transition::Stay; // Ignore responses to earlier pre-vote rounds.
        }
        self.transfer_round = None;
        if message.vote_granted {
            Transition::Candidate { cause: Cause::LeadershipTransfer }
        } else {
            Transition::Stay
        }
    }

    /// Queues a batch of local reads for the next ReadIndex request. Fails the batch if no leader
    /// is known.
    pub(super) fn read_index(&mut self, core: &mut Core, batch: u64) {
        if self.leader.is_some() {
            self.reads.register(batch);
        } else {
            core.reads.push(ReadState { batch, read_index: None });
        }
    }

    /// Sends the leader one ReadIndex request for all waiting reads, if a request or a
    /// [probe](super::suspicion) is due.
    pub(super) fn send_read_index(&mut self, core: &mut Core, now: Instant) {
        let Some(leader) = self.leader else { return };
        if now >= self.probe_due_at(core) {
            // Voters give up at slightly different times. Rejections from the later ones would make
            // the first candidate lose, so they delay their responses instead.
            self.undecided_until = core.wait_for(leader).map(|wait| now + wait);
            let probe = self.probe(core, now, leader);
            if core.suspicion.begin(now) {
                for voter in core.other_voters().into_iter().filter(|voter| *voter != leader) {
                    core.send_in_term(voter, Message::ReadIndex(probe));
                }
            }
        } else if self.wants_request(core, now) {
            self.ask(core, now, leader);
        }
    }

    /// Sends a ReadIndex request, and times its response.
    fn probe(&mut self, core: &mut Core, now: Instant, leader: Member) -> ReadIndex {
        let message = self.ask(core, now, leader);
        core.suspicion.on_probe_sent(now, message.request);
        message
    }

    fn ask(&mut self, core: &mut Core, now: Instant, leader: Member) -> ReadIndex {
        core.numbers.read_request += 1;
        let message = ReadIndex { term: core.term(), request: core.numbers.read_request };
        self.reads.on_asked(now, message.request);
        core.send_in_term(leader, Message::ReadIndex(message));
        message
    }

    /// Returns whether a ReadIndex request is due: for new reads, as a retry or as a probe.
    pub(super) fn wants_request(&self, core: &Core, now: Instant) -> bool {
        let retry = core.read_retry();
        let is_late = self.reads.asked_at().is_some_and(|asked| now >= asked + retry);
        self.reads.wants_request(if is_late { now } else { Instant::ZERO })
            || now >= self.probe_due_at(core)
    }

    /// Rejects a ReadIndex request. Its sender takes this node for the leader, or
    /// [suspects](super::suspicion) the leader, which this node then probes too.
    pub(super) fn on_read_index(&mut self, core: &mut Core, from: Member, message: ReadIndex) {
        core.reject_read(from, message);
        core.suspicion.on_prompted();
    }

    /// Handles a ReadIndex response. A rejection means that the leader has stepped down and cannot
    /// lead again in this term, so the follower forgets that leader. Responses to requests from an
    /// earlier term are ignored, because even an active leader rejects such requests.
    pub(super) fn on_read_index_response(
        &mut self,
        core: &mut Core,
        now: Instant,
        from: Member,
        message: ReadIndexResponse,
    ) {
        if self.leader != Some(from) || !self.reads.was_asked(message.request) {
            return;
        }
        let Some(index) = message.read_index else { return self.forget_leader(core) };
        core.time_response(now, message.request);
        core.suspicion.on_sign_of_life(now);
        self.undecided_until = None;
        // A read index is committed, and a local entry of this term is the leader's. A heartbeat
        // would report the commit only after this node has synced and acknowledged the entry.
        if core.log.term_at(index) == Some(core.term()) {
            core.log.commit_to(index);
        }
        let batches = self.reads.answered(message.request);
        let read_index = message.read_index;
        core.reads.extend(batches.into_iter().map(|batch| ReadState { batch, read_index }));
    }
}
