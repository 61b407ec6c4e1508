//! Predicts the work of a request before it runs, so that a node can decide when to run it.
//!
//! An estimate is in the unit of [`StateMachine::work_bytes`]. It errs on the high side: it counts
//! both branches of a transaction, and assumes that no compare fails early. It only affects
//! scheduling, so nodes need not agree on it.
//!
//! Two costs are left out, because the limits on the size of requests cover them. One is the
//! request's own keys and values. The other is freeing the values that it replaces or deletes, each
//! of which was sent once and is freed once.

use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::properties::Subject;
use kvstore_protocol::client::{
    CompareTarget, MAX_SCAN_BYTES, MAX_SCAN_PAIRS, Op, Operation, Range, RangeEnd, RequestBody,
    SortTarget, Txn, Write,
};
use kvstore_wire::MAX_VALUE_BYTES;

use super::inspection::PAGE_WORK_BYTES;
use super::keyspace::{CHUNK_WORK_BYTES, EXAMINED_KEY_BYTES, MAX_EXAMINED, SKIPPED_VALUE_BYTES};
use super::store::{PAIR_WORK_BYTES, Pair, Store};
use super::txn::{compared_bytes, fixed_work_bytes};
use super::{History, LeaseRecord, StateMachine};

/// One estimate reads the sizes of at most this many key-value pairs. Beyond that, it takes
/// samples.
const MAX_MEASURED_PAIRS: usize = 512;
/// The number of evenly spaced pairs that are sampled from a range that is too long to measure.
/// Every pair in the range is assumed to be as large as the largest sample.
const SAMPLED_PAIRS: usize = 8;
/// Sorting makes examining a pair about this many times as expensive.
const SORT_FACTOR: u64 = 4;

/// Consecutive pairs of the store. A pair's rank is the number of pairs before it.
type Ranks = std::ops::Range<usize>;

impl StateMachine {
    /// Estimates the work of applying `operation`, given that entries before it may still create up
    /// to `new_keys` keys. Returns 0 if the work is in proportion to the size of the request.
    pub fn estimate_write(&self, operation: &Operation, new_keys: u64) -> u64 {
        match operation {
            Operation::Txn(txn) => Estimate { new_keys, ..Estimate::new(self) }.of_txn(txn),
            // A long value is examined in full if it consists of digits, and copied for a new TTL.
            Operation::Add { key, .. } | Operation::SetTtl { key, .. } => {
                self.keyspace.store.pair(key).map_or(0, |pair| pair.value.len() as u64)
            }
            Operation::RevokeLease { id, .. } => self.estimate_lease_end(*id),
            Operation::ChangeUsers(_) => self.users.table.work_bytes(),
            // A compaction is cheap: it takes logarithmic time, and another thread frees large
            // amounts of memory.
            Operation::Compact { .. }
            | Operation::SetHistoryLimit { .. }
            | Operation::SetHistoryAge { .. }
            | Operation::SetAutomaticHistory
            | Operation::ForgetHistory
            | Operation::SetLeaseLimit { .. }
            | Operation::Put { .. }
            | Operation::Delete { .. }
            | Operation::CompareAndSet { .. }
            | Operation::CloseSession { .. }
            | Operation::GrantLease { .. } => 0,
        }
    }

    /// Estimates the work of deleting the keys of a lease that is revoked or has expired.
    pub fn estimate_lease_end(&self, id: LeaseId) -> u64 {
        self.leases.key_count(id) as u64 * PAIR_WORK_BYTES
    }

    /// Estimates the work of serving `read`. For a retried write, that is the work of computing its
    /// results again.
    pub fn estimate_read(&self, read: &RequestBody) -> u64 {
        match read.properties().subject {
            Subject::Range(range) | Subject::Page(range) => Estimate::new(self).of_page(range),
            Subject::Txn(txn) => Estimate::new(self).of_txn(txn),
            Subject::Write(write @ Write { operation: Operation::Txn(txn), .. }) => {
                let revision =
                    self.sessions.recorded(write).map_or(Revision(0), |receipt| receipt.revision);
                Estimate { revision, ..Estimate::new(self) }.of_txn(txn)
            }
            Subject::Lease(id, Some(_)) => self.leases.key_count(*id) as u64 * EXAMINED_KEY_BYTES,
            // The check of a user's permissions examines a key of each lease.
            Subject::Leases if self.users.is_enabled() => {
                self.leases.len() as u64 * EXAMINED_KEY_BYTES
            }
            Subject::Leases => (self.leases.len() * size_of::<LeaseRecord>()) as u64,
            Subject::Inspection(..) | Subject::Log(_) => {
                PAGE_WORK_BYTES + self.history_search_bytes()
            }
            Subject::Write(_) | Subject::Key(_) | Subject::Watch(_) | Subject::Lease(_, None) => 0,
            Subject::Renewal(_) | Subject::Renewals(_) => 0,
            Subject::Users(_) | Subject::Status | Subject::Admin => 0,
        }
    }
}

