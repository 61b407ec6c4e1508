//! JSON over HTTP/1.1, and the pages. A connection handles one request at a time. HTTP/2
//! shares the routes and the bodies.

pub(super) mod response;
mod splitter;

use std::rc::Rc;
use std::task::Waker;

use bytes::BytesMut;
use kvstore_core::time::Instant;
use kvstore_http::{Body, Head, Responder, Response as HttpResponse};

pub(super) use self::splitter::{Splitter, only_request};
use super::json_slots::JsonSlot;
use super::limits::{
    CALL_OVERHEAD_BYTES, CALL_UNSENT_BYTES, MAX_HEAD_BYTES, PROGRESS_BYTES, RequestLimit,
};
use super::metrics::{CANCELLED, CallTimer};
use super::pages::Page;
use super::pieces::{Pieces, to_json};
use super::protocol::{CallSource, CallState, Event, Protocol, Shared};
use super::routes;
use crate::api::{Code, Method, Status};
use crate::call::{CallHead, Encoding, Input, Payload, STALL_TIMEOUT};

/// The headers that can carry a token. If a request has several, the first one counts.
const TOKEN_HEADERS: [&str; 2] = ["authorization", "grpc-metadata-token"];

/// What a request asks for.
pub(super) enum Target {
    Call(Method),
    Page(Page),
    /// The request names something that does not exist or is not allowed. This error response is
    /// sent after the request's body has been read, so that the connection stays usable.
    Rejected(HttpResponse),
}

/// One request and its response.
struct Exchange {
    number: u64,
    target: Target,
    /// `None` unless the target is a call.
    timer: Option<CallTimer>,
    state: CallState,
    body: Body,
    /// The part of the body that has arrived and has not been decoded.
    content: BytesMut,
    splitter: Splitter,
    responder: Responder,
    /// The response to a unary call, which is kept here until the call is finished.
    reply: Option<HttpResponse>,
    /// Replaces `reply` for a large response, which is encoded in pieces as it is sent.
    pieces: Option<Box<Pieces>>,
}

/// The server side of one HTTP/1.1 connection.
pub(super) struct JsonProtocol {
    shared: Rc<Shared>,
    source: CallSource,
    input: BytesMut,
    /// A watch's events for one large revision, together with all earlier output. These are sent
    /// before `output`.
    revision: Option<Box<Pieces>>,
    output: Vec<u8>,
    /// The rest of the last response, which follows `output`. No exchange begins until it has been
    /// sent.
    rest: Option<(Responder, Box<Pieces>)>,
    /// The bytes that have been taken from `revision` and `rest`.
    large_sent_bytes: usize,
    exchange: Option<Exchange>,
    next_number: u64,
    /// The time by which the request that is arriving must make progress.
    deadline: Instant,
    /// Whether anything has changed since `next_event` last returned `None`.
    has_work: bool,
    is_closed: bool,
    rejection: Option<String>,
    /// See [`Protocol::take_input_for_node`].
    input_for_node: Option<BytesMut>,
}

impl JsonProtocol {
    pub(super) fn new(shared: Rc<Shared>, source: CallSource) -> Self {
        Self {
            shared,
            source,
            input: BytesMut::new(),
            output: Vec::new(),
            rest: None,
            revision: None,
            large_sent_bytes: 0,
            exchange: None,
            next_number: 0,
            deadline: Instant::MAX,
            has_work: false,
            is_closed: false,
            rejection: None,
            input_for_node: None,
        }
    }

