//! Tests the service without processes, sockets or a clock. Each test plays both the callers and
//! the node, so it can place any message between any two turns.

mod feeds;
mod keep_alives;
mod member;
mod node;
mod warnings;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kv_gateway::api::{LeaseKeepAliveRequest, Method, Request, Response, Status};
use kv_gateway::call::{CallHead, CallKey, Encoding, Input, Output, Payload};
use kv_gateway::service::{LocalMember, Service, ServiceConfig, Tuning};
use kv_gateway::shares::Limits;
use kvstore_client::Revision;
use kvstore_client::nonblocking::{Instant, Registration, ResponseBody};
use kvstore_core::types::account::Caller;
use kvstore_net::Readiness;
use kvstore_protocol::client::users::Secret;
use mio::Token;

use self::node::{ADDRESS, Received, SharedNode};

/// Records the service's output.
#[derive(Default)]
struct Callers {
    responses: BTreeMap<CallKey, Vec<Response>>,
    ended: BTreeMap<CallKey, Result<(), Status>>,
    /// Whether other connections are said to hold all memory for responses, so that only small ones
    /// can be sent.
    are_others_full: bool,
    /// The calls whose own callers do not read.
    full: BTreeSet<CallKey>,
    /// The calls whose requests have been paused, once for each pause.
    ever_paused: Vec<CallKey>,
}

impl Output for Callers {
    fn send_payload(&mut self, call: CallKey, payload: Payload) {
        payload.for_each(|response| self.responses.entry(call).or_default().push(response));
    }

    fn finish(&mut self, call: CallKey, result: Result<(), Status>) {
        self.ended.insert(call, result);
    }

    fn has_capacity(&mut self, call: CallKey) -> bool {
        !self.are_others_full && self.has_own_capacity(call)
    }

    fn has_own_capacity(&mut self, call: CallKey) -> bool {
        !self.full.contains(&call)
    }

    fn is_full(&mut self, _: CallKey) -> bool {
        false
    }

    fn is_reading(&mut self, _: CallKey) -> bool {
        true
    }

    fn pause_requests(&mut self, call: CallKey, is_paused: bool) {
        self.ever_paused.extend(is_paused.then_some(call));
    }
}

/// A service in front of one node, whose store starts at revision 10. After each input, the service
/// does all it can.
struct Script {
    service: Service,
    /// The service of another loop, which has turns but gets no inputs.
    other: Option<Service>,
    callers: Callers,
    node: SharedNode,
    now: Instant,
    calls: u64,
    /// The token of the calls that are opened from now on.
    token: Option<Secret>,
}

impl Script {
    fn start() -> Self {
        Self::start_as(None)
    }

    fn start_as(member: Option<LocalMember>) -> Self {
        let node = SharedNode::default();
        let now = Instant::ZERO;
        node.lock().revision = Revision(10);
        let registration = Registration { registry: Arc::new(node.clone()), first_token: Token(0) };
        let config = ServiceConfig {
            listen_tls: None,
            endpoints: vec![ADDRESS.to_owned()],
            tls: None,
            advertise: Vec::new(),
            member,
            limits: Limits::for_memory(6 << 30, Tuning::default().max_write_bytes),
            tuning: Tuning::default(),
        };
        let service = Service::new(config, registration, 1, now).expect("the endpoint is valid");
        let mut script = Self {
            service,
            other: None,
            callers: Callers::default(),
            node,
            now,
            calls: 0,
            token: None,
        };
        script.settle();
        script
    }

    /// Starts the service of a further loop, which gets all later inputs.
    fn switch_loop(&mut self) {
        let registry = Arc::new(self.node.clone());
        let registration = Registration { registry, first_token: Token(1 << 60) };
        let service = self.service.sibling().start(registration, 2, self.now).unwrap();
        self.other = Some(std::mem::replace(&mut self.service, service));
    }

    /// Runs turns until the service waits. No time passes.
    fn settle(&mut self) {
        for _ in 0..10_000 {
            let tokens = self.node.lock().tokens();
            let readiness = Readiness { readable: true, writable: true, ..Readiness::default() };
            let mut due = Instant::MAX;
            for service in self.other.iter_mut().chain([&mut self.service]) {
                tokens.iter().for_each(|token| service.on_event(*token, readiness));
                due = due.min(service.turn(self.now, &mut self.callers));
            }
            if !std::mem::take(&mut self.node.lock().is_active) && due > self.now {
                return;
            }
        }
        panic!("the service never waits");
    }

    /// Advances the time until the condition holds.
    fn wait_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        let deadline = self.now + Duration::from_secs(30);
        while !is_done(self) {
            assert!(self.now < deadline, "the condition never holds");
            self.now += Duration::from_millis(10);
            self.settle();
        }
    }

    fn input(&mut self, call: CallKey, input: Input) {
        self.service.on_input(self.now, call, input, &mut self.callers);
        self.settle();
    }

    fn open(&mut self, method: Method) -> CallKey {
        self.open_with(method, None, false)
    }

    fn open_with(
        &mut self,
        method: Method,
        deadline: Option<Instant>,
        requires_leader: bool,
    ) -> CallKey {
        self.calls += 1;
        let call = CallKey { connection: 0, number: self.calls };
        let head = CallHead {
            method,
            encoding: Encoding::Grpc,
            common_name: None,
            address: None,
            token: self.token.clone(),
            caller: Caller::new(None, ([127, 0, 0, 1], 0).into(), 0),
            deadline,
            requires_leader,
        };
        self.input(call, Input::Opened(head));
        call
    }

    fn request(&mut self, call: CallKey, request: impl Into<Request>) {
        self.input(call, Input::Request(request.into()));
    }

    /// Takes the node's new requests, and asserts that there are `N`.
    #[track_caller]
    fn received<const N: usize>(&self) -> [Received; N] {
        let requests = std::mem::take(&mut self.node.lock().requests);
        requests.try_into().expect("the node has the expected number of requests")
    }

    fn respond(&mut self, to: &Received, body: ResponseBody) {
        self.node.lock().respond(to, body);
        self.settle();
    }

    /// Takes the new responses of `call`, and asserts that there are `N`.
    #[track_caller]
    fn responses<const N: usize>(&mut self, call: CallKey) -> [Response; N] {
        let responses = self.callers.responses.remove(&call).unwrap_or_default();
        assert_eq!(responses.len(), N, "the number of responses");
        responses.try_into().expect("the length matches")
    }
}

#[test]
fn renewals_that_finish_out_of_order_are_reported_in_order_and_with_their_ttls() {
    let mut script = Script::start();
    let stream = script.open(Method::LeaseKeepAlive);
    (1..=2).for_each(|id| script.request(stream, LeaseKeepAliveRequest { id }));
    let [first, second] = script.received();
    script.respond(&second, ResponseBody::LeaseRenewed { ttl_ms: 20_000 });
    script.responses::<0>(stream);
    script.respond(&first, ResponseBody::LeaseRenewed { ttl_ms: 10_000 });
    let renewed = script.responses(stream).map(|response| match response {
        Response::LeaseGrant(renewed) => (renewed.id, renewed.ttl),
        other => panic!("{other:?}"),
    });
    assert_eq!(renewed, [(1, 10), (2, 20)]);
}
