//! Finds and ends the *job*: the command and its descendants.
//!
//! Only the process that has adopted the job's orphans can do that, which is the watchdog or, after
//! its death, `kv_client`. The kernel tells a parent whether it has a running child, even if `/proc`
//! hides that child, so a job that leaves nothing behind needs no search of the process table. A
//! search serves to signal or name processes, and to tell daemons from the other descendants.

use std::sync::mpsc::{self, Receiver};
use std::time::Duration;
use std::{fmt, io, thread};

use kvstore_cli::print_error;
use nix::unistd::{getpgid, getsid};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, kill_process, test_kill_process, waitid,
};
use rustix::termios::{LocalModes, tcgetattr};

use super::group::Group;
use super::platform::{
    descendants, has_running_child, has_unlisted_process, hidden_children, is_running_child,
};
use super::schedule::now;

/// How often a job that is being ended is checked for running processes.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A descendant of this process.
pub(super) struct Process {
    /// Its id in the PID namespace of this process.
    pub(super) id: Pid,
    pub(super) name: String,
    pub(super) is_child: bool,
    pub(super) is_zombie: bool,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.id, self.name.escape_debug())
    }
}

/// Returns the children of this process that a search finds until `deadline`.
pub(super) fn children(deadline: Duration) -> Vec<Pid> {
    let descendants = descendants(&[], deadline).into_iter();
    descendants.filter(|process| process.is_child).map(|process| process.id).collect()
}

/// Kills the descendants of this process, except for the `unrelated` children and the members of `spared`.
/// It does not wait, so it reaps only those that have exited before.
pub(super) fn kill_strays(unrelated: &[Pid], spared: Group) {
    for process in descendants(unrelated, Duration::MAX) {
        if getpgid(Some(for_nix(process.id))) != Ok(for_nix(spared.0)) {
            _ = kill_process(process.id, Signal::KILL);
            reap(process.id, spared);
        }
    }
}

/// Reaps `child` if it has exited, and consumes the report of its stop. Leaves the leader of `group`
/// alone, so that its id stays reserved.
pub(super) fn reap(child: Pid, group: Group) {
    if child != group.0 {
        let changes = WaitIdOptions::EXITED | WaitIdOptions::STOPPED;
        _ = waitid(WaitId::Pid(child), changes | WaitIdOptions::NOHANG);
    }
}

/// Converts `id` for nix. Unlike rustix, it accepts the id 0 of a group or session that began
/// outside this PID namespace.
fn for_nix(id: Pid) -> nix::unistd::Pid {
    nix::unistd::Pid::from_raw(id.as_raw_pid())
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

/// The descendants that do not count as part of the job.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Spared {
    Nothing,
    /// The descendants that have left the session of this process.
    Daemons,
    Everything,
}

impl Spared {
    fn includes(self, id: Pid) -> bool {
        match self {
            Self::Nothing => false,
            Self::Daemons => getsid(Some(for_nix(id))) != getsid(None),
            Self::Everything => true,
        }
    }
}

/// The descendants of this process.
pub(super) struct Job {
    pub(super) group: Group,
    /// The children of this process that do not belong to the job, nor do their descendants.
    unrelated: Vec<Pid>,
    /// The processes that were reported because they may not be signalled.
    denied: Vec<Pid>,
    /// A child that the last search has found running.
    known_child: Option<Pid>,
}

impl Job {
    pub(super) fn new(group: Group, unrelated: Vec<Pid>) -> Self {
        Self { group, unrelated, denied: Vec::new(), known_child: None }
    }

