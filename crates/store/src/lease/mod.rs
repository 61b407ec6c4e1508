//! The lease table: granting, renewing and expiring leases, and the keys that are attached to them.
//!
//! A lease's deadline is either *replicated* or *local* to the leader's memory:
//!
//! - A grant has a replicated deadline: the timestamp of its entry plus the TTL.
//! - A `RenewLeases` entry makes the deadline local. Further renewals in that term need no entry.
//! - The next leader cannot know those renewals. So its first entry makes every local deadline a
//!   replicated one, a whole TTL after that entry. Later elections do not move it.
//!
//! A lease expires only through a log entry, so every node deletes the same keys at
//! the same entry. The replica's `leases` module explains why the leader never proposes one early.
//!
//! A lease whose deadline has passed can still be renewed until it is removed. Its keys still exist
//! then, and the renewal keeps them.
//!
//! Leases have no owner. A lease only counts against the share of the lease table that the granting
//! account may use.
//!
//! A *key lease* is one that the node has made for the TTL of a key. It ends with its last key, so
//! only the quota limits their number. Unless a client has renewed it, an `ExpireKeys` entry ends it
//! together with the others that are due.

mod deadlines;

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use kvstore_core::time::Duration;
use kvstore_core::types::account::{Account, Caller};
use kvstore_core::types::{ClusterId, ClusterTime, LeaseId, LogIndex, Term};
use kvstore_protocol::client::quota::attachment_bytes;
use kvstore_protocol::client::{DEFAULT_MAX_LEASES, ResourceUsage, StoreError, StoreResult};
use kvstore_wire::layout::layout;

pub(super) use self::deadlines::EndedTerm;
pub use self::deadlines::Extension;
use self::deadlines::{Deadline, Deadlines};
use super::store::{Hash64, Keyed, Leaves, SelfKeyed, Tree};

/// The hash seeds (domains) for the digest of a lease and for generated lease ids.
const LEASE_DOMAIN: u64 = 20;
const LEASE_ID_DOMAIN: u64 = 21;
/// The number of bits in the id of a key lease that number the steps of its entry.
const STEP_BITS: u32 = 16;

/// One lease, as it is stored in memory and in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRecord {
    /// The lease's id, which is never [`LeaseId::NONE`].
    pub id: LeaseId,
    /// How long the lease lives after its grant or its last renewal, in milliseconds of cluster
    /// time.
    pub ttl_ms: u64,
    /// The index of the entry that granted the lease or last renewed it. An `ExpireLease` entry
    /// contains the version that it expects. It therefore has no effect if a renewal, or another
    /// grant of the id, comes before it in the log.
    pub version: LogIndex,
    deadline: Deadline,
    pub(super) payer: Payer,
    /// The [`key_hash`] of the key for which the node has made this lease, or 0 if a client has
    /// granted it.
    pub(super) key_hash: u64,
}

