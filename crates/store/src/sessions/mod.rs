//! Sessions, which ensure that a retried write is applied only once.
//!
//! # Why a retried put is applied once
//!
//! A client that gets no response cannot know whether its put was committed, so it sends the put
//! again. Raft does not look inside commands, and may commit both attempts:
//!
//! ```text
//! entry 7   client A, sequence 1   put x = 1   applied, but the response is lost
//! entry 8   client B, sequence 1   put x = 2   applied
//! entry 9   client A, sequence 1   put x = 1   a retry, which must not undo entry 8
//! ```
//!
//! Three rules make entry 9 harmless (Raft paper section 8, thesis 6.3):
//!
//! 1. Every attempt of a write has the same client id and sequence number. The client changes them
//!    only when it is certain that no earlier attempt took effect or ever will.
//! 2. Before the state machine changes a key, it calls [`Sessions::record_if_new`]. For entry 7,
//!    that stores the result in A's [session](SessionState) under number 1. For entry 9, it finds
//!    that result. The client receives it, and no key changes.
//! 3. Sessions are replicated state, like the keys. Every node builds them from the same log and
//!    saves them in its snapshots, so a new leader or a restarted node also recognizes the retry.
//!
//! Memory is limited, so results and sessions are eventually discarded. A retry that arrives after
//! that is rejected, because it might be a duplicate. A retry can be applied again only if its named
//! session was closed. A backup has the sessions too, so all this also holds after a restore.
//!
//! A session is *named* if the user chose its id. Otherwise it is *ephemeral*, and its id consists
//! of a random number and a creation time, `born`. Such an id is recent for 30 seconds, and its
//! session expires after ten idle minutes. A session keeps at most 256 results, and has discarded
//! those below the sequence number called its *floor*. The table shows each case:
//!
//! ```text
//! session             sequence number                   response
//! ------------------  --------------------------------  -----------------------------
//! open                has a result, same operation      the cached result
//!                     has a result, other operation     SequenceReused
//!                     below the session's floor         OutcomeForgotten
//!                     new, in any order                 applied, or rejected at the quota
//! unknown, named      any                               opened and applied, or NoSpace
//! unknown, ephemeral
//!   recent id         any                               opened and applied, or Busy
//!   old or closed id  any                               SessionExpired
//!   far-future id     any                               SessionExpired
//! ```
//!
//! # When a session ends
//!
//! All nodes must end a session at the same entry, so they measure time by the timestamps in the
//! log, and never by their clocks.
//!
//! **An ephemeral id opens at most one session.** Otherwise a late retry would look like the first
//! write of a new client. An id can open a session only until the end of the
//! [grace period](SessionLimits::grace) after `born`. Until that period is over, its session is
//! neither evicted nor expired, and if the client closes the session, the id is remembered as
//! closed. Timestamps never decrease, so a forgotten id is too old to open a session.
//!
//! **An ephemeral session expires** one [lifetime](SessionLimits::lifetime) after its last write.
//! If the table is full, an idle session can be [evicted](capacity) earlier.
//!
//! **An old id can be proven unused.** If it has no session, is not remembered as closed, and is
//! newer than every forgotten id, it never had a session. So none of its writes was or will be
//! applied. `SessionExpired` reports this, and the client can then safely resend the write under a
//! new id.
//!
//! **Named sessions never expire.** A write under a closed name opens a new session, so a name must
//! be closed only when none of its writes is still in flight.

mod capacity;
pub(super) mod closed_ids;
mod ledger;
mod limits;
mod receipt;
mod session;

use std::iter::Chain;
use std::sync::Arc;

use capacity::Headroom;
use closed_ids::{ClosedId, ClosedIds, EphemeralId};
use kvstore_core::time::Duration;
use kvstore_core::types::account::Account;
use kvstore_core::types::{ClientId, ClusterTime, Revision};
use kvstore_protocol::client::properties::Effect;
use kvstore_protocol::client::{RequestError, ResourceUsage, SessionInfo, StoreError, Write};
pub(super) use ledger::Sender;
use ledger::{Holder, Holding, Ledger, Resource};
pub use limits::{Quota, SessionLimits};
pub(super) use receipt::{MAX_TRACE_BYTES, Receipt, Summary};
pub(super) use session::SessionState;
use session::{Totals, WriteStatus, kept_bytes};

