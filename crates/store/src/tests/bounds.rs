//! Tests that work, results and the history stay within their limits.

use std::assert_matches;

use bytes::Bytes;
use kvstore_core::types::{ClusterTime, LeaseId, Revision};
use kvstore_protocol::client::{
    Command, Compare, CompareTarget, DeleteRange, KeyRange, MAX_SCAN_BYTES, MAX_SCAN_PAIRS,
    OpResult, Operation, Outcome, Put, Range, RangeResult, Relation, ResponseBody, SortTarget,
    StoreError, Txn, TxnResult,
};
use kvstore_wire::{MAX_KEY_BYTES, MAX_RESPONSE_BYTES, MAX_VALUE_BYTES, USUAL_REQUEST_BYTES};

use super::driver::{Driver, everything, get};
use crate::{Applied, DEFAULT_HISTORY_AGE_MS, MAX_EXAMINED, Span};

const KEYS: u32 = 20_000;

/// Returns a driver with [`KEYS`] keys, whose values are in the reverse order of the keys.
fn filled() -> Driver {
    let mut driver = Driver::new();
    for first in (0..KEYS).step_by(100) {
        let put = |number: u32| Put::new(number.to_be_bytes(), (!number).to_be_bytes().to_vec());
        driver.txn((first..first + 100).map(put).fold(Txn::default(), Txn::then));
    }
    driver
}

fn delete_all() -> Operation {
    Operation::Txn(Txn::default().then(DeleteRange::new(KeyRange::prefix(""))))
}

#[test]
fn large_delete_is_spread_over_calls_and_invisible_until_complete() {
    let mut driver = filled();
    let mut other = filled();
    let digest = driver.state.digest();
    let before = driver.state.revision();
    let index = driver.state.index();
    let write = driver.next_write(delete_all());
    assert_eq!(driver.begin(&write), Applied::InProgress);
    let mut calls = 0;
    let applied = loop {
        assert!(
            driver.state.is_busy()
                && driver.state.recorded(super::ANYONE, &write, &mut 0).is_none()
        );
        assert_eq!(
            (driver.state.digest(), driver.state.index(), driver.events(before.next())),
            (digest, index, vec![])
        );
        calls += 1;
        if let Some(applied) = driver.state.resume(1 << 20) {
            break applied;
        }
    };
    assert!(calls >= 10, "{calls} calls");
    let results = vec![OpResult::Delete { deleted: KEYS.into(), previous: Vec::new() }];
    let outcome = Outcome::Txn(TxnResult { succeeded: true, results });
    assert_eq!(applied, Applied::Written { revision: before.next(), outcome, cached: false });
    assert_eq!((driver.state.key_count(), driver.events(before.next()).len()), (0, KEYS as usize));
    other.apply(&write);
    assert_eq!(driver.state.digest(), other.state.digest(), "the number of calls must not matter");
}

#[test]
fn retry_of_a_large_delete_deletes_nothing() {
    let mut driver = filled();
    let write = driver.next_write(delete_all());
    driver.apply(&write);
    ["a", "b", "c", "d"]
        .into_iter()
        .for_each(|key| _ = driver.put(key, vec![0; USUAL_REQUEST_BYTES]));
    assert_matches!(driver.begin(&write), Applied::Written { cached: true, .. });
    assert_eq!((driver.state.is_busy(), driver.state.key_count()), (false, 4));
}

#[test]
fn pages_of_deleted_keys_are_complete_in_any_order() {
    let mut driver = filled();
    let before = driver.state.clone();
    let revision = driver.state.revision();
    let middle =
        KeyRange::between(5000_u32.to_be_bytes().to_vec(), 15_000_u32.to_be_bytes().to_vec());
    driver.txn(Txn::default().then(DeleteRange::new(middle)));
    let orders = [(SortTarget::Key, false), (SortTarget::Key, true), (SortTarget::Value, false)];
    for ((sort, descending), limit) in orders.into_iter().flat_map(|order| [(order, 0), (order, 3)])
    {
        let range = Range { revision, sort, descending, limit, ..everything() };
        let page = driver.state.range(&range).unwrap();
        let is_reversed = descending || sort == SortTarget::Value;
        let numbers = 0..if limit == 0 { MAX_SCAN_PAIRS } else { 3 };
        let expected =
            numbers.map(|at| if is_reversed { KEYS - 1 - at } else { at }.to_be_bytes().to_vec());
        assert!(page.pairs.iter().map(|pair| pair.key.to_vec()).eq(expected));
        assert_eq!((page.more, page.count), (true, KEYS.into()));
        assert_eq!(before.range(&range), Ok(page));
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
        driver.put(key, vec![0; USUAL_REQUEST_BYTES]);
    }
    assert_matches!(
        driver.state.read(&Txn::default().then(get("a")).then(get("b"))),
        Ok(ResponseBody::Txn(_))
    );
    let txn = Txn::default().then(everything());
    let mut outline =
        TxnResult { succeeded: true, results: vec![OpResult::Range(RangeResult::default())] };
    assert_eq!(driver.state.read(&txn), Ok(ResponseBody::Outline(outline.clone())));
    outline.results.push(OpResult::Put { previous: None });
    assert_eq!(driver.txn(txn.then(Put::new("d", ""))), Outcome::Outline(outline));
    assert_eq!(driver.state.key_count(), 4);
}

