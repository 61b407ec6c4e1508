//! Tests for how nodes discover each other, lose and restore links, and bootstrap a cluster.

use std::assert_matches;
use std::collections::BTreeSet;

use kvstore_protocol::peer::JoinAccept;

use super::*;
use crate::server::peers::dial_wait;
use crate::verdict::State;

#[test]
fn nodes_started_in_sequence_are_bootstrapped_by_the_lowest_id() {
    let mut world = World::new();
    for id in [3, 1, 2] {
        world.start(id, 1, &[1, 2, 3], None);
        world.pass(300);
    }
    let bootstrap = world.inbound(1).into_iter().find_map(|inbound| match inbound {
        Inbound::Bootstrap(configuration) => Some(configuration),
        _ => None,
    });
    let configuration = bootstrap.expect("node 1 bootstraps the cluster");
    assert!(configuration.members().eq([1, 2, 3].map(member)));
    // The other nodes must receive the configuration before any other message.
    world.node(1).bus.set_membership(membership_of(&configuration));
    world.node(1).bus.send(member(2), &heartbeat(1));
    world.settle();
    let reported = Inbound::Message(
        member(1),
        PeerMessage::JoinAccept(JoinAccept { index: LogIndex(1), configuration }),
    );
    let mut heard = world.inbound(2);
    heard.retain(|inbound| matches!(inbound, Inbound::Message(..)));
    assert_eq!(heard, [reported.clone(), Inbound::Message(member(1), heartbeat(1))]);
    assert!(world.inbound(3).contains(&reported));
}

#[test]
fn configuration_is_resent_until_the_node_has_joined() {
    let mut world = World::new();
    world.start(1, 1, &[1, 2], Some(cluster_of(&[1, 2])));
    world.start(2, 1, &[1, 2], None);
    world.pass(1_000);
    let is_reported =
        |inbound: &Inbound| matches!(inbound, Inbound::Message(_, PeerMessage::JoinAccept(_)));
    assert!(world.inbound(2).iter().filter(|inbound| is_reported(inbound)).count() >= 3);
    world.node(2).bus.set_membership(membership_of(&cluster_of(&[1, 2])));
    world.settle();
    world.inbound(2);
    world.pass(1_000);
    assert_eq!(world.inbound(2), []);
}

#[test]
fn each_pair_of_nodes_ends_with_one_connection() {
    let mut world = World::bootstrapped(3);
    for node in &world.nodes {
        assert_eq!(node.bus.connections.len(), 2, "node {}", node.id);
    }
    world.node(2).bus.send(member(3), &heartbeat(7));
    world.node(2).bus.flush();
    world.settle();
    assert_eq!(world.inbound(3), [Inbound::Message(member(2), heartbeat(7))]);
}

#[test]
fn blocked_link_does_not_delay_heartbeats_to_other_nodes() {
    let mut world = World::bootstrapped(3);
    let stuck = world.node(1).bus.link(member(2)).unwrap();
    let bytes = vec![7; 1 << 20];
    world.node(1).bus.connections.queue(stuck, FrameKind::Message, |out| out.put(&bytes));
    world.node(1).bus.flush(); // This fills the socket, because node 2 is not reading.
    let unsent = |world: &mut World| {
        world.node(1).bus.connections.get(stuck).map(|connection| connection.stream.unsent())
    };
    let before = unsent(&mut world).expect("the link is still open");
    assert!(before > 0);
    for round in 1..=3 {
        world.node(1).bus.send(member(2), &heartbeat(round));
        world.node(1).bus.send(member(3), &heartbeat(round));
        world.node(1).bus.flush();
        world.turn_of(2);
        assert_eq!(world.inbound(3), [Inbound::Message(member(1), heartbeat(round))]);
    }
    assert!(unsent(&mut world) > Some(before), "the blocked link stays open and its output grows");
}

