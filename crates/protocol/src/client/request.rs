//! The requests that clients send to nodes.

use bytes::Bytes;
use kvstore_core::types::account::Caller;
use kvstore_core::types::{LeaseId, LogIndex, NodeId, Revision, Term};
use kvstore_wire::codec::{DecodeError, Writer};
use kvstore_wire::layout::{UpTo, layout, put, take_whole};

use super::command::{Operation, Write};
use super::journal::JournalRequest;
use super::load::GatewayMessage;
use super::properties::{Flag, Route, Subject, Timing};
use super::range::{KeyRange, MAX_BOUND_BYTES, Range, detach};
use super::response::RequestError;
use super::store_error::StoreError;
use super::txn::{Op, Txn};
use super::users::{Requester, Secret, UserQuery};
use super::{ExportStep, LeaseBatch, LogCursor, MemberChange, SeenMembers, UsageCursor};
use crate::limited_fields::Key;

/// A request from a client to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// An id that the client chooses, unique on this connection. The response repeats it.
    pub id: u64,
    /// The time until the client gives up on this request, in milliseconds.
    pub time_left_ms: u32,
    /// The settings that are not specific to one type of request.
    pub options: RequestOptions,
    /// The type of request and its arguments.
    pub body: RequestBody,
}

/// The optional settings of a [`Request`]. With the defaults, their encoding is a length of 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestOptions {
    /// A leader that did not respond to the client. The node should not redirect the client there.
    pub unresponsive_leader: Option<UnresponsiveLeader>,
    /// The user that makes the request.
    pub requester: Requester,
    /// The largest result to return, as [`payload_bytes`](super::ResponseBody::payload_bytes)
    /// counts it. A larger one fails with [`ResultTooLarge`](super::StoreError::ResultTooLarge).
    /// Responses share a connection, so a client can use this to keep large ones from delaying
    /// small ones. It is allowed only if the request [can be limited](RequestBody::can_be_limited).
    pub max_result_bytes: Option<u32>,
    /// Allows a read to be served locally, provided that it reflects the log up to this index. A
    /// node that has applied that index, and has caught up since its start, serves the read without
    /// asking the leader. Any other node serves it linearizably. The option is allowed only if the
    /// request [can be local](RequestBody::can_be_local).
    pub local_after: Option<LogIndex>,
    /// The IPv6 or mapped IPv4 address of the caller for which a gateway sends the request. It only
    /// decides under which address [`top`](super::load) shows the request's work.
    pub caller_address: Option<[u8; 16]>,
    /// The [id](kvstore_core::types::account::certificate_id) of the client's certificate. The node
    /// that has the connection sets it, because only the leader is sure to know all revocations.
    pub certificate: Option<u64>,
    /// A password that the node checks itself, in place of the requester's proof. Unlike a login,
    /// that needs no leader. It is allowed only for a [stale read](RequestBody::is_stale_read).
    pub login: Option<Box<LocalLogin>>,
}

/// The user of one stale read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalLogin {
    /// The user's name.
    pub name: String,
    /// The user's password.
    pub password: Secret,
    /// Whose turn the check takes, as in [`RequestBody::LogIn`].
    pub caller: Caller,
}

impl LocalLogin {
    /// The first cluster version in which every member accepts this option.
    pub const VERSION: u32 = 7;
}

