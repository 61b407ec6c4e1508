//! Tests `kv_client member`: adding, removing and replacing nodes while the cluster keeps serving.

use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kvstore::client::unstable::Admin;
use kvstore::client::{KeyRange, WatchOptions};
use kvstore_local_cluster::{Cluster, free_ports, list_of_others};
use kvstore_protocol::client::RoleName;
use kvstore_testkit::setup::{
    CALM, ProcessOutput, eventually, kv, program, run, stop, voters, with_options,
};
use kvstore_testkit::writers::{Writers, check_nothing_is_lost};
use rustix::process::Signal;

use crate::full_disk::SmallDisk;
use crate::http::page;
use crate::inspect::inspect;
use crate::second_cluster::restart_with_join;
use crate::verdicts::{check_without_cluster, wait_for_reports};

/// Prepares `places` nodes and bootstraps a cluster from the first `initial_members`. The other
/// nodes list only node 1 as a peer.
fn bootstrapped_of(initial_members: usize, places: usize) -> Result<Cluster> {
    bootstrapped_with(initial_members, places, &[])
}

fn bootstrapped_with(initial_members: usize, places: usize, options: &[&str]) -> Result<Cluster> {
    let options = [&CALM[..], options].concat();
    let mut cluster = Cluster::new(program(), places, |node, ports| {
        let listed = if node < initial_members {
            list_of_others(node, &ports[..initial_members])
        } else {
            list_of_others(node, &ports[..1])
        };
        with_options(listed, &options)
    })?;
    for node in 0..initial_members {
        cluster.start(node)?;
    }
    ensure!(cluster.wait_until_whole()? == 0);
    if initial_members == 1 {
        restart_with_join(&mut cluster, 0)?;
        cluster.wait_until_whole()?;
    }
    Ok(cluster)
}

fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node)?;
    Ok(())
}

/// Waits until every follower has all committed entries on its disk. `wait_until_whole` does not
/// show that, because a node can apply an entry before it has written it. The leader may still be
/// writing.
pub(crate) fn wait_until_durable(cluster: &Cluster) -> Result<()> {
    let client = cluster.client()?;
    eventually("the whole log on the followers' disks", || {
        let members = client.members().ok()?.value.members;
        members.iter().all(|member| member.lag == Some(0)).then_some(())
    })
}

/// Runs `kv_client member` with `words`, and checks that it succeeds.
fn change(cluster: &Cluster, node: usize, words: &str) -> Result<ProcessOutput> {
    let done = kv(cluster, node, &format!("member {words}"))?;
    ensure!(done.status == 0, "member {words}: {done:?}");
    Ok(done)
}

fn check_rejected(cluster: &Cluster, words: &str, hint: &str) -> Result<()> {
    let rejected = kv(cluster, 0, &format!("member {words}"))?;
    ensure!(rejected.status == 4 && rejected.stderr.contains(hint), "member {words}: {rejected:?}");
    Ok(())
}

/// Promise: Online membership changes.
#[test]
fn node_that_waits_for_its_invitation_gets_all_data_and_its_vote_under_load() -> Result<()> {
    let mut cluster = bootstrapped_of(3, 4)?;
    let load = Writers::start(&cluster, 3, 2, "load", Duration::from_secs(5));
    load.wait_for(50)?;
    let since = Instant::now();
    cluster.start(3)?;
    let advice = "node 4 is not invited into this cluster; add it as a member";
    check_without_cluster(&mut cluster, 3, since, advice)?;
    change(&cluster, 1, "add 4 --wait")?;
    ensure!(voters(&cluster, 2)? == [1, 2, 3, 4]);
    let written = load.stop();
    ensure!(
        cluster.wait_until_whole()? == 0 && cluster.status(3)?.term.0 == 1,
        "leadership has moved"
    );
    wait_for_reports(&cluster, 3, "ok", None)?;
    check_nothing_is_lost(&cluster, 3, &written)?;
    let again = change(&cluster, 0, "add 4")?;
    ensure!(again.text().contains("nothing to change"), "{again:?}");
    Ok(())
}

