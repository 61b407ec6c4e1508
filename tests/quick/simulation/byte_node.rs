//! A process in byte mode: the server's complete `Node`, running on simulated sockets.
//!
//! The event loop is the server's, with a simulated poll: deliver socket events, run one turn (one
//! iteration of the loop), and sleep until the next event or timer.

use std::net::SocketAddr;

use bytes::Bytes;
use kvstore::internals::replica::Replica;
use kvstore::internals::server::conn::Limits;
use kvstore::internals::server::message_bus::{Encryption, MessageBus};
use kvstore::internals::server::node::{Node, membership};
use kvstore::internals::server::peers::{LocalIdentity, NodeKey, PeerEntry, Peers};
use kvstore_core::time::{Duration, Instant};
use kvstore_net::{ConnectionId, Readiness};
use kvstore_protocol::client::Response;
use kvstore_protocol::hello::{Reject, RejectReason};
use kvstore_protocol::peer::PeerMessage;
use kvstore_storage::{Recovered, WriteError};
use kvstore_testkit::sim_disk::SimDisk;
use kvstore_wire::Reader;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::frame::FrameKind;

use super::checker::violated;
use super::node::{Accusation, Sent, TurnEffects};
use super::open_tls;
use super::pipes::{Pipes, SentFrame};
use super::rng::Rng;
use super::sockets::Driver;

/// A process that runs the server's node.
pub(crate) struct ByteNode {
    pub(crate) node: Node,
    pipes: Pipes,
    site: usize,
    names: Names,
    /// Whether the next poll is interrupted by a signal.
    pub(crate) is_interrupted: bool,
}

/// A simulated DNS resolver, whose lookups take a random time and sometimes fail.
struct Names {
    /// The pending lookups, with their completion times.
    asked: Vec<(Instant, String)>,
    rng: Rng,
}

impl Names {
    /// The probability that a lookup of an existing name fails.
    const FAILURES_PER_MILLION: u64 = 20_000;

    fn ask(&mut self, now: Instant, names: Vec<String>) {
        for name in names {
            let longest = self.rng.pick(&[0, 1, 5, 50]);
            let pause = self.rng.duration(Duration::ZERO, Duration::from_millis(longest));
            self.asked.push((now + pause, name));
        }
    }

    /// Removes the lookups that are complete at `now` and returns their results.
    fn take_found(
        &mut self,
        now: Instant,
        pipes: &Pipes,
    ) -> Vec<(String, Result<Vec<SocketAddr>, String>)> {
        let due = self.asked.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>();
        let response = |(_, name): (Instant, String)| {
            let found = pipes
                .book()
                .resolve(&name)
                .filter(|_| !self.rng.chance(Self::FAILURES_PER_MILLION));
            (name, found.map(|address| vec![address]).ok_or_else(|| "no such name".to_owned()))
        };
        due.into_iter().map(response).collect()
    }
}

/// The startup parameters of a process, other than its replica.
pub(crate) struct Surroundings<'a> {
    pub(crate) site: usize,
    pub(crate) advertise: String,
    pub(crate) peers: Vec<String>,
    pub(crate) versions: VersionRange,
    pub(crate) limits: Limits,
    pub(crate) heartbeat: Duration,
    pub(crate) recovered: &'a Recovered,
    pub(crate) key: NodeKey,
    pub(crate) seed: u64,
}

impl ByteNode {
    /// Starts the node in the same way as `Server::open`.
    pub(crate) fn start(
        now: Instant,
        replica: Replica,
        pipes: Pipes,
        surroundings: Surroundings<'_>,
    ) -> Self {
        let Surroundings {
            site,
            advertise,
            peers,
            versions,
            limits,
            heartbeat,
            recovered,
            key,
            seed,
        } = surroundings;
        let identity = LocalIdentity {
            node: recovered.node,
            incarnation: recovered.incarnation,
            key,
            boot: recovered.boot,
            last_index: replica.durable_index(),
            advertise: advertise.clone(),
            versions,
        };
        let mut rng = Rng::new(seed, 8);
        // All nodes may share one `--peers` list: a node recognizes its entry by dialling it.
        let listed =
            peers.into_iter().filter(|entry| *entry != advertise || seed.is_multiple_of(4));
        let entries = listed.map(|address| PeerEntry { node: None, address });
        let membership = membership(&replica);
        let seed = std::array::from_fn(|_| rng.u64() as u8);
        let entries = entries.collect();
        let peers = Peers::new(identity, heartbeat, entries, membership, &recovered.peers, seed);
        let driver = Driver::new(pipes.clone(), site);
        let is_secured = pipes.state().plan.is_secured;
        let encryption = match is_secured {
            true => Encryption::new(open_tls::of_node(&pipes.book().advertise(site))),
            false => Encryption::default(),
        };
        let bus = MessageBus::new(Box::new(driver), peers, limits, encryption, now);
        let mut node = Node::new(bus, replica, heartbeat, now);
        let mut names = Names { asked: Vec::new(), rng };
        names.ask(now, node.bus.take_look_ups());
        Self { node, pipes, site, names, is_interrupted: false }
    }

