//! Builds a state machine from a snapshot of etcd.
//!
//! The file is in the order of revisions, but the state is built in the order of keys. So a first
//! pass notes where the latest put of each key is, and a second pass reads those puts. The first
//! pass keeps no values, so each value is in memory only once.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};

use kvstore_core::types::{ClusterId, LeaseId, LogIndex, NodeId, Revision, Term};
use kvstore_protocol::client::{
    DEFAULT_MAX_LEASES, KeyValue, MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS, quota,
};
use kvstore_wire::layout::take_whole;
use prost::Message;
use ring::digest::{Context, SHA256};

use super::bolt::{BoltReader, Entry};
use super::{
    ALARM_BUCKET, APPLIED_INDEX, CLUSTER, ETCD_CHECKSUM_BYTES, EtcdSnapshotError as Error,
    FINISHED_COMPACTION, HISTORY, KEY_BUCKET, KeyValueRecord, LAST_ENTRY, LEASE_BUCKET,
    LeaseRecord, MEMBERS_BUCKET, META_BUCKET, SCHEDULED_COMPACTION, parse_revision_key, sessions,
    users,
};
use crate::keyspace::HistoryLimits;
use crate::quota::LEASE_BYTES;
use crate::store::Hash64;
use crate::{BuildError, StateBuilder, StateMachine};

/// The number of bytes that are read at a time to verify the checksum.
const SLICE_BYTES: usize = 256 << 10;
/// The number of bytes of a key that a message shows.
const SHOWN_KEY_BYTES: usize = 100;
const UNDECODABLE_CHANGE: &str = "a change of a key cannot be decoded";
/// The maximum number of revisions for which [`EtcdSnapshot::key_digests`] has an entry.
const MAX_DIGESTS: usize = 1 << 18;
/// The end of the key of a CORRUPT alarm, which is the protobuf encoding of the alarm's type.
const CORRUPT_ALARM: [u8; 2] = [0x10, 2];

/// Where the record of a key's latest put is in the file.
struct Location {
    offset: u64,
    record_bytes: u32,
    /// The bytes that the key and its value count towards the quota.
    live_bytes: u32,
    checksum: u32,
}

impl Location {
    /// Returns the number that this record adds to the digest of all keys. It hashes the record's
    /// CRC again, because CRCs are linear and their sums would collide too often.
    fn hash(&self) -> u64 {
        Hash64::new(self.checksum.into()).finish()
    }
}

/// The result of the first pass over the file, which locates the latest put of each key.
#[derive(Default)]
struct KeyIndex {
    locations: BTreeMap<Box<[u8]>, Location>,
    /// The bytes that the keys and values count towards the quota. If that exceeds the reader's
    /// `max_bytes`, `locations` may be incomplete.
    live_bytes: u64,
    revision: Revision,
    /// The revision of the last record, if that record is empty.
    final_empty_record: Option<Revision>,
    digests: BTreeMap<Revision, u64>,
}

/// The content of the `meta` bucket.
struct Meta {
    /// The revision of the latest compaction, even of an unfinished one.
    compacted: Revision,
    /// The revision of the latest compaction that has finished.
    finished: Revision,
    applied_index: u64,
    is_index_exact: bool,
    cluster: ClusterId,
    last_entry: Option<(Term, LogIndex)>,
    history: HistoryLimits,
}

/// The content of a snapshot of etcd, or of its `member/snap/db`.
#[derive(Debug)]
pub struct EtcdSnapshot {
    /// The keys, leases and users at etcd's revision, without history, and the sessions if kvstore
    /// has stored any. Each lease has its whole TTL left.
    pub state: StateMachine,
    /// The revision at which the file was taken. In a backup of kvstore, it is one below that of
    /// `state`, because the file claims a compaction at an extra, empty revision.
    pub revision: Revision,
    /// The cluster of kvstore that the data comes from, or 0 if the file names none.
    pub cluster: ClusterId,
    /// The term and index of the last entry of that cluster's log that the data includes, unless
    /// etcd has written to the file since. They show which of several copies is the newest.
    pub last_entry: Option<(Term, LogIndex)>,
    /// The size of the file, in bytes.
    pub file_bytes: u64,
    /// Whether the file had a checksum, which matched. `member/snap/db` has none, and neither has a
    /// snapshot that has lost its end.
    pub has_checksum: bool,
    /// Whether `etcdutl snapshot restore --bump-revision` has raised the revision, and etcd has not
    /// run since.
    pub is_bumped: bool,
    /// Whether etcd had any alarm, and therefore rejected some writes.
    pub has_alarm: bool,
    /// Whether etcd had found that its members have different data.
    pub has_corrupt_alarm: bool,
    /// The index of an entry of etcd's log, up to which the file includes all entries.
    pub applied_index: u64,
    /// Whether the file includes no entry after `applied_index`. Before 3.5, etcd stored that index
    /// only when a key changed.
    pub is_index_exact: bool,
    /// The members that etcd has added and not removed. After a restore by etcd 3.4, they are those
    /// of the old cluster.
    pub member_ids: Vec<NodeId>,
    /// For each recent revision, the digest of all key-value pairs at that revision. It is equal on
    /// all healthy members of one etcd cluster.
    pub key_digests: BTreeMap<Revision, u64>,
    /// What the operator should know about the data in `state`, as one or two sentences each.
    pub data_warnings: Vec<String>,
}

