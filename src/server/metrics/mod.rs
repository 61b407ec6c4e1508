//! A node's metrics and their Prometheus text format.
//!
//! `traffic` defines the counters, `election_steps` records recent elections, and `turn_trace`
//! records recent turns. Each is owned by the part of the server that updates it. A [`NodeRef`]
//! borrows them all, and [`prometheus`] formats the counters. `loop_state` describes the sockets
//! and timers that the live view shows. `turns` measures how long turns take, which also reveals
//! stalls.

mod election_steps;
mod loop_state;
pub(super) mod prometheus;
mod traffic;
mod turn_trace;
mod turns;
mod view;

pub(super) use self::election_steps::{Direction, ElectionSteps, StepKind};
pub(super) use self::loop_state::{
    LoopState, PendingTimer, SAMPLED_SOCKETS, SAMPLED_TIMERS, SocketState,
};
pub use self::prometheus::NodeMetrics;
pub use self::traffic::PeerMetrics;
pub(super) use self::traffic::{HandshakeCounts, PeerTraffic, RequestCounts, request_kind};
pub(super) use self::turn_trace::{Activity, MessageKind, TurnTrace};
pub(super) use self::turns::Turns;
pub(super) use self::view::{NetworkMetrics, NodeRef};
