//! Divides the node's memory among its queues, and returns what the store no longer needs.

mod budget;
mod defragmentation;
mod retention;

pub use budget::{Budget, QueueLimit};
pub(super) use defragmentation::Defragmentation;
pub(super) use retention::{Retention, retention_limit};
