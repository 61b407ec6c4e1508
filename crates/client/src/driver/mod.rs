//! The client's socket I/O.
//!
//! A [`Driver`] runs a [`Dispatcher`] over TCP, inside a mio poll loop that its owner provides.
//! `link` dials one node, and [`connection`] encodes requests and decodes responses.

mod calls;
pub(super) mod check;
pub mod connection;
mod endpoints;
mod link;
mod network;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use kvstore_core::time::{Duration, Instant};
use kvstore_net::{Readiness, readiness};
use kvstore_protocol::client::Request;
use kvstore_tls::{Credential, Revoked, Tls};
use mio::Token;
use mio::event::Event;
use rand::RngExt;
use rand::distr::{Distribution, StandardUniform};
use rand::rand_core::UnwrapErr;

use self::connection::ServerFrame;
use self::link::{Dialler, Link, LinkEvent};
pub use self::network::Network;
use super::core::dispatcher::{Action, CallId, CallResult, Dispatcher};
use super::core::{LinkId, Result};

/// Returns a random value from the operating system. The children of a `fork` inherit the state of
/// rand's thread generator, so they would all choose the same session, and the write of one could
/// pass for another's retry.
///
/// # Panics
/// If the operating system has no source of randomness.
#[must_use]
pub fn system_random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    UnwrapErr(rand::rngs::SysRng).random()
}

/// The number of consecutive poll tokens that one [`Driver`] uses. Every socket gets a new token,
/// so that a late event cannot be mistaken for one of a newer socket.
pub const TOKENS_PER_DRIVER: usize = 1 << 32;

/// How often a client asks a node for the current members, unless it is given another interval.
pub const MEMBER_REFRESH: Duration = Duration::from_secs(10);
/// The shortest interval between two requests for the current members.
const MIN_MEMBER_REFRESH: Duration = Duration::from_millis(10);
/// How often the certificates of open connections are compared with the credential.
const CERTIFICATE_CHECK: Duration = Duration::from_millis(500);

/// Where a [`Driver`] registers its sockets.
#[derive(Clone, Debug)]
pub struct Registration {
    /// The [`mio::Registry`] of the owner's poll. Many drivers can share it.
    pub registry: Arc<dyn Network>,
    /// The first of the [`TOKENS_PER_DRIVER`] tokens that are reserved for this driver.
    pub first_token: Token,
}

/// A client that never blocks, and has no poll or clock of its own.
///
/// The owner starts calls with [`write`](Self::write) and [`request`](Self::request), and passes
/// the poll events with this driver's tokens to [`on_event`](Self::on_event). Nothing is sent or
/// received until the next [`turn`](Self::turn). A turn is due after an event, after any change to
/// the calls or watches, and at the time that the last turn returned. After it, take the results
/// from [`next_finished`](Self::next_finished) and
/// [`next_updated`](crate::core::dispatcher::Watches::next_updated).
#[derive(Debug)]
pub struct Driver {
    /// The state of the calls and watches. Only the driver may pull its actions and report events
    /// to it.
    pub dispatcher: Dispatcher,
    dialler: Dialler,
    /// Invariant: holds exactly the links that the dispatcher has dialled and that are not closed
    /// or lost.
    links: BTreeMap<LinkId, Link>,
    finished: VecDeque<(CallId, CallResult)>,
    /// When to check the certificates next. This needs no timer, because a connection is used only
    /// during a turn, and a turn first makes a check that is due.
    next_certificate_check: Instant,
}

impl Driver {
    /// Creates a driver for `endpoints` and `tls`, which mean the same as in
    /// [`Options`](crate::Options). The first call or watch opens a connection.
    ///
    /// # Errors
    /// [`Invalid`](crate::Rejection::Invalid) if the endpoints are missing or malformed, or their
    /// schemes contradict each other or `tls`.
    pub fn connect(
        endpoints: &[String],
        tls: Option<Credential>,
        registration: Registration,
    ) -> Result<Self> {
        Self::with_seed(endpoints, tls, registration, system_random())
    }

    /// Creates a driver like [`connect`](Self::connect), whose random choices follow from `seed`.
    /// They include its client ids, so no two drivers of a cluster may ever have the same seed.
    ///
    /// # Errors
    /// [`Invalid`](crate::Rejection::Invalid) if the endpoints are missing or malformed, or their
    /// schemes contradict each other or `tls`.
    pub fn with_seed(
        endpoints: &[String],
        tls: Option<Credential>,
        registration: Registration,
        seed: u64,
    ) -> Result<Self> {
        let (addresses, tls) = endpoints::parse(endpoints, tls)?;
        let mut driver = Self::new(Dispatcher::new(&addresses, seed), tls, registration);
        driver.set_member_refresh(MEMBER_REFRESH);
        Ok(driver)
    }

