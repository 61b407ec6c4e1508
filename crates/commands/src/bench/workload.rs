//! Generates the keys, values and operations of benchmark requests.

use std::collections::{BTreeSet, HashMap};
use std::sync::LazyLock;

use bytes::Bytes;
use kvstore_protocol::client::{
    Compare, KeyRange, Operation, Outcome, Put, Range, Relation, RequestBody, ResponseBody, Txn,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::arguments::{DataArguments, Op};
use super::distribution::Distribution;
use super::timestamps::with_timestamp;

/// The number of distinct values. Each is a slice at a different offset into one block of random
/// letters.
const VALUES: usize = 4096;

/// The start of every key of this run. It is random, so that the run changes no existing key, and
/// none of a concurrent run.
pub(super) static PREFIX: LazyLock<String> =
    LazyLock::new(|| format!("bench/{:08x}/", rand::random::<u32>()));

/// One benchmark request.
pub(super) struct Task {
    /// The number of the key, counted from 0.
    pub(super) key: u64,
    pub(super) call: TaskKind,
}

/// The read or write that a task performs.
#[derive(Debug)]
pub(super) enum TaskKind {
    Write(Operation),
    Read(RequestBody),
}

/// A generator of benchmark requests.
pub(super) struct Workload {
    op: Op,
    /// The percentage of requests that are reads, for `Op::Mixed`.
    reads: u32,
    distribution: Distribution,
    /// Random letters. Values are slices of this block, so creating one does not copy or allocate.
    block: Bytes,
    value_bytes: usize,
    /// The last value seen for each key, which `Op::Cas` uses as the expected value.
    seen: HashMap<u64, Bytes>,
    /// The keys with an acknowledged write. A hash set would pause the measurement when it grows.
    pub(super) written: BTreeSet<u64>,
    rng: StdRng,
}

impl Workload {
    pub(super) fn new(op: Op, data: &DataArguments, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let value_bytes = data.value_bytes as usize;
        let letters = (0..value_bytes + VALUES).map(|_| rng.random_range(b'a'..=b'z'));
        let block: Vec<u8> = letters.collect();
        Self {
            op,
            reads: data.reads.unwrap_or(50),
            distribution: Distribution::new(data.distribution, data.keys),
            block: block.into(),
            value_bytes,
            seen: HashMap::new(),
            written: BTreeSet::new(),
            rng,
        }
    }

    /// Generates the next request.
    pub(super) fn next(&mut self) -> Task {
        let reads = match self.op {
            Op::Put | Op::PutTtl | Op::Cas | Op::Txn | Op::Watch | Op::Lock => false,
            Op::Get | Op::StaleGet => true,
            Op::Mixed => self.rng.random_range(0..100) < self.reads,
        };
        if reads {
            let key = self.distribution.read(&mut self.rng);
            let stale = self.op == Op::StaleGet;
            return Task { key, call: TaskKind::Read(RequestBody::Get { key: name(key), stale }) };
        }
        let key = self.distribution.write(&mut self.rng);
        let operation = match self.op {
            Op::Cas => {
                let expected = self.seen.get(&key).cloned();
                let new = self.value();
                Operation::CompareAndSet { key: name(key), expected, new, ttl_ms: None }
            }
            Op::Txn => {
                // The condition always holds, so that every transaction does the same work.
                let txn = Txn::default()
                    .when(Compare::version(name(key), Relation::Less, u64::MAX))
                    .then(Range::new(KeyRange::key(name(key))))
                    .then(Put::new(name(key), self.value()))
                    .then(Put::new(name(key + 1), self.value()));
                Operation::Txn(txn)
            }
            Op::Watch => Operation::Put {
                key: name(key),
                value: with_timestamp(&self.value()),
                ttl_ms: None,
            },
            Op::PutTtl => {
                Operation::Put { key: name(key), value: self.value(), ttl_ms: Some(600_000) }
            }
            _ => return self.put(key),
        };
        Task { key, call: TaskKind::Write(operation) }
    }

    /// Generates a put of a random value to `key`.
    pub(super) fn put(&mut self, key: u64) -> Task {
        let operation = Operation::Put { key: name(key), value: self.value(), ttl_ms: None };
        Task { key, call: TaskKind::Write(operation) }
    }

    /// Returns the outcome of a finished request, and records the keys that it wrote. After a
    /// compare-and-set, also remembers the key's current value.
    pub(super) fn on_response(&mut self, task: Task, body: ResponseBody) -> Outcome {
        match (task.call, body) {
            (TaskKind::Read(_), ResponseBody::Value(None)) => Outcome::NotFound,
            (
                TaskKind::Write(Operation::CompareAndSet { new, .. }),
                ResponseBody::Written { outcome, .. },
            ) => {
                let current = match &outcome {
                    Outcome::Mismatch { current, truncated } => {
                        current.as_ref().and_then(|current| self.whole(current, *truncated))
                    }
                    _ => {
                        self.written.insert(task.key);
                        Some(new)
                    }
                };
                match current {
                    Some(current) => self.seen.insert(task.key, current),
                    None => self.seen.remove(&task.key),
                };
                outcome
            }
            (TaskKind::Write(operation), _) => {
                self.written.insert(task.key);
                if matches!(operation, Operation::Txn(_)) {
                    self.written.insert(task.key + 1);
                }
                Outcome::Done
            }
            _ => Outcome::Done,
        }
    }

    fn value(&mut self) -> Bytes {
        let start = self.rng.random_range(0..VALUES);
        self.block.slice(start..start + self.value_bytes)
    }

    /// Reconstructs a key's full value from the possibly truncated value that a failed
    /// compare-and-set returned. Returns `None` for a truncated value that this benchmark did not
    /// write.
    fn whole(&self, current: &[u8], truncated: bool) -> Option<Bytes> {
        if !truncated {
            return Some(Bytes::copy_from_slice(current));
        }
        let start = (0..VALUES).find(|start| self.block[*start..].starts_with(current))?;
        Some(self.block.slice(start..start + self.value_bytes))
    }
}

/// Returns the 25-byte key with this number.
pub(super) fn name(key: u64) -> Bytes {
    format!("{}{key:010}", *PREFIX).into()
}

#[cfg(test)]
mod tests {
    use super::super::arguments::DistributionName;
    use super::*;

    fn workload(op: Op, value_bytes: u32) -> Workload {
        let distribution = DistributionName::Uniform;
        Workload::new(
            op,
            &DataArguments { keys: 1, value_bytes, distribution, reads: Some(20), fill: false },
            3,
        )
    }

    fn expected_of(task: &Task) -> Option<Bytes> {
        match &task.call {
            TaskKind::Write(Operation::CompareAndSet { expected, .. }) => expected.clone(),
            other => panic!("{other:?} is not a compare-and-set"),
        }
    }

    #[test]
    fn mixed_load_has_the_requested_share_of_reads() {
        let mut workload = workload(Op::Mixed, 64);
        let reads =
            (0..10_000).filter(|_| matches!(workload.next().call, TaskKind::Read(_))).count();
        assert!((1_800..2_200).contains(&reads), "{reads} of 10,000");
    }

    #[test]
    fn cas_expects_the_last_seen_value_even_if_it_was_truncated() {
        let mut workload = workload(Op::Cas, 5_000);
        let first = workload.next();
        assert_eq!(expected_of(&first), None);
        let current = workload.block.slice(17..17 + 1_024);
        let mismatch = Outcome::Mismatch { current: Some(current), truncated: true };
        let response = ResponseBody::Written { outcome: mismatch.clone(), cached: false };
        assert_eq!(workload.on_response(first, response), mismatch);
        let second = workload.next();
        assert_eq!(expected_of(&second), Some(workload.block.slice(17..17 + 5_000)));
        let TaskKind::Write(Operation::CompareAndSet { new, .. }) = &second.call else {
            unreachable!()
        };
        let new = new.clone();
        let response = ResponseBody::Written { outcome: Outcome::Done, cached: false };
        assert_eq!(workload.on_response(second, response), Outcome::Done);
        assert_eq!(expected_of(&workload.next()), Some(new));
    }
}