use super::store::{Leaves, SelfKeyed, Tree};

/// The maximum number of sessions that one `ExpireSessions` entry removes, which keeps each turn of
/// the event loop short. If more have expired, the leader proposes another entry immediately. Like
/// [`SessionLimits`], this value must be the same on all nodes.
pub(super) const MAX_EXPIRED_PER_ENTRY: usize = 1000;

/// An id counts as postdated (created in the future) only if its creation time is more than
/// `grace / CLOCK_SLACK_DIVISOR` (1 s) after the write's timestamp. The slack allows for a client
/// clock that runs slightly ahead of the leader's.
const CLOCK_SLACK_DIVISOR: u32 = 30;

/// A write that is being checked against its session, with the identity that is charged for it.
#[derive(Clone, Copy)]
struct PendingWrite<'a> {
    write: &'a Write,
    /// The result that the write has if it is new.
    receipt: &'a Receipt,
    timestamp: ClusterTime,
    holder: Holder,
    /// The session limits, lowered to suit the current quota on stored data.
    limits: SessionLimits,
    /// The resources that the writer's account used before any session was evicted for this write.
    held_before: Holding,
}

impl PendingWrite<'_> {
    /// Discards the results that the write acknowledges, checks whether the write is a duplicate,
    /// and stores `receipt` as its result if it is new. The session's results may grow by at most
    /// `headroom` bytes.
    fn check_and_record(&self, session: &mut SessionState, headroom: Headroom) -> SessionCheck {
        let Self { write, receipt, timestamp, holder, limits, .. } = *self;
        let kept = session.kept_bytes();
        session.acknowledge(write.acknowledged);
        // The new result may also use the space of the results that this write discards.
        let available =
            headroom.amount + kept - session.kept_bytes() + session.freed_by_next(limits.window);
        match session.status_of(write) {
            WriteStatus::New if kept_bytes(&receipt.summary) > available => {
                self.rejection(Resource::KeptBytes, headroom.limited_by)
            }
            WriteStatus::New => {
                session.record(write, receipt.clone(), timestamp, limits.window);
                session.holder = holder;
                SessionCheck::New
            }
            WriteStatus::Recorded(receipt) => SessionCheck::Recorded(receipt.clone()),
            WriteStatus::Reused => SessionCheck::Rejected(RequestError::SequenceReused),
            WriteStatus::Forgotten => SessionCheck::Rejected(RequestError::OutcomeForgotten),
        }
    }
}

/// The result of checking a write against its session: a duplicate, rejected, or new.
pub(super) enum SessionCheck {
    /// The write was already applied, with this result.
    Recorded(Receipt),
    /// The write must not be applied.
    Rejected(RequestError),
    /// The write is new. Its result is now recorded, and the caller must apply it.
    New,
}

/// All sessions. Cloning takes constant time, and the clone does not see later changes.
///
/// Invariants:
/// - Each table holds only sessions with its kind of [`ClientId`].
/// - `deadlines` has exactly one item per ephemeral session, derived from the session's `alive`
///   time.
/// - No id has an open session and is also in `ended`.
/// - No quota in `limits` is exceeded. Closed ids count as sessions. A table grows only
///   [within](SessionLimits::within) the limits derived from the quota on stored data, but does not
///   shrink when that quota is lowered.
#[derive(Clone)]
pub(super) struct Sessions {
    pub(super) limits: SessionLimits,
    ephemeral: Table,
    named: Table,
    deadlines: Tree<Vec<Deadline>>,
    pub(super) ended: ClosedIds,
}

/// The sessions of one kind: ephemeral or named.
///
/// Invariants: `totals` is the sum over `sessions`. `ledger` counts `sessions` and, in the
/// ephemeral table, the remembered ids of closed sessions.
#[derive(Clone, Default)]
struct Table {
    sessions: Tree<SessionLeaf>,
    totals: Totals,
    ledger: Ledger,
}