#[test]
fn rollout_may_stop_the_next_node_once_a_replacement_is_ready() -> Result<()> {
    let mut cluster = bootstrapped_of(3, 4)?;
    kill(&mut cluster, 2)?;
    change(&cluster, 0, "replace 3 4")?;
    cluster.start(3)?;
    eventually("the replacement is ready", || {
        (page(cluster.port(3), "/readyz").ok()?.0 == 200).then_some(())
    })?;
    kill(&mut cluster, 1)?;
    let put = kv(&cluster, 0, "put key value")?;
    ensure!(put.status == 0, "{put:?}");
    Ok(())
}

/// Promise: Online membership changes.
#[test]
fn lost_machine_is_replaced_by_one_command_and_one_start_line() -> Result<()> {
    let mut cluster = bootstrapped_of(3, 3)?;
    let load = Writers::start(&cluster, 2, 2, "load", Duration::from_secs(5));
    load.wait_for(50)?;
    let responses = kv(&cluster, 0, "member replace 3")?;
    ensure!(
        responses.status == 4
            && responses
                .stderr
                .contains("node 3 is responding, so it may already have been replaced"),
        "{responses:?}"
    );
    kill(&mut cluster, 2)?;
    fs::remove_dir_all(cluster.data(2))?;
    // A node with an empty directory needs the operator's approval too, because its disk may just
    // not be mounted.
    let since = Instant::now();
    cluster.start(2)?;
    cluster
        .wait_for_line(2, since, |line| line.contains("id 3 belongs to another data directory"))?;
    change(&cluster, 0, "replace 3 --wait")?;
    let repeated = change(&cluster, 0, "replace 3 --wait")?;
    ensure!(repeated.text().contains("Node 3 responds from its new directory"), "{repeated:?}");
    let written = load.stop();
    ensure!(
        cluster.wait_until_whole()? == 0 && cluster.status(2)?.term.0 == 1,
        "leadership has moved"
    );
    check_nothing_is_lost(&cluster, 2, &written)?;
    ensure!(voters(&cluster, 2)? == [1, 2, 3]);
    Ok(())
}

#[test]
fn replacement_joins_from_another_port_only_once_the_operator_has_named_it() -> Result<()> {
    let mut cluster = bootstrapped_of(3, 4)?;
    ensure!(kv(&cluster, 0, "put key secret")?.status == 0);
    kill(&mut cluster, 2)?;
    let advice = eventually("the invitation", || change(&cluster, 0, "replace 3").ok())?;
    ensure!(advice.text().contains(&format!("runs at {}", cluster.endpoint(2))), "{advice:?}");

    // The fourth place starts with the id of the lost member.
    let usual = cluster.command(3);
    let mut arguments = Vec::from_iter(usual.get_args());
    let id = arguments.iter().position(|word| *word == "--id").context("no id")?;
    arguments[id + 1] = "3".as_ref();
    let mut elsewhere = std::process::Command::new(program());
    elsewhere.args(arguments);
    let since = Instant::now();
    cluster.start_as(3, elsewhere)?;
    cluster.wait_for_line(3, since, |line| line.contains("repeat the invitation with"))?;
    ensure!(kv(&cluster, 3, "--timeout-ms 500 get key --stale")?.status != 0);

    change(&cluster, 0, &format!("replace 3 --address {} --wait", cluster.endpoint(3)))?;
    ensure!(kv(&cluster, 3, "get key --stale")?.text() == "secret\n");
    Ok(())
}

