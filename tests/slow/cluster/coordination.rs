//! Ranges, transactions, leases, watches and locks through the Rust client, with and without node
//! failures.

use std::assert_matches;
use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::client::{
    Changes, Client, ClientId, ClientName, Compare, Deadline, Error, EventKind, KeyRange, KeyValue,
    NodeId, Put, Range, Relation, Revision, Sequence, SortTarget, StoreError, Txn, WatchOptions,
    Watcher, WriteId,
};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::{MemberChange, RoleName};
use kvstore_testkit::setup::{bootstrapped, client_of, eventually, running, stop};
use rustix::process::Signal;

/// A TTL that does not run out during a test.
const LONG_TTL: Duration = Duration::from_secs(600);
/// A TTL that a test can wait out, and that a loaded machine can still renew in time.
const SHORT_TTL: Duration = Duration::from_secs(2);

fn all(prefix: &'static str) -> Range {
    Range::new(KeyRange::prefix(prefix))
}

fn keys(pairs: &[KeyValue]) -> Vec<&str> {
    pairs.iter().map(|pair| str::from_utf8(&pair.key).unwrap()).collect()
}

fn number(pair: &KeyValue) -> u64 {
    str::from_utf8(&pair.value).unwrap().parse().unwrap()
}

fn next(watcher: &mut Watcher) -> Result<Changes> {
    watcher.next_timeout(TIMEOUT)?.context("the watch delivered nothing")
}

fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node).map(drop)
}

/// Waits until `count` keys are queued for the lock `job`, and returns them in queue order.
fn queue_of(client: &Client, count: usize) -> Result<Vec<KeyValue>> {
    let read = || Some(client.range(all("job/").with_sort(SortTarget::Create)).ok()?.value.pairs);
    eventually(&format!("{count} contenders"), || read().filter(|pairs| pairs.len() == count))
}

/// Calls each of `steps` in a loop on its own thread, while the leader is killed or frozen four
/// times. Every step must complete several times during each failure. The argument of a step counts
/// its earlier calls.
fn run_through_failures(
    cluster: &mut Cluster,
    steps: &[&(dyn Fn(u64) -> Result<()> + Sync)],
) -> Result<()> {
    let is_done = &AtomicBool::new(false);
    let has_failed = &AtomicBool::new(false);
    let counts: Vec<AtomicU64> = steps.iter().map(|_| AtomicU64::new(0)).collect();
    let wait_for_steps = || {
        counts.iter().try_for_each(|count| {
            let goal = count.load(Ordering::SeqCst) + 5;
            let is_over =
                || count.load(Ordering::SeqCst) >= goal || has_failed.load(Ordering::SeqCst);
            eventually("five more steps", || is_over().then_some(()))
        })
    };
    thread::scope(|scope| {
        let spawn = |(step, count): (_, _)| {
            let (step, count): (&&(dyn Fn(u64) -> Result<()> + Sync), &AtomicU64) = (step, count);
            scope.spawn(move || -> Result<()> {
                while !is_done.load(Ordering::SeqCst) {
                    step(count.load(Ordering::SeqCst))
                        .inspect_err(|_| has_failed.store(true, Ordering::SeqCst))?;
                    count.fetch_add(1, Ordering::SeqCst);
                }
                Ok(())
            })
        };
        let threads: Vec<_> = steps.iter().zip(&counts).map(spawn).collect();
        let failures = [Signal::KILL, Signal::STOP, Signal::KILL, Signal::STOP]
            .into_iter()
            .try_for_each(|signal| {
                wait_for_steps()?;
                let leads = |node: &usize| {
                    cluster.status(*node).is_ok_and(|status| status.role == RoleName::Leader)
                };
                let leader = eventually("a leader", || (0..3).find(leads))?;
                if signal == Signal::KILL {
                    kill(cluster, leader)?;
                    wait_for_steps().and(cluster.start(leader))
                } else {
                    stop(cluster, leader)?;
                    wait_for_steps().and(cluster.signal(leader, Signal::CONT))
                }
            });
        is_done.store(true, Ordering::SeqCst);
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("a step does not panic"))
            .and(failures)
    })
}

