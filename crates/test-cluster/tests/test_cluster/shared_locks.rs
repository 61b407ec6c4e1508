use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use kvstore_client::LockMode::{Exclusive, Shared, Slots};
use kvstore_client::{Client, Deadline, Error, KeyRange, Lock, LockMode, Put, Range, Txn};
use kvstore_test_cluster::TestCluster;
use kvstore_testkit::setup::eventually;

use crate::{LONG, TestResult};

fn try_lock(client: &Client, mode: LockMode) -> Result<Lock, &'static str> {
    client.lock_with("job", mode, LONG, &Deadline::after(Duration::ZERO)).map_err(|it| it.code())
}

fn lock(client: &Client, mode: LockMode) -> Result<Lock, Error> {
    client.lock_with("job", mode, LONG, &Deadline::after(LONG))
}

fn await_contenders(client: &Client, count: u64) {
    let all = Range::new(KeyRange::prefix("job/")).with_count_only(true);
    let has_all = || (client.range(all.clone()).ok()?.value.count == count).then_some(());
    eventually("the contenders", has_all).unwrap();
}

#[test]
fn slot_goes_to_the_next_waiter_whichever_holder_leaves() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let (_first, second) = (lock(&client, Slots(2))?, lock(&client, Slots(2))?);
    assert_eq!(try_lock(&client, Slots(2)).unwrap_err(), "lock_timed_out");
    assert_eq!(try_lock(&client, Exclusive).unwrap_err(), "lock_timed_out");
    thread::scope(|scope| {
        let waiter = scope.spawn(|| lock(&client, Slots(2)));
        await_contenders(&client, 3);
        second.release()?;
        Ok(waiter.join().unwrap()?.release()?)
    })
}

#[test]
fn reader_waits_behind_a_writer_that_waits_for_earlier_readers() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let readers = [lock(&client, Shared)?, lock(&client, Shared)?];
    thread::scope(|scope| {
        let writer = scope.spawn(|| lock(&client, Exclusive));
        await_contenders(&client, 3);
        assert_eq!(try_lock(&client, Shared).unwrap_err(), "lock_timed_out");
        let late = scope.spawn(|| lock(&client, Shared));
        await_contenders(&client, 4);
        readers.into_iter().try_for_each(Lock::release)?;
        let writer = writer.join().unwrap()?;
        assert!(!late.is_finished());
        let token = writer.token();
        writer.release()?;
        assert!(late.join().unwrap()?.token() > token);
        Ok(())
    })
}

#[test]
fn caller_that_disagrees_gets_an_error_and_leaves_the_queue() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let holder = lock(&client, Slots(2))?;
    for mode in [Slots(0), Slots(1), Slots(3), Shared] {
        assert_eq!(try_lock(&client, mode).unwrap_err(), "invalid", "{mode}");
    }
    try_lock(&client, Slots(2))?.release()?;
    holder.release()?;
    Ok(try_lock(&client, Shared)?.release()?)
}

#[test]
fn many_and_large_other_keys_under_the_name_do_not_hide_a_holder() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let puts = (0..1_500).map(|number| Put::new(format!("job/data-{number}"), vec![0; 4_000]));
    client.txn(puts.fold(Txn::default(), Txn::then))?;
    let _holders = [lock(&client, Slots(2))?, lock(&client, Slots(2))?];
    assert_eq!(try_lock(&client, Slots(2)).unwrap_err(), "lock_timed_out");
    assert_eq!(try_lock(&client, Shared).unwrap_err(), "invalid");
    Ok(())
}

#[test]
fn long_queue_fills_its_slots_but_never_exceeds_them_through_a_failover() {
    let cluster = TestCluster::start(3);
    let client = cluster.client();
    let inside = AtomicUsize::new(0);
    let gate = lock(&client, Exclusive).unwrap();
    thread::scope(|scope| {
        for _ in 0..24 {
            scope.spawn(|| {
                for _ in 0..3 {
                    let slot = lock(&client, Slots(3)).unwrap();
                    assert!(inside.fetch_add(1, SeqCst) < 3);
                    client.add("turns", 1).unwrap();
                    inside.fetch_sub(1, SeqCst);
                    slot.release().unwrap();
                }
            });
        }
        await_contenders(&client, 25);
        gate.release().unwrap();
        cluster.kill(cluster.leader());
    });
    assert_eq!(client.add("turns", 0).unwrap().value, 72);
}
