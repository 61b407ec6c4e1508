//! The workload of transactions, leases, locks and watches, and the rules for it.
//!
//! It shares each client's dispatcher with the single-key workload, so a dispatcher has several
//! calls in flight.

mod coordinator;
mod counts;
mod guarantees;
mod locker;
mod model;
mod requests;
mod watcher;

pub(crate) use coordinator::Coordinator;
pub(crate) use counts::{Counter, Counts};
pub(crate) use guarantees::Guarantees;
pub(crate) use locker::Locker;
pub(crate) use model::Model;
pub(crate) use requests::Requests;
pub(crate) use watcher::Watcher;
