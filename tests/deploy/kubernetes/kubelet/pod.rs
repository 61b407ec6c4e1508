//! The life cycle of one pod: binding, volumes, the order of its containers, its status and its deletion.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::container::Container;
use super::{Machine, NODE_NAME, dns, fields, probe};
use crate::json::{list, text};
use crate::kubernetes::api::NAMESPACE;
use crate::sandbox::{Host, Network, output_of};

/// A pod. It has a host and containers from when its volumes are mounted until it has terminated.
pub(super) struct Pod {
    name: String,
    /// The sidecars and then the main container, which is the order in which they start.
    containers: Vec<Container>,
    host: Option<Host>,
    /// The status that the API server has.
    reported: Value,
    was_ready: bool,
    /// The end of the grace period, once the pod is being deleted.
    kill_at: Option<Instant>,
}

impl Pod {
    /// Fails if the stand-in cannot run the pod.
    pub(super) fn admit(object: &Value) -> Result<Self> {
        let (name, spec) = (text(&object["metadata"]["name"]).to_owned(), &object["spec"]);
        fields::check(spec)?;
        let is_sidecar = |container: &Value| container["restartPolicy"] == "Always";
        ensure!(list(&spec["initContainers"]).iter().all(is_sidecar), "init containers are not implemented");
        ensure!(list(&spec["containers"]).len() == 1, "only one main container is implemented");
        Ok(Self {
            name,
            containers: Vec::new(),
            host: None,
            reported: Value::Null,
            was_ready: false,
            kill_at: None,
        })
    }

    /// Takes the next steps towards what `object` asks for.
    pub(super) fn sync(
        &mut self,
        object: &Value,
        machine: &Machine,
        history: &mut Vec<String>,
    ) -> Result<()> {
        if let Some(grace_seconds) = object["metadata"]["deletionGracePeriodSeconds"].as_u64() {
            let kill_at = *self.kill_at.get_or_insert(Instant::now() + Duration::from_secs(grace_seconds));
            return self.terminate(object, kill_at, machine, history);
        }
        if object["spec"]["nodeName"].is_null() {
            return self.schedule(object, machine);
        }
        let Some(host) = &self.host else { return self.create(object, machine) };
        for volume in list(&object["spec"]["volumes"]).iter().filter(|volume| volume["secret"].is_object()) {
            machine.storage.update_secret(object, volume)?;
        }
        for container in &mut self.containers {
            container.sync(host, machine)?;
            if container.is_sidecar() && !container.has_started() {
                break;
            }
        }
        if !self.was_ready && self.is_ready() {
            self.was_ready = true;
            history.push(format!("{} is ready", self.name));
        }
        let status = self.status(host);
        if status != self.reported {
            let patch = json!({ "metadata": { "uid": object["metadata"]["uid"] }, "status": status });
            machine.api.change_pod("PATCH", &format!("{}/status", self.name), &patch)?;
            self.reported = status;
        }
        Ok(())
    }

    /// Binds the pod to the only Node once its claims are usable. A bound pod would keep a claim that is being
    /// deleted from ever disappearing.
    fn schedule(&self, object: &Value, machine: &Machine) -> Result<()> {
        let is_usable =
            |volume: &Value| volume["secret"].is_object() || machine.storage.claim(volume).is_some();
        if !list(&object["spec"]["volumes"]).iter().all(is_usable) {
            return Ok(());
        }
        let metadata = json!({ "name": self.name, "uid": object["metadata"]["uid"] });
        let binding = json!({ "metadata": metadata, "target": { "name": NODE_NAME } });
        machine.api.change_pod("POST", &format!("{}/binding", self.name), &binding)
    }

    /// Gives the pod an address and prepares its containers, unless a volume is not available yet.
    fn create(&mut self, object: &Value, machine: &Machine) -> Result<()> {
        let (spec, mut volumes) = (&object["spec"], BTreeMap::new());
        for volume in list(&spec["volumes"]) {
            let Some(directory) = machine.storage.mount(object, volume)? else { return Ok(()) };
            volumes.insert(text(&volume["name"]), directory);
        }
        let containers = list(&spec["initContainers"]).iter().chain(list(&spec["containers"]));
        self.containers =
            containers.map(|container| Container::new(object, container, &volumes)).collect::<Result<_>>()?;
        let host_name = spec["hostname"].as_str().unwrap_or(&self.name);
        self.host = Some(machine.network.add_host(host_name, &dns::resolver_settings(NAMESPACE))?);
        Ok(())
    }

    /// Stops the containers one by one in reverse order, and then deletes the pod's object.
    fn terminate(
        &mut self,
        object: &Value,
        kill_at: Instant,
        machine: &Machine,
        history: &mut Vec<String>,
    ) -> Result<()> {
        if !self.containers.iter_mut().rev().all(|container| container.stop(kill_at)) {
            return Ok(());
        }
        let exit_code = self.containers.last().and_then(Container::final_exit_code);
        history.extend(exit_code.map(|code| format!("{} exited with {code}", self.name)));
        self.containers.clear();
        self.host = None;
        let options =
            json!({ "gracePeriodSeconds": 0, "preconditions": { "uid": object["metadata"]["uid"] } });
        machine.api.change_pod("DELETE", &self.name, &options)
    }

    fn is_ready(&self) -> bool {
        self.containers.iter().all(Container::is_ready)
    }

    fn status(&self, host: &Host) -> Value {
        let phase = match self.containers.last().and_then(Container::final_exit_code) {
            None => "Running",
            Some(0) => "Succeeded",
            Some(_) => "Failed",
        };
        let statuses = |is_sidecar| {
            let containers = self.containers.iter().filter(|container| container.is_sidecar() == is_sidecar);
            containers.map(Container::status).collect::<Vec<_>>()
        };
        let address = host.address().to_string();
        json!({
            "phase": phase,
            "podIP": address,
            "podIPs": [{ "ip": address }],
            "conditions": [{ "type": "Ready", "status": if self.is_ready() { "True" } else { "False" } }],
            "initContainerStatuses": statuses(true),
            "containerStatuses": statuses(false),
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn log(&self) -> String {
        self.containers.last().map(Container::log).unwrap_or_default()
    }

    pub(super) fn exec(&self, words: &[&str]) -> Result<Command> {
        let (container, host) =
            self.containers.last().zip(self.host.as_ref()).context("the pod is not running")?;
        container.exec(host, words)
    }

    pub(super) fn get(&self, network: &Network, port: &str, path: &str) -> Result<String> {
        let address = self.host.as_ref().context("the pod is not running")?.address();
        let url =
            self.containers.iter().find_map(|container| probe::url(&container.object, address, port, path));
        output_of(
            network.command("curl").arg(url.with_context(|| format!("{} has no port {port}", self.name))?),
        )
    }
}
