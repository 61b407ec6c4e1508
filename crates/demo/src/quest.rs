//! The default demo: checks eight requirements of a replicated store on a real three-node cluster,
//! and then that a lock and a watch survive a failover.

use std::fmt::Display;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use kvstore_client::WriteId;
use kvstore_core::types::{ClientId, ClientName, Sequence};
use kvstore_local_cluster::cleanup::prepare;
use kvstore_local_cluster::stall_detector::StallDetector;
use kvstore_local_cluster::{Cluster, TIMEOUT, list_of_others, place_of};
use rustix::process::Signal;

use super::coordination::{WRITES, survive_leader_kill};
use super::{current_program, election};

/// The time within which a new leader must be elected after the old one is killed.
const ELECTION_LIMIT: Duration = Duration::from_millis(500);
/// The demo ignores stalls of the whole machine up to this length, because they are too short to
/// cause an election while no client waits.
const PAUSE: Duration = Duration::from_millis(75);

/// The demo's cluster and the measurements taken so far.
pub(super) struct Quest {
    cluster: Cluster,
    stalls: StallDetector,
    failovers: Vec<Failover>,
}

/// The timings of one failover, measured from the signal to the old leader.
struct Failover {
    what: &'static str,
    struck: Instant,
    elected: Duration,
    first_write: Duration,
}

/// Runs the demo and prints each requirement as it is checked.
///
/// # Errors
/// Fails with the first requirement that does not hold.
pub(super) fn play() -> Result<()> {
    let (cluster, _cleaner) = prepare(&current_program()?, 3, list_of_others)?;
    say!("three nodes, data in {}\n", cluster.directory().display())?;
    let mut quest = Quest { cluster, stalls: StallDetector::start(), failovers: Vec::new() };
    let first = quest.bootstrap()?;
    quest.write_three(first)?;
    let (killed, leader) = quest.kill_the_leader()?;
    quest.read_all_from_the_follower(3 - killed - leader)?;
    quest.write_twice()?;
    quest.bring_back(killed, leader)?;
    quest.stop_and_continue()?;
    let terminated = quest.terminate_the_leader()?;
    quest.coordinate(terminated)?;
    quest.report()
}

fn seen(requirement: u32, what: &str, how: impl Display) -> Result<()> {
    say!("  [{requirement}] {what:<62} seen: {how}")
}

impl Quest {
    fn bootstrap(&mut self) -> Result<usize> {
        let start = Instant::now();
        for node in 0..3 {
            self.cluster.start(node)?;
            say!("      node {} listens on port {}", node + 1, self.cluster.port(node))?;
        }
        let leader = self.cluster.wait_until_whole()?;
        let took = start.elapsed().as_millis();
        // Wait for the first leader's election to appear in its log, so that the line is not
        // mistaken for the election of the first failover.
        self.cluster.wait_for_line(leader, start, |line| line.contains("elected leader"))?;
        if leader != 0 {
            let instead = format!(
                "node 1 bootstraps the cluster and should be the first leader, but node {} is",
                leader + 1
            );
            self.blame_the_machine(start, &instead)?;
        }
        let what = "one leader, two followers, connected and replicating";
        seen(1, what, format_args!("node {} leads, after {took} ms", leader + 1))?;
        Ok(leader)
    }

    /// Returns the unexpected event `what` as an error, unless the whole machine has stalled since
    /// `since`. A stall makes nodes and clients appear unresponsive to each other, so the event is
    /// then only printed.
    fn blame_the_machine(&mut self, since: Instant, what: &str) -> Result<()> {
        let pause = self.pause_between(since, Instant::now());
        ensure!(!pause.is_zero(), "{what}");
        say!("      the machine stood still for {:.1} ms: {what}", millis(pause))
    }

    /// Returns the longest stall of the whole machine between `since` and `until`, or zero if none
    /// exceeded `PAUSE`.
    fn pause_between(&mut self, since: Instant, until: Instant) -> Duration {
        let pause = self.stalls.longest(since, until);
        if pause > PAUSE { pause } else { Duration::ZERO }
    }

