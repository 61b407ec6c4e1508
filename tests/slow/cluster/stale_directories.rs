//! Tests for data directories that were restored from an old copy. Such a directory looks valid
//! locally, so only the other nodes can detect it.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::client::{Client, Options};
use kvstore_local_cluster::{Cluster, TIMEOUT, free_ports, list_of_others};
use kvstore_testkit::setup::{
    CALM, ChildGuard, bootstrapped, bootstrapped_with, client_of, kv, program, run, with_options,
};
use rustix::process::Signal;

use crate::members::wait_until_durable;
use crate::second_cluster::{restart_with_join, start_with_join};

/// The heartbeat interval of [`CALM`].
const HEARTBEAT: Duration = Duration::from_millis(200);

pub(crate) fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node)?;
    Ok(())
}

pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Swaps the node's data directory with `copy`.
pub(crate) fn exchange(cluster: &Cluster, node: usize, copy: &Path) -> Result<()> {
    let kept = cluster.directory().join("kept");
    fs::rename(cluster.data(node), &kept)?;
    fs::rename(copy, cluster.data(node))?;
    fs::rename(kept, copy)?;
    Ok(())
}

/// Copies the directory of `node` while it is down, lets the node store one more write, and then
/// puts the old copy back.
pub(crate) fn put_back(cluster: &mut Cluster, node: usize) -> Result<()> {
    let old = cluster.directory().join("old");
    kill(cluster, node)?;
    copy(&cluster.data(node), &old)?;
    cluster.start(node)?;
    cluster.wait_until_whole()?;
    ensure!(kv(cluster, node, "put key new")?.status == 0);
    wait_until_durable(cluster)?;
    kill(cluster, node)?;
    wait_until_rejected(cluster, node)?;
    exchange(cluster, node, &old)
}

/// Waits until the other nodes know how far the log of `gone` had reached, so that they will reject
/// an old copy.
///
/// The leader knows this from acknowledgements, and forwards it to the followers once per
/// heartbeat. A follower that does not know it yet would accept the copy, and later reject the
/// original because of the copy's boot number.
fn wait_until_rejected(cluster: &Cluster, gone: usize) -> Result<()> {
    let until = Instant::now() + 2 * HEARTBEAT;
    let mut is_over = false;
    while !is_over {
        // One last write ensures that earlier messages have arrived.
        is_over = Instant::now() >= until;
        ensure!(kv(cluster, (gone + 1) % 3, "put while it-is-gone")?.status == 0);
        cluster.wait_until_whole()?;
    }
    Ok(())
}

/// Promise: Old copies of a data directory.
#[test]
fn stale_directory_is_rejected_and_does_not_count_toward_a_majority() -> Result<()> {
    for node in [0, 2] {
        let mut cluster = bootstrapped(3)?;
        ensure!(kv(&cluster, 0, "put key old")?.status == 0);
        put_back(&mut cluster, node)?;
        let since = Instant::now();
        cluster.start(node)?;
        let it = format!("is an old copy. If node {} also runs elsewhere, stop the copy", node + 1);
        for other in (0..3).filter(|other| *other != node) {
            cluster.wait_for_line(other, since, |line| {
                line.contains("rejected") && line.contains(&it)
            })?;
        }
        cluster.wait_for_line(node, since, |line| {
            line.contains("rejected this node") && line.contains(&it)
        })?;

        // The remaining node would have a majority only if it counted the copy.
        kill(&mut cluster, 1)?;
        let left = 2 - node;
        let rejected =
            client_of(&cluster, &[left], Duration::from_millis(1500))?.put(b"key", b"lost");
        ensure!(rejected.is_err(), "an old copy made a majority: {rejected:?}");
        ensure!(cluster.lines_since(since, |line| line.contains("elected leader")).len() <= 1);

        kill(&mut cluster, node)?;
        exchange(&cluster, node, &cluster.directory().join("old"))?;
        cluster.start(node)?;
        cluster.start(1)?;
        cluster.wait_until_whole()?;
        ensure!(kv(&cluster, 1, "put key newer")?.status == 0);
        ensure!(kv(&cluster, left, "get key")?.text() == "newer\n");
    }
    Ok(())
}

