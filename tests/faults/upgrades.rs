//! Tests rolling upgrades under load from the previous release to this build, which raises the
//! cluster version. `.ci/fetch releases` builds the previous release.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore::client::unstable::Admin;
use kvstore_local_cluster::Cluster;
use rustix::process::Signal;
use testkit::setup::{eventually, kv, prepared_with, program, run};

use crate::deaths::leave;
use crate::scenario::{Scenario, ScenarioConfig};

/// Delays the automatic upgrade of the cluster version long enough to inspect the cluster first.
const OPTIONS: [&str; 2] = ["--upgrade-after-secs", "2"];

/// Returns the node of the previous release. Skips the test if it has not been built.
fn previous_release() -> PathBuf {
    testkit::find_program("kvstore-previous").unwrap_or_else(|| {
        testkit::skip(
            "kvstore-previous is not in PATH (run `PATH=$(.ci/fetch releases)/bin:$PATH`)",
        )
    })
}

/// Returns the command that starts `node` with the binary `program`.
fn command_of(cluster: &Cluster, node: usize, program: &Path) -> Command {
    let local = cluster.command(node);
    let mut command = Command::new(program);
    // An unoptimised release takes long to search a large environment for misspelled variables.
    command.args(local.get_args()).env_clear().env("RUST_LOG", "info");
    command
}

/// Switches a node to `program` as an operator would: sends SIGTERM, restarts it, and waits until
/// it has caught up.
fn change_program(scenario: &mut Scenario, node: usize, program: &Path) -> Result<()> {
    leave(scenario, node)?;
    scenario.note(&format!("start of node {} as {}", node + 1, program.display()));
    scenario.cluster.start_as(node, command_of(&scenario.cluster, node, program))?;
    let committed = scenario.cluster.status(scenario.leader()?)?.commit;
    eventually("a node that has caught up", || {
        (scenario.cluster.status(node).ok()?.applied >= committed).then_some(())
    })
}

/// Waits until the output of `member list` contains `said`, a text about the cluster version.
fn wait_for_cluster_version(cluster: &Cluster, said: &str) -> Result<()> {
    eventually(said, || {
        kv(cluster, 0, "member list").ok().filter(|list| list.text().contains(said)).map(drop)
    })
}

/// Returns a scenario that starts on the previous release, and in which no call may fail.
fn on_previous_release(name: &'static str) -> ScenarioConfig {
    ScenarioConfig {
        first_command: |cluster, node| command_of(cluster, node, &previous_release()),
        all_respond: true,
        ..ScenarioConfig::new(name)
    }
}

#[test]
fn cluster_of_the_previous_release_upgrades_and_goes_back_under_load_and_fails_no_request()
-> Result<()> {
    on_previous_release("upgrade-from-previous").play(|scenario| {
        for program in [program(), previous_release()] {
            for node in 0..3 {
                // The other release then has to read both a snapshot and a log.
                ensure!(kv(&scenario.cluster, node, "snapshot")?.status == 0);
                scenario.load.wait_for(20)?;
                let version = scenario.cluster.status(node)?.version;
                change_program(scenario, node, &program)?;
                ensure!(
                    scenario.cluster.status(node)?.version != version,
                    "the release is still {version}"
                );
                // Each release leads the other one at some point.
                let transfer = kv(&scenario.cluster, node, &format!("transfer {}", node + 1))?;
                ensure!(transfer.status == 0, "{transfer:?}");
                scenario.load.wait_for(50)?;
            }
        }
        Ok(())
    })
}

#[test]
fn upgrade_in_every_order_under_load_and_failovers_fails_no_request() -> Result<()> {
    let old = previous_release();
    let new = program();
    let config = ScenarioConfig { options: &OPTIONS, ..on_previous_release("upgrade") };
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        config.play(|scenario| {
            let [first, second, last] = order;
            wait_for_cluster_version(&scenario.cluster, "Cluster version 0.1\n")?;
            change_program(scenario, first, &new)?;
            wait_for_cluster_version(
                &scenario.cluster,
                "to upgrade to 0.2, install kvstore 0.2 or later on nodes",
            )?;
            // Until the cluster version is raised, the old release can read everything that the new
            // one writes.
            ensure!(kv(&scenario.cluster, first, "snapshot")?.status == 0);
            change_program(scenario, first, &old)?;
            change_program(scenario, first, &new)?;
            change_program(scenario, second, &new)?;
            let leader = scenario.leader()?;
            scenario.kill(leader)?;
            scenario.leader_other_than(leader)?;
            scenario.load.wait_for(20)?;
            let again = if leader == last { &old } else { &new };
            scenario.cluster.start_as(leader, command_of(&scenario.cluster, leader, again))?;
            change_program(scenario, last, &new)?;
            wait_for_cluster_version(&scenario.cluster, "Cluster version 0.2\n")?;
            scenario.load.wait_for(50)?;
            let leader = scenario.leader()?;
            change_program(scenario, leader, &new)?;
            scenario.load.wait_for(50)
        })?;
    }
    Ok(())
}

