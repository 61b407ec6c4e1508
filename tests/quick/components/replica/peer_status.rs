//! Tests how members track each other's progress, and how they detect a directory that was rolled
//! back.

use std::assert_matches;
use std::fs;

use kvstore_protocol::client::MemberChange;
use kvstore_protocol::peer::{Capacity, DiskSpace, PeerStatus};
use kvstore_wire::entry::HighWaterMark;

use super::*;

impl World {
    fn put_key(&mut self, number: u64) {
        let leader = self.leader().expect("there is a leader");
        self.ask(leader, number, put(number, &format!("key{number}"), "value"));
        self.pass(1);
        assert_eq!(
            self.response(number).expect("the write is acknowledged").1.body,
            written(false)
        );
    }

    fn seen(&mut self, node: usize, of: usize) -> HighWaterMark {
        self.node(node).seen(member(of as u64 + 1))
    }

    /// Copies the directory of a stopped node.
    fn copy_directory(&self, node: usize) -> TempDir {
        let copy = TempDir::new().unwrap();
        copy_files(&self.directory.path().join(node.to_string()), copy.path());
        copy
    }

    /// Kills a node and restarts it from `copy`, without links.
    fn put_back(&mut self, node: usize, copy: &TempDir) {
        self.kill(node);
        let local = self.directory.path().join(node.to_string());
        fs::remove_dir_all(&local).unwrap();
        fs::create_dir(&local).unwrap();
        copy_files(copy.path(), &local);
        self.restart_alone(node);
    }
}

fn copy_files(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

#[test]
fn members_track_and_share_each_others_progress() {
    let mut world = World::bootstrapped(3);
    for number in 1..=20 {
        world.put_key(number);
    }
    world.pass(60);
    let last = world.node(0).durable_index();
    for (node, of) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        assert_eq!(world.seen(node, of).index, last, "node {node} of node {of}");
    }
}

#[test]
fn leader_tracks_follower_progress_from_acknowledgements() {
    let mut world = World::bootstrapped(3);
    world.pass(60);
    world.ask(0, 1, put(1, "key", "value"));
    for _ in 0..2 {
        world.network.queue.retain(|(.., message)| !matches!(message, PeerMessage::PeerStatus(_)));
        for node in 0..3 {
            world.turn(node);
        }
        world.deliver_all();
    }
    world.network.queue.clear();
    world.turn(0);
    assert_eq!(world.response(1).expect("the write is acknowledged").1.body, written(false));
    let last = world.node(0).durable_index();
    assert_eq!((world.seen(0, 1).index, world.seen(0, 2).index), (last, last));
}

#[test]
fn member_unknown_to_the_local_log_vouches_for_others_once_linked() {
    let mut world = World::bootstrapped(2);
    let now = world.now;
    let later = [member(5), member(6)];
    let links = later.to_vec();
    let status = PeerStatus {
        has_root_password: false,
        disk_space: DiskSpace::default(),
        high_water_mark: Vec::new(),
        links,
        version: String::new(),
        is_lagging: false,
        capacity: Capacity::default(),
    };
    world.node(0).on_message(now, later[0], PeerMessage::PeerStatus(status.clone()));
    assert!(!world.node(0).vouched().contains(&later[1]), "the sender is not linked yet");
    world.node(0).on_link_up(
        now,
        later[0],
        BootNumber(1),
        "127.0.0.1:9005",
        VersionRange::SUPPORTED,
    );
    world.node(0).on_message(now, later[0], PeerMessage::PeerStatus(status));
    assert!(world.node(0).vouched().contains(&later[1]));
}

#[test]
fn idle_members_send_their_status_every_ten_heartbeats() {
    let mut world = World::bootstrapped(3);
    world.put_key(1);
    world.pass(100);
    world.network.queue.clear();
    let mut reported = 0;
    for _ in 0..900 {
        world.now += Duration::from_millis(1);
        for node in world.running() {
            world.turn(node);
        }
        let queue = &world.network.queue;
        reported += queue
            .iter()
            .filter(|(.., message)| matches!(message, PeerMessage::PeerStatus(_)))
            .count();
        world.deliver_all();
    }
    assert_eq!(reported, 3 * 3 * 2, "each of the three tells two others every ten heartbeats");
}

#[test]
fn peer_progress_is_stored_with_the_next_write_and_survives_a_restart() {
    let mut world = World::bootstrapped(3);
    for number in 1..=20 {
        world.put_key(number);
    }
    world.pass(60);
    world.put_key(21);
    let seen = world.seen(1, 2).index;
    world.kill(1);
    world.restart(1);
    assert!(world.seen(1, 2).index.next().next() >= seen, "{:?} after {seen}", world.seen(1, 2));
}

#[test]
fn rolled_back_follower_is_detected_by_both_peers() {
    let mut world = World::bootstrapped(3);
    for number in 1..=10 {
        world.put_key(number);
    }
    world.kill(2);
    let copy = world.copy_directory(2);
    world.restart(2);
    world.pass(50);
    // One write is enough, and the other follower learns of it within a heartbeat.
    world.put_key(11);
    world.pass(60);
    world.put_back(2, &copy);
    for node in [0, 1] {
        assert_matches!(
            world.forgotten(node, 2),
            Some(RollbackEvidence::Index(_) | RollbackEvidence::Boot(_)),
            "node {node}"
        );
    }
    // A restarted node that had not stored this yet learns it as soon as it is linked.
    world.kill(1);
    world.restart_alone(1);
    world.link(0, 1);
    world.link(1, 0);
    world.turn(0);
    world.deliver_all();
    assert!(world.forgotten(1, 2).is_some());
}

