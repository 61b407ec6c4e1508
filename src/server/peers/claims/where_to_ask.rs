//! Decides at which addresses this node asks a member whether it opened a connection.
//!
//! Normally only the member's address in the log qualifies. If the member may have left it, other
//! addresses qualify as far as `AddressBook::alternate_addresses` allows. A response from an address
//! that is in neither the log nor `--peers` needs more proof: see [`Verifier::claims_decided_by`].

use kvstore_protocol::hello::PeerHello;
use kvstore_wire::entry::Member;

use super::Verifier;
use crate::server::peers::addresses::Dialler;
use crate::server::peers::trust::AlternateAddresses;

/// How one address relates to the member that an incoming connection claims to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Prospect {
    /// The log records the member at this address.
    Recorded,
    /// The member is trusted only at its address in the log: nothing shows that it has left, or its
    /// key is unknown. A process at another address could be a clone.
    OnlyRecordedIsTrusted,
    /// The member may have moved only to where an operator or a leader has placed it, and neither
    /// has placed it here.
    MoveNotApproved,
    /// The member may have moved, and a claim in its name advertises this address.
    Advertised,
    /// The member's ID is expected at this address or, if no ID is, was the last to respond here.
    ExpectedOrLastSeen,
    /// Another ID is expected at this address.
    AssignedToAnother,
    /// The address leads back to this node.
    ThisNode,
    /// Another node has a link, and was seen only at this address.
    TakenByLinkedNode,
    /// This node's log is still empty, and it expects or has seen the member at another address.
    KnownElsewhere,
    /// Nothing shows which node is at this address, so it may be the member.
    Unassigned,
}

impl Prospect {
    /// Returns whether this node asks the member at the address.
    pub(super) fn should_ask(self) -> bool {
        match self {
            Self::Recorded | Self::Advertised | Self::ExpectedOrLastSeen | Self::Unassigned => true,
            Self::OnlyRecordedIsTrusted
            | Self::MoveNotApproved
            | Self::AssignedToAnother
            | Self::ThisNode
            | Self::TakenByLinkedNode
            | Self::KnownElsewhere => false,
        }
    }
}

impl Verifier<'_> {
    /// Returns how the address of `slot` relates to `member`. The first case that applies counts.
    pub(super) fn prospect(self, slot: usize, member: Member) -> Prospect {
        use AlternateAddresses::{Listed, No};
        let here = &self.book[slot];
        let is_at = |dialler: &Dialler| {
            dialler.expected().or(dialler.node().map(|seen| seen.id)) == Some(member.id)
        };
        // Where the member is trusted besides its address in the log, or `None` while this node's
        // log is empty.
        let may_move_to =
            self.view.is_member().then(|| self.book.alternate_addresses(self.view, member));
        match may_move_to {
            Some(_) if here.is_recorded_for(member.id) => Prospect::Recorded,
            Some(No) => Prospect::OnlyRecordedIsTrusted,
            Some(Listed) if !self.is_approved(here, member) => Prospect::MoveNotApproved,
            Some(_) if self.is_advertised(here, member) && !here.is_local() => Prospect::Advertised,
            _ if is_at(here) => Prospect::ExpectedOrLastSeen,
            _ if here.expected().is_some() => Prospect::AssignedToAnother,
            _ if here.is_local() => Prospect::ThisNode,
            _ if self.is_taken(here) => Prospect::TakenByLinkedNode,
            None if self.book.iter().any(is_at) => Prospect::KnownElsewhere,
            _ => Prospect::Unassigned,
        }
    }

    /// Returns whether an operator has put the address in `--peers`, or a claim in `member`'s name
    /// advertises it and shows that this node [may follow](super::AddressBook::may_follow) it
    /// there.
    fn is_approved(self, here: &Dialler, member: Member) -> bool {
        let may_follow = |hello| self.book.may_follow(self.view, hello);
        here.is_listed
            || self.claimants().any(|hello| advertises(hello, member, here) && may_follow(hello))
    }

    /// Returns whether a claim in `member`'s name advertises the address.
    fn is_advertised(self, here: &Dialler, member: Member) -> bool {
        self.claimants().any(|hello| advertises(hello, member, here))
    }

    /// Returns whether the address is the only one at which a linked node was seen. If that node
    /// was seen at two addresses, one of them may lead to a different node by now, so neither
    /// counts as taken.
    fn is_taken(self, here: &Dialler) -> bool {
        here.node().is_some_and(|other| {
            let places = self.book.iter().filter(|dialler| dialler.node() == Some(other));
            self.links.is_linked(other) && places.count() == 1
        })
    }
}

