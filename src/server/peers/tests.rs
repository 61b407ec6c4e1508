use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::dialler::DialFailure;
use super::*;
use crate::types::{ClusterId, Incarnation};
use crate::wire::entry::JoinRecord;
use crate::wire::hello::{Confirmation, DialBack, RejectReason};

mod bootstrap;
mod invited;
mod trust;
mod verification;

const HEARTBEAT: Duration = Duration::from_millis(30);

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

fn connection(number: u32) -> ConnectionId {
    ConnectionId { generation: number, slot: number }
}

/// What the log of a member says that has this configuration, and nothing committed after it.
pub(in crate::server) fn membership_of(configuration: &Configuration) -> MembershipView {
    let join_record = Some(JoinRecord { cluster: configuration.cluster, index: LogIndex(1), removed: None });
    let configurations = vec![configuration.clone()];
    MembershipView {
        join_record,
        configurations,
        committed: LogIndex(1),
        since: LogIndex(1),
        ..MembershipView::default()
    }
}

pub(in crate::server) fn member(id: u64) -> Member {
    Member { id: NodeId(id), incarnation: Incarnation(id * 100) }
}

fn cluster_of(ids: &[u64]) -> Configuration {
    Configuration::bootstrap(ClusterId(9), 1, ids.iter().map(|id| (member(*id), format!("10.0.0.{id}:9"))))
        .unwrap()
}

/// Node `local` of three. `--peers` has other addresses than the nodes themselves.
fn bootstrapped_behind_proxies(local: u64) -> Peers {
    let others = [1, 2, 3].into_iter().filter(|id| *id != local);
    peers_at(local, others.map(|id| format!("192.0.2.{id}:9")).collect(), Some(cluster_of(&[1, 2, 3])))
}

/// A node of id `local`, with one entry for each of `others`, and nothing to do yet.
fn peers(local: u64, others: &[u64], configuration: Option<Configuration>) -> Peers {
    peers_at(local, others.iter().map(|id| format!("10.0.0.{id}:9")).collect(), configuration)
}

/// Returns a node whose bootstrap delay has passed.
fn peers_at(local: u64, others: Vec<String>, configuration: Option<Configuration>) -> Peers {
    let mut peers = just_started(local, others, configuration);
    pass_bootstrap_delay(&mut peers);
    peers.take_effects();
    peers
}

fn pass_bootstrap_delay(peers: &mut Peers) {
    (0..discovery::BOOTSTRAP_DELAY_PAUSES).for_each(|_| peers.on_redial_pause_elapsed());
}

fn just_started(local: u64, others: Vec<String>, configuration: Option<Configuration>) -> Peers {
    let count = others.len();
    let identity = LocalIdentity {
        node: NodeId(local),
        incarnation: member(local).incarnation,
        boot: BootNumber(1),
        last_index: LogIndex(0),
        advertise: format!("10.0.0.{local}:9"),
        versions: VersionRange::SUPPORTED,
    };
    let entries = others.into_iter().map(|address| PeerEntry { node: None, address });
    let membership = configuration.as_ref().map(membership_of).unwrap_or_default();
    let mut peers = Peers::new(identity, HEARTBEAT, entries.collect(), membership, &[], [7; 32]);
    peers.start(at(0));
    for entry in 0..count {
        peers.on_dial(entry, connection(1000 + entry as u32));
    }
    peers.take_effects();
    peers
}

fn bootstrapped(local: u64) -> Peers {
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != local).collect();
    peers(local, &others, Some(cluster_of(&[1, 2, 3])))
}

fn hello(id: u64, boot: u64) -> PeerHello {
    PeerHello {
        cluster: Some(ClusterId(9)),
        node: NodeId(id),
        incarnation: member(id).incarnation,
        boot: BootNumber(boot),
        last_index: LogIndex(1),
        dial: DialNumber::NONE,
        advertise: format!("10.0.0.{id}:9"),
        met: Vec::new(),
        joined: LogIndex(1),
        has_moved: false,
        committed_voters: None,
        versions: VersionRange::SUPPORTED,
    }
}

fn hello_before_bootstrap(id: u64, met: &[u64]) -> PeerHello {
    let met = met.iter().map(|id| member(*id)).collect();
    PeerHello { cluster: None, last_index: LogIndex(0), met, ..hello(id, 1) }
}

