//! Encodes, withholds and writes the responses to clients.
//!
//! A few kilobytes of pipelined gets can request more data than fits in an output buffer. Once a
//! client's buffer is full, further responses are *withheld*: they are queued without being
//! encoded, and share their values with the store. They are encoded as the client reads. A client
//! is therefore never disconnected for requesting a lot, only for not reading.
//!
//! A withheld response keeps its value alive even if the store drops it, so withheld bytes are
//! limited too. At that limit, a response is replaced with an error that makes the client retry.
//! The same happens to a large response that does not fit in the memory for all clients' output,
//! even after the clients that have stopped reading are closed.
//!
//! The frames of watches are never withheld, and do not count as responses to requests. The replica
//! produces them only while the connection's `stream_window` is open, and half of the memory for
//! output is free.

use kvstore_core::time::Duration;
use kvstore_net::{ConnectionId, Stream};
use kvstore_protocol::client::{Outcome, RequestError, Response, ResponseBody};
use kvstore_wire::MAX_RESPONSE_BYTES;
use kvstore_wire::Writer;
use kvstore_wire::frame::{self, FrameKind};
use kvstore_wire::layout::to_bytes;

use super::{ClientState, Clients, SOFT_OUTPUT_BYTES, usual_sum};
use crate::replica::ClientConnection;
use crate::server::conn::{ConnectionSlot, Connections, Priority};
use crate::server::inbound::{Inbound, Inbox};

/// A client whose output has made no progress for this long is closed if others need the memory.
const STALLED_OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);
/// Only this many clients, those with the most output, are checked for stalled output, because each
/// response may cause a check.
const MAX_STALL_CHECKS: usize = 32;
/// A response of at most this many bytes can always be withheld. It is no larger than the error
/// that would replace it, and `MAX_UNANSWERED` limits the number of both.
const SMALL_RESPONSE_BYTES: usize = 256;
/// A response of more than this many bytes is encoded only if the output of all clients has space
/// for it.
const LARGE_RESPONSE_BYTES: usize = 16 << 10;
/// A flush stops writing to clients after this many bytes. The remaining clients wait for the next
/// flush, so that they do not delay messages to other nodes.
const FLUSH_BYTES: u64 = 4 << 20;
/// The minimum that one socket write counts towards `FLUSH_BYTES`, because many small writes also
/// take time.
const LEAST_WRITE_BYTES: u64 = 4 << 10;

impl ClientState {
    /// Appends the frame of `response` to `output`, in a form that this client can decode.
    fn encode(&self, response: &Response, output: &mut Writer) {
        let plain = response.body.without_explanation().filter(|_| !self.wants_explanations);
        let plain = plain.map(|body| Response { body, ..*response });
        let response = plain.as_ref().unwrap_or(response);
        frame::encode(FrameKind::Response, output, |out| response.encode(out));
    }
}

impl Clients {
    /// Encodes a response into a client's output buffer. If the buffer is full, withholds the
    /// response: it is queued unencoded until the client has read more.
    pub(in crate::server) fn respond(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        response: &Response,
    ) {
        self.counts.on_response(&response.body);
        self.sampler.on_response(id, response);
        let Some((ConnectionSlot { stream, .. }, client)) =
            connections.get_mut(id).zip(self.clients.get_mut(id))
        else {
            return;
        };
        // These two responses must keep their place among the frames of watches. They are small,
        // and `MAX_UNANSWERED` limits their number.
        let is_ordered = matches!(
            response.body,
            ResponseBody::WatchCreated { .. } | ResponseBody::WatchProgress { .. }
        );
        if is_ordered || stream.unsent() <= SOFT_OUTPUT_BYTES && client.withheld.is_empty() {
            self.encode(connections, id, response);
            return self.on_output(connections, id);
        }
        let bytes = held_bytes(response);
        let held = self.withheld.held_by(client.account);
        let free = self.budget.withheld_bytes - self.withheld.sum();
        let limit = if client.withheld_bytes + bytes > self.budget.client_withheld_bytes() {
            Some("client_withheld_bytes")
        } else {
            let allowance = client.account.allowance(held as u64, free as u64);
            (!client.is_proxy && bytes as u64 > allowance).then_some("all_clients_withheld_bytes")
        };
        if bytes > 0
            && let Some(limit) = limit
        {
            connections.on_limit_reached(limit);
            client.withheld.push_back(retry_error(response));
        } else {
            client.count_withheld(id, &mut self.withheld, client.withheld_bytes + bytes);
            client.withheld.push_back(response.clone());
        }
    }

