//! Tests for the edge cases of the rules that decide which nodes are trusted.

use super::*;

#[test]
fn rejection_names_its_sender_only_if_the_receiver_acts_on_it() {
    let peers = bootstrapped(1);
    for (rejection, has_sender) in [
        (Reject::new(RejectReason::StaleDirectory, ""), true),
        (Reject::new(RejectReason::OldBoot, ""), true),
        (Reject::of_removal(LogIndex(7), ""), true),
        (Reject::of_removal(LogIndex::ZERO, ""), false),
        (Reject::new(RejectReason::Early, ""), false),
    ] {
        let sent = peers.address_to(connection(1), &hello(2, 1), rejection);
        assert_eq!(sent.sender.is_some(), has_sender, "{sent:?}");
    }
}

#[test]
fn removal_on_a_link_counts_only_while_the_sender_is_a_current_member() {
    let mut peers = bootstrapped(1);
    let link = connection(1000);
    peers.on_hello(at(0), link, Some(0), hello(2, 1)).unwrap();
    assert_eq!(peers.on_rejection(at(0), link, None, &removal_by(None)), Some(LogIndex(7)));
    let configurations = vec![cluster_of(&[1, 2, 3]), cluster_of(&[1, 3])];
    peers.set_membership(
        at(1),
        MembershipView { configurations, ..membership_of(&cluster_of(&[1, 2, 3])) },
    );
    assert_eq!(peers.on_rejection(at(1), link, None, &removal_by(None)), None);
}

#[test]
fn only_a_sole_voter_suspects_itself_when_an_unknown_node_claims_a_later_join() {
    let joined_at = |index| PeerHello { joined: LogIndex(index), ..hello(4, 1) };
    let mut sole = peers(1, &[], Some(cluster_of(&[1])));
    assert_eq!(reason(sole.may_link(None, &joined_at(2))), RejectReason::Contradiction);
    assert_eq!(reason(sole.may_link(None, &joined_at(1))), RejectReason::Removed);
    assert_eq!(reason(bootstrapped(1).may_link(None, &joined_at(2))), RejectReason::Early);
    let configurations = vec![cluster_of(&[1, 2]), cluster_of(&[1])];
    sole.set_membership(
        at(0),
        MembershipView { configurations, ..membership_of(&cluster_of(&[1, 2])) },
    );
    assert_eq!(reason(sole.may_link(None, &joined_at(2))), RejectReason::Early);
}

#[test]
fn verified_rejection_for_another_reason_does_not_end_links() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap();
    peers.on_rejection(at(0), connection(1000), None, &Reject::new(RejectReason::Busy, "busy"));
    assert_eq!(peers.link(member(2)), Some(connection(1000)));
}

#[test]
fn node_with_a_leader_links_to_a_member() {
    let mut peers = bootstrapped(1);
    peers.set_has_leader(at(0), true);
    assert_eq!(peers.may_link(None, &hello(2, 1)), Ok(()));
}

#[test]
fn joining_node_that_was_rejected_as_an_old_copy_makes_no_link_of_an_earlier_connection() {
    let accepted_into =
        |ids: &[u64]| MembershipView { join_record: None, ..membership_of(&cluster_of(ids)) };
    let mut peers = peers(1, &[2, 3], None);
    connect_and_confirm(&mut peers, at(0), 1, hello(2, 1)).unwrap();
    peers.set_membership(at(1), accepted_into(&[1, 3]));
    assert!(peers.is_handshaken(connection(1)));
    assert_eq!(peers.link(member(2)), None);

    let sender = Some(Box::new(hello(3, 1)));
    let rejection = Reject { sender, ..Reject::new(RejectReason::StaleDirectory, "") };
    peers.on_rejection(at(2), connection(1001), Some(1), &rejection);
    peers.set_membership(at(3), accepted_into(&[1, 2, 3]));
    assert_eq!(peers.link(member(2)), None);
    assert!(!peers.is_handshaken(connection(1)));
}

#[test]
fn node_of_0_5_gets_only_the_upgrade_hint_although_it_supports_the_cluster_version() {
    let mut peers = bootstrapped(1);
    let of_release =
        |highest| PeerHello { versions: VersionRange { lowest: 4, highest }, ..hello(2, 1) };
    let member = of_release(5);
    let with_taken_id = PeerHello { cluster: None, incarnation: Incarnation(99), ..member.clone() };
    for old in [member, with_taken_id] {
        let rejection = connect_and_confirm(&mut peers, at(0), 1, old.clone()).unwrap_err();
        let message = "node 2 cannot take part: it needs kvstore 0.6 or later. To skip a release, \
                       stop all nodes, and start them with the new one";
        assert_eq!(
            peers.address_to(connection(1), &old, rejection),
            Reject::new(RejectReason::ClusterVersion, message)
        );
    }
    assert_eq!(connect_and_confirm(&mut peers, at(0), 1, of_release(6)), Ok(()));
}
