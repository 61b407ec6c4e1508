//! The deadlines of leases. A deadline is *replicated* if every node can compute it from the log,
//! and *local* if only the leader knows it. This module also keeps the replicated ones in the order
//! of their expiry.

use kvstore_core::time::Duration;
use kvstore_core::types::{ClusterTime, LeaseId, Term};
use kvstore_wire::layout::layout;

use super::{LEASE_DOMAIN, LeaseRecord};
use crate::store::{Hash64, Keyed, Leaves, SelfKeyed, Tree};

/// What the log says about the deadline of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deadline {
    /// The lease has not been renewed, and cannot expire until after this time.
    At(ClusterTime),
    /// The lease was last renewed in this term. While the term lasts, only its leader knows the
    /// deadline. Afterwards, the deadline is a whole TTL after the end of the term.
    RenewedIn(Term),
}

layout! {
    enum Deadline "deadline" {
        0 => At(time),
        1 => RenewedIn(term),
    }
}

/// A term that has ended, and in which an existing lease was last renewed.
#[derive(Clone, Copy)]
pub(crate) struct EndedTerm {
    term: Term,
    /// The timestamp of the next leader's first entry.
    end: ClusterTime,
}

layout! { struct EndedTerm { term, end } }

impl EndedTerm {
    pub(crate) fn hash(&self) -> u64 {
        Hash64::new(LEASE_DOMAIN).numbers(&[self.term.0, self.end.0]).finish()
    }
}

/// Extra time that a leader gives to some of the leases whose TTL an election has restarted. The
/// default adds none.
#[derive(Clone, Copy, Debug, Default)]
pub struct Extension {
    /// Only the leases that were last renewed in a term before this one get the time.
    pub renewed_before: Term,
    /// The time that is added to their deadlines.
    pub time: Duration,
}

impl Extension {
    /// Returns the extended `deadline` of a lease that was last renewed in `term`.
    fn apply(self, deadline: ClusterTime, term: Term) -> ClusterTime {
        if term < self.renewed_before { deadline.plus(self.time) } else { deadline }
    }
}

/// A replicated deadline, in the order of expiry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Due(ClusterTime, LeaseId);

/// The earliest deadline among the leases that were last renewed in an ended term.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FirstDue(ClusterTime, Term);

/// A renewed lease, ordered by term and then by TTL. The TTLs of all leases of one term restart
/// together when it ends, so those leases expire in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Renewed {
    term: Term,
    ttl_ms: u64,
    id: LeaseId,
}

impl Renewed {
    fn due(self, end_of_term: ClusterTime) -> Due {
        Due(end_of_term.plus(Duration::from_millis(self.ttl_ms)), self.id)
    }
}

/// The deadlines of all leases. An election takes logarithmic time, because it only records when
/// the previous term ended.
///
/// Invariants:
/// - `renewed` has every lease that has been renewed. Its term is `term`, or is in `ended`.
/// - `of_keys` has every other key lease, and `granted` has the rest. They are apart so that the
///   expiry of many keys does not delay that of a lock.
/// - `firsts` has the deadline of the first lease in `renewed` of each term in `ended`.
/// - `ended_hashes` is the wrapping sum of the hashes of `ended`.
#[derive(Clone, Default)]
pub(super) struct Deadlines {
    /// The term of the last leader whose first entry has been applied.
    pub(super) term: Term,
    granted: Tree<Vec<Due>>,
    of_keys: Tree<Vec<Due>>,
    firsts: Tree<Vec<FirstDue>>,
    renewed: Tree<Vec<Renewed>>,
    ended: Tree<Vec<EndedTerm>>,
    pub(super) ended_hashes: u64,
}

// Queries.
impl Deadlines {
    /// Returns the replicated deadline of `lease`, or `None` if it was renewed in the current term,
    /// so that only the leader knows its deadline.
    pub(super) fn of(&self, lease: &LeaseRecord) -> Option<ClusterTime> {
        match lease.deadline {
            Deadline::At(time) => Some(time),
            Deadline::RenewedIn(term) => {
                Some(self.ended.get(&term)?.end.plus(Duration::from_millis(lease.ttl_ms)))
            }
        }
    }

    /// Returns the earliest replicated deadline, including `extension`.
    pub(super) fn earliest(&self, extension: Extension) -> Option<ClusterTime> {
        let unrenewed =
            [&self.granted, &self.of_keys].map(|all| all.iter().next().map(|due| due.0));
        // The extension can change the order only among the terms that are due within its length.
        let latest = self.firsts.iter().next().map(|first| extension.apply(first.0, first.1));
        let firsts = self.firsts.iter().take_while(|first| Some(first.0) <= latest);
        firsts
            .map(|first| extension.apply(first.0, first.1))
            .chain(unrenewed.into_iter().flatten())
            .min()
    }

    /// Returns the key leases that have not been renewed, and whose deadline is before `time`.
    pub(super) fn keys_before(&self, time: ClusterTime) -> impl Iterator<Item = LeaseId> {
        self.of_keys.iter().take_while(move |due| due.0 < time).map(|due| due.1)
    }

