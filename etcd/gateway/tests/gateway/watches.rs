//! Tests the Watch service. The writes go to the nodes directly, so the gateway learns of them only
//! by watching.
//!
//! To show that a response is *not* sent, a test provokes a later one and expects that next.

mod large_revisions;
mod stalled;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::mem::DropGuard;
use std::net::TcpStream;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{
    Event, EventType, FilterType, KeyValue, RangeRequest, Status, WatchCancelRequest,
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use kvstore_client::{Client, DeleteRange, KeyRange, Put, Revision, Txn};
use kvstore_etcd_testkit::grpc_client::{GrpcClient, Stream};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::setup::{self, eventually};
use rustix::process::Signal;

use crate::harness::Gateway;

/// A gateway in front of a cluster, and a client of that cluster.
struct Store {
    gateway: Gateway,
    client: Client,
    cluster: Cluster,
}

impl Store {
    fn start(nodes: usize) -> Result<Self> {
        let cluster = if nodes == 1 { setup::bootstrapped(1)? } else { setup::running(nodes)?.0 };
        Ok(Self { gateway: Gateway::start(&cluster)?, client: cluster.client()?, cluster })
    }

    /// Starts one node, and a gateway in which all streams share their connection to it. Only then
    /// does one stream's progress request suspend a stalled watch of another.
    fn start_with_one_loop() -> Result<Self> {
        let cluster = setup::bootstrapped(1)?;
        let gateway = Gateway::start_with(&cluster, &["--loops", "1"])?;
        Ok(Self { gateway, client: cluster.client()?, cluster })
    }

    fn stream(&self) -> Result<WatchStream> {
        self.stream_with(&[])
    }

    fn stream_with(&self, metadata: &[(&str, &str)]) -> Result<WatchStream> {
        let mut client = self.gateway.client()?;
        Ok(WatchStream { stream: client.open_with(metadata)?, client })
    }

    /// Writes a key, and returns the revision.
    fn put(&self, key: &str, value: impl AsRef<[u8]>) -> Result<i64> {
        Ok(self.client.put(key, value)?.revision.0.cast_signed())
    }

    /// Deletes a key, and returns the revision.
    fn delete(&self, key: &str) -> Result<i64> {
        Ok(self.client.delete(key)?.revision.0.cast_signed())
    }

    fn compact(&self, revision: i64) -> Result<()> {
        self.client.compact(Revision(revision.cast_unsigned()))?;
        Ok(())
    }

    /// Writes `count` values of 128 KiB, and returns their revisions.
    fn put_large(&self, key: &str, count: usize) -> Result<Vec<i64>> {
        (0..count).map(|_| self.put(key, vec![0; 128 << 10])).collect()
    }

    /// Returns the number of watches that the first node serves, or `None` if it does not respond.
    fn node_watches(&self) -> Option<u64> {
        let resources = self.cluster.status(0).ok()?.resources;
        resources.iter().find(|resource| resource.name == "watches").map(|resource| resource.used)
    }
}

/// A watch stream on its own connection.
struct WatchStream {
    stream: Stream<WatchRequest>,
    client: GrpcClient,
}

impl WatchStream {
    fn send(&mut self, request: WatchRequest) -> Result<()> {
        Ok(self.client.send(&mut self.stream, &request)?)
    }

    fn send_create(&mut self, create: WatchCreateRequest) -> Result<()> {
        self.send(WatchRequest { create_request: Some(create), ..WatchRequest::default() })
    }

    fn send_cancel(&mut self, watch_id: i64) -> Result<()> {
        self.send(WatchRequest {
            cancel_request: Some(WatchCancelRequest { watch_id }),
            ..Default::default()
        })
    }

    fn send_progress(&mut self) -> Result<()> {
        self.send(WatchRequest {
            progress_request: Some(WatchProgressRequest {}),
            ..WatchRequest::default()
        })
    }

    fn next(&mut self) -> Result<WatchResponse> {
        self.client.receive(&mut self.stream)?.context("the stream has ended")
    }

    /// Creates a watch, and returns the `created` response.
    fn create(&mut self, create: WatchCreateRequest) -> Result<WatchResponse> {
        self.send_create(create)?;
        let response = self.next()?;
        ensure!(
            response.created && !response.canceled && response.events.is_empty(),
            "{response:?}"
        );
        Ok(response)
    }

    /// Expects the rejection of a create request, and returns the reason.
    fn rejection_of(&mut self, create: WatchCreateRequest) -> Result<String> {
        self.send_create(create)?;
        let response = self.next()?;
        ensure!(response.created && response.canceled && response.watch_id == -1, "{response:?}");
        Ok(response.cancel_reason)
    }

    /// Requests the progress, and returns the events before the response, and its revision.
    fn events_until_progress(&mut self) -> Result<(Vec<Event>, i64)> {
        self.send_progress()?;
        let mut events = Vec::new();
        loop {
            let response = self.next()?;
            ensure!(!response.created && !response.canceled, "{response:?}");
            if response.watch_id == -1 {
                return Ok((events, revision(&response)));
            }
            assert_eq!(revisions(&response.events).last(), Some(&revision(&response)));
            events.extend(response.events);
        }
    }

    /// Returns the events of all writes that have completed.
    fn events(&mut self) -> Result<Vec<Event>> {
        Ok(self.events_until_progress()?.0)
    }
}

fn key(key: &str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.to_owned().into(), ..WatchCreateRequest::default() }
}

