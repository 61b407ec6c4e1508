//! Leases: the single requests, and a [`Lease`] that renews itself.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::{Client, copy, now};
use crate::client::core::{Error, Reply};
use crate::types::LeaseId;
use crate::wire::client::{LeaseInfo, Operation, Outcome, Put, RequestBody, ResponseBody, StoreError, Txn};

/// A [`Lease`] is renewed this many times per TTL, so that one renewal can fail or be late without harm.
const RENEWALS_PER_TTL: u32 = 3;
/// [`Lease::deadline`] is early by the TTL divided by this number, in case the local clock runs slower than
/// the leader's.
const CLOCK_MARGIN_DIVISOR: u32 = 20;
/// The pause before a lease or a lock repeats a call that failed. It only matters for errors that are
/// returned immediately, since a call retries by itself until its timeout.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Leases.
impl Client {
    /// Grants a lease that expires, and has its keys deleted, unless it is renewed within every `ttl`. See
    /// [`Client::lease`] for one that renews itself.
    ///
    /// # Errors
    /// [`Error::Store`] if `ttl` is below 500 ms or too large.
    pub fn grant_lease(&self, ttl: Duration) -> Result<Reply<LeaseId>, Error> {
        // Round up, so that the lease never ends earlier than the caller expects.
        let ttl_ms = u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        let reply = self.write(Operation::GrantLease { id: LeaseId::NONE, ttl_ms })?;
        reply.try_map(part!(Outcome::LeaseGranted { id, .. } => id))
    }

    /// Sets `key` to `value`, and has the key deleted when `lease` ends.
    ///
    /// # Errors
    /// [`Error::Store`] if the lease does not exist. Otherwise the same as [`Client::put`].
    pub fn put_with_lease(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: LeaseId,
    ) -> Result<Reply<()>, Error> {
        let put = Put::new(copy(key), copy(value)).with_lease(lease);
        Ok(self.txn(Txn::default().then(put))?.map(|_| ()))
    }

    /// Renews a lease once, and returns its TTL. The lease then lives for at least that long, counted from
    /// the start of this call.
    ///
    /// # Errors
    /// [`StoreError::LeaseNotFound`] if the lease has expired or was revoked.
    pub fn renew_lease(&self, id: LeaseId) -> Result<Reply<Duration>, Error> {
        let take = part!(ResponseBody::LeaseRenewed { ttl_ms } => Duration::from_millis(ttl_ms));
        self.call(RequestBody::RenewLease { id }, take)
    }

    /// Ends a lease, and deletes its keys at one revision.
    ///
    /// # Errors
    /// [`StoreError::LeaseNotFound`] if the lease has already expired or was revoked.
    pub fn revoke_lease(&self, id: LeaseId) -> Result<Reply<()>, Error> {
        Ok(self.write(Operation::RevokeLease { id })?.map(|_| ()))
    }

    /// Returns the TTL and remaining time of a lease, or `None` if it does not exist. With `keys`, also lists
    /// its keys, which requires permission to read them.
    pub fn lease_info(&self, id: LeaseId, keys: bool) -> Result<Reply<Option<LeaseInfo>>, Error> {
        self.call(RequestBody::LeaseInfo { id, keys }, part!(ResponseBody::Lease(info) => info))
    }

    /// Lists the ids of all leases.
    pub fn leases(&self) -> Result<Reply<Vec<LeaseId>>, Error> {
        self.call(RequestBody::ListLeases, part!(ResponseBody::Leases(ids) => ids))
    }

    /// Grants a lease, and renews it in the background until the returned value is dropped.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use kvstore::client::{Client, Options};
    /// # let client = Client::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let lease = client.lease(Duration::from_secs(10))?;
    /// client.put_with_lease("services/web/1", "10.0.0.7:80", lease.id())?;
    /// // The key exists until `lease` is dropped, or for about 10 seconds after this process dies.
    /// # Ok::<(), kvstore::client::Error>(())
    /// ```
    ///
    /// # Errors
    /// The same as [`Client::grant_lease`].
    pub fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let sent = now();
        Lease::start(self, self.grant_lease(ttl)?.value, ttl, sent)
    }
}

/// A lease that a background thread renews, from [`Client::lease`]. Dropping it revokes the lease.
///
/// Renewals continue through an outage of any length, because the cluster's clock stands still while it has
/// no leader and the lease may well survive.
#[derive(Debug)]
#[must_use = "dropping a lease revokes it"]
pub struct Lease {
    renewal: Arc<Renewal>,
    /// `None` once the lease has been revoked.
    thread: Option<JoinHandle<()>>,
}

