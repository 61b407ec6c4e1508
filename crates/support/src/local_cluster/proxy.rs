//! TCP proxies that inject network faults between nodes: partitions, delays and resets, separately for each
//! direction.
//!
//! Each node advertises the address of its proxy. The proxy reads the first frame of a connection to learn
//! which node dialled, and applies the faults for that pair of nodes. All clients and browsers share one more
//! link to each node.
//!
//! Used by `kvstore demo`, and by the tests and benchmarks that run real processes.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::BytesMut;
use kvstore_core::types::NodeId;
use kvstore_core::wire::frame::{self, FrameKind};
use kvstore_core::wire::hello::{DialBack, PeerHello};
use kvstore_core::wire::{MAX_HELLO_BYTES, Reader};
use rand::RngExt;

use super::{Port, free_ports};

/// The maximum size of one read. Each read is delayed and forwarded as one chunk.
const CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of chunks in flight in one direction. Beyond it, the sender experiences back-pressure.
const MAX_CHUNKS_IN_FLIGHT: usize = 64;

/// The faults that apply to one direction of the traffic between two nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LinkConditions {
    /// Holds back all data without reporting an error. The data is delivered when the partition heals.
    pub cut: bool,
    /// Resets open connections, and new ones as soon as they are established.
    pub resets: bool,
    /// Refuses new connections, as if the receiving node had died. All senders share that node's proxy port,
    /// so this takes effect only once it is set for every sender.
    pub refuses: bool,
    /// The minimum delay of each chunk.
    pub delay: Duration,
    /// The maximum random delay that is added to `delay`.
    pub jitter: Duration,
    /// The probability that a chunk stalls, as after a lost packet. Later chunks wait behind it.
    pub stall_chance: f64,
    /// The extra delay of a stalled chunk.
    pub stall: Duration,
}

impl LinkConditions {
    /// Returns the conditions of a network partition, in which all data is held back.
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

/// A direction of traffic, relative to the node that dialled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    /// From the node that dialled to the node that accepted.
    Forward,
    /// From the node that accepted to the node that dialled.
    Backward,
}

/// The simulated link that carries all connections that one node dials to another.
#[derive(Debug, Default)]
struct ProxyLink {
    state: Mutex<ProxyLinkState>,
    changed: Condvar,
    /// The number of chunks that were held back or delayed, plus the number of connections that were reset.
    disturbed: AtomicU64,
}

#[derive(Debug, Default)]
struct ProxyLinkState {
    forth: LinkConditions,
    back: LinkConditions,
    /// The inbound and outbound socket of each open connection.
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

