//! Relaying: a follower passes a request to the leader for a client that cannot reach the leader
//! itself.
//!
//! ```text
//! client ── Request ──▶ follower ── RelayRequest ──▶ leader
//! client ◀─ Response ── follower ◀─ RelayResponse ── leader
//! ```
//!
//! The leader serves a relayed request like any other, under the client's identity. So duplicate
//! detection, the timestamps of leases and each identity's share of the limits need no special
//! case. The leader trusts the follower for that identity and for the permission check, as Raft
//! trusts every member with the log.
//!
//! A follower sends each request at most once. If it loses the link or the leader before the
//! response arrives, it reports `LeadershipLost`, which the client treats as an attempt that may
//! have been applied.
//!
//! A follower relays a request if its client asks for that, or could not follow a redirect: the
//! client is *confined* to this node, or the leader has no client address.

mod outbox;

use std::collections::{BTreeMap, BTreeSet};

use kvstore_core::time::Instant;
use kvstore_core::types::account::{Account, Usage};
use kvstore_core::types::{BootNumber, NodeId};
use kvstore_protocol::client::{RequestError, RequestResult, Response, ResponseBody};
use kvstore_protocol::peer::{PeerMessage, RelayRequest, RelayResponse};
use kvstore_raft::{Config, Waiting};
use kvstore_wire::entry::Member;
use outbox::Outbox;

use super::memory::QueueLimit;
use super::requests::PendingRequest;
use super::transport::{ClientConnection, Responses, Transport, Waiter, at_limit};

/// A request with more bytes of keys and values than this can delay a probe of the leader by
/// milliseconds.
const LARGE_BYTES: usize = 16 << 10;

/// A request that this node has relayed.
struct Sent {
    waiter: Waiter,
    leader: Member,
    at: Instant,
    is_large: bool,
    /// How many requests this one counts as towards `max_sent`.
    weight: usize,
}

/// A request that a follower has relayed to this node.
struct Received {
    follower: Member,
    boot: BootNumber,
    /// The id that the follower gave the request.
    request: u64,
    account: Account,
}

/// The relayed requests that have no response yet: those that this node has sent as a follower, and
/// those that it has received as the leader.
///
/// Invariants:
/// - Ids increase, so the first request in `sent` expires first. `usage` sums its weights, and
///   `of_clients` indexes it by connection, so closing a connection does not scan all requests.
/// - Each request in `received` also waits in one of the replica's queues, as a request of
///   [`ClientConnection::RELAY`] whose id is its key in `received`. The limits of those queues
///   therefore limit `received`.
#[derive(Default)]
pub(super) struct Relay {
    boot: BootNumber,
    last_id: u64,
    sent: BTreeMap<u64, Sent>,
    of_clients: BTreeSet<(ClientConnection, u64)>,
    usage: Usage,
    /// How many requests in `sent` are large.
    large: usize,
    /// The maximum number of requests for which a follower awaits the leader's response.
    max_sent: usize,
    received: BTreeMap<u64, Received>,
    outbox: Outbox,
    /// The open connections whose clients can reach no other member.
    pub(super) confined: BTreeSet<ClientConnection>,
}

// The follower's side.
impl Relay {
    /// Queues a client's request for `leader`, or rejects it if its identity has used its share of
    /// a limit.
    pub(super) fn send_request(
        &mut self,
        now: Instant,
        leader: Member,
        pending: PendingRequest,
    ) -> RequestResult {
        let waiter = pending.waiter();
        let id = self.take_id();
        let PendingRequest { connection_account: account, mut request, .. } = pending;
        request.id = id;
        // Remove the client's report of an unresponsive leader, which would ask the receiver to
        // relay the request again.
        request.options.unresponsive_leader = None;
        request.body.detach();
        let weight = outbox::weight(&request.body);
        let is_large = request.body.properties().subject.payload_bytes() > LARGE_BYTES;
        let relayed = RelayRequest { boot: self.boot, account, request: Ok(request) };
        let message = PeerMessage::RelayRequest(Box::new(relayed));
        let cause = "too many requests are being relayed to the leader";
        if !self.usage.allows(waiter.account, weight, self.max_sent) {
            return Err(at_limit("relayed_requests", cause));
        }
        if !self.outbox.push(leader, waiter.account, message) {
            return Err(at_limit("relayed_bytes", cause));
        }
        self.usage.add(waiter.account, weight);
        self.of_clients.insert((waiter.client, id));
        self.large += usize::from(is_large);
        self.sent.insert(id, Sent { waiter, leader, at: now, is_large, weight });
        Ok(())
    }

    /// Returns whether relayed requests wait for the leader, and since when.
    pub(super) fn waiting(&self) -> Waiting {
        match self.sent.first_key_value() {
            None => Waiting::No,
            Some(_) if self.large > 0 => Waiting::BehindLargeRequest,
            Some((_, oldest)) => Waiting::Since(oldest.at),
        }
    }

    /// Passes the leader's response to the client, if the client still awaits it.
    pub(super) fn on_response(
        &mut self,
        from: Member,
        relayed: RelayResponse,
        responses: &mut Responses,
    ) {
        let RelayResponse { boot, response } = relayed;
        if boot == self.boot && self.sent.get(&response.id).is_some_and(|sent| sent.leader == from)
        {
            let waiter = self.finish(response.id);
            responses.push(waiter.client, Response { id: waiter.request, ..response });
        }
    }

