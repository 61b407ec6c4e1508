//! Brings real nodes into the states of `src/verdict/table.rs`, checks that all their
//! reports agree, and follows the advice that they print.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kvstore::client::Revision;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::WarningKind::{self, Conflict, Corrupt, Full, LostDirectory};
use kvstore_testkit::mesh::{LinkConditions, Mesh};
use kvstore_testkit::setup::{
    CALM, PATIENT, bootstrapped, bootstrapped_with, client_of, eventually, kv, prepared, program,
    run, running, stop, with_options,
};
use rustix::process::Signal;

use crate::damaged_memory::{ALLOCATED, VALUE, flip_value};
use crate::http::page;
use crate::members::wait_until_durable;
use crate::quota::wait_for_quota;
use crate::second_cluster::start_with_join;
use crate::stale_directories::{copy, exchange, grown_with_old_first_node, kill, put_back};

/// The kinds of warnings that the states have, each with the metric that its alert reads.
const GAUGES: [(WarningKind, &str); 4] = [
    (Conflict, "kvstore_cluster_conflict"),
    (Corrupt, "kvstore_corruption_alarm"),
    (Full, "kvstore_quota_alarm"),
    (LostDirectory, "kvstore_data_directory_lost"),
];

/// The kind of a warning, and a part of its message.
type Expected<'a> = (WarningKind, &'a str);

/// Checks once that the probes, the status and the metrics of `node` agree with `readyz` and
/// `warning`. Returns the message of that warning.
fn compare_reports(
    cluster: &Cluster,
    node: usize,
    readyz: &str,
    warning: Option<Expected>,
) -> Result<String> {
    for (path, body) in [("/readyz", readyz), ("/livez", "ok")] {
        let (code, seen) = page(cluster.port(node), path)?;
        ensure!(seen == body && (code == 200) == (body == "ok"), "{path} is {code} {seen}");
    }
    let (_, metrics) = page(cluster.port(node), "/metrics")?;
    let warnings = kvstore_cli::warnings::of(&cluster.status(node)?);
    for (kind, gauge) in GAUGES {
        let is_expected = warning.is_some_and(|(expected, _)| expected == kind);
        let line = format!("\n{gauge} {}\n", u8::from(is_expected));
        ensure!(metrics.contains(&line), "the metrics lack {line:?}");
        ensure!(warnings.iter().any(|it| it.kind == kind) == is_expected, "{warnings:?}");
    }
    let Some((kind, text)) = warning else { return Ok(String::new()) };
    let found = warnings.iter().find(|it| it.kind == kind && it.message.contains(text));
    let message = &found.with_context(|| format!("no {text:?} in {warnings:?}"))?.message;
    let printed = kv(cluster, node, "status")?;
    ensure!(printed.text().contains(message), "{}", printed.text());
    Ok(message.clone())
}

/// Repeats [`compare_reports`] until it succeeds.
pub(crate) fn wait_for_reports(
    cluster: &Cluster,
    node: usize,
    readyz: &str,
    warning: Option<Expected>,
) -> Result<String> {
    let mut difference = String::new();
    eventually(&format!("the reports of node {}", node + 1), || {
        let result = compare_reports(cluster, node, readyz, warning);
        result.map_err(|error| difference = format!("{error:#}")).ok()
    })
    .context(difference)
}

/// Waits until all reports of `node` show a state, including its log after `since`. Returns the
/// state's text.
fn check_state(
    cluster: &mut Cluster,
    node: usize,
    since: Instant,
    readyz: &str,
    warning: Expected,
) -> Result<String> {
    let text = wait_for_reports(cluster, node, readyz, Some(warning))?;
    cluster.wait_for_line(node, since, |line| line.contains(&text))?;
    Ok(text)
}

/// Waits until all reports of `node` show that it has no cluster, and its status and its log after
/// `since` give a reason that contains `text`. Returns that reason.
pub(crate) fn check_without_cluster(
    cluster: &mut Cluster,
    node: usize,
    since: Instant,
    text: &str,
) -> Result<String> {
    cluster.wait_for_line(node, since, |line| line.contains(text))?;
    wait_for_reports(cluster, node, "not bootstrapped", None)?;
    ensure!(page(cluster.port(node), "/metrics")?.1.contains("\nkvstore_has_leader 0\n"));
    eventually(&format!("{text:?} in the status of node {}", node + 1), || {
        let reason = cluster.status(node).ok()?.cluster.err()?;
        let printed = kv(cluster, node, "status").ok()?;
        (reason.contains(text) && printed.status == 1 && printed.stderr.contains(&reason))
            .then_some(reason)
    })
}

