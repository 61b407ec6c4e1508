//! Tests how hellos, dials and rejections make and end links. The modules below test further rules
//! with the helpers in this file.

use std::assert_matches;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use kvstore_core::types::{BootNumber, ClusterId, Incarnation};
use kvstore_protocol::hello::{Confirmation, DialBack, Reject, RejectReason};
use kvstore_protocol::peer::JoinRequest;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{JoinRecord, MemberRecord, MemberRole};

use super::*;
use crate::server::peers::NodeKey;
use crate::server::peers::addresses::DialFailure;
use crate::server::peers::bootstrap::dial_wait_pauses;

mod bootstrap;
mod invariants;
mod invited;
mod keys;
mod redials;
mod removal;
mod trust;
mod verification;

/// Returns a rejection that reports a removal at index 7.
fn removal_by(sender: Option<PeerHello>) -> Reject {
    Reject { sender: sender.map(Box::new), ..Reject::of_removal(LogIndex(7), "removed") }
}

const HEARTBEAT: Duration = Duration::from_millis(30);

impl Peers {
    /// Checks the invariants, and takes the effects of the events since the last call.
    fn end_turn(&mut self) -> Vec<Effect> {
        self.check_invariants();
        self.take_effects()
    }
}

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

fn connection(number: u32) -> ConnectionId {
    ConnectionId { generation: number, slot: number }
}

/// Returns the membership of a node whose log contains only `configuration`, committed at index 1.
pub(in crate::server) fn membership_of(configuration: &Configuration) -> MembershipView {
    let join_record =
        Some(JoinRecord { cluster: configuration.cluster, index: LogIndex(1), removed: None });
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

pub(in crate::server) fn key_of(id: u64) -> NodeKey {
    NodeKey::new([id as u8; 32])
}

/// Returns the record of a voter with its key.
pub(in crate::server) fn voter(id: u64, address: &str) -> MemberRecord {
    MemberRecord {
        directory: Some(member(id).incarnation),
        key: Some(key_of(id).public()),
        ..MemberRecord::invited(NodeId(id), MemberRole::Voter, address.to_owned())
    }
}

fn cluster_of(ids: &[u64]) -> Configuration {
    let records = ids.iter().map(|id| voter(*id, &format!("10.0.0.{id}:9")));
    configuration_of(records.collect())
}

/// Returns a configuration that has a secret, as that of a running cluster does.
pub(in crate::server) fn configuration_of(records: Vec<MemberRecord>) -> Configuration {
    let version = VersionRange::SUPPORTED.lowest;
    let mut configuration = Configuration::new(ClusterId(9), version, records).unwrap();
    configuration.secret = Some(ClusterSecret([9; 32]));
    configuration
}

/// Returns one node of a three-node cluster. Its `--peers` lists proxies instead of the members'
/// advertised addresses.
fn bootstrapped_behind_proxies(local: u64) -> Peers {
    let others = [1, 2, 3].into_iter().filter(|id| *id != local);
    peers_at(
        local,
        others.map(|id| format!("192.0.2.{id}:9")).collect(),
        Some(cluster_of(&[1, 2, 3])),
    )
}

/// Returns a node whose `--peers` lists `others`, with no pending effects.
fn peers(local: u64, others: &[u64], configuration: Option<Configuration>) -> Peers {
    peers_at(local, others.iter().map(|id| format!("10.0.0.{id}:9")).collect(), configuration)
}

/// Returns a node whose `--peers` is `others` and whose initial wait before a bootstrap is over.
fn peers_at(local: u64, others: Vec<String>, configuration: Option<Configuration>) -> Peers {
    let mut peers = just_started(local, others, configuration);
    pass_bootstrap_delay(&mut peers);
    peers.end_turn();
    peers
}

fn pass_bootstrap_delay(peers: &mut Peers) {
    (0..dial_wait_pauses(true)).for_each(|_| peers.on_redial_pause_elapsed());
}

fn just_started(local: u64, others: Vec<String>, configuration: Option<Configuration>) -> Peers {
    let count = others.len();
    let identity = LocalIdentity {
        node: NodeId(local),
        incarnation: member(local).incarnation,
        key: key_of(local),
        boot: BootNumber(1),
        last_index: LogIndex(0),
        advertise: format!("10.0.0.{local}:9"),
        versions: VersionRange::SUPPORTED,
    };
    let entries = others.into_iter().map(|address| PeerEntry { node: None, address });
    let membership = configuration.as_ref().map_or_default(membership_of);
    let mut peers = Peers::new(identity, HEARTBEAT, entries.collect(), membership, &[], [7; 32]);
    peers.start(at(0));
    for slot in 0..count {
        peers.on_dial(slot, connection(1000 + slot as u32));
    }
    peers.end_turn();
    peers
}

fn bootstrapped(local: u64) -> Peers {
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != local).collect();
    peers(local, &others, Some(cluster_of(&[1, 2, 3])))
}

