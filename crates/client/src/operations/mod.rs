//! The client's operations, each written once, as an `async fn` of [`AsyncClient`].

/// Builds a closure that extracts a value from a matching response body, and returns `None` for any
/// other body.
macro_rules! part {
    ($response:pat => $part:expr) => {
        |body| match body {
            $response => Some($part),
            _ => None,
        }
    };
}
pub(crate) use part;

mod backup;
mod certificates;
mod change_log;
mod deadline;
mod elections;
mod instance;
mod leases;
mod locks;
mod members;
mod mirror;
mod ranges;
mod registrations;
mod replacement;
mod statuses;
mod steps;
mod transactions;
mod ttls;
mod update;
mod update_queues;
mod users;
mod watches;

use std::fmt;
use std::ops::ControlFlow;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClientId, ClusterId, LeaseId};
use kvstore_protocol::client::users::Secret;
use kvstore_protocol::client::{Operation, Outcome, RequestBody, ResponseBody};
use kvstore_tls::Credential;

pub(crate) use self::backup::Destination;
pub use self::backup::{Backup, BackupError, BackupOptions, BackupProgress};
pub use self::change_log::ChangeLog;
pub use self::deadline::Deadline;
pub use self::elections::AsyncObserver;
use self::instance::Instance;
pub use self::leases::AsyncLease;
pub use self::locks::AsyncLock;
pub use self::members::{Member, MemberChange, MemberGoal, MemberRole, Members, PendingChange};
pub use self::mirror::{AsyncMirror, MirrorSnapshot};
pub use self::ranges::AsyncScan;
pub use self::registrations::AsyncRegistration;
pub use self::replacement::{KeyChange, Replacement};
pub use self::statuses::NodeView;
pub use self::transactions::DELETE_ALL_ADVICE;
pub use self::update::Update;
pub use self::users::GRANT_ADVICE;
pub use self::watches::AsyncWatcher;
use super::core::dispatcher::{CallId, CallResult, DEFAULT_TIMEOUT};
use super::core::{Error, Pager, Rejection, Reply, Result, WriteId};
use super::driver::Driver;
use super::shared::{LocalNode, Mode, Shared, Unsent};

/// The settings for [`AsyncClient::connect`] and [`Client::connect`](super::Client::connect).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The address of at least one node, in order of preference for reads. One live node is
    /// enough, because the client learns the other members from it. If the endpoints belong to
    /// different clusters, calls fail with [`Error::DifferentClusters`].
    ///
    /// | form | without [`tls`](Self::tls) | with it |
    /// |---|---|---|
    /// | `HOST:PORT` | plain TCP | TLS |
    /// | `http://HOST:PORT` | plain TCP | an error |
    /// | `https://HOST:PORT` | TLS with the system's CAs | TLS |
    ///
    /// The scheme of one endpoint applies to all nodes. An IPv6 address needs brackets.
    pub endpoints: Vec<String>,
    /// The time limit for each call, including retries and failover.
    pub timeout: Duration,
    /// The CAs that the client trusts, and its certificate. `None` means plain TCP, unless an
    /// endpoint starts with `https://`.
    pub tls: Option<Credential>,
    /// The name and the password of the client's user. See [`with_user`](Self::with_user).
    pub user: Option<(String, Secret)>,
    /// The node in this process that has created these options.
    pub(crate) local_node: Option<LocalNode>,
}

impl Options {
    /// Creates options for these [`endpoints`](Self::endpoints), with a timeout of 20 seconds.
    /// That is enough for a write to disks whose syncs take 5 seconds.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Self {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        Self { endpoints, timeout: DEFAULT_TIMEOUT, tls: None, user: None, local_node: None }
    }

    /// Sets the time limit for each call, including retries and failover.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the user for a cluster that has authentication on. Without one, the client is the user
    /// that its certificate names.
    ///
    /// The client logs in when a node first asks for it, and again whenever its token has ended. If
    /// the password is wrong, calls fail with
    /// [`AuthError::WrongPassword`](crate::AuthError::WrongPassword).
    #[must_use]
    pub fn with_user(self, name: impl Into<String>, password: impl AsRef<[u8]>) -> Self {
        Self { user: Some((name.into(), Secret::new(password))), ..self }
    }

    /// Enables TLS with `credential`. Each node's certificate must be valid for the host at which
    /// the client dials it. `None` means plain TCP, unless an endpoint starts with `https://`.
    #[must_use]
    pub fn with_tls(self, credential: impl Into<Option<Credential>>) -> Self {
        Self { tls: credential.into(), ..self }
    }
}

