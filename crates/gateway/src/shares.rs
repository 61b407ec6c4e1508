//! The limits that all callers share, and each caller's fair share of them.
//!
//! Every such limit is a `Quota`, which applies the nodes' [rule](kvstore_core::types::account) to
//! [`Caller`]s. The option `--limit NAME=N` sets it, and the error at the limit says so.

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;

use anyhow::Context;
use clap::ValueEnum;
use kvstore_core::types::account::{Caller, Usage};

use crate::api::{Code, Status};

/// A limit that all callers share. Its name in `--limit` is that of the variant, in lower case with
/// hyphens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Limit {
    /// Open connections. Only those with an open call or unsent responses for an authenticated
    /// caller count towards a share, because any other can be closed for a new one.
    Connections,
    /// Open unary calls whose request has arrived.
    Calls,
    /// The requests of those calls, in bytes.
    RequestBytes,
    /// The results that are being assembled from pages, or are large and being sent, in bytes.
    ResultBytes,
    /// Watches, including those that are being created or are suspended.
    Watches,
    /// The keys that delimit the watched ranges, in bytes.
    WatchKeyBytes,
    /// The events of large revisions, in bytes. A copy counts towards the share of the caller that
    /// it was fetched for. Its size is not known in advance, so this limit has no `Quota`. Watches
    /// that need another copy wait instead.
    EventBytes,
    /// Open keep-alive streams.
    KeepAliveStreams,
    /// Open `Lock`, `Campaign` and `Observe` calls, and those that have ended but not left their
    /// queue yet.
    Waiters,
    /// Snapshots that are being downloaded.
    Snapshots,
    /// The bytes that connections hold in buffers. They cannot be rejected in advance, so this
    /// limit has no `Quota`. The clients that hold the most lose connections instead.
    BufferBytes,
}

impl Limit {
    fn default_value(self) -> usize {
        match self {
            Self::Connections | Self::Calls | Self::KeepAliveStreams => 16_384,
            Self::RequestBytes => 128 << 20,
            // A lone caller's share holds one result of the largest size.
            Self::ResultBytes => 3 << 29,
            // Half of a node's default.
            Self::Watches => 32_768,
            Self::WatchKeyBytes => 8 << 20,
            Self::EventBytes => 512 << 20,
            // A waiter uses one call or two watches, so waiters leave half of each to other calls.
            Self::Waiters => 8_192,
            Self::Snapshots => 8,
            Self::BufferBytes => 256 << 20,
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}

/// The limits that differ from their defaults.
#[derive(Clone, Debug, Default)]
pub struct Limits(Vec<(Limit, usize)>);

impl Limits {
    /// Parses settings of the form `NAME=N`. A later one replaces an earlier one.
    ///
    /// # Errors
    /// Fails if a name is unknown, or `N` is not a positive whole number.
    pub fn parse<'a>(settings: impl IntoIterator<Item = &'a str>) -> anyhow::Result<Self> {
        let parse = |setting: &str| {
            let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
            let limit = Limit::from_str(name, false).ok().with_context(|| {
                let names: Vec<String> =
                    Limit::value_variants().iter().map(Limit::to_string).collect();
                format!("{name:?} is not one of {}", names.join(", "))
            })?;
            let value = value.parse().ok().filter(|value| *value > 0);
            Ok((
                limit,
                value.with_context(|| {
                    format!("{setting:?} is not {name}=N with a number above 0")
                })?,
            ))
        };
        settings.into_iter().map(parse).collect::<anyhow::Result<_>>().map(Self)
    }

    /// Returns the limits of a gateway that shares `memory_bytes` with a node. The limits in bytes
    /// shrink in proportion below 6 GiB, but not below an eighth. They still hold several writes of
    /// `max_write_bytes`.
    pub fn for_memory(memory_bytes: u64, max_write_bytes: usize) -> Self {
        let eighths = (memory_bytes / (768 << 20)).clamp(1, 8) as usize;
        let limits =
            [Limit::RequestBytes, Limit::ResultBytes, Limit::EventBytes, Limit::BufferBytes];
        Self(
            limits
                .map(|limit| {
                    (limit, (limit.default_value() / 8 * eighths).max(4 * max_write_bytes))
                })
                .into(),
        )
    }

    /// Lowers the limits on watches and their keys to below those of a node that allows
    /// `node_watches`. The node sees the gateway as one client, so only the gateway can share its
    /// watches among the callers.
    #[must_use]
    pub fn within_watches(mut self, node_watches: usize) -> Self {
        // The rest is for the watches that the gateway opens for itself.
        let watches = (node_watches / 16 * 15).min(self.get(Limit::Watches));
        let key_bytes = self.get(Limit::WatchKeyBytes) / self.get(Limit::Watches) * watches;
        self.0.extend([(Limit::Watches, watches), (Limit::WatchKeyBytes, key_bytes)]);
        self
    }

    /// Returns the value of `limit`.
    pub fn get(&self, limit: Limit) -> usize {
        self.0
            .iter()
            .rfind(|(set, _)| *set == limit)
            .map_or(limit.default_value(), |(_, value)| *value)
    }

    /// Creates an unused quota for `limit`.
    pub(crate) fn quota(&self, limit: Limit) -> Quota {
        Quota::new(limit, self.get(limit))
    }
}

/// How much of a resource each client and each connection holds. Invariant: both have the same
/// total.
#[derive(Default)]
pub(crate) struct Holdings {
    clients: Usage,
    connections: Usage,
}

impl Holdings {
    pub(crate) fn total(&self) -> usize {
        self.clients.total()
    }

