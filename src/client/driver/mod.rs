//! The client's socket I/O.
//!
//! [`connection`] encodes requests and decodes responses on one stream. `connections` dials nodes and polls
//! their sockets, and `lookups` resolves host names.

pub mod connection;
mod connections;
mod lookups;

pub(super) use self::connections::{ConnectionEvent, NodeConnections};