    /// Starts the next exchange if its head has arrived. Returns the head of a call.
    fn begin(&mut self, now: Instant) -> Result<Option<CallHead>, HttpResponse> {
        if self.input.is_empty() {
            self.input = BytesMut::new(); // An idle connection keeps no buffer.
            return Ok(None);
        }
        let may_be_view =
            self.shared.node_connections.is_some() && self.input.starts_with(b"GET /");
        let whole_input = may_be_view.then(|| self.input.clone());
        let Some(head) = Head::take(&mut self.input)? else {
            return self.await_rest(now).map(|()| None).map_err(|_| HttpResponse::plain(408));
        };
        if whole_input.is_some() && self.may_pass_to_node(&head) {
            self.input_for_node = whole_input;
            self.is_closed = true;
            return Ok(None);
        }
        let target = route(&self.shared, &head).and_then(|target| {
            if matches!(target, Target::Page(Page::Metrics)) && self.source.is_plain_loopback {
                check_host(self.shared.metrics_hosts.as_deref(), &head)?;
            }
            Ok(target)
        });
        let target = target.unwrap_or_else(|error| {
            let method = routes::json_method(&head.path).and_then(Result::ok);
            self.shared.metrics.reject(method, error.code);
            self.rejection = Some(error.message.to_string());
            Target::Rejected(response::failure(&error))
        });
        let call = match target {
            Target::Call(method) => Some(call_head(method, &head, &self.source)),
            _ => None,
        };
        let limit = self.shared.request_limit.json_bytes() as u64;
        let is_too_large = matches!(head.body, Body::Length(length) if length > limit);
        if head.expects_continue && !is_too_large {
            self.output.extend_from_slice(kvstore_http::CONTINUE);
        }
        self.exchange = Some(Exchange {
            number: self.next_number,
            target,
            timer: call.as_ref().map(|call| self.shared.metrics.begin(call.method, call.deadline)),
            state: CallState::default(),
            body: head.body,
            content: BytesMut::new(),
            splitter: Splitter::default(),
            responder: head.responder,
            reply: None,
            pieces: None,
        });
        self.next_number += 1;
        Ok(call)
    }

    /// Returns whether `head` requests the live view, and the connection can be passed to the node
    /// now. The node checks the `Origin` and the login itself.
    fn may_pass_to_node(&self, head: &Head) -> bool {
        let Some(node) = &self.shared.node_connections else { return false };
        self.shared.is_for_view(head)
            && self.output.is_empty()
            && check_host(self.shared.hosts.as_deref(), head).is_ok()
            && node.check(self.source.caller.client).is_ok()
    }

    /// Returns the next event of the current exchange. The exchange may also end without one.
    fn advance(&mut self, now: Instant) -> Result<Option<Event>, Status> {
        let Some(exchange) = &mut self.exchange else { return Ok(None) };
        if exchange.state.is_delivered || exchange.state.is_paused {
            self.deadline = Instant::MAX;
            return Ok(None);
        }
        if exchange.state.slot.is_none()
            && let Target::Call(method) = exchange.target
        {
            // The call needs no waker: it is the connection's only call, so every turn of the
            // connection advances it.
            let slot = self.shared.take_json_slot(method, self.source.connection, Waker::noop());
            exchange.state.slot = Some(slot);
            self.deadline = Instant::MAX;
        }
        if exchange.state.slot.as_ref().is_some_and(JsonSlot::is_waiting) {
            return Ok(None);
        }
        if let Target::Call(method) = exchange.target
            && method.is_streaming()
        {
            let number = exchange.number;
            let input = exchange.next_stream_input(method, &mut self.input)?;
            if input.is_some() || exchange.content.is_empty() {
                self.deadline = Instant::MAX;
            } else {
                self.await_rest(now)?;
            }
            return Ok(input.map(|input| Event::Call(number, input)));
        }
        let limit = match exchange.target {
            Target::Call(method) => max_body_bytes(method, self.shared.request_limit),
            _ => MAX_HEAD_BYTES,
        };
        let steps = exchange.content.len() / PROGRESS_BYTES;
        if !exchange.read_whole_body(&mut self.input, limit)? {
            if exchange.content.len() / PROGRESS_BYTES > steps {
                self.deadline = Instant::MAX;
            }
            return self.await_rest(now).map(|()| None);
        }
        exchange.state.is_delivered = true;
        self.deadline = Instant::MAX;
        match exchange.target {
            Target::Call(method) => {
                let mut content = std::mem::take(&mut exchange.content);
                exchange.state.in_flight_bytes = content.len();
                let request = only_request(&mut content, method)?;
                Ok(Some(Event::Call(exchange.number, Input::Request(request))))
            }
            Target::Page(page) => Ok(Some(Event::Page(page))),
            Target::Rejected(_) => {
                self.end(None);
                Ok(None)
            }
        }
    }

