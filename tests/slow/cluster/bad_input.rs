//! Tests for misconfigured nodes and nodes from outside the cluster. Each must get one line that
//! names the cause and the fix, and the rest of the cluster must be unaffected.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::{Cluster, Port, free_ports, list_of_others};
use kvstore_testkit::setup::{
    CALM, ProcessOutput, bootstrapped, kv, prepared, prepared_with, program, run, with_options,
};
use rustix::process::Signal;

use crate::members::wait_until_durable;

/// Runs `command`, and checks that it exits with `status` and prints exactly one line, which
/// contains all of `words`.
fn rejected(command: Command, status: i32, words: &[&str]) -> Result<ProcessOutput> {
    let ended = run(command, b"")?;
    ensure!(ended.status == status, "exit {status} was expected: {ended:?}");
    ensure!(ended.stderr.lines().count() == 1 && ended.stdout.is_empty(), "one line: {ended:?}");
    for word in words {
        ensure!(ended.stderr.contains(word), "{word:?} is not in {ended:?}");
    }
    Ok(ended)
}

fn with(cluster: &Cluster, node: usize, options: &[&str]) -> Command {
    let mut command = cluster.command(node);
    command.args(options);
    command
}

/// Returns the command for an extra node that `Cluster` does not manage.
fn another(id: &str, port: &Port, peers: &str, data: PathBuf) -> Command {
    let mut command = Command::new(program());
    command
        .args(["--id", id, "--port", &port.number().to_string(), "--peers", peers])
        .arg("--data-dir")
        .arg(data);
    command
}

fn all_ports(cluster: &Cluster) -> String {
    [0, 1, 2].map(|node| cluster.port(node).to_string()).join(",")
}

/// Checks that the leader and the term have not changed, and that a write succeeds.
fn check_unharmed(cluster: &Cluster) -> Result<()> {
    ensure!(
        cluster.wait_until_whole()? == 0 && cluster.status(1)?.term.0 == 1,
        "leadership has moved"
    );
    let put = kv(cluster, 1, "put unharmed yes")?;
    ensure!(put.status == 0, "{put:?}");
    Ok(())
}

#[test]
fn wrong_usage_is_one_line_and_exit_2() -> Result<()> {
    let cluster = prepared(3)?;
    for (options, words) in [
        (["--election-ms", "150-150"].as_slice(), ["MIN must be below MAX", "150-150"]),
        (&["--election-ms", "fast"], ["expected MIN-MAX", "fast"]),
        (&["--heartbeat-ms", "100"], ["must fit", "(150)"]),
        (&["--heartbeat-ms", "0"], ["must be at least 1", "--heartbeat-ms 0"]),
        (&["--host", "0.0.0.0"], ["--advertise", "0.0.0.0"]),
        (
            &["--host", "10.0.0.1"],
            ["--host 10.0.0.1 would let the whole network", "with --insecure"],
        ),
        (&["--advertise", "9001"], ["--advertise", "HOST:PORT"]),
        (&["--nonsense"], ["--nonsense", "--help"]),
    ] {
        rejected(with(&cluster, 0, options), 2, &words)?;
    }
    let data = cluster.data(0);
    let port = &free_ports(1)?[0];
    let number = port.number();
    let twice = format!("2=h:{number},2=g:{number}");
    for (id, peers, words) in [
        ("0", "9002", ["--id 0", "start at 1"]),
        ("one", "9002", ["--id", "one"]),
        ("1", "nine", ["--peers", "nine"]),
        ("1", "1=elsewhere:9002", ["this node's id", "elsewhere"]),
        ("1", &twice, ["--peers", "2=g"]),
    ] {
        rejected(another(id, port, peers, data.clone()), 2, &words)?;
    }
    for (options, expected) in [
        ("--peers 9002 9003", "'9003': separate the items with commas, as in --peers 9002,9003 ("),
        ("--peers=2=a:1 3=b:1", "as in --peers 2=a:1,3=b:1 ("),
        ("--peers 9002, 9003", "'9003': remove the space after the comma"),
        ("9002", "unexpected argument '9002' found ("),
        ("--join true", "unexpected argument 'true' found ("),
    ] {
        let mut command = Command::new(program());
        command.args(["--id", "1", "--port", "9001"]).args(options.split(' '));
        rejected(command, 2, &[expected])?;
    }
    let mut nothing = Command::new(program());
    nothing.args(["--id", "1"]);
    rejected(nothing, 2, &["--port"])?;
    ensure!(!data.exists(), "a wrong command line left a directory behind");
    Ok(())
}

