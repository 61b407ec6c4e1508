//! All sessions: who may open one, how much they may keep, and when they end.
//!
//! A client sends a write as often as it must, always under the same client id and number, and it
//! is applied once (the Raft paper's section 8, the thesis' 6.3). The table below is a part of the
//! replicated state: the same entries give the same sessions on every node, and so every cap and
//! every lifetime in it counts by entries and their stamps, never by a node's own clock or options.
//!
//! ```text
//! the session                  the number                   answer
//! ---------------------------  ---------------------------  ------------------------------------
//! is open                      has a result, same content   that result, cached
//!                              has a result, other content  SequenceReused
//!                              lies below the floor         OutcomeForgotten
//!                              is new, in any order         applied; Busy if no room for the result
//! is unknown, named            any                          opened and applied; Busy if no room
//! is unknown, library: young   any                          the same
//!   too old, or was closed     any                          SessionExpired
//!   born too far ahead         any                          SessionExpired
//! ```
//!
//! **An id that had a session never opens another.** Let `G` be the [grace](SessionLimits::grace). An id opens a
//! session only by an entry whose stamp is at most `born + G`. A session is forgotten only by an entry stamped
//! `s > alive + G`, where `alive` is the later of birth and last write; the id of one that was closed, only if
//! `s > born + G`. Stamps never fall, so every entry after that one is too late to open a session for this id, and a
//! copy of a write that turns up then is refused, however late it comes.
//!
//! **Sessions are remembered for a lifetime after their last write, while there is room.** At a cap, closed ids
//! make room first, and then the sessions that were idle for longest, but nothing within the grace. So new
//! clients find room for as long as the caps hold those that come within the grace.
//!
//! **No identity fills a table.** A session is charged to the sender of its last write, which may take no more than its
//! [allowance](Account::allowance). An id that is born in the future cannot be forgotten one grace period after its write,
//! so an identity's postdated ids may hold only half of each limit. The other half frees up within the grace period, even
//! where all clients share one identity.
//!
//! **An id that is too old may be known for unused**: if nothing was forgotten that was born after it, then it
//! never had a session. None of its writes was applied, and none will be. `SessionExpired` says so, and the client
//! may send the write under another id, whatever became of earlier copies.
//!
//! **Named sessions never expire**, and one that was closed is unknown: a later write opens it
//! anew. Whoever closes one says by it that no copy of its writes is under way.

pub(super) mod closed_ids;
mod ledger;
mod limits;
mod session;

use std::sync::Arc;

pub use limits::{Quota, SessionLimits};
pub use session::Recorded;
pub(super) use session::SessionState;

use super::store::{Keyed, Leaves, Tree};
use crate::time::Duration;
use crate::types::account::Account;
use crate::types::{ClientId, ClusterTime};
use crate::wire::client::{RequestError, ResourceUsage, SessionInfo, Write};
use closed_ids::{ClosedId, ClosedIds, EphemeralId};
use ledger::{Holder, Holding, Ledger, Resource};
use session::{Totals, WriteStatus, kept_bytes};

/// One `ExpireSessions` ends at most this many, so that no turn of the event loop is long; the next
/// one is due at once if there are more. Part of the format, like [`SessionLimits`].
pub(super) const MAX_EXPIRED_PER_ENTRY: usize = 1000;

/// One write ends at most this many idle sessions for the sake of its result, for the same reason. The largest result
/// takes the room of 17 small ones.
const MAX_ENDED_PER_WRITE: usize = 32;

/// An id counts as postdated if it is born more than this fraction of the grace period (1 s) after its write. The clock
/// of an honest client may run slightly ahead of the leader's.
const CLOCK_SLACK_DIVISOR: u32 = 30;

/// A write that is being recorded.
#[derive(Clone, Copy)]
struct PendingWrite<'a> {
    write: &'a Write,
    timestamp: ClusterTime,
    holder: Holder,
    /// What the holder held before anything was evicted for this write.
    held_before: Holding,
}

/// How much of a resource a write may take, and which limit decides that.
#[derive(Clone, Copy)]
struct Headroom {
    amount: u64,
    limited_by: LimitedBy,
}

