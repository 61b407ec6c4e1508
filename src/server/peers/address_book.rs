//! The addresses of other nodes, and the rules for where a member may be.
//!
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

use std::ops::{Index, IndexMut, Range};

use rand::rngs::StdRng;

use super::addresses::{LOOK_UP_PAUSE, ProbeResult};
use super::bootstrap::PeerReport;
use super::cluster_view::ClusterView;
use super::dialler::{Dial, Dialler, MAX_PAUSE};
use super::{Effect, PeerEntry};
use crate::net::ConnectionId;
use crate::time::{Duration, Instant};
use crate::types::NodeId;
use crate::wire::MAX_MEMBERS;
use crate::wire::entry::{Configuration, Member};
use crate::wire::hello::{Confirmation, DialBack, DialNumber, PeerHello, Reject, RejectReason};

/// More entries than this are not kept: those of `--peers`, of members, and of some who say that they have moved.
const MAX_ENTRIES: usize = 4 * MAX_MEMBERS;
/// More entries than this are not kept of nodes that only say where they are.
const MAX_CLAIMED: usize = 16;

/// Where a node may be besides the address that the log has for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AlternateAddresses {
    /// Nowhere.
    No,
    /// At the addresses of `--peers`.
    Listed,
    /// There, and where it says itself that it is.
    Anywhere,
}

/// Every address at which this node looks for other nodes: from `--peers`, from the log, or from a hello.
///
/// An *entry* is an index into the book. Timers and connections refer to it, so entries are reused but never removed.
#[derive(Debug)]
pub(super) struct AddressBook {
    diallers: Vec<Dialler>,
    /// The heartbeat interval, which scales the pauses between dials.
    heartbeat: Duration,
}

impl Index<usize> for AddressBook {
    type Output = Dialler;

    fn index(&self, entry: usize) -> &Dialler {
        &self.diallers[entry]
    }
}

impl IndexMut<usize> for AddressBook {
    fn index_mut(&mut self, entry: usize) -> &mut Dialler {
        &mut self.diallers[entry]
    }
}

// Entries.
impl AddressBook {
    pub(super) fn new(listed: Vec<PeerEntry>, heartbeat: Duration) -> Self {
        Self { diallers: listed.into_iter().map(Dialler::new).collect(), heartbeat }
    }

    pub(super) fn heartbeat(&self) -> Duration {
        self.heartbeat
    }

    pub(super) fn entries(&self) -> Range<usize> {
        0..self.diallers.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Dialler> {
        self.diallers.iter()
    }

    /// Returns the entry for a `HOST:PORT`.
    pub(super) fn find(&self, address: &str) -> Option<usize> {
        self.iter().position(|dialler| dialler.address() == address)
    }

    /// Whether `--peers` has this address.
    fn is_listed(&self, address: &str) -> bool {
        self.iter().any(|dialler| dialler.is_listed() && dialler.address() == address)
    }

    /// Returns the entry for `address`. A new entry is treated as if `--peers` listed it.
    pub(super) fn find_or_list(&mut self, address: &str) -> usize {
        self.find(address).unwrap_or_else(|| {
            self.diallers.push(Dialler::new(PeerEntry { node: None, address: address.to_owned() }));
            self.diallers.len() - 1
        })
    }

    /// The entry at which a node says that it is. None if there are too many.
    pub(super) fn entry_of_claimed(&mut self, hello: &PeerHello) -> Option<usize> {
        self.find(&hello.advertise).or_else(|| {
            let claimed = self.iter().filter(|dialler| !dialler.is_of_cluster()).count();
            let dialler = Dialler::unlisted(hello.node, hello.advertise.clone(), Vec::new());
            self.add_entry(dialler, claimed < MAX_CLAIMED)
        })
    }

    /// Each member has an entry at its address. One that is not needed any more makes room for another. Gives the
    /// entries that wait to be dialled, and at which no member was expected before.
    pub(super) fn place_members(
        &mut self,
        now: Instant,
        view: &ClusterView,
        effects: &mut Vec<Effect>,
    ) -> Vec<usize> {
        let records = view.membership().configurations.iter().flat_map(Configuration::records);
        let records: Vec<_> =
            records.filter(|record| record.id != view.local_id() && !record.address.is_empty()).collect();
        let noted_at = |address: &str| {
            records.iter().filter(|record| record.address == address).map(|record| record.id).collect()
        };
        let mut expected = Vec::new();
        for (entry, dialler) in self.diallers.iter_mut().enumerate() {
            let had_member = dialler.is_members();
            dialler.set_noted(noted_at(dialler.address()), view.is_member());
            if !had_member && dialler.is_members() && dialler.is_waiting() {
                expected.push(entry);
            }
        }
        for record in &records {
            if self.find(&record.address).is_none() {
                let dialler = Dialler::unlisted(record.id, record.address.clone(), noted_at(&record.address));
                if let Some(entry) = self.add_entry(dialler, true) {
                    self.dial(now, entry, effects);
                }
            }
        }
        expected
    }

    /// An entry that does not stand in `--peers`: in the place of one that is not needed, or a new one if `may_grow`.
    fn add_entry(&mut self, dialler: Dialler, may_grow: bool) -> Option<usize> {
        if let Some(unused) = self.diallers.iter().position(Dialler::is_unused) {
            self.diallers[unused] = dialler;
            return Some(unused);
        }
        (may_grow && self.diallers.len() < MAX_ENTRIES).then(|| {
            self.diallers.push(dialler);
            self.diallers.len() - 1
        })
    }
}

// Dials and their results.
impl AddressBook {
    /// Starts a name lookup for `entry`, if one is due.
    pub(super) fn look_up(&mut self, now: Instant, entry: usize, effects: &mut Vec<Effect>) {
        if self[entry].begin_look_up(now) {
            effects.push(Effect::LookUp(self[entry].address().to_owned()));
        }
    }

