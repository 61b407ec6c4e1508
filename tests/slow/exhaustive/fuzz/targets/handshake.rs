//! Fuzz target: for any bytes on the listening port, no message is delivered before a valid
//! handshake, and each connect and disconnect is reported once.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;

use kvstore::internals::server::conn::Limits;
use kvstore::internals::server::message_bus::{Encryption, Inbound, MessageBus};
use kvstore::internals::server::peers::{LocalIdentity, MembershipView, NodeKey, PeerEntry, Peers};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{BootNumber, ClusterId, Incarnation, LogIndex, NodeId, Term};
use kvstore_net::{ConnectionId, ListenerKind, Readiness, Socket, SocketDriver};
use kvstore_protocol::client::{Request, RequestBody};
use kvstore_protocol::hello::{
    ClientHello, Confirmation, DialNumber, PROTOCOL_VERSION, PeerHello, Process, Proof, ServerHello,
};
use kvstore_raft::{Heartbeat, Message};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, HighWaterMark, JoinRecord, Member};
use kvstore_wire::frame::{self, FrameKind};
use kvstore_wire::{MAX_HELLO_BYTES, Reader, Writer};

use super::source::Source;

const LOCAL: u64 = 2;
const CLUSTER: ClusterId = ClusterId(9);
/// Simulated peers confirm dial numbers up to this value.
const OWNED_DIALS: u64 = 200;

/// The next action of a connection's remote end.
#[derive(Debug)]
enum Move {
    Bytes(Vec<u8>),
    /// Sends this hello, and signs the challenge that the node responds with.
    SignedHello(Box<PeerHello>),
    End,
    Reset,
}

/// A socket whose remote end follows a script.
#[derive(Debug)]
struct Scripted {
    moves: VecDeque<Move>,
    /// The hello whose challenge has not arrived yet.
    hello: Option<Box<PeerHello>>,
}

/// The connections that wait to be accepted, and the ids of those already accepted.
struct Outside {
    waiting: VecDeque<Scripted>,
    accepted: Rc<RefCell<Vec<ConnectionId>>>,
}

impl SocketDriver for Outside {
    /// Responds to a dial-back by confirming all dials up to `OWNED_DIALS`.
    fn dial(&mut self, _: ConnectionId, address: SocketAddr) -> io::Result<Box<dyn Socket>> {
        let SocketAddr::V4(address) = address else { unreachable!("all addresses are IPv4") };
        let Member { id: node, incarnation } = member(u64::from(address.ip().octets()[3]));
        let dials = (1..=OWNED_DIALS).map(DialNumber).collect();
        let confirmation = Confirmation { node, incarnation, boot: BootNumber(3), dials };
        let mut out = Writer::new();
        frame::encode(FrameKind::Confirmation, &mut out, |out| confirmation.encode(out));
        let moves = VecDeque::from([Move::Bytes(out.into_bytes().to_vec())]);
        Ok(Box::new(Scripted { moves, hello: None }))
    }

    fn accept(&mut self, _: ListenerKind, id: ConnectionId) -> io::Result<Box<dyn Socket>> {
        let socket = self.waiting.pop_front().ok_or(ErrorKind::WouldBlock)?;
        self.accepted.borrow_mut().push(id);
        Ok(Box::new(socket))
    }
}

