//! Tests clusters with TLS: rejection of bad certificates, renewal, CA rotation and handshake floods.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvstore::client::{Client, Error, Options};
use kvstore_net::tls::{Credential, Revoked};
use kvstore_support::local_cluster::{Cluster, TIMEOUT, list_of_others};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use testkit::setup::{CALM, ChildGuard, ProcessOutput, certify, eventually, program, run};
use testkit::{require_program, skip};

/// A cluster of three nodes with TLS, and the directory with its certificates.
pub(crate) struct Secured {
    pub(crate) cluster: Cluster,
    directory: TempDir,
}

impl Secured {
    fn prepared() -> Result<Self> {
        let directory = TempDir::new()?;
        let files = certify(directory.path(), "prod")?;
        let cluster = Cluster::new(program(), 3, |node, ports| {
            let mut arguments = list_of_others(node, ports);
            let file = files.join(format!("node-{}.pem", node + 1));
            arguments.extend(["--tls".to_owned(), file.display().to_string()]);
            arguments.extend(CALM.map(str::to_owned));
            arguments
        })?;
        Ok(Self { cluster, directory })
    }

    pub(crate) fn bootstrapped() -> Result<Self> {
        let mut this = Self::prepared()?;
        (0..3).try_for_each(|node| this.cluster.start(node))?;
        let put = this.kv(0, "put key before")?;
        ensure!(put.status == 0, "{put:?}");
        Ok(this)
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join("prod").join(name)
    }

    /// Runs `kv_client` against `node` with the admin certificate.
    pub(crate) fn kv(&self, node: usize, words: &str) -> Result<ProcessOutput> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        command.args(["--port", &self.cluster.port(node).to_string(), "--timeout-ms", "20000"]);
        run_with(command.args(words.split(' ')), Some(&self.file("admin.pem")))
    }

    /// Runs `kv_client` with the certificate `file`, checks that it is rejected without waiting for its
    /// timeout, and returns the error message.
    pub(crate) fn rejected(&self, file: Option<&Path>) -> Result<String> {
        let rejection = |words: &[&str]| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
            command.args(["--port", &self.cluster.port(0).to_string(), "--timeout-ms", "3600000"]);
            let ended = run_with(command.args(words), file)?;
            ensure!(ended.status == 4, "{words:?}: {ended:?}");
            Ok(ended.stderr)
        };
        rejection(&["status"])?;
        rejection(&["put", "key", "stolen"])
    }
}

fn run_with(command: &mut Command, file: Option<&Path>) -> Result<ProcessOutput> {
    let mut own = Command::new(command.get_program());
    own.args(command.get_args()).envs(file.map(|file| ("KVSTORE_TLS", file)));
    own.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    run(own, b"")
}

