//! Who says that it is a node is believed when that node confirms the dial.

use super::*;
use crate::server::peers::address_book::AlternateAddresses;

#[test]
fn claim_waits_for_the_node_that_it_names_and_changes_nothing_meanwhile() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.take_effects();
    peers.on_hello(at(5), connection(2), None, dialling(2, hello(2, 9))).unwrap();
    assert_eq!(peers.take_effects(), [Effect::DialBack(0)], "only its own address is asked");
    assert!(peers.is_claim(connection(2)) && !peers.is_handshaken(connection(2)));
    assert_eq!(peers.node_behind(connection(2)), None);
    assert_eq!(peers.link(member(2)), Some(connection(1)));
    peers.on_closed(at(6), connection(2));
    assert_eq!(peers.take_effects(), [], "nor does its end");
}

#[test]
fn forged_boot_is_refused_and_the_true_one_is_linked_afterwards() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_hello(at(5), connection(2), None, dialling(2, hello(2, 9))).unwrap();
    peers.dial_back(0);
    peers.take_effects();
    peers.on_confirmation(at(6), 0, &confirmation(2, 1, &[]));
    let effects = peers.take_effects();
    let [Effect::Reject(id, rejection)] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!(*id, connection(2));
    for word in
        ["from node 2", "at 10.0.0.2:9", "--peers of node 1", "node 1, 10.0.0.1:9, in --peers of node 2"]
    {
        assert!(rejection.message.contains(word), "{word}: {}", rejection.message);
    }
    peers.on_dial_back_ended(at(6), 0, false);
    peers.on_closed(at(100), connection(1));
    come_in(&mut peers, at(101), 3, hello(2, 1)).unwrap();
    assert_eq!(peers.link(member(2)), Some(connection(3)));
    assert!(!peers.take_effects().contains(&Effect::Dead(member(2))));
}

#[test]
fn claim_that_would_be_refused_by_the_time_it_is_confirmed_is_refused() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), None, dialling(1, comes_with(1, 5))).unwrap();
    peers.dial_back(0);
    peers.on_high_water_mark(member(2), high_water_mark(1, 9, 9));
    peers.take_effects();
    peers.on_confirmation(at(1), 0, &confirmation(2, 1, &[1]));
    let effects = peers.take_effects();
    assert!(
        matches!(&effects[..], [.., Effect::Reject(_, rejection)] if rejection.reason == RejectReason::StaleDirectory)
    );
    assert_eq!(peers.link(member(2)), None);
}

#[test]
fn dial_that_is_closed_as_a_duplicate_is_confirmed_no_more() {
    let mut peers = bootstrapped(2);
    let number = peers.hello(connection(1000)).dial;
    peers.on_hello(at(0), connection(1000), Some(0), hello(1, 1)).unwrap();
    come_in(&mut peers, at(1), 1, hello(1, 1)).unwrap();
    assert!(
        peers.take_effects().contains(&Effect::Close(connection(1000))),
        "the lower id dialled the other"
    );
    assert_eq!(peers.confirmation(&dial_back_of(1, "10.0.0.1:9", &[number])).dials, []);
}

#[test]
fn replayed_introduction_is_not_confirmed_by_the_living_node() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_hello(at(9_000), connection(2), None, dialling(2, hello(2, 1))).unwrap();
    peers.dial_back(0);
    peers.take_effects();
    peers.on_confirmation(at(9_001), 0, &confirmation(2, 1, &[77]));
    assert_eq!(peers.take_effects(), [Effect::Close(connection(2))]);
    assert_eq!(peers.link(member(2)), Some(connection(1)));
}

#[test]
fn claim_of_a_process_that_has_ended_and_was_started_again_is_nothing_to_complain_about() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), None, dialling(1, hello(2, 1))).unwrap();
    peers.dial_back(0);
    peers.take_effects();
    peers.on_confirmation(at(1), 0, &confirmation(2, 2, &[]));
    assert_eq!(peers.take_effects(), [Effect::Close(connection(1))]);
    assert_eq!(peers.link(member(2)), None);
}

