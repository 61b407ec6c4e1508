//! Cluster time: the clock that expires sessions. It stops while there is no leader.

use crate::time::Instant;
use crate::types::ClusterTime;

/// The leader's source of cluster time: the timestamp of its no-op entry, plus the time elapsed since it
/// applied that entry.
///
/// No wall clock is involved, so an election causes no jump. Raft ensures that timestamps never decrease,
/// even if two leaders' clocks disagree.
#[derive(Debug, Default)]
pub(crate) struct ClusterClock {
    anchor: Option<(ClusterTime, Instant)>,
}

impl ClusterClock {
    /// Starts the clock at the timestamp of the no-op that this leader has just applied.
    pub(crate) fn start(&mut self, timestamp: ClusterTime, now: Instant) {
        self.anchor = Some((timestamp, now));
    }

    /// Stops the clock when this node loses leadership.
    pub(crate) fn stop(&mut self) {
        self.anchor = None;
    }

    /// Returns the current cluster time, which is never earlier than `applied`, the timestamp of the last
    /// applied entry. Returns `applied` while the clock is stopped.
    pub(crate) fn read(&self, now: Instant, applied: ClusterTime) -> ClusterTime {
        let running = self.anchor.map(|(timestamp, since)| timestamp.plus(now.since(since)));
        running.map_or(applied, |time| time.max(applied))
    }

    /// Returns the instant at which the clock will read `time`, or `None` while it is stopped.
    pub(crate) fn moment_of(&self, time: ClusterTime) -> Option<Instant> {
        self.anchor.map(|(timestamp, since)| since + time.since(timestamp))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_clock_of_a_new_leader_resumes_from_the_applied_timestamp() {
        let mut clock = ClusterClock::default();
        let later = Instant::from_millis(5_000);
        assert_eq!(clock.read(later, ClusterTime(70)), ClusterTime(70), "the clock is stopped");
        clock.start(ClusterTime(70), later);
        let now = Instant::from_millis(5_030);
        assert_eq!(clock.read(now, ClusterTime(70)), ClusterTime(100));
        assert_eq!(
            clock.read(now, ClusterTime(170)),
            ClusterTime(170),
            "the clock is never behind the applied timestamp"
        );
        assert_eq!(clock.moment_of(ClusterTime(100)), Some(now));
        clock.stop();
        assert_eq!(clock.read(now, ClusterTime(90)), ClusterTime(90));
    }
}
