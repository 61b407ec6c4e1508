//! The process operations that differ between systems, for macOS. `linux.rs` has the same
//! functions.

pub(super) use std::env::current_exe as this_program;
use std::io;
use std::time::Duration;

use rustix::process::{Pid, Signal, test_kill_process_group};

use super::schedule::now;

/// Does nothing, because macOS cannot signal a process when its parent dies. Only the watchdog ends
/// the command of a killed `kv_client`.
pub(super) fn set_parent_process_death_signal(_: Option<Signal>) -> io::Result<()> {
    Ok(())
}

/// Returns whether the group has a process that is not a zombie, or `false` at `deadline`. Unlike
/// Linux, macOS rejects a signal to a group that has only zombies.
pub(super) fn is_running(group: Pid, deadline: Duration) -> bool {
    now() < deadline && test_kill_process_group(group).is_ok()
}
