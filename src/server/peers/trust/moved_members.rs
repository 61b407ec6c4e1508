//! The addresses of other nodes, and the rules for when a member is trusted at a new address.
//!
//! A clone of a member's data directory has the same ID, incarnation and key, and two processes
//! that act as one member could elect two leaders. Only the address distinguishes them. A member is
//! therefore trusted at another address only once its address in the log **refuses connections or
//! leads to a different node**. With TLS, a different node is recognised only if its certificate is
//! valid for the address in the log. Otherwise the handshake fails, which counts as no response.
//!
//! If the address in the log does not respond at all, the network may be partitioned, so an
//! operator must have approved the move. While a leader is known, that approval arrives in the log.
//! A node without a leader may have missed the approval. It therefore also trusts the addresses in
//! `--peers`, and an address that the moved member's own, newer log records.
//!
//! When a connection arrives from a new address, the member's address in the log is resolved and
//! checked again. An earlier check is not enough: the member may have been stopped for cloning, and
//! restarted since.
//!
//! A member may also stay in place and advertise a new host name. Its link still uses the old name,
//! while a dial-back (a verifying connection) tests the new name. Once the member responds there,
//! the leader records the new name.
//!
//! An address is not reserved for the member that the log lists there. A member that has moved may
//! be at the address of another member, which may itself have moved or failed.
//!
//! A node whose key is unknown could be any process, so it is trusted only at its address in the
//! log. There is one exception: as a last resort, a node that is [cut off](AddressBook::is_cut_off)
//! accepts a node that knows the cluster's secret.

use std::ops::{Index, IndexMut, Range};

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::NodeId;
use kvstore_core::wire::MAX_MEMBERS;
use kvstore_core::wire::entry::{Configuration, Member};
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{
    Confirmation, ConnectionResult, DialBack, DialNumber, PeerHello, Reject, RejectReason,
};
use rand::rngs::StdRng;

use super::addresses::{LOOK_UP_PAUSE, ProbeResult};
use super::cluster_view::ClusterView;
use super::dialler::{Dial, Dialler, MAX_PAUSE};
use super::{Effect, PeerEntry};

/// The maximum size to which the address book grows. It holds `--peers`, the members' addresses,
/// and addresses that moved nodes advertise.
const MAX_ENTRIES: usize = 4 * MAX_MEMBERS;
/// The maximum number of address book entries for addresses that a node advertised in its hello,
/// but that are neither in `--peers` nor in the log.
const MAX_CLAIMED: usize = 16;

/// Where a member may be trusted in addition to its address in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AlternateAddresses {
    /// The member is trusted only at its address in the log.
    No,
    /// The member is also trusted at the addresses in `--peers`.
    Listed,
    /// The member is also trusted at the addresses in `--peers` and at the address that it
    /// advertises.
    Anywhere,
}

/// Every address at which this node looks for other nodes: from `--peers`, from the log, or from a
/// hello.
///
/// An *entry* is one address, identified by its index in the book. Timers and connections store
/// that index, so entries are reused but never removed.
///
/// Invariants:
///
/// * At most [`MAX_ENTRIES`] entries are not from `--peers`, however many hellos arrive.
/// * No entry lists this node itself among the members that the log records at the entry's address.
/// * Once this node is a member, no entry keeps the hello in which another node reported its
///   bootstrap progress.
#[derive(Debug)]
pub(super) struct AddressBook {
    pub(super) diallers: Vec<Dialler>,
    /// The heartbeat interval, which scales the pauses between dials.
    pub(super) heartbeat: Duration,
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

// Finding and adding entries.
impl AddressBook {
    pub(super) fn new(listed: Vec<PeerEntry>, heartbeat: Duration) -> Self {
        Self { diallers: listed.into_iter().map(Dialler::new).collect(), heartbeat }
    }

