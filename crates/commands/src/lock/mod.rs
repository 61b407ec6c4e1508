//! `kv_client lock` and `kv_client elect`: run a command only while a lock is held.
//!
//! The guarantee is that no process of the [`job`] runs once the lease can expire. Three processes
//! take part, each the child of the one before, and each in a separate process group:
//!
//! - `kv_client` renews the lease. Its [`supervisor`] forwards signals to the command, gives the
//!   command control of the [`terminal`], and decides when the job ends.
//! - The [`watchdog`] ends the job. It has a copy of the [`schedule`], and follows it if
//!   `kv_client` is killed or stopped. It adopts the job's orphans, so that they remain its
//!   descendants.
//! - The command leads its process [`group`]. It starts only once the watchdog has the schedule.
//!
//! Every descendant is ended, unless the command exits with 0 by itself. Then a descendant that has
//! left the session is a daemon, and is spared. `lock` waits for the others, and `elect` ends them.
//! After any exit of the command by itself, a descendant has a second to finish before it is ended.

mod group;
mod job;
#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(target_os = "macos", path = "macos.rs")]
mod platform;
mod schedule;
mod supervisor;
mod terminal;
mod watchdog;

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use job::Ended;
use kvstore_cli::{print_error, shell_word, with_hint};
use kvstore_client::{Client, Deadline, Error, Lock};
use kvstore_process::pid_one;
use kvstore_process::resources::ignores_signal;
use rustix::process::{Signal, getpid, kill_current_process_group, kill_process};
use signal_hook::iterator::Signals;
use supervisor::Ending;

use crate::Failure;

/// The signals that `kv_client` passes on to the command.
const FORWARDED: [Signal; 9] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::TSTP,
    Signal::CONT,
    Signal::WINCH,
];

/// The first part of the message for an error that occurs before the command starts.
const NOT_RUN: &str = "the command was not run";

/// The timeout of each request after the wait for a lock has ended, so that an outage delays the
/// exit only briefly.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(1);

/// The lock to acquire.
#[derive(Clone)]
pub(crate) struct Claim {
    pub(crate) name: Vec<u8>,
    /// The value that observers of an election see.
    pub(crate) value: Vec<u8>,
    pub(crate) ttl: Duration,
    /// The time within which the command must start, or `None` for no limit. Zero stands for one
    /// attempt, which only the client's timeout limits.
    pub(crate) wait: Option<Duration>,
    /// The user's `--timeout`, which does not limit that wait.
    pub(crate) timeout: Option<Duration>,
    pub(crate) is_election: bool,
}

/// Something that the main thread waits for.
enum Event {
    Signal(Signal),
    /// The thread that waited in the lock's queue has acquired the lock.
    Acquired(Box<Lock>),
    /// The thread that waited in the lock's queue has failed.
    Failed(Error),
}

/// Runs the watchdog, the witness or the command's launcher if this process was started as one of
/// them, and returns its exit status. Returns `None` in any other process.
///
/// `lock` and `elect` start these helpers from the current executable, so `main` must call this
/// first. They are selected by the program name, so that they are not part of the command-line
/// interface.
pub fn run_lock_helper() -> Option<ExitCode> {
    let mut arguments = env::args_os();
    match arguments.next()?.to_str()? {
        watchdog::NAME => Some(watchdog::main()),
        terminal::WITNESS_NAME => Some(terminal::witness_main()),
        group::LAUNCHER_NAME => Some(group::launcher_main(arguments)),
        _ => None,
    }
}

