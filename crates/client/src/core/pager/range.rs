//! Reads one range as a sequence of pages.

use std::collections::VecDeque;

use bytes::Bytes;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{
    KeyRange, KeyValue, Range, RangeEnd, RangeResult, RequestBody, ResponseBody, RevisionBounds,
    SHORT_VALUE_BYTES, SortTarget, StoreError,
};

use crate::core::dispatcher::CallResult;
use crate::core::{Error, Reply, Result};

/// Keys that are read at one revision.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) keys: KeyRange,
    /// The revision, or 0 until the first page has shown the current one.
    pub(super) revision: Revision,
}

/// A range that is being read.
///
/// A node can resume a range only from a key, and examines a limited number of keys per request. So
/// the pager reads the pairs in key order, and sorts or filters them itself, in two cases: a range
/// that is not sorted by key exceeds one page, or a node finds sorting or filtering it too
/// expensive.
///
/// Invariants:
/// - `parts` are disjoint, and in the order in which they are read.
/// - If the range has a limit, `pairs` has at most twice that many elements between pages.
#[derive(Debug)]
pub(crate) struct RangePager {
    /// The range that the caller asked for. `parts` replace its keys and revision.
    range: Range,
    /// The keys that have not been read yet.
    parts: VecDeque<Part>,
    /// Whether `count` includes the first of `parts`.
    is_counted: bool,
    /// Whether a page has been read. Later pages are requested with `ResultPage`, because a node
    /// may be retaining the first page's revision for them.
    has_begun: bool,
    sorts_locally: bool,
    filters_locally: bool,
    /// The pairs that have not been taken, and their size in bytes.
    pairs: Vec<KeyValue>,
    bytes: usize,
    /// The number of pairs that have matched so far, including those beyond the limit.
    matched: u64,
    count: u64,
}

impl RangePager {
    pub(crate) fn new(range: Range) -> Self {
        let whole = Part { keys: range.keys.clone(), revision: range.revision };
        Self::of_parts(vec![whole], range)
    }

    /// Creates a pager that applies the options of `range` to the union of `parts`, which must be
    /// disjoint and in ascending order.
    pub(super) fn of_parts(mut parts: Vec<Part>, range: Range) -> Self {
        if range.sort == SortTarget::Key && range.descending {
            parts.reverse();
        }
        Self {
            sorts_locally: range.sort != SortTarget::Key && parts.len() > 1,
            filters_locally: false,
            range,
            parts: parts.into(),
            is_counted: false,
            has_begun: false,
            pairs: Vec::new(),
            bytes: 0,
            matched: 0,
            count: 0,
        }
    }

