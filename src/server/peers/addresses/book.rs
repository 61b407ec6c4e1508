//! The addresses at which this node looks for other nodes.

use std::ops::{Index, IndexMut, Range};

use kvstore_core::time::{Duration, Instant};
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::PeerHello;
use kvstore_wire::MAX_MEMBERS;
use kvstore_wire::entry::Member;
use rand::rngs::StdRng;

use super::MAX_PAUSE;
use super::dialler::{Dial, Dialler};
use super::dns::LOOK_UP_PAUSE;
use super::peers_flag::PeerEntry;
use crate::server::peers::effect::Effect;
use crate::server::peers::identity::ClusterView;

/// The maximum size to which the address book grows. It holds `--peers`, the members' addresses,
/// and addresses that moved nodes advertise.
const MAX_DIALLERS: usize = 4 * MAX_MEMBERS;
/// The maximum number of diallers for addresses that a node advertised in its hello, but that are
/// neither in `--peers` nor in the log.
const MAX_CLAIMED: usize = 16;

/// Every address at which this node looks for other nodes: from `--peers`, from the log, or from a
/// hello.
///
/// Each address has a [`Dialler`], whose index in the book is its *slot*. Timers and connections
/// store slots, so a slot is reused but never removed.
///
/// Invariants:
///
/// * At most [`MAX_DIALLERS`] diallers are not from `--peers`, however many hellos arrive.
/// * No dialler lists this node itself among the members that the log records at its address.
/// * Once this node is a member, no dialler keeps the hello in which another node reported its
///   bootstrap progress.
#[derive(Debug)]
pub(crate) struct AddressBook {
    pub(crate) diallers: Vec<Dialler>,
    /// The heartbeat interval, which scales the pauses between dials.
    pub(crate) heartbeat: Duration,
}

impl Index<usize> for AddressBook {
    type Output = Dialler;

    fn index(&self, slot: usize) -> &Dialler {
        &self.diallers[slot]
    }
}

impl IndexMut<usize> for AddressBook {
    fn index_mut(&mut self, slot: usize) -> &mut Dialler {
        &mut self.diallers[slot]
    }
}

// Finding and adding diallers.
impl AddressBook {
    pub(crate) fn new(listed: Vec<PeerEntry>, heartbeat: Duration) -> Self {
        Self { diallers: listed.into_iter().map(Dialler::new).collect(), heartbeat }
    }

    pub(crate) fn slots(&self) -> Range<usize> {
        0..self.diallers.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Dialler> {
        self.diallers.iter()
    }

    /// Returns the slot of a `HOST:PORT`, or `None` if the address book does not contain it.
    pub(crate) fn find(&self, address: &str) -> Option<usize> {
        self.iter().position(|dialler| dialler.address() == address)
    }

    /// Returns whether `address` is in `--peers`.
    pub(crate) fn is_listed(&self, address: &str) -> bool {
        self.iter().any(|dialler| dialler.is_listed && dialler.address() == address)
    }

    /// Returns the slot of `address`, adding it if needed. A new address is treated as if `--peers`
    /// listed it.
    pub(crate) fn find_or_list(&mut self, address: &str) -> usize {
        self.find(address).unwrap_or_else(|| {
            self.diallers.push(Dialler::new(PeerEntry { node: None, address: address.to_owned() }));
            self.diallers.len() - 1
        })
    }

    /// Returns the slot of the address that `hello` advertises, adding it if needed. Returns `None`
    /// if the book is full.
    pub(crate) fn slot_of_claimed(&mut self, hello: &PeerHello) -> Option<usize> {
        self.find(&hello.advertise).or_else(|| {
            let claimed = self.iter().filter(|dialler| !dialler.is_of_cluster()).count();
            let dialler = Dialler::unlisted(hello.node, hello.advertise.clone(), Vec::new());
            self.add_dialler(dialler, claimed < MAX_CLAIMED)
        })
    }

    /// Adds the members' addresses from `ClusterView::trusted_records` to the book, and dials the
    /// new ones. Returns the existing slots that have just been assigned a member and are waiting
    /// to be dialled.
    pub(crate) fn place_members(
        &mut self,
        now: Instant,
        view: &ClusterView,
        effects: &mut Vec<Effect>,
    ) -> Vec<usize> {
        let others = view.trusted_records().filter(|record| record.id != view.local_id());
        let places =
            Vec::from_iter(others.flat_map(|record| record.addresses().map(|at| (record.id, at))));
        let recorded_at = |address: &str| {
            places.iter().filter(|(_, at)| *at == address).map(|(id, _)| *id).collect()
        };
        let mut expected = Vec::new();
        for (slot, dialler) in self.diallers.iter_mut().enumerate() {
            let had_member = dialler.has_recorded_member();
            dialler.set_recorded(recorded_at(dialler.address()), view.is_member());
            if !had_member && dialler.has_recorded_member() && dialler.is_waiting() {
                expected.push(slot);
            }
        }
        for &(id, address) in &places {
            if self.find(address).is_none() {
                let dialler = Dialler::unlisted(id, address.to_owned(), recorded_at(address));
                if let Some(slot) = self.add_dialler(dialler, true) {
                    self.dial(now, slot, effects);
                }
            }
        }
        expected
    }

    /// Adds a dialler that is not in `--peers`, reusing an unused slot if possible. Returns its
    /// slot, or `None` if the address book would have to grow but is full or `may_grow` is false.
    fn add_dialler(&mut self, dialler: Dialler, may_grow: bool) -> Option<usize> {
        if let Some(unused) = self.diallers.iter().position(Dialler::is_unused) {
            self.diallers[unused] = dialler;
            return Some(unused);
        }
        if !may_grow || self.diallers.len() >= MAX_DIALLERS {
            return None;
        }
        self.diallers.push(dialler);
        Some(self.diallers.len() - 1)
    }
}

// Starting dials and handling their results.
impl AddressBook {
    /// Starts a name lookup for `slot`, if one is due.
    pub(crate) fn look_up(&mut self, now: Instant, slot: usize, effects: &mut Vec<Effect>) {
        if self[slot].addresses.begin_look_up(now) {
            effects.push(Effect::LookUp(self[slot].address().to_owned()));
        }
    }

