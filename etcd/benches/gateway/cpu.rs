//! The servers' CPU time for a call, for a watch event, and for an idle second.
//!
//! Go's client needs more CPU time than either server, so h2load sends the calls. It is in Debian's
//! `nghttp2-client`. It ignores gRPC's status, so the server's metrics must confirm that each call
//! has succeeded. Two further rows show what is possible: kvstore's own protocol on the same port,
//! and nghttpd from `nghttp2-server`, which only serves a small file.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kvstore_etcd_api::{PutRequest, RangeRequest, Rpc, WatchCreateRequest, WatchRequest};
use kvstore_local_cluster::free_ports;
use kvstore_testkit::setup::{ChildGuard, eventually};
use rustix::process::Pid;
use tempfile::TempDir;

use super::Plan;
use super::go::VALUE_BYTES;
use crate::etcd::{Etcd, Program};
use crate::hosts::Hosts;
use crate::table::Row;

/// The connections of a load of small calls, and the calls in flight on each.
const SMALL_CALLS: [usize; 2] = [16, 64];
/// The same for large values.
const LARGE_CALLS: [usize; 2] = [4, 1];
const LARGE_VALUE_BYTES: usize = 1_000_000;
/// The number of connections that the watchers share. Each has one stream.
const WATCH_CONNECTIONS: usize = 10;

/// The value of `--gateway-loops` in the second cluster of `kv_etcd`. The first has the default.
const LOOPS: usize = 4;

/// What the servers do in one measurement. All calls go to the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    Idle,
    Put,
    Get,
    NativeGet,
    Event,
    /// An event to watchers whose ranges differ, so that they cannot share it.
    UnsharedEvent,
    LargePut,
    LargeGet,
}

impl Load {
    /// All loads, in the order in which they run. Each get follows the put of its key.
    const ALL: [Self; 8] = [
        Self::Idle,
        Self::Put,
        Self::Get,
        Self::NativeGet,
        Self::Event,
        Self::UnsharedEvent,
        Self::LargePut,
        Self::LargeGet,
    ];

    /// Returns the name of one unit of the load, and how many units a round has in a full and in a
    /// quick run.
    fn unit(self) -> (&'static str, usize, usize) {
        match self {
            Self::Idle => ("idle second", 4, 1),
            Self::Put => ("put", 40_000, 1_024),
            Self::Get => ("get", 60_000, 1_024),
            Self::NativeGet => ("get in kvstore's protocol", 400_000, 1_024),
            Self::Event => ("event to 10,000 watchers", 10, 1),
            Self::UnsharedEvent => ("event to 10,000 different ranges", 10, 1),
            Self::LargePut => ("put of 1 MB", 60, 4),
            Self::LargeGet => ("get of 1 MB", 400, 4),
        }
    }
}

/// The elapsed time and the CPU time that `units` calls or events have taken, in seconds.
#[derive(Default)]
struct Cost {
    units: usize,
    elapsed: f64,
    /// The CPU time of each thread, by the index of its process and its id.
    threads: BTreeMap<(usize, String), f64>,
}

impl Cost {
    /// Adds the cost of `work`, which has this many `units`. The leader must be first in
    /// `processes`.
    fn add(
        &mut self,
        processes: &[Pid],
        units: usize,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let before = thread_seconds(processes)?;
        let began = Instant::now();
        work()?;
        self.elapsed += began.elapsed().as_secs_f64();
        self.units += units;
        for (thread, seconds) in thread_seconds(processes)? {
            let used = seconds - before.get(&thread).unwrap_or(&0.0);
            *self.threads.entry(thread).or_default() += used;
        }
        Ok(())
    }

    /// Returns the microseconds for one unit: of all processes, of the leader, and of the leader's
    /// busiest thread.
    fn micros(&self) -> [f64; 3] {
        let leader = || self.threads.iter().filter(|((process, _), _)| *process == 0);
        let busiest = leader().map(|(_, seconds)| *seconds).fold(0.0, f64::max);
        [self.threads.values().sum(), leader().map(|(_, seconds)| seconds).sum(), busiest]
            .map(|seconds: f64| seconds * 1e6 / self.units as f64)
    }

    fn row(&self, what: String) -> Row {
        let [all, leader, busiest] = self.micros();
        let rate = self.units as f64 / self.elapsed;
        let rest = format!(
            "us in total, {leader:.1} us on the leader, {busiest:.1} us on its busiest thread, \
             {rate:.0} per second"
        );
        Row::new(what, all, 1, &rest)
    }

    fn ratio_row(&self, name: &str, etcd: &Self) -> Row {
        let [all, leader, busiest] = self.micros();
        let [etcd_all, etcd_leader, _] = etcd.micros();
        let rest = format!(
            "times in total, {:.2} on the leader, {:.2} for our busiest thread against etcd's \
             leader",
            leader / etcd_leader,
            busiest / etcd_leader
        );
        Row::new(format!("  {name} / etcd"), all / etcd_all, 2, &rest)
    }
}

