//! A node in memory. It identifies itself, and leaves every other response to the test.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind, Read};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::BytesMut;
use kvstore_client::nonblocking::Network;
use kvstore_core::types::{ClusterId, ClusterTime, LogIndex, NodeId, Revision, Term};
use kvstore_net::Socket;
use kvstore_protocol::client::{
    DiskStatus, NodeStatus, QuotaStatus, Request, RequestBody, Response, ResponseBody, RoleName,
    SecurityStatus, Warning,
};
use kvstore_protocol::hello::{MemberAddress, PROTOCOL_VERSION, Reject, ServerHello};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::frame::{self, FrameKind};
use kvstore_wire::{MAX_CLIENT_FRAME_BYTES, Writer};
use mio::Token;
use mio::net::UnixStream;

pub(crate) const ADDRESS: &str = "127.0.0.1:1";

/// A request that the node has received.
#[derive(Debug)]
pub(crate) struct Received {
    connection: usize,
    id: u64,
    pub(crate) body: RequestBody,
    /// The index that the request must reflect, if it may be served locally.
    pub(crate) local_after: Option<LogIndex>,
}

#[derive(Debug)]
struct Connection {
    token: Token,
    input: BytesMut,
    output: VecDeque<u8>,
    is_closed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Node {
    connections: Vec<Connection>,
    /// The requests for watches, renewals and local reads that the test has not taken yet.
    pub(crate) requests: Vec<Received>,
    /// The connection and the request id of each watch that has been cancelled.
    cancelled: BTreeSet<(usize, u64)>,
    /// Whether `requests` also gets the writes.
    pub(crate) records_writes: bool,
    pub(crate) revision: Revision,
    /// The warnings in the node's status.
    pub(crate) warnings: Vec<Warning>,
    /// Returns the response to any other request, or `None` to leave it without one.
    pub(crate) serve: Option<fn(&RequestBody) -> Option<ResponseBody>>,
    /// The response to new connections in place of a server hello.
    pub(crate) rejection: Option<Reject>,
    /// Whether a socket has been opened, read or written since this was last reset.
    pub(crate) is_active: bool,
}

impl Node {
    pub(crate) fn tokens(&self) -> Vec<Token> {
        self.connections.iter().map(|connection| connection.token).collect()
    }

    pub(crate) fn respond(&mut self, to: &Received, body: ResponseBody) {
        let response = Response {
            id: to.id,
            revision: self.revision,
            index: LogIndex(self.revision.0),
            term: Term(1),
            body,
        };
        self.send(to.connection, FrameKind::Response, |out| response.encode(out));
    }

    pub(crate) fn is_cancelled(&self, watch: &Received) -> bool {
        self.cancelled.contains(&(watch.connection, watch.id))
    }

    pub(crate) fn close_connections(&mut self) {
        self.connections.iter_mut().for_each(|connection| connection.is_closed = true);
    }

    fn send(&mut self, connection: usize, kind: FrameKind, write: impl FnOnce(&mut Writer)) {
        let mut out = Writer::new();
        frame::encode(kind, &mut out, write);
        self.connections[connection].output.extend(out.as_slice());
    }

    fn on_hello(&mut self, connection: usize) {
        if let Some(rejection) = self.rejection.clone() {
            return self.send(connection, FrameKind::Reject, |out| rejection.encode(out));
        }
        let NodeStatus { id, cluster, cluster_time, applied, term, leader, members, .. } = status();
        let hello = ServerHello {
            cluster: cluster.ok(),
            node: id,
            cluster_time,
            revision: self.revision,
            index: applied,
            term,
            leader,
            members,
            cluster_version: VersionRange::SUPPORTED.highest,
            protocol_version: PROTOCOL_VERSION,
            election_timeout_ms: 150,
        };
        self.send(connection, FrameKind::ServerHello, |out| hello.encode(out));
    }

    fn on_request(&mut self, connection: usize, Request { id, options, body, .. }: Request) {
        let local_after = options.local_after;
        let request = Received { connection, id, body, local_after };
        match request.body {
            RequestBody::Status => {
                let status = NodeStatus { warnings: self.warnings.clone(), ..status() };
                self.respond(&request, ResponseBody::Status(status.into()));
            }
            RequestBody::Watch { .. }
            | RequestBody::RenewLease { .. }
            | RequestBody::RenewLeases(_) => self.requests.push(request),
            RequestBody::CancelWatch { watch } => _ = self.cancelled.insert((connection, watch)),
            RequestBody::Write(_) if self.records_writes => self.requests.push(request),
            _ if let Some(body) = self.serve.and_then(|serve| serve(&request.body)) => {
                self.respond(&request, body)
            }
            _ if local_after.is_some() => self.requests.push(request),
            _ => {}
        }
    }
}

fn status() -> NodeStatus {
    NodeStatus {
        revocation_file: None,
        probe_wait_us: None,
        id: NodeId(1),
        cluster: Ok(ClusterId(1)),
        role: RoleName::Leader,
        term: Term(1),
        leader: Some(NodeId(1)),
        commit: LogIndex(1),
        applied: LogIndex(1),
        first_index: LogIndex(1),
        last_index: LogIndex(1),
        cluster_time: ClusterTime::ZERO,
        disk: DiskStatus { fsync: true, free_bytes: 1 << 30, reserve_bytes: 0 },
        quota: QuotaStatus::default(),
        security: SecurityStatus::default(),
        version: String::new(),
        members: vec![MemberAddress { id: NodeId(1), address: ADDRESS.into() }],
        resources: Vec::new(),
        names: Default::default(),
        warnings: Vec::new(),
    }
}

/// The handle that the test and the service's sockets share.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedNode(Arc<Mutex<Node>>);

impl SharedNode {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Node> {
        self.0.lock().expect("the test has one thread")
    }
}

impl Network for SharedNode {
    fn connect(&self, token: Token, _: SocketAddr) -> io::Result<Box<dyn Socket + Send>> {
        let mut node = self.lock();
        node.is_active = true;
        node.connections.push(Connection {
            token,
            input: BytesMut::new(),
            output: VecDeque::new(),
            is_closed: false,
        });
        Ok(Box::new(FakeSocket { node: self.clone(), connection: node.connections.len() - 1 }))
    }

    fn register_lookup(&self, _: Token, _: &mut UnixStream) -> io::Result<()> {
        unreachable!("the node's address is numeric")
    }
}

#[derive(Debug)]
struct FakeSocket {
    node: SharedNode,
    connection: usize,
}

impl Socket for FakeSocket {
    fn finish_connect(&mut self) -> io::Result<bool> {
        Ok(true)
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let node = &mut *self.node.lock();
        let connection = &mut node.connections[self.connection];
        if connection.output.is_empty() && !connection.is_closed {
            return Err(ErrorKind::WouldBlock.into());
        }
        node.is_active = true;
        connection.output.read(buffer)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut node = self.node.lock();
        let index = self.connection;
        node.is_active = true;
        node.connections[index].input.extend_from_slice(bytes);
        while let Some(frame) =
            frame::cut(&mut node.connections[index].input, MAX_CLIENT_FRAME_BYTES)
                .expect("a valid frame")
        {
            match frame.kind {
                FrameKind::ClientHello => node.on_hello(index),
                _ => {
                    node.on_request(index, Request::decode(frame.payload).expect("a valid request"))
                }
            }
        }
        Ok(bytes.len())
    }
}
