//! Translates the results of the Cluster and Maintenance services.

use kvstore_client::{LogIndex, NodeId, Revision};
use kvstore_core::wire::entry::MemberRole;
use kvstore_protocol::client::{MemberList, NodeStatus, WarningKind};

use super::cluster::Cluster;
use super::convert::signed;
use crate::api::{
    API_VERSION, AlarmMember, AlarmType, HashKvResponse, HashResponse, Member, Response,
    ResponseHeader, Status, StatusResponse,
};

/// Translates the leader's list of the members.
pub(super) fn from_leader(list: &MemberList, cluster: &Cluster) -> Vec<Member> {
    let records = list.members.iter().map(|member| &member.record);
    let members =
        records.map(|record| member(record.id, &record.address, record.role != MemberRole::Voter));
    with_gateways(members.collect(), cluster)
}

/// Translates the members in a node's status, which does not say which of them vote.
pub(super) fn from_status(status: &NodeStatus, cluster: &Cluster) -> Vec<Member> {
    let members = status.members.iter().map(|known| member(known.id, &known.address, false));
    with_gateways(members.collect(), cluster)
}

/// Gives each advertised URL to one member, because clients join the client URLs of all members
/// into their endpoints. That member is a voter, since the Go client ignores learners.
fn with_gateways(mut members: Vec<Member>, cluster: &Cluster) -> Vec<Member> {
    for url in &cluster.advertised {
        let best =
            members.iter_mut().min_by_key(|member| (member.is_learner, member.client_urls.len()));
        if let Some(member) = best {
            member.client_urls.push(url.clone());
        }
    }
    // In etcd, every member that has started has a client URL, and some tools read the first
    // without checking.
    let remaining = members.iter_mut().filter(|member| member.client_urls.is_empty());
    for (member, url) in remaining.zip(cluster.advertised.iter().cycle()) {
        member.client_urls.push(url.clone());
    }
    members
}

fn member(id: NodeId, address: &str, is_learner: bool) -> Member {
    // A node that has been invited has no address until it joins.
    let peer_url = (!address.is_empty()).then(|| format!("kvstore://{address}"));
    Member {
        id: id.0,
        name: format!("node-{id}"),
        peer_urls: peer_url.into_iter().collect(),
        client_urls: Vec::new(),
        is_learner,
    }
}

/// Returns whether leadership can be transferred to `id`.
pub(super) fn is_voter(list: &MemberList, id: NodeId) -> bool {
    list.members
        .iter()
        .any(|member| member.record.id == id && member.record.role == MemberRole::Voter)
}

/// Returns the active alarms. `NOSPACE` belongs to the member that the gateway claims to be.
pub(super) fn alarms(cluster: &Cluster) -> Vec<AlarmMember> {
    let alarm =
        |member: NodeId, kind: AlarmType| AlarmMember { member_id: member.0, alarm: kind as i32 };
    let no_space =
        (!cluster.quota().alarm.is_empty()).then(|| alarm(cluster.member(), AlarmType::NoSpace));
    let corrupt = cluster
        .members_with(WarningKind::Corrupt)
        .into_iter()
        .map(|member| alarm(member, AlarmType::Corrupt));
    no_space.into_iter().chain(corrupt).collect()
}

/// Returns the status of the gateway, given the state of the node that was asked.
pub(super) fn status_response(
    cluster: &Cluster,
    leader: Option<NodeId>,
    applied: LogIndex,
) -> StatusResponse {
    let header = cluster.header(cluster.revision());
    // The history is left out: it fills what the live data leaves of the quota, so the store would
    // always look full.
    let db_size = signed(cluster.quota().live_bytes).max(1);
    let no_leader = leader.is_none().then(|| Status::NO_LEADER.message.into_owned());
    // A slow member is not listed, because tools take any error here to mean that the endpoint is
    // unhealthy.
    let alarms = alarms(cluster).into_iter().map(|AlarmMember { member_id, alarm }| {
        let name = if alarm == AlarmType::Corrupt as i32 { "CORRUPT" } else { "NOSPACE" };
        format!("memberID:{member_id} alarm:{name} ")
    });
    StatusResponse {
        raft_term: header.as_ref().map_or(0, |header| header.raft_term),
        header,
        version: API_VERSION.to_owned(),
        db_size,
        leader: leader.map_or(0, |leader| leader.0),
        raft_index: applied.0,
        raft_applied_index: applied.0,
        errors: no_leader.into_iter().chain(alarms).collect(),
        db_size_in_use: db_size,
        is_learner: false,
        db_size_quota: signed(cluster.quota().quota_bytes),
    }
}

/// Returns the response to `HashKV` for the `requested` revision, or to `Hash` if there is none.
/// Unlike other responses, its header names the `node` that served it.
pub(super) fn hash_response(
    header: Option<ResponseHeader>,
    node: NodeId,
    requested: Option<Revision>,
    hash: u64,
    compacted: Revision,
) -> Response {
    let header = ResponseHeader { member_id: node.0, ..header.unwrap_or_default() };
    let hash = hash as u32;
    let hash_revision = match requested {
        None => return HashResponse { header: Some(header), hash }.into(),
        Some(Revision(0)) => header.revision,
        Some(revision) => signed(revision.0),
    };
    let compact_revision = if compacted == Revision(0) { -1 } else { signed(compacted.0) };
    HashKvResponse { header: Some(header), hash, compact_revision, hash_revision }.into()
}
