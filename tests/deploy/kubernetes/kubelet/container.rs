//! Starts, probes, restarts and stops one container of a pod.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::probe::Probe;
use super::{Machine, SPEED_UP};
use crate::json::{list, text};
use crate::sandbox::{self, ContainerSpec, Host, Mount};

/// The image of the example application. It runs no process, and has all of this machine's programs.
const PLACEHOLDER_IMAGE: &str = "example.invalid/application";
/// The pause before a container that has exited starts again.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// One start of a container.
struct Run {
    /// `None` for [`PLACEHOLDER_IMAGE`].
    process: Option<sandbox::Container>,
    startup: Option<Probe>,
    liveness: Option<Probe>,
    readiness: Option<Probe>,
    is_stopping: bool,
    /// The exit code, and when the kubelet noticed the exit.
    exit: Option<(i32, Instant)>,
}

impl Run {
    fn has_exited(&mut self) -> bool {
        let code = self.process.as_mut().map_or(self.is_stopping.then_some(0), sandbox::Container::exit_code);
        self.exit = self.exit.or(code.map(|code| (code, Instant::now())));
        self.exit.is_some()
    }

    fn has_started(&self) -> bool {
        self.exit.is_none() && self.startup.as_ref().is_none_or(Probe::is_passing)
    }
}

pub(super) struct Container {
    /// The container's element of the pod's `spec`.
    pub(super) object: Value,
    spec: ContainerSpec,
    is_restarted: bool,
    /// The latest run, or `None` before the first.
    run: Option<Run>,
    /// The output of each earlier run.
    earlier_logs: Vec<String>,
}

impl Container {
    /// Prepares the container `object` of `pod`. `volumes` has the directory of each of the pod's volumes.
    pub(super) fn new(pod: &Value, object: &Value, volumes: &BTreeMap<&str, PathBuf>) -> Result<Self> {
        let environment = environment(pod, object);
        let words =
            |field: &str| list(&object[field]).iter().map(|word| expand(text(word), &environment)).collect();
        let mount = |mount: &Value| Mount {
            source: volumes[text(&mount["name"])].clone(),
            target: text(&mount["mountPath"]).to_owned(),
            read_only: mount["readOnly"] == true,
        };
        let security = &pod["spec"]["securityContext"];
        let has_other_group = security.get("fsGroup").is_some_and(|group| *group != security["runAsGroup"]);
        ensure!(!has_other_group, "supplementary groups are not implemented");
        let spec = ContainerSpec {
            entrypoint: object.get("command").map(|_| words("command")),
            arguments: words("args"),
            mounts: list(&object["volumeMounts"]).iter().map(mount).collect(),
            user: Some(sandbox::parse_user(&format!(
                "{}:{}",
                security["runAsUser"], security["runAsGroup"]
            ))?),
            working_directory: None,
            environment,
        };
        let is_restarted = pod["spec"]["restartPolicy"] == "Always" || object["restartPolicy"] == "Always";
        Ok(Self { object: object.clone(), spec, is_restarted, run: None, earlier_logs: Vec::new() })
    }

    /// Starts or restarts the container, or runs the probes that are due.
    ///
    /// # Errors
    /// Fails where the kubelet would kill the container because of a probe. No test gives it a reason to.
    pub(super) fn sync(&mut self, host: &Host, machine: &Machine) -> Result<()> {
        let Some(run) = &mut self.run else { return self.start(host, machine) };
        if run.has_exited() {
            let is_due = self.is_restarted && run.exit.is_some_and(|(_, at)| at.elapsed() >= RESTART_PAUSE);
            return if is_due { self.start(host, machine) } else { Ok(()) };
        }
        let probes = match run.has_started() {
            true => [run.liveness.as_mut(), run.readiness.as_mut()],
            false => [run.startup.as_mut(), None],
        };
        probes.into_iter().flatten().for_each(|probe| probe.run_if_due(&machine.network));
        let is_killed = run.startup.iter().chain(&run.liveness).any(Probe::has_failed);
        ensure!(!is_killed, "the startup or liveness probe of {} failed", self.object["name"]);
        Ok(())
    }

