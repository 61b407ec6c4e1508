//! Measures the state machine alone: applying writes, reading, and processing snapshot slices.

use std::hint::black_box;
use std::time::{Duration, Instant};

use bytes::Bytes;
use criterion::{Criterion, Throughput};
use kvstore_core::types::{ClientId, ClusterTime, Sequence};
use kvstore_core::wire::MAX_SNAPSHOT_CHUNK_BYTES;
use kvstore_protocol::client::{Command, KeyRange, Operation, Range, Write};
use kvstore_store::{SessionLimits, SnapshotReader, SnapshotWriter, StateMachine};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const KEYS: u64 = 100_000;
const PAIRS: u32 = 100;

pub(crate) fn run() {
    let mut criterion = Criterion::default().configure_from_args();
    apply(&mut criterion);
    read(&mut criterion);
    snapshot(&mut criterion);
    criterion.final_summary();
}

fn key(number: u64) -> Bytes {
    format!("key{number:08}").into()
}

/// A state machine, and the sequence number of the last write applied to it.
struct Fed {
    state: StateMachine,
    sequence: Sequence,
}

impl Fed {
    fn new() -> Self {
        let mut fed =
            Self { state: StateMachine::new(SessionLimits::STANDARD), sequence: Sequence(0) };
        for number in 0..KEYS {
            fed.put(key(number));
        }
        fed
    }

    /// Applies a put from a client that has received the responses to all its earlier puts.
    fn put(&mut self, key: Bytes) {
        self.sequence = self.sequence.next();
        let write = Write {
            client: ClientId::Ephemeral { born: ClusterTime::ZERO, nonce: 1 },
            sequence: self.sequence,
            acknowledged: self.sequence,
            operation: Operation::Put { key, value: Bytes::from_static(&[b'v'; 64]) },
        };
        let index = self.state.index().next();
        black_box(self.state.apply(index, ClusterTime::ZERO, Command::Write(write)));
    }
}

fn apply(criterion: &mut Criterion) {
    let mut random = StdRng::seed_from_u64(1);
    let mut fed = Fed::new();
    criterion.bench_function("kv/apply a put over 100,000 keys", |bencher| {
        bencher.iter(|| fed.put(key(random.random_range(0..KEYS))));
    });
    // A snapshot shares the tree's leaves with the state, so the first write to each leaf copies
    // it.
    criterion.bench_function("kv/apply a put beside a fresh snapshot", |bencher| {
        bencher.iter_custom(|puts| {
            let mut total = Duration::ZERO;
            for _ in 0..puts {
                let snapshot = fed.state.clone();
                let key = key(random.random_range(0..KEYS));
                let begin = Instant::now();
                fed.put(key);
                total += begin.elapsed();
                drop(snapshot);
            }
            total
        });
    });
}

fn read(criterion: &mut Criterion) {
    let mut random = StdRng::seed_from_u64(1);
    let fed = Fed::new();
    criterion.bench_function("kv/get of 100,000 keys", |bencher| {
        bencher.iter(|| fed.state.get(&key(random.random_range(0..KEYS))));
    });
    let mut group = criterion.benchmark_group("kv/scan");
    group.throughput(Throughput::Elements(u64::from(PAIRS)));
    group.bench_function("100 of 100,000 keys", |bencher| {
        bencher.iter(|| {
            let start = key(random.random_range(0..KEYS - u64::from(PAIRS)));
            fed.state.range(&Range::new(KeyRange::between(start, "kez")).with_limit(PAIRS.into()))
        });
    });
}

/// Measures writing and reading one snapshot slice, which is the snapshot work of one event loop
/// turn.
fn snapshot(criterion: &mut Criterion) {
    let fed = Fed::new();
    let slices = || {
        let mut writer = SnapshotWriter::new(fed.state.clone());
        std::iter::from_fn(move || writer.next_slice(MAX_SNAPSHOT_CHUNK_BYTES))
    };
    let whole: Vec<Bytes> = slices().collect();
    let mut group = criterion.benchmark_group("kv/snapshot slice");
    group.throughput(Throughput::Bytes(MAX_SNAPSHOT_CHUNK_BYTES as u64));
    group.bench_function("write", |bencher| {
        bencher.iter_custom(|count| {
            // Skip the last slice, which is shorter.
            let mut endless = std::iter::repeat_with(|| slices().take(whole.len() - 1)).flatten();
            let begin = Instant::now();
            for _ in 0..count {
                black_box(endless.next());
            }
            begin.elapsed()
        });
    });
    group.bench_function("read", |bencher| {
        bencher.iter_custom(|count| {
            let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
            let mut at = 0;
            let mut total = Duration::ZERO;
            for _ in 0..count {
                if at == whole.len() - 1 {
                    (reader, at) = (SnapshotReader::new(SessionLimits::STANDARD), 0);
                }
                let begin = Instant::now();
                reader.feed(&whole[at]).expect("a sound snapshot");
                total += begin.elapsed();
                at += 1;
            }
            total
        });
    });
}
