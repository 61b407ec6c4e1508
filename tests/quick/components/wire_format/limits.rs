//! Tests lengths and counts at and beyond their limits, and that the largest values fit in their
//! frames.

use std::assert_matches;

use bytes::Bytes;
use kvstore_core::types::{
    BootNumber, ClientId, ClientName, ClusterId, ClusterTime, Incarnation, LogIndex, NodeId,
    Revision, Sequence, Term,
};
use kvstore_protocol::client::*;
use kvstore_protocol::hello::{
    ClientHello, DialBack, DialNumber, MemberAddress, PeerHello, Reject, RejectReason, ServerHello,
};
use kvstore_protocol::peer::PeerMessage;
use kvstore_raft::{AppendEntries, InstallSnapshot, Message};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Entry, HighWaterMark, Member, Payload, SnapshotId};
use kvstore_wire::{self as wire, DecodeError, Reader, Writer};

use super::{Format, assert_decodes_to_itself};

fn put(key_bytes: usize, value_bytes: usize) -> Operation {
    Operation::Put {
        key: vec![b'k'; key_bytes].into(),
        value: vec![b'v'; value_bytes].into(),
        ttl_ms: None,
    }
}

pub(super) fn write_of(operation: Operation) -> Request {
    let client = ClientId::Named(ClientName::new(&[b'n'; ClientName::MAX_BYTES]).unwrap());
    let write = Write { client, sequence: Sequence(1), acknowledged: Sequence(0), operation };
    let unresponsive_leader =
        Some(UnresponsiveLeader { id: NodeId(1), term: Term(1), relay: false });
    let options = RequestOptions { unresponsive_leader, ..RequestOptions::default() };
    Request { id: 7, time_left_ms: 5000, options, body: RequestBody::Write(write) }
}

fn get(key_bytes: usize) -> Request {
    let body = RequestBody::Get { key: vec![b'k'; key_bytes].into(), stale: false };
    Request { id: 7, time_left_ms: 5000, options: Default::default(), body }
}

#[test]
fn key_and_value_at_their_limits_decode() {
    for key_bytes in [1, wire::MAX_KEY_BYTES] {
        assert_decodes_to_itself(&get(key_bytes));
        for value_bytes in [0, wire::MAX_VALUE_BYTES] {
            assert_decodes_to_itself(&write_of(put(key_bytes, value_bytes)));
        }
    }
}

#[test]
fn oversized_key_or_value_is_rejected_with_the_request_id() {
    let too_long = |what, limit| DecodeError::TooLong { what, length: limit + 1, limit };
    let empty = DecodeError::Invalid("key: it must have 1 byte to 4 KiB");
    for (request, error) in [
        (get(0), empty.clone()),
        (get(wire::MAX_KEY_BYTES + 1), too_long("key", wire::MAX_KEY_BYTES)),
        (write_of(put(0, 1)), empty),
        (write_of(put(wire::MAX_KEY_BYTES + 1, 0)), too_long("key", wire::MAX_KEY_BYTES)),
        (write_of(put(1, wire::MAX_VALUE_BYTES + 1)), too_long("value", wire::MAX_VALUE_BYTES)),
    ] {
        assert_eq!(
            Request::decode(request.encoded()),
            Err(RequestDecodeError { id: Some(7), error })
        );
    }
}

#[test]
fn client_name_of_no_or_too_many_bytes_is_rejected() {
    for length in [0, 1, ClientName::MAX_BYTES, ClientName::MAX_BYTES + 1] {
        let mut out = Writer::new();
        out.u8(1); // client: named
        out.byte_string(&vec![b'n'; length]);
        let is_valid = (1..=ClientName::MAX_BYTES).contains(&length);
        let client = wire::layout::take_whole::<ClientId>(out.into_bytes());
        assert_eq!(client.is_ok(), is_valid, "a name of {length} bytes");
    }
}

