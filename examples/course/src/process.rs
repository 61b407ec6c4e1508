//! Starts a server as a child process, and observes it from outside.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fmt, thread};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::{Result, settings};

/// One of the sixteen servers.
#[derive(Clone, Copy)]
pub(crate) struct Program {
    pub(crate) step: usize,
    pub(crate) is_solution: bool,
}

impl fmt::Display for Program {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let folder = if self.is_solution { "solutions" } else { "exercises" };
        write!(formatter, "examples/course/{folder}/step{}.rs", self.step)
    }
}

/// The limits that a server starts with.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) idle_timeout: Duration,
    pub(crate) open_files: Option<usize>,
}

impl Limits {
    /// Limits that no check reaches.
    pub(crate) const WIDE: Self =
        Self { idle_timeout: Duration::from_secs(3600), open_files: None };
}

/// A running server. Dropping it kills the process and deletes its file. A process may have only
/// one at a time, because the file is named after the process.
pub(crate) struct Server {
    child: Child,
    log: PathBuf,
    pub(crate) address: SocketAddr,
}

impl Server {
    /// Starts `program` on a free port, and waits until it listens.
    pub(crate) fn start(program: Program, limits: Limits) -> Result<Self> {
        let log = env::temp_dir().join(format!("sockets-{}.log", std::process::id()));
        _ = fs::remove_file(&log);
        File::create_new(&log)?;
        let ulimit = limits.open_files.map(|count| format!("ulimit -n {count};"));
        let child = Command::new("sh")
            .args(["-c", &(ulimit.unwrap_or_default() + r#"exec "$0" "$@""#)])
            .arg(env::current_exe()?)
            .args(["serve", &program.step.to_string()])
            .args(program.is_solution.then_some("--solution"))
            .env("COURSE_PORT", "0")
            .env("COURSE_IDLE_MS", limits.idle_timeout.as_millis().to_string())
            .env("COURSE_LOG", &log)
            .stdout(Stdio::piped())
            .spawn()?;
        let mut server = Self { child, log, address: ([127, 0, 0, 1], 7878).into() };
        let output = BufReader::new(server.child.stdout.take().expect("it is piped"));
        let mut lines = output.lines().map_while(std::result::Result::ok);
        let address = lines.find_map(|line| line.strip_prefix("listening on ")?.parse().ok());
        server.address = address.ok_or("The server exited before it listened.")?;
        // The student may have added prints.
        thread::spawn(move || lines.for_each(|line| println!("{line}")));
        Ok(server)
    }

    /// Makes the server's writes to disk block until the returned file is dropped.
    pub(crate) fn stall_disk(&self) -> Result<File> {
        let file = File::open(&self.log)?;
        file.lock()?;
        Ok(file)
    }

    /// Sends `signal` to the server.
    pub(crate) fn signal(&self, signal: Signal) -> Result {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Stops the server until it gets SIGCONT, and waits until it has stopped.
    pub(crate) fn freeze(&self) -> Result {
        self.signal(Signal::STOP)?;
        waitpid(Some(Pid::from_child(&self.child)), WaitOptions::UNTRACED)?;
        Ok(())
    }

    /// Waits until the server has exited successfully.
    pub(crate) fn expect_exit(&mut self) -> Result {
        wait_until("the server had not exited", || Ok(self.child.try_wait()?.is_some()))?;
        match self.child.wait()? {
            status if status.success() => Ok(()),
            status => Err(format!("The server ended with {status}.").into()),
        }
    }

    /// Returns a number from Linux's status file of the process, such as `Threads` or `VmRSS`.
    pub(crate) fn status(&self, name: &str) -> Result<usize> {
        let path = format!("/proc/{}/status", self.child.id());
        let status = fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
        let mut words = status.split([':', ' ', '\t', '\n']).skip_while(|word| *word != name);
        Ok(words.find_map(|word| word.parse().ok()).ok_or(format!("{path} lacks {name}"))?)
    }

    /// Waits until the server's main thread sleeps. Only Linux shows that, so on other systems it
    /// returns immediately.
    pub(crate) fn expect_sleep(&self) -> Result {
        let path = format!("/proc/{}/status", self.child.id());
        wait_until("the server was still running, although it had nothing to do", || {
            Ok(!cfg!(target_os = "linux") || fs::read_to_string(&path)?.contains("(sleeping)"))
        })
    }

    /// Returns the number of open file descriptors. This works only on Linux.
    pub(crate) fn open_files(&self) -> Result<usize> {
        Ok(fs::read_dir(format!("/proc/{}/fd", self.child.id()))?.count())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
        _ = fs::remove_file(&self.log);
    }
}

/// Waits for a condition that no event reports. Fails with `problem` if it does not come true.
pub(crate) fn wait_until(problem: &str, mut condition: impl FnMut() -> Result<bool>) -> Result {
    let (began, timeout) = (Instant::now(), settings::check_timeout());
    while !condition()? {
        if began.elapsed() > timeout {
            return Err(format!("After {timeout:?}, {problem}.").into());
        }
        thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}
