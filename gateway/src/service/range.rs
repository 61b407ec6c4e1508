//! Reads a range of any size, as pages of one revision.

use std::cmp::Ordering;

use kvstore::client::{Error, KeyValue, Range, RangeEnd, RangeResult, Revision, SortTarget, StoreError};

use super::convert;
use crate::api::{Code, Status};

/// The maximum size of one range's pairs, in bytes.
const MAX_RANGE_BYTES: usize = 1 << 30;
/// How often a read of the current revision starts again because the revision of its first page is gone.
const MAX_RESTARTS: u32 = 3;

/// A range that is being read.
///
/// A node can continue only from a key. So if a range in another order exceeds one page, it is read again in key
/// order and sorted here.
pub(super) struct RangeRead {
    /// The range that the caller asked for.
    range: Range,
    /// The progress, or `None` until a first response shows that one page is not enough.
    pages: Option<Box<Pages>>,
    restarts: u32,
}

/// The pages read so far. Invariant: all come from `next.revision`, which is not 0 once there is one.
struct Pages {
    /// The request for the next page.
    next: Range,
    pairs: Vec<KeyValue>,
    bytes: usize,
    /// The store's revision and the range's count, from the first page.
    first: Option<(Revision, u64)>,
}

impl RangeRead {
    pub(super) fn new(range: Range) -> Self {
        Self { range, pages: None, restarts: 0 }
    }

    /// Returns the request for the next page.
    pub(super) fn next_page(&self) -> &Range {
        self.pages.as_ref().map_or(&self.range, |pages| &pages.next)
    }

    /// Returns the size of the pairs read so far, in bytes.
    pub(super) fn assembled_bytes(&self) -> usize {
        self.pages.as_ref().map_or(0, |pages| pages.bytes)
    }

    /// Adds a page that a node sent at `revision`. If it was the last, returns the whole result and the revision
    /// for its header.
    ///
    /// # Errors
    /// Fails if the range exceeds [`MAX_RANGE_BYTES`].
    pub(super) fn on_page(
        &mut self,
        revision: Revision,
        page: RangeResult,
    ) -> Result<Option<(Revision, RangeResult)>, Status> {
        let (received, limit) = (page.pairs.len() as u64, self.next_page().limit);
        let is_last = !page.more || received == limit;
        if self.pages.is_none() && is_last {
            return Ok(Some((revision, page)));
        }
        let is_first_response = self.pages.is_none();
        let pages = self.pages.get_or_insert_with(|| Pages::new(&self.range));
        if is_first_response && self.range.sort != SortTarget::Key {
            return Ok(None);
        }
        let (revision, count) = *pages.first.get_or_insert((revision, page.count));
        if pages.next.revision == Revision(0) {
            pages.next.revision = revision;
        }
        pages.bytes += page.payload_bytes();
        if pages.bytes > MAX_RANGE_BYTES {
            let message = format!("kvstore: the range exceeds {MAX_RANGE_BYTES} bytes; read it with a limit");
            return Err(Status::new(Code::RESOURCE_EXHAUSTED, message));
        }
        if !is_last {
            pages.continue_after(page.pairs.last().ok_or_else(convert::unexpected_response)?, received);
        }
        pages.pairs.extend(page.pairs);
        if !is_last {
            return Ok(None);
        }
        let mut result = RangeResult { pairs: std::mem::take(&mut pages.pairs), more: page.more, count };
        if self.range.sort != SortTarget::Key {
            sort_and_limit(&self.range, &mut result);
        }
        Ok(Some((revision, result)))
    }

    /// Handles the failure of a page. After `Ok`, the read continues with [`next_page`](Self::next_page).
    pub(super) fn on_error(&mut self, error: &Error) -> Result<(), Status> {
        let is_revision_ours = self.next_page().revision != self.range.revision;
        match error {
            // The caller asked for the current revision, so an error about any revision would be wrong. The
            // future one comes from a lagging node, in a serializable read.
            Error::Store(StoreError::Compacted { .. } | StoreError::FutureRevision { .. })
                if is_revision_ours =>
            {
                if self.restarts == MAX_RESTARTS {
                    let message = "kvstore: the history was compacted while the range was being read";
                    return Err(Status::new(Code::UNAVAILABLE, message));
                }
                (self.pages, self.restarts) = (None, self.restarts + 1);
            }
            // A node limits how many keys it sorts for one request.
            Error::Store(StoreError::TooExpensive)
                if self.pages.is_none() && self.range.sort != SortTarget::Key =>
            {
                self.pages = Some(Pages::new(&self.range));
            }
            _ => return Err(convert::status(error)),
        }
        Ok(())
    }
}

impl Pages {
    /// Prepares to read all pairs that the result of `range` depends on, in key order.
    fn new(range: &Range) -> Box<Self> {
        let next = match range.sort {
            SortTarget::Key => range.clone(),
            sort => {
                let keys_only = range.keys_only && sort != SortTarget::Value;
                Range { sort: SortTarget::Key, descending: false, limit: 0, keys_only, ..range.clone() }
            }
        };
        Box::new(Self { next, pairs: Vec::new(), bytes: 0, first: None })
    }

    /// Moves the next request past a page of `received` pairs that ends with `last`.
    fn continue_after(&mut self, last: &KeyValue, received: u64) {
        self.next.limit = self.next.limit.saturating_sub(received);
        if self.next.descending {
            self.next.keys.end = RangeEnd::Before(last.key.clone());
        } else {
            self.next.keys.start = [&last.key[..], b"\0"].concat().into();
        }
    }
}

/// Turns all pairs of `range`, in key order, into its result. As on a node, ties stay in ascending key order.
fn sort_and_limit(range: &Range, result: &mut RangeResult) {
    let ascending = |a: &KeyValue, b: &KeyValue| -> Ordering {
        match range.sort {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        }
    };
    result.pairs.sort_by(|a, b| if range.descending { ascending(b, a) } else { ascending(a, b) });
    let limit = usize::try_from(range.limit).ok().filter(|limit| *limit != 0).unwrap_or(usize::MAX);
    result.more = result.pairs.len() > limit;
    result.pairs.truncate(limit);
    if range.keys_only {
        result.pairs.iter_mut().for_each(|pair| pair.value.clear());
    }
}
