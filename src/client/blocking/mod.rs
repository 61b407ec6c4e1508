//! The blocking [`Client`]: each call drives a [`Session`] over TCP on the caller's thread.

/// Takes what an answer is asked for, if it is that answer.
macro_rules! part {
    ($response:pat => $part:expr) => {
        |body| match body {
            $response => Some($part),
            _ => None,
        }
    };
}

mod backups;
mod check;
mod members;
mod statuses;

use std::thread;

use bytes::Bytes;

pub use self::backups::BackupChunk;
use self::check::{check_endpoints, check_key, check_operation, check_size};
pub use self::statuses::NodeView;
use super::core::session::{Action, Completion, Session};
use super::core::{Error, LinkId, Reply, WriteId};
use super::driver::connection::ServerFrame;
use super::driver::{ConnectionEvent, NodeConnections};
use crate::time::{Clock, Duration, Instant};
use crate::tls::Credential;
use crate::types::{ClientId, NodeId};
use crate::wire::MAX_KEY_BYTES;
use crate::wire::client::{
    MAX_SCAN_PAIRS, Operation, Outcome, Request, RequestBody, ResponseBody, SessionInfo,
};

/// How to reach a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// `HOST:PORT` of at least one node, in order of preference for reads. One that lives is
    /// enough: it tells of the others. Endpoints of different clusters give [`Error::DifferentClusters`].
    pub endpoints: Vec<String>,
    /// How long a call may take, retries and fail-over included.
    pub timeout: Duration,
    /// Who this client is, for nodes that speak TLS.
    pub tls: Option<Credential>,
}

impl Options {
    /// These endpoints, and a timeout of 5 seconds.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Self {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        Self { endpoints, timeout: Duration::from_secs(5), tls: None }
    }

    /// The same with another timeout.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// The same over TLS, as whoever this credential is for.
    #[must_use]
    pub fn with_tls(self, credential: Credential) -> Self {
        Self { tls: Some(credential), ..self }
    }
}

/// What a compare-and-set came to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The value was as expected, and is the new one now.
    Set,
    /// It was another.
    Mismatch {
        /// The value as it was, cut to 1 KiB; `None` if the key was absent.
        current: Option<Bytes>,
        /// Whether `current` was cut.
        truncated: bool,
    },
}

/// Some rows of a scan, all of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// Keys and values, in byte order of the keys.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// Whether there are more after the last of them.
    pub more: bool,
}

/// How long a call waits before what keeps it is told of.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// A blocking client of one cluster.
///
/// It makes a session for itself with its first write, and closes it when it is dropped, where
/// that is safe. Connections are made when they are needed, and kept; a client that goes on asking connects to all
/// members. Nothing happens on connections between the calls. To use one from several threads, make one client per thread.
#[derive(Debug)]
pub struct Client {
    session: Session,
    connections: NodeConnections,
    clock: Clock,
    timeout: Duration,
    error_callback: Option<fn(&Error)>,
}

/// The calls.
impl Client {
    /// A client for these endpoints. It waits for nothing: the first call connects, within its own
    /// timeout.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no endpoint, or one is not `HOST:PORT`; [`Error::Unreachable`] if this
    /// process may not open anything more.
    #[expect(clippy::disallowed_methods, reason = "draws the seed for the deterministic session")]
    pub fn connect(options: Options) -> Result<Self, Error> {
        check_endpoints(&options.endpoints)?;
        let no_poll = |error| Error::Unreachable(format!("this process can open nothing more: {error}"));
        Ok(Self {
            session: Session::new(&options.endpoints, rand::random()),
            connections: NodeConnections::new(options.tls).map_err(no_poll)?,
            clock: Clock::start(),
            timeout: options.timeout,
            error_callback: None,
        })
    }

    /// Changes the timeout of the calls that follow.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Uses `credential` for new connections. Open connections stay open. A credential from [`Credential::read`] reloads
    /// its files for each new connection, so a renewal in place does not need this call.
    pub fn set_tls(&mut self, credential: Credential) {
        self.connections.tls = Some(credential);
    }

    /// Has this called once in each call that lasts for more than a second, with what keeps it: people may act on that
    /// before the timeout is over.
    pub fn on_retryable_error(&mut self, error_callback: fn(&Error)) {
        self.error_callback = Some(error_callback);
    }

