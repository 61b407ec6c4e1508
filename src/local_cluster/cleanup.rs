//! What ends with the demo, however that ends: its nodes, and their directory.
//!
//! A demo that is killed can see to neither. The system ends the nodes with it; and a process that waits for its
//! end removes the directory.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};

use super::proxy::Mesh;
use super::{Cluster, DIRECTORY_PREFIX};

/// A cluster of nodes of `program`, see [`Cluster::new`], that end with this process, and what removes their directory.
pub fn prepare(
    program: &Path,
    nodes: usize,
    arguments: impl Fn(usize, &[u16]) -> Vec<String>,
) -> Result<(Cluster, Cleaner)> {
    let ends_with = ["--ends-with".to_owned(), std::process::id().to_string()];
    let arguments = |node, ports: &[u16]| [&arguments(node, ports)[..], &ends_with].concat();
    let cluster = Cluster::new(program.to_owned(), nodes, arguments)?;
    let cleaner = Cleaner::start(program, cluster.directory())?;
    Ok((cluster, cleaner))
}

/// The same, where nodes reach each other over the cables of a mesh.
pub fn prepare_with_links(
    program: &Path,
    nodes: usize,
    more: impl Fn() -> Vec<String>,
) -> Result<(Cluster, Mesh, Cleaner)> {
    let mesh = Mesh::new(nodes)?;
    let (cluster, cleaner) = prepare(program, nodes, |node, _| [mesh.options(node), more()].concat())?;
    mesh.connect(|node| cluster.endpoint(node))?;
    Ok((cluster, mesh, cleaner))
}

/// From now on the system kills this process when `parent` ends, which started it from its first thread.
pub fn end_with(parent: i32) -> Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    // It may have ended before that.
    ensure!(getppid() == Pid::from_raw(parent), "process {parent}, which started this one, has ended");
    Ok(())
}

/// What the process does that removes the directory.
pub fn remove_after_demo(directory: &Path) -> Result<()> {
    let name = directory.file_name().context("no directory")?.to_string_lossy();
    ensure!(name.starts_with(DIRECTORY_PREFIX), "{name} is no directory of a demo");
    io::copy(&mut io::stdin(), &mut io::sink())?; // its other end is the demo's alone
    // The nodes are ended in the same moment, and may have created a file in it.
    while fs::remove_dir_all(directory).is_err_and(|error| error.kind() == ErrorKind::DirectoryNotEmpty) {}
    Ok(())
}

/// That process, seen from the demo. It is dropped after the cluster, and finds nothing to do then.
pub struct Cleaner {
    process: Child,
}

impl Cleaner {
    /// Starts it from `program`, where no key of the terminal reaches it.
    fn start(program: &Path, directory: &Path) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(["demo", "--remove"]).arg(directory).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { process: command.spawn().context("cannot start a process that cleans up")? })
    }
}

impl Drop for Cleaner {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.process.wait();
    }
}
