//! Finds and ends the *job*: the command and its descendants.
//!
//! Only the process that has adopted the job's orphans can do that, which is the watchdog or, after
//! its death, `kv_client`. The kernel tells a parent whether it has a running child, even if `/proc`
//! hides that child.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;
use std::{fmt, io, mem, thread};

use kvstore_cli::print_error;
use rustix::io::Errno;
use rustix::process::{Pid, RawPid, Signal, getpid, kill_process, test_kill_process};
use rustix::termios::{LocalModes, tcgetattr};

use super::group::Group;
use super::platform::{has_running_child, has_unlisted_process, hidden_child, process, processes};
use super::schedule::now;

/// How often a job is checked for running processes. No event reports that it has none.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// An entry of the system's process table.
pub(super) struct Process {
    pub(super) id: Pid,
    pub(super) name: String,
    pub(super) parent: RawPid,
    pub(super) group: RawPid,
    pub(super) session: RawPid,
    pub(super) is_zombie: bool,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.id, self.name.escape_debug())
    }
}

/// Returns the children of this process that the process table lists.
pub(super) fn children() -> Vec<Pid> {
    let parent = getpid().as_raw_pid();
    processes().filter(|process| process.parent == parent).map(|process| process.id).collect()
}

/// Prints `line` on stderr without any risk of blocking the caller, which has a job to end in time.
/// The returned channel closes once the line has been printed or dropped.
pub(super) fn note(line: String) -> Receiver<()> {
    let (printing, printed) = mpsc::channel();
    // After `stty tostop`, a write would stop this whole process, which is in the background.
    if !tcgetattr(io::stderr()).is_ok_and(|it| it.local_modes.contains(LocalModes::TOSTOP)) {
        _ = thread::Builder::new().spawn(move || {
            print_error(line);
            drop(printing);
        });
    }
    printed
}

/// What ending a job took. Each case says that all of its processes were seen to exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ended {
    /// No process was running.
    Already,
    BySignals,
    /// A process could not be signalled, and had to be awaited.
    Late,
}

/// The descendants of this process.
pub(super) struct Job {
    pub(super) group: Group,
    /// Whether the descendants that have left this process's session do not count.
    pub(super) spares_daemons: bool,
    /// The children of this process that do not belong to the job, nor do their descendants.
    unrelated: Vec<Pid>,
    /// The processes that were reported because they may not be signalled.
    denied: Vec<Pid>,
}

impl Job {
    pub(super) fn new(group: Group, unrelated: Vec<Pid>) -> Self {
        Self { group, spares_daemons: false, unrelated, denied: Vec::new() }
    }

    /// Sends SIGTERM, and then SIGKILL at `kill_at`. Returns once no process is left.
    pub(super) fn terminate(&mut self, kill_at: Duration) -> Ended {
        if !has_running_child() && !has_unlisted_process(self.group.0) {
            return Ended::Already;
        }
        // After `kill_at`, a stopped process must not run again, not even to handle SIGTERM.
        if now() < kill_at
            && !self.signal(&[Signal::TERM, Signal::CONT], kill_at)
            && now() < kill_at
        {
            return Ended::BySignals;
        }
        while now() < kill_at && self.signal(&[], kill_at) {
            thread::sleep(POLL_INTERVAL.min(kill_at.saturating_sub(now())));
        }
        // Also kill the main process directly, because it may have moved to another group.
        _ = kill_process(self.group.0, Signal::KILL);
        // A killed process may have just forked, or may still be finishing a system call, such as a
        // write to the protected resource.
        for round in 1.. {
            if !self.signal(&[Signal::KILL], Duration::MAX) {
                break;
            }
            // A process that may not be signalled can run on for hours.
            thread::sleep(POLL_INTERVAL * round.min(20));
        }
        if self.denied.is_empty() { Ended::BySignals } else { Ended::Late }
    }

    /// Sends each of `signals` once to every process, and names those that may not be signalled.
    /// Returns whether any process was running.
    pub(super) fn signal(&mut self, signals: &[Signal], deadline: Duration) -> bool {
        signals.iter().for_each(|signal| self.group.signal(*signal));
        let running = self.running(deadline);
        for process in &running {
            self.report_if_denied(process);
            if process.group != self.group.0.as_raw_pid() {
                signals.iter().for_each(|signal| _ = kill_process(process.id, *signal));
            }
        }
        !running.is_empty()
            || has_unlisted_process(self.group.0)
            || self.has_every_child() && has_running_child()
    }

    /// Returns whether every child of this process belongs to the job.
    fn has_every_child(&self) -> bool {
        !self.spares_daemons && self.unrelated.is_empty()
    }

    /// Names `process` and the remedy on stderr, the first time that it may not be signalled.
    fn report_if_denied(&mut self, process: &Process) {
        if test_kill_process(process.id) == Err(Errno::PERM) && !self.denied.contains(&process.id) {
            self.denied.push(process.id);
            _ = note(format!(
                "kv_client: may not signal process {process}, which belongs to another user: end \
                 it with `sudo kill -KILL {}`. To avoid this, run kv_client itself under sudo",
                process.id
            ));
        }
    }

    /// Returns the running processes, without the daemons if `spares_daemons` is set, or `None` if
    /// there are none. The list is empty if the system cannot name them.
    pub(super) fn remaining(
        &mut self,
        spares_daemons: bool,
        deadline: Duration,
    ) -> Option<Vec<Process>> {
        let spared = mem::replace(&mut self.spares_daemons, spares_daemons);
        let running = self.running(deadline);
        self.spares_daemons = spared;
        (!running.is_empty() || has_unlisted_process(self.group.0)).then_some(running)
    }

    /// Returns the job's running processes. It searches twice before it returns none, because one
    /// search can miss a process whose parent has just forked it and exited.
    fn running(&mut self, deadline: Duration) -> Vec<Process> {
        let members = self.members(deadline);
        if members.is_empty() { self.members(deadline) } else { members }
    }

    /// Searches for the job's running processes. Stops at `deadline`, because the search can be slow
    /// on a machine with many processes.
    fn members(&mut self, deadline: Duration) -> Vec<Process> {
        let Some(local) = process(getpid()).filter(|_| has_running_child()) else {
            return Vec::new();
        };
        let mut by_parent = BTreeMap::<RawPid, Vec<Process>>::new();
        for process in processes().take_while(|_| now() < deadline) {
            if !self.unrelated.contains(&process.id) {
                by_parent.entry(process.parent).or_default().push(process);
            }
        }
        let counts = |process: &Process| {
            !process.is_zombie && (!self.spares_daemons || process.session == local.session)
        };
        let mut members = Vec::new();
        let mut parents = vec![local.id];
        while let Some(parent) = parents.pop() {
            for child in by_parent.remove(&parent.as_raw_pid()).unwrap_or_default() {
                parents.push(child.id);
                members.extend(Some(child).filter(counts));
            }
        }
        // A hidden descendant is found once its parent has exited, which makes it a child.
        if members.is_empty()
            && let Some(hidden) =
                hidden_child(self.group.0, &local, self.has_every_child(), deadline, counts)
        {
            members.push(hidden);
        }
        members
    }
}
