//! Tests `kv_client backup --last-copy`, which saves a node whose data directory is lost.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore::client::{Access, BackupError, BackupOptions};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::setup::{bootstrapped, client_of, eventually, kv, prepared};

use crate::backups::backup;
use crate::inspect::inspect;
use crate::permissions::{kv_as, secured};
use crate::restores::{kill, restore};

const LAST_COPY: &[&str] = &["--last-copy"];

/// Moves the directory of `node` away, and waits until the node has noticed that.
fn lose_directory(cluster: &mut Cluster, node: usize) -> Result<()> {
    let since = Instant::now();
    fs::rename(cluster.data(node), cluster.data(node).with_extension("lost"))?;
    cluster.wait_for_line(node, since, |line| line.contains("were deleted, moved or replaced"))?;
    Ok(())
}

/// Returns three nodes that have all applied a write of `colour`.
fn with_colour() -> Result<Cluster> {
    let cluster = bootstrapped(3)?;
    cluster.client()?.put("colour", "blue")?;
    for node in 0..3 {
        eventually("the write", || {
            kv(&cluster, node, "get colour --stale").ok().filter(|get| get.text() == "blue\n")
        })?;
    }
    Ok(cluster)
}

/// Promise: Fail-stop on disk errors.
#[test]
fn only_survivor_is_saved_only_on_request_and_restores_its_writes() -> Result<()> {
    let mut old = with_colour()?;
    kill(&mut old, 0)?;
    kill(&mut old, 1)?;
    lose_directory(&mut old, 2)?;
    let file = old.directory().join("last.db");
    let ordinary = backup(&old, 2, &file, &["--timeout-ms", "1000"])?;
    ensure!(ordinary.status == 4 && !file.exists(), "{ordinary:?}");

    let saved = backup(&old, 2, &file, LAST_COPY)?;
    ensure!(saved.status == 0 && saved.json()["node"] == 3, "{saved:?}");
    ensure!(saved.stderr.contains("lacks any acknowledged write that node 3"), "{saved:?}");
    let found = inspect(&file, &["--json"])?.json();
    ensure!(found["last_index"] == saved.json()["index"] && found["last_term"].is_u64(), "{found}");

    let mut new = prepared(1)?;
    ensure!(restore(&new, 0, &file)?.status == 0);
    new.start(0)?;
    ensure!(kv(&new, 0, "get colour")?.text() == "blue\n");
    Ok(())
}

#[test]
fn node_with_its_directory_refuses_with_and_without_a_leader() -> Result<()> {
    let mut cluster = with_colour()?;
    let file = cluster.directory().join("last.db");
    let check_refuses = |cluster: &Cluster| {
        let refused = backup(cluster, 0, &file, LAST_COPY)?;
        ensure!(refused.status == 4 && !file.exists(), "{refused:?}");
        ensure!(refused.text().contains("node 1 has not lost its data directory"), "{refused:?}");
        Ok(())
    };
    check_refuses(&cluster)?;
    kill(&mut cluster, 1)?;
    kill(&mut cluster, 2)?;
    eventually("the loss of the leader", || {
        cluster.status(0).ok().filter(|status| status.leader.is_none())
    })?;
    check_refuses(&cluster)
}

#[test]
fn copy_comes_from_the_only_endpoint_and_from_no_other_member() -> Result<()> {
    let mut cluster = with_colour()?;
    let client = client_of(&cluster, &[0], TIMEOUT)?;
    // The client learns of the other members here.
    client.put("colour", "red")?;
    lose_directory(&mut cluster, 2)?;
    let file = cluster.directory().join("last.db");
    let both = backup(&cluster, 2, &file, &["--last-copy", "--endpoints", &cluster.endpoint(0)])?;
    ensure!(both.status == 2 && both.text().contains("there are 2 endpoints"), "{both:?}");

    kill(&mut cluster, 0)?;
    kill(&mut cluster, 1)?;
    let options = BackupOptions::default().with_last_copy(true);
    let elsewhere = client.with_timeout(Duration::from_secs(1)).backup(&file, options.clone());
    ensure!(matches!(elsewhere, Err(BackupError::Cluster(_))) && !file.exists(), "{elsewhere:?}");
    ensure!(client_of(&cluster, &[2], TIMEOUT)?.backup(&file, options)?.node.0 == 3);
    Ok(())
}

/// Promise: Permissions.
#[test]
fn with_authentication_only_the_certificate_or_the_password_of_root_gets_the_copy() -> Result<()> {
    let (mut cluster, files) = secured(1)?;
    let password = files.path().join("password");
    fs::write(&password, "secret")?;
    kill(&mut cluster, 0)?;
    let mut command = cluster.command(0);
    command.arg("--root-password-file").arg(password);
    cluster.start_as(0, command)?;
    ensure!(kv_as(&cluster, files.path(), "root", "put colour blue")?.status == 0);
    lose_directory(&mut cluster, 0)?;

    let file = cluster.directory().join("last.db");
    let words = format!("--json backup --last-copy {}", file.display());
    let other = kv_as(&cluster, files.path(), "writer", &words)?;
    ensure!(other.json()["error"] == "forbidden", "{other:?}");
    let login = kv_as(&cluster, files.path(), "writer", &format!("--user root:wrong {words}"))?;
    ensure!(login.status == 4 && login.text().contains("password is wrong"), "{login:?}");
    ensure!(!file.exists());
    let login = kv_as(&cluster, files.path(), "writer", &format!("--user root:secret {words}"))?;
    ensure!(login.status == 0, "{login:?}");
    fs::remove_file(&file)?;

    let saved = kv_as(&cluster, files.path(), "root", &words)?;
    ensure!(saved.status == 0, "{saved:?}");
    let found = inspect(&file, &["--json"])?.json();
    ensure!(found["keys"] == 1 && found["authentication"] == true, "{found}");
    Ok(())
}

#[test]
fn root_password_saves_a_copy_of_several_chunks_without_tls_and_no_other_password_does()
-> Result<()> {
    let mut cluster = bootstrapped(3)?;
    let client = cluster.client()?;
    for key in 0..6 {
        client.put(key.to_string(), vec![b'v'; 1 << 20])?;
    }
    client.add_user_with_prefix("app", Some(b"other"), "app/", Access::ReadWrite)?;
    client.enable_auth(Some(b"secret"))?;
    ensure!(kv(&cluster, 2, "--user root:secret get --raw 5")?.status == 0);
    ensure!(kv(&cluster, 2, "--user root:secret get --stale --raw 5")?.status == 0);
    kill(&mut cluster, 0)?;
    kill(&mut cluster, 1)?;
    lose_directory(&mut cluster, 2)?;
    let file = cluster.directory().join("last.db");
    for options in [LAST_COPY, &["--last-copy", "--user", "app:other"]] {
        let refused = backup(&cluster, 2, &file, options)?;
        ensure!(refused.json()["error"] == "forbidden" && !file.exists(), "{refused:?}");
    }
    let saved = backup(&cluster, 2, &file, &["--last-copy", "--user", "root:secret"])?;
    ensure!(saved.status == 0 && inspect(&file, &["--json"])?.json()["keys"] == 6, "{saved:?}");
    Ok(())
}
