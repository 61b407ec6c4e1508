//! The check of the invariants can fail. Each test bypasses the rules to damage a valid state.

use super::*;
use crate::server::peers::links::EstablishedConnection;

/// Returns node 1, whose link to node 2 is connection 1.
fn linked() -> Peers {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers
}

fn overwrite_link(peers: &mut Peers, hello: PeerHello) {
    peers.links.insert(connection(1), EstablishedConnection::new(hello, true, true, at(0)));
}

#[test]
fn undamaged_state_passes() {
    linked().check_invariants();
}

#[test]
#[should_panic(expected = "is in another cluster")]
fn link_to_another_cluster_is_detected() {
    let mut peers = linked();
    overwrite_link(&mut peers, PeerHello { cluster: Some(ClusterId(1)), ..hello(2, 1) });
    peers.check_invariants();
}

#[test]
#[should_panic(expected = "has not proven its key")]
fn link_with_the_wrong_key_is_detected() {
    let mut peers = linked();
    overwrite_link(&mut peers, PeerHello { key: Some(key_of(7).public()), ..hello(2, 1) });
    peers.check_invariants();
}

#[test]
#[should_panic(expected = "a link must lead to its member")]
fn link_to_the_wrong_member_is_detected() {
    let mut peers = linked();
    overwrite_link(&mut peers, hello(3, 1));
    peers.check_invariants();
}

#[test]
#[should_panic(expected = "a claim counts as verified")]
fn claim_that_is_a_link_is_detected() {
    let mut peers = linked();
    peers.add_claim(at(0), connection(1), dialling(5, hello(3, 1))).unwrap();
    peers.check_invariants();
}
