//! Tests for when a node with an empty data directory must not bootstrap a cluster.

use std::assert_matches;

use super::*;
use crate::server::peers::bootstrap::{BootstrapOptions, Veto};

fn bootstraps(peers: &mut Peers) -> bool {
    peers.end_turn().iter().any(|effect| matches!(effect, Effect::Bootstrap(_)))
}

/// Delivers `hello` on an incoming connection. The node does not know the sender's address, so it
/// rejects the connection.
fn dial_with(peers: &mut Peers, hello: PeerHello) {
    peers.on_hello(at(1), connection(7), None, dialling(7, hello)).unwrap_err();
}

/// Returns node 2 after it has dialled node 1, its only peer, and received that node's hello.
fn second_of_two() -> Peers {
    let mut peers = just_started(2, vec!["10.0.0.1:9".to_owned()], None);
    peers.on_hello(at(0), connection(1000), Some(0), hello_before_bootstrap(1, &[1, 2])).unwrap();
    peers.end_turn();
    peers
}

fn agrees_to_bootstrap(peers: &Peers) -> bool {
    peers.hello(connection(1000)).met.contains(&member(2))
}

#[test]
fn node_without_peers_bootstraps_only_after_the_delay() {
    let mut peers = just_started(1, Vec::new(), None);
    for _ in 0..dial_wait_pauses(true) {
        assert_matches!(peers.waiting(), Some(WaitReason::Veto(Veto::Delay(_))));
        assert!(!bootstraps(&mut peers));
        peers.on_redial_pause_elapsed();
    }
    assert!(bootstraps(&mut peers));
}

#[test]
fn node_that_a_cluster_has_dialled_never_bootstraps() {
    let mut peers = just_started(1, Vec::new(), None);
    dial_with(&mut peers, hello(7, 1));
    pass_bootstrap_delay(&mut peers);
    assert_eq!(peers.end_turn(), [], "an unverified dial must not store anything or stop the node");
    assert_eq!(peers.waiting(), Some(WaitReason::Veto(Veto::Dialled(NodeId(7), ClusterId(9)))));
}

#[test]
fn dialled_node_without_peers_says_that_it_must_list_a_member() {
    let mut peers = just_started(1, Vec::new(), None);
    dial_with(&mut peers, hello(7, 1));
    let message = peers.waiting().unwrap().to_string();
    assert!(message.contains("its peer list names no member"), "{message}");
}

#[test]
fn dial_of_another_cluster_does_not_prevent_a_planned_bootstrap() {
    let mut peers = second_of_two();
    let options = BootstrapOptions { new_cluster: Some(ClusterId(5)), ..Default::default() };
    peers.configure_bootstrap(options, true);
    dial_with(&mut peers, hello(7, 1));
    assert!(agrees_to_bootstrap(&peers));
}

#[test]
fn dial_of_a_node_without_a_durable_cluster_does_not_prevent_a_bootstrap() {
    for hello in
        [hello_before_bootstrap(7, &[]), PeerHello { last_index: LogIndex::ZERO, ..hello(7, 1) }]
    {
        let mut peers = just_started(1, Vec::new(), None);
        dial_with(&mut peers, hello);
        pass_bootstrap_delay(&mut peers);
        assert!(bootstraps(&mut peers));
    }
}

#[test]
fn node_agrees_to_a_bootstrap_after_its_delay_and_withdraws_when_a_cluster_dials() {
    let mut peers = second_of_two();
    assert!(!agrees_to_bootstrap(&peers));
    pass_bootstrap_delay(&mut peers);
    assert!(agrees_to_bootstrap(&peers));
    assert_eq!(peers.end_turn(), [Effect::Hello(connection(1000))]);
    dial_with(&mut peers, hello(7, 1));
    assert!(!agrees_to_bootstrap(&peers));
    assert_eq!(peers.end_turn(), [Effect::Hello(connection(1000))]);
}

#[test]
fn node_with_join_neither_bootstraps_nor_agrees_to_a_bootstrap() {
    for mut peers in [just_started(2, Vec::new(), None), second_of_two()] {
        peers.configure_bootstrap(BootstrapOptions { join: true, ..Default::default() }, true);
        pass_bootstrap_delay(&mut peers);
        assert!(!bootstraps(&mut peers) && !agrees_to_bootstrap(&peers));
        assert_eq!(peers.waiting(), Some(WaitReason::Veto(Veto::Join)));
    }
}

#[test]
fn node_bootstraps_once_and_records_the_advertised_addresses() {
    let mut peers = peers_at(1, vec!["192.0.2.2:9".to_owned()], None);
    peers.on_hello(at(0), connection(1000), Some(0), hello_before_bootstrap(2, &[1, 2])).unwrap();
    let configuration = peers.end_turn().into_iter().find_map(|effect| match effect {
        Effect::Bootstrap(configuration) => Some(configuration),
        _ => None,
    });
    assert_eq!(
        configuration.unwrap().records().iter().map(|record| &record.address).collect::<Vec<_>>(),
        ["10.0.0.1:9", "10.0.0.2:9"]
    );
    peers.bootstrap_if_ready();
    assert!(!bootstraps(&mut peers));
}

#[test]
fn node_whose_only_peer_address_leads_to_itself_does_not_bootstrap() {
    let mut peers = peers(1, &[2], None);
    peers.on_hello_from_self(at(0), connection(1000), Some(0), &hello(1, 1)).unwrap();
    assert!(!bootstraps(&mut peers));
}
