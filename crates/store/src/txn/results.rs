//! Computes the results of an executed transaction from its receipt and the history.

use kvstore_core::types::Revision;
use kvstore_protocol::client::{
    KeyRange, KeyValue, Op, OpResult, Operation, Outcome, Range, RangeResult, StoreError,
    StoreResult, Txn, TxnResult,
};
use kvstore_wire::MAX_RESPONSE_BYTES;

use crate::keyspace::{Budget, Change, Keyspace, PageLimits, View};
use crate::sessions::{Receipt, Summary};
use crate::store::{Pair, take_varint};

/// The error that a transaction's key-value pairs cannot be returned: they do not fit in a
/// response, take too long to read, or are no longer in the history.
struct Unavailable;

impl From<StoreError> for Unavailable {
    fn from(_: StoreError) -> Self {
        Self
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
        Summary::Sum(sum) => Outcome::Sum(sum),
        Summary::NotANumber => Outcome::NotANumber,
        Summary::Overflow => Outcome::Overflow,
        Summary::Txn { changed, trace } => {
            // The receipt is a transaction's, but `operation` may be something else, because a
            // client can forge a retry whose hash matches that of a different operation.
            let Operation::Txn(txn) = operation else { return Outcome::Done };
            results(keyspace, txn, receipt.revision, changed, &trace, budget)
                .map_or_else(Outcome::Outline, Outcome::Txn)
        }
    }
}

/// Returns the results of `txn`, which left the store at `revision`. If their key-value pairs are
/// unavailable, returns `Err` with the results without pairs (see [`Outcome::Outline`]). See
/// [`Summary::Txn`] for `changed` and `trace`.
pub(crate) fn results(
    keyspace: &Keyspace,
    txn: &Txn,
    revision: Revision,
    changed: bool,
    trace: &[u8],
    budget: &mut Budget,
) -> Result<TxnResult, TxnResult> {
    let next = if changed { revision } else { revision.next() };
    let puts = Vec::new();
    let free_bytes = MAX_RESPONSE_BYTES.min(budget.max_result_bytes());
    let mut result = outline(txn, &mut &*trace);
    let replayed = Replay { keyspace, revision, next, done: 0, puts, free_bytes, budget }
        .txn(txn, &mut result);
    match replayed {
        Ok(()) if result.payload_bytes() <= MAX_RESPONSE_BYTES => Ok(result),
        _ => Err(outline(txn, &mut &*trace)),
    }
}

/// Returns the results of `txn` without their key-value pairs, and advances `trace` past them. A
/// trace that is too short is tolerated, because a forged retry can come with the trace of a
/// different transaction.
fn outline(txn: &Txn, trace: &mut &[u8]) -> TxnResult {
    let succeeded = take_varint(trace) == Some(1);
    let results = txn.branch(succeeded).iter().map(|op| match op {
        Op::Range(_) => OpResult::Range(RangeResult::default()),
        Op::Put(_) => OpResult::Put { previous: None },
        Op::Delete(_) => {
            OpResult::Delete { deleted: take_varint(trace).unwrap_or(0), previous: Vec::new() }
        }
        Op::Txn(nested) => OpResult::Txn(outline(nested, trace)),
    });
    TxnResult { succeeded, results: results.collect() }
}

/// Follows a transaction's operations through the changes that they made.
struct Replay<'a> {
    keyspace: &'a Keyspace,
    /// The store's revision after the transaction.
    revision: Revision,
    /// The first revision that the transaction did not see. If it changed keys, this is its own
    /// revision.
    next: Revision,
    /// The number of changes that the operations so far made, and the pairs that they put.
    done: usize,
    puts: Vec<Pair<'a>>,
    /// The bytes that further pairs may take. This stops an oversized result before it is built.
    free_bytes: usize,
    budget: &'a mut Budget,
}

impl<'a> Replay<'a> {
    /// Adds the key-value pairs to `outline`, which must be the result of `txn` without its pairs.
    fn txn(&mut self, txn: &Txn, outline: &mut TxnResult) -> Result<(), Unavailable> {
        for (op, result) in txn.branch(outline.succeeded).iter().zip(&mut outline.results) {
            self.op(op, result)?;
        }
        Ok(())
    }

    fn op(&mut self, op: &Op, result: &mut OpResult) -> Result<(), Unavailable> {
        match (op, result) {
            (Op::Range(range), OpResult::Range(result)) => *result = self.range(range)?,
            (Op::Put(put), OpResult::Put { previous }) => {
                if put.previous {
                    *previous = self.previous_pairs(&KeyRange::key(put.key.clone()), 1)?.pop();
                }
                // Remember the put pair for later ranges. If the history is compacted, the error
                // can be ignored, because those ranges fail too.
                self.puts
                    .extend(self.changes().ok().and_then(|mut changes| changes.next()?.pair()));
                self.done += 1;
            }
            (Op::Delete(delete), OpResult::Delete { deleted, previous }) => {
                let count = usize::try_from(*deleted).map_err(|_| Unavailable)?;
                if delete.previous && count > 0 {
                    *previous = self.previous_pairs(&delete.keys, count)?;
                }
                self.done += count;
            }
            (Op::Txn(nested), OpResult::Txn(outline)) => self.txn(nested, outline)?,
            _ => unreachable!("an outline has the shape of its transaction"),
        }
        Ok(())
    }

    /// Returns the changes from the current operation onwards.
    fn changes(&self) -> StoreResult<impl Iterator<Item = Change<'a>> + use<'a>> {
        self.check_history()?;
        Ok(self.keyspace.history.since(self.next, self.done))
    }

    /// Checks that the history still has the transaction's changes and all later ones.
    fn check_history(&self) -> StoreResult {
        self.keyspace.at(self.revision, self.budget.oldest)?;
        let oldest = self.keyspace.history.watchable();
        if self.next < oldest { Err(StoreError::Compacted { oldest }) } else { Ok(()) }
    }

    /// Returns the pairs that the next `count` changes replaced in `keys`.
    ///
    /// Those changes are all in `keys`, unless a client forged a retry with the fingerprint of a
    /// different transaction. Its permissions were checked only for `keys`, so it must see no other
    /// pair.
    fn previous_pairs(
        &mut self,
        keys: &KeyRange,
        count: usize,
    ) -> Result<Vec<KeyValue>, Unavailable> {
        let changes = self.changes()?.take(count).take_while(|change| keys.contains(change.key()));
        let pairs = changes.filter_map(|change| change.previous()).map(Pair::to_key_value);
        pairs.map(|pair| self.reserve(pair.payload_bytes()).map(|()| pair)).collect()
    }

    fn range(&mut self, range: &Range) -> Result<RangeResult, Unavailable> {
        let view = match range.revision {
            Revision(0) => {
                self.check_history()?;
                View::within(self.keyspace, self.next, self.done, &self.puts)
            }
            past => self.keyspace.at(past, self.budget.oldest)?,
        };
        let pairs = self.free_bytes / KeyValue::default().payload_bytes() + 1;
        let result =
            view.range(range, PageLimits { pairs, bytes: self.free_bytes }, self.budget)?;
        if result.more && result.pairs.len() as u64 != range.limit {
            return Err(Unavailable);
        }
        self.reserve(result.payload_bytes())?;
        Ok(result)
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Unavailable> {
        self.budget.examine(bytes)?;
        self.free_bytes = self.free_bytes.checked_sub(bytes).ok_or(Unavailable)?;
        Ok(())
    }
}
