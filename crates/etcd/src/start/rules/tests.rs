use kvstore_core::types::{BootNumber, ClusterId, Incarnation, LogIndex, NodeId, Term};
use kvstore_core::wire::entry::{Configuration, HighWaterMark, MemberRole};
use kvstore_protocol::hello::{Reject, RejectReason};

use super::*;
use crate::start::report::{Lineage, Note};

fn member(id: u64) -> Member {
    Member { id: NodeId(id), incarnation: Incarnation(id) }
}

/// Returns the reports of a cluster without a leader, whose logs end at index 5. All clusters have
/// the same visible id.
fn cluster(source: Source, created_ms: u64, ids: &[u64]) -> Vec<Report> {
    let full_id = ClusterId(u128::from(created_ms ^ 7) << 64 | u128::from(created_ms));
    let voters = ids.iter().map(|id| (member(*id), format!("m{id}")));
    let configuration = Configuration::bootstrap(full_id, 1, voters);
    let report = |id: &u64| Report {
        address: format!("m{id}"),
        configuration: configuration.clone(),
        last_entry: (Term(1), LogIndex(5)),
        note: Note {
            sender: member(*id),
            process: *id,
            opened: (BootNumber(2), LogIndex(5)),
            lineage: Lineage { source, created_ms, ..Lineage::default() },
            ..Note::default()
        },
        ..Report::default()
    };
    ids.iter().map(report).collect()
}

/// Like [`cluster`], but the last member leads.
fn serving(source: Source, created_ms: u64, ids: &[u64]) -> Vec<Report> {
    let mut reports = cluster(source, created_ms, ids);
    reports.last_mut().unwrap().is_leader = true;
    reports
}

/// Returns a cluster whose logs end at `indexes`, and whose first `copies` members are unverified.
fn with_copies(copies: usize, indexes: &[u64]) -> Vec<Report> {
    let mut reports = cluster(Source::Empty, 1, &Vec::from_iter(1..=indexes.len() as u64));
    for (position, (report, index)) in reports.iter_mut().zip(indexes).enumerate() {
        report.last_entry.1 = LogIndex(*index);
        report.note.unverified = (position < copies).then_some(Incarnation(100 + position as u64));
    }
    reports
}

/// Makes `witness` remember that the first member had reached index 9.
fn saw_more(witness: &mut Report) {
    let mark = HighWaterMark { boot: BootNumber(1), before: LogIndex(0), index: LogIndex(9) };
    witness.high_water_marks.push((member(1), mark));
}

fn local(report: &Report, earlier: &[Report]) -> Local {
    Local {
        report: report.clone(),
        earlier: earlier.to_vec(),
        waited: DIAL_WAIT,
        ..Local::default()
    }
}

fn name_of_decision(local: &Local, others: &[Report]) -> &'static str {
    match decide(local, &Survey { reports: others.to_vec(), ..Survey::default() }) {
        Decision::Run => "run",
        Decision::Warn(_) => "warn",
        Decision::Wait(_) => "wait",
        Decision::Fail(_) => "fail",
        Decision::Yield { .. } => "yield",
        Decision::Suspend(_) => "suspend",
        Decision::Join(..) => "join",
        Decision::Form(..) => "form",
        Decision::Force => "force",
        Decision::IgnoreForce => "ignore",
        Decision::Recover(_) => "recover",
    }
}

/// Returns the decision of each of `reports`, once it has twice seen all the others.
fn decisions(reports: &[Report]) -> String {
    let decision = |position| {
        let mut others = reports.to_vec();
        name_of_decision(&local(&others.remove(position), &others), &others)
    };
    Vec::from_iter((0..reports.len()).map(decision)).join(" ")
}

/// Returns a survey that the members from `m3` onwards have rejected for these `reasons`.
fn rejected(reasons: &[RejectReason]) -> Survey {
    let mut survey = Survey::default();
    for (id, reason) in (3..).zip(reasons) {
        survey.add_failure(format!("m{id}"), Reject::new(*reason, "").into());
    }
    survey
}

#[test]
fn forced_member_waits_for_a_loading_member_and_exits_after_any_other_rejection() {
    use RejectReason::{Certificate, Loading};

    let mut forced = local(&cluster(Source::Empty, 1, &[1, 2, 3, 4])[0], &[]);
    forced.report.note.is_forcing = true;
    assert!(matches!(decide(&forced, &Survey::default()), Decision::Force));
    assert!(matches!(decide(&forced, &rejected(&[Loading])), Decision::Wait(_)));
    assert!(matches!(decide(&forced, &rejected(&[Certificate, Loading])), Decision::Fail(_)));
}