    /// Dials `slot` if it has a known socket address. If its address is a host name, also starts a
    /// DNS lookup in parallel.
    pub(crate) fn dial(&mut self, now: Instant, slot: usize, effects: &mut Vec<Effect>) {
        self.look_up(now, slot, effects);
        let addresses = &self[slot].addresses;
        if addresses.is_known() {
            effects.push(Effect::Dial(slot));
        } else if !addresses.is_looked_up() {
            effects.push(Effect::DialAfter(slot, LOOK_UP_PAUSE));
        }
    }

    /// Starts or schedules a dial-back to `slot`, unless one is pending. `pause` is the minimum
    /// time until the following dial-back.
    pub(crate) fn dial_back(
        &mut self,
        now: Instant,
        slot: usize,
        pause: Duration,
        effects: &mut Vec<Effect>,
    ) {
        self.look_up(now, slot, effects);
        let dialler = &mut self[slot];
        match dialler.dial_back_queue.begin(now, pause, &dialler.addresses) {
            Some(Duration::ZERO) => effects.push(Effect::DialBack(slot)),
            Some(delay) => effects.push(Effect::DialBackAfter(slot, delay)),
            None => {}
        }
    }

    /// Returns the dial that opened `connection`, if this node opened it.
    pub(crate) fn dial_on(&self, connection: ConnectionId) -> Option<Dial> {
        self.iter().filter_map(Dialler::dial).find(|dial| dial.connection == connection)
    }

    /// Forgets the dial that opened `connection`. If another node later asks whether this node made
    /// that dial, this node no longer confirms it.
    pub(crate) fn end_dial(&mut self, connection: ConnectionId) {
        for dialler in &mut self.diallers {
            dialler.end_dial(connection);
        }
    }

    /// Updates what a node has reported about its bootstrap progress, using a newer hello from any
    /// connection. After a restart, the node may have reached fewer nodes than it reported before.
    pub(crate) fn learn_again(&mut self, hello: &PeerHello) {
        for dialler in &mut self.diallers {
            dialler.update_report(hello);
        }
    }

    /// Returns the bootstrap reports received from the nodes that this node has dialled.
    pub(crate) fn reports(&self) -> impl Iterator<Item = &PeerHello> {
        self.iter().filter_map(|dialler| dialler.report.as_ref())
    }

    /// Records that the link to `member` goes through `slot`. Marks the other addresses at which
    /// the member was seen. The member may have left those addresses, so a refused connection there
    /// does not prove that it has exited.
    pub(crate) fn note_link_slot(&mut self, slot: usize, member: Member) {
        for (other, dialler) in self.diallers.iter_mut().enumerate() {
            if other != slot && dialler.node() == Some(member) {
                dialler.is_linked_elsewhere = true;
            }
        }
    }

    /// Redials `node` after its link was lost. `settled` is whether the link lasted at least the
    /// shortest redial pause, in which case the backoff is reset.
    pub(crate) fn on_link_lost(
        &mut self,
        now: Instant,
        node: Member,
        settled: bool,
        random: &mut StdRng,
        effects: &mut Vec<Effect>,
    ) {
        for slot in self.slots() {
            let dialler = &mut self.diallers[slot];
            if dialler.node() != Some(node) {
                if dialler.is_waiting_fallback() {
                    // The lost member may have moved to this `--peers` address. The address was
                    // dialled only rarely while all members were connected, so dial it sooner.
                    effects.push(Effect::DialAfter(slot, MAX_PAUSE));
                }
                continue;
            }
            let is_wanted = dialler.on_link_lost(settled);
            if is_wanted || dialler.is_waiting() {
                // Advance the backoff even when dialling immediately, so that a link that is soon
                // lost again is redialled only after a pause.
                let pause = dialler.next_pause(self.heartbeat, random);
                if is_wanted {
                    self.dial(now, slot, effects);
                } else {
                    effects.push(Effect::DialAfter(slot, pause));
                }
            }
        }
    }

    /// Schedules a redial of `node` after this node has rejected it, because a later log entry may
    /// make it a member again.
    pub(crate) fn on_link_dropped(
        &mut self,
        node: Member,
        random: &mut StdRng,
        effects: &mut Vec<Effect>,
    ) {
        for (slot, dialler) in self.diallers.iter_mut().enumerate() {
            if dialler.node() == Some(node) && dialler.end_rest() {
                effects.push(Effect::DialAfter(slot, dialler.next_pause(self.heartbeat, random)));
            }
        }
    }
}

impl AddressBook {
    /// Asserts the invariants that are listed on the struct.
    pub(crate) fn check_invariants(&self, view: &ClusterView) {
        let unlisted = self.iter().filter(|dialler| !dialler.is_listed).count();
        assert!(unlisted <= MAX_DIALLERS, "the address book has {unlisted} unlisted entries");
        for dialler in self.iter() {
            let at = dialler.address();
            assert!(
                !dialler.is_recorded_for(view.local_id()),
                "this node looks for itself at {at}"
            );
            assert!(!view.is_member() || dialler.report.is_none(), "a member has a report of {at}");
            dialler.addresses.check_invariants();
        }
    }
}