/// Promise: Durability.
#[test]
fn directory_in_use_is_rejected_with_the_owners_pid() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let pid = cluster.pid(1)?.as_raw_nonzero().to_string();
    let port = &free_ports(1)?[0];
    let second = another("2", port, &all_ports(&cluster), cluster.data(1));
    rejected(second, 1, &[&pid, "in use", "--data-dir"])?;
    check_unharmed(&cluster)
}

#[test]
fn directory_of_another_node_is_rejected() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    cluster.signal(2, Signal::KILL)?;
    cluster.wait_for_exit(2)?;
    let port = &free_ports(1)?[0];
    let wrong = another("4", port, &all_ports(&cluster), cluster.data(2));
    rejected(wrong, 1, &["belongs to node 3", "not to node 4", "--data-dir"])?;
    cluster.start(2)?;
    check_unharmed(&cluster)
}

#[test]
fn node_does_not_start_on_a_port_in_use() -> Result<()> {
    let cluster = prepared(3)?;
    let _taken = TcpListener::bind(cluster.endpoint(0))?;
    let port = cluster.port(0).to_string();
    rejected(cluster.command(0), 1, &["port taken", &port, "--port"])?;
    ensure!(!cluster.data(0).exists(), "a start that failed left a directory behind");
    Ok(())
}

/// Without this check at startup, the node would run out of file descriptors later, while it is
/// serving.
#[test]
fn node_does_not_start_with_a_low_open_file_limit() -> Result<()> {
    let cluster = prepared(3)?;
    let own = cluster.command(0);
    let mut limited = Command::new("sh");
    limited
        .args(["-c", "ulimit -n 1023; exec \"$@\"", "sh"])
        .arg(own.get_program())
        .args(own.get_args());
    rejected(limited, 1, &["open files is 1023", "needs 1024", "ulimit -n"])?;
    ensure!(!cluster.data(0).exists(), "a start that failed left a directory behind");
    Ok(())
}

#[test]
fn node_does_not_start_with_a_low_file_size_limit() -> Result<()> {
    let cluster = prepared(1)?;
    let own = cluster.command(0);
    let mut limited = Command::new("sh");
    limited
        .args(["-c", "ulimit -f 64; exec \"$@\"", "sh"])
        .arg(own.get_program())
        .args(own.get_args());
    rejected(limited, 1, &["large.tmp", "File too large", "ulimit -f"])?;
    Ok(())
}

#[test]
fn node_waits_for_an_unresolvable_peer_and_logs_a_hint() -> Result<()> {
    let mut cluster = prepared(1)?;
    let port = &free_ports(1)?[0];
    let data = cluster.directory().join("new");
    // The name is too long to be valid, so the lookup fails without a DNS query, which could take
    // minutes.
    let nowhere = format!("{}.invalid:9002", "nowhere".repeat(10));
    let since = Instant::now();
    cluster.start_as(0, another("1", port, &nowhere, data))?;
    for words in [
        ["cannot resolve", "check the host name"],
        ["no cluster yet", "start the missing nodes, or correct the peer list"],
    ] {
        cluster.wait_for_line(0, since, |line| {
            line.contains(&nowhere) && words.iter().all(|word| line.contains(word))
        })?;
    }
    Ok(())
}

#[test]
fn data_directory_that_is_a_file_is_rejected() -> Result<()> {
    let cluster = prepared(1)?;
    fs::write(cluster.data(0), "no directory")?;
    let name = cluster.data(0).display().to_string();
    rejected(cluster.command(0), 1, &[&name, "--data-dir"])?;
    Ok(())
}

#[test]
fn peers_list_that_contradicts_the_log_is_logged_and_harmless() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    wait_until_durable(&cluster)?;
    cluster.signal(2, Signal::KILL)?;
    cluster.wait_for_exit(2)?;
    let peers = format!("9={}", cluster.endpoint(0));
    let port = cluster.port(2).to_string();
    let mut command = Command::new(program());
    command
        .args(["--id", "3", "--port", &port, "--peers", &peers])
        .arg("--data-dir")
        .arg(cluster.data(2));
    let since = Instant::now();
    cluster.start_as(2, command)?;
    cluster.wait_for_line(2, since, |line| {
        line.contains("the peer list names node 9")
            && line.contains("members of this cluster are 1, 2, 3")
    })?;
    check_unharmed(&cluster)
}