/// Delivers the next `bytes` bytes of a large frame from node 1 to node 2. Returns whether node 2
/// counts the link as having unread input.
fn drip(world: &mut World, bytes: usize) -> bool {
    let link = world.node(2).bus.link(member(1)).unwrap();
    let mut frame = Writer::new();
    frame::encode(FrameKind::Message, &mut frame, |out| out.put(&[7; 1 << 20]));
    let come = world.node(2).bus.connections.get(link).unwrap().stream.input.len();
    world.network.arrive(address(2), link, &frame.into_bytes()[come..come + bytes]);
    world.settle();
    world.node(2).bus.has_unread(member(1))
}

#[test]
fn partial_frame_counts_as_unread_while_bytes_keep_arriving() {
    let mut world = World::bootstrapped(2);
    assert!(!world.node(2).bus.has_unread(member(1)));
    assert!(world.node(2).bus.is_drained(member(1)));
    for _ in 0..20 {
        assert!(drip(&mut world, 10_000));
        world.pass(29);
        assert!(world.node(2).bus.has_unread(member(1)));
    }
    world.pass(1);
    assert!(
        !world.node(2).bus.has_unread(member(1)),
        "no bytes arrived for one heartbeat interval"
    );
    assert!(!world.node(2).bus.is_drained(member(1)), "the frame is still incomplete");
    assert!(drip(&mut world, 1));
    (0..world.network.pipes()).for_each(|pipe| world.network.reset(pipe));
    world.turn_of(1);
    assert!(!world.node(2).bus.has_unread(member(1)), "the link is lost");
}

#[test]
fn trickling_frame_counts_as_unread_for_a_limited_time() {
    let mut world = World::bootstrapped(2);
    let began = world.now;
    while drip(&mut world, 1) {
        assert!(
            world.now.since(began) < Duration::from_secs(1),
            "a trickling frame is awaited for too long"
        );
        world.pass(10);
    }
    assert!(
        world.now.since(began) >= Duration::from_millis(840),
        "the wait must allow 1 MiB at 10 Mbit/s"
    );
}

#[test]
fn arrival_time_limit_restarts_with_each_frame() {
    let mut world = World::bootstrapped(2);
    let link = world.node(2).bus.link(member(1)).unwrap();
    let mut frame = Writer::new();
    frame::encode(FrameKind::Message, &mut frame, |out| heartbeat(1).encode(out));
    let frame = frame.into_bytes();
    for _ in 0..100 {
        // Deliver the rest of one frame and the start of the next.
        let come = world.node(2).bus.connections.get(link).unwrap().stream.input.len();
        world.network.arrive(address(2), link, &[&frame[come..], &frame[..7]].concat());
        world.pass(20);
        assert!(world.node(2).bus.has_unread(member(1)));
    }
    assert_eq!(world.inbound(2).len(), 100);
}

#[test]
fn randomly_broken_links_converge_to_one_link_per_pair() {
    for seed in 0..60 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = World::new();
        let mut boots = [0; 4];
        let mut start = |world: &mut World, id: usize| {
            boots[id] += 1;
            world.nodes.retain(|node| node.id != id as u64);
            world.start(id as u64, boots[id], &[1, 2, 3], Some(cluster_of(&[1, 2, 3])));
        };
        (1..=3).for_each(|id| start(&mut world, id));
        for _ in 0..30 {
            match rng.random_range(0..10) {
                0 if seed % 2 == 0 => start(&mut world, rng.random_range(1..=3)),
                1..5 => world.network.reset(rng.random_range(0..world.network.pipes())),
                5..8 => world.pass(rng.random_range(1..20)),
                _ => drop(world.turn_of(rng.random_range(0..3))),
            }
        }
        world.pass(5_000);
        let is_dead = |inbound: &Inbound| matches!(inbound, Inbound::PeerDead(_));
        let found_dead = world.nodes.iter().any(|node| node.inbound.iter().any(is_dead));
        assert!(
            seed % 2 == 0 || !found_dead,
            "seed {seed}: a node was reported dead although none restarted"
        );
        for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
            assert_eq!(world.node(from).bus.connections.len(), 2, "seed {seed}, node {from}");
            world.inbound(to);
            world.node(from).bus.send(member(to), &heartbeat(7));
            world.node(from).bus.flush();
            world.settle();
            let expected = [Inbound::Message(member(from), heartbeat(7))];
            assert_eq!(world.inbound(to), expected, "seed {seed}, {from} to {to}");
        }
    }
}

