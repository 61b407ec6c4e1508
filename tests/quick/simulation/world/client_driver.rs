//! Drives the clients' dispatchers over simulated connections.

use kvstore::client::unstable::dispatcher::{Action, Completion, LinkId};
use kvstore::client::{Error, Rejection, StoreError, WriteId};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::ClientId;
use kvstore_protocol::client::users::{Proof, ROOT, Requester};
use kvstore_protocol::client::{
    Operation, Request, RequestBody, RequestError, Response, ResponseBody,
};

use super::{ClientEnd, Phase, SimEvent, ToClient, World};
use crate::clients::ClientLink;
use crate::coordination::Counter;
use crate::message_node::Input;
use crate::node::{Connection, encoded, node_at};
use crate::operations::Asked;

impl World {
    pub(super) fn wake_client(&mut self, client: usize, at: Instant) {
        if client >= self.plan.clients.asking {
            return;
        }
        let wake_at = &mut self.clients.all[client].wake_at;
        if wake_at.is_none_or(|scheduled| at < scheduled) {
            *wake_at = Some(at);
            self.queue.add(at, SimEvent::ClientWake { client });
        }
    }

    pub(super) fn on_client_wake(&mut self, client: usize) {
        let this = &mut self.clients.all[client];
        if this.wake_at != Some(self.now) {
            return; // the wake-up was rescheduled
        }
        this.wake_at = None;
        if this.operation.is_none() && self.phase != Phase::Calm {
            self.begin_operation(client);
        }
        self.pull(client);
    }

    /// Starts a new operation, or retries a write whose outcome is unknown.
    fn begin_operation(&mut self, client: usize) {
        let knew_core = self.knows_core(client);
        let this = &mut self.clients.all[client];
        this.knew_core = knew_core;
        this.attempts.clear();
        this.busy_at = None;
        let (number, identity) = match this.doubtful.take() {
            Some(number) => (number, self.operations.identity(number)),
            None => {
                let asked = self.clients.workload.draw(this);
                let is_write = matches!(asked, Asked::Write(_));
                let identity = if is_write { this.next_identity() } else { None };
                (self.operations.begin(self.now, client, asked), identity)
            }
        };
        this.operation = Some(number);
        let deadline = self.now + self.clients.workload.timeout();
        let asked = self.operations.record(number).asked.clone();
        self.trace
            .line(self.now, || format!("client {client} asks {number}: {asked:?} as {identity:?}"));
        match asked {
            Asked::Write(operation) => {
                this.dispatcher.begin_write(self.now, deadline, operation, identity)
            }
            other => this.dispatcher.begin(self.now, deadline, other.body()),
        };
    }

    /// Carries out the dispatcher's actions until it has to wait.
    pub(super) fn pull(&mut self, client: usize) {
        self.consume_watches(client);
        loop {
            match self.clients.all[client].dispatcher.pull(self.now) {
                Action::Dial { link, address } => self.dial_node(client, link, &address),
                Action::Send { link, mut request } => {
                    self.withhold_credit(client, link, &mut request);
                    self.send_request(client, link, &request);
                }
                Action::Close { link } => self.close_link(client, link),
                Action::Finished { call, result } => {
                    if !self.finish_call(client, call, &result) {
                        self.on_finished(client, &result);
                    }
                }
                Action::Wait { .. } if self.advance_locker(client) => {}
                Action::Wait { until } => {
                    if until < Instant::MAX {
                        self.wake_client(client, until.max(self.now + Duration::from_nanos(1)));
                    }
                    return;
                }
            }
        }
    }

    fn dial_node(&mut self, client: usize, link: LinkId, address: &str) {
        if self.is_bytes() {
            return self.dial_line(client, link, address);
        }
        let node = node_at(address);
        let site = self.site_of(client);
        let this = &mut self.clients.all[client];
        this.links.insert(link, ClientLink { node, connection: None });
        let life = this.life;
        if self.network.is_open_both_ways(site, node) {
            let at = self.now + self.network.latency();
            self.queue.add(at, SimEvent::ClientDial { client, life, link, node });
        }
    }

