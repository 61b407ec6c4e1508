//! Key ranges, reads of ranges, and the key-value pairs and events that nodes return.

use std::fmt;

use bytes::Bytes;
use kvstore_core::types::{LeaseId, Revision, setters};
use kvstore_wire::MAX_KEY_BYTES;
use kvstore_wire::layout::{UpTo, layout};

use crate::limited_fields::{Key, Value};

/// The maximum length of a range's start or end, in bytes. It exceeds the key limit by one, because
/// the range that follows a key starts at that key plus a zero byte.
pub const MAX_BOUND_BYTES: usize = MAX_KEY_BYTES + 1;

/// The size that is counted for a pair, event or result in addition to its key and value. It is at
/// least the size of the rest of its encoding.
pub const ITEM_BYTES: usize = 64;

/// A key with its value and metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    /// The key, 1 byte to 4 KiB.
    pub key: Bytes,
    /// The value. Empty if the read asked only for keys.
    pub value: Bytes,
    /// The revision that created the key. Deleting the key and putting it again creates it again.
    pub create_revision: Revision,
    /// The revision that last changed the key.
    pub mod_revision: Revision,
    /// The number of puts since the key was created, including the put that created it.
    pub version: u64,
    /// The lease that the key is attached to, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}

impl KeyValue {
    /// Creates a pair whose revisions and version are zero, and which has no lease.
    #[must_use]
    pub fn new(key: Bytes, value: Bytes) -> Self {
        Self { key, value, ..Self::default() }
    }

    setters! {
        with_create_revision(create_revision: Revision),
        with_mod_revision(mod_revision: Revision),
        with_version(version: u64),
        with_lease(lease: LeaseId),
    }

    /// Returns the key as text.
    ///
    /// # Errors
    /// Fails if the key is not UTF-8.
    pub fn key_text(&self) -> Result<&str, std::str::Utf8Error> {
        str::from_utf8(&self.key)
    }

    /// Returns the value as text.
    ///
    /// # Errors
    /// Fails if the value is not UTF-8.
    pub fn value_text(&self) -> Result<&str, std::str::Utf8Error> {
        str::from_utf8(&self.value)
    }

    /// Returns the size of the key and value plus a fixed overhead, which is at least the encoded
    /// size.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        ITEM_BYTES + self.key.len() + self.value.len()
    }
}

layout! {
    struct KeyValue {
        key: Key, value: Value, create_revision, mod_revision, version, lease
    }
}

/// A set of keys that are adjacent in byte order.
///
/// ```
/// # use kvstore_protocol::client::KeyRange;
///
/// assert!(KeyRange::prefix("jobs/").contains(b"jobs/7"));
/// assert!(!KeyRange::between("a", "c").contains(b"c"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyRange {
    /// The lowest key in the range. It may be empty unless `end` is [`RangeEnd::Single`].
    pub start: Bytes,
    /// Where the range ends.
    pub end: RangeEnd,
}

/// The end of a [`KeyRange`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RangeEnd {
    /// The range contains only its start.
    Single,
    /// The range ends before this key. It is empty if this key is not greater than the start.
    Before(Bytes),
    /// The range contains every key from its start on.
    Unbounded,
}

impl KeyRange {
    /// Returns the range that contains only `key`.
    #[must_use]
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self { start: key.into(), end: RangeEnd::Single }
    }

    /// Returns the range of all keys that start with `prefix`. An empty prefix selects every key.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        Self { end: prefix_end(&start).map_or(RangeEnd::Unbounded, RangeEnd::Before), start }
    }

    /// Returns the range from `start` up to, but not including, `end`.
    #[must_use]
    pub fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: RangeEnd::Before(end.into()) }
    }

    /// Returns whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            RangeEnd::Single => key == self.start,
            RangeEnd::Before(end) => *key >= *self.start && *key < **end,
            RangeEnd::Unbounded => *key >= *self.start,
        }
    }

    /// Returns whether the range ends at or before its start, so that it can contain no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(&self.end, RangeEnd::Before(end) if *end <= self.start)
    }

    /// Returns the total size of the start and end, in bytes.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.start.len() + if let RangeEnd::Before(end) = &self.end { end.len() } else { 0 }
    }

    /// Returns a copy of the keys that etcd's fields `key` and `range_end` select. An empty end
    /// selects one key, and a single zero byte selects every key from `key` on.
    #[must_use]
    pub fn from_etcd(key: &[u8], range_end: &[u8]) -> Self {
        let end = match range_end {
            [] => RangeEnd::Single,
            [0] => RangeEnd::Unbounded,
            _ => RangeEnd::Before(Bytes::copy_from_slice(range_end)),
        };
        Self { start: Bytes::copy_from_slice(key), end }
    }

    /// Returns the `range_end` for [`from_etcd`](Self::from_etcd). The range must not be empty.
    #[must_use]
    pub fn etcd_end(&self) -> Bytes {
        match &self.end {
            RangeEnd::Single => Bytes::new(),
            RangeEnd::Unbounded => Bytes::from_static(&[0]),
            RangeEnd::Before(end) => end.clone(),
        }
    }

    /// Copies the start and the end into separate allocations, so that they keep no larger buffer
    /// in memory.
    pub fn detach(&mut self) {
        detach(&mut self.start);
        if let RangeEnd::Before(end) = &mut self.end {
            detach(end);
        }
    }
}

