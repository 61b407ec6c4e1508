//! What a slow cluster promises: how long calls and leases take, and how often the leader changes.
//!
//! Limits are counted in *steps*. A step is one sync and one round trip.

use kvstore::client::unstable::dispatcher::CallId;
use kvstore_core::time::Duration;
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::Operation;
use kvstore_testkit::sim_disk::End;

use crate::checker::violated;
use crate::operations::{Asked, Ending, Record};
use crate::world::World;

/// The steps that a call may take under a stable leader. A write waits for the sync in flight and
/// then for its own, and the client may first have to find the leader.
const CALL_STEPS: u32 = 4;
/// The steps that a call may take if it has to wait for an election, whose vote may split twice.
pub(super) const ELECTION_STEPS: u32 = 16;
/// The steps by which an abandoned lease may outlast its TTL.
const EXPIRY_STEPS: u32 = 5;
/// The time that a limit allows in addition to its steps, for timeouts and the pauses between
/// retries.
pub(super) const SLACK: Duration = Duration::from_secs(1);
/// The time within which a much slower leader must step aside.
pub(super) const STEP_ASIDE: Duration = Duration::from_secs(10);
/// A leader is much slower if its syncs take at least this long, and `SLOW_LEADER_STEPS` steps of
/// the majority.
const SLOW_LEADER_SYNC: Duration = Duration::from_millis(100);
const SLOW_LEADER_STEPS: u32 = 10;
/// The time without a fault after which the timeouts must be at their minimum again.
const RECOVERY: Duration = Duration::from_secs(25);
const ABANDONED_TTL: Duration = Duration::from_secs(5);
/// The interval at which the rules are checked.
const TICK: Duration = Duration::from_millis(10);

/// A lease that the first client's dispatcher renews.
pub(super) struct KeptLease {
    id: LeaseId,
    renewal: CallId,
}

impl World {
    /// Runs for `duration`, and until a new write and a new read have completed. No call may fail
    /// or take longer than `longest_call`.
    pub(super) fn serve(&mut self, duration: Duration, longest_call: Duration) {
        let until = self.now + duration;
        let first = self.operations.records().len();
        self.serve_until(longest_call, |world| {
            let ended = || {
                world.operations.records()[first..].iter().filter(|record| record.ended.is_some())
            };
            let is_write = |record: &Record| matches!(record.asked, Asked::Write(_));
            until <= world.now && ended().any(is_write) && !ended().all(is_write)
        });
    }

    /// Runs until `is_done`. No call may fail or take longer than `longest_call`, counted from now
    /// at the earliest.
    fn serve_until(&mut self, longest_call: Duration, is_done: impl Fn(&Self) -> bool) {
        let began = self.now;
        let mut oldest = 0;
        while !is_done(self) {
            self.run_until(self.now + TICK);
            let records = self.operations.records();
            let is_served = |record: &&Record| matches!(record.ending, Ending::Answered { .. });
            oldest += records[oldest..].iter().take_while(is_served).count();
            if let Some(record) = records.get(oldest)
                && (record.ended.is_some()
                    || self.now.since(record.began.max(began)) > longest_call)
            {
                violated!(
                    "a majority that can sync serves",
                    "operation {oldest} did not succeed within {longest_call:?}, with syncs of \
                     {:?}: {record:?}",
                    self.sync_delays()
                );
            }
        }
    }

    /// Returns the leader, which must be elected within `limit`.
    pub(super) fn await_leader(&mut self, limit: Duration) -> usize {
        self.serve_until(limit, |world| world.leader().is_some());
        self.leader().expect("there is a leader")
    }

    /// Returns the delay of each node's next sync.
    fn sync_delays(&self) -> Vec<Duration> {
        self.nodes.iter().map(|node| node.sync_delay.of(1, self.now)).collect()
    }

    /// Returns the length of a step on a disk with this delay.
    fn step(&self, sync_delay: Duration) -> Duration {
        self.plan.disk.sync.1 + sync_delay + self.network.conditions.latency.1 * 2
    }

