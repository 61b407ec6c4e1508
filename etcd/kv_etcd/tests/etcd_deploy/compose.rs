//! Tests `compose.yaml` by running the commands of `etcd/docs/container.md` in the sandbox.

use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, TryRecvError};
use std::thread;

use anyhow::{Context, Result, ensure};
use kvstore_deploy_tests::guide::{CLIENT_TIMEOUT, ETCDCTL_TIMEOUTS, blocks};
use kvstore_deploy_tests::project::{Project, require_tools};
use kvstore_deploy_tests::sandbox::output_of;
use kvstore_testkit::setup::eventually;
use rustix::process::Signal;
use serde_json::Value;

const GUIDE: &str = include_str!("../../../docs/container.md");
const FOLDER: &str = "etcd/deploy/container";
const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
/// The volume with the CA and all certificates.
const CERTS: &str = "kvstore_certs";

/// Runs the commands in a section of the guide, and returns their output.
fn follow(project: &mut Project, heading: &str) -> Result<String> {
    let [script] = blocks(GUIDE, heading);
    project.shell(script)
}

/// Returns a running cluster in which `colour` is `blue`.
fn started() -> Result<Project> {
    let mut project = Project::new(FOLDER)?;
    follow(&mut project, "Starting a cluster")?;
    Ok(project)
}

fn client(project: &mut Project, command: &str) -> Result<String> {
    project.shell(&format!("docker compose run --rm client {command}"))
}

/// Checks that the cluster has three voters, and that each member has the value from the first
/// start.
fn check_whole(project: &mut Project) -> Result<()> {
    let list: Value = serde_json::from_str(&client(project, "kv_client --json member list")?)?;
    let members = list["members"].as_array().context("no members")?;
    ensure!(members.len() == 3 && members.iter().all(|member| member["role"] == "voter"), "{list}");
    for member in MEMBERS {
        let read = output_of(&mut etcdctl(
            project.network.command("env"),
            &project.path(CERTS),
            member,
            "get colour",
        ))?;
        ensure!(read == "colour\nblue\n", "{member} has {read:?}");
    }
    Ok(())
}

/// Makes `command`, which is `env`, call `host` as `root`, with the certificates in the directory
/// `certs`.
fn etcdctl(mut command: Command, certs: &Path, host: &str, arguments: &str) -> Command {
    command
        .arg("--chdir")
        .arg(certs)
        .args(["etcdctl", &format!("--endpoints=https://{host}:2379")]);
    command.args(["--cacert=ca.crt", "--cert=root.crt", "--key=root.key"]);
    command.args(ETCDCTL_TIMEOUTS).args(arguments.split(' '));
    command
}