/// How recent the result of a read must be. See [`AsyncClient::with_consistency`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// The read reflects every write that was acknowledged before the call. It needs a majority of
    /// the nodes.
    #[default]
    Linearizable,
    /// The read uses the local state of the first reachable endpoint, which needs no leader. The
    /// result may be out of date: [`Reply::revision`] says how recent it is.
    Stale,
}

/// The result of [`AsyncClient::compare_and_set`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The key had the expected value and was set to the new one.
    Set,
    /// The key did not have the expected value and was left unchanged.
    #[non_exhaustive]
    Mismatch {
        /// The key's actual value, truncated to 1 KiB, or `None` if the key does not exist.
        current: Option<Bytes>,
        /// Whether `current` holds only the first 1 KiB of the value.
        truncated: bool,
    },
}

/// How long a call may run before the client reports what is delaying it.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// A client for one cluster, whose futures run on any executor. [`Client`](super::Client) is its
/// blocking form.
///
/// Any number of tasks can use a client at the same time, by reference or through clones. All
/// clones share their connections. Calls that overlap may take effect in any order, and a slow or
/// failed call does not affect the others. Connections are opened on demand and reused, and a
/// long-lived client gradually connects to all members. One background thread polls the
/// connections, wakes the futures, renews the leases and keeps the member list current. The futures
/// are `Send`, and polling one never waits for the network.
///
/// The client opens a session with its first write, so that retried writes are applied only once.
/// Dropping the last clone closes its sessions if that is safe.
///
/// A key is 1 byte to 4 KiB long, and a value at most 10 MiB. An empty key fails with
/// [`Error::Store`], and an oversized key or value with [`TooLarge`](crate::Rejection::TooLarge).
/// Any write can fail with [`Error::Unknown`], which means that it may have been applied.
///
/// # Cancellation
///
/// A future sends nothing before its first poll, and may be dropped at any time without waiting.
///
/// - A dropped write is no longer retried, and does not delay later writes. Its outcome is unknown:
///   it is applied once or not at all, possibly after writes that start later. To be able to learn
///   the outcome, use [`with_write_id`](Self::with_write_id), and repeat the call with the same id.
/// - A dropped [`lease`](Self::lease), [`grant_lease`](Self::grant_lease) or [`lock`](Self::lock)
///   revokes its lease in the background, which also leaves the queue or releases the lock. A
///   revocation that has started continues. If the cluster does not respond within the timeout, the
///   lease expires instead.
/// - Dropping the future of a stream's `next` loses no item.
#[derive(Clone, Debug)]
pub struct AsyncClient {
    instance: Arc<Instance>,
    timeout: Duration,
    consistency: Consistency,
    write_id: Option<WriteId>,
    /// The user that logs in with a password.
    login: Option<Arc<(String, Secret)>>,
    error_callback: Option<Arc<ErrorCallback>>,
}

/// The callback of [`AsyncClient::on_retryable_error`].
struct ErrorCallback(Box<dyn Fn(&Error) + Send + Sync>);

// The callback runs outside the client's lock, so its panic leaves the client usable.
impl RefUnwindSafe for ErrorCallback {}

impl fmt::Debug for ErrorCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ErrorCallback")
    }
}

/// Configuration, reads and writes.
impl AsyncClient {
    /// Creates a client without blocking. The first request opens a connection, within that
    /// request's timeout.
    ///
    /// # Errors
    /// [`Invalid`](crate::Rejection::Invalid) if there is no [endpoint](Options::endpoints), one is
    /// malformed, or an `http://` endpoint is combined with an `https://` one or with TLS.
    /// [`Error::OutOfResources`] if the process is out of file descriptors or threads.
    pub fn connect(options: Options) -> Result<Self> {
        Self::new(options, Mode::Async)
    }

    pub(super) fn new(options: Options, mode: Mode) -> Result<Self> {
        Ok(Self {
            timeout: options.timeout,
            consistency: Consistency::default(),
            write_id: None,
            login: options.user.clone().map(Arc::new),
            error_callback: None,
            instance: Instance::new(options, mode)?,
        })
    }

