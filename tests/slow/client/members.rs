//! Tests for membership changes whose response is lost or that race with another change.

use std::time::Duration;

use kvstore::client::{Client, Error, Options, Rejection, UnknownReason};
use kvstore_core::types::{Incarnation, LogIndex, NodeId, Term};
use kvstore_protocol::client::{
    MemberChange, MemberInfo, MemberList, Request, RequestBody, RequestError, ResponseBody,
    SeenMembers,
};
use kvstore_wire::entry::{MemberRecord, MemberRole};

use crate::command_line::line;
use crate::fake_node::{FakeNode, Reaction, reject};

/// Returns a member list at log index `seen`, with the given `(node id, directory id)` pairs.
fn list(seen: u64, members: &[(u64, u64)]) -> Reaction {
    let record = |(id, directory): &(u64, u64)| MemberRecord {
        directory: Some(Incarnation(*directory)),
        cluster_version: 1,
        ..MemberRecord::invited(NodeId(*id), MemberRole::Voter, String::new())
    };
    let member =
        |record| MemberInfo { record, state: String::new(), lag: None, version: String::new() };
    let members = members.iter().map(record).map(member).collect();
    let summary = String::new();
    let upgrade = String::new();
    let seen = SeenMembers { term: Term(1), index: LogIndex(seen) };
    Reaction::Respond(
        10,
        ResponseBody::Members(MemberList {
            seen,
            members,
            summary,
            cluster_version: 1,
            upgrade,
            names: Default::default(),
            warnings: Vec::new(),
        }),
    )
}

/// Returns the result of `change` when the leader dies after receiving the first attempt. The other
/// node has a later configuration whose only member is `left`, and rejects the retry.
fn after_a_lost_response(change: &MemberChange, left: (u64, u64)) -> Result<String, Error> {
    let leader = |request: &Request| match request.body {
        RequestBody::Members => list(5, &[(3, 1)]),
        _ => Reaction::Die,
    };
    let other = move |request: &Request| match request.body {
        RequestBody::Members => list(6, &[left]),
        RequestBody::ChangeMembers { seen: SeenMembers { index: LogIndex(6), .. }, .. } => {
            reject(RequestError::Members("node 3 answers".to_owned()))
        }
        _ => reject(RequestError::MembersMoved),
    };
    let nodes = FakeNode::cluster(vec![Box::new(leader), Box::new(other)]);
    let options = Options::new(nodes.iter().map(|node| node.address.clone()));
    let client = Client::connect(options.with_timeout(Duration::from_secs(5))).unwrap();
    client.change_members(&change.clone().into()).map(|reply| reply.value.message().to_owned())
}

/// Promise: Accurate errors.
#[test]
fn membership_change_that_may_have_applied_is_reported_as_unknown() {
    let remove = MemberChange::Remove { ids: vec![NodeId(3)], force: false };
    let result = after_a_lost_response(&remove, (3, 1));
    let Err(Error::Unknown { identity: None, reason, .. }) = result else { panic!("{result:?}") };
    assert_eq!(
        reason,
        UnknownReason::LaterRejection(Box::new(Rejection::Members.error("node 3 answers")))
    );
}

#[test]
fn retried_membership_change_spares_a_node_that_joined_since() {
    let replaced = after_a_lost_response(&MemberChange::replace(NodeId(3), None), (3, 2));
    assert_eq!(replaced, Ok("nothing to change".to_owned()));
    let removed =
        after_a_lost_response(&MemberChange::Remove { ids: vec![NodeId(3)], force: false }, (3, 2));
    let Err(Error::Unknown { reason: UnknownReason::LaterRejection(why), .. }) = removed else {
        panic!("{removed:?}")
    };
    assert!(why.to_string().starts_with("another node has replaced this member"), "{why}");
}

#[test]
fn forced_removal_that_races_another_removal_is_rejected() {
    let mut looks = 0;
    let node = FakeNode::alone(Box::new(move |request| match &request.body {
        RequestBody::Members => {
            looks += 1;
            if looks == 1 { list(5, &[(1, 1), (2, 1), (3, 1)]) } else { list(6, &[(2, 1), (3, 1)]) }
        }
        RequestBody::ChangeMembers { seen: SeenMembers { index: LogIndex(6), .. }, .. } => {
            Reaction::Respond(10, ResponseBody::MembersChanged(String::new()))
        }
        _ => reject(RequestError::MembersMoved),
    }));
    let (status, _, stderr) = line(&node.address, "member remove 3 --force");
    assert!(
        status == 4 && stderr.contains("node 1 has started leaving or has left"),
        "{status}: {stderr}"
    );
}

/// Returns a leader that accepts every change. After a change, `later` handles each member list
/// request, numbered from 1.
fn noting(mut later: impl FnMut(usize) -> Reaction + Send + 'static) -> FakeNode {
    let mut looks = None;
    FakeNode::alone(Box::new(move |request| match (&request.body, &mut looks) {
        (RequestBody::Members, None) => list(5, &[(3, 1)]),
        (RequestBody::Members, Some(looks)) => {
            *looks += 1;
            later(*looks)
        }
        _ => {
            looks = Some(0);
            Reaction::Respond(10, ResponseBody::MembersChanged(String::new()))
        }
    }))
}

#[test]
fn wait_for_a_committed_change_survives_a_failed_poll() {
    let node = noting(|looks| match looks {
        1 => reject(RequestError::Malformed("for a moment".to_owned())),
        _ => list(5, &[(2, 1)]),
    });
    assert_eq!(
        line(&node.address, "member remove 3 --wait"),
        (0, "OK\n".to_owned(), String::new())
    );
}

#[test]
fn committed_change_is_not_reported_as_rejected_when_the_wait_times_out() {
    let node = noting(|_| reject(RequestError::NoLeader));
    let (status, _, stderr) = line(&node.address, "member remove 3 --wait --timeout-ms 1000");
    assert!(status == 1 && stderr.contains("not complete yet"), "{status}: {stderr}");
}
