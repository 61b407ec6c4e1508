//! HTTP/2, which carries gRPC, and also JSON and the pages for callers such as curl and proxies.
//!
//! The `h2` crate implements HTTP/2. It is written for an async runtime, but its futures are plain
//! state machines, so this module polls them directly, on two buffers in memory.

mod authority;
mod bandwidth;
mod call;
mod calls;
mod pipe;
mod reply;
mod violations;
mod wire;

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use h2::server::{Builder, Connection, Handshake};
use h2::{Ping, PingPong, Reason, RecvStream};
use http::request::Parts;
use kvstore_core::time::{Duration, Instant};

use self::authority::{AuthorityFilter, connection_window_increment};
use self::bandwidth::{BANDWIDTH_PING, DelayedPing};
use self::calls::Calls;
use self::pipe::{Buffers, CountedBuffer, Pipe};
use self::reply::Reply;
use super::json::{self, Target};
use super::json_slots::JsonSlot;
use super::limits::MAX_HEAD_BYTES;
use super::protocol::{CallSource, Event, Protocol, Shared, Victims};
use super::routes;
use crate::api::{Method, Status};
use crate::call::Payload;

/// The bytes that a caller may send on one stream before the gateway asks for more.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// The bytes that a caller may send on the whole connection before the gateway asks for more. It is
/// the largest window that HTTP/2 allows. Streams that wait could use up a smaller one, and so
/// block the streams that they wait for.
const CONNECTION_WINDOW_BYTES: u32 = u32::MAX >> 1;
/// The bytes of responses that HTTP/2 allows on a connection before the caller asks for more.
const INITIAL_WINDOW_BYTES: usize = 65_535;
/// The time that an idle caller gets to acknowledge a GOAWAY frame. Calls that it sent earlier are
/// still served.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

enum State {
    Handshake(Box<Handshake<Pipe, CountedBuffer>>),
    Open(Box<Connection<Pipe, CountedBuffer>>),
    Closed,
}

/// The server side of one HTTP/2 connection.
pub(super) struct GrpcProtocol {
    shared: Rc<Shared>,
    source: CallSource,
    buffers: Rc<RefCell<Buffers>>,
    /// `None` after an error, when all further input is discarded.
    filter: Option<AuthorityFilter>,
    ping: DelayedPing,
    /// Sends the gateway's own pings. It is created for the first one.
    pinger: Option<PingPong>,
    /// The total bytes of responses that the caller's flow-control window for the connection has
    /// allowed so far. It is tracked here because `h2` does not report whether a stream waits for
    /// this window or for its own.
    allowed_bytes: usize,
    calls: Calls,
    state: State,
    /// During a shutdown, the next time at which to close the connection if it is idle.
    close_at: Instant,
    rejection: Option<String>,
}

impl GrpcProtocol {
    pub(super) fn new(shared: Rc<Shared>, source: CallSource) -> Self {
        let buffers = Rc::default();
        let mut builder = Builder::new();
        // Set no limit on streams by default. At that limit, a client would silently make its calls
        // wait, so the gateway protects its memory by failing excess calls instead.
        if let Some(max) = shared.max_streams {
            builder.max_concurrent_streams(max);
        }
        // `h2` closes a connection after 1,024 streams on which the caller broke the protocol. That
        // limit must stay, because `h2` queues their resets where the memory budget cannot count
        // them. Calls that either side cancels or rejects do not count towards it.
        let handshake = builder
            .max_header_list_size(MAX_HEAD_BYTES as u32)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            // Lift the limit on streams that are reset before they are accepted. The default of 20
            // closes the connection of a client that cancels many calls at once. Their number stays
            // limited, because all calls are accepted after each read.
            .max_pending_accept_reset_streams(usize::MAX)
            .handshake(Pipe(Rc::clone(&buffers)));
        Self {
            calls: Calls::new(Rc::clone(&shared), source.connection),
            shared,
            source,
            buffers,
            filter: Some(AuthorityFilter::new()),
            ping: DelayedPing::default(),
            pinger: None,
            allowed_bytes: INITIAL_WINDOW_BYTES,
            state: State::Handshake(Box::new(handshake)),
            close_at: Instant::MAX,
            rejection: None,
        }
    }

    /// Lets `h2` read and write as much as it can, and accepts the new calls.
    fn drive(&mut self, now: Instant) {
        if let Some(violation) = violations::observe(|| self.poll(now)) {
            self.rejection = Some(format!("invalid HTTP/2: {}", routes::shorten(&violation)));
        }
    }

