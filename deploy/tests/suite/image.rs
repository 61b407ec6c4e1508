//! Tests the image and its Dockerfile.

use std::fs;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvstore_deploy_tests::guide::{CLIENT_TIMEOUT, ETCDCTL_TIMEOUTS};
use kvstore_deploy_tests::json::text;
use kvstore_deploy_tests::project::{Project, require_tools};
use kvstore_deploy_tests::sandbox::{
    ContainerSpec, Image, Mount, Network, output_of, repository_path,
};
use kvstore_testkit::setup::eventually;
use rustix::process::Signal;
use serde_json::{Value, from_value};
use tempfile::TempDir;

use crate::compose::{FOLDER, started};

const ETCD_GUIDE: &str = include_str!("../../../etcd/docs/container.md");

#[test]
fn etcd_image_runs_the_guides_service_and_its_default_command() -> Result<()> {
    require_tools();
    let directory = TempDir::new()?;
    let file = ETCD_GUIDE
        .split("```")
        .find_map(|block| block.strip_prefix("yaml\n"))
        .context("no Compose file")?;
    fs::write(directory.path().join("compose.yaml"), file)?;
    let mut compose = Command::new("docker-compose");
    compose.args(["config", "--format", "json"]).current_dir(&directory);
    let config: Value = serde_json::from_str(&output_of(&mut compose)?)?;
    let service = &config["services"]["etcd"];
    let health_check: Vec<String> = from_value(service["healthcheck"]["test"].clone())?;
    let spec = ContainerSpec {
        user: 0,
        command: from_value(service["command"].clone())?,
        environment: from_value(service["environment"].clone())?,
        mounts: vec![Mount::writable(directory.path(), text(&service["volumes"][0]["target"]))],
    };

    let image = Image::build()?;
    let network = Network::new()?;
    let run = |spec: &ContainerSpec, arguments: &[&str]| {
        // As in Docker, each new container has another address.
        let host = network.add_host("etcd")?;
        network.set_dns("etcd", &[host.address()])?;
        let mut container = host.start(&image, spec, None, None)?;
        container.wait_for_log("ready to serve client requests")?;
        eventually("a passed health check", || {
            container.exec(&health_check[1..]).ok().filter(|output| output.status == 0)
        })?;
        let output = output_of(host.command("etcdctl").args(ETCDCTL_TIMEOUTS).args(arguments))?;
        ensure!(container.stop()? == 0, "the container did not stop cleanly");
        Ok(output)
    };
    run(&spec, &["--endpoints=etcd:2379", "put", "colour", "blue"])?;
    ensure!(run(&spec, &["--endpoints=etcd:2379", "get", "colour"])? == "colour\nblue\n");

    // Unlike Docker's, the sandbox's root is read-only, so the working directory needs a volume.
    let mounts = vec![Mount::writable(directory.path(), "/var/lib/etcd")];
    run(&ContainerSpec { mounts, ..ContainerSpec::default() }, &["put", "colour", "green"])?;
    ensure!(directory.path().join("default.etcd/member/kvstore").is_dir());
    Ok(())
}

/// A node that waits indefinitely, because no host has its address.
const WAITING_NODE: &str = "kvstore --id 1 --port 9001 --host 192.0.2.1 --insecure";

/// Returns `spec` with the command `line`.
fn with_command(spec: ContainerSpec, line: &str) -> ContainerSpec {
    ContainerSpec { command: line.split(' ').map(str::to_owned).collect(), ..spec }
}

/// Checks that SIGTERM and SIGINT each terminate a container after it has logged `log`. Its stdout
/// is full, so a program that writes to it cannot finish first.
fn check_terminated_by_signals(
    project: &mut Project,
    spec: &ContainerSpec,
    log: &str,
) -> Result<()> {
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
        ensure!(code == 128 + signal.as_raw(), "{:?} exited with code {code}", spec.command);
    }
    Ok(())
}

#[test]
fn signal_terminates_a_server_as_pid_1_before_its_event_loop_runs() -> Result<()> {
    require_tools();
    let mut project = Project::new(FOLDER)?;
    check_terminated_by_signals(
        &mut project,
        &with_command(ContainerSpec::default(), WAITING_NODE),
        "waiting:",
    )?;

    // Opening this FIFO blocks, because it has no writer.
    output_of(Command::new("mkfifo").arg(project.path("fifo")))?;
    let mounts = vec![Mount::read_only(project.path("fifo"), "/fifo")];
    let spec = ContainerSpec { mounts, ..ContainerSpec::default() };
    for command in ["kv_gateway --port 9001 --cacert /fifo", "etcd --config-file /fifo"] {
        check_terminated_by_signals(&mut project, &with_command(spec.clone(), command), "")?;
    }
    Ok(())
}

#[test]
fn signal_terminates_a_client_as_pid_1_and_releases_its_lock() -> Result<()> {
    require_tools();
    let mut project = started()?;
    let spec = project.spec("client", &[])?;
    let command =
        |words: &str| with_command(spec.clone(), &format!("kv_client {CLIENT_TIMEOUT} {words}"));
    check_terminated_by_signals(&mut project, &command("watch app/greeting"), "")?;

    let mut holder =
        project.start("client", &command(&format!("lock job --ttl 1h -- {WAITING_NODE}")))?;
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
    ensure!(
        context.iter().all(|path| path.exists()),
        ".dockerignore lists a path that does not exist"
    );

    // Cargo builds nothing if a target that a manifest lists is missing. It discovers the tests by
    // itself.
    let mut command = Command::new(env!("CARGO"));
    command.args(["metadata", "--no-deps", "--offline", "--format-version", "1"]);
    let metadata: Value = serde_json::from_str(&output_of(&mut command)?)?;
    for package in metadata["packages"].as_array().context("no packages")? {
        let targets = package["targets"].as_array().context("no targets")?;
        for target in targets.iter().filter(|target| target["kind"][0] != "test") {
            let source = Path::new(target["src_path"].as_str().context("no source")?);
            ensure!(
                context.iter().any(|path| source.starts_with(path)),
                ".dockerignore excludes {source:?}"
            );
        }
    }
    Ok(())
}
