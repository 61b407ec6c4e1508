//! Who takes how much of something that all share.

use std::collections::{BTreeMap, BTreeSet};

use crate::net::ConnectionId;
use crate::types::account::Account;

/// How much each connection takes of one thing. Who takes most is known at any time, and costs nobody a look at all of
/// them: a crowd must not stop the loop, least of all when it is to be made smaller.
///
/// Invariant: `by_size` has every connection that takes some, and `sum` is over them.
#[derive(Debug)]
struct Shares<Id = ConnectionId> {
    by_size: BTreeSet<(usize, Id)>,
    sum: usize,
}

impl<Id> Default for Shares<Id> {
    fn default() -> Self {
        Self { by_size: BTreeSet::new(), sum: 0 }
    }
}

impl<Id: Copy + Ord> Shares<Id> {
    /// A connection takes `now`. It keeps its `share`, as it was until now.
    fn update(&mut self, id: Id, share: &mut usize, now: usize) {
        if *share == now {
            return;
        }
        if *share > 0 {
            self.by_size.remove(&(*share, id));
        }
        if now > 0 {
            self.by_size.insert((now, id));
        }
        self.sum = self.sum - *share + now;
        *share = now;
    }

    /// What all of them take.
    fn sum(&self) -> usize {
        self.sum
    }

    /// Who takes most, and how much that is.
    fn largest(&self) -> Option<(usize, Id)> {
        self.by_size.last().copied()
    }
}

/// [`Shares`] of connections that are also summed by account, so that the identity that holds most can be made to pay.
///
/// Invariant: `by_account` and `accounts` have exactly the accounts whose connections hold something.
#[derive(Debug, Default)]
pub(crate) struct AccountShares {
    connections: Shares,
    by_account: BTreeMap<Account, Shares>,
    accounts: Shares<Account>,
}

impl AccountShares {
    /// Changes the `share` of a connection of `account` to `now`.
    pub(crate) fn update(&mut self, account: Account, id: ConnectionId, share: &mut usize, now: usize) {
        if *share == now {
            return;
        }
        let shares = self.by_account.entry(account).or_default();
        let (mut held, mut before) = (shares.sum(), *share);
        shares.update(id, &mut before, now);
        self.accounts.update(account, &mut held, shares.sum());
        if held == 0 {
            self.by_account.remove(&account);
        }
        self.connections.update(id, share, now);
    }

    /// Returns what all connections hold together.
    pub(crate) fn sum(&self) -> usize {
        self.connections.sum()
    }

    /// Returns what the connections of `account` hold together.
    pub(super) fn held_by(&self, account: Account) -> usize {
        self.by_account.get(&account).map_or(0, Shares::sum)
    }

    /// Returns the largest share of any connection.
    pub(super) fn largest_share(&self) -> usize {
        self.connections.largest().map_or(0, |(share, _)| share)
    }

    /// Returns the account that holds most, and its connection that holds most.
    pub(super) fn largest_holder(&self) -> Option<(Account, ConnectionId)> {
        let (_, account) = self.accounts.largest()?;
        Some((account, self.by_account.get(&account)?.largest()?.1))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::cmp::Ordering;

    use super::*;

    thread_local! {
        static LOOKS: Cell<usize> = const { Cell::new(0) };
    }

    /// A connection that counts how often somebody looks at it.
    #[derive(Clone, Copy, PartialEq, Eq)]
    struct TrackedChange(usize);

    impl Ord for TrackedChange {
        fn cmp(&self, other: &Self) -> Ordering {
            LOOKS.set(LOOKS.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for TrackedChange {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    /// How many looks it takes to close a hundred of so many clients, who all take the same.
    fn looks_at(crowd: usize) -> usize {
        let mut shares = Shares::default();
        (0..crowd).for_each(|client| shares.update(TrackedChange(client), &mut 0, 7));
        LOOKS.set(0);
        for left in (crowd - 100..crowd).rev() {
            let (mut bytes, client) = shares.largest().expect("there are more");
            shares.update(client, &mut bytes, 0);
            assert_eq!(shares.sum(), left * 7);
        }
        LOOKS.get()
    }

    #[test]
    fn many_small_shares_of_one_identity_outweigh_a_larger_share_of_another() {
        let id = |slot| ConnectionId { generation: 0, slot };
        let mut pool = AccountShares::default();
        for (account, slot, share) in [(1, 1, 10), (2, 2, 6), (2, 3, 7)] {
            pool.update(Account(account), id(slot), &mut 0, share);
        }
        assert_eq!((pool.largest_holder(), pool.largest_share()), (Some((Account(2), id(3))), 10));
        pool.update(Account(2), id(3), &mut 7, 0);
        assert_eq!((pool.largest_holder(), pool.sum()), (Some((Account(1), id(1))), 16));
    }

    #[test]
    fn client_that_takes_most_is_found_with_as_few_looks_in_a_crowd_of_any_size() {
        let (few, many) = (looks_at(1_000), looks_at(64_000));
        assert!(many < 2 * few + 500 && many < 100 * 64, "{few} looks at 1,000 clients, {many} at 64,000");
    }
}
