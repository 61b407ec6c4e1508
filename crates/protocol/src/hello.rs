//! The handshake: the first frame in each direction of a connection, which identifies its sender.
//!
//! ```text
//! PeerHello    cluster option u128 | node u64 | incarnation u64 | boot u64 | last index u64
//!              | dial u64 | advertise string | met: list of (id u64, incarnation u64)
//!              | index at which it was a member u64 | has moved bool
//!              | committed voters: option of (index u64, list of (id u64, incarnation u64))
//!              | lowest cluster version u32 | highest cluster version u32
//! Proof        key (32 bytes) | acceptor: (id u64, incarnation u64, boot u64, advertise string)
//!              | nonce u128 | signature (64 bytes) | option endorsement (32 bytes)
//! DialBack     node u64 | advertise string | list of dial u64
//! Confirmation node u64 | incarnation u64 | boot u64 | list of dial u64
//! ClientHello  protocol version u32 | optionally: wants explanations bool
//! ServerHello  cluster option u128 | node u64 | cluster time u64 | revision u64 | index u64
//!              | term u64 | leader option u64 | list of (id u64, address string)
//!              | cluster version u32 | protocol version u32 | election timeout in ms u32
//! Reject       reason u8 | message string | for a removal: the index of a configuration u64
//!              | optionally, up to the end of the frame: the sender's PeerHello
//! ```
//!
//! These messages are read before the versions are known. The client's and the server's hello may
//! therefore gain only fields that are safe to ignore, and the other messages here never change.

use kvstore_core::time::Duration;
use kvstore_core::types::{
    BootNumber, ClusterId, ClusterTime, Incarnation, LogIndex, NodeId, Revision, Term,
};
use kvstore_wire::MAX_MEMBERS;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::codec::{DecodeError, DecodeResult, Reader, Writer};
use kvstore_wire::entry::{Member, PublicKey};
use kvstore_wire::layout::{Field, Omitted, UpTo, formats, layout, put, take, take_displayed};
use thiserror::Error;

use crate::peer::LineageReport;

/// The version of the client protocol. It rises only with an incompatible change, and not with a
/// new request or optional field.
pub const PROTOCOL_VERSION: u32 = 1;

/// The longest election timeout that a node can be configured with, in milliseconds.
pub const MAX_ELECTION_MS: u64 = 60_000;

/// An unguessable random number that identifies one outgoing connection of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DialNumber(pub u64);

impl Field for DialNumber {
    fn put(value: &Self, out: &mut Writer) {
        put(&value.0, out);
    }

    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Self> {
        take(bytes, name).map(Self)
    }
}

impl DialNumber {
    /// The placeholder that the accepting node sends in its hello, because only the node that opens
    /// a connection assigns it a number.
    pub const NONE: Self = Self(0);
}

/// The voters of the configuration in effect at one log index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VotersAt {
    /// The log index at which these voters are in effect.
    pub index: LogIndex,
    /// The voters, sorted by id.
    pub voters: Vec<Member>,
}

layout! { struct VotersAt { index, voters: UpTo<MAX_MEMBERS> } }

/// The first message between two nodes. The node that dialled sends it, and the other responds with
/// its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHello {
    /// The sender's cluster, or `None` if it has not joined one yet.
    pub cluster: Option<ClusterId>,
    /// The sender's node id, which must be at least 1.
    pub node: NodeId,
    /// The random id of the sender's data directory.
    pub incarnation: Incarnation,
    /// The sender's boot number, which increases each time it starts.
    pub boot: BootNumber,
    /// The last index in the sender's durable log. It can decrease, but never below the commit
    /// index.
    pub last_index: LogIndex,
    /// A random number that identifies this connection. To verify the sender, the receiver connects
    /// to the sender's known address and asks whether the node there chose this number (a
    /// dial-back). Zero in the accepting node's hello.
    pub dial: DialNumber,
    /// The `HOST:PORT` at which clients and peers reach the sender.
    pub advertise: String,
    /// While a new cluster is forming, the nodes that the sender has exchanged hellos with, sorted
    /// by id. The sender adds itself once all its configured peers have responded.
    pub met: Vec<Member>,
    /// A log index at which the sender was a member, or zero if it has not joined yet.
    pub joined: LogIndex,
    /// Whether the sender is a member whose log does not list it at `advertise`. If so, the
    /// node has either moved or was started from a copy of the member's data directory.
    pub has_moved: bool,
    /// The latest set of voters that the sender knows to be committed, if any. The receiver checks
    /// that its log has the same voters at that index.
    pub committed_voters: Option<VotersAt>,
    /// The range of cluster versions that the sender supports.
    pub versions: VersionRange,
    /// The public key in the [`Proof`] that the sender has given on this connection, if any. It is
    /// not encoded: the receiver fills it in.
    pub key: Option<PublicKey>,
    /// Whether the sender's `Proof` had a valid [endorsement](Proof::endorsement). Like `key`, it
    /// is not encoded: the receiver fills it in.
    pub is_endorsed: bool,
}

