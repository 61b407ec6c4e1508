//! One gRPC call: the two directions of its HTTP/2 stream.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, StatusCode};
use kvstore_core::time::Instant;

use super::pipe::{CallSignal, CountedBuffer};
use super::wire::{self, Outgoing, PREFIX_BYTES};
use crate::api::{Method, Status};
use crate::call::CallHead;
use crate::server::metrics::CallTimer;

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
    pub(super) signal: Arc<CallSignal>,
    waker: Waker,
    /// The request direction, until it has ended or nothing more is expected from it.
    body: Option<RecvStream>,
    /// The bytes of the requests that have not been delivered.
    pub(super) inbox: BytesMut,
    responder: SendResponse<CountedBuffer>,
    /// The response direction, once the response's head has been sent.
    sender: Option<SendStream<CountedBuffer>>,
    /// Whether the service has been given everything that the caller will send.
    pub(super) is_delivered: bool,
    /// The time by which the request that is arriving must be complete.
    pub(super) request_deadline: Option<Instant>,
    /// The call's share of the connection's upload limit, in bytes.
    pub(super) upload_bytes: usize,
    /// The size of a unary call's request, once the service works on it.
    pub(super) in_flight_bytes: Option<usize>,
    pub(super) is_paused: bool,
    /// Whether the service waits for `Input::Writable`.
    pub(super) awaits_capacity: bool,
    /// Whether the call is in the connection's `stalled` queue.
    pub(super) is_stalled: bool,
}

impl Call {
    pub(super) fn new(
        head: CallHead,
        timer: CallTimer,
        signal: Arc<CallSignal>,
        body: RecvStream,
        responder: SendResponse<CountedBuffer>,
    ) -> Self {
        Self {
            method: head.method,
            timer,
            head: Some(head),
            waker: Waker::from(Arc::clone(&signal)),
            signal,
            body: Some(body),
            inbox: BytesMut::new(),
            responder,
            sender: None,
            is_delivered: false,
            request_deadline: None,
            upload_bytes: 0,
            in_flight_bytes: None,
            is_paused: false,
            awaits_capacity: false,
            is_stalled: false,
        }
    }

    /// Moves the data that has arrived to the inbox. Returns `false` if the stream has been reset.
    /// The call is woken when either happens again.
    pub(super) fn poll(&mut self) -> bool {
        let context = &mut Context::from_waker(&self.waker);
        // Once the head is sent, `SendResponse::poll_reset` returns an error that looks like a
        // reset.
        let reset = match &mut self.sender {
            Some(sender) => sender.poll_reset(context),
            None => self.responder.poll_reset(context),
        };
        if reset.is_ready() {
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

    /// Takes the message of `length` bytes from the inbox, and returns it without its prefix.
    pub(super) fn take_message(&mut self, length: usize) -> Bytes {
        self.request_deadline = None;
        if !self.method.is_streaming() {
            self.body = None;
            self.is_delivered = true;
            return std::mem::take(&mut self.inbox).freeze().slice(PREFIX_BYTES..length);
        }
        // A watch keeps its key for a long time, and a slice would keep the whole inbox allocated.
        let message = Bytes::copy_from_slice(&self.inbox[PREFIX_BYTES..length]);
        self.inbox.advance(length);
        if self.inbox.is_empty() {
            self.inbox = BytesMut::new();
        }
        message
    }

    /// Queues an encoded response. Sending fails only on a stream that was reset, which `poll`
    /// reports.
    pub(super) fn send(&mut self, message: Outgoing) {
        if self.sender.is_none() {
            let head = wire::response_head(StatusCode::OK, HeaderMap::new());
            self.sender = self.responder.send_response(head, false).ok();
        }
        if let Some(sender) = &mut self.sender {
            _ = sender.send_data(CountedBuffer::new(message, &self.signal), false);
        }
    }

    /// Queues the trailers.
    pub(super) fn finish(&mut self, error: Option<&Status>) {
        let trailers = wire::trailers(error);
        match &mut self.sender {
            Some(sender) => _ = sender.send_trailers(trailers),
            None => {
                _ = self
                    .responder
                    .send_response(wire::response_head(StatusCode::OK, trailers), true)
            }
        }
    }
}
