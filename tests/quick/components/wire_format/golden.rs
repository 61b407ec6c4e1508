//! Handwritten encodings of sample values. Changing one changes the protocol or the disk format,
//! and requires a new version.
//!
//! The checksums were computed by an independent implementation of CRC-32C.

mod commands;

use bytes::{Bytes, BytesMut};
use kvstore_core::types::account::{Account, Caller};
use kvstore_core::types::{
    BootNumber, ClientId, ClientName, ClusterId, ClusterTime, Incarnation, LeaseId, LogIndex,
    NodeId, Revision, Sequence, Term,
};
use kvstore_protocol::client::users::{Author, Proof, Requester};
use kvstore_protocol::client::*;
use kvstore_protocol::hello::{
    Confirmation, DialBack, DialNumber, MemberAddress, PeerHello, Reject, ServerHello,
};
use kvstore_protocol::peer::*;
use kvstore_protocol::survey::{SignedSurveyResponse, SurveyRequest, SurveyResponse};
use kvstore_raft::{
    AppendEntries, AppendEntriesResponse, AppendResult, Heartbeat, InstallResult, InstallSnapshot,
    InstallSnapshotResponse, Message, RequestVote,
};
use kvstore_wire::Writer;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{
    Configuration, Entry, HardState, HighWaterMark, LeaderPriority, Member, Payload, PublicKey,
    SnapshotId,
};
use kvstore_wire::frame::{self, Frame, FrameKind};
use kvstore_wire::layout::to_bytes;

use super::Format;

/// The listing of [`Command::anonymous`] up to its write.
pub(super) const ANONYMOUS_WRITE: &str = "01  type: write
                                          00 00 00 00 00 00 00 00  anonymous account
                                          00  anonymous author";

/// Returns a write of the client `me`, and its listing up to the operation.
pub(super) fn named_write(operation: Operation) -> (Write, &'static str) {
    let client = ClientId::Named(ClientName::new(b"me").expect("two bytes"));
    let listing = "01 02 00 00 00 6D 65  client: named, me
                   05 00 00 00 00 00 00 00  sequence: 5
                   04 00 00 00 00 00 00 00  acknowledged: 4";
    (Write { client, sequence: Sequence(5), acknowledged: Sequence(4), operation }, listing)
}

/// Parses a listing into bytes. Each line has hex bytes separated by one space, then at least two
/// spaces and a description.
fn listed(listing: &str) -> Bytes {
    let bytes = listing.lines().flat_map(|line| {
        let hex = line.trim_start().split("  ").next().expect("split gives at least one part");
        hex.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).expect("a byte in hex"))
    });
    bytes.collect()
}

fn member(id: u64, incarnation: u64) -> Member {
    Member { id: NodeId(id), incarnation: Incarnation(incarnation) }
}

pub(super) fn assert_bytes<F: Format>(value: &F, listing: &str) {
    assert_eq!(value.encoded(), listed(listing), "{value:?} is encoded differently");
    assert_eq!(F::read(listed(listing)).as_ref(), Ok(value));
}

fn assert_frame<F: Format>(kind: FrameKind, value: &F, listing: &str) {
    let mut out = Writer::new();
    frame::encode(kind, &mut out, |out| value.write(out));
    assert_eq!(out.into_bytes(), listed(listing), "the frame of {value:?} is different");
    let mut received = BytesMut::from(&listed(listing)[..]);
    assert_eq!(frame::cut(&mut received, 100), Ok(Some(Frame { kind, payload: value.encoded() })));
    assert_eq!(F::read(value.encoded()).as_ref(), Ok(value));
}

#[test]
fn frame_of_a_client_hello() {
    assert_frame(
        FrameKind::ClientHello,
        &kvstore_protocol::hello::ClientHello::CURRENT,
        "4B 56  magic
         01  version
         02  kind: client hello
         05 00 00 00  length: 5
         CF E3 1C 5C  checksum
         01 00 00 00  protocol version: 1
         01  wants explanations",
    );
}

