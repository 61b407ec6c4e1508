//! The callers that have a lease also compete for a lock, through the Election service, and the
//! rules for that.
//!
//! A caller often cancels its campaign, and repeats it immediately with the same lease at any
//! gateway. The old call then leaves the queue while the new one joins it.

use std::collections::BTreeMap;

use kv_gateway::api::{CampaignRequest, CampaignResponse, LeaderKey, ResignRequest};
use kv_gateway::call::CallKey;
use kvstore_core::time::Duration;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{EventKind, KeyValue};
use kvstore_simulator::violated;

use crate::callers::Activity;
use crate::counts::Counter;
use crate::run::{CALLERS, Run};

const NAME: &str = "lock";

/// A caller's progress with the lock. The calls may have ended.
#[derive(Clone, Default)]
pub(crate) enum Locker {
    #[default]
    Idle,
    Campaigning(CallKey),
    Leading(LeaderKey),
    Resigning(LeaderKey, CallKey),
}

impl Run<'_> {
    /// Takes a caller's next step. It repeats a call that has failed, because its key would
    /// otherwise stay in the queue.
    pub(crate) fn use_lock(&mut self, caller: usize) {
        let Some(lease) = self.callers[caller].lease.as_ref().map(|lease| lease.id) else { return };
        let any = self.rng.index(CALLERS);
        let Some(gateway) = self.gateway_for(any) else { return };
        let campaign =
            CampaignRequest { name: NAME.into(), lease: lease.0, ..CampaignRequest::default() };
        self.callers[caller].locker = match self.callers[caller].locker.clone() {
            Locker::Idle if self.activity == Activity::Busy && self.rng.chance(200_000) => {
                Locker::Campaigning(self.call(caller, gateway, campaign, None))
            }
            Locker::Campaigning(call)
                if !self.calls.contains_key(&call) || self.rng.chance(200_000) =>
            {
                self.cancel(call);
                Locker::Campaigning(self.call(caller, gateway, campaign, None))
            }
            Locker::Leading(leader) if self.rng.chance(500_000) => {
                self.world.guarantees.on_released(lease);
                self.resign(caller, gateway, leader)
            }
            Locker::Resigning(leader, call) if !self.calls.contains_key(&call) => {
                self.resign(caller, gateway, leader)
            }
            unchanged => unchanged,
        };
    }

    fn resign(&mut self, caller: usize, gateway: usize, leader: LeaderKey) -> Locker {
        let call = self.call(caller, gateway, ResignRequest { leader: Some(leader.clone()) }, None);
        Locker::Resigning(leader, call)
    }

    /// Gives up the lock of a caller whose lease has ended.
    pub(crate) fn abandon_lock(&mut self, caller: usize) {
        if let Locker::Campaigning(call) | Locker::Resigning(_, call) =
            std::mem::take(&mut self.callers[caller].locker)
        {
            self.cancel(call);
        }
    }

    /// Returns the oldest key in the queue at `revision`.
    fn holder_at(&self, revision: Revision) -> Option<&KeyValue> {
        let events = self.model().events_from(Revision::FIRST).iter();
        let events = events.filter(|event| {
            event.pair.mod_revision <= revision && event.pair.key.starts_with(NAME.as_bytes())
        });
        let last: BTreeMap<_, _> = events.map(|event| (&event.pair.key, event)).collect();
        let queue = last
            .into_values()
            .filter(|event| event.kind == EventKind::Put)
            .map(|event| &event.pair);
        queue.min_by_key(|pair| pair.create_revision)
    }

    pub(crate) fn on_elected(&mut self, caller: usize, response: &CampaignResponse) {
        let leader = response.leader.clone().expect("a campaign's response has a leader");
        let now = self.world.now;
        let lease = LeaseId(leader.lease);
        if self.world.guarantees.is_valid(now, lease) {
            self.world.guarantees.on_acquired(now, lease, Revision(leader.rev as u64));
        }
        self.callers[caller].locker = Locker::Leading(leader);
        self.count(Counter::LocksAcquired);
    }

    /// Checks that the key of a caller that leads is the oldest, so that no cancelled call has
    /// deleted it.
    pub(crate) fn check_leader(&self, caller: usize) {
        let Locker::Leading(leader) = &self.callers[caller].locker else { return };
        let holder = self
            .holder_at(self.model().revision())
            .map(|pair| (&pair.key, pair.create_revision.0 as i64));
        if holder != Some((&leader.key, leader.rev)) {
            violated!(
                "a leader has the oldest key",
                "caller {caller} has {leader:?}, but it is {holder:?}"
            );
        }
    }

    /// Checks that no call has been waiting for a second although its key was the oldest at
    /// `revision`, a second ago.
    pub(crate) fn check_waiters(&self, revision: Revision) {
        let holder = self.holder_at(revision).map(|pair| pair.lease);
        for (number, caller) in self.callers.iter().enumerate() {
            if let Locker::Campaigning(key) = caller.locker
                && self
                    .calls
                    .get(&key)
                    .is_some_and(|call| call.began + Duration::from_secs(1) < self.world.now)
                && holder == caller.lease.as_ref().map(|lease| lease.id)
            {
                violated!(
                    "the oldest waiter is elected",
                    "caller {number} still waits in call {}",
                    key.number
                );
            }
        }
    }
}
