//! Builds the `kvstore` program, and runs three of its processes as a cluster.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};
use kvstore_client::Client;
use kvstore_local_cluster::cleanup::{Cleaner, prepare};
use kvstore_local_cluster::{Cluster, TIMEOUT, list_of_others};
use serde_json::Value;

const NODES: usize = 3;

/// A node's role in the cluster.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    Leader,
    Follower,
}

/// A new cluster. Its processes and its directory are removed when it is
/// dropped, and also if this process is killed.
pub(crate) struct Nodes {
    pub(crate) cluster: Cluster,
    _cleaner: Cleaner,
}

impl Nodes {
    /// Starts the nodes with the default settings, and returns once they have a leader.
    pub(crate) fn start() -> Result<Self> {
        let (cluster, _cleaner) = prepare(program()?, NODES, list_of_others)?;
        let mut nodes = Self { cluster, _cleaner };
        for node in 0..NODES {
            nodes.cluster.start(node)?;
        }
        nodes.cluster.wait_until_whole()?;
        Ok(nodes)
    }

    /// Waits until all nodes are up to date. Returns the index of a node that has `role`, and a new
    /// client that prefers that node.
    pub(crate) fn connect(&self, role: Role) -> Result<(usize, Client)> {
        let leader = self.cluster.wait_until_whole()?;
        let node = match role {
            Role::Leader => leader,
            Role::Follower => (leader + 1) % NODES,
        };
        Ok((node, self.cluster.client_of(node)?.with_timeout(TIMEOUT)))
    }
}

/// Returns the path of the `kvstore` program, which the first call builds.
fn program() -> Result<&'static Path> {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    if let Some(path) = PROGRAM.get() {
        return Ok(path);
    }
    let path = build()?;
    Ok(PROGRAM.get_or_init(|| path))
}

/// Builds `kvstore` as `make` does, and returns its path. Cargo builds a program for a benchmark
/// only if both are in one package, and `cargo test` would then compile criterion.
fn build() -> Result<PathBuf> {
    // The first newline ends criterion's status line.
    eprintln!("\nBuilding kvstore for the benchmarks that run a cluster");
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo
        .args(["build", "--release", "--bin", "kvstore"])
        .arg("--message-format=json-render-diagnostics")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
        .stderr(Stdio::inherit());
    // Cargo describes this package in these variables. The build script of ring runs again whenever
    // they change, so this build and the user's next one would both recompile most crates.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    let output = cargo.output().context("cannot start cargo")?;
    ensure!(output.status.success(), "cannot build kvstore: cargo ended with {}", output.status);
    // The nodes' syncs would otherwise wait while the kernel writes the build's files to the disk.
    rustix::fs::sync();
    serde_json::Deserializer::from_slice(&output.stdout)
        .into_iter::<Value>()
        .map_while(Result::ok)
        .find_map(|message| message["executable"].as_str().map(PathBuf::from))
        .context("cargo did not report the path of kvstore")
}
