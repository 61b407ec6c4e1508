//! Tests of leases in the state machine.

use kvstore_core::types::LeaseId;
use kvstore_core::types::account::Caller;
use kvstore_protocol::client::{DeleteRange, KeyRange, MAX_LEASE_TTL_MS, Put, StoreError, Txn};

use super::*;
use crate::lease::Payer;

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

    fn restored(&self) -> Self {
        let mut writer = SnapshotWriter::new(self.machine.clone());
        let mut reader = SnapshotReader::new(SMALL);
        std::iter::from_fn(|| writer.next_slice(100))
            .for_each(|slice| reader.feed(&slice).unwrap());
        Self { machine: reader.finish().unwrap(), now_ms: self.now_ms }
    }
}

#[test]
fn lease_expires_only_at_a_timestamp_after_its_deadline() {
    let mut applier = Applier::new();
    applier.at(100).grant(LEASE, 500);
    applier.attach(LEASE, "key");
    let renewal = Command::RenewLeases(vec![LeaseId(8), LEASE]);
    assert_eq!(applier.at(300).apply(renewal), Applied::Renewed { ttls_ms: vec![None, Some(500)] });
    assert_eq!(applier.machine.leases().next_expiry(), Some(ClusterTime(801)));
    applier.at(800).apply(Command::ExpireLeases);
    assert_eq!((applier.machine.key_count(), applier.machine.revision()), (1, Revision(2)));
    applier.at(801).apply(Command::ExpireLeases);
    assert_eq!((applier.machine.key_count(), applier.machine.revision()), (0, Revision(3)));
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
    assert!(matches!(applier.outcome(grant(3)), Outcome::LeaseGranted { .. }));
    applier.outcome(Operation::SetLeaseLimit { max_leases: 512 });
    assert!(matches!(applier.outcome(grant(2)), Outcome::LeaseGranted { .. }));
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
    applier.outcome(Operation::Put { key: "detached".into(), value: "".into() });
    applier.outcome(Operation::Txn(
        Txn::default().then(Put { lease: None, ..Put::new("kept", "new") }),
    ));
    applier.attach(LeaseId(8), "moved");
    assert_eq!(
        (applier.attached(LEASE), applier.attached(LeaseId(8))),
        (vec!["kept".into()], vec!["moved".into()])
    );
    assert_eq!(applier.outcome(Operation::RevokeLease { id: LEASE }), Outcome::Done);
    assert_eq!((applier.machine.key_count(), applier.machine.get(b"kept")), (2, None));
    let again = applier.outcome(Operation::RevokeLease { id: LEASE });
    assert_eq!(again, Outcome::Failed(StoreError::LeaseNotFound(LEASE)));
}

#[test]
fn each_expiry_entry_ends_one_lease_in_at_most_one_revision() {
    let mut applier = Applier::new();
    (1..=3).for_each(|id| drop(applier.grant(LeaseId(id), 500)));
    (0..1000).for_each(|key| drop(applier.attach(LeaseId(1 + key % 2), format!("key {key}"))));
    let before = applier.machine.revision().0;
    for expected in [(2, 500, before + 1), (1, 0, before + 2), (0, 0, before + 2)] {
        applier.at(501).apply(Command::ExpireLeases);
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
    assert_eq!(restored.machine.leases().next_expiry(), Some(ClusterTime(601)));
    assert_eq!(restored.outcome(Operation::RevokeLease { id: LeaseId(-7) }), Outcome::Done);
    assert_eq!(restored.machine.key_count(), 0);
}

#[test]
fn restored_lease_keeps_its_keys_and_its_remaining_time() {
    let mut applier = Applier::new();
    applier.grant(LEASE, 500);
    applier.attach(LEASE, "key");
    let before = *applier.machine.leases().get(LEASE).unwrap();
    applier.machine = applier.machine.clone().into_restored(ClusterId(2), Revision(100));
    let mut applier = applier.restored();
    assert_eq!(applier.machine.leases().get(LEASE), Some(&before));
    let index = applier.machine.index().next();
    let revision = applier.machine.revision();
    let expired =
        applier.machine.apply(index, ClusterTime(before.deadline.0 + 1), Command::ExpireLeases);
    assert_eq!(expired, Applied::LeaseExpired(Some(LEASE)));
    assert_eq!((applier.machine.key_count(), applier.machine.revision()), (0, revision.next()));
}

#[test]
fn generated_lease_ids_depend_on_the_cluster_also_after_a_snapshot() {
    let first_id = |cluster, is_restarted| {
        let mut applier = Applier::new();
        applier.machine.apply_configuration(LogIndex(1), ClusterTime::ZERO, ClusterId(cluster));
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
    (1..=3).for_each(|id| applier.machine.leases.grant(LeaseId(id), 500, payer, ClusterTime::ZERO));
    let bytes = |machine: &StateMachine| {
        SnapshotWriter::new(machine.clone()).next_slice(usize::MAX).unwrap().len()
    };
    let with_leases = bytes(&applier.machine);
    let predicted = applier.machine.leases.snapshot_bytes();
    applier.machine.leases = Leases::default();
    assert_eq!((with_leases - bytes(&applier.machine)) as u64, predicted);
}
