//! Finds and ends the *job*: the command and its descendants.
//!
//! The command's process group is not enough, because programs such as `timeout` create their own.
//! The session is too much, because the job shares it with the user's shell. A descendant that has
//! started a session of its own is a daemon, and is spared.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, RawPid, Signal, getpid, kill_process};

use super::group::Group;
use super::platform::{has_unlisted_process, processes};
use super::schedule::now;

/// How often a job that is being ended is checked for running processes. No event reports that it
/// has none.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// An entry of the system's process table.
pub(super) struct Process {
    pub(super) id: Pid,
    pub(super) parent: RawPid,
    pub(super) group: RawPid,
    pub(super) session: RawPid,
    pub(super) is_zombie: bool,
}

/// Returns the children of this process.
pub(super) fn children() -> Vec<Pid> {
    let parent = getpid().as_raw_nonzero().get();
    processes().filter(|process| process.parent == parent).map(|process| process.id).collect()
}

/// The command's process group, and the descendants of `ancestor` that are in its session.
pub(super) struct Job {
    pub(super) group: Group,
    /// The process that started the command, or has adopted it. It also adopts the job's orphans.
    pub(super) ancestor: Pid,
    /// The children of `ancestor` that do not belong to the job, nor do their descendants.
    pub(super) unrelated: Vec<Pid>,
}

impl Job {
    /// Sends SIGTERM, and then SIGKILL when the job has exited or at `kill_at`. Returns once no
    /// process is left.
    pub(super) fn terminate(&self, kill_at: Duration) {
        // After `kill_at`, a stopped process must not run again, not even to handle SIGTERM.
        if now() < kill_at {
            self.signal(&[Signal::TERM, Signal::CONT], kill_at);
        }
        while now() < kill_at && self.is_running(kill_at) {
            thread::sleep(POLL_INTERVAL.min(kill_at.saturating_sub(now())));
        }
        // Do this even if the job seems to have exited: a search can miss a process that was just
        // forked.
        self.kill();
    }

    /// Sends SIGKILL until no process is left. A killed process may have just forked, or may still
    /// be finishing a system call, such as a write to the protected resource.
    pub(super) fn kill(&self) {
        // Also kill the main process directly, because it may have moved to another group.
        _ = kill_process(self.group.0, Signal::KILL);
        loop {
            self.signal(&[Signal::KILL], Duration::MAX);
            if !self.is_running(Duration::MAX) {
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends each of `signals` once to every process.
    fn signal(&self, signals: &[Signal], deadline: Duration) {
        signals.iter().for_each(|signal| self.group.signal(*signal));
        let group = self.group.0.as_raw_nonzero().get();
        for process in self.members(deadline).iter().filter(|process| process.group != group) {
            signals.iter().for_each(|signal| _ = kill_process(process.id, *signal));
        }
    }

    fn is_running(&self, deadline: Duration) -> bool {
        has_unlisted_process(self.group.0)
            || self.members(deadline).iter().any(|process| !process.is_zombie)
    }

    /// Returns the job's processes. Stops reading the process table at `deadline`, because that can
    /// be slow on a machine with many processes.
    fn members(&self, deadline: Duration) -> Vec<Process> {
        let mut by_parent = BTreeMap::<RawPid, Vec<Process>>::new();
        let mut session = None;
        for process in processes().take_while(|_| now() < deadline) {
            if process.id == self.ancestor {
                session = Some(process.session);
            } else if !self.unrelated.contains(&process.id) {
                by_parent.entry(process.parent).or_default().push(process);
            }
        }
        let mut members = Vec::new();
        let mut parents = vec![self.ancestor];
        while let Some(parent) = parents.pop() {
            for child in by_parent.remove(&parent.as_raw_nonzero().get()).unwrap_or_default() {
                parents.push(child.id);
                if Some(child.session) == session {
                    members.push(child);
                }
            }
        }
        members
    }
}
