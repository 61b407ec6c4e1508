//! Transactions and their results. They are plain data, so they stay usable after a `fork`.

use kvstore::client::{self as rust, LeaseId, Relation, Revision};
use kvstore_wire::layout::{take_whole, to_bytes};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::values::{Data, KeyValue, Reduced, Seconds, pairs, reduce};

/// A condition of a transaction. Its relation is "==", "!=", "<" or ">".
#[pyclass(frozen, from_py_object, module = "kvstore")]
#[derive(Clone)]
pub(crate) struct Compare(pub(crate) rust::Compare);

fn parse(relation: &str) -> PyResult<Relation> {
    match relation {
        "==" => Ok(Relation::Equal),
        "!=" => Ok(Relation::NotEqual),
        "<" => Ok(Relation::Less),
        ">" => Ok(Relation::Greater),
        _ => Err(PyValueError::new_err(format!("{relation:?} is no relation: use ==, !=, < or >"))),
    }
}

/// Returns what `pickle` needs to restore a `T` from `txn`, which contains it. The protocol's encoding
/// stays readable in later releases.
fn reduce_as<'py, T: pyo3::PyTypeInfo>(py: Python<'py>, txn: &rust::Txn) -> Reduced<'py, (Data,)> {
    reduce::<T, _>(py, (Data(to_bytes(txn)),))
}

fn decode(encoded: Data) -> PyResult<rust::Txn> {
    take_whole(encoded.0).map_err(|error| PyValueError::new_err(error.to_string()))
}

fn only<T>(mut items: Vec<T>) -> PyResult<T> {
    items.pop().ok_or_else(|| PyValueError::new_err("the pickled transaction is empty"))
}

#[pymethods]
impl Compare {
    fn __reduce__<'py>(&self, py: Python<'py>) -> Reduced<'py, (Data,)> {
        reduce_as::<Self>(py, &rust::Txn::default().when(self.0.clone()))
    }

    #[staticmethod]
    fn _restore(encoded: Data) -> PyResult<Self> {
        only(decode(encoded)?.compares).map(Self)
    }

    /// Compare the key's value, byte by byte.
    #[staticmethod]
    fn value(key: Data, relation: &str, value: Data) -> PyResult<Self> {
        Ok(Self(rust::Compare::value(key.0, parse(relation)?, value.0)))
    }

    /// Compare the decimal number in the key.
    #[staticmethod]
    fn number(key: Data, relation: &str, number: i64) -> PyResult<Self> {
        Ok(Self(rust::Compare::number(key.0, parse(relation)?, number)))
    }

    /// Compare the key's version, which is 0 if it does not exist.
    #[staticmethod]
    fn version(key: Data, relation: &str, version: u64) -> PyResult<Self> {
        Ok(Self(rust::Compare::version(key.0, parse(relation)?, version)))
    }

    /// Compare the revision that created the key.
    #[staticmethod]
    fn created(key: Data, relation: &str, revision: u64) -> PyResult<Self> {
        Ok(Self(rust::Compare::create(key.0, parse(relation)?, Revision(revision))))
    }

    /// Compare the revision that last changed the key.
    #[staticmethod]
    fn modified(key: Data, relation: &str, revision: u64) -> PyResult<Self> {
        Ok(Self(rust::Compare::modified(key.0, parse(relation)?, Revision(revision))))
    }

    /// Compare the id of the key's lease, which is 0 if it has none.
    #[staticmethod]
    fn lease(key: Data, relation: &str, lease: i64) -> PyResult<Self> {
        Ok(Self(rust::Compare::lease(key.0, parse(relation)?, LeaseId(lease))))
    }
}

/// An operation in a transaction.
#[pyclass(frozen, from_py_object, module = "kvstore")]
#[derive(Clone)]
pub(crate) struct Op(pub(crate) rust::Op);

