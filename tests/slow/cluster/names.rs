//! Tests for nodes that address each other by host names, which may appear late, disappear or
//! change their address.
//!
//! Each cluster gets its own `/etc/hosts` in a mount namespace. The tests are skipped if no
//! namespace can be created.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{ChildGuard, ProcessOutput, bootstrapped, prepared, program, run};
use kvstore_testkit::skip;
use rustix::process::Signal;

/// The `/etc/hosts` file that a test's processes see.
struct Hosts {
    file: PathBuf,
    names: Vec<(String, String)>,
}

impl Hosts {
    /// Creates an empty hosts file. Skips the test if mount namespaces are not available.
    fn of(cluster: &Cluster) -> Result<Self> {
        let file = cluster.directory().join("hosts");
        fs::write(&file, "")?;
        let hosts = Self { file, names: Vec::new() };
        let seen = run(hosts.shown_to(&Command::new("true")), b"");
        if !seen.as_ref().is_ok_and(|ended| ended.status == 0) {
            skip(&format!("no mount namespace can be made here: {seen:?}"));
        }
        Ok(hosts)
    }

    /// Makes `name` resolve to `addresses`. An empty list removes the name.
    fn set(&mut self, name: &str, addresses: &[&str]) -> Result<()> {
        self.names.retain(|(known, _)| known != name);
        self.names.extend(addresses.iter().map(|address| (name.to_owned(), (*address).to_owned())));
        let lines = self.names.iter().map(|(name, address)| format!("{address} {name}\n"));
        // Overwrite the file in place, because the bind mount refers to its inode.
        Ok(fs::write(&self.file, lines.collect::<String>())?)
    }

    /// Wraps `command` so that its process sees this file as `/etc/hosts`.
    fn shown_to(&self, command: &Command) -> Command {
        let mut shown = Command::new("unshare");
        shown.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""]);
        shown.arg(&self.file).arg(command.get_program()).args(command.get_args());
        shown.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shown
    }

    fn start(&self, cluster: &mut Cluster, node: usize) -> Result<()> {
        cluster.start_as(node, self.shown_to(&cluster.command(node)))
    }

    /// Runs `kv_client` against `node`, addressed by its host name.
    fn ask(&self, cluster: &Cluster, node: usize, words: &str) -> Result<ProcessOutput> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        command.args(["--endpoints", &endpoint(node, cluster.port(node)), "--timeout-ms", "30000"]);
        command.args(words.split(' '));
        run(self.shown_to(&command), b"")
    }
}

fn endpoint(node: usize, port: u16) -> String {
    format!("db{}:{port}", node + 1)
}

/// Prepares three nodes that listen on their host names and share one `--peers` list.
fn named() -> Result<Cluster> {
    Cluster::new(program(), 3, |node, ports| {
        let list = ports.iter().enumerate().map(|(node, port)| endpoint(node, *port));
        let list = list.collect::<Vec<_>>().join(",");
        ["--insecure", "--host", &format!("db{}", node + 1), "--peers", &list]
            .map(str::to_owned)
            .to_vec()
    })
}

fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node).map(drop)
}

#[test]
fn names_that_come_go_and_move_are_found_without_a_restart_of_the_others() -> Result<()> {
    let mut cluster = named()?;
    let mut hosts = Hosts::of(&cluster)?;
    // The names become resolvable one after another.
    for node in 0..3 {
        hosts.set(&format!("db{}", node + 1), &[&format!("127.0.1.{}", node + 1)])?;
        hosts.start(&mut cluster, node)?;
    }
    let put = hosts.ask(&cluster, 0, "put key 1")?;
    ensure!(put.status == 0, "{put:?}");

    // Node 3 and its name disappear. Another node can still restart.
    kill(&mut cluster, 2)?;
    hosts.set("db3", &[])?;
    kill(&mut cluster, 0)?;
    hosts.start(&mut cluster, 0)?;
    let put = hosts.ask(&cluster, 0, "put key 2")?;
    ensure!(put.status == 0, "{put:?}");

    // Node 3 returns at a new address, and then the other nodes move one by one.
    for (node, address) in [(2, "127.0.2.3"), (0, "127.0.2.1"), (1, "127.0.2.2")] {
        if node != 2 {
            kill(&mut cluster, node)?;
        }
        hosts.set(&format!("db{}", node + 1), &[address])?;
        hosts.start(&mut cluster, node)?;
        let get = hosts.ask(&cluster, node, "get key")?;
        ensure!(get.status == 0 && get.text() == "2\n", "node {}: {get:?}", node + 1);
    }
    drop(cluster);
    Ok(())
}

