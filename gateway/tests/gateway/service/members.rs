//! Tests the Cluster and Maintenance services.

use anyhow::Result;
use kv_gateway::api::{
    AlarmAction, AlarmRequest, Code, DefragmentRequest, MemberListRequest, MoveLeaderRequest, Status,
    StatusRequest,
};

use super::start;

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
    assert!(before.db_size > 0 && before.errors.is_empty() && before.version == "3.6.4", "{before:?}");

    assert_eq!(client.call(&MoveLeaderRequest { target_id: 4 }), Err(Status::BAD_LEADER_TRANSFEREE));
    client.call(&MoveLeaderRequest { target_id: 3 })?;
    assert_eq!(cluster.wait_until_whole()?, 2);
    let after = client.call(&StatusRequest {})?;
    let (old, new) = (before.header.unwrap(), after.header.unwrap());
    assert_eq!((after.leader, new.member_id), (3, 3));
    assert!(new.cluster_id != 0 && new.cluster_id == old.cluster_id && new.raft_term > old.raft_term);
    Ok(())
}

#[test]
fn alarms_and_defragmentation_do_nothing() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(1)?;
    client.call(&DefragmentRequest {})?;
    client.call(&AlarmRequest { action: AlarmAction::Get as i32 })?;
    let raise = AlarmRequest { action: AlarmAction::Activate as i32 };
    assert_eq!(client.call(&raise).unwrap_err().code, Code::UNIMPLEMENTED);
    Ok(())
}
