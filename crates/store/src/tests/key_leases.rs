//! Tests the leases that the node makes for the TTLs of keys.

use std::io::Cursor;

use kvstore_protocol::client::{DeleteRange, KeyRange, Put, StorageLimits, StoreError};

use super::driver::Driver;
use super::*;
use crate::{EtcdSnapshot, EtcdSnapshotWriter};

fn cluster() -> Driver {
    let mut driver = Driver::new();
    driver.state.apply_configuration(LogIndex(1), ClusterTime(1), &configuration(1, 7));
    driver
}

fn put(key: impl Into<Bytes>, ttl_ms: u64) -> Operation {
    Operation::Put { key: key.into(), value: "1".into(), ttl_ms: Some(ttl_ms) }
}

fn set_ttl(key: &'static str, ttl_ms: Option<u64>) -> Operation {
    Operation::SetTtl { key: key.into(), ttl_ms }
}

impl Driver {
    fn apply_at(&mut self, now_ms: u64, command: Command) {
        self.state.apply_fully(self.state.index().next(), ClusterTime(now_ms), command);
    }

    fn lease(&self, key: &str) -> LeaseId {
        self.state.lease_of(key.as_bytes()).unwrap()
    }

    fn ttl_ms(&self, key: &str) -> Option<u64> {
        Some(self.state.leases().get(self.lease(key))?.ttl_ms)
    }
}

#[test]
fn lease_of_a_key_ends_with_that_key_and_never_counts_towards_the_limit() {
    let mut driver = cluster();
    driver.run(Operation::SetLeaseLimit { max_leases: 1 });
    for key in ["a", "a", "b", "c/1", "c/2", "d"] {
        assert_eq!(driver.run(put(key, 500)), Outcome::Done);
    }
    assert_eq!(driver.state.leases().len(), 5);
    driver.restart();
    let granted = Outcome::LeaseGranted { id: LeaseId(7), ttl_ms: 500 };
    assert_eq!(driver.run(Operation::grant_lease(LeaseId(7), 500)), granted);
    assert_eq!(Vec::from_iter(driver.state.leases().granted_ids()), [LeaseId(7)]);
    driver.put("a", "permanent");
    driver.delete("b");
    driver.txn(Txn::default().then(DeleteRange::new(KeyRange::prefix("c/"))));
    driver.run(set_ttl("d", None));
    assert_eq!(Vec::from_iter(driver.state.leases().ids()), [LeaseId(7)]);
}

#[test]
fn lease_of_a_key_lasts_while_another_key_has_it_and_that_key_keeps_its_time() {
    let mut driver = cluster();
    driver.run(put("a", 500));
    let lease = driver.lease("a");
    let attach = |key| Put::new(key, "").with_lease(lease);
    driver.txn(Txn::default().then(DeleteRange::new(KeyRange::key("a"))).then(attach("b")));
    driver.txn(Txn::default().then(attach("a")));
    assert_eq!(
        driver.run(set_ttl("b", Some(900))),
        Outcome::Failed(StoreError::KeyHasLease(lease))
    );
    assert_eq!(driver.run(set_ttl("a", Some(900))), Outcome::Done);
    assert_eq!(["a", "b"].map(|key| driver.ttl_ms(key)), [Some(900), Some(500)]);
    driver.delete("b");
    assert!(!driver.state.leases().contains(lease));
}

#[test]
fn each_write_sets_or_keeps_the_ttl_as_documented() {
    let mut driver = cluster();
    let cas = |expected: Option<&'static str>, ttl_ms| Operation::CompareAndSet {
        key: "k".into(),
        expected: expected.map(Bytes::from),
        new: "1".into(),
        ttl_ms,
    };
    let add = |ttl_ms| Operation::Add { key: "k".into(), amount: 0, ttl_ms };
    let txn = Txn::default().then(Put::new("k", "1").with_ttl(Duration::from_millis(504)));
    assert_eq!(driver.run(set_ttl("k", Some(500))), Outcome::NotFound);
    for (operation, ttl_ms) in [
        (cas(None, Some(501)), Some(501)),
        (cas(None, Some(999)), Some(501)),
        (cas(Some("1"), None), Some(501)),
        (cas(Some("1"), Some(502)), Some(502)),
        (add(Some(999)), Some(502)),
        (set_ttl("k", None), None),
        (add(None), None),
        (add(Some(503)), Some(503)),
        (Operation::Txn(txn), Some(504)),
    ] {
        driver.run(operation.clone());
        assert_eq!(driver.ttl_ms("k"), ttl_ms, "{operation:?}");
        assert_eq!(driver.state.leases().len(), usize::from(ttl_ms.is_some()));
    }
}

#[test]
fn retry_with_another_ttl_is_another_write() {
    let mut driver = cluster();
    let mut write = driver.next_write(put("k", 500));
    driver.apply(&write);
    write.operation = put("k", 600);
    assert_eq!(driver.apply(&write), Applied::Rejected(RequestError::SequenceReused));
}

#[test]
fn keys_expire_in_batches_of_one_revision_and_no_election_restarts_them() {
    let mut driver = cluster();
    let puts = (0..3_000).map(|key| Put::new(key.to_string(), "").with_ttl(Duration::from_secs(1)));
    driver.txn(puts.fold(Txn::default(), Txn::then));
    driver.state.begin_term(LogIndex(3), ClusterTime(900), kvstore_core::types::Term(2));
    for (now_ms, keys, revision) in [(1_002, 3_000, 2), (1_003, 952, 3), (1_003, 0, 4)] {
        driver.apply_at(now_ms, Command::ExpireKeys { before: ClusterTime(now_ms), unix_ms: 0 });
        let state = &driver.state;
        assert_eq!(
            (state.key_count(), state.leases().len(), state.revision().0),
            (keys, keys, revision)
        );
    }
}

#[test]
fn full_store_lets_a_key_get_a_new_ttl_but_no_first_one() {
    let mut driver = cluster();
    driver.run(put("cached", 500));
    driver.put("permanent", "1");
    let quota_bytes = driver.state.live_bytes();
    driver.apply_at(
        9,
        Command::SetStorageLimits(StorageLimits { quota_bytes, ..StorageLimits::NONE }),
    );
    assert_eq!(driver.run(put("cached", 600)), Outcome::Done);
    let full = Outcome::Failed(StoreError::QuotaExceeded { quota_bytes });
    assert_eq!(driver.run(set_ttl("permanent", Some(500))), full);
}

#[test]
fn backup_keeps_which_key_a_lease_was_made_for() {
    let mut driver = cluster();
    driver.run(put("k", 5_000));
    let mut writer = EtcdSnapshotWriter::new(driver.state.clone());
    let file = Vec::from_iter(std::iter::from_fn(|| writer.next_slice(1 << 20))).concat();
    let state = EtcdSnapshot::read(Cursor::new(file)).unwrap().state;
    for (version, granted) in [(7, 0), (6, 1)] {
        driver.state = state.clone().into_restored(&configuration(2, version), state.revision());
        driver.restart();
        assert_eq!(
            (driver.ttl_ms("k"), driver.state.leases().count_granted()),
            (Some(5_000), granted)
        );
    }
}
