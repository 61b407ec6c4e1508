//! The code that runs in the watchdog's process.

use std::os::fd::AsFd;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use kvstore_cli::print_error;
use kvstore_client::unstable::SUSPEND_CHECK_INTERVAL;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Signal, WaitId, WaitIdOptions, getpid, getppid, kill_process, waitid};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use super::NAME;
use super::channel::Channel;
use crate::lock::group::{Change, Leader};
use crate::lock::job::{Job, children};
use crate::lock::platform::adopt_orphans;
use crate::lock::schedule::{Schedule, now};

/// The minimum time between two searches for orphans to reap. Each reads the whole process table.
const REAP_INTERVAL: Duration = Duration::from_millis(25);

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
    let job = Job { group: leader.group(), ancestor: getpid(), unrelated: Vec::new() };
    channel.send_group(job.group)?;
    let reports = Arc::clone(&channel);
    thread::Builder::new().spawn(move || follow_children(&leader, &reports))?;
    let mut schedule = None;
    while let Some(next) = receive(&channel, schedule) {
        schedule = Some(next);
    }
    job.terminate(schedule.map_or(Duration::ZERO, Schedule::kill_time_from_now));
    // Keep the id of the command's group reserved for as long as `kv_client` may signal it.
    while channel.receive_schedule().is_ok() {}
    Ok(())
}

/// Reports the changes of the command's main process, and reaps the adopted orphans, until the main
/// process has exited.
fn follow_children(leader: &Leader, channel: &Channel) -> io::Result<()> {
    let changes = WaitIdOptions::EXITED | WaitIdOptions::STOPPED;
    loop {
        retry_on_intr(|| waitid(WaitId::All, changes | WaitIdOptions::NOWAIT))?;
        if let Some(change) = leader.change()? {
            channel.send_change(&change)?;
            _ = getppid().map(|parent| kill_process(parent, Signal::CHILD));
            if matches!(change, Change::Exited(_)) {
                return Ok(());
            }
        } else {
            // Name each orphan, because waiting for any child could reap the main process.
            for orphan in children().into_iter().filter(|child| *child != leader.group().0) {
                _ = waitid(WaitId::Pid(orphan), changes | WaitIdOptions::NOHANG);
            }
            thread::sleep(REAP_INTERVAL);
        }
    }
}

/// Waits for the next schedule. Returns `None` if the `current` one runs out first, or if the
/// channel is closed.
fn receive(channel: &Channel, current: Option<Schedule>) -> Option<Schedule> {
    loop {
        let left = current.map_or(Duration::MAX, |it| it.terminate_at.saturating_sub(now()));
        let timeout = Timespec::try_from(left.min(SUSPEND_CHECK_INTERVAL)).ok()?;
        match poll(&mut [PollFd::new(&channel.0, PollFlags::IN)], Some(&timeout)) {
            Ok(0) if left.is_zero() => return None,
            Ok(0) | Err(Errno::INTR) => {}
            Ok(_) => return channel.receive_schedule().ok(),
            Err(_) => return None,
        }
    }
}