/// Returns the CPU time that each thread of `processes` has used, in seconds. The times of whole
/// processes have a resolution of 10 ms, which is too coarse for an idle cluster.
fn thread_seconds(processes: &[Pid]) -> Result<BTreeMap<(usize, String), f64>> {
    let mut threads = BTreeMap::new();
    for (index, process) in processes.iter().enumerate() {
        for thread in fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero()))? {
            let thread = thread?;
            // The thread may have exited since it was listed.
            let Ok(stat) = fs::read_to_string(thread.path().join("schedstat")) else { continue };
            let nanos: f64 = stat.split(' ').next().unwrap_or_default().parse()?;
            threads.insert((index, thread.file_name().to_string_lossy().into()), nanos / 1e9);
        }
    }
    Ok(threads)
}

/// Runs every load on `kv_etcd` and on etcd, in alternating rounds.
pub(super) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let directory = TempDir::with_prefix("kvstore-cpu-")?;
    let mut names = vec!["kv_etcd".to_owned(), format!("kv_etcd, {LOOPS} loops")];
    let options = vec![format!("--gateway-loops={LOOPS}")];
    let with_loops = Etcd::new(Program::KvEtcd, Hosts::default(), options)?.started()?;
    let mut clusters = vec![Etcd::start(Program::KvEtcd)?, with_loops];
    if plan.etcd_version.is_some() {
        names.push("etcd".to_owned());
        clusters.push(Etcd::start(Program::Etcd)?);
    }
    let rounds = plan.size(usize::from(plan.options.rounds), 1);
    let mut rows = Vec::new();
    for load in Load::ALL {
        let (name, full, quick) = load.unit();
        println!("  {name}");
        let sides = if load == Load::NativeGet { 1 } else { clusters.len() };
        let mut costs: Vec<Cost> = (0..sides).map(|_| Cost::default()).collect();
        for round in 0..rounds {
            for side in (0..sides).map(|offset| (round + offset) % sides) {
                let leader = clusters[side].settle()?;
                let mut processes = clusters[side].pids();
                processes.swap(0, leader);
                let round = Round {
                    cluster: &clusters[side],
                    leader,
                    processes,
                    units: plan.size(full, quick),
                    directory: directory.path(),
                };
                round.run(load, plan, &mut costs[side])?;
            }
        }
        rows.extend(
            names.iter().zip(&costs).map(|(side, cost)| cost.row(format!("{name}: {side}"))),
        );
        if let [default, with_loops, etcd] = &costs[..] {
            rows.extend([
                default.ratio_row(&names[0], etcd),
                with_loops.ratio_row(&names[1], etcd),
            ]);
        }
    }
    let floor = serve_file(directory.path(), plan.size(200_000, 1_024))?;
    rows.push(floor.row("small file: nghttpd".to_owned()));
    Ok(rows)
}

/// One round of a load on one cluster.
struct Round<'a> {
    cluster: &'a Etcd,
    leader: usize,
    /// The members, with the leader first.
    processes: Vec<Pid>,
    units: usize,
    /// A place for the bodies of requests.
    directory: &'a Path,
}