impl PeerHello {
    /// Returns the sender's id and incarnation.
    pub fn member(&self) -> Member {
        Member { id: self.node, incarnation: self.incarnation }
    }

    /// Returns the process that has sent this hello.
    pub fn process(&self) -> Process {
        Process { member: self.member(), boot: self.boot, advertise: self.advertise.clone() }
    }

    fn has_id(&self) -> bool {
        self.node >= NodeId::MIN
    }
}

layout! {
    struct PeerHello {
        cluster, node, incarnation, boot, last_index, dial, advertise, met: UpTo<MAX_MEMBERS>,
        joined, has_moved, committed_voters, versions, key: Omitted, is_endorsed: Omitted
    }
    if PeerHello::has_id, "node id"
}
formats! { part PeerHello }

/// One run of a node: the part of its hellos that does not change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Process {
    /// The node's id and incarnation.
    pub member: Member,
    /// The node's boot number.
    pub boot: BootNumber,
    /// The `HOST:PORT` that the node advertises.
    pub advertise: String,
}

layout! { struct Process { member, boot, advertise } }

/// Proves that the sender has the private key of a data directory. The accepting node sends its
/// proof in response to the first hello, and the dialling node responds with its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proof {
    /// The sender's key.
    pub key: PublicKey,
    /// The accepting node's process. It is named here because that node's hello follows later and
    /// is not signed. The dialling node repeats it in its own proof.
    pub acceptor: Process,
    /// A random number that the accepting node chooses, so that the dialling node's proof cannot be
    /// replayed. The dialling node repeats it.
    pub nonce: u128,
    /// The Ed25519 signature over: whether the sender dialled or accepted, the first hello, the
    /// accepting node and its key, the nonce, and the TLS session.
    pub signature: [u8; 64],
    /// The HMAC-SHA256 of `key` under the [cluster's
    /// secret](kvstore_wire::entry::ClusterSecret), if the sender has that secret. It shows
    /// that the key belongs to a node that has joined the cluster. It is useless without the
    /// private key, so it need not be signed or hidden.
    pub endorsement: Option<[u8; 32]>,
}

layout! { struct Proof { key, acceptor, nonce, signature, endorsement } }
formats! { part Proof }

/// A request that verifies who opened incoming connections. Each connection's hello carries a
/// random dial number. A node connects back to the peer's known address and asks which of these
/// numbers the peer sent. The request needs no authentication, because the numbers are unguessable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialBack {
    /// The id of the node that asks for the confirmation.
    pub node: NodeId,
    /// The sender's advertised `HOST:PORT`.
    pub advertise: String,
    /// The random connection numbers to confirm, taken from the hellos of the unverified incoming
    /// connections.
    pub dials: Vec<DialNumber>,
}

impl DialBack {
    /// The maximum number of connections that one `DialBack` request can ask about.
    pub const MAX_DIALS: usize = 256;
}

layout! { struct DialBack { node, advertise, dials: UpTo<{ DialBack::MAX_DIALS }> } }
formats! { part DialBack }

/// The response to a [`DialBack`]: it lists which of the connections in question the responding
/// node really opened. The connection that carries it is closed afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirmation {
    /// The id of the responding node.
    pub node: NodeId,
    /// The random id of the responding node's data directory.
    pub incarnation: Incarnation,
    /// The responding node's boot number, which increases each time it starts.
    pub boot: BootNumber,
    /// The confirmed connection numbers: those in the request that identify an open outgoing
    /// connection of the responding node. A connection known to lead to a node other than the
    /// requester is not confirmed.
    pub dials: Vec<DialNumber>,
}

layout! { struct Confirmation { node, incarnation, boot, dials: UpTo<{ DialBack::MAX_DIALS }> } }
formats! { part Confirmation }

