//! Relays a client's request to the leader, and serves the requests that other members relay.

use kvstore_core::time::Instant;
use kvstore_protocol::client::users::Revocation;
use kvstore_protocol::client::{RequestBody, RequestError, ResponseBody, UnresponsiveLeader};
use kvstore_protocol::peer::RelayRequest;
use kvstore_wire::entry::Member;

use super::Replica;
use super::writes::LOG_FULL;
use crate::replica::requests::PendingRequest;
use crate::replica::transport::{ClientConnection, at_limit};

impl Replica {
    /// Returns the leader, if the request should be relayed to it and this node has a link to it.
    pub(super) fn relay_target(&self, pending: &PendingRequest) -> Option<Member> {
        let leader = self.leader()?;
        if self.raft.is_leader() {
            return None;
        }
        let body = &pending.request.body;
        let asking = UnresponsiveLeader { id: leader.id, term: self.raft.term(), relay: true };
        let is_asked = pending.request.options.unresponsive_leader == Some(asking);
        let is_wanted = body.is_for_leader() && (is_asked || self.relays_unasked(pending));
        // A node that has not caught up may be wrong to assume that nothing can be revoked yet.
        let may_vouch = pending.request.options.certificate.is_none()
            || self.cluster_version() >= Revocation::VERSION
            || self.has_caught_up();
        (is_wanted && may_vouch && self.membership.members.is_linked(leader)).then_some(leader)
    }

    /// Returns whether a request must be relayed even if its client has not asked for that, because
    /// the client can reach the leader only through this node. A request that has already been
    /// relayed is not relayed again, so it cannot circulate.
    pub(super) fn relays_unasked(&self, pending: &PendingRequest) -> bool {
        let has_no_address = |leader: Member| {
            self.membership
                .contact(leader.id, &self.raft)
                .is_some_and(|contact| contact.address.is_empty())
        };
        pending.client != ClientConnection::RELAY
            && (self.relay.confined.contains(&pending.client)
                || self.leader().is_some_and(has_no_address))
    }

    /// Serves a request that `from` has relayed. Only a current member may vouch for a client: a
    /// removed node can keep its link for a while, but has lost its permissions.
    pub(super) fn on_relay_request(&mut self, now: Instant, from: Member, request: RelayRequest) {
        let mut pending = match self.relay.on_request(now, from, request) {
            Ok(pending) => pending,
            Err((id, error)) => {
                let response = self.header().response(id, ResponseBody::Error(error));
                return self.responses.push(ClientConnection::RELAY, response);
            }
        };
        self.authentication.identify(&mut pending, self.state.users());
        if !self.is_member(from) {
            self.reject(pending.waiter(), RequestError::NoLeader);
        } else if matches!(pending.request.body, RequestBody::Write(_)) && !self.takes_requests(now)
        {
            // The log is too full for the server to read from this node's own clients, and relayed
            // writes must not overtake theirs.
            self.reject(pending.waiter(), at_limit("uncommitted_bytes", LOG_FULL));
        } else {
            self.serve(now, pending);
        }
    }

    pub(super) fn is_member(&self, peer: Member) -> bool {
        self.configuration()
            .is_some_and(|configuration| configuration.member(peer.id) == Some(peer))
    }

    /// Rejects with `LeadershipLost` the requests that were relayed to a leader for which `is_lost`
    /// returns `true`. Those requests may still be applied.
    pub(super) fn reject_relayed(&mut self, is_lost: impl Fn(Member) -> bool) {
        let waiters = self.relay.take_lost(is_lost);
        self.reject_lost(waiters);
    }
}