#[test]
fn compares_that_examine_too_many_keys_fail_without_writing() {
    let mut driver = filled();
    let compare = Compare {
        keys: KeyRange::prefix(""),
        relation: Relation::Equal,
        target: CompareTarget::Version(1),
    };
    let compares = vec![compare; (MAX_EXAMINED / u64::from(KEYS)) as usize + 1];
    let txn = Txn { compares, ..Txn::default() }.then(Put::new("k", ""));
    assert_eq!(driver.txn(txn), Outcome::Failed(StoreError::TooExpensive));
    assert_eq!(driver.state.get(b"k"), None);
}

#[test]
fn retry_of_a_transaction_with_thousands_of_operations_gets_its_results() {
    let mut driver = Driver::new();
    let nested =
        Txn { then: vec![DeleteRange::new(KeyRange::key("k")).into(); 60], ..Txn::default() };
    let write =
        driver.next_write(Operation::Txn(Txn { then: vec![nested.into(); 60], ..Txn::default() }));
    let Applied::Written { outcome: first @ Outcome::Txn(_), .. } = driver.apply(&write) else {
        panic!()
    };
    driver.restart();
    assert_eq!(driver.state.sessions.kept_bytes(), 64 + 1 + 60 + 60 * 60);
    assert_eq!(driver.state.recorded(super::ANYONE, &write, &mut 0).unwrap().outcome, first);
}

#[test]
fn pages_of_the_previous_pairs_of_a_large_delete_do_not_undo_it() {
    let mut driver = filled();
    driver.put("large", vec![0; USUAL_REQUEST_BYTES]);
    let revision = driver.state.revision();
    let delete = DeleteRange { keys: KeyRange::prefix(""), previous: true };
    driver.run(Operation::SetHistoryLimit { max_bytes: 0 });
    assert_matches!(
        driver.txn(Txn::default().then(get("large")).then(delete)),
        Outcome::Outline(_)
    );
    assert_eq!(driver.state.take_revision_of_results(), Some(revision));
    assert_eq!(driver.state.oldest_revision(), revision.next());
    let mut work_bytes = 0;
    let page = driver
        .state
        .retained_range(&Range { revision, limit: 10, ..everything() }, usize::MAX, &mut work_bytes)
        .unwrap();
    assert_eq!((page.pairs.len(), page.count), (10, u64::from(KEYS) + 1));
    assert!(work_bytes < 2 * u64::from(KEYS), "{work_bytes}");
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
    assert_eq!(
        history.age_ms,
        driver.state.revision().0 - history.oldest.0,
        "one put per millisecond"
    );
}

#[test]
fn small_newest_revision_is_kept_whole_even_above_the_limit() {
    let mut driver = filled();
    driver.run(Operation::SetHistoryLimit { max_bytes: 0 });
    driver.run(delete_all());
    driver.restart();
    let changes = driver.state.changes().clone();
    let revision = driver.state.revision();
    driver.put("k", "");
    assert_eq!(driver.events(Revision(0)).len(), 1);
    for skip in [0, 1, 12_345, KEYS] {
        let keys = changes.since(revision, skip as usize).map(|change| change.key().to_vec());
        assert!(keys.eq((skip..KEYS).map(|number| number.to_be_bytes().to_vec())));
    }
}

