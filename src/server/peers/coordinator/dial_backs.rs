//! How [`Peers`] handles the two kinds of outgoing connection. A dial connects to another node. A
//! dial-back asks another node whether it really opened an incoming connection.

use std::net::SocketAddr;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::NodeId;
use kvstore_core::wire::entry::{Member, MemberRecord};
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{Confirmation, DialBack, DialNumber, PeerHello};
use kvstore_protocol::peer::JoinRequest;
use rand::RngExt;

use super::address_book::AlternateAddresses;
use super::addresses::ProbeResult;
use super::dialler::{Dial, DialFailure, MAX_PAUSE, min_pause};
use super::{Effect, Peers, claims};

/// How often to check whether an address that needs no dial now needs one. Examples are an extra
/// address in `--peers` while all members are connected, and a host name that points to this node.
pub(super) const IDLE_PAUSE: Duration = Duration::from_secs(10);

// Dials, which open connections to other nodes.
impl Peers {
    /// Handles the redial timer of `entry`, and dials it if that is still needed.
    pub fn on_dial_timer(&mut self, now: Instant, entry: usize) {
        let dialler = &self.book[entry];
        let linked = dialler.node().is_some_and(|node| self.links.is_linked(node));
        let met = self.is_member() || dialler.report.is_some();
        if linked && met && !(dialler.is_linked_elsewhere && self.has_unlinked_member_at(entry)) {
            self.book[entry].rest();
        } else if !self.is_worth_a_dial(entry) {
            self.effects.push(Effect::DialAfter(entry, IDLE_PAUSE));
        } else if dialler.is_waiting() {
            self.book.dial(now, entry, &mut self.effects);
        } else if dialler.is_local() {
            self.book.look_up(now, entry, &mut self.effects);
            self.effects.push(Effect::DialAfter(entry, IDLE_PAUSE));
        }
    }

    /// Handles the result of the DNS lookup for `address`.
    pub fn on_looked_up(
        &mut self,
        now: Instant,
        address: &str,
        found: &Result<Vec<SocketAddr>, String>,
    ) {
        for entry in self.book.entries() {
            let dialler = &mut self.book[entry];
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
                self.on_seen(now, entry, ProbeResult::NoResponse);
            }
            if is_waiting && (has_new || !is_known) && self.is_worth_a_dial(entry) {
                self.book.dial(now, entry, &mut self.effects);
            }
            self.request_dial_back(now, entry);
        }
    }

    /// Returns whether `entry` has a socket address. It may have none despite an [`Effect::Dial`],
    /// if the entry was reused for a host name while that effect was queued. The dial then starts
    /// when the name's DNS lookup finishes.
    pub fn can_dial(&self, entry: usize) -> bool {
        self.book[entry].addresses.is_known()
    }

    /// Records that a dial of `entry` starts on `connection`. Returns the socket address to connect
    /// to.
    ///
    /// # Panics
    /// Panics unless [`Self::can_dial`] is true of `entry`.
    pub fn on_dial(&mut self, entry: usize, connection: ConnectionId) -> SocketAddr {
        let number = DialNumber(self.random.random_range(1..=u64::MAX));
        let address = self.book[entry].next_address();
        self.book[entry].on_dial(Dial {
            connection,
            address,
            number,
            is_outdated: false,
            leads_here: false,
        });
        address
    }

    /// Records the log line for a rejection that ends the dial of `entry`.
    pub fn on_rejected(&mut self, entry: usize, line: &str) {
        self.book[entry].on_rejected(line.to_owned());
    }

    /// Handles a failed dial of `entry` and schedules the next one.
    ///
    /// The failure is ignored if a newer dial has started. In that case the node connected and
    /// disconnected in the meantime, so the older failure does not prove that its process has
    /// exited.
    pub fn on_dial_failed(
        &mut self,
        now: Instant,
        entry: usize,
        connection: ConnectionId,
        failure: DialFailure,
    ) {
        let heartbeat = self.heartbeat();
        let dialler = &mut self.book[entry];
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
            self.effects.push(Effect::DialAfter(entry, pause));
        }
        // If a retry is due immediately, record nothing yet, because another address of the entry
        // may still respond. After a rejection, check who sent it: another node may have taken over
        // the member's address.
        match failure {
            _ if pause == Duration::ZERO => {}
            DialFailure::ConnectionRefused => {
                self.on_seen(now, entry, ProbeResult::ConnectionRefused)
            }
            DialFailure::ClosedEarly | DialFailure::Other => {
                self.on_seen(now, entry, ProbeResult::NoResponse)
            }
            DialFailure::Rejected => self.identify_rejecting_node(now, entry),
        }
    }

    /// Returns whether `entry` should be dialled. A node without a cluster dials every entry. A
    /// member dials the addresses in the log. A member dials the addresses in `--peers` in only two
    /// cases: while it checks whether its data directory is a clone, and while a disconnected
    /// member may have moved.
    fn is_worth_a_dial(&self, entry: usize) -> bool {
        let dialler = &self.book[entry];
        let is_sought = |member: Member| {
            member != self.view.local_member()
                && !self.links.is_linked(member)
                && self.book.elsewhere(&self.view, member) > AlternateAddresses::No
        };
        let needs_list = self.clone_check.is_in_doubt()
            || self.view.membership.members().any(is_sought)
            || self.book.is_cut_off(&self.view);
        !self.is_member() || dialler.has_logged_member() || dialler.is_listed && needs_list
    }

    /// Returns whether the log records a member at `entry`'s address that is not connected to this
    /// node.
    fn has_unlinked_member_at(&self, entry: usize) -> bool {
        self.links.lacks_any(self.book[entry].noted())
    }

    /// Records the result of a dial or dial-back to `entry`. If the member that the log records
    /// there has left, searches for it at other addresses.
    ///
    /// Results from before the bootstrap are ignored. A node that had simply not started yet must
    /// not count as having moved, or a clone of it would be trusted later.
    pub(super) fn on_seen(&mut self, now: Instant, entry: usize, seen: ProbeResult) {
        if self.is_member() && self.book[entry].seen != seen {
            self.book[entry].seen = seen;
            for id in self.book[entry].noted().to_vec() {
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
                self.book.entry_of_claimed(hello);
            }
        }
        for entry in self.book.entries() {
            self.request_dial_back(now, entry);
            if self.book[entry].is_waiting_fallback() {
                self.effects.push(Effect::DialAfter(entry, min_pause(self.heartbeat())));
            }
        }
    }
}

