//! Transactions and their results.
//!
//! Both are recursive, so their decoders are written by hand: they limit the depth, which protects
//! the stack, and the number of items, which are larger in memory than on the wire.

use bytes::Bytes;
use kvstore_core::time::Duration;
use kvstore_core::types::{LeaseId, Revision, setters};
use kvstore_wire::codec::{DecodeError, DecodeResult, Reader, Writer};
use kvstore_wire::layout::{Field, UpTo, layout, put, take};
use kvstore_wire::{MAX_KEY_BYTES, MAX_REQUEST_BYTES};

use super::limits::{MAX_TXN_DEPTH, MAX_TXN_ITEMS, ttl_ms};
use super::range::{ITEM_BYTES, KeyRange, KeyValue, Range, RangeResult, detach};
use super::store_error::{StoreError, StoreResult};
use crate::limited_fields::Value;

/// An atomic request: if all compares hold, `then` runs, and otherwise `otherwise` does.
///
/// All compares, including nested ones, see the state before the transaction. Operations run in
/// order, and each sees the writes before it. All changes share one revision.
///
/// ```
/// # use kvstore_protocol::client::{Compare, KeyRange, Put, Range, Relation, Txn};
///
/// let create_or_read = Txn::default()
///     .when(Compare::version("owner", Relation::Equal, 0))
///     .then(Put::new("owner", "alice"))
///     .otherwise(Range::new(KeyRange::key("owner")));
/// assert!(!create_or_read.is_read_only());
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions. An empty list holds.
    pub compares: Vec<Compare>,
    /// The operations that run if all compares hold.
    pub then: Vec<Op>,
    /// The operations that run if a compare does not hold.
    pub otherwise: Vec<Op>,
}

impl Txn {
    /// Creates a transaction from its conditions and its two branches.
    #[must_use]
    pub fn new(compares: Vec<Compare>, then: Vec<Op>, otherwise: Vec<Op>) -> Self {
        Self { compares, then, otherwise }
    }

    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.compares.push(compare);
        self
    }

    /// Adds an operation that runs if all conditions hold.
    #[must_use]
    pub fn then(mut self, op: impl Into<Op>) -> Self {
        self.then.push(op.into());
        self
    }

    /// Adds an operation that runs if a condition does not hold.
    #[must_use]
    pub fn otherwise(mut self, op: impl Into<Op>) -> Self {
        self.otherwise.push(op.into());
        self
    }

    /// Returns the operations of both branches, without descending into nested transactions.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.then.iter().chain(&self.otherwise)
    }

    /// Returns the operations that run if all compares hold (`succeeded`), or those that run if one
    /// does not.
    #[must_use]
    pub fn branch(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.then } else { &self.otherwise }
    }

    /// Returns whether no branch, at any level, contains a put or a delete.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.ops().all(|op| match op {
            Op::Range(_) => true,
            Op::Put(_) | Op::Delete(_) => false,
            Op::Txn(nested) => nested.is_read_only(),
        })
    }

    /// Returns whether any branch, at any level, contains a put.
    #[must_use]
    pub fn has_put(&self) -> bool {
        self.has_put_that(|_| true)
    }

    pub(super) fn has_put_that(&self, is_wanted: fn(&Put) -> bool) -> bool {
        self.ops().any(|op| match op {
            Op::Put(put) => is_wanted(put),
            Op::Range(_) | Op::Delete(_) => false,
            Op::Txn(nested) => nested.has_put_that(is_wanted),
        })
    }

    /// Returns the total size of the keys and values, in bytes. [`MAX_REQUEST_BYTES`] limits it.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        let compares = self.compares.iter().map(Compare::payload_bytes);
        compares.chain(self.ops().map(Op::payload_bytes)).sum()
    }

    /// Returns the total number of compares and operations, at all levels.
    #[must_use]
    pub fn item_count(&self) -> usize {
        let nested = |op: &Op| if let Op::Txn(nested) = op { nested.item_count() } else { 0 };
        self.compares.len() + self.ops().map(|op| 1 + nested(op)).sum::<usize>()
    }

    /// Checks the transaction against [`MAX_TXN_DEPTH`] and [`MAX_TXN_ITEMS`].
    ///
    /// # Errors
    /// Fails with [`StoreError::TooDeep`] or [`StoreError::TooManyOperations`].
    pub fn check_limits(&self) -> StoreResult {
        self.check_depth(MAX_TXN_DEPTH)?;
        if self.item_count() > MAX_TXN_ITEMS { Err(StoreError::TooManyOperations) } else { Ok(()) }
    }

    fn check_depth(&self, levels: usize) -> StoreResult {
        let levels = levels.checked_sub(1).ok_or(StoreError::TooDeep)?;
        for op in self.ops() {
            if let Op::Txn(nested) = op {
                nested.check_depth(levels)?;
            }
        }
        Ok(())
    }

    pub(super) fn detach(&mut self) {
        for compare in &mut self.compares {
            compare.keys.detach();
            if let CompareTarget::Value(value) = &mut compare.target {
                detach(value);
            }
        }
        for op in self.then.iter_mut().chain(&mut self.otherwise) {
            match op {
                Op::Range(Range { keys, .. }) | Op::Delete(DeleteRange { keys, .. }) => {
                    keys.detach()
                }
                Op::Put(Put { key, value, .. }) => {
                    detach(key);
                    if let Some(value) = value {
                        detach(value);
                    }
                }
                Op::Txn(nested) => nested.detach(),
            }
        }
    }
}

