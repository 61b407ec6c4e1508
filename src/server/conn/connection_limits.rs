//! How many may be connected: clients up to a cap, nodes always, and nobody unknown for long.
//!
//! Nodes and clients use one port, and the first frame shows which of the two a connection is. So
//! the caps apply at two moments. At the first frame: a client beyond the cap gets a refusal that
//! says so. Before it: if too many connections have not introduced themselves, the oldest of them
//! makes room for the newest. The same holds, apart, for connections that say they are nodes and are
//! not confirmed. So neither clients nor silent connections can take the place of a node.
//!
//! With TLS an introduction comes a round trip after the hello. So of unknown connections it is the oldest of those
//! who are most: who has said nothing, who has said hello, or who has said that it is a node.

use std::collections::BTreeSet;

use crate::net::ConnectionId;
use crate::types::account::{Account, Usage};
use crate::wire::MAX_MEMBERS;
use crate::wire::hello::DialBack;

/// Descriptors for everything but connections: log files, poll, signals, listener, standard
/// streams, and a few to spare.
const RESERVED_DESCRIPTORS: u64 = 32;
/// A link each way to every node, one of the boot before, and an inquiry each way.
const DESCRIPTORS_PER_PEER: u64 = 5;
/// There is room for one more peer for each so many descriptors, whoever is a member at the start.
const DESCRIPTORS_PER_JOINING: u64 = 64;
/// Connections that must fit in beside: some of each kind that is limited here.
const LEAST_CONNECTIONS: u64 = 8;
/// The most clients, whatever the system would allow.
const MAX_CLIENTS: u64 = 65_536;
/// The most connections that have not introduced themselves, or are being refused.
const MAX_UNKNOWN: u64 = 256;
/// The most connections that say they are nodes and are not confirmed.
const MAX_CLAIMS: u64 = DialBack::MAX_DIALS as u64;

/// The most connections that speak HTTP.
const MAX_HTTP: u64 = 64;
/// The most that watch this node.
const MAX_VIEWERS: u64 = 16;

/// Connections accepted in one turn, at most.
const ACCEPTS_PER_TURN: usize = 64;

/// A client with more output than this waiting is closed.
const CLIENT_OUTPUT_BYTES: usize = 8 << 20;
/// A link with more output than this waiting is closed: what was queued is Raft's to send again.
const PEER_OUTPUT_BYTES: usize = 16 << 20;

/// How many connections there may be, and how much may wait to leave on each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Clients.
    pub clients: usize,
    /// Connections that have not introduced themselves, or are being refused.
    pub unknown: usize,
    /// Connections that say they are nodes and are not confirmed.
    pub claims: usize,
    /// Connections that speak HTTP, but for viewers.
    pub http: usize,
    /// Connections over HTTP that watch this node.
    pub viewers: usize,
    /// Bytes that one client has not taken yet; above the largest answer by a mebibyte at least.
    pub client_output_bytes: usize,
    /// Bytes that one node has not taken yet; above all that Raft may have under way to it.
    pub peer_output_bytes: usize,
}

impl Limits {
    /// How many files a process must be allowed to open for a node with so many peers.
    pub(crate) fn least_descriptors(peers: usize) -> u64 {
        RESERVED_DESCRIPTORS + DESCRIPTORS_PER_PEER * peers as u64 + LEAST_CONNECTIONS
    }

    /// What `descriptors`, the process' limit on open files, leaves beside the needs of a node
    /// with so many peers, and of some who may join.
    #[must_use]
    pub fn for_descriptors(descriptors: u64, peers: usize) -> Self {
        let joining = (descriptors / DESCRIPTORS_PER_JOINING).min(MAX_MEMBERS as u64);
        let peers = peers.max(joining as usize);
        let reserved = Self::least_descriptors(peers) - LEAST_CONNECTIONS;
        let free = descriptors.saturating_sub(reserved).max(LEAST_CONNECTIONS);
        let unknown = (free / 4).clamp(1, MAX_UNKNOWN);
        let claims = (free / 8).clamp(1, MAX_CLAIMS);
        let http = (free / 8).clamp(1, MAX_HTTP);
        let viewers = (free / 16).clamp(1, MAX_VIEWERS);
        let clients = free.saturating_sub(unknown + claims + http + viewers).clamp(1, MAX_CLIENTS);
        Self {
            clients: clients as usize,
            unknown: unknown as usize,
            claims: claims as usize,
            http: http as usize,
            viewers: viewers as usize,
            client_output_bytes: CLIENT_OUTPUT_BYTES,
            peer_output_bytes: PEER_OUTPUT_BYTES,
        }
    }
}