/// An ephemeral session's position in the order of expiry and eviction: the time of its last
/// activity, rounded up by [`SessionLimits::counted_from`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Deadline {
    alive: ClusterTime,
    client: ClientId,
}

/// The leaves of the ephemeral and then the named sessions, which the snapshot writer consumes one
/// at a time.
pub(super) type SessionLeaves = Chain<Leaves<SessionLeaf>, Leaves<SessionLeaf>>;
type SessionLeaf = Vec<Arc<SessionState>>;

impl Sessions {
    /// Creates an empty session table. `forgotten` is the latest creation time of any id that had a
    /// session and is no longer remembered.
    ///
    /// # Panics
    /// If the window is 0 or the grace period exceeds the lifetime. Such limits could miss a
    /// duplicate write.
    pub(super) fn new(limits: SessionLimits, forgotten: ClusterTime) -> Self {
        assert!(
            limits.window > 0 && limits.grace <= limits.lifetime,
            "the window must be at least 1, and the grace period must not exceed the lifetime"
        );
        Self {
            limits,
            ephemeral: Table::default(),
            named: Table::default(),
            deadlines: Tree::default(),
            ended: ClosedIds::new(forgotten),
        }
    }

    /// Checks a validated write against its session and, if the write is new, stores `receipt` as
    /// its result.
    ///
    /// The results that the write acknowledges are discarded even if the write is rejected, so a
    /// client at its limit can still free space.
    pub(super) fn record_if_new(
        &mut self,
        Sender { account, is_owner }: Sender,
        write: &Write,
        receipt: &Receipt,
        timestamp: ClusterTime,
        quota_bytes: u64,
    ) -> SessionCheck {
        let limits = if write.operation.has(Effect::OnlyRemoves) {
            self.limits.with_reserve_within(quota_bytes)
        } else {
            self.limits.within(quota_bytes)
        };
        let is_postdated = EphemeralId::of(&write.client).is_some_and(|id| {
            id.born > timestamp && id.born.since(timestamp) > limits.grace / CLOCK_SLACK_DIVISOR
        });
        let held_before = self.table(&write.client).ledger.holding(account);
        let pending = PendingWrite {
            write,
            receipt,
            timestamp,
            holder: Holder { account, is_owner, is_postdated },
            limits,
            held_before,
        };
        let headroom = self.evict_for(&pending, Resource::KeptBytes, kept_bytes(&receipt.summary));
        let checked = self.table_mut(&write.client).change(&write.client, |session| {
            let before = session.alive();
            let check = pending.check_and_record(session, headroom);
            (check, before, session.alive())
        });
        let Some((check, before, after)) = checked else {
            // The client has no session.
            return self.record_first(&pending);
        };
        self.move_deadline(&write.client, before, after);
        check
    }

    /// Opens a session for a client's first write, and records that write's result.
    fn record_first(&mut self, pending: &PendingWrite<'_>) -> SessionCheck {
        let PendingWrite { write, timestamp, holder, .. } = *pending;
        if let Some(error) = self.rejection_to_open(&write.client, timestamp) {
            return SessionCheck::Rejected(error);
        }
        let slots = self.evict_for(pending, Resource::Sessions, 1);
        if slots.amount == 0 {
            return pending.rejection(Resource::Sessions, slots.limited_by);
        }
        let mut session = SessionState::open(holder, write, timestamp);
        let headroom = self.headroom(pending, Resource::KeptBytes);
        let check = pending.check_and_record(&mut session, headroom);
        if matches!(check, SessionCheck::New) {
            self.open(session);
        }
        check
    }

