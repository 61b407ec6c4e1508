//! The verified connections to other nodes, and the choice of each member's link: the one
//! connection that carries its messages.
//!
//! Every node dials every other, so each pair starts with two connections. Both ends choose the
//! same one as their **link**:
//!
//! * A connection to an older boot of the node always loses, because that process has exited.
//! * Between the same two boots, the connection dialled by the lower ID wins. Closing the duplicate
//!   does not count as a lost link.
//! * If the existing link is older than [`CROSSED_DIAL_WINDOW`], the new connection wins.
//!   The remote node would dial again only if it had lost the link without this node noticing.
//!
//! Both ends redial a lost link immediately. If the connection is refused, or a later boot
//! responds, the previous process is presumed **dead**. A firewall can refuse a connection too, so
//! this may speed up an election, but nothing may rely on it for safety.

use std::cmp::Ordering;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{BootNumber, LogIndex, NodeId};
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{ConnectionResult, PeerHello, Reject, RejectReason};
use kvstore_protocol::peer::JoinAccept;
use kvstore_wire::entry::{Configuration, HighWaterMark, Member};
use litemap::LiteMap;

use crate::server::peers::addresses::AddressBook;
use crate::server::peers::effect::Effect;
use crate::server::peers::identity::{ClusterView, MembershipView};
use crate::server::peers::trust::hello_checks;

/// Two connections to one node count as simultaneous dials if their handshakes finish within this
/// time of each other.
const CROSSED_DIAL_WINDOW: Duration = Duration::from_secs(3);

/// A verified connection to another node.
#[derive(Clone, Debug)]
pub(super) struct EstablishedConnection {
    pub(super) hello: PeerHello,
    /// Whether this node dialled the connection.
    is_outgoing: bool,
    /// Whether the node has responded at the address that it advertises.
    is_address_verified: bool,
    since: Instant,
    /// Whether the current configuration has been sent on this connection.
    is_notified: bool,
    /// The remote node's latest configuration, if it has sent one.
    introduction: Option<Configuration>,
}

impl EstablishedConnection {
    pub(super) fn new(
        hello: PeerHello,
        is_outgoing: bool,
        is_address_verified: bool,
        since: Instant,
    ) -> Self {
        Self {
            hello,
            is_outgoing,
            is_address_verified,
            since,
            is_notified: false,
            introduction: None,
        }
    }

    pub(super) fn member(&self) -> Member {
        self.hello.member()
    }
}

/// The connections that have completed their handshake, and which of them is the link to each
/// member. This node has dialled each of them, or has confirmed it by a dial-back.
///
/// Invariants:
///
/// * A member's link is in `handshaken`, and its latest hello names that member. A connection is
///   therefore the link of at most one member.
/// * A linked member has no other connection, so a link that was replaced never returns.
/// * No member in `suspects` has a link, so a refused dial never reports a linked member as dead.
#[derive(Debug, Default)]
pub(super) struct LinkTable {
    handshaken: LiteMap<ConnectionId, EstablishedConnection>,
    links: LiteMap<Member, ConnectionId>,
    /// Members whose link was lost, each with its last boot number. A member stays in this map
    /// until it reconnects or is known to have exited.
    suspects: LiteMap<Member, BootNumber>,
}

