//! Tests that work, results and the history stay within their limits.

use bytes::Bytes;

use super::driver::{Driver, everything, get};
use crate::kv::{Applied, DEFAULT_HISTORY_BYTES, MAX_EXAMINED};
use crate::types::Revision;
use crate::wire::client::{
    Compare, CompareTarget, DeleteRange, KeyRange, MAX_SCAN_BYTES, MAX_SCAN_PAIRS, OpResult, Operation,
    Outcome, Put, Range, RangeResult, Relation, ResponseBody, SortTarget, StoreError, Txn, TxnResult,
};
use crate::wire::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

const KEYS: u32 = 20_000;

/// Returns a driver with [`KEYS`] keys, whose values are in the reverse order of the keys.
fn filled() -> Driver {
    let mut driver = Driver::new();
    for first in (0..KEYS).step_by(100) {
        let put = |number: u32| Put::new(number.to_be_bytes().to_vec(), (!number).to_be_bytes().to_vec());
        driver.txn((first..first + 100).map(put).fold(Txn::default(), Txn::then));
    }
    driver
}

fn delete_all() -> Operation {
    Operation::Txn(Txn::default().then(DeleteRange::new(KeyRange::prefix(""))))
}

#[test]
fn large_delete_is_spread_over_calls_and_invisible_until_complete() {
    let (mut driver, mut other) = (filled(), filled());
    let (digest, before) = (driver.state.digest(), driver.state.revision());
    let write = driver.next_write(delete_all());
    assert_eq!(driver.begin(&write), Applied::InProgress);
    let mut calls = 0;
    let applied = loop {
        assert!(driver.state.is_busy() && driver.state.recorded(&write).is_none());
        assert_eq!((driver.state.digest(), driver.state.key_count()), (digest, KEYS as usize));
        calls += 1;
        if let Some(applied) = driver.state.resume(1 << 20) {
            break applied;
        }
    };
    assert!(calls >= 20, "{calls} calls");
    let results = vec![OpResult::Delete { deleted: KEYS.into(), previous: Vec::new() }];
    let outcome = Outcome::Txn(TxnResult { succeeded: true, results });
    assert_eq!(applied, Applied::Written { revision: before.next(), outcome, cached: false });
    assert_eq!((driver.state.key_count(), driver.events(before.next()).len()), (0, KEYS as usize));
    assert!(driver.state.take_retired().is_some());
    other.apply(&write);
    assert_eq!(driver.state.digest(), other.state.digest(), "the number of calls must not matter");
}

#[test]
fn retry_of_a_large_delete_deletes_nothing() {
    let mut driver = filled();
    let write = driver.next_write(delete_all());
    driver.apply(&write);
    ["a", "b", "c", "d"].into_iter().for_each(|key| _ = driver.put(key, vec![0; MAX_VALUE_BYTES]));
    assert!(matches!(driver.begin(&write), Applied::Written { cached: true, .. }));
    assert_eq!((driver.state.is_busy(), driver.state.key_count()), (false, 4));
}

#[test]
fn pages_of_deleted_keys_are_complete_in_any_order() {
    let mut driver = filled();
    let (pinned, revision) = (driver.state.pin(), driver.state.revision());
    let middle = KeyRange::between(5000_u32.to_be_bytes().to_vec(), 15_000_u32.to_be_bytes().to_vec());
    driver.txn(Txn::default().then(DeleteRange::new(middle)));
    let orders = [(SortTarget::Key, false), (SortTarget::Key, true), (SortTarget::Value, false)];
    for ((sort, descending), limit) in orders.into_iter().flat_map(|order| [(order, 0), (order, 3)]) {
        let range = Range { revision, sort, descending, limit, ..everything() };
        let page = driver.state.range(&range).unwrap();
        let is_reversed = descending || sort == SortTarget::Value;
        let numbers = 0..if limit == 0 { MAX_SCAN_PAIRS } else { 3 };
        let expected = numbers.map(|at| if is_reversed { KEYS - 1 - at } else { at }.to_be_bytes().to_vec());
        assert!(page.pairs.iter().map(|pair| pair.key.to_vec()).eq(expected));
        assert_eq!((page.more, page.count), (true, KEYS.into()));
        assert_eq!(pinned.range(&range, usize::MAX, &mut 0), Ok(page));
    }
}

#[test]
fn page_is_full_at_the_byte_limit_but_never_empty() {
    let mut driver = Driver::new();
    let half = MAX_SCAN_BYTES / 2 - 1;
    for (key, size) in [("a", half), ("b", half), ("c", MAX_SCAN_BYTES), ("d", 0)] {
        driver.put(key, vec![7; size]);
    }
    let keys = |start: &'static str| {
        let page = driver.state.range(&Range::new(KeyRange::between(start, "z"))).unwrap();
        (page.pairs.iter().map(|pair| pair.key[0]).collect::<Vec<_>>(), page.more)
    };
    assert_eq!(
        ["a", "c", "d"].map(keys),
        [(b"ab".to_vec(), true), (b"c".to_vec(), true), (b"d".to_vec(), false)]
    );
}

