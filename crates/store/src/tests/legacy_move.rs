//! Tests that the steps of a live move in an old log have the effects that they had in release 0.1.

use kvstore_core::types::{ClusterId, ClusterTime, LeaseId, Revision};
use kvstore_protocol::client::FollowStage::{self, Copying, Ended, Following, Sealed, Switching};
use kvstore_protocol::client::FollowStep::{self, Enter, Restart, SetLeases};
use kvstore_protocol::client::{
    Command, KeyValue, MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS, Operation, Outcome, Put, Range,
    StoreError, Txn,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::driver::{Driver, everything};
use crate::{Applied, DEFAULT_HISTORY_AGE_MS};

const OWNER: u64 = 7;
const SOURCE: u64 = 0xE7CD;
const LEASE: LeaseId = LeaseId(1);
const STAGES: [FollowStage; 5] = [Copying, Following, Switching, Sealed, Ended];

impl Driver {
    /// Returns a store in `stage` that has copied the key `a` at revision 10.
    fn in_stage(stage: FollowStage) -> Self {
        let mut driver = Self::new();
        driver.step(claim(SOURCE, Copying));
        driver.step(Restart { revision: Revision(10) });
        driver.step(FollowStep::Copy(vec![put("a", 5)]));
        STAGES[1..]
            .iter()
            .filter(|next| **next <= stage)
            .for_each(|next| driver.step(Enter(*next)));
        driver
    }

    /// Sends a step of `owner`. A step that fails must change nothing.
    fn send(&mut self, owner: u64, step: FollowStep) -> Result<(), StoreError> {
        let summary = |Self { state, .. }: &Self| {
            (state.revision(), state.live_bytes(), state.following().cloned())
        };
        let before = summary(self);
        let work_bytes = self.state.work_bytes();
        let write = self.next_write(Operation::Follow { owner, step });
        let Applied::Written { revision, outcome, .. } = self.apply(&write) else {
            panic!("{write:?}")
        };
        assert_eq!(revision, self.state.revision());
        assert!(self.state.work_bytes() >= work_bytes, "the replica subtracts earlier totals");
        let Outcome::Failed(error) = outcome else { return Ok(()) };
        assert_eq!(summary(self), before);
        Err(error)
    }

    #[track_caller]
    fn step(&mut self, step: FollowStep) {
        assert_eq!(self.send(OWNER, step), Ok(()));
    }

    #[track_caller]
    fn assert_out_of_step(&mut self, step: FollowStep) {
        assert_eq!(self.send(OWNER, step.clone()), Err(StoreError::OutOfStep), "{step:?}");
    }

    /// Advances the cluster time by `ms` with an `ExpireLeases` entry, and returns the lease that
    /// it ends.
    fn wait(&mut self, ms: u64) -> Option<LeaseId> {
        let index = self.state.index().next();
        let time = ClusterTime(self.state.cluster_time().0 + ms);
        match self.state.apply_fully(index, time, Command::ExpireLeases) {
            Applied::LeaseExpired(id) => id,
            other => panic!("{other:?}"),
        }
    }

    fn pairs_at(&self, revision: u64) -> Vec<KeyValue> {
        self.state.range(&Range { revision: Revision(revision), ..everything() }).unwrap().pairs
    }
}

fn claim(source: u64, unless_after: FollowStage) -> FollowStep {
    FollowStep::Claim { source, addresses: vec!["etcd:2379".into()], unless_after }
}

/// Returns a put whose value is long enough to be shared, with metadata that the store would not
/// compute itself.
fn put(key: &str, revision: u64) -> KeyValue {
    let value = format!("{revision:100}").into();
    KeyValue { value, create_revision: Revision(2), version: 3, ..delete(key, revision) }
}

fn delete(key: &str, revision: u64) -> KeyValue {
    KeyValue { key: key.to_owned().into(), mod_revision: Revision(revision), ..KeyValue::default() }
}

fn leased(key: &str, revision: u64) -> KeyValue {
    KeyValue { lease: LEASE, ..put(key, revision) }
}

fn changes(after: u64, changes: &[KeyValue], is_partial: bool) -> FollowStep {
    let after = Revision(after);
    let changes = changes.to_vec();
    FollowStep::Apply { after, changes, is_partial, newest: Revision(100), oldest: Revision::FIRST }
}

#[test]
fn each_step_is_accepted_only_in_its_stages() {
    let table: [(FollowStep, &[FollowStage]); 12] = [
        (claim(SOURCE, Following), &[Copying, Following]),
        (claim(SOURCE, Ended), &[Copying, Following, Switching, Sealed]),
        (claim(SOURCE + 1, Ended), &[]),
        (Restart { revision: Revision(10) }, &[Copying, Following]),
        (FollowStep::Copy(vec![put("b", 10)]), &[Copying]),
        (changes(10, &[put("b", 11)], false), &[Following, Switching]),
        (SetLeases(vec![(LEASE, 1_000)]), &[Following, Switching]),
        (Enter(Copying), &[]),
        (Enter(Following), &[Copying, Following, Switching]),
        (Enter(Switching), &[Following, Switching, Sealed]),
        (Enter(Sealed), &[Switching, Sealed]),
        (Enter(Ended), &[Sealed]),
    ];
    for (step, stages) in table {
        let is_claim = matches!(step, FollowStep::Claim { .. });
        assert_eq!(Driver::new().send(OWNER, step.clone()).is_ok(), is_claim, "{step:?}");
        for stage in STAGES {
            let mut driver = Driver::in_stage(stage);
            assert_eq!(
                driver.send(OWNER, step.clone()).is_ok(),
                stages.contains(&stage),
                "{step:?} in {stage:?}"
            );
            driver.restart();
            let is_accepted = Driver::in_stage(stage).send(OWNER + 1, step.clone()).is_ok();
            assert_eq!(
                is_accepted,
                is_claim && stages.contains(&stage),
                "another owner's {step:?} in {stage:?}"
            );
        }
    }
}

#[test]
fn first_claim_needs_an_empty_store_and_discards_its_history() {
    let mut driver = Driver::new();
    driver.put("key", "value");
    driver.assert_out_of_step(claim(SOURCE, Copying));
    driver.delete("key");
    driver.run(Operation::grant_lease(LEASE, 1_000));
    driver.assert_out_of_step(claim(SOURCE, Copying));
    driver.run(Operation::RevokeLease { id: LEASE });
    driver.step(claim(SOURCE, Copying));
    // A snapshot would look for this value among the changes of revision 2.
    driver.step(FollowStep::Copy(vec![put("a", 2)]));
    driver.restart();
    assert_eq!(
        (driver.state.oldest_revision(), driver.events(Revision::FIRST)),
        (Revision(3), Vec::new())
    );
}

#[test]
fn steps_that_contradict_the_store_are_rejected() {
    let impossible = |revision| {
        let pair = put("b", revision);
        [
            KeyValue { create_revision: Revision(0), ..pair.clone() },
            KeyValue { create_revision: Revision(revision + 1), ..pair.clone() },
            KeyValue { version: u64::MAX, ..pair },
        ]
    };
    let mut driver = Driver::in_stage(Copying);
    for revision in [9, u64::MAX].map(Revision) {
        driver.assert_out_of_step(Restart { revision });
    }
    driver.assert_out_of_step(FollowStep::Copy(vec![put("c", 5), put("b", 5)]));
    for pair in impossible(5).into_iter().chain([put("a", 5), put("b", 11), delete("b", 5)]) {
        driver.assert_out_of_step(FollowStep::Copy(vec![pair]));
    }

    driver.step(Enter(Following));
    for pair in impossible(11).into_iter().chain([put("b", 10), put("b", 12)]) {
        driver.assert_out_of_step(changes(10, &[pair], false));
    }
    for (after, revisions) in [(9, [11, 11]), (11, [11, 11]), (10, [11, 13]), (10, [11, 10])] {
        driver.assert_out_of_step(changes(
            after,
            &revisions.map(|revision| put("b", revision)),
            false,
        ));
    }
    for lease in
        [(LeaseId::NONE, 1_000), (LEASE, MIN_LEASE_TTL_MS - 1), (LEASE, MAX_LEASE_TTL_MS + 1)]
    {
        driver.assert_out_of_step(SetLeases(vec![lease]));
    }

    driver.step(Enter(Switching));
    driver.step(changes(10, &[put("b", 11)], true));
    driver.assert_out_of_step(changes(10, &[put("c", 11), put("c", 12)], false));
    driver.assert_out_of_step(Enter(Sealed));
}

#[test]
fn new_owner_displaces_the_old_one_and_its_incomplete_revision() {
    let mut driver = Driver::in_stage(Following);
    driver.step(changes(10, &[put("b", 11)], true));
    assert_eq!(driver.send(OWNER + 1, claim(SOURCE, Following)), Ok(()));
    driver.assert_out_of_step(changes(10, &[put("c", 11)], false));
    assert_eq!(driver.send(OWNER + 1, changes(10, &[put("d", 11)], false)), Ok(()));
    assert_eq!(driver.pairs_at(11), [put("a", 5), put("d", 11)]);
}

#[test]
fn revisions_keep_their_metadata_even_if_they_change_nothing() {
    let mut driver = Driver::in_stage(Following);
    let step = changes(
        10,
        &[put("b", 11), put("c", 12), delete("c", 12), delete("a", 13), put("b", 13)],
        false,
    );
    let write = driver.next_write(Operation::Follow { owner: OWNER, step: step.clone() });
    for cached in [false, true] {
        assert_eq!(
            driver.apply(&write),
            Applied::Written { revision: Revision(13), outcome: Outcome::Done, cached }
        );
        driver.restart();
    }
    driver.assert_out_of_step(step);
    assert_eq!(driver.pairs_at(10), [put("a", 5)]);
    assert_eq!(driver.pairs_at(12), [put("a", 5), put("b", 11)]);
    let events = driver.events(Revision::FIRST).into_iter().map(|event| event.pair);
    assert_eq!(Vec::from_iter(events), [put("b", 11), delete("a", 13), put("b", 13)]);
}

#[test]
fn revision_in_several_parts_becomes_visible_with_the_last() {
    let mut driver = Driver::in_stage(Following);
    driver.step(changes(10, &[put("b", 11), delete("a", 12), leased("c", 12)], true));
    // The second part repeats a change, the third repeats the second, and the fourth is only a
    // report.
    let second = changes(11, &[leased("c", 12), put("d", 12)], true);
    for step in [second.clone(), second, changes(11, &[], false)] {
        driver.restart();
        driver.step(step);
        assert_eq!(driver.pairs_at(0), [put("a", 5), put("b", 11)]);
        assert!(driver.events(Revision(12)).is_empty());
    }
    driver.step(changes(11, &[put("b", 12)], false));
    driver.restart();
    assert_eq!(driver.pairs_at(0), [put("b", 12), leased("c", 12), put("d", 12)]);
    assert_eq!((driver.state.revision(), driver.events(Revision(12)).len()), (Revision(12), 4));
    assert_eq!(Vec::from_iter(driver.state.leases().keys(LEASE)), ["c"]);
}

#[test]
fn restart_discards_keys_leases_history_and_staged_changes() {
    let mut driver = Driver::in_stage(Following);
    driver.step(changes(10, &[leased("b", 11), put("c", 12)], true));
    driver.run(Operation::SetLeaseLimit { max_leases: 9 });
    driver.step(Restart { revision: Revision(20) });
    driver.restart();
    assert_eq!((driver.state.stored_bytes(), driver.state.leases().limit), (0, 9));
    assert_eq!(
        (driver.state.oldest_revision(), driver.state.changes().watchable()),
        (Revision(20), Revision(21))
    );
}

#[test]
fn lag_follows_the_reports_and_a_claim_is_no_report() {
    let mut driver = Driver::in_stage(Following);
    let mut report_after = |step| {
        driver.wait(1_000);
        driver.step(step);
        let following = driver.state.following().unwrap();
        (following.lag, following.reported_at == driver.state.cluster_time())
    };
    assert_eq!(report_after(changes(10, &[put("b", 11), put("b", 12)], true)), (89, true));
    assert_eq!(report_after(claim(SOURCE, Following)), (89, false));
    assert_eq!(report_after(Restart { revision: Revision(60) }), (40, true));
    assert_eq!(
        [Following, Switching, Sealed].map(|stage| report_after(Enter(stage)).0),
        [40, 40, 0]
    );
}

#[test]
fn leases_expire_only_one_ttl_after_the_end() {
    let mut driver = Driver::in_stage(Switching);
    driver.step(changes(10, &[leased("b", 11)], false));
    assert_eq!(driver.wait(1_000_000), None);
    driver.step(SetLeases(vec![(LEASE, 1_000), (LeaseId(2), 1_000)]));
    driver.step(SetLeases(vec![(LEASE, 0), (LeaseId(2), 0)]));
    assert_eq!(Vec::from_iter(driver.state.leases().ids()), [LEASE], "a lease with keys stays");
    driver.step(Enter(Sealed));
    assert_eq!(driver.wait(1_000_000), None);
    driver.step(Enter(Ended));
    assert_eq!([driver.wait(1_000), driver.wait(1)], [None, Some(LEASE)]);
    assert_eq!(driver.pairs_at(0), [put("a", 5)]);
}

#[test]
fn key_that_moves_to_another_lease_outlives_the_old_one() {
    let moved = KeyValue { lease: LeaseId(2), ..put("a", 12) };
    let mut driver = Driver::in_stage(Switching);
    driver.step(changes(10, &[leased("a", 11), moved.clone()], false));
    assert_eq!(driver.state.leases().keys(LEASE).next(), None);
    driver.step(SetLeases(vec![(LEASE, 1_000), (moved.lease, 5_000)]));
    driver.step(Enter(Sealed));
    driver.step(Enter(Ended));
    assert_eq!((driver.wait(2_000), driver.pairs_at(0)), (Some(LEASE), vec![moved]));
    assert_eq!((driver.wait(4_000), driver.pairs_at(0)), (Some(LeaseId(2)), Vec::new()));
}

#[test]
fn leases_can_be_granted_after_a_source_with_more_than_the_limit() {
    let mut driver = Driver::in_stage(Switching);
    driver.run(Operation::SetLeaseLimit { max_leases: 1 });
    driver.step(SetLeases((1..=3).map(|id| (LeaseId(id), 1_000)).collect()));
    driver.step(Enter(Sealed));
    driver.step(Enter(Ended));
    assert!(matches!(
        driver.run(Operation::grant_lease(LeaseId(4), 1_000)),
        Outcome::LeaseGranted { .. }
    ));
    assert_eq!(driver.state.leases().limit, 6);
}

#[test]
fn ordinary_writes_are_rejected_until_the_end() {
    for stage in STAGES {
        let mut driver = Driver::in_stage(stage);
        assert_eq!(driver.state.has_unfinished_move(), stage != Ended);
        for operation in [
            Operation::Put { key: "b".into(), value: "value".into() },
            Operation::CompareAndSet { key: "c".into(), expected: None, new: "value".into() },
            Operation::Delete { key: "a".into() },
            Operation::Txn(Txn::default().then(Put::new("d", "value"))),
            Operation::grant_lease(LEASE, 1_000),
            Operation::RevokeLease { id: LEASE },
            Operation::Compact { revision: Revision(11) },
        ] {
            assert_eq!(
                driver.run(operation) == Outcome::Failed(StoreError::Following),
                stage != Ended
            );
        }
        assert_eq!(driver.state.revision(), Revision(if stage == Ended { 14 } else { 10 }));
        assert_eq!(driver.run(Operation::SetHistoryAge { max_age_ms: 1 }), Outcome::Done);
    }
}

#[test]
fn quota_rejects_only_steps_that_grow_the_data() {
    let mut driver = Driver::in_stage(Copying);
    let quota_bytes = driver.state.live_bytes();
    let exceeded = Err(StoreError::QuotaExceeded { quota_bytes });
    driver.set_quota(quota_bytes);
    assert_eq!(driver.send(OWNER, FollowStep::Copy(vec![put("b", 5)])), exceeded);
    driver.step(Enter(Following));
    for step in [
        changes(10, &[put("b", 11)], true),
        changes(10, &[leased("a", 11)], false),
        SetLeases(vec![(LEASE, 500)]),
    ] {
        assert_eq!(driver.send(OWNER, step), exceeded);
    }
    driver.step(SetLeases(vec![(LEASE, 0)]));
    driver.step(changes(10, &[delete("absent", 11)], true));
    assert_eq!(driver.state.live_bytes(), quota_bytes);
    driver.step(changes(10, &[put("a", 11)], false));
    // One delete makes space for one put, however many parts repeat it.
    driver.step(changes(11, &[delete("a", 12), put("b", 12)], true));
    assert_eq!(driver.send(OWNER, changes(11, &[delete("a", 12), put("c", 12)], true)), exceeded);
    driver.step(changes(11, &[put("b", 12)], false));
    assert_eq!((driver.pairs_at(0), driver.state.live_bytes()), (vec![put("b", 12)], quota_bytes));
}

#[test]
fn history_follows_the_source_and_ages_only_long_after_the_end() {
    let mut driver = Driver::in_stage(Switching);
    driver.step(changes(10, &[put("a", 11), put("a", 12), put("a", 13)], false));
    let after = Revision(13);
    let oldest = Revision(11);
    driver.step(FollowStep::Apply {
        after,
        changes: Vec::new(),
        is_partial: false,
        newest: after,
        oldest,
    });
    driver.wait(10 * DEFAULT_HISTORY_AGE_MS);
    driver.step(Enter(Sealed));
    driver.step(Enter(Ended));
    driver.restart();
    driver.wait(DEFAULT_HISTORY_AGE_MS - 1);
    assert_eq!(driver.state.oldest_revision(), oldest);
    driver.wait(1);
    assert_eq!(driver.state.oldest_revision(), after);
}

#[test]
fn restored_store_does_not_follow_and_restarts_every_ttl() {
    let mut driver = Driver::in_stage(Following);
    driver.step(SetLeases(vec![(LEASE, 1_000)]));
    driver.step(changes(10, &[leased("b", 11), put("c", 12)], true));
    driver.wait(1_000_000);
    driver.state = driver.state.into_restored(ClusterId(2), Revision(50));
    driver.restart();
    assert_eq!(
        (driver.state.following(), driver.pairs_at(0)),
        (None, vec![put("a", 5), leased("b", 11)])
    );
    assert_eq!([driver.wait(1_000), driver.wait(1)], [None, Some(LEASE)]);
    driver.put("key", "value");
}

/// The leases of the random test. They and the keys are few, so that keys often move between them.
const LEASES: [LeaseId; 3] = [LEASE, LeaseId(2), LeaseId(3)];

/// An action of the owner, without the revisions, which depend on the earlier actions.
#[derive(Clone, Debug)]
enum Action {
    Apply { pairs: Vec<KeyValue>, is_partial: bool },
    SetLease { id: LeaseId, ttl_ms: u64 },
    Claim,
    CopyAgain,
}

impl Action {
    fn steps(self, driver: &Driver) -> Vec<FollowStep> {
        let revision = driver.state.revision();
        match self {
            Self::Apply { mut pairs, is_partial } => {
                pairs.iter_mut().for_each(|pair| pair.mod_revision = revision.next());
                vec![changes(revision.0, &pairs, is_partial)]
            }
            Self::SetLease { id, ttl_ms } => vec![SetLeases(vec![(id, ttl_ms)])],
            Self::Claim => vec![claim(SOURCE, Following)],
            Self::CopyAgain => {
                vec![Restart { revision }, FollowStep::Copy(driver.pairs_at(0)), Enter(Following)]
            }
        }
    }
}

fn action() -> impl Strategy<Value = Action> {
    let key = || select(&["a", "b", "c", "d"]);
    let change = prop_oneof![
        3 => (key(), select(&LEASES)).prop_map(|(key, lease)| KeyValue { lease, ..put(key, 0) }),
        1 => key().prop_map(|key| put(key, 0)),
        1 => key().prop_map(|key| delete(key, 0)),
    ];
    prop_oneof![
        8 => (vec(change, 1..5), any::<bool>())
            .prop_map(|(pairs, is_partial)| Action::Apply { pairs, is_partial }),
        2 => (select(&LEASES), select(&[0, 1_000]))
            .prop_map(|(id, ttl_ms)| Action::SetLease { id, ttl_ms }),
        1 => Just(Action::Claim),
        1 => Just(Action::CopyAgain),
    ]
}

proptest! {
    #[test]
    fn each_lease_has_exactly_the_keys_that_name_it_after_every_step(
        actions in vec(action(), 1..30)
    ) {
        let mut driver = Driver::in_stage(Following);
        for action in actions {
            for step in action.steps(&driver) {
                driver.step(step);
                let pairs = driver.pairs_at(0);
                let leases = driver.state.leases();
                for id in LEASES {
                    let keys = Vec::from_iter(
                        pairs.iter().filter(|pair| pair.lease == id).map(|pair| &pair.key),
                    );
                    prop_assert!(keys.is_empty() || leases.contains(id), "lease {} is missing", id);
                    prop_assert_eq!(Vec::from_iter(leases.keys(id)), keys, "lease {}", id);
                }
            }
        }
        // A restart rebuilds the attachments from the pairs, and checks that they use as much of
        // the quota as before.
        driver.restart();
    }
}
