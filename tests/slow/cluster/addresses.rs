//! Tests for nodes that change their address, take over another node's address, or advertise a
//! wrong one.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{
    bootstrapped, bootstrapped_with, eventually, kv, prepared_with, program, voters,
};
use rustix::process::Signal;
use socket2::{Domain, Socket, Type};

/// Short election timeouts, so that failover is quick even when no refused redial suggests that
/// the leader is dead.
const SOON: [&str; 4] = ["--heartbeat-ms", "100", "--election-ms", "1000-2000"];

fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node).map(drop)
}

/// Returns the command that starts `node` on the port with index `place`. Its `--peers` lists the
/// first `places` ports with their original ids. A new node gets the list without ids, so that its
/// own port is not listed under another id.
fn at_place(cluster: &Cluster, node: usize, place: usize, places: usize) -> Command {
    let mut command = Command::new(program());
    command.args([
        "--id",
        &(node + 1).to_string(),
        "--port",
        &cluster.port(place).to_string(),
        "--peers",
    ]);
    let id = |place| if node < places { format!("{}=", place + 1) } else { String::new() };
    let list: Vec<String> =
        (0..places).map(|place| id(place) + &cluster.port(place).to_string()).collect();
    command
        .arg(list.join(","))
        .args(SOON)
        .arg("--data-dir")
        .arg(cluster.data(node))
        .env("RUST_LOG", "info");
    command
}

fn change(cluster: &Cluster, place: usize, words: &str) -> Result<()> {
    let done = kv(cluster, place, &format!("member {words}"))?;
    ensure!(done.status == 0, "member {words}: {done:?}");
    Ok(())
}

/// Waits until `member list` shows each `(node, port index)` pair in `places`.
fn wait_until_listed(cluster: &Cluster, ask: usize, places: &[(usize, usize)]) -> Result<()> {
    eventually("a list with the new addresses", || {
        let list =
            kv(cluster, ask, "--json member list").ok().filter(|list| list.status == 0)?.json();
        let is_listed = |(node, place): &(usize, usize)| {
            let mut members = list["members"].as_array()?.iter();
            members.find(|member| {
                member["id"] == node + 1 && member["addr"] == cluster.endpoint(*place)
            })
        };
        places.iter().all(|at| is_listed(at).is_some()).then_some(())
    })
}

/// Promise: Availability.
#[test]
fn nodes_that_come_back_with_their_addresses_rotated_find_each_other() -> Result<()> {
    let mut cluster = bootstrapped_with(3, &SOON)?;
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    for shift in [1, 2] {
        for node in 0..3 {
            kill(&mut cluster, node)?;
        }
        for node in 0..3 {
            let command = at_place(&cluster, node, (node + shift) % 3, 3);
            cluster.start_as(node, command)?;
        }
        cluster.wait_until_whole()?;
        let got = kv(&cluster, 0, "get key")?;
        ensure!(got.text() == "value\n", "{got:?}");
        wait_until_listed(&cluster, 0, &[0, 1, 2].map(|node| (node, (node + shift) % 3)))?;
    }
    Ok(())
}

#[test]
fn nodes_that_switch_to_host_names_are_listed_by_name() -> Result<()> {
    let mut cluster = bootstrapped_with(3, &SOON)?;
    let names = [0, 1, 2].map(|node| format!("localhost:{}", cluster.port(node)));
    for node in 0..3 {
        kill(&mut cluster, node)?;
    }
    for node in 0..3 {
        let mut command = Command::new(program());
        command.args(["--id", &(node + 1).to_string(), "--port", &cluster.port(node).to_string()]);
        command.args(["--advertise", &names[node], "--peers", &names.join(",")]);
        command.args(SOON).arg("--data-dir").arg(cluster.data(node));
        cluster.start_as(node, command)?;
    }
    eventually("a list with the names", || {
        let list =
            kv(&cluster, 0, "--json member list").ok().filter(|list| list.status == 0)?.json();
        (0..3).all(|node| list["members"][node]["addr"] == names[node]).then_some(())
    })
}

#[test]
fn two_nodes_that_swap_their_addresses_are_found_by_the_one_that_stays() -> Result<()> {
    let mut cluster = bootstrapped_with(3, &SOON)?;
    for node in [0, 1] {
        kill(&mut cluster, node)?;
    }
    for (node, place) in [(0, 1), (1, 0)] {
        let command = at_place(&cluster, node, place, 3);
        cluster.start_as(node, command)?;
    }
    cluster.wait_until_whole()?;
    wait_until_listed(&cluster, 2, &[(0, 1), (1, 0), (2, 2)])
}

#[test]
fn address_of_a_dead_member_is_free_for_its_successor() -> Result<()> {
    let mut cluster = prepared_with(4, &SOON)?;
    for node in 0..3 {
        let command = at_place(&cluster, node, node, 3);
        cluster.start_as(node, command)?;
    }
    cluster.wait_until_whole()?;
    kill(&mut cluster, 2)?;
    change(&cluster, 0, "replace 3 4")?;
    let command = at_place(&cluster, 3, 2, 3);
    cluster.start_as(3, command)?;
    change(&cluster, 0, "replace 3 4 --wait")?;
    ensure!(voters(&cluster, 0)? == [1, 2, 4]);
    wait_until_listed(&cluster, 0, &[(3, 2)])
}

