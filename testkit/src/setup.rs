//! How tests begin: a cluster that is whole, and `kv_client` to talk to it.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kvstore::client::{Client, Options};
use kvstore::local_cluster::{Cluster, TIMEOUT, list_of_others};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use crate::binary;

/// Timings so long that a loaded machine disturbs nobody: an election is the test's own doing.
pub const CALM: [&str; 4] = ["--heartbeat-ms", "200", "--election-ms", "4000-8000"];

/// Timings of nodes whose leader goes on to lead though it hears of nobody for half a minute.
pub const PATIENT: [&str; 4] = ["--heartbeat-ms", "1000", "--election-ms", "30000-60000"];

/// A node's program.
pub fn program() -> PathBuf {
    binary("kvstore")
}

/// So many nodes, none of which runs, with the timings that users have.
pub fn prepared(nodes: usize) -> Result<Cluster> {
    prepared_with(nodes, &[])
}

/// The same, with further options of all nodes at each start.
pub fn prepared_with(nodes: usize, options: &[&str]) -> Result<Cluster> {
    Cluster::new(program(), nodes, |node, ports| with_options(list_of_others(node, ports), options))
}

/// A node's arguments, with these options too.
pub fn with_options(mut arguments: Vec<String>, options: &[&str]) -> Vec<String> {
    arguments.extend(options.iter().map(|option| (*option).to_owned()));
    arguments
}

/// So many nodes that run and agree, with timings that are [`CALM`]; node 1, at place 0, leads.
pub fn bootstrapped(nodes: usize) -> Result<Cluster> {
    bootstrapped_with(nodes, &CALM)
}

/// The same with other options. Where timings are as short as users have them, who leads then may be
/// chance on a machine that pauses; see [`running`].
pub fn bootstrapped_with(nodes: usize, options: &[&str]) -> Result<Cluster> {
    bootstrapped_in(nodes, options, &[])
}

/// The same with these variables in the nodes' environment.
pub fn bootstrapped_in(nodes: usize, options: &[&str], variables: &[(&str, &str)]) -> Result<Cluster> {
    let (cluster, leader) = run_all(prepared_with(nodes, options)?, nodes, variables)?;
    ensure!(leader == 0, "the lowest id founds and leads first, not node {}", leader + 1);
    Ok(cluster)
}

/// So many nodes that run and agree, with the timings that users have, and the place of the one that
/// leads now. A machine that pauses for as long as a follower's patience may cause an election at any time.
pub fn running(nodes: usize) -> Result<(Cluster, usize)> {
    run_all(prepared(nodes)?, nodes, &[])
}

fn run_all(mut cluster: Cluster, nodes: usize, variables: &[(&str, &str)]) -> Result<(Cluster, usize)> {
    let since = Instant::now();
    for node in 0..nodes {
        let mut command = cluster.command(node);
        command.envs(variables.iter().copied());
        cluster.start_as(node, command)?;
    }
    let leader = cluster.wait_until_whole()?;
    // That line is read by now, then, and not taken for one of an election that a test causes.
    cluster.wait_for_line(leader, since, |line| line.contains("elected leader"))?;
    Ok((cluster, leader))
}

/// A client of these nodes alone, in this order.
pub fn client_of(cluster: &Cluster, nodes: &[usize], timeout: Duration) -> Result<Client> {
    let endpoints = nodes.iter().map(|node| cluster.endpoint(*node));
    Ok(Client::connect(Options::new(endpoints).with_timeout(timeout))?)
}

/// Stops a node, and waits until it has stopped: the signal alone may find it in the middle of an
/// answer.
pub fn stop(cluster: &Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::STOP)?;
    let stat = format!("/proc/{}/stat", cluster.pid(node)?.as_raw_nonzero());
    eventually("a node that has stopped", || {
        // After the name, which may hold anything, comes the state.
        let stat = fs::read_to_string(&stat).ok()?;
        stat.rsplit_once(") ")?.1.starts_with('T').then_some(())
    })
}

/// Looks again and again until there is something to see.
pub fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(seen) = look() {
            return Ok(seen);
        }
        ensure!(Instant::now() < deadline, "not within {TIMEOUT:?}: {what}");
        // For what a node neither logs nor says by itself: it must be asked again.
        thread::sleep(Duration::from_millis(5));
    }
}

/// What a program came to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessOutput {
    pub status: i32,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl ProcessOutput {
    /// What it printed.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).expect("text on stdout")
    }

    /// The JSON object that it printed.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.stdout).expect("one JSON object on stdout")
    }
}

