//! Tests what a node stores about commits, and so may never discard. The simulator's scenario
//! `rollback` plays whole rollbacks.

use std::fs;

use kvstore_wire::entry::Payload;

use super::taking_snapshots::IMPATIENT;
use super::*;

/// Returns a cluster of three in this cluster version, which has committed one put.
fn with_put(cluster_version: u32) -> World {
    let mut world = World::bootstrapped_on(disks_up_to_version(cluster_version), IMPATIENT);
    world.write_at_leader(1, put(1, "key", "value"));
    world
}

#[test]
fn commit_that_no_write_follows_survives_a_kill() {
    let mut world = with_put(5);
    let last = world.node(0).raft().log().last_index();
    for _ in 0..2 {
        world.kill(0);
        world.restart_alone(0);
        assert_eq!(world.node(0).raft().log().committed(), last);
    }
}

#[test]
fn cluster_that_skips_releases_rises_to_the_highest_version_and_keeps_its_data() {
    for cluster_version in [4, 5, 6] {
        let mut world = with_put(cluster_version);
        for node in 0..3 {
            world.kill(node);
            world.free[node].versions.set(VersionRange::SUPPORTED);
        }
        (0..3).for_each(|node| world.restart(node));
        world.pass(3_000);
        for node in 0..3 {
            assert_eq!(world.node(node).cluster_version(), VersionRange::SUPPORTED.highest);
            assert_eq!(world.node(node).state().get(b"key"), Some("value".into()));
        }
    }
}

/// Promise: Rolling upgrades.
#[test]
fn nothing_new_is_stored_or_sent_in_cluster_version_4() {
    let mut world = with_put(4);
    world.snapshot_now(0);
    world.write_at_leader(2, put(2, "key", "new"));
    world.link(1, 2);
    world.turn(1);
    assert!(!world.sent_by(1).iter().any(|sent| matches!(sent, PeerMessage::LineageReport(_))));
    let recovered = [0, 1].map(|node| {
        world.kill(node);
        let path = world.directory.path().join(node.to_string());
        storage::inspect(&mut storage::FileDisk::read_only(&path).unwrap()).recovered.unwrap()
    });
    assert!(recovered.iter().all(|it| it.committed == LogIndex::ZERO));
    assert_eq!(recovered[0].snapshot.as_ref().unwrap().snapshot.lineage, Default::default());
    assert_eq!(recovered[1].entries[1].payload, Payload::NoOp { leader: NodeId(1), nonce: 0 });
}

#[test]
fn deposed_leader_with_an_uncommitted_tail_rejoins() {
    let mut world = with_put(5);
    world.cut_off.insert(0);
    world.ask(0, 2, put(2, "key", "uncommitted"));
    world.settle();
    world.kill(0);
    world.cut_off.clear();
    world.pass(100);
    world.write_at_leader(3, put(3, "key", "new"));
    world.restart(0);
    world.pass(1_500);
    assert_eq!(world.node(0).displaced_by(Instant::ZERO), None);
    world.ask(0, 4, get("key"));
    world.settle();
    assert_eq!(world.response(4).unwrap().1.body, ResponseBody::Value(Some("new".into())));
}

/// Returns a cluster in version 4 that has compacted its log. Its node 3 runs on the directory that
/// it had in another history, in which it knew a put of "lost" to be committed.
fn with_returning_node() -> World {
    let mut lost = with_put(5);
    lost.write_at_leader(2, put(2, "key", "lost"));
    lost.pass(50);
    lost.kill(2);

    let mut world = with_put(4);
    world.kill(2);
    world.put_values(2..20, 10_000);
    world.snapshot_now(0);
    fs::remove_dir_all(world.data(2)).unwrap();
    fs::rename(lost.data(2), world.data(2)).unwrap();
    world.free[2].versions.set(VersionRange::SUPPORTED);
    world.restart(2);
    world
}

/// Promise: Old copies of a data directory.
#[test]
fn snapshot_of_members_that_were_put_back_to_version_4_erases_no_committed_entry() {
    let mut world = with_returning_node();
    world.pass(1_000);
    assert_eq!(world.node(2).displaced_by(Instant::ZERO), Some(member(1)));
    world.kill(2);
    world.restart_alone(2);
    world.pass(10);
    assert_eq!(world.node(2).state().get(b"key"), Some("lost".into()));
}

#[test]
fn displaced_node_runs_on_while_its_memory_is_the_only_copy() {
    let mut world = with_returning_node();
    world.pass(1_000);
    world.hide_directory(2);
    assert_eq!(world.node(2).displaced_by(Instant::ZERO), None);
    world.return_directory(2);
    assert_eq!(world.node(2).displaced_by(Instant::ZERO), Some(member(1)));
}
