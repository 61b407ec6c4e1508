//! Tests which writes the quota rejects, and how the history shares it.

use kvstore_core::types::{ClusterTime, LeaseId};
use kvstore_protocol::client::{
    Command, DeleteRange, KeyRange, Operation, Outcome, Put, StorageLimits, StoreError, Txn, quota,
};

use super::driver::{Driver, everything};
use crate::Applied;

const QUOTA: u64 = 64 << 10;
const LEASE: LeaseId = LeaseId(1);

impl Driver {
    fn with_quota() -> Self {
        let mut driver = Self::new();
        driver.set_quota(QUOTA);
        driver
    }

    pub(super) fn set_quota(&mut self, quota_bytes: u64) {
        let index = self.state.index().next();
        let limits = StorageLimits { quota_bytes, ..StorageLimits::NONE };
        self.state.apply_fully(index, ClusterTime(index.0), Command::SetStorageLimits(limits));
    }

    /// Runs a write, and returns whether the quota rejected it. A rejected write must change no
    /// data.
    fn is_rejected(&mut self, operation: Operation) -> bool {
        let before = (self.state.revision(), self.state.live_bytes());
        let Outcome::Failed(error) = self.run(operation) else { return false };
        assert_eq!(error, StoreError::QuotaExceeded { quota_bytes: self.state.quota_bytes() });
        assert_eq!((self.state.revision(), self.state.live_bytes()), before);
        true
    }
}

fn put(key: &'static str, bytes: usize) -> Operation {
    Operation::Put { key: key.into(), value: vec![0; bytes].into(), ttl_ms: None }
}

fn replace_prefix(prefix: &'static str, key: &'static str, bytes: usize) -> Operation {
    Operation::Txn(
        Txn::default()
            .then(Put::new(key, vec![0; bytes]))
            .then(DeleteRange::new(KeyRange::prefix(prefix))),
    )
}

/// Promise: The quota.
#[test]
fn only_writes_that_grow_the_data_beyond_the_quota_are_rejected() {
    let mut driver = Driver::with_quota();
    driver.run(Operation::grant_lease(LEASE, 60_000));
    for key in ["a/1", "a/2", "b"] {
        driver.put(key, vec![0; 1_000]);
    }
    driver.put("ballast", vec![0; 100]);
    let free = (QUOTA - driver.state.live_bytes()) as usize + 100;
    assert!(!driver.state.is_full() && driver.is_rejected(put("ballast", free + 1)));
    assert!(!driver.is_rejected(put("ballast", free)) && driver.state.is_full());

    for quota in [QUOTA, QUOTA / 2] {
        driver.set_quota(quota);
        driver.restart();
        let leased = Put::new("b", vec![0; 1_000]).with_lease(LEASE);
        assert!(driver.is_rejected(Operation::Txn(Txn::default().then(leased))));
        assert!(driver.is_rejected(Operation::grant_lease(LeaseId(2), 60_000)));
        assert!(driver.is_rejected(put("c", 0)) && driver.is_rejected(put("b", 1_001)));
        assert!(driver.is_rejected(replace_prefix("a/", "c", 3_000)));
        assert!(!driver.is_rejected(put("b", 1_000)));
    }
    assert!(!driver.is_rejected(replace_prefix("a/", "c", 2_000)));
    assert!(!driver.is_rejected(Operation::revoke_lease(LEASE)));
    driver.delete("ballast");
    assert!(!driver.state.is_full() && !driver.is_rejected(put("d", 1_000)));
}

#[test]
fn retry_of_a_rejected_write_is_rejected_even_if_it_would_fit() {
    let mut driver = Driver::with_quota();
    let write = driver.next_write(put("key", 100_000));
    driver.apply(&write);
    driver.set_quota(2 * QUOTA);
    let Applied::Written { outcome, cached: true, .. } = driver.apply(&write) else { panic!() };
    assert_eq!(outcome, Outcome::Failed(StoreError::QuotaExceeded { quota_bytes: QUOTA }));
}

#[test]
fn leases_leave_half_of_the_quota_and_return_all_that_they_took() {
    let mut driver = Driver::with_quota();
    let mut count = 0;
    while let Outcome::LeaseGranted { .. } =
        driver.run(Operation::grant_lease(LeaseId(count + 1), 60_000))
    {
        count += 1;
    }
    let lease_bytes = driver.state.live_bytes();
    assert!((QUOTA / 4..=QUOTA / 2).contains(&lease_bytes));
    for (key, id) in [("a", 1), ("b", 1), ("a", 2)] {
        driver.txn(Txn::default().then(Put::new(key, "value").with_lease(LeaseId(id))));
    }
    let pairs = driver.state.range(&everything()).unwrap().pairs;
    let pair_bytes: u64 =
        pairs.iter().map(|pair| quota::pair_bytes(&pair.key, &pair.value, pair.lease)).sum();
    assert_eq!((pairs.len(), driver.state.live_bytes()), (2, lease_bytes + pair_bytes));
    driver.restart();
    (1..=count).for_each(|id| _ = driver.run(Operation::revoke_lease(LeaseId(id))));
    assert_eq!(driver.state.live_bytes(), 0);
}

#[test]
fn history_gets_what_the_live_data_leaves_of_the_quota() {
    let mut driver = Driver::with_quota();
    for ballast in [0, 40_000] {
        driver.put("ballast", vec![0; ballast]);
        for _ in 0..1_000 {
            driver.put("key", vec![0; 100]);
        }
        assert!(
            (QUOTA / 8 * 7..=QUOTA).contains(&driver.state.stored_bytes()),
            "{}",
            driver.state.stored_bytes()
        );
    }
    driver.set_quota(QUOTA / 2);
    assert!(driver.state.changes().bytes() <= QUOTA / 64);
    assert!(driver.state.oldest_revision() < driver.state.revision(), "watches need some history");
}

#[test]
fn writers_that_fill_the_session_table_do_not_block_a_delete() {
    let mut driver = Driver::with_quota();
    let mut is_at_limit = |client: usize, operation| {
        let write = super::write(&super::ephemeral(0, client as u64), 1, operation);
        let index = driver.state.index().next();
        super::is_at_limit(&driver.state.apply_fully(
            index,
            ClusterTime(1),
            Command::anonymous(write),
        ))
    };
    let limit = crate::SessionLimits::STANDARD.within(QUOTA).ephemeral.sessions;
    assert_eq!((0..=limit).position(|client| is_at_limit(client, put("key", 1))), Some(limit));
    let delete = Txn::default().then(DeleteRange::new(KeyRange::prefix("")));
    assert!(is_at_limit(limit, replace_prefix("old/", "key", 1)));
    assert!(!is_at_limit(limit, Operation::Txn(delete)));
}
