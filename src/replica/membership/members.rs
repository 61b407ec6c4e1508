//! Where the members are, and how far each was seen to have come.

use std::collections::{BTreeMap, BTreeSet};

use crate::raft::Raft;
use crate::time::Instant;
use crate::types::{BootNumber, LogIndex};
use crate::wire::cluster_version::VersionRange;
use crate::wire::entry::{HighWaterMark, Member, MemberRecord};
use crate::wire::hello::MemberAddress;
use crate::wire::peer::PeerStatus;

/// What links told of the members. Who they are stands in the configuration alone.
#[derive(Debug)]
pub(super) struct Members {
    /// Where this node is, and where linked members were found. Empty where they are not where they say.
    addresses: BTreeMap<Member, String>,
    seen: BTreeMap<Member, MemberSighting>,
    /// To whom others have links, and the version of their programs, as they told last.
    notices: BTreeMap<Member, (Vec<Member>, String)>,
    /// Those that are linked: since when, and what their programs support.
    linked: BTreeMap<Member, (Instant, VersionRange)>,
    /// Rises whenever a member reports a different set of links.
    links_version: u64,
    /// Rises whenever a member is seen to have come further.
    progress_version: u64,
}

/// How far a member was seen to have come.
#[derive(Debug, Default)]
struct MemberSighting {
    high_water_mark: HighWaterMark,
    /// Storage has not been told.
    is_unstored: bool,
    /// The links have not.
    is_unjudged: bool,
}

impl Members {
    /// `high_water_mark` as storage recovered it.
    pub(super) fn new(
        local: Member,
        local_address: String,
        high_water_mark: Vec<(Member, HighWaterMark)>,
    ) -> Self {
        let addresses = BTreeMap::from([(local, local_address)]);
        let seen = high_water_mark.into_iter().map(|(id, high_water_mark)| {
            (id, MemberSighting { high_water_mark, ..MemberSighting::default() })
        });
        let seen = seen.collect();
        let (reported, linked) = (BTreeMap::new(), BTreeMap::new());
        Self { addresses, seen, notices: reported, linked, links_version: 0, progress_version: 0 }
    }

    /// There is a link to this boot of a member.
    pub(super) fn on_link_up(
        &mut self,
        now: Instant,
        peer: Member,
        boot: BootNumber,
        address: &str,
        versions: VersionRange,
    ) {
        self.addresses.insert(peer, address.to_owned());
        // One link may take the place of another one to the same process.
        self.linked.entry(peer).or_insert((now, versions));
        self.on_high_water_mark(peer, HighWaterMark { boot, ..HighWaterMark::default() });
    }

    /// The link to a member was lost.
    pub(super) fn on_link_down(&mut self, peer: Member) {
        self.linked.remove(&peer);
        self.addresses.remove(&peer);
    }

    /// The cluster has removed this member. Its address goes with its link: a later entry may have let it in again.
    pub(super) fn forget(&mut self, member: Member) {
        self.seen.remove(&member);
        self.notices.remove(&member);
    }

    /// Records the links and the program version that a member reports.
    pub(super) fn on_status(&mut self, member: Member, status: &PeerStatus) {
        let before = self.notices.insert(member, (status.links.clone(), status.version.clone()));
        self.links_version += u64::from(before.is_none_or(|(links, _)| links != status.links));
    }

    pub(super) fn links_version(&self) -> u64 {
        self.links_version
    }

    pub(super) fn progress_version(&self) -> u64 {
        self.progress_version
    }

    /// To whom these members have links, as they say.
    pub(super) fn vouched(&self, by: &[Member]) -> BTreeSet<Member> {
        by.iter().flat_map(|member| self.links_of(*member)).collect()
    }

    /// The members that are linked.
    pub(super) fn linked(&self) -> Vec<Member> {
        self.linked.keys().copied().collect()
    }

    /// Whether there is a link to a member now.
    pub(super) fn is_linked(&self, member: Member) -> bool {
        self.linked.contains_key(&member)
    }

    /// Since when a member is linked without a break, and what its program supports.
    pub(super) fn program_of(&self, member: Member) -> Option<(Instant, VersionRange)> {
        self.linked.get(&member).copied()
    }

    /// To whom a member has links, as it says.
    pub(super) fn links_of(&self, member: Member) -> Vec<Member> {
        self.notices.get(&member).map(|(links, _)| links.clone()).unwrap_or_default()
    }

    /// The version of a member's program; empty until it tells.
    pub(super) fn version_of(&self, member: Member) -> String {
        self.notices.get(&member).map(|(_, version)| version.clone()).unwrap_or_default()
    }

    /// Where a linked member was found, if that is where it says that it is. Of this node, its own word.
    pub(super) fn found_address(&self, member: Member) -> Option<&String> {
        self.addresses.get(&member).filter(|address| !address.is_empty())
    }