#[test]
fn dial_number_is_good_for_one_connection_and_none_for_no_connection() {
    let mut peers = bootstrapped(1);
    come_in(&mut peers, at(0), 5, hello(2, 1)).unwrap();
    let again = peers.on_hello(at(1), connection(6), None, dialling(5, hello(2, 1)));
    assert_eq!(reason(again), RejectReason::NotConfirmed);
    let without = peers.on_hello(at(1), connection(7), None, hello(2, 1));
    assert_eq!(reason(without), RejectReason::NotConfirmed);
}

#[test]
fn answer_of_another_node_or_boot_or_to_an_earlier_inquiry_confirms_nothing() {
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
        assert!(peers.is_claim(connection(3)), "not asked about: {response:?}");
    }
}

#[test]
fn flood_of_claims_costs_one_inquiry_at_a_time_and_three_a_heartbeat() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.take_effects();
    let (mut dial_backs, mut number) = (0, 2);
    for millis in 0..1000 {
        for _ in 0..10 {
            peers.on_hello(at(millis), connection(number), None, dialling(number, hello(2, 9))).unwrap();
            number += 1;
        }
        peers.on_dial_back_timer(at(millis), 0);
        for effect in peers.take_effects() {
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
fn node_owns_up_to_its_living_dials_only() {
    let mut peers = bootstrapped(2);
    let number = peers.hello(connection(1000)).dial;
    assert_eq!(peers.hello(connection(1)).dial, DialNumber::NONE, "not dialled by us");
    let dial_back = dial_back_of(1, "node-1:1", &[DialNumber(1), number]);
    assert_eq!(peers.confirmation(&dial_back).dials, [number]);
    peers.on_dial_failed(at(1), 0, connection(1000), DialFailure::Other);
    assert_eq!(peers.confirmation(&dial_back).dials, []);
}

#[test]
fn dial_passed_on_to_another_member_than_the_one_known_there_is_not_confirmed() {
    // Node 1 was met at entry 0; then somebody else has its address, and shows the redial to node 3.
    let mut peers = bootstrapped_behind_proxies(2);
    peers.on_hello(at(0), connection(1000), Some(0), hello(1, 1)).unwrap_err();
    peers.on_dial_failed(at(1), 0, connection(1000), DialFailure::Rejected);
    peers.on_dial(0, connection(1002));
    let number = peers.hello(connection(1002)).dial;
    assert_eq!(peers.confirmation(&dial_back_of(3, "else:3", &[number])).dials, []);
    assert_eq!(peers.confirmation(&dial_back_of(1, "else:1", &[number])).dials, [number]);
    // And whoever answers there with node 3's words is not believed.
    let rejection = peers.on_hello(at(2), connection(1002), Some(0), hello(3, 1)).unwrap_err();
    assert!(
        rejection.message.contains("node 3 answers at 192.0.2.1:9, but node 1 answered there before"),
        "{rejection:?}"
    );
}

/// It has no entry yet, and the configuration by which it was let in may be the only one that it is ever told.
#[test]
fn member_that_has_another_ones_address_now_is_linked_by_a_node_that_was_just_let_in() {
    let mut peers = peers(4, &[1], None);
    let membership = MembershipView { join_record: None, ..membership_of(&cluster_of(&[1, 2, 3, 4])) };
    peers.set_membership(at(1), membership);
    let entry = entry_at(&peers, "10.0.0.2:9");
    peers.on_dial(entry, connection(5));
    let number = peers.hello(connection(5)).dial;
    let third = PeerHello { advertise: "10.0.0.2:9".to_owned(), ..hello(3, 2) };
    assert_eq!(peers.confirmation(&dial_back_of(3, &third.advertise, &[number])).dials, [number]);
    peers.on_hello(at(2), connection(5), Some(entry), third).unwrap();
    assert_eq!(peers.link(member(3)), Some(connection(5)));
}

#[test]
fn dial_passed_on_to_a_member_whose_address_is_another_entry_is_not_confirmed() {
    // This node has just started and has met nobody yet.
    let mut peers = bootstrapped_behind_proxies(2);
    let (to_first, third) = (peers.hello(connection(1000)).dial, peers.address(1).to_owned());
    assert_eq!(peers.confirmation(&dial_back_of(3, &third, &[to_first])).dials, []);
    let to_third = peers.hello(connection(1001)).dial;
    assert_eq!(peers.confirmation(&dial_back_of(3, &third, &[to_third])).dials, [to_third]);
    // Behind proxies no entry has the address that node 3 has itself: nothing speaks against it.
    assert_eq!(peers.confirmation(&dial_back_of(3, "else:3", &[to_first])).dials, [to_first]);
}

#[test]
fn node_that_nobody_confirms_in_time_is_told_where_it_was_looked_for() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(2), None, dialling(2, hello(2, 1))).unwrap();
    let message = peers.rejection_of_overdue(connection(2)).expect("it is not confirmed").message;
    assert!(message.contains("node 2 does not answer at 10.0.0.2:9, its own address"), "{message}");
    peers.on_hello(at(0), connection(3), Some(1), hello(3, 1)).unwrap();
    assert_eq!(peers.rejection_of_overdue(connection(3)), None);
}

