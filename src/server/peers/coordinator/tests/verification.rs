//! Tests for dial-backs, which verify that an incoming connection comes from the node that it
//! names.

use std::assert_matches;

use kvstore_protocol::hello::VotersAt;

use super::*;
use crate::server::peers::trust::AlternateAddresses;

#[test]
fn unverified_claim_does_not_affect_the_existing_link() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.end_turn();
    peers.on_hello(at(5), connection(2), None, dialling(2, hello(2, 9))).unwrap();
    assert_eq!(peers.end_turn(), [Effect::DialBack(0)], "only node 2's address is dialled back");
    assert!(peers.is_claim(connection(2)) && !peers.is_handshaken(connection(2)));
    assert_eq!(peers.node_behind(connection(2)), None);
    assert_eq!(peers.link(member(2)), Some(connection(1)));
    peers.on_closed(at(6), connection(2));
    assert_eq!(peers.end_turn(), [], "closing a claim has no effects");
}

#[test]
fn forged_boot_number_is_rejected_and_the_real_node_links_afterwards() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_hello(at(5), connection(2), None, dialling(2, hello(2, 9))).unwrap();
    peers.dial_back(0);
    peers.end_turn();
    peers.on_confirmation(at(6), 0, &confirmation(2, 1, &[]));
    let effects = peers.end_turn();
    let [Effect::Reject(id, rejection)] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!(*id, connection(2));
    for word in [
        "from node 2",
        "at 10.0.0.2:9",
        "the peer list of node 1",
        "node 1 (10.0.0.1:9) in the peer list of node 2",
    ] {
        assert!(rejection.message.contains(word), "{word}: {}", rejection.message);
    }
    peers.on_dial_back_ended(at(6), 0, false);
    peers.on_closed(at(100), connection(1));
    connect_and_confirm(&mut peers, at(101), 3, hello(2, 1)).unwrap();
    assert_eq!(peers.link(member(2)), Some(connection(3)));
    assert!(!peers.end_turn().contains(&Effect::Dead(member(2))));
}

#[test]
fn claim_is_checked_again_when_it_is_confirmed() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), None, dialling(1, comes_with(1, 5))).unwrap();
    peers.dial_back(0);
    peers.on_high_water_mark(member(2), high_water_mark(1, 9, 9));
    peers.end_turn();
    peers.on_confirmation(at(1), 0, &confirmation(2, 1, &[1]));
    let effects = peers.end_turn();
    assert_matches!(&effects[..], [.., Effect::Reject(_, rejection)]
            if rejection.reason == RejectReason::StaleDirectory);
    assert_eq!(peers.link(member(2)), None);
}

#[test]
fn dial_closed_as_a_duplicate_is_no_longer_confirmed() {
    let mut peers = bootstrapped(2);
    let number = peers.hello(connection(1000)).dial;
    peers.on_hello(at(0), connection(1000), Some(0), hello(1, 1)).unwrap();
    connect_and_confirm(&mut peers, at(1), 1, hello(1, 1)).unwrap();
    assert!(
        peers.end_turn().contains(&Effect::Close(connection(1000))),
        "the connection dialled by the higher ID is closed"
    );
    assert_eq!(peers.confirmation(&dial_back_of(1, "10.0.0.1:9", &[number])).dials, []);
}

#[test]
fn replayed_hello_is_not_confirmed_by_the_real_node() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_hello(at(9_000), connection(2), None, dialling(2, hello(2, 1))).unwrap();
    peers.dial_back(0);
    peers.end_turn();
    peers.on_confirmation(at(9_001), 0, &confirmation(2, 1, &[77]));
    assert_eq!(peers.end_turn(), [Effect::Close(connection(2))]);
    assert_eq!(peers.link(member(2)), Some(connection(1)));
}

