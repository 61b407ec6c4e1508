//! Ensures that the demo's nodes and temporary directory do not outlive it.
//!
//! A demo that is killed cannot clean up. Instead, the nodes are killed when their parent exits,
//! and a helper process waits for that exit and removes the directory.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, getppid};

use super::{Cluster, DIRECTORY_PREFIX};

/// Prepares a cluster (see [`Cluster::new`]) whose nodes are killed when this process exits, and
/// starts the helper that removes its directory.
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

/// Arranges for this process to be killed when `parent` exits. The parent must have spawned it from
/// its main thread, because Linux ties the signal to the spawning thread.
pub fn end_with(parent: i32) -> Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // Other systems have no parent-death signal, so poll for the parent's exit. A stopped node then
    // exits only once it is continued.
    #[cfg(not(target_os = "linux"))]
    std::thread::spawn(move || {
        while getppid() == Pid::from_raw(parent) {
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        signal_hook::low_level::raise(Signal::KILL.as_raw())
    });
    // The parent may have exited before the signal was registered.
    ensure!(getppid() == Pid::from_raw(parent), "the parent process {parent} has already exited");
    Ok(())
}

/// Runs the cleanup helper: waits for the demo to exit, then removes `directory`.
pub fn remove_after_demo(directory: &Path) -> Result<()> {
    let name = directory
        .file_name()
        .context("the path to remove has no directory name")?
        .to_string_lossy();
    ensure!(
        name.starts_with(DIRECTORY_PREFIX),
        "{name} is not a demo directory, so it is not removed"
    );
    // This returns when the demo closes its end of the stdin pipe.
    io::copy(&mut io::stdin(), &mut io::sink())?;
    // Retry the removal, because a node that has not been killed yet may still create a file.
    while fs::remove_dir_all(directory)
        .is_err_and(|error| error.kind() == ErrorKind::DirectoryNotEmpty)
    {}
    Ok(())
}

/// A handle to the helper process that removes the demo's directory if the demo is killed. After a
/// normal exit, the cluster has already removed the directory, so the helper has nothing to do.
pub struct Cleaner {
    process: Child,
}

impl Cleaner {
    /// Spawns the cleanup helper in a separate process group, so that Ctrl-C does not kill it with
    /// the demo.
    fn start(program: &Path, directory: &Path) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(["demo", "--remove"]).arg(directory).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { process: command.spawn().context("cannot start the cleanup process")? })
    }
}

impl Drop for Cleaner {
    fn drop(&mut self) {
        // `wait` first closes the cleanup helper's stdin, which is the helper's signal to clean up
        // and exit.
        let _ = self.process.wait();
    }
}
