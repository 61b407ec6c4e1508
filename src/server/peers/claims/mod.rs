//! Verifies that an incoming connection comes from the node that its hello names.
//!
//! A clone of a node has that node's key, and a new node's key is not known yet. But only the real
//! node listens at its known address, so this node connects there to ask. Every dial carries a
//! random number in its hello, and a **dial-back** asks the node at the known address which of
//! these numbers belong to its dials.
//!
//! The dial-back names its sender, and a node confirms only dials that it may have intended for
//! that sender. Otherwise an attacker who took over a failed member's address could forward a dial
//! to another member and relay all traffic between the two.
//!
//! Until it is confirmed, the connection is a **claim**: it is not read, gets no hello and
//! replaces no link, and its boot number is not trusted. One dial-back covers many claims and
//! dial-backs are rate-limited, so a flood of claims is cheap.

mod where_to_ask;

use std::net::SocketAddr;

use kvstore_core::time::Instant;
use kvstore_core::types::NodeId;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{DialNumber, PeerHello, Reject, RejectReason};
use kvstore_wire::entry::Member;
use litemap::LiteMap;

use crate::server::peers::addresses::{AddressBook, Dialler};
use crate::server::peers::identity::ClusterView;
use crate::server::peers::links::LinkTable;

/// An incoming connection that claims to be a node and is not verified yet.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) hello: PeerHello,
    pub(super) since: Instant,
}

/// A read-only view of the claims, and of the state by which they are judged.
#[derive(Clone, Copy)]
pub(super) struct Verifier<'a> {
    pub(super) view: &'a ClusterView,
    pub(super) book: &'a AddressBook,
    pub(super) links: &'a LinkTable,
    pub(super) claims: &'a LiteMap<ConnectionId, Claim>,
}

