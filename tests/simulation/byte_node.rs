//! A process in byte mode: the server's node, whole, over simulated sockets.
//!
//! The loop around it is the server's with another poll: tell what events say, take the turn, end
//! it, and sleep until the next event or timer.

use std::net::SocketAddr;

use bytes::Bytes;
use kvstore::net::{ConnectionId, Readiness};
use kvstore::replica::Replica;
use kvstore::server::conn::Limits;
use kvstore::server::message_bus::{Encryption, MessageBus};
use kvstore::server::node::{Node, membership};
use kvstore::server::peers::PeerEntry;
use kvstore::server::peers::{LocalIdentity, Peers};
use kvstore::storage::{Recovered, WriteError};
use kvstore::time::{Duration, Instant};
use kvstore::wire::client::Response;
use kvstore::wire::cluster_version::VersionRange;
use kvstore::wire::frame::FrameKind;
use kvstore::wire::peer::Message;
use testkit::sim_disk::SimDisk;

use super::checker::violated;
use super::node::{Sent, TurnEffects};
use super::open_tls;
use super::pipes::{Pipes, SentFrame};
use super::rng::Rng;
use super::sockets::{Driver, SimSocket};

/// A process that runs the server's node.
pub(crate) struct ByteNode {
    pub(crate) node: Node<SimDisk, SimSocket>,
    pipes: Pipes,
    site: usize,
    names: Names,
    /// The next poll is interrupted.
    pub(crate) is_interrupted: bool,
}

/// The name service, which answers when it likes, and at times in vain.
struct Names {
    /// Names that were asked for, and when the answer comes.
    asked: Vec<(Instant, String)>,
    rng: Rng,
}

impl Names {
    /// So many of a million answers say that there is no such name.
    const FAILURES_PER_MILLION: u64 = 20_000;

    fn ask(&mut self, now: Instant, names: Vec<String>) {
        for name in names {
            let longest = self.rng.pick(&[0, 1, 5, 50]);
            let pause = self.rng.duration(Duration::ZERO, Duration::from_millis(longest));
            self.asked.push((now + pause, name));
        }
    }

    /// What is answered by now.
    fn take_found(&mut self, now: Instant, pipes: &Pipes) -> Vec<(String, Result<Vec<SocketAddr>, String>)> {
        let due = self.asked.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>();
        let response = |(_, name): (Instant, String)| {
            let found = pipes.book().resolve(&name).filter(|_| !self.rng.chance(Self::FAILURES_PER_MILLION));
            (name, found.map(|address| vec![address]).ok_or_else(|| "no such name".to_owned()))
        };
        due.into_iter().map(response).collect()
    }
}

/// What a process is told at its start, besides its replica.
pub(crate) struct Surroundings<'a> {
    pub(crate) site: usize,
    pub(crate) advertise: String,
    pub(crate) peers: Vec<String>,
    pub(crate) versions: VersionRange,
    pub(crate) limits: Limits,
    pub(crate) heartbeat: Duration,
    pub(crate) recovered: &'a Recovered,
    pub(crate) seed: u64,
}

impl ByteNode {
    /// As `Server::open` does it.
    pub(crate) fn start(
        now: Instant,
        replica: Replica<SimDisk>,
        pipes: Pipes,
        surroundings: Surroundings<'_>,
    ) -> Self {
        let Surroundings { site, advertise, peers, versions, limits, heartbeat, recovered, seed } =
            surroundings;
        let identity = LocalIdentity {
            node: recovered.node,
            incarnation: recovered.incarnation,
            boot: recovered.boot,
            last_index: replica.durable_index(),
            advertise: advertise.clone(),
            versions,
        };
        let mut rng = Rng::new(seed, 8);
        // One list may serve all nodes: the own entry is found out by dialling it.
        let listed = peers.into_iter().filter(|entry| *entry != advertise || seed.is_multiple_of(4));
        let entries = listed.map(|address| PeerEntry { node: None, address });
        let membership = membership(&replica);
        let seed = std::array::from_fn(|_| rng.u64() as u8);
        let entries = entries.collect();
        let peers = Peers::new(identity, heartbeat, entries, membership, &recovered.peers, seed);
        let driver = Driver::new(pipes.clone(), site);
        let encryption = match pipes.state().plan.is_secured {
            true => Encryption::new(open_tls::of_node(recovered.node), false),
            false => Encryption::default(),
        };
        let bus = MessageBus::new(driver, peers, limits, encryption, now);
        let mut node = Node::new(bus, replica, heartbeat, now);
        let mut names = Names { asked: Vec::new(), rng };
        names.ask(now, node.bus_mut().take_look_ups());
        Self { node, pipes, site, names, is_interrupted: false }
    }

