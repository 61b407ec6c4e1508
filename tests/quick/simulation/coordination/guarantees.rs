//! The rules that involve time: no lease ends early, and no two clients hold the lock at once.
//!
//! All times here are readings of the *fastest clock*: one that runs at the highest rate that any
//! node's clock may have, and makes every jump that any of them makes. Leases are guaranteed only
//! relative to clock rates.

use std::collections::BTreeMap;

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
    /// The lease of the lock's last holder, until that client releases the lock.
    holder: Option<LeaseId>,
    token: Revision,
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

    /// Checks that the owner of `lease`, which is valid, may start to use the lock.
    pub fn on_acquired(&mut self, now: Instant, lease: LeaseId, token: Revision) {
        if let Some(holder) = self.holder.filter(|holder| self.is_valid(now, *holder)) {
            violated!(
                "lock holders never overlap",
                "lease {lease} acquired the lock that {holder} holds"
            );
        }
        if token <= self.token {
            violated!(
                "fencing tokens increase",
                "lease {lease} has token {token} after {}",
                self.token
            );
        }
        (self.holder, self.token) = (Some(lease), token);
    }

    /// Records that the owner of `lease` no longer uses the lock, if it did.
    pub fn on_released(&mut self, lease: LeaseId) {
        self.holder.take_if(|holder| *holder == lease);
    }
}