#[test]
fn cluster_with_certificates_serves_and_survives_the_death_of_its_leader() -> Result<()> {
    let mut this = Secured::bootstrapped()?;
    let since = Instant::now();
    this.cluster.signal(0, Signal::KILL)?;
    this.cluster.wait_for_exit(0)?;
    this.cluster.wait_for(since, |line| line.text.contains("elected leader"))?;
    let put = this.kv(1, "put key after")?;
    ensure!(put.status == 0, "{put:?}");
    this.cluster.start(0)?;
    for node in 0..3 {
        let get = this.kv(node, "get key")?;
        ensure!(get.status == 0 && get.text() == "after\n", "{get:?}");
    }
    let status = eventually("all three nodes in one table", || {
        this.kv(2, "status --json").ok().filter(|status| status.status == 0)
    })?;
    ensure!(status.json()["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3), "{status:?}");
    let bench = this.kv(0, "bench --clients 8 --seconds 1 --value-bytes 20000")?;
    ensure!(bench.status == 0, "{bench:?}");
    Ok(())
}

#[test]
fn client_without_a_valid_certificate_is_rejected_with_a_reason() -> Result<()> {
    let this = Secured::bootstrapped()?;
    let said = this.rejected(None)?;
    ensure!(said.contains("this node requires TLS; pass a credential with --tls FILE"), "{said}");
    // A certificate from another cluster with the same name is rejected.
    let other = certify(&this.directory.path().join("other"), "prod")?;
    let said = this.rejected(Some(&other.join("admin.pem")))?;
    ensure!(said.contains("node 1 was signed by an untrusted CA"), "{said}");
    // The client is still rejected if it trusts the node's CA.
    let (unauthenticated, ca) =
        (fs::read_to_string(other.join("admin.pem"))?, fs::read_to_string(this.file("node-1.pem"))?);
    let mixed = this.file("mixed.pem");
    fs::write(&mixed, unauthenticated + &ca[ca.rfind("-----BEGIN").context("no CA")?..])?;
    let said = this.rejected(Some(&mixed))?;
    ensure!(said.contains("does not trust the CA"), "{said}");
    let get = this.kv(0, "get key")?;
    ensure!(get.text() == "before\n", "{get:?}");
    Ok(())
}

#[test]
fn node_with_the_wrong_certificate_file_does_not_start() -> Result<()> {
    let this = Secured::prepared()?;
    let start = |file: &str| {
        let mut command = Command::new(program());
        let port = this.cluster.port(0).to_string();
        command.args(["--id", "1", "--port", &port, "--data-dir"]).arg(this.cluster.data(0));
        command.arg("--tls").arg(this.file(file));
        run(command, b"")
    };
    for (file, why) in
        [("node-2.pem", "belongs to node 2"), ("admin.pem", "belongs to the user"), ("none", "No such file")]
    {
        let ended = start(file)?;
        let last = ended.stderr.lines().last().unwrap_or_default();
        ensure!(ended.status == 1 && last.contains(why) && last.contains(file), "{ended:?}");
        // A failed start must not create a directory for node 1, because the id may have been the mistake.
        ensure!(!this.cluster.data(0).exists(), "{file} has left a directory behind");
    }
    Ok(())
}

/// A `kv_client bench` process that runs until it is stopped.
struct Load(ChildGuard);

impl Load {
    fn begin(cluster: &Cluster, file: &Path) -> Result<Self> {
        let ports = (0..3).map(|node| cluster.port(node).to_string()).collect::<Vec<_>>().join(",");
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        command.args([
            "--port",
            &ports,
            "--timeout-ms",
            "20000",
            "bench",
            "--clients",
            "8",
            "--seconds",
            "600",
        ]);
        command.env("KVSTORE_TLS", file);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut load = command.spawn()?;
        let mut progress = BufReader::new(load.stderr.take().context("no stderr")?).lines();
        // Wait for the first line of output, by which time some requests have completed.
        progress.next().context("it has ended")??;
        thread::spawn(move || progress.for_each(drop));
        Ok(Self(ChildGuard(load)))
    }

    /// Stops the benchmark, and checks that all its requests succeeded.
    fn end(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.0.0), Signal::INT)?;
        let status = self.0.0.wait()?;
        ensure!(status.success(), "a request failed: {status}");
        Ok(())
    }
}

#[test]
fn certificates_that_are_damaged_and_renewed_under_load_fail_no_request() -> Result<()> {
    let mut this = Secured::bootstrapped()?;
    let load = Load::begin(&this.cluster, &this.file("admin.pem"))?;
    let [first, second, third] = [1, 2, 3].map(|id| this.file(&format!("node-{id}.pem")));
    let (one, two) = (fs::read_to_string(&first)?, fs::read_to_string(&second)?);
    let certificate = |pem: &str| pem.find("-----BEGIN CERTIFICATE").context("no certificate");
    let since = Instant::now();
    fs::write(&first, &one[..one.len() / 2])?;
    fs::write(&second, format!("{}{}", &one[..certificate(&one)?], &two[certificate(&two)?..]))?;
    fs::remove_file(third)?;
    for node in 0..3 {
        this.cluster.wait_for_line(node, since, |line| line.contains("the previous one stays in use"))?;
        let put = this.kv(node, "put key meanwhile")?;
        ensure!(put.status == 0, "{put:?}");
    }
    let since = Instant::now();
    for id in 1..=3 {
        let mut renew = Command::new(program());
        renew.args(["certs", "renew", &format!("node-{id}"), "--dir"]).arg(this.file(""));
        let renewed = run(renew, b"")?;
        ensure!(renewed.status == 0, "{renewed:?}");
    }
    for node in 0..3 {
        this.cluster.wait_for_line(node, since, |line| line.contains("reloaded the certificate"))?;
        let get = this.kv(node, "get key")?;
        ensure!(get.text() == "meanwhile\n", "{get:?}");
    }
    load.end()
}

#[test]
fn ca_rotation_under_load_disconnects_clients_of_the_old_ca() -> Result<()> {
    let mut this = Secured::bootstrapped()?;
    let new = certify(&this.directory.path().join("new"), "prod")?;
    let read = |file: PathBuf| fs::read_to_string(file);
    // The CA certificate is the last one in each file.
    let ca = |file: &str| Some(file[file.rfind("-----BEGIN CERTIFICATE")?..].to_owned());
    let (admin, new_admin) = (read(this.file("admin.pem"))?, read(new.join("admin.pem"))?);
    let old_ca = ca(&admin).context("no certificate")?;
    let new_ca = ca(&new_admin).context("no certificate")?;
    let thief = Credential::from_pem((admin + &new_ca).as_bytes(), Revoked::default())?;
    let thief = Options::new([this.cluster.endpoint(0)]).with_timeout(TIMEOUT).with_tls(thief);
    let thief = Client::connect(thief)?;
    fs::write(this.file("load.pem"), new_admin + &old_ca)?;
    let mut load = None;
    for (files, other) in [(this.file(""), &*new_ca), (new.clone(), &old_ca), (new.clone(), "")] {
        thief.get("key")?;
        let since = Instant::now();
        for id in 1..=3 {
            let name = format!("node-{id}.pem");
            fs::write(this.file(&name), read(files.join(&name))? + other)?;
        }
        for node in 0..3 {
            this.cluster.wait_for_line(node, since, |line| line.contains("reloaded the certificate"))?;
        }
        if load.is_none() {
            load = Some(Load::begin(&this.cluster, &this.file("load.pem"))?);
        }
    }
    let rejected =
        thief.get("key").err().context("a client with a certificate from the old CA is still connected")?;
    ensure!(matches!(rejected, Error::Unauthenticated(_)), "{rejected:?}");
    load.context("no load")?.end()
}

