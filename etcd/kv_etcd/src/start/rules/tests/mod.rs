//! Examples for each rule. [`model`] checks what the rules achieve together.

mod model;

use std::time::Instant;

use kvstore_core::types::{ClusterId, LogIndex, NodeId, Term};
use kvstore_protocol::hello::{Reject, RejectReason};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, HighWaterMark, MemberRole, PublicKey};

use super::*;
use crate::start::cluster_id;
use crate::start::plan::Plan;
use crate::start::report::Note;

const VISIBLE_ID: u64 = 7;

fn full_id(number: u64) -> ClusterId {
    cluster_id(VISIBLE_ID, number)
}

fn address(id: u64) -> String {
    format!("m{id}")
}

fn key(number: u64) -> PublicKey {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&number.to_be_bytes());
    PublicKey(key)
}

fn voter(id: u64) -> MemberRecord {
    MemberRecord {
        directory: Some(Incarnation(id)),
        key: Some(key(id)),
        ..MemberRecord::invited(NodeId(id), MemberRole::Voter, address(id))
    }
}

fn configuration(cluster: ClusterId, records: Vec<MemberRecord>) -> Configuration {
    Configuration::new(cluster, VersionRange::SUPPORTED.highest, records).unwrap()
}

/// Returns the evidence that the member in `record` has had a log up to `index`.
fn mark(record: &MemberRecord, index: u64) -> (Member, HighWaterMark) {
    let index = LogIndex(index);
    (record.member().unwrap(), HighWaterMark { before: index, index, ..HighWaterMark::default() })
}

/// Returns the reports of the running members of the cluster with the full id `number`. It has no
/// leader, and its logs end at index 5 of the term `number`.
fn cluster(number: u64, records: &[MemberRecord]) -> Vec<Report> {
    let report = |record: &MemberRecord| Report {
        address: record.address.clone(),
        key: record.key,
        configuration: Some(configuration(full_id(number), records.to_vec())),
        last_entry: (Term(number), LogIndex(5)),
        note: Note { sender: record.member().unwrap(), is_running: true, ..Note::default() },
        ..Report::default()
    };
    records.iter().map(report).collect()
}

/// Returns the members m1 to m3 of cluster 1, whose logs end at `indexes`.
fn three(indexes: [u64; 3]) -> [Report; 3] {
    let reports = cluster(1, &[1, 2, 3].map(voter));
    [0, 1, 2]
        .map(|at| Report { last_entry: (Term(1), LogIndex(indexes[at])), ..reports[at].clone() })
}

fn leading(report: &Report) -> Report {
    Report { is_leader: true, ..report.clone() }
}

fn copied(report: &Report) -> Report {
    let rejoins_as = Some(Incarnation(100 + report.id().0));
    Report { note: Note { rejoins_as, is_running: false, ..report.note.clone() }, ..report.clone() }
}

fn forcing(report: &Report) -> Report {
    let note = Note { is_forcing: true, is_running: false, ..report.note.clone() };
    Report { note, ..report.clone() }
}

/// Returns the member `id` after it was forced out of cluster 1 at its recorded address.
fn forced(id: u64) -> Report {
    let mut report = leading(&cluster(2, &[voter(id)])[0]);
    report.note.history.discarded.push(full_id(1));
    report
}

/// Returns m1 after it has started empty and alone, with a new key.
fn alone() -> Report {
    let mut report = leading(&cluster(3, &[MemberRecord { key: Some(key(9)), ..voter(1) }])[0]);
    report.note.history.is_alone = true;
    report
}

/// Returns `witness` after it has seen the member `id` with a log up to index 9.
fn having_seen(witness: &Report, id: u64) -> Report {
    Report { high_water_marks: vec![mark(&voter(id), 9)], ..witness.clone() }
}

/// Returns `report` with an entry at index 6 that gives the copy of m1 a new directory.
fn renewing_m1(report: &Report) -> Report {
    let joining =
        MemberRecord { directory: Some(Incarnation(101)), role: MemberRole::Joining, ..voter(1) };
    Report {
        configuration: Some(configuration(full_id(1), vec![joining, voter(2), voter(3)])),
        last_entry: (Term(1), LogIndex(6)),
        ..report.clone()
    }
}

