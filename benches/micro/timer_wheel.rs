//! Compares the timer wheel with a binary heap and a B-tree.
//!
//! A server's timers are usually rescheduled or cancelled, and rarely fire. The benchmarks
//! therefore measure setting and cancelling, rescheduling (as after a heartbeat), and finally
//! firing all timers. Each runs with 10, 1,000 and 100,000 timers already set.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::hint::black_box;

use criterion::{BatchSize, Criterion};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::timer_wheel::{TimerKey, TimerWheel};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const COUNTS: [usize; 3] = [10, 1_000, 100_000];
/// Deadlines are at most this far ahead, like those of heartbeats, elections and requests.
const HORIZON_MS: u64 = 10_000;

pub(crate) fn run() {
    let mut criterion = Criterion::default().configure_from_args();
    for count in COUNTS {
        compare::<TimerWheel<u32>>(&mut criterion, "wheel", count);
        compare::<Heap>(&mut criterion, "heap", count);
        compare::<Tree>(&mut criterion, "tree", count);
    }
    criterion.final_summary();
}

/// The timer operations that a server needs.
trait Timers {
    type Key: Copy;

    fn empty() -> Self;
    fn set(&mut self, deadline: Instant, value: u32) -> Self::Key;
    fn cancel(&mut self, key: Self::Key);
    fn move_to(&mut self, key: Self::Key, deadline: Instant) -> Self::Key;
    /// Fires all timers that are due, and returns how many fired.
    fn fire(&mut self, now: Instant) -> usize;
}

impl Timers for TimerWheel<u32> {
    type Key = TimerKey;

    fn empty() -> Self {
        TimerWheel::new(Instant::ZERO)
    }

    fn set(&mut self, deadline: Instant, value: u32) -> TimerKey {
        self.insert(deadline, value)
    }

    fn cancel(&mut self, key: TimerKey) {
        TimerWheel::cancel(self, key);
    }

    fn move_to(&mut self, key: TimerKey, deadline: Instant) -> TimerKey {
        self.reschedule(key, deadline);
        key
    }

    fn fire(&mut self, now: Instant) -> usize {
        let mut fired = Vec::new();
        self.advance(now, &mut fired);
        fired.len()
    }
}

/// A binary heap with lazy deletion. A cancelled timer stays in the heap until it reaches the top,
/// or until cancelled timers outnumber live ones and the heap is rebuilt.
struct Heap {
    timers: BinaryHeap<Reverse<(Instant, u64)>>,
    /// The values of the live timers, by timer number.
    values: HashMap<u64, u32>,
    next: u64,
}

impl Timers for Heap {
    type Key = u64;

    fn empty() -> Self {
        Self { timers: BinaryHeap::new(), values: HashMap::new(), next: 0 }
    }

    fn set(&mut self, deadline: Instant, value: u32) -> u64 {
        self.next += 1;
        self.timers.push(Reverse((deadline, self.next)));
        self.values.insert(self.next, value);
        self.next
    }

    fn cancel(&mut self, key: u64) {
        self.values.remove(&key);
        if self.timers.len() > 2 * self.values.len() + 64 {
            let Self { timers, values, .. } = self;
            timers.retain(|Reverse((_, number))| values.contains_key(number));
        }
    }

    fn move_to(&mut self, key: u64, deadline: Instant) -> u64 {
        let value = self.values[&key];
        self.cancel(key);
        self.set(deadline, value)
    }

    fn fire(&mut self, now: Instant) -> usize {
        let mut fired = Vec::new();
        while let Some(Reverse((deadline, number))) = self.timers.peek().copied()
            && deadline <= now
        {
            self.timers.pop();
            fired.extend(self.values.remove(&number));
        }
        fired.len()
    }
}

/// A B-tree ordered by deadline.
struct Tree {
    timers: BTreeMap<(Instant, u64), u32>,
    next: u64,
}

impl Timers for Tree {
    type Key = (Instant, u64);

    fn empty() -> Self {
        Self { timers: BTreeMap::new(), next: 0 }
    }

    fn set(&mut self, deadline: Instant, value: u32) -> (Instant, u64) {
        self.next += 1;
        self.timers.insert((deadline, self.next), value);
        (deadline, self.next)
    }

    fn cancel(&mut self, key: (Instant, u64)) {
        self.timers.remove(&key);
    }

    fn move_to(&mut self, key: (Instant, u64), deadline: Instant) -> (Instant, u64) {
        let value = self.timers.remove(&key).expect("it is set");
        self.set(deadline, value)
    }

    fn fire(&mut self, now: Instant) -> usize {
        let later = self.timers.split_off(&(now, u64::MAX));
        std::mem::replace(&mut self.timers, later).into_values().count()
    }
}

fn compare<T: Timers>(criterion: &mut Criterion, name: &str, count: usize) {
    set_and_cancel::<T>(criterion, &format!("timers/set and cancel/{count}/{name}"), count);
    move_on::<T>(criterion, &format!("timers/move on/{count}/{name}"), count);
    fire_all::<T>(criterion, &format!("timers/fire all/{count}/{name}"), count);
}

/// Random deadlines from a fixed seed.
struct Deadlines(StdRng);

impl Deadlines {
    fn new() -> Self {
        Self(StdRng::seed_from_u64(1))
    }

    fn next(&mut self) -> Instant {
        Instant::from_millis(self.0.random_range(1..HORIZON_MS))
    }
}

fn filled<T: Timers>(count: usize) -> (T, Vec<T::Key>) {
    let mut timers = T::empty();
    let mut deadlines = Deadlines::new();
    let keys = (0..count).map(|number| timers.set(deadlines.next(), number as u32)).collect();
    (timers, keys)
}

fn set_and_cancel<T: Timers>(criterion: &mut Criterion, name: &str, count: usize) {
    let ((mut timers, _), mut deadlines) = (filled::<T>(count), Deadlines::new());
    criterion.bench_function(name, |bencher| {
        bencher.iter(|| {
            let key = timers.set(black_box(deadlines.next()), 0);
            timers.cancel(black_box(key));
        });
    });
}

fn move_on<T: Timers>(criterion: &mut Criterion, name: &str, count: usize) {
    let ((mut timers, mut keys), mut deadlines) = (filled::<T>(count), Deadlines::new());
    let mut at = 0;
    criterion.bench_function(name, |bencher| {
        bencher.iter(|| {
            at = (at + 1) % count;
            keys[at] = timers.move_to(keys[at], black_box(deadlines.next()));
        });
    });
}

/// Measures firing all timers while time advances in steps of 10 ms, like turns of an event loop.
fn fire_all<T: Timers>(criterion: &mut Criterion, name: &str, count: usize) {
    let step = Duration::from_millis(10);
    criterion.bench_function(name, |bencher| {
        bencher.iter_batched(
            || filled::<T>(count).0,
            |mut timers| {
                let mut now = Instant::ZERO;
                let mut fired = 0;
                while fired < count {
                    now += step;
                    fired += timers.fire(now);
                }
                timers
            },
            BatchSize::LargeInput,
        );
    });
}