#[derive(Clone, Copy)]
enum LimitedBy {
    Quota,
    Allowance,
    PostdatedIds,
}

impl SessionLimits {
    /// Returns the limit on a resource for this client's kind of sessions.
    fn limit(&self, client: &ClientId, resource: Resource) -> u64 {
        match resource {
            Resource::Sessions => self.quota(client).sessions as u64,
            Resource::KeptBytes => self.quota(client).kept_bytes,
        }
    }

    /// Takes a write's acknowledgement, judges it by its session, and keeps `recorded` there if it is new.
    /// The session's results may grow by `headroom` bytes.
    fn check_and_record(
        &self,
        session: &mut SessionState,
        &PendingWrite { write, timestamp, holder, .. }: &PendingWrite<'_>,
        recorded: &Recorded,
        headroom: Headroom,
    ) -> SessionCheck {
        let kept = session.kept_bytes();
        session.acknowledge(write.acknowledged);
        let available = headroom.amount + kept - session.kept_bytes() + session.freed_by_next(self.window);
        match session.known(write) {
            WriteStatus::New if kept_bytes(&recorded.outcome) > available => {
                self.busy(&write.client, Resource::KeptBytes, headroom.limited_by)
            }
            WriteStatus::New => {
                session.record(write, recorded.clone(), timestamp, self.window);
                session.set_holder(holder);
                SessionCheck::New
            }
            WriteStatus::Recorded(recorded) => SessionCheck::Recorded(recorded.clone()),
            WriteStatus::Reused => SessionCheck::Rejected(RequestError::SequenceReused),
            WriteStatus::Forgotten => SessionCheck::Rejected(RequestError::OutcomeForgotten),
        }
    }

    /// Names the cap that is reached, and what the reader can do.
    fn busy(&self, client: &ClientId, resource: Resource, limited_by: LimitedBy) -> SessionCheck {
        let limit = self.limit(client, resource);
        let unit = if resource == Resource::Sessions { "sessions" } else { "bytes of kept results" };
        let cause = match (limited_by, resource) {
            (LimitedBy::Quota, Resource::Sessions) => format!("all {limit} sessions are in use"),
            (LimitedBy::Quota, Resource::KeptBytes) => format!("kept results fill {limit} bytes"),
            (LimitedBy::Allowance, _) => format!("this identity has used its share of the {limit} {unit}"),
            (LimitedBy::PostdatedIds, _) => {
                return SessionCheck::Rejected(RequestError::Busy(format!(
                    "client ids born in the future hold half of the {limit} {unit}: reconnect, and make a new id from \
                     the leader's cluster time"
                )));
            }
        };
        SessionCheck::Rejected(RequestError::Busy(match client {
            ClientId::Ephemeral { .. } => {
                let seconds = self.grace.as_secs();
                format!("{cause}; sessions make room {seconds} s after their last write: try again later")
            }
            ClientId::Named(_) => {
                format!("{cause} (named sessions); end some with `kv_client session close ID`")
            }
        }))
    }
}

/// What is to be done with a write.
pub(super) enum SessionCheck {
    /// Nothing: it was done before, and this is what came of it.
    Recorded(Recorded),
    /// Nothing: it must not be done.
    Rejected(RequestError),
    /// Do it: it is new, and recorded now.
    New,
}

/// The sessions. A clone costs a few references and is a point in time.
///
/// Invariants:
/// - `ephemeral` and `named` hold the sessions of their kind of [`ClientId`].
/// - `deadlines` has exactly one item for each library session, counted from its `alive`.
/// - No id has a session and stands in `ended`.
/// - No quota is exceeded; closed ids count as sessions.
#[derive(Clone)]
pub(super) struct Sessions {
    pub(super) limits: SessionLimits,
    ephemeral: Table,
    named: Table,
    deadlines: Tree<Vec<Deadline>>,
    ended: ClosedIds,
}

/// The sessions of one kind.
///
/// Invariants: `totals` is the sum over `sessions`; `ledger` counts `sessions` and the closed ids of their kind.
#[derive(Clone, Default)]
struct Table {
    sessions: Tree<Vec<Arc<SessionState>>>,
    totals: Totals,
    ledger: Ledger,
}

