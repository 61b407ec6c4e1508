//! `kv_client register`: runs a command beside a registration, which never affects that command.

use std::ffi::OsString;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use kvstore_cli::print_error;
use kvstore_client::Registration;
use rustix::process::Signal;

use super::{Check, Event, IdleWatchdog, Run, exit_as, receive_signals};

/// How long the command's start waits for the key, so that the key usually exists by then.
const START_WAIT: Duration = Duration::from_millis(100);
/// How long the exit waits for the key's removal, so that an outage does not delay a restart.
const CLOSE_WAIT: Duration = Duration::from_secs(2);
/// The longest wait for a signal. SIGCHLD announces everything that happens to the command.
const IDLE_PERIOD: Duration = Duration::from_secs(1);

/// Runs `program`, and returns its exit status once the registration is closed.
pub(crate) fn run_registered(
    registration: Registration,
    check: Option<Check>,
    program: &[OsString],
) -> io::Result<u8> {
    let status = supervise(&registration, check, program);
    let (finished, closed) = mpsc::channel();
    thread::spawn(move || finished.send(registration.close()));
    if !matches!(closed.recv_timeout(CLOSE_WAIT), Ok(Ok(()))) {
        print_error(
            "kv_client: note: the cluster has not confirmed the key's removal; it will expire",
        );
    }
    status.map(exit_as)
}

fn supervise(
    registration: &Registration,
    check: Option<Check>,
    program: &[OsString],
) -> io::Result<u8> {
    let (sender, events) = mpsc::channel();
    receive_signals(sender)?;
    let watchdog = IdleWatchdog::start(None)?;
    if check.is_none() {
        _ = registration.wait_registered(START_WAIT);
    }
    let mut run = Run::start(watchdog, program, io::stdin())?;
    // The check must be dropped first, because dropping the run reaps every child.
    let mut check = check;
    loop {
        if let Some(status) = run.wait(Duration::ZERO)? {
            return Ok(status);
        }
        if let Some(has_passed) = check.as_mut().and_then(|check| check.advance(run.group())) {
            registration.set_healthy(has_passed);
        }
        let timeout = check.as_ref().map_or(IDLE_PERIOD, Check::time_left).min(IDLE_PERIOD);
        if let Ok(Event::Signal(signal)) = events.recv_timeout(timeout)
            && signal != Signal::CHILD
        {
            run.forward(signal);
        }
    }
}
