//! Tests rolling upgrades from the previous release to this build and back, and the steps by which
//! data of release 0.1 reaches this build. `.ci/fetch releases` builds the previous release.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::client::unstable::Admin;
use kvstore::client::{Client, Options};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::users::{ROOT, UserChange};
use kvstore_protocol::client::{Operation, Put, Txn};
use rustix::process::Signal;
use testkit::golden::{assert_rejected, assert_transcript, copy_directory, golden};
use testkit::setup::{CALM, eventually, kv, prepared_with, program, run, voters};

use crate::deaths::leave;
use crate::scenario::{Scenario, ScenarioConfig};

/// The newest cluster version of the previous release, as `member list` shows it.
const PREVIOUS_VERSION: &str = "Cluster version 0.2";
/// The newest cluster version of this build.
const NEW_VERSION: &str = "Cluster version 0.3\n";
/// Makes a node compact its log early, so that a member that was down needs a snapshot.
const SHORT_LOG: [&str; 2] = ["--snapshot-log-kib", "64"];
/// A part of the error for a directory that needs the formats of release 0.1.
const OLD_FORMATS: &str = "Run kvstore 0.2 on this node";

/// Returns the node of the previous release. Skips the test if it has not been built.
fn previous_release() -> PathBuf {
    testkit::previous_release("kvstore")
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

/// Waits until `member list` shows `text`.
fn wait_for_member_list(cluster: &Cluster, text: &str) -> Result<()> {
    eventually(text, || kv(cluster, 0, "member list").ok()?.text().contains(text).then_some(()))
}

/// Makes `node` the leader.
fn transfer_to(cluster: &Cluster, node: usize) -> Result<()> {
    let transfer = kv(cluster, node, &format!("transfer {}", node + 1))?;
    ensure!(transfer.status == 0, "{transfer:?}");
    Ok(())
}

/// Fails if the digest of a node has differed from that of the others since `since`.
fn check_no_quarantine(cluster: &mut Cluster, since: Instant) -> Result<()> {
    let lines = cluster.lines_since(since, |line| line.contains("quarantined"));
    ensure!(lines.is_empty(), "{lines:?}");
    Ok(())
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
    let since = Instant::now();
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
                transfer_to(&scenario.cluster, node)?;
                scenario.load.wait_for(50)?;
            }
        }
        check_no_quarantine(&mut scenario.cluster, since)
    })
}

#[test]
fn priorities_need_the_raised_cluster_version_which_locks_out_the_previous_release() -> Result<()> {
    let (old, new) = (previous_release(), program());
    let options = &["--upgrade-after-secs", "0"];
    ScenarioConfig { options, ..on_previous_release("upgrade-raise") }.play(|scenario| {
        // Node 2 is rolled back once, and node 3 keeps the cluster version down meanwhile.
        for (node, program) in [(0, &new), (1, &new), (1, &old), (1, &new)] {
            change_program(scenario, node, program)?;
            transfer_to(&scenario.cluster, node)?;
            let early = kv(&scenario.cluster, 0, "member priority 3 2")?;
            ensure!(early.status != 0 && early.stderr.contains("needs release 0.3"), "{early:?}");
        }
        change_program(scenario, 2, &new)?;
        wait_for_member_list(&scenario.cluster, NEW_VERSION)?;

        let set = kv(&scenario.cluster, 0, "member priority 3 2")?;
        ensure!(set.text() == "OK: node 3 has priority 2\n", "{set:?}");
        eventually("node 3 as the leader", || (scenario.leader().ok()? == 2).then_some(()))?;

        leave(scenario, 0)?;
        let refused = run(command_of(&scenario.cluster, 0, &old), b"")?;
        let hint = "the cluster version is 0.3, but this build supports at most 0.2";
        ensure!(refused.status != 0 && refused.stderr.contains(hint), "{refused:?}");
        scenario.cluster.start(0)?;
        scenario.load.wait_for(50)
    })
}