/// Checks that all three nodes are healthy, have `value` under `key`, and accept a write.
pub(crate) fn check_serves(cluster: &Cluster, value: &str) -> Result<()> {
    for node in 0..3 {
        wait_for_reports(cluster, node, "ok", None)?;
        let read = kv(cluster, node, "get key")?;
        ensure!(read.text().trim_end() == value, "node {}: {read:?}", node + 1);
        succeed(cluster, node, "put other value")?;
    }
    Ok(())
}

fn succeed(cluster: &Cluster, node: usize, words: &str) -> Result<()> {
    let ended = kv(cluster, node, words)?;
    ensure!(ended.status == 0, "{words}: {ended:?}");
    Ok(())
}

/// Returns the part of `text` between `before` and the next `after`.
fn between<'a>(text: &'a str, before: &str, after: &str) -> Result<&'a str> {
    let part = text.split_once(before).and_then(|(_, rest)| rest.split_once(after));
    Ok(part.with_context(|| format!("no {before:?} and {after:?} in {text:?}"))?.0)
}

/// Returns a command that runs `kvstore` with the space-separated `words`.
fn kvstore(words: &str) -> Command {
    let mut command = Command::new(program());
    command.args(words.split(' ')).env("RUST_LOG", "info");
    command
}

/// Runs `kvstore restore` with `words`, and starts the node that it prints as node 1 of `cluster`.
fn restore_and_start(cluster: &mut Cluster, words: &str) -> Result<()> {
    let restored = run(kvstore(&format!("restore {words}")), b"")?;
    ensure!(restored.status == 0, "{restored:?}");
    cluster.start_as(0, kvstore(between(restored.text(), "\n    kvstore ", "\n")?))
}

/// Replaces a member of a [`CALM`] cluster by the steps in `advice`.
fn replace_as_advised(cluster: &mut Cluster, advice: &str) -> Result<()> {
    let id: usize = between(advice, "To replace node ", ", stop it")?.parse()?;
    let node = id - 1;
    kill(cluster, node)?;
    let mut replace = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    replace.args(between(advice, "run `kv_client ", "`")?.split(' '));
    replace.args(["--timeout-ms", "30000"]);
    let replaced = run(replace, b"")?;
    ensure!(replaced.status == 0, "{replaced:?}");

    ensure!(advice.ends_with("empty --data-dir, with --join and those endpoints in --peers"));
    fs::rename(cluster.data(node), cluster.directory().join("aside"))?;
    let (port, peers) = (cluster.port(node), between(advice, "--endpoints ", " ")?);
    let mut start = kvstore(&format!("--id {id} --port {port} --join --peers {peers} --data-dir"));
    start.arg(cluster.data(node)).args(CALM);
    cluster.start_as(node, start)
}

fn copy_of(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.data(node).with_extension("copy")
}

/// Copies the directory of a running node, as a snapshot of its virtual machine would.
fn snapshot(cluster: &Cluster, node: usize) -> Result<()> {
    stop(cluster, node)?;
    copy(&cluster.data(node), &copy_of(cluster, node))?;
    cluster.signal(node, Signal::CONT)
}

/// Returns a cluster whose nodes 2 and 3 were put back from copies, and have since written `new`.
/// Node 1 is down, and has the only copy of the value `lost`.
fn rolled_back_majority() -> Result<Cluster> {
    let (mut cluster, _) = running(3)?;
    cluster.client()?.put("key", "old")?;
    wait_until_durable(&cluster)?;
    (1..3).try_for_each(|node| kill(&mut cluster, node))?;
    for node in 1..3 {
        copy(&cluster.data(node), &copy_of(&cluster, node))?;
        cluster.start(node)?;
    }
    // With this many writes, the copies stay below the high-water marks that node 1 has for them.
    let client = cluster.client()?;
    for _ in 0..50 {
        client.put("key", "lost")?;
    }
    wait_until_durable(&cluster)?;
    // Without node 3, a write is acknowledged only once it is on the disk of node 1.
    kill(&mut cluster, 2)?;
    client.put("key", "lost")?;
    (0..2).try_for_each(|node| kill(&mut cluster, node))?;
    for node in 1..3 {
        exchange(&cluster, node, &copy_of(&cluster, node))?;
        cluster.start(node)?;
    }
    client_of(&cluster, &[1, 2], TIMEOUT)?.put("key", "new")?;
    Ok(cluster)
}

