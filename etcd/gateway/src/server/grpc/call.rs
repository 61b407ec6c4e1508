//! One call on an HTTP/2 stream, in gRPC or in JSON.

use std::mem::take;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use h2::RecvStream;
use kvstore_core::time::Instant;

use super::pipe::Outgoing;
use super::reply::Reply;
use super::wire::{self, GRPC_CONTENT_TYPE, PREFIX_BYTES};
use crate::api::{Method, Request, Status};
use crate::call::{CallHead, Encoding, Payload};
use crate::server::json::{self, Splitter, response};
use crate::server::limits::{MAX_STREAM_MESSAGE_BYTES, RequestLimit};
use crate::server::metrics::CallTimer;
use crate::server::pieces::{Pieces, to_json};
use crate::server::protocol::{CallState, Shared};
use crate::server::routes;

/// An open call.
///
/// Data is moved from `h2` to `inbox` as soon as it arrives, where it can be counted and costs
/// nothing per frame. Back-pressure comes from withholding the stream's flow-control window
/// instead.
pub(super) struct Call {
    pub(super) method: Method,
    pub(super) timer: CallTimer,
    /// The head, until the call has been reported to the service.
    pub(super) head: Option<CallHead>,
    pub(super) reply: Reply,
    waker: Waker,
    /// The request direction, until it has ended or nothing more is expected from it.
    body: Option<RecvStream>,
    /// The bytes of the requests that have not been delivered.
    pub(super) inbox: BytesMut,
    /// Finds the requests in `inbox`, or `None` for a gRPC call.
    splitter: Option<Box<Splitter>>,
    pub(super) state: CallState,
    /// While the gateway waits for the rest of a request, the time of its last progress and the
    /// size of `inbox` at that time.
    pub(super) arriving: Option<(Instant, usize)>,
    /// Whether the call's large request has been given its share of the connection's upload limit.
    /// It stays set if a request that stalls loses its `upload_bytes`, so that the request can
    /// still be completed.
    pub(super) may_upload: bool,
    /// The call's share of the connection's upload limit, in bytes.
    pub(super) upload_bytes: usize,
}

impl Call {
    pub(super) fn new(head: CallHead, timer: CallTimer, body: RecvStream, reply: Reply) -> Self {
        Self {
            method: head.method,
            timer,
            splitter: (head.encoding == Encoding::Json).then(Box::default),
            head: Some(head),
            waker: Waker::from(Arc::clone(&reply.signal)),
            reply,
            body: Some(body),
            inbox: BytesMut::new(),
            state: CallState::default(),
            arriving: None,
            may_upload: false,
            upload_bytes: 0,
        }
    }

    /// Moves the data that has arrived to the inbox. Returns `false` if the stream has been reset.
    /// The call is woken when more data or a reset arrives.
    pub(super) fn poll(&mut self) -> bool {
        let context = &mut Context::from_waker(&self.waker);
        if self.reply.is_reset(context) {
            return false;
        }
        while let Some(body) = &mut self.body {
            match body.poll_data(context) {
                Poll::Ready(Some(Ok(data))) => self.inbox.extend_from_slice(&data),
                Poll::Ready(Some(Err(_))) => return false,
                Poll::Ready(None) => self.body = None,
                Poll::Pending => break,
            }
        }
        true
    }

    /// Returns whether the call is in JSON and still waits for a slot, one of the limited places
    /// for concurrent JSON calls. If so, it is woken once it has one.
    pub(super) fn waits_for_slot(&mut self, shared: &Shared, connection: u64) -> bool {
        let take = || shared.take_json_slot(self.method, connection, &self.waker);
        self.splitter.is_some() && self.state.slot.get_or_insert_with(take).is_waiting()
    }

    /// Returns whether the caller may still send data.
    pub(super) fn is_receiving(&self) -> bool {
        self.body.is_some()
    }

    /// Lets the caller send another window of data.
    pub(super) fn open_window(&mut self) {
        if let Some(flow) = self.body.as_mut().map(RecvStream::flow_control) {
            _ = flow.release_capacity(flow.used_capacity());
        }
    }

    /// Returns the bytes of memory that the call's requests hold.
    pub(super) fn request_bytes(&self) -> usize {
        self.inbox.len() + self.state.in_flight_bytes
    }