/// Describes the range for people, as in `the prefix "app/"`. A precision, as in `{:.64}`, limits
/// the bytes that are shown of each key.
impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit = f.precision().unwrap_or(usize::MAX);
        let quoted = |key: &[u8]| match key.split_at_checked(limit) {
            Some((shown, [_, ..])) => format!("\"{}\"...", shown.escape_ascii()),
            _ => format!("\"{}\"", key.escape_ascii()),
        };
        let start = quoted(&self.start);
        match &self.end {
            RangeEnd::Single => write!(f, "the key {start}"),
            RangeEnd::Unbounded if matches!(self.start[..], [] | [0]) => f.write_str("all keys"),
            RangeEnd::Unbounded => write!(f, "the keys from {start} on"),
            RangeEnd::Before(end) if prefix_end(&self.start).as_ref() == Some(end) => {
                write!(f, "the prefix {start}")
            }
            RangeEnd::Before(end) => {
                write!(f, "the keys from {start} to before {}", quoted(end))
            }
        }
    }
}

/// Returns the lowest key above all keys that start with `prefix`, or `None` if there is no such
/// key.
fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}

/// Copies `bytes` into its own allocation. See [`super::RequestBody::detach`].
pub(super) fn detach(bytes: &mut Bytes) {
    *bytes = Bytes::copy_from_slice(bytes);
}

layout! { struct KeyRange { start: UpTo<MAX_BOUND_BYTES>, end } }
layout! {
    enum RangeEnd "range end" {
        0 => Single,
        1 => Before(end: UpTo<MAX_BOUND_BYTES>),
        2 => Unbounded,
    }
}

/// A read of the pairs in a key range. The node filters them by revision, sorts them, and then
/// applies the limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    /// The keys to read.
    pub keys: KeyRange,
    /// The revision at which to read, or zero for the current one.
    pub revision: Revision,
    /// The maximum number of pairs to return, or zero for no limit.
    pub limit: u64,
    /// Whether to return the pairs with empty values.
    pub keys_only: bool,
    /// Whether to return only the count, and no pairs.
    pub count_only: bool,
    /// The field by which the pairs are sorted.
    pub sort: SortTarget,
    /// Whether to sort in descending order.
    pub descending: bool,
    /// Returns only the pairs whose `create_revision` is within these bounds.
    pub create: RevisionBounds,
    /// Returns only the pairs whose `mod_revision` is within these bounds.
    pub modified: RevisionBounds,
    /// Whether `keys_only` spares the values of up to [`SHORT_VALUE_BYTES`]. This needs cluster
    /// version 0.7.
    pub short_values: bool,
}

/// The size up to which a value is returned beside a key whose other values are omitted, in bytes.
pub const SHORT_VALUE_BYTES: usize = 32;

impl Range {
    /// Creates a read of all current pairs in `keys`, in ascending order of their keys.
    #[must_use]
    pub fn new(keys: KeyRange) -> Self {
        Self {
            keys,
            revision: Revision(0),
            limit: 0,
            keys_only: false,
            count_only: false,
            sort: SortTarget::Key,
            descending: false,
            create: RevisionBounds::default(),
            modified: RevisionBounds::default(),
            short_values: false,
        }
    }