/// Promise: Damage detection.
#[test]
fn damaged_log_is_reported_with_file_and_offset_and_left_unchanged() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    for number in 0..20 {
        kv(&cluster, 0, &format!("put key{number} value-to-damage-{number}-"))?;
    }
    wait_until_durable(&cluster)?;
    cluster.signal(2, Signal::KILL)?;
    cluster.wait_for_exit(2)?;

    let (file, offset) =
        find(&cluster.data(2), b"value-to-damage-7-").context("the value in some file")?;
    let whole = fs::read(&file)?;
    let mut damaged = whole.clone();
    damaged[offset] ^= 1;
    fs::write(&file, &damaged)?;
    let name = file.display().to_string();
    rejected(
        cluster.command(2),
        1,
        &[&name, "damaged at offset", "must not start", "Keep the directory"],
    )?;
    ensure!(fs::read(&file)? == damaged, "the damaged file was changed");
    check_unharmed(&cluster)?;

    fs::write(&file, &whole)?;
    cluster.start(2)?;
    check_unharmed(&cluster)
}

fn find(directory: &PathBuf, wanted: &[u8]) -> Option<(PathBuf, usize)> {
    let files = fs::read_dir(directory).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    files
        .filter_map(|file| {
            let bytes = fs::read(&file).ok()?;
            let offset = bytes.windows(wanted.len()).position(|window| window == wanted)?;
            Some((file, offset))
        })
        .next()
}

/// Starts `intruder`, and checks that its log has the words `theirs`, that a member's log has the
/// words `ours`, and that the cluster is unaffected.
fn check_intruder(
    cluster: &mut Cluster,
    intruder: Command,
    theirs: &[&str],
    ours: &[&str],
) -> Result<()> {
    let since = Instant::now();
    // The intruder runs in the fourth slot, which the three members do not know about.
    cluster.start_as(3, intruder)?;
    let has = |line: &str, words: &[&str]| words.iter().all(|word| line.contains(word));
    cluster.wait_for_line(3, since, |line| has(line, theirs))?;
    cluster.wait_for(since, |line| line.node != 3 && has(&line.text, ours))?;
    cluster.signal(3, Signal::KILL)?;
    cluster.wait_for_exit(3)?;
    check_unharmed(cluster)
}

/// Bootstraps a cluster of three nodes, and leaves a fourth slot free for an intruder.
fn three_and_a_place() -> Result<Cluster> {
    let mut cluster = Cluster::new(program(), 4, |node, ports| {
        with_options(list_of_others(node, &ports[..3]), &CALM)
    })?;
    for node in 0..3 {
        cluster.start(node)?;
    }
    cluster.wait_until_whole()?;
    Ok(cluster)
}

#[test]
fn uninvited_node_is_rejected_and_both_sides_log_it() -> Result<()> {
    let mut cluster = three_and_a_place()?;
    let outsider = cluster.command(3);
    check_intruder(
        &mut cluster,
        outsider,
        &["rejected this node", "node 4 is not invited", "add it as a member"],
        &["rejected", "node 4"],
    )
}

#[test]
fn node_examples_of_the_help_have_separate_directories() -> Result<()> {
    let help = String::from_utf8(Command::new(program()).arg("--help").output()?.stdout)?;
    let examples = help.lines().filter(|line| line.trim_start().starts_with("kvstore --id 1"));
    let directories = examples.map(|line| line.split_once("--data-dir ").map(|(_, path)| path));
    // The second is the default directory, which the README's node 1 uses too.
    assert_eq!(Vec::from_iter(directories), [Some("data/single"), Some("data/node-1")]);
    Ok(())
}

#[test]
fn both_sides_mention_the_old_directory_of_a_single_node() -> Result<()> {
    let mut single = bootstrapped(1)?;
    single.client()?.put("key", "value")?;
    single.signal(0, Signal::TERM)?;
    single.wait_for_exit(0)?;
    let mut cluster = prepared(3)?;
    fs::rename(single.data(0), cluster.data(0))?;
    let since = Instant::now();
    (0..3).try_for_each(|node| cluster.start(node))?;
    for node in 0..3 {
        cluster.wait_for_line(node, since, |line| {
            line.contains("is not invited")
                && line.contains("node 1 has started on an old data directory, such as ./data")
        })?;
    }
    Ok(())
}

