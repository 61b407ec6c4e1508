//! Locks and elections, built on leases, transactions and watches.
//!
//! Each contender for `NAME` creates the key `NAME/<lease id in hex>`, attached to its lease. The key with
//! the lowest `create_revision` holds the lock. This is etcd's layout, so etcd's clients can contend for the
//! same lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::leases::{Lease, RETRY_PAUSE};
use super::watches::Watcher;
use super::{Client, copy, now};
use crate::client::core::{Changes, Error};
use crate::types::{LeaseId, Revision};
use crate::wire::client::{
    Compare, EventKind, KeyRange, KeyValue, OpResult, Put, Range, Relation, RevisionBounds, SortTarget,
    StoreError, Txn,
};

/// The timeout for reading a holder's key after its watch has fallen behind the history. It is short because
/// [`Lock::is_lost`] may have to wait for it.
const RECHECK_TIMEOUT: Duration = Duration::from_millis(50);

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
        let (contender, position) = Contender::join(self, self.lease(ttl)?, prefix, b"")?;
        position.predecessor.is_none().then(|| contender.wait(position)).transpose()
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
    pub fn campaign_with(
        &self,
        lease: Lease,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Lock, Error> {
        let (contender, position) = Contender::join(self, lease, prefix_of(name.as_ref())?, value.as_ref())?;
        contender.wait(position)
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

/// A client's key in the queue for a lock.
#[derive(Debug)]
struct Contender {
    client: Client,
    lease: Lease,
    queue: KeyRange,
    key: Bytes,
    /// The `create_revision` of `key`.
    token: Revision,
}

/// A contender's position in the queue, read at a revision at which its key existed.
struct Position {
    /// The newest key that is older than the contender's, or `None` if the contender holds the lock.
    predecessor: Option<Bytes>,
    revision: Revision,
}

impl Contender {
    /// Creates the contender's key at the end of the queue.
    fn join(client: &Client, lease: Lease, prefix: Bytes, value: &[u8]) -> Result<(Self, Position), Error> {
        let key = Bytes::from([&prefix, lease.id().to_string().as_bytes()].concat());
        let queue = KeyRange::prefix(prefix);
        let txn = Txn::default()
            .when(Compare::version(key.clone(), Relation::Equal, 0))
            .then(newest(&queue, RevisionBounds::default()))
            .then(Put::new(key.clone(), copy(value)).with_lease(lease.id()));
        let reply = client.txn(txn)?;
        if !reply.value.succeeded {
            return Err(Error::Invalid(format!(
                "the key {} already exists: use a new lease",
                key.escape_ascii()
            )));
        }
        let position = Position::of(&reply.value.results, reply.revision)?;
        Ok((Self { client: client.clone(), lease, queue, key, token: reply.revision }, position))
    }

    /// Waits until no older key is left. Watching only the predecessor means that a release wakes one waiter.
    fn wait(self, mut position: Position) -> Result<Lock, Error> {
        while let Some(predecessor) = position.predecessor {
            let mut watcher = self.client.watch_after(KeyRange::key(predecessor), position.revision);
            match watcher.find(|changes| changes.as_ref().map_or(true, has_delete)) {
                // After a compaction the delete may have been missed, so read the queue in that case too.
                None | Some(Ok(_) | Err(Error::Store(StoreError::Compacted { .. }))) => {}
                Some(Err(error)) => return Err(error),
            }
            position = self.persist(|| self.position(&self.client))?;
        }
        self.persist(|| self.lease.catch_up())?;
        let watcher = self.client.watch_after(KeyRange::key(self.key.clone()), position.revision);
        Ok(Lock { watcher, contender: self, is_lost: AtomicBool::new(false) })
    }

    /// Reads the contender's position. Having no predecessor is not enough to hold the lock: the contender's
    /// lease may have expired while it waited, and a later contender would then have no predecessor either.
    fn position(&self, client: &Client) -> Result<Position, Error> {
        let older = RevisionBounds { max: Revision(self.token.0 - 1), ..RevisionBounds::default() };
        let reply = client.txn(Txn::default().when(self.key_exists()).then(newest(&self.queue, older)))?;
        if !reply.value.succeeded {
            return Err(Error::LockLost);
        }
        Position::of(&reply.value.results, reply.revision)
    }

    fn key_exists(&self) -> Compare {
        Compare::create(self.key.clone(), Relation::Equal, self.token)
    }

    /// Repeats `call` for as long as the cluster is unavailable.
    fn persist<T>(&self, call: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        loop {
            match call() {
                Err(Error::Store(StoreError::LeaseNotFound(_))) => return Err(Error::LockLost),
                Err(error) if error.is_transient() => {
                    if self.lease.wait_ended(RETRY_PAUSE) {
                        return Err(Error::LockLost);
                    }
                }
                result => return result,
            }
        }
    }
}

impl Position {
    /// Extracts the position from transaction results that start with those of [`newest`].
    fn of(results: &[OpResult], revision: Revision) -> Result<Self, Error> {
        // A missing result must not be read as an empty queue, which would grant the lock.
        let Some(OpResult::Range(newest)) = results.first() else { return Err(Error::unexpected_result()) };
        Ok(Self { predecessor: newest.pairs.first().map(|pair| pair.key.clone()), revision })
    }
}

/// Returns a range that selects the newest key in `queue` among those created within `create`.
fn newest(queue: &KeyRange, create: RevisionBounds) -> Range {
    let all = Range::new(queue.clone());
    Range { sort: SortTarget::Create, descending: true, limit: 1, keys_only: true, create, ..all }
}

fn has_delete(changes: &Changes) -> bool {
    changes.events.iter().any(|event| event.kind == EventKind::Delete)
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
    /// Watches the holder's key. Declared first, so that it is cancelled before the key is deleted.
    watcher: Watcher,
    contender: Contender,
    is_lost: AtomicBool,
}

impl Lock {
    /// Returns the fencing token, which is higher than that of every earlier holder. A resource that rejects
    /// tokens below the highest it has seen is safe from a holder that has lost the lock without noticing.
    #[must_use]
    pub fn token(&self) -> Revision {
        self.contender.token
    }

    /// Returns the key that represents this holder: `NAME/<lease id in hex>`.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.contender.key
    }

    /// Returns the id of the lease that the holder's key is attached to.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.contender.lease.id()
    }

    /// Returns a transaction condition that is true only while this lock is held.
    #[must_use]
    pub fn is_held(&self) -> Compare {
        self.contender.key_exists()
    }

    /// Returns the time at which the lock counts as lost unless another renewal succeeds. The lease cannot
    /// expire before then; see [`Lease::deadline`].
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.contender.lease.deadline()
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
        let started = now();
        while !self.is_lost.load(Ordering::Relaxed) {
            let time_left = timeout.saturating_sub(now() - started);
            let wait = time_left.min(self.deadline().saturating_duration_since(now()));
            if self.wait_deleted(wait) || self.deadline() <= now() {
                self.is_lost.store(true, Ordering::Relaxed);
                self.contender.lease.abandon();
            } else if time_left.is_zero() {
                return false;
            }
        }
        true
    }

    /// Releases the lock. Unlike dropping it, this reports a failure.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the lease had already ended. After any other error the lock is released when
    /// its lease expires.
    pub fn release(self) -> Result<(), Error> {
        drop(self.watcher);
        self.contender.lease.revoke().map_err(|error| match error {
            Error::Store(StoreError::LeaseNotFound(_)) => Error::LockLost,
            error => error,
        })
    }

    /// Waits up to `timeout` for the holder's key to be deleted. Also returns `true` if the key can no longer
    /// be watched, since a delete would then go unnoticed.
    fn wait_deleted(&self, timeout: Duration) -> bool {
        let result = self.watcher.wait(timeout, |state, watch| {
            // The flag is set under the client's lock, because only one of several waiting threads gets the
            // event.
            while !self.is_lost.load(Ordering::Relaxed) {
                match state.take_changes(watch).transpose()? {
                    Ok(changes) => _ = self.is_lost.fetch_or(has_delete(&changes), Ordering::Relaxed),
                    Err(error) => return Some(error),
                }
            }
            Some(Error::LockLost)
        });
        let Some(Error::Store(StoreError::Compacted { .. })) = result else { return result.is_some() };
        // The watch has missed some revisions, so read the key instead.
        let position = self.contender.position(&self.contender.client.with_timeout(RECHECK_TIMEOUT));
        let key = KeyRange::key(self.key().clone());
        position
            .map(|position| self.watcher.skip_to(key, position.revision))
            .is_err_and(|error| !error.is_transient())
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