/// A condition on every key in a range. An absent key, or a range without keys, has number,
/// version, revisions and lease zero, and no condition on its value holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The keys for which the condition must hold.
    pub keys: KeyRange,
    /// How the stored field (on the left) must relate to the operand in `target` (on the right).
    pub relation: Relation,
    /// The field to compare, with the operand.
    pub target: CompareTarget,
}

impl Compare {
    /// Creates a condition on every key in `keys`.
    #[must_use]
    pub fn new(keys: KeyRange, relation: Relation, target: CompareTarget) -> Self {
        Self { keys, relation, target }
    }

    /// Creates a condition on the value of `key`. It never holds if the key is absent. Values are
    /// ordered byte by byte, so `100` is less than `20`: see [`number`](Self::number).
    #[must_use]
    pub fn value(key: impl Into<Bytes>, relation: Relation, value: impl Into<Bytes>) -> Self {
        Self::new(KeyRange::key(key), relation, CompareTarget::Value(value.into()))
    }

    /// Creates a condition on the decimal number in `key`, which is zero if the key is absent. If
    /// the key has any other value, the transaction fails with [`StoreError::NotANumber`]. A
    /// transaction that writes needs cluster version 0.6 for this.
    #[must_use]
    pub fn number(key: impl Into<Bytes>, relation: Relation, number: i64) -> Self {
        Self::new(KeyRange::key(key), relation, CompareTarget::Number(number))
    }

    /// Creates a condition on the version of `key`, which is zero if the key is absent.
    #[must_use]
    pub fn version(key: impl Into<Bytes>, relation: Relation, version: u64) -> Self {
        Self::new(KeyRange::key(key), relation, CompareTarget::Version(version))
    }

    /// Creates a condition on the revision that created `key`, which is zero if the key is absent.
    #[must_use]
    pub fn create(key: impl Into<Bytes>, relation: Relation, revision: Revision) -> Self {
        Self::new(KeyRange::key(key), relation, CompareTarget::Create(revision))
    }

    /// Creates a condition on the revision that last changed `key`, which is zero if the key is
    /// absent.
    #[must_use]
    pub fn modified(key: impl Into<Bytes>, relation: Relation, revision: Revision) -> Self {
        Self::new(KeyRange::key(key), relation, CompareTarget::Mod(revision))
    }

    /// Creates the condition that none of `keys` has changed after `revision`, apart from those that
    /// had a lease both before and after their change.
    ///
    /// It needs cluster version 0.7. The transaction fails if the history no longer reaches back to
    /// `revision`, or has too many later changes to examine.
    #[must_use]
    pub fn unchanged(keys: KeyRange, revision: Revision) -> Self {
        Self::new(keys, Relation::Equal, CompareTarget::Unchanged(revision))
    }

