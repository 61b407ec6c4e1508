//! Passes one lock among contenders.
//!
//! Each contender is a thread that is connected to the leader, and releases the lock as soon as it has it.
//! [`Client::lock`] grants and revokes a lease for each acquisition.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore::client::{Client, Deadline};

use super::{Plan, mean_rate};
use crate::deployment::Deployment;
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
    Ok(vec![Row::new("acquisitions", mean_rate(plan, || locks_per_second(time))?, 0, "locks/s")])
}

/// Has each contender acquire and release the lock repeatedly for `time`.
fn locks_per_second(time: Duration) -> Result<f64> {
    let (deployment, fence) = (Deployment::start()?, Fence::default());
    let leader = deployment.settle()?;
    let contenders: Vec<Client> =
        (0..CONTENDERS).map(|_| deployment.client_of(leader)).collect::<Result<_>>()?;
    let began = Instant::now();
    let contend = |client: &Client| -> Result<u64> {
        let mut acquisitions = 0;
        while began.elapsed() < time {
            let lock = client.lock(NAME, TTL, &Deadline::never())?;
            fence.pass(lock.token().0)?;
            lock.release()?;
            acquisitions += 1;
        }
        Ok(acquisitions)
    };
    let acquisitions: Result<u64> = thread::scope(|scope| {
        let threads: Vec<_> = contenders.iter().map(|contender| scope.spawn(|| contend(contender))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a contender does not panic")).sum()
    });
    Ok(acquisitions? as f64 / began.elapsed().as_secs_f64())
}