fn local(report: &Report) -> Local {
    let addresses = vec![report.address.clone()];
    Local { report: report.clone(), addresses, waited: SURVEY_WAIT, ..Local::default() }
}

fn survey(others: &[&Report]) -> Survey {
    Survey { reports: others.iter().copied().cloned().collect(), ..Survey::default() }
}

fn name(decision: Decision) -> &'static str {
    match decision {
        Decision::Run => "run",
        Decision::Alert(_) => "alert",
        Decision::Renew(..) => "renew",
        Decision::Wait(_) => "wait",
        Decision::Fail(_) => "fail",
        Decision::Yield { .. } => "yield",
        Decision::Suspend(_) => "suspend",
        Decision::Join(..) => "join",
        Decision::Form(_) => "form",
        Decision::Force => "force",
        Decision::RejectForce(_) => "reject",
        Decision::Resume(_) => "resume",
    }
}

fn decision(local: &Local, others: &[&Report]) -> &'static str {
    name(decide(local, &survey(others)))
}

/// Returns the decision of each of `reports`, once it has surveyed all the others. The running
/// members of one cluster have links, unless one has seen the other with more data.
fn decisions(reports: &[&Report]) -> String {
    let decide_at = |at| {
        let mut others = reports.to_vec();
        let ours = others.remove(at);
        let is_linked = |other: &&&Report| {
            [(ours, **other), (**other, ours)].iter().all(|(a, b)| {
                a.note.is_running
                    && a.cluster() == b.cluster()
                    && !a.has_seen_later(b, b.last_entry)
            })
        };
        let linked = others.iter().filter(is_linked).map(|other| other.address.clone()).collect();
        decision(&Local { linked, ..local(ours) }, &others)
    };
    Vec::from_iter((0..reports.len()).map(decide_at)).join(" ")
}

#[test]
fn member_that_has_yielded_exits_even_with_the_flag() {
    let [m1, ..] = three([5; 3]);
    let yielded = Local { yielded_to: Some(address(2)), ..local(&forcing(&m1)) };
    assert_eq!(decision(&yielded, &[]), "fail");
}

#[test]
fn damaged_member_exits_unless_it_is_forced() {
    let [m1, ..] = three([5; 3]);
    let damaged = |report| Local { defect: Some("damaged".to_owned()), ..local(report) };
    assert_eq!(decision(&damaged(&m1), &[]), "fail");
    assert_eq!(decision(&damaged(&forcing(&m1)), &[]), "force");
}

#[test]
fn empty_member_joins_only_a_cluster_that_awaits_it() {
    let empty = local(&Report { address: address(3), ..Report::default() });
    let empty = Local { peers: vec![address(1)], ..empty };
    let invited = MemberRecord::invited(NodeId(3), MemberRole::Joining, address(3));
    let m1 = leading(&three([5; 3])[0]);
    let awaits = Some(configuration(full_id(1), vec![voter(1), invited]));
    assert_eq!(decision(&empty, &[]), "wait");
    assert_eq!(decision(&empty, &[&m1]), "fail");
    assert_eq!(decision(&empty, &[&Report { configuration: awaits, ..m1 }]), "join");
}

#[test]
fn empty_store_takes_its_place_unless_it_has_been_seen_with_a_log() {
    let [m1, _, m3] = three([9; 3]);
    let note = Note { is_running: false, ..m3.note };
    let empty = Report { address: address(3), note, ..Report::default() };
    let empty = Local { peers: vec![address(1)], ..local(&empty) };
    assert_eq!(decision(&empty, &[&leading(&m1)]), "join");
    assert_eq!(decision(&empty, &[&leading(&having_seen(&m1, 3))]), "fail");
}

/// Promise: A single history.
#[test]
fn empty_member_forms_a_cluster_only_if_no_earlier_one_has_dialled_it() {
    let mut empty = local(&Report { configuration: None, ..alone() });
    empty.report.note.sender.incarnation = Incarnation(9);
    empty.plan = Some(Plan::without_data(VISIBLE_ID, NodeId(1), vec![voter(1)]));
    assert_eq!(decision(&empty, &[]), "form");
    assert_eq!(decision(&empty, &[&three([5; 3])[1]]), "yield");
    empty.earlier.insert(address(2), Instant::now());
    assert_eq!(decision(&empty, &[]), "wait", "the survey has yet to ask a new caller");
    empty.earlier.clear();
    assert_eq!(decision(&Local { waited: Duration::ZERO, ..empty }, &[]), "wait");
}