impl Socket for Scripted {
    fn finish_connect(&mut self) -> io::Result<bool> {
        Ok(true)
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.moves.pop_front() {
            None => Err(ErrorKind::WouldBlock.into()),
            Some(Move::Bytes(mut bytes)) => {
                let rest = bytes.split_off(bytes.len().min(buffer.len()));
                if !rest.is_empty() {
                    self.moves.push_front(Move::Bytes(rest));
                }
                buffer[..bytes.len()].copy_from_slice(&bytes);
                Ok(bytes.len())
            }
            Some(Move::SignedHello(hello)) => {
                let mut out = Writer::new();
                frame::encode(FrameKind::PeerHello, &mut out, |out| hello.encode(out));
                self.moves.push_front(Move::Bytes(out.into_bytes().to_vec()));
                self.hello = Some(hello);
                self.read(buffer)
            }
            Some(Move::End) => Ok(0),
            Some(Move::Reset) => Err(ErrorKind::ConnectionReset.into()),
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Ok(Some(frame)) = frame::cut(&mut bytes.into(), MAX_HELLO_BYTES)
            && frame.kind == FrameKind::Proof
            && let Some(hello) = self.hello.take()
        {
            let challenge = Proof::decode(&mut Reader::new(frame.payload)).expect("a valid proof");
            // The challenge may belong to an earlier hello of the script.
            if let Ok(proof) = NodeKey::new([1; 32]).respond(&hello, &challenge, None) {
                let mut out = Writer::new();
                frame::encode(FrameKind::Proof, &mut out, |out| proof.encode(out));
                self.moves.push_front(Move::Bytes(out.into_bytes().to_vec()));
            }
        }
        Ok(bytes.len())
    }
}

fn member(id: u64) -> Member {
    Member { id: NodeId(id), incarnation: Incarnation(id * 100) }
}

fn bus(outside: Outside, is_bootstrapped: bool) -> MessageBus {
    let address = |id: u64| SocketAddr::from(([10, 0, 0, id as u8], 9000));
    let configuration = Configuration::bootstrap(
        CLUSTER,
        VersionRange::SUPPORTED.highest,
        (1..=3).map(|id| (member(id), address(id).to_string())),
    )
    .expect("distinct members");
    let others = [1, 3];
    let entries = others.map(|id| PeerEntry { node: None, address: address(id).to_string() });
    let identity = LocalIdentity {
        node: NodeId(LOCAL),
        incarnation: member(LOCAL).incarnation,
        key: NodeKey::new([2; 32]),
        boot: BootNumber(1),
        last_index: LogIndex(1),
        advertise: address(LOCAL).to_string(),
        versions: VersionRange::SUPPORTED,
    };
    let peers = Peers::new(
        identity,
        Duration::from_millis(30),
        entries.to_vec(),
        if is_bootstrapped {
            let join_record =
                Some(JoinRecord { cluster: CLUSTER, index: LogIndex(1), removed: None });
            let configurations = vec![configuration];
            MembershipView {
                join_record,
                configurations,
                committed: LogIndex(1),
                since: LogIndex(1),
                ..MembershipView::default()
            }
        } else {
            MembershipView::default()
        },
        &[(member(1), HighWaterMark { boot: BootNumber(3), ..HighWaterMark::default() })],
        [1; 32],
    );
    let limits = Limits { clients: 4, unknown: 4, ..Limits::for_descriptors(1000, 2) };
    MessageBus::new(Box::new(outside), peers, limits, Encryption::default(), Instant::ZERO)
}

/// Runs the target. The first byte selects whether the cluster is bootstrapped, and the rest
/// describes connections and their input.
pub fn handshake(data: &[u8]) {
    let mut source = Source::new(data);
    let is_bootstrapped = source.flag();
    let mut waiting = VecDeque::new();
    while !source.is_empty() && waiting.len() < 12 {
        let moves = (0..source.choice(8)).map(|_| next_move(&mut source)).collect();
        waiting.push_back(Scripted { moves, hello: None });
    }
    let connections = waiting.len();
    let accepted = Rc::new(RefCell::new(Vec::new()));
    let mut bus = bus(Outside { waiting, accepted: Rc::clone(&accepted) }, is_bootstrapped);
    let mut heard = Heard::default();
    let mut now = Instant::ZERO;
    for _ in 0..8 * (connections + 1) {
        now += Duration::from_millis(50);
        bus.on_listener_ready(ListenerKind::Main);
        bus.accept(now);
        // A short read clears readiness, so signal it again for the remaining input.
        for id in accepted.borrow().iter() {
            bus.on_event(*id, Readiness { readable: true, writable: true, ..Readiness::default() });
        }
        for _ in 0..64 {
            if bus.ready_peers() + bus.ready_clients() == 0 {
                break;
            }
            bus.read_next_peer(now);
            bus.greet_clients(server_hello);
            bus.read_next_client(now);
        }
        bus.fire_timers(now);
        bus.reap();
        bus.check_invariants();
        while let Some(inbound) = bus.next_inbound() {
            heard.judge(inbound, is_bootstrapped);
        }
    }
}

fn server_hello() -> ServerHello {
    ServerHello {
        cluster: Some(CLUSTER),
        node: NodeId(LOCAL),
        cluster_time: Default::default(),
        revision: Default::default(),
        index: LogIndex::ZERO,
        term: Term::ZERO,
        leader: None,
        members: Vec::new(),
        cluster_version: VersionRange::SUPPORTED.highest,
        protocol_version: PROTOCOL_VERSION,
        election_timeout_ms: 150,
    }
}

fn next_move(source: &mut Source<'_>) -> Move {
    let mut out = Writer::new();
    let mut signed = None;
    match source.choice(8) {
        0 => return Move::End,
        1 => return Move::Reset,
        2 => {
            let bytes = usize::from(source.byte());
            out.put(source.bytes(bytes));
        }
        3 => {
            frame::encode(FrameKind::ClientHello, &mut out, |out| ClientHello::CURRENT.encode(out))
        }
        4 | 5 => {
            let hello = hello(source);
            frame::encode(FrameKind::PeerHello, &mut out, |out| hello.encode(out));
            signed = (hello.dial.0 % 8 != 5).then(|| Box::new(hello));
        }
        6 if source.byte() > 200 => {
            let proof = Proof {
                key: NodeKey::new([1; 32]).public(),
                acceptor: Process::default(),
                nonce: 0,
                signature: [source.byte(); 64],
                endorsement: None,
            };
            frame::encode(FrameKind::Proof, &mut out, |out| proof.encode(out));
        }
        6 => {
            let heartbeat = Heartbeat { term: Term(1), commit: LogIndex(1), round: source.u64() };
            frame::encode(FrameKind::Message, &mut out, |out| {
                Message::Heartbeat(heartbeat).encode(out)
            });
        }
        _ => {
            let id = source.u64();
            let body = RequestBody::Status;
            let request = Request { id, time_left_ms: 100, options: Default::default(), body };
            frame::encode(FrameKind::Request, &mut out, |out| request.encode(out));
        }
    }
    let mut bytes = out.into_bytes().to_vec();
    if source.byte() > 250 && !bytes.is_empty() {
        let at = source.choice(bytes.len());
        bytes[at] ^= source.byte();
        signed = None;
    }
    signed.map_or(Move::Bytes(bytes), Move::SignedHello)
}

fn hello(source: &mut Source<'_>) -> PeerHello {
    let node = source.number(2);
    let incarnation =
        if source.byte() > 30 { member(node.min(9)).incarnation } else { Incarnation(1) };
    let cluster = match source.byte() {
        0..60 => None,
        60..240 => Some(CLUSTER),
        _ => Some(ClusterId(1)),
    };
    let met = (0..source.choice(4)).map(|_| member(u64::from(source.byte() % 5))).collect();
    let advertise = if source.flag() { "10.0.0.1:9000" } else { "" }.to_owned();
    let boot = if source.flag() { BootNumber(3) } else { BootNumber(source.number(4)) };
    let last_index = LogIndex(source.number(4));
    let dial = DialNumber(u64::from(source.byte()));
    let joined = LogIndex(source.number(4));
    let node = NodeId(node);
    let outdated = VersionRange { lowest: 1, highest: 1 };
    let versions = if dial.0 % 32 == 22 { outdated } else { VersionRange::SUPPORTED };
    let has_moved = dial.0 % 4 == 3;
    PeerHello {
        cluster,
        node,
        incarnation,
        boot,
        last_index,
        dial,
        advertise,
        met,
        joined,
        has_moved,
        committed_voters: None,
        versions,
        key: None,
        is_endorsed: false,
    }
}

/// The connection state of each peer and client, as reported so far.
#[derive(Default)]
struct Heard {
    linked: BTreeMap<Member, bool>,
    clients: BTreeMap<u64, bool>,
}

impl Heard {
    fn judge(&mut self, inbound: Inbound, is_bootstrapped: bool) {
        match inbound {
            Inbound::Message(node, _) => {
                assert!(is_bootstrapped && node != member(LOCAL), "{node} is not another member");
                assert_eq!(self.linked.get(&node), Some(&true), "{node} has no link");
            }
            Inbound::LinkUp(node, boot, ..) => {
                assert!(
                    [1, 3].map(member).contains(&node) || !is_bootstrapped,
                    "{node} is not another member"
                );
                let is_known = is_bootstrapped && node == member(1);
                assert!(!is_known || boot >= BootNumber(3), "boot {boot} was seen before");
                self.linked.insert(node, true);
            }
            Inbound::UnrecordedKeys(..) => {
                assert!(is_bootstrapped, "only a member has keys to record")
            }
            Inbound::JoinRequest(_) => {
                assert!(is_bootstrapped, "only a member receives join requests")
            }
            Inbound::Removed(_) | Inbound::Unfit(_) | Inbound::Diverged(..) => {
                assert!(is_bootstrapped, "only members can stop a node")
            }
            Inbound::LinkDown(node) => {
                assert_eq!(self.linked.insert(node, false), Some(true), "{node} had no link");
            }
            Inbound::Survey(..) => panic!("only a node with a handle responds to surveys"),
            Inbound::ClientDrained(_) => panic!("no frames of watches were sent"),
            Inbound::ClientHello(client, _) => {
                assert_eq!(self.clients.insert(client.0, true), None, "a client connects once");
            }
            Inbound::Request(client, _) => {
                assert_eq!(
                    self.clients.get(&client.0),
                    Some(&true),
                    "only a connected client sends requests"
                );
            }
            Inbound::ClientGone(client) => {
                assert_eq!(
                    self.clients.insert(client.0, false),
                    Some(true),
                    "a client disconnects once"
                );
            }
            // A connection whose first byte is a letter that starts no frame is treated as HTTP.
            Inbound::Http(..) => {}
            Inbound::PeerDead(node) => {
                assert_ne!(self.linked.get(&node), Some(&true), "{node} is linked")
            }
            Inbound::Bootstrap(configuration) => {
                assert!(!is_bootstrapped, "bootstrapped twice: {configuration:?}")
            }
        }
    }
}
