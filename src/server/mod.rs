//! A node as a process: one thread, one poll, one port.
//!
//! [`Server::run`] is the loop. Everything in it happens in **turns** ([`Node::turn`]): what has
//! arrived is read, timers are fired, and then the replica's effects leave in one order, with one
//! write and one sync for all of them. Three rules keep a turn honest:
//!
//! * **Sockets before timers.** After a pause of our own (a slow disk, a stopped process) the
//!   leader's heartbeats wait in a socket; an election timer that fired first would depose a living
//!   leader. So timers are fired only when everything that had arrived was read, and after a stall
//!   the sockets are polled once more.
//! * **A turn is bounded.** Each connection has a budget, and all clients together have one; what is
//!   left over is remembered, and the next poll does not sleep. Turns that take longer than a
//!   heartbeat are counted and logged.
//! * **Nothing else waits.** The poll sleeps, and the sync of the log blocks. All else that the disk has to do, and
//!   looking up host names, is done by threads that wake the poll when they are done.
//!
//! Below the loop, [`node`] joins the replica and the connections; [`message_bus`] has the map of the modules that serve
//! those. None of them knows mio or a clock. `listen_address` takes the port before anything is written, and `loading`
//! serves it until the loop starts. HTTP clients are shown `pages`, one of which has the `metrics`.

mod clients;
pub mod conn;
pub mod http;
pub mod message_bus;
mod metrics;
pub mod node;
pub mod peers;
mod startup;
mod tls;
mod turns;

use std::io;
use std::sync::Arc;

use log::{info, warn};
use mio::{Events, Interest, Poll, Token, Waker};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use signal_hook_mio::v1_0::Signals;

use self::conn::connection_limits::Limits;
use self::conn::connections::Connections;
use self::message_bus::MessageBus;
use self::metrics::steps::Steps;
use self::node::Node;
use self::peers::{Identity, Peers};
pub use self::startup::config;
use self::startup::config::Config;
pub use self::startup::error::{RunError, StartError};
pub use self::startup::listen_address::{Ports, take_ports};
pub use self::startup::process::prepare_process;
use self::tls::renewal::Renewal;
use crate::net::{self, ConnectionId, Door, Names, TcpDriver, TcpSocket};
use crate::raft;
use crate::replica::{self, Replica};
use crate::storage::{Disk, Recovered, Storage};
use crate::time::{Clock, Duration, Instant};
use crate::wire::level::Levels;
use crate::worker::Wake;

/// The token of signals; connections and the listener never have it.
const SIGNALS: Token = Token(usize::MAX - 1);
/// The token of what was done beside the loop.
const WAKER: Token = Token(usize::MAX - 2);
/// Events taken from one poll, at most. More than there can be connections: else those of thousands of
/// clients could hide those of a leader, and its heartbeats be late.
const EVENTS_PER_POLL: usize = 1 << 17;

/// A node that listens.
pub struct Server<D: Disk> {
    clock: Clock,
    world: World,
    directory: String,
    node: Node<D, TcpSocket>,
}

/// What comes from outside: events and signals.
struct World {
    poll: Poll,
    events: Events,
    signals: Signals,
    /// Ends the poll that waits, or the next one.
    wake: Wake,
    names: Names,
    /// With TLS.
    renewal: Option<Renewal>,
    /// The node was told to leave.
    is_leaving: bool,
}

