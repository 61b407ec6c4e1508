//! Who the other nodes are, and which link leads to each.
//!
//! Nodes are known by what they say of themselves on a link, never by the address that a link
//! comes from (there may be proxies between). A node that answers a dial to an entry of `--peers` is
//! believed. A node that dials us is believed once it is **confirmed** at such an entry (see
//! `claims.rs`). Once this node belongs to a cluster, the log decides: its configuration names the members by
//! id **and** incarnation, and has their addresses. `--peers` only says where else to look.
//!
//! All nodes dial all others, so at first there are two links between each pair:
//!
//! * Of two links between the same two boots, both ends keep the one **dialled by the lower id**.
//!   The other one was a duplicate, which is not a loss.
//! * A link of an **older boot** always loses: a dead process is behind it.
//! * If the link to keep is older than any race of two dials can be, the other end would not have
//!   dialled unless it had lost it without our noticing: then the new one is kept, by both ends,
//!   since the other end has no other.
//!
//! A lost link is redialled at once by both ends, whoever dialled it. That tells whether the
//! process behind it is **dead**: the redial is refused, or answered by a higher boot.
//!
//! This is a state machine without sockets or timers: connections and what happens to them go in,
//! [`Effect`]s come out.

mod address_book;
mod addresses;
mod bootstrap;
mod claims;
mod clone_check;
mod cluster_view;
mod dial_back;
mod dialler;
mod dialling;
mod discovery;
mod handshake;
mod link_rules;
mod link_table;
mod links;
mod list;
mod membership;
mod plain_fallback;
mod rejections;

use std::collections::BTreeSet;

use rand::SeedableRng;
use rand::rngs::StdRng;

use self::address_book::AddressBook;
use self::addresses::ProbeResult;
use self::bootstrap::WaitReason;
use self::claims::Claims;
use self::clone_check::CloneCheck;
use self::cluster_view::ClusterView;
pub use self::cluster_view::LocalIdentity;
use self::dialler::Dialler;
use self::discovery::Discovery;
use self::link_table::LinkTable;
pub(super) use self::links::Links;
pub use self::list::{PeerEntry, warn_of_list};
pub use self::membership::MembershipView;
use crate::net::ConnectionId;
use crate::time::{Duration, Instant};
use crate::types::{BootNumber, LogIndex, NodeId};
use crate::wire::cluster_version::VersionRange;
use crate::wire::entry::{Configuration, HighWaterMark, Member};
use crate::wire::hello::{DialNumber, PeerHello, Reject};
use crate::wire::peer::{JoinAccept, JoinRequest};

/// What the owner of the sockets must do, or must tell the replica, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Dial this entry now.
    Dial(usize),
    /// Dial this entry after a pause; its timer, if it runs, runs anew.
    DialAfter(usize, Duration),
    /// Ask the name service where this `HOST:PORT` is.
    LookUp(String),
    /// Send this node's hello.
    Hello(ConnectionId),
    /// Ask at this entry about claims, now.
    DialBack(usize),
    /// The same, after a pause.
    DialBackAfter(usize, Duration),
    /// A claim is confirmed: from now on the connection is a node's.
    Accept(ConnectionId),
    /// Close the connection, in good order. It was not lost.
    Close(ConnectionId),
    /// Send a refusal, and close.
    Reject(ConnectionId, Reject),
    /// Tell the node behind this link that it is a member, and who else is, since it does not know it.
    SendJoinAccept(ConnectionId, JoinAccept),
    /// Somebody who was invited wants to come in.
    JoinRequest(JoinRequest),
    /// There is a (new) link to a member.
    Up(Member, BootNumber, String, VersionRange),
    /// The link to a member was lost.
    Down(Member),
    /// The process behind the lost link is dead.
    Dead(Member),
    /// Found the cluster.
    Bootstrap(Configuration),
    /// This node is a copy, and must end: of which one, and the cure.
    Exit(String),
}

/// All that is known of the other nodes.
///
/// Each part owns its state and borrows the parts above it as arguments. `Peers` routes each event to the parts in the
/// right order: events from the replica in this file, events on connections in `handshake.rs` and `dialling.rs`.
#[derive(Debug)]
pub struct Peers {
    /// This node's identity and the membership in its log.
    view: ClusterView,
    /// The addresses of other nodes, and the dials to them.
    book: AddressBook,
    /// Whether this node is a clone.
    clone_check: CloneCheck,
    /// Whether this node may bootstrap a cluster.
    discovery: Discovery,
    /// Verified connections.
    links: LinkTable,
    /// Incoming connections that are not verified yet.
    claims: Claims,
    random: StdRng,
    effects: Vec<Effect>,
}

