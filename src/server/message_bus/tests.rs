use std::assert_matches;
use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use kvstore_core::time::Duration;
use kvstore_core::types::{BootNumber, ClusterId, Incarnation, LogIndex, NodeId, Revision, Term};
use kvstore_net::Socket;
use kvstore_protocol::client::{
    Outcome, Request, RequestBody, RequestError, Response, ResponseBody,
};
use kvstore_protocol::hello::{
    ClientHello, DialNumber, PeerHello, Reject, RejectReason, ServerHello,
};
use kvstore_protocol::peer::PeerMessage;
use kvstore_raft::{Heartbeat, Message, TimeoutNow};
use kvstore_testkit::memory_network::{Host, MemorySocket, Network};
use kvstore_testkit::test_ca::TestCa;
use kvstore_tls::Credential;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Member};
use kvstore_wire::frame::{self, Frame, FrameKind};
use kvstore_wire::{MAX_CLIENT_FRAME_BYTES, Reader, Writer};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::reading::UNAUTHENTICATED_BYTES;
use super::*;
use crate::replica::{Budget, Transport};
use crate::server::metrics::NetworkMetrics;
use crate::server::peers::tests::{configuration_of, key_of, member, membership_of, voter};
use crate::server::peers::{LocalIdentity, PeerEntry};

mod clients;
mod first_sync;
mod forged;
mod http;
mod nodes;
mod streams;
mod tls;

/// The cluster versions of a build from before the first release.
const OUTDATED_VERSIONS: VersionRange = VersionRange { lowest: 1, highest: 3 };
const EMFILE: i32 = 24;
const LIMITS: Limits = Limits {
    clients: 2,
    unknown: 3,
    claims: 4,
    http: 2,
    viewers: 2,
    client_output_bytes: 8 << 20,
    peer_output_bytes: 16 << 20,
    budget: Budget::for_memory(16 << 30),
};

fn address(id: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(id).unwrap()], 9000))
}

fn cluster_of(ids: &[u64]) -> Configuration {
    let records = ids.iter().map(|id| voter(*id, &address(*id).to_string()));
    configuration_of(records.collect())
}

/// A set of message buses without replicas that share an in-memory network and a simulated clock.
struct World {
    network: Network,
    now: Instant,
    nodes: Vec<TestNode>,
    /// The CA that signs the nodes' certificates, or `None` if the nodes do not use TLS.
    ca: Option<TestCa>,
    /// The credential of node 1, if a test needs to change it.
    first_credential: Option<Credential>,
    limits: Limits,
    heartbeat: Duration,
    /// The cluster versions of the nodes that are started from now on.
    versions: VersionRange,
}

struct TestNode {
    id: u64,
    at: SocketAddr,
    bus: MessageBus,
    inbound: Vec<Inbound>,
}

impl World {
    fn new() -> Self {
        let network = Network::default();
        let nodes = Vec::new();
        Self {
            network,
            now: Instant::ZERO,
            nodes,
            ca: None,
            first_credential: None,
            limits: LIMITS,
            heartbeat: Duration::from_millis(30),
            versions: VersionRange::SUPPORTED,
        }
    }

    /// Returns the TLS policy of a node at the address of node `place`.
    fn encryption(&self, place: u64) -> Encryption {
        let Some(ca) = &self.ca else { return Encryption::default() };
        let credential = match &self.first_credential {
            Some(credential) if place == 1 => credential.clone(),
            _ => ca.node(&address(place).ip().to_string()),
        };
        Encryption::new(credential)
    }

    /// Returns a bootstrapped cluster of nodes 1 to `count`, all connected to each other.
    fn bootstrapped(count: u64) -> Self {
        Self::new().bootstrap(count)
    }

    fn bootstrap(self, count: u64) -> Self {
        let mut world = self;
        let ids: Vec<u64> = (1..=count).collect();
        for id in &ids {
            world.start(*id, 1, &ids, Some(cluster_of(&ids)));
        }
        world.pass(2_000);
        for node in &mut world.nodes {
            node.inbound.clear();
        }
        world
    }

    fn start(&mut self, id: u64, boot: u64, list: &[u64], configuration: Option<Configuration>) {
        self.start_at(id, id, boot, list, configuration);
    }