#[test]
fn only_a_deliberate_cluster_replaces_an_older_one() {
    let old = serving(Source::Empty, 1, &[1, 2, 3]);
    for (source, ids, with_quorum, without_quorum) in [
        (Source::Succession, &[1][..], "run yield yield", "run yield"),
        (Source::Empty, &[1], "yield run run", "yield run"),
        (Source::Imported, &[1], "yield run run", "run warn"),
        (Source::Empty, &[1, 4], "run run yield yield", "run run yield"),
    ] {
        let new = serving(source, 2, ids);
        assert_eq!(decisions(&[&new, &old[1..]].concat()), with_quorum, "{source:?} {ids:?}");
        assert_eq!(decisions(&[&new, &old[1..2]].concat()), without_quorum, "{source:?} {ids:?}");
    }
}

#[test]
fn wiped_member_yields_even_if_its_clock_is_behind() {
    let wiped = serving(Source::Empty, 1, &[1]);
    let old = serving(Source::Empty, 2, &[1, 2, 3]);
    assert_eq!(decisions(&[&wiped, &old[1..]].concat()), "yield run run");
}

#[test]
fn copy_that_was_forced_at_another_address_yields() {
    let mut copy = serving(Source::Imported, 2, &[4]);
    copy[0].note.lineage.left_out = vec!["m1".to_owned()];
    assert_eq!(
        decisions(&[copy.clone(), serving(Source::Empty, 1, &[1, 2])].concat()),
        "yield run run"
    );
    assert_eq!(decisions(&[copy, serving(Source::Empty, 1, &[1])].concat()), "yield run");
}

#[test]
fn successor_wins_even_if_its_clock_is_behind() {
    let mut forced = serving(Source::Succession, 1, &[1]);
    let old = serving(Source::Empty, 2, &[1, 2, 3]);
    forced[0].note.lineage.predecessor = old[0].cluster();
    assert_eq!(decisions(&[&forced, &old[1..]].concat()), "run yield yield");
}

#[test]
fn discarded_member_does_not_stop_a_successor_that_has_grown_or_moved() {
    let mut grown = serving(Source::Succession, 2, &[4, 5]);
    grown.iter_mut().for_each(|report| report.note.lineage.left_out = vec!["m2".to_owned()]);
    assert_eq!(decisions(&[grown, serving(Source::Succession, 3, &[2])].concat()), "run run yield");
    let mut moved = cluster(Source::Succession, 2, &[1]);
    moved[0].note.unverified = Some(Incarnation(9));
    assert_eq!(
        decisions(&[&moved, &cluster(Source::Empty, 1, &[1, 2, 3])[1..2]].concat()),
        "run run"
    );
}

#[test]
fn intact_log_wins_against_a_later_term_on_a_rolled_back_disk() {
    let mut reports = with_copies(2, &[6, 9]);
    reports[0].last_entry.0 = Term(2);
    saw_more(&mut reports[1]);
    assert_eq!(decisions(&reports), "wait recover");
}

#[test]
fn copy_of_an_only_voter_forms_a_successor_only_if_its_learner_is_ahead() {
    let mut reports = with_copies(2, &[5, 9]);
    let mut records = reports[0].records().to_vec();
    records[1].role = MemberRole::Reader;
    let configuration = Configuration::new(ClusterId(7), 1, records);
    reports.iter_mut().for_each(|report| report.configuration = configuration.clone());
    assert_eq!(decisions(&reports[..1]), "run");
    assert_eq!(decisions(&reports), "recover wait");
}

#[test]
fn repeated_force_wins_only_if_the_old_members_lose_nothing() {
    let mut forced = serving(Source::Imported, 2, &[1]);
    let mut old = cluster(Source::Empty, 1, &[1, 2, 3]);
    let lineage = &mut forced[0].note.lineage;
    (lineage.predecessor, lineage.forced_again_at) = (old[0].cluster(), Some(old[0].last_entry));
    assert_eq!(decisions(&[&forced, &old[1..]].concat()), "run yield yield");
    let survey = Survey { reports: forced.clone(), ..rejected(&[RejectReason::Busy]) };
    assert!(matches!(decide(&local(&old[1], &[]), &survey), Decision::Warn(_)), "m3 may lead");
    old[2].last_entry.1 = LogIndex(6);
    assert_eq!(decisions(&[&forced, &old[1..]].concat()), "run run run");
    old[2].is_leader = true;
    assert_eq!(decisions(&[&forced, &old[1..]].concat()), "yield run run");
}