    /// Returns the length of a step of the fastest majority.
    pub(super) fn majority_step(&self) -> Duration {
        let mut delays = self.sync_delays();
        delays.sort_unstable();
        self.step(delays[delays.len() / 2])
    }

    pub(super) fn check_leader_is_not_slow(&self) {
        let delays = self.sync_delays();
        let limit = self.majority_step() * SLOW_LEADER_STEPS;
        if let Some(leader) =
            self.leader().filter(|leader| delays[*leader] >= limit.max(SLOW_LEADER_SYNC))
        {
            violated!(
                "a much slower leader steps aside",
                "node {} leads with syncs of {delays:?}",
                leader + 1
            );
        }
    }

    /// Checks that at most `limit` leaders were elected since the run had `before` of them.
    pub(super) fn check_elections(&self, before: usize, limit: usize) {
        let elections = self.checker.leader_count() - before;
        if elections > limit {
            violated!("slowness causes few elections", "{elections} elections, of at most {limit}");
        }
    }

    /// Lets the first client request a lease, and runs until the grant is committed.
    fn grant_lease(&mut self, ttl: Duration, longest_call: Duration) -> LeaseId {
        let id = LeaseId(self.take_number() as i64);
        self.begin_call(0, Asked::Write(Operation::grant_lease(id, ttl.as_millis() as u64)));
        self.pull(0);
        self.serve_until(longest_call, |world| world.has_lease(id) || world.has_expired(id));
        id
    }

    fn has_lease(&self, id: LeaseId) -> bool {
        self.checker.reference.model().leases().contains(&id)
    }

    fn has_expired(&self, id: LeaseId) -> bool {
        self.checker.reference.model().expired().contains(&id)
    }

    /// Checks that a lease which is never renewed ends in time, and that calls take only a few
    /// steps meanwhile.
    pub(super) fn check_abandoned_lease_ends(&mut self) {
        let leader = self.await_leader(SLACK);
        let step = self.majority_step().max(self.step(self.sync_delays()[leader]));
        let longest_call = step * CALL_STEPS + SLACK;
        let limit = ABANDONED_TTL + step * EXPIRY_STEPS + SLACK;
        let id = self.grant_lease(ABANDONED_TTL, longest_call);
        let until = self.now + limit;
        self.serve_until(longest_call, |world| world.has_expired(id) || until < world.now);
        if self.has_lease(id) {
            violated!(
                "an abandoned lease ends in time",
                "a lease of {ABANDONED_TTL:?} still exists after {limit:?}, with syncs of {:?}",
                self.sync_delays()
            );
        }
    }

    /// Gets a lease from a healthy cluster, and lets the client library renew it.
    pub(super) fn keep_lease(&mut self, ttl: Duration) -> KeptLease {
        let sent = self.now;
        let id = self.grant_lease(ttl, SLACK);
        KeptLease { id, renewal: self.clients.all[0].dispatcher.keep_lease(id, ttl, sent) }
    }

    /// Checks that a lease still exists, and revokes it.
    pub(super) fn check_kept(&mut self, KeptLease { id, renewal }: KeptLease) {
        if self.has_expired(id) {
            violated!("a renewed lease never expires", "lease {id} has expired");
        }
        self.clients.all[0].dispatcher.forget_lease(renewal);
        self.begin_call(0, Asked::Write(Operation::revoke_lease(id)));
        self.pull(0);
        self.serve_until(SLACK, |world| !world.has_lease(id));
    }

    /// Lets a healthy cluster recover, and checks that it replaces its leader as fast as a new
    /// cluster would.
    pub fn check_failover_is_fast_again(&mut self, how: End) {
        self.serve(RECOVERY, SLACK);
        let timing = self.plan.timing;
        // The followers of a killed leader wait for no timeout. Otherwise they wait for one, and
        // the vote may split.
        let limit = if how == End::Kill {
            timing.election_min
        } else {
            (timing.election_max + timing.heartbeat) * 2
        };
        let took = self.fail_over(how);
        if took > limit {
            violated!(
                "failover is fast again",
                "it took {took:?} after {how:?}, of at most {limit:?}"
            );
        }
    }
}
