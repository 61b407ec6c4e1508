//! Runs kube-apiserver on the gateway. `kubernetes.py` generates the load and checks the results.
//!
//! By default the leader is killed twice and frozen once. `KUBERNETES_SECONDS=600` spreads ten kills and
//! three freezes over ten minutes, which is long enough for kube-apiserver to compare its caches with the
//! store.

use std::env;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use kvstore::local_cluster::free_ports;
use testkit::is_installed;
use testkit::kubernetes::{TOKEN, apiserver_command};
use testkit::setup::running;

use super::{Process, run_with_faults, source};
use crate::harness::Gateway;

const COMPACTION_SECONDS: u32 = 5;

#[test]
fn kube_apiserver_does_not_notice_leader_kills_and_freezes() -> Result<()> {
    if !["kube-apiserver", "openssl", "python3"].into_iter().all(is_installed) {
        return Ok(());
    }
    let (mut cluster, _) = running(3)?;
    let gateway = Gateway::start(&cluster)?;
    let directory = tempfile::tempdir()?;
    let ports = free_ports(1)?;
    let port = ports[0].number();
    let mut apiserver = start_apiserver(directory.path(), port, &gateway)?;

    let mut load = Command::new("python3");
    load.arg("-u").arg(source("kubernetes.py")).current_dir(directory.path());
    load.args([format!("--port={port}"), format!("--token={TOKEN}")]);
    load.arg(format!("--compaction-seconds={COMPACTION_SECONDS}"));
    match env::var("KUBERNETES_SECONDS") {
        Ok(seconds) => load.args(["--kills=10", "--freezes=3", "--seconds", &seconds]),
        Err(_) => load.args(["--kills=2", "--freezes=1", "--seconds=4"]),
    };
    run_with_faults(load, &mut cluster).inspect_err(|_| println!("{}", apiserver.tail()))
}

fn start_apiserver(directory: &Path, port: u16, gateway: &Gateway) -> Result<Process> {
    let mut command = apiserver_command(directory, port, &gateway.url())?;
    command.arg(format!("--etcd-compaction-interval={COMPACTION_SECONDS}s"));
    // With this variable, kube-apiserver panics if a cache differs from the store.
    command.env("KUBE_WATCHCACHE_CONSISTENCY_CHECKER", "true");
    let mut apiserver = Process::start(command)?;
    apiserver.wait_for("Serving securely on")?;
    Ok(apiserver)
}
