//! Reads connections within per-turn budgets, and splits their input into frames.

use kvstore_core::time::Instant;
use kvstore_net::ConnectionId;
use kvstore_wire::frame::{self, HEADER_BYTES};
use kvstore_wire::{MAX_CLIENT_FRAME_BYTES, MAX_HELLO_BYTES, MAX_PEER_FRAME_BYTES};

use super::{Inbound, MessageBus};
use crate::server::conn::{CloseCause, ConnectionKind, Priority, handshakes};

pub(super) const HELLO_BUDGET: ReadBudget =
    ReadBudget { bytes: MAX_HELLO_BYTES as usize + HEADER_BYTES, frames: 1 };
const CLIENT_BUDGET: ReadBudget = ReadBudget { bytes: 64 << 10, frames: 128 };
const PEER_BUDGET: ReadBudget = ReadBudget { bytes: 1 << 20, frames: usize::MAX };
/// The maximum number of bytes read per turn from all unidentified connections together. The last
/// read of a turn may overshoot this limit.
pub(super) const UNAUTHENTICATED_BYTES: usize = 1 << 20;

/// A limit on how much is read in one turn, so that one connection cannot starve the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadBudget {
    /// The maximum number of bytes to read. Small TLS records count as more than their size.
    pub bytes: usize,
    /// The maximum number of frames to process.
    pub frames: usize,
}

impl ReadBudget {
    /// A budget of zero bytes and zero frames.
    pub const NONE: Self = Self { bytes: 0, frames: 0 };

    /// Subtracts `used` from the budget, saturating at zero.
    pub fn spend(&mut self, used: ReadBudget) {
        self.bytes = self.bytes.saturating_sub(used.bytes);
        self.frames = self.frames.saturating_sub(used.frames);
    }

    /// Returns whether either the bytes or the frames are used up.
    pub fn is_spent(&self) -> bool {
        self.bytes == 0 || self.frames == 0
    }
}

impl MessageBus {
    /// Returns how many node connections and unidentified connections may have input.
    pub fn ready_peers(&self) -> usize {
        self.connections.ready(Priority::First)
    }

    /// Returns how many client connections may have input.
    pub fn ready_clients(&self) -> usize {
        self.connections.ready(Priority::Later)
    }

    /// Reads from the node connection or unidentified connection that has waited longest. An
    /// unidentified connection is requeued instead if this turn's budget for such connections is
    /// used up.
    pub fn read_next_peer(&mut self, now: Instant) {
        self.connections.set_now(now);
        let Some(id) = self.connections.next_ready(Priority::First) else { return };
        let kind = self.connections.kind(id);
        // A TLS handshake step can identify a client that is still in this queue. Its requests must
        // wait until the node reads clients.
        if kind == Some(ConnectionKind::Client) {
            return self.connections.enlist(id);
        }
        let is_unknown = kind == Some(ConnectionKind::Unknown);
        if is_unknown && self.unauthenticated_bytes >= UNAUTHENTICATED_BYTES {
            return self.connections.enlist(id);
        }
        self.connections.work = 0;
        self.read(id, if kind == Some(ConnectionKind::Peer) { PEER_BUDGET } else { HELLO_BUDGET });
        if is_unknown {
            self.unauthenticated_bytes += self.connections.work;
        }
        self.settle();
    }

    /// Reads from the client that has waited longest, and returns the budget used. A read counts as
    /// at least one frame, because many clients that each send a single byte also take time.
    pub fn read_next_client(&mut self, now: Instant) -> ReadBudget {
        self.connections.set_now(now);
        let Some(id) = self.connections.next_ready(Priority::Later) else {
            return ReadBudget::NONE;
        };
        self.connections.work = 0;
        let frames = self.read(id, CLIENT_BUDGET);
        self.settle();
        ReadBudget { frames: frames.max(1), bytes: self.connections.work }
    }

    /// Reads from a connection, unless it must wait for a TLS handshake step. Returns the number of
    /// frames processed.
    fn read(&mut self, id: ConnectionId, budget: ReadBudget) -> usize {
        let frames = if handshakes::is_costly(&self.connections, id) {
            0
        } else {
            self.read_now(id, budget)
        };
        self.handshakes.postpone(&mut self.connections, id);
        frames
    }

    /// Reads from a connection even if that runs an expensive TLS handshake step. Returns the
    /// number of frames processed.
    pub(super) fn read_now(&mut self, id: ConnectionId, mut budget: ReadBudget) -> usize {
        let Some(connection) = self.connections.get(id) else { return 0 };
        let stream = &connection.stream;
        let kind = connection.kind();
        if kind == ConnectionKind::Client {
            budget.frames = budget.frames.min(self.clients.available(id, stream.unsent()));
            budget.bytes = budget.bytes.min(self.clients.input_allowance(&self.connections, id));
            if budget.frames > 0 && budget.bytes == 0 && !connection.has_more {
                self.clients.wait_for_turn(id);
                budget.frames = 0;
            }
        }
        let mut frames = 0;
        let result = if !stream.is_connected() {
            self.links.finish_connect(&mut self.connections, id).map_err(CloseCause::Io)
        } else if kind == ConnectionKind::Http {
            self.http.read(&mut self.connections, id).map(|route| {
                if let Some(route) = route {
                    self.inbox.push_back(Inbound::Http(id, route));
                }
            })
        } else if budget.frames > 0 {
            let result = self.read_frames(id, budget, &mut frames);
            self.connections.on_read(id, frames > 0);
            self.clients.on_read(&mut self.connections, id);
            result
        } else if stream.is_write_closed() {
            Err(CloseCause::Local("the client can no longer receive responses"))
        } else {
            // Reading resumes once the client has been greeted, its responses have been sent, or it
            // may finish its frame.
            Ok(())
        };
        if let Err(cause) = result {
            self.end(id, cause);
        }
        frames
    }

    /// Reads from a connection within `budget` and dispatches each complete frame, counting them in
    /// `frames`.
    fn read_frames(
        &mut self,
        id: ConnectionId,
        budget: ReadBudget,
        frames: &mut usize,
    ) -> Result<(), CloseCause> {
        let mut bytes = 0;
        // Look the connection up in each iteration, because the previous frame may have closed it.
        loop {
            if self.connections.kind(id) == Some(ConnectionKind::Unknown)
                && !self.detect_protocol(id)?
            {
                break;
            }
            let Some(connection) = self.connections.get_mut(id) else { break };
            let kind = connection.kind();
            let limit = match kind {
                ConnectionKind::Client => MAX_CLIENT_FRAME_BYTES,
                ConnectionKind::Peer => MAX_PEER_FRAME_BYTES,
                _ => MAX_HELLO_BYTES,
            };
            if kind == ConnectionKind::Closing {
                connection.stream.input.clear();
            }
            connection.has_more = *frames == budget.frames && !connection.stream.input.is_empty();
            if connection.has_more {
                break;
            }
            if let Some(frame) = frame::cut(&mut connection.stream.input, limit)? {
                *frames += 1;
                if let Err(rejection) = self.on_frame(id, frame) {
                    self.end(id, rejection.into());
                }
            } else if connection.stream.is_readable() && bytes < budget.bytes {
                bytes += self.connections.read(id, budget.bytes - bytes)?;
            } else {
                break;
            }
        }
        Ok(())
    }
}