    /// The turn before has ended: when the next must begin at the latest.
    pub(crate) fn end_turn(&mut self, now: Instant) -> Option<Instant> {
        let response = self.names.asked.iter().map(|(at, _)| *at).min();
        [self.node.end_turn(now), response].into_iter().flatten().min()
    }

    /// One turn.
    pub(crate) fn turn(&mut self, now: Instant, disk: &SimDisk) -> TurnEffects {
        let before = disk.operations().1;
        self.pipes.begin_turn(self.site, disk);
        if std::mem::take(&mut self.is_interrupted) {
            self.node.on_interrupted();
        } else {
            report(&mut self.node, self.pipes.take_events(self.site));
        }
        for (name, found) in self.names.take_found(now, &self.pipes) {
            self.node.bus_mut().on_looked_up(now, &name, &found);
        }
        let poll_again = |node: &mut Node<SimDisk, SimSocket>| {
            report(node, self.pipes.take_events(self.site));
            Ok::<(), WriteError>(())
        };
        let result = self.node.turn(now, poll_again, || now);
        self.names.ask(now, self.node.bus_mut().take_look_ups());
        let mut effects = TurnEffects {
            syncs: disk.operations().1 - before,
            failed: result.err(),
            ..TurnEffects::default()
        };
        for left in self.pipes.end_turn(self.site) {
            self.note(left, &mut effects);
        }
        self.check_resource_limits();
        effects
    }

    /// A frame has left: what it means to the checkers. Of one that waited in front of a full socket
    /// nobody knows any more what the disk had when it was made.
    fn note(&self, left: SentFrame, effects: &mut TurnEffects) {
        let SentFrame { pipe, to, frame, syncs, is_late, is_outlived } = left;
        let to = || to.expect("who is sent messages has introduced itself");
        let bytes: Bytes = frame.payload;
        match frame.kind {
            FrameKind::Message if is_late => {
                effects.late += 1;
                let message = Message::decode(bytes).expect("what a node sends can be read");
                effects.late_sends.push((to(), message));
            }
            FrameKind::Message => {
                if is_outlived {
                    violated!(
                        "a link of an older boot loses",
                        "node {} talks on it to {}",
                        self.site + 1,
                        to()
                    );
                }
                let message = Message::decode(bytes.clone()).expect("what a node sends can be read");
                effects.sends.push(Sent { what: (to(), message), syncs, bytes });
            }
            FrameKind::Response => {
                let response = Response::decode(bytes.clone()).expect("what a node answers can be read");
                effects.replies.push(Sent { what: (pipe, response), syncs, bytes });
            }
            _ => {}
        }
    }

    /// Nothing that connections take exceeds its cap.
    fn check_resource_limits(&self) {
        for resource in kvstore::replica::Transport::resources(self.node.bus()) {
            if resource.used > resource.limit {
                violated!(
                    "caps",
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

fn report(
    node: &mut Node<SimDisk, SimSocket>,
    (events, is_listener_ready): (Vec<(ConnectionId, Readiness)>, bool),
) {
    for (id, readiness) in events {
        node.bus_mut().on_event(id, readiness);
    }
    if is_listener_ready {
        node.bus_mut().on_listener_ready(kvstore::net::ListenerKind::Main);
    }
}
