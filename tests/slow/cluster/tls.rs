//! Tests clusters with TLS: rejection of bad certificates, renewal, CA rotation and handshake
//! floods.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kvstore::client::{Client, Error, Options};
use kvstore_local_cluster::{Cluster, TIMEOUT, list_of_others};
use kvstore_testkit::certificates::{certify, credential, dial_options, issue, listen_options};
use kvstore_testkit::setup::{CALM, ChildGuard, ProcessOutput, eventually, later, program, run};
use kvstore_testkit::skip;
use kvstore_tls::Credential;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// A cluster of three nodes with TLS, and the directory with its certificates.
pub(crate) struct Secured {
    pub(crate) cluster: Cluster,
    directory: TempDir,
}

impl Secured {
    fn prepared() -> Result<Self> {
        let directory = TempDir::new()?;
        certify(directory.path())?;
        let cluster = Cluster::new(program(), 3, |node, ports| {
            let mut arguments = list_of_others(node, ports);
            arguments.extend(listen_options(directory.path(), &format!("node-{}", node + 1)));
            arguments.extend(CALM.map(str::to_owned));
            arguments
        })?;
        Ok(Self { cluster, directory })
    }

    pub(crate) fn bootstrapped() -> Result<Self> {
        let mut this = Self::prepared()?;
        for node in 0..3 {
            this.cluster.start(node)?;
        }
        let put = this.kv(0, "put key before")?;
        ensure!(put.status == 0, "{put:?}");
        Ok(this)
    }

    pub(crate) fn files(&self) -> &Path {
        self.directory.path()
    }

    fn file(&self, name: &str) -> PathBuf {
        self.files().join(name)
    }

    /// Runs `kv_client` against `node` with the certificate of `root`.
    pub(crate) fn kv(&self, node: usize, words: &str) -> Result<ProcessOutput> {
        let mut command = self.command(node, "20000", &dial_options(self.files(), "root"));
        command.args(words.split(' '));
        run(command, b"")
    }

    fn command(&self, node: usize, timeout_ms: &str, options: &[String]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        command
            .args(["--port", &self.cluster.port(node).to_string(), "--timeout-ms", timeout_ms])
            .args(options);
        command
    }

    /// Runs `kv_client` with `options`, checks that it is rejected without waiting for its timeout,
    /// and returns the error message.
    pub(crate) fn rejected(&self, options: &[String]) -> Result<String> {
        let rejection = |words: &[&str]| {
            let mut command = self.command(0, "3600000", options);
            command.args(words);
            let ended = run(command, b"")?;
            ensure!(ended.status == 4, "{words:?}: {ended:?}");
            Ok(ended.stderr)
        };
        rejection(&["status"])?;
        rejection(&["put", "key", "stolen"])
    }

    /// Waits until each node has reloaded a file whose name ends with `name`.
    fn wait_for_reload(&mut self, since: Instant, name: &str) -> Result<()> {
        for node in 0..3 {
            self.cluster.wait_for_line(node, since, |line| {
                line.contains("reloaded ") && line.ends_with(name)
            })?;
        }
        Ok(())
    }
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

/// Promise: Certificates.
#[test]
fn client_without_a_valid_certificate_is_rejected_with_a_reason() -> Result<()> {
    let this = Secured::bootstrapped()?;
    let other = this.file("other");
    issue(&other, "root")?;
    let ours = dial_options(this.files(), "root");
    let foreign = dial_options(&other, "root");
    for (options, why) in [
        (Vec::new(), "this node requires TLS"),
        (ours[..1].to_vec(), "a client certificate is required"),
        ([&ours[..1], &foreign[1..]].concat(), "does not trust the CA"),
        (foreign, "was signed by an untrusted CA"),
        (ours[1..].to_vec(), "was signed by an untrusted CA"),
    ] {
        let said = this.rejected(&options)?;
        ensure!(said.contains(why), "{options:?}: {said}");
    }
    let get = this.kv(0, "get key")?;
    ensure!(get.text() == "before\n", "{get:?}");
    Ok(())
}

#[test]
fn client_takes_urls_and_variables_and_the_cas_of_the_system() -> Result<()> {
    let this = Secured::bootstrapped()?;
    let url = |host: &str| format!("https://{host}:{}/", this.cluster.port(0));
    let get = |endpoint: &str, ca_variable: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        // Unlike etcdctl, the client verifies the server regardless of this variable.
        command.env_clear().env("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true");
        command.args(["get", "key", "--endpoints", endpoint]).env(ca_variable, this.file("ca.crt"));
        command.env("KVSTORE_CERT", this.file("root.crt")).arg("--key").arg(this.file("root.key"));
        run(command, b"")
    };
    for variable in ["KVSTORE_CACERT", "ETCDCTL_CACERT", "SSL_CERT_FILE"] {
        let found = get(&url("127.0.0.1"), variable)?;
        ensure!(found.text() == "before\n", "{variable}: {found:?}");
    }
    for (endpoint, variable, why) in [
        (url("localhost"), "KVSTORE_CACERT", "is not valid for localhost"),
        (
            url("127.0.0.1").replace("https", "http"),
            "KVSTORE_CACERT",
            "an http:// URL is plain text",
        ),
        (url("127.0.0.1") + ",http://127.0.0.1:1", "KVSTORE_CACERT", "mixes http:// and https://"),
    ] {
        let failed = get(&endpoint, variable)?;
        ensure!(failed.status != 0 && failed.stderr.contains(why), "{endpoint}: {failed:?}");
    }

