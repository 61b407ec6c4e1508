//! Tests of leases in the state machine.

use std::assert_matches;
use std::collections::BTreeMap;

use kvstore_core::types::account::Caller;
use kvstore_core::types::{LeaseId, Term};
use kvstore_protocol::client::{DeleteRange, KeyRange, MAX_LEASE_TTL_MS, Put, StoreError, Txn};

use super::*;
use crate::lease::{Extension, NewLease, Payer};

const LEASE: LeaseId = LeaseId(7);

impl Applier {
    /// Returns a write with the next sequence number of one named session.
    fn next_write(&self, operation: Operation) -> Write {
        let sequence = self.machine.index().0 + 1;
        acknowledging(write(&named("leases"), sequence, operation), sequence)
    }

    fn outcome(&mut self, operation: Operation) -> Outcome {
        match self.write(self.next_write(operation)) {
            Applied::Written { outcome, .. } => outcome,
            other => panic!("{other:?}"),
        }
    }

    fn grant(&mut self, id: LeaseId, ttl_ms: u64) -> Outcome {
        self.outcome(Operation::grant_lease(id, ttl_ms))
    }

    fn attach(&mut self, id: LeaseId, key: impl AsRef<[u8]>) -> Outcome {
        self.outcome(Operation::Txn(Txn::default().then(Put::new(key, "").with_lease(id))))
    }

    fn attached(&self, id: LeaseId) -> Vec<Bytes> {
        self.machine.leases().keys(id).cloned().collect()
    }

    /// Applies the first entry of a new leader.
    fn elect(&mut self) {
        let index = self.machine.index().next();
        self.machine.begin_term(index, ClusterTime(self.now_ms), Term(index.0));
    }

    /// Returns the replicated deadline of a lease, in milliseconds.
    fn deadline(&self, id: LeaseId) -> Option<u64> {
        let leases = self.machine.leases();
        leases.replicated_deadline(leases.get(id).unwrap()).map(|time| time.0)
    }

    fn expiry(&self, id: LeaseId) -> Command {
        Command::ExpireLease {
            id,
            version: self.machine.leases().get(id).unwrap().version,
            unix_ms: 0,
        }
    }

    fn restored(&self) -> Self {
        let mut writer = SnapshotWriter::new(self.machine.clone());
        let mut reader = SnapshotReader::new(SMALL);
        std::iter::from_fn(|| writer.next_slice(100))
            .for_each(|slice| reader.feed(&slice).unwrap());
        Self { machine: reader.finish().unwrap(), now_ms: self.now_ms }
    }
}

#[test]
fn deadline_is_replicated_until_a_renewal_and_again_after_the_next_election() {
    let mut applier = Applier::new();
    applier.at(100).grant(LEASE, 500);
    applier.at(200).elect();
    assert_eq!(applier.deadline(LEASE), Some(600), "an election does not restart a grant's TTL");
    let renewal = Command::RenewLeases(vec![LeaseId(8), LEASE]);
    assert_eq!(applier.at(300).apply(renewal), Applied::Renewed(vec![LEASE]));
    assert_eq!(applier.deadline(LEASE), None);
    for now_ms in [9_000, 9_400] {
        applier.at(now_ms).elect();
        assert_eq!(applier.deadline(LEASE), Some(9_500));
    }
    for extra_ms in [0, 70] {
        let extra = Extension { renewed_before: Term(9), time: Duration::from_millis(extra_ms) };
        let expired = |time| applier.machine.leases().expired(ClusterTime(time), extra).count();
        assert_eq!([9_500 + extra_ms, 9_501 + extra_ms].map(expired), [0, 1]);
    }
}

#[test]
fn extension_applies_only_to_leases_that_were_last_renewed_before_its_term() {
    let mut applier = Applier::new();
    let mut renewed_before = Term::ZERO;
    for (id, now_ms) in [(LEASE, 100), (LeaseId(8), 200)] {
        applier.grant(id, 500);
        applier.apply(Command::RenewLeases(vec![id]));
        renewed_before = applier.machine.leases().term();
        applier.at(now_ms).elect();
    }
    let leases = applier.machine.leases();
    let extension = Extension { renewed_before, time: Duration::from_millis(300) };
    assert_eq!(leases.earliest_deadline(extension), Some(ClusterTime(700)));
    let expired = |time| Vec::from_iter(leases.expired(ClusterTime(time), extension));
    assert_eq!(
        [700, 701, 900, 901].map(expired),
        [vec![], vec![LeaseId(8)], vec![LeaseId(8)], vec![LEASE, LeaseId(8)]]
    );
}