    /// Makes every current and later wait of this client and its clones fail with
    /// [`Error::Cancelled`], whether it is for a lock, an election or a change of the members. Calls
    /// that the timeout limits still finish, and what the client has returned stays usable.
    pub fn close(&self) {
        self.instance.closing.cancel();
    }

    /// See [`unstable::client_in_child`](crate::unstable::client_in_child).
    pub(crate) fn in_child(&self) -> Result<Self> {
        Ok(Self { instance: self.instance.in_child()?, ..self.clone() })
    }

    /// Returns a clone that has this time limit for each call, including retries and failover.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a clone that reads keys with this consistency, in [`get`](Self::get),
    /// [`get_pair`](Self::get_pair), [`range`](Self::range), [`scan`](Self::scan), a read-only
    /// [`txn`](Self::txn) and the start of a [`mirror`](Self::mirror). It does not affect writes, leases, locks, elections or watches, nor a
    /// transaction that has a [write id](Self::with_write_id).
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { consistency, ..self.clone() }
    }

    /// Returns a clone for one write, which it sends under `id`. The id comes from
    /// [`Error::Unknown`], or the caller chooses it. See the [example](crate).
    ///
    /// If the same call with the same arguments was already applied under `id`, even by another
    /// process, it returns its original result and is not applied again. A different write fails
    /// with [`Error::SequenceReused`]. During an outage, the call fails with [`Error::Unknown`], even
    /// if it has reached no node.
    ///
    /// [`lease`](Self::lease), locks and elections ignore `id`. They take several writes, and are
    /// safe to repeat without it, because the lease of a failed call is not renewed.
    #[must_use]
    pub fn with_write_id(&self, id: WriteId) -> Self {
        Self { write_id: Some(id), ..self.clone() }
    }

    /// Sets the time limit for each later call, including retries and failover. Existing clones
    /// keep theirs.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Uses `credential` from now on, also for clones. The open connections are replaced once their
    /// calls have finished. A credential from [`Credential::read`] reloads its files, so this call
    /// is not needed after those files are overwritten with renewed ones.
    pub fn set_tls(&self, credential: Credential) {
        self.shared().lock().driver.set_tls(credential);
    }

    /// Sets how often this client and its clones ask a node for the current members, even while
    /// idle. That lets them follow a cluster whose members are all replaced at new addresses. The
    /// default is 10 seconds, and the minimum 10 ms. `Duration::MAX` turns this off.
    pub fn set_member_refresh(&self, interval: Duration) {
        self.shared().update(|state| state.driver.set_member_refresh(interval));
    }

    /// Sets a callback that reports why a call is slow, so that a user can act before the timeout
    /// expires. It runs at most once per call, after one second, and only if the cause is known.
    /// Later clones share it.
    pub fn on_retryable_error(&mut self, callback: impl Fn(&Error) + Send + Sync + 'static) {
        self.error_callback = Some(Arc::new(ErrorCallback(Box::new(callback))));
    }

    /// Sets `key` (1 byte to 4 KiB) to `value` (at most 10 MiB). The write is applied at most once,
    /// even if it is retried.
    ///
    /// # Errors
    /// After [`Error::Unknown`] the write may have been applied. After any other error it was not.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Reply<()>> {
        let operation = Operation::Put { key: copy(key), value: copy(value), ttl_ms: None };
        Ok(self.write(operation).await?.map(|_| ()))
    }

    /// Deletes `key`, and returns whether it existed.
    ///
    /// # Errors
    /// After [`Error::Unknown`] the key may have been deleted. After any other error it was not.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Reply<bool>> {
        let reply = self.write(Operation::Delete { key: copy(key) }).await?;
        Ok(reply.map(|outcome| outcome == Outcome::Done))
    }

    /// Atomically sets `key` to `new` if its current value is `expected`. With `expected` set to
    /// `None`, sets the key only if it does not exist. A mismatch is not an error: it is returned
    /// as [`Comparison::Mismatch`]. From cluster version 0.6 on, the key keeps its lease.
    ///
    /// # Errors
    /// After [`Error::Unknown`] the write may have been applied. After any other error it was not.
    pub async fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        new: impl AsRef<[u8]>,
    ) -> Result<Reply<Comparison>> {
        self.set_if(copy(key), expected, copy(new), None).await
    }

    async fn set_if(
        &self,
        key: Bytes,
        expected: Option<&[u8]>,
        new: Bytes,
        ttl_ms: Option<u64>,
    ) -> Result<Reply<Comparison>> {
        let expected = expected.map(Bytes::copy_from_slice);
        let operation = Operation::CompareAndSet { key, expected, new, ttl_ms };
        self.write(operation).await?.try_map(|outcome| match outcome {
            Outcome::Done => Some(Comparison::Set),
            Outcome::Mismatch { current, truncated } => {
                Some(Comparison::Mismatch { current, truncated })
            }
            _ => None,
        })
    }

    /// Adds `amount` to the decimal number in `key`, and returns the sum. A number is an optional
    /// minus sign and ASCII digits, which a line break may follow. A missing key counts as 0, and an
    /// existing one keeps its lease. Like every write, it is applied only once, however often the
    /// client has to retry it.
    ///
    /// # Errors
    /// [`Rejection::NotANumber`] or [`Rejection::Overflow`]. After [`Error::Unknown`] the write may
    /// have been applied. After any other error it was not.
    pub async fn add(&self, key: impl AsRef<[u8]>, amount: i64) -> Result<Reply<i64>> {
        self.add_to(copy(key), amount, None).await
    }

    async fn add_to(&self, key: Bytes, amount: i64, ttl_ms: Option<u64>) -> Result<Reply<i64>> {
        let reply = self.write(Operation::Add { key: key.clone(), amount, ttl_ms }).await?;
        let (reason, why) = match reply.value {
            Outcome::Sum(sum) => return Ok(reply.with_value(sum)),
            Outcome::NotANumber => (Rejection::NotANumber, "its value is not a decimal number"),
            Outcome::Overflow => (Rejection::Overflow, "its value or the sum exceeds 64 bits"),
            _ => return Err(Error::unexpected_result()),
        };
        Err(reason.error(format!("cannot add {amount} to \"{}\": {why}", key.escape_ascii())))
    }

    /// Closes the session of `client`, which discards its cached write results. Returns whether the
    /// session existed.
    pub async fn close_session(&self, client: ClientId) -> Result<Reply<bool>> {
        let reply = self.write(Operation::CloseSession { client }).await?;
        Ok(reply.map(|outcome| outcome == Outcome::Done))
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    ///
    /// By [default](Self::with_consistency), the read reflects every write acknowledged before the
    /// call. Any node can serve it, and the endpoints are tried in order.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Reply<Option<Bytes>>> {
        let body = RequestBody::Get { key: copy(key), stale: self.is_stale() };
        self.call(body, part!(ResponseBody::Value(value) => value)).await
    }

    /// Returns the value of `key` as text, like [`get`](Self::get).
    ///
    /// # Errors
    /// [`Error::NotText`] if the value is not UTF-8.
    pub async fn get_text(&self, key: impl AsRef<[u8]>) -> Result<Reply<Option<String>>> {
        let key = copy(key);
        let reply = self.get(&key).await?;
        let text = reply.value.as_deref().map(str::from_utf8).transpose();
        let text = text.map_err(|_| Error::NotText { key })?;
        Ok(reply.with_value(text.map(str::to_owned)))
    }

    /// Applies `operation` under the caller's write id, or else under one of this client's
    /// sessions.
    pub(crate) async fn write(&self, operation: Operation) -> Result<Reply<Outcome>> {
        let mut call = self.begin(|driver, now, deadline| {
            driver.write(now, deadline, operation.clone(), self.write_id.clone())
        })?;
        // If the future is dropped, a revocation continues, and so does a grant, so that its lease
        // can be revoked. That is unnecessary if the caller chose the write id or lease id, because
        // it can then find the lease again.
        call.outlives_future = match operation {
            Operation::GrantLease { id, .. } => id == LeaseId::NONE && self.write_id.is_none(),
            _ => matches!(operation, Operation::RevokeLease { .. }),
        };
        self.finish_write(call, &operation).await
    }

    /// Waits for the outcome of `call`, which applies `operation`.
    async fn finish_write(
        &self,
        call: RunningCall<'_>,
        operation: &Operation,
    ) -> Result<Reply<Outcome>> {
        let response = call.result().await?;
        let response = match Pager::after_write(operation, response)? {
            ControlFlow::Break(response) => response,
            ControlFlow::Continue(pager) => self.read_all(pager, false).await?,
        };
        response.try_map(part!(ResponseBody::Written { outcome, .. } => outcome))
    }

    pub(crate) async fn call<T>(
        &self,
        body: RequestBody,
        take: impl FnOnce(ResponseBody) -> Option<T>,
    ) -> Result<Reply<T>> {
        self.begin_request(body)?.result().await?.try_map(take)
    }

    fn begin_request(&self, body: RequestBody) -> Result<RunningCall<'_>> {
        self.begin(|driver, now, deadline| driver.request(now, deadline, body))
    }

    /// Sends the requests of `pager` one after another, each with the full timeout, and returns its
    /// response.
    async fn read_all(&self, mut pager: Pager, stale: bool) -> CallResult {
        loop {
            if let Some(response) = pager.on_result(self.call(pager.request(stale), Some).await)? {
                return Ok(response);
            }
        }
    }

    /// Starts a call with `begin`, which gets the current time and the call's deadline.
    fn begin(
        &self,
        begin: impl FnOnce(&mut Driver, Instant, Instant) -> Result<CallId>,
    ) -> Result<RunningCall<'_>> {
        let [call] =
            self.begin_together(|driver, now, deadline| Ok([begin(driver, now, deadline)?]))?;
        Ok(call)
    }

    /// Begins several calls like [`begin`](Self::begin), and sends their requests together.
    fn begin_together<const N: usize>(
        &self,
        begin: impl FnOnce(&mut Driver, Instant, Instant) -> Result<[CallId; N]>,
    ) -> Result<[RunningCall<'_>; N]> {
        let (begun, unsent) = self.shared().begin(|state| {
            let now = state.now();
            begin(&mut state.driver, now, now + self.timeout).map(|ids| (ids, now))
        });
        let (ids, began) = begun?;
        // Build each `RunningCall` outside the client's lock, because its destructor takes that lock.
        Ok(ids.map(|id| RunningCall {
            client: self,
            id,
            began,
            unsent,
            outlives_future: false,
            is_finished: false,
        }))
    }

    /// Returns a clone for the requests of a lease, lock or election. Those need current data, and
    /// a new id for each write.
    fn for_coordination(&self) -> Self {
        Self { consistency: Consistency::Linearizable, write_id: None, ..self.clone() }
    }

    fn is_stale(&self) -> bool {
        self.consistency == Consistency::Stale
    }

    /// Returns a clone whose timeout is the time that is left before `deadline`.
    fn until(&self, deadline: Instant) -> Self {
        self.with_timeout(deadline.since(self.now()))
    }

    async fn sleep_until(&self, until: Instant) {
        self.shared().wait(&[], until, |_| None::<()>).await;
    }

    /// Returns the cluster that this client has reached, if it has.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.instance.handle.cluster.get().map(|(cluster, _)| *cluster)
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.instance.handle.shared
    }

    fn now(&self) -> Instant {
        self.shared().lock().now()
    }
}