layout! { struct LeaseRecord { id, ttl_ms, version, deadline, payer; #[since(7)] key_hash } }

/// A lease that an entry will create.
#[derive(Clone, Copy)]
pub(crate) struct NewLease {
    pub(crate) id: LeaseId,
    pub(crate) ttl_ms: u64,
    pub(crate) payer: Payer,
    /// See [`LeaseRecord::key_hash`].
    pub(crate) key_hash: u64,
}

/// Returns the number by which a key lease knows its key. It is never 0.
pub(crate) fn key_hash(key: &[u8]) -> u64 {
    Hash64::new(LEASE_DOMAIN).bytes(key).finish() | 1
}

/// The client that has granted a lease. The lease counts against that client's shares of the lease
/// table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Payer {
    /// The identity that granted the lease.
    pub(crate) account: Account,
    /// The caller on whose behalf `account` granted the lease, as a gateway does. Any client can
    /// name any caller, so this only subdivides the share of `account`.
    pub(crate) caller: Caller,
    /// The address of that caller, so that every later leader can report it.
    pub(crate) caller_address: Option<SocketAddr>,
}

layout! { struct Payer { account, caller, caller_address } }

/// Identifies one share of the lease table. Shares are nested: an account's contains its callers',
/// and a caller's contains its connections'. The array lists the accounts from the outermost down
/// to this share's, padded with [`Account::ANONYMOUS`].
type Share = [Account; 3];

impl Payer {
    /// Returns the nested shares that this payer's leases count against, outermost first, each with
    /// the account that has it.
    fn shares(self) -> impl Iterator<Item = (Account, Share)> {
        let accounts = [self.account, self.caller.client, self.caller.connection];
        let shares =
            accounts.into_iter().enumerate().scan(Share::default(), |share, (depth, account)| {
                share[depth] = account;
                Some((account, *share))
            });
        shares.filter(|(account, _)| *account != Account::ANONYMOUS)
    }
}

/// All leases. Cloning takes constant time, and the clone does not see later changes.
///
/// Invariants:
/// - `deadlines` has exactly the leases in `records`, and `key_leases` counts those of keys.
///   `grants` counts the others in each share.
/// - `attachments` has exactly one item per stored key that has a lease. It is derived from the
///   keys, so it is not part of snapshots or digests. `attached_bytes` is the sum of their
///   `attachment_bytes`.
/// - `digest` is the wrapping sum of the hashes of all leases.
#[derive(Clone)]
pub struct Leases {
    records: Tree<Vec<LeaseRecord>>,
    deadlines: Deadlines,
    attachments: Tree<Vec<Attachment>>,
    attached_bytes: u64,
    grants: Tree<Vec<Grants>>,
    key_leases: usize,
    digest: u64,
    /// The number of leases at which grants fail.
    pub(super) limit: u64,
}

impl Default for Leases {
    fn default() -> Self {
        Self {
            records: Tree::default(),
            deadlines: Deadlines::default(),
            attachments: Tree::default(),
            attached_bytes: 0,
            grants: Tree::default(),
            key_leases: 0,
            digest: 0,
            limit: DEFAULT_MAX_LEASES,
        }
    }
}

/// A key that is deleted with a lease. The keys of one lease are adjacent and in key order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Attachment(LeaseId, Bytes);

/// The number of existing leases in one share. It is never 0.
#[derive(Clone, Copy)]
struct Grants {
    share: Share,
    count: u64,
}

// Queries.
impl Leases {
    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns the number of leases that clients have granted. Only those count towards the limit.
    pub fn count_granted(&self) -> u64 {
        (self.len() - self.key_leases) as u64
    }

    /// Returns the number of leases at which grants fail, unless the quota allows fewer.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the lease with this id, if it exists.
    pub fn get(&self, id: LeaseId) -> Option<&LeaseRecord> {
        self.records.get(&id)
    }

    /// Returns whether a lease with this id exists.
    pub fn contains(&self, id: LeaseId) -> bool {
        self.get(id).is_some()
    }

    /// Returns the ids of all leases, in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = LeaseId> {
        self.records.iter().map(|lease| lease.id)
    }

    /// Returns the ids of the leases that clients have granted, in ascending order.
    pub fn granted_ids(&self) -> impl Iterator<Item = LeaseId> {
        self.records.iter().filter(|lease| !lease.is_key_lease()).map(|lease| lease.id)
    }

    /// Returns whether the node has made the lease `id` for a key.
    pub(super) fn is_key_lease(&self, id: LeaseId) -> bool {
        self.key_leases > 0 && self.get(id).is_some_and(LeaseRecord::is_key_lease)
    }

    /// Returns the keys that are attached to a lease, in key order.
    pub fn keys(&self, id: LeaseId) -> impl Iterator<Item = &Bytes> {
        self.keys_from(id, Bytes::new())
    }

    /// Returns the number of keys that are attached to a lease, in logarithmic time.
    pub(super) fn key_count(&self, id: LeaseId) -> usize {
        let rank = |id| self.attachments.rank(&Attachment(id, Bytes::new()));
        id.0.checked_add(1).map_or(self.attachments.len(), |next| rank(LeaseId(next))) - rank(id)
    }

    /// Returns the keys from `start` on that are attached to a lease, in key order.
    pub fn keys_from(&self, id: LeaseId, start: Bytes) -> impl Iterator<Item = &Bytes> {
        let found = self.attachments.range(Some(&Attachment(id, start)));
        found.map(|(items, at)| &items[at]).take_while(move |item| item.0 == id).map(|item| &item.1)
    }

    /// Returns the last cluster time at which `lease` cannot expire, or `None` if only the leader
    /// knows that deadline.
    pub fn replicated_deadline(&self, lease: &LeaseRecord) -> Option<ClusterTime> {
        self.deadlines.of(lease)
    }

    /// Returns the earliest deadline that the log determines, or `None` if only the leader knows
    /// all deadlines. The deadlines include `extension`.
    pub fn earliest_deadline(&self, extension: Extension) -> Option<ClusterTime> {
        self.deadlines.earliest(extension)
    }

    /// Returns the leases whose deadline the log determines and is before `time`, except for
    /// those of [`Leases::expired_keys`]. The deadlines include `extension`.
    ///
    /// The comparison is strict because timestamps are rounded down: two that differ by exactly the
    /// TTL may have been taken almost a millisecond less than the TTL apart.
    pub fn expired(
        &self,
        time: ClusterTime,
        extension: Extension,
    ) -> impl Iterator<Item = LeaseId> {
        self.deadlines.before(time, extension)
    }

    /// Returns the key leases that no client has renewed, and whose deadline is before `time`.
    pub fn expired_keys(&self, time: ClusterTime) -> impl Iterator<Item = LeaseId> {
        self.deadlines.keys_before(time)
    }

    /// Returns the number of leases whose deadline only the leader knows.
    pub fn count_local(&self) -> usize {
        self.deadlines.count_local()
    }

    /// Returns the term of the last leader whose first entry has been applied.
    pub fn term(&self) -> Term {
        self.deadlines.term
    }

    /// Returns what all attachments of keys count towards the quota, in bytes.
    pub(super) fn attached_bytes(&self) -> u64 {
        self.attached_bytes
    }

    /// Rejects a grant if the number of leases has reached the table's limit or `max_leases`, or if
    /// `payer` has used up one of its shares.
    pub(super) fn check_capacity(&self, payer: Payer, max_leases: u64) -> StoreResult {
        let limit = self.limit.min(max_leases);
        let free = limit.saturating_sub(self.count_granted());
        let allowance = payer.shares().fold(free, |free, (account, share)| {
            account.allowance(self.grants.get(&share).map_or(0, |grants| grants.count), free)
        });
        if allowance == 0 { Err(StoreError::TooManyLeases { limit }) } else { Ok(()) }
    }

    /// Returns the id for a new lease: `requested`, or an unused positive id if that is
    /// [`LeaseId::NONE`].
    ///
    /// The id is a hash of the cluster and the log index of the grant. A client that outlives its
    /// cluster therefore never renews a lease that another client holds in the next one.
    pub(super) fn new_id(
        &self,
        requested: LeaseId,
        cluster: ClusterId,
        index: LogIndex,
    ) -> StoreResult<LeaseId> {
        if requested != LeaseId::NONE {
            return if self.contains(requested) {
                Err(StoreError::LeaseExists(requested))
            } else {
                Ok(requested)
            };
        }
        let hash = Hash64::new(LEASE_ID_DOMAIN).bytes(&cluster.0.to_le_bytes()).number(index.0);
        let mut ids =
            (0..).map(|attempt| LeaseId((hash.number(attempt).finish() >> 1).cast_signed()));
        Ok(ids.find(|id| *id != LeaseId::NONE && !self.contains(*id)).expect("most ids are unused"))
    }

    /// Returns an unused positive id for the key lease of the step with the number `step` in the
    /// entry at `index`. The ids rise, so that the tables grow at their ends, which are in the cache.
    pub(super) fn new_key_lease_id(
        &self,
        cluster: ClusterId,
        index: LogIndex,
        step: usize,
    ) -> LeaseId {
        let base = Hash64::new(LEASE_ID_DOMAIN).bytes(&cluster.0.to_le_bytes()).finish();
        let numbers = (index.0..).map(|index| base.wrapping_add(index << STEP_BITS | step as u64));
        let mut ids = numbers.map(|number| LeaseId(number.cast_signed() & i64::MAX));
        ids.find(|id| *id != LeaseId::NONE && !self.contains(*id)).expect("most ids are unused")
    }

    /// Returns a hash of the limit and all leases. It does not depend on the order in which they
    /// were granted.
    pub fn digest(&self) -> u64 {
        let fields = [self.limit, self.deadlines.term.0, self.sum_of_hashes()];
        Hash64::new(LEASE_DOMAIN).numbers(&fields).finish()
    }

    /// Returns the wrapping sum of the hashes of all leases and ended terms.
    pub(super) fn sum_of_hashes(&self) -> u64 {
        self.digest.wrapping_add(self.deadlines.ended_hashes)
    }

    /// Returns the most bytes that all leases take in a snapshot.
    pub(super) fn snapshot_bytes(&self) -> u64 {
        // The size of the largest encoded lease, which is one whose caller has an IPv6 address.
        const ITEM_BYTES: u64 = 90;
        const TERM_BYTES: u64 = 21;
        ITEM_BYTES * self.len() as u64 + TERM_BYTES * self.deadlines.count_ended() as u64
    }

    /// Returns the current usage of the limit on the number of leases.
    pub(super) fn resource(&self) -> ResourceUsage {
        ResourceUsage { name: "leases".to_owned(), used: self.count_granted(), limit: self.limit }
    }
}

