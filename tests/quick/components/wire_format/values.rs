//! Proptest strategies for each wire type. The values are small enough to flip every bit.

mod hellos;

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use kvstore_core::types::account::{Account, Caller};
use kvstore_core::types::{
    BootNumber, ClientId, ClientName, ClusterId, ClusterTime, Incarnation, LeaseId, LogIndex,
    NodeId, Revision, Sequence, Term,
};
use kvstore_protocol::client::journal::{
    Action, Fact, Journal, JournalRequest, Record, VacancyCause,
};
use kvstore_protocol::client::users::Requester;
use kvstore_protocol::client::*;
use kvstore_protocol::hello::{
    Confirmation, DialBack, DialNumber, MemberAddress, PeerHello, Proof, Reject, RejectReason,
    ServerHello,
};
use kvstore_protocol::peer::LineageReport;
use kvstore_protocol::peer::*;
use kvstore_protocol::survey::{SignedSurveyResponse, SurveyRequest, SurveyResponse};
use kvstore_raft::{
    AppendEntries, AppendEntriesResponse, AppendResult, Heartbeat, HeartbeatResponse,
    InstallResult, InstallSnapshot, InstallSnapshotResponse, Message, PreVote, PreVoteResponse,
    ReadIndex, ReadIndexResponse, RequestVote, RequestVoteResponse, TimeoutNow,
};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{
    ClusterSecret, Configuration, Entry, Goal, HighWaterMark, LeaderPriority, Member, MemberRole,
    Payload, PublicKey, SnapshotId,
};
use kvstore_wire::lineage::{Lineage, TermStart};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

pub(super) use self::hellos::*;
use super::inspection;
use super::store_values::{
    history, lease, store_error, store_operation, store_outcome, store_request, store_response,
};
use super::users::{self, one_of};

pub(super) fn bytes(length: std::ops::Range<usize>) -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), length).prop_map(Bytes::from)
}

pub(super) fn key() -> impl Strategy<Value = Bytes> {
    bytes(1..20)
}

pub(super) fn value() -> impl Strategy<Value = Bytes> {
    bytes(0..30)
}

pub(super) fn text() -> impl Strategy<Value = String> {
    "\\PC{0,12}"
}

pub(super) fn socket_address() -> impl Strategy<Value = SocketAddr> {
    let ip = prop_oneof![
        any::<[u8; 4]>().prop_map(IpAddr::from),
        any::<[u8; 16]>().prop_map(IpAddr::from),
    ];
    (ip, any::<u16>()).prop_map(SocketAddr::from)
}

fn names() -> impl Strategy<Value = MemberNames> {
    vec((any::<u64>(), text()), 0..3).prop_map(|pairs| {
        let mut names = MemberNames::default();
        pairs.iter().for_each(|(id, name)| names.insert(NodeId(*id), name));
        names
    })
}

fn member_address() -> impl Strategy<Value = MemberAddress> {
    (any::<u64>(), text()).prop_map(|(id, address)| MemberAddress { id: NodeId(id), address })
}

pub(super) fn member() -> impl Strategy<Value = Member> {
    any::<(u64, u64)>().prop_map(|(id, incarnation)| Member {
        id: NodeId(id),
        incarnation: Incarnation(incarnation),
    })
}

pub(super) fn configuration() -> impl Strategy<Value = Configuration> {
    (public_configuration(), any::<Option<[u8; 32]>>()).prop_map(|(mut configuration, secret)| {
        configuration.secret = secret.map(ClusterSecret);
        configuration
    })
}