fn key_from(name: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, ..key(name) }
}

fn all_keys() -> WatchCreateRequest {
    WatchCreateRequest { range_end: "\0".into(), ..WatchCreateRequest::default() }
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().expect("every response has a header").revision
}

fn revisions(events: &[Event]) -> Vec<i64> {
    events
        .iter()
        .map(|event| event.kv.as_ref().expect("every event has a pair").mod_revision)
        .collect()
}

#[test]
fn watch_starts_now_in_the_past_or_in_the_future() -> Result<()> {
    let store = Store::start(1)?;
    assert_eq!([store.put("k", "")?, store.put("k", "")?], [2, 3]);
    let mut streams = Vec::new();
    for (start, first) in [(0, 4), (1, 2), (3, 3), (4, 4), (6, 6)] {
        let mut stream = store.stream()?;
        assert_eq!(revision(&stream.create(key_from("k", start))?), 3, "from {start}");
        streams.push((stream, first));
    }
    (4..=7).try_for_each(|_| store.put("k", "").map(drop))?;
    for (mut stream, first) in streams {
        assert_eq!(revisions(&stream.events()?), Vec::from_iter(first..=7));
    }
    Ok(())
}

#[test]
fn created_responses_keep_the_order_of_their_requests_and_ids_skip_those_in_use() -> Result<()> {
    let store = Store::start(1)?;
    let mut stream = store.stream()?;
    let chosen = |watch_id| WatchCreateRequest { watch_id, ..key("k") };
    for create in [key_from("k", 1), chosen(1), chosen(1), key("k"), chosen(-7), key("")] {
        stream.send_create(create)?;
    }
    for id in [0, 1, -1, 2, -7, 3] {
        let response = stream.next()?;
        assert_eq!((response.watch_id, response.created, response.canceled), (id, true, id == -1));
    }
    Ok(())
}

/// etcd issue 14296.
#[test]
fn rejected_create_does_not_cancel_watch_zero() -> Result<()> {
    let store = Store::start(1)?;
    let mut stream = store.stream()?;
    stream.create(key("k"))?;
    let empty = WatchCreateRequest { range_end: "a".into(), ..key("b") };
    assert_eq!(stream.rejection_of(empty)?, "mvcc: watcher range is empty");
    let chosen = WatchCreateRequest { watch_id: 5, ..key("other") };
    stream.create(chosen.clone())?;
    assert_eq!(
        stream.rejection_of(chosen)?,
        "mvcc: duplicate watch ID provided on the WatchStream"
    );
    assert_eq!(stream.rejection_of(key_from("k", -1))?, Status::COMPACTED.message);
    assert!(stream.rejection_of(key(&"k".repeat(5000)))?.contains("5000 bytes"));
    let put = store.put("k", "")?;
    assert_eq!(revisions(&stream.events()?), [put]);
    Ok(())
}

