//! Flips bits in the memory of one node, and makes it apply entries wrongly.
//!
//! The damage is confined to two keys that no client reads, because a node can serve wrong data
//! until the damage is noticed. All other checks therefore still hold, including those of backups,
//! disks and the other nodes' states.

use bytes::Bytes;
use kvstore::internals::replica::Replica;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClientId, ClientName, Sequence};
use kvstore_protocol::client::{
    Compare, Operation, Put, Relation, Request, RequestBody, Txn, Write,
};
use kvstore_store::SessionLimits;
use kvstore_testkit::bit_flips::flip;

use super::{Phase, World};
use crate::checker::violated;
use crate::node::id_of;
use crate::plan::{Fault, Plan};
use crate::rng::Rng;
use crate::slowness::Slowness;

const KEY: &str = "victim";
/// This value is long enough to be shared, so a read returns the stored bytes themselves.
const VALUE: &[u8] = &[b'v'; 100];
const STEP: Duration = Duration::from_millis(10);
/// The time within which a healthy cluster must notice an entry that was applied wrongly.
const COMPARISON_LIMIT: Duration = Duration::from_secs(2);
/// The same for a flipped bit in a small store.
const SCAN_LIMIT: Duration = Duration::from_secs(7);
const REPAIR_LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    /// A bit flips in a value that nothing reads.
    FlippedBit,
    /// A transaction compares that value, and takes the wrong branch.
    ComparedBit,
    /// The bit also flips back afterwards. The state then matches its digest, as after a bug in
    /// applying the entry.
    WrongEntry,
}

/// Returns the client that writes the damaged keys.
pub(crate) fn writer() -> ClientId {
    ClientId::Named(ClientName::new(b"corruption").expect("the name is valid"))
}

impl Plan {
    /// Adds flipped bits to this plan, if it always has a majority that can repair a node.
    pub(crate) fn add_flipped_bits(&mut self) {
        // Flipping a bit needs `/proc`.
        if cfg!(not(target_os = "linux")) {
            return;
        }
        let is_unsuitable = self.nodes < 3 || self.spares > 0 || self.gateways > 0;
        // Slow episodes measure a cluster that has no other fault.
        let has_episodes = self.slowness == Some(Slowness::Episodes);
        if is_unsuitable || has_episodes || self.has(Fault::Install) || self.has(Fault::Clone) {
            return;
        }
        (self.flips_bits, self.quota_bytes, self.limits.sessions) =
            (true, None, SessionLimits::STANDARD);
        // The ranges and watches of this workload could read the damaged keys.
        self.clients.coordinates = false;
        // A node that is short of disk space saves snapshots without a confirmation.
        self.faults.means.remove(&Fault::FullDisk);
    }
}

impl World {
    /// Damages one node repeatedly among the other faults, and then once in a healthy cluster,
    /// where deadlines apply.
    pub(crate) fn play_corruption(&mut self, seed: u64) {
        const KINDS: [Damage; 3] = [Damage::FlippedBit, Damage::ComparedBit, Damage::WrongEntry];
        let rng = &mut Rng::new(seed, 46);
        let node = rng.index(self.plan.nodes);
        self.checker.damaged = Some(self.nodes[node].member());
        while self.now < Instant::ZERO + self.plan.turmoil {
            self.damage(node, rng.pick(&KINDS), rng);
            self.run_until(self.now + rng.duration(STEP, Duration::from_secs(3)));
        }
        self.phase = Phase::Settling;
        self.heal();
        self.run_until(self.now + self.plan.timing.election_max * 20);
        self.await_repair(node);

        let kind = rng.pick(&KINDS);
        let before = self.quarantines_of(node);
        if self.damage(node, kind, rng) {
            let limit = if kind == Damage::FlippedBit { SCAN_LIMIT } else { COMPARISON_LIMIT };
            if !self.holds_within(limit, |world| world.quarantines_of(node) != before) {
                violated!(
                    "corruption is noticed in time",
                    "node {}: {kind:?} after {limit:?}",
                    node + 1
                );
            }
            self.stats.repairs += 1;
        }
        self.await_repair(node);
    }

