//! One member's process and files, and the calls with which clients observe it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, mem, thread};

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{PutRequest, RangeRequest};
use kvstore_local_cluster::TIMEOUT;
use rustix::process::Signal;
use serde_json::Value;
use testkit::grpc_client::{ClientLimits, GrpcClient};

use super::advice::Advice;
use super::oracle::{Data, Header, Machines, Writes};
use crate::harness::{Member, READY, http_get, output_of};

pub(super) const FORCE: &str = "--force-new-cluster";
/// The pause between two looks at the processes.
pub(super) const POLL: Duration = Duration::from_millis(50);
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
    /// The time of the last start, if there was one.
    pub(super) started_at: Option<Instant>,
    /// Whether the last start had `--force-new-cluster`.
    pub(super) is_forced: bool,
    /// The logs of all starts before the last.
    earlier_logs: String,
    /// The number of lines at the start of the log whose warnings are outdated.
    skipped_lines: usize,
}

impl Machine {
    pub(super) fn new(number: usize) -> Result<Self> {
        let mut member = Member::new(&format!("m{number}"))?;
        member.add_options(&OPTIONS);
        Ok(Self {
            member,
            bootstraps: Machines::new(),
            copy: None,
            started_at: None,
            is_forced: false,
            earlier_logs: String::new(),
            skipped_lines: 0,
        })
    }

    /// Starts `program`, with `flags` for only this start.
    pub(super) fn spawn(&mut self, program: &Path, flags: &[&str]) -> Result<()> {
        (self.earlier_logs, self.skipped_lines) = (self.take_logs(), 0);
        self.member.program = program.into();
        self.is_forced = flags.contains(&FORCE);
        self.started_at = Some(Instant::now());
        self.member.spawn_command(self.member.command().args(flags))
    }

    /// Returns the logs of all starts, and deletes them so that the harness does not print them.
    pub(super) fn take_logs(&mut self) -> String {
        let log = self.member.log();
        _ = fs::remove_file(self.member.directory.path().join("log"));
        let lines = log.lines().map(|line| format!("{} {line}\n", self.member.name));
        mem::take(&mut self.earlier_logs) + &String::from_iter(lines)
    }

    pub(super) fn is_etcd(&self) -> bool {
        self.member.program.as_os_str() == "etcd"
    }

    /// Returns whether the member claims to serve. Calls to other members would only wait for their
    /// timeout.
    pub(super) fn is_ready(&self) -> bool {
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
        self.message().is_some()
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

    pub(super) fn copy_path(&self) -> PathBuf {
        self.member.directory.path().join("copy")
    }

    /// Copies the data directory to `target`. A running member is paused meanwhile, so the copy is
    /// of one instant.
    pub(super) fn copy_to(&self, target: &Path) -> Result<()> {
        let Ok(pid) = self.member.pid() else { return replace(target, &self.member.data_dir()) };
        testkit::setup::freeze(pid)?;
        replace(target, &self.member.data_dir())?;
        self.member.signal(Signal::CONT)
    }

    /// Restores `snapshot` into the missing data directory, for the members in `initial_cluster`.
    pub(super) fn restore(&self, snapshot: &Path, initial_cluster: &str) -> Result<()> {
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

/// Reads all keys linearizably.
pub(super) fn read(client: &mut GrpcClient) -> Result<(Writes, Header)> {
    let range = client.call(&RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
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
pub(super) fn delete(directory: &Path) -> Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory)?;
    }
    Ok(())
}

/// Makes `target` a copy of `source`. Either directory may be missing.
pub(super) fn replace(target: &Path, source: &Path) -> Result<()> {
    delete(target)?;
    if source.exists() {
        output_of(Command::new("cp").args(["-a", "--sparse=always"]).args([source, target]))?;
    }
    Ok(())
}