impl<'a> Verifier<'a> {
    /// Returns the hello of every unverified connection.
    pub(super) fn claimants(self) -> impl Iterator<Item = &'a PeerHello> {
        self.claims.values().map(|claim| &claim.hello)
    }

    /// Returns the dial numbers of the unverified connections that a dial-back to `slot` could
    /// confirm.
    pub(super) fn claimed_at(self, slot: usize) -> impl Iterator<Item = DialNumber> {
        let claims = self.claimants().filter(move |hello| self.should_ask(slot, hello.member()));
        claims.map(|hello| hello.dial)
    }

    /// Returns the unverified connections that can be accepted or rejected now that `member` has
    /// responded to a dial-back at `slot`. `asked` lists the dial numbers that the dial-back asked
    /// about.
    ///
    /// A clone of the member would also confirm the dials that it made. A response from an unknown
    /// address (neither the member's address in the log nor in `--peers`) therefore needs more
    /// proof: a check made after the connection arrived must show that the member has left its
    /// address in the log.
    pub(super) fn claims_decided_by(
        self,
        slot: usize,
        member: Member,
        asked: &[DialNumber],
    ) -> Vec<ConnectionId> {
        let is_recorded = self.book[slot].is_recorded_for(member.id);
        let is_expected = is_recorded || self.book[slot].is_listed;
        let is_decided = |Claim { hello, since }: &Claim| {
            let was_asked_about = hello.member() == member
                && asked.contains(&hello.dial)
                && self.should_ask(slot, member);
            // A sender that advertises its recorded address must respond there.
            let must_respond_elsewhere =
                || !is_recorded && self.view.is_member() && self.book.has_stayed(hello);
            let cannot_be_clone =
                || is_expected || self.book.has_left(self.view, slot, hello, *since);
            was_asked_about && !must_respond_elsewhere() && cannot_be_clone()
        };
        self.claims
            .iter()
            .filter(|(_, claim)| is_decided(claim))
            .map(|(connection, _)| *connection)
            .collect()
    }

    /// Returns whether a dial-back to `slot` may confirm connections that claim to be `member`.
    /// [`Self::prospect`] decides.
    pub(super) fn should_ask(self, slot: usize, member: Member) -> bool {
        self.prospect(slot, member).should_ask()
    }

    /// Returns the socket addresses at which an unverified connection is being verified.
    pub(super) fn dial_back_addresses(
        self,
        claim: ConnectionId,
    ) -> impl Iterator<Item = SocketAddr> {
        let member = self.claims.get(&claim).map(|claim| claim.hello.member());
        let is_asked = move |slot: &usize| member.is_some_and(|it| self.should_ask(*slot, it));
        self.book
            .slots()
            .filter(is_asked)
            .filter_map(move |slot| self.book[slot].addresses.next(&[]))
    }

    /// Returns the member that an unverified connection names, and the address that it advertises.
    /// That address must be the recorded one, unless the connection has proven the member's key.
    pub(super) fn claimant(self, claim: ConnectionId) -> Option<(NodeId, String)> {
        let hello = &self.claims.get(&claim)?.hello;
        let record = self.view.membership.current_record(hello.member())?;
        let is_proven = record.key.is_some() && record.key == hello.key;
        (is_proven || record.address == hello.advertise)
            .then(|| (hello.node, hello.advertise.clone()))
    }

    /// Returns the rejection for an incoming connection that was not verified in time, or `None` if
    /// the connection is not awaiting verification.
    pub(super) fn rejection_of_overdue(self, claim: ConnectionId) -> Option<Reject> {
        let Self { view, book, .. } = self;
        let hello = &self.claims.get(&claim)?.hello;
        let node = view.label(hello.node);
        let local = view.local_label();
        let is_still_joining = hello.cluster.is_some() && !view.has_joined();
        if is_still_joining {
            // A joining node needs only one member in `--peers`, so failing to verify the other
            // members is not a configuration error.
            return Some(rejection_before_join(view));
        }
        let mut asked = book.slots().filter(|slot| self.should_ask(*slot, hello.member()));
        let first = asked.next().map_or("any address", |slot| book[slot].address());
        let others = match asked.count() {
            0 => String::new(),
            others => format!(" or {others} more"),
        };
        let moved_to = &hello.advertise;
        let recorded = view.membership.record(hello.node).map(|record| &record.address);
        let has_moved = recorded.is_some_and(|address| !address.is_empty() && address != moved_to);
        let why = if has_moved {
            let hint = if view.has_leader {
                format!("update its address to {moved_to} through another member")
            } else {
                format!(
                    "restart nodes {local} and {node} with the new addresses in their peer lists"
                )
            };
            format!(
                "it advertises {moved_to}, but its recorded address {first} does not respond; if \
                 it has moved, {hint}"
            )
        } else if recorded.is_some() {
            format!(
                "node {node} does not respond at its advertised address {moved_to}; make sure that \
                 node {local} can reach that address"
            )
        } else {
            format!(
                "node {node} does not respond at {first}{others} in the peer list of node {local}; \
                 make sure that node {local} can reach it, or correct the address and restart node \
                 {local}"
            )
        };
        Some(not_confirmed(view, hello.node, &why))
    }
}

/// Returns the rejection for an incoming connection whose claimed sender, asked at `dialler`'s
/// address, denies having opened it.
pub(super) fn denial(view: &ClusterView, dialler: &Dialler, hello: &PeerHello) -> Reject {
    let node = view.label(hello.node);
    let local = view.local_label();
    let at = dialler.address();
    let advertise = &hello.advertise;
    let is_clone = dialler.has_recorded_member() && advertise != at;
    let why = if is_clone {
        format!(
            "node {node} is already running at {at} with the same data directory, so the process \
             at {advertise} is a clone. Stop the clone; to add a node, start it with an empty \
             directory and a new id"
        )
    } else {
        format!(
            "node {node} at {at} did not open this connection; check the address of node {node} \
             in the peer list of node {local}, and the address of node {local} ({}) in the peer \
             list of node {node}, then restart the node that you corrected",
            view.local_address()
        )
    };
    not_confirmed(view, hello.node, &why)
}

/// Returns the rejection that a node without a cluster sends to a cluster member that it cannot
/// verify.
pub(super) fn rejection_before_join(view: &ClusterView) -> Reject {
    Reject::new(
        RejectReason::Early,
        format!("node {} has not joined the cluster yet", view.local_label()),
    )
}

/// Builds the rejection for a connection that could not be verified. Both nodes log the message, so
/// it names both.
pub(super) fn not_confirmed(view: &ClusterView, claimed: NodeId, why: &str) -> Reject {
    let (local, claimed) = (view.local_label(), view.label(claimed));
    let message = format!("node {local} cannot verify a connection from node {claimed}: {why}");
    Reject::new(RejectReason::NotConfirmed, message)
}
