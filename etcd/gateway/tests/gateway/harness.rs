//! Starts gateways and etcd clusters for the tests, and injects failures into a cluster.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{RangeRequest, Status};
use kvstore_etcd_testkit::grpc_client::{GrpcClient, TlsFiles};
use kvstore_local_cluster::{Cluster, Port, TIMEOUT, free_ports};
use kvstore_protocol::client::RoleName;
use kvstore_testkit::setup::{self, ChildGuard, eventually};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// The path of the `kv_gateway` binary.
pub(crate) const GATEWAY: &str = env!("CARGO_BIN_EXE_kv_gateway");
/// The memory from which the limits of every gateway in these tests follow, on any machine.
pub(crate) const MEMORY_BYTES: u64 = 6 << 30;

/// A `kv_gateway` process, which is killed on drop.
pub(crate) struct Gateway {
    process: ChildGuard,
    port: Port,
    log: Mutex<mpsc::Receiver<String>>,
}

impl Gateway {
    /// Starts a gateway for all nodes of `cluster`, and waits until it listens.
    pub(crate) fn start(cluster: &Cluster) -> Result<Self> {
        Self::start_with(cluster, &[])
    }

    /// Like [`start`](Self::start), but with more command-line options.
    pub(crate) fn start_with(cluster: &Cluster, options: &[&str]) -> Result<Self> {
        Self::start_with_limit(cluster, options, None)
    }

    /// Like [`start_with`](Self::start_with), but can lower the limit on open files.
    pub(crate) fn start_with_limit(
        cluster: &Cluster,
        options: &[&str],
        open_files: Option<u32>,
    ) -> Result<Self> {
        Self::start_on(free_ports(1)?.remove(0), &endpoints(cluster), options, open_files)
    }

    /// Like [`start`](Self::start), for the nodes at these `HOST:PORT` addresses.
    pub(crate) fn start_for(endpoints: &[String]) -> Result<Self> {
        Self::start_on(free_ports(1)?.remove(0), endpoints, &[], None)
    }

    /// Stops the gateway with `signal`, and starts one without options on the same port.
    pub(crate) fn restart(mut self, cluster: &Cluster, signal: Signal) -> Result<Self> {
        kill_process(self.pid(), signal)?;
        self.wait_for_exit()?;
        Self::start_on(self.port, &endpoints(cluster), &[], None)
    }

    fn start_on(
        port: Port,
        endpoints: &[String],
        options: &[&str],
        open_files: Option<u32>,
    ) -> Result<Self> {
        // Only a gateway that serves other machines needs `--insecure`.
        let host = if options.contains(&"--insecure") { "0.0.0.0" } else { "127.0.0.1" };
        let address = format!("{host}:{}", port.number());
        let mut command = Command::new(GATEWAY);
        if let Some(limit) = open_files {
            command = Command::new("sh");
            command.args(["-c", &format!("ulimit -n {limit}; exec \"$@\""), "sh", GATEWAY]);
        }
        command.args(["--endpoints", &endpoints.join(","), "--listen", &address]).args(options);
        command.args(["--max-memory-bytes", &MEMORY_BYTES.to_string()]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = ChildGuard(command.spawn().context("cannot start the gateway")?);

        // The test harness captures `eprintln!`, and shows the gateway's log only if the test
        // fails.
        let errors = BufReader::new(process.0.stderr.take().context("no stderr")?);
        let (sender, log) = mpsc::channel();
        thread::spawn(move || {
            for line in errors.lines().map_while(Result::ok) {
                eprintln!("gateway: {line}");
                _ = sender.send(line);
            }
        });
        let output = BufReader::new(process.0.stdout.take().context("no stdout")?);
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        let line =
            lines.recv_timeout(TIMEOUT).context("the gateway did not print its ready line")?;
        ensure!(
            line == format!("kv_gateway: listening on {address}"),
            "unexpected ready line: {line}"
        );
        Ok(Self { process, port, log: Mutex::new(log) })
    }

    pub(crate) fn port(&self) -> u16 {
        self.port.number()
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port())
    }

