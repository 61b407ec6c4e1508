//! Tracks each member's address, its links (connections to other members), and its high-water mark:
//! the highest boot number and log index that it is known to have reached.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::vec::Drain;

use kvstore_core::time::Instant;
use kvstore_core::types::{BootNumber, LogIndex};
use kvstore_protocol::client::MemberNames;
use kvstore_protocol::hello::MemberAddress;
use kvstore_protocol::peer::PeerStatus;
use kvstore_raft::Raft;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, HighWaterMark, Member, MemberRecord};
use litemap::LiteMap;

use super::contact::{Contact, ContactOf};

/// What this node has learned about the members over its peer connections. This does not determine
/// who is a member; only the configuration does.
#[derive(Default)]
pub(crate) struct Members {
    /// The addresses of this node and of connected members. A member's address is empty unless this
    /// node has reached the member at the address that it advertises.
    addresses: LiteMap<Member, String>,
    /// `None` if clients use the same addresses as the members.
    pub(super) contact_of: Option<ContactOf>,
    /// The members' names, for use in messages. They are copied from the journal, which also knows
    /// the names of former members.
    pub(crate) names: Arc<MemberNames>,
    /// A counter that is incremented whenever `names` changes.
    pub(super) names_version: u64,
    /// The high-water mark (furthest known progress) of each other member.
    seen: LiteMap<Member, HighWaterMark>,
    /// The high-water marks that have risen since they were last passed to storage, ordered by
    /// member. Marks rise in most turns, so this list and `unpublished` keep their allocations.
    unstored: Vec<(Member, HighWaterMark)>,
    /// The marks that have risen since they were last passed to the link layer.
    unpublished: Vec<(Member, HighWaterMark)>,
    /// For each member, the peers that it is connected to and its program version, from its last
    /// status message.
    notices: LiteMap<Member, (Vec<Member>, String)>,
    /// The members whose last status message says that they were started with a root password.
    pub(crate) with_root_password: BTreeSet<Member>,
    /// For each connected member, when it connected and which cluster versions it supports.
    linked: LiteMap<Member, (Instant, VersionRange)>,
    /// A counter that is incremented whenever a member reports a different set of peer connections.
    pub(super) links_version: u64,
    /// A counter that is incremented whenever a member's high-water mark (its known progress)
    /// rises.
    pub(super) progress_version: u64,
}

impl Members {
    /// Creates the member table from the high-water marks (each peer's furthest known progress)
    /// that storage has recovered.
    pub(crate) fn new(
        local: Member,
        local_address: String,
        contact_of: Option<ContactOf>,
        marks: &[(Member, HighWaterMark)],
    ) -> Self {
        let mut members = Self { contact_of, ..Self::default() };
        members.addresses.insert(local, local_address);
        for &(member, mark) in marks {
            members.seen.insert(member, mark);
        }
        members
    }

    /// Replaces the names for messages.
    pub(crate) fn set_names(&mut self, names: &MemberNames) {
        if *self.names != *names {
            self.names = Arc::new(names.clone());
            self.names_version += 1;
        }
    }

    /// Records a new link to `peer`, and notes in the peer's high-water mark that it has reached
    /// boot number `boot`.
    pub(crate) fn on_link_up(
        &mut self,
        now: Instant,
        peer: Member,
        boot: BootNumber,
        address: &str,
        versions: VersionRange,
    ) {
        self.addresses.insert(peer, address.to_owned());
        // The new link may replace an existing link to the same process, so keep the original
        // connection time.
        self.linked.entry(peer).or_insert((now, versions));
        self.on_high_water_mark(peer, HighWaterMark { boot, ..HighWaterMark::default() });
    }

    /// Records that the link to `peer` was lost.
    pub(crate) fn on_link_down(&mut self, peer: Member) {
        self.linked.remove(&peer);
        self.addresses.remove(&peer);
    }

    /// Forgets a removed member. The member's address is kept until its connection closes, because
    /// a later log entry may add the member again.
    pub(super) fn forget(&mut self, member: Member) {
        self.seen.remove(&member);
        self.unstored.retain(|(other, _)| *other != member);
        self.unpublished.retain(|(other, _)| *other != member);
        self.notices.remove(&member);
        self.with_root_password.remove(&member);
    }