    fn start(&mut self, host: &Host, machine: &Machine) -> Result<()> {
        let process = match text(&self.object["image"]) {
            PLACEHOLDER_IMAGE => None,
            image if image.split(':').next() == Some("kvstore") => {
                Some(host.start(&machine.image, &self.spec)?)
            }
            image => bail!("there is no image {image}"),
        };
        let probe = |kind, speed_up| Probe::new(&self.object, kind, host.address(), speed_up);
        let run = Run {
            process,
            startup: probe("startupProbe", 1)?,
            liveness: probe("livenessProbe", 1)?,
            readiness: probe("readinessProbe", SPEED_UP)?,
            is_stopping: false,
            exit: None,
        };
        let earlier = self.run.replace(run).and_then(|run| run.process);
        self.earlier_logs.extend(earlier.map(|process| process.log()));
        Ok(())
    }

    /// Sends SIGTERM on the first call, and SIGKILL after `deadline`. Returns whether the container has exited.
    pub(super) fn stop(&mut self, deadline: Instant) -> bool {
        let Some(run) = &mut self.run else { return true };
        match &mut run.process {
            Some(process) if !run.is_stopping => process.signal(Signal::TERM),
            Some(process) if Instant::now() >= deadline => process.signal(Signal::KILL),
            _ => {}
        }
        run.is_stopping = true;
        run.has_exited()
    }

    pub(super) fn is_sidecar(&self) -> bool {
        self.object["restartPolicy"] == "Always"
    }

    /// Returns whether the container is running and has passed its startup probe.
    pub(super) fn has_started(&self) -> bool {
        self.run.as_ref().is_some_and(Run::has_started)
    }

    pub(super) fn is_ready(&self) -> bool {
        self.run
            .as_ref()
            .is_some_and(|run| run.has_started() && run.readiness.as_ref().is_none_or(Probe::is_passing))
    }

    /// Returns the exit code if the container has exited and will not start again.
    pub(super) fn final_exit_code(&self) -> Option<i32> {
        let run = self.run.as_ref().filter(|run| run.is_stopping || !self.is_restarted)?;
        run.exit.map(|(code, _)| code)
    }

    pub(super) fn log(&self) -> String {
        self.earlier_logs.concat() + &self.process().map(sandbox::Container::log).unwrap_or_default()
    }

    pub(super) fn exec(&self, host: &Host, words: &[&str]) -> Result<Command> {
        ensure!(self.has_started(), "the container {} is not running", self.object["name"]);
        if let Some(process) = self.process() {
            return Ok(process.command(words));
        }
        let (program, arguments) = words.split_first().context("no program")?;
        let mut command = host.command(program);
        command.args(arguments).envs(&self.spec.environment);
        Ok(command)
    }

    /// Returns the container's element of the pod's `status`.
    pub(super) fn status(&self) -> Value {
        let state = match self.run.as_ref().map(|run| run.exit) {
            None => json!({ "waiting": {} }),
            Some(None) => json!({ "running": {} }),
            Some(Some((code, _))) => json!({ "terminated": { "exitCode": code } }),
        };
        let (name, restarts) = (&self.object["name"], self.earlier_logs.len());
        json!({ "name": name, "state": state, "ready": self.is_ready(), "restartCount": restarts })
    }

    fn process(&self) -> Option<&sandbox::Container> {
        self.run.as_ref()?.process.as_ref()
    }
}

/// Returns a container's variables. A value can refer only to the variables before it.
fn environment(pod: &Value, container: &Value) -> BTreeMap<String, String> {
    // The kubelet sets the variables of the API server's Service even with `enableServiceLinks: false`.
    let mut environment = BTreeMap::from([("KUBERNETES_SERVICE_HOST".to_owned(), "10.0.0.1".to_owned())]);
    for variable in list(&container["env"]) {
        let value = match text(&variable["valueFrom"]["fieldRef"]["fieldPath"]).strip_prefix("metadata.") {
            Some(field) => text(&pod["metadata"][field]).to_owned(),
            None => expand(text(&variable["value"]), &environment),
        };
        environment.insert(text(&variable["name"]).to_owned(), value);
    }
    environment
}

/// Replaces each `$(NAME)` with its value. Like the kubelet, leaves it unchanged if there is no such variable.
fn expand(template: &str, environment: &BTreeMap<String, String>) -> String {
    let replace =
        |text: String, (name, value): (&String, &String)| text.replace(&format!("$({name})"), value);
    environment.iter().fold(template.to_owned(), replace)
}
