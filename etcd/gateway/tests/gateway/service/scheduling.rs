//! Tests when the service starts, holds and rejects calls. These tests take the place of the
//! transport, so that they decide when a caller has capacity and which inputs arrive in the same
//! turn.

mod locks;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_gateway::api::{
    Code, Compare, LeaseKeepAliveRequest, LockRequest, PutRequest, RangeRequest, RangeResponse,
    RangeStreamRequest, Request, Response, Rpc, SnapshotRequest, Status, TxnRequest,
};
use kv_gateway::call::{CallHead, CallKey, Encoding, Input, Output, Payload};
use kv_gateway::service::{Service, ServiceConfig, Tuning};
use kv_gateway::shares::Limits;
use kvstore_client::Client;
use kvstore_client::nonblocking::{Clock, Registration};
use kvstore_core::types::account::Caller;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_net::readiness;
use kvstore_testkit::setup::{bootstrapped, stop};
use mio::{Events, Poll, Token};
use rustix::process::Signal;

use super::{get, get_all, keys, kill, put, put_op, range_op, revision, txn};
use crate::harness::{Gateway, MEMORY_BYTES};

/// Records the service's output.
#[derive(Default)]
struct Callers {
    responses: BTreeMap<CallKey, Vec<Response>>,
    /// The call of each response, in the order in which they were sent.
    responded: Vec<CallKey>,
    /// The calls that have ended, in that order.
    ended: Vec<(CallKey, Result<(), Status>)>,
    /// How many more times a call is said to have capacity. Other calls always have it.
    capacity: BTreeMap<CallKey, usize>,
    /// The calls that were said to have none.
    blocked: BTreeSet<CallKey>,
    paused: BTreeSet<CallKey>,
    /// Whether the callers are said to be reading earlier responses.
    are_reading: bool,
    /// Whether the calls without capacity are said to wait for their own responses.
    are_full: bool,
    /// Whether other connections are said to hold all memory for responses.
    are_others_full: bool,
    /// The number of large revisions that were sent from a shared copy.
    shared: usize,
}

impl Output for Callers {
    fn send_payload(&mut self, call: CallKey, payload: Payload) {
        self.shared += usize::from(matches!(payload, Payload::Revision(_)));
        payload.for_each(|response| {
            self.responded.push(call);
            self.responses.entry(call).or_default().push(response);
        });
    }

    fn finish(&mut self, call: CallKey, result: Result<(), Status>) {
        self.ended.push((call, result));
    }

    fn has_capacity(&mut self, call: CallKey) -> bool {
        self.has_own_capacity(call) && !self.are_others_full
    }

    fn has_own_capacity(&mut self, call: CallKey) -> bool {
        match self.capacity.get_mut(&call) {
            Some(0) => _ = self.blocked.insert(call),
            Some(left) => *left -= 1,
            None => {}
        }
        !self.blocked.contains(&call)
    }

    fn is_full(&mut self, _: CallKey) -> bool {
        self.are_full
    }

    fn is_reading(&mut self, _: CallKey) -> bool {
        self.are_reading
    }

    fn pause_requests(&mut self, call: CallKey, is_paused: bool) {
        _ = if is_paused { self.paused.insert(call) } else { self.paused.remove(&call) };
    }
}

/// A service in front of one node.
struct Fixture {
    service: Service,
    callers: Callers,
    poll: Poll,
    clock: Clock,
    calls: u64,
    /// The connection of the next calls.
    connection: u64,
    /// Whether the next calls require a leader.
    requires_leader: bool,
    timeout: Duration,
    /// A client that bypasses the service.
    native: Client,
    cluster: Cluster,
}

impl Fixture {
    fn start() -> Result<Self> {
        Self::with_limits(&[])
    }

    fn with_limits(limits: &[&str]) -> Result<Self> {
        Self::with(limits, Tuning::default())
    }

    fn with(settings: &[&str], tuning: Tuning) -> Result<Self> {
        let limits = Limits::for_memory(MEMORY_BYTES, tuning.max_write_bytes);
        Self::new(limits.with_settings(settings.iter().copied())?, tuning)
    }

