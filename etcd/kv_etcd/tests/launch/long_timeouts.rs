//! Tests leases with the timeouts that Kubespray sets. etcd is the control.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use kv_gateway::api::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest};
use kvstore_testkit::setup::freeze;
use rustix::process::Signal;

use crate::harness::{KV_ETCD, Member, leader, new_cluster, start_all};

/// A pause that is too short to cause an election.
const PAUSE: Duration = Duration::from_millis(4_500);

fn start(program: &str, size: usize, election_ms: u64) -> Result<Vec<Member>> {
    let mut members = new_cluster(size, |member| {
        member.program = program.into();
        let election = format!("--election-timeout={election_ms}");
        member.add_options(&["--heartbeat-interval=250", &election]);
        Ok(())
    })?;
    start_all(&mut members)?;
    Ok(members)
}

fn check_the_shortest_ttl(program: &str) -> Result<()> {
    for (election_ms, shortest) in [(1_250, 2), (2_000, 3), (5_000, 8)] {
        let members = start(program, 1, election_ms)?;
        let mut client = members[0].client()?;
        for ttl in [-1, 1, shortest, shortest + 1] {
            let granted = client.call(&LeaseGrantRequest { ttl, id: 0 })?;
            let state = client.call(&LeaseTimeToLiveRequest { id: granted.id, keys: false })?;
            assert_eq!(
                [granted.ttl, state.granted_ttl],
                [ttl.max(shortest); 2],
                "{election_ms} ms"
            );
        }
    }
    Ok(())
}

#[test]
fn shortest_ttl_follows_the_election_timeout() -> Result<()> {
    check_the_shortest_ttl(KV_ETCD)
}

#[test]
fn shortest_ttl_of_etcd_follows_the_election_timeout() -> Result<()> {
    kvstore_testkit::require_etcd();
    check_the_shortest_ttl("etcd")
}

/// Freezes the leader at the worst moment for a lease of 5 s: when its holder is about to renew it,
/// which etcd's clients do after a third of the TTL.
fn check_that_a_pause_of_the_leader_ends_no_lease(program: &str) -> Result<()> {
    let members = start(program, 3, 5_000)?;
    let leader = &members[leader(&members)?];
    let mut client = leader.client()?;
    let granted = client.call(&LeaseGrantRequest { ttl: 5, id: 0 })?;
    let ttl = Duration::from_secs(granted.ttl.try_into()?);
    assert!(ttl / 3 + PAUSE < ttl, "the holder would give up a lease of {ttl:?}");
    let renewal = LeaseKeepAliveRequest { id: granted.id };
    client.call(&renewal)?;
    thread::sleep(ttl / 3);
    freeze(leader.pid()?)?;
    thread::sleep(PAUSE);
    leader.signal(Signal::CONT)?;
    assert_eq!(client.call(&renewal)?.ttl, granted.ttl);
    Ok(())
}

#[test]
fn lease_of_five_seconds_survives_a_pause_of_the_leader() -> Result<()> {
    check_that_a_pause_of_the_leader_ends_no_lease(KV_ETCD)
}

#[test]
fn lease_of_five_seconds_survives_a_pause_of_the_leader_of_etcd() -> Result<()> {
    kvstore_testkit::require_etcd();
    check_that_a_pause_of_the_leader_ends_no_lease("etcd")
}