    /// This member has come so far, at least.
    pub(super) fn on_high_water_mark(&mut self, member: Member, high_water_mark: HighWaterMark) {
        let seen = self.seen.entry(member).or_default();
        if seen.high_water_mark.raise_to(high_water_mark) {
            (seen.is_unstored, seen.is_unjudged) = (true, true);
            self.progress_version += 1;
        }
    }

    /// The boot of this member that is linked, or was linked last, has acknowledged so much.
    pub(super) fn on_acknowledged(&mut self, member: Member, index: LogIndex) {
        // Nothing is noted any more of who was removed, and has a last word.
        if let Some(boot) = self.seen.get(&member).map(|seen| seen.high_water_mark.boot) {
            self.on_high_water_mark(member, HighWaterMark { boot, index, ..HighWaterMark::default() });
        }
    }

    /// How far each other member is known to have come, ids ascending.
    pub(super) fn high_water_mark(&self) -> impl Iterator<Item = (Member, HighWaterMark)> {
        self.seen.iter().map(|(id, seen)| (*id, seen.high_water_mark))
    }

    /// Takes what is to be stored with the next write.
    pub(super) fn take_unstored(&mut self) -> Vec<(Member, HighWaterMark)> {
        self.take_news(|seen| &mut seen.is_unstored)
    }

    /// Takes what links are to be judged by from now on.
    pub(super) fn take_unjudged(&mut self) -> Vec<(Member, HighWaterMark)> {
        self.take_news(|seen| &mut seen.is_unjudged)
    }

    fn take_news(
        &mut self,
        is_news: impl Fn(&mut MemberSighting) -> &mut bool,
    ) -> Vec<(Member, HighWaterMark)> {
        let news = self.seen.iter_mut().filter_map(|(id, seen)| {
            let is_news = std::mem::take(is_news(seen));
            is_news.then_some((*id, seen.high_water_mark))
        });
        news.collect()
    }

    /// Where clients reach a member: where it was found or else as the configuration has it.
    pub(super) fn address(&self, record: &MemberRecord) -> MemberAddress {
        let found = record.member().and_then(|member| self.found_address(member));
        MemberAddress { id: record.id, address: found.unwrap_or(&record.address).clone() }
    }

    /// A member's port, for log lines; a question mark until it is known.
    pub(super) fn port<'a>(&'a self, member: Member, raft: &'a Raft) -> &'a str {
        let noted = || Some(&raft.configuration()?.record(member.id)?.address);
        let address = self.found_address(member).or_else(noted);
        address.and_then(|address| Some(address.rsplit_once(':')?.1)).unwrap_or("?")
    }

    /// All members that have come, this node included, ids ascending. Before the founding: those that are linked.
    pub(super) fn all_addresses(&self, raft: &Raft) -> Vec<MemberAddress> {
        let Some(configuration) = raft.configuration() else {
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
    use super::*;
    use crate::types::{Incarnation, NodeId};

    fn member(id: u64) -> Member {
        Member { id: NodeId(id), incarnation: Incarnation(id) }
    }

    fn high_water_mark(boot: u64, before: u64, index: u64) -> HighWaterMark {
        HighWaterMark { boot: BootNumber(boot), before: LogIndex(before), index: LogIndex(index) }
    }

    #[test]
    fn what_a_member_reached_only_rises_and_is_told_once_to_each() {
        let mut members =
            Members::new(member(1), "a:1".to_owned(), vec![(member(2), high_water_mark(3, 0, 70))]);
        members.on_high_water_mark(member(2), high_water_mark(2, 0, 80));
        members.on_high_water_mark(member(2), high_water_mark(3, 0, 60));
        assert_eq!(members.take_unstored(), [(member(2), high_water_mark(3, 80, 80))]);
        assert_eq!(members.take_unjudged(), [(member(2), high_water_mark(3, 80, 80))]);
        members.on_link_up(Instant::ZERO, member(2), BootNumber(4), "b:2", VersionRange::SUPPORTED);
        members.on_acknowledged(member(2), LogIndex(90));
        assert_eq!(members.take_unjudged(), [(member(2), high_water_mark(4, 80, 90))]);
        assert_eq!(members.take_unstored(), [(member(2), high_water_mark(4, 80, 90))]);
        assert_eq!((members.take_unstored(), members.take_unjudged()), (vec![], vec![]));
    }

    #[test]
    fn address_of_a_linked_member_outlasts_an_old_removal_that_is_applied_again() {
        let mut members = Members::new(member(1), "a:1".to_owned(), Vec::new());
        members.on_link_up(Instant::ZERO, member(2), BootNumber(1), "b:2", VersionRange::SUPPORTED);
        members.forget(member(2));
        assert!(members.found_address(member(2)).is_some());
        members.on_link_down(member(2));
        assert_eq!(members.found_address(member(2)), None);
    }
}