    /// Returns the reason why a client without a session may not open one, or `None` if it may.
    ///
    /// An id's creation time can legitimately be later than the entry's timestamp. Clients get the
    /// time from the leader, whose clock runs ahead of its log, and a new leader resumes from the
    /// log. Such an id is accepted, and its lifetime counts from its creation time.
    ///
    /// A leader writes an entry at least every quarter of a lifetime (`StateMachine::next_expiry`).
    /// So an id that is more than a lifetime ahead is forged, and is rejected because it might
    /// never expire.
    fn rejection_to_open(&self, client: &ClientId, timestamp: ClusterTime) -> Option<RequestError> {
        let id = EphemeralId::of(client)?;
        let is_old = timestamp.since(id.born) > self.limits.grace;
        let is_ahead = id.born.since(timestamp) > self.limits.lifetime;
        let unused = is_old && self.ended.is_unused(id);
        (is_old || is_ahead || self.ended.is_closed(id))
            .then_some(RequestError::SessionExpired { cluster_time: timestamp, unused })
    }

    /// Removes an ephemeral session and forgets its id.
    fn end(&mut self, deadline: &Deadline) {
        self.deadlines.remove(deadline);
        self.ephemeral.remove(&deadline.client).expect("every deadline belongs to a session");
        if let Some(id) = EphemeralId::of(&deadline.client) {
            self.forget(id);
        }
    }

    /// Forgets an id whose session has ended.
    fn forget(&mut self, id: EphemeralId) {
        if let Some(holder) = self.ended.forget(id) {
            self.ephemeral.ledger.remove(holder, 0);
        }
    }

    /// Updates an ephemeral session's expiry deadline after the time of its last activity changed
    /// from `before` to `after`.
    fn move_deadline(&mut self, client: &ClientId, before: ClusterTime, after: ClusterTime) {
        let before = self.limits.counted_from(before);
        let after = self.limits.counted_from(after);
        if before != after && matches!(client, ClientId::Ephemeral { .. }) {
            self.deadlines.remove(&Deadline { alive: before, client: client.clone() });
            self.deadlines.insert(Deadline { alive: after, client: client.clone() });
        }
    }

    /// Inserts a new session. The client must not have one already.
    fn open(&mut self, session: SessionState) {
        if let client @ ClientId::Ephemeral { .. } = session.client() {
            let alive = self.limits.counted_from(session.alive());
            self.deadlines.insert(Deadline { alive, client: client.clone() });
        }
        self.table_mut(session.client()).insert(session);
    }

    /// Returns the result of `write`, if it was applied and the result is still kept.
    pub(super) fn recorded(&self, write: &Write) -> Option<&Receipt> {
        match self.table(&write.client).sessions.get(&write.client)?.status_of(write) {
            WriteStatus::Recorded(receipt) => Some(receipt),
            _ => None,
        }
    }

    /// Returns the account of the user to whom the open session of `client` belongs, if any.
    pub(super) fn owner_of(&self, client: &ClientId) -> Option<Account> {
        let holder = self.table(client).sessions.get(client)?.holder;
        holder.is_owner.then_some(holder.account)
    }

    /// Returns whether `client` has an open session.
    pub(super) fn is_open(&self, client: &ClientId) -> bool {
        self.table(client).sessions.get(client).is_some()
    }

    /// Closes a session at a client's request.
    ///
    /// A retry of the session's last write may still be in flight and must not reopen the session.
    /// So an ephemeral id is remembered as closed, unless it is older than the lifetime. The
    /// shorter grace period would be enough for safety, because an older id cannot open a session.
    /// Remembering closed ids for longer lets the store prove for more old ids that they were
    /// never used.
    pub(super) fn close(&mut self, client: &ClientId, timestamp: ClusterTime) {
        let Some(session) = self.table_mut(client).remove(client) else { return };
        let Some(id) = EphemeralId::of(client) else { return };
        let alive = self.limits.counted_from(session.alive());
        self.deadlines.remove(&Deadline { alive, client: client.clone() });
        if timestamp.since(id.born) > self.limits.lifetime {
            self.forget(id);
        } else {
            self.add_closed(ClosedId { id, holder: session.holder });
        }
    }