#[test]
fn restarted_nodes_are_never_mistaken_for_clones() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    let since = Instant::now();
    for round in 0..6 {
        let node = [2, 1, 2, 1, 1, 2][round];
        for number in 0..20 {
            ensure!(kv(&cluster, 0, &format!("put key{number} {round}"))?.status == 0);
        }
        kill(&mut cluster, node)?;
        ensure!(kv(&cluster, 0, "put key while-away")?.status == 0);
        cluster.start(node)?;
    }
    cluster.wait_until_whole()?;
    for node in 0..3 {
        kill(&mut cluster, node)?;
    }
    for node in 0..3 {
        cluster.start(node)?;
    }
    cluster.wait_until_whole()?;
    let is_rejection =
        |line: &str| line.contains("rejected a connection") || line.contains("rejected this node");
    let rejected = cluster.lines_since(since, is_rejection);
    ensure!(rejected.is_empty(), "{rejected:?}");
    Ok(())
}

/// Promise: Old copies of a data directory.
#[test]
fn clone_of_a_running_node_is_rejected_and_both_sides_log_it() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    let place = cluster.directory().join("copy");
    kvstore_testkit::setup::stop(&cluster, 1)?;
    copy(&cluster.data(1), &place)?;
    cluster.signal(1, Signal::CONT)?;
    let since = Instant::now();
    let port = free_ports(1)?;
    let mut command = Command::new(program());
    command.args([
        "--id",
        "2",
        "--port",
        &port[0].number().to_string(),
        "--peers",
        &cluster.endpoint(0),
    ]);
    let mut beside =
        ChildGuard(command.arg("--data-dir").arg(place).stderr(Stdio::piped()).spawn()?);
    let said = "is a clone. Stop the clone";
    cluster.wait_for_line(0, since, |line| line.contains("rejected") && line.contains(said))?;
    let lines = BufReader::new(beside.0.stderr.take().context("no stderr")?).lines();
    let is_reported = |line: &String| line.contains("rejected this node") && line.contains(said);
    ensure!(lines.map_while(Result::ok).any(|line| is_reported(&line)));
    cluster.wait_until_whole()?;
    let mut status = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    status.args(["--port", &format!("{},{}", cluster.port(0), port[0].number()), "status"]);
    let status = run(status, b"")?;
    ensure!(status.text().contains("node 2 runs twice"), "{status:?}");
    Ok(())
}

#[test]
fn clone_of_the_only_voter_starts_only_once_the_original_is_gone() -> Result<()> {
    let mut cluster = bootstrapped_with(1, &[])?;
    ensure!(kv(&cluster, 0, "put key original")?.status == 0);
    kill(&mut cluster, 0)?;
    let place = cluster.directory().join("copy");
    copy(&cluster.data(0), &place)?;
    cluster.start(0)?;
    cluster.wait_until_whole()?;
    let port = free_ports(1)?;
    let elsewhere = || {
        let mut command = Command::new(program());
        command
            .args(["--id", "1", "--port", &port[0].number().to_string(), "--data-dir"])
            .arg(&place);
        command
    };
    for list in [None, Some(cluster.endpoint(0))] {
        let mut beside = elsewhere();
        beside.args(list.iter().flat_map(|list| ["--peers", list]));
        let ended = run(beside, b"")?;
        let said = format!(
            "node 1 is already running at {} with the same data directory",
            cluster.endpoint(0)
        );
        ensure!(ended.status == 1 && ended.stderr.contains(&said), "{ended:?}");
    }
    ensure!(kv(&cluster, 0, "get key")?.text() == "original\n");
    kill(&mut cluster, 0)?;
    let _moved = ChildGuard(elsewhere().stderr(Stdio::null()).spawn()?);
    let options = Options::new([format!("127.0.0.1:{}", port[0].number())]);
    let value = Client::connect(options.with_timeout(TIMEOUT))?.get(b"key")?.value;
    ensure!(value.is_some_and(|value| value.as_ref() == b"original"));
    // The original directory is now the stale one, because it lacks the copy's new writes.
    let mut left_behind = cluster.command(0);
    left_behind.args(["--peers", &port[0].number().to_string()]);
    let ended = run(left_behind, b"")?;
    ensure!(ended.status == 1 && ended.stderr.contains("may lack recent writes"), "{ended:?}");
    Ok(())
}

