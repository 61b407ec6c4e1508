//! Checks which node serves a read, and that a read which starts after a write was acknowledged
//! sees that write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use kvstore::client::{Client, NodeId};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::mesh::{LinkConditions, Mesh};
use kvstore_testkit::setup::{bootstrapped, client_of, eventually, program};

const WRITES: u64 = 300;
/// The minimum number of reads per node. The writer continues until every reader has made this
/// many.
const READS: u64 = 10;

#[test]
fn reads_avoid_the_first_endpoint_while_it_is_cut_off_and_then_return() -> Result<()> {
    let mesh = Mesh::new(3)?;
    let mut cluster = Cluster::new(program(), 3, |node, _| mesh.options(node))?;
    mesh.connect(|node| cluster.endpoint(node))?;
    for node in 0..3 {
        cluster.start(node)?;
    }
    cluster.wait_until_whole()?;
    let client = client_of(&cluster, &[2, 1], TIMEOUT)?;
    let served_directly =
        || client.get("k").ok().filter(|reply| reply.attempts == 1).map(|reply| reply.node);
    eventually("a read from node 3", || served_directly().filter(|node| *node == NodeId(3)))?;

    mesh.set_around(2, LinkConditions::cut());
    eventually("node 3 without a leader", || {
        cluster.status(2).ok().filter(|status| status.leader.is_none())
    })?;
    eventually("a read that skips node 3", served_directly)?;
    mesh.set_around(2, LinkConditions::default());
    eventually("a read from node 3 again", || served_directly().filter(|node| *node == NodeId(3)))?;
    Ok(())
}

/// Promise: Linearizable reads.
#[test]
fn read_after_an_acknowledged_write_sees_it_on_every_node() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let writer = cluster.client()?;
    writer.put("counter", "0")?;
    let acknowledged = &AtomicU64::new(0);
    let is_over = &AtomicBool::new(false);
    let reads = [(); 3].map(|()| AtomicU64::new(0));
    thread::scope(|scope| {
        let readers = [0, 1, 2].map(|node| {
            let client = client_of(&cluster, &[node], TIMEOUT);
            let reads = &reads[node];
            scope.spawn(move || read_on(client?, acknowledged, is_over, reads))
        });
        let are_read = || reads.iter().all(|reads| reads.load(Ordering::SeqCst) >= READS);
        // A reader finishes early only if it has found a violation.
        let goes_on = |number| {
            (number <= WRITES || !are_read()) && !readers.iter().any(|reader| reader.is_finished())
        };
        let written = (1..).take_while(|number| goes_on(*number)).try_for_each(|number: u64| {
            writer.put("counter", number.to_string())?;
            acknowledged.store(number, Ordering::SeqCst);
            Ok(())
        });
        is_over.store(true, Ordering::SeqCst);
        for reader in readers {
            reader.join().expect("a reader does not panic")?;
        }
        written
    })
}

/// Reads the counter until `is_over` is set, checking each value and counting the reads.
fn read_on(
    client: Client,
    acknowledged: &AtomicU64,
    is_over: &AtomicBool,
    reads: &AtomicU64,
) -> Result<()> {
    let mut last = 0;
    let mut revision = None;
    while !is_over.load(Ordering::SeqCst) {
        let at_least = acknowledged.load(Ordering::SeqCst).max(last);
        let reply = client.get("counter")?;
        let value: u64 =
            std::str::from_utf8(&reply.value.context("the counter is there")?)?.parse()?;
        ensure!(value >= at_least, "node {} answered {value} after {at_least}", reply.node);
        ensure!(revision <= Some(reply.revision), "the revision went back to {}", reply.revision);
        (last, revision) = (value, Some(reply.revision));
        reads.fetch_add(1, Ordering::SeqCst);
    }
    Ok(())
}