    /// Finishes a request by appending its response to the client's output, or an error if there is
    /// no space for it.
    fn encode(&mut self, connections: &mut Connections, id: ConnectionId, response: &Response) {
        let bytes = held_bytes(response).min(MAX_RESPONSE_BYTES);
        while !self.has_space(id, bytes) && self.close_stalled(connections) {}
        let error = (!self.has_space(id, bytes)).then(|| {
            connections.on_limit_reached("all_clients_output_bytes");
            retry_error(response)
        });
        let Some((connection, client)) = connections.get_mut(id).zip(self.clients.get_mut(id))
        else {
            return;
        };
        let response = error.as_ref().unwrap_or(response);
        let stream = &mut connection.stream;
        let bytes = held_bytes(response);
        let is_large = bytes > LARGE_RESPONSE_BYTES;
        if is_large {
            reserve_output(stream, bytes + SMALL_RESPONSE_BYTES);
        }
        client.encode(response, stream.output());
        if is_large {
            client.count_output(id, &mut self.output, stream.unsent());
        }
        self.in_flight.set(client, client.unanswered.saturating_sub(1));
    }

    /// Returns whether the output of all clients has space for a response of `bytes` bytes to this
    /// one.
    fn has_space(&self, id: ConnectionId, bytes: usize) -> bool {
        // One response above the usual size counts in full only against another such response, so
        // that it does not block ordinary ones.
        let used =
            if bytes < MAX_RESPONSE_BYTES { usual_sum(&self.output) } else { self.output.sum() };
        // Keep the last quarter of the memory for small responses and watches, because their
        // connections are closed if it runs out.
        let free = (self.budget.output_bytes / 4 * 3).saturating_sub(used);
        bytes <= LARGE_RESPONSE_BYTES
            || self.clients.get(id).is_none_or(|ClientState { account, is_proxy, .. }| {
                *is_proxy
                    || bytes as u64
                        <= account.allowance(self.output.held_by(*account) as u64, free as u64)
            })
    }

    /// Closes the client with the most output among those that have stopped reading. Returns
    /// whether there was one.
    pub(super) fn close_stalled(&mut self, connections: &mut Connections) -> bool {
        let stalled = self.output.largest_first().take(MAX_STALL_CHECKS).find(|id| {
            connections
                .get(*id)
                .is_some_and(|slot| slot.is_blocked(connections.now(), STALLED_OUTPUT_TIMEOUT))
        });
        let Some(id) = stalled else { return false };
        self.give_up(connections, id, "all_clients_output_bytes");
        true
    }

    pub(super) fn is_output_scarce(&self) -> bool {
        self.output.sum() >= self.budget.output_bytes / 2
    }

    /// Returns whether a client's connection can take another frame of a watch. If not, an
    /// `Inbound::ClientDrained` follows when it can.
    pub(in crate::server) fn may_stream(&mut self, id: ConnectionId) -> bool {
        let Some(client) = self.clients.get(id) else { return false };
        let is_open = client.stream_window.is_open();
        if is_open && !client.is_proxy && self.is_output_scarce() {
            self.paused_streams.push_back(id);
            return false;
        }
        is_open
    }

    /// Encodes a frame that does not finish a request into a client's output buffer.
    pub(in crate::server) fn stream(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        response: &Response,
    ) {
        let now = connections.now();
        let Some((ConnectionSlot { stream, .. }, client)) =
            connections.get_mut(id).zip(self.clients.get_mut(id))
        else {
            return;
        };
        let before = stream.unsent();
        client.encode(response, stream.output());
        client.stream_window.on_queued(stream.unsent() - before, stream.unsent());
        client.active_at = now;
        client.count_output(id, &mut self.output, stream.unsent());
        self.on_output(connections, id);
    }

    /// Schedules a flush after a client's output has grown, or closes the connection if it has too
    /// much.
    fn on_output(&mut self, connections: &mut Connections, id: ConnectionId) {
        let Some((connection, client)) = connections.get(id).zip(self.clients.get_mut(id)) else {
            return;
        };
        let unsent = connection.stream.unsent();
        if client.output_bytes > 0 {
            client.count_output(id, &mut self.output, unsent);
        }
        if unsent > connections.limits.max.client_output_bytes {
            return self.give_up(connections, id, "client_output_bytes");
        }
        connections.note_output(id);
    }

    /// Writes queued output to clients, up to about `FLUSH_BYTES`. Clients postponed by an earlier
    /// flush go first.
    pub(in crate::server) fn flush(&mut self, connections: &mut Connections, inbox: &mut Inbox) {
        let mut left_bytes = FLUSH_BYTES;
        // Visit only the clients that are already in `postponed`. A client that this loop postpones
        // again waits for the next flush.
        for _ in 0..self.postponed.len() {
            if left_bytes > 0
                && let Some(id) = self.postponed.pop_front()
            {
                left_bytes = left_bytes.saturating_sub(self.write(connections, inbox, id));
            }
        }
        for id in connections.take_dirty(Priority::Later) {
            if left_bytes > 0 {
                left_bytes = left_bytes.saturating_sub(self.write(connections, inbox, id));
            } else {
                self.postpone(connections, id);
            }
        }
        while usual_sum(&self.output) > self.budget.output_bytes
            && let Some((_, slowest)) = self.output.largest_holder()
        {
            self.give_up(connections, slowest, "all_clients_output_bytes");
        }
        self.resume_waiting(connections, inbox);
    }