/// The hello of a dial that has the connection's number.
fn dialling(number: u32, hello: PeerHello) -> PeerHello {
    PeerHello { dial: DialNumber(u64::from(number)), ..hello }
}

/// What a node answers to an inquiry: that these dials are its own.
fn confirmation(id: u64, boot: u64, dials: &[u32]) -> Confirmation {
    let dials = dials.iter().map(|number| DialNumber(u64::from(*number))).collect();
    Confirmation { node: NodeId(id), incarnation: member(id).incarnation, boot: BootNumber(boot), dials }
}

/// A node comes in, and is confirmed at the first entry that is asked.
fn come_in(peers: &mut Peers, now: Instant, number: u32, hello: PeerHello) -> Result<(), Reject> {
    let (id, boot) = (hello.node.0, hello.boot.0);
    peers.on_hello(now, connection(number), None, dialling(number, hello))?;
    let start_dial_back = |effect: &Effect| matches!(effect, Effect::DialBack(_) | Effect::DialBackAfter(..));
    let asked = peers.effects.iter().find_map(|effect| match effect {
        Effect::DialBack(entry) | Effect::DialBackAfter(entry, _) => Some(*entry),
        _ => None,
    });
    peers.effects.retain(|effect| !start_dial_back(effect));
    let entry = asked.expect("somebody is asked");
    peers.dial_back(entry);
    peers.on_confirmation(now, entry, &confirmation(id, boot, &[number]));
    peers.on_dial_back_ended(now, entry, false);
    Ok(())
}

fn dial_back_of(node: u64, advertise: &str, dials: &[DialNumber]) -> crate::wire::hello::DialBack {
    let advertise = advertise.to_owned();
    crate::wire::hello::DialBack { node: NodeId(node), advertise, dials: dials.to_vec() }
}

fn up(id: u64, boot: u64) -> Effect {
    Effect::Up(member(id), BootNumber(boot), format!("10.0.0.{id}:9"), VersionRange::SUPPORTED)
}

fn reason(result: Result<(), Reject>) -> RejectReason {
    result.unwrap_err().reason
}

#[test]
fn two_links_of_the_same_boots_leave_the_one_dialled_by_the_lower_id_in_either_order() {
    for (local, other, lower_dialled) in [(1, 2, Some(0)), (2, 1, None)] {
        for lower_first in [true, false] {
            let mut peers = bootstrapped(local);
            let higher_dialled = if lower_dialled.is_some() { None } else { Some(0) };
            let (lower, higher) = if lower_first { (1, 2) } else { (2, 1) };
            let mut links = [(lower, lower_dialled), (higher, higher_dialled)];
            links.sort_unstable();
            for (number, entry) in links {
                match entry {
                    Some(_) => peers.on_hello(at(0), connection(number), entry, hello(other, 1)).unwrap(),
                    None => come_in(&mut peers, at(0), number, hello(other, 1)).unwrap(),
                }
            }
            assert_eq!(peers.link(member(other)), Some(connection(lower)), "{local} {lower_first}");
            let effects = peers.take_effects();
            assert!(effects.contains(&Effect::Close(connection(higher))));
            assert!(!effects.iter().any(|effect| matches!(effect, Effect::Down(_) | Effect::Dead(_))));
            peers.on_closed(at(1), connection(higher));
            assert_eq!(peers.take_effects(), [], "a duplicate was not lost");
        }
    }
}

#[test]
fn second_link_dialled_by_the_same_node_replaces_its_first() {
    let mut peers = bootstrapped(1);
    come_in(&mut peers, at(0), 1, hello(2, 1)).unwrap();
    come_in(&mut peers, at(1), 2, hello(2, 1)).unwrap();
    assert_eq!(peers.link(member(2)), Some(connection(2)));
}

#[test]
fn link_older_than_any_race_gives_way_since_the_other_end_has_lost_it() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    come_in(&mut peers, at(3_001), 2, hello(2, 1)).unwrap();
    assert_eq!(peers.link(member(2)), Some(connection(2)));
    let effects = peers.take_effects();
    assert!(effects.contains(&Effect::Close(connection(1))));
    assert!(!effects.contains(&Effect::Dead(member(2))));
}

