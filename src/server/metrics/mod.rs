//! A node's metrics and their Prometheus text format.
//!
//! `traffic` defines the counters, and `election_steps` records recent elections. Each is owned by
//! the part of the server that updates it. A [`NodeRef`] borrows them all, and [`prometheus`]
//! formats them.

mod election_steps;
pub(super) mod prometheus;
mod traffic;
mod view;

pub(super) use self::election_steps::{Direction, ElectionSteps, StepKind};
pub use self::prometheus::NodeMetrics;
pub use self::traffic::PeerMetrics;
pub(super) use self::traffic::{HandshakeCounts, PeerTraffic, RequestCounts};
pub(super) use self::view::{NetworkMetrics, NodeRef, is_joining};
