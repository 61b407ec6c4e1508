//! The blocking [`Client`]: each call drives a [`Session`] over TCP on the caller's thread.

/// Builds a closure that extracts a value from a matching response body, and returns `None` for any other
/// body.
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

/// The settings for [`Client::connect`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The `HOST:PORT` of at least one node, in order of preference for reads. One live node is enough,
    /// because the client learns the other members from it. If the endpoints belong to different clusters,
    /// calls fail with [`Error::DifferentClusters`].
    pub endpoints: Vec<String>,
    /// The time limit for each call, including retries and failover.
    pub timeout: Duration,
    /// The client's TLS key and certificate. `None` means plain TCP.
    pub tls: Option<Credential>,
}

impl Options {
    /// Creates options for these `HOST:PORT` endpoints, with a timeout of 5 seconds and no TLS.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Self {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        Self { endpoints, timeout: Duration::from_secs(5), tls: None }
    }

    /// Sets the time limit for each call, including retries and failover.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Enables TLS, and authenticates the client with `credential`.
    #[must_use]
    pub fn with_tls(self, credential: Credential) -> Self {
        Self { tls: Some(credential), ..self }
    }
}

/// The result of [`Client::compare_and_set`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The key had the expected value and was set to the new one.
    Set,
    /// The key did not have the expected value and was left unchanged.
    Mismatch {
        /// The key's actual value, truncated to 1 KiB, or `None` if the key does not exist.
        current: Option<Bytes>,
        /// Whether `current` holds only the first 1 KiB of the value.
        truncated: bool,
    },
}

/// One page of results from [`Client::scan`]. All of its pairs were read at the same revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// The key-value pairs, sorted bytewise by key.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// Whether more keys match. To fetch them, scan again with the last key of this page as `after`.
    pub more: bool,
}

/// How long a call may run before the client reports what is delaying it.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// A blocking client for one cluster.
///
/// The client opens a session with its first write, so that retried writes are applied only once. Dropping
/// the client closes the session if that is safe. Connections are opened on demand and reused, and a
/// long-lived client gradually connects to all members. Connections are idle between calls. Use one client
/// per thread.
///
/// A key is 1 byte to 4 KiB long, and a value at most 1 MiB. An empty key fails with [`Error::Invalid`], and
/// an oversized key or value with [`Error::TooLarge`]. Any write can fail with [`Error::Unknown`], which
/// means that it may have been applied.
#[derive(Debug)]
pub struct Client {
    session: Session,
    connections: NodeConnections,
    clock: Clock,
    timeout: Duration,
    error_callback: Option<fn(&Error)>,
}

/// Configuration, reads and writes.
impl Client {
    /// Creates a client without blocking. The first request opens a connection, within that request's
    /// timeout.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no endpoint or one is not `HOST:PORT`. [`Error::Unreachable`] if the
    /// process is out of file descriptors.
    #[expect(clippy::disallowed_methods, reason = "draws the seed for the deterministic session")]
    pub fn connect(options: Options) -> Result<Self, Error> {
        check_endpoints(&options.endpoints)?;
        let no_poll = |error| Error::Unreachable(format!("cannot open a socket: {error}"));
        Ok(Self {
            session: Session::new(&options.endpoints, rand::random()),
            connections: NodeConnections::new(options.tls).map_err(no_poll)?,
            clock: Clock::start(),
            timeout: options.timeout,
            error_callback: None,
        })
    }

    /// Sets the time limit for each later call, including retries and failover.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Uses `credential` for new connections. Open connections stay open. A credential from
    /// [`Credential::read`] reloads its files for each new connection, so this call is not needed after those
    /// files are overwritten with renewed ones.
    pub fn set_tls(&mut self, credential: Credential) {
        self.connections.tls = Some(credential);
    }

    /// Sets a callback that reports why a call is slow, so that a user can act before the timeout expires. It
    /// runs at most once per call, after one second, and only if the cause is known.
    pub fn on_retryable_error(&mut self, error_callback: fn(&Error)) {
        self.error_callback = Some(error_callback);
    }

