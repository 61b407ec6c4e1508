//! The arguments and results of calls. They are plain data, so they stay usable after a `fork`.

use std::convert::Infallible;
use std::time::Duration;

use kvstore::client::{self as rust, Bytes, KeyRange, LeaseId, Relation, Revision};
use pyo3::exceptions::{PyKeyError, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDelta, PyIterator, PyList, PyString};

/// A key or a value. It comes from `bytes`, or from `str` as UTF-8, and becomes `bytes`.
#[derive(Clone, PartialEq)]
pub(crate) struct Data(pub(crate) Bytes);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(text) = object.cast::<PyString>() {
            Ok(Self(Bytes::copy_from_slice(text.to_str()?.as_bytes())))
        } else if let Ok(bytes) = object.cast::<PyBytes>() {
            Ok(Self(Bytes::copy_from_slice(bytes.as_bytes())))
        } else {
            let name = object.get_type().name()?;
            Err(PyTypeError::new_err(format!("expected str or bytes, not {name}")))
        }
    }
}

impl<'py> IntoPyObject<'py> for Data {
    type Target = PyBytes;
    type Output = Bound<'py, PyBytes>;
    type Error = Infallible;

    fn into_pyobject(self, py: Python<'py>) -> Result<Self::Output, Infallible> {
        Ok(PyBytes::new(py, &self.0))
    }
}

impl AsRef<[u8]> for Data {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Data {
    /// Returns this key, or all keys that start with it.
    pub(crate) fn keys(self, prefix: bool) -> KeyRange {
        if prefix { KeyRange::prefix(self.0) } else { KeyRange::key(self.0) }
    }
}

/// A duration, from a number of seconds or a `timedelta`.
#[derive(Clone, Copy)]
pub(crate) struct Seconds(pub(crate) Duration);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        match object.extract::<f64>() {
            Ok(seconds) if seconds >= 0.0 => {
                Ok(Self(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)))
            }
            Ok(seconds) => {
                Err(PyValueError::new_err(format!("{seconds} is no duration: give 0 s or more")))
            }
            Err(_) if object.is_instance_of::<PyDelta>() => object.extract().map(Self),
            Err(_) => Err(PyTypeError::new_err("a duration is a number of seconds or a timedelta")),
        }
    }
}

/// Returns `timeout`, or forever without one.
pub(crate) fn or_forever(timeout: Option<Seconds>) -> Duration {
    timeout.map_or(Duration::MAX, |timeout| timeout.0)
}

/// A key with its value and its revisions.
#[pyclass(frozen, get_all, eq, module = "kvstore")]
#[derive(Clone, PartialEq)]
pub(crate) struct KeyValue {
    /// The key.
    key: Data,
    /// The value.
    value: Data,
    /// The revision that created the key. For a leader, this is the fencing token.
    create_revision: u64,
    /// The revision that last changed the key.
    mod_revision: u64,
    /// How many times the key has been written since it was created.
    version: u64,
    /// The id of the lease with which the key ends, if it has one.
    lease: Option<i64>,
}

impl From<rust::KeyValue> for KeyValue {
    fn from(pair: rust::KeyValue) -> Self {
        Self {
            key: Data(pair.key),
            value: Data(pair.value),
            create_revision: pair.create_revision.0,
            mod_revision: pair.mod_revision.0,
            version: pair.version,
            lease: (pair.lease != LeaseId::NONE).then_some(pair.lease.0),
        }
    }
}

#[pymethods]
impl KeyValue {
    fn __repr__(&self) -> String {
        let (key, value) = (&self.key.0, &self.value.0);
        format!("KeyValue(key={key:?}, value={value:?}, mod_revision={})", self.mod_revision)
    }
}

pub(crate) fn pairs(pairs: Vec<rust::KeyValue>) -> Vec<KeyValue> {
    pairs.into_iter().map(KeyValue::from).collect()
}

/// A change to one key.
#[pyclass(frozen, get_all, module = "kvstore")]
#[derive(Clone)]
pub(crate) struct Event {
    /// The key.
    key: Data,
    /// The new value, or None if the key was deleted.
    value: Option<Data>,
    /// The key as it was before, if it existed and the watch has asked for that.
    previous: Option<KeyValue>,
}

