//! Bugs that other implementations of etcd's data model have shipped, and edge cases of that model.

use std::assert_matches;

use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{
    Compare, DeleteRange, EventKind, KeyRange, MAX_TXN_ITEMS, Op, OpResult, Operation, Outcome,
    Put, Range, Relation, RequestError, RevisionBounds, SortTarget, StoreError, Txn, TxnResult,
};
use kvstore_wire::MAX_REQUEST_BYTES;

use super::driver::{Driver, everything, get};
use crate::keyspace::Budget;
use crate::{check_txn, txn};

/// Returns the values that each range of a transaction found.
fn values(outcome: Outcome) -> Vec<Vec<bytes::Bytes>> {
    let Outcome::Txn(TxnResult { results, .. }) = outcome else { panic!("{outcome:?}") };
    let ranges = results.into_iter().filter_map(|result| match result {
        OpResult::Range(range) => Some(range.pairs.into_iter().map(|pair| pair.value).collect()),
        _ => None,
    });
    ranges.collect()
}

/// etcd#18089 and etcd#19179.
#[test]
fn deletion_at_the_compacted_revision_is_kept() {
    let mut driver = Driver::new();
    driver.put("k", "v");
    let revision = driver.delete("k");
    driver.compact(revision);
    driver.restart();
    let [event] = &driver.events(Revision(0))[..] else { panic!("expected one event") };
    assert_eq!((event.kind, event.pair.mod_revision), (EventKind::Delete, revision));
}

/// etcd#10681.
#[test]
fn previous_value_at_the_compacted_revision_is_kept() {
    let mut driver = Driver::new();
    driver.put("k", "old");
    let revision = driver.put("k", "new");
    driver.compact(revision);
    assert_eq!(driver.events(revision)[0].previous.as_ref().unwrap().value, "old");
}

/// kine f60f259.
#[test]
fn recreated_key_has_version_1_and_no_previous_value() {
    let mut driver = Driver::new();
    driver.put("k", "old");
    driver.delete("k");
    let revision = driver.put("k", "new");
    let event = driver.events(revision).remove(0);
    assert_eq!(
        (event.pair.version, event.pair.create_revision, event.previous),
        (1, revision, None)
    );
}

/// etcd#17780 and etcd#6633.
#[test]
fn revision_survives_a_restart_after_compacting_to_the_last_deletion() {
    let mut driver = Driver::new();
    driver.put("k", "v");
    let revision = driver.delete("k");
    driver.compact(revision);
    driver.restart();
    assert_eq!(driver.put("k", "v"), revision.next());
}

/// etcd#16028.
#[test]
fn restore_jumps_past_every_revision_of_the_old_cluster() {
    let mut driver = Driver::new();
    let backed_up = driver.put("k", "v");
    let backup = driver.state.clone();
    let lost = driver.put("k", "lost");
    let oldest = Revision(100);
    driver.state = backup.into_restored(&super::configuration(2, 6), oldest);
    driver.restart();
    assert_eq!((driver.state.revision(), driver.events(Revision(0))), (oldest, Vec::new()));
    assert_eq!(
        driver.state.range(&Range { revision: lost, ..get("k") }),
        Err(StoreError::Compacted { oldest })
    );
    assert_eq!(driver.state.range(&get("k")).unwrap().pairs[0].mod_revision, backed_up);
}

/// Xline#848.
#[test]
fn each_write_that_changes_a_key_gets_its_own_revision() {
    let mut driver = Driver::new();
    assert_eq!([(); 3].map(|()| driver.put("k", "same").0), [2, 3, 4]);
    driver.run(Operation::Delete { key: "missing".into() });
    driver.txn(Txn::default().then(DeleteRange::new(KeyRange::prefix("missing"))));
    driver.compact(Revision(3));
    driver.txn(Txn::default().then(Put::new("a", "")).then(Put::new("b", "")));
    assert_eq!(driver.state.revision(), Revision(5));
}

/// Xline#471.
#[test]
fn operation_sees_earlier_writes_but_not_later_ones() {
    let mut driver = Driver::new();
    driver.put("k", "old");
    let outcome =
        driver.txn(Txn::default().then(get("k")).then(Put::new("k", "new")).then(get("k")));
    assert_eq!(values(outcome), [["old"], ["new"]]);
}

/// Xline#501, for a retry that arrives after another write.
#[test]
fn retried_transaction_reads_the_state_of_its_first_attempt() {
    let mut driver = Driver::new();
    driver.put("k", "old");
    let txn = Txn::default().then(get("k")).then(Put::new("other", "")).then(get("k"));
    let write = driver.next_write(Operation::Txn(txn));
    driver.apply(&write);
    driver.put("k", "new");
    driver.restart();
    assert_eq!(
        values(driver.state.recorded(super::ANYONE, &write, &mut 0).unwrap().outcome),
        [["old"], ["old"]]
    );
}