/// Returns configurations without a secret. Only the first member uses all of its fields, and only
/// the second can have a goal or lack a vote.
fn public_configuration() -> impl Strategy<Value = Configuration> {
    let first = ("[a-z]{0,3}", bytes(0..4), any::<(Option<[u8; 32]>, u8)>());
    let members = vec(member(), 1..6);
    (any::<u128>(), members, first, 0..5).prop_map(|(cluster, mut members, first, change)| {
        members.sort_unstable();
        members.dedup_by_key(|member| member.id);
        let (cluster, version) = (ClusterId(cluster), VersionRange::SUPPORTED.highest);
        let voters = members.into_iter().map(|member| (member, format!("db{}:1", member.id)));
        let bootstrap = Configuration::bootstrap(cluster, version, voters);
        let mut records = bootstrap.expect("distinct members").records().to_vec();
        let (next_address, metadata, (key, priority)) = first;
        (records[0].next_address, records[0].metadata) = (next_address, metadata);
        (records[0].key, records[0].priority) = (key.map(PublicKey), LeaderPriority(priority));
        if let [first, second, ..] = &mut records[..] {
            match change {
                0 => (second.role, second.directory) = (MemberRole::Joining, None),
                1 => second.role = MemberRole::Reader,
                2 => second.goal = Some(Goal::Leave),
                3 => second.goal = Some(Goal::ReplacedBy(first.id)),
                _ => {}
            }
        }
        Configuration::new(cluster, version, records).expect("distinct members")
    })
}

fn client_id() -> impl Strategy<Value = ClientId> {
    let named = vec(any::<u8>(), 1..=ClientName::MAX_BYTES)
        .prop_map(|name| ClientId::Named(ClientName::new(&name).expect("1 to 64 bytes")));
    let ephemeral = any::<(u64, u64)>()
        .prop_map(|(born, nonce)| ClientId::Ephemeral { born: ClusterTime(born), nonce });
    prop_oneof![named, ephemeral]
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        (key(), value(), any::<Option<u64>>()).prop_map(|(key, value, ttl_ms)| Operation::Put {
            key,
            value,
            ttl_ms
        }),
        (key(), any::<Option<u64>>()).prop_map(|(key, ttl_ms)| Operation::SetTtl { key, ttl_ms }),
        key().prop_map(|key| Operation::Delete { key }),
        (key(), option::of(value()), value(), any::<Option<u64>>()).prop_map(
            |(key, expected, new, ttl_ms)| {
                Operation::CompareAndSet { key, expected, new, ttl_ms }
            }
        ),
        (key(), any::<i64>(), any::<Option<u64>>())
            .prop_map(|(key, amount, ttl_ms)| Operation::Add { key, amount, ttl_ms }),
        client_id().prop_map(|client| Operation::CloseSession { client }),
        store_operation(),
        one_of(users::changes()).prop_map(|change| Operation::ChangeUsers(Box::new(change))),
    ]
}

fn write() -> impl Strategy<Value = Write> {
    (client_id(), any::<(u64, u64)>(), operation()).prop_map(
        |(client, (sequence, acknowledged), operation)| Write {
            client,
            sequence: Sequence(sequence),
            acknowledged: Sequence(acknowledged),
            operation,
        },
    )
}

fn time_of_day() -> impl Strategy<Value = u64> {
    prop_oneof![Just(0), any::<u64>()]
}

pub(super) fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        3 => write().prop_map(Command::anonymous),
        6 => (any::<u64>(), one_of(users::authors()), write(), time_of_day())
            .prop_map(|(account, author, write, unix_ms)| {
                Command::Write { account: Account(account), author, write, unix_ms }
            }),
        2 => one_of(users::commands()).prop_map(Command::Users),
        1 => Just(Command::ExpireSessions),
        1 => vec(lease(), 0..4).prop_map(Command::RenewLeases),
        1 => Just(Command::Timestamp),
        1 => any::<(u64, u64)>()
            .prop_map(|(time, unix_ms)| Command::ExpireKeys { before: ClusterTime(time), unix_ms }),
        1 => (any::<(i64, u64)>(), time_of_day()).prop_map(|((id, version), unix_ms)| {
            Command::ExpireLease { id: LeaseId(id), version: LogIndex(version), unix_ms }
        }),
        1 => any::<[u64; 3]>().prop_map(|[quota_bytes, history_bytes, live_bytes]| {
            Command::SetStorageLimits(StorageLimits { quota_bytes, history_bytes, live_bytes })
        }),
    ]
}

pub(super) fn outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![
        Just(Outcome::Done),
        Just(Outcome::NotFound),
        store_outcome(),
        (option::of(value()), any::<bool>())
            .prop_map(|(current, truncated)| Outcome::Mismatch { current, truncated }),
    ]
}