    /// Returns the size that the incomplete request of a unary call can reach, or `None` if it is
    /// small so far.
    pub(super) fn large_request_bytes(&self, limit: RequestLimit) -> Option<usize> {
        if self.splitter.is_some() {
            return (self.inbox.len() > MAX_STREAM_MESSAGE_BYTES).then(|| limit.json_bytes());
        }
        let length = wire::message_length(self.method, &self.inbox, limit).ok()??;
        (length > PREFIX_BYTES + MAX_STREAM_MESSAGE_BYTES).then_some(length)
    }

    /// Takes the next request from the inbox, or returns `None` if it is incomplete.
    pub(super) fn take_request(&mut self, limit: RequestLimit) -> Result<Option<Request>, Status> {
        let (inbox_bytes, is_streaming) = (self.inbox.len(), self.method.is_streaming());
        let request = match &mut self.splitter {
            None => self.take_protobuf(limit),
            Some(splitter) if is_streaming => splitter.next_request(&mut self.inbox, self.method),
            Some(_) => self.take_unary_json(limit),
        };
        let Some(request) = request? else { return Ok(None) };
        self.arriving = None;
        if !is_streaming {
            self.body = None;
            self.state.is_delivered = true;
            self.state.in_flight_bytes = inbox_bytes;
        }
        if self.state.is_delivered || self.inbox.is_empty() {
            self.inbox = BytesMut::new();
        }
        Ok(Some(request))
    }

    fn take_protobuf(&mut self, limit: RequestLimit) -> Result<Option<Request>, Status> {
        let length = wire::message_length(self.method, &self.inbox, limit)?;
        let Some(length) = length.filter(|length| *length <= self.inbox.len()) else {
            return Ok(None);
        };
        let message = if self.method.is_streaming() {
            // A watch keeps its key for a long time, and a slice would keep the whole inbox
            // allocated.
            let message = Bytes::copy_from_slice(&self.inbox[PREFIX_BYTES..length]);
            self.inbox.advance(length);
            message
        } else {
            take(&mut self.inbox).freeze().slice(PREFIX_BYTES..length)
        };
        wire::decode(self.method, message).map(Some)
    }

    fn take_unary_json(&mut self, limit: RequestLimit) -> Result<Option<Request>, Status> {
        let max_bytes = json::max_body_bytes(self.method, limit);
        if self.inbox.len() > max_bytes {
            return Err(routes::too_large(self.inbox.len() as u64, max_bytes));
        }
        let is_complete = !self.is_receiving();
        is_complete.then(|| json::only_request(&mut self.inbox, self.method)).transpose()
    }

    /// Returns the error for a caller that has stopped sending in the middle of a request.
    pub(super) fn truncated(&self) -> Status {
        if self.splitter.is_some() { json::truncated() } else { wire::truncated() }
    }

    /// Queues one or more responses.
    pub(super) fn send(&mut self, payload: Payload) {
        let (content_type, part) = match self.splitter {
            None => (GRPC_CONTENT_TYPE, wire::encode(payload)),
            Some(_) => (response::CONTENT_TYPE, encode_json(self.method, payload)),
        };
        self.reply.begin(200, content_type);
        self.reply.send(part, false);
    }

    /// Queues the end of the response.
    pub(super) fn finish(&mut self, error: Option<&Status>) {
        if self.splitter.is_none() {
            return self.reply.send_trailers(error);
        }
        match error {
            Some(error)
                if !response::ends_as_stream(self.method, self.reply.sender.is_some(), error) =>
            {
                self.reply.respond(&response::failure(error));
            }
            _ => {
                let mut rest = Vec::new();
                response::end_stream(response::body_only(), error, &mut rest);
                let status = error.map_or(200, |error| error.code.http_status());
                self.reply.begin(status, response::CONTENT_TYPE);
                self.reply.send(rest.into(), true);
            }
        }
    }
}

/// Returns `payload` as a part of the body of a JSON call.
fn encode_json(method: Method, payload: Payload) -> Outgoing {
    let responder = &mut response::body_only();
    let in_pieces = |pieces: Pieces| Outgoing::in_pieces(pieces.json_len(), pieces);
    match payload {
        Payload::Response(mut response, permit) if !method.is_streaming() => {
            let pieces = Pieces::take(&mut response, Encoding::Json, permit);
            pieces.map_or_else(|| to_json(&response).into(), in_pieces)
        }
        Payload::Revision(responses) => {
            let mut pieces = Pieces::default();
            response::stream_revision(responder, responses, &mut pieces);
            in_pieces(pieces)
        }
        payload => {
            let mut bytes = Vec::new();
            response::stream(responder, payload, &mut bytes);
            bytes.into()
        }
    }
}