#[test]
fn load_follows_a_node_to_its_new_address() -> Result<()> {
    let mut cluster = Cluster::new(program(), 1, |_, _| {
        ["--insecure", "--host", "db1"].map(str::to_owned).to_vec()
    })?;
    let mut hosts = Hosts::of(&cluster)?;
    hosts.set("db1", &["127.0.5.1"])?;
    hosts.start(&mut cluster, 0)?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args([
        "--endpoints",
        &endpoint(0, cluster.port(0)),
        "--timeout-ms",
        "30000",
        "bench",
        "--seconds",
        "3",
    ]);
    let mut load =
        ChildGuard(hosts.shown_to(&command).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?);
    // Read the description, the table header and the first progress line.
    let progress = BufReader::new(load.0.stderr.take().context("no stderr")?).lines();
    ensure!(progress.take(3).collect::<Result<Vec<_>, _>>()?.len() == 3);
    kill(&mut cluster, 0)?;
    hosts.set("db1", &["127.0.5.2"])?;
    hosts.start(&mut cluster, 0)?;
    ensure!(load.0.wait()?.success(), "some requests failed");
    drop(cluster);
    Ok(())
}

#[test]
fn node_at_any_address_of_its_name_is_found() -> Result<()> {
    let mut cluster = Cluster::new(program(), 2, |node, ports| match node {
        0 => ["--insecure", "--host", "db1", "--peers", &endpoint(1, ports[1])]
            .map(str::to_owned)
            .to_vec(),
        _ => {
            let own = endpoint(1, ports[1]);
            let list = endpoint(0, ports[0]);
            ["--host", "127.0.3.3", "--advertise", &own, "--peers", &list]
                .map(str::to_owned)
                .to_vec()
        }
    })?;
    let mut hosts = Hosts::of(&cluster)?;
    hosts.set("db1", &["127.0.3.1"])?;
    hosts.set("db2", &["127.0.3.2", "127.0.3.3", "127.0.3.4"])?;
    hosts.start(&mut cluster, 0)?;
    hosts.start(&mut cluster, 1)?;
    let put = hosts.ask(&cluster, 0, "put key value")?;
    ensure!(put.status == 0, "{put:?}");
    drop(cluster);
    Ok(())
}

#[test]
fn node_waits_for_its_listen_address_and_logs_it() -> Result<()> {
    let cluster = named()?;
    let mut hosts = Hosts::of(&cluster)?;
    let mut command = hosts.shown_to(&cluster.command(0));
    let mut node = ChildGuard(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?);
    let mut log = BufReader::new(node.0.stderr.take().context("no stderr")?).lines();
    let mut first_line_with = |words: &str| loop {
        let line = log.next().context("it has ended")??;
        if line.contains(words) {
            return anyhow::Ok(line);
        }
    };
    first_line_with("waiting: cannot resolve the listen address db1")?;
    // The name resolves before its address is assigned to this machine.
    hosts.set("db1", &["192.0.2.1"])?;
    first_line_with("waiting: cannot listen on db1")?;
    hosts.set("db1", &["127.0.4.1"])?;
    let mut said = String::new();
    BufReader::new(node.0.stdout.take().context("no stdout")?).read_line(&mut said)?;
    let port = cluster.port(0);
    ensure!(said.contains(&format!("listening on db1:{port} (127.0.4.1:{port})")), "{said}");
    Ok(())
}

#[test]
fn node_whose_name_is_on_loopback_says_that_its_peers_cannot_reach_it() -> Result<()> {
    let mut cluster = named()?;
    let mut hosts = Hosts::of(&cluster)?;
    hosts.set("db1", &["127.0.1.1"])?;
    hosts.set("db2", &["192.0.2.2"])?;
    // The namespace has only a loopback interface, so the dials to the peer leave no machine.
    let shown = hosts.shown_to(&cluster.command(0));
    let mut isolated = Command::new("unshare");
    isolated.args(["--net", "sh", "-c", "ip link set lo up && exec \"$@\"", "sh"]);
    isolated.arg(shown.get_program()).args(shown.get_args());
    let since = Instant::now();
    cluster.start_as(0, isolated)?;
    cluster.wait_for_line(0, since, |line| {
        line.contains("db1 is the loopback address 127.0.1.1") && line.contains("/etc/hosts")
    })?;
    Ok(())
}

