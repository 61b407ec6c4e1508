//! The watchdog: the command's parent, which ends the job if `kv_client` is killed or stopped.
//!
//! `kv_client` sends a new [`Schedule`] over the [`channel`] after each renewal. If `kv_client` is
//! killed, the channel closes. If it is stopped, the last schedule runs out. In both cases the
//! watchdog ends the job. This module is the side of `kv_client`, and [`process`] is the other.

mod channel;
mod process;

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use kvstore_core::types::Revision;
use rustix::io::retry_on_intr;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, kill_process, wait, waitid,
};

use self::channel::Channel;
pub(super) use self::process::main;
use super::group::{Change, Group};
use super::job::{Job, children};
use super::platform::{adopt_orphans, this_program};
use super::schedule::Schedule;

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
}

impl Watchdog {
    /// Starts a watchdog, which prepares the process of `program`. That process is stopped until
    /// its group gets SIGCONT.
    pub(super) fn start(program: &[OsString], token: Revision) -> io::Result<Self> {
        let inherited = children();
        adopt_orphans()?;
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = Command::new(this_program()?);
        // A separate process group keeps a signal to the group of `kv_client` from the watchdog.
        command.arg0(NAME).process_group(0);
        let process =
            command.env(TOKEN_VARIABLE, token.to_string()).stdin(OwnedFd::from(theirs)).spawn()?;
        // Close the watchdog's end here, or the read below would not end if the watchdog exits.
        drop(command);
        let channel = Channel(ours);
        channel.send_command(program, io::stdin())?;
        let group =
            channel.receive_group().map_err(|_| io::Error::other("the watchdog has exited"))?;
        // A watchdog that was stopped must not be able to block `kv_client`.
        channel.0.set_nonblocking(true)?;
        Ok(Self { process, channel, group, inherited })
    }

    /// Replaces the watchdog's schedule.
    pub(super) fn send(&self, schedule: Schedule) -> io::Result<()> {
        self.channel.send_schedule(schedule)
    }

    /// Returns the latest change of the command's main process since the last call. The watchdog
    /// announces each change with SIGCHLD.
    pub(super) fn change(&self) -> Option<Change> {
        std::iter::from_fn(|| self.channel.receive_change()).last()
    }

    pub(super) fn is_running(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }

    /// Returns the job. If the watchdog has died, this process has adopted its children.
    pub(super) fn job(&mut self) -> Job {
        let ancestor = if self.is_running() { Pid::from_child(&self.process) } else { getpid() };
        Job { group: self.group, ancestor, unrelated: self.inherited.clone() }
    }

    /// Stops the watchdog, so that it sends no further signal. Killing it could release the id of
    /// the command's group.
    pub(super) fn pause(&mut self) {
        let id = Pid::from_child(&self.process);
        if self.is_running() && kill_process(id, Signal::STOP).is_ok() {
            let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            _ = retry_on_intr(|| waitid(WaitId::Pid(id), options));
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.job().kill();
        _ = self.process.kill();
        _ = self.process.wait();
        // Reap the adopted zombies, because the first process of a container may never do so.
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
    }
}
