//! Random transactions, ranges and watches on a few keys.

use bytes::Bytes;
use kvstore::client::{LockMode, WatchOptions};
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{
    Compare, DeleteRange, KeyRange, Op, Operation, Put, Range, Relation, RequestBody, Txn,
};

use super::Model;
use crate::operations::Asked;
use crate::rng::Rng;

/// The keys that transactions write. The single-key workload and the lock use other prefixes.
const KEYS: [&str; 6] = ["t/a1", "t/a2", "t/a3", "t/b1", "t/b2", "t/b3"];

const MODES: [LockMode; 6] = {
    use LockMode::{Exclusive, Shared, Slots};
    [Exclusive, Exclusive, Slots(1), Slots(2), Slots(2), Shared]
};

/// The generator of requests. It reads the model to choose revisions and leases that are likely to
/// matter.
pub(crate) struct Requests {
    pub(crate) rng: Rng,
    history_bytes: u64,
    next_number: u64,
    /// The mode with which most contenders of this run ask for the lock.
    usual_mode: LockMode,
}

impl Requests {
    pub(crate) fn new(mut rng: Rng) -> Self {
        let history_bytes = rng.pick(&[0, 2 << 10, 8 << 10, 32 << 10]);
        Self { history_bytes, usual_mode: rng.pick(&MODES), rng, next_number: 0 }
    }

    pub(super) fn lock_mode(&mut self) -> LockMode {
        if self.rng.chance(750_000) { self.usual_mode } else { self.rng.pick(&MODES) }
    }

    /// Draws a request that does not depend on the client's state.
    pub(crate) fn draw(&mut self, model: &Model) -> Asked {
        if !model.has_history_limit() {
            return Asked::Write(Operation::SetHistoryLimit { max_bytes: self.history_bytes });
        }
        let stale = self.rng.chance(200_000);
        match self.rng.weighted(&[20, 6, 10, 1, 3]) {
            0 => Asked::Write(Operation::Txn(self.txn(model))),
            1 => {
                let txn =
                    Txn::default().when(self.compare(model)).then(self.range()).then(self.range());
                Asked::Other(RequestBody::Read { txn: txn.otherwise(self.range()), stale })
            }
            2 => {
                let revision =
                    if self.rng.chance(500_000) { self.recent(model) } else { Revision(0) };
                Asked::Other(RequestBody::Range {
                    range: self.range().with_revision(revision),
                    stale,
                })
            }
            3 => Asked::Write(Operation::Compact { revision: self.recent(model).max(Revision(2)) }),
            _ => {
                let ttl_ms = self.rng.chance(700_000).then(|| self.rng.between(500, 2_500));
                Asked::Write(Operation::SetTtl { key: self.rng.pick(&KEYS).into(), ttl_ms })
            }
        }
    }

    /// Draws a grant. Half of the time the cluster chooses the id.
    pub(crate) fn grant(&mut self) -> Operation {
        match self.rng.chance(500_000) {
            true => Operation::grant_lease(LeaseId::NONE, self.rng.between(500, 2_500)),
            false => self.grant_with_id(),
        }
    }

    /// Draws a grant that differs from every other.
    pub(crate) fn grant_with_id(&mut self) -> Operation {
        Operation::grant_lease(LeaseId(self.number() as i64), self.rng.between(500, 2_500))
    }

    /// Draws a watch that starts now, in the past or in the future.
    pub(crate) fn watch(&mut self, model: &Model) -> (KeyRange, WatchOptions) {
        let from = [Revision(0), self.recent(model), Revision(model.revision().0 + 3)];
        let options = WatchOptions::default()
            .with_from(self.rng.pick(&from))
            .with_previous(self.rng.chance(700_000));
        (self.keys(), options)
    }

    fn txn(&mut self, model: &Model) -> Txn {
        let compares = (0..self.rng.below(3)).map(|_| self.compare(model)).collect();
        Txn::new(compares, self.branch(model), self.branch(model))
    }

    /// Draws up to three writes of different keys, and a read.
    fn branch(&mut self, model: &Model) -> Vec<Op> {
        let mut keys = self.rng.shuffled(&KEYS);
        keys.truncate(self.rng.between(1, 3) as usize);
        let mut ops = vec![self.range().into()];
        if self.rng.chance(100_000) {
            keys.retain(|key| !key.starts_with("t/b"));
            ops.push(Op::Delete(DeleteRange::new(KeyRange::prefix("t/b")).with_previous(true)));
        }
        ops.extend(keys.into_iter().map(|key| self.write(model, key)));
        self.rng.shuffled(&ops)
    }

    fn write(&mut self, model: &Model, key: &'static str) -> Op {
        let previous = self.rng.chance(500_000);
        let put = Put::new(key, format!("value {}", self.number())).with_previous(previous);
        match self.rng.weighted(&[3, 3, 1, 1, 3]) {
            0 => put.into(),
            1 => put.with_lease(self.lease(model)).into(),
            2 => Op::Delete(DeleteRange::new(KeyRange::key(key)).with_previous(previous)),
            3 => Op::Txn(Txn::default().when(self.compare(model)).then(put)),
            _ => Put { ttl_ms: Some(self.rng.between(500, 2_500)), ..put }.into(),
        }
    }

    fn compare(&mut self, model: &Model) -> Compare {
        let key = self.rng.pick(&KEYS);
        let relation = self.rng.pick(&[
            Relation::Equal,
            Relation::NotEqual,
            Relation::Less,
            Relation::Greater,
        ]);
        match self.rng.below(5) {
            0 => Compare::value(key, relation, "value 3"),
            1 => Compare::version(key, relation, self.rng.below(4)),
            2 => Compare::create(key, relation, self.recent(model)),
            3 => Compare::modified(key, relation, self.recent(model)),
            _ => Compare::lease(key, relation, self.lease(model)),
        }
    }

    fn range(&mut self) -> Range {
        Range::new(self.keys()).with_limit(self.rng.below(5))
    }

    fn keys(&mut self) -> KeyRange {
        match self.rng.below(4) {
            0 => KeyRange::key(self.rng.pick(&KEYS)),
            1 => KeyRange::between("t/a2", "t/b2"),
            _ => KeyRange::prefix(Bytes::from(self.rng.pick(&["t/", "t/", "lock/", ""]))),
        }
    }

    fn lease(&mut self, model: &Model) -> LeaseId {
        let leases = model.leases().iter().chain(model.expired().last()).chain([&LeaseId::NONE]);
        self.rng.pick(&Vec::from_iter(leases.copied()))
    }

    fn recent(&mut self, model: &Model) -> Revision {
        Revision(model.revision().0.saturating_sub(self.rng.below(20)).max(1))
    }

    pub(super) fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }
}
