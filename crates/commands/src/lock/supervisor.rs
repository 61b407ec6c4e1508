//! Runs the command while the lock is held, and ends it before the lease can expire.

use std::ffi::OsString;
use std::io;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use kvstore_client::Lock;
use rustix::process::Signal;

use super::Event;
use super::group::Change;
use super::schedule::{Schedule, now};
use super::terminal::Terminal;
use super::watchdog::Watchdog;

/// How often the supervisor checks whether the lease was renewed or the lock's key was deleted.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

const NOT_RENEWED: &str = "its lease could not be renewed in time";
const KEY_DELETED: &str = "its key was deleted or its lease was revoked";
const NO_WATCHDOG: &str = "the watchdog process has exited or does not respond";

/// Why the job is no longer running.
pub(super) enum Ending {
    /// The command exited with this status while the lock was held.
    Exited(u8),
    /// The lock could not be relied on any longer, for this reason.
    Lost(&'static str),
}

/// The processes that belong to one run of a command.
///
/// Invariant: the watchdog's schedule is never earlier than `schedule`. So if the watchdog has
/// signalled the command, `schedule` has run out, and the command's exit is not mistaken for a
/// normal one.
///
/// The fields are dropped in order: this process briefly joins the command's group to take back the
/// terminal, and that group exists only as long as the watchdog.
struct Supervisor<'a> {
    terminal: Terminal,
    watchdog: Watchdog,
    lock: &'a Lock,
    ttl: Duration,
    /// The lock's deadline from which `schedule` was computed, or `None` before the first check.
    deadline: Option<Instant>,
    schedule: Schedule,
}

/// Runs `program` under `lock`. When this returns, even with an error, the whole job has exited.
pub(super) fn run(
    lock: &Lock,
    ttl: Duration,
    program: &[OsString],
    events: &Receiver<Event>,
) -> io::Result<Ending> {
    let watchdog = Watchdog::start(program, lock.token())?;
    let terminal = Terminal::open(watchdog.group);
    let Some(schedule) = Schedule::first(lock, ttl) else {
        return Ok(Ending::Lost(loss_reason(lock)));
    };
    let mut supervisor = Supervisor { terminal, watchdog, lock, ttl, deadline: None, schedule };
    let ending = supervisor.supervise(events);
    supervisor.end_job();
    Ok(ending)
}

impl Supervisor<'_> {
    /// Starts the command, and returns when its main process has exited or the lock is in doubt.
    fn supervise(&mut self, events: &Receiver<Event>) -> Ending {
        let mut should_continue = true;
        loop {
            let change = self.watchdog.change();
            // Check the lock before acting on anything else, because this process may have been
            // stopped for a long time.
            if let Err(why) = self.check_lock() {
                return Ending::Lost(why);
            }
            match change {
                Some(Change::Exited(status)) => return Ending::Exited(status),
                _ if should_continue => {
                    self.terminal.continue_command();
                    should_continue = false;
                }
                Some(Change::Stopped(signal)) => {
                    should_continue = self.terminal.on_command_stopped(signal);
                    continue;
                }
                None => {}
            }
            match events
                .recv_timeout(CHECK_INTERVAL.min(self.schedule.terminate_at.saturating_sub(now())))
            {
                Ok(Event::Signal(Signal::CONT)) => should_continue = true,
                Ok(Event::Signal(signal)) if signal != Signal::CHILD => {
                    self.watchdog.group.signal(signal);
                }
                _ => {}
            }
        }
    }

    /// Updates the schedule if the lock's deadline has moved. Returns an error with the reason if
    /// the command must be ended.
    fn check_lock(&mut self) -> Result<(), &'static str> {
        let deadline = self.lock.deadline();
        let mut next = self.schedule;
        let mut sent = Ok(());
        if self.deadline.replace(deadline) != Some(deadline) && now() < self.schedule.terminate_at {
            next = Schedule::before(deadline, self.ttl);
            sent = self.watchdog.send(next.for_watchdog());
        }
        // Compare with the old schedule after sending the new one, which may have reached the
        // watchdog too late.
        if self.schedule.terminate_at <= now() {
            return Err(NOT_RENEWED);
        }
        self.schedule = next;
        if self.lock.is_lost() {
            return Err(loss_reason(self.lock));
        }
        if sent.is_err() || !self.watchdog.is_running() {
            return Err(NO_WATCHDOG);
        }
        Ok(())
    }

    /// Ends whatever is left of the job. This also applies after a normal exit, because a background
    /// process of the command would otherwise go on without the lock.
    fn end_job(mut self) {
        let kill_at = self.schedule.kill_time_from_now();
        // The watchdog need not repeat the SIGTERM, but must still send SIGKILL if this process is
        // stopped.
        _ = self.watchdog.send(Schedule { terminate_at: kill_at, kill_at });
        self.watchdog.job().terminate(kill_at);
        // The watchdog's SIGKILL must not hit this process while it is in the command's group.
        self.watchdog.pause();
    }
}

fn loss_reason(lock: &Lock) -> &'static str {
    if lock.deadline() <= Instant::now() { NOT_RENEWED } else { KEY_DELETED }
}