#[test]
fn upgrade_in_every_order_under_load_and_failovers_fails_no_request() -> Result<()> {
    let old = previous_release();
    let new = program();
    let config = on_previous_release("upgrade");
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        config.play(|scenario| {
            let [first, second, last] = order;
            change_program(scenario, first, &new)?;
            change_program(scenario, second, &new)?;
            let leader = scenario.leader()?;
            scenario.kill(leader)?;
            scenario.leader_other_than(leader)?;
            scenario.load.wait_for(20)?;
            let again = if leader == last { &old } else { &new };
            scenario.cluster.start_as(leader, command_of(&scenario.cluster, leader, again))?;
            change_program(scenario, last, &new)?;
            wait_for_member_list(&scenario.cluster, "Cluster version 0.2; upgrading to 0.3 in")?;
            scenario.load.wait_for(50)
        })?;
    }
    Ok(())
}

#[test]
fn each_release_catches_up_from_a_snapshot_of_the_other_under_load() -> Result<()> {
    // The chosen leader must send the snapshot, so a stall must not cause an election.
    const OPTIONS: [&str; 6] = [SHORT_LOG[0], SHORT_LOG[1], CALM[0], CALM[1], CALM[2], CALM[3]];
    let since = Instant::now();
    let config = ScenarioConfig { options: &OPTIONS, ..on_previous_release("upgrade-snapshots") };
    config.play(|scenario| {
        for (leader, node, program) in [(0, 1, program()), (1, 2, previous_release())] {
            transfer_to(&scenario.cluster, leader)?;
            leave(scenario, node)?;
            outrun_stopped_members(&scenario.cluster, leader, &scenario.cluster.client()?)?;
            let started = Instant::now();
            scenario.cluster.start_as(node, command_of(&scenario.cluster, node, &program))?;
            let cluster = &mut scenario.cluster;
            cluster.wait_for_line(node, started, |line| line.contains("snapshot installed"))?;
            cluster.wait_for_line(leader, started, |line| line.contains("sending a snapshot"))?;
            scenario.load.wait_for(50)?;
        }
        check_no_quarantine(&mut scenario.cluster, since)
    })
}

/// Writes through `client` until `leader` has dropped the entries that a stopped member needs next.
fn outrun_stopped_members(cluster: &Cluster, leader: usize, client: &Client) -> Result<()> {
    let needed = cluster.status(leader)?.last_index.next();
    eventually("a compacted log", || {
        client.put("filler", vec![0; 16 << 10]).ok()?;
        (cluster.status(leader).ok()?.first_index > needed).then_some(())
    })
}

fn end(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::TERM)?;
    ensure!(cluster.wait_for_exit(node)?.success());
    Ok(())
}

/// Checks that two nodes write the same bytes into a snapshot at the same index. Each of `nodes`
/// comes with a client that contacts it.
fn check_same_snapshots(cluster: &Cluster, nodes: [(usize, &Client); 2]) -> Result<()> {
    let [first, second] = eventually("snapshots of one moment", || {
        let of_node = |(node, client): (usize, &Client)| {
            let index = client.take_snapshot().ok()?.value.index;
            Some((index, fs::read(cluster.data(node).join(format!("{:010}.snap", index.0))).ok()?))
        };
        let both = [of_node(nodes[0])?, of_node(nodes[1])?];
        (both[0].0 == both[1].0).then_some(both)
    })?;
    ensure!(first.1 == second.1, "two states at index {}", first.0);
    Ok(())
}

/// Adds the role, the user, the lease and the key `name`.
fn add_state(client: &Client, name: &'static str) -> Result<()> {
    for change in [
        UserChange::AddRole(name.into()),
        UserChange::AddUser(name.into(), None),
        UserChange::GrantRole { user: name.into(), role: name.into() },
    ] {
        client.write(Operation::ChangeUsers(Box::new(change)))?;
    }
    let lease = client.grant_lease(Duration::from_secs(3600))?.value;
    client.txn(Txn::default().then(Put::new(name, "value").with_lease(lease)))?;
    Ok(())
}