#[test]
fn replacement_with_a_new_id_votes_and_the_old_member_cannot_restart() -> Result<()> {
    let mut cluster = bootstrapped_of(3, 4)?;
    let since = Instant::now();
    change(&cluster, 0, "replace 2 4")?;
    cluster.start(3)?;
    let line = cluster.wait_for_line(1, since, |line| line.contains("its data remains in"))?;
    ensure!(line.text.contains("removed from the cluster at log index"), "{}", line.text);
    ensure!(cluster.wait_for_exit(1)?.code() == Some(0));
    eventually("a cluster of the others", || {
        voters(&cluster, 0).ok().filter(|voters| *voters == [1, 3, 4])
    })?;
    let again = run(cluster.command(1), b"")?;
    ensure!(again.status == 1 && again.stderr.contains("member add 2"), "{again:?}");
    let said = inspect(&cluster.data(1), &["--json"])?;
    let json = said.json();
    let rejection = again.stderr.trim_start_matches("kvstore: ").trim_end();
    ensure!(said.status == 1 && json["would_start"] == false, "{json}");
    ensure!(json["verdict"] == format!("would refuse: {rejection}"), "{json}: {rejection}");
    ensure!(json["members"][3]["id"] == 4, "the last members that it knew, not the first: {json}");
    // The removed node can rejoin with an empty directory.
    fs::remove_dir_all(cluster.data(1))?;
    cluster.start(1)?;
    change(&cluster, 0, "add 2 --wait")?;
    ensure!(voters(&cluster, 1)? == [1, 2, 3, 4]);
    Ok(())
}

#[test]
fn idle_and_watching_clients_follow_a_cluster_whose_members_were_all_replaced() -> Result<()> {
    let mut cluster = bootstrapped_of(1, 2)?;
    let idle = cluster.client_of(0)?;
    let watching = cluster.client_of(0)?;
    idle.put("key", "old")?;
    let mut watcher = watching.watch(KeyRange::key("key"), WatchOptions::default())?;
    cluster.start(1)?;
    change(&cluster, 0, "add 2 --wait")?;
    for client in [&idle, &watching] {
        client.set_member_refresh(Duration::from_millis(20));
        let knows_it =
            || client.known_nodes().iter().any(|node| node.address == cluster.endpoint(1));
        eventually("the client learns the new member", || knows_it().then_some(()))?;
    }
    change(&cluster, 1, "remove 1 --force --wait")?;
    cluster.wait_for_exit(0)?;
    let revision = idle.put("key", "new")?.revision;
    let changes = watcher.next_timeout(kvstore_local_cluster::TIMEOUT)?;
    assert_eq!(changes.map(|changes| changes.revision), Some(revision));
    Ok(())
}

#[test]
fn member_removed_while_down_learns_of_it_from_a_follower() -> Result<()> {
    let mut cluster = bootstrapped_of(3, 3)?;
    kill(&mut cluster, 2)?;
    change(&cluster, 0, "remove 3 --force --wait")?;
    // Wait until node 2 knows that the removal is committed.
    cluster.wait_until_whole()?;
    kill(&mut cluster, 0)?;
    let since = Instant::now();
    cluster.start(2)?;
    cluster
        .wait_for_line(2, since, |line| line.contains("removed from the cluster at log index"))?;
    ensure!(cluster.wait_for_exit(2)?.code() == Some(0));
    cluster.start(0)?;
    cluster.wait_until_whole()?;
    Ok(())
}

#[test]
fn cluster_grows_from_one_to_three_and_shrinks_to_one_without_its_first_leader() -> Result<()> {
    let mut cluster = bootstrapped_of(1, 3)?;
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    cluster.start(1)?;
    cluster.start(2)?;
    let advice = change(&cluster, 0, "add 2")?.text().to_owned();
    let start = format!("kvstore --id 2 --port PORT --peers {} --join", cluster.endpoint(0));
    ensure!(advice.contains(&start), "{advice}");
    change(&cluster, 0, &format!("add 3 --address {} --wait", cluster.endpoint(2)))?;
    eventually("three voters", || voters(&cluster, 0).ok().filter(|voters| *voters == [1, 2, 3]))?;
    let none_may_fail = kv(&cluster, 0, "member remove 1 2")?;
    ensure!(
        none_may_fail.status == 4 && none_may_fail.stderr.contains("--force"),
        "{none_may_fail:?}"
    );
    change(&cluster, 0, "remove 1 2 --force")?;
    for node in [0, 1] {
        ensure!(cluster.wait_for_exit(node)?.code() == Some(0), "node {} was removed", node + 1);
    }
    eventually("a cluster of one", || voters(&cluster, 2).ok().filter(|voters| *voters == [3]))?;
    ensure!(kv(&cluster, 2, "get key")?.text() == "value\n");
    let last = kv(&cluster, 2, "member remove 3 --force")?;
    ensure!(
        last.status == 4 && last.stderr.contains("the last voter cannot be removed"),
        "{last:?}"
    );
    Ok(())
}

