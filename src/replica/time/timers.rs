//! The timers that wake a replica.

use kvstore_core::time::Instant;
use kvstore_core::timer_wheel::{TimerKey, TimerWheel};

/// The purpose of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaTimer {
    /// Raft's next deadline: an election, a heartbeat or a quorum check.
    Raft,
    /// The request in parking slot `slot` has waited too long for a leader.
    Parked { slot: usize },
    /// The leader is due to propose a session expiry.
    Expiry,
    /// The leader is due to expire a lease, or to log a timestamp.
    Leases,
    /// A paced write is due to be proposed or rejected.
    Pacing,
    /// The next part of the store is due to be copied.
    Defragmentation,
    /// This node's status is due to be sent to its peers.
    Announcements,
    /// A snapshot that did not fit on disk can be retried.
    Snapshot,
    /// The watches are due their progress notices, or retained changes may have expired.
    Watches,
}

/// The replica's timer wheel. Each request that waits for a leader has a timer; every other kind of
/// [`ReplicaTimer`] exists at most once.
pub(crate) struct Timers {
    wheel: TimerWheel<ReplicaTimer>,
    raft: Armed,
    expiry: Armed,
    leases: Armed,
    pacing: Armed,
    defragmentation: Armed,
    announcements: Armed,
    snapshot: Armed,
    watches: Armed,
}

/// The key and deadline of a timer, while it is in the wheel.
type Armed = Option<(TimerKey, Instant)>;

impl Timers {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            wheel: TimerWheel::new(now),
            raft: None,
            expiry: None,
            leases: None,
            pacing: None,
            defragmentation: None,
            announcements: None,
            snapshot: None,
            watches: None,
        }
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wheel.next_wake()
    }

    /// Removes and returns the timers that are due, ordered by deadline.
    pub(crate) fn advance(&mut self, now: Instant) -> Vec<(TimerKey, ReplicaTimer)> {
        let mut fired = Vec::new();
        self.wheel.advance(now, &mut fired);
        for (_, timer) in &fired {
            match timer {
                ReplicaTimer::Raft => self.raft = None,
                ReplicaTimer::Expiry => self.expiry = None,
                ReplicaTimer::Leases => self.leases = None,
                ReplicaTimer::Pacing => self.pacing = None,
                ReplicaTimer::Defragmentation => self.defragmentation = None,
                ReplicaTimer::Announcements => self.announcements = None,
                ReplicaTimer::Snapshot => self.snapshot = None,
                ReplicaTimer::Watches => self.watches = None,
                ReplicaTimer::Parked { .. } => {}
            }
        }
        fired
    }

    /// Starts the timer that limits how long the request in parking slot `slot` waits for a leader.
    pub(crate) fn start_parked(&mut self, deadline: Instant, slot: usize) -> TimerKey {
        self.wheel.insert(deadline, ReplicaTimer::Parked { slot })
    }

    pub(crate) fn cancel_parked(&mut self, key: TimerKey) {
        self.wheel.cancel(key);
    }

    /// Sets each timer to fire no later than its deadline.
    ///
    /// A timer is never postponed. If its deadline moves later, as it does with every heartbeat, the timer
    /// fires early once and is then set again.
    pub(crate) fn arm(&mut self, deadlines: Deadlines) {
        arm(&mut self.wheel, &mut self.raft, deadlines.raft, ReplicaTimer::Raft);
        arm(&mut self.wheel, &mut self.expiry, deadlines.expiry, ReplicaTimer::Expiry);
        arm(&mut self.wheel, &mut self.leases, deadlines.leases, ReplicaTimer::Leases);
        arm(&mut self.wheel, &mut self.pacing, deadlines.pacing, ReplicaTimer::Pacing);
        arm(
            &mut self.wheel,
            &mut self.defragmentation,
            deadlines.defragmentation,
            ReplicaTimer::Defragmentation,
        );
        arm(&mut self.wheel, &mut self.announcements, deadlines.announcements, ReplicaTimer::Announcements);
        arm(&mut self.wheel, &mut self.snapshot, deadlines.snapshot, ReplicaTimer::Snapshot);
        arm(&mut self.wheel, &mut self.watches, deadlines.watches, ReplicaTimer::Watches);
    }
}

/// The next deadline for each kind of [`ReplicaTimer`] except `Parked`. `None` means that the timer is not
/// needed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadlines {
    pub(crate) raft: Option<Instant>,
    pub(crate) expiry: Option<Instant>,
    pub(crate) leases: Option<Instant>,
    pub(crate) pacing: Option<Instant>,
    pub(crate) defragmentation: Option<Instant>,
    pub(crate) announcements: Option<Instant>,
    pub(crate) snapshot: Option<Instant>,
    pub(crate) watches: Option<Instant>,
}

fn arm(
    wheel: &mut TimerWheel<ReplicaTimer>,
    armed: &mut Armed,
    deadline: Option<Instant>,
    timer: ReplicaTimer,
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