#[test]
fn both_releases_reach_the_same_state_with_users_and_leases() -> Result<()> {
    let (old, new) = (previous_release(), program());
    for programs in [[&old, &old, &new], [&new, &new, &old]] {
        let since = Instant::now();
        let mut cluster = prepared_with(3, &[&CALM[..], &SHORT_LOG].concat())?;
        let password = cluster.directory().join("password");
        fs::write(&password, "secret")?;
        let start = |cluster: &mut Cluster, node: usize| {
            let mut command = command_of(cluster, node, programs[node]);
            command.args(["--bcrypt-cost", "4", "--root-password-file"]).arg(&password);
            cluster.start_as(node, command)
        };
        let root_at = |cluster: &Cluster, node| {
            let options = Options::new([cluster.endpoint(node)]).with_timeout(TIMEOUT);
            Client::connect(options.with_user(ROOT, "secret"))
        };
        (0..3).try_for_each(|node| start(&mut cluster, node))?;
        let leader = cluster.wait_until_whole()?;
        ensure!(leader != 2, "the node that is to fall behind has won the first election");
        let client = root_at(&cluster, leader)?;

        end(&mut cluster, 2)?;
        add_state(&client, "in-snapshot")?;
        outrun_stopped_members(&cluster, leader, &client)?;
        start(&mut cluster, 2)?;
        cluster.wait_for_line(2, since, |line| line.contains("snapshot installed"))?;
        add_state(&client, "in-log")?;
        cluster.wait_until_whole()?;

        check_same_snapshots(&cluster, [(leader, &client), (2, &root_at(&cluster, 2)?)])?;
        check_no_quarantine(&mut cluster, since)?;
    }
    Ok(())
}

/// Prepares a cluster of `nodes` nodes, of which the first has a copy of the golden directory
/// `name`.
fn with_golden_directory(nodes: usize, name: &str) -> Result<Cluster> {
    let cluster = prepared_with(nodes, &["--join"])?;
    copy_directory(&golden(name), &cluster.data(0))?;
    Ok(cluster)
}

/// Starts `node` with the previous release, and waits until that has raised the cluster version,
/// which it does immediately instead of after ten minutes.
fn start_previous(cluster: &mut Cluster, node: usize) -> Result<()> {
    let mut command = command_of(cluster, node, &previous_release());
    command.args(["--upgrade-after-secs", "0"]);
    cluster.start_as(node, command)?;
    wait_for_member_list(cluster, PREVIOUS_VERSION)?;
    cluster.wait_until_whole().map(drop)
}

/// Follows the steps in the error for a directory that needs the formats of release 0.1, up to the
/// start of this build.
fn follow_the_steps(cluster: &mut Cluster, node: usize) -> Result<()> {
    start_previous(cluster, node)?;
    let snapshot = kv(cluster, node, "snapshot")?;
    ensure!(snapshot.status == 0, "{snapshot:?}");
    end(cluster, node)
}

/// Replaces the data directory of the first node by what the previous release restores from it.
fn restore_with_previous_release(cluster: &Cluster) -> Result<()> {
    let source = cluster.directory().join("source");
    fs::rename(cluster.data(0), &source)?;
    let mut restore = Command::new(previous_release());
    restore.arg("restore").arg(source).arg("--data-dir").arg(cluster.data(0));
    restore.args(["--id", "1", "--port", &cluster.port(0).to_string(), "--revision", "1000000"]);
    let output = run(restore, b"")?;
    ensure!(output.status == 0, "{output:?}");
    Ok(())
}

#[test]
fn directory_of_release_0_1_starts_with_all_data_after_the_steps_in_its_error() -> Result<()> {
    for (name, transcripts) in [
        ("0.1.0/directory", &["0.1.0/keys.txt", "0.1.0/history.txt"][..]),
        ("live-move/in-log", &["live-move/keys.txt"]),
    ] {
        let mut cluster = with_golden_directory(1, name)?;
        assert_rejected(&cluster, 0, OLD_FORMATS).context(name)?;
        follow_the_steps(&mut cluster, 0).context(name)?;
        cluster.start(0)?;
        cluster.wait_until_whole()?;
        for transcript in transcripts {
            assert_transcript(&cluster, &golden(transcript))?;
        }
    }
    Ok(())
}

#[test]
fn directory_that_the_previous_release_restores_from_release_0_1_starts() -> Result<()> {
    for name in ["0.1.0/directory", "live-move/in-log"] {
        let mut cluster = with_golden_directory(1, name)?;
        assert_rejected(&cluster, 0, "use `kvstore restore` of release 0.2")?;
        restore_with_previous_release(&cluster)?;
        cluster.start(0)?;
        assert_eq!(kv(&cluster, 0, "get colour")?.text(), "blue\n", "{name}");
    }
    Ok(())
}

