//! Tests the reader with files that etcd rarely or never writes. The gateway's tests use real etcd.

use std::io::Cursor;

use kvstore_core::types::{LeaseId, fnv1a};
use kvstore_protocol::client::{DEFAULT_MAX_LEASES, KeyValue, MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS};
use kvstore_wire::MAX_VALUE_BYTES;
use prost::Message;

use super::bolt::{BoltWriter, Bucket};
use super::*;
use crate::{StateBuilder, StateMachine};

type Entry = (Vec<u8>, Vec<u8>);

const PAGE: usize = 4096;
const REVISION: Revision = Revision(1 << 50);

fn put(revision: u64, key: &[u8], value: &[u8], lease: i64) -> Entry {
    let key = Bytes::copy_from_slice(key);
    let value = Bytes::copy_from_slice(value);
    let record = KeyValueRecord {
        key,
        create_revision: 2,
        mod_revision: revision,
        version: 1,
        value,
        lease,
    };
    (revision_key(Revision(revision), 0), record.encode_to_vec())
}

fn delete(revision: u64, key: &'static str) -> Entry {
    let record = KeyValueRecord { key: key.into(), ..KeyValueRecord::default() };
    ([revision_key(Revision(revision), 0), b"t".to_vec()].concat(), record.encode_to_vec())
}

fn lease(id: i64, ttl_seconds: i64) -> Entry {
    (id.to_be_bytes().to_vec(), LeaseRecord { id, ttl_seconds, key_hash: 0 }.encode_to_vec())
}

