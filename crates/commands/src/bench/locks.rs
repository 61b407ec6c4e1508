//! `--op lock`: clients that take turns at one lock.
//!
//! Each client is a thread that uses the library's blocking lock. A response is one acquisition,
//! and its latency is the time spent waiting for the lock.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread;

use kvstore_client::{Client, Deadline, Error, Lock, LockMode, Options};
use kvstore_core::time::{Clock, Duration};
use kvstore_protocol::client::Outcome;

use super::arguments::BenchArguments;
use super::measurements::Measurements;
use super::pace::{Pace, StopCondition};
use super::workload::PREFIX;
use super::{MAX_FAILED_TIMEOUTS, cannot_run, connect_blocking, report};
use crate::Failure;

const TTL: Duration = Duration::from_secs(10);

/// The schedule that the clients share.
struct Turns {
    clock: Clock,
    pace: Pace,
}

/// Runs the clients until the run is over and each has released the lock.
pub(super) fn measure(
    arguments: &BenchArguments,
    until: StopCondition,
    options: &Options,
    is_over: &AtomicBool,
) -> Result<Measurements, Failure> {
    let clients = connect_blocking(options, arguments.clients)?;
    // Fail now if the cluster is down or a permission is missing.
    clients[0].try_lock(lock_name(), TTL)?.map(Lock::release).transpose()?;
    report::heading(&report::describe(arguments));
    let clock = Clock::start();
    let began = clock.now();
    let turns = Arc::new(Mutex::new(Turns { clock, pace: Pace::new(began, None, until) }));
    let shared = || turns.lock().expect("no client panics");
    let mode = arguments.slots.map_or_default(LockMode::Slots);
    let (sender, results) = mpsc::channel();
    for client in clients {
        let turns = Arc::clone(&turns);
        let sender = sender.clone();
        thread::Builder::new()
            .spawn(move || contend(&client, mode, &turns, &sender))
            .map_err(cannot_run)?;
    }
    drop(sender);
    let mut measurements = Measurements::new(began);
    let interval = Duration::from_millis(arguments.interval_ms);
    let mut now = began;
    let mut next_interval = began + interval;
    let mut acquired_at = began;
    loop {
        let result = results.recv_timeout(next_interval.since(now));
        now = shared().clock.now();
        match result {
            Ok(Ok(waited)) => {
                measurements.on_response(now, waited, Outcome::Done, 1);
                acquired_at = now;
            }
            Ok(Err(error)) => measurements.on_error(error),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        if is_over.load(Ordering::Relaxed) {
            shared().pace.stop(now);
        }
        // A client that waits for the lock never times out, even in an outage. So stop the
        // benchmark if no client has acquired the lock for too long.
        if now.since(acquired_at) >= options.timeout * MAX_FAILED_TIMEOUTS {
            measurements.on_error(Error::TimedOut);
            break;
        }
        if next_interval <= now {
            report::progress(measurements.end_interval(now), None);
            next_interval += interval;
        }
    }
    measurements.on_end(now);
    if measurements.interval_has_responses() {
        report::progress(measurements.end_interval(now), None);
    }
    Ok(measurements)
}

/// Acquires and releases the lock repeatedly, and reports how long each acquisition took.
fn contend(
    client: &Client,
    mode: LockMode,
    turns: &Mutex<Turns>,
    results: &Sender<Result<Duration, Error>>,
) {
    let take_turn = || {
        let Turns { clock, pace } = &mut *turns.lock().expect("no client panics");
        pace.due(clock.now())?;
        Some(pace.take())
    };
    let name = lock_name();
    while take_turn().is_some() {
        let asked = std::time::Instant::now();
        let result = client.lock_with(&name, mode, TTL, &Deadline::never()).and_then(|lock| {
            let waited = asked.elapsed();
            lock.release().map(|()| waited)
        });
        _ = results.send(result);
    }
}

fn lock_name() -> String {
    format!("{}lock", *PREFIX)
}