#[test]
fn frame_of_a_get() {
    let body = RequestBody::Get { key: Bytes::from_static(b"a"), stale: false };
    assert_frame(
        FrameKind::Request,
        &Request { id: 7, time_left_ms: 5000, options: Default::default(), body },
        "4B 56  magic
         01  version
         06  kind: request
         17 00 00 00  length: 23
         D7 10 A3 4A  checksum
         07 00 00 00 00 00 00 00  request id: 7
         88 13 00 00  time left: 5000 ms
         00 00 00 00  no options
         02  type: get
         01 00 00 00 61  key: a
         00  not stale",
    );
}

#[test]
fn request_with_every_option() {
    let options = RequestOptions {
        login: None,
        unresponsive_leader: Some(UnresponsiveLeader { id: NodeId(2), term: Term(3), relay: true }),
        requester: Requester::user(Proof::Missing),
        max_result_bytes: Some(258),
        local_after: Some(LogIndex(9)),
        caller_address: None,
        certificate: None,
    };
    let body = RequestBody::Get { key: Bytes::from_static(b"a"), stale: true };
    assert_bytes(
        &Request { id: 7, time_left_ms: 5000, options, body },
        "07 00 00 00 00 00 00 00  request id: 7
         88 13 00 00  time left: 5000 ms
         23 00 00 00  length of the options: 35
         01 02 00 00 00 00 00 00 00  unresponsive leader: 2
         03 00 00 00 00 00 00 00  its term: 3
         01  relay
         01 00  proof: missing
         00  does not need root
         01 02 01 00 00  largest result: 258 bytes
         01 09 00 00 00 00 00 00 00  local after index: 9
         02  type: get
         01 00 00 00 61  key: a
         01  stale",
    );
}

#[test]
fn frame_of_a_value() {
    let body = ResponseBody::Value(Some(Bytes::from_static(b"v1")));
    assert_frame(
        FrameKind::Response,
        &Response { id: 7, revision: Revision(42), index: LogIndex(50), term: Term(3), body },
        "4B 56  magic
         01  version
         07  kind: response
         28 00 00 00  length: 40
         A8 FB 06 A6  checksum
         07 00 00 00 00 00 00 00  request id: 7
         2A 00 00 00 00 00 00 00  revision: 42
         32 00 00 00 00 00 00 00  index: 50
         03 00 00 00 00 00 00 00  term: 3
         02  type: value
         01  there is one
         02 00 00 00 76 31  v1",
    );
}

#[test]
fn frame_of_a_heartbeat() {
    assert_frame(
        FrameKind::Message,
        &PeerMessage::Raft(Message::Heartbeat(Heartbeat {
            term: Term(3),
            commit: LogIndex(258),
            round: 9,
        })),
        "4B 56  magic
         01  version
         05  kind: message
         19 00 00 00  length: 25
         56 AC D9 C9  checksum
         07  type: heartbeat
         03 00 00 00 00 00 00 00  term: 3
         02 01 00 00 00 00 00 00  commit: 258
         09 00 00 00 00 00 00 00  round: 9",
    );
}

#[test]
fn snapshot_chunk_and_its_response() {
    let index = LogIndex(258);
    let term = Term(2);
    let snapshot = SnapshotId { index, term, bytes: 16, checksum: 0x0102_0304 };
    let chunk = Bytes::from_static(b"ab");
    assert_bytes(
        &PeerMessage::Raft(Message::InstallSnapshot(InstallSnapshot {
            term: Term(3),
            snapshot,
            offset: 5,
            chunk,
        })),
        "0D  type: install snapshot
         03 00 00 00 00 00 00 00  term: 3
         02 01 00 00 00 00 00 00  index of the snapshot: 258
         02 00 00 00 00 00 00 00  its term: 2
         10 00 00 00 00 00 00 00  its size: 16 bytes
         04 03 02 01  its checksum
         05 00 00 00 00 00 00 00  offset: 5
         02 00 00 00 61 62  chunk",
    );
    let result = InstallResult::Received { chunk: 5, offset: 7 };
    assert_bytes(
        &PeerMessage::Raft(Message::InstallSnapshotResponse(InstallSnapshotResponse {
            term: Term(3),
            snapshot,
            result,
        })),
        "0E  type: install snapshot response
         03 00 00 00 00 00 00 00  term: 3
         02 01 00 00 00 00 00 00  index of the snapshot: 258
         02 00 00 00 00 00 00 00  its term: 2
         10 00 00 00 00 00 00 00  its size: 16 bytes
         04 03 02 01  its checksum
         00  received
         05 00 00 00 00 00 00 00  the chunk at: 5
         07 00 00 00 00 00 00 00  up to: 7",
    );
}

