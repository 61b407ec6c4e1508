//! Coverage statistics of gateway mode.

use std::collections::BTreeMap;

use kvstore_core::time::Duration;

use crate::episodes::Fault;

/// Something that runs in gateway mode must exercise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Counter {
    SuccessfulCalls,
    CancelledCalls,
    /// Calls and streams that failed because of an outage.
    ExcusedFailures,
    Renewals,
    /// Leases that expired while their gateway was cut off from all nodes.
    ExcusedExpiries,
    WatchResponses,
    ResumedWatches,
    LocksAcquired,
    Bursts,
    QuietPeriods,
    SlowLinks,
    GreedyCallers,
    GatewayShutdowns,
    GatewayKills,
    Fault(Fault),
}

/// Counts over one run or many.
#[derive(Clone, Debug, Default)]
pub(crate) struct GatewayCounts {
    /// The simulated time in which the callers were reading and writing.
    pub(crate) busy: Duration,
    pub(crate) most_unsent_bytes: usize,
    counts: BTreeMap<Counter, u64>,
}

impl GatewayCounts {
    pub(crate) fn count(&mut self, counter: Counter) {
        *self.counts.entry(counter).or_default() += 1;
    }

    pub(crate) fn add(&mut self, run: &Self) {
        self.busy += run.busy;
        self.most_unsent_bytes = self.most_unsent_bytes.max(run.most_unsent_bytes);
        for (counter, count) in &run.counts {
            *self.counts.entry(*counter).or_default() += count;
        }
    }

    /// Returns what this many `runs` should have exercised but did not.
    pub(crate) fn shortcomings(&self, runs: u64) -> Vec<String> {
        use Counter::*;
        let mut due = vec![SuccessfulCalls, CancelledCalls];
        if runs >= 30 {
            due.extend([
                ExcusedFailures,
                Renewals,
                WatchResponses,
                ResumedWatches,
                Bursts,
                QuietPeriods,
            ]);
            due.extend([SlowLinks, GreedyCallers, GatewayShutdowns, GatewayKills, LocksAcquired]);
            due.extend(super::episodes::Fault::TOLERATED.map(Fault));
        }
        due.retain(|counter| !self.counts.contains_key(counter));
        due.iter().map(|counter| format!("no {counter:?}")).collect()
    }

    pub(crate) fn report(&self) -> String {
        let Self { busy, most_unsent_bytes, counts } = self;
        format!(
            "{} busy seconds, at most {most_unsent_bytes} unsent bytes\n{counts:?}",
            busy.as_secs()
        )
    }
}
