//! Attacks TLS nodes and clients with external tools: `openssl` forges certificates and connects,
//! and `strace` eavesdrops.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvstore_core::types::{ClientId, ClusterTime};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::certificates::dial_options;
use kvstore_testkit::setup::{ChildGuard, bootstrapped, kv, run};
use kvstore_testkit::{require_program, skip};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::permissions::{kv_as, secured};
use crate::raw;

/// The `openssl` options that generate a new key, for a forged certificate or a forged CA.
const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";

/// Issues subtly invalid certificates, most of them signed by the cluster's real CA.
struct Forger(TempDir);

impl Forger {
    fn new(files: &Path) -> Result<Self> {
        let this = Self(TempDir::new()?);
        fs::write(
            this.0.path().join("own"),
            [fs::read(files.join("ca.key"))?, fs::read(files.join("ca.crt"))?].concat(),
        )?;
        this.openssl(&format!(
            "req -x509 {NEW_KEY} -days 9 -subj /O=prod -keyout key -out certificate"
        ))?;
        this.join(&["key", "certificate"], "other")?;
        Ok(this)
    }

    fn openssl(&self, words: &str) -> Result<()> {
        let made =
            Command::new("openssl").args(words.split(' ')).current_dir(self.0.path()).output()?;
        ensure!(made.status.success(), "{words}: {made:?}");
        Ok(())
    }

    fn join(&self, parts: &[&str], whole: &str) -> Result<PathBuf> {
        let parts = parts.iter().map(|part| fs::read(self.0.path().join(part)));
        let whole = self.0.path().join(whole);
        fs::write(&whole, parts.collect::<Result<Vec<_>, _>>()?.concat())?;
        Ok(whole)
    }

    /// Returns a file with a key and a certificate for `names` and `uses`. `ca` is `own` for the
    /// cluster's CA, or `other` for a forged one.
    fn issue(&self, ca: &str, names: &str, uses: &str) -> Result<PathBuf> {
        let extensions = format!("subjectAltName={names}\nextendedKeyUsage={uses}\n");
        fs::write(self.0.path().join("extensions"), extensions)?;
        self.openssl(&format!("req -new {NEW_KEY} -subj /CN=x -keyout key -out request"))?;
        self.openssl(&format!(
            "x509 -req -in request -CA {ca} -CAkey {ca} -CAcreateserial -days 9 -extfile \
             extensions -out certificate"
        ))?;
        self.join(&["key", "certificate"], "issued")
    }
}

/// Promise: Certificates.
#[test]
fn node_rejects_forged_client_certificates() -> Result<()> {
    require_program("openssl");
    let (mut cluster, files) = secured(1)?;
    let forger = Forger::new(files.path())?;
    let good = forger.issue("own", "DNS:eve", "clientAuth")?;
    fs::copy(&good, files.path().join("eve.crt"))?;
    fs::copy(&good, files.path().join("eve.key"))?;
    let put = kv_as(&cluster, files.path(), "eve", "put key good")?;
    ensure!(put.status == 0, "a valid certificate issued by openssl was rejected: {put:?}");
    let eve = ClientId::Ephemeral { born: ClusterTime(0), nonce: 1 };
    let words = [raw::client_hello(), raw::put(1, eve, "key", b"stolen")].concat();
    for (ca, uses, why) in
        [("own", "serverAuth", "lacks clientAuth"), ("other", "clientAuth", "an untrusted CA")]
    {
        let file = forger.issue(ca, "DNS:eve", uses)?;
        let since = Instant::now();
        let mut client = Command::new("openssl");
        client.args(["s_client", "-quiet", "-connect", &cluster.endpoint(0)]);
        client.arg("-cert").arg(&file).arg("-key").arg(&file);
        run(client, &words)?;
        cluster.wait_for_line(0, since, |line| {
            line.contains("rejected a connection") && line.contains(why)
        })?;
    }
    let get = kv_as(&cluster, files.path(), "root", "get key")?;
    ensure!(get.text() == "good\n", "{get:?}");
    Ok(())
}

