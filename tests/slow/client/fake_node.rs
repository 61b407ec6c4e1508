//! Fake nodes that speak the client protocol and follow a test's script.

use std::collections::BTreeMap;
use std::io::{Read, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use kvstore_core::types::{
    ClientId, ClusterId, ClusterTime, LogIndex, NodeId, Revision, Sequence, Term,
};
use kvstore_local_cluster::{TIMEOUT, free_ports};
use kvstore_protocol::client::{
    DiskStatus, KeyValue, MAX_MISMATCH_BYTES, NodeStatus, Operation, Outcome, QuotaStatus, Range,
    RangeEnd, RangeResult, Request, RequestBody, RequestError, Response, ResponseBody, RoleName,
    SecurityStatus, SessionInfo, TxnResult, Write,
};
use kvstore_protocol::hello::{MemberAddress, PROTOCOL_VERSION, ServerHello};
use kvstore_wire::frame::{self, Frame, FrameKind};
use kvstore_wire::{MAX_CLIENT_FRAME_BYTES, Writer};

/// What a node does with a request.
pub(crate) enum Reaction {
    /// Responds with this body. The number is both the revision and the applied index.
    Respond(u64, ResponseBody),
    /// Sends these frames, each for the request with its id, at this revision.
    Send(u64, Vec<(u64, ResponseBody)>),
    /// Sends no response.
    Ignore,
    /// Closes this connection, and every other one at its next frame, like a dying process.
    Die,
    /// Reads nothing more from this connection, and keeps it open.
    StopReading,
    /// Responds, and then sends unsolicited responses as fast as the client reads them.
    SendGarbage(ResponseBody),
}

/// Chooses a node's reaction to each request.
pub(crate) type Script = Box<dyn FnMut(&Request) -> Reaction + Send>;

/// Returns a reaction that responds with the error `rejected`.
pub(crate) fn reject(rejected: RequestError) -> Reaction {
    Reaction::Respond(10, ResponseBody::Error(rejected))
}

/// Returns a reaction that reports a write as applied at `revision`.
pub(crate) fn written(revision: u64) -> Reaction {
    Reaction::Respond(revision, ResponseBody::Written { outcome: Outcome::Done, cached: false })
}

/// Returns the `host:port` address of a free port between 15000 and 30000, which refuses
/// connections.
pub(crate) fn unused_address() -> String {
    kvstore_net::raise_descriptor_limit();
    let port = free_ports(1).unwrap().remove(0);
    let address = format!("127.0.0.1:{}", port.number());
    // The port stays reserved until the process exits, so that a client of a closed node never
    // reaches another test.
    std::mem::forget(port);
    address
}

/// Returns a listener on a free port.
pub(crate) fn listener() -> TcpListener {
    TcpListener::bind(unused_address()).unwrap()
}

/// Returns the `host:port` address of a listener.
pub(crate) fn address(listener: &TcpListener) -> String {
    listener.local_addr().unwrap().to_string()
}

/// A fake node, which runs until the test process exits.
pub(crate) struct FakeNode {
    /// The address that the node listens on.
    pub(crate) address: String,
    /// The requests that the node has received.
    pub(crate) requests: Receiver<Request>,
    /// One message for each connection that ended.
    pub(crate) ends: Receiver<()>,
    /// The number of bytes of unsolicited responses written so far.
    pub(crate) babbled: Arc<AtomicUsize>,
}

impl FakeNode {
    /// Starts nodes 1, 2, ... with one script each; node 1 is the leader of term 5.
    pub(crate) fn cluster(scripts: Vec<Script>) -> Vec<FakeNode> {
        Self::cluster_that_says(&Bytes::new(), scripts)
    }

    /// Like `cluster`, but each node sends the bytes `more` after each server hello.
    fn cluster_that_says(more: &Bytes, scripts: Vec<Script>) -> Vec<FakeNode> {
        let listeners: Vec<TcpListener> = scripts.iter().map(|_| listener()).collect();
        let ids = (1..).map(NodeId);
        let members: Vec<MemberAddress> = ids
            .zip(&listeners)
            .map(|(id, listener)| MemberAddress { id, address: address(listener) })
            .collect();
        let nodes = members.iter().zip(listeners).zip(scripts);
        let start = |((member, listener), script): ((&MemberAddress, TcpListener), Script)| {
            FakeNode::start(member.id, listener, members.clone(), (script, more.clone()))
        };
        nodes.map(start).collect()
    }

    /// Starts one node, the leader of a cluster of one.
    pub(crate) fn alone(script: Script) -> FakeNode {
        FakeNode::cluster(vec![script]).remove(0)
    }

    /// Starts a single leader that sends an unsolicited response with the id `request` on each new
    /// connection.
    pub(crate) fn hasty(request: u64, script: Script) -> FakeNode {
        let response = response_frame(request, 10, ResponseBody::Value(None));
        FakeNode::cluster_that_says(&response, vec![script]).remove(0)
    }

    /// Waits for a request that satisfies `is_wanted`, and discards the earlier ones.
    #[track_caller]
    pub(crate) fn expect(&self, what: &str, is_wanted: impl Fn(&RequestBody) -> bool) {
        let began = Instant::now();
        let next = || self.requests.recv_timeout(TIMEOUT.saturating_sub(began.elapsed())).ok();
        let mut requests = std::iter::from_fn(next);
        assert!(requests.any(|request| is_wanted(&request.body)), "the node did not get {what}");
    }

    fn start(
        id: NodeId,
        listener: TcpListener,
        members: Vec<MemberAddress>,
        (script, more): (Script, Bytes),
    ) -> FakeNode {
        let address = address(&listener);
        let (log, requests) = mpsc::channel();
        let (ended, ends) = mpsc::channel();
        let babbled = Arc::new(AtomicUsize::new(0));
        let behavior = Behavior {
            script: Mutex::new(script),
            more,
            is_dead: false.into(),
            babbled: babbled.clone(),
        };
        let behavior = Arc::new(behavior);
        let server_hello = ServerHello {
            cluster: Some(ClusterId(7)),
            node: id,
            cluster_time: ClusterTime(1_000_000),
            revision: Revision(10),
            index: LogIndex(10),
            term: Term(5),
            leader: Some(NodeId(1)),
            members,
            cluster_version: 1,
            protocol_version: PROTOCOL_VERSION,
            // With a raised timeout, a scheduling delay causes no request that a test does not expect.
            election_timeout_ms: 1_000,
        };
        thread::spawn(move || {
            for stream in listener.incoming() {
                let server_hello = server_hello.clone();
                let log = log.clone();
                let ended = ended.clone();
                let behavior = Arc::clone(&behavior);
                thread::spawn(move || {
                    serve(stream.unwrap(), &server_hello, &behavior, &log);
                    let _ = ended.send(());
                });
            }
        });
        FakeNode { address, requests, ends, babbled }
    }
}

/// The state shared by all connections of a node.
struct Behavior {
    script: Mutex<Script>,
    /// Extra bytes to send after each server hello.
    more: Bytes,
    is_dead: AtomicBool,
    babbled: Arc<AtomicUsize>,
}

/// Serves one connection until either side closes it.
fn serve(
    mut stream: TcpStream,
    server_hello: &ServerHello,
    behavior: &Behavior,
    log: &Sender<Request>,
) {
    let Behavior { script, more, is_dead, babbled } = behavior;
    let mut received = BytesMut::new();
    while let Some(frame) = next_frame(&mut stream, &mut received) {
        if is_dead.load(Ordering::Relaxed) {
            return;
        }
        let mut out = Writer::new();
        match frame.kind {
            FrameKind::ClientHello => {
                frame::encode(FrameKind::ServerHello, &mut out, |out| server_hello.encode(out));
                out.put(more);
            }
            FrameKind::Request => {
                let request =
                    Request::decode(frame.payload).expect("the client sends sound requests");
                let reaction = (script.lock().unwrap())(&request);
                let id = request.id;
                let _ = log.send(request);
                match reaction {
                    Reaction::Respond(revision, body) => {
                        out.put(&response_frame(id, revision, body))
                    }
                    Reaction::Send(revision, frames) => {
                        for (id, body) in frames {
                            out.put(&response_frame(id, revision, body));
                        }
                    }
                    Reaction::Ignore => continue,
                    Reaction::StopReading => loop {
                        thread::park();
                    },
                    Reaction::SendGarbage(body) => {
                        let response = |id| response_frame(id, 10, body.clone());
                        let babble = response(0).repeat(100);
                        let mut answered = stream.write_all(&response(id));
                        while answered.is_ok() {
                            answered = stream.write_all(&babble);
                            babbled.fetch_add(babble.len(), Ordering::Relaxed);
                        }
                        return;
                    }
                    Reaction::Die => {
                        is_dead.store(true, Ordering::Relaxed);
                        let _ = stream.shutdown(Shutdown::Both);
                        return;
                    }
                }
            }
            other => panic!("the client sent {other:?}"),
        }
        if stream.write_all(&out.into_bytes()).is_err() {
            return;
        }
    }
}

fn response_frame(id: u64, revision: u64, body: ResponseBody) -> Bytes {
    let mut out = Writer::new();
    let response = Response {
        id,
        revision: Revision(revision),
        index: LogIndex(revision),
        term: Term(5),
        body,
    };
    frame::encode(FrameKind::Response, &mut out, |out| response.encode(out));
    out.into_bytes()
}

fn next_frame(stream: &mut TcpStream, received: &mut BytesMut) -> Option<Frame> {
    let mut buffer = [0; 4096];
    loop {
        if let Some(frame) =
            frame::cut(received, MAX_CLIENT_FRAME_BYTES).expect("the client sends sound frames")
        {
            return Some(frame);
        }
        match stream.read(&mut buffer) {
            Ok(0) | Err(_) => return None,
            Ok(count) => received.extend_from_slice(&buffer[..count]),
        }
    }
}

/// An in-memory store without a log, for testing the command-line output.
#[derive(Default)]
pub(crate) struct Store {
    pairs: BTreeMap<Bytes, Bytes>,
    results: BTreeMap<(ClientId, Sequence), (u64, Operation, Outcome)>,
    revision: u64,
    members: Vec<MemberAddress>,
}

impl Store {
    /// Starts a node that serves a new store. Scans return two pairs per page, and each page has a
    /// new revision.
    pub(crate) fn node() -> FakeNode {
        let mut store = Store { revision: 10, ..Store::default() };
        FakeNode::alone(Box::new(move |request| store.react(&request.body)))
    }

    /// Executes a request and returns the response.
    pub(crate) fn react(&mut self, body: &RequestBody) -> Reaction {
        let body = match body {
            // A client closes its own session in the background, so this must not change the
            // revision that tests expect.
            RequestBody::Write(Write {
                client,
                operation: Operation::CloseSession { client: closed },
                ..
            }) if client == closed => {
                ResponseBody::Written { outcome: Outcome::Done, cached: false }
            }
            RequestBody::Write(write) => {
                let identity = (write.client.clone(), write.sequence);
                if let Some((revision, operation, outcome)) = self.results.get(&identity) {
                    if *operation != write.operation {
                        return reject(RequestError::SequenceReused);
                    }
                    let body = ResponseBody::Written { outcome: outcome.clone(), cached: true };
                    return Reaction::Respond(*revision, body);
                }
                self.revision += 1;
                let outcome = self.apply(&write.operation);
                let result = (self.revision, write.operation.clone(), outcome.clone());
                self.results.insert(identity, result);
                ResponseBody::Written { outcome, cached: false }
            }
            RequestBody::Get { key, .. } => ResponseBody::Value(self.pairs.get(key).cloned()),
            RequestBody::Range { range, .. } | RequestBody::ResultPage { range, .. } => {
                self.range(range)
            }
            RequestBody::Status => ResponseBody::Status(Box::new(self.status())),
            RequestBody::Members | RequestBody::ChangeMembers { .. } => {
                return reject(RequestError::Members(
                    "this node has no cluster to change".to_owned(),
                ));
            }
            RequestBody::Transfer { to: NodeId(1) } => ResponseBody::Transferred,
            RequestBody::Transfer { to } => {
                return reject(RequestError::TransferFailed(format!("node {to} is no member")));
            }
            RequestBody::ListSessions => ResponseBody::Sessions(self.sessions()),
            RequestBody::Snapshot | RequestBody::Export(_) => {
                return reject(RequestError::busy("no snapshots here"));
            }
            other => panic!("the fake node does not support {other:?}"),
        };
        Reaction::Respond(self.revision, body)
    }

    fn apply(&mut self, operation: &Operation) -> Outcome {
        match operation {
            Operation::Put { key, value, .. } => {
                self.pairs.insert(key.clone(), value.clone());
                Outcome::Done
            }
            Operation::Delete { key } => match self.pairs.remove(key) {
                Some(_) => Outcome::Done,
                None => Outcome::NotFound,
            },
            Operation::CompareAndSet { key, expected, new, .. } => match self.pairs.get(key) {
                current if current == expected.as_ref() => {
                    self.pairs.insert(key.clone(), new.clone());
                    Outcome::Done
                }
                current => {
                    let truncated = current.is_some_and(|value| value.len() > MAX_MISMATCH_BYTES);
                    let cut = |value: &Bytes| value.slice(..value.len().min(MAX_MISMATCH_BYTES));
                    Outcome::Mismatch { current: current.map(cut), truncated }
                }
            },
            // Only the clean-up of `bench` sends a transaction, and it ignores the results.
            Operation::Txn(_) => Outcome::Txn(TxnResult::new(true, Vec::new())),
            Operation::CloseSession { client } => {
                let before = self.results.len();
                self.results.retain(|(owner, _), _| owner != client);
                if self.results.len() < before { Outcome::Done } else { Outcome::NotFound }
            }
            other => panic!("the fake node does not support {other:?}"),
        }
    }

    /// Returns at most two pairs. Each page of a scan advances the revision, as concurrent writes
    /// would.
    fn range(&mut self, range: &Range) -> ResponseBody {
        self.revision += u64::from(range.keys.end != RangeEnd::Single);
        let mut pairs = self.pairs.iter().filter(|(key, _)| range.keys.contains(key));
        let count = pairs.clone().count() as u64;
        let pair = |(key, value): (&Bytes, &Bytes)| KeyValue::new(key.clone(), value.clone());
        let page = pairs.by_ref().take(if range.limit == 1 { 1 } else { 2 }).map(pair).collect();
        ResponseBody::Range(RangeResult::new(page, pairs.next().is_some(), count))
    }

    fn sessions(&self) -> Vec<SessionInfo> {
        let named =
            |((client, sequence), (revision, ..)): (&(ClientId, Sequence), &(u64, _, _))| {
                match client {
                    ClientId::Named(name) => Some(SessionInfo {
                        name: name.clone(),
                        last_sequence: *sequence,
                        kept_results: 1,
                        last_write: Revision(*revision),
                    }),
                    _ => None,
                }
            };
        self.results.iter().filter_map(named).collect()
    }

    fn status(&self) -> NodeStatus {
        NodeStatus {
            revocation_file: None,
            probe_wait_us: None,
            id: NodeId(1),
            cluster: Ok(ClusterId(7)),
            role: RoleName::Leader,
            term: Term(5),
            leader: Some(NodeId(1)),
            commit: LogIndex(12),
            applied: LogIndex(11),
            first_index: LogIndex(1),
            last_index: LogIndex(13),
            cluster_time: ClusterTime::ZERO,
            disk: DiskStatus { fsync: true, free_bytes: 3 << 30, reserve_bytes: 1 << 20 },
            quota: QuotaStatus::default(),
            security: SecurityStatus::default(),
            version: "0.4.0".into(),
            members: self.members.clone(),
            resources: Vec::new(),
            names: Default::default(),
            warnings: Vec::new(),
        }
    }
}
