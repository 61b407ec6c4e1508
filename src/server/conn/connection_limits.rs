//! Limits on the number of connections, which keep clients and idle connections from locking out
//! other nodes.
//!
//! Nodes and clients share one port, and only the first frame shows which of the two a connection
//! is. The limits therefore apply at two points:
//!
//! * Before the first frame: if too many connections are unidentified, the oldest is closed.
//!   Connections that claim to be nodes but are not verified yet have a separate limit that works
//!   the same way.
//! * At the first frame: a client beyond the client limit is rejected with an explanation.
//!
//! With TLS, the first frame arrives one round trip after the TLS hello. To protect handshakes in
//! progress, unidentified connections form three groups: no TLS hello yet, a TLS hello, and a
//! node's TLS hello. The oldest connection of the largest group is closed.

use std::collections::BTreeSet;

use kvstore_core::types::account::{Account, Usage};
use kvstore_net::ACCEPTS_PER_TURN;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::DialBack;
use kvstore_wire::MAX_MEMBERS;

use crate::replica::{Budget, QueueLimit};

/// File descriptors reserved for everything except connections: log files, the poll, signals, the
/// standard streams, and those of a gateway in the same process.
pub(crate) const RESERVED_DESCRIPTORS: u16 = 64;
/// File descriptors reserved per peer: one connection in each direction, one left over from before
/// the peer's restart, and one dial-back (verification) connection in each direction.
const DESCRIPTORS_PER_PEER: u64 = 5;
/// Descriptors are reserved for one peer per this many open files that the process may have, up to
/// `MAX_MEMBERS` peers, even if the cluster is smaller. The cluster can then grow without a
/// restart.
const DESCRIPTORS_PER_JOINING: u64 = 64;
/// The maximum number of connections that are unidentified or being closed.
const MAX_UNKNOWN: u64 = 256;
/// The maximum number of unverified connections that claim to be nodes.
const MAX_CLAIMS: u64 = DialBack::MAX_DIALS as u64;

/// The maximum number of HTTP connections, not counting viewers.
const MAX_HTTP: u64 = 64;
/// The maximum number of viewers (HTTP connections that receive the event stream).
const MAX_VIEWERS: u64 = 16;

/// A client connection is closed if it has more than this many bytes of unsent output. That leaves
/// space for the largest response and the largest event of a watch, each on top of the unsent
/// output at which the node stops queueing more of its kind.
const CLIENT_OUTPUT_BYTES: usize = 42 << 20;
/// A connection to another node is closed if it has more than this many bytes of unsent output.
/// Raft resends the messages that are lost. The limit allows the largest entry, the largest relayed
/// message and a full window.
const PEER_OUTPUT_BYTES: usize = 50 << 20;

/// Limits on the number of connections and on the unsent output of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of client connections.
    pub clients: usize,
    /// The maximum number of connections that are unidentified or being closed.
    pub unknown: usize,
    /// The maximum number of unverified connections that claim to be nodes.
    pub claims: usize,
    /// The maximum number of HTTP connections, not counting viewers.
    pub http: usize,
    /// The maximum number of viewers (HTTP connections that receive the event stream).
    pub viewers: usize,
    /// The maximum unsent output per client, in bytes. Must exceed the largest response by at least
    /// 1 MiB.
    pub client_output_bytes: usize,
    /// The maximum unsent output per link to a node, in bytes. Must exceed what Raft may have in
    /// flight to one node.
    pub peer_output_bytes: usize,
    /// The limits on the buffers of all clients together.
    pub budget: Budget,
}

impl Limits {
    /// Derives the limits from `descriptors`, the process's limit on open files, after reserving
    /// enough for `peers` other nodes and for nodes that join later.
    pub fn for_descriptors(descriptors: u64, peers: usize) -> Self {
        let joining = (descriptors / DESCRIPTORS_PER_JOINING).min(MAX_MEMBERS as u64);
        let reserved =
            u64::from(RESERVED_DESCRIPTORS) + DESCRIPTORS_PER_PEER * joining.max(peers as u64);
        let free = descriptors.saturating_sub(reserved);
        let others = Self::beside_clients(free);
        let used = others.unknown + others.claims + others.http + others.viewers;
        Self { clients: (free as usize).saturating_sub(used).max(1), ..others }
    }

    /// Returns the limits of a node that serves up to `clients` client connections. The other kinds
    /// together get up to about half as many, and at least 36, which lets a large cluster form.
    pub fn for_clients(clients: usize) -> Self {
        Self { clients, ..Self::beside_clients(clients.max(64) as u64) }
    }