    /// Returns the size of the pairs that have been read and not taken, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether all pages have been read.
    pub(crate) fn is_done(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the request for the next page. The pager must not be done.
    pub(crate) fn request(&self, stale: bool) -> RequestBody {
        let range = self.next_page();
        if self.has_begun {
            RequestBody::ResultPage { range, stale }
        } else {
            RequestBody::Range { range, stale }
        }
    }

    /// Returns the range of the next page. The pager must not be done.
    pub(super) fn next_page(&self) -> Range {
        let Part { keys, revision } = &self.parts[0];
        let mut page = Range { keys: keys.clone(), revision: *revision, ..self.range.clone() };
        if self.sorts_locally {
            page.keys_only &= page.sort != SortTarget::Value;
            page.sort = SortTarget::Key;
            page.descending = false;
        }
        if self.filters_locally {
            page.create = RevisionBounds::default();
            page.modified = RevisionBounds::default();
        }
        if self.sorts_locally || self.filters_locally {
            page.limit = 0;
        } else if page.limit != 0 {
            // Once the limit is reached, ask for one more pair, which shows whether the result is
            // truncated.
            page.limit = page.limit.saturating_sub(self.matched).max(1);
        }
        page
    }

    /// Handles the result of [`next_page`](Self::next_page).
    ///
    /// # Errors
    /// Returns the error of the request, unless the read can continue with requests that are
    /// cheaper for a node.
    pub(crate) fn on_result(&mut self, result: CallResult) -> Result<()> {
        match result {
            Ok(Reply { value: ResponseBody::Range(page), revision, .. }) => {
                self.on_page(revision, page)
            }
            Ok(_) => Err(Error::unexpected_result()),
            Err(error) => self.on_error(error),
        }
    }

    fn on_page(&mut self, revision: Revision, page: RangeResult) -> Result<()> {
        let asked = self.next_page();
        self.has_begun = true;
        let part = &mut self.parts[0];
        if part.revision == Revision(0) {
            part.revision = revision;
        }
        if !self.is_counted {
            self.is_counted = true;
            self.count = self.count.saturating_add(page.count);
        }
        if page.more {
            let last = &page.pairs.last().ok_or_else(Error::unexpected_result)?.key;
            match asked.sort {
                SortTarget::Key if asked.descending => {
                    part.keys.end = RangeEnd::Before(last.clone())
                }
                SortTarget::Key => part.keys.start = successor(last),
                _ if page.pairs.len() as u64 == asked.limit => {}
                _ => {
                    self.sorts_locally = true;
                    return Ok(());
                }
            }
        }
        let ends_at_limit = page.more && page.pairs.len() as u64 == asked.limit;
        for pair in page.pairs {
            self.add(pair);
        }
        self.matched += u64::from(ends_at_limit);
        if !page.more || self.matched > self.limit() && !self.sorts_locally {
            self.parts.pop_front();
            self.is_counted = false;
        }
        if self.sorts_locally && (self.is_done() || self.pairs.len() as u64 / 2 >= self.limit()) {
            self.sort_and_truncate();
        }
        Ok(())
    }

    fn on_error(&mut self, error: Error) -> Result<()> {
        let Range { sort, create, modified, .. } = self.next_page();
        let is_plain =
            sort == SortTarget::Key && [create, modified] == [RevisionBounds::default(); 2];
        if is_plain || error != Error::Store(StoreError::TooExpensive) {
            return Err(error);
        }
        // Sort and filter locally. An unfiltered page in key order is cheap, because a node
        // examines only the keys that it returns.
        self.sorts_locally = self.range.sort != SortTarget::Key;
        self.filters_locally = true;
        Ok(())
    }

    /// Returns whether [`take`](Self::take) would return the next pairs of the result, or its end.
    pub(crate) fn has_output(&self) -> bool {
        self.is_done() || !self.sorts_locally && !self.pairs.is_empty()
    }

    /// Takes the pairs that have been read since the last call. Call it only if
    /// [`has_output`](Self::has_output) is true.
    pub(crate) fn take(&mut self) -> RangeResult {
        self.bytes = 0;
        let more = !self.is_done() || self.matched > self.limit();
        RangeResult { pairs: std::mem::take(&mut self.pairs), more, count: self.count }
    }

    fn limit(&self) -> u64 {
        if self.range.limit == 0 { u64::MAX } else { self.range.limit }
    }

    fn add(&mut self, mut pair: KeyValue) {
        let Range { create, modified, .. } = self.range;
        if !create.contains(pair.create_revision) || !modified.contains(pair.mod_revision) {
            return;
        }
        self.matched += 1;
        if self.sorts_locally || self.filters_locally {
            // Copy the pair, because it is a slice of its page's buffer, and would keep the
            // discarded pairs around it in memory.
            pair.key = Bytes::copy_from_slice(&pair.key);
            pair.value = Bytes::copy_from_slice(&pair.value);
        }
        if self.sorts_locally || self.matched <= self.limit() {
            self.bytes += pair.payload_bytes();
            self.pairs.push(pair);
        }
    }

    /// Sorts the pairs, and drops those beyond the limit. They arrived in ascending key order and
    /// the sort is stable, so ties stay in that order, as on a node.
    fn sort_and_truncate(&mut self) {
        let Range { sort, descending, keys_only, short_values, .. } = self.range;
        self.pairs.sort_by(|a, b| {
            let order = match sort {
                SortTarget::Key => a.key.cmp(&b.key),
                SortTarget::Version => a.version.cmp(&b.version),
                SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortTarget::Value => a.value.cmp(&b.value),
            };
            if descending { order.reverse() } else { order }
        });
        self.pairs.truncate(usize::try_from(self.limit()).unwrap_or(usize::MAX));
        if keys_only && self.is_done() {
            let kept_bytes = if short_values { SHORT_VALUE_BYTES } else { 0 };
            for pair in self.pairs.iter_mut().filter(|pair| pair.value.len() > kept_bytes) {
                pair.value = Bytes::new();
            }
        }
        self.bytes = self.pairs.iter().map(KeyValue::payload_bytes).sum();
    }
}

/// Returns the lowest key above `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}
