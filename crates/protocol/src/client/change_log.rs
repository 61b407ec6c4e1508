//! The time and the user that the history records for a revision, and the pages in which a
//! client reads the past in order to show or undo it.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kvstore_core::types::Revision;
use kvstore_wire::layout::{UpTo, layout};

use super::range::{Event, ITEM_BYTES, KeyValue};
use crate::limited_fields::Key;

/// The time and the cause of a revision. The default stands for a revision from before cluster
/// version 6, which has neither.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attribution {
    /// The leader's clock when it proposed the revision, in milliseconds since the Unix epoch, or 0
    /// if that is unknown. Clocks can be wrong, so a later revision may have an earlier time.
    pub unix_ms: u64,
    /// The cause of the revision.
    pub actor: Actor,
}

impl Attribution {
    /// Returns an upper limit on the encoded size, in bytes.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        size_of::<Self>() + if let Actor::User(name) = &self.actor { name.len() } else { 0 }
    }

    /// Returns the time of the revision, if it is known.
    #[must_use]
    pub fn time(&self) -> Option<SystemTime> {
        let elapsed = (self.unix_ms != 0).then_some(Duration::from_millis(self.unix_ms))?;
        SystemTime::UNIX_EPOCH.checked_add(elapsed)
    }
}

/// The cause of a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Actor {
    /// A write while authentication was off, or any revision from before cluster version 6.
    #[default]
    Unknown,
    /// A write of the user with this name, who may have been deleted since.
    User(String),
    /// The end of a lease, which has expired or was revoked.
    LeaseEnd,
}

/// What one revision did to the requested keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The revision.
    pub revision: Revision,
    /// Its time and its cause.
    pub attribution: Attribution,
    /// The number of requested keys that it put.
    pub puts: u64,
    /// The number of requested keys that it deleted.
    pub deletes: u64,
    /// The first requested key that it changed.
    pub key: Bytes,
    /// The value that it put at `key`, cut to [`LogEntry::MAX_VALUE_BYTES`], or `None` if it
    /// deleted that key.
    pub value: Option<Bytes>,
    /// Whether `value` is only the start of the value.
    pub truncated: bool,
}

impl LogEntry {
    /// The most bytes of a value that an entry has.
    pub const MAX_VALUE_BYTES: usize = 1 << 10;

    /// Returns an upper limit on the encoded size, in bytes.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        let value = self.value.as_ref().map_or(0, Bytes::len);
        ITEM_BYTES + self.attribution.payload_bytes() + self.key.len() + value
    }
}

/// Where a [`LogPage`] starts. The default is the start of the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogCursor {
    /// The first revision to read.
    pub revision: Revision,
    /// The number of changes of that revision, to any key, that earlier pages have covered.
    pub skip: u32,
}

/// One page of the response to [`RequestBody::Log`](super::RequestBody::Log).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogPage {
    /// The first revision whose changes the user may read. The page starts no earlier.
    pub oldest: Revision,
    /// The time of the first change from `oldest` on, as in [`Attribution::unix_ms`].
    pub oldest_unix_ms: u64,
    /// The entries, oldest first. The next page may continue the last one, and the list may be
    /// empty even if further pages follow.
    pub entries: Vec<LogEntry>,
    /// The start of the next page, or `None` if this is the last one.
    pub next: Option<LogCursor>,
}

/// One page of the response to [`RequestBody::Changes`](super::RequestBody::Changes).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangePage {
    /// The first revision whose changes the user may read. The page starts no earlier.
    pub oldest: Revision,
    /// Whether the role `root` could read earlier changes.
    pub is_limited: bool,
    /// The changes with their previous pairs, oldest first. In the archive, a pair with a lease has
    /// lost its value. The list may be empty even if further pages follow.
    pub events: Vec<Event>,
    /// The start of the next page, or `None` if this is the last one.
    pub next: Option<LogCursor>,
}

/// One page of the response to [`RequestBody::Past`](super::RequestBody::Past).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PastPage {
    /// The pairs, in the order of their keys. Those with a lease may be missing, or may have lost
    /// their values. The list may be empty even if further pages follow.
    pub pairs: Vec<KeyValue>,
    /// The first key of the next page, or `None` if this is the last one.
    pub next: Option<Bytes>,
}

layout! { struct ChangePage { oldest, is_limited, events, next } }
layout! { struct PastPage { pairs, next: Option<Key> } }
layout! { struct Attribution { unix_ms, actor } }
layout! { enum Actor "actor" { 0 => Unknown, 1 => User(name), 2 => LeaseEnd } }
layout! {
    struct LogEntry {
        revision, attribution, puts, deletes,
        key: Key, value: Option<UpTo<{ LogEntry::MAX_VALUE_BYTES }>>, truncated
    }
}
layout! { struct LogCursor { revision, skip } }
layout! { struct LogPage { oldest, oldest_unix_ms, entries, next } }