    fn new(limits: Limits, tuning: Tuning) -> Result<Self> {
        let cluster = bootstrapped(1)?;
        let poll = Poll::new()?;
        let clock = Clock::start();
        let registration = Registration {
            registry: Arc::new(poll.registry().try_clone()?),
            first_token: Token(0),
        };
        let config = ServiceConfig {
            listen_tls: None,
            endpoints: vec![cluster.endpoint(0)],
            tls: None,
            advertise: Vec::new(),
            member: None,
            limits,
            tuning,
        };
        let service = Service::new(config, registration, rand::random(), clock.now())?;
        let native = cluster.client()?;
        let callers = Callers::default();
        let requires_leader = false;
        let timeout = TIMEOUT;
        let mut fixture = Self {
            service,
            callers,
            poll,
            clock,
            calls: 0,
            connection: 0,
            requires_leader,
            timeout,
            native,
            cluster,
        };
        fixture.run_until(|fixture| fixture.service.is_ready(fixture.clock.now()))?;
        Ok(fixture)
    }

    fn input(&mut self, call: CallKey, input: Input) {
        self.service.on_input(self.clock.now(), call, input, &mut self.callers);
    }

    /// Opens a call and passes its first request to the service.
    fn call<R: Rpc>(&mut self, request: R) -> CallKey {
        self.calls += 1;
        let call = CallKey { connection: self.connection, number: self.calls };
        let deadline = Some(self.clock.now() + self.timeout);
        let requires_leader = self.requires_leader;
        let head = CallHead {
            method: R::METHOD,
            encoding: Encoding::Grpc,
            common_name: None,
            address: None,
            token: None,
            caller: Caller::new(None, ([127, 0, 0, 1], 0).into(), self.connection),
            deadline,
            requires_leader,
        };
        self.input(call, Input::Opened(head));
        self.input(call, Input::Request(request.into()));
        call
    }

    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        let deadline = self.clock.now() + TIMEOUT;
        let mut events = Events::with_capacity(16);
        loop {
            let due = self.service.turn(self.clock.now(), &mut self.callers);
            if is_done(self) {
                return Ok(());
            }
            ensure!(self.clock.now() < deadline, "the condition does not hold after {TIMEOUT:?}");
            self.poll.poll(&mut events, Some(due.min(deadline).since(self.clock.now())))?;
            events.iter().for_each(|event| self.service.on_event(event.token(), readiness(event)));
        }
    }

    fn result(&self, call: CallKey) -> Option<Result<(), Status>> {
        self.callers
            .ended
            .iter()
            .find(|(ended, _)| *ended == call)
            .map(|(_, result)| result.clone())
    }

    fn wait_for(&mut self, call: CallKey) -> Result<Result<(), Status>> {
        self.run_until(|fixture| fixture.result(call).is_some())?;
        Ok(self.result(call).expect("the call has ended"))
    }

    /// Runs until the service has found that `call` has no capacity, which it has `times` times
    /// before that.
    fn block(&mut self, call: CallKey, times: usize) -> Result<()> {
        self.callers.capacity.insert(call, times);
        self.run_until(|fixture| fixture.callers.blocked.contains(&call))
    }

    fn unblock(&mut self, call: CallKey) {
        self.callers.capacity.remove(&call);
        self.callers.blocked.remove(&call);
        self.input(call, Input::Writable);
    }

    fn range_response(&mut self, call: CallKey) -> Result<RangeResponse> {
        self.wait_for(call)??;
        match self.callers.responses.remove(&call).as_deref() {
            Some([Response::Range(response)]) => Ok(response.clone()),
            _ => anyhow::bail!("a range has one response"),
        }
    }

    /// Stores the keys `a` to `d` at revisions 2 to 5. Each fills a page.
    fn fill(&self) -> Result<()> {
        for key in ["a", "b", "c", "d"] {
            self.native.put(key, vec![0; 600 << 10])?;
        }
        Ok(())
    }
}

/// Returns the result of a call whose caller has used its share of the limit `name`.
fn rejection(name: &str, value: usize) -> Result<(), Status> {
    let message = format!("kvstore: this caller has used its share of the limit {name}={value}");
    Err(Status::new(Code::RESOURCE_EXHAUSTED, message))
}