// Changes.
impl Leases {
    /// Adds a lease that the entry at the index `version` has granted at `timestamp`.
    ///
    /// # Panics
    /// If its id is in use.
    pub(super) fn grant(&mut self, lease: NewLease, version: LogIndex, timestamp: ClusterTime) {
        let NewLease { id, ttl_ms, payer, key_hash } = lease;
        let deadline = Deadline::At(timestamp.plus(Duration::from_millis(ttl_ms)));
        assert!(
            self.insert(LeaseRecord { id, ttl_ms, version, deadline, payer, key_hash }),
            "the lease id {id} is not free"
        );
    }

    /// Adds a lease, for example one read from a snapshot. Returns `false` if its id is invalid or
    /// in use, or it was renewed in an unknown term.
    pub(super) fn insert(&mut self, lease: LeaseRecord) -> bool {
        if lease.id == LeaseId::NONE
            || self.contains(lease.id)
            || !self.deadlines.allows(lease.deadline)
        {
            return false;
        }
        self.records.insert(lease);
        self.deadlines.insert(&lease);
        self.digest = self.digest.wrapping_add(lease.hash());
        self.key_leases += usize::from(lease.is_key_lease());
        for share in lease.shares() {
            if self.grants.update(&share, |grants| grants.count += 1).is_none() {
                self.grants.insert(Grants { share, count: 1 });
            }
        }
        true
    }

