//! Tests with real delay, loss and outages between two network namespaces. etcd is the control, and
//! all programs have their default timeouts.

use std::fs::{self, File};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvstore_testkit::network_lab::{NetworkLab, address};
use kvstore_testkit::setup::{ChildGuard, eventually};
use serde_json::Value;

use crate::harness::{KV_ETCD, Member, READY, output_of};

/// The two machines of the lab.
const NEAR: usize = 0;
const FAR: usize = 1;
/// A put at the first member, with etcdctl's default timeout of 5 s.
const QUICK_PUT: &str = "etcdctl --endpoints 10.77.0.1:2379 put key value";

/// Two machines with a wire between them, and the program that their members run.
struct Site {
    program: &'static str,
    lab: NetworkLab,
}

impl Site {
    /// Creates a network without delay for members that run `program`, or skips the test.
    fn new(program: &'static str) -> Self {
        kvstore_testkit::require_etcd();
        kvstore_testkit::require_program("python3");
        kvstore_testkit::require_program("curl");
        let Some(lab) = NetworkLab::wired() else {
            kvstore_testkit::skip("no network namespace with a tun device can be made here");
        };
        Self { program, lab }
    }

    fn shell(&self, machine: usize, script: &str) -> Result<String> {
        output_of(self.lab.command(machine, "sh").args(["-ec", script]))
    }

    /// Starts a new cluster with one member on each of `machines`. Member `i` has the client port
    /// 2379 + 10 `i`, and the next one for its peers.
    fn start(&self, machines: &[usize]) -> Result<Vec<Member>> {
        let url = |index: usize, port| {
            format!("http://{}:{}", address(machines[index]), port + 10 * index)
        };
        let list = Vec::from_iter(
            (0..machines.len()).map(|index| format!("m{index}={}", url(index, 2380))),
        );
        let mut members = Vec::new();
        for (index, machine) in machines.iter().enumerate() {
            let mut member = Member::new(&format!("m{index}"))?;
            member.program = self.program.into();
            let (client, peer) = (url(index, 2379), url(index, 2380));
            member.add_options(&[
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ]);
            member.add_options(&[
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peer,
            ]);
            member.add_options(&["--initial-cluster", &list.join(",")]);
            self.spawn(*machine, &mut member)?;
            members.push(member);
        }
        members.iter().try_for_each(|member| member.wait_for_log(READY).map(drop))?;
        Ok(members)
    }

    fn spawn(&self, machine: usize, member: &mut Member) -> Result<()> {
        let mut command = self.lab.command(machine, self.program);
        command.args(member.command().get_args());
        member.spawn_command(&mut command)
    }

    /// Returns the command line of the program's own client for the member at `endpoint`, followed
    /// by its words for a status.
    fn client(&self, endpoint: &str) -> (String, &'static str) {
        if self.program == KV_ETCD {
            (
                format!(
                    "{} --endpoints {endpoint}",
                    kvstore_testkit::binary("kv_client").display()
                ),
                "status",
            )
        } else {
            (etcdctl(endpoint), "endpoint status")
        }
    }

    /// Returns the status of the member at `endpoint`, which is on `machine`.
    fn status(&self, machine: usize, endpoint: &str) -> Result<Value> {
        let json =
            self.shell(machine, &format!("{} endpoint status -w json", etcdctl(endpoint)))?;
        Ok(json.parse::<Value>()?[0]["Status"].take())
    }
}

fn etcdctl(endpoint: &str) -> String {
    format!("etcdctl --dial-timeout=60s --command-timeout=60s --endpoints {endpoint}")
}

