//! The code that runs in the watchdog's process.

use std::os::fd::AsFd;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use kvstore_cli::print_error;
use kvstore_client::unstable::SUSPEND_CHECK_INTERVAL;
use rustix::io::retry_on_intr;
use rustix::process::{WaitId, WaitIdOptions, waitid};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use super::NAME;
use super::channel::{Channel, Launch, Order, Report};
use super::descriptor::Descriptor;
use crate::lock::group::{Change, Group, Leader};
use crate::lock::job::{Ended, Job, Spared, children, note, reap};
use crate::lock::platform::adopt_orphans;
use crate::lock::schedule::{Schedule, now};

/// The minimum time between two searches for orphans to reap. Each reads the whole process table.
const REAP_INTERVAL: Duration = Duration::from_millis(25);
/// How long the descendants of a command may outlive it before they are named, which ends a
/// brief wait. From then on, it is also the minimum time between two searches for orphans.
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
    let (program, stdin) = match channel.receive_command() {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
        command => command?,
    };
    let launch = channel.receive_launch()?;
    let pipe = (launch == Launch::StoppedWithDescriptor).then(Descriptor::create).transpose()?;
    let (descriptor, inherited) = pipe.unzip();
    let leader = match launch {
        Launch::Immediate => Leader::start(&program, stdin)?,
        Launch::Stopped | Launch::StoppedWithDescriptor => Leader::prepare(&program, stdin)?,
    };
    drop(inherited);
    // Ignore these signals. A service manager sends them to all processes of a service, and the
    // watchdog must stay until the job has exited. An earlier handler would undo `nohup` for the
    // command.
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        _ = signal_hook::flag::register(signal, Arc::default());
    }
    let mut job = Job::new(leader.group(), Vec::new());
    // If `kv_client` has died, the command may be running already, so `obey` must still end it.
    _ = channel.send_group(job.group);
    let reports = Arc::clone(&channel);
    thread::Builder::new().spawn(move || follow_children(&leader, &reports))?;
    _ = channel.send_report(Report::Ended(obey(&channel, &mut job, descriptor)));
    // Keep the id of the command's group reserved for as long as `kv_client` may signal it.
    while channel.receive_order().is_ok() {}
    Ok(())
}

/// Carries out the orders of `kv_client` until the job has ended. Ends the job if the schedule runs
/// out, or if the channel is closed.
fn obey(channel: &Channel, job: &mut Job, mut descriptor: Option<Descriptor>) -> Ended {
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
                let kill_at = schedule.map_or_default(Schedule::kill_time_from_now);
                return job.terminate(kill_at, Spared::Nothing);
            }
            Some(Ok(Order::Follow(next))) => schedule = Some(next),
            Some(Ok(Order::NameDenied)) => _ = job.signal(&[], Spared::Nothing, terminate_at),
            Some(Ok(Order::Await { is_brief, spared })) => {
                awaited = Some(Awaited::new(is_brief, spared, descriptor.take()));
            }
            Some(Ok(Order::End { kill_at, spared })) => return job.terminate(kill_at, spared),
        }
    }
}

/// The wait for the descendants of a command that has exited.
struct Awaited {
    since: Duration,
    is_brief: bool,
    spared: Spared,
    descriptor: Option<Descriptor>,
    is_named: bool,
    /// Whether a child may have exited since `reaped_at`.
    has_zombie: Arc<AtomicBool>,
    reaped_at: Duration,
}

impl Awaited {
    fn new(is_brief: bool, spared: Spared, descriptor: Option<Descriptor>) -> Self {
        let (since, has_zombie) = (now(), Arc::new(AtomicBool::new(true)));
        // The signal also interrupts the wait for an order, so the job's end is seen immediately.
        _ = signal_hook::flag::register(SIGCHLD, Arc::clone(&has_zombie));
        // A job that has failed is ended, whichever process has its descriptor.
        let descriptor = descriptor.filter(|_| !is_brief);
        Self { since, is_brief, spared, descriptor, is_named: false, has_zombie, reaped_at: since }
    }

    /// Returns whether the wait for `job` is over. Names the remaining processes once.
    fn is_over(&mut self, job: &mut Job, deadline: Duration) -> bool {
        let is_open = self.descriptor.as_ref().is_some_and(Descriptor::is_open);
        if !is_open && !job.is_running(self.spared, deadline) {
            return true;
        }
        if now() >= self.reaped_at + NAME_AFTER && self.has_zombie.swap(false, Ordering::Relaxed) {
            reap_orphans(job.group, deadline);
            self.reaped_at = now();
        }
        if !self.is_named && now() >= self.since + NAME_AFTER {
            self.is_named = true;
            // If no process is in the session, one of the daemons has the descriptor.
            let running = match job.remaining(self.spared, deadline) {
                None if is_open => job.remaining(Spared::Nothing, deadline).unwrap_or_default(),
                None => return true,
                Some(running) => running,
            };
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
                 have too{names}{more}. To release the lock without them, add --close"
            ));
        }
        false
    }

    /// Returns the time until the next check. No signal reports that a process has left the session
    /// or has closed the descriptor, which a daemon does soon after its start.
    fn next_check(&self) -> Duration {
        Duration::from_millis(1) + now().saturating_sub(self.since) / 8
    }
}

/// Reaps the adopted orphans that have exited. It names each of them, because a wait for any child
/// could reap the main process.
fn reap_orphans(group: Group, deadline: Duration) {
    children(deadline).into_iter().for_each(|child| reap(child, group));
}

/// Reports the changes of the command's main process, and reaps the adopted orphans until it has
/// exited. It must not reap later, because [`Job::remaining`] relies on their zombies.
fn follow_children(leader: &Leader, channel: &Channel) -> io::Result<()> {
    let changes = WaitIdOptions::EXITED | WaitIdOptions::STOPPED;
    loop {
        retry_on_intr(|| waitid(WaitId::All, changes | WaitIdOptions::NOWAIT))?;
        let Some(change) = leader.change()? else {
            reap_orphans(leader.group(), Duration::MAX);
            thread::sleep(REAP_INTERVAL);
            continue;
        };
        channel.send_report(Report::Changed(change))?;
        if let Change::Exited(_) = change {
            return Ok(());
        }
    }
}
