//! Deterministic simulation of whole clusters with injected faults. See
//! `docs/internals/simulation.md`.
//!
//! The tests are in `main.rs`. Those of gateway mode are in `etcd/simulation`, which runs its
//! gateways in a [`World`] through the module [`gateway`].

#![expect(missing_docs, reason = "this crate is not published")]

mod addresses;
mod byte_node;
mod case;
mod checker;
mod clients;
mod clock;
mod coordination;
mod handshake;
mod linear_order;
mod membership;
mod message_node;
mod message_summary;
mod mirror;
mod network;
mod node;
mod open_tls;
mod operations;
mod pipe_plan;
mod pipes;
mod plan;
mod reference;
mod rng;
pub mod runner;
pub mod settings;
pub mod shrinking;
mod slowness;
mod sockets;
mod stats;
pub mod suite;
mod trace;
mod transfers;
mod trimmed;
mod users;
mod world;

use kvstore_process::allocator::Allocator;

pub use self::case::{Case, Numbers};
pub use self::coordination::Counter;
pub use self::pipe_plan::Mode;
pub use self::plan::{DueFault, Plan};
pub use self::stats::Stats;
pub use self::world::slow::scenarios;
pub use self::world::{World, behind, gateway, missed_move, narrow, rollback, wide};

/// The simulator makes many small allocations, for which the node's allocator is faster than the
/// system's.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;
