//! The process operations that differ between systems, for Linux. `macos.rs` has the same
//! functions.

use std::path::PathBuf;
use std::{fs, io};

pub(super) use rustix::process::set_parent_process_death_signal;
use rustix::process::{Pid, getpid, set_child_subreaper};

use super::job::Process;

/// Returns the path of the running executable. It works even after an upgrade has replaced the
/// file.
pub(super) fn this_program() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// Makes this process the parent of each descendant whose parent exits.
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Reads the process table.
pub(super) fn processes() -> impl Iterator<Item = Process> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| {
        let id = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = fs::read(entry.path().join("stat")).ok()?;
        // The other fields follow the process name, which may contain any byte.
        let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        let mut fields = fields.split_whitespace();
        let is_zombie = fields.next()? == "Z";
        let mut next = || fields.next()?.parse().ok();
        Some(Process { id, parent: next()?, group: next()?, session: next()?, is_zombie })
    })
}

/// Returns `false`, because [`processes`] lists them all.
pub(super) fn has_unlisted_process(_group: Pid) -> bool {
    false
}
