//! Validates requests without looking at the state.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use kvstore_core::types::{ClientId, LeaseId, Sequence};
use kvstore_protocol::client::{
    KeyRange, MAX_BOUND_BYTES, MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS, Op, Operation, RangeEnd,
    RequestError, RequestResult, StoreError, StoreResult, Txn, Write,
};
use kvstore_wire::{MAX_KEY_BYTES, MAX_REQUEST_BYTES, MAX_VALUE_BYTES};

use super::store::{Span, Spans};

/// Validates a write without looking at the state.
///
/// The leader calls this before proposing, to keep invalid writes out of the log. Applying calls it
/// again, because the entry may come from any leader.
///
/// # Errors
/// The errors of [`check_txn`], [`StoreError::TtlOutOfRange`], and [`RequestError::TooLarge`] if a
/// key or value exceeds its limit. [`RequestError::Malformed`] if:
/// - the sequence number is 0 or the key is empty,
/// - the write acknowledges its own response, which the client cannot have received, or
/// - a named session closes itself (a retry would reopen it).
pub fn check_write(write: &Write) -> RequestResult {
    let malformed = |message: &str| Err(RequestError::Malformed(message.into()));
    if write.sequence == Sequence(0) {
        return malformed("invalid sequence number 0: number writes from 1");
    }
    if write.acknowledged > write.sequence {
        return malformed(
            "the acknowledged number exceeds the write's sequence number: a write cannot \
             acknowledge itself",
        );
    }
    match write.operation.key().map(Bytes::len) {
        Some(0) => return malformed("the key is empty: use a key of 1 byte to 4 KiB"),
        Some(bytes) => check_size("key", bytes, MAX_KEY_BYTES)?,
        None => {}
    }
    check_ttl(write.operation.ttl_ms())?;
    match &write.operation {
        Operation::Put { value, .. } => check_size("value", value.len(), MAX_VALUE_BYTES),
        Operation::CompareAndSet { expected, new, .. } => {
            let bytes = new.len().max(expected.as_ref().map_or(0, Bytes::len));
            check_size("value", bytes, MAX_VALUE_BYTES)
        }
        Operation::Txn(txn) => check_txn(txn),
        Operation::CloseSession { client: local @ ClientId::Named(_) }
            if *local == write.client =>
        {
            malformed("a named session cannot close itself: close it using a different client id")
        }
        Operation::Delete { .. }
        | Operation::Add { .. }
        | Operation::SetTtl { .. }
        | Operation::ChangeUsers(_)
        | Operation::CloseSession { .. }
        | Operation::GrantLease { .. }
        | Operation::RevokeLease { .. }
        | Operation::Compact { .. }
        | Operation::SetHistoryLimit { .. }
        | Operation::SetHistoryAge { .. }
        | Operation::SetAutomaticHistory
        | Operation::ForgetHistory
        | Operation::SetLeaseLimit { .. } => Ok(()),
    }
}

/// Validates both branches of a transaction without looking at the state.
///
/// # Errors
/// [`RequestError::TooLarge`] if a key or the whole transaction is too large.
/// [`RequestError::Store`] if the transaction has too many operations or levels, has an empty key,
/// or could write a key twice.
pub fn check_txn(txn: &Txn) -> RequestResult {
    txn.check_limits().map_err(RequestError::Store)?;
    check_size("transaction", txn.payload_bytes(), MAX_REQUEST_BYTES)?;
    Writes::of_txn(txn).map(drop)
}

/// Rejects a range that consists of the empty key.
pub fn check_not_empty(keys: &KeyRange) -> StoreResult {
    if keys.end == RangeEnd::Single && keys.start.is_empty() {
        Err(StoreError::EmptyKey)
    } else {
        Ok(())
    }
}