/// Promise: Old copies of a data directory.
#[test]
fn two_old_copies_keep_serving_and_the_displaced_node_restores_the_lost_writes() -> Result<()> {
    const IGNORE: Expected = (Conflict, "ignore each other");
    let mut cluster = rolled_back_majority()?;
    let since = Instant::now();
    // A node exits after three election timeouts, so a high timeout keeps the conflict open.
    let mut patient = cluster.command(0);
    patient.args(PATIENT);
    cluster.start_as(0, patient)?;
    check_state(&mut cluster, 0, since, "no leader", IGNORE)?;
    for node in 1..3 {
        check_state(&mut cluster, node, since, "ok", IGNORE)?;
    }
    for node in 1..3 {
        kill(&mut cluster, node)?;
        let restarted = Instant::now();
        cluster.start(node)?;
        check_state(&mut cluster, node, restarted, "ok", IGNORE)?;
    }

    kill(&mut cluster, 0)?;
    let ended = run(cluster.command(0), b"")?;
    ensure!(ended.status == 1 && ended.stderr.contains("may have the only copy"), "{ended:?}");
    let discards = |line: &str| line.contains("replace the member") || line.contains(" aside");
    let advice = cluster.lines_since(since, discards);
    ensure!(advice.is_empty() && !discards(&ended.stderr), "{advice:?} {ended:?}");

    let mut rescue = prepared(1)?;
    let words = between(&ended.stderr, "run `kvstore restore ", "`")?
        .replace("FREE_PORT", &rescue.port(0).to_string())
        .replace("NEW_DIR", &rescue.data(0).to_string_lossy());
    restore_and_start(&mut rescue, &words)?;
    ensure!(rescue.client()?.get("key")?.value == Some("lost".into()));
    for node in 1..3 {
        wait_for_reports(&cluster, node, "ok", None)?;
        ensure!(kv(&cluster, node, "get key")?.text() == "new\n");
    }
    Ok(())
}

/// Restores `source` as node 1 and adds two empty nodes, as `docs/run.md#restore` says. All nodes
/// must be stopped, and their directories gone.
fn rebuild_from(cluster: &mut Cluster, source: &Path) -> Result<()> {
    let (port, data) = (cluster.port(0), cluster.data(0));
    let words = format!("{} --id 1 --port {port} --data-dir {}", source.display(), data.display());
    restore_and_start(cluster, &words)?;
    for node in 1..3 {
        start_with_join(cluster, node)?;
        let words = format!("member add {} --address {} --wait", node + 1, cluster.endpoint(node));
        succeed(cluster, 0, &words)?;
    }
    Ok(())
}

/// The reason with which `/readyz` fails while old copies prevent an election.
const STRANDED: &str = "too many old copies";

/// Returns a stopped cluster whose directories are all old copies, and its last revision. Node 2 has
/// the newest copy. The latest directories are at [`copy_of`].
fn cluster_of_old_copies() -> Result<(Cluster, Revision)> {
    let mut cluster = bootstrapped(3)?;
    let client = cluster.client()?;
    wait_until_durable(&cluster)?;
    snapshot(&cluster, 2)?;
    for (node, value) in [(0, "older"), (1, "newest")] {
        // A leader learns how far each log has reached, and stores that with its next write. Without
        // node 3, that write is acknowledged only once it is on the leader's disk.
        succeed(&cluster, node, &format!("transfer {}", node + 1))?;
        client.put("key", "first")?;
        wait_until_durable(&cluster)?;
        stop(&cluster, 2)?;
        succeed(&cluster, node, &format!("put key {value}"))?;
        snapshot(&cluster, node)?;
        cluster.signal(2, Signal::CONT)?;
    }
    let last_revision = client.put("key", "on none of the copies")?.revision;
    for node in 0..3 {
        kill(&mut cluster, node)?;
        exchange(&cluster, node, &copy_of(&cluster, node))?;
    }
    Ok((cluster, last_revision))
}

