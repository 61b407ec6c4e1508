//! Reads a range of keys as they are now, or as they were at any point in the history.
//!
//! A key that existed before revision `R` is in exactly one of two places. If it has not changed
//! since, it is in the store. Otherwise it is the previous pair of its first change since. Both
//! cases are recognized by a mod revision below `R`. The store and each later chunk of the history
//! list their pairs in key order. Merging these lists therefore yields a page of past keys, and
//! binary searches in them count the keys of a range. Changes outside the range are never examined.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use bytes::Bytes;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{
    ITEM_BYTES, KeyRange, MAX_SCAN_BYTES, MAX_SCAN_PAIRS, PastPage, Range, RangeEnd, RangeResult,
    SHORT_VALUE_BYTES, SortTarget, StoreError, StoreResult,
};

use super::Keyspace;
use super::chunk::Kind;
use crate::store::Pair;

/// The maximum number of keys and changes that one request may examine, in all of its compares and
/// ranges. It keeps a request well below an election timeout. Like the session limits, it must be
/// the same on all nodes.
pub const MAX_EXAMINED: u64 = 1 << 19;

/// Skipping this many pairs that are newer than the revision being read counts as examining one.
const SKIPPED_PAIRS_PER_KEY: u64 = 2;
/// A page in key order ends early after skipping this many pairs that are newer than the revision
/// being read. Skipping them takes a few milliseconds.
const MAX_SKIPPED_PAIRS: u32 = 1 << 16;
/// The maximum work of searching one chunk of the history, in the unit of
/// `StateMachine::work_bytes`.
pub(crate) const CHUNK_WORK_BYTES: u64 = 13 * EXAMINED_KEY_BYTES;
/// Comparing this many bytes counts as examining one more key.
const COMPARED_BYTES_PER_KEY: usize = 128;
/// The work of examining one small key, in the unit of `StateMachine::work_bytes`.
pub(crate) const EXAMINED_KEY_BYTES: u64 = COMPARED_BYTES_PER_KEY as u64;
/// Examining a pair counts up to this many bytes of its value as compared, even if the value is not
/// read, because finding the length of a shared value is a cache miss.
pub(crate) const SKIPPED_VALUE_BYTES: usize = 512;
/// The fixed cost of ordering two pairs, in compared bytes.
const ORDERING_BYTES: usize = 32;
/// The approximate number of comparisons per item that `select_nth_unstable_by` makes.
const SELECTION_PASSES: u32 = 3;

/// Counts the keys and changes that a request examines, up to [`MAX_EXAMINED`]. For compares, the
/// count depends only on replicated state, never on the shape of a tree or of the history.
#[derive(Clone, Copy, Default)]
pub(crate) struct Budget {
    /// The work so far, in which one key counts as `COMPARED_BYTES_PER_KEY`.
    work_bytes: u64,
    /// The work of earlier phases of the same request.
    earlier_bytes: u64,
    /// A read fails instead of copying a page whose [`RangeResult::payload_bytes`] would exceed
    /// this.
    max_result_bytes: Option<usize>,
    /// The revisions below this one count as compacted for the request's user.
    pub(crate) oldest: Revision,
}

impl Budget {
    /// Returns a whole budget for a user that may read no revision below `oldest`.
    pub(crate) fn starting_at(oldest: Revision) -> Self {
        Self { oldest, ..Self::default() }
    }

    /// Returns this budget with a limit on the size of the result, in bytes.
    pub(crate) fn limited_to(self, max_bytes: usize) -> Self {
        Self { max_result_bytes: Some(max_bytes), ..self }
    }

    /// Returns the limit on the size of the result in bytes, or `usize::MAX` if there is none.
    pub(crate) fn max_result_bytes(&self) -> usize {
        self.max_result_bytes.unwrap_or(usize::MAX)
    }

    /// Returns what is left of this budget, for the next phase of the same request.
    pub(crate) fn rest(self) -> Self {
        Self { work_bytes: 0, earlier_bytes: self.earlier_bytes + self.work_bytes, ..self }
    }

    /// Counts one key or change, of which `compared_bytes` are compared.
    pub(crate) fn examine(&mut self, compared_bytes: usize) -> StoreResult {
        self.spend(work_of_examining(compared_bytes))
    }

    /// Counts one pair that is skipped because it is newer than the revision being read. Only its
    /// `key` is compared.
    fn skip(&mut self, key: &[u8]) -> StoreResult {
        self.spend(work_of_examining(key.len()) / SKIPPED_PAIRS_PER_KEY)
    }