fn status_without_members() -> NodeStatus {
    let index = LogIndex(1);
    NodeStatus {
        revocation_file: None,
        probe_wait_us: None,
        id: NodeId(1),
        cluster: Err(String::new()),
        role: RoleName::Leader,
        term: Term(1),
        leader: None,
        commit: index,
        applied: index,
        first_index: index,
        last_index: index,
        cluster_time: ClusterTime(1),
        disk: DiskStatus { fsync: true, free_bytes: 1, reserve_bytes: 1 },
        quota: QuotaStatus::default(),
        security: SecurityStatus::default(),
        version: String::new(),
        members: vec![],
        resources: vec![],
        names: MemberNames::default(),
        warnings: vec![],
    }
}

/// Returns the longest `ServerHello` with this number of members.
fn server_hello(members: usize) -> ServerHello {
    let member =
        |id| MemberAddress { id: NodeId(id), address: "a".repeat(wire::MAX_ADDRESS_BYTES) };
    ServerHello {
        cluster: Some(ClusterId(1)),
        node: NodeId(1),
        cluster_time: ClusterTime(1),
        revision: Revision(1),
        index: LogIndex(50),
        term: Term(1),
        leader: Some(NodeId(1)),
        members: (0..members as u64).map(member).collect(),
        cluster_version: 4,
        protocol_version: 1,
        election_timeout_ms: 150,
    }
}

/// Returns the longest `PeerHello` of a node that has met `met` nodes.
fn hello(met: usize) -> PeerHello {
    let member = |id| Member { id: NodeId(id), incarnation: Incarnation(id) };
    PeerHello {
        key: None,
        cluster: Some(ClusterId(1)),
        node: NodeId(1),
        incarnation: Incarnation(1),
        boot: BootNumber(1),
        last_index: LogIndex(1),
        dial: DialNumber(1),
        advertise: "a".repeat(wire::MAX_ADDRESS_BYTES),
        met: (0..met as u64).map(member).collect(),
        joined: LogIndex(1),
        has_moved: false,
        is_endorsed: false,
        committed_voters: None,
        versions: VersionRange::SUPPORTED,
    }
}

/// Sets the count of an empty list, which ends `after` bytes before the end of `value`, to
/// 2^32 - 1. Asserts that decoding reports truncation.
fn assert_count_is_not_trusted<F: Format>(value: &F, after: usize) {
    assert_sized_count_is_not_trusted(value, after, None);
}

/// Like [`assert_count_is_not_trusted`], but also corrects the length at the offset `length_at`,
/// which belongs to the struct that contains the list.
fn assert_sized_count_is_not_trusted<F: Format>(value: &F, after: usize, length_at: Option<usize>) {
    let bytes = value.encoded();
    let mut claiming = bytes[..bytes.len() - after - 4].to_vec();
    claiming.extend(u32::MAX.to_le_bytes());
    if let Some(at) = length_at {
        let length = (claiming.len() - at - 4) as u32;
        claiming[at..at + 4].copy_from_slice(&length.to_le_bytes());
    }
    // Preallocating for this count would need at least 64 GiB and abort the test.
    let read = F::read(claiming.into());
    assert_matches!(read, Err(DecodeError::Truncated { left: 0, .. }), "{value:?}: {read:?}");
}

