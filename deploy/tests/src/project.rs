//! Runs `docker compose` commands in the sandbox. The real Compose program parses `compose.yaml`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use kvstore_testkit::setup::{ChildGuard, eventually};
use kvstore_testkit::{require_etcd, require_program};
use serde_json::{Value, from_value, json};
use tempfile::TempDir;

use crate::guide::{CLIENT_TIMEOUT, ETCDCTL_TIMEOUTS};
use crate::json::{entries, list, text};
use crate::sandbox::{
    self, Container, ContainerSpec, Host, Image, Mount, Network, output_of, repository_path,
};

/// The settings of a service that `Project` applies.
const APPLIED: [&str; 8] = [
    "command",
    "entrypoint",
    "environment",
    "extra_hosts",
    "healthcheck",
    "ports",
    "profiles",
    "volumes",
];
/// The settings that have no effect in the sandbox.
const IGNORED: [&str; 5] = ["build", "logging", "network_mode", "networks", "restart"];

/// The user and group of every service.
const USER: u32 = 65532;
/// The image that is based on Debian. The sandbox mounts this machine's `/bin` and `/lib` instead.
const DEBIAN_IMAGE: &str = "kvstore-certs";
/// Makes bash pass each command of a guide to [`Project::execute`], as a line with the path of its
/// stdin and its words. After the response, which is an empty line, bash takes the command's stdout
/// from the file `output`.
const SHELL_PRELUDE: &str = r#"
    exec 3<&0 4>&1 </dev/null >printed
    request() {
        local input=$(readlink /proc/self/fd/0); echo "$input $*" >&4; read -r <&3; cat output
    }
    docker() { request docker "$@"; }
    etcdctl() { request etcdctl "$@"; }
    cd() { :; }
"#;

/// Skips the calling test unless this machine can build the image and read a Compose file.
pub fn require_tools() {
    sandbox::require();
    require_program("docker-compose");
    require_etcd();
}

/// Returns whether the Dockerfile creates the directory `path` for [`USER`] in [`DEBIAN_IMAGE`].
fn debian_image_has_directory(path: &str) -> Result<bool> {
    let dockerfile = fs::read_to_string(repository_path("deploy/container/Dockerfile"))?;
    let command = format!("RUN install -d -o {USER} ");
    let mut lines = dockerfile.lines().filter(|line| line.starts_with(command.as_str()));
    Ok(lines.any(|line| line.split(' ').any(|word| word == path)))
}

/// A service's container with its network endpoint.
pub struct Instance {
    pub container: Container,
    pub host: Host,
    /// Whether the image was rebuilt after the container was created.
    is_outdated: bool,
}

/// The containers and volumes of `compose.yaml`.
pub struct Project {
    pub instances: BTreeMap<String, Instance>,
    /// The address of a service's next container. Without an entry, it gets an address that was
    /// never used.
    pub next_addresses: BTreeMap<String, Ipv4Addr>,
    pub network: Network,
    config: Value,
    image: Image,
    /// The user's working directory, which also holds the volumes.
    directory: TempDir,
}

impl Project {
    /// Parses the `compose.yaml` in `folder` of the repository, and fails if a service has a setting
    /// that the sandbox would not reproduce.
    pub fn new(folder: &str) -> Result<Project> {
        let mut command = Command::new("docker-compose");
        command.args(["--profile", "*", "config", "--format", "json"]);
        let config: Value =
            serde_json::from_str(&output_of(command.current_dir(repository_path(folder)))?)?;
        let mut required = json!({
            "pull_policy": "never",
            "user": format!("{USER}:{USER}"),
            "read_only": true,
            "cap_drop": ["ALL"],
            "security_opt": ["no-new-privileges:true"],
        });
        for (name, service) in entries(&config["services"]) {
            required["image"] =
                json!(if service["build"]["target"] == "certs" { DEBIAN_IMAGE } else { "kvstore" });
            for (key, value) in entries(&required) {
                ensure!(service[key] == *value, "{name} must have `{key}: {value}`");
            }
            for (key, _) in entries(service) {
                let is_listed = APPLIED.iter().chain(&IGNORED).any(|listed| listed == key);
                ensure!(
                    is_listed || required.get(key).is_some(),
                    "the sandbox does not implement `{key}`"
                );
            }
        }
        Ok(Project {
            instances: BTreeMap::new(),
            next_addresses: BTreeMap::new(),
            network: Network::new()?,
            config,
            image: Image::build()?,
            directory: TempDir::new()?,
        })
    }

