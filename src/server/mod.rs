//! The server: a single-threaded event loop around one poll.
//!
//! Read `event_loop` and [`node`] first. A module imports only those below it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `startup` | the configuration, and everything else that precedes the loop |
//! | `event_loop` | the poll, the clock, the rules of a turn, and the housekeeping around it |
//! | [`node`] | the order of the steps in a turn, and what the node shows to browsers and probes |
//! | [`message_bus`] | reading within budgets, and passing input to `clients`, `peers` or `http` |
//! | `handle` | access to the node for a gateway in the same process |
//! | `clients` | client connections: requests, permissions, back-pressure and sampling their load |
//! | [`peers`] | the other nodes: discovery, verification, and the link to each |
//! | `inbound` | the events that the message bus delivers to the node |
//! | [`http`] | HTTP connections and the pages that they request |
//! | [`conn`] | all sockets, with their queues, timers, limits and encryption |
//! | `control` | the requests of other threads to stop the node |
//! | `state` | what the node tells the program in which it runs |
//! | `ending` | how a running node ends |
//! | `metrics` | counters, election steps, the duration and trace of turns, and the Prometheus text |
//!
//! `node` and the modules below it receive readiness and the time as arguments, so the simulator
//! runs the same code.

mod clients;
pub mod conn;
mod control;
mod ending;
mod event_loop;
mod handle;
pub mod http;
mod inbound;
pub mod message_bus;
mod metrics;
pub mod node;
pub mod peers;
mod startup;
mod state;

pub use self::control::{Control, Stop};
pub use self::ending::{Ending, RunError};
pub use self::event_loop::Server;
pub use self::event_loop::housekeeping::revision_at;
pub use self::handle::NodeHandle;
pub use self::metrics::{NodeMetrics, PeerMetrics};
#[cfg(feature = "programs")]
pub use self::startup::prepare_process;
pub use self::startup::{NodeContext, Ports, StartError, config, take_ports, write_restored};
pub(crate) use self::startup::{PasswordError, read_root_hash};
pub use self::state::{Monitor, NodeState};
