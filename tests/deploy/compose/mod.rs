//! Tests the image and `compose.yaml` by running the commands of `docs/operating/deploy/container.md` in the sandbox.

mod etcd_image;
mod project;

use std::fs;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::fs::chown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, TryRecvError};
use std::thread;

use anyhow::{Context, Result, ensure};
use project::Project;
use rustix::process::Signal;
use serde_json::Value;
use testkit::require_program;
use testkit::setup::eventually;

use crate::guide::{self, CLIENT_TIMEOUT, ETCDCTL_TIMEOUTS};
use crate::sandbox::{self, ContainerSpec, Mount, output_of, repository_path};

const GUIDE: &str = include_str!("../../../docs/operating/deploy/container.md");
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];

fn require_tools() {
    sandbox::require();
    require_program("docker-compose");
    require_program("etcdctl");
}

/// Returns the commands in a section of the guide. They are indented, whereas output is fenced.
fn commands(heading: &str) -> Vec<&'static str> {
    guide::commands(GUIDE, heading, "    ")
}

/// Runs the commands in a section of the guide.
fn follow(project: &mut Project, heading: &str) -> Result<()> {
    commands(heading).into_iter().try_for_each(|line| project.execute(line).context(line).map(drop))
}

/// Returns a running cluster in which `colour` is `blue`.
fn started() -> Result<Project> {
    let mut project = Project::new()?;
    follow(&mut project, "Starting a cluster")?;
    Ok(project)
}

fn client(project: &mut Project, words: &str) -> Result<String> {
    project.execute(&format!("docker compose run --rm client {words}"))
}

/// Checks that the cluster has three voters, and that each node has the value from the first start.
fn check_whole(project: &mut Project) -> Result<()> {
    let list: Value = serde_json::from_str(&client(project, "--json member list")?)?;
    let members = list["members"].as_array().context("no members")?;
    ensure!(members.len() == 3 && members.iter().all(|member| member["role"] == "voter"), "{list}");
    for node in NODES {
        eventually(&format!("the value on {node}"), || {
            let read = client(project, &format!("--endpoints {node}:9001 --json get --stale colour")).ok()?;
            let read: Value = serde_json::from_str(&read).ok()?;
            (format!("node-{}", read["node"]) == node && read["value"] == "blue").then_some(())
        })?;
    }
    Ok(())
}

#[test]
fn five_commands_start_a_cluster_and_a_second_up_changes_nothing() -> Result<()> {
    require_tools();
    ensure!(commands("Starting a cluster").len() <= 5);
    let mut project = started()?;
    project.execute("docker compose up --wait")?;
    check_whole(&mut project)?;

    // Each service can read only the keys that it needs.
    let ca = project.spec("certs")?.mounts.remove(0).source;
    let owners = ["authority", "admin", "gateway", "node-1", "node-2", "node-3"];
    for (service, expected) in [("gateway", &["gateway"][..]), ("client", &["admin"])]
        .into_iter()
        .chain(NODES.map(|node| (node, &NODES[..])))
    {
        let mut visible = String::new();
        for mount in project.spec(service)?.mounts.iter().filter(|mount| mount.target != "/var/lib/kvstore") {
            ensure!(mount.read_only, "{service} can write to {}", mount.target);
            for file in fs::read_dir(&mount.source)? {
                visible += &fs::read_to_string(file?.path())?;
            }
        }
        for owner in owners {
            let credential = fs::read_to_string(ca.join(format!("{owner}.pem")))?;
            let (key, _) = credential.split_once("-----END PRIVATE KEY").context("no key")?;
            ensure!(visible.contains(key) == expected.contains(&owner), "{service} and the key of {owner}");
        }
    }
    Ok(())
}

#[test]
fn renewal_and_revocation_reach_the_running_containers() -> Result<()> {
    require_tools();
    let mut project = started()?;
    follow(&mut project, "Connecting etcd's clients")?;
    ensure!(client(&mut project, "get app/colour")? == "green\n");

    let exported = project.path("kvstore_node-tls/node-1.pem");
    let before = fs::read(&exported)?;
    follow(&mut project, "Renewing and revoking certificates")?;
    ensure!(fs::read(&exported)? != before);
    for instance in project.instances.values() {
        instance.container.wait_for_log("reloaded")?;
    }
    let put = commands("Connecting etcd's clients").pop().context("no command")?;
    let error = project.execute(put).err().context("the gateway accepts a revoked certificate")?;
    ensure!(error.to_string().contains("of alice was revoked"), error);
    check_whole(&mut project)
}

