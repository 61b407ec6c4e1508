//! Tests that a node with pinned addresses trusts no address from a hello, and still finds new members.

use kvstore_core::wire::entry::{MemberRecord, MemberRole};

use super::*;

const ATTACKER: &str = "192.0.2.66:9";

/// Returns node 1. It was started with nodes 2, 3 and 4 as its peers, which are the entries 0, 1 and 2.
fn pinned(configuration: Configuration) -> Peers {
    let mut peers = peers(1, &[2, 3, 4], Some(configuration));
    peers.pin_addresses();
    peers
}

fn changed(change: impl FnOnce(&mut Vec<MemberRecord>)) -> Configuration {
    let mut records = cluster_of(&[1, 2, 3]).records().to_vec();
    change(&mut records);
    Configuration::new(ClusterId(9), 2, records).unwrap()
}

fn refuse(peers: &mut Peers, entry: usize) {
    peers.on_dial_failed(at(0), entry, connection(1000 + entry as u32), DialFailure::ConnectionRefused);
}

/// Dials `entry`, where a node responds with `hello`. Returns whether that node then has a link.
fn links_at(peers: &mut Peers, entry: usize, hello: PeerHello) -> bool {
    let (id, node) = (connection(2000 + entry as u32), hello.member());
    peers.on_dial(entry, id);
    peers.on_hello(at(1), id, Some(entry), hello).is_ok() && peers.link(node) == Some(id)
}

fn newer_member(id: u64) -> PeerHello {
    PeerHello { joined: LogIndex(50), ..hello(id, 1) }
}

fn vouch_for(peers: &mut Peers, id: u64) {
    let vouched = [member(id)].into();
    peers.set_membership(at(1), MembershipView { vouched, ..membership_of(&cluster_of(&[1, 2, 3])) });
}

#[test]
fn dead_or_vouched_member_is_not_sought_at_the_address_in_a_hello() {
    for (is_pinned, hello) in
        [false, true].into_iter().flat_map(|is| [(is, hello(2, 2)), (is, newer_member(9))])
    {
        let mut peers = bootstrapped(1);
        peers.view.is_pinned = is_pinned;
        refuse(&mut peers, 0);
        vouch_for(&mut peers, 9);
        let forged = dialling(1, PeerHello { advertise: ATTACKER.to_owned(), ..hello });
        let _ = peers.on_hello(at(1), connection(1), None, forged);
        assert_eq!(peers.book.find(ATTACKER).is_none(), is_pinned);
    }
}

#[test]
fn dead_member_is_not_trusted_at_the_address_of_another_or_a_former_member() {
    let mut peers = pinned(cluster_of(&[1, 2, 3]));
    (0..2).for_each(|entry| refuse(&mut peers, entry));
    for (entry, expected) in [(2, false), (1, false), (0, true)] {
        let hello = PeerHello { advertise: peers.address(entry).to_owned(), ..hello(2, 2) };
        assert_eq!(links_at(&mut peers, entry, hello), expected, "{entry}");
    }
}

#[test]
fn member_is_trusted_at_both_of_its_addresses_whatever_it_advertises() {
    for address in ["10.0.0.2:9", "10.0.0.22:9"] {
        let mut peers = pinned(changed(|records| records[1].next_address = "10.0.0.22:9".to_owned()));
        let entry = peers.book.find(address).unwrap();
        assert!(links_at(&mut peers, entry, PeerHello { advertise: "10.0.0.1:9".to_owned(), ..hello(2, 1) }));
    }
}

#[test]
fn invitation_goes_to_the_node_at_its_address_despite_a_forged_hello() {
    let address = "10.0.0.4:9".to_owned();
    let invitation = MemberRecord::invited(NodeId(4), MemberRole::Joining, address.clone());
    let mut peers = pinned(changed(|records| records.push(invitation)));
    let real = hello_before_bootstrap(4, &[]);
    let forged = PeerHello { advertise: ATTACKER.to_owned(), incarnation: Incarnation(666), ..real.clone() };
    for (number, hello) in [(1, real), (2, forged)] {
        assert_eq!(
            reason(peers.on_hello(at(0), connection(number), None, dialling(number, hello))),
            RejectReason::Early
        );
    }
    assert_eq!(peers.take_effects(), [Effect::DialBack(2)]);
    peers.on_dial_back_started(2);
    peers.dial_back(2);
    peers.on_confirmation(at(1), 2, &confirmation(4, 1, &[]));
    assert_eq!(peers.take_effects(), [Effect::JoinRequest(JoinRequest { member: member(4), address })]);
}

