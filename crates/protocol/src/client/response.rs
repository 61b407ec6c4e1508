//! The responses that nodes send to clients.

use bytes::Bytes;
use kvstore_core::types::{ClusterTime, LeaseId, LogIndex, NodeId, Revision, Term, setters};
use kvstore_wire::MAX_SNAPSHOT_CHUNK_BYTES;
use kvstore_wire::cluster_version::Release;
use kvstore_wire::entry::SnapshotId;
use kvstore_wire::layout::{Displayed, UpTo, formats, layout, to_bytes};

use super::change_log::{Attribution, ChangePage, LogEntry, LogPage, PastPage};
use super::command::Outcome;
use super::export::ExportId;
use super::inspection::{LeasedKeysPage, UsagePage};
use super::journal::Journal;
use super::lease_batch::RenewalResult;
use super::load::LoadReports;
use super::members::{MemberList, Roster};
use super::range::{Event, ITEM_BYTES, RangeResult};
use super::status::{NodeStatus, QuotaStatus, SessionInfo};
use super::store_error::StoreError;
use super::txn::TxnResult;
use super::users::{AuthError, UserReport};
use crate::hello::MemberAddress;
use crate::limited_fields::{Key, Line, Value};

/// The maximum number of key-value pairs in one scan response.
pub const MAX_SCAN_PAIRS: u32 = 10_000;
/// The maximum total size of the keys and values in one scan response. A single larger pair is
/// still returned.
pub const MAX_SCAN_BYTES: usize = 1 << 20;

/// A node's response to one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The id of the request that this response belongs to.
    pub id: u64,
    /// The store revision when the node responded, even for a read of the past. For a write, it is
    /// the revision immediately after the write was applied, also in the response to a retry.
    pub revision: Revision,
    /// The index of the last log entry that the node had applied when it responded.
    pub index: LogIndex,
    /// The node's term when it responded.
    pub term: Term,
    /// The result of the request.
    pub body: ResponseBody,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResponseBody {
    /// The write was applied.
    Written {
        /// The result of applying the write.
        outcome: Outcome,
        /// Whether an earlier attempt had already applied the write, so that `outcome` is its
        /// cached result.
        cached: bool,
    },
    /// The value of the requested key, or `None` if the key is absent.
    Value(Option<Bytes>),
    /// The status of the responding node.
    Status(Box<NodeStatus>),
    /// The target of the leadership transfer is now the leader.
    Transferred,
    /// The list of named sessions.
    Sessions(Vec<SessionInfo>),
    /// The request failed. See [`RequestError::is_definite`] for whether it may still take effect.
    Error(RequestError),
    /// Takes the place of the error [`AuthError::Denied`], for a client that has
    /// [asked](crate::hello::ClientHello::wants_explanations). The text names the user and the first
    /// permission that it lacks, and no key that is not in the request.
    Denied(String),
    /// The requested snapshot is durable on the responding node.
    SnapshotSaved(SnapshotId),
    /// The requested chunk of an export.
    ExportChunk {
        /// The export that the chunk belongs to.
        export: ExportId,
        /// The number of bytes of the file that follow this chunk.
        remaining_bytes: u64,
        /// At most [`MAX_SNAPSHOT_CHUNK_BYTES`] of the file. The file's checksum is a chunk of its
        /// own.
        chunk: Bytes,
    },
    /// The export has been released.
    ExportEnded,
    /// The responding node has recorded the time of the backup.
    BackupRecorded,
    /// The responding node's reports of the load.
    Top(LoadReports),
    /// Asks a gateway for its [report of the load](super::load::LoadReport). The node sends it with
    /// id 0, and only to a gateway whose hello has set `sends_reports`.
    ReportWanted,
    /// Names the leader of the term in the header. The node sends it with id 0, and only after
    /// [`AnnounceLeaders`](super::RequestBody::AnnounceLeaders).
    NewLeader(NodeId),
    /// The requested part of the responding node's journal.
    Journal(Journal),
    /// The leader's view of the members.
    Members(MemberList),
    /// The responding node's configuration.
    Roster(Box<Roster>),
    /// The membership change is committed and the leader is carrying it out, or no change was
    /// needed. The text describes the result and the operator's next step.
    MembersChanged(String),
    /// One page of a range.
    Range(RangeResult),
    /// The result of a read-only transaction.
    Txn(TxnResult),
    /// The result of a read-only transaction without its key-value pairs, which the client must
    /// read separately. See [`Outcome::Outline`].
    Outline(TxnResult),
    /// The state of the history, and of the quota that it shares with the live data.
    History(HistoryInfo, QuotaStatus),
    /// The hash of the responding node's key-value pairs.
    Hash {
        /// A hash of the keys, values and metadata at the requested revision. It is not
        /// cryptographic.
        hash: u64,
        /// The revision of the last compaction, or 0 if there was none.
        compacted: Revision,
    },
    /// The renewal is committed.
    LeaseRenewed {
        /// The lease's TTL. The lease lives at least this long after the request was sent.
        ttl_ms: u64,
    },
    /// The result for each lease of a batch, in order.
    LeasesRenewed(Vec<RenewalResult>),
    /// The requested lease, or `None` if it does not exist.
    Lease(Option<LeaseInfo>),
    /// The ids of all leases.
    Leases(Vec<LeaseId>),
    /// One page of the space that a prefix uses.
    Usage(UsagePage),
    /// One page of the keys that have a lease.
    LeasedKeys(LeasedKeysPage),
    /// The result of a read of the users, or the hash of a password.
    Users(UserReport),
    /// The first response of a watch.
    WatchCreated {
        /// The oldest revision in the history.
        oldest: Revision,
    },
    /// The next events of a watch. A large revision may span several responses.
    Events {
        /// The events, ordered by revision.
        events: Vec<Event>,
        /// All of the watch's events up to and including this revision have now been sent.
        complete: Revision,
    },
    /// Takes the place of [`Events`](Self::Events) that has events, for a watch that has asked.
    AttributedEvents {
        /// The events, ordered by revision.
        events: Vec<Event>,
        /// All of the watch's events up to and including this revision have now been sent.
        complete: Revision,
        /// One item for each revision in `events`, in the same order.
        attributions: Vec<Attribution>,
    },
    /// One page of the changes to a key range.
    Log(LogPage),
    /// One page of the changes to a key range.
    Changes(ChangePage),
    /// One page of a key range as it was.
    Past(PastPage),
    /// The progress of all watches of this connection. The node sends it on request, and with id 0
    /// about every 100 ms. It never overtakes events.
    WatchProgress {
        /// Every watch that has started has been sent all its events up to and including this
        /// revision.
        complete: Revision,
    },
}

