//! The code that runs in the watchdog's process.

use std::os::fd::AsFd;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use kvstore_cli::print_error;
use kvstore_client::unstable::SUSPEND_CHECK_INTERVAL;
use rustix::io::retry_on_intr;
use rustix::process::{WaitId, WaitIdOptions, waitid};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use super::NAME;
use super::channel::{Channel, Order, Report};
use crate::lock::group::{Change, Leader};
use crate::lock::job::{Ended, Job, children, note};
use crate::lock::platform::adopt_orphans;
use crate::lock::schedule::{Schedule, now};

/// The minimum time between two searches for orphans to reap. Each reads the whole process table.
const REAP_INTERVAL: Duration = Duration::from_millis(25);
/// How long the descendants of a command may outlive it before they are named, which ends a
/// brief wait. From then on, it is also the time between two searches for orphans.
const NAME_AFTER: Duration = Duration::from_secs(1);
/// How long a blocked stderr may delay the end of the processes that are named on it.
const NOTE_TIMEOUT: Duration = Duration::from_millis(500);
/// The most processes that are named in one line.
const MAX_NAMED: usize = 5;

/// Runs the watchdog.
pub(in crate::lock) fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(format_args!("{NAME}: cannot start the command: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn run() -> io::Result<()> {
    _ = fs::write("/proc/self/comm", NAME); // On Linux, `ps` would otherwise show "exe".
    adopt_orphans()?;
    let channel = Arc::new(Channel(io::stdin().as_fd().try_clone_to_owned()?.into()));
    let (program, stdin) = channel.receive_command()?;
    let leader = Leader::prepare(&program, stdin)?;
    // Ignore these signals. A service manager sends them to all processes of a service, and the
    // watchdog must stay until the job has exited. An earlier handler would undo `nohup` for the
    // command.
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        _ = signal_hook::flag::register(signal, Arc::default());
    }
    let mut job = Job::new(leader.group(), Vec::new());
    channel.send_group(job.group)?;
    let reports = Arc::clone(&channel);
    thread::Builder::new().spawn(move || follow_children(&leader, &reports))?;
    _ = channel.send_report(Report::Ended(obey(&channel, &mut job)));
    // Keep the id of the command's group reserved for as long as `kv_client` may signal it.
    while channel.receive_order().is_ok() {}
    Ok(())
}

/// Carries out the orders of `kv_client` until the job has ended. Ends the job if the schedule runs
/// out, or if the channel is closed.
fn obey(channel: &Channel, job: &mut Job) -> Ended {
    let mut schedule: Option<Schedule> = None;
    let mut awaited: Option<Awaited> = None;
    loop {
        let terminate_at = schedule.map_or(Duration::MAX, |schedule| schedule.terminate_at);
        // A search that is cut short finds nothing, although the job may still be running.
        if awaited.take_if(|it| it.is_over(job, terminate_at) && now() < terminate_at).is_some() {
            _ = channel.send_report(Report::WaitOver);
        }
        let timeout = awaited.as_ref().map_or(Duration::MAX, Awaited::next_check);
        let left = terminate_at.saturating_sub(now());
        match channel
            .wait(left.min(timeout).min(SUSPEND_CHECK_INTERVAL))
            .then(|| channel.receive_order())
        {
            None if !left.is_zero() => {}
            None | Some(Err(_)) => {
                return job.terminate(schedule.map_or_default(Schedule::kill_time_from_now));
            }
            Some(Ok(Order::Follow(next))) => schedule = Some(next),
            Some(Ok(Order::NameDenied)) => _ = job.signal(&[], terminate_at),
            Some(Ok(Order::Await { is_brief, spares_daemons })) => {
                awaited = Some(Awaited { since: now(), is_brief, spares_daemons, is_named: false });
            }
            Some(Ok(Order::End { kill_at, spares_daemons })) => {
                job.spares_daemons = spares_daemons;
                return job.terminate(kill_at);
            }
        }
    }
}

/// The wait for the descendants of a command that has exited.
struct Awaited {
    since: Duration,
    is_brief: bool,
    spares_daemons: bool,
    is_named: bool,
}

impl Awaited {
    /// Returns whether the wait for `job` is over. Names the remaining processes once.
    fn is_over(&mut self, job: &mut Job, deadline: Duration) -> bool {
        let Some(running) = job.remaining(self.spares_daemons, deadline) else { return true };
        if !self.is_named && now() >= self.since + NAME_AFTER {
            self.is_named = true;
            let names = running.iter().take(MAX_NAMED).map(|process| format!(", {process}"));
            let names = String::from_iter(names).replacen(',', ":", 1);
            let more = if running.len() > MAX_NAMED { ", ..." } else { "" };
            if self.is_brief {
                let printed = note(format!(
                    "kv_client: the command has exited, so its remaining processes are \
                     ended{names}{more}. To let them finish, end the script with `wait`"
                ));
                // This process is killed as soon as the job has ended, which would lose the line.
                _ = printed.recv_timeout(NOTE_TIMEOUT.min(deadline.saturating_sub(now())));
                return true;
            }
            _ = note(format!(
                "kv_client: the command has exited, but the lock stays held until its processes \
                 have too{names}{more}. To leave a daemon running, start it with `setsid -f`"
            ));
        }
        false
    }

    /// Returns the time until the next search, which grows so that a long wait costs little.
    fn next_check(&self) -> Duration {
        Duration::from_millis(1) + now().saturating_sub(self.since) / 8
    }
}

/// Reports the changes of the command's main process, and reaps the adopted orphans.
fn follow_children(leader: &Leader, channel: &Channel) -> io::Result<()> {
    let changes = WaitIdOptions::EXITED | WaitIdOptions::STOPPED;
    let reap_and_sleep = |interval| {
        // Name each orphan, because waiting for any child could reap the main process.
        for orphan in children().into_iter().filter(|child| *child != leader.group().0) {
            _ = waitid(WaitId::Pid(orphan), changes | WaitIdOptions::NOHANG);
        }
        thread::sleep(interval);
    };
    loop {
        retry_on_intr(|| waitid(WaitId::All, changes | WaitIdOptions::NOWAIT))?;
        let Some(change) = leader.change()? else {
            reap_and_sleep(REAP_INTERVAL);
            continue;
        };
        channel.send_report(Report::Changed(change))?;
        if let Change::Exited(_) = change {
            break;
        }
    }
    // The main process is a zombie now, so a wait for any child would not block.
    thread::sleep(NAME_AFTER);
    loop {
        reap_and_sleep(NAME_AFTER);
    }
}