/// Promise: Certificates.
#[test]
fn client_sends_no_data_to_a_node_with_a_forged_certificate() -> Result<()> {
    require_program("openssl");
    let (_cluster, files) = secured(1)?;
    let forger = Forger::new(files.path())?;
    for (ca, names, uses, why) in [
        ("own", "IP:127.0.0.2", "serverAuth", "is not valid for 127.0.0.1"),
        ("own", "IP:127.0.0.1", "clientAuth", "lacks serverAuth"),
        ("other", "IP:127.0.0.1", "serverAuth", "an untrusted CA"),
    ] {
        let file = forger.issue(ca, names, uses)?;
        let mut server = Command::new("openssl");
        server.args(["s_server", "-accept", "127.0.0.1:0", "-cert"]).arg(&file);
        server
            .arg("-key")
            .arg(&file)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut server = ChildGuard(server.spawn()?);
        let mut said = BufReader::new(server.0.stdout.take().context("no stdout")?);
        let mut line = String::new();
        while !line.starts_with("ACCEPT ") {
            line.clear();
            ensure!(said.read_line(&mut line)? > 0, "it does not listen");
        }
        let mut client = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        client.args([
            "--port",
            line["ACCEPT ".len()..].trim_end(),
            "--timeout-ms",
            "20000",
            "put",
            "key",
            "secret",
        ]);
        client.args(dial_options(files.path(), "root"));
        let put = run(client, b"")?;
        ensure!(put.status == 4 && put.stderr.contains(why), "{names}: {put:?}");
        server.0.kill()?;
        let mut heard = Vec::new();
        said.read_to_end(&mut heard)?;
        ensure!(!heard.windows(6).any(|bytes| bytes == b"secret"), "{names}");
    }
    Ok(())
}

/// Returns a trace of the node's socket traffic while `talk` runs, or `None` if `strace` cannot
/// attach.
fn overheard(
    cluster: &Cluster,
    node: usize,
    talk: impl FnOnce() -> Result<()>,
) -> Result<Option<String>> {
    let report = tempfile::NamedTempFile::new()?;
    let tracer = Command::new("strace")
        .args(["-f", "-s", "100000", "-e", "trace=%network", "-p"])
        .arg(cluster.pid(node)?.as_raw_nonzero().to_string())
        .arg("-o")
        .arg(report.path())
        .stderr(Stdio::piped())
        .spawn();
    let Ok(tracer) = tracer else { return Ok(None) };
    let mut tracer = ChildGuard(tracer);
    // The first line from `strace` says whether it has attached. The pipe stays open, because
    // a later warning would otherwise kill `strace` with SIGPIPE.
    let mut first = String::new();
    BufReader::new(tracer.0.stderr.as_mut().context("no stderr")?).read_line(&mut first)?;
    if !first.contains("attached") {
        return Ok(None);
    }
    talk()?;
    kill_process(Pid::from_child(&tracer.0), Signal::INT)?;
    tracer.0.wait()?;
    Ok(Some(fs::read_to_string(report.path())?))
}

/// Promise: Certificates.
#[test]
fn eavesdropper_sees_no_keys_or_values_with_tls() -> Result<()> {
    require_program("strace");
    let open = bootstrapped(3)?;
    let put = "put key_of_alice value_of_alice";
    let talk = || {
        let put = kv(&open, 0, put)?;
        ensure!(put.status == 0, "{put:?}");
        Ok(())
    };
    let Some(heard) = overheard(&open, 0, talk)? else {
        skip("strace is not permitted to trace processes");
    };
    let times = |heard: &str| {
        heard.matches("key_of_alice").count() + heard.matches("value_of_alice").count()
    };
    ensure!(times(&heard) >= 6, "without TLS: from the client, and to two nodes: {heard}");

    let (cluster, files) = secured(3)?;
    let talk = || {
        for words in [put, "get key_of_alice", "scan key"] {
            let ended = kv_as(&cluster, files.path(), "root", words)?;
            ensure!(ended.status == 0, "{ended:?}");
        }
        Ok(())
    };
    let heard = overheard(&cluster, 0, talk)?.context("it could listen before")?;
    ensure!(heard.matches("sendto(").count() >= 6 && times(&heard) == 0, "{heard}");
    Ok(())
}
