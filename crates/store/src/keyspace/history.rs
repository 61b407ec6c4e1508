//! The recent changes to the keys, oldest first. Watches follow them forwards, and reads of the
//! past undo them.
//!
//! Changes are packed into [chunks](super::chunk), which clones share. Each revision also stores
//! the size and digest of everything before it, so dropping any number of revisions is one
//! subtraction.
//!
//! A compaction only moves the replicated start of the history. The changes before it are
//! *retained* until the node calls [`History::release`], so that its watches and scans can finish
//! reading them.
//!
//! An *automatic* history does not compact a revision that reaches the age limit. The revision
//! moves into the *older part*, which has its own limits, and which a user may read only from its last
//! new permission on. What that part drops for its size goes to the [archive](super::archive).

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use kvstore_core::types::{ClusterTime, Revision};
use kvstore_protocol::client::{Actor, Attribution, HistoryInfo};
use kvstore_wire::layout::layout;

use super::chunk::{Candidate, Change, Chunk, KeyAndRevision, Kind, Mark, Position, Sums, Tail};
use crate::store::{Hash64, Hashed, Pair, SharedValue, Span};

/// How long a revision stays readable after the next revision has replaced it, unless the cluster
/// sets another time. Kubernetes compacts every five minutes, to the revision of five minutes ago.
pub const DEFAULT_HISTORY_AGE_MS: u64 = 10 * 60 * 1000;

/// The limits on the older part of an automatic history. It is dropped beyond this age, and while
/// the whole history exceeds this size or the quota divided by this number.
pub(super) const OLDER_AGE_MS: u64 = 30 * 24 * 60 * 60 * 1000;
const OLDER_BYTES: u64 = 32 << 20;
const OLDER_QUOTA_DIVISOR: u64 = 8;

/// The history is cut in steps of `1 / SLACK_DIVISOR` of its limits, so that most writes drop
/// nothing.
const SLACK_DIVISOR: u64 = 64;
/// As in etcd, a watch can start at the compacted revision, unless that revision's changes exceed
/// this size. Without this limit, deleting everything and then compacting would free no memory.
const MAX_COMPACTED_REVISION_BYTES: u64 = 8 << 20;
/// If the newest revision alone exceeds the size limit of the history, a watch can still start at
/// it, unless its changes also exceed this size.
const MAX_NEWEST_REVISION_BYTES: u64 = 2 << 20;
/// The bytes that each revision adds to the size of the history besides its pairs, and the further
/// bytes if it has an attribution. Together they are the size of a [`Mark`]. They are separate
/// because cluster versions below 6 count only the first, and a replay must compact alike.
const MARK_BYTES: u64 = 40;
const ATTRIBUTION_BYTES: u64 = 8;
/// The hash seeds (domains) of one change, of the whole history and of one attribution.
const CHANGE_DOMAIN: u64 = 20;
const HISTORY_DOMAIN: u64 = 21;
const ATTRIBUTION_DOMAIN: u64 = 29;

/// The changes up to revision [`History::newest`]. Cloning copies one pointer per chunk, and the
/// clone does not see later changes or compactions.
///
/// Invariants:
/// - `retained` is not after `start`. Every change from there on is in `chunks`. The first chunk
///   may also hold earlier changes, which are never visible.
/// - A revision changes each key at most once.
/// - `open`, the number of changes in the incomplete revision, is zero between log entries.
#[derive(Clone)]
pub struct History {
    chunks: VecDeque<Arc<Chunk>>,
    start: Start,
    newest: Revision,
    /// The number of changes recorded so far for the revision after `newest`.
    open: u32,
    /// How large and how old the history may become. Lowering a limit drops nothing by itself:
    /// [`History::trim`] enforces the limits at the end of the log entry.
    pub(crate) limits: HistoryLimits,
    /// The oldest revision that is not in the older part, or 0 if there has been no such part. It
    /// stays if the history stops being automatic, so that nothing becomes readable again.
    pub(crate) recent: Revision,
    /// Whether a long value counts towards the size even before it is replaced.
    pub(super) counts_new_values: bool,
    /// The sums over all changes ever appended.
    appended: Sums,
    // The remaining fields are local: they are in neither snapshots nor the digest.
    retained: Start,
    /// The changes before this revision must not be retained.
    forgotten: Revision,
    /// The age limit has been applied to the revisions that were replaced before this time.
    expired_before: ClusterTime,
    /// The attribution of the changes that are appended next.
    pub(crate) attribution: Attribution,
}

