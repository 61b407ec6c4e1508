//! Machines that are slow but not dead: the speed of a disk, and the seeds that use such machines.

use kvstore_core::time::{Duration, Instant};

use super::rng::Rng;

/// The longest sync with which a cluster must still serve.
pub(crate) const SLOWEST_SYNC: Duration = Duration::from_secs(5);

/// How a run uses slow disks, host pauses and network delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slowness {
    /// They occur among the other faults of the mode.
    AmongFaults,
    /// They occur one after another in a healthy cluster, so that it is known how fast the cluster
    /// must be.
    Episodes,
}

/// The time that each sync of a disk takes in addition to that of a healthy disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SyncDelay {
    pub(crate) each: Duration,
    /// When the disk recovers. This also ends the delay of a sync in flight.
    pub(crate) until: Instant,
}

impl SyncDelay {
    /// Returns the delay of a disk that completes no sync before `until`.
    pub(crate) fn hung(until: Instant) -> Self {
        Self { each: Duration::MAX, until }
    }

    /// Returns the total delay of `syncs` consecutive syncs, the first of which begins at `now`.
    pub(crate) fn of(self, syncs: u64, now: Instant) -> Duration {
        self.each.saturating_mul(syncs as u32).min(self.until.since(now))
    }
}

/// Draws a delay of at most `longest` for each of `count` disks. Some are healthy, and some are
/// equally slow.
pub fn draw_sync_delays(rng: &mut Rng, count: usize, longest: Duration) -> Vec<Duration> {
    let slowest = longest / rng.pick(&[1, 3, 8, 12, 25, 50]);
    let draw = |_| {
        let between = rng.duration(Duration::ZERO, slowest);
        rng.pick(&[Duration::ZERO, between, slowest, slowest])
    };
    (0..count).map(draw).collect()
}