#[test]
fn clients_need_a_certificate_and_a_renewal_reaches_the_running_containers() -> Result<()> {
    require_tools();
    let mut project = started()?;
    ensure!(follow(&mut project, "Connecting a client")?.ends_with("colour\nblue\n"));
    follow(&mut project, "Renewing certificates")?;
    let renewed = fs::read_to_string(project.path(CERTS).join("member.crt"))?;
    for (service, instance) in &project.instances {
        let mut handshake = instance.host.command("openssl");
        handshake.args(["s_client", "-connect", "127.0.0.1:2379"]);
        eventually(&format!("the new certificate of {service}"), || {
            String::from_utf8_lossy(&handshake.output().ok()?.stdout)
                .contains(&renewed)
                .then_some(())
        })?;

        let mut read = instance.host.command("curl");
        read.args(["-fsSk", "https://127.0.0.1:2379/v3/kv/range", "-d", r#"{"key": "Y29sb3Vy"}"#]);
        ensure!(output_of(&mut read).is_err(), "{service} needs no certificate");
        output_of(
            read.arg("--cert")
                .arg(project.path("alice.crt"))
                .arg("--key")
                .arg(project.path("alice.key")),
        )?;
    }
    check_whole(&mut project)
}

#[test]
fn each_service_sees_only_the_keys_that_it_needs() -> Result<()> {
    require_tools();
    let mut project = Project::new(FOLDER)?;
    follow(&mut project, "Renewing certificates")?;
    project.shell("docker compose run --rm certs alice")?;
    for member in MEMBERS {
        assert_eq!(project.keys_of(member)?, ["member.key"]);
    }
    assert_eq!(project.keys_of("gateway")?, ["member.key", "root.key"]);
    assert_eq!(project.keys_of("client")?, ["root.key"]);
    Ok(())
}

#[test]
fn upgrade_under_load_fails_no_request() -> Result<()> {
    require_tools();
    let mut project = started()?;
    let command = "kv_client --json bench --op mixed --clients 3 --rate 100 --seconds 3600";
    let command: Vec<_> = command.split(' ').chain([CLIENT_TIMEOUT]).collect();
    let mut bench = project.start("client", &project.spec("client", &command)?)?;
    eventually("a write of the benchmark", || {
        client(&mut project, "kv_client scan bench/").ok().filter(|keys| keys.contains("bench/"))
    })?;

    let certs = project.path(CERTS);
    let mut put = etcdctl(
        project.instances["gateway"].host.command("env"),
        &certs,
        "127.0.0.1",
        "put load 1",
    );
    let (running, stopped) = mpsc::channel::<()>();
    let etcd_load = thread::spawn(move || -> Result<()> {
        loop {
            output_of(&mut put)?;
            if stopped.try_recv() == Err(TryRecvError::Disconnected) {
                return Ok(());
            }
        }
    });
    let addresses =
        |project: &Project| MEMBERS.map(|member| project.instances[member].host.address());
    let old_addresses = addresses(&project);
    // There is only one gateway, so its callers are served only until it is replaced.
    let [upgrade] = blocks(GUIDE, "Upgrading");
    project.shell(&upgrade.replace(" gateway;", ";"))?;
    ensure!(
        addresses(&project).iter().all(|new| !old_addresses.contains(new)),
        "a member was not replaced"
    );
    drop(running);
    etcd_load.join().expect("the load does not panic")?;
    project.shell("docker compose up --wait gateway")?;

    bench.container.signal(Signal::INT);
    ensure!(bench.container.wait()? == 0, "a request failed");
    let log = bench.container.log();
    let summary: Value = serde_json::from_str(log.lines().last().context("no summary")?)?;
    ensure!(
        summary["answers"].as_u64() > Some(0) && summary["errors"] == 0 && summary["unknown"] == 0
    );
    check_whole(&mut project)
}

#[test]
fn cluster_returns_after_a_full_stop_with_new_or_exchanged_addresses() -> Result<()> {
    require_tools();
    let mut project = started()?;
    follow(&mut project, "Stopping and starting")?;
    check_whole(&mut project)?;

    // Docker hands out addresses in the order in which the containers happen to start. Stop them as
    // a power failure would, and give each the address of another.
    let mut addresses: Vec<_> =
        project.instances.values().map(|instance| instance.host.address()).collect();
    addresses.rotate_left(1);
    project.next_addresses = project.servers().into_iter().zip(addresses).collect();
    project.instances.clear();
    project.shell("docker compose up --wait")?;
    client(&mut project, "etcdctl put size large")?;
    check_whole(&mut project)
}

#[test]
fn health_checks_fail_without_a_majority() -> Result<()> {
    require_tools();
    let mut project = started()?;
    project.shell("for member in m2 m3; do docker compose rm --stop --force $member; done")?;
    project.wait_for_health("m1", false)?;
    project.wait_for_health("gateway", false)?;
    project.shell("docker compose up --wait").map(drop)
}

/// Starts a service, and checks that it fails with a message that contains `expected`.
fn check_failure(project: &mut Project, service: &str, expected: &str) -> Result<()> {
    let mut instance = project.start(service, &project.spec(service, &[])?)?;
    ensure!(instance.container.wait()? != 0, "{service} exited without an error");
    ensure!(instance.container.log().contains(expected), "{service} did not log {expected:?}");
    Ok(())
}

#[test]
fn member_that_lost_its_volume_exits_until_it_is_added_again() -> Result<()> {
    require_tools();
    let mut project = started()?;
    project
        .shell("docker compose rm --stop --force m3; docker volume rm --force kvstore_data-3")?;
    check_failure(&mut project, "m3", "has none of its data and has not been added")?;
    follow(&mut project, "Replacing a lost volume")?;
    check_whole(&mut project)
}

#[test]
fn backup_restores_the_cluster() -> Result<()> {
    require_tools();
    let mut project = started()?;
    follow(&mut project, "Taking a backup")?;
    client(&mut project, "etcdctl put colour red")?;
    let [restore, grow] = blocks(GUIDE, "Restoring a backup");
    project.shell(restore)?;
    for kept in ["1/member/kvstore.old-1", "2/member/kvstore", "3/member/kvstore"] {
        ensure!(project.path(&format!("kvstore_data-{kept}")).is_dir(), "data-{kept} is gone");
    }
    project.shell(grow)?;
    check_whole(&mut project)
}

#[test]
fn failed_restore_deletes_nothing() -> Result<()> {
    require_tools();
    let mut project = started()?;
    follow(&mut project, "Taking a backup")?;
    let [restore, grow] = blocks(GUIDE, "Restoring a backup");
    // The backup passes the verification, but the restore rejects this revision.
    ensure!(project.shell(&restore.replace("--id 1", "--id 1 --revision 1")).is_err());
    ensure!(project.instances.is_empty(), "the block failed before the restore");
    ensure!(project.shell(grow).is_err());
    for kept in ["kvstore_data-1", "kvstore_data-2", "kvstore_data-3"] {
        ensure!(project.path(kept).join("member/kvstore").is_dir(), "{kept} has lost its data");
    }
    project.shell("docker compose up --wait")?;
    check_whole(&mut project)
}

#[test]
fn surviving_volume_restores_the_cluster() -> Result<()> {
    require_tools();
    let mut project = started()?;
    let [restore] = blocks(GUIDE, "Restoring from a surviving volume");
    let [_, grow] = blocks(GUIDE, "Restoring a backup");
    // This also waits until every member has the value.
    check_whole(&mut project)?;
    for (survivor, lost) in [
        ("kvstore_data-2", "kvstore_data-1 kvstore_data-3"),
        ("kvstore_data-1", "kvstore_data-2 kvstore_data-3"),
    ] {
        project.shell(&format!("docker compose down; docker volume rm --force {lost}"))?;
        project.shell(&restore.replace("kvstore_data-2", survivor))?;
        project.shell(grow)?;
        check_whole(&mut project)?;
    }
    Ok(())
}

#[test]
fn missing_certificate_or_unusable_volume_stops_the_start() -> Result<()> {
    require_tools();
    let mut project = Project::new(FOLDER)?;
    check_failure(&mut project, "m1", "/etc/kvstore/")?;
    check_failure(&mut project, "gateway", "/etc/kvstore/")?;

    project.shell("docker compose run --rm certs member m1")?;
    chown(project.path("kvstore_data-1"), Some(0), Some(0))?;
    check_failure(&mut project, "m1", "Permission denied")?;

    // Unlike a member, a node of `kvstore` keeps its files at the top of the volume.
    let node = ["kvstore", "--id=2", "--port=9001", "--data-dir=/var/lib/kvstore"];
    let mut old = project.start("m2", &project.spec("m2", &node)?)?;
    old.container.wait_for_log("elected leader")?;
    old.container.stop()?;
    check_failure(&mut project, "m2", "has the files of a kvstore node")
}