    /// Creates a condition on the lease of `key`, which is [`LeaseId::NONE`] if the key is absent.
    #[must_use]
    pub fn lease(key: impl Into<Bytes>, relation: Relation, lease: LeaseId) -> Self {
        Self::new(KeyRange::key(key), relation, CompareTarget::Lease(lease))
    }

    fn payload_bytes(&self) -> usize {
        self.keys.payload_bytes()
            + if let CompareTarget::Value(value) = &self.target { value.len() } else { 0 }
    }
}

layout! { sized struct Compare { keys, relation, target } }

/// The relation that a [`Compare`] requires between a stored field and its operand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The field equals the operand.
    Equal,
    /// The field differs from the operand.
    NotEqual,
    /// The field is less than the operand.
    Less,
    /// The field is greater than the operand.
    Greater,
}

layout! {
    enum Relation "relation" {
        0 => Equal,
        1 => NotEqual,
        2 => Less,
        3 => Greater,
    }
}

/// The field of a [`KeyValue`] that a [`Compare`] examines, with the operand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    /// The value, in byte order.
    Value(Bytes),
    /// The version.
    Version(u64),
    /// The revision that created the key.
    Create(Revision),
    /// The revision that last changed the key.
    Mod(Revision),
    /// The id of the key's lease.
    Lease(LeaseId),
    /// The value, as a decimal number.
    Number(i64),
    /// No field, but whether a key without a lease has changed after this revision. That includes a
    /// key that has gained or lost its lease. [`Relation::NotEqual`] requires such a change, and any
    /// other relation requires none.
    Unchanged(Revision),
}

layout! {
    enum CompareTarget "compare target" {
        0 => Value(value: Value),
        1 => Version(version),
        2 => Create(revision),
        3 => Mod(revision),
        4 => Lease(lease),
        #[since(6)] 5 => Number(number),
        #[since(7)] 6 => Unchanged(revision),
    }
}

/// One operation in a branch of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Reads a range.
    Range(Range),
    /// Sets a key.
    Put(Put),
    /// Deletes a range.
    Delete(DeleteRange),
    /// Runs a nested transaction.
    Txn(Txn),
}

impl Op {
    fn payload_bytes(&self) -> usize {
        match self {
            Op::Range(Range { keys, .. }) | Op::Delete(DeleteRange { keys, .. }) => {
                keys.payload_bytes()
            }
            Op::Put(Put { key, value, .. }) => key.len() + value.as_ref().map_or(0, Bytes::len),
            Op::Txn(nested) => nested.payload_bytes(),
        }
    }
}

impl From<Range> for Op {
    fn from(range: Range) -> Self {
        Op::Range(range)
    }
}

impl From<Put> for Op {
    fn from(put: Put) -> Self {
        Op::Put(put)
    }
}

impl From<DeleteRange> for Op {
    fn from(delete: DeleteRange) -> Self {
        Op::Delete(delete)
    }
}

impl From<Txn> for Op {
    fn from(txn: Txn) -> Self {
        Op::Txn(txn)
    }
}

/// An operation that sets a key. Keeping the value or the lease requires that the key exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put {
    /// The key to set, 1 byte to 4 KiB.
    pub key: Bytes,
    /// The new value, or `None` to keep the current one.
    pub value: Option<Bytes>,
    /// The lease to attach the key to, or `None` to keep the current one. [`LeaseId::NONE`]
    /// detaches the key.
    pub lease: Option<LeaseId>,
    /// Whether the result includes the pair that was replaced.
    pub previous: bool,
    /// The time in milliseconds after which the key expires. With it, `lease` must be
    /// [`LeaseId::NONE`].
    pub ttl_ms: Option<u64>,
}

