//! One member's process and files, and the calls with which clients observe it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, mem, thread};

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{PutRequest, RangeRequest};
use kvstore_etcd_testkit::grpc_client::{ClientLimits, GrpcClient};
use kvstore_local_cluster::TIMEOUT;
use rustix::process::Signal;
use serde_json::Value;

use super::advice::Advice;
use super::oracle::{Data, Header, Machines, Writes};
use super::plan::CLONE;
use crate::harness::{Member, READY, http_get, output_of};

pub(super) const FORCE: &str = "--force-new-cluster";
/// The pause between two looks at the processes.
pub(super) const POLL: Duration = Duration::from_millis(50);
/// How long clients wait for a member that is allowed not to serve. No verdict depends on this
/// time.
pub(super) const GRACE: Duration = Duration::from_millis(1500);
/// The start of the warning that another cluster uses or lists an address of this one.
pub(super) const CONFLICT: &str = "conflict: ";
/// Rare heartbeats save CPU time. Without the last flag, etcd rejects a new member for 5 s after
/// each start.
const OPTIONS: [&str; 3] =
    ["--heartbeat-interval=100", "--election-timeout=500", "--strict-reconfig-check=false"];

pub(super) struct Machine {
    pub(super) member: Member,
    /// The members that its flags would bootstrap. There are none if it was added.
    pub(super) bootstraps: Machines,
    /// What the copy at [`Self::copy_path`] holds, if there is one.
    pub(super) copy: Option<Data>,
    /// Whether that copy is of the stopped member, whose directory has not changed since.
    pub(super) is_copy_current: bool,
    /// The time of the last start, if there was one.
    pub(super) started_at: Option<Instant>,
    /// Whether the last start had `--force-new-cluster`.
    pub(super) is_forced: bool,
    /// The peer URL of another machine, at which this one listens too.
    pub(super) reused_url: Option<String>,
    /// The peer URL that it had before a swap, and that its cluster may still list.
    pub(super) former_url: Option<String>,
    number: usize,
    /// The logs of all starts before the last.
    earlier_logs: String,
    /// The number of lines at the start of the log whose warnings are outdated.
    skipped_lines: usize,
}

impl Machine {
    pub(super) fn new(number: usize) -> Result<Self> {
        // Both deployments use the same names, as two installations of one chart do.
        let mut member = Member::new(&format!("m{}", number % CLONE))?;
        member.add_options(&OPTIONS);
        Ok(Self {
            member,
            bootstraps: Machines::new(),
            copy: None,
            is_copy_current: false,
            started_at: None,
            is_forced: false,
            reused_url: None,
            former_url: None,
            number,
            earlier_logs: String::new(),
            skipped_lines: 0,
        })
    }

    /// Starts `program`, with `--force-new-cluster` if `is_forced`.
    pub(super) fn spawn(&mut self, program: &Path, is_forced: bool) -> Result<()> {
        self.end(Signal::KILL)?;
        (self.earlier_logs, self.skipped_lines) = (self.take_logs(), 0);
        self.member.program = program.into();
        self.is_forced = is_forced;
        self.is_copy_current = false;
        self.started_at = Some(Instant::now());
        let mut command = self.member.command();
        if let Some(reused) = &self.reused_url {
            command.arg(format!("--listen-peer-urls={},{reused}", self.member.peer_url()));
        }
        self.member.spawn_command(command.args(is_forced.then_some(FORCE)))
    }

    /// Sends `signal` to the process, if there is one, and waits for the exit.
    pub(super) fn end(&mut self, signal: Signal) -> Result<()> {
        if self.member.pid().is_ok() {
            self.member.signal(signal)?;
            self.member.wait_for_exit()?;
        }
        Ok(())
    }

    /// Returns the logs of all starts, and deletes them so that the harness does not print them.
    pub(super) fn take_logs(&mut self) -> String {
        let log = self.member.log();
        _ = fs::remove_file(self.member.directory.path().join("log"));
        let lines = log.lines().map(|line| format!("m{} {line}\n", self.number));
        mem::take(&mut self.earlier_logs) + &String::from_iter(lines)
    }

    pub(super) fn is_etcd(&self) -> bool {
        self.member.program.as_os_str() == "etcd"
    }

    pub(super) fn has_etcd_files(&self) -> bool {
        self.member.data_dir().join("member/snap/db").is_file()
    }

    pub(super) fn has_had_url(&self, url: &str) -> bool {
        self.member.peer_url() == url || self.former_url.as_deref() == Some(url)
    }

    /// Returns whether the member has started less than [`GRACE`] ago, and does not serve yet.
    pub(super) fn is_starting(&self) -> bool {
        self.started_at.is_some_and(|time| time.elapsed() < GRACE)
            && self.member.is_running()
            && !self.member.log().contains(READY)
    }

    pub(super) fn has_conflict(&self) -> bool {
        self.member.log().contains(CONFLICT)
    }

    pub(super) fn ignores_force(&self) -> bool {
        self.member.log().contains(&format!("ignoring {FORCE}"))
    }

    /// Returns whether the member claims to serve. Calls to other members would only wait for their
    /// timeout.
    pub(super) fn is_ready(&self) -> bool {
        if !self.member.is_running() {
            return false;
        }
        if self.is_etcd() {
            // etcd logs this once it also handles SIGTERM.
            return self.member.log().contains("notifying init daemon");
        }
        self.member.log().contains(READY)
            && http_get(self.member.client_port.number(), "/readyz")
                .is_ok_and(|(status, _)| status == 200)
    }

