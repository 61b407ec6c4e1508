//! Tests of one client that many threads use at the same time.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use anyhow::{Result, ensure};
use kvstore::client::{Client, Comparison, Options};
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::setup::{bootstrapped, eventually};
use rustix::process::Signal;

#[test]
fn thousand_calls_in_flight_are_applied_once_each_when_the_leader_is_killed() -> Result<()> {
    const THREADS: usize = 1_000;
    let mut cluster = bootstrapped(3)?;
    let client = Client::connect(Options::new([cluster.endpoint(0)]).with_timeout(TIMEOUT))?;
    let done = &AtomicUsize::new(0);
    let is_over = &AtomicBool::new(false);
    // Each write creates a key only if it is absent, so a write that was applied twice reports a
    // mismatch.
    let write = |client: Client, thread: usize| {
        let mut revisions = Vec::new();
        while !is_over.load(Ordering::SeqCst) {
            let reply =
                client.compare_and_set(format!("{thread}/{}", revisions.len()), None, "")?;
            ensure!(reply.value == Comparison::Set, "{reply:?}");
            revisions.push(reply.revision);
            done.fetch_add(1, Ordering::SeqCst);
        }
        Ok(revisions)
    };
    let wait_for_more_writes = || {
        let goal = done.load(Ordering::SeqCst) + 2 * THREADS;
        eventually("more writes", || (goal <= done.load(Ordering::SeqCst)).then_some(()))
    };
    thread::scope(|scope| {
        let start = |(thread, client)| scope.spawn(move || write(client, thread));
        let threads: Vec<_> =
            (0..THREADS).map(|thread| (thread, client.clone())).map(start).collect();
        let failover = wait_for_more_writes().and_then(|()| {
            cluster.signal(0, Signal::KILL)?;
            cluster.wait_for_exit(0)?;
            wait_for_more_writes()
        });
        is_over.store(true, Ordering::SeqCst);
        let mut revisions = BTreeSet::new();
        for thread in threads {
            revisions.extend(thread.join().expect("a writer does not panic")?);
        }
        ensure!(
            revisions.len() == done.load(Ordering::SeqCst),
            "two writes have the same revision"
        );
        failover
    })
}
