//! Runs a cluster of real node processes on free local ports, in a temporary directory, and
//! collects their logs.
//!
//! Used by `kvstore demo`, and by the tests and benchmarks that run real processes.
//!
//! [`Cluster`] starts and signals the nodes. [`proxy`] intercepts their messages, [`cleanup`]
//! removes them if their parent is killed, and [`stall_detector`] notices when the machine pauses.
//!
//! This crate is not a stable API.

// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod cleanup;
mod clients;
pub mod proxy;
pub mod stall_detector;

use std::io::{self, BufRead, BufReader};
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context, Result, bail, ensure};
use kvstore_core::types::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

/// The timeout for every wait on the cluster. It is generous enough for very slow machines.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The name prefix of each cluster's temporary directory.
pub const DIRECTORY_PREFIX: &str = "kvstore-demo-";

/// One line of a node's log output.
#[derive(Clone, Debug)]
pub struct LogLine {
    /// The index of the node, counted from 0.
    pub node: usize,
    /// When the line was read.
    pub at: Instant,
    /// The line, without its newline.
    pub text: String,
}

/// A reserved TCP port. The reservation is the UDP port with the same number, which only one
/// process of any user can bind at a time and which the kernel releases when that process exits. It
/// only excludes processes that reserve ports in the same way.
pub struct Port {
    number: u16,
    _claim: UdpSocket,
}

/// A node's port and arguments, and its process while it is running.
struct Node {
    port: Port,
    arguments: Vec<String>,
    child: Option<Child>,
}

/// A local cluster of node processes. Dropping it kills them and removes their directory.
pub struct Cluster {
    program: PathBuf,
    nodes: Vec<Node>,
    directory: TempDir,
    lines: Receiver<LogLine>,
    reports: Sender<LogLine>,
    /// All lines received so far, so that a caller can find a line that was logged before it
    /// started to wait.
    log: Vec<LogLine>,
}

impl Cluster {
    /// Prepares a cluster of `nodes` nodes without starting them. `arguments` receives a node's
    /// index and all ports, and returns that node's options other than its id, port and directory,
    /// such as `--peers`.
    pub fn new(
        program: PathBuf,
        nodes: usize,
        arguments: impl Fn(usize, &[u16]) -> Vec<String>,
    ) -> Result<Self> {
        let ports = free_ports(nodes)?;
        let numbers: Vec<u16> = ports.iter().map(Port::number).collect();
        let node = |(node, port)| Node { port, arguments: arguments(node, &numbers), child: None };
        let nodes = ports.into_iter().enumerate().map(node).collect();
        let directory = TempDir::with_prefix(DIRECTORY_PREFIX)
            .context("cannot create a temporary directory: set TMPDIR to a writable location")?;
        let (reports, lines) = mpsc::channel();
        Ok(Self { program, nodes, directory, lines, reports, log: Vec::new() })
    }

    /// Returns a node's port.
    pub fn port(&self, node: usize) -> u16 {
        self.nodes[node].port.number()
    }

    /// Returns a node's address as `host:port`.
    pub fn endpoint(&self, node: usize) -> String {
        self.nodes[node].port.address()
    }

    /// Returns the temporary directory that contains all data directories.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns a node's data directory.
    pub fn data(&self, node: usize) -> PathBuf {
        self.directory().join(format!("node-{}", node + 1))
    }

    /// Builds the command that starts a node.
    pub fn command(&self, node: usize) -> Command {
        let Node { port, arguments, .. } = &self.nodes[node];
        let mut command = Command::new(&self.program);
        command
            .args(["--id", &(node + 1).to_string(), "--port", &port.number().to_string()])
            .args(arguments)
            .arg("--data-dir")
            .arg(self.data(node))
            .env("RUST_LOG", "info");
        // Remove the `KVSTORE*` variables. They are meant for the user's real node, and could point
        // this one at a real cluster.
        for (name, _) in env::vars_os() {
            if name.to_ascii_uppercase().as_encoded_bytes().starts_with(b"KVSTORE") {
                command.env_remove(name);
            }
        }
        command
    }

    /// Starts a node and waits until it logs that it is listening. Fails if the node exits first.
    pub fn start(&mut self, node: usize) -> Result<()> {
        self.start_as(node, self.command(node))
    }

    /// Starts a node with a custom command, and waits until the node logs that it is listening.
    pub fn start_as(&mut self, node: usize, mut command: Command) -> Result<()> {
        let since = Instant::now();
        let (output, input) = io::pipe()?;
        command.stdin(Stdio::null()).stdout(input.try_clone()?).stderr(input);
        let process = command.spawn().context("cannot start a node")?;
        // Drop `command`, because it holds the writing end of the pipe and would keep the reader
        // from seeing the end of the output.
        drop(command);
        let end = format!("(process {} exited)", process.id());
        self.nodes[node].child = Some(process);
        let lines = BufReader::new(output).lines().map_while(Result::ok).chain([end.clone()]);
        let reports = self.reports.clone();
        thread::spawn(move || {
            for text in lines {
                // Sending fails once the cluster has been dropped, which also kills the node.
                _ = reports.send(LogLine { node, at: Instant::now(), text });
            }
        });
        let line =
            self.wait_for_line(node, since, |line| line.contains("listening on") || line == end)?;
        if line.text == end {
            let lines = self.lines_since(since, |text| text != end);
            let last = lines.iter().rfind(|line| line.node == node);
            bail!(
                "node {} did not start: {}",
                node + 1,
                last.map_or("it logged nothing", |line| &line.text)
            );
        }
        Ok(())
    }

