//! Runs the command while the lock is held, and ends it before the lease can expire.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use kvstore_client::{Lock, LockLoss};
use rustix::process::Signal;

use super::group::{Change, status_for_signal};
use super::job::{Ended, Spared};
use super::schedule::{Schedule, now};
use super::terminal::Terminal;
use super::watchdog::{IdleWatchdog, Launch, Order, Watchdog};
use super::{Claim, Event, Leftovers};

/// How often the supervisor checks whether the lease was renewed or the lock's key was deleted.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

const NO_WATCHDOG: &str = "the watchdog process has exited or does not respond";

/// Why the job is no longer running.
pub(super) enum Ending {
    /// The job ended with this status while the lock was held.
    Exited(u8),
    /// Ctrl-C has made the job fail, and has not reached the process group of `kv_client`.
    Interrupted,
    /// The lock could not be relied on any longer, for this reason. The job has then ended in this
    /// way, unless it had not started.
    Lost(String, Option<Ended>),
}

/// The processes that belong to one run of a command.
///
/// Invariant: the watchdog's schedule is never earlier than `schedule`. So if the watchdog has
/// signalled the command, `schedule` has run out, and the command's exit is not mistaken for a
/// normal one.
struct Supervisor<'a> {
    terminal: Terminal,
    watchdog: Watchdog,
    lock: &'a Lock,
    claim: &'a Claim,
    /// The lock's deadline from which `schedule` was computed, or `None` before the first check.
    deadline: Option<Instant>,
    schedule: Schedule,
    /// Whether the command's process has been allowed to execute the command.
    has_started: bool,
    /// The last signal that has asked the job to end.
    interruption: Option<Signal>,
    /// Whether this process has received SIGINT while it had the terminal.
    has_ctrl_c: bool,
}

/// Runs `program` under `lock`. When this returns, even with an error, the job has ended.
pub(super) fn run(
    lock: &Lock,
    claim: &Claim,
    program: &[OsString],
    events: &Receiver<Event>,
) -> io::Result<Ending> {
    let launch = if claim.leftovers == Leftovers::Awaited {
        Launch::StoppedWithDescriptor
    } else {
        Launch::Stopped
    };
    let watchdog = IdleWatchdog::start(Some(lock.token()))?.guard(program, io::stdin(), launch)?;
    // In a pipeline or a script's background job, another process in the group of `kv_client` may be
    // using the terminal.
    let is_interactive = io::stdin().is_terminal() && io::stdout().is_terminal();
    let terminal = Terminal::open(watchdog.group, is_interactive);
    let Some(schedule) = Schedule::first(lock, claim.ttl) else {
        return Ok(Ending::Lost(loss_reason(lock), None));
    };
    let mut supervisor = Supervisor {
        terminal,
        watchdog,
        lock,
        claim,
        deadline: None,
        schedule,
        has_started: false,
        interruption: None,
        has_ctrl_c: false,
    };
    Ok(supervisor.run(events))
}

