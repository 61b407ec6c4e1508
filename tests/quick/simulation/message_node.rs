//! A process in message mode: a replica that receives whole messages instead of bytes.
//!
//! Links, handshakes and failure detection are simplified here; byte mode tests the real ones. A
//! turn has the same order as in the server: read inputs (peers before clients), fire timers, then
//! carry out the replica's effects.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvstore::internals::replica::{ClientConnection, Replica, Transport};
use kvstore::internals::server::node::membership;
use kvstore::internals::server::peers::MembershipView;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LogIndex;
use kvstore_protocol::client::{Request, Response};
use kvstore_protocol::peer::{JoinAccept, JoinRequest, PeerMessage};
use kvstore_storage::WriteError;
use kvstore_testkit::sim_disk::SimDisk;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Member};

use super::handshake::{Admission, Hello};
use super::node::{Connection, LinkRejection, Sent, TurnEffects, address, encoded, index_of};

/// The maximum number of inputs per turn. The rest wait for the next turn.
const INPUTS_PER_TURN: usize = 256;

/// An input to a process in message mode.
#[derive(Clone, Debug)]
pub(crate) enum Input {
    /// A Raft message from a peer.
    Peer { from: usize, connection: Connection, bytes: Bytes },
    /// A handshake with a peer has completed.
    LinkUp { hello: Hello, connection: Connection },
    /// A connection to a node is gone.
    LinkDown { peer: usize, connection: Connection },
    /// The process at the other end has become a member.
    HelloAgain { hello: Hello, connection: Connection },
    /// The peer has rejected the link.
    Unwanted(LinkRejection),
    /// A dial was refused, so the peer's process is presumed dead.
    Rejected { peer: usize, dial: u64 },
    /// A client has connected.
    ClientHello { connection: Connection },
    /// A client's request.
    ClientRequest { connection: Connection, bytes: Bytes },
    /// A client's connection is gone.
    ClientGone { connection: Connection },
    /// All initial nodes have met, so the cluster can be bootstrapped.
    Bootstrap(Configuration),
}

/// This end of a connection to another node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkEnd {
    pub(crate) connection: Connection,
    /// The process at the other end.
    pub(crate) hello: Hello,
    /// When a `JoinAccept` was last sent to this peer.
    sent_at: Option<Instant>,
}

/// A process in message mode.
pub(crate) struct MessageNode {
    pub(crate) replica: Replica,
    listed: Vec<usize>,
    pub(crate) inbox: Vec<Input>,
    /// The clients that wait for this node's hello.
    ungreeted: Vec<Connection>,
    pub(crate) links: BTreeMap<usize, LinkEnd>,
    /// Lost links whose peer process is not yet presumed dead or found alive.
    suspects: BTreeMap<usize, LinkEnd>,
    /// Whether this node has announced its membership to its peers.
    is_member: bool,
    /// The configuration version against which the links were last checked.
    configured: u64,
    /// The index of the configuration that removed this node, once a peer has reported it.
    removed_at: Option<LogIndex>,
    /// When the current turn began or, between turns, when the next one is due.
    due_at: Instant,
}

impl MessageNode {
    /// Creates a process. `listed` holds the nodes in `--peers`.
    pub(crate) fn new(replica: Replica, listed: Vec<usize>) -> Self {
        let configured = replica.configuration_version();
        let is_member = membership(&replica).join_record.is_some();
        let links = BTreeMap::new();
        let suspects = BTreeMap::new();
        Self {
            replica,
            listed,
            inbox: Vec::new(),
            ungreeted: Vec::new(),
            links,
            suspects,
            is_member,
            configured,
            removed_at: None,
            due_at: Instant::MAX,
        }
    }

