//! Replays the log entries of a *live move*, with which release 0.1 mirrored a running etcd (the
//! *source*).
//!
//! The move has been removed, and a leader accepts no new [`FollowStep`]. This module exists only
//! so that a directory that a move has filled still starts. It must reach exactly the state that
//! release 0.1 reached, including which steps failed, because a member that replays the log
//! compares its digest with members that have loaded a snapshot.
//!
//! Between the first step and the last, ordinary writes fail, and these rules apply:
//!
//! - **Leases do not expire.** An expiry here would create a revision that the source does not
//!   have. A lease that a pair names is created with a provisional TTL, because it may have ended
//!   in the source before its pair arrives.
//! - **Changes are staged** in a second store until their revision is complete. So a revision can
//!   span any number of entries, and sending a part again does no harm.
//! - **The history does not age,** until one whole history age after the end. The source's clients
//!   resume their watches here, from any revision that the source still has.

use kvstore_core::time::Duration;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{
    FollowStage, FollowStep, Following, KeyValue, MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS, StoreError,
};

use super::StateMachine;
use super::lease::Payer;
use super::sessions::Summary;
use super::store::{Pair, Store};
use super::txn::{Plan, Step};

/// The TTL of a lease until the owner sets the real one.
const PROVISIONAL_TTL_MS: u64 = 60_000;
/// The highest revision or version that a source may have. Counting on from there never overflows
/// etcd's `int64`.
const MAX_NUMBER: u64 = 1 << 62;

// Queries.
impl StateMachine {
    /// Returns the following state, or `None` if the store has never followed another.
    pub fn following(&self) -> Option<&Following> {
        self.following.as_deref()
    }

    /// Returns whether a move has begun but not ended. The data may then be incomplete, so clients
    /// can neither read nor change it.
    pub fn has_unfinished_move(&self) -> bool {
        self.following().is_some_and(|following| following.stage != FollowStage::Ended)
    }

    /// Returns whether old revisions leave the history because of their age.
    pub(super) fn is_history_ageing(&self) -> bool {
        let max_age = Duration::from_millis(self.changes().limits.max_age_ms);
        self.following().is_none_or(|following| {
            following.stage == FollowStage::Ended
                && self.cluster_time.since(following.reported_at) >= max_age
        })
    }
}

// Planning.
impl StateMachine {
    /// Decides what a step of `owner` does.
    pub(super) fn plan_follow(&self, owner: u64, step: &FollowStep) -> (Plan, Summary) {
        if !self.accepts(owner, step) {
            return (Plan::default(), Summary::Failed(StoreError::OutOfStep));
        }
        (Plan::of(Step::Follow(owner, Box::new(step.clone()))), Summary::Done)
    }

    fn accepts(&self, owner: u64, step: &FollowStep) -> bool {
        use FollowStage::{Copying, Ended, Following, Sealed, Switching};
        let Some(following) = self.following() else {
            return matches!(step, FollowStep::Claim { .. })
                && self.key_count() == 0
                && self.leases.is_empty();
        };
        match (step, following.stage) {
            (_, Ended) => false,
            (FollowStep::Claim { source, unless_after, .. }, stage) => {
                *source == following.source && stage <= *unless_after
            }
            _ if owner != following.owner => false,
            (FollowStep::Restart { revision }, Copying | Following) => {
                (self.revision().0..=MAX_NUMBER).contains(&revision.0)
            }
            (FollowStep::Copy(pairs), Copying) => self.continues_copy(pairs),
            (FollowStep::Apply { after, changes, .. }, Following | Switching) => {
                *after == self.revision() && self.continues_history(changes)
            }
            (FollowStep::SetLeases(leases), Following | Switching) => {
                leases.iter().all(|(id, ttl_ms)| {
                    *id != LeaseId::NONE
                        && (*ttl_ms == 0 || (MIN_LEASE_TTL_MS..=MAX_LEASE_TTL_MS).contains(ttl_ms))
                })
            }
            (FollowStep::Enter(Following), Copying | Following | Switching)
            | (FollowStep::Enter(Switching), Following | Switching | Sealed)
            | (FollowStep::Enter(Ended), Sealed) => true,
            (FollowStep::Enter(Sealed), Switching | Sealed) => !self.has_staged(),
            _ => false,
        }
    }