#[test]
fn list_with_a_count_far_beyond_its_bytes_is_cut_short_and_allocates_nothing_for_it() {
    let append = PeerMessage::Raft(Message::AppendEntries(AppendEntries {
        term: Term(1),
        prev_log_index: LogIndex(0),
        prev_log_term: Term(0),
        entries: vec![],
        leader_commit: LogIndex(0),
    }));
    let response =
        |body| Response { id: 1, revision: Revision(1), index: LogIndex(50), term: Term(3), body };
    let status = response(ResponseBody::Status(Box::new(status_without_members())));
    assert_count_is_not_trusted(&append, 0);
    assert_count_is_not_trusted(&response(ResponseBody::Range(RangeResult::default())), 9);
    assert_count_is_not_trusted(&response(ResponseBody::Sessions(vec![])), 0);
    let status_at = response(ResponseBody::Transferred).encoded().len();
    // The status ends with the lists of members, resources, names and warnings.
    for after in [12, 8, 4, 0] {
        assert_sized_count_is_not_trusted(&status, after, Some(status_at));
    }
    assert_count_is_not_trusted(&server_hello(0), 12); // two versions, election timeout
    assert_count_is_not_trusted(&hello(0), 18); // joined, has_moved, committed_voters, versions
    assert_count_is_not_trusted(&dial_back_about(0), 0);
    let before_length = [0; 20];
    let claiming = [&before_length[..], &4_u32.to_le_bytes(), &u32::MAX.to_le_bytes()].concat();
    let read = Configuration::read(claiming.into());
    assert_matches!(read, Err(DecodeError::Truncated { left: 0, .. }));
}

#[test]
fn largest_values_fit_into_their_frames() {
    let value = || Bytes::from(vec![b'v'; wire::MAX_VALUE_BYTES]);
    let key = Bytes::from(vec![b'k'; wire::MAX_KEY_BYTES]);
    let compare = write_of(Operation::CompareAndSet {
        key: key.clone(),
        expected: Some(value()),
        new: value(),
        ttl_ms: None,
    });
    assert!(compare.encoded().len() <= wire::MAX_CLIENT_FRAME_BYTES as usize);

    let RequestBody::Write(write) = compare.body else { unreachable!("it is a write") };
    let command = Payload::Command(Command::anonymous(write).encoded());
    let entry = Entry::new(LogIndex(1), Term(1), ClusterTime(1), command);
    let append = PeerMessage::Raft(Message::AppendEntries(AppendEntries {
        term: Term(1),
        prev_log_index: LogIndex(0),
        prev_log_term: Term(0),
        entries: vec![entry],
        leader_commit: LogIndex(0),
    }));
    assert_decodes_to_itself(&append);
    assert!(append.encoded().len() <= wire::MAX_PEER_FRAME_BYTES as usize);

    // A scan page has either the maximum number of pairs, or one pair of the maximum size.
    let pair_bytes = MAX_SCAN_BYTES / MAX_SCAN_PAIRS as usize;
    let small = (Bytes::from_static(b"k"), Bytes::from(vec![b'v'; pair_bytes]));
    for pairs in [vec![small; MAX_SCAN_PAIRS as usize], vec![(key, value())]] {
        let pairs = pairs.into_iter().map(|(key, value)| KeyValue::new(key, value));
        let body = ResponseBody::Range(RangeResult::new(pairs.collect(), true, 0));
        let page =
            Response { id: 1, revision: Revision(1), index: LogIndex(50), term: Term(3), body };
        assert!(page.encoded().len() <= wire::MAX_CLIENT_FRAME_BYTES as usize);
    }
}

#[test]
fn largest_greetings_fit_into_their_frames() {
    let server_hello = server_hello(wire::MAX_MEMBERS);
    let hello = hello(wire::MAX_MEMBERS);
    let message = "m".repeat(Reject::MAX_MESSAGE_BYTES);
    let rejection = Reject::of_removal(LogIndex(1), message);
    assert_decodes_to_itself(&server_hello);
    assert_decodes_to_itself(&hello);
    assert_decodes_to_itself(&rejection);
    for greeting in [server_hello.encoded(), hello.encoded(), rejection.encoded()] {
        assert!(greeting.len() <= wire::MAX_HELLO_BYTES as usize, "{} bytes", greeting.len());
    }
}

#[test]
fn hellos_ignore_fields_from_a_later_release() {
    let extended = [&server_hello(1).encoded()[..], b"new field"].concat();
    assert_eq!(ServerHello::read(extended.into()), Ok(server_hello(1)));
    let extended = [&ClientHello::CURRENT.encoded()[..], b"new field"].concat();
    assert_eq!(ClientHello::read(extended.into()), Ok(ClientHello::CURRENT));
}

