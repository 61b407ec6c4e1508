//! Connections that speak HTTP: one request at a time, and the next is read once its answer has left.
//!
//! A viewer is one that was answered with a stream of events, which never ends.

use super::protocol::{
    self, AfterResponse, HttpResponse, HttpRoute, LAST, MAX_HEAD_BYTES, RequestOrigin, ResponseOptions,
};
use crate::net::{ConnectionId, ListenerKind, Socket};
use crate::server::conn::{CloseCause, ConnectionKind, ConnectionMap, ConnectionSlot, Connections, Priority};
use crate::server::metrics::ElectionSteps;
use crate::time::{Duration, Instant};

/// How long a request may take to arrive.
const HEAD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection may ask nothing: longer than collectors pause, so that they keep theirs.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// What may wait for one viewer. Beyond it, it is told nothing until it has read some.
pub(crate) const VIEWER_OUTPUT_BYTES: usize = 64 << 10;
/// Steps were lost that a viewer has not seen.
const GAP: &str = "event: gap\ndata: {}\n\n";
/// What a viewer says is thrown away; so much of it at once.
const THROWN_AWAY_BYTES: usize = 1 << 10;

/// What is known of one of them.
#[derive(Debug)]
struct HttpConnection {
    listener: ListenerKind,
    /// How the answer must look that it waits for.
    owed: Option<ResponseOptions>,
    /// What follows once its last answer has left.
    then: AfterResponse,
    /// When it got its last answer, or came.
    responded_at: Instant,
    /// The next step that it is told of, if it watches this node.
    next_step: Option<u64>,
}

impl HttpConnection {
    /// When the connection has kept this node waiting for too long; `now` if its TLS handshake is not over.
    fn due<S: Socket>(&self, connection: &ConnectionSlot<S>, now: Instant) -> Option<Instant> {
        // At the address of `--http`, a connection counts as HTTP before its handshake.
        if connection.stream.tls().is_some_and(|tls| !tls.may_seal()) {
            return Some(now);
        }
        let input_since = connection.input_since().filter(|_| !connection.has_input());
        let ends_at = input_since.map_or(self.responded_at + IDLE_TIMEOUT, |since| since + HEAD_TIMEOUT);
        connection.stalls_at().into_iter().chain(self.next_step.is_none().then_some(ends_at)).min()
    }
}

/// The state of all HTTP connections.
///
/// An entry is valid only while its connection is a [`ConnectionKind::Http`]. Entries are not removed, because they own no resources.
#[derive(Debug, Default)]
pub(crate) struct HttpConnections {
    states: ConnectionMap<HttpConnection>,
}

impl HttpConnections {
    /// A connection begins as HTTP does, or came in where nothing else is spoken.
    pub(crate) fn begin<S: Socket>(
        &mut self,
        connections: &mut Connections<S>,
        id: ConnectionId,
        listener: ListenerKind,
    ) {
        let responded_at = connections.now();
        let http = HttpConnection {
            listener,
            owed: None,
            then: AfterResponse::KeepAlive,
            responded_at,
            next_step: None,
        };
        if let Some(connection) = connections.get_mut(id) {
            connection.set_has_more(true);
        }
        self.states.insert(id, http);
        connections.recognise(id, ConnectionKind::Http, Priority::Later);
        connections.on_http_activity(id);
    }