fn advertises(hello: &PeerHello, member: Member, here: &Dialler) -> bool {
    hello.member() == member && hello.advertise == here.address()
}

#[cfg(test)]
mod tests {
    use kvstore_core::time::{Duration, Instant};
    use kvstore_core::types::{BootNumber, LogIndex, NodeId};
    use kvstore_net::ConnectionId;
    use kvstore_wire::cluster_version::VersionRange;
    use litemap::LiteMap;

    use super::*;
    use crate::server::peers::addresses::{AddressBook, ProbeResult};
    use crate::server::peers::claims::Claim;
    use crate::server::peers::identity::ClusterView;
    use crate::server::peers::links::{EstablishedConnection, LinkTable};
    use crate::server::peers::tests::{
        configuration_of, hello, key_of, member, membership_of, voter,
    };
    use crate::server::peers::{LocalIdentity, MembershipView, PeerEntry};

    /// The state of node 1, which is asked where node 2 may respond.
    struct Node {
        view: ClusterView,
        book: AddressBook,
        links: LinkTable,
        claims: LiteMap<ConnectionId, Claim>,
    }

    impl Node {
        /// Returns a node whose `--peers` has the `listed` addresses, without IDs.
        fn new(membership: MembershipView, listed: &[&str]) -> Self {
            let identity = LocalIdentity {
                node: NodeId(1),
                incarnation: member(1).incarnation,
                key: key_of(1),
                boot: BootNumber(1),
                last_index: LogIndex(1),
                advertise: "one:9".to_owned(),
                versions: VersionRange::SUPPORTED,
            };
            let view = ClusterView::new(identity, membership, &[]);
            let entry = |address: &&str| PeerEntry { node: None, address: (*address).to_owned() };
            let mut book = AddressBook::new(listed.iter().map(entry).collect(), Duration::ZERO);
            book.place_members(Instant::ZERO, &view, &mut Vec::new());
            Self { view, book, links: LinkTable::default(), claims: LiteMap::new() }
        }

        fn prospects(&self) -> Vec<Prospect> {
            let Self { view, book, links, claims } = self;
            let verifier = Verifier { view, book, links, claims };
            book.slots().map(|slot| verifier.prospect(slot, member(2))).collect()
        }
    }

    const CONNECTION: ConnectionId = ConnectionId { generation: 1, slot: 1 };

    #[test]
    fn member_is_asked_at_more_addresses_as_the_evidence_of_a_move_grows() {
        use Prospect::*;
        let voters = vec![voter(1, "one:9"), voter(2, "two:9"), voter(3, "three:9")];
        let membership = membership_of(&configuration_of(voters));
        let mut node = Node::new(membership, &["two:9", "three:9", "spare:9"]);
        let hello = PeerHello { advertise: "new:9".to_owned(), has_moved: true, ..hello(2, 1) };
        node.book.slot_of_claimed(&hello);
        node.claims.insert(CONNECTION, Claim { hello, since: Instant::ZERO });
        assert_eq!(
            node.prospects(),
            [Recorded, OnlyRecordedIsTrusted, OnlyRecordedIsTrusted, OnlyRecordedIsTrusted]
        );
        node.book[0].seen = ProbeResult::NoResponse;
        assert_eq!(node.prospects(), [Recorded, AssignedToAnother, Unassigned, MoveNotApproved]);
        node.book[0].seen = ProbeResult::ConnectionRefused;
        assert_eq!(node.prospects(), [Recorded, AssignedToAnother, Unassigned, Advertised]);
    }

    #[test]
    fn node_without_a_cluster_asks_wherever_the_member_could_be() {
        use Prospect::*;
        let mut node = Node::new(MembershipView::default(), &["a:9", "b:9", "c:9", "d:9"]);
        assert_eq!(node.prospects(), [Unassigned; 4]);
        node.book[0].on_reached_self();
        node.book[1].on_handshake(member(3));
        assert_eq!(node.prospects(), [ThisNode, Unassigned, Unassigned, Unassigned]);
        node.book[1].report = Some(hello(3, 1));
        node.links
            .insert(CONNECTION, EstablishedConnection::new(hello(3, 1), true, true, Instant::ZERO));
        node.links.choose_link(member(3), &mut node.view, &mut node.book, &mut Vec::new());
        node.book[2].on_handshake(member(2));
        assert_eq!(
            node.prospects(),
            [ThisNode, TakenByLinkedNode, ExpectedOrLastSeen, KnownElsewhere]
        );
    }
}
