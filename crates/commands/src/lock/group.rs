//! Starts the command in a new process group, and follows the state of its main process.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use kvstore_cli::print_error;
use rustix::io::retry_on_intr;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitIdStatus, getpid, getppid, kill_process,
    kill_process_group, waitid,
};

use super::platform::{set_parent_process_death_signal, this_program};

/// The program name under which `kv_client` runs [`launcher_main`].
pub(super) const LAUNCHER_NAME: &str = "lock-launcher";

/// Returns the exit status that a shell reports for a process that `signal` has killed.
pub(super) fn status_for_signal(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

/// A process group, identified by the id of its leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Group(pub(super) Pid);

impl Group {
    /// Sends `signal` to every process in the group. Does nothing if the group is empty.
    pub(super) fn signal(self, signal: Signal) {
        _ = kill_process_group(self.0, signal);
    }
}

/// A change in the state of the command's main process.
#[derive(Clone, Copy)]
pub(super) enum Change {
    Exited(u8),
    Stopped(Signal),
}

/// The command's main process, which is a child of the watchdog.
///
/// Invariant: the watchdog never reaps the process. Its id, which is also the group's, can
/// therefore not be reused by an unrelated process.
pub(super) struct Leader(Pid);

impl Leader {
    /// Creates the process, stopped before it executes `program`. It continues when its group gets
    /// SIGCONT.
    pub(super) fn prepare(program: &[OsString], stdin: OwnedFd) -> io::Result<Self> {
        let mut launcher = Command::new(this_program()?);
        launcher.arg0(LAUNCHER_NAME).arg(std::process::id().to_string()).args(program);
        let leader = Self(Pid::from_child(&launcher.stdin(stdin).process_group(0).spawn()?));
        leader.wait(WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
        // Consume the report of this stop, which is not a change of the command.
        _ = leader.wait(WaitIdOptions::STOPPED | WaitIdOptions::NOHANG);
        Ok(leader)
    }

    /// Starts `program` without the launcher, which takes some milliseconds.
    pub(super) fn start(program: &[OsString], stdin: OwnedFd) -> io::Result<Self> {
        let mut command = Command::new(&program[0]);
        match command.args(&program[1..]).stdin(stdin.try_clone()?).process_group(0).spawn() {
            Ok(child) => Ok(Self(Pid::from_child(&child))),
            // The launcher reports that failure as a shell would.
            Err(_) => Self::prepare(program, stdin),
        }
    }

    pub(super) fn group(&self) -> Group {
        Group(self.0)
    }

    /// Returns how the process has changed: it has exited, or has stopped since the last call.
    /// Returns `None` if neither has happened.
    pub(super) fn change(&self) -> io::Result<Option<Change>> {
        // Waiting only for a stop fails if the process has already exited, which the second call
        // reports.
        let stopped = self.wait(WaitIdOptions::STOPPED | WaitIdOptions::NOHANG).ok().flatten();
        let exited =
            self.wait(WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT)?;
        if let Some(status) = exited {
            let code = status.exit_status().and_then(|code| u8::try_from(code).ok());
            let killed = status.terminating_signal().map(status_for_signal);
            return Ok(code.or(killed).map(Change::Exited));
        }
        Ok(stopped
            .and_then(|status| Signal::from_named_raw(status.stopping_signal()?))
            .map(Change::Stopped))
    }

    fn wait(&self, options: WaitIdOptions) -> io::Result<Option<WaitIdStatus>> {
        Ok(retry_on_intr(|| waitid(WaitId::Pid(self.group().0), options))?)
    }
}

/// Runs in the command's process: stops until `kv_client` is ready, and then executes the command.
/// Without this step, the command could run before it has the terminal, and before the watchdog has
/// a schedule.
///
/// The arguments are the process id of the watchdog, the program, and the program's arguments.
pub(super) fn launcher_main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let parent = arguments.next().and_then(|id| Pid::from_raw(id.to_str()?.parse().ok()?));
    let Some(program) = arguments.next() else { return ExitCode::FAILURE };
    // Until it is continued, this process must die with the watchdog, so its parent-death signal is
    // SIGKILL. Afterwards `kv_client` ends the job if the watchdog dies. In case both are killed,
    // the parent-death signal becomes SIGTERM, which leaves the command time to clean up.
    let is_continued = set_parent_process_death_signal(Some(Signal::KILL)).is_ok()
        && getppid() == parent
        && kill_process(getpid(), Signal::STOP).is_ok()
        && set_parent_process_death_signal(Some(Signal::TERM)).is_ok();
    // If the watchdog exits, the kernel sends this stopped process SIGHUP and SIGCONT. Under `nohup`
    // on macOS, nothing kills it then, so check the parent again.
    if !is_continued || getppid() != parent {
        return ExitCode::FAILURE;
    }
    let error = Command::new(&program).args(arguments).exec();
    print_error(format_args!("kv_client: cannot run {}: {error}", program.display()));
    // These are the exit statuses of a shell for the same errors.
    ExitCode::from(if error.kind() == ErrorKind::NotFound { 127 } else { 126 })
}
