//! Tests the revocations that the cluster stores, and the warnings about certificates.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvstore::client::{Client, KeyRange, Options, WatchOptions};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::certificates::{
    REVOCATION_LIST, certify, credential, dial_options, issue, revoke,
};
use kvstore_testkit::setup::{eventually, prepared, program, run};
use tempfile::TempDir;

use crate::permissions::{kv_as, secured};
use crate::restores::{kill, restore};

/// Runs `kv_client` as `root`, and returns its output if it exits with `status`. An `@` in `words`
/// stands for the directory `files`.
fn as_root(cluster: &Cluster, files: &Path, words: &str, status: i32) -> Result<String> {
    let ended =
        kv_as(cluster, files, "root", &words.replace('@', &format!("{}/", files.display())))?;
    ensure!(ended.status == status, "{words}: {ended:?}");
    Ok(format!("{}{}", ended.text(), ended.stderr))
}

/// Returns whether `node` tells the client `name` that its certificate is revoked.
fn rejects(cluster: &Cluster, node: usize, files: &Path, name: &str) -> Result<bool> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--endpoints", &cluster.endpoint(node), "get", "--stale", "key"]);
    command.args(dial_options(files, name));
    Ok(run(command, b"")?.stderr.contains("was revoked"))
}

/// Promise: Certificates.
#[test]
fn revocation_ends_connections_and_holds_on_a_replaced_node_until_it_is_lifted() -> Result<()> {
    let (mut cluster, files) = secured(3)?;
    let files = files.path();
    let options = Options::new([cluster.endpoint(2)]).with_timeout(TIMEOUT);
    let options = options.with_tls(credential(files, "writer")?);
    let writer = Client::connect(options.clone())?;
    writer.put("key", "1")?;
    let mut watcher =
        Client::connect(options)?.watch(KeyRange::key("key"), WatchOptions::default())?;
    let serial = credential(files, "writer")?.certificate().context("no certificate")?.serial;
    for _ in 0..2 {
        ensure!(as_root(&cluster, files, "certificate revoke @writer.crt", 0)?.contains(&serial));
    }
    ensure!(writer.get("key").is_err() && writer.put("key", "2").is_err());
    // The leader rejects each new request, but only the end of its connection stops a watch.
    eventually("the watch ends", || {
        (watcher.next_timeout(Duration::ZERO).is_err() || !watcher.is_connected()).then_some(())
    })?;
    let list = as_root(&cluster, files, "certificate list", 0)?;
    ensure!(
        list.lines().count() == 2 && list.contains(&format!("writer  {serial}  CN=")),
        "{list}"
    );

    kill(&mut cluster, 2)?;
    fs::remove_dir_all(cluster.data(2))?;
    as_root(&cluster, files, "member replace 3", 0)?;
    let mut command = cluster.command(2);
    command.arg("--join");
    cluster.start_as(2, command)?;
    eventually("the new leader", || as_root(&cluster, files, "transfer 3", 0).ok())?;
    for node in 0..3 {
        ensure!(rejects(&cluster, node, files, "writer")?, "node {node}");
        ensure!(!rejects(&cluster, node, files, "observer")?, "node {node}");
    }

    as_root(&cluster, files, &format!("certificate lift {serial}"), 0)?;
    eventually("a write", || writer.put("key", "3").ok())?;
    ensure!(
        as_root(&cluster, files, &format!("certificate lift {serial}"), 1)?.contains("not revoked")
    );
    Ok(())
}