    /// Runs one turn and returns what the process sent. The turn begins at `now`, and `clock` gives
    /// any later time.
    pub(crate) fn turn(
        &mut self,
        now: Instant,
        mut clock: impl FnMut() -> Instant,
        disk: &SimDisk,
    ) -> TurnEffects {
        let mut effects = TurnEffects::default();
        self.report_stall(now);
        self.inbox.sort_by_key(Input::is_of_client);
        let rest = self.inbox.split_off(self.inbox.len().min(INPUTS_PER_TURN));
        for input in std::mem::replace(&mut self.inbox, rest) {
            self.take(now, input, &mut effects);
        }
        self.note_unread(now);
        if self.replica.next_wake().is_some_and(|wake| wake <= now) {
            self.replica.tick(now, |_| {});
        }
        let before = disk.operations().1;
        let mut outbox = Outbox { disk, before, effects: &mut effects };
        let result = self.replica.process_ready(now, &mut clock, &mut outbox);
        effects.failed = result.err();
        effects.syncs = disk.operations().1 - before;
        if effects.failed.is_none() {
            self.greet_clients(now, &mut effects);
            self.follow_membership(now, &mut effects);
            self.send_join_accepts(now, &mut effects);
        }
        effects
    }

    /// Stores a reported removal of this node and returns its index, as the server does.
    pub(crate) fn take_removal(&mut self) -> Result<Option<LogIndex>, WriteError> {
        let Some(index) = self.removed_at.take_if(|_| !self.replica.has_unsynced()) else {
            return Ok(None);
        };
        self.replica.on_removed(index)
    }

    /// Returns the latest time at which the next turn must start.
    pub(crate) fn end_turn(&mut self, now: Instant) -> Option<Instant> {
        self.report_stall(now);
        if !self.inbox.is_empty() || self.replica.has_work(now) {
            return Some(now);
        }
        let pause_check =
            self.replica.leader().map(|_| now + self.replica.raft().config().heartbeat * 2);
        let wake = [self.replica.next_wake(), self.replica.exit_at(), pause_check]
            .into_iter()
            .flatten()
            .min();
        self.due_at = wake.map_or(Instant::MAX, |wake| wake.max(now));
        wake
    }

    /// Reports a late start or a late end of a turn to the replica, as the server does.
    fn report_stall(&mut self, now: Instant) {
        let due_at = std::mem::replace(&mut self.due_at, now);
        if now.since(due_at) > self.replica.raft().config().heartbeat {
            self.replica.on_stalled(due_at, now);
        }
    }

    fn take(&mut self, now: Instant, input: Input, effects: &mut TurnEffects) {
        match input {
            Input::Peer { from, connection, bytes } => {
                let link = self.links.get_mut(&from).filter(|link| link.connection == connection);
                if let Some(link) = link {
                    let message = PeerMessage::decode(bytes).expect("a node's message decodes");
                    self.replica.on_message(now, link.hello.member, message);
                }
            }
            Input::LinkUp { hello, connection } => self.on_hello(now, hello, connection, effects),
            Input::HelloAgain { hello, connection } => {
                let link = self.links.get_mut(&index_of(hello.member.id));
                if let Some(link) = link.filter(|link| link.connection == connection) {
                    link.hello = hello;
                }
            }
            Input::Unwanted(LinkRejection { peer, connection, removed, .. }) => {
                self.removed_at = self.removed_at.or(removed);
                if self.links.get(&peer).is_some_and(|link| link.connection == connection) {
                    self.drop_link(now, peer);
                }
            }
            Input::LinkDown { peer, connection } => {
                if self.links.get(&peer).is_some_and(|link| link.connection == connection) {
                    let link = self.links.remove(&peer).expect("it was just seen");
                    self.suspects.insert(peer, link);
                    self.replica.on_link_down(now, link.hello.member);
                    effects.lost.push(peer);
                }
            }
            Input::Rejected { peer, dial } => {
                // A refused dial from before the lost link proves nothing about that link's
                // process.
                let lost = self.suspects.get(&peer).filter(|lost| lost.connection.0 < dial);
                if let Some(member) = lost.map(|lost| lost.hello.member)
                    && !self.links.contains_key(&peer)
                {
                    self.suspects.remove(&peer);
                    self.replica.on_peer_dead(now, member);
                }
            }
            Input::ClientHello { connection } => {
                self.ungreeted.push(connection);
                self.greet_clients(now, effects);
            }
            Input::ClientRequest { connection, bytes } => {
                let request = Request::decode(bytes).expect("a client's request decodes");
                self.replica.on_request(now, ClientConnection(connection.0), request);
            }
            Input::ClientGone { connection } => {
                self.ungreeted.retain(|other| *other != connection);
                self.replica.on_client_gone(ClientConnection(connection.0))
            }
            Input::Bootstrap(configuration) => {
                if self.replica.join_record().is_none() {
                    self.replica.bootstrap(now, configuration);
                }
            }
        }
    }

