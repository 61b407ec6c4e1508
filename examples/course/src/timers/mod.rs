//! Two collections of timers with the same four methods. A timer is named by a small number, such
//! as the slab key of a connection.

mod heap;
mod wheel;

pub(crate) use heap::Heap;
pub(crate) use wheel::Wheel;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::{Duration, Instant};

    use super::*;

    /// Returns a number below `limit` that looks random, but depends only on `seed`.
    fn scattered(seed: usize, limit: usize) -> usize {
        let mixed = (seed as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        ((mixed ^ (mixed >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % limit
    }

    /// Compares `$timers` with a map of deadlines. A timer may be `$late`, but never early.
    macro_rules! compare_with_a_map {
        ($timers:expr, $late:expr) => {
            let mut timers = $timers;
            let mut deadlines = BTreeMap::new();
            let mut now = Instant::now();
            for round in 0..5_000 {
                let key = scattered(round, 50);
                // Some deadlines are more than a revolution of the wheel away.
                let deadline = now + Duration::from_millis(scattered(round + 7, 150_000) as u64);
                timers.set(key, deadline);
                deadlines.insert(key, deadline);
                timers.cancel(round % 70);
                deadlines.remove(&(round % 70));

                let first = deadlines.values().min().map(|first| *first + $late);
                assert_eq!(timers.next_wake().is_some(), first.is_some());
                assert!(timers.next_wake() <= first);
                now += Duration::from_millis(scattered(round + 3, 2_000) as u64);
                while let Some(key) = timers.pop_due(now) {
                    assert!(deadlines.remove(&key).unwrap() <= now);
                }
                assert!(deadlines.values().all(|deadline| *deadline + $late > now));
                assert!(timers.next_wake().is_none_or(|wake| wake > now));
            }
        };
    }

    #[test]
    fn heap_fires_each_timer_at_its_deadline() {
        compare_with_a_map!(Heap::new(), Duration::ZERO);
    }

    #[test]
    fn wheel_fires_each_timer_within_a_tick_of_its_deadline() {
        compare_with_a_map!(Wheel::new(), wheel::TICK);
    }
}
