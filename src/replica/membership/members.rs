//! Where the members are, and how far each was seen to have come.

use std::collections::{BTreeMap, BTreeSet};

use crate::raft::Raft;
use crate::time::Instant;
use crate::types::{BootNumber, LogIndex};
use crate::wire::cluster_version::Levels;
use crate::wire::entry::{Member, MemberRow, Reached};
use crate::wire::hello::MemberAddress;
use crate::wire::peer::PeerStatus;

/// What links told of the members. Who they are stands in the configuration alone.
#[derive(Debug)]
pub(super) struct Members {
    /// Where this node is, and where linked members were found. Empty where they are not where they say.
    addresses: BTreeMap<Member, String>,
    seen: BTreeMap<Member, Seen>,
    /// To whom others have links, and the version of their programs, as they told last.
    told: BTreeMap<Member, (Vec<Member>, String)>,
    /// Those that are linked: since when, and what their programs support.
    linked: BTreeMap<Member, (Instant, Levels)>,
    /// Rises whenever a member reports a different set of links.
    links_version: u64,
    /// Rises whenever a member is seen to have come further.
    progress_version: u64,
}

/// How far a member was seen to have come.
#[derive(Debug, Default)]
struct Seen {
    reached: Reached,
    /// Storage has not been told.
    is_unstored: bool,
    /// The links have not.
    is_unjudged: bool,
}

impl Members {
    /// `reached` as storage recovered it.
    pub(super) fn new(own: Member, own_address: String, reached: Vec<(Member, Reached)>) -> Self {
        let addresses = BTreeMap::from([(own, own_address)]);
        let seen = reached.into_iter().map(|(id, reached)| (id, Seen { reached, ..Seen::default() }));
        let seen = seen.collect();
        let (told, linked) = (BTreeMap::new(), BTreeMap::new());
        Self { addresses, seen, told, linked, links_version: 0, progress_version: 0 }
    }

    /// There is a link to this boot of a member.
    pub(super) fn on_link_up(
        &mut self,
        now: Instant,
        peer: Member,
        boot: BootNumber,
        address: &str,
        levels: Levels,
    ) {
        self.addresses.insert(peer, address.to_owned());
        // One link may take the place of another one to the same process.
        self.linked.entry(peer).or_insert((now, levels));
        self.on_reached(peer, Reached { boot, ..Reached::default() });
    }

    /// The link to a member was lost.
    pub(super) fn on_link_down(&mut self, peer: Member) {
        self.linked.remove(&peer);
        self.addresses.remove(&peer);
    }

    /// The cluster has removed this member. Its address goes with its link: a later entry may have let it in again.
    pub(super) fn forget(&mut self, member: Member) {
        self.seen.remove(&member);
        self.told.remove(&member);
    }