    /// Starts the timeout for an incomplete request. Fails if the request is overdue.
    fn await_rest(&mut self, now: Instant) -> Result<(), Status> {
        self.deadline = self.deadline.min(now + STALL_TIMEOUT);
        if now < self.deadline { Ok(()) } else { Err(routes::incomplete()) }
    }

    /// Ends the current exchange, and writes what remains of its response.
    fn end(&mut self, error: Option<&Status>) {
        let Some(Exchange { target, timer, body, mut responder, reply, pieces, .. }) =
            self.exchange.take()
        else {
            return;
        };
        responder.closes |= body != Body::Complete || self.shared.is_stopping.get();
        if let Some(timer) = timer {
            self.shared.metrics.end(timer, error.map(|error| error.code));
            self.shared.limits.record_error(error);
        }
        let is_stream = |method: Method| {
            error.map_or(method.is_streaming(), |error| {
                response::ends_as_stream(method, responder.is_streaming, error)
            })
        };
        self.is_closed = responder.closes;
        let out = &mut self.output;
        match (target, error, reply) {
            (Target::Call(method), ..) if is_stream(method) => {
                response::end_stream(responder, error, out)
            }
            (Target::Rejected(reply), ..) | (_, None, Some(reply)) => {
                responder.respond(&reply, &[], out)
            }
            (_, Some(error), _) => responder.respond(&response::failure(error), &[], out),
            (_, None, None) => {
                response::begin_stream(&mut responder, 200, out);
                self.rest =
                    Some((responder, pieces.expect("a unary call that succeeds has a response")));
            }
        }
        self.deadline = Instant::MAX;
        self.has_work = !self.input.is_empty();
    }

    /// Returns the state of a call, unless it has ended.
    fn call(&mut self, number: u64) -> Option<&mut CallState> {
        let exchange = self.exchange.as_mut()?;
        exchange.method_of(number).map(|_| &mut exchange.state)
    }

    fn is_below_unsent_limit(&self) -> bool {
        !self.has_pieces() && self.output.len() < CALL_UNSENT_BYTES
    }

    fn has_pieces(&self) -> bool {
        self.revision.is_some() || self.rest.is_some()
    }
}

impl Exchange {
    /// Returns the method if the exchange is the call with this number.
    fn method_of(&self, number: u64) -> Option<Method> {
        match self.target {
            Target::Call(method) if self.number == number => Some(method),
            _ => None,
        }
    }

    fn read_body(&mut self, input: &mut BytesMut) -> Result<(), Status> {
        let result = self.body.decode(input, &mut self.content);
        if input.is_empty() {
            *input = BytesMut::new();
        }
        result.map_err(|_| Status::new(Code::INVALID_ARGUMENT, "malformed chunked encoding"))
    }

    /// Reads a body of up to `limit` bytes, and returns whether it is complete.
    fn read_whole_body(&mut self, input: &mut BytesMut, limit: usize) -> Result<bool, Status> {
        self.read_body(input)?;
        let announced =
            if let Body::Length(left) | Body::Chunk(left) = self.body { left } else { 0 };
        let length = announced.saturating_add(self.content.len() as u64);
        if length > limit as u64 {
            return Err(routes::too_large(length, limit));
        }
        Ok(self.body == Body::Complete)
    }

    fn next_stream_input(
        &mut self,
        method: Method,
        input: &mut BytesMut,
    ) -> Result<Option<Input>, Status> {
        // Read more of the body only when no complete request is left, which limits the size of
        // `content`.
        let mut request = self.splitter.next_request(&mut self.content, method)?;
        if request.is_none() {
            self.read_body(input)?;
            request = self.splitter.next_request(&mut self.content, method)?;
        }
        if request.is_some() || self.body != Body::Complete {
            return Ok(request.map(Input::Request));
        }
        self.state.is_delivered = true;
        if self.content.is_empty() { Ok(Some(Input::RequestsEnded)) } else { Err(truncated()) }
    }
}

fn check_host(allowed: Option<&[String]>, head: &Head) -> Result<(), Status> {
    if allowed.is_some_and(|names| head.check_host(names).is_err()) {
        let host = routes::shorten(head.header("host").unwrap_or_default());
        let message = format!(
            "kvstore: the host {host:?} is not allowed; use an advertised URL, or allow that \
                 host on the server"
        );
        return Err(Status::new(Code::PERMISSION_DENIED, message));
    }
    Ok(())
}

