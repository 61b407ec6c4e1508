//! Measures the time from a partition of the leader until a connected client's next write is
//! acknowledged.
//!
//! `make partitions` runs it, as `cargo bench --bench partitions`. A plain `cargo bench` measures
//! the failovers after a signal, which need no proxies between the nodes.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Parser;
use kvstore_local_cluster::place_of;
use kvstore_testkit::bench_report::{machine, millis, print_columns, quantile};
use kvstore_testkit::mesh::{LinkConditions, Mesh, prepare_with_links};
use kvstore_testkit::setup::program;

const NODES: usize = 3;
/// How long a client writes before a partition. A new node replaces a leader early only once it has
/// timed the heartbeats for 500 ms, and a client hedges early only once it has timed its writes.
const WARM_UP: Duration = Duration::from_millis(700);
/// The pause between two writes of the warm-up.
const PAUSE: Duration = Duration::from_millis(2);

/// Drops some of the traffic of the node with the given index.
type Partition = fn(&Mesh, usize);

const PARTITIONS: [(&str, Partition); 2] = [
    ("links cut in both directions", cut_both_directions),
    ("the leader can send but not receive", cut_incoming),
];

/// Measures the failover after each kind of partition many times.
#[derive(Parser)]
struct Plan {
    /// The number of failovers for each kind of partition.
    #[arg(long, value_name = "N", default_value_t = 75)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    trials: u32,
    /// Runs at most 3 trials.
    #[arg(long, alias = "test")]
    quick: bool,
    /// Has no effect. `cargo bench` appends this flag.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Runs the trials, and prints their distribution.
///
/// # Errors
/// Fails if any trial fails, because omitting that trial would distort the result.
fn main() -> Result<()> {
    let plan = Plan::parse();
    // The proxies of each trial keep listening until this process exits.
    kvstore_net::raise_descriptor_limit();
    let trials = if plan.quick { plan.trials.min(3) } else { plan.trials };
    println!("{}. The nodes and the client share this machine.", machine());
    let mut lines = vec![["partition", "min", "p50", "p99", "max"].map(str::to_owned)];
    for (name, partition) in PARTITIONS {
        let mut times = Vec::new();
        for number in 1..=trials {
            times.push(millis(fail_over(partition)?));
            if number.is_multiple_of(10) || number == trials {
                println!("  {name}: trial {number} of {trials}");
            }
        }
        let [min, p50, p99, max] =
            [0.0, 0.5, 0.99, 1.0].map(|share| format!("{:.1} ms", quantile(&times, share)));
        lines.push([name.to_owned(), min, p50, p99, max]);
    }
    print_columns(&lines);
    Ok(())
}

/// Partitions the leader of a new cluster, and returns how long the next write took.
///
/// A cluster serves only one trial. Followers that hear from their old leader soon after a failover
/// take it for a false alarm, and would leave the later trials to their election timers.
fn fail_over(partition: Partition) -> Result<Duration> {
    let (mut cluster, mesh, _cleaner) = prepare_with_links(&program(), NODES)?;
    for node in 0..NODES {
        cluster.start(node)?;
    }
    cluster.wait_until_whole()?;
    let client = cluster.client()?;
    let began = Instant::now();
    while began.elapsed() < WARM_UP {
        client.put("key", "warm-up")?;
        thread::sleep(PAUSE);
    }
    let before = client.put("key", "before")?;
    let leader = place_of(before.node)?;
    let start = Instant::now();
    partition(&mesh, leader);
    let after = client.put("key", "after")?;
    let latency = start.elapsed();
    ensure!(after.term > before.term, "the partition did not cause an election");
    // This lets the threads of the proxied connections end.
    mesh.set_around(leader, LinkConditions::default());
    Ok(latency)
}

fn cut_both_directions(mesh: &Mesh, node: usize) {
    mesh.set_around(node, LinkConditions::cut());
}

fn cut_incoming(mesh: &Mesh, node: usize) {
    for other in (0..NODES).filter(|other| *other != node) {
        mesh.set(other, node, LinkConditions::cut());
    }
}
