//! Tests detection on demand: which silences start an early election, and which do not.

use super::cluster::{Cluster, member};
use crate::{RaftEvent, TimerOnly, Waiting};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{NodeId, Term};
use kvstore_wire::raft::Message;

const LEADER: NodeId = NodeId(1);
const FIRST: NodeId = NodeId(2);
const SECOND: NodeId = NodeId(3);
/// A client has reported that the leader is unresponsive.
const REPORTED: Waiting = Waiting::Since(Instant::ZERO);

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns a cluster of `voters` that has had its leader for `age`.
fn led_for(voters: u64, age: Duration) -> Cluster {
    let mut cluster = Cluster::bootstrapped(voters, |config| config.detects_on_demand = true);
    cluster.now = cluster.raft(LEADER).next_deadline();
    cluster.tick(LEADER);
    cluster.elapse(age);
    assert_eq!(cluster.leader(), Some(LEADER));
    cluster
}

/// Returns a cluster of `voters` whose followers have measured their leader.
fn measured(voters: u64) -> Cluster {
    led_for(voters, millis(600))
}

fn set_waiting(cluster: &mut Cluster, nodes: &[NodeId], waiting: Waiting) {
    for node in nodes {
        cluster.call(*node, |raft, _| raft.set_waiting(waiting));
    }
}

fn term(cluster: &Cluster) -> Term {
    cluster.raft(cluster.leader().expect("there is a leader")).term()
}

/// Freezes the leader just after a heartbeat, and returns the milliseconds until it is replaced.
fn failover_ms(cluster: &mut Cluster, after_freeze: impl Fn(&mut Cluster)) -> u64 {
    let leader = cluster.leader().expect("there is a leader");
    cluster.elapse(cluster.raft(leader).next_deadline().since(cluster.now));
    cluster.stopped.insert(leader);
    after_freeze(cluster);
    let is_replaced = |_: &u64| {
        cluster.elapse(millis(1));
        cluster.leader() != Some(leader)
    };
    (1..2_000).find(is_replaced).expect("the leader is replaced")
}

/// Pauses the leader for `length`, and lets the cluster run until `period` has passed.
fn pause_leader(cluster: &mut Cluster, length: Duration, period: Duration) {
    let leader = cluster.leader().expect("there is a leader");
    cluster.stopped.insert(leader);
    cluster.elapse(length);
    cluster.stopped.remove(&leader);
    cluster.elapse(period - length);
}

#[test]
fn frozen_leader_is_replaced_early_only_if_a_caller_waits() {
    for voters in [3, 5] {
        assert!(failover_ms(&mut measured(voters), |_| {}) >= 150);
        let report = |cluster: &mut Cluster| set_waiting(cluster, &[FIRST, SECOND], REPORTED);
        assert_eq!(failover_ms(&mut measured(voters), report), 11, "{voters} voters");
    }
}

#[test]
fn caller_of_any_one_follower_is_enough() {
    for node in [FIRST, SECOND] {
        let relay =
            |cluster: &mut Cluster| set_waiting(cluster, &[node], Waiting::Since(cluster.now));
        assert_eq!(failover_ms(&mut measured(3), relay), 11);
        assert_eq!(failover_ms(&mut measured(3), |cluster| _ = cluster.read(node)), 11);
    }
}

#[test]
fn stream_of_new_reads_does_not_postpone_the_probe() {
    let mut cluster = measured(3);
    cluster.stopped.insert(LEADER);
    for _ in 0..11 {
        cluster.read(FIRST);
        cluster.elapse(millis(1));
    }
    assert_eq!(cluster.leader(), Some(FIRST));
}

#[test]
fn false_reports_cause_a_limited_number_of_probes_and_no_election() {
    for voters in [3, 5] {
        let mut cluster = measured(voters);
        let before = term(&cluster);
        let probes = |cluster: &Cluster| cluster.raft(FIRST).core.numbers.read_request;
        let first_probe = probes(&cluster);
        set_waiting(&mut cluster, &[FIRST, SECOND], REPORTED);
        cluster.elapse(millis(700));
        assert_eq!(term(&cluster), before);
        assert!((1..=200).contains(&(probes(&cluster) - first_probe)));
    }
}

#[test]
fn leader_that_is_silent_towards_a_minority_stays() {
    let mut cluster = measured(3);
    let before = term(&cluster);
    cluster.cuts.extend([(LEADER, FIRST), (FIRST, LEADER)]);
    set_waiting(&mut cluster, &[FIRST, SECOND], REPORTED);
    cluster.elapse(millis(1_000));
    assert_eq!((cluster.leader(), term(&cluster)), (Some(LEADER), before));
}