/// When a library session was alive for the last time, rounded up by [`SessionLimits::counted_from`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Deadline {
    alive: ClusterTime,
    client: ClientId,
}

/// A part of the sessions that is being taken apart.
pub(super) enum SessionLeaves {
    Sessions(Leaves<Vec<Arc<SessionState>>>),
    Closed(Leaves<Vec<ClosedId>>),
}

impl Sessions {
    /// No sessions yet, and of ids that were born after `forgotten` none was forgotten.
    ///
    /// # Panics
    /// If the window is empty, or the grace longer than a lifetime: some write could not be recognised.
    pub(super) fn new(limits: SessionLimits, forgotten: ClusterTime) -> Self {
        assert!(limits.window > 0 && limits.grace <= limits.lifetime, "limits that forget too early");
        let (ephemeral, named) = (Table::default(), Table::default());
        Self { limits, ephemeral, named, deadlines: Tree::default(), ended: ClosedIds::new(forgotten) }
    }

    /// Judges a well-formed write in an entry with this stamp, and if it is new keeps `recorded`, what it comes to.
    ///
    /// Its acknowledgement counts first and whatever becomes of the write, so that it frees room even where
    /// there is none for the write itself.
    pub(super) fn record(
        &mut self,
        account: Account,
        write: &Write,
        recorded: &Recorded,
        timestamp: ClusterTime,
    ) -> SessionCheck {
        let limits = self.limits;
        let is_postdated = EphemeralId::of(&write.client).is_some_and(|id| {
            id.born > timestamp && id.born.since(timestamp) > limits.grace / CLOCK_SLACK_DIVISOR
        });
        let held_before = self.table(&write.client).ledger.holding(account);
        let claim = PendingWrite { write, timestamp, holder: Holder { account, is_postdated }, held_before };
        let headroom = self.evict_for(&claim, Resource::KeptBytes, kept_bytes(&recorded.outcome));
        let judged = self.table_mut(&write.client).change(&write.client, |session| {
            let before = session.alive();
            (limits.check_and_record(session, &claim, recorded, headroom), before, session.alive())
        });
        let Some((check, before, after)) = judged else { return self.record_first(&claim, recorded) };
        self.move_deadline(&write.client, before, after);
        check
    }

    /// Judges the first write of a session, and opens that.
    fn record_first(&mut self, claim: &PendingWrite<'_>, recorded: &Recorded) -> SessionCheck {
        let PendingWrite { write, timestamp, holder, .. } = *claim;
        if let Some(error) = self.rejection_to_open(&write.client, timestamp) {
            return SessionCheck::Rejected(error);
        }
        let slots = self.evict_for(claim, Resource::Sessions, 1);
        if slots.amount == 0 {
            return self.limits.busy(&write.client, Resource::Sessions, slots.limited_by);
        }
        let mut session = SessionState::open(holder, write, timestamp);
        let headroom = self.headroom(claim, Resource::KeptBytes);
        let check = self.limits.check_and_record(&mut session, claim, recorded, headroom);
        if matches!(check, SessionCheck::New) {
            self.open(session);
        }
        check
    }

    /// Why a client that has no session may not open one.
    ///
    /// An id may well be born ahead of the stamp: a client learns the time from a leader that runs
    /// ahead of the stamps in its log, and if that leader dies its successor starts over from those
    /// stamps. Such a client must not be turned away, so its session just lives until its birth has
    /// aged. It cannot be ahead by a lifetime, since a leader lets only a quarter of one pass without
    /// an entry (`StateMachine::next_expiry`); an id that is was made up, and would live for ever.
    fn rejection_to_open(&self, client: &ClientId, timestamp: ClusterTime) -> Option<RequestError> {
        let id = EphemeralId::of(client)?;
        let is_old = timestamp.since(id.born) > self.limits.grace;
        let is_ahead = id.born.since(timestamp) > self.limits.lifetime;
        let unused = is_old && self.ended.is_unused(id);
        (is_old || is_ahead || self.ended.is_closed(id))
            .then_some(RequestError::SessionExpired { cluster_time: timestamp, unused })
    }