pub(in crate::server) fn hello(id: u64, boot: u64) -> PeerHello {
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
        key: Some(key_of(id).public()),
        is_endorsed: true,
    }
}

fn hello_before_bootstrap(id: u64, met: &[u64]) -> PeerHello {
    let met = met.iter().map(|id| member(*id)).collect();
    PeerHello { cluster: None, last_index: LogIndex(0), met, ..hello(id, 1) }
}

/// Returns `hello` with its dial number set to `number`.
fn dialling(number: u32, hello: PeerHello) -> PeerHello {
    PeerHello { dial: DialNumber(u64::from(number)), ..hello }
}

/// Returns the dial-back response with which node `id` confirms `dials`.
fn confirmation(id: u64, boot: u64, dials: &[u32]) -> Confirmation {
    let dials = dials.iter().map(|number| DialNumber(u64::from(*number))).collect();
    Confirmation {
        node: NodeId(id),
        incarnation: member(id).incarnation,
        boot: BootNumber(boot),
        dials,
    }
}

/// Delivers `hello` on an incoming connection, and confirms it at the first slot that is dialled
/// back.
fn connect_and_confirm(
    peers: &mut Peers,
    now: Instant,
    number: u32,
    hello: PeerHello,
) -> Result<(), Reject> {
    let id = hello.node.0;
    let boot = hello.boot.0;
    peers.on_hello(now, connection(number), None, dialling(number, hello))?;
    let start_dial_back =
        |effect: &Effect| matches!(effect, Effect::DialBack(_) | Effect::DialBackAfter(..));
    let asked = peers.effects.iter().find_map(|effect| match effect {
        Effect::DialBack(slot) | Effect::DialBackAfter(slot, _) => Some(*slot),
        _ => None,
    });
    peers.effects.retain(|effect| !start_dial_back(effect));
    let slot = asked.expect("a dial-back is requested");
    peers.dial_back(slot);
    peers.on_confirmation(now, slot, &confirmation(id, boot, &[number]));
    peers.on_dial_back_ended(now, slot, false);
    Ok(())
}

fn dial_back_of(
    node: u64,
    advertise: &str,
    dials: &[DialNumber],
) -> kvstore_protocol::hello::DialBack {
    let advertise = advertise.to_owned();
    kvstore_protocol::hello::DialBack { node: NodeId(node), advertise, dials: dials.to_vec() }
}

fn up(id: u64, boot: u64) -> Effect {
    Effect::Up(member(id), BootNumber(boot), format!("10.0.0.{id}:9"), VersionRange::SUPPORTED)
}

fn reason(result: Result<(), Reject>) -> RejectReason {
    result.unwrap_err().reason
}

#[test]
fn duplicate_links_keep_the_one_dialled_by_the_lower_id_in_either_order() {
    for (local, other, lower_dialled) in [(1, 2, Some(0)), (2, 1, None)] {
        for lower_first in [true, false] {
            let mut peers = bootstrapped(local);
            let higher_dialled = if lower_dialled.is_some() { None } else { Some(0) };
            let (lower, higher) = if lower_first { (1, 2) } else { (2, 1) };
            let mut links = [(lower, lower_dialled), (higher, higher_dialled)];
            links.sort_unstable();
            for (number, slot) in links {
                match slot {
                    Some(_) => {
                        peers.on_hello(at(0), connection(number), slot, hello(other, 1)).unwrap()
                    }
                    None => {
                        connect_and_confirm(&mut peers, at(0), number, hello(other, 1)).unwrap()
                    }
                }
            }
            assert_eq!(peers.link(member(other)), Some(connection(lower)), "{local} {lower_first}");
            let effects = peers.end_turn();
            assert!(effects.contains(&Effect::Close(connection(higher))));
            assert!(
                !effects.iter().any(|effect| matches!(effect, Effect::Down(_) | Effect::Dead(_)))
            );
            peers.on_closed(at(1), connection(higher));
            assert_eq!(peers.end_turn(), [], "closing a duplicate is not a lost link");
        }
    }
}