    setters! {
        with_revision(revision: Revision),
        with_limit(limit: u64),
        with_keys_only(keys_only: bool),
        with_count_only(count_only: bool),
        with_sort(sort: SortTarget),
        with_descending(descending: bool),
        with_create(create: RevisionBounds),
        with_modified(modified: RevisionBounds),
        with_short_values(short_values: bool),
    }
}

layout! {
    sized struct Range {
        keys, revision, limit, keys_only, count_only, sort, descending, create, modified;
        #[since(7)] short_values
    }
}

/// The field of a [`KeyValue`] by which a [`Range`] is sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortTarget {
    /// The key, in byte order.
    #[default]
    Key,
    /// The version.
    Version,
    /// The revision that created the key.
    Create,
    /// The revision that last changed the key.
    Mod,
    /// The value, in byte order.
    Value,
}

layout! {
    enum SortTarget "sort target" {
        0 => Key,
        1 => Version,
        2 => Create,
        3 => Mod,
        4 => Value,
    }
}

/// Inclusive bounds on a revision. The default contains every revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RevisionBounds {
    /// The lowest revision, or zero for no lower bound.
    pub min: Revision,
    /// The highest revision, or zero for no upper bound.
    pub max: Revision,
}

impl RevisionBounds {
    /// Returns whether `revision` is within the bounds.
    #[must_use]
    pub fn contains(self, revision: Revision) -> bool {
        revision >= self.min && (self.max == Revision(0) || revision <= self.max)
    }
}

layout! { struct RevisionBounds { min, max } }

/// The result of a [`Range`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// The pairs, in the requested order.
    pub pairs: Vec<KeyValue>,
    /// Whether more pairs matched than were returned. If there are fewer pairs than the limit, the
    /// page was full, and the client continues at the same revision.
    pub more: bool,
    /// The number of keys in the range, before the limit and the revision bounds are applied.
    pub count: u64,
}

impl RangeResult {
    /// Creates a result from its fields.
    #[must_use]
    pub fn new(pairs: Vec<KeyValue>, more: bool, count: u64) -> Self {
        Self { pairs, more, count }
    }

    /// Returns the size of the keys and values plus a fixed overhead, which is at least the encoded
    /// size.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        ITEM_BYTES + self.pairs.iter().map(KeyValue::payload_bytes).sum::<usize>()
    }
}

layout! { struct RangeResult { pairs, more, count } }

/// A change to one key, as a watch reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Whether the key was put or deleted.
    pub kind: EventKind,
    /// The pair after the change. For a delete, only `key` and `mod_revision` are set. In both
    /// cases `mod_revision` is the revision of the event.
    pub pair: KeyValue,
    /// The pair before the change, if the key existed and the watch asked for previous values.
    pub previous: Option<KeyValue>,
}

impl Event {
    /// Creates an event from its fields.
    #[must_use]
    pub fn new(kind: EventKind, pair: KeyValue, previous: Option<KeyValue>) -> Self {
        Self { kind, pair, previous }
    }

    /// Returns the size of the keys and values plus a fixed overhead, which is at least the encoded
    /// size. A watch's credit is counted in this unit.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.pair.payload_bytes() + self.previous.as_ref().map_or(0, KeyValue::payload_bytes)
    }
}

layout! { struct Event { kind, pair, previous } }

/// The type of an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted, by a request or because its lease ended.
    Delete,
}

layout! {
    enum EventKind "event type" {
        0 => Put,
        1 => Delete,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns every string of up to `length` bytes from an alphabet that includes both extreme
    /// bytes.
    fn strings(length: usize) -> Vec<Vec<u8>> {
        let mut all = vec![Vec::new()];
        if length > 0 {
            for rest in strings(length - 1) {
                all.extend([0, 1, 0xFE, 0xFF].map(|first| [&[first], &rest[..]].concat()));
            }
        }
        all
    }

    #[test]
    fn prefix_range_contains_exactly_the_keys_with_that_prefix() {
        for prefix in strings(2) {
            let range = KeyRange::prefix(prefix.clone());
            for key in strings(3) {
                assert_eq!(range.contains(&key), key.starts_with(&prefix), "{prefix:?} {key:?}");
            }
        }
    }

    #[test]
    fn inverted_range_is_empty() {
        let range = KeyRange::between("b", "a");
        assert!(range.is_empty() && !range.contains(b"a") && !range.contains(b"b"));
        assert!(KeyRange::between("a", "a").is_empty());
        assert!(!KeyRange::key("a").is_empty());
    }
}