    /// Dials an entry and, if it is a name, has it looked up beside that.
    pub(super) fn dial(&mut self, now: Instant, entry: usize, effects: &mut Vec<Effect>) {
        self.look_up(now, entry, effects);
        let addresses = self[entry].addresses();
        if addresses.is_known() {
            effects.push(Effect::Dial(entry));
        } else if !addresses.is_looked_up() {
            effects.push(Effect::DialAfter(entry, LOOK_UP_PAUSE));
        }
    }

    /// Starts or schedules a dial-back at `entry`, unless one is in flight. The next one may start after `pause`.
    pub(super) fn dial_back(
        &mut self,
        now: Instant,
        entry: usize,
        pause: Duration,
        effects: &mut Vec<Effect>,
    ) {
        self.look_up(now, entry, effects);
        effects.extend(self[entry].begin_dial_back(now, pause).map(|delay| match delay {
            Duration::ZERO => Effect::DialBack(entry),
            delay => Effect::DialBackAfter(entry, delay),
        }));
    }

    /// Returns the dial that opened `connection`, if this node opened it.
    pub(super) fn dial_on(&self, connection: ConnectionId) -> Option<Dial> {
        self.iter().filter_map(Dialler::dial).find(|dial| dial.connection == connection)
    }

    /// A dial that has ended is not confirmed any more.
    pub(super) fn end_dial(&mut self, connection: ConnectionId) {
        self.diallers.iter_mut().for_each(|dialler| dialler.end_dial(connection));
    }

    /// Records that the dial with this number has arrived at this node's listener.
    pub(super) fn on_loopback(&mut self, number: DialNumber) {
        self.diallers.iter_mut().for_each(|dialler| dialler.on_loopback(number));
    }

    /// An entry that was dialled has answered.
    pub(super) fn learn(&mut self, view: &ClusterView, entry: usize, hello: &PeerHello) {
        self.note_way(entry, hello.member());
        self[entry].on_handshake(hello.member());
        if !view.is_member() {
            self[entry].set_report(hello);
        }
    }

    /// A node that answered a dial before says something newer, on whatever connection. A later boot
    /// of it may have met fewer than its report says.
    pub(super) fn learn_again(&mut self, hello: &PeerHello) {
        self.diallers.iter_mut().for_each(|dialler| dialler.update_report(hello));
    }

    /// Returns the bootstrap reports of the nodes that this node has dialled.
    pub(super) fn reports(&self) -> impl Iterator<Item = &PeerReport> {
        self.iter().filter_map(Dialler::report)
    }

    /// Discards the bootstrap state of every entry.
    pub(super) fn on_joined(&mut self) {
        self.diallers.iter_mut().for_each(Dialler::on_bootstrapped);
    }

    /// The link to a member leads to this entry.
    pub(super) fn note_way(&mut self, entry: usize, member: Member) {
        for (other, dialler) in self.diallers.iter_mut().enumerate() {
            if other != entry && dialler.node() == Some(member) {
                dialler.on_linked_elsewhere();
            }
        }
    }

    /// Redials `node` after its link was lost. `settled` is whether the link outlived the shortest redial pause.
    pub(super) fn on_link_lost(
        &mut self,
        now: Instant,
        node: Member,
        settled: bool,
        random: &mut StdRng,
        effects: &mut Vec<Effect>,
    ) {
        for entry in self.entries() {
            let dialler = &mut self.diallers[entry];
            if dialler.node() != Some(node) {
                if dialler.is_waiting_fallback() {
                    // As long as all were linked, it was seldom looked at.
                    effects.push(Effect::DialAfter(entry, MAX_PAUSE));
                }
                continue;
            }
            let is_wanted = dialler.on_link_lost(settled);
            if is_wanted || dialler.is_waiting() {
                // Drawn in any case: a second loss soon after this one shall not be redialled at once again.
                let pause = dialler.next_pause(self.heartbeat, random);
                match is_wanted {
                    true => self.dial(now, entry, effects),
                    false => effects.push(Effect::DialAfter(entry, pause)),
                }
            }
        }
    }