#[test]
fn bootstrap_with_restarts_and_broken_links_creates_one_cluster() {
    for seed in 0..60 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = World::new();
        let mut boots = [0; 4];
        let mut durable: [Option<Configuration>; 4] = [None, None, None, None];
        let mut bootstrapped = BTreeSet::new();
        for step in 0..80 {
            let id = rng.random_range(1..=3_usize);
            match rng.random_range(0..10) {
                0..2 if step < 40 => {
                    boots[id] += 1;
                    world.nodes.retain(|node| node.id != id as u64);
                    world.start(id as u64, boots[id], &[1, 2, 3], durable[id].clone());
                }
                2..5 if step < 40 && world.network.pipes() > 0 => {
                    world.network.reset(rng.random_range(0..world.network.pipes()));
                }
                // Persist configurations only now and then, so that a node can crash before its
                // configuration is durable.
                5..7 => {
                    for node in &mut world.nodes {
                        let reported = node.inbound.drain(..).find_map(|inbound| match inbound {
                            Inbound::Bootstrap(configuration) => Some(configuration),
                            Inbound::Message(_, PeerMessage::JoinAccept(join_accept)) => {
                                Some(join_accept.configuration)
                            }
                            _ => None,
                        });
                        let durable = &mut durable[node.id as usize];
                        if let Some(configuration) = reported.filter(|_| durable.is_none()) {
                            bootstrapped.insert(configuration.cluster);
                            node.bus.set_membership(membership_of(&configuration));
                            *durable = Some(configuration);
                        }
                    }
                }
                _ => world.pass(rng.random_range(1..300)),
            }
        }
        assert!(bootstrapped.len() <= 1, "seed {seed}: {bootstrapped:?}");
        if world.nodes.len() == 3 {
            assert!(durable[1..].iter().all(Option::is_some), "seed {seed}: {durable:?}");
        }
    }
}

#[test]
fn killed_node_is_reported_dead_by_all_peers_immediately() {
    let mut world = World::bootstrapped(3);
    world.kill(1);
    world.settle();
    for id in [2, 3] {
        let expected = [Inbound::LinkDown(member(1)), Inbound::PeerDead(member(1))];
        assert_eq!(world.inbound(id), expected, "node {id}");
    }
}

#[test]
fn exiting_node_is_reported_dead_once_its_listener_closes() {
    let mut world = World::bootstrapped(2);
    world.kill(1);
    world.network.close_new_connections(address(1));
    world.pass(20);
    assert_eq!(world.inbound(2), [Inbound::LinkDown(member(1))]);
    world.network.stop_listening(address(1));
    world.pass(6);
    assert_eq!(world.inbound(2), [Inbound::PeerDead(member(1))]);
}

#[test]
fn restarted_node_is_linked_again_and_its_previous_boot_reported_dead() {
    let mut world = World::bootstrapped(2);
    world.nodes.retain(|node| node.id != 1);
    world.start(1, 2, &[1, 2], Some(cluster_of(&[1, 2])));
    world.pass(10);
    let inbound = world.inbound(2);
    assert_eq!(inbound[..2], [Inbound::LinkDown(member(1)), Inbound::PeerDead(member(1))]);
    assert_eq!(
        inbound[2],
        Inbound::LinkUp(member(1), BootNumber(2), address(1).to_string(), VersionRange::SUPPORTED)
    );
}

