//! Generates the load and the probe requests of the soak test, and records their latencies.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kvstore::client::{Client, Error};
use kvstore_testkit::percentile::percentile;

/// The number of keys that each load client cycles through.
const KEYS: u64 = 1_000;
/// The number of gets that follow each put.
const READS_PER_WRITE: u64 = 3;
pub(crate) const VALUE: [u8; 64] = [b'v'; 64];
const PROBE_PERIOD: Duration = Duration::from_millis(100);

/// The state shared by all threads of the soak test.
#[derive(Default)]
pub(crate) struct Shared {
    /// The number of requests that the load clients have completed.
    pub(crate) done: AtomicU64,
    pub(crate) is_over: AtomicBool,
}

impl Shared {
    fn goes_on(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }
}

/// The latencies, in microseconds, and the failures of one kind of request.
#[derive(Default)]
pub(crate) struct Requests {
    pub(crate) name: String,
    pub(crate) took_us: Vec<u32>,
    pub(crate) failed: u64,
    first_error: Option<Error>,
}

impl Requests {
    pub(crate) fn named(name: impl Into<String>) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    pub(crate) fn measure<T>(&mut self, request: impl FnOnce() -> Result<T, Error>) {
        let begin = Instant::now();
        match request() {
            Ok(_) => {
                self.took_us.push(u32::try_from(begin.elapsed().as_micros()).unwrap_or(u32::MAX))
            }
            Err(error) => {
                self.failed += 1;
                self.first_error.get_or_insert(error);
            }
        }
    }

    pub(crate) fn absorb(&mut self, other: Requests) {
        self.took_us.extend(other.took_us);
        self.failed += other.failed;
        self.first_error = self.first_error.take().or(other.first_error);
    }

    /// Returns the median, p99 and maximum latency in milliseconds, or `None` if no request
    /// succeeded.
    pub(crate) fn millis(&self) -> Option<[f64; 3]> {
        let mut ascending = self.took_us.clone();
        ascending.sort_unstable();
        let at = |share| f64::from(percentile(&ascending, share)) / 1e3;
        (!ascending.is_empty()).then(|| [at(0.5), at(0.99), at(1.0)])
    }

    pub(crate) fn report(&self) {
        let took = self.millis();
        let took = took
            .map(|[median, most, longest]| format!(" {median:>9.2} {most:>9.2} {longest:>9.2}"));
        println!("  {:<26} {:>10}{}", self.name, self.took_us.len(), took.unwrap_or_default());
        if let Some(error) = &self.first_error {
            println!("    {} failed, the first: {error}", self.failed);
        }
    }
}

/// Runs one load client until the test is over. Returns the results of its puts and of its gets.
pub(crate) fn keep_busy(number: usize, client: Client, shared: &Shared) -> (Requests, Requests) {
    let mut writes = Requests::default();
    let mut reads = Requests::default();
    for turn in 0.. {
        if !shared.goes_on() {
            break;
        }
        let key = format!("{number}/{}", turn / (READS_PER_WRITE + 1) % KEYS);
        if turn % (READS_PER_WRITE + 1) == 0 {
            writes.measure(|| client.put(&key, VALUE));
        } else {
            reads.measure(|| client.get(&key));
        }
        shared.done.fetch_add(1, Ordering::Relaxed);
    }
    (writes, reads)
}

/// Sends periodic gets to one node until the test is over.
pub(crate) fn probe(node: usize, client: Client, shared: &Shared) -> Requests {
    let goes_on = || shared.goes_on();
    pace(format!("probe: get at node {}", node + 1), PROBE_PERIOD, goes_on, || client.get("probe"))
}

/// Calls `request` once per `period` while `goes_on` is true. Does not catch up after a slow
/// request.
pub(crate) fn pace<T>(
    name: impl Into<String>,
    period: Duration,
    goes_on: impl Fn() -> bool,
    mut request: impl FnMut() -> Result<T, Error>,
) -> Requests {
    let mut requests = Requests::named(name);
    while goes_on() {
        let next = Instant::now() + period;
        requests.measure(&mut request);
        thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    requests
}
