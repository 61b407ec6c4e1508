//! Tests when a follower's ReadIndex request confirms itself, and that it confirms nothing else.

use super::cluster::{Cluster, InFlightMessage, configuration};
use crate::test_util::counted_of;
use kvstore_core::time::Duration;
use kvstore_core::types::{LogIndex, NodeId};
use kvstore_wire::raft::Message;

const LEADER: NodeId = NodeId(1);
const READER: NodeId = NodeId(2);

/// Returns an idle cluster in which `LEADER` has committed its first entry.
fn cluster_of(voters: u64) -> Cluster {
    let mut cluster = Cluster::bootstrapped(voters, |_| {});
    cluster.now = cluster.raft(LEADER).next_deadline();
    cluster.tick(LEADER);
    cluster.elapse(Duration::from_millis(10));
    assert_eq!(cluster.leader(), Some(LEADER));
    cluster
}

/// Runs one turn of a node, and takes the messages that it sends off the network.
fn turn(cluster: &mut Cluster, id: NodeId) -> Vec<InFlightMessage> {
    cluster.ready(id);
    cluster.advance(id);
    std::mem::take(&mut cluster.network)
}

fn deliver_to(cluster: &mut Cluster, to: NodeId, flights: &[InFlightMessage]) {
    for flight in flights.iter().filter(|flight| flight.to == to) {
        cluster.deliver(flight.clone());
    }
}

/// Starts a read on `READER`, and returns the messages that it sends.
fn request(cluster: &mut Cluster) -> Vec<InFlightMessage> {
    cluster.read(READER);
    turn(cluster, READER)
}

/// Delivers `requests` to the leader and its responses to `READER`. Returns whether that completes
/// every read of `READER`.
fn is_served_by(cluster: &mut Cluster, requests: &[InFlightMessage]) -> bool {
    deliver_to(cluster, LEADER, requests);
    let responses = turn(cluster, LEADER);
    deliver_to(cluster, READER, &responses);
    cluster.checks.open_reads(READER) == 0
}

fn reads_in_one_round_trip(cluster: &mut Cluster) -> bool {
    let requests = request(cluster);
    is_served_by(cluster, &requests)
}

#[test]
fn request_confirms_itself_only_if_two_voters_are_a_majority() {
    for voters in 2..=5 {
        let mut cluster = cluster_of(voters);
        assert_eq!(reads_in_one_round_trip(&mut cluster), voters <= 3, "{voters} voters");
        cluster.elapse(Duration::from_millis(50));
        assert_eq!(cluster.checks.reads_completed, 1, "{voters} voters");
    }
}

#[test]
fn request_of_a_learner_waits_for_a_round() {
    let mut cluster = cluster_of(4);
    cluster.change(LEADER, configuration([1, 3, 4], [2])).unwrap();
    cluster.run();
    assert!(!reads_in_one_round_trip(&mut cluster));
}

#[test]
fn request_waits_for_a_round_until_a_change_of_members_is_committed() {
    let mut cluster = cluster_of(4);
    cluster.change(LEADER, configuration(1..=3, [])).unwrap();
    assert!(!reads_in_one_round_trip(&mut cluster));
    cluster.elapse(Duration::from_millis(100));
    assert!(reads_in_one_round_trip(&mut cluster));
}

#[test]
fn request_waits_for_a_commit_in_the_leaders_term() {
    let mut cluster = cluster_of(3);
    // The new leader knows that the configuration is committed, so only its no-op is missing.
    cluster.stopped.insert(LEADER);
    let successor = NodeId(3);
    cluster.peer_dead(READER, LEADER);
    cluster.peer_dead(successor, LEADER);
    cluster.now = cluster.raft(successor).next_deadline();
    cluster.tick(successor);
    for _pre_vote_and_vote in 0..2 {
        let requests = turn(&mut cluster, successor);
        deliver_to(&mut cluster, READER, &requests);
        let responses = turn(&mut cluster, READER);
        deliver_to(&mut cluster, successor, &responses);
    }
    let mut heartbeats = turn(&mut cluster, successor);
    heartbeats.retain(|flight| matches!(flight.message, Message::Heartbeat(_)));
    deliver_to(&mut cluster, READER, &heartbeats);
    assert_eq!(cluster.raft(READER).leader(), Some(cluster.raft(successor).member()));

    let requests = request(&mut cluster);
    deliver_to(&mut cluster, successor, &requests);
    let responses = turn(&mut cluster, successor);
    deliver_to(&mut cluster, READER, &responses);
    assert_eq!(cluster.checks.open_reads(READER), 1);
}

#[test]
fn duplicated_request_serves_no_later_read() {
    let mut cluster = cluster_of(3);
    let requests = request(&mut cluster);
    assert!(is_served_by(&mut cluster, &requests));
    let _lost = request(&mut cluster);
    assert!(!is_served_by(&mut cluster, &requests));
}

#[test]
fn request_from_before_a_restart_serves_no_read() {
    let mut cluster = cluster_of(3);
    let delayed = request(&mut cluster);
    cluster.crash(READER);
    cluster.start(READER);
    cluster.link_to_all(READER);
    cluster.run();
    let _lost = request(&mut cluster);
    assert!(!is_served_by(&mut cluster, &delayed));
}

#[test]
fn request_confirms_no_read_of_the_leader() {
    let mut cluster = cluster_of(3);
    let delayed = request(&mut cluster);
    cluster.read(LEADER);
    let _lost = turn(&mut cluster, LEADER);
    assert!(is_served_by(&mut cluster, &delayed));
    assert_eq!(cluster.checks.open_reads(LEADER), 1);
    let counted = counted_of(cluster.raft(LEADER), cluster.raft(READER).member());
    assert_eq!(counted.map(|(_, round)| round), Some(1));
}

#[test]
fn request_does_not_keep_the_leader_from_stepping_down() {
    let mut cluster = cluster_of(3);
    let delayed = request(&mut cluster);
    cluster.now += cluster.raft(LEADER).config().election_max;
    deliver_to(&mut cluster, LEADER, &delayed);
    cluster.tick(LEADER);
    assert!(!cluster.raft(LEADER).is_leader());
}

#[test]
fn response_commits_the_read_index_only_if_the_follower_has_that_entry() {
    for (has_entry, committed) in [(true, LogIndex(3)), (false, LogIndex(2))] {
        let mut cluster = cluster_of(3);
        cluster.propose(LEADER, "x").unwrap();
        let appends = turn(&mut cluster, LEADER);
        deliver_to(&mut cluster, NodeId(3), &appends);
        let acknowledgements = turn(&mut cluster, NodeId(3));
        deliver_to(&mut cluster, LEADER, &acknowledgements);
        let requests = request(&mut cluster);
        if has_entry {
            deliver_to(&mut cluster, READER, &appends);
        }
        assert!(is_served_by(&mut cluster, &requests));
        assert_eq!(cluster.raft(READER).log().committed(), committed);
    }
}