impl Peers {
    /// Takes the entries of the list, and what the log knows: the configuration, and how far peers
    /// were seen to have come. `seed` is for jitter, and for the cluster's id should this node found it.
    #[must_use]
    pub fn new(
        identity: LocalIdentity,
        heartbeat: Duration,
        entries: Vec<PeerEntry>,
        membership: MembershipView,
        high_water_mark: &[(Member, HighWaterMark)],
        seed: [u8; 32],
    ) -> Self {
        Self {
            view: ClusterView::new(identity, membership, high_water_mark),
            book: AddressBook::new(entries, heartbeat),
            clone_check: CloneCheck::new(),
            discovery: Discovery::new(),
            links: LinkTable::default(),
            claims: Claims::default(),
            random: StdRng::from_seed(seed),
            effects: Vec::new(),
        }
    }

    /// Dials every entry.
    pub fn start(&mut self, now: Instant) {
        self.clone_check.start(now, &self.view, &mut self.book);
        self.book.entries().for_each(|entry| self.book.dial(now, entry, &mut self.effects));
        // Those that `--peers` lacks are dialled by this.
        self.place_members(now);
    }

    /// What is to be done, since the last call.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }
}

// Queries.
impl Peers {
    /// Time between heartbeats.
    #[must_use]
    pub fn heartbeat(&self) -> Duration {
        self.book.heartbeat()
    }

    /// Returns the ids of the members in the latest configuration, or `None` if this node has no configuration.
    #[must_use]
    pub fn member_ids(&self) -> Option<BTreeSet<NodeId>> {
        Some(self.view.membership().configurations.last()?.members().map(|member| member.id).collect())
    }

    /// Whether this node belongs to a cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.view.is_member()
    }

    /// The link to a member.
    #[must_use]
    pub fn link(&self, node: Member) -> Option<ConnectionId> {
        self.links.link(node)
    }

    /// The member behind a connection, if this is the link to it.
    #[must_use]
    pub fn node_behind(&self, connection: ConnectionId) -> Option<Member> {
        self.links.node_behind(connection)
    }

    /// Returns whether `connection` is the link to a member of the latest configuration.
    #[must_use]
    pub fn is_link_to_current_member(&self, connection: ConnectionId) -> bool {
        self.node_behind(connection)
            .is_some_and(|member| self.view.membership().current_record(member).is_some())
    }

    /// The connections to nodes that have introduced themselves and were not refused.
    pub fn connections(&self) -> impl Iterator<Item = ConnectionId> {
        self.links.connections()
    }

    /// Whether the other end has introduced itself and was not refused.
    #[must_use]
    pub fn is_handshaken(&self, connection: ConnectionId) -> bool {
        self.links.get(connection).is_some()
    }

    /// Whether a connection waits until it is confirmed.
    #[must_use]
    pub fn is_claim(&self, connection: ConnectionId) -> bool {
        self.claims.get(connection).is_some()
    }

    /// The address of an entry.
    #[must_use]
    pub fn address(&self, entry: usize) -> &str {
        self.book[entry].address()
    }

    /// Whether a `HOST:PORT` stands in `--peers` or in the log.
    #[must_use]
    pub fn is_address_of_cluster(&self, address: &str) -> bool {
        self.book.iter().any(|dialler| dialler.address() == address && dialler.is_of_cluster())
    }

    /// What this node says of itself now, on this connection.
    #[must_use]
    pub fn hello(&self, connection: ConnectionId) -> PeerHello {
        let dial = self.book.dial_on(connection).map_or(DialNumber::NONE, |dial| dial.number);
        let met = if self.is_member() { BTreeSet::new() } else { self.discovery.met(&self.view, &self.book) };
        self.view.hello(dial, met)
    }

    /// Whether this node may yet turn out to be a copy of one that runs. Until that is known it must not lead.
    pub fn may_be_clone(&mut self, now: Instant) -> bool {
        self.clone_check.may_be_clone(now, &self.book)
    }

    /// What to say of a member that does not answer; nothing where that is no trouble.
    #[must_use]
    pub fn hint_if_unresponsive(&self) -> Option<&'static str> {
        match self.view.has_leader() {
            _ if !self.is_member() || self.clone_check.is_in_doubt() => None,
            true => Some("trying again"),
            false => {
                Some("trying again; if addresses have changed, start the nodes with the new ones in --peers")
            }
        }
    }
}

