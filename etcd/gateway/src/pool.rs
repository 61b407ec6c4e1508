//! Counters that all event loops of a gateway share, so that a limit applies to the sum over all
//! loops.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvstore_core::time::{Duration, Instant};

/// How often a waiting loop checks whether the other loops have released what it needs.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Locks state that the loops share. It ignores a poisoned mutex, because a panic in any loop ends
/// the process anyway.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The totals of all pools of one gateway, by name. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Pools {
    /// The number of the gateway's event loops. It is at least 1.
    pub(crate) loops: usize,
    totals: Arc<Mutex<BTreeMap<String, Arc<AtomicUsize>>>>,
    /// The tickets of the loops that are in the [`Line`].
    line: Arc<Mutex<BTreeSet<u64>>>,
}

impl Pools {
    pub(crate) fn new(loops: usize) -> Self {
        Self { loops, totals: Arc::default(), line: Arc::default() }
    }

    /// Returns a new `Pool`, through which one loop adds its part to the total called `name`. That
    /// part starts at 0.
    pub(crate) fn join(&self, name: &str) -> Pool {
        let total = Arc::clone(lock(&self.totals).entry(name.to_owned()).or_default());
        Pool { total, local: 0, loops: self.loops }
    }

    /// Returns when a loop that waits for the other loops must check again, or `None` if the
    /// gateway has only one loop.
    pub(crate) fn next_check(&self, now: Instant) -> Option<Instant> {
        (self.loops > 1).then_some(now + CHECK_INTERVAL)
    }

    /// Returns a loop's handle to the gateway's only `Line`. The loop has not joined the line yet.
    pub(crate) fn line(&self) -> Line {
        Line { tickets: Arc::clone(&self.line), ticket: None }
    }
}

/// One loop's part of an amount that all loops hold together, such as the writes that they have in
/// flight to the nodes.
///
/// One loop may use the whole limit while the other loops use none of it, because a proxy or
/// Kubernetes sends all its load over one connection. Each of N loops may also use 1/N of the
/// limit, however much the other loops hold. A loop therefore has to wait only while it holds part
/// of the amount itself. It resumes when it releases that part, so no other thread needs to wake
/// it. The cost is that the total can approach twice the limit.
///
/// Invariant: `total` is the sum of `local` over all parts.
#[derive(Debug)]
pub(crate) struct Pool {
    total: Arc<AtomicUsize>,
    local: usize,
    loops: usize,
}

impl Pool {
    /// Records the amount that this loop holds.
    pub(crate) fn set(&mut self, local: usize) {
        if local != self.local {
            self.total.fetch_add(local.wrapping_sub(self.local), Relaxed);
            self.local = local;
        }
    }

    /// Returns the amount that the other loops hold.
    pub(crate) fn others(&self) -> usize {
        self.total.load(Relaxed) - self.local
    }

    /// Returns how much this loop may hold, if the limit for all loops is `max`.
    pub(crate) fn limit(&self, max: usize) -> usize {
        self.limit_after(max, 0)
    }

    /// Returns what [`limit`](Self::limit) would return after the other loops have released the
    /// amount `released`.
    pub(crate) fn limit_after(&self, max: usize, released: usize) -> usize {
        let others = self.others().saturating_sub(released);
        max.saturating_sub(others).max(max.div_ceil(self.loops))
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// One loop's part of a number of places that callers share fairly.
///
/// Fair sharing keeps an eighth of the places free for new callers. If other loops could take that
/// reserve away, a greedy caller's slow calls would block all other callers of its loop. So a
/// loop's limit does not shrink below the places that it uses plus that reserve.
#[derive(Debug)]
pub(crate) struct Places {
    pool: Pool,
    max: usize,
    granted: usize,
}

impl Places {
    /// Creates a loop's part of `max` places.
    pub(crate) fn new(pool: Pool, max: usize) -> Self {
        Self { pool, max, granted: 0 }
    }

    /// Returns the number of places that this loop may use.
    pub(crate) fn limit(&self) -> usize {
        self.pool.limit(self.max).max(self.granted)
    }

    /// Records the number of places that this loop uses.
    pub(crate) fn set(&mut self, used: usize) {
        self.granted = self.limit().min(used + used / 7 + 1);
        self.pool.set(used);
    }
}

/// One loop's place in a line, in which the loops take turns at work that only one may do at a
/// time.
pub(crate) struct Line {
    /// The tickets of all loops in the line. The lowest is first.
    tickets: Arc<Mutex<BTreeSet<u64>>>,
    /// This loop's ticket, while it is in the line.
    ticket: Option<u64>,
}

impl Line {
    /// Joins the end of the line unless this loop is in it. Returns whether this loop is first.
    pub(crate) fn join(&mut self) -> bool {
        let mut tickets = lock(&self.tickets);
        let ticket = *self.ticket.get_or_insert(tickets.last().map_or(0, |last| last + 1));
        tickets.insert(ticket);
        tickets.first() == Some(&ticket)
    }

    /// Returns whether another loop is ahead of this one, or would be if this one joined.
    pub(crate) fn is_behind(&self) -> bool {
        lock(&self.tickets).first().is_some_and(|first| self.ticket != Some(*first))
    }

    pub(crate) fn leave(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            lock(&self.tickets).remove(&ticket);
        }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.leave();
    }
}

/// `N` metrics, each of which is a sum over all loops.
#[derive(Debug)]
pub(crate) struct Sums<const N: usize>([Pool; N]);

impl<const N: usize> Sums<N> {
    pub(crate) fn new(pools: &Pools, name: &str) -> Self {
        Self(std::array::from_fn(|index| pools.join(&format!("{name} {index}"))))
    }

    /// Makes this loop's `values` visible to the other loops.
    pub(crate) fn publish(&mut self, values: [usize; N]) {
        for (pool, value) in self.0.iter_mut().zip(values) {
            pool.set(value);
        }
    }

    /// Returns this loop's `values` plus those that the other loops have last published.
    pub(crate) fn with(&self, values: [usize; N]) -> [usize; N] {
        std::array::from_fn(|index| values[index] + self.0[index].others())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loop_may_use_what_the_others_leave_and_always_an_equal_part() {
        let pools = Pools::new(4);
        let [mut first, mut second] = [(); 2].map(|()| pools.join("writes"));
        assert_eq!(first.limit(100), 100);
        first.set(60);
        assert_eq!([first.limit(100), second.limit(100)], [100, 40]);
        first.set(100);
        second.set(25);
        assert_eq!([first.limit(100), second.limit(100)], [75, 25]);
        assert_eq!(pools.join("reads").limit(100), 100);
        drop(first);
        assert_eq!(second.limit(100), 100);
    }
}
