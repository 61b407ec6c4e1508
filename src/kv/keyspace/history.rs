//! The recent changes to the keys, oldest first. Watches follow them forwards, and reads of the past undo
//! them.
//!
//! ```text
//! record:  length of the previous pair u32 | previous pair (absent for a creation) | new pair (absent for a deletion)
//! ```
//!
//! Records are packed into chunks, which are the items of a copy-on-write tree. So a put appends to one
//! buffer, and a clone takes constant time. Each record also stores the size and digest of everything before
//! it, so dropping any number of records is one subtraction and one cut through the tree.

use std::ops::Bound;
use std::sync::Arc;

use crate::kv::store::{Hash64, Hashed, Keyed, Pair, Tree};
use crate::types::{ClusterTime, Revision};
use crate::wire::client::{Event, EventKind, HistoryInfo};

/// The size limit of the history in a new cluster, in bytes.
pub const DEFAULT_HISTORY_BYTES: u64 = 64 << 20;

/// A history above its limit is cut to `1 / SLACK_DIVISOR` below it, so that most writes drop nothing.
const SLACK_DIVISOR: u64 = 64;
/// The capacity of a chunk, unless a single record is larger. An append copies the last chunk if a clone
/// shares it.
const CHUNK_BYTES: usize = 16 << 10;
/// The bytes that a change counts towards the limit in addition to its record: the size of a [`Slot`].
const SLOT_BYTES: u64 = 32;
/// The hash seeds (domains) of one change and of the whole history.
const CHANGE_DOMAIN: u64 = 20;
const HISTORY_DOMAIN: u64 = 21;

/// The changes from revision [`History::oldest`] to [`History::newest`]. Cloning takes constant time, and the
/// clone does not see later changes or compactions.
///
/// Invariants:
/// - Every change at or after `compacted` is in `chunks`. The first chunk may also hold earlier changes, which
///   are never visible.
/// - No chunk is empty, and a revision changes each key at most once.
/// - `open` is zero between log entries.
#[derive(Clone)]
pub struct History {
    chunks: Tree<Vec<Arc<Chunk>>>,
    /// The revision of the last compaction, or 0 if there was none.
    compacted: Revision,
    newest: Revision,
    /// The number of changes recorded so far for the revision after `newest`.
    open: u32,
    max_bytes: u64,
    /// The sums over all changes ever appended, and over those that were dropped again.
    appended: Sums,
    dropped: Sums,
}

#[derive(Clone, Copy, Default)]
struct Sums {
    bytes: u64,
    digest: u64,
}

/// A change's revision, and the number of changes before it in that revision.
type Position = (Revision, u32);

/// Consecutive records in one buffer.
#[derive(Clone)]
struct Chunk {
    first: Position,
    /// The value of `History::appended.bytes` before the first record.
    bytes_before: u64,
    records: Vec<u8>,
    slots: Vec<Slot>,
}

/// The fixed-size part of a change.
#[derive(Clone, Copy)]
struct Slot {
    revision: Revision,
    nth: u32,
    /// The offset of the record in its chunk.
    start: u32,
    timestamp: ClusterTime,
    /// The value of `History::appended.digest` before this change.
    digest_before: u64,
}

/// One put or deletion of one key, borrowed from a [`History`].
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    revision: Revision,
    timestamp: ClusterTime,
    record: &'a [u8],
}

