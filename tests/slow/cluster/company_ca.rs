//! A node and its clients with certificates that `openssl` issued from a root CA and several
//! intermediates.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore::client::{Client, Options};
use kvstore_local_cluster::{Cluster, TIMEOUT, list_of_others};
use kvstore_testkit::certificates::{credential, dial_options, listen_options, revoke};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{CALM, ProcessOutput, eventually, program, run};
use rustix::process::Signal;
use tempfile::TempDir;

/// Creates the CAs and one directory per identity. The keys are SEC 1 after `EC PARAMETERS`,
/// PKCS #1 and PKCS #8, and each certificate follows openssl's description of it. Only `ours` is in
/// the node's `ca.crt`, without a final newline.
const SCRIPT: &str = r#"
sec1() { openssl ecparam -name prime256v1 -genkey -out $1; }
pkcs1() { openssl genrsa -traditional -out $1 2048; }
pkcs8() { openssl genpkey -algorithm ed25519 -out $1; }
issue() { # name, key format, issuer, days, extensions
    $2 $1.key
    printf "$5" >extensions
    openssl req -new -key $1.key -subj /CN=$1 |
        openssl x509 -req -CA $3.crt -CAkey $3.key -CAcreateserial -days $4 \
            -extfile extensions -text -out $1.crt
}
identity() { # name, key format, issuer, names, trusted CA
    issue $1 $2 $3 365 "subjectAltName=$4\nextendedKeyUsage=serverAuth,clientAuth"
    mkdir $1
    cp $1.key $1/tls.key
    cat $1.crt $3.crt root.crt >$1/tls.crt
    printf %s "$(cat $5.crt)" >$1/ca.crt
}
sec1 root.key
openssl req -x509 -key root.key -subj /CN=root -days 3650 -out root.crt
issue ours sec1 root 10 basicConstraints=critical,CA:TRUE
issue sibling pkcs8 root 900 basicConstraints=critical,CA:TRUE
identity node sec1 ours IP:127.0.0.1 ours
identity alice pkcs1 ours DNS:alice root
identity bob pkcs8 sibling DNS:bob root
openssl pkey -in ours.key -out node/ca.key # signs the revocation list
"#;

/// Runs [`SCRIPT`] and starts the node.
fn start() -> Result<(Cluster, TempDir)> {
    let files = TempDir::new()?;
    let made = Command::new("sh").args(["-ec", SCRIPT]).current_dir(files.path()).output()?;
    ensure!(made.status.success(), "{made:?}");
    revoke(&files.path().join("node"), &[])?;
    let mut cluster = Cluster::new(program(), 1, |node, ports| {
        let mut arguments = list_of_others(node, ports);
        arguments.extend(listen_options(&files.path().join("node"), "tls"));
        arguments.extend(CALM.map(str::to_owned));
        arguments
    })?;
    cluster.start(0)?;
    Ok((cluster, files))
}

fn kv_as(cluster: &Cluster, files: &TempDir, user: &str, words: &str) -> Result<ProcessOutput> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--port", &cluster.port(0).to_string(), "--timeout-ms", "20000"]);
    command.args(words.split(' ')).args(dial_options(&files.path().join(user), "tls"));
    run(command, b"")
}

/// Promise: Certificates.
#[test]
fn sibling_intermediate_is_trusted_only_once_it_is_appended_to_ca_crt() -> Result<()> {
    require_program("openssl");
    let since = Instant::now();
    let (mut cluster, files) = start()?;
    cluster.wait_for_line(0, since, |line| {
        line.contains("trusting certificates from the CA \"CN=ours\"")
    })?;
    let put = kv_as(&cluster, &files, "alice", "put key alice")?;
    ensure!(put.status == 0, "{put:?}");
    let put = kv_as(&cluster, &files, "bob", "put key bob")?;
    ensure!(put.status == 4 && put.stderr.contains("issued by \"CN=sibling\""), "{put:?}");
    cluster.wait_for_line(0, since, |line| {
        line.contains("CN=bob") && line.contains("an untrusted CA")
    })?;

    let append = "openssl x509 -in sibling.crt >>node/ca.crt";
    ensure!(Command::new("sh").args(["-ec", append]).current_dir(files.path()).status()?.success());
    cluster.wait_for_line(0, since, |line| {
        line.contains("trusting certificates") && line.contains("CN=sibling")
    })?;
    eventually("a write by bob", || {
        kv_as(&cluster, &files, "bob", "put key bob").ok().filter(|put| put.status == 0)
    })?;
    Ok(())
}

#[test]
fn intermediate_that_expires_soon_is_named_in_the_log_the_status_and_the_client() -> Result<()> {
    require_program("openssl");
    let since = Instant::now();
    let (mut cluster, files) = start()?;
    let name = "the CA \"CN=ours\"";
    cluster
        .wait_for_line(0, since, |line| line.contains(name) && line.contains("is valid until"))?;
    let status = kv_as(&cluster, &files, "alice", "status")?;
    ensure!(status.text().contains(&format!("WARNING: {name}")), "{status:?}");
    ensure!(status.stderr.contains(&format!("note: {name}")), "{status:?}");
    Ok(())
}

#[test]
fn running_client_presents_its_new_certificate_when_it_reconnects() -> Result<()> {
    require_program("openssl");
    let (mut cluster, files) = start()?;
    let file = |name: &str| files.path().join(name);
    let options = Options::new([cluster.endpoint(0)]).with_timeout(TIMEOUT);
    let client = Client::connect(options.with_tls(credential(&file("alice"), "tls")?))?;
    client.put("key", "before")?;
    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    // The node rejects the old certificate after its restart, and accepts one from the sibling CA.
    revoke(&file("node"), &["../alice/tls"])?;
    fs::copy(file("root.crt"), file("node/ca.crt"))?;
    for part in ["tls.key", "tls.crt"] {
        fs::copy(file("bob").join(part), file("alice").join(part))?;
    }
    cluster.start(0)?;
    eventually("a read with the new certificate", || client.get("key").ok())?;
    Ok(())
}
