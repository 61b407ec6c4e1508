//! Serves a node's ports while it loads its data directory, which can take minutes.
//!
//! `/livez` responds with 200, so that a liveness probe does not kill the node. Every other page
//! responds with 503. Clients and other nodes are rejected with [`RejectReason::Loading`], which
//! they treat like a refused connection: a client moves on to the next node, and a follower
//! presumes that the previous process at this address is dead.
//!
//! The node's thread is busy loading, so another thread serves the ports. It shares no state with
//! the event loop.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use kvstore_core::time::{Clock, Instant};
use kvstore_http::{MAX_HEAD_BYTES, Responder};
use kvstore_net::{ListenerKind, Port, Readiness, Socket, Stream, TcpSocket, UntrustedOwner};
use kvstore_process::{RateLimitedLog, warning};
use kvstore_protocol::hello::{PeerHello, Reject, RejectReason};
use kvstore_wire::frame::{self, FrameKind};
use kvstore_wire::{MAX_HELLO_BYTES, Reader};
use log::warn;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::context::NodeContext;
use crate::server::conn::Encryption;
use crate::server::conn::{HANDSHAKE_TIMEOUT, ListenerRole, PEER_REMEDY, reject_owner};
use crate::server::handle::NodeHandle;
use crate::server::http::{self, AfterResponse, HttpResponse, HttpRoute, RequestOrigin, yes_or_no};

/// Serves the node's ports on a thread while the data directory loads. Dropping this value makes
/// the thread close its listeners and connections.
#[derive(Debug)]
pub(crate) struct LoadingResponder {
    /// One end of a socket pair. One byte asks the thread to release its listeners, and another
    /// confirms that. Closing it ends the thread.
    control: UnixStream,
}

impl LoadingResponder {
    /// Starts serving `listeners`, with at most `max_connections` open at a time. The main
    /// listeners have `role`, and respond to surveys with the response that is stored in
    /// `context.handle`.
    ///
    /// # Errors
    /// Fails if the process cannot open another file or start another thread.
    pub(super) fn start(
        listeners: Vec<(ListenerKind, Port)>,
        encryption: Encryption,
        max_connections: usize,
        role: ListenerRole,
        context: &NodeContext,
    ) -> io::Result<Self> {
        let (control, other_end) = UnixStream::pair()?;
        let service = Service { encryption, role, handle: context.handle.clone() };
        let responder = ResponderThread {
            listeners,
            control: other_end,
            connections: VecDeque::new(),
            max_connections,
            service,
            log: RateLimitedLog::default(),
        };
        context.control.threads().spawn("loading", || {
            if let Err(error) = responder.run() {
                warn!("cannot respond to probes until the data directory is loaded: {error}");
            }
        })?;
        Ok(Self { control })
    }

    /// Waits until the thread has released its listeners. It still responds on the connections that
    /// it has accepted, and then ends.
    pub(super) fn release_listeners(&mut self) {
        // Ignore errors: they mean that the thread has already ended.
        _ = self.control.write_all(&[0]).and_then(|()| self.control.read_exact(&mut [0]));
    }
}

/// The state of the thread that serves the ports while the data directory loads.
///
/// Invariant: `connections` is ordered by deadline.
struct ResponderThread {
    listeners: Vec<(ListenerKind, Port)>,
    /// The other end of [`LoadingResponder::control`].
    control: UnixStream,
    connections: VecDeque<EarlyConnection>,
    max_connections: usize,
    service: Service,
    log: RateLimitedLog,
}

/// The settings that determine the responses.
struct Service {
    encryption: Encryption,
    role: ListenerRole,
    handle: Option<NodeHandle>,
}

impl Service {
    /// Returns the owner of a caller that this node will not serve even once it has loaded. It
    /// must not get a response to a survey either.
    fn rejected_owner(&self, socket: &TcpSocket) -> Option<UntrustedOwner> {
        let applies = self.role == ListenerRole::Peers && !self.encryption.rejects_plain();
        socket.untrusted_owner().filter(|_| applies)
    }
}

impl ResponderThread {
    fn run(mut self) -> io::Result<()> {
        let clock = Clock::start();
        while !self.listeners.is_empty() || !self.connections.is_empty() {
            if self.wait(clock.now())? {
                if self.control.read(&mut [0])? == 0 {
                    return Ok(());
                }
                self.listeners.clear();
                self.control.write_all(&[0])?;
            }
            let now = clock.now();
            self.accept(now);
            // Close connections that are finished, have failed or have timed out. Their errors are
            // not worth logging.
            self.connections.retain_mut(|connection| {
                connection.serve(&self.service).unwrap_or(false) && now < connection.deadline
            });
        }
        Ok(())
    }

