//! Fuzz target: a snapshot file, and the state in it, is accepted or rejected in the same way
//! however it is split into chunks.

use std::sync::OnceLock;

use bytes::Bytes;
use kvstore_core::types::{
    ClientId, ClientName, ClusterId, ClusterTime, Incarnation, LogIndex, NodeId, Sequence, Term,
};
use kvstore_protocol::client::users::{
    Access, Author, Grant, ROOT, Secret, UserChange, UserCommand,
};
use kvstore_protocol::client::{Command, KeyRange, Operation, Write};
use kvstore_storage::{Batch, SnapshotCheck, Storage, StorageEvent, StorageOptions};
use kvstore_store::{SessionLimits, SnapshotReader, SnapshotWriter, StateMachine};
use kvstore_testkit::memory_disk::Memory;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Entry, HardState, Member, Payload, Snapshot, SnapshotId};

use super::source::Source;

const VERSIONS: VersionRange = VersionRange::SUPPORTED;
const OPTIONS: StorageOptions = StorageOptions {
    segment_bytes: 16 << 10,
    sync: true,
    versions: VERSIONS,
    memory_bytes: u64::MAX,
};
const INDEX: u64 = 9;

/// Runs the target. The first byte selects whether the rest mutates a snapshot file or the state in
/// it.
pub fn snapshot_reader(data: &[u8]) {
    static STATE: OnceLock<Vec<u8>> = OnceLock::new();
    static FILE: OnceLock<Vec<u8>> = OnceLock::new();
    let state = STATE.get_or_init(write_state);
    let file = FILE.get_or_init(|| write_file(state));
    let mut source = Source::new(data);
    if source.flag() {
        read_state(&changed(state, &mut source));
    } else {
        let changed = changed(file, &mut source);
        read_file(&changed, file);
    }
}

fn write_state() -> Vec<u8> {
    let mut state = StateMachine::new(SessionLimits::STANDARD);
    for number in 1..INDEX {
        let client = match number % 2 {
            0 => ClientId::Named(ClientName::new(b"somebody").expect("a short name")),
            _ => ClientId::Ephemeral { born: ClusterTime(number), nonce: number },
        };
        let key = Bytes::from(format!("key {}", number / 2));
        let value = Bytes::from(vec![7; number as usize]);
        let closed = ClientId::Ephemeral { born: ClusterTime(number - 1), nonce: number - 1 };
        let operation = match number % 4 {
            0 => Operation::CompareAndSet { key, expected: None, new: value, ttl_ms: None },
            1 => Operation::Put { key, value, ttl_ms: None },
            2 => Operation::CloseSession { client: closed },
            _ => Operation::Delete { key },
        };
        let write =
            Write { client, sequence: Sequence(number), acknowledged: Sequence(0), operation };
        state.apply(LogIndex(number), ClusterTime(number), Command::anonymous(write));
    }
    let mut writer = SnapshotWriter::new(with_users(state));
    std::iter::from_fn(|| writer.next_slice(1 << 20)).collect::<Vec<_>>().concat()
}

/// Turns authentication on, and adds a user, a role, a grant and a token.
pub(super) fn with_users(mut state: StateMachine) -> StateMachine {
    let hash = Secret::new("hash");
    let login = UserCommand::LogIn { name: ROOT.into(), hash: hash.clone(), token: 1, ttl_ms: 1 };
    for command in [UserCommand::SetRoot { hash, revision: 1 }, login] {
        state.apply(state.index().next(), state.cluster_time(), Command::Users(command));
    }
    let grant = UserChange::Grant(
        ROOT.into(),
        Grant { keys: KeyRange::prefix("k"), access: Access::Write },
    );
    state
        .apply_imported(&Author::Token(1), Operation::ChangeUsers(Box::new(grant)))
        .expect("a valid grant");
    state
}

fn storage() -> Storage {
    let opened = Storage::open(Memory::default(), NodeId(2), OPTIONS, Incarnation(5));
    opened.expect("an empty directory").0
}

