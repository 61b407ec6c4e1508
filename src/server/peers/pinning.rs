//! Pinned addresses: the stricter rules of a node whose port is only for the other members.
//!
//! Such a node has either no TLS, or certificates that name hosts instead of node IDs. Nothing in a hello is
//! secret, so a member can prove only one thing: that it responds at its address, with a certificate for that host.
//! The usual rules follow a member to the address that it advertises, and would let any process replace a member
//! that is down. With pinned addresses, an address in a hello is never dialled.
//!
//! A node that has been offline may need members that are not in its log yet. It finds them in three ways:
//!
//! * A linked member sends its committed configuration in a `JoinAccept`, as usual.
//! * A linked member *introduces* the others by sending its latest configuration. After a restart it does not know
//!   what is committed, and only an election can change that, which may need the lagging node's vote.
//! * The node meets a new member at an address that it already trusts ([`AddressBook::may_have_unknown_member`]).

use kvstore_core::time::Instant;
use kvstore_core::wire::entry::{Configuration, MemberRecord};
use kvstore_net::ConnectionId;

use super::address_book::AddressBook;
use super::addresses::ProbeResult;
use super::cluster_view::ClusterView;
use super::dialler::Dialler;
use super::{Effect, Peers};

impl Peers {
    /// Trusts each member only at its addresses in the configuration. Call this before [`Peers::start`].
    pub fn pin_addresses(&mut self) {
        self.view.is_pinned = true;
    }

    /// Handles the latest configuration of the member whose link is `connection`.
    pub fn on_introduction(&mut self, now: Instant, connection: ConnectionId, configuration: Configuration) {
        self.links.set_introduction(connection, configuration);
        self.place_introduced(now);
    }

    /// Sends the latest configuration on `links`, if addresses are pinned.
    pub(super) fn introduce(&mut self, links: impl IntoIterator<Item = ConnectionId>) {
        if let Some(latest) = self.view.membership().configurations.last().filter(|_| self.view.is_pinned) {
            self.effects.extend(links.into_iter().map(|link| Effect::Introduce(link, latest.clone())));
        }
    }

    /// Updates the address book after a change to [`Peers::introduced`], and dials the new addresses.
    pub(super) fn place_introduced(&mut self, now: Instant) {
        if self.view.is_pinned {
            self.place_members(now).into_iter().for_each(|entry| self.on_dial_timer(now, entry));
        }
    }

    /// Returns the introduced members whose addresses are trusted.
    ///
    /// The introducing member may itself lag, and list members that were removed. A record therefore counts only
    /// while there is no leader to ask, and while some member reports a link to that node.
    pub(super) fn introduced(&self) -> Vec<MemberRecord> {
        let vouched = &self.view.membership().vouched;
        let is_trusted = |record: &&MemberRecord| {
            !self.view.has_leader && record.member().is_some_and(|member| vouched.contains(&member))
        };
        self.links.introductions().flat_map(Configuration::records).filter(is_trusted).cloned().collect()
    }
}

impl AddressBook {
    /// Returns whether addresses are pinned, and a member that is not in the log may be trusted at `entry`.
    ///
    /// That is the case at another member's address, because a process there could as well pose as that member. An
    /// address that is only in the initial list of peers may belong to a removed member. It is the last resort of a
    /// node that has no leader, and finds most addresses in its log dead.
    pub(super) fn may_have_unknown_member(&self, view: &ClusterView, entry: usize) -> bool {
        let logged = || self.iter().filter(|dialler| dialler.has_logged_member());
        let is_dead = |dialler: &&Dialler| {
            matches!(dialler.seen(), ProbeResult::ConnectionRefused | ProbeResult::NoResponse)
        };
        let is_cut_off = !view.has_leader && 2 * logged().filter(is_dead).count() > logged().count();
        view.is_pinned && (self[entry].has_logged_member() || self[entry].is_listed() && is_cut_off)
    }
}