    /// Sends the hellos that clients wait for, under the same condition as the server.
    fn greet_clients(&mut self, now: Instant, effects: &mut TurnEffects) {
        if !self.replica.may_forget_cluster() {
            for connection in self.ungreeted.drain(..) {
                effects.server_hellos.push((connection, self.replica.server_hello(now)));
            }
        }
    }

    /// Handles a peer's hello: links to the peer or rejects it.
    fn on_hello(
        &mut self,
        now: Instant,
        hello: Hello,
        connection: Connection,
        effects: &mut TurnEffects,
    ) {
        let peer = index_of(hello.member.id);
        let admission = hello.judge(&membership(&self.replica), &self.listed);
        if admission == Admission::Link {
            self.assert_joined(&hello);
            return self.on_link_up(now, peer, LinkEnd { connection, hello, sent_at: None });
        }
        if admission == Admission::JoinRequest {
            self.replica
                .on_join_request(now, JoinRequest { member: hello.member, address: address(peer) });
        }
        effects.rejected.push(rejection(&hello, connection, admission));
    }

    /// Installs a new link, as the server does. A newer boot means that the previous process is
    /// dead. A second link to the same boot replaces the first. A link to a different directory
    /// implies nothing about the old one.
    fn on_link_up(&mut self, now: Instant, peer: usize, link: LinkEnd) {
        let Hello { member, boot, .. } = link.hello;
        if self.links.get(&peer).is_some_and(|old| old.connection > link.connection) {
            return;
        }
        if self.links.get(&peer).is_some_and(|old| old.hello.member != member) {
            self.drop_link(now, peer);
        }
        let old = self.links.get(&peer).map(|old| old.hello.boot);
        // The hello of a dead process can arrive after the link to its successor has been closed
        // again.
        if old.max(Some(self.replica.seen(member).boot)) > Some(boot) {
            return;
        }
        let suspect = self.suspects.remove(&peer).filter(|lost| lost.hello.member == member);
        if old.is_some_and(|old| old < boot) {
            self.replica.on_link_down(now, member);
        }
        if suspect.map(|lost| lost.hello.boot).or(old).is_some_and(|seen| seen < boot) {
            self.replica.on_peer_dead(now, member);
        }
        self.links.insert(peer, link);
        self.replica.on_link_up(now, member, boot, &address(peer), VersionRange::SUPPORTED);
    }

    /// Closes a link that is no longer wanted, without suspecting the peer.
    fn drop_link(&mut self, now: Instant, peer: usize) {
        let link = self.links.remove(&peer).expect("there is a link");
        self.replica.on_link_down(now, link.hello.member);
    }

    /// Drops the links that the current configuration no longer allows.
    fn follow_membership(&mut self, now: Instant, effects: &mut TurnEffects) {
        let version = self.replica.configuration_version();
        if std::mem::replace(&mut self.configured, version) == version {
            return;
        }
        let local = membership(&self.replica);
        effects.is_joined =
            local.join_record.is_some() && !std::mem::replace(&mut self.is_member, true);
        for (peer, link) in self.links.clone() {
            let admission = link.hello.judge(&local, &self.listed);
            if admission != Admission::Link {
                self.drop_link(now, peer);
                effects.rejected.push(rejection(&link.hello, link.connection, admission));
            }
        }
    }

