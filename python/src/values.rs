//! The arguments and results of calls. They are plain data, so they stay usable after a `fork`.

use std::convert::Infallible;
use std::time::Duration;

use kvstore::client::{self as rust, Bytes, KeyRange, LeaseId, Revision};
use pyo3::exceptions::{PyKeyError, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDelta, PyIterator, PyList, PyString};

/// A key or a value. It comes from `bytes`, or from `str` as UTF-8, and becomes `bytes`.
#[derive(Clone, PartialEq, Hash)]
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
            Ok(seconds) => Err(PyValueError::new_err(format!(
                "{seconds} is no duration: give a positive number"
            ))),
            Err(_) if object.is_instance_of::<PyDelta>() => object.extract().map(Self),
            Err(_) => Err(PyTypeError::new_err("a duration is a number of seconds or a timedelta")),
        }
    }
}

/// Returns `timeout`, or forever without one.
pub(crate) fn or_forever(timeout: Option<Seconds>) -> Duration {
    timeout.map_or(Duration::MAX, |timeout| timeout.0)
}

/// The result of `__reduce__`: the function that restores an object, and its arguments.
pub(crate) type Reduced<'py, A> = PyResult<(Bound<'py, PyAny>, A)>;

/// Tells `pickle` and `copy` to restore a `T` by calling its static method `_restore`.
pub(crate) fn reduce<T: pyo3::PyTypeInfo, A>(py: Python<'_>, arguments: A) -> Reduced<'_, A> {
    Ok((py.get_type::<T>().getattr("_restore")?, arguments))
}

/// The key, the value, both revisions, the version and the lease of a [`KeyValue`].
type PairFields = (Data, Data, u64, u64, u64, Option<i64>);

/// A key with its value and its revisions.
#[pyclass(frozen, get_all, eq, hash, from_py_object, module = "kvstore")]
#[derive(Clone, PartialEq, Hash)]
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

impl From<KeyValue> for rust::KeyValue {
    fn from(pair: KeyValue) -> Self {
        Self::new(pair.key.0, pair.value.0)
            .with_create_revision(Revision(pair.create_revision))
            .with_mod_revision(Revision(pair.mod_revision))
            .with_version(pair.version)
            .with_lease(pair.lease.map_or(LeaseId::NONE, LeaseId))
    }
}

#[pymethods]
impl KeyValue {
    fn __reduce__<'py>(&self, py: Python<'py>) -> Reduced<'py, (PairFields,)> {
        let Self { key, value, create_revision, mod_revision, version, lease } = self.clone();
        reduce::<Self, _>(py, ((key, value, create_revision, mod_revision, version, lease),))
    }

    #[staticmethod]
    fn _restore(fields: PairFields) -> Self {
        let (key, value, create_revision, mod_revision, version, lease) = fields;
        Self { key, value, create_revision, mod_revision, version, lease }
    }

    fn __repr__(&self) -> String {
        let (key, value) = (&self.key.0, &self.value.0);
        format!("KeyValue(key={key:?}, value={value:?}, mod_revision={})", self.mod_revision)
    }
}

pub(crate) fn pairs(pairs: Vec<rust::KeyValue>) -> Vec<KeyValue> {
    pairs.into_iter().map(KeyValue::from).collect()
}

/// A change to one key.
#[pyclass(frozen, get_all, eq, hash, from_py_object, module = "kvstore")]
#[derive(Clone, PartialEq, Hash)]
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
    fn __reduce__<'py>(
        &self,
        py: Python<'py>,
    ) -> Reduced<'py, (Data, Option<Data>, Option<KeyValue>)> {
        reduce::<Self, _>(py, (self.key.clone(), self.value.clone(), self.previous.clone()))
    }

    #[staticmethod]
    fn _restore(key: Data, value: Option<Data>, previous: Option<KeyValue>) -> Self {
        Self { key, value, previous }
    }

    fn __repr__(&self) -> String {
        let value = self.value.as_ref().map_or("None".to_owned(), |it| format!("{:?}", it.0));
        format!("Event(key={:?}, value={value})", self.key.0)
    }
}

/// The changes of one revision, which happened atomically.
#[pyclass(frozen, get_all, eq, hash, module = "kvstore")]
#[derive(PartialEq, Hash)]
pub(crate) struct Changes {
    /// The revision. To resume after it, watch from the next one.
    revision: u64,
    /// The changes to the watched keys.
    events: Vec<Event>,
}

#[pymethods]
impl Changes {
    fn __reduce__<'py>(&self, py: Python<'py>) -> Reduced<'py, (u64, Vec<Event>)> {
        reduce::<Self, _>(py, (self.revision, self.events.clone()))
    }

    #[staticmethod]
    fn _restore(revision: u64, events: Vec<Event>) -> Self {
        Self { revision, events }
    }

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

    /// Return the value of `key` decoded from UTF-8, or `default` if it does not exist.
    #[pyo3(signature = (key, default = None))]
    fn get_text<'py>(
        &self,
        py: Python<'py>,
        key: Data,
        default: Option<Bound<'py, PyAny>>,
    ) -> crate::errors::Result<Option<Bound<'py, PyAny>>> {
        Ok(self.0.get_text(key)?.map(|text| PyString::new(py, text).into_any()).or(default))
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

    fn __reduce__<'py>(&self, py: Python<'py>) -> Reduced<'py, (Vec<KeyValue>, (u64, u64))> {
        reduce::<Self, _>(py, (self.pairs(), self.0.position()))
    }

    #[staticmethod]
    fn _restore(pairs: Vec<KeyValue>, position: (u64, u64)) -> Self {
        Self(rust::MirrorSnapshot::from_parts(
            pairs.into_iter().map(Into::into).collect(),
            position,
        ))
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
