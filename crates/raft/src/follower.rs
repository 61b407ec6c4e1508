//! The follower role: "respond to RPCs from candidates and leaders" (Figure 2).
//!
//! [`Liveness`] decides when a follower becomes a candidate. Its reads are in `follower_reads.rs`.

use super::core::Core;
use super::held_pre_votes::HeldPreVotes;
use super::liveness::{Liveness, Sign};
use super::log::{Mismatch, Position};
use super::node::Transition;
use super::read_index::ForwardedReads;
use super::ready::{Cause, RaftEvent, ReadState};
use super::snapshots::SnapshotInput;
use kvstore_core::time::Instant;
use kvstore_wire::entry::Member;
use kvstore_wire::raft::{
    AppendEntries, AppendEntriesResponse, AppendResult, Heartbeat, HeartbeatResponse,
    InstallResult, InstallSnapshot, InstallSnapshotResponse, Message, PreVoteResponse, RequestVote,
    RequestVoteResponse,
};

/// The state of a follower.
///
/// Invariant: a follower without a leader is not waiting for a reconnection attempt, for the
/// confirmation of a leadership transfer, or for a read index.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// The leader of the current term, if known.
    leader: Option<Member>,
    /// The number of the pre-vote that this node sent to the leader after a TimeoutNow, to confirm
    /// that the leader still wants to transfer leadership.
    transfer_round: Option<u64>,
    pub(super) pre_votes: HeldPreVotes,
    pub(super) reads: ForwardedReads,
}

impl Follower {
    /// Asserts that a follower without a leader is not waiting for any response from a leader.
    pub(super) fn check(&self, liveness: &Liveness) {
        let waits = liveness.is_undecided()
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

    pub(super) fn next_deadline(&self, core: &Core, liveness: &Liveness) -> Instant {
        let retry = self.reads.asked_at().map_or(Instant::MAX, |asked| asked + core.read_retry());
        liveness.deadline(core, self.leader, self.reads.since()).min(retry)
    }

    /// Starts a pre-vote if the election deadline has passed: "if election timeout elapses without
    /// receiving AppendEntries RPC from current leader or granting vote to candidate: convert to
    /// candidate" (Figure 2). A node that may not campaign only forgets the unresponsive leader.
    pub(super) fn tick(
        &mut self,
        core: &mut Core,
        liveness: &mut Liveness,
        now: Instant,
    ) -> Transition {
        if now >= liveness.times_out_at(core, self.leader) {
            if core.may_campaign() {
                return Transition::PreCandidate(liveness.timer.cause());
            }
            self.forget_leader(core, liveness);
        }
        Transition::Stay
    }

    /// Accepts `from` as the leader of the current term, and restarts the election timer. Returns
    /// `false` if this term already has a different leader.
    pub(super) fn follow(
        &mut self,
        core: &mut Core,
        liveness: &mut Liveness,
        now: Instant,
        from: Member,
    ) -> bool {
        match self.leader {
            Some(leader) if leader != from => return false,
            Some(_) => {}
            None => {
                self.leader = Some(from);
                self.reads.begin(core.numbers.read_request);
                core.events.push(RaftEvent::NewLeader { leader: from, term: core.term() });
            }
        }
        liveness.on_sign(core, now, from, Sign::LeaderMessage);
        true
    }

    /// Forgets the current leader and fails the reads that were waiting for it, so that the caller
    /// retries them.
    pub(super) fn forget_leader(&mut self, core: &mut Core, liveness: &mut Liveness) {
        self.leader = None;
        self.transfer_round = None;
        liveness.forget_leader();
        let unread = self.reads.abandon();
        core.reads.extend(unread.into_iter().map(|batch| ReadState { batch, read_index: None }));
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
        liveness: &mut Liveness,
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
            liveness.suspicion.time_heartbeat(core, now);
        }
        if liveness.suspicion.should_measure(core, now) {
            self.probe(core, liveness, now, from);
        }
    }

    /// Grants or rejects a vote. A grant is sent only after it is durable. Once the term has a
    /// known leader, no new vote is granted, but an existing vote is repeated in case the first
    /// response was lost.
    pub(super) fn on_request_vote(
        &mut self,
        core: &mut Core,
        liveness: &mut Liveness,
        now: Instant,
        from: Member,
        message: &RequestVote,
    ) {
        let is_open = self.leader.is_none() || core.hard_state.voted_for == Some(from);
        if !is_open || !core.would_grant(from, message) {
            return core.reject_vote(from);
        }
        core.hard_state.voted_for = Some(from);
        liveness.timer.restart(core, now);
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
}