    /// Starts node `id` at the address that normally belongs to node `place`.
    fn start_at(
        &mut self,
        place: u64,
        id: u64,
        boot: u64,
        list: &[u64],
        configuration: Option<Configuration>,
    ) {
        let others: Vec<u64> = list.iter().copied().filter(|other| *other != place).collect();
        let entries =
            others.iter().map(|id| PeerEntry { node: None, address: address(*id).to_string() });
        let identity = LocalIdentity {
            node: NodeId(id),
            incarnation: member(id).incarnation,
            key: key_of(id),
            boot: BootNumber(boot),
            last_index: LogIndex(u64::from(configuration.is_some())),
            advertise: address(place).to_string(),
            versions: self.versions,
        };
        let peers = Peers::new(
            identity,
            self.heartbeat,
            entries.collect(),
            configuration.as_ref().map_or_default(membership_of),
            &[],
            [(id + 16 * boot) as u8; 32],
        );
        let host: Host = self.network.listen(address(place));
        let bus =
            MessageBus::new(Box::new(host), peers, self.limits, self.encryption(place), self.now);
        self.nodes.push(TestNode { id, at: address(place), bus, inbound: Vec::new() });
    }

    /// Simulates a crash of node `id`, which closes its listener and its sockets.
    fn kill(&mut self, id: u64) {
        let at = self.node(id).at;
        self.network.stop_listening(at);
        self.nodes.retain(|node| node.id != id);
    }

    fn node(&mut self, id: u64) -> &mut TestNode {
        self.nodes.iter_mut().find(|node| node.id == id).unwrap()
    }

    /// Takes the events that node `id` has received since the last call.
    fn inbound(&mut self, id: u64) -> Vec<Inbound> {
        let inbound = std::mem::take(&mut self.node(id).inbound).into_iter();
        inbound.collect()
    }

    /// Runs turns on all nodes until none has work left.
    fn settle(&mut self) {
        for _ in 0..1000 {
            let now = self.now;
            let network = self.network.clone();
            let moved =
                self.nodes.iter_mut().map(|node| node.turn(&network, now)).filter(|moved| *moved);
            if moved.count() == 0 {
                return;
            }
        }
        panic!("the nodes still have work after 1000 turns");
    }

    /// Runs one turn of the node at index `place`. Returns whether it had work.
    fn turn_of(&mut self, place: usize) -> bool {
        let network = self.network.clone();
        let now = self.now;
        self.nodes[place].turn(&network, now)
    }

    /// Advances the clock by `millis`, one millisecond at a time, and lets the nodes run after
    /// each.
    fn pass(&mut self, millis: u64) {
        for _ in 0..millis {
            self.settle();
            self.now += Duration::from_millis(1);
            for node in &mut self.nodes {
                node.bus.fire_timers(self.now);
            }
        }
        self.settle();
    }

    fn client(&mut self, node: u64) -> TestClient {
        let socket = self.network.connect(address(node)).unwrap();
        TestClient { socket, received: BytesMut::new(), is_closed: false }
    }

    /// Connects a client to `node` and sends its hello. Returns the client and its connection ID.
    fn connected(&mut self, node: u64) -> (TestClient, ClientConnection) {
        let mut client = self.client(node);
        client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
        self.settle();
        let hello = self.inbound(node).pop();
        let Some(Inbound::ClientHello(name, _)) = hello else { panic!("{hello:?}") };
        (client, name)
    }
}

impl TestNode {
    /// Runs one turn in the same order as the server's event loop. Returns whether there was any
    /// work.
    fn turn(&mut self, network: &Network, now: Instant) -> bool {
        let (events, is_listener_ready) = network.take_events(self.at);
        let moved = !events.is_empty() || is_listener_ready || self.bus.has_work();
        for (id, readiness) in events {
            self.bus.on_event(id, readiness);
        }
        if is_listener_ready {
            self.bus.on_listener_ready(ListenerKind::Main);
        }
        for _ in 0..self.bus.ready_peers() {
            self.bus.read_next_peer(now);
        }
        skip_greetings(&mut self.bus);
        for _ in 0..self.bus.ready_clients() {
            self.bus.read_next_client(now);
        }
        self.bus.accept(now);
        self.bus.flush();
        // Pretend that the turn took a second, so that the maximum number of handshake steps runs.
        self.bus.shake_hands(now, || now + Duration::from_secs(1));
        skip_greetings(&mut self.bus);
        self.inbound.extend(std::iter::from_fn(|| self.bus.next_inbound()));
        self.bus.reap();
        self.bus.check_invariants();
        moved
    }
}

