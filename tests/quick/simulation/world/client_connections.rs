//! Byte mode: client connections, driven in the same way as by the blocking client.

use std::collections::BTreeSet;
use std::io;

use kvstore::client::unstable::connection::{NodeConnection as Talk, ServerFrame};
use kvstore::client::unstable::dispatcher::LinkId;
use kvstore_core::time::Duration;
use kvstore_net::{Readiness, Stream};
use kvstore_protocol::client::{Request, Response, ResponseBody};

use super::World;
use crate::checker::violated;
use crate::clients::ClientLink;
use crate::node::{Connection, Engine};
use crate::open_tls;
use crate::sockets::SimSocket;

/// The size of one read.
const READ_BYTES: usize = 4 << 10;

/// A connection of a client, or of an operator.
pub(super) struct ClientStream {
    owner: Owner,
    talk: Talk<SimSocket>,
    /// The ids of the requests on this connection that await a response.
    asked: BTreeSet<u64>,
    /// The ids of the watches that were created on this connection, and that the node has not
    /// ended.
    watches: BTreeSet<u64>,
}

#[derive(Clone, Debug)]
enum Owner {
    /// A client, and its dispatcher's id for the connection.
    Client(usize, LinkId),
    /// An operator that sends one request and disconnects after the response.
    Operator(Box<Request>),
    /// Sends these requests to the impostor at this site, and disconnects after the last response.
    OperatorOfImpostor(usize, Vec<Request>),
}

impl ClientStream {
    fn new(owner: Owner, socket: SimSocket, is_secured: bool) -> Self {
        let mut stream = Stream::dialled(socket);
        if is_secured {
            stream.secure(open_tls::dial()).expect("nothing has arrived yet");
        }
        Self { owner, talk: Talk::new(stream), asked: BTreeSet::new(), watches: BTreeSet::new() }
    }

    fn queue(&mut self, request: &Request) {
        self.asked.insert(request.id);
        self.talk.queue(request);
    }

    /// Returns the next frame from the node. Checks that it is valid, and that a response matches a
    /// request on this connection.
    fn next_said(&mut self) -> io::Result<Option<ServerFrame>> {
        let said = self.talk.next_said();
        match &said {
            Ok(Some(ServerFrame::Response(response))) if !self.accept(response) => {
                violated!(
                    "responses match requests",
                    "no request on this connection matches {response:?}"
                );
            }
            Err(error) if is_nonsense(error) => violated!("nodes speak the protocol", "{error}"),
            _ => said,
        }
    }

    /// Records a response. Returns whether it belongs to an open request or watch.
    fn accept(&mut self, Response { id, body, .. }: &Response) -> bool {
        match body {
            ResponseBody::WatchCreated { .. } => self.asked.remove(id) && self.watches.insert(*id),
            ResponseBody::Events { .. } => self.watches.contains(id),
            ResponseBody::WatchProgress { .. } | ResponseBody::NewLeader(_) if *id == 0 => true,
            ResponseBody::Error(_) | ResponseBody::Denied(_) => {
                self.asked.remove(id) || self.watches.remove(id)
            }
            _ => self.asked.remove(id),
        }
    }

    /// Reads all bytes that have arrived.
    fn read(&mut self) -> io::Result<()> {
        let mut buffer = [0; READ_BYTES];
        while self.talk.stream.is_readable() {
            self.talk.stream.read(&mut buffer)?;
        }
        Ok(())
    }
}

/// Returns whether `error` means that the node violated the protocol.
fn is_nonsense(error: &io::Error) -> bool {
    let text = error.to_string();
    text.starts_with("unexpected frame") || text.starts_with("not a kvstore node")
}

