//! Computes the results of an executed transaction from its receipt and the history.

use crate::kv::keyspace::{Budget, Change, Keyspace, PageLimits, View};
use crate::kv::sessions::{Receipt, Summary};
use crate::kv::store::{Pair, take_varint};
use crate::types::Revision;
use crate::wire::MAX_RESPONSE_BYTES;
use crate::wire::client::{
    KeyRange, KeyValue, Op, OpResult, Operation, Outcome, Range, RangeResult, StoreError, Txn, TxnResult,
};

/// The reason why the complete results of a transaction are not available.
pub(crate) enum ResultError {
    /// The history that they need is gone, or reading it takes too long.
    Store(StoreError),
    /// The results do not fit in a response, or the trace did not fit in the session.
    TooLarge,
}

impl From<StoreError> for ResultError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

/// Returns the outcome of `operation`, which was applied with `receipt`.
pub(crate) fn outcome(
    keyspace: &Keyspace,
    operation: &Operation,
    receipt: Receipt,
    budget: &mut Budget,
) -> Outcome {
    match receipt.summary {
        Summary::Done => Outcome::Done,
        Summary::NotFound => Outcome::NotFound,
        Summary::Mismatch { current, truncated } => Outcome::Mismatch { current, truncated },
        Summary::LeaseGranted { id, ttl_ms } => Outcome::LeaseGranted { id, ttl_ms },
        Summary::Failed(error) => Outcome::Failed(error),
        Summary::Txn { changed, trace } => {
            let lost = Outcome::ResultsLost { succeeded: trace.first() == Some(&1) };
            // A client can construct a different operation with the same fingerprint.
            let Operation::Txn(txn) = operation else { return lost };
            results(keyspace, txn, receipt.revision, changed, &trace, budget).map_or(lost, Outcome::Txn)
        }
    }
}

/// Returns the results of `txn`, which left the store at `revision`. See [`Summary::Txn`] for `changed` and
/// `trace`.
pub(crate) fn results(
    keyspace: &Keyspace,
    txn: &Txn,
    revision: Revision,
    changed: bool,
    trace: &[u8],
    budget: &mut Budget,
) -> Result<TxnResult, ResultError> {
    let next = if changed { revision } else { revision.next() };
    let (puts, free_bytes) = (Vec::new(), MAX_RESPONSE_BYTES);
    let result = Replay { keyspace, revision, next, done: 0, puts, trace, free_bytes, budget }.txn(txn)?;
    if result.payload_bytes() > MAX_RESPONSE_BYTES { Err(ResultError::TooLarge) } else { Ok(result) }
}

/// Follows a transaction's operations through the changes that they made.
struct Replay<'a> {
    keyspace: &'a Keyspace,
    /// The store's revision after the transaction.
    revision: Revision,
    /// The first revision that the transaction did not see. If it changed keys, this is its own revision.
    next: Revision,
    /// The number of changes that the operations so far made, and the pairs that they put.
    done: usize,
    puts: Vec<Pair<'a>>,
    /// The rest of the trace.
    trace: &'a [u8],
    /// The bytes that further pairs may take. This stops an oversized result before it is built.
    free_bytes: usize,
    budget: &'a mut Budget,
}

impl<'a> Replay<'a> {
    fn txn(&mut self, txn: &Txn) -> Result<TxnResult, ResultError> {
        let succeeded = self.next_in_trace()? == 1;
        let ops = if succeeded { &txn.then } else { &txn.otherwise };
        Ok(TxnResult { succeeded, results: ops.iter().map(|op| self.op(op)).collect::<Result<_, _>>()? })
    }

    fn op(&mut self, op: &Op) -> Result<OpResult, ResultError> {
        Ok(match op {
            Op::Range(range) => OpResult::Range(self.range(range)?),
            Op::Put(put) => {
                let previous = if put.previous {
                    self.previous_pairs(&KeyRange::key(put.key.clone()), 1)?.pop()
                } else {
                    None
                };
                // If the history is gone, any later range fails too and does not need this pair.
                self.puts.extend(self.changes().ok().and_then(|mut changes| changes.next()?.pair()));
                self.done += 1;
                OpResult::Put { previous }
            }
            Op::Delete(delete) => {
                let deleted = self.next_in_trace()?;
                let count = usize::try_from(deleted).map_err(|_| ResultError::TooLarge)?;
                let previous = if delete.previous && count > 0 {
                    self.previous_pairs(&delete.keys, count)?
                } else {
                    Vec::new()
                };
                self.done += count;
                OpResult::Delete { deleted, previous }
            }
            Op::Txn(nested) => OpResult::Txn(self.txn(nested)?),
        })
    }

    fn next_in_trace(&mut self) -> Result<u64, ResultError> {
        take_varint(&mut self.trace).ok_or(ResultError::TooLarge)
    }

    /// Returns the changes from the current operation onwards.
    fn changes(&self) -> Result<impl Iterator<Item = Change<'a>> + use<'a>, StoreError> {
        self.keyspace.at(self.revision)?;
        Ok(self.keyspace.history.since(self.next, self.done))
    }

    /// Returns the pairs that the next `count` changes replaced in `keys`.
    ///
    /// Those changes are all in `keys`, unless a client forged a retry with the fingerprint of a different
    /// transaction. Its permissions were checked only for `keys`, so it must see no other pair.
    fn previous_pairs(&mut self, keys: &KeyRange, count: usize) -> Result<Vec<KeyValue>, ResultError> {
        let changes = self.changes()?.take(count).take_while(|change| keys.contains(change.key()));
        let pairs = changes.filter_map(|change| change.previous()).map(Pair::to_key_value);
        pairs.map(|pair| self.reserve(pair.payload_bytes()).map(|()| pair)).collect()
    }

    fn range(&mut self, range: &Range) -> Result<RangeResult, ResultError> {
        let view = match range.revision {
            Revision(0) => {
                self.keyspace.at(self.revision)?;
                View::within(self.keyspace, self.next, self.done, &self.puts)
            }
            past => self.keyspace.at(past)?,
        };
        let pairs = self.free_bytes / KeyValue::default().payload_bytes() + 1;
        let result = view.range(range, PageLimits { pairs, bytes: self.free_bytes }, self.budget)?;
        if result.more && result.pairs.len() as u64 != range.limit {
            return Err(ResultError::TooLarge);
        }
        self.reserve(result.payload_bytes())?;
        Ok(result)
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), ResultError> {
        self.budget.examine(bytes)?;
        self.free_bytes = self.free_bytes.checked_sub(bytes).ok_or(ResultError::TooLarge)?;
        Ok(())
    }
}