#[test]
fn results_that_exceed_a_response_are_never_partial() {
    let mut driver = Driver::new();
    for key in ["a", "b", "c"] {
        driver.put(key, vec![0; MAX_VALUE_BYTES]);
    }
    assert!(matches!(
        driver.state.read(&Txn::default().then(get("a")).then(get("b"))),
        Ok(ResponseBody::Txn(_))
    ));
    let txn = Txn::default().then(everything());
    let mut outline = TxnResult { succeeded: true, results: vec![OpResult::Range(RangeResult::default())] };
    assert_eq!(driver.state.read(&txn), Ok(ResponseBody::Outline(outline.clone())));
    outline.results.push(OpResult::Put { previous: None });
    assert_eq!(driver.txn(txn.then(Put::new("d", ""))), Outcome::Outline(outline));
    assert_eq!(driver.state.key_count(), 4);
}

#[test]
fn compares_that_examine_too_many_keys_fail_without_writing() {
    let mut driver = filled();
    let compare =
        Compare { keys: KeyRange::prefix(""), relation: Relation::Equal, target: CompareTarget::Version(1) };
    let compares = vec![compare; (MAX_EXAMINED / u64::from(KEYS)) as usize + 1];
    let txn = Txn { compares, ..Txn::default() }.then(Put::new("k", ""));
    assert_eq!(driver.txn(txn), Outcome::Failed(StoreError::TooExpensive));
    assert_eq!(driver.state.get(b"k"), None);
}

#[test]
fn retry_of_a_transaction_with_thousands_of_operations_gets_its_results() {
    let mut driver = Driver::new();
    let nested = Txn { then: vec![DeleteRange::new(KeyRange::key("k")).into(); 60], ..Txn::default() };
    let write = driver.next_write(Operation::Txn(Txn { then: vec![nested.into(); 60], ..Txn::default() }));
    let Applied::Written { outcome: first @ Outcome::Txn(_), .. } = driver.apply(&write) else { panic!() };
    driver.restart();
    assert_eq!(driver.state.kept_bytes(), 64 + 1 + 60 + 60 * 60);
    assert_eq!(driver.state.recorded(&write).unwrap().outcome, first);
}

#[test]
fn pages_of_the_previous_pairs_of_a_large_delete_do_not_undo_it() {
    let mut driver = filled();
    driver.put("large", vec![0; MAX_VALUE_BYTES]);
    let revision = driver.state.revision();
    let delete = DeleteRange { keys: KeyRange::prefix(""), previous: true };
    driver.run(Operation::SetHistoryLimit { max_bytes: 0 });
    assert!(matches!(driver.txn(Txn::default().then(get("large")).then(delete)), Outcome::Outline(_)));
    let (_, pinned) = driver.state.take_pinned().unwrap();
    assert_eq!(driver.state.oldest_revision(), revision.next());
    let mut work_bytes = 0;
    let page =
        pinned.range(&Range { revision, limit: 10, ..everything() }, usize::MAX, &mut work_bytes).unwrap();
    assert_eq!((page.pairs.len(), page.count), (10, u64::from(KEYS) + 1));
    assert!(work_bytes < u64::from(KEYS), "{work_bytes}");
}

#[test]
fn history_stays_just_below_its_limit() {
    const MAX_BYTES: u64 = 1 << 20;
    let mut driver = Driver::new();
    driver.run(Operation::SetHistoryLimit { max_bytes: MAX_BYTES });
    for _ in 0..5000 {
        driver.put("k", vec![0; 1000]);
        let history = driver.state.history();
        assert!(
            history.bytes <= MAX_BYTES
                && (history.oldest == Revision::FIRST || history.bytes > MAX_BYTES / 100 * 98)
        );
    }
    driver.restart();
    let history = driver.state.history();
    assert_eq!(history.age_ms, driver.state.revision().0 - history.oldest.0, "one put per millisecond");
}

#[test]
fn newest_revision_is_kept_whole_even_above_the_limit() {
    let mut driver = filled();
    driver.run(Operation::SetHistoryLimit { max_bytes: 0 });
    driver.run(delete_all());
    driver.restart();
    let (changes, revision) = (driver.state.changes().clone(), driver.state.revision());
    driver.put("k", "");
    assert_eq!(driver.events(Revision(0)).len(), 1);
    for skip in [0, 1, 12_345, KEYS] {
        let keys = changes.since(revision, skip as usize).map(|change| change.key().to_vec());
        assert!(keys.eq((skip..KEYS).map(|number| number.to_be_bytes().to_vec())));
    }
}

