//! Network faults between nodes: partitions of many shapes, repeated connection resets, and slow
//! links.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore_testkit::mesh::LinkConditions;
use kvstore_testkit::setup::{CALM, eventually};
use rand::RngExt;

use crate::deaths::Filler;
use crate::scenario::{Scenario, ScenarioConfig};

/// The directed `(from, to)` links that a partition affects.
type Pairs = Vec<(usize, usize)>;

fn both_ways(pairs: impl IntoIterator<Item = (usize, usize)>) -> Pairs {
    pairs.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}

/// Returns the name and the links of each partition shape, for a cluster of five nodes.
fn shapes(scenario: &mut Scenario) -> Result<Vec<(&'static str, Pairs)>> {
    let leader = scenario.leader()?;
    let others: Vec<usize> = (0..scenario.nodes()).filter(|node| *node != leader).collect();
    let order = scenario.shuffled();
    let left = &order[..2];
    let right = &order[3..];
    let across = || left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b)));
    let far_apart = (0..5).map(|at| (order[at], order[(at + 2) % 5]));
    let minority = || left.iter().flat_map(|a| order[2..].iter().map(move |b| (*a, *b)));
    // Followers rarely talk to each other, so always include a link from the leader.
    let mut random = vec![(leader, others[scenario.rng.random_range(0..4)])];
    random
        .extend((0..4).map(|_| (scenario.rng.random_range(0..5), scenario.rng.random_range(0..5))));
    Ok(vec![
        ("the leader alone", both_ways(others.iter().map(|other| (leader, *other)))),
        ("the leader unheard", others.iter().map(|other| (leader, *other)).collect()),
        ("the leader deaf", others.iter().map(|other| (*other, leader)).collect()),
        ("a minority apart", both_ways(minority())),
        ("a bridge", both_ways(across())),
        ("a ring", both_ways(far_apart)),
        ("some ways, at random", random.into_iter().filter(|(from, to)| from != to).collect()),
    ])
}

/// Applies each partition shape once, and then repeats them until the time is up.
fn go_through_shapes(scenario: &mut Scenario, conditions: LinkConditions) -> Result<()> {
    let count = shapes(scenario)?.len();
    for turn in 0.. {
        if turn >= count && !scenario.goes_on() {
            return Ok(());
        }
        // A node that has just lost leadership sends nothing, so a partition around it may have no
        // effect. Retry in that case.
        eventually("a shape that disturbs something", || {
            play_shape(scenario, turn % count, conditions).transpose()
        })??;
        scenario.prove();
        scenario.load.wait_for(20)?;
    }
    Ok(())
}

/// Applies one partition shape for a random time. Returns `None` if it affected no traffic.
fn play_shape(
    scenario: &mut Scenario,
    number: usize,
    conditions: LinkConditions,
) -> Result<Option<()>> {
    let (name, pairs) = shapes(scenario)?.swap_remove(number);
    let before = scenario.mesh().disturbed();
    scenario.note(&format!("{name}: {conditions:?} for {pairs:?}"));
    for (from, to) in pairs.iter() {
        scenario.mesh().set(*from, *to, conditions);
    }
    scenario.pause(200..700);
    scenario.mend();
    scenario.note("mended");
    Ok((scenario.mesh().disturbed() > before).then_some(()))
}

/// Promise: Linearizable reads.
#[test]
fn partitions_that_drop_traffic_keep_the_history_linearizable() -> Result<()> {
    let config = ScenarioConfig { nodes: 5, links: true, ..ScenarioConfig::new("cut-in-silence") };
    config.play(|scenario| go_through_shapes(scenario, LinkConditions::cut()))
}

#[test]
fn partitions_that_reset_connections_keep_the_history_linearizable() -> Result<()> {
    let config = ScenarioConfig { nodes: 5, links: true, ..ScenarioConfig::new("cut-with-resets") };
    config.play(|scenario| {
        go_through_shapes(scenario, LinkConditions { resets: true, ..LinkConditions::default() })
    })
}

/// A connection reset does not prove that the leader is dead, so with long timeouts no follower may
/// start an election.
#[test]
fn links_reset_all_the_time_cause_no_election() -> Result<()> {
    ScenarioConfig { links: true, options: &CALM, ..ScenarioConfig::new("reset-storm") }.play(
        |scenario| {
            let began = Instant::now();
            while scenario.goes_on() {
                let nodes = scenario.shuffled();
                let before = scenario.mesh().disturbed();
                let torn = LinkConditions { resets: true, ..LinkConditions::default() };
                for conditions in [torn, LinkConditions::default()] {
                    scenario.mesh().set(nodes[0], nodes[1], conditions);
                }
                if scenario.mesh().disturbed() > before {
                    scenario.prove();
                }
                scenario.pause(20..60);
            }
            scenario.load.wait_for(20)?;
            check_no_election(scenario, began)
        },
    )
}

/// With the default timeouts, the nodes must reconnect after each reset before the follower's
/// election timer fires. An election is tolerated, and printed, only after a stall of the machine
/// or a node.
#[test]
fn link_of_the_leader_reset_every_50_ms_causes_no_election() -> Result<()> {
    ScenarioConfig { links: true, ..ScenarioConfig::new("reset-leader") }.play(|scenario| {
        let began = Instant::now();
        let leader = scenario.leader()?;
        let follower = (leader + 1) % scenario.nodes();
        while scenario.goes_on() {
            let before = scenario.mesh().disturbed();
            for resets in [true, false] {
                scenario.mesh().set(
                    leader,
                    follower,
                    LinkConditions { resets, ..LinkConditions::default() },
                );
            }
            if scenario.mesh().disturbed() > before {
                scenario.prove();
            }
            scenario.pause(50..51);
        }
        scenario.load.wait_for(20)?;
        check_no_unexcused_election(scenario, began)
    })
}