// Read-only queries.
impl LinkTable {
    pub(super) fn get(&self, connection: ConnectionId) -> Option<&EstablishedConnection> {
        self.handshaken.get(&connection)
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = ConnectionId> {
        self.handshaken.keys().copied()
    }

    /// Returns the latest hello of every verified connection, whether or not it was chosen as a
    /// link, in the order of [`Self::connections`].
    pub(super) fn hellos(&self) -> impl Iterator<Item = &PeerHello> {
        self.handshaken.values().map(|handshaken| &handshaken.hello)
    }

    /// Returns the latest configuration of each linked member that has sent one.
    pub(super) fn introductions(&self) -> impl Iterator<Item = &Configuration> {
        self.handshaken.values().filter_map(|handshaken| handshaken.introduction.as_ref())
    }

    /// Returns the connections that are links, in the order of their members.
    pub(super) fn links(&self) -> impl Iterator<Item = &EstablishedConnection> {
        self.links.values().map(|link| &self.handshaken[link])
    }

    pub(super) fn link(&self, node: Member) -> Option<ConnectionId> {
        self.links.get(&node).copied()
    }

    pub(super) fn is_linked(&self, node: Member) -> bool {
        self.links.contains_key(&node)
    }

    /// Returns whether any node in `ids` has no link.
    pub(super) fn lacks_any(&self, ids: &[NodeId]) -> bool {
        ids.iter().any(|id| self.links.keys().all(|member| member.id != *id))
    }

    /// Returns the link to `node`, and the latest hello on it.
    pub(super) fn link_with_hello(&self, node: Member) -> Option<(ConnectionId, &PeerHello)> {
        self.link(node).map(|link| (link, &self.handshaken[&link].hello))
    }

    /// Returns the member at the remote end of `connection`, or `None` if the connection is not a
    /// link.
    pub(super) fn node_behind(&self, connection: ConnectionId) -> Option<Member> {
        let node = self.get(connection)?.member();
        (self.link(node) == Some(connection)).then_some(node)
    }

    /// Returns the hellos of connected members that advertise a new address: one that differs from
    /// the log and is not verified yet.
    pub(super) fn with_new_address(
        &self,
        membership: &MembershipView,
    ) -> impl Iterator<Item = &PeerHello> {
        let unchecked =
            self.links().filter(|link| !link.is_address_verified).map(|link| &link.hello);
        unchecked.filter(|hello| {
            membership.record(hello.node).is_some_and(|record| record.address != hello.advertise)
        })
    }

    /// Rejects a node that advertises this node's address or the verified address of another node,
    /// since it cannot be reached there.
    pub(super) fn check_advertise(
        &self,
        view: &ClusterView,
        hello: &PeerHello,
    ) -> ConnectionResult {
        if hello.cluster.is_some() {
            // Do not check a node that has a cluster. It is still found at its address in the log,
            // so a wrong advertised address must not lock it out.
            return Ok(());
        }
        let PeerHello { node, advertise, .. } = hello;
        let found = self
            .links()
            .filter(|link| link.is_address_verified && link.hello.advertise == *advertise);
        let local = (view.local_address() == advertise).then_some(view.local_id());
        let mut there = found.map(|link| link.hello.node).chain(local);
        let Some(other) = there.find(|other| other != node) else { return Ok(()) };
        let message = format!(
            "nodes {} and {} both advertise {advertise}; correct the advertised address \
             of the node that is not at that address",
            view.label(other),
            view.label(*node)
        );
        Err(Reject::new(RejectReason::Contradiction, message))
    }
}

// Changes to connections and links.
impl LinkTable {
    /// Adds a connection. It carries no messages until [`Self::choose_link`] has chosen it.
    pub(super) fn insert(&mut self, connection: ConnectionId, handshaken: EstablishedConnection) {
        self.handshaken.insert(connection, handshaken);
    }

    pub(super) fn set_introduction(&mut self, link: ConnectionId, configuration: Configuration) {
        if let Some(link) = self.handshaken.get_mut(&link) {
            link.introduction = Some(configuration);
        }
    }

    /// Replaces the hello of a connection that is in the table. Fails if the new hello names
    /// another process.
    pub(super) fn update_hello(
        &mut self,
        connection: ConnectionId,
        hello: &PeerHello,
    ) -> ConnectionResult {
        let handshaken = self
            .handshaken
            .get_mut(&connection)
            .expect("the caller has checked that the connection is in the table");
        if (handshaken.member(), handshaken.hello.boot) != (hello.member(), hello.boot) {
            return Err(Reject::new(
                RejectReason::Malformed,
                "a node's identity and boot number cannot change on an open connection",
            ));
        }
        handshaken.hello = hello.clone();
        // A new hello means that the node's state has changed, so it may now accept a configuration
        // that it ignored before.
        handshaken.is_notified = false;
        Ok(())
    }