#[test]
fn read_only_member_catches_up_and_votes_once_promoted() -> Result<()> {
    let mut cluster = bootstrapped_of(1, 2)?;
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    cluster.start(1)?;
    change(&cluster, 0, "add 2 --read-only --wait")?;
    ensure!(kv(&cluster, 1, "get key --stale")?.text() == "value\n");
    ensure!(voters(&cluster, 0)? == [1]);
    let transfer = kv(&cluster, 0, "transfer 2")?;
    ensure!(transfer.status == 4 && transfer.stderr.contains("member promote 2"), "{transfer:?}");
    change(&cluster, 0, "promote 2 --wait")?;
    ensure!(voters(&cluster, 0)? == [1, 2]);
    Ok(())
}

#[test]
fn member_that_comes_back_at_another_address_is_found_and_listed_there() -> Result<()> {
    let mut cluster = bootstrapped_of(3, 3)?;
    kill(&mut cluster, 2)?;
    let port = &free_ports(1)?[0];
    let place = cluster
        .command(2)
        .get_args()
        .position(|argument| argument == "--port")
        .context("a port")?;
    let mut moved = Command::new(program());
    let number = port.number().to_string();
    let own = cluster.command(2);
    let arguments = own.get_args().enumerate();
    moved.args(
        arguments.map(|(at, argument)| if at == place + 1 { number.as_ref() } else { argument }),
    );
    moved.env("RUST_LOG", "info");
    cluster.start_as(2, moved)?;
    let at = format!("127.0.0.1:{number}");
    eventually("its new address in the list", || {
        kv(&cluster, 0, "member list").ok().filter(|list| list.text().contains(&at))
    })?;
    ensure!(kv(&cluster, 0, "put after yes")?.status == 0);
    Ok(())
}

#[test]
fn command_whose_goal_is_met_succeeds_and_a_mistyped_replacement_does_not() -> Result<()> {
    let mut cluster = bootstrapped_of(2, 4)?;
    cluster.start(2)?;
    cluster.start(3)?;
    let commands = [
        "member add 3 --read-only --wait",
        "member promote 3 --wait",
        "member replace 2 4 --wait",
        &format!("member move 3 {} --wait", cluster.endpoint(2)),
        "member remove 4 --force --wait",
        "transfer 1",
        "session close billing",
    ];
    for command in commands {
        for attempt in 1..=2 {
            let ended = kv(&cluster, 0, command)?;
            ensure!(ended.status == 0, "{command}, attempt {attempt}: {ended:?}");
        }
    }
    check_rejected(&cluster, "replace 20 3", "there is no node 20")?;
    check_rejected(&cluster, "replace 2 30", "there is no node 2")?;

    // After a restart from a snapshot, the log no longer shows that node 2 was a member.
    for node in [0, 2] {
        ensure!(kv(&cluster, node, "snapshot")?.status == 0);
    }
    for node in [0, 2] {
        kill(&mut cluster, node)?;
        cluster.start(node)?;
    }
    let repeated = change(&cluster, 0, "replace 2 3 --timeout-ms 60000")?;
    ensure!(repeated.text().contains("Not in the cluster: node 2"), "{repeated:?}");
    Ok(())
}

/// Promise: Online membership changes.
#[test]
fn changes_that_would_stop_the_cluster_are_rejected_with_a_hint() -> Result<()> {
    let mut cluster = bootstrapped_of(3, 3)?;
    check_rejected(&cluster, "remove 3", "to proceed (add --force)")?;
    check_rejected(&cluster, "move 2 127.0.0.1:1", "node 2 is still responding at")?;
    check_rejected(&cluster, "promote 9", "9")?;
    check_rejected(&cluster, "replace 30 2", "there is no node 30")?;
    let absent = change(&cluster, 0, "remove 9")?;
    ensure!(absent.text().contains("nothing to change. Not in the cluster: node"), "{absent:?}");
    let waited = kv(&cluster, 0, "--json --timeout-ms 3000 member add 4 --wait")?;
    ensure!(
        waited.status == 1 && waited.json()["error"] == "timed_out",
        "the wait for node 4 did not time out: {waited:?}"
    );
    change(&cluster, 0, "add 5 --read-only")?;
    wait_until_listed(&cluster, "nodes 4 and 5 are expected to join")?;
    change(&cluster, 0, "remove 4 5 --wait")?;
    kill(&mut cluster, 2)?;
    eventually("a list that says who is silent", || {
        let listed = kv(&cluster, 0, "member list").ok()?;
        listed.text().contains("node 3 is unresponsive").then_some(())
    })?;
    check_rejected(&cluster, "remove 2 --force", "Remove node 3 first")?;
    ensure!(voters(&cluster, 0)? == [1, 2, 3]);
    Ok(())
}