    /// Sends SIGTERM, and then SIGKILL at `kill_at`. Returns once no process is left.
    pub(super) fn terminate(&mut self, kill_at: Duration, spared: Spared) -> Ended {
        if spared == Spared::Everything
            || !has_running_child() && !has_unlisted_process(self.group.0)
        {
            return Ended::Already;
        }
        // After `kill_at`, a stopped process must not run again, not even to handle SIGTERM.
        if now() < kill_at
            && !self.signal(&[Signal::TERM, Signal::CONT], spared, kill_at)
            && now() < kill_at
        {
            return Ended::BySignals;
        }
        while now() < kill_at && self.signal(&[], spared, kill_at) {
            thread::sleep(POLL_INTERVAL.min(kill_at.saturating_sub(now())));
        }
        // Also kill the main process directly, because it may have moved to another group.
        _ = kill_process(self.group.0, Signal::KILL);
        // A killed process may have just forked, or may still be finishing a system call, such as a
        // write to the protected resource.
        for round in 1.. {
            if !self.signal(&[Signal::KILL], spared, Duration::MAX) {
                break;
            }
            // A process that may not be signalled can run on for hours.
            thread::sleep(POLL_INTERVAL * round.min(20));
        }
        if self.denied.is_empty() { Ended::BySignals } else { Ended::Late }
    }

    /// Sends each of `signals` once to every process, and names those that may not be signalled.
    /// Returns whether any process may still be running.
    pub(super) fn signal(
        &mut self,
        signals: &[Signal],
        spared: Spared,
        deadline: Duration,
    ) -> bool {
        signals.iter().for_each(|signal| self.group.signal(*signal));
        let remaining = self.remaining(spared, deadline);
        for process in remaining.iter().flatten() {
            self.report_if_denied(process);
            if getpgid(Some(for_nix(process.id))) != Ok(for_nix(self.group.0)) {
                signals.iter().for_each(|signal| _ = kill_process(process.id, *signal));
            }
        }
        remaining.is_some()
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

    /// Returns whether any process may still be running. It searches only if the child that it has
    /// found last has exited, or has become a daemon.
    pub(super) fn is_running(&mut self, spared: Spared, deadline: Duration) -> bool {
        self.known_child.is_some_and(|child| is_running_child(child) && !spared.includes(child))
            || self.remaining(spared, deadline).is_some()
    }

    /// Returns the running processes, or `None` if there are none. The list is empty if some may be
    /// running that cannot be named now. The result means nothing after `deadline`.
    ///
    /// A search misses a process whose parent forks it and exits meanwhile. But each child of this
    /// process stays listed until it is reaped, so the search then finds an ancestor as a zombie.
    pub(super) fn remaining(&mut self, spared: Spared, deadline: Duration) -> Option<Vec<Process>> {
        if has_unlisted_process(self.group.0) {
            return Some(Vec::new());
        }
        // The second search finds the child of a process that has left the session during the first,
        // and that of the command's main process, whose zombie does not count.
        for _ in 0..2 {
            if !has_running_child() {
                return None;
            }
            let mut found = self.search(spared, deadline);
            if !found.is_empty() {
                found.extract_if(.., |it| it.is_zombie).for_each(|it| reap(it.id, self.group));
                self.known_child = found.iter().find(|it| it.is_child).map(|it| it.id);
                return Some(found);
            }
        }
        self.has_every_child(spared).then(Vec::new)
    }

    /// Returns whether every child of this process belongs to the job.
    fn has_every_child(&self, spared: Spared) -> bool {
        spared == Spared::Nothing && self.unrelated.is_empty()
    }

    /// Searches for the job's running processes, and for its orphans that have not been reaped. Stops
    /// at `deadline`, because the search can be slow on a machine with many processes.
    fn search(&self, spared: Spared, deadline: Duration) -> Vec<Process> {
        let counts = |process: &Process| {
            (!process.is_zombie || process.is_child && process.id != self.group.0)
                && !self.unrelated.contains(&process.id)
                && !spared.includes(process.id)
        };
        let mut found = descendants(&self.unrelated, deadline);
        found.retain(counts);
        // A hidden descendant is found once its parent has exited, which makes it a child.
        if found.iter().all(|process| process.is_zombie) {
            let hidden = hidden_children(self.group.0, self.has_every_child(spared), deadline);
            for child in hidden.filter(counts) {
                if !found.push_mut(child).is_zombie {
                    break;
                }
            }
        }
        found
    }
}
