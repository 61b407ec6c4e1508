//! The connections to the `--http` listener, which serves probes and Prometheus without a login.
//!
//! They are kept apart from the callers' connections, so that neither kind can evict the other.
//! Each serves one request, which limits a turn to one page per connection.

use std::collections::BTreeMap;
use std::io;

use kvstore_core::time::Instant;
use kvstore_http::{Head, MAX_HEAD_BYTES, Responder, Response};
use kvstore_net::{Readiness, Socket, Stream, TcpSocket};

use super::limits::{MAX_PROBE_CONNECTIONS, PROBE_TIMEOUT};
use super::listener::NewConnection;
use super::pages::Page;
use super::protocol::Shared;
use crate::api::FixedLimit;

struct Probe {
    stream: Stream<TcpSocket>,
    closes_at: Instant,
    has_responded: bool,
}

impl Probe {
    /// Returns whether more of the request can be read. Nothing is read once there is a response.
    fn has_input(&self) -> bool {
        self.stream.is_readable() && !self.has_responded
    }

    /// Reads at most once, and writes the response. Returns whether the connection must stay open.
    fn advance(&mut self, render: impl FnOnce(Page) -> Response) -> io::Result<bool> {
        if self.has_input() {
            self.stream.read(&mut [0; MAX_HEAD_BYTES])?;
            self.stream.respond_to_hello()?;
            if let Some(head) = Head::take(&mut self.stream.input).transpose() {
                let omits_body = head.as_ref().is_ok_and(|head| head.responder.omits_body);
                let response =
                    head.and_then(|head| self.route(&head)).map_or_else(|error| error, render);
                let mut bytes = Vec::new();
                Responder { omits_body, ..Responder::LAST }.respond(&response, &[], &mut bytes);
                self.stream.output().put(&bytes);
                self.has_responded = true;
            }
        }
        self.stream.flush()?;
        Ok(!self.has_responded || self.stream.has_output())
    }

    fn route(&self, head: &Head) -> Result<Page, Response> {
        if let Some(tls) = self.stream.tls() {
            tls.identify().map_err(|_| Response::plain(403))?;
        } else if self.stream.socket().is_at_loopback() {
            head.check_host(&[])?;
        }
        match (Page::at(head), head.method.as_str()) {
            (None | Some(Page::Version), _) => Err(Response::plain(404)),
            (Some(page), "GET" | "HEAD") => Ok(page),
            _ => Err(Response::plain(405)),
        }
    }
}

/// The open connections, by an id that is also the poll token.
///
/// Invariants: there are at most [`MAX_PROBE_CONNECTIONS`]. Ids increase, so the first connection
/// is the oldest, and times out first.
#[derive(Default)]
pub(super) struct Probes(BTreeMap<u64, Probe>);

impl Probes {
    /// Adds a connection. At the limit, closes the oldest one, because a real probe needs only a
    /// turn or two. That is recorded as reaching `FixedLimit::ProbeConnections`.
    pub(super) fn add(&mut self, new: NewConnection, shared: &Shared) -> io::Result<()> {
        let (id, closes_at) = (new.id, new.accepted_at + PROBE_TIMEOUT);
        // This listener speaks only HTTP/1.1, which needs no ALPN.
        let stream = new.open(shared, &[])?;
        assert!(self.0.last_key_value().is_none_or(|(newest, _)| *newest < id), "ids increase");
        if self.0.len() == MAX_PROBE_CONNECTIONS {
            self.0.pop_first();
            shared.limits.record_fixed(FixedLimit::ProbeConnections);
        }
        self.0.insert(id, Probe { stream, closes_at, has_responded: false });
        Ok(())
    }

    /// Records the readiness of a connection. Ignores an id that is not in this table.
    pub(super) fn on_event(&mut self, id: u64, readiness: Readiness) {
        if let Some(probe) = self.0.get_mut(&id) {
            probe.stream.on_event(readiness);
        }
    }

    /// Serves the requests that have arrived, and returns the time at which the next turn is due.
    pub(super) fn turn(&mut self, now: Instant, render: impl Fn(Page) -> Response) -> Instant {
        self.0.retain(|_, probe| probe.advance(&render).unwrap_or(false) && now < probe.closes_at);
        if self.0.values().any(Probe::has_input) {
            return now;
        }
        self.0.first_key_value().map_or(Instant::MAX, |(_, oldest)| oldest.closes_at)
    }
}