/// Promise: Protection from invalid connections.
#[test]
fn duplicate_id_is_rejected_and_both_sides_log_it() -> Result<()> {
    let mut cluster = three_and_a_place()?;
    let port = &free_ports(1)?[0];
    let double = another("2", port, &all_ports(&cluster), cluster.data(3));
    check_intruder(
        &mut cluster,
        double,
        &["rejected this node", "id 2", "a different id"],
        &["rejected", "id 2", "a different id"],
    )
}

/// Promise: A single history.
#[test]
fn emptied_directory_under_its_old_id_is_rejected() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    cluster.signal(2, Signal::KILL)?;
    cluster.wait_for_exit(2)?;
    let kept = cluster.directory().join("kept");
    fs::rename(cluster.data(2), &kept)?;
    let since = Instant::now();
    cluster.start(2)?;
    let others = [0, 1].map(|node| cluster.endpoint(node)).join(",");
    let command = format!("stop it, run `kv_client --endpoints {others} member replace 3`");
    cluster.wait_for_line(2, since, |line| {
        line.contains("rejected this node") && line.contains(&command)
    })?;
    cluster.wait_for(since, |line| {
        line.node != 2
            && line.text.contains("rejected")
            && line.text.contains("id 3 belongs to another")
    })?;
    cluster.signal(2, Signal::KILL)?;
    cluster.wait_for_exit(2)?;
    fs::remove_dir_all(cluster.data(2))?;
    fs::rename(&kept, cluster.data(2))?;
    cluster.start(2)?;
    check_unharmed(&cluster)
}

/// Promise: Protection from invalid connections.
#[test]
fn directory_of_another_cluster_is_rejected_and_both_sides_log_it() -> Result<()> {
    let mut cluster = three_and_a_place()?;
    let mut other = bootstrapped(3)?;
    wait_until_durable(&other)?;
    other.signal(2, Signal::KILL)?;
    other.wait_for_exit(2)?;
    let port = &free_ports(1)?[0];
    let foreign = another("3", port, &all_ports(&cluster), other.data(2));
    check_intruder(
        &mut cluster,
        foreign,
        &["in cluster", "correct the peer list or directory"],
        &["rejected", "in cluster"],
    )?;
    other.start(2)?;
    check_unharmed(&other)
}

#[test]
fn bootstrap_with_a_duplicate_id_is_logged_on_both_sides() -> Result<()> {
    let mut cluster = prepared(2)?;
    let port = cluster.port(1).to_string();
    let mut double = Command::new(program());
    double.args(["--id", "1", "--port", &port, "--peers", &cluster.port(0).to_string()]);
    double.arg("--data-dir").arg(cluster.data(1));
    let since = Instant::now();
    cluster.start(0)?;
    cluster.start_as(1, double)?;
    for node in [0, 1] {
        cluster.wait_for_line(node, since, |line| {
            line.contains("id 1 is already used by this node") && line.contains("a different id")
        })?;
    }
    Ok(())
}

#[test]
fn bootstrap_logs_the_missing_nodes_once_for_each_change() -> Result<()> {
    let mut cluster = prepared_with(3, &CALM)?;
    let since = Instant::now();
    let both = format!("no link yet to {}, {};", cluster.endpoint(1), cluster.endpoint(2));
    let last = format!("no link yet to {};", cluster.endpoint(2));
    cluster.start(0)?;
    cluster.wait_for_line(0, since, |line| line.contains(&both))?;
    // A node waits a second before its first line. Two lone nodes in turn therefore give the first
    // one the time to repeat itself.
    for _ in 0..2 {
        let mut lone = prepared_with(2, &CALM)?;
        lone.start(0)?;
        lone.wait_for_line(0, since, |line| line.contains("no cluster yet"))?;
    }
    let lines = cluster.lines_since(since, |line| line.contains("no cluster yet"));
    ensure!(lines.len() == 1, "{lines:?}");
    cluster.start(1)?;
    cluster.wait_for_line(0, since, |line| line.contains(&last))?;
    cluster.start(2)?;
    ensure!(cluster.wait_until_whole()? == 0);
    Ok(())
}