    /// Returns the error with which the last start has ended, or else its latest warning that has
    /// advice.
    pub(super) fn message(&self) -> Option<String> {
        if let Some(error) = self.member.exit_reason() {
            return Some(error);
        }
        let log = self.member.log();
        let lines = log.lines().skip(self.skipped_lines).filter(|line| line.contains("kv_etcd"));
        let texts =
            lines.filter_map(|line| Some(line.parse::<Value>().ok()?["msg"].as_str()?.to_owned()));
        texts.filter(|text| Advice::parse(text).iter().any(Option::is_some)).last()
    }

    /// Returns whether the member has logged that it cannot continue without other members or the
    /// operator.
    pub(super) fn waits_for_others(&self) -> bool {
        let log = self.member.log();
        self.member.exit_reason().is_none() && self.message().is_some()
            || log.contains("needs all members")
            || log.contains("waiting for a member")
    }

    /// Makes [`Self::message`] ignore the warnings so far. A member that waits repeats its warning.
    pub(super) fn skip_warnings(&mut self) {
        self.skipped_lines = self.member.log().lines().count();
    }

    /// Waits until the member is ready. Fails early if it exits.
    pub(super) fn wait_until_ready(&self) -> Result<()> {
        let began = Instant::now();
        while !self.is_ready() {
            let is_starting = self.member.is_running() && began.elapsed() < TIMEOUT;
            ensure!(
                is_starting,
                "{} does not serve: {}",
                self.member.name,
                self.message().unwrap_or_default()
            );
            thread::sleep(POLL);
        }
        Ok(())
    }

    /// Waits until the process has written `bytes`, or until twice [`GRACE`] has passed. Returns
    /// immediately if the system does not report that number.
    pub(super) fn wait_until_written(&self, bytes: usize) {
        let written = || -> Option<usize> {
            let pid = self.member.pid().ok()?.as_raw_nonzero();
            let text = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
            text.lines().find_map(|line| line.strip_prefix("wchar: "))?.parse().ok()
        };
        let began = Instant::now();
        while written().is_some_and(|written| written < bytes) && began.elapsed() < 2 * GRACE {
            // A member catches up within a few milliseconds.
            thread::sleep(Duration::from_micros(200));
        }
    }

    pub(super) fn wipe(&self) -> Result<()> {
        delete(&self.member.data_dir())
    }

    pub(super) fn put_back(&self) -> Result<()> {
        replace(&self.member.data_dir(), &self.copy_path())
    }

    /// Returns whether the copy has files of `kv_etcd`, rather than only etcd's or none.
    pub(super) fn has_copied_store(&self) -> bool {
        self.copy_path().join("member/kvstore").exists()
    }

    pub(super) fn copy_path(&self) -> PathBuf {
        self.member.directory.path().join("copy")
    }

    /// Copies the data directory to `target`. A running member is paused meanwhile, so the copy is
    /// of one instant.
    pub(super) fn copy_to(&self, target: &Path) -> Result<()> {
        if !self.member.is_running() {
            return replace(target, &self.member.data_dir());
        }
        self.member.signal(Signal::STOP)?;
        replace(target, &self.member.data_dir())?;
        self.member.signal(Signal::CONT)
    }

    /// Replaces the data directory by `snapshot`, restored for the members in `initial_cluster`.
    pub(super) fn restore(&self, snapshot: &Path, initial_cluster: &str) -> Result<()> {
        self.wipe()?;
        let mut command = Command::new("etcdutl");
        command
            .args(["snapshot", "restore"])
            .arg(snapshot)
            .arg("--data-dir")
            .arg(self.member.data_dir());
        command.args(["--name", &self.member.name, "--initial-cluster", initial_cluster]);
        output_of(command.args(["--initial-advertise-peer-urls", &self.member.peer_url()]))
            .map(drop)
    }

    pub(super) fn connect(&self, timeout: Duration) -> Result<GrpcClient> {
        GrpcClient::connect_with(
            &self.member.client_url(),
            None,
            ClientLimits { timeout, ..Default::default() },
        )
    }
}

/// Writes `key`, and returns the new revision and the key.
pub(super) fn write(client: &mut GrpcClient, key: String) -> Result<(i64, String)> {
    let response = client.call(&PutRequest { key: key.clone().into(), ..Default::default() })?;
    Ok((response.header.context("no header")?.revision, key))
}

/// Reads all keys that begin with `k`, linearizably.
pub(super) fn read(client: &mut GrpcClient) -> Result<(Writes, Header)> {
    let range = client.call(&RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    })?;
    let writes = range
        .kvs
        .iter()
        .map(|pair| (pair.mod_revision, String::from_utf8_lossy(&pair.key).into_owned()));
    let header = range.header.context("no header")?;
    Ok((
        writes.collect(),
        Header { cluster: header.cluster_id, term: header.raft_term, revision: header.revision },
    ))
}

/// Deletes `directory`, if it exists.
fn delete(directory: &Path) -> Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory)?;
    }
    Ok(())
}

/// Makes `target` a copy of `source`. Either directory may be missing.
fn replace(target: &Path, source: &Path) -> Result<()> {
    delete(target)?;
    if source.exists() {
        output_of(Command::new("cp").args(["-a", "--sparse=always"]).args([source, target]))?;
    }
    Ok(())
}
