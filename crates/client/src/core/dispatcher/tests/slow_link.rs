//! Tests of a client whose connections share a link of limited bandwidth.

use std::assert_matches;

use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{MemberList, SeenMembers};

use super::*;

const MIB: usize = 1 << 20;

/// A dispatcher behind a link that buffers without limit. Node `a` leads, and responds as soon as
/// it has received a request, unless it is frozen. The other nodes never respond, unless a test
/// gives them a role.
struct SlowLink {
    script: Script,
    bytes_per_ms: usize,
    is_frozen: bool,
    /// How long `a` holds a write before it responds.
    commit_time: Duration,
    /// The writes that it holds, each with the time of its response.
    committing: VecDeque<(Instant, Request)>,
    /// The leader in the view of `b` and `c`. With one, they serve reads, and relay or redirect
    /// other requests.
    leader_of_others: Option<usize>,
    /// The requests in the link's buffer, each with its node and the bytes that are left of it.
    buffer: VecDeque<(usize, Request, usize)>,
    most_buffered: usize,
    /// The node and the client id of every write that was sent.
    writes: Vec<(usize, ClientId)>,
    /// How often the connection to `a` was closed.
    closes: usize,
    results: BTreeMap<CallId, Result<Completion, Error>>,
}

impl SlowLink {
    fn new(megabits: usize) -> Self {
        Self {
            script: Script::new(&[A, B, C]),
            bytes_per_ms: megabits * 125,
            is_frozen: false,
            commit_time: Duration::ZERO,
            committing: VecDeque::new(),
            leader_of_others: None,
            buffer: VecDeque::new(),
            most_buffered: 0,
            writes: Vec::new(),
            closes: 0,
            results: BTreeMap::new(),
        }
    }

    /// Returns a fast link whose rate the dispatcher has not measured. Node `a` has just frozen.
    fn frozen(leader_of_others: usize) -> Self {
        let mut link = Self::new(1_000);
        link.put(100, 5_000);
        link.run(1);
        link.perform_actions();
        link.results.clear();
        (link.is_frozen, link.leader_of_others) = (true, Some(leader_of_others));
        link
    }

    fn successes(&self) -> usize {
        self.results.values().filter(|result| result.is_ok()).count()
    }

    fn put(&mut self, bytes: usize, timeout_ms: u64) -> CallId {
        let Script { dispatcher, now, .. } = &mut self.script;
        let put = Operation::Put { key: "k".into(), value: vec![0; bytes].into(), ttl_ms: None };
        dispatcher.begin_write(*now, *now + Duration::from_millis(timeout_ms), put, None)
    }

    fn renew(&mut self, timeout_ms: u64) -> CallId {
        let Script { dispatcher, now, .. } = &mut self.script;
        dispatcher.begin(
            *now,
            *now + Duration::from_millis(timeout_ms),
            RequestBody::RenewLease { id: LeaseId(7) },
        )
    }

    fn run(&mut self, millis: u64) {
        for _ in 0..millis {
            self.perform_actions();
            self.most_buffered =
                self.most_buffered.max(self.buffer.iter().map(|(.., left)| left).sum());
            self.script.advance(1);
            self.transfer();
        }
    }

    fn perform_actions(&mut self) {
        loop {
            match self.script.dispatcher.pull(self.script.now) {
                Action::Dial { link, address } => {
                    let node = NAMES.iter().position(|name| *name == address).unwrap();
                    self.script.links[node] = link;
                    if node != A || !self.is_frozen {
                        self.script.server_hello(node);
                    }
                }
                Action::Send { link, request } => {
                    let node = self.script.node_of(link);
                    let mut bytes = 30;
                    if let RequestBody::Write(write) = &request.body {
                        bytes += write.operation.payload_bytes();
                        self.writes.push((node, write.client.clone()));
                    }
                    self.buffer.push_back((node, request, bytes));
                }
                Action::Close { link } => self.closes += usize::from(link == self.script.links[A]),
                Action::Finished { call, result } => _ = self.results.insert(call, result),
                Action::Wait { .. } => return,
            }
        }
    }

