//! Decides which connections lose calls in one eviction. [`budget`](super::budget) has the
//! thresholds.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use kvstore_core::time::Instant;
use kvstore_core::types::account::Account;

use super::budget::{Budget, Holder, UNIT_BYTES};

/// What the table must do to the connection `id`, to free up to `bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// End its stalled calls, and keep it open.
    EndStalledCalls { id: u64, bytes: usize },
    /// End its large calls, or close it if that cannot free memory.
    FreeMemory { id: u64, bytes: usize },
}

enum Phase {
    /// Visits the connections by rank, until all but the readers hold no more than the goal. A
    /// reader will free its memory by itself, so it loses only its stalled calls.
    Ranked,
    /// Ends calls of those readers too, until the loop holds less than `limit` bytes.
    Readers {
        limit: usize,
    },
    Done,
}

/// One eviction, which ends calls on the largest connection of the client that holds the most
/// memory. If a client in another loop holds more than the next one here, it *defers*: it stops, so
/// that the other loop can end that client's calls first.
///
/// Only the protocol knows how much memory a step frees. So the table carries out each
/// [`next_step`](Self::next_step), updates the budget, and calls [`record`](Self::record).
///
/// Invariant: a step concerns the first of `ranked` or of `readers`, depending on the phase.
pub(super) struct Eviction {
    now: Instant,
    phase: Phase,
    /// The connections that may still lose calls, with their [ranks](rank).
    ranked: BinaryHeap<(usize, Holder)>,
    /// See [`Budget::goal`].
    goal: usize,
    /// The rank below which the eviction defers, or 0 if it may not.
    rival: usize,
    /// The readers that have been taken from `ranked`, in that order.
    readers: VecDeque<Holder>,
    /// The bytes that those readers held after losing their stalled calls.
    reading_bytes: usize,
}

impl Eviction {
    /// Begins an eviction among `holders`, which are all connections of the loop.
    pub(super) fn new(now: Instant, budget: &Budget, holders: Vec<Holder>) -> Self {
        let elsewhere = budget.survey_of_others();
        let rival = elsewhere.stalled.values().copied().max();
        Self {
            now,
            phase: Phase::Ranked,
            rival: rival.filter(|_| budget.may_defer()).unwrap_or(0),
            goal: budget.goal(&elsewhere),
            ranked: rank(holders, &elsewhere.stalled),
            readers: VecDeque::new(),
            reading_bytes: 0,
        }
    }

    /// Returns the next step, or `None` once the eviction has ended.
    pub(super) fn next_step(&mut self, budget: &mut Budget) -> Option<Step> {
        if let Phase::Ranked = self.phase {
            let bytes = (budget.held_bytes() - self.reading_bytes).saturating_sub(self.goal);
            let has_deferred = match self.ranked.peek().filter(|_| bytes > 0) {
                None => false,
                Some((rank, _)) if *rank < self.rival => true,
                Some(&(_, Holder { id, is_reading: true, .. })) => {
                    return Some(Step::EndStalledCalls { id, bytes });
                }
                Some(&(_, Holder { id, .. })) => return Some(Step::FreeMemory { id, bytes }),
            };
            let clients = self.readers.iter().map(|reader| reader.client).collect();
            let limit = budget.spare(self.now, clients, has_deferred);
            self.phase = limit.map_or(Phase::Done, |limit| Phase::Readers { limit });
        }
        if let Phase::Readers { limit } = self.phase
            && budget.held_bytes() >= limit
            && let Some(reader) = self.readers.front()
        {
            let bytes = budget.held_bytes() - limit + 1;
            return Some(Step::FreeMemory { id: reader.id, bytes });
        }
        budget.on_evicted(self.now);
        None
    }

    /// Records the bytes that the connection of the last step still holds, or `None` if it has been
    /// closed.
    pub(super) fn record(&mut self, left: Option<usize>) {
        match self.phase {
            Phase::Ranked => {
                let (Some((rank, holder)), Some(bytes)) = (self.ranked.pop(), left) else { return };
                if holder.is_reading {
                    self.reading_bytes += bytes;
                    self.readers.push_back(holder);
                } else {
                    let freed = holder.bytes.saturating_sub(bytes);
                    self.ranked.push((rank.saturating_sub(freed), Holder { bytes, ..holder }));
                }
            }
            Phase::Readers { .. } if left.is_none() => _ = self.readers.pop_front(),
            Phase::Readers { .. } | Phase::Done => {}
        }
    }
}

/// Returns `holders` in the order in which an eviction ends their calls, highest rank first. A
/// connection's rank is the bytes that its client would hold if all of that client's larger
/// connections were closed. `elsewhere` has the bytes that each client holds in other loops. They
/// count only for a large connection, because closing a small one would gain nothing.
fn rank(
    mut holders: Vec<Holder>,
    elsewhere: &BTreeMap<Account, usize>,
) -> BinaryHeap<(usize, Holder)> {
    holders.sort_unstable_by_key(|holder| (holder.bytes, holder.id));
    let mut totals = BTreeMap::new();
    let with_rank = |holder: Holder| {
        let total = totals.entry(holder.client).or_insert(0);
        *total += holder.bytes;
        let elsewhere = elsewhere.get(&holder.client).filter(|_| holder.bytes >= UNIT_BYTES);
        (*total + elsewhere.unwrap_or(&0), holder)
    };
    holders.into_iter().map(with_rank).collect()
}

