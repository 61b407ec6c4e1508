//! A follower's election timer.
//!
//! In Figure 2, only a message from the leader or a granted vote restarts the timer. Here, other
//! events move its deadline too. Signs that the leader is alive postpone it, and evidence of the
//! leader's death brings it forward. Safety depends on none of them.
//!
//! The timer does not know which node leads. The [follower](super::follower) reports only the
//! events that concern its leader.

use super::config::Config;
use super::core::Core;
use super::ready::Cause;
use kvstore_core::time::{Duration, Instant};
use kvstore_wire::entry::Member;

/// When a follower starts an election, and its last contact with the leader.
#[derive(Debug)]
pub(super) struct ElectionTimer {
    /// When to start a pre-vote.
    deadline: Instant,
    /// The reason to log for the election that starts if `deadline` is reached.
    cause: Cause,
    /// When this node last accepted a message from the leader or, if it never has, when it started
    /// waiting for one.
    heard_at: Instant,
    /// When [unread bytes](Self::on_unread) last took the place of a heartbeat.
    reassured_at: Instant,
    /// Whether bytes from the leader are waiting to be read, and whether they count as contact.
    backlog: Backlog,
    /// How long this process has been stalled since `heard_at`.
    stalled: Duration,
    /// The earlier time at which this node starts its pre-vote if the voter that campaigns before
    /// it cannot win. It is set on evidence of the leader's death, and cleared when the node hears
    /// of another leader or election.
    earlier_turn: Option<Instant>,
    /// Whether this node led or campaigned before it restarted, and may still campaign early in
    /// [resume](Self::resume).
    pub(super) may_resume: bool,
}

/// The state of the bytes that have arrived from the leader, but have not been read as messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Backlog {
    Empty,
    /// Bytes are waiting. They count as contact, because a heartbeat may be queued behind them.
    Unread,
    /// Waiting bytes do not count as contact, because the last ones contained no heartbeat although
    /// one was overdue. This lasts until the next connection, or the next message that only a
    /// leader sends.
    ///
    /// A leader that can send but not receive steps down, and goes on sending pre-votes and status
    /// messages. Whenever those arrive in pieces, they would otherwise count as contact, and its
    /// followers would keep rejecting candidates.
    Ignored,
}

impl ElectionTimer {
    /// Creates a timer that starts now. `heard_at` is when the node last heard from a leader.
    pub(super) fn new(core: &mut Core, now: Instant, heard_at: Instant) -> Self {
        Self {
            deadline: now + core.election_timeout(),
            cause: Cause::Timeout,
            heard_at,
            reassured_at: heard_at,
            backlog: Backlog::Empty,
            stalled: Duration::ZERO,
            earlier_turn: None,
            may_resume: false,
        }
    }

    /// Returns when the follower gives up on `leader`: at the deadline, or at the end of the
    /// [least wait](Core::least_wait) if that is later. The least wait no longer applies once this
    /// node connects to one more voter.
    pub(super) fn expires_at(&self, core: &Core, leader: Option<Member>) -> Instant {
        match leader.map(|leader| core.least_wait(leader)) {
            None | Some(Duration::ZERO) => self.deadline,
            Some(wait) => self.deadline.max(self.contact_at() + self.stalled + wait),
        }
    }

    pub(super) fn cause(&self) -> Cause {
        self.cause
    }

    pub(super) fn heard_at(&self) -> Instant {
        self.heard_at
    }

    /// Returns when this node last had a message from the leader, or saw that one was arriving.
    fn contact_at(&self) -> Instant {
        self.heard_at.max(self.reassured_at)
    }

    /// Returns whether the last contact with the leader was within the minimum election timeout,
    /// not counting stalls of this process.
    pub(super) fn has_recent_contact(&self, now: Instant, core: &Core) -> bool {
        now.since(self.contact_at()) < core.election_min() + self.stalled
    }

    /// Returns whether this process has been stalled since the leader's last message.
    pub(super) fn has_stalled(&self) -> bool {
        !self.stalled.is_zero()
    }

    /// Replaces the deadline and its cause, for example with those that this node had as a
    /// candidate.
    pub(super) fn set(&mut self, deadline: Instant, cause: Cause) {
        self.deadline = deadline;
        self.cause = cause;
    }

    /// Moves the deadline to `until`, unless it is later already.
    pub(super) fn postpone(&mut self, until: Instant) {
        self.deadline = self.deadline.max(until);
    }

    /// Adds the time by which the election timeout has grown since the timer was started.
    pub(super) fn extend(&mut self, by: Duration) {
        self.deadline += by;
    }

    /// Moves the deadline to `at`, unless it is earlier already.
    fn bring_forward(&mut self, at: Instant) {
        self.deadline = self.deadline.min(at);
    }