    /// Returns how much of a resource a write may take now.
    fn headroom(&self, claim: &PendingWrite<'_>, resource: Resource) -> Headroom {
        let (client, Holder { account, is_postdated }) = (&claim.write.client, claim.holder);
        let (table, limit) = (self.table(client), self.limits.limit(client, resource));
        let free = limit.saturating_sub(match (resource, client) {
            (Resource::KeptBytes, _) => table.totals.kept_bytes,
            (Resource::Sessions, ClientId::Named(_)) => table.sessions.len() as u64,
            (Resource::Sessions, ClientId::Ephemeral { .. }) => {
                (table.sessions.len() + self.ended.len()) as u64
            }
        });
        let (holding, at) = (table.ledger.holding(account), resource as usize);
        // An identity may always replace its evicted sessions. Otherwise the growth of other identities would lock it
        // out although it holds nothing but idle sessions.
        let evicted = claim.held_before.all[at] - holding.all[at];
        let allowance = account.allowance(holding.all[at], free).max(evicted);
        let postdated = limit.div_ceil(2).saturating_sub(holding.postdated[at]);
        if is_postdated && postdated < allowance {
            Headroom { amount: postdated, limited_by: LimitedBy::PostdatedIds }
        } else if allowance < free {
            Headroom { amount: allowance, limited_by: LimitedBy::Allowance }
        } else {
            Headroom { amount: free, limited_by: LimitedBy::Quota }
        }
    }

    /// Evicts what is past the grace period until a write may take `needed` of a resource. Returns how much it may take.
    fn evict_for(&mut self, claim: &PendingWrite<'_>, resource: Resource, needed: u64) -> Headroom {
        let mut headroom = self.headroom(claim, resource);
        for _ in 0..MAX_ENDED_PER_WRITE {
            if headroom.amount >= needed || !self.evict_one(claim, resource) {
                break;
            }
            headroom = self.headroom(claim, resource);
        }
        headroom
    }

    /// Evicts a closed id if that frees the resource, or else an idle session. Returns whether there was one.
    fn evict_one(
        &mut self,
        &PendingWrite { write, timestamp, .. }: &PendingWrite<'_>,
        resource: Resource,
    ) -> bool {
        if matches!(write.client, ClientId::Named(_)) {
            return false;
        }
        let closed = self.ended.oldest().filter(|id| timestamp.since(id.born) > self.limits.grace);
        match closed.filter(|_| resource == Resource::Sessions) {
            Some(id) => {
                self.forget(id);
                true
            }
            None => self.end_idlest(&write.client, timestamp),
        }
    }

    /// Ends the library session that was idle for longest, for the sake of this client: not its own, and none within
    /// the grace. Whether there was one.
    fn end_idlest(&mut self, sake_of: &ClientId, timestamp: ClusterTime) -> bool {
        let idlest = self.deadlines.iter().find(|deadline| deadline.client != *sake_of);
        let idlest = idlest.filter(|deadline| timestamp.since(deadline.alive) > self.limits.grace).cloned();
        idlest.is_some_and(|deadline| {
            self.end(&deadline);
            true
        })
    }

    /// Forgets a library session.
    fn end(&mut self, deadline: &Deadline) {
        self.deadlines.remove(deadline);
        self.ephemeral.remove(&deadline.client).expect("a deadline belongs to a session");
        EphemeralId::of(&deadline.client).into_iter().for_each(|id| self.forget(id));
    }

    /// Forgets an id whose session has ended.
    fn forget(&mut self, id: EphemeralId) {
        if let Some(holder) = self.ended.forget(id) {
            self.ephemeral.ledger.remove(holder, 0);
        }
    }

    /// A library session that was last alive at `before` was so at `after`.
    fn move_deadline(&mut self, client: &ClientId, before: ClusterTime, after: ClusterTime) {
        let (before, after) = (self.limits.counted_from(before), self.limits.counted_from(after));
        if before != after && matches!(client, ClientId::Ephemeral { .. }) {
            self.deadlines.remove(&Deadline { alive: before, client: client.clone() });
            self.deadlines.insert(Deadline { alive: after, client: client.clone() });
        }
    }

