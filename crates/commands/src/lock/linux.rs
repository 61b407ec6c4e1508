//! The process operations that differ between systems, for Linux. `macos.rs` has the same
//! functions.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use nix::unistd::{getpgid, getsid};
use rustix::io::Errno;
pub(super) use rustix::process::set_parent_process_death_signal;
use rustix::process::{Pid, RawPid, WaitId, WaitIdOptions, getpid, set_child_subreaper, waitid};

use super::job::Process;
use super::schedule::now;

/// Whether [`processes`] lists any.
pub(super) const LISTS_PROCESSES: bool = true;
/// The highest value that `kernel.pid_max` can have.
const HIGHEST_PID_LIMIT: RawPid = 1 << 22;
/// The default of `kernel.pid_max`. Trying this number of process ids takes a few milliseconds.
const QUICK_SEARCH_IDS: usize = 1 << 15;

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
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| process(Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?))
}

/// Reads one entry of the process table.
pub(super) fn process(id: Pid) -> Option<Process> {
    let stat = String::from_utf8_lossy_owned(fs::read(format!("/proc/{id}/stat")).ok()?);
    // The name may contain any character, also a parenthesis.
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    let mut fields = fields.split_whitespace();
    let state = fields.next()?;
    let mut next = || fields.next()?.parse().ok();
    let (parent, group, session) = (next()?, next()?, next()?);
    // A process also shows as a zombie if only its first thread has exited.
    let is_zombie = state == "Z" && fields.nth(13)?.parse::<u32>().ok()? <= 1;
    Some(Process { id, name: name.to_owned(), parent, group, session, is_zombie })
}

/// Returns whether this process has a child that has not exited.
pub(super) fn has_running_child() -> bool {
    is_running_child(WaitId::All)
}

/// Returns whether `id` selects a running child. A wait for a stop fails for any other process, even
/// for a child that has exited and is not reaped yet.
fn is_running_child(id: WaitId<'_>) -> bool {
    let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(waitid(id, options), Err(Errno::CHILD))
}

/// Returns a running child of the `local` process that `is_wanted`, if `/proc` is mounted with
/// `hidepid`. That option hides the processes of other users, so this tries the process ids from `first`
/// on, until `deadline`. It may stop after the newest id, unless such a child `is_certain`.
pub(super) fn hidden_child(
    first: Pid,
    local: &Process,
    is_certain: bool,
    deadline: Duration,
    is_wanted: impl Fn(&Process) -> bool,
) -> Option<Process> {
    fs::read_to_string("/proc/self/mounts").ok().filter(|mounts| mounts.contains("hidepid="))?;
    let number = |path| fs::read_to_string(path).ok()?.split_whitespace().last()?.parse().ok();
    let limit: RawPid = number("/proc/sys/kernel/pid_max").unwrap_or(HIGHEST_PID_LIMIT);
    let first = first.as_raw_pid();
    let count = number("/proc/loadavg").filter(|_| !is_certain).map_or(usize::MAX, |newest| {
        QUICK_SEARCH_IDS.max((newest - first).rem_euclid(limit) as usize + 1)
    });
    let ids = (first..limit).chain(1..first).take(count);
    let ids = ids.take_while(|id| id % 1024 != 0 || now() < deadline).filter_map(Pid::from_raw);
    let hidden = ids.filter(|id| is_running_child(WaitId::Pid(*id)) && process(*id).is_none());
    let describe = |id: Pid| {
        // Unlike rustix, nix accepts the id 0 of a session that began outside this PID namespace.
        let child = Some(nix::unistd::Pid::from_raw(id.as_raw_pid()));
        let (group, session) = (getpgid(child).ok()?.as_raw(), getsid(child).ok()?.as_raw());
        let (name, parent) = ("hidden".to_owned(), local.id.as_raw_pid());
        Some(Process { id, name, parent, group, session, is_zombie: false })
    };
    hidden.filter_map(describe).find(is_wanted)
}

/// Returns `false`, because [`processes`] and [`hidden_child`] find them all.
pub(super) fn has_unlisted_process(_group: Pid) -> bool {
    false
}
