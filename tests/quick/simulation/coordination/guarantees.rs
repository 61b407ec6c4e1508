//! The rules that involve time: no lease ends early, and the lock has no more holders than its
//! mode allows.
//!
//! All times here are readings of the *fastest clock*: one that runs at the highest rate that any
//! node's clock may have, and makes every jump that any of them makes. Leases are guaranteed only
//! relative to clock rates.

use std::collections::BTreeMap;

use kvstore::client::LockMode;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LeaseId, Revision};

use super::Model;
use crate::checker::violated;

/// What the cluster has promised to the clients, and when leases really expired.
#[derive(Default)]
pub struct Guarantees {
    clock_error_ppm: u64,
    /// The world time and the size of each jump.
    jumps: Vec<(Instant, Duration)>,
    /// The time until which each lease must live: its TTL after the last successful renewal was
    /// first sent.
    promised: BTreeMap<LeaseId, Instant>,
    expired: BTreeMap<LeaseId, Instant>,
    /// The leases of the lock's holders, until their clients release it.
    holders: BTreeMap<LeaseId, LockMode>,
    /// The highest token of any holder, and that of an exclusive one.
    token: Revision,
    exclusive_token: Revision,
}

impl Guarantees {
    pub(crate) fn new(clock_error_ppm: u64) -> Self {
        Self { clock_error_ppm, ..Self::default() }
    }

    /// Reads the fastest clock at world time `now`.
    fn clock(&self, now: Instant) -> Instant {
        let jumps: Duration =
            self.jumps.iter().filter(|(at, _)| *at <= now).map(|(_, by)| *by).sum();
        now + Duration::from_nanos(now.as_nanos() / 1_000 * self.clock_error_ppm / 1_000) + jumps
    }

    pub(crate) fn on_clock_jump(&mut self, now: Instant, by: Duration) {
        self.jumps.push((now, by));
    }

    /// Records a successful grant or renewal that was first sent at world time `sent`. Its response
    /// may arrive after the lease has expired.
    pub fn on_promise(&mut self, lease: LeaseId, sent: Instant, ttl: Duration) {
        let until = self.clock(sent) + ttl;
        let promised = self.promised.entry(lease).or_insert(until);
        *promised = until.max(*promised);
        self.check_expiry(lease);
    }

    /// Checks the expiries that were committed since the last call, and returns their number.
    pub(crate) fn on_commits(&mut self, now: Instant, model: &Model) -> usize {
        let new = &model.expired()[self.expired.len()..];
        for lease in new {
            self.expired.insert(*lease, self.clock(now));
            self.check_expiry(*lease);
        }
        new.len()
    }

    fn check_expiry(&self, lease: LeaseId) {
        if let (Some(expired), Some(promised)) =
            (self.expired.get(&lease), self.promised.get(&lease))
            && expired < promised
        {
            violated!(
                "no lease ends early",
                "lease {lease} expired {:?} early",
                promised.since(*expired)
            );
        }
    }

    /// Returns whether the owner of `lease` may still rely on it.
    pub fn is_valid(&self, now: Instant, lease: LeaseId) -> bool {
        self.promised.get(&lease).is_some_and(|until| self.clock(now) < *until)
    }

    /// Checks that the owner of `lease`, which is valid, may start to use the lock alone.
    pub fn on_acquired(&mut self, now: Instant, lease: LeaseId, token: Revision) {
        self.on_acquired_as(LockMode::Exclusive, now, lease, token);
    }

    /// Checks that the owner of `lease`, which is valid, may start to use the lock in `mode`. Returns
    /// whether it has other holders.
    pub(crate) fn on_acquired_as(
        &mut self,
        mode: LockMode,
        now: Instant,
        lease: LeaseId,
        token: Revision,
    ) -> bool {
        let others = Vec::from_iter(self.holders.iter().filter(|(id, _)| self.is_valid(now, **id)));
        if others.len() >= mode.capacity() || others.iter().any(|(_, other)| **other != mode) {
            violated!(
                "lock holders never overlap",
                "lease {lease} acquired the lock ({mode}) that {others:?} hold"
            );
        }
        let is_shared = !others.is_empty();
        let earlier = if mode == LockMode::Exclusive { self.token } else { self.exclusive_token };
        if token <= earlier {
            violated!("fencing tokens increase", "lease {lease} has token {token} after {earlier}");
        }
        self.holders.insert(lease, mode);
        self.token = self.token.max(token);
        if mode == LockMode::Exclusive {
            self.exclusive_token = token;
        }
        is_shared
    }

    /// Records that the owner of `lease` no longer uses the lock, if it did.
    pub fn on_released(&mut self, lease: LeaseId) {
        self.holders.remove(&lease);
    }
}