#[test]
fn second_link_dialled_by_the_same_node_replaces_its_first() {
    let mut peers = bootstrapped(1);
    connect_and_confirm(&mut peers, at(0), 1, hello(2, 1)).unwrap();
    connect_and_confirm(&mut peers, at(1), 2, hello(2, 1)).unwrap();
    assert_eq!(peers.link(member(2)), Some(connection(2)));
}

#[test]
fn old_link_is_replaced_by_a_new_dial_from_the_same_boot() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    connect_and_confirm(&mut peers, at(3_001), 2, hello(2, 1)).unwrap();
    assert_eq!(peers.link(member(2)), Some(connection(2)));
    let effects = peers.end_turn();
    assert!(effects.contains(&Effect::Close(connection(1))));
    assert!(!effects.contains(&Effect::Dead(member(2))));
}

#[test]
fn joining_node_prefers_a_later_boot_of_a_node_missing_from_its_configuration() {
    let mut peers = peers(3, &[2], None);
    let joined_among =
        |ids: &[u64]| MembershipView { join_record: None, ..membership_of(&cluster_of(ids)) };
    peers.set_membership(at(0), joined_among(&[2, 3]));
    connect_and_confirm(&mut peers, at(1), 1, hello(2, 1)).unwrap();
    peers.set_membership(at(2), joined_among(&[1, 3]));
    assert_eq!(peers.link(member(2)), Some(connection(1)));
    connect_and_confirm(&mut peers, at(5), 2, hello(2, 2)).unwrap();
    assert_eq!(peers.link(member(2)), Some(connection(2)));
}

#[test]
fn joining_node_links_to_members_that_are_already_connected() {
    let mut peers = peers(3, &[2], None);
    connect_and_confirm(&mut peers, at(0), 1, hello(2, 1)).unwrap();
    assert_eq!(peers.link(member(2)), None);
    peers.set_membership(
        at(1),
        MembershipView { join_record: None, ..membership_of(&cluster_of(&[1, 2, 3])) },
    );
    assert_eq!(peers.link(member(2)), Some(connection(1)));
}

#[test]
fn link_from_a_later_boot_wins_and_proves_the_previous_boot_dead() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.end_turn();
    connect_and_confirm(&mut peers, at(5), 2, hello(2, 2)).unwrap();
    let expected = [
        Effect::Accept(connection(2)),
        Effect::Hello(connection(2)),
        Effect::Down(member(2)),
        Effect::Dead(member(2)),
        up(2, 2),
        Effect::Close(connection(1)),
    ];
    assert_eq!(peers.end_turn(), expected);
}

#[test]
fn boot_number_below_the_high_water_mark_is_rejected() {
    let mut peers = bootstrapped(1);
    connect_and_confirm(&mut peers, at(0), 1, hello(2, 2)).unwrap();
    assert_eq!(
        reason(connect_and_confirm(&mut peers, at(1), 2, hello(2, 1))),
        RejectReason::OldBoot
    );

    let seen = [(member(2), high_water_mark(5, 0, 0))];
    let identity = LocalIdentity {
        node: NodeId(1),
        incarnation: member(1).incarnation,
        key: key_of(1),
        boot: BootNumber(1),
        last_index: LogIndex(0),
        advertise: String::new(),
        versions: VersionRange::SUPPORTED,
    };
    let stored = membership_of(&cluster_of(&[1, 2, 3]));
    let entry = PeerEntry { node: Some(NodeId(2)), address: "10.0.0.2:9".to_owned() };
    let mut peers = Peers::new(identity, HEARTBEAT, vec![entry], stored, &seen, [7; 32]);
    assert_eq!(
        reason(connect_and_confirm(&mut peers, at(0), 1, hello(2, 4))),
        RejectReason::OldBoot
    );
    assert_eq!(connect_and_confirm(&mut peers, at(0), 2, hello(2, 5)), Ok(()));
}

fn high_water_mark(boot: u64, before: u64, index: u64) -> HighWaterMark {
    HighWaterMark { boot: BootNumber(boot), before: LogIndex(before), index: LogIndex(index) }
}

/// Returns node 2's hello with the given boot number and last log index.
fn comes_with(boot: u64, last_index: u64) -> PeerHello {
    PeerHello { last_index: LogIndex(last_index), ..hello(2, boot) }
}

