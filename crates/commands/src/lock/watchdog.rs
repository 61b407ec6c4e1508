//! The watchdog: a process that ends the command if `kv_client` is killed or stopped.
//!
//! `kv_client` writes a new [`Schedule`] to the watchdog's standard input after each renewal. If
//! `kv_client` is killed, the pipe closes. If it is stopped, the last schedule runs out. In both
//! cases the watchdog ends the command.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kvstore_client::unstable::SUSPEND_CHECK_INTERVAL;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{Errno, read, retry_on_intr};
use rustix::process::Pid;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use super::group::Group;
use super::platform::this_program;
use super::schedule::{Schedule, now};

/// The watchdog's program name. It does not contain `kv_client`, so that `pkill kv_client` spares
/// the watchdog.
pub(super) const NAME: &str = "lock-watchdog";

/// A schedule in the pipe: two times in nanoseconds. A pipe never splits a write of this size.
type Message = [[u8; 16]; 2];

/// The handle that `kv_client` has to its watchdog. Dropping it kills the watchdog.
pub(super) struct Watchdog {
    process: Child,
    pipe: ChildStdin,
}

impl Watchdog {
    /// Starts a watchdog for `group`. It gets a separate process group, so that a signal to the
    /// group of `kv_client` or of the command does not reach it.
    pub(super) fn start(group: Group) -> io::Result<Self> {
        let mut command = Command::new(this_program()?);
        command.arg0(NAME).arg(group.0.as_raw_nonzero().to_string()).process_group(0);
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let pipe = process.stdin.take().expect("standard input is a pipe");
        let watchdog = Self { process, pipe };
        // A watchdog that was stopped must not be able to block `kv_client`.
        fcntl_setfl(&watchdog.pipe, OFlags::NONBLOCK)?;
        Ok(watchdog)
    }

    /// Replaces the watchdog's schedule.
    pub(super) fn send(&mut self, schedule: Schedule) -> io::Result<()> {
        let message: Message =
            [schedule.terminate_at, schedule.kill_at].map(|at| at.as_nanos().to_ne_bytes());
        self.pipe.write_all(message.as_flattened())
    }

    pub(super) fn is_running(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

/// Runs in the watchdog's process. The only argument is the id of the command's process group.
pub(super) fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let group = arguments.next().and_then(|id| Pid::from_raw(id.to_str()?.parse().ok()?));
    let Some(group) = group.map(Group) else { return ExitCode::FAILURE };
    // Ignore these signals. A service manager sends them to all processes of a service, and the
    // watchdog must stay until the command has exited.
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        _ = signal_hook::flag::register(signal, Arc::default());
    }
    _ = fs::write("/proc/self/comm", NAME); // On Linux, `ps` would otherwise show "exe".
    let mut schedule = None;
    while let Some(next) = receive(schedule) {
        schedule = Some(next);
    }
    group.terminate(schedule.map_or(Duration::ZERO, Schedule::kill_time_from_now));
    ExitCode::SUCCESS
}

/// Waits for the next schedule. Returns `None` if the `current` one runs out first, or if the pipe
/// is closed.
fn receive(current: Option<Schedule>) -> Option<Schedule> {
    let pipe = io::stdin();
    loop {
        let left = current.map_or(Duration::MAX, |it| it.terminate_at.saturating_sub(now()));
        let timeout = Timespec::try_from(left.min(SUSPEND_CHECK_INTERVAL)).ok()?;
        match poll(&mut [PollFd::new(&pipe, PollFlags::IN)], Some(&timeout)) {
            Ok(0) if left.is_zero() => return None,
            Ok(0) | Err(Errno::INTR) => {}
            Ok(_) => break,
            Err(_) => return None,
        }
    }
    let mut message = Message::default();
    let length = retry_on_intr(|| read(&pipe, message.as_flattened_mut())).ok()?;
    let [terminate_at, kill_at] =
        message.map(|nanos| Duration::from_nanos_u128(u128::from_ne_bytes(nanos)));
    (length == size_of::<Message>()).then_some(Schedule { terminate_at, kill_at })
}