#[test]
fn pages_of_a_range_come_from_one_revision_in_any_order() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    for key in ["k/c", "k/a", "k/e", "k/b", "k/d", "l"] {
        client.put(key, vec![b'x'; 700 << 10])?;
    }
    let read = |range| client.range(range).map(|reply| reply.value);
    let newest = read(all("k/").with_sort(SortTarget::Create).with_descending(true).with_limit(4))?;
    assert_eq!(
        (keys(&newest.pairs), newest.more, newest.count),
        (vec!["k/d", "k/b", "k/e", "k/a"], true, 5)
    );
    let last = read(all("k/").with_descending(true).with_limit(4))?;
    assert_eq!((keys(&last.pairs), last.more), (vec!["k/e", "k/d", "k/c", "k/b"], true));

    let mut scan = client.scan(all("k/"));
    let first = scan.next().context("no page")??;
    ensure!(first.value.more, "the range fits in one page");
    let deleted = client.delete_range(KeyRange::prefix("k/"))?;
    assert_eq!((deleted.value, deleted.revision.0), (5, first.revision.0 + 1));
    let mut pairs = first.value.pairs;
    for page in scan {
        let page = page?;
        assert_eq!((page.revision, page.value.count), (first.revision, 5));
        pairs.extend(page.value.pairs);
    }
    assert_eq!(keys(&pairs), ["k/a", "k/b", "k/c", "k/d", "k/e"]);

    let past = all("k/").with_revision(first.revision);
    assert_eq!(read(past.clone())?.pairs, pairs);
    client.compact(deleted.revision)?;
    assert_eq!(client.history()?.value.oldest, deleted.revision);
    assert_eq!(read(past), Err(Error::Store(StoreError::Compacted { oldest: deleted.revision })));
    let future = read(all("k/").with_revision(Revision(100)));
    assert_eq!(future, Err(Error::Store(StoreError::FutureRevision { current: deleted.revision })));
    Ok(())
}

#[test]
fn transaction_returns_results_that_exceed_a_response() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    for key in ["a", "b", "c", "d"] {
        client.put(key, key.repeat(1 << 20))?;
    }
    let before = client.range(all(""))?.value.pairs;
    ensure!(client.txn(Txn::default().then(all("")))?.value.results[0].pairs() == before);
    let delete = kvstore::client::DeleteRange::new(KeyRange::between("a", "e")).with_previous(true);
    let results = client.txn(Txn::default().then(delete).then(all("")))?.value.results;
    ensure!(results[0].pairs() == before && results[1].pairs().is_empty());
    Ok(())
}

/// Waits until `nodes` have applied all committed entries, and retain no compacted changes.
pub(crate) fn wait_until_compacted_changes_are_freed(
    cluster: &Cluster,
    nodes: &[usize],
) -> Result<()> {
    nodes.iter().try_for_each(|node| {
        // A linearizable read brings the node up to date.
        cluster.client_of(*node)?.history()?;
        eventually("no compacted changes", || {
            let resources = cluster.status(*node).ok()?.resources;
            resources
                .iter()
                .any(|used| used.name == "retained_history_bytes" && used.used == 0)
                .then_some(())
        })
    })
}

#[test]
fn transaction_retried_at_a_new_leader_returns_its_original_results_until_they_are_compacted()
-> Result<()> {
    let mut cluster = bootstrapped(3)?;
    let client = cluster.client()?;
    client.put("stock", "10")?;
    let name = ClientName::new(b"shop").context("a valid name")?;
    let id = WriteId { client: ClientId::Named(name), sequence: Sequence(1) };
    let sell = Txn::default()
        .when(Compare::value("stock", Relation::Equal, "10"))
        .then(Range::new(KeyRange::key("stock")))
        .then(Put::new("stock", "9"))
        .otherwise(Put::new("failed", ""));
    let first = client.with_write_id(id.clone()).txn(sell.clone())?;
    ensure!(first.value.succeeded && number(&first.value.results[0].pairs()[0]) == 10, "{first:?}");
    client.put("stock", "500")?;

    kill(&mut cluster, 0)?;
    let retry = client.with_write_id(id.clone()).txn(sell.clone())?;
    assert_eq!((retry.cached, retry.revision, retry.value), (true, first.revision, first.value));
    client.compact(client.put("later", "")?.revision)?;
    wait_until_compacted_changes_are_freed(&cluster, &[1, 2])?;
    let lost = client.with_write_id(id).txn(sell);
    assert_matches!(lost,
        Err(Error::ResultsLost { succeeded: true, revision, .. })
            if revision == first.revision);

    let twice = Txn::default().then(Put::new("failed", "1")).then(Put::new("failed", "2"));
    assert_eq!(client.txn(twice), Err(Error::Store(StoreError::DuplicateKey)));
    assert_eq!(keys(&client.range(all(""))?.value.pairs), ["later", "stock"]);
    Ok(())
}

