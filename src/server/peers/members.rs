//! What the log says of the members, and what follows for links and dials.

use std::collections::{BTreeMap, BTreeSet};

use super::PeerEntry;
use super::dialler::Dialler;
use super::whereabouts::{Elsewhere, Seen};
use super::{Effect, Peers};
use crate::net::ConnectionId;
use crate::time::Instant;
use crate::types::{LogIndex, NodeId};
use crate::wire::MAX_MEMBERS;
use crate::wire::entry::{Admission, Configuration, Member, MemberRow};
use crate::wire::hello::{PeerHello, VotersAt};
use crate::wire::peer::{Admit, Knock};

/// More entries than this are not kept: those of `--peers`, of members, and of some who say that they have moved.
const MAX_ENTRIES: usize = 4 * MAX_MEMBERS;

/// Who belongs to the cluster, as far as this node's log tells.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// To which cluster this node belongs; none before it has an entry of its log.
    pub admission: Option<Admission>,
    /// The last configuration that is known to be committed, and all later ones. A node whose log has none yet, or is
    /// behind, has that by which it was admitted last.
    pub configurations: Vec<Configuration>,
    /// So much of the log is known to be committed.
    pub committed: LogIndex,
    /// Index of the first of the configurations; if it is in no entry any more, one above that.
    pub since: LogIndex,
    /// The voters of every configuration from the log's base on, oldest first.
    pub voter_history: Vec<VotersAt>,
    /// To whom the members have links, as they say: some of these may be members by entries that are not here yet.
    pub vouched: BTreeSet<Member>,
    /// The members whose removal this process has applied, each with the index of the configuration that removed it.
    pub removed: BTreeMap<Member, LogIndex>,
}

impl Membership {
    pub(super) fn has(&self, member: Member) -> bool {
        self.configurations.iter().any(|all| all.member(member.id) == Some(member))
    }

    /// The same, and nothing can undo it; but for the founding, which is its own beginning.
    pub(super) fn has_for_good(&self, member: Member) -> bool {
        self.configurations.first().is_some_and(|all| all.member(member.id) == Some(member))
    }

    /// The row of this id in the last configuration.
    pub(super) fn row(&self, id: NodeId) -> Option<&MemberRow> {
        self.configurations.last()?.row(id)
    }

    /// Returns the row of `member` in the latest configuration. Earlier ones do not count: after a restart nothing is
    /// known to be committed, so they include members that were removed long ago.
    pub(super) fn current_row(&self, member: Member) -> Option<&MemberRow> {
        self.row(member.id).filter(|row| row.member() == Some(member))
    }

    /// Whether this member is a majority by itself, in the last configuration.
    pub(super) fn is_only_voter(&self, member: Member) -> bool {
        self.configurations.last().is_some_and(|last| last.voters().eq([member]))
    }

    /// Returns the latest voters that are provably committed. The commit index is not stored, but a leader appends a
    /// configuration only once the previous one is committed, so only the last one can be in doubt.
    pub(super) fn committed_voters(&self) -> Option<&VotersAt> {
        let mut newest_first = self.voter_history.iter().rev();
        newest_first
            .next()
            .filter(|last| {
                last.index <= self.committed && (last.index <= self.since || self.voter_history.len() == 1)
            })
            .or_else(|| newest_first.next())
    }

    /// Returns whether the log of `own` has diverged from a log in which `theirs` is committed. A log that merely lags, or
    /// has an uncommitted tail, has not. The only voter cannot lag, because nothing is committed without it.
    pub(super) fn contradicts(&self, own: Member, theirs: &VotersAt) -> bool {
        let ours = self.voter_history.iter().rfind(|ours| ours.index <= theirs.index);
        let is_final = theirs.index <= self.committed || self.is_only_voter(own);
        is_final && ours.is_some_and(|ours| ours.voters != theirs.voters)
    }

    /// Whether the first directory of this node that comes is let in.
    pub(super) fn awaits(&self, member: Member) -> bool {
        self.row(member.id).is_some_and(MemberRow::is_awaited) && !self.has(member)
    }
}

impl Peers {
    /// Whether this node belongs to a cluster, also if it has no entry of its log yet.
    pub(super) fn is_let_in(&self) -> bool {
        self.is_member() || self.membership.has(self.identity.member())
    }

