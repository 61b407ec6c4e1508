//! Whether an incoming connection comes from the node that it names.
//!
//! Nodes share no secret, and anybody can repeat what a node says of itself. But only the node's own
//! process answers at the address that `--peers` gives for it. So that is where this node asks: each
//! dial has a random number, which its hello shows, and an [`DialBack`] at the known address asks which
//! of these numbers are dials of the node that answers there.
//!
//! The inquiry says who asks, and a node confirms only a dial that may have been meant for that one.
//! Otherwise somebody who took a dead member's address could pass a dial to it on to another member,
//! and stand between the two from then on.
//!
//! Until then the connection is a **claim**: it is not read any further and not answered, it takes
//! no link's place, and no boot that it names is believed. A flood of claims costs an inquiry now
//! and then, all of them in one.
//!
//! [`DialBack`]: crate::wire::hello::DialBack

use std::collections::BTreeMap;

use super::address_book::{AddressBook, AlternateAddresses};
use super::cluster_view::ClusterView;
use super::dialler::Dialler;
use super::link_table::LinkTable;
use crate::net::ConnectionId;
use crate::time::Instant;
use crate::types::NodeId;
use crate::wire::entry::Member;
use crate::wire::hello::{DialNumber, PeerHello, Reject, RejectReason};

/// A connection that has come in, and is not confirmed.
#[derive(Debug)]
struct Claim {
    hello: PeerHello,
    since: Instant,
}

/// The incoming connections that wait for a dial-back.
#[derive(Debug, Default)]
pub(super) struct Claims {
    claims: BTreeMap<ConnectionId, Claim>,
}

impl Claims {
    pub(super) fn get(&self, connection: ConnectionId) -> Option<&PeerHello> {
        self.claims.get(&connection).map(|claim| &claim.hello)
    }

    /// What those say of themselves who wait to be confirmed.
    pub(super) fn claimants(&self) -> impl Iterator<Item = &PeerHello> {
        self.claims.values().map(|claim| &claim.hello)
    }

    /// Adds a claim and returns the entries at which to dial back. Fails if the claim cannot be verified at any.
    pub(super) fn insert(
        &mut self,
        view: &ClusterView,
        book: &mut AddressBook,
        links: &LinkTable,
        now: Instant,
        connection: ConnectionId,
        hello: PeerHello,
    ) -> Result<Vec<usize>, Reject> {
        let is_shown = links.hellos().chain(self.claimants()).any(|other| other.dial == hello.dial);
        if hello.dial == DialNumber::NONE || is_shown {
            let why = "its connection has no number: run the same version of kvstore on both nodes";
            return Err(not_confirmed(view, hello.node, why));
        }
        if view.is_member() && book.elsewhere(view, hello.node) == AlternateAddresses::Anywhere {
            book.entry_of_claimed(&hello);
        }
        let (id, is_of_cluster) = (hello.node, hello.cluster.is_some());
        self.claims.insert(connection, Claim { hello, since: now });
        let entries: Vec<usize> =
            book.entries().filter(|entry| self.may_respond(view, book, links, *entry, id)).collect();
        if !entries.is_empty() {
            return Ok(entries);
        }
        self.claims.remove(&connection);
        if is_of_cluster && !view.is_member() {
            return Err(rejection_before_join(view));
        }
        let local = view.local_id();
        let why = format!(
            "--peers of node {local} has no address for it: add {id}=HOST:PORT there, and start node {local} again"
        );
        Err(not_confirmed(view, id, &why))
    }

    pub(super) fn remove(&mut self, connection: ConnectionId) -> Option<PeerHello> {
        self.claims.remove(&connection).map(|claim| claim.hello)
    }

    /// The dials that an entry may know of.
    pub(super) fn claimed_at(
        &self,
        view: &ClusterView,
        book: &AddressBook,
        links: &LinkTable,
        entry: usize,
    ) -> impl Iterator<Item = DialNumber> {
        let claims =
            self.claimants().filter(move |hello| self.may_respond(view, book, links, entry, hello.node));
        claims.map(|hello| hello.dial)
    }

    /// Returns the claims that a response from `member` at `entry` decides, given the dials that it was `asked` about.
    ///
    /// A clone would confirm its own dials. So a response from an unexpected address counts only if the member was found
    /// to have left its address in the log after the claim arrived.
    pub(super) fn decided_by(
        &self,
        view: &ClusterView,
        book: &AddressBook,
        links: &LinkTable,
        entry: usize,
        member: Member,
        asked: &[DialNumber],
    ) -> Vec<ConnectionId> {
        let is_expected = book[entry].is_noted(member.id) || book[entry].is_listed();
        let is_decided = |Claim { hello, since }: &Claim| {
            hello.member() == member
                && asked.contains(&hello.dial)
                && self.may_respond(view, book, links, entry, member.id)
                && (is_expected || book.has_left(view, member.id, *since))
        };
        self.claims.iter().filter(|(_, claim)| is_decided(claim)).map(|(connection, _)| *connection).collect()
    }