/// Promise: A node stops only on proof.
#[test]
fn discarded_members_yield_even_if_they_serve_and_a_copy_only_exits() {
    let [_, m2, m3] = three([5; 3]);
    assert_eq!(decisions(&[&forced(1), &leading(&m2), &m3]), "run yield yield");
    assert_eq!(decisions(&[&forced(1), &copied(&m2)]), "run fail");
}

#[test]
fn only_links_to_voters_count_towards_a_majority() {
    let learner = MemberRecord { role: MemberRole::Joining, ..voter(4) };
    let reports = cluster(1, &[voter(1), voter(2), voter(3), learner]);
    let has_majority = |member: usize, linked: &[u64]| {
        let linked = linked.iter().copied().map(address).collect();
        Local { linked, ..local(&reports[member - 1]) }.is_linked_to_majority()
    };
    assert!(has_majority(1, &[2]) && !has_majority(1, &[4]));
    assert!(has_majority(4, &[1, 2]) && !has_majority(4, &[1]));
}

/// Promise: A node stops only on proof.
#[test]
fn claim_to_be_forced_needs_the_key_and_the_address_of_one_member() {
    let [m1, m2, _] = three([5; 3]);
    let script = Report { key: Some(key(9)), ..forced(3) };
    let clone_of_m1 = Report { address: address(3), ..forced(1) };
    for outsider in [script, clone_of_m1] {
        let linked = vec![address(2)];
        assert_eq!(decision(&Local { linked, ..local(&leading(&m1)) }, &[&m2, &outsider]), "alert");
    }
}

/// Promise: A node stops only on proof.
#[test]
fn cluster_that_was_forced_elsewhere_ignores_an_old_backup_at_the_first_site() {
    let second_site = [MemberRecord { address: address(4), ..voter(1) }, voter(5), voter(6)];
    let second_site = cluster(2, &second_site);
    let first_site = cluster(3, &[1, 2, 3].map(voter));
    let all = Vec::from_iter(second_site.iter().chain(&first_site));
    assert_eq!(decisions(&all), "run run run run run run");
}

#[test]
fn wiped_member_yields_to_a_cluster_with_several_voters_until_it_has_grown() {
    let [_, m2, m3] = three([5; 3]);
    assert_eq!(decisions(&[&alone(), &m2, &m3]), "yield run run");
    let mut has_grown = alone();
    has_grown.note.history.is_alone = false;
    assert_eq!(decisions(&[&has_grown, &m2, &m3]), "alert alert alert");
}

#[test]
fn single_members_that_swap_their_addresses_keep_serving() {
    let mut other = alone();
    other.configuration = Some(configuration(full_id(4), vec![voter(1)]));
    other.key = voter(1).key;
    let moved = Report { address: address(2), ..alone() };
    assert_eq!(decisions(&[&moved, &other]), "run run");
}

/// Promise: Old copies of a data directory.
#[test]
fn member_that_arrives_after_an_unnoticed_rollback_yields_to_the_leader() {
    let [m1, m2, m3] = three([6, 6, 9]);
    let late = Report { high_water_marks: [1, 2].map(|id| mark(&voter(id), 9)).to_vec(), ..m3 };
    assert_eq!(decisions(&[&leading(&m1), &m2, &late]), "run run yield");
    assert_eq!(decisions(&[&m1, &m2, &late]), "suspend suspend run");
}

/// Promise: A cluster is forced only once.
#[test]
fn flag_is_rejected_by_a_quorum_a_newer_log_or_another_flag() {
    let [m1, m2, m3] = three([6, 5, 5]);
    let ours = local(&forcing(&m3));
    assert_eq!(decision(&ours, &[&m2]), "force");
    assert_eq!(decision(&local(&forcing(&m1)), &[&m2, &m3]), "reject");
    assert_eq!(decision(&ours, &[&m1]), "reject");
    assert_eq!(decision(&ours, &[&forcing(&m2)]), "reject");
}