#[test]
fn newcomer_prefers_the_link_of_a_later_boot_also_to_a_node_that_its_last_admission_lacks() {
    let mut peers = peers(3, &[2], None);
    let joined_among = |ids: &[u64]| MembershipView { join_record: None, ..membership_of(&cluster_of(ids)) };
    peers.set_membership(at(0), joined_among(&[2, 3]));
    come_in(&mut peers, at(1), 1, hello(2, 1)).unwrap();
    peers.set_membership(at(2), joined_among(&[1, 3]));
    assert_eq!(peers.link(member(2)), Some(connection(1)));
    come_in(&mut peers, at(5), 2, hello(2, 2)).unwrap();
    assert_eq!(peers.link(member(2)), Some(connection(2)));
}

#[test]
fn newcomer_that_is_admitted_links_to_members_that_are_connected_already() {
    let mut peers = peers(3, &[2], None);
    come_in(&mut peers, at(0), 1, hello(2, 1)).unwrap();
    assert_eq!(peers.link(member(2)), None);
    peers.set_membership(
        at(1),
        MembershipView { join_record: None, ..membership_of(&cluster_of(&[1, 2, 3])) },
    );
    assert_eq!(peers.link(member(2)), Some(connection(1)));
}

#[test]
fn link_of_a_later_boot_wins_and_proves_the_death_of_the_one_before() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.take_effects();
    come_in(&mut peers, at(5), 2, hello(2, 2)).unwrap();
    let expected = [
        Effect::Accept(connection(2)),
        Effect::Hello(connection(2)),
        Effect::Down(member(2)),
        Effect::Dead(member(2)),
        up(2, 2),
        Effect::Close(connection(1)),
    ];
    assert_eq!(peers.take_effects(), expected);
}

#[test]
fn boot_below_one_seen_before_is_refused() {
    let mut peers = bootstrapped(1);
    come_in(&mut peers, at(0), 1, hello(2, 2)).unwrap();
    assert_eq!(reason(come_in(&mut peers, at(1), 2, hello(2, 1))), RejectReason::OldBoot);

    let seen = [(member(2), high_water_mark(5, 0, 0))];
    let identity = LocalIdentity {
        node: NodeId(1),
        incarnation: member(1).incarnation,
        boot: BootNumber(1),
        last_index: LogIndex(0),
        advertise: String::new(),
        versions: VersionRange::SUPPORTED,
    };
    let stored = membership_of(&cluster_of(&[1, 2, 3]));
    let entry = PeerEntry { node: Some(NodeId(2)), address: "10.0.0.2:9".to_owned() };
    let mut peers = Peers::new(identity, HEARTBEAT, vec![entry], stored, &seen, [7; 32]);
    assert_eq!(reason(come_in(&mut peers, at(0), 1, hello(2, 4))), RejectReason::OldBoot);
    assert_eq!(come_in(&mut peers, at(0), 2, hello(2, 5)), Ok(()));
}

fn high_water_mark(boot: u64, before: u64, index: u64) -> HighWaterMark {
    HighWaterMark { boot: BootNumber(boot), before: LogIndex(before), index: LogIndex(index) }
}

/// Node 2 introduces itself with this boot and this end of its log.
fn comes_with(boot: u64, last_index: u64) -> PeerHello {
    PeerHello { last_index: LogIndex(last_index), ..hello(2, boot) }
}

#[test]
fn copy_that_lacks_what_an_earlier_boot_had_is_refused_whatever_its_boot() {
    let mut peers = bootstrapped(1);
    come_in(&mut peers, at(0), 1, comes_with(3, 10)).unwrap();
    peers.on_high_water_mark(member(2), high_water_mark(3, 0, 90));
    assert_eq!(peers.link(member(2)), Some(connection(1)), "it went on from where it began");
    let again = come_in(&mut peers, at(1), 2, comes_with(3, 50));
    assert_eq!(again, Ok(()), "its boot may have come further since it said so");
    let clone = come_in(&mut peers, at(2), 3, comes_with(4, 89)).unwrap_err();
    assert_eq!(clone.reason, RejectReason::StaleDirectory);
    assert!(clone.message.contains("member replace 2"), "{}", clone.message);
    assert_eq!(come_in(&mut peers, at(3), 4, comes_with(4, 90)), Ok(()));
}

