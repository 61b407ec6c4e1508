//! The replica's outputs: the [`Transport`] trait, and the queue of responses that feeds it.

mod responses;

pub(super) use responses::{Responder, Responses, Waiter, busy};

use crate::time::Instant;
use crate::wire::client::{ResourceUsage, Response, SecurityStatus};
use crate::wire::entry::Member;
use crate::wire::peer::Message;

/// A client's connection, as the server names it; opaque here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientConnection(pub u64);

/// Where messages and answers go. The server's message bus implements it, and the simulator.
pub trait Transport {
    /// Queues a message to a member. Without a link to it the message is dropped: Raft sends again.
    fn send(&mut self, to: Member, message: &Message);
    /// Queues an answer. If the connection is gone it is dropped: the client asks again.
    fn reply(&mut self, client: ClientConnection, response: &Response);
    /// Writes out what is queued, as far as the sockets take it now.
    fn flush(&mut self);
    /// The disk has taken some, and it is later now than when the turn began.
    fn on_synced(&mut self, _now: Instant) {}
    /// What is bounded on the way, for `status`; nothing, unless an implementation says so.
    fn resources(&self) -> Vec<ResourceUsage> {
        Vec::new()
    }
    /// Who can read and write what passes here, for `status`.
    fn security(&self) -> SecurityStatus {
        SecurityStatus::default()
    }
    /// While this node is in no cluster: what it waits for, in words.
    fn waiting_for(&self) -> String {
        String::new()
    }
}