/// The state of the history of changes, which serves watches and reads of the past.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryInfo {
    /// The oldest revision that can be read or watched.
    pub oldest: Revision,
    /// The size of the history, in bytes.
    pub bytes: u64,
    /// The size above which the oldest revisions are dropped, in bytes: what the live data leaves
    /// of the quota, unless a lower limit has been set.
    pub max_bytes: u64,
    /// The age of the oldest change in the history, in milliseconds of cluster time.
    pub age_ms: u64,
    /// How long a revision is kept after the next revision is created, in milliseconds of cluster
    /// time.
    pub max_age_ms: u64,
    /// Whether revisions beyond that age are kept for the role `root`, while they are small.
    pub is_automatic: bool,
}

layout! { sized struct HistoryInfo { oldest, bytes, max_bytes, age_ms, max_age_ms; is_automatic } }

/// The state of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The lease's id.
    pub id: LeaseId,
    /// The TTL that the lease was granted with, in milliseconds.
    pub ttl_ms: u64,
    /// The time until the lease expires unless it is renewed, in milliseconds.
    pub remaining_ms: u64,
    /// The attached keys in byte order, if the request asked for them.
    pub keys: Vec<Bytes>,
    /// Whether further keys follow, because the response was full.
    pub more: bool,
}

impl LeaseInfo {
    /// Creates the state of a lease without keys.
    #[must_use]
    pub fn new(id: LeaseId, ttl_ms: u64, remaining_ms: u64) -> Self {
        Self { id, ttl_ms, remaining_ms, keys: Vec::new(), more: false }
    }

    setters! {
        with_keys(keys: Vec<Bytes>),
        with_more(more: bool),
    }
}

layout! { struct LeaseInfo { id, ttl_ms, remaining_ms, keys: Vec<Key>, more } }

/// The result of a step that may reject a client's request.
pub type RequestResult<T = ()> = Result<T, RequestError>;