/// A member that comes from another address than the log has for it.
fn moved(id: u64, number: u32) -> PeerHello {
    PeerHello { advertise: format!("10.0.9.{id}:9"), ..dialling(number, hello(id, 1)) }
}

fn asked(peers: &mut Peers) -> Vec<String> {
    let effects = peers.take_effects();
    let entries = effects.into_iter().filter_map(|effect| match effect {
        Effect::DialBack(entry) | Effect::DialBackAfter(entry, _) => Some(entry),
        _ => None,
    });
    entries.map(|entry| peers.address(entry).to_owned()).collect()
}

#[test]
fn member_from_another_address_is_asked_there_only_once_nobody_is_at_its_own() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), None, moved(2, 1)).unwrap();
    assert_eq!(asked(&mut peers), ["10.0.0.2:9"]);
    peers.on_dial_back_started(0);
    peers.dial_back(0);
    peers.on_dial_back_ended(at(1), 0, true);
    assert!(asked(&mut peers).contains(&"10.0.9.2:9".to_owned()));
    let there = (0..9).find(|entry| peers.address(*entry) == "10.0.9.2:9").unwrap();
    peers.on_dial_back_started(there);
    peers.dial_back(there);
    peers.on_confirmation(at(2), there, &confirmation(2, 1, &[1]));
    assert_eq!(peers.link(member(2)), Some(connection(1)));
    let up = Effect::Up(member(2), BootNumber(1), "10.0.9.2:9".to_owned(), VersionRange::SUPPORTED);
    assert!(peers.take_effects().contains(&up));
}

#[test]
fn copy_at_a_listed_address_is_no_link_while_the_member_is_at_its_own() {
    let mut peers = bootstrapped_behind_proxies(1);
    assert_eq!(reason(peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1))), RejectReason::Early);
    assert_eq!(peers.link(member(2)), None);
    let local = (0..9).find(|entry| peers.address(*entry) == "10.0.0.2:9").unwrap();
    peers.on_dial(local, connection(7));
    peers.on_hello(at(1), connection(7), Some(local), hello(2, 1)).unwrap();
    assert_eq!(peers.link(member(2)), Some(connection(7)));
}

#[test]
fn members_whose_addresses_are_all_silent_find_each_other_by_the_list_unless_somebody_leads() {
    for has_leader in [false, true] {
        let mut peers = bootstrapped_behind_proxies(1);
        peers.set_has_leader(at(0), has_leader);
        for entry in peers.book.entries() {
            if peers.book[entry].is_members() {
                peers.on_dial(entry, connection(entry as u32));
                peers.on_dial_failed(at(1), entry, connection(entry as u32), DialFailure::Other);
            }
        }
        assert_eq!(peers.on_hello(at(2), connection(1000), Some(0), hello(2, 1)).is_err(), has_leader);
        assert_eq!(peers.link(member(2)).is_some(), !has_leader);
    }
}