    /// Records the links and the program version that a member reports.
    pub(super) fn on_status(&mut self, member: Member, status: &PeerStatus) {
        let before = self.told.insert(member, (status.links.clone(), status.version.clone()));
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
    pub(super) fn program_of(&self, member: Member) -> Option<(Instant, Levels)> {
        self.linked.get(&member).copied()
    }

    /// To whom a member has links, as it says.
    pub(super) fn links_of(&self, member: Member) -> Vec<Member> {
        self.told.get(&member).map(|(links, _)| links.clone()).unwrap_or_default()
    }

    /// The version of a member's program; empty until it tells.
    pub(super) fn version_of(&self, member: Member) -> String {
        self.told.get(&member).map(|(_, version)| version.clone()).unwrap_or_default()
    }

    /// Where a linked member was found, if that is where it says that it is. Of this node, its own word.
    pub(super) fn found_address(&self, member: Member) -> Option<&String> {
        self.addresses.get(&member).filter(|address| !address.is_empty())
    }

    /// This member has come so far, at least.
    pub(super) fn on_reached(&mut self, member: Member, reached: Reached) {
        let seen = self.seen.entry(member).or_default();
        if seen.reached.raise_to(reached) {
            (seen.is_unstored, seen.is_unjudged) = (true, true);
            self.progress_version += 1;
        }
    }

    /// The boot of this member that is linked, or was linked last, has acknowledged so much.
    pub(super) fn on_acknowledged(&mut self, member: Member, index: LogIndex) {
        // Nothing is noted any more of who was removed, and has a last word.
        if let Some(boot) = self.seen.get(&member).map(|seen| seen.reached.boot) {
            self.on_reached(member, Reached { boot, index, ..Reached::default() });
        }
    }

    /// How far each other member is known to have come, ids ascending.
    pub(super) fn reached(&self) -> impl Iterator<Item = (Member, Reached)> {
        self.seen.iter().map(|(id, seen)| (*id, seen.reached))
    }

    /// Takes what is to be stored with the next write.
    pub(super) fn take_unstored(&mut self) -> Vec<(Member, Reached)> {
        self.take_news(|seen| &mut seen.is_unstored)
    }

    /// Takes what links are to be judged by from now on.
    pub(super) fn take_unjudged(&mut self) -> Vec<(Member, Reached)> {
        self.take_news(|seen| &mut seen.is_unjudged)
    }

    fn take_news(&mut self, is_news: impl Fn(&mut Seen) -> &mut bool) -> Vec<(Member, Reached)> {
        let news = self.seen.iter_mut().filter_map(|(id, seen)| {
            let is_news = std::mem::take(is_news(seen));
            is_news.then_some((*id, seen.reached))
        });
        news.collect()
    }

    /// Where clients reach a member: where it was found or else as the configuration has it.
    pub(super) fn address(&self, row: &MemberRow) -> MemberAddress {
        let found = row.member().and_then(|member| self.found_address(member));
        MemberAddress { id: row.id, address: found.unwrap_or(&row.address).clone() }
    }

    /// A member's port, for log lines; a question mark until it is known.
    pub(super) fn port<'a>(&'a self, member: Member, raft: &'a Raft) -> &'a str {
        let noted = || Some(&raft.configuration()?.row(member.id)?.address);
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
        let have_come = configuration.rows().iter().filter(|row| row.directory.is_some());
        have_come.map(|row| self.address(row)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    fn member(id: u64) -> Member {
        Member { id: NodeId(id), incarnation: Incarnation(id) }
    }

    fn reached(boot: u64, before: u64, index: u64) -> Reached {
        Reached { boot: BootNumber(boot), before: LogIndex(before), index: LogIndex(index) }
    }

    #[test]
    fn what_a_member_reached_only_rises_and_is_told_once_to_each() {
        let mut members = Members::new(member(1), "a:1".to_owned(), vec![(member(2), reached(3, 0, 70))]);
        members.on_reached(member(2), reached(2, 0, 80));
        members.on_reached(member(2), reached(3, 0, 60));
        assert_eq!(members.take_unstored(), [(member(2), reached(3, 80, 80))]);
        assert_eq!(members.take_unjudged(), [(member(2), reached(3, 80, 80))]);
        members.on_link_up(Instant::ZERO, member(2), BootNumber(4), "b:2", Levels::OWN);
        members.on_acknowledged(member(2), LogIndex(90));
        assert_eq!(members.take_unjudged(), [(member(2), reached(4, 80, 90))]);
        assert_eq!(members.take_unstored(), [(member(2), reached(4, 80, 90))]);
        assert_eq!((members.take_unstored(), members.take_unjudged()), (vec![], vec![]));
    }

    #[test]
    fn address_of_a_linked_member_outlasts_an_old_removal_that_is_applied_again() {
        let mut members = Members::new(member(1), "a:1".to_owned(), Vec::new());
        members.on_link_up(Instant::ZERO, member(2), BootNumber(1), "b:2", Levels::OWN);
        members.forget(member(2));
        assert!(members.found_address(member(2)).is_some());
        members.on_link_down(member(2));
        assert_eq!(members.found_address(member(2)), None);
    }
}
