//! etcd's snapshot file. It is kvstore's backup format, and moves data from etcd to kvstore and
//! back.
//!
//! The file is a [bbolt database](bolt), followed by the SHA-256 of that database. etcd's
//! `member/snap/db` is the same database without the checksum. These of its buckets hold data:
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | a [revision key](revision_key), followed by `t` for a delete | a [`KeyValueRecord`] |
//! | `lease` | the id, big-endian | a [`LeaseRecord`] |
//! | `auth`, `authUsers`, `authRoles` | a name | see [`users`] |
//! | `meta` | `finishedCompactRev`, `scheduledCompactRev` | a revision key |
//! | `meta` | `kvstoreCluster`, which etcd ignores | the writing cluster's id, big-endian |
//! | `meta` | `kvstoreLastEntry`, likewise | the term and index of the last entry, big-endian |
//! | `meta` | `kvstoreHistory`, likewise | the limits of the history, from cluster version 6 on |
//! | `kvstoreSessions`, which etcd ignores | a kind and a position | see [`sessions`] |
//!
//! The `key` bucket is etcd's history. It has every change since the last compaction, and the
//! latest put of each key before that.

mod bolt;
mod reader;
mod sessions;
mod users;
mod writer;

pub use bolt::{MAGIC_END as ETCD_MAGIC_END, has_magic as is_etcd_snapshot};
use bytes::Bytes;
use kvstore_core::types::Revision;
use kvstore_protocol::client::ETCD_CHECKSUM_BYTES;
pub use reader::EtcdSnapshot;
use thiserror::Error;
pub use writer::EtcdSnapshotWriter;

use super::BuildError;

const KEY_BUCKET: &[u8] = b"key";
const LEASE_BUCKET: &[u8] = b"lease";
const META_BUCKET: &[u8] = b"meta";
const MEMBERS_BUCKET: &[u8] = b"members";
const ALARM_BUCKET: &[u8] = b"alarm";
const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
const CLUSTER: &[u8] = b"kvstoreCluster";
const HISTORY: &[u8] = b"kvstoreHistory";
const LAST_ENTRY: &[u8] = b"kvstoreLastEntry";
/// The index of the last applied entry of etcd's log, in the files that kvstore writes. etcd's
/// restore replaces it, and so does every write of etcd.
const APPLIED_INDEX: u64 = 1;

/// The reason why a file cannot be read as a snapshot of etcd.
#[derive(Debug, Error)]
pub enum EtcdSnapshotError {
    /// Reading failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The file ends inside the database or its checksum.
    #[error(
        "it is truncated: it has {found} bytes, but should have {expected}. Save or copy the \
         snapshot again"
    )]
    Truncated {
        /// The size of the file, in bytes.
        found: u64,
        /// The size of the database and its checksum, in bytes.
        expected: u64,
    },
    /// The database does not have the SHA-256 that follows it.
    #[error("it is damaged: its SHA-256 checksum does not match. Use another snapshot")]
    Checksum,
    /// The file has no checksum, and the operator has not accepted that.
    #[error(
        "it has no checksum, so it is truncated or is etcd's member/snap/db. Save the snapshot \
         again"
    )]
    NoChecksum,
    /// The database is inconsistent.
    #[error("it is damaged at offset {offset}: {what}. Use another snapshot")]
    Damaged {
        /// The position of the damaged page or entry in the file, in bytes.
        offset: u64,
        /// A description of the damage.
        what: &'static str,
    },
    /// The database belongs to another program.
    #[error(
        "it is a bbolt database without etcd's buckets. Use the output of `etcdctl snapshot save`"
    )]
    NotEtcd,
    /// The data exceeds the limit that the caller has set.
    #[error("its data needs a quota of {live_bytes} bytes")]
    TooLarge {
        /// The bytes that the keys and leases count towards the quota, or an upper limit on that
        /// number.
        live_bytes: u64,
    },
    /// The file's revision is above [`EtcdSnapshot::MAX_REVISION`].
    #[error(
        "its revision {0} is so high that later writes could overflow it. If a restore by etcd has \
         raised it, use a snapshot from before that restore"
    )]
    Revision(Revision),
    /// kvstore cannot hold the users and roles, for this reason.
    #[error(
        "its users and roles cannot be stored: {0}. Change them in etcd, and save a new snapshot"
    )]
    Users(String),
    /// kvstore cannot hold a key or its value.
    #[error(
        "key {key} cannot be stored: {cause}. Change or delete the key in etcd, and save a new \
         snapshot"
    )]
    Key {
        /// The start of the key, quoted and escaped.
        key: String,
        /// The limit or rule that the key or its value breaks.
        cause: BuildError,
    },
}

/// etcd's message `mvccpb.KeyValue`. The record of a delete has only the key.
#[derive(prost::Message)]
struct KeyValueRecord {
    #[prost(bytes = "bytes", tag = 1)]
    key: Bytes,
    // etcd declares these three as signed. That has the same encoding, and they are never negative.
    #[prost(uint64, tag = 2)]
    create_revision: u64,
    #[prost(uint64, tag = 3)]
    mod_revision: u64,
    #[prost(uint64, tag = 4)]
    version: u64,
    #[prost(bytes = "bytes", tag = 5)]
    value: Bytes,
    #[prost(int64, tag = 6)]
    lease: i64,
}

/// etcd's message `leasepb.Lease`, without the remaining TTL, which etcd stores only on request.
#[derive(prost::Message)]
struct LeaseRecord {
    #[prost(int64, tag = 1)]
    id: i64,
    #[prost(int64, tag = 2)]
    ttl_seconds: i64,
    /// The field of the same name in our own record. etcd skips this unknown tag.
    #[prost(fixed64, tag = 100)]
    key_hash: u64,
}

/// Encodes the position of a change: its revision, `_`, and its `index` within that revision. Both
/// numbers are big-endian, so that the keys sort in the order of the changes.
fn revision_key(revision: Revision, index: u64) -> Vec<u8> {
    [&revision.0.to_be_bytes()[..], b"_", &index.to_be_bytes()].concat()
}

/// Returns the revision in a [`revision_key`] and whether the key marks a delete, or `None` if it
/// is malformed.
fn parse_revision_key(key: &[u8]) -> Option<(Revision, bool)> {
    let (revision, rest) = key.split_first_chunk()?;
    let revision = Revision(i64::from_be_bytes(*revision).try_into().ok()?);
    match rest.strip_prefix(b"_")?.get(size_of::<u64>()..)? {
        b"" => Some((revision, false)),
        b"t" => Some((revision, true)),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