#[test]
fn candidates_of_a_narrow_range_skip_the_other_chunks_of_each_large_delete() {
    let mut driver = filled();
    let key = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
    let delete = |first, end| DeleteRange::new(KeyRange::between(key(first), key(end)));
    driver.txn(Txn::default().then(delete(100, KEYS)).then(delete(0, 100)));
    let deleted = driver.state.revision();
    for first in (0..KEYS - 3).step_by(97) {
        let keys = Span::of(&KeyRange::between(key(first), key(first + 3)));
        let candidates = Vec::from_iter(driver.state.changes().candidates(&keys, deleted, 0));
        assert_eq!(candidates.iter().filter(|it| keys.contains(it.change.key())).count(), 3);
        // The first chunk, the last chunk, and at most two that have the keys.
        let searched = candidates.iter().filter(|candidate| candidate.examined > 1).count();
        assert!(searched <= 4, "{searched} chunks searched for key {first}");
    }
}

#[test]
fn candidates_include_every_change_to_their_keys_with_its_position() {
    let mut driver = filled();
    let key = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
    (0..300).for_each(|number| _ = driver.put(key(number % 100), ""));
    driver.run(delete_all());
    let deleted = driver.state.revision();
    driver.put(key(7), "");
    let history = driver.state.changes();
    let mut all = Vec::<(Revision, usize, &[u8])>::new();
    for change in history.since(Revision::FIRST, 0) {
        let earlier = all.last().filter(|(revision, ..)| *revision == change.revision());
        all.push((change.revision(), earlier.map_or(0, |(_, nth, _)| nth + 1), change.key()));
    }
    for (first, end) in [(7, 8), (0, 50), (9_000, 9_300), (0, KEYS), (KEYS, KEYS + 1)] {
        let keys = Span::of(&KeyRange::between(key(first), key(end)));
        for start in [(Revision::FIRST, 0), (Revision(deleted.0 - 150), 0), (deleted, 9_100)] {
            let candidates = Vec::from_iter(history.candidates(&keys, start.0, start.1));
            let found = candidates.iter().map(|it| (it.change.revision(), it.nth, it.change.key()));
            let later = all.iter().copied().filter(|(revision, nth, _)| (*revision, *nth) >= start);
            let is_wanted = |(.., key): &(Revision, usize, &[u8])| keys.contains(key);
            assert!(found.filter(is_wanted).eq(later.filter(is_wanted)), "{first} from {start:?}");
            let examined: usize = candidates.iter().map(|candidate| candidate.examined).sum();
            assert!(end - first > 1 || examined < all.len() / 10, "{examined} keys examined");
        }
    }
}

#[test]
fn largest_change_fits_a_snapshot() {
    let mut driver = Driver::new();
    let key = Bytes::from(vec![1; MAX_KEY_BYTES]);
    let revision = [(); 2].map(|()| driver.put(key.clone(), vec![0; MAX_VALUE_BYTES]))[1];
    driver.compact(revision);
    driver.restart();
}

#[test]
fn value_has_one_copy_in_the_store_the_history_responses_and_snapshots() {
    let mut driver = Driver::new();
    let put = |byte| {
        (0..3).map(|key| Put::new(vec![key], vec![byte; 10_000])).fold(Txn::default(), Txn::then)
    };
    driver.txn(put(1));
    let revision = driver.state.revision();
    driver.txn(put(2));
    assert!(driver.state.stored_bytes() < 62_000 && driver.state.snapshot_bytes() < 72_000);
    for _ in 0..2 {
        let [old, new] = [revision, revision.next()]
            .map(|revision| driver.state.range(&Range { revision, ..everything() }).unwrap().pairs);
        let events = driver.events(revision);
        for key in 0..3 {
            let created = &events[key];
            let updated = &events[key + 3];
            let copies = [&created.pair, updated.previous.as_ref().unwrap(), &updated.pair];
            assert_eq!(
                copies.map(|pair| pair.value.as_ptr()),
                [&old, &old, &new].map(|pairs| pairs[key].value.as_ptr())
            );
        }
        driver.restart();
    }
}

#[test]
fn put_that_keeps_the_value_does_not_copy_it() {
    let mut driver = Driver::new();
    driver.put("k", vec![0; 1000]);
    let before = driver.state.get(b"k").unwrap();
    driver.txn(Txn::default().then(Put { value: None, ..Put::new("k", "") }));
    assert_eq!(driver.state.get(b"k").unwrap().as_ptr(), before.as_ptr());
    driver.restart();
}

