//! A soak test: full load for a long time, combined with disturbances that the cluster must
//! tolerate. Any election is a failure unless the machine itself stalled.
//!
//! `make soak` runs it in a release build. `make check-all` runs only the unit tests in `verdict`.

mod hostile_clients;
mod load;
mod phase;
mod verdict;

use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_local_cluster::stall_detector::StallDetector;
use kvstore_testkit::mesh::{Mesh, prepare_with_links};
use kvstore_testkit::setup::program;
use kvstore_testkit::skip;
use load::{Requests, Shared, keep_busy, probe};
use phase::{PhaseReport, Soak, SoakPhase};

const NODES: usize = 3;
/// The number of load clients. Each has one request in flight.
const LOADERS: usize = 64;
/// The shortest phase takes a tenth of the run, and must outlast the one-second pause of a
/// follower.
const SHORTEST_SECONDS: u64 = 20;

/// Loads a cluster for `SOAK_SECONDS`. Fails on an election without a machine stall, a failed
/// request, or a noticeable effect of the hostile clients.
#[test]
fn cluster_under_long_load_fails_no_request_and_holds_no_needless_election() -> Result<()> {
    let Ok(seconds) = env::var("SOAK_SECONDS") else {
        skip("SOAK_SECONDS is not set; run `make soak`");
    };
    let seconds =
        seconds.parse().with_context(|| format!("SOAK_SECONDS={seconds} is not a number"))?;
    ensure!(
        seconds >= SHORTEST_SECONDS,
        "SOAK_SECONDS={seconds} is too short; use at least {SHORTEST_SECONDS}"
    );
    let (cluster, mesh, _cleaner) = prepare_with_links(&program(), NODES)?;
    play(cluster, &mesh, Duration::from_secs(seconds))
}

fn play(mut cluster: Cluster, mesh: &Mesh, length: Duration) -> Result<()> {
    for node in 0..NODES {
        cluster.start(node)?;
    }
    cluster.wait_until_whole()?;
    let mut stall_detector = StallDetector::start();
    let seconds = length.as_secs();
    println!(
        "{LOADERS} clients for {seconds} s, three nodes whose links lead through proxies of this \
         process"
    );
    println!("data in {}\n", cluster.directory().display());

    let (phases, requests) = play_all(&cluster, mesh, length)?;
    println!(
        "\n  {:<26} {:>10} {:>9} {:>9} {:>9}",
        "milliseconds", "count", "median", "99 %", "max"
    );
    requests.iter().for_each(Requests::report);
    let light = phases.iter().map(|seen| &seen.light);
    let failed = requests.iter().chain(light).map(|requests| requests.failed).sum();
    verdict::judge(&mut cluster, &mut stall_detector, &phases, failed)?;
    println!("\nheld");
    Ok(())
}

/// Runs all phases under load. Returns a report per phase, and the results of the load and the
/// probes.
fn play_all(
    cluster: &Cluster,
    mesh: &Mesh,
    length: Duration,
) -> Result<(Vec<PhaseReport>, Vec<Requests>)> {
    let clients = (0..LOADERS).map(|_| cluster.client()).collect::<Result<Vec<_>>>()?;
    let probing = (0..NODES).map(|node| cluster.client_of(node)).collect::<Result<Vec<_>>>()?;
    let shared = Shared::default();
    let mut soak = Soak { cluster, mesh, shared: &shared, light: cluster.client()? };
    thread::scope(|scope| {
        let shared = &shared;
        let loaders = clients.into_iter().enumerate();
        let loaders: Vec<_> = loaders
            .map(|(number, client)| scope.spawn(move || keep_busy(number, client, shared)))
            .collect();
        let probes = probing.into_iter().enumerate();
        let probes: Vec<_> =
            probes.map(|(node, client)| scope.spawn(move || probe(node, client, shared))).collect();
        let play = |(phase, tenths)| soak.play(phase, length * tenths / 10);
        let seen = SoakPhase::ALL.into_iter().map(play).collect::<Result<Vec<_>>>();
        shared.is_over.store(true, Ordering::Relaxed);
        let mut writes = Requests::named("put");
        let mut reads = Requests::named("linearizable get");
        for loader in loaders {
            let (more_writes, more_reads) = loader.join().expect("loading does not panic");
            writes.absorb(more_writes);
            reads.absorb(more_reads);
        }
        let probes = probes.into_iter().map(|probe| probe.join().expect("probing does not panic"));
        Ok((seen?, [writes, reads].into_iter().chain(probes).collect()))
    })
}