#[test]
fn claim_from_a_previous_boot_is_closed_without_an_error() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), None, dialling(1, hello(2, 1))).unwrap();
    peers.dial_back(0);
    peers.end_turn();
    peers.on_confirmation(at(1), 0, &confirmation(2, 2, &[]));
    assert_eq!(peers.end_turn(), [Effect::Close(connection(1))]);
    assert_eq!(peers.link(member(2)), None);
}

#[test]
fn reused_or_missing_dial_number_is_rejected() {
    let mut peers = bootstrapped(1);
    connect_and_confirm(&mut peers, at(0), 5, hello(2, 1)).unwrap();
    let again = peers.on_hello(at(1), connection(6), None, dialling(5, hello(2, 1)));
    assert_eq!(reason(again), RejectReason::NotConfirmed);
    let without = peers.on_hello(at(1), connection(7), None, hello(2, 1));
    assert_eq!(reason(without), RejectReason::NotConfirmed);
}

#[test]
fn confirmation_for_another_node_boot_or_dial_does_not_link() {
    for (response, is_settled) in [
        (confirmation(3, 1, &[2]), false),
        (confirmation(2, 2, &[2]), true),
        (Confirmation { incarnation: Incarnation(7), ..confirmation(2, 1, &[2]) }, false),
        (confirmation(2, 1, &[3]), true),
    ] {
        let mut peers = bootstrapped(1);
        peers.on_hello(at(0), connection(2), None, dialling(2, hello(2, 1))).unwrap();
        peers.dial_back(0);
        peers.on_hello(at(0), connection(3), None, dialling(3, hello(2, 1))).unwrap();
        peers.on_confirmation(at(1), 0, &response);
        assert_eq!(peers.link(member(2)), None, "{response:?}");
        assert_eq!(!peers.is_claim(connection(2)), is_settled, "{response:?}");
        assert!(
            peers.is_claim(connection(3)),
            "a claim that arrived after the dial-back stays open: {response:?}"
        );
    }
}

#[test]
fn flood_of_claims_causes_three_dial_backs_per_heartbeat() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.end_turn();
    let mut dial_backs = 0;
    let mut number = 2;
    for millis in 0..1000 {
        for _ in 0..10 {
            peers
                .on_hello(at(millis), connection(number), None, dialling(number, hello(2, 9)))
                .unwrap();
            number += 1;
        }
        peers.on_dial_back_timer(at(millis), 0);
        for effect in peers.end_turn() {
            if effect == Effect::DialBack(0) {
                dial_backs += 1;
                assert!(peers.dial_back(0).dials.len() <= 256);
                peers.on_confirmation(at(millis), 0, &confirmation(2, 1, &[]));
                peers.on_dial_back_ended(at(millis), 0, false);
            }
        }
    }
    assert_eq!(dial_backs, 3 * 1000 / HEARTBEAT.as_millis());
    assert_eq!(peers.link(member(2)), Some(connection(1)));
}

#[test]
fn node_confirms_only_its_open_dials() {
    let mut peers = bootstrapped(2);
    let number = peers.hello(connection(1000)).dial;
    assert_eq!(
        peers.hello(connection(1)).dial,
        DialNumber::NONE,
        "an incoming connection has no dial number"
    );
    let dial_back = dial_back_of(1, "node-1:1", &[DialNumber(1), number]);
    assert_eq!(peers.confirmation(&dial_back).dials, [number]);
    peers.on_dial_failed(at(1), 0, connection(1000), DialFailure::Other);
    assert_eq!(peers.confirmation(&dial_back).dials, []);
}

/// Makes every address in the log refuse connections, so that the members may be at the addresses
/// in `--peers`.
fn refuse_logged_addresses(peers: &mut Peers) {
    for slot in peers.book.slots() {
        if peers.book[slot].has_recorded_member() {
            peers.on_dial(slot, connection(slot as u32));
            peers.on_dial_failed(
                at(1),
                slot,
                connection(slot as u32),
                DialFailure::ConnectionRefused,
            );
        }
    }
}