#[test]
fn new_node_advertising_a_members_address_logs_it_and_breaks_no_link() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    kill(&mut cluster, 0)?;
    fs::remove_dir_all(cluster.data(0))?;
    change(&cluster, 1, "replace 1")?;
    let since = Instant::now();
    let mut wrong = cluster.command(0);
    wrong.args(["--advertise", &cluster.endpoint(2)]);
    cluster.start_as(0, wrong)?;
    let reported = format!("both advertise {}", cluster.endpoint(2));
    cluster.wait_for_line(0, since, |line| {
        line.contains(&reported) && line.contains("advertised address")
    })?;
    // Restart node 3, so that the other two members have to reconnect.
    kill(&mut cluster, 2)?;
    cluster.start(2)?;
    let put = kv(&cluster, 1, "put key value")?;
    ensure!(put.status == 0, "{put:?}");
    kill(&mut cluster, 0)?;
    cluster.start(0)?;
    eventually("its vote", || voters(&cluster, 1).ok().filter(|voters| *voters == [1, 2, 3]))?;
    wait_until_listed(&cluster, 1, &[(0, 0), (1, 1), (2, 2)])
}

/// Makes connection attempts to `address` hang, as if the machine were gone, by filling a
/// listener's accept queue. This lasts until the returned sockets are dropped.
fn silenced(address: &str) -> Result<Vec<Socket>> {
    let address = address.parse::<SocketAddr>()?.into();
    let socket = || Socket::new(Domain::IPV4, Type::STREAM, None);
    let listener = socket()?;
    listener.set_reuse_address(true)?;
    listener.bind(&address)?;
    listener.listen(0)?;
    let mut sockets = vec![listener];
    for _ in 0..8 {
        let dialler = socket()?;
        dialler.set_nonblocking(true)?;
        let _ = dialler.connect(&address);
        sockets.push(dialler);
    }
    Ok(sockets)
}

#[test]
fn node_that_was_away_while_the_leader_moved_learns_its_address_from_another_member() -> Result<()>
{
    let mut cluster = prepared_with(4, &SOON)?;
    for node in 0..3 {
        let command = at_place(&cluster, node, node, 3);
        cluster.start_as(node, command)?;
    }
    cluster.wait_until_whole()?;
    for node in [0, 1] {
        kill(&mut cluster, node)?;
    }
    let command = at_place(&cluster, 1, 3, 3);
    cluster.start_as(1, command)?;
    wait_until_listed(&cluster, 2, &[(1, 3)])?;
    ensure!(kv(&cluster, 2, "transfer 2")?.status == 0);
    let _unresponsive = silenced(&cluster.endpoint(1))?;
    let since = Instant::now();
    let command = at_place(&cluster, 0, 0, 3);
    cluster.start_as(0, command)?;
    cluster.wait_for_line(0, since, |line| line.contains("new leader id=2"))?;
    Ok(())
}

#[test]
fn status_shows_the_command_for_the_last_node_of_a_cluster_that_has_moved() -> Result<()> {
    let mut cluster = prepared_with(6, &SOON)?;
    for node in 0..3 {
        let command = at_place(&cluster, node, node, 3);
        cluster.start_as(node, command)?;
    }
    eventually("three voters", || (voters(&cluster, 0).ok()?.len() == 3).then_some(()))?;
    // The write commits after the members' keys have been recorded.
    ensure!(kv(&cluster, 2, "put key value")?.status == 0);
    (0..3).try_for_each(|node| kill(&mut cluster, node))?;
    let _old = (0..3).map(|node| silenced(&cluster.endpoint(node))).collect::<Result<Vec<_>>>()?;
    let peers = [1, 2, 3].map(|id| format!("{id}={}", cluster.port(id + 2))).join(",");
    let start_moved = |cluster: &mut Cluster, node: usize| {
        let mut command = Command::new(program());
        command.args([
            "--id",
            &(node + 1).to_string(),
            "--port",
            &cluster.port(node + 3).to_string(),
        ]);
        command.args(["--peers", &peers]).args(SOON).arg("--data-dir").arg(cluster.data(node));
        cluster.start_as(node, command)
    };
    start_moved(&mut cluster, 0)?;
    start_moved(&mut cluster, 1)?;
    wait_until_listed(&cluster, 3, &[(0, 3), (1, 4)])?;
    start_moved(&mut cluster, 2)?;
    let words = format!("move 3 {}", cluster.endpoint(5));
    eventually("the command", || {
        kv(&cluster, 3, "status").ok()?.text().contains(&format!("member {words}")).then_some(())
    })?;
    change(&cluster, 3, &words)?;
    ensure!(kv(&cluster, 5, "get key")?.text() == "value\n");
    Ok(())
}