#[test]
fn copy_that_was_linked_before_others_told_of_it_is_dropped_then() {
    let mut peers = bootstrapped(1);
    come_in(&mut peers, at(0), 1, comes_with(6, 50)).unwrap();
    peers.take_effects();
    peers.on_high_water_mark(member(2), high_water_mark(5, 0, 50));
    peers.on_high_water_mark(member(2), high_water_mark(6, 0, 70));
    assert_eq!(peers.take_effects(), [], "boot 6 began where boot 5 ended");
    peers.on_high_water_mark(member(2), high_water_mark(5, 0, 51));
    let effects = peers.take_effects();
    assert_eq!(effects[0], Effect::Down(member(2)));
    assert!(
        matches!(&effects[1], Effect::Reject(_, rejection) if rejection.reason == RejectReason::StaleDirectory)
    );
    assert_eq!(peers.link(member(2)), None);
}

#[test]
fn stranger_other_incarnation_own_id_and_other_cluster_are_refused() {
    let mut peers = bootstrapped(1);
    let mut rejected = |hello| reason(come_in(&mut peers, at(0), 1, hello));
    assert_eq!(rejected(PeerHello { cluster: None, ..hello(4, 1) }), RejectReason::Removed);
    assert_eq!(rejected(hello(4, 1)), RejectReason::Removed, "it was a member once");
    let other = PeerHello { incarnation: Incarnation(7), ..hello(2, 1) };
    assert_eq!(rejected(other.clone()), RejectReason::Removed);
    assert_eq!(rejected(PeerHello { cluster: None, ..other }), RejectReason::Removed);
    assert_eq!(rejected(PeerHello { node: NodeId(1), ..hello(2, 1) }), RejectReason::DuplicateId);
    let elsewhere = PeerHello { cluster: Some(ClusterId(8)), ..hello(2, 1) };
    assert_eq!(rejected(elsewhere), RejectReason::WrongCluster);
}

#[test]
fn program_that_does_not_know_the_level_of_the_cluster_is_refused_with_the_one_to_install() {
    let mut peers = bootstrapped(1);
    let with = |lowest, highest| PeerHello { versions: VersionRange { lowest, highest }, ..hello(2, 1) };
    let mut rejected = |hello| come_in(&mut peers, at(0), 1, hello).unwrap_err();
    for (hello, hint) in [
        (with(0, 0), "install kvstore 0.1 or later"),
        (with(2, 3), "install kvstore 0.2 on every node first"),
    ] {
        let rejection = rejected(hello);
        assert_eq!(rejection.reason, RejectReason::ClusterVersion);
        assert!(
            rejection.message.contains("node 2 cannot take part") && rejection.message.contains(hint),
            "{rejection:?}"
        );
    }
    let removed = PeerHello { versions: VersionRange { lowest: 0, highest: 0 }, ..hello(4, 1) };
    assert_eq!(rejected(removed).reason, RejectReason::Removed, "that is final, whatever it runs");
    assert_eq!(come_in(&mut peers, at(0), 1, with(0, 9)), Ok(()));
}

#[test]
fn member_that_an_older_configuration_lacks_is_dialled_again_once_the_log_has_it() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap();
    peers.set_membership(at(1), membership_of(&cluster_of(&[1, 3])));
    peers.on_closed(at(2), connection(1000));
    peers.take_effects();
    peers.set_membership(at(3), membership_of(&cluster_of(&[1, 2, 3])));
    assert!(peers.take_effects().contains(&Effect::Dial(0)));
}

#[test]
fn member_that_is_not_known_here_yet_is_believed_at_an_address_of_the_list() {
    let later = PeerHello { joined: LogIndex(9), ..hello(4, 1) };
    let mut peers = peers(1, &[4], Some(cluster_of(&[1, 2, 3])));
    peers.on_hello(at(0), connection(1000), Some(0), later).unwrap();
    assert_eq!(peers.link(member(4)), Some(connection(1000)));
}

#[test]
fn entry_that_names_another_id_is_a_contradiction() {
    let mut peers = peers(1, &[2], None);
    peers.book[0] = Dialler::new(PeerEntry { node: Some(NodeId(3)), address: "10.0.0.2:9".to_owned() });
    let result = peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(2, &[]));
    assert_eq!(reason(result), RejectReason::Contradiction);
}

#[test]
fn lost_link_is_redialled_at_once_whoever_dialled_it() {
    for entry in [Some(0), None] {
        let mut peers = bootstrapped(1);
        // The entry's node is learned by our own dial in any case.
        peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
        match entry {
            Some(_) => peers.on_hello(at(0), connection(2), entry, hello(2, 1)).unwrap(),
            None => come_in(&mut peers, at(0), 2, hello(2, 1)).unwrap(),
        }
        let link = peers.link(member(2)).unwrap();
        peers.take_effects();
        peers.on_closed(at(100), link);
        assert_eq!(peers.take_effects(), [Effect::Down(member(2)), Effect::Dial(0)]);
    }
}

