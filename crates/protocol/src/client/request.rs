//! The requests that clients send to nodes.

use bytes::Bytes;
use kvstore_core::types::account::Caller;
use kvstore_core::types::{LeaseId, LogIndex, NodeId, Revision, Term};
use kvstore_core::wire::codec::{DecodeError, DecodeResult, Reader, Writer};
use kvstore_core::wire::layout::{Field, UpTo, layout, put, take, take_whole};

use super::command::{Operation, Write};
use super::journal::JournalRequest;
use super::load::GatewayMessage;
use super::properties::{Flag, Route, Subject, Timing};
use super::range::{KeyRange, MAX_BOUND_BYTES, Range, detach};
use super::txn::{Op, Txn};
use super::users::{Proof, Secret, UserQuery};
use super::{ExportStep, LeaseBatch, MemberChange, SeenMembers, UsageCursor};
use crate::limited_fields::Key;

/// A request from a client to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// An id that the client chooses, unique on this connection. The response repeats it.
    pub id: u64,
    /// The time until the client gives up on this request, in milliseconds.
    pub time_left_ms: u32,
    /// A leader that did not respond to the client. The node should not redirect the client there.
    pub unresponsive_leader: Option<UnresponsiveLeader>,
    /// The type of request and its arguments.
    pub body: RequestBody,
}

/// A leader that a client has found to be unresponsive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnresponsiveLeader {
    /// The id of the unresponsive leader.
    pub id: NodeId,
    /// The term in which that node was the leader.
    pub term: Term,
    /// Whether the client has concluded that only its link to this leader is at fault. A follower
    /// of this leader then relays the request, instead of holding it until another leader is
    /// elected.
    pub relay: bool,
}