fn database_of(buckets: impl IntoIterator<Item = (&'static [u8], Vec<Entry>)>) -> Vec<u8> {
    let mut writer =
        BoltWriter::new(buckets.into_iter().map(|(name, entries)| (name, Bucket::of(entries))));
    std::iter::from_fn(|| writer.next_page()).collect::<Vec<_>>().concat()
}

/// Returns a database without a checksum. The leaves of its `key` bucket start at page 3.
fn database(keys: Vec<Entry>, leases: Vec<Entry>, meta: Vec<Entry>) -> Vec<u8> {
    database_of([(KEY_BUCKET, keys), (LEASE_BUCKET, leases), (META_BUCKET, meta)])
}

fn read(file: &[u8]) -> Result<EtcdSnapshot, String> {
    EtcdSnapshot::read(Cursor::new(file)).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_rejected(file: &[u8], message: &str) {
    let error = read(file).unwrap_err();
    assert!(error.contains(message), "{error}");
}

fn patched(file: &[u8], offset: usize, bytes: &[u8]) -> Vec<u8> {
    let mut file = file.to_vec();
    file[offset..][..bytes.len()].copy_from_slice(bytes);
    file
}

/// Changes a field of the meta page at `page`, and corrects its checksum.
fn with_meta(file: &[u8], page: usize, offset: usize, bytes: &[u8]) -> Vec<u8> {
    let file = patched(file, page + offset, bytes);
    patched(&file, page + 72, &fnv1a(&file[page + 16..page + 72]).to_le_bytes())
}

/// Returns a state whose `key` bucket has two levels of branches if there are more than 102 keys.
fn state(keys: u64) -> StateMachine {
    state_at(REVISION, keys)
}

fn state_at(revision: Revision, keys: u64) -> StateMachine {
    let mut builder = StateBuilder::new(revision);
    for id in [-1, 1, i64::MAX] {
        builder.add_lease(LeaseId(id), 3000).unwrap();
    }
    for number in 0..keys {
        let pair = KeyValue {
            key: number.to_be_bytes().to_vec().into(),
            value: vec![number as u8; 3000 + 20 * number as usize].into(),
            create_revision: Revision(2),
            mod_revision: Revision(2 + number % 7),
            version: number + 1,
            lease: LeaseId(number.cast_signed() % 3 - 1),
        };
        builder.add_pair(&pair).unwrap();
    }
    builder.finish()
}

fn write(state: StateMachine) -> Vec<u8> {
    let mut writer = EtcdSnapshotWriter::new(state);
    let file = std::iter::from_fn(|| writer.next_slice(10_000)).collect::<Vec<_>>().concat();
    assert_eq!(file.len() as u64, writer.total_bytes());
    file
}

#[test]
fn written_state_is_read_back_at_the_next_revision() {
    for keys in [0, 1, 2, 102, 103, 300] {
        let read = read(&write(state(keys))).unwrap();
        assert_eq!(
            (read.state.digest(), read.warnings()),
            (state_at(REVISION.next(), keys).digest(), Vec::new())
        );
    }
}

#[test]
fn snapshot_names_its_cluster_unless_etcd_wrote_it() {
    let cluster = kvstore_core::types::ClusterId(7 << 100 | 9);
    assert_eq!(
        read(&write(state(1).into_restored(&crate::tests::configuration(cluster.0, 6), REVISION)))
            .unwrap()
            .cluster,
        cluster
    );
    assert_eq!(read(&database(vec![], vec![], vec![])).unwrap().cluster.0, 0);
}

#[test]
#[cfg(target_os = "linux")]
fn value_that_is_damaged_only_while_it_is_encoded_is_noticed() {
    let state = state(1);
    let value = state.get(&[0; 8]).unwrap();
    let mut writer = EtcdSnapshotWriter::new(state);
    assert!(!writer.is_corrupt());
    kvstore_testkit::bit_flips::flip(&value[0]);
    writer.next_slice(usize::MAX);
    kvstore_testkit::bit_flips::flip(&value[0]);
    assert!(writer.is_corrupt());
}

#[test]
fn ttls_are_rounded_up_to_seconds() {
    for (ttl_ms, rounded_ms) in [(500, 1000), (1000, 1000), (1001, 2000)] {
        let mut builder = StateBuilder::new(Revision::FIRST);
        builder.add_lease(LeaseId(1), ttl_ms).unwrap();
        let state = read(&write(builder.finish())).unwrap().state;
        assert_eq!(state.leases().get(LeaseId(1)).unwrap().ttl_ms, rounded_ms);
    }
}

/// Promise: Snapshots move between etcd and kvstore.
#[test]
fn truncated_snapshot_is_rejected_but_a_database_without_a_checksum_is_read() {
    let file = write(state(3));
    let end = file.len() - 32;
    for length in
        [100, PAGE, 2 * PAGE + 32, end - PAGE, end - PAGE + 32, end - 1, end + 1, end + 31]
    {
        assert_rejected(
            &file[..length],
            &format!("it has {length} bytes, but should have {}", file.len()),
        );
    }
    for unused_pages in [0, 5] {
        let read = read(&[&file[..end], &vec![0; unused_pages * PAGE]].concat()).unwrap();
        assert_eq!(read.state.digest(), state_at(REVISION.next(), 3).digest());
        assert!(read.warnings()[0].contains("no checksum"), "{:?}", read.warnings());
    }
    for offset in [0, 3 * PAGE + 500, end - 1, end + 31] {
        assert_rejected(&patched(&file, offset, &[!file[offset]]), "checksum does not match");
    }
    assert_rejected(&[&file[..], b"\n"].concat(), "checksum does not match");
}

#[test]
fn only_the_latest_change_of_a_key_counts() {
    let too_large = vec![0; MAX_VALUE_BYTES + 1];
    let changes = vec![
        // An unfinished compaction has removed the put before this delete.
        delete(3, "compacted"),
        put(4, b"replaced", &too_large, 0),
        put(5, b"replaced", b"new", 0),
        put(6, b"recreated", b"old", 0),
        delete(7, "recreated"),
        put(8, b"recreated", b"new", 0),
        put(9, b"deleted", b"old", 0),
        delete(10, "deleted"),
    ];
    for (scheduled, revision) in [(4, 10), (12, 12)] {
        let meta = vec![
            (FINISHED_COMPACTION.to_vec(), revision_key(Revision(2), 0)),
            (SCHEDULED_COMPACTION.to_vec(), revision_key(Revision(scheduled), 0)),
        ];
        let state = read(&database(changes.clone(), Vec::new(), meta)).unwrap().state;
        assert_eq!((state.revision(), state.key_count()), (Revision(revision), 2));
        assert_eq!(
            [state.get(b"replaced"), state.get(b"recreated")],
            [Some("new".into()), Some("new".into())]
        );
    }
}

#[test]
fn only_an_empty_last_record_with_a_pending_compaction_is_a_bump() {
    let is_bumped = |last: Entry, finished| {
        let meta = vec![
            (FINISHED_COMPACTION.to_vec(), revision_key(Revision(finished), 0)),
            (SCHEDULED_COMPACTION.to_vec(), revision_key(Revision(9), 0)),
        ];
        read(&database(vec![put(2, b"key", b"", 0), last], Vec::new(), meta)).unwrap().is_bumped
    };
    let empty = |revision| (revision_key(Revision(revision), 0), Vec::new());
    assert!(is_bumped(empty(9), 3));
    assert!(!is_bumped(empty(9), 9), "etcd has run since the bump");
    assert!(!is_bumped(empty(8), 3));
    assert!(!is_bumped(put(9, b"key", b"", 0), 3));
    assert!(!read(&write(state(1))).unwrap().is_bumped);
}

#[test]
fn pair_that_does_not_fit_is_named() {
    let with =
        |key: &[u8], value: &[u8]| database(vec![put(2, key, value, 0)], Vec::new(), Vec::new());
    let message = "key \"big\\n\" cannot be stored: the value has 10485761 bytes";
    assert_rejected(&with(b"big\n", &vec![0; MAX_VALUE_BYTES + 1]), message);
    assert_rejected(
        &with(&vec![b'k'; 70_000], b""),
        "kk\"... cannot be stored: the key has 70000 bytes",
    );
}

#[test]
fn revision_or_version_that_later_writes_could_overflow_is_rejected() {
    let with_put = |revision| database(vec![put(revision, b"key", b"", 0)], Vec::new(), Vec::new());
    let with_compaction = |revision| {
        let compaction = (SCHEDULED_COMPACTION.to_vec(), revision_key(Revision(revision), 0));
        database(Vec::new(), Vec::new(), vec![compaction])
    };
    let with_version = |version| {
        let (key, value) = put(2, b"key", b"", 0);
        let record = KeyValueRecord { version, ..KeyValueRecord::decode(&value[..]).unwrap() };
        database(vec![(key, record.encode_to_vec())], Vec::new(), Vec::new())
    };
    let highest = EtcdSnapshot::MAX_REVISION.0;
    for file in [with_put(highest), with_compaction(highest), with_version(highest)] {
        read(&file).unwrap();
    }
    for file in [with_put(highest + 1), with_compaction(highest + 1)] {
        assert_rejected(&file, "later writes could overflow it");
    }
    for version in [highest + 1, u64::MAX] {
        assert_rejected(&with_version(version), "version is negative or too high");
    }
}

#[test]
fn missing_leases_and_extreme_ttls_do_not_prevent_a_restore() {
    let keys = vec![put(2, b"b", b"", 8), put(3, b"a", b"", 9), put(4, b"c", b"", 1)];
    let read = read(&database(keys, vec![lease(1, -5), lease(2, i64::MAX)], Vec::new())).unwrap();
    let ttl_ms = |id| read.state.leases().get(LeaseId(id)).unwrap().ttl_ms;
    assert_eq!([ttl_ms(1), ttl_ms(2)], [MIN_LEASE_TTL_MS, MAX_LEASE_TTL_MS]);
    let leases: Vec<i64> =
        read.state.keyspace.store.starting_at(b"").map(|pair| pair.lease.0).collect();
    assert_eq!(leases, [0, 0, 1]);
    assert!(read.warnings()[1].ends_with("(count: 2, first: \"a\")"), "{:?}", read.warnings());
}

#[test]
fn lease_limit_leaves_space_for_as_many_leases_again() {
    let count = DEFAULT_MAX_LEASES / 2 + 1;
    let leases = (1..=count.cast_signed()).map(|id| lease(id, 60)).collect();
    let read = read(&database(Vec::new(), leases, Vec::new())).unwrap();
    assert_eq!(read.state.leases.limit, 2 * count);
    assert!(read.warnings()[1].contains("the lease limit is 262146"), "{:?}", read.warnings());
}

#[test]
fn newer_valid_meta_page_counts() {
    let file = database(vec![put(2, b"key", b"", 0)], Vec::new(), Vec::new());
    // A meta page whose root is an empty leaf describes a database without buckets.
    let without_buckets = |page| with_meta(&file, page, 32, &4_u64.to_le_bytes());
    assert!(read(&without_buckets(0)).is_ok());
    assert_rejected(&without_buckets(PAGE), "without etcd's buckets");
    assert!(read(&with_meta(&without_buckets(PAGE), 0, 64, &2_u64.to_le_bytes())).is_ok());
    let torn = |file: &[u8], page| patched(file, page + 32, &[0xFF]);
    assert!(read(&torn(&file, 0)).is_ok() && read(&torn(&file, PAGE)).is_ok());
    assert_rejected(&torn(&torn(&file, 0), PAGE), "neither meta page is valid");
}

#[test]
fn other_page_sizes_are_read() {
    let file = database(vec![put(2, b"key", b"value", 0)], Vec::new(), Vec::new());
    for size in [1024_u32, 65_536] {
        let resize = |page: &[u8]| {
            page.iter().copied().chain(std::iter::repeat(0)).take(size as usize).collect()
        };
        let mut file = file.chunks(PAGE).map(resize).collect::<Vec<Vec<u8>>>().concat();
        for page in [0, size as usize] {
            file = with_meta(&file, page, 24, &size.to_le_bytes());
        }
        assert_eq!(read(&file).unwrap().state.get(b"key"), Some("value".into()));
        assert!(read(&patched(&file, 32, &[0xFF])).is_ok());
    }
}

#[test]
fn malformed_trees_are_rejected() {
    // Pages 3 and 4 are leaves with two entries each, and page 5 is their parent.
    let keys = (2..6).map(|revision| put(revision, b"key", &[0; 1500], 0)).collect();
    let file = database(keys, Vec::new(), Vec::new());
    let leaf = 3 * PAGE;
    let first_child = 5 * PAGE + 24;
    let second_child = 5 * PAGE + 40;
    let cases: [(usize, &[u8], &str); 12] = [
        (second_child, &[5], "a page is used twice"),
        (second_child, &[3], "a page is used twice"),
        (leaf + 12, &[1], "a page is used twice"),
        (first_child, &[0xFF; 8], "a page beyond the end"),
        (first_child, &[2], "neither a branch nor a leaf"),
        (leaf, &[4], "a page has the wrong id"),
        (leaf + 10, &[0xFF; 2], "a page has too many elements"),
        (leaf + 12, &[0xFF; 4], "a page is too long"),
        (leaf + 20, &[0xFF; 12], "an entry overlaps"),
        (leaf + 36, &[16, 0], "an entry overlaps"),
        (leaf + 55, &[3], "stored under another revision"),
        (leaf + 56, b"-", "cannot be decoded"),
    ];
    for (offset, bytes, message) in cases {
        assert_rejected(&patched(&file, offset, bytes), message);
    }
    assert_rejected(
        &patched(&patched(&file, first_child, &[4]), second_child, &[3]),
        "out of order",
    );
    assert_rejected(&with_meta(&file, PAGE, 56, &(1_u64 << 40).to_le_bytes()), "truncated");
}

#[test]
fn digest_of_a_revision_depends_only_on_the_pairs_at_that_revision() {
    let digests = |keys, meta| read(&database(keys, Vec::new(), meta)).unwrap().key_digests;
    let history =
        vec![put(2, b"a", b"1", 0), put(3, b"b", b"2", 0), delete(4, "a"), put(5, b"b", b"3", 0)];
    let mut whole = digests(history.clone(), Vec::new());
    assert_eq!(digests(history[..2].to_vec(), Vec::new())[&Revision(3)], whole[&Revision(3)]);
    assert_ne!(digests(vec![put(2, b"a", b"0", 0)], Vec::new())[&Revision(2)], whole[&Revision(2)]);
    let compaction = vec![(SCHEDULED_COMPACTION.to_vec(), revision_key(Revision(4), 0))];
    assert_eq!(
        digests(vec![history[1].clone(), history[3].clone()], compaction),
        whole.split_off(&Revision(4))
    );
}

#[test]
fn data_above_the_limit_is_rejected_with_a_size_that_suffices() {
    let puts = (2..100).map(|revision| put(revision, &[1 + revision as u8 % 10], &[0; 100], 7));
    let file = database(puts.collect(), vec![lease(7, 60)], Vec::new());
    let exact = read(&file).unwrap().state.live_bytes();
    let needed = |max_bytes| match EtcdSnapshot::read_within(Cursor::new(&file), max_bytes) {
        Err(EtcdSnapshotError::TooLarge { live_bytes }) => Some(live_bytes),
        read => read.map(|_| None).unwrap(),
    };
    assert_eq!([needed(exact), needed(exact - 1)], [None, Some(exact)]);
    // Not even the keys fit, so the reader cannot tell which puts replace others.
    assert!(needed(100) > Some(exact));
}

#[test]
fn damaged_switch_or_user_is_rejected_instead_of_opening_the_store() {
    let with = |bucket, key: &str, value: &[u8]| {
        database_of([
            (KEY_BUCKET, vec![]),
            (META_BUCKET, vec![]),
            (bucket, vec![(key.into(), value.into())]),
        ])
    };
    for flag in [0, 1] {
        let state = read(&with(users::SWITCH_BUCKET, "authEnabled", &[flag])).unwrap().state;
        assert_eq!(state.users().is_enabled(), flag == 1);
    }
    for (key, value) in [
        ("authEnabled", &[3][..]),
        ("authEnabled", &[]),
        ("authEnablee", &[1]),
        ("authRevision", &[1]),
    ] {
        assert_rejected(
            &with(users::SWITCH_BUCKET, key, value),
            "the state of authentication cannot be decoded",
        );
    }
    // The user x has a role with a name of 257 bytes.
    let long_role = [&[0x0A, 1, b'x', 0x1A, 0x81, 0x02][..], &[b'x'; 257]].concat();
    let file = with(users::USERS_BUCKET, "x", &long_role);
    assert_rejected(&file, "its users and roles cannot be stored");
    for bucket in [users::USERS_BUCKET, users::ROLES_BUCKET] {
        assert_rejected(&with(bucket, "x", &[0xFF]), "a user or a role cannot be decoded");
        assert_rejected(&with(bucket, "x", &[]), "stored under another name than its own");
        assert_rejected(&with(bucket, "x", &vec![0; 3 << 20]), "they exceed 2097152 bytes");
    }
}