    /// Restarts the timer with a new random timeout, and discards any evidence of a dead leader.
    pub(super) fn restart(&mut self, core: &mut Core, now: Instant) {
        self.set(now + core.election_timeout(), Cause::Timeout);
        self.earlier_turn = None;
    }

    /// Restarts the timer when the cluster is bootstrapped or this node rejoins it. No leader could
    /// be heard before then, so the time already spent waiting does not count.
    pub(super) fn begin_to_wait(&mut self, core: &mut Core, now: Instant) {
        self.heard_at = now;
        self.deadline = now + core.election_timeout();
    }

    /// Records a message from the leader, and restarts the timer.
    pub(super) fn on_leader_message(&mut self, core: &mut Core, now: Instant) {
        self.heard_at = now;
        self.backlog = Backlog::Empty;
        self.stalled = Duration::ZERO;
        self.restart(core, now);
    }

    /// Restarts the timer when a granted vote reaches the disk. The vote could not be sent earlier,
    /// and the candidate needs a full timeout from now to win and send its first heartbeat.
    pub(super) fn on_vote_durable(&mut self, core: &mut Core, now: Instant) {
        self.postpone(now + core.election_timeout());
    }

    /// Postpones the election, because bytes that are waiting to be read show that the leader is
    /// alive.
    ///
    /// The leader's heartbeats may be stuck behind a large entry. So once in each heartbeat
    /// interval, this restarts the timer, as the heartbeat would have done, and returns `true`.
    #[must_use]
    pub(super) fn on_unread(&mut self, core: &mut Core, now: Instant) -> bool {
        if self.backlog == Backlog::Ignored {
            return false;
        }
        self.backlog = Backlog::Unread;
        self.postpone(now + core.config.heartbeat);
        let is_heartbeat_due = now.since(self.contact_at()) >= core.config.heartbeat;
        if is_heartbeat_due {
            self.reassured_at = now;
            self.postpone(now + core.election_timeout());
        }
        is_heartbeat_due
    }

    /// Notes that everything that has arrived from the leader has been read. If that was a backlog,
    /// and this node has still had no heartbeat or entries for the minimum election timeout,
    /// further unread bytes no longer count as contact with the leader.
    pub(super) fn on_drained(&mut self, now: Instant, core: &Core) {
        if self.backlog == Backlog::Unread {
            let is_overdue = now.since(self.heard_at) >= core.election_min() + self.stalled;
            self.backlog = if is_overdue { Backlog::Ignored } else { Backlog::Empty };
        }
    }

    /// Lets the leader's next unread bytes count as contact again. The message that has just been
    /// read shows that it was still leading when it sent that message.
    pub(super) fn on_still_leading(&mut self) {
        self.backlog = Backlog::Empty;
    }

    /// Postpones the election by the duration of a stall of this process. A stall that began after
    /// the leader was overdue does not count, so an overloaded follower still notices a failure.
    pub(super) fn on_stalled(&mut self, began: Instant, now: Instant, core: &Core) {
        if began.since(self.contact_at()) < core.election_min() {
            self.stalled += now.since(began);
            self.deadline += now.since(began);
        }
    }

    /// Postpones the election, because a new connection shows that the leader is alive. Its recent
    /// messages may have been lost with the previous connection, but it sends a heartbeat on every
    /// new connection.
    pub(super) fn on_leader_linked(&mut self, now: Instant, config: &Config) {
        self.backlog = Backlog::Empty;
        self.postpone(now + config.heartbeat);
    }

    /// Lets a restarted leader campaign early once it has links to all members. The links show that
    /// this node's data was not rolled back, because a member that knew of a rollback would have
    /// rejected its link. If the cluster has a new leader, that leader sends a heartbeat on the new
    /// link before the shortened timeout expires.
    pub(super) fn resume(&mut self, core: &Core, now: Instant) {
        let is_linked =
            |member: &Member| *member == core.config.member || core.links.contains_key(member);
        if self.may_resume && core.log.members().iter().all(is_linked) {
            self.bring_forward(now + core.config.stagger());
        }
    }

    /// Schedules a pre-vote without waiting for the election timeout, because `leader` seems to
    /// have died. Each surviving voter waits a different time, to avoid a split vote.
    pub(super) fn on_leader_dead(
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
    pub(super) fn on_rejected_as_outdated(&mut self, core: &Core, from: Member) {
        let voters = core.voters();
        // Neither the dead leader nor this node votes for the candidate.
        let is_beaten = voters.contains(from) && voters.len() < voters.majority() + 2;
        if let Some(turn) = self.earlier_turn.filter(|_| is_beaten) {
            self.bring_forward(turn);
        }
    }

    /// Discards the state that concerns the previous leader. The deadline stays as it is.
    pub(super) fn forget_leader(&mut self) {
        self.backlog = Backlog::Empty;
        self.earlier_turn = None;
        self.may_resume = false;
    }
}
