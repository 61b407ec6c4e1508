use std::thread;
use std::time::Instant;

use kvstore_client::{Client, Error, EventKind, KeyRange, WatchOptions};
use kvstore_test_cluster::TestCluster;

use crate::{LONG, SHORT, TestResult};

/// Lets six threads on two clients count with `increment`, which returns the new count, while the
/// leader is killed. Checks that the history is linearizable.
pub(crate) fn check_counting(increment: fn(&Client) -> i64) {
    const ROUNDS: i64 = 20;
    let cluster = TestCluster::start(3);
    let clients = [cluster.client(), cluster.client()];
    let count = |worker: usize| {
        Vec::from_iter((0..ROUNDS).map(|round| {
            if (worker, round) == (0, 5) {
                cluster.kill(cluster.leader());
            }
            let began = Instant::now();
            (increment(&clients[worker % 2]), began, Instant::now())
        }))
    };
    let mut calls = thread::scope(|scope| {
        let workers = Vec::from_iter((0..6).map(|worker| scope.spawn(move || count(worker))));
        Vec::from_iter(workers.into_iter().flat_map(|worker| worker.join().unwrap()))
    });
    // The counts allow only one order, in which no call may have ended before an earlier one began.
    calls.sort();
    assert!(calls.iter().map(|(count, ..)| *count).eq(1..=6 * ROUNDS), "{calls:?}");
    for (at, (count, began, _)) in calls.iter().enumerate() {
        assert!(calls[at..].iter().all(|(.., ended)| ended >= began), "{count} in {calls:?}");
    }
}

#[test]
fn additions_are_linearizable_through_a_failover() {
    check_counting(|client| client.add("count", 1).unwrap().value);
}

#[test]
fn addition_accepts_only_a_decimal_number_and_otherwise_changes_nothing() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let (max, min) = (i64::MAX.to_string(), i64::MIN.to_string());
    let numbers =
        [("7", -9, -2), ("-0", 0, 0), ("007", 1, 8), ("41\n", 1, 42), (&min, i64::MAX, -1)];
    for (value, amount, sum) in numbers {
        client.put("key", value)?;
        assert_eq!(client.add("key", amount)?.value, sum);
        assert_eq!(client.get_text("key")?.value, Some(sum.to_string()));
    }
    let others = ["", "-", "+1", " 1", "1\n2", "1.0", "0x1", "--1", "٣"];
    let overflows = [(&*max, 1), (&min, -1), ("9223372036854775808", -1)];
    let cases = others.map(|value| (value, 1, "not_a_number")).into_iter();
    for (value, amount, code) in cases.chain(overflows.map(|(value, n)| (value, n, "overflow"))) {
        let revision = client.put("key", value)?.revision;
        assert_eq!(client.add("key", amount).unwrap_err().code(), code, "{value:?}");
        let after = client.get_text("key")?;
        assert_eq!((after.value.as_deref(), after.revision), (Some(value), revision));
    }
    Ok(())
}

#[test]
fn addition_keeps_the_lease_and_is_a_put_to_a_watch() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let lease = client.grant_lease(LONG)?.value;
    client.put_with_lease("key", "1", lease)?;
    let mut watcher = client.watch(KeyRange::key("key"), WatchOptions::default())?;
    client.add("key", 2)?;
    let event = &watcher.next_timeout(LONG)?.ok_or("no event")?.events[0];
    assert_eq!(
        (event.kind, event.pair.value_text()?, event.pair.lease),
        (EventKind::Put, "3", lease)
    );
    Ok(())
}

#[test]
fn retry_of_an_addition_returns_the_first_sum() -> TestResult {
    let cluster = TestCluster::start(3);
    let client = cluster.client();
    client.lose_next_write_response();
    let result = client.with_timeout(10 * SHORT).add("count", 5);
    let Err(Error::Unknown { identity: Some(id), .. }) = result else { panic!("{result:?}") };
    client.wait_until_cut_off();
    client.heal();
    assert_eq!(client.add("count", 1)?.value, 6);
    assert_eq!(client.with_write_id(id).add("count", 5)?.value, 5);
    assert_eq!(client.get_text("count")?.value.as_deref(), Some("6"));
    Ok(())
}
