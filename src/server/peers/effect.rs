//! The output of the rules: what the driver must do.

use kvstore_core::time::Duration;
use kvstore_core::types::BootNumber;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::Reject;
use kvstore_protocol::peer::{JoinAccept, JoinRequest, LineageReport};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{ClusterSecret, Configuration, Member, PublicKey};

/// An action that [`Peers`](super::Peers) asks its caller to perform, or an event for the replica.
/// Effects must be handled in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Dial the address in this slot now.
    Dial(usize),
    /// Dial the address in this slot after a pause, replacing its current timer.
    DialAfter(usize, Duration),
    /// Start a DNS lookup for this `HOST:PORT`.
    LookUp(String),
    /// Send this node's hello on this connection.
    Hello(ConnectionId),
    /// Start a dial-back to this slot now, to ask its node to confirm incoming connections.
    DialBack(usize),
    /// Start a dial-back to this slot after a pause.
    DialBackAfter(usize, Duration),
    /// Start reading this incoming connection as a peer connection, because a dial-back has
    /// confirmed it.
    Accept(ConnectionId),
    /// Close this connection gracefully, without reporting a lost link to the replica.
    Close(ConnectionId),
    /// Send this rejection and close the connection.
    Reject(ConnectionId, Reject),
    /// Send the current configuration on this link, because the remote member does not have it.
    SendJoinAccept(ConnectionId, JoinAccept),
    /// Send this configuration on this link, so that a lagging member learns the addresses of the
    /// others.
    Introduce(ConnectionId, Configuration),
    /// A node that the operator has invited with `member add` asks to join the cluster.
    JoinRequest(JoinRequest),
    /// This is the new list of keys that members have proven to hold, but that the configuration
    /// lacks. The random secret is recorded with them if the configuration has none.
    UnrecordedKeys(Vec<(Member, PublicKey)>, ClusterSecret),
    /// A link (the verified connection to a member) was established or replaced. Carries the
    /// member's boot number, its advertised address (empty unless verified), and the cluster
    /// versions that it supports.
    Up(Member, BootNumber, String, VersionRange),
    /// The link to a member was lost.
    Down(Member),
    /// The process of a member whose link was lost is presumed to have exited.
    Dead(Member),
    /// This member has rejected a link, with a history from which the local log has diverged.
    Diverged(Member, LineageReport),
    /// Bootstrap a new cluster with this configuration.
    Bootstrap(Configuration),
    /// Exit with this message, because this node runs on a cloned or outdated data directory.
    Exit(String),
}
