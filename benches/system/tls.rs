//! Measures the cost of TLS in three ways: handshakes in isolation, a cluster with TLS against
//! one without, and client latency during a flood of handshakes.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::BytesMut;
use kvstore_net::tls::{Credential, Tls};
use kvstore_support::local_cluster::{Cluster, list_of_others};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::rounds::quantile;

const HANDSHAKES: u32 = 500;

/// The size of a run.
#[derive(Clone, Copy)]
struct Extent {
    /// How often each load is repeated.
    rounds: usize,
    /// The seconds that a load's clients need to connect to all nodes. Measurements start after this.
    warm_up: u32,
    /// The measured seconds of each load.
    seconds: u32,
    /// The number of failovers with one client.
    fail_overs: usize,
    /// The number of clients in the mass failover.
    crowd: usize,
    /// The seconds that those clients need to connect to all nodes, with three handshakes each.
    crowd_warm_up: u32,
    /// The number of flood connections, each of which sends all or half of a TLS hello and nothing more.
    flood: usize,
}

const FULL: Extent = Extent {
    rounds: 9,
    warm_up: 4,
    seconds: 3,
    fail_overs: 100,
    crowd: 1_000,
    crowd_warm_up: 8,
    flood: 4_000,
};
const QUICK: Extent =
    Extent { rounds: 1, warm_up: 0, seconds: 1, fail_overs: 1, crowd: 10, crowd_warm_up: 0, flood: 100 };

pub(crate) fn run(words: &[String]) -> Result<()> {
    let is_quick = words.iter().any(|word| word == "--quick" || word == "--test");
    let Extent { rounds, warm_up, seconds, fail_overs, crowd, crowd_warm_up, flood } =
        if is_quick { QUICK } else { FULL };
    let directory = TempDir::new()?;
    let files = directory.path().join("certs");
    let hosts = ["127.0.0.1"; 3];
    let made = Command::new(env!("CARGO_BIN_EXE_kvstore"))
        .args(["certs", "init", "bench"])
        .args(hosts)
        .arg("--dir")
        .arg(&files)
        .output()?;
    ensure!(made.status.success(), "{made:?}");
    measure_handshakes(&files)?;

    let mut rivals = [Rival::start(None)?, Rival::start(Some(&files))?];
    println!("\n{:<44} {:>10} {:>10} {:>7}", "three nodes", "plain", "TLS", "ratio");
    // Measure failover first, while the nodes are small: the kernel frees a killed process's memory before it
    // closes its sockets.
    let gap = |summary: &Value| summary["longest_gap_ms"].as_f64();
    let one = measure_fail_overs(&mut rivals, fail_overs, 1, warm_up.min(1), gap)?;
    let slow = one.clone().map(|seen| vec![quantile(&seen, 0.99)]);
    print_row(&format!("SIGKILL to the next write, median of {fail_overs}, ms"), one);
    print_row("the same, 99 %", slow);
    for (name, words, field) in [
        ("put of one client, p50, µs", "--clients 1", "p50_us"),
        ("puts a second, 64 clients", "--clients 64", "ops_per_s"),
        ("puts a second, 64 clients, 16 in flight each", "--clients 64 --pipeline 16", "ops_per_s"),
    ] {
        let seconds = warm_up + seconds;
        let mut seen = [Vec::new(), Vec::new()];
        for _ in 0..rounds {
            for (rival, seen) in rivals.iter().zip(&mut seen) {
                let summary = finish(rival.begin(&format!("{words} --seconds {seconds}"))?)?;
                let measurements = since(warm_up, &summary, field);
                seen.push(measurements.iter().sum::<f64>() / measurements.len() as f64);
            }
        }
        print_row(name, seen);
    }
    measure_storm(&rivals[1], rounds, flood)?;
    let last = |summary: &Value| {
        since(crowd_warm_up, summary, "max_us").into_iter().reduce(f64::max).map(|us| us / 1e3)
    };
    let all = measure_fail_overs(&mut rivals, rounds, crowd, crowd_warm_up, last)?;
    print_row(&format!("until the last of {crowd} clients is answered, ms"), all);
    Ok(())
}

/// Kills the leader of each cluster in turn, after `clients` clients have written for `warm_up` seconds.
fn measure_fail_overs(
    rivals: &mut [Rival; 2],
    rounds: usize,
    clients: usize,
    warm_up: u32,
    figure: impl Fn(&Value) -> Option<f64>,
) -> Result<[Vec<f64>; 2]> {
    let mut seen = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (rival, seen) in rivals.iter_mut().zip(&mut seen) {
            seen.push(figure(&rival.fail_over(clients, warm_up)?).context("a figure")?);
        }
    }
    Ok(seen)
}

/// Measures the p99 put latency of eight clients, alternately with and without a flood of unfinished
/// handshakes.
fn measure_storm(secured: &Rival, rounds: usize, flood: usize) -> Result<()> {
    let file = secured.file.as_deref().context("it has TLS")?;
    let hello = output(&mut Credential::read(file)?.dial());
    let leader = secured.cluster.port(secured.leader()?);
    let mut seen = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (is_storm, seen) in [false, true].into_iter().zip(&mut seen) {
            let mut load = secured.begin("--clients 8 --seconds 1")?;
            load.stderr.as_mut().context("no stderr")?.read_exact(&mut [0])?;
            // Every second connection sends only half of its hello. All of them stay open until the end.
            let unauthenticated = (0..if is_storm { flood } else { 0 }).map(|number| {
                let mut stream = TcpStream::connect(("127.0.0.1", leader))?;
                stream.write_all(&hello[..hello.len() / (1 + number % 2)])?;
                Ok(stream)
            });
            let _unauthenticated = unauthenticated.collect::<io::Result<Vec<_>>>()?;
            seen.push(finish(load)?["p99_us"].as_f64().context("a figure")?);
        }
    }
    let [quiet, storm] = seen.map(median);
    println!(
        "p99 of 8 clients' puts: {quiet:.0} µs normally, {storm:.0} µs during \
         {flood} unfinished handshakes, {:.2} times",
        storm / quiet
    );
    Ok(())
}