    fn spend(&mut self, work_bytes: u64) -> StoreResult {
        self.work_bytes += work_bytes;
        if self.earlier_bytes + self.work_bytes > MAX_EXAMINED * EXAMINED_KEY_BYTES {
            Err(StoreError::TooExpensive)
        } else {
            Ok(())
        }
    }

    /// Counts one pair in the store, of whose value `compared_bytes` are compared.
    pub(crate) fn examine_stored(&mut self, pair: Pair<'_>, compared_bytes: usize) -> StoreResult {
        self.examine(pair.key.len() + pair.value.len().min(compared_bytes.max(SKIPPED_VALUE_BYTES)))
    }

    /// Returns the work done so far, in the unit of `StateMachine::work_bytes`.
    pub(crate) fn work_bytes(&self) -> u64 {
        self.work_bytes
    }
}

/// Returns the work of examining one key or change, of which `compared_bytes` are compared.
fn work_of_examining(compared_bytes: usize) -> u64 {
    (1 + compared_bytes / COMPARED_BYTES_PER_KEY) as u64 * EXAMINED_KEY_BYTES
}

/// The size of a page. A page holds at least one pair, even if that pair exceeds `bytes`.
#[derive(Clone, Copy)]
pub(crate) struct PageLimits {
    pub(crate) pairs: usize,
    /// The total size of keys and values.
    pub(crate) bytes: usize,
}

impl PageLimits {
    /// The size of a page in response to a range request.
    pub(crate) const STANDARD: Self =
        Self { pairs: MAX_SCAN_PAIRS as usize, bytes: MAX_SCAN_BYTES };
}

/// The keys at one point in the history.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    keyspace: &'a Keyspace,
    /// The view includes all revisions before this one, and the first `done` changes of this one.
    next: Revision,
    done: usize,
    /// The pairs that those `done` changes put.
    puts: &'a [Pair<'a>],
}

impl<'a> View<'a> {
    /// Returns the keys after the first `done` changes of revision `next`, which put the pairs
    /// `puts`. All later changes must still be in the history.
    pub(crate) fn within(
        keyspace: &'a Keyspace,
        next: Revision,
        done: usize,
        puts: &'a [Pair<'a>],
    ) -> Self {
        Self { keyspace, next, done, puts }
    }

    /// Returns the first page of `range`. The range's revision is ignored.
    pub(crate) fn range(
        self,
        range: &Range,
        limits: PageLimits,
        budget: &mut Budget,
    ) -> StoreResult<RangeResult> {
        let Keyspace { store, history, .. } = self.keyspace;
        let keys = &range.keys;
        let ranks = store.ranks(&range.keys);
        let is_unchanged = self.next > history.newest()
            || keys.end == RangeEnd::Single
                && store.pair(&keys.start).is_some_and(|pair| pair.mod_revision < self.next);
        let done = u32::try_from(self.done).unwrap_or(u32::MAX);
        let later: Vec<_> =
            if is_unchanged { Vec::new() } else { history.tails((self.next, done)).collect() };
        let mut count = ranks.len() as u64;
        let mut created = 0;
        for tail in &later {
            budget.spend(u64::from(tail.search_steps()) * EXAMINED_KEY_BYTES)?;
            count += tail.count(Kind::Delete, keys);
            created += tail.count(Kind::Create, keys);
        }
        let count = count.saturating_sub(created);
        let mut page = Page::new(range, limits);
        if range.count_only {
            return page.finish(count, budget);
        }
        let mut older = count;
        for pair in if is_unchanged { &[] } else { self.puts } {
            budget.examine(pair.key.len())?;
            if keys.contains(pair.key) {
                older = older.saturating_sub(1);
                page.offer(*pair, budget)?;
            }
        }
        let descending = range.sort == SortTarget::Key && range.descending;
        let current: Source<'a> = if descending {
            Box::new(store.descending(ranks))
        } else {
            Box::new(store.ascending(ranks))
        };
        if is_unchanged {
            self.offer_older(current, older, &mut page, budget)?;
        } else {
            let replaced = later.into_iter().flat_map(|tail| {
                [Kind::Update, Kind::Delete]
                    .map(|kind| Box::new(tail.replaced(kind, keys, descending)) as Source<'a>)
            });
            self.offer_older(
                merge(replaced.chain([current]), descending),
                older,
                &mut page,
                budget,
            )?;
        }
        page.finish(count, budget)
    }

    /// Offers to `page` those of `pairs` that were put before this view's revision. `remaining` is
    /// their number. If the range is sorted by key, the pairs arrive in the page's order, so this
    /// stops after the first pair that does not fit in the page or the result.
    fn offer_older(
        self,
        mut pairs: impl Iterator<Item = Pair<'a>>,
        mut remaining: u64,
        page: &mut Page<'a, '_>,
        budget: &mut Budget,
    ) -> StoreResult {
        let mut count = 0;
        let mut bytes = 0;
        let mut skipped = 0;
        let may_end_early = page.range.sort == SortTarget::Key && self.puts.is_empty();
        while remaining > 0
            && let Some(pair) = pairs.next()
        {
            if pair.mod_revision >= self.next {
                budget.skip(pair.key)?;
                skipped += 1;
                if may_end_early
                    && skipped > MAX_SKIPPED_PAIRS
                    && (1..page.limits.pairs).contains(&count)
                {
                    page.has_ended_early = true;
                    break;
                }
                continue;
            }
            remaining -= 1;
            budget.examine_stored(pair, 0)?;
            if page.offer(pair, budget)? {
                count += 1;
                bytes += page.trimmed(pair).data_bytes();
                let is_too_large = count * ITEM_BYTES + bytes > budget.max_result_bytes();
                if page.range.sort == SortTarget::Key
                    && (is_too_large || page.is_exceeded_by(count, bytes))
                {
                    break;
                }
            }
        }
        Ok(())
    }
}