/// Lets the bus read the requests of new clients. It sends them no hello, so that a test's client
/// receives only the frames that the test is about.
fn skip_greetings(bus: &mut MessageBus) {
    while let Some(id) = bus.clients.take_ungreeted() {
        bus.connections.enlist(id);
    }
}

/// The client end of a connection, driven by the test.
struct TestClient {
    socket: MemorySocket,
    received: BytesMut,
    is_closed: bool,
}

impl TestClient {
    fn send(&mut self, kind: FrameKind, write: impl FnOnce(&mut Writer)) {
        let mut out = Writer::new();
        frame::encode(kind, &mut out, write);
        self.send_bytes(&out.into_bytes());
    }

    fn send_bytes(&mut self, bytes: &[u8]) {
        let count = self.socket.write(bytes).unwrap();
        assert_eq!(count, bytes.len());
    }

    fn send_get(&mut self, id: u64) {
        self.send(FrameKind::Request, |out| request(id).encode(out));
    }

    /// Returns all complete frames that have arrived.
    fn receive(&mut self) -> Vec<Frame> {
        let mut buffer = [0; 4096];
        loop {
            match self.socket.read(&mut buffer) {
                Ok(0) => self.is_closed = true,
                Ok(count) => {
                    self.received.extend_from_slice(&buffer[..count]);
                    continue;
                }
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(_) => self.is_closed = true,
            }
            break;
        }
        std::iter::from_fn(|| frame::cut(&mut self.received, MAX_CLIENT_FRAME_BYTES).unwrap())
            .collect()
    }

    fn rejection(&mut self) -> RejectReason {
        self.receive_reject().reason
    }

    /// Decodes the last frame that has arrived, which must be a rejection.
    fn receive_reject(&mut self) -> Reject {
        let frames = self.receive();
        let last = frames.last().expect("a rejection frame arrives");
        assert_eq!(last.kind, FrameKind::Reject);
        Reject::decode(&mut Reader::new(last.payload.clone())).unwrap()
    }
}

fn request(id: u64) -> Request {
    let body = RequestBody::Get { key: Bytes::from_static(b"key"), stale: false };
    Request { id, time_left_ms: 1000, options: Default::default(), body }
}

fn response(id: u64, bytes: usize) -> Response {
    let body = ResponseBody::Value(Some(Bytes::from(vec![7; bytes])));
    Response { id, revision: Revision(1), index: LogIndex(50), term: Term(3), body }
}

fn heartbeat(round: u64) -> PeerMessage {
    PeerMessage::Raft(Message::Heartbeat(Heartbeat { term: Term(1), commit: LogIndex(1), round }))
}

#[test]
fn link_is_closed_when_its_output_exceeds_the_limit() {
    let mut world = World::bootstrapped(2);
    let bytes = vec![7; 1 << 20];
    let link = world.node(1).bus.link(member(2)).unwrap();
    for _ in 0..17 {
        world.node(1).bus.connections.queue(link, FrameKind::Message, |out| out.put(&bytes));
    }
    world
        .node(1)
        .bus
        .send(member(2), &PeerMessage::Raft(Message::TimeoutNow(TimeoutNow { term: Term(1) })));
    world.node(1).bus.flush();
    let inbound: Vec<Inbound> = std::iter::from_fn(|| world.node(1).bus.next_inbound()).collect();
    assert_eq!(inbound[0], Inbound::LinkDown(member(2)));
    assert_eq!(world.node(1).bus.connections.reached_limits.get("peer_output_bytes"), Some(&1));
}

#[test]
fn accept_pauses_when_out_of_descriptors_and_then_resumes() {
    let mut world = World::bootstrapped(1);
    world.network.fail_accept(address(1), &[EMFILE]);
    let mut client = world.client(1);
    client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    world.settle();
    assert_eq!(world.inbound(1), [], "accepting is paused, and the loop does not spin");
    world.pass(101);
    assert_matches!(world.inbound(1)[..], [Inbound::ClientHello(..)]);
}

#[test]
fn event_for_a_connection_that_was_closed_is_ignored() {
    let mut world = World::bootstrapped(1);
    let (client, name) = world.connected(1);
    drop(client);
    world.settle();
    world.inbound(1);
    let everything =
        Readiness { readable: true, writable: true, read_closed: true, write_closed: true };
    world.node(1).bus.on_event(ConnectionId::from_u64(name.0), everything);
    assert!(!world.node(1).bus.has_work());
}