#[pymethods]
impl Event {
    fn __repr__(&self) -> String {
        let value = self.value.as_ref().map_or("None".to_owned(), |it| format!("{:?}", it.0));
        format!("Event(key={:?}, value={value})", self.key.0)
    }
}

/// The changes of one revision, which happened atomically.
#[pyclass(frozen, get_all, module = "kvstore")]
pub(crate) struct Changes {
    /// The revision. To resume after it, watch from the next one.
    revision: u64,
    /// The changes to the watched keys.
    events: Vec<Event>,
}

#[pymethods]
impl Changes {
    fn __repr__(&self) -> String {
        let events: Vec<_> = self.events.iter().map(Event::__repr__).collect();
        format!("Changes(revision={}, events=[{}])", self.revision, events.join(", "))
    }
}

impl From<rust::Changes> for Changes {
    fn from(changes: rust::Changes) -> Self {
        let event = |event: rust::Event| Event {
            key: Data(event.pair.key),
            value: (event.kind == rust::EventKind::Put).then_some(Data(event.pair.value)),
            previous: event.previous.map(KeyValue::from),
        };
        let events = changes.events.into_iter().map(event).collect();
        Self { revision: changes.revision.0, events }
    }
}

/// The contents of a mirror at one revision. It is read like a dict, and never changes.
#[pyclass(frozen, mapping, module = "kvstore")]
pub(crate) struct Snapshot(pub(crate) rust::MirrorSnapshot);

#[pymethods]
impl Snapshot {
    /// The revision up to which it has every change.
    #[getter]
    fn revision(&self) -> u64 {
        self.0.revision().0
    }

    /// Return the value of `key`, or `default` if it does not exist.
    #[pyo3(signature = (key, default = None))]
    fn get<'py>(
        &self,
        py: Python<'py>,
        key: Data,
        default: Option<Bound<'py, PyAny>>,
    ) -> Option<Bound<'py, PyAny>> {
        self.0.get(key).map(|pair| PyBytes::new(py, &pair.value).into_any()).or(default)
    }

    /// Return all keys in order, each with its value.
    fn items(&self) -> Vec<(Data, Data)> {
        self.0.pairs().map(|pair| (Data(pair.key.clone()), Data(pair.value.clone()))).collect()
    }

    /// Return all keys in order.
    fn keys(&self) -> Vec<Data> {
        self.0.pairs().map(|pair| Data(pair.key.clone())).collect()
    }

    /// Return all keys in order, with their values and revisions.
    fn pairs(&self) -> Vec<KeyValue> {
        pairs(self.0.pairs().cloned().collect())
    }

    fn __getitem__(&self, key: Data) -> PyResult<Data> {
        let pair = self.0.get(&key.0).ok_or_else(|| PyKeyError::new_err(key.0.to_vec()))?;
        Ok(Data(pair.value.clone()))
    }

    fn __contains__(&self, key: Data) -> bool {
        self.0.get(key).is_some()
    }

    fn __len__(&self) -> usize {
        self.0.pairs().len()
    }

    fn __iter__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyIterator>> {
        PyList::new(py, self.keys())?.try_iter()
    }
}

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

#[pymethods]
impl Compare {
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
pub(crate) struct Op(rust::Op);

#[pymethods]
impl Op {
    /// Read a key, or all keys with a prefix. The result is a list of KeyValue.
    #[staticmethod]
    #[pyo3(signature = (key, *, prefix=false))]
    fn get(key: Data, prefix: bool) -> Self {
        Self(rust::Range::new(key.keys(prefix)).into())
    }

    /// Set a key, which ends with the lease of that id if there is one. The result is None.
    #[staticmethod]
    #[pyo3(signature = (key, value, *, lease=None))]
    fn put(key: Data, value: Data, lease: Option<i64>) -> Self {
        Self(rust::Put::new(key, value.0).with_lease(lease.map_or(LeaseId::NONE, LeaseId)).into())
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
}

/// The result of a transaction. It is true if the conditions were.
#[pyclass(frozen, get_all, module = "kvstore")]
#[derive(Clone)]
pub(crate) struct TxnResult {
    /// Whether all conditions were true.
    succeeded: bool,
    /// The store's revision after the transaction.
    revision: u64,
    /// The result of each operation of the branch that ran.
    results: Vec<Option<OpResult>>,
}

#[derive(Clone, IntoPyObject)]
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
}