    /// Sets `key` (1 byte to 4 KiB) to `value` (at most 1 MiB). The write is applied at most once, even if it
    /// is retried.
    ///
    /// # Errors
    /// After [`Error::Unknown`] the write may have been applied. After any other error it was not.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Reply<()>, Error> {
        let operation = Operation::Put { key: copy(key), value: copy(value) };
        Ok(self.write(operation)?.map(|_| ()))
    }

    /// Deletes `key`, and returns whether it existed.
    ///
    /// # Errors
    /// After [`Error::Unknown`] the key may have been deleted. After any other error it was not.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<Reply<bool>, Error> {
        let reply = self.write(Operation::Delete { key: copy(key) })?;
        Ok(reply.map(|outcome| outcome == Outcome::Done))
    }

    /// Atomically sets `key` to `new` if its current value is `expected`. With `expected` set to `None`, sets
    /// the key only if it does not exist. A mismatch is not an error: it is returned as
    /// [`Comparison::Mismatch`].
    ///
    /// # Errors
    /// After [`Error::Unknown`] the write may have been applied. After any other error it was not.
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

    /// Closes the session of `client`, which discards its cached write results. Returns whether the session
    /// existed.
    pub fn close_session(&mut self, client: ClientId) -> Result<Reply<bool>, Error> {
        let reply = self.write(Operation::CloseSession { client })?;
        Ok(reply.map(|outcome| outcome == Outcome::Done))
    }

    /// Applies `operation` under this client's session, and returns its outcome.
    ///
    /// # Errors
    /// After [`Error::Unknown`] the write may have been applied; retry it with [`Client::write_as`]. After
    /// any other error it was not applied.
    pub fn write(&mut self, operation: Operation) -> Result<Reply<Outcome>, Error> {
        self.write_under(None, operation)
    }

    /// Applies `operation` under a client id and sequence number that the caller chooses. If this write was
    /// already applied, even by another process, returns the original outcome without applying it again.
    ///
    /// # Errors
    /// [`Error::SequenceReused`] if the id was used for a different write. [`Error::Unknown`] if the write
    /// may have been applied.
    pub fn write_as(&mut self, identity: WriteId, operation: Operation) -> Result<Reply<Outcome>, Error> {
        self.write_under(Some(identity), operation)
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    ///
    /// The read is linearizable: it reflects every write acknowledged before the call. Any node can serve it,
    /// and the endpoints are tried in order.
    pub fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Reply<Option<Bytes>>, Error> {
        self.get_from(key, false)
    }

    /// Returns the value of `key` in the local state of the first reachable endpoint, or `None` if the key is
    /// not there. The value may be out of date: [`Reply::revision`] says how recent it is.
    pub fn get_stale(&mut self, key: impl AsRef<[u8]>) -> Result<Reply<Option<Bytes>>, Error> {
        self.get_from(key, true)
    }

    /// Returns one page of the key-value pairs whose keys start with `prefix` and sort after `after`.
    ///
    /// A page holds at most `limit` pairs, and never more than 10,000 pairs or 1 MiB. Each page is a separate
    /// linearizable read. An empty `after` is the same as `None`.
    ///
    /// # Errors
    /// [`Error::TooLarge`] if `prefix` or `after` is longer than 4 KiB.
    pub fn scan(
        &mut self,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
        limit: u32,
    ) -> Result<Reply<ScanPage>, Error> {
        check_size("prefix", prefix.as_ref(), MAX_KEY_BYTES)?;
        check_size("`after` key", after.unwrap_or_default(), MAX_KEY_BYTES)?;
        // Treat an empty `after` as `None`: every key sorts after the empty string, and the protocol does not
        // accept an empty key.
        let after = after.filter(|after| !after.is_empty()).map(Bytes::copy_from_slice);
        let limit = limit.min(MAX_SCAN_PAIRS);
        let body = RequestBody::Scan { prefix: copy(prefix), after, limit, stale: false };
        self.call(body, part!(ResponseBody::Pairs { pairs, more } => ScanPage { pairs, more }))
    }

    /// Transfers leadership to node `to`, and returns once that node is the leader.
    ///
    /// # Errors
    /// [`Error::TransferFailed`] if the leader rejected or aborted the transfer.
    pub fn transfer(&mut self, to: NodeId) -> Result<Reply<()>, Error> {
        self.call(RequestBody::Transfer { to }, |body| {
            matches!(body, ResponseBody::Transferred).then_some(())
        })
    }

    /// Lists the named sessions, which are those opened by writes under a caller-chosen client name.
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

/// How many times a call polls for events that arrived since the previous call, before it sends its request.
/// Without a limit, a node that never stops sending could stall the call.
const FIRST_LOOKS: usize = 16;

/// The event loop that drives the session.
impl Client {
    /// Performs the session's actions until the current request finishes.
    fn drive(&mut self) -> Result<Completion, Error> {
        // First process the events that arrived since the last call, so that the request is not sent on a
        // connection that is already closed. Poll repeatedly, because a late response may precede the close.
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
                            self.session.blocking_error().iter().for_each(error_callback)
                        });
                    }
                }
                Action::Finished(result) => return result,
            }
        }
    }

    fn dial(&mut self, link: LinkId, address: String) {
        if let Err(error) = self.connections.dial(link, address) {
            let why = format!("cannot start a dial thread: {error}");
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

    /// Waits for connection events up to `until`, passes them to the session, and returns whether there were
    /// any.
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
    /// Closes the session without waiting for the response. During a panic, leaves the session to expire.
    fn drop(&mut self) {
        if thread::panicking() {
            return;
        }
        // Read pending input first, because closing a socket with unread data resets the connection, which
        // could lose the request that closes the session.
        self.wait(Instant::ZERO);
        if let Some((link, request)) = self.session.close_request() {
            self.send(link, &request);
        }
    }
}

impl Comparison {
    /// Converts the outcome of an [`Operation::CompareAndSet`]. `NotFound` becomes a mismatch with no current
    /// value.
    #[must_use]
    pub fn of(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Done => Comparison::Set,
            Outcome::Mismatch { current, truncated } => Comparison::Mismatch { current, truncated },
            Outcome::NotFound => Comparison::Mismatch { current: None, truncated: false },
        }
    }
}

/// Extracts the result from a response body. The session has already checked that the body matches the
/// request.
fn reply<T>(response: Completion, take: impl FnOnce(ResponseBody) -> Option<T>) -> Reply<T> {
    response.map(|body| take(body).expect("the session accepts only responses that match the request"))
}

fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
