//! Locks and elections, built on leases, transactions and watches.
//!
//! Each contender for `NAME` creates the key `NAME/<lease id in hex>`, attached to its lease. The key with
//! the lowest `create_revision` holds the lock. This is etcd's layout, so etcd's clients can contend for the
//! same lock.

mod key_watch;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

use self::key_watch::{KeyWatch, QueuedKey};
use super::leases::Lease;
use super::shared::State;
use super::watches::Watcher;
use super::{Client, copy};
use crate::client::core::{Changes, Error};
use crate::types::{LeaseId, Revision};
use crate::wire::client::{
    Compare, EventKind, KeyRange, KeyValue, OpResult, Put, Range, Relation, RevisionBounds, SortTarget,
    StoreError, Txn,
};

/// The pause before a waiter or an observer repeats a read that failed. It only matters for errors that are
/// returned immediately, since a call retries by itself until its timeout.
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
    key: QueuedKey,
}

/// A contender's position in the queue, read at a revision at which its key existed.
struct Position {
    /// The newest key that is older than the contender's, or `None` if the contender holds the lock.
    predecessor: Option<QueuedKey>,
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
        let key = QueuedKey { key, create_revision: reply.revision };
        Ok((Self { client: client.clone(), lease, queue, key }, position))
    }

    /// Waits until no older key is left. Watching only the predecessor means that a release wakes one waiter.
    fn wait(self, mut position: Position) -> Result<Lock, Error> {
        let watch = KeyWatch::start(&self.client, self.key.clone(), position.revision);
        while let Some(predecessor) = position.predecessor {
            let predecessor = KeyWatch::start(&self.client, predecessor, position.revision);
            let check = |state: &mut State| watch.poll(state).or_else(|| predecessor.poll(state));
            let ids = [watch.ids(), predecessor.ids()];
            let deleted = self.client.shared().wait(ids.as_flattened(), crate::time::Instant::MAX, check);
            deleted.expect("the wait has no time limit")?;
            position = self.wait_for_position()?;
        }
        self.lease.wait_until_fresh()?;
        Ok(Lock { watch, contender: self })
    }

    /// Reads the contender's position. Having no predecessor is not enough to hold the lock: the contender's
    /// lease may have expired while it waited, and a later contender would then have no predecessor either.
    fn position(&self) -> Result<Position, Error> {
        let older = RevisionBounds {
            max: Revision(self.key.create_revision.0.saturating_sub(1)),
            ..RevisionBounds::default()
        };
        let reply =
            self.client.txn(Txn::default().when(self.key.exists()).then(newest(&self.queue, older)))?;
        if !reply.value.succeeded {
            return Err(Error::LockLost);
        }
        Position::of(&reply.value.results, reply.revision)
    }

    /// Reads the contender's position, and retries for as long as the cluster is unavailable.
    fn wait_for_position(&self) -> Result<Position, Error> {
        loop {
            match self.position() {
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
        Ok(Self { predecessor: newest.pairs.first().map(QueuedKey::of), revision })
    }
}

/// Returns a range that selects the newest key in `queue` among those created within `create`.
fn newest(queue: &KeyRange, create: RevisionBounds) -> Range {
    let all = Range::new(queue.clone());
    Range { sort: SortTarget::Create, descending: true, limit: 1, keys_only: true, create, ..all }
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
    watch: KeyWatch,
    contender: Contender,
}

impl Lock {
    /// Returns the fencing token, which is higher than that of every earlier holder. A resource that rejects
    /// tokens below the highest it has seen is safe from a holder that has lost the lock without noticing.
    #[must_use]
    pub fn token(&self) -> Revision {
        self.contender.key.create_revision
    }

    /// Returns the key that represents this holder: `NAME/<lease id in hex>`.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.contender.key.key
    }

    /// Returns the id of the lease that the holder's key is attached to.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.contender.lease.id()
    }

    /// Returns a transaction condition that is true only while this lock is held.
    #[must_use]
    pub fn is_held(&self) -> Compare {
        self.contender.key.exists()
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
        let (client, renewal) = (&self.contender.client, self.contender.lease.renewal());
        let ([watch, read], until) = (self.watch.ids(), client.now() + timeout);
        loop {
            let deadline = client.shared().lock().driver.session().lease_status(renewal).deadline;
            let check = |state: &mut State| self.check_lost(state).then_some(());
            if client.shared().wait(&[watch, read, renewal], until.min(deadline), check).is_some() {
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
        drop(self.watch);
        self.contender.lease.revoke().map_err(|error| match error {
            Error::Store(StoreError::LeaseNotFound(_)) => Error::LockLost,
            error => error,
        })
    }

    /// Returns whether the lock is lost. If so, stops the renewals, which also makes the loss permanent. A key
    /// that can no longer be watched counts as deleted, since a delete would go unnoticed.
    fn check_lost(&self, state: &mut State) -> bool {
        let renewal = self.contender.lease.renewal();
        let status = state.driver.session().lease_status(renewal);
        if status.is_stopped {
            return true;
        }
        let is_lost = status.deadline <= state.now() || self.watch.poll(state).is_some();
        if is_lost {
            state.change(|driver, _| driver.session_mut().stop_renewing(renewal));
        }
        is_lost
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
