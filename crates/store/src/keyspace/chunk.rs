//! A few thousand consecutive changes of the history, with an index by key.
//!
//! A change is stored as its key's previous pair (unless it creates the key), followed by the new
//! pair (unless it deletes the key). Long values are shared with the store and with the
//! neighbouring changes of the same key.

use bytes::Bytes;
use kvstore_core::types::{ClusterTime, LeaseId, Revision};
use kvstore_protocol::client::{Actor, Attribution, Event, EventKind, KeyRange, RangeEnd};

use crate::store::{KeyValues, Leaf, Pair, Span, shrink};

/// A chunk is full at this many changes. Fewer would make more chunks for a read of the past to
/// search, and more would make inserting into the index slow.
const MAX_CHANGES: usize = 4096;
/// A chunk is also full at this size in bytes, not counting the long values that it shares. If a
/// clone of the history shares the chunk, an append must first copy up to this much.
pub(super) const MAX_PACKED_BYTES: usize = 512 << 10;
/// A chunk is also full once its changes add this many bytes to the size of the history. The limit
/// is needed because a compaction frees only whole chunks.
const MAX_BYTES: u64 = 8 << 20;

/// A reader uses a chunk's index only if its search finds at most `1 / SPARSE_DIVISOR` of the
/// changes. Sorting more matches by age would take longer than examining all changes.
const SPARSE_DIVISOR: usize = 8;

/// A change's revision, and the number of changes before it in that revision.
pub(super) type Position = (Revision, u32);

/// A change's key and revision. They identify it, because a revision changes each key at most once.
pub(crate) type KeyAndRevision<'a> = (&'a [u8], Revision);

/// What a change did to its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Create,
    Update,
    Delete,
}

/// The size in bytes and the digest of all changes up to some point. Subtracting the `Sums` of two
/// points gives those of the changes between them.
#[derive(Clone, Copy, Default)]
pub(super) struct Sums {
    pub(super) bytes: u64,
    pub(super) digest: u64,
}

/// The start of a revision's changes in a chunk.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    pub(super) revision: Revision,
    pub(super) timestamp: ClusterTime,
    pub(super) before: Sums,
    /// See [`Attribution::unix_ms`].
    unix_ms: u64,
    /// The index of the revision's cause in `Chunk::actors`.
    actor: u16,
    change: u16,
}

impl Mark {
    /// Returns the index in `Chunk::changes` of the revision's first change in this chunk.
    fn change(&self) -> usize {
        self.change.into()
    }
}

/// Consecutive changes of the history.
///
/// Invariants:
/// - `changes` is not empty, and `marks` has one element for each of their revisions.
/// - `by_key[kind]` lists the changes of that kind, sorted by key and then by age.
#[derive(Clone, Default)]
pub(super) struct Chunk {
    pub(super) first: Position,
    /// The position at which the *run* of the chunk's last change starts. A run is the longest
    /// sequence of changes with ascending keys that ends at that change. It may start in an earlier
    /// chunk.
    pub(super) run_start: Position,
    /// What the changes have added to the store's digest, as a wrapping sum.
    pub(super) digest_change: u64,
    pairs: KeyValues,
    /// Each change is identified by the position of its first pair in `pairs`.
    changes: Vec<(u16, Kind)>,
    by_key: [Vec<u16>; 3],
    marks: Vec<Mark>,
    /// The distinct causes of the revisions, and their indexes in sorted order.
    actors: Vec<Actor>,
    by_actor: Vec<u16>,
}

/// One put or deletion of one key, borrowed from a [`History`](super::History).
#[derive(Clone, Copy)]
pub struct Change<'a> {
    mark: &'a Mark,
    chunk: &'a Chunk,
    at: usize,
    kind: Kind,
}

/// A change that may concern the keys that a reader follows. See
/// [`History::candidates`](super::History::candidates).
pub struct Candidate<'a> {
    /// The change, whose key the reader must still check.
    pub change: Change<'a>,
    /// The number of earlier changes in its revision.
    pub nth: usize,
    /// The approximate number of keys that were examined to get here from the last candidate.
    pub examined: usize,
}

impl<'a> Change<'a> {
    /// Returns the revision that the change belongs to.
    #[inline]
    pub fn revision(&self) -> Revision {
        self.mark.revision
    }