    /// Makes the preferred trusted connection to `node` its link, and closes all others to that
    /// node. That includes a link that is no longer trusted, for example because another member's
    /// configuration has shown that `node` has a different key.
    pub(super) fn choose_link(
        &mut self,
        node: Member,
        view: &mut ClusterView,
        book: &mut AddressBook,
        effects: &mut Vec<Effect>,
    ) {
        let mut all = Vec::new();
        for (id, other) in &self.handshaken {
            if other.member() == node && self.is_trusted(view, book, other) {
                all.push(*id);
            }
        }
        let Some(best) = all.iter().copied().reduce(|old, new| self.preferred(view, old, new))
        else {
            return;
        };
        let previous = self.links.insert(node, best);
        // The advertised address counts as verified if any connection from the same run of the
        // remote process verified it, even one that is about to be closed as a duplicate.
        let boot = self.handshaken[&best].hello.boot;
        let is_found = all.iter().any(|id| {
            let other = &self.handshaken[id];
            other.hello.boot == boot && other.is_address_verified
        });
        let link = self.handshaken.get_mut(&best).expect("the chosen connection is in the table");
        let is_news = std::mem::replace(&mut link.is_address_verified, is_found) != is_found;
        if previous != Some(best) || is_news {
            self.on_new_link(node, previous, best, effects);
            view.raise_high_water_mark(node, HighWaterMark { boot, ..HighWaterMark::default() });
        }
        self.handshaken.retain(|&id, other| {
            let is_duplicate = id != best && other.member() == node;
            if is_duplicate {
                book.end_dial(id);
                effects.push(Effect::Close(id));
            }
            !is_duplicate
        });
    }

    /// Returns whether a connection may become a link. If this node is in a cluster, the remote
    /// node must belong to that cluster. Otherwise, this node must have dialled the remote node or
    /// received a configuration that lists it.
    fn is_trusted(
        &self,
        view: &ClusterView,
        book: &AddressBook,
        handshaken: &EstablishedConnection,
    ) -> bool {
        if view.is_member() {
            return hello_checks::belongs(view, book, &handshaken.hello).is_ok();
        }
        let member = handshaken.member();
        // A node stays trusted while it has a link, so that after the node restarts, its new
        // connection can replace the stale link.
        book.reports().any(|report| report.member() == member)
            || view.membership.has(member)
            || self.is_linked(member)
    }

    /// Returns which of two connections to the same node to keep. The rules are in the
    /// documentation of this module.
    fn preferred(&self, view: &ClusterView, old: ConnectionId, new: ConnectionId) -> ConnectionId {
        let a = &self.handshaken[&old];
        let b = &self.handshaken[&new];
        let by_lower =
            |link: &EstablishedConnection| link.is_outgoing == (view.local_id() < link.hello.node);
        let keep_old = match a.hello.boot.cmp(&b.hello.boot) {
            Ordering::Greater => true,
            Ordering::Less => false,
            Ordering::Equal => {
                by_lower(a) && !by_lower(b) && b.since.since(a.since) <= CROSSED_DIAL_WINDOW
            }
        };
        if keep_old { old } else { new }
    }

    fn on_new_link(
        &mut self,
        node: Member,
        previous: Option<ConnectionId>,
        link: ConnectionId,
        effects: &mut Vec<Effect>,
    ) {
        let EstablishedConnection { hello, is_address_verified, .. } = &self.handshaken[&link];
        let suspect = self.suspects.remove(&node);
        let replaced = previous.map(|previous| self.handshaken[&previous].hello.boot);
        if replaced.is_some_and(|boot| boot < hello.boot) {
            effects.push(Effect::Down(node));
        }
        if suspect.or(replaced).is_some_and(|boot| boot < hello.boot) {
            effects.push(Effect::Dead(node));
        }
        // Do not report an unverified address, because it may be unreachable.
        let address = if *is_address_verified { hello.advertise.clone() } else { String::new() };
        effects.push(Effect::Up(node, hello.boot, address, hello.versions));
    }

