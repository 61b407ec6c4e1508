//! Tests `compose.yaml` by running the commands of `docs/run.md#with-compose` in the sandbox.

use std::fs;

use anyhow::{Context, Result, ensure};
use kvstore_deploy_tests::guide::{CLIENT_TIMEOUT, blocks};
use kvstore_deploy_tests::json::list;
use kvstore_deploy_tests::project::{Project, require_tools};
use kvstore_testkit::setup::{ProcessOutput, program, run};
use serde_json::Value;

const GUIDE: &str = include_str!("../../../docs/run.md");
pub(crate) const FOLDER: &str = "deploy/container";

/// Returns the blocks that start, add an application, back up, replace a node, and restore.
fn commands() -> [&'static str; 5] {
    blocks(GUIDE, "With Compose")
}

/// Returns a running cluster with the user `app`, in which `app/greeting` is `hello`.
pub(crate) fn started() -> Result<Project> {
    let mut project = Project::new(FOLDER)?;
    let [start, add_application, ..] = commands();
    project.shell(&format!("{start}{add_application}"))?;
    put_greeting(&project, "hello")?;
    Ok(project)
}

/// Runs `kv_client` against one node, with the files that the guide gives to the application.
fn call_as_app(project: &Project, node: u32, arguments: &str) -> Result<ProcessOutput> {
    let mut command = project.network.command(program().with_file_name("kv_client"));
    command.arg(format!("--endpoints=node-{node}:900{node}")).arg(CLIENT_TIMEOUT);
    for (option, file) in [("--cacert", "ca.crt"), ("--cert", "app.crt"), ("--key", "app.key")] {
        command.arg(option).arg(project.path(file));
    }
    command.args(arguments.split(' '));
    run(command, b"")
}

fn put_greeting(project: &Project, greeting: &str) -> Result<()> {
    let output = call_as_app(project, 1, &format!("put app/greeting {greeting}"))?;
    ensure!(output.status == 0, "{output:?}");
    Ok(())
}

/// Checks that three nodes vote and serve `greeting`, and that `app` has no further permissions.
fn check_cluster(project: &mut Project, greeting: &str) -> Result<()> {
    let printed = project.shell("docker compose run --rm client --json member list")?;
    let response: Value = serde_json::from_str(&printed)?;
    let members = list(&response["members"]);
    let has_only_voters = members.iter().all(|member| member["role"] == "voter");
    ensure!(members.len() == 3 && has_only_voters, "{printed}");
    for node in 1..=3 {
        let read = call_as_app(project, node, "get app/greeting")?;
        ensure!(read.text() == format!("{greeting}\n"), "node {node}: {read:?}");
    }
    let write = call_as_app(project, 1, "--json put other value")?;
    ensure!(write.text().contains("forbidden"), "{write:?}");
    Ok(())
}

/// Checks that the service `bootstrap` fails with a message that contains `expected`.
fn check_bootstrap_fails(project: &mut Project, expected: &str) -> Result<()> {
    let error = project.shell("docker compose run --rm bootstrap").err().context("no error")?;
    ensure!(format!("{error:#}").contains(expected), "{error:#}");
    Ok(())
}

/// Starts all containers after `nodes` have lost their volumes, and checks that those nodes form
/// no cluster.
fn lose_volumes(project: &mut Project, nodes: &[u32]) -> Result<()> {
    project.shell("docker compose down")?;
    for node in nodes {
        project.shell(&format!("docker volume rm --force kvstore-nodes_data-{node}"))?;
    }
    check_bootstrap_fails(project, "has had a cluster")?;
    project.shell("docker compose up --detach")?;
    // A surviving node rejects the empty ones. Without one, only `--join` prevents a new cluster.
    let reason = match nodes.len() {
        3 => "was started to join an existing cluster",
        _ => "belongs to another data directory",
    };
    for node in nodes {
        let container = &project.instances[&format!("node-{node}")].container;
        container.wait_for_log(reason)?;
        let probe = container.exec(&["kvstore", "probe", "127.0.0.1:2381/readyz"])?;
        ensure!(probe.stderr.contains("not bootstrapped"), "node {node}: {probe:?}");
    }
    Ok(())
}

#[test]
fn cluster_keeps_its_data_and_its_users_through_down_and_up() -> Result<()> {
    require_tools();
    let mut project = started()?;
    project.shell("docker compose down; docker compose up --wait")?;
    check_cluster(&mut project, "hello")
}

#[test]
fn nodes_see_neither_the_key_of_root_nor_that_of_the_ca() -> Result<()> {
    require_tools();
    let project = started()?;
    for service in ["node-1", "node-2", "node-3", "bootstrap"] {
        assert_eq!(project.keys_of(service)?, ["member.key"]);
    }
    assert_eq!(project.keys_of("client")?, ["root.key"]);
    Ok(())
}

#[test]
fn bootstrap_needs_certificates_and_keeps_the_data_if_it_is_repeated() -> Result<()> {
    require_tools();
    check_bootstrap_fails(&mut Project::new(FOLDER)?, "no certificate")?;

    let mut project = started()?;
    project.shell("docker compose down")?;
    // This is the state after an interruption before the last step.
    let volume = project.path("kvstore-nodes_member-certs");
    fs::rename(volume.join("root.password"), volume.join("new.password"))?;
    project.shell("docker compose run --rm bootstrap; docker compose up --wait")?;
    check_cluster(&mut project, "hello")
}

#[test]
fn node_that_lost_its_volume_waits_until_it_is_replaced() -> Result<()> {
    require_tools();
    let mut project = started()?;
    lose_volumes(&mut project, &[3])?;
    put_greeting(&project, "later")?;
    let [_, _, _, replace, _] = commands();
    project.shell(replace)?;
    check_cluster(&mut project, "later")
}

#[test]
fn two_empty_nodes_form_no_cluster_and_the_surviving_volume_restores_it() -> Result<()> {
    require_tools();
    let mut project = started()?;
    // This also waits until node 3 has the value.
    check_cluster(&mut project, "hello")?;
    lose_volumes(&mut project, &[1, 2])?;
    let [.., restore] = commands();
    let restore = restore.replace("- <backup.db", "/var/lib/kvstore/data.old");
    project.shell(&restore.replace("node-1", "node-3").replace("in 2 3", "in 1 2"))?;
    check_cluster(&mut project, "hello")
}

#[test]
fn three_empty_nodes_form_no_cluster_and_a_backup_restores_it() -> Result<()> {
    require_tools();
    let mut project = started()?;
    let [_, _, back_up, _, restore] = commands();
    project.shell(back_up)?;
    put_greeting(&project, "later")?;
    lose_volumes(&mut project, &[1, 2, 3])?;
    project.shell(restore)?;
    check_cluster(&mut project, "hello")
}

#[test]
fn bootstrap_forms_no_cluster_after_the_loss_of_all_data_and_of_the_members_keys() -> Result<()> {
    require_tools();
    let mut project = started()?;
    project.shell("docker compose down")?;
    for volume in ["member-certs", "data-1", "data-2", "data-3"] {
        project.shell(&format!("docker volume rm --force kvstore-nodes_{volume}"))?;
    }
    let [start, ..] = commands();
    project.shell(&start.replace("docker compose up --wait", ""))?;
    lose_volumes(&mut project, &[])?;
    project.instances["node-1"]
        .container
        .wait_for_log("was started to join an existing cluster")?;
    Ok(())
}