#[test]
fn relayed_request_and_its_response() {
    let relayed = |body| {
        let request = Request { id: 7, time_left_ms: 5000, options: Default::default(), body };
        PeerMessage::RelayRequest(Box::new(RelayRequest {
            boot: BootNumber(2),
            account: Account(4),
            request: Ok(request),
        }))
    };
    assert_bytes(
        &relayed(RequestBody::Members),
        "11  type: relay request
         02 00 00 00 00 00 00 00  boot: 2
         04 00 00 00 00 00 00 00  account: 4
         07 00 00 00 00 00 00 00  request id: 7
         88 13 00 00  time left: 5000 ms
         00 00 00 00  no options
         0A  type: members",
    );
    assert!(
        PeerMessage::decode(relayed(RequestBody::Snapshot).encoded()).is_err(),
        "any node serves it"
    );

    let revision = Revision(5);
    let index = LogIndex(6);
    let term = Term(3);
    let response = Response { id: 7, revision, index, term, body: ResponseBody::Transferred };
    assert_bytes(
        &PeerMessage::RelayResponse(Box::new(RelayResponse { boot: BootNumber(2), response })),
        "12  type: relay response
         02 00 00 00 00 00 00 00  boot: 2
         07 00 00 00 00 00 00 00  request id: 7
         05 00 00 00 00 00 00 00  revision: 5
         06 00 00 00 00 00 00 00  index: 6
         03 00 00 00 00 00 00 00  term: 3
         05  type: transferred",
    );
}

#[test]
fn digest_report() {
    let latest = vec![(LogIndex(9), 0xAB)];
    let echoed = vec![(LogIndex(7), 0xCD)];
    assert_bytes(
        &PeerMessage::DigestReport(DigestReport {
            latest,
            echoed,
            is_urgent: true,
            quarantined_at: None,
        }),
        "13  type: digest report
         01 00 00 00  latest digests: 1
         09 00 00 00 00 00 00 00  index: 9
         AB 00 00 00 00 00 00 00  digest
         01 00 00 00  echoed digests: 1
         07 00 00 00 00 00 00 00  index: 7
         CD 00 00 00 00 00 00 00  digest
         01  urgent
         00  not quarantined",
    );
}

#[test]
fn peer_status_with_a_high_water_mark() {
    let space = DiskSpace { free_bytes: 0x0302, reserve_bytes: 0x0303, level: SpaceLevel::Low };
    let high_water_mark =
        HighWaterMark { boot: BootNumber(4), before: LogIndex(7), index: LogIndex(258) };
    assert_bytes(
        &PeerMessage::PeerStatus(PeerStatus {
            has_root_password: false,
            disk_space: space,
            high_water_mark: vec![(member(2, 0xA1B2), high_water_mark)],
            links: vec![member(1, 10)],
            version: "0.4.0".to_owned(),
            is_lagging: true,
            capacity: Capacity {
                max_data_bytes: 0x0304,
                max_history_bytes: 0x0305,
                is_low_on_memory: true,
            },
        }),
        "0F  type: peer status
         02 03 00 00 00 00 00 00  bytes free
         03 03 00 00 00 00 00 00  bytes kept in reserve
         01  low
         01 00 00 00  one
         02 00 00 00 00 00 00 00  node: 2
         B2 A1 00 00 00 00 00 00  its directory
         04 00 00 00 00 00 00 00  boot: 4
         07 00 00 00 00 00 00 00  its earlier boots had: 7
         02 01 00 00 00 00 00 00  it has: 258
         01 00 00 00  links: one
         01 00 00 00 00 00 00 00  node: 1
         0A 00 00 00 00 00 00 00  its directory: 10
         05 00 00 00 30 2E 34 2E 30  version: 0.4.0
         01  lagging
         04 03 00 00 00 00 00 00  most bytes of data
         05 03 00 00 00 00 00 00  most bytes of history
         01  low on memory",
    );
}

