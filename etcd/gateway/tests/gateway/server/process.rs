//! The limits that all connections share, and the shutdown.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use anyhow::{Error, Result};
use kv_gateway::api::{
    Code, Compare, LeaseGrantRequest, LeaseKeepAliveRequest, Method, PutRequest, RangeRequest,
    Status, TxnRequest, WatchCreateRequest, WatchRequest,
};
use kv_gateway::server::limits::{
    CONNECTION_UNSENT_BYTES, OVER_BUDGET_GRACE, PROGRESS_BYTES, READING_TIME,
};
use kvstore_client::unstable::Admin;
use kvstore_protocol::client::Operation;
use kvstore_testkit::setup;
use rustix::process::{Signal, kill_process};

use super::frames;
use super::json::Http;
use crate::harness::Gateway;
use crate::session::Session;

fn put(key: &'static str, value_bytes: usize) -> PutRequest {
    PutRequest { key: key.into(), value: vec![0; value_bytes].into(), ..PutRequest::default() }
}

#[test]
fn calls_that_hold_the_memory_budget_are_ended_and_others_are_not() -> Result<()> {
    // The holders must fill it before their calls time out, even on a busy machine.
    const BUDGET: u64 = 32 << 20;
    let (cluster, _) = setup::running(1)?;
    let gateway = Gateway::start_with(&cluster, &["--limit", &format!("buffer-bytes={BUDGET}")])?;
    let mut client = gateway.client()?;
    let mut http = Http::connect(&gateway)?;
    let id = client.call(&LeaseGrantRequest { ttl: 600, id: 0 })?.id;
    let mut renewals = client.open::<LeaseKeepAliveRequest>()?;

    // Each of these connections fills the window of 200 streams with an incomplete request, which
    // is 13 MiB.
    let mut holders = Vec::new();
    let data = |stream| {
        frames::frame(
            frames::DATA,
            0,
            stream,
            &[&frames::prefix(1 << 20)[..], &[0; 16_378]].concat(),
        )
    };
    for _ in 0..3 {
        let mut socket = TcpStream::connect(("127.0.0.1", gateway.port()))?;
        socket.write_all(&frames::preface())?;
        // A write fails once the gateway has closed the connection.
        _ = frames::streams(200).try_for_each(|stream| {
            socket.write_all(&[frames::open(stream, Method::Put), data(stream).repeat(4)].concat())
        });
        holders.push(socket);
        client.send(&mut renewals, &LeaseKeepAliveRequest { id })?;
        assert_eq!(client.receive(&mut renewals)?.map(|renewal| renewal.id), Some(id));
    }
    http.await_metric("kv_gateway_evicted_calls_total", |count| count > 0)?;
    http.await_metric("kv_gateway_held_bytes", |bytes| bytes < BUDGET)?;
    client.call(&put("a", 1))?;

    drop((holders, renewals, client));
    http.await_metric("kv_gateway_connections", |count| count == 1)?;
    http.await_metric("kv_gateway_held_bytes", |bytes| bytes < 4 << 10)
}

#[test]
fn a_thousand_large_gets_that_are_never_read_hold_little_memory() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    let mut http = Http::connect(&gateway)?;
    client.call(&put("large", 1_500_000))?;
    let get = RangeRequest { key: "large".into(), ..RangeRequest::default() };
    let gets: Vec<u8> =
        frames::streams(1_000).flat_map(|stream| frames::call(stream, &get)).collect();
    let mut socket = TcpStream::connect(("127.0.0.1", gateway.port()))?;
    socket.write_all(&[frames::preface(), gets].concat())?;

    http.await_metric("kv_gateway_held_bytes", |bytes| bytes >= CONNECTION_UNSENT_BYTES as u64)?;
    client.call(&put("a", 1))?;
    http.await_metric("kv_gateway_held_bytes", |bytes| bytes < 2 * CONNECTION_UNSENT_BYTES as u64)?;
    http.await_metric("kv_gateway_evicted_calls_total", |count| count == 0)
}

