//! The fuzz targets: functions that accept arbitrary bytes and panic if an invariant is violated.
//!
//! `cargo fuzz` runs each as a separate target. On a stable toolchain, the parent module runs
//! them all on the checked-in corpora and on mutations of those.

mod certificates;
mod etcd_snapshot;
mod frame_decoder;
mod handshake;
mod http_requests;
mod log_scanner;
mod messages;
pub mod raft_step;
mod snapshot_reader;
mod source;
mod timer_wheel;

pub use certificates::certificates;
pub use etcd_snapshot::etcd_snapshot;
pub use frame_decoder::frame_decoder;
pub use handshake::handshake;
pub use http_requests::http_requests;
pub use log_scanner::log_scanner;
pub use messages::messages;
pub use raft_step::raft_step;
pub use snapshot_reader::snapshot_reader;
pub use timer_wheel::timer_wheel;