    /// Tries to damage a healthy node, often as the leader. Returns whether it has.
    fn damage(&mut self, node: usize, kind: Damage, rng: &mut Rng) -> bool {
        let stored = |world: &Self| world.intact_replica(node)?.state().get(KEY.as_bytes());
        if rng.chance(500_000) {
            self.send_to_leader(RequestBody::Transfer { to: id_of(node) });
            self.run_until(self.now + self.plan.timing.election_max);
        }
        if self.checker.reference.value_at(&KEY.into(), u64::MAX).is_none() {
            self.write_at_leader(Operation::Put {
                key: KEY.into(),
                value: VALUE.into(),
                ttl_ms: None,
            });
            self.holds_within(Duration::from_secs(1), |world| stored(world).is_some());
        }
        let Some(value): Option<Bytes> = stored(self) else { return false };
        let byte = &value[rng.index(VALUE.len())];
        self.trace.line(self.now, || format!("node {} is damaged: {kind:?}", node + 1));
        flip(byte);
        if kind == Damage::FlippedBit {
            return true;
        }
        let txn = Txn::default().when(Compare::value(KEY, Relation::Equal, VALUE));
        self.write_at_leader(Operation::Txn(
            txn.then(Put::new("branch", "right")).otherwise(Put::new("branch", "wrong")),
        ));
        let has_diverged = self.holds_within(Duration::from_secs(1), |world| {
            world.replica_on(node).is_some_and(|replica| !world.has_right_digest(replica))
        });
        if kind == Damage::WrongEntry {
            flip(byte);
        }
        has_diverged
    }

    fn await_repair(&mut self, node: usize) {
        let is_repaired = |world: &Self| {
            let mut replicas = (0..world.plan.nodes).filter_map(|node| world.replica_on(node));
            world.intact_replica(node).is_some()
                && !replicas.any(|replica| replica.reports().has_corruption_alarm())
        };
        if !self.holds_within(REPAIR_LIMIT, is_repaired) {
            violated!(
                "a damaged node is repaired",
                "node {} differs after {REPAIR_LIMIT:?}",
                node + 1
            );
        }
    }

    /// Runs until `condition` holds, and returns `false` if that takes longer than `limit`.
    fn holds_within(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let deadline = self.now + limit;
        while !condition(self) && self.now < deadline {
            self.run_until(self.now + STEP);
        }
        condition(self)
    }

    fn write_at_leader(&mut self, operation: Operation) {
        let sequence = Sequence(self.take_number());
        self.send_to_leader(RequestBody::Write(Write {
            client: writer(),
            sequence,
            acknowledged: Sequence(0),
            operation,
        }));
    }

    fn send_to_leader(&mut self, body: RequestBody) {
        if let Some(leader) = self.leader() {
            self.on_operator(
                leader,
                &Request { id: 1, time_left_ms: 1_000, options: Default::default(), body },
            );
        }
    }

    fn replica_on(&self, node: usize) -> Option<&Replica> {
        Some(self.nodes[node].process.as_ref()?.replica())
    }

    fn quarantines_of(&self, node: usize) -> Option<u64> {
        Some(self.replica_on(node)?.reports().counters().quarantines)
    }

    fn has_right_digest(&self, replica: &Replica) -> bool {
        replica.state().digest() == self.checker.reference.digest_at(replica.state().index().0)
    }

    /// Returns the replica on `node` if its state is readable and undamaged.
    fn intact_replica(&self, node: usize) -> Option<&Replica> {
        let replica = self
            .replica_on(node)
            .filter(|replica| replica.has_state() && !replica.state().is_busy())?;
        let has_right_value =
            replica.state().get(KEY.as_bytes()).is_none_or(|value| value == VALUE);
        (has_right_value && self.has_right_digest(replica)).then_some(replica)
    }
}
