//! The last step of the demo: a lock is held and a watch runs while the leader is killed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvstore_client::{Deadline, WatchOptions};
use kvstore_core::types::Revision;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::{KeyRange, Put, Txn};
use rustix::process::Signal;

/// The number of writes that the holder of the lock makes. The leader is killed after half of them.
pub(super) const WRITES: usize = 20;
/// The TTL of the lock, which is the default of `kv_client lock`.
const TTL: Duration = Duration::from_secs(10);

/// Kills `leader` while one client writes under a lock, and a second client watches those writes on
/// the leader and contends for the lock. Returns the fencing tokens of the two clients.
///
/// # Errors
/// Fails if the lock is lost or held twice, or if the watch misses or repeats a write.
pub(super) fn survive_leader_kill(
    cluster: &mut Cluster,
    leader: usize,
) -> Result<(Revision, Revision)> {
    let holder = cluster.client()?;
    let rival = cluster.client_of(leader)?;
    let lock = holder.lock("job", TTL, &Deadline::never())?;
    let mut watcher = rival.watch(KeyRange::key("progress"), WatchOptions::default())?;
    let mut written = Vec::new();
    for step in 0..WRITES {
        if step == WRITES / 2 {
            cluster.signal(leader, Signal::KILL)?;
        }
        let reply = holder.txn(
            Txn::default().when(lock.held_condition()).then(Put::new("progress", step.to_string())),
        )?;
        ensure!(reply.value.succeeded, "the lock was lost before write {step}");
        written.push(reply.revision);
    }
    cluster.wait_for_exit(leader)?;
    for revision in written {
        let changes = watcher.next_timeout(TIMEOUT)?.context("the watch did not resume")?;
        ensure!(
            changes.revision == revision,
            "the watch saw revision {}, not {revision}",
            changes.revision
        );
    }
    ensure!(
        rival.try_lock("job", TTL)?.is_none(),
        "a second client got the lock while it was held"
    );
    let first = lock.token();
    lock.release()?;
    let second = rival.try_lock("job", TTL)?.context("the lock was not released")?.token();
    ensure!(first < second, "the fencing token went from {first} to {second}");
    Ok((first, second))
}