#[test]
fn longest_keys_are_watched_and_longer_ones_are_rejected() -> Result<()> {
    let store = Store::start(1)?;
    let mut stream = store.stream()?;
    let single = |length| key(&"k".repeat(length));
    let range =
        |start, end| WatchCreateRequest { range_end: "l".repeat(end).into(), ..single(start) };
    for create in [single(4097), range(4098, 1), range(1, 4098)] {
        assert!(stream.rejection_of(create)?.contains("but the limit is"));
    }
    stream.create(range(4097, 4097))?;
    stream.create(single(4096))?;
    let put = store.put(&"k".repeat(4096), "")?;
    assert_eq!(revisions(&stream.events()?), [put]);
    Ok(())
}

#[test]
fn cancel_gets_one_response_and_ends_the_events() -> Result<()> {
    let store = Store::start(1)?;
    let mut stream = store.stream()?;
    stream.send_create(key("k"))?;
    [0, 0, 9].into_iter().try_for_each(|id| stream.send_cancel(id))?;
    assert!(stream.next()?.created);
    let response = stream.next()?;
    assert_eq!((response.watch_id, response.canceled, response.compact_revision), (0, true, 0));
    store.put("k", "")?;
    assert_eq!(stream.events()?, []);
    Ok(())
}

/// etcd issue 8231.
#[test]
fn watch_below_the_compaction_is_created_and_then_cancelled() -> Result<()> {
    let store = Store::start(1)?;
    let first = store.put("k", "")?;
    let second = store.put("k", "")?;
    store.compact(second)?;
    let mut stream = store.stream()?;
    stream.create(key_from("k", first))?;
    let response = stream.next()?;
    assert!(response.canceled && !response.created && response.events.is_empty(), "{response:?}");
    assert_eq!((response.watch_id, response.compact_revision), (0, second));
    stream.create(key_from("k", second))?;
    assert_eq!(revisions(&stream.events()?), [second]);
    Ok(())
}