#[test]
fn greedy_caller_leaves_calls_and_keep_alive_streams_for_another_connection() -> Result<()> {
    let mut fixture = Fixture::with_limits(&["calls=256", "keep-alive-streams=256"])?;
    for _ in 0..226 {
        fixture.call(get("k"));
        fixture.call(LeaseKeepAliveRequest { id: 1 });
    }
    let results: Vec<_> = fixture.callers.ended.drain(..).map(|(_, result)| result).collect();
    assert_eq!(results, [rejection("calls", 256), rejection("keep-alive-streams", 256)]);
    let reached = |name| format!("kv_gateway_limit_reached_total{{limit=\"{name}\"}}");
    assert_eq!(["calls", "watches"].map(|name| fixture.gauge(&reached(name))), [1, 0]);
    assert_eq!(fixture.gauge("kv_gateway_limit{limit=\"calls\"}"), 256);

    fixture.connection = 1;
    let read = fixture.call(get("k"));
    let stream = fixture.call(LeaseKeepAliveRequest { id: 1 });
    fixture.input(stream, Input::RequestsEnded);
    fixture.wait_for(read)??;
    Ok(fixture.wait_for(stream)??)
}

#[test]
fn pages_count_towards_a_share_until_their_call_ends() -> Result<()> {
    let mut fixture = Fixture::with_limits(&["result-bytes=1500000"])?;
    fixture.fill()?;
    let all = fixture.call(get_all());
    assert_eq!(fixture.wait_for(all)?, rejection("result-bytes", 1_500_000));
    let three = fixture.call(RangeRequest { limit: 3, ..get_all() });
    assert_eq!(fixture.range_response(three)?.kvs.len(), 3);
    Ok(())
}

#[test]
fn lists_that_do_not_fit_together_take_turns_even_if_a_caller_does_not_read() -> Result<()> {
    let mut fixture = Fixture::with_limits(&["result-bytes=28000000"])?;
    for key in 0..16 {
        fixture.native.put(key.to_string(), vec![0; 600 << 10])?;
    }
    // The results add up to 59 MB.
    let lists = [(); 6].map(|()| fixture.call(get_all()));
    fixture.block(lists[0], 8)?;
    for list in &lists[1..] {
        assert_eq!(fixture.range_response(*list)?.kvs.len(), 16);
    }
    fixture.unblock(lists[0]);
    assert_eq!(fixture.range_response(lists[0])?.kvs.len(), 16);
    Ok(())
}

#[test]
fn list_does_not_wait_for_all_earlier_lists_of_another_connection() -> Result<()> {
    let mut fixture = Fixture::with_limits(&["result-bytes=28000000"])?;
    for key in 0..16 {
        fixture.native.put(key.to_string(), vec![0; 600 << 10])?;
    }
    let earlier = [(); 16].map(|()| fixture.call(get_all()));
    fixture.connection = 1;
    let list = fixture.call(get_all());
    fixture.wait_for(list)??;
    let finished = earlier.iter().filter(|call| fixture.result(**call).is_some()).count();
    assert!(finished <= 3, "{finished} lists were served first");
    Ok(())
}

/// Promise: The same responses as etcd.
#[test]
fn writes_between_the_pages_of_a_range_are_not_seen() -> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill()?;
    let call = fixture.call(get_all());
    fixture.block(call, 2)?;
    fixture.native.delete("c")?;
    fixture.native.put("d", "changed")?;
    fixture.native.put("e", "new")?;
    fixture.unblock(call);
    let response = fixture.range_response(call)?;
    assert_eq!((keys(&response.kvs).concat(), response.count), ("abcd".to_owned(), 4));
    assert_eq!((revision(&response.header), response.kvs[3].mod_revision), (5, 5));
    Ok(())
}

#[test]
fn compaction_between_pages_fails_only_a_read_of_the_past() -> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill()?;
    let current = fixture.call(get_all());
    fixture.block(current, 2)?;
    let past = fixture.call(RangeRequest { revision: 5, ..get_all() });
    fixture.block(past, 2)?;
    fixture.native.compact(fixture.native.delete("a")?.revision)?;
    // A node retains the revision of a range that it is serving, but not in its snapshot.
    ensure!(kvstore_testkit::setup::kv(&fixture.cluster, 0, "snapshot")?.status == 0);
    kill(&mut fixture.cluster, 0)?;
    fixture.cluster.start(0)?;
    fixture.unblock(current);
    fixture.unblock(past);
    assert_eq!(fixture.wait_for(past)?, Err(Status::COMPACTED));
    let response = fixture.range_response(current)?;
    assert_eq!((keys(&response.kvs).concat(), revision(&response.header)), ("bcd".to_owned(), 6));
    Ok(())
}

