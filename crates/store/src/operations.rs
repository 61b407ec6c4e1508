//! Counts the operations on keys, for a node's metrics. The counts are not replicated state.

use std::ops::AddAssign;

use kvstore_protocol::client::{
    DeleteRange, Op, OpResult, Operation, Outcome, Put, Txn, TxnResult,
};

/// The operations on keys that some requests have performed. A retry that gets a recorded result
/// performs none, and neither does a request that fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationCounts {
    /// The compares of the transactions that ran, and those of compare-and-sets.
    pub compares: u64,
    /// The reads of a key or a range, including those of a put's or a delete's previous pairs.
    pub ranges: u64,
    /// The keys that were set.
    pub puts: u64,
    /// The deletes of a key or a range, even if it was empty. The end of a lease counts as one
    /// delete for each of its keys.
    pub deletes: u64,
    /// The requests that performed more than one range, put or delete.
    pub batches: u64,
}

impl OperationCounts {
    /// Returns the operations that `txn` has performed to get `result`. The key-value pairs in
    /// `result` are not needed, and may have been omitted.
    pub fn of_txn(txn: &Txn, result: &TxnResult) -> Self {
        let mut counts = Self::default();
        counts.add_branch(txn, result);
        counts.into_one_request()
    }

    /// Returns the operations of a new write, except the deletes of a lease that it revokes.
    pub(crate) fn of_write(operation: &Operation, outcome: &Outcome) -> Self {
        let none = Self::default();
        match (operation, outcome) {
            (_, Outcome::Failed(_)) => none,
            (Operation::Put { .. } | Operation::SetTtl { .. }, Outcome::Done)
            | (_, Outcome::Sum(_)) => Self { puts: 1, ..none },
            (Operation::Delete { .. }, _) => Self { deletes: 1, ..none },
            (Operation::CompareAndSet { .. }, _) => {
                Self { compares: 1, puts: u64::from(*outcome == Outcome::Done), ..none }
            }
            (Operation::Txn(txn), Outcome::Txn(result) | Outcome::Outline(result)) => {
                Self::of_txn(txn, result)
            }
            _ => none,
        }
    }

    /// Returns the operations that end a lease with `key_count` keys.
    pub(crate) fn of_lease_end(key_count: usize) -> Self {
        Self { deletes: key_count as u64, ..Self::default() }.into_one_request()
    }

    fn add_branch(&mut self, txn: &Txn, result: &TxnResult) {
        self.compares += txn.compares.len() as u64;
        for (op, result) in txn.branch(result.succeeded).iter().zip(&result.results) {
            match op {
                Op::Range(_) => self.ranges += 1,
                Op::Put(Put { previous, .. }) => {
                    self.puts += 1;
                    self.ranges += u64::from(*previous);
                }
                Op::Delete(DeleteRange { previous, .. }) => {
                    self.deletes += 1;
                    self.ranges += u64::from(*previous);
                }
                Op::Txn(nested) => {
                    if let OpResult::Txn(result) = result {
                        self.add_branch(nested, result);
                    }
                }
            }
        }
    }

    fn into_one_request(self) -> Self {
        Self { batches: u64::from(self.ranges + self.puts + self.deletes > 1), ..self }
    }
}

impl AddAssign for OperationCounts {
    fn add_assign(&mut self, other: Self) {
        self.compares += other.compares;
        self.ranges += other.ranges;
        self.puts += other.puts;
        self.deletes += other.deletes;
        self.batches += other.batches;
    }
}
