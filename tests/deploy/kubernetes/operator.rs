//! Runs the commands of `docs/operating/deploy/kubernetes.md` against a test cluster.

use std::fs::{self, File};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use testkit::require_program;
use testkit::setup::{ChildGuard, run};

use super::control_plane::ControlPlane;
use super::kubelet::Kubelet;
use crate::guide::{self, CLIENT_TIMEOUT, ETCDCTL_TIMEOUTS};
use crate::sandbox;

const GUIDE: &str = include_str!("../../../docs/operating/deploy/kubernetes.md");
/// How long a command or a condition may take. A single command may wait for three pods to be replaced.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Returns the commands in the section of the guide with this heading.
pub(super) fn commands(heading: &str) -> Vec<&'static str> {
    guide::commands(GUIDE, heading, "$ ")
}

/// An operator's terminal, and the Kubernetes cluster that it controls.
pub(super) struct Operator {
    pub(super) kubelet: Kubelet,
    pub(super) plane: ControlPlane,
}

impl Operator {
    /// Starts a Kubernetes cluster without pods.
    pub(super) fn start() -> Result<Self> {
        let tools = ["kube-apiserver", "kube-controller-manager", "kubectl", "openssl", "curl", "etcdctl"];
        tools.into_iter().for_each(require_program);
        sandbox::require();
        let plane = ControlPlane::start()?;
        Ok(Self { kubelet: Kubelet::start(plane.api())?, plane })
    }

    /// Runs all commands in a section of the guide, and returns the output of the last.
    pub(super) fn follow(&self, heading: &str) -> Result<String> {
        self.run_all(&commands(heading))
    }

    /// Runs commands in order, and returns the output of the last.
    pub(super) fn run_all(&self, lines: &[&str]) -> Result<String> {
        lines.iter().try_fold(String::new(), |_, line| self.run(line))
    }

    /// Runs a command line and returns its output. Fails if the command fails, or if kubectl prints a warning.
    pub(super) fn run(&self, line: &str) -> Result<String> {
        println!("$ {line}");
        let output = match line.split(' ').collect::<Vec<_>>().as_slice() {
            // The kubelet assembles the image itself.
            ["docker", "build", ..] | ["kind", "load", ..] => String::new(),
            ["docker", "run", ..] => self.shell(&line[line.find(" kvstore ").context("no image")?..])?,
            // The API server would forward these two to the kubelet.
            ["kubectl", "logs", target] => self.kubelet.log(target)?,
            ["kubectl", "exec", target, "--", words @ ..] => {
                let mut command = self.kubelet.exec(target, words)?;
                command.args(match words {
                    ["etcdctl", ..] => &ETCDCTL_TIMEOUTS[..],
                    _ => &[CLIENT_TIMEOUT],
                });
                let output = run(command, b"")?;
                ensure!(output.status == 0, "{line}: {output:?}");
                output.text().to_owned()
            }
            _ => self.shell(line)?,
        };
        print!("{output}");
        Ok(output)
    }

    fn shell(&self, line: &str) -> Result<String> {
        let path = self.plane.path("terminal");
        let file = File::create(&path)?;
        let mut bash = self.plane.command("bash")?;
        bash.args(["-o", "pipefail", "-c", line]).stdout(file.try_clone()?).stderr(file);
        let mut bash = ChildGuard(bash.spawn()?);
        let status = self.wait_for(line, || bash.0.try_wait().ok().flatten());
        let output = fs::read_to_string(path)?;
        match status {
            Ok(status) if status.success() && !output.contains("Warning:") => Ok(output),
            Ok(status) => bail!("{line}: {status}\n{output}"),
            Err(error) => bail!("{error}\n{output}"),
        }
    }

    /// Waits until a pod logs a line that contains `text`, and returns that line.
    pub(super) fn wait_for_log(&self, pod: &str, text: &str) -> Result<String> {
        let line = self.wait_for(&format!("{text:?} in the log of {pod}"), || {
            self.kubelet.log(pod).ok()?.lines().find(|line| line.contains(text)).map(str::to_owned)
        })?;
        println!("{pod} logs: {line}");
        Ok(line)
    }

    /// Calls `look` until it returns a value. Fails immediately if the kubelet has failed.
    pub(super) fn wait_for<T>(&self, what: &str, mut look: impl FnMut() -> Option<T>) -> Result<T> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.kubelet.check()?;
            if let Some(value) = look() {
                return Ok(value);
            }
            ensure!(Instant::now() < deadline, "not within {TIMEOUT:?}: {what}");
            // Poll, because the conditions are in logs and command output, which send no events.
            thread::sleep(Duration::from_millis(20));
        }
    }
}
