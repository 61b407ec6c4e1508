//! Checks that the memory of three `kv_etcd` stops growing while connections, watches and leases
//! come and go.
//!
//! Run `make churn`. Short-lived clients visit all members, and each uses new keys. The benchmark
//! prints the memory of every member once a minute, and fails if a member still grows in the second
//! half of the run.

use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::{Parser, value_parser};
use kvstore_etcd_api::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, Status,
    WatchCancelRequest, WatchCreateRequest, WatchRequest,
};
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_testkit::bench_report::machine;

use crate::etcd::{Etcd, Program};
use crate::gateway::servers::{NODES, memory_mib};
use crate::hosts::Hosts;

/// The most that a member's mean memory may grow from the third quarter of the run to the fourth,
/// in MiB. That is one huge page, which is the step in which the allocator takes memory from the
/// system.
const MAX_GROWTH_MIB: f64 = 2.0;
/// The percentage of the clients that may fail, as they do if the machine stalls.
const MAX_FAILED_PERCENT: u32 = 1;
/// The number of clients that arrive together. They share syncs, which leaves more of the machine
/// to other work.
const BURST: u32 = 30;
const WATCHES_PER_CLIENT: usize = 4;
const VALUE_BYTES: usize = 256;
const LEASE_SECONDS: i64 = 10;

/// Checks that the memory of `kv_etcd` stops growing under a churn of connections, watches and
/// leases.
#[derive(Debug, Parser)]
struct Options {
    /// The length of the run. The history alone grows for the first ten minutes
    #[arg(long, value_name = "N", default_value_t = 120)]
    #[arg(value_parser = value_parser!(u32).range(4..=10_000))]
    minutes: u32,
    /// How many short-lived clients connect each second
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    rate: u32,
    /// Runs for four seconds and gives no verdict, which only checks that the benchmark works
    #[arg(long, alias = "test")]
    quick: bool,
}

/// Prints one line per minute, and then the verdict.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let options = Options::parse_from(["churn".to_owned()].iter().chain(words));
    let periods = if options.quick { 4 } else { options.minutes };
    let period = Duration::from_secs(if options.quick { 1 } else { 60 });
    let retention = vec!["--auto-compaction-retention=10m".to_owned()];
    let cluster = Etcd::new(Program::KvEtcd, Hosts::default(), retention)?.started()?;
    println!("{}. The client ports are {:?}.", machine(), cluster.ports());
    println!("minute  clients  failed  MiB of each member: resident (without files, with swap)");
    let start = Instant::now();
    let mut clients = 0;
    let mut failed = 0;
    let mut samples = Vec::new();
    for minute in 1..=periods {
        while start.elapsed() < period * minute {
            failed += visit_together(&cluster, clients..clients + BURST);
            clients += BURST;
            let next = Duration::from_secs(clients.into()) / options.rate;
            thread::sleep(next.saturating_sub(start.elapsed()));
        }
        print!("{minute:6}  {clients:7}  {failed:6}");
        let mut sample = [0.0; NODES];
        for (member, process) in cluster.pids().into_iter().enumerate() {
            // A kernel that is short of memory drops the program's pages and swaps out others,
            // which would hide a leak.
            sample[member] = memory_mib(process, "RssAnon:")? + memory_mib(process, "VmSwap:")?;
            print!("  {:5.1} ({:5.1})", memory_mib(process, "VmRSS:")?, sample[member]);
        }
        println!();
        samples.push(sample);
    }
    ensure!(failed * 100 <= clients * MAX_FAILED_PERCENT, "{failed} of {clients} clients failed");
    if options.quick { Ok(()) } else { judge(&samples) }
}

/// Compares the last two quarters of `samples`, which has the MiB of each member at each minute.
fn judge(samples: &[[f64; NODES]]) -> Result<()> {
    let quarter = samples.len() / 4;
    let (third, fourth) = samples[samples.len() - 2 * quarter..].split_at(quarter);
    let mut growth = f64::MIN;
    for member in 0..NODES {
        let [before, after] = [third, fourth]
            .map(|part| part.iter().map(|sample| sample[member]).sum::<f64>() / quarter as f64);
        println!(
            "member {member}: {before:.1} MiB in the third quarter, and {after:.1} MiB in the \
             fourth"
        );
        growth = growth.max(after - before);
    }
    ensure!(
        growth <= MAX_GROWTH_MIB,
        "the memory is still growing, by {growth:.1} MiB in {quarter} minutes"
    );
    println!("The memory is flat: no member has grown by more than {MAX_GROWTH_MIB} MiB.");
    Ok(())
}

/// Runs the clients with these `numbers` at the same time, and returns how many have failed.
fn visit_together(cluster: &Etcd, numbers: Range<u32>) -> u32 {
    thread::scope(|scope| {
        let clients =
            Vec::from_iter(numbers.map(|number| scope.spawn(move || visit(cluster, number))));
        let mut failed = 0;
        for client in clients {
            if let Err(error) = client.join().expect("a client does not panic") {
                println!("a client failed: {error:#}");
                failed += 1;
            }
        }
        failed
    })
}

/// Runs the client with this `number` on a new connection.
fn visit(cluster: &Etcd, number: u32) -> Result<()> {
    let mut client = cluster.connect(number as usize % NODES).context("cannot connect")?;
    let key = Bytes::from(format!("/services/{number:010}"));
    let events = register(&mut client, &key, number.is_multiple_of(2))?;
    ensure!(events == WATCHES_PER_CLIENT, "{WATCHES_PER_CLIENT} watches received {events} events");
    Ok(())
}

/// Watches `key`, writes it with a lease, renews the lease, and returns the number of events. A
/// client that `cleans_up` then cancels its watches and revokes the lease. The others just
/// disconnect, so that their leases expire.
fn register(client: &mut GrpcClient, key: &Bytes, cleans_up: bool) -> Result<usize, Status> {
    let lease = client.call(&LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 })?.id;
    let mut watches = client.open::<WatchRequest>()?;
    let create = WatchCreateRequest { key: key.clone(), ..WatchCreateRequest::default() };
    let create = WatchRequest { create_request: Some(create), ..WatchRequest::default() };
    for _ in 0..WATCHES_PER_CLIENT {
        client.send(&mut watches, &create)?;
    }
    let mut ids = Vec::new();
    for _ in 0..WATCHES_PER_CLIENT {
        ids.extend(client.receive(&mut watches)?.map(|created| created.watch_id));
    }
    let value = vec![b'v'; VALUE_BYTES].into();
    client.call(&PutRequest { key: key.clone(), value, lease, ..PutRequest::default() })?;
    let mut events = 0;
    for _ in 0..WATCHES_PER_CLIENT {
        events += client.receive(&mut watches)?.map_or(0, |response| response.events.len());
    }
    let mut renewals = client.open::<LeaseKeepAliveRequest>()?;
    client.send(&mut renewals, &LeaseKeepAliveRequest { id: lease })?;
    client.receive(&mut renewals)?;
    if cleans_up {
        for watch_id in ids {
            let cancel_request = Some(WatchCancelRequest { watch_id });
            client
                .send(&mut watches, &WatchRequest { cancel_request, ..WatchRequest::default() })?;
        }
        client.call(&LeaseRevokeRequest { id: lease })?;
    }
    Ok(events)
}