    /// Writes the keys with these `numbers` through `node`.
    fn put_keys(&self, node: usize, numbers: &[u32]) -> Result<()> {
        let client = self.cluster.client_of(node)?;
        for number in numbers {
            client.put(format!("key{number}"), format!("value{number}"))?;
        }
        Ok(())
    }

    fn write_three(&mut self, leader: usize) -> Result<()> {
        self.put_keys(leader, &[1, 2, 3])?;
        seen(2, "three pairs written through the leader", "key1, key2, key3 acknowledged")
    }

    /// Returns the killed node and its successor.
    fn kill_the_leader(&mut self) -> Result<(usize, usize)> {
        let (leader, next) = self.fail_over(Signal::KILL, "SIGKILL")?;
        self.cluster.wait_for_exit(leader)?;
        seen(3, "the leader is killed", format_args!("SIGKILL to node {}", leader + 1))?;
        let Failover { struck, elected, .. } =
            *self.failovers.last().context("no failover was measured")?;
        if elected > ELECTION_LIMIT {
            let pause = self.pause_between(struck, struck + elected);
            let late =
                format!("the election took {elected:?}, but the limit is {ELECTION_LIMIT:?}");
            ensure!(
                elected <= ELECTION_LIMIT + pause,
                "{late}; the machine stood still for {pause:?}"
            );
            self.blame_the_machine(struck, &late)?;
        }
        let what = "within 500 ms a follower becomes a candidate and wins";
        seen(4, what, format_args!("node {} elected after {:.1} ms", next + 1, millis(elected)))?;
        self.put_keys(next, &[4, 5])?;
        seen(5, "the new leader takes two more writes", "key4, key5 acknowledged")?;
        Ok((leader, next))
    }

    /// Sends `signal` to the leader while a client is connected, and measures the time until
    /// another node wins the election, and until it acknowledges a write. Returns the old leader and
    /// the new one.
    fn fail_over(&mut self, signal: Signal, what: &'static str) -> Result<(usize, usize)> {
        let client = self.cluster.client()?;
        client.put("connected", what)?;
        // Look up the leader only now, because on a busy machine a slow call can cause an election.
        let leader = self.cluster.wait_until_whole()?;
        let struck = Instant::now();
        let struck_on_wall_clock = SystemTime::now();
        self.cluster.signal(leader, signal)?;
        // The old leader may still acknowledge a write before the signal takes effect.
        while place_of(client.put("failed over", what)?.node)? == leader {
            ensure!(
                struck.elapsed() < TIMEOUT,
                "node {} still leads {TIMEOUT:?} after {what}",
                leader + 1
            );
        }
        let first_write = struck.elapsed();
        let line = self.cluster.wait_for(struck, |line| line.text.contains("elected leader"))?;
        let next = line.node;
        ensure!(next != leader, "node {} was elected again", leader + 1);
        let elected =
            election::won_at(&self.cluster, &line)?.duration_since(struck_on_wall_clock).context(
                "the election is dated before the signal; if the system clock was changed, try \
                 again",
            )?;
        self.failovers.push(Failover { what, struck, elected, first_write });
        Ok((leader, next))
    }

    fn read_all_from_the_follower(&self, follower: usize) -> Result<()> {
        self.check_all_keys(follower)?;
        let port = self.cluster.port(follower);
        let what = "all five keys read from the remaining follower";
        seen(6, what, format_args!("node {} answers on its own port {port}", follower + 1))
    }

    fn check_all_keys(&self, node: usize) -> Result<()> {
        let start = Instant::now();
        for number in 1..=5 {
            // A client also asks another node if the first is a few milliseconds late.
            while self.check_key(node, number)? != node {
                ensure!(start.elapsed() < TIMEOUT, "node {} serves no reads", node + 1);
            }
        }
        Ok(())
    }

    /// Reads a key through `node` and checks its value. Returns the node that served the read.
    fn check_key(&self, node: usize, number: u32) -> Result<usize> {
        let expected = format!("value{number}");
        let reply = self.cluster.client_of(node)?.get(format!("key{number}"))?;
        ensure!(
            reply.value.as_deref() == Some(expected.as_bytes()),
            "key{number} is {:?}",
            reply.value
        );
        place_of(reply.node)
    }