    /// The log says something else of the members: from now on that decides who is linked, and where members are.
    pub fn set_membership(&mut self, now: Instant, membership: Membership) {
        let is_admitted = self.membership.admission.is_none() && membership.admission.is_some();
        let before = std::mem::replace(&mut self.membership, membership);
        // What was seen of a member goes with its row.
        for member in before.configurations.iter().flat_map(Configuration::members) {
            if !self.membership.has(member) {
                self.reached.remove(&member);
            }
        }
        let expected = self.place_members(now);
        if self.membership.admission.is_none() {
            // Those who admit this node may name members that are connected already, and were not believed so far.
            let nodes: BTreeSet<Member> =
                self.handshaken.values().map(|other| other.hello.member()).collect();
            return nodes.into_iter().for_each(|node| self.choose_link(node));
        }
        // They may be looked at seldom, since nobody was missed there.
        expected.into_iter().for_each(|entry| self.on_dial_timer(now, entry));
        if is_admitted {
            self.diallers.iter_mut().for_each(Dialler::on_founded);
        }
        let connections: Vec<ConnectionId> = self.handshaken.keys().copied().collect();
        for connection in connections {
            let Some(handshaken) = self.handshaken.get(&connection) else { continue };
            let node = handshaken.hello.member();
            match self.belongs(&handshaken.hello, handshaken.entry) {
                Ok(()) => self.choose_link(node),
                Err(refusal) => self.drop_link(connection, node, refusal),
            }
        }
        if is_admitted {
            self.effects.extend(self.handshaken.keys().copied().map(Effect::Hello));
        }
        if before.since != self.membership.since {
            self.handshaken.values_mut().for_each(|handshaken| handshaken.told = false);
        }
        self.check_new_addresses(now);
        self.admit_members();
    }

    /// The log of this node's disk ends here now.
    pub fn set_last_index(&mut self, last_index: LogIndex) {
        self.identity.last_index = last_index;
    }

    /// So much of the log is known to be committed here.
    pub fn set_committed(&mut self, committed: LogIndex) {
        self.membership.committed = committed;
    }

    /// Each member has an entry at its address. One that is not needed any more makes room for another. Gives the
    /// entries that wait to be dialled, and at which no member was expected before.
    pub(super) fn place_members(&mut self, now: Instant) -> Vec<usize> {
        let own = self.identity.node;
        let rows = self.membership.configurations.iter().flat_map(Configuration::rows);
        let placed = rows.filter(|row| row.id != own && !row.address.is_empty());
        let placed: Vec<(NodeId, String)> = placed.map(|row| (row.id, row.address.clone())).collect();
        let mut expected = Vec::new();
        let noted_at = |place: &str| {
            let there = placed.iter().filter(|(_, address)| address == place);
            there.map(|(id, _)| *id).collect::<Vec<_>>()
        };
        for (entry, dialler) in self.diallers.iter_mut().enumerate() {
            let is_new = !dialler.origin.is_members();
            dialler.origin.noted = noted_at(&dialler.entry.address);
            let member = dialler.origin.noted.first().copied();
            expected.extend((is_new && member.is_some() && dialler.is_waiting()).then_some(entry));
            if self.membership.admission.is_some()
                && (dialler.origin.is_members() || dialler.origin.is_listed)
            {
                dialler.entry.node = member;
            }
        }
        for (id, address) in &placed {
            let (node, address) = (Some(*id), address.clone());
            if self.diallers.iter().all(|dialler| dialler.entry.address != address)
                && let Some(entry) = self.add_entry(PeerEntry { node, address }, true)
            {
                self.diallers[entry].origin.noted = noted_at(&self.diallers[entry].entry.address);
                self.dial(now, entry);
            }
        }
        // Who came before it was known where he is.
        (0..self.diallers.len()).for_each(|entry| self.inquire_at(now, entry));
        expected
    }

    /// An entry that does not stand in `--peers`: in the place of one that is not needed, or a new one if `may_grow`.
    pub(super) fn add_entry(&mut self, entry: PeerEntry, may_grow: bool) -> Option<usize> {
        let is_free = |dialler: &Dialler| {
            let is_busy = dialler.inquirer.is_busy() || dialler.addresses.is_looked_up();
            !dialler.origin.is_listed && !dialler.origin.is_members() && dialler.dial.is_none() && !is_busy
        };
        let mut dialler = Dialler::new(entry);
        dialler.origin.is_listed = false;
        if let Some(free) = self.diallers.iter().position(is_free) {
            self.diallers[free] = dialler;
            return Some(free);
        }
        (may_grow && self.diallers.len() < MAX_ENTRIES).then(|| {
            self.diallers.push(dialler);
            self.diallers.len() - 1
        })
    }