#[test]
fn streamed_range_waits_for_its_caller_and_stays_at_one_revision() -> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill()?;
    fixture.timeout = Duration::from_secs(3600);
    let [first, second] = [(); 2].map(|()| fixture.call(RangeStreamRequest(get_all())));
    fixture.callers.capacity.insert(second, 2);
    fixture.block(first, 2)?;
    fixture.run_until(|fixture| fixture.callers.blocked.contains(&second))?;
    let parts = |fixture: &Fixture, call| -> Vec<_> {
        let describe = |response: &Response| {
            let Response::RangeStream(part) = response else { panic!("not a part of a range") };
            let range = part.range_response.as_ref().expect("every part has a range");
            (
                keys(&range.kvs).concat(),
                range.header.as_ref().map(|header| header.revision),
                range.count,
            )
        };
        fixture.callers.responses[&call].iter().map(describe).collect()
    };
    let expected = [("a", None, 0), ("b", None, 0), ("c", None, 0), ("d", Some(5), 4)]
        .map(|(key, revision, count)| (key.to_owned(), revision, count));
    assert_eq!(parts(&fixture, first), expected[..1]);

    let deleted = fixture.native.delete("c")?.revision;
    fixture.unblock(first);
    fixture.wait_for(first)??;
    assert_eq!(parts(&fixture, first), expected);

    fixture.native.compact(deleted)?;
    fixture.unblock(second);
    fixture.wait_for(second)??;
    assert_eq!(parts(&fixture, second), expected);

    let unread = fixture.call(RangeStreamRequest(get_all()));
    fixture.block(unread, 2)?;
    let start = fixture.clock.now();
    for (seconds, are_full, result) in
        [(60, true, None), (89, false, None), (90, false, Some(Err(Status::TIMED_OUT)))]
    {
        fixture.callers.are_full = are_full;
        fixture.service.turn(start + Duration::from_secs(seconds), &mut fixture.callers);
        assert_eq!(fixture.result(unread), result);
    }
    Ok(())
}

#[test]
fn caller_without_capacity_gets_only_small_results() -> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill()?;
    let large = fixture.call(get("a"));
    fixture.block(large, 0)?;
    let write = fixture.call(PutRequest { prev_kv: true, ..put("b", "small") });
    fixture.block(write, 0)?;
    let small = fixture.call(RangeRequest { keys_only: true, ..get("b") });
    fixture.block(small, 0)?;
    fixture.callers.are_others_full = true;
    fixture.unblock(small);
    assert_eq!(fixture.range_response(small)?.kvs[0].version, 1, "the write has not started");
    assert!(fixture.callers.responses.is_empty());

    fixture.callers.are_others_full = false;
    fixture.unblock(large);
    assert_eq!(fixture.range_response(large)?.kvs[0].value.len(), 600 << 10);
    fixture.input(write, Input::Cancelled);
    assert!(fixture.service.is_idle());
    Ok(())
}

#[test]
fn caller_that_never_reads_does_not_hold_its_pages_until_its_deadline() -> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill()?;
    fixture.timeout = Duration::from_secs(3600);
    let call = fixture.call(get_all());
    fixture.block(call, 2)?;
    let start = fixture.clock.now();
    for (seconds, are_reading, result) in
        [(30, true, None), (60, false, Some(Err(Status::TIMED_OUT)))]
    {
        fixture.callers.are_reading = are_reading;
        fixture.service.turn(start + Duration::from_secs(seconds), &mut fixture.callers);
        assert_eq!(fixture.result(call), result);
    }
    assert!(fixture.service.is_idle());
    Ok(())
}

/// Promise: No caller harms the others.
#[test]
fn flood_of_calls_is_limited_and_does_not_delay_a_renewal() -> Result<()> {
    let mut fixture = Fixture::with_limits(&["calls=16384"])?;
    let flood: Vec<CallKey> = (0..14_400).map(|_| fixture.call(get("k"))).collect();
    let rejected = fixture.call(get("k"));
    assert_eq!(fixture.callers.ended, [(rejected, rejection("calls", 16_384))]);

    let stream = fixture.call(LeaseKeepAliveRequest { id: 1 });
    fixture.input(stream, Input::RequestsEnded);
    fixture.wait_for(stream)??;
    assert_eq!(
        fixture.result(flood[flood.len() - 1]),
        None,
        "the renewal overtakes the queued calls"
    );
    fixture.run_until(|fixture| fixture.service.is_idle())?;
    assert!(fixture.callers.ended[1..].iter().all(|(_, result)| result.is_ok()));
    Ok(())
}

