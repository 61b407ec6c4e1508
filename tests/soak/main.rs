//! Full load for a long time, with what must not matter beside it: whoever loses an election to that
//! has a fault, unless the machine itself stood still.
//!
//! `make soak` runs it in a release build. A plain `cargo test` runs only the unit tests of `judge`.

mod hostile_clients;
mod load;
mod phase;
mod verdict;

use std::env;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvstore::local_cluster::Cluster;
use kvstore::local_cluster::cleanup::prepare_with_links;
use kvstore::local_cluster::proxy::Mesh;
use kvstore::local_cluster::stall_detector::StallDetector;
use testkit::setup::program;
use testkit::skip;

use load::{Requests, Shared, keep_busy, probe};
use phase::{PhaseReport, Soak, SoakPhase};

const NODES: usize = 3;
/// Connections that are kept busy, each with one request after the other.
const LOADERS: usize = 64;
/// A tenth of a soak must be longer than the second for which a follower is stopped.
const SHORTEST_SECONDS: u64 = 20;

/// Loads a cluster for `SOAK_SECONDS` and judges what it saw.
///
/// # Errors
/// An election that the machine does not excuse, a request that failed, guests who were felt, or what
/// kept the soak from being measured.
#[test]
fn cluster_under_long_load_fails_no_request_and_holds_no_needless_election() -> Result<()> {
    let Ok(seconds) = env::var("SOAK_SECONDS") else {
        skip("SOAK_SECONDS is not set; run `make soak`");
        return Ok(());
    };
    let seconds = seconds.parse().with_context(|| format!("SOAK_SECONDS={seconds} is not a number"))?;
    ensure!(
        seconds >= SHORTEST_SECONDS,
        "SOAK_SECONDS={seconds} is too short; use at least {SHORTEST_SECONDS}"
    );
    let (cluster, mesh, _cleaner) = prepare_with_links(&program(), NODES, Vec::new)?;
    play(cluster, &mesh, Duration::from_secs(seconds))
}

fn play(mut cluster: Cluster, mesh: &Mesh, length: Duration) -> Result<()> {
    (0..NODES).try_for_each(|node| cluster.start(node))?;
    cluster.wait_until_whole()?;
    let mut bystander = StallDetector::start(&program())?;
    let seconds = length.as_secs();
    println!(
        "{LOADERS} clients for {seconds} s, three nodes whose links lead through proxies of this process"
    );
    println!("data in {}\n", cluster.directory().display());

    let (stretches, requests) = play_all(&cluster, mesh, length)?;
    println!("\n  {:<26} {:>10} {:>9} {:>9} {:>9}", "milliseconds", "count", "median", "99 %", "max");
    requests.iter().for_each(Requests::report);
    let light = stretches.iter().map(|seen| &seen.light);
    let failed = requests.iter().chain(light).map(|requests| requests.failed).sum();
    verdict::judge(&mut cluster, &mut bystander, &stretches, failed)?;
    println!("\nheld");
    Ok(())
}

/// Plays all stretches under load.
fn play_all(cluster: &Cluster, mesh: &Mesh, length: Duration) -> Result<(Vec<PhaseReport>, Vec<Requests>)> {
    let clients = (0..LOADERS).map(|_| cluster.client()).collect::<Result<Vec<_>>>()?;
    let probing = (0..NODES).map(|node| cluster.client_of(node)).collect::<Result<Vec<_>>>()?;
    let shared = Shared::default();
    let mut stage = Soak { cluster, mesh, shared: &shared, light: cluster.client()? };
    thread::scope(|scope| {
        let shared = &shared;
        let loaders = clients.into_iter().enumerate();
        let loaders: Vec<_> =
            loaders.map(|(number, client)| scope.spawn(move || keep_busy(number, client, shared))).collect();
        let probes = probing.into_iter().enumerate();
        let probes: Vec<_> =
            probes.map(|(node, client)| scope.spawn(move || probe(node, client, shared))).collect();
        let play = |(stretch, tenths)| stage.play(stretch, length * tenths / 10);
        let seen = SoakPhase::ALL.into_iter().map(play).collect::<Result<Vec<_>>>();
        shared.is_over.store(true, Ordering::Relaxed);
        let (mut writes, mut reads) = (Requests::named("put"), Requests::named("linearizable get"));
        for loader in loaders {
            let (more_writes, more_reads) = loader.join().expect("loading does not panic");
            writes.absorb(more_writes);
            reads.absorb(more_reads);
        }
        let probes = probes.into_iter().map(|probe| probe.join().expect("probing does not panic"));
        Ok((seen?, [writes, reads].into_iter().chain(probes).collect()))
    })
}
