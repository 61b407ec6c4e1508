//! Changes of members whose answers are lost.

use std::time::Duration;

use kvstore::client::{Client, Error, MemberChange, Options, UnknownReason};
use kvstore::types::{Incarnation, LogIndex, NodeId, Term};
use kvstore::wire::client::{
    MemberInfo, MemberList, Request, RequestBody, RequestError, ResponseBody, SeenMembers,
};
use kvstore::wire::entry::{MemberRecord, MemberRole};

use crate::command_line::line;
use crate::fake_node::{FakeNode, Reaction, reject};

/// These nodes with these directories, as of this index.
fn list(seen: u64, members: &[(u64, u64)]) -> Reaction {
    let record = |(id, directory): &(u64, u64)| MemberRecord {
        id: NodeId(*id),
        directory: Some(Incarnation(*directory)),
        address: String::new(),
        role: MemberRole::Voter,
        goal: None,
        cluster_version: 1,
    };
    let member = |record| MemberInfo { record, state: String::new(), lag: None, version: String::new() };
    let members = members.iter().map(record).map(member).collect();
    let (summary, upgrade) = (String::new(), String::new());
    let seen = SeenMembers { term: Term(1), index: LogIndex(seen) };
    Reaction::Respond(
        10,
        ResponseBody::Members(MemberList { seen, members, summary, cluster_version: 1, upgrade }),
    )
}

/// What comes of a change whose first copy the leader takes, and dies. The other node has a later configuration, in
/// which only this node is left, with this directory, and refuses what is asked of it.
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
    let mut client = Client::connect(options.with_timeout(Duration::from_secs(5))).unwrap();
    client.change_members(change).map(|reply| reply.value)
}

#[test]
fn change_of_members_that_may_have_been_made_is_never_said_to_be_refused() {
    let remove = MemberChange::Remove { ids: vec![NodeId(3)], force: false };
    let result = after_a_lost_response(&remove, (3, 1));
    let reason = UnknownReason::LaterRejection("node 3 answers".to_owned());
    assert_eq!(result, Err(Error::Unknown { identity: None, reason }));
}

#[test]
fn change_of_members_whose_answer_was_lost_spares_who_came_since() {
    let replaced = after_a_lost_response(&MemberChange::Replace { old: NodeId(3), new: None }, (3, 2));
    assert_eq!(replaced, Ok("it is so already".to_owned()));
    let removed = after_a_lost_response(&MemberChange::Remove { ids: vec![NodeId(3)], force: false }, (3, 2));
    let Err(Error::Unknown { reason: UnknownReason::LaterRejection(why), .. }) = removed else {
        panic!("{removed:?}")
    };
    assert!(why.starts_with("another node has come in its place"), "{why}");
}

#[test]
fn forced_removal_that_crosses_another_one_is_refused_with_who_left() {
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
        status == 4 && stderr.contains("node 1 is leaving, or has left, meanwhile"),
        "{status}: {stderr}"
    );
}

/// A leader that notes each change, and what it says whenever it is asked for the members after that.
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
fn committed_change_is_waited_for_though_a_look_fails() {
    let node = noting(|looks| match looks {
        1 => reject(RequestError::Forbidden("for a moment".to_owned())),
        _ => list(5, &[(2, 1)]),
    });
    assert_eq!(line(&node.address, "member remove 3 --wait"), (0, "OK\n".to_owned(), String::new()));
}

#[test]
fn committed_change_is_never_said_to_be_refused_after_its_time() {
    let node = noting(|_| reject(RequestError::NoLeader));
    let (status, _, stderr) = line(&node.address, "member remove 3 --wait --timeout-ms 1000");
    assert!(status == 1 && stderr.contains("not as wanted yet"), "{status}: {stderr}");
}