#[test]
fn node_missing_entries_of_an_earlier_boot_is_rejected_at_any_boot_number() {
    let mut peers = bootstrapped(1);
    connect_and_confirm(&mut peers, at(0), 1, comes_with(3, 10)).unwrap();
    peers.on_high_water_mark(member(2), high_water_mark(3, 0, 90));
    assert_eq!(
        peers.link(member(2)),
        Some(connection(1)),
        "progress within one boot is not a rollback"
    );
    let again = connect_and_confirm(&mut peers, at(1), 2, comes_with(3, 50));
    assert_eq!(again, Ok(()), "the same boot may have advanced since it sent this hello");
    let clone = connect_and_confirm(&mut peers, at(2), 3, comes_with(4, 89)).unwrap_err();
    assert_eq!(clone.reason, RejectReason::StaleDirectory);
    assert!(clone.message.contains("keep the directory"), "{}", clone.message);
    peers.set_has_leader(at(2), true);
    let clone = connect_and_confirm(&mut peers, at(2), 3, comes_with(4, 89)).unwrap_err();
    assert!(clone.message.contains("replace the member"), "{}", clone.message);
    assert_eq!(connect_and_confirm(&mut peers, at(3), 4, comes_with(4, 90)), Ok(()));
}

#[test]
fn link_is_dropped_when_a_new_high_water_mark_proves_a_rollback() {
    let mut peers = bootstrapped(1);
    connect_and_confirm(&mut peers, at(0), 1, comes_with(6, 50)).unwrap();
    peers.end_turn();
    peers.on_high_water_mark(member(2), high_water_mark(5, 0, 50));
    peers.on_high_water_mark(member(2), high_water_mark(6, 0, 70));
    assert_eq!(peers.end_turn(), [], "boot 6 began where boot 5 ended");
    peers.on_high_water_mark(member(2), high_water_mark(5, 0, 51));
    let effects = peers.end_turn();
    assert_eq!(effects[0], Effect::Down(member(2)));
    assert_matches!(&effects[1], Effect::Reject(_, rejection)
            if rejection.reason == RejectReason::StaleDirectory);
    assert_eq!(peers.link(member(2)), None);
}

#[test]
fn link_from_before_a_restart_is_closed_without_an_accusation() {
    let mut peers = bootstrapped(1);
    connect_and_confirm(&mut peers, at(0), 1, comes_with(6, 50)).unwrap();
    peers.end_turn();
    peers.on_high_water_mark(member(2), high_water_mark(7, 50, 50));
    assert_eq!(peers.end_turn(), [Effect::Down(member(2)), Effect::Close(connection(1))]);
    let copy = connect_and_confirm(&mut peers, at(1), 2, comes_with(6, 50));
    assert_eq!(reason(copy), RejectReason::OldBoot);
}

#[test]
fn non_member_wrong_incarnation_duplicate_id_and_wrong_cluster_are_rejected() {
    let mut peers = bootstrapped(1);
    let mut rejected = |hello| reason(connect_and_confirm(&mut peers, at(0), 1, hello));
    assert_eq!(rejected(PeerHello { cluster: None, ..hello(4, 1) }), RejectReason::Removed);
    assert_eq!(
        rejected(hello(4, 1)),
        RejectReason::Removed,
        "a node of this cluster that is in no configuration was removed"
    );
    let other = PeerHello { incarnation: Incarnation(7), ..hello(2, 1) };
    assert_eq!(rejected(other.clone()), RejectReason::Removed);
    assert_eq!(rejected(PeerHello { cluster: None, ..other }), RejectReason::TakenId);
    assert_eq!(rejected(PeerHello { node: NodeId(1), ..hello(2, 1) }), RejectReason::DuplicateId);
    let elsewhere = PeerHello { cluster: Some(ClusterId(8)), ..hello(2, 1) };
    assert_eq!(rejected(elsewhere), RejectReason::WrongCluster);
}