    /// Records that `member` has responded to a dial-back at `address`. If that is the address that
    /// it advertises on its link, marks the address as verified and reports it to the replica.
    pub(super) fn on_found_at(
        &mut self,
        address: &str,
        member: Member,
        boot: BootNumber,
        effects: &mut Vec<Effect>,
    ) {
        let Some(link) = self.links.get(&member).and_then(|link| self.handshaken.get_mut(link))
        else {
            return;
        };
        if !link.is_address_verified && link.hello.boot == boot && link.hello.advertise == address {
            link.is_address_verified = true;
            effects.push(Effect::Up(member, boot, address.to_owned(), link.hello.versions));
        }
    }

    /// Removes a connection from the table. If it was a link, queues `Effect::Down` and returns the
    /// removed connection.
    pub(super) fn remove(
        &mut self,
        connection: ConnectionId,
        effects: &mut Vec<Effect>,
    ) -> Option<EstablishedConnection> {
        let linked = self.node_behind(connection);
        let handshaken = self.handshaken.remove(&connection);
        let node = linked?;
        self.links.remove(&node);
        effects.push(Effect::Down(node));
        handshaken
    }

    /// Removes a connection that has closed. If it was a link, notes that the member's process may
    /// have exited, and returns the member and the time of the handshake.
    pub(super) fn on_closed(
        &mut self,
        connection: ConnectionId,
        effects: &mut Vec<Effect>,
    ) -> Option<(Member, Instant)> {
        let link = self.remove(connection, effects)?;
        self.suspects.insert(link.member(), link.hello.boot);
        Some((link.member(), link.since))
    }

    /// Handles a refused connection to `node`'s address. If the link to `node` was lost, reports
    /// that its process has probably exited.
    pub(super) fn on_connection_refused(&mut self, node: Member, effects: &mut Vec<Effect>) {
        if self.suspects.remove(&node).is_some() {
            effects.push(Effect::Dead(node));
        }
    }
}

// Sending the configuration to members that lack it.
impl LinkTable {
    /// Sends the current configuration once to each connected member that may lack it. A lagging
    /// member needs it because the leader may have moved to an address that the member does not
    /// know.
    ///
    /// A long log does not prove that a member has the configuration, because the log may end in
    /// entries from a deposed leader. Only entry 1 is the same in every log of a cluster.
    pub(super) fn send_join_accepts(
        &mut self,
        membership: &MembershipView,
        effects: &mut Vec<Effect>,
    ) {
        let MembershipView { join_record: Some(_), configurations, committed, since, .. } =
            membership
        else {
            return;
        };
        let Some(configuration) = configurations.first() else { return };
        for connection in self.links.values() {
            let link =
                self.handshaken.get_mut(connection).expect("every link is in the connection table");
            let has_it =
                link.hello.cluster.is_some() && *since <= link.hello.last_index.min(LogIndex(1));
            if !has_it && !link.is_notified {
                link.is_notified = true;
                let index = (*committed).max(LogIndex(1));
                let join_accept = JoinAccept { index, configuration: configuration.clone() };
                effects.push(Effect::SendJoinAccept(*connection, join_accept));
            }
        }
    }

    /// Makes the next [`Self::send_join_accepts`] resend the configuration to each node whose hello
    /// matches `filter`.
    pub(super) fn resend_configuration(&mut self, filter: impl Fn(&PeerHello) -> bool) {
        for (_, handshaken) in &mut self.handshaken {
            if filter(&handshaken.hello) {
                handshaken.is_notified = false;
            }
        }
    }
}

impl LinkTable {
    /// Asserts the invariants that are listed on the struct.
    pub(super) fn check_invariants(&self) {
        for (member, link) in &self.links {
            let remote = self.get(*link).map(EstablishedConnection::member);
            assert_eq!(remote, Some(*member), "a link must lead to its member");
            let connections = self.hellos().filter(|hello| hello.member() == *member).count();
            assert_eq!(connections, 1, "node {member} has a connection besides its link");
            assert!(!self.suspects.contains_key(member), "node {member} is linked, but suspected");
        }
    }
}