#[test]
fn lagging_node_links_to_the_successor_of_a_member_at_the_same_address() {
    let mut peers = peers(1, &[], Some(cluster_of(&[1, 2, 3])));
    peers.pin_addresses();
    assert!(links_at(&mut peers, 0, PeerHello { advertise: "10.0.0.2:9".to_owned(), ..newer_member(9) }));
}

#[test]
fn unknown_member_at_a_listed_address_is_trusted_only_once_most_members_are_dead() {
    let mut peers = pinned(cluster_of(&[1, 2, 3]));
    for entry in 0..2 {
        assert!(!links_at(&mut peers, 2, newer_member(4)));
        refuse(&mut peers, entry);
    }
    assert!(links_at(&mut peers, 2, newer_member(4)));
}

#[test]
fn introduced_address_is_trusted_while_the_member_is_vouched_for_and_there_is_no_leader() {
    let mut peers = pinned(cluster_of(&[1, 2, 3]));
    assert!(links_at(&mut peers, 0, hello(2, 1)));
    peers.on_introduction(at(1), connection(2000), cluster_of(&[1, 2, 3, 9]));
    assert!(!peers.is_address_of_cluster("10.0.0.9:9"));
    vouch_for(&mut peers, 9);
    for has_leader in [false, true, false] {
        peers.set_has_leader(at(1), has_leader);
        assert_eq!(peers.is_address_of_cluster("10.0.0.9:9"), !has_leader);
    }
    let entry = peers.book.find("10.0.0.9:9").unwrap();
    assert!(peers.take_effects().contains(&Effect::Dial(entry)));
    assert!(links_at(&mut peers, entry, newer_member(9)));
}

#[test]
fn only_a_pinned_node_sends_its_latest_configuration_on_a_new_link_and_after_a_change() {
    for is_pinned in [false, true] {
        let mut peers = bootstrapped(1);
        peers.view.is_pinned = is_pinned;
        assert!(links_at(&mut peers, 0, hello(2, 1)));
        let both = vec![cluster_of(&[1, 2, 3]), cluster_of(&[1, 2, 3, 9])];
        peers.set_membership(
            at(2),
            MembershipView { configurations: both.clone(), ..membership_of(&both[0]) },
        );
        for latest in both {
            assert_eq!(peers.effects.contains(&Effect::Introduce(connection(2000), latest)), is_pinned);
        }
    }
}

#[test]
fn dial_of_a_former_members_address_is_not_confirmed_to_a_current_member() {
    let mut peers = pinned(cluster_of(&[1, 2, 3, 5]));
    for (address, expected) in [("10.0.0.4:9", false), ("10.0.0.5:9", true)] {
        let entry = peers.book.find(address).unwrap();
        let dial = connection(2000 + entry as u32);
        peers.on_dial(entry, dial);
        let dials = vec![peers.hello(dial).dial];
        let dial_back = DialBack { node: NodeId(5), advertise: "10.0.0.5:9".to_owned(), dials };
        assert_eq!(peers.confirmation(&dial_back).dials == dial_back.dials, expected, "{address}");
    }
}

#[test]
fn removed_member_is_trusted_after_a_restart_only_if_its_removal_may_be_uncommitted() {
    let log = [cluster_of(&[1, 2, 3, 4]), cluster_of(&[1, 2, 3]), cluster_of(&[1, 2, 3, 5])];
    for (length, expected) in [(2, true), (3, false)] {
        let mut peers = pinned(log[0].clone());
        let configurations = log[..length].to_vec();
        peers.set_membership(at(0), MembershipView { configurations, ..membership_of(&log[0]) });
        assert_eq!(links_at(&mut peers, 2, hello(4, 1)), expected, "{length}");
    }
}
