//! Runs `docker compose` commands in the sandbox. The real Compose program parses `compose.yaml`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, from_value, json};
use tempfile::TempDir;
use testkit::setup::eventually;

use crate::guide::{CLIENT_TIMEOUT, ETCDCTL_TIMEOUTS};
use crate::json::{entries, list, text};
use crate::sandbox::{Container, ContainerSpec, Host, Image, Mount, Network, output_of, repository_path};

/// The settings of a service that `Project` applies.
const APPLIED: [&str; 8] =
    ["command", "depends_on", "entrypoint", "environment", "healthcheck", "ports", "profiles", "volumes"];
/// The settings that have no effect in the sandbox.
const IGNORED: [&str; 5] = ["build", "logging", "network_mode", "networks", "restart"];

/// A service's container with its network endpoint.
pub(super) struct Instance {
    pub container: Container,
    pub host: Host,
    /// Whether the image was rebuilt after the container was created.
    is_outdated: bool,
}

/// The containers and volumes of `compose.yaml`.
pub(super) struct Project {
    pub instances: BTreeMap<String, Instance>,
    /// The address of a service's next container. Without an entry, it gets an address that was never used.
    pub next_addresses: BTreeMap<String, Ipv4Addr>,
    pub network: Arc<Network>,
    config: Value,
    image: Image,
    /// The user's working directory, which also holds the volumes.
    directory: TempDir,
}

impl Project {
    /// Parses `compose.yaml`, and fails if a service has a setting that the sandbox would not reproduce.
    pub(super) fn new() -> Result<Project> {
        let mut command = Command::new("docker-compose");
        command.args(["--profile", "*", "config", "--format", "json"]);
        let config: Value =
            serde_json::from_str(&output_of(command.current_dir(repository_path("deploy/container")))?)?;
        let required = json!({
            "image": "kvstore",
            "pull_policy": "never",
            "read_only": true,
            "cap_drop": ["ALL"],
            "security_opt": ["no-new-privileges:true"],
        });
        for (name, service) in entries(&config["services"]) {
            for (key, value) in entries(&required) {
                ensure!(service[key] == *value, "{name} must have `{key}: {value}`");
            }
            for (key, _) in entries(service) {
                let is_listed = APPLIED.iter().chain(&IGNORED).any(|listed| listed == key);
                ensure!(is_listed || required.get(key).is_some(), "the sandbox does not implement `{key}`");
            }
        }
        Ok(Project {
            instances: BTreeMap::new(),
            next_addresses: BTreeMap::new(),
            network: Arc::new(Network::new()?),
            config,
            image: Image::build()?,
            directory: TempDir::new()?,
        })
    }