    /// Returns the key that was changed.
    pub fn key(&self) -> &'a [u8] {
        self.chunk.pairs.key(self.at)
    }

    /// Returns the change as a watch event. It includes the key's previous state if `with_previous`
    /// is set and the key existed.
    pub fn to_event(&self, with_previous: bool) -> Event {
        let (kind, pair) = match self.pair() {
            Some(pair) => (EventKind::Put, pair),
            None => (
                EventKind::Delete,
                Pair { key: self.key(), mod_revision: self.revision(), ..Pair::default() },
            ),
        };
        let previous = if with_previous { self.previous().map(Pair::to_key_value) } else { None };
        Event { kind, pair: pair.to_key_value(), previous }
    }

    /// Returns the time of day and the cause of the change's revision.
    pub fn attribution(&self) -> Attribution {
        let actor = self.chunk.actors[usize::from(self.mark.actor)].clone();
        Attribution { unix_ms: self.mark.unix_ms, actor }
    }

    /// Returns whether the key had no lease before the change, or has none after it.
    pub(crate) fn is_permanent(&self) -> bool {
        self.previous().into_iter().chain(self.pair()).any(|pair| pair.lease == LeaseId::NONE)
    }

    /// Returns the timestamp of the change's log entry.
    pub(crate) fn timestamp(&self) -> ClusterTime {
        self.mark.timestamp
    }

    /// Returns the key's state before the change, or `None` if the change created it.
    pub fn previous(&self) -> Option<Pair<'a>> {
        (self.kind != Kind::Create).then(|| self.chunk.pairs.pair(self.at))
    }

    /// Returns the key's state after the change, or `None` if the change deleted it.
    pub fn pair(&self) -> Option<Pair<'a>> {
        (self.kind != Kind::Delete)
            .then(|| self.chunk.pairs.pair(self.at + usize::from(self.kind == Kind::Update)))
    }
}

impl Chunk {
    /// Creates a chunk whose first change must be pushed next.
    pub(super) fn new(first: Position) -> Self {
        Self { first, ..Self::default() }
    }

    /// Returns whether the change at `next` must go into a new chunk. `sums` covers the whole
    /// history so far.
    pub(super) fn is_full(&self, next: Position, sums: Sums) -> bool {
        // A chunk that holds the end of a large revision takes no later revision, so that
        // compacting the large one frees all its chunks.
        next.1 == 0 && self.first.1 as usize >= MAX_CHANGES
            || self.changes.len() == MAX_CHANGES
            || self.pairs.packed_bytes() >= MAX_PACKED_BYTES
            || sums.bytes - self.marks[0].before.bytes >= MAX_BYTES
    }

    /// Returns the key of the last change.
    pub(super) fn last_key(&self) -> &[u8] {
        self.pairs.key(self.pairs.len() - 1)
    }

    /// Releases the unused capacity of a chunk that is full.
    pub(super) fn seal(&mut self) {
        self.pairs.shrink();
        shrink(&mut self.changes);
        shrink(&mut self.marks);
        for index in &mut self.by_key {
            shrink(index);
        }
    }

    /// Appends a change, which must have at least one pair. `before` are the sums of all earlier
    /// changes.
    pub(super) fn push(
        &mut self,
        (revision, timestamp): (Revision, ClusterTime),
        attribution: &Attribution,
        before: Sums,
        [previous, new]: [Option<Pair<'_>>; 2],
    ) {
        if self.marks.last().is_none_or(|last| last.revision != revision) {
            let (unix_ms, actor) = (attribution.unix_ms, self.index_of(&attribution.actor));
            let change = self.changes.len() as u16;
            self.marks.push(Mark { revision, timestamp, before, unix_ms, actor, change });
        }
        let kind = match (previous, new) {
            (None, _) => Kind::Create,
            (_, None) => Kind::Delete,
            _ => Kind::Update,
        };
        let at = u16::try_from(self.pairs.len()).expect("a chunk has at most two pairs per change");
        for pair in previous.into_iter().chain(new) {
            self.pairs.push(pair);
        }
        self.changes.push((at, kind));

        let is_earlier = |other: &u16| self.pairs.key((*other).into()) <= self.pairs.key(at.into());
        let index = &mut self.by_key[kind as usize];
        // Check the end of the index first, because large deletes and bulk loads arrive in key
        // order.
        let is_last = index.last().is_none_or(is_earlier);
        index.insert(if is_last { index.len() } else { index.partition_point(is_earlier) }, at);
    }

    /// Returns the index of `actor` in `actors`, and adds it if it is new.
    fn index_of(&mut self, actor: &Actor) -> u16 {
        let found = self.by_actor.binary_search_by_key(&actor, |at| &self.actors[usize::from(*at)]);
        let place = found.unwrap_or_else(|place| {
            self.by_actor.insert(place, self.actors.len() as u16);
            self.actors.push(actor.clone());
            place
        });
        self.by_actor[place]
    }

    /// Returns the changes at and after `position`.
    pub(super) fn tail(&self, (revision, nth): Position) -> Tail<'_> {
        if (revision, nth) <= self.first {
            return Tail { chunk: self, mark: 0, change: 0 };
        }
        let start_of = |mark: usize| self.marks.get(mark).map_or(self.changes.len(), Mark::change);
        let mark = self.marks.partition_point(|mark| mark.revision < revision);
        let skipped = match self.marks.get(mark) {
            Some(found) if found.revision == revision => {
                nth - if mark == 0 { self.first.1 } else { 0 }
            }
            _ => 0,
        };
        Tail {
            chunk: self,
            mark,
            change: start_of(mark + 1).min(start_of(mark) + skipped as usize),
        }
    }
}