#[test]
fn cancelled_calls_keep_their_place_until_the_node_has_responded() -> Result<()> {
    let mut fixture = Fixture::start()?;
    // No poll event reaches the service in this loop, so it sees no response, and its time stands
    // still.
    let now = fixture.clock.now();
    for _ in 0..1_000 {
        let call = fixture.call(put("k", ""));
        fixture.service.turn(now, &mut fixture.callers);
        fixture.input(call, Input::Cancelled);
    }
    let last = fixture.call(put("k", ""));
    fixture.wait_for(last)??;
    let writes = fixture.native.get("k")?.revision.0 - 1;
    assert!(writes <= 704, "one connection had {writes} writes at the node");
    Ok(())
}

#[test]
fn read_overtakes_the_queued_reads_of_other_connections() -> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill()?;
    for connection in 0..4 {
        fixture.connection = connection;
        (0..250).for_each(|_| _ = fixture.call(get("a")));
    }
    fixture.run_until(|fixture| fixture.callers.ended.len() >= 32)?;
    let before = fixture.callers.ended.len();
    fixture.connection = 4;
    let small = fixture.call(get("k"));
    fixture.wait_for(small)??;
    let waited_for = fixture.callers.ended.len() - before;
    assert!(waited_for <= 64, "the read has waited for {waited_for} others");
    Ok(())
}

#[test]
fn small_reads_overtake_a_burst_of_large_reads_from_many_connections() -> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill()?;
    // No connection has a history, and the small read is on neither the oldest nor the newest.
    let calls: Vec<CallKey> = (0..=400)
        .map(|connection| {
            fixture.connection = connection;
            fixture.call(get(if connection == 300 { "k" } else { "a" }))
        })
        .collect();
    fixture.wait_for(calls[300])??;
    let waited_for = fixture.callers.ended.iter().position(|(call, _)| *call == calls[300]);
    assert!(waited_for <= Some(64), "the read has waited for {waited_for:?} others");
    Ok(())
}

#[test]
fn large_read_with_many_scans_leaves_places_for_other_large_reads() -> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill()?;
    // Each read learns that its result is large, and then waits for capacity.
    fixture.callers.are_others_full = true;
    let count = range_op(RangeRequest { count_only: true, ..get_all() });
    let scans = fixture.call(txn([vec![count; 3], vec![range_op(get("a"))]].concat()));
    fixture.block(scans, 1)?;
    fixture.connection = 1;
    let plain = fixture.call(get("a"));
    fixture.block(plain, 2)?;
    fixture.callers.are_others_full = false;

    // No poll event reaches the service, so the first read stays at the node.
    let now = fixture.clock.now();
    fixture.unblock(scans);
    fixture.service.turn(now, &mut fixture.callers);
    fixture.unblock(plain);
    fixture.callers.capacity.insert(plain, 0);
    fixture.service.turn(now, &mut fixture.callers);
    assert!(fixture.callers.blocked.contains(&plain), "the second read has not had its turn");
    Ok(())
}

#[test]
fn connection_that_stops_reading_has_few_started_writes_that_return_pairs() -> Result<()> {
    assert_eq!(started_writes_with_pairs("buffer-bytes=33554432")?, 32);
    assert_eq!(started_writes_with_pairs("buffer-bytes=268435456")?, 85);
    Ok(())
}

/// Returns how many writes with pairs one connection gets after it has stopped reading.
fn started_writes_with_pairs(limit: &str) -> Result<usize> {
    let mut fixture = Fixture::with_limits(&[limit])?;
    let request = PutRequest { prev_kv: true, ..put("k", "v") };
    let writes: Vec<CallKey> = (0..100).map(|_| fixture.call(request.clone())).collect();
    fixture.run_until(|_| true)?;
    fixture.callers.capacity.extend(writes.iter().map(|write| (*write, 0)));
    fixture.run_until(|fixture| {
        fixture.callers.ended.len() + fixture.callers.blocked.len() == writes.len()
    })?;
    Ok(fixture.callers.ended.len())
}