#[test]
fn node_that_no_member_vouches_for_is_not_believed_whatever_it_says_of_its_admission() {
    let mut peers = bootstrapped(1);
    let outsider = PeerHello { joined: LogIndex(u64::MAX), ..dialling(1, hello(9, 1)) };
    assert_eq!(reason(peers.on_hello(at(0), connection(1), None, outsider.clone())), RejectReason::Early);
    assert_eq!(peers.take_effects(), []);
    let vouched = [member(9)].into();
    peers.set_membership(at(1), MembershipView { vouched, ..membership_of(&cluster_of(&[1, 2, 3])) });
    peers.take_effects();
    peers.on_hello(at(2), connection(2), None, PeerHello { dial: DialNumber(2), ..outsider }).unwrap();
    assert_eq!(asked(&mut peers), ["10.0.0.9:9"]);
}

#[test]
fn node_that_comes_in_before_the_founding_is_dialled_without_the_rest_of_the_pause() {
    let mut peers = peers(2, &[3], None);
    peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::ConnectionRefused);
    assert!(matches!(peers.take_effects()[..], [Effect::DialAfter(0, _)]), "nobody listens there yet");
    come_in(&mut peers, at(1), 3, hello_before_bootstrap(3, &[])).unwrap();
    assert!(peers.take_effects().contains(&Effect::Dial(0)), "what it has met counts once it was dialled");
}

#[test]
fn copy_that_runs_beside_its_original_is_called_one() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    let clone = PeerHello { advertise: "10.0.0.9:9".to_owned(), ..hello(2, 1) };
    peers.on_hello(at(200), connection(2), None, dialling(2, clone)).unwrap();
    peers.dial_back(0);
    peers.take_effects();
    peers.on_confirmation(at(201), 0, &confirmation(2, 1, &[]));
    let effects = peers.take_effects();
    let [Effect::Reject(_, rejection)] = &effects[..] else { panic!("{effects:?}") };
    let expected =
        "node 2 runs at 10.0.0.2:9 with the same data directory, so what runs at 10.0.0.9:9 is a copy";
    assert!(rejection.message.contains(expected), "{}", rejection.message);
}

/// Nodes are started one after the other, and met before there is a cluster. What was found at an address then tells
/// nothing of where a member is.
#[test]
fn copy_is_not_asked_where_it_is_whatever_was_found_at_the_members_address_before_the_founding() {
    for has_answered in [false, true] {
        let mut peers = peers(1, &[2, 3], None);
        if has_answered {
            peers.on_hello(at(0), connection(1000), Some(0), hello_before_bootstrap(2, &[])).unwrap();
        } else {
            peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::ConnectionRefused);
        }
        peers.set_membership(at(1), membership_of(&cluster_of(&[1, 2, 3])));
        let clone = PeerHello { advertise: "10.0.0.9:9".to_owned(), ..hello(2, 2) };
        peers.on_hello(at(200), connection(2), None, dialling(2, clone)).unwrap();
        let asked: Vec<&str> = peers.book.entries().map(|entry| peers.address(entry)).collect();
        assert_eq!(asked, ["10.0.0.2:9", "10.0.0.3:9"], "answered: {has_answered}");
    }
}

/// What the replica is told of a member's address, with each new link to it.
fn found_at(peers: &mut Peers) -> Vec<String> {
    let effects = peers.take_effects().into_iter();
    let found = effects.filter_map(|effect| match effect {
        Effect::Up(_, _, address, _) => Some(address),
        _ => None,
    });
    found.collect()
}

/// Node 1, which knows node 2 by another address than the log, where nobody listens any more.
fn with_node_2_elsewhere(listed: &str, leads_to: &str) -> (Peers, usize) {
    let mut peers = bootstrapped(1);
    peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::ConnectionRefused);
    let entry = peers.book.find_or_list(listed);
    peers.on_looked_up(at(0), listed, &Ok(vec![leads_to.parse().unwrap()]));
    peers.on_dial(entry, connection(7));
    peers.take_effects();
    (peers, entry)
}