    pub(super) fn on_client_dial(&mut self, client: usize, life: u64, link: LinkId, node: usize) {
        if let Some(process) = self.process_number(node) {
            let connection = Connection(self.take_number());
            self.clients.ends.insert(
                connection,
                ClientEnd { client, life, link, node, process, ordered_after: None },
            );
            let input = Input::ClientHello { connection };
            self.queue.add(self.now, SimEvent::Arrive { node, process, input, other: 0 });
        } else if self.nodes[node].is_on {
            self.report_lost(client, life, link, "connection refused");
        }
    }

    fn report_lost(&mut self, client: usize, life: u64, link: LinkId, why: &'static str) {
        let at = self.now + self.network.latency();
        self.queue.add(at, SimEvent::ToClient { client, life, link, what: ToClient::Lost(why) });
    }

    pub(super) fn send_request(&mut self, client: usize, link: LinkId, request: &Request) {
        let site = self.site_of(client);
        let (proof, body) = (request.options.requester.proof.as_ref(), &request.body);
        self.follow_token(client, proof, body);
        self.count_resumed_watch(client, body);
        let this = &self.clients.all[client];
        // A request that closes a session belongs to no call, and `end_client` has recorded it.
        if let RequestBody::Write(write) = body
            && !matches!(write.operation, Operation::CloseSession { .. })
            && let Some(number) = self.call_that_writes(client, &write.operation).or(this.operation)
        {
            self.operations.on_named(number, write);
            if this.operation == Some(number) {
                self.clients.all[client].attempts.push(request.id);
            }
        }
        let ClientLink { node, connection } = self.clients.all[client].links[&link];
        let connection = connection.expect("a dispatcher sends over links that are up");
        self.trace.line(self.now, || format!("client {client} -> node {}: {request:?}", node + 1));
        let bytes = encoded(|out| request.encode(out));
        self.trace.note_bytes(&bytes);
        if self.is_bytes() {
            return self.send_on_line(client, link, request);
        }
        let Some(end) = self.clients.ends.get_mut(&connection) else {
            // The process has exited. Its machine sends a reset if it is reachable.
            if self.nodes[node].is_on && self.network.is_open_both_ways(site, node) {
                self.report_lost(client, self.clients.all[client].life, link, "reset");
            }
            return;
        };
        // TCP cannot lose one message on a connection that keeps working, and these requests rely
        // on that. The client would wait 20 s for a watch or a login, and forever for a request
        // without a deadline, such as a contender's read of its position.
        let needs_tcp = matches!(body, RequestBody::Watch { .. } | RequestBody::LogIn { .. })
            || request.time_left_ms == u32::MAX;
        if needs_tcp {
            end.ordered_after.get_or_insert(self.now);
        }
        // A connection never duplicates a request. Only the dispatcher retries.
        if let [Some(at), _] = self.network.send(site, node, self.now) {
            let input = Input::ClientRequest { connection, bytes: bytes.clone() };
            self.queue.add(at, SimEvent::Arrive { node, process: end.process, input, other: 0 });
        } else if needs_tcp {
            self.drop_connection(connection);
        }
    }

    /// Records the token that a client sends, and checks that it logs in again only after that
    /// token has ended.
    fn follow_token(&mut self, client: usize, proof: Option<&Proof>, body: &RequestBody) {
        let last = &mut self.clients.all[client].token;
        if let Some(Proof::Token(token)) = proof {
            *last = Some(token.clone());
        } else if let Some(token) = last.take_if(|_| matches!(body, RequestBody::LogIn { .. })) {
            self.checker.reference.users().check_token_has_ended(client, &token);
            self.stats.coordination.count(Counter::RepeatedLogins);
        }
    }

