//! The paged responses behind `kv_client du` and `kv_client locks`, which show what fills the store
//! and who keeps its leased keys alive.
//!
//! A node limits the work of each page, and keeps nothing between pages. Each page shows the store
//! as it is when that page is read.

use std::net::SocketAddr;
use std::ops::AddAssign;

use bytes::Bytes;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_wire::layout::{UpTo, layout};

use super::prefix::shared_length;
use super::range::{ITEM_BYTES, MAX_BOUND_BYTES, SHORT_VALUE_BYTES};
use crate::limited_fields::Key;

/// The space that a group of keys and their history use, counted as for the
/// [`quota`](super::quota).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceUsage {
    /// The number of keys that exist.
    pub keys: u64,
    /// The bytes that the existing keys count towards the quota.
    pub live_bytes: u64,
    /// The number of puts and deletions in the history, including those of deleted keys.
    pub changes: u64,
    /// The bytes that the puts and deletions count towards the size of the history.
    pub history_bytes: u64,
}

impl SpaceUsage {
    /// Returns the live data plus the history, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.live_bytes.saturating_add(self.history_bytes)
    }
}

impl AddAssign for SpaceUsage {
    fn add_assign(&mut self, other: Self) {
        self.keys = self.keys.saturating_add(other.keys);
        self.live_bytes = self.live_bytes.saturating_add(other.live_bytes);
        self.changes = self.changes.saturating_add(other.changes);
        self.history_bytes = self.history_bytes.saturating_add(other.history_bytes);
    }
}

/// The usage of the keys that share the next segment after the requested prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentUsage {
    /// The [segments](super::prefix) that all keys of this group share after the requested prefix,
    /// up to the next `/` or `:` at most. It is empty for the key that equals the prefix.
    pub segment: Bytes,
    /// The space that the keys of this group use.
    pub usage: SpaceUsage,
}

impl SegmentUsage {
    /// Adds `usage` to this segment if it is the usage of further keys of this segment, and returns
    /// whether it is. Those keys consist of `prefix` followed by `rest`.
    pub fn absorb(&mut self, prefix: &[u8], rest: &[u8], usage: SpaceUsage) -> bool {
        let Some(length) = shared_length(prefix, &self.segment, rest) else { return false };
        self.segment.truncate(length);
        self.usage += usage;
        true
    }
}

/// Where a [`UsagePage`] starts. The default is the start of the first page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageCursor {
    /// The first key to count.
    pub key: Bytes,
    /// The first revision whose change of `key` is counted. It is needed because one key can have
    /// more changes than fit in a page.
    pub revision: Revision,
}

/// One page of the response to [`RequestBody::Usage`](super::RequestBody::Usage).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsagePage {
    /// The segments in key order. The last one may continue as the first of the next page.
    pub segments: Vec<SegmentUsage>,
    /// The start of the next page, or `None` if this is the last one.
    pub next: Option<UsageCursor>,
    /// What all leases count towards the quota, in bytes. They belong to no prefix, so this is 0 for
    /// a user without the role `root`.
    pub lease_bytes: u64,
}

impl UsagePage {
    /// Returns an upper limit on the encoded size, in bytes.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        let segments = self.segments.iter().map(|item| ITEM_BYTES + item.segment.len());
        ITEM_BYTES + segments.sum::<usize>() + self.next.as_ref().map_or(0, |next| next.key.len())
    }
}

/// The way by which the last grant or renewal of a lease has reached the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseOrigin {
    /// The current leader has no record of a grant or renewal of the lease, or the request's user
    /// may not see it.
    Unknown,
    /// A connection from this `HOST:PORT`, which belongs to a client or to a gateway.
    Address(String),
    /// The member with this name has relayed the request, or runs the gateway that sent it.
    Member(String),
}

/// A key that is attached to a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeasedKey {
    /// The key.
    pub key: Bytes,
    /// The revision that created the key.
    pub create_revision: Revision,
    /// The size of the key's value, in bytes.
    pub value_bytes: u64,
    /// The time since the key was created, in milliseconds of cluster time.
    pub age_ms: u64,
    /// Whether `age_ms` is exact. It is only a lower limit once the key's creation has been dropped
    /// from the history.
    pub is_age_exact: bool,
    /// The key's lease.
    pub lease: LeaseId,
    /// The TTL that the lease was granted with, in milliseconds.
    pub ttl_ms: u64,
    /// The time until the lease expires unless it is renewed, in milliseconds.
    pub remaining_ms: u64,
    /// The address of the caller for which a proxy has granted the lease, if the proxy knew it.
    pub caller_address: Option<SocketAddr>,
    /// Whether a proxy has granted the lease.
    pub is_proxied: bool,
    /// The user that last granted or renewed the lease or, if `origin` is unknown, the user that
    /// the lease is charged to. It is `None` if there is no such user.
    pub user: Option<String>,
    /// The way by which the lease's last grant or renewal has reached the leader.
    pub origin: LeaseOrigin,
    /// Whether the node has made the lease for the TTL of a key.
    pub is_key_lease: bool,
    /// The key's value if it has at most [`SHORT_VALUE_BYTES`], and otherwise nothing.
    pub short_value: Bytes,
}

impl LeasedKey {
    /// An upper limit on the encoded size of all fields except the key, in bytes.
    pub const OVERHEAD_BYTES: usize = 680;
}

/// One page of the response to [`RequestBody::LeasedKeys`](super::RequestBody::LeasedKeys).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeasedKeysPage {
    /// The keys in byte order. The list may be empty even if further pages follow.
    pub keys: Vec<LeasedKey>,
    /// The key at which the next page starts, or `None` if this is the last one.
    pub next: Option<Bytes>,
}

impl LeasedKeysPage {
    /// Returns an upper limit on the encoded size, in bytes.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        let keys = self.keys.iter().map(|item| LeasedKey::OVERHEAD_BYTES + item.key.len());
        ITEM_BYTES + keys.sum::<usize>() + self.next.as_ref().map_or(0, Bytes::len)
    }
}

layout! { struct SpaceUsage { keys, live_bytes, changes, history_bytes } }
layout! { sized struct SegmentUsage { segment: UpTo<MAX_BOUND_BYTES>, usage } }
layout! { struct UsageCursor { key: UpTo<MAX_BOUND_BYTES>, revision } }
layout! { sized struct UsagePage { segments, next, lease_bytes } }
layout! {
    enum LeaseOrigin "lease origin" { 0 => Unknown, 1 => Address(address), 2 => Member(name) }
}
layout! {
    sized struct LeasedKey {
        key: Key, create_revision, value_bytes, age_ms, is_age_exact,
        lease, ttl_ms, remaining_ms, caller_address, is_proxied, user, origin;
        is_key_lease, short_value: UpTo<SHORT_VALUE_BYTES>
    }
}
layout! { sized struct LeasedKeysPage { keys, next: Option<Key> } }