    /// Delivers the bytes of one millisecond.
    fn transfer(&mut self) {
        let now = self.script.now;
        while let Some((_, write)) = self.committing.pop_front_if(|(at, _)| *at <= now) {
            self.script.sent[A] = Some(write);
            self.script.written(A, 11, false);
        }
        let mut budget = self.bytes_per_ms;
        while let Some((node, request, left)) =
            self.buffer.pop_front_if(|(.., left)| *left <= budget)
        {
            budget -= left;
            let leader =
                if node == A { (!self.is_frozen).then_some(A) } else { self.leader_of_others };
            let Some(leader) = leader else { continue };
            let is_relayed = leader == A
                && request.options.unresponsive_leader.is_some_and(|leader| leader.relay);
            let body = match request.body {
                RequestBody::Get { .. } => ResponseBody::Value(None),
                _ if node != leader && !is_relayed => {
                    ResponseBody::Error(RequestError::NotLeader {
                        term: Term(if leader == A { 5 } else { 6 }),
                        leader: Some(MemberAddress {
                            id: id(leader),
                            address: NAMES[leader].into(),
                        }),
                    })
                }
                RequestBody::Members => ResponseBody::Members(MemberList {
                    seen: SeenMembers { term: Term(5), index: LogIndex(1) },
                    members: Vec::new(),
                    summary: String::new(),
                    cluster_version: 1,
                    upgrade: String::new(),
                    names: Default::default(),
                    warnings: Vec::new(),
                }),
                RequestBody::Write(_) if !self.commit_time.is_zero() => {
                    self.committing.push_back((now + self.commit_time, request));
                    continue;
                }
                RequestBody::Write(_) => {
                    ResponseBody::Written { outcome: Outcome::Done, cached: false }
                }
                _ => ResponseBody::LeaseRenewed { ttl_ms: 1_000 },
            };
            self.script.sent[node] = Some(request);
            self.script.respond(node, 11, body);
        }
        if let Some((.., left)) = self.buffer.front_mut() {
            *left -= budget;
        }
    }
}

#[test]
fn flood_of_ended_calls_fills_no_buffer_and_delays_no_small_request() {
    for (is_cancelled, timeout_ms) in [(true, 5_000), (false, 20), (false, 300)] {
        let mut link = SlowLink::new(100);
        let mut small = Vec::new();
        link.script.dispatcher.discard_unknown_writes();
        for _ in 0..200 {
            let call = link.put(MIB, timeout_ms);
            small.extend([link.renew(300), link.put(100, 300)]);
            link.run(25);
            if is_cancelled {
                link.script.dispatcher.cancel(call);
            }
        }
        link.run(300);
        assert!(link.most_buffered < 3 * MIB, "{} bytes", link.most_buffered);
        assert!(small.iter().all(|call| link.results[call].is_ok()));
        assert!(
            link.writes.iter().all(|(_, client)| *client == link.writes[0].1),
            "one session is enough"
        );
        assert_eq!(link.closes, 0);
    }
}

#[test]
fn large_writes_cross_a_slow_link_once() {
    for megabits in [5, 20, 100] {
        let mut link = SlowLink::new(megabits);
        let calls = [(); 8].map(|()| link.put(3 * MIB / 2, 30_000));
        link.run(21_000);
        assert!(calls.iter().all(|call| link.results[call].is_ok()));
        assert_eq!((link.writes.len(), link.closes), (calls.len(), 0), "{megabits} Mbit/s");
    }
}