    /// Takes a session in that is not there yet.
    fn open(&mut self, session: SessionState) {
        if let client @ ClientId::Ephemeral { .. } = session.client() {
            let alive = self.limits.counted_from(session.alive());
            self.deadlines.insert(Deadline { alive, client: client.clone() });
        }
        self.table_mut(&session.client().clone()).insert(session);
    }

    /// The result of a write, if it was applied and its result is kept.
    pub(super) fn recorded(&self, write: &Write) -> Option<&Recorded> {
        match self.table(&write.client).sessions.get(&write.client)?.known(write) {
            WriteStatus::Recorded(recorded) => Some(recorded),
            _ => None,
        }
    }

    /// Whether there is a session of this client.
    pub(super) fn is_open(&self, client: &ClientId) -> bool {
        self.table(client).sessions.get(client).is_some()
    }

    /// Ends a session because a client says so. A copy of its last write may still lie in some socket, so the id of a
    /// library session is remembered; one that would expire at once is forgotten at once.
    pub(super) fn close(&mut self, client: &ClientId, timestamp: ClusterTime) {
        let Some(session) = self.table_mut(client).remove(client) else { return };
        let Some(id) = EphemeralId::of(client) else { return };
        let alive = self.limits.counted_from(session.alive());
        self.deadlines.remove(&Deadline { alive, client: client.clone() });
        if timestamp.since(id.born) > self.limits.lifetime {
            self.forget(id);
        } else {
            self.add_closed(ClosedId { id, holder: session.holder() });
        }
    }

    /// Forgets library sessions that were not alive for longer than the lifetime, and closed ids that were born
    /// so long ago, each kind in this order; at most [`MAX_EXPIRED_PER_ENTRY`] of them. Says how many.
    pub(super) fn expire(&mut self, timestamp: ClusterTime) -> usize {
        let limits = self.limits;
        let is_overdue = |alive| timestamp.since(alive) > limits.lifetime;
        for count in 0..MAX_EXPIRED_PER_ENTRY {
            let session = self.deadlines.iter().next().filter(|deadline| is_overdue(deadline.alive));
            let closed = self.ended.oldest().filter(|id| is_overdue(limits.counted_from(id.born)));
            match (session.cloned(), closed) {
                (Some(deadline), _) => self.end(&deadline),
                (None, Some(id)) => self.forget(id),
                (None, None) => return count,
            }
        }
        MAX_EXPIRED_PER_ENTRY
    }

    /// The lowest stamp at which [`Sessions::expire`] finds something.
    pub(super) fn next_expiry(&self) -> Option<ClusterTime> {
        let session = self.deadlines.iter().next().map(|deadline| deadline.alive);
        let closed = self.ended.oldest().map(|id| self.limits.counted_from(id.born));
        let first = session.into_iter().chain(closed).min()?;
        Some(first.plus(self.limits.lifetime).plus(Duration::from_millis(1)))
    }

    /// How long a library session lives after its last write.
    pub(super) fn lifetime(&self) -> Duration {
        self.limits.lifetime
    }

    /// The named sessions, sorted by name.
    pub(super) fn named(&self) -> Vec<SessionInfo> {
        self.named.sessions.iter().filter_map(|session| session.info()).collect()
    }

    /// How many sessions there are.
    pub(super) fn count(&self) -> usize {
        self.ephemeral.sessions.len() + self.named.sessions.len()
    }

    /// What is remembered of library ids whose session has ended.
    pub(super) fn ended(&self) -> &ClosedIds {
        &self.ended
    }

    /// How many bytes of results are kept.
    pub(super) fn kept_bytes(&self) -> u64 {
        self.ephemeral.totals.kept_bytes + self.named.totals.kept_bytes
    }

    /// What is used of each cap.
    pub(super) fn resources(&self) -> Vec<ResourceUsage> {
        let kinds = [
            ("library", &self.ephemeral, self.ended.len(), &self.limits.ephemeral),
            ("named", &self.named, 0, &self.limits.named),
        ];
        let resources = kinds.into_iter().flat_map(|(kind, table, closed, quota)| {
            let (sessions, limit) = ((table.sessions.len() + closed) as u64, quota.sessions as u64);
            let (kept, kept_limit) = (table.totals.kept_bytes, quota.kept_bytes);
            [
                ResourceUsage { name: format!("{kind}_sessions"), used: sessions, limit },
                ResourceUsage { name: format!("{kind}_kept_bytes"), used: kept, limit: kept_limit },
            ]
        });
        resources.collect()
    }

