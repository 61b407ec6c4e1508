//! A plain model of the leases' deadlines, which rewrites every local one at each election.

use std::collections::{BTreeMap, BTreeSet};

use kvstore_core::time::Duration;
use kvstore_core::types::{ClusterTime, LeaseId};
use kvstore_protocol::client::Command;
use kvstore_store::StateMachine;
use kvstore_wire::entry::{Entry, Payload};

use crate::checker::violated;

/// The deadlines after the committed history.
#[derive(Default)]
pub(crate) struct Deadlines {
    /// The TTL of each lease, and its deadline unless that is local to the leader.
    leases: BTreeMap<LeaseId, (Duration, Option<ClusterTime>)>,
    /// Each lease with the index of each entry that has renewed it.
    renewals: BTreeSet<(LeaseId, u64)>,
    /// The index of each leader's first entry.
    elections: BTreeSet<u64>,
    time: ClusterTime,
    longest_step: Duration,
}

impl Deadlines {
    /// Returns whether the deadline of `lease` was local after the entry at `index`.
    pub(crate) fn was_local(&self, lease: LeaseId, index: u64) -> bool {
        let election = self.elections.range(..=index).next_back().copied().unwrap_or(0);
        self.renewals.range((lease, election)..=(lease, index)).next().is_some()
    }

    /// Returns the deadline of `lease`, unless that is local to the leader.
    pub(super) fn of(&self, lease: LeaseId) -> Option<ClusterTime> {
        self.leases.get(&lease)?.1
    }

    /// Returns the most time that was left until a replicated deadline before the entry that expired
    /// its lease.
    pub(crate) fn longest_step(&self) -> Duration {
        self.longest_step
    }

    /// Applies `entry`, and checks the deadlines in `state`, which has just applied it.
    pub(super) fn follow(&mut self, state: &StateMachine, entry: &Entry) {
        let before = std::mem::replace(&mut self.time, state.cluster_time());
        let (index, now, actual) = (entry.index.0, self.time, state.leases());
        match &entry.payload {
            Payload::NoOp { .. } => {
                self.elections.insert(index);
                for (ttl, deadline) in self.leases.values_mut() {
                    deadline.get_or_insert(now.plus(*ttl));
                }
            }
            Payload::Command(command) => match Command::decode(command.clone()) {
                Ok(Command::RenewLeases(ids)) => {
                    for id in ids {
                        self.leases.entry(id).and_modify(|(_, deadline)| *deadline = None);
                        self.renewals.insert((id, index));
                    }
                }
                Ok(Command::ExpireLease { .. } | Command::ExpireKeys { .. }) => {
                    for (&id, &(_, deadline)) in &self.leases {
                        let Some(deadline) = deadline.filter(|_| !actual.contains(id)) else {
                            continue;
                        };
                        if now <= deadline {
                            violated!("no lease ends early", "lease {id} lasts until {deadline:?}");
                        }
                        self.longest_step = self.longest_step.max(deadline.since(before));
                    }
                }
                _ => {}
            },
            Payload::Configuration(_) => {}
        }
        self.leases.retain(|id, _| actual.contains(*id));
        for lease in actual.ids().filter_map(|id| actual.get(id)) {
            let ttl = Duration::from_millis(lease.ttl_ms);
            let (_, expected) = *self.leases.entry(lease.id).or_insert((ttl, Some(now.plus(ttl))));
            let deadline = actual.replicated_deadline(lease);
            if deadline != expected {
                violated!(
                    "only the first election after a renewal restarts a TTL",
                    "lease {} has the deadline {deadline:?} instead of {expected:?} at index {index}",
                    lease.id
                );
            }
        }
    }
}
