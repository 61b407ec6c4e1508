//! Proptest strategies for the messages that open a connection.

use super::*;

pub(crate) fn peer_hello() -> impl Strategy<Value = PeerHello> {
    let numbers = (any::<Option<u128>>(), 1..=u64::MAX, any::<(u64, u64, u64, u64)>());
    let voters = (any::<u64>(), vec(member(), 0..5)).prop_map(|(index, voters)| {
        kvstore_protocol::hello::VotersAt { index: LogIndex(index), voters }
    });
    (
        numbers,
        text(),
        vec(member(), 0..5),
        proptest::option::of(voters),
        any::<(u64, bool, u32, u32)>(),
    )
        .prop_map(
            |(
                (cluster, node, (incarnation, boot, last_index, dial)),
                advertise,
                met,
                committed_voters,
                (joined, has_moved, lowest, highest),
            )| PeerHello {
                cluster: cluster.map(ClusterId),
                node: NodeId(node),
                incarnation: Incarnation(incarnation),
                boot: BootNumber(boot),
                last_index: LogIndex(last_index),
                dial: DialNumber(dial),
                advertise,
                met,
                joined: LogIndex(joined),
                has_moved,
                committed_voters,
                versions: VersionRange { lowest, highest },
                key: None,
                is_endorsed: false,
            },
        )
}

pub(crate) fn proof() -> impl Strategy<Value = Proof> {
    (any::<([u8; 32], u128, u8)>(), peer_hello()).prop_map(|((key, nonce, byte), hello)| Proof {
        key: PublicKey(key),
        acceptor: hello.process(),
        nonce,
        signature: [byte; 64],
        endorsement: (byte > 127).then_some(key),
    })
}

pub(crate) fn dial_back() -> impl Strategy<Value = DialBack> {
    let dials = vec(any::<u64>().prop_map(DialNumber), 0..5);
    (any::<u64>(), "[a-z]{0,9}", dials).prop_map(|(node, advertise, dials)| DialBack {
        node: NodeId(node),
        advertise,
        dials,
    })
}

pub(crate) fn confirmation() -> impl Strategy<Value = Confirmation> {
    (any::<(u64, u64, u64)>(), dial_back()).prop_map(|((node, incarnation, boot), dial_back)| {
        Confirmation {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            boot: BootNumber(boot),
            dials: dial_back.dials,
        }
    })
}

pub(crate) fn server_hello() -> impl Strategy<Value = ServerHello> {
    let numbers = any::<(Option<u128>, [u64; 5], Option<u64>, [u32; 3])>();
    (numbers, vec(member_address(), 0..5)).prop_map(
        |((cluster, [node, time, revision, index, term], leader, last), members)| {
            let [cluster_version, protocol_version, election_timeout_ms] = last;
            ServerHello {
                cluster: cluster.map(ClusterId),
                node: NodeId(node),
                cluster_time: ClusterTime(time),
                revision: Revision(revision),
                index: LogIndex(index),
                term: Term(term),
                leader: leader.map(NodeId),
                members,
                cluster_version,
                protocol_version,
                election_timeout_ms,
            }
        },
    )
}

pub(crate) fn survey_request() -> impl Strategy<Value = SurveyRequest> {
    (text(), any::<(u128, u32, u32)>()).prop_map(|(sender, (nonce, lowest, highest))| {
        let mut request = SurveyRequest::new(sender, nonce);
        request.versions = VersionRange { lowest, highest };
        request
    })
}

pub(crate) fn survey_response() -> impl Strategy<Value = SignedSurveyResponse> {
    let marks = vec((member(), high_water_mark()), 0..3);
    let response = (option::of(public_configuration()), any::<(u64, u64, bool)>(), marks, value())
        .prop_map(|(configuration, (term, index, is_leader), high_water_marks, note)| {
            let last_entry = (Term(term), LogIndex(index));
            SurveyResponse { configuration, last_entry, is_leader, high_water_marks, note }
        });
    (response, any::<([u8; 32], u8, Option<[u8; 32]>)>()).prop_map(
        |(response, (key, byte, endorsement))| SignedSurveyResponse {
            response,
            key: PublicKey(key),
            signature: [byte; 64],
            endorsement,
        },
    )
}

pub(crate) fn rejection() -> impl Strategy<Value = Reject> {
    (proptest::sample::select(&RejectReason::ALL[..]), text(), any::<u64>()).prop_map(
        |(reason, message, index)| match reason {
            RejectReason::Removed | RejectReason::TakenId => {
                Reject { reason, ..Reject::of_removal(LogIndex(index), message) }
            }
            _ => Reject::new(reason, message),
        },
    )
}