#[test]
fn peer_listed_twice_is_logged_with_both_addresses() -> Result<()> {
    let mut cluster = Cluster::new(program(), 2, |node, ports| {
        let other = ports[1 - node];
        let list = if node == 0 { format!("localhost:{other},{other}") } else { other.to_string() };
        vec!["--peers".to_owned(), list]
    })?;
    let since = Instant::now();
    cluster.start(0)?;
    cluster.start(1)?;
    let both = format!("as localhost:{} and 127.0.0.1:{}", cluster.port(1), cluster.port(1));
    cluster.wait_for_line(0, since, |line| {
        line.contains("node 2 is in the peer list more than once") && line.contains(&both)
    })?;
    Ok(())
}

#[test]
fn peer_listed_with_a_wrong_id_is_logged_with_its_real_id() -> Result<()> {
    let mut cluster = Cluster::new(program(), 2, |node, ports| {
        let list = if node == 0 { format!("3={}", ports[1]) } else { ports[0].to_string() };
        vec!["--peers".to_owned(), list]
    })?;
    let since = Instant::now();
    cluster.start(0)?;
    cluster.start(1)?;
    let truth = format!(
        "no cluster yet: node 2 responds at 127.0.0.1:{}, but the peer list gives a different id",
        cluster.port(1)
    );
    cluster.wait_for_line(0, since, |line| line.contains(&truth))?;
    Ok(())
}

#[test]
fn cluster_of_one_that_is_given_peers_says_that_it_serves_alone() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    kill(&mut cluster, 0)?;
    let since = Instant::now();
    let port = cluster.port(0).to_string();
    let mut command = Command::new(program());
    command.args([
        "--id",
        "1",
        "--port",
        &port,
        "--peers",
        "localhost:1,localhost:2",
        "--data-dir",
    ]);
    command.arg(cluster.data(0));
    cluster.start_as(0, command)?;
    cluster.wait_for_line(0, since, |line| {
        line.contains("the peer list does not add members") && line.contains("add it as a member")
    })?;
    ensure!(cluster.wait_until_whole()? == 0);
    Ok(())
}

#[test]
fn node_that_is_in_no_cluster_says_in_its_status_what_it_waits_for() -> Result<()> {
    let mut cluster = prepared(3)?;
    cluster.start(0)?;
    let Err(waiting_for) = cluster.status(0)?.cluster else {
        anyhow::bail!("the node is in a cluster although it is alone")
    };
    ensure!(waiting_for.contains(&cluster.endpoint(1)), "{waiting_for}");
    cluster.start(1)?;
    cluster.start(2)?;
    cluster.wait_until_whole()?;
    kill(&mut cluster, 2)?;
    fs::remove_dir_all(cluster.data(2))?;
    cluster.start(2)?;
    kvstore_testkit::setup::eventually("a node that is kept out and says so", || {
        let waiting_for = cluster.status(2).ok()?.cluster.err()?;
        waiting_for
            .contains("rejected this node: id 3 belongs to another data directory")
            .then_some(())
    })
}

/// The peers look a name up only twice per second, so they find the new address late.
#[test]
fn emptied_first_node_at_a_new_address_does_not_bootstrap_beside_its_cluster() -> Result<()> {
    let mut cluster = Cluster::new(program(), 3, |node, ports| {
        let (host, first) = (format!("db{}", node + 1), endpoint(0, ports[0]));
        let join = if node == 0 { &[][..] } else { &["--join", "--peers", &first] };
        [&["--insecure", "--host", &host], join].concat().into_iter().map(str::to_owned).collect()
    })?;
    let mut hosts = Hosts::of(&cluster)?;
    for node in 0..3 {
        hosts.set(&format!("db{}", node + 1), &[&format!("127.0.5.{}", node + 1)])?;
        hosts.start(&mut cluster, node)?;
    }
    // The first node needs `--join` to grow. Its later starts lack the flag.
    ensure!(hosts.ask(&cluster, 0, "put key value")?.status == 0);
    kill(&mut cluster, 0)?;
    let joining = hosts.shown_to(cluster.command(0).arg("--join"));
    cluster.start_as(0, joining)?;
    for words in ["member add 2 --wait", "member add 3 --wait", "transfer 2"] {
        let ended = hosts.ask(&cluster, 0, words)?;
        ensure!(ended.status == 0, "{words}: {ended:?}");
    }
    for address in ["127.0.6.1", "127.0.7.1", "127.0.8.1"] {
        kill(&mut cluster, 0)?;
        fs::remove_dir_all(cluster.data(0))?;
        hosts.set("db1", &[address])?;
        let since = Instant::now();
        hosts.start(&mut cluster, 0)?;
        let is_outcome = |line: &str| line.contains("has dialled it") || line.contains("cluster=");
        let line = cluster.wait_for_line(0, since, is_outcome)?;
        ensure!(line.text.contains("has dialled it"), "{}", line.text);
    }
    Ok(())
}
