//! One server, or a cluster of one, and what the checks can observe of it from outside.

use std::fs;
use std::time::Duration;

use rustix::process::Resource;

use crate::Result;
use crate::check::{Context, Outcome};
use crate::client::{Client, frame};
use crate::program::{LogFile, Port, Process, Program, wait_until};

/// The first step whose server speaks in frames. Earlier ones echo.
const FRAMES_STEP: usize = 4;
/// An idle timeout that no check reaches.
const NEVER_IDLE: Duration = Duration::from_secs(3600);

/// Whether this system has `/proc` and `prlimit`.
pub(crate) const IS_LINUX: bool = cfg!(target_os = "linux");
/// The outcome of a check that needs them on any other system.
pub(crate) const NEEDS_LINUX: Outcome = Outcome::Skipped("it needs Linux's /proc or prlimit");

/// A running server with a port and a file of its own.
pub(crate) struct Server {
    // This is dropped first, while the port and the file are still reserved.
    pub(crate) process: Process,
    pub(crate) log: LogFile,
    pub(crate) port: Port,
    pub(crate) has_frames: bool,
    program: Program,
    variables: [(&'static str, String); 3],
}

impl Server {
    /// Starts `program` as the server of `step`.
    pub(crate) fn start(program: &Program, step: usize, idle: Option<Duration>) -> Result<Self> {
        let (port, log) = (Port::reserve()?, LogFile::create()?);
        let variables = [
            ("COURSE_PORT", port.address.port().to_string()),
            ("COURSE_IDLE_MS", idle.unwrap_or(NEVER_IDLE).as_millis().to_string()),
            ("COURSE_LOG", log.path().display().to_string()),
        ];
        let (process, has_frames) = (program.start(&variables)?, step >= FRAMES_STEP);
        Ok(Self { process, log, port, has_frames, program: program.clone(), variables })
    }

    /// Runs `clients` against a fresh server.
    pub(crate) fn check(context: &Context, clients: fn(&mut Self) -> Result) -> Result<Outcome> {
        Self::start(&context.program, context.step, None)?.run(clients)?;
        Ok(Outcome::Passed)
    }

    /// Runs `clients`, and adds the program's last output to their error.
    pub(crate) fn run<T>(mut self, clients: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        clients(&mut self).map_err(|seen| {
            let mut report = seen.to_string();
            if let Ok(Some(status)) = self.process.exit_status() {
                report += &format!("\nThe program has ended with {status}.");
            }
            self.process.kill();
            let output = self.process.output();
            let mut lines = output.lines().filter(|it| !it.starts_with("listening, ")).peekable();
            if lines.peek().is_some() {
                report += "\nThe program's last output:";
                report.extend(lines.map(|line| format!("\n    {line}")));
            }
            report.into()
        })
    }

    /// Kills the server, and starts it again with the same file.
    pub(crate) fn restart(&mut self) -> Result {
        self.process.kill();
        self.process = self.program.start(&self.variables)?;
        Ok(())
    }

    /// Returns a client that the server may not have accepted yet.
    pub(crate) fn connect(&self) -> Result<Client> {
        Client::connect(self.port.address)
    }

    /// Returns a client that the server has accepted and served.
    pub(crate) fn client(&self) -> Result<Client> {
        let mut client = self.connect()?;
        self.ping(&mut client)?;
        Ok(client)
    }

    /// Makes one request, and checks its response.
    pub(crate) fn ping(&self, client: &mut Client) -> Result {
        if self.has_frames {
            return client.call("get nothing", "none");
        }
        client.send(b"hello")?;
        client.expect(b"hello")
    }

    /// Lets the server run a few turns, so that it sees what other clients have sent.
    pub(crate) fn let_turns_pass(&self, client: &mut Client) -> Result {
        (0..3).try_for_each(|_| self.ping(client))
    }

    /// Stores a value of `length` bytes under `key`, and returns the response to a get.
    pub(crate) fn store(&self, key: &str, length: usize) -> Result<Vec<u8>> {
        let value: String = ('a'..='z').cycle().take(length).collect();
        self.connect()?.call(&format!("put {key} {value}"), "ok")?;
        Ok(frame(format!("value {value}")))
    }

    /// Returns a number from Linux's status file of the process, such as `Threads` or `VmRSS`.
    pub(crate) fn status(&self, name: &str) -> Result<usize> {
        let status = self.process.proc_file("status")?;
        Ok(field(&status, name).ok_or(format!("The program's status lacks {name}."))?)
    }

    /// Returns the sum over all threads of how often each has gone to sleep, and whether all are
    /// asleep now.
    pub(crate) fn sleeps(&self) -> Result<(usize, bool)> {
        let (mut count, mut is_asleep) = (0, true);
        for thread in self.proc_directory("task")? {
            // The thread may have exited meanwhile.
            let Ok(status) = fs::read_to_string(thread?.path().join("status")) else { continue };
            count += field(&status, "voluntary_ctxt_switches").unwrap_or(0);
            is_asleep &= !status.contains("(running)");
        }
        Ok((count, is_asleep))
    }

    /// Waits until all threads sleep. Only Linux shows that, so elsewhere it returns immediately.
    pub(crate) fn expect_sleep(&self) -> Result {
        wait_until("the server was still running, although it had nothing to do", || {
            Ok(!IS_LINUX || self.sleeps()?.1)
        })
    }

    /// Returns the number of open file descriptors. This works only on Linux.
    pub(crate) fn open_files(&self) -> Result<usize> {
        Ok(self.proc_directory("fd")?.count())
    }

    /// Lowers one of the running server's limits. This works only on Linux.
    pub(crate) fn limit(&self, resource: Resource, limit: u64) -> Result {
        cfg_select! {
            target_os = "linux" => {
                let limit = rustix::process::Rlimit { current: Some(limit), maximum: Some(limit) };
                Ok(rustix::process::prlimit(Some(self.process.pid), resource, limit).map(drop)?)
            }
            _ => Err(format!("Only Linux can set {resource:?} to {limit}.").into()),
        }
    }

    fn proc_directory(&self, name: &str) -> Result<fs::ReadDir> {
        let path = format!("/proc/{}/{name}", self.process.pid.as_raw_nonzero());
        Ok(fs::read_dir(path).map_err(|_| "The program has exited.")?)
    }
}

/// Returns the number in the line `name` of a status file.
fn field(status: &str, name: &str) -> Option<usize> {
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    value.split_whitespace().next()?.parse().ok()
}
