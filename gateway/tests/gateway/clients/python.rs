//! Runs scripts that use python-etcd3, which speaks gRPC, and etcd3gw, which speaks JSON.

use std::process::Command;

use anyhow::Result;
use testkit::setup::running;

use super::{report_missing, run_with_faults, source};
use crate::harness::Gateway;

#[test]
fn python_etcd3_works_through_a_leader_kill() -> Result<()> {
    run_script("etcd3")
}

#[test]
fn etcd3gw_works_through_a_leader_kill() -> Result<()> {
    run_script("etcd3gw")
}

fn run_script(module: &str) -> Result<()> {
    // Debian installs modules for its own interpreter, which need not be the first one in `PATH`.
    let has_module = |python: &&str| {
        let import = Command::new(python).args(["-c", &format!("import {module}")]).output();
        import.is_ok_and(|output| output.status.success())
    };
    let Some(python) = ["/usr/bin/python3", "python3"].into_iter().find(has_module) else {
        report_missing(&format!("the Python module {module}"));
        return Ok(());
    };
    let (mut cluster, _) = running(3)?;
    let gateway = Gateway::start(&cluster)?;
    let mut command = Command::new(python);
    command.arg("-u").arg(source(&format!("with_{module}.py"))).arg(gateway.port().to_string());
    run_with_faults(command, &mut cluster)
}