#[test]
fn dial_forwarded_to_a_different_member_is_not_confirmed() {
    // Node 1 was seen at slot 0. An attacker then takes over that address and forwards the redial
    // to node 3.
    let mut peers = bootstrapped_behind_proxies(2);
    peers.on_hello(at(0), connection(1000), Some(0), hello(1, 1)).unwrap_err();
    peers.on_dial_failed(at(1), 0, connection(1000), DialFailure::Rejected);
    refuse_logged_addresses(&mut peers);
    peers.on_dial(0, connection(1002));
    let number = peers.hello(connection(1002)).dial;
    assert_eq!(peers.confirmation(&dial_back_of(3, "else:3", &[number])).dials, []);
    assert_eq!(peers.confirmation(&dial_back_of(1, "else:1", &[number])).dials, [number]);
    // Node 3's hello is not trusted at that address either.
    let rejection = peers.on_hello(at(2), connection(1002), Some(0), hello(3, 1)).unwrap_err();
    assert!(
        rejection.message.contains("node 3 responds at 192.0.2.1:9, where node 1 responded before"),
        "{rejection:?}"
    );
}

/// A joining node has no log entry yet, and may never receive a newer configuration. So it must
/// accept a member that has since moved to another member's address.
#[test]
fn joining_node_links_to_a_member_at_another_members_address() {
    let mut peers = peers(4, &[1], None);
    let membership =
        MembershipView { join_record: None, ..membership_of(&cluster_of(&[1, 2, 3, 4])) };
    peers.set_membership(at(1), membership);
    let slot = slot_at(&peers, "10.0.0.2:9");
    peers.on_dial(slot, connection(5));
    let number = peers.hello(connection(5)).dial;
    let third = PeerHello { advertise: "10.0.0.2:9".to_owned(), ..hello(3, 2) };
    assert_eq!(peers.confirmation(&dial_back_of(3, &third.advertise, &[number])).dials, [number]);
    peers.on_hello(at(2), connection(5), Some(slot), third).unwrap();
    assert_eq!(peers.link(member(3)), Some(connection(5)));
}

#[test]
fn dial_forwarded_to_a_member_listed_at_another_address_is_not_confirmed() {
    // This node has just started and has not reached any other node yet.
    let mut peers = bootstrapped_behind_proxies(2);
    refuse_logged_addresses(&mut peers);
    let to_first = peers.hello(connection(1000)).dial;
    let third = peers.address(1).to_owned();
    assert_eq!(peers.confirmation(&dial_back_of(3, &third, &[to_first])).dials, []);
    let to_third = peers.hello(connection(1001)).dial;
    assert_eq!(peers.confirmation(&dial_back_of(3, &third, &[to_third])).dials, [to_third]);
    // Behind proxies, node 3's advertised address is not in `--peers`, so nothing contradicts the
    // dial-back.
    assert_eq!(peers.confirmation(&dial_back_of(3, "else:3", &[to_first])).dials, [to_first]);
}

#[test]
fn claim_timeout_names_the_address_that_was_dialled_back() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(2), None, dialling(2, hello(2, 1))).unwrap();
    let message = peers
        .verifier()
        .rejection_of_overdue(connection(2))
        .expect("an unconfirmed claim has a rejection")
        .message;
    assert!(
        message.contains("node 2 does not respond at its advertised address 10.0.0.2:9"),
        "{message}"
    );
    peers.on_hello(at(0), connection(3), Some(1), hello(3, 1)).unwrap();
    assert_eq!(peers.verifier().rejection_of_overdue(connection(3)), None);
}

/// Returns the hello of a member that advertises a different address than the log records.
fn moved(id: u64, number: u32) -> PeerHello {
    PeerHello { advertise: format!("10.0.9.{id}:9"), ..dialling(number, hello(id, 1)) }
}