/// Measures handshakes without a network, with both ends in this process.
fn measure_handshakes(files: &Path) -> Result<()> {
    let node = Credential::read(&files.join("node-1.pem"))?;
    let client = Credential::read(&files.join("admin.pem"))?;
    let (mut of_client, mut of_node) = (Duration::ZERO, [Duration::ZERO; 2]);
    let mut plain = BytesMut::new();
    for _ in 0..HANDSHAKES {
        let begun = Instant::now();
        let mut dialled = client.dial();
        let hello = output(&mut dialled);
        of_client += begun.elapsed();
        let begun = Instant::now();
        let mut accepted = node.accept();
        accepted.open(&hello, &mut plain)?;
        accepted.respond(&mut plain)?;
        let response = output(&mut accepted);
        of_node[0] += begun.elapsed();
        let begun = Instant::now();
        dialled.open(&response, &mut plain)?;
        let finished = output(&mut dialled);
        of_client += begun.elapsed();
        let begun = Instant::now();
        accepted.open(&finished, &mut plain)?;
        of_node[1] += begun.elapsed();
    }
    let micros = |time: Duration| time.as_secs_f64() * 1e6 / f64::from(HANDSHAKES);
    println!(
        "a handshake takes {:.0} µs of the client, {:.0} µs and {:.0} µs of the node",
        micros(of_client),
        micros(of_node[0]),
        micros(of_node[1])
    );
    Ok(())
}

fn output(tls: &mut Tls) -> Vec<u8> {
    let mut cipher = Vec::new();
    tls.seal(b"", &mut cipher);
    cipher
}

/// One of the two compared clusters, with or without TLS.
struct Rival {
    cluster: Cluster,
    file: Option<PathBuf>,
}

impl Rival {
    fn start(files: Option<&Path>) -> Result<Self> {
        let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_kvstore").into(), 3, |node, ports| {
            let mut arguments = list_of_others(node, ports);
            let file = files.map(|files| files.join(format!("node-{}.pem", node + 1)));
            arguments.extend(file.iter().flat_map(|file| ["--tls".to_owned(), file.display().to_string()]));
            arguments
        })?;
        (0..3).try_for_each(|node| cluster.start(node))?;
        let this = Self { cluster, file: files.map(|files| files.join("admin.pem")) };
        this.leader()?;
        Ok(this)
    }

    fn client(&self) -> Command {
        let ports: Vec<String> = (0..3).map(|node| self.cluster.port(node).to_string()).collect();
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        command.args(["--json", "--timeout-ms", "20000", "--port", &ports.join(",")]);
        command.envs(self.file.iter().map(|file| ("KVSTORE_TLS", file)));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn begin(&self, words: &str) -> Result<Child> {
        Ok(self.client().arg("bench").args(words.split(' ')).spawn()?)
    }

    /// Waits until all nodes follow one leader and have caught up, and returns the leader's index.
    fn leader(&self) -> Result<usize> {
        for _ in 0..1_000 {
            let status: Value = serde_json::from_slice(&self.client().arg("status").output()?.stdout)?;
            let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
            let follows = nodes.iter().filter(|node| node["leader"] == status["leader"] && node["lag"] == 0);
            if let Some(leader) = status["leader"].as_u64()
                && follows.count() == 3
            {
                return Ok(usize::try_from(leader)? - 1);
            }
            thread::sleep(Duration::from_millis(10)); // poll, because there is no event to wait for
        }
        anyhow::bail!("the cluster does not become whole")
    }

    /// Kills the leader during a load, and returns the load's summary.
    fn fail_over(&mut self, clients: usize, warm_up: u32) -> Result<Value> {
        let leader = self.leader()?;
        // Limit a single client's rate. At full speed, its longest gap would reflect disk stalls.
        let pace = if clients == 1 { " --rate 500" } else { "" };
        let mut load = self.begin(&format!("--clients {clients}{pace} --seconds {}", warm_up + 1))?;
        // The load prints its heading once all clients are connected.
        load.stderr.as_mut().context("no stderr")?.read_exact(&mut [0])?;
        // Let the load warm up before the kill.
        thread::sleep(Duration::from_secs(warm_up.into()));
        self.cluster.signal(leader, Signal::KILL)?;
        self.cluster.wait_for_exit(leader)?;
        let summary = finish(load)?;
        self.cluster.start(leader)?;
        Ok(summary)
    }
}

fn finish(load: Child) -> Result<Value> {
    let ended = load.wait_with_output()?;
    ensure!(ended.status.success(), "a request failed");
    Ok(serde_json::from_slice(&ended.stdout)?)
}

/// Returns `field` from each one-second interval of a load, except the first `second` intervals.
fn since(second: u32, summary: &Value, field: &str) -> Vec<f64> {
    let intervals = summary["intervals"].as_array().into_iter().flatten();
    let late = intervals.filter(|interval| interval["at_s"].as_f64() > Some(f64::from(second) + 0.5));
    late.filter_map(|interval| interval[field].as_f64()).collect()
}

fn print_row(name: &str, seen: [Vec<f64>; 2]) {
    let [plain, tls] = seen.map(median);
    println!("{name:<44} {plain:>10.1} {tls:>10.1} {:>7.2}", tls / plain);
}

fn median(seen: Vec<f64>) -> f64 {
    quantile(&seen, 0.5)
}