#[test]
fn expiry_has_no_effect_after_a_renewal_or_another_grant_of_its_id() {
    let mut applier = Applier::new();
    applier.grant(LEASE, 500);
    let of_grant = applier.expiry(LEASE);
    applier.apply(Command::RenewLeases(vec![LEASE]));
    assert_eq!(applier.apply(of_grant), Applied::LeaseExpired(None));
    let of_renewal = applier.expiry(LEASE);
    applier.outcome(Operation::revoke_lease(LEASE));
    applier.grant(LEASE, 500);
    assert_eq!(applier.apply(of_renewal), Applied::LeaseExpired(None));
    assert_eq!(applier.apply(applier.expiry(LEASE)), Applied::LeaseExpired(Some(LEASE)));
    assert!(applier.machine.leases().is_empty());
}

#[test]
fn grant_rejects_a_used_id_and_a_ttl_out_of_range() {
    let mut applier = Applier::new();
    assert_eq!(applier.grant(LEASE, 500), Outcome::LeaseGranted { id: LEASE, ttl_ms: 500 });
    assert_eq!(applier.grant(LEASE, 900), Outcome::Failed(StoreError::LeaseExists(LEASE)));
    for ttl_ms in [0, 499, MAX_LEASE_TTL_MS + 1] {
        let grant = applier.next_write(Operation::grant_lease(LeaseId(8), ttl_ms));
        assert_eq!(
            applier.write(grant),
            Applied::Rejected(RequestError::Store(StoreError::TtlOutOfRange))
        );
    }
    assert_eq!((applier.machine.leases().len(), applier.machine.revision()), (1, Revision(1)));
}

#[test]
fn retried_grant_gets_the_same_id_even_from_a_full_table() {
    let mut applier = Applier::new();
    applier.outcome(Operation::SetLeaseLimit { max_leases: 1 });
    let grant = applier.next_write(Operation::grant_lease(LeaseId::NONE, 500));
    let Applied::Written { revision, outcome, .. } = applier.write(grant.clone()) else {
        panic!("rejected")
    };
    assert_eq!(applier.write(grant), Applied::Written { revision, outcome, cached: true });
}

#[test]
fn lease_limit_and_shares_survive_a_snapshot() {
    let grant = |connection| {
        let caller = Caller { client: Account(1), connection: Account(connection) };
        let caller_address = "[2001:db8::7]:51234".parse().ok();
        Operation::GrantLease { id: LeaseId::NONE, ttl_ms: 500, caller, caller_address }
    };
    let mut applier = Applier::new();
    applier.outcome(Operation::SetLeaseLimit { max_leases: 256 });
    (0..256).for_each(|_| _ = applier.outcome(grant(2)));
    assert_eq!(applier.machine.leases().len(), 225);

    let mut applier = applier.restored();
    assert_eq!(
        applier.outcome(grant(2)),
        Outcome::Failed(StoreError::TooManyLeases { limit: 256 })
    );
    assert_matches!(applier.outcome(grant(3)), Outcome::LeaseGranted { .. });
    applier.outcome(Operation::SetLeaseLimit { max_leases: 512 });
    assert_matches!(applier.outcome(grant(2)), Outcome::LeaseGranted { .. });
}

#[test]
fn key_belongs_to_the_lease_of_its_last_put() {
    let mut applier = Applier::new();
    applier.grant(LEASE, 500);
    applier.grant(LeaseId(8), 500);
    for key in ["deleted", "detached", "kept", "moved"] {
        applier.attach(LEASE, key);
    }
    applier.outcome(Operation::Delete { key: "deleted".into() });
    applier.outcome(Operation::Put { key: "detached".into(), value: "".into(), ttl_ms: None });
    applier.outcome(Operation::Txn(
        Txn::default().then(Put { lease: None, ..Put::new("kept", "new") }),
    ));
    applier.attach(LeaseId(8), "moved");
    assert_eq!(
        (applier.attached(LEASE), applier.attached(LeaseId(8))),
        (vec!["kept".into()], vec!["moved".into()])
    );
    assert_eq!(applier.outcome(Operation::revoke_lease(LEASE)), Outcome::Done);
    assert_eq!((applier.machine.key_count(), applier.machine.get(b"kept")), (2, None));
    let again = applier.outcome(Operation::revoke_lease(LEASE));
    assert_eq!(again, Outcome::Failed(StoreError::LeaseNotFound(LEASE)));
}