/// A call in progress. Dropping it cancels the call and discards its result, unless it
/// `outlives_future`.
struct RunningCall<'a> {
    client: &'a AsyncClient,
    id: CallId,
    began: Instant,
    unsent: Option<Unsent>,
    outlives_future: bool,
    is_finished: bool,
}

impl RunningCall<'_> {
    async fn result(mut self) -> CallResult {
        if let Some(ErrorCallback(callback)) = self.client.error_callback.as_deref() {
            if let Some(result) = self.wait(self.began + LONG_WAIT).await {
                return result;
            }
            // Release the lock before the callback runs, because it may block or use the client.
            let error = self.client.shared().lock().driver.dispatcher.blocking_error(self.id);
            if let Some(error) = error {
                callback(&error);
            }
        }
        self.wait(Instant::MAX).await.expect("the wait has no time limit")
    }

    async fn wait(&mut self, until: Instant) -> Option<CallResult> {
        if let Some(unsent) = self.unsent {
            unsent.send(self.client.shared()).await;
            self.unsent = None;
        }
        let id = self.id;
        let result = self.client.shared().wait(&[id], until, |state| state.take_result(id)).await;
        self.is_finished = result.is_some();
        result
    }
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        self.client.shared().clean_up(|state| {
            if self.outlives_future {
                state.detach(self.id, self.client.timeout);
            } else {
                state.driver.dispatcher.cancel(self.id);
                state.take_result(self.id);
            }
        });
    }
}

fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