    /// Schedules a redial of `node` after this node has rejected it: a later log entry may make it a member again.
    pub(super) fn on_link_dropped(&mut self, node: Member, random: &mut StdRng, effects: &mut Vec<Effect>) {
        for (entry, dialler) in self.diallers.iter_mut().enumerate() {
            if dialler.node() == Some(node) && dialler.end_rest() {
                effects.push(Effect::DialAfter(entry, dialler.next_pause(self.heartbeat, random)));
            }
        }
    }

    /// Builds the response to another node's dial-back: the dials that this node made and may have meant for that node.
    pub(super) fn confirmation(&mut self, view: &ClusterView, dial_back: &DialBack) -> Confirmation {
        let is_listed = self.is_listed(&dial_back.advertise);
        self.diallers.iter_mut().for_each(|dialler| dialler.note_misled_dial(dial_back, is_listed));
        let is_confirmed = |number: &DialNumber| {
            let entry =
                self.iter().position(|dialler| dialler.dial().is_some_and(|dial| dial.number == *number));
            entry.is_some_and(|entry| self.may_lead_to(view, entry, dial_back.node, &dial_back.advertise))
        };
        let identity = view.identity();
        Confirmation {
            node: identity.node,
            incarnation: identity.incarnation,
            boot: identity.boot,
            dials: dial_back.dials.iter().copied().filter(is_confirmed).collect(),
        }
    }
}

// Where a member may be.
impl AddressBook {
    /// Where else this node may be.
    pub(super) fn elsewhere(&self, view: &ClusterView, id: NodeId) -> AlternateAddresses {
        let all = self.noted_for(id).map(|dialler| elsewhere_by(view, id, dialler.seen()));
        all.min().unwrap_or(AlternateAddresses::Anywhere)
    }

    /// Refuses a member that answers a dial at this entry, while it may still be where the log has it.
    pub(super) fn check_place(
        &mut self,
        view: &ClusterView,
        entry: usize,
        member: Member,
    ) -> Result<(), Reject> {
        let id = member.id;
        if !view.is_member() || self[entry].is_noted(id) || self.elsewhere(view, id) != AlternateAddresses::No
        {
            return Ok(());
        }
        self[entry].on_other_way(member);
        // The other end takes this connection for a link already, and must be told.
        let message = format!("node {id} is looked for at its address in the log first");
        Err(Reject::new(RejectReason::Early, message))
    }

    /// Returns whether dial-backs made since `since` show that node `id` has left every address that the log has for it.
    pub(super) fn has_left(&self, view: &ClusterView, id: NodeId, since: Instant) -> bool {
        self.noted_for(id).all(|dialler| {
            let seen = dialler.dial_back_queue().found_since(since);
            seen.is_some_and(|seen| elsewhere_by(view, id, seen) == AlternateAddresses::Anywhere)
        })
    }

    /// Whether a dial of this entry may lead to a node that others reach at `advertise`: not if `--peers`
    /// gives the entry to another one or has that address elsewhere, and not if another member was
    /// found where this dial leads since this node started. A member may always be where it says and where
    /// the log has it, whatever `--peers` says.
    pub(super) fn may_lead_to(
        &self,
        view: &ClusterView,
        entry: usize,
        node: NodeId,
        advertise: &str,
    ) -> bool {
        let dialler = &self[entry];
        if view.has_joined() && (dialler.address() == advertise || self[entry].is_noted(node)) {
            return true;
        }
        let found = dialler.found().filter(|found| view.is_member() && view.membership().has(*found));
        let is_elsewhere = dialler.address() != advertise && self.is_listed(advertise);
        dialler.expected().or(found.map(|found| found.id)).is_none_or(|known| known == node) && !is_elsewhere
    }

    /// Whether this node was looked for at an address, and not found.
    pub(super) fn is_missing_at(&self, address: &str, member: Member) -> bool {
        self.find(address).is_some_and(|entry| {
            ![ProbeResult::Unknown, ProbeResult::Node(member)].contains(&self[entry].seen())
        })
    }

    /// The entries at which the log has a node.
    fn noted_for(&self, id: NodeId) -> impl Iterator<Item = &Dialler> {
        self.iter().filter(move |dialler| dialler.is_noted(id))
    }
}

/// Returns where else node `id` may be, given what was seen at one address that the log has for it.
fn elsewhere_by(view: &ClusterView, id: NodeId, seen: ProbeResult) -> AlternateAddresses {
    match seen {
        ProbeResult::ConnectionRefused => AlternateAddresses::Anywhere,
        ProbeResult::Node(other) if other.id != id || !view.membership().has(other) => {
            AlternateAddresses::Anywhere
        }
        ProbeResult::NoResponse if !view.has_leader() => AlternateAddresses::Listed,
        ProbeResult::Unknown | ProbeResult::Node(_) | ProbeResult::NoResponse => AlternateAddresses::No,
    }
}
