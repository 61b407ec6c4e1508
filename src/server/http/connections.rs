//! HTTP connections. Each handles one request at a time: the next request is read once the response
//! has been sent.
//!
//! A *viewer* is a connection that receives the endless stream of server-sent events for the live
//! view. It can ask for the node's current state by sending any byte, which the playground does to
//! show a message only after the state that has caused it.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::{Account, Caller};
use kvstore_http::{MAX_HEAD_BYTES, Responder, Response};
use kvstore_net::{ConnectionId, ListenerKind, UntrustedOwner};

use super::protocol::{self, AfterResponse, HttpResponse, HttpRoute, RequestOrigin};
use crate::server::conn::{
    CloseCause, ConnectionKind, ConnectionMap, ConnectionSlot, Connections, HANDSHAKE_TIMEOUT,
    Priority,
};
use crate::server::metrics::ElectionSteps;

/// How long an idle connection stays open. This is longer than a typical scrape interval, so
/// Prometheus can reuse its connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The most unsent output for one viewer (a browser that receives `/events`). At this limit, the
/// viewer gets no new events until it reads.
pub(crate) const VIEWER_OUTPUT_BYTES: usize = 64 << 10;
/// The server-sent event that notifies a browser that it has missed election steps, which the node
/// no longer keeps.
const GAP: &str = "event: gap\ndata: {}\n\n";
/// The most bytes read in one call from an event stream connection. Such input is discarded.
const DISCARD_BYTES: usize = 1 << 10;

/// What an HTTP connection has presented to identify its user.
#[derive(Debug)]
pub(crate) struct Visitor {
    /// The user that its certificate names.
    pub(crate) certified: Option<String>,
    /// The login ticket in its request for the event stream.
    pub(crate) ticket: Option<String>,
    /// The caller towards whose limits its logins count.
    pub(crate) caller: Caller,
    /// Its Unix account, if the node serves that account only while authentication is on.
    pub(crate) untrusted_owner: Option<UntrustedOwner>,
}

/// The state of one HTTP connection.
#[derive(Debug)]
struct HttpConnection {
    listener: ListenerKind,
    /// How to encode the response to the current request, or `None` if no request is waiting for a
    /// response.
    pending_response: Option<Responder>,
    /// What to do with the connection once the latest response has been sent.
    then: AfterResponse,
    /// When the latest response was queued or, before the first response, when the connection
    /// began.
    responded_at: Instant,
    /// The number of the next election step to send, or `None` if the connection is not an
    /// `/events` stream.
    next_step: Option<u64>,
    /// See [`Visitor::ticket`].
    ticket: Option<String>,
}

impl HttpConnection {
    /// Returns when the connection times out. Called when its timer fires, so an incomplete TLS
    /// handshake counts as overdue and yields `now`.
    fn due(&self, connection: &ConnectionSlot, now: Instant) -> Option<Instant> {
        // On the `--http` listener, a connection counts as HTTP even before its TLS handshake
        // completes.
        if connection.stream.tls().is_some_and(|tls| !tls.may_seal()) {
            return Some(now);
        }
        if self.next_step.is_some() {
            return connection.stalls_at();
        }
        let ends_at = connection
            .awaits_input_since()
            .map_or(self.responded_at + IDLE_TIMEOUT, |since| since + HANDSHAKE_TIMEOUT);
        connection.stalls_at().into_iter().chain([ends_at]).min()
    }
}

/// The state of all HTTP connections.
///
/// An entry is valid only while its connection is a [`ConnectionKind::Http`]. Stale
/// entries are not removed, because they own no resources.
#[derive(Debug, Default)]
pub(crate) struct HttpConnections {
    states: ConnectionMap<HttpConnection>,
    /// Whether a viewer has asked for the node's state since the last update.
    pub(crate) is_state_wanted: bool,
}

impl HttpConnections {
    /// Starts treating a connection as HTTP, because its first byte looks like HTTP or it arrived
    /// on the `--http` listener.
    pub(crate) fn begin(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        listener: ListenerKind,
    ) {
        let http = HttpConnection {
            listener,
            pending_response: None,
            then: AfterResponse::KeepAlive,
            responded_at: connections.now(),
            next_step: None,
            ticket: None,
        };
        if let Some(connection) = connections.get_mut(id) {
            connection.has_more = true;
        }
        self.states.insert(id, http);
        connections.recognise(id, ConnectionKind::Http, Priority::Later);
        connections.on_http_activity(id);
    }

