//! The blocking forms of watchers, mirrors, leases, registrations, locks, observers and scans.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{Compare, KeyValue, RangeResult};

use super::Client;
use crate::core::dispatcher::LockLoss;
use crate::core::{Changes, Error, Reply, Result};
use crate::operations::{
    AsyncLease, AsyncLock, AsyncMirror, AsyncObserver, AsyncRegistration, AsyncScan, AsyncWatcher,
    MirrorSnapshot,
};

/// A blocking iterator over the changes to a range of keys, from [`Client::watch`]. See
/// [`AsyncWatcher`].
#[derive(Debug)]
#[must_use = "dropping a watcher cancels the watch"]
pub struct Watcher(pub(super) AsyncWatcher);

impl Watcher {
    /// Waits up to `timeout` for the next revision. See [`AsyncWatcher::next_timeout`].
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Changes>> {
        Arc::clone(self.0.client.shared()).block_on(self.0.next_timeout(timeout))
    }

    /// Returns the revision up to which all changes have been returned. See
    /// [`AsyncWatcher::revision`].
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.0.revision()
    }

    /// Returns whether a node is serving the watch. See [`AsyncWatcher::is_connected`].
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.0.is_connected()
    }

    /// Asks the node which revision the watch has reached. See [`AsyncWatcher::progress`].
    pub fn progress(&mut self) -> Result<Revision> {
        Arc::clone(self.0.client.shared()).block_on(self.0.progress())
    }
}

impl Iterator for Watcher {
    type Item = Result<Changes>;

    fn next(&mut self) -> Option<Self::Item> {
        Arc::clone(self.0.client.shared()).block_on(self.0.next())
    }
}

/// A local copy of the keys with one prefix, from [`Client::mirror`]. It can be stale even while it
/// is connected. See [`AsyncMirror`].
#[derive(Debug)]
#[must_use = "dropping a mirror cancels its watch"]
pub struct Mirror(pub(super) AsyncMirror);

impl Mirror {
    /// Returns the latest contents, or the error that has ended the watch. See
    /// [`AsyncMirror::snapshot`].
    pub fn snapshot(&self) -> Result<MirrorSnapshot> {
        self.0.snapshot()
    }

    /// Returns whether a node is serving the watch. See [`AsyncMirror::is_connected`].
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.0.is_connected()
    }

    /// Waits until the copy has every change up to `revision`. See
    /// [`AsyncMirror::wait_for_revision`].
    pub fn wait_for_revision(&self, revision: Revision) -> Result<MirrorSnapshot> {
        self.0.client().shared().block_on(self.0.wait_for_revision(revision))
    }

    /// Waits up to `timeout` for a change after `seen`. See [`AsyncMirror::wait_for_change`].
    pub fn wait_for_change(
        &self,
        seen: &MirrorSnapshot,
        timeout: Duration,
    ) -> Result<Option<MirrorSnapshot>> {
        self.0.client().shared().block_on(self.0.wait_for_change(seen, timeout))
    }
}

/// A lease that renews itself, from [`Client::lease`]. Dropping it revokes the lease, without
/// waiting. See [`AsyncLease`].
#[derive(Debug)]
#[must_use = "dropping a lease revokes it"]
pub struct Lease(pub(super) AsyncLease);

impl Lease {
    /// Returns the id with which keys are attached to this lease. See [`AsyncLease::id`].
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.0.id()
    }

    /// Returns the time before which the lease cannot expire. See [`AsyncLease::deadline`].
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.0.deadline()
    }

    /// Waits up to `timeout` for the lease to end, and returns whether it has.
    /// See [`AsyncLease::wait_ended`].
    #[must_use]
    pub fn wait_ended(&self, timeout: Duration) -> bool {
        self.0.client.shared().block_on(self.0.wait_ended(timeout))
    }

    /// Waits up to `timeout` until the lease can no longer be relied on, and returns whether that is
    /// so. See [`AsyncLease::wait_lost`].
    #[must_use]
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        self.0.client.shared().block_on(self.0.wait_lost(timeout))
    }

    /// Revokes the lease, and waits for the result. See [`AsyncLease::revoke`].
    pub fn revoke(self) -> Result<()> {
        Arc::clone(self.0.client.shared()).block_on(self.0.revoke())
    }
}