    /// Adds an ended term that was read from a snapshot. Call this before inserting that term's
    /// leases. Returns `false` if it is not earlier than the current term, or is a duplicate.
    pub(super) fn insert_term(&mut self, ended: EndedTerm) -> bool {
        self.deadlines.add_ended(ended)
    }

    /// Records that the entry at the index `version` has renewed a lease. From now on, only the
    /// leader knows the lease's deadline. Returns whether the lease exists.
    pub(super) fn renew(&mut self, id: LeaseId, version: LogIndex) -> bool {
        let Some(&before) = self.get(id) else { return false };
        let after = LeaseRecord { version, deadline: Deadline::RenewedIn(self.term()), ..before };
        self.deadlines.remove(&before);
        self.records.insert(after);
        self.deadlines.insert(&after);
        self.digest = self.digest.wrapping_sub(before.hash()).wrapping_add(after.hash());
        true
    }

    /// Starts `term` at `timestamp`, and gives a whole TTL to each lease that was renewed in the
    /// previous term.
    pub(super) fn begin_term(&mut self, term: Term, timestamp: ClusterTime) {
        self.deadlines.begin_term(term, timestamp);
    }

    /// Gives every lease a whole TTL from `timestamp`, and forgets the terms. Unless the cluster
    /// `has_key_leases`, those become granted ones. This takes linear time.
    pub(super) fn restart(&mut self, timestamp: ClusterTime, has_key_leases: bool) {
        let records = std::mem::take(&mut self.records);
        let (attachments, attached_bytes) =
            (std::mem::take(&mut self.attachments), self.attached_bytes);
        *self = Self { attachments, attached_bytes, limit: self.limit, ..Self::default() };
        for &LeaseRecord { id, ttl_ms, payer, key_hash, .. } in records.iter() {
            let key_hash = if has_key_leases { key_hash } else { 0 };
            self.grant(NewLease { id, ttl_ms, payer, key_hash }, LogIndex::ZERO, timestamp);
        }
    }