#[test]
fn member_that_has_moved_and_is_found_by_its_name_is_noted_at_its_new_address() {
    let (mut peers, by_name) = with_node_2_elsewhere("db2:9", "10.0.9.2:9");
    peers.on_hello(at(1), connection(7), Some(by_name), moved(2, 0)).unwrap();
    assert_eq!(found_at(&mut peers), ["10.0.9.2:9"]);
}

#[test]
fn address_that_a_member_gives_counts_once_it_was_found_there_on_whatever_connection() {
    let (mut peers, proxy) = with_node_2_elsewhere("proxy:9", "192.0.2.2:9");
    peers.on_hello(at(1), connection(7), Some(proxy), moved(2, 0)).unwrap();
    assert_eq!(found_at(&mut peers), [""], "a proxy answers for it");
    peers.on_hello(at(2), connection(8), None, moved(2, 8)).unwrap();
    let local = (0..9).find(|entry| peers.address(*entry) == "10.0.9.2:9").unwrap();
    peers.on_dial_back_started(local);
    peers.dial_back(local);
    peers.on_confirmation(at(3), local, &confirmation(2, 1, &[8]));
    assert_eq!(peers.link(member(2)), Some(connection(7)), "the lower id dialled it");
    assert_eq!(found_at(&mut peers), ["10.0.9.2:9"]);
}

#[test]
fn node_that_gives_the_address_of_another_one_is_refused_with_the_cure() {
    for configuration in [None, Some(cluster_of(&[1, 2, 3]))] {
        let mut peers = peers(1, &[2, 3], configuration.clone());
        let cluster = configuration.map(|all| all.cluster);
        let hello =
            |id, place: u64| PeerHello { cluster, advertise: format!("10.0.0.{place}:9"), ..hello(id, 1) };
        peers.on_hello(at(0), connection(1000), Some(0), hello(2, 2)).unwrap();
        for (place, other) in [(1, 1), (2, 2)] {
            let rejection = peers.on_hello(at(1), connection(1001), Some(1), hello(3, place)).unwrap_err();
            let expected = format!("nodes {other} and 3 both say that they are at 10.0.0.{place}:9");
            assert!(
                rejection.message.contains(&expected) && rejection.message.contains("--advertise"),
                "{rejection:?}"
            );
        }
        peers.on_hello(at(2), connection(1001), Some(1), hello(3, 3)).unwrap();
    }
}

#[test]
fn member_that_comes_without_the_last_configuration_is_told_of_it_once() {
    let reported = |peers: &mut Peers| {
        let effects = peers.take_effects().into_iter();
        effects.filter(|effect| matches!(effect, Effect::SendJoinAccept(..))).count()
    };
    for (last_index, is_reported) in [(4, 1), (5, 0)] {
        let mut peers = bootstrapped(1);
        let moved = |since| MembershipView {
            committed: LogIndex(since),
            since: LogIndex(since),
            ..membership_of(&cluster_of(&[1, 2, 3]))
        };
        peers.set_membership(at(0), moved(5));
        let comes = PeerHello { last_index: LogIndex(last_index), ..hello(2, 1) };
        peers.on_hello(at(0), connection(1000), Some(0), comes).unwrap();
        assert_eq!(reported(&mut peers), is_reported);
        peers.set_membership(at(1), moved(5));
        peers.resend_join_accepts();
        assert_eq!(reported(&mut peers), 0);
        peers.set_membership(at(2), moved(6));
        assert_eq!(reported(&mut peers), 1, "its leader may have moved since it came");
    }
}

fn entry_at(peers: &Peers, address: &str) -> usize {
    peers.book.find(address).unwrap()
}

/// The inquiry that is due at an address is answered; without an answer, nobody listens there.
fn respond_at(peers: &mut Peers, now: Instant, address: &str, response: Option<Confirmation>) {
    let entry = entry_at(peers, address);
    peers.on_dial_back_timer(now, entry);
    peers.on_dial_back_started(entry);
    peers.dial_back(entry);
    response.iter().for_each(|response| peers.on_confirmation(now, entry, response));
    peers.on_dial_back_ended(now, entry, response.is_none());
}

