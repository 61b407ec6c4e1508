//! The replica's outputs: the [`Transport`] trait, and the queue of responses that feeds it.

mod responses;
mod trace;

use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::client::{ResourceUsage, Response, SecurityStatus, Warning};
use kvstore_protocol::peer::PeerMessage;
use kvstore_store::Users;
use kvstore_wire::entry::Member;
pub(crate) use responses::reached_limit;
pub(super) use responses::{FinishedCall, Header, Responder, Responses, Waiter, at_limit, busy};
pub(crate) use trace::kind_and_key;
pub(super) use trace::{Progress, Trace};

/// An opaque id for a client connection, assigned by the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientConnection(pub u64);

impl ClientConnection {
    /// The source of all requests that followers relay to this node. The server never assigns this
    /// id.
    pub(super) const RELAY: Self = Self(u64::MAX);
}

/// Sends a replica's peer messages and client responses. The server and the simulator each
/// implement it.
pub trait Transport {
    /// Queues a message to a member. If there is no link to the member, the message is dropped and
    /// Raft resends it later.
    fn send(&mut self, to: Member, message: &PeerMessage);
    /// Returns how many bytes are queued for a member but not yet written to its link. The default
    /// is 0.
    fn unsent(&self, _to: Member) -> usize {
        0
    }
    /// Queues a response. If the connection is closed, the response is dropped and the client
    /// retries.
    fn reply(&mut self, client: ClientConnection, response: &Response);
    /// Queues a frame that does not finish a request: a watch's events or its end, or a progress
    /// notice.
    fn stream(&mut self, client: ClientConnection, response: &Response) {
        self.reply(client, response);
    }
    /// Returns whether the connection can take another frame from [`Transport::stream`]. After
    /// returning `false`, the transport must call `Replica::on_client_drained` once the connection
    /// can take more.
    fn may_stream(&mut self, _client: ClientConnection) -> bool {
        true
    }
    /// Writes as much queued data as the sockets accept without blocking.
    fn flush(&mut self);
    /// Reports that the step `name` of the turn begins. The transport reads `clock` only if it is
    /// tracing the turn.
    fn begin_step(&mut self, _name: &'static str, _clock: &mut dyn FnMut() -> Instant) {}
    /// Reports that a log write with this many entries begins, for the trace of the turn.
    fn on_writing(&mut self, _entries: usize) {}
    /// Passes the current time to the transport after a disk sync, and how long the sync took. A
    /// sync can be slow, so the time read at the start of the turn may be well out of date.
    fn on_synced(&mut self, _now: Instant, _took: Duration) {}
    /// Returns the usage of the transport's limits, for `status`. The default is an empty list.
    fn resources(&self) -> Vec<ResourceUsage> {
        Vec::new()
    }
    /// Reports that a request was rejected at the limit with this name, for the log and the
    /// metrics.
    fn on_limit_reached(&mut self, _name: &str) {}
    /// Returns the transport's encryption and authentication settings, for `status`.
    fn security(&self) -> SecurityStatus {
        SecurityStatus::default()
    }
    /// Returns a hash of the transport's revocation file, for `status`.
    fn revocation_file(&self) -> Option<u64> {
        None
    }
    /// Passes the applied users before any response. The transport must send nothing more to a client
    /// whose certificate they revoke.
    fn follow_users(&mut self, _users: &Users) {}
    /// Returns the problems that the replica cannot see, such as with connections, for `status`.
    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
    /// Returns the name and address of a client for the log, if they are known.
    fn describe_client(&self, _client: ClientConnection) -> Option<String> {
        None
    }
    /// Returns the `IP:PORT` of a client, unless it has gone or runs in this process.
    fn client_address(&self, _client: ClientConnection) -> Option<String> {
        None
    }
    /// Describes what this node is waiting for while it is not in a cluster.
    fn waiting_for(&self) -> String {
        String::new()
    }
}

/// Converts the name, current usage and maximum of a limit to the form in which the node's status
/// reports them.
pub(crate) fn resource_usage((name, used, limit): (&str, usize, usize)) -> ResourceUsage {
    ResourceUsage { name: name.to_owned(), used: used as u64, limit: limit as u64 }
}