impl Round<'_> {
    fn run(&self, load: Load, plan: &Plan, cost: &mut Cost) -> Result<()> {
        let get = |key: &'static str| RangeRequest { key: key.into(), ..RangeRequest::default() };
        match load {
            Load::Idle => cost.add(&self.processes, self.units, || {
                thread::sleep(Duration::from_secs(self.units as u64));
                Ok(())
            }),
            Load::Put => self.call(&put("small", VALUE_BYTES), SMALL_CALLS, cost),
            Load::Get => self.call(&get("small"), SMALL_CALLS, cost),
            Load::NativeGet => self.get_natively(cost),
            Load::Event | Load::UnsharedEvent => {
                self.send_events(load, plan.size(10_000, 100), cost)
            }
            Load::LargePut => self.call(&put("large", LARGE_VALUE_BYTES), LARGE_CALLS, cost),
            Load::LargeGet => self.call(&get("large"), LARGE_CALLS, cost),
        }
    }

    /// Sends `request` repeatedly with h2load, and checks that every call succeeds.
    fn call<R: Rpc>(&self, request: &R, in_flight: [usize; 2], cost: &mut Cost) -> Result<()> {
        let message = request.encode_to_vec();
        let length = u32::try_from(message.len())?.to_be_bytes();
        let body = self.directory.join("request");
        fs::write(&body, [&[0][..], &length, &message].concat())?;
        let port = self.cluster.port(self.leader);
        let path = R::METHOD.grpc_path();
        let mut command = h2load(port, path, in_flight, self.units);
        command
            .args(["-H", "content-type: application/grpc", "-H", "te: trailers", "-d"])
            .arg(body);
        let before = successful_calls(port, path)?;
        cost.add(&self.processes, self.units, || run(command).map(drop))?;
        let count = successful_calls(port, path)? - before;
        ensure!(count == self.units, "{count} of {} calls of {path} succeeded", self.units);
        Ok(())
    }

    fn get_natively(&self, cost: &mut Cost) -> Result<()> {
        let port = self.cluster.port(self.leader);
        let bench = |words: String| {
            let mut command = Command::new(kvstore_testkit::binary("kv_client"));
            command.args(format!("--port {port} bench --keys 1 {words}").split(' '));
            run(command).map(drop)
        };
        bench("--op put --count 1 --keep".to_owned())?;
        let [clients, pipeline] = SMALL_CALLS;
        let count = self.units;
        let words = format!("--op get --clients {clients} --pipeline {pipeline} --count {count}");
        cost.add(&self.processes, count, || bench(words))
    }

    /// Creates watchers of one prefix, or of ranges that all contain it. Then measures puts, each
    /// of which all watchers must receive before the next.
    fn send_events(&self, load: Load, watchers: usize, cost: &mut Cost) -> Result<()> {
        let connect = || self.cluster.connect(self.leader).context("cannot connect to the leader");
        let mut creates = (0..).map(|number| {
            let suffix = if load == Load::Event { String::new() } else { format!("/{number}") };
            let create = WatchCreateRequest {
                key: "watched/".into(),
                range_end: format!("watched0{suffix}").into(),
                ..WatchCreateRequest::default()
            };
            WatchRequest { create_request: Some(create), ..WatchRequest::default() }
        });
        let per_stream = watchers / WATCH_CONNECTIONS;
        let mut streams = Vec::new();
        for _ in 0..WATCH_CONNECTIONS {
            let mut client = connect()?;
            let mut stream = client.open()?;
            creates.by_ref().take(per_stream).try_for_each(|it| client.send(&mut stream, &it))?;
            for _ in 0..per_stream {
                let response = client.receive(&mut stream)?.context("a watch stream has ended")?;
                ensure!(response.created && !response.canceled, "{response:?}");
            }
            streams.push((client, stream));
        }
        let mut writer = connect()?;
        cost.add(&self.processes, self.units, || {
            for _ in 0..self.units {
                writer.call(&put("watched/key", VALUE_BYTES))?;
                for (client, stream) in &mut streams {
                    for _ in 0..per_stream {
                        let response =
                            client.receive(stream)?.context("a watch stream has ended")?;
                        ensure!(response.events.len() == 1, "{response:?}");
                    }
                }
            }
            Ok(())
        })
    }
}

fn put(key: &'static str, value_bytes: usize) -> PutRequest {
    PutRequest { key: key.into(), value: vec![b'v'; value_bytes].into(), ..PutRequest::default() }
}

/// Measures `count` requests for a small file that nghttpd serves from `directory`.
fn serve_file(directory: &Path, count: usize) -> Result<Cost> {
    fs::write(directory.join("file"), [b'v'; VALUE_BYTES])?;
    let ports = free_ports(1)?;
    let port = ports[0].number();
    let mut command = Command::new("nghttpd");
    // Debian installs it in a directory that only root has in its search path.
    command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH")?));
    command.args(["--no-tls", "--address=127.0.0.1", "-d"]).arg(directory).arg(port.to_string());
    let server = command.spawn().context("cannot start nghttpd; install nghttp2-server")?;
    let server = ChildGuard(server);
    eventually("nghttpd listens", || TcpStream::connect(("127.0.0.1", port)).ok())?;
    let mut cost = Cost::default();
    cost.add(&[Pid::from_child(&server.0)], count, || {
        let report = run(h2load(port, "/file", SMALL_CALLS, count))?;
        ensure!(report.contains(&format!(" {count} 2xx")), "requests have failed: {report}");
        Ok(())
    })?;
    Ok(cost)
}

/// Returns the command that sends `count` requests for `path`.
fn h2load(port: u16, path: &str, [connections, calls]: [usize; 2], count: usize) -> Command {
    let mut command = Command::new("h2load");
    let words = format!("-c {connections} -m {calls} -n {count} http://127.0.0.1:{port}{path}");
    command.args(words.split(' '));
    command
}

/// Runs a program that must succeed, and returns its standard output.
fn run(mut command: Command) -> Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().context(format!("cannot run {name}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name} failed with {}: {errors}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns how many calls of the gRPC `path` have succeeded, by the metrics of the server at
/// `port`.
fn successful_calls(port: u16, path: &str) -> Result<usize> {
    let mut socket = TcpStream::connect(("127.0.0.1", port))?;
    socket.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
    let mut page = String::new();
    socket.read_to_string(&mut page)?;
    let method = path.rsplit('/').next().unwrap_or_default();
    let series = format!(r#"grpc_server_handled_total{{grpc_code="OK",grpc_method="{method}","#);
    let sample = page.lines().find(|line| line.starts_with(&series)).context(series)?;
    // Go prints a large count with an exponent.
    Ok(sample.rsplit(' ').next().unwrap_or_default().parse::<f64>()? as usize)
}