/// The cluster's settings for how much history it keeps.
#[derive(Clone, Copy)]
pub(crate) struct HistoryLimits {
    pub(crate) max_bytes: u64,
    pub(crate) max_age_ms: u64,
    pub(crate) is_automatic: bool,
}

layout! { struct HistoryLimits { max_bytes, max_age_ms, is_automatic } }

impl Default for HistoryLimits {
    fn default() -> Self {
        Self { max_bytes: u64::MAX, max_age_ms: DEFAULT_HISTORY_AGE_MS, is_automatic: false }
    }
}

/// The changes that the older part has dropped for its size. They are still retained.
pub(super) struct Overflow {
    /// What [`History::compacted`] was before.
    pub(super) compacted: Revision,
    /// The first dropped revision, and the one after the last.
    pub(super) first: Revision,
    pub(super) end: Revision,
}

/// Where a history starts.
#[derive(Clone, Copy)]
struct Start {
    /// The revision of a compaction, or 0 if there was none. It is the oldest that can be read.
    compacted: Revision,
    /// The oldest revision that can be watched. It is `compacted`, or the next revision if the
    /// changes of `compacted` were too large to keep.
    watchable: Revision,
    /// The sums over all changes before `watchable`.
    dropped: Sums,
}

// Queries.
impl History {
    /// Creates a history without changes for a store at revision `newest`. See
    /// [`History::watchable`].
    pub(crate) fn new(
        compacted: Revision,
        watchable: Revision,
        newest: Revision,
        limits: HistoryLimits,
    ) -> Self {
        let start = Start { compacted, watchable, dropped: Sums::default() };
        Self {
            chunks: VecDeque::new(),
            start,
            newest,
            open: 0,
            limits,
            recent: Revision(0),
            counts_new_values: false,
            appended: Sums::default(),
            retained: start,
            forgotten: Revision(0),
            expired_before: ClusterTime::ZERO,
            attribution: Attribution::default(),
        }
    }

    /// Returns the oldest revision that can be read.
    pub fn oldest(&self) -> Revision {
        self.start.compacted.max(Revision::FIRST)
    }

    /// Returns the oldest revision at which a new watch can start. It is [`History::oldest`], or
    /// the next revision if the changes of that one were large.
    #[inline]
    pub fn watchable(&self) -> Revision {
        self.start.watchable
    }

    /// Returns the oldest revision that is not in the older part, or 0 if there is no such part. As
    /// after a compaction, its changes include the values that it has replaced.
    pub fn first_recent(&self) -> Revision {
        self.recent
    }

    /// Returns the store's revision.
    #[inline]
    pub fn newest(&self) -> Revision {
        self.newest
    }

    /// Returns the size of the changes in bytes, which is close to the memory that they use. A
    /// value counts once it has been replaced or deleted, because it belongs to the store until
    /// then.
    pub fn bytes(&self) -> u64 {
        self.appended.bytes - self.dropped_bytes()
    }

    /// Returns the size of all changes that were compacted since this history was created or
    /// loaded, in bytes.
    pub fn dropped_bytes(&self) -> u64 {
        self.start.dropped.bytes
    }

    /// Returns the size of the changes that are compacted but not yet released, in bytes.
    pub fn retained_bytes(&self) -> u64 {
        self.dropped_bytes() - self.retained.dropped.bytes
    }

    /// Returns whether this node has all changes from `revision` onwards, even if some are
    /// compacted.
    pub fn retains(&self, revision: Revision) -> bool {
        revision >= self.retained.watchable
    }

    /// Returns the oldest revision that this node can read, even if it is compacted.
    pub(crate) fn oldest_retained(&self) -> Revision {
        self.retained.compacted.max(Revision::FIRST)
    }

