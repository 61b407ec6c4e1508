//! Replays etcd's log to find its members, and the entries whose effects a conversion must not
//! lose.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kv_gateway::api::{AlarmAction, AlarmRequest, LeaseRevokeRequest};
use kv_gateway::service::{kv, lease};
use kvstore_core::types::account::Caller;
use kvstore_core::types::{LeaseId, NodeId, Term};
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{Operation, RequestError, StoreError, Txn};
use kvstore_store::{EtcdSnapshot, StateMachine};
use kvstore_wire::entry::MemberRecord;
use kvstore_wire::layout;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::MAX_TERM;
use super::members::{self, MemberChange};
use super::wal::{Ending, Entry, Wal};
use super::{cannot_read, numbered_files};

/// The numbers of the fields of `InternalRaftRequest` that change the users or the roles, or turn
/// authentication on or off.
const USER_CHANGES: [u32; 11] =
    [ENABLE_AUTHENTICATION, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204];
const ENABLE_AUTHENTICATION: u32 = 1000;

/// What etcd's log says about the local member and its cluster.
pub(in crate::start) struct EtcdLog {
    pub(crate) cluster: u64,
    pub(crate) local: MemberRecord,
    /// All members, sorted by id.
    pub(crate) members: Vec<MemberRecord>,
    pub(crate) term: Term,
    pub(crate) positions: LogPositions,
    pub(crate) has_v2_keys: bool,
    /// The data after all entries, committed or not. It is `None` if the effect of some entry is
    /// uncertain.
    pub(super) replayed: Option<StateMachine>,
}

/// Indexes in one member's etcd log. A *change* is an entry that may affect the keys, the leases,
/// the users or the members.
#[derive(Clone, Copy, Default)]
pub(in crate::start) struct LogPositions {
    /// The database includes all entries up to this one.
    pub(crate) applied: u64,
    /// The term and the index of the last entry.
    pub(crate) last_entry: (u64, u64),
    pub(crate) last_change: u64,
    /// The last change that this member knows to be committed.
    pub(crate) last_committed_change: u64,
    /// The index of the last committed entry that changes the leases or the users.
    pub(crate) last_table_change: u64,
    /// Whether etcd may have committed entries without recording that.
    pub(crate) was_killed: bool,
}

layout! {
    struct LogPositions {
        applied, last_entry, last_change, last_committed_change, last_table_change, was_killed
    }
}

/// What an entry may change. The operation is `None` if it need not be replayed, or has no
/// equivalent in kvstore.
enum Change {
    /// The keys.
    Data(Option<(Header, Operation)>),
    /// The leases or the users.
    Tables(Option<(Header, Operation)>),
    Members(MemberChange),
}

/// The kinds of etcd's message `InternalRaftRequest` that affect an import. See also
/// [`USER_CHANGES`].
#[derive(Message)]
struct Request {
    #[prost(bytes = "bytes", optional, tag = 4)]
    put: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = 5)]
    delete: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = 6)]
    txn: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = 8)]
    grant: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = 9)]
    revoke: Option<Bytes>,
    #[prost(message, optional, tag = 10)]
    alarm: Option<AlarmRequest>,
    #[prost(message, required, tag = 100)]
    header: Header,
}

/// etcd's message `RequestHeader`.
#[derive(Message)]
struct Header {
    #[prost(string, tag = 2)]
    user: String,
    /// The revision of the users when the request arrived. etcd rejects a write if they have
    /// changed since.
    #[prost(uint64, tag = 3)]
    users_revision: u64,
}

/// etcd's message `Request`, which is a call of the v2 API.
#[derive(Message)]
struct V2Request {
    /// The keys of clients are below `/1/`.
    #[prost(string, tag = 3)]
    path: String,
}

