//! Accounts, which share each resource limit fairly among the authenticated identities.
//!
//! One rule covers every limit: an identity may hold at most 15 times the amount that remains free.
//! A single identity can therefore use 15/16 of a limit, and the largest holder is always the first
//! to be rejected. The rule needs no configuration and no list of identities. Network switches
//! share packet buffers in the same way (Choudhury and Hahne, "Dynamic Queue Length Thresholds for
//! Shared-Memory Packet Switches", 1998).
//!
//! Shares nest: the share of a proxy, such as a gateway, is divided among its [`Caller`]s by the
//! same rule.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// An identity may hold at most this many units of a limited resource for each unit that remains
/// free. Every node applies this rule to sessions when it applies the log, so changing the value
/// changes the log format.
const HELD_PER_FREE: u64 = 15;

/// The identity whose share of the resource limits a request counts against: a hash of its user's
/// name, or of the common name in its client's certificate. A hash collision would make two users
/// share their limits, but not their permissions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account(pub u64);

impl Account {
    /// The account shared by all clients without a certificate or a user. They cannot be told
    /// apart, so fair sharing does not apply and they may use all of a resource.
    pub const ANONYMOUS: Self = Self(0);

    /// Returns the account of the user `name`.
    #[must_use]
    pub fn of_user(name: &str) -> Self {
        Self::named(&format!("user/{name}"))
    }

    /// Returns the account with this name, which is never [`Account::ANONYMOUS`].
    #[must_use]
    pub fn named(name: &str) -> Self {
        // Hash with FNV-1a, because accounts are stored on disk and the standard library's hashers
        // may change between Rust releases.
        Self(super::fnv1a(name.as_bytes()).max(1))
    }

    /// Returns the account of the machine at `address`. All loopback addresses share one account,
    /// and so do all addresses in an IPv6 /64, because one machine can use any of them.
    #[must_use]
    pub fn of_machine(address: SocketAddr) -> Self {
        Self::named(&match address.ip().to_canonical() {
            address if address.is_loopback() => "loopback".to_owned(),
            IpAddr::V4(address) => format!("host/{address}"),
            IpAddr::V6(address) => format!("network/{:x}", address.to_bits() >> 64),
        })
    }

    /// Returns how many more units of a limited resource this account may take, if it holds `held`
    /// units and `free` units are unused.
    ///
    /// An account that holds nothing may take all unused units, so that the resource can be used
    /// completely.
    #[must_use]
    pub fn allowance(self, held: u64, free: u64) -> u64 {
        if self == Self::ANONYMOUS || held == 0 {
            return free;
        }
        free.saturating_mul(HELD_PER_FREE).saturating_sub(held) / (HELD_PER_FREE + 1)
    }

    /// Returns whether this account may take `amount` more units of a limited resource, if it holds
    /// `held` units and `free` units are unused.
    ///
    /// The limit is soft: if the account may take all unused units, its request is allowed even if
    /// `amount` exceeds `free`.
    #[must_use]
    pub fn may_take(self, amount: usize, held: usize, free: usize) -> bool {
        let allowance = self.allowance(held as u64, free as u64);
        free > 0 && (allowance == free as u64 || amount as u64 <= allowance)
    }

    /// Returns whether this account may take one more of `limit` slots, given the holder of each
    /// occupied slot.
    #[must_use]
    pub fn may_join(self, holders: impl Iterator<Item = Account>, limit: usize) -> bool {
        let (total, held) = holders
            .fold((0, 0), |(total, held), holder| (total + 1, held + usize::from(holder == self)));
        self.may_take(1, held, limit.saturating_sub(total))
    }
}

/// What a client's verified certificate has proven. The default is a client without one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certified {
    /// The account of the certificate's holder, or [`Account::ANONYMOUS`] without a certificate.
    pub account: Account,
    /// The certificate's common name, if the listener takes that as the client's user. It is never
    /// empty.
    pub user: Option<Arc<str>>,
    /// The certificate's [id](certificate_id), or `None` without a certificate.
    pub id: Option<u64>,
}

/// Returns the form in which the names of CAs are compared. It ignores case and spacing, because a
/// CA need not spell its name alike in its certificates and its lists (RFC 5280, 7.1).
#[must_use]
pub fn comparable_issuer(name: &str) -> String {
    name.to_lowercase().split_whitespace().collect()
}

/// Returns a short name for the certificate to which `issuer` has given the number `serial`.
#[must_use]
pub fn certificate_id(issuer: &str, serial: &str) -> u64 {
    super::fnv1a(format!("{serial} {}", comparable_issuer(issuer)).as_bytes())
}

impl Certified {
    /// Returns the account of the certificate's holder, or `None` without a certificate.
    #[must_use]
    pub fn holder(&self) -> Option<Account> {
        (self.account != Account::ANONYMOUS).then_some(self.account)
    }
}