#[test]
fn frame_of_a_rejection() {
    let message = String::from("stranger");
    assert_frame(
        FrameKind::Reject,
        &Reject::of_removal(LogIndex(258), message),
        "4B 56  magic
         01  version
         04  kind: reject
         15 00 00 00  length: 21
         D7 FD 2E 69  checksum
         0B  reason: removed
         08 00 00 00 73 74 72 61 6E 67 65 72  message
         02 01 00 00 00 00 00 00  not in the configuration at: 258",
    );
}

#[test]
fn peer_hello_before_the_bootstrap() {
    let hello = PeerHello {
        cluster: None,
        node: NodeId(2),
        incarnation: Incarnation(0xA1B2),
        boot: BootNumber(1),
        last_index: LogIndex(0x0301),
        dial: DialNumber(0xD1A1),
        advertise: String::from("h:9002"),
        met: vec![Member { id: NodeId(2), incarnation: Incarnation(0xA1B2) }],
        joined: LogIndex(300),
        has_moved: false,
        committed_voters: None,
        versions: VersionRange { lowest: 4, highest: 0x1_0000 },
        key: None,
        is_endorsed: false,
    };
    assert_bytes(
        &hello,
        "00  no cluster yet
         02 00 00 00 00 00 00 00  node: 2
         B2 A1 00 00 00 00 00 00  incarnation
         01 00 00 00 00 00 00 00  boot: 1
         01 03 00 00 00 00 00 00  last index on its disk
         A1 D1 00 00 00 00 00 00  dial
         06 00 00 00 68 3A 39 30 30 32  advertise: h:9002
         01 00 00 00  met: one
         02 00 00 00 00 00 00 00  node: 2
         B2 A1 00 00 00 00 00 00  incarnation
         2C 01 00 00 00 00 00 00  joined at entry 300
         00  it has not moved
         00  no committed voters
         04 00 00 00  lowest cluster version: 0.4
         00 00 01 00  highest cluster version: 1.0",
    );
}

#[test]
fn dial_back_with_two_dials_and_its_confirmation() {
    let dials = vec![DialNumber(0xD1A1), DialNumber(0xD1A2)];
    let dial_back = DialBack { node: NodeId(3), advertise: "h:9003".to_owned(), dials };
    assert_bytes(
        &dial_back,
        "03 00 00 00 00 00 00 00  node: 3
         06 00 00 00 68 3A 39 30 30 33  advertise: h:9003
         02 00 00 00  dials: two
         A1 D1 00 00 00 00 00 00  the first
         A2 D1 00 00 00 00 00 00  the second",
    );
    let confirmation = Confirmation {
        node: NodeId(2),
        incarnation: Incarnation(0xA1B2),
        boot: BootNumber(1),
        dials: vec![DialNumber(0xD1A1)],
    };
    assert_bytes(
        &confirmation,
        "02 00 00 00 00 00 00 00  node: 2
         B2 A1 00 00 00 00 00 00  incarnation
         01 00 00 00 00 00 00 00  boot: 1
         01 00 00 00  its own dials: one
         A1 D1 00 00 00 00 00 00  the first",
    );
}

#[test]
fn survey_request() {
    let mut request = SurveyRequest::new("h:1".to_owned(), 258);
    request.versions = VersionRange { lowest: 4, highest: 5 };
    assert_bytes(
        &request,
        "03 00 00 00 68 3A 31  sender: h:1
         02 01 00 00 00 00 00 00 00 00 00 00 00 00 00 00  nonce: 258
         04 00 00 00  lowest cluster version: 0.4
         05 00 00 00  highest cluster version: 0.5
         0D 0A  line end",
    );
}

