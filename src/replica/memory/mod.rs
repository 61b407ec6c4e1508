//! Divides the node's memory among its data and queues, and returns what the store no longer needs.

mod budget;
mod data_limit;
mod defragmentation;
mod retention;

pub use budget::{Budget, QueueLimit};
pub use data_limit::{default_max_data_bytes, memory_for_quota};
pub(super) use defragmentation::Defragmentation;
pub(super) use retention::{Retention, retention_limit};