#[test]
fn cluster_of_old_copies_serves_again_on_its_latest_directories() -> Result<()> {
    let (mut cluster, _) = cluster_of_old_copies()?;
    let since = Instant::now();
    (0..3).try_for_each(|node| cluster.start(node))?;
    for node in 0..3 {
        let warning = (Conflict, "Put the latest directories back");
        check_state(&mut cluster, node, since, STRANDED, warning)?;
    }
    for node in 0..3 {
        kill(&mut cluster, node)?;
        exchange(&cluster, node, &copy_of(&cluster, node))?;
    }
    (0..3).try_for_each(|node| cluster.start(node))?;
    check_serves(&cluster, "on none of the copies")
}

#[test]
fn cluster_of_old_copies_names_the_newest_directory_once_it_hears_every_node() -> Result<()> {
    let (mut cluster, last_revision) = cluster_of_old_copies()?;
    let since = Instant::now();
    for node in [0, 2] {
        cluster.start(node)?;
    }
    for node in [0, 2] {
        check_state(&mut cluster, node, since, STRANDED, (Conflict, "start node 2, which may"))?;
    }
    let premature = cluster.lines_since(since, |line| line.contains("stop all nodes"));
    ensure!(premature.is_empty(), "{premature:?}");

    cluster.start(1)?;
    let remedy = "stop all nodes, and restore the directory of node 2.";
    for node in 0..3 {
        check_state(&mut cluster, node, since, STRANDED, (Conflict, remedy))?;
    }
    let old = |cluster: &Cluster, node| cluster.data(node).with_extension("old");
    for node in 0..3 {
        kill(&mut cluster, node)?;
        fs::rename(cluster.data(node), old(&cluster, node))?;
    }
    let newest = old(&cluster, 1);
    rebuild_from(&mut cluster, &newest)?;
    ensure!(cluster.client()?.get("key")?.revision > last_revision);
    check_serves(&cluster, "newest")
}

#[test]
fn old_copy_reports_itself_and_is_replaced_by_its_advice() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    put_back(&mut cluster, 2)?;
    let since = Instant::now();
    cluster.start(2)?;
    let warning = (Conflict, "a member has seen it with more data");
    let advice = check_state(&mut cluster, 2, since, "data directory outdated", warning)?;
    for node in 0..2 {
        wait_for_reports(&cluster, node, "ok", None)?;
    }
    replace_as_advised(&mut cluster, &advice)?;
    check_serves(&cluster, "new")
}

#[test]
fn node_that_restarts_behind_a_dead_link_is_not_called_an_old_copy() -> Result<()> {
    let mesh = Mesh::new(3)?;
    let mut cluster =
        Cluster::new(program(), 3, |node, _| with_options(mesh.options(node), &CALM))?;
    mesh.connect(|node| cluster.endpoint(node))?;
    let began = Instant::now();
    // Only the debug log shows when node 2 compares the boot numbers.
    let mut verbose = cluster.command(1);
    verbose.env("RUST_LOG", "debug");
    cluster.start(0)?;
    cluster.start_as(1, verbose)?;
    cluster.start(2)?;
    let is_linked = |line: &str| line.contains("established a link to node 3");
    cluster.wait_for_line(1, began, is_linked)?;
    cluster.client()?.put("key", "value")?;
    wait_until_durable(&cluster)?;

    // The cut also holds back the end of the connection, so node 2 still has its link to the old
    // process when node 1 reports the new boot number.
    let set_link = |conditions: LinkConditions| {
        mesh.set(1, 2, conditions);
        mesh.set(2, 1, conditions);
    };
    set_link(LinkConditions::cut());
    kill(&mut cluster, 2)?;
    cluster.start(2)?;
    cluster.wait_for_line(1, began, |line| line.contains("node 3 reports boot"))?;
    let healed = Instant::now();
    set_link(LinkConditions::default());
    cluster.wait_for_line(1, healed, is_linked)?;
    check_serves(&cluster, "value")?;
    let accusations = cluster.lines_since(began, |line| line.contains("is an old copy"));
    ensure!(accusations.is_empty(), "{accusations:?}");
    Ok(())
}

#[test]
fn emptied_node_reports_itself_and_is_replaced_by_its_advice() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    cluster.client()?.put("key", "value")?;
    kill(&mut cluster, 2)?;
    fs::remove_dir_all(cluster.data(2))?;
    let since = Instant::now();
    cluster.start(2)?;
    let advice =
        check_without_cluster(&mut cluster, 2, since, "id 3 belongs to another data directory")?;
    replace_as_advised(&mut cluster, &advice)?;
    check_serves(&cluster, "value")
}