    pub(super) fn entries(&self) -> Range<usize> {
        0..self.diallers.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Dialler> {
        self.diallers.iter()
    }

    /// Returns the index of the entry for a `HOST:PORT`, or `None` if the address book does not
    /// contain it.
    pub(super) fn find(&self, address: &str) -> Option<usize> {
        self.iter().position(|dialler| dialler.address() == address)
    }

    /// Returns whether `address` is in `--peers`.
    fn is_listed(&self, address: &str) -> bool {
        self.iter().any(|dialler| dialler.is_listed && dialler.address() == address)
    }

    /// Returns the index of the entry for `address`, adding one if needed. A new entry is treated
    /// as if `--peers` listed it.
    pub(super) fn find_or_list(&mut self, address: &str) -> usize {
        self.find(address).unwrap_or_else(|| {
            self.diallers.push(Dialler::new(PeerEntry { node: None, address: address.to_owned() }));
            self.diallers.len() - 1
        })
    }

    /// Returns the entry for the address that `hello` advertises, adding it if needed. Returns
    /// `None` if the book is full.
    pub(super) fn entry_of_claimed(&mut self, hello: &PeerHello) -> Option<usize> {
        self.find(&hello.advertise).or_else(|| {
            let claimed = self.iter().filter(|dialler| !dialler.is_of_cluster()).count();
            let dialler = Dialler::unlisted(hello.node, hello.advertise.clone(), Vec::new());
            self.add_entry(dialler, claimed < MAX_CLAIMED)
        })
    }

    /// Adds the members' addresses from `ClusterView::trusted_records` to the book, and dials the
    /// new ones. Returns the existing entries that have just been assigned a member and are waiting
    /// to be dialled.
    pub(super) fn place_members(
        &mut self,
        now: Instant,
        view: &ClusterView,
        effects: &mut Vec<Effect>,
    ) -> Vec<usize> {
        let others = view.trusted_records().filter(|record| record.id != view.local_id());
        let places =
            Vec::from_iter(others.flat_map(|record| record.addresses().map(|at| (record.id, at))));
        let noted_at = |address: &str| {
            places.iter().filter(|(_, at)| *at == address).map(|(id, _)| *id).collect()
        };
        let mut expected = Vec::new();
        for (entry, dialler) in self.diallers.iter_mut().enumerate() {
            let had_member = dialler.has_logged_member();
            dialler.set_noted(noted_at(dialler.address()), view.is_member());
            if !had_member && dialler.has_logged_member() && dialler.is_waiting() {
                expected.push(entry);
            }
        }
        for &(id, address) in &places {
            if self.find(address).is_none() {
                let dialler = Dialler::unlisted(id, address.to_owned(), noted_at(address));
                if let Some(entry) = self.add_entry(dialler, true) {
                    self.dial(now, entry, effects);
                }
            }
        }
        expected
    }

    /// Adds an entry that is not in `--peers`, reusing an unused entry if possible. Returns its
    /// index, or `None` if the address book would have to grow but is full or `may_grow` is false.
    fn add_entry(&mut self, dialler: Dialler, may_grow: bool) -> Option<usize> {
        if let Some(unused) = self.diallers.iter().position(Dialler::is_unused) {
            self.diallers[unused] = dialler;
            return Some(unused);
        }
        if !may_grow || self.diallers.len() >= MAX_ENTRIES {
            return None;
        }
        self.diallers.push(dialler);
        Some(self.diallers.len() - 1)
    }
}

// Starting dials and handling their results.
impl AddressBook {
    /// Starts a name lookup for `entry`, if one is due.
    pub(super) fn look_up(&mut self, now: Instant, entry: usize, effects: &mut Vec<Effect>) {
        if self[entry].addresses.begin_look_up(now) {
            effects.push(Effect::LookUp(self[entry].address().to_owned()));
        }
    }

    /// Dials `entry` if it has a known socket address. If the entry is a host name, also starts a
    /// DNS lookup in parallel.
    pub(super) fn dial(&mut self, now: Instant, entry: usize, effects: &mut Vec<Effect>) {
        self.look_up(now, entry, effects);
        let addresses = &self[entry].addresses;
        if addresses.is_known() {
            effects.push(Effect::Dial(entry));
        } else if !addresses.is_looked_up() {
            effects.push(Effect::DialAfter(entry, LOOK_UP_PAUSE));
        }
    }

