//! The fuzz targets: functions that accept arbitrary bytes and panic if an invariant is violated.
//!
//! `cargo fuzz` runs each as a separate target. On a stable toolchain, `tests/components/fuzz.rs` runs them
//! all on the checked-in corpora and on mutations of those.

mod etcd_snapshot;
mod frame_decoder;
mod handshake;
mod http_requests;
mod log_scanner;
mod messages;
pub(crate) mod raft_step;
mod snapshot_reader;
mod source;
mod timer_wheel;

pub(crate) use etcd_snapshot::etcd_snapshot;
pub(crate) use frame_decoder::frame_decoder;
pub(crate) use handshake::handshake;
pub(crate) use http_requests::http_requests;
pub(crate) use log_scanner::log_scanner;
pub(crate) use messages::messages;
pub(crate) use raft_step::raft_step;
pub(crate) use snapshot_reader::snapshot_reader;
pub(crate) use timer_wheel::timer_wheel;