#[test]
fn rejection_of_an_outdated_node_names_the_release_to_install() {
    let mut world = World::bootstrapped(2);
    let hello = PeerHello { versions: OUTDATED_VERSIONS, ..forged::hello_of(2, 2, 7) };
    let mut outdated = world.client(1);
    outdated.send(FrameKind::PeerHello, |out| hello.encode(out));
    world.settle();
    let rejection = outdated.receive_reject();
    assert_eq!(rejection.reason, RejectReason::ClusterVersion);
    assert!(rejection.message.starts_with("node 2 cannot take part: it needs kvstore 0.6"));
    world.pass(3_000);
    assert_eq!(world.inbound(1), []);
}

#[test]
fn member_that_restarts_with_an_outdated_build_is_neither_linked_nor_reported_dead() {
    let mut world = World::bootstrapped(2);
    world.nodes.retain(|node| node.id != 2);
    let mut configuration = cluster_of(&[1, 2]);
    configuration.cluster_version = OUTDATED_VERSIONS.highest;
    world.versions = OUTDATED_VERSIONS;
    world.start(2, 2, &[1, 2], Some(configuration));
    // Each node dials the other several times.
    world.pass(5_000);
    assert_eq!(world.inbound(1), [Inbound::LinkDown(member(2))]);
}

#[test]
fn nodes_of_different_clusters_reject_each_other() {
    let mut world = World::new();
    let mut other = cluster_of(&[1, 2]);
    other.cluster = ClusterId(8);
    world.start(1, 1, &[1, 2], Some(cluster_of(&[1, 2])));
    world.start(2, 1, &[1, 2], Some(other));
    world.pass(3_000);
    assert_eq!(world.inbound(1), []);
    assert_eq!(world.inbound(2), []);
    for node in &world.nodes {
        assert!(node.bus.connections.len() < 20, "rejected connections are closed");
    }
}

#[test]
fn unresponsive_node_times_out_without_delaying_other_links() {
    let mut world = World::new();
    let _idle = world.network.listen(address(2));
    world.start(1, 1, &[1, 2, 3], Some(cluster_of(&[1, 2, 3])));
    world.start(3, 1, &[1, 2, 3], Some(cluster_of(&[1, 2, 3])));
    world.pass(10);
    assert_matches!(world.inbound(1)[..], [Inbound::LinkUp(Member { id: NodeId(3), .. }, ..), ..]);
    world.pass(10_000);
    assert!(world.node(1).bus.connections.len() <= 3);
}

/// Returns whether every running node has a link to every other.
fn all_are_linked(world: &World) -> bool {
    let ids: Vec<u64> = world.nodes.iter().map(|node| node.id).collect();
    let reaches_all = |node: &TestNode| {
        let mut others = ids.iter().filter(|other| **other != node.id);
        others.all(|other| node.bus.link(member(*other)).is_some())
    };
    world.nodes.iter().all(reaches_all)
}

/// Returns all permutations of `ids`.
fn orders(ids: &[u64]) -> Vec<Vec<u64>> {
    let begun_with = |first: &u64| {
        let rest: Vec<u64> = ids.iter().copied().filter(|id| id != first).collect();
        orders(&rest).into_iter().map(|order| [&[*first], &order[..]].concat()).collect::<Vec<_>>()
    };
    if ids.is_empty() { vec![Vec::new()] } else { ids.iter().flat_map(begun_with).collect() }
}

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn nodes_that_swap_addresses_find_each_other() {
    let ids = [1, 2, 3, 4];
    for order in orders(&ids) {
        // `stays` is whether nodes that keep their address also keep running. `dead` is a node that
        // is not started again, or 0 for none.
        for (stays, dead) in [(false, 0), (true, 0), (false, 1), (true, 4)] {
            let mut world = World::bootstrapped(4);
            let moved = ids.into_iter().zip(&order).filter(|(id, place)| !stays || id != *place);
            let moved: Vec<(u64, u64)> = moved.map(|(id, place)| (id, *place)).collect();
            moved.iter().for_each(|(id, _)| world.kill(*id));
            for (id, place) in moved.iter().filter(|(id, _)| *id != dead) {
                world.start_at(*place, *id, 2, &ids, Some(cluster_of(&ids)));
                world.pass(7);
            }
            world.pass(3_000);
            assert!(all_are_linked(&world), "{order:?}, {stays}, {dead}");
        }
    }
}

