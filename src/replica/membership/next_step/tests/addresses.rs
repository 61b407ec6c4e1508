//! Tests the addresses that an administrator gives to members, and the keys that a leader records.

use super::*;

fn describe(id: u64, address: &str) -> MemberChange {
    MemberChange::Describe {
        id: NodeId(id),
        address: Some(address.to_owned()),
        metadata: "m".into(),
    }
}

fn invite(id: u64, address: &str) -> MemberChange {
    MemberChange::Add {
        id: NodeId(id),
        read_only: false,
        address: Some(address.to_owned()),
        metadata: "m".into(),
    }
}

fn three() -> Configuration {
    cluster(&[1, 2, 3])
}

fn addresses(now: &Configuration, id: u64) -> Vec<&str> {
    now.record(NodeId(id)).unwrap().addresses().collect()
}

#[test]
fn responsive_member_keeps_its_address_until_it_is_reached_at_the_next_one() {
    let mistyped = wish(&three(), &[2, 3], &describe(1, "typo:1")).unwrap();
    let corrected = wish(&mistyped, &[2, 3], &describe(1, "new:1")).unwrap();
    assert_eq!(addresses(&corrected, 1), ["db1:9001", "new:1"]);
    assert_eq!(
        addresses(&wish(&corrected, &[2, 3], &describe(1, "db1:9001")).unwrap(), 1),
        ["db1:9001"]
    );

    let found_at = |address: &str| {
        let known =
            ClusterFacts { local_address: Some(address.to_owned()), ..facts(&corrected, &[2, 3]) };
        addresses_are_noted(&corrected, &known)
    };
    assert_eq!(found_at("db1:9001"), None);
    let Some(moved) = found_at("new:1") else { panic!("the member has not moved") };
    assert_eq!(addresses(&moved, 1), ["new:1"]);
}

#[test]
fn unresponsive_member_moves_immediately_and_keeps_its_directory() {
    let moved = wish(&three(), &[2], &describe(3, "new3:9001")).unwrap();
    assert_eq!(addresses(&moved, 3), ["new3:9001"]);
    assert_eq!(moved.member(NodeId(3)), Some(member(3)));
    assert!(!moved.record(NodeId(3)).unwrap().is_awaited());
}

#[test]
fn invitation_is_filled_only_from_its_address() {
    for (address, steps) in [("new4:9001", 1), ("elsewhere:9001", 0)] {
        let now = wish(&three(), &[2, 3], &invite(4, address)).unwrap();
        assert_eq!(newcomers_are_filled_in(&now, &come(&now, &[2, 3])).count(), steps, "{address}");
    }
}

#[test]
fn taken_address_or_id_is_rejected() {
    let now = wish(&three(), &[2, 3], &describe(2, "next:1")).unwrap();
    for change in [
        invite(4, "db2:9001"),
        invite(4, "next:1"),
        describe(3, "next:1"),
        invite(3, "free:1"),
        invite(0, "free:1"),
    ] {
        assert!(wish(&now, &[2, 3], &change).is_err(), "{change:?}");
    }
    assert!(wish(&now, &[2, 3], &invite(4, "free:1")).is_ok());
}

#[test]
fn member_that_a_majority_needs_keeps_its_address_while_it_pauses() {
    let mistyped = wish(&three(), &[], &describe(2, "typo:1")).unwrap();
    assert_eq!(addresses(&mistyped, 2), ["db2:9001", "typo:1"]);
}

#[test]
fn invitation_to_a_full_cluster_names_the_limit() {
    let grown = (4..=32)
        .try_fold(three(), |now, id| wish(&now, &[2, 3], &invite(id, &format!("new:{id}"))));
    assert_eq!(grown.unwrap_err(), "a cluster has at most 31 members: remove one first");
}

#[test]
fn invitation_keeps_its_address_when_a_member_is_found_there() {
    let now = wish(&three(), &[2, 3], &invite(4, "new:1")).unwrap();
    let next = with_addresses(&now, &[(NodeId(2), "new:1".to_owned())]).unwrap();
    assert_eq!(addresses(&next, 4), ["new:1"]);
}

#[test]
fn key_is_recorded_once_and_does_not_pass_to_a_replacement() {
    let keys = [(member(3), PublicKey([3; 32]))];
    let secret = ClusterSecret([1; 32]);
    let now = with_keys(&three(), &keys, secret).unwrap();
    assert_eq!(now.record(NodeId(3)).unwrap().key, Some(keys[0].1));
    assert_eq!(with_keys(&now, &keys, ClusterSecret([2; 32])), None, "the first secret stays");

    let lost =
        with_record(&now, NodeId(3), |record| record.goal = Some(Goal::ReplacedBy(record.id)))
            .unwrap();
    let Some(replaced) = newcomers_are_filled_in(&lost, &come(&lost, &[2])).next() else {
        panic!("the replacement has not joined")
    };
    assert_eq!(replaced.record(NodeId(3)).unwrap().key, None);
    assert_eq!(replaced.secret, Some(secret));
    assert_eq!(with_keys(&replaced, &keys, secret), None);
}