    /// Equal for equal sessions.
    pub(super) fn digest(&self) -> u64 {
        let digests = [self.ephemeral.totals.digest, self.named.totals.digest, self.ended.digest()];
        digests.into_iter().fold(0, u64::wrapping_add)
    }

    /// Takes the sessions apart: the library's, the named ones, and the closed ones.
    pub(super) fn into_leaves(self) -> [SessionLeaves; 3] {
        let Self { ephemeral, named, ended, .. } = self;
        [
            SessionLeaves::Sessions(ephemeral.sessions.into_leaves()),
            SessionLeaves::Sessions(named.sessions.into_leaves()),
            SessionLeaves::Closed(ended.into_leaves()),
        ]
    }

    /// Puts a session of a snapshot in; false if there is one of this client already.
    pub(super) fn restore(&mut self, session: SessionState) -> bool {
        let is_new = !self.is_open(session.client());
        if is_new {
            self.open(session);
        }
        is_new
    }

    /// Remembers the id of a closed session. Returns false if it is remembered already.
    pub(super) fn add_closed(&mut self, closed: ClosedId) -> bool {
        let is_new = self.ended.on_closed(closed);
        if is_new {
            self.ephemeral.ledger.add(closed.holder, 0);
        }
        is_new
    }

    /// The digest computed anew, after asserting the invariants.
    #[cfg(test)]
    pub(super) fn recomputed_digest(&self) -> u64 {
        for (table, quota) in [(&self.ephemeral, &self.limits.ephemeral), (&self.named, &self.limits.named)] {
            let mut sum = Totals::default();
            table.sessions.iter().for_each(|session| sum.add(session.recomputed_totals(self.limits.window)));
            assert_eq!(sum, table.totals);
            let mut ledger = Ledger::default();
            table.sessions.iter().for_each(|session| ledger.add(session.holder(), session.kept_bytes()));
            if std::ptr::eq(table, &self.ephemeral) {
                self.ended.holders().for_each(|holder| ledger.add(holder, 0));
            }
            assert_eq!(ledger.holdings(), table.ledger.holdings());
            assert!(table.sessions.len() <= quota.sessions && sum.kept_bytes <= quota.kept_bytes);
        }
        assert!(self.ephemeral.sessions.len() + self.ended.len() <= self.limits.ephemeral.sessions);
        assert_eq!(self.ended.recomputed_digest(), self.ended.digest());
        assert_eq!(self.deadlines.len(), self.ephemeral.sessions.len());
        for deadline in self.deadlines.iter() {
            let alive = self.ephemeral.sessions.get(&deadline.client).unwrap().alive();
            assert_eq!(self.limits.counted_from(alive), deadline.alive);
            assert!(!self.ended.is_closed(EphemeralId::of(&deadline.client).unwrap()));
        }
        self.digest()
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
        self.ledger.add(session.holder(), session.kept_bytes());
        let replaced = self.sessions.insert(Arc::new(session));
        assert!(replaced.is_none(), "a session is opened once");
    }

    fn remove(&mut self, client: &ClientId) -> Option<Arc<SessionState>> {
        let session = self.sessions.remove(client)?;
        self.totals.subtract(session.totals());
        self.ledger.remove(session.holder(), session.kept_bytes());
        Some(session)
    }

    /// Changes a session, if there is one. Every change passes here, so that the sums stay right.
    fn change<R>(&mut self, client: &ClientId, change: impl FnOnce(&mut SessionState) -> R) -> Option<R> {
        self.sessions.update(client, |session| {
            let session = Arc::make_mut(session);
            self.totals.subtract(session.totals());
            let before = (session.holder(), session.kept_bytes());
            let result = change(session);
            self.ledger.replace(before, (session.holder(), session.kept_bytes()));
            self.totals.add(session.totals());
            result
        })
    }
}

impl Keyed for Deadline {
    type Key = Self;

    fn key(&self) -> &Self {
        self
    }
}