    /// Waits for a log line from `node` that matches `wanted` and was read at or after `since`.
    pub fn wait_for_line(
        &mut self,
        node: usize,
        since: Instant,
        wanted: impl Fn(&str) -> bool,
    ) -> Result<LogLine> {
        self.wait_for(since, |line| line.node == node && wanted(&line.text))
            .with_context(|| format!("while waiting for node {}", node + 1))
    }

    /// Waits for a log line from any node that matches `wanted` and was read at or after `since`.
    pub fn wait_for(
        &mut self,
        since: Instant,
        wanted: impl Fn(&LogLine) -> bool,
    ) -> Result<LogLine> {
        let is_it = |line: &LogLine| line.at >= since && wanted(line);
        if let Some(line) = self.log.iter().find(|line| is_it(line)) {
            return Ok(line.clone());
        }
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let Ok(line) =
                self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now()))
            else {
                bail!(
                    "the expected log line did not appear within {TIMEOUT:?}{}",
                    self.last_lines()
                );
            };
            self.log.push(line.clone());
            if is_it(&line) {
                return Ok(line);
            }
        }
    }

    /// Returns the log lines that match `wanted` and were read at or after `since`, without
    /// waiting.
    pub fn lines_since(&mut self, since: Instant, wanted: impl Fn(&str) -> bool) -> Vec<LogLine> {
        self.log.extend(self.lines.try_iter());
        self.log.iter().filter(|line| line.at >= since && wanted(&line.text)).cloned().collect()
    }

    /// Formats each node's last log lines for an error message.
    fn last_lines(&self) -> String {
        let unread: Vec<LogLine> = self.lines.try_iter().collect();
        let of_node = |node: usize| {
            let lines = self.log.iter().chain(&unread).filter(|line| line.node == node);
            let lines: Vec<&str> = lines.map(|line| line.text.as_str()).collect();
            format!("\nnode {}:\n{}", node + 1, lines[lines.len().saturating_sub(8)..].join("\n"))
        };
        (0..self.nodes.len()).map(of_node).collect()
    }

    /// Returns a node's process id. Fails if the node is not running.
    pub fn pid(&self, node: usize) -> Result<Pid> {
        self.nodes[node].child.as_ref().map(Pid::from_child).context("the node is not running")
    }

    /// Sends a signal to a node's process.
    pub fn signal(&self, node: usize, signal: Signal) -> Result<()> {
        kill_process(self.pid(node)?, signal)
            .with_context(|| format!("cannot signal node {}", node + 1))
    }

    /// Waits for a node's process to exit, and returns its exit status.
    pub fn wait_for_exit(&mut self, node: usize) -> Result<ExitStatus> {
        let child = self.nodes[node].child.as_mut().context("the node is not running")?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = child.try_wait()? {
                self.nodes[node].child = None;
                return Ok(status);
            }
            ensure!(
                Instant::now() < deadline,
                "node {} is still running after {TIMEOUT:?}",
                node + 1
            );
            // Poll, because no portable call waits for a process with a timeout.
            thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().filter_map(|node| node.child.as_mut()) {
            // SIGKILL also works on a stopped process. Ignore errors: the process may have exited
            // already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Port {
    /// Returns the TCP port number.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Returns the address as `host:port`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }

    /// Reserves a port. Fails if it is already reserved or in use.
    fn claim(number: u16) -> io::Result<Self> {
        let address = SocketAddr::from(([127, 0, 0, 1], number));
        let claim = UdpSocket::bind(address)?;
        // Test the port by binding a socket, but do not listen on it. A child process that another
        // thread is spawning holds a duplicate of the socket until it calls `exec`, and a listening
        // duplicate would prevent the node from binding the port.
        let probe = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        probe.set_reuse_address(true)?;
        probe.bind(&address.into())?;
        Ok(Self { number, _claim: claim })
    }
}

/// Converts a node id, which starts at 1, to an index, which starts at 0.
pub fn place_of(id: NodeId) -> Result<usize> {
    Ok(usize::try_from(id.0.checked_sub(1).context("node ids start at 1")?)?)
}

/// Returns a node's `--peers` argument with the other nodes' ports, or nothing for a single node.
pub fn list_of_others(node: usize, ports: &[u16]) -> Vec<String> {
    let others = ports.iter().enumerate().filter(|(other, _)| *other != node);
    let list = others.map(|(_, port)| port.to_string()).collect::<Vec<_>>().join(",");
    if list.is_empty() { Vec::new() } else { vec!["--peers".to_owned(), list] }
}

/// Reserves `count` free ports below the ephemeral range that outgoing connections use.
///
/// Each call continues where the last one has stopped. A client that outlives its cluster would
/// otherwise reach the next cluster of this process.
pub fn free_ports(count: usize) -> Result<Vec<Port>> {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let mut ports = Vec::new();
    let mut why = String::new();
    for _ in 0..15_000 {
        let offset = std::process::id().wrapping_add(TRIED.fetch_add(1, Ordering::Relaxed));
        match Port::claim(15_000 + u16::try_from(offset % 15_000)?) {
            Ok(port) => ports.push(port),
            Err(rejection) => why = rejection.to_string(),
        }
        if ports.len() == count {
            return Ok(ports);
        }
    }
    bail!("cannot find {count} free ports on 127.0.0.1 between 15000 and 30000: {why}")
}