#[test]
fn survey_response_of_a_node_without_a_cluster() {
    let response = SurveyResponse {
        last_entry: (Term(2), LogIndex(3)),
        note: "hi".into(),
        ..Default::default()
    };
    let key = PublicKey([0xAB; 32]);
    assert_bytes(
        &SignedSurveyResponse { response, key, signature: [0xEF; 64], endorsement: None },
        "00  no configuration
         02 00 00 00 00 00 00 00  last term: 2
         03 00 00 00 00 00 00 00  last index: 3
         00  not the leader
         00 00 00 00  no high-water marks
         02 00 00 00 68 69  note: hi
         AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB  key
         AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB
         EF EF EF EF EF EF EF EF EF EF EF EF EF EF EF EF  signature
         EF EF EF EF EF EF EF EF EF EF EF EF EF EF EF EF
         EF EF EF EF EF EF EF EF EF EF EF EF EF EF EF EF
         EF EF EF EF EF EF EF EF EF EF EF EF EF EF EF EF
         00  no endorsement",
    );
}

#[test]
fn server_hello_of_a_leader() {
    let server_hello = ServerHello {
        cluster: Some(ClusterId(0x0102)),
        node: NodeId(1),
        cluster_time: ClusterTime(1000),
        revision: Revision(42),
        index: LogIndex(50),
        term: Term(3),
        leader: Some(NodeId(1)),
        members: vec![MemberAddress { id: NodeId(1), address: String::from("h:1") }],
        cluster_version: 4,
        protocol_version: 1,
        election_timeout_ms: 150,
    };
    assert_bytes(
        &server_hello,
        "01 02 01 00 00 00 00 00 00 00 00 00 00 00 00 00 00  cluster
         01 00 00 00 00 00 00 00  node: 1
         E8 03 00 00 00 00 00 00  cluster time: 1000 ms
         2A 00 00 00 00 00 00 00  revision: 42
         32 00 00 00 00 00 00 00  index: 50
         03 00 00 00 00 00 00 00  term: 3
         01 01 00 00 00 00 00 00 00  leader: 1
         01 00 00 00  members: one
         01 00 00 00 00 00 00 00  node: 1
         03 00 00 00 68 3A 31  h:1
         04 00 00 00  cluster version: 0.4
         01 00 00 00  protocol version: 1
         96 00 00 00  election timeout: 150 ms",
    );
}

#[test]
fn append_entries_with_a_no_op() {
    let no_op = Entry::new(
        LogIndex(6),
        Term(3),
        ClusterTime(255),
        Payload::NoOp { leader: NodeId(2), nonce: 0 },
    );
    let message = AppendEntries {
        term: Term(3),
        prev_log_index: LogIndex(5),
        prev_log_term: Term(2),
        entries: vec![no_op],
        leader_commit: LogIndex(4),
    };
    assert_bytes(
        &PeerMessage::Raft(Message::AppendEntries(message)),
        "05  type: append entries
         03 00 00 00 00 00 00 00  term: 3
         05 00 00 00 00 00 00 00  prev log index: 5
         02 00 00 00 00 00 00 00  prev log term: 2
         04 00 00 00 00 00 00 00  leader commit: 4
         01 00 00 00  entries: one
         21 00 00 00  of 33 bytes
         06 00 00 00 00 00 00 00  index: 6
         03 00 00 00 00 00 00 00  term: 3
         FF 00 00 00 00 00 00 00  timestamp: 255 ms
         00  type: no-op
         02 00 00 00 00 00 00 00  leader: 2",
    );
}

#[test]
fn append_entries_response_of_a_conflict() {
    let prev_log_index = LogIndex(5);
    let hint_index = LogIndex(4);
    let result = AppendResult::Conflict { prev_log_index, hint_index, hint_term: Term(1) };
    assert_bytes(
        &PeerMessage::Raft(Message::AppendEntriesResponse(AppendEntriesResponse {
            term: Term(3),
            result,
        })),
        "06  type: append entries response
         03 00 00 00 00 00 00 00  term: 3
         01  result: conflict
         05 00 00 00 00 00 00 00  prev log index: 5
         04 00 00 00 00 00 00 00  hint index: 4
         01 00 00 00 00 00 00 00  hint term: 1",
    );
}

