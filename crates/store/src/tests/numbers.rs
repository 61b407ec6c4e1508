//! Tests conditions on numbers, counters with a TTL, and the rules that cluster version 6 changes.

use kvstore_protocol::client::{Compare, Put, Relation, StoreError};

use super::driver::{Driver, get};
use super::*;

fn raise(driver: &mut Driver, version: u32) {
    let index = driver.state.index().next();
    driver.state.apply_configuration(index, ClusterTime(index.0), &configuration(1, version));
}

fn lease_of(driver: &Driver, key: &'static str) -> LeaseId {
    driver.state.range(&get(key)).unwrap().pairs[0].lease
}

fn add(key: &'static str, ttl_ms: Option<u64>) -> Operation {
    Operation::Add { key: key.into(), amount: 1, ttl_ms }
}

#[test]
fn rules_of_version_6_apply_from_its_entry_on_also_after_a_snapshot() {
    let mut driver = Driver::new();
    let lease = LeaseId(7);
    driver.run(Operation::grant_lease(lease, 60_000));
    for (version, kept, sum) in
        [(5, LeaseId::NONE, Outcome::NotANumber), (6, lease, Outcome::Sum(42))]
    {
        raise(&mut driver, version);
        for _ in 0..2 {
            driver.txn(Txn::default().then(Put::new("key", "old").with_lease(lease)));
            let (expected, new) = (Some("old".into()), "41\n".into());
            driver.run(Operation::CompareAndSet { key: "key".into(), expected, new, ttl_ms: None });
            assert_eq!(lease_of(&driver, "key"), kept);
            assert_eq!(driver.run(add("key", None)), sum);
            driver.restart();
        }
    }
}

#[test]
fn snapshot_of_a_cluster_before_version_6_does_not_depend_on_its_version() {
    let [four, five] = [4, 5].map(|version| {
        let mut driver = Driver::new();
        raise(&mut driver, version);
        SnapshotWriter::new(driver.state).next_slice(usize::MAX).unwrap()
    });
    assert_eq!(four, five);
}

#[test]
fn condition_reads_a_number_as_an_addition_does() {
    let mut driver = Driver::new();
    let is_below = |driver: &mut Driver, number| {
        let txn = Txn::default().when(Compare::number("n", Relation::Less, number));
        match driver.txn(txn.otherwise(Put::new("other", ""))) {
            Outcome::Txn(result) => Ok(result.succeeded),
            other => Err(other),
        }
    };
    assert_eq!([0, 1].map(|number| is_below(&mut driver, number)), [Ok(false), Ok(true)]);
    for (value, expected) in [("100", false), ("20", false), ("-100", true), ("019\r\n", true)] {
        driver.put("n", value);
        assert_eq!(is_below(&mut driver, 20), Ok(expected), "{value:?}");
    }
    for value in ["", "1.5", "+1", "9223372036854775808"] {
        let revision = driver.put("n", value);
        assert_eq!(is_below(&mut driver, 20), Err(Outcome::Failed(StoreError::NotANumber)));
        assert_eq!(driver.state.revision(), revision, "neither branch may run");
    }
}

#[test]
fn addition_grants_a_lease_only_for_a_key_that_it_creates() {
    let mut driver = Driver::new();
    driver.put("permanent", "1");
    assert_eq!(driver.run(add("permanent", Some(1_000))), Outcome::Sum(2));
    assert_eq!(lease_of(&driver, "permanent"), LeaseId::NONE);

    let first = driver.next_write(add("window", Some(1_000)));
    for cached in [false, true] {
        let expected = Applied::Written { revision: Revision(4), outcome: Outcome::Sum(1), cached };
        assert_eq!(driver.apply(&first), expected);
    }
    let id = lease_of(&driver, "window");
    assert_eq!(driver.run(add("window", Some(9_000))), Outcome::Sum(2));
    assert_eq!(Vec::from_iter(driver.state.leases().ids()), [id]);
    driver.restart();
    driver.run(Operation::revoke_lease(id));
    assert_eq!(driver.state.get(b"window"), None);
}

#[test]
fn addition_that_gets_no_lease_creates_no_key() {
    let mut driver = Driver::new();
    let too_short = driver.next_write(add("window", Some(0)));
    assert_eq!(
        driver.apply(&too_short),
        Applied::Rejected(RequestError::Store(StoreError::TtlOutOfRange))
    );
    driver.run(Operation::SetLeaseLimit { max_leases: 0 });
    let outcome = driver.run(add("window", Some(1_000)));
    assert_eq!(outcome, Outcome::Failed(StoreError::TooManyLeases { limit: 0 }));
    assert_eq!(driver.state.get(b"window"), None);
}