/// A key that looks after itself, from [`Client::register`]. Dropping it removes the key, without
/// waiting. See [`AsyncRegistration`].
#[derive(Debug)]
#[must_use = "dropping a registration removes its key"]
pub struct Registration(pub(super) AsyncRegistration);

impl Registration {
    /// Returns whether the key is this registration's. See [`AsyncRegistration::is_registered`].
    #[must_use]
    pub fn is_registered(&self) -> bool {
        self.0.is_registered()
    }

    /// Returns why the latest attempt has failed, if it has. See [`AsyncRegistration::error`].
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        self.0.error()
    }

    /// Waits up to `timeout` until this registration has put its key. See
    /// [`AsyncRegistration::wait_registered`].
    #[must_use]
    pub fn wait_registered(&self, timeout: Duration) -> bool {
        self.0.client().shared().block_on(self.0.wait_registered(timeout))
    }

    /// Removes the key while the service is not healthy. See [`AsyncRegistration::set_healthy`].
    pub fn set_healthy(&self, is_healthy: bool) {
        self.0.set_healthy(is_healthy);
    }

    /// Removes the key, and waits for the result. See [`AsyncRegistration::close`].
    pub fn close(self) -> Result<()> {
        Arc::clone(self.0.client().shared()).block_on(self.0.close())
    }
}

/// A lock that this client holds, or an election that it has won. Dropping it releases the lock,
/// without waiting. See [`AsyncLock`] for how to use it safely.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock(pub(super) AsyncLock);

impl Lock {
    /// Returns the fencing token. See [`AsyncLock::token`].
    #[must_use]
    pub fn token(&self) -> Revision {
        self.0.token()
    }

    /// Returns the key that represents this holder. See [`AsyncLock::key`].
    #[must_use]
    pub fn key(&self) -> &Bytes {
        self.0.key()
    }

    /// Returns the id of the holder's lease. See [`AsyncLock::lease`].
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.0.lease()
    }

    /// Returns a condition that is true until the cluster releases this lock. See
    /// [`AsyncLock::held_condition`].
    #[must_use]
    pub fn held_condition(&self) -> Compare {
        self.0.held_condition()
    }

    /// Returns when the lock counts as lost unless it is renewed. See [`AsyncLock::deadline`].
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.0.deadline()
    }

    /// Returns whether the lock is lost. See [`AsyncLock::is_lost`].
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.0.is_lost()
    }

    /// Returns why the lock is lost, if it is. See [`AsyncLock::loss`].
    #[must_use]
    pub fn loss(&self) -> Option<LockLoss> {
        self.0.loss()
    }

    /// Returns why the latest renewal was rejected, if it was. See [`AsyncLock::renewal_error`].
    #[must_use]
    pub fn renewal_error(&self) -> Option<Error> {
        self.0.renewal_error()
    }

    /// Waits up to `timeout` for the lock to be lost, and returns whether it is.
    /// See [`AsyncLock::wait_lost`].
    #[must_use]
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        self.0.lease.client.shared().block_on(self.0.wait_lost(timeout))
    }

    /// Releases the lock, and waits for the result. See [`AsyncLock::release`].
    pub fn release(self) -> Result<()> {
        Arc::clone(self.0.lease.client.shared()).block_on(self.0.release())
    }
}

/// A blocking iterator over the leaders of an election, from [`Client::observe`]. See
/// [`AsyncObserver`].
#[derive(Debug)]
pub struct Observer {
    pub(super) client: Client,
    pub(super) leaders: AsyncObserver,
}

impl Observer {
    /// Waits for the next leader, or until there is none. See [`AsyncObserver::next_change`].
    pub fn next_change(&mut self) -> Option<Result<Option<KeyValue>>> {
        self.client.block_on(self.leaders.next_change())
    }
}

impl Iterator for Observer {
    type Item = Result<KeyValue>;

    fn next(&mut self) -> Option<Self::Item> {
        self.client.block_on(self.leaders.next())
    }
}

/// A blocking iterator over the pages of a range, from [`Client::scan`]. It ends after the first
/// error.
#[derive(Debug)]
#[must_use = "a scan reads nothing until it is iterated"]
pub struct Scan<'a> {
    pub(super) client: &'a Client,
    pub(super) pages: AsyncScan,
}

impl Iterator for Scan<'_> {
    type Item = Result<Reply<RangeResult>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.client.block_on(self.pages.next())
    }
}
