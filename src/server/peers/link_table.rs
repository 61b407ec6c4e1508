//! The verified connections to other nodes, and the choice of one link per member.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::address_book::AddressBook;
use super::cluster_view::ClusterView;
use super::membership::MembershipView;
use super::{Effect, link_rules};
use crate::net::ConnectionId;
use crate::time::{Duration, Instant};
use crate::types::{BootNumber, LogIndex, NodeId};
use crate::wire::entry::{HighWaterMark, Member};
use crate::wire::hello::{PeerHello, Reject, RejectReason};
use crate::wire::peer::JoinAccept;

/// Two dials that cross each other end, one way or the other, within this time.
const RACE: Duration = Duration::from_secs(3);

/// A connection whose other end has introduced itself.
#[derive(Clone, Debug)]
pub(super) struct EstablishedConnection {
    hello: PeerHello,
    /// The entry that was dialled; none if the other end dialled.
    entry: Option<usize>,
    /// It was found to answer at the address that it tells.
    is_where_it_says: bool,
    since: Instant,
    /// The other end was told that it is a member, and of whom else.
    is_notified: bool,
}

impl EstablishedConnection {
    pub(super) fn new(
        hello: PeerHello,
        entry: Option<usize>,
        is_where_it_says: bool,
        since: Instant,
    ) -> Self {
        Self { hello, entry, is_where_it_says, since, is_notified: false }
    }

    pub(super) fn member(&self) -> Member {
        self.hello.member()
    }

    /// Checks that the node at the other end belongs to this node's cluster.
    pub(super) fn belongs(&self, view: &ClusterView, book: &AddressBook) -> Result<(), Reject> {
        link_rules::belongs(view, book, &self.hello, self.entry)
    }
}

/// The connections that have completed their handshake, and which of them is the link to each member.
///
/// Invariants: every connection in `links` is in `handshaken`, and belongs to a node that is
/// believed; a node has at most one link; no other connection of a linked node is in `handshaken`.
/// Every connection in `handshaken` was dialled by us, or confirmed by the node that it claims to be.
#[derive(Debug, Default)]
pub(super) struct LinkTable {
    handshaken: BTreeMap<ConnectionId, EstablishedConnection>,
    links: BTreeMap<Member, ConnectionId>,
    /// Members whose link was lost, and the boot behind it, until it is known what became of it.
    suspects: BTreeMap<Member, BootNumber>,
}

// Queries.
impl LinkTable {
    pub(super) fn get(&self, connection: ConnectionId) -> Option<&EstablishedConnection> {
        self.handshaken.get(&connection)
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = ConnectionId> {
        self.handshaken.keys().copied()
    }

    /// Returns the latest hello on every connection, whether it is a link or not.
    pub(super) fn hellos(&self) -> impl Iterator<Item = &PeerHello> {
        self.handshaken.values().map(|handshaken| &handshaken.hello)
    }

    pub(super) fn links(&self) -> impl Iterator<Item = (Member, ConnectionId)> {
        self.links.iter().map(|(node, connection)| (*node, *connection))
    }

    pub(super) fn link(&self, node: Member) -> Option<ConnectionId> {
        self.links.get(&node).copied()
    }

    pub(super) fn is_linked(&self, node: Member) -> bool {
        self.links.contains_key(&node)
    }

    /// Returns whether one of `ids` has no link.
    pub(super) fn lacks_any(&self, ids: &[NodeId]) -> bool {
        ids.iter().any(|id| self.links.keys().all(|member| member.id != *id))
    }

    /// Returns the latest hello on the link to `node`.
    pub(super) fn hello_of(&self, node: Member) -> Option<&PeerHello> {
        self.link(node).map(|link| &self.handshaken[&link].hello)
    }

    /// Returns the member to which `connection` is the link.
    pub(super) fn node_behind(&self, connection: ConnectionId) -> Option<Member> {
        let node = self.get(connection)?.member();
        (self.link(node) == Some(connection)).then_some(node)
    }

    /// Linked members that advertise another address than the log has, and were not found there yet.
    pub(super) fn with_new_address(&self, membership: &MembershipView) -> impl Iterator<Item = &PeerHello> {
        let links = self.links.values().map(|link| &self.handshaken[link]);
        let unchecked = links.filter(|link| !link.is_where_it_says).map(|link| &link.hello);
        unchecked.filter(|hello| {
            membership.record(hello.node).is_some_and(|record| record.address != hello.advertise)
        })
    }

    /// Whether a node gives an address for itself at which another one was found, or which this node gives, too: others
    /// would look for it there in vain.
    pub(super) fn check_advertise(&self, view: &ClusterView, hello: &PeerHello) -> Result<(), Reject> {
        let PeerHello { node, advertise, .. } = hello;
        let links = self.links.values().map(|link| &self.handshaken[link]);
        let found = links.filter(|link| link.is_where_it_says && link.hello.advertise == *advertise);
        let local = (view.local_address() == advertise).then_some(view.local_id());
        let mut there = found.map(|link| link.hello.node).chain(local);
        let Some(other) = there.find(|other| other != node) else { return Ok(()) };
        let message = format!(
            "nodes {other} and {node} both say that they are at {advertise}: start the one that is not there with an \
             --advertise that leads to it"
        );
        Err(Reject::new(RejectReason::Contradiction, message))
    }
}

// Changes to connections and links.
impl LinkTable {
    /// Adds a connection. Call [`Self::choose_link`] next, to restore the invariants.
    pub(super) fn insert(&mut self, connection: ConnectionId, handshaken: EstablishedConnection) {
        self.handshaken.insert(connection, handshaken);
    }

