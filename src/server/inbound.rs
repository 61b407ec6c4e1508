//! The events that the message bus delivers to the node.

use std::collections::VecDeque;

use kvstore_core::types::account::Account;
use kvstore_core::types::{BootNumber, LogIndex};
use kvstore_net::ConnectionId;
use kvstore_protocol::client::Request;
use kvstore_protocol::peer::{JoinRequest, LineageReport, PeerMessage};
use kvstore_protocol::survey::SurveyRequest;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{ClusterSecret, Configuration, Member, PublicKey};

use super::http::HttpRoute;
use super::metrics::{Activity, MessageKind, request_kind};
use crate::replica::ClientConnection;

/// Events that the node has not handled yet, in the order in which they happened.
pub(super) type Inbox = VecDeque<Inbound>;

/// An event that the message bus delivers to the node.
#[derive(Clone, Debug, PartialEq)]
pub enum Inbound {
    /// Another member of the cluster sent a message.
    Message(Member, PeerMessage),
    /// A client sent a request.
    Request(ClientConnection, Request),
    /// A client sent its hello and waits for the server's hello. A plain-text client has no
    /// identity.
    ClientHello(ClientConnection, Account),
    /// A client's connection can take streamed frames again, after it had too many unsent.
    ClientDrained(ClientConnection),
    /// A client's connection was closed.
    ClientGone(ClientConnection),
    /// An HTTP client requested a page and waits for the response.
    Http(ConnectionId, HttpRoute),
    /// A program that is about to start a node sent this survey, and waits for the
    /// response.
    Survey(ConnectionId, SurveyRequest),
    /// A link (the verified connection to a member) was established or replaced. Carries the
    /// member's boot number, its advertised address (empty unless verified), and the cluster
    /// versions that it supports.
    LinkUp(Member, BootNumber, String, VersionRange),
    /// This is the new list of members that have proven to hold a key which the configuration
    /// lacks. The random secret is recorded with the keys if the configuration has none.
    UnrecordedKeys(Vec<(Member, PublicKey)>, ClusterSecret),
    /// This member has rejected a link, with a history from which the local log has diverged.
    Diverged(Member, LineageReport),
    /// The link to a member was lost.
    LinkDown(Member),
    /// The process of a member whose link was lost is presumed to have exited.
    PeerDead(Member),
    /// This node must bootstrap a new cluster with this configuration.
    Bootstrap(Configuration),
    /// A node that the operator has invited with `member add` asks to join the cluster.
    JoinRequest(JoinRequest),
    /// The configuration at this log index removed this node from the cluster.
    Removed(LogIndex),
    /// This node must exit, because it does not support the cluster version or runs on a cloned
    /// data directory. Carries the message for the operator.
    Unfit(String),
}

impl Inbound {
    /// Returns how the trace of the turn shows this event, or `None` if it omits the event.
    pub(super) fn activity(&self) -> Option<Activity> {
        Some(match self {
            Self::Message(from, message) => Activity::Received(MessageKind::of(message), from.id),
            Self::Request(_, request) => Activity::Request(request_kind(&request.body)),
            Self::ClientHello(..) => Activity::Changed("read a client's hello"),
            Self::ClientGone(_) => Activity::Changed("a client disconnected"),
            Self::LinkUp(..) => Activity::Changed("a link to a member was established"),
            Self::LinkDown(_) => Activity::Changed("a link to a member was lost"),
            Self::PeerDead(_) => Activity::Changed("a member is presumed to be dead"),
            // Omit the other events. They are bookkeeping, or HTTP requests, which would fill the
            // live view with the turns that serve it.
            _ => return None,
        })
    }
}