impl World {
    /// Opens a connection that a client's dispatcher requested.
    pub(super) fn dial_line(&mut self, client: usize, link: LinkId, name: &str) {
        let Some(address) = self.network.pipes.book().resolve(name) else {
            let error = io::Error::from(io::ErrorKind::NotFound);
            return self.clients.all[client].dispatcher.on_lost(self.now, link, &error);
        };
        let node = self.network.pipes.book().holder(address);
        let socket = SimSocket::dial_from(&self.network.pipes, self.site_of(client), address);
        let pipe = socket.pipe();
        self.clients.all[client].links.insert(link, ClientLink { node, connection: Some(pipe) });
        self.clients.lines.insert(
            pipe,
            ClientStream::new(Owner::Client(client, link), socket, self.plan.pipes.is_secured),
        );
        self.launch(&[self.now]);
    }

    /// Sends a request of a client's dispatcher.
    pub(super) fn send_on_line(&mut self, client: usize, link: LinkId, request: &Request) {
        let pipe = self.clients.all[client].links.get(&link).and_then(|end| end.connection);
        match pipe.and_then(|pipe| Some((pipe, self.clients.lines.get_mut(&pipe)?))) {
            Some((pipe, line)) => {
                line.queue(request);
                self.flush_line(pipe);
            }
            None => self.clients.all[client].dispatcher.on_not_sent(self.now, link, request.id),
        }
    }

    /// Writes as much queued output as the socket accepts. The next read reports any error.
    fn flush_line(&mut self, pipe: Connection) {
        let Some(ClientStream { owner, talk, .. }) = self.clients.lines.get_mut(&pipe) else {
            return;
        };
        let result = talk.flush();
        if let Owner::Client(client, link) = *owner {
            let dispatcher = &mut self.clients.all[client].dispatcher;
            match result {
                Ok(true) => dispatcher.on_progress(self.now, link, None),
                Ok(false) => {}
                Err(not_sent) => {
                    for request in not_sent {
                        dispatcher.on_not_sent(self.now, link, request);
                    }
                }
            }
        }
        self.launch(&[self.now]);
    }

    /// Handles a readiness event on a client's or operator's socket.
    pub(super) fn on_line_ready(&mut self, pipe: Connection) {
        let Some(line) = self.clients.lines.get_mut(&pipe) else { return };
        let owner = line.owner.clone();
        line.talk.stream.on_event(Readiness {
            readable: true,
            writable: true,
            ..Readiness::default()
        });
        let result = match line.talk.stream.finish_connect() {
            Ok(true) => {
                let result = self.read_line(pipe, &owner);
                // With TLS, the output may have been waiting for the handshake data just read.
                self.flush_line(pipe);
                result
            }
            Ok(false) => Ok(()),
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            self.clients.lines.remove(&pipe);
            if let Owner::Client(client, link) = owner {
                self.clients.all[client].links.remove(&link);
                self.clients.all[client].dispatcher.on_lost(self.now, link, &error);
            }
        }
        self.launch(&[self.now]);
        if let Owner::Client(client, _) = owner {
            self.pull(client);
        }
    }

    /// Reads from a connection and passes each frame to its owner.
    fn read_line(&mut self, pipe: Connection, owner: &Owner) -> io::Result<()> {
        let Some(line) = self.clients.lines.get_mut(&pipe) else { return Ok(()) };
        let result = line.read();
        loop {
            // Handling the previous frame may have closed the connection.
            let Some(line) = self.clients.lines.get_mut(&pipe) else { return Ok(()) };
            let Some(said) = line.next_said()? else {
                if let Owner::Client(client, link) = *owner
                    && line.talk.stream.arriving() > 0
                {
                    let arriving = Some(line.talk.arriving_id());
                    self.clients.all[client].dispatcher.on_progress(self.now, link, arriving);
                }
                return result;
            };
            match owner {
                Owner::Client(client, link) => self.on_said(*client, *link, said),
                Owner::Operator(request) => self.on_operator_response(pipe, request, said),
                Owner::OperatorOfImpostor(_, requests) => {
                    self.on_impostor_said(pipe, requests, &said)
                }
            }
        }
    }