    /// Finishes a turn, and returns the latest time at which the next must start.
    pub(crate) fn end_turn(&mut self, now: Instant) -> Option<Instant> {
        let response = self.names.asked.iter().map(|(at, _)| *at).min();
        [self.node.end_turn(now), response].into_iter().flatten().min()
    }

    /// Runs one turn and returns what the process sent. The turn begins at `now`, and `clock` gives
    /// any later time.
    pub(crate) fn turn(
        &mut self,
        now: Instant,
        mut clock: impl FnMut() -> Instant,
        disk: &SimDisk,
    ) -> TurnEffects {
        let before = disk.operations().1;
        self.pipes.begin_turn(self.site, disk);
        if std::mem::take(&mut self.is_interrupted) {
            self.node.on_interrupted();
        } else {
            report(&mut self.node, self.pipes.take_events(self.site));
        }
        for (name, found) in self.names.take_found(now, &self.pipes) {
            self.node.bus.on_looked_up(now, &name, &found);
        }
        let poll_again = |node: &mut Node| {
            report(node, self.pipes.take_events(self.site));
            Ok::<(), WriteError>(())
        };
        let result = self.node.turn(now, poll_again, &mut clock);
        self.names.ask(now, self.node.bus.take_look_ups());
        let mut effects = TurnEffects {
            syncs: disk.operations().1 - before,
            failed: result.err(),
            ..TurnEffects::default()
        };
        for left in self.pipes.end_turn(self.site) {
            self.note(left, &mut effects);
        }
        self.check_resource_limits();
        self.node.bus.check_invariants();
        effects
    }

    /// Records a sent frame in `effects` for the checkers. A frame that waited for a full socket is
    /// marked as late, because the state of the disk when it was created is no longer known.
    fn note(&self, left: SentFrame, effects: &mut TurnEffects) {
        let SentFrame { pipe, to: process, is_link, frame, syncs, is_late, is_outlived } = left;
        let process = || process.expect("a peer sends its hello before it is answered");
        let to = || process().0;
        let bytes: Bytes = frame.payload;
        match frame.kind {
            FrameKind::Message if is_late => {
                effects.late += 1;
                let message = PeerMessage::decode(bytes).expect("a node's message decodes");
                effects.late_sends.push((to(), message));
            }
            FrameKind::Message => {
                if is_outlived {
                    violated!(
                        "links to an older boot are not used",
                        "node {} sends to an older boot of {}",
                        self.site + 1,
                        to()
                    );
                }
                let message = PeerMessage::decode(bytes.clone()).expect("a node's message decodes");
                effects.sends.push(Sent { what: (to(), message), syncs, bytes });
            }
            FrameKind::Response => {
                let response = Response::decode(bytes.clone()).expect("a node's response decodes");
                effects.replies.push(Sent { what: (pipe, response), syncs, bytes });
            }
            FrameKind::Reject => {
                let rejection = Reject::decode(&mut Reader::new(bytes));
                let reason = rejection.expect("a node's rejection decodes").reason;
                if matches!(reason, RejectReason::OldBoot | RejectReason::StaleDirectory) {
                    effects.accusations.push(Accusation { process: process(), is_link });
                }
            }
            _ => {}
        }
    }

    /// Checks that the connections' resource usage is within its limits.
    fn check_resource_limits(&self) {
        for resource in kvstore::internals::replica::Transport::resources(&self.node.bus) {
            if resource.used > resource.limit {
                violated!(
                    "limits hold",
                    "node {}: {} is {} of {}",
                    self.site + 1,
                    resource.name,
                    resource.used,
                    resource.limit
                );
            }
        }
    }
}

fn report(node: &mut Node, (events, is_listener_ready): (Vec<(ConnectionId, Readiness)>, bool)) {
    for (id, readiness) in events {
        node.bus.on_event(id, readiness);
    }
    if is_listener_ready {
        node.bus.on_listener_ready(kvstore_net::ListenerKind::Main);
    }
}
