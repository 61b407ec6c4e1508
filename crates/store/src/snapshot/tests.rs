use kvstore_core::types::{ClientId, ClientName, Sequence};
use kvstore_protocol::client::{Command, Operation, Write};

use super::*;

fn key(number: u64) -> Bytes {
    Bytes::from(format!("key {number:05}"))
}

fn write(client: &ClientId, sequence: u64, operation: Operation) -> Command {
    let sequence = Sequence(sequence);
    let acknowledged = Sequence(0);
    Command::anonymous(Write { client: client.clone(), sequence, acknowledged, operation })
}

/// Returns a state with values of many sizes and sessions of every kind.
fn example(pairs: u64) -> StateMachine {
    let mut state = StateMachine::new(SessionLimits::STANDARD);
    let named = ClientId::Named(ClientName::new(b"somebody").unwrap());
    for number in 1..=pairs {
        let born = ClusterTime(number);
        let ephemeral = ClientId::Ephemeral { born, nonce: number };
        let client = if number % 3 == 0 { &ephemeral } else { &named };
        let value = Bytes::from(vec![7; (number * 37 % 900) as usize]);
        let operation = match number % 5 {
            0 => Operation::CompareAndSet {
                key: key(number / 2),
                expected: None,
                new: value,
                ttl_ms: None,
            },
            1 => Operation::Delete { key: key(number / 3) },
            _ => Operation::Put { key: key(number), value, ttl_ms: None },
        };
        state.apply(LogIndex(number), born, write(client, number, operation));
    }
    if pairs > 5 {
        let closed = ClientId::Ephemeral { born: ClusterTime(3), nonce: 3 };
        let index = LogIndex(pairs + 1);
        let timestamp = ClusterTime(pairs);
        let close = Operation::CloseSession { client: closed.clone() };
        state.apply(index, timestamp, write(&closed, pairs + 1, close));
    }
    state
}

fn encoded(state: &StateMachine, slice_bytes: usize) -> Vec<Bytes> {
    let mut writer = SnapshotWriter::new(state.clone());
    std::iter::from_fn(|| writer.next_slice(slice_bytes)).collect()
}

fn decoded(slices: &[Bytes]) -> Result<StateMachine, SnapshotError> {
    let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
    slices.iter().try_for_each(|slice| reader.feed(slice))?;
    reader.finish()
}

#[test]
fn state_written_and_read_in_slices_of_any_size_has_the_same_digest() {
    for pairs in [0, 1, 700] {
        let state = example(pairs);
        let whole = encoded(&state, usize::MAX).concat();
        for slice_bytes in [1, 7, 1000, 1 << 20] {
            let slices = encoded(&state, slice_bytes);
            assert!(slices.iter().rev().skip(1).all(|slice| slice.len() == slice_bytes));
            assert_eq!(slices.concat(), whole, "the bytes must not depend on the slice size");
            let read = decoded(&slices).unwrap();
            assert_eq!(read.digest(), state.digest());
            assert_eq!(read.keyspace.store.recomputed_digest(), state.keyspace.store.digest());
            assert_eq!(read.sessions.recomputed_digest(), state.sessions.digest());
            assert_eq!(read.next_expiry(), state.next_expiry());
        }
    }
}

/// Promise: Transparent snapshots and restarts.
#[test]
fn restored_state_behaves_like_the_original() {
    let mut state = example(400);
    let mut read = decoded(&encoded(&example(400), 100)).unwrap();
    let named = ClientId::Named(ClientName::new(b"somebody").unwrap());
    for number in 390..450 {
        let index = state.index().next();
        let timestamp = ClusterTime(number + 400);
        let put =
            Operation::Put { key: key(number), value: Bytes::from_static(b"later"), ttl_ms: None };
        let command = write(&named, number, put);
        let responses =
            [&mut state, &mut read].map(|state| state.apply(index, timestamp, command.clone()));
        assert_eq!(responses[0], responses[1], "both states must detect the same duplicates");
    }
    assert_eq!(state.digest(), read.digest());
}

#[test]
fn snapshot_shows_no_change_made_while_it_is_written() {
    let mut state = example(500);
    let expected = encoded(&state, 64).concat();
    let digest = state.digest();
    let mut writer = SnapshotWriter::new(state.clone());
    let mut bytes = Vec::new();
    let mut sequence = 10_000;
    while let Some(slice) = writer.next_slice(64) {
        bytes.extend_from_slice(&slice);
        sequence += 1;
        let put = Operation::Put {
            key: key(sequence % 600),
            value: Bytes::from_static(b"new"),
            ttl_ms: None,
        };
        let named = ClientId::Named(ClientName::new(b"another").unwrap());
        let index = state.index().next();
        state.apply(index, state.cluster_time(), write(&named, sequence, put));
    }
    assert_eq!(bytes, expected);
    assert_eq!(decoded(&[bytes.into()]).unwrap().digest(), digest);
}

#[test]
fn snapshot_with_any_bit_flipped_is_rejected() {
    let state = example(15);
    let bytes = encoded(&state, usize::MAX).concat();
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        let read = decoded(&[damaged.into()]);
        assert!(read.is_err(), "flipping bit {bit} was not detected");
    }
}

