//! How [`Peers`] runs a dial-back, which asks another node whether it really opened an incoming
//! connection, and how it acts on the response.

use std::net::SocketAddr;

use kvstore_core::time::Instant;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{Confirmation, ConnectionResult, DialBack, DialNumber, PeerHello};
use kvstore_protocol::peer::JoinRequest;
use kvstore_wire::entry::{Member, MemberRecord};

use super::Peers;
use crate::server::peers::addresses::{MAX_PAUSE, ProbeResult, min_pause};
use crate::server::peers::claims::{Claim, Verifier, denial, not_confirmed, rejection_before_join};
use crate::server::peers::effect::Effect;

// Recording claims.
impl Peers {
    /// Records an unverified incoming connection, and returns the slots at which to verify it.
    /// Returns a rejection if its dial number is missing or reused, or if there is no such slot.
    pub(super) fn add_claim(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        hello: PeerHello,
    ) -> ConnectionResult<Vec<usize>> {
        let is_shown = self
            .links
            .hellos()
            .chain(self.verifier().claimants())
            .any(|other| other.dial == hello.dial);
        if hello.dial == DialNumber::NONE || is_shown {
            let why = "its hello has a missing or reused dial number; run the same release on both \
                 nodes";
            return Err(not_confirmed(&self.view, hello.node, why));
        }
        if self.view.is_member() && self.book.may_follow(&self.view, &hello) {
            self.book.slot_of_claimed(&hello);
        }
        let claimed = hello.member();
        let is_of_cluster = hello.cluster.is_some();
        self.claims.insert(connection, Claim { hello, since: now });
        let entries: Vec<usize> =
            self.book.slots().filter(|slot| self.verifier().should_ask(*slot, claimed)).collect();
        if !entries.is_empty() {
            return Ok(entries);
        }
        self.claims.remove(&connection);
        if is_of_cluster && !self.view.is_member() {
            return Err(rejection_before_join(&self.view));
        }
        let why = "no address is known for it; if it is a member, add its address to the peer list";
        Err(not_confirmed(&self.view, claimed.id, why))
    }

    /// Returns the unverified connections, together with the state by which they are judged.
    pub(in crate::server::peers) fn verifier(&self) -> Verifier<'_> {
        Verifier { view: &self.view, book: &self.book, links: &self.links, claims: &self.claims }
    }
}

// Deciding when to dial back.
impl Peers {
    /// Starts a dial-back (a connection that checks which node is at an address) to `slot`, if one
    /// is needed.
    ///
    /// A dial-back is needed to verify an incoming connection, an invited node, or the new address
    /// of a connected member. It is also needed to search for a disconnected member at the other
    /// addresses of its host name.
    pub(super) fn request_dial_back(&mut self, now: Instant, slot: usize) {
        let dialler = &self.book[slot];
        let membership = &self.view.membership;
        let is_invited =
            dialler.dial_back_queue.invited.is_some_and(|member| membership.awaits(member));
        let pause = if is_invited || self.verifier().claimed_at(slot).next().is_some() {
            min_pause(self.heartbeat())
        } else if self
            .links
            .with_new_address(membership)
            .any(|hello| hello.advertise == dialler.address())
        {
            MAX_PAUSE
        } else if dialler.dial_back_queue.has_more_to_try() && self.has_unlinked_member_at(slot) {
            min_pause(self.heartbeat())
        } else {
            self.book[slot].dial_back_queue.rewind();
            return;
        };
        self.book.dial_back(now, slot, pause, &mut self.effects);
    }

    /// Dials back `slot` to learn which node rejected a dial. A rejection need not name its sender,
    /// and another node may have taken over the member's address.
    pub(super) fn identify_rejecting_node(&mut self, now: Instant, slot: usize) {
        if self.is_member() && self.has_unlinked_member_at(slot) {
            self.book.dial_back(now, slot, min_pause(self.heartbeat()), &mut self.effects);
        }
    }

