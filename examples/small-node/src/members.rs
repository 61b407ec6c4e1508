//! The nodes of the cluster. They are numbered from 1, and all run on one machine.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};

use kvstore_core::layout;
use kvstore_core::raft::{ClusterId, Configuration, Incarnation, Member, NodeId};
use kvstore_core::wire::MAX_MEMBERS;

/// Returns the address of the node with this port.
pub fn address(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Returns Raft's name for the node `id`. The real node chooses a random `incarnation` for each new
/// data directory, so that a node that has lost its disk counts as another member.
pub fn member(id: NodeId) -> Member {
    Member { id, incarnation: Incarnation(0) }
}

/// One node's view of its cluster. A node sends it to each peer as its hello.
#[derive(Clone, Debug)]
pub struct Members {
    /// The node whose view this is.
    id: NodeId,
    /// The ports of all nodes, in the order of their ids.
    ports: Vec<u16>,
}

layout! { struct Members { id, ports } }

impl Members {
    /// Returns the view of node `id`, whose `peers` are the other ports in the order of their ids.
    ///
    /// # Errors
    /// Fails with a message for the user if the id or the ports are impossible.
    pub fn new(id: usize, port: u16, peers: &[u16]) -> Result<Self, String> {
        let nodes = peers.len() + 1;
        if !(1..=nodes).contains(&id) {
            return Err(format!("--id must be from 1 to {nodes}, the number of nodes"));
        }
        let mut ports = peers.to_vec();
        ports.insert(id - 1, port);
        if BTreeSet::from_iter(&ports).len() < nodes || ports.contains(&0) || nodes > MAX_MEMBERS {
            return Err(format!("a cluster needs 1 to {MAX_MEMBERS} different ports other than 0"));
        }
        Ok(Self { id: NodeId(id as u64), ports })
    }

    /// Returns the id of this node.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the port of this node.
    pub fn port(&self) -> u16 {
        self.port_of(self.id).expect("`new` has checked the id")
    }

    /// Returns the port of node `id`, or `None` if there is no such node.
    pub fn port_of(&self, id: NodeId) -> Option<u16> {
        self.all().find(|(other, _)| *other == id).map(|(_, port)| port)
    }

    /// Returns the ids of the other nodes.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.all().map(|(id, _)| id).filter(|id| *id != self.id)
    }

    fn all(&self) -> impl Iterator<Item = (NodeId, u16)> {
        (1..).map(NodeId).zip(self.ports.iter().copied())
    }

    /// Returns the list of voters, which is the first entry of Raft's log.
    pub fn voters(&self) -> Configuration {
        let voters = self.all().map(|(id, port)| (member(id), address(port).to_string()));
        // The cluster's id and version matter only to the real node.
        Configuration::bootstrap(ClusterId(1), 1, voters).expect("`new` has checked the number")
    }

    /// Compares this view with the hello of another node, and returns the id of that node.
    ///
    /// # Errors
    /// Fails unless the sender is another node of the same cluster. Nodes that disagreed about the
    /// members would count different majorities, and could elect two leaders.
    pub fn check(&self, hello: &Members) -> io::Result<NodeId> {
        if hello.ports == self.ports && self.peers().any(|peer| peer == hello.id) {
            return Ok(hello.id);
        }
        let message = format!("{hello:?} is not a peer of {self:?}; compare --id and --peers");
        Err(io::Error::new(ErrorKind::InvalidData, message))
    }
}