    /// Sets how often the driver asks a node for the current members, so that it can follow a
    /// cluster whose members are all replaced. The default is [`MEMBER_REFRESH`], and the minimum
    /// 10 ms. `Duration::MAX` turns this off.
    pub fn set_member_refresh(&mut self, interval: Duration) {
        self.dispatcher.set_member_refresh(interval.max(MIN_MEMBER_REFRESH));
    }

    /// Creates a driver for `dispatcher`. It uses plain TCP if `tls` is `None`.
    #[must_use]
    pub fn new(
        mut dispatcher: Dispatcher,
        tls: Option<Credential>,
        registration: Registration,
    ) -> Self {
        dispatcher.set_certified_name(tls.as_ref().and_then(user_of));
        let dialler = Dialler::new(registration, tls);
        Self {
            dispatcher,
            dialler,
            links: BTreeMap::new(),
            finished: VecDeque::new(),
            next_certificate_check: Instant::ZERO,
        }
    }

    /// Makes each dial of `name` go to `address`, without a lookup. A certificate must still be valid
    /// for `name`.
    pub(crate) fn set_known_address(&mut self, name: String, address: SocketAddr) {
        self.dialler.known_address = Some((name, address));
    }

    /// Returns the key and certificate for new connections.
    #[must_use]
    pub fn tls(&self) -> Option<&Credential> {
        self.dialler.tls.as_ref()
    }

    /// Returns the common name in the client's certificate, if it has one.
    pub(crate) fn certified_name(&self) -> Option<String> {
        self.dialler.tls.as_ref().and_then(user_of)
    }

    /// Returns whether `revoked` has the certificate that the client presents.
    pub(crate) fn presents(&self, revoked: &Revoked) -> bool {
        self.dialler.tls.as_ref().is_some_and(|credential| credential.is_in(revoked))
    }

    /// Uses `credential` from now on. The open connections are replaced once their calls have
    /// finished. A busy one carries new calls until then, so create a new driver if none of them
    /// may be sent in plain text.
    pub fn set_tls(&mut self, credential: Credential) {
        self.dispatcher.set_certified_name(user_of(&credential));
        self.dialler.tls = Some(credential);
        self.next_certificate_check = Instant::ZERO;
    }

