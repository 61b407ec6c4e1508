//! A follower's election timer.
//!
//! In Figure 2, only a message from the leader or a granted vote restarts the timer. Here, other
//! events move its deadline too. Signs that the leader is alive postpone it, and evidence of the
//! leader's death brings it forward. Safety depends on none of them.

use crate::core::Core;
use crate::ready::Cause;
use kvstore_core::time::{Duration, Instant};
use kvstore_wire::entry::Member;

/// When a follower starts an election.
#[derive(Debug)]
pub(crate) struct ElectionTimer {
    /// When to start a pre-vote.
    pub(super) deadline: Instant,
    /// The reason to log for the election that starts if `deadline` is reached.
    cause: Cause,
    /// The earlier time at which this node starts its pre-vote if the voter that campaigns before
    /// it cannot win. It is set on evidence of the leader's death, and cleared when the node hears
    /// of another leader or election.
    earlier_turn: Option<Instant>,
    /// Whether this node led or campaigned before it restarted, and may still campaign early in
    /// [resume](Self::resume).
    pub(crate) may_resume: bool,
}

impl ElectionTimer {
    /// Creates a timer that starts now.
    pub(super) fn new(core: &mut Core, now: Instant) -> Self {
        let deadline = now + core.election_timeout();
        Self { deadline, cause: Cause::Timeout, earlier_turn: None, may_resume: false }
    }

    pub(crate) fn cause(&self) -> Cause {
        self.cause
    }

    /// Replaces the deadline and its cause, for example with those that this node had as a
    /// candidate.
    pub(crate) fn set(&mut self, deadline: Instant, cause: Cause) {
        self.deadline = deadline;
        self.cause = cause;
    }

    /// Moves the deadline to `until`, unless it is later already.
    pub(crate) fn postpone(&mut self, until: Instant) {
        self.deadline = self.deadline.max(until);
    }

    /// Adds the time by which the election timeout has grown since the timer was started.
    pub(crate) fn extend(&mut self, by: Duration) {
        self.deadline += by;
    }

    /// Moves the deadline to `at`, unless it is earlier already.
    fn bring_forward(&mut self, at: Instant) {
        self.deadline = self.deadline.min(at);
    }

    /// Restarts the timer with a new random timeout, and discards any evidence of a dead leader.
    pub(crate) fn restart(&mut self, core: &mut Core, now: Instant) {
        self.set(now + core.election_timeout(), Cause::Timeout);
        self.earlier_turn = None;
    }

    /// Restarts the timer when a granted vote reaches the disk. The vote could not be sent earlier,
    /// and the candidate needs a full timeout from now to win and send its first heartbeat.
    pub(crate) fn on_vote_durable(&mut self, core: &mut Core, now: Instant) {
        self.postpone(now + core.election_timeout());
    }

    /// Lets a restarted leader campaign early once it has links to all members. The links show that
    /// this node's data was not rolled back, because a member that knew of a rollback would have
    /// rejected its link. If the cluster has a new leader, that leader sends a heartbeat on the new
    /// link before the shortened timeout expires.
    pub(crate) fn resume(&mut self, core: &Core, now: Instant) {
        let is_linked =
            |member: &Member| *member == core.config.member || core.links.contains_key(member);
        if self.may_resume && core.log.members().iter().all(is_linked) {
            self.bring_forward(now + core.config.stagger());
        }
    }

    /// Schedules a pre-vote without waiting for the election timeout, because `leader` seems to
    /// have died. Each surviving voter waits a different time, to avoid a split vote.
    pub(crate) fn on_leader_dead(
        &mut self,
        core: &Core,
        now: Instant,
        leader: Member,
        cause: Cause,
    ) {
        let rank = core.rank_without(leader);
        let turn = |rank| now + core.config.stagger() * rank;
        self.bring_forward(turn(rank));
        self.earlier_turn = rank.checked_sub(1).map(turn);
        self.cause = cause;
    }

    /// Handles this node's rejection of the candidate `from` for its outdated log, after the leader
    /// has died. If `from` cannot win without this node's vote, this node campaigns earlier in its
    /// place. With five voters or more `from` can still win, and a second candidate could split the
    /// vote.
    pub(crate) fn on_rejected_as_outdated(&mut self, core: &Core, from: Member) {
        let voters = core.voters();
        // Neither the dead leader nor this node votes for the candidate.
        let is_beaten = voters.contains(from) && voters.len() < voters.majority() + 2;
        if let Some(turn) = self.earlier_turn.filter(|_| is_beaten) {
            self.bring_forward(turn);
        }
    }

    /// Discards the state that concerns the previous leader. The deadline stays as it is.
    pub(super) fn forget_leader(&mut self) {
        self.earlier_turn = None;
        self.may_resume = false;
    }
}
