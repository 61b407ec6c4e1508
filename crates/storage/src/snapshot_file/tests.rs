use kvstore_core::types::{ClusterId, Incarnation, NodeId};
use kvstore_wire::MAX_SNAPSHOT_CHUNK_BYTES;
use kvstore_wire::entry::{Configuration, Member};

use super::*;
use crate::segment::tests::hex_lines;

fn example() -> Snapshot {
    let member = |id| Member { id: NodeId(id), incarnation: Incarnation(id * 16) };
    let voters = [1, 2].map(|id| (member(id), format!("db{id}:9001")));
    let configuration = Configuration::bootstrap(ClusterId(77), 1, voters).unwrap();
    Snapshot {
        index: LogIndex(300),
        term: Term(4),
        timestamp: ClusterTime(1000),
        configuration,
        lineage: Default::default(),
    }
}

fn file(payloads: &[&[u8]]) -> Vec<u8> {
    let payloads = payloads.iter().map(|payload| Bytes::copy_from_slice(payload));
    encode(&example(), payloads).collect::<Vec<_>>().concat()
}

fn parse(slices: &[&[u8]]) -> Result<(Vec<Bytes>, Snapshot, SnapshotId), SnapshotFileError> {
    let mut parser = SnapshotCheck::default();
    let mut payloads = Vec::new();
    for slice in slices {
        payloads.extend(parser.feed(slice)?);
    }
    parser.finish().map(|(snapshot, id)| (payloads, snapshot, id))
}

#[test]
fn snapshot_file_matches_the_documented_bytes() {
    let lines = hex_lines(&file(&[b"state"]));
    let documentation = include_str!("mod.rs");
    let missing = lines.iter().filter(|line| !documentation.contains(*line)).count();
    assert_eq!(missing, 0, "mod.rs must show\n{}", lines.join("\n"));
}

#[test]
fn file_fed_in_pieces_of_any_size_yields_its_payloads() {
    let file = file(&[b"one", b"two", &[3; 5000]]);
    for size in [1, 13, 4096, 1 << 20] {
        let pieces: Vec<&[u8]> = file.chunks(size).collect();
        let (payloads, snapshot, id) = parse(&pieces).unwrap();
        assert_eq!(payloads, [&b"one"[..], b"two", &[3; 5000]]);
        assert_eq!(snapshot, example());
        assert_eq!((id.index, id.term, id.bytes), (LogIndex(300), Term(4), file.len() as u64));
    }
}

#[test]
fn file_with_any_bit_flipped_is_damaged() {
    let file = file(&[b"one", b"two"]);
    for bit in (0..100 * 8).chain(4000 * 8..file.len() * 8) {
        let mut damaged = file.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(parse(&[&damaged]).is_err(), "bit {bit}");
    }
}

#[test]
fn truncated_extended_or_reordered_file_is_damaged() {
    let whole = file(&[b"one", b"two"]);
    for count in (0..200).chain(4090..whole.len()) {
        assert!(parse(&[&whole[..count]]).is_err(), "{count} bytes");
    }
    assert!(parse(&[&whole, &whole]).is_err());
    // The file ends with the two 11-byte chunks and the end marker.
    let begin = whole.len() - CHUNK_HEADER_BYTES - 22;
    let one = begin..begin + 11;
    let two = begin + 11..begin + 22;
    let rest = &whole[two.end..];
    let header = &whole[..begin];
    assert!(parse(&[header, &whole[two.clone()], &whole[one.clone()], rest]).is_err(), "swapped");
    assert!(
        parse(&[header, &whole[one.clone()], &whole[one.clone()], &whole[two.clone()], rest])
            .is_err()
    );
    assert!(parse(&[header, &whole[one], rest]).is_err(), "dropped");
}

#[test]
fn only_snapshot_file_names_are_recognized() {
    assert!(is_snapshot_name(&snapshot_name(LogIndex(7))));
    assert!(is_snapshot_name(&snapshot_name(LogIndex(u64::MAX))));
    for name in ["7.snap", "0000000007.wal", "snapshot.tmp", "x.snap"] {
        assert!(!is_snapshot_name(name), "{name}");
    }
}

#[test]
fn largest_chunk_is_accepted_and_oversized_length_is_rejected() {
    let largest = [7; MAX_SNAPSHOT_CHUNK_BYTES];
    let whole = file(&[&largest]);
    assert_eq!(parse(&[&whole]).unwrap().0, [&largest[..]]);
    let mut parser = SnapshotCheck::default();
    parser.feed(&whole[..PAGE_BYTES]).unwrap();
    assert!(parser.feed(&[255; CHUNK_HEADER_BYTES]).is_err());
}