#[test]
fn command_refuses_its_own_certificate_and_a_ca_and_never_cuts_off_a_member() -> Result<()> {
    let (mut cluster, files) = secured(2)?;
    let files = files.path();
    let own = credential(files, "root")?.certificate().context("no certificate")?.serial;
    for (words, why) in [
        ("@root.crt", "would lock out"),
        (&format!("--issuer @ca.crt --serial 00{}", own.to_uppercase()), "would lock out"),
        ("@ca.crt", "is not a client's"),
        ("@writer.key", "has no certificate"),
        ("@missing.crt", "No such file"),
        ("--issuer @writer.crt --serial 1", "must have only the CA"),
    ] {
        let refusal = as_root(&cluster, files, &format!("certificate revoke {words}"), 2)?;
        ensure!(refusal.contains(why), "{refusal}");
    }
    let note = as_root(&cluster, files, "certificate revoke @node-2.crt", 0)?;
    ensure!(note.contains("a server can still present it"), "{note}");
    kill(&mut cluster, 1)?;
    cluster.start(1)?;
    as_root(&cluster, files, "put key 1", 0)?;
    ensure!(rejects(&cluster, 0, files, "node-2")?);
    Ok(())
}

#[test]
fn renewal_prints_a_command_whose_revocation_outlasts_a_snapshot_and_a_restore() -> Result<()> {
    let (mut cluster, files) = secured(1)?;
    let files = files.path();
    for extension in ["crt", "key"] {
        fs::copy(
            files.join(format!("writer.{extension}")),
            files.join(format!("old.{extension}")),
        )?;
    }
    let mut renewal = Command::new(program());
    renewal.arg("certs").arg(files).arg("writer");
    let printed = run(renewal, b"")?;
    let (_, advice) = printed.text().split_once("kv_client ").context("no advice")?;
    as_root(&cluster, files, advice.trim_end(), 0)?;
    as_root(&cluster, files, "snapshot", 0)?;
    kill(&mut cluster, 0)?;
    cluster.start(0)?;
    as_root(&cluster, files, "backup @backup.db", 0)?;
    ensure!(rejects(&cluster, 0, files, "old")? && !rejects(&cluster, 0, files, "writer")?);

    let mut restored = prepared(1)?;
    let report = restore(&restored, 0, &files.join("backup.db"))?;
    ensure!(report.text().contains("1 revoked certificates. Repeat any later"), "{report:?}");
    restored.start(0)?;
    assert_eq!(restored.client()?.revocations()?.value.len(), 1);
    Ok(())
}

#[test]
fn status_names_a_list_of_another_ca_and_nodes_with_different_lists() -> Result<()> {
    let (mut cluster, files) = secured(2)?;
    let files = files.path();
    let status = as_root(&cluster, files, "status", 0)?;
    ensure!(!status.contains("revocation"), "{status}");
    let other = TempDir::new()?;
    certify(other.path())?;
    revoke(other.path(), &["root"])?;
    kill(&mut cluster, 1)?;
    let mut command = Command::new(program());
    let own = cluster.command(1);
    command.args(own.get_args().filter(|it| !it.to_string_lossy().contains(REVOCATION_LIST)));
    command.arg("--client-crl-file").arg(other.path().join(REVOCATION_LIST));
    cluster.start_as(1, command)?;
    as_root(&cluster, files, "put key 1", 0)?;
    let status = as_root(&cluster, files, "status", 0)?;
    ensure!(status.contains("nodes 1 and 2 have different revocation lists"), "{status}");
    ensure!(status.contains("WARNING: node 2: its revocation file has a list of"), "{status}");
    Ok(())
}

#[test]
fn status_names_a_recent_client_whose_certificate_expires_until_it_is_revoked() -> Result<()> {
    let (cluster, files) = secured(1)?;
    let files = files.path();
    let warns =
        || Ok::<_, anyhow::Error>(as_root(&cluster, files, "status", 0)?.contains("WARNING"));
    issue(files, "late --days 31")?;
    issue(files, "soon --days 29")?;
    ensure!(kv_as(&cluster, files, "late", "put key 1")?.status == 0 && !warns()?);
    ensure!(kv_as(&cluster, files, "soon", "put key 1")?.status == 0);
    ensure!(as_root(&cluster, files, "status", 0)?.contains("of the client soon (serial "));
    as_root(&cluster, files, "certificate revoke @soon.crt", 0)?;
    ensure!(!warns()?);
    Ok(())
}