fn asked(peers: &mut Peers) -> Vec<String> {
    let effects = peers.end_turn();
    let entries = effects.into_iter().filter_map(|effect| match effect {
        Effect::DialBack(slot) | Effect::DialBackAfter(slot, _) => Some(slot),
        _ => None,
    });
    entries.map(|slot| peers.address(slot).to_owned()).collect()
}

#[test]
fn new_address_is_dialled_back_only_after_the_old_one_refuses_connections() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), None, moved(2, 1)).unwrap();
    assert_eq!(asked(&mut peers), ["10.0.0.2:9"]);
    peers.on_dial_back_started(0);
    peers.dial_back(0);
    peers.on_dial_back_ended(at(1), 0, true);
    assert!(asked(&mut peers).contains(&"10.0.9.2:9".to_owned()));
    let there = (0..9).find(|slot| peers.address(*slot) == "10.0.9.2:9").unwrap();
    peers.on_dial_back_started(there);
    peers.dial_back(there);
    peers.on_confirmation(at(2), there, &confirmation(2, 1, &[1]));
    assert_eq!(peers.link(member(2)), Some(connection(1)));
    let up = Effect::Up(member(2), BootNumber(1), "10.0.9.2:9".to_owned(), VersionRange::SUPPORTED);
    assert!(peers.end_turn().contains(&up));
}

#[test]
fn clone_at_a_listed_address_is_rejected_while_the_member_is_at_its_logged_address() {
    let mut peers = bootstrapped_behind_proxies(1);
    assert_eq!(
        reason(peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1))),
        RejectReason::Early
    );
    assert_eq!(peers.link(member(2)), None);
    let local = (0..9).find(|slot| peers.address(*slot) == "10.0.0.2:9").unwrap();
    peers.on_dial(local, connection(7));
    peers.on_hello(at(1), connection(7), Some(local), hello(2, 1)).unwrap();
    assert_eq!(peers.link(member(2)), Some(connection(7)));
}

#[test]
fn unresponsive_members_are_trusted_at_listed_addresses_only_without_a_leader() {
    for has_leader in [false, true] {
        let mut peers = bootstrapped_behind_proxies(1);
        peers.set_has_leader(at(0), has_leader);
        for slot in peers.book.slots() {
            if peers.book[slot].has_recorded_member() {
                peers.on_dial(slot, connection(slot as u32));
                peers.on_dial_failed(at(1), slot, connection(slot as u32), DialFailure::Other);
            }
        }
        assert_eq!(
            peers.on_hello(at(2), connection(1000), Some(0), moved(2, 0)).is_err(),
            has_leader
        );
        assert_eq!(peers.link(member(2)).is_some(), !has_leader);
    }
}

/// A process at the listed address relays the handshakes of node 2, which has restarted since its
/// address refused.
#[test]
fn member_that_advertises_its_logged_address_is_not_trusted_at_another() {
    let mut peers = bootstrapped_behind_proxies(1);
    refuse_logged_addresses(&mut peers);
    assert_eq!(
        reason(peers.on_hello(at(2), connection(1000), Some(0), hello(2, 2))),
        RejectReason::Early
    );
    peers.on_hello(at(3), connection(9), None, dialling(9, hello(2, 2))).unwrap();
    respond_at(&mut peers, at(4), "192.0.2.2:9", Some(confirmation(2, 2, &[9])));
    assert_eq!(peers.link(member(2)), None);
    respond_at(&mut peers, at(5), "10.0.0.2:9", Some(confirmation(2, 2, &[9])));
    assert_eq!(peers.link(member(2)), Some(connection(9)));
}