#[test]
fn request_vote_of_a_transfer() {
    let vote = RequestVote {
        term: Term(4),
        last_log_index: LogIndex(6),
        last_log_term: Term(3),
        leadership_transfer: true,
    };
    assert_bytes(
        &PeerMessage::Raft(Message::RequestVote(vote)),
        "03  type: request vote
         04 00 00 00 00 00 00 00  term: 4
         06 00 00 00 00 00 00 00  last log index: 6
         03 00 00 00 00 00 00 00  last log term: 3
         01  leadership transfer",
    );
}

#[test]
fn configuration_with_a_secret() {
    let bootstrap =
        Configuration::bootstrap(ClusterId(0xFF), 4, [(member(1, 10), "a:1".to_owned())]);
    let mut configuration = bootstrap.expect("one member");
    configuration.secret = Some(kvstore_wire::entry::ClusterSecret([0xCD; 32]));
    assert_bytes(
        &configuration,
        "FF 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00  cluster
         04 00 00 00  cluster version: 0.4
         51 00 00 00  length of the members and the secret: 81
         01 00 00 00  members: one
         28 00 00 00  length of the member: 40
         01 00 00 00 00 00 00 00  node: 1
         01 0A 00 00 00 00 00 00 00  its directory: 10
         03 00 00 00 61 3A 31  address: a:1
         03 00  voter, no goal
         04 00 00 00  its cluster version: 0.4
         00 00 00 00  no next address
         00 00 00 00  no metadata
         00  no key
         01  priority: 1
         01 CD CD CD CD CD CD CD CD CD CD CD CD CD CD CD CD  secret
         CD CD CD CD CD CD CD CD CD CD CD CD CD CD CD CD  the rest of the secret",
    );
}

#[test]
fn configuration_with_a_key() {
    let bootstrap =
        Configuration::bootstrap(ClusterId(0xFF), 4, [(member(1, 10), "a:1".to_owned())]);
    let mut records = bootstrap.expect("one member").records().to_vec();
    records[0].key = Some(PublicKey([0xAB; 32]));
    assert_bytes(
        &Configuration::new(ClusterId(0xFF), 4, records).expect("one member"),
        "FF 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00  cluster
         04 00 00 00  cluster version: 0.4
         51 00 00 00  length of the members and the secret: 81
         01 00 00 00  members: one
         48 00 00 00  length of the member: 72
         01 00 00 00 00 00 00 00  node: 1
         01 0A 00 00 00 00 00 00 00  its directory: 10
         03 00 00 00 61 3A 31  address: a:1
         03 00  voter, no goal
         04 00 00 00  its cluster version: 0.4
         00 00 00 00  no next address
         00 00 00 00  no metadata
         01 AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB  key
         AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB  the rest of the key
         01  priority: 1
         00  no secret",
    );
}

#[test]
fn configuration_with_a_priority_and_a_key() {
    let bootstrap =
        Configuration::bootstrap(ClusterId(0xFF), 4, [(member(1, 10), "a:1".to_owned())]);
    let mut records = bootstrap.expect("one member").records().to_vec();
    records[0].priority = LeaderPriority(7);
    records[0].key = Some(PublicKey([0xAB; 32]));
    assert_bytes(
        &Configuration::new(ClusterId(0xFF), 4, records).expect("one member"),
        "FF 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00  cluster
         04 00 00 00  cluster version: 0.4
         51 00 00 00  length of the members and the secret: 81
         01 00 00 00  members: one
         48 00 00 00  length of the member: 72
         01 00 00 00 00 00 00 00  node: 1
         01 0A 00 00 00 00 00 00 00  its directory: 10
         03 00 00 00 61 3A 31  address: a:1
         03 00  voter, no goal
         04 00 00 00  its cluster version: 0.4
         00 00 00 00  no next address
         00 00 00 00  no metadata
         01 AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB  key
         AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB AB  the rest of the key
         07  priority: 7
         00  no secret",
    );
}