    /// Reads the connection's next request and returns its route. Reads nothing until the previous
    /// response has been sent.
    ///
    /// # Errors
    /// Returns the cause if the connection must be closed.
    pub(crate) fn read(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
    ) -> Result<Option<HttpRoute>, CloseCause> {
        let Some((ConnectionSlot { stream, .. }, http)) = self.get_mut(connections, id) else {
            return Ok(None);
        };
        if http.next_step.is_some() {
            return self.read_viewer(connections, id).map(|()| None);
        }
        if http.pending_response.is_some() || stream.unsent() > 0 {
            // The next request is read only after the previous response has been sent. If the
            // client can no longer receive that response, close the connection.
            if stream.is_write_closed() {
                return Err(CloseCause::Local("the client can no longer receive responses"));
            }
            return Ok(None);
        }
        match http.then {
            AfterResponse::KeepAlive => {}
            AfterResponse::Close => return Err(CloseCause::Local("the final response was sent")),
            AfterResponse::Reject => {
                connections.dismiss(id);
                return Ok(None);
            }
        }
        let request = self.read_request(connections, id)?;
        let has_request = request.is_some();
        let page = match request {
            Some(Ok(page)) => Some(page),
            Some(Err(rejection)) => {
                self.respond(connections, id, &HttpResponse::Whole(rejection));
                None
            }
            None => None,
        };
        connections.on_read(id, has_request);
        if let Some(since) = connections.get(id).and_then(ConnectionSlot::input_since)
            && !has_request
        {
            connections.set_timer(id, since + HANDSHAKE_TIMEOUT);
        }
        Ok(page)
    }

    /// Reads and discards the input of a viewer, and notes that it wants the node's state. Reading
    /// also detects that the viewer has disconnected.
    fn read_viewer(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
    ) -> Result<(), CloseCause> {
        self.is_state_wanted |= connections.read(id, DISCARD_BYTES)? > 0;
        if let Some(connection) = connections.get_mut(id) {
            connection.stream.input.clear();
            connection.has_more = false;
        }
        connections.on_read(id, true);
        Ok(())
    }

    /// Reads until a request is complete or no more input is available. Returns the request's
    /// route, or the response that rejects it.
    fn read_request(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
    ) -> Result<Option<Result<HttpRoute, Response>>, CloseCause> {
        let mut read_bytes = 0;
        while connections.detect_tls(id)? {
            let rejection = connections.identify(id).err();
            let Some((connection, http)) = self.get_mut(connections, id) else { break };
            let stream = &mut connection.stream;
            let is_loopback = stream.tls().is_none() && stream.socket().is_at_loopback();
            let unauthenticated = match &rejection {
                Some(rejection) if http.listener == ListenerKind::Main => {
                    Some(rejection.message.as_str())
                }
                _ => None,
            };
            let request_origin =
                RequestOrigin { listener: http.listener, is_loopback, unauthenticated };
            if let Some(mut request) = protocol::cut(&mut stream.input, request_origin) {
                // Close an adopted connection after this response, because its next request may be
                // one that only the listener that accepted it can serve.
                if connection.adopted.is_some() && request.then == AfterResponse::KeepAlive {
                    request.responder.closes = true;
                    request.then = AfterResponse::Close;
                }
                if let Ok(HttpRoute::Events(viewer)) = &request.page {
                    http.ticket.clone_from(&viewer.ticket);
                }
                // The buffer may hold another request, so check it again once the response has been
                // sent.
                connection.has_more = true;
                http.pending_response = Some(request.responder);
                http.then = request.then;
                connections.on_http_activity(id);
                return Ok(Some(request.page));
            }
            connection.has_more = false;
            // Limit the bytes read per call. Otherwise a peer could keep this loop running forever
            // by sending TLS records that contain no plaintext.
            if !connection.stream.is_readable() || read_bytes >= MAX_HEAD_BYTES {
                break;
            }
            // This cannot underflow: `cut` leaves input in the buffer only if it is shorter than
            // `MAX_HEAD_BYTES`.
            let available = MAX_HEAD_BYTES - connection.stream.input.len();
            read_bytes += connections.read(id, available)?;
        }
        Ok(None)
    }

