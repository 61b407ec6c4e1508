//! Runs scripts that use python-etcd3, which speaks gRPC, and etcd3gw, which speaks JSON.

use std::process::Command;

use anyhow::Result;
use kvstore_testkit::setup::running;

use super::{run_with_faults, skip_for_missing, source};
use crate::certificates::{Files, words};
use crate::harness::Gateway;
use crate::session::enable_with_admin;

#[test]
fn python_etcd3_works_through_a_leader_kill() -> Result<()> {
    // gRPC's Python library sends a token only over TLS.
    let files = Files::new();
    let options = files.options("--cert-file @sec1.crt --key-file @sec1.key");
    run_script("etcd3", Some("python"), &options, &files.options("@ca.crt"))
}

#[test]
fn etcd3gw_works_through_a_leader_kill() -> Result<()> {
    run_script("etcd3gw", None, &[], &[])
}

/// Starts a gateway with `options`, and passes its port and then `arguments` to the script for
/// `module`. If the script has a `user`, authentication is on.
fn run_script(
    module: &str,
    user: Option<&str>,
    options: &[String],
    arguments: &[String],
) -> Result<()> {
    // Debian installs modules for its own interpreter, which need not be the first one in `PATH`.
    let has_module = |python: &&str| {
        let import = Command::new(python).args(["-c", &format!("import {module}")]).output();
        import.is_ok_and(|output| output.status.success())
    };
    let Some(python) = ["/usr/bin/python3", "python3"].into_iter().find(has_module) else {
        skip_for_missing(&format!("the Python module {module}"));
    };
    let (mut cluster, _) = running(3)?;
    if let Some(user) = user {
        // The script compacts, which needs the role `root`.
        enable_with_admin(&cluster, user)?;
    }
    let gateway = Gateway::start_with(&cluster, &words(options))?;
    let mut command = Command::new(python);
    command
        .arg("-u")
        .arg(source(&format!("with_{module}.py")))
        .arg(gateway.port().to_string())
        .args(arguments);
    run_with_faults(command, &mut cluster)
}