    /// Verifies each new address that a connected member advertises, by dialling back to that
    /// address.
    pub(super) fn check_new_addresses(&mut self, now: Instant) {
        let moved: Vec<PeerHello> =
            self.links.with_new_address(&self.view.membership).cloned().collect();
        for hello in moved {
            if let Some(slot) = self.book.slot_of_claimed(&hello) {
                self.request_dial_back(now, slot);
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
        let slot = match self.view.membership.record(member.id).and_then(MemberRecord::invited_at) {
            Some(address) => self.book.find(address),
            None => self.book.slot_of_claimed(hello),
        };
        if let Some(slot) = slot {
            self.book[slot].dial_back_queue.invited = Some(member);
            self.request_dial_back(now, slot);
        }
    }
}

// The steps of a dial-back.
impl Peers {
    /// Handles the end of the pause before the next dial-back to `slot`.
    pub fn on_dial_back_timer(&mut self, now: Instant, slot: usize) {
        if self.book[slot].dial_back_queue.on_timer() {
            self.request_dial_back(now, slot);
        }
    }

    /// Returns the socket address for a dial-back to `slot` that is starting.
    ///
    /// # Panics
    /// Panics if the dialler has no known address.
    pub fn on_dial_back_started(&mut self, slot: usize) -> SocketAddr {
        let dialler = &mut self.book[slot];
        dialler.dial_back_queue.next_address(&dialler.addresses)
    }

    /// Builds the dial-back request for `slot` once its connection is established.
    pub fn dial_back(&mut self, slot: usize) -> DialBack {
        let dials: Vec<DialNumber> =
            self.verifier().claimed_at(slot).take(DialBack::MAX_DIALS).collect();
        self.book[slot].dial_back_queue.on_sent(dials.clone());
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

    /// Handles the response to a dial-back to `slot`, and accepts or rejects the incoming
    /// connections that the dial-back asked about.
    pub fn on_confirmation(&mut self, now: Instant, slot: usize, response: &Confirmation) {
        let member = Member { id: response.node, incarnation: response.incarnation };
        let dial_back_queue = &mut self.book[slot].dial_back_queue;
        let tried = dial_back_queue.last_tried();
        let Some(asked) = dial_back_queue.on_response(member) else { return };
        if let Some(invited) = &mut dial_back_queue.invited
            && self.view.membership.record(invited.id).and_then(MemberRecord::invited_at).is_some()
        {
            // If the invitation has an address, only the node that responds there may join. Without
            // this rule, forged hellos with other incarnations could keep the invited node out.
            invited.incarnation = member.incarnation;
        }
        self.on_seen(now, slot, ProbeResult::Node(member));
        let dialler = &mut self.book[slot];
        self.links.on_found_at(dialler.address(), member, response.boot, &mut self.effects);
        if dialler.dial_back_queue.take_invited(member, &dialler.addresses)
            && self.view.membership.awaits(member)
        {
            self.effects.push(Effect::JoinRequest(JoinRequest {
                member,
                address: self.address(slot).to_owned(),
            }));
        }
        let decided = self.verifier().claims_decided_by(slot, member, &asked);
        if let Some(address) = tried
            && !decided.is_empty()
        {
            self.book.note_link_slot(slot, member);
            let mut hellos = decided.iter().map(|connection| &self.claims[connection].hello);
            let is_new =
                self.is_member() && hellos.any(|hello| hello.advertise == self.address(slot));
            self.book[slot].on_confirmation(member, address, is_new);
        }
        for connection in decided {
            self.decide_claim(now, slot, connection, response);
        }
    }

    /// Accepts, closes or rejects an unverified incoming connection, according to the dial-back
    /// `response` from the node that the connection names.
    fn decide_claim(
        &mut self,
        now: Instant,
        slot: usize,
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
            self.on_confirmed(now, slot, connection, hello);
        } else if has_restarted || is_duplicate {
            // The node has restarted or is already connected, so it may have opened this connection
            // and abandoned it since. That is not an error, so close it without a rejection.
            self.effects.push(Effect::Close(connection));
        } else {
            let rejection = denial(&self.view, &self.book[slot], &hello);
            self.effects.push(Effect::Reject(connection, rejection));
        }
    }

    /// Handles the end of a dial-back to `slot`, with or without a response. `is_refused` is
    /// whether the connection was refused.
    pub fn on_dial_back_ended(&mut self, now: Instant, slot: usize, is_refused: bool) {
        let dialler = &mut self.book[slot];
        if let Some(seen) = dialler.dial_back_queue.on_ended(is_refused, &dialler.addresses) {
            self.on_seen(now, slot, seen);
        }
        self.request_dial_back(now, slot);
    }
}
