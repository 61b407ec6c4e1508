//! Builds `client.go` with etcd's Go client, and runs it against the gateway.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use kvstore_testkit::require_program;
use kvstore_testkit::setup::running;

use super::{Process, run_with_faults, skip_for_missing, source};
use crate::harness::Gateway;
use crate::session::enable_with_admin;

/// Where Debian installs Go libraries. Building from there needs no network.
const GOPATH: &str = "/usr/share/gocode";

#[test]
fn go_client_and_its_concurrency_recipes_work_through_leader_kills() -> Result<()> {
    require_program("go");
    if !Path::new(GOPATH).join("src/go.etcd.io/etcd/clientv3").is_dir() {
        skip_for_missing("golang-etcd-server-dev");
    }
    let directory = tempfile::tempdir()?;
    let program = directory.path().join("client");
    let mut build = Command::new("go");
    build.args(["build", "-o"]).arg(&program).arg(source("client.go"));
    build.envs([("GOPATH", GOPATH), ("GO111MODULE", "off")]);
    Process::start(build)?.finish()?;

    let (mut cluster, _) = running(3)?;
    // The client compacts, which needs the role `root`.
    enable_with_admin(&cluster, "go")?;
    // The client spreads consecutive calls over its endpoints, which checks that gateways keep no
    // state, and accept each other's tokens.
    let gateways = [Gateway::start(&cluster)?, Gateway::start(&cluster)?];
    let mut command = Command::new(program);
    command.args(gateways.iter().map(Gateway::url));
    run_with_faults(command, &mut cluster)
}
