//! The first frame in each direction of a connection: who is there.
//!
//! ```text
//! PeerHello    cluster option u128 | node u64 | incarnation u64 | boot u64 | last index u64
//!              | dial u64 | advertise string | met: list of (id u64, incarnation u64)
//!              | admitted u64 | has moved bool
//!              | committed voters: option of (index u64, list of (id u64, incarnation u64))
//!              | lowest level u32 | highest level u32
//! Inquiry      node u64 | advertise string | list of dial u64
//! Confirmation node u64 | incarnation u64 | boot u64 | list of dial u64
//! ClientHello  empty
//! Welcome      cluster option u128 | node u64 | cluster time u64 | revision u64 | term u64
//!              | leader option u64 | list of (id u64, address string)
//! Refusal      reason u8 | message string | of a removal: the index of a configuration u64
//!              | optionally, up to the end of the frame: the sender's PeerHello
//! ```

use thiserror::Error;

use super::MAX_MEMBERS;
use super::cluster_version::VersionRange;
use super::codec::{DecodeError, Reader, Writer};
use super::entry::Member;
use super::layout::{UpTo, formats, layout};
use crate::types::{BootNumber, ClusterId, ClusterTime, Incarnation, LogIndex, NodeId, Revision, Term};

/// A number that a node draws for each of its dials, and that nobody else can guess.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DialNumber(pub u64);

impl DialNumber {
    /// In the hello of the end that was dialled.
    pub const NONE: Self = Self(0);
}

/// The voters of the configuration that is in force at one index of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VotersAt {
    /// The log index.
    pub index: LogIndex,
    /// The voters, ids ascending.
    pub voters: Vec<Member>,
}

layout! { struct VotersAt { index, voters: UpTo<MAX_MEMBERS> } }

/// A node introduces itself to another; the one that was dialled answers with its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHello {
    /// The sender's cluster; none before its founding.
    pub cluster: Option<ClusterId>,
    /// The sender's id.
    pub node: NodeId,
    /// The incarnation of its directory.
    pub incarnation: Incarnation,
    /// Which boot of that directory this is.
    pub boot: BootNumber,
    /// The last index of the log that its disk has. It may fall, but never below what is committed.
    pub last_index: LogIndex,
    /// The number of this dial, by which the sender will confirm it; none in an answer.
    pub dial: DialNumber,
    /// The `HOST:PORT` at which clients reach the sender.
    pub advertise: String,
    /// Before the founding: every node met so far, ids ascending; the sender too, once all of its list have answered.
    pub met: Vec<Member>,
    /// At this index of its cluster's log the sender was a member; zero before it is one.
    pub joined: LogIndex,
    /// The sender is a member, and its own log does not have it at `advertise`: it has moved, or it is a copy.
    pub has_moved: bool,
    /// The latest voters that the sender can prove committed. The receiver compares them with its own log.
    pub committed_voters: Option<VotersAt>,
    /// What the sender's program supports.
    pub versions: VersionRange,
}

impl PeerHello {
    /// The sender, as the configuration names it.
    #[must_use]
    pub fn member(&self) -> Member {
        Member { id: self.node, incarnation: self.incarnation }
    }

    fn has_id(&self) -> bool {
        self.node >= NodeId::MIN
    }
}

layout! {
    struct PeerHello {
        cluster, node, incarnation, boot, last_index, dial, advertise, met: UpTo<MAX_MEMBERS>, joined, has_moved,
        committed_voters, versions
    }
    if PeerHello::has_id, "node id"
}
formats! { part PeerHello }

/// A node asks at another one's known address which of these dials are its own, and were meant for
/// the node that asks. Anybody may ask: a number that nobody knows gives nothing away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialBack {
    /// The node that asks.
    pub node: NodeId,
    /// The `HOST:PORT` at which others reach it.
    pub advertise: String,
    /// The numbers, as somebody showed them.
    pub dials: Vec<DialNumber>,
}

impl DialBack {
    /// The most numbers in one inquiry.
    pub const MAX_DIALS: usize = 256;
}

layout! { struct DialBack { node, advertise, dials: UpTo<{ DialBack::MAX_DIALS }> } }
formats! { part DialBack }

/// The answer to an [`DialBack`], after which the connection ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirmation {
    /// The node that was asked.
    pub node: NodeId,
    /// The incarnation of its directory.
    pub incarnation: Incarnation,
    /// Which boot of that directory this is.
    pub boot: BootNumber,
    /// Those of the dials that are its own, not ended, and not known to lead to another node than the
    /// one that asked.
    pub dials: Vec<DialNumber>,
}

layout! { struct Confirmation { node, incarnation, boot, dials: UpTo<{ DialBack::MAX_DIALS }> } }
formats! { part Confirmation }

/// A client introduces itself. It has nothing to say: its writes carry their client id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientHello;