pub(super) fn payload() -> impl Strategy<Value = Payload> {
    prop_oneof![
        (any::<u64>(), 0..3_u64)
            .prop_map(|(leader, nonce)| Payload::NoOp { leader: NodeId(leader), nonce }),
        configuration().prop_map(Payload::Configuration),
        command().prop_map(|command| Payload::Command(command.to_bytes())),
    ]
}

fn append_entries() -> impl Strategy<Value = AppendEntries> {
    let entries = vec((0..3_u64, any::<u64>(), payload()), 0..4);
    let numbers = any::<(u32, u32, u32, u64)>();
    (numbers, entries).prop_map(|((prev_log_index, prev_log_term, newer, leader_commit), rest)| {
        let mut index = LogIndex(prev_log_index.into());
        let mut term = Term(prev_log_term.into());
        let entry = |(later, timestamp, payload)| {
            (index, term) = (index.next(), Term(term.0 + later));
            Entry::new(index, term, ClusterTime(timestamp), payload)
        };
        let entries = rest.into_iter().map(entry).collect();
        AppendEntries {
            term: Term(term.0 + u64::from(newer)),
            prev_log_index: LogIndex(prev_log_index.into()),
            prev_log_term: Term(prev_log_term.into()),
            entries,
            leader_commit: LogIndex(leader_commit),
        }
    })
}

fn append_result() -> impl Strategy<Value = AppendResult> {
    prop_oneof![
        any::<u64>().prop_map(|index| AppendResult::Match { match_index: LogIndex(index) }),
        any::<(u64, u64, u64)>().prop_map(|(prev, index, term)| AppendResult::Conflict {
            prev_log_index: LogIndex(prev),
            hint_index: LogIndex(index),
            hint_term: Term(term),
        }),
    ]
}

/// Generates the messages that consist only of up to four numbers and a flag.
fn plain_message() -> impl Strategy<Value = Message> {
    (0..8_u8, any::<(u64, u64, u64, u64, bool)>()).prop_map(|(which, (a, b, c, d, mark))| {
        let term = Term(a);
        let last_log_index = LogIndex(b);
        let last_log_term = Term(c);
        match which {
            0 => Message::PreVote(PreVote { term, last_log_index, last_log_term, round: d }),
            1 => Message::PreVoteResponse(PreVoteResponse { term, round: d, vote_granted: mark }),
            2 => Message::RequestVote(RequestVote {
                term,
                last_log_index,
                last_log_term,
                leadership_transfer: mark,
            }),
            3 => Message::RequestVoteResponse(RequestVoteResponse { term, vote_granted: mark }),
            4 => Message::Heartbeat(Heartbeat { term, commit: LogIndex(b), round: d }),
            5 => Message::HeartbeatResponse(HeartbeatResponse { term, round: d }),
            6 => Message::ReadIndex(ReadIndex { term, request: d, is_only_probe: d % 2 == 0 }),
            _ => Message::TimeoutNow(TimeoutNow { term }),
        }
    })
}

fn snapshot_id() -> impl Strategy<Value = SnapshotId> {
    (any::<u64>(), 0..9_u64, any::<u32>()).prop_map(|(index, term, checksum)| SnapshotId {
        index: LogIndex(index),
        term: Term(term),
        bytes: u64::MAX,
        checksum,
    })
}

fn install_snapshot() -> impl Strategy<Value = Message> {
    (9..99_u64, snapshot_id(), 0..u64::MAX / 2, bytes(0..30)).prop_map(
        |(term, snapshot, offset, chunk)| {
            Message::InstallSnapshot(InstallSnapshot { term: Term(term), snapshot, offset, chunk })
        },
    )
}

fn install_snapshot_response() -> impl Strategy<Value = Message> {
    (any::<u64>(), snapshot_id(), option::of(any::<(u64, u64)>())).prop_map(
        |(term, snapshot, received)| {
            let received =
                received.map(|(chunk, offset)| InstallResult::Received { chunk, offset });
            let result = received.unwrap_or(InstallResult::Installed);
            Message::InstallSnapshotResponse(InstallSnapshotResponse {
                term: Term(term),
                snapshot,
                result,
            })
        },
    )
}

