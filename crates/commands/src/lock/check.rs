//! The health check of `kv_client register`.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use kvstore_cli::print_error;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, WaitOptions, waitid, waitpgid};

use super::group::Group;
use super::job::{children, kill_strays};

/// A shell command that runs once per interval, in a process group of its own. Dropping it kills that
/// group.
pub(crate) struct Check {
    script: String,
    interval: Duration,
    running: Option<Child>,
    next_start: Instant,
    /// The groups that have been killed, and may still have children of this process.
    killed: Vec<Pid>,
    /// The children that this process had before the first check, and the group of its command.
    unrelated: Option<(Vec<Pid>, Group)>,
    /// The latest result, if there is one.
    has_passed: Option<bool>,
}

impl Check {
    pub(crate) fn new(script: String, interval: Duration) -> Self {
        let (running, killed, unrelated, has_passed) = Default::default();
        Self {
            script,
            interval,
            running,
            next_start: Instant::now(),
            killed,
            unrelated,
            has_passed,
        }
    }

    /// Returns how long the caller may wait for SIGCHLD before it must call `advance`.
    pub(super) fn time_left(&self) -> Duration {
        self.next_start.saturating_duration_since(Instant::now())
    }

    /// Ends and starts the check as is due, without blocking, and leaves the group of the `command`
    /// alone. Returns whether the check has passed, if that has changed.
    pub(super) fn advance(&mut self, command: Group) -> Option<bool> {
        self.killed.retain(|group| {
            loop {
                match waitpgid(*group, WaitOptions::NOHANG) {
                    Ok(Some(_)) => {}
                    result => break result.is_ok(),
                }
            }
        });
        let is_due = self.time_left().is_zero();
        let mut result = self.finish(is_due);
        if is_due {
            self.unrelated.get_or_insert_with(|| (children(Duration::MAX), command));
            self.next_start = Instant::now() + self.interval;
            let mut shell = Command::new("/bin/sh");
            shell.arg("-c").arg(&self.script).process_group(0);
            match shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
                Ok(child) => self.running = Some(child),
                Err(error) => result = Some(Err(format!("it cannot start: {error}"))),
            }
        }
        let result = result?;
        match (self.has_passed.replace(result.is_ok()), &result) {
            (Some(true), Ok(())) | (Some(false), Err(_)) => return None,
            (None, Ok(())) => {}
            (Some(false), Ok(())) => print_error("kv_client: the check has passed"),
            (_, Err(why)) => print_error(format_args!(
                "kv_client: the check has failed ({why}), so the key is absent until it passes"
            )),
        }
        Some(result.is_ok())
    }

    /// Returns the result of the running check if it has exited or `is_overdue`, and kills what is left
    /// of it. The shell is reaped only afterwards, so that the id of its group cannot be reused.
    fn finish(&mut self, is_overdue: bool) -> Option<Result<(), String>> {
        let shell = Pid::from_child(self.running.as_ref()?);
        let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(shell), peek).ok().flatten();
        if status.is_none() && !is_overdue {
            return None;
        }
        Group(shell).signal(Signal::KILL);
        // This process adopts what has left that group, as `timeout` does.
        if let Some((children, command)) = &self.unrelated {
            kill_strays(children, *command);
        }
        self.killed.push(shell);
        self.running = None;
        Some(match status.map(|status| status.exit_status()) {
            Some(Some(0)) => Ok(()),
            Some(Some(code)) => Err(format!("exit status: {code}")),
            Some(None) => Err("a signal has killed it".to_owned()),
            None => Err(format!("it has not ended within {:?}", self.interval)),
        })
    }
}

impl Drop for Check {
    fn drop(&mut self) {
        self.finish(true);
    }
}
