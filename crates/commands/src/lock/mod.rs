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
//! Every descendant is ended if the lock is lost. [`Leftovers`] says what happens to those that
//! outlive the command while the lock is held. A [`Run`] is a job without a lock, as in `follow` and
//! [`registered`].

mod check;
mod group;
mod job;
#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(target_os = "macos", path = "macos.rs")]
mod platform;
mod registered;
mod run;
mod schedule;
mod supervisor;
mod terminal;
mod watchdog;

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};
use std::{env, io, thread};

pub(crate) use check::Check;
use job::Ended;
use kvstore_cli::{print_error, shell_word, with_hint};
use kvstore_client::{Client, Deadline, Error, Lock, LockLoss, LockMode};
use kvstore_process::pid_one;
use kvstore_process::resources::ignores_signal;
pub(crate) use platform::nameless_file;
pub(crate) use registered::run_registered;
pub(crate) use run::Run;
use rustix::process::{Signal, getpid, kill_current_process_group, kill_process};
use signal_hook::iterator::Signals;
use supervisor::Ending;
pub(crate) use watchdog::{IdleWatchdog, reap_adopted};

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

/// The lock to acquire.
#[derive(Clone)]
pub(crate) struct Claim {
    pub(crate) name: Vec<u8>,
    pub(crate) role: Role,
    pub(crate) ttl: Duration,
    /// How long to wait for another holder, or `None` for no limit.
    pub(crate) wait: Option<Duration>,
    /// The exit status if the lock is still held after that.
    pub(crate) conflict_status: u8,
    /// The user's `--timeout`, which does not limit that wait.
    pub(crate) timeout: Option<Duration>,
    pub(crate) leftovers: Leftovers,
}

/// What the caller wants to be.
#[derive(Clone)]
pub(crate) enum Role {
    Holder(LockMode),
    /// The leader of an election, with the value that its observers see.
    Leader(Vec<u8>),
}

/// What happens to the descendants that are still running when the command exits.
///
/// Unless they are `Released`, all of them are ended immediately after a command that was asked to
/// end, and a second after a command that has failed by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leftovers {
    /// After a success, the lock is held while a descendant is in the session, or while any process
    /// has the descriptor that the command has inherited. The latter is the rule of `flock`.
    Awaited,
    /// After a success, the descendants in the session are ended after a second.
    Ended,
    /// The lock is released and they run on, whatever the command's status is.
    Released,
}

/// Something that the main thread waits for.
enum Event {
    Signal(Signal),
    /// The thread that waited in the lock's queue has ended.
    Waited(Box<Result<Lock, Error>>),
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
    let lock = match wait_in_queue(client, claim.clone(), sender, &events) {
        Event::Waited(result) => result.map_err(|error| match error {
            Error::LockTimedOut => {
                Failure::LockHeld { name: shell_word(&claim.name), status: claim.conflict_status }
            }
            error => Failure::before(NOT_RUN, error),
        })?,
        Event::Signal(signal) => return Ok(exit_as(group::status_for_signal(signal.as_raw()))),
    };
    let ending = supervisor::run(&lock, claim, program, &events);
    // Release the lock explicitly. Dropping it would not wait for the release, and this process is
    // about to exit.
    let loss = lock.loss();
    match ending {
        Ok(Ending::Lost(why, ended)) => {
            // The cluster is probably unreachable, so do not wait for a whole timeout.
            let (finished, released) = mpsc::channel();
            thread::spawn(move || finished.send(lock.release()));
            _ = released.recv_timeout(schedule::grace(claim.ttl));
            Err(lost(why, ended))
        }
        Ok(Ending::Exited(status)) => match lock.release() {
            Ok(_) => Ok(exit_as(status)),
            Err(Error::LockLost) => {
                Err(lost(loss.unwrap_or(LockLoss::Removed).to_string(), Some(Ended::Already)))
            }
            Err(error) => {
                let error = with_hint(&error);
                print_error(format_args!("kv_client: note: the lock was left to expire: {error}"));
                Ok(exit_as(status))
            }
        },
        Ok(Ending::Interrupted) => {
            _ = lock.release();
            // A script that has called this process is in its group, and may have missed the signal.
            _ = kill_current_process_group(Signal::INT);
            pid_one::terminate(Signal::INT.as_raw())
        }
        Err(error) => {
            _ = lock.release();
            Err(Failure::Supervision(error))
        }
    }
}

/// Returns the failure for a lock that was lost, after which its job has `ended` in this way.
fn lost(why: String, ended: Option<Ended>) -> Failure {
    let outcome = match ended {
        None => "and did not run the command",
        Some(Ended::Already) => "and the command has exited meanwhile",
        Some(Ended::BySignals) => "and ended the command",
        Some(Ended::Late) => "and could not end the command, which has exited since",
    };
    Failure::LockLost { has_started: ended.is_some(), outcome, why }
}

/// Returns `status`, unless it stands for SIGINT. This process then dies of that signal, because a
/// shell goes on with its script after a child that has merely exited.
fn exit_as(status: u8) -> u8 {
    if status == group::status_for_signal(Signal::INT.as_raw()) {
        pid_one::terminate(Signal::INT.as_raw());
    }
    status
}

/// Waits for the lock, or for a signal that ends the wait. After a signal, it has left the queue.
fn wait_in_queue(
    client: &Client,
    claim: Claim,
    sender: Sender<Event>,
    events: &Receiver<Event>,
) -> Event {
    let deadline = claim.wait.map_or_else(Deadline::never, Deadline::after);
    let mut note_after = claim.timeout.filter(|_| claim.wait.is_none());
    let (began, waiter) = (Instant::now(), client.clone());
    thread::spawn(move || {
        let result = match claim.role {
            Role::Holder(mode) => waiter.lock_with(claim.name, mode, claim.ttl, &deadline),
            Role::Leader(value) => waiter.campaign(claim.name, value, claim.ttl, &deadline),
        };
        _ = sender.send(Event::Waited(Box::new(result)));
    });
    let mut ending = None;
    loop {
        let timeout = note_after.map_or(Duration::MAX, |it| it.saturating_sub(began.elapsed()));
        match (events.recv_timeout(timeout), ending) {
            (Ok(Event::Waited(result)), Some(signal)) => {
                _ = result.map(Lock::release);
                return Event::Signal(signal);
            }
            (Ok(waited @ Event::Waited(_)), None) => return waited,
            // This process can have children before it starts the command: it inherits them through
            // `exec`, or as PID 1.
            (Ok(Event::Signal(Signal::CHILD | Signal::CONT | Signal::WINCH)), _) => {}
            (Ok(Event::Signal(Signal::TSTP)), _) => _ = kill_process(getpid(), terminal::SUSPEND),
            (Ok(Event::Signal(signal)), _) => {
                ending.get_or_insert(signal);
                client.close();
            }
            (Err(_), _) => {
                note_after = None;
                print_error(
                    "kv_client: note: still waiting for the lock; --timeout does not limit that, but \
                     --wait does",
                );
            }
        }
    }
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
