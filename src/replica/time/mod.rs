//! Timers and cluster time.

pub(super) mod cluster_clock;
pub(super) mod timers;