// Events from the replica.
impl Peers {
    /// The log says something else of the members: from now on that decides who is linked, and where members are.
    pub fn set_membership(&mut self, now: Instant, membership: MembershipView) {
        let previous = self.view.replace_membership(membership);
        let expected = self.place_members(now);
        if !self.is_member() {
            // Those who admit this node may name members that are connected already, and were not believed so far.
            let nodes: BTreeSet<Member> = self.links.hellos().map(PeerHello::member).collect();
            nodes.into_iter().for_each(|node| self.choose_link(node));
            return;
        }
        // They may be looked at seldom, since nobody was missed there.
        expected.into_iter().for_each(|entry| self.on_dial_timer(now, entry));
        let has_joined = previous.join_record.is_none();
        if has_joined {
            self.book.on_joined();
        }
        self.recheck_connections();
        if has_joined {
            self.send_hellos();
        }
        if previous.since != self.view.membership().since {
            self.links.resend_configuration(|_| true);
        }
        self.check_new_addresses(now);
        self.send_join_accepts();
    }

    /// The log of this node's disk ends here now.
    pub fn set_last_index(&mut self, last_index: LogIndex) {
        self.view.set_last_index(last_index);
    }

    /// So much of the log is known to be committed here.
    pub fn set_committed(&mut self, committed: LogIndex) {
        self.view.set_committed(committed);
    }

    /// Whether a leader is known here.
    pub fn set_has_leader(&mut self, now: Instant, has_leader: bool) {
        let has_lost_leader = self.view.has_leader() && !has_leader;
        self.view.set_has_leader(has_leader);
        if has_lost_leader {
            let unresponsive = self.book.iter().filter(|dialler| dialler.seen() == ProbeResult::NoResponse);
            let ids: Vec<NodeId> = unresponsive.flat_map(Dialler::noted).copied().collect();
            ids.into_iter().for_each(|id| self.look_elsewhere(now, id));
        }
    }

    /// A member was seen to have come this far. If it is linked, and its earlier boots had more than it
    /// came with, it is refused now.
    pub fn on_high_water_mark(&mut self, node: Member, high_water_mark: HighWaterMark) {
        self.view.raise_high_water_mark(node, high_water_mark);
        if let Some((connection, hello)) = self.links.link(node).zip(self.links.hello_of(node))
            && let Err(rejection) = self.view.check_memory(hello)
        {
            self.drop_link(connection, node, rejection);
        }
    }

    /// Updates the address book from the membership, and returns the waiting entries that have gained a member.
    fn place_members(&mut self, now: Instant) -> Vec<usize> {
        let expected = self.book.place_members(now, &self.view, &mut self.effects);
        // A claim may have arrived before its node's address was known.
        self.book.entries().for_each(|entry| self.request_dial_back(now, entry));
        expected
    }

    /// Links or rejects every verified connection according to the current membership.
    fn recheck_connections(&mut self) {
        for connection in self.connections().collect::<Vec<_>>() {
            // An earlier iteration may have closed it as a duplicate.
            let Some(handshaken) = self.links.get(connection) else { continue };
            let node = handshaken.member();
            match handshaken.belongs(&self.view, &self.book) {
                Ok(()) => self.choose_link(node),
                Err(rejection) => self.drop_link(connection, node, rejection),
            }
        }
    }
}

// Bootstrap and joining.
impl Peers {
    /// Forbids this node to bootstrap, alone or with others (`--join`).
    pub fn forbid_bootstrap(&mut self) {
        self.discovery.forbid_bootstrap();
    }

    /// Advances the bootstrap delay by one longest redial pause.
    pub fn on_redial_pause_elapsed(&mut self) {
        if self.discovery.advance_delay() {
            self.announce();
            self.bootstrap_if_ready();
        }
    }

    /// Why there is no cluster yet; none if there is one.
    #[must_use]
    pub fn waiting(&self) -> Option<WaitReason> {
        self.discovery.waiting(&self.view, &self.book)
    }

    /// Whether some linked member does not know that it is one.
    #[must_use]
    pub fn has_unnotified_member(&self) -> bool {
        self.is_member() && self.links.hellos().any(|hello| hello.cluster.is_none())
    }

    /// Sends the configuration again to linked members that have no cluster yet. They may not have trusted this node
    /// the first time.
    pub fn resend_join_accepts(&mut self) {
        self.links.resend_configuration(|hello| hello.cluster.is_none());
        self.send_join_accepts();
    }

    fn send_join_accepts(&mut self) {
        self.links.send_join_accepts(self.view.membership(), &mut self.effects);
    }

    /// Tells everybody whom this node has met, if that has changed.
    fn announce(&mut self) {
        if self.discovery.take_announcement(&self.view, &self.book) {
            self.send_hellos();
        }
    }

    fn send_hellos(&mut self) {
        self.effects.extend(self.links.connections().map(Effect::Hello));
    }

    fn bootstrap_if_ready(&mut self) {
        let configuration = self.discovery.try_bootstrap(&self.view, &self.book, &mut self.random);
        self.effects.extend(configuration.map(Effect::Bootstrap));
    }
}

#[cfg(test)]
pub(super) mod tests;