/// The first message from a client. It identifies no session, because each write carries its
/// client id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientHello {
    /// The client's [`PROTOCOL_VERSION`], or 0 for a build from before the first release.
    pub protocol_version: u32,
    /// Whether the client can decode [`ResponseBody::Denied`](crate::client::ResponseBody::Denied).
    pub wants_explanations: bool,
}

layout! { struct ClientHello { ; protocol_version, wants_explanations } }

impl ClientHello {
    /// The hello of this build.
    pub const CURRENT: Self = Self { protocol_version: PROTOCOL_VERSION, wants_explanations: true };

    /// Appends the encoded hello to `out`.
    pub fn encode(&self, out: &mut Writer) {
        put(self, out);
    }

    /// Decodes the hello. Skips any fields that a later release has added.
    pub fn decode(bytes: &mut Reader) -> DecodeResult<Self> {
        take_displayed(bytes.rest())
    }

    /// Checks that this build can serve the client.
    ///
    /// # Errors
    /// Returns the rejection for a client with another protocol version.
    pub fn check_version(self) -> ConnectionResult {
        if self.protocol_version == PROTOCOL_VERSION {
            return Ok(());
        }
        let message = format!(
            "the client has protocol version {}, but this node serves version {PROTOCOL_VERSION}: \
             use a client for kvstore {}",
            self.protocol_version,
            env!("CARGO_PKG_VERSION")
        );
        Err(Reject::new(RejectReason::ClusterVersion, message))
    }
}

/// A member's id and address, as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberAddress {
    /// The member's node id.
    pub id: NodeId,
    /// The `HOST:PORT` at which clients reach the member, or an empty string if it is unknown.
    pub address: String,
}

layout! { struct MemberAddress { id, address } }

/// A node's response to a client's hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerHello {
    /// The node's cluster, or `None` if it has not joined one yet.
    pub cluster: Option<ClusterId>,
    /// The id of the responding node.
    pub node: NodeId,
    /// The current cluster time, which clients use to generate ephemeral session ids.
    pub cluster_time: ClusterTime,
    /// The revision of the node's store.
    pub revision: Revision,
    /// The index of the last log entry that the node has applied.
    pub index: LogIndex,
    /// The node's current term.
    pub term: Term,
    /// The leader of the current term, if the node knows it.
    pub leader: Option<NodeId>,
    /// All members, including this node.
    pub members: Vec<MemberAddress>,
    /// The cluster version, which determines the requests that the cluster supports. Zero if the
    /// node has not joined a cluster yet.
    pub cluster_version: u32,
    /// The node's [`PROTOCOL_VERSION`], or 0 for a build from before the first release.
    pub protocol_version: u32,
    /// The node's configured minimum election timeout in milliseconds. Read it with
    /// [`Self::election_timeout`].
    pub election_timeout_ms: u32,
}

layout! {
    struct ServerHello {
        cluster, node, cluster_time, revision, index, term, leader, members, cluster_version;
        protocol_version, election_timeout_ms
    }
}

impl ServerHello {
    /// Returns the node's minimum election timeout, or `None` if the hello has none, or has one that
    /// no node can be configured with.
    pub fn election_timeout(&self) -> Option<Duration> {
        let millis = u64::from(self.election_timeout_ms);
        (1..=MAX_ELECTION_MS).contains(&millis).then(|| Duration::from_millis(millis))
    }

    /// Appends the encoded hello to `out`.
    pub fn encode(&self, out: &mut Writer) {
        put(self, out);
    }

    /// Decodes the hello. Skips any fields that a later release has added.
    pub fn decode(bytes: &mut Reader) -> DecodeResult<Self> {
        take_displayed(bytes.rest())
    }
}

/// The reason why a node rejects a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RejectReason {
    /// The rejected side sent an invalid or unexpected frame.
    Malformed = 1,
    /// The rejected side sent a frame that exceeds the size limit.
    FrameTooLarge = 2,
    /// The rejected node belongs to a different cluster.
    WrongCluster = 3,
    /// The rejected node's id is already used by the rejecting node or by another node.
    DuplicateId = 4,
    /// The rejected node's boot number is lower than one seen before, so its data directory was
    /// rolled back.
    OldBoot = 6,
    /// The rejecting node has reached its connection limit.
    Busy = 7,
    /// The two nodes' peer lists contradict each other.
    Contradiction = 8,
    /// The rejected node's log is shorter than it is known to have been, so its data directory was
    /// rolled back.
    StaleDirectory = 9,
    /// The rejected node's identity could not be verified: the node at its known address did not
    /// confirm that it opened this connection.
    NotConfirmed = 10,
    /// The rejected node is not in the configuration: it was removed, or never added.
    Removed = 11,
    /// The rejected node connected too early: the membership change that lets it join is still in
    /// progress.
    Early = 12,
    /// The rejected node does not support the current cluster version, or the rejected client has
    /// another protocol version.
    ClusterVersion = 13,
    /// The rejected side presented no certificate, or the wrong one.
    Certificate = 14,
    /// The rejecting node is still loading its data directory, and has processed nothing from this
    /// connection.
    Loading = 15,
    /// The cluster knows the rejected node's id by another data directory.
    TakenId = 16,
    /// The rejecting node accepts no links, because its own data directory is an old copy.
    SenderIsOldCopy = 17,
    /// The cluster's history has split, so the rejected node may have writes that exist nowhere else.
    /// This takes back any report that its data directory is an old copy.
    Diverged = 18,
}