    /// Returns the changes from `revision` onwards in order, without the first `skip` changes of
    /// that revision.
    ///
    /// Changes that the history no longer [retains](History::retains) are missing from the result,
    /// so first check that it retains `revision`.
    pub fn since(&self, revision: Revision, skip: usize) -> impl Iterator<Item = Change<'_>> {
        self.tails(self.retained_position(revision, skip))
            .flat_map(Tail::changes)
            .take_while(|change| change.revision() <= self.newest)
    }

    /// Like [`History::since`], but skips most changes outside `keys` by searching the index of
    /// each chunk. The first change of every searched chunk is included, so that a reader can stop
    /// there once it has done enough work.
    pub fn candidates<'a>(
        &'a self,
        keys: &Span,
        revision: Revision,
        skip: usize,
    ) -> impl Iterator<Item = Candidate<'a>> {
        let position = self.retained_position(revision, skip);
        let existing = |index: usize| (index < self.chunks.len()).then_some(index);
        let next = move |index: &usize| existing(self.next_to_search(*index, keys));
        std::iter::successors(existing(self.first_to_read(position)), next)
            .flat_map(move |index| self.chunks[index].tail(position).candidates(keys))
            .take_while(|candidate| candidate.change.revision() <= self.newest)
    }

    /// Returns the key, the revision and the size in bytes of each change that is neither compacted
    /// nor before `oldest`, ordered by key and then by revision, from `start` onwards. If `oldest`
    /// is 0, all sizes add up to [`History::bytes`].
    ///
    /// This merges the indexes of all chunks, so the call searches every chunk even if the caller
    /// takes only one item.
    pub(crate) fn sizes_by_key<'a>(
        &'a self,
        oldest: Revision,
        start: KeyAndRevision<'_>,
    ) -> impl Iterator<Item = (KeyAndRevision<'a>, u64)> + use<'a> {
        let mut indexes = Vec::new();
        for tail in self.tails((self.watchable().max(oldest), 0)) {
            let kinds = [Kind::Create, Kind::Update, Kind::Delete];
            indexes.extend(kinds.map(|kind| tail.by_key(kind, start)));
        }
        let count = indexes.len();
        let mut next_of = move |index: usize| {
            let (change, is_first) = indexes[index].next()?;
            let attribution = is_first.then(|| change.attribution());
            let bytes = change_bytes([change.previous(), change.pair()], attribution.as_ref());
            Some(Reverse(((change.key(), change.revision()), bytes, index)))
        };
        let mut heads: BinaryHeap<_> = (0..count).filter_map(&mut next_of).collect();
        std::iter::from_fn(move || {
            let Reverse((place, bytes, index)) = heads.pop()?;
            heads.extend(next_of(index));
            Some((place, bytes))
        })
    }

    /// Returns the first revision from `revision` onwards whose timestamp is still in memory, with
    /// that timestamp.
    pub(crate) fn first_timestamp_from(
        &self,
        revision: Revision,
    ) -> Option<(Revision, ClusterTime)> {
        self.mark(revision).map(|mark| (mark.revision, mark.timestamp))
    }

    /// Returns the index of the first chunk after `index` that may have a change to `keys`, or else
    /// the number of chunks.
    ///
    /// A large delete is one run of ascending keys across many chunks, so a binary search finds the
    /// chunks with `keys`. Without that search, each of a million watches of the deleted keys would
    /// search every chunk of the delete.
    fn next_to_search(&self, index: usize, keys: &Span) -> usize {
        let current = &self.chunks[index];
        let is_past_keys = !keys.end.is_after(current.last_key());
        let is_skipped = |chunk: &Arc<Chunk>| {
            chunk.run_start == current.run_start
                && (is_past_keys || *chunk.last_key() < *keys.start)
        };
        if self.chunks.get(index + 1).is_some_and(is_skipped) {
            self.chunks.partition_point(|chunk| chunk.first <= current.first || is_skipped(chunk))
        } else {
            index + 1
        }
    }

    /// Returns the position after `skip` changes of `revision`, or the first retained one if that is
    /// later.
    fn retained_position(&self, revision: Revision, skip: usize) -> Position {
        (revision, u32::try_from(skip).unwrap_or(u32::MAX)).max((self.retained.watchable, 0))
    }

    /// Returns the changes from `position` onwards, chunk by chunk.
    pub(super) fn tails(&self, position: Position) -> impl ExactSizeIterator<Item = Tail<'_>> {
        self.chunks.range(self.first_to_read(position)..).map(move |chunk| chunk.tail(position))
    }

    /// Returns the index of the chunk in which a read from `position` starts, or the number of
    /// chunks if that position is in the future.
    fn first_to_read(&self, position: Position) -> usize {
        if position.0 <= self.newest { self.chunk_with(position) } else { self.chunks.len() }
    }

    /// Returns the index of the last chunk that starts at or before `position`, or else 0.
    fn chunk_with(&self, position: Position) -> usize {
        self.chunks.partition_point(|chunk| chunk.first <= position).saturating_sub(1)
    }

    /// Returns the number of chunks that a read of `revision` searches.
    pub(crate) fn chunks_after(&self, revision: Revision) -> usize {
        self.tails((Revision(revision.0.saturating_add(1)), 0)).len()
    }

    /// Returns the mark of the first revision from `revision` onwards that has changes.
    fn mark(&self, revision: Revision) -> Option<&Mark> {
        self.tails((revision, 0)).find_map(Tail::mark)
    }

    /// Returns the sums over all changes that were appended before `revision`.
    fn sums_before(&self, revision: Revision) -> Sums {
        self.mark(revision).map_or(self.appended, |mark| mark.before)
    }

    /// Returns the shared value that `revision` put at `key`, if the history has that change.
    pub(crate) fn value_put_by(&self, revision: Revision, key: &[u8]) -> Option<&SharedValue> {
        self.tails((revision, 0))
            .take_while(|tail| tail.mark().is_none_or(|mark| mark.revision == revision))
            .find_map(|tail| tail.put_by(revision, key))?
            .shared
    }

    /// Returns the revision of the last compaction, or 0 if there was none.
    pub fn compacted(&self) -> Revision {
        self.start.compacted
    }

    /// Describes the history at the cluster time `now`, when it may take `free_bytes`, for a reader
    /// that may read no revision below `oldest`.
    pub(crate) fn info(&self, now: ClusterTime, free_bytes: u64, oldest: Revision) -> HistoryInfo {
        let first = self.mark(self.watchable().max(oldest));
        HistoryInfo {
            oldest: self.oldest().max(oldest),
            bytes: self.bytes(),
            max_bytes: self.limits.max_bytes.min(free_bytes),
            age_ms: first.map_or(0, |mark| now.0.saturating_sub(mark.timestamp.0)),
            max_age_ms: self.limits.max_age_ms,
            is_automatic: self.limits.is_automatic,
        }
    }

    /// Returns a hash of the changes, the revisions and the limits.
    pub(crate) fn digest(&self) -> u64 {
        let Start { compacted, watchable, .. } = self.start;
        let HistoryLimits { max_bytes, max_age_ms, is_automatic } = self.limits;
        // This adds 0 below cluster version 6, so that the digest is that of older releases.
        let sum = self.sum_of_hashes().wrapping_add((self.recent.0 << 1) | u64::from(is_automatic));
        let numbers = [compacted.0, watchable.0, self.newest.0, max_bytes, max_age_ms, sum];
        Hash64::new(HISTORY_DOMAIN).numbers(&numbers).finish()
    }

    /// Returns the wrapping sum of the hashes of the changes that are not compacted.
    pub(crate) fn sum_of_hashes(&self) -> u64 {
        self.appended.digest.wrapping_sub(self.start.dropped.digest)
    }

    /// Returns the hash of a change, given the hashes of its previous and its new pair.
    pub(crate) fn hash_change(
        (revision, nth): Position,
        timestamp: ClusterTime,
        pairs: [Option<u64>; 2],
    ) -> u64 {
        let [previous, new] = pairs.map(Option::unwrap_or_default);
        let numbers = [revision.0, u64::from(nth), timestamp.0, previous, new];
        Hash64::new(CHANGE_DOMAIN).numbers(&numbers).finish()
    }

    /// Returns what the attribution of `revision` adds to [`History::sum_of_hashes`], which is 0 if
    /// it has none.
    pub(crate) fn hash_attribution(revision: Revision, attribution: &Attribution) -> u64 {
        let hash = Hash64::new(ATTRIBUTION_DOMAIN).numbers(&[revision.0, attribution.unix_ms]);
        match &attribution.actor {
            Actor::Unknown if attribution.unix_ms == 0 => 0,
            Actor::Unknown => hash.number(0).finish(),
            Actor::User(name) => hash.number(1).bytes(name.as_bytes()).finish(),
            Actor::LeaseEnd => hash.number(2).finish(),
        }
    }

    /// Returns the size of the changes from `revision` onwards, in bytes.
    pub(crate) fn bytes_from(&self, revision: Revision) -> u64 {
        self.appended.bytes - self.sums_before(revision.max(self.retained.watchable)).bytes
    }

    /// Returns the oldest retained revision from which the changes take at most `bytes`. If the
    /// newest revision alone takes more, returns the revision after it.
    pub fn oldest_within(&self, bytes: u64) -> Revision {
        self.search(self.retained.watchable, |revision| self.bytes_from(revision) <= bytes)
    }

    /// Returns the revision that was current just before `time`, or `None` if the history has no
    /// change from before that time.
    pub(super) fn current_before(&self, time: ClusterTime) -> Option<Revision> {
        let revision = self.search(self.oldest(), |revision| {
            self.mark(revision.next()).is_none_or(|next| next.timestamp >= time)
        });
        (self.mark(revision.max(self.watchable()))?.timestamp < time).then_some(revision)
    }

    /// Returns the first revision from `low` onwards that passes `test`, or the revision after the
    /// newest if none does. This is a binary search, so once a revision passes, all later ones must
    /// pass too.
    fn search(&self, Revision(mut low): Revision, test: impl Fn(Revision) -> bool) -> Revision {
        let mut high = self.newest.next().0;
        if test(Revision(low)) {
            return Revision(low);
        }
        while low < high {
            let middle = low.midpoint(high);
            if test(Revision(middle)) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        Revision(low)
    }
}