/// etcd issue 18089, and Kubernetes' `TestWatchFromZero`.
#[test]
fn event_at_the_compacted_revision_has_no_previous_pair() -> Result<()> {
    let store = Store::start(1)?;
    store.put("k", "old")?;
    let deleted = store.delete("k")?;
    let _ = (store.put("k", "a")?, store.put("k", "b")?);
    store.compact(deleted)?;
    let mut stream = store.stream()?;
    stream.create(WatchCreateRequest { prev_kv: true, ..key_from("k", deleted) })?;
    let [delete, _, update] = &stream.events()?[..] else { panic!("expected three events") };
    assert_eq!((delete.r#type, &delete.prev_kv), (EventType::Delete as i32, &None));
    assert_eq!(
        delete.kv,
        Some(KeyValue { key: "k".into(), mod_revision: deleted, ..KeyValue::default() })
    );
    assert_eq!(update.prev_kv.as_ref().context("no prev_kv")?.value, "a");
    Ok(())
}

#[test]
fn previous_pair_is_absent_on_creation_and_unless_requested() -> Result<()> {
    let store = Store::start(1)?;
    let _ = (store.put("k", "a")?, store.put("k", "b")?, store.delete("k")?, store.put("k", "c")?);
    for (prev_kv, expected) in [(true, [None, Some("a"), Some("b"), None]), (false, [None; 4])] {
        let mut stream = store.stream()?;
        stream.create(WatchCreateRequest { prev_kv, ..key_from("k", 1) })?;
        let events = stream.events()?;
        let previous =
            events.iter().map(|event| event.prev_kv.as_ref().map(|pair| &pair.value[..]));
        assert_eq!(Vec::from_iter(previous), expected.map(|value| value.map(str::as_bytes)));
        assert_eq!(events[3].kv.as_ref().map(|pair| pair.version), Some(1));
    }
    Ok(())
}

#[test]
fn filters_omit_puts_or_deletes() -> Result<()> {
    let store = Store::start(1)?;
    let put = store.put("k", "")?;
    let deleted = store.delete("k")?;
    for (filter, expected) in [(FilterType::Noput, deleted), (FilterType::Nodelete, put)] {
        let mut stream = store.stream()?;
        stream.create(WatchCreateRequest { filters: vec![filter as i32], ..key_from("k", 1) })?;
        assert_eq!(revisions(&stream.events()?), [expected]);
    }
    Ok(())
}

/// Kubernetes issue 110210.
#[test]
fn revisions_share_a_response_and_are_split_only_into_requested_fragments() -> Result<()> {
    let store = Store::start(1)?;
    let lease = store.client.grant_lease(Duration::from_secs(600))?.value;
    for txn in 0..10 {
        let puts =
            (0..100).map(|put| Put::new(format!("{txn}/{put}"), vec![0; 3000]).with_lease(lease));
        store.client.txn(puts.fold(Txn::default(), Txn::then))?;
    }
    let start_revision = store.client.revoke_lease(lease)?.revision.0.cast_signed();
    let create = WatchCreateRequest { start_revision, prev_kv: true, ..all_keys() };
    for (fragment, expected) in [(false, &[false][..]), (true, &[true, true, false])] {
        let mut stream = store.stream()?;
        stream.create(WatchCreateRequest { fragment, ..create.clone() })?;
        let responses = expected.iter().map(|_| stream.next()).collect::<Result<Vec<_>>>()?;
        assert_eq!(Vec::from_iter(responses.iter().map(|response| response.fragment)), expected);
        assert_eq!(responses.iter().map(|response| response.events.len()).sum::<usize>(), 1000);
    }

    let small = [store.put("k", "")?, store.put("k", "")?, store.put("k", "")?];
    let mut stream = store.stream()?;
    stream.create(key_from("k", small[0]))?;
    assert_eq!(revisions(&stream.next()?.events), small);
    Ok(())
}

/// Reads the responses of one revision, which must be fragments exactly if `fragment` is set.
fn read_revision(stream: &mut WatchStream, fragment: bool) -> Result<Vec<Event>> {
    let mut response = stream.next()?;
    ensure!(response.fragment == fragment && !response.canceled, "{}", response.cancel_reason);
    let mut events = std::mem::take(&mut response.events);
    while response.fragment {
        response = stream.next()?;
        ensure!(prost::Message::encoded_len(&response) < 2 << 20);
        events.append(&mut response.events);
    }
    Ok(events)
}

/// etcd issue 17557 and kine issue 568.
#[test]
fn progress_reports_the_current_revision_although_the_watched_keys_never_change() -> Result<()> {
    let store = Store::start(3)?;
    let mut stream = store.stream()?;
    assert_eq!(stream.events_until_progress()?, (vec![], 1));
    stream.create(key("idle"))?;
    stream.create(key_from("idle", 1))?;
    assert_eq!(stream.events_until_progress()?, (vec![], 1));
    for _ in 0..20 {
        let put = store.put("other", "")?;
        assert_eq!(stream.events_until_progress()?, (vec![], put));
    }
    Ok(())
}

/// Casbin's watcher reads the first event of every response, and panics if there is none.
#[test]
fn idle_watch_of_a_go_client_gets_no_progress_that_it_did_not_ask_for() -> Result<()> {
    let mut store = Store::start(1)?;
    store.gateway =
        Gateway::start_with(&store.cluster, &["--watch-progress-notify-interval=100ms"])?;
    let mut idle = store.stream_with(&[("user-agent", "grpc-go/1.33.3")])?;
    idle.create(key("idle"))?;
    let mut notified = store.stream()?;
    notified.create(WatchCreateRequest { progress_notify: true, ..key("idle") })?;
    store.put("other", "")?;
    store.compact(store.put("other", "")?)?;
    // This notification shows that the gateway has had a progress notice since the compaction.
    let later = store.put("other", "")?;
    while revision(&notified.next()?) < later {}

    let put = store.put("idle", "")?;
    assert_eq!(revisions(&idle.next()?.events), [put]);
    Ok(())
}

/// etcd issue 20221.
#[test]
fn no_progress_is_reported_below_a_future_start() -> Result<()> {
    let mut store = Store::start(1)?;
    store.gateway =
        Gateway::start_with(&store.cluster, &["--watch-progress-notify-interval=100ms"])?;
    let mut stream = store.stream()?;
    stream.create(WatchCreateRequest { progress_notify: true, ..key_from("k", 100) })?;
    stream.send_progress()?;
    stream.create(key("k"))?;
    let notified =
        stream.create(WatchCreateRequest { progress_notify: true, ..key("k") })?.watch_id;
    let put = store.put("other", "")?;
    // The watches are notified in the order of their ids, so the first two have been skipped.
    loop {
        let response = stream.next()?;
        let expected = WatchResponse {
            header: response.header.clone(),
            watch_id: notified,
            ..Default::default()
        };
        assert_eq!(response, expected);
        if revision(&response) == put {
            return Ok(());
        }
    }
}

#[test]
fn progress_separates_earlier_events_from_later_ones_while_writes_continue() -> Result<()> {
    let store = Store::start(1)?;
    let mut stream = store.stream()?;
    let mut last = revision(&stream.create(key("busy"))?);
    stream.create(key("idle"))?;
    while_writing(&store.client, || {
        while last < 500 {
            let (events, progress) = stream.events_until_progress()?;
            assert_eq!(revisions(&events), Vec::from_iter(last + 1..=progress));
            last = progress;
        }
        Ok(())
    })
}

/// Runs `test` while another thread keeps writing the key `busy`.
fn while_writing(client: &Client, test: impl FnOnce() -> Result<()>) -> Result<()> {
    let is_stopped = AtomicBool::new(false);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            while !is_stopped.load(Ordering::Relaxed) {
                client.put("busy", "")?;
            }
            Ok(())
        });
        // This stops the writer even if `test` panics.
        let stop = DropGuard::new(&is_stopped, |flag| flag.store(true, Ordering::Relaxed));
        test()?;
        drop(stop);
        writer.join().expect("the writer does not panic")
    })
}