#[test]
fn page_of_the_past_ends_early_instead_of_skipping_very_many_newer_keys() {
    let mut driver = Driver::new();
    let revision = ["a", "c"].map(|key| driver.put(key, ""))[1];
    for first in (0..70_000).step_by(1000) {
        driver.txn(
            (first..first + 1000)
                .map(|key| Put::new(format!("b{key:05}"), ""))
                .fold(Txn::default(), Txn::then),
        );
    }
    for (start, key, more) in [("a", "a", true), ("a\0", "c", false)] {
        let page = driver
            .state
            .range(&Range { revision, ..Range::new(KeyRange::between(start, "z")) })
            .unwrap();
        assert_eq!(
            (page.pairs.len(), &page.pairs[0].key[..], page.more),
            (1, key.as_bytes(), more)
        );
    }
}

#[test]
fn delete_or_revoke_moves_its_pairs_to_the_history_and_compacting_to_it_drops_them() {
    let id = LeaseId(7);
    for operation in [delete_all(), Operation::revoke_lease(id)] {
        let mut driver = Driver::new();
        driver.run(Operation::grant_lease(id, 60_000));
        for first in (0..10_000_u32).step_by(100) {
            let lease = |number| Some(if number % 10 == 0 { LeaseId::NONE } else { id });
            let put = |number: u32| Put {
                lease: lease(number),
                ..Put::new(number.to_be_bytes(), vec![0; 1000])
            };
            driver.txn((first..first + 100).map(put).fold(Txn::default(), Txn::then));
        }
        let before = driver.state.stored_bytes();
        driver.run(operation);
        assert!(
            driver.state.key_count() <= 1000 && driver.state.leases().keys(id).next().is_none()
        );
        assert!(driver.state.stored_bytes() <= before + 40, "one revision counts as 40 bytes");

        let revision = driver.state.revision();
        driver.compact(revision);
        driver.restart();
        let history = driver.state.changes();
        assert_eq!(
            (history.oldest(), history.watchable(), history.bytes()),
            (revision, revision.next(), 0)
        );
        assert!(driver.state.range(&Range { revision, ..everything() }).is_ok());
    }
}

#[test]
fn reallocation_moves_every_value_that_only_the_store_has() {
    let mut driver = Driver::new();
    (0..2000_u32).for_each(|key| _ = driver.put(key.to_be_bytes().to_vec(), vec![7; 100]));
    let revision = driver.put("short", "");
    let addresses = |driver: &Driver| -> Vec<_> {
        (0..2000_u32).map(|key| driver.state.get(&key.to_be_bytes()).unwrap().as_ptr()).collect()
    };
    for moves in [false, true] {
        let before = addresses(&driver);
        let digest = driver.state.digest();
        let mut next = Some(Vec::new());
        while let Some(key) = next {
            next = driver.state.reallocate(&key);
        }
        assert!(
            before
                .iter()
                .zip(addresses(&driver))
                .all(|(before, after)| (*before != after) == moves)
        );
        assert_eq!(driver.state.digest(), digest);
        driver.state = driver.state.into_restored(
            &super::configuration(1, 6),
            Revision(revision.0 + 1 + u64::from(moves)),
        );
    }
}

#[test]
fn revision_can_be_read_for_ten_minutes_after_the_next_one() {
    let mut driver = Driver::new();
    let [.., third] = [(); 3].map(|()| driver.put("k", ""));
    let replaced_at = driver.state.cluster_time().0;
    for (age_ms, oldest) in [(0, Revision::FIRST), (DEFAULT_HISTORY_AGE_MS / 64 + 1, third)] {
        let index = driver.state.index().next();
        let timestamp = replaced_at + DEFAULT_HISTORY_AGE_MS + age_ms;
        driver.state.apply(index, ClusterTime(timestamp), Command::ExpireSessions);
        assert_eq!(driver.state.oldest_revision(), oldest);
    }
}

#[test]
fn history_without_an_age_limit_keeps_old_revisions() {
    let mut driver = Driver::new();
    driver.run(Operation::SetHistoryAge { max_age_ms: u64::MAX });
    (0..3).for_each(|_| _ = driver.put("k", ""));
    let later = ClusterTime(1_000_000 * DEFAULT_HISTORY_AGE_MS);
    driver.state.apply(driver.state.index().next(), later, Command::ExpireSessions);
    assert_eq!(driver.state.oldest_revision(), Revision::FIRST);
}