impl<'a> Change<'a> {
    /// Returns the revision that the change belongs to.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the key that was changed.
    #[must_use]
    pub fn key(&self) -> &'a [u8] {
        Pair::key_of(&self.record[4..])
    }

    /// Returns the change as a watch event. It includes the key's previous state if `with_previous` is set
    /// and the key existed.
    #[must_use]
    pub fn to_event(&self, with_previous: bool) -> Event {
        let (kind, pair) = match self.pair() {
            Some(pair) => (EventKind::Put, pair),
            None => {
                (EventKind::Delete, Pair { key: self.key(), mod_revision: self.revision, ..Pair::default() })
            }
        };
        let previous = self.previous().filter(|_| with_previous).map(Pair::to_key_value);
        Event { kind, pair: pair.to_key_value(), previous }
    }

    /// Returns the key's state before the change, or `None` if the change created it.
    pub(crate) fn previous(&self) -> Option<Pair<'a>> {
        Pair::decode(split_record(self.record)?.0)
    }

    /// Returns the key's state after the change, or `None` if the change deleted it.
    pub(crate) fn pair(&self) -> Option<Pair<'a>> {
        Pair::decode(split_record(self.record)?.1)
    }

    /// Returns the timestamp of the change's log entry, and its record. Snapshots store both.
    pub(crate) fn stored(&self) -> (ClusterTime, &'a [u8]) {
        (self.timestamp, self.record)
    }
}

/// Returns the encodings of a record's previous and new pair.
fn split_record(record: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, pairs) = record.split_first_chunk()?;
    pairs.split_at_checked(u32::from_le_bytes(*length) as usize)
}

impl History {
    /// Creates a history without changes for a store at revision `newest`.
    pub(crate) fn new(compacted: Revision, newest: Revision, max_bytes: u64) -> Self {
        let (appended, dropped) = (Sums::default(), Sums::default());
        Self { chunks: Tree::default(), compacted, newest, open: 0, max_bytes, appended, dropped }
    }

    /// Returns the oldest revision that can be read or watched.
    #[must_use]
    pub fn oldest(&self) -> Revision {
        self.compacted.max(Revision::FIRST)
    }

    /// Returns the store's revision.
    #[must_use]
    pub fn newest(&self) -> Revision {
        self.newest
    }