/// The reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// This node is not the leader. The client should retry at the leader.
    NotLeader {
        /// The responding node's current term.
        term: Term,
        /// The leader of that term, if the node knows it.
        leader: Option<MemberAddress>,
    },
    /// The node held the request while waiting for a leader, but none became known in time.
    NoLeader,
    /// The node cannot serve the request now. The client should retry later.
    Busy {
        /// The cause, for people.
        message: String,
        /// The name in `docs/reference/limits.md` of the limit that was reached, if that is the
        /// cause.
        limit: Option<String>,
    },
    /// A key or value exceeds its size limit.
    TooLarge(String),
    /// The request cannot be decoded or is invalid.
    Malformed(String),
    /// The request has a type or a field that the node, the leader or the current cluster version
    /// does not support yet.
    Unsupported(String),
    /// The client has already used this sequence number for a different write.
    SequenceReused,
    /// The client id has no session and cannot open one. This attempt was not applied.
    SessionExpired {
        /// The current cluster time, from which the client can generate a new id.
        cluster_time: ClusterTime,
        /// True if the client id never had a session and never will, so that none of its writes can
        /// be applied. If false, the outcome of earlier attempts is unknown.
        unused: bool,
    },
    /// The sequence number is older than the session's cached results. This attempt was not
    /// applied, but an earlier one may have been.
    OutcomeForgotten,
    /// The node lost leadership after it accepted the write, which may still be applied. For a
    /// leadership transfer, the target was asked to take over and may still do so. For a relayed
    /// request, the leader's response did not reach the follower.
    LeadershipLost,
    /// The leadership transfer failed, and this request will have no later effect.
    TransferFailed(String),
    /// Too many disks are nearly full for a majority of the nodes to store the write, or the table
    /// of named sessions is full.
    NoSpace(String),
    /// The node is not in a cluster, either because none is bootstrapped yet or because its empty
    /// directory has not been allowed to join. The text says what the node is waiting for.
    NoCluster(String),
    /// The membership change was rejected. The text says why, and what to do.
    Members(String),
    /// The membership has changed since the client listed it, or another change is pending. The
    /// client can list the members again and retry.
    MembersMoved,
    /// The store rejected a read, a watch, or a write before it reached the log. A write that fails
    /// when it is applied gets [`Outcome::Failed`] instead.
    Store(StoreError),
}

layout! { struct Response { id, revision, index, term, body } }
formats! { whole Response }

impl Response {
    /// Returns a copy in which `change` has rewritten each member's address, or `None` if a response
    /// of this kind has no such address.
    pub fn with_addresses(&self, mut change: impl FnMut(&mut String)) -> Option<Self> {
        let body = match &self.body {
            ResponseBody::Status(status) => {
                let mut status = status.clone();
                status.members.iter_mut().for_each(|member| change(&mut member.address));
                ResponseBody::Status(status)
            }
            ResponseBody::Members(list) => {
                let mut list = list.clone();
                list.members.iter_mut().for_each(|member| change(&mut member.record.address));
                ResponseBody::Members(list)
            }
            ResponseBody::Error(RequestError::NotLeader { term, leader }) => {
                let mut leader = leader.clone();
                leader.iter_mut().for_each(|member| change(&mut member.address));
                ResponseBody::Error(RequestError::NotLeader { term: *term, leader })
            }
            _ => return None,
        };
        Some(Self { body, ..*self })
    }
}

impl ResponseBody {
    /// The first cluster version in which every member can decode [`Denied`](Self::Denied).
    pub const EXPLANATION_VERSION: u32 = 7;

    /// Returns whether this response reports that the request has failed.
    #[must_use]
    pub fn is_error(&self) -> bool {
        matches!(self, Self::Error(_) | Self::Denied(_))
    }

    /// Returns the plain error if this response explains a denial, and otherwise `None`.
    #[must_use]
    pub fn without_explanation(&self) -> Option<Self> {
        matches!(self, Self::Denied(_)).then(|| Self::Error(AuthError::Denied.into()))
    }

    /// Estimates the response's size in memory: its keys and values, plus a fixed overhead per
    /// item.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        match self {
            ResponseBody::Value(value) => ITEM_BYTES + value.as_ref().map_or(0, Bytes::len),
            ResponseBody::Sessions(sessions) => ITEM_BYTES * (1 + sessions.len()),
            ResponseBody::Journal(journal) => ITEM_BYTES + to_bytes(journal).len(),
            ResponseBody::ExportChunk { chunk, .. } => ITEM_BYTES + chunk.len(),
            ResponseBody::History(_, quota) => 3 * ITEM_BYTES + quota.alarm.len(),
            ResponseBody::Range(range) => range.payload_bytes(),
            ResponseBody::Usage(page) => page.payload_bytes(),
            ResponseBody::LeasedKeys(page) => page.payload_bytes(),
            ResponseBody::Txn(result)
            | ResponseBody::Outline(result)
            | ResponseBody::Written {
                outcome: Outcome::Txn(result) | Outcome::Outline(result),
                ..
            } => result.payload_bytes(),
            ResponseBody::Lease(Some(lease)) => {
                ITEM_BYTES
                    + lease.keys.iter().map(|key| size_of::<Bytes>() + key.len()).sum::<usize>()
            }
            ResponseBody::Roster(roster) => roster
                .configuration
                .records()
                .iter()
                .map(|record| ITEM_BYTES + record.metadata.len())
                .sum(),
            ResponseBody::Top(LoadReports { reports, .. }) => {
                reports.iter().map(|report| ITEM_BYTES + report.encoded.len()).sum()
            }
            ResponseBody::Users(report) => ITEM_BYTES + to_bytes(report).len(),
            ResponseBody::Leases(ids) => ITEM_BYTES + size_of_val(ids.as_slice()),
            ResponseBody::LeasesRenewed(results) => ITEM_BYTES + size_of_val(results.as_slice()),
            ResponseBody::Events { events, .. } => {
                ITEM_BYTES + events.iter().map(Event::payload_bytes).sum::<usize>()
            }
            ResponseBody::AttributedEvents { events, attributions, .. } => {
                let events = events.iter().map(Event::payload_bytes).sum::<usize>();
                ITEM_BYTES
                    + events
                    + attributions.iter().map(Attribution::payload_bytes).sum::<usize>()
            }
            ResponseBody::Log(page) => {
                ITEM_BYTES + page.entries.iter().map(LogEntry::payload_bytes).sum::<usize>()
            }
            ResponseBody::Changes(page) => {
                ITEM_BYTES + page.events.iter().map(Event::payload_bytes).sum::<usize>()
            }
            ResponseBody::Past(page) => {
                ITEM_BYTES + page.pairs.iter().map(super::KeyValue::payload_bytes).sum::<usize>()
            }
            _ => ITEM_BYTES,
        }
    }
}

