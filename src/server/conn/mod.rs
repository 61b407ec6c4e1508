//! Connections, whatever protocol they speak.

pub(super) mod connection_limits;
pub(super) mod connections;
pub(super) mod handshakes;
pub(super) mod hub;
pub(super) mod rate_limited_log;

pub use self::connection_limits::Limits;