    /// Runs a shell script from the guide, and returns its stdout. Fails if one of its commands
    /// fails.
    pub fn shell(&mut self, script: &str) -> Result<String> {
        let mut command = Command::new("bash");
        command
            .args(["-eo", "pipefail", "-c", &format!("{SHELL_PRELUDE}{script}")])
            .current_dir(&self.directory);
        let mut shell = ChildGuard(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let mut responses = shell.0.stdin.take().context("no stdin")?;
        for request in BufReader::new(shell.0.stdout.take().context("no stdout")?).lines() {
            let request = request?;
            let (stdin, line) = request.split_once(' ').context("no command")?;
            self.execute(line, File::open(stdin)?).with_context(|| format!("`{line}` failed"))?;
            writeln!(responses)?;
        }
        ensure!(shell.0.wait()?.success(), "`{script}` failed");
        Ok(fs::read_to_string(self.path("printed"))?)
    }

    /// Runs one `docker` or `etcdctl` command, and writes its stdout to the file `output`.
    fn execute(&mut self, line: &str, stdin: File) -> Result<()> {
        let mut stdout = File::create(self.path("output"))?;
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["docker", "compose", "run", "--rm", "--volume", volume, service, ref rest @ ..] => {
                let mount = volume.strip_suffix(":ro").and_then(|mount| mount.split_once(':'));
                let (name, target) = mount.context("not a read-only volume")?;
                let mut spec = self.spec(service, rest)?;
                spec.mounts.push(Mount::read_only(self.path(name), target));
                self.run(service, spec, stdin, stdout)?;
            }
            [
                "docker",
                "compose",
                "run",
                "--rm",
                "-T",
                "--entrypoint",
                program,
                service,
                ref rest @ ..,
            ] => {
                let command =
                    [program].into_iter().chain(rest.iter().copied()).map(str::to_owned).collect();
                self.run(
                    service,
                    ContainerSpec { command, ..self.spec(service, &[])? },
                    stdin,
                    stdout,
                )?;
            }
            ["docker", "compose", "run", "--rm", "-T", service, ref arguments @ ..]
            | ["docker", "compose", "run", "--rm", service, ref arguments @ ..] => {
                self.run(service, self.spec(service, arguments)?, stdin, stdout)?;
            }
            ["etcdctl", "--endpoints", url, ..] => {
                let mut command = self.publisher(url)?.command("env");
                command
                    .arg("--chdir")
                    .arg(self.directory.path())
                    .args(&words)
                    .args(ETCDCTL_TIMEOUTS);
                stdout.write_all(output_of(&mut command)?.as_bytes())?;
            }
            ["docker", "compose", "build", "m1", "certs"] => {
                for instance in self.instances.values_mut() {
                    instance.is_outdated = true;
                }
            }
            ["docker", "compose", "up", "--detach"] => {
                self.servers().iter().try_for_each(|service| self.update(service))?
            }
            ["docker", "compose", "up", "--wait"] => self.up(&self.servers())?,
            ["docker", "compose", "up", "--wait", service] => self.up(&[service.to_owned()])?,
            ["docker", "compose", "down"] => {
                self.servers().iter().try_for_each(|service| self.remove(service))?
            }
            ["docker", "compose", "rm", "--stop", "--force", service] => self.remove(service)?,
            ["docker", "volume", "rm", "--force", ref names @ ..] => {
                // With `--force`, Docker accepts a volume that does not exist.
                for path in names.iter().map(|name| self.path(name)).filter(|path| path.exists()) {
                    fs::remove_dir_all(path)?;
                }
            }
            _ => bail!("the sandbox does not implement `{line}`"),
        }
        Ok(())
    }

