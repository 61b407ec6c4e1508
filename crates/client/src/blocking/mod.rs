//! The blocking [`Client`]. Each call runs a future of [`AsyncClient`] on the calling thread.

mod admin;
mod handles;

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use kvstore_core::types::{ClientId, LeaseId, NodeId, Revision};
use kvstore_protocol::client::users::{Access, Grant, Revocation};
use kvstore_protocol::client::{
    HistoryInfo, KeyRange, KeyValue, LeaseInfo, Range, RangeResult, Txn, TxnResult,
};
use kvstore_tls::Credential;

pub use self::admin::Admin;
pub use self::handles::{Lease, Lock, Mirror, Observer, Registration, Scan, Watcher};
use super::core::dispatcher::LockMode;
use super::core::{Error, Reply, Result, WatchOptions, WriteId};
use super::operations::{
    AsyncClient, Backup, BackupError, BackupOptions, ChangeLog, Comparison, Consistency, Deadline,
    Destination, KeyChange, MemberChange, Members, Options, PendingChange, Replacement, Update,
};
use super::shared::Mode;

/// Defines methods that block on the [`AsyncClient`] method of the same name. `-> T` stands for
/// `-> Result<Reply<T>, Error>`.
macro_rules! blocking_calls {
    ($($(#[$attribute:meta])* fn $name:ident($($argument:ident: $type:ty),*) -> $value:ty;)*) => {$(
        $(#[$attribute])*
        #[doc = concat!("See [`AsyncClient::", stringify!($name), "`].")]
        pub fn $name(&self, $($argument: $type),*) -> Result<Reply<$value>> {
            self.block_on(self.0.$name($($argument),*))
        }
    )*};
}

/// A blocking client for one cluster. [`AsyncClient`] documents the limits and errors of each call.
///
/// Any number of threads can use a client at the same time, by reference or through clones. A
/// calling thread polls the sockets itself, so a call costs no switch to another thread. A
/// background thread starts only when there are leases to renew, watches to serve or a member list
/// to keep current.
#[derive(Clone, Debug)]
pub struct Client(AsyncClient);

impl Client {
    /// Creates a client without blocking. See [`AsyncClient::connect`].
    pub fn connect(options: Options) -> Result<Self> {
        AsyncClient::new(options, Mode::Blocking).map(Self)
    }

    /// Ends the waits of this client and its clones. See [`AsyncClient::close`].
    pub fn close(&self) {
        self.0.close();
    }

    /// Returns a clone that has this time limit for each call. See [`AsyncClient::with_timeout`].
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self(self.0.with_timeout(timeout))
    }

    /// Returns a clone that reads keys with this consistency. See
    /// [`AsyncClient::with_consistency`].
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self(self.0.with_consistency(consistency))
    }

    /// Returns a clone for one write, which it sends under `id`. See
    /// [`AsyncClient::with_write_id`].
    #[must_use]
    pub fn with_write_id(&self, id: WriteId) -> Self {
        Self(self.0.with_write_id(id))
    }

    /// Sets the time limit for each later call. See [`AsyncClient::set_timeout`].
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.0.set_timeout(timeout);
    }

    /// Uses `credential` from now on. See [`AsyncClient::set_tls`].
    pub fn set_tls(&self, credential: Credential) {
        self.0.set_tls(credential);
    }

    /// Sets how often the client asks for the current members. See
    /// [`AsyncClient::set_member_refresh`].
    pub fn set_member_refresh(&self, interval: Duration) {
        self.0.set_member_refresh(interval);
    }

    /// Sets a callback that reports why a call is slow. See [`AsyncClient::on_retryable_error`].
    pub fn on_retryable_error(&mut self, callback: impl Fn(&Error) + Send + Sync + 'static) {
        self.0.on_retryable_error(callback);
    }

    blocking_calls! {
        /// Sets `key` to `value`.
        fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> ();
        /// Deletes `key`, and returns whether it existed.
        fn delete(key: impl AsRef<[u8]>) -> bool;
        /// Sets `key` to `new` if its value is `expected`.
        fn compare_and_set(
            key: impl AsRef<[u8]>,
            expected: Option<&[u8]>,
            new: impl AsRef<[u8]>
        ) -> Comparison;
        /// Adds `amount` to the decimal number in `key`, and returns the sum.
        fn add(key: impl AsRef<[u8]>, amount: i64) -> i64;
        /// Sets `key` to `value`, and has it deleted after `ttl`.
        fn put_with_ttl(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> ();
        /// Does the same as `compare_and_set`, but a key that it sets is deleted after `ttl`.
        fn compare_and_set_with_ttl(
            key: impl AsRef<[u8]>,
            expected: Option<&[u8]>,
            new: impl AsRef<[u8]>,
            ttl: Duration
        ) -> Comparison;
        /// Returns the time until `key` expires.
        fn ttl(key: impl AsRef<[u8]>) -> Option<Duration>;
        /// Changes or removes the TTL of `key`, and returns whether the key exists.
        fn set_ttl(key: impl AsRef<[u8]>, ttl: Option<Duration>) -> bool;
        /// Does the same as `add`, but a key that is missing or permanent is deleted after `ttl`.
        fn add_with_ttl(key: impl AsRef<[u8]>, amount: i64, ttl: Duration) -> i64;
        /// Closes the session of `client`, and returns whether it existed.
        fn close_session(client: ClientId) -> bool;
        /// Returns the value of `key`.
        fn get(key: impl AsRef<[u8]>) -> Option<Bytes>;
        /// Returns the value of `key` as text.
        fn get_text(key: impl AsRef<[u8]>) -> Option<String>;
        /// Returns the value of `key` with its revisions, version and lease.
        fn get_pair(key: impl AsRef<[u8]>) -> Option<KeyValue>;
        /// Returns all pairs that `range` selects.
        fn range(range: Range) -> RangeResult;
        /// Deletes `keys`, and returns how many there were.
        fn delete_range(keys: KeyRange) -> u64;
        /// Deletes every key in the store, and returns how many there were.
        fn delete_all() -> u64;
        /// Runs `txn` atomically.
        fn txn(txn: Txn) -> TxnResult;
        /// Returns the changes that would store `pairs`, and with `prune` delete the other keys
        /// with `prefix`.
        fn plan_import(
            prefix: impl AsRef<[u8]>,
            pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
            prune: bool
        ) -> Replacement;
        /// Returns the changes that would undo what `revision` did to the keys with `prefix`.
        fn plan_revert(prefix: impl AsRef<[u8]>, revision: Revision, resume: bool) -> Replacement;
        /// Returns the changes that would make the keys with `prefix` what they were after
        /// `revision`.
        fn plan_revert_to(prefix: impl AsRef<[u8]>, revision: Revision) -> Replacement;
        /// Applies planned `changes` as one revision, unless one of their keys has changed.
        fn replace(changes: &[KeyChange]) -> ();
        /// Drops the history below `revision`.
        fn compact(revision: Revision) -> ();
        /// Returns the oldest revision, and the size and age of the history.
        fn history() -> HistoryInfo;
        /// Sets how long a revision stays in the history.
        fn set_history_age(max_age: Duration) -> ();
        /// Selects the history's rule in a new cluster.
        fn set_automatic_history() -> ();
        /// Drops every value that has been deleted or overwritten so far.
        fn forget_history() -> ();
        /// Returns who has changed `keys`, and when.
        fn log(keys: KeyRange, since: Option<std::time::SystemTime>) -> ChangeLog;
        /// Limits the history to `max_bytes`.
        fn set_history_limit(max_bytes: u64) -> ();
        /// Grants a lease that the caller must renew.
        fn grant_lease(ttl: Duration) -> LeaseId;
        /// Sets `key` to `value` until `lease` ends.
        fn put_with_lease(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: LeaseId) -> ();
        /// Renews a lease once, and returns its TTL.
        fn renew_lease(id: LeaseId) -> Duration;
        /// Ends a lease, and deletes its keys.
        fn revoke_lease(id: LeaseId) -> ();
        /// Returns the TTL and remaining time of a lease.
        fn lease_info(id: LeaseId, keys: bool) -> Option<LeaseInfo>;
        /// Lists the ids of the leases that clients have granted.
        fn leases() -> Vec<LeaseId>;
        /// Returns the leader's view of the cluster's members.
        fn members() -> Members;
        /// Requests a change of the members.
        fn change_members(change: &MemberChange) -> PendingChange;
        /// Transfers the leadership to the voter `to`.
        fn transfer_leadership(to: NodeId) -> ();
        /// Adds a user with `access` to the keys that start with `prefix`, and returns whether the
        /// user is new.
        fn add_user_with_prefix(
            name: &str,
            password: Option<&[u8]>,
            prefix: impl AsRef<[u8]>,
            access: Access
        ) -> bool;
        /// Adds a user without roles.
        fn add_user(name: &str, password: Option<&[u8]>) -> ();
        /// Deletes a user.
        fn delete_user(name: &str) -> ();
        /// Changes a user's password.
        fn set_password(name: &str, password: impl AsRef<[u8]>) -> ();
        /// Lists the names of all users.
        fn users() -> Vec<String>;
        /// Lists the roles of `user`.
        fn roles_of(user: &str) -> Vec<String>;
        /// Gives `role` to `user`.
        fn grant_role(user: &str, role: &str) -> ();
        /// Takes `role` from `user`.
        fn revoke_role(user: &str, role: &str) -> ();
        /// Adds a role without grants.
        fn add_role(name: &str) -> ();
        /// Deletes a role.
        fn delete_role(name: &str) -> ();
        /// Lists the names of all roles.
        fn roles() -> Vec<String>;
        /// Lists the grants of `role`.
        fn grants_of(role: &str) -> Vec<Grant>;
        /// Gives `role` this `access` to `keys`.
        fn grant_access(role: &str, keys: KeyRange, access: Access) -> ();
        /// Removes the grant of `role` for exactly the range `keys`.
        fn revoke_access(role: &str, keys: KeyRange) -> ();
        /// Revokes the client's certificate in the file content `pem`.
        fn revoke_certificate(pem: impl AsRef<[u8]>) -> Revocation;
        /// Revokes the certificate to which the CA in the file content `issuer` has given `serial`.
        fn revoke_serial(issuer: impl AsRef<[u8]>, serial: &str) -> Revocation;
        /// Lists the revoked certificates.
        fn revocations() -> Vec<Revocation>;
        /// Accepts the revoked certificate with the number `serial` again.
        fn lift_revocation(serial: &str, issuer: Option<&str>) -> Revocation;
        /// Turns authentication on, and returns whether it was off.
        fn enable_auth(root_password: Option<&[u8]>) -> bool;
        /// Turns authentication off.
        fn disable_auth() -> ();
        /// Returns whether authentication is on.
        fn is_auth_enabled() -> bool;
        /// Returns the client's user, or `None` if authentication is off.
        fn whoami() -> Option<String>;
    }

    /// Waits until a change of the members is complete. See [`AsyncClient::wait_for_change`].
    pub fn wait_for_change(&self, pending: PendingChange, deadline: &Deadline) -> Result<()> {
        self.block_on(self.0.wait_for_change(pending, deadline))
    }

    /// Saves all keys, leases and users in the file `path`. See [`AsyncClient::backup`].
    #[expect(clippy::needless_pass_by_value, reason = "the async call takes the same arguments")]
    pub fn backup(
        &self,
        path: impl AsRef<Path>,
        options: BackupOptions,
    ) -> Result<Reply<Backup>, BackupError> {
        self.block_on(self.0.save_backup(Destination::File(path.as_ref()), &options))
    }

    /// Replaces the value of `key` by the result of `change`, which may run several times. See
    /// [`AsyncClient::update`].
    pub fn update<V: AsRef<[u8]>>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Reply<Option<V>>> {
        self.block_on(self.0.update(key, change))
    }

    /// Updates `key` with a function that can also delete it, or fail. See
    /// [`AsyncClient::try_update`].
    pub fn try_update<V: AsRef<[u8]>, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<&[u8]>) -> Result<Update<V>, E>,
    ) -> Result<Reply<Update<V>>, E> {
        self.block_on(self.0.try_update(key, change))
    }

    /// Keeps a local copy of the keys that start with `prefix`. See [`AsyncClient::mirror`].
    pub fn mirror(&self, prefix: impl AsRef<[u8]>) -> Result<Mirror> {
        self.block_on(self.0.mirror(prefix)).map(Mirror)
    }

    /// Reads a range one page at a time. See [`AsyncClient::scan`].
    pub fn scan(&self, range: Range) -> Scan<'_> {
        Scan { client: self, pages: self.0.scan(range) }
    }

    /// Starts watching `keys`. See [`AsyncClient::watch`].
    pub fn watch(&self, keys: KeyRange, options: WatchOptions) -> Result<Watcher> {
        self.block_on(self.0.watch(keys, options)).map(Watcher)
    }

    /// Grants a lease that renews itself. See [`AsyncClient::lease`].
    pub fn lease(&self, ttl: Duration) -> Result<Lease> {
        self.block_on(self.0.lease(ttl)).map(Lease)
    }

    /// Keeps `key` set to `value` while this process lives. See [`AsyncClient::register`].
    pub fn register(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Registration> {
        self.block_on(self.0.register(key, value, ttl)).map(Registration)
    }

    /// Waits for the lock `name` until `deadline`, which another thread can cancel.
    /// See [`AsyncClient::lock`].
    pub fn lock(&self, name: impl AsRef<[u8]>, ttl: Duration, deadline: &Deadline) -> Result<Lock> {
        self.block_on(self.0.lock(name, ttl, deadline)).map(Lock)
    }

    /// Waits for a lock that several callers can hold. See [`AsyncClient::lock_with`].
    pub fn lock_with(
        &self,
        name: impl AsRef<[u8]>,
        mode: LockMode,
        ttl: Duration,
        deadline: &Deadline,
    ) -> Result<Lock> {
        self.block_on(self.0.lock_with(name, mode, ttl, deadline)).map(Lock)
    }

    /// Takes the lock `name` if it is free. See [`AsyncClient::try_lock`].
    pub fn try_lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Option<Lock>> {
        Ok(self.block_on(self.0.try_lock(name, ttl))?.map(Lock))
    }

    /// Waits to be elected leader of `name`. See [`AsyncClient::campaign`].
    pub fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
        deadline: &Deadline,
    ) -> Result<Lock> {
        self.block_on(self.0.campaign(name, value, ttl, deadline)).map(Lock)
    }

    /// Waits to be elected with an existing lease. See [`AsyncClient::campaign_with`].
    pub fn campaign_with(
        &self,
        lease: Lease,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        deadline: &Deadline,
    ) -> Result<Lock> {
        self.block_on(self.0.campaign_with(lease.0, name, value, deadline)).map(Lock)
    }

    /// Returns the leader of the election `name`, if it has one. See [`AsyncClient::leader`].
    pub fn leader(&self, name: impl AsRef<[u8]>) -> Result<Reply<Option<KeyValue>>> {
        self.block_on(self.0.leader(name))
    }

    /// Returns an iterator over the leaders of the election `name`. See [`AsyncClient::observe`].
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Result<Observer> {
        Ok(Observer { client: self.clone(), leaders: self.block_on(self.0.observe(name))? })
    }

    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.0.shared().block_on(future)
    }
}
