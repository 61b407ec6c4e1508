//! Sends the frames of watches, and counts the work that they take.

use kvstore_protocol::client::ResponseBody;

use crate::replica::transport::{ClientConnection, Header, Transport};

/// The work of serving a watch once, or of sending one frame. The unit of work is examining one
/// change.
pub(super) const STEP_WORK: usize = 32;
/// Copying and encoding this many bytes of events counts as one unit of work.
const BYTES_PER_UNIT: usize = 32;

/// The transport, for the duration of one call to `Watches::deliver`.
pub(super) struct Output<'a> {
    transport: &'a mut dyn Transport,
    header: Header,
    /// The units of work done so far.
    pub(super) work: usize,
    /// The number of events sent so far.
    pub(super) events: u64,
    /// The number of watches ended with an error so far.
    pub(super) errors: u64,
}

impl<'a> Output<'a> {
    pub(super) fn new(transport: &'a mut dyn Transport, header: Header) -> Self {
        Self { transport, header, work: 0, events: 0, errors: 0 }
    }

    pub(super) fn may_stream(&mut self, client: ClientConnection) -> bool {
        self.transport.may_stream(client)
    }

    /// Sends a frame that does not finish a request.
    pub(super) fn stream(&mut self, client: ClientConnection, id: u64, body: ResponseBody) {
        self.work += STEP_WORK + body.payload_bytes() / BYTES_PER_UNIT;
        match &body {
            ResponseBody::Events { events, .. } | ResponseBody::AttributedEvents { events, .. } => {
                self.events += events.len() as u64
            }
            body if body.is_error() => self.errors += 1,
            _ => {}
        }
        self.transport.stream(client, &self.header.response(id, body));
    }

    /// Sends the response to a request.
    pub(super) fn reply(&mut self, client: ClientConnection, id: u64, body: ResponseBody) {
        self.work += STEP_WORK;
        self.transport.reply(client, &self.header.response(id, body));
    }
}