#[test]
fn retry_after_compaction_loses_its_pairs_but_keeps_its_branch_and_counts() {
    let mut driver = Driver::new();
    driver.put("k", "v");
    let absent = Txn::default().when(Compare::version("k", Relation::Equal, 0));
    let reading = driver.next_write(Operation::Txn(absent.clone().otherwise(get("k"))));
    let deleting =
        driver.next_write(Operation::Txn(absent.otherwise(DeleteRange::new(KeyRange::prefix("")))));
    driver.apply(&reading);
    driver.apply(&deleting);
    let revision = driver.put("later", "");
    driver.compact(revision);
    let results = vec![OpResult::Range(Default::default())];
    assert_eq!(
        driver.state.recorded(super::ANYONE, &reading, &mut 0).unwrap().outcome,
        Outcome::Outline(TxnResult { succeeded: false, results })
    );
    let results = vec![OpResult::Delete { deleted: 1, previous: Vec::new() }];
    assert_eq!(
        driver.state.recorded(super::ANYONE, &deleting, &mut 0).unwrap().outcome,
        Outcome::Txn(TxnResult { succeeded: false, results })
    );
}

/// etcd#18667.
#[test]
fn transaction_with_a_compacted_range_fails_without_writing() {
    let mut driver = Driver::new();
    let old = driver.put("k", "1");
    let oldest = driver.put("k", "2");
    driver.compact(oldest);
    driver.restart();
    let txn = Txn::default().then(Put::new("a", "")).then(Range { revision: old, ..get("k") });
    assert_eq!(driver.txn(txn), Outcome::Failed(StoreError::Compacted { oldest }));
    assert_eq!((driver.state.get(b"a"), driver.state.revision()), (None, oldest));
}

/// etcd#18749.
#[test]
fn transaction_with_an_unknown_lease_fails_without_writing() {
    let mut driver = Driver::new();
    let txn = Txn::default().then(Put::new("a", "")).then(Put::new("b", "").with_lease(LeaseId(7)));
    assert_eq!(driver.txn(txn), Outcome::Failed(StoreError::LeaseNotFound(LeaseId(7))));
    assert_eq!((driver.state.key_count(), driver.state.revision()), (0, Revision::FIRST));
}

/// etcd#11990.
#[test]
fn count_ignores_the_limit_now_and_in_the_past() {
    let mut driver = Driver::new();
    let [.., revision] = ["a", "b", "c"].map(|key| driver.put(key, ""));
    driver.delete("a");
    for (revision, first, count) in [(revision, "a", 3), (Revision(0), "b", 2)] {
        let page = driver.state.range(&Range { limit: 1, revision, ..everything() }).unwrap();
        assert_eq!(
            (page.pairs.len(), &page.pairs[0].key[..], page.more, page.count),
            (1, first.as_bytes(), true, count)
        );
    }
}

#[test]
fn nested_compare_sees_the_state_before_the_transaction() {
    let nested =
        Txn::default().when(Compare::version("k", Relation::Equal, 0)).then(Put::new("absent", ""));
    let mut driver = Driver::new();
    driver.txn(Txn::default().then(Put::new("k", "")).then(nested));
    assert_eq!(driver.state.key_count(), 2);
}

#[test]
fn invalid_transaction_is_rejected_whichever_branch_would_run() {
    let check = |otherwise: Vec<Op>| check_txn(&Txn { otherwise, ..Txn::default() });
    let put = Op::from(Put::new("k", ""));
    let all = Op::from(DeleteRange::new(KeyRange::prefix("")));
    let nested = |op: &Op| Op::from(Txn::default().then(op.clone()).otherwise(op.clone()));
    let store = |error| Err(RequestError::Store(error));
    assert_eq!(check(vec![nested(&put)]), Ok(()));
    assert_eq!(check(vec![all.clone(), all.clone()]), Ok(()));
    assert_eq!(check(vec![put.clone(), all.clone()]), store(StoreError::DuplicateKey));
    assert_eq!(check(vec![nested(&put), nested(&all)]), store(StoreError::DuplicateKey));
    assert_eq!(check(vec![Put::new("", "").into()]), store(StoreError::EmptyKey));
    assert_eq!(check(vec![get("").into()]), store(StoreError::EmptyKey));
    assert_eq!(check(vec![all; MAX_TXN_ITEMS + 1]), store(StoreError::TooManyOperations));
    assert_matches!(
        check(vec![Put::new("k", vec![0; MAX_REQUEST_BYTES]).into()]),
        Err(RequestError::TooLarge(_))
    );
}