    /// Returns the size of the changes in bytes, which is close to the memory that they use.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.appended.bytes - self.dropped.bytes
    }

    /// Returns the changes from `revision` onwards in order, without the first `skip` changes of that revision.
    ///
    /// Changes before [`History::oldest`] are missing from the result, so check that first.
    pub fn since(&self, revision: Revision, skip: usize) -> impl Iterator<Item = Change<'_>> {
        let position = (revision, u32::try_from(skip).unwrap_or(u32::MAX)).max((self.compacted, 0));
        self.slots_from(position).map(|(chunk, at)| chunk.change(at))
    }

    fn slots_from(&self, position: Position) -> impl Iterator<Item = (&Chunk, usize)> {
        let first = (position.0 <= self.newest).then(|| self.chunk_with(position)).flatten();
        first.into_iter().flat_map(move |first| {
            let skipped = first.slots.partition_point(|slot| (slot.revision, slot.nth) < position);
            let later =
                self.chunks.range(Bound::Excluded(&first.first)).map(|(chunks, at)| (&*chunks[at], 0));
            let chunks = std::iter::once((first, skipped)).chain(later);
            chunks.flat_map(|(chunk, skipped)| (skipped..chunk.slots.len()).map(move |at| (chunk, at)))
        })
    }

    /// Returns the last chunk that starts at or before `position`, or else the first chunk.
    fn chunk_with(&self, (revision, nth): Position) -> Option<&Chunk> {
        let count = self.chunks.rank(&(revision, nth.saturating_add(1)));
        self.chunks.nth(count.saturating_sub(1)).map(|(chunks, at)| &*chunks[at])
    }

    /// Returns the sums over all changes that were appended before `revision`.
    fn sums_before(&self, revision: Revision) -> Sums {
        self.slots_from((revision, 0)).next().map_or(self.appended, |(chunk, at)| Sums {
            bytes: chunk.bytes_before + u64::from(chunk.slots[at].start) + SLOT_BYTES * at as u64,
            digest: chunk.slots[at].digest_before,
        })
    }

    /// Returns the revision of the last compaction, or 0 if there was none.
    pub(crate) fn compacted(&self) -> Revision {
        self.compacted
    }

    /// Returns the size limit, in bytes.
    pub(crate) fn max_bytes(&self) -> u64 {
        self.max_bytes
    }

    /// Describes the history at the cluster time `now`.
    pub(crate) fn info(&self, now: ClusterTime) -> HistoryInfo {
        let first = self.since(self.oldest(), 0).next();
        let age_ms = first.map_or(0, |change| now.0.saturating_sub(change.timestamp.0));
        HistoryInfo { oldest: self.oldest(), bytes: self.bytes(), max_bytes: self.max_bytes, age_ms }
    }

    /// Returns a hash of the changes, the revisions and the limit.
    pub(crate) fn digest(&self) -> u64 {
        let changes = self.appended.digest.wrapping_sub(self.dropped.digest);
        let numbers = [self.compacted.0, self.newest.0, self.max_bytes, changes];
        numbers.into_iter().fold(Hash64::new(HISTORY_DOMAIN), Hash64::number).finish()
    }

    /// Adds a change to the next revision.
    pub(super) fn record(
        &mut self,
        timestamp: ClusterTime,
        previous: Option<Hashed<'_>>,
        new: Option<Hashed<'_>>,
    ) {
        self.append((self.newest.next(), self.open), timestamp, previous, new);
        self.open += 1;
    }

    /// Completes the next revision, if it has any changes.
    pub(super) fn commit(&mut self) {
        self.newest.0 += u64::from(std::mem::take(&mut self.open) > 0);
    }

    /// Appends a change from a snapshot. Returns `None` if it is invalid or out of order.
    pub(crate) fn restore(
        &mut self,
        revision: Revision,
        timestamp: ClusterTime,
        record: &[u8],
    ) -> Option<()> {
        let last = self.chunks.nth(self.chunks.len().saturating_sub(1));
        let last = last.and_then(|(chunks, at)| chunks[at].slots.last());
        let nth = last.filter(|last| last.revision == revision).map_or(0, |last| last.nth + 1);
        let (previous, new) = split_record(record)?;
        let [previous, new] = [previous, new].map(|pair| match pair {
            [] => Some(None),
            pair => Pair::decode(pair).map(|pair| Some(pair.hashed())),
        });
        let (previous, new) = (previous?, new?);
        let is_in_order =
            (last.map_or(self.oldest(), |last| last.revision)..=self.newest).contains(&revision);
        (is_in_order && previous.or(new).is_some())
            .then(|| self.append((revision, nth), timestamp, previous, new))
    }

    fn append(
        &mut self,
        (revision, nth): Position,
        timestamp: ClusterTime,
        previous: Option<Hashed<'_>>,
        new: Option<Hashed<'_>>,
    ) {
        let sizes = [previous, new].map(|pair| pair.map_or(0, |hashed| hashed.pair.encoded_len()));
        let (size, before) = (4 + sizes[0] + sizes[1], self.appended);
        self.chunks.push(|chunks| {
            if chunks.last().is_none_or(|last| last.records.len() + size > CHUNK_BYTES) {
                let slot_count = chunks.last_mut().and_then(Arc::get_mut).map_or(0, Chunk::seal);
                let (records, slots) =
                    (Vec::with_capacity(size.max(CHUNK_BYTES)), Vec::with_capacity(slot_count));
                chunks.push(Arc::new(Chunk {
                    first: (revision, nth),
                    bytes_before: before.bytes,
                    records,
                    slots,
                }));
            }
            let Chunk { records, slots, .. } =
                Arc::make_mut(chunks.last_mut().expect("a chunk was just added"));
            let start = to_u32(records.len());
            slots.push(Slot { revision, nth, start, timestamp, digest_before: before.digest });
            records.extend_from_slice(&to_u32(sizes[0]).to_le_bytes());
            for hashed in previous.iter().chain(&new) {
                hashed.pair.encode(|part| records.extend_from_slice(part));
            }
        });
        let [previous, new] = [previous, new].map(|pair| pair.map_or(0, |hashed| hashed.hash));
        let numbers = [revision.0, u64::from(nth), timestamp.0, previous, new];
        let hash = numbers.into_iter().fold(Hash64::new(CHANGE_DOMAIN), Hash64::number).finish();
        self.appended =
            Sums { bytes: before.bytes + size as u64 + SLOT_BYTES, digest: before.digest.wrapping_add(hash) };
    }

    /// Sets the size limit. It takes effect through [`History::excess`].
    pub(crate) fn set_max_bytes(&mut self, max_bytes: u64) {
        self.max_bytes = max_bytes;
    }

    /// Returns the revision to compact to if the history exceeds its limit or `capacity_bytes`. The newest
    /// revision is always kept, whatever its size.
    pub(crate) fn excess(&self, capacity_bytes: u64) -> Option<Revision> {
        let max_bytes = self.max_bytes.min(capacity_bytes);
        if self.bytes() <= max_bytes || self.oldest() == self.newest {
            return None;
        }
        Some(self.oldest_within(max_bytes - max_bytes / SLACK_DIVISOR))
    }

    /// Returns the oldest revision from which the changes take at most half of the size limit, or else the newest
    /// revision. A watch that would resume before it is close to being compacted.
    pub(crate) fn horizon(&self) -> Revision {
        self.oldest_within(self.max_bytes / 2)
    }

    /// Returns whether an earlier [`History::horizon`] has been compacted, or is an eighth of the size limit behind.
    pub(crate) fn has_outgrown(&self, horizon: Revision) -> bool {
        horizon < self.oldest() || horizon < self.newest && self.bytes_from(horizon) > self.max_bytes / 8 * 5
    }

    /// Returns the size of the changes from `revision` onwards, in bytes.
    pub(crate) fn bytes_from(&self, revision: Revision) -> u64 {
        self.appended.bytes - self.sums_before(revision).bytes
    }

    /// Returns the oldest revision from which the changes take at most `bytes`, or else the newest revision.
    fn oldest_within(&self, bytes: u64) -> Revision {
        let (mut low, mut high) = (self.oldest().0, self.newest.0);
        while low < high {
            let middle = low.midpoint(high);
            match self.bytes_from(Revision(middle)) <= bytes {
                true => high = middle,
                false => low = middle + 1,
            }
        }
        Revision(low)
    }

    /// Drops the changes before `revision`, which must be between the oldest and the newest revision.
    pub(crate) fn compact(&mut self, revision: Revision) {
        (self.compacted, self.dropped) = (revision, self.sums_before(revision));
        if let Some(first) = self.chunk_with((revision, 0)).map(|chunk| chunk.first) {
            self.chunks.remove_before(&first);
        }
    }
}

impl std::fmt::Debug for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("History")
            .field("oldest", &self.oldest())
            .field("newest", &self.newest)
            .field("bytes", &self.bytes())
            .finish()
    }
}

fn to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a chunk is smaller than 4 GiB")
}

impl Chunk {
    fn change(&self, at: usize) -> Change<'_> {
        let Slot { revision, timestamp, start, .. } = self.slots[at];
        let end = self.slots.get(at + 1).map_or(self.records.len(), |next| next.start as usize);
        Change { revision, timestamp, record: &self.records[start as usize..end] }
    }

    /// Releases the unused capacity of a chunk that gets no more records, and returns its number of records.
    fn seal(&mut self) -> usize {
        self.records.shrink_to_fit();
        self.slots.shrink_to_fit();
        self.slots.len()
    }
}

impl Keyed for Arc<Chunk> {
    type Key = Position;

    fn key(&self) -> &Position {
        &self.first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_charged_its_size_in_memory() {
        assert_eq!(size_of::<Slot>() as u64, SLOT_BYTES);
    }
}