/// Promise: Leases.
#[test]
fn renewed_lease_outlives_a_failover_and_an_abandoned_one_expires_but_not_early() -> Result<()> {
    let (mut cluster, leader) = running(3)?;
    let client = cluster.client()?;
    let kept = client.lease(SHORT_TTL)?;
    client.put_with_lease("kept", "", kept.id())?;
    let granted_at = Instant::now();
    let abandoned = client.grant_lease(2 * SHORT_TTL)?.value;
    client.put_with_lease("abandoned", "", abandoned)?;
    let mut watcher = client.watch(KeyRange::prefix(""), WatchOptions::default())?;

    kill(&mut cluster, leader)?;
    assert_eq!(next(&mut watcher)?.events[0].pair.key, "abandoned");
    ensure!(granted_at.elapsed() >= 2 * SHORT_TTL, "the lease expired early");
    assert_eq!(
        client.renew_lease(abandoned),
        Err(Error::Store(StoreError::LeaseNotFound(abandoned)))
    );
    assert_eq!(client.leases()?.value, [kept.id()]);
    assert_eq!(
        client.lease_info(kept.id(), true)?.value.context("the lease is gone")?.keys,
        ["kept"]
    );

    kept.revoke()?;
    assert_eq!(client.get("kept")?.value, None);
    Ok(())
}

/// Promise: Leases.
#[test]
fn lease_deadline_counts_from_the_request_and_not_from_a_late_response() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    client.put("connected", "")?;
    stop(&cluster, 0)?;
    thread::scope(|scope| {
        let grant = scope.spawn(|| client.lease(LONG_TTL));
        // This delays the response, and leaves the other thread time to send its request.
        thread::sleep(Duration::from_secs(1));
        let resumed_at = Instant::now();
        cluster.signal(0, Signal::CONT)?;
        let lease = grant.join().expect("no panic")?;
        ensure!(
            lease.deadline() < resumed_at + LONG_TTL * 19 / 20,
            "the TTL was counted from the response"
        );
        Ok(())
    })
}

/// Promise: Watches.
#[test]
fn watch_delivers_every_revision_once_through_kills_and_freezes() -> Result<()> {
    let (mut cluster, leader) = running(3)?;
    let client = cluster.client()?;
    // One watch starts on each node, so that every failure hits one.
    let watch = |node| -> Result<_> {
        let options = WatchOptions::default().with_previous(true);
        let client = client_of(&cluster, &[(leader + node) % 3], TIMEOUT)?;
        Ok(std::sync::Mutex::new(client.watch(KeyRange::prefix("pair/"), options)?))
    };
    let watchers = [watch(0)?, watch(1)?, watch(2)?];
    let step = |count: u64| {
        let value = count.to_string();
        let written = client.txn(
            Txn::default()
                .then(Put::new("pair/a", value.clone()))
                .then(Put::new("pair/b", value.clone())),
        )?;
        client.put("unwatched", &value)?;
        for watcher in &watchers {
            let changes = next(&mut watcher.lock().unwrap())?;
            let values = changes
                .events
                .iter()
                .map(|event| (number(&event.pair), event.previous.as_ref().map(number)));
            let is_right = values.eq([(count, count.checked_sub(1)); 2])
                && changes.revision == written.revision;
            ensure!(
                is_right,
                "expected write {count} at revision {}, got {changes:?}",
                written.revision
            );
        }
        Ok(())
    };
    run_through_failures(&mut cluster, &[&step])
}

/// Promise: Watches.
#[test]
fn watch_survives_a_restart_of_all_nodes_and_the_removal_of_its_node() -> Result<()> {
    let (mut cluster, _) = running(3)?;
    let client = cluster.client()?;
    let watching = client_of(&cluster, &[2], TIMEOUT)?;
    let mut watcher = watching.watch(KeyRange::key("k"), WatchOptions::default())?;
    client.change_members(&MemberChange::Remove { ids: vec![NodeId(3)], force: true }.into())?;
    cluster.wait_for_exit(2)?;
    assert_eq!(client.put("k", "1")?.revision, next(&mut watcher)?.revision);

    for node in 0..2 {
        kill(&mut cluster, node)?;
    }
    assert_eq!(watcher.next_timeout(Duration::from_secs(1))?, None);
    for node in 0..2 {
        cluster.start(node)?;
    }
    assert_eq!(client.put("k", "2")?.revision, next(&mut watcher)?.revision);
    Ok(())
}