/// A session recognizes a retry by a fingerprint that is not cryptographic, so a client can get the
/// receipt of one transaction with another.
#[test]
fn forged_retry_reveals_no_pair_outside_its_own_keys() {
    let mut driver = Driver::new();
    driver.put("secret", "old");
    let write = driver.next_write(Operation::Txn(Txn::default()));
    driver.apply(&write);
    driver.put("secret", "new");
    let receipt = driver.state.sessions.recorded(&write).unwrap().clone();
    let forged =
        Operation::Txn(Txn::default().then(Put { previous: true, ..Put::new("mine", "") }));
    let outcome = txn::outcome(&driver.state.keyspace, &forged, receipt, &mut Budget::default());
    let results = vec![OpResult::Put { previous: None }];
    assert_eq!(outcome, Outcome::Txn(TxnResult { succeeded: true, results }));
}

#[test]
fn error_of_a_put_takes_precedence_over_that_of_an_earlier_range() {
    let mut driver = Driver::new();
    let future = Txn::default().then(Range { revision: Revision(9), ..get("k") });
    let current = Revision::FIRST;
    assert_eq!(driver.txn(future.clone()), Outcome::Failed(StoreError::FutureRevision { current }));
    let both = future.then(Put::new("k", "").with_lease(LeaseId(7)));
    assert_eq!(driver.txn(both), Outcome::Failed(StoreError::LeaseNotFound(LeaseId(7))));
}

#[test]
fn compaction_fails_only_in_the_future_or_at_or_below_an_earlier_one() {
    let mut driver = Driver::new();
    let current = driver.put("k", "v");
    [0, 1, 2].into_iter().for_each(|revision| driver.compact(Revision(revision)));
    let compacted = StoreError::Compacted { oldest: current };
    for (revision, error) in
        [(0, compacted), (2, compacted), (3, StoreError::FutureRevision { current })]
    {
        assert_eq!(
            driver.run(Operation::Compact { revision: Revision(revision) }),
            Outcome::Failed(error)
        );
    }
}

/// The requests with which etcd's Go client finds the owner of a mutex, and the predecessor of a
/// waiter.
#[test]
fn range_in_a_transaction_is_filtered_sorted_and_limited() {
    let mut driver = Driver::new();
    let [_, _, third] = ["lock/c", "lock/b", "lock/d"].map(|key| driver.put(key, key));
    let owner =
        Range { sort: SortTarget::Create, limit: 1, ..Range::new(KeyRange::prefix("lock/")) };
    let newest = Range { descending: true, ..owner.clone() };
    let create = RevisionBounds { max: third, ..RevisionBounds::default() };
    let predecessor = Range { create, ..newest.clone() };
    let txn = Txn::default().when(Compare::create("lock/a", Relation::Equal, Revision(0)));
    let txn = txn.then(Put::new("lock/a", "lock/a")).then(owner).then(predecessor).then(newest);
    assert_eq!(values(driver.txn(txn)), [["lock/c"], ["lock/d"], ["lock/a"]]);
}

#[test]
fn hash_of_a_revision_stays_the_same_until_it_is_compacted() {
    let mut driver = Driver::new();
    let hash = |driver: &Driver, revision| driver.state.hash_at(Revision(revision), &mut 0);
    let mut hashes = vec![hash(&driver, 0)];
    // The long keys fill several chunks of the history, and some revisions span two of them.
    for round in 0..12 {
        let puts = (0..30).map(|key| Put::new(format!("{key:04000}"), vec![b'v'; 200 * round]));
        driver.txn(match round % 4 {
            2 => Txn::default().then(DeleteRange::new(KeyRange::prefix("0".repeat(3999)))),
            _ => puts.fold(Txn::default(), Txn::then),
        });
        assert!(!hashes.contains(&hash(&driver, 0)));
        hashes.push(hash(&driver, 0));
    }
    assert!(driver.state.changes().chunks_after(Revision(1)) > 2);
    assert_eq!(Vec::from_iter((1..=13).map(|revision| hash(&driver, revision))), hashes);
    driver.compact(Revision(5));
    driver.restart();
    assert_eq!(Vec::from_iter((5..=13).map(|revision| hash(&driver, revision))), hashes[4..]);
    assert_eq!(hash(&driver, 4), Err(StoreError::Compacted { oldest: Revision(5) }));
    assert_eq!(hash(&driver, u64::MAX), Err(StoreError::FutureRevision { current: Revision(13) }));
}

#[test]
fn hashes_differ_if_one_bit_of_a_value_does() {
    let [one, same, other] = ["0", "0", "1"].map(|value| {
        let mut driver = Driver::new();
        let revision = driver.put("key", value);
        driver.state.hash_at(revision, &mut 0).unwrap()
    });
    assert!(one == same && one != other);
}