#[test]
fn unsupported_cluster_version_is_rejected_with_an_upgrade_hint() {
    let mut peers = bootstrapped(1);
    let with =
        |lowest, highest| PeerHello { versions: VersionRange { lowest, highest }, ..hello(2, 1) };
    let mut rejected = |hello| connect_and_confirm(&mut peers, at(0), 1, hello).unwrap_err();
    for (hello, hint) in [
        (with(1, 3), "it needs kvstore 0.6 or later"),
        (with(5, 6), "install kvstore 0.5 on every node first"),
    ] {
        let rejection = rejected(hello);
        assert_eq!(rejection.reason, RejectReason::ClusterVersion);
        assert!(
            rejection.message.contains("node 2 cannot take part")
                && rejection.message.contains(hint),
            "{rejection:?}"
        );
    }
    let removed = PeerHello { versions: VersionRange { lowest: 5, highest: 6 }, ..hello(4, 1) };
    assert_eq!(
        rejected(removed).reason,
        RejectReason::Removed,
        "a removal takes precedence over a version mismatch"
    );
    assert_eq!(connect_and_confirm(&mut peers, at(0), 1, with(0, 9)), Ok(()));
}

#[test]
fn outdated_node_that_is_dialled_is_rejected_and_not_reported_dead() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1000));
    peers.end_turn();

    // An outdated node proves no key.
    let versions = VersionRange { lowest: 1, highest: 3 };
    let outdated = PeerHello { versions, key: None, is_endorsed: false, ..hello(2, 2) };
    peers.on_dial(0, connection(1));
    let rejection = peers.on_hello(at(101), connection(1), Some(0), outdated).unwrap_err();
    assert_eq!(rejection.reason, RejectReason::ClusterVersion);
    assert!(rejection.message.starts_with("node 2 cannot take part: it needs kvstore 0.6"));
    peers.on_closed(at(102), connection(1));
    assert!(!peers.end_turn().contains(&Effect::Dead(member(2))));
}

#[test]
fn dropped_member_is_redialled_when_the_configuration_lists_it_again() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1000), Some(0), hello(2, 1)).unwrap();
    peers.set_membership(at(1), membership_of(&cluster_of(&[1, 3])));
    peers.on_closed(at(2), connection(1000));
    peers.end_turn();
    peers.set_membership(at(3), membership_of(&cluster_of(&[1, 2, 3])));
    assert!(peers.end_turn().contains(&Effect::Dial(0)));
}

#[test]
fn node_with_a_different_id_than_peers_specifies_is_rejected() {
    let mut peers = peers(1, &[2], None);
    peers.book[0] =
        Dialler::new(PeerEntry { node: Some(NodeId(3)), address: "10.0.0.2:9".to_owned() });
    let result = peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(2, &[]));
    assert_eq!(reason(result), RejectReason::Contradiction);
}

#[test]
fn lowest_id_bootstraps_once_all_nodes_report_the_same_set() {
    let mut peers = peers(1, &[2, 3], None);
    peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(2, &[2])).unwrap();
    peers.on_hello(at(0), connection(2), Some(1), hello_before_bootstrap(3, &[1, 2, 3])).unwrap();
    let effects = peers.end_turn();
    assert!(
        effects.contains(&Effect::Hello(connection(1))),
        "the new set of nodes met is announced: {effects:?}"
    );
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Bootstrap(_))));
    peers.on_hello(at(1), connection(1), None, hello_before_bootstrap(2, &[1, 2, 3])).unwrap();
    let effects = peers.end_turn();
    let [Effect::Bootstrap(configuration)] = &effects[..] else { panic!("{effects:?}") };
    assert!(configuration.members().eq([1, 2, 3].map(member)));
    assert!(
        configuration
            .records()
            .iter()
            .all(|record| record.key == Some(key_of(record.id.0).public()))
    );

    peers.set_membership(at(1), membership_of(configuration));
    let reported =
        peers.end_turn().into_iter().filter(|e| matches!(e, Effect::SendJoinAccept(..))).count();
    assert_eq!(reported, 2);
    assert!(peers.has_unnotified_member());
    // A node that sends a new hello may have ignored the configuration earlier, so it is sent
    // again.
    peers.on_hello(at(2), connection(1), None, hello_before_bootstrap(2, &[1, 2, 3])).unwrap();
    let reported = peers.end_turn();
    assert_matches!(&reported[..], [Effect::SendJoinAccept(to, _)] if *to == connection(1));
}

#[test]
fn node_reports_itself_as_met_once_all_its_peers_have_responded() {
    let mut peers = peers(2, &[1, 3], None);
    let reported = |peers: &Peers| peers.hello(connection(9)).met;
    peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(1, &[1, 2])).unwrap();
    assert_eq!(
        reported(&peers),
        [member(1)],
        "node 1 has a shorter --peers, and would bootstrap without node 3"
    );
    peers.on_hello(at(1), connection(2), Some(1), hello_before_bootstrap(3, &[1, 2, 3])).unwrap();
    assert_eq!(reported(&peers), [1, 2, 3].map(member));
}