/// Who counts against the limits.
///
/// Invariant: `unknown`, `claims` and `http` never hold more than their limits between two calls, and no
/// connection stands in two of them.
#[derive(Debug)]
pub(super) struct ConnectionLimits {
    limits: Limits,
    clients: Usage,
    /// By what they have said in TLS: nothing, hello, hello as a node.
    unknown: [BTreeSet<ConnectionId>; 3],
    claims: BTreeSet<ConnectionId>,
    /// Who asked last is last. They are few.
    http: Vec<ConnectionId>,
    viewers: Vec<ConnectionId>,
}

impl ConnectionLimits {
    /// Of no connections yet.
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            clients: Usage::default(),
            unknown: Default::default(),
            claims: BTreeSet::new(),
            http: Vec::new(),
            viewers: Vec::new(),
        }
    }

    pub(super) fn limits(&self) -> &Limits {
        &self.limits
    }

    /// How many may be accepted within one turn. No more than may be unknown: those who make room for
    /// others keep their descriptors until the turn's end.
    pub(super) fn accepts_per_turn(&self) -> usize {
        self.limits.unknown.min(ACCEPTS_PER_TURN)
    }

    /// Somebody came in, or is being refused. If that makes one too many, the one to be closed.
    pub(super) fn on_unknown(&mut self, connection: ConnectionId) -> Option<ConnectionId> {
        self.forget(connection);
        self.unknown[0].insert(connection);
        let is_too_much = self.count_unknown() > self.limits.unknown;
        let most = self.unknown.iter_mut().rev().max_by_key(|alike| alike.len());
        most.filter(|_| is_too_much).and_then(BTreeSet::pop_first)
    }

    /// An unknown connection has said hello in TLS, perhaps as a node.
    pub(super) fn on_hello(&mut self, connection: ConnectionId, is_node: bool) {
        if self.unknown[0].remove(&connection) {
            self.unknown[1 + usize::from(is_node)].insert(connection);
        }
    }

    fn count_unknown(&self) -> usize {
        self.unknown.iter().map(BTreeSet::len).sum()
    }

    /// An unknown connection says that it is a node. If that makes one too many of those, the one to be closed.
    pub(super) fn on_claim(&mut self, connection: ConnectionId) -> Option<ConnectionId> {
        self.forget(connection);
        self.claims.insert(connection);
        if self.claims.len() > self.limits.claims { self.claims.pop_first() } else { None }
    }

    /// A connection speaks HTTP, and asks something now or has just come. If that makes one too many of those, the one
    /// to be closed.
    pub(super) fn on_http(&mut self, connection: ConnectionId) -> Option<ConnectionId> {
        self.forget(connection);
        self.http.push(connection);
        (self.http.len() > self.limits.http).then(|| self.http.remove(0))
    }

    /// A connection that speaks HTTP watches this node from now on.
    pub(super) fn on_viewer(&mut self, connection: ConnectionId) {
        self.forget(connection);
        self.viewers.push(connection);
    }

    /// Who watches this node.
    pub(super) fn viewers(&self) -> &[ConnectionId] {
        &self.viewers
    }

    /// A connection was recognised as a node's or a client's, or closed.
    pub(super) fn forget(&mut self, connection: ConnectionId) {
        self.unknown.iter_mut().for_each(|alike| _ = alike.remove(&connection));
        self.claims.remove(&connection);
        self.http.retain(|http| *http != connection);
        self.viewers.retain(|viewer| *viewer != connection);
    }

    /// A client introduces itself: whether there is room for it. If so, it counts from now on.
    pub(super) fn accept_client(&mut self, account: Account) -> bool {
        let is_allowed = self.clients.allows(account, 1, self.limits.clients);
        self.clients.add(account, usize::from(is_allowed));
        is_allowed
    }

    /// Returns how many clients are connected.
    pub(super) fn clients(&self) -> usize {
        self.clients.total()
    }

    /// A client that was admitted is gone.
    pub(super) fn on_client_gone(&mut self, account: Account) {
        self.clients.remove(account, 1);
    }

    /// How many clients there are, connections that have not said, nodes that are not confirmed, connections that speak
    /// HTTP, and viewers.
    pub(super) fn counts(&self) -> [(&'static str, usize, usize); 5] {
        let Limits { clients, unknown, claims, http, viewers, .. } = self.limits;
        [
            ("client_connections", self.clients(), clients),
            ("unknown_connections", self.count_unknown(), unknown),
            ("unconfirmed_nodes", self.claims.len(), claims),
            ("http_connections", self.http.len(), http),
            ("viewers", self.viewers.len(), viewers),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(clients: usize, unknown: usize, claims: usize, http: usize) -> Limits {
        Limits { clients, unknown, claims, http, ..Limits::for_descriptors(0, 0) }
    }

    fn connection(generation: u32) -> ConnectionId {
        ConnectionId { generation, slot: 100 - generation }
    }

    #[test]
    fn limits_leave_room_for_files_and_nodes_whatever_the_system_allows() {
        for (descriptors, viewers, expected) in [
            (0, 1, limits(3, 2, 1, 1)),
            (64, 1, limits(12, 5, 2, 2)),
            (1024, 16, limits(490, 228, 114, 64)),
            (1 << 40, 16, limits(65_536, 256, 256, 64)),
        ] {
            let expected = Limits { viewers, ..expected };
            assert_eq!(Limits::for_descriptors(descriptors, 2), expected, "{descriptors}");
        }
    }

    #[test]
    fn turn_lets_in_no_more_than_may_be_unknown() {
        let of = |unknown| ConnectionLimits::new(limits(1, unknown, 1, 1));
        assert_eq!(of(6).accepts_per_turn(), 6);
        assert_eq!(of(256).accepts_per_turn(), ACCEPTS_PER_TURN);
    }

    #[test]
    fn unknown_beyond_the_cap_pushes_out_the_oldest() {
        let mut counted = ConnectionLimits::new(limits(1, 2, 1, 1));
        assert_eq!(counted.on_unknown(connection(1)), None);
        assert_eq!(counted.on_unknown(connection(2)), None);
        assert_eq!(counted.on_unknown(connection(3)), Some(connection(1)));
        counted.forget(connection(2));
        assert_eq!(counted.on_unknown(connection(4)), None);
    }

    #[test]
    fn unknown_beyond_the_cap_pushes_out_one_of_those_who_are_most() {
        let mut counted = ConnectionLimits::new(limits(1, 4, 1, 1));
        for id in 1..=4 {
            assert_eq!(counted.on_unknown(connection(id)), None);
        }
        counted.on_hello(connection(1), false);
        counted.on_hello(connection(2), true);
        assert_eq!(counted.on_unknown(connection(5)), Some(connection(3)), "it has said nothing");
        counted.on_hello(connection(4), false);
        assert_eq!(counted.on_unknown(connection(6)), Some(connection(5)));
        counted.on_hello(connection(6), false);
        assert_eq!(counted.on_unknown(connection(7)), Some(connection(1)), "most have said hello");
        assert_eq!(counted.counts()[1].1, 4);
    }

    #[test]
    fn http_connection_beyond_the_cap_pushes_out_the_one_that_asked_nothing_for_longest() {
        let mut counted = ConnectionLimits::new(limits(1, 2, 1, 2));
        for id in [1, 2, 1] {
            assert_eq!(counted.on_http(connection(id)), None);
        }
        assert_eq!(counted.on_http(connection(3)), Some(connection(2)));
    }

    #[test]
    fn claim_beyond_the_cap_pushes_out_the_oldest_and_nobody_unknown() {
        let mut counted = ConnectionLimits::new(limits(1, 2, 2, 1));
        assert_eq!(counted.on_unknown(connection(9)), None);
        assert_eq!(counted.on_claim(connection(1)), None);
        assert_eq!(counted.on_claim(connection(2)), None);
        assert_eq!(counted.on_claim(connection(3)), Some(connection(1)));
        assert_eq!(counted.counts().map(|(_, used, _)| used), [0, 1, 2, 0, 0]);
    }

    #[test]
    fn client_beyond_the_cap_is_refused_until_one_goes() {
        let mut counted = ConnectionLimits::new(limits(1, 2, 1, 1));
        assert!(counted.accept_client(Account::ANONYMOUS));
        assert!(!counted.accept_client(Account::ANONYMOUS));
        counted.on_client_gone(Account::ANONYMOUS);
        assert!(counted.accept_client(Account::ANONYMOUS));
    }
}