/// The type of a request, with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestBody {
    /// A write, which is applied only once even if it is retried. Only the leader accepts it.
    Write(Write),
    /// Reads one key. The read is linearizable unless `stale` is set.
    Get {
        /// The key, 1 byte to 4 KiB.
        key: Bytes,
        /// Whether to respond immediately from the node's local state, which may be out of date.
        stale: bool,
    },
    /// Requests the status of the receiving node.
    Status,
    /// Requests the [warnings](super::Warning) of the receiving node.
    Warnings,
    /// Requests the warnings of the leader, which is the only node that measures all members.
    LeaderWarnings,
    /// Transfers leadership to another node. Only the leader accepts it.
    Transfer {
        /// The node that should become the leader.
        to: NodeId,
    },
    /// Lists the named sessions. The read is linearizable.
    ListSessions,
    /// Makes the receiving node take a snapshot. The node responds once the snapshot is durable.
    Snapshot,
    /// Starts, continues or ends the download of a backup, which is a snapshot in etcd's format.
    Export(ExportStep),
    /// Reports that the client has stored a whole backup. The receiving node keeps the time for its
    /// metrics. Only the client knows this, because it can still fail after the last chunk was
    /// sent.
    RecordBackup,
    /// Requests the receiving node's [reports of the load](super::load), and makes it keep
    /// counting. Release 0.2.0 rejects it as malformed.
    Top {
        /// The number of the last report that the client has, or `None` to begin with the next.
        after: Option<u64>,
    },
    /// Tells the receiving node about a gateway and the load of its callers. It gets no response,
    /// except that release 0.2.0 rejects it as malformed.
    Gateway(GatewayMessage),
    /// Reads or adds to the receiving node's journal. Release 0.2.0 rejects it as malformed.
    Journal(JournalRequest),
    /// Requests the leader's view of the members.
    Members,
    /// Requests the members' priorities from the leader. Send it only if the cluster version is at
    /// least 0.3. Below that version, all members have the default priority.
    Priorities,
    /// Requests the [configuration](super::Roster).
    Roster {
        /// Whether the receiving node responds immediately. Otherwise the leader serves a
        /// linearizable read.
        stale: bool,
    },
    /// Changes the membership. Only the leader accepts this request, and only if the configuration
    /// is still the one in `seen`. The leader responds once it has committed the intent to make the
    /// change, which may be before the change is complete.
    ChangeMembers {
        /// The configuration that the change is based on. See [`super::MemberList::seen`].
        seen: SeenMembers,
        /// The change to make.
        change: MemberChange,
    },
    /// Reads one page of a key range. The read is linearizable unless `stale` is set.
    Range {
        /// The keys to read, with the revision, order and limit.
        range: Range,
        /// Whether to respond immediately from the node's local state, which may be out of date.
        stale: bool,
    },
    /// Runs a read-only transaction without a log entry. The read is linearizable unless `stale` is
    /// set.
    Read {
        /// The transaction, which must contain no put and no delete.
        txn: Txn,
        /// Whether to respond immediately from the node's local state, which may be out of date.
        stale: bool,
    },
    /// Reads a later page of a range, or one page of the pairs that an
    /// [outline](super::Outcome::Outline) omits. Unlike a [`Range`](Self::Range), it may read a
    /// compacted revision, if the node has retained it.
    ResultPage {
        /// The keys to read, with the revision, order and limit.
        range: Range,
        /// Whether to respond immediately from the node's local state, which may be out of date.
        stale: bool,
    },
    /// Requests the size, limit and oldest revision of the history.
    History,
    /// Requests a hash of the receiving node's key-value pairs. The read is linearizable unless
    /// `stale` is set.
    Hash {
        /// The revision whose pairs are hashed, or 0 for the current one.
        revision: Revision,
        /// Whether to respond immediately from the node's local state, which may be out of date.
        stale: bool,
    },
    /// Restarts a lease's TTL. Only the leader accepts it. It needs no session, because repeating
    /// it is harmless.
    RenewLease {
        /// The lease to renew.
        id: LeaseId,
    },
    /// Restarts the TTLs of several leases. Release 0.2.0 rejects it as malformed, and so does a
    /// node that would have to relay it to that release. Renew each lease by itself then.
    RenewLeases(LeaseBatch),
    /// Requests a lease's TTL and remaining time.
    LeaseInfo {
        /// The lease to describe.
        id: LeaseId,
        /// The key from which to list the keys that are attached to the lease, or `None` to list
        /// none.
        keys_from: Option<Bytes>,
    },
    /// Lists the ids of all leases.
    ListLeases,
    /// Reads one page of the space that the keys with a prefix and their history use. Release 0.2.0
    /// rejects it as malformed.
    Usage {
        /// The prefix, which may be empty.
        prefix: Bytes,
        /// Where the page starts.
        from: UsageCursor,
    },
    /// Reads one page of the keys with a prefix that have a lease. Only the leader accepts it.
    /// Release 0.2.0 rejects it as malformed, and so does a node that would have to relay it there.
    LeasedKeys {
        /// The prefix, which may be empty.
        prefix: Bytes,
        /// The key at which the page starts, which is empty for the first page.
        from: Bytes,
    },
    /// Starts a stream of the changes to a key range. All its responses carry the id of this
    /// request.
    Watch {
        /// The keys to watch.
        keys: KeyRange,
        /// The first revision to report, or zero to start after the revision of the `WatchCreated`
        /// response.
        from: Revision,
        /// Whether events include the pair before the change.
        previous: bool,
        /// The initial credit: how many bytes of events the node may send (see
        /// [`super::Event::payload_bytes`]).
        credit: u32,
        /// Whether this request continues an earlier stream of the same watch. It may then start
        /// below the oldest revision, if the node still has the changes of a recent compaction.
        resumed: bool,
    },
    /// Lets the node send more events of a watch. It gets no response.
    WatchCredit {
        /// The id of the `Watch` request.
        watch: u64,
        /// The number of bytes to add to the watch's credit.
        bytes: u32,
    },
    /// Ends a watch. It gets no response, and events that were already sent may still arrive.
    CancelWatch {
        /// The id of the `Watch` request.
        watch: u64,
    },
    /// Requests the revision up to which all watches of this connection have been sent their
    /// events.
    WatchProgress,
    /// Makes `token` valid for a user, if the password is right. The response is that of a write.
    LogIn {
        /// The user's name.
        name: String,
        /// The user's password.
        password: Secret,
        /// At least 128 random bits. The client chooses them, so that every attempt creates the
        /// same token.
        token: Secret,
        /// The caller of a proxy whose turn the login uses, or [`Caller::NONE`].
        caller: Caller,
    },
    /// Requests the hash for a user's new password. If that is the current password, the response
    /// has the current hash.
    HashPassword {
        /// The user's name. The user need not exist.
        name: String,
        /// The new password, of at most 72 bytes.
        password: Secret,
        /// A random number.
        salt: u128,
    },
    /// Reads the users and roles.
    Users(UserQuery),
    /// A request of a user. It gets the responses of `body`. See
    /// [`Requester`](super::users::Requester).
    AsUser {
        /// Shows who the user is.
        proof: Proof,
        /// Whether the user needs the role `root` even if `body` does not.
        needs_root: bool,
        /// The user's request, which must not be another `AsUser`.
        body: Box<RequestBody>,
    },
    /// A read that fails with [`ResultTooLarge`](super::StoreError::ResultTooLarge) instead of
    /// returning a large result. Responses share a connection, so a client can use it to keep large
    /// ones from delaying small ones.
    Limited {
        /// The largest result to return, as
        /// [`ResponseBody::payload_bytes`](super::ResponseBody::payload_bytes) counts it.
        max_bytes: u32,
        /// The read, for which [`can_be_limited`](Self::can_be_limited) must hold.
        body: Box<RequestBody>,
    },
    /// A read that must reflect the log up to an index, and need not be any newer. A node that has
    /// applied that index, and has caught up since its start, serves it without asking the leader.
    /// Any other node serves it linearizably.
    Local {
        /// The highest index that an earlier response has reported to the client.
        after: LogIndex,
        /// The read, for which [`can_be_local`](Self::can_be_local) must hold.
        body: Box<RequestBody>,
    },
}

