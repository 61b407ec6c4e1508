//! Tests the pages of usage and of leased keys: their sums, their ages and their limited work.

use kvstore_protocol::client::{
    DeleteRange, KeyRange, KeyValue, Put, RequestBody, SpaceUsage, UsageCursor,
};
use kvstore_wire::MAX_RESPONSE_BYTES;
use kvstore_wire::layout::to_bytes;

use super::driver::Driver;
use super::*;

/// The most work of a page in these tests: its limit, one more item, and the search of the history.
const MAX_WORK_BYTES: u64 = (2 << 20) + (64 << 10);
const LEASE: LeaseId = LeaseId(7);

/// Reads all pages of `prefix`, and checks the limits of each. Returns the usage of each segment,
/// and the number of pages.
fn usage(state: &StateMachine, prefix: &'static str) -> (Vec<(Bytes, SpaceUsage)>, usize) {
    let mut segments: Vec<(Bytes, SpaceUsage)> = Vec::new();
    let mut next = Some(UsageCursor::default());
    let mut pages = 0;
    while let Some(from) = next {
        let mut work_bytes = 0;
        let page = state.usage(super::ANYONE, prefix.as_bytes(), &from, &mut work_bytes);
        let estimate = state.estimate_read(&RequestBody::Usage { prefix: prefix.into(), from });
        assert!(work_bytes <= MAX_WORK_BYTES && work_bytes <= estimate + (8 << 10), "{work_bytes}");
        assert!(to_bytes(&page).len() <= page.payload_bytes().min(MAX_RESPONSE_BYTES));
        for item in page.segments {
            match segments.last_mut() {
                Some((last, usage)) if *last == item.segment => *usage += item.usage,
                _ => segments.push((item.segment, item.usage)),
            }
        }
        (next, pages) = (page.next, pages + 1);
    }
    (segments, pages)
}

/// Asserts that the segments of the whole store add up to what the quota and the history count.
fn assert_adds_up(state: &StateMachine) {
    let mut total = SpaceUsage::default();
    usage(state, "").0.into_iter().for_each(|(_, usage)| total += usage);
    let lease_bytes = state.usage(super::ANYONE, b"", &UsageCursor::default(), &mut 0).lease_bytes;
    assert_eq!(total.live_bytes + lease_bytes, state.live_bytes());
    assert_eq!(total.history_bytes, state.changes().bytes());
    assert_eq!(total.keys, state.key_count() as u64);
}

fn counts(state: &StateMachine, prefix: &'static str) -> Vec<(String, u64, u64)> {
    let count = |(segment, usage): (Bytes, SpaceUsage)| {
        (segment.escape_ascii().to_string(), usage.keys, usage.changes)
    };
    usage(state, prefix).0.into_iter().map(count).collect()
}

#[test]
fn usage_is_grouped_by_the_next_segment_and_includes_deleted_keys() {
    let mut driver = Driver::new();
    driver.run(Operation::grant_lease(LEASE, 60_000));
    for key in ["a/", "a/b", "a/b/1", "a/b/2", "a/b/2", "a/c/1", "a0", "a"] {
        driver.put(key, vec![1; 100]);
    }
    driver.txn(Txn::default().then(Put::new("z", "").with_lease(LEASE)));
    driver.delete("a/c/1");
    let expected = [("", 1, 1), ("b", 1, 1), ("b/", 2, 3), ("c/", 0, 2)];
    assert_eq!(counts(&driver.state, "a/"), expected.map(|(s, k, c)| (s.to_owned(), k, c)));
    assert_eq!(counts(&driver.state, "b"), []);
    assert_adds_up(&driver.state);
}