    /// Sends the same write twice, with a different write to the same key in between. If the
    /// duplicate were applied, it would overwrite the second value.
    fn write_twice(&mut self) -> Result<()> {
        let name = ClientName::new(b"demo").context("invalid client name")?;
        let identity = WriteId { client: ClientId::Named(name), sequence: Sequence(1) };
        let client = self.cluster.client()?;
        let first = client.with_write_id(identity.clone()).put("once", "first")?;
        client.put("once", "second")?;
        let again = self.cluster.client()?.with_write_id(identity).put("once", "first")?;
        ensure!(
            !first.cached && again.cached,
            "cached: first {}, again {}",
            first.cached,
            again.cached
        );
        ensure!(
            first.revision == again.revision,
            "revisions {} and {}",
            first.revision,
            again.revision
        );
        ensure!(
            client.get("once")?.value.as_deref() == Some(b"second"),
            "the duplicate was applied again"
        );
        let what = "a duplicate write gets the cached result, applied once";
        seen(7, what, format_args!("revision {} both times", first.revision))
    }

    fn bring_back(&mut self, old: usize, leader: usize) -> Result<()> {
        let since = Instant::now();
        self.cluster.start(old)?;
        self.cluster.wait_for_line(old, since, |line| line.contains("stepping down"))?;
        let now = self.cluster.wait_until_whole()?;
        if now != leader {
            let moved =
                format!("node {} led, node {} leads after the restart", leader + 1, now + 1);
            self.blame_the_machine(since, &moved)?;
        }
        self.check_all_keys(old)?;
        let what = "the old leader returns and steps down to follower";
        seen(8, what, format_args!("node {} restarted, has all keys", old + 1))
    }

    /// Waits until one follower has timed the heartbeats, which takes the first 500 ms of a cluster.
    fn await_probes(&self) {
        let start = Instant::now();
        let probes = |node| {
            self.cluster.status(node).is_ok_and(|it| matches!(it.probe_wait_us, Some(Ok(_))))
        };
        // On a noisy machine, none ever probes.
        while !(0..3).any(probes) && start.elapsed() < Duration::from_millis(500) {
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn stop_and_continue(&mut self) -> Result<()> {
        self.await_probes();
        let (leader, _) = self.fail_over(Signal::STOP, "SIGSTOP")?;
        let since = Instant::now();
        self.cluster.signal(leader, Signal::CONT)?;
        self.cluster.wait_for_line(leader, since, |line| line.contains("stepping down"))?;
        let now = self.cluster.wait_until_whole()?;
        ensure!(now != leader, "the stopped leader became the leader again");
        self.check_all_keys(leader)?;
        let what = "so does one that was stopped and continued";
        seen(8, what, format_args!("node {} after SIGSTOP and SIGCONT", leader + 1))
    }

    /// Sends SIGTERM to the leader, and checks that it transfers leadership and exits cleanly.
    /// Returns the index of the node that has exited.
    fn terminate_the_leader(&mut self) -> Result<usize> {
        let (leader, next) = self.fail_over(Signal::TERM, "SIGTERM")?;
        let status = self.cluster.wait_for_exit(leader)?;
        ensure!(status.success(), "node {} exited with {status}", leader + 1);
        self.check_all_keys(next)?;
        let what = "on SIGTERM the leader transfers leadership first";
        seen(3, what, format_args!("node {} exit 0, node {} leads", leader + 1, next + 1))?;
        Ok(leader)
    }

    fn coordinate(&mut self, terminated: usize) -> Result<()> {
        self.cluster.start(terminated)?;
        let leader = self.cluster.wait_until_whole()?;
        let (first, second) = survive_leader_kill(&mut self.cluster, leader)?;
        let what = "a lock is held and a watch runs while the leader is killed";
        seen(9, what, format_args!("all {WRITES} events; token {first}, then {second}"))
    }

    fn report(&self) -> Result<()> {
        say!("\n  {:<10} {:>14} {:>28}", "failover", "elected", "first acknowledged write")?;
        for Failover { what, elected, first_write, .. } in &self.failovers {
            say!("  {what:<10} {:>11.1} ms {:>25.1} ms", millis(*elected), millis(*first_write))?;
        }
        say!("\nall eight requirements were seen to hold, and the lock and the watch survived")
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