#[test]
fn truncated_or_extended_snapshot_is_rejected() {
    let bytes = Bytes::from(encoded(&example(15), usize::MAX).concat());
    for count in 0..bytes.len() {
        assert!(decoded(&[bytes.slice(..count)]).is_err(), "{count} bytes");
    }
    assert!(decoded(&[bytes.clone(), Bytes::from_static(b"x")]).is_err());
    assert!(decoded(&[bytes.clone(), bytes]).is_err());
}

#[test]
fn snapshot_error_reports_the_unknown_version() {
    let mut bytes = encoded(&example(1), usize::MAX).concat();
    bytes[5] = 9;
    assert_eq!(decoded(&[bytes.into()]).unwrap_err(), SnapshotError::UnknownVersion(9));
}

#[test]
fn oversized_item_length_is_rejected_immediately() {
    let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
    assert!(reader.feed(&[255; 5]).is_err());
}

#[test]
fn snapshot_with_unsorted_keys_is_rejected() {
    let whole = encoded(&example(700), usize::MAX).concat();
    let mut items = Vec::new();
    let mut rest = &whole[..];
    while let (before, Some(_)) = (rest, next_item(&mut rest).unwrap()) {
        items.push(&before[..before.len() - rest.len()]);
    }
    let at = items.iter().position(|item| item[4] == PAIR).unwrap();
    let read =
        |items: &[&[u8]]| decoded(&[Bytes::from(items.concat())]).map(|state| state.key_count());
    assert!(read(&items).is_ok());
    let ascend = Err(SnapshotError::Contradiction("its keys are not in ascending order"));
    assert_eq!(read(&[&items[..=at], &items[at..]].concat()), ascend, "a duplicate key");
    items.swap(at, at + 1);
    assert_eq!(read(&items), ascend);
}

#[test]
fn id_whose_session_expired_is_not_reported_as_unused_after_a_snapshot() {
    let mut state = example(3);
    let later = ClusterTime(3_600_000);
    state.advance(LogIndex(4), later);
    state.sessions.expire(later);
    let read = decoded(&encoded(&state, usize::MAX)).unwrap();
    let is_unused = |born| {
        read.sessions.ended.is_unused(crate::sessions::closed_ids::EphemeralId {
            born: ClusterTime(born),
            nonce: 3,
        })
    };
    assert_eq!([is_unused(3), is_unused(4)], [false, true]);
}

/// The snapshot size estimate must not be too low, because a node uses it to reserve disk space.
#[test]
fn snapshot_size_estimate_is_a_close_upper_bound() {
    let state = example(700);
    let actual = encoded(&state, usize::MAX).concat().len() as u64;
    assert!(
        (actual..actual * 2).contains(&state.snapshot_bytes()),
        "estimated {} bytes, actual size {actual}",
        state.snapshot_bytes()
    );
}

/// Promise: Detection and repair of wrong data.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "flips bits through /proc")]
fn writer_detects_a_flipped_bit_in_each_part_of_the_state() {
    use kvstore_testkit::bit_flips::flip;

    let mut state = example(60);
    let client = ClientId::Named(ClientName::new(b"other").unwrap());
    let lease = kvstore_core::types::LeaseId(7);
    let grant = Operation::GrantLease {
        id: lease,
        ttl_ms: 9_000,
        caller: Default::default(),
        caller_address: "[2001:db8::7]:1".parse().ok(),
    };
    let short = Operation::Put { key: "short".into(), value: "value".into(), ttl_ms: None };
    for (sequence, operation) in (1..).zip([grant, short]) {
        state.apply(
            state.index().next(),
            state.cluster_time(),
            write(&client, sequence, operation),
        );
    }
    let is_corrupt = || {
        let mut writer = SnapshotWriter::new(state.clone());
        while writer.next_slice(1 << 10).is_some() {}
        writer.is_corrupt()
    };
    let [short, long] =
        [&b"short"[..], &key(59)].map(|key| state.keyspace.store.pair(key).unwrap());
    let deleted =
        state.changes().since(Revision::FIRST, 0).find_map(|change| change.previous()).unwrap();
    let Command::Write { write: retry, .. } = write(
        &client,
        2,
        Operation::Put { key: "short".into(), value: "value".into(), ttl_ms: None },
    ) else {
        unreachable!()
    };
    let leases = state.leases.clone().into_leaves().1.next().unwrap();
    let parts: [(&str, &dyn Fn()); 7] = [
        ("key", &|| flip(short.key)),
        ("short value", &|| flip(short.value)),
        ("shared value", &|| flip(long.value)),
        ("deleted key", &|| flip(deleted.key)),
        ("deleted value", &|| flip(deleted.value)),
        ("lease", &|| flip(&leases[0].ttl_ms)),
        ("session", &|| flip(&state.sessions.recorded(&retry).unwrap().revision)),
    ];
    for (name, flip) in parts {
        flip();
        assert!(is_corrupt(), "{name}");
        flip();
        assert!(!is_corrupt(), "{name}");
    }
}
