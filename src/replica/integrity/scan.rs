//! Recomputes the digest from memory in the background, to find bits that have flipped.
//!
//! The digest is updated with each write, so it describes what was written, and not what is in
//! memory now. A scan encodes a clone of the state as for a snapshot, which hashes every item
//! again, and discards the bytes.

use std::sync::mpsc::Receiver;

use kvstore_core::time::{Duration, Instant};
use kvstore_storage::Storage;
use kvstore_store::StateMachine;

use crate::replica::snapshots::{Parts, Verification};

/// The pause between scans is one second for each this many bytes of state, so that scans take a
/// small share of one core.
const BYTES_PER_SECOND: u64 = 256 << 10;
const MIN_PAUSE: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(300);
const SLICE_BYTES: usize = 64 << 10;
/// One job scans this many slices. Scans share a thread with downloads, whose chunks a longer job
/// would delay.
const SLICES_PER_JOB: usize = 64;

/// The state of the repeated scan.
pub(super) enum Scan {
    PausedSince(Instant),
    /// A background job is scanning a part of the state. It returns the part that remains to be
    /// scanned, if there is any.
    Running(Receiver<Option<Parts>>),
}

impl Scan {
    /// Starts a scan of `state` if one is due. The result goes to `verification`.
    pub(super) fn begin_if_due(
        &mut self,
        now: Instant,
        state: &StateMachine,
        verification: &Verification,
        storage: &mut Storage,
    ) {
        let pause = Duration::from_secs(state.snapshot_bytes() / BYTES_PER_SECOND)
            .clamp(MIN_PAUSE, MAX_PAUSE);
        if matches!(self, Self::PausedSince(since) if now.since(*since) >= pause)
            && !state.is_busy()
        {
            self.run(verification.slices(state.clone(), SLICE_BYTES), storage);
        }
    }

    /// Starts the next job once the last one has finished.
    pub(super) fn advance(&mut self, now: Instant, storage: &mut Storage) {
        let Self::Running(job) = self else { return };
        match job.try_recv() {
            Ok(Some(rest)) => self.run(rest, storage),
            Ok(None) => *self = Self::PausedSince(now),
            Err(_) => {}
        }
    }

    fn run(&mut self, mut slices: Parts, storage: &mut Storage) {
        *self = Self::Running(
            storage.run_in_background(move || slices.nth(SLICES_PER_JOB - 1).map(|_| slices)),
        );
    }
}