/// Promise: Watches.
#[test]
fn slow_watcher_delays_no_other_and_fails_only_once_it_is_behind_the_history() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let watch =
        |key, from| client.watch(KeyRange::key(key), WatchOptions::default().with_from(from));
    let mut slow = watch("big", Revision(0))?;
    let mut fast = watch("big", Revision(0))?;
    let mut idle = watch("idle", Revision(0))?;
    let mut revisions = Vec::new();
    for _ in 0..10 {
        revisions.push(client.put("big", vec![b'x'; 500 << 10])?.revision);
        assert_eq!(revisions.last(), Some(&next(&mut fast)?.revision));
    }
    for revision in &revisions {
        assert_eq!(next(&mut slow)?.revision, *revision);
    }
    assert_eq!(idle.progress()?, revisions[9]);

    client.compact(revisions[9])?;
    assert_eq!(next(&mut watch("big", revisions[9])?)?.revision, revisions[9]);
    let compacted = Error::Store(StoreError::Compacted { oldest: revisions[9] });
    assert_eq!(watch("big", revisions[0]).err(), Some(compacted));
    client.delete("big")?;
    assert_eq!(next(&mut fast)?.events[0].kind, EventKind::Delete);
    Ok(())
}

#[test]
fn bank_transfers_never_change_the_total_through_kills_and_freezes() -> Result<()> {
    let (mut cluster, _) = running(3)?;
    let client = cluster.client()?;
    for account in 0..5 {
        client.put(format!("bank/{account}"), "100")?;
    }
    let transfers = AtomicU64::new(0);
    let transfer = |_| {
        let accounts = client.range(all("bank/"))?.value.pairs;
        ensure!(accounts.iter().map(number).sum::<u64>() == 500, "the total changed: {accounts:?}");
        let first = rand::random_range(0..5);
        let from = &accounts[first];
        let to = &accounts[(first + rand::random_range(1..5)) % 5];
        let amount = rand::random_range(0..=number(from));
        let txn = Txn::default()
            .when(Compare::modified(from.key.clone(), Relation::Equal, from.mod_revision))
            .when(Compare::modified(to.key.clone(), Relation::Equal, to.mod_revision))
            .then(Put::new(&from.key, (number(from) - amount).to_string()))
            .then(Put::new(&to.key, (number(to) + amount).to_string()));
        transfers.fetch_add(client.txn(txn)?.value.succeeded.into(), Ordering::SeqCst);
        Ok(())
    };
    run_through_failures(&mut cluster, &[&transfer, &transfer, &transfer, &transfer])?;
    let accounts = client.range(all("bank/"))?.value.pairs;
    assert_eq!(accounts.iter().map(number).sum::<u64>(), 500);
    let puts = accounts.iter().map(|account| account.version).sum::<u64>();
    assert_eq!(
        puts,
        5 + 2 * transfers.into_inner(),
        "a transfer was applied but not reported, or twice"
    );
    Ok(())
}

/// Promise: Locks and elections.
#[test]
fn counter_under_a_lock_loses_no_increment_through_kills_and_freezes() -> Result<()> {
    let (mut cluster, _) = running(3)?;
    let clients = [cluster.client()?, cluster.client()?, cluster.client()?];
    clients[0].put("counter", "0")?;
    let increments = AtomicU64::new(0);
    let last_token = AtomicU64::new(0);
    // The put has no condition, so only the lock keeps increments from being lost.
    let increment = |client: &Client| {
        let lock = client.lock("job", LONG_TTL, &Deadline::never())?;
        ensure!(
            last_token.swap(lock.token().0, Ordering::SeqCst) < lock.token().0,
            "the token went back"
        );
        let counter = client.get_pair("counter")?.value.context("no counter")?;
        client.put("counter", (number(&counter) + 1).to_string())?;
        increments.fetch_add(1, Ordering::SeqCst);
        ensure!(!lock.is_lost(), "the lock was lost");
        Ok(lock.release()?)
    };
    let [a, b, c] = &clients;
    run_through_failures(&mut cluster, &[&|_| increment(a), &|_| increment(b), &|_| increment(c)])?;
    assert_eq!(
        number(&a.get_pair("counter")?.value.context("no counter")?),
        increments.into_inner()
    );
    Ok(())
}

