//! Tests from which addresses an invited node or a replacement may join.

use super::*;

fn replace_at(old: u64, new: Option<u64>, address: &str) -> MemberChange {
    let address = Some(address.to_owned());
    MemberChange::Replace { old: NodeId(old), new: new.map(NodeId), address }
}

fn add_at(id: u64, address: &str) -> MemberChange {
    let address = Some(address.to_owned());
    MemberChange::Add { id: NodeId(id), read_only: false, address, metadata: "".into() }
}

/// Returns the view of a leader with authentication or TLS, to which only node 2 responds.
fn secured(now: &Configuration) -> ClusterFacts {
    ClusterFacts { needs_addresses: true, ..facts(now, &[2]) }
}

fn secure_wish(now: &Configuration, change: &MemberChange) -> Result<Configuration, String> {
    match plan(now, &secured(now), change)? {
        ChangePlan::Change(next) => Ok(next),
        ChangePlan::Nothing => Ok(now.clone()),
    }
}

/// Returns whether a new directory that responds at `address` becomes member `id`.
fn joins(now: &Configuration, mut known: ClusterFacts, id: u64, address: &str) -> bool {
    let member = Member { id: NodeId(id), incarnation: Incarnation(100) };
    known.join_requests.insert(member.id, JoinRequest { member, address: address.to_owned() });
    newcomers_are_filled_in(now, &known).any(|next| next.member(member.id) == Some(member))
}

#[test]
fn replacement_joins_only_from_the_recorded_address_or_the_given_one() {
    let assert_only_at = |now: &Configuration, expected: &str| {
        for address in ["db3:9001", "db3:9999", "new:1"] {
            assert_eq!(joins(now, facts(now, &[2]), 3, address), address == expected, "{address}");
        }
    };
    let three = cluster(&[1, 2, 3]);
    let recorded = wish(&three, &[2], &replace(3, None)).unwrap();
    assert_only_at(&recorded, "db3:9001");
    for before in [three, recorded] {
        let moved = wish(&before, &[2], &replace_at(3, None, "new:1")).unwrap();
        assert_only_at(&moved, "new:1");
        for repeated in [replace(3, None), replace_at(3, None, "new:1")] {
            assert_eq!(plan(&moved, &secured(&moved), &repeated), Ok(ChangePlan::Nothing));
        }
    }
}

#[test]
fn new_id_needs_an_address_while_authentication_or_tls_is_on() {
    let three = cluster(&[1, 2, 3]);
    for change in [MemberChange::add(NodeId(4), false), replace(3, Some(4))] {
        assert!(secure_wish(&three, &change).unwrap_err().contains("the new node's address"));
    }
    for change in [add_at(4, "new:1"), replace_at(3, Some(4), "new:1")] {
        let now = secure_wish(&three, &change).unwrap();
        assert!(joins(&now, secured(&now), 4, "new:1") && !joins(&now, secured(&now), 4, "new:2"));
        assert!(secure_wish(&now, &replace(3, Some(4))).is_ok(), "the address is known by now");
    }
}

#[test]
fn earlier_invitation_without_an_address_admits_no_node_until_it_has_one() {
    let open = wish(&cluster(&[1, 2, 3]), &[2], &MemberChange::add(NodeId(4), false)).unwrap();
    assert!(joins(&open, facts(&open, &[2]), 4, "new:1"));
    assert!(!joins(&open, secured(&open), 4, "new:1"));
    let moved = MemberChange::Move { id: NodeId(4), address: "new:1".to_owned() };
    for change in [add_at(4, "new:1"), moved] {
        let now = secure_wish(&open, &change).unwrap();
        assert!(joins(&now, secured(&now), 4, "new:1"));
    }
}

#[test]
fn member_whose_address_was_taken_over_is_replaced_only_at_a_given_one() {
    let now = with_addresses(&cluster(&[1, 2, 3]), &[(NodeId(2), "db3:9001".to_owned())]).unwrap();
    let why = secure_wish(&now, &replace(3, None)).unwrap_err();
    assert!(why.contains(kvstore_protocol::client::ADDRESS_ADVICE), "{why}");
    assert!(secure_wish(&now, &replace_at(3, None, "new:1")).is_ok());
}

#[test]
fn replacement_may_take_the_address_of_no_other_member_than_the_dead_one() {
    let three = cluster(&[1, 2, 3]);
    assert!(secure_wish(&three, &replace_at(3, Some(4), "db3:9001")).is_ok());
    for change in [replace_at(2, Some(4), "db2:9001"), replace_at(3, None, "db2:9001")] {
        assert!(secure_wish(&three, &change).unwrap_err().contains("already has the address"));
    }
    assert!(secure_wish(&three, &replace_at(3, None, "no port")).is_err());
}

#[test]
fn only_voter_that_would_bootstrap_alone_invites_no_new_id() {
    let plan_alone = |now: &Configuration, change: &MemberChange| {
        plan(now, &ClusterFacts { join_advice: Some("Do this"), ..facts(now, &[2]) }, change)
    };
    let one = cluster(&[1]);
    for change in [add_at(4, "new:1"), MemberChange::add(NodeId(4), true), replace(1, Some(4))] {
        let why = plan_alone(&one, &change).unwrap_err();
        assert!(why.contains("second cluster") && why.ends_with(". Do this"), "{why}");
        assert!(plan_alone(&cluster(&[1, 2]), &change).is_ok(), "{change:?}");
        // An invitation from before a restart can still be repeated.
        let invited = wish(&one, &[], &change).unwrap();
        assert_eq!(plan_alone(&invited, &change), Ok(ChangePlan::Nothing));
    }
}