/// Acquires the lock, runs `program`, and releases the lock. Returns the exit status of `program`.
pub(crate) fn run(client: &Client, claim: &Claim, program: &[OsString]) -> Result<u8, Failure> {
    let (sender, events) = mpsc::channel();
    receive_signals(sender.clone()).map_err(Failure::Supervision)?;
    let began = Instant::now();
    let held = || Failure::LockHeld(shell_word(&claim.name));
    let try_lock = |client: &Client| -> Result<Lock, Failure> {
        let lock = client.try_lock(&claim.name, claim.ttl);
        lock.map_err(|error| Failure::before(NOT_RUN, error))?.ok_or_else(held)
    };
    let is_too_late = || claim.wait.is_some_and(|wait| !wait.is_zero() && wait <= began.elapsed());
    let lock = loop {
        if claim.wait == Some(Duration::ZERO) {
            break try_lock(client)?;
        }
        if is_too_late() {
            // This attempt only tells a held lock from an outage.
            _ = try_lock(&client.with_timeout(LEAVING_TIMEOUT))?.release();
            return Err(Failure::before(NOT_RUN, Error::LockTimedOut));
        }
        match wait_in_queue(client, claim.clone(), began, sender.clone(), &events) {
            Event::Acquired(lock) => break *lock,
            // Join the queue again, because a waiter that was cut off for a while should keep
            // waiting for the lock.
            Event::Failed(Error::LockLost) => print_error(
                "kv_client: note: the lease ended while waiting; joining the queue again",
            ),
            Event::Failed(Error::LockTimedOut) => {}
            Event::Failed(error) => return Err(Failure::before(NOT_RUN, error)),
            Event::Signal(signal) => return Ok(exit_as(group::status_for_signal(signal.as_raw()))),
        }
    };
    // Release the lock explicitly. Dropping it would not wait for the release, and this process is
    // about to exit.
    let release = |lock: Lock| {
        if let Err(error) = lock.release() {
            let error = with_hint(&error);
            print_error(format_args!("kv_client: note: the lock was left to expire: {error}"));
        }
    };
    match supervisor::run(&lock, claim, program, &events, is_too_late) {
        Err(error) => {
            _ = lock.release();
            Err(Failure::Supervision(error))
        }
        Ok(Ending::Exited(status)) => {
            release(lock);
            Ok(exit_as(status))
        }
        Ok(Ending::TooLate) => {
            release(lock);
            Err(Failure::before(NOT_RUN, Error::LockTimedOut))
        }
        Ok(Ending::Interrupted) => {
            release(lock);
            // A script that has called this process is in its group, and may have missed the signal.
            _ = kill_current_process_group(Signal::INT);
            pid_one::terminate(Signal::INT.as_raw())
        }
        Ok(Ending::Lost(why, ended)) => {
            // The cluster is probably unreachable, and the lease is about to expire anyway. So try
            // to release the lock, but do not let that delay the exit by a whole timeout.
            let (finished, released) = mpsc::channel();
            thread::spawn(move || finished.send(lock.release()));
            _ = released.recv_timeout(schedule::grace(claim.ttl));
            let outcome = match ended {
                None => "and did not run the command",
                Some(Ended::Already) => "and the command has exited meanwhile",
                Some(Ended::BySignals) => "and ended the command",
                Some(Ended::Late) => "and could not end the command, which has exited since",
            };
            Err(Failure::LockLost { has_started: ended.is_some(), outcome, why })
        }
    }
}

/// Returns `status`, unless it stands for SIGINT. This process then dies of that signal, because a
/// shell goes on with its script after a child that has merely exited.
fn exit_as(status: u8) -> u8 {
    if status == group::status_for_signal(Signal::INT.as_raw()) {
        pid_one::terminate(Signal::INT.as_raw());
    }
    status
}

/// Waits for the lock or for a signal, until the claim's wait has passed. Without the lock, leaves
/// the queue, so that later waiters do not have to wait for the lease to expire.
fn wait_in_queue(
    client: &Client,
    claim: Claim,
    began: Instant,
    sender: Sender<Event>,
    events: &Receiver<Event>,
) -> Event {
    let left = |limit: Duration| limit.saturating_sub(began.elapsed());
    let deadline = claim.wait.map(left).map_or_else(Deadline::never, Deadline::after);
    let wait = claim.wait;
    let mut limit = wait.or(claim.timeout);
    let lease_id = Arc::new(OnceLock::new());
    let waiter = client.clone();
    let granted = Arc::clone(&lease_id);
    thread::spawn(move || {
        let lease = waiter.lease(claim.ttl).inspect(|lease| _ = granted.set(lease.id()));
        let result =
            lease.and_then(|lease| waiter.campaign_with(lease, claim.name, claim.value, &deadline));
        _ = sender.send(result.map(Box::new).map_or_else(Event::Failed, Event::Acquired));
    });
    let event = loop {
        let Ok(event) = events.recv_timeout(limit.map_or(Duration::MAX, left)) else {
            if wait.is_some() {
                // `deadline` does not limit the grant of the lease.
                break Event::Failed(Error::LockTimedOut);
            }
            limit = None;
            print_error(
                "kv_client: note: still waiting for the lock; --timeout does not limit that, but \
                 --wait does",
            );
            continue;
        };
        match event {
            event @ Event::Acquired(_) => return event,
            // This process can have children before it starts the command: it inherits them through
            // `exec`, or as PID 1.
            Event::Signal(Signal::CHILD | Signal::CONT | Signal::WINCH) => {}
            Event::Signal(Signal::TSTP) => _ = kill_process(getpid(), terminal::SUSPEND),
            event => break event,
        }
    };
    if let Some(id) = lease_id.get() {
        _ = client.with_timeout(LEAVING_TIMEOUT).revoke_lease(*id);
    }
    event
}

/// Starts a thread that turns SIGCHLD and the forwarded signals into events.
fn receive_signals(events: Sender<Event>) -> io::Result<()> {
    // Do not handle SIGHUP if it is ignored. A handler would undo `nohup`, both for this process
    // and for the command.
    let forwarded = FORWARDED
        .into_iter()
        .filter(|signal| *signal != Signal::HUP || !ignores_signal(signal.as_raw()));
    let mut signals = Signals::new(forwarded.chain([Signal::CHILD]).map(Signal::as_raw))?;
    pid_one::stop_exiting_on_signal();
    thread::Builder::new().name("signals".into()).spawn(move || {
        for signal in signals.forever().filter_map(Signal::from_named_raw) {
            if events.send(Event::Signal(signal)).is_err() {
                break;
            }
        }
    })?;
    Ok(())
}
