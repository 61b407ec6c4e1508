//! The process operations that differ between systems, for macOS. `linux.rs` has the same
//! functions.

pub(super) use std::env::current_exe as this_program;
use std::io;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, test_kill_process_group, waitid};
pub(crate) use tempfile::tempfile as nameless_file;

use super::job::Process;

/// Whether [`descendants`] lists any.
pub(super) const LISTS_PROCESSES: bool = false;

/// Does nothing, because macOS cannot signal a process when its parent dies. Only `kv_client` ends
/// the command of a killed watchdog.
pub(super) fn set_parent_process_death_signal(_: Option<Signal>) -> io::Result<()> {
    Ok(())
}

/// Does nothing, because macOS gives every orphan to launchd.
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

/// Returns no process, because macOS has no `/proc`. The job is then only the command's group.
pub(super) fn descendants(_: &[Pid], _: Duration) -> Vec<Process> {
    Vec::new()
}

/// Returns whether this process has children, and none has exited. The command is the watchdog's
/// only child.
pub(super) fn has_running_child() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    matches!(waitid(WaitId::All, options), Ok(None))
}

/// Returns `false`, because no search finds a child to ask about.
pub(super) fn is_running_child(_: Pid) -> bool {
    false
}

/// Returns no process, because [`has_unlisted_process`] finds the job.
pub(super) fn hidden_children(_: Pid, _: bool, _: Duration) -> impl Iterator<Item = Process> {
    std::iter::empty()
}

/// Returns whether the group has a process that is not a zombie. Unlike Linux, macOS rejects a
/// signal to a group that has only zombies.
pub(super) fn has_unlisted_process(group: Pid) -> bool {
    test_kill_process_group(group).is_ok()
}
