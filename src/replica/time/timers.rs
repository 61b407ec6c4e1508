//! What a replica waits for.

use super::cluster_clock::ClusterClock;
use crate::replica::Replica;
use crate::storage::Disk;
use crate::time::Instant;
use crate::timer_wheel::{TimerKey, TimerWheel};
use crate::wire::client::Command;

/// Why it is to be woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timer {
    /// Raft's next deadline: elections, heartbeats, the loss of a quorum.
    Raft,
    /// A parked request has waited long enough.
    Parked { slot: usize },
    /// The leader proposes to expire sessions.
    Expiry,
    /// There is news for the other members.
    Announcements,
    /// A snapshot that waits for the disk may be gone on with.
    Snapshot,
}

/// The replica's wheel, the four timers of which there is one each, and cluster time.
pub(crate) struct Timers {
    pub(crate) wheel: TimerWheel<Timer>,
    pub(crate) raft: Option<(TimerKey, Instant)>,
    pub(crate) expiry: Option<(TimerKey, Instant)>,
    pub(crate) announcements: Option<(TimerKey, Instant)>,
    pub(crate) snapshot: Option<(TimerKey, Instant)>,
    /// The last proposal to expire sessions is given this long to be applied, and no longer than it takes.
    pub(crate) no_expiry_before: Instant,
    /// By which expiry is due.
    pub(crate) clock: ClusterClock,
}

impl Timers {
    pub(crate) fn new(now: Instant) -> Self {
        let (wheel, clock) = (TimerWheel::new(now), ClusterClock::default());
        Self {
            wheel,
            raft: None,
            expiry: None,
            announcements: None,
            snapshot: None,
            no_expiry_before: now,
            clock,
        }
    }

    /// Sessions were expired, perhaps not all that are overdue: the next proposal need not wait.
    pub(crate) fn on_expiry_applied(&mut self) {
        self.no_expiry_before = Instant::ZERO;
    }

    /// Keeps each of these timers at its deadline or before: a deadline that moved later (as with every
    /// heartbeat heard) leaves the timer where it is, to fire for nothing once.
    fn arm(&mut self, raft: Option<Instant>, expiry: Option<Instant>) {
        let expiry = expiry.map(|moment| moment.max(self.no_expiry_before));
        arm(&mut self.wheel, &mut self.raft, raft, Timer::Raft);
        arm(&mut self.wheel, &mut self.expiry, expiry, Timer::Expiry);
    }

    /// The same for those that only wake.
    fn arm_wakes(&mut self, announcements: Option<Instant>, snapshot: Option<Instant>) {
        arm(&mut self.wheel, &mut self.announcements, announcements, Timer::Announcements);
        arm(&mut self.wheel, &mut self.snapshot, snapshot, Timer::Snapshot);
    }
}

fn arm(
    wheel: &mut TimerWheel<Timer>,
    armed: &mut Option<(TimerKey, Instant)>,
    deadline: Option<Instant>,
    timer: Timer,
) {
    let Some(deadline) = deadline else { return };
    match armed {
        None => *armed = Some((wheel.insert(deadline, timer), deadline)),
        Some((key, at)) if deadline < *at => {
            wheel.reschedule(*key, deadline);
            *at = deadline;
        }
        Some(_) => {}
    }
}

impl<D: Disk> Replica<D> {
    /// The leader's wake-up to expire sessions.
    pub(crate) fn propose_expiry(&mut self, now: Instant) {
        self.timers.no_expiry_before = now + self.raft.config().election_max;
        let time = self.timers.clock.read(now, self.state.cluster_time());
        if self.leads() && time >= self.state.next_expiry() {
            // If it is refused now, the timer is armed again all the same.
            let _ = self.raft.propose(time, Command::ExpireSessions.to_bytes());
        }
    }

    pub(crate) fn arm_timers(&mut self, now: Instant) {
        let raft = Some(self.raft.next_deadline()).filter(|deadline| *deadline < Instant::MAX);
        let expiry = self.timers.clock.moment_of(self.state.next_expiry());
        self.timers.arm(raft, expiry);
        self.timers.arm_wakes(self.announcement_deadline(), self.snapshot_wake(now));
    }
}
