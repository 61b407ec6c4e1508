//! Rejections that report a removal or an outdated directory.

use super::*;

#[test]
fn removal_counts_only_from_a_current_member_at_its_address() {
    let mut peers = bootstrapped(1);
    let dial = connection(1000);
    peers.on_high_water_mark(
        member(2),
        HighWaterMark { boot: BootNumber(2), ..HighWaterMark::default() },
    );
    for sender in [
        None,
        Some(hello(3, 2)),
        Some(hello(2, 1)),
        Some(PeerHello { cluster: Some(ClusterId(8)), ..hello(2, 2) }),
        Some(PeerHello { incarnation: Incarnation(7), ..hello(2, 2) }),
    ] {
        assert_eq!(
            peers.on_rejection(at(0), dial, Some(0), &removal_by(sender.clone())),
            None,
            "{sender:?}"
        );
    }
    let removal = removal_by(Some(hello(2, 2)));
    assert_eq!(
        peers.on_rejection(at(0), dial, None, &removal),
        None,
        "the connection is not a link"
    );
    assert_eq!(peers.on_rejection(at(0), dial, Some(0), &removal), Some(LogIndex(7)));
    peers.set_committed(LogIndex(7));
    assert_eq!(
        peers.on_rejection(at(0), dial, Some(0), &removal),
        None,
        "the committed log contradicts it"
    );

    // Simulate a restart, after which the configuration from before the removal of node 2 is still
    // listed.
    let configurations = vec![cluster_of(&[1, 2, 3]), cluster_of(&[1, 3])];
    peers.set_membership(
        at(1),
        MembershipView { configurations, ..membership_of(&cluster_of(&[1, 2, 3])) },
    );
    assert_eq!(peers.on_rejection(at(1), dial, Some(0), &removal), None);
}

#[test]
fn removal_is_reported_only_by_a_node_that_has_applied_it() {
    let mut peers = bootstrapped(1);
    assert_eq!(
        connect_and_confirm(&mut peers, at(0), 1, hello(4, 1)).unwrap_err().removed,
        Some(LogIndex::ZERO)
    );
    let removed = BTreeMap::from([(member(4), LogIndex(7))]);
    peers.set_membership(
        at(1),
        MembershipView { removed, ..membership_of(&cluster_of(&[1, 2, 3])) },
    );
    assert_eq!(
        connect_and_confirm(&mut peers, at(1), 1, hello(4, 1)).unwrap_err().removed,
        Some(LogIndex(7))
    );
}

#[test]
fn stale_directory_rejection_drops_links_only_if_its_sender_is_verified() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap();
    for (sender, stays_linked) in
        [(None, true), (Some(hello(4, 1)), true), (Some(hello(3, 1)), false)]
    {
        let rejection = Reject {
            sender: sender.map(Box::new),
            ..Reject::new(RejectReason::StaleDirectory, "old")
        };
        peers.on_rejection(at(0), connection(1001), Some(1), &rejection);
        assert_eq!(peers.link(member(2)).is_some(), stays_linked);
    }
}