    /// Delivers an operator's request to a node, without waiting for the response.
    pub(super) fn on_operator(&mut self, node: usize, request: &Request) {
        if self.is_bytes() {
            return self.operate(node, request);
        }
        let Some(process) = self.process_number(node) else { return };
        let mut request = request.clone();
        if self.plan.clients.has_users {
            request.options.requester = Requester::user(Proof::Certificate(ROOT.into()));
        }
        let connection = Connection(0);
        let bytes = encoded(|out| request.encode(out));
        let input = Input::ClientRequest { connection, bytes };
        self.queue.add(self.now, SimEvent::Arrive { node, process, input, other: 0 });
    }

    fn close_link(&mut self, client: usize, link: LinkId) {
        let closed = self.clients.all[client].links.remove(&link);
        if let Some(connection) = closed.and_then(|link| link.connection) {
            if self.is_bytes() {
                self.hang_up(connection);
            } else {
                self.drop_connection(connection);
            }
        }
    }

    /// Returns the arrival times of a response in message mode.
    ///
    /// Once a connection has carried a request that relies on TCP, its responses are not reordered
    /// or duplicated, and losing one breaks the connection without telling the client.
    pub(super) fn send_response(
        &mut self,
        connection: Connection,
        depart: Instant,
    ) -> [Option<Instant>; 2] {
        let end = self.clients.ends[&connection];
        let arrivals = self.network.send(end.node, self.site_of(end.client), depart);
        if end.ordered_after.is_none() {
            return arrivals;
        }
        let Some(at) = arrivals[0] else {
            self.drop_connection(connection);
            return [None, None];
        };
        let ordered_after = end.ordered_after.max(Some(at));
        self.clients.ends.insert(connection, ClientEnd { ordered_after, ..end });
        [ordered_after, None]
    }

    /// Notifies a node that a client's connection has closed.
    pub(super) fn drop_connection(&mut self, connection: Connection) {
        if let Some(ClientEnd { node, process, .. }) = self.clients.ends.remove(&connection) {
            let at = self.now + self.network.latency();
            let input = Input::ClientGone { connection };
            self.queue.add(at, SimEvent::Arrive { node, process, input, other: 0 });
        }
    }

    pub(super) fn on_client_input(
        &mut self,
        client: usize,
        life: u64,
        link: LinkId,
        what: ToClient,
    ) {
        let this = &mut self.clients.all[client];
        if this.life != life {
            return;
        }
        match what {
            ToClient::ServerHello(connection, server_hello) => match this.links.get_mut(&link) {
                Some(end) if end.connection.is_none() => {
                    end.connection = Some(connection);
                    this.dispatcher.on_connected(self.now, link, &server_hello);
                }
                Some(_) => {}
                None => self.drop_connection(connection),
            },
            ToClient::Response(bytes) if this.links.contains_key(&link) => {
                let response = Response::decode(bytes).expect("a node's response decodes");
                self.deliver_response(client, link, response);
            }
            ToClient::Response(_) => {}
            ToClient::Lost(why) => {
                if this.links.remove(&link).is_some() {
                    this.dispatcher.on_lost(self.now, link, why);
                }
            }
        }
        self.pull(client);
    }

    /// Passes a response that has arrived on `link` to a client's dispatcher.
    pub(super) fn deliver_response(&mut self, client: usize, link: LinkId, response: Response) {
        let this = &mut self.clients.all[client];
        if let ResponseBody::Error(error @ RequestError::Busy { .. }) = &response.body
            && this.attempts.contains(&response.id)
        {
            self.trace.line(self.now, || format!("client {client} is rejected: {error:?}"));
            this.busy_at = Some(self.now);
        }
        this.dispatcher.on_response(self.now, link, response);
    }

    fn on_finished(&mut self, client: usize, result: &Result<Completion, Error>) {
        let this = &mut self.clients.all[client];
        let number = this.operation.take().expect("an operation was in flight");
        self.trace.line(self.now, || format!("client {client} ends {number}: {result:?}"));
        self.trace.note(self.now, &[4, client as u64, number as u64, u64::from(result.is_ok())]);
        self.operations.end(self.now, number, result, &self.checker.reference);
        self.learn(client, number, result);
        self.check_liveness_of(number, result);
        let pause = self.clients.workload.pause();
        self.wake_client(client, self.now + pause);
    }