/// Bootstraps a cluster whose three nodes run the given binaries.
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
    "the cluster version is 0.2, but this build supports at most 0.1: install kvstore 0.2 or later";

#[test]
fn program_that_is_too_old_for_its_cluster_changes_nothing_and_names_the_one_to_install()
-> Result<()> {
    let old = previous_release();
    let new = program();
    let mut cluster = bootstrapped_by([&new; 3])?;
    wait_for_cluster_version(&cluster, "Cluster version 0.2\n")?;
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);

    // First, the old binary detects the newer version in its local log.
    end(&mut cluster, 2)?;
    let before = files_of(&cluster.data(2))?;
    let rejected = run(command_of(&cluster, 2, &old), b"")?;
    ensure!(rejected.status == 1 && rejected.stderr.contains(TOO_OLD), "{rejected:?}");
    ensure!(files_of(&cluster.data(2))? == before, "it has changed the directory");

    // With an empty directory, the old binary learns of the newer version from the other nodes.
    fs::remove_dir_all(cluster.data(2))?;
    ensure!(kv(&cluster, 0, "member replace 3")?.status == 0);
    let since = Instant::now();
    cluster.start_as(2, command_of(&cluster, 2, &old))?;
    cluster.wait_for_line(2, since, |line| line.contains(TOO_OLD))?;
    cluster
        .wait_for(since, |line| line.node != 2 && line.text.contains("node 3 cannot take part"))?;
    end(&mut cluster, 2)?;

    cluster.start_as(2, command_of(&cluster, 2, &new))?;
    cluster.wait_until_whole()?;
    ensure!(kv(&cluster, 2, "get key")?.text() == "value\n");
    Ok(())
}

/// Returns the content of each file in `directory`, except the lock file, which holds a pid.
fn files_of(directory: &Path) -> Result<BTreeMap<OsString, Vec<u8>>> {
    let files = fs::read_dir(directory)?.map(|file| Ok((file?.file_name(), ())));
    let mut files = files.collect::<Result<BTreeMap<OsString, ()>>>()?;
    files.remove(OsStr::new("lock"));
    files.into_keys().map(|name| Ok((name.clone(), fs::read(directory.join(name))?))).collect()
}

/// Makes a compare-and-set fail in a named session. The session caches part of the current value,
/// so the response becomes part of the state.
fn compare_with_a_long_value(cluster: &Cluster, sequence: u64) -> Result<()> {
    let command = format!("--client-id upgrade --seq {sequence} cas long other new");
    let compared = kv(cluster, 0, &command)?;
    ensure!(compared.status == 1, "{compared:?}");
    Ok(())
}

#[test]
fn log_replay_across_a_version_upgrade_gives_the_same_state() -> Result<()> {
    let old = previous_release();
    let new = program();
    let mut cluster = bootstrapped_by([&old, &new, &new])?;
    wait_for_cluster_version(
        &cluster,
        "Cluster version 0.1; to upgrade to 0.2, install kvstore 0.2 or later on node 1",
    )?;
    ensure!(kv(&cluster, 0, &format!("put long {}", "x".repeat(2000)))?.status == 0);
    compare_with_a_long_value(&cluster, 1)?;
    for node in 0..3 {
        end(&mut cluster, node)?;
        cluster.start_as(node, command_of(&cluster, node, &new))?;
        cluster.wait_until_whole()?;
    }
    wait_for_cluster_version(&cluster, "Cluster version 0.2\n")?;
    compare_with_a_long_value(&cluster, 2)?;
    let leader = cluster.wait_until_whole()?;
    let again = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    cluster.signal(again, Signal::KILL)?;
    cluster.wait_for_exit(again)?;
    cluster.start_as(again, command_of(&cluster, again, &new))?;
    cluster.wait_until_whole()?;
    let snapshots = eventually("snapshots of one moment", || {
        let of_node = |node| {
            let index = cluster.client_of(node).ok()?.take_snapshot().ok()?.value.index;
            Some((index, fs::read(cluster.data(node).join(format!("{:010}.snap", index.0))).ok()?))
        };
        let both = [of_node(again)?, of_node(other)?];
        (both[0].0 == both[1].0).then_some(both)
    })?;
    ensure!(snapshots[0].1 == snapshots[1].1, "two states at index {}", snapshots[0].0);
    Ok(())
}
