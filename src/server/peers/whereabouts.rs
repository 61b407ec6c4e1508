//! Where a member is: at the address that the log has for it, as long as it may be there.
//!
//! A copy of a member's directory has its id, its incarnation and its boot number, and two processes of one member
//! could elect two leaders. Only the address tells them apart. So whoever is found elsewhere, or comes from there, is
//! believed only once the address in the log **leads nowhere or to another node**. If nothing answers there at all, that may be
//! a cable. Then the addresses of `--peers` count while no leader is known: after all nodes have moved at once, nothing else is
//! left. Otherwise people must say where the member is (`kv_client member move`).
//!
//! What was found there a moment ago is not enough for a node that comes from elsewhere: a machine is often stopped to be
//! cloned, and started again. So the address in the log is asked, and its name looked up, after that node has come.
//!
//! A member may also stay where it is and advertise another name. It is linked by the old one, and asked for at the new one
//! until it answers there: then the leader notes that.
//!
//! An address in the log keeps nobody else away: whoever is not at its own may be at that of another member, which may
//! have moved, too, or be dead.
//!
//! The only voter needs nobody who believes it. So it asks itself: it does not lead before it knows that nobody answers under
//! its name at the addresses of `--peers`, and where the log has it, if it is started elsewhere.

use super::PeerEntry;
use super::dialler::{Dialler, min_pause};
use super::{Effect, Identity, Peers};
use crate::time::{Duration, Instant};
use crate::types::{BootNumber, NodeId};
use crate::wire::entry::Member;
use crate::wire::hello::{PeerHello, Refusal, RefusalReason};

/// What the last dial or inquiry at an entry found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Seen {
    /// Nothing yet that tells.
    #[default]
    Unknown,
    /// Who answers there. That may become a member later.
    Node(Member),
    /// Nobody listens there, or nobody who is a node.
    Nobody,
    /// No answer at all.
    Silence,
}

/// Where a node may be besides the address that the log has for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Elsewhere {
    /// Nowhere.
    No,
    /// At the addresses of `--peers`.
    Listed,
    /// There, and where it says itself that it is.
    Anywhere,
}

/// Whether this node itself is a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// Nothing says so.
    None,
    /// It may be, and asks about that until then at most.
    Until(Instant),
    /// A member has refused it as an old copy.
    Confirmed,
}

/// More entries than this are not kept of nodes that only say where they are.
const MAX_CLAIMED: usize = 16;
/// How long the only voter waits for an answer from where it was before.
const DOUBT: Duration = Duration::from_secs(2);

impl Peers {
    /// Where else this node may be.
    pub(super) fn elsewhere(&self, id: NodeId) -> Elsewhere {
        let all = self.noted_for(id).map(|dialler| self.elsewhere_by(id, dialler.seen));
        all.min().unwrap_or(Elsewhere::Anywhere)
    }

    /// The same, by what was seen at one address that the log has for it.
    fn elsewhere_by(&self, id: NodeId, seen: Seen) -> Elsewhere {
        match seen {
            Seen::Nobody => Elsewhere::Anywhere,
            Seen::Node(other) if other.id != id || !self.membership.has(other) => Elsewhere::Anywhere,
            Seen::Silence if !self.has_leader => Elsewhere::Listed,
            Seen::Unknown | Seen::Node(_) | Seen::Silence => Elsewhere::No,
        }
    }

    /// The entries at which the log has a node.
    fn noted_for(&self, id: NodeId) -> impl Iterator<Item = &Dialler> {
        self.diallers.iter().filter(move |dialler| dialler.origin.noted.contains(&id))
    }

    /// Refuses a member that answers a dial at this entry, while it may still be where the log has it.
    pub(super) fn check_place(&mut self, entry: usize, member: Member) -> Result<(), Refusal> {
        let id = member.id;
        if !self.is_member() || self.is_noted_at(entry, id) || self.elsewhere(id) != Elsewhere::No {
            return Ok(());
        }
        self.diallers[entry].on_other_way(member);
        // The other end takes this connection for a link already, and must be told.
        let message = format!("node {id} is looked for at its address in the log first");
        Err(Refusal::new(RefusalReason::Early, message))
    }

    /// Whether a node that came in at `since` and answers at this entry is the member, and no copy of it.
    pub(super) fn is_original(&self, entry: usize, id: NodeId, since: Instant) -> bool {
        let has_left = |dialler: &Dialler| {
            let (seen, as_of) = dialler.inquirer.found;
            as_of >= since && self.elsewhere_by(id, seen) == Elsewhere::Anywhere
        };
        let is_expected = self.is_noted_at(entry, id) || self.diallers[entry].origin.is_listed;
        self.may_answer(entry, id) && (is_expected || self.noted_for(id).all(has_left))
    }