#[test]
fn compares_and_ranges_of_a_transaction_share_one_limit() {
    let driver = filled();
    let most = (MAX_EXAMINED / u64::from(KEYS)) as usize;
    let compare = Compare {
        keys: KeyRange::prefix(""),
        relation: Relation::Equal,
        target: CompareTarget::Version(1),
    };
    let txn = Txn { compares: vec![compare; most], ..Txn::default() };
    assert!(driver.state.read(&txn).is_ok());
    let oldest = Range { sort: SortTarget::Create, limit: 1, ..everything() };
    assert_matches!(driver.state.read(&txn.then(oldest)), Ok(ResponseBody::Outline(_)));
}

#[test]
fn sorting_counts_every_comparison_of_long_values() {
    let mut driver = Driver::new();
    for number in 0..256_u32 {
        driver.put(
            number.to_be_bytes().to_vec(),
            [&[0; 4 << 10][..], &(!number).to_be_bytes()].concat(),
        );
    }
    let mut work_bytes = 0;
    driver
        .state
        .range_counted(
            &Range { sort: SortTarget::Value, ..everything() },
            usize::MAX,
            &mut work_bytes,
        )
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
    let page = driver
        .state
        .range_counted(&Range { revision, ..get("k") }, usize::MAX, &mut work_bytes)
        .unwrap();
    assert_eq!((&page.pairs[0].value[..], page.count), (&b"old"[..], 1));
    assert!(work_bytes < 4 << 10, "{work_bytes}");
}

#[test]
fn page_of_the_past_equals_the_page_of_that_time_and_costs_little_more() {
    let mut driver = filled();
    let before = driver.state.clone();
    let revision = driver.state.revision();
    for round in 0..200_u32 {
        let key = |nth: u32| ((round * 100 + nth) * 7919 % (KEYS * 5 / 4)).to_be_bytes().to_vec();
        let txn = (0..80).map(|nth| Put::new(key(nth), "new")).fold(Txn::default(), Txn::then);
        let txn =
            (80..100).map(|nth| DeleteRange::new(KeyRange::key(key(nth)))).fold(txn, Txn::then);
        assert_matches!(driver.txn(txn), Outcome::Txn(_));
        (0..5).for_each(|_| _ = driver.put(5001_u32.to_be_bytes().to_vec(), "hot"));
    }
    for (start, descending) in [(0, false), (5000, false), (5000, true), (KEYS - 100, false)] {
        let keys = KeyRange::between(start.to_be_bytes().to_vec(), vec![1]);
        let range = Range { revision, limit: 500, descending, ..Range::new(keys) };
        let mut then = 0;
        let mut now = 0;
        let expected = before.range_counted(&range, usize::MAX, &mut then);
        assert_eq!(driver.state.range_counted(&range, usize::MAX, &mut now), expected);
        // A page at the end of the range also skips the later keys that have been created there.
        assert!(now < 2 * then || descending || start > 5000, "{now} and {then}");
    }
}

#[test]
fn read_of_the_past_that_begins_within_a_chunk_skips_its_earlier_changes() {
    let mut driver = Driver::new();
    let mut pages = Vec::new();
    let ranges = [false, true].map(|descending| Range { descending, ..everything() });
    for round in 0..40_u8 {
        driver.put("hot", vec![round]);
        driver.put(vec![round * 5], "queued");
        if let Some(oldest) = round.checked_sub(3) {
            driver.txn(Txn::default().then(DeleteRange::new(KeyRange::key(vec![oldest * 5]))));
        }
        for range in &ranges {
            let page = driver.state.range_counted(range, usize::MAX, &mut 0).unwrap();
            pages.push((Range { revision: driver.state.revision(), ..range.clone() }, page));
        }
    }
    for (range, page) in pages {
        assert_eq!(driver.state.range_counted(&range, usize::MAX, &mut 0), Ok(page));
    }
}

#[test]
fn counts_do_not_examine_the_whole_range() {
    let driver = filled();
    let mut work_bytes = 0;
    driver
        .state
        .range_counted(&Range { count_only: true, ..everything() }, usize::MAX, &mut work_bytes)
        .unwrap();
    assert!(work_bytes < u64::from(KEYS), "{work_bytes}");
}

#[test]
fn limited_read_stops_once_its_result_is_too_large() {
    let mut driver = filled();
    driver.put("large", vec![0; USUAL_REQUEST_BYTES]);
    let mut work_bytes = 0;
    let body = driver.state.read_counted(
        super::ANYONE,
        &Txn::default().then(get("large")),
        1024,
        &mut work_bytes,
    );
    assert_matches!(body, Ok(ResponseBody::Outline(_)));
    let page = driver.state.range_counted(&everything(), 1024, &mut work_bytes);
    assert_eq!(page, Err(StoreError::ResultTooLarge));
    assert!(work_bytes < 8 << 10, "{work_bytes}");

    driver.put("half", vec![0; 600]);
    let twice = Txn::default().then(get("half")).then(get("half"));
    assert_matches!(
        driver.state.read_counted(super::ANYONE, &twice, 1024, &mut 0),
        Ok(ResponseBody::Outline(_))
    );
}

