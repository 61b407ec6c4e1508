//! Uses `strace` to make the system calls of a running node fail or stall.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use kvstore_testkit::{require_program, skip};
use rustix::process::Pid;

/// A fault that affects the `fdatasync` calls of a process until this value is dropped.
pub(crate) struct Injection {
    tracer: Child,
    report: PathBuf,
}

impl Injection {
    /// Attaches to `pid` and injects `fault`, given in the syntax of `strace --inject`. Returns
    /// `None` if `strace` cannot attach.
    pub(crate) fn attach(pid: Pid, fault: &str, report: &Path) -> Result<Option<Self>> {
        let tracer = Command::new("strace")
            .args(["-f", "-p", &pid.as_raw_nonzero().to_string(), "-o"])
            .arg(report)
            .args(["-e", "trace=fdatasync", "-e", &format!("inject=fdatasync:{fault}")])
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn();
        let Ok(tracer) = tracer else { return Ok(None) };
        let mut injection = Self { tracer, report: report.to_owned() };
        let stderr = injection.tracer.stderr.as_mut().context("a tracer without stderr")?;
        // The first line from `strace` says whether it has attached. The pipe stays open, because
        // a later warning would otherwise kill `strace` with SIGPIPE.
        let first = BufReader::new(stderr).lines().next().transpose()?.unwrap_or_default();
        Ok(first.contains("attached").then_some(injection))
    }

    /// Returns how many calls have been affected so far.
    pub(crate) fn injected(&self) -> usize {
        let report = fs::read_to_string(&self.report).unwrap_or_default();
        report
            .lines()
            .filter(|line| line.contains("(INJECTED)") || line.contains("(DELAYED)"))
            .count()
    }
}

/// Detaches, so that the process continues without the fault.
impl Drop for Injection {
    fn drop(&mut self) {
        // Ignore errors: `strace` has already exited if the traced process has.
        let _ = self.tracer.kill();
        let _ = self.tracer.wait();
    }
}

/// Skips the test unless faults can be injected on this machine.
pub(crate) fn require_injection() -> Result<()> {
    require_program("strace");
    let mut child = Command::new("sleep").arg("60").spawn()?;
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).context("no process id")?;
    let report = tempfile::NamedTempFile::new()?;
    let injection = Injection::attach(pid, "error=EIO", report.path());
    child.kill()?;
    child.wait()?;
    if injection?.is_none() {
        skip("strace is not permitted to trace processes");
    }
    Ok(())
}