fn disk_space() -> impl Strategy<Value = DiskSpace> {
    let level = prop_oneof![
        Just(SpaceLevel::None),
        Just(SpaceLevel::LeasesOnly),
        Just(SpaceLevel::Low),
        Just(SpaceLevel::Enough)
    ];
    (any::<(u64, u64)>(), level).prop_map(|((free_bytes, reserve_bytes), level)| DiskSpace {
        free_bytes,
        reserve_bytes,
        level,
    })
}

fn capacity() -> impl Strategy<Value = Capacity> {
    any::<(u64, u64, bool)>().prop_map(|(max_data_bytes, max_history_bytes, is_low_on_memory)| {
        Capacity { max_data_bytes, max_history_bytes, is_low_on_memory }
    })
}

fn high_water_mark() -> impl Strategy<Value = HighWaterMark> {
    any::<(u64, u64, u64)>().prop_map(|(boot, one, other)| HighWaterMark {
        boot: BootNumber(boot),
        before: LogIndex(one.min(other)),
        index: LogIndex(one.max(other)),
    })
}

fn raft_message() -> impl Strategy<Value = Message> {
    prop_oneof![
        8 => plain_message(),
        1 => install_snapshot(),
        1 => install_snapshot_response(),
        4 => append_entries().prop_map(Message::AppendEntries),
        2 => (any::<u64>(), append_result()).prop_map(|(term, result)| {
            Message::AppendEntriesResponse(AppendEntriesResponse { term: Term(term), result })
        }),
        1 => (any::<(u64, u64)>(), option::of(any::<u64>())).prop_map(|((term, request), index)| {
            let read_index = index.map(LogIndex);
            Message::ReadIndexResponse(ReadIndexResponse { term: Term(term), request, read_index })
        }),
    ]
}

pub(super) fn message() -> impl Strategy<Value = PeerMessage> {
    prop_oneof![
        17 => raft_message().prop_map(PeerMessage::Raft),
        1 => (any::<u64>(), configuration()).prop_map(|(index, configuration)| {
            PeerMessage::JoinAccept(JoinAccept { index: LogIndex(index), configuration })
        }),
        1 => configuration().prop_map(PeerMessage::Introduction),
        1 => Just(PeerMessage::ManualTransfer),
        1 => (vec(any::<[u64; 3]>(), 0..9), any::<(u64, bool)>()).prop_map(|(starts, (committed, has_leader))| {
            let mut lineage = Lineage::default();
            for [index, term, nonce] in starts {
                lineage.push(TermStart { index: LogIndex(index), term: Term(term), nonce });
            }
            PeerMessage::LineageReport(LineageReport { lineage, committed: LogIndex(committed), has_leader })
        }),
        1 => (any::<(bool, u64)>(), vec(any::<u8>(), 0..9), vec((member(), any::<u64>()), 0..4))
            .prop_map(|((is_echo, sent_at), padding, delays)| {
                let padding = padding.into();
                PeerMessage::LinkProbe(LinkProbe { is_echo, sent_at, padding, delays })
            }),
        2 => one_of(users::commands()).prop_map(PeerMessage::Users),
        2 => relay_request().prop_map(|request| PeerMessage::RelayRequest(Box::new(request))),
        2 => (any::<u64>(), response()).prop_map(|(boot, response)| {
            PeerMessage::RelayResponse(Box::new(RelayResponse { boot: BootNumber(boot), response }))
        }),
        1 => (
            vec((any::<u64>().prop_map(LogIndex), any::<u64>()), 2..9),
            any::<bool>(),
            any::<Option<u64>>(),
        )
            .prop_map(|(mut latest, is_urgent, at)| {
                PeerMessage::DigestReport(DigestReport {
                    echoed: latest.split_off(2),
                    latest,
                    is_urgent,
                    quarantined_at: at.map(LogIndex),
                })
            }),
        1 => (member(), text()).prop_map(|(member, address)| {
            PeerMessage::JoinRequest(JoinRequest { member, address })
        }),
        1 => (
            disk_space(),
            vec((member(), high_water_mark()), 0..5),
            vec(member(), 0..5),
            text(),
            any::<bool>(),
            capacity(),
        )
            .prop_map(
                |(disk_space, high_water_mark, links, version, is_lagging, capacity)| {
                    PeerMessage::PeerStatus(PeerStatus {
                        disk_space,
                        high_water_mark,
                        links,
                        version,
                        is_lagging,
                        capacity,
                        has_root_password: true,
                    })
                },
            ),
    ]
}

