//! A new release follows the old one node by node, under load.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore::local_cluster::Cluster;
use rustix::process::Signal;
use testkit::setup::{eventually, kv, prepared_with, program, run};

use crate::deaths::leave;
use crate::next_release::next_program;
use crate::scenario::{Scenario, ScenarioConfig};

/// Long enough to look at a cluster before it goes on to the next level.
const OPTIONS: [&str; 2] = ["--upgrade-after-secs", "2"];

/// The start line of a node with another program.
fn command_of(cluster: &Cluster, node: usize, program: &Path) -> Command {
    let local = cluster.command(node);
    let mut command = Command::new(program);
    command.args(local.get_args()).env("RUST_LOG", "info");
    command
}

/// As an operator does it: SIGTERM, another program, and wait until it has caught up.
fn change_program(stage: &mut Scenario, node: usize, program: &Path) -> Result<()> {
    leave(stage, node)?;
    stage.note(&format!("start of node {} as {}", node + 1, program.display()));
    stage.cluster.start_as(node, command_of(&stage.cluster, node, program))?;
    let committed = stage.cluster.status(stage.leader()?)?.commit;
    eventually("a node that has caught up", || {
        (stage.cluster.status(node).ok()?.applied >= committed).then_some(())
    })
}

/// What the last line of `member list` says of the level, once it says this.
fn wait_for_cluster_version(cluster: &Cluster, said: &str) -> Result<()> {
    eventually(said, || {
        kv(cluster, 0, "member list").ok().filter(|list| list.text().contains(said)).map(drop)
    })
}

#[test]
fn upgrade_in_every_order_under_load_and_failovers_fails_no_request() -> Result<()> {
    let next = next_program()?;
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        ScenarioConfig { options: &OPTIONS, all_respond: true, ..ScenarioConfig::new("upgrade") }.play(
            |stage| {
                let [first, second, last] = order;
                wait_for_cluster_version(&stage.cluster, "Cluster level 0.1\n")?;
                change_program(stage, first, &next)?;
                wait_for_cluster_version(&stage.cluster, "for 0.2, install kvstore 0.2 or later on nodes")?;
                // What the new program writes until the level is raised, the old one reads.
                ensure!(kv(&stage.cluster, first, "snapshot")?.status == 0);
                change_program(stage, first, &program())?;
                change_program(stage, first, &next)?;
                change_program(stage, second, &next)?;
                let leader = stage.leader()?;
                stage.kill(leader)?;
                stage.leader_other_than(leader)?;
                stage.load.wait_for(20)?;
                let again = if leader == last { program() } else { next.clone() };
                stage.cluster.start_as(leader, command_of(&stage.cluster, leader, &again))?;
                change_program(stage, last, &next)?;
                wait_for_cluster_version(&stage.cluster, "Cluster level 0.2\n")?;
                stage.load.wait_for(50)?;
                let leader = stage.leader()?;
                change_program(stage, leader, &next)?;
                stage.load.wait_for(50)
            },
        )?;
    }
    Ok(())
}

/// A cluster of nodes with these programs.
fn bootstrapped_by(programs: [&Path; 3]) -> Result<Cluster> {
    let mut cluster = prepared_with(3, &OPTIONS)?;
    for (node, program) in programs.into_iter().enumerate() {
        cluster.start_as(node, command_of(&cluster, node, program))?;
    }
    cluster.wait_until_whole()?;
    Ok(cluster)
}

fn end(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::TERM)?;
    ensure!(cluster.wait_for_exit(node)?.success());
    Ok(())
}

const TOO_OLD: &str =
    "the cluster is at level 0.2, and the program supports 0.1 at most: install kvstore 0.2 or later";

#[test]
fn program_that_is_too_old_for_its_cluster_changes_nothing_and_names_the_one_to_install() -> Result<()> {
    let next = next_program()?;
    let mut cluster = bootstrapped_by([&next; 3])?;
    wait_for_cluster_version(&cluster, "Cluster level 0.2\n")?;
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);

    // By its own log.
    end(&mut cluster, 2)?;
    let before = files_of(&cluster.data(2))?;
    let rejected = run(cluster.command(2), b"")?;
    ensure!(rejected.status == 1 && rejected.stderr.contains(TOO_OLD), "{rejected:?}");
    ensure!(files_of(&cluster.data(2))? == before, "it has changed the directory");

    // By the others, since its new directory knows nothing.
    fs::remove_dir_all(cluster.data(2))?;
    ensure!(kv(&cluster, 0, "member replace 3")?.status == 0);
    let since = Instant::now();
    cluster.start(2)?;
    cluster.wait_for_line(2, since, |line| line.contains(TOO_OLD))?;
    cluster.wait_for(since, |line| line.node != 2 && line.text.contains("node 3 cannot take part"))?;
    end(&mut cluster, 2)?;

    cluster.start_as(2, command_of(&cluster, 2, &next))?;
    cluster.wait_until_whole()?;
    ensure!(kv(&cluster, 2, "get key")?.text() == "value\n");
    Ok(())
}

/// What a directory holds, but for the number of the process that has used it last.
fn files_of(directory: &Path) -> Result<BTreeMap<OsString, Vec<u8>>> {
    let files = fs::read_dir(directory)?.map(|file| Ok((file?.file_name(), ())));
    let mut files = files.collect::<Result<BTreeMap<OsString, ()>>>()?;
    files.remove(OsStr::new("lock"));
    files.into_keys().map(|name| Ok((name.clone(), fs::read(directory.join(name))?))).collect()
}

/// What a name is told of a value that it did not expect is kept, and less of it from level 0.2 on.
fn compare_with_a_long_value(cluster: &Cluster, sequence: u64) -> Result<()> {
    let command = format!("--client-id upgrade --seq {sequence} cas long other new");
    let compared = kv(cluster, 0, &command)?;
    ensure!(compared.status == 1, "{compared:?}");
    Ok(())
}

#[test]
fn log_that_is_applied_again_across_the_raise_comes_to_the_same_state() -> Result<()> {
    let next = next_program()?;
    let mut cluster = bootstrapped_by([&program(), &next, &next])?;
    wait_for_cluster_version(&cluster, "Cluster level 0.1; for 0.2, install kvstore 0.2 or later on node 1")?;
    ensure!(kv(&cluster, 0, &format!("put long {}", "x".repeat(2000)))?.status == 0);
    compare_with_a_long_value(&cluster, 1)?;
    for node in 0..3 {
        end(&mut cluster, node)?;
        cluster.start_as(node, command_of(&cluster, node, &next))?;
        cluster.wait_until_whole()?;
    }
    wait_for_cluster_version(&cluster, "Cluster level 0.2\n")?;
    compare_with_a_long_value(&cluster, 2)?;
    let leader = cluster.wait_until_whole()?;
    let (again, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.signal(again, Signal::KILL)?;
    cluster.wait_for_exit(again)?;
    cluster.start_as(again, command_of(&cluster, again, &next))?;
    cluster.wait_until_whole()?;
    let snapshots = eventually("snapshots of one moment", || {
        let of_node = |node| {
            let index = cluster.client_of(node).ok()?.take_snapshot().ok()?.value.index;
            Some((index, fs::read(cluster.data(node).join(format!("{:010}.snap", index.0))).ok()?))
        };
        let both = [of_node(again)?, of_node(other)?];
        (both[0].0 == both[1].0).then_some(both)
    })?;
    ensure!(snapshots[0].1 == snapshots[1].1, "two states at revision {}", snapshots[0].0);
    Ok(())
}