    fn poll(&mut self, now: Instant) {
        let context = &mut Context::from_waker(Waker::noop());
        loop {
            match &mut self.state {
                State::Handshake(handshake) => match Pin::new(&mut **handshake).poll(context) {
                    Poll::Ready(Ok(connection)) => self.state = State::Open(Box::new(connection)),
                    Poll::Ready(Err(error)) => self.on_error(&error),
                    Poll::Pending => return,
                },
                State::Open(connection) => match connection.poll_accept(context) {
                    Poll::Ready(Some(Ok((request, responder)))) => {
                        let reply = self.calls.new_reply(now, responder);
                        self.accept(now, request, reply);
                    }
                    Poll::Ready(Some(Err(error))) => self.on_error(&error),
                    Poll::Ready(None) => self.state = State::Closed,
                    Poll::Pending => return,
                },
                State::Closed => return,
            }
        }
    }

    fn on_error(&mut self, error: &h2::Error) {
        if error.is_library() {
            self.rejection.get_or_insert_with(|| format!("invalid HTTP/2: {error}"));
        }
        self.state = State::Closed;
    }

    fn accept(&mut self, now: Instant, request: http::Request<RecvStream>, mut reply: Reply) {
        let (request, body) = request.into_parts();
        if !wire::is_grpc(&request) {
            return self.accept_plain(&request, body, reply);
        }
        let head = wire::read_head(now, &request, &self.source);
        let error = match head.and_then(|head| self.calls.check_limit(head.method).map(|()| head)) {
            Ok(head) if head.method.is_streaming() && self.shared.is_stopping.get() => {
                Status::STOPPED
            }
            Ok(head) => return self.calls.add(head, body, reply),
            Err(error) => error,
        };
        reply.send_trailers(Some(&error));
        self.calls.retire(reply);
        self.on_rejected(routes::grpc_method(request.uri.path()).ok(), error);
    }

    /// Accepts a JSON call or a request for a page. The host name in `:authority` needs no check,
    /// because browsers use HTTP/2 only with TLS, and then verify the name themselves.
    fn accept_plain(&mut self, request: &Parts, body: RecvStream, mut reply: Reply) {
        let head = wire::plain_head(request);
        // The node serves the live view only over HTTP/1.1, on a connection that is passed to it.
        // After this reset, a browser repeats the request over HTTP/1.1.
        if self.shared.is_for_view(&head) {
            reply.reset(Reason::HTTP_1_1_REQUIRED);
            return self.calls.retire(reply);
        }
        reply.omits_body = head.method == "HEAD";
        let target = json::route(&self.shared, &head).and_then(|target| match target {
            Target::Call(method) => self.calls.check_limit(method).map(|()| target),
            _ => Ok(target),
        });
        match target {
            Ok(Target::Call(method)) => {
                let head = json::call_head(method, &head, &self.source);
                return self.calls.add(head, body, reply);
            }
            Ok(Target::Page(page)) => return self.calls.add_page(page, reply),
            Ok(Target::Rejected(response)) => reply.respond(&response),
            Err(error) => {
                reply.respond(&json::response::failure(&error));
                self.on_rejected(routes::json_method(&head.path).and_then(Result::ok), error);
            }
        }
        self.calls.retire(reply);
    }

    fn on_rejected(&mut self, method: Option<Method>, error: Status) {
        self.shared.metrics.reject(method, error.code);
        self.rejection = Some(error.message.into_owned());
    }

    /// Sends a final GOAWAY frame, and then closes.
    fn close(&mut self, reason: Reason) {
        match &mut self.state {
            State::Open(connection) => connection.abrupt_shutdown(reason),
            _ => self.state = State::Closed,
        }
    }
}

impl Protocol for GrpcProtocol {
    fn wants_input(&self) -> bool {
        self.buffers.borrow().input.is_empty()
    }

    fn receive(&mut self, now: Instant, bytes: BytesMut) {
        let Some(filter) = &mut self.filter else { return };
        let result = filter.apply(bytes, &mut self.buffers.borrow_mut().input, |frame| {
            self.allowed_bytes =
                self.allowed_bytes.saturating_add(connection_window_increment(frame));
            self.ping.hold(now, frame)
        });
        self.drive(now);
        if let Err((reason, description)) = result {
            self.filter = None;
            self.rejection = Some(format!("invalid HTTP/2: {description}"));
            self.close(reason);
        }
        // The connection may have been accepted before the shutdown, but have sent its preface
        // after it.
        if self.shared.is_stopping.get() && self.close_at == Instant::MAX {
            self.shut_down(now);
        }
    }

