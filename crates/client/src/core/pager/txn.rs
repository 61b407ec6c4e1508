//! Reads the results of a transaction that are too large for one response. The node then returns
//! only an *outline*: the results without their key-value pairs.
//!
//! A transaction changes each key at most once. So an operation sees a key as it is after the
//! transaction if an earlier operation wrote it, and otherwise as it was before. The previous pairs
//! of a put or a delete are what a range in its place would see. Every result can therefore be read
//! from the revisions before and after the transaction.

use std::collections::VecDeque;

use bytes::Bytes;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{
    KeyRange, Op, OpResult, Range, RangeEnd, RangeResult, Txn, TxnResult,
};

use super::range::{Part, RangePager, successor};
use crate::core::dispatcher::CallResult;
use crate::core::{Error, Result};

/// What an operation that ran has read and written.
#[derive(Debug)]
struct Access {
    /// The range whose pairs are in the operation's result.
    read: Option<Range>,
    written: Option<Written>,
}

/// Keys that an operation has put or deleted. The range is not empty.
#[derive(Debug)]
struct Written {
    keys: KeyRange,
    is_put: bool,
}

impl Written {
    /// Returns the first key after the range, or `None` if it has no end.
    fn end(&self) -> Option<Bytes> {
        match &self.keys.end {
            RangeEnd::Single => Some(successor(&self.keys.start)),
            RangeEnd::Before(end) => Some(end.clone()),
            RangeEnd::Unbounded => None,
        }
    }
}

/// The results of a transaction that are being read, one operation after another.
///
/// Invariant: between calls, `current` is not done, and is `None` only if all results have been
/// read.
#[derive(Debug)]
pub(super) struct TxnPager {
    outline: TxnResult,
    before: Revision,
    after: Revision,
    /// The operations after the current one. A nested transaction is replaced by its operations.
    later: VecDeque<Access>,
    /// The writes up to and including the current operation, sorted by their start. They are
    /// disjoint, because deletes that touch are merged.
    written: Vec<Written>,
    current: Option<RangePager>,
    /// One result for each operation before the current one, and their total size in bytes.
    results: VecDeque<RangeResult>,
    bytes: usize,
}

impl TxnPager {
    /// Creates a pager that reads the pairs missing from `outline`, the result that a node returned
    /// for `txn` at `revision`.
    ///
    /// # Errors
    /// Fails if `outline` does not match the operations of `txn`.
    pub(super) fn new(txn: &Txn, outline: TxnResult, revision: Revision) -> Result<Self> {
        let mut later = VecDeque::new();
        list_accesses(txn, &outline, &mut later).ok_or_else(Error::unexpected_result)?;
        let mut pager = Self {
            before: Revision(revision.0.saturating_sub(u64::from(outline.changed_key()))),
            after: revision,
            outline,
            later,
            written: Vec::new(),
            current: None,
            results: VecDeque::new(),
            bytes: 0,
        };
        pager.advance();
        Ok(pager)
    }

    /// Returns the error that says that the transaction was applied, although its results cannot be
    /// read.
    pub(super) fn lost(&self) -> Error {
        Error::ResultsLost { succeeded: self.outline.succeeded, revision: self.after }
    }

