//! Measures the state machine alone, with 100,000 keys: writes, reads and the slices of a snapshot.

use std::assert_matches;
use std::cell::LazyCell;
use std::iter;
use std::time::{Duration, Instant};

use bytes::Bytes;
use criterion::{Bencher, Criterion, SamplingMode, Throughput};
use kvstore_core::types::{ClientId, ClusterTime, Sequence};
use kvstore_protocol::client::{Command, KeyRange, Operation, Range, Write};
use kvstore_store::{Applied, SessionLimits, SnapshotReader, SnapshotWriter, StateMachine};
use kvstore_wire::MAX_SNAPSHOT_CHUNK_BYTES;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::VALUE_BYTES;

const KEYS: usize = 100_000;
const SCANNED_KEYS: usize = 100;
/// Without a limit, the history of millions of puts would fill the memory.
const HISTORY_BYTES: u64 = 16 << 20;

/// Measures one kind of operation on a store.
type Benchmark = fn(&mut Bencher<'_>, &mut Store);

/// Runs the benchmarks, each on a new store.
pub(crate) fn run(criterion: &mut Criterion) {
    let on_new_store = |benchmark: Benchmark| {
        let mut store = LazyCell::new(Store::new);
        move |bencher: &mut Bencher<'_>| benchmark(bencher, &mut store)
    };

    let mut group = criterion.benchmark_group("store");
    group.sampling_mode(SamplingMode::Flat);
    group.bench_function("put", on_new_store(put));
    group.bench_function("put after a snapshot", on_new_store(put_after_snapshot));
    group.bench_function("get", on_new_store(get));
    group.bench_function(format!("scan {SCANNED_KEYS} keys"), on_new_store(scan));
    // One slice is the snapshot work of one turn of the event loop.
    group.throughput(Throughput::Bytes(MAX_SNAPSHOT_CHUNK_BYTES as u64));
    group.bench_function("write a snapshot slice", on_new_store(write_slice));
    group.bench_function("read a snapshot slice", on_new_store(read_slice));
}

/// A state machine with [`KEYS`] keys, and the client that writes to it.
struct Store {
    state: StateMachine,
    /// The sequence number of the client's last write.
    sequence: Sequence,
    keys: Vec<Bytes>,
    random: StdRng,
}

impl Store {
    fn new() -> Self {
        let mut store = Self {
            state: StateMachine::new(SessionLimits::STANDARD),
            sequence: Sequence(0),
            keys: (0..KEYS).map(|number| format!("key{number:08}").into()).collect(),
            random: StdRng::seed_from_u64(1),
        };
        store.apply(Operation::SetHistoryLimit { max_bytes: HISTORY_BYTES });
        for key in store.keys.clone() {
            store.put(key);
        }
        store
    }

    /// Returns a random key, from which a scan finds at least [`SCANNED_KEYS`] keys.
    fn random_key(&mut self) -> Bytes {
        self.keys[..KEYS - SCANNED_KEYS].choose(&mut self.random).expect("there are keys").clone()
    }

    fn put(&mut self, key: Bytes) {
        self.apply(Operation::Put {
            key,
            value: Bytes::from_static(&[b'v'; VALUE_BYTES]),
            ttl_ms: None,
        });
    }

    /// Applies a write from a client that has received the responses to all its earlier writes.
    fn apply(&mut self, operation: Operation) {
        self.sequence = self.sequence.next();
        let write = Write {
            client: ClientId::Ephemeral { born: ClusterTime::ZERO, nonce: 1 },
            sequence: self.sequence,
            acknowledged: self.sequence,
            operation,
        };
        let index = self.state.index().next();
        let applied = self.state.apply_fully(index, ClusterTime::ZERO, Command::anonymous(write));
        assert_matches!(applied, Applied::Written { cached: false, .. });
    }

    /// Returns the slices of a new snapshot.
    fn slices(&self) -> impl Iterator<Item = Bytes> {
        let mut writer = SnapshotWriter::new(self.state.clone());
        iter::from_fn(move || writer.next_slice(MAX_SNAPSHOT_CHUNK_BYTES))
    }
}

fn put(bencher: &mut Bencher<'_>, store: &mut Store) {
    bencher.iter(|| {
        let key = store.random_key();
        store.put(key);
    });
}

/// Measures the first put after a snapshot has started. The snapshot shares the tree with the
/// store, so the put has to copy the part that it changes.
fn put_after_snapshot(bencher: &mut Bencher<'_>, store: &mut Store) {
    bencher.iter_custom(|puts| {
        let mut total = Duration::ZERO;
        for _ in 0..puts {
            let _snapshot = store.state.clone();
            let key = store.random_key();
            let start = Instant::now();
            store.put(key);
            total += start.elapsed();
        }
        total
    });
}

fn get(bencher: &mut Bencher<'_>, store: &mut Store) {
    bencher.iter(|| {
        let key = store.random_key();
        store.state.get(&key).expect("the key exists")
    });
}

fn scan(bencher: &mut Bencher<'_>, store: &mut Store) {
    bencher.iter(|| {
        let keys = KeyRange::between(store.random_key(), "z");
        let range = Range::new(keys).with_limit(SCANNED_KEYS as u64);
        let found = store.state.range(&range).expect("the range is valid");
        assert_eq!(found.pairs.len(), SCANNED_KEYS);
        found
    });
}

fn write_slice(bencher: &mut Bencher<'_>, store: &mut Store) {
    let mut slices = iter::repeat_with(|| store.slices()).flatten();
    bencher.iter(|| slices.next());
}

fn read_slice(bencher: &mut Bencher<'_>, store: &mut Store) {
    let slices: Vec<Bytes> = store.slices().collect();
    bencher.iter_custom(|count| {
        let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
        let mut total = Duration::ZERO;
        for (position, slice) in slices.iter().enumerate().cycle().take(count as usize) {
            // Dropping the previous snapshot is not part of reading a slice.
            if position == 0 {
                reader = SnapshotReader::new(SessionLimits::STANDARD);
            }
            let start = Instant::now();
            reader.feed(slice).expect("the snapshot is valid");
            total += start.elapsed();
        }
        total
    });
}