    /// Removes ephemeral sessions that have been idle for longer than the lifetime, and then closed
    /// ids older than the lifetime, oldest first. Returns the number removed, at most
    /// [`MAX_EXPIRED_PER_ENTRY`].
    pub(super) fn expire(&mut self, timestamp: ClusterTime) -> usize {
        let limits = self.limits;
        let is_overdue = |alive| timestamp.since(alive) > limits.lifetime;
        for count in 0..MAX_EXPIRED_PER_ENTRY {
            let session =
                self.deadlines.iter().next().filter(|deadline| is_overdue(deadline.alive));
            let closed = self.ended.oldest().filter(|id| is_overdue(limits.counted_from(id.born)));
            match (session.cloned(), closed) {
                (Some(deadline), _) => self.end(&deadline),
                (None, Some(id)) => self.forget(id),
                (None, None) => return count,
            }
        }
        MAX_EXPIRED_PER_ENTRY
    }

    /// Returns the earliest timestamp at which [`Sessions::expire`] would remove something.
    pub(super) fn next_expiry(&self) -> Option<ClusterTime> {
        let session = self.deadlines.iter().next().map(|deadline| deadline.alive);
        let closed = self.ended.oldest().map(|id| self.limits.counted_from(id.born));
        let first = session.into_iter().chain(closed).min()?;
        Some(first.plus(self.limits.lifetime).plus(Duration::from_millis(1)))
    }

    /// Drops the values from all kept results. Their retries fail as compacted before `oldest`.
    pub(super) fn forget_values(&mut self, oldest: Revision) {
        for table in [&mut self.ephemeral, &mut self.named] {
            let with_values = table.sessions.iter().filter(|session| session.has_value());
            for client in Vec::from_iter(with_values.map(|session| session.client().clone())) {
                table.change(&client, |it| it.forget_values(StoreError::Compacted { oldest }));
            }
        }
    }

    /// Returns the named sessions, sorted by name.
    pub(super) fn named(&self) -> Vec<SessionInfo> {
        self.named.sessions.iter().filter_map(|session| session.info()).collect()
    }

    /// Returns the number of open sessions.
    pub(super) fn count(&self) -> usize {
        self.ephemeral.sessions.len() + self.named.sessions.len()
    }

    /// Returns the total size of all recorded results, in bytes.
    pub(super) fn kept_bytes(&self) -> u64 {
        self.ephemeral.totals.kept_bytes + self.named.totals.kept_bytes
    }

    /// Returns the current usage of each session limit.
    pub(super) fn resources(&self, quota_bytes: u64) -> Vec<ResourceUsage> {
        let limits = self.limits.within(quota_bytes);
        let usage = |name: &str, used, limit| ResourceUsage { name: name.to_owned(), used, limit };
        let ephemeral = self.ephemeral.sessions.len() + self.ended.len();
        vec![
            usage("library_sessions", ephemeral as u64, limits.ephemeral.sessions as u64),
            usage(
                "library_kept_bytes",
                self.ephemeral.totals.kept_bytes,
                limits.ephemeral.kept_bytes,
            ),
            usage("named_sessions", self.named.sessions.len() as u64, limits.named.sessions as u64),
            usage("named_kept_bytes", self.named.totals.kept_bytes, limits.named.kept_bytes),
        ]
    }

    /// Returns a hash of all sessions and closed ids. It does not depend on the order in which they
    /// were added.
    pub(super) fn digest(&self) -> u64 {
        self.ephemeral
            .totals
            .digest
            .wrapping_add(self.named.totals.digest)
            .wrapping_add(self.ended.digest())
    }

    /// Returns the wrapping sum of the hashes of all sessions and closed ids.
    pub(super) fn sum_of_hashes(&self) -> u64 {
        self.digest().wrapping_sub(ClosedIds::new(self.ended.forgotten()).digest())
    }

    /// Consumes the table and returns iterators over the leaves of its sessions and of its closed
    /// ids.
    pub(super) fn into_leaves(self) -> (SessionLeaves, Leaves<Vec<ClosedId>>) {
        let sessions =
            self.ephemeral.sessions.into_leaves().chain(self.named.sessions.into_leaves());
        (sessions, self.ended.into_leaves())
    }

