//! Job control: lends the controlling terminal to the command.
//!
//! Only the terminal's foreground process group may read from it, and the command has a group of
//! its own. So `kv_client` acts like a small shell: it moves the command to the foreground, stops
//! when the command stops, and takes the terminal back at the end.
//!
//! Meanwhile Ctrl-C reaches only the command's group, and not a script that has called `kv_client`.
//! A *witness* process in that group dies of it, so that `kv_client` can pass it on. Once the
//! command has exited, the witness also shows when its remaining descendants are stopped.

use std::fs::File;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitCode, Stdio};

use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, getpid, kill_current_process_group, kill_process, setpgid,
    waitid,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::group::Group;
use super::platform::{LISTS_PROCESSES, this_program};

/// The program name under which `kv_client` runs [`witness_main`].
pub(super) const WITNESS_NAME: &str = "lock-witness";

/// The signal with which `kv_client` suspends itself. SIGTSTP would run its handler. Unlike
/// SIGSTOP, this signal is discarded if there is no shell that could continue the process.
pub(super) const SUSPEND: Signal = Signal::TTIN;

/// The controlling terminal of `kv_client`, if it has one.
pub(super) struct Terminal {
    device: Option<File>,
    command: Group,
    /// Whether the command gets the terminal whenever `kv_client` is in the foreground.
    is_wanted: bool,
    witness: Option<Child>,
}

impl Terminal {
    /// Unless the terminal `is_wanted`, the command gets it only when it tries to use it.
    pub(super) fn open(command: Group, is_wanted: bool) -> Self {
        Self { device: File::open("/dev/tty").ok(), command, is_wanted, witness: None }
    }

    /// Continues the command, in the foreground if it wants the terminal and `kv_client` has it.
    pub(super) fn continue_command(&mut self) {
        if self.is_wanted && self.is_in_foreground() {
            self.start_witness();
            self.give_to(self.command.0);
        }
        self.command.signal(Signal::CONT);
    }

    /// Reacts to the command being stopped by `signal`. May suspend this process until it is
    /// continued. Returns whether the command should continue now, as opposed to when `kv_client`
    /// next gets SIGCONT.
    pub(super) fn on_command_stopped(&mut self, signal: Signal) -> bool {
        let needs_terminal = matches!(signal, Signal::TTIN | Signal::TTOU);
        self.is_wanted |= needs_terminal;
        if needs_terminal && self.is_in_foreground() {
            return true;
        }
        if needs_terminal || self.foreground() == Some(self.command.0) {
            // The shell knows only the group of `kv_client`, and waits until all of that group has
            // stopped.
            _ = kill_current_process_group(SUSPEND);
        } else if signal == Signal::TSTP {
            _ = kill_process(getpid(), SUSPEND);
        }
        signal == Signal::TSTP
    }

    /// Lets the witness take the place of the command's main process.
    pub(super) fn on_command_exited(&mut self) {
        if !LISTS_PROCESSES {
            // The witness would count as a process of the job.
            self.take_back();
        } else if self.device.is_some() {
            self.start_witness();
            // A descendant that was stopped before the witness existed stops again.
            self.continue_command();
        }
    }

    fn start_witness(&mut self) {
        self.witness = self.witness.take().or_else(|| {
            let mut witness = Command::new(this_program().ok()?);
            witness.arg0(WITNESS_NAME).process_group(self.command.0.as_raw_pid());
            witness.stdin(Stdio::piped()).spawn().ok()
        });
    }

    /// Returns the signal that has stopped the witness since the last call, if any.
    pub(super) fn stop_of_witness(&self) -> Option<Signal> {
        let witness = WaitId::Pid(Pid::from_child(self.witness.as_ref()?));
        let status = waitid(witness, WaitIdOptions::STOPPED | WaitIdOptions::NOHANG).ok()??;
        Signal::from_named_raw(status.stopping_signal()?)
    }

    /// Returns the signal of Ctrl-C or Ctrl-\, if it has killed the witness.
    pub(super) fn typed_signal(&mut self) -> Option<Signal> {
        let signal = self.witness.as_mut()?.try_wait().ok()??.signal()?;
        Signal::from_named_raw(signal)
            .filter(|signal| matches!(*signal, Signal::INT | Signal::QUIT))
    }

    /// Takes the terminal from the command permanently, ends the witness, and returns its
    /// [signal](Self::typed_signal). This works only while the command's process group exists.
    pub(super) fn take_back(&mut self) -> Option<Signal> {
        self.is_wanted = false;
        // A background process that changes the foreground group is stopped by SIGTTOU, and
        // blocking that signal needs unsafe code. So join the foreground group for this one call. A
        // session leader cannot join another group, but its terminal is released when it exits.
        if let Some(original) = process_group()
            && self.foreground() == Some(self.command.0)
            && setpgid(None, Some(self.command.0)).is_ok()
        {
            self.give_to(original);
            _ = setpgid(None, Some(original));
        }
        // The wait closes the standard input of the witness, which then exits unless it is stopped.
        let witness = self.witness.as_mut()?;
        if let Ok(None) = witness.try_wait() {
            _ = kill_process(Pid::from_child(witness), Signal::CONT);
            _ = witness.wait();
        }
        self.typed_signal()
    }

    fn foreground(&self) -> Option<Pid> {
        tcgetpgrp(self.device.as_ref()?).ok()
    }

    pub(super) fn is_in_foreground(&self) -> bool {
        self.foreground().is_some_and(|group| Some(group) == process_group())
    }

    fn give_to(&self, group: Pid) {
        if let Some(device) = &self.device {
            _ = tcsetpgrp(device, group);
        }
    }
}

/// Returns the group of this process, or `None` if that is outside its PID namespace, as for the
/// first process of some containers. rustix's `getpgrp` would panic there.
fn process_group() -> Option<Pid> {
    Pid::from_raw(nix::unistd::getpgrp().as_raw())
}

/// Runs the witness, which only waits for the end of its standard input.
pub(super) fn witness_main() -> ExitCode {
    _ = io::copy(&mut io::stdin(), &mut io::sink());
    ExitCode::SUCCESS
}