    /// Linked members that advertise another address than the log has, and were not found there yet.
    pub(super) fn with_new_address(&self) -> impl Iterator<Item = &PeerHello> {
        let links = self.links.values().map(|link| &self.handshaken[link]);
        let unchecked = links.filter(|link| !link.is_where_it_says).map(|link| &link.hello);
        unchecked
            .filter(|hello| self.membership.row(hello.node).is_some_and(|row| row.address != hello.advertise))
    }

    /// Asks for each of those at its new address.
    pub(super) fn check_new_addresses(&mut self, now: Instant) {
        for hello in self.with_new_address().cloned().collect::<Vec<_>>() {
            if let Some(entry) = self.entry_of_claimed(&hello) {
                self.inquire_at(now, entry);
            }
        }
    }

    /// This process has answered an inquiry at an entry, which may be its new address.
    pub(super) fn on_found_at(&mut self, entry: usize, member: Member, boot: BootNumber) {
        let Some(link) = self.links.get(&member).and_then(|link| self.handshaken.get_mut(link)) else {
            return;
        };
        let PeerHello { advertise, levels, .. } = &link.hello;
        if !link.is_where_it_says
            && link.hello.boot == boot
            && *advertise == self.diallers[entry].entry.address
        {
            link.is_where_it_says = true;
            self.effects.push(Effect::Up(member, boot, advertise.clone(), *levels));
        }
    }

    /// This node begins. The only voter asks at the addresses of `--peers`, and where the log has it, if that is elsewhere.
    pub(super) fn doubt_own_address(&mut self, now: Instant) {
        let own = self.identity.member();
        let row = self.membership.row(own.id).filter(|_| self.membership.is_only_voter(own));
        let Some(address) = row.map(|row| row.address.clone()) else {
            return;
        };
        let Identity { node, advertise, .. } = &self.identity;
        if !address.is_empty() && address != *advertise {
            log::info!(
                "node {node} was at {address}, and is started at {advertise}: asking first whether it still runs there"
            );
            if self.diallers.iter().all(|dialler| dialler.entry.address != address) {
                self.diallers.push(Dialler::new(PeerEntry { node: None, address }));
            }
        }
        self.doubt = Doubt::Until(now + DOUBT);
    }

    /// Whether this node may yet turn out to be a copy of one that runs. Until that is known it must not lead.
    pub fn may_be_copy(&mut self, now: Instant) -> bool {
        let is_open = |dialler: &Dialler| matches!(dialler.seen, Seen::Unknown | Seen::Silence);
        let mut asked = self.diallers.iter().filter(|dialler| dialler.origin.is_listed);
        let is_open = asked.any(is_open);
        if matches!(self.doubt, Doubt::Until(until) if until <= now || !is_open) {
            self.doubt = Doubt::None;
        }
        self.doubt != Doubt::None
    }

    /// Whether this node is still asking if it is a copy.
    pub(super) fn is_in_doubt(&self) -> bool {
        matches!(self.doubt, Doubt::Until(_))
    }

    /// Delays the only voter's first election while a node that its log lacks rejects it as an old copy. A copy from
    /// before the cluster grew cannot verify such a node, so the delay ends [`DOUBT`] after the last rejection.
    pub(super) fn extend_doubt(&mut self, now: Instant, entry: usize) {
        if self.is_in_doubt() && self.diallers[entry].origin.is_listed {
            self.diallers[entry].seen = Seen::Unknown;
            self.doubt = Doubt::Until(now + DOUBT);
        }
    }

    /// Handles a verified member's rejection of this node as an old copy. This node then links to no other: with nodes
    /// that do not know it, such as more copies, it could form a majority. The only voter could lead alone, so it exits.
    pub(super) fn on_refused_as_old_copy(&mut self, line: String) {
        self.doubt = Doubt::Confirmed;
        if self.membership.is_only_voter(self.identity.member()) {
            self.effects.push(Effect::End(line));
        }
        for (node, connection) in self.links.clone() {
            self.drop_link(connection, node, self.refusal_by_old_copy());
        }
    }

    /// What this node tells others once it knows that it is an old copy.
    pub(super) fn refusal_by_old_copy(&self) -> Refusal {
        let Identity { node, advertise, .. } = &self.identity;
        let message = format!(
            "node {node} at {advertise} was refused as an old copy, and takes no part: its log names the cure"
        );
        Refusal::new(RefusalReason::Contradiction, message)
    }

    /// A node has answered at this entry that has the same directory, or is this very one.
    pub(super) fn on_twin(&mut self, entry: usize) {
        let is_other = self.diallers[entry].dial.is_some_and(|dial| !dial.leads_here);
        if is_other && self.is_in_doubt() {
            let (node, address) = (self.identity.node, self.address(entry));
            self.effects.push(Effect::End(format!(
                "node {node} runs at {address} with the same data directory, so this is a copy, or what that was copied from, \
                 and lacks what was written there since. If node {node} is to move here, stop it there, and copy its \
                 directory anew. One more node begins with an empty directory and an id of its own"
            )));
        }
    }

    /// Whether the log has this node at an entry.
    pub(super) fn is_noted_at(&self, entry: usize, id: NodeId) -> bool {
        self.diallers[entry].origin.noted.contains(&id)
    }