    /// Replaces the hello of a connection that is in the table. Fails if the new hello names another process.
    pub(super) fn update_hello(
        &mut self,
        connection: ConnectionId,
        hello: &PeerHello,
    ) -> Result<&EstablishedConnection, Reject> {
        let handshaken = self.handshaken.get_mut(&connection).expect("looked up before");
        if (handshaken.member(), handshaken.hello.boot) != (hello.member(), hello.boot) {
            return Err(Reject::new(RejectReason::Malformed, "a node cannot become another one"));
        }
        handshaken.hello = hello.clone();
        // It has met somebody since: it may believe now what it did not before.
        handshaken.is_notified = false;
        Ok(handshaken)
    }

    /// Makes the preferred trusted connection to `node` its link, and closes the other trusted ones.
    pub(super) fn choose_link(
        &mut self,
        node: Member,
        view: &mut ClusterView,
        book: &mut AddressBook,
        effects: &mut Vec<Effect>,
    ) {
        let is_candidate =
            |other: &EstablishedConnection| other.member() == node && self.is_trusted(view, book, other);
        let all: Vec<ConnectionId> =
            self.connections().filter(|id| is_candidate(&self.handshaken[id])).collect();
        let Some(best) = all.iter().copied().reduce(|old, new| self.preferred(view, old, new)) else {
            return;
        };
        let previous = self.links.insert(node, best);
        // Whichever connection stays, one of them may have shown where the node is.
        let boot = self.handshaken[&best].hello.boot;
        let is_found = |other: &EstablishedConnection| other.hello.boot == boot && other.is_where_it_says;
        let is_found = all.iter().any(|connection| is_found(&self.handshaken[connection]));
        let link = self.handshaken.get_mut(&best).expect("it is one of them");
        let is_news = std::mem::replace(&mut link.is_where_it_says, is_found) != is_found;
        if previous != Some(best) || is_news {
            self.on_new_link(node, previous, best, effects);
            view.raise_high_water_mark(node, HighWaterMark { boot, ..HighWaterMark::default() });
        }
        for duplicate in all.into_iter().filter(|connection| *connection != best) {
            self.handshaken.remove(&duplicate);
            book.end_dial(duplicate);
            effects.push(Effect::Close(duplicate));
        }
    }

    /// Whether a node is a member or, before this node is one, was met by a dial of ours.
    fn is_trusted(&self, view: &ClusterView, book: &AddressBook, handshaken: &EstablishedConnection) -> bool {
        if view.is_member() {
            return handshaken.belongs(view, book).is_ok();
        }
        let member = handshaken.member();
        // A link may outlast the reason for it, and must still give way to that of a later boot.
        book.reports().any(|report| report.member == member)
            || view.membership().has(member)
            || self.is_linked(member)
    }