    /// Starts or schedules a dial-back to `entry`, unless one is pending. `pause` is the minimum
    /// time until the following dial-back.
    pub(super) fn dial_back(
        &mut self,
        now: Instant,
        entry: usize,
        pause: Duration,
        effects: &mut Vec<Effect>,
    ) {
        self.look_up(now, entry, effects);
        let dialler = &mut self[entry];
        match dialler.dial_back_queue.begin(now, pause, &dialler.addresses) {
            Some(Duration::ZERO) => effects.push(Effect::DialBack(entry)),
            Some(delay) => effects.push(Effect::DialBackAfter(entry, delay)),
            None => {}
        }
    }

    /// Returns the dial that opened `connection`, if this node opened it.
    pub(super) fn dial_on(&self, connection: ConnectionId) -> Option<Dial> {
        self.iter().filter_map(Dialler::dial).find(|dial| dial.connection == connection)
    }

    /// Forgets the dial that opened `connection`. If another node later asks whether this node made
    /// that dial, this node no longer confirms it.
    pub(super) fn end_dial(&mut self, connection: ConnectionId) {
        for dialler in &mut self.diallers {
            dialler.end_dial(connection);
        }
    }

    /// Updates what a node has reported about its bootstrap progress, using a newer hello from any
    /// connection. After a restart, the node may have reached fewer nodes than it reported before.
    pub(super) fn learn_again(&mut self, hello: &PeerHello) {
        for dialler in &mut self.diallers {
            dialler.update_report(hello);
        }
    }

    /// Returns the bootstrap reports received from the nodes that this node has dialled.
    pub(super) fn reports(&self) -> impl Iterator<Item = &PeerHello> {
        self.iter().filter_map(|dialler| dialler.report.as_ref())
    }

    /// Records that the link to `member` goes through `entry`. Marks the other entries at which the
    /// member was seen. The member may have left those addresses, so a refused connection there
    /// does not prove that it has exited.
    pub(super) fn note_link_entry(&mut self, entry: usize, member: Member) {
        for (other, dialler) in self.diallers.iter_mut().enumerate() {
            if other != entry && dialler.node() == Some(member) {
                dialler.is_linked_elsewhere = true;
            }
        }
    }

    /// Redials `node` after its link was lost. `settled` is whether the link lasted at least the
    /// shortest redial pause, in which case the backoff is reset.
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
                    // The lost member may have moved to this `--peers` address. The address was
                    // dialled only rarely while all members were connected, so dial it sooner.
                    effects.push(Effect::DialAfter(entry, MAX_PAUSE));
                }
                continue;
            }
            let is_wanted = dialler.on_link_lost(settled);
            if is_wanted || dialler.is_waiting() {
                // Advance the backoff even when dialling immediately, so that a link that is soon
                // lost again is redialled only after a pause.
                let pause = dialler.next_pause(self.heartbeat, random);
                if is_wanted {
                    self.dial(now, entry, effects);
                } else {
                    effects.push(Effect::DialAfter(entry, pause));
                }
            }
        }
    }

    /// Schedules a redial of `node` after this node has rejected it, because a later log entry may
    /// make it a member again.
    pub(super) fn on_link_dropped(
        &mut self,
        node: Member,
        random: &mut StdRng,
        effects: &mut Vec<Effect>,
    ) {
        for (entry, dialler) in self.diallers.iter_mut().enumerate() {
            if dialler.node() == Some(node) && dialler.end_rest() {
                effects.push(Effect::DialAfter(entry, dialler.next_pause(self.heartbeat, random)));
            }
        }
    }

    /// Builds the response to a dial-back, in which another node asks which of the listed dials
    /// came from this node. A dial is confirmed only if this node made it and may have intended it
    /// for the asking node.
    pub(super) fn confirmation(
        &mut self,
        view: &ClusterView,
        dial_back: &DialBack,
    ) -> Confirmation {
        let DialBack { node, advertise, dials } = dial_back;
        let is_listed = self.is_listed(advertise);
        for dialler in &mut self.diallers {
            dialler.note_misled_dial(dial_back, is_listed);
        }
        let is_confirmed = |number: &DialNumber| {
            let mut made = self.iter().filter_map(|dialler| Some((dialler, dialler.dial()?)));
            let Some((dialler, dial)) = made.find(|(_, dial)| dial.number == *number) else {
                return false;
            };
            // Confirm only a dial to an address where the asking node may be. Without TLS, a
            // process at a former member's address could otherwise relay this node's handshake, and
            // be accepted as this node.
            let may_be_there = is_expected(view, dialler, *node)
                || dialler.address() == advertise
                || advertise.parse() == Ok(dial.address)
                || self.vacated(view, *node) != AlternateAddresses::No;
            may_be_there && self.may_lead_to(view, dialler, *node, advertise)
        };
        let identity = &view.identity;
        Confirmation {
            node: identity.node,
            incarnation: identity.incarnation,
            boot: identity.boot,
            dials: dials.iter().copied().filter(is_confirmed).collect(),
        }
    }
}

