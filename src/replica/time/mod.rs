//! The replica's timers, the cluster clock, and the session expiry that the clock drives.

mod cluster_clock;
mod session_expiry;
mod timers;

pub(super) use cluster_clock::{ClusterClock, LeaseState};
pub(super) use session_expiry::SessionExpiry;
pub(super) use timers::{ReplicaTimer, Timers};
