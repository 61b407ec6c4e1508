//! The process operations that differ between systems, for Linux. `macos.rs` has the same
//! functions.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
pub(super) use rustix::process::set_parent_process_death_signal;
use rustix::process::{Pid, RawPid, WaitId, WaitIdOptions, getpid, set_child_subreaper, waitid};

use super::job::Process;
use super::schedule::now;

/// Whether [`descendants`] lists any.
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

/// Creates a file without a name. It is in memory, because a container's disk may be read-only.
pub(crate) fn nameless_file() -> io::Result<fs::File> {
    Ok(memfd_create("input", MemfdFlags::CLOEXEC)?.into())
}

/// Makes this process the parent of each descendant whose parent exits.
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Returns the descendants of this process that `/proc` lists, except for the `unrelated` children
/// and their descendants. Stops reading at `deadline`.
pub(super) fn descendants(unrelated: &[Pid], deadline: Duration) -> Vec<Process> {
    // After `unshare --pid`, `/proc` still shows the ids of an outer namespace.
    let Some(local) = entry("self") else { return Vec::new() };
    let depth = ids_by_namespace(local.id).len().saturating_sub(1);
    let mut by_parent = BTreeMap::<RawPid, Vec<Entry>>::new();
    let files = fs::read_dir("/proc").into_iter().flatten().flatten();
    let names = files.filter_map(|file| file.file_name().into_string().ok());
    let ids = names.filter(|name| name.parse::<RawPid>().is_ok());
    for entry in ids.take_while(|_| now() < deadline).filter_map(|id| entry(&id)) {
        by_parent.entry(entry.parent).or_default().push(entry);
    }
    let mut found = Vec::new();
    let mut parents = vec![local.id];
    while let Some(parent) = parents.pop() {
        for Entry { id: listed, name, is_zombie, .. } in
            by_parent.remove(&parent).unwrap_or_default()
        {
            let id = if depth == 0 {
                Some(listed)
            } else {
                ids_by_namespace(listed).get(depth).copied()
            };
            let id = id.and_then(Pid::from_raw);
            if id.is_none_or(|id| !unrelated.contains(&id)) {
                parents.push(listed);
                found.extend(id.map(|id| Process {
                    id,
                    name,
                    is_child: parent == local.id,
                    is_zombie,
                }));
            }
        }
    }
    found
}

/// A process as `/proc` shows it, with the ids of the namespace in which that was mounted.
struct Entry {
    id: RawPid,
    name: String,
    parent: RawPid,
    is_zombie: bool,
}

/// Returns the ids of a process in each PID namespace, from that of `/proc` inwards.
fn ids_by_namespace(listed: RawPid) -> Vec<RawPid> {
    let status = fs::read(format!("/proc/{listed}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy_owned(status);
    let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    ids.split_whitespace().filter_map(|id| id.parse().ok()).collect()
}

/// Reads the process that has this `directory` in `/proc`.
fn entry(directory: &str) -> Option<Entry> {
    let stat = String::from_utf8_lossy_owned(fs::read(format!("/proc/{directory}/stat")).ok()?);
    let (id, rest) = stat.split_once(" (")?;
    // The name may contain any character, also a parenthesis.
    let (name, fields) = rest.rsplit_once(')')?;
    let mut fields = fields.split_whitespace();
    let (state, parent) = (fields.next()?, fields.next()?.parse().ok()?);
    // A process also shows as a zombie if only its first thread has exited.
    let is_zombie = state == "Z" && fields.nth(15)?.parse::<u32>().ok()? <= 1;
    Some(Entry { id: id.parse().ok()?, name: name.to_owned(), parent, is_zombie })
}

/// Returns whether this process has a child that has not exited.
pub(super) fn has_running_child() -> bool {
    can_wait(WaitId::All, WaitIdOptions::STOPPED)
}

/// Returns whether `id` is a child of this process that has not exited.
pub(super) fn is_running_child(id: Pid) -> bool {
    can_wait(WaitId::Pid(id), WaitIdOptions::STOPPED)
}

/// Returns whether `id` selects a child for which `change` can be awaited. A wait for a stop fails
/// for a child that has exited, even if it is not reaped yet.
fn can_wait(id: WaitId<'_>, change: WaitIdOptions) -> bool {
    !matches!(waitid(id, change | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT), Err(Errno::CHILD))
}

/// Returns the children of this process, if `/proc` is mounted with `hidepid`. That option hides the
/// processes of other users, so this tries the process ids from `first` on, until `deadline`. It may
/// stop after the newest id, unless a child `is_certain`.
pub(super) fn hidden_children(
    first: Pid,
    is_certain: bool,
    deadline: Duration,
) -> impl Iterator<Item = Process> {
    let hides = fs::read_to_string("/proc/self/mounts").is_ok_and(|it| it.contains("hidepid="));
    let number = |path| fs::read_to_string(path).ok()?.split_whitespace().last()?.parse().ok();
    let limit: RawPid = number("/proc/sys/kernel/pid_max").unwrap_or(HIGHEST_PID_LIMIT);
    let first = first.as_raw_pid();
    let count = number("/proc/loadavg").filter(|_| !is_certain).map_or(usize::MAX, |newest| {
        QUICK_SEARCH_IDS.max((newest - first).rem_euclid(limit) as usize + 1)
    });
    let ids = (first..limit).chain(1..first).take(if hides { count } else { 0 });
    ids.take_while(move |id| id % 1024 != 0 || now() < deadline)
        .filter_map(Pid::from_raw)
        .filter(|id| can_wait(WaitId::Pid(*id), WaitIdOptions::EXITED))
        .map(|id| Process {
            id,
            name: "hidden".to_owned(),
            is_child: true,
            is_zombie: !is_running_child(id),
        })
}

/// Returns `false`, because [`descendants`] and [`hidden_children`] find them all.
pub(super) fn has_unlisted_process(_group: Pid) -> bool {
    false
}
