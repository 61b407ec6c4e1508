//! The response direction of one HTTP/2 stream.

use std::sync::Arc;
use std::task::Context;

use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};
use kvstore_core::time::Instant;
use kvstore_http::Response as HttpResponse;

use super::pipe::{CallSignal, CountedBuffer, Outgoing};
use super::wire::{self, GRPC_CONTENT_TYPE};
use crate::api::Status;

/// Writes the response of a call or a page. Sending fails only on a stream that was reset, which
/// [`is_reset`](Self::is_reset) reports.
pub(super) struct Reply {
    pub(super) signal: Arc<CallSignal>,
    /// The last time at which the stream had nothing to send, or its caller read some of the
    /// response.
    pub(super) progress_at: Instant,
    /// Whether the request was `HEAD`, so that [`respond`](Self::respond) sends no body.
    pub(super) omits_body: bool,
    responder: SendResponse<CountedBuffer>,
    /// `None` until the response's head has been sent.
    pub(super) sender: Option<SendStream<CountedBuffer>>,
}

impl Reply {
    pub(super) fn new(
        now: Instant,
        signal: Arc<CallSignal>,
        responder: SendResponse<CountedBuffer>,
    ) -> Self {
        Self { signal, progress_at: now, omits_body: false, responder, sender: None }
    }

    /// Returns whether the stream has been reset. If not, `context` is woken when it is.
    pub(super) fn is_reset(&mut self, context: &mut Context) -> bool {
        // Once the head is sent, `SendResponse::poll_reset` returns an error that looks like a
        // reset.
        match &mut self.sender {
            Some(sender) => sender.poll_reset(context).is_ready(),
            None => self.responder.poll_reset(context).is_ready(),
        }
    }

    /// Queues the response's head, unless it has been queued.
    pub(super) fn begin(&mut self, status: u16, content_type: &'static str) {
        if self.sender.is_none() {
            let head = head(status, content_type, HeaderMap::new());
            self.sender = self.responder.send_response(head, false).ok();
        }
    }

    /// Queues a part of the body, which must have begun.
    pub(super) fn send(&mut self, part: Outgoing, is_last: bool) {
        if let Some(sender) = &mut self.sender {
            _ = sender.send_data(CountedBuffer::new(part, &self.signal), is_last);
        }
    }

    /// Queues a whole response that is not gRPC.
    pub(super) fn respond(&mut self, response: &HttpResponse) {
        self.begin(response.status, response.content_type);
        let body = if self.omits_body { Vec::new() } else { response.body.to_vec() };
        self.send(body.into(), true);
    }

    /// Ends a gRPC response with its trailers.
    pub(super) fn send_trailers(&mut self, error: Option<&Status>) {
        let trailers = wire::trailers(error);
        match &mut self.sender {
            Some(sender) => _ = sender.send_trailers(trailers),
            None => _ = self.responder.send_response(head(200, GRPC_CONTENT_TYPE, trailers), true),
        }
    }

    /// Discards everything that is queued, and resets the stream.
    pub(super) fn reset(&mut self, reason: Reason) {
        self.responder.send_reset(reason);
    }
}

fn head(status: u16, content_type: &'static str, mut headers: HeaderMap) -> http::Response<()> {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    let mut response = http::Response::new(());
    *response.status_mut() = StatusCode::from_u16(status).expect("a status has three digits");
    *response.headers_mut() = headers;
    response
}