    /// Queues the response to a connection's pending request. If the response starts an event
    /// stream, registers the connection as a viewer, which receives live updates.
    pub(crate) fn respond(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        response: &HttpResponse,
    ) {
        let now = connections.now();
        let Some((ConnectionSlot { stream, .. }, http)) = self.get_mut(connections, id) else {
            return;
        };
        let Some(responder) = http.pending_response.take() else { return };
        http.responded_at = now;
        response.encode(responder, stream.output());
        match *response {
            HttpResponse::Events { .. } if responder.omits_body => http.then = AfterResponse::Close,
            HttpResponse::Events { from, .. } => {
                http.next_step = Some(from);
                connections.limits.on_viewer(id);
            }
            HttpResponse::Whole(_) | HttpResponse::AskForLogin => {}
        }
        connections.note_output(id);
    }

    /// Sends new election steps, and the node's `state` if given, to all viewers (`/events`
    /// connections).
    ///
    /// A viewer with a full buffer skips this `state`, which the next one replaces, and so misses
    /// the traces of turns in it. It receives the election steps later, unless `steps` has dropped
    /// them by then.
    pub(crate) fn update_viewers(
        &mut self,
        connections: &mut Connections,
        steps: &ElectionSteps,
        state: Option<&str>,
    ) {
        for id in connections.limits.viewers.clone() {
            let Some((ConnectionSlot { stream, .. }, http)) = self.get_mut(connections, id) else {
                continue;
            };
            let Some(next) = &mut http.next_step else { continue };
            let available = VIEWER_OUTPUT_BYTES.saturating_sub(stream.unsent());
            let mut text = String::new();
            let (first, events) = steps.events_from(*next);
            if *next < first && GAP.len() <= available {
                text.push_str(GAP);
                *next = first;
            }
            if *next == first {
                for event in events {
                    if text.len() + event.len() > available {
                        break;
                    }
                    text.push_str(event);
                    *next += 1;
                }
            }
            if let Some(state) = state.map(|state| format!("event: state\ndata: {state}\n\n"))
                && text.len() + state.len() <= available
            {
                text.push_str(&state);
            }
            if !text.is_empty() {
                stream.output().put(text.as_bytes());
                connections.note_output(id);
            }
        }
    }

    /// Returns what a connection has presented to identify its user, or `None` if it is closed.
    pub(crate) fn visitor(&self, connections: &Connections, id: ConnectionId) -> Option<Visitor> {
        let user = connections.identify(id).unwrap_or_default().user;
        // The address is unknown only if the connection has already been reset.
        let address =
            connections.get(id)?.stream.socket().peer_address().unwrap_or(([0; 4], 0).into());
        Some(Visitor {
            certified: user.as_deref().map(str::to_owned),
            ticket: self.states.get(id)?.ticket.clone(),
            caller: Caller::new(Some(Account::of_machine(address)), address, id.to_u64()),
            untrusted_owner: connections.untrusted_owner(id),
        })
    }

    /// Returns when a connection times out. See [`HttpConnection::due`].
    pub(crate) fn due(&self, connections: &Connections, id: ConnectionId) -> Option<Instant> {
        self.states.get(id)?.due(connections.get(id)?, connections.now())
    }

    /// Returns a connection and its HTTP state, or `None` if it is closed or closing.
    fn get_mut<'a>(
        &'a mut self,
        connections: &'a mut Connections,
        id: ConnectionId,
    ) -> Option<(&'a mut ConnectionSlot, &'a mut HttpConnection)> {
        let connection = connections
            .get_mut(id)
            .filter(|connection| connection.kind() == ConnectionKind::Http)?;
        Some((connection, self.states.get_mut(id)?))
    }
}

/// Responds to a plain-text request on a port that requires TLS, and closes the connection.
pub(crate) fn reject_plain_text(connections: &mut Connections, id: ConnectionId) {
    let Some(connection) = connections.get_mut(id) else { return };
    HttpResponse::tls_only().encode(Responder::LAST, connection.stream.output());
    connections.dismiss(id);
}