// Changes.
impl History {
    /// Adds a change to the next revision.
    pub(super) fn record(&mut self, timestamp: ClusterTime, pairs: [Option<Hashed<'_>>; 2]) {
        self.append((self.newest.next(), self.open), timestamp, pairs);
        self.open += 1;
    }

    /// Completes the next revision, if it has any changes.
    pub(crate) fn commit(&mut self) {
        if self.open > 0 {
            self.newest = self.newest.next();
            self.open = 0;
        }
    }

    /// Appends the change at `position` with its previous and its new pair. Positions must be
    /// consecutive, and one of the pairs must exist.
    pub(crate) fn append(
        &mut self,
        position: Position,
        timestamp: ClusterTime,
        pairs: [Option<Hashed<'_>>; 2],
    ) {
        let (revision, nth) = position;
        let before = self.appended;
        let [previous, new] = pairs.map(|pair| pair.map(|hashed| hashed.pair));
        let key = previous.or(new).expect("a change has a pair").key;
        let continued = self.chunks.back().filter(|last| last.last_key() < key);
        let run_start = continued.map_or(position, |last| last.run_start);
        if self.chunks.back().is_none_or(|last| last.is_full(position, before)) {
            if let Some(full) = self.chunks.back_mut() {
                Arc::make_mut(full).seal();
            }
            self.chunks.push_back(Arc::new(Chunk::new(position)));
        }
        let chunk = Arc::make_mut(self.chunks.back_mut().expect("a chunk was just added"));
        chunk.push((revision, timestamp), &self.attribution, before, [previous, new]);
        chunk.run_start = run_start;
        let attribution = (nth == 0).then_some(&self.attribution);
        self.appended.bytes += change_bytes([previous, new], attribution);
        if let Some(new) = new.filter(|new| self.counts_new_values && new.shared.is_some()) {
            self.appended.bytes += new.value.len() as u64;
        }
        let hashes = pairs.map(|pair| pair.map(|hashed| hashed.hash));
        let [previous, new] = hashes.map(Option::unwrap_or_default);
        chunk.digest_change = chunk.digest_change.wrapping_add(new).wrapping_sub(previous);
        let hash = Self::hash_change(position, timestamp, hashes);
        let attributed = attribution.map_or(0, |it| Self::hash_attribution(revision, it));
        self.appended.digest = before.digest.wrapping_add(hash).wrapping_add(attributed);
    }

    /// Declares that no change up to `newest` is missing, after they have been appended.
    pub(super) fn extend_to(&mut self, newest: Revision) {
        self.newest = newest;
    }

    /// Sets the age limit, or makes the history automatic if `max_age_ms` is `None`.
    pub(crate) fn set_age(&mut self, max_age_ms: Option<u64>) {
        self.limits.is_automatic = max_age_ms.is_none();
        self.limits.max_age_ms = max_age_ms.unwrap_or(DEFAULT_HISTORY_AGE_MS);
        // The same time can have another effect under the new rule.
        self.expired_before = ClusterTime::ZERO;
    }

    /// Compacts all changes, and makes the next [`History::release`] free them.
    pub(crate) fn forget(&mut self) {
        self.compact_keeping(self.newest, 0);
        self.forgotten = self.watchable();
    }

    /// Compacts the revisions that exceed the size limit or `free_bytes`, and those that are too old
    /// at the cluster time `now`. The size of the older part depends on `quota_bytes`. Returns what
    /// that part has dropped for its size.
    pub(super) fn trim(
        &mut self,
        now: ClusterTime,
        free_bytes: u64,
        quota_bytes: u64,
    ) -> Option<Overflow> {
        let HistoryLimits { max_bytes, max_age_ms, is_automatic } = self.limits;
        let max_bytes = max_bytes.min(free_bytes);
        let step_ms = (max_age_ms / SLACK_DIVISOR).max(1);
        let time = ClusterTime(now.0.saturating_sub(max_age_ms) / step_ms * step_ms);
        // `expired_before` only saves work: repeating this step for the same time would change
        // nothing. So a node that has loaded a snapshot, which lacks that field, compacts the same
        // revisions.
        if time != std::mem::replace(&mut self.expired_before, time) {
            let mut extra_ms = 0;
            if is_automatic {
                self.recent = self.recent.max(self.current_before(time).unwrap_or(Revision(0)));
                extra_ms = OLDER_AGE_MS.saturating_sub(max_age_ms);
            }
            if let Some(revision) =
                self.current_before(ClusterTime(time.0.saturating_sub(extra_ms)))
            {
                self.compact(revision);
            }
        }
        let older_bytes = OLDER_BYTES.min(quota_bytes / OLDER_QUOTA_DIVISOR);
        let mut overflow = None;
        if is_automatic && self.compacted() < self.recent && self.bytes() > older_bytes {
            let Start { compacted, watchable: first, .. } = self.start;
            match self.oldest_within(older_bytes - older_bytes / SLACK_DIVISOR) {
                first if first > self.recent => self.compact(self.recent),
                first => self.start_at(first),
            }
            overflow = Some(Overflow { compacted, first, end: self.watchable() });
        }
        if self.bytes() > max_bytes {
            let first = self.oldest_within(max_bytes - max_bytes / SLACK_DIVISOR);
            if first > self.newest {
                self.compact_keeping(self.newest, MAX_NEWEST_REVISION_BYTES);
            } else {
                self.start_at(first);
            }
        }
        overflow
    }

    /// Drops the changes before `first`, however large the changes of that revision are.
    pub(super) fn start_at(&mut self, first: Revision) {
        self.start = Start { compacted: first, watchable: first, dropped: self.sums_before(first) };
    }

    /// Drops the changes before `revision`, which must be between the oldest and the newest
    /// revision. Also drops the changes of `revision` itself if they exceed
    /// `MAX_COMPACTED_REVISION_BYTES`.
    pub(crate) fn compact(&mut self, revision: Revision) {
        self.compact_keeping(revision, MAX_COMPACTED_REVISION_BYTES);
    }

    fn compact_keeping(&mut self, revision: Revision, max_revision_bytes: u64) {
        let watchable = revision.max(self.watchable());
        let before = self.sums_before(watchable);
        let after = self.sums_before(revision.next());
        self.start = if after.bytes - before.bytes > max_revision_bytes {
            Start { compacted: revision, watchable: revision.next(), dropped: after }
        } else {
            Start { compacted: revision, watchable, dropped: before }
        };
    }

    /// Stops retaining the compacted changes before `revision`. Returns their memory, which is
    /// freed when it is dropped.
    pub(crate) fn release(&mut self, revision: Revision) -> impl Send + use<> {
        let revision = revision.max(self.forgotten);
        let watchable = revision.min(self.watchable());
        if watchable > self.retained.watchable {
            let dropped = if revision < self.watchable() {
                self.sums_before(revision)
            } else {
                self.start.dropped
            };
            self.retained = Start { compacted: Revision(watchable.0 - 1), watchable, dropped };
        }
        self.take_before((self.retained.watchable, 0))
    }

    /// Removes the chunks that have only changes before `position`. Those changes must not be read
    /// afterwards.
    pub(crate) fn take_before(&mut self, position: Position) -> impl Send + use<> {
        let is_at_end = position.0 > self.newest && self.open == 0;
        let count = if is_at_end { self.chunks.len() } else { self.chunk_with(position) };
        self.chunks.drain(..count).collect::<Vec<_>>()
    }
}

/// Returns what a change with this previous and new pair adds to the size of the history, in bytes.
/// The first change of a revision comes with its `attribution`, and also counts its mark.
fn change_bytes([previous, new]: [Option<Pair<'_>>; 2], attribution: Option<&Attribution>) -> u64 {
    let mark_bytes = match attribution {
        None => 0,
        Some(Attribution { unix_ms: 0, actor: Actor::Unknown }) => MARK_BYTES,
        Some(_) => MARK_BYTES + ATTRIBUTION_BYTES,
    };
    let pairs = previous.into_iter().chain(new.map(Pair::unshared_part));
    pairs.map(|pair| pair.stored_bytes()).sum::<u64>() + mark_bytes
}

const _: () = assert!(size_of::<Mark>() as u64 <= MARK_BYTES + ATTRIBUTION_BYTES);
