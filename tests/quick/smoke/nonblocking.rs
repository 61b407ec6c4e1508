//! Runs the non-blocking client in an event loop, using only its public API.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, ensure};
use kvstore::client::nonblocking::mio::{Events, Poll, Token};
use kvstore::client::nonblocking::{Clock, Driver, Operation, Registration, RequestBody};
use kvstore::client::{Error, KeyRange, MAX_VALUE_BYTES, Rejection, WatchOptions};
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::setup::bootstrapped;

/// More than a node reads ahead on one connection.
const KEYS: usize = 2_000;

/// Gives `driver` turns until `is_done` returns `true`.
fn run_until(
    (driver, poll, clock): (&mut Driver, &mut Poll, &Clock),
    mut is_done: impl FnMut(&mut Driver) -> Result<bool>,
) -> Result<()> {
    let mut events = Events::with_capacity(8);
    let deadline = clock.now() + TIMEOUT;
    loop {
        let due = driver.turn(clock.now());
        if is_done(driver)? {
            return Ok(());
        }
        ensure!(clock.now() < deadline, "not done within {TIMEOUT:?}");
        poll.poll(&mut events, Some(due.min(deadline).since(clock.now())))?;
        for event in events.iter() {
            driver.on_event(event);
        }
    }
}

#[test]
fn invalid_cancelled_and_expired_calls_do_not_disturb_thousands_of_calls_and_watches() -> Result<()>
{
    let cluster = bootstrapped(1)?;
    let mut poll = Poll::new()?;
    let clock = Clock::start();
    let registration =
        Registration { registry: Arc::new(poll.registry().try_clone()?), first_token: Token(0) };
    let mut driver = Driver::connect(&[cluster.endpoint(0)], None, registration)?;
    let now = clock.now();
    let deadline = clock.now() + TIMEOUT;
    let put = |key: &str, bytes| Operation::Put {
        key: key.to_owned().into(),
        value: vec![0; bytes].into(),
        ttl_ms: None,
    };
    let options = WatchOptions::default().with_from(cluster.client()?.put("first", "")?.revision);
    let mut watch_of_call = BTreeMap::new();
    for key in (0..KEYS).map(|number| number.to_string()) {
        let watch = driver.watch(KeyRange::key(key.clone()), options, None)?;
        watch_of_call.insert(driver.write(now, deadline, put(&key, 1), None)?, watch);
    }
    let oversized = driver.write(now, deadline, put("oversized", 4 * MAX_VALUE_BYTES), None);
    ensure!(
        matches!(oversized, Err(Error::Rejected { reason: Rejection::TooLarge, .. })),
        "{oversized:?}"
    );
    ensure!(matches!(
        driver.request(now, deadline, RequestBody::WatchProgress),
        Err(Error::Rejected { reason: Rejection::Invalid, .. })
    ));
    let expired = driver.write(now, now, put("expired", 1), None)?;
    let cancelled = driver.write(now, deadline, put("cancelled", 1), None)?;
    driver.dispatcher.cancel(cancelled);

    let mut written = BTreeMap::new();
    let mut seen = BTreeMap::new();
    let mut failed = Vec::new();
    run_until((&mut driver, &mut poll, &clock), |driver| {
        while let Some((call, result)) = driver.next_finished() {
            match result {
                Ok(reply) => _ = written.insert(watch_of_call[&call], reply.revision),
                Err(error) => failed.push((call, error.is_definite())),
            }
        }
        while let Some(watch) = driver.dispatcher.watches.next_updated() {
            while let Some(changes) = driver.dispatcher.watches.take_changes(watch)? {
                ensure!(seen.insert(watch, changes.revision).is_none(), "a key changed twice");
            }
        }
        Ok(written.len() == KEYS && seen.len() == KEYS)
    })?;
    assert_eq!((failed, &written), (vec![(expired, true)], &seen));
    assert_eq!(cluster.client()?.get("cancelled")?.revision.0, options.from.0 + KEYS as u64);
    Ok(())
}