#[test]
fn one_connection_fills_most_of_a_commit_and_leaves_places_for_other_writes() -> Result<()> {
    let mut fixture = Fixture::start()?;
    // No poll event reaches the service, so no write ends, as during a slow sync.
    let now = fixture.clock.now();
    let pending_after = |fixture: &mut Fixture, request: PutRequest, count| {
        (0..count).for_each(|_| _ = fixture.call(request.clone()));
        fixture.service.turn(now, &mut fixture.callers);
        fixture.gauge("etcd_server_proposals_pending")
    };
    let alone = pending_after(&mut fixture, put("k", ""), 1_000);
    assert!((512..704).contains(&alone), "{alone} writes were started");
    let with_pairs = PutRequest { prev_kv: true, ..put("k", "") };
    assert_eq!(pending_after(&mut fixture, with_pairs, 1), alone + 1);
    fixture.connection = 1;
    assert_eq!(pending_after(&mut fixture, put("k", ""), 1), alone + 2);
    for connection in 2..100 {
        fixture.connection = connection;
        assert!(pending_after(&mut fixture, put("k", ""), 10) <= 704);
    }
    fixture.run_until(|fixture| fixture.service.is_idle())?;
    assert!(fixture.callers.ended.iter().all(|(_, result)| result.is_ok()));
    Ok(())
}

#[test]
fn member_with_more_memory_has_more_writes_in_one_commit() -> Result<()> {
    let limits = Limits::for_memory(MEMORY_BYTES, 0).for_local_node(MEMORY_BYTES, 1_000, 100_000);
    let mut fixture = Fixture::new(limits, Tuning::default())?;
    // No poll event reaches the service, so no write ends, as during a slow sync.
    let now = fixture.clock.now();
    (0..2_000).for_each(|_| _ = fixture.call(put("k", "")));
    fixture.service.turn(now, &mut fixture.callers);
    assert_eq!(fixture.gauge("etcd_server_proposals_pending"), 2_000);
    fixture.run_until(|fixture| fixture.service.is_idle())?;
    assert!(fixture.callers.ended.iter().all(|(_, result)| result.is_ok()));
    Ok(())
}

#[test]
fn request_bytes_are_limited_and_freed_by_cancellation() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let request = put("k", &"v".repeat((1 << 20) - 1));
    let accepted: Vec<CallKey> = (0..112).map(|_| fixture.call(request.clone())).collect();
    let rejected = fixture.call(request.clone());
    assert_eq!(fixture.callers.ended, [(rejected, rejection("request-bytes", 128 << 20))]);
    accepted.into_iter().for_each(|call| fixture.input(call, Input::Cancelled));
    let call = fixture.call(request);
    fixture.wait_for(call)??;
    assert_eq!(fixture.native.get("k")?.revision.0, 2, "the cancelled calls were not sent");
    Ok(())
}

#[test]
fn keep_alive_stream_that_is_not_read_is_paused() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let stream = fixture.call(LeaseKeepAliveRequest { id: 1 });
    fixture.callers.capacity.insert(stream, 0);
    for sent in 1..128 {
        fixture.run_until(|fixture| {
            fixture.callers.responses.get(&stream).is_some_and(|all| all.len() == sent)
        })?;
        assert!(fixture.callers.paused.is_empty());
        fixture.input(
            stream,
            Input::Request(Request::LeaseKeepAlive(LeaseKeepAliveRequest { id: 1 })),
        );
    }
    assert!(fixture.callers.paused.contains(&stream));
    fixture.unblock(stream);
    assert!(fixture.callers.paused.is_empty());
    Ok(())
}

#[test]
fn calls_wait_for_their_deadline_unless_they_require_a_leader() -> Result<()> {
    let mut fixture = Fixture::start()?;
    // A first write opens the connection and the session, so that the next one is certainly sent.
    let first = fixture.call(put("k", "0"));
    fixture.wait_for(first)??;
    stop(&fixture.cluster, 0)?;
    let patient = fixture.call(put("k", "1"));
    fixture.timeout = Duration::from_millis(200);
    let hurried = fixture.call(put("hurried", ""));
    (fixture.timeout, fixture.requires_leader) = (TIMEOUT, true);
    let read = fixture.call(get("k"));
    let sent_write = fixture.call(put("sent", ""));
    let waiter = fixture.call(LockRequest { name: "job".into(), lease: 0 });

    assert_eq!(fixture.wait_for(hurried)?, Err(Status::TIMED_OUT));
    assert_eq!(fixture.wait_for(read)?, Err(Status::NO_LEADER));
    assert_eq!(fixture.wait_for(sent_write)?, Err(Status::TIMED_OUT), "its outcome is unknown");
    assert_eq!(fixture.wait_for(waiter)?, Err(Status::NO_LEADER));
    let late_write = fixture.call(put("late", ""));
    assert_eq!(fixture.result(late_write), Some(Err(Status::NO_LEADER)));
    assert!(!fixture.service.is_ready(fixture.clock.now()));

    fixture.cluster.signal(0, Signal::CONT)?;
    fixture.wait_for(patient)??;
    assert!(fixture.service.is_ready(fixture.clock.now()));
    Ok(())
}