    /// Whether a node is to be asked at an entry: where it is known to be or, as long as that is not
    /// known, wherever it may be.
    fn may_respond(
        &self,
        view: &ClusterView,
        book: &AddressBook,
        links: &LinkTable,
        entry: usize,
        node: NodeId,
    ) -> bool {
        let dialler = &book[entry];
        if view.is_member() {
            if dialler.is_noted(node) {
                return true;
            }
            match book.elsewhere(view, node) {
                AlternateAddresses::No => return false,
                AlternateAddresses::Listed if !dialler.is_listed() => return false,
                AlternateAddresses::Listed | AlternateAddresses::Anywhere => {}
            }
            let says_so = |hello: &PeerHello| hello.node == node && hello.advertise == dialler.address();
            if self.claimants().any(says_so) && !dialler.is_local() {
                return true;
            }
        }
        let is_at =
            |dialler: &Dialler| dialler.expected().or(dialler.node().map(|member| member.id)) == Some(node);
        // Not of a node that was met at another entry too: one of the two names has led elsewhere since.
        let is_there = |other: Member| book.iter().filter(|d| d.node() == Some(other)).count() == 1;
        let is_another = dialler.node().is_some_and(|other| links.is_linked(other) && is_there(other));
        let may_be_at = dialler.expected().is_none() && !dialler.is_local() && !is_another;
        let is_elsewhere = !view.is_member() && book.iter().any(is_at);
        is_at(dialler) || may_be_at && !is_elsewhere
    }

    /// Nobody has confirmed this claim in the time that there is for it.
    #[must_use]
    pub(super) fn rejection_of_overdue(
        &self,
        view: &ClusterView,
        book: &AddressBook,
        links: &LinkTable,
        claim: ConnectionId,
    ) -> Option<Reject> {
        let hello = self.get(claim)?;
        let (id, local) = (hello.node, view.local_id());
        if hello.cluster.is_some() && !view.has_joined() {
            // One member in `--peers` is enough, so it is no mistake that this one is not found there.
            return Some(rejection_before_join(view));
        }
        let mut asked = book.entries().filter(|entry| self.may_respond(view, book, links, *entry, id));
        let first = asked.next().map_or("any address", |entry| book[entry].address());
        let others = match asked.count() {
            0 => String::new(),
            others => format!(" or {others} more"),
        };
        let moved_to = &hello.advertise;
        let noted = view.membership().record(id).map(|record| &record.address);
        let why = if noted.is_some_and(|noted| !noted.is_empty() && noted != moved_to) {
            let hint = match view.has_leader() {
                true => format!("kv_client --port {} member move {id} {moved_to}", view.local_port()),
                false => format!("start nodes {local} and {id} with the new addresses in --peers"),
            };
            format!(
                "it says that it is at {moved_to}, but the cluster has it at {first}, where nothing answers: if it has \
                 moved, {hint}"
            )
        } else if noted.is_some() {
            format!(
                "node {id} does not answer at {moved_to}, its own address: it must be reachable there from node {local}, \
                 too"
            )
        } else {
            format!(
                "node {id} does not answer at {first}{others} in --peers of node {local}: node {id} must be \
                 reachable from there, too; if the address is wrong, correct it and start node {local} again"
            )
        };
        Some(not_confirmed(view, id, &why))
    }
}

/// Returns the rejection for a claim that the node at `dialler`'s address has denied.
pub(super) fn denial(view: &ClusterView, dialler: &Dialler, hello: &PeerHello) -> Reject {
    let (id, local, at) = (hello.node, view.local_id(), dialler.address());
    let advertise = &hello.advertise;
    let why = if dialler.is_members() && advertise != at {
        format!(
            "node {id} runs at {at} with the same data directory, so what runs at {advertise} is a copy: stop \
             it. One more node begins with an empty directory and an id of its own"
        )
    } else {
        format!(
            "node {id} at {at} did not open this connection: correct the address of node {id} in --peers of \
             node {local}, or that of node {local}, {}, in --peers of node {id}, and start that node again",
            view.local_address()
        )
    };
    not_confirmed(view, id, &why)
}

/// What a member of a cluster is told by a node that is in none.
fn rejection_before_join(view: &ClusterView) -> Reject {
    Reject::new(RejectReason::Early, format!("node {} is not let in yet", view.local_id()))
}

/// Both ends log this: it names the nodes, and nothing that strangers may have made up.
fn not_confirmed(view: &ClusterView, claimed: NodeId, why: &str) -> Reject {
    let local = view.local_id();
    let message = format!("node {local} cannot verify a connection from node {claimed}: {why}");
    Reject::new(RejectReason::NotConfirmed, message)
}