    /// Returns the size of the pairs that have been read, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        self.bytes + self.current.as_ref().map_or(0, RangePager::held_bytes)
    }

    /// Returns the request for the next page. The results must not be complete.
    pub(super) fn next_page(&self) -> Range {
        self.current.as_ref().expect("the results are incomplete").next_page()
    }

    /// Handles the result of [`next_page`](Self::next_page).
    ///
    /// # Errors
    /// Fails in the same cases as a [`RangePager`].
    pub(super) fn on_result(&mut self, result: CallResult) -> Result<()> {
        self.current.as_mut().expect("the results are incomplete").on_result(result)?;
        self.advance();
        Ok(())
    }

    /// Takes the results, if they are complete.
    pub(super) fn take(&mut self) -> Option<TxnResult> {
        self.current.is_none().then(|| {
            let mut result = self.outline.clone();
            fill(&mut result, &mut self.results);
            self.bytes = 0;
            result
        })
    }

    /// Moves on to the next operation whose result needs a request.
    fn advance(&mut self) {
        while self.current.as_ref().is_none_or(RangePager::is_done) {
            if let Some(mut finished) = self.current.take() {
                self.bytes += finished.held_bytes();
                self.results.push_back(finished.take());
            }
            let Some(Access { read, written }) = self.later.pop_front() else { return };
            match read {
                Some(range) => self.current = Some(RangePager::of_parts(self.parts(&range), range)),
                None => self.results.push_back(RangeResult::default()),
            }
            if let Some(written) = written {
                self.record(written);
            }
        }
    }

    /// Adds a write to `written`, and merges deletes that touch. Merging keeps the work of
    /// [`parts`](Self::parts) proportional to the number of parts that it returns.
    fn record(&mut self, written: Written) {
        let at = self.written.partition_point(|other| other.keys.start < written.keys.start);
        self.written.insert(at, written);
        for first in [at, at.saturating_sub(1)] {
            while let [delete, next, ..] = &mut self.written[first..]
                && !(delete.is_put || next.is_put)
                && delete.end().is_none_or(|end| next.keys.start <= end)
            {
                let end = delete.end().zip(next.end()).map(|(one, other)| one.max(other));
                delete.keys.end = end.map_or(RangeEnd::Unbounded, RangeEnd::Before);
                self.written.remove(first + 1);
            }
        }
    }

    /// Splits a range into parts that can each be read at one revision. Keys that earlier
    /// operations put are read after the transaction, keys that they deleted are left out, and all
    /// others are read before it. A range that names its revision is not split.
    fn parts(&self, Range { keys, revision, .. }: &Range) -> Vec<Part> {
        if *revision != Revision(0) {
            return vec![Part { keys: keys.clone(), revision: *revision }];
        }
        let mut parts = Vec::new();
        let mut rest = keys.clone();
        let first =
            self.written.partition_point(|other| other.keys.start <= keys.start).saturating_sub(1);
        for write @ Written { keys: written, is_put } in &self.written[first..] {
            if written.start > rest.start {
                if !rest.contains(&written.start) {
                    break;
                }
                let keys = KeyRange::between(rest.start.clone(), written.start.clone());
                parts.push(Part { keys, revision: self.before });
            } else if rest.is_empty() || !written.contains(&rest.start) {
                continue;
            }
            if *is_put {
                parts.push(Part { keys: written.clone(), revision: self.after });
            }
            match write.end() {
                Some(end) if rest.end != RangeEnd::Single => rest.start = end,
                _ => return parts,
            }
        }
        if !rest.is_empty() {
            parts.push(Part { keys: rest, revision: self.before });
        }
        parts
    }
}

/// Appends the operations of `txn` that ran to `accesses`. Returns `None` if `outline` does not
/// match `txn`.
fn list_accesses(txn: &Txn, outline: &TxnResult, accesses: &mut VecDeque<Access>) -> Option<()> {
    let write = |keys: KeyRange, previous: bool, is_put| Access {
        read: previous.then(|| Range::new(keys.clone())),
        written: Some(Written { keys, is_put }),
    };
    let ops = txn.branch(outline.succeeded);
    for pair in ops.iter().zip(&outline.results) {
        let access = match pair {
            (Op::Range(range), OpResult::Range(_)) => {
                Access { read: Some(range.clone()), written: None }
            }
            (Op::Put(put), OpResult::Put { .. }) => {
                write(KeyRange::key(put.key.clone()), put.previous, true)
            }
            (Op::Delete(_), OpResult::Delete { deleted: 0, .. }) => {
                Access { read: None, written: None }
            }
            (Op::Delete(delete), OpResult::Delete { .. }) => {
                write(delete.keys.clone(), delete.previous, false)
            }
            (Op::Txn(nested), OpResult::Txn(outline)) => {
                list_accesses(nested, outline, accesses)?;
                continue;
            }
            _ => return None,
        };
        accesses.push_back(access);
    }
    (ops.len() == outline.results.len()).then_some(())
}

/// Moves one of `results` into each operation of `outline`, in the order in which they ran.
fn fill(outline: &mut TxnResult, results: &mut VecDeque<RangeResult>) {
    for result in &mut outline.results {
        let mut next = || results.pop_front().unwrap_or_default();
        match result {
            OpResult::Range(range) => *range = next(),
            OpResult::Put { previous } => *previous = next().pairs.pop(),
            OpResult::Delete { previous, .. } => *previous = next().pairs,
            OpResult::Txn(nested) => fill(nested, results),
        }
    }
}
