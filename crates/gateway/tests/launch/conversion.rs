//! Conversions of the data directories that a real etcd has left.

use anyhow::Result;
use kv_gateway::api::StatusRequest;

use crate::harness::{new_cluster, start_all};
use crate::start::{start_etcd, stop_etcd};

#[test]
fn term_exceeds_the_highest_of_all_members_of_etcd() -> Result<()> {
    let mut members = new_cluster(2, |member| {
        member.add_options(&["--pre-vote=false", "--heartbeat-interval=20", "--election-timeout=200"]);
        Ok(())
    })?;
    start_etcd(&mut members)?;
    // The first member wins a tie between equal logs. The second raises its term in elections that fail.
    members.sort_by_cached_key(|member| member.id().ok());
    let term = members[0].client()?.call(&StatusRequest {})?.raft_term + 5;
    stop_etcd(&mut members[..1])?;
    members[1].wait_for_log(&format!("became candidate at term {term}"))?;
    stop_etcd(&mut members[1..])?;
    start_all(&mut members)?;
    for member in &members {
        assert!(member.client()?.call(&StatusRequest {})?.raft_term > term);
    }
    Ok(())
}