impl Put {
    /// Creates a put that sets `key` to `value` and detaches it from any lease.
    ///
    /// The key is copied, so it may be borrowed. The value is moved, because it can be large.
    #[must_use]
    pub fn new(key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        Self {
            key: Bytes::copy_from_slice(key.as_ref()),
            value: Some(value.into()),
            lease: Some(LeaseId::NONE),
            previous: false,
            ttl_ms: None,
        }
    }

    /// Attaches the key to `lease`, so that it is deleted when the lease ends.
    #[must_use]
    pub fn with_lease(self, lease: LeaseId) -> Self {
        Self { lease: Some(lease), ..self }
    }

    /// Makes the key expire after `ttl`. This needs cluster version 0.7.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        Self { ttl_ms: Some(ttl_ms(ttl)), ..self }
    }

    setters! {
        with_previous(previous: bool),
    }
}

// An empty key decodes, so that the store can reject it with `StoreError::EmptyKey`.
layout! {
    sized struct Put {
        key: UpTo<MAX_KEY_BYTES>, value: Option<Value>, lease, previous; #[since(7)] ttl_ms
    }
}

/// An operation that deletes every key in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteRange {
    /// The keys to delete.
    pub keys: KeyRange,
    /// Whether the result includes the deleted pairs.
    pub previous: bool,
}

impl DeleteRange {
    /// Creates a delete whose result contains only the number of deleted keys.
    #[must_use]
    pub fn new(keys: KeyRange) -> Self {
        Self { keys, previous: false }
    }

    setters! {
        with_previous(previous: bool),
    }
}

layout! { sized struct DeleteRange { keys, previous } }

/// The result of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResult {
    /// Whether all compares held, so that `then` ran.
    pub succeeded: bool,
    /// One result for each operation of the branch that ran.
    pub results: Vec<OpResult>,
}

impl TxnResult {
    /// Creates a result from its fields.
    #[must_use]
    pub fn new(succeeded: bool, results: Vec<OpResult>) -> Self {
        Self { succeeded, results }
    }

    /// Returns whether the transaction changed a key, and so created a revision.
    #[must_use]
    pub fn changed_key(&self) -> bool {
        self.results.iter().any(|result| match result {
            OpResult::Range(_) => false,
            OpResult::Put { .. } => true,
            OpResult::Delete { deleted, .. } => *deleted > 0,
            OpResult::Txn(nested) => nested.changed_key(),
        })
    }

    /// Returns the size of the keys and values plus a fixed overhead, which is at least the encoded
    /// size.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        ITEM_BYTES + self.results.iter().map(OpResult::payload_bytes).sum::<usize>()
    }
}

/// The result of an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The pairs that a range read.
    Range(RangeResult),
    /// The key was set.
    Put {
        /// The replaced pair, if the key existed and the put asked for it.
        previous: Option<KeyValue>,
    },
    /// The range was deleted.
    Delete {
        /// The number of deleted keys.
        deleted: u64,
        /// The deleted pairs in key order, if the delete asked for them.
        previous: Vec<KeyValue>,
    },
    /// The result of a nested transaction.
    Txn(TxnResult),
}

impl OpResult {
    /// Returns the pairs that a range read, or the previous pairs that a put or a delete asked for.
    /// A nested transaction has none.
    #[must_use]
    pub fn pairs(&self) -> &[KeyValue] {
        match self {
            OpResult::Range(result) => &result.pairs,
            OpResult::Put { previous } => previous.as_slice(),
            OpResult::Delete { previous, .. } => previous,
            OpResult::Txn(_) => &[],
        }
    }

    /// Returns the size of the keys and values plus a fixed overhead, which is at least the encoded
    /// size.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        match self {
            OpResult::Txn(nested) => nested.payload_bytes(),
            _ => ITEM_BYTES + self.pairs().iter().map(KeyValue::payload_bytes).sum::<usize>(),
        }
    }
}

// The tags of operations and of their results. The encoder of a new operation must call
// `Writer::require_cluster_version`, as `#[since]` does in a `layout!`.
const RANGE: u8 = 1;
const PUT: u8 = 2;
const DELETE: u8 = 3;
const TXN: u8 = 4;