/// A caller of a proxy such as `kv_gateway`: one connection of one client.
///
/// A proxy's clients share its limit, and the connections of a client share that client's
/// allowance. A lone caller can therefore use 225/256 of the limit (15/16 of 15/16). That leaves
/// capacity for other clients, and for other programs that have the same identity but their own
/// connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Caller {
    /// The account of the caller's user or certificate or, if it has neither, of its host.
    pub client: Account,
    /// The caller's connection. No connection of another client has the same account.
    pub connection: Account,
}

impl Caller {
    /// The caller of a request that no proxy has sent. It may use the whole share of the request's
    /// sender.
    pub const NONE: Self = Self { client: Account::ANONYMOUS, connection: Account::ANONYMOUS };

    /// Returns the caller on a proxy's connection from `address`. `number` is the proxy's number
    /// for that connection, and `account` is that of the caller's certificate, if it has one.
    #[must_use]
    pub fn new(account: Option<Account>, address: SocketAddr, number: u64) -> Self {
        let client = account
            .unwrap_or_else(|| Account::named(&format!("host/{}", address.ip().to_canonical())));
        // Include both the address and the number. Ports are reused, and every proxy process uses
        // the same numbers. With only one of the two, a new connection could be charged for the
        // leases of an old one, which outlive it.
        Self {
            client,
            connection: Account::named(&format!("connection/{}/{address}/{number}", client.0)),
        }
    }

    /// Returns the caller for the same connection, but belonging to another `client`.
    #[must_use]
    pub fn with_client(self, client: Account) -> Self {
        Self {
            client,
            connection: Account::named(&format!("connection/{}/{}", client.0, self.connection.0)),
        }
    }
}

/// Tracks how much of one limited resource is in use on a node, in total and by account.
///
/// Invariant: `by_account` contains no zero amounts. It omits [`Account::ANONYMOUS`], to which fair
/// sharing does not apply.
#[derive(Debug, Default)]
pub struct Usage {
    total: usize,
    by_account: BTreeMap<Account, usize>,
}

impl Usage {
    /// Returns the total amount held by all accounts.
    #[must_use]
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the amount held by an authenticated account.
    #[must_use]
    pub fn held_by(&self, account: Account) -> usize {
        self.by_account.get(&account).copied().unwrap_or(0)
    }

    /// Returns whether `account` may take `amount` more units of a resource whose total is limited
    /// to `limit`. See [`Account::may_take`].
    #[must_use]
    pub fn allows(&self, account: Account, amount: usize, limit: usize) -> bool {
        account.may_take(amount, self.held_by(account), limit.saturating_sub(self.total))
    }

    /// Charges `amount` to `account`.
    pub fn add(&mut self, account: Account, amount: usize) {
        self.total += amount;
        if account != Account::ANONYMOUS && amount > 0 {
            *self.by_account.entry(account).or_default() += amount;
        }
    }

    /// Releases an amount that was charged to `account`.
    pub fn remove(&mut self, account: Account, amount: usize) {
        self.total -= amount;
        if let Some(held) = self.by_account.get_mut(&account) {
            *held -= amount;
            if *held == 0 {
                self.by_account.remove(&account);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes single units until the account is rejected, and returns how many it got.
    fn fill(usage: &mut Usage, account: Account, limit: usize) -> usize {
        let before = usage.total();
        while usage.allows(account, 1, limit) {
            usage.add(account, 1);
        }
        usage.total() - before
    }

    #[test]
    fn each_identity_leaves_a_sixteenth_of_the_free_capacity() {
        let mut usage = Usage::default();
        let taken = [1, 2, 3, 4, 5].map(|account| fill(&mut usage, Account(account), 4096));
        assert_eq!(taken, [3840, 240, 15, 1, 0]);
        usage.remove(Account(1), 3840);
        assert_eq!((usage.total(), usage.by_account.len()), (256, 3));
    }

    #[test]
    fn plain_text_clients_may_use_a_whole_limit() {
        assert_eq!(fill(&mut Usage::default(), Account::ANONYMOUS, 4096), 4096);
    }

    #[test]
    fn one_identity_cannot_take_the_last_slot() {
        let holders = || [Account(1); 3].into_iter();
        assert!(!Account(1).may_join(holders(), 4));
        assert!(Account(2).may_join(holders(), 4));
        assert!(!Account(2).may_join(holders(), 3));
    }

    #[test]
    fn large_request_cannot_take_what_is_left_for_others() {
        assert!(Account(1).may_take(5, 10, 6));
        assert!(!Account(1).may_take(6, 10, 6));
    }

    #[test]
    fn client_of_a_caller_is_its_identity_or_else_its_host() {
        let caller = |account, address: &str| Caller::new(account, address.parse().unwrap(), 0);
        let first = caller(None, "10.0.0.1:1");
        assert_eq!(first.client, caller(None, "[::ffff:10.0.0.1]:2").client);
        assert_ne!(first.connection, caller(None, "10.0.0.1:2").connection);
        assert_ne!(first.client, caller(None, "10.0.0.2:1").client);
        assert_eq!(caller(Some(Account(7)), "10.0.0.1:1").client, Account(7));
    }
}