/// The part of a [`Lease`] that it shares with its thread.
#[derive(Debug)]
struct Renewal {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    state: Mutex<RenewalState>,
    stopped: Condvar,
}

#[derive(Debug)]
struct RenewalState {
    /// When the last successful renewal, or else the grant, was first sent. The time of the response would be
    /// unsafe: the cluster starts counting at some point between the two.
    sent: Instant,
    /// Whether renewals have stopped, because the lease is gone or is no longer wanted.
    is_stopped: bool,
}

impl Lease {
    fn start(client: &Client, id: LeaseId, ttl: Duration, sent: Instant) -> Result<Self, Error> {
        let state = Mutex::new(RenewalState { sent, is_stopped: false });
        let renewal = Arc::new(Renewal { client: client.clone(), id, ttl, state, stopped: Condvar::new() });
        let shared = Arc::clone(&renewal);
        let thread = thread::Builder::new().name("kvstore-lease".into()).spawn(move || shared.run());
        let thread = thread.map_err(|error| Error::Busy(format!("cannot start a thread: {error}")))?;
        Ok(Self { renewal, thread: Some(thread) })
    }

    /// Returns the id with which keys are attached to this lease.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.renewal.id
    }

    /// Returns the time before which the lease cannot expire. Each successful renewal moves it to 95% of the
    /// TTL after that renewal was sent. Any client with permission can still revoke the lease earlier.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let ttl = self.renewal.ttl;
        self.renewal.state().sent + (ttl - ttl / CLOCK_MARGIN_DIVISOR)
    }

    /// Waits up to `timeout` for a renewal to find that the lease has expired or was revoked, and returns
    /// whether one has. A client that cannot reach the cluster never finds out, so use [`Lease::deadline`] to
    /// decide whether the lease can be relied on.
    #[must_use]
    pub fn wait_ended(&self, timeout: Duration) -> bool {
        self.renewal.wait_stopped(timeout)
    }

    /// Revokes the lease, which deletes its keys. Unlike dropping it, this reports a failure.
    ///
    /// # Errors
    /// The same as [`Client::revoke_lease`]. The lease is no longer renewed, so it expires in any case.
    pub fn revoke(mut self) -> Result<(), Error> {
        self.end()
    }

    /// Renews the lease immediately if the background thread is overdue, as it is after an outage.
    pub(super) fn catch_up(&self) -> Result<(), Error> {
        let sent = self.renewal.state().sent;
        if now() < sent + self.renewal.ttl / 2 { Ok(()) } else { self.renewal.renew() }
    }

    /// Stops renewing the lease, so that it expires.
    pub(super) fn abandon(&self) {
        self.renewal.stop();
    }

    fn end(&mut self) -> Result<(), Error> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        self.renewal.stop();
        let revoked = self.renewal.client.revoke_lease(self.id());
        // Wait for the thread to drop its clone of the client, since the last clone closes the session.
        _ = thread.join();
        revoked.map(|_| ())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        _ = self.end();
    }
}

impl Renewal {
    fn run(&self) {
        let mut pause = Duration::ZERO;
        loop {
            let due = self.state().sent + self.ttl / RENEWALS_PER_TTL;
            if self.wait_stopped(due.saturating_duration_since(now()).max(pause)) {
                return;
            }
            pause = if self.renew().is_ok() { Duration::ZERO } else { RETRY_PAUSE };
        }
    }

    fn renew(&self) -> Result<(), Error> {
        let sent = now();
        let result = self.client.renew_lease(self.id);
        match result {
            Ok(_) => {
                let mut state = self.state();
                state.sent = state.sent.max(sent);
            }
            Err(Error::Store(StoreError::LeaseNotFound(_))) => self.stop(),
            Err(_) => {}
        }
        result.map(|_| ())
    }

    fn stop(&self) {
        self.state().is_stopped = true;
        self.stopped.notify_all();
    }

    fn wait_stopped(&self, timeout: Duration) -> bool {
        let waited = self.stopped.wait_timeout_while(self.state(), timeout, |state| !state.is_stopped);
        waited.unwrap_or_else(PoisonError::into_inner).0.is_stopped
    }

    fn state(&self) -> MutexGuard<'_, RenewalState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