    let mut probe = Command::new(program());
    probe.args(["probe", &(url("127.0.0.1") + "livez"), "--cacert"]).arg(this.file("ca.crt"));
    let probed = run(probe, b"")?;
    ensure!(probed.text() == "ok\n", "{probed:?}");
    Ok(())
}

#[test]
fn rust_client_verifies_an_https_url_with_its_credential_or_the_system_cas() -> Result<()> {
    let this = Secured::bootstrapped()?;
    let options = Options::new([format!("https://{}", this.cluster.endpoint(0))]);
    let client = Client::connect(options.clone().with_tls(credential(this.files(), "root")?))?;
    assert_eq!(client.get("key")?.value.unwrap(), "before");
    let error = Client::connect(options)?.get("key").unwrap_err();
    ensure!(error.to_string().contains("certificate"), "{error}");
    Ok(())
}

#[test]
fn redirect_is_verified_against_the_host_that_it_names() -> Result<()> {
    let mut this = Secured::bootstrapped()?;
    let transferred = this.kv(0, "transfer 1")?;
    ensure!(transferred.status == 0, "{transferred:?}");
    // The links stay open, but the leader's certificate is now only for the host at which the
    // client starts.
    let since = Instant::now();
    for words in ["node-1 localhost", "node-2 localhost", "node-3 localhost"] {
        issue(this.files(), words)?;
    }
    this.wait_for_reload(since, ".key")?;
    let client = |node| {
        let options = Options::new([format!("localhost:{}", this.cluster.port(node))]);
        let options = options
            .with_timeout(Duration::from_secs(3))
            .with_tls(credential(this.files(), "root")?);
        anyhow::Ok(Client::connect(options)?)
    };
    client(0)?.put("key", "direct")?;
    let follower = client(1)?;
    follower.get("key")?;
    // The follower may relay the write, but the client must not connect to 127.0.0.1.
    _ = follower.put("key", "redirected");
    this.cluster.wait_for_line(0, since, |line| {
        line.contains("the peer does not accept this certificate")
    })?;
    Ok(())
}

#[test]
fn node_with_the_wrong_certificate_file_does_not_start() -> Result<()> {
    let this = Secured::prepared()?;
    issue(&this.file("other"), "node-1 127.0.0.1")?;
    let options = |name| listen_options(this.files(), name);
    for (options, status, why) in [
        (options("root"), 1, "lacks serverAuth"),
        (options("other/node-1"), 1, "the other members would reject this one"),
        (options("none"), 1, "none.crt: No such file"),
        (options("node-1")[1..3].to_vec(), 2, "--cert-file requires --trusted-ca-file"),
    ] {
        let mut command = Command::new(program());
        let port = this.cluster.port(0).to_string();
        command
            .args(["--id", "1", "--port", &port, "--data-dir"])
            .arg(this.cluster.data(0))
            .args(options);
        let ended = run(command, b"")?;
        let last = ended.stderr.lines().last().unwrap_or_default();
        ensure!(ended.status == status && last.contains(why), "{ended:?}");
        ensure!(
            !this.cluster.data(0).exists(),
            "a failed start has left a directory behind: {why}"
        );
    }
    Ok(())
}

/// A `kv_client bench` process that runs until it is stopped.
struct Load(ChildGuard);

