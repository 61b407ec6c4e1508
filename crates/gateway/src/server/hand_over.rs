//! Decides which connections go to the node in this process: those that speak its protocol, and those that request the
//! live view. The gateway has checked their certificates by then, and the node takes over their TLS sessions.

use std::cell::Cell;
use std::sync::Arc;

use bytes::BytesMut;
use kvstore_core::wire::frame::{self, FrameError};
use kvstore_core::wire::hello::{Reject, RejectReason};
use kvstore_support::http1::Head;

/// The longest first frame, in bytes. A client's hello is empty so far.
const MAX_HELLO_BYTES: u32 = 1 << 10;

/// The connections that the node has taken over.
#[derive(Debug)]
pub struct HandOvers {
    /// Whether the node's event loop has started.
    pub(super) is_node_running: Cell<bool>,
    /// Each open connection holds a clone, so the reference count gives their number.
    pub(super) slots: Arc<()>,
    max_open: usize,
}

impl HandOvers {
    /// Allows the node half of `max_connections`. The gateway cannot close these connections when they are idle, so
    /// callers without a login could otherwise lock out all of etcd's clients.
    pub(super) fn new(max_connections: usize) -> Self {
        Self { is_node_running: Cell::new(false), slots: Arc::default(), max_open: max_connections / 2 }
    }

    pub(super) fn open(&self) -> usize {
        Arc::strong_count(&self.slots) - 1
    }

    /// Checks that the node can take another connection now.
    pub(super) fn check(&self) -> Result<(), Reject> {
        if !self.is_node_running.get() {
            return Err(Reject::new(RejectReason::Loading, "the member is starting"));
        }
        if self.open() >= self.max_open {
            let message = format!("the member has reached its limit of {} native connections", self.max_open);
            return Err(Reject::new(RejectReason::Busy, message));
        }
        Ok(())
    }
}

/// Returns whether a connection that begins with `input` speaks the node's protocol. No HTTP method starts like that.
pub(super) fn is_native(input: &[u8]) -> bool {
    input.starts_with(&frame::MAGIC[..1])
}

/// Returns whether the first frame has arrived completely. The node must not wait for the rest, because it reads
/// unidentified connections ahead of all clients.
pub(super) fn has_hello(input: &[u8]) -> Result<bool, FrameError> {
    Ok(frame::cut(&mut BytesMut::from(input), MAX_HELLO_BYTES)?.is_some())
}

/// Returns whether a request is for the page or the event stream of the live view.
pub(super) fn is_for_view(head: &Head) -> bool {
    head.method == "GET" && ["/", "/events"].contains(&head.path.as_str())
}