/// A stall longer than this excuses an election. It is half of the default minimum election
/// timeout.
const EXCUSE: Duration = Duration::from_millis(75);
/// How long before an election a stall still excuses it. Nodes log slow turns at most once per
/// second.
const EXCUSE_WINDOW: Duration = Duration::from_secs(1);

/// Checks that each election since `since` was preceded by a machine stall, or by a long turn or a
/// stall of a node.
fn check_no_unexcused_election(scenario: &mut Scenario, since: Instant) -> Result<()> {
    for line in scenario.cluster.lines_since(since, |line| line.contains("election started")) {
        let window = (line.at - EXCUSE_WINDOW, line.at);
        let stall = scenario.longest_stall(window.0, window.1);
        // A node logs a long turn or a stall only when it ends, which may be after the election.
        let slow = scenario.cluster.lines_since(window.0, |_| true).into_iter().find(|slow| {
            let is_excuse = slow.text.contains("an event loop turn took")
                || slow.text.contains("its process stalled");
            is_excuse && slow.at <= window.1 + EXCUSE_WINDOW
        });
        ensure!(stall > EXCUSE || slow.is_some(), "{line:?}");
        println!("{stall:?} of stall before {}; {slow:?}", line.text);
    }
    Ok(())
}

/// Adds 25 to 75 ms of delay in each direction. One chunk in ten waits another 200 ms, like a TCP
/// retransmission.
///
/// Promise: Availability.
#[test]
fn links_with_delays_and_stalls_cause_no_election() -> Result<()> {
    let slow = LinkConditions {
        delay: Duration::from_millis(25),
        jitter: Duration::from_millis(50),
        stall_chance: 0.1,
        stall: Duration::from_millis(200),
        ..LinkConditions::default()
    };
    // Use more clients, because each one completes few requests over slow links.
    let config = ScenarioConfig {
        clients: 24,
        links: true,
        options: &CALM,
        ..ScenarioConfig::new("slow-links")
    };
    config.play(|scenario| {
        let began = Instant::now();
        let before = scenario.mesh().disturbed();
        scenario.note(&format!("{slow:?} everywhere"));
        for node in 0..scenario.nodes() {
            scenario.mesh().set_around(node, slow);
        }
        while scenario.goes_on() {
            scenario.load.wait_for(20)?;
        }
        ensure!(scenario.mesh().disturbed() > before + 100, "hardly anything was slow");
        scenario.prove();
        check_no_election(scenario, began)
    })
}

/// Sends a 16 MiB snapshot over links with a 60 ms round trip, while clients write several MiB per
/// second. The leader must keep the log after that snapshot, or the follower would need one new
/// snapshot after another.
#[test]
fn follower_sent_a_snapshot_over_long_links_under_load_catches_up() -> Result<()> {
    const PAIRS: u64 = 64;
    const PAIR_BYTES: usize = 256 << 10;
    const OPTIONS: [&str; 6] = ["--snapshot-log-kib", "1024", CALM[0], CALM[1], CALM[2], CALM[3]];
    let config =
        ScenarioConfig { links: true, options: &OPTIONS, ..ScenarioConfig::new("far-behind") };
    config.play(|scenario| {
        let follower = scenario.follower()?;
        scenario.kill(follower)?;
        let client = scenario.cluster.client()?;
        // The leader keeps more log the larger its snapshot is, and the history is part of the
        // snapshot.
        client.set_history_limit(1 << 20)?;
        // Write the state, and then more log than the leader keeps for an absent follower.
        for number in 0..4 * PAIRS {
            client.put(format!("row/{}", number % PAIRS), vec![b'x'; PAIR_BYTES])?;
        }
        let long = LinkConditions { delay: Duration::from_millis(30), ..LinkConditions::default() };
        for node in 0..scenario.nodes() {
            scenario.mesh().set_around(node, long);
        }
        let fillers = (0..4).map(|_| Ok(Filler::start(scenario.cluster.client()?, 8, 64 << 10)));
        let fillers = fillers.collect::<Result<Vec<_>>>()?;
        let started = Instant::now();
        scenario.start(follower)?;
        scenario
            .cluster
            .wait_for_line(follower, started, |line| line.contains("snapshot installed"))?;
        let leader = scenario.leader()?;
        eventually("a follower that has nearly all that is written", || {
            let committed = scenario.cluster.status(leader).ok()?.commit.0;
            let applied = scenario.cluster.status(follower).ok()?.applied.0;
            (applied + 100 >= committed).then_some(())
        })?;
        println!("caught up after {:?}", started.elapsed());
        scenario.prove();
        scenario.mend();
        fillers.into_iter().try_for_each(Filler::stop)?;
        // Delete the large values, because the final check compares all pairs in a single scan
        // page.
        (0..PAIRS).try_for_each(|number| {
            client.delete(format!("row/{number}"))?;
            Ok(())
        })
    })
}

fn check_no_election(scenario: &mut Scenario, since: Instant) -> Result<()> {
    let elections = scenario.cluster.lines_since(since, |line| line.contains("election started"));
    ensure!(elections.is_empty(), "{elections:?}");
    let terms =
        (0..scenario.nodes()).map(|node| scenario.term(node)).collect::<Result<Vec<_>>>()?;
    ensure!(terms.iter().all(|term| *term == 1), "terms {terms:?}");
    Ok(())
}