#[test]
fn unknown_node_is_rejected_until_a_member_introduces_it_and_vouches_for_it() {
    let mut peers = bootstrapped(1);
    let outsider = PeerHello { joined: LogIndex(u64::MAX), ..dialling(1, hello(9, 1)) };
    assert_eq!(
        reason(peers.on_hello(at(0), connection(1), None, outsider.clone())),
        RejectReason::Early
    );
    assert_eq!(peers.end_turn(), []);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap();
    peers.on_introduction(at(0), connection(1000), cluster_of(&[1, 2, 3, 9]));
    assert_eq!(
        reason(peers.on_hello(at(0), connection(1), None, outsider.clone())),
        RejectReason::Early
    );
    let vouched = [member(9)].into();
    peers.set_membership(
        at(1),
        MembershipView { vouched, ..membership_of(&cluster_of(&[1, 2, 3])) },
    );
    peers.end_turn();
    peers
        .on_hello(at(2), connection(2), None, PeerHello { dial: DialNumber(2), ..outsider })
        .unwrap();
    assert_eq!(asked(&mut peers), ["10.0.0.9:9"]);
}

#[test]
fn incoming_connection_before_bootstrap_triggers_an_immediate_dial() {
    let mut peers = peers(2, &[3], None);
    peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::ConnectionRefused);
    assert_matches!(
        peers.end_turn()[..],
        [Effect::DialAfter(0, _)],
        "a refused dial is retried after a pause"
    );
    connect_and_confirm(&mut peers, at(1), 3, hello_before_bootstrap(3, &[])).unwrap();
    assert!(
        peers.end_turn().contains(&Effect::Dial(0)),
        "the node is dialled immediately, because only outgoing dials count for a bootstrap"
    );
}

#[test]
fn clone_running_beside_its_original_is_reported_as_a_clone() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    let clone = PeerHello { advertise: "10.0.0.9:9".to_owned(), ..hello(2, 1) };
    peers.on_hello(at(200), connection(2), None, dialling(2, clone)).unwrap();
    peers.dial_back(0);
    peers.end_turn();
    peers.on_confirmation(at(201), 0, &confirmation(2, 1, &[]));
    let effects = peers.end_turn();
    let [Effect::Reject(_, rejection)] = &effects[..] else { panic!("{effects:?}") };
    let expected = "node 2 is already running at 10.0.0.2:9 with the same data directory, so the \
         process at 10.0.0.9:9 is a clone";
    assert!(rejection.message.contains(expected), "{}", rejection.message);
}

/// Nodes start one after another, so a dial from before the bootstrap says nothing about whether a
/// member has moved.
#[test]
fn dial_results_from_before_bootstrap_do_not_let_a_clone_in() {
    for has_answered in [false, true] {
        let mut peers = peers(1, &[2, 3], None);
        if has_answered {
            peers
                .on_hello(at(0), connection(1000), Some(0), hello_before_bootstrap(2, &[]))
                .unwrap();
        } else {
            peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::ConnectionRefused);
        }
        peers.set_membership(at(1), membership_of(&cluster_of(&[1, 2, 3])));
        let clone = PeerHello { advertise: "10.0.0.9:9".to_owned(), ..hello(2, 2) };
        peers.on_hello(at(200), connection(2), None, dialling(2, clone)).unwrap();
        let asked: Vec<&str> = peers.book.slots().map(|slot| peers.address(slot)).collect();
        assert_eq!(asked, ["10.0.0.2:9", "10.0.0.3:9"], "answered: {has_answered}");
    }
}

/// Returns the member address that each pending link-up effect reports to the replica.
fn found_at(peers: &mut Peers) -> Vec<String> {
    let effects = peers.end_turn().into_iter();
    let found = effects.filter_map(|effect| match effect {
        Effect::Up(_, _, address, _) => Some(address),
        _ => None,
    });
    found.collect()
}

/// Returns node 1 and its slot for `listed`, another address of node 2. Node 2's address in the log
/// refuses connections.
fn with_node_2_elsewhere(listed: &str, leads_to: &str) -> (Peers, usize) {
    let mut peers = bootstrapped(1);
    peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::ConnectionRefused);
    let slot = peers.book.find_or_list(listed);
    peers.on_looked_up(at(0), listed, &Ok(vec![leads_to.parse().unwrap()]));
    peers.on_dial(slot, connection(7));
    peers.end_turn();
    (peers, slot)
}