fn check_keys(keys: &KeyRange) -> RequestResult {
    check_not_empty(keys).map_err(RequestError::Store)?;
    match &keys.end {
        RangeEnd::Single => check_size("key", keys.start.len(), MAX_KEY_BYTES),
        RangeEnd::Before(end) => {
            check_size("range bound", keys.start.len().max(end.len()), MAX_BOUND_BYTES)
        }
        RangeEnd::Unbounded => check_size("range bound", keys.start.len(), MAX_BOUND_BYTES),
    }
}

fn check_ttl(ttl_ms: Option<u64>) -> RequestResult {
    if ttl_ms.is_some_and(|ttl_ms| !(MIN_LEASE_TTL_MS..=MAX_LEASE_TTL_MS).contains(&ttl_ms)) {
        return Err(RequestError::Store(StoreError::TtlOutOfRange));
    }
    Ok(())
}

fn check_size(what: &str, bytes: usize, limit: usize) -> RequestResult {
    if bytes > limit {
        return Err(RequestError::TooLarge(format!(
            "the {what} has {bytes} bytes, but the limit is {limit}"
        )));
    }
    Ok(())
}

/// The keys that some operations may put or delete, whichever branches they take.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Spans,
}

impl<'a> Writes<'a> {
    fn of_txn(txn: &'a Txn) -> RequestResult<Self> {
        for compare in &txn.compares {
            check_keys(&compare.keys)?;
        }
        // Only one branch runs, so the two may write the same keys.
        let (mut writes, otherwise) =
            Self::of_branch(&txn.then)?.larger_first(Self::of_branch(&txn.otherwise)?);
        writes.puts.extend(otherwise.puts);
        for span in otherwise.deletes.into_spans() {
            writes.deletes.insert(span, drop);
        }
        Ok(writes)
    }

    fn of_branch(ops: &'a [Op]) -> RequestResult<Self> {
        let mut writes = Self::default();
        for op in ops {
            match op {
                Op::Range(range) => check_keys(&range.keys)?,
                Op::Put(put) => {
                    check_keys(&KeyRange::key(put.key.clone()))?;
                    check_ttl(put.ttl_ms)?;
                    if put.ttl_ms.is_some() && put.lease != Some(LeaseId::NONE) {
                        let message = "a put has both a lease and a TTL: give only one";
                        return Err(RequestError::Malformed(message.into()));
                    }
                    writes.add(&[&put.key[..]], Vec::new())?;
                }
                Op::Delete(delete) => {
                    check_keys(&delete.keys)?;
                    writes.add(&[], vec![Span::of(&delete.keys)])?;
                }
                Op::Txn(txn) => {
                    let (larger, Self { puts, deletes }) = writes.larger_first(Self::of_txn(txn)?);
                    writes = larger;
                    writes.add(&Vec::from_iter(puts), deletes.into_spans().collect())?;
                }
            }
        }
        Ok(writes)
    }

    /// Orders two sets by size. Merging the smaller into the larger avoids copying a deeply nested
    /// transaction's keys once per level.
    fn larger_first(self, other: Self) -> (Self, Self) {
        let size = |writes: &Self| writes.puts.len() + writes.deletes.len();
        if size(&self) >= size(&other) { (self, other) } else { (other, self) }
    }

    /// Adds the writes of one more operation. Deletes may overlap each other, but a put may overlap
    /// nothing.
    fn add(&mut self, puts: &[&'a [u8]], deletes: Vec<Span>) -> RequestResult {
        let covers_a_put = |span: &Span| {
            let mut later =
                self.puts.range::<[u8], _>((Bound::Included(&span.start[..]), Bound::Unbounded));
            later.next().is_some_and(|key| span.end.is_after(key))
        };
        if puts.iter().any(|key| self.puts.contains(key) || self.deletes.contains(key))
            || deletes.iter().any(covers_a_put)
        {
            return Err(RequestError::Store(StoreError::DuplicateKey));
        }
        self.puts.extend(puts);
        for span in deletes {
            self.deletes.insert(span, drop);
        }
        Ok(())
    }
}
