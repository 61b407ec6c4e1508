//! Tests the largest values that `--max-request-bytes` allows.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use kv_gateway::api::{
    Code, PutRequest, RangeRequest, RequestOp, Status, StatusRequest, TxnRequest,
    WatchCreateRequest, WatchRequest,
};
use kvstore_local_cluster::{Port, free_ports};

use crate::harness::{KV_ETCD, Member, leader, new_cluster, start_all};
use crate::snapshots::{save, start_from};
use crate::start::{start_etcd, stop_etcd};

const LIMIT: &str = "--max-request-bytes=10485760";
/// Leaves space for the key, and for the fields of a request that etcd counts too.
const VALUE_BYTES: usize = (10 << 20) - 100;

/// Returns a put of a large value that consists of `byte`.
fn put(key: &'static str, byte: u8) -> PutRequest {
    PutRequest { key: key.into(), value: vec![byte; VALUE_BYTES].into(), ..Default::default() }
}

/// Returns the byte of which a value from [`put`] consists, so that a failed assertion does not
/// print the value.
fn byte_of(value: &Bytes) -> Option<u8> {
    value.first().copied().filter(|byte| *value == vec![*byte; VALUE_BYTES])
}

fn large_keys() -> RangeRequest {
    RangeRequest { key: "large/".into(), range_end: "large0".into(), ..Default::default() }
}

/// Returns the byte of each large value that `member` has.
fn read_all(member: &Member) -> Result<Vec<Option<u8>>> {
    Ok(member.client()?.call(&large_keys())?.kvs.iter().map(|pair| byte_of(&pair.value)).collect())
}

/// Writes the values 2 and 3 with each kind of call, and checks the responses and the events.
fn write_and_watch(member: &Member) -> Result<()> {
    let mut client = member.client()?;
    let mut watch = client.open::<WatchRequest>()?;
    let create = WatchCreateRequest { key: "large/a".into(), prev_kv: true, ..Default::default() };
    client
        .send(&mut watch, &WatchRequest { create_request: Some(create), ..Default::default() })?;
    assert!(client.receive(&mut watch)?.context("no watch")?.created);
    let mut next_event = || -> Result<_> {
        let event = client.receive(&mut watch)?.and_then(|mut response| response.events.pop());
        let event = event.context("no event")?;
        Ok([event.prev_kv, event.kv].map(|pair| byte_of(&pair?.value)))
    };

    let mut writer = member.client()?;
    writer.call(&put("large/a", 1))?;
    assert_eq!(next_event()?, [None, Some(1)]);
    let replaced = writer.call(&PutRequest { prev_kv: true, ..put("large/a", 2) })?.prev_kv;
    assert_eq!(byte_of(&replaced.context("no previous pair")?.value), Some(1));
    assert_eq!(next_event()?, [Some(1), Some(2)]);
    let success = vec![
        RequestOp { request_put: Some(put("large/b", 3).into()), ..Default::default() },
        RequestOp { request_range: Some(large_keys().into()), ..Default::default() },
    ];
    let mut responses = writer.call(&TxnRequest { success, ..Default::default() })?.responses;
    let pairs =
        responses.pop().and_then(|response| response.response_range).context("no range")?.kvs;
    assert_eq!(Vec::from_iter(pairs.iter().map(|pair| byte_of(&pair.value))), [Some(2), Some(3)]);

    let with = |bytes| PutRequest { value: vec![0; bytes].into(), ..put("large/c", 0) };
    assert_eq!(writer.call(&with(10 << 20)).err(), Some(Status::REQUEST_TOO_LARGE));
    assert_eq!(
        writer.call(&with(11 << 20)).err().map(|status| status.code),
        Some(Code::RESOURCE_EXHAUSTED)
    );
    Ok(())
}

#[test]
fn large_values_survive_replication_a_restart_and_a_snapshot() -> Result<()> {
    let mut members = new_cluster(3, |member| {
        member.add_options(&[LIMIT, "--election-timeout=2000"]);
        Ok(())
    })?;
    start_all(&mut members)?;
    let leader = leader(&members)?;
    members.swap(0, leader);
    members[2].kill()?;
    write_and_watch(&members[1])?;

    // The limit does not apply to the values that a member receives from the leader, or serves.
    members[2].add_options(&["--max-request-bytes=1000"]).start()?;
    assert_eq!(read_all(&members[2])?, [Some(2), Some(3)]);
    members[2].kill()?;
    members[2].start()?;
    assert_eq!(read_all(&members[2])?, [Some(2), Some(3)]);

    let snapshot = save(&members[2])?;
    for program in ["etcd", KV_ETCD] {
        let mut restored = Member::new("restored")?;
        restored.program = program.into();
        start_from(&mut restored, &snapshot, &[])?;
        assert_eq!(read_all(&restored)?, [Some(2), Some(3)], "{program}");
    }
    Ok(())
}

#[test]
fn etcd_passes_the_same_calls_and_its_large_values_are_converted() -> Result<()> {
    let mut members = [Member::new("m")?];
    members[0].add_options(&[LIMIT]);
    start_etcd(&mut members)?;
    write_and_watch(&members[0])?;
    stop_etcd(&mut members)?;
    members[0].start()?;
    assert_eq!(read_all(&members[0])?, [Some(2), Some(3)]);
    Ok(())
}

/// Copies from `from` to `to` at less than 4 MiB per second, and then closes both.
fn copy_slowly(mut from: &TcpStream, mut to: &TcpStream) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer)
        && to.write_all(&buffer[..count]).is_ok()
    {
        thread::sleep(Duration::from_secs_f64(count as f64 / f64::from(4 << 20)));
    }
    _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}

/// Forwards the connections to `port` slowly to the local port `target`, until the process exits.
fn forward_slowly(port: &Port, target: u16) -> io::Result<()> {
    let listener = TcpListener::bind(("127.0.0.1", port.number()))?;
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(("127.0.0.1", target)) else { continue };
            thread::spawn(move || {
                thread::scope(|scope| {
                    scope.spawn(|| copy_slowly(&near, &far));
                    copy_slowly(&far, &near);
                });
            });
        }
    });
    Ok(())
}

/// The follower relays the put, so its heartbeat responses wait behind the value. Then the leader's
/// heartbeats do. Each way takes more than twice the longest election timeout.
#[test]
fn large_value_on_a_slow_link_causes_no_election() -> Result<()> {
    let mut members = [Member::new("m0")?, Member::new("m1")?];
    let ports = free_ports(2)?;
    let url = |index: usize| format!("http://127.0.0.1:{}", ports[index].number());
    for (index, member) in members.iter_mut().enumerate() {
        forward_slowly(&ports[index], member.peer_port.number())?;
        member.add_options(&[LIMIT, "--heartbeat-interval=50", "--election-timeout=600"]);
        member.add_options(&["--initial-advertise-peer-urls", &url(index)]);
        member.add_options(&["--initial-cluster", &format!("m0={},m1={}", url(0), url(1))]);
    }
    start_all(&mut members)?;
    let mut client = members[1 - leader(&members)?].client()?;
    let term = client.call(&StatusRequest {})?.raft_term;
    client.call_with(&put("large/a", 1), &[("grpc-timeout", "60S")])?;
    assert_eq!(client.call(&StatusRequest {})?.raft_term, term);
    Ok(())
}