    /// Runs one command line from the guide, and returns its output. Fails if the command fails.
    pub(super) fn execute(&mut self, line: &str) -> Result<String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["docker", "compose", "run", "--rm", "-T", service, ref arguments @ ..]
            | ["docker", "compose", "run", "--rm", service, ref arguments @ ..] => {
                return self.run(service, arguments);
            }
            ["etcdctl", "--endpoints", url, ..] => {
                let mut command = self.publisher(url)?.command("env");
                return output_of(
                    command.arg("--chdir").arg(self.directory.path()).args(&words).args(ETCDCTL_TIMEOUTS),
                );
            }
            ["cd", "deploy/container"] => {}
            ["docker", "compose", "build"] => {
                self.instances.values_mut().for_each(|instance| instance.is_outdated = true)
            }
            ["docker", "compose", "up", mode @ ("--wait" | "--detach")] => self.up(mode == "--wait")?,
            ["docker", "compose", "up", "--wait", "--no-deps", service] => {
                self.update(service)?;
                self.wait_for_health(service, true)?;
            }
            ["docker", "compose", "down"] => {
                self.servers().iter().try_for_each(|service| self.remove(service))?
            }
            ["docker", "compose", "rm", "--stop", "--force", service] => self.remove(service)?,
            ["docker", "compose", "cp", source, "."] => self.copy_out(source)?,
            ["docker", "volume", "rm", ref names @ ..] => {
                names.iter().try_for_each(|name| fs::remove_dir_all(self.directory.path().join(name)))?;
            }
            _ => bail!("the sandbox does not implement `{line}`"),
        }
        Ok(String::new())
    }

    /// Returns the services that keep running after `docker compose up`.
    pub(super) fn servers(&self) -> Vec<String> {
        let servers = entries(&self.config["services"]).filter(|(_, service)| service["restart"].is_string());
        servers.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the settings of a service's container, and creates its volumes if they do not exist.
    pub(super) fn spec(&self, service: &str) -> Result<ContainerSpec> {
        let settings =
            self.config["services"].get(service).with_context(|| format!("no service {service}"))?;
        let volumes = list(&settings["volumes"]).iter();
        Ok(ContainerSpec {
            entrypoint: from_value(settings["entrypoint"].clone())?,
            arguments: from_value::<Option<_>>(settings["command"].clone())?.unwrap_or_default(),
            environment: from_value::<Option<_>>(settings["environment"].clone())?.unwrap_or_default(),
            mounts: volumes.map(|volume| self.mount(volume)).collect::<Result<_>>()?,
        })
    }

    /// Starts a container that has no DNS name, as `docker compose run` does.
    pub(super) fn start(&mut self, service: &str, spec: &ContainerSpec) -> Result<Instance> {
        self.start_with_stdout(service, spec, None)
    }

    /// Like `start`, but the container writes to `stdout`, if there is one, instead of its log.
    pub(super) fn start_with_stdout(
        &mut self,
        service: &str,
        spec: &ContainerSpec,
        stdout: Option<File>,
    ) -> Result<Instance> {
        let host = match self.next_addresses.remove(service) {
            Some(address) => self.network.add_host_at(address, service)?,
            None => self.network.add_host(service)?,
        };
        Ok(Instance { container: host.start(&self.image, spec, None, stdout)?, host, is_outdated: false })
    }

    /// Waits until a service's health check gives the result `is_healthy`. Fails if the container exits.
    pub(super) fn wait_for_health(&mut self, service: &str, is_healthy: bool) -> Result<()> {
        let test: Vec<String> = from_value(self.config["services"][service]["healthcheck"]["test"].clone())?;
        ensure!(test[0] == "CMD", "the image has no shell for {test:?}");
        let container = &mut self.instances.get_mut(service).context("no container")?.container;
        eventually(&format!("{service} reports healthy={is_healthy}"), || {
            let has_passed = container.exec(&test[1..]).is_ok_and(|output| output.status == 0);
            (has_passed == is_healthy || container.exit_code().is_some()).then_some(())
        })?;
        ensure!(container.exit_code().is_none(), "{service} exited: {}", container.log());
        Ok(())
    }

    fn mount(&self, volume: &Value) -> Result<Mount> {
        ensure!(volume["type"] == "volume", "{volume} is not a named volume");
        let name = text(&self.config["volumes"][text(&volume["source"])]["name"]);
        let (source, target) = (self.directory.path().join(name), text(&volume["target"]));
        if !source.exists() {
            fs::create_dir(&source)?;
            // As in Docker, the volume belongs to root unless the image has a directory at its target.
            if let Ok(template) = self.image.root().join(target.trim_start_matches('/')).metadata() {
                chown(&source, Some(template.uid()), Some(template.gid()))?;
                fs::set_permissions(&source, template.permissions())?;
            }
        }
        Ok(Mount { source, target: target.to_owned(), read_only: volume["read_only"] == true })
    }

    /// Runs a service to completion, after its dependencies. `words` may end with `< FILE` or `> FILE`.
    fn run(&self, service: &str, words: &[&str]) -> Result<String> {
        self.run_dependencies(service)?;
        let (arguments, stdin, stdout) = match words {
            [arguments @ .., "<", file] => (arguments, Some(File::open(self.path(file))?), None),
            [arguments @ .., ">", file] => (arguments, None, Some(File::create(self.path(file))?)),
            _ => (words, None, None),
        };
        let mut spec = self.spec(service)?;
        if !arguments.is_empty() {
            spec.arguments = arguments.iter().map(|&word| word.to_owned()).collect();
        }
        if service == "client" {
            spec.arguments.push(CLIENT_TIMEOUT.to_owned());
        }
        let host = self.network.add_host(service)?;
        let mut container = host.start(&self.image, &spec, stdin, stdout)?;
        let code = container.wait()?;
        ensure!(code == 0, "{service} {words:?} exited with code {code}: {}", container.log());
        Ok(container.log())
    }

    fn run_dependencies(&self, service: &str) -> Result<()> {
        for (name, dependency) in entries(&self.config["services"][service]["depends_on"]) {
            ensure!(dependency["condition"] == "service_completed_successfully", "{dependency}");
            self.run(name, &[])?;
        }
        Ok(())
    }

    fn up(&mut self, waits: bool) -> Result<()> {
        let servers = self.servers();
        servers.iter().try_for_each(|service| self.run_dependencies(service))?;
        servers.iter().try_for_each(|service| self.update(service))?;
        servers.iter().filter(|_| waits).try_for_each(|service| self.wait_for_health(service, true))
    }

    /// Creates a service's container, unless it has one from the current image.
    fn update(&mut self, service: &str) -> Result<()> {
        if self.instances.get(service).is_none_or(|instance| instance.is_outdated) {
            self.remove(service)?;
            let instance = self.start(service, &self.spec(service)?)?;
            self.network.set_dns(service, &[instance.host.address()])?;
            self.instances.insert(service.to_owned(), instance);
        }
        Ok(())
    }

    /// Stops and removes a service's container, and checks that it shuts down in an orderly way.
    fn remove(&mut self, service: &str) -> Result<()> {
        if let Some(mut instance) = self.instances.remove(service) {
            let code = instance.container.stop()?;
            ensure!(code == 0, "{service} exited with code {code} after SIGTERM");
            self.network.set_dns(service, &[])?;
        }
        Ok(())
    }

    /// Copies `SERVICE:PATH` from a volume into the working directory.
    fn copy_out(&self, source: &str) -> Result<()> {
        let (service, path) = source.split_once(':').context("no service")?;
        let (directory, name) = path.rsplit_once('/').context("no directory")?;
        let mount = self.spec(service)?.mounts.into_iter().find(|mount| mount.target == directory);
        fs::copy(mount.context("no such volume")?.source.join(name), self.path(name))?;
        Ok(())
    }

    /// Returns the host of the service that publishes the loopback address in `url` from the same port. The
    /// sandbox forwards no ports, so a client that uses `url` must run on that host.
    fn publisher(&self, url: &str) -> Result<&Host> {
        let port = url.strip_prefix("https://127.0.0.1:").context("not a loopback URL")?;
        let instance = self.instances.iter().find(|(service, _)| {
            let mapping = &self.config["services"][service]["ports"][0];
            mapping["host_ip"] == "127.0.0.1"
                && mapping["published"] == port
                && mapping["target"].as_u64() == port.parse().ok()
        });
        Ok(&instance.with_context(|| format!("no container publishes {url}"))?.1.host)
    }

    /// Returns the path of a file in the user's working directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}