    /// Records the peer connections and the program version that `member` reports in its status
    /// message.
    pub(super) fn on_status(&mut self, member: Member, status: &PeerStatus) {
        let before = self.notices.insert(member, (status.links.clone(), status.version.clone()));
        self.links_version += u64::from(before.is_none_or(|(links, _)| links != status.links));
        if status.has_root_password {
            self.with_root_password.insert(member);
        } else {
            self.with_root_password.remove(&member);
        }
    }

    /// Returns the nodes to which other members report having a connection. Only reports from
    /// current members and connected peers count.
    pub(crate) fn vouched(&self, raft: &Raft) -> BTreeSet<Member> {
        let members = raft.log().configuration().into_iter().flat_map(Configuration::members);
        members.chain(self.linked()).flat_map(|member| self.links_of(member)).collect()
    }

    /// Returns the high-water mark of `member`: the highest boot number and log index that it is
    /// known to have reached.
    pub(crate) fn seen(&self, member: Member) -> HighWaterMark {
        self.seen.get(&member).copied().unwrap_or_default()
    }

    /// Returns the members with which this node has an established link (peer connection).
    pub(super) fn linked(&self) -> Vec<Member> {
        self.linked.keys().copied().collect()
    }

    /// Returns whether this node currently has an established link (peer connection) to `member`.
    pub(crate) fn is_linked(&self, member: Member) -> bool {
        self.linked.contains_key(&member)
    }

    /// Returns since when `member` has been continuously connected, and which cluster versions it
    /// supports.
    pub(super) fn program_of(&self, member: Member) -> Option<(Instant, VersionRange)> {
        self.linked.get(&member).copied()
    }

    /// Returns the peers that `member` last reported being connected to.
    pub(crate) fn links_of(&self, member: Member) -> Vec<Member> {
        self.notices.get(&member).map_or_default(|(links, _)| links.clone())
    }

    /// Returns the program version that `member` last reported, or an empty string.
    pub(super) fn version_of(&self, member: Member) -> String {
        self.notices.get(&member).map_or_default(|(_, version)| version.clone())
    }

    /// Returns a connected member's advertised address, provided that this node has reached the
    /// member there. If `member` is this node, returns its advertised address unchecked.
    pub(super) fn found_address(&self, member: Member) -> Option<&String> {
        self.addresses.get(&member).filter(|address| !address.is_empty())
    }

    /// Raises the high-water mark (furthest known progress) of `member`. A lower value is ignored.
    pub(super) fn on_high_water_mark(&mut self, member: Member, high_water_mark: HighWaterMark) {
        let seen = self.seen.entry(member).or_default();
        if seen.raise_to(high_water_mark) {
            for marks in [&mut self.unstored, &mut self.unpublished] {
                match marks.binary_search_by_key(&member, |(other, _)| *other) {
                    Ok(at) => marks[at] = (member, *seen),
                    Err(at) => marks.insert(at, (member, *seen)),
                }
            }
            self.progress_version += 1;
        }
    }

    /// Raises a member's high-water mark after the member acknowledged the log up to `index`. The
    /// acknowledgement is attributed to its latest known boot number.
    pub(super) fn on_acknowledged(&mut self, member: Member, index: LogIndex) {
        // Ignore a late acknowledgement from a removed member.
        if let Some(&HighWaterMark { boot, .. }) = self.seen.get(&member) {
            self.on_high_water_mark(
                member,
                HighWaterMark { boot, index, ..HighWaterMark::default() },
            );
        }
    }

    /// Returns the high-water mark (furthest known progress) of each other member, ordered by id.
    pub(super) fn high_water_mark(&self) -> impl Iterator<Item = (Member, HighWaterMark)> {
        self.seen.iter().map(|(id, seen)| (*id, *seen))
    }