#[test]
fn largest_change_fits_a_snapshot_and_its_memory_is_retired() {
    let (mut driver, key) = (Driver::new(), Bytes::from(vec![1; MAX_KEY_BYTES]));
    let [.., revision] = [(); 5].map(|()| driver.put(key.clone(), vec![0; MAX_VALUE_BYTES]));
    driver.restart();
    driver.compact(revision);
    assert!(driver.state.take_retired().is_some());
}

#[test]
fn compares_and_ranges_of_a_transaction_share_one_limit() {
    let driver = filled();
    let most = (MAX_EXAMINED / u64::from(KEYS)) as usize;
    let compare =
        Compare { keys: KeyRange::prefix(""), relation: Relation::Equal, target: CompareTarget::Version(1) };
    let txn = Txn { compares: vec![compare; most], ..Txn::default() };
    assert!(driver.state.read(&txn).is_ok());
    let oldest = Range { sort: SortTarget::Create, limit: 1, ..everything() };
    assert!(matches!(driver.state.read(&txn.then(oldest)), Ok(ResponseBody::Outline(_))));
}

#[test]
fn sorting_counts_every_comparison_of_long_values() {
    let mut driver = Driver::new();
    for number in 0..256_u32 {
        driver.put(number.to_be_bytes().to_vec(), [&[0; 4 << 10][..], &(!number).to_be_bytes()].concat());
    }
    let mut work_bytes = 0;
    driver
        .state
        .range_counted(&Range { sort: SortTarget::Value, ..everything() }, usize::MAX, &mut work_bytes)
        .unwrap();
    assert!(work_bytes >= 8 * driver.state.data_bytes(), "{work_bytes}");
}

#[test]
fn operations_that_find_no_key_count_as_work() {
    let mut driver = Driver::new();
    let miss = DeleteRange::new(KeyRange::key("missing"));
    driver.txn(Txn { then: vec![miss.into(); 128], ..Txn::default() });
    assert!(driver.state.work_bytes() >= 128 << 10, "{}", driver.state.work_bytes());
}

#[test]
fn past_read_of_one_key_stops_at_its_next_change() {
    let mut driver = Driver::new();
    let revision = driver.put("k", "old");
    (0..1000).for_each(|_| _ = driver.put("k", "new"));
    let mut work_bytes = 0;
    let page =
        driver.state.range_counted(&Range { revision, ..get("k") }, usize::MAX, &mut work_bytes).unwrap();
    assert_eq!((&page.pairs[0].value[..], page.count), (&b"old"[..], 1));
    assert!(work_bytes < 1 << 10, "{work_bytes}");
}

#[test]
fn past_read_of_few_keys_can_look_through_a_whole_default_history() {
    let mut driver = Driver::new();
    let revision = driver.put("k", "old");
    let before = driver.state.history().bytes;
    (0..1000).for_each(|_| _ = driver.put("x", ""));
    driver.put("k", "new");
    let history_bytes = driver.state.history().bytes - before;
    for keys in [KeyRange::key("k"), KeyRange::prefix("k")] {
        let mut work_bytes = 0;
        let page =
            driver.state.range_counted(&Range { revision, ..Range::new(keys) }, usize::MAX, &mut work_bytes);
        assert_eq!(&page.unwrap().pairs[0].value[..], b"old");
        let examined_in_default_history = work_bytes / 128 * DEFAULT_HISTORY_BYTES / history_bytes;
        assert!(examined_in_default_history <= MAX_EXAMINED, "{examined_in_default_history}");
    }
}

#[test]
fn counts_deletes_and_pinned_pages_do_not_examine_the_whole_range() {
    let mut driver = filled();
    let (pinned, revision) = (driver.state.pin(), driver.state.revision());
    let mut work_bytes = 0;
    driver
        .state
        .range_counted(&Range { count_only: true, ..everything() }, usize::MAX, &mut work_bytes)
        .unwrap();
    let write = driver.next_write(delete_all());
    let before = driver.state.work_bytes();
    assert_eq!(driver.begin(&write), Applied::InProgress);
    work_bytes += driver.state.work_bytes() - before;
    driver.state.resume(u64::MAX).unwrap();
    pinned.range(&Range { revision, limit: 10, ..everything() }, usize::MAX, &mut work_bytes).unwrap();
    assert!(work_bytes < u64::from(KEYS), "{work_bytes}");
}

#[test]
fn limited_read_stops_once_its_result_is_too_large() {
    let mut driver = filled();
    driver.put("large", vec![0; MAX_VALUE_BYTES]);
    let mut work_bytes = 0;
    let body = driver.state.read_counted(&Txn::default().then(get("large")), 1024, &mut work_bytes);
    assert!(matches!(body, Ok(ResponseBody::Outline(_))));
    let page = driver.state.range_counted(&everything(), 1024, &mut work_bytes);
    assert_eq!(page, Err(StoreError::ResultTooLarge));
    assert!(work_bytes < 8 << 10, "{work_bytes}");
}