// Deciding at which addresses a member is trusted.
impl AddressBook {
    /// Returns where `member` may be trusted in addition to its address in the log.
    pub(super) fn elsewhere(&self, view: &ClusterView, member: Member) -> AlternateAddresses {
        let at_most = match view.key_of(member) {
            Some(_) => AlternateAddresses::Anywhere,
            None if self.is_cut_off(view) => AlternateAddresses::Listed,
            None => AlternateAddresses::No,
        };
        self.vacated(view, member.id).min(at_most)
    }

    /// Returns where else node `id` may be, judging only by what was seen at its addresses in the
    /// log.
    pub(super) fn vacated(&self, view: &ClusterView, id: NodeId) -> AlternateAddresses {
        let all = self.noted_for(id).map(|dialler| elsewhere_by(view, id, dialler.seen));
        all.min().unwrap_or(AlternateAddresses::Anywhere)
    }

    /// Returns whether the sender of `hello` may be trusted at the address that it advertises,
    /// although the log has a different one. The caller must have checked the sender's key.
    pub(super) fn may_follow(&self, view: &ClusterView, hello: &PeerHello) -> bool {
        let vacated = self.vacated(view, hello.node);
        view.key_of(hello.member()).is_some()
            && (vacated == AlternateAddresses::Anywhere
                || vacated == AlternateAddresses::Listed && is_missed_move(view, hello))
    }

    /// Returns whether this node has no leader, and most of the other voters have left their
    /// addresses or have ended a dial with a rejection. They may all have been replaced, so that no
    /// known member is left to introduce the current ones.
    pub(super) fn is_cut_off(&self, view: &ClusterView) -> bool {
        let voters =
            view.membership.configurations.last().into_iter().flat_map(Configuration::voters);
        let others = voters.filter(|voter| *voter != view.local_member());
        let (there, gone): (Vec<_>, Vec<_>) = others.partition(|voter| {
            self.vacated(view, voter.id) == AlternateAddresses::No
                && !self.noted_for(voter.id).any(Dialler::is_rejected)
        });
        !view.has_leader && gone.len() > there.len()
    }

    /// Returns whether the sender of `hello` advertises an address that the log has for it. It is
    /// then trusted only at those addresses, whatever was seen there while it was down. Without
    /// TLS, a process at another address could otherwise relay the handshake of a member that has
    /// just restarted.
    pub(super) fn has_stayed(&self, hello: &PeerHello) -> bool {
        self.noted_for(hello.node).any(|dialler| dialler.address() == hello.advertise)
    }

    /// Rejects a member that responded at `entry` if the log has a different address for it and the
    /// member may still be running there. The responder could be a clone of that member.
    pub(super) fn check_place(
        &mut self,
        view: &ClusterView,
        entry: usize,
        hello: &PeerHello,
    ) -> ConnectionResult {
        let member = hello.member();
        let id = member.id;
        let may_have_moved =
            !self.has_stayed(hello) && self.elsewhere(view, member) != AlternateAddresses::No;
        if is_expected(view, &self[entry], id) || may_have_moved {
            return Ok(());
        }
        self[entry].on_member_at_other_address(member);
        // The remote node already considers this connection established, so it needs an explicit
        // rejection.
        let message = format!(
            "node {} has a different address in the log, which is checked first",
            view.label(id)
        );
        Err(Reject::new(RejectReason::Early, message))
    }