#[pymethods]
impl Op {
    fn __reduce__<'py>(&self, py: Python<'py>) -> Reduced<'py, (Data,)> {
        reduce_as::<Self>(py, &rust::Txn::default().then(self.0.clone()))
    }

    #[staticmethod]
    fn _restore(encoded: Data) -> PyResult<Self> {
        only(decode(encoded)?.ops().cloned().collect()).map(Self)
    }

    /// Read a key, or all keys with a prefix. The result is a list of KeyValue.
    #[staticmethod]
    #[pyo3(signature = (key, *, prefix=false))]
    fn get(key: Data, prefix: bool) -> Self {
        Self(rust::Range::new(key.keys(prefix)).into())
    }

    /// Set a key, which ends after `ttl`, or with the lease of that id. The result is None.
    #[staticmethod]
    #[pyo3(signature = (key, value, *, lease=None, ttl=None))]
    pub(crate) fn put(key: Data, value: Data, lease: Option<i64>, ttl: Option<Seconds>) -> Self {
        let put = rust::Put::new(key, value.0).with_lease(lease.map_or(LeaseId::NONE, LeaseId));
        Self(if let Some(ttl) = ttl { put.with_ttl(ttl.0) } else { put }.into())
    }

    /// Delete a key, or all keys with a prefix. The result is the number of deleted keys.
    #[staticmethod]
    #[pyo3(signature = (key, *, prefix=false))]
    fn delete(key: Data, prefix: bool) -> Self {
        Self(rust::DeleteRange::new(key.keys(prefix)).into())
    }

    /// Run a nested transaction. The result is a TxnResult.
    #[staticmethod]
    fn txn(txn: Txn) -> Self {
        Self(txn.0.into())
    }
}

/// A transaction. Atomically, it runs `then` if all of `when` is true, and else `otherwise`.
#[pyclass(frozen, from_py_object, module = "kvstore")]
#[derive(Clone)]
pub(crate) struct Txn(pub(crate) rust::Txn);

#[pymethods]
impl Txn {
    #[new]
    #[pyo3(signature = (*, when=Vec::new(), then=Vec::new(), otherwise=Vec::new()))]
    fn new(when: Vec<Compare>, then: Vec<Op>, otherwise: Vec<Op>) -> Self {
        let ops = |ops: Vec<Op>| ops.into_iter().map(|op| op.0).collect();
        Self(rust::Txn::new(when.into_iter().map(|it| it.0).collect(), ops(then), ops(otherwise)))
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> Reduced<'py, (Data,)> {
        reduce_as::<Self>(py, &self.0)
    }

    #[staticmethod]
    fn _restore(encoded: Data) -> PyResult<Self> {
        decode(encoded).map(Self)
    }
}

/// The result of a transaction. It is true if the conditions were.
#[pyclass(frozen, get_all, eq, hash, from_py_object, module = "kvstore")]
#[derive(Clone, PartialEq, Hash)]
pub(crate) struct TxnResult {
    /// Whether all conditions were true.
    succeeded: bool,
    /// The store's revision after the transaction.
    revision: u64,
    /// The result of each operation of the branch that ran.
    results: Vec<Option<OpResult>>,
}

#[derive(Clone, PartialEq, Hash, FromPyObject, IntoPyObject)]
enum OpResult {
    Pairs(Vec<KeyValue>),
    Deleted(u64),
    Txn(TxnResult),
}

impl TxnResult {
    pub(crate) fn new(result: rust::TxnResult, revision: Revision) -> Self {
        let convert = |result| match result {
            rust::OpResult::Range(range) => Some(OpResult::Pairs(pairs(range.pairs))),
            rust::OpResult::Put { .. } => None,
            rust::OpResult::Delete { deleted, .. } => Some(OpResult::Deleted(deleted)),
            rust::OpResult::Txn(nested) => Some(OpResult::Txn(Self::new(nested, revision))),
        };
        let results = result.results.into_iter().map(convert).collect();
        Self { succeeded: result.succeeded, revision: revision.0, results }
    }
}

#[pymethods]
impl TxnResult {
    fn __bool__(&self) -> bool {
        self.succeeded
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> Reduced<'py, (bool, u64, Vec<Option<OpResult>>)> {
        reduce::<Self, _>(py, (self.succeeded, self.revision, self.results.clone()))
    }

    #[staticmethod]
    fn _restore(succeeded: bool, revision: u64, results: Vec<Option<OpResult>>) -> Self {
        Self { succeeded, revision, results }
    }
}
