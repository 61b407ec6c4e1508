//! Runs a PostgreSQL primary and a replica under Patroni, which uses the gateway's JSON API over TLS, with a password.

use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use kvstore_support::local_cluster::{Port, free_ports};
use rustix::process::{Signal, getuid};
use tempfile::TempDir;
use testkit::require_program;
use testkit::setup::{eventually, run, running};

use super::{Process, skip_for_missing};
use crate::access::{AccessFile, user};
use crate::certificates::{Files, words};
use crate::harness::{Gateway, kill_leader};

/// The user and group that run PostgreSQL if the test runs as root, which PostgreSQL rejects.
const UNPRIVILEGED: u32 = 65_534;

/// Patroni logs one of these lines in each round of its main loop, once per second.
const IS_PRIMARY: &str = "the leader with the lock";
const IS_REPLICA: &str = "a secondary, and following a leader";

#[test]
fn patroni_keeps_its_primary_through_leader_kills_and_replaces_a_dead_one() -> Result<()> {
    require_program("patroni");
    let Some(programs) = postgresql_programs() else {
        skip_for_missing("PostgreSQL");
    };
    let files = Files::new();
    let (mut cluster, _) = running(3)?;
    let access = AccessFile::new(&user("patroni", "write = ['/service/']"))?;
    let options = format!("--cert-file @sec1.crt --key-file @sec1.key --access {}", access.path());
    let gateway = Gateway::start_with(&cluster, &words(&files.options(&options)))?;
    let mut first = Patroni::start("first", &programs, &gateway, &files)?;
    first.process.wait_for(IS_PRIMARY)?;
    let mut second = Patroni::start("second", &programs, &gateway, &files)?;
    second.process.wait_for(IS_REPLICA)?;
    first.query("CREATE TABLE writes AS SELECT 'first' AS server")?;
    eventually("the table on the replica", || second.query("TABLE writes").ok())?;

    // While a replica starts, PostgreSQL may log errors that have nothing to do with the store.
    let startup_lines = [first.process.output().len(), second.process.output().len()];
    for _ in 0..3 {
        kill_leader(&mut cluster)?;
        first.wait_for_new_round(IS_PRIMARY)?;
    }
    second.wait_for_new_round(IS_REPLICA)?;
    for (patroni, start) in [&mut first, &mut second].into_iter().zip(startup_lines) {
        let is_bad = |line: &&String| ["ERROR", "demot", "promot"].iter().any(|word| line.contains(word));
        let bad_lines: Vec<_> = patroni.process.output()[start..].iter().filter(is_bad).collect();
        ensure!(bad_lines.is_empty(), "{bad_lines:#?}");
    }
    assert_eq!(first.query("SELECT pg_is_in_recovery()")?, "f");
    assert_eq!(second.query("SELECT pg_is_in_recovery()")?, "t");

    drop(first);
    second.process.wait_for("promoted self to leader")?;
    eventually("a write on the new primary", || second.query("INSERT INTO writes VALUES ('second')").ok())?;
    assert_eq!(second.query("SELECT server FROM writes ORDER BY server")?, "first\nsecond");
    Ok(())
}

/// Returns the directory of PostgreSQL's server programs, which Debian keeps out of `PATH`.
fn postgresql_programs() -> Option<PathBuf> {
    let output = Command::new("pg_config").arg("--bindir").output().ok()?;
    let directory = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
    directory.join("pg_ctl").is_file().then_some(directory)
}

/// Patroni and its PostgreSQL server. Dropping it stops both as a crash would, without releasing the lock.
struct Patroni {
    process: Process,
    programs: PathBuf,
    directory: TempDir,
    /// The ports of PostgreSQL and of Patroni's REST API.
    ports: Vec<Port>,
}

impl Patroni {
    fn start(name: &str, programs: &Path, gateway: &Gateway, files: &Files) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let ports = free_ports(2)?;
        let [postgresql, rest] = [0, 1].map(|index| format!("127.0.0.1:{}", ports[index].number()));
        // The unprivileged user cannot read the test's other directories.
        let ca = directory.path().join("ca.crt");
        fs::copy(files.path("ca.crt"), &ca)?;
        let configuration = serde_json::json!({
            "scope": "test",
            "name": name,
            "etcd3": {
                "hosts": [format!("127.0.0.1:{}", gateway.port())],
                "protocol": "https",
                "cacert": ca,
                "username": "patroni",
                "password": "patroni-secret",
            },
            "restapi": {"listen": rest, "connect_address": rest},
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9},
                "initdb": [{"auth": "trust"}, "no-sync"],
            },
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": postgresql,
                "connect_address": postgresql,
                "data_dir": directory.path().join("data"),
                "pgpass": directory.path().join("pgpass"),
                "bin_dir": programs,
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "parameters": {
                    "unix_socket_directories": "",
                    "shared_buffers": "16MB",
                    "dynamic_shared_memory_type": "mmap",
                    "fsync": "off",
                },
            },
        });
        // JSON is valid YAML.
        let file = directory.path().join("patroni.yml");
        fs::write(&file, configuration.to_string())?;
        if getuid().is_root() {
            for path in [directory.path(), &file, &ca] {
                chown(path, Some(UNPRIVILEGED), Some(UNPRIVILEGED))?;
            }
        }
        let mut command = unprivileged(Path::new("patroni"), directory.path());
        command.arg(file);
        Ok(Self { process: Process::start(command)?, programs: programs.to_owned(), directory, ports })
    }

    /// Waits until a round of the main loop that starts after this call logs `state`.
    fn wait_for_new_round(&mut self, state: &str) -> Result<()> {
        self.process.output();
        // The first line may come from a round that had already started.
        self.process.wait_for(state)?;
        self.process.wait_for(state).map(drop)
    }

    fn query(&self, sql: &str) -> Result<String> {
        let mut command = Command::new(self.programs.join("psql"));
        command.args([
            "--no-psqlrc",
            "--no-align",
            "--tuples-only",
            "--host=127.0.0.1",
            "--username=postgres",
        ]);
        command.arg(format!("--port={}", self.ports[0].number())).args(["--command", sql]);
        let output = run(command, b"")?;
        ensure!(output.status == 0, "{sql}: {}", output.stderr);
        Ok(output.text().trim().to_owned())
    }
}

impl Drop for Patroni {
    fn drop(&mut self) {
        // Kill Patroni first, or it would restart PostgreSQL. Either of them may have exited already.
        let _ = self.process.signal(Signal::KILL);
        let mut stop = unprivileged(&self.programs.join("pg_ctl"), self.directory.path());
        let _ = stop.args(["stop", "--mode=immediate", "--pgdata=data"]).output();
    }
}

fn unprivileged(program: &Path, home: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(home).env("HOME", home).env("LC_ALL", "C");
    if getuid().is_root() {
        command.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
    }
    command
}