/// Returns the environment variables that shift a process's clock by `by`, such as `+2y`. Skips
/// the test if `faketime` is not installed.
pub(crate) fn later(by: &str) -> [(&'static str, String); 3] {
    require_program("faketime");
    // The loader expands `$LIB`. The program `faketime` knows the path too, but it fails if a killed process with the
    // same pid has left the library's semaphore behind.
    let library = "/usr/$LIB/faketime/libfaketime.so.1";
    [("LD_PRELOAD", library), ("FAKETIME", by), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]
        .map(|(name, value)| (name, value.to_owned()))
}

#[test]
fn cluster_restarts_with_clocks_two_years_ahead_and_names_the_user_who_must_renew() -> Result<()> {
    let later = later("+2y");
    let mut this = Secured::bootstrapped()?;
    for node in 0..3 {
        this.cluster.signal(node, Signal::TERM)?;
        this.cluster.wait_for_exit(node)?;
    }
    for node in 0..3 {
        let mut command = this.cluster.command(node);
        command.envs(later.clone());
        this.cluster.start_as(node, command)?;
    }
    let said = this.rejected(Some(&this.file("admin.pem")))?;
    ensure!(said.contains("has expired") && said.contains("kvstore certs renew"), "{said}");
    let mut renew = Command::new(program());
    renew.args(["certs", "renew", "admin", "--dir"]).arg(this.file("")).envs(later);
    let renewed = run(renew, b"")?;
    ensure!(renewed.status == 0, "{renewed:?}");
    let get = this.kv(1, "get key")?;
    ensure!(get.text() == "before\n", "{get:?}");
    // The library removes its files in /dev/shm only if the process exits normally.
    for node in 0..3 {
        this.cluster.signal(node, Signal::TERM)?;
        this.cluster.wait_for_exit(node)?;
    }
    Ok(())
}

#[test]
fn status_warns_a_month_before_a_node_certificate_expires() -> Result<()> {
    let this = Secured::bootstrapped()?;
    for (by, is_reported) in [("+3600d", false), ("+3640d", true)] {
        let later = later(by);
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        command.args(["--port", &this.cluster.port(0).to_string(), "--timeout-ms", "20000", "status"]);
        let status = run_with(command.envs(later), Some(&this.file("admin.pem")))?;
        let warnings = status.text().lines().filter(|line| line.starts_with("WARNING: ")).count();
        let names = status.text().contains("`kvstore certs renew node-3`");
        ensure!(
            status.status == 0 && warnings == 3 * usize::from(is_reported) && names == is_reported,
            "{status:?}"
        );
    }
    Ok(())
}

#[test]
fn storm_of_handshakes_causes_no_election_and_fails_no_request() -> Result<()> {
    const CROWD: usize = 4_000;
    let descriptors = kvstore_net::raise_descriptor_limit();
    if descriptors < CROWD as u64 + 1_000 {
        skip(&format!("the limit on open files is {descriptors}"));
    }
    let mut this = Secured::bootstrapped()?;
    let load = Load::begin(&this.cluster, &this.file("admin.pem"))?;
    let since = Instant::now();
    let credential = Credential::read(&this.file("admin.pem"))?;
    let mut hello = Vec::new();
    credential.dial().seal(b"", &mut hello);
    // Every second connection sends only half of its hello. All of them stay open until the end.
    let crowd = (0..CROWD).map(|number| {
        let mut stream = TcpStream::connect(("127.0.0.1", this.cluster.port(0)))?;
        stream.write_all(&hello[..hello.len() / (1 + number % 2)])?;
        anyhow::Ok(stream)
    });
    let crowd = crowd.collect::<Result<Vec<_>>>()?;
    let get = this.kv(0, "get key")?;
    ensure!(get.text() == "before\n", "{get:?}");
    drop(crowd);
    load.end()?;
    let elections = this.cluster.lines_since(since, |line| line.contains("election started"));
    ensure!(elections.is_empty(), "{elections:?}");
    Ok(())
}