impl<D: Disk> Server<D> {
    /// Listens on its ports, and begins to look for the other nodes. `seed` is random.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn open(
        config: &Config,
        ports: Ports,
        mut storage: Storage<D>,
        recovered: Recovered,
        seed: [u8; 32],
    ) -> Result<Self, StartError> {
        let mut random = StdRng::from_seed(seed);
        let clock = Clock::start();
        let now = clock.now();
        let reached = recovered.peers.clone();
        let (node, incarnation, boot) = (recovered.node, recovered.incarnation, recovered.boot);
        if let Some(removed) = StartError::of_removed(&recovered, &config.data_dir) {
            return Err(removed);
        }
        // Before the port is listened on: the listener wants a descriptor above all others.
        let descriptors = net::raise_descriptor_limit();
        let mut world = World::new()?;
        let renewal = ports.files.map(|files| Renewal::start(files, &world.wake, now));
        world.renewal = renewal.transpose()?;
        storage.start_workers(&world.wake)?;
        let replica =
            Replica::new(replica_options(config, random.random()), storage, recovered, || clock.now())?;
        drop(ports.responder);
        let now = clock.now();
        peers::warn_of_list(&config.peers, replica.configuration());
        let entries = config.peers.clone();
        let registry = world.poll.registry().try_clone()?;
        let mut driver = TcpDriver::listen(registry, ports.main)?;
        if let Some(side) = ports.side {
            driver.listen_at_side(side)?;
        }
        let limits = Limits::for_descriptors(descriptors, entries.len());
        let last_index = replica.durable_index();
        let advertise = config.advertise.clone();
        let identity = Identity { node, incarnation, boot, last_index, advertise, levels: Levels::OWN };
        let mut peers = Peers::new(
            identity,
            config.timing.heartbeat,
            entries,
            node::membership(&replica),
            &reached,
            random.random(),
        );
        if config.join {
            peers.forbid_bootstrap();
        }
        let mut bus = MessageBus::new(driver, peers, limits, ports.encryption, now);
        bus.connections.encryption.is_exposed = config.is_exposed();
        bus.connections.steps = Steps::new(boot, clock.unix_origin());
        let node = Node::new(bus, replica, config.timing.heartbeat, now);
        Ok(Self { clock, world, directory: config.data_dir.display().to_string(), node })
    }

    /// Runs until a signal has ended it and leadership was handed over.
    ///
    /// # Errors
    /// See [`RunError`]. The process must end: what is in memory may be ahead of the disk.
    pub fn run(self) -> Result<(), RunError> {
        let Self { clock, mut world, directory, mut node } = self;
        loop {
            let now = clock.now();
            for address in node.bus_mut().take_look_ups() {
                let wake = Arc::clone(&world.wake);
                if let Err(error) = world.names.look_up(address.clone(), move || wake()) {
                    node.bus_mut().on_looked_up(
                        now,
                        &address,
                        &Err(format!("no thread to look it up: {error}")),
                    );
                }
            }
            let renewal = world.renewal.as_mut().zip(node.bus().connections.encryption.credential());
            let renewal = renewal
                .map(|(renewal, credential)| renewal.on_time(now, unix_seconds(&clock, now), credential));
            let wake = node.end_turn(now).into_iter().chain(renewal).min();
            let now = world.poll(&mut node, &clock, wake.map(|wake| wake.since(now)))?;
            let poll_again = |node: &mut _| world.poll(node, &clock, Some(Duration::ZERO)).map(drop);
            node.turn(now, poll_again, || clock.now())?;
            if let Some(index) = node.take_removal()? {
                warn!("removed from the cluster at revision {index}; its data stay in {directory}");
                return Ok(());
            }
            if let Some(cure) = node.take_unfit() {
                return Err(RunError::Unfit(cure));
            }
            if world.is_leaving && node.may_exit(now) {
                return Ok(());
            }
        }
    }
}

impl World {
    fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        let mut signals = startup::process::leave_signals()?;
        poll.registry().register(&mut signals, SIGNALS, Interest::READABLE)?;
        let events = Events::with_capacity(EVENTS_PER_POLL);
        let waker = Waker::new(poll.registry(), WAKER)?;
        let wake: Wake = Arc::new(move || waker.wake().expect("the loop can be woken"));
        Ok(Self { poll, events, signals, wake, names: Names::default(), renewal: None, is_leaving: false })
    }

    /// The only call that waits. Tells connections what their events say; nothing is read yet.
    /// Gives the time at which it returned.
    fn poll<D: Disk>(
        &mut self,
        node: &mut Node<D, TcpSocket>,
        clock: &Clock,
        timeout: Option<Duration>,
    ) -> Result<Instant, RunError> {
        match self.poll.poll(&mut self.events, timeout) {
            Ok(()) => {}
            // A signal, or the process was stopped and continues. There are no events, but what
            // arrived meanwhile must be read before any timer fires.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                self.events.clear();
                node.on_interrupted();
            }
            Err(error) => return Err(error.into()),
        }
        let now = clock.now();
        for event in &self.events {
            match event.token() {
                net::LISTENER => node.bus_mut().on_listener_ready(Door::Main),
                net::SIDE_LISTENER => node.bus_mut().on_listener_ready(Door::Side),
                SIGNALS if self.signals.pending().count() > 0 && !self.is_leaving => {
                    info!("told to end; a second signal ends this process at once");
                    self.is_leaving = true;
                    node.begin_hand_over(now);
                }
                SIGNALS => {}
                // What the disk has done is looked at in every turn.
                WAKER => {
                    for (address, found) in self.names.take_found() {
                        node.bus_mut().on_looked_up(now, &address, &found);
                    }
                    if let Some(renewal) = &mut self.renewal {
                        let Connections { encryption, hub, .. } = &mut node.bus_mut().connections;
                        if let Some(credential) = renewal.take_changed(now) {
                            encryption.renew(hub, credential);
                        }
                        renewal.trouble().clone_into(&mut encryption.trouble);
                    }
                }
                Token(bits) => {
                    let id = ConnectionId::from_u64(bits as u64);
                    node.bus_mut().on_event(id, net::readiness(event));
                }
            }
        }
        Ok(now)
    }
}