    /// Whether a member that the log has at an entry is not linked.
    pub(super) fn is_missed_at(&self, entry: usize) -> bool {
        let is_missed = |id: &NodeId| self.links.keys().all(|member| member.id != *id);
        self.diallers[entry].origin.noted.iter().any(is_missed)
    }

    /// Whoever answers at an entry says who he is.
    pub(super) fn on_answer_of(&mut self, now: Instant, entry: usize, member: Member) {
        self.on_seen(now, entry, Seen::Node(member));
    }

    /// A dial or an inquiry at an entry has told something. If the member that the log has there is not there, it
    /// is looked for elsewhere. Before there is a cluster nobody has a place yet: that nodes were started one after the other
    /// must not let copies of them in later.
    pub(super) fn on_seen(&mut self, now: Instant, entry: usize, seen: Seen) {
        if !self.is_member() {
            return;
        }
        let dialler = &mut self.diallers[entry];
        if std::mem::replace(&mut dialler.seen, seen) != seen {
            let noted = dialler.origin.noted.clone();
            noted.into_iter().for_each(|id| self.look_elsewhere(now, id));
        }
    }

    /// Whether a leader is known here.
    pub fn set_has_leader(&mut self, now: Instant, has_leader: bool) {
        if std::mem::replace(&mut self.has_leader, has_leader) && !has_leader {
            let silent = self.diallers.iter().filter(|dialler| dialler.seen == Seen::Silence);
            let noted: Vec<NodeId> = silent.flat_map(|dialler| dialler.origin.noted.clone()).collect();
            noted.into_iter().for_each(|id| self.look_elsewhere(now, id));
        }
    }

    /// What to say of a member that does not answer; nothing where that is no trouble.
    #[must_use]
    pub fn advice_on_silence(&self) -> Option<&'static str> {
        match self.has_leader {
            _ if !self.is_member() || self.is_in_doubt() => None,
            true => Some("trying again"),
            false => {
                Some("trying again; if addresses have changed, start the nodes with the new ones in --peers")
            }
        }
    }

    fn look_elsewhere(&mut self, now: Instant, id: NodeId) {
        let elsewhere = self.elsewhere(id);
        if !self.is_member() || elsewhere == Elsewhere::No {
            return;
        }
        if elsewhere == Elsewhere::Anywhere {
            let claims: Vec<PeerHello> = self.claimants().filter(|hello| hello.node == id).cloned().collect();
            for hello in claims {
                self.entry_of_claimed(&hello);
            }
        }
        for entry in 0..self.diallers.len() {
            self.inquire_at(now, entry);
            let dialler = &self.diallers[entry];
            if dialler.origin.is_listed && !dialler.origin.is_members() && dialler.is_waiting() {
                self.effects.push(Effect::DialAfter(entry, min_pause(self.heartbeat)));
            }
        }
    }

    /// The entry at which a node says that it is. None if there are too many.
    pub(super) fn entry_of_claimed(&mut self, hello: &PeerHello) -> Option<usize> {
        let address = hello.advertise.clone();
        let known = self.diallers.iter().position(|dialler| dialler.entry.address == address);
        let claimed = self
            .diallers
            .iter()
            .filter(|dialler| !dialler.origin.is_listed && !dialler.origin.is_members())
            .count();
        known.or_else(|| {
            let entry = PeerEntry { node: Some(hello.node), address };
            self.add_entry(entry, claimed < MAX_CLAIMED)
        })
    }

    /// Whether a node is to be asked at an entry: where it is known to be or, as long as that is not
    /// known, wherever it may be.
    pub(super) fn may_answer(&self, entry: usize, node: NodeId) -> bool {
        let dialler = &self.diallers[entry];
        if self.is_member() {
            if self.is_noted_at(entry, node) {
                return true;
            }
            match self.elsewhere(node) {
                Elsewhere::No => return false,
                Elsewhere::Listed if !dialler.origin.is_listed => return false,
                Elsewhere::Listed | Elsewhere::Anywhere => {}
            }
            let says_so = |hello: &PeerHello| hello.node == node && hello.advertise == dialler.entry.address;
            if self.claimants().any(says_so) && !dialler.is_own() {
                return true;
            }
        }
        let is_at =
            |dialler: &Dialler| dialler.entry.node.or(dialler.node.map(|member| member.id)) == Some(node);
        // Not of a node that was met at another entry too: one of the two names has led elsewhere since.
        let is_there = |other: Member| self.diallers.iter().filter(|d| d.node == Some(other)).count() == 1;
        let is_another = dialler.node.is_some_and(|other| self.links.contains_key(&other) && is_there(other));
        let may_be_at = dialler.entry.node.is_none() && !dialler.is_own() && !is_another;
        let is_elsewhere = !self.is_member() && self.diallers.iter().any(is_at);
        is_at(dialler) || may_be_at && !is_elsewhere
    }
}
