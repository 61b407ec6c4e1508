//! Coverage statistics of the coordination workload.

use std::collections::BTreeMap;

/// Something that the workload must exercise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Counter {
    ConcurrentCalls,
    ThenBranches,
    ElseBranches,
    ReadOnlyTransactions,
    PastRanges,
    CompactedRanges,
    Renewals,
    RevokedLeases,
    ExpiredLeases,
    LockWaits,
    LocksAcquired,
    SharedLocks,
    KeysWithTtls,
    Registrations,
    SupersededRegistrations,
    WatchedRevisions,
    WatchedMultiKeyRevisions,
    ResumedWatches,
    CompactedWatches,
    SlowWatches,
    /// Occurs only in message mode, so no minimum applies.
    SplitFrames,
    // The rest occur only in runs with users, whose own test requires them.
    UserChanges,
    DeniedCalls,
    DeniedWatches,
    RepeatedLogins,
}

const COUNTERS: [Counter; 20] = [
    Counter::ConcurrentCalls,
    Counter::ThenBranches,
    Counter::ElseBranches,
    Counter::ReadOnlyTransactions,
    Counter::PastRanges,
    Counter::CompactedRanges,
    Counter::Renewals,
    Counter::RevokedLeases,
    Counter::ExpiredLeases,
    Counter::LockWaits,
    Counter::LocksAcquired,
    Counter::SharedLocks,
    Counter::KeysWithTtls,
    Counter::Registrations,
    Counter::SupersededRegistrations,
    Counter::WatchedRevisions,
    Counter::WatchedMultiKeyRevisions,
    Counter::ResumedWatches,
    Counter::CompactedWatches,
    Counter::SlowWatches,
];

/// Counts over one run or many.
#[derive(Clone, Debug, Default)]
pub struct Counts(BTreeMap<Counter, u64>);

impl Counts {
    pub(crate) fn count(&mut self, counter: Counter) {
        *self.0.entry(counter).or_insert(0) += 1;
    }

    pub(crate) fn add(&mut self, run: &Counts) {
        for (counter, count) in &run.0 {
            *self.0.entry(*counter).or_insert(0) += count;
        }
    }

    pub fn get(&self, counter: Counter) -> u64 {
        self.0.get(&counter).copied().unwrap_or(0)
    }

    /// Returns the counters that are below `minimum`.
    pub(crate) fn below(&self, minimum: u64) -> Vec<Counter> {
        COUNTERS.into_iter().filter(|counter| self.get(*counter) < minimum).collect()
    }
}
