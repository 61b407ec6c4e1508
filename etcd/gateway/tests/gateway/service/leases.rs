//! Tests the Lease service. A number such as #13690 is that of a bug in etcd.

use anyhow::Result;
use kv_gateway::api::{
    LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseStatus,
    LeaseTimeToLiveRequest, PutRequest, Status,
};
use kvstore_testkit::setup::{bootstrapped_with, eventually};

use super::{bytes, get, grant, put, revision, start};
use crate::harness::Gateway;

#[test]
fn lease_granted_through_one_gateway_is_served_by_another() -> Result<()> {
    let (cluster, _gateway, mut first) = start(3)?;
    let other_gateway = Gateway::start(&cluster)?;
    let mut second = other_gateway.client()?;
    // #13676: an id may be negative.
    let granted = first.call(&grant(-7, 600))?;
    assert_eq!((granted.id, granted.ttl, revision(&granted.header)), (-7, 600, 1));
    // #13690: a renewal must not overtake its grant.
    let renewed = second.call(&LeaseKeepAliveRequest { id: -7 })?;
    assert_eq!((renewed.id, renewed.ttl), (-7, 600));
    assert_eq!(renewed.header.unwrap().cluster_id, granted.header.unwrap().cluster_id);

    first.call(&PutRequest { lease: -7, ..put("k", "v") })?;
    let state = second.call(&LeaseTimeToLiveRequest { id: -7, keys: true })?;
    assert_eq!((state.id, state.granted_ttl, state.keys), (-7, 600, vec![bytes("k")]));
    assert!((1..=600).contains(&state.ttl), "{}", state.ttl);
    assert_eq!(second.call(&LeaseLeasesRequest {})?.leases, [LeaseStatus { id: -7 }]);
    assert_eq!(revision(&second.call(&LeaseRevokeRequest { id: -7 })?.header), 3);
    assert_eq!(first.call(&get("k"))?.count, 0);
    Ok(())
}

#[test]
fn ttl_is_checked_and_only_some_calls_fail_for_an_unknown_lease() -> Result<()> {
    let cluster = bootstrapped_with(1, &[])?;
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    assert_eq!(client.call(&grant(1, 9_000_000_000))?.ttl, 9_000_000_000);
    assert_eq!(client.call(&grant(1, 9_000_000_001)), Err(Status::LEASE_TTL_TOO_LARGE));
    assert_eq!(client.call(&grant(1, 60)), Err(Status::LEASE_EXISTS));
    assert_eq!(client.call(&LeaseRevokeRequest { id: 2 }), Err(Status::LEASE_NOT_FOUND));

    let short = client.call(&grant(0, -5))?;
    assert!(short.id > 0 && short.ttl == 2, "{short:?}");
    let state = LeaseTimeToLiveRequest { id: short.id, keys: false };
    let ended = eventually("the lease's expiry", || {
        client.call(&state).ok().filter(|state| state.ttl == -1)
    })?;
    assert_eq!((ended.id, ended.granted_ttl), (short.id, 0));
    let renewed = client.call(&LeaseKeepAliveRequest { id: short.id })?;
    assert_eq!((renewed.id, renewed.ttl), (short.id, 0));
    Ok(())
}

#[test]
fn shortest_ttl_follows_the_election_timeout_of_the_nodes() -> Result<()> {
    let cluster = bootstrapped_with(1, &["--election-ms=5000-10000"])?;
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    for (asked, granted) in [(5, 8), (8, 8), (9, 9)] {
        assert_eq!(client.call(&grant(0, asked))?.ttl, granted);
    }
    Ok(())
}

#[test]
fn keep_alive_responses_are_in_the_order_of_their_requests() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(3)?;
    client.call(&grant(1, 600))?;
    client.call(&grant(2, 700))?;
    // There are more of them than a stream may have outstanding.
    let expected = [(1, 600), (3, 0), (2, 700)].repeat(200);
    let mut stream = client.open()?;
    for &(id, _) in &expected {
        client.send(&mut stream, &LeaseKeepAliveRequest { id })?;
    }
    for renewal in expected {
        assert_eq!(
            client.receive(&mut stream)?.map(|response| (response.id, response.ttl)),
            Some(renewal)
        );
    }
    Ok(())
}