/// The watch has no keep-alives, so it would never learn that the member had closed its connection.
/// etcdctl cannot show that, because Go turns on TCP's keep-alives.
fn check_that_a_watch_outlasts_an_outage(program: &'static str) -> Result<()> {
    const OUTAGE_MS: u32 = 20_000;
    let site = Site::new(program);
    let members = site.start(&[NEAR])?;
    let events = members[0].directory.path().join("events");
    let mut watch = site.lab.command(FAR, "curl");
    watch.args(["-sN", "--no-keepalive", "--noproxy", "*", "10.77.0.1:2379/v3/watch"]);
    watch.args(["-d", r#"{"create_request": {"key": "a2V5", "start_revision": 1}}"#]);
    let _watch = ChildGuard(watch.stdout(File::create(&events)?).spawn()?);
    let put_and_wait = |version: u32| {
        site.shell(NEAR, &format!("{} put key value", etcdctl("10.77.0.1:2379")))?;
        let event = format!(r#""version":"{version}""#);
        eventually(&event, || fs::read_to_string(&events).ok()?.contains(&event).then_some(()))
    };
    put_and_wait(1)?;
    eventually("an idle connection", || {
        site.shell(NEAR, "ss -Hto dst 10.77.0.2 | grep timer:.keepalive").ok()
    })?;
    site.lab.set_wire(0, 1_000, OUTAGE_MS)?;
    thread::sleep(Duration::from_millis(OUTAGE_MS.into()));
    put_and_wait(2)
}

fn check_that_a_distant_member_takes_part(program: &'static str) -> Result<()> {
    let site = Site::new(program);
    site.lab.set_wire(400, 1_000, 0)?;
    let mut members = site.start(&[NEAR, NEAR, FAR])?;
    site.shell(FAR, &format!("{} put key value", etcdctl("10.77.0.2:2399")))?;
    // Now every write needs the distant member. A write can fail during the election.
    members[1].kill()?;
    eventually("a put with the distant member's vote", || site.shell(NEAR, QUICK_PUT).ok())
        .map(drop)
}

fn check_that_a_distant_client_is_served(program: &'static str) -> Result<()> {
    let site = Site::new(program);
    let _members = site.start(&[NEAR])?;
    let (client, status) = site.client("10.77.0.1:2379");
    for (round_trip_ms, words) in [(600, status), (1_100, "put key value"), (1_100, status)] {
        site.lab.set_wire(round_trip_ms, 1_000, 0)?;
        site.shell(FAR, &format!("{client} {words}"))?;
    }
    Ok(())
}

/// The name server does not respond, so each lookup takes 2 s and then uses the hosts file.
fn check_that_a_slow_name_is_resolved(program: &'static str) -> Result<()> {
    let site = Site::new(program);
    let members = site.start(&[NEAR])?;
    let mut script = String::new();
    for (name, text) in [
        ("resolv.conf", "nameserver 10.77.0.9\noptions timeout:2 attempts:1\n"),
        ("nsswitch.conf", "hosts: dns files\n"),
        ("hosts", "10.77.0.1 member.test\n"),
    ] {
        let file = members[0].directory.path().join(name);
        fs::write(&file, text)?;
        script.extend(["mount --bind ", &file.to_string_lossy(), " /etc/", name, "; "]);
    }
    let (client, status) = site.client("member.test:2379");
    site.shell(
        FAR,
        &format!("unshare --mount sh -ec '{script}{client} {status}; {client} put k v'"),
    )
    .map(drop)
}

/// The link drops what exceeds its queue, and everything for 250 ms during each put.
fn check_that_loss_causes_no_election(program: &'static str) -> Result<()> {
    let site = Site::new(program);
    let mut members = site.start(&[NEAR, NEAR, FAR])?;
    members[1].terminate()?;
    eventually("a leader of the other two", || site.shell(NEAR, QUICK_PUT).ok())?;
    let before = site.status(NEAR, "10.77.0.1:2379")?;
    let leads = before["leader"] == before["header"]["member_id"];
    let (machine, endpoint) =
        if leads { (NEAR, "10.77.0.1:2379") } else { (FAR, "10.77.0.2:2399") };
    let put = format!("head -c 1000000 /dev/zero | tr '\\0' x | {} put large", etcdctl(endpoint));
    site.lab.set_wire(0, 5, 0)?;
    for _ in 0..2 {
        thread::scope(|scope| {
            let put = scope.spawn(|| site.shell(machine, &put));
            // The value takes 1.6 s to cross the link.
            thread::sleep(Duration::from_millis(700));
            site.lab.set_wire(0, 5, 250)?;
            put.join().expect("the put does not panic")
        })?;
    }
    let (first, last) = (&before["raftTerm"], &site.status(machine, endpoint)?["raftTerm"]);
    ensure!(first.is_u64() && last == first, "the term has gone from {first} to {last}");
    Ok(())
}

/// Restarts the third member of a new cluster behind a firewall that drops all packets for its peer
/// port.
fn with_member_that_only_dials_out(site: &Site) -> Result<Vec<Member>> {
    let mut members = site.start(&[NEAR, NEAR, FAR])?;
    members[2].terminate()?;
    site.shell(FAR, "ip rule add ipproto tcp sport 2400 blackhole")?;
    site.spawn(FAR, &mut members[2])?;
    Ok(members)
}

#[test]
fn status_and_metrics_name_the_port_of_a_member_that_only_dials_out() -> Result<()> {
    let site = Site::new(KV_ETCD);
    let _members = with_member_that_only_dials_out(&site)?;
    let (client, status) = site.client("10.77.0.1:2379");
    let warning = format!("{client} {status} | grep 'WARNING.*10.77.0.2:2400.*open that port'");
    eventually("the warning", || site.shell(NEAR, &warning).ok())?;
    let metric = "kvstore_peer_port_blocked.*10.77.0.2:2400";
    let scrape = format!("curl -s --noproxy '*' 10.77.0.1:2379/metrics | grep '{metric}'");
    eventually("the metric", || site.shell(NEAR, &scrape).ok()).map(drop)
}

/// This is the difference from etcd that the documentation lists.
#[test]
fn etcd_member_that_only_dials_out_takes_part() -> Result<()> {
    let site = Site::new("etcd");
    let mut members = with_member_that_only_dials_out(&site)?;
    members[1].kill()?;
    eventually("a put with its vote", || site.shell(NEAR, QUICK_PUT).ok()).map(drop)
}

/// Defines a module for each check, with one test for `kv_etcd` and one for etcd.
macro_rules! with_control {
    ($($name:ident: $check:ident,)*) => {$(
        mod $name {
            #[test]
            fn kv_etcd() -> anyhow::Result<()> {
                super::$check(super::KV_ETCD)
            }

            #[test]
            fn etcd() -> anyhow::Result<()> {
                super::$check("etcd")
            }
        }
    )*};
}

with_control! {
    watch_outlasts_an_outage: check_that_a_watch_outlasts_an_outage,
    distant_member_takes_part: check_that_a_distant_member_takes_part,
    distant_client_is_served: check_that_a_distant_client_is_served,
    slow_name_is_resolved: check_that_a_slow_name_is_resolved,
    loss_causes_no_election: check_that_loss_causes_no_election,
}