/// The estimate for one request, while it is being added up.
struct Estimate<'a> {
    store: &'a Store,
    history: &'a History,
    /// The revision that ranges without a revision read, where 0 means the current one.
    revision: Revision,
    /// The number of keys that any range may gain before the request runs.
    new_keys: u64,
    /// How many more pairs may have their sizes read, before the estimate falls back on samples.
    measurable: usize,
    /// The work that counts towards [`MAX_EXAMINED`].
    examined_bytes: u64,
    /// The size of the stored values that puts without a value write again.
    rewritten_bytes: u64,
    /// The number of keys that the transaction puts, the number that it deletes, and the number of
    /// its ranges. Each range must look through those puts and deletes.
    puts: u64,
    deletes: u64,
    ranges: u64,
}

impl<'a> Estimate<'a> {
    fn new(state: &'a StateMachine) -> Self {
        Self {
            store: &state.keyspace.store,
            history: state.changes(),
            revision: Revision(0),
            new_keys: 0,
            measurable: MAX_MEASURED_PAIRS,
            examined_bytes: 0,
            rewritten_bytes: 0,
            puts: 0,
            deletes: 0,
            ranges: 0,
        }
    }

    fn of_txn(mut self, txn: &Txn) -> u64 {
        self.add_txn(txn);
        // Deletes may overlap, but each key is deleted once.
        let deletes = self.deletes.min(self.store.len() as u64);
        self.examined_bytes += self.ranges * (self.puts + deletes) * EXAMINED_KEY_BYTES;
        fixed_work_bytes(txn)
            + deletes * PAIR_WORK_BYTES
            + self.rewritten_bytes
            + self.limited_examined_bytes()
    }

    /// Returns the estimate for the first page of `range`.
    fn of_page(mut self, range: &Range) -> u64 {
        if is_in_store_order(range) && !range.count_only {
            let page = first(self.ranks_read_by(range), MAX_SCAN_PAIRS as usize);
            let value_bytes = if range.keys_only { 0 } else { MAX_VALUE_BYTES };
            self.examined_bytes += page.len() as u64 * EXAMINED_KEY_BYTES;
            self.examined_bytes += self.sample(page, value_bytes).min(MAX_SCAN_BYTES as u64);
            self.add_undo(range);
        } else {
            self.add_range(range, false);
        }
        self.limited_examined_bytes()
    }

    fn limited_examined_bytes(&self) -> u64 {
        self.examined_bytes.min(MAX_EXAMINED * EXAMINED_KEY_BYTES)
    }

    fn add_txn(&mut self, txn: &Txn) {
        for compare in &txn.compares {
            let compared = compared_bytes(compare);
            if let CompareTarget::Unchanged(revision) = compare.target {
                // Examining a change costs at most a few times its size.
                let next = Revision(revision.0.saturating_add(1));
                self.examined_bytes += 4 * self.history.bytes_from(next);
            } else if compare.keys.end != RangeEnd::Single {
                self.examined_bytes += self
                    .examine(self.store.ranks(&compare.keys), compared.max(SKIPPED_VALUE_BYTES))
                    + self.new_keys * EXAMINED_KEY_BYTES;
            } else if let CompareTarget::Number(_) = compare.target {
                // Any other condition on one key reads no more bytes than the request has.
                let pair = self.store.pair(&compare.keys.start);
                self.examined_bytes += pair.map_or(0, |pair| bytes_read(pair, compared));
            }
        }
        for op in txn.ops() {
            match op {
                Op::Range(range) => {
                    self.ranges += 1;
                    self.add_range(range, !range.keys_only);
                }
                Op::Put(put) => {
                    self.puts += 1;
                    if put.value.is_none() {
                        self.rewritten_bytes +=
                            self.store.pair(&put.key).map_or(0, |pair| pair.data_bytes() as u64);
                    }
                }
                Op::Delete(delete) if delete.keys.end == RangeEnd::Single => self.deletes += 1,
                Op::Delete(delete) => self.deletes += self.store.ranks(&delete.keys).len() as u64,
                Op::Txn(nested) => self.add_txn(nested),
            }
        }
    }