#[test]
fn link_probe() {
    let delays = vec![(member(3, 4), 100)];
    let probe = LinkProbe { is_echo: true, sent_at: 5, padding: vec![0; 2].into(), delays };
    assert_bytes(
        &PeerMessage::LinkProbe(probe),
        "17  type: link probe
         01  an echo
         05 00 00 00 00 00 00 00  sent at 5 ns
         02 00 00 00 00 00  two bytes of padding
         01 00 00 00  one delay
         03 00 00 00 00 00 00 00  to node 3
         04 00 00 00 00 00 00 00  its incarnation
         64 00 00 00 00 00 00 00  100 ms",
    );
}

#[test]
fn messages_about_priorities() {
    assert_bytes(&PeerMessage::ManualTransfer, "16  type: manual transfer");
    let change = MemberChange::SetPriority { id: NodeId(3), priority: LeaderPriority(2) };
    assert_eq!(to_bytes(&change)[..], [8, 3, 0, 0, 0, 0, 0, 0, 0, 2]);
}

#[test]
fn roster_with_metadata_and_a_next_address() {
    let bootstrap =
        Configuration::bootstrap(ClusterId(0xFF), 4, [(member(1, 10), "a:1".to_owned())]);
    let mut records = bootstrap.expect("one member").records().to_vec();
    (records[0].next_address, records[0].metadata) = ("b:2".to_owned(), "m".into());
    let roster = Roster {
        configuration: Configuration::new(ClusterId(0xFF), 4, records).expect("one member"),
        seen: SeenMembers { term: Term(3), index: LogIndex(4) },
        leader: Some(NodeId(1)),
        in_sync: vec![NodeId(1)],
        last_index: LogIndex(6),
    };
    let body = ResponseBody::Roster(Box::new(roster));
    assert_bytes(
        &Response { id: 7, revision: Revision(1), index: LogIndex(5), term: Term(3), body },
        "07 00 00 00 00 00 00 00  request id: 7
         01 00 00 00 00 00 00 00  revision: 1
         05 00 00 00 00 00 00 00  applied index: 5
         03 00 00 00 00 00 00 00  term: 3
         1D  type: roster
         7A 00 00 00  length of the roster: 122
         FF 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00  cluster
         04 00 00 00  cluster version: 0.4
         35 00 00 00  length of the members and the secret: 53
         01 00 00 00  members: one
         2C 00 00 00  length of the member: 44
         01 00 00 00 00 00 00 00  node: 1
         01 0A 00 00 00 00 00 00 00  its directory: 10
         03 00 00 00 61 3A 31  address: a:1
         03 00  voter, no goal
         04 00 00 00  its cluster version: 0.4
         03 00 00 00 62 3A 32  next address: b:2
         01 00 00 00 6D  metadata: m
         00  no key
         01  priority: 1
         00  no secret
         03 00 00 00 00 00 00 00  seen in term: 3
         04 00 00 00 00 00 00 00  at index: 4
         01 01 00 00 00 00 00 00 00  leader: 1
         01 00 00 00 01 00 00 00 00 00 00 00  in sync: node 1
         06 00 00 00 00 00 00 00  last index: 6",
    );
}

#[test]
fn introduction() {
    let latest = Configuration::bootstrap(ClusterId(0xFF), 4, [(member(1, 10), "a:1".to_owned())]);
    assert_bytes(
        &PeerMessage::Introduction(latest.expect("one member")),
        "14  type: introduction
         FF 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00  cluster
         04 00 00 00  cluster version: 0.4
         31 00 00 00  length of the members and the secret: 49
         01 00 00 00  members: one
         28 00 00 00  length of the member: 40
         01 00 00 00 00 00 00 00  node: 1
         01 0A 00 00 00 00 00 00 00  its directory: 10
         03 00 00 00 61 3A 31  address: a:1
         03 00  voter, no goal
         04 00 00 00  its cluster version: 0.4
         00 00 00 00  no next address
         00 00 00 00  no metadata
         00  no key
         01  priority: 1
         00  no secret",
    );
}