    /// Opens a new connection.
    pub(crate) fn client(&self) -> Result<GrpcClient> {
        GrpcClient::connect(&self.url(), None)
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.process.0)
    }

    /// Returns the most memory that the gateway has used so far.
    #[cfg(target_os = "linux")]
    pub(crate) fn peak_mib(&self) -> Result<u64> {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.pid().as_raw_nonzero()))?;
        let line =
            status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
        Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? >> 10)
    }

    /// Consumes the log up to the first line that contains `text`, and returns those lines.
    pub(crate) fn wait_for_log(&mut self, text: &str) -> Result<String> {
        let log = self.log.get_mut().expect("it is never locked");
        let mut lines = String::new();
        let start = Instant::now();
        while !lines.contains(text) {
            let line = log.recv_timeout(TIMEOUT.saturating_sub(start.elapsed()));
            lines += &line
                .with_context(|| format!("the gateway did not log {text:?}, but:\n{lines}"))?;
            lines.push('\n');
        }
        Ok(lines)
    }

    /// Waits for the process to exit, and returns its exit status.
    pub(crate) fn wait_for_exit(&mut self) -> Result<ExitStatus> {
        eventually("the gateway's exit", || self.process.0.try_wait().ok().flatten())
    }
}

pub(crate) fn endpoints(cluster: &Cluster) -> Vec<String> {
    nodes(cluster).map(|node| cluster.endpoint(node)).collect()
}

/// Returns the indexes of the nodes that have been started at least once.
fn nodes(cluster: &Cluster) -> impl Iterator<Item = usize> {
    (0..).take_while(|node| cluster.data(*node).exists())
}

/// An etcd cluster, which is killed on drop. Check [`kvstore_testkit::require_etcd`] before
/// starting one.
pub(crate) struct Etcd {
    members: Vec<ChildGuard>,
    /// The client ports of all members, followed by their peer ports.
    ports: Vec<Port>,
    /// The program, and the options that all members share.
    command: Vec<String>,
    /// How to connect, if the members serve their clients over TLS.
    tls: Option<TlsFiles>,
    directory: TempDir,
}

impl Etcd {
    /// Starts `members` members, and waits until each serves linearizable reads.
    pub(crate) fn start(members: usize) -> Result<Self> {
        Self::start_with(members, &[], None)
    }

    /// Like [`start`](Self::start), but with more command-line options. If they enable TLS, `tls`
    /// must have a client's files.
    pub(crate) fn start_with(
        members: usize,
        options: &[&str],
        tls: Option<TlsFiles>,
    ) -> Result<Self> {
        Self::start_program("etcd", members, options, tls)
    }

    /// Like [`start_with`](Self::start_with), but runs `program` instead of `etcd`.
    pub(crate) fn start_program(
        program: &str,
        members: usize,
        options: &[&str],
        tls: Option<TlsFiles>,
    ) -> Result<Self> {
        // A sync costs nothing in memory.
        let prefix = "kvstore-etcd-";
        let directory = TempDir::with_prefix_in(prefix, "/dev/shm")
            .or_else(|_| TempDir::with_prefix(prefix))?;
        let ports = free_ports(2 * members)?;
        let command = [&[program], options].concat().into_iter().map(str::to_owned).collect();
        let mut etcd = Self { members: Vec::new(), ports, command, tls, directory };
        etcd.members = (0..members).map(|member| etcd.spawn(member)).collect::<Result<_>>()?;
        (0..members).try_for_each(|member| etcd.wait_for(member))?;
        Ok(etcd)
    }

    fn spawn(&self, member: usize) -> Result<ChildGuard> {
        let client = self.url(member);
        let peer = self.peer_url(member);
        let mut command = Command::new(&self.command[0]);
        command.args([
            "--name",
            &format!("m{member}"),
            "--initial-cluster",
            &self.initial_cluster(),
        ]);
        command.arg("--data-dir").arg(self.data(member));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        kvstore_etcd_testkit::use_several_loops(command.args(&self.command[1..]))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Ok(ChildGuard(command.spawn().context("cannot start etcd")?))
    }