    /// Returns the services that keep running after `docker compose up`.
    pub fn servers(&self) -> Vec<String> {
        let servers =
            entries(&self.config["services"]).filter(|(_, service)| service["restart"].is_string());
        servers.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the settings of a service's container, and creates its volumes if they do not exist.
    /// Unless `arguments` is empty, it replaces the service's command.
    pub fn spec(&self, service: &str, arguments: &[&str]) -> Result<ContainerSpec> {
        let settings = self.config["services"]
            .get(service)
            .with_context(|| format!("no service {service}"))?;
        let volumes = list(&settings["volumes"]).iter();
        let words = |key: &str| list(&settings[key]).iter().map(text).collect::<Vec<_>>();
        let arguments = if arguments.is_empty() { words("command") } else { arguments.to_vec() };
        // Compose prints a literal dollar sign as `$$`.
        let entrypoint = words("entrypoint").into_iter().map(|word| word.replace("$$", "$"));
        let mut mounts: Vec<_> = volumes.map(|volume| self.mount(volume)).collect::<Result<_>>()?;
        if settings["image"] == DEBIAN_IMAGE {
            mounts.extend(["/bin", "/lib"].map(|path| Mount::read_only(path, path)));
        }
        Ok(ContainerSpec {
            user: USER,
            command: entrypoint.chain(arguments.into_iter().map(str::to_owned)).collect(),
            environment: from_value::<Option<_>>(settings["environment"].clone())?
                .unwrap_or_default(),
            mounts,
        })
    }

    /// Returns the sorted names of the private keys in the volumes of a service.
    pub fn keys_of(&self, service: &str) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for mount in self.spec(service, &[])?.mounts {
            for entry in fs::read_dir(&mount.source)? {
                names.push(entry?.file_name().to_string_lossy().into_owned());
            }
        }
        names.retain(|name| name.ends_with(".key"));
        names.sort();
        Ok(names)
    }

    /// Starts a container that has no DNS name, as `docker compose run` does.
    pub fn start(&mut self, service: &str, spec: &ContainerSpec) -> Result<Instance> {
        self.start_with_stdout(service, spec, None)
    }

    /// Like `start`, but the container writes to `stdout`, if there is one, instead of its log.
    pub fn start_with_stdout(
        &mut self,
        service: &str,
        spec: &ContainerSpec,
        stdout: Option<File>,
    ) -> Result<Instance> {
        let host = match self.next_addresses.remove(service) {
            Some(address) => self.network.add_host_at(address, service)?,
            None => self.network.add_host(service)?,
        };
        Ok(Instance {
            container: host.start(&self.image, spec, None, stdout)?,
            host,
            is_outdated: false,
        })
    }

    /// Waits until a service's health check gives the result `is_healthy`. Fails if the container
    /// exits.
    pub fn wait_for_health(&mut self, service: &str, is_healthy: bool) -> Result<()> {
        let test: Vec<String> =
            from_value(self.config["services"][service]["healthcheck"]["test"].clone())?;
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
        let source = self.directory.path().join(name);
        let target = text(&volume["target"]);
        if !source.exists() {
            fs::create_dir(&source)?;
            // As in Docker, the volume belongs to root unless the image has a directory at its
            // target.
            if let Ok(template) = self.image.root().join(target.trim_start_matches('/')).metadata()
            {
                chown(&source, Some(template.uid()), Some(template.gid()))?;
                fs::set_permissions(&source, template.permissions())?;
            } else if debian_image_has_directory(target)? {
                chown(&source, Some(USER), Some(USER))?;
            }
        }
        Ok(Mount { source, target: target.to_owned(), read_only: volume["read_only"] == true })
    }

    /// Runs a service to completion.
    fn run(&self, service: &str, mut spec: ContainerSpec, stdin: File, stdout: File) -> Result<()> {
        match spec.command.first().map(String::as_str) {
            Some("kv_client") => spec.command.push(CLIENT_TIMEOUT.to_owned()),
            Some("etcdctl") => spec.command.extend(ETCDCTL_TIMEOUTS.map(str::to_owned)),
            _ => {}
        }
        let host = self.network.add_host(service)?;
        for entry in list(&self.config["services"][service]["extra_hosts"]) {
            let (name, address) = text(entry).split_once(['=', ':']).context("no address")?;
            host.add_name(name, address)?;
        }
        let mut container = host.start(&self.image, &spec, Some(stdin), Some(stdout))?;
        let code = container.wait()?;
        ensure!(code == 0, "{service} exited with code {code}: {}", container.log());
        Ok(())
    }

    fn up(&mut self, services: &[String]) -> Result<()> {
        for service in services.iter() {
            self.update(service)?;
        }
        for service in services.iter() {
            self.wait_for_health(service, true)?;
        }
        Ok(())
    }

    /// Creates a service's container, unless it has one from the current image.
    fn update(&mut self, service: &str) -> Result<()> {
        if self.instances.get(service).is_none_or(|instance| instance.is_outdated) {
            self.remove(service)?;
            let instance = self.start(service, &self.spec(service, &[])?)?;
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

    /// Returns the host of the service that publishes the loopback address in `url` from the same
    /// port. The sandbox forwards no ports, so a client that uses `url` must run on that host.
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
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}
