//! The events that the message bus delivers to the node.

use std::collections::VecDeque;

use super::http::HttpRoute;
use crate::net::ConnectionId;
use crate::replica::ClientConnection;
use crate::types::account::Account;
use crate::types::{BootNumber, LogIndex};
use crate::wire::client::Request;
use crate::wire::cluster_version::VersionRange;
use crate::wire::entry::{Configuration, Member};
use crate::wire::peer::{JoinRequest, Message};

/// Events that the node has not handled yet, in the order in which they happened.
pub(super) type Inbox = VecDeque<Inbound>;

/// What has happened, for the replica.
#[derive(Clone, Debug, PartialEq)]
pub enum Inbound {
    /// A member sent a message.
    Message(Member, Message),
    /// A client asks something.
    Request(ClientConnection, Request),
    /// A client has introduced itself and waits for its welcome.
    ClientHello(ClientConnection, Account),
    /// A client's connection is closed.
    ClientGone(ClientConnection),
    /// Somebody wants to see a page over HTTP, and waits for it.
    Http(ConnectionId, HttpRoute),
    /// There is a (new) link to a member, with this boot, whose program supports these levels. The address is empty
    /// unless the member was found where it says that it is.
    LinkUp(Member, BootNumber, String, VersionRange),
    /// The link to a member was lost.
    LinkDown(Member),
    /// The process behind the lost link is dead.
    PeerDead(Member),
    /// The cluster is to be founded.
    Bootstrap(Configuration),
    /// Somebody who was invited wants to come in.
    JoinRequest(JoinRequest),
    /// The cluster has removed this node, by the configuration at this index.
    Removed(LogIndex),
    /// This node's program does not support the level of its cluster, or it is a copy: the cure.
    Unfit(String),
}