#[test]
fn entry_with_the_bootstrap_configuration() {
    let voters = [(member(2, 20), "b:2".to_owned()), (member(1, 10), "a:1".to_owned())];
    let configuration = Configuration::bootstrap(ClusterId(0xFF), 4, voters);
    let payload = Payload::Configuration(configuration.expect("two distinct members"));
    assert_bytes(
        &Entry::new(LogIndex(1), Term(1), ClusterTime::ZERO, payload),
        "01 00 00 00 00 00 00 00  index: 1
         01 00 00 00 00 00 00 00  term: 1
         00 00 00 00 00 00 00 00  timestamp: 0 ms
         01  type: configuration
         FF 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00  cluster
         04 00 00 00  cluster version: 0.4
         5D 00 00 00  length of the members and the secret: 93
         02 00 00 00  members: two, ids ascending
         28 00 00 00  length of the member: 40
         01 00 00 00 00 00 00 00  node: 1
         01 0A 00 00 00 00 00 00 00  its directory: 10
         03 00 00 00 61 3A 31  address: a:1
         03 00  voter, no goal
         04 00 00 00  its cluster version: 0.4
         00 00 00 00  no next address
         00 00 00 00  no metadata
         00  no key
         01  priority: 1
         28 00 00 00  length of the member: 40
         02 00 00 00 00 00 00 00  node: 2
         01 14 00 00 00 00 00 00 00  its directory: 20
         03 00 00 00 62 3A 32  address: b:2
         03 00  voter, no goal
         04 00 00 00  its cluster version: 0.4
         00 00 00 00  no next address
         00 00 00 00  no metadata
         00  no key
         01  priority: 1
         00  no secret",
    );
}

#[test]
fn join_request() {
    assert_bytes(
        &PeerMessage::JoinRequest(JoinRequest { member: member(4, 40), address: "h:2".to_owned() }),
        "10  type: join request
         04 00 00 00 00 00 00 00  node: 4
         28 00 00 00 00 00 00 00  its directory: 40
         03 00 00 00 68 3A 32  h:2",
    );
}

#[test]
fn not_leader_response() {
    let leader = Some(MemberAddress { id: NodeId(2), address: String::from("h:2") });
    let body = ResponseBody::Error(RequestError::NotLeader { term: Term(3), leader });
    assert_bytes(
        &Response { id: 7, revision: Revision(42), index: LogIndex(50), term: Term(3), body },
        "07 00 00 00 00 00 00 00  request id: 7
         2A 00 00 00 00 00 00 00  revision: 42
         32 00 00 00 00 00 00 00  index: 50
         03 00 00 00 00 00 00 00  term: 3
         08  type: error
         01  not leader
         03 00 00 00 00 00 00 00  term: 3
         01  the leader is known
         02 00 00 00 00 00 00 00  node: 2
         03 00 00 00 68 3A 32  h:2",
    );
}

#[test]
fn busy_and_unsupported_errors() {
    assert_eq!(to_bytes(&RequestError::busy("m")), listed("03 01 00 00 00 6D 00"));
    let at_limit = RequestError::at_limit("l", "m");
    assert_eq!(to_bytes(&at_limit), listed("03 01 00 00 00 6D 01 01 00 00 00 6C"));
    assert_eq!(to_bytes(&RequestError::Unsupported("m".into())), listed("0F 01 00 00 00 6D"));
}

#[test]
fn hard_state_with_a_vote() {
    assert_bytes(
        &HardState {
            term: Term(3),
            voted_for: Some(Member { id: NodeId(2), incarnation: Incarnation(0xA1B2) }),
        },
        "03 00 00 00 00 00 00 00  term: 3
         01 02 00 00 00 00 00 00 00  voted for: 2
         B2 A1 00 00 00 00 00 00  its directory",
    );
}
