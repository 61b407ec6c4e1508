//! Tracks how much of a shared memory limit each connection and each account (certificate owner)
//! uses.

use std::collections::{BTreeMap, BTreeSet};

use kvstore_core::types::account::Account;
use kvstore_net::ConnectionId;

/// Each connection's share of one resource. Finding the largest share takes logarithmic time, so
/// the event loop does not stall when it has to evict some of a large number of connections.
///
/// Invariant: `by_size` contains every connection with a nonzero share, and `sum` is the total of
/// those shares.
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
    /// Changes the usage of `id` from `before` to `now`.
    fn update(&mut self, id: Id, before: usize, now: usize) {
        self.by_size.remove(&(before, id));
        if now > 0 {
            self.by_size.insert((now, id));
        }
        self.sum = self.sum - before + now;
    }

    /// Returns the largest share and the id that holds it, or `None` if all shares are 0.
    fn largest(&self) -> Option<(usize, Id)> {
        self.by_size.last().copied()
    }
}

/// The usage of one resource per connection, also summed per account (certificate owner), so that
/// the node can close a connection of the account that uses the most.
///
/// Invariant: `by_account` and `accounts` contain exactly the accounts with a nonzero share.
#[derive(Debug, Default)]
pub(crate) struct AccountShares {
    connections: Shares,
    by_account: BTreeMap<Account, Shares>,
    accounts: Shares<Account>,
}

impl AccountShares {
    /// Changes the usage of connection `id`, which belongs to `account`, from `*share` to `now`.
    /// Stores the new value in `*share`.
    pub(crate) fn update(
        &mut self,
        account: Account,
        id: ConnectionId,
        share: &mut usize,
        now: usize,
    ) {
        let before = std::mem::replace(share, now);
        if before == now {
            return;
        }
        let shares = self.by_account.entry(account).or_default();
        let held = shares.sum;
        shares.update(id, before, now);
        self.accounts.update(account, held, shares.sum);
        if shares.sum == 0 {
            self.by_account.remove(&account);
        }
        self.connections.update(id, before, now);
    }

    /// Returns the total share of all connections.
    pub(crate) fn sum(&self) -> usize {
        self.connections.sum
    }

    /// Returns the total share of the connections of `account`.
    pub(super) fn held_by(&self, account: Account) -> usize {
        self.by_account.get(&account).map_or(0, |shares| shares.sum)
    }

    /// Returns the largest share of any connection.
    pub(super) fn largest_share(&self) -> usize {
        self.connections.largest().map_or(0, |(share, _)| share)
    }

    /// Returns the connections that have a share, in descending order of its size.
    pub(super) fn largest_first(&self) -> impl Iterator<Item = ConnectionId> {
        self.connections.by_size.iter().rev().map(|(_, id)| *id)
    }

    /// Returns the account with the largest total share, and that account's largest connection.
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
        static COMPARISONS: Cell<usize> = const { Cell::new(0) };
    }

    /// A connection id that counts how often it is compared.
    #[derive(Clone, Copy, PartialEq, Eq)]
    struct CountingId(usize);

    impl Ord for CountingId {
        fn cmp(&self, other: &Self) -> Ordering {
            COMPARISONS.set(COMPARISONS.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for CountingId {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    /// Returns how many comparisons it takes to evict 100 of `crowd` clients with equal shares.
    fn count_comparisons(crowd: usize) -> usize {
        let mut shares = Shares::default();
        (0..crowd).for_each(|client| shares.update(CountingId(client), 0, 7));
        COMPARISONS.set(0);
        for left in (crowd - 100..crowd).rev() {
            let (bytes, client) = shares.largest().expect("clients remain");
            shares.update(client, bytes, 0);
            assert_eq!(shares.sum, left * 7);
        }
        COMPARISONS.get()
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
    fn finding_the_largest_share_scales_logarithmically() {
        let few = count_comparisons(1_000);
        let many = count_comparisons(64_000);
        assert!(
            many < 2 * few + 500 && many < 100 * 64,
            "{few} comparisons with 1,000 clients, {many} with 64,000"
        );
    }
}