#[test]
fn moved_member_found_by_host_name_is_reported_at_its_new_address_after_a_dial_back() {
    let (mut peers, by_name) = with_node_2_elsewhere("db2:9", "10.0.9.2:9");
    peers.on_hello(at(1), connection(7), Some(by_name), moved(2, 0)).unwrap();
    assert_eq!(found_at(&mut peers), [""], "its certificate may be valid only for the name");
    respond_at(&mut peers, at(2), "10.0.9.2:9", Some(confirmation(2, 1, &[])));
    assert_eq!(found_at(&mut peers), ["10.0.9.2:9"]);
}

#[test]
fn advertised_address_is_reported_once_any_connection_verifies_it() {
    let (mut peers, proxy) = with_node_2_elsewhere("proxy:9", "192.0.2.2:9");
    peers.on_hello(at(1), connection(7), Some(proxy), moved(2, 0)).unwrap();
    assert_eq!(
        found_at(&mut peers),
        [""],
        "a response through a proxy does not verify the advertised address"
    );
    peers.on_hello(at(2), connection(8), None, moved(2, 8)).unwrap();
    let local = (0..9).find(|slot| peers.address(*slot) == "10.0.9.2:9").unwrap();
    peers.on_dial_back_started(local);
    peers.dial_back(local);
    peers.on_confirmation(at(3), local, &confirmation(2, 1, &[8]));
    assert_eq!(
        peers.link(member(2)),
        Some(connection(7)),
        "the connection dialled by the lower ID is kept"
    );
    assert_eq!(found_at(&mut peers), ["10.0.9.2:9"]);
}

#[test]
fn new_node_advertising_another_nodes_address_is_rejected_with_a_hint() {
    let mut peers = peers(1, &[2, 3], None);
    let hello = |id, place: u64| PeerHello {
        cluster: None,
        advertise: format!("10.0.0.{place}:9"),
        ..hello(id, 1)
    };
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 2)).unwrap();
    for (place, other) in [(1, 1), (2, 2)] {
        let rejection =
            peers.on_hello(at(1), connection(1001), Some(1), hello(3, place)).unwrap_err();
        let expected = format!("nodes {other} and 3 both advertise 10.0.0.{place}:9");
        assert!(rejection.message.contains(&expected), "{rejection:?}");
    }
    peers.on_hello(at(2), connection(1001), Some(1), hello(3, 3)).unwrap();
}

#[test]
fn move_from_a_silent_address_is_followed_only_if_a_newer_log_has_it_and_there_is_no_leader() {
    let voters = |ids: &[u64]| {
        Some(VotersAt { index: LogIndex(5), voters: ids.iter().map(|id| member(*id)).collect() })
    };
    let recorded = PeerHello {
        has_moved: false,
        last_index: LogIndex(9),
        committed_voters: voters(&[1, 2, 3]),
        ..moved(2, 1)
    };
    for (case, hello, has_leader, is_linked) in [
        ("a missed move", recorded.clone(), false, true),
        ("the leader will send it", recorded.clone(), true, false),
        ("a clone", PeerHello { has_moved: true, ..recorded.clone() }, false, false),
        (
            "an image from before a move",
            PeerHello { last_index: LogIndex(1), ..recorded.clone() },
            false,
            false,
        ),
        (
            "a clone that has led alone",
            PeerHello { committed_voters: voters(&[2]), ..recorded.clone() },
            false,
            false,
        ),
    ] {
        let mut peers = bootstrapped(1);
        peers.set_has_leader(at(0), has_leader);
        peers.on_dial_failed(at(50), 0, connection(1000), DialFailure::Other);
        // The dial-back to the old address is still in flight when the new one responds.
        peers.on_hello(at(100), connection(1), None, hello).unwrap();
        if peers.book.find("10.0.9.2:9").is_some() {
            respond_at(&mut peers, at(401), "10.0.9.2:9", Some(confirmation(2, 1, &[1])));
        }
        assert_eq!(peers.link(member(2)).is_some(), is_linked, "{case}");
    }
}

