//! How [`Peers`] decides when to dial, and handles the result of a dial.

use std::net::SocketAddr;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::NodeId;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::DialNumber;
use kvstore_wire::entry::Member;
use rand::RngExt;

use super::Peers;
use crate::server::peers::addresses::{Dial, DialFailure, ProbeResult, min_pause};
use crate::server::peers::effect::Effect;
use crate::server::peers::trust::AlternateAddresses;

/// How often to check whether an address that needs no dial now needs one. Examples are an extra
/// address in `--peers` while all members are connected, and a host name that points to this node.
pub(super) const IDLE_PAUSE: Duration = Duration::from_secs(10);

impl Peers {
    /// Handles the redial timer of `slot`, and dials it if that is still needed.
    pub fn on_dial_timer(&mut self, now: Instant, slot: usize) {
        let dialler = &self.book[slot];
        let linked = dialler.node().is_some_and(|node| self.links.is_linked(node));
        let met = self.is_member() || dialler.report.is_some();
        if linked && met && !(dialler.is_linked_elsewhere && self.has_unlinked_member_at(slot)) {
            self.book[slot].rest();
        } else if !self.is_worth_a_dial(slot) {
            self.effects.push(Effect::DialAfter(slot, IDLE_PAUSE));
        } else if dialler.is_waiting() {
            self.book.dial(now, slot, &mut self.effects);
        } else if dialler.is_local() {
            self.book.look_up(now, slot, &mut self.effects);
            self.effects.push(Effect::DialAfter(slot, IDLE_PAUSE));
        }
    }

    /// Handles the result of the DNS lookup for `address`.
    pub fn on_looked_up(
        &mut self,
        now: Instant,
        address: &str,
        found: &Result<Vec<SocketAddr>, String>,
    ) {
        for slot in self.book.slots() {
            let dialler = &mut self.book[slot];
            if dialler.address() != address {
                continue;
            }
            let has_new = dialler.on_looked_up(found.clone());
            let is_waiting = dialler.is_waiting();
            let is_known = dialler.addresses.is_known();
            if !is_known && !dialler.addresses.is_looked_up() {
                // The name does not resolve, so stop looking for an invited node there. If that
                // node is still running, its next hello restarts the search.
                dialler.dial_back_queue.invited = None;
                self.on_seen(now, slot, ProbeResult::NoResponse);
            }
            if is_waiting && (has_new || !is_known) && self.is_worth_a_dial(slot) {
                self.book.dial(now, slot, &mut self.effects);
            }
            self.request_dial_back(now, slot);
        }
    }

    /// Returns whether `slot` has a socket address. It may have none despite an [`Effect::Dial`],
    /// if the slot was reused for a host name while that effect was queued. The dial then starts
    /// when the name's DNS lookup finishes.
    pub fn can_dial(&self, slot: usize) -> bool {
        self.book[slot].addresses.is_known()
    }

    /// Records that a dial of `slot` starts on `connection`. Returns the socket address to connect
    /// to.
    ///
    /// # Panics
    /// Panics unless [`Self::can_dial`] is true of `slot`.
    pub fn on_dial(&mut self, slot: usize, connection: ConnectionId) -> SocketAddr {
        let number = DialNumber(self.random.random_range(1..=u64::MAX));
        let address = self.book[slot].next_address();
        self.book[slot].on_dial(Dial {
            connection,
            address,
            number,
            needs_new_hello: false,
            leads_here: false,
        });
        address
    }

    /// Records the log line for a rejection that ends the dial of `slot`.
    pub fn on_rejected(&mut self, slot: usize, line: &str) {
        self.book[slot].on_rejected(line.to_owned());
    }

    /// Handles a failed dial of `slot` and schedules the next one.
    ///
    /// The failure is ignored if a newer dial has started. In that case the node connected and
    /// disconnected in the meantime, so the older failure does not prove that its process has
    /// exited.
    pub fn on_dial_failed(
        &mut self,
        now: Instant,
        slot: usize,
        connection: ConnectionId,
        failure: DialFailure,
    ) {
        let heartbeat = self.heartbeat();
        let dialler = &mut self.book[slot];
        if dialler.dial().is_some_and(|dial| dial.connection != connection) {
            return;
        }
        // A refused connection is evidence that a node has exited only if that node was seen at
        // this exact socket address.
        if failure == DialFailure::ConnectionRefused
            && !dialler.is_linked_elsewhere
            && let Some(node) = dialler.found()
        {
            self.links.on_connection_refused(node, &mut self.effects);
        }
        let pause = dialler.on_failure(now, failure, heartbeat, &mut self.random);
        if !dialler.is_local() {
            self.effects.push(Effect::DialAfter(slot, pause));
        }
        // If a retry is due immediately, record nothing yet, because another address of the dialler
        // may still respond. After a rejection, check who sent it: another node may have taken over
        // the member's address.
        match failure {
            _ if pause == Duration::ZERO => {}
            DialFailure::ConnectionRefused => {
                self.on_seen(now, slot, ProbeResult::ConnectionRefused)
            }
            DialFailure::ClosedEarly | DialFailure::Other => {
                self.on_seen(now, slot, ProbeResult::NoResponse)
            }
            DialFailure::Rejected => self.identify_rejecting_node(now, slot),
        }
    }

    /// Returns whether `slot` should be dialled. A node without a cluster dials every address. A
    /// member dials the addresses in the log. A member dials the addresses in `--peers` in only two
    /// cases: while it checks whether its data directory is a clone, and while a disconnected
    /// member may have moved.
    fn is_worth_a_dial(&self, slot: usize) -> bool {
        let dialler = &self.book[slot];
        let is_sought = |member: Member| {
            member != self.view.local_member()
                && !self.links.is_linked(member)
                && self.book.alternate_addresses(&self.view, member) > AlternateAddresses::No
        };
        let needs_list = self.clone_check.is_in_doubt()
            || self.view.membership.members().any(is_sought)
            || self.book.is_cut_off(&self.view);
        !self.is_member() || dialler.has_recorded_member() || dialler.is_listed && needs_list
    }

    /// Returns whether the log records a member at `slot`'s address that is not connected to this
    /// node.
    pub(super) fn has_unlinked_member_at(&self, slot: usize) -> bool {
        self.links.lacks_any(self.book[slot].recorded())
    }

    /// Records the result of a dial or dial-back to `slot`. If the member that the log records
    /// there has left, searches for it at other addresses.
    ///
    /// Results from before the bootstrap are ignored. A node that had simply not started yet must
    /// not count as having moved, or a clone of it would be trusted later.
    pub(super) fn on_seen(&mut self, now: Instant, slot: usize, seen: ProbeResult) {
        if self.is_member() && self.book[slot].seen != seen {
            self.book[slot].seen = seen;
            for id in self.book[slot].recorded().to_vec() {
                self.look_elsewhere(now, id);
            }
        }
    }

    /// Searches for member `id` at other addresses, if it may have left its address in the log.
    pub(super) fn look_elsewhere(&mut self, now: Instant, id: NodeId) {
        if !self.is_member() || self.book.vacated(&self.view, id) == AlternateAddresses::No {
            return;
        }
        for hello in self.claims.values().map(|claim| &claim.hello) {
            if hello.node == id && self.book.may_follow(&self.view, hello) {
                self.book.slot_of_claimed(hello);
            }
        }
        for slot in self.book.slots() {
            self.request_dial_back(now, slot);
            if self.book[slot].is_waiting_fallback() {
                self.effects.push(Effect::DialAfter(slot, min_pause(self.heartbeat())));
            }
        }
    }
}
