//! Tests clusters in which one member has a wrong MTU or a slow link. etcd is the control, without
//! the priorities that it lacks. Member 0 leads first, and member 2 has the defect.

use std::fs::{self, File};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore_testkit::network_lab::{NetworkLab, address};
use kvstore_testkit::setup::eventually;
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{KV_ETCD, Member, READY, output_of};

struct Site {
    members: Vec<Member>,
    lab: NetworkLab,
    is_etcd: bool,
}

fn url(node: usize, port: u16) -> String {
    format!("http://{}:{port}", address(node))
}

impl Site {
    fn start(program: &str) -> Result<Self> {
        kvstore_testkit::require_etcd();
        let Some(lab) = NetworkLab::build(3) else {
            kvstore_testkit::skip("no network namespaces can be made here");
        };
        let list = [0, 1, 2].map(|node| format!("m{node}={}", url(node, 2380))).join(",");
        let mut members = Vec::new();
        for node in 0..3 {
            let mut member = Member::new(&format!("m{node}"))?;
            let (client, peer) = (url(node, 2379), url(node, 2380));
            let mut command = lab.command(node, program);
            command.args(member.command().get_args()).args(["--initial-cluster", &list]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            member.spawn_command(&mut command)?;
            members.push(member);
        }
        members.iter().try_for_each(|member| member.wait_for_log(READY).map(drop))?;
        let site = Self { members, lab, is_etcd: program != KV_ETCD };
        // A manual transfer ends with the next change of a priority.
        site.make_leader(0)?;
        Ok(site)
    }

    /// Runs etcdctl on the machine of `node`, with `input_bytes` as its standard input.
    fn etcdctl(&self, node: usize, words: &str, input_bytes: usize) -> Result<String> {
        let input = self.members[node].directory.path().join("input");
        fs::write(&input, "x".repeat(input_bytes))?;
        let mut command = self.lab.command(node, "etcdctl");
        command.args(["--endpoints", &url(node, 2379)]).args(words.split(' '));
        output_of(command.stdin(File::open(input)?))
    }

    /// Puts a value of `bytes` through `node`, and retries like an application.
    fn put(&self, node: usize, bytes: usize) -> Result<()> {
        eventually("a put", || self.etcdctl(node, "put key", bytes).ok().map(drop))
    }

    /// Returns the id of `node`, and whether it leads.
    fn status(&self, node: usize) -> Option<(u64, bool)> {
        let json: Value = self.etcdctl(node, "endpoint status -w json", 0).ok()?.parse().ok()?;
        let id = json[0]["Status"]["header"]["member_id"].as_u64()?;
        Some((id, json[0]["Status"]["leader"] == id))
    }

    fn leader(&self) -> Result<usize> {
        eventually("a leader", || (0..3).find(|node| self.status(*node).is_some_and(|it| it.1)))
    }

    fn make_leader(&self, node: usize) -> Result<()> {
        eventually("a transfer", || {
            let (id, is_leader) = self.status(node)?;
            if !is_leader {
                _ = self.etcdctl(self.leader().ok()?, &format!("move-leader {id:x}"), 0);
            }
            is_leader.then_some(())
        })
    }

    /// Gives member 2 the highest priority.
    fn prefer_the_last(&self) -> Result<()> {
        let mut command =
            self.lab.command(0, &kvstore_testkit::binary("kv_client").to_string_lossy());
        command.args(["--endpoints", &url(0, 2379), "member", "priority", "m2", "2"]);
        if self.is_etcd { Ok(()) } else { output_of(&mut command).map(drop) }
    }

    /// Waits until a member logs `text`, unless the members are etcd's.
    fn wait_for_log(&self, text: &str) -> Result<()> {
        let has_text = |member: &Member| member.log().contains(text);
        eventually(text, || (self.is_etcd || self.members.iter().any(has_text)).then_some(()))
    }
}

fn check_that_a_wrong_mtu_outweighs_a_priority(program: &str) -> Result<()> {
    let site = Site::start(program)?;
    ensure!(site.lab.limit_packets(2, 1_400));
    site.prefer_the_last()?;
    site.wait_for_log("its links drop large messages")?;
    site.put(1, 3_000)?;
    assert_ne!(site.leader()?, 2);
    Ok(())
}

/// Each link has 2 Mbit/s and a queue of 500 ms, and a follower freezes twice.
fn check_that_slow_links_are_left_alone(program: &str) -> Result<()> {
    const FREEZE: Duration = Duration::from_millis(1_300);
    /// The nodes probe their links for up to 5 s after a freeze.
    const AFTER_FREEZE: Duration = Duration::from_secs(7);
    /// The value that was written earlier, in bytes. Probes of that size used to block the links.
    const LARGE_VALUE: usize = 300_000;
    /// A follower's other traffic stays well below this, in bytes per second.
    const USUAL_RATE: usize = 30_000;
    let site = Site::start(program)?;
    site.put(0, LARGE_VALUE)?;
    (0..3).try_for_each(|node| site.etcdctl(node, "get key --keys-only", 0).map(drop))?;
    ensure!((0..3).all(|node| site.lab.limit_uplink(node, 2)));
    // A follower sends no entries, so its traffic shows the size of the probes and their echoes.
    let sent_by_follower = || -> Result<usize> {
        let mut command = site.lab.command(2, "cat");
        Ok(output_of(command.arg("/sys/class/net/cable/statistics/tx_bytes"))?.trim().parse()?)
    };
    let (began, before) = (Instant::now(), sent_by_follower()?);
    for _ in 0..2 {
        site.members[1].signal(Signal::STOP)?;
        thread::sleep(FREEZE);
        site.members[1].signal(Signal::CONT)?;
        let thawed = Instant::now();
        while thawed.elapsed() < AFTER_FREEZE {
            site.put(0, 10)?;
            thread::sleep(Duration::from_millis(200));
        }
    }
    let sent = sent_by_follower()? - before;
    let usual = USUAL_RATE * began.elapsed().as_secs() as usize;
    ensure!(sent < usual + LARGE_VALUE, "the other follower has sent {sent} bytes");
    let has_warned = |member: &Member| member.log().contains("its links");
    ensure!(!site.members.iter().any(has_warned), "a member has blamed its links");
    Ok(())
}

fn check_that_writes_continue_after_a_transfer_to_a_lagging_member(program: &str) -> Result<()> {
    let site = Site::start(program)?;
    let (id, _) = eventually("a status", || site.status(2))?;
    // The member needs over a minute to catch up.
    ensure!(site.lab.limit_downlink(2, 1));
    (0..10).try_for_each(|_| site.put(0, 1_000_000))?;
    // etcdctl repeats a request that has failed, and each attempt could pause the writes again.
    let error = site.etcdctl(0, &format!("move-leader {id:x}"), 0).unwrap_err().to_string();
    ensure!(site.is_etcd || error.contains("has not caught up since the last attempt"), "{error}");
    site.put(0, 1)
}

#[test]
fn writes_continue_after_a_transfer_to_a_lagging_member() -> Result<()> {
    check_that_writes_continue_after_a_transfer_to_a_lagging_member(KV_ETCD)
}

#[test]
fn writes_continue_after_a_transfer_to_a_lagging_etcd() -> Result<()> {
    check_that_writes_continue_after_a_transfer_to_a_lagging_member("etcd")
}

#[test]
fn preferred_member_with_a_wrong_mtu_does_not_take_over() -> Result<()> {
    check_that_a_wrong_mtu_outweighs_a_priority(KV_ETCD)
}

#[test]
fn etcd_serves_beside_a_member_with_a_wrong_mtu() -> Result<()> {
    check_that_a_wrong_mtu_outweighs_a_priority("etcd")
}

#[test]
fn freezes_of_a_follower_do_not_fill_slow_links() -> Result<()> {
    check_that_slow_links_are_left_alone(KV_ETCD)
}

#[test]
fn freezes_of_an_etcd_follower_do_not_fill_slow_links() -> Result<()> {
    check_that_slow_links_are_left_alone("etcd")
}

#[test]
fn preferred_leader_whose_mtu_becomes_wrong_is_replaced() -> Result<()> {
    let site = Site::start(KV_ETCD)?;
    site.prefer_the_last()?;
    eventually("the takeover", || site.status(2)?.1.then_some(()))?;
    ensure!(site.lab.limit_packets(2, 1_400));
    site.put(1, 3_000)?;
    assert_ne!(site.leader()?, 2);
    Ok(())
}