/// Returns what a request that is not gRPC asks for, or the error with which it is rejected.
pub(super) fn route(shared: &Shared, head: &Head) -> Result<Target, Status> {
    let is_for_view = shared.is_for_view(head);
    if head.header("origin").is_some() && !is_for_view {
        return Err(routes::from_browser());
    }
    check_host(shared.hosts.as_deref(), head)?;
    let page = Page::at(head);
    let rejected = |status| Ok(Target::Rejected(HttpResponse::plain(status)));
    let method = routes::json_method(&head.path);
    match (head.method.as_str(), page, method) {
        ("GET" | "HEAD", Some(page), _) => Ok(Target::Page(page)),
        ("POST", _, Some(Ok(method))) if method.is_streaming() && shared.is_stopping.get() => {
            Err(Status::STOPPED)
        }
        ("POST", _, Some(method)) => method.map(Target::Call),
        _ if is_for_view => rejected(503),
        (_, None, None) => rejected(404),
        _ => rejected(405),
    }
}

/// Returns what the headers of a JSON call say.
pub(super) fn call_head(method: Method, head: &Head, source: &CallSource) -> CallHead {
    let token = head.headers.iter().find(|(name, _)| TOKEN_HEADERS.contains(&name.as_str()));
    CallHead {
        method,
        encoding: Encoding::Json,
        common_name: source.common_name.clone(),
        address: None,
        token: token.map(|(_, value)| routes::token(value.as_bytes())),
        caller: source.caller,
        deadline: None,
        requires_leader: head.header("grpc-metadata-hasleader") == Some("true"),
    }
}

/// Returns the largest body of a unary call, in bytes. The Auth service has a small limit, because
/// a caller without credentials must not be able to fill the memory budget.
pub(super) fn max_body_bytes(method: Method, limit: RequestLimit) -> usize {
    if method.is_auth() { MAX_HEAD_BYTES } else { limit.json_bytes() }
}

/// Returns the error for a body that ends in the middle of an object.
pub(super) fn truncated() -> Status {
    Status::new(Code::INVALID_ARGUMENT, "unexpected EOF")
}

impl Protocol for JsonProtocol {
    fn wants_input(&self) -> bool {
        self.input.len() < MAX_HEAD_BYTES
    }

    fn receive(&mut self, _: Instant, bytes: BytesMut) {
        self.input.unsplit(bytes);
        self.has_work = true;
    }

    fn next_event(&mut self, now: Instant) -> Option<Event> {
        while !self.is_closed && self.is_below_unsent_limit() {
            if self.exchange.is_none() {
                match self.begin(now) {
                    Ok(Some(head)) => {
                        return Some(Event::Call(self.next_number - 1, Input::Opened(head)));
                    }
                    Ok(None) => {}
                    Err(rejection @ HttpResponse { status, .. }) => {
                        Responder::LAST.respond(&rejection, &[], &mut self.output);
                        let reason = kvstore_http::reason(status);
                        self.rejection = Some(format!("invalid HTTP/1.1: {status} {reason}"));
                        self.is_closed = true;
                    }
                }
            }
            let Some(number) = self.exchange.as_ref().map(|exchange| exchange.number) else {
                break;
            };
            match self.advance(now) {
                Ok(Some(event)) => return Some(event),
                Ok(None) => {
                    let Some(exchange) = &mut self.exchange else { continue };
                    if std::mem::take(&mut exchange.state.awaits_capacity) {
                        return Some(Event::Call(number, Input::Writable));
                    }
                    break;
                }
                Err(error) => {
                    let is_call = self.method(number).is_some();
                    self.end(Some(&error));
                    if is_call {
                        return Some(Event::Call(number, Input::Cancelled));
                    }
                }
            }
        }
        self.has_work = false;
        None
    }

    fn has_work(&self) -> bool {
        self.has_work
    }