/// `kv_client` with the port of a node.
pub fn kv_client<A: AsRef<OsStr>>(cluster: &Cluster, node: usize, arguments: &[A]) -> Result<ProcessOutput> {
    let mut command = Command::new(binary("kv_client"));
    command.args(["--port", &cluster.port(node).to_string()]).args(arguments);
    if arguments.iter().all(|argument| argument.as_ref() != "--timeout-ms") {
        command.args(["--timeout-ms", "20000"]);
    }
    run(command, b"")
}

/// The same, for a line of words.
pub fn kv(cluster: &Cluster, node: usize, words: &str) -> Result<ProcessOutput> {
    kv_client(cluster, node, &words.split(' ').collect::<Vec<_>>())
}

/// A node's own answer, as an object. A client asks another one if the one that it was given is silent
/// for a quarter of a second, as it is on a machine that pauses; then it is asked again.
pub fn answered_by(cluster: &Cluster, node: usize, words: &str) -> Result<serde_json::Value> {
    eventually(&format!("an answer of node {} itself to {words}", node + 1), || {
        let object = kv(cluster, node, words).ok()?.json();
        (object["node"] == node + 1).then_some(object)
    })
}

/// The ids of those who have a vote and are to keep it, as a member tells them.
pub fn voters(cluster: &Cluster, node: usize) -> Result<Vec<u64>> {
    let listed = kv(cluster, node, "--json member list")?;
    ensure!(listed.status == 0, "{listed:?}");
    let members = listed.json()["members"].as_array().context("no list")?.clone();
    Ok(members
        .iter()
        .filter(|member| member["role"] == "voter" && member["goal"].is_null())
        .filter_map(|member| member["id"].as_u64())
        .collect())
}

/// Makes the certificates of three nodes of a cluster with this name, in a directory of their own.
pub fn certify(directory: &Path, name: &str) -> Result<PathBuf> {
    let files = directory.join(name);
    let mut command = Command::new(program());
    command.args(["certs", "init", name, "127.0.0.1", "127.0.0.1", "127.0.0.1", "--dir"]).arg(&files);
    let ended = run(command, b"")?;
    ensure!(ended.status == 0, "{ended:?}");
    Ok(files)
}

/// Runs a program that is expected to end, and ends it if it does not. Its pipes do not block, as event loops hand
/// them down: it must wait for them.
pub fn run(mut command: Command, stdin: &[u8]) -> Result<ProcessOutput> {
    let ((its_input, mut input), (output, its_output)) = (std::io::pipe()?, std::io::pipe()?);
    for pipe in [its_input.as_fd(), its_output.as_fd()] {
        fcntl_setfl(pipe, fcntl_getfl(pipe)? | OFlags::NONBLOCK)?;
    }
    let child = command.stdin(its_input).stdout(its_output).stderr(Stdio::piped()).spawn()?;
    let line = format!("{command:?}");
    drop(command); // and with it the pipes' other ends
    let mut child = ChildGuard(child);
    let stdout = gather(output);
    let stderr = gather(child.0.stderr.take().context("no stderr")?);
    // A program may refuse without having read its input.
    let _ = input.write_all(stdin);
    drop(input);
    let status = eventually(&format!("the end of {line}"), || child.0.try_wait().ok().flatten())?;
    let stdout = stdout.join().expect("reading does not panic");
    let stderr = String::from_utf8_lossy(&stderr.join().expect("reading does not panic")).into_owned();
    Ok(ProcessOutput { status: status.code().context("ended by a signal")?, stdout, stderr })
}

/// Raises this process' limit on open files, as nodes do with theirs. What it is then.
pub fn raise_descriptor_limit() -> Result<u64> {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum })?;
    Ok(limit.maximum.unwrap_or(u64::MAX))
}

/// A process that does not outlive this value.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn gather(mut stream: impl Read + Send + 'static) -> thread::JoinHandle<Vec<u8>> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        // What came before an error is all there is.
        let _ = stream.read_to_end(&mut bytes);
        bytes
    })
}

/// Runs the program as somebody who owns nothing here, if this is root; else as ourselves. It is copied into `directory`,
/// which everybody must be able to enter.
pub fn as_another<A: AsRef<OsStr>>(
    directory: &Path,
    arguments: impl IntoIterator<Item = A>,
) -> Result<ProcessOutput> {
    let copy = directory.join("program");
    if !copy.exists() {
        // By another process: a file that a fork of this one still has open for writing cannot be run.
        let mut command = Command::new("cp");
        command.arg(program()).arg(&copy);
        ensure!(run(command, b"")?.status == 0, "the program cannot be copied");
    }
    let mut command = Command::new(copy);
    command.args(arguments);
    if rustix::process::getuid().is_root() {
        command.uid(65_534).gid(65_534);
    }
    run(command, b"")
}