fn relay_request() -> impl Strategy<Value = RelayRequest> {
    let request =
        request().prop_filter("any node serves it", |request| request.body.is_for_leader());
    (any::<u64>(), any::<u64>(), request).prop_map(|(boot, account, request)| RelayRequest {
        boot: BootNumber(boot),
        account: Account(account),
        request: Ok(request),
    })
}

fn request_body() -> impl Strategy<Value = RequestBody> {
    prop_oneof![
        3 => write().prop_map(RequestBody::Write),
        1 => (key(), any::<bool>()).prop_map(|(key, stale)| RequestBody::Get { key, stale }),
        5 => store_request(),
        1 => inspection::request(),
        3 => one_of(users::requests()),
        1 => prop_oneof![Just(RequestBody::Status), Just(RequestBody::AnnounceLeaders)],
        1 => any::<u64>().prop_map(|to| RequestBody::Transfer { to: NodeId(to) }),
        1 => Just(RequestBody::ListSessions),
        1 => Just(RequestBody::Snapshot),
        1 => Just(RequestBody::RecordBackup),
        1 => any::<Option<u64>>().prop_map(|after| RequestBody::Top { after }),
        1 => prop_oneof![
            any::<bool>().prop_map(|sends_reports| load::GatewayMessage::Hello { sends_reports }),
            bytes(0..20).prop_map(load::GatewayMessage::Report),
        ]
        .prop_map(RequestBody::Gateway),
        1 => journal_request().prop_map(RequestBody::Journal),
        1 => Just(RequestBody::Members),
        1 => (seen_members(), member_change())
            .prop_map(|(seen, change)| RequestBody::ChangeMembers { seen, change }),
        1 => any::<bool>().prop_map(|stale| RequestBody::Roster { stale }),
        1 => any::<(u64, bool)>()
            .prop_map(|(at, stale)| RequestBody::Hash { revision: Revision(at), stale }),
        1 => (export_id(), any::<u64>(), 0..4_usize).prop_map(|(export, offset, step)| {
            RequestBody::Export(
                [
                    ExportStep::Begin,
                    ExportStep::BeginLocal,
                    ExportStep::Read { export, offset },
                    ExportStep::End { export },
                ][step],
            )
        }),
    ]
}

fn member_change() -> impl Strategy<Value = MemberChange> {
    let id = || any::<u64>().prop_map(NodeId);
    prop_oneof![
        (id(), any::<bool>(), option::of(text()), value()).prop_map(
            |(id, read_only, address, metadata)| MemberChange::Add {
                id,
                read_only,
                address,
                metadata
            }
        ),
        id().prop_map(|id| MemberChange::Promote { id }),
        (id(), option::of(id()), option::of(text()))
            .prop_map(|(old, new, address)| MemberChange::Replace { old, new, address }),
        (id(), text()).prop_map(|(id, address)| MemberChange::Move { id, address }),
        (vec(id(), 0..3), any::<bool>())
            .prop_map(|(ids, force)| MemberChange::Remove { ids, force }),
        (id(), option::of(text()), value())
            .prop_map(|(id, address, metadata)| MemberChange::Describe { id, address, metadata }),
        (id(), any::<u8>().prop_map(LeaderPriority))
            .prop_map(|(id, priority)| MemberChange::SetPriority { id, priority }),
    ]
}

fn export_id() -> impl Strategy<Value = ExportId> {
    any::<[u64; 3]>().prop_map(|[node, index, number]| ExportId {
        node: NodeId(node),
        index: LogIndex(index),
        number,
    })
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        any::<u64>().prop_map(|index| Action::ChangeUsers(LogIndex(index))),
        any::<u64>().prop_map(|index| Action::ChangeMembers(LogIndex(index))),
        any::<u64>().prop_map(|to| Action::Transfer(NodeId(to))),
        export_id().prop_map(Action::Download),
    ]
}