#[test]
fn pages_that_many_connections_request_in_one_turn_hold_little_memory() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let gateway = Gateway::start_with(&cluster, &["--limit", "buffer-bytes=8000000"])?;
    let mut http = Http::connect(&gateway)?;
    let connect = |_| TcpStream::connect(("127.0.0.1", gateway.port()));
    let mut sockets = (0..16).map(connect).collect::<Result<Vec<_>, _>>()?;
    http.await_metric("kv_gateway_connections", |count| count == 17)?;
    let before = gateway.peak_mib()?;

    // In HPACK, the first three bytes mean `GET`, `http` and a path.
    let head = b"\x82\x86\x04\x08/metrics";
    let flags = frames::END_HEADERS | frames::END_STREAM;
    let gets =
        frames::streams(1_000).flat_map(|id| frames::frame(frames::HEADERS, flags, id, head));
    let requests = [frames::preface(), gets.collect()].concat();
    kill_process(gateway.pid(), Signal::STOP)?;
    sockets.iter_mut().try_for_each(|socket| socket.write_all(&requests))?;
    kill_process(gateway.pid(), Signal::CONT)?;

    http.await_metric("kv_gateway_evicted_calls_total", |count| count > 0)?;
    let peak = gateway.peak_mib()?;
    assert!(peak < before + 56, "the memory rose from {before} to {peak} MiB");
    Ok(())
}

/// Promise: Large results.
#[test]
fn callers_that_keep_reading_are_not_closed_although_their_results_exceed_the_budget() -> Result<()>
{
    let (cluster, _) = setup::running(1)?;
    let gateway = Gateway::start_with(&cluster, &["--limit", "buffer-bytes=5000000"])?;
    let native = cluster.client()?;
    let mut http = Http::connect(&gateway)?;
    (0..12).try_for_each(|key| native.put(format!("k{key}"), vec![0; 1 << 20]).map(drop))?;
    let first = |limit| RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        limit,
        ..RangeRequest::default()
    };

    // These results count against `result-bytes`.
    let mut callers = Vec::new();
    for _ in 0..3 {
        let mut client = gateway.client()?;
        let mut call = client.open()?;
        client.send(&mut call, &first(12))?;
        callers.push((client, call));
    }
    for (mut client, mut call) in callers {
        assert_eq!(client.receive(&mut call)?.map(|range| range.kvs.len()), Some(12));
    }

    // This one counts against the budget. Its caller reads less than half of it in two grace
    // periods.
    let mut slow = TcpStream::connect(("127.0.0.1", gateway.port()))?;
    slow.write_all(&[frames::preface(), frames::call(1, &first(7))].concat())?;
    http.await_metric("kv_gateway_held_bytes", |bytes| bytes > 7 << 20)?;
    let began = Instant::now();
    while began.elapsed() < 2 * OVER_BUDGET_GRACE {
        slow.write_all(
            &[0, 1].map(|stream| frames::window_update(stream, PROGRESS_BYTES as u32)).concat(),
        )?;
        slow.read_exact(&mut vec![0; PROGRESS_BYTES])?;
        std::thread::sleep(OVER_BUDGET_GRACE / 20);
    }
    http.await_metric("kv_gateway_evicted_calls_total", |count| count == 0)
}

#[test]
fn slow_reader_that_makes_all_clients_wait_loses_its_call() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    // The result is between 1.5 and 2 times as large.
    let gateway = Gateway::start_with(&cluster, &["--limit", "buffer-bytes=4400000"])?;
    let native = cluster.client()?;
    let mut http = Http::connect(&gateway)?;
    (0..7).try_for_each(|key| native.put(format!("k{key}"), vec![0; 1 << 20]).map(drop))?;
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    let began = Instant::now();
    let mut slow = TcpStream::connect(("127.0.0.1", gateway.port()))?;
    slow.write_all(&[frames::preface(), frames::call(1, &all)].concat())?;
    let mut received = Vec::new();
    let mut is_reset = || -> Result<bool> {
        std::thread::sleep(READING_TIME / 20);
        slow.write_all(
            &[0, 1].map(|stream| frames::window_update(stream, PROGRESS_BYTES as u32)).concat(),
        )?;
        let mut buffer = vec![0; 4 * PROGRESS_BYTES];
        let count = slow.read(&mut buffer)?;
        received.extend_from_slice(&buffer[..count]);
        Ok(frames::parse(&received).iter().any(|(kind, ..)| *kind == frames::RST_STREAM))
    };
    let mut rounds = 0;
    while !is_reset()? {
        rounds += 1;
        assert!(rounds < 100, "the caller has read most of its result");
    }
    assert!(began.elapsed() >= READING_TIME, "the caller had no time to read");
    http.await_metric("kv_gateway_evicted_calls_total", |count| count == 1)
}

#[test]
fn unread_watches_beyond_the_budget_end_and_their_connection_keeps_working() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let mut gateway = Gateway::start_with(&cluster, &["--limit", "buffer-bytes=1000000"])?;
    let mut http = Http::connect(&gateway)?;
    let mut proxy = Session::anonymous(gateway.client()?);
    let _unread = (0..12).map(|_| proxy.watch("a")).collect::<Result<Vec<_>>>()?;
    let mut read = proxy.watch("a")?;
    for _ in 0..150 {
        proxy.call(&put("a", 10_000))?;
        assert_eq!(proxy.next_events(&mut read)?, 1);
    }
    http.await_metric("kv_gateway_evicted_calls_total", |count| count > 0)?;
    gateway.wait_for_log("to stay within the limit buffer-bytes=1000000")?;
    Ok(proxy.run("get a")?)
}

