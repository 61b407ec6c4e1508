//! The native module of the Python package, `kvstore._native`.
//!
//! Each operation returns a `Call`, which holds a future of the Rust client. Python's side either
//! blocks on it or lets an event loop poll it, so no operation is written twice.
//!
//! Only Python's own threads poll those futures. The threads of clients and nodes only wake
//! them, and so never wait for the GIL.

#![cfg(feature = "module")]

mod call;
mod client;
mod errors;
mod handles;
mod logging;
mod node;
mod owned;
mod streams;
mod txn;
mod update;
mod values;

#[pyo3::pymodule(gil_used = true)]
mod _native {
    use pyo3::prelude::*;
    use pyo3::types::IntoPyDict;

    #[pymodule_export]
    use crate::{
        call::{Call, Wakeups},
        client::Client,
        handles::{Lease, Lock, Mirror, Registration},
        logging::{enable_log, end_log, read_log},
        node::{Cluster, Node},
        streams::Items,
        txn::{Compare, Op, Txn, TxnResult},
        update::Question,
        values::{Changes, Event, KeyValue, Snapshot},
    };

    #[pymodule_init]
    fn count_forks(module: &Bound<'_, PyModule>) -> PyResult<()> {
        let (py, hook) = (module.py(), wrap_pyfunction!(crate::owned::note_fork, module)?);
        let hooks = [("after_in_child", hook)].into_py_dict(py)?;
        py.import("os")?.call_method("register_at_fork", (), Some(&hooks)).map(drop)
    }
}