#[test]
fn range_of_the_empty_key_is_rejected() {
    assert_eq!(Driver::new().state.range(&get("")), Err(StoreError::EmptyKey));
}

#[test]
fn limits_of_the_history_are_set_independently_and_are_in_its_digest() {
    let mut driver = Driver::new();
    let digest = driver.state.changes().digest();
    driver.run(Operation::SetHistoryLimit { max_bytes: 9_000 });
    driver.run(Operation::SetHistoryAge { max_age_ms: 100 });
    assert_eq!((driver.state.history().max_bytes, driver.state.history().max_age_ms), (9_000, 100));
    assert_ne!(driver.state.changes().digest(), digest);
}

#[test]
fn history_counts_the_overhead_of_a_revision_once() {
    let mut apart = Driver::new();
    let mut together = Driver::new();
    let keys = ["a", "b", "c"];
    keys.into_iter().for_each(|key| _ = apart.put(key, ""));
    together.txn(keys.map(|key| Put::new(key, "")).into_iter().fold(Txn::default(), Txn::then));
    assert_eq!(apart.state.changes().bytes(), together.state.changes().bytes() + 2 * 40);
}

#[test]
fn compacted_changes_are_retained_until_they_are_released() {
    let mut driver = Driver::new();
    ["a", "b", "c", "d", "e"].into_iter().for_each(|key| _ = driver.put(key, ""));
    let change_bytes = driver.state.changes().bytes() / 5;
    driver.compact(Revision(5));
    for (released, first, count) in [(2, 2, 3), (3, 3, 2), (6, 5, 0)] {
        driver.state.release_history(Revision(released));
        let history = driver.state.changes();
        assert!(history.retains(Revision(first)) && !history.retains(Revision(first - 1)));
        assert_eq!(history.retained_bytes(), count * change_bytes);
    }
}

#[test]
fn changes_of_an_unfinished_revision_are_never_released() {
    let mut driver = filled();
    let write = driver.next_write(delete_all());
    let next = driver.state.revision().next();
    assert_eq!(driver.begin(&write), Applied::InProgress);
    driver.state.keyspace.history.take_before((next, 0));
    driver.state.resume(u64::MAX);
    assert_eq!(driver.events(next).len(), KEYS as usize);
}

#[test]
fn released_chunks_are_dropped() {
    let mut driver = filled();
    assert!(driver.state.changes().chunks_after(Revision(0)) > 2);
    driver.compact(driver.state.revision());
    driver.state.release_history(driver.state.revision());
    assert!(driver.state.changes().chunks_after(Revision(0)) <= 2);
}

#[test]
fn result_that_exceeds_a_response_only_by_its_overhead_is_an_outline() {
    let mut driver = Driver::new();
    ["a", "b", "c"].into_iter().for_each(|key| _ = driver.put(key, vec![0; 1_000_000]));
    let pair_bytes = driver.state.range(&get("a")).unwrap().pairs[0].payload_bytes();
    let missing = MAX_RESPONSE_BYTES - RangeResult::default().payload_bytes() - 3 * pair_bytes;
    driver.put("c", vec![0; 1_000_000 + missing]);
    assert_matches!(driver.txn(Txn::default().then(everything())), Outcome::Outline(_));
}

#[test]
fn retry_gets_an_outline_once_its_large_revision_is_dropped() {
    let mut driver = Driver::new();
    ["a", "b"].into_iter().for_each(|key| _ = driver.put(key, vec![0; 1_200_000]));
    let delete = DeleteRange::new(KeyRange::prefix("")).with_previous(true);
    let write = driver.next_write(Operation::Txn(Txn::default().then(delete)));
    assert_matches!(driver.apply(&write), Applied::Written { outcome: Outcome::Txn(_), .. });
    driver.run(Operation::SetHistoryLimit { max_bytes: 1 });
    driver.state.release_history(driver.state.revision().next());
    assert_matches!(driver.apply(&write), Applied::Written { outcome: Outcome::Outline(_), .. });
}