/// Jepsen found that etcd 3.4.3 granted the lock to a waiter whose lease had expired.
///
/// Promise: Locks and elections.
#[test]
fn waiter_whose_lease_has_ended_does_not_get_the_lock_and_its_successor_still_waits() -> Result<()>
{
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let wait = || {
        let client = client.clone();
        thread::spawn(move || client.lock("job", LONG_TTL, &Deadline::never()))
    };
    let holder = client.lock("job", LONG_TTL, &Deadline::never())?;
    assert_eq!(holder.key(), &format!("job/{}", holder.lease()));
    let revoked = wait();
    queue_of(&client, 2)?;
    let successor = wait();
    let queue = queue_of(&client, 3)?;

    client.revoke_lease(queue[1].lease)?;
    ensure!(client.try_lock("job", LONG_TTL)?.is_none(), "the lock was granted twice");
    ensure!(
        !successor.is_finished() && !holder.is_lost(),
        "the lock moved with its holder still there"
    );
    drop(holder);
    let successor = successor.join().unwrap()?;
    assert_eq!(successor.token(), queue[2].create_revision);
    ensure!(!revoked.is_finished(), "the waiter has kept its place without its lease");
    successor.release()?;
    revoked.join().unwrap()?.release()?;
    assert_eq!(client.leases()?.value, []);
    Ok(())
}

#[test]
fn waiter_whose_lease_ends_while_the_lock_is_held_queues_again() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let holder = client.lock("job", LONG_TTL, &Deadline::never())?;
    let waiting = client.clone();
    let waiter = thread::spawn(move || waiting.lock("job", LONG_TTL, &Deadline::never()));
    let ended = queue_of(&client, 2)?[1].lease;
    client.revoke_lease(ended)?;
    assert_ne!(queue_of(&client, 2)?[1].lease, ended);
    assert!(!waiter.is_finished());
    holder.release()?;
    waiter.join().unwrap()?.release()?;
    Ok(())
}

/// Promise: Locks and elections.
#[test]
fn holder_learns_that_its_key_was_deleted_or_that_it_cannot_renew() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let lock = client.try_lock("job", LONG_TTL)?.context("the lock is free")?;
    client.delete(lock.key())?;
    ensure!(lock.wait_lost(TIMEOUT), "the holder did not notice the delete");
    ensure!(
        !client.txn(Txn::default().when(lock.held_condition()))?.value.succeeded,
        "the fence let a write through"
    );

    let lock = client.lock("job", SHORT_TTL, &Deadline::never())?;
    stop(&cluster, 0)?;
    let stopped_at = Instant::now();
    let is_lost = lock.wait_lost(TIMEOUT);
    let deadline = lock.deadline();
    cluster.signal(0, Signal::CONT)?;
    ensure!(
        is_lost && deadline < stopped_at + SHORT_TTL,
        "the holder relied on the lease for too long"
    );
    queue_of(&client, 0)?;
    ensure!(lock.is_lost(), "a lost lock came back");
    Ok(())
}

#[test]
fn observer_sees_the_candidates_lead_in_the_order_in_which_they_asked() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let first = client.campaign("job", "0", LONG_TTL, &Deadline::never())?;
    let observer = client.observe("job")?;
    let mut candidates = Vec::new();
    for candidate in 1..4 {
        let campaigning = client.clone();
        candidates.push(thread::spawn(move || {
            campaigning
                .campaign("job", candidate.to_string(), LONG_TTL, &Deadline::never())?
                .release()
        }));
        queue_of(&client, candidate + 1)?;
    }
    first.release()?;
    for candidate in candidates {
        candidate.join().unwrap()?;
    }
    let leaders = observer.take(4).collect::<Result<Vec<_>, _>>()?;
    assert_eq!(leaders.iter().map(number).collect::<Vec<_>>(), [0, 1, 2, 3]);
    Ok(())
}

/// Creates keys under `job/` that do not contend for `job`, starting with `job/{name}`. Hundreds
/// have the same revision, and they fill several pages.
fn put_ignored_keys(client: &Client, name: &str) -> Result<()> {
    for batch in 0..6 {
        let puts = (0..100).map(|key| Put::new(format!("job/{name}-{batch}-{key}"), "plain"));
        client.txn(puts.fold(Txn::default(), Txn::then))?;
    }
    let lease = client.grant_lease(LONG_TTL)?.value;
    client.put_with_lease(format!("job/{name}/{lease}"), "of another lock", lease)?;
    Ok(())
}