    /// Returns limits that allow no clients, and give each other kind its share of `free`
    /// descriptors.
    fn beside_clients(free: u64) -> Self {
        let unknown = (free / 4).clamp(1, MAX_UNKNOWN);
        let claims = (free / 8).clamp(1, MAX_CLAIMS);
        let http = (free / 8).clamp(1, MAX_HTTP);
        let viewers = (free / 16).clamp(1, MAX_VIEWERS);
        Self {
            clients: 0,
            unknown: unknown as usize,
            claims: claims as usize,
            http: http as usize,
            viewers: viewers as usize,
            client_output_bytes: CLIENT_OUTPUT_BYTES,
            peer_output_bytes: PEER_OUTPUT_BYTES,
            budget: Budget::MAX,
        }
    }

    /// Returns these limits, adjusted for a node with the memory of `budget`. The number of clients
    /// is reduced to what that memory allows, which is fewer if `has_tls` is set.
    #[must_use]
    pub fn within(self, budget: Budget, has_tls: bool) -> Self {
        let clients = if has_tls { budget.tls_clients } else { budget.plain_clients };
        // A small relayed message does not wait for a link's output to drain, so that output needs
        // space for a full queue of them.
        let peer_output_bytes =
            self.peer_output_bytes + budget.queue.requests * QueueLimit::SMALL_BYTES;
        Self { clients: self.clients.min(clients), peer_output_bytes, budget, ..self }
    }

    /// Returns an upper limit on the number of sockets and other sources of events.
    pub(crate) fn event_sources(&self) -> usize {
        let others =
            usize::from(RESERVED_DESCRIPTORS) + DESCRIPTORS_PER_PEER as usize * MAX_MEMBERS;
        self.clients + self.unknown + self.claims + self.http + self.viewers + others
    }
}

/// Tracks which connections count against each limit.
///
/// Invariant: between calls, `unknown`, `claims` and `http` are within their limits, and no
/// connection is in more than one of them.
#[derive(Debug)]
pub(crate) struct ConnectionLimits {
    pub(crate) max: Limits,
    clients: Usage,
    /// Unidentified connections in three groups: those that have sent no TLS hello yet, those that
    /// have sent one, and those whose TLS hello claims to come from a node.
    unknown: [BTreeSet<ConnectionId>; 3],
    claims: BTreeSet<ConnectionId>,
    /// HTTP connections, least recently used first. There are few, so a `Vec` is enough.
    http: Vec<ConnectionId>,
    /// The HTTP connections that receive the event stream.
    pub(crate) viewers: Vec<ConnectionId>,
}

impl ConnectionLimits {
    pub(super) fn new(max: Limits) -> Self {
        Self {
            max,
            clients: Usage::default(),
            unknown: Default::default(),
            claims: BTreeSet::new(),
            http: Vec::new(),
            viewers: Vec::new(),
        }
    }

    /// Returns how many connections may be accepted in one turn. This never exceeds the limit on
    /// unidentified connections, because an evicted connection keeps its file descriptor until the
    /// end of the turn.
    pub(crate) fn accepts_per_turn(&self) -> usize {
        self.max.unknown.min(ACCEPTS_PER_TURN)
    }

    /// Counts a connection that was just accepted or is being closed. If that exceeds the limit,
    /// returns the connection to evict.
    pub(super) fn on_unknown(&mut self, connection: ConnectionId) -> Option<ConnectionId> {
        self.forget(connection);
        self.unknown[0].insert(connection);
        if self.count_unknown() <= self.max.unknown {
            return None;
        }
        self.unknown.iter_mut().rev().max_by_key(|group| group.len())?.pop_first()
    }

    /// Records that an unidentified connection has sent its TLS hello. `is_node` is whether the
    /// hello claims to come from a node.
    pub(super) fn on_hello(&mut self, connection: ConnectionId, is_node: bool) {
        if self.unknown[0].remove(&connection) {
            self.unknown[1 + usize::from(is_node)].insert(connection);
        }
    }

    fn count_unknown(&self) -> usize {
        self.unknown.iter().map(BTreeSet::len).sum()
    }

    /// Counts an unverified connection that claims to be a node. If that exceeds the limit, returns
    /// the oldest such connection, which the caller must close.
    pub(super) fn on_claim(&mut self, connection: ConnectionId) -> Option<ConnectionId> {
        self.forget(connection);
        self.claims.insert(connection);
        if self.claims.len() > self.max.claims { self.claims.pop_first() } else { None }
    }

    /// Marks an HTTP connection as the most recently used. If there are too many, returns the least
    /// recently used one, which the caller must close.
    pub(super) fn on_http(&mut self, connection: ConnectionId) -> Option<ConnectionId> {
        self.forget(connection);
        self.http.push(connection);
        (self.http.len() > self.max.http).then(|| self.http.remove(0))
    }

    /// Counts an HTTP connection as a viewer (a receiver of the event stream), to which a separate
    /// limit applies.
    pub(crate) fn on_viewer(&mut self, connection: ConnectionId) {
        self.forget(connection);
        self.viewers.push(connection);
    }

    /// Stops counting a connection that was closed, or was identified as a node or a client.
    pub(super) fn forget(&mut self, connection: ConnectionId) {
        for group in &mut self.unknown {
            group.remove(&connection);
        }
        self.claims.remove(&connection);
        self.http.retain(|http| *http != connection);
        self.viewers.retain(|viewer| *viewer != connection);
    }

