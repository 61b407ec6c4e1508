//! The process operations that differ between systems, for Linux. `macos.rs` has the same
//! functions.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use rustix::process::Pid;
pub(super) use rustix::process::set_parent_process_death_signal;

use super::schedule::now;

/// Returns the path of the running executable. It works even after an upgrade has replaced the
/// file.
pub(super) fn this_program() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// Returns whether the group has a process that is not a zombie. Sending signal 0 would count
/// zombies. Returns `false` at `deadline`, because the search can be slow on a machine with many
/// processes.
pub(super) fn is_running(group: Pid, deadline: Duration) -> bool {
    let group = group.as_raw_nonzero().to_string();
    let is_member = |process: fs::DirEntry| {
        let stat = fs::read(process.path().join("stat")).ok()?;
        // The state, parent and group follow the process name, which may contain any byte.
        let mut fields = stat.rsplit(|byte| *byte == b')').next()?.split(|byte| *byte == b' ');
        Some(fields.nth(1)? != b"Z" && fields.nth(1)? == group.as_bytes())
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.take_while(|_| now() < deadline).any(|process| is_member(process) == Some(true))
}