    fn continues_copy(&self, pairs: &[KeyValue]) -> bool {
        let store = &self.keyspace.store;
        let last = store.len().checked_sub(1).and_then(|rank| store.nth(rank)).map(|pair| pair.key);
        let keys = last.into_iter().chain(pairs.iter().map(|pair| &pair.key[..]));
        keys.is_sorted_by(|earlier, later| earlier < later)
            && pairs.iter().all(|pair| is_possible(pair) && pair.mod_revision <= self.revision())
    }

    fn continues_history(&self, changes: &[KeyValue]) -> bool {
        let next = self.revision().next();
        // An entry that completes a staged revision must not create other revisions.
        let max_step = u64::from(!self.has_staged());
        changes.first().is_none_or(|first| first.mod_revision == next)
            && changes.is_sorted_by(|earlier, later| {
                later
                    .mod_revision
                    .0
                    .checked_sub(earlier.mod_revision.0)
                    .is_some_and(|step| step <= max_step)
            })
            && changes.iter().all(|change| change.version == 0 || is_possible(change))
    }

    fn has_staged(&self) -> bool {
        self.staged.len() > 0
    }
}

// Changes.
impl StateMachine {
    /// Performs a step that [`StateMachine::plan_follow`] has accepted.
    pub(super) fn follow(&mut self, owner: u64, step: &FollowStep) {
        let mut following = self.following.take().unwrap_or_else(|| {
            // The store is empty, but may have a history, which would contradict the copied pairs.
            self.discard_data(self.revision());
            Box::new(Following {
                source: 0,
                addresses: Vec::new(),
                owner,
                stage: FollowStage::Copying,
                lag: 0,
                reported_at: self.cluster_time,
            })
        });
        match step {
            FollowStep::Claim { source, addresses, .. } => {
                following.source = *source;
                following.owner = owner;
                following.addresses.clone_from(addresses);
                // A new owner may send a revision in other parts.
                self.staged = Store::default();
            }
            FollowStep::Restart { revision } => {
                following.stage = FollowStage::Copying;
                following.lag = following.lag.saturating_sub(revision.0 - self.revision().0);
                self.discard_data(*revision);
            }
            FollowStep::Copy(pairs) => {
                for pair in pairs {
                    assert!(
                        self.keyspace.store.push(Pair::of(pair)),
                        "the plan has checked the order"
                    );
                    self.attach_followed(pair.lease, &pair.key);
                }
            }
            FollowStep::Apply { changes, is_partial, newest, oldest, .. } => {
                following.lag = newest.0.saturating_sub(revision_after(step, self.revision()).0);
                let completes_staged = self.has_staged() && !is_partial && !changes.is_empty();
                self.apply_changes(changes, *is_partial);
                let oldest = self.revision().min(*oldest);
                if oldest > self.oldest_revision() {
                    self.keyspace.history.compact(oldest);
                }
                if completes_staged {
                    self.apply_staged();
                }
            }
            FollowStep::SetLeases(leases) => {
                for &(id, ttl_ms) in leases {
                    self.set_lease(id, ttl_ms);
                }
            }
            FollowStep::Enter(stage) => {
                following.stage = *stage;
                if *stage == FollowStage::Sealed {
                    following.lag = 0;
                } else if *stage == FollowStage::Ended {
                    self.renew_all_leases();
                }
                // Clients must still be granted leases after the move.
                self.leases.limit = self.leases.limit.max(2 * self.leases.len() as u64);
            }
        }
        // An owner that fails after each claim must not look as if it kept up.
        if !matches!(step, FollowStep::Claim { .. }) {
            following.reported_at = self.cluster_time;
        }
        self.following = Some(following);
    }