#[test]
fn caller_that_takes_leases_until_it_fails_leaves_some_for_others() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let set_limit = |max_leases| {
        cluster.client()?.write(Operation::SetLeaseLimit { max_leases }).map_err(Error::from)
    };
    set_limit(64)?;
    let gateway = Gateway::start(&cluster)?;
    let mut greedy = gateway.client()?;
    let mut other = gateway.client()?;
    let grant = LeaseGrantRequest { ttl: 600, id: 0 };
    (0..56).try_for_each(|_| greedy.call(&grant).map(drop))?;
    let status = greedy.call(&grant).expect_err("the caller has used its share");
    assert_eq!(status.code, Code::RESOURCE_EXHAUSTED);
    assert!(
        status.message.contains("64 leases") && status.message.contains("raise the limit"),
        "{status}"
    );

    let lease = other.call(&grant)?.id;
    other.call(&PutRequest { lease, ..put("lock", 0) })?;
    set_limit(128)?;
    greedy.call(&grant)?;
    Ok(())
}

#[test]
fn each_limit_on_the_size_of_a_call_is_logged_and_counted() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let mut gateway = Gateway::start_with(&cluster, &["--max-txn-ops", "13000"])?;
    let mut client = gateway.client()?;
    let mut http = Http::connect(&gateway)?;
    let long_key = || vec![b'k'; 5_000].into();

    client.call(&PutRequest { key: long_key(), ..put("", 0) }).unwrap_err();
    gateway.wait_for_log("the limit key-size: a key may have 4096 bytes")?;
    let mut watches = client.open()?;
    let create_request = Some(WatchCreateRequest { key: long_key(), ..Default::default() });
    client.send(&mut watches, &WatchRequest { create_request, ..Default::default() })?;
    assert!(client.receive(&mut watches)?.is_some_and(|response| response.canceled));

    // The transport rejects the second request, before the service sees it.
    client.call(&put("a", 1_600_000)).unwrap_err();
    client.call(&put("a", 2_100_000)).unwrap_err();
    gateway.wait_for_log("the limit request-size: --max-request-bytes")?;

    let compare = vec![Compare { key: "a".into(), ..Compare::default() }; 12_289];
    client.call(&TxnRequest { compare, ..TxnRequest::default() }).unwrap_err();
    gateway.wait_for_log("the limit txn-items: a transaction may have 12288")?;
    for count in [12_289, 13_001] {
        let compares = vec![r#"{"key":"YQ=="}"#; count].join(",");
        http.request("POST /v3/kv/txn", &format!(r#"{{"compare":[{compares}]}}"#))?;
    }
    gateway.wait_for_log("the limit txn-ops: --max-txn-ops")?;

    for (name, expected) in [("key-size", 2), ("request-size", 2), ("txn-items", 2), ("txn-ops", 1)]
    {
        let series = format!(r#"kv_gateway_limit_reached_total{{limit="{name}"}}"#);
        http.await_metric(&series, |count| count == expected)?;
    }
    Ok(())
}

#[test]
fn sigterm_ends_streams_and_finishes_calls_in_flight() -> Result<()> {
    let (cluster, node) = setup::running(1)?;
    let mut gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    let mut renewals = client.open::<LeaseKeepAliveRequest>()?;
    client.call(&put("a", 1))?;
    let [mut watch, mut writer, mut idle] = [(); 3].map(|()| Http::connect(&gateway).unwrap());
    watch.request("POST /v3/watch", r#"{"create_request":{"key":"YQ=="}}"#)?;
    watch.message()?;

    setup::stop(&cluster, node)?;
    writer.send("POST /v3/kv/put", "localhost", r#"{"key":"Yg=="}"#)?;
    idle.await_metric("kv_gateway_calls_in_flight", |count| count == 1)?;
    kill_process(gateway.pid(), Signal::TERM)?;
    assert_eq!(watch.message()?["error"]["message"], "etcdserver: server stopped");
    cluster.signal(node, Signal::CONT)?;

    assert_eq!(client.receive(&mut renewals), Err(Status::STOPPED));
    assert_eq!(writer.receive()?.0, 200);
    assert!(idle.receive().is_err() && Http::connect(&gateway).is_err());
    assert!(gateway.wait_for_exit()?.success());
    Ok(())
}