#[test]
fn slow_commits_do_not_limit_the_writes_in_flight() {
    for (count, bytes) in [(500, 4_096), (16, MIB)] {
        let mut link = SlowLink::new(1_000);
        link.commit_time = Duration::from_secs(5);
        (0..count).for_each(|_| _ = link.put(bytes, 20_000));
        link.run(6_000);
        let at_leader = link.writes.iter().filter(|(node, _)| *node == A).count();
        assert_eq!((link.successes(), at_leader, link.closes), (count, count, 0));
    }
}

#[test]
fn window_grows_on_a_fast_link() {
    let mut link = SlowLink::new(10_000);
    (0..16).for_each(|_| _ = link.put(MIB, 5_000));
    link.run(20);
    assert_eq!((link.results.len(), link.most_buffered / MIB), (16, 4));
}

#[test]
fn large_write_to_a_frozen_leader_is_hedged_soon_and_to_one_node_at_a_time() {
    let mut link = SlowLink::new(1_000);
    link.put(MIB, 5_000);
    link.run(20);
    link.is_frozen = true;
    link.put(MIB, 5_000);
    link.run(250);
    assert_eq!(Vec::from_iter(link.writes.iter().map(|(node, _)| *node)), [A, A, B]);
}

#[test]
fn write_that_never_left_the_queue_fails_definitely() {
    let mut link = SlowLink::new(1);
    let [sent, waiting] = [(); 2].map(|()| link.put(MIB, 50));
    link.run(60);
    assert_matches!(link.results[&sent], Err(Error::Unknown { .. }));
    assert_eq!((&link.results[&waiting], link.writes.len()), (&Err(Error::TimedOut), 1));
}

#[test]
fn calls_with_short_deadlines_notice_a_frozen_leader() {
    let mut link = SlowLink::new(100);
    let first = link.put(100, 20);
    link.run(1);
    link.is_frozen = true;
    for _ in 0..50 {
        link.put(100, 20);
        link.run(25);
    }
    assert!(link.writes.iter().any(|(node, _)| *node == B));
    assert!(!link.script.dispatcher.has_abandoned_attempts(CallId(first.0 + 1)));
}

#[test]
fn large_write_and_those_behind_it_find_a_new_leader_soon() {
    let mut link = SlowLink::frozen(B);
    link.put(3 * MIB / 2, 7_000);
    link.put(100, 7_000);
    link.run(300);
    assert_eq!((link.successes(), link.results.len()), (2, 2), "the probe has no result");
}

#[test]
fn read_behind_a_large_write_leaves_a_frozen_node_soon() {
    let mut link = SlowLink::frozen(A);
    link.put(3 * MIB / 2, 7_000);
    link.script.get(false);
    link.run(300);
    assert_eq!(link.successes(), 1);
}

#[test]
fn large_write_is_relayed_in_time_however_slow_the_link_seems() {
    let mut link = SlowLink::frozen(A);
    link.put(3 * MIB / 2, 2_500);
    link.put(100, 2_500);
    link.run(2_500);
    assert_eq!(link.successes(), 2);
}

#[test]
fn renewal_is_relayed_while_a_large_write_still_hides_the_cut() {
    let mut link = SlowLink::frozen(A);
    link.put(3 * MIB / 2, 7_000);
    let renewal = link.renew(7_000);
    link.run(600);
    assert!(link.results.get(&renewal).is_some_and(Result::is_ok));
}

#[test]
fn watch_frames_that_arrive_in_parts_do_not_hide_that_requests_are_cut_off() {
    let mut link = SlowLink::frozen(A);
    link.put(3 * MIB / 2, 2_500);
    link.put(100, 2_500);
    link.script.get(false);
    for _ in 0..50 {
        // Like every frame of a watch, this one belongs to no request in flight.
        link.script.dispatcher.on_progress(link.script.now, link.script.links[A], Some(u64::MAX));
        link.run(50);
    }
    assert_eq!(link.successes(), 3);
}