#[test]
fn link_lost_again_before_it_settled_is_redialled_after_a_pause() {
    let mut peers = bootstrapped(1);
    let mut lose = |number, millis| {
        peers.on_dial(0, connection(number));
        peers.on_hello(at(millis), connection(number), Some(0), hello(2, 1)).unwrap();
        peers.take_effects();
        peers.on_closed(at(millis + 5), connection(number));
        peers.take_effects().pop()
    };
    assert_eq!(lose(1, 0), Some(Effect::Dial(0)), "the first time at once");
    assert!(matches!(lose(2, 6), Some(Effect::DialAfter(0, _))));
}

#[test]
fn redial_that_is_refused_proves_death_once() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.take_effects();
    for expected in [true, false] {
        peers.on_dial(0, connection(1000));
        peers.on_dial_failed(at(100), 0, connection(1000), DialFailure::ConnectionRefused);
        assert_eq!(peers.take_effects().contains(&Effect::Dead(member(2))), expected);
    }
}

#[test]
fn redial_that_is_closed_early_or_silent_proves_nothing() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.take_effects();
    for failure in [DialFailure::ClosedEarly, DialFailure::Other] {
        peers.on_dial(0, connection(1000));
        peers.on_dial_failed(at(100), 0, connection(1000), failure);
        let effects = peers.take_effects();
        assert!(matches!(effects[..], [Effect::DialAfter(0, _)]), "{effects:?}");
    }
}

#[test]
fn dial_that_fails_after_a_later_one_has_begun_decides_nothing() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.on_dial(0, connection(1000));
    come_in(&mut peers, at(101), 2, hello(2, 1)).unwrap();
    peers.on_closed(at(200), connection(2));
    assert!(peers.take_effects().contains(&Effect::Dial(0)), "the link was lost again");
    peers.on_dial(0, connection(1001));
    peers.on_dial_failed(at(201), 0, connection(1000), DialFailure::ConnectionRefused);
    assert_eq!(peers.take_effects(), [], "who was behind the last link is not dead");
    let number = peers.hello(connection(1001)).dial;
    assert_ne!(number, DialNumber::NONE);
    assert_eq!(peers.confirmation(&dial_back_of(2, "10.0.0.2:9", &[number])).dials, [number]);
    peers.on_dial_failed(at(202), 0, connection(1001), DialFailure::ConnectionRefused);
    assert!(peers.take_effects().contains(&Effect::Dead(member(2))));
}

#[test]
fn redial_answered_by_the_same_boot_ends_the_suspicion() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.on_dial(0, connection(1000));
    peers.take_effects();
    peers.on_hello(at(101), connection(2), Some(0), hello(2, 1)).unwrap();
    assert_eq!(peers.take_effects(), [up(2, 1)]);
    peers.on_dial_failed(at(102), 0, connection(1000), DialFailure::ConnectionRefused);
    assert!(!peers.take_effects().contains(&Effect::Dead(member(2))));
}

#[test]
fn redial_answered_by_a_later_boot_proves_death() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.take_effects();
    come_in(&mut peers, at(101), 2, hello(2, 2)).unwrap();
    let expected =
        [Effect::Accept(connection(2)), Effect::Hello(connection(2)), Effect::Dead(member(2)), up(2, 2)];
    assert_eq!(peers.take_effects(), expected);
}

#[test]
fn dial_of_an_entry_whose_node_is_linked_already_rests() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.on_dial(0, connection(1000));
    peers.on_dial_failed(at(100), 0, connection(1000), DialFailure::Other);
    come_in(&mut peers, at(101), 2, hello(2, 1)).unwrap();
    peers.take_effects();
    peers.on_dial_timer(at(101), 0);
    assert_eq!(peers.take_effects(), []);
}