/// An error from decoding a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestDecodeError {
    /// The request's id, if it was readable. The node needs it to send an error response.
    pub id: Option<u64>,
    /// The reason why decoding failed.
    pub error: DecodeError,
}

impl Request {
    /// Appends the encoded request to `out`.
    pub fn encode(&self, out: &mut Writer) {
        put(self, out);
    }

    /// Decodes a request that must fill all of `payload`.
    pub fn decode(payload: Bytes) -> Result<Self, RequestDecodeError> {
        let id = payload.first_chunk().map(|id| u64::from_le_bytes(*id));
        take_whole(payload).map_err(|error| RequestDecodeError { id, error })
    }
}

layout! { struct Request { id, time_left_ms, unresponsive_leader, body } }
layout! { struct UnresponsiveLeader { id, term, relay } }

impl RequestBody {
    /// Returns whether this is a read of keys or leases, which a [`Limited`](Self::Limited) may
    /// contain.
    #[must_use]
    pub fn can_be_limited(&self) -> bool {
        self.has(Flag::Limitable)
            && !matches!(self, Self::AsUser { .. } | Self::Local { .. } | Self::Limited { .. })
    }

    /// Returns whether this is a stale read of keys or the first request of a watch, which a
    /// [`Local`](Self::Local) may contain.
    ///
    /// A resumed watch is always linearizable. A node that is cut off ends its watches, and would
    /// otherwise create and end them again and again.
    #[must_use]
    pub fn can_be_local(&self) -> bool {
        match self {
            Self::AsUser { .. } | Self::Local { .. } => false,
            Self::Watch { resumed, .. } => !resumed,
            _ => self.has(Flag::Limitable) && self.properties().timing == Timing::Stale,
        }
    }

    /// Returns whether only the leader can serve this request.
    #[must_use]
    pub fn is_for_leader(&self) -> bool {
        self.properties().route == Route::Leader
    }

    /// Copies the request's keys and values into separate allocations. A decoded request holds
    /// slices of its connection's input buffer, and would otherwise keep that whole buffer
    /// allocated while the request is pending.
    pub fn detach(&mut self) {
        match self {
            RequestBody::Write(write) => write.operation.detach(),
            RequestBody::Get { key, .. } => detach(key),
            RequestBody::Range { range: Range { keys, .. }, .. }
            | RequestBody::ResultPage { range: Range { keys, .. }, .. }
            | RequestBody::Watch { keys, .. } => keys.detach(),
            RequestBody::Read { txn, .. } => txn.detach(),
            RequestBody::Usage { prefix, from: UsageCursor { key: from, .. } }
            | RequestBody::LeasedKeys { prefix, from } => {
                detach(prefix);
                detach(from);
            }
            RequestBody::LeaseInfo { keys_from, .. } => {
                if let Some(key) = keys_from {
                    detach(key);
                }
            }
            RequestBody::AsUser { body, .. }
            | RequestBody::Local { body, .. }
            | RequestBody::Limited { body, .. } => body.detach(),
            RequestBody::Status
            | RequestBody::LogIn { .. }
            | RequestBody::HashPassword { .. }
            | RequestBody::Users(_)
            | RequestBody::Warnings
            | RequestBody::LeaderWarnings
            | RequestBody::Transfer { .. }
            | RequestBody::ListSessions
            | RequestBody::Snapshot
            | RequestBody::Export(_)
            | RequestBody::RecordBackup
            | RequestBody::Top { .. }
            | RequestBody::Gateway(_)
            | RequestBody::Journal(_)
            | RequestBody::Members
            | RequestBody::Priorities
            | RequestBody::Roster { .. }
            | RequestBody::ChangeMembers { .. }
            | RequestBody::History
            | RequestBody::Hash { .. }
            | RequestBody::RenewLease { .. }
            | RequestBody::RenewLeases(_)
            | RequestBody::ListLeases
            | RequestBody::WatchCredit { .. }
            | RequestBody::CancelWatch { .. }
            | RequestBody::WatchProgress => {}
        }
    }