#[test]
fn idle_streams_let_the_service_sleep_and_end_only_at_their_deadline_or_without_a_required_leader()
-> Result<()> {
    let mut fixture = Fixture::start()?;
    let watch = fixture.watch([])?;
    assert!(!fixture.service.is_idle());
    fixture.input(watch, Input::Cancelled);
    let renew = |fixture: &mut Fixture| fixture.call(LeaseKeepAliveRequest { id: 1 });
    let patient = renew(&mut fixture);
    assert!(!fixture.service.is_idle());
    fixture.requires_leader = true;
    let requiring = renew(&mut fixture);
    let watch = fixture.watch([])?;
    (fixture.timeout, fixture.requires_leader) = (Duration::from_millis(200), false);
    let hurried = renew(&mut fixture);
    assert!(fixture.wait_for(hurried)?.is_err());
    fixture.run_until(|fixture| fixture.callers.responses.contains_key(&requiring))?;
    let now = fixture.clock.now();
    assert!((0..10).any(|_| fixture.service.turn(now, &mut fixture.callers) > now));

    stop(&fixture.cluster, 0)?;
    assert_eq!(
        [fixture.wait_for(requiring)?, fixture.wait_for(watch)?],
        [const { Err(Status::NO_LEADER) }; 2]
    );
    let late_patient = renew(&mut fixture);
    fixture.requires_leader = true;
    let late = renew(&mut fixture);
    let results = [patient, late_patient, late].map(|stream| fixture.result(stream));
    assert_eq!(results, [None, None, Some(Err(Status::NO_LEADER))]);
    Ok(())
}

#[test]
fn shutdown_ends_streams_and_finishes_unary_calls() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let write = fixture.call(put("k", "v"));
    let stream = fixture.call(LeaseKeepAliveRequest { id: 1 });
    fixture.service.shut_down(fixture.clock.now(), &mut fixture.callers);
    let late = fixture.call(LeaseKeepAliveRequest { id: 1 });
    assert_eq!(
        fixture.callers.ended,
        [(stream, Err(Status::STOPPED)), (late, Err(Status::STOPPED))]
    );
    assert!(!fixture.service.is_idle());
    fixture.wait_for(write)??;
    assert!(fixture.service.is_idle());
    Ok(())
}

#[test]
fn calls_on_the_same_connection_overtake_a_flood_of_range_compares() -> Result<()> {
    const FLOOD: usize = 1_000;
    let mut fixture = Fixture::start()?;
    for batch in 0..4 {
        let puts: Vec<_> = (0..125).map(|key| put_op(put(&format!("{batch}/{key}"), ""))).collect();
        let call = fixture.call(txn(puts));
        fixture.wait_for(call)??;
    }
    // It holds for every key, whose version is greater than 0.
    let RangeRequest { key, range_end, .. } = get_all();
    let compare = Compare { key, range_end, result: 1, version: Some(0), ..Compare::default() };
    for op in [put_op(put("flood", "")), range_op(get("flood"))] {
        fixture.callers.ended.clear();
        let request = TxnRequest { compare: vec![compare.clone(); 128], ..txn([op]) };
        let flood: Vec<_> = (0..FLOOD).map(|_| fixture.call(request.clone())).collect();
        let like_a_lock =
            txn([put_op(put("lock", "")), range_op(RangeRequest { limit: 1, ..get_all() })]);
        for call in
            [fixture.call(put("key", "")), fixture.call(get("key")), fixture.call(like_a_lock)]
        {
            fixture.wait_for(call)??;
        }
        fixture.wait_for(flood[0])??;
        let ended = fixture.callers.ended.len();
        assert!(ended < FLOOD / 2, "{ended} calls ended first");
        for call in flood {
            if fixture.result(call).is_none() {
                fixture.input(call, Input::Cancelled);
            }
        }
    }
    Ok(())
}