#[test]
fn waiting_command_fails_when_its_change_is_abandoned() -> Result<()> {
    let mut cluster = bootstrapped_of(3, 3)?;
    let port = cluster.port(0).to_string();
    let wait_for = |words: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        command.args(["--port", &port, "--json", "member"]).args(words.split(' ')).arg("--wait");
        thread::spawn(move || run(command, b""))
    };
    let check = |waiting: thread::JoinHandle<Result<ProcessOutput>>| {
        let ended = waiting.join().expect("asking does not panic")?;
        ensure!(ended.status == 1 && ended.json()["error"] == "given_up", "{ended:?}");
        Ok(())
    };
    kill(&mut cluster, 2)?;
    let replacement = wait_for("replace 3 3"); // the same as `replace 3`
    wait_until_listed(&cluster, "start it with an empty directory")?;
    cluster.start(2)?;
    check(replacement)?;
    let move_to_another = wait_for("replace 2 4");
    wait_until_listed(&cluster, "node 4 is expected to join")?;
    change(&cluster, 1, "remove 4")?;
    check(move_to_another)
}

/// Waits until the output of `member list` contains `what`, and returns the output.
fn wait_until_listed(cluster: &Cluster, what: &str) -> Result<String> {
    eventually(&format!("a list that says {what:?}"), || {
        let listed = kv(cluster, 0, "member list").ok()?;
        listed.text().contains(what).then(|| listed.text().to_owned())
    })
}

#[test]
fn new_node_without_disk_space_is_reported_and_votes_once_it_has_space() -> Result<()> {
    // Small log segments make the leader discard its first entries early, so the new node needs a
    // snapshot.
    let mut cluster = bootstrapped_with(1, 2, &["--snapshot-log-kib", "64"])?;
    let disk = SmallDisk::mount(&cluster.data(1), "size=1m")?;
    let value = "v".repeat(100_000);
    for key in 0..20 {
        ensure!(kv(&cluster, 0, &format!("put {key} {value}"))?.status == 0);
    }
    ensure!(kv(&cluster, 0, "snapshot")?.status == 0);
    change(&cluster, 0, "add 2")?;
    cluster.start(1)?;
    wait_until_listed(&cluster, "node 2 does not have enough disk space for the data")?;
    ensure!(
        kv(&cluster, 0, "put other writes")?.status == 0,
        "a learner's disk counts for nothing"
    );
    // The removed node has no cluster data yet, so it keeps running and logs how to add it again.
    let since = Instant::now();
    change(&cluster, 0, "remove 2 --wait")?;
    cluster.wait_for_line(1, since, |line| {
        line.contains("no cluster yet") && line.contains("as a member")
    })?;
    disk.remount("size=72m")?;
    change(&cluster, 0, "add 2 --wait")?;
    ensure!(voters(&cluster, 0)? == [1, 2]);
    drop(cluster);
    Ok(())
}

#[test]
fn new_node_with_a_wrong_address_is_reported_and_votes_once_corrected() -> Result<()> {
    let unused = free_ports(1)?;
    let mut cluster = bootstrapped_of(1, 2)?;
    change(&cluster, 0, "add 2")?;
    let wrong = format!("127.0.0.1:{}", unused[0].number());
    let mut lost = cluster.command(1);
    lost.args(["--advertise", &wrong]);
    let since = Instant::now();
    cluster.start_as(1, lost)?;
    for node in 0..2 {
        cluster.wait_for_line(node, since, |line| {
            line.contains(&format!("cannot reach it at {wrong}"))
        })?;
    }
    wait_until_listed(&cluster, "node 2 is expected to join")?;
    kill(&mut cluster, 1)?;
    cluster.start(1)?;
    change(&cluster, 0, "add 2 --wait")?;
    ensure!(voters(&cluster, 0)? == [1, 2]);
    Ok(())
}