impl Keyspace {
    /// Returns one page of `keys` as they were after `revision`, which the history must retain or the
    /// archive must cover. Adds the work to `work_bytes`.
    pub(crate) fn past_page(
        &self,
        keys: &KeyRange,
        revision: Revision,
        work_bytes: &mut u64,
    ) -> PastPage {
        let Self { store, history, .. } = self;
        let next = revision.next();
        let archived = self.archived().filter(|_| !history.retains(next));
        let first_in_history = if archived.is_some() { history.watchable() } else { next };
        let later = archived.into_iter().flat_map(|archived| archived.tails((next, 0)));
        let replaced = later.chain(history.tails((first_in_history, 0))).flat_map(|tail| {
            [Kind::Update, Kind::Delete]
                .map(|kind| Box::new(tail.replaced(kind, keys, false)) as Source<'_>)
        });
        let current: Source<'_> = Box::new(store.ascending(store.ranks(keys)));
        let (mut page, mut pairs) = (PastPage::default(), Vec::new());
        let (mut last_key, mut bytes, mut examined) = (&[][..], 0, 0);
        for pair in merge(replaced.chain([current]), false) {
            let is_full = pairs.len() == MAX_SCAN_PAIRS as usize
                || bytes >= MAX_SCAN_BYTES
                || examined >= u64::from(MAX_SKIPPED_PAIRS) * EXAMINED_KEY_BYTES;
            if is_full && pair.key != last_key {
                page.next = Some(Bytes::copy_from_slice(pair.key));
                break;
            }
            (last_key, examined) = (pair.key, examined + work_of_examining(pair.key.len()));
            if pair.mod_revision < next {
                bytes += pair.data_bytes();
                pairs.push(pair);
            }
        }
        *work_bytes += examined + bytes as u64;
        page.pairs = Pair::to_key_values(pairs.iter().copied());
        page
    }
}

/// Pairs in ascending or descending key order.
type Source<'a> = Box<dyn Iterator<Item = Pair<'a>> + 'a>;

/// Merges sources that all have the same order.
fn merge<'a>(
    sources: impl Iterator<Item = Source<'a>>,
    descending: bool,
) -> impl Iterator<Item = Pair<'a>> {
    // The heap returns its largest element first. Either the first or the second part of a priority
    // is always `None`.
    let priority = move |pair: &Pair<'a>| {
        (descending.then_some(pair.key), Reverse((!descending).then_some(pair.key)))
    };
    let mut sources: Vec<_> = sources.map(Iterator::peekable).collect();
    let heads = sources
        .iter_mut()
        .enumerate()
        .filter_map(|(at, source)| Some((priority(source.peek()?), at)));
    let mut heap: BinaryHeap<_> = heads.collect();
    std::iter::from_fn(move || {
        let (_, at) = heap.pop()?;
        let pair = sources[at].next();
        if let Some(next) = sources[at].peek() {
            heap.push((priority(next), at));
        }
        pair
    })
}