layout! {
    enum ResponseBody "response type" {
        1 => Written { outcome, cached },
        2 => Value(value: Option<Value>),
        4 => Status(status: Displayed),
        5 => Transferred,
        6 => Sessions(sessions: Displayed),
        8 => Error(error),
        9 => SnapshotSaved(snapshot),
        11 => Members(list: Displayed),
        12 => MembersChanged(message: Line),
        13 => Range(result),
        14 => Txn(result),
        15 => History(info: Displayed, quota: Displayed),
        16 => LeaseRenewed { ttl_ms },
        17 => Lease(info),
        18 => Leases(ids),
        19 => WatchCreated { oldest },
        20 => Events { events, complete },
        21 => WatchProgress { complete },
        22 => Outline(result),
        23 => ExportChunk { export, remaining_bytes, chunk: UpTo<MAX_SNAPSHOT_CHUNK_BYTES> },
        24 => ExportEnded,
        25 => BackupRecorded,
        27 => Hash { hash, compacted },
        29 => Roster(roster: Displayed),
        30 => Users(report),
        31 => LeasesRenewed(results),
        32 => Top(reports: Displayed),
        33 => ReportWanted,
        34 => Usage(page: Displayed),
        35 => LeasedKeys(page: Displayed),
        36 => Journal(journal: Displayed),
        37 => AttributedEvents { events, complete, attributions },
        38 => Log(page),
        #[since(7)] 39 => Denied(explanation: Line),
        40 => Changes(page),
        41 => Past(page),
        42 => NewLeader(id),
    }
}

impl RequestError {
    /// Returns a [`Busy`](Self::Busy) error that no named limit has caused.
    pub fn busy(message: impl Into<String>) -> Self {
        Self::Busy { message: message.into(), limit: None }
    }

    /// Returns the [`Busy`](Self::Busy) error for the limit with this `name`.
    pub fn at_limit(name: &str, message: impl Into<String>) -> Self {
        Self::Busy { message: message.into(), limit: Some(name.to_owned()) }
    }

    /// Checks that a cluster at the version `current` may store a request that needs `required`.
    ///
    /// # Errors
    /// Fails with [`Unsupported`](Self::Unsupported) if the cluster must be upgraded first.
    pub fn check_cluster_version(required: u32, current: u32) -> RequestResult {
        if required <= current {
            return Ok(());
        }
        let (required, current) = (Release(required), Release(current));
        Err(Self::Unsupported(format!(
            "the request needs cluster version {required}, but the cluster is at {current}: upgrade \
             all members, and wait until `member list` shows that version"
        )))
    }

    /// Returns whether the failed attempt was certainly not applied and never will be. An earlier
    /// attempt of the same request may still have been applied.
    #[must_use]
    pub fn is_definite(&self) -> bool {
        !matches!(self, RequestError::LeadershipLost)
    }
}

layout! {
    enum RequestError "request error" {
        1 => NotLeader { term, leader },
        2 => NoLeader,
        3 => Busy { message: Line, limit },
        4 => TooLarge(message: Line),
        5 => Malformed(message: Line),
        6 => SequenceReused,
        7 => SessionExpired { cluster_time, unused },
        8 => OutcomeForgotten,
        9 => LeadershipLost,
        10 => TransferFailed(message: Line),
        11 => NoSpace(message: Line),
        12 => NoCluster(message: Line),
        13 => Members(message: Line),
        14 => MembersMoved,
        15 => Unsupported(message: Line),
        16 => Store(error),
    }
}