#[test]
fn lowest_id_founds_once_all_have_been_met_and_report_the_same() {
    let mut peers = peers(1, &[2, 3], None);
    peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(2, &[2])).unwrap();
    peers.on_hello(at(0), connection(2), Some(1), hello_before_bootstrap(3, &[1, 2, 3])).unwrap();
    let effects = peers.take_effects();
    assert!(effects.contains(&Effect::Hello(connection(1))), "others are told whom we met: {effects:?}");
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Bootstrap(_))));
    peers.on_hello(at(1), connection(1), None, hello_before_bootstrap(2, &[1, 2, 3])).unwrap();
    let effects = peers.take_effects();
    let [Effect::Bootstrap(configuration)] = &effects[..] else { panic!("{effects:?}") };
    assert!(configuration.members().eq([1, 2, 3].map(member)));

    peers.set_membership(at(1), membership_of(configuration));
    let reported =
        peers.take_effects().into_iter().filter(|e| matches!(e, Effect::SendJoinAccept(..))).count();
    assert_eq!(reported, 2);
    assert!(peers.has_unnotified_member());
    // Whoever has met somebody since may not have believed it.
    peers.on_hello(at(2), connection(1), None, hello_before_bootstrap(2, &[1, 2, 3])).unwrap();
    let reported = peers.take_effects();
    assert!(matches!(&reported[..], [Effect::SendJoinAccept(to, _)] if *to == connection(1)), "{reported:?}");
}

#[test]
fn node_names_itself_among_those_met_once_all_of_its_list_have_answered() {
    let mut peers = peers(2, &[1, 3], None);
    let reported = |peers: &Peers| peers.hello(connection(9)).met;
    peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(1, &[1, 2])).unwrap();
    assert_eq!(reported(&peers), [member(1)], "node 1 lists fewer, and would found without node 3");
    peers.on_hello(at(1), connection(2), Some(1), hello_before_bootstrap(3, &[1, 2, 3])).unwrap();
    assert_eq!(reported(&peers), [1, 2, 3].map(member));
}

#[test]
fn node_restarted_before_the_founding_is_believed_by_what_its_later_boot_has_met() {
    let mut peers = peers(1, &[2, 3], None);
    peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(2, &[1, 2, 3])).unwrap();
    let restarted = PeerHello { boot: BootNumber(2), ..hello_before_bootstrap(2, &[2]) };
    come_in(&mut peers, at(1), 2, restarted).unwrap();
    peers.on_hello(at(2), connection(3), Some(1), hello_before_bootstrap(3, &[1, 2, 3])).unwrap();
    let bootstraps = |effect: &Effect| matches!(effect, Effect::Bootstrap(_));
    assert!(!peers.take_effects().iter().any(bootstraps), "node 2 has not met all");
    let met_all = PeerHello { boot: BootNumber(2), ..hello_before_bootstrap(2, &[1, 2, 3]) };
    peers.on_hello(at(3), connection(2), None, met_all).unwrap();
    assert!(peers.take_effects().iter().any(bootstraps));
}

#[test]
fn node_that_only_dialled_us_is_no_link_until_we_have_met_it_ourselves() {
    let mut peers = peers(2, &[1], None);
    come_in(&mut peers, at(0), 1, hello_before_bootstrap(1, &[1])).unwrap();
    assert_eq!(peers.take_effects(), [Effect::Accept(connection(1)), Effect::Hello(connection(1))]);
    assert_eq!(peers.link(member(1)), None);
    peers.on_hello(at(0), connection(2), Some(0), hello_before_bootstrap(1, &[1])).unwrap();
    assert_eq!(peers.link(member(1)), Some(connection(1)), "dialled by the lower id");
}

#[test]
fn node_that_the_founding_does_not_name_is_dismissed() {
    let mut peers = peers(1, &[2, 5], None);
    peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(2, &[1, 2])).unwrap();
    peers.on_hello(at(0), connection(2), Some(1), hello_before_bootstrap(5, &[1, 5])).unwrap();
    peers.set_membership(at(1), membership_of(&cluster_of(&[1, 2])));
    let effects = peers.take_effects();
    let rejected = |e: &Effect| matches!(e, Effect::Reject(id, _) if *id == connection(2));
    assert!(effects.iter().any(rejected));
    assert_eq!(peers.link(member(2)), Some(connection(1)));
}

#[test]
fn id_met_twice_before_the_founding_is_refused() {
    let mut peers = peers(1, &[2, 3], None);
    peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(2, &[2])).unwrap();
    let twin = PeerHello { incarnation: Incarnation(7), ..hello_before_bootstrap(2, &[]) };
    let result = peers.on_hello(at(0), connection(2), Some(1), twin);
    assert_eq!(reason(result), RejectReason::DuplicateId);
}

