//! Everything that happens before the event loop starts.

pub mod config;
pub(super) mod error;
pub(super) mod listen_address;
pub(super) mod loading;
pub(super) mod process;
