//! Single requests that cover many keys: a count, a delete, and the expiry of a lease.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::client::{
    Client, Error, KeyRange, LeaseId, Put, Range, Revision, StoreError, Txn, WatchOptions,
};
use kvstore_support::local_cluster::TIMEOUT;

use super::{Plan, VALUE};
use crate::deployment::Deployment;
use crate::rounds::{millis, quantile};
use crate::table::{Row, Target};

/// The number of keys that one transaction attaches to the lease.
const KEYS_PER_TXN: u64 = 100;

pub(super) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let keys = plan.size(1_000_000, 2_000);
    let mut deployment = Deployment::start()?;
    println!("  putting {keys} keys");
    deployment.fill(keys)?;
    let client = deployment.client_of(deployment.settle()?)?;
    let mut rows = count(plan, &client, keys)?;

    println!("  deleting them");
    let began = Instant::now();
    let deleted = client.delete_range(KeyRange::prefix("bench/"))?.value;
    rows.push(Row::new(format!("delete of {keys} keys"), millis(began.elapsed()), 1, "ms"));
    ensure!(deleted == keys, "deleted {deleted} keys instead of {keys}");
    let elections = elections_since(plan, &mut deployment, began)?;
    rows.push(Row::none("caused by the delete", elections, "elections"));

    rows.push(expire(plan, &mut deployment, &client)?);
    Ok(rows)
}

/// Measures a linearizable count at the leader, including the round trip.
fn count(plan: &Plan, client: &Client, keys: u64) -> Result<Vec<Row>> {
    println!("  counting them");
    let mut times = Vec::new();
    for _ in 0..plan.size(1_000, 10) {
        let began = Instant::now();
        let counted = count_prefix(client, "bench/")?;
        times.push(millis(began.elapsed()));
        ensure!(counted == keys, "counted {counted} keys instead of {keys}");
    }
    Ok(vec![
        Row::judged(format!("count of {keys} keys, p50"), quantile(&times, 0.5), 3, "ms", Target::Under(1.0)),
        Row::new(format!("count of {keys} keys, p99"), quantile(&times, 0.99), 3, "ms"),
    ])
}

/// Lets a lease with many keys expire, and counts the elections.
fn expire(plan: &Plan, deployment: &mut Deployment, client: &Client) -> Result<Row> {
    let (keys, ttl) = plan.size((100_000, Duration::from_secs(2)), (200, Duration::from_millis(500)));
    println!("  letting a lease with {keys} keys expire");
    let what = format!("caused by the expiry of {keys} keys");
    let attached = match attach(client, client.grant_lease(ttl)?.value, keys) {
        Err(Error::Store(StoreError::LeaseNotFound(_))) => {
            return Ok(Row::skipped(what, "the lease expired before it had all keys"));
        }
        result => result?,
    };
    let began = Instant::now();
    let options = WatchOptions::default().with_from(attached.next());
    let mut watcher = client.watch(KeyRange::key(leased_key(0)), options)?;
    watcher.next_timeout(TIMEOUT)?.context("the lease did not expire")?;
    let left = count_prefix(client, "leased/")?;
    ensure!(left == 0, "{left} keys outlived their lease");
    Ok(Row::none(what, elections_since(plan, deployment, began)?, "elections"))
}

/// Attaches `keys` keys to `lease` while renewing it, and returns the revision of the last write.
fn attach(client: &Client, lease: LeaseId, keys: u64) -> Result<Revision, Error> {
    (0..keys / KEYS_PER_TXN).try_fold(Revision(0), |_, batch| {
        client.renew_lease(lease)?;
        let numbers = batch * KEYS_PER_TXN..(batch + 1) * KEYS_PER_TXN;
        let puts = numbers.map(|number| Put::new(leased_key(number), VALUE).with_lease(lease));
        Ok(client.txn(puts.fold(Txn::default(), Txn::then))?.revision)
    })
}

/// Returns the number of elections that started after `since`. It first waits for the work that follows a
/// large revision: the followers apply it, and the next write may drop it from the history.
fn elections_since(plan: &Plan, deployment: &mut Deployment, since: Instant) -> Result<usize> {
    deployment.cluster.client()?.put("next", VALUE)?;
    deployment.settle()?;
    // No event signals that the nodes have freed the memory, so observe them for several election timeouts.
    thread::sleep(plan.size(Duration::from_secs(1), Duration::ZERO));
    Ok(deployment.cluster.lines_since(since, |line| line.contains("election started")).len())
}

fn count_prefix(client: &Client, prefix: &'static str) -> Result<u64> {
    Ok(client.range(Range::new(KeyRange::prefix(prefix)).with_count_only(true))?.value.count)
}

fn leased_key(number: u64) -> String {
    format!("leased/{number:09}")
}