impl ClientHello {
    /// Takes the (empty) encoding.
    pub fn decode(_: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self)
    }
}

/// A member as a client needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberAddress {
    /// The member's id.
    pub id: NodeId,
    /// The `HOST:PORT` at which clients reach it; empty while it is not known.
    pub address: String,
}

layout! { struct MemberAddress { id, address } }

/// What a node tells a client first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerHello {
    /// The cluster; none before its founding.
    pub cluster: Option<ClusterId>,
    /// The node that answers.
    pub node: NodeId,
    /// The cluster time, of which library client ids are made.
    pub cluster_time: ClusterTime,
    /// The revision that the node has applied.
    pub revision: Revision,
    /// The node's term.
    pub term: Term,
    /// The leader of that term, if the node knows one.
    pub leader: Option<NodeId>,
    /// All members, this node included.
    pub members: Vec<MemberAddress>,
}

layout! { struct ServerHello { cluster, node, cluster_time, revision, term, leader, members } }
formats! { part ServerHello }

/// Why the sender closes the connection next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RejectReason {
    /// The bytes were no valid frame, or a frame that has no place here.
    Malformed = 1,
    /// A frame above the limit.
    FrameTooLarge = 2,
    /// The other end belongs to another cluster.
    WrongCluster = 3,
    /// The other end's id is taken by another node, or is our own.
    DuplicateId = 4,
    /// The other end has an older boot number than was seen of it: a copy put back.
    OldBoot = 6,
    /// Too many connections.
    Busy = 7,
    /// The lists of the two nodes contradict each other.
    Contradiction = 8,
    /// The other end's log ends before what its disk had: a copy put back.
    StaleDirectory = 9,
    /// The node that the other end says it is does not know of its dial.
    NotConfirmed = 10,
    /// The other end is not in the configuration: the cluster has removed it, or never let it in.
    Removed = 11,
    /// The other end comes a moment too early: what lets it in is on its way.
    Early = 12,
    /// The other end's program does not support the level of the cluster.
    ClusterVersion = 13,
    /// The other end has no certificate, or not the right one.
    Certificate = 14,
    /// The sender is loading its data directory, and has processed nothing from this connection.
    Loading = 15,
}

impl RejectReason {
    /// All of them.
    pub const ALL: [Self; 14] = [
        Self::Malformed,
        Self::FrameTooLarge,
        Self::WrongCluster,
        Self::DuplicateId,
        Self::OldBoot,
        Self::Busy,
        Self::Contradiction,
        Self::StaleDirectory,
        Self::NotConfirmed,
        Self::Removed,
        Self::Early,
        Self::ClusterVersion,
        Self::Certificate,
        Self::Loading,
    ];
}

/// The last frame before a close, for the log on the other side.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{}", self.line())]
pub struct Reject {
    /// For programs.
    pub reason: RejectReason,
    /// For people: cause and cure in one line.
    pub message: String,
    /// For [`RejectReason::Removed`]: the index of the configuration that removed the receiver, or zero if the sender
    /// has no record of a removal. It does not apply to a node that joined after that index.
    pub removed: Option<LogIndex>,
    /// The sender's hello, if the receiver is to act on this rejection and so must verify its sender.
    pub sender: Option<Box<PeerHello>>,
}

impl Reject {
    /// The longest message, in bytes.
    pub const MAX_MESSAGE_BYTES: usize = 1024;

    /// A refusal for any reason but a removal.
    #[must_use]
    pub fn new(reason: RejectReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), removed: None, sender: None }
    }

    /// The other end is not in the configuration at `index`.
    #[must_use]
    pub fn of_removal(index: LogIndex, message: impl Into<String>) -> Self {
        Self { removed: Some(index), ..Self::new(RejectReason::Removed, message) }
    }

    /// The message as one line, whatever the other end has put into it.
    #[must_use]
    pub fn line(&self) -> String {
        self.message.replace(char::is_control, " ")
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut Writer) {
        out.u8(self.reason as u8);
        out.byte_string(self.message.as_bytes());
        if let Some(index) = self.removed {
            out.u64(index.0);
        }
        if let Some(sender) = &self.sender {
            sender.encode(out);
        }
    }

    /// Takes the encoding.
    pub fn decode(bytes: &mut Reader) -> Result<Self, DecodeError> {
        let tag = bytes.u8()?;
        let reason = RejectReason::ALL.into_iter().find(|reason| *reason as u8 == tag);
        let reason = reason.ok_or(DecodeError::UnknownTag { what: "refusal reason", tag })?;
        Ok(Self {
            reason,
            message: bytes.string("refusal message", Self::MAX_MESSAGE_BYTES)?,
            removed: if reason == RejectReason::Removed { Some(LogIndex(bytes.u64()?)) } else { None },
            sender: if bytes.remaining() > 0 { Some(Box::new(PeerHello::decode(bytes)?)) } else { None },
        })
    }
}