/// Covers etcd issues 15271, 9281 and 19487: a replaced node installs a snapshot, and later serves
/// the watches.
///
/// Promise: A failover fails no call.
#[test]
fn no_event_is_lost_or_repeated_when_any_node_is_killed_frozen_or_replaced() -> Result<()> {
    let mut store = Store::start(3)?;
    let mut stream = store.stream()?;
    let mut future = store.stream()?;
    let mut last = revision(&stream.create(key("busy"))?);
    future.create(key_from("busy", 1 << 40))?;
    let mut read_on = || {
        let goal = last + 50;
        while last < goal {
            let (events, progress) = stream.events_until_progress()?;
            assert_eq!(revisions(&events), Vec::from_iter(last + 1..=progress));
            last = progress;
        }
        anyhow::Ok(())
    };
    let cluster = &mut store.cluster;
    while_writing(&store.client, || {
        for node in 0..3 {
            setup::stop(cluster, node)?;
            read_on()?;
            cluster.signal(node, Signal::KILL)?;
            cluster.wait_for_exit(node)?;
            read_on()?;
            fs::remove_dir_all(cluster.data(node))?;
            let survivor = (node + 1) % 3;
            let replace = format!("member replace {}", node + 1);
            eventually("a replacement", || {
                (setup::kv(cluster, survivor, &replace).ok()?.status == 0).then_some(())
            })?;
            cluster.start(node)?;
            eventually("three voters", || {
                (setup::voters(cluster, node).ok()?.len() == 3).then_some(())
            })?;
            read_on()?;
        }
        for node in 0..3 {
            cluster.signal(node, Signal::KILL)?;
            cluster.wait_for_exit(node)?;
            read_on()?;
            cluster.start(node)?;
        }
        read_on()
    })?;
    future.create(key("idle"))?;
    Ok(())
}