#[test]
fn usage_groups_keys_without_a_slash_under_the_prefixes_that_top_shows() {
    use kvstore_protocol::client::prefix::prefix_of;
    let mut driver = Driver::new();
    let pairs = [
        ["\x01a", "\x01b"],
        ["com.a", "com.b"],
        ["job-17", "job-18"],
        ["key1", "key2"],
        ["my-app/a", "my-app/b"],
        ["session:ab12", "session:cd34"],
        ["user_1", "user_2"],
    ];
    for key in pairs.as_flattened() {
        driver.put(*key, "");
    }
    let expected =
        pairs.map(|[key, _]| (prefix_of(key.as_bytes()).escape_ascii().to_string(), 2, 2));
    assert_eq!(counts(&driver.state, ""), expected);
}

#[test]
fn usage_adds_up_across_pages_chunks_compactions_and_restarts() {
    let mut driver = Driver::new();
    for round in 0..6 {
        let put = |n: usize| Put::new(format!("{}/{n}", n % 7), vec![1; (n + round) % 100]);
        driver.txn((0..3_000).map(put).fold(Txn::default(), Txn::then));
    }
    let middle = driver.put("single", "");
    driver.txn(Txn::default().then(DeleteRange::new(KeyRange::prefix("3/"))));
    assert!(usage(&driver.state, "").1 > 2);
    assert_adds_up(&driver.state);
    for revision in [Revision(4), middle] {
        driver.compact(revision);
        assert_adds_up(&driver.state);
        driver.restart();
        assert_adds_up(&driver.state);
    }
}

#[test]
fn changes_of_one_key_are_split_into_limited_pages() {
    let mut driver = Driver::new();
    let key = Bytes::from(vec![b'k'; MAX_KEY_BYTES]);
    for _ in 0..1_200 {
        driver.put(key.clone(), "");
    }
    let (segments, pages) = usage(&driver.state, "");
    assert_eq!((segments.len(), segments[0].1.changes, pages), (1, 1_200, 3));
    assert_adds_up(&driver.state);
}

#[test]
fn pages_of_many_keys_are_limited_even_if_they_list_none() {
    let mut builder = StateBuilder::new(Revision::FIRST);
    builder.add_lease(LEASE, 60_000).unwrap();
    for n in 0..50_000 {
        // Each key of letters is a segment of its own.
        let key = Bytes::from_iter(format!("{n:05}").bytes().map(|digit| digit - b'0' + b'a'));
        let pair = KeyValue::new(key, Bytes::new())
            .with_create_revision(Revision::FIRST)
            .with_mod_revision(Revision::FIRST)
            .with_version(1)
            .with_lease(if n < 40_000 { LeaseId::NONE } else { LEASE });
        builder.add_pair(&pair).unwrap();
    }
    let state = builder.finish();
    let (segments, pages) = usage(&state, "");
    assert_eq!((segments.len(), pages), (50_000, 7));

    let mut sizes = Vec::new();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let mut work_bytes = 0;
        let page = state.leased_keys(b"", &from, ClusterTime::ZERO, &mut work_bytes);
        assert!(work_bytes <= MAX_WORK_BYTES && page.payload_bytes() <= MAX_RESPONSE_BYTES);
        sizes.push(page.keys.len());
        next = page.next;
    }
    assert_eq!((&sizes[..2], sizes.iter().sum()), (&[0, 0][..], 10_000));
}

#[test]
fn age_of_a_leased_key_is_only_a_lower_limit_once_its_creation_is_compacted() {
    let mut driver = Driver::new();
    let age = |driver: &Driver| {
        let page = driver.state.leased_keys(b"lock", b"", ClusterTime(1_000), &mut 0);
        let [key] = &page.keys[..] else { panic!("{page:?}") };
        (key.age_ms, key.is_age_exact)
    };
    // The cluster time of each entry is its index.
    driver.run(Operation::grant_lease(LEASE, 60_000));
    for key in ["lock", "lock", "other"] {
        driver.txn(Txn::default().then(Put::new(key, "").with_lease(LEASE)));
    }
    assert_eq!(age(&driver), (998, true));
    driver.compact(driver.state.revision());
    driver.restart();
    assert_eq!(age(&driver), (996, false));
}