    /// Returns the other leases whose replicated deadline, including `extension`, is before `time`.
    pub(super) fn before(
        &self,
        time: ClusterTime,
        extension: Extension,
    ) -> impl Iterator<Item = LeaseId> {
        let firsts = self.firsts.iter().take_while(move |first| first.0 < time);
        let renewed = firsts.filter_map(|first| self.ended.get(&first.1)).flat_map(move |ended| {
            self.due_from(*ended).take_while(move |due| extension.apply(due.0, ended.term) < time)
        });
        let granted = self.granted.iter().copied().take_while(move |due| due.0 < time);
        granted.chain(renewed).map(|due| due.1)
    }

    /// Returns the number of leases that were renewed in the current term, whose deadlines only the
    /// leader knows.
    pub(super) fn count_local(&self) -> usize {
        self.renewed.len() - self.renewed.rank(&start_of(self.term))
    }

    /// Returns the number of ended terms in which an existing lease was last renewed. A snapshot
    /// must list them.
    pub(super) fn count_ended(&self) -> usize {
        self.ended.len()
    }

    /// Returns whether a lease may have `deadline`, which is false if its term is unknown.
    pub(super) fn allows(&self, deadline: Deadline) -> bool {
        let Deadline::RenewedIn(term) = deadline else { return true };
        term == self.term || self.ended.get(&term).is_some()
    }

    /// Returns the deadlines of the leases that were last renewed in `ended`, earliest first.
    fn due_from(&self, ended: EndedTerm) -> impl Iterator<Item = Due> {
        let renewed = self.renewed.range(Some(&start_of(ended.term))).map(|(items, at)| items[at]);
        renewed.take_while(move |it| it.term == ended.term).map(move |it| it.due(ended.end))
    }

    fn first_due_from(&self, term: Term) -> Option<FirstDue> {
        self.due_from(*self.ended.get(&term)?).next().map(|due| FirstDue(due.0, term))
    }
}

// Changes.
impl Deadlines {
    pub(super) fn insert(&mut self, lease: &LeaseRecord) {
        match lease.deadline {
            Deadline::At(time) => _ = self.unrenewed(lease).insert(Due(time, lease.id)),
            Deadline::RenewedIn(term) => self.change_term(term, |renewed| {
                renewed.insert(Renewed { term, ttl_ms: lease.ttl_ms, id: lease.id });
            }),
        }
    }

    pub(super) fn remove(&mut self, lease: &LeaseRecord) {
        match lease.deadline {
            Deadline::At(time) => _ = self.unrenewed(lease).remove(&Due(time, lease.id)),
            Deadline::RenewedIn(term) => self.change_term(term, |renewed| {
                renewed.remove(&Renewed { term, ttl_ms: lease.ttl_ms, id: lease.id });
            }),
        }
    }

    fn unrenewed(&mut self, lease: &LeaseRecord) -> &mut Tree<Vec<Due>> {
        if lease.is_key_lease() { &mut self.of_keys } else { &mut self.granted }
    }

    /// Starts `term` at `timestamp`. Each lease that was last renewed in the previous term then has
    /// a deadline that every node knows: `timestamp` plus its TTL. Does nothing unless `term` is
    /// later than the current one.
    pub(super) fn begin_term(&mut self, term: Term, timestamp: ClusterTime) {
        if term <= self.term {
            return;
        }
        let ended = EndedTerm { term: self.term, end: timestamp };
        self.term = term;
        let first = self.due_from(ended).next();
        if let Some(first) = first {
            self.add_ended(ended);
            self.firsts.insert(FirstDue(first.0, ended.term));
        }
    }

    /// Adds an ended term, which must happen before its leases are inserted. Returns `false` if it
    /// is not earlier than the current term, or has been added already.
    pub(super) fn add_ended(&mut self, ended: EndedTerm) -> bool {
        let is_new = ended.term < self.term && self.ended.get(&ended.term).is_none();
        if is_new {
            self.ended.insert(ended);
            self.ended_hashes = self.ended_hashes.wrapping_add(ended.hash());
        }
        is_new
    }

    /// Returns the leaves that hold the ended terms, in order, for a snapshot.
    pub(super) fn into_leaves(self) -> Leaves<Vec<EndedTerm>> {
        self.ended.into_leaves()
    }

    /// Lets `change` add or remove a lease of `term`, and then restores the invariants.
    fn change_term(&mut self, term: Term, change: impl FnOnce(&mut Tree<Vec<Renewed>>)) {
        let before = self.first_due_from(term);
        change(&mut self.renewed);
        let after = self.first_due_from(term);
        if before == after {
            return;
        }
        if let Some(before) = before {
            self.firsts.remove(&before);
        }
        if let Some(after) = after {
            self.firsts.insert(after);
        } else if let Some(ended) = self.ended.remove(&term) {
            self.ended_hashes = self.ended_hashes.wrapping_sub(ended.hash());
        }
    }
}

/// Returns a position before every lease that was renewed in `term`.
fn start_of(term: Term) -> Renewed {
    Renewed { term, ttl_ms: 0, id: LeaseId(i64::MIN) }
}

impl Keyed for EndedTerm {
    type Key = Term;

    fn key(&self) -> &Term {
        &self.term
    }
}

impl SelfKeyed for Due {}

impl SelfKeyed for FirstDue {}

impl SelfKeyed for Renewed {}