#[test]
fn unfinished_live_move_is_rejected_until_the_previous_release_restores_it() -> Result<()> {
    let mut cluster = with_golden_directory(1, "live-move/unfinished")?;
    assert_rejected(&cluster, 0, OLD_FORMATS)?;
    follow_the_steps(&mut cluster, 0)?;
    assert_rejected(&cluster, 0, "unfinished live move from etcd; nothing was changed")?;
    restore_with_previous_release(&cluster)?;
    cluster.start(0)?;
    let read = kv(&cluster, 0, "get colour")?;
    ensure!(read.status == 0, "{read:?}");
    Ok(())
}

/// Invites `node`, and starts it with this build on an empty directory.
fn add_member(cluster: &mut Cluster, node: usize) -> Result<()> {
    let added = kv(cluster, 0, &format!("member add {}", node + 1))?;
    ensure!(added.status == 0, "{added:?}");
    cluster.start(node)
}

fn wait_for_voters(cluster: &Cluster, count: usize) -> Result<()> {
    eventually("all voters", || (voters(cluster, 0).ok()?.len() == count).then_some(()))
}

/// The first node takes no snapshot before the upgrade. One of its two directories then still has
/// configurations of version 0.1, and the other has the record of a live move.
#[test]
fn cluster_that_began_on_release_0_1_is_upgraded_without_further_steps() -> Result<()> {
    for name in ["0.1.0/directory", "live-move/in-snapshot"] {
        let since = Instant::now();
        let mut cluster = with_golden_directory(3, name)?;
        start_previous(&mut cluster, 0)?;
        (1..3).try_for_each(|node| add_member(&mut cluster, node))?;
        wait_for_voters(&cluster, 3)?;

        // After its restart, the previous release checks its peers against those configurations.
        end(&mut cluster, 0)?;
        start_previous(&mut cluster, 0).context(name)?;
        end(&mut cluster, 0)?;
        cluster.start(0)?;
        cluster.wait_until_whole()?;
        end(&mut cluster, 0)?;
        start_previous(&mut cluster, 0)?;

        let clients = [cluster.client_of(0)?, cluster.client_of(1)?];
        clients[1].put("colour", "white")?;
        check_same_snapshots(&cluster, [(0, &clients[0]), (1, &clients[1])]).context(name)?;
        check_no_quarantine(&mut cluster, since)?;
    }
    Ok(())
}

#[test]
fn new_member_that_receives_a_live_move_exits_and_joins_after_the_steps() -> Result<()> {
    let since = Instant::now();
    let mut cluster = with_golden_directory(2, "live-move/in-log")?;
    start_previous(&mut cluster, 0)?;
    add_member(&mut cluster, 1)?;
    cluster.wait_for_line(1, since, |line| line.contains(OLD_FORMATS))?;
    ensure!(!cluster.wait_for_exit(1)?.success());
    cluster.client_of(0)?.put("colour", "white")?;

    follow_the_steps(&mut cluster, 1)?;
    cluster.start(1)?;
    wait_for_voters(&cluster, 2)?;
    assert_eq!(kv(&cluster, 1, "get colour --stale")?.text(), "white\n");

    // The raised cluster version alone does not make the steps of the move readable.
    end(&mut cluster, 0)?;
    assert_rejected(&cluster, 0, OLD_FORMATS)
}

#[test]
fn cluster_of_version_0_1_rejects_a_new_member_of_this_build() -> Result<()> {
    let since = Instant::now();
    let mut cluster = prepared_with(2, &["--join"])?;
    copy_directory(&golden("0.1.0/directory"), &cluster.data(0))?;
    cluster.start_as(0, command_of(&cluster, 0, &previous_release()))?;
    add_member(&mut cluster, 1)?;
    cluster.wait_for_line(1, since, |line| line.contains("install kvstore 0.2 on every node"))?;
    cluster.client_of(0)?.put("colour", "white")?;
    assert_eq!(voters(&cluster, 0)?, [1]);
    Ok(())
}
