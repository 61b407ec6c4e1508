//! The properties of each request and each write operation. The node, the client and the gateway
//! all look them up here. The tables have no wildcard arm, so a new variant does not compile until
//! it has a row.

use bytes::Bytes;
use kvstore_core::types::LeaseId;

use super::journal::JournalRequest;
use super::users::UserQuery;
use super::{
    ExportStep, KeyRange, LeaseBatch, Operation, Range, RequestBody, ResponseBody, Txn, Write,
};

/// Which nodes can serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Only the leader. Other nodes redirect the client, or hold the request until they know a
    /// leader.
    Leader,
    /// Any node. The client tries them in order of preference, starting with the caller's
    /// endpoints.
    Any,
    /// Only the endpoints that the caller gave, because the request asks for a node's local state.
    Given,
}

/// When a node executes a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// As soon as it arrives.
    Now,
    /// Once the node has applied a read index, which makes the request linearizable.
    Read,
    /// Together with the turn's other reads, but without waiting for a read index.
    Stale,
    /// After the node has read its clock again, because a TTL must not start before the request
    /// arrived.
    Clock,
}

/// A property that only some requests have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    /// It may have a [`max_result_bytes`](super::RequestOptions::max_result_bytes).
    Limitable,
    /// It changes the cluster, so a caller that gets no response must be told that the outcome is
    /// unknown.
    Changes,
    /// A node may work on it for a long time.
    Slow,
    /// Even a node that has not joined a cluster serves it.
    Unjoined,
    /// It gets no response.
    OneWay,
    /// It has a password that the node must check.
    Login,
    /// It needs no user, but its result depends on the user that it has.
    PerUser,
}