/// A leader that a client has found to be unresponsive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnresponsiveLeader {
    /// The id of the unresponsive leader.
    pub id: NodeId,
    /// The term in which that node was the leader.
    pub term: Term,
    /// Whether the client has concluded that the leader is alive, and that only its own connection
    /// to the leader is at fault. A follower of this leader then relays the request, instead of
    /// holding it until another leader is elected.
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
    /// Requests the receiving node's [reports of the load](super::load), and makes it keep counting
    /// its load.
    Top {
        /// The number of the last report that the client has, or `None` to begin with the next.
        after: Option<u64>,
    },
    /// Asks the receiving node for a [`NewLeader`](super::ResponseBody::NewLeader) after each election,
    /// and gets no response. A full node first closes the connections that have sent nothing since.
    AnnounceLeaders,
    /// Tells the receiving node about a gateway and the load of its callers. It gets no response.
    Gateway(GatewayMessage),
    /// A step of an export that began with [`ExportStep::BeginLocal`], for a user whose password the
    /// receiving node checks itself. Unlike a login, that needs no leader.
    ExportAs {
        /// Any step except [`ExportStep::Begin`].
        step: ExportStep,
        /// The user's name.
        name: String,
        /// The user's password.
        password: Secret,
        /// Whose turn the check takes, as in [`LogIn`](Self::LogIn).
        caller: Caller,
    },
    /// Reads or adds to the receiving node's journal.
    Journal(JournalRequest),
    /// Requests the leader's view of the members.
    Members,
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
    /// Reads a later page of a range, or one page of the pairs that a transaction's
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
    /// Restarts the TTLs of several leases, each for its own user.
    RenewLeases(LeaseBatch),
    /// Requests a lease's TTL and remaining time.
    LeaseInfo {
        /// The lease to describe.
        id: LeaseId,
        /// The key from which to list the keys that are attached to the lease, or `None` to list
        /// none.
        keys_from: Option<Bytes>,
    },
    /// Requests the TTL and the remaining time of a key's lease. For a permanent key, the response
    /// has the id [`LeaseId::NONE`].
    LeaseOf {
        /// The key, 1 byte to 4 KiB.
        key: Bytes,
    },
    /// Lists the ids of the leases that clients have granted.
    ListLeases,
    /// Reads one page of the space that the keys with a prefix and their history use.
    Usage {
        /// The prefix, which may be empty.
        prefix: Bytes,
        /// Where the page starts.
        from: UsageCursor,
    },
    /// Reads one page of the keys with a prefix that have a lease. Only the leader accepts it.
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
        /// Whether the events come with the time and the cause of their revisions, as
        /// [`AttributedEvents`](super::ResponseBody::AttributedEvents).
        attributed: bool,
    },
    /// Reads one page of a summary of the revisions that have changed a key range.
    Log {
        /// The keys whose changes to list.
        keys: KeyRange,
        /// Omits the revisions whose time, in milliseconds since the Unix epoch, is below this.
        since_unix_ms: u64,
        /// Where the page starts.
        from: LogCursor,
    },
    /// Reads one page of the changes to a key range, including those in the archive.
    Changes {
        /// The keys whose changes to read.
        keys: KeyRange,
        /// Where the page starts.
        from: LogCursor,
        /// The last revision to read.
        until: Revision,
    },
    /// Reads one page of a key range as it was, even if only the archive reaches that far back.
    /// Unlike a [`Range`](Self::Range), it is never too expensive.
    Past {
        /// The keys to read.
        keys: KeyRange,
        /// The revision after which they are read.
        revision: Revision,
        /// Whether this follows an earlier page, as a [`ResultPage`](Self::ResultPage) does.
        continues: bool,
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
        /// The proxy's caller that logs in, or [`Caller::NONE`]. Callers take turns at the password
        /// checks.
        caller: Caller,
    },
    /// Requests the hash for a user's new password. If that is the current password, the response
    /// has the current hash.
    HashPassword {
        /// The user's name. The user need not exist.
        name: String,
        /// The new password, of at most 72 bytes.
        password: Secret,
        /// A random salt for the new hash.
        salt: u128,
    },
    /// Reads the users and roles.
    Users(UserQuery),
}

/// An error from decoding a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestDecodeError {
    /// The request's id, if it was readable. The node needs it to send an error response.
    pub id: Option<u64>,
    /// The reason why decoding failed.
    pub error: DecodeError,
}

impl RequestDecodeError {
    /// Returns the error with which a node responds to the request.
    #[must_use]
    pub fn rejection(&self) -> RequestError {
        match &self.error {
            error @ DecodeError::TooLong { .. } => RequestError::TooLarge(error.to_string()),
            DecodeError::TooDeep => RequestError::Store(StoreError::TooDeep),
            DecodeError::TooManyOperations => RequestError::Store(StoreError::TooManyOperations),
            error if error.is_unknown() => RequestError::Unsupported(format!(
                "kvstore {} does not know a part of this request ({error}): upgrade all nodes",
                env!("CARGO_PKG_VERSION")
            )),
            error => RequestError::Malformed(error.to_string()),
        }
    }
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

