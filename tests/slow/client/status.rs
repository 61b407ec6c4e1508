//! Tests the table and the summary line of `kv_client status`.

use std::time::{Duration, Instant};

use kvstore_core::types::{ClusterId, LogIndex, NodeId, Term};
use kvstore_protocol::client::{
    NodeStatus, RequestBody, RequestError, ResponseBody, RoleName, Warning, WarningKind,
};
use kvstore_protocol::hello::MemberAddress;
use kvstore_testkit::stalls::StallWatch;

use crate::command_line::line;
use crate::fake_node::{FakeNode, Reaction, Store, reject, unused_address};

/// Returns a node that reports a leader's status as modified by `change`. It responds to member
/// list requests with `NoLeader`.
fn node(change: impl Fn(&mut NodeStatus) + Send + 'static) -> FakeNode {
    let mut store = Store::default();
    FakeNode::alone(Box::new(move |request| match store.react(&request.body) {
        Reaction::Respond(revision, ResponseBody::Status(mut status)) => {
            change(&mut status);
            Reaction::Respond(revision, ResponseBody::Status(status))
        }
        _ if request.body == RequestBody::Members => reject(RequestError::NoLeader),
        other => other,
    }))
}

fn members(members: &[(u64, &str)]) -> Vec<MemberAddress> {
    let member =
        |(id, address): &(u64, &str)| MemberAddress { id: NodeId(*id), address: (*address).into() };
    members.iter().map(member).collect()
}

#[test]
fn status_is_a_table_that_lines_up() {
    let node = Store::node();
    let (status, stdout, _) = line(&node.address, "status");
    let address = &node.address;
    let expected = format!(
        "node 1 leads\n\
         ID  ADDRESS          ROLE    TERM  LEADER  COMMIT  APPLIED  LAST  LAG  FREE      VERSION\n\
         1   {address}  leader  5     1       12      11       13    1    3072 MiB  0.4.0\n"
    );
    assert_eq!((status, stdout), (0, expected));
}

#[test]
fn status_asks_a_member_whose_address_only_another_node_knows() {
    let with = |id, members: Vec<MemberAddress>| {
        let role = if id == 1 { RoleName::Leader } else { RoleName::Follower };
        node(move |status| {
            (status.id, status.role, status.members) = (NodeId(id), role, members.clone())
        })
    };
    let gone = unused_address();
    let fourth = with(4, Vec::new());
    let second = with(2, members(&[(1, ""), (3, &gone), (4, &fourth.address)]));
    let first = with(1, members(&[(1, ""), (2, &second.address), (3, ""), (4, "")]));
    let (status, stdout, stderr) = line(&first.address, "status");
    let rows: Vec<Vec<&str>> =
        stdout.lines().map(|row| row.split_whitespace().take(3).collect()).collect();
    assert_eq!((status, stdout.lines().count()), (0, 6), "{stdout}{stderr}");
    assert_eq!(
        stdout.lines().next(),
        Some("node 1 leads; node 3 is unreachable (connection refused)")
    );
    assert_eq!(rows[4], ["3", &gone, "unreachable"]);
    assert_eq!(rows[5], ["4", &fourth.address, "follower"]);
}

#[test]
fn status_does_not_wait_for_a_node_that_refuses_the_connection() {
    let gone = unused_address();
    let first = node(move |status| status.members = members(&[(1, ""), (2, &gone)]));
    let stalls = StallWatch::start();
    let began = Instant::now();
    let (status, stdout, _) = line(&first.address, "status");
    let took = began.elapsed();
    let stalled = stalls.stop();
    assert!(
        status == 0 && stdout.contains("node 2 is unreachable (connection refused)"),
        "{stdout}"
    );
    assert!(took < Duration::from_millis(500) + stalled, "it took {took:?}");
}

#[test]
fn status_advises_adding_an_empty_node_that_only_lists_itself() {
    let outside = node(|status| {
        status.cluster = Err("node 2 is in a cluster already".into());
        (status.role, status.term, status.leader) = (RoleName::Follower, Term(0), None);
        status.members = members(&[(1, "")]);
    });
    let restored = node(|status| {
        (status.id, status.leader) = (NodeId(2), Some(NodeId(2)));
        status.members = members(&[(2, "")]);
    });
    let (_, stdout, _) = line(&format!("{},{}", outside.address, restored.address), "status");
    assert!(stdout.contains("node 1 is not a member: `kv_client member add`"), "{stdout}");
}

#[test]
fn status_does_not_trust_an_emptied_node_that_responds_first() {
    let outside = node(|status| {
        status.cluster = Err("node 2 is in a cluster already".into());
        (status.role, status.term, status.leader) = (RoleName::Follower, Term(0), None);
    });
    let emptied = outside.address.clone();
    let leader = node(move |status| {
        (status.id, status.leader) = (NodeId(2), Some(NodeId(2)));
        status.members = members(&[(1, &emptied), (2, "")]);
    });
    let both = format!("{},{}", outside.address, leader.address);
    let (status, stdout, stderr) = line(&both, "status");
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!((status, lines.len(), stderr.as_str()), (0, 4, ""), "{stdout}");
    assert_eq!(
        lines[0],
        "node 2 leads; node 1 has an empty data directory: mount its disk, or run \
         `kv_client member replace` and start it with --peers"
    );
    assert!(lines[2].contains("no-cluster") && lines[3].contains("leader"), "{stdout}");

    let (status, stdout, stderr) = line(&outside.address, "status");
    assert_eq!((status, stdout.lines().count()), (1, 2), "{stdout}");
    assert_eq!(stderr, "kv_client: node 1 is in no cluster: node 2 is in a cluster already\n");
}

