//! Tests the Cluster and Maintenance services.

use anyhow::Result;
use kv_gateway::api::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmType, Code, DefragmentRequest, DeleteRangeRequest,
    HealthCheckRequest, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, ServingStatus, Status,
    StatusRequest,
};
use kvstore_testkit::setup::{CALM, bootstrapped, bootstrapped_with};

use super::{put, put_op, start, txn};
use crate::harness::Gateway;

#[test]
fn advertised_urls_are_spread_over_the_members() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let gateway =
        Gateway::start_with(&cluster, &["--advertise", "http://a.test:1,http://b.test:1"])?;
    let members = gateway.client()?.call(&MemberListRequest { linearizable: true })?.members;
    let urls: Vec<_> = members.into_iter().map(|member| member.client_urls).collect();
    // Each of the three members needs a URL, so one is repeated.
    assert_eq!(urls, [["http://a.test:1"], ["http://b.test:1"], ["http://a.test:1"]]);
    Ok(())
}

#[test]
fn gateway_claims_to_be_the_leader_and_can_move_it() -> Result<()> {
    let (cluster, gateway, mut client) = start(3)?;
    let members = client.call(&MemberListRequest { linearizable: true })?.members;
    assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2, 3]);
    for member in members {
        // The Go client ignores a member that has no name or is a learner.
        assert!(!member.name.is_empty() && !member.is_learner, "{member:?}");
        assert_eq!(member.client_urls, [gateway.url()]);
    }
    let before = client.call(&StatusRequest {})?;
    assert_eq!((before.leader, before.header.as_ref().unwrap().member_id), (1, 1));
    assert!(
        before.db_size > 0 && before.errors.is_empty() && before.version == "3.6.4",
        "{before:?}"
    );

    assert_eq!(
        client.call(&MoveLeaderRequest { target_id: 4 }),
        Err(Status::BAD_LEADER_TRANSFEREE)
    );
    client.call(&MoveLeaderRequest { target_id: 3 })?;
    assert_eq!(cluster.wait_until_whole()?, 2);
    let after = client.call(&StatusRequest {})?;
    let old = before.header.unwrap();
    let new = after.header.unwrap();
    assert_eq!((after.leader, new.member_id), (3, 3));
    assert!(
        new.cluster_id != 0 && new.cluster_id == old.cluster_id && new.raft_term > old.raft_term
    );
    Ok(())
}

#[test]
fn defragmentation_does_nothing_and_no_alarm_can_be_raised() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(1)?;
    client.call(&DefragmentRequest {})?;
    client.call(&AlarmRequest { action: AlarmAction::Get as i32, ..Default::default() })?;
    let raise = AlarmRequest { action: AlarmAction::Activate as i32, ..Default::default() };
    assert_eq!(client.call(&raise).unwrap_err().code, Code::UNIMPLEMENTED);
    Ok(())
}

#[test]
fn full_store_raises_an_alarm_that_ends_once_keys_are_deleted() -> Result<()> {
    let cluster = bootstrapped_with(1, &[&CALM[..], &["--max-data-bytes", "1048576"]].concat())?;
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    let list = AlarmRequest { action: AlarmAction::Get as i32, ..Default::default() };
    let value = "x".repeat(1_000_000);
    client.call(&put("a", &value))?;
    assert_eq!(client.call(&put("b", &value)), Err(Status::NO_SPACE));
    assert_eq!(client.call(&txn([put_op(put("b", &value))])), Err(Status::NO_SPACE));
    client.call(&AlarmRequest { action: AlarmAction::Deactivate as i32, ..Default::default() })?;
    assert_eq!(
        client.call(&list)?.alarms,
        [AlarmMember { member_id: 1, alarm: AlarmType::NoSpace as i32 }]
    );
    let status = client.call(&StatusRequest {})?;
    assert_eq!((status.db_size / 1_000, status.db_size_quota), (1_000, 1 << 20));
    assert_eq!(status.errors, ["memberID:1 alarm:NOSPACE "]);
    assert_eq!(client.call(&HealthCheckRequest::default())?.status, ServingStatus::Serving as i32);

    client.call(&DeleteRangeRequest { key: "a".into(), ..DeleteRangeRequest::default() })?;
    assert_eq!(client.call(&list)?.alarms, []);
    client.call(&put("b", &value))?;
    Ok(())
}

#[test]
fn standalone_gateway_does_not_change_the_members() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let gateway = Gateway::start_with(&cluster, &[])?;
    let mut client = gateway.client()?;
    for status in [
        client.call(&MemberAddRequest::default()).unwrap_err(),
        client.call(&MemberPromoteRequest::default()).unwrap_err(),
        client.call(&MemberUpdateRequest::default()).unwrap_err(),
        client.call(&MemberRemoveRequest::default()).unwrap_err(),
    ] {
        assert!(
            status.code == Code::UNIMPLEMENTED
                && status.message.contains("change the members at a node"),
            "{status}"
        );
    }
    Ok(())
}