    /// Returns whether the sender of `hello`, which has responded at `entry`, was found to have
    /// left every address that the log has for it. Only dial-backs made since `since` count. Older
    /// results suffice if a leader has recorded the address of `entry`, because a dial-back to an
    /// unresponsive address can take longer than a connection may wait.
    pub(super) fn has_left(
        &self,
        view: &ClusterView,
        entry: usize,
        hello: &PeerHello,
        since: Instant,
    ) -> bool {
        if self[entry].address() == hello.advertise && is_missed_move(view, hello) {
            return self.may_follow(view, hello);
        }
        self.noted_for(hello.node).all(|dialler| {
            let seen = dialler.dial_back_queue.found_since(since);
            seen.is_some_and(|seen| {
                elsewhere_by(view, hello.node, seen) == AlternateAddresses::Anywhere
            })
        })
    }

    /// Returns whether a dial of `dialler` may legitimately reach `node`, which advertises
    /// `advertise`.
    ///
    /// Once this node is in a cluster, a node's advertised address and its address in the log are
    /// always accepted. Otherwise the result is `false` if the entry is assigned to another node,
    /// if `advertise` is a different entry in `--peers`, or if another member has responded at the
    /// dialled address.
    pub(super) fn may_lead_to(
        &self,
        view: &ClusterView,
        dialler: &Dialler,
        node: NodeId,
        advertise: &str,
    ) -> bool {
        if view.has_joined() && (dialler.address() == advertise || dialler.is_noted(node)) {
            return true;
        }
        let found = dialler.found().filter(|found| view.is_member() && view.membership.has(*found));
        let is_elsewhere = dialler.address() != advertise && self.is_listed(advertise);
        dialler.expected().or(found.map(|found| found.id)).is_none_or(|known| known == node)
            && !is_elsewhere
    }

    /// Returns whether the latest attempt to reach `address` failed or reached a node other than
    /// `member`.
    pub(super) fn is_missing_at(&self, address: &str, member: Member) -> bool {
        self.find(address).is_some_and(|entry| {
            ![ProbeResult::Unknown, ProbeResult::Node(member)].contains(&self[entry].seen)
        })
    }

    /// Returns the entries whose address the log records for node `id`.
    fn noted_for(&self, id: NodeId) -> impl Iterator<Item = &Dialler> {
        self.iter().filter(move |dialler| dialler.is_noted(id))
    }
}

/// Returns whether node `id` is trusted at `dialler`'s address without any sign that it has moved.
fn is_expected(view: &ClusterView, dialler: &Dialler, id: NodeId) -> bool {
    !view.is_member() || dialler.is_noted(id)
}

/// Returns whether this node has missed a move of the sender of `hello`. That is so if the sender's
/// log lists it at its advertised address, and reaches beyond this node's latest configuration: a
/// leader has then recorded that address later. An only voter is excluded, because its clone could
/// record its own address.
fn is_missed_move(view: &ClusterView, hello: &PeerHello) -> bool {
    !hello.has_moved
        && hello.last_index > view.membership.configured_at()
        && hello
            .committed_voters
            .as_ref()
            .is_some_and(|committed| committed.voters != [hello.member()])
}

/// Returns where else member `id` may be trusted, given what was seen at one of its addresses in
/// the log.
fn elsewhere_by(view: &ClusterView, id: NodeId, seen: ProbeResult) -> AlternateAddresses {
    match seen {
        ProbeResult::ConnectionRefused => AlternateAddresses::Anywhere,
        ProbeResult::Node(other) if other.id != id || !view.membership.has(other) => {
            AlternateAddresses::Anywhere
        }
        ProbeResult::NoResponse if !view.has_leader => AlternateAddresses::Listed,
        ProbeResult::Unknown | ProbeResult::Node(_) | ProbeResult::NoResponse => {
            AlternateAddresses::No
        }
    }
}

impl AddressBook {
    /// Asserts the invariants that are listed on the struct.
    pub(super) fn check_invariants(&self, view: &ClusterView) {
        let unlisted = self.iter().filter(|dialler| !dialler.is_listed).count();
        assert!(unlisted <= MAX_ENTRIES, "the address book has {unlisted} unlisted entries");
        for dialler in self.iter() {
            let at = dialler.address();
            assert!(!dialler.is_noted(view.local_id()), "this node looks for itself at {at}");
            assert!(!view.is_member() || dialler.report.is_none(), "a member has a report of {at}");
            dialler.addresses.check_invariants();
        }
    }
}