    /// Waits until a member serves linearizable reads, or rejects them for lack of a user.
    fn wait_for(&self, member: usize) -> Result<()> {
        let read = RangeRequest { key: "ready".into(), ..RangeRequest::default() };
        eventually("an etcd member that serves reads", || {
            let result =
                GrpcClient::connect(&self.url(member), self.tls.as_ref()).ok()?.call(&read);
            (result.is_ok() || result == Err(Status::USER_EMPTY)).then_some(())
        })
    }

    /// Stops all members with SIGTERM, and waits until they have exited.
    pub(crate) fn stop(&mut self) -> Result<()> {
        for member in &self.members {
            kill_process(Pid::from_child(&member.0), Signal::TERM)?;
        }
        for member in &mut self.members {
            eventually("a member's exit", || member.0.try_wait().ok().flatten())?;
        }
        Ok(())
    }

    /// Starts `program` with the options of each stopped member, and does not wait for it.
    pub(crate) fn start_as(&mut self, program: impl AsRef<Path>) -> Result<()> {
        self.command[0] = program.as_ref().display().to_string();
        self.members =
            (0..self.members.len()).map(|member| self.spawn(member)).collect::<Result<_>>()?;
        Ok(())
    }

    /// Returns the data directory of the member with this index.
    pub(crate) fn data(&self, member: usize) -> PathBuf {
        self.directory.path().join(member.to_string())
    }

    /// Returns the peer URL of the member with this index.
    pub(crate) fn peer_url(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[self.ports.len() / 2 + member].number())
    }

    /// Returns the value of `--initial-cluster`.
    pub(crate) fn initial_cluster(&self) -> String {
        let peers =
            (0..self.ports.len() / 2).map(|member| format!("m{member}={}", self.peer_url(member)));
        Vec::from_iter(peers).join(",")
    }

    /// Returns the client port of the member with this index.
    pub(crate) fn port(&self, member: usize) -> u16 {
        self.ports[member].number()
    }

    /// Returns the client URL of the member with this index.
    pub(crate) fn url(&self, member: usize) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.port(member))
    }

    /// Opens a new connection to the first member.
    pub(crate) fn client(&self) -> Result<GrpcClient> {
        GrpcClient::connect(&self.url(0), self.tls.as_ref())
    }
}

/// Kills the leader, and restarts it once another node leads. Returns when it has caught up.
pub(crate) fn kill_leader(cluster: &mut Cluster) -> Result<()> {
    let leader = find_leader(cluster, None)?;
    cluster.signal(leader, Signal::KILL)?;
    cluster.wait_for_exit(leader)?;
    if nodes(cluster).count() > 1 {
        find_leader(cluster, Some(leader))?;
    }
    cluster.start(leader)?;
    wait_until_caught_up(cluster, leader)
}

/// Suspends the leader, and resumes it once another node leads. Returns when it has caught up.
pub(crate) fn freeze_leader(cluster: &mut Cluster) -> Result<()> {
    let leader = find_leader(cluster, None)?;
    setup::stop(cluster, leader)?;
    find_leader(cluster, Some(leader))?;
    cluster.signal(leader, Signal::CONT)?;
    wait_until_caught_up(cluster, leader)
}

/// Waits until a node other than `except` leads, and returns the one with the newest term.
fn find_leader(cluster: &Cluster, except: Option<usize>) -> Result<usize> {
    eventually("a leader", || {
        let running =
            nodes(cluster).filter(|node| Some(*node) != except && cluster.pid(*node).is_ok());
        let statuses = running.filter_map(|node| Some((node, cluster.status(node).ok()?)));
        let leaders = statuses.filter(|(_, status)| status.role == RoleName::Leader);
        leaders.max_by_key(|(_, status)| status.term).map(|(node, _)| node)
    })
}

/// Waits until `node` has applied what is committed now. Unlike [`Cluster::wait_until_whole`], this
/// also returns while clients keep writing.
fn wait_until_caught_up(cluster: &Cluster, node: usize) -> Result<()> {
    let target = cluster.status(find_leader(cluster, None)?)?;
    eventually("a node that has caught up", || {
        let status = cluster.status(node).ok()?;
        (status.leader.is_some() && status.term >= target.term && status.applied >= target.commit)
            .then_some(())
    })
}

#[test]
fn the_node_binary_has_been_built() {
    // This panics, with a hint, if the binary is missing.
    setup::program();
}