    /// Inserts a session read from a snapshot. Returns `false` if its client already has one.
    pub(super) fn restore(&mut self, session: SessionState) -> bool {
        let is_new = !self.is_open(session.client());
        if is_new {
            self.open(session);
        }
        is_new
    }

    /// Remembers the id of a closed session. Returns `false` if the id was already remembered.
    pub(super) fn add_closed(&mut self, closed: ClosedId) -> bool {
        let is_new = self.ended.on_closed(closed);
        if is_new {
            self.ephemeral.ledger.add(closed.holder, 0);
        }
        is_new
    }

    fn table(&self, client: &ClientId) -> &Table {
        match client {
            ClientId::Ephemeral { .. } => &self.ephemeral,
            ClientId::Named(_) => &self.named,
        }
    }

    fn table_mut(&mut self, client: &ClientId) -> &mut Table {
        match client {
            ClientId::Ephemeral { .. } => &mut self.ephemeral,
            ClientId::Named(_) => &mut self.named,
        }
    }
}

impl Table {
    fn insert(&mut self, session: SessionState) {
        self.totals.add(session.totals());
        self.ledger.add(session.holder, session.kept_bytes());
        let replaced = self.sessions.insert(Arc::new(session));
        assert!(replaced.is_none(), "the client already has a session");
    }

    fn remove(&mut self, client: &ClientId) -> Option<Arc<SessionState>> {
        let session = self.sessions.remove(client)?;
        self.totals.subtract(session.totals());
        self.ledger.remove(session.holder, session.kept_bytes());
        Some(session)
    }

    /// Modifies the session of `client`, if it exists. All modifications go through this method,
    /// which keeps the table's totals and the per-account usage (`ledger`) up to date.
    fn change<R>(
        &mut self,
        client: &ClientId,
        change: impl FnOnce(&mut SessionState) -> R,
    ) -> Option<R> {
        self.sessions.update(client, |session| {
            let session = Arc::make_mut(session);
            self.totals.subtract(session.totals());
            let before = (session.holder, session.kept_bytes());
            let result = change(session);
            self.ledger.replace(before, (session.holder, session.kept_bytes()));
            self.totals.add(session.totals());
            result
        })
    }
}

impl SelfKeyed for Deadline {}

#[cfg(test)]
mod tests {
    use super::*;

    impl Sessions {
        /// Asserts the invariants, recomputing the digest from scratch, and returns the digest.
        pub(crate) fn recomputed_digest(&self) -> u64 {
            for (table, quota) in
                [(&self.ephemeral, &self.limits.ephemeral), (&self.named, &self.limits.named)]
            {
                let mut sum = Totals::default();
                table
                    .sessions
                    .iter()
                    .for_each(|session| sum.add(session.recomputed_totals(self.limits.window)));
                assert_eq!(sum, table.totals);
                let mut ledger = Ledger::default();
                table
                    .sessions
                    .iter()
                    .for_each(|session| ledger.add(session.holder, session.kept_bytes()));
                if std::ptr::eq(table, &self.ephemeral) {
                    self.ended.holders().for_each(|holder| ledger.add(holder, 0));
                }
                assert_eq!(ledger.holdings(), table.ledger.holdings());
                assert!(
                    table.sessions.len() <= quota.sessions && sum.kept_bytes <= quota.kept_bytes
                );
            }
            assert!(
                self.ephemeral.sessions.len() + self.ended.len() <= self.limits.ephemeral.sessions
            );
            assert_eq!(self.ended.recomputed_digest(), self.ended.digest());
            assert_eq!(self.deadlines.len(), self.ephemeral.sessions.len());
            for deadline in self.deadlines.iter() {
                let alive = self.ephemeral.sessions.get(&deadline.client).unwrap().alive();
                assert_eq!(self.limits.counted_from(alive), deadline.alive);
                assert!(!self.ended.is_closed(EphemeralId::of(&deadline.client).unwrap()));
            }
            self.digest()
        }
    }
}
