//! Measures the write-ahead log on a real disk, with one write and one sync per batch.

use std::time::{Duration, Instant};

use bytes::Bytes;
use criterion::{Criterion, Throughput};
use kvstore_core::types::{ClusterId, ClusterTime, Incarnation, LogIndex, NodeId, Term};
use kvstore_core::wire::entry::{Configuration, Entry, HardState, Member, Payload};
use kvstore_storage::{Batch, FileDisk, Storage, StorageOptions};
use tempfile::TempDir;

/// About the size of an encoded put with a 64-byte value.
const COMMAND: &[u8] = &[b'c'; 120];

pub(crate) fn run() {
    let mut criterion = Criterion::default()
        .sample_size(20)
        .measurement_time(Duration::from_secs(3))
        .configure_from_args();
    for entries in [1, 16, 256] {
        append(&mut criterion, entries);
    }
    criterion.final_summary();
}

/// An open log that the benchmark keeps appending to.
struct Log {
    storage: Storage,
    last: LogIndex,
    /// Holds the log's files; removed at the end.
    _directory: TempDir,
}

impl Log {
    fn create() -> Self {
        let directory = TempDir::with_prefix("kvstore-wal-").expect("a temporary directory");
        let disk = FileDisk::open(directory.path()).expect("a directory of our own");
        let opened = Storage::open(disk, NodeId(1), StorageOptions::default(), Incarnation(1));
        let (storage, _) = opened.expect("a new log");
        let mut log = Self { storage, last: LogIndex::ZERO, _directory: directory };
        let member = Member { id: NodeId(1), incarnation: Incarnation(1) };
        let bootstrap = Configuration::bootstrap(ClusterId(1), 1, [(member, String::new())])
            .expect("one member");
        let entry = Entry::new(
            LogIndex(1),
            Term::ZERO,
            ClusterTime::ZERO,
            Payload::Configuration(bootstrap),
        );
        let hard_state = Some(HardState { term: Term(1), voted_for: None });
        log.storage
            .persist(&Batch { hard_state, entries: &[entry], ..Batch::default() })
            .expect("a disk");
        log.last = LogIndex(1);
        log.prepare();
        log
    }

    /// Prepares the next segment in advance, as a node does.
    fn prepare(&mut self) {
        self.storage.prepare_segment();
        assert_eq!(self.storage.next_event(), Ok(None));
    }

    fn next(&mut self, count: u64) -> Vec<Entry> {
        let first = self.last.next();
        self.last = self.last.plus(count);
        let command = || Payload::Command(Bytes::from_static(COMMAND));
        (0..count)
            .map(|more| Entry::new(first.plus(more), Term(1), ClusterTime(1), command()))
            .collect()
    }
}

fn append(criterion: &mut Criterion, entries: u64) {
    let mut group = criterion.benchmark_group("wal/append and sync");
    group.throughput(Throughput::Elements(entries));
    group.bench_function(format!("{entries} entries"), |bencher| {
        let mut log = Log::create();
        bencher.iter_custom(|batches| {
            let mut total = Duration::ZERO;
            for _ in 0..batches {
                let entries = log.next(entries);
                let begin = Instant::now();
                log.storage
                    .persist(&Batch { entries: &entries, ..Batch::default() })
                    .expect("a disk");
                log.storage.mark_synced().expect("a disk");
                total += begin.elapsed();
                log.prepare();
            }
            total
        });
    });
}