    /// Gives up on the requests that were relayed to a leader for which `is_lost` returns `true`,
    /// and returns their clients.
    pub(super) fn take_lost(&mut self, is_lost: impl Fn(Member) -> bool) -> Vec<Waiter> {
        let lost = self.sent.iter().filter(|(_, sent)| is_lost(sent.leader));
        self.abandon(lost.map(|(id, _)| *id).collect())
    }

    /// Stops awaiting the responses that are overdue, and returns their clients. This needs no
    /// timer, because the leader's heartbeats keep the event loop turning.
    pub(super) fn take_expired(&mut self, now: Instant) -> Vec<Waiter> {
        // Unless a message is lost, the leader responds within the time that the slowest commit can
        // take. Requests therefore expire in the order of their ids.
        let expired =
            self.sent.iter().take_while(|(_, sent)| sent.at + Config::SLOWEST_COMMIT <= now);
        self.abandon(expired.map(|(id, _)| *id).collect())
    }

    pub(super) fn on_client_gone(&mut self, client: ClientConnection) {
        self.confined.remove(&client);
        let orphaned = self.of_clients.range((client, 0)..=(client, u64::MAX));
        self.abandon(orphaned.map(|(_, id)| *id).collect());
    }

    /// Gives up on the requests with these `ids`, which must ascend, and returns their clients.
    /// Those still in the outbox are not sent, because they would delay their own retries.
    fn abandon(&mut self, ids: Vec<u64>) -> Vec<Waiter> {
        if !ids.is_empty() {
            self.outbox.discard(&ids);
        }
        ids.into_iter().map(|id| self.finish(id)).collect()
    }

    fn finish(&mut self, id: u64) -> Waiter {
        let Sent { waiter, is_large, weight, .. } =
            self.sent.remove(&id).expect("the caller found the request");
        self.usage.remove(waiter.account, weight);
        self.large -= usize::from(is_large);
        self.of_clients.remove(&(waiter.client, id));
        waiter
    }
}

// The leader's side.
impl Relay {
    /// Records where the response to a relayed request must go, and returns the request to serve.
    /// If that could not be decoded, returns the id and the error for its response instead.
    pub(super) fn on_request(
        &mut self,
        now: Instant,
        from: Member,
        relayed: RelayRequest,
    ) -> Result<PendingRequest, (u64, RequestError)> {
        let original = relayed.id();
        let RelayRequest { boot, account, request } = relayed;
        let id = self.take_id();
        self.received.insert(id, Received { follower: from, boot, request: original, account });
        let mut request = request.map_err(|undecoded| (id, undecoded.rejection))?;
        request.id = id;
        request.options.unresponsive_leader = None;
        Ok(PendingRequest::new(now, ClientConnection::RELAY, account, request))
    }

    /// Returns the follower that has relayed the request of `waiter`, or `None` if that request was
    /// not relayed or its response has been sent.
    pub(super) fn follower_of(&self, waiter: Waiter) -> Option<NodeId> {
        self.received.get(&waiter.request).map(|received| received.follower.id)
    }

    /// Returns whether a follower awaits a response from this node.
    pub(super) fn owes_responses(&self) -> bool {
        !self.received.is_empty()
    }

    fn send_response(&mut self, response: Response, transport: &mut dyn Transport) {
        let Some(Received { follower, boot, request, account }) =
            self.received.remove(&response.id)
        else {
            return;
        };
        let message = |body| {
            let response = Response { id: request, body, ..response };
            PeerMessage::RelayResponse(Box::new(RelayResponse { boot, response }))
        };
        // If the response does not fit in the outbox, send `LeadershipLost`, after which a retry
        // gets the recorded result. `Busy` would wrongly claim that a write was not applied.
        let lost = message(ResponseBody::Error(RequestError::LeadershipLost));
        if !self.outbox.push(follower, account, message(response.body)) {
            transport.on_limit_reached("relayed_bytes");
            self.outbox.push(follower, account, lost);
        }
    }
}

impl Relay {
    /// Creates the state of the process with this boot number.
    pub(super) fn new(boot: BootNumber, limit: QueueLimit) -> Self {
        Self { boot, max_sent: limit.requests, outbox: Outbox::new(limit.bytes), ..Self::default() }
    }

    /// Takes the responses to relayed requests out of `responses`, and sends what the links have
    /// capacity for.
    pub(super) fn send(
        &mut self,
        cluster_version: u32,
        responses: &mut Responses,
        transport: &mut dyn Transport,
    ) {
        if self.owes_responses() {
            for mut response in responses.take_of(ClientConnection::RELAY) {
                if cluster_version < ResponseBody::EXPLANATION_VERSION
                    && let Some(plain) = response.body.without_explanation()
                {
                    response.body = plain;
                }
                self.send_response(response, transport);
            }
        }
        self.outbox.send(transport);
    }

    /// Returns whether [`send`](Self::send) has a message that need not wait for its link.
    pub(super) fn has_work(&self) -> bool {
        self.outbox.has_work()
    }

    /// Returns the name, current usage and maximum of each limit on relaying.
    pub(super) fn limits(&self) -> [(&'static str, usize, usize); 2] {
        [
            ("relayed_requests", self.usage.total(), self.max_sent),
            ("relayed_bytes", self.outbox.bytes(), self.outbox.max_bytes),
        ]
    }

    fn take_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl Relay {
    /// Asserts the invariants that are cheap to check.
    pub(super) fn check_invariants(&self) {
        let weight: usize = self.sent.values().map(|sent| sent.weight).sum();
        assert_eq!(self.usage.total(), weight, "the relayed requests are miscounted");
        assert_eq!(self.of_clients.len(), self.sent.len(), "each relayed request must be indexed");
        self.outbox.check_invariants();
    }
}