#[test]
fn unreachable_replacement_does_not_displace_a_returning_member() -> Result<()> {
    let unused = free_ports(1)?;
    let mut cluster = bootstrapped_of(3, 3)?;
    kill(&mut cluster, 2)?;
    wait_until_listed(&cluster, "node 3 is unresponsive")?;
    let unreachable = format!("127.0.0.1:{}", unused[0].number());
    change(&cluster, 0, &format!("replace 3 --address {unreachable}"))?;
    let data = cluster.data(2);
    let kept = cluster.directory().join("kept");
    fs::rename(&data, &kept)?;
    let mut lost = cluster.command(2);
    let since = Instant::now();
    lost.args(["--advertise", &unreachable]);
    cluster.start_as(2, lost)?;
    cluster.wait_for_line(2, since, |line| line.contains("cannot reach it at"))?;
    kill(&mut cluster, 2)?;
    fs::remove_dir_all(&data)?;
    fs::rename(&kept, &data)?;
    cluster.start(2)?;
    wait_until_listed(&cluster, "3 voters: one may fail")?;
    Ok(())
}

/// Promise: Online membership changes.
#[test]
fn removal_fails_and_stays_undone_if_another_voter_has_just_frozen() -> Result<()> {
    let cluster = bootstrapped_of(3, 3)?;
    // A new leader delays its first membership change, so make one beforehand.
    change(&cluster, 0, "add 4")?;
    change(&cluster, 0, "remove 4 --wait")?;
    stop(&cluster, 2)?;
    // The leader accepts the removal and then cancels it, unless it already considers node 3
    // unresponsive.
    let removal = kv(&cluster, 0, "member remove 2 --force")?;
    let reason = if removal.status == 1 { "was cancelled" } else { "3 is unresponsive" };
    ensure!(removal.status != 0 && removal.stderr.contains(reason), "{removal:?}");
    let listed = wait_until_listed(&cluster, "node 3 is unresponsive")?;
    ensure!(
        listed.contains("3 voters") && kv(&cluster, 0, "put still serves")?.status == 0,
        "{listed}"
    );
    ensure!(!listed.contains("leaving"), "{listed}");
    Ok(())
}

/// Promise: Accurate errors.
#[test]
fn uncommitted_membership_change_is_never_reported_as_done() -> Result<()> {
    let cluster = bootstrapped_of(3, 3)?;
    ensure!(cluster.status(0)?.role == RoleName::Leader);
    for node in [1, 2] {
        kvstore_testkit::setup::stop(&cluster, node)?;
    }
    for _ in 0..2 {
        let ended = kv(&cluster, 0, "--timeout-ms 300 member add 4")?;
        ensure!(ended.status != 0, "{ended:?}");
    }
    for node in [1, 2] {
        cluster.signal(node, Signal::CONT)?;
    }
    change(&cluster, 0, "add 4")?;
    Ok(())
}

#[test]
fn sole_surviving_member_gets_a_hint_to_restore() -> Result<()> {
    let mut cluster = bootstrapped_of(3, 3)?;
    for lost in [1, 2] {
        kill(&mut cluster, lost)?;
        fs::remove_dir_all(cluster.data(lost))?;
    }
    cluster.start(1)?;
    let rejected = eventually("a rejection", || {
        let ended = kv(&cluster, 0, "--timeout-ms 6000 member replace 2").ok()?;
        (ended.status == 4).then_some(ended)
    })?;
    for reported in [
        "node 3 cannot be reached",
        "node 2 started with an empty data directory",
        "stop node 1 and run `kvstore restore`",
    ] {
        ensure!(rejected.stderr.contains(reported), "{rejected:?}");
    }
    Ok(())
}