/// Starts node 1, the only voter, at address 2 although its log records address 1. `list` is its
/// `--peers`.
fn only_voter_elsewhere(world: &mut World, list: &[u64]) {
    world.start_at(2, 1, 2, list, Some(cluster_of(&[1])));
    world.nodes.last_mut().unwrap().id = 2;
}

#[test]
fn clone_of_the_only_voter_exits_while_the_original_runs() {
    for list in [&[][..], &[1]] {
        let mut world = World::new();
        world.start(1, 2, &[], Some(cluster_of(&[1])));
        world.pass(dial_wait(true).as_millis() as u64);
        only_voter_elsewhere(&mut world, list);
        let now = world.now;
        assert!(
            world.node(2).bus.links.peers.evidence(now).states.contains(&State::MayBeClone)
                && !world.node(1).bus.links.peers.evidence(now).states.contains(&State::MayBeClone)
        );
        world.pass(10);
        let inbound = world.inbound(2);
        let is_reported = |reported: &str| {
            reported.contains("node 1 is already running at 10.0.0.1:9000")
                && reported.contains("is a clone")
        };
        assert_matches!(&inbound[..], [Inbound::Unfit(reported)] if is_reported(reported));
        assert_eq!(world.inbound(1), [], "the original node keeps running");
    }
}

#[test]
fn only_voter_at_its_old_address_exits_if_peers_lists_its_moved_clone() {
    let mut world = World::new();
    only_voter_elsewhere(&mut world, &[]);
    world.pass(5_000);
    world.start(1, 2, &[2], Some(cluster_of(&[1])));
    world.pass(10);
    assert_matches!(&world.inbound(1)[..], [Inbound::Unfit(why)] if why.contains("10.0.0.2:9000"));
    assert_eq!(world.inbound(2), [], "the node at the new address keeps running");
}

#[test]
fn clone_of_the_only_voter_finds_the_moved_original_through_peers() {
    let mut world = World::new();
    world.start_at(3, 1, 2, &[], Some(cluster_of(&[1])));
    only_voter_elsewhere(&mut world, &[3]);
    world.pass(10);
    assert_matches!(&world.inbound(2)[..], [Inbound::Unfit(why)] if why.contains("10.0.0.3:9000"));
}

#[test]
fn moved_only_voter_waits_until_its_old_address_refuses_or_two_seconds_pass() {
    for (is_idle, wait) in [(false, dial_wait(true).as_millis()), (true, 2_000)] {
        let mut world = World::new();
        let _idle = is_idle.then(|| world.network.listen(address(1)));
        only_voter_elsewhere(&mut world, &[]);
        let began = world.now;
        while world.nodes[0].bus.links.peers.evidence(world.now).states.contains(&State::MayBeClone)
        {
            world.pass(1);
        }
        assert_eq!(world.now.since(began).as_millis(), wait);
        world.pass(5_000);
        assert_eq!(world.inbound(2), []);
        assert!(world.node(2).bus.connections.len() <= 1, "the old address is not dialled forever");
    }
}

#[test]
fn dial_waits_for_the_lookup_if_two_introductions_arrive_in_one_read() {
    let mut world = World::bootstrapped(2);
    let cluster = cluster_of(&[1, 2]);
    let membership = MembershipView { vouched: [member(9)].into(), ..membership_of(&cluster) };
    world.node(1).bus.set_membership(membership);
    world.settle();
    let _ninth = world.network.listen(address(9));
    let pipes = world.network.pipes();

    // The first introduction queues a dial, and the second reuses its entry for a host name.
    for address in ["10.0.0.9:9000", "nine:9000"] {
        let mut records = cluster.records().to_vec();
        records.push(voter(9, address));
        world.node(2).bus.send(member(1), &PeerMessage::Introduction(configuration_of(records)));
    }
    world.settle();
    assert_eq!(world.network.pipes(), pipes);
    assert_eq!(world.node(1).bus.take_look_ups(), ["nine:9000"]);

    let now = world.now;
    world.node(1).bus.on_looked_up(now, "nine:9000", &Ok(vec![address(9)]));
    assert_eq!(world.network.pipes(), pipes + 1);
}

