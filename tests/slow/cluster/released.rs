//! Starts this build on the files that each release has written. `tests/golden/README.md`
//! describes them.

use std::process::Command;

use anyhow::{Result, ensure};
use kvstore_testkit::released::{check_transcript, for_each_release, unpack};
use kvstore_testkit::setup::{prepared_with, program, run};

/// Promise: Rolling upgrades.
#[test]
fn data_directory_keeps_its_keys_leases_users_history_and_sessions() -> Result<()> {
    for_each_release("kvstore", |folder| {
        let mut cluster = prepared_with(1, &["--join"])?;
        unpack(folder, &cluster.data(0))?;
        cluster.start(0)?;
        check_transcript(cluster.port(0), &folder.join("keys.txt"))?;
        check_transcript(cluster.port(0), &folder.join("history.txt"))
    })
}

/// Promise: Rolling upgrades.
#[test]
fn backup_restores_its_keys_leases_and_users() -> Result<()> {
    ["kvstore", "kv_etcd"].into_iter().try_for_each(|name| {
        for_each_release(name, |folder| {
            let mut cluster = prepared_with(1, &["--join"])?;
            let mut restore = Command::new(program());
            restore.arg("restore").arg(folder.join("backup"));
            restore.args(["--id", "1", "--port", &cluster.port(0).to_string()]);
            restore.arg("--data-dir").arg(cluster.data(0));
            let output = run(restore, b"")?;
            ensure!(output.status == 0, "{output:?}");
            cluster.start(0)?;
            check_transcript(cluster.port(0), &folder.join("keys.txt"))
        })
    })
}
