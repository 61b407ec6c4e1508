//! What is fuzzed: functions of any bytes that panic if a promise is broken.
//!
//! `cargo fuzz` runs each as a target of its own; `tests/components/fuzz.rs` runs all of them on the kept
//! corpora and on some inputs made from these, wherever there is a stable toolchain.

mod frame_decoder;
mod handshake;
mod http_requests;
mod log_scanner;
mod messages;
pub mod raft_step;
mod snapshot_reader;
mod source;
mod timer_wheel;

pub use frame_decoder::frame_decoder;
pub use handshake::handshake;
pub use http_requests::http_requests;
pub use log_scanner::log_scanner;
pub use messages::messages;
pub use raft_step::raft_step;
pub use snapshot_reader::snapshot_reader;
pub use timer_wheel::timer_wheel;