#[test]
fn copy_whose_original_was_down_a_moment_ago_waits_until_that_was_asked_again() {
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
fn copy_whose_original_has_a_name_waits_until_that_was_looked_up_again() {
    let records = [(member(1), "10.0.0.1:9".to_owned()), (member(2), "two:9".to_owned())];
    let mut peers = peers_at(1, Vec::new(), Configuration::bootstrap(ClusterId(9), 1, records));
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
fn copy_of_a_member_that_the_log_does_not_know_yet_is_not_vouched_for() {
    let mut peers = bootstrapped(1);
    let vouched = [member(9)].into();
    peers.set_membership(at(0), MembershipView { vouched, ..membership_of(&cluster_of(&[1, 2, 3])) });
    let clone = PeerHello { joined: LogIndex(50), has_moved: true, ..moved(9, 1) };
    assert_eq!(reason(peers.on_hello(at(1), connection(1), None, clone)), RejectReason::Early);
    assert!(!peers.hello(connection(2)).has_moved);
    let identity = LocalIdentity { advertise: "10.0.9.1:9".to_owned(), ..peers.view.identity().clone() };
    peers.view = ClusterView::new(identity, peers.view.membership().clone(), &[]);
    assert!(peers.hello(connection(2)).has_moved);
}

#[test]
fn stranger_that_refuses_at_a_members_address_is_asked_who_it_is() {
    let mut peers = bootstrapped(1);
    peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::Rejected);
    assert_eq!(asked(&mut peers), ["10.0.0.2:9"]);
    respond_at(&mut peers, at(1), "10.0.0.2:9", Some(confirmation(7, 1, &[])));
    assert_eq!(peers.book.elsewhere(&peers.view, NodeId(2)), AlternateAddresses::Anywhere);
}

#[test]
fn stranger_that_refuses_is_asked_at_each_address_of_the_members_name() {
    let records = [(member(1), "10.0.0.1:9".to_owned()), (member(2), "two:9".to_owned())];
    let mut peers = peers_at(1, Vec::new(), Configuration::bootstrap(ClusterId(9), 1, records));
    let found: Vec<SocketAddr> = ["[::2]:9", "10.0.0.2:9"].map(|address| address.parse().unwrap()).into();
    peers.on_looked_up(at(0), "two:9", &Ok(found.clone()));
    let entry = entry_at(&peers, "two:9");
    peers.identify_rejecting_node(at(0), entry);
    let mut tried = BTreeSet::new();
    for millis in [100, 200] {
        assert_eq!(asked(&mut peers), ["two:9"]);
        tried.insert(peers.on_dial_back_started(entry));
        peers.on_dial_back_ended(at(millis), entry, true);
    }
    assert_eq!(tried, found.into_iter().collect());
    assert!(asked(&mut peers).is_empty());
}

#[test]
fn inquiry_that_was_answered_late_does_not_count_as_silence_when_it_ends() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), None, moved(2, 1)).unwrap();
    respond_at(&mut peers, at(100), "10.0.0.2:9", Some(confirmation(7, 1, &[])));
    assert_eq!(peers.book[0].seen(), ProbeResult::Node(member(7)));
}

#[test]
fn listed_address_at_which_a_member_was_refused_is_dialled_again_after_a_pause() {
    let mut peers = bootstrapped_behind_proxies(1);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap_err();
    peers.take_effects();
    peers.on_dial_failed(at(0), 0, connection(1000), DialFailure::Rejected);
    assert!(matches!(peers.take_effects()[..], [Effect::DialAfter(0, pause)] if pause > Duration::ZERO));
}

#[test]
fn node_that_was_refused_as_an_old_copy_ends_its_links_and_takes_no_more() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap();
    peers.on_rejected_as_stale("node 3 says so".to_owned());
    assert!(peers.take_effects().contains(&Effect::Down(member(2))));
    assert!(come_in(&mut peers, at(9_000), 1, hello(2, 1)).is_err());
    assert!(peers.on_hello(at(9_000), connection(1001), Some(1), hello(3, 1)).is_err());
    assert_eq!(peers.connections().count(), 0);
}