#[test]
fn bootstrap_uses_the_report_from_a_restarted_nodes_latest_boot() {
    let mut peers = peers(1, &[2, 3], None);
    peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(2, &[1, 2, 3])).unwrap();
    let restarted = PeerHello { boot: BootNumber(2), ..hello_before_bootstrap(2, &[2]) };
    connect_and_confirm(&mut peers, at(1), 2, restarted).unwrap();
    peers.on_hello(at(2), connection(3), Some(1), hello_before_bootstrap(3, &[1, 2, 3])).unwrap();
    let bootstraps = |effect: &Effect| matches!(effect, Effect::Bootstrap(_));
    assert!(
        !peers.end_turn().iter().any(bootstraps),
        "node 2 has not met all nodes since its restart"
    );
    let met_all = PeerHello { boot: BootNumber(2), ..hello_before_bootstrap(2, &[1, 2, 3]) };
    peers.on_hello(at(3), connection(2), None, met_all).unwrap();
    assert!(peers.end_turn().iter().any(bootstraps));
}

#[test]
fn incoming_connection_before_bootstrap_is_linked_only_after_an_outgoing_dial() {
    let mut peers = peers(2, &[1], None);
    connect_and_confirm(&mut peers, at(0), 1, hello_before_bootstrap(1, &[1])).unwrap();
    assert_eq!(peers.end_turn(), [Effect::Accept(connection(1)), Effect::Hello(connection(1))]);
    assert_eq!(peers.link(member(1)), None);
    peers.on_hello(at(0), connection(2), Some(0), hello_before_bootstrap(1, &[1])).unwrap();
    assert_eq!(
        peers.link(member(1)),
        Some(connection(1)),
        "the connection dialled by the lower ID is kept"
    );
}

#[test]
fn node_missing_from_the_bootstrap_configuration_is_rejected() {
    let mut peers = peers(1, &[2, 5], None);
    peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(2, &[1, 2])).unwrap();
    peers.on_hello(at(0), connection(2), Some(1), hello_before_bootstrap(5, &[1, 5])).unwrap();
    peers.set_membership(at(1), membership_of(&cluster_of(&[1, 2])));
    let effects = peers.end_turn();
    let rejected = |e: &Effect| matches!(e, Effect::Reject(id, _) if *id == connection(2));
    assert!(effects.iter().any(rejected));
    assert_eq!(peers.link(member(2)), Some(connection(1)));
}

#[test]
fn duplicate_id_before_bootstrap_is_rejected() {
    let mut peers = peers(1, &[2, 3], None);
    peers.on_hello(at(0), connection(1), Some(0), hello_before_bootstrap(2, &[2])).unwrap();
    let twin = PeerHello { incarnation: Incarnation(7), ..hello_before_bootstrap(2, &[]) };
    let result = peers.on_hello(at(0), connection(2), Some(1), twin);
    assert_eq!(reason(result), RejectReason::DuplicateId);
}

#[test]
fn address_that_leads_to_this_node_itself_is_not_waited_for() {
    let mut peers = peers(1, &[1], None);
    let local = PeerHello { cluster: None, ..hello(1, 1) };
    peers.on_hello(at(0), connection(2), None, local.clone()).unwrap();
    let answered_once = [Effect::Hello(connection(2)), Effect::Close(connection(2))];
    assert_eq!(peers.end_turn(), answered_once);
    peers.on_hello(at(0), connection(1), Some(0), local).unwrap();
    let effects = peers.end_turn();
    assert_matches!(effects[..], [Effect::Close(_), Effect::Bootstrap(_)]);
    peers.on_dial_failed(at(1), 0, connection(1000), DialFailure::ClosedEarly);
    assert_eq!(peers.end_turn(), [], "the address is not dialled again");
}

#[test]
fn echo_service_in_peers_is_rejected_and_prevents_bootstrap() {
    let mut peers = peers(1, &[1], None);
    peers.start(at(0));
    peers.on_dial(0, connection(1));
    peers.end_turn();
    let echo = peers.hello(connection(1));
    let result = peers.on_hello(at(0), connection(1), Some(0), echo);
    assert_eq!(reason(result), RejectReason::Contradiction);
    assert_eq!(peers.end_turn(), []);
    assert_matches!(peers.waiting(), Some(WaitReason::Missing(_)));
}

