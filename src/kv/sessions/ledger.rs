//! Tracks how much of the session limits each client identity uses.
//!
//! The ledger is derived from the sessions, so it is not part of snapshots or digests.

use crate::kv::store::{Hash64, Keyed, Tree};
use crate::types::account::Account;
use crate::wire::layout::layout;

/// The identity that is charged for a session: the sender of its last applied write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) account: Account,
    /// Whether the session id's creation time is later than that write. If so, the session cannot be evicted
    /// one grace period after the write.
    pub(crate) is_postdated: bool,
}

layout! { struct Holder { account, is_postdated } }

impl Holder {
    /// Adds the holder to a hash.
    pub(crate) fn hash(self, hash: Hash64) -> Hash64 {
        hash.number(self.account.0).number(u64::from(self.is_postdated))
    }
}

/// One of the two things that a [`Quota`](crate::kv::Quota) limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    Sessions,
    KeptBytes,
}

/// The resources that one account uses, indexed by [`Resource`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holding {
    account: Account,
    pub(crate) all: [u64; 2],
    /// The part of `all` that belongs to ids with a creation time in the future.
    pub(crate) postdated: [u64; 2],
}

impl Keyed for Holding {
    type Key = Account;

    fn key(&self) -> &Account {
        &self.account
    }
}

/// The holdings of all accounts in one session table.
///
/// Invariant: every account in it holds at least one session, open or closed.
#[derive(Clone, Default)]
pub(crate) struct Ledger(Tree<Vec<Holding>>);

impl Ledger {
    /// Returns the resources that `account` uses.
    pub(crate) fn holding(&self, account: Account) -> Holding {
        self.0.get(&account).copied().unwrap_or(Holding { account, ..Holding::default() })
    }

    /// Charges one session with `kept_bytes` of results to `holder`.
    pub(crate) fn add(&mut self, holder: Holder, kept_bytes: u64) {
        if self.0.get(&holder.account).is_none() {
            self.0.insert(self.holding(holder.account));
        }
        self.change(holder, [0, 0], [1, kept_bytes]);
    }

    /// Releases one session with `kept_bytes` of results.
    pub(crate) fn remove(&mut self, holder: Holder, kept_bytes: u64) {
        self.change(holder, [1, kept_bytes], [0, 0]);
        if self.holding(holder.account).all == [0, 0] {
            self.0.remove(&holder.account);
        }
    }

    /// Accounts for a session whose holder or kept bytes may have changed. Most writes change neither.
    pub(crate) fn replace(&mut self, before: (Holder, u64), after: (Holder, u64)) {
        if before.0 != after.0 {
            self.add(after.0, after.1);
            self.remove(before.0, before.1);
        } else if before.1 != after.1 {
            self.change(after.0, [0, before.1], [0, after.1]);
        }
    }

    fn change(&mut self, holder: Holder, removed: [u64; 2], added: [u64; 2]) {
        let apply = |held: &mut [u64; 2]| *held = [0, 1].map(|at| held[at] + added[at] - removed[at]);
        let changed = self.0.update(&holder.account, |holding| {
            apply(&mut holding.all);
            if holder.is_postdated {
                apply(&mut holding.postdated);
            }
        });
        changed.expect("every session's holder is in the ledger");
    }

    /// Returns all holdings, ordered by account.
    #[cfg(test)]
    pub(crate) fn holdings(&self) -> Vec<Holding> {
        self.0.iter().copied().collect()
    }
}
