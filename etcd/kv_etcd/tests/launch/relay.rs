//! Tests calls on a follower, and that a member's gateway is the only way to its node.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use anyhow::{Context, Result};
use kv_gateway::api::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    PutRequest, RangeRequest, Status, WatchCreateRequest, WatchRequest,
};
use kvstore_local_cluster::{TIMEOUT, free_ports};
use kvstore_protocol::hello::ClientHello;
use kvstore_wire::Writer;
use kvstore_wire::frame::{self, FrameKind};
use rustix::process::Signal;

use crate::harness::{Member, leader, new_cluster, running, start_all};
use crate::users::{add_user, log_in, set_root_password};

const KEY: &str = "key";

/// Starts three members, and returns them with the leader first.
fn leader_first() -> Result<Vec<Member>> {
    let mut members = running(3)?;
    let leader = leader(&members)?;
    members.swap(0, leader);
    Ok(members)
}

fn put(bytes: usize) -> PutRequest {
    PutRequest {
        key: KEY.into(),
        value: vec![b'x'; bytes].into(),
        prev_kv: true,
        ..Default::default()
    }
}

/// Returns how often [`KEY`] has been written, according to a serializable read.
fn local_version(member: &Member) -> Result<i64> {
    let range = RangeRequest { key: KEY.into(), serializable: true, ..Default::default() };
    Ok(member.client()?.call(&range)?.kvs.first().map_or(0, |pair| pair.version))
}

/// Starts `count` concurrent puts, runs `fault` once the first has finished, and checks that all
/// succeed.
fn put_many(
    member: &Member,
    count: usize,
    bytes: usize,
    fault: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let mut client = member.client()?;
    let first = client.start(&put(bytes), &[])?;
    let others =
        (1..count).map(|_| client.start(&put(bytes), &[])).collect::<Result<Vec<_>, _>>()?;
    client.finish(first)?;
    fault()?;
    Ok(others.into_iter().try_for_each(|call| client.finish(call).map(drop))?)
}

#[test]
fn follower_carries_many_calls_and_large_values() -> Result<()> {
    let members = leader_first()?;
    put_many(&members[1], 256, 100, || Ok(()))?;
    put_many(&members[1], 8, 1_500_000, || Ok(()))?;
    assert_eq!(local_version(&members[1])?, 256 + 8);
    Ok(())
}

/// Promise: Exactly-once writes.
#[test]
fn puts_on_a_follower_are_applied_once_if_the_leader_dies_or_freezes() -> Result<()> {
    for signal in [Signal::KILL, Signal::STOP] {
        let members = leader_first()?;
        put_many(&members[1], 256, 2_000, || members[0].signal(signal))?;
        members[1].put(KEY, "last")?;
        assert_eq!(local_version(&members[1])?, 256 + 1, "{signal:?}");
    }
    Ok(())
}

/// Promise: Local reads of `kv_etcd`.
#[test]
fn follower_reads_its_writes_and_serves_them_without_a_leader() -> Result<()> {
    let mut members = leader_first()?;
    let mut revision = 0;
    for version in 1..=20 {
        revision = members[1].put(KEY, "")?;
        assert_eq!(local_version(&members[1])?, version);
    }
    let id = members[1].id()?;
    assert_ne!(id, members[0].id()?);
    members[2].kill()?;
    members[0].kill()?;
    assert_eq!((local_version(&members[1])?, members[1].id()?), (20, id));

    // The starts are the current revision, one in the future, and one in the past.
    let mut client = members[1].client()?;
    let mut stream = client.open::<WatchRequest>()?;
    for start_revision in [0, revision + 2, revision] {
        let create = WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
        let create = WatchRequest { create_request: Some(create), ..Default::default() };
        client.send(&mut stream, &create)?;
        let response = client.receive(&mut stream)?.context("the stream has ended")?;
        assert!(response.created && !response.canceled, "{response:?}");
        assert_eq!(response.header.map(|header| header.revision), Some(revision));
    }

    // Each watch gets every event from its start on, once the member has a leader again.
    members[0].start()?;
    for _ in 0..2 {
        members[0].put(KEY, "")?;
    }
    let mut offsets = [Vec::new(), Vec::new(), Vec::new()];
    while offsets.iter().any(|offsets| offsets.last() != Some(&2)) {
        let response = client.receive(&mut stream)?.context("the stream has ended")?;
        let pairs = response.events.iter().filter_map(|event| event.kv.as_ref());
        offsets[usize::try_from(response.watch_id)?]
            .extend(pairs.map(|pair| pair.mod_revision - revision));
    }
    assert_eq!(offsets, [vec![1, 2], vec![2], vec![0, 1, 2]]);
    Ok(())
}

/// Promise: Permissions.
#[test]
fn tokens_leases_and_permissions_apply_on_every_member() -> Result<()> {
    let mut members = new_cluster(3, set_root_password)?;
    start_all(&mut members)?;
    [KEY, "other"].iter().try_for_each(|name| add_user(&members[0], name))?;
    let mut first = members[0].client()?;
    let owner = log_in(&members[0], KEY)?;
    let other = log_in(&members[0], "other")?;
    let owner = &[("token", owner.as_str())];
    let other = &[("token", other.as_str())];
    let id = first.call_with(&LeaseGrantRequest { ttl: 600, id: 0 }, owner)?.id;
    for member in &members {
        let mut client = member.client()?;
        client.call_with(&PutRequest { lease: id, ..put(1) }, owner)?;
        assert_eq!(
            client.call_with(&LeaseTimeToLiveRequest { id, keys: true }, owner)?.keys,
            [KEY]
        );
        let mut renewals = client.open_with(owner)?;
        client.send(&mut renewals, &LeaseKeepAliveRequest { id })?;
        assert_eq!(client.receive(&mut renewals)?.context("the stream has ended")?.ttl, 600);
        assert_eq!(client.call_with(&put(1), other), Err(Status::PERMISSION_DENIED));
        // This check depends on the lease's keys, so it needs the caller's identity in the log.
        assert_eq!(
            client.call_with(&LeaseRevokeRequest { id }, other),
            Err(Status::PERMISSION_DENIED)
        );
    }
    Ok(())
}

#[test]
fn every_peer_listener_rejects_clients_and_http() -> Result<()> {
    let mut member = Member::new("m0")?;
    let second = free_ports(1)?.remove(0);
    let urls = format!("{},http://127.0.0.1:{}", member.peer_url(), second.number());
    member.add_options(&["--listen-peer-urls", &urls]).start()?;
    let mut hello = Writer::new();
    frame::encode(FrameKind::ClientHello, &mut hello, |out| ClientHello::CURRENT.encode(out));
    for port in [member.peer_port.number(), second.number()] {
        for request in [hello.as_slice(), b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n"] {
            let mut stream = TcpStream::connect(("127.0.0.1", port))?;
            let mut response = Vec::new();
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(request)?;
            stream.shutdown(Shutdown::Write)?;
            stream.read_to_end(&mut response)?;
            let response = String::from_utf8_lossy(&response);
            assert!(response.contains("this port serves only cluster members"), "{response}");
        }
    }
    Ok(())
}