#[test]
fn leader_whose_disk_is_busy_responds_to_probes() {
    let mut cluster = measured(3);
    cluster.propose(LEADER, "slow").expect("the leader accepts it");
    cluster.ready(LEADER);
    cluster.network.clear();
    cluster.now += millis(5);
    set_waiting(&mut cluster, &[FIRST], REPORTED);
    cluster.ready(FIRST);
    for flight in std::mem::take(&mut cluster.network) {
        cluster.deliver(flight);
    }
    let sent = cluster.call(LEADER, |raft, now| raft.take_messages(now));
    assert!(cluster.is_writing(LEADER));
    assert!(sent.iter().any(|sent| matches!(sent.message, Message::ReadIndexResponse(_))));
}

#[test]
fn silence_means_nothing_behind_a_large_request_or_without_a_link() {
    let behind = |cluster: &mut Cluster| {
        set_waiting(cluster, &[FIRST, SECOND], Waiting::BehindLargeRequest);
        cluster.read(FIRST);
    };
    assert!(failover_ms(&mut measured(3), behind) >= 150);
    let unlinked = |cluster: &mut Cluster| {
        set_waiting(cluster, &[FIRST, SECOND], REPORTED);
        cluster.link_down(SECOND, LEADER);
    };
    assert!(failover_ms(&mut measured(3), unlinked) >= 150);
}

#[test]
fn arriving_bytes_end_the_suspicion() {
    let mut cluster = measured(3);
    cluster.stopped.insert(LEADER);
    set_waiting(&mut cluster, &[FIRST, SECOND], REPORTED);
    for _ in 0..20 {
        cluster.call(SECOND, |raft, now| raft.on_unread(now, member(LEADER)));
        cluster.elapse(millis(5));
    }
    assert_eq!(cluster.leader(), Some(LEADER));
}

#[test]
fn follower_that_wakes_late_probes_again() {
    let mut cluster = measured(3);
    let before = term(&cluster);
    cluster.stopped.insert(LEADER);
    set_waiting(&mut cluster, &[FIRST, SECOND], REPORTED);
    cluster.elapse(millis(4));
    cluster.now += millis(20);
    cluster.elapse(millis(5));
    cluster.stopped.remove(&LEADER);
    cluster.elapse(millis(100));
    assert_eq!(term(&cluster), before);
}

#[test]
fn leader_that_has_not_been_measured_gets_the_whole_timeout() {
    let mut cluster = led_for(3, millis(400));
    let report = |cluster: &mut Cluster| set_waiting(cluster, &[FIRST, SECOND], REPORTED);
    assert!(failover_ms(&mut cluster, report) >= 150);
}

#[test]
fn late_heartbeat_lengthens_the_wait_for_a_few_seconds() {
    let mut cluster = measured(3);
    let wait = |cluster: &Cluster| wait_for(cluster.raft(FIRST), member(LEADER));
    assert_eq!(wait(&cluster), Some(millis(7)));
    let late = cluster.raft(LEADER).next_deadline().since(cluster.now) + millis(10);
    pause_leader(&mut cluster, late, millis(4_000));
    assert_eq!(wait(&cluster), Some(millis(30)));
    cluster.elapse(millis(7_000));
    assert_eq!(wait(&cluster), Some(millis(7)));
}

#[test]
fn pauses_of_any_length_and_rate_cause_at_most_two_early_elections() {
    for voters in [3, 5] {
        for length in [5, 12, 20, 60, 110] {
            for period in [200, 1_000, 11_000] {
                let mut cluster = measured(voters);
                let before = term(&cluster);
                let nodes = cluster.ids();
                set_waiting(&mut cluster, &nodes, REPORTED);
                for _ in 0..3 {
                    pause_leader(&mut cluster, millis(length), millis(period));
                }
                let elections = term(&cluster).0 - before.0;
                assert!(elections <= 2, "{elections} for {length} ms in every {period} ms");
            }
        }
    }
}

/// Lets `time` pass by pausing all nodes together, which spares the simulation of each heartbeat.
fn skip(cluster: &mut Cluster, time: Duration) {
    let began = cluster.now;
    cluster.now += time;
    for node in cluster.ids() {
        cluster.call(node, |raft, now| raft.on_stalled(began, now));
    }
    cluster.elapse(millis(100));
}

/// Pauses the leader while callers wait, and returns whether that has caused an election.
fn is_replaced_in_pause(cluster: &mut Cluster, length: u64) -> bool {
    let (before, nodes) = (term(cluster), cluster.ids());
    set_waiting(cluster, &nodes, REPORTED);
    pause_leader(cluster, millis(length), millis(length + 10));
    set_waiting(cluster, &nodes, Waiting::No);
    term(cluster) != before
}