#[test]
fn entry_that_leads_to_this_node_itself_is_not_waited_for() {
    let mut peers = peers(1, &[1], None);
    let local = PeerHello { cluster: None, ..hello(1, 1) };
    peers.on_hello(at(0), connection(2), None, local.clone()).unwrap();
    let answered_once = [Effect::Hello(connection(2)), Effect::Close(connection(2))];
    assert_eq!(peers.take_effects(), answered_once);
    peers.on_hello(at(0), connection(1), Some(0), local).unwrap();
    let effects = peers.take_effects();
    assert!(matches!(effects[..], [Effect::Close(_), Effect::Bootstrap(_)]), "{effects:?}");
    peers.on_dial_failed(at(1), 0, connection(1000), DialFailure::ClosedEarly);
    assert_eq!(peers.take_effects(), [], "and is not dialled again");
}

#[test]
fn entry_that_only_sends_back_what_it_is_sent_is_not_this_node_and_founds_nothing() {
    let mut peers = peers(1, &[1], None);
    peers.start(at(0));
    peers.on_dial(0, connection(1));
    peers.take_effects();
    let echo = peers.hello(connection(1));
    let result = peers.on_hello(at(0), connection(1), Some(0), echo);
    assert_eq!(reason(result), RejectReason::Contradiction);
    assert_eq!(peers.take_effects(), []);
    assert!(matches!(peers.waiting(), Some(WaitReason::Missing(_))));
}

#[test]
fn node_cannot_become_another_one_on_its_link() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    let result = peers.on_hello(at(1), connection(1), None, hello(3, 1));
    assert_eq!(reason(result), RejectReason::Malformed);
}

#[test]
fn dial_whose_link_was_lost_is_confirmed_no_more() {
    let mut peers = bootstrapped(1);
    let dial = peers.book[0].dial().expect("it is dialled");
    peers.on_hello(at(0), dial.connection, Some(0), hello(2, 1)).unwrap();
    let dial_back =
        DialBack { node: NodeId(2), advertise: "10.0.0.2:9".to_owned(), dials: vec![dial.number] };
    assert_eq!(peers.confirmation(&dial_back).dials, [dial.number]);
    peers.on_closed(at(1), dial.connection);
    assert_eq!(peers.confirmation(&dial_back).dials, []);
}

#[test]
fn node_cannot_become_a_later_boot_on_its_link() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    let result = peers.on_hello(at(1), connection(1), None, hello(2, 2));
    assert_eq!(reason(result), RejectReason::Malformed);
}

#[test]
fn node_that_was_dialled_before_the_founding_and_answers_after_it_is_told_the_cluster() {
    let mut peers = peers(2, &[1, 3], None);
    peers.set_membership(at(1), membership_of(&cluster_of(&[1, 2, 3])));
    peers.take_effects();
    peers.on_hello(at(1), connection(1000), Some(0), hello(1, 1)).unwrap();
    let effects = peers.take_effects();
    assert!(effects.contains(&Effect::Hello(connection(1000))), "it heard of none: {effects:?}");
    assert_eq!(peers.hello(connection(1000)).cluster, Some(ClusterId(9)));
    // Who is dialled from now on hears of it at once.
    peers.on_dial(1, connection(1002));
    peers.on_hello(at(2), connection(1002), Some(1), hello(3, 1)).unwrap();
    assert!(!peers.take_effects().contains(&Effect::Hello(connection(1002))));
}

/// Returns a rejection that reports a removal at index 7.
fn removal_by(sender: Option<PeerHello>) -> Reject {
    Reject { sender: sender.map(Box::new), ..Reject::of_removal(LogIndex(7), "removed") }
}