    /// Returns the amount that the connection of `caller` holds.
    pub(crate) fn held_by(&self, caller: Caller) -> usize {
        self.connections.held_by(caller.connection)
    }

    /// Returns how much more the connections of the client of `caller` may take together, out of
    /// `max` in total.
    pub(crate) fn client_allowance(&self, Caller { client, .. }: Caller, max: usize) -> u64 {
        client
            .allowance(self.clients.held_by(client) as u64, max.saturating_sub(self.total()) as u64)
    }

    /// Returns how much more `caller` may take, out of `max` in total.
    pub(crate) fn allowance(&self, caller: Caller, max: usize) -> u64 {
        caller.connection.allowance(self.held_by(caller) as u64, self.client_allowance(caller, max))
    }

    pub(crate) fn add(&mut self, caller: Caller, amount: usize) {
        self.clients.add(caller.client, amount);
        self.connections.add(caller.connection, amount);
    }

    pub(crate) fn remove(&mut self, caller: Caller, amount: usize) {
        self.clients.remove(caller.client, amount);
        self.connections.remove(caller.connection, amount);
    }
}

/// One [`Limit`], and what the callers hold of it. Invariant: `holdings` is the sum of all live
/// permits.
pub(crate) struct Quota {
    limit: Limit,
    pub(crate) max: usize,
    holdings: Rc<RefCell<Holdings>>,
}

/// An amount of a [`Limit`], which is released on drop.
#[must_use]
pub struct Permit {
    holdings: Rc<RefCell<Holdings>>,
    caller: Caller,
    amount: usize,
}

impl Quota {
    pub(crate) fn new(limit: Limit, max: usize) -> Self {
        Self { limit, max, holdings: Rc::default() }
    }

    /// Returns the amount that all callers hold.
    pub(crate) fn used(&self) -> usize {
        self.holdings.borrow().total()
    }

    /// Returns the amount that the connection of `caller` holds.
    pub(crate) fn held_by(&self, caller: Caller) -> usize {
        self.holdings.borrow().held_by(caller)
    }

    /// Takes `amount` for `caller`.
    ///
    /// # Errors
    /// Fails if that exceeds the caller's share. etcd's clients do not retry after this error's
    /// code.
    pub(crate) fn take(&self, caller: Caller, amount: usize) -> Result<Permit, Status> {
        let Self { limit, max, holdings } = self;
        if amount as u64 > holdings.borrow().allowance(caller, *max) {
            let message =
                format!("kvstore: this caller has used its share of the limit {limit}={max}");
            return Err(Status::new(Code::RESOURCE_EXHAUSTED, message));
        }
        holdings.borrow_mut().add(caller, amount);
        Ok(Permit { holdings: Rc::clone(holdings), caller, amount })
    }

    /// Changes the amount of `permit`, which must come from this quota.
    ///
    /// # Errors
    /// Fails like [`take`](Self::take) if the increase exceeds the caller's share. The permit is
    /// then unchanged.
    pub(crate) fn resize(&self, permit: &mut Permit, amount: usize) -> Result<(), Status> {
        let mut difference = self.take(permit.caller, amount.saturating_sub(permit.amount))?;
        // Dropping it releases what the permit no longer needs.
        difference.amount = permit.amount.saturating_sub(amount);
        permit.amount = amount;
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.holdings.borrow_mut().remove(self.caller, self.amount);
    }
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::account::Account;

    use super::*;

    #[test]
    fn greedy_caller_leaves_capacity_for_other_connections_and_other_clients() {
        let quota = Limits::parse(["watches=1", "watches=4096"]).unwrap().quota(Limit::Watches);
        let fill = |(client, connection)| {
            let caller = Caller { client: Account(client), connection: Account(connection) };
            std::iter::from_fn(|| quota.take(caller, 1).ok()).collect::<Vec<_>>()
        };
        let permits = [(1, 1), (1, 2), (2, 3)].map(fill);
        assert_eq!(permits.each_ref().map(Vec::len), [3600, 225, 238]);
        drop(permits);
        assert_eq!((quota.used(), fill((1, 1)).len()), (0, 3600));
    }

    #[test]
    fn permit_that_grows_stays_within_the_share_of_its_connection() {
        let quota = Quota::new(Limit::ResultBytes, 4096);
        let mut permit =
            quota.take(Caller { client: Account(1), connection: Account(1) }, 0).unwrap();
        let largest = (1..).take_while(|amount| quota.resize(&mut permit, *amount).is_ok()).last();
        assert_eq!((largest, quota.used()), (Some(3600), 3600));
        quota.resize(&mut permit, 7).unwrap();
        assert_eq!(quota.used(), 7);
    }

    #[test]
    fn wrong_setting_is_explained() {
        let error = |setting| Limits::parse([setting]).unwrap_err().to_string();
        assert!(
            error("leases=1")
                .starts_with("\"leases\" is not one of connections, calls, request-bytes")
        );
        assert_eq!(error("calls=0"), "\"calls=0\" is not calls=N with a number above 0");
    }
}