    /// Sets a key.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Reply<()>, Error> {
        let operation = Operation::Put { key: copy(key), value: copy(value) };
        Ok(self.write(operation)?.map(|_| ()))
    }

    /// Removes a key; whether it was there.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<Reply<bool>, Error> {
        let reply = self.write(Operation::Delete { key: copy(key) })?;
        Ok(reply.map(|outcome| outcome == Outcome::Done))
    }

    /// Sets a key if it has this value; with `None`, if it is absent.
    pub fn compare_and_set(
        &mut self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        new: impl AsRef<[u8]>,
    ) -> Result<Reply<Comparison>, Error> {
        let expected = expected.map(Bytes::copy_from_slice);
        let reply = self.write(Operation::CompareAndSet { key: copy(key), expected, new: copy(new) })?;
        Ok(reply.map(Comparison::of))
    }

    /// Ends another client's session; whether there was one.
    pub fn close_session(&mut self, client: ClientId) -> Result<Reply<bool>, Error> {
        let reply = self.write(Operation::CloseSession { client })?;
        Ok(reply.map(|outcome| outcome == Outcome::Done))
    }

    /// Any write, under this client's own session.
    pub fn write(&mut self, operation: Operation) -> Result<Reply<Outcome>, Error> {
        self.write_under(None, operation)
    }

    /// Writes under the caller's own name for the write, which may have been sent before: it is
    /// applied once, and the result is the first one's.
    pub fn write_as(&mut self, identity: WriteId, operation: Operation) -> Result<Reply<Outcome>, Error> {
        self.write_under(Some(identity), operation)
    }

    /// A key's value; linearizable, from the first endpoint that answers.
    pub fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Reply<Option<Bytes>>, Error> {
        self.get_from(key, false)
    }

    /// A key's value as the endpoint has it, perhaps an old one; see [`Reply::revision`].
    pub fn get_stale(&mut self, key: impl AsRef<[u8]>) -> Result<Reply<Option<Bytes>>, Error> {
        self.get_from(key, true)
    }

    /// One page of the rows whose keys begin with `prefix` and come after `after`, at most `limit`
    /// of them, and at most 10,000 or 1 MiB; linearizable. An empty `after` is the same as `None`.
    pub fn scan(
        &mut self,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
        limit: u32,
    ) -> Result<Reply<ScanPage>, Error> {
        check_size("prefix", prefix.as_ref(), MAX_KEY_BYTES)?;
        check_size("`after` key", after.unwrap_or_default(), MAX_KEY_BYTES)?;
        // Every key sorts after the empty string, which the protocol does not accept as a key.
        let after = after.filter(|after| !after.is_empty()).map(Bytes::copy_from_slice);
        let limit = limit.min(MAX_SCAN_PAIRS);
        let body = RequestBody::Scan { prefix: copy(prefix), after, limit, stale: false };
        self.call(body, part!(ResponseBody::Pairs { pairs, more } => ScanPage { pairs, more }))
    }

    /// Asks the leader to hand over to node `to`; returns once that one leads.
    pub fn transfer(&mut self, to: NodeId) -> Result<Reply<()>, Error> {
        self.call(RequestBody::Transfer { to }, |body| {
            matches!(body, ResponseBody::Transferred).then_some(())
        })
    }

    /// The named sessions.
    pub fn sessions(&mut self) -> Result<Reply<Vec<SessionInfo>>, Error> {
        self.call(RequestBody::ListSessions, part!(ResponseBody::Sessions(sessions) => sessions))
    }

    fn get_from(&mut self, key: impl AsRef<[u8]>, stale: bool) -> Result<Reply<Option<Bytes>>, Error> {
        check_key(key.as_ref())?;
        self.call(RequestBody::Get { key: copy(key), stale }, part!(ResponseBody::Value(value) => value))
    }

    fn write_under(
        &mut self,
        identity: Option<WriteId>,
        operation: Operation,
    ) -> Result<Reply<Outcome>, Error> {
        check_operation(&operation)?;
        let now = self.clock.now();
        self.session.begin_write(now, now + self.timeout, operation, identity);
        Ok(reply(self.drive()?, part!(ResponseBody::Written { outcome, .. } => outcome)))
    }

    fn call<T>(
        &mut self,
        body: RequestBody,
        take: impl FnOnce(ResponseBody) -> Option<T>,
    ) -> Result<Reply<T>, Error> {
        let now = self.clock.now();
        self.session.begin(now, now + self.timeout, body);
        Ok(reply(self.drive()?, take))
    }
}