#[test]
fn flag_waits_for_a_loading_member_and_is_rejected_if_one_cannot_be_asked() {
    let ours = local(&forcing(&three([5; 3])[0]));
    let mut survey = Survey::default();
    survey.failures.push((address(2), Reject::new(RejectReason::Loading, "").into()));
    assert_eq!(name(decide(&ours, &survey)), "wait");
    survey.failures.push((address(3), Reject::new(RejectReason::Certificate, "").into()));
    assert_eq!(name(decide(&ours, &survey)), "reject");
}

/// Promise: A cluster is forced only once.
#[test]
fn member_with_a_used_flag_runs_only_at_its_recorded_address() {
    let [m1, ..] = three([5; 3]);
    let with_flag = |report: &Report| Local { has_flag: true, ..local(report) };
    assert_eq!(decision(&with_flag(&m1), &[]), "run");
    assert_eq!(decision(&with_flag(&Report { address: address(4), ..m1 }), &[]), "fail");
}

/// Promise: Old copies of a data directory.
#[test]
fn rolled_back_disk_becomes_a_copy_that_the_leader_renews() {
    let [m1, m2, m3] = three([4, 9, 9]);
    let leader = leading(&having_seen(&m2, 1));
    assert_eq!(decisions(&[&m1, &leader, &m3]), "suspend run run");
    assert_eq!(decisions(&[&copied(&m1), &leader, &m3]), "wait renew run");
}

#[test]
fn volumes_that_start_together_elect_no_leader_before_the_newest_has_loaded() {
    let [mut m1, m2, m3] = three([4, 6, 9]);
    m1.note.is_running = false;
    let beside_loading = |id, ours: &Local, other: &Report| {
        let mut survey = survey(&[other]);
        survey.failures.push((address(id), Reject::new(RejectReason::Loading, "").into()));
        name(decide(ours, &survey))
    };
    assert_eq!(beside_loading(3, &local(&m1), &m2), "wait");
    assert_eq!(decision(&local(&m1), &[&m2, &having_seen(&m3, 1)]), "suspend");

    assert_eq!(decision(&local(&m1), &[&m2]), "run", "a voter that is down delays nothing");
    assert_eq!(beside_loading(4, &local(&m1), &m2), "run", "nor does a process that is no voter");
    assert_eq!(beside_loading(3, &local(&m1), &leading(&m2)), "run");
    assert_eq!(beside_loading(3, &Local { waited: LOADING_WAIT, ..local(&m1) }, &m2), "run");
}

/// Promise: A node stops only on proof.
#[test]
fn copy_sets_its_data_aside_only_once_a_majority_has_its_renewal() {
    let [m1, m2, m3] = three([5; 3]);
    let (copy, leader) = (local(&copied(&m1)), leading(&renewing_m1(&m2)));
    assert_eq!(decision(&copy, &[&leader, &m3]), "wait");
    assert_eq!(decision(&copy, &[&leader, &renewing_m1(&m3)]), "join");
}

#[test]
fn script_cannot_confirm_a_renewal() {
    let [m1, m2, m3] = three([5; 3]);
    let script = Report { key: Some(key(9)), ..renewing_m1(&m3) };
    assert_eq!(decision(&local(&copied(&m1)), &[&leading(&renewing_m1(&m2)), &script]), "wait");
}

#[test]
fn leader_of_a_resumed_clone_suspends_no_member_that_serves() {
    let [m1, m2, _] = three([5; 3]);
    let resumed = [1, 2, 3].map(|id| MemberRecord { directory: Some(Incarnation(9)), ..voter(id) });
    let clone = leading(&cluster(2, &resumed)[2]);
    let decisions = decisions(&[&leading(&m1), &m2, &clone]);
    assert!(!decisions.contains("suspend"), "{decisions}");
}

#[test]
fn voters_resume_if_only_a_copy_has_the_promotion_that_they_need() {
    let [m1, m2, m3] = three([7; 3]);
    let mut m1 = renewing_m1(&m1);
    m1.note.sender.incarnation = Incarnation(101);
    let promoted =
        vec![MemberRecord { directory: Some(Incarnation(101)), ..voter(1) }, voter(2), voter(3)];
    let copy = Report { configuration: Some(configuration(full_id(1), promoted)), ..copied(&m3) };
    assert_eq!(decisions(&[&m1, &renewing_m1(&m2), &copy]), "suspend suspend wait");
}