    /// Returns the members' high-water marks that have risen since the last call. The caller must
    /// store them with the next log write.
    pub(crate) fn take_unstored(&mut self) -> Drain<'_, (Member, HighWaterMark)> {
        self.unstored.drain(..)
    }

    /// Returns the members' high-water marks that have risen since the last call. The link layer
    /// uses them to reject a peer that reconnects with outdated data.
    pub(crate) fn take_unpublished(&mut self) -> Drain<'_, (Member, HighWaterMark)> {
        self.unpublished.drain(..)
    }

    /// Returns a member's name and client address, or `None` if clients use the same addresses as
    /// the members.
    pub(super) fn contact(&self, record: &MemberRecord) -> Option<Contact> {
        Some(self.contact_of?(record))
    }

    /// Returns the address to give to clients for a member: its client address, the address at
    /// which this node has reached it, or else the one in the configuration.
    pub(super) fn address(&self, record: &MemberRecord) -> MemberAddress {
        if let Some(Contact { address, .. }) = self.contact(record) {
            return MemberAddress { id: record.id, address };
        }
        let found = record.member().and_then(|member| self.found_address(member));
        MemberAddress { id: record.id, address: found.unwrap_or(&record.address).clone() }
    }

    /// Returns a member's port for log lines, or `?` if it is unknown.
    pub(crate) fn port<'a>(&'a self, member: Member, raft: &'a Raft) -> &'a str {
        let noted = || Some(&raft.log().member_record(member.id)?.address);
        let address = self.found_address(member).or_else(noted);
        address.and_then(|address| Some(address.rsplit_once(':')?.1)).unwrap_or("?")
    }

    /// Returns the addresses of all members that have joined, including this node, ordered by id.
    /// Before bootstrap, returns this node and its connected peers, unless clients use other
    /// addresses.
    pub(crate) fn all_addresses(&self, raft: &Raft) -> Vec<MemberAddress> {
        let Some(configuration) = raft.log().configuration() else {
            if self.contact_of.is_some() {
                return Vec::new();
            }
            let linked = self.addresses.iter();
            return linked
                .map(|(member, address)| MemberAddress { id: member.id, address: address.clone() })
                .collect();
        };
        let have_come = configuration.records().iter().filter(|record| record.directory.is_some());
        have_come.map(|record| self.address(record)).collect()
    }
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::{Incarnation, NodeId};

    use super::*;

    fn member(id: u64) -> Member {
        Member { id: NodeId(id), incarnation: Incarnation(id) }
    }

    fn high_water_mark(boot: u64, before: u64, index: u64) -> HighWaterMark {
        HighWaterMark { boot: BootNumber(boot), before: LogIndex(before), index: LogIndex(index) }
    }

    #[test]
    fn high_water_mark_only_rises_and_each_consumer_takes_it_once() {
        let mut members = Members::new(
            member(1),
            "a:1".to_owned(),
            None,
            &[(member(2), high_water_mark(3, 0, 70))],
        );
        members.on_high_water_mark(member(2), high_water_mark(2, 0, 80));
        members.on_high_water_mark(member(2), high_water_mark(3, 0, 60));
        assert_eq!(members.take_unstored().as_slice(), [(member(2), high_water_mark(3, 80, 80))]);
        assert_eq!(
            members.take_unpublished().as_slice(),
            [(member(2), high_water_mark(3, 80, 80))]
        );
        members.on_link_up(Instant::ZERO, member(2), BootNumber(4), "b:2", VersionRange::SUPPORTED);
        members.on_acknowledged(member(2), LogIndex(90));
        assert_eq!(
            members.take_unpublished().as_slice(),
            [(member(2), high_water_mark(4, 80, 90))]
        );
        assert_eq!(members.take_unstored().as_slice(), [(member(2), high_water_mark(4, 80, 90))]);
        assert_eq!(members.take_unstored().len(), 0);
        assert_eq!(members.take_unpublished().len(), 0);
    }

    #[test]
    fn address_of_a_linked_member_outlasts_an_old_removal_that_is_applied_again() {
        let mut members = Members::new(member(1), "a:1".to_owned(), None, &[]);
        members.on_link_up(Instant::ZERO, member(2), BootNumber(1), "b:2", VersionRange::SUPPORTED);
        members.forget(member(2));
        assert!(members.found_address(member(2)).is_some());
        members.on_link_down(member(2));
        assert_eq!(members.found_address(member(2)), None);
    }
}