/// Promise: Locks and elections.
#[test]
fn lock_ignores_plain_keys_and_other_locks_but_not_the_holder_behind_them() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    put_ignored_keys(&client, "!")?;
    ensure!(client.leader("job")?.value.is_none());
    let holder = client.try_lock("job", LONG_TTL)?.context("an ignored key blocks the lock")?;
    put_ignored_keys(&client, "z")?;
    ensure!(client.try_lock("job", LONG_TTL)?.is_none(), "the lock has two holders");
    ensure!(client.leader("job")?.value.is_some_and(|leader| leader.key == holder.key()));

    let count = client.range(all("job/"))?.value.pairs.len();
    let waiter = client.clone();
    let waiter = thread::spawn(move || waiter.lock("job", LONG_TTL, &Deadline::after(TIMEOUT)));
    queue_of(&client, count + 1)?;
    ensure!(client.try_lock("job", LONG_TTL)?.is_none() && !waiter.is_finished());
    let token = holder.token();
    holder.release()?;
    ensure!(waiter.join().expect("the waiter does not panic")?.token() > token);
    Ok(())
}

#[test]
fn contender_of_etcds_clients_blocks_the_lock_although_a_plain_key_has_its_revision() -> Result<()>
{
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let lease = client.grant_lease(LONG_TTL)?.value;
    // etcd's clients do not pad the id of the lease.
    let contender = Put::new(format!("job/{:x}", lease.0), "").with_lease(lease);
    client.txn(
        Txn::default().then(Put::new("job/!", "")).then(contender).then(Put::new("job/z", "")),
    )?;
    ensure!(client.try_lock("job", LONG_TTL)?.is_none());
    client.revoke_lease(lease)?;
    ensure!(client.try_lock("job", LONG_TTL)?.is_some());
    Ok(())
}

#[test]
fn holder_whose_key_is_put_without_a_lease_loses_the_lock_to_the_waiter() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let holder = client.lock("job", LONG_TTL, &Deadline::never())?;
    let waiter = client.clone();
    let waiter = thread::spawn(move || waiter.lock("job", LONG_TTL, &Deadline::after(TIMEOUT)));
    queue_of(&client, 2)?;
    client.put(holder.key(), "plain")?;
    ensure!(holder.wait_lost(TIMEOUT));
    ensure!(!waiter.join().expect("the waiter does not panic")?.is_lost());
    ensure!(!client.txn(Txn::default().when(holder.held_condition()))?.value.succeeded);
    Ok(())
}

/// Promise: Watches.
#[test]
fn rollback_ends_a_watch_and_reloads_a_mirror_but_a_restart_does_neither() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let (data, copy) = (cluster.data(0), cluster.directory().join("copy"));
    client.put("c/key", "old")?;
    let mirror = client.mirror("c/")?;
    let mut watcher = client.watch(KeyRange::prefix("c/"), WatchOptions::default())?;
    let first = mirror.snapshot()?;

    kill(&mut cluster, 0)?;
    fs::create_dir(&copy)?;
    for file in fs::read_dir(&data)? {
        let file = file?;
        fs::copy(file.path(), copy.join(file.file_name()))?;
    }
    cluster.start(0)?;
    mirror.wait_for_revision(client.put("other", "")?.revision)?;
    ensure!(mirror.wait_for_change(&first, Duration::ZERO)?.is_none(), "the mirror has reloaded");
    let revision = client.put("c/key", "lost")?.revision;
    ensure!(next(&mut watcher)?.revision == revision);
    let seen = mirror.wait_for_revision(revision)?;

    kill(&mut cluster, 0)?;
    fs::remove_dir_all(&data)?;
    fs::rename(&copy, &data)?;
    cluster.start(0)?;
    let ended = watcher.next_timeout(TIMEOUT);
    ensure!(matches!(ended, Err(Error::Store(StoreError::Compacted { .. }))), "{ended:?}");
    let reloaded = mirror.wait_for_change(&seen, TIMEOUT)?.context("the waiter was not woken")?;
    ensure!(reloaded.get("c/key").is_some_and(|pair| pair.value == "old"), "{reloaded:?}");
    let latest = mirror.wait_for_revision(cluster.client()?.put("c/key", "new")?.revision)?;
    ensure!(latest.get("c/key").is_some_and(|pair| pair.value == "new"), "{latest:?}");
    Ok(())
}