impl RejectReason {
    /// Every reason, in the order of their tags.
    pub const ALL: [Self; 17] = [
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
        Self::TakenId,
        Self::SenderIsOldCopy,
        Self::Diverged,
    ];
}

/// The result of a step that may reject a connection.
pub type ConnectionResult<T = ()> = Result<T, Reject>;

/// The last frame on a rejected connection. It explains the rejection, so that the receiver can log
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{}", self.line())]
pub struct Reject {
    /// The machine-readable reason.
    pub reason: RejectReason,
    /// A human-readable line with the cause and a suggested fix.
    pub message: String,
    /// For [`RejectReason::Removed`] and [`RejectReason::TakenId`]: the index of the configuration
    /// that removed the rejected node, or zero if the sender has no record of a removal. A node that
    /// joined after that index is not affected by the removal.
    pub removed: Option<LogIndex>,
    /// The rejecting node's hello. It is included if the rejected node must act on the rejection,
    /// so that it can first verify who sent it.
    pub sender: Option<Box<PeerHello>>,
    /// The latest terms of the sender's log, because two nodes without a link cannot compare their
    /// logs otherwise. It is sent only together with `sender`.
    pub history: Option<Box<LineageReport>>,
}

impl Reject {
    /// The maximum length of `message`, in bytes.
    pub const MAX_MESSAGE_BYTES: usize = 1024;

    /// Creates a rejection for any reason except a removal. Truncates `message` to
    /// [`Self::MAX_MESSAGE_BYTES`], which long names of members can exceed.
    pub fn new(reason: RejectReason, message: impl Into<String>) -> Self {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(Self::MAX_MESSAGE_BYTES));
        Self { reason, message, removed: None, sender: None, history: None }
    }

    /// Creates a rejection for a node that is not in the configuration at `index`.
    pub fn of_removal(index: LogIndex, message: impl Into<String>) -> Self {
        Self { removed: Some(index), ..Self::new(RejectReason::Removed, message) }
    }

    /// Returns the message with control characters replaced by spaces, because it is untrusted
    /// input.
    pub fn line(&self) -> String {
        self.message.replace(char::is_control, " ")
    }

    /// Appends the encoded rejection to `out`.
    pub fn encode(&self, out: &mut Writer) {
        out.u8(self.reason as u8);
        out.byte_string(self.message.as_bytes());
        if let Some(index) = self.removed {
            out.u64(index.0);
        }
        if let Some(sender) = &self.sender {
            sender.encode(out);
            if let Some(history) = &self.history {
                put(&**history, out);
            }
        }
    }

    /// Decodes a rejection. Any bytes after its fixed fields must be the sender's hello, and then
    /// optionally its history.
    pub fn decode(bytes: &mut Reader) -> DecodeResult<Self> {
        let tag = bytes.u8()?;
        let reason = RejectReason::ALL.into_iter().find(|reason| *reason as u8 == tag);
        let reason = reason.ok_or(DecodeError::UnknownTag { what: "rejection reason", tag })?;
        Ok(Self {
            reason,
            message: bytes.string("rejection message", Self::MAX_MESSAGE_BYTES)?,
            removed: if matches!(reason, RejectReason::Removed | RejectReason::TakenId) {
                Some(LogIndex(bytes.u64()?))
            } else {
                None
            },
            sender: if bytes.remaining() > 0 {
                Some(Box::new(PeerHello::decode(bytes)?))
            } else {
                None
            },
            history: if bytes.remaining() > 0 {
                Some(Box::new(take(bytes, "history")?))
            } else {
                None
            },
        })
    }
}