    /// Asserts that the server's rollback check accepts this peer, because message mode has no
    /// rollbacks. A late hello from an older boot is ignored.
    fn assert_joined(&self, hello: &Hello) {
        let Hello { member, boot, last_index, .. } = *hello;
        let seen = self.replica.seen(member);
        if seen.boot <= boot {
            let forgotten = seen.forgotten_by(boot, last_index);
            assert_eq!(
                forgotten, None,
                "a node was mistaken for a rollback: {seen:?}, boot {boot}, {last_index}"
            );
        }
    }

    fn note_unread(&mut self, now: Instant) {
        let Some(leader) = self.replica.leader() else { return };
        let is_leader =
            |peer: &usize| self.links.get(peer).is_some_and(|link| link.hello.member == leader);
        let of_leader =
            |input: &Input| matches!(input, Input::Peer { from, .. } if is_leader(from));
        if self.inbox.iter().any(of_leader) {
            self.replica.on_unread(now, leader);
        } else {
            self.replica.on_drained(now, leader);
        }
    }

    /// Sends `JoinAccept` every 100 ms to each linked node that does not yet know it is a member,
    /// as the server does.
    fn send_join_accepts(&mut self, now: Instant, effects: &mut TurnEffects) {
        let MembershipView { join_record: Some(_), configurations, committed, .. } =
            membership(&self.replica)
        else {
            return;
        };
        let join_accept = JoinAccept {
            index: committed.max(LogIndex(1)),
            configuration: configurations[0].clone(),
        };
        for link in self.links.values_mut().filter(|link| !link.hello.is_of_cluster()) {
            if link.sent_at.is_some_and(|sent_at| now.since(sent_at) < Duration::from_millis(100)) {
                continue;
            }
            link.sent_at = Some(now);
            let message = PeerMessage::JoinAccept(join_accept.clone());
            let bytes = encoded(|out| message.encode(out));
            let syncs = effects.syncs;
            effects.sends.push(Sent { what: (link.hello.member, message), syncs, bytes });
        }
    }
}

fn rejection(hello: &Hello, connection: Connection, admission: Admission) -> LinkRejection {
    let removed = if let Admission::Removed(index) = admission { Some(index) } else { None };
    LinkRejection {
        peer: index_of(hello.member.id),
        process: (hello.member, hello.boot),
        connection,
        removed,
    }
}

impl Input {
    /// Returns whether this is an operator's request. Operators use connection 0.
    pub(crate) fn is_of_operator(&self) -> bool {
        matches!(self, Input::ClientRequest { connection: Connection(0), .. })
    }

    fn is_of_client(&self) -> bool {
        matches!(
            self,
            Input::ClientHello { .. } | Input::ClientRequest { .. } | Input::ClientGone { .. }
        )
    }
}

/// A transport that records each message with the number of syncs that preceded it.
struct Outbox<'a> {
    disk: &'a SimDisk,
    /// The disk's sync count at the start of the turn.
    before: u64,
    effects: &'a mut TurnEffects,
}

impl Outbox<'_> {
    fn sent<T>(&self, what: T, bytes: Bytes) -> Sent<T> {
        Sent { what, syncs: self.disk.operations().1 - self.before, bytes }
    }
}

impl Transport for Outbox<'_> {
    fn send(&mut self, to: Member, message: &PeerMessage) {
        let bytes = encoded(|out| message.encode(out));
        let sent = self.sent((to, message.clone()), bytes);
        self.effects.sends.push(sent);
    }

    fn reply(&mut self, client: ClientConnection, response: &Response) {
        let bytes = encoded(|out| response.encode(out));
        let sent = self.sent((Connection(client.0), response.clone()), bytes);
        self.effects.replies.push(sent);
    }

    fn flush(&mut self) {}
}