#[test]
fn distant_nodes_are_linked_if_the_heartbeat_interval_covers_their_round_trip() {
    let heartbeat = Duration::from_millis(800);
    let mut world = World { heartbeat, ..World::new() };
    for id in [1, 2] {
        world.start(id, 1, &[1, 2], Some(cluster_of(&[1, 2])));
    }
    // The nodes take turns, so a response arrives one heartbeat interval after its request.
    for place in [0, 1].repeat(20) {
        world.now += heartbeat / 2;
        world.nodes[place].bus.fire_timers(world.now);
        world.turn_of(place);
    }
    assert!(all_are_linked(&world));
}

#[test]
fn link_stays_open_while_a_frame_arrives_however_slowly() {
    let mut world = World::bootstrapped(2);
    let link = world.node(2).bus.link(member(1)).unwrap();
    let mut frame = Writer::new();
    frame::encode(FrameKind::Message, &mut frame, |out| heartbeat(1).encode(out));
    for byte in frame.as_slice() {
        let connections = &mut world.node(2).bus.connections;
        connections.get_mut(link).unwrap().stream.output().put(&[*byte]);
        connections.flush(link);
        world.settle();
        world.now += Duration::from_secs(9);
        world.pass(1);
    }
    assert_eq!(world.inbound(1), [Inbound::Message(member(2), heartbeat(1))]);
}

/// Returns two members, whose dials stay in progress until the test finishes them.
fn with_held_dials() -> World {
    let mut world = World { limits: Limits { unknown: 64, ..LIMITS }, ..World::new() };
    world.network.hold_dials(true);
    for id in [1, 2] {
        world.start(id, 1, &[1, 2], Some(cluster_of(&[1, 2])));
    }
    world
}

#[test]
fn nodes_are_linked_although_each_connect_outlasts_the_first_timeout() {
    for tenths in [4, 12] {
        let mut world = with_held_dials();
        let mut dialled = vec![0; tenths];
        for step in 0..100 {
            dialled.push(world.network.pipes());
            (dialled[step]..dialled[step + 1]).for_each(|pipe| world.network.finish_dial(pipe));
            world.pass(100);
        }
        assert!(all_are_linked(&world), "connects take {tenths} tenths of a second");
    }
}

#[test]
fn partition_leaves_two_connects_in_flight_and_ends_within_one_timeout() {
    for length in [500, 3_000, 10_100] {
        let mut world = with_held_dials();
        // Only the dials of node 1 are counted.
        world.nodes.pop();
        world.pass(length);
        assert!(world.node(1).bus.connections.len() <= 2);
        world.network.hold_dials(false);
        let pipes = world.network.pipes();
        world.pass(300 + 80);
        assert_eq!(world.network.pipes(), pipes + 1, "the next dial connects");
        assert_eq!(world.node(1).bus.connections.len(), 1, "the overdue connect is closed");
    }
}

#[test]
fn member_that_can_only_dial_out_is_reported_with_its_address_while_it_runs() {
    let mut world = World::new();
    world.start(2, 1, &[1, 2], Some(cluster_of(&[1, 2])));
    world.network.stop_listening(address(2));
    world.start(1, 1, &[1, 2], Some(cluster_of(&[1, 2])));
    world.pass(15_000);
    assert_eq!(world.node(1).bus.unreachable_members(), [(NodeId(2), "10.0.0.2:9000")]);
    assert!(world.node(1).bus.warnings()[0].message.contains("at 10.0.0.2:9000"));
    world.kill(2);
    world.pass(11_000);
    assert_eq!(world.node(1).bus.warnings(), []);
}