fn journal_request() -> impl Strategy<Value = JournalRequest> {
    prop_oneof![
        Just(JournalRequest::Read),
        (text(), text()).prop_map(|(name, password)| JournalRequest::ReadAs {
            name,
            password: kvstore_protocol::client::users::Secret::new(password),
            caller: Default::default(),
        }),
        (action(), text())
            .prop_map(|(action, address)| JournalRequest::ReportCaller { action, address }),
    ]
}

fn journal() -> impl Strategy<Value = Journal> {
    use VacancyCause as C;
    let plain = [C::Deposed, C::Start, C::Bootstrap, C::Crashed, C::Transferred, C::Exited];
    let cause = prop_oneof![
        proptest::sample::select([&plain[..], &[C::Requested, C::ShutDown]].concat()),
        text().prop_map(VacancyCause::NoQuorum),
        any::<u64>().prop_map(VacancyCause::Stalled),
        any::<u64>().prop_map(VacancyCause::HungDisk),
        any::<u64>().prop_map(VacancyCause::Unresponsive),
        text().prop_map(VacancyCause::SteppedAside),
    ];
    let fact = prop_oneof![
        Just(Fact::Stopping),
        text().prop_map(|version| Fact::Started { version }),
        (warning(), any::<bool>())
            .prop_map(|(warning, has_ended)| Fact::Warned { warning, has_ended }),
        any::<(u64, u64)>()
            .prop_map(|(id, term)| Fact::Elected { leader: NodeId(id), previous: Term(term) }),
        (option::of(any::<u64>().prop_map(NodeId)), cause)
            .prop_map(|(leader, cause)| Fact::Vacancy { leader, cause }),
        (action(), text(), option::of(text()), option::of(any::<u64>().prop_map(NodeId))).prop_map(
            |(action, message, user, member)| Fact::Done { action, message, user, member }
        ),
        (action(), option::of(text()), option::of(text()), any::<bool>()).prop_map(
            |(action, user, address, is_reported)| Fact::Requested {
                action,
                user,
                address,
                is_reported
            }
        ),
    ];
    let record = (any::<(u64, u64)>(), fact).prop_map(|((unix_ms, term), fact)| Record {
        unix_ms,
        term: Term(term),
        fact,
    });
    (names(), vec(record, 0..3)).prop_map(|(names, records)| Journal { names, records })
}

fn request_options() -> impl Strategy<Value = RequestOptions> {
    let leader = any::<(u64, u64, bool)>().prop_map(|(id, term, relay)| UnresponsiveLeader {
        id: NodeId(id),
        term: Term(term),
        relay,
    });
    let requester = (option::of(one_of(users::proofs())), any::<bool>())
        .prop_map(|(proof, needs_root)| Requester { proof, needs_root });
    (option::of(leader), requester, any::<(Option<u32>, Option<u64>)>()).prop_map(
        |(unresponsive_leader, requester, (max_result_bytes, after))| RequestOptions {
            unresponsive_leader,
            requester,
            max_result_bytes,
            local_after: after.map(LogIndex),
            caller_address: max_result_bytes.map(|bytes| [bytes as u8; 16]),
            certificate: after,
            login: after.map(|number| {
                let (name, password) =
                    (number.to_string(), kvstore_protocol::client::users::Secret::new("password"));
                Box::new(LocalLogin { name, password, caller: Caller::NONE })
            }),
        },
    )
}

pub(super) fn request() -> impl Strategy<Value = Request> {
    (any::<(u64, u32)>(), request_options(), request_body()).prop_map(
        |((id, time_left_ms), mut options, body)| {
            options.max_result_bytes.take_if(|_| !body.can_be_limited());
            options.local_after.take_if(|_| !body.can_be_local());
            options.login.take_if(|_| !body.is_stale_read());
            Request { id, time_left_ms, options, body }
        },
    )
}

