//! `--op watch`: watchers that receive the events of the benchmark's puts.
//!
//! Each watcher is a thread with its own connection. A put carries the time at which it was sent in
//! its value, so a watcher can measure the delay of its event.

use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kvstore_client::{Client, Error, Options, WatchOptions, Watcher};
use kvstore_core::types::Revision;
use kvstore_protocol::client::KeyRange;

use super::measurements::Latencies;
use super::timestamps::{ORIGIN, timestamp_of};
use super::workload::PREFIX;
use super::{cannot_run, connect_blocking};
use crate::Failure;
/// How often an idle watcher checks whether the run is over.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What the watchers have received, in total.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// The time from sending a put to receiving its event.
    pub(super) latencies: Latencies,
    /// The time from the start of the watchers to their last event.
    duration: Duration,
}

impl Deliveries {
    pub(super) fn per_second(&self) -> f64 {
        self.latencies.count() as f64 / self.duration.as_secs_f64().max(1e-9)
    }
}

/// The running watchers.
pub(super) struct Watchers {
    client: Client,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<Result<(), Error>>>,
}

struct Shared {
    began: Instant,
    deliveries: Mutex<Deliveries>,
    /// The store revision at the end of the run, once it is known.
    last: OnceLock<Revision>,
    timeout: Duration,
}

impl Watchers {
    /// Starts `count` watchers of the benchmark's keys, and returns once all of them are
    /// established.
    pub(super) fn start(options: &Options, count: u32) -> Result<Self, Failure> {
        let clients = connect_blocking(options, count)?;
        let watch = |client: &Client| {
            client.watch(KeyRange::prefix(PREFIX.as_str()), WatchOptions::default())
        };
        let watchers: Vec<Watcher> = clients.iter().map(watch).collect::<Result<_, _>>()?;
        let shared = Arc::new(Shared {
            began: Instant::now(),
            deliveries: Mutex::default(),
            last: OnceLock::new(),
            timeout: options.timeout,
        });
        let start = |watcher| {
            let shared = Arc::clone(&shared);
            thread::Builder::new().spawn(move || shared.receive(watcher)).map_err(cannot_run)
        };
        let threads = watchers.into_iter().map(start).collect::<Result<_, _>>()?;
        Ok(Self { client: clients[0].clone(), shared, threads })
    }

    /// Waits until every watcher has received all events so far, and returns their measurements. If
    /// a watcher fails or times out, passes its error to `on_error`.
    pub(super) fn finish(self, mut on_error: impl FnMut(Error)) -> Deliveries {
        let last =
            self.client.get(PREFIX.as_str()).map(|reply| reply.revision).map_err(&mut on_error);
        _ = self.shared.last.set(last.unwrap_or(Revision(0)));
        for thread in self.threads {
            thread.join().expect("a watcher does not panic").unwrap_or_else(&mut on_error);
        }
        std::mem::take(&mut self.shared.deliveries.lock().expect("a watcher does not panic"))
    }
}

impl Shared {
    fn receive(&self, mut watcher: Watcher) -> Result<(), Error> {
        let mut active_at = Instant::now();
        while self.last.get().is_none_or(|last| watcher.revision() < *last) {
            if let Some(changes) = watcher.next_timeout(CHECK_INTERVAL)? {
                active_at = Instant::now();
                let mut deliveries = self.deliveries.lock().expect("a watcher does not panic");
                for sent in
                    changes.events.iter().filter_map(|event| timestamp_of(&event.pair.value))
                {
                    deliveries.latencies.record((active_at - *ORIGIN).saturating_sub(sent));
                }
                deliveries.duration = deliveries.duration.max(active_at - self.began);
            } else if self.last.get().is_none() {
                active_at = Instant::now();
            } else if active_at.elapsed() >= self.timeout {
                return Err(Error::TimedOut);
            }
        }
        Ok(())
    }
}