/// The changes of a chunk from some position on. There may be none.
#[derive(Clone, Copy)]
pub(super) struct Tail<'a> {
    chunk: &'a Chunk,
    mark: usize,
    change: usize,
}

impl<'a> Tail<'a> {
    /// Returns the mark of the revision at which the tail starts.
    pub(super) fn mark(self) -> Option<&'a Mark> {
        self.chunk.marks.get(self.mark)
    }

    /// Returns the changes, oldest first.
    pub(super) fn changes(self) -> impl Iterator<Item = Change<'a>> {
        let Chunk { changes, marks, .. } = self.chunk;
        let mut mark = self.mark;
        (self.change..changes.len()).map(move |change| {
            if marks.get(mark + 1).is_some_and(|next| next.change() == change) {
                mark += 1;
            }
            let (at, kind) = changes[change];
            Change { mark: &marks[mark], chunk: self.chunk, at: at.into(), kind }
        })
    }

    /// Returns the tail's first change and all its changes to `keys`, oldest first. If searching
    /// the index would not save time, it returns every change of the tail instead.
    pub(super) fn candidates(self, keys: &Span) -> impl Iterator<Item = Candidate<'a>> + use<'a> {
        let Chunk { first, changes, marks, by_key, .. } = self.chunk;
        let mut consecutive = self.change..changes.len();
        let mut selected = Vec::new();
        let mut searched = 0;
        let search_cost = 2 * by_key.len() * self.search_steps() as usize;
        if consecutive.len() > search_cost {
            let keys = keys.to_range();
            let found =
                [Kind::Create, Kind::Update, Kind::Delete].map(|kind| self.search(kind, &keys));
            let count: usize = found.iter().map(|found| found.len()).sum();
            searched = search_cost;
            if count <= consecutive.len() / SPARSE_DIVISOR {
                let index_of = |at: &u16| changes.partition_point(|(other, _)| other < at);
                let indexes = found.into_iter().flatten().map(index_of);
                selected.extend(indexes.filter(|index| *index > self.change));
                selected.sort_unstable();
                searched += count;
                consecutive.end = self.change + 1;
            }
        }
        let mut mark = self.mark;
        consecutive.chain(selected).map(move |index| {
            let has_begun = |mark: &Mark| mark.change() <= index;
            if marks.get(mark + 2).is_some_and(has_begun) {
                mark = marks.partition_point(has_begun) - 1;
            } else if marks.get(mark + 1).is_some_and(has_begun) {
                mark += 1;
            }
            let in_earlier_chunks = if mark == 0 { first.1 as usize } else { 0 };
            let (at, kind) = changes[index];
            Candidate {
                change: Change { mark: &marks[mark], chunk: self.chunk, at: at.into(), kind },
                nth: in_earlier_chunks + index - marks[mark].change(),
                examined: 1 + std::mem::take(&mut searched),
            }
        })
    }

    /// Returns the changes of this kind from `start` onwards, ordered by key and then by revision.
    /// Each comes with whether it is the first change of its revision.
    pub(super) fn by_key(
        self,
        kind: Kind,
        start: KeyAndRevision<'_>,
    ) -> impl Iterator<Item = (Change<'a>, bool)> + use<'a> {
        let Chunk { first, pairs, changes, marks, by_key, .. } = self.chunk;
        let change_at = move |at: &u16| {
            let index = changes.partition_point(|(other, _)| other < at);
            let mark = &marks[marks.partition_point(|mark| mark.change() <= index) - 1];
            let is_first = mark.change() == index && (index > 0 || first.1 == 0);
            (Change { mark, chunk: self.chunk, at: (*at).into(), kind }, is_first)
        };
        let is_before = |at: &u16| {
            let order = pairs.key((*at).into()).cmp(start.0);
            order.then_with(|| change_at(at).0.revision().cmp(&start.1)).is_lt()
        };
        let index = &by_key[kind as usize];
        let rest = index[index.partition_point(is_before)..].iter();
        rest.filter(move |at| self.contains(**at)).map(change_at)
    }

    /// Returns what the changes have added to the store's digest.
    pub(super) fn digest_change(self) -> u64 {
        if self.change == 0 {
            return self.chunk.digest_change;
        }
        let hash = |pair: Option<Pair<'_>>| pair.map_or(0, |pair| pair.hashed().hash);
        let added =
            self.changes().map(|change| hash(change.pair()).wrapping_sub(hash(change.previous())));
        added.fold(0, u64::wrapping_add)
    }

    /// Returns the number of steps in a search of the index.
    pub(super) fn search_steps(self) -> u32 {
        self.chunk.changes.len().ilog2() + 1
    }

    /// Returns the number of changes of this kind to `keys`.
    pub(super) fn count(self, kind: Kind, keys: &KeyRange) -> u64 {
        let found = self.search(kind, keys);
        if self.change == 0 {
            return found.len() as u64;
        }
        found.iter().filter(|at| self.contains(**at)).count() as u64
    }

    /// Returns the oldest change of this kind to each of `keys`, in ascending or descending key
    /// order. Each change is given as the position of its first pair in `Chunk::pairs`.
    fn oldest(
        self,
        kind: Kind,
        keys: &KeyRange,
        descending: bool,
    ) -> impl Iterator<Item = usize> + use<'a> {
        let key = move |at: &u16| self.chunk.pairs.key((*at).into());
        let mut rest = self.search(kind, keys);
        // Comparing positions is much cheaper than reading keys, and the tail of a transaction that
        // reads its own revision has only a few of the chunk's changes.
        let is_in_tail = move |at: &u16| self.contains(*at);
        if keys.end == RangeEnd::Single {
            // The changes of one key are sorted by age, so they need no scan.
            rest = &rest[rest.partition_point(|at| !is_in_tail(at))..];
        }
        std::iter::from_fn(move || {
            let oldest = if descending {
                rest = &rest[..=rest.iter().rposition(is_in_tail)?];
                let next = key(rest.last()?);
                let changes = rest.split_off(rest.partition_point(|at| key(at) < next)..)?;
                changes[changes.partition_point(|at| !is_in_tail(at))]
            } else {
                rest = &rest[rest.iter().position(is_in_tail)?..];
                let oldest = rest.split_off_first()?;
                let has_same_key = |at: &u16| key(at) == key(oldest);
                if rest.first().is_some_and(has_same_key) {
                    rest = &rest[rest.partition_point(has_same_key)..];
                }
                *oldest
            };
            Some(oldest.into())
        })
    }

    /// Returns the pair that the oldest update or delete (`kind`) replaced at each of `keys`, in
    /// ascending or descending key order.
    pub(super) fn replaced(
        self,
        kind: Kind,
        keys: &KeyRange,
        descending: bool,
    ) -> impl Iterator<Item = Pair<'a>> + use<'a> {
        self.oldest(kind, keys, descending).map(move |at| self.chunk.pairs.pair(at))
    }

    /// Returns the pair that `revision` put at `key`, if that change is in the tail. The tail must
    /// start at `revision`.
    pub(super) fn put_by(self, revision: Revision, key: &[u8]) -> Option<Pair<'a>> {
        let is_wanted = |pair: &Pair<'_>| pair.mod_revision == revision && pair.key == key;
        // Most revisions have only one change.
        self.changes().next()?.pair().filter(is_wanted).or_else(|| {
            let keys = KeyRange::key(Bytes::copy_from_slice(key));
            let updated = self.oldest(Kind::Update, &keys, false).map(|at| at + 1);
            let put = updated.chain(self.oldest(Kind::Create, &keys, false));
            put.map(|at| self.chunk.pairs.pair(at)).find(is_wanted)
        })
    }

    fn contains(self, at: u16) -> bool {
        self.chunk.changes.get(self.change).is_some_and(|(first, _)| *first <= at)
    }

    /// Returns the whole chunk's changes of this kind to `keys`.
    fn search(self, kind: Kind, keys: &KeyRange) -> &'a [u16] {
        let key = |at: &u16| self.chunk.pairs.key((*at).into());
        let index = &self.chunk.by_key[kind as usize];
        let rest = &index[index.partition_point(|at| *key(at) < *keys.start)..];
        let is_within = |at: &u16| match &keys.end {
            RangeEnd::Single => *key(at) == *keys.start,
            RangeEnd::Before(end) => *key(at) < **end,
            RangeEnd::Unbounded => true,
        };
        if rest.last().is_none_or(is_within) {
            rest
        } else {
            &rest[..rest.partition_point(is_within)]
        }
    }
}