#[test]
fn only_voter_with_a_new_host_name_is_not_mistaken_for_a_clone() -> Result<()> {
    let mut cluster = bootstrapped_with(1, &[])?;
    kill(&mut cluster, 0)?;
    let mut renamed = cluster.command(0);
    renamed.args(["--advertise", &format!("localhost:{}", cluster.port(0))]);
    cluster.start_as(0, renamed)?;
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    Ok(())
}

/// Returns a cluster that has grown from one node to three. Node 1 is down, and its directory is a
/// copy from before that, in which `key` is `old`.
pub(crate) fn grown_with_old_first_node() -> Result<Cluster> {
    let mut cluster = Cluster::new(program(), 3, |node, ports| {
        with_options(list_of_others(node, &ports[..1]), &CALM)
    })?;
    cluster.start(0)?;
    ensure!(kv(&cluster, 0, "put key old")?.status == 0);
    kill(&mut cluster, 0)?;
    let old = cluster.directory().join("old");
    copy(&cluster.data(0), &old)?;
    for node in 0..3 {
        start_with_join(&mut cluster, node)?;
    }
    for words in ["member add 2 --wait", "member add 3 --wait"] {
        ensure!(kv(&cluster, 0, words)?.status == 0);
    }
    wait_until_rejected(&cluster, 0)?;
    kill(&mut cluster, 0)?;
    exchange(&cluster, 0, &old)?;
    Ok(cluster)
}

#[test]
fn old_copy_of_an_only_voter_serves_nothing_while_later_members_run() -> Result<()> {
    let mut cluster = grown_with_old_first_node()?;
    let mut asking = cluster.command(0);
    asking.args(["--peers", &cluster.endpoint(1)]);
    let since = Instant::now();
    cluster.start_as(0, asking)?;
    cluster.wait_for_line(0, since, |line| line.contains("is an old copy"))?;
    // This timeout exceeds the two seconds for which a sole voter waits for an unresponsive peer.
    let put = client_of(&cluster, &[0], Duration::from_secs(3))?.put(b"key", b"lost");
    ensure!(put.is_err() && cluster.status(0)?.leader.is_none(), "{put:?}");
    kill(&mut cluster, 0)?;

    // Without `--peers`, only the dials of the later members show that the directory is old.
    let since = Instant::now();
    cluster.start(0)?;
    cluster.wait_for_line(0, since, |line| line.contains("serves nothing, because"))?;
    let last_index = cluster.status(0)?.last_index;
    let client = client_of(&cluster, &[0], Duration::from_secs(1))?;
    ensure!(client.put(b"key", b"lost").is_err() && client.get(b"key").is_err());
    ensure!(kv(&cluster, 0, "--timeout-ms 1000 get key --stale")?.status != 0);
    let status = cluster.status(0)?;
    ensure!(status.leader.is_none() && status.last_index == last_index, "{status:?}");
    for node in 1..3 {
        kill(&mut cluster, node)?;
    }
    ensure!(client_of(&cluster, &[0], TIMEOUT)?.get(b"key")?.value == Some("old".into()));
    Ok(())
}