#[test]
fn member_receives_each_configuration_once_however_long_its_log_is() {
    let reported = |peers: &mut Peers| {
        let effects = peers.end_turn().into_iter();
        effects.filter(|effect| matches!(effect, Effect::SendJoinAccept(..))).count()
    };
    // Entries 5 and later may come from a deposed leader.
    for last_index in [4, 5, 9] {
        let mut peers = bootstrapped(1);
        let moved = |since| MembershipView {
            committed: LogIndex(since),
            since: LogIndex(since),
            ..membership_of(&cluster_of(&[1, 2, 3]))
        };
        peers.set_membership(at(0), moved(5));
        let comes = PeerHello { last_index: LogIndex(last_index), ..hello(2, 1) };
        peers.on_hello(at(0), connection(1000), Some(0), comes).unwrap();
        assert_eq!(reported(&mut peers), 1);
        peers.set_membership(at(1), moved(5));
        peers.resend_join_accepts();
        assert_eq!(reported(&mut peers), 0);
        peers.set_membership(at(2), moved(6));
        assert_eq!(
            reported(&mut peers),
            1,
            "a new configuration is sent, because the leader may have moved"
        );
    }
}

fn slot_at(peers: &Peers, address: &str) -> usize {
    peers.book.find(address).unwrap()
}

/// Completes the dial-back to `address` with the given response, or with a refused connection if
/// that is `None`.
fn respond_at(peers: &mut Peers, now: Instant, address: &str, response: Option<Confirmation>) {
    let slot = slot_at(peers, address);
    peers.on_dial_back_timer(now, slot);
    peers.on_dial_back_started(slot);
    peers.dial_back(slot);
    response.iter().for_each(|response| peers.on_confirmation(now, slot, response));
    peers.on_dial_back_ended(now, slot, response.is_none());
}

#[test]
fn clone_waits_for_a_fresh_check_of_the_originals_address() {
    for is_back in [true, false] {
        let mut peers = bootstrapped(1);
        peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::ConnectionRefused);
        peers.on_hello(at(100), connection(1), None, moved(2, 1)).unwrap();
        respond_at(&mut peers, at(101), "10.0.9.2:9", Some(confirmation(2, 1, &[1])));
        assert_eq!(peers.link(member(2)), None);
        respond_at(&mut peers, at(102), "10.0.0.2:9", is_back.then(|| confirmation(2, 1, &[])));
        respond_at(&mut peers, at(120), "10.0.9.2:9", Some(confirmation(2, 1, &[1])));
        assert_eq!(peers.link(member(2)).is_some(), !is_back);
    }
}

#[test]
fn clone_waits_for_a_fresh_lookup_of_the_originals_name() {
    let records = vec![voter(1, "10.0.0.1:9"), voter(2, "two:9")];
    let mut peers = peers_at(1, Vec::new(), Some(configuration_of(records)));
    let found = Ok(vec!["10.0.0.2:9".parse().unwrap()]);
    peers.on_looked_up(at(0), "two:9", &found);
    peers.on_hello(at(600), connection(1), None, moved(2, 1)).unwrap();
    for (millis, is_linked) in [(601, false), (650, true)] {
        respond_at(&mut peers, at(millis), "two:9", None);
        respond_at(&mut peers, at(millis), "10.0.9.2:9", Some(confirmation(2, 1, &[1])));
        assert_eq!(peers.link(member(2)).is_some(), is_linked);
        peers.on_looked_up(at(millis + 1), "two:9", &found);
    }
}

