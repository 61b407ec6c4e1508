//! Measures what renewals write, and how long an election takes with many renewed leases.
//!
//! Add `--nocapture` to see the measurements. `ELECTION_LEASES=250000` raises the number of leases
//! in the election.

use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::{Context, Result, bail, ensure};
use kvstore::client::unstable::Admin;
use kvstore_core::types::{ClientId, ClientName, LeaseId, Sequence};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::{
    LeaseBatch, LeaseGroup, Operation, RenewalResult, RequestBody, ResponseBody, Write,
};
use kvstore_testkit::setup::{bootstrapped, client_of};
use rustix::process::Signal;

use crate::raw::{Raw, request};

const NODES: usize = 3;
/// A TTL that does not run out during a test.
const TTL_MS: u64 = 3_600_000;
const DEFAULT_ELECTION_LEASES: u64 = 50_000;
/// The number of grants in flight, which must fit in a session's window.
const GRANTS_IN_FLIGHT: usize = 128;

/// Grants the leases with the ids from 1 to `count`, and returns those ids.
fn grant(cluster: &Cluster, leader: usize, count: u64) -> Result<Vec<LeaseId>> {
    let (mut raw, _) = Raw::client(cluster.port(leader))?;
    let client = ClientId::Named(ClientName::new(b"grants").expect("a short name"));
    let ids = Vec::from_iter((1..=count.cast_signed()).map(LeaseId));
    let sequence = |id: &LeaseId| Sequence(id.0.cast_unsigned());
    for chunk in ids.chunks(GRANTS_IN_FLIGHT) {
        let acknowledged = sequence(&chunk[0]);
        let frames = chunk.iter().flat_map(|id| {
            let operation = Operation::grant_lease(*id, TTL_MS);
            let client = client.clone();
            let write = Write { client, sequence: sequence(id), acknowledged, operation };
            request(sequence(id).0, RequestBody::Write(write))
        });
        raw.send(&Vec::from_iter(frames))?;
        for _ in chunk {
            if let ResponseBody::Error(error) = raw.response()?.body {
                bail!("a grant failed: {error:?}");
            }
        }
    }
    Ok(ids)
}

/// Renews each of `ids` once, and fails if one has ended.
fn renew(cluster: &Cluster, leader: usize, ids: &[LeaseId]) -> Result<()> {
    let (mut raw, _) = Raw::client(cluster.port(leader))?;
    for (number, chunk) in (1..).zip(ids.chunks(LeaseBatch::MAX_LEASES)) {
        let groups = vec![LeaseGroup { proof: None, ids: chunk.to_vec() }];
        raw.send(&request(number, RequestBody::RenewLeases(LeaseBatch { groups })))?;
        let body = raw.response()?.body;
        let renewed = vec![RenewalResult::Renewed { ttl_ms: TTL_MS }; chunk.len()];
        ensure!(body == ResponseBody::LeasesRenewed(renewed), "batch {number}: {body:?}");
    }
    Ok(())
}

/// Runs `work`, and prints and returns the log entries and the bytes that each node wrote meanwhile.
///
/// The kernel counts each folio of the page cache that a write makes dirty, which can be far more
/// than reaches the disk. It counts nothing on a file system in memory.
fn measure(
    cluster: &Cluster,
    name: &str,
    work: impl FnOnce() -> Result<()>,
) -> Result<[[u64; NODES]; 2]> {
    let totals = || {
        cluster.wait_until_whole()?;
        let (mut entries, mut bytes) = ([0; NODES], [0; NODES]);
        for node in 0..NODES {
            entries[node] = cluster.status(node)?.last_index.0;
            let path = format!("/proc/{}/io", cluster.pid(node)?.as_raw_nonzero());
            let io = fs::read_to_string(path).unwrap_or_default();
            let field = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
            bytes[node] = field.map_or(Ok(0), str::parse)?;
        }
        anyhow::Ok([entries, bytes])
    };
    let before = totals()?;
    work()?;
    let mut written = totals()?;
    for (after, before) in written.as_flattened_mut().iter_mut().zip(before.as_flattened()) {
        *after -= before;
    }
    let [entries, bytes] = written;
    println!("{name}: the nodes wrote {entries:?} log entries and {bytes:?} bytes");
    Ok(written)
}

/// Checks that the digests of `nodes` agree. A node saves a snapshot only after a majority has
/// confirmed its digest.
fn check_digests(cluster: &mut Cluster, nodes: &[usize], since: Instant) -> Result<()> {
    cluster.wait_until_whole()?;
    for node in nodes {
        client_of(cluster, &[*node], TIMEOUT)?.take_snapshot()?;
    }
    let lines = cluster.lines_since(since, |line| line.contains("quarantined"));
    ensure!(lines.is_empty(), "{lines:?}");
    Ok(())
}

#[test]
fn renewals_after_the_first_of_each_lease_write_nothing() -> Result<()> {
    let began = Instant::now();
    let mut cluster = bootstrapped(NODES)?;
    let ids = grant(&cluster, 0, 100)?;
    let client = cluster.client()?;
    let renew_singly = |count| {
        Ok(ids.iter().cycle().take(count).try_for_each(|id| client.renew_lease(*id).map(drop))?)
    };
    measure(&cluster, "the first 100 renewals", || renew_singly(100))?;
    // A node saves the events of its start with a delay, and may apply an entry before it has
    // written it. Those bytes can fall into any of the first rounds.
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let [entries, bytes] = measure(&cluster, "5,000 further renewals", || renew_singly(5_000))?;
        assert_eq!(entries, [0; NODES]);
        if bytes == [0; NODES] {
            break;
        }
        ensure!(Instant::now() < deadline, "the nodes keep writing: {bytes:?} bytes");
    }
    check_digests(&mut cluster, &[0, 1, 2], began)
}

#[test]
fn election_with_many_renewed_leases_ends_none() -> Result<()> {
    let count = env::var("ELECTION_LEASES").ok().map(|count| count.parse()).transpose()?;
    let count = count.unwrap_or(DEFAULT_ELECTION_LEASES);
    let mut cluster = bootstrapped(NODES)?;
    let ids = grant(&cluster, 0, count)?;
    // The second renewals are known only to the leader.
    (0..2).try_for_each(|_| renew(&cluster, 0, &ids))?;
    cluster.wait_until_whole()?;

    let killed = Instant::now();
    cluster.signal(0, Signal::KILL)?;
    let elected = cluster.wait_for(killed, |line| line.text.contains("elected leader"))?;
    println!("{count} leases, {:.1?} after the kill: {}", elected.at - killed, elected.text);
    cluster.wait_for_exit(0)?;
    let leader = cluster.wait_until_whole()?;
    let client = cluster.client()?;
    let oldest = client.lease_info(ids[0], false)?.value.context("the first lease has ended")?;
    // Cluster time is rounded to milliseconds.
    let lost = Duration::from_millis(TTL_MS.saturating_sub(oldest.remaining_ms + 1));
    ensure!(lost <= killed.elapsed(), "the election did not restore the whole TTL: {oldest:?}");

    let began = Instant::now();
    renew(&cluster, leader, &ids)?;
    println!("renewing all of them again took {:.1?}", began.elapsed());
    assert_eq!(client.leases()?.value.len(), ids.len());
    check_digests(&mut cluster, &[1, 2], killed)
}
