//! TCP proxies between nodes, whose cables can be cut, slowed down and torn, each way by itself.
//!
//! All nodes know each other by one address each, that of its door here. Who comes to a door says first who he is, and so
//! on which cable he is. Clients and browsers are on none: nothing disturbs them.
//!
//! Used by `kvstore demo`, and by the tests and benches that run real processes.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::BytesMut;
use rand::RngExt;

use super::{Port, free_ports};
use crate::types::NodeId;
use crate::wire::frame::{self, FrameKind};
use crate::wire::hello::{DialBack, PeerHello};
use crate::wire::{MAX_HELLO_BYTES, Reader};

/// Bytes that are read at once.
const PIECE_BYTES: usize = 64 << 10;
/// Connections that wait to be relayed.
const BACKLOG: i32 = 128;
/// Pieces that may be under way in one direction. Who sends more must wait, as on a real cable.
const PIECES_UNDER_WAY: usize = 64;

/// What becomes of bytes that go one way.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LinkConditions {
    /// Nothing passes and nobody is told. What waits arrives when this is over.
    pub cut: bool,
    /// Connections are reset, and new ones as soon as they are made.
    pub resets: bool,
    /// New connections are refused, as where no process listens any more: once this is so for all who may dial.
    pub refuses: bool,
    /// The least time that anything takes.
    pub delay: Duration,
    /// What it may take besides, at random.
    pub jitter: Duration,
    /// How likely a piece, and all behind it, waits for a stall besides, as after a lost packet.
    pub stall_chance: f64,
    /// How long a stall takes.
    pub stall: Duration,
}

impl LinkConditions {
    /// Nothing passes.
    pub fn cut() -> Self {
        Self { cut: true, ..Self::default() }
    }

    fn draw_delay(&self) -> Duration {
        let mut rng = rand::rng();
        let jitter = self.jitter.mul_f64(rng.random::<f64>());
        let stall = if rng.random_bool(self.stall_chance) { self.stall } else { Duration::ZERO };
        self.delay + jitter + stall
    }
}

/// The two ways of a cable, as its dialler sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    /// From the one who dials to the one who is dialled.
    Forward,
    /// The answers.
    Backward,
}

/// One cable: all connections that one node dials to another.
#[derive(Debug, Default)]
struct ProxyLink {
    state: Mutex<ProxyLinkState>,
    changed: Condvar,
    /// Pieces that were held up, slowed down or dropped, and connections that were reset.
    disturbed: AtomicU64,
}

#[derive(Debug, Default)]
struct ProxyLinkState {
    forth: LinkConditions,
    back: LinkConditions,
    /// Both ends of the connections that are open.
    connections: Vec<[Arc<TcpStream>; 2]>,
}

impl ProxyLinkState {
    fn conditions(&mut self, way: Direction) -> &mut LinkConditions {
        match way {
            Direction::Forward => &mut self.forth,
            Direction::Backward => &mut self.back,
        }
    }
}

