//! A sample of the sockets and timers of the event loop, for the live view.
//!
//! A sample is taken only when an update is sent to a viewer, and its cost does not depend on the
//! number of connections or timers. It identifies a client only by its slot in the connection
//! table, because any user may open the view.

use kvstore_core::time::Instant;
use kvstore_core::types::NodeId;

/// The most sockets in a sample.
pub(crate) const SAMPLED_SOCKETS: usize = 12;
/// The most timers that a sample takes from one timer wheel.
pub(crate) const SAMPLED_TIMERS: usize = 12;

/// What the event loop knows about one connection.
#[derive(Debug)]
pub(crate) struct SocketState {
    /// The connection's index in the connection table.
    pub(crate) slot: u32,
    /// What is at the remote end, such as `client`.
    pub(crate) kind: &'static str,
    /// The node at the remote end, once it has completed the handshake.
    pub(crate) node: Option<NodeId>,
    pub(crate) is_readable: bool,
    pub(crate) is_writable: bool,
    /// Whether the node leaves this client's input unread, to apply back-pressure.
    pub(crate) is_paused: bool,
    /// The bytes that have been read and not yet processed.
    pub(crate) input_bytes: usize,
    /// The bytes that the socket has not accepted yet.
    pub(crate) output_bytes: usize,
}

/// A timer that has not fired yet.
#[derive(Debug)]
pub(crate) struct PendingTimer {
    pub(crate) name: &'static str,
    /// The slot of the connection to which the timer belongs, if there is one.
    pub(crate) slot: Option<u32>,
    pub(crate) due: Instant,
}

/// Some of the sockets and timers of the message bus.
#[derive(Debug)]
pub(crate) struct LoopState {
    /// The number of open connections, including those that are not in `sockets`.
    pub(crate) open: usize,
    pub(crate) sockets: Vec<SocketState>,
    pub(crate) timers: Vec<PendingTimer>,
}