    /// Writes a client's output to its socket, then uses the freed buffer space to encode queued
    /// responses or resume reading. Returns the bytes to count towards `FLUSH_BYTES`.
    fn write(&mut self, connections: &mut Connections, inbox: &mut Inbox, id: ConnectionId) -> u64 {
        let sent = connections.flush(id);
        let written = sent.max(LEAST_WRITE_BYTES);
        let Some((ConnectionSlot { stream, .. }, client)) =
            connections.get_mut(id).zip(self.clients.get_mut(id))
        else {
            // A connection without client state is an HTTP connection. Schedule it for reading,
            // because its next request is read only after the response has been sent.
            connections.enlist(id);
            return written;
        };
        client.count_output(id, &mut self.output, stream.unsent());
        if client.stream_window.on_written(sent as usize, stream.unsent()) {
            inbox.push_back(Inbound::ClientDrained(ClientConnection(id.to_u64())));
        }
        if stream.unsent() > SOFT_OUTPUT_BYTES / 2 {
            return written;
        }
        let has_withheld = !client.withheld.is_empty();
        if !has_withheld && client.unanswered < client.max_unanswered() / 2 {
            connections.enlist(id);
        }
        while let Some(response) = self.next_withheld(connections, id) {
            self.encode(connections, id, &response);
        }
        if has_withheld {
            self.postpone(connections, id);
        }
        written
    }

    /// Takes a client's oldest withheld response if its output buffer is not full.
    fn next_withheld(&mut self, connections: &Connections, id: ConnectionId) -> Option<Response> {
        if connections.get(id)?.stream.unsent() > SOFT_OUTPUT_BYTES {
            return None;
        }
        let client = self.clients.get_mut(id)?;
        let response = client.withheld.pop_front()?;
        client.count_withheld(
            id,
            &mut self.withheld,
            client.withheld_bytes - held_bytes(&response),
        );
        if client.withheld.is_empty() {
            // Free the capacity, which no memory limit counts.
            client.withheld.shrink_to_fit();
        }
        Some(response)
    }

    /// Defers a client's output to the next flush, and counts that output towards
    /// `Budget::output_bytes`.
    fn postpone(&mut self, connections: &mut Connections, id: ConnectionId) {
        let Some(connection) = connections.get_mut(id) else { return };
        connection.defer_flush();
        if let Some(client) = self.clients.get_mut(id) {
            client.count_output(id, &mut self.output, connection.stream.unsent());
        }
        self.postponed.push_back(id);
    }
}

/// Makes space for `needed` more bytes of output. The buffer doubles as usual, but not beyond what
/// it can hold before responses are withheld.
fn reserve_output(stream: &mut Stream, needed: usize) {
    let usable = SOFT_OUTPUT_BYTES.saturating_sub(stream.unsent());
    let out = stream.output();
    if out.capacity() - out.len() < needed {
        out.reserve_exact(needed + out.len().min(usable));
    }
}

/// Returns whether `response` belongs to a read, which the client can safely retry.
fn is_read_response(response: &Response) -> bool {
    matches!(
        response.body,
        ResponseBody::Value(_)
            | ResponseBody::Range(_)
            | ResponseBody::Txn(_)
            | ResponseBody::Outline(_)
            | ResponseBody::History(..)
            | ResponseBody::Lease(_)
            | ResponseBody::Leases(_)
            | ResponseBody::Usage(_)
            | ResponseBody::Log(_)
            | ResponseBody::Changes(_)
            | ResponseBody::Past(_)
            | ResponseBody::LeasedKeys(_)
            | ResponseBody::Status(_)
            | ResponseBody::Members(_)
            | ResponseBody::Sessions(_)
            | ResponseBody::Top(_)
            | ResponseBody::Journal(_)
            | ResponseBody::Roster(_)
            | ResponseBody::ExportChunk { .. }
    )
}

/// Returns how many bytes of memory `response` keeps alive while it waits for space in the output
/// buffer, or 0 if it is small.
fn held_bytes(response: &Response) -> usize {
    let bytes = match &response.body {
        // These two error messages may quote a long key, so their length counts. Other errors count
        // as 0: they are short, and `MAX_UNANSWERED` limits their number.
        ResponseBody::Error(RequestError::Malformed(message) | RequestError::TooLarge(message)) => {
            message.len()
        }
        ResponseBody::Error(_) | ResponseBody::Denied(_) => 0,
        ResponseBody::Written {
            outcome: Outcome::Mismatch { current: Some(value), .. }, ..
        } => response.body.payload_bytes() + value.len(),
        ResponseBody::Status(_) | ResponseBody::Members(_) => to_bytes(response).len(),
        body => body.payload_bytes(),
    };
    if bytes > SMALL_RESPONSE_BYTES { bytes } else { 0 }
}

/// Returns the error that replaces `response` when unread responses use too much memory.
fn retry_error(response: &Response) -> Response {
    let error = if is_read_response(response) {
        RequestError::busy("too many unread responses: read them, then retry")
    } else {
        // Use `LeadershipLost`, after which a retry gets the recorded result. `Busy` would wrongly
        // claim that a write was not applied.
        RequestError::LeadershipLost
    };
    Response { body: ResponseBody::Error(error), ..*response }
}