    /// Blocks until a socket is ready or the oldest connection times out. Returns whether `control`
    /// is readable.
    fn wait(&self, now: Instant) -> io::Result<bool> {
        let listeners = self.listeners.iter().map(|(_, port)| port.as_fd());
        let readers = [self.control.as_fd()].into_iter().chain(listeners);
        let mut files: Vec<_> =
            readers.map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN)).collect();
        files.extend(self.connections.iter().map(|EarlyConnection { stream, .. }| {
            let output = if stream.has_output() { PollFlags::OUT } else { PollFlags::empty() };
            PollFd::new(stream.socket(), PollFlags::IN | output)
        }));
        let timeout = self.connections.front().map(|oldest| oldest.deadline.since(now));
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        match poll(&mut files, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => Ok(!files[0].revents().is_empty()),
            Err(error) => Err(error.into()),
        }
    }

    /// Accepts at most one connection per listener. At the limit, closes the oldest connection.
    fn accept(&mut self, now: Instant) {
        for (listener, port) in &self.listeners {
            let Ok(socket) = port.accept() else { continue };
            if let Some(owner) = self.service.rejected_owner(&socket)
                && owner != UntrustedOwner::Closed
            {
                let line = warning!("rejected a connection: {}", owner.rejection(PEER_REMEDY));
                self.log.warn_of_unauthenticated(now, line);
            }
            if self.connections.len() >= self.max_connections {
                self.connections.pop_front();
            }
            let stream = Stream::connected(socket);
            let deadline = now + HANDSHAKE_TIMEOUT;
            self.connections.push_back(EarlyConnection {
                stream,
                listener: *listener,

                deadline,
                responded: None,
            });
        }
    }
}

/// A connection that was accepted while the data directory loads. It gets one response and is then
/// closed.
struct EarlyConnection {
    stream: Stream<TcpSocket>,
    listener: ListenerKind,
    deadline: Instant,
    /// What to do after the response, or `None` if no response has been queued yet.
    responded: Option<AfterResponse>,
}

impl EarlyConnection {
    /// Reads from the socket once, then writes as much pending output as the socket accepts.
    /// Returns whether the connection stays open.
    fn serve(&mut self, service: &Service) -> io::Result<bool> {
        self.stream.on_event(Readiness { readable: true, writable: true, ..Readiness::default() });
        self.stream.read(&mut [0; MAX_HEAD_BYTES])?;
        if self.responded.is_some() {
            self.stream.input.clear();
        } else {
            if self.stream.tls().is_none()
                && self.stream.input.first() == Some(&kvstore_tls::FIRST_BYTE)
                && let Some(tls) = service.encryption.accept()
            {
                self.stream.secure(tls)?;
            }
            self.stream.respond_to_hello()?;
            self.responded = self.respond(service);
        }
        self.stream.flush()?;
        Ok(self.responded != Some(AfterResponse::Close) || self.stream.has_output())
    }

    /// Queues the response and returns what to do with the connection after sending it. Returns
    /// `None` if too little of the request has arrived.
    fn respond(&mut self, service: &Service) -> Option<AfterResponse> {
        let stream = &mut self.stream;
        let is_main = self.listener == ListenerKind::Main;
        let is_plain = stream.tls().is_none();
        let is_http =
            http::is_first_byte(*stream.input.first()?) && service.role != ListenerRole::Peers;
        let lacks_tls = is_plain && service.encryption.rejects_plain();
        if let Some(owner) = service.rejected_owner(stream.socket()) {
            let rejection = reject_owner(owner, PEER_REMEDY);
            frame::encode(FrameKind::Reject, stream.output(), |out| rejection.encode(out));
            return Some(AfterResponse::Reject);
        }
        if is_main && !is_http {
            return self.respond_to_frame(if lacks_tls { None } else { service.handle.as_ref() });
        }
        if is_main && lacks_tls {
            HttpResponse::tls_only().encode(Responder::LAST, stream.output());
            return Some(AfterResponse::Reject);
        }
        let is_loopback = is_plain && stream.socket().is_at_loopback();
        // During loading, responses reveal nothing about the node's data, so no client certificate
        // is required.
        let request = http::cut(
            &mut stream.input,
            RequestOrigin { listener: self.listener, is_loopback, unauthenticated: None },
        )?;
        let response = match request.page {
            Ok(page) => yes_or_no((page != HttpRoute::Alive).then_some("loading")),
            Err(rejection) => HttpResponse::Whole(rejection),
        };
        response.encode(Responder { closes: true, ..request.responder }, stream.output());
        Some(if request.then == AfterResponse::Reject {
            request.then
        } else {
            AfterResponse::Close
        })
    }

    /// Responds to a survey on behalf of `handle`, and rejects any other frame. Returns the same as
    /// [`EarlyConnection::respond`].
    fn respond_to_frame(&mut self, handle: Option<&NodeHandle>) -> Option<AfterResponse> {
        let stream = &mut self.stream;
        if let Some(handle) = handle
            && let Ok(frame) = frame::cut(&mut stream.input, MAX_HELLO_BYTES).transpose()?
        {
            if let (FrameKind::Survey, Some(response)) = (frame.kind, handle.survey_response()) {
                let out = stream.output();
                match handle.on_survey(frame.payload) {
                    Ok(request) => {
                        let signed = handle.sign(&request, response).expect("a response has a key");
                        frame::encode(FrameKind::SurveyResponse, out, |out| signed.encode(out));
                    }
                    Err(reject) => frame::encode(FrameKind::Reject, out, |out| reject.encode(out)),
                }
                return Some(AfterResponse::Close);
            }
            if frame.kind == FrameKind::PeerHello
                && let Ok(hello) = PeerHello::decode(&mut Reader::new(frame.payload))
            {
                handle.on_caller(hello.advertise);
            }
        }
        let rejection =
            Reject::new(RejectReason::Loading, "the node is loading its data directory");
        frame::encode(FrameKind::Reject, stream.output(), |out| rejection.encode(out));
        Some(AfterResponse::Reject)
    }
}