#[test]
fn upgrade_under_load_fails_no_request() -> Result<()> {
    require_tools();
    let mut project = started()?;
    let arguments = "--json bench --op mixed --clients 3 --rate 100 --seconds 3600";
    let arguments = arguments.split(' ').chain([CLIENT_TIMEOUT]).map(str::to_owned).collect();
    let mut bench = project.start("client", &ContainerSpec { arguments, ..project.spec("client")? })?;
    eventually("a write of the benchmark", || {
        client(&mut project, "scan bench/").ok().filter(|keys| keys.contains("bench/"))
    })?;

    // There is only one gateway, so its callers are served only until the last command replaces it.
    let mut steps = commands("Upgrading");
    let last_step = steps.pop().context("no command")?;
    let (network, ca) = (Arc::clone(&project.network), project.path("kvstore_ca"));
    let (running, stopped) = mpsc::channel::<()>();
    let etcd_load = thread::spawn(move || -> Result<()> {
        let put = "etcdctl --endpoints https://gateway:2379 --cacert ca.crt --cert admin.pem --key admin.pem \
                   put load 1";
        loop {
            output_of(
                network.command("env").arg("--chdir").arg(&ca).args(put.split(' ')).args(ETCDCTL_TIMEOUTS),
            )?;
            if stopped.try_recv() == Err(TryRecvError::Disconnected) {
                return Ok(());
            }
        }
    });
    let addresses = |project: &Project| NODES.map(|node| project.instances[node].host.address());
    let old_addresses = addresses(&project);
    steps.into_iter().try_for_each(|line| project.execute(line).map(drop))?;
    ensure!(addresses(&project).iter().all(|new| !old_addresses.contains(new)), "a node was not replaced");
    drop(running);
    etcd_load.join().expect("the load does not panic")?;
    project.execute(last_step)?;

    bench.container.signal(Signal::INT);
    ensure!(bench.container.wait()? == 0, "a request failed");
    let log = bench.container.log();
    let summary: Value = serde_json::from_str(log.lines().last().context("no summary")?)?;
    ensure!(summary["answers"].as_u64() > Some(0) && summary["errors"] == 0 && summary["unknown"] == 0);
    check_whole(&mut project)
}

#[test]
fn cluster_returns_after_a_full_stop_with_new_or_exchanged_addresses() -> Result<()> {
    require_tools();
    let mut project = started()?;
    follow(&mut project, "Stopping and starting")?;
    check_whole(&mut project)?;

    // Docker hands out addresses in the order in which the containers happen to start. Stop them as a power
    // failure would, and give each the address of another.
    let mut addresses: Vec<_> = project.instances.values().map(|instance| instance.host.address()).collect();
    addresses.rotate_left(1);
    project.next_addresses = project.servers().into_iter().zip(addresses).collect();
    project.instances.clear();
    project.execute("docker compose up --wait")?;
    client(&mut project, "put size large")?;
    check_whole(&mut project)
}

#[test]
fn health_checks_fail_without_a_majority() -> Result<()> {
    require_tools();
    let mut project = started()?;
    project.execute("docker compose rm --stop --force node-2")?;
    project.execute("docker compose rm --stop --force node-3")?;
    project.wait_for_health("node-1", false)?;
    project.wait_for_health("gateway", false)?;
    project.execute("docker compose up --wait").map(drop)
}

#[test]
fn node_that_lost_its_volume_waits_until_it_is_replaced() -> Result<()> {
    require_tools();
    let mut project = started()?;
    project.execute("docker compose rm --stop --force node-3")?;
    project.execute("docker volume rm kvstore_data-3")?;
    project.execute("docker compose up --detach")?;
    project.instances["node-3"].container.wait_for_log("member replace 3")?;
    project.wait_for_health("node-3", false)?;

    follow(&mut project, "Replacing a lost volume")?;
    check_whole(&mut project)
}

#[test]
fn backup_restores_the_cluster() -> Result<()> {
    require_tools();
    let mut project = started()?;
    follow(&mut project, "Taking a backup")?;
    client(&mut project, "put colour red")?;
    follow(&mut project, "Restoring a backup")?;
    check_whole(&mut project)
}

/// Starts a service, and returns the one line with which it fails, apart from its timestamped log.
fn failure(project: &mut Project, service: &str) -> Result<String> {
    let mut instance = project.start(service, &project.spec(service)?)?;
    ensure!(instance.container.wait()? != 0);
    let log = instance.container.log();
    let errors: Vec<_> = log.lines().filter(|line| !line.starts_with('[')).collect();
    ensure!(errors.len() == 1, "{log}");
    Ok(errors[0].to_owned())
}

#[test]
fn missing_certificate_or_wrong_volume_owner_gives_one_line_that_names_the_setting() -> Result<()> {
    require_tools();
    let mut project = Project::new()?;
    ensure!(failure(&mut project, "certs")?.contains("certs init"));
    ensure!(failure(&mut project, "node-1")?.contains("KVSTORE_NODE_TLS"));
    ensure!(failure(&mut project, "gateway")?.contains("KVSTORE_GATEWAY_TLS"));

    project.execute("docker compose run --rm certs init local node-1 node-2 node-3")?;
    ensure!(failure(&mut project, "certs")?.contains("\"gateway\" has no valid certificate"));

    chown(project.path("kvstore_data-1"), Some(0), Some(0))?;
    let line = failure(&mut project, "node-1")?;
    ensure!(line.contains("KVSTORE_NODE_DATA_DIR") && line.contains("chown"), "{line}");
    Ok(())
}

