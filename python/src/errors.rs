//! Turns errors into the exceptions of `kvstore._errors`.

use kvstore::NodeError;
use kvstore::client::Error;
use pyo3::prelude::*;

use crate::txn::Txn;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// The names of Rust's API that a message can have, each with what a Python program uses instead.
const TERMS: [(&str, &str); 9] = [
    ("`with_members`", "`members`"),
    ("`with_listen_address`", "`listen`"),
    ("`with_join`", "`join=True`"),
    ("`with_tls`", "`tls`"),
    ("`with_insecure`", "`insecure=True`"),
    ("`with_root_password_file`", "`root_password_file`"),
    ("`with_root_password_reset`", "`reset_root_password=True`"),
    ("`Restore`", "`kvstore restore`"),
    ("`MemberChange::replace`", "`kv_client member replace`"),
];

/// Returns `message` with advice that a Python program can follow.
pub(crate) fn in_python_terms(message: String) -> String {
    if !message.contains('`') {
        return message;
    }
    TERMS.iter().fold(message, |message, (rust, python)| message.replace(rust, python))
}

/// An error that any thread can create without the GIL.
pub(crate) enum Failure {
    Client(Error),
    Python(PyErr),
    /// The error's code and its message.
    Other(&'static str, String),
}

impl Failure {
    pub(crate) fn closed() -> Self {
        Self::Other("closed", "this object is closed: create a new one".to_owned())
    }

    pub(crate) fn invalid(message: impl ToString) -> Self {
        Self::Other("invalid", message.to_string())
    }

    fn exception(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        let error = match self {
            Self::Client(error) => error,
            Self::Python(error) => return Err(error),
            Self::Other(code, message) => return create(py, code, message, false),
        };
        let message = match &error {
            // The exception says in Python's terms how to repeat the write.
            Error::Unknown { reason, .. } => format!("outcome unknown: {reason}"),
            error => error.to_string(),
        };
        let exception = create(py, error.code(), message, error.is_transient())?;
        match error {
            Error::Unknown { identity, update, .. } => {
                let id = identity.map(|id| (id.client.to_string(), id.sequence.0));
                exception.setattr("write_id", id)?;
                exception.setattr("txn", update.map(|txn| Txn(*txn)))?;
            }
            Error::ResultsLost { succeeded, revision, .. } => {
                exception.setattr("succeeded", succeeded)?;
                exception.setattr("revision", revision.0)?;
            }
            _ => {}
        }
        Ok(exception)
    }
}

/// Creates an exception without running bytecode. Bytecode can give up the GIL, and an exiting
/// interpreter then ends a daemon thread by unwinding it, which crashes in Rust's frames.
fn create<'py>(
    py: Python<'py>,
    code: &str,
    message: String,
    is_transient: bool,
) -> PyResult<Bound<'py, PyAny>> {
    let errors = py.import("kvstore._errors")?;
    let default = errors.getattr(if is_transient { "Unavailable" } else { "Error" })?;
    let class = errors.getattr("BY_CODE")?.call_method1("get", (code, default))?;
    let exception = class.call1((in_python_terms(message),))?;
    exception.setattr("code", code)?;
    Ok(exception)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Client(error)
    }
}

impl From<NodeError> for Failure {
    fn from(error: NodeError) -> Self {
        Self::Other("node", error.to_string())
    }
}

impl From<PyErr> for Failure {
    fn from(error: PyErr) -> Self {
        Self::Python(error)
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        Python::attach(|py| failure.exception(py).map_or_else(|error| error, PyErr::from_value))
    }
}