impl ProxyLink {
    fn lock(&self) -> MutexGuard<'_, ProxyLinkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, way: Direction, conditions: LinkConditions) {
        let mut state = self.lock();
        *state.conditions(way) = conditions;
        if conditions.resets {
            let connections = std::mem::take(&mut state.connections);
            self.disturbed.fetch_add(connections.len() as u64, Ordering::Relaxed);
            connections.iter().flatten().for_each(|stream| reset(stream));
        }
        self.changed.notify_all();
    }

    fn disturb(&self) {
        self.disturbed.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits while this way is cut. Gives how it is then.
    fn wait_until_whole(&self, way: Direction) -> LinkConditions {
        let mut state = self.lock();
        if state.conditions(way).cut {
            self.disturb();
        }
        while state.conditions(way).cut {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        *state.conditions(way)
    }
}

/// Ends a connection without a farewell: closing it, which its threads do once they notice, sends a
/// reset.
fn reset(stream: &TcpStream) {
    // It may have ended by itself, which is as good.
    let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
    let _ = stream.shutdown(Shutdown::Read);
}

/// Where others reach a node.
#[derive(Debug, Default)]
struct ProxyListener {
    state: Mutex<ListenerState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct ListenerState {
    listener: Option<TcpListener>,
    refuses: bool,
}

impl ProxyListener {
    fn lock(&self) -> MutexGuard<'_, ListenerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, refuses: bool) {
        let mut state = self.lock();
        if let Some(listener) = state.listener.as_ref().filter(|_| state.refuses != refuses) {
            // A listener that is shut down refuses, keeps its port, and may listen again. If it cannot, nobody is let in.
            let listener = socket2::SockRef::from(listener);
            _ = if refuses { listener.shutdown(Shutdown::Both) } else { listener.listen(BACKLOG) };
        }
        state.refuses = refuses;
        self.changed.notify_all();
    }

    fn wait_until_open(&self) {
        let mut state = self.lock();
        while state.refuses {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

/// A door for each node, and a cable from each node to each other one.
///
/// Each door is a proxy that listens for as long as the process runs.
pub struct Mesh {
    ports: Vec<Port>,
    listeners: Vec<Arc<ProxyListener>>,
    links: ProxyLinks,
}

/// By who dials, and who is dialled.
type ProxyLinks = Vec<Vec<Arc<ProxyLink>>>;

impl Mesh {
    /// Cables between so many nodes, on free ports. They carry nothing before [`Mesh::connect`].
    pub fn new(nodes: usize) -> Result<Self> {
        let links = (0..nodes).map(|_| (0..nodes).map(|_| Arc::default()).collect()).collect();
        let listeners = (0..nodes).map(|_| Arc::default()).collect();
        Ok(Self { ports: free_ports(nodes)?, listeners, links })
    }

    /// The address at which others reach a node.
    pub fn listener(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.ports[node].number())
    }

    /// The options by which a node finds the others, and they find it, through the doors.
    pub fn options(&self, node: usize) -> Vec<String> {
        let others = (0..self.ports.len()).filter(|other| *other != node).map(|other| self.listener(other));
        let others = others.collect::<Vec<_>>().join(",");
        vec!["--peers".to_owned(), others, "--advertise".to_owned(), self.listener(node)]
    }

    /// Lets the cables lead to where the nodes listen.
    pub fn connect(&self, endpoint: impl Fn(usize) -> String) -> Result<()> {
        for (node, listener_kind) in self.listeners.iter().enumerate() {
            let listener = TcpListener::bind(self.listener(node)).context("cannot listen on a free port")?;
            listener_kind.lock().listener = Some(listener.try_clone()?);
            let to_here = self.links.iter().map(|links| Arc::clone(&links[node])).collect();
            relay(listener, endpoint(node), Arc::clone(listener_kind), to_here);
        }
        Ok(())
    }

    /// Sets what becomes of all that `from` sends to `to`, whoever dialled.
    pub fn set(&self, from: usize, to: usize, conditions: LinkConditions) {
        self.links[from][to].set(Direction::Forward, conditions);
        self.links[to][from].set(Direction::Backward, conditions);
        let mut others = (0..self.ports.len()).filter(|other| *other != to);
        self.listeners[to].set(others.all(|other| self.links[other][to].lock().forth.refuses));
    }

    /// Sets what becomes of all that a node sends and is sent.
    pub fn set_around(&self, node: usize, conditions: LinkConditions) {
        for other in (0..self.ports.len()).filter(|other| *other != node) {
            self.set(node, other, conditions);
            self.set(other, node, conditions);
        }
    }

    /// How many pieces and connections were disturbed so far.
    pub fn disturbed(&self) -> u64 {
        self.links.iter().flatten().map(|link| link.disturbed.load(Ordering::Relaxed)).sum()
    }
}

/// Relays every connection to `listener` to `target` over the cable of the one who dialled, until the process ends.
fn relay(
    listener: TcpListener,
    target: String,
    listener_kind: Arc<ProxyListener>,
    links: Vec<Arc<ProxyLink>>,
) {
    thread::spawn(move || {
        for inbound in listener.incoming() {
            let Ok(inbound) = inbound else {
                listener_kind.wait_until_open();
                continue;
            };
            let (target, links) = (target.clone(), links.clone());
            thread::spawn(move || {
                let (dialler, first) = introduction(&inbound);
                let place = dialler.and_then(|NodeId(id)| usize::try_from(id).ok()?.checked_sub(1));
                let link = place.and_then(|place| links.get(place)).cloned().unwrap_or_default();
                // If the target refuses, so does the proxy, by closing.
                let _ = join(inbound, first, &target, &link);
            });
        }
    });
}

/// Reads until it is known which node has dialled, if it is one. Gives the bytes that were read, too.
fn introduction(mut inbound: &TcpStream) -> (Option<NodeId>, Vec<u8>) {
    let (mut read, mut buffer) = (Vec::new(), [0; 4096]);
    loop {
        match frame::cut(&mut BytesMut::from(&read[..]), MAX_HELLO_BYTES) {
            Ok(None) => {}
            Err(_) => return (None, read),
            Ok(Some(frame)) => {
                let mut payload = Reader::new(frame.payload);
                let node = match frame.kind {
                    FrameKind::PeerHello => PeerHello::decode(&mut payload).ok().map(|hello| hello.node),
                    FrameKind::DialBack => {
                        DialBack::decode(&mut payload).ok().map(|dial_back| dial_back.node)
                    }
                    _ => None,
                };
                return (node, read);
            }
        }
        match inbound.read(&mut buffer) {
            Ok(count @ 1..) => read.extend_from_slice(&buffer[..count]),
            _ => return (None, read),
        }
    }
}

/// `first` was read of `inbound` already.
fn join(inbound: TcpStream, first: Vec<u8>, target: &str, link: &Arc<ProxyLink>) -> Result<()> {
    link.wait_until_whole(Direction::Forward);
    let outbound = TcpStream::connect(target)?;
    inbound.set_nodelay(true)?;
    outbound.set_nodelay(true)?;
    let ends = [Arc::new(inbound), Arc::new(outbound)];
    let mut state = link.lock();
    if state.forth.resets || state.back.resets {
        link.disturb();
        ends.iter().for_each(|end| reset(end));
        return Ok(());
    }
    state.connections.push(ends.clone());
    drop(state);
    let [inbound, outbound] = &ends;
    for (from, to, way, read) in
        [(inbound, outbound, Direction::Forward, first), (outbound, inbound, Direction::Backward, Vec::new())]
    {
        let (sender, receiver) = sync_channel(PIECES_UNDER_WAY);
        let (from, to, forth, back) = (Arc::clone(from), Arc::clone(to), Arc::clone(link), Arc::clone(link));
        thread::spawn(move || take_in(&from, read, &sender, way, &forth));
        thread::spawn(move || give_out(&to, &receiver, way, &back));
    }
    Ok(())
}

/// A piece, and when it arrives.
type Chunk = (Instant, Vec<u8>);

/// Reads what one end sends until it closes, after what was `read` of it already.
fn take_in(from: &TcpStream, read: Vec<u8>, pieces: &SyncSender<Chunk>, way: Direction, link: &ProxyLink) {
    let mut buffer = vec![0; PIECE_BYTES];
    let mut last = Instant::now();
    let mut from = read.as_slice().chain(from);
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        let delay = link.wait_until_whole(way).draw_delay();
        if !delay.is_zero() {
            link.disturb();
        }
        // Nothing overtakes what was sent before it.
        last = last.max(Instant::now() + delay);
        if pieces.send((last, buffer[..count].to_vec())).is_err() {
            return;
        }
    }
}

/// Writes what is under way to the other end when its time has come, and passes the end on.
fn give_out(mut to: &TcpStream, pieces: &Receiver<Chunk>, way: Direction, link: &ProxyLink) {
    for (arrival, piece) in pieces {
        // The delay is what this proxy is there for.
        thread::sleep(arrival.saturating_duration_since(Instant::now()));
        link.wait_until_whole(way);
        if to.write_all(&piece).is_err() {
            break;
        }
    }
    link.wait_until_whole(way);
    let mut state = link.lock();
    let is_this = |ends: &[Arc<TcpStream>; 2]| ends.iter().any(|end| std::ptr::eq(&**end, to));
    // A connection that was reset is no longer there, and must not end with a farewell.
    if let Some(at) = state.connections.iter().position(is_this) {
        let ends = state.connections.swap_remove(at);
        // Either may be closed already, which is what is wanted.
        ends.iter().for_each(|end| drop(end.shutdown(Shutdown::Both)));
    }
}
