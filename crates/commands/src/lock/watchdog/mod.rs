//! The watchdog: the command's parent, which ends the job, even if `kv_client` is killed or stopped.
//!
//! `kv_client` sends a new schedule over the [`channel`] after each renewal. If `kv_client` is
//! killed, the channel closes. If it is stopped, the last schedule runs out. In both cases the
//! watchdog ends the job. This module is the side of `kv_client`, and [`process`] is the other.

mod channel;
mod descriptor;
mod process;

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::Duration;

use kvstore_core::types::Revision;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, kill_process, wait, waitid,
};

use self::channel::{Channel, Report};
pub(super) use self::channel::{Launch, Order};
pub(super) use self::process::main;
use super::group::{Change, Group};
use super::job::{Ended, Job, Spared, children};
use super::platform::{adopt_orphans, has_running_child, this_program};
use super::schedule::now;

/// How often `kv_client` checks on a watchdog that is ending the job.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The watchdog's program name. It does not contain `kv_client`, so that `pkill kv_client` spares
/// the watchdog.
pub(super) const NAME: &str = "lock-watchdog";
/// The environment variable that gives the command its fencing token.
const TOKEN_VARIABLE: &str = "KVSTORE_LOCK_TOKEN";

/// The handle that `kv_client` has to its watchdog. Dropping it kills the job and the watchdog.
pub(super) struct Watchdog {
    process: Child,
    channel: Channel,
    pub(super) group: Group,
    /// The children that `kv_client` has inherited through `exec`, or as PID 1.
    inherited: Vec<Pid>,
    /// Whether the watchdog has responded to [`Order::Await`].
    pub(super) is_wait_over: bool,
    /// How the job has ended, once it has.
    ended: Option<Ended>,
}

/// A watchdog that waits for its command. It exits by itself if this is dropped.
pub(crate) struct IdleWatchdog {
    process: Child,
    channel: Channel,
    inherited: Vec<Pid>,
}

impl IdleWatchdog {
    /// Starts the process, which gives its command the fencing `token`, if there is one.
    pub(crate) fn start(token: Option<Revision>) -> io::Result<Self> {
        let inherited = if has_running_child() { children(Duration::MAX) } else { Vec::new() };
        adopt_orphans()?;
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = Command::new(this_program()?);
        // A separate process group keeps a signal to the group of `kv_client` from the watchdog.
        command.arg0(NAME).process_group(0);
        command.envs(token.map(|token| (TOKEN_VARIABLE, token.to_string())));
        let process = command.stdin(OwnedFd::from(theirs)).spawn()?;
        Ok(Self { process, channel: Channel(ours), inherited })
    }

    /// Continues this watchdog if it was stopped, and replaces it if it has exited.
    pub(super) fn revived(mut self) -> io::Result<Self> {
        if !matches!(self.process.try_wait(), Ok(None)) {
            return Self::start(None);
        }
        kill_process(Pid::from_child(&self.process), Signal::CONT)?;
        Ok(self)
    }

    /// Makes the watchdog create the process of `program`.
    pub(super) fn guard(
        self,
        program: &[OsString],
        stdin: impl AsFd,
        launch: Launch,
    ) -> io::Result<Watchdog> {
        let Self { process, channel, inherited } = self;
        channel.send_command(program, stdin)?;
        channel.send_launch(launch)?;
        let group =
            channel.receive_group().map_err(|_| io::Error::other("the watchdog has exited"))?;
        // A watchdog that was stopped must not be able to block `kv_client`.
        channel.0.set_nonblocking(true)?;
        Ok(Watchdog { process, channel, group, inherited, is_wait_over: false, ended: None })
    }
}

impl Watchdog {
    pub(super) fn send(&self, order: Order) -> io::Result<()> {
        self.channel.send_order(order)
    }

    /// Reads the watchdog's reports, each of which it announces with SIGCHLD. Returns the latest
    /// change of the command's main process since the last call.
    pub(super) fn change(&mut self) -> Option<Change> {
        // A stopped watchdog could neither report the end of the job, nor bring it about.
        let watchdog = Pid::from_child(&self.process);
        let stop = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG;
        if self.is_running() && matches!(waitid(WaitId::Pid(watchdog), stop), Ok(Some(_))) {
            _ = kill_process(watchdog, Signal::CONT);
        }
        let mut latest = None;
        while let Some(report) = self.channel.receive_report() {
            match report {
                Report::Changed(change) => latest = Some(change),
                Report::WaitOver => self.is_wait_over = true,
                Report::Ended(ended) => self.ended = Some(ended),
            }
        }
        latest
    }

    /// Waits up to `timeout` for the next report.
    pub(super) fn wait(&self, timeout: Duration) {
        self.channel.wait(timeout);
    }

    pub(super) fn is_running(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }

    /// Ends the job, with SIGKILL at `kill_at`, and returns once no process is left.
    pub(super) fn end_job(&mut self, kill_at: Duration, spared: Spared) -> Ended {
        let mut is_ordered = false;
        loop {
            self.change();
            if let Some(ended) = self.ended {
                return ended;
            }
            if !self.is_running() {
                // This process has adopted the watchdog's children.
                let mut job = Job::new(self.group, self.inherited.clone());
                return *self.ended.insert(job.terminate(kill_at, spared));
            }
            is_ordered = is_ordered || self.send(Order::End { kill_at, spared }).is_ok();
            // The watchdog may not get the CPU in time.
            if kill_at <= now() && spared != Spared::Everything {
                self.group.signal(Signal::KILL);
            }
            self.channel.wait(CHECK_INTERVAL);
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.end_job(Duration::ZERO, Spared::Nothing);
        _ = self.process.kill();
        _ = self.process.wait();
        reap_adopted();
    }
}

/// Reaps the adopted orphans that have exited, because the first process of a container may never do
/// so. No [`Watchdog`] may exist meanwhile.
pub(crate) fn reap_adopted() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}