/// Selects the first page, in the order of `range`, from pairs that arrive in any order. It takes
/// linear time, and memory for about two pages of references.
struct Page<'a, 'r> {
    range: &'r Range,
    limits: PageLimits,
    candidates: Vec<Pair<'a>>,
    /// A pair that is known to come after the page.
    cutoff: Option<Pair<'a>>,
    /// Whether later pairs were not offered although the page is not full.
    has_ended_early: bool,
}

impl<'a, 'r> Page<'a, 'r> {
    fn new(range: &'r Range, limits: PageLimits) -> Self {
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0);
        let pairs = limit.map_or(limits.pairs, |limit| limit.min(limits.pairs));
        Self {
            range,
            limits: PageLimits { pairs, ..limits },
            candidates: Vec::new(),
            cutoff: None,
            has_ended_early: false,
        }
    }

    /// Considers `pair` for the page, and returns whether it passes the range's filters.
    fn offer(&mut self, pair: Pair<'a>, budget: &mut Budget) -> StoreResult<bool> {
        let range = self.range;
        if !range.create.contains(pair.create_revision)
            || !range.modified.contains(pair.mod_revision)
        {
            return Ok(false);
        }
        if range.sort == SortTarget::Value {
            budget.examine(pair.value.len())?;
        }
        if self.cutoff.is_none_or(|cutoff| order(range, &pair, &cutoff).is_lt()) {
            self.candidates.push(pair);
        }
        let kept = self.limits.pairs;
        if self.candidates.len() > 2 * kept + 64 {
            self.count_ordering(SELECTION_PASSES, budget)?;
            self.cutoff =
                Some(*self.candidates.select_nth_unstable_by(kept, |a, b| order(range, a, b)).1);
            self.candidates.truncate(kept + 1);
        }
        Ok(true)
    }

    /// Charges `budget` for comparing each candidate `passes` times. A sort cannot be interrupted,
    /// so call this before sorting. It assumes the worst case: pairs that differ only in their last
    /// byte.
    fn count_ordering(&self, passes: u32, budget: &mut Budget) -> StoreResult {
        let compared = |pair: &Pair<'_>| {
            if self.range.sort == SortTarget::Value { pair.data_bytes() } else { pair.key.len() }
        };
        let bytes: usize = self.candidates.iter().map(|pair| ORDERING_BYTES + compared(pair)).sum();
        budget.examine(bytes.saturating_mul(passes as usize))
    }

    /// Returns `pair` as the response shows it.
    fn trimmed(&self, pair: Pair<'a>) -> Pair<'a> {
        let is_spared = self.range.short_values && pair.value.len() <= SHORT_VALUE_BYTES;
        if self.range.keys_only && !is_spared { pair.without_value() } else { pair }
    }

    fn is_exceeded_by(&self, pairs: usize, bytes: usize) -> bool {
        pairs > self.limits.pairs || pairs > 1 && bytes > self.limits.bytes
    }

    fn finish(mut self, count: u64, budget: &mut Budget) -> StoreResult<RangeResult> {
        if !self.candidates.is_sorted_by(|a, b| order(self.range, a, b).is_le()) {
            self.count_ordering(self.candidates.len().ilog2(), budget)?;
            self.candidates.sort_unstable_by(|a, b| order(self.range, a, b));
        }
        let mut length = 0;
        let mut bytes = 0;
        for pair in &self.candidates {
            bytes += self.trimmed(*pair).data_bytes();
            if self.is_exceeded_by(length + 1, bytes) {
                break;
            }
            length += 1;
            // Add 1 because the result itself counts as an item.
            if (length + 1) * ITEM_BYTES + bytes > budget.max_result_bytes() {
                return Err(StoreError::ResultTooLarge);
            }
        }
        let page = self.candidates[..length].iter().map(|pair| self.trimmed(*pair));
        let more = length < self.candidates.len() || self.has_ended_early;
        Ok(RangeResult { pairs: Pair::to_key_values(page), more, count })
    }
}

/// Compares two pairs in the order that `range` asks for. Ties are in ascending key order.
fn order(range: &Range, a: &Pair<'_>, b: &Pair<'_>) -> Ordering {
    let order = match range.sort {
        SortTarget::Key => a.key.cmp(b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(b.value),
    };
    (if range.descending { order.reverse() } else { order }).then_with(|| a.key.cmp(b.key))
}