/// What a request is about. This decides its permission, its size, its cost and its label in the
/// metrics.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// A write, with its id.
    Write(&'a Write),
    /// A read of one key.
    Key(&'a Bytes),
    /// The first page of a range.
    Range(&'a Range),
    /// A later page of a range, or a page of a transaction's results.
    Page(&'a Range),
    /// A transaction that only reads.
    Txn(&'a Txn),
    /// A new watch of these keys.
    Watch(&'a KeyRange),
    /// One page of the changes to these keys, or of their past.
    Log(&'a KeyRange),
    /// A lease, and the key from which to list its keys, if any.
    Lease(&'a LeaseId, &'a Option<Bytes>),
    /// The list of all leases.
    Leases,
    /// One page of an operator's walk over all keys with a prefix. The fields are the prefix, and
    /// the key at which the page starts.
    Inspection(&'a Bytes, &'a Bytes),
    /// The renewal of a lease.
    Renewal(&'a LeaseId),
    /// The renewals of several leases, each of which needs its own permission.
    Renewals(&'a LeaseBatch),
    /// A read of the users and roles.
    Users(&'a UserQuery),
    /// A request that needs no permission, such as a read of the cluster's state, or a message
    /// about watches that the connection was already permitted to create.
    Status,
    /// The administration of the cluster.
    Admin,
}

impl Subject<'_> {
    /// Returns the total size of the keys and values, in bytes.
    pub fn payload_bytes(self) -> usize {
        match self {
            Self::Write(write) => write.operation.payload_bytes(),
            Self::Key(key) | Self::Lease(_, Some(key)) => key.len(),
            Self::Range(Range { keys, .. })
            | Self::Page(Range { keys, .. })
            | Self::Watch(keys)
            | Self::Log(keys) => keys.payload_bytes(),
            Self::Txn(txn) => txn.payload_bytes(),
            Self::Inspection(prefix, from) => prefix.len() + from.len(),
            Self::Lease(_, None)
            | Self::Leases
            | Self::Renewal(_)
            | Self::Renewals(_)
            | Self::Users(_)
            | Self::Status
            | Self::Admin => 0,
        }
    }
}

/// One row of the table of requests.
#[derive(Clone, Copy, Debug)]
pub struct Properties<'a> {
    /// Which nodes serve the request.
    pub route: Route,
    /// What the request waits for.
    pub timing: Timing,
    flags: &'static [Flag],
    /// What the request is about.
    pub subject: Subject<'a>,
}

impl RequestBody {
    /// Returns the properties of this request.
    pub fn properties(&self) -> Properties<'_> {
        use {Effect::StartsTtl, Flag::*, RequestBody as R, Route::*, Subject::*, Timing::*};
        let (route, timing, flags, subject): (_, _, &[Flag], _) = match self {
            R::Write(w) if w.operation.has(StartsTtl) => (Leader, Clock, &[Changes], Write(w)),
            R::Write(w) => (Leader, Now, &[Changes], Write(w)),
            R::Get { key, stale: false } => (Any, Read, &[Limitable], Key(key)),
            R::Get { key, stale: true } => (Given, Stale, &[Limitable], Key(key)),
            R::Range { range, stale: false } => (Any, Read, &[Limitable], Range(range)),
            R::Range { range, stale: true } => (Given, Stale, &[Limitable], Range(range)),
            R::ResultPage { range, stale: false } => (Any, Read, &[Limitable], Page(range)),
            R::ResultPage { range, stale: true } => (Given, Stale, &[Limitable], Page(range)),
            R::Read { txn, stale: false } => (Any, Read, &[Limitable], Txn(txn)),
            R::Read { txn, stale: true } => (Given, Stale, &[Limitable], Txn(txn)),
            R::Watch { keys, .. } => (Any, Read, &[], Watch(keys)),
            R::Log { keys, .. } | R::Changes { keys, .. } | R::Past { keys, .. } => {
                (Any, Read, &[], Log(keys))
            }
            R::WatchCredit { .. } => (Any, Now, &[Unjoined, OneWay], Status),
            R::CancelWatch { .. } => (Any, Now, &[Unjoined, OneWay], Status),
            R::WatchProgress => (Any, Now, &[Unjoined], Status),
            // A renewal is harmless to repeat, so its outcome does not matter to a caller that has
            // given up.
            R::RenewLease { id } => (Leader, Clock, &[], Renewal(id)),
            R::RenewLeases(batch) => (Leader, Clock, &[], Renewals(batch)),
            // Only the leader's cluster clock is running, so only the leader knows a lease's
            // remaining time.
            R::LeaseInfo { id, keys_from: key } => (Leader, Read, &[Limitable], Lease(id, key)),
            R::LeaseOf { key } => (Leader, Read, &[], Key(key)),
            R::ListLeases => (Any, Read, &[Limitable], Leases),
            R::LeasedKeys { prefix, from } => (Leader, Read, &[], Inspection(prefix, from)),
            R::Usage { prefix, from } => (Any, Read, &[], Inspection(prefix, &from.key)),
            R::Status => (Given, Now, &[Unjoined], Status),
            R::History => (Any, Read, &[PerUser], Status),
            R::Members => (Leader, Now, &[], Status),
            R::Roster { stale: false } => (Leader, Read, &[], Status),
            R::Roster { stale: true } => (Given, Now, &[Unjoined], Status),
            R::ChangeMembers { .. } => (Leader, Now, &[Changes], Admin),
            R::Transfer { .. } => (Leader, Now, &[Changes], Admin),
            R::ListSessions => (Any, Read, &[], Admin),
            R::Hash { stale: false, .. } => (Given, Read, &[], Admin),
            R::Hash { stale: true, .. } => (Given, Stale, &[], Admin),
            R::Snapshot => (Given, Now, &[Slow], Admin),
            // A download begins with a linearizable read, so that it contains every acknowledged
            // write.
            R::Export(ExportStep::Begin) => (Any, Read, &[Slow], Admin),
            R::Export(ExportStep::BeginLocal) => (Given, Now, &[Slow], Admin),
            R::Export(_) => (Any, Now, &[Slow], Admin),
            R::ExportAs { .. } => (Given, Now, &[Slow, Login], Admin),
            R::RecordBackup => (Any, Now, &[], Admin),
            R::Top { .. } => (Given, Now, &[], Admin),
            R::AnnounceLeaders | R::Gateway(_) => (Any, Now, &[Unjoined, OneWay], Status),
            R::Journal(JournalRequest::Read) => (Given, Now, &[Unjoined], Admin),
            R::Journal(JournalRequest::ReadAs { .. }) => (Given, Now, &[Unjoined, Login], Admin),
            R::Journal(JournalRequest::ReportCaller { .. }) => (Any, Now, &[], Admin),
            R::LogIn { .. } => (Leader, Read, &[Login], Status),
            R::HashPassword { .. } => (Leader, Read, &[], Admin),
            // The leader serves it, so that a gateway has the list before its node has caught up.
            R::Users(UserQuery::Revocations) => (Leader, Read, &[], Status),
            R::Users(UserQuery::AppliedRevocations) => (Any, Now, &[Unjoined], Status),
            R::Users(query) => (Any, Read, &[], Users(query)),
        };
        Properties { route, timing, flags, subject }
    }

    /// Returns whether this request has `flag`.
    pub fn has(&self, flag: Flag) -> bool {
        self.properties().flags.contains(&flag)
    }

    /// Returns whether `response` is the type of response that this request gets if it succeeds.
    pub fn is_answered_by(&self, response: &ResponseBody) -> bool {
        use ResponseBody::*;
        match self {
            Self::HashPassword { .. } | Self::Users(_) => matches!(response, Users(_)),
            Self::Write(_) | Self::LogIn { .. } => matches!(response, Written { .. }),
            Self::Get { .. } => matches!(response, Value(_)),
            Self::Range { .. } | Self::ResultPage { .. } => matches!(response, Range(_)),
            Self::Read { .. } => matches!(response, Txn(_) | Outline(_)),
            Self::Watch { .. } => matches!(response, WatchCreated { .. }),
            Self::WatchCredit { .. } | Self::CancelWatch { .. } => false,
            Self::WatchProgress => matches!(response, WatchProgress { .. }),
            Self::RenewLease { .. } => matches!(response, LeaseRenewed { .. }),
            Self::RenewLeases(batch) => {
                matches!(response, LeasesRenewed(results) if results.len() == batch.ids().count())
            }
            Self::LeaseInfo { .. } | Self::LeaseOf { .. } => matches!(response, Lease(_)),
            Self::ListLeases => matches!(response, Leases(_)),
            Self::Usage { .. } => matches!(response, Usage(_)),
            Self::LeasedKeys { .. } => matches!(response, LeasedKeys(_)),
            Self::Log { .. } => matches!(response, Log(_)),
            Self::Changes { .. } => matches!(response, Changes(_)),
            Self::Past { .. } => matches!(response, Past(_)),
            Self::Status => matches!(response, Status(_)),
            Self::History => matches!(response, History(..)),
            Self::Hash { .. } => matches!(response, Hash { .. }),
            Self::Members => matches!(response, Members(_)),
            Self::Roster { .. } => matches!(response, Roster(_)),
            Self::ChangeMembers { .. } => matches!(response, MembersChanged(_)),
            Self::Transfer { .. } => matches!(response, Transferred),
            Self::ListSessions => matches!(response, Sessions(_)),
            Self::Snapshot => matches!(response, SnapshotSaved(_)),
            Self::Export(ExportStep::End { .. })
            | Self::ExportAs { step: ExportStep::End { .. }, .. } => {
                matches!(response, ExportEnded)
            }
            Self::Export(_) | Self::ExportAs { .. } => matches!(response, ExportChunk { .. }),
            Self::RecordBackup => matches!(response, BackupRecorded),
            Self::Top { .. } => matches!(response, Top(_)),
            Self::AnnounceLeaders | Self::Gateway(_) => false,
            Self::Journal(_) => matches!(response, Journal(_)),
        }
    }
}

/// A property that only some write operations have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It can store more data, so it fails while disk space or memory is low.
    AddsData,
    /// It deletes, revokes or compacts, and adds nothing.
    OnlyRemoves,
    /// It grants or revokes a lease.
    ManagesLease,
    /// It starts the TTL of a lease.
    StartsTtl,
}

impl Operation {
    /// Returns whether this operation has `effect`.
    pub fn has(&self, effect: Effect) -> bool {
        use Effect::*;
        let effects: &[Effect] = match self {
            Self::Put { ttl_ms, .. }
            | Self::CompareAndSet { ttl_ms, .. }
            | Self::Add { ttl_ms, .. }
            | Self::SetTtl { ttl_ms, .. } => {
                if ttl_ms.is_some() {
                    &[AddsData, StartsTtl]
                } else {
                    &[AddsData]
                }
            }
            Self::Delete { .. } | Self::Compact { .. } | Self::ForgetHistory => &[OnlyRemoves],
            Self::GrantLease { .. } => &[AddsData, ManagesLease, StartsTtl],
            Self::RevokeLease { .. } => &[OnlyRemoves, ManagesLease],
            Self::CloseSession { .. } | Self::SetLeaseLimit { .. } | Self::ChangeUsers(_) => &[],
            Self::SetHistoryLimit { .. }
            | Self::SetHistoryAge { .. }
            | Self::SetAutomaticHistory => &[],
            // A transaction can be long, so examine it only for the effect in question.
            Self::Txn(txn) => match effect {
                AddsData => return txn.has_put(),
                OnlyRemoves => return !txn.has_put() && !txn.is_read_only(),
                StartsTtl => return txn.has_put_that(|put| put.ttl_ms.is_some()),
                ManagesLease => return false,
            },
        };
        effects.contains(&effect)
    }
}
