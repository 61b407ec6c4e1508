//! The client's sockets.
//!
//! [`connection`] encodes requests and decodes responses on one stream. `connections` dials nodes and waits for their
//! sockets, and `lookups` resolves host names.

pub mod connection;
mod connections;
mod lookups;

pub(super) use self::connections::{ConnectionEvent, NodeConnections};