#[test]
fn read_is_not_hedged_while_its_response_arrives() {
    let mut link = SlowLink::frozen(A);
    link.script.get(false);
    link.perform_actions();
    let request = link.buffer[0].1.id;
    for _ in 0..20 {
        link.script.dispatcher.on_progress(link.script.now, link.script.links[A], Some(request));
        link.run(50);
    }
    assert!(link.results.is_empty());
    link.run(300);
    assert_eq!(link.successes(), 1);
}

#[test]
fn one_stall_of_the_leader_does_not_make_the_link_seem_slow() {
    let mut link = SlowLink::new(1_000);
    link.put(MIB, 5_000);
    link.run(20);
    (0..60).for_each(|_| _ = link.put(1_024, 5_000));
    link.perform_actions();
    link.script.advance(500);
    link.transfer();
    link.run(1);
    link.writes.clear();
    link.is_frozen = true;
    link.put(MIB, 7_000);
    link.run(1_200);
    assert!(link.writes.iter().any(|(node, _)| *node == B));
}

#[test]
fn connection_is_not_replaced_while_that_would_block_other_calls() {
    let mut script = Script::with_get_served_by_the_only_endpoint();
    script.dispatcher.begin(
        script.now,
        script.now + Duration::from_secs(600),
        RequestBody::Snapshot,
    );
    script.pull();
    let snapshot = script.sent[A].clone();
    script.dispatcher.replace_connection(script.links[A], "renewed");
    script.put();
    assert_eq!(script.pull(), "put a seq 1 ack 1, wait 100");
    script.written(A, 11, false);
    script.done();

    script.sent[A] = snapshot;
    script.rejected(A, RequestError::NoSpace(String::new()));
    assert_eq!(script.pull(), "failed");
    script.dispatcher.replace_connection(script.links[A], "renewed");
    assert!(script.pull().starts_with("close a"));
}

#[test]
fn dial_lasts_while_it_makes_progress() {
    let mut script = Script::new(&[A]);
    script.put();
    script.pull();
    // These steps are the lookup, the TCP handshake and the TLS handshake.
    for _ in 0..3 {
        script.advance(900);
        script.dispatcher.on_progress(script.now, script.links[A], None);
        assert!(script.pull().starts_with("wait "));
    }
    script.advance(1_000);
    script.pull();
    script.advance(20);
    assert!(script.pull().starts_with("dial a"));
}

/// Returns a dispatcher with a put whose first dial is overdue and whose second has begun, and the
/// link of the first.
fn with_overdue_dial() -> (Script, LinkId) {
    let mut script = Script::new(&[A]);
    script.put();
    script.pull();
    let first = script.links[A];
    script.advance(1_000);
    assert!(script.pull().starts_with("wait "));
    script.advance(20);
    assert!(script.pull().starts_with("dial a"));
    (script, first)
}

#[test]
fn overdue_dial_that_succeeds_is_used_and_its_round_trip_allowed_for() {
    let (mut script, first) = with_overdue_dial();
    script.advance(480);
    let second = std::mem::replace(&mut script.links[A], first);
    script.server_hello_of(A, &[A]);
    assert_matches!(script.dispatcher.pull(script.now), Action::Close { link } if link == second);
    assert!(script.pull().starts_with("put a"));
    let put = script.sent[A].clone();
    for _ in 0..15 {
        script.advance(100);
        assert!(!script.pull().contains("close"));
    }
    script.sent[A] = put;
    script.written(A, 11, false);
    script.done();
}

#[test]
fn node_has_at_most_two_dials_and_a_later_one_that_succeeds_closes_the_first() {
    let (mut script, first) = with_overdue_dial();
    script.advance(1_000);
    assert!(script.pull().starts_with("close a"), "the second dial is not kept");
    script.advance(20);
    assert!(script.pull().starts_with("dial a"));
    script.server_hello_of(A, &[A]);
    assert_matches!(script.dispatcher.pull(script.now), Action::Close { link } if link == first);
    assert!(script.pull().starts_with("put a"));
}