#[test]
fn superseded_only_voter_reports_itself_and_is_replaced_by_its_advice() -> Result<()> {
    let mut cluster = grown_with_old_first_node()?;
    let since = Instant::now();
    cluster.start(0)?;
    let warning = (Conflict, "has a later list of members");
    let advice = check_state(&mut cluster, 0, since, "data directory outdated", warning)?;
    client_of(&cluster, &[1, 2], TIMEOUT)?.put("key", "new")?;
    // The copy's log lists no other member, so the command has a placeholder for their address.
    let witness = between(&advice, " at ", " has a later list")?;
    replace_as_advised(&mut cluster, &advice.replace("HOST:PORT", witness))?;
    check_serves(&cluster, "new")
}

#[test]
fn node_that_lost_its_directory_serves_again_once_it_is_moved_back() -> Result<()> {
    let (mut cluster, leader) = running(3)?;
    cluster.client()?.put("key", "old")?;
    let (since, moved) = (Instant::now(), cluster.directory().join("moved"));
    fs::rename(cluster.data(leader), &moved)?;
    let warning = (LostDirectory, "Move them back");
    let advice = check_state(&mut cluster, leader, since, "data directory lost", warning)?;
    cluster.client()?.put("key", "new")?;
    fs::rename(moved, between(&advice, "its files in ", " were deleted")?)?;
    check_serves(&cluster, "new")
}

#[test]
fn quarantined_node_is_repaired_once_the_voter_that_was_down_is_started() -> Result<()> {
    let mut cluster = bootstrapped_with(3, &PATIENT)?;
    cluster.client()?.put("key", VALUE)?;
    cluster.wait_until_whole()?;
    // The repair needs a majority of intact nodes, so the quarantine lasts while node 2 is down.
    kill(&mut cluster, 1)?;
    let since = Instant::now();
    flip_value(&cluster, 2, ALLOCATED)?;
    cluster.wait_for_line(2, since, |line| line.contains("this node is quarantined"))?;
    for (node, readyz) in [(2, "quarantined"), (0, "ok")] {
        wait_for_reports(&cluster, node, readyz, Some((Corrupt, "node 3 has corrupt data")))?;
    }

    cluster.start(1)?;
    cluster.wait_for_line(2, since, |line| line.contains("this node is repaired"))?;
    check_serves(&cluster, VALUE)
}

/// A bit flips in an entry that node 2 has stored but not applied, so its wrong data matches its
/// digest. The cluster needs four voters: with three, storing the entry on node 2 would commit it.
#[test]
fn dispute_is_decided_once_the_voter_that_was_down_is_started() -> Result<()> {
    let mut cluster = bootstrapped_with(4, &PATIENT)?;
    wait_for_quota(&cluster)?;
    let client = client_of(&cluster, &[0], TIMEOUT)?;
    client.put("key", "old")?;
    kill(&mut cluster, 3)?;
    cluster.wait_until_whole()?;
    // A snapshot waits until the three nodes have agreed. Only such nodes dispute each other's data.
    (0..3).try_for_each(|node| succeed(&cluster, node, "snapshot"))?;

    // `flip_value` misses a copy that crosses a page boundary.
    let value = VALUE.repeat(2);
    let (since, last_index) = (Instant::now(), cluster.status(0)?.last_index);
    stop(&cluster, 2)?;
    thread::scope(|scope| -> Result<()> {
        let put = scope.spawn(|| client.put("key", value.clone()).map(drop));
        eventually("the entry on node 2", || {
            (cluster.status(1).ok()?.last_index > last_index).then_some(())
        })?;
        flip_value(&cluster, 1, 1)?;
        cluster.signal(2, Signal::CONT)?;
        Ok(put.join().expect("the put does not panic")?)
    })?;
    for node in 0..3 {
        cluster.wait_for_line(node, since, |line| line.contains("this node's data differs"))?;
        wait_for_reports(&cluster, node, "data differs", Some((Corrupt, "no majority confirms")))?;
    }

    cluster.start(3)?;
    cluster.wait_for_line(1, since, |line| line.contains("this node is repaired"))?;
    check_serves(&cluster, &value)
}