    fn has_fitting_options(&self) -> bool {
        (self.options.max_result_bytes.is_none() || self.body.can_be_limited())
            && (self.options.local_after.is_none() || self.body.can_be_local())
            && (self.options.login.is_none() || self.body.is_stale_read())
    }
}

layout! {
    struct Request { id, time_left_ms, options, body }
    if Request::has_fitting_options, "option: it does not apply to this type of request"
}
layout! {
    sized struct RequestOptions {
        ; unresponsive_leader, requester, max_result_bytes, local_after, caller_address, certificate,
        login
    }
}
layout! { struct LocalLogin { name, password, caller } }
layout! { struct UnresponsiveLeader { id, term, relay } }

impl RequestBody {
    /// Returns whether this is a read of keys or leases, which may have a
    /// [`max_result_bytes`](RequestOptions::max_result_bytes).
    #[must_use]
    pub fn can_be_limited(&self) -> bool {
        self.has(Flag::Limitable)
    }

    /// Returns whether this is a stale read of keys or the first request of a watch, which may
    /// have a [`local_after`](RequestOptions::local_after).
    ///
    /// A resumed watch is always linearizable. A node that is cut off ends its watches, so if it
    /// could resume them locally, it would create and end them again and again.
    #[must_use]
    pub fn can_be_local(&self) -> bool {
        match self {
            Self::Watch { resumed, .. } => !resumed,
            _ => self.is_stale_read(),
        }
    }

    /// Returns whether this is a read of keys that a node serves from its local state.
    #[must_use]
    pub fn is_stale_read(&self) -> bool {
        self.has(Flag::Limitable) && self.properties().timing == Timing::Stale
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
            RequestBody::Get { key, .. } | RequestBody::LeaseOf { key } => detach(key),
            RequestBody::Range { range: Range { keys, .. }, .. }
            | RequestBody::ResultPage { range: Range { keys, .. }, .. }
            | RequestBody::Log { keys, .. }
            | RequestBody::Changes { keys, .. }
            | RequestBody::Past { keys, .. }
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
            RequestBody::Status
            | RequestBody::LogIn { .. }
            | RequestBody::HashPassword { .. }
            | RequestBody::Users(_)
            | RequestBody::Transfer { .. }
            | RequestBody::ListSessions
            | RequestBody::Snapshot
            | RequestBody::Export(_)
            | RequestBody::ExportAs { .. }
            | RequestBody::RecordBackup
            | RequestBody::Top { .. }
            | RequestBody::AnnounceLeaders
            | RequestBody::Gateway(_)
            | RequestBody::Journal(_)
            | RequestBody::Members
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
        18 => Watch { keys, from, previous, credit, resumed; attributed },
        19 => WatchCredit { watch, bytes },
        20 => CancelWatch { watch },
        21 => WatchProgress,
        24 => ResultPage { range, stale },
        26 => Export(step),
        27 => RecordBackup,
        29 => Hash { revision, stale },
        33 => Roster { stale },
        35 => LogIn { name, password, token, caller },
        36 => HashPassword { name, password, salt },
        37 => Users(query),
        38 => RenewLeases(batch),
        40 => Top { after },
        41 => Gateway(message),
        42 => Usage { prefix: UpTo<MAX_BOUND_BYTES>, from },
        43 => LeasedKeys { prefix: UpTo<MAX_BOUND_BYTES>, from: UpTo<MAX_BOUND_BYTES> },
        44 => Journal(request),
        45 => Log { keys, since_unix_ms, from },
        46 => ExportAs { step, name, password, caller },
        47 => Changes { keys, from, until },
        48 => Past { keys, revision, continues },
        49 => LeaseOf { key: Key },
        50 => AnnounceLeaders,
    }
}