    /// Whether somebody may be found at an entry who is missed: a member where the log has it, and anywhere as long as
    /// one is not linked.
    pub(super) fn is_worth_a_dial(&self, entry: usize) -> bool {
        let dialler = &self.diallers[entry];
        let others = self.membership.configurations.iter().flat_map(Configuration::members);
        let mut others = others.filter(|member| *member != self.identity.member());
        let may_lead_to =
            |member: Member| !self.links.contains_key(&member) && self.elsewhere(member.id) > Elsewhere::No;
        let is_of_use = dialler.origin.is_members() || dialler.origin.is_listed && others.any(may_lead_to);
        let is_asked = dialler.origin.is_listed && self.is_in_doubt();
        self.membership.admission.is_none() || is_of_use || is_asked
    }

    /// Whether an entry stands in `--peers` or in the log, and not only in the words of somebody who came.
    fn is_of_cluster(&self, entry: usize) -> bool {
        self.diallers[entry].origin.is_listed || self.diallers[entry].origin.is_members()
    }

    /// Whether a `HOST:PORT` stands in `--peers` or in the log.
    #[must_use]
    pub fn is_address_of_cluster(&self, address: &str) -> bool {
        (0..self.diallers.len()).any(|entry| self.address(entry) == address && self.is_of_cluster(entry))
    }

    /// Tells linked members that they belong to the cluster, if they do not know it. Those whose logs are behind are told
    /// who the members are now: the leader may have moved, so that its entries do not reach them.
    pub(super) fn admit_members(&mut self) {
        let Membership { admission: Some(_), configurations, committed, since, .. } = &self.membership else {
            return;
        };
        let Some(configuration) = configurations.first() else { return };
        for connection in self.links.values() {
            let link = self.handshaken.get_mut(connection).expect("links are handshaken");
            if (link.hello.cluster.is_none() || link.hello.last_index < *since) && !link.told {
                link.told = true;
                let index = (*committed).max(LogIndex(1));
                let admit = Admit { index, configuration: configuration.clone() };
                self.effects.push(Effect::TellAdmitted(*connection, admit));
            }
        }
    }

    /// The same, also if they were told: they may not have believed us then.
    pub fn admit_members_again(&mut self) {
        let untold = self.handshaken.values_mut().filter(|handshaken| handshaken.hello.cluster.is_none());
        untold.for_each(|handshaken| handshaken.told = false);
        self.admit_members();
    }

    /// Whether some linked member does not know that it is one.
    #[must_use]
    pub fn has_untold(&self) -> bool {
        self.is_member() && self.handshaken.values().any(|handshaken| handshaken.hello.cluster.is_none())
    }

    /// A node introduces itself that was invited. The leader learns of it once it has answered at the address that it
    /// gives: one that nobody can reach must not use up the invitation, or take the place of a directory that may come back.
    pub(super) fn note_knock(&mut self, now: Instant, hello: &PeerHello) {
        let member = hello.member();
        let may_come = self.is_member() && hello.cluster.is_none() && self.understands(hello).is_ok();
        if may_come
            && self.membership.awaits(member)
            && let Some(entry) = self.entry_of_claimed(hello)
        {
            self.diallers[entry].inquirer.invited = Some(member);
            self.inquire_at(now, entry);
        }
    }

    /// This node has answered an inquiry at an entry. It may be the invited one that gave this address.
    pub(super) fn knock_if_invited(&mut self, entry: usize, member: Member) {
        let Dialler { entry, inquirer, addresses, .. } = &mut self.diallers[entry];
        if inquirer.take_invited(member, addresses) && self.membership.awaits(member) {
            self.effects.push(Effect::Knock(Knock { member, address: entry.address.clone() }));
        }
    }

    /// Whether this node was looked for at an address, and not found.
    pub(super) fn is_missing_at(&self, address: &str, member: Member) -> bool {
        let dialler = self.diallers.iter().find(|dialler| dialler.entry.address == address);
        dialler.is_some_and(|dialler| ![Seen::Unknown, Seen::Node(member)].contains(&dialler.seen))
    }
}
