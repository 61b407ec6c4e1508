//! Runs a command that needs no lock, but must not outlive `kv_client`.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::process::Signal;

use super::group::{Change, Group};
use super::job::Spared;
use super::schedule::now;
use super::terminal::Terminal;
use super::watchdog::{IdleWatchdog, Launch, Watchdog};

/// A running command. If this is dropped or `kv_client` dies, the command and its descendants are
/// killed. The descendants of a command that has exited run on.
pub(crate) struct Run {
    terminal: Terminal,
    watchdog: Watchdog,
}

impl Run {
    pub(crate) fn start(
        watchdog: IdleWatchdog,
        program: &[OsString],
        stdin: impl AsFd,
    ) -> io::Result<Self> {
        let watchdog = watchdog.revived()?.guard(program, stdin, Launch::Immediate)?;
        let mut terminal = Terminal::open(watchdog.group, false);
        terminal.continue_command();
        Ok(Self { terminal, watchdog })
    }

    /// Waits up to `timeout`, and returns the command's status if it has exited.
    pub(crate) fn wait(&mut self, timeout: Duration) -> io::Result<Option<u8>> {
        self.watchdog.wait(timeout);
        match self.watchdog.change() {
            Some(Change::Exited(status)) => {
                self.terminal.take_back();
                self.watchdog.end_job(now(), Spared::Everything);
                return Ok(Some(status));
            }
            Some(Change::Stopped(signal)) => {
                // This process may have been suspended in that call, and has then been continued.
                if self.terminal.on_command_stopped(signal) || signal != Signal::STOP {
                    self.terminal.continue_command();
                }
            }
            None if self.watchdog.is_running() => {}
            None => return Err(io::Error::other("the watchdog has exited")),
        }
        Ok(None)
    }

    pub(super) fn group(&self) -> Group {
        self.watchdog.group
    }

    /// Passes `signal` on to the command's process group.
    pub(super) fn forward(&mut self, signal: Signal) {
        if signal == Signal::CONT {
            self.terminal.continue_command();
        } else {
            self.watchdog.group.signal(signal);
        }
    }

    /// Returns the signal of a Ctrl-C that has reached only the command, because it had the terminal.
    pub(crate) fn typed_signal(&mut self) -> Option<Signal> {
        self.terminal.typed_signal()
    }

    /// Sends SIGTERM to the command and its descendants, and SIGKILL after `grace`.
    pub(crate) fn end(mut self, grace: Duration) {
        self.terminal.take_back();
        self.watchdog.end_job(now() + grace, Spared::Nothing);
    }
}
