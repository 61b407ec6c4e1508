//! Tests what a node stores about commits, and so may never discard. The simulator's scenario
//! `rollback` plays whole rollbacks.

use kvstore_core::wire::entry::Payload;

use super::*;

/// Returns a cluster of three in this cluster version, which has committed one put.
fn with_put(cluster_version: u32) -> World {
    let free = vec![Free::default(), Free::default(), Free::default()];
    let mut world = World::linked(TempDir::new().unwrap(), free, SnapshotOptions::default());
    // A member that supports no later version keeps the leader from raising it.
    let versions = VersionRange { highest: cluster_version, ..VersionRange::SUPPORTED };
    let now = world.now;
    world.node(0).on_link_down(now, member(3));
    world.node(0).on_link_up(now, member(3), BootNumber(1), "127.0.0.1:9003", versions);
    let voters = cluster_of(3)
        .members()
        .map(|it| (it, format!("127.0.0.1:900{}", it.id)))
        .collect::<Vec<_>>();
    let configuration = Configuration::bootstrap(ClusterId(77), cluster_version, voters).unwrap();
    world.node(0).bootstrap(now, configuration.clone());
    for node in 1..3 {
        world.node(node).on_message(now, member(1), join_accept(configuration.clone()));
    }
    world.settle();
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
    assert_eq!(world.node(0).displaced_by(), None);
    world.ask(0, 4, get("key"));
    world.settle();
    assert_eq!(world.response(4).unwrap().1.body, ResponseBody::Value(Some("new".into())));
}