#[test]
fn dial_back_with_too_many_dials_is_rejected() {
    let bytes = dial_back_about(DialBack::MAX_DIALS).encoded();
    assert!(bytes.len() <= wire::MAX_HELLO_BYTES as usize);
    assert!(DialBack::read(bytes).is_ok());
    assert!(DialBack::read(dial_back_about(DialBack::MAX_DIALS + 1).encoded()).is_err());
}

fn dial_back_about(dials: usize) -> DialBack {
    DialBack { node: NodeId(1), advertise: String::new(), dials: vec![DialNumber(1); dials] }
}

#[test]
fn rejection_with_line_breaks_is_logged_as_one_line() {
    let message = "no\n[ERROR] made up\u{1b}[2J".to_owned();
    let rejection = Reject::new(RejectReason::Busy, message);
    assert_eq!(rejection.line(), "no [ERROR] made up [2J");
}

#[test]
fn inconsistent_values_are_rejected() {
    let no_op = |index, term| {
        Entry::new(
            LogIndex(index),
            Term(term),
            ClusterTime::ZERO,
            Payload::NoOp { leader: NodeId(1), nonce: 0 },
        )
    };
    let append = |entries| {
        let prev_log_index = LogIndex(4);
        let prev_log_term = Term(2);
        PeerMessage::Raft(Message::AppendEntries(AppendEntries {
            term: Term(3),
            prev_log_index,
            prev_log_term,
            entries,
            leader_commit: LogIndex(4),
        }))
    };
    assert_decodes_to_itself(&append(vec![no_op(5, 2), no_op(6, 3)]));
    for entries in
        [vec![no_op(6, 3)], vec![no_op(5, 3), no_op(7, 3)], vec![no_op(5, 1)], vec![no_op(5, 4)]]
    {
        let rejected = PeerMessage::decode(append(entries).encoded());
        assert_eq!(rejected, Err(DecodeError::Invalid("order of entries")));
    }
    let chunk = |term, offset| {
        let snapshot = SnapshotId { index: LogIndex(4), term: Term(2), bytes: 100, checksum: 7 };
        let chunk = vec![1; 10].into();
        PeerMessage::Raft(Message::InstallSnapshot(InstallSnapshot {
            term: Term(term),
            snapshot,
            offset,
            chunk,
        }))
    };
    assert_decodes_to_itself(&chunk(2, 90));
    for rejected in [chunk(2, 91), chunk(2, u64::MAX), chunk(1, 0)] {
        assert_eq!(
            PeerMessage::decode(rejected.encoded()),
            Err(DecodeError::Invalid("snapshot chunk"))
        );
    }
    let mut out = Writer::new();
    HighWaterMark { boot: BootNumber(1), before: LogIndex(3), index: LogIndex(2) }.encode(&mut out);
    let rejected = HighWaterMark::decode(&mut Reader::new(out.into_bytes()));
    assert_eq!(rejected, Err(DecodeError::Invalid("high-water mark")));
}

#[test]
fn each_message_type_belongs_either_to_raft_or_to_the_node() {
    assert_eq!(
        PeerMessage::decode(Bytes::new()),
        Err(DecodeError::Truncated { needed: 1, left: 0 })
    );
    for tag in 0..=u8::MAX {
        let bytes = Bytes::from(vec![tag]);
        let unknown = DecodeError::UnknownTag { what: "message type", tag };
        let is_known = PeerMessage::decode(bytes.clone()).err().as_ref() != Some(&unknown);
        let is_for_raft = Message::decode(bytes).unwrap_err() != unknown;
        assert_eq!(
            (is_known, is_for_raft),
            (matches!(tag, 1..=24), matches!(tag, 1..=11 | 13 | 14)),
            "tag {tag}"
        );
    }
}