#[test]
fn node_cannot_change_its_identity_on_an_open_link() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    let result = peers.on_hello(at(1), connection(1), None, hello(3, 1));
    assert_eq!(reason(result), RejectReason::Malformed);
}

#[test]
fn dial_is_no_longer_confirmed_after_its_link_is_lost() {
    let mut peers = bootstrapped(1);
    let dial = peers.book[0].dial().expect("the dialler has a dial in progress");
    peers.on_hello(at(0), dial.connection, Some(0), hello(2, 1)).unwrap();
    let dial_back =
        DialBack { node: NodeId(2), advertise: "10.0.0.2:9".to_owned(), dials: vec![dial.number] };
    assert_eq!(peers.confirmation(&dial_back).dials, [dial.number]);
    peers.on_closed(at(1), dial.connection);
    assert_eq!(peers.confirmation(&dial_back).dials, []);
}

#[test]
fn node_cannot_change_its_boot_number_on_an_open_link() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    let result = peers.on_hello(at(1), connection(1), None, hello(2, 2));
    assert_eq!(reason(result), RejectReason::Malformed);
}

#[test]
fn dial_that_spans_the_bootstrap_sends_a_second_hello() {
    let mut peers = peers(2, &[1, 3], None);
    peers.set_membership(at(1), membership_of(&cluster_of(&[1, 2, 3])));
    peers.end_turn();
    peers.on_hello(at(1), connection(1000), Some(0), hello(1, 1)).unwrap();
    let effects = peers.end_turn();
    assert!(
        effects.contains(&Effect::Hello(connection(1000))),
        "the first hello named no cluster, so a second is sent: {effects:?}"
    );
    assert_eq!(peers.hello(connection(1000)).cluster, Some(ClusterId(9)));
    // A dial that starts after the bootstrap names the cluster in its first hello.
    peers.on_dial(1, connection(1002));
    peers.on_hello(at(2), connection(1002), Some(1), hello(3, 1)).unwrap();
    assert!(!peers.end_turn().contains(&Effect::Hello(connection(1002))));
}

#[test]
fn node_with_a_leader_does_not_link_to_an_unknown_node_at_a_listed_address() {
    let mut peers = peers(1, &[4], Some(cluster_of(&[1, 2, 3])));
    peers.set_has_leader(at(0), true);
    let claim = PeerHello { joined: LogIndex(1 << 60), ..hello(4, 1) };
    assert_eq!(
        reason(peers.on_hello(at(0), connection(1000), Some(0), claim)),
        RejectReason::Early
    );
}

#[test]
fn outdated_node_of_another_cluster_is_rejected_for_its_release() {
    let versions = VersionRange { lowest: 1, highest: 3 };
    let old = PeerHello { versions, cluster: Some(ClusterId(1234)), ..hello(2, 1) };
    let result = bootstrapped(1).on_hello(at(0), connection(1000), Some(0), old);
    assert_eq!(reason(result), RejectReason::ClusterVersion);
}

#[test]
fn empty_node_rejects_an_outdated_member() {
    let old = PeerHello { versions: VersionRange { lowest: 1, highest: 1 }, ..hello(2, 1) };
    assert_eq!(
        reason(peers(1, &[2], None).view.check_cluster_version(&old)),
        RejectReason::ClusterVersion
    );
}

#[test]
fn empty_node_does_not_invent_a_version_for_an_existing_cluster() {
    let next = VersionRange::SUPPORTED.highest + 1;
    let newer = PeerHello { versions: VersionRange { lowest: next, highest: next }, ..hello(2, 1) };
    let peers = peers(1, &[2], None);
    assert_eq!(peers.view.check_cluster_version(&newer), Ok(()));
    assert_eq!(
        reason(peers.view.check_cluster_version(&PeerHello { cluster: None, ..newer })),
        RejectReason::ClusterVersion
    );
}

#[test]
fn voters_contradict_only_a_committed_log_or_that_of_the_only_voter() {
    let at = |index, ids: &[u64]| kvstore_protocol::hello::VotersAt {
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
    let alone =
        MembershipView { voter_history: vec![at(1, &[1])], ..membership_of(&cluster_of(&[1])) };
    assert!(alone.contradicts(member(1), &at(8, &[1, 2])));
    assert!(!alone.contradicts(member(2), &at(8, &[1, 2])), "a learner lags");
}