    fn next_event(&mut self, now: Instant) -> Option<Event> {
        let input = self.calls.next_input(now).map(|(number, input)| Event::Call(number, input));
        input.or_else(|| self.calls.next_page().map(Event::Page))
    }

    fn has_work(&self) -> bool {
        self.calls.has_work()
    }

    fn take_output(&mut self, now: Instant) -> Vec<u8> {
        if self.filter.as_ref().is_some_and(AuthorityFilter::is_between_frames)
            && self.ping.release()
        {
            self.buffers.borrow_mut().input.extend_from_slice(BANDWIDTH_PING);
        }
        self.buffers.borrow_mut().expect_output(self.calls.signal.unsent());
        self.drive(now);
        let mut buffers = self.buffers.borrow_mut();
        self.ping.count_output(buffers.output.len());
        let is_window_used = self.calls.signal.sent_bytes() >= self.allowed_bytes;
        self.calls.on_output(now, is_window_used || buffers.is_output_full());
        if !buffers.is_output_full() {
            self.calls.unsent_trailers = 0;
        }
        std::mem::take(&mut buffers.output)
    }

    fn method(&self, call: u64) -> Option<Method> {
        self.calls.get(call).map(|call| call.method)
    }

    fn send(&mut self, call: u64, payload: Payload) {
        if let Some(call) = self.calls.get_mut(call) {
            call.send(payload);
        }
    }

    fn finish(&mut self, call: u64, result: Result<(), Status>) {
        self.calls.finish(call, result.err().as_ref());
    }

    fn has_capacity(&mut self, call: u64) -> bool {
        self.calls.has_capacity(call)
    }

    fn pause_requests(&mut self, call: u64, is_paused: bool) {
        self.calls.pause_requests(call, is_paused);
    }

    fn exempt(&mut self, call: u64) {
        if let Some(call) = self.calls.get_mut(call) {
            call.state.slot = Some(JsonSlot::default());
        }
    }

    fn send_page(&mut self, reply: kvstore_http::Response) {
        self.calls.send_page(&reply);
    }

    fn deadline(&self) -> Instant {
        self.calls.deadline.min(self.ping.deadline()).min(self.close_at)
    }

    fn on_deadline(&mut self, now: Instant) {
        if self.calls.on_deadline(now) {
            self.rejection = Some(routes::unread_response());
        }
        self.ping.on_deadline(now);
        if now >= self.close_at {
            self.close_at = now + GOAWAY_TIMEOUT;
            if self.calls.is_idle() {
                self.close(Reason::NO_ERROR);
            }
        }
    }

    fn ping(&mut self) -> bool {
        if let (None, State::Open(connection)) = (&self.pinger, &mut self.state) {
            self.pinger = connection.ping_pong();
        }
        if let Some(pinger) = &mut self.pinger {
            // `h2` allows one ping at a time, so take the last acknowledgement first. Sending fails
            // if there is none, and the earlier ping then serves instead.
            _ = pinger.poll_pong(&mut Context::from_waker(Waker::noop()));
            _ = pinger.send_ping(Ping::opaque());
        }
        true
    }

    fn shut_down(&mut self, now: Instant) {
        self.close_at = now + GOAWAY_TIMEOUT;
        if let State::Open(connection) = &mut self.state {
            connection.graceful_shutdown();
        }
    }

    fn take_rejection(&mut self) -> Option<String> {
        self.rejection.take()
    }

    fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    fn is_idle(&self) -> bool {
        self.calls.is_idle()
    }

    fn held_bytes(&self) -> usize {
        let buffers = self.buffers.borrow();
        let filtered = self.filter.as_ref().map_or(0, AuthorityFilter::held_bytes);
        self.calls.held_bytes() + filtered + buffers.input.len() + buffers.output.len()
    }

    fn is_full(&self, call: u64) -> bool {
        self.calls.get(call).is_some_and(|call| !call.reply.signal.has_capacity())
    }

    fn end_calls(&mut self, now: Instant, bytes: usize, victims: Victims) -> usize {
        self.calls.end_calls(now, bytes, victims)
    }

    fn large_progress(&self) -> Option<usize> {
        let Calls { signal, blocked_since, .. } = &self.calls;
        (blocked_since.is_some() && signal.has_large()).then(|| signal.sent_bytes())
    }

    fn abort(self: Box<Self>) -> Vec<u64> {
        self.calls.abort()
    }
}