#[test]
fn vouching_does_not_cover_a_node_that_has_moved() {
    let mut peers = bootstrapped(1);
    let vouched = [member(9)].into();
    peers.set_membership(
        at(0),
        MembershipView { vouched, ..membership_of(&cluster_of(&[1, 2, 3])) },
    );
    let clone = PeerHello { joined: LogIndex(50), has_moved: true, ..moved(9, 1) };
    assert_eq!(reason(peers.on_hello(at(1), connection(1), None, clone)), RejectReason::Early);
    assert!(!peers.hello(connection(2)).has_moved);
    let identity =
        LocalIdentity { advertise: "10.0.9.1:9".to_owned(), key: key_of(1), ..peers.view.identity };
    peers.view = ClusterView::new(identity, peers.view.membership.clone(), &[]);
    assert!(peers.hello(connection(2)).has_moved);
}

#[test]
fn rejection_at_a_members_address_triggers_a_dial_back() {
    let mut peers = bootstrapped(1);
    peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::Rejected);
    assert_eq!(asked(&mut peers), ["10.0.0.2:9"]);
    respond_at(&mut peers, at(1), "10.0.0.2:9", Some(confirmation(7, 1, &[])));
    assert_eq!(
        peers.book.alternate_addresses(&peers.view, member(2)),
        AlternateAddresses::Anywhere
    );
}

#[test]
fn dial_back_after_a_rejection_tries_every_address_of_the_name() {
    let records = vec![voter(1, "10.0.0.1:9"), voter(2, "two:9")];
    let mut peers = peers_at(1, Vec::new(), Some(configuration_of(records)));
    let found: Vec<SocketAddr> =
        ["[::2]:9", "10.0.0.2:9"].map(|address| address.parse().unwrap()).into();
    peers.on_looked_up(at(0), "two:9", &Ok(found.clone()));
    let slot = slot_at(&peers, "two:9");
    peers.identify_rejecting_node(at(0), slot);
    let mut tried = BTreeSet::new();
    for millis in [100, 200] {
        assert_eq!(asked(&mut peers), ["two:9"]);
        tried.insert(peers.on_dial_back_started(slot));
        peers.on_dial_back_ended(at(millis), slot, true);
    }
    assert_eq!(tried, found.into_iter().collect());
    assert!(asked(&mut peers).is_empty());
}

#[test]
fn late_dial_back_response_does_not_count_as_no_response() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), None, moved(2, 1)).unwrap();
    respond_at(&mut peers, at(100), "10.0.0.2:9", Some(confirmation(7, 1, &[])));
    assert_eq!(peers.book[0].seen, ProbeResult::Node(member(7)));
}

#[test]
fn listed_address_is_redialled_with_a_pause_after_a_rejection() {
    let mut peers = bootstrapped_behind_proxies(1);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap_err();
    peers.end_turn();
    peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::Rejected);
    assert_matches!(peers.end_turn()[..], [Effect::DialAfter(0, pause)] if pause > Duration::ZERO);
}

#[test]
fn node_rejected_as_stale_drops_its_links_and_accepts_no_more() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap();
    peers.on_rejected_as_stale("node 3 says so".to_owned());
    assert!(peers.end_turn().contains(&Effect::Down(member(2))));
    assert!(connect_and_confirm(&mut peers, at(9_000), 1, hello(2, 1)).is_err());
    assert!(peers.on_hello(at(9_000), connection(1001), Some(1), hello(3, 1)).is_err());
    assert_eq!(peers.connections().count(), 0);
}

#[test]
fn node_keeps_following_despite_a_rollback_only_while_it_has_a_leader() {
    for has_leader in [true, false] {
        let mut peers = bootstrapped(1);
        peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap();
        peers.set_has_leader(at(0), has_leader);
        peers.on_rejected_as_stale("node 3 says so".to_owned());
        assert_eq!(peers.link(member(2)).is_some(), has_leader);
    }
}