/// A node that waits indefinitely, because no host has its address.
const WAITING_NODE: &str = "kvstore --id 1 --port 9001 --host 192.0.2.1 --insecure";

/// Returns `spec` with the command `line`.
fn with_command(spec: ContainerSpec, line: &str) -> ContainerSpec {
    ContainerSpec { entrypoint: Some(line.split(' ').map(str::to_owned).collect()), ..spec }
}

/// Checks that SIGTERM and SIGINT each terminate a container after it has logged `log`. Its stdout is full, so a
/// program that writes to it cannot finish first.
fn check_terminated_by_signals(project: &mut Project, spec: &ContainerSpec, log: &str) -> Result<()> {
    let (mut stdout, _reader) = UnixStream::pair()?;
    stdout.set_nonblocking(true)?;
    while stdout.write(&[0; 4096]).is_ok() {}
    stdout.set_nonblocking(false)?;
    for signal in [Signal::TERM, Signal::INT] {
        let stdout = OwnedFd::from(stdout.try_clone()?).into();
        let mut instance = project.start_with_stdout("waiting", spec, Some(stdout))?;
        instance.container.wait_for_log(log)?;
        // Repeat the signal, because the kernel discards one that arrives before `main` runs.
        let code = eventually("an exit after the signal", || {
            instance.container.signal(signal);
            instance.container.exit_code()
        })?;
        ensure!(code == 128 + signal.as_raw(), "{:?} exited with code {code}", spec.entrypoint);
    }
    Ok(())
}

#[test]
fn signal_terminates_a_server_as_pid_1_before_its_event_loop_runs() -> Result<()> {
    require_tools();
    let mut project = Project::new()?;
    check_terminated_by_signals(
        &mut project,
        &with_command(ContainerSpec::default(), WAITING_NODE),
        "waiting:",
    )?;

    // Opening this FIFO blocks, because it has no writer.
    output_of(Command::new("mkfifo").arg(project.path("fifo")))?;
    let mounts = vec![Mount::read_only(project.path("fifo"), "/fifo")];
    let spec = ContainerSpec { mounts, ..ContainerSpec::default() };
    check_terminated_by_signals(&mut project, &with_command(spec, "kv_gateway --port 9001 --tls /fifo"), "")
}

#[test]
fn signal_terminates_a_client_as_pid_1_and_releases_its_lock() -> Result<()> {
    require_tools();
    let mut project = started()?;
    let spec = project.spec("client")?;
    let command = |words: &str| with_command(spec.clone(), &format!("kv_client {CLIENT_TIMEOUT} {words}"));
    check_terminated_by_signals(&mut project, &command("watch colour"), "")?;

    let mut holder = project.start("client", &command(&format!("lock job --ttl 1h -- {WAITING_NODE}")))?;
    holder.container.wait_for_log("waiting:")?;
    ensure!(holder.container.stop()? == 128 + Signal::TERM.as_raw());
    let mut next = project.start("client", &command("lock job --no-wait -- kvstore --version"))?;
    ensure!(next.container.wait()? == 0, "the lock is still held");

    // A backup has installed its own handlers by the time it reports progress.
    check_terminated_by_signals(&mut project, &command("backup -"), " MiB")
}

#[test]
fn build_stage_has_the_supported_compiler_and_the_whole_workspace() -> Result<()> {
    let dockerfile = fs::read_to_string(repository_path("deploy/container/Dockerfile"))?;
    ensure!(dockerfile.contains(concat!("\nFROM rust:", env!("CARGO_PKG_RUST_VERSION"), "-")));

    let rules = fs::read_to_string(repository_path(".dockerignore"))?;
    let context: Vec<_> =
        rules.lines().filter_map(|rule| rule.strip_prefix('!')).map(repository_path).collect();
    ensure!(context.iter().all(|path| path.exists()), ".dockerignore lists a path that does not exist");

    // Cargo builds nothing if a target that a manifest lists is missing. It discovers the tests by itself.
    let mut command = Command::new(env!("CARGO"));
    command.args(["metadata", "--no-deps", "--offline", "--format-version", "1"]);
    let metadata: Value = serde_json::from_str(&output_of(&mut command)?)?;
    for package in metadata["packages"].as_array().context("no packages")? {
        let targets = package["targets"].as_array().context("no targets")?;
        for target in targets.iter().filter(|target| target["kind"][0] != "test") {
            let source = Path::new(target["src_path"].as_str().context("no source")?);
            ensure!(context.iter().any(|path| source.starts_with(path)), ".dockerignore excludes {source:?}");
        }
    }
    Ok(())
}