fn write_file(state: &[u8]) -> Vec<u8> {
    let disk = Memory::default();
    let opened = Storage::open(disk.clone(), NodeId(2), OPTIONS, Incarnation(5));
    let (mut storage, _) = opened.expect("an empty directory");
    let voter = (Member { id: NodeId(2), incarnation: Incarnation(5) }, String::new());
    let configuration =
        Configuration::bootstrap(ClusterId(7), VERSIONS.highest, [voter]).expect("one member");
    let bootstrap = Payload::Configuration(configuration.clone());
    let mut entries = vec![Entry::new(LogIndex(1), Term::ZERO, ClusterTime::ZERO, bootstrap)];
    let command = |index| {
        Entry::new(
            LogIndex(index),
            Term(1),
            ClusterTime::ZERO,
            Payload::Command(Bytes::from_static(b"x")),
        )
    };
    entries.extend((2..=INDEX).map(command));
    let hard_state = Some(HardState { term: Term(1), voted_for: None });
    storage
        .persist(&Batch { hard_state, entries: &entries, ..Batch::default() })
        .expect("a good disk");
    let snapshot = Snapshot {
        index: LogIndex(INDEX),
        term: Term(1),
        timestamp: ClusterTime::ZERO,
        configuration,
        lineage: Default::default(),
    };
    let slices: Vec<Bytes> = state.chunks(50).map(Bytes::copy_from_slice).collect();
    storage.write_snapshot(snapshot, state.len() as u64, slices.into_iter());
    assert_eq!(storage.next_event().expect("a good disk"), Some(StorageEvent::SnapshotWritten));
    storage.save_snapshot().expect("a good disk");
    disk.content("0000000009.snap")
}

/// Applies the mutations that `source` describes to a copy of `original`.
fn changed(original: &[u8], source: &mut Source<'_>) -> Vec<u8> {
    let mut bytes = original.to_vec();
    while !source.is_empty() && !bytes.is_empty() {
        let at = usize::from(source.u16()) % bytes.len();
        match source.choice(5) {
            0 => bytes[at] ^= source.byte(),
            1 => bytes.truncate(at),
            2 => {
                let count = usize::from(source.byte()).min(bytes.len() - at);
                bytes.drain(at..at + count);
            }
            3 => {
                let count = usize::from(source.byte());
                let inserted = source.bytes(count).to_vec();
                bytes.splice(at..at, inserted);
            }
            _ => {
                let count = usize::from(source.byte()).min(bytes.len() - at);
                bytes.extend_from_within(at..at + count);
            }
        }
    }
    bytes
}

/// Checks that only the intact file is accepted, and that the result does not depend on the chunk
/// size.
fn read_file(bytes: &[u8], intact: &[u8]) {
    let checksum = intact.last_chunk().map_or(0, |end| u32::from_le_bytes(*end));
    let id =
        SnapshotId { index: LogIndex(INDEX), term: Term(1), bytes: bytes.len() as u64, checksum };
    let read = |piece: usize| {
        let mut storage = storage();
        storage.begin_receive(id);
        let mut state = Vec::new();
        for piece in bytes.chunks(piece) {
            match storage.write_received(Bytes::copy_from_slice(piece)) {
                Ok(payloads) => state.extend(payloads.concat()),
                Err(error) => return (state, Err(error)),
            }
        }
        let mut check = SnapshotCheck::begin(Some(id));
        let fed = bytes.chunks(piece).try_for_each(|piece| check.feed(piece).map(drop));
        let snapshot = fed.and_then(|()| check.finish()).ok();
        assert_eq!(snapshot.is_some(), bytes == intact);
        (state, Ok(snapshot))
    };
    let whole = read(bytes.len().max(1));
    for piece in [1, 7, 1000] {
        let pieces = read(piece);
        assert_eq!(pieces.1, whole.1, "in pieces of {piece}");
        // Small chunks yield the intact slices before an error. A single chunk yields data only if
        // all of it is intact.
        assert!(pieces.0.starts_with(&whole.0) || whole.1.is_err(), "in pieces of {piece}");
    }
    assert!(bytes.is_empty() || whole.1.is_ok() == (bytes == intact));
}

/// Checks that decoding a state gives the same result for every chunk size.
fn read_state(bytes: &[u8]) {
    let read = |piece: usize| {
        let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
        for piece in bytes.chunks(piece) {
            reader.feed(piece)?;
        }
        reader.finish().map(|state| state.digest())
    };
    let whole = read(bytes.len().max(1));
    for piece in [1, 7, 100] {
        assert_eq!(read(piece), whole, "in pieces of {piece}");
    }
}