impl Supervisor<'_> {
    fn run(&mut self, events: &Receiver<Event>) -> Ending {
        let mut result = self.supervise_command(events);
        if let Err(why) = &result
            && !self.has_started
        {
            return Ending::Lost(why.clone(), None);
        }
        let leftovers = self.claim.leftovers;
        if let Ok(status) = result
            && leftovers != Leftovers::Released
            && self.interruption.is_none()
        {
            // Even processes that will be ended get a moment, because a shell does not wait for
            // its process substitutions, which may still be writing the command's output.
            let is_brief = status != 0 || leftovers == Leftovers::Ended;
            let spared = if status == 0 { Spared::Daemons } else { Spared::Nothing };
            let order = Order::Await { is_brief, spared };
            let awaited = self.await_descendants(order, events);
            result = awaited.map(|later| if status == 0 { later } else { status });
        }
        // A signal that this process has forwarded has killed the witness too.
        let typed = self.terminal.take_back().filter(|signal| self.interruption != Some(*signal));
        self.interruption = self.interruption.or(typed);
        let spared = match (leftovers, &result, self.interruption) {
            // A wait that was not cut short has left nothing to end.
            (Leftovers::Released, Ok(_), _) | (Leftovers::Awaited, Ok(0), None) => {
                Spared::Everything
            }
            (Leftovers::Ended, Ok(0), None) => Spared::Daemons,
            _ => Spared::Nothing,
        };
        let ended = self.watchdog.end_job(self.schedule.kill_time_from_now(), spared);
        match result {
            Err(why) => Ending::Lost(why, Some(ended)),
            // A process that could not be signalled may have outlived the lock.
            Ok(_) if ended == Ended::Late && self.lock.is_lost() => {
                Ending::Lost(loss_reason(self.lock), Some(ended))
            }
            Ok(1..) if typed == Some(Signal::INT) => Ending::Interrupted,
            Ok(1..) if self.has_ctrl_c => Ending::Exited(status_for_signal(Signal::INT.as_raw())),
            Ok(status) => Ending::Exited(status),
        }
    }

    /// Starts the command, and returns its status when its main process has exited. Returns an error
    /// with the reason once the lock is in doubt.
    fn supervise_command(&mut self, events: &Receiver<Event>) -> Result<u8, String> {
        let mut should_continue = true;
        loop {
            let change = self.watchdog.change();
            // Check the lock before acting on anything else, because this process may have been
            // stopped for a long time.
            self.check_lock()?;
            match change {
                Some(Change::Exited(status)) => return Ok(status),
                _ if should_continue => {
                    self.has_started = true;
                    self.terminal.continue_command();
                }
                Some(Change::Stopped(signal)) => {
                    should_continue = self.terminal.on_command_stopped(signal);
                    continue;
                }
                None => {}
            }
            should_continue = self.forward_signal(events) == Some(Signal::CONT);
        }
    }

    /// Waits for the descendants of a command that has exited, as `order` says. Returns 0, or the
    /// status for a signal that may have cut their work short.
    fn await_descendants(&mut self, order: Order, events: &Receiver<Event>) -> Result<u8, String> {
        self.watchdog.send(order).map_err(|_| NO_WATCHDOG)?;
        self.terminal.on_command_exited();
        let mut status = 0;
        loop {
            let signal = self.forward_signal(events);
            self.watchdog.change();
            self.check_lock()?;
            if let Some(signal) = self.interruption.or_else(|| self.terminal.typed_signal()) {
                return Ok(status_for_signal(signal.as_raw()));
            }
            if let Some(fatal @ (Signal::HUP | Signal::USR1 | Signal::USR2)) = signal {
                status = status_for_signal(fatal.as_raw());
            }
            if self.watchdog.is_wait_over {
                return Ok(status);
            }
            let stop = self.terminal.stop_of_witness();
            if signal == Some(Signal::CONT)
                || stop.is_some_and(|it| self.terminal.on_command_stopped(it))
            {
                self.terminal.continue_command();
            }
        }
    }

    /// Waits briefly for a signal, and returns it. Forwards it to the command's group, except for
    /// SIGCHLD, and for SIGCONT, which must wait until the lock has been checked.
    fn forward_signal(&mut self, events: &Receiver<Event>) -> Option<Signal> {
        let timeout = CHECK_INTERVAL.min(self.schedule.terminate_at.saturating_sub(now()));
        let Ok(Event::Signal(signal)) = events.recv_timeout(timeout) else { return None };
        if !matches!(signal, Signal::CHILD | Signal::CONT) {
            self.watchdog.group.signal(signal);
        }
        if matches!(signal, Signal::INT | Signal::QUIT | Signal::TERM) {
            self.interruption = Some(signal);
            self.has_ctrl_c |= signal == Signal::INT && self.terminal.is_in_foreground();
            _ = self.watchdog.send(Order::NameDenied);
        }
        Some(signal)
    }

    /// Updates the schedule if the lock's deadline has moved. Returns an error with the reason if
    /// the command must be ended.
    fn check_lock(&mut self) -> Result<(), String> {
        let deadline = self.lock.deadline();
        let mut next = self.schedule;
        let mut sent = Ok(());
        if self.deadline.replace(deadline) != Some(deadline) && now() < self.schedule.terminate_at {
            next = Schedule::before(deadline, self.claim.ttl);
            sent = self.watchdog.send(Order::Follow(next.for_watchdog()));
        }
        // Compare with the old schedule after sending the new one, which may have reached the
        // watchdog too late.
        if self.schedule.terminate_at <= now() {
            return Err(loss_reason(self.lock));
        }
        self.schedule = next;
        if self.lock.is_lost() {
            return Err(loss_reason(self.lock));
        }
        if sent.is_err() || !self.watchdog.is_running() {
            return Err(NO_WATCHDOG.to_owned());
        }
        Ok(())
    }
}

/// Returns why `lock` cannot be relied on. If it is not lost yet, its schedule has run out.
fn loss_reason(lock: &Lock) -> String {
    let rejection = || lock.renewal_error().map(LockLoss::Failed);
    lock.loss().or_else(rejection).unwrap_or(LockLoss::NotRenewed).to_string()
}
