//! What is counted of this node's part in the cluster, for those who watch it.

use std::collections::{BTreeMap, VecDeque};

use crate::histogram::Histogram;
use crate::raft::Cause;
use crate::time::{Duration, Instant};
use crate::types::LogIndex;

/// Turns of which entries wait to be applied are kept apart up to this many; further ones count with the last.
const MAX_TURNS: usize = 4096;

/// Counted since the start of the process.
#[derive(Debug)]
pub struct Counters {
    /// Elections that this node began, by the words for their causes.
    pub elections: BTreeMap<&'static str, u64>,
    /// How often this node learned that another node leads than before, or the same one in a later term.
    pub leader_changes: u64,
    /// The steps of fail-overs that this node won, from the last word of the old leader on.
    pub failovers: [(&'static str, Histogram); 3],
    /// On a leader: from the turn in which an entry was proposed to the moment at which it is applied and answered.
    pub commits: Histogram,
    /// Writes of the log, each with its sync.
    pub syncs: Histogram,
    /// Entries that this leader has proposed and not applied.
    proposed: VecDeque<Proposed>,
    /// The last index that was looked at.
    last: LogIndex,
}

/// The entries of one turn.
#[derive(Clone, Copy, Debug)]
struct Proposed {
    last: LogIndex,
    count: u64,
    at: Instant,
}

impl Default for Counters {
    fn default() -> Self {
        let causes = [Cause::Timeout, Cause::LostConnection, Cause::LeadershipTransfer, Cause::Bootstrap];
        Self {
            elections: causes.map(|cause| (cause.as_str(), 0)).into(),
            leader_changes: 0,
            failovers: ["noticed", "won", "first_commit"].map(|phase| (phase, Histogram::default())),
            commits: Histogram::default(),
            syncs: Histogram::default(),
            proposed: VecDeque::new(),
            last: LogIndex(0),
        }
    }
}

impl Counters {
    /// The log ends here in this turn.
    pub(super) fn on_log(&mut self, now: Instant, leads: bool, last: LogIndex) {
        let count = last.0.saturating_sub(std::mem::replace(&mut self.last, last).0);
        if !leads {
            return self.proposed.clear();
        }
        if count == 0 {
            return;
        }
        let is_full = self.proposed.len() == MAX_TURNS;
        match self.proposed.back_mut().filter(|_| is_full) {
            Some(turn) => (turn.last, turn.count) = (last, turn.count + count),
            None => self.proposed.push_back(Proposed { last, count, at: now }),
        }
    }

    /// All up to here is applied, and who waited for it is about to be answered.
    pub(super) fn on_applied(&mut self, now: Instant, applied: LogIndex) {
        while let Some(turn) = self.proposed.pop_front_if(|turn| turn.last <= applied) {
            self.commits.record(now.since(turn.at), turn.count);
        }
    }

    /// This node won after a leader had been lost.
    pub(super) fn on_failover(&mut self, steps: [Duration; 3]) {
        for ((_, histogram), step) in self.failovers.iter_mut().zip(steps) {
            histogram.record(step, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_a_turn_are_counted_once_all_of_them_are_applied() {
        let mut counters = Counters::default();
        let at = Instant::from_millis;
        counters.on_log(at(0), false, LogIndex(5));
        counters.on_log(at(10), true, LogIndex(8));
        counters.on_log(at(11), true, LogIndex(8));
        counters.on_log(at(12), true, LogIndex(9));
        counters.on_applied(at(13), LogIndex(7));
        assert_eq!(counters.commits.count(), 0);
        counters.on_applied(at(14), LogIndex(9));
        assert_eq!((counters.commits.count(), counters.commits.sum()), (4, Duration::from_millis(3 * 4 + 2)));
        counters.on_log(at(20), true, LogIndex(10));
        counters.on_log(at(21), false, LogIndex(10));
        counters.on_applied(at(22), LogIndex(10));
        assert_eq!(counters.commits.count(), 4, "another leader answered, or nobody");
    }
}