#[test]
fn node_that_returns_after_a_rollback_exits_and_its_writes_can_be_restored() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    ensure!(kv(&cluster, 0, "put key old")?.status == 0);
    wait_until_durable(&cluster)?;
    let old = cluster.directory().join("old");
    kill(&mut cluster, 2)?;
    kill(&mut cluster, 1)?;
    copy(&cluster.data(1), &old)?;
    cluster.start(1)?;
    for value in ["first", "lost"] {
        client_of(&cluster, &[0], TIMEOUT)?.put("key", value)?;
    }
    ensure!(kv(&cluster, 0, "get key")?.text() == "lost\n");
    kill(&mut cluster, 0)?;
    kill(&mut cluster, 1)?;
    exchange(&cluster, 1, &old)?;
    for node in 1..3 {
        cluster.start(node)?;
    }
    let others = client_of(&cluster, &[1, 2], TIMEOUT)?;
    others.put("key", "new")?;

    let ended = run(cluster.command(0), b"")?;
    ensure!(ended.status == 1 && ended.stderr.contains("may have the only copy"), "{ended:?}");
    ensure!(others.get("key")?.value == Some("new".into()));

    let mut rescue = Cluster::new(program(), 1, |_, _| Vec::new())?;
    let mut restore = Command::new(program());
    restore.arg("restore").arg(cluster.data(0)).args(["--id", "1", "--port"]);
    restore.arg(rescue.port(0).to_string()).arg("--data-dir").arg(rescue.data(0));
    let restored = run(restore, b"")?;
    ensure!(restored.text().contains("leave the old cluster running"), "{restored:?}");
    let advised = restored.text().lines().find_map(|line| line.strip_prefix("    kvstore "));
    let mut start = Command::new(program());
    start.args(advised.context("a start command")?.split(' '));
    rescue.start_as(0, start)?;
    ensure!(client_of(&rescue, &[0], TIMEOUT)?.get("key")?.value == Some("lost".into()));
    ensure!(others.get("key")?.value == Some("new".into()));
    Ok(())
}

#[test]
fn diverged_copy_of_the_only_voter_neither_overwrites_nor_removes_its_former_learner() -> Result<()>
{
    for removes in [false, true] {
        let mut cluster =
            Cluster::new(program(), 3, |node, ports| list_of_others(node, &ports[..1]))?;
        let succeed = |cluster: &Cluster, words: &str| {
            let ended = kv(cluster, 0, words)?;
            ensure!(ended.status == 0, "{words}: {ended:?}");
            Ok(())
        };
        cluster.start(0)?;
        succeed(&cluster, "put key old")?;
        restart_with_join(&mut cluster, 0)?;
        cluster.start(1)?;
        succeed(&cluster, "member add 2 --read-only --wait")?;
        kill(&mut cluster, 0)?;
        let old = cluster.directory().join("old");
        copy(&cluster.data(0), &old)?;
        start_with_join(&mut cluster, 0)?;
        cluster.start(2)?;
        for words in ["member promote 2 --wait", "member add 3 --wait", "put key real"] {
            succeed(&cluster, words)?;
        }
        for node in 0..3 {
            kill(&mut cluster, node)?;
        }
        exchange(&cluster, 0, &old)?;
        // The copy overtakes the original in term, boot number and log length.
        for _ in 0..3 {
            start_with_join(&mut cluster, 0)?;
            for _ in 0..8 {
                succeed(&cluster, "put key lost")?;
            }
            kill(&mut cluster, 0)?;
        }
        start_with_join(&mut cluster, 0)?;
        succeed(&cluster, if removes { "member remove 2 --wait" } else { "put key lost" })?;

        let since = Instant::now();
        cluster.start(1)?;
        cluster.wait_for_line(0, since, |line| line.contains("is an old copy"))?;
        if !removes {
            cluster.wait_for_exit(0)?;
        }
        cluster.start(2)?;
        cluster.wait_for(since, |line| line.node != 0 && line.text.contains("elected leader"))?;
        if removes {
            // Stop the copy, as its log advises. A client learns its address from the other nodes,
            // and may read from it if they are slow to respond.
            kill(&mut cluster, 0)?;
        }
        let value = client_of(&cluster, &[1, 2], TIMEOUT)?.get(b"key")?.value;
        ensure!(value.as_deref() == Some(b"real"), "{value:?}");
    }
    Ok(())
}