    /// Discards all keys, leases and changes, and continues at `revision`.
    fn discard_data(&mut self, revision: Revision) {
        let keyspace = self.keyspace.restart(revision);
        // The total must never fall, and the new store counts from zero.
        self.other_work_bytes += keyspace.store.work_bytes();
        self.leases.clear();
        self.staged = Store::default();
    }

    /// Stages `changes`, and applies each revision that both begins and ends among them.
    fn apply_changes(&mut self, changes: &[KeyValue], is_partial: bool) {
        let continues = self.has_staged();
        let mut revisions = changes.chunk_by(|a, b| a.mod_revision == b.mod_revision).peekable();
        while let Some(revision) = revisions.next() {
            for change in revision {
                // The quota does not limit deletes, so only those that have an effect may take
                // memory.
                if change.version > 0 {
                    self.staged.set(Pair::of(change), |_, _| ());
                } else if self.keyspace.store.pair(&change.key).is_some()
                    || self.staged.pair(&change.key).is_some()
                {
                    self.staged.set(Pair { key: &change.key, ..Pair::default() }, |_, _| ());
                }
            }
            if !continues && (!is_partial || revisions.peek().is_some()) {
                self.apply_staged();
            }
        }
    }

    /// Applies the staged changes in key order, and completes their revision.
    fn apply_staged(&mut self) {
        let staged = std::mem::take(&mut self.staged);
        for change in staged.starting_at(b"") {
            self.apply_change(change);
        }
        // A source's revision can have changes that cancel each other.
        self.keyspace.history.commit_even_if_empty();
    }

    fn apply_change(&mut self, change: Pair<'_>) {
        if change.version > 0 {
            let previous = self.keyspace.set(self.cluster_time, change);
            if previous != change.lease {
                self.leases.detach(previous, change.key, 1);
                self.attach_followed(change.lease, change.key);
            }
        } else if self.keyspace.store.pair(change.key).is_some() {
            self.delete_some(change.key, 1, None);
        }
    }

    fn attach_followed(&mut self, id: LeaseId, key: &[u8]) {
        if id != LeaseId::NONE && !self.leases.contains(id) {
            self.set_lease(id, PROVISIONAL_TTL_MS);
        }
        self.leases.attach(id, key);
    }

    fn set_lease(&mut self, id: LeaseId, ttl_ms: u64) {
        if ttl_ms > 0 || self.leases.key_count(id) == 0 {
            self.leases.remove(id);
        }
        if ttl_ms > 0 {
            self.leases.grant(id, ttl_ms, Payer::default(), self.cluster_time);
        }
    }

    /// Turns a following store into an ordinary one that has never followed, for a restore.
    pub(super) fn abandon_source(&mut self) {
        if self.has_unfinished_move() {
            self.following = None;
            self.staged = Store::default();
            self.renew_all_leases();
        }
    }

    fn renew_all_leases(&mut self) {
        for id in self.leases.clone().ids() {
            self.leases.renew(id, self.cluster_time);
        }
    }
}

/// Returns the revision of a store at `current` after it has accepted `step`.
pub(super) fn revision_after(step: &FollowStep, current: Revision) -> Revision {
    match step {
        FollowStep::Restart { revision } => *revision,
        FollowStep::Apply { changes, is_partial, .. } => changes
            .last()
            .map_or(current, |last| Revision(last.mod_revision.0 - u64::from(*is_partial))),
        _ => current,
    }
}

/// Returns whether some sequence of puts could have produced `pair`.
fn is_possible(pair: &KeyValue) -> bool {
    (1..=MAX_NUMBER).contains(&pair.version)
        && [Revision::FIRST, pair.create_revision, pair.mod_revision].is_sorted()
}