#[test]
fn each_false_alarm_lasts_eight_times_as_long_until_half_an_hour_is_calm() {
    let mut cluster = measured(3);
    for calm_minutes in [0, 29, 29, 29, 29, 29, 31] {
        skip(&mut cluster, Duration::from_mins(calm_minutes));
        assert!(is_replaced_in_pause(&mut cluster, 60));
        let memory = memories(&cluster).pop().expect("there was a false alarm");
        skip(&mut cluster, Duration::from_secs(memory));
    }
    assert_eq!(memories(&cluster), [5, 40, 320, 2_560, 3_600, 3_600, 5]);
}

/// Returns the seconds for which the node that never leads has remembered each false alarm.
fn memories(cluster: &Cluster) -> Vec<u64> {
    let memory = |(node, event): &(NodeId, RaftEvent)| match event {
        RaftEvent::FalseAlarm { memory, .. } if *node == SECOND => Some(memory.as_secs()),
        _ => None,
    };
    cluster.events.iter().filter_map(memory).collect()
}

#[test]
fn status_names_a_false_alarm_and_a_real_freeze_is_none() {
    for (length, wait) in [(60, Err(TimerOnly::FalseAlarm)), (300, Ok(millis(7)))] {
        let mut cluster = measured(3);
        set_waiting(&mut cluster, &[FIRST, SECOND], REPORTED);
        pause_leader(&mut cluster, millis(length), millis(length + 100));
        assert_eq!(cluster.raft(SECOND).status().probe_wait(), Some(wait));
        assert_eq!(cluster.raft(FIRST).status().probe_wait(), None);
    }
}

#[test]
fn day_of_recurring_pauses_has_few_elections() {
    let elections = [1, 10, 60].map(|minutes| {
        let mut cluster = measured(3);
        let pause = |_: &u64| {
            // A late heartbeat is forgotten only as further ones arrive.
            for _ in 0..3 {
                skip(&mut cluster, Duration::from_secs(20 * minutes) - millis(100));
            }
            is_replaced_in_pause(&mut cluster, 60)
        };
        (0..24 * 60 / minutes).filter(pause).count()
    });
    assert_eq!(elections, [3, 4, 24]);
}

#[test]
fn end_of_a_steady_stream_causes_one_probe() {
    let stream = |cluster: &mut Cluster, gap| {
        for _ in 0..10 {
            cluster.propose(LEADER, "entry").expect("the leader accepts it");
            cluster.elapse(millis(gap));
        }
    };
    for (gap, probes) in [(1, 1), (5, 0)] {
        let mut cluster = measured(3);
        let before = (term(&cluster), cluster.raft(FIRST).core.numbers.read_request + probes);
        stream(&mut cluster, gap);
        cluster.elapse(millis(500));
        assert_eq!((term(&cluster), cluster.raft(FIRST).core.numbers.read_request), before);
    }
    let mut cluster = measured(3);
    stream(&mut cluster, 1);
    cluster.stopped.insert(LEADER);
    cluster.elapse(millis(11));
    assert_eq!(cluster.leader(), Some(FIRST));
}

#[test]
fn new_leader_is_measured_at_once_and_a_new_follower_relies_on_the_other() {
    let mut cluster = measured(3);
    cluster.transfer(LEADER, FIRST).expect("the leader is linked to its follower");
    cluster.elapse(millis(1));
    assert_eq!(cluster.raft(LEADER).status().probe_wait(), Some(Err(TimerOnly::Measuring)));
    cluster.stopped.insert(FIRST);
    set_waiting(&mut cluster, &[LEADER, SECOND], REPORTED);
    cluster.elapse(millis(11));
    assert_eq!(cluster.leader(), Some(LEADER));
}

#[test]
fn leader_that_rejects_a_probe_has_caused_no_false_alarm() {
    let mut cluster = measured(3);
    cluster.stopped.insert(LEADER);
    set_waiting(&mut cluster, &[FIRST, SECOND], REPORTED);
    cluster.elapse(millis(5));
    cluster.stopped.remove(&LEADER);
    cluster.transfer(LEADER, FIRST).expect("the leader is linked to its follower");
    cluster.elapse(millis(200));
    assert_eq!(cluster.leader(), Some(FIRST));
    assert!(!cluster.events.iter().any(|(_, event)| matches!(event, RaftEvent::FalseAlarm { .. })));
}

fn wait_for(raft: &crate::Raft, leader: crate::Member) -> Option<Duration> {
    raft.liveness.suspicion.wait_for(&raft.core, leader).ok()
}