    /// Returns the number of bytes of encoded requests that wait to be written to a socket.
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        let connections = self.links.values().filter_map(Link::connection);
        connections.map(|connection| connection.stream.unsent()).sum()
    }

    /// Records a poll event for the next turn. Ignores events of sockets that have been closed.
    pub fn on_event(&mut self, event: &Event) {
        self.on_readiness(event.token(), readiness(event));
    }

    /// Records the contents of a poll event, like [`on_event`](Self::on_event).
    pub fn on_readiness(&mut self, token: Token, readiness: Readiness) {
        if let Some(link) = self.links.values_mut().find(|link| link.token == token) {
            link.on_event(readiness);
        }
    }

    /// Reads what has arrived, advances the calls, and writes their requests together. Returns when
    /// the next turn is due, even without an event.
    ///
    /// A turn reads each connection only once, so a node that never stops sending cannot delay the
    /// timers or the owner's other work. If input is left, the next turn is due immediately.
    pub fn turn(&mut self, now: Instant) -> Instant {
        if self.next_certificate_check <= now {
            self.check_certificates(now);
        }
        self.receive(now);
        let until = loop {
            let until = self.perform_actions(now);
            if self.flush(now) {
                break until;
            }
        };
        self.links.values().map(Link::next_due).fold(until, Instant::min)
    }

    /// Asks the leader to close every ephemeral session that is safe to close. Otherwise the
    /// cluster keeps them for ten minutes. The requests are not retried.
    pub fn close_sessions(&mut self, now: Instant) {
        while let Some((link, request)) = self.dispatcher.close_request() {
            self.send(link, &request);
        }
        self.flush(now);
    }

    /// Closes the connections to nodes that are no longer trusted. Also starts to replace the
    /// connections that were opened in plain text or with an earlier client certificate, which may
    /// have named another user.
    fn check_certificates(&mut self, now: Instant) {
        self.next_certificate_check = now + CERTIFICATE_CHECK;
        let Some(credential) = &self.dialler.tls else { return };
        self.dispatcher.set_certified_name(user_of(credential));
        self.links.retain(|&id, link| {
            let tls = link.connection().and_then(|connection| connection.stream.tls());
            if let Some(Err(error)) = tls.map(Tls::recheck) {
                log::warn!("closing a connection to a node: {error}");
                self.dispatcher.on_lost(now, id, &io::Error::other(error));
                return false;
            }
            if tls.is_none_or(|tls| tls.differs_from(credential)) {
                self.dispatcher.replace_connection(id, "the client's certificate was replaced");
            }
            true
        });
    }

    /// Passes the events of all links to the dispatcher, and removes the links that are lost.
    fn receive(&mut self, now: Instant) {
        let dispatcher = &mut self.dispatcher;
        self.links.retain(|&id, link| {
            let result = link.advance(&mut self.dialler, now, |event| match event {
                LinkEvent::Frame(ServerFrame::ServerHello(hello)) => {
                    dispatcher.on_connected(now, id, &hello)
                }
                LinkEvent::Frame(ServerFrame::Response(response)) => {
                    dispatcher.on_response(now, id, response)
                }
                LinkEvent::Progress(arriving) => dispatcher.on_progress(now, id, arriving),
                LinkEvent::NotSent(request) => dispatcher.on_not_sent(now, id, request),
            });
            result.inspect_err(|error| dispatcher.on_lost(now, id, error)).is_ok()
        });
    }

    /// Performs the dispatcher's actions, and returns the time until which it waits.
    fn perform_actions(&mut self, now: Instant) -> Instant {
        loop {
            match self.dispatcher.pull(now) {
                Action::Dial { link, address } => match self.dialler.dial(address, now) {
                    Ok(dialled) => _ = self.links.insert(link, dialled),
                    Err(error) => self.dispatcher.on_lost(now, link, &error),
                },
                Action::Send { link, request } => self.send(link, &request),
                Action::Close { link } => _ = self.links.remove(&link),
                Action::Finished { call, result } => self.finished.push_back((call, result)),
                Action::Wait { until } => return until,
            }
        }
    }

    fn send(&mut self, link: LinkId, request: &Request) {
        if let Some(connection) = self.links.get_mut(&link).and_then(Link::connection_mut) {
            connection.queue(request);
        }
    }

    /// Writes the queued requests. Returns `false` if some could not be sent because a connection
    /// is broken.
    fn flush(&mut self, now: Instant) -> bool {
        let mut is_sent = true;
        for (id, link) in &mut self.links {
            let Some(connection) = link.connection_mut() else { continue };
            for request in connection.flush().err().unwrap_or_default() {
                self.dispatcher.on_not_sent(now, *id, request);
                is_sent = false;
            }
        }
        is_sent
    }
}

/// Returns the common name in the certificate of `credential`, which is the client's user if it has
/// no password.
fn user_of(credential: &Credential) -> Option<String> {
    Some(credential.certificate()?.common_name?.to_string())
}

// Include the testkit's file directly. The testkit depends on this crate, so depending on it would
// compile this crate twice for its tests.
#[cfg(test)]
#[path = "../../../../tests/testkit/src/test_ca.rs"]
#[expect(dead_code, unreachable_pub, reason = "the testkit exports these items")]
mod test_ca;

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use kvstore_core::types::{ClusterId, ClusterTime, LogIndex, NodeId, Revision, Term};
    use kvstore_protocol::hello::ServerHello;

    use super::test_ca::TestCa;
    use super::*;

    #[test]
    fn plain_connection_is_replaced_once_the_client_has_a_credential() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let poll = mio::Poll::new().unwrap();
        let registry = Arc::new(poll.registry().try_clone().unwrap());
        let endpoints = [listener.local_addr().unwrap().to_string()];
        let mut driver =
            Driver::connect(&endpoints, None, Registration { registry, first_token: Token(0) })
                .unwrap();
        let now = Instant::ZERO;
        driver.dispatcher.connect(now);
        driver.turn(now);
        let hello = ServerHello {
            cluster: Some(ClusterId(1)),
            node: NodeId(1),
            cluster_time: ClusterTime::ZERO,
            revision: Revision::FIRST,
            index: LogIndex(1),
            term: Term(1),
            leader: None,
            members: Vec::new(),
            cluster_version: 1,
            protocol_version: kvstore_protocol::hello::PROTOCOL_VERSION,
            election_timeout_ms: 150,
        };
        driver.dispatcher.on_connected(now, *driver.links.keys().next().unwrap(), &hello);
        driver.turn(now);
        assert!(driver.dispatcher.is_connected());

        driver.set_tls(TestCa::new().client("alice"));
        driver.turn(now);
        assert!(driver.links.is_empty());
    }
}