    /// Of two connections to one node, the one to keep; `old` is the older one.
    fn preferred(&self, view: &ClusterView, old: ConnectionId, new: ConnectionId) -> ConnectionId {
        let (a, b) = (&self.handshaken[&old], &self.handshaken[&new]);
        let by_lower =
            |link: &EstablishedConnection| link.entry.is_some() == (view.local_id() < link.hello.node);
        let keep_old = match a.hello.boot.cmp(&b.hello.boot) {
            Ordering::Greater => true,
            Ordering::Less => false,
            Ordering::Equal => by_lower(a) && !by_lower(b) && b.since.since(a.since) <= RACE,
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
        let EstablishedConnection { hello, is_where_it_says, .. } = &self.handshaken[&link];
        let suspect = self.suspects.remove(&node);
        let replaced = previous.map(|previous| self.handshaken[&previous].hello.boot);
        if replaced.is_some_and(|boot| boot < hello.boot) {
            effects.push(Effect::Down(node));
        }
        if suspect.or(replaced).is_some_and(|boot| boot < hello.boot) {
            effects.push(Effect::Dead(node));
        }
        // What nobody has checked is not told: it may lead nowhere.
        let address = if *is_where_it_says { hello.advertise.clone() } else { String::new() };
        effects.push(Effect::Up(node, hello.boot, address, hello.versions));
    }

    /// Records that this boot of `member` has responded to a dial-back at `address`, which may be its new address.
    pub(super) fn on_found_at(
        &mut self,
        address: &str,
        member: Member,
        boot: BootNumber,
        effects: &mut Vec<Effect>,
    ) {
        let Some(link) = self.links.get(&member).and_then(|link| self.handshaken.get_mut(link)) else {
            return;
        };
        if !link.is_where_it_says && link.hello.boot == boot && link.hello.advertise == address {
            link.is_where_it_says = true;
            effects.push(Effect::Up(member, boot, address.to_owned(), link.hello.versions));
        }
    }

    /// Removes a connection. If it was a link, reports the loss and returns it.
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

    /// Removes a connection that has closed. If it was a link, its process may have died: returns the member and the
    /// time of the handshake.
    pub(super) fn on_closed(
        &mut self,
        connection: ConnectionId,
        effects: &mut Vec<Effect>,
    ) -> Option<(Member, Instant)> {
        let link = self.remove(connection, effects)?;
        self.suspects.insert(link.member(), link.hello.boot);
        Some((link.member(), link.since))
    }

    /// Reports `node` as dead if its link was lost, now that nothing listens at its address.
    pub(super) fn on_connection_rejected(&mut self, node: Member, effects: &mut Vec<Effect>) {
        if self.suspects.remove(&node).is_some() {
            effects.push(Effect::Dead(node));
        }
    }
}

// Sending the configuration to members that lack it.
impl LinkTable {
    /// Tells linked members that they belong to the cluster, if they do not know it. Those whose logs are behind are told
    /// who the members are now: the leader may have moved, so that its entries do not reach them.
    pub(super) fn send_join_accepts(&mut self, membership: &MembershipView, effects: &mut Vec<Effect>) {
        let MembershipView { join_record: Some(_), configurations, committed, since, .. } = membership else {
            return;
        };
        let Some(configuration) = configurations.first() else { return };
        for connection in self.links.values() {
            let link = self.handshaken.get_mut(connection).expect("links are handshaken");
            if (link.hello.cluster.is_none() || link.hello.last_index < *since) && !link.is_notified {
                link.is_notified = true;
                let index = (*committed).max(LogIndex(1));
                let join_accept = JoinAccept { index, configuration: configuration.clone() };
                effects.push(Effect::SendJoinAccept(*connection, join_accept));
            }
        }
    }

    /// Makes [`Self::send_join_accepts`] send the configuration again to each node whose hello matches `filter`.
    pub(super) fn resend_configuration(&mut self, filter: impl Fn(&PeerHello) -> bool) {
        for handshaken in self.handshaken.values_mut().filter(|handshaken| filter(&handshaken.hello)) {
            handshaken.is_notified = false;
        }
    }
}
