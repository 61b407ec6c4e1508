//! Repeats one kind of failover, and measures how long a connected client waits and where that time
//! goes.
//!
//! Run it with `cargo bench --bench system -- failover --trials 200 --signal kill`; `--help` lists
//! the options.

use std::io::{self, IsTerminal, Write};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use kvstore_local_cluster::cleanup::prepare;
use kvstore_local_cluster::{Cluster, list_of_others};
use rustix::process::Signal;
use testkit::footprint::Footprint;
use testkit::mesh::{LinkConditions, Mesh, prepare_with_links};
use testkit::percentile::percentile;
use testkit::setup::program;

const NODES: usize = 3;

/// What happens to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LeaderFault {
    /// SIGKILL: the process dies and its connections are reset.
    Kill,
    /// SIGTERM: the leader transfers leadership and exits.
    Term,
    /// SIGSTOP: the leader stops responding, but its connections stay open.
    Stop,
    /// All traffic between the leader and the other nodes is dropped.
    Cut,
    /// Traffic to the leader is dropped, but traffic from the leader still arrives.
    Deaf,
}

impl LeaderFault {
    /// Returns whether this fault needs proxies between the nodes.
    fn needs_links(self) -> bool {
        matches!(self, LeaderFault::Cut | LeaderFault::Deaf)
    }

    fn as_str(self) -> &'static str {
        match self {
            LeaderFault::Kill => "SIGKILL of the leader",
            LeaderFault::Term => "SIGTERM of the leader",
            LeaderFault::Stop => "SIGSTOP of the leader",
            LeaderFault::Cut => "the leader's cables cut, both directions",
            LeaderFault::Deaf => "a leader that is heard and hears nothing",
        }
    }
}

/// Measures one kind of failover many times.
#[derive(Clone, Copy, Debug, Parser)]
struct Plan {
    /// The number of failovers.
    #[arg(long = "trials", value_name = "N", default_value_t = 200)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    /// What happens to the leader in each trial.
    #[arg(long = "signal", value_enum, default_value = "kill")]
    strike: LeaderFault,
    /// Puts K keys of 16 bytes with values of 100 bytes before the first trial.
    #[arg(long, value_name = "K", default_value_t = 0)]
    keys: u64,
    /// Runs at most 3 trials.
    #[arg(long, alias = "test")]
    quick: bool,
}

/// The timings of one trial. `first_write` is measured from the fault. The other fields come from
/// the new leader's log, and are measured from its last contact with the old leader.
#[derive(Clone, Copy)]
struct Trial {
    first_write: Duration,
    noticed_ms: f64,
    won_ms: f64,
    first_commit_ms: f64,
}

/// Runs the trials, and prints their distribution.
///
/// # Errors
/// Fails if any trial fails, because omitting that trial would distort the result.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let plan = Plan::parse_from(["failover".to_owned()].iter().chain(words));
    if plan.strike.needs_links() {
        let (cluster, mesh, _cleaner) = prepare_with_links(&program(), NODES)?;
        return repeat(cluster, Some(&mesh), plan);
    }
    let (cluster, _cleaner) = prepare(&program(), NODES, list_of_others)?;
    repeat(cluster, None, plan)
}

fn repeat(mut cluster: Cluster, mesh: Option<&Mesh>, plan: Plan) -> Result<()> {
    let Plan { count, strike, keys, quick } = plan;
    let count = if quick { count.min(3) } else { count };
    for node in 0..NODES {
        cluster.start(node)?;
    }
    let directory = cluster.directory().display();
    println!("{}, {count} trials, three nodes, data in {directory}", strike.as_str());
    if keys > 0 {
        println!("putting {keys} keys");
        fill(&cluster, keys)?;
    }
    println!("measured from the signal to the first acknowledged write of a connected client");
    let mut trials = Vec::new();
    for number in 1..=count {
        let trial = try_once(&mut cluster, mesh, strike)?;
        trials.push(trial);
        show_progress(number, count, trial.first_write)?;
    }
    report(&trials);
    cluster.wait_until_whole()?;
    report_size(&cluster, keys)
}

/// Prints each node's resident memory.
fn report_size(cluster: &Cluster, keys: u64) -> Result<()> {
    let nodes = Footprint::of_each(cluster, NODES)?;
    let resident: Vec<String> = nodes.iter().map(|node| node.resident_mib().to_string()).collect();
    println!("\n  {keys} keys put before; the nodes have {} MiB resident", resident.join(", "));
    Ok(())
}

