//! The native module of the Python package, `kvstore._native`.
//!
//! Each operation returns a `Call`, which holds a future of the Rust client. Python's side either
//! blocks on it or lets asyncio poll it, so no operation is written twice.
//!
//! Only Python's own threads poll those futures. The threads of clients and nodes reach Python
//! through sockets that never block, and so never wait for the GIL.

#![cfg(feature = "module")]

mod call;
mod client;
mod errors;
mod handles;
mod logging;
mod node;
mod owned;
mod update;
mod values;

#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::{
        call::{Call, Wakeups},
        client::Client,
        handles::{Items, Lease, Lock, Mirror},
        logging::log_descriptor,
        node::{Cluster, Node},
        update::Question,
        values::{Changes, Compare, Event, KeyValue, Op, Snapshot, Txn, TxnResult},
    };
}