    /// Estimates the request's size in memory: its keys and values, plus the items of a
    /// transaction or of a batch of renewals.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        let subject = self.properties().subject;
        if let Subject::Renewals(batch) = subject {
            return batch.payload_bytes();
        }
        if let Subject::Write(Write { operation: Operation::Txn(txn), .. }) | Subject::Txn(txn) =
            subject
        {
            return txn.payload_bytes() + txn.item_count() * size_of::<Op>();
        }
        subject.payload_bytes()
    }
}

layout! {
    enum RequestBody "request type" {
        1 => Write(write),
        2 => Get { key: Key, stale },
        4 => Status,
        5 => Transfer { to },
        6 => ListSessions,
        8 => Snapshot,
        10 => Members,
        11 => ChangeMembers { seen, change },
        12 => Range { range, stale },
        13 => Read { txn, stale },
        14 => History,
        15 => RenewLease { id },
        16 => LeaseInfo { id, keys_from: Option<UpTo<MAX_BOUND_BYTES>> },
        17 => ListLeases,
        18 => Watch { keys, from, previous, credit, resumed },
        19 => WatchCredit { watch, bytes },
        20 => CancelWatch { watch },
        21 => WatchProgress,
        24 => ResultPage { range, stale },
        25 => Limited { max_bytes, body: LimitedRead },
        26 => Export(step),
        27 => RecordBackup,
        28 => Warnings,
        29 => Hash { revision, stale },
        30 => LeaderWarnings,
        33 => Roster { stale },
        34 => AsUser { proof, needs_root, body: UserRequest },
        35 => LogIn { name, password, token, caller },
        36 => HashPassword { name, password, salt },
        37 => Users(query),
        38 => RenewLeases(batch),
        39 => Local { after, body: LocalRead },
        40 => Top { after },
        41 => Gateway(message),
        42 => Usage { prefix: UpTo<MAX_BOUND_BYTES>, from },
        43 => LeasedKeys { prefix: UpTo<MAX_BOUND_BYTES>, from: UpTo<MAX_BOUND_BYTES> },
        44 => Journal(request),
        45 => Priorities,
    }
}

/// The type of [`RequestBody::AsUser`] in the layout above.
const AS_USER_TAG: u8 = 34;
/// The type of [`RequestBody::Limited`] in the layout above.
const LIMITED_TAG: u8 = 25;
/// The type of [`RequestBody::Local`] in the layout above.
const LOCAL_TAG: u8 = 39;

/// The codec for the request inside an `AsUser`. It rejects nesting before it recurses, so that no
/// input can overflow the stack.
struct UserRequest;

impl Field<Box<RequestBody>> for UserRequest {
    fn put(body: &Box<RequestBody>, out: &mut Writer) {
        put(body, out);
    }

    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Box<RequestBody>> {
        match bytes.peek() {
            Some(AS_USER_TAG) => {
                Err(DecodeError::Invalid("request of a user: it must not contain another one"))
            }
            _ => take(bytes, name),
        }
    }
}

/// The codec for the request inside a local one. It also rejects nesting before it recurses.
struct LocalRead;

impl Field<Box<RequestBody>> for LocalRead {
    fn put(body: &Box<RequestBody>, out: &mut Writer) {
        put(body, out);
    }

    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Box<RequestBody>> {
        let body: Option<Box<RequestBody>> = match bytes.peek() {
            Some(AS_USER_TAG | LOCAL_TAG) => None,
            _ => Some(take(bytes, name)?),
        };
        body.filter(|body| body.can_be_local()).ok_or(DecodeError::Invalid(
            "local request: it must contain a stale read of keys or a new watch",
        ))
    }
}

/// The codec for the request inside a limited one. It also rejects nesting before it recurses.
struct LimitedRead;

impl Field<Box<RequestBody>> for LimitedRead {
    fn put(body: &Box<RequestBody>, out: &mut Writer) {
        put(body, out);
    }

    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Box<RequestBody>> {
        let body: Option<Box<RequestBody>> = match bytes.peek() {
            Some(AS_USER_TAG | LOCAL_TAG | LIMITED_TAG) => None,
            _ => Some(take(bytes, name)?),
        };
        body.filter(|body| body.can_be_limited()).ok_or(DecodeError::Invalid(
            "limited request: it must contain a read of keys or leases",
        ))
    }
}
