//! gRPC over HTTP/2.
//!
//! The `h2` crate implements HTTP/2. It is written for an async runtime, but its futures are plain
//! state machines, so this module polls them directly, on two buffers in memory.

mod authority;
mod bandwidth;
mod call;
mod calls;
mod pipe;
mod violations;
mod wire;

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use h2::server::{Builder, Connection, Handshake, SendResponse};
use h2::{Reason, RecvStream};
use http::StatusCode;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::{Caller, Certified};

use self::authority::AuthorityFilter;
use self::bandwidth::{BANDWIDTH_PING, DelayedPing};
use self::calls::Calls;
use self::pipe::{Buffers, CountedBuffer, Pipe};
use super::limits::{MAX_HEAD_BYTES, MAX_RESETS_PER_SECOND, MAX_STREAMS};
use super::protocol::{Event, Protocol, Shared};
use super::routes;
use crate::api::{Method, Response, Status};
use crate::call::SharedResponse;

/// The bytes that a caller may send on one stream before the gateway asks for more.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// The same for a connection. If it were smaller, the streams that wait could use it up, and block
/// the streams that they wait for. `h2` also derives its allowance for small frames from it.
const CONNECTION_WINDOW_BYTES: u32 = MAX_STREAMS * STREAM_WINDOW_BYTES;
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
    caller: Caller,
    certified: Certified,
    buffers: Rc<RefCell<Buffers>>,
    /// `None` after an error, when all further input is discarded.
    filter: Option<AuthorityFilter>,
    ping: DelayedPing,
    calls: Calls,
    state: State,
    /// During a shutdown, the next time at which to close the connection if it is idle.
    close_at: Instant,
    rejection: Option<String>,
}

impl GrpcProtocol {
    pub(super) fn new(shared: Rc<Shared>, caller: Caller, certified: Certified) -> Self {
        let buffers = Rc::default();
        let handshake = Builder::new()
            .max_concurrent_streams(
                shared.max_streams.map_or(MAX_STREAMS, |max| max.min(MAX_STREAMS)),
            )
            .max_header_list_size(MAX_HEAD_BYTES as u32)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            // The default of 20 closes the connection of a client that cancels many calls at once.
            .max_pending_accept_reset_streams(MAX_STREAMS as usize)
            .handshake(Pipe(Rc::clone(&buffers)));
        let calls = Calls::new(Rc::clone(&shared));
        let state = State::Handshake(Box::new(handshake));
        Self {
            shared,
            caller,
            certified,
            buffers,
            filter: Some(AuthorityFilter::new()),
            ping: DelayedPing::default(),
            calls,
            state,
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
                        self.accept(now, request, responder)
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

    fn accept(
        &mut self,
        now: Instant,
        request: http::Request<RecvStream>,
        mut responder: SendResponse<CountedBuffer>,
    ) {
        let (request, body) = request.into_parts();
        let error = match wire::read_head(now, &request, self.caller, self.certified.clone()) {
            Ok(head) if head.method.is_streaming() && self.shared.is_stopping.get() => {
                Status::STOPPED
            }
            Ok(head) => return self.calls.add(head, body, responder),
            Err(error) => error,
        };
        let status = if wire::is_grpc(&request) {
            StatusCode::OK
        } else {
            StatusCode::UNSUPPORTED_MEDIA_TYPE
        };
        _ = responder
            .send_response(wire::response_head(status, wire::trailers(Some(&error))), true);
        self.calls.unsent_trailers += 1;
        self.shared.metrics.reject(routes::grpc_method(request.uri.path()).ok(), error.code);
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
        let result = filter
            .apply(bytes, &mut self.buffers.borrow_mut().input, |ping| self.ping.hold(now, ping));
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
        let input = self.calls.next_input(now);
        if input.is_none() && self.calls.is_flooded() {
            self.rejection =
                Some(format!("it cancelled more than {MAX_RESETS_PER_SECOND} calls in a second"));
            self.close(Reason::ENHANCE_YOUR_CALM);
        }
        input.map(|(number, input)| Event::Call(number, input))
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
        self.drive(now);
        let mut buffers = self.buffers.borrow_mut();
        self.ping.count_output(buffers.output.len());
        if !buffers.is_output_full() {
            self.calls.unsent_trailers = 0;
        }
        std::mem::take(&mut buffers.output)
    }

    fn method(&self, call: u64) -> Option<Method> {
        self.calls.method(call)
    }

    fn send(&mut self, call: u64, response: Response) {
        self.calls.send(call, wire::encode(response));
    }

    fn send_shared(&mut self, call: u64, responses: Vec<SharedResponse>) {
        self.calls.send(call, wire::encode_shared(responses));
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

    fn send_page(&mut self, _: kvstore_http::Response) {
        unreachable!("pages are requested only over HTTP/1.1");
    }

    fn deadline(&self) -> Instant {
        self.calls.deadline.min(self.ping.deadline()).min(self.close_at)
    }

    fn on_deadline(&mut self, now: Instant) {
        self.calls.on_deadline(now);
        self.ping.on_deadline(now);
        if now >= self.close_at {
            self.close_at = now + GOAWAY_TIMEOUT;
            if self.calls.is_idle() {
                self.close(Reason::NO_ERROR);
            }
        }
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
        self.calls.is_full(call)
    }

    fn large_progress(&self) -> Option<usize> {
        self.calls.signal.large_progress()
    }

    fn abort(self: Box<Self>) -> Vec<u64> {
        self.calls.abort()
    }
}