    /// Blocks while this direction is partitioned, then returns its current faults.
    fn wait_until_healed(&self, way: Direction) -> LinkConditions {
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

/// Aborts a connection. Shutting down the read side wakes the relay threads, which then close the socket. The
/// zero linger time makes that close send a TCP reset.
fn reset(stream: &TcpStream) {
    // Ignore errors: the connection may be closed already.
    let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
    let _ = stream.shutdown(Shutdown::Read);
}

/// The proxy through which other nodes reach one node.
///
/// To refuse connections, it closes its listener, because only Linux can shut one down and reuse it. The port
/// stays reserved meanwhile.
struct Proxy {
    address: String,
    /// The address that the node really listens on.
    target: String,
    /// The links to the node, indexed by the dialling node.
    links: Vec<Arc<ProxyLink>>,
    /// The thread that owns the listener and the flag that stops it, or `None` while the proxy is closed.
    acceptor: Option<(JoinHandle<()>, Arc<AtomicBool>)>,
}

impl Proxy {
    /// Starts to accept connections, unless the proxy already does.
    fn open(&mut self) -> Result<()> {
        if self.acceptor.is_none() {
            let listener = TcpListener::bind(&self.address).context("cannot listen on a free port")?;
            let should_stop = Arc::default();
            let thread = relay(listener, self.target.clone(), Arc::clone(&should_stop), self.links.clone());
            self.acceptor = Some((thread, should_stop));
        }
        Ok(())
    }

    /// Closes the listener. Open connections stay open.
    fn close(&mut self) {
        let Some((thread, should_stop)) = self.acceptor.take() else { return };
        should_stop.store(true, Ordering::SeqCst);
        // The thread blocks in `accept`, so it needs a connection to wake it.
        if TcpStream::connect(&self.address).is_ok() {
            _ = thread.join();
        }
    }
}

/// A proxy for each node, with a simulated link for each ordered pair of nodes.
///
/// The proxies keep listening until the process exits.
pub struct Mesh {
    ports: Vec<Port>,
    /// This list is empty until [`Mesh::connect`] is called.
    proxies: Mutex<Vec<Proxy>>,
    links: ProxyLinks,
}

/// The links, indexed by the dialling node and then by the accepting node. The last dialler is the clients.
type ProxyLinks = Vec<Vec<Arc<ProxyLink>>>;

impl Mesh {
    /// Reserves a proxy port for each of `nodes` nodes. Nothing is relayed until [`Mesh::connect`] is called.
    pub fn new(nodes: usize) -> Result<Self> {
        let links = (0..=nodes).map(|_| (0..nodes).map(|_| Arc::default()).collect()).collect();
        Ok(Self { ports: free_ports(nodes)?, proxies: Mutex::default(), links })
    }

    fn proxies(&self) -> MutexGuard<'_, Vec<Proxy>> {
        self.proxies.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the address of a node's proxy.
    pub fn listener(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.ports[node].number())
    }

    /// Returns the `--peers` and `--advertise` options that route a node's peer traffic through the proxies.
    pub fn options(&self, node: usize) -> Vec<String> {
        let others = (0..self.ports.len()).filter(|other| *other != node).map(|other| self.listener(other));
        let others = others.collect::<Vec<_>>().join(",");
        vec!["--peers".to_owned(), others, "--advertise".to_owned(), self.listener(node)]
    }

    /// Starts the proxies. `endpoint` returns the address that a node really listens on.
    pub fn connect(&self, endpoint: impl Fn(usize) -> String) -> Result<()> {
        for node in 0..self.ports.len() {
            let links = self.links.iter().map(|links| Arc::clone(&links[node])).collect();
            let mut proxy =
                Proxy { address: self.listener(node), target: endpoint(node), links, acceptor: None };
            proxy.open()?;
            self.proxies().push(proxy);
        }
        Ok(())
    }

    /// Sets the faults for all data that `from` sends to `to`, regardless of which node dialled.
    pub fn set(&self, from: usize, to: usize, conditions: LinkConditions) {
        self.links[from][to].set(Direction::Forward, conditions);
        self.links[to][from].set(Direction::Backward, conditions);
        let mut others = (0..self.ports.len()).filter(|other| *other != to);
        if let Some(proxy) = self.proxies().get_mut(to) {
            if others.all(|other| self.links[other][to].lock().forth.refuses) {
                proxy.close();
            } else {
                // If this fails, the port keeps refusing connections until the next call.
                _ = proxy.open();
            }
        }
    }

    /// Sets the faults for the data that clients send to `node`, and for the data that it sends back. This affects
    /// only clients that use the address of the node's proxy.
    pub fn set_for_clients(&self, node: usize, requests: LinkConditions, responses: LinkConditions) {
        let link = &self.links[self.ports.len()][node];
        link.set(Direction::Forward, requests);
        link.set(Direction::Backward, responses);
    }

    /// Sets the faults for all data to and from `node`.
    pub fn set_around(&self, node: usize, conditions: LinkConditions) {
        for other in (0..self.ports.len()).filter(|other| *other != node) {
            self.set(node, other, conditions);
            self.set(other, node, conditions);
        }
    }

    /// Returns the number of data chunks that were delayed or held back, plus the number of connections that
    /// were reset.
    pub fn disturbed(&self) -> u64 {
        self.links.iter().flatten().map(|link| link.disturbed.load(Ordering::Relaxed)).sum()
    }
}

/// Spawns a thread that relays each connection on `listener` to `target`, with the faults that are configured
/// for the node that opened the connection.
fn relay(
    listener: TcpListener,
    target: String,
    should_stop: Arc<AtomicBool>,
    links: Vec<Arc<ProxyLink>>,
) -> JoinHandle<()> {
    thread::spawn(move || {
        for inbound in listener.incoming().take_while(|_| !should_stop.load(Ordering::SeqCst)).flatten() {
            let (target, links) = (target.clone(), links.clone());
            thread::spawn(move || {
                let (dialler, first) = identify_dialler(&inbound);
                let place = dialler.and_then(|NodeId(id)| usize::try_from(id).ok()?.checked_sub(1));
                let (of_clients, of_nodes) = links.split_last().expect("clients have a link");
                let link = place.and_then(|place| of_nodes.get(place)).unwrap_or(of_clients);
                // If the target refuses the connection, the proxy closes the inbound one.
                let _ = join(inbound, first, &target, link);
            });
        }
    })
}

/// Reads a connection's first frame. Returns the id of the dialling node, if it is a node, and all bytes
/// read.
fn identify_dialler(mut inbound: &TcpStream) -> (Option<NodeId>, Vec<u8>) {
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

/// Connects to `target` and spawns the relay threads for both directions. `first` holds the bytes already
/// read from `inbound`.
fn join(inbound: TcpStream, first: Vec<u8>, target: &str, link: &Arc<ProxyLink>) -> Result<()> {
    link.wait_until_healed(Direction::Forward);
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
        let (sender, receiver) = sync_channel(MAX_CHUNKS_IN_FLIGHT);
        let (from, to, forth, back) = (Arc::clone(from), Arc::clone(to), Arc::clone(link), Arc::clone(link));
        thread::spawn(move || read_chunks(&from, read, &sender, way, &forth));
        thread::spawn(move || write_chunks(&to, &receiver, way, &back));
    }
    Ok(())
}

/// A chunk of data and the time at which to deliver it.
type Chunk = (Instant, Vec<u8>);

/// Reads from a socket until it closes, and queues each chunk with its delivery time. The bytes in `read` are
/// queued first.
fn read_chunks(
    from: &TcpStream,
    read: Vec<u8>,
    pieces: &SyncSender<Chunk>,
    way: Direction,
    link: &ProxyLink,
) {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut last = Instant::now();
    let mut from = read.as_slice().chain(from);
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        let delay = link.wait_until_healed(way).draw_delay();
        if !delay.is_zero() {
            link.disturb();
        }
        // TCP preserves order, so a chunk must not overtake an earlier one.
        last = last.max(Instant::now() + delay);
        if pieces.send((last, buffer[..count].to_vec())).is_err() {
            return;
        }
    }
}

