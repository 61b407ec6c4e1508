//! Encodes the keys, leases, users and sessions of a state as a snapshot that etcd can restore.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kvstore_core::types::{ClusterId, LogIndex, Revision, Term};
use kvstore_wire::layout::to_bytes;
use prost::Message;
use ring::digest::{Context, SHA256};

use super::bolt::{BoltWriter, Bucket};
use super::{
    APPLIED_INDEX, CLUSTER, ETCD_CHECKSUM_BYTES, FINISHED_COMPACTION, HISTORY, KEY_BUCKET,
    KeyValueRecord, LAST_ENTRY, LEASE_BUCKET, LeaseRecord, META_BUCKET, SCHEDULED_COMPACTION,
    revision_key, sessions, users,
};
use crate::keyspace::HistoryLimits;
use crate::store::Store;
use crate::{Leases, StateMachine};

/// The buckets that etcd expects, and for which kvstore has no data.
const EMPTY_BUCKETS: [&[u8]; 4] = [b"alarm", b"cluster", b"members", b"members_removed"];

/// Encodes a clone of the state machine, one slice at a time. It reads the values from the clone,
/// and adds only an index of 16 bytes per key, 32 bytes per session and 40 bytes per page.
///
/// The snapshot looks as if it came from an etcd that has just been compacted at the state's
/// revision plus one.
pub struct EtcdSnapshotWriter {
    database: BoltWriter,
    /// The part of a page that has not been returned yet.
    pending: Bytes,
    /// The running SHA-256 of the bytes returned so far, or `None` once the final checksum has been
    /// returned.
    checksum: Option<Context>,
    is_corrupt: Arc<AtomicBool>,
}

impl EtcdSnapshotWriter {
    /// Lays out the snapshot of `state`. This reads every pair, so do not call it on an event loop.
    pub fn new(state: StateMachine) -> Self {
        // The snapshot lacks the deletes of the state's revision, and etcd accepts a watch that
        // starts at its compacted revision. So the snapshot claims a compaction at an extra, empty
        // revision. A watch that has seen the state's revision can then resume, and an earlier one
        // fails instead of missing those deletes.
        let revision = state.revision();
        let end = revision.next();
        let last_entry = (state.leases.term(), state.index());
        // The format of a backup has the limits only from cluster version 6 on.
        let limits = (state.rules_version != 0).then_some(state.changes().limits);
        let is_corrupt = Arc::default();
        let buckets = [
            (KEY_BUCKET, key_bucket(state.keyspace.store, revision, Arc::clone(&is_corrupt))),
            (LEASE_BUCKET, lease_bucket(state.leases)),
            (META_BUCKET, meta_bucket(end, state.cluster, last_entry, limits)),
            (sessions::BUCKET, sessions::bucket(state.sessions, state.cluster_time)),
        ];
        let empty = EMPTY_BUCKETS.map(|name| (name, Bucket::of(Vec::new())));
        let database = BoltWriter::new(
            buckets.into_iter().chain(users::buckets(&state.users.table.content)).chain(empty),
        );
        Self { database, pending: Bytes::new(), checksum: Some(Context::new(&SHA256)), is_corrupt }
    }

    /// Returns whether a value has differed from its stored hash when it was encoded. Only long
    /// values have such a hash.
    pub fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Relaxed)
    }

    /// Returns the size of the whole snapshot, in bytes.
    pub fn total_bytes(&self) -> u64 {
        self.database.total_bytes() + ETCD_CHECKSUM_BYTES
    }

    /// Returns up to `slice_bytes` further bytes of the database. After those, returns the whole
    /// checksum as one slice, and then `None`.
    ///
    /// # Panics
    /// If `slice_bytes` is 0.
    pub fn next_slice(&mut self, slice_bytes: usize) -> Option<Bytes> {
        assert!(slice_bytes > 0, "slice_bytes must be positive");
        let mut slice = Vec::new();
        while slice.len() < slice_bytes {
            if self.pending.is_empty() {
                let Some(page) = self.database.next_page() else { break };
                self.pending = page.into();
            }
            let bytes = self.pending.len().min(slice_bytes - slice.len());
            slice.extend_from_slice(&self.pending.split_to(bytes));
        }
        if slice.is_empty() {
            return Some(Bytes::copy_from_slice(self.checksum.take()?.finish().as_ref()));
        }
        self.checksum.as_mut()?.update(&slice);
        Some(slice.into())
    }
}

/// Returns a bucket with the latest put of each key, in the order of their revisions, and an empty
/// record at `current`.
///
/// `etcdutl snapshot restore --bump-revision` counts from the last record, and overwrites the
/// compacted revision. Without the empty record, it would count from the latest put, which can be
/// far older. etcdutl writes such a record itself.
fn key_bucket(store: Store, current: Revision, is_corrupt: Arc<AtomicBool>) -> Bucket {
    let revisions = store.starting_at(b"").map(|pair| pair.mod_revision);
    let mut order: Vec<(Revision, usize)> = Vec::with_capacity(store.len());
    order.extend(revisions.zip(0..));
    order.sort_unstable();
    Bucket::computed(order.len() + 1, move |at| {
        let key = |revision| {
            revision_key(
                revision,
                (at - order.partition_point(|(other, _)| *other < revision)) as u64,
            )
        };
        let Some(&(revision, rank)) = order.get(at) else { return (key(current), Vec::new()) };
        let stored = store.nth(rank).expect("the store has a pair of each rank");
        let pair = stored.to_key_value();
        let record = KeyValueRecord {
            key: pair.key,
            create_revision: pair.create_revision.0,
            mod_revision: pair.mod_revision.0,
            version: pair.version,
            value: pair.value,
            lease: pair.lease.0,
        };
        let encoded = record.encode_to_vec();
        is_corrupt.fetch_or(stored.recomputed_hash() != stored.hashed().hash, Ordering::Relaxed);
        (key(revision), encoded)
    })
}

fn lease_bucket(leases: Leases) -> Bucket {
    let mut ids: Vec<_> = leases.ids().collect();
    ids.sort_unstable_by_key(|id| id.0.to_be_bytes());
    Bucket::computed(ids.len(), move |at| {
        let lease = leases.get(ids[at]).expect("the id is that of a lease");
        // Round up, so that the lease does not end before its holder expects.
        let record = LeaseRecord {
            id: lease.id.0,
            ttl_seconds: lease.ttl_ms.div_ceil(1000).cast_signed(),
            key_hash: lease.key_hash,
        };
        (lease.id.0.to_be_bytes().to_vec(), record.encode_to_vec())
    })
}

/// Returns a bucket that records a compaction at `revision`, and that the data comes from
/// the log of `cluster`, up to the entry with this `term` and `index`. It also has the `limits` of
/// the history, if any are given.
fn meta_bucket(
    revision: Revision,
    cluster: ClusterId,
    (term, index): (Term, LogIndex),
    limits: Option<HistoryLimits>,
) -> Bucket {
    let mut entries = vec![
        (FINISHED_COMPACTION.to_vec(), revision_key(revision, 0)),
        (SCHEDULED_COMPACTION.to_vec(), revision_key(revision, 0)),
        (CLUSTER.to_vec(), cluster.0.to_be_bytes().to_vec()),
        (LAST_ENTRY.to_vec(), [term.0, index.0].map(u64::to_be_bytes).concat()),
        (b"consistent_index".to_vec(), APPLIED_INDEX.to_be_bytes().to_vec()),
    ];
    entries.extend(limits.map(|limits| (HISTORY.to_vec(), to_bytes(&limits).to_vec())));
    Bucket::of(entries)
}
