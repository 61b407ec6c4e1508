//! Tests of a client whose connections share a link of limited bandwidth.

use super::*;
use crate::types::LeaseId;

const MIB: usize = 1 << 20;

/// A session behind a link that buffers without limit. Node `a` leads, and responds as soon as it has received
/// a request, unless it is frozen. The other nodes never respond.
struct SlowLink {
    script: Script,
    bytes_per_ms: usize,
    is_frozen: bool,
    /// The requests in the link's buffer, each with its node and the bytes that are left of it.
    buffer: VecDeque<(usize, Request, usize)>,
    most_buffered: usize,
    /// The node and the client id of every write that was sent.
    writes: Vec<(usize, ClientId)>,
    closes: usize,
    results: BTreeMap<CallId, Result<Completion, Error>>,
}

impl SlowLink {
    fn new(megabits: usize) -> Self {
        Self {
            script: Script::new(&[A, B, C]),
            bytes_per_ms: megabits * 125,
            is_frozen: false,
            buffer: VecDeque::new(),
            most_buffered: 0,
            writes: Vec::new(),
            closes: 0,
            results: BTreeMap::new(),
        }
    }

    fn put(&mut self, bytes: usize, timeout_ms: u64) -> CallId {
        let Script { session, now, .. } = &mut self.script;
        let put = Operation::Put { key: "k".into(), value: vec![0; bytes].into() };
        session.begin_write(*now, *now + Duration::from_millis(timeout_ms), put, None)
    }

    fn renew(&mut self, timeout_ms: u64) -> CallId {
        let Script { session, now, .. } = &mut self.script;
        session.begin(
            *now,
            *now + Duration::from_millis(timeout_ms),
            RequestBody::RenewLease { id: LeaseId(7) },
        )
    }

    fn run(&mut self, millis: u64) {
        for _ in 0..millis {
            self.perform_actions();
            self.most_buffered = self.most_buffered.max(self.buffer.iter().map(|(.., left)| left).sum());
            self.script.advance(1);
            self.transfer();
        }
    }

    fn perform_actions(&mut self) {
        loop {
            match self.script.session.pull(self.script.now) {
                Action::Dial { link, address } => {
                    let node = NAMES.iter().position(|name| *name == address).unwrap();
                    self.script.links[node] = link;
                    if node != A || !self.is_frozen {
                        self.script.server_hello(node);
                    }
                }
                Action::Send { link, request } => {
                    let (node, mut bytes) = (self.script.node_of(link), 30);
                    if let RequestBody::Write(write) = &request.body {
                        bytes += write.operation.payload_bytes();
                        self.writes.push((node, write.client.clone()));
                    }
                    self.buffer.push_back((node, request, bytes));
                }
                Action::Close { .. } => self.closes += 1,
                Action::Finished { call, result } => _ = self.results.insert(call, result),
                Action::Wait { .. } => return,
            }
        }
    }

    /// Delivers the bytes of one millisecond.
    fn transfer(&mut self) {
        let mut budget = self.bytes_per_ms;
        while let Some((node, request, left)) = self.buffer.pop_front_if(|(.., left)| *left <= budget) {
            budget -= left;
            let body = match request.body {
                _ if node != A || self.is_frozen => continue,
                RequestBody::Write(_) => ResponseBody::Written { outcome: Outcome::Done, cached: false },
                _ => ResponseBody::LeaseRenewed { ttl_ms: 1_000 },
            };
            self.script.sent[A] = Some(request);
            self.script.respond(A, 11, body);
        }
        if let Some((.., left)) = self.buffer.front_mut() {
            *left -= budget;
        }
    }
}

#[test]
fn flood_of_ended_calls_fills_no_buffer_and_delays_no_small_request() {
    for (is_cancelled, timeout_ms) in [(true, 5_000), (false, 20), (false, 300)] {
        let (mut link, mut small) = (SlowLink::new(100), Vec::new());
        link.script.session.discard_unknown_writes();
        for _ in 0..200 {
            let call = link.put(MIB, timeout_ms);
            small.extend([link.renew(300), link.put(100, 300)]);
            link.run(25);
            if is_cancelled {
                link.script.session.cancel(call);
            }
        }
        link.run(300);
        assert!(link.most_buffered < 3 * MIB, "{} bytes", link.most_buffered);
        assert!(small.iter().all(|call| link.results[call].is_ok()));
        assert!(link.writes.iter().all(|(_, client)| *client == link.writes[0].1), "one session is enough");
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
    assert!(matches!(link.results[&sent], Err(Error::Unknown { .. })));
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
    assert!(!link.script.session.has_abandoned_attempts(CallId(first.0 + 1)));
}