impl EtcdSnapshot {
    /// The highest revision, and the highest version of a key, that a file may have.
    ///
    /// Writes raise these numbers, and neither a node's snapshot nor etcd's API can hold a revision
    /// above `i64::MAX`. A million writes per second would need 36,000 years to get there from this
    /// limit.
    pub const MAX_REVISION: Revision = Revision((1 << 63) - (1 << 60));

    /// Returns all warnings for the operator: about a missing checksum, and about the data.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.data_warnings.clone();
        if !self.has_checksum {
            let warning = "the file has no checksum, so a damaged key or value would go unnoticed. \
                           If it is the member/snap/db of an etcd that was not stopped cleanly, it \
                           can lack the latest writes";
            warnings.insert(0, warning.to_owned());
        }
        warnings
    }

    /// Reads and verifies `file`, which need not be trustworthy.
    ///
    /// # Errors
    /// Fails if the file is truncated, damaged or not etcd's, or has a key, a value or a revision
    /// that is too large for kvstore.
    pub fn read(file: impl Read + Seek) -> Result<Self, Error> {
        Self::read_within(file, u64::MAX)
    }

    /// Reads and verifies `file` like [`EtcdSnapshot::read`], but fails if the data exceeds a quota
    /// of `max_bytes`.
    ///
    /// # Errors
    /// Fails like `read`, and with [`Error::TooLarge`] if the data exceeds the quota. That is
    /// detected before any value is held in memory.
    pub fn read_within(mut file: impl Read + Seek, max_bytes: u64) -> Result<Self, Error> {
        let file_bytes = file.seek(SeekFrom::End(0))?;
        let mut database = BoltReader::open(file)?;
        let mut warnings = Vec::new();
        let has_checksum = verify_checksum(&mut database, file_bytes)?;

        let [keys, leases, meta, members, alarms, session_bucket, user_buckets @ ..] = database
            .buckets([
                KEY_BUCKET,
                LEASE_BUCKET,
                META_BUCKET,
                MEMBERS_BUCKET,
                ALARM_BUCKET,
                sessions::BUCKET,
                users::SWITCH_BUCKET,
                users::USERS_BUCKET,
                users::ROLES_BUCKET,
                users::REVOCATIONS_BUCKET,
            ])?;
        if keys.is_none() || meta.is_none() {
            return Err(Error::NotEtcd);
        }
        let meta = read_meta(&mut database, meta)?;
        let Meta { compacted, finished, applied_index, is_index_exact, cluster, .. } = meta;
        let index = locate_pairs(&mut database, keys, compacted, max_bytes)?;
        if index.revision > Self::MAX_REVISION {
            return Err(Error::Revision(index.revision));
        }
        // A bump writes an empty record, and schedules a compaction at it. Our backups end with an
        // empty record too, but their compaction is later and has finished.
        let is_bumped = index.final_empty_record == Some(compacted) && finished < compacted;
        let is_backup =
            |last: &Revision| last.next() == compacted && applied_index == APPLIED_INDEX;
        let revision = index.final_empty_record.filter(is_backup).unwrap_or(index.revision);
        let (sessions, cluster_time) = sessions::read(&mut database, session_bucket)?;
        let mut builder = StateBuilder::with_sessions(index.revision, sessions, cluster_time);
        let live_bytes = index.live_bytes + add_leases(&mut database, leases, &mut builder)?;
        if live_bytes > max_bytes {
            return Err(Error::TooLarge { live_bytes });
        }
        warnings.extend(add_pairs(&mut database, index.locations.into_values(), &mut builder)?);
        let alarms = database.keys(alarms)?;
        let has_corrupt_alarm = alarms.iter().any(|key| key.ends_with(&CORRUPT_ALARM));
        if has_corrupt_alarm {
            warnings.push(
                "etcd had a CORRUPT alarm, so the data of one of its members is wrong".to_owned(),
            );
        }
        let parse_id =
            |key: &[u8]| u64::from_str_radix(str::from_utf8(key).ok()?, 16).ok().map(NodeId);
        let member_ids = database.keys(members)?.iter().filter_map(|key| parse_id(key)).collect();
        let mut state = builder.finish();
        state.keyspace.history.limits = meta.history;
        state.users.table = users::read(&mut database, user_buckets, &mut warnings)?.into();
        let count = state.leases.count_granted();
        let limit = state.leases.limit;
        if limit > DEFAULT_MAX_LEASES {
            warnings.push(format!(
                "etcd had {count} leases, so the lease limit is {limit} instead of \
                 {DEFAULT_MAX_LEASES}"
            ));
        }
        Ok(Self {
            state,
            revision,
            cluster,
            last_entry: meta.last_entry.filter(|_| applied_index == APPLIED_INDEX),
            file_bytes,
            has_checksum,
            is_bumped,
            has_alarm: !alarms.is_empty(),
            has_corrupt_alarm,
            applied_index,
            is_index_exact,
            member_ids,
            key_digests: index.digests,
            data_warnings: warnings,
        })
    }
}