#[cfg(test)]
mod tests {
    use super::Step::{EndStalledCalls, FreeMemory};
    use super::*;
    use crate::server::protocol::Shared;
    use crate::shares::{Limit, Limits};

    /// One percent of the budget, in bytes.
    const PERCENT: usize = UNIT_BYTES;
    const NOW: Instant = Instant::from_millis(1_000);

    fn shared(loops: usize) -> Shared {
        let mut limits = Limits::default().for_loops(loops);
        limits.lower(Limit::BufferBytes, 100 * PERCENT);
        Shared { limits, ..Shared::default() }
    }

    fn stalled(id: u64, client: u64, percent: usize) -> Holder {
        Holder { id, client: Account(client), bytes: percent * PERCENT, is_reading: false }
    }

    fn reader(id: u64, client: u64, percent: usize) -> Holder {
        Holder { is_reading: true, ..stalled(id, client, percent) }
    }

    /// Returns the budget of the loop `index` with `holders`, after its survey was due.
    fn budget(index: usize, shared: &Shared, holders: &[Holder]) -> Budget {
        let mut budget = Budget::new(index, shared);
        budget.replace(0, holders.iter().map(|holder| holder.bytes).sum());
        budget.publish();
        for now in [Instant::ZERO, NOW] {
            budget.end_turn(now, holders.iter().copied());
        }
        budget
    }

    /// Runs an eviction in which each step leaves its connection with the next percentage in
    /// `results`, or closes it. Returns the steps.
    fn evict(budget: &mut Budget, holders: &mut [Holder], results: &[Option<usize>]) -> Vec<Step> {
        let mut eviction = Eviction::new(NOW, budget, holders.to_vec());
        let mut steps = Vec::new();
        while let Some(step) = eviction.next_step(budget) {
            let (EndStalledCalls { id, .. } | FreeMemory { id, .. }) = step;
            let left = results[steps.len()].map(|percent| percent * PERCENT);
            let bytes = left.unwrap_or(0);
            budget.replace(std::mem::replace(&mut holders[id as usize].bytes, bytes), bytes);
            eviction.record(left);
            steps.push(step);
        }
        steps
    }

    #[test]
    fn rank_adds_smaller_connections_and_for_a_large_one_the_other_loops() {
        let holders =
            vec![stalled(0, 1, 30), stalled(1, 1, 20), stalled(2, 2, 9), stalled(3, 2, 0)];
        let ranked = rank(holders, &[(Account(2), 25 * PERCENT)].into()).into_sorted_vec();
        let ranks: Vec<_> = ranked.iter().map(|(rank, it)| (it.id, rank / PERCENT)).collect();
        assert_eq!(ranks, [(3, 0), (1, 20), (2, 34), (0, 50)]);
    }

    #[test]
    fn connection_is_ranked_again_after_it_has_lost_calls() {
        let mut holders = [stalled(0, 1, 60), stalled(1, 2, 55)];
        let mut budget = budget(0, &shared(1), &holders);
        let steps = evict(&mut budget, &mut holders, &[Some(50), Some(45), None]);
        let free = |(id, percent)| FreeMemory { id, bytes: percent * PERCENT };
        assert_eq!(steps, [(0, 40), (1, 30), (0, 20)].map(free));
        assert_eq!(budget.deadline(), None);
    }

    #[test]
    fn only_the_client_of_a_spared_reader_waits() {
        let mut holders = [reader(0, 1, 110), stalled(1, 2, 10)];
        let mut budget = budget(0, &shared(1), &holders);
        let steps = evict(&mut budget, &mut holders, &[Some(105)]);
        assert_eq!(steps, [EndStalledCalls { id: 0, bytes: 45 * PERCENT }]);
        assert_eq!([1, 2].map(|client| budget.must_wait(|| Some(Account(client)))), [true, false]);
        assert_eq!(budget.deadline(), Some(Instant::from_millis(2_000)));
    }

    #[test]
    fn readers_lose_calls_in_the_order_of_their_ranks_far_above_the_budget() {
        let mut holders = [reader(0, 1, 160), reader(1, 2, 170)];
        let mut budget = budget(0, &shared(1), &holders);
        let results = [Some(170), Some(160), Some(100), None, Some(149)];
        let free = |(id, percent)| FreeMemory { id, bytes: percent * PERCENT + 1 };
        let steps = evict(&mut budget, &mut holders, &results);
        assert_eq!(steps[2..], [(1, 180), (1, 110), (0, 10)].map(free));
    }

    #[test]
    fn every_second_eviction_defers_to_a_larger_client_in_another_loop() {
        for (rival, expected) in [(121, [0, 1, 0]), (60, [1, 1, 1])] {
            let shared = shared(2);
            let _other = budget(1, &shared, &[stalled(0, 2, rival), stalled(1, 3, 60)]);
            let mut steps = Vec::new();
            let mut budget = budget(0, &shared, &[stalled(0, 1, 60)]);
            for _ in expected {
                let mut holders = [stalled(0, 1, 60)];
                steps.push(evict(&mut budget, &mut holders, &[Some(30)]).len());
                budget.replace(holders[0].bytes, 60 * PERCENT);
            }
            assert_eq!(steps, expected);
        }
    }
}