/// The time as certificates have it, in seconds since 1970.
fn unix_seconds(clock: &Clock, now: Instant) -> i64 {
    0_i64.saturating_add_unsigned((clock.unix_origin() + now.since(Instant::ZERO)).as_secs())
}

fn replica_options(config: &Config, seed: u64) -> replica::Options {
    replica::Options {
        snapshots: replica::SnapshotOptions::for_log(config.snapshot_log_bytes),
        address: config.advertise.clone(),
        raft: raft::Config {
            heartbeat: config.timing.heartbeat,
            election_min: config.timing.election_min,
            election_max: config.timing.election_max,
            ..raft::Config::new(crate::wire::entry::Member::default(), seed)
        },
        sessions: crate::kv::Limits::STANDARD,
        levels: Levels::OWN,
        upgrade_after: config.upgrade_after,
        fsync: config.fsync,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpStream;

    use tempfile::TempDir;

    use super::config::Flags;
    use super::*;
    use crate::replica::Transport;
    use crate::storage::{FileDisk, Options};
    use crate::types::{Incarnation, NodeId};
    use crate::wire::Writer;
    use crate::wire::client::{Request, RequestBody};
    use crate::wire::frame::{self, FrameKind};

    /// More than any round number of events that a poll might be limited to.
    const CLIENTS: usize = 1_100;

    /// On the first port that is free, and in a directory that no attempt before has used.
    fn open() -> (Server<FileDisk>, String, TempDir) {
        let first = 15_000 + u16::try_from(std::process::id() % 10_000).unwrap();
        let flags = |port| Flags {
            id: 1,
            port,
            discovery: config::DiscoveryFlags::default(),
            host: "127.0.0.1".to_owned(),
            advertise: None,
            data_dir: None,
            heartbeat_ms: 1_000,
            election_ms: "5000-6000".to_owned(),
            snapshot_log_kib: config::DEFAULT_SNAPSHOT_LOG_KIB,
            http: None,
            upgrade_after_secs: config::DEFAULT_UPGRADE_AFTER_SECS,
            tls: None,
            insecure: false,
            unsafe_no_fsync: true,
        };
        let start = |port| {
            let config = Config::check(flags(port)).unwrap();
            let ports = take_ports(&config).ok()?;
            let directory = TempDir::new().unwrap();
            let disk = FileDisk::open(directory.path()).unwrap();
            let options = Options { sync: false, ..Options::default() };
            let (storage, recovered) = Storage::open(disk, NodeId(1), options, Incarnation(1)).unwrap();
            let server = Server::open(&config, ports, storage, recovered, [7; 32]).ok()?;
            Some((server, config.listen, directory))
        };
        (first..30_000).find_map(start).expect("a free port")
    }

    impl Server<FileDisk> {
        /// Polls; how many clients it told of. The turn follows.
        fn turn(&mut self) -> usize {
            let Self { clock, world, node, .. } = self;
            let now = world.poll(node, clock, Some(Duration::from_millis(10))).unwrap();
            let ready = node.bus().ready_clients();
            node.turn::<RunError>(now, |_| Ok(()), || now).unwrap();
            ready
        }

        fn used(&self, name: &str) -> usize {
            let bounds = self.node.bus().bounds();
            bounds.iter().find(|bound| bound.name == name).unwrap().used as usize
        }
    }

    /// Connects this many clients.
    fn connect(server: &mut Server<FileDisk>, address: &str, count: usize) -> Vec<TcpStream> {
        let mut hello = Writer::new();
        frame::encode(FrameKind::ClientHello, &mut hello, |_| {});
        let hello = hello.into_bytes();
        let mut clients = Vec::new();
        while clients.len() < count {
            clients.push(TcpStream::connect(address).unwrap());
            clients.last_mut().unwrap().write_all(&hello).unwrap();
            let is_admitted = (0..1_000).any(|_| {
                server.turn();
                server.used("client_connections") == clients.len()
            });
            assert!(is_admitted, "no more than {} clients are admitted", clients.len() - 1);
        }
        clients
    }

    #[test]
    fn turn_reads_no_more_of_all_clients_than_its_share() {
        const CLIENTS: usize = 200;
        const BYTES: usize = 80 << 10;
        let (mut server, address, _directory) = open();
        let mut clients = connect(&mut server, &address, CLIENTS);
        let mut begun = Writer::new();
        frame::encode(FrameKind::Request, &mut begun, |out| out.put(&[0; 2 * BYTES]));
        let begun = begun.into_bytes();
        clients.iter_mut().for_each(|client| client.write_all(&begun[..BYTES]).unwrap());
        let arrived = |server: &mut Server<FileDisk>| {
            server.world.poll(&mut server.node, &server.clock, Some(Duration::from_millis(10))).unwrap();
            server.node.bus().ready_clients() == CLIENTS
        };
        assert!((0..1_000).any(|_| arrived(&mut server)));
        server.turn();
        let read = server.used("all_clients_input_bytes");
        assert!(read > 7 << 20 && read <= (8 << 20) + (64 << 10), "{read} bytes in one turn");
        assert!((0..1_000).any(|_| {
            server.turn();
            server.used("all_clients_input_bytes") == CLIENTS * BYTES
        }));
    }

    /// A node with its crowd, if so many files may be open.
    fn crowded() -> Option<(Server<FileDisk>, Vec<TcpStream>, TempDir)> {
        let (mut server, address, directory) = open();
        // Each has two ends here. The server has raised the limit as far as it may.
        let most = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        if most.is_some_and(|most| most < 2 * CLIENTS as u64 + 300) {
            let mut stderr = std::io::stderr(); // past the capture of test output
            writeln!(stderr, "SKIPPED a test with a crowd: no more than {most:?} files may be open").unwrap();
            return None;
        }
        let clients = connect(&mut server, &address, CLIENTS);
        Some((server, clients, directory))
    }

    #[test]
    fn turn_reads_no_more_than_its_share_of_a_crowd_of_whom_each_sent_a_byte() {
        let Some((mut server, mut clients, _directory)) = crowded() else { return };
        clients.iter_mut().for_each(|client| client.write_all(b"K").unwrap());
        assert!((0..1_000).any(|_| {
            server.world.poll(&mut server.node, &server.clock, Some(Duration::from_millis(10))).unwrap();
            server.node.bus().ready_clients() == CLIENTS
        }));
        server.turn();
        assert_eq!(server.used("all_clients_input_bytes"), 1_024);
        server.turn();
        assert_eq!(server.used("all_clients_input_bytes"), CLIENTS);
    }

    #[test]
    fn one_poll_tells_of_all_who_are_ready_however_many_they_are() {
        let Some((mut server, mut clients, _directory)) = crowded() else { return };
        let mut request = Writer::new();
        let body = RequestBody::Get { key: "key".into(), stale: true };
        let get = Request { id: 1, time_left_ms: 1_000, silent_leader: None, body };
        frame::encode(FrameKind::Request, &mut request, |out| get.encode(out));
        let request = request.into_bytes();
        // The system may deliver some of it a moment later: then the next time.
        let is_told_of_all = (0..100).any(|_| {
            clients.iter_mut().for_each(|client| client.write_all(&request).unwrap());
            server.turn() == CLIENTS
        });
        assert!(is_told_of_all);
    }
}