    /// Counts a new client against `account` if the limit allows it. Returns whether the client is
    /// accepted.
    pub(super) fn accept_client(&mut self, account: Account) -> bool {
        let is_allowed = self.has_room_for(account);
        self.clients.add(account, usize::from(is_allowed));
        is_allowed
    }

    /// Returns whether the limit allows another client of `account`.
    pub(crate) fn has_room_for(&self, account: Account) -> bool {
        self.clients.allows(account, 1, self.max.clients)
    }

    /// Returns how many clients are connected.
    pub(crate) fn clients(&self) -> usize {
        self.clients.total()
    }

    /// Stops counting a closed client connection against `account`.
    pub(crate) fn on_client_gone(&mut self, account: Account) {
        self.clients.remove(account, 1);
    }

    /// Returns the name, current usage and maximum of each connection limit.
    pub(crate) fn counts(&self) -> [(&'static str, usize, usize); 5] {
        let Limits { clients, unknown, claims, http, viewers, .. } = self.max;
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
        Limits { clients, unknown, claims, http, ..Limits::for_descriptors(1024, 0) }
    }

    fn connection(generation: u32) -> ConnectionId {
        ConnectionId { generation, slot: 100 - generation }
    }

    #[test]
    fn limits_reserve_descriptors_for_files_and_nodes() {
        for (descriptors, viewers, expected) in
            [(1024, 16, limits(470, 220, 110, 64)), (1 << 20, 16, limits(1_047_765, 256, 256, 64))]
        {
            let expected = Limits { viewers, ..expected };
            assert_eq!(Limits::for_descriptors(descriptors, 2), expected, "{descriptors}");
        }
    }

    #[test]
    fn accepts_per_turn_do_not_exceed_the_unknown_limit() {
        let of = |unknown| ConnectionLimits::new(limits(1, unknown, 1, 1));
        assert_eq!(of(6).accepts_per_turn(), 6);
        assert_eq!(of(256).accepts_per_turn(), ACCEPTS_PER_TURN);
    }

    #[test]
    fn unknown_connection_over_the_limit_evicts_the_oldest() {
        let mut counted = ConnectionLimits::new(limits(1, 2, 1, 1));
        assert_eq!(counted.on_unknown(connection(1)), None);
        assert_eq!(counted.on_unknown(connection(2)), None);
        assert_eq!(counted.on_unknown(connection(3)), Some(connection(1)));
        counted.forget(connection(2));
        assert_eq!(counted.on_unknown(connection(4)), None);
    }

    #[test]
    fn unknown_connection_over_the_limit_evicts_from_the_largest_group() {
        let mut counted = ConnectionLimits::new(limits(1, 4, 1, 1));
        for id in 1..=4 {
            assert_eq!(counted.on_unknown(connection(id)), None);
        }
        counted.on_hello(connection(1), false);
        counted.on_hello(connection(2), true);
        assert_eq!(
            counted.on_unknown(connection(5)),
            Some(connection(3)),
            "the oldest connection without a TLS hello is evicted"
        );
        counted.on_hello(connection(4), false);
        assert_eq!(counted.on_unknown(connection(6)), Some(connection(5)));
        counted.on_hello(connection(6), false);
        assert_eq!(
            counted.on_unknown(connection(7)),
            Some(connection(1)),
            "the group with a TLS hello is now the largest"
        );
        assert_eq!(counted.counts()[1].1, 4);
    }

    #[test]
    fn http_limit_evicts_the_least_recently_used_connection() {
        let mut counted = ConnectionLimits::new(limits(1, 2, 1, 2));
        for id in [1, 2, 1] {
            assert_eq!(counted.on_http(connection(id)), None);
        }
        assert_eq!(counted.on_http(connection(3)), Some(connection(2)));
    }

    #[test]
    fn claim_over_the_limit_evicts_only_the_oldest_claim() {
        let mut counted = ConnectionLimits::new(limits(1, 2, 2, 1));
        assert_eq!(counted.on_unknown(connection(9)), None);
        assert_eq!(counted.on_claim(connection(1)), None);
        assert_eq!(counted.on_claim(connection(2)), None);
        assert_eq!(counted.on_claim(connection(3)), Some(connection(1)));
        assert_eq!(counted.counts().map(|(_, used, _)| used), [0, 1, 2, 0, 0]);
    }

    #[test]
    fn client_limit_frees_a_slot_when_a_client_disconnects() {
        let mut counted = ConnectionLimits::new(limits(1, 2, 1, 1));
        assert!(counted.accept_client(Account::ANONYMOUS));
        assert!(!counted.accept_client(Account::ANONYMOUS));
        counted.on_client_gone(Account::ANONYMOUS);
        assert!(counted.accept_client(Account::ANONYMOUS));
    }
}