/// Promise: Locks and elections.
#[test]
fn release_ends_its_lease_and_says_whether_that_still_had_the_key() {
    let mut applier = Applier::new();
    let release = Operation::RevokeLease { id: LEASE, held_key: Some("lock".into()) };
    for (change, expected) in [
        (None, Outcome::Done),
        (Some(Operation::Delete { key: "lock".into() }), Outcome::NotFound),
        (
            Some(Operation::Put { key: "lock".into(), value: "".into(), ttl_ms: None }),
            Outcome::NotFound,
        ),
    ] {
        applier.grant(LEASE, 500);
        applier.attach(LEASE, "lock");
        applier.attach(LEASE, "other");
        change.into_iter().for_each(|change| drop(applier.outcome(change)));
        assert_eq!(applier.outcome(release.clone()), expected);
        assert_eq!(applier.machine.get(b"other"), None);
    }
}

#[test]
fn each_expiry_entry_ends_one_lease_in_at_most_one_revision() {
    let mut applier = Applier::new();
    (1..=3).for_each(|id| drop(applier.grant(LeaseId(id), 500)));
    (0..1000).for_each(|key| drop(applier.attach(LeaseId(1 + key % 2), format!("key {key}"))));
    let before = applier.machine.revision().0;
    for (id, expected) in (1..).zip([(2, 500, before + 1), (1, 0, before + 2), (0, 0, before + 2)])
    {
        applier.apply(applier.expiry(LeaseId(id)));
        let machine = &applier.machine;
        assert_eq!((machine.leases().len(), machine.key_count(), machine.revision().0), expected);
    }
}

/// etcd issue 18749.
#[test]
fn transaction_with_an_unknown_lease_changes_nothing() {
    let mut applier = Applier::new();
    applier.grant(LEASE, 500);
    let txn = Txn::default()
        .then(Put::new("a", "").with_lease(LEASE))
        .then(Put::new("b", "").with_lease(LeaseId(8)));
    assert_eq!(
        applier.outcome(Operation::Txn(txn)),
        Outcome::Failed(StoreError::LeaseNotFound(LeaseId(8)))
    );
    assert_eq!((applier.machine.key_count(), applier.machine.revision()), (0, Revision(1)));
    assert!(applier.attached(LEASE).is_empty());
}

/// etcd issue 13676.
#[test]
fn lease_with_a_negative_id_keeps_its_keys_and_deadline_in_a_snapshot() {
    let mut original = Applier::new();
    original.at(100).grant(LeaseId(-7), 500);
    original.attach(LeaseId(-7), "key");
    let mut restored = original.restored();
    assert_eq!(restored.machine.digest(), original.machine.digest());
    assert_eq!(restored.deadline(LeaseId(-7)), Some(600));
    assert_eq!(restored.outcome(Operation::revoke_lease(LeaseId(-7))), Outcome::Done);
    assert_eq!(restored.machine.key_count(), 0);
}

#[test]
fn restored_lease_keeps_its_keys_and_gets_its_whole_ttl() {
    let mut applier = Applier::new();
    for id in [1, 2, 3].map(LeaseId) {
        applier.grant(id, 500);
    }
    applier.attach(LeaseId(1), "key");
    applier.apply(Command::RenewLeases(vec![LeaseId(2)]));
    applier.elect();
    applier.at(400).apply(Command::RenewLeases(vec![LeaseId(3)]));
    applier.machine =
        applier.machine.clone().into_restored(&super::configuration(2, 6), Revision(100));
    let applier = applier.restored();
    assert_eq!([1, 2, 3].map(|id| applier.deadline(LeaseId(id))), [Some(900); 3]);
    assert_eq!(applier.attached(LeaseId(1)), ["key"]);
}