/// Promise: Old copies of a data directory.
#[test]
fn copies_resume_from_the_highest_term_and_index_once_all_voters_respond() {
    let [m1, m2, m3] = three([8, 9, 3]).map(|report| copied(&report));
    assert_eq!(decisions(&[&m1, &m2]), "wait wait");
    assert_eq!(decisions(&[&m1, &m2, &m3]), "wait resume wait");
    let later_term = Report { last_entry: (Term(2), LogIndex(4)), ..m3 };
    assert_eq!(decisions(&[&m1, &m2, &later_term]), "wait wait resume");
}

#[test]
fn copies_wait_for_a_loading_member_that_their_logs_do_not_list_as_a_voter() {
    for voters in [&[voter(1)][..], &[voter(1), voter(2)]] {
        let mut reports = Vec::from_iter(cluster(1, voters).iter().map(copied));
        let mut ours = local(&reports.pop().unwrap());
        let mut survey = Survey { reports, ..Survey::default() };
        survey.failures.push((address(4), Reject::new(RejectReason::Certificate, "").into()));
        ours.earlier = survey.heard_by(&ours);
        assert_ne!(name(decide(&ours, &survey)), "wait");
        survey.failures.push((address(3), Reject::new(RejectReason::Loading, "").into()));
        assert_eq!(name(decide(&ours, &survey)), "wait");
        assert!(
            survey.heard_by(&ours).contains_key(&address(3)),
            "the next survey must ask it again"
        );
    }
}

#[test]
fn copy_of_an_only_voter_waits_for_a_member_that_may_be_restarting() {
    let ours = local(&copied(&cluster(1, &[voter(1)])[0]));
    let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
    let survey = Survey { failures: vec![(address(2), refused.into())], ..Survey::default() };
    assert_eq!(name(decide(&ours, &survey)), "run");
    let earlier = [(address(2), Instant::now())].into();
    assert_eq!(name(decide(&Local { earlier, ..ours }, &survey)), "wait");
}

#[test]
fn copy_advises_a_force_if_the_only_quorum_needs_a_voter_that_was_rolled_back() {
    let [m1, m2, _] = three([5; 3]);
    let m4 = having_seen(&cluster(1, &[1, 2, 4].map(voter))[2], 2);
    let m4 = Report { last_entry: (Term(1), LogIndex(9)), is_endorsed: true, ..m4 };
    let Decision::Wait(message) = decide(&local(&copied(&m1)), &survey(&[&m2, &m4])) else {
        panic!("the copy does not wait");
    };
    assert!(message.contains("restart the member at m4"), "{message}");
}

#[test]
fn flag_is_not_rejected_by_a_quorum_that_needs_a_voter_that_was_rolled_back() {
    let [m1, m2, m3] = three([9, 5, 9]);
    assert_eq!(decision(&local(&forcing(&m1)), &[&m2, &having_seen(&m3, 2)]), "force");
}

#[test]
fn member_raises_an_alert_if_one_that_joined_after_its_backup_was_forced() {
    let [m1, ..] = three([5; 3]);
    assert_eq!(decision(&local(&m1), &[&forced(4)]), "alert");
}

#[test]
fn member_raises_an_alert_if_backups_from_before_it_joined_have_a_leader() {
    let backups = cluster(1, &[1, 2].map(voter));
    let m3 = local(&three([9; 3])[2]);
    assert_eq!(decision(&m3, &[&backups[0], &backups[1]]), "run");
    assert_eq!(decision(&m3, &[&leading(&backups[0]), &backups[1]]), "alert");
}

#[test]
fn intact_voter_stops_its_node_before_the_copies_resume() {
    let [m1, m2, m3] = three([9, 5, 5]);
    assert_eq!(decisions(&[&copied(&m1), &copied(&m2), &m3]), "wait wait suspend");
}

#[test]
fn copy_of_an_only_voter_runs_unless_its_cluster_has_grown_since() {
    let backup = copied(&cluster(1, &[voter(1)])[0]);
    assert_eq!(decision(&local(&backup), &[]), "run");
    let m2 = Report { is_endorsed: true, ..three([9; 3])[1].clone() };
    assert_eq!(decision(&local(&backup), &[&m2]), "wait");
}