#[test]
fn status_names_a_member_without_a_leader() {
    let alone = node(|status| {
        (status.role, status.leader, status.members) =
            (RoleName::PreCandidate, None, members(&[(1, ""), (2, "")]));
    });
    let leader = node(|status| {
        (status.id, status.leader, status.members) =
            (NodeId(2), Some(NodeId(2)), members(&[(1, ""), (2, "")]));
    });
    let (status, stdout, _) = line(&format!("{},{}", alone.address, leader.address), "status");
    assert_eq!(status, 0);
    assert!(
        stdout.starts_with("node 2 leads; node 1 has no leader: see its log for the reason\n"),
        "{stdout}"
    );
}

#[test]
fn status_reports_a_reachable_node_with_a_wrong_advertised_address() {
    let reported = unused_address();
    let advertised = reported.clone();
    let forwarded = node(move |status| status.members = members(&[(1, &advertised)]));
    let (status, stdout, _) = line(&forwarded.address, "status");
    assert!(status == 0 && !stdout.contains("unreachable"), "{stdout}");
    let sentence = format!(
        "node 1 leads; node 1 responds at {}, but cannot be reached at its advertised address \
         {reported} (connection refused): correct that address\n",
        forwarded.address
    );
    assert!(stdout.starts_with(&sentence), "{stdout}");
}

#[test]
fn status_reports_a_member_address_used_by_another_cluster() {
    let theirs = node(|status| (status.id, status.cluster) = (NodeId(3), Ok(ClusterId(8))));
    let there = theirs.address.clone();
    let ours = node(move |status| status.members = members(&[(1, ""), (3, &there)]));
    let (status, _, stderr) = line(&ours.address, "status");
    let reported = "node 3 is unreachable (node 3 of another cluster responds at that address)";
    assert!(status == 1 && stderr.contains(reported), "{status}: {stderr}");
}

#[test]
fn status_of_two_clusters_names_the_leader_of_each_and_counts_lag_within_each() {
    let alone = node(|status| {
        (status.cluster, status.commit, status.applied) =
            (Ok(ClusterId(8)), LogIndex(2), LogIndex(2))
    });
    let other = node(|status| (status.id, status.leader) = (NodeId(2), Some(NodeId(2))));
    let (status, stdout, stderr) = line(&format!("{},{}", alone.address, other.address), "status");
    for (node, leader) in [(&alone, 1), (&other, 2)] {
        assert!(
            stderr.contains(&format!("one at {} (node {leader} leads)", node.address)),
            "{stderr}"
        );
    }
    let lags: Vec<_> = stdout.lines().filter_map(|row| row.split_whitespace().nth(8)).collect();
    assert_eq!((status, lags), (1, vec!["LAG", "0", "1"]), "{stdout}");
}

#[test]
fn missing_majority_error_names_only_members() {
    let survivor = node(|status| status.members = members(&[(1, ""), (2, ""), (3, "")]));
    let outsider =
        node(|status| (status.id, status.cluster) = (NodeId(9), Err("not invited".into())));
    let both = format!("{},{}", survivor.address, outsider.address);
    let (status, _, stderr) = line(&both, "member list --timeout-ms 1000");
    let reported = "no majority of the members responds: nodes 2 and 3 cannot be reached. Start";
    assert!(status == 4 && stderr.contains(reported), "{status}: {stderr}");
}

#[test]
fn status_of_a_node_that_does_not_sync_warns() {
    let unsafe_node = node(|status| status.disk.fsync = false);
    let (_, stdout, _) = line(&unsafe_node.address, "status");
    assert!(stdout.contains("runs with --unsafe-no-fsync"), "{stdout}");
    let sound = Store::node();
    assert!(!line(&sound.address, "status").1.contains("WARNING"));
}

#[test]
fn status_puts_a_full_store_above_slowness_and_names_the_leader() {
    let node = node(|status| {
        let message = "a member is slow".into();
        status.warnings = vec![Warning { kind: WarningKind::Slow, member: NodeId(1), message }];
        status.quota.alarm = "the store is full".into();
        status.names.insert(NodeId(1), "m1");
    });
    let (_, stdout, _) = line(&node.address, "status");
    let lines = Vec::from_iter(stdout.lines());
    assert_eq!(lines[2].split_whitespace().nth(4), Some("m1"), "{stdout}");
    assert_eq!(lines[3..], ["WARNING: the store is full", "WARNING: a member is slow"]);
}

#[test]
fn status_shows_warnings_and_still_succeeds() {
    let warning =
        Warning { kind: WarningKind::Slow, member: NodeId(2), message: "node 2\nis slow".into() };
    let node = node(move |status| status.warnings = vec![warning.clone()]);
    let (status, stdout, _) = line(&node.address, "status");
    assert_eq!((status, stdout.lines().last()), (0, Some("WARNING: node 2 is slow")));
    let json: serde_json::Value =
        serde_json::from_str(&line(&node.address, "--json status").1).unwrap();
    let expected =
        serde_json::json!([{ "kind": "slow", "member": 2, "message": "node 2\nis slow" }]);
    assert_eq!(json["nodes"][0]["warnings"], expected);
}