fn rejected() -> impl Strategy<Value = RequestError> {
    prop_oneof![
        (any::<u64>(), option::of(member_address()))
            .prop_map(|(term, leader)| RequestError::NotLeader { term: Term(term), leader }),
        Just(RequestError::NoLeader),
        (text(), option::of(text()))
            .prop_map(|(message, limit)| RequestError::Busy { message, limit }),
        text().prop_map(RequestError::Unsupported),
        text().prop_map(RequestError::TooLarge),
        text().prop_map(RequestError::Malformed),
        Just(RequestError::SequenceReused),
        (any::<u64>(), any::<bool>()).prop_map(|(time, unused)| RequestError::SessionExpired {
            cluster_time: ClusterTime(time),
            unused
        }),
        Just(RequestError::OutcomeForgotten),
        Just(RequestError::LeadershipLost),
        text().prop_map(RequestError::TransferFailed),
        text().prop_map(RequestError::NoSpace),
        text().prop_map(RequestError::NoCluster),
        text().prop_map(RequestError::Members),
        Just(RequestError::MembersMoved),
        store_error().prop_map(RequestError::Store),
    ]
}

fn role_name() -> impl Strategy<Value = RoleName> {
    use RoleName::{Candidate, Follower, Leader, Learner, PreCandidate};
    proptest::sample::select(vec![Follower, PreCandidate, Candidate, Leader, Learner])
}

fn node_status() -> impl Strategy<Value = NodeStatus> {
    let numbers = any::<(u64, u64, Option<u64>, [u64; 4], bool, [u64; 2])>();
    let resource = (text(), any::<(u64, u64)>()).prop_map(|(name, (used, limit))| ResourceUsage {
        name,
        used,
        limit,
    });
    let lists = (vec(member_address(), 0..4), vec(resource, 0..3), names(), vec(warning(), 0..3));
    (numbers, role_name(), text(), lists).prop_map(|(numbers, role, version, lists)| {
        let (members, resources, names, warnings) = lists;
        let (id, term, leader, indexes, fsync, [free_bytes, reserve_bytes]) = numbers;
        let [commit, applied, first_index, last_index] = indexes.map(LogIndex);
        NodeStatus {
            revocation_file: Some(term),
            probe_wait_us: Some(if term % 2 == 0 { Ok(term) } else { Err("delays".into()) }),
            id: NodeId(id),
            cluster: leader.map(|id| ClusterId(id.into())).ok_or(version.clone()),
            role,
            term: Term(term),
            leader: leader.map(NodeId),
            commit,
            applied,
            first_index,
            last_index,
            cluster_time: ClusterTime(!applied.0),
            disk: DiskStatus { fsync, free_bytes, reserve_bytes },
            quota: QuotaStatus {
                live_bytes: id,
                stored_bytes: term,
                quota_bytes: free_bytes,
                alarm: version.clone(),
            },
            security: SecurityStatus {
                insecure: fsync,
                certificate_expires: leader,
                expiring_ca: version.clone(),
                last_error: version.clone(),
            },
            version,
            members,
            resources,
            names,
            warnings,
        }
    })
}

fn session_info() -> impl Strategy<Value = SessionInfo> {
    (vec(any::<u8>(), 1..9), any::<(u64, u32, u64)>()).prop_map(
        |(name, (last, kept_results, write))| SessionInfo {
            name: ClientName::new(&name).expect("1 to 64 bytes"),
            last_sequence: Sequence(last),
            kept_results,
            last_write: Revision(write),
        },
    )
}

fn load_reports() -> impl Strategy<Value = load::LoadReports> {
    let report = (any::<Option<[u8; 16]>>(), bytes(0..20))
        .prop_map(|(sender, encoded)| load::StoredReport { sender, encoded });
    (any::<(u64, bool)>(), vec(report, 0..3))
        .prop_map(|((last, has_gap), reports)| load::LoadReports { last, has_gap, reports })
}

pub(super) fn load_report() -> impl Strategy<Value = load::LoadReport> {
    use load::Dimension::{Address, Gateway, Prefix, User};
    let rows = || {
        let dimension = proptest::sample::select(&[User, Address, Prefix, Gateway]);
        let row = (dimension, option::of(bytes(0..20)), any::<[u64; 5]>()).prop_map(
            |(dimension, name, [calls, bytes_in, bytes_out, watches, store_work])| {
                let load = load::Load { calls, bytes_in, bytes_out, watches, store_work };
                load::Row { dimension, name, load }
            },
        );
        vec(row, 0..3)
    };
    (any::<u64>(), rows(), rows()).prop_map(|(gateway, traffic, watches)| load::LoadReport {
        gateway,
        traffic,
        watches,
    })
}

