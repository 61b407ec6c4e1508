//! Measures the requests of one Rust client to three real processes, one request at a time.
//!
//! Each benchmark starts a new cluster, so that its result does not depend on the filter.

use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use criterion::Criterion;
use kvstore_client::{Changes, Client, Comparison, Error, KeyRange, Term, WatchOptions};
use kvstore_local_cluster::{TIMEOUT, place_of};

use crate::VALUE_BYTES;
use crate::floor::Floor;
use crate::nodes::{Nodes, Role};
use crate::table::{Table, timed};

/// The name of the benchmark of a put.
pub(crate) const PUT: &str = "put";
/// The name of the benchmark of the least that a put could take on this machine.
pub(crate) const FLOOR: &str = "floor of a put";

const KEY: &str = "key";

/// Runs the benchmarks, and adds their latencies to `table`.
pub(crate) fn run(criterion: &mut Criterion, table: &mut Table) {
    let on_leader = || Caller::start(Role::Leader);
    let on_follower = || Caller::start(Role::Follower);
    let mut group = table.group(criterion, "cluster");
    group.measure(FLOOR, Floor::start, Floor::put);
    group.measure(PUT, on_leader, Caller::put);
    group.measure("compare-and-swap", on_leader, Caller::compare_and_swap);
    group.measure("get on the leader", on_leader, Caller::get);
    group.measure("get on a follower", on_follower, Caller::get);
    group.measure("watch event", Watch::start, Watch::put_and_receive);
}

/// Returns the value of the write with this `number`.
fn value(number: u64) -> String {
    format!("{number:0VALUE_BYTES$}")
}

/// A cluster that stores [`KEY`], and a client that is connected to it.
struct Caller {
    client: Client,
    /// The index of the node that should serve the client's reads.
    node: usize,
    /// The term in which that node has the requested role.
    term: Term,
    /// The number of the last write.
    writes: u64,
    nodes: Nodes,
}

impl Caller {
    fn start(role: Role) -> Result<Self> {
        let nodes = Nodes::start()?;
        let (node, client) = nodes.connect(role)?;
        let term = client.put(KEY, value(0))?.term;
        Ok(Self { client, node, term, writes: 0, nodes })
    }

    fn next_value(&mut self) -> String {
        self.writes += 1;
        value(self.writes)
    }

    fn put(&mut self) -> Result<Duration> {
        let new = self.next_value();
        let (_, latency) = timed(|| self.client.put(KEY, &new))?;
        Ok(latency)
    }

    fn compare_and_swap(&mut self) -> Result<Duration> {
        let old = value(self.writes);
        let new = self.next_value();
        let (reply, latency) =
            timed(|| self.client.compare_and_set(KEY, Some(old.as_bytes()), &new))?;
        ensure!(reply.value == Comparison::Set, "the comparison failed: {reply:?}");
        Ok(latency)
    }

    /// Measures a linearizable get.
    fn get(&mut self) -> Result<Duration> {
        let (reply, latency) = timed(|| self.client.get(KEY))?;
        ensure!(reply.value == Some(value(self.writes).into()), "the value is wrong: {reply:?}");
        ensure!(
            place_of(reply.node)? == self.node && reply.term == self.term,
            "node {} did not serve the get in term {}, so run this on an idle machine: {reply:?}",
            self.node + 1,
            self.term
        );
        Ok(latency)
    }
}

/// A writer on the leader, and a watcher on a follower. The watcher has its own thread, because the
/// event may arrive before the response to the put.
struct Watch {
    /// Makes the thread wait for one event. Dropping this ends the thread.
    expect_event: Sender<()>,
    /// The result of each wait, and when it ended.
    events: Receiver<(Result<Option<Changes>, Error>, Instant)>,
    writer: Caller,
}

impl Watch {
    fn start() -> Result<Self> {
        let writer = Caller::start(Role::Leader)?;
        let (_, client) = writer.nodes.connect(Role::Follower)?;
        let mut watcher = client.watch(KeyRange::key(KEY), WatchOptions::default())?;
        let (expect_event, expected) = mpsc::channel();
        let (received, events) = mpsc::channel();
        thread::spawn(move || {
            for () in expected {
                let changes = watcher.next_timeout(TIMEOUT);
                // Sending fails only if the benchmark has already failed.
                _ = received.send((changes, Instant::now()));
            }
        });
        Ok(Self { expect_event, events, writer })
    }

    /// Measures the time from sending a put until the watcher has its event.
    fn put_and_receive(&mut self) -> Result<Duration> {
        let new = self.writer.next_value();
        self.expect_event.send(())?;
        let sent = Instant::now();
        let put = self.writer.client.put(KEY, &new)?;
        let (changes, received) = self.events.recv()?;
        let changes = changes?.with_context(|| format!("no event arrived within {TIMEOUT:?}"))?;
        ensure!(
            changes.revision == put.revision && changes.events[0].pair.value == new,
            "the event is not that of revision {}: {changes:?}",
            put.revision
        );
        Ok(received - sent)
    }
}