    fn on_said(&mut self, client: usize, link: LinkId, said: ServerFrame) {
        match said {
            ServerFrame::ServerHello(server_hello) => {
                self.clients.all[client].dispatcher.on_connected(self.now, link, &server_hello)
            }
            ServerFrame::Response(response) => self.deliver_response(client, link, response),
        }
    }

    /// Closes a client's or operator's connection.
    pub(super) fn hang_up(&mut self, pipe: Connection) {
        self.clients.lines.remove(&pipe);
        self.launch(&[self.now]);
    }

    /// Connects to a node as an operator and sends `request`, without waiting for the response.
    pub(super) fn operate(&mut self, node: usize, request: &Request) {
        self.dial_as_operator(node, Owner::Operator(Box::new(request.clone())));
    }

    /// Sends requests to the impostor at `site`, and ignores the responses.
    pub(super) fn operate_impostor(&mut self, site: usize, requests: Vec<Request>) {
        self.dial_as_operator(site, Owner::OperatorOfImpostor(site, requests));
    }

    fn dial_as_operator(&mut self, site: usize, owner: Owner) {
        let address = self.network.pipes.book().address(site);
        let socket = SimSocket::dial_from(&self.network.pipes, self.site_of(0), address);
        self.clients
            .lines
            .insert(socket.pipe(), ClientStream::new(owner, socket, self.plan.pipes.is_secured));
        self.launch(&[self.now]);
    }

    /// Returns whether a connection belongs to a client or an operator of the real cluster.
    pub(super) fn is_for_cluster(&self, pipe: Connection) -> bool {
        self.clients
            .lines
            .get(&pipe)
            .is_some_and(|line| !matches!(line.owner, Owner::OperatorOfImpostor(..)))
    }

    /// Closes the operators' connections to an impostor, so that no late dial reaches the next
    /// process at `site`.
    pub(super) fn disconnect_operators_of_impostor(&mut self, site: usize) {
        self.clients.lines.retain(
            |_, line| !matches!(line.owner, Owner::OperatorOfImpostor(at, _) if at == site),
        );
        self.launch(&[self.now]);
    }

    fn on_impostor_said(&mut self, pipe: Connection, requests: &[Request], said: &ServerFrame) {
        let Some(line) = self.clients.lines.get_mut(&pipe) else { return };
        if matches!(said, ServerFrame::ServerHello(_)) {
            for request in requests.iter() {
                line.queue(request);
            }
            self.flush_line(pipe);
        } else if line.asked.is_empty() {
            self.hang_up(pipe);
        }
    }

    /// Drops the operator requests that no node has read yet.
    pub(super) fn forget_operators(&mut self) {
        let of_operator = |line: &ClientStream| matches!(line.owner, Owner::Operator(_));
        let lines = self.clients.lines.iter().filter(|(_, line)| of_operator(line));
        let pipes: Vec<Connection> = lines.map(|(pipe, _)| *pipe).collect();
        for pipe in pipes {
            self.hang_up(pipe);
        }
        for process in self.nodes.iter_mut().filter_map(|node| node.process.as_mut()) {
            if let Engine::Messages(messages) = &mut process.engine {
                messages.inbox.retain(|input| !input.is_of_operator());
            }
        }
    }

    fn on_operator_response(&mut self, pipe: Connection, request: &Request, said: ServerFrame) {
        match said {
            ServerFrame::ServerHello(_) => {
                if let Some(line) = self.clients.lines.get_mut(&pipe) {
                    line.queue(request);
                    self.flush_line(pipe);
                }
            }
            ServerFrame::Response(response) => {
                self.clients.operator_response = Some(response);
                self.hang_up(pipe);
            }
        }
    }

    /// Sends a request on a new connection and waits up to 1 s for the response.
    pub(super) fn ask_node(&mut self, node: usize, request: &Request) -> Option<Response> {
        self.clients.operator_response = None;
        self.operate(node, request);
        for _ in 0..1_000 {
            self.run_until(self.now + Duration::from_millis(1));
            if self.clients.operator_response.is_some() {
                break;
            }
        }
        self.clients.operator_response.take()
    }
}