/// Checks that the file contains the whole database, and verifies its checksum. Returns whether it
/// has one.
///
/// The file's size tells a snapshot from etcd's `member/snap/db`. The latter consists of whole
/// pages, including unused ones at its end, whereas a snapshot has a checksum after its last page.
fn verify_checksum(
    database: &mut BoltReader<impl Read + Seek>,
    file_bytes: u64,
) -> Result<bool, Error> {
    let rest = file_bytes % database.page_bytes();
    let end = file_bytes - rest;
    if end < database.total_bytes() || (1..ETCD_CHECKSUM_BYTES).contains(&rest) {
        let expected = end.max(database.total_bytes()) + ETCD_CHECKSUM_BYTES;
        return Err(Error::Truncated { found: file_bytes, expected });
    }
    if rest == 0 {
        return Ok(false);
    }
    let mut checksum = Context::new(&SHA256);
    for offset in (0..end).step_by(SLICE_BYTES) {
        checksum
            .update(&database.read_at(offset, (end - offset).min(SLICE_BYTES as u64) as usize)?);
    }
    if checksum.finish().as_ref() != database.read_at(end, rest as usize)? {
        return Err(Error::Checksum);
    }
    Ok(true)
}

/// Replays the `key` bucket to find the latest put of each key. Stops noting locations if the keys
/// alone exceed `max_bytes`, because they might exhaust the memory. The result's `live_bytes` is
/// then an upper limit.
///
/// An unfinished compaction does not affect the result, because etcd removes the oldest changes
/// first. An empty record only raises the revision: `etcdutl snapshot restore --bump-revision`
/// writes one, and no compaction removes it.
fn locate_pairs(
    database: &mut BoltReader<impl Read + Seek>,
    bucket: Option<Entry>,
    compacted: Revision,
    max_bytes: u64,
) -> Result<KeyIndex, Error> {
    let mut index =
        KeyIndex { revision: compacted, digests: [(compacted, 0)].into(), ..KeyIndex::default() };
    let mut digest = 0_u64;
    let mut key_bytes = 0;
    database.for_each(bucket, |entry| {
        let decoded =
            parse_revision_key(&entry.key).zip(KeyValueRecord::decode(entry.value.clone()).ok());
        let ((revision, is_delete), record) = decoded.ok_or(entry.damaged(UNDECODABLE_CHANGE))?;
        let live_bytes = quota::pair_bytes(&record.key, &record.value, LeaseId(record.lease));
        let replaced = if key_bytes > max_bytes {
            index.live_bytes += live_bytes;
            None
        } else if is_delete || entry.value.is_empty() {
            index.locations.remove(&record.key[..])
        } else if record.mod_revision == revision.0 {
            // The sizes fit, because a page has at most 256 MiB.
            let location = Location {
                offset: entry.offset,
                record_bytes: entry.value.len() as u32,
                live_bytes: live_bytes as u32,
                checksum: crc32c::crc32c(&entry.value),
            };
            digest = digest.wrapping_add(location.hash());
            index.live_bytes += live_bytes;
            key_bytes += quota::stored_bytes(&record.key, b"");
            index.locations.insert(record.key[..].into(), location)
        } else {
            return Err(entry.damaged("a put is stored under another revision than its own"));
        };
        if let Some(location) = replaced {
            digest = digest.wrapping_sub(location.hash());
            index.live_bytes -= u64::from(location.live_bytes);
            key_bytes -= quota::stored_bytes(&record.key, b"");
        }
        index.final_empty_record = entry.value.is_empty().then_some(revision);
        // A compaction removes deletes, so the last change can be older than the store's revision.
        index.revision = revision.max(compacted);
        index.digests.insert(index.revision, digest);
        if index.digests.len() > MAX_DIGESTS {
            index.digests.pop_first();
        }
        Ok(())
    })?;
    Ok(index)
}