impl Load {
    fn begin(cluster: &Cluster, files: &Path) -> Result<Self> {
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
        command.args(dial_options(files, "root"));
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
    let load = Load::begin(&this.cluster, this.files())?;
    let since = Instant::now();
    let first = fs::read(this.file("node-1.crt"))?;
    fs::write(this.file("node-1.crt"), &first[..first.len() / 2])?;
    fs::copy(this.file("node-1.key"), this.file("node-2.key"))?;
    fs::remove_file(this.file("node-3.crt"))?;
    for node in 0..3 {
        this.cluster.wait_for_line(node, since, |line| {
            line.contains("the previous contents stay in force")
        })?;
        let put = this.kv(node, "put key meanwhile")?;
        ensure!(put.status == 0, "{put:?}");
    }
    let since = Instant::now();
    for id in 1..=3 {
        issue(this.files(), &format!("node-{id} 127.0.0.1"))?;
    }
    this.wait_for_reload(since, ".key")?;
    for node in 0..3 {
        let get = this.kv(node, "get key")?;
        ensure!(get.text() == "meanwhile\n", "{get:?}");
    }
    load.end()
}

#[test]
fn ca_rotation_under_load_disconnects_clients_of_the_old_ca() -> Result<()> {
    let mut this = Secured::bootstrapped()?;
    let new = this.file("new");
    certify(&new)?;
    let read = |file: PathBuf| fs::read_to_string(file);
    let new_ca = read(new.join("ca.crt"))?;
    let both = read(this.file("ca.crt"))? + &new_ca;
    let stolen = (&*read(this.file("root.crt"))?, &*read(this.file("root.key"))?);
    let thief = Options::new([this.cluster.endpoint(0)]).with_timeout(TIMEOUT);
    let thief = Client::connect(thief.with_tls(Credential::from_pem(Some(&both), Some(stolen))?))?;

    let since = Instant::now();
    for directory in [this.files(), &new] {
        fs::write(directory.join("ca.crt"), &both)?;
    }
    this.wait_for_reload(since, "ca.crt")?;
    let load = Load::begin(&this.cluster, &new)?;
    let since = Instant::now();
    for name in ["node-1.key", "node-1.crt", "node-2.key", "node-2.crt", "node-3.key", "node-3.crt"]
    {
        fs::rename(new.join(name), this.file(name))?;
    }
    this.wait_for_reload(since, ".key")?;
    thief.get("key")?;
    let since = Instant::now();
    fs::write(this.file("ca.crt"), new_ca)?;
    this.wait_for_reload(since, "ca.crt")?;

    eventually("a closed connection", || thief.get("key").err())?;
    let rejected = thief
        .get("key")
        .err()
        .context("a client with a certificate from the old CA is still connected")?;
    ensure!(matches!(rejected, Error::Unauthenticated(_)), "{rejected:?}");
    load.end()
}

#[test]
fn cluster_restarts_with_clocks_two_years_ahead_and_names_the_user_who_must_renew() -> Result<()> {
    let later = later("+2y");
    let mut this = Secured::bootstrapped()?;
    issue(this.files(), "root --days 365")?;
    for node in 0..3 {
        this.cluster.signal(node, Signal::TERM)?;
        this.cluster.wait_for_exit(node)?;
    }
    for node in 0..3 {
        let mut command = this.cluster.command(node);
        command.envs(later.clone());
        this.cluster.start_as(node, command)?;
    }
    let said = this.rejected(&dial_options(this.files(), "root"))?;
    ensure!(said.contains("has expired") && said.contains("CN=root"), "{said}");
    let mut renew = Command::new(program());
    renew.arg("certs").arg(this.files()).args(["root", "--days", "30"]).envs(later.clone());
    let renewed = run(renew, b"")?;
    ensure!(renewed.status == 0, "{renewed:?}");
    let mut get = this.command(1, "20000", &dial_options(this.files(), "root"));
    get.args(["get", "key"]).envs(later);
    let get = run(get, b"")?;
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
    issue(this.files(), "root --days 3650")?;
    for (by, is_reported) in [("+3600d", false), ("+3640d", true)] {
        let later = later(by);
        let mut command = this.command(0, "20000", &dial_options(this.files(), "root"));
        command.arg("status").envs(later);
        let status = run(command, b"")?;
        let warnings = status
            .text()
            .lines()
            .filter(|line| line.starts_with("WARNING: the certificate "))
            .count();
        let names = status.text().contains("the certificate of node 3 expires on");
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
    let load = Load::begin(&this.cluster, this.files())?;
    let since = Instant::now();
    let mut hello = Vec::new();
    credential(this.files(), "root")?.dial(&this.cluster.endpoint(0))?.seal(b"", &mut hello);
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