fn seen_members() -> impl Strategy<Value = SeenMembers> {
    any::<(u64, u64)>()
        .prop_map(|(term, index)| SeenMembers { term: Term(term), index: LogIndex(index) })
}

fn member_list() -> impl Strategy<Value = MemberList> {
    let member = (public_configuration(), text(), any::<Option<u64>>(), text()).prop_map(
        |(configuration, state, lag, version)| MemberInfo {
            record: configuration.records()[0].clone(),
            state,
            lag,
            version,
        },
    );
    let lines = (text(), any::<u32>(), text());
    (seen_members(), vec(member, 0..3), lines, names(), vec(warning(), 0..3)).prop_map(
        |(seen, members, (summary, cluster_version, upgrade), names, warnings)| MemberList {
            seen,
            members,
            summary,
            cluster_version,
            upgrade,
            names,
            warnings,
        },
    )
}

pub(super) fn roster() -> impl Strategy<Value = Roster> {
    let id = || any::<u64>().prop_map(NodeId);
    (public_configuration(), seen_members(), option::of(id()), vec(id(), 0..3), any::<u64>())
        .prop_map(|(configuration, seen, leader, in_sync, last)| Roster {
            configuration,
            seen,
            leader,
            in_sync,
            last_index: LogIndex(last),
        })
}

/// Returns the responses that are only displayed or counted.
pub(super) fn displayed_response() -> impl Strategy<Value = ResponseBody> {
    prop_oneof![
        node_status().prop_map(|status| ResponseBody::Status(Box::new(status))),
        member_list().prop_map(ResponseBody::Members),
        roster().prop_map(|roster| ResponseBody::Roster(Box::new(roster))),
        load_reports().prop_map(ResponseBody::Top),
        journal().prop_map(ResponseBody::Journal),
        vec(session_info(), 0..4).prop_map(ResponseBody::Sessions),
        history(),
        inspection::response(),
    ]
}

pub(super) fn response() -> impl Strategy<Value = Response> {
    let body = prop_oneof![
        (outcome(), any::<bool>())
            .prop_map(|(outcome, cached)| ResponseBody::Written { outcome, cached }),
        option::of(value()).prop_map(ResponseBody::Value),
        Just(ResponseBody::Transferred),
        text().prop_map(ResponseBody::MembersChanged),
        Just(ResponseBody::BackupRecorded),
        text().prop_map(ResponseBody::Denied),
        Just(ResponseBody::ReportWanted),
        Just(ResponseBody::NewLeader(NodeId(2))),
        any::<(u64, u64)>()
            .prop_map(|(hash, at)| ResponseBody::Hash { hash, compacted: Revision(at) }),
        rejected().prop_map(ResponseBody::Error),
        snapshot_id().prop_map(ResponseBody::SnapshotSaved),
        (export_id(), any::<u64>(), bytes(0..30)).prop_map(|(export, remaining_bytes, chunk)| {
            ResponseBody::ExportChunk { export, remaining_bytes, chunk }
        }),
        Just(ResponseBody::ExportEnded),
        one_of(users::reports()).prop_map(ResponseBody::Users),
    ];
    let body = prop_oneof![2 => body, 1 => displayed_response(), 2 => store_response(), 1 => inspection::attributed_response()];
    (any::<[u64; 4]>(), body).prop_map(|([id, revision, index, term], body)| Response {
        id,
        revision: Revision(revision),
        index: LogIndex(index),
        term: Term(term),
        body,
    })
}

fn warning() -> impl Strategy<Value = Warning> {
    use WarningKind::*;
    let of_storage = [Corrupt, LostDirectory, Small, UnusedFiles, Full, LowDisk, Sessions];
    let others = [Slow, NoLeader, Unreachable, Certificate, Unsafe, Conflict];
    let kind = proptest::sample::select([&of_storage[..], &others].concat());
    (kind, any::<u64>(), "[a-z ]{0,9}").prop_map(|(kind, id, message)| Warning {
        kind,
        member: NodeId(id),
        message,
    })
}