/// So often at most a call looks for what came before it: a node that never ends to talk must not keep it.
const FIRST_LOOKS: usize = 16;

/// Driving the session.
impl Client {
    /// Does what the session says until the request is over.
    fn drive(&mut self) -> Result<Completion, Error> {
        // Takes in what happened since the last call: behind a late answer may stand that its connection ended.
        for _ in 0..FIRST_LOOKS {
            if !self.wait(Instant::ZERO) {
                break;
            }
        }
        let mut report_at = self.error_callback.map_or(Instant::MAX, |_| self.clock.now() + LONG_WAIT);
        loop {
            match self.session.pull(self.clock.now()) {
                Action::Dial { link, address } => self.dial(link, address),
                Action::Send { link, request } => self.send(link, &request),
                Action::Close { link } => _ = self.connections.close(link),
                Action::Wait { until } => {
                    self.wait(until.min(report_at));
                    if report_at <= self.clock.now() {
                        report_at = Instant::MAX;
                        self.error_callback.iter().for_each(|error_callback| {
                            self.session.hindrance().iter().for_each(error_callback)
                        });
                    }
                }
                Action::Finished(result) => return result,
            }
        }
    }

    fn dial(&mut self, link: LinkId, address: String) {
        if let Err(error) = self.connections.dial(link, address) {
            let why = format!("no thread to dial with: {error}");
            self.session.on_lost(self.clock.now(), link, why.as_str());
        }
    }

    fn send(&mut self, link: LinkId, request: &Request) {
        let flushed = match self.connections.get_mut(link) {
            Some(connection) => {
                connection.queue(request);
                connection.flush()
            }
            None => Err(vec![request.id]),
        };
        self.on_news(link, ConnectionEvent::Flushed(flushed));
    }

    /// Waits for news until then, and says whether there was any.
    fn wait(&mut self, until: Instant) -> bool {
        let timeout = until.since(self.clock.now());
        let news = self.connections.wait(timeout);
        let is_any = !news.is_empty();
        news.into_iter().for_each(|(link, news)| self.on_news(link, news));
        is_any
    }

    fn on_news(&mut self, link: LinkId, news: ConnectionEvent) {
        let (session, now) = (&mut self.session, self.clock.now());
        match news {
            ConnectionEvent::Frame(ServerFrame::ServerHello(server_hello)) => {
                session.on_connected(now, link, &server_hello)
            }
            ConnectionEvent::Frame(ServerFrame::Response(response)) => {
                session.on_response(now, link, response)
            }
            ConnectionEvent::Flushed(Ok(true)) | ConnectionEvent::Progress => session.on_progress(now, link),
            ConnectionEvent::Flushed(Ok(false)) => {}
            ConnectionEvent::Flushed(Err(not_sent)) => {
                not_sent.into_iter().for_each(|request| session.on_not_sent(now, link, request));
            }
            ConnectionEvent::Lost(why) => {
                let not_sent = self.connections.close(link);
                not_sent.into_iter().for_each(|request| session.on_not_sent(now, link, request));
                session.on_lost(now, link, why);
            }
        }
    }
}

impl Drop for Client {
    /// Closes the session, without waiting for the answer; a panic leaves it to end by itself.
    fn drop(&mut self) {
        if thread::panicking() {
            return;
        }
        self.wait(Instant::ZERO); // what nobody has read would reset the connection at its close
        if let Some((link, request)) = self.session.farewell() {
            self.send(link, &request);
        }
    }
}

impl Comparison {
    /// What the outcome of a compare-and-set says.
    #[must_use]
    pub fn of(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Done => Comparison::Set,
            Outcome::Mismatch { current, truncated } => Comparison::Mismatch { current, truncated },
            Outcome::NotFound => Comparison::Mismatch { current: None, truncated: false },
        }
    }
}

/// Takes the part of an answer that the question calls for; the session let no other pass.
fn reply<T>(response: Completion, take: impl FnOnce(ResponseBody) -> Option<T>) -> Reply<T> {
    response.map(|body| take(body).expect("the session accepts only answers to the question"))
}

fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