fn read_meta(
    database: &mut BoltReader<impl Read + Seek>,
    bucket: Option<Entry>,
) -> Result<Meta, Error> {
    let mut meta = Meta {
        compacted: Revision::FIRST,
        finished: Revision::FIRST,
        applied_index: 0,
        is_index_exact: false,
        cluster: ClusterId(0),
        last_entry: None,
        history: HistoryLimits::default(),
    };
    database.for_each(bucket, |entry| {
        if [FINISHED_COMPACTION, SCHEDULED_COMPACTION].contains(&&entry.key[..]) {
            let parsed = parse_revision_key(&entry.value);
            let (revision, _) =
                parsed.ok_or(entry.damaged("the compacted revision cannot be decoded"))?;
            meta.compacted = meta.compacted.max(revision);
            if entry.key == FINISHED_COMPACTION {
                meta.finished = revision;
            }
        } else if entry.key == "consistent_index" {
            meta.applied_index = entry.value.first_chunk().copied().map_or(0, u64::from_be_bytes);
        } else if entry.key == CLUSTER {
            meta.cluster =
                ClusterId(entry.value.first_chunk().copied().map_or(0, u128::from_be_bytes));
        } else if entry.key == HISTORY {
            let damaged = entry.damaged("the limits of the history cannot be decoded");
            meta.history = take_whole(entry.value.clone()).map_err(|_| damaged)?;
        } else if entry.key == LAST_ENTRY
            && let ([term, index], []) = entry.value.as_chunks()
        {
            meta.last_entry =
                Some((Term(u64::from_be_bytes(*term)), LogIndex(u64::from_be_bytes(*index))));
        }
        // The key `term` is new in etcd 3.5, so it shows that the applied index is exact.
        meta.is_index_exact |= entry.key == "term";
        Ok(())
    })?;
    Ok(meta)
}

/// Adds the leases in `bucket`, and returns what they count towards the quota, in bytes.
fn add_leases(
    database: &mut BoltReader<impl Read + Seek>,
    bucket: Option<Entry>,
    builder: &mut StateBuilder,
) -> Result<u64, Error> {
    let mut live_bytes = 0;
    database.for_each(bucket, |entry| {
        live_bytes += LEASE_BYTES;
        let lease = LeaseRecord::decode(entry.value.clone());
        let lease = lease.map_err(|_| entry.damaged("a lease cannot be decoded"))?;
        // Clamp the TTL to kvstore's range. etcd also raises a TTL that is too short, and only its
        // old versions granted more than the maximum, 285 years.
        let ttl_ms = u64::try_from(lease.ttl_seconds).unwrap_or(0).saturating_mul(1000);
        let added = builder.add_lease_for(
            lease.key_hash,
            LeaseId(lease.id),
            ttl_ms.clamp(MIN_LEASE_TTL_MS, MAX_LEASE_TTL_MS),
        );
        added.map_err(|_| entry.damaged("the id of a lease is 0 or is used twice"))
    })?;
    Ok(live_bytes)
}

/// Adds the key-value pairs at `locations` to `builder`. Returns a warning if some keys have a
/// lease that does not exist. etcd keeps such a key until it is deleted, so it is added without a
/// lease.
fn add_pairs(
    database: &mut BoltReader<impl Read + Seek>,
    locations: impl Iterator<Item = Location>,
    builder: &mut StateBuilder,
) -> Result<Option<String>, Error> {
    let mut orphans = 0_u64;
    let mut first_orphan = None;
    for Location { offset, record_bytes, .. } in locations {
        let record = KeyValueRecord::decode(database.read_at(offset, record_bytes as usize)?);
        let record = record.map_err(|_| Error::Damaged { offset, what: UNDECODABLE_CHANGE })?;
        if record.version > EtcdSnapshot::MAX_REVISION.0 {
            return Err(Error::Damaged { offset, what: "a key's version is negative or too high" });
        }
        let mut pair = KeyValue {
            key: record.key,
            value: record.value,
            create_revision: Revision(record.create_revision),
            mod_revision: Revision(record.mod_revision),
            version: record.version,
            lease: LeaseId(record.lease),
        };
        let mut added = builder.add_pair(&pair);
        if let Err(BuildError::LeaseNotFound(_)) = added {
            orphans += 1;
            first_orphan.get_or_insert_with(|| describe_key(&pair.key));
            pair.lease = LeaseId::NONE;
            added = builder.add_pair(&pair);
        }
        added.map_err(|cause| Error::Key { key: describe_key(&pair.key), cause })?;
    }
    Ok(first_orphan.map(|key| {
        format!(
            "keys whose lease does not exist are kept without a lease (count: {orphans}, first: \
             {key})"
        )
    }))
}

fn describe_key(key: &[u8]) -> String {
    let (shown, rest) = key.split_at(key.len().min(SHOWN_KEY_BYTES));
    format!("\"{}\"{}", shown.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}