#[test]
fn renewal_overtakes_the_streams_of_another_connection() -> Result<()> {
    let mut fixture = Fixture::start()?;
    (0..2_000).for_each(|_| _ = fixture.call(LeaseKeepAliveRequest { id: 1 }));
    fixture.connection = 1;
    let stream = fixture.call(LeaseKeepAliveRequest { id: 1 });
    fixture.run_until(|fixture| fixture.callers.responses.contains_key(&stream))?;
    let renewed = fixture.callers.responded.iter().take_while(|call| **call != stream).count();
    assert!(renewed <= 512, "{renewed} streams were served first");
    fixture.run_until(|fixture| fixture.callers.responses.len() == 2_001)
}

#[test]
fn unread_pages_do_not_fail_a_write_that_has_been_applied() -> Result<()> {
    let mut fixture = Fixture::with_limits(&["result-bytes=6000000"])?;
    fixture.fill()?;
    let read = fixture.call(get_all());
    fixture.block(read, 6)?;
    fixture.connection = 1;
    let write_and_read =
        |copies| txn([vec![put_op(put("a0", ""))], vec![range_op(get_all()); copies]].concat());
    let write = fixture.call(write_and_read(2));
    fixture.wait_for(write)??;
    assert_eq!(fixture.result(read), Some(rejection("result-bytes", 6_000_000)));

    let too_large = fixture.call(write_and_read(3));
    let Status { code, message, .. } = fixture.wait_for(too_large)?.unwrap_err();
    assert_eq!(code, Code::UNAVAILABLE);
    assert!(
        message.contains("was applied") && message.contains("the limit result-bytes="),
        "{message}"
    );
    Ok(())
}

/// Returns the number of exports that the node is serving.
fn exports(fixture: &Fixture) -> u64 {
    let resources = fixture.cluster.status(0).expect("the node runs").resources;
    resources
        .into_iter()
        .find(|resource| resource.name == "exports")
        .expect("exports have a limit")
        .used
}

#[test]
fn cancelled_snapshot_stops_waiting_for_a_slot() -> Result<()> {
    let mut fixture = Fixture::start()?;
    // The file is larger than all buffers, so downloads that are not read keep the node's four
    // slots.
    for key in 0..4 {
        fixture.native.put(key.to_string(), vec![1; 1 << 20])?;
    }
    let other = Gateway::start(&fixture.cluster)?;
    let mut downloads = Vec::new();
    for _ in 0..4 {
        let mut client = other.client()?;
        let mut stream = client.open()?;
        client.send(&mut stream, &SnapshotRequest {})?;
        client.receive(&mut stream)?;
        downloads.push((client, stream));
    }
    let call = fixture.call(SnapshotRequest {});
    fixture.run_until(|_| true)?;
    fixture.input(call, Input::Cancelled);
    fixture.run_until(|fixture| fixture.service.is_idle())?;
    assert_eq!(exports(&fixture), 4);
    Ok(())
}

#[test]
fn snapshots_are_limited_wait_for_capacity_and_are_released_if_cancelled_or_stalled() -> Result<()>
{
    let mut fixture = Fixture::with_limits(&["snapshots=1"])?;
    fixture.timeout = Duration::from_secs(3600);
    fixture.fill()?;
    let is_released = |fixture: &Fixture| fixture.service.is_idle() && exports(fixture) == 0;

    // This call is cancelled before the gateway knows its export.
    let cancelled = fixture.call(SnapshotRequest {});
    fixture.run_until(|_| true)?;
    fixture.input(cancelled, Input::Cancelled);
    fixture.run_until(is_released)?;

    let stalled = fixture.call(SnapshotRequest {});
    fixture.block(stalled, 1)?;
    fixture.unblock(stalled);
    fixture.block(stalled, 0)?;
    let rejected = fixture.call(SnapshotRequest {});
    assert_eq!(fixture.wait_for(rejected)?.unwrap_err().code, Code::RESOURCE_EXHAUSTED);
    let read = fixture.call(get("a"));
    fixture.wait_for(read)??;
    assert_eq!((fixture.callers.responses[&stalled].len(), exports(&fixture)), (3, 1));

    fixture.service.turn(fixture.clock.now() + Duration::from_secs(25), &mut fixture.callers);
    assert_eq!(fixture.wait_for(stalled)?.unwrap_err().code, Code::DEADLINE_EXCEEDED);
    fixture.run_until(is_released)
}
