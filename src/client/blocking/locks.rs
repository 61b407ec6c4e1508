//! The blocking side of locks and elections. [`Contender`] has the recipe.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::leases::Lease;
use super::shared::State;
use super::watches::Watcher;
use super::{Client, copy};
use crate::client::core::dispatcher::{Contender, LockRequest, Standing};
use crate::client::core::{Changes, Error};
use crate::types::{LeaseId, Revision};
use crate::wire::client::{Compare, EventKind, KeyRange, KeyValue, Range, StoreError};

/// The pause before an observer repeats a read that failed. It only matters for errors that are returned
/// immediately, since a call retries by itself until its timeout.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Locks and elections.
impl Client {
    /// Waits for the lock `name`, for as long as it takes. Waiters get the lock in the order in which they
    /// asked. If this process dies, the lock is released after about `ttl`.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use kvstore::client::{Client, Options, Put, Txn};
    /// # let client = Client::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let lock = client.lock("report", Duration::from_secs(10))?;
    /// println!("holding the lock with fencing token {}", lock.token());
    /// let publish = Txn::default().when(lock.is_held()).then(Put::new("latest-report", "done"));
    /// assert!(client.txn(publish)?.value.succeeded, "the lock was lost");
    /// lock.release()?;
    /// # Ok::<(), kvstore::client::Error>(())
    /// ```
    ///
    /// A name must not be a path prefix of another (`jobs` and `jobs/daily`), and no other keys may start
    /// with `name/`, because every key there counts as a contender.
    ///
    /// # Errors
    /// Any error of a write if the client cannot join the queue within the timeout. After that it waits
    /// through outages, and fails with [`Error::LockLost`] if its lease ends first.
    pub fn lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock, Error> {
        self.campaign(name, "", ttl)
    }

    /// Takes the lock `name` if it is free, and returns `None` if it is held.
    pub fn try_lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Option<Lock>, Error> {
        let prefix = prefix_of(name.as_ref())?;
        let lock = Lock::join(self, self.lease(ttl)?, prefix, b"")?;
        let is_first = *lock.queued.contender().standing() != Standing::Queued;
        is_first.then(|| lock.wait()).transpose()
    }

    /// Waits to be elected leader of `name`. This is [`Client::lock`], except that it also publishes `value`,
    /// such as this process's address, to [observers](Client::observe).
    pub fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Lock, Error> {
        prefix_of(name.as_ref())?;
        self.campaign_with(self.lease(ttl)?, name, value)
    }

    /// Does the same as [`Client::campaign`] with an existing lease, which ends when the lock is released.
    /// Other keys of that lease therefore exist only until then.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `lease` is not from this client or a clone of it. Otherwise the same as
    /// [`Client::lock`].
    pub fn campaign_with(
        &self,
        lease: Lease,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Lock, Error> {
        Lock::join(self, lease, prefix_of(name.as_ref())?, value.as_ref())?.wait()
    }

    /// Returns an iterator over the leaders of the election `name`, starting with the current one.
    ///
    /// ```no_run
    /// # use kvstore::client::{Client, Options};
    /// # let client = Client::connect(Options::new(["127.0.0.1:9001"]))?;
    /// for leader in client.observe("primary")? {
    ///     let leader = leader?;
    ///     println!("the primary is {:?}, with token {}", leader.value, leader.create_revision);
    /// }
    /// # Ok::<(), kvstore::client::Error>(())
    /// ```
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Result<Observer, Error> {
        Observer::start(self, KeyRange::prefix(prefix_of(name.as_ref())?))
    }
}

fn prefix_of(name: &[u8]) -> Result<Bytes, Error> {
    if name.is_empty() {
        return Err(Error::Invalid("the name of the lock or election is empty".into()));
    }
    Ok([name, b"/"].concat().into())
}

/// A contender that is stopped when it is dropped.
#[derive(Debug)]
struct Queued {
    client: Client,
    /// A thread that also needs the client's lock takes that one first.
    contender: Mutex<Contender>,
}

impl Queued {
    fn contender(&self) -> MutexGuard<'_, Contender> {
        self.contender.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Advances the contender until its standing satisfies `is_wanted`, or returns `None` at `until`.
    fn wait(&self, until: crate::time::Instant, is_wanted: fn(&Standing) -> bool) -> Option<Standing> {
        let ids = self.contender().ids();
        self.client.shared().wait(&ids, until, |state: &mut State| {
            let mut contender = self.contender();
            let (now, read) = (state.now(), state.take_result(contender.read_id()));
            if contender.advance(state.driver.dispatcher_mut(), now, read) {
                state.turn();
            }
            Some(contender.standing()).filter(|standing| is_wanted(standing)).cloned()
        })
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        let (shared, contender) = (self.client.shared(), self.contender.get_mut());
        if let (false, Ok(contender)) = (shared.is_poisoned(), contender) {
            shared.update(|driver, _| contender.stop(driver.dispatcher_mut()));
            shared.lock().take_result(contender.read_id());
        }
    }
}

/// A lock that this client holds, or an election that it has won. Dropping it releases the lock.
///
/// The lock is lost if its key is deleted or its lease cannot be renewed in time. Checking
/// [`is_lost`](Lock::is_lost) before an action cannot make that action safe, because the process may be
/// paused between the two for longer than the TTL. So pass [`token`](Lock::token) to the protected resource,
/// or guard writes to this store with [`is_held`](Lock::is_held).
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    /// Declared first, so that its watch is cancelled before the key is deleted.
    queued: Queued,
    lease: Lease,
    key: Bytes,
}