#[test]
fn later_of_two_forced_members_wins() {
    let mut both =
        [serving(Source::Succession, 2, &[1]), serving(Source::Succession, 3, &[2])].concat();
    both[0].note.lineage.left_out = vec!["m2".to_owned()];
    both[1].note.lineage.left_out = vec!["m1".to_owned()];
    assert_eq!(decisions(&both), "yield run");
}

#[test]
fn cluster_with_another_id_at_the_address_of_a_dead_member_has_no_effect() {
    let mut other = serving(Source::Succession, 2, &[1]);
    other[0].configuration.as_mut().unwrap().cluster = ClusterId(99);
    assert_eq!(
        decisions(&[&other, &serving(Source::Empty, 1, &[1, 2, 3])[1..]].concat()),
        "run run run"
    );
}

#[test]
fn sole_voter_yields_to_its_grown_cluster_but_not_to_a_removed_leader() {
    let alone = serving(Source::Empty, 1, &[1]);
    let grown = serving(Source::Empty, 1, &[1, 2, 3]);
    assert_eq!(decisions(&[&alone, &grown[1..]].concat()), "yield run run");
    assert_eq!(decisions(&[&alone, &grown[2..]].concat()), "run run");
}

#[test]
fn copy_waits_for_a_member_of_every_majority() {
    assert_eq!(decisions(&with_copies(1, &[5, 9])[..1]), "wait");
    assert_eq!(decisions(&with_copies(1, &[5, 9])), "run run");
    assert_eq!(decisions(&with_copies(1, &[5, 5, 4])[..2]), "wait run");
    assert_eq!(decisions(&with_copies(1, &[5, 5, 4])), "run run run");
    assert_eq!(decisions(&with_copies(1, &[5; 5])[..3]), "wait run run");
    assert_eq!(decisions(&with_copies(1, &[5; 5])[..4]), "run run run run");
}

#[test]
fn copy_waits_while_it_could_elect_a_member_that_lacks_an_entry() {
    let earlier = with_copies(1, &[5, 6, 5]);
    let later = with_copies(1, &[5, 9, 6]);
    assert_eq!(decisions(&earlier), "wait run run");
    assert_eq!(name_of_decision(&local(&later[0], &earlier[1..]), &later[1..]), "run");
}

#[test]
fn outdated_member_exits_only_once_it_can_be_replaced() {
    for (copies, is_leader, expected) in
        [(0, true, "suspend run run"), (1, false, "wait run run"), (1, true, "fail run run")]
    {
        let mut reports = with_copies(copies, &[5, 9, 9]);
        saw_more(&mut reports[1]);
        reports[2].is_leader = is_leader;
        assert_eq!(decisions(&reports), expected);
    }
}

#[test]
fn newest_log_leads_once_all_voters_have_stopped_their_nodes() {
    assert_eq!(decisions(&with_copies(2, &[5, 9, 7])), "wait wait suspend");
    assert_eq!(decisions(&with_copies(3, &[5, 9, 7])[..2]), "wait wait");
    assert_eq!(decisions(&with_copies(3, &[5, 9, 7])), "wait recover wait");
    assert_eq!(decisions(&with_copies(3, &[5, 5, 5])), "wait wait recover");
}

#[test]
fn copy_joins_a_successor_only_with_the_incarnation_that_it_lists() {
    let mut copies = with_copies(2, &[5, 5]);
    let successor = cluster(Source::Succession, 2, &[1, 2]);
    assert_eq!(decisions(&[&copies[..1], &successor[1..]].concat()), "fail run");
    copies[0].note.unverified = Some(member(1).incarnation);
    assert_eq!(decisions(&[&copies[..1], &successor[1..]].concat()), "join run");
}

