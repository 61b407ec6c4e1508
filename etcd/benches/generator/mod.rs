//! Builds the Go program in this directory, which sends loads through etcd's Go client. `main.go`
//! and `loads.go` describe its input and output.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

/// The directory in which Debian installs Go libraries. Building from it needs no network.
const GOPATH: &str = "/usr/share/gocode";

/// Compiles the program, and returns its path.
pub(crate) fn build() -> Result<PathBuf> {
    ensure!(
        Path::new(GOPATH).join("src/go.etcd.io/etcd/clientv3").is_dir()
            && Command::new("go").arg("version").output().is_ok(),
        "etcd's Go client is missing; install golang-go and golang-etcd-server-dev"
    );
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("generator");
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("etcd-load");
    let mut command = Command::new("go");
    command.envs([("GO111MODULE", "off"), ("GOPATH", GOPATH)]).current_dir(&source);
    let status = command.args(["build", "-o"]).arg(&program).status()?;
    ensure!(status.success(), "cannot build {}", source.display());
    Ok(program)
}