impl Lock {
    /// Creates a key at the end of the queue. The caller may use the result only after [`wait`](Self::wait).
    fn join(client: &Client, lease: Lease, prefix: Bytes, value: &[u8]) -> Result<Self, Error> {
        if !lease.is_renewed_by(client) {
            return Err(Error::Invalid(
                "the lease belongs to another client: use that client, or a clone of it".into(),
            ));
        }
        let request = LockRequest::new(prefix, lease.id());
        let reply = client.txn(request.txn(copy(value)))?;
        let contender = client
            .shared()
            .update(|driver, _| request.into_contender(driver.dispatcher_mut(), lease.renewal(), &reply))?;
        let key = contender.key().clone();
        Ok(Self { queued: Queued { client: client.clone(), contender: Mutex::new(contender) }, lease, key })
    }

    /// Waits until the lock is held.
    fn wait(self) -> Result<Self, Error> {
        let has_ended = |standing: &Standing| matches!(standing, Standing::Holding | Standing::Lost(_));
        match self.queued.wait(crate::time::Instant::MAX, has_ended) {
            Some(Standing::Lost(error)) => Err(error),
            Some(_) => Ok(self),
            None => unreachable!("the wait has no time limit"),
        }
    }

    /// Returns the fencing token, which is higher than that of every earlier holder. A resource that rejects
    /// tokens below the highest it has seen is safe from a holder that has lost the lock without noticing.
    #[must_use]
    pub fn token(&self) -> Revision {
        self.queued.contender().token()
    }

    /// Returns the key that represents this holder: `NAME/<lease id in hex>`.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the id of the lease that the holder's key is attached to.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.lease.id()
    }

    /// Returns a transaction condition that is true only while this lock is held.
    #[must_use]
    pub fn is_held(&self) -> Compare {
        self.queued.contender().exists()
    }

    /// Returns the time at which the lock counts as lost unless another renewal succeeds. The lease cannot
    /// expire before then; see [`Lease::deadline`].
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.lease.deadline()
    }

    /// Returns whether the holder's key was deleted or the [deadline](Lock::deadline) has passed. Once this
    /// returns `true` it always does, and the lease is no longer renewed.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.wait_lost(Duration::ZERO)
    }

    /// Waits up to `timeout` for the lock to be lost, and returns whether it is. `Duration::MAX` waits
    /// forever.
    #[must_use]
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        let (client, (renewal, _)) = (&self.queued.client, self.lease.renewal());
        let until = client.now() + timeout;
        loop {
            let deadline = client.shared().lock().driver.dispatcher().lease_status(renewal).deadline;
            if self.queued.wait(until.min(deadline), |standing| *standing != Standing::Holding).is_some() {
                return true;
            }
            if until < deadline {
                return false;
            }
        }
    }

    /// Releases the lock. Unlike dropping it, this reports a failure.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the lease had already ended. After any other error the lock is released when
    /// its lease expires.
    pub fn release(self) -> Result<(), Error> {
        drop(self.queued);
        self.lease.revoke().map_err(|error| match error {
            Error::Store(StoreError::LeaseNotFound(_)) => Error::LockLost,
            error => error,
        })
    }
}

/// An iterator over the leaders of an election, from [`Client::observe`].
///
/// Each item is a leader's key, with the value that it published. Its `create_revision` is the leader's
/// fencing token. The iterator blocks until the leader or its value changes, and ends only after an error.
#[derive(Debug)]
pub struct Observer {
    client: Client,
    queue: KeyRange,
    watcher: Watcher,
    candidates: BTreeMap<Bytes, KeyValue>,
    /// The leader that was returned last.
    reported: Option<KeyValue>,
}

impl Observer {
    fn start(client: &Client, queue: KeyRange) -> Result<Self, Error> {
        let reply = client.range(Range::new(queue.clone()))?;
        let watcher = client.watch_after(queue.clone(), reply.revision);
        let candidates = reply.value.pairs.into_iter().map(|pair| (pair.key.clone(), pair)).collect();
        Ok(Self { client: client.clone(), queue, watcher, candidates, reported: None })
    }

    fn apply(&mut self, changes: Changes) {
        for event in changes.events {
            match event.kind {
                EventKind::Put => self.candidates.insert(event.pair.key.clone(), event.pair),
                EventKind::Delete => self.candidates.remove(&event.pair.key),
            };
        }
    }

    /// Reads the candidates again, after the watch has fallen behind the history.
    fn restart(&mut self) -> Result<(), Error> {
        loop {
            match Self::start(&self.client, self.queue.clone()) {
                Ok(restarted) => {
                    *self = Self { reported: self.reported.take(), ..restarted };
                    return Ok(());
                }
                Err(error) if error.is_transient() => std::thread::park_timeout(RETRY_PAUSE),
                Err(error) => return Err(error),
            }
        }
    }
}

impl Iterator for Observer {
    type Item = Result<KeyValue, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let leader = self.candidates.values().min_by_key(|pair| pair.create_revision);
            if leader.is_some() && leader != self.reported.as_ref() {
                self.reported = leader.cloned();
                return self.reported.clone().map(Ok);
            }
            let result = match self.watcher.next()? {
                Err(Error::Store(StoreError::Compacted { .. })) => self.restart(),
                changes => changes.map(|changes| self.apply(changes)),
            };
            if let Err(error) = result {
                return Some(Err(error));
            }
        }
    }
}
