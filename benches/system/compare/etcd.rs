//! Runs a three-node etcd cluster with default settings, and sends it requests over gRPC.
//!
//! etcd's client libraries use too much CPU for a shared machine, and its benchmark tools run other
//! workloads. The requests therefore go through the small client in [`super::grpc`]. Puts go directly to the
//! leader, so that none is forwarded.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use testkit::load::Ports;

use super::driver::{Measured, Protocol, fill, run};
use super::grpc::{Channel, Received};
use super::protobuf::Message;
use super::version_of;
use super::work::{Op, Work};

const PROGRAM: &str = "etcd";

/// Returns etcd's version, or `None` if `etcd` or `etcdctl` is not installed.
pub(crate) fn version() -> Option<String> {
    version_of(PROGRAM).filter(|_| Command::new("etcdctl").arg("version").output().is_ok())
}

/// Three etcd processes, which are killed on drop.
pub(crate) struct Etcd {
    processes: Vec<Child>,
    ports: Ports,
    /// The index of the leader.
    leader: usize,
    _directory: TempDir,
}

impl Etcd {
    pub(crate) fn start() -> Result<Self> {
        let (ports, directory) = (Ports::claim(6)?, TempDir::with_prefix("kvstore-compare-etcd-")?);
        let mut etcd = Self { processes: Vec::new(), ports, leader: 0, _directory: directory };
        let url = |place: usize| format!("http://127.0.0.1:{}", etcd.ports.number(place));
        let cluster = [0, 1, 2].map(|node| format!("n{node}={}", url(3 + node))).join(",");
        for node in 0..3 {
            let (client, peer) = (url(node), url(3 + node));
            let mut command = Command::new(PROGRAM);
            command.args(["--name", &format!("n{node}"), "--log-level", "error"]);
            command.arg("--data-dir").arg(etcd._directory.path().join(node.to_string()));
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--initial-cluster", &cluster, "--initial-cluster-state", "new"]);
            let command = command.stdout(Stdio::null()).stderr(Stdio::null());
            etcd.processes.push(command.spawn().context(PROGRAM)?);
        }
        etcd.leader = etcd.wait_for_leader()?;
        Ok(etcd)
    }

    /// Returns the nodes' client ports, with the leader first.
    pub(crate) fn ports(&self) -> [u16; 3] {
        [0, 1, 2].map(|offset| self.ports.number((self.leader + offset) % 3))
    }

    pub(super) fn run(&self, work: Work, time: Duration) -> Result<Measured> {
        let ports = self.ports();
        let leader = &ports[..1];
        if work.op != Op::Put {
            fill(leader, Unary::default)?;
        }
        let asked = if work.op == Op::Put { leader } else { &ports[..] };
        run(asked, work, time, Unary::default)
    }

    fn wait_for_leader(&self) -> Result<usize> {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            if let Ok(Some(leader)) = self.find_leader() {
                return Ok(leader);
            }
            ensure!(Instant::now() < deadline, "{PROGRAM} has no leader that all three know");
            // Poll; this wait is not part of any measurement.
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn find_leader(&self) -> Result<Option<usize>> {
        let endpoints = [0, 1, 2].map(|node| format!("127.0.0.1:{}", self.ports.number(node)));
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", &endpoints.join(",")]);
        let output = command.args(["endpoint", "status", "-w", "json"]).output().context("etcdctl")?;
        let views: Vec<Value> = serde_json::from_slice(&output.stdout)?;
        let leads = |view: &Value| view["Status"]["leader"] == view["Status"]["header"]["member_id"];
        let agree = views.len() == 3
            && views.iter().all(|view| {
                view["Status"]["leader"].is_u64() && view["Status"]["leader"] == views[0]["Status"]["leader"]
            });
        let leader = views.iter().find(|view| leads(view)).filter(|_| agree);
        Ok(leader.and_then(|view| endpoints.iter().position(|endpoint| view["Endpoint"] == **endpoint)))
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Puts and gets as unary gRPC calls.
#[derive(Default)]
struct Unary {
    channel: Channel,
}

impl Protocol for Unary {
    fn greet(&mut self, out: &mut Vec<u8>) {
        self.channel.greet(out);
    }

    fn ask(&mut self, number: u64, op: Op, key: &[u8], value: &[u8], out: &mut Vec<u8>) {
        let request = Message::default().bytes(1, key);
        let (path, request) = match op {
            Op::Put => ("/etcdserverpb.KV/Put", request.bytes(2, value)),
            // Field 7, `serializable`, reads from the node's local state.
            Op::StaleGet => ("/etcdserverpb.KV/Range", request.number(7, 1)),
            Op::Get => ("/etcdserverpb.KV/Range", request),
        };
        self.channel.call(number, path, request.as_ref(), out);
    }

    fn take(&mut self, input: &[u8], out: &mut Vec<u8>, done: &mut Vec<u64>) -> Result<usize> {
        self.channel.take(input, out, |call, received| {
            if matches!(received, Received::End) {
                done.push(call);
            }
        })
    }
}