    /// Removes a lease, if it exists. The caller must delete the lease's keys as part of the same
    /// log entry. Returns whether the lease had been renewed.
    pub(super) fn remove(&mut self, id: LeaseId) -> bool {
        let Some(lease) = self.records.remove(&id) else { return false };
        self.deadlines.remove(&lease);
        self.digest = self.digest.wrapping_sub(lease.hash());
        self.key_leases -= usize::from(lease.is_key_lease());
        for share in lease.shares() {
            let left = self.grants.update(&share, |grants| {
                grants.count -= 1;
                grants.count
            });
            if left == Some(0) {
                self.grants.remove(&share);
            }
        }
        matches!(lease.deadline, Deadline::RenewedIn(_))
    }

    /// Records that `key` is attached to a lease. Does nothing for [`LeaseId::NONE`].
    pub(super) fn attach(&mut self, id: LeaseId, key: &[u8]) {
        if id != LeaseId::NONE {
            self.attachments.insert(Attachment(id, Bytes::copy_from_slice(key)));
            self.attached_bytes += attachment_bytes(key);
        }
    }

    /// Detaches `count` consecutive keys from a lease, starting with `first`. Does nothing for
    /// [`LeaseId::NONE`].
    pub(super) fn detach(&mut self, id: LeaseId, first: &[u8], mut count: usize) {
        if id == LeaseId::NONE {
            return;
        }
        let mut next = Attachment(id, Bytes::copy_from_slice(first));
        loop {
            count -= self.attachments.change(&next, |items, at| {
                let at = at.expect("only attached keys are detached");
                let detached = items.drain(at..items.len().min(at + count));
                self.attached_bytes -=
                    detached.as_slice().iter().map(|item| attachment_bytes(&item.1)).sum::<u64>();
                detached.len()
            });
            if count == 0 {
                return;
            }
            let key = self.keys_from(id, next.1).next().expect("the lease has that many keys");
            next = Attachment(id, key.clone());
        }
    }

    /// Consumes the table and returns the leaves that hold its ended terms and its leases, in order,
    /// for a snapshot.
    pub(super) fn into_leaves(self) -> (Leaves<Vec<EndedTerm>>, Leaves<Vec<LeaseRecord>>) {
        (self.deadlines.into_leaves(), self.records.into_leaves())
    }
}

impl LeaseRecord {
    /// Returns whether the node has made this lease for the TTL of a key.
    pub fn is_key_lease(&self) -> bool {
        self.key_hash != 0
    }

    /// Returns the shares of the lease table that this lease counts against.
    fn shares(self) -> impl Iterator<Item = Share> {
        self.payer.shares().filter(move |_| !self.is_key_lease()).map(|(_, share)| share)
    }

    pub(super) fn hash(&self) -> u64 {
        let Payer { account, caller: Caller { client, connection }, caller_address } = self.payer;
        let (kind, deadline) = match self.deadline {
            Deadline::At(time) => (0, time.0),
            Deadline::RenewedIn(term) => (1, term.0),
        };
        let fields = [
            self.id.0.cast_unsigned(),
            self.ttl_ms,
            self.version.0,
            kind,
            deadline,
            account.0,
            client.0,
            connection.0,
        ];
        let hash = Hash64::new(LEASE_DOMAIN).numbers(&fields);
        let hash = if self.is_key_lease() { hash.number(self.key_hash) } else { hash };
        let Some(address) = caller_address else { return hash.finish() };
        let hash = hash.number(address.port().into());
        match address.ip() {
            IpAddr::V4(ip) => hash.bytes(&ip.octets()).finish(),
            IpAddr::V6(ip) => hash.bytes(&ip.octets()).finish(),
        }
    }
}

impl Keyed for LeaseRecord {
    type Key = LeaseId;

    fn key(&self) -> &LeaseId {
        &self.id
    }
}

impl SelfKeyed for Attachment {}

impl Keyed for Grants {
    type Key = Share;

    fn key(&self) -> &Share {
        &self.share
    }
}

#[cfg(test)]
mod tests;