impl EtcdLog {
    /// Returns a warning about the data that a conversion leaves behind, if there is any.
    pub(crate) fn warning(&self) -> Option<&'static str> {
        self.has_v2_keys.then_some(
            "clients have written to etcd's v2 API, and those keys are not imported. They stay in \
             etcd's files, so keep those for as long as you need the keys",
        )
    }

    /// Reads the latest `.snap` file in `snap_dir` and the log after it, and relates them to
    /// `database`.
    pub(super) fn read(
        snap_dir: &Path,
        wal_dir: &Path,
        ending: Ending,
        database: &EtcdSnapshot,
    ) -> Result<Self> {
        let ((mut members, mut has_v2_keys), base) = match numbered_files(snap_dir, ".snap")?.pop()
        {
            Some((path, index)) => {
                (members::read(&path).with_context(|| cannot_read(&path))?, index)
            }
            None => Default::default(),
        };
        let mut applied = database.applied_index;
        // If the database's applied index is not exact, then after a clean stop the database may
        // also include later entries that change no key.
        let may_be_ahead = ending == Ending::Stopped && !database.is_index_exact;
        let can_replay = ending != Ending::Running && (applied >= base || may_be_ahead);
        let mut changes = Vec::new();
        let mut last_entry = (0, base);
        // etcd logs a write before it checks the alarms, so the log may contain writes that an
        // alarm made it reject.
        let mut may_have_rejected = database.has_alarm;
        let Wal { ids, raft, .. } = Wal::read(wal_dir, base, ending, |entry| {
            let index = entry.index;
            changes.truncate(changes.partition_point(|(earlier, _)| *earlier < index));
            last_entry = (entry.term, index.max(base));
            if index > base {
                has_v2_keys |= V2Request::decode(entry.data.clone())
                    .is_ok_and(|call| call.path.starts_with("/1/"));
                may_have_rejected |= index > applied && changes_alarm(&entry);
                if let Some(change) = change_of(entry, database, can_replay && index > applied)? {
                    changes.push((index, change));
                }
            }
            Ok(())
        })?;
        let replayed = if can_replay { replay(&mut changes, database) } else { None };
        let replayed = replayed
            .filter(|state| !may_have_rejected || state.digest() == database.state.digest());
        ensure!(raft.term <= MAX_TERM, "the term {} is too high", raft.term);
        // The log of a killed member may lack the latest commit index, which etcd does not sync.
        let commit = raft.commit.max(applied);
        if may_be_ahead {
            // This version of etcd stores its applied index whenever a key changes, so the database
            // really lacks any change of a key after that index.
            let missing = changes
                .iter()
                .find(|(index, change)| *index > applied && matches!(change, Change::Data(_)));
            applied = missing.map_or(commit, |(index, _)| commit.min(index - 1));
        }
        // The entries up to `base` are unknown, so that index counts as a change of every kind.
        let mut positions = LogPositions {
            applied,
            last_entry,
            last_change: base,
            last_committed_change: base,
            last_table_change: base,
            was_killed: ending == Ending::Killed,
        };
        for (index, change) in changes {
            positions.last_change = index;
            if index <= commit {
                positions.last_committed_change = index;
                match change {
                    Change::Data(_) => {}
                    Change::Tables(_) => positions.last_table_change = index,
                    Change::Members(change) => change.apply(&mut members, &database.member_ids)?,
                }
            }
        }
        members.sort_by_key(|record| record.id);
        let local = members.iter().find(|record| record.id == NodeId(ids.member));
        let local = local.context("etcd's member list lacks this member")?.clone();

        Ok(Self {
            cluster: ids.cluster,
            local,
            members,
            term: Term(raft.term),
            positions,
            has_v2_keys,
            replayed,
        })
    }

    /// Returns whether the files come from a restored snapshot. A restore writes term 1, and etcd's
    /// first election raises the term.
    pub(crate) fn is_restored(&self) -> bool {
        self.term == Term(1)
    }
}