    fn take_output(&mut self, _: Instant) -> Vec<u8> {
        self.has_work |= !self.is_below_unsent_limit();
        if let Some(piece) = self.revision.as_mut().and_then(Iterator::next) {
            self.large_sent_bytes += piece.len();
            return piece;
        }
        self.revision = None;
        if let Some((responder, pieces)) = &mut self.rest {
            if let Some(piece) = pieces.next() {
                self.large_sent_bytes += piece.len();
                responder.part(&piece, &mut self.output);
            } else {
                response::end_stream(*responder, None, &mut self.output);
                self.rest = None;
            }
        }
        std::mem::take(&mut self.output)
    }

    fn method(&self, call: u64) -> Option<Method> {
        self.exchange.as_ref()?.method_of(call)
    }

    fn send(&mut self, call: u64, payload: Payload) {
        let Some(exchange) = &mut self.exchange else { return };
        let Some(method) = exchange.method_of(call) else { return };
        match payload {
            Payload::Response(mut response, permit) if !method.is_streaming() => {
                match Pieces::take(&mut response, Encoding::Json, permit) {
                    Some(pieces) => exchange.pieces = Some(Box::new(pieces)),
                    None => exchange.reply = Some(HttpResponse::json(200, to_json(&response))),
                }
            }
            Payload::Revision(responses) => {
                let pieces = self.revision.get_or_insert_default();
                pieces.tail.append(&mut self.output);
                response::stream_revision(&mut exchange.responder, responses, pieces);
            }
            payload => response::stream(&mut exchange.responder, payload, &mut self.output),
        }
    }

    fn finish(&mut self, call: u64, result: Result<(), Status>) {
        if self.call(call).is_some() {
            self.end(result.err().as_ref());
        }
    }

    fn has_capacity(&mut self, call: u64) -> bool {
        let has_capacity = self.is_below_unsent_limit();
        let Some(state) = self.call(call) else { return false };
        state.awaits_capacity |= !has_capacity;
        has_capacity
    }

    fn pause_requests(&mut self, call: u64, is_paused: bool) {
        if let Some(state) = self.call(call).filter(|state| state.is_paused != is_paused) {
            state.is_paused = is_paused;
            self.has_work = true;
        }
    }

    fn exempt(&mut self, call: u64) {
        if let Some(state) = self.call(call) {
            state.slot = Some(JsonSlot::default());
        }
    }

    fn take_input_for_node(&mut self) -> Option<BytesMut> {
        self.input_for_node.take()
    }

    fn send_page(&mut self, reply: HttpResponse) {
        self.exchange.as_mut().expect("a page was requested").reply = Some(reply);
        self.end(None);
    }

    fn deadline(&self) -> Instant {
        // While the output is full, no request is read, so no request can time out.
        if self.is_closed || !self.is_below_unsent_limit() { Instant::MAX } else { self.deadline }
    }

    fn on_deadline(&mut self, now: Instant) {
        self.has_work |= now >= self.deadline;
    }

    fn shut_down(&mut self, _: Instant) {
        self.is_closed |= self.exchange.is_none() && self.input.is_empty();
    }

    fn take_rejection(&mut self) -> Option<String> {
        self.rejection.take()
    }

    fn is_closed(&self) -> bool {
        self.is_closed && !self.has_pieces()
    }

    fn is_idle(&self) -> bool {
        self.exchange.is_none() && !self.has_pieces()
    }

    fn held_bytes(&self) -> usize {
        let held = |exchange: &Exchange| {
            CALL_OVERHEAD_BYTES + exchange.content.len() + exchange.state.in_flight_bytes
        };
        let pieces = self.rest.iter().map(|(_, pieces)| pieces).chain(&self.revision);
        let rest: usize = pieces.map(|pieces| pieces.held_bytes()).sum();
        self.input.len() + self.output.len() + rest + self.exchange.as_ref().map_or(0, held)
    }

    fn is_full(&self, _: u64) -> bool {
        !self.is_below_unsent_limit()
    }

    fn large_progress(&self) -> Option<usize> {
        self.has_pieces().then_some(self.large_sent_bytes)
    }

    fn abort(self: Box<Self>) -> Vec<u64> {
        let Some(Exchange { number, timer: Some(timer), .. }) = self.exchange else {
            return Vec::new();
        };
        self.shared.metrics.end(timer, Some(CANCELLED));
        vec![number]
    }
}
