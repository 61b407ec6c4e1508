//! Tests that a writer that never stops kills no node, and that deleting everything lets writes
//! resume.
//!
//! Each node runs in a cgroup of its own. Where none can be created, the test compares each node's
//! peak memory with the limit instead. `QUOTA_MEMORY_MIB=512` sets another limit, and also runs
//! each kind of write on its own.

use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use kvstore::client::{Client, Error, LeaseId, Put, Rejection, StoreError, Txn};
use kvstore_local_cluster::Cluster;
use kvstore_protocol::client::{NodeStatus, WarningKind};
use kvstore_testkit::cgroup::Cgroup;
use kvstore_testkit::footprint::Footprint;
use kvstore_testkit::setup::{CALM, client_of, eventually, kv, kv_client, prepared_with};

use crate::verdicts::wait_for_reports;

const DEFAULT_MEMORY_MIB: u64 = 160;
const TIMEOUT: Duration = Duration::from_secs(60);
const LARGE_BYTES: usize = 1 << 20;
/// The number of rejections after which a writer stops, once it has also sent its share of the
/// bytes.
const REJECTIONS: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writer {
    LargeValues,
    TinyKeys,
    /// Fills the store with values of all sizes, and then keeps replacing them.
    Overwrites,
    Leases,
}

const WRITERS: [Writer; 4] =
    [Writer::LargeValues, Writer::TinyKeys, Writer::Overwrites, Writer::Leases];

/// Waits until node 1 has applied the quota, and returns its status. The first leader sets the
/// quota after its first commit, so `wait_until_whole` may return earlier.
pub(crate) fn wait_for_quota(cluster: &Cluster) -> Result<NodeStatus> {
    eventually("a quota", || {
        cluster.status(0).ok().filter(|status| status.quota.quota_bytes < u64::MAX)
    })
}

/// Writes until the quota has rejected many writes and, for large values, `bytes` have been sent.
fn write_without_pause(client: &Client, writer: Writer, bytes: usize) -> Result<()> {
    let has_large_values = matches!(writer, Writer::LargeValues | Writer::Overwrites);
    let mut rejections = 0;
    let mut sent_bytes = 0;
    let mut stored_keys = u64::MAX;
    let mut accepted_at = Instant::now();
    for n in 0_u64.. {
        let key = n % stored_keys;
        let value_bytes = LARGE_BYTES >> if writer == Writer::Overwrites { key % 8 } else { 0 };
        let keys = |lease, padding: usize| {
            let put = |i| Put::new(format!("{n:x}.{i:0padding$x}"), "").with_lease(lease);
            (0..128).map(put).fold(Txn::default(), Txn::then)
        };
        let result = match writer {
            Writer::LargeValues | Writer::Overwrites => {
                client.put(format!("{writer:?}/{key}"), vec![1; value_bytes]).map(drop)
            }
            Writer::TinyKeys => client.txn(keys(LeaseId::NONE, 0)).map(drop),
            Writer::Leases => client
                .grant_lease(Duration::from_secs(3_600))
                .and_then(|lease| client.txn(keys(lease.value, 100)).map(drop)),
        };
        match result {
            Ok(()) => {}
            Err(Error::Store(StoreError::QuotaExceeded { .. })) => {
                rejections += 1;
                if writer == Writer::Overwrites {
                    stored_keys = stored_keys.min(n.max(1));
                    rejections = REJECTIONS;
                }
            }
            // A node is low on memory, which must pass.
            Err(Error::Rejected { reason: Rejection::NoSpace, .. })
                if accepted_at.elapsed() < TIMEOUT =>
            {
                continue;
            }
            Err(error) => return Err(error).context(format!("{writer:?}")),
        }
        (accepted_at, sent_bytes) = (Instant::now(), sent_bytes + value_bytes);
        if rejections >= REJECTIONS && (sent_bytes >= bytes || !has_large_values) {
            break;
        }
    }
    Ok(())
}

fn fill_and_recover(cluster: &mut Cluster, writers: &[Writer], memory_bytes: u64) -> Result<()> {
    let since = Instant::now();
    let client = client_of(cluster, &[0, 1, 2], TIMEOUT)?;
    let bytes = 4 * usize::try_from(memory_bytes)? / writers.len();
    thread::scope(|scope| {
        let start = |writer: &Writer| {
            let client = &client;
            let writer = *writer;
            scope.spawn(move || write_without_pause(client, writer, bytes))
        };
        let threads: Vec<_> = writers.iter().map(start).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("a writer does not panic"))
    })?;
    cluster.wait_for_line(0, since, |line| line.contains("the data has reached the quota"))?;
    ensure!(kv(cluster, 0, "status")?.text().contains("WARNING: the data has reached the quota"));
    let advice =
        wait_for_reports(cluster, 0, "ok", Some((WarningKind::Full, "reached the quota")))?;
    ensure!(advice.contains("delete keys"), "{advice}");
    let rejected = client.put("key", vec![1; LARGE_BYTES * 3 / 2]);
    ensure!(matches!(rejected, Err(ref error) if error.is_definite()), "{rejected:?}");

    let since = Instant::now();
    let deleted = kv_client(cluster, 0, &["--timeout-ms", "60000", "delete", "--all"])?;
    ensure!(deleted.status == 0, "{deleted:?}");
    client.put("key", vec![1; LARGE_BYTES])?;
    cluster.wait_for_line(0, since, |line| line.contains("the data is below the quota again"))?;
    cluster.wait_until_whole()?;
    (0..3).try_for_each(|node| wait_for_reports(cluster, node, "ok", None).map(drop))
}

/// Promise: The quota.
#[test]
fn writer_that_never_stops_kills_no_node_and_deleting_everything_lets_writes_resume() -> Result<()>
{
    let chosen_mib = env::var("QUOTA_MEMORY_MIB").ok().map(|mib| mib.parse()).transpose()?;
    let memory_bytes = chosen_mib.unwrap_or(DEFAULT_MEMORY_MIB) << 20;
    // The cgroups are declared first, so that they are removed after the nodes have exited.
    let cgroups: Option<Vec<Cgroup>> =
        (0..3).map(|node| Cgroup::create(node, memory_bytes)).collect();
    let mut cluster = prepared_with(3, &CALM)?;
    for node in 0..3 {
        let mut command = cluster.command(node);
        match &cgroups {
            Some(cgroups) => command = cgroups[node].wrap(&command),
            None => _ = command.args(["--max-memory-bytes", &memory_bytes.to_string()]),
        }
        cluster.start_as(node, command)?;
    }
    cluster.wait_until_whole()?;
    ensure!(
        wait_for_quota(&cluster)?.quota.quota_bytes < memory_bytes / 3,
        "the node has not found its limit"
    );

    let alone = WRITERS.chunks(1).filter(|_| chosen_mib.is_some());
    for writers in alone.chain([&WRITERS[..]]) {
        fill_and_recover(&mut cluster, writers, memory_bytes)?;
        let peaks_mib: Vec<u64> =
            Footprint::of_each(&cluster, 3)?.iter().map(Footprint::peak_mib).collect();
        println!("{writers:?}: peaks of {peaks_mib:?} MiB, in cgroups: {}", cgroups.is_some());
        ensure!(cgroups.is_some() || peaks_mib.iter().all(|peak| peak << 20 < memory_bytes));
    }
    Ok(())
}