fn try_once(cluster: &mut Cluster, mesh: Option<&Mesh>, strike: LeaderFault) -> Result<Trial> {
    let leader = cluster.wait_until_whole()?;
    let client = cluster.client()?;
    client.put("connected", "before")?;
    let links = || mesh.context("only a cluster with cables is cut");
    let held_up_before = mesh.map_or(0, Mesh::disturbed);
    let struck = Instant::now();
    match strike {
        LeaderFault::Kill => cluster.signal(leader, Signal::KILL)?,
        LeaderFault::Term => cluster.signal(leader, Signal::TERM)?,
        LeaderFault::Stop => cluster.signal(leader, Signal::STOP)?,
        LeaderFault::Cut => links()?.set_around(leader, LinkConditions::cut()),
        LeaderFault::Deaf => deafen(links()?, leader),
    }
    client.put("connected", "after")?;
    let first_write = struck.elapsed();
    let line = cluster.wait_for(struck, |line| line.text.contains("elected leader"))?;
    match strike {
        LeaderFault::Kill | LeaderFault::Term => {
            cluster.wait_for_exit(leader)?;
            cluster.start(leader)?;
        }
        LeaderFault::Stop => cluster.signal(leader, Signal::CONT)?,
        LeaderFault::Cut | LeaderFault::Deaf => {
            let held_up = mesh.map_or(0, Mesh::disturbed);
            ensure!(held_up > held_up_before, "the cut held nothing up");
            links()?.set_around(leader, LinkConditions::default());
        }
    }
    let step = |name: &str| {
        let field = line
            .text
            .split_whitespace()
            .find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        let field = field.with_context(|| format!("no {name} in: {}", line.text))?;
        field.parse::<f64>().with_context(|| format!("{name} is no number in: {}", line.text))
    };
    Ok(Trial {
        first_write,
        noticed_ms: step("noticed_ms")?,
        won_ms: step("won_ms")?,
        first_commit_ms: step("first_commit_ms")?,
    })
}

/// Drops all traffic from the other nodes to `node`.
fn deafen(mesh: &Mesh, node: usize) {
    for other in (0..NODES).filter(|other| *other != node) {
        mesh.set(other, node, LinkConditions::cut());
    }
}

fn show_progress(number: u32, count: u32, last: Duration) -> io::Result<()> {
    let last = last.as_secs_f64() * 1e3;
    if io::stdout().is_terminal() {
        print!("\r  trial {number} of {count}: {last:8.1} ms ");
        io::stdout().flush()?;
    } else if number.is_multiple_of(20) || number == count {
        println!("  trial {number} of {count}: {last:8.1} ms");
    }
    Ok(())
}

fn report(trials: &[Trial]) {
    let columns: [(&str, Vec<f64>); 4] = [
        (
            "signal to first acknowledged write",
            column(trials, |trial| trial.first_write.as_secs_f64() * 1e3),
        ),
        ("  last heard to noticed", column(trials, |trial| trial.noticed_ms)),
        ("  last heard to won", column(trials, |trial| trial.won_ms)),
        ("  last heard to first commit", column(trials, |trial| trial.first_commit_ms)),
    ];
    println!(
        "\n\n  {:<36} {:>9} {:>9} {:>9} {:>9}",
        "milliseconds", "min", "median", "99 %", "max"
    );
    for (name, values) in &columns {
        let at = |share: f64| percentile(values, share);
        println!(
            "  {name:<36} {:>9.1} {:>9.1} {:>9.1} {:>9.1}",
            at(0.0),
            at(0.5),
            at(0.99),
            at(1.0)
        );
    }
    println!("\n  first acknowledged write:");
    histogram(&columns[0].1);
}

/// Returns one value per trial, in ascending order.
fn column(trials: &[Trial], value: impl Fn(&Trial) -> f64) -> Vec<f64> {
    let mut values: Vec<f64> = trials.iter().map(value).collect();
    values.sort_by(f64::total_cmp);
    values
}

/// Prints a histogram with buckets that double in width, so that the tail is visible too.
fn histogram(ascending: &[f64]) {
    let mut low = 0.0;
    let mut high = 1.0;
    let mut rest = ascending;
    while !rest.is_empty() {
        let count = rest.iter().take_while(|value| **value < high).count();
        if count > 0 || rest.len() < ascending.len() {
            let bar = "#".repeat((count * 50).div_ceil(ascending.len()));
            println!("  {low:>6.0} to {high:>6.0} ms {count:>6}  {bar}");
        }
        rest = &rest[count..];
        (low, high) = (high, high * 2.0);
    }
}

/// Writes `keys` keys with values of 100 bytes.
fn fill(cluster: &Cluster, keys: u64) -> Result<()> {
    let ports: Vec<String> = (0..NODES).map(|node| cluster.port(node).to_string()).collect();
    let output = Command::new(env!("CARGO_BIN_EXE_kv_client"))
        .args(["--timeout-ms", "20000", "--port", &ports.join(",")])
        .args(["bench", "--fill", "--keys", &keys.to_string(), "--value-bytes", "100"])
        .args(["--clients", "64", "--pipeline", "16", "--count", "1"])
        .output()
        .context("cannot start kv_client")?;
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(output.status.success(), "kv_client bench failed:\n{stderr}{stdout}");
    Ok(())
}
