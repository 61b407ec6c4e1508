//! The workload of transactions, leases, registrations, locks and watches, and the rules for it.
//!
//! It shares each client's dispatcher with the single-key workload, so a dispatcher has several
//! calls in flight.

mod coordinator;
mod counts;
mod deadlines;
mod guarantees;
mod locker;
mod model;
mod registrar;
mod requests;
mod watcher;

pub(crate) use coordinator::Coordinator;
pub use counts::Counter;
pub(crate) use counts::Counts;
pub use guarantees::Guarantees;
pub(crate) use locker::Locker;
pub use model::Model;
pub(crate) use registrar::Registrar;
pub(crate) use requests::Requests;
pub(crate) use watcher::Watcher;