#[test]
fn rolled_back_leader_is_detected_by_its_followers() {
    let mut world = World::bootstrapped(3);
    world.put_key(1);
    let leader = world.leader().unwrap();
    world.kill(leader);
    let copy = world.copy_directory(leader);
    world.restart(leader);
    world.pass(600);
    let again = world.leader().unwrap();
    world.put_key(2);
    world.pass(60);
    world.put_back(leader, &copy);
    for node in (0..3).filter(|node| *node != leader) {
        assert!(world.forgotten(node, leader).is_some(), "node {node}, under leader {again}");
    }
}

#[test]
fn replaced_uncommitted_tail_is_not_mistaken_for_a_rollback() {
    let mut world = World::bootstrapped(3);
    for number in 1..=5 {
        world.put_key(number);
    }
    world.cut_off.insert(0);
    for number in 100..140 {
        world.ask(0, number, put(number, "tail", "lost"));
        world.pass(1);
    }
    let long = world.node(0).durable_index();
    world.pass(600);
    world.cut_off.remove(&0);
    world.pass(600);
    assert!(world.node(0).durable_index() < long, "its log has become shorter");
    for number in 6..=9 {
        world.put_key(number);
    }
    // `restart` links the nodes and asserts that none is rejected.
    for node in [0, 1, 2, 0] {
        world.kill(node);
        world.restart(node);
        world.pass(600);
    }
}

#[test]
fn restarts_in_small_clusters_are_not_mistaken_for_rollbacks() {
    for count in [1, 2] {
        let mut world = World::bootstrapped(count);
        for round in 0..5 {
            world.pass(600);
            for number in 1..=3 {
                world.put_key(round * 10 + number);
            }
            let node = round as usize % count;
            world.kill(node);
            world.restart(node);
        }
    }
}

#[test]
fn reported_progress_of_the_local_node_or_a_non_member_is_ignored() {
    let mut world = World::bootstrapped(3);
    let far = HighWaterMark { boot: BootNumber(99), before: LogIndex(0), index: LogIndex(1 << 40) };
    let high_water_mark = vec![(member(1), far), (member(77), far)];
    let status = kvstore_protocol::peer::PeerStatus {
        has_root_password: false,
        disk_space: DiskSpace::default(),
        high_water_mark,
        links: Vec::new(),
        version: String::new(),
        is_lagging: false,
        capacity: Capacity::default(),
    };
    let now = world.now;
    world.node(0).on_message(now, member(2), PeerMessage::PeerStatus(status));
    assert_eq!(
        (world.seen(0, 0), world.seen(0, 76)),
        (HighWaterMark::default(), HighWaterMark::default())
    );
    world.put_key(1);
}

#[test]
fn lagging_node_links_by_a_peers_configuration_until_it_catches_up() {
    let mut world = World::bootstrapped(3);
    let now = world.now;
    let last = world.node(0).raft().log().last_index();
    let place =
        |id| if id == 2 { "10.0.0.2:9001".to_owned() } else { format!("127.0.0.1:{}", 9000 + id) };
    let voters = (1..=3).map(|id| (member(id), place(id)));
    let moved =
        Configuration::bootstrap(ClusterId(77), VersionRange::SUPPORTED.highest, voters).unwrap();
    let mut is_taken = |index| {
        let join_accept = JoinAccept { index, configuration: moved.clone() };
        world.node(0).on_message(now, member(3), PeerMessage::JoinAccept(join_accept));
        world.node(0).configurations().last() == Some(&moved)
    };
    assert!(!is_taken(last) && is_taken(last.next()));
    assert_eq!(
        world.node(0).configuration(),
        Some(&cluster_of(3)),
        "only the log determines the quorum"
    );
    world.put_key(1);
    assert_eq!(world.node(0).configurations(), [cluster_of(3)]);
}

#[test]
fn uncommitted_entries_do_not_hide_a_peers_configuration() {
    let with_node_2_at = |address: &str| {
        let place =
            |id| if id == 2 { address.to_owned() } else { format!("127.0.0.1:{}", 9000 + id) };
        Configuration::bootstrap(
            ClusterId(77),
            VersionRange::SUPPORTED.highest,
            (1..=3).map(|id| (member(id), place(id))),
        )
        .unwrap()
    };
    let moved = with_node_2_at("10.0.0.2:9001");
    let address = "10.0.9.2:9001".to_owned();
    let seen = World::bootstrapped(3).node(0).seen_members();
    let change =
        RequestBody::ChangeMembers { seen, change: MemberChange::Move { id: NodeId(2), address } };
    for uncommitted in [put(1, "key", "value"), change] {
        let mut world = World::bootstrapped(3);
        world.kill(1);
        world.cut_off.insert(0);
        world.ask(0, 1, uncommitted);
        world.settle();
        let now = world.now;
        let log = world.node(0).raft().log();
        let index = log.last_index();
        let committed = log.committed();
        assert!(committed < index, "the leader has appended an entry that it cannot commit");
        let join_accept = JoinAccept { index, configuration: moved.clone() };
        world.node(0).on_message(now, member(3), PeerMessage::JoinAccept(join_accept));
        let known = world.node(0).configurations();
        assert!(known[0] == cluster_of(3) && known.contains(&moved), "{known:?}");
    }
}