// Deciding when to dial back.
impl Peers {
    /// Starts a dial-back (a connection that checks which node is at an address) to `entry`, if one
    /// is needed.
    ///
    /// A dial-back is needed to verify an incoming connection, an invited node, or the new address
    /// of a connected member. It is also needed to search for a disconnected member at the other
    /// addresses of its host name.
    pub(super) fn request_dial_back(&mut self, now: Instant, entry: usize) {
        let dialler = &self.book[entry];
        let membership = &self.view.membership;
        let is_invited =
            dialler.dial_back_queue.invited.is_some_and(|member| membership.awaits(member));
        let pause = if is_invited || self.claimed_at(entry).next().is_some() {
            min_pause(self.heartbeat())
        } else if self
            .links
            .with_new_address(membership)
            .any(|hello| hello.advertise == dialler.address())
        {
            MAX_PAUSE
        } else if dialler.dial_back_queue.has_more_to_try() && self.has_unlinked_member_at(entry) {
            min_pause(self.heartbeat())
        } else {
            self.book[entry].dial_back_queue.rewind();
            return;
        };
        self.book.dial_back(now, entry, pause, &mut self.effects);
    }

    /// Dials back `entry` to learn which node rejected a dial. A rejection need not name its
    /// sender, and another node may have taken over the member's address.
    pub(super) fn identify_rejecting_node(&mut self, now: Instant, entry: usize) {
        if self.is_member() && self.has_unlinked_member_at(entry) {
            self.book.dial_back(now, entry, min_pause(self.heartbeat()), &mut self.effects);
        }
    }

    /// Verifies each new address that a connected member advertises, by dialling back to that
    /// address.
    pub(super) fn check_new_addresses(&mut self, now: Instant) {
        let moved: Vec<PeerHello> =
            self.links.with_new_address(&self.view.membership).cloned().collect();
        for hello in moved {
            if let Some(entry) = self.book.entry_of_claimed(&hello) {
                self.request_dial_back(now, entry);
            }
        }
    }

    /// Dials back a node that is invited to join and has sent a hello. Its join request is passed
    /// on only once it responds at the invitation's address, or at its advertised one if the
    /// invitation has none. Otherwise an unreachable node could use up the invitation, or replace a
    /// member whose data directory may still come back.
    pub(super) fn note_join_request(&mut self, now: Instant, hello: &PeerHello) {
        let member = hello.member();
        let may_come = self.is_member()
            && hello.cluster.is_none()
            && self.view.check_cluster_version(hello).is_ok();
        if !may_come || !self.view.membership.awaits(member) {
            return;
        }
        let entry = match self.view.membership.record(member.id).and_then(MemberRecord::invited_at)
        {
            Some(address) => self.book.find(address),
            None => self.book.entry_of_claimed(hello),
        };
        if let Some(entry) = entry {
            self.book[entry].dial_back_queue.invited = Some(member);
            self.request_dial_back(now, entry);
        }
    }
}