proptest::proptest! {
    /// The model rewrites every local deadline at an election.
    #[test]
    fn order_of_expiry_follows_grants_renewals_elections_and_snapshots(
        steps in proptest::collection::vec((0..6, 1..8_i64, 5..9_u64), 0..80),
    ) {
        let mut applier = Applier::new();
        let mut model = BTreeMap::<LeaseId, (u64, Option<u64>)>::new();
        for (now_ms, (step, id, ttl)) in (0..).step_by(30).zip(steps) {
            let (id, ttl_ms) = (LeaseId(id), ttl * 100);
            applier.at(now_ms);
            match step {
                0 => {
                    applier.grant(id, ttl_ms);
                    model.entry(id).or_insert((ttl_ms, Some(now_ms + ttl_ms)));
                }
                1 | 2 => {
                    applier.apply(Command::RenewLeases(vec![id]));
                    model.entry(id).and_modify(|lease| lease.1 = None);
                }
                3 => {
                    applier.elect();
                    model.values_mut().for_each(|lease| _ = lease.1.get_or_insert(now_ms + lease.0));
                }
                4 => {
                    applier.outcome(Operation::revoke_lease(id));
                    model.remove(&id);
                }
                _ => applier = applier.restored(),
            }
            let leases = applier.machine.leases();
            let earliest = model.values().filter_map(|lease| lease.1).min();
            assert_eq!(leases.earliest_deadline(Extension::default()), earliest.map(ClusterTime));
            assert_eq!(leases.count_local(), model.values().filter(|it| it.1.is_none()).count());
            for time in [now_ms, now_ms + 600] {
                let expired = leases.expired(ClusterTime(time), Extension::default());
                let mut expired = Vec::from_iter(expired);
                expired.sort();
                let due = model.iter().filter(|(_, it)| it.1.is_some_and(|due| due < time));
                assert_eq!(expired, Vec::from_iter(due.map(|(id, _)| *id)));
            }
        }
    }
}

#[test]
fn generated_lease_ids_depend_on_the_cluster_also_after_a_snapshot() {
    let first_id = |cluster, is_restarted| {
        let mut applier = Applier::new();
        applier.machine.apply_configuration(
            LogIndex(1),
            ClusterTime::ZERO,
            &super::configuration(cluster, 6),
        );
        if is_restarted {
            applier = applier.restored();
        }
        applier.outcome(Operation::grant_lease(LeaseId::NONE, 500))
    };
    assert_ne!(first_id(1, false), first_id(2, false));
    assert_eq!(first_id(1, false), first_id(1, true));
}

#[test]
fn digest_covers_lease_deadlines() {
    let digest_after_renewing = |id| {
        let mut applier = Applier::new();
        applier.grant(LEASE, 500);
        applier.at(100).apply(Command::RenewLeases(vec![id]));
        applier.machine.digest()
    };
    assert_ne!(digest_after_renewing(LEASE), digest_after_renewing(LeaseId(8)));
}

#[test]
fn range_delete_detaches_each_key_from_its_own_lease_and_returns_its_bytes() {
    let mut applier = Applier::new();
    [LEASE, LeaseId(8)].into_iter().for_each(|id| drop(applier.grant(id, 500)));
    for (key, id) in [("a1", 7), ("a2", 8), ("a3", 8), ("a4", 7), ("b", 7)] {
        applier.attach(LeaseId(id), key);
    }
    applier.outcome(Operation::Txn(Txn::default().then(DeleteRange::new(KeyRange::prefix("a")))));
    assert_eq!((applier.attached(LEASE), applier.attached(LeaseId(8))), (vec!["b".into()], vec![]));
    assert_eq!(applier.machine.leases().attached_bytes(), 1 + 80);
}

#[test]
fn lease_from_a_snapshot_needs_a_valid_and_unused_id() {
    let mut applier = Applier::new();
    applier.grant(LEASE, 500);
    let mut lease = *applier.machine.leases().get(LEASE).unwrap();
    for (id, expected) in [(LEASE, false), (LeaseId::NONE, false), (LeaseId(8), true)] {
        lease.id = id;
        assert_eq!(applier.machine.leases.insert(lease), expected);
    }
}

#[test]
fn size_of_the_largest_leases_in_a_snapshot_is_predicted() {
    let mut applier = Applier::new();
    let payer =
        Payer { caller_address: Some("[2001:db8::1]:1".parse().unwrap()), ..Payer::default() };
    (1..=3).for_each(|id| {
        applier.machine.leases.grant(
            NewLease { id: LeaseId(id), ttl_ms: 500, payer, key_hash: 1 },
            LogIndex(1),
            ClusterTime::ZERO,
        )
    });
    applier.apply(Command::RenewLeases(vec![LeaseId(1)]));
    applier.elect();
    let bytes = |machine: &StateMachine| {
        SnapshotWriter::new(machine.clone()).next_slice(usize::MAX).unwrap().len()
    };
    let with_leases = bytes(&applier.machine);
    let predicted = applier.machine.leases.snapshot_bytes();
    applier.machine.leases = Leases::default();
    assert_eq!((with_leases - bytes(&applier.machine)) as u64, predicted);
}