#[test]
fn force_acts_unless_it_would_split_a_cluster_or_was_left_set() {
    let mut reports = cluster(Source::Empty, 1, &[1, 2, 3]);
    reports[0].note.is_forcing = true;
    assert_eq!(decisions(&reports), "fail run run");
    assert_eq!(decisions(&reports[..2]), "force run");
    let mut repeated = Local { was_forced: true, ..local(&reports[0], &[]) };
    assert_eq!(name_of_decision(&repeated, &reports[1..2]), "ignore");
    assert_eq!(name_of_decision(&repeated, &[]), "wait");
    repeated.waited = REPEATED_FORCE_WAIT;
    assert_eq!(name_of_decision(&repeated, &[]), "force");
    repeated.defect = Some("damaged".to_owned());
    assert_eq!(name_of_decision(&repeated, &[]), "fail");
    reports[1].note.is_forcing = true;
    assert_eq!(decisions(&reports[..2]), "fail fail");
}

#[test]
fn repeated_force_is_ignored_only_at_the_address_that_the_cluster_has_for_the_member() {
    let mut reports = serving(Source::Succession, 1, &[1, 2, 3]);
    let mut copy = Local { was_forced: true, ..local(&reports[0], &[]) };
    copy.report.address = "elsewhere".to_owned();
    copy.report.note.is_forcing = true;
    // A directory that was renamed, or whose whole disk was cloned, counts as verified.
    for unverified in [Some(Incarnation(9)), None] {
        copy.report.note.unverified = unverified;
        assert_eq!(name_of_decision(&copy, &reports[1..]), "fail");
        assert_eq!(name_of_decision(&copy, &reports[2..]), "fail");
        assert_eq!(name_of_decision(&copy, &reports[1..2]), "wait");
        assert_eq!(name_of_decision(&copy, &with_copies(3, &[5, 5, 5])), "wait");
    }

    // The operator has announced a move, of which the member's log knows nothing.
    let mut records = reports[2].records().to_vec();
    records[0].address = "elsewhere".to_owned();
    reports[2].configuration = Configuration::new(reports[2].cluster().unwrap(), 1, records);
    reports[2].last_entry.1 = LogIndex(6);
    assert_eq!(name_of_decision(&copy, &reports[1..]), "ignore");
    copy.report.address = "m1".to_owned();
    assert_eq!(name_of_decision(&copy, &reports[1..]), "fail");
}

/// Returns a cluster of one at `m4` that has left out `m1`.
fn without_first(source: Source) -> Vec<Report> {
    let mut reports = serving(source, 2, &[4]);
    reports[0].note.lineage.left_out = vec!["m1".to_owned()];
    reports
}

#[test]
fn member_that_was_left_out_learns_how_to_join_from_any_member() {
    let old = local(&cluster(Source::Empty, 1, &[1, 2, 4])[0], &[]);
    let wiped = local(&Report { address: "m1".to_owned(), ..Report::default() }, &[]);
    let survey = Survey { reports: without_first(Source::Succession), ..Survey::default() };
    for local in [Local { yielded_to: Some("m2".to_owned()), ..old }, wiped] {
        assert!(
            matches!(decide(&local, &survey), Decision::Fail(why) if why.contains("member add"))
        );
    }
}

#[test]
fn copy_that_was_forced_at_another_address_does_not_stop_an_import() {
    let mut importer = local(&Report { address: "m1".to_owned(), ..Report::default() }, &[]);
    importer.plan.insert(Plan::default()).cluster = 7;
    for (source, is_found) in [(Source::Imported, false), (Source::Succession, true)] {
        let survey = Survey { reports: without_first(source), ..Survey::default() };
        assert_eq!(find_cluster(&importer, &survey).is_some(), is_found, "{source:?}");
    }
}

#[test]
fn only_a_copy_exits_for_a_successor_at_an_address_that_it_does_not_know() {
    for (copies, expected) in [(1, "fail run"), (0, "run run")] {
        let reports =
            [&with_copies(copies, &[5, 5])[..1], &without_first(Source::Succession)].concat();
        assert_eq!(decisions(&reports), expected);
    }
}

#[test]
fn only_a_member_with_data_offers_to_stop_the_other_cluster() {
    let old = local(&cluster(Source::Empty, 1, &[1, 2, 4])[0], &[]);
    let wiped = local(&Report { address: "m1".to_owned(), ..Report::default() }, &[]);
    let survey = Survey { reports: without_first(Source::Succession), ..Survey::default() };
    for (local, is_offered) in [(old, true), (wiped, false)] {
        let local = Local { yielded_to: Some("m4".to_owned()), ..local };
        let Decision::Fail(message) = decide(&local, &survey) else {
            panic!("the member must not start")
        };
        assert_eq!(message.contains("stop that cluster"), is_offered, "{message}");
    }
}