// The steps of a dial-back.
impl Peers {
    /// Handles the end of the pause before the next dial-back to `entry`.
    pub fn on_dial_back_timer(&mut self, now: Instant, entry: usize) {
        if self.book[entry].dial_back_queue.on_timer() {
            self.request_dial_back(now, entry);
        }
    }

    /// Returns the socket address for a dial-back to `entry` that is starting.
    ///
    /// # Panics
    /// Panics if the entry has no known address.
    pub fn on_dial_back_started(&mut self, entry: usize) -> SocketAddr {
        let dialler = &mut self.book[entry];
        dialler.dial_back_queue.next_address(&dialler.addresses)
    }

    /// Builds the dial-back request for `entry` once its connection is established.
    pub fn dial_back(&mut self, entry: usize) -> DialBack {
        let dials: Vec<DialNumber> = self.claimed_at(entry).take(DialBack::MAX_DIALS).collect();
        self.book[entry].dial_back_queue.on_sent(dials.clone());
        DialBack {
            node: self.view.local_id(),
            advertise: self.view.local_address().to_owned(),
            dials,
        }
    }

    /// Builds the response to another node's dial-back, listing the dials that this node confirms.
    pub fn confirmation(&mut self, dial_back: &DialBack) -> Confirmation {
        self.book.confirmation(&self.view, dial_back)
    }

    /// Handles the response to a dial-back to `entry`, and accepts or rejects the incoming
    /// connections that the dial-back asked about.
    pub fn on_confirmation(&mut self, now: Instant, entry: usize, response: &Confirmation) {
        let member = Member { id: response.node, incarnation: response.incarnation };
        let dial_back_queue = &mut self.book[entry].dial_back_queue;
        let tried = dial_back_queue.last_tried();
        let Some(asked) = dial_back_queue.on_response(member) else { return };
        if let Some(invited) = &mut dial_back_queue.invited
            && self.view.membership.record(invited.id).and_then(MemberRecord::invited_at).is_some()
        {
            // If the invitation has an address, only the node that responds there may join. Without
            // this rule, forged hellos with other incarnations could keep the invited node out.
            invited.incarnation = member.incarnation;
        }
        self.on_seen(now, entry, ProbeResult::Node(member));
        let dialler = &mut self.book[entry];
        self.links.on_found_at(dialler.address(), member, response.boot, &mut self.effects);
        if dialler.dial_back_queue.take_invited(member, &dialler.addresses)
            && self.view.membership.awaits(member)
        {
            self.effects.push(Effect::JoinRequest(JoinRequest {
                member,
                address: self.address(entry).to_owned(),
            }));
        }
        let decided = self.claims_decided_by(entry, member, &asked);
        if let Some(address) = tried
            && !decided.is_empty()
        {
            self.book.note_link_entry(entry, member);
            let mut hellos = decided.iter().map(|connection| &self.claims[connection].hello);
            let is_new =
                self.is_member() && hellos.any(|hello| hello.advertise == self.address(entry));
            self.book[entry].on_confirmation(member, address, is_new);
        }
        for connection in decided {
            self.decide_claim(now, entry, connection, response);
        }
    }

    /// Accepts, closes or rejects an unverified incoming connection, according to the dial-back
    /// `response` from the node that the connection names.
    fn decide_claim(
        &mut self,
        now: Instant,
        entry: usize,
        connection: ConnectionId,
        response: &Confirmation,
    ) {
        let hello =
            self.claims.remove(&connection).expect("the connection is awaiting verification").hello;
        let has_restarted = hello.boot < response.boot;
        let is_duplicate = self
            .links
            .link_with_hello(hello.member())
            .is_some_and(|(_, link)| link.boot == hello.boot);
        if hello.boot == response.boot && response.dials.contains(&hello.dial) {
            self.on_confirmed(now, entry, connection, hello);
        } else if has_restarted || is_duplicate {
            // The node has restarted or is already connected, so it may have opened this connection
            // and abandoned it since. That is not an error, so close it without a rejection.
            self.effects.push(Effect::Close(connection));
        } else {
            let rejection = claims::denial(&self.view, &self.book[entry], &hello);
            self.effects.push(Effect::Reject(connection, rejection));
        }
    }

    /// Handles the end of a dial-back to `entry`, with or without a response. `is_refused` is
    /// whether the connection was refused.
    pub fn on_dial_back_ended(&mut self, now: Instant, entry: usize, is_refused: bool) {
        let dialler = &mut self.book[entry];
        if let Some(seen) = dialler.dial_back_queue.on_ended(is_refused, &dialler.addresses) {
            self.on_seen(now, entry, seen);
        }
        self.request_dial_back(now, entry);
    }
}