#[test]
fn outage_ends_only_the_streams_that_require_a_leader() -> Result<()> {
    let mut store = Store::start(1)?;
    let mut requiring = store.stream_with(&[("hasleader", "true")])?;
    let mut waiting = store.stream()?;
    requiring.create(key("k"))?;
    waiting.create(key("k"))?;
    store.cluster.signal(0, Signal::KILL)?;
    store.cluster.wait_for_exit(0)?;
    waiting.send_create(key("other"))?;
    assert_eq!(requiring.client.receive(&mut requiring.stream), Err(Status::NO_LEADER));

    store.cluster.start(0)?;
    assert!(waiting.next()?.created);
    let put = store.put("k", "")?;
    assert_eq!(revisions(&waiting.events()?), [put]);
    Ok(())
}

#[test]
fn json_stream_outlives_its_request_and_ends_after_a_compaction() -> Result<()> {
    let store = Store::start(1)?;
    let watch_from = |start: i64| {
        let body = format!(r#"{{"create_request":{{"key":"aw==","start_revision":{start}}}}}"#);
        let mut socket = TcpStream::connect(("127.0.0.1", store.gateway.port()))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        write!(
            socket,
            "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )?;
        anyhow::Ok(socket)
    };
    let mut live = watch_from(0)?;
    read_until(&mut live, r#""created":true"#)?;
    let first = store.put("k", "")?;
    let second = store.put("k", "")?;
    read_until(&mut live, &format!(r#""mod_revision":"{second}""#))?;

    store.compact(second)?;
    let response = read_until(&mut watch_from(first)?, "\r\n0\r\n\r\n")?;
    ensure!(
        response.contains(&format!(r#""canceled":true,"compact_revision":"{second}""#)),
        "{response}"
    );
    Ok(())
}

/// Returns what `socket` receives up to and including `end`.
fn read_until(socket: &mut TcpStream, end: &str) -> Result<String> {
    let mut text = String::new();
    let mut byte = [0];
    while !text.ends_with(end) {
        socket.read_exact(&mut byte).with_context(|| format!("expected {end:?} after {text:?}"))?;
        text.push(byte[0].into());
    }
    Ok(text)
}

#[test]
fn stream_with_many_watches_resumes_in_50_mib_per_10_000_watches() -> Result<()> {
    const LIMIT: usize = 16_384;
    let mut store = Store::start(1)?;
    let mut stream = store.stream()?;
    // The unoptimised program's code takes much of its memory, and is no cost of the watches.
    let before = store.gateway.peak_mib()?;
    // Identical watches would share one watch of the node, and take less memory.
    let distinct = |id| WatchCreateRequest { range_end: format!("l{id}").into(), ..key("k") };
    for first in (0..LIMIT).step_by(256) {
        (first..first + 256).try_for_each(|id| stream.send_create(distinct(id)))?;
        (0..256).try_for_each(|_| stream.next().map(|response| assert!(!response.canceled)))?;
    }
    let put = store.put("k", "")?;
    assert_eq!(revisions(&stream.events()?), [put; LIMIT]);

    store.cluster.signal(0, Signal::KILL)?;
    store.cluster.wait_for_exit(0)?;
    store.cluster.start(0)?;
    let put = store.put("k", "")?;
    assert_eq!(revisions(&stream.events()?), [put; LIMIT]);
    let growth = store.gateway.peak_mib()? - before;
    eprintln!("{LIMIT} watches raised the gateway's peak memory by {growth} MiB");
    ensure!(growth < 50 * LIMIT as u64 / 10_000);
    Ok(())
}

#[test]
fn watched_keys_are_shared_and_released_with_their_stream() -> Result<()> {
    let mut store = Store::start(1)?;
    store.gateway = Gateway::start_with(&store.cluster, &["--limit", "watch-key-bytes=8388608"])?;
    let large = WatchCreateRequest { range_end: vec![b'z'; 4096].into(), ..key(&"a".repeat(4096)) };
    let mut first = store.stream()?;
    let mut second = store.stream()?;
    (0..900).try_for_each(|_| first.create(large.clone()).map(drop))?;
    assert!(first.rejection_of(large.clone())?.contains("its share of the limit watch-key-bytes="));
    (0..56).try_for_each(|_| second.create(large.clone()).map(drop))?;
    second.rejection_of(large.clone())?;
    drop(first);
    eventually("a watch that is accepted", || second.create(large.clone()).ok())?;
    Ok(())
}