impl Field for Txn {
    fn put(txn: &Self, out: &mut Writer) {
        put(&txn.compares, out);
        for branch in [&txn.then, &txn.otherwise] {
            out.list(branch.iter(), |out, op| match op {
                Op::Range(range) => put_tagged(RANGE, range, out),
                Op::Put(put) => put_tagged(PUT, put, out),
                Op::Delete(delete) => put_tagged(DELETE, delete, out),
                Op::Txn(nested) => put_tagged(TXN, nested, out),
            });
        }
    }

    fn take(bytes: &mut Reader, _: &'static str) -> DecodeResult<Self> {
        let txn = Decoder::default().txn(bytes, 1)?;
        match txn.payload_bytes() {
            0..=MAX_REQUEST_BYTES => Ok(txn),
            length => {
                Err(DecodeError::TooLong { what: "transaction", length, limit: MAX_REQUEST_BYTES })
            }
        }
    }
}

impl Field for TxnResult {
    fn put(result: &Self, out: &mut Writer) {
        out.bool(result.succeeded);
        out.list(result.results.iter(), |out, result| match result {
            OpResult::Range(range) => put_tagged(RANGE, range, out),
            OpResult::Put { previous } => put_tagged(PUT, previous, out),
            OpResult::Delete { deleted, previous } => {
                put_tagged(DELETE, deleted, out);
                put(previous, out);
            }
            OpResult::Txn(nested) => put_tagged(TXN, nested, out),
        });
    }

    fn take(bytes: &mut Reader, _: &'static str) -> DecodeResult<Self> {
        Decoder::default().result(bytes, 1)
    }
}

fn put_tagged<T: Field>(tag: u8, value: &T, out: &mut Writer) {
    out.u8(tag);
    put(value, out);
}

/// Decodes one outermost transaction or result, and counts the items at all of its levels.
#[derive(Default)]
struct Decoder {
    items: usize,
}

impl Decoder {
    /// Decodes a list that belongs to a transaction at level `depth`, where the outermost level
    /// is 1.
    fn list<T>(
        &mut self,
        bytes: &mut Reader,
        depth: usize,
        mut item: impl FnMut(&mut Self, &mut Reader) -> DecodeResult<T>,
    ) -> DecodeResult<Vec<T>> {
        if depth > MAX_TXN_DEPTH {
            return Err(DecodeError::TooDeep);
        }
        bytes.list(|bytes| {
            self.items += 1;
            if self.items > MAX_TXN_ITEMS {
                Err(DecodeError::TooManyOperations)
            } else {
                item(self, bytes)
            }
        })
    }

    fn txn(&mut self, bytes: &mut Reader, depth: usize) -> DecodeResult<Txn> {
        let op = |decoder: &mut Self, bytes: &mut Reader| match bytes.u8()? {
            RANGE => take(bytes, "range").map(Op::Range),
            PUT => take(bytes, "put").map(Op::Put),
            DELETE => take(bytes, "delete").map(Op::Delete),
            TXN => decoder.txn(bytes, depth + 1).map(Op::Txn),
            tag => Err(DecodeError::UnknownTag { what: "transaction operation", tag }),
        };
        Ok(Txn {
            compares: self.list(bytes, depth, |_, bytes| take(bytes, "compare"))?,
            then: self.list(bytes, depth, op)?,
            otherwise: self.list(bytes, depth, op)?,
        })
    }

    fn result(&mut self, bytes: &mut Reader, depth: usize) -> DecodeResult<TxnResult> {
        let succeeded = bytes.bool("succeeded")?;
        let results = self.list(bytes, depth, |decoder, bytes| match bytes.u8()? {
            RANGE => take(bytes, "range").map(OpResult::Range),
            PUT => Ok(OpResult::Put { previous: take(bytes, "previous")? }),
            DELETE => {
                Ok(OpResult::Delete { deleted: bytes.u64()?, previous: take(bytes, "previous")? })
            }
            TXN => decoder.result(bytes, depth + 1).map(OpResult::Txn),
            tag => Err(DecodeError::UnknownTag { what: "operation result", tag }),
        })?;
        Ok(TxnResult { succeeded, results })
    }
}