    /// One connection's turn: returns the page of the next request, if the answer to the last one has left.
    ///
    /// # Errors
    /// The connection must end.
    pub(crate) fn read<S: Socket>(
        &mut self,
        connections: &mut Connections<S>,
        id: ConnectionId,
    ) -> Result<Option<HttpRoute>, CloseCause> {
        let Some((ConnectionSlot { stream, .. }, http)) = self.get_mut(connections, id) else {
            return Ok(None);
        };
        if http.next_step.is_some() {
            return read_viewer(connections, id).map(|()| None);
        }
        if http.owed.is_some() || stream.unsent() > 0 {
            // It is read again once that has left; unless it can never take it.
            let never = stream.is_write_closed();
            return if never { Err(CloseCause::Local("it takes no answers any more")) } else { Ok(None) };
        }
        match http.then {
            AfterResponse::KeepAlive => {}
            AfterResponse::Close => return Err(CloseCause::Local("it has its last answer")),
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
                self.respond(connections, id, &rejection);
                None
            }
            None => None,
        };
        connections.on_read(id, has_request);
        if let Some(since) = connections.get(id).and_then(ConnectionSlot::input_since)
            && !has_request
        {
            connections.set_timer(id, since + HEAD_TIMEOUT);
        }
        Ok(page)
    }

    /// Reads until a request is complete. Returns the page that it asks for, or the response that rejects it.
    fn read_request<S: Socket>(
        &mut self,
        connections: &mut Connections<S>,
        id: ConnectionId,
    ) -> Result<Option<Result<HttpRoute, HttpResponse>>, CloseCause> {
        let mut read_bytes = 0;
        while connections.detect_tls(id)? {
            let rejection = connections.identify(id).err();
            let Some((connection, http)) = self.get_mut(connections, id) else { break };
            let stream = &mut connection.stream;
            // In TLS a browser finds out by itself who is behind a name.
            let is_loopback = stream.tls().is_none() && stream.socket().is_at_loopback();
            let unauthenticated = rejection.as_ref().filter(|_| http.listener == ListenerKind::Main);
            let unauthenticated = unauthenticated.map(|rejection| rejection.message.as_str());
            let entrance = RequestOrigin { listener: http.listener, is_loopback, unauthenticated };
            if let Some(request) = protocol::cut(&mut stream.input, entrance) {
                // It is looked at again once the answer has left.
                connection.set_has_more(true);
                http.owed = Some(request.options);
                connections.on_http_activity(id);
                return Ok(Some(request.page));
            }
            connection.set_has_more(false);
            // TLS may bring bytes for ever and no text.
            if !connection.stream.is_readable() || read_bytes >= MAX_HEAD_BYTES {
                break;
            }
            // What was not taken for a request is shorter than the longest head.
            let available = MAX_HEAD_BYTES - connection.stream.input.len();
            read_bytes += connections.read(id, available)?;
        }
        Ok(None)
    }

    /// Answers the request that a connection waits for.
    pub(crate) fn respond<S: Socket>(
        &mut self,
        connections: &mut Connections<S>,
        id: ConnectionId,
        response: &HttpResponse,
    ) {
        let now = connections.now();
        let Some((ConnectionSlot { stream, .. }, http)) = self.get_mut(connections, id) else {
            return;
        };
        let Some(options) = http.owed.take() else { return };
        (http.then, http.responded_at) = (options.then, now);
        response.encode(options, stream.output());
        match response.first_step() {
            Some(_) if options.is_head => http.then = AfterResponse::Close,
            Some(step) => {
                http.next_step = Some(step);
                connections.add_viewer(id);
            }
            None => {}
        }
        connections.note_output(id);
    }

    /// Tells all viewers of new steps, and of this node's state if it is given. One that has too much waiting is not
    /// told of the state, since the next one says it all; steps wait for it as long as they are kept.
    pub(crate) fn update_viewers<S: Socket>(
        &mut self,
        connections: &mut Connections<S>,
        steps: &ElectionSteps,
        state: Option<&str>,
    ) {
        for id in connections.viewers().to_vec() {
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

    /// Returns when a connection times out. See [`HttpConnection::due`].
    pub(crate) fn due<S: Socket>(&self, connections: &Connections<S>, id: ConnectionId) -> Option<Instant> {
        self.states.get(id)?.due(connections.get(id)?, connections.now())
    }

    /// Returns a connection and its state, unless it has ended or is closing.
    fn get_mut<'a, S: Socket>(
        &'a mut self,
        connections: &'a mut Connections<S>,
        id: ConnectionId,
    ) -> Option<(&'a mut ConnectionSlot<S>, &'a mut HttpConnection)> {
        let connection =
            connections.get_mut(id).filter(|connection| connection.kind() == ConnectionKind::Http)?;
        Some((connection, self.states.get_mut(id)?))
    }
}

/// Responds to a plain-text request on a port that requires TLS, and closes the connection.
pub(crate) fn reject_plain_text<S: Socket>(connections: &mut Connections<S>, id: ConnectionId) {
    let Some(connection) = connections.get_mut(id) else { return };
    HttpResponse::tls_only().encode(LAST, connection.stream.output());
    connections.dismiss(id);
}

/// A viewer has nothing to say; but its end is heard.
fn read_viewer<S: Socket>(connections: &mut Connections<S>, id: ConnectionId) -> Result<(), CloseCause> {
    connections.read(id, THROWN_AWAY_BYTES)?;
    if let Some(connection) = connections.get_mut(id) {
        connection.stream.input.clear();
        connection.set_has_more(false);
    }
    connections.on_read(id, true);
    Ok(())
}
