//! The payloads of the frames, apart from Raft's messages.
//!
//! Two nodes exchange a [`Hello`], and then Raft's messages. A client opens a connection for each
//! [`Request`], and closes it when it has the [`Response`].

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};

use kvstore_core::layout;
use kvstore_core::raft::NodeId;

use crate::store::{Outcome, Write};

/// Returns the address of the node with this port. All nodes run on one machine.
pub fn address(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// The first frame that a node sends to another node.
#[derive(Clone, Debug)]
pub struct Hello {
    /// The id of the sender.
    pub from: NodeId,
    /// The ports of all nodes, in the order of their ids.
    pub ports: Vec<u16>,
}

layout! { struct Hello { from, ports } }

impl Hello {
    /// Returns the port of node `id`, or `None` if there is no such node.
    pub fn port_of(&self, id: NodeId) -> Option<u16> {
        self.ports.get(usize::try_from(id.0).ok()?.checked_sub(1)?).copied()
    }

    /// Returns the ids of all nodes except the sender.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> {
        (1..).map(NodeId).take(self.ports.len()).filter(|id| *id != self.from)
    }

    /// Compares this node's hello with one that it has received, and returns the id of the sender.
    ///
    /// # Errors
    /// Fails unless the sender is another node of the same cluster. Nodes that disagreed about the
    /// members would count different majorities, and could elect two leaders.
    pub fn check(&self, received: &Hello) -> io::Result<NodeId> {
        if received.ports == self.ports && self.peers().any(|peer| peer == received.from) {
            return Ok(received.from);
        }
        let message = format!("{received:?} does not fit {self:?}; compare --id and --peers");
        Err(io::Error::new(ErrorKind::InvalidData, message))
    }
}

/// A client's request.
#[derive(Clone, Debug)]
pub enum Request {
    /// Reads the value of this key. Any node can serve it.
    Get(String),
    /// Changes the keys. Only the leader can serve it.
    Write(Write),
}

layout! {
    enum Request "request" {
        1 => Get(key),
        2 => Write(write),
    }
}

/// A node's response to a request.
#[derive(Clone, Debug)]
pub enum Response {
    /// The value of the key, if it has one.
    Value(Option<String>),
    /// The write is committed, and had this outcome.
    Written(Outcome),
    /// The client must send the request again: to this port, if the node knows a better one. A
    /// write may still take effect, so the retry must have the same id.
    Retry(Option<u16>),
}

layout! {
    enum Response "response" {
        1 => Value(value),
        2 => Written(outcome),
        3 => Retry(port),
    }
}