    fn add_range(&mut self, range: &Range, copies_values: bool) {
        self.add_undo(range);
        if range.count_only {
            return;
        }
        let reads_values = copies_values || range.sort == SortTarget::Value;
        let value_bytes = if reads_values { MAX_VALUE_BYTES } else { SKIPPED_VALUE_BYTES };
        self.examined_bytes += if range.keys.end == RangeEnd::Single {
            self.store.pair(&range.keys.start).map_or(0, |pair| bytes_read(pair, value_bytes))
        } else {
            let ranks = self.ranks_read_by(range);
            let limit = usize::try_from(range.limit).unwrap_or(usize::MAX);
            // Only the pairs within the range's limit are copied. Which pairs those are is unknown,
            // so the estimate uses the first ones.
            let copies_only_some = copies_values
                && range.sort != SortTarget::Value
                && (1..ranks.len()).contains(&limit);
            let (value_bytes, copied) = if copies_only_some {
                (SKIPPED_VALUE_BYTES, self.sample(first(ranks.clone(), limit), MAX_VALUE_BYTES))
            } else {
                (value_bytes, 0)
            };
            let factor = if range.sort == SortTarget::Key { 1 } else { SORT_FACTOR };
            self.examine(ranks, value_bytes) * factor + copied + self.new_keys * EXAMINED_KEY_BYTES
        };
    }

    /// Adds the work of undoing the changes since the revision that `range` reads.
    fn add_undo(&mut self, range: &Range) {
        let revision = if range.revision == Revision(0) { self.revision } else { range.revision };
        if revision != Revision(0) && revision < self.history.newest() {
            self.examined_bytes += self.history.chunks_after(revision) as u64 * CHUNK_WORK_BYTES;
            // At that revision, the range may have had keys that the store no longer has, so count
            // the history's bytes as well.
            if range.keys.end != RangeEnd::Single && !range.count_only {
                let most = if is_in_store_order(range) { MAX_SCAN_BYTES as u64 } else { u64::MAX };
                self.examined_bytes += self.history.bytes_from(revision.next()).min(most);
            }
        }
    }

    /// Returns the ranks of the stored pairs that `range` examines.
    fn ranks_read_by(&self, range: &Range) -> Ranks {
        let ranks = self.store.ranks(&range.keys);
        match usize::try_from(range.limit) {
            Ok(limit) if (1..ranks.len()).contains(&limit) && is_in_store_order(range) => {
                if range.descending { ranks.end - limit..ranks.end } else { first(ranks, limit) }
            }
            _ => ranks,
        }
    }

    /// Returns the work of examining the pairs with these ranks, and up to `value_bytes` of each
    /// value.
    fn examine(&mut self, ranks: Ranks, value_bytes: usize) -> u64 {
        let count = ranks.len();
        let bytes = if count <= self.measurable {
            self.measurable -= count;
            self.store.ascending(ranks).map(|pair| bytes_read(pair, value_bytes)).sum()
        } else {
            self.sample(ranks, value_bytes)
        };
        count as u64 * EXAMINED_KEY_BYTES + bytes
    }

    /// Returns about how many bytes the pairs with these ranks have, counting up to `value_bytes`
    /// of each value.
    fn sample(&self, ranks: Ranks, value_bytes: usize) -> u64 {
        let count = ranks.len();
        let samples = ranks
            .step_by(count.div_ceil(SAMPLED_PAIRS).max(1))
            .filter_map(|rank| self.store.nth(rank));
        let largest = samples.map(|pair| bytes_read(pair, value_bytes)).max().unwrap_or(0);
        self.store.bytes().min(count as u64 * largest)
    }
}

/// Returns the first `count` of `ranks`, or all of them if there are fewer.
fn first(ranks: Ranks, count: usize) -> Ranks {
    ranks.start..ranks.start + ranks.len().min(count)
}

/// Returns whether `range` can stop after its first pairs, because it neither sorts nor filters
/// them.
fn is_in_store_order(range: &Range) -> bool {
    range.sort == SortTarget::Key && [range.create, range.modified] == [Default::default(); 2]
}

fn bytes_read(pair: Pair<'_>, value_bytes: usize) -> u64 {
    (pair.key.len() + pair.value.len().min(value_bytes)) as u64
}
