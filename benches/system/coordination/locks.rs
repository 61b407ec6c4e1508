//! Passes one lock among contenders, on kvstore and on etcd.
//!
//! Each contender is a thread that is connected to the leader, and releases the lock as soon as it has it.
//! kvstore uses [`kvstore::client::Client::lock`], which grants and revokes a lease for each acquisition. etcd
//! runs the same recipe, but keeps one lease per contender as its own client does, which saves it a write.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore::client::Deadline;

use super::deployment::Deployment;
use super::{Plan, against_etcd};
use crate::compare::etcd::Etcd;
use crate::compare::etcd_client::EtcdClient;
use crate::table::Row;

const CONTENDERS: usize = 10;
const NAME: &str = "lock";
/// Longer than any round, so that no lease has to be renewed.
const TTL: Duration = Duration::from_secs(600);

/// The fencing token of the latest holder.
#[derive(Default)]
struct Fence(AtomicU64);

impl Fence {
    /// Records a holder's token. Fails if a later contender has already held the lock.
    fn pass(&self, token: u64) -> Result<()> {
        let latest = self.0.swap(token, Ordering::Relaxed);
        ensure!(latest < token, "the contender with token {token} got the lock after the one with {latest}");
        Ok(())
    }
}

pub(super) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let time = Duration::from_millis(plan.size(2_000, 200));
    println!("  {CONTENDERS} contenders, {time:?} per round");
    against_etcd(plan, "locks/s", 2.0, || on_kvstore(time), || on_etcd(time))
}

fn on_kvstore(time: Duration) -> Result<f64> {
    let (deployment, fence) = (Deployment::start()?, Fence::default());
    let leader = deployment.settle()?;
    let connect = || deployment.client_of(leader);
    locks_per_second(time, connect, |client| {
        let lock = client.lock(NAME, TTL, &Deadline::never())?;
        fence.pass(lock.token().0)?;
        Ok(lock.release()?)
    })
}

fn on_etcd(time: Duration) -> Result<f64> {
    let (etcd, fence) = (Etcd::start()?, Fence::default());
    let connect = || {
        let mut client = EtcdClient::connect(etcd.ports()[0])?;
        Ok((client.grant_lease(TTL)?, client))
    };
    locks_per_second(time, connect, |(lease, client)| {
        let key = format!("{NAME}/{lease:x}");
        let mut newest = client.enqueue(NAME, &key, *lease)?;
        let token = newest.revision;
        while let Some(predecessor) = newest.key {
            // The next change to a contender's key can only be its deletion.
            client.watch(&predecessor, newest.revision + 1)?;
            while client.take_events()? == 0 {}
            client.cancel_watch();
            newest = client.predecessor(NAME, &key, token)?;
        }
        fence.pass(token)?;
        client.delete(&key)
    })
}

/// Connects the contenders, and has each call `lock_and_release` repeatedly for `time`.
fn locks_per_second<C: Send>(
    time: Duration,
    connect: impl Fn() -> Result<C>,
    lock_and_release: impl Fn(&mut C) -> Result<()> + Sync,
) -> Result<f64> {
    let mut contenders: Vec<C> = (0..CONTENDERS).map(|_| connect()).collect::<Result<_>>()?;
    let began = Instant::now();
    let contend = |contender: &mut C| -> Result<u64> {
        let mut acquisitions = 0;
        while began.elapsed() < time {
            lock_and_release(contender)?;
            acquisitions += 1;
        }
        Ok(acquisitions)
    };
    let acquisitions: Result<u64> = thread::scope(|scope| {
        let threads: Vec<_> =
            contenders.iter_mut().map(|contender| scope.spawn(|| contend(contender))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a contender does not panic")).sum()
    });
    Ok(acquisitions? as f64 / began.elapsed().as_secs_f64())
}