/// Applies the `changes` that `database` lacks to a clone of its state, and returns the clone.
/// Returns `None` if etcd might have reached a different result.
///
/// Also removes from `changes` the deletes and transactions that change no key, up to the first
/// entry that does change one. etcd does not write its database after a request without effect, so
/// a killed member's database can be complete even though such requests come after its applied
/// index.
fn replay(changes: &mut Vec<(u64, Change)>, database: &EtcdSnapshot) -> Option<StateMachine> {
    let mut state = database.state.clone();
    let mut is_certain = true;
    changes.retain_mut(|(index, change)| {
        let (Change::Data(operation) | Change::Tables(operation)) = change else { return true };
        if *index <= database.applied_index || !is_certain {
            return true;
        }
        let users = state.users();
        let write = operation
            .take()
            .filter(|(header, _)| !users.is_enabled() || header.users_revision == users.revision());
        is_certain = match write
            .map(|(header, operation)| state.apply_imported(&Author::Name(header.user), operation))
        {
            Some(Ok(())) => true,
            // Any other error may come from one of our limits or stricter permissions, or from the
            // history that was not imported.
            Some(Err(RequestError::Store(
                StoreError::KeyNotFound | StoreError::LeaseNotFound(_) | StoreError::LeaseExists(_),
            ))) => true,
            _ => false,
        };
        !is_certain
            || state.revision() > database.state.revision()
            || matches!(change, Change::Tables(_))
    });
    is_certain.then_some(state)
}

/// Returns whether an encoded request has one of `fields`.
fn has_field(mut request: Bytes, fields: &[u32]) -> Result<bool> {
    while !request.is_empty() {
        let (field, kind) = decode_key(&mut request)?;
        if fields.contains(&field) {
            return Ok(true);
        }
        skip_field(kind, field, &mut request, DecodeContext::default())?;
    }
    Ok(false)
}

fn changes_alarm(entry: &Entry) -> bool {
    let request = Request::decode(entry.data.clone()).unwrap_or_default();
    request.alarm.is_some_and(|alarm| alarm.action != AlarmAction::Get as i32)
}

/// Returns what `entry` may change. The result includes the operation to replay only if `is_needed`
/// is set.
fn change_of(entry: Entry, database: &EtcdSnapshot, is_needed: bool) -> Result<Option<Change>> {
    if entry.changes_members {
        return Ok(Some(Change::Members(MemberChange::decode(entry.data)?)));
    }
    // As in etcd, an entry that does not decode as an `InternalRaftRequest` belongs to the v2 API.
    let Ok(request) = Request::decode(entry.data.clone()) else { return Ok(None) };
    let operation = if is_needed { request.to_operation() } else { None };
    let operation = operation.map(|operation| (request.header, operation));
    // The database of an old etcd is assumed to include the last changes of leases and users. If
    // that were wrong for this entry, the import would leave authentication off, so it counts as a
    // change of the keys.
    if has_field(entry.data.clone(), &[ENABLE_AUTHENTICATION])?
        && !database.state.users().is_enabled()
    {
        return Ok(Some(Change::Data(None)));
    }
    if request.grant.is_some() || request.revoke.is_some() || has_field(entry.data, &USER_CHANGES)?
    {
        return Ok(Some(Change::Tables(operation)));
    }
    let kinds = [request.put, request.delete, request.txn];
    Ok(kinds.iter().any(Option::is_some).then_some(Change::Data(operation)))
}

impl Request {
    /// Translates a valid change of keys or leases.
    fn to_operation(&self) -> Option<Operation> {
        Some(if let Some(grant) = decode(&self.grant) {
            lease::grant(&grant, Caller::NONE, None).ok()?
        } else if let Some(LeaseRevokeRequest { id }) = decode(&self.revoke) {
            Operation::revoke_lease(LeaseId(id))
        } else if let Some(put) = decode(&self.put) {
            Operation::Txn(Txn::default().then(kv::put(&put).ok()?))
        } else if let Some(delete) = decode(&self.delete) {
            Operation::Txn(Txn::default().then(kv::delete_range(delete).ok()?))
        } else {
            Operation::Txn(kv::txn(decode(&self.txn)?, usize::MAX).ok()?)
        })
    }
}

fn decode<M: Message + Default>(field: &Option<Bytes>) -> Option<M> {
    M::decode(field.clone()?).ok()
}