#[test]
fn removal_counts_only_from_a_current_member_at_its_address() {
    let mut peers = bootstrapped(1);
    let dial = connection(1000);
    peers.on_high_water_mark(member(2), HighWaterMark { boot: BootNumber(2), ..HighWaterMark::default() });
    for sender in [
        None,
        Some(hello(3, 2)),
        Some(hello(2, 1)),
        Some(PeerHello { cluster: Some(ClusterId(8)), ..hello(2, 2) }),
        Some(PeerHello { incarnation: Incarnation(7), ..hello(2, 2) }),
    ] {
        assert_eq!(peers.on_rejection(at(0), dial, Some(0), &removal_by(sender.clone())), None, "{sender:?}");
    }
    let removal = removal_by(Some(hello(2, 2)));
    assert_eq!(peers.on_rejection(at(0), dial, None, &removal), None, "the connection is not a link");
    assert_eq!(peers.on_rejection(at(0), dial, Some(0), &removal), Some(LogIndex(7)));
    peers.set_committed(LogIndex(7));
    assert_eq!(peers.on_rejection(at(0), dial, Some(0), &removal), None, "the committed log contradicts it");

    // After a restart, the configuration from before the removal of node 2 is still listed.
    let configurations = vec![cluster_of(&[1, 2, 3]), cluster_of(&[1, 3])];
    peers.set_membership(at(1), MembershipView { configurations, ..membership_of(&cluster_of(&[1, 2, 3])) });
    assert_eq!(peers.on_rejection(at(1), dial, Some(0), &removal), None);
}

#[test]
fn removal_is_reported_only_by_a_node_that_has_applied_it() {
    let mut peers = bootstrapped(1);
    assert_eq!(come_in(&mut peers, at(0), 1, hello(4, 1)).unwrap_err().removed, Some(LogIndex::ZERO));
    let removed = BTreeMap::from([(member(4), LogIndex(7))]);
    peers.set_membership(at(1), MembershipView { removed, ..membership_of(&cluster_of(&[1, 2, 3])) });
    assert_eq!(come_in(&mut peers, at(1), 1, hello(4, 1)).unwrap_err().removed, Some(LogIndex(7)));
}

#[test]
fn old_copy_rejection_ends_links_only_if_its_sender_is_verified() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap();
    for (sender, stays_linked) in [(None, true), (Some(hello(4, 1)), true), (Some(hello(3, 1)), false)] {
        let rejection =
            Reject { sender: sender.map(Box::new), ..Reject::new(RejectReason::StaleDirectory, "old") };
        peers.on_rejection(at(0), connection(1001), Some(1), &rejection);
        assert_eq!(peers.link(member(2)).is_some(), stays_linked);
    }
}

#[test]
fn node_with_a_leader_does_not_link_to_an_unknown_node_at_a_listed_address() {
    let mut peers = peers(1, &[4], Some(cluster_of(&[1, 2, 3])));
    peers.set_has_leader(at(0), true);
    let claim = PeerHello { joined: LogIndex(1 << 60), ..hello(4, 1) };
    assert_eq!(reason(peers.on_hello(at(0), connection(1000), Some(0), claim)), RejectReason::Early);
}

#[test]
fn empty_node_does_not_invent_a_version_for_an_existing_cluster() {
    let newer = PeerHello { versions: VersionRange { lowest: 2, highest: 3 }, ..hello(2, 1) };
    let peers = peers(1, &[2], None);
    assert_eq!(peers.view.understands(&newer), Ok(()));
    assert_eq!(
        reason(peers.view.understands(&PeerHello { cluster: None, ..newer })),
        RejectReason::ClusterVersion
    );
}

#[test]
fn voters_contradict_only_a_committed_log_or_that_of_the_only_voter() {
    let at = |index, ids: &[u64]| crate::wire::hello::VotersAt {
        index: LogIndex(index),
        voters: ids.iter().copied().map(member).collect(),
    };
    let voter_history = vec![at(5, &[1]), at(8, &[1, 2]), at(12, &[1, 2, 3])];
    let mut grown = MembershipView { voter_history, ..membership_of(&cluster_of(&[1, 2, 3])) };
    assert_eq!(grown.committed_voters(), Some(&at(8, &[1, 2])));
    assert!(!grown.contradicts(member(1), &at(12, &[1])), "the entry may be overwritten");
    grown.committed = LogIndex(12);
    assert!(grown.contradicts(member(1), &at(12, &[1])));
    assert!(!grown.contradicts(member(1), &at(9, &[1, 2])));
    assert!(!grown.contradicts(member(1), &at(4, &[2])), "compacted");
    assert!(!grown.contradicts(member(1), &at(20, &[3])), "this node lags");
    let alone = MembershipView { voter_history: vec![at(1, &[1])], ..membership_of(&cluster_of(&[1])) };
    assert!(alone.contradicts(member(1), &at(8, &[1, 2])));
    assert!(!alone.contradicts(member(2), &at(8, &[1, 2])), "a learner lags");
}