    /// Updates a client's state with the result of an operation.
    fn learn(&mut self, client: usize, number: usize, result: &Result<Completion, Error>) {
        if matches!(result, Err(Error::Rejected { reason: Rejection::NoSpace, .. })) {
            self.stats.disks.refusing += 1;
        }
        let this = &mut self.clients.all[client];
        let asked = self.operations.record(number).asked.clone();
        match (result, asked) {
            (
                Ok(Completion {
                    value: ResponseBody::ExportChunk { export, remaining_bytes, chunk },
                    ..
                }),
                Asked::Backup(step),
            ) => {
                self.on_backup_chunk(client, step, *export, *remaining_bytes, chunk);
            }
            (_, Asked::Backup(_)) => this.backup = None,
            (Ok(Completion { value: ResponseBody::Value(value), .. }), Asked::Get { key, .. }) => {
                this.see(key, value.clone());
            }
            (
                Ok(Completion { value: ResponseBody::Written { .. }, .. }),
                Asked::Write(Operation::Put { key, value, ttl_ms: None }),
            ) => this.see(key, Some(value)),
            (
                Err(
                    Error::Store(StoreError::Auth(_))
                    | Error::Rejected { reason: Rejection::Denied, .. },
                ),
                _,
            ) => self.stats.coordination.count(Counter::DeniedCalls),
            (Err(Error::Unknown { identity, .. }), Asked::Write(_)) => {
                self.stats.unknown += 1;
                let asks_again = identity.as_ref().is_some_and(is_named);
                if asks_again && self.clients.workload.rng.chance(700_000) {
                    this.doubtful = Some(number);
                }
            }
            _ => {}
        }
    }

    /// Restarts a client and abandons its operation. In half of the cases it closes its session
    /// first.
    pub(super) fn end_client(&mut self, client: usize) {
        let says_farewell = self.clients.workload.rng.chance(500_000);
        if let Some((link, request)) =
            self.clients.all[client].dispatcher.close_request().filter(|_| says_farewell)
        {
            let RequestBody::Write(write) = &request.body else {
                unreachable!("it closes a session")
            };
            let number =
                self.operations.begin(self.now, client, Asked::Write(write.operation.clone()));
            self.operations.on_named(number, write);
            self.operations.abandon(number);
            self.send_request(client, link, &request);
        }
        let links: Vec<LinkId> = self.clients.all[client].links.keys().copied().collect();
        for link in links {
            self.close_link(client, link);
        }
        let dispatcher = self.clients.workload.dispatcher(client);
        let this = &mut self.clients.all[client];
        if let Some(number) = this.operation {
            self.operations.abandon(number);
            this.doubtful = self.operations.identity(number).filter(is_named).map(|_| number);
        }
        for (number, _) in this.coordinator.calls.values() {
            self.operations.abandon(*number);
        }
        this.begin_life(dispatcher);
        self.trace.line(self.now, || format!("client {client} ends, and another takes its place"));
        let pause = self.clients.workload.pause();
        self.wake_client(client, self.now + pause);
    }

    /// Resets all client connections to a node.
    pub fn reset_clients_of(&mut self, node: usize) {
        if self.is_bytes() {
            let nodes = self.plan.nodes;
            return self.cut_pipes(node, |site| site >= nodes);
        }
        let of_node = self.clients.ends.iter().filter(|(_, end)| end.node == node);
        let connections: Vec<Connection> = of_node.map(|(connection, _)| *connection).collect();
        for connection in connections {
            let end = self.clients.ends[&connection];
            self.drop_connection(connection);
            self.report_lost(end.client, end.life, end.link, "reset");
        }
    }
}

/// Returns whether a write belongs to a named session, so that a restarted client can retry it.
fn is_named(identity: &WriteId) -> bool {
    matches!(identity.client, ClientId::Named(_))
}