/// Writes each queued chunk at its delivery time, then closes the connection.
fn write_chunks(mut to: &TcpStream, pieces: &Receiver<Chunk>, way: Direction, link: &ProxyLink) {
    for (arrival, piece) in pieces {
        // This sleep is the injected network delay.
        thread::sleep(arrival.saturating_duration_since(Instant::now()));
        link.wait_until_healed(way);
        if to.write_all(&piece).is_err() {
            break;
        }
    }
    link.wait_until_healed(way);
    let mut state = link.lock();
    let is_this = |ends: &[Arc<TcpStream>; 2]| ends.iter().any(|end| std::ptr::eq(&**end, to));
    // A connection that was reset is no longer in `connections`. Skip it, because a graceful shutdown would
    // send a FIN instead of the reset.
    if let Some(at) = state.connections.iter().position(is_this) {
        let ends = state.connections.swap_remove(at);
        // Ignore errors: either socket may be closed already.
        ends.iter().for_each(|end| drop(end.shutdown(Shutdown::Both)));
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn proxy_refuses_connections_and_then_accepts_them_again() {
        let (mesh, node) = (Mesh::new(2).unwrap(), free_ports(1).unwrap().remove(0));
        mesh.connect(|_| format!("127.0.0.1:{}", node.number())).unwrap();
        for refuses in [false, true, false, true] {
            // Retry, because a process that another test is spawning briefly holds a duplicate of the listener.
            let has_switched = (0..1_000).any(|_| {
                mesh.set(0, 1, LinkConditions { refuses, ..LinkConditions::default() });
                thread::sleep(Duration::from_millis(5));
                let error = TcpStream::connect(mesh.listener(1)).err().map(|error| error.kind());
                error == refuses.then_some(ErrorKind::ConnectionRefused)
            });
            assert!(has_switched, "refuses: {refuses}");
            assert!(Port::claim(mesh.ports[1].number()).is_err(), "the port stays reserved");
        }
    }
}
