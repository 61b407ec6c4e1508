//! Replays etcd's log to find its members, and the entries whose effects a conversion must not lose.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvstore::kv::{EtcdSnapshot, StateMachine};
use kvstore_client::Txn;
use kvstore_core::types::{NodeId, Term};
use kvstore_core::wire::entry::MemberRecord;
use prost::Message;

use super::members::{self, MemberChange};
use super::wal::{Ending, Entry, Wal};
use super::{cannot_read, numbered_files};
use crate::launch::start::comparison::LogPositions;
use crate::service::kv;

/// The highest term that can be imported. A member that starts empty rejects terms above 2^32 as implausible.
const MAX_TERM: u64 = 1 << 31;

/// What etcd's log says about the local member and its cluster.
pub(in crate::launch::start) struct EtcdLog {
    pub(crate) cluster: u64,
    pub(crate) local: MemberRecord,
    /// All members, sorted by id.
    pub(crate) members: Vec<MemberRecord>,
    pub(crate) term: Term,
    pub(crate) positions: LogPositions,
    pub(crate) has_v2_keys: bool,
}

/// What an entry may change.
enum Change {
    /// The keys, or whether clients must authenticate.
    Data,
    Leases,
    Members(MemberChange),
}

/// The kinds of etcd's message `InternalRaftRequest` that affect an import. Compactions, alarms and users do not.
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
    #[prost(bytes = "bytes", optional, tag = 1000)]
    enable_authentication: Option<Bytes>,
}

/// etcd's message `Request`, which is a call of the v2 API.
#[derive(Message)]
struct V2Request {
    /// The keys of clients are below `/1/`.
    #[prost(string, tag = 3)]
    path: String,
}

impl EtcdLog {
    /// Reads the latest `.snap` file in `snap_dir` and the log after it, and relates them to `database`.
    pub(super) fn read(
        snap_dir: &Path,
        wal_dir: &Path,
        ending: Ending,
        database: &EtcdSnapshot,
    ) -> Result<Self> {
        let ((mut members, mut has_v2_keys), base) = match numbered_files(snap_dir, ".snap")?.pop() {
            Some((path, index)) => (members::read(&path).with_context(|| cannot_read(&path))?, index),
            None => Default::default(),
        };
        let (mut changes, mut applied) = (Vec::new(), database.applied_index);
        let Wal { ids, raft, .. } = Wal::read(wal_dir, base, ending, |entry| {
            let index = entry.index;
            changes.truncate(changes.partition_point(|(earlier, _)| *earlier < index));
            if index > base {
                has_v2_keys |=
                    V2Request::decode(entry.data.clone()).is_ok_and(|call| call.path.starts_with("/1/"));
                // Without an exact index, the database of a clean stop may include later changes of other kinds.
                let is_exact = database.is_index_exact || ending != Ending::Stopped;
                let last_change =
                    changes.iter().rfind(|(_, change)| is_exact || matches!(change, Change::Data));
                let last_change = last_change.map_or(base, |(index, _)| *index);
                let state = (last_change..index).contains(&applied).then_some(&database.state);
                changes.extend(change_of(entry, state)?.map(|change| (index, change)));
            }
            Ok(())
        })?;
        ensure!(raft.term <= MAX_TERM, "the term {} is too high", raft.term);
        // The log of a killed member may lack the latest commit index, which etcd does not sync.
        let commit = raft.commit.max(applied);
        if ending == Ending::Stopped && !database.is_index_exact {
            // This etcd stores its index whenever a key changes, so a later change of a key is really missing.
            let missing =
                changes.iter().find(|(index, change)| *index > applied && matches!(change, Change::Data));
            applied = missing.map_or(commit, |(index, _)| commit.min(index - 1));
        }
        // The entries up to `base` are unknown, so that index counts as a change of every kind.
        let (mut last_change, mut last_committed_change, mut last_lease_change) = (base, base, base);
        for (index, change) in changes {
            last_change = index;
            if index <= commit {
                last_committed_change = index;
            }
            match change {
                Change::Leases if index <= commit => last_lease_change = index,
                Change::Members(change) if index <= commit => {
                    change.apply(&mut members, &database.member_ids)?
                }
                _ => {}
            }
        }
        members.sort_by_key(|record| record.id);
        let local = members.iter().find(|record| record.id == NodeId(ids.member));
        let local = local.context("etcd's member list lacks this member")?.clone();
        let was_killed = ending == Ending::Killed;
        let positions =
            LogPositions { applied, last_change, last_committed_change, last_lease_change, was_killed };
        Ok(Self { cluster: ids.cluster, local, members, term: Term(raft.term), positions, has_v2_keys })
    }

    /// Returns whether the files are from a restore. That writes term 1, and etcd's first election raises it.
    pub(crate) fn is_restored(&self) -> bool {
        self.term == Term(1)
    }
}

/// Returns what `entry` may change. `state` is the data just before the entry, if that is known.
///
/// etcd does not write its database after a delete or a transaction that has changed nothing. The database of a killed
/// member can therefore be complete although such entries follow its index.
fn change_of(entry: Entry, state: Option<&StateMachine>) -> Result<Option<Change>> {
    if entry.changes_members {
        return Ok(Some(Change::Members(MemberChange::decode(entry.data)?)));
    }
    // As in etcd, an entry that is no such request belongs to the v2 API.
    let request = Request::decode(entry.data).unwrap_or_default();
    if request.grant.is_some() || request.revoke.is_some() {
        return Ok(Some(Change::Leases));
    }
    let kinds = [&request.put, &request.delete, &request.txn, &request.enable_authentication];
    let is_write = kinds.into_iter().any(Option::is_some);
    let has_no_effect =
        state.is_some_and(|state| request.into_txn().is_some_and(|txn| state.is_unchanged_by(&txn)));
    Ok((is_write && !has_no_effect).then_some(Change::Data))
}

impl Request {
    /// Translates a valid delete or transaction.
    fn into_txn(self) -> Option<Txn> {
        match self.delete {
            Some(delete) => Some(Txn::default().then(kv::delete_range(Message::decode(delete).ok()?).ok()?)),
            None => kv::txn(Message::decode(self.txn?).ok()?, usize::MAX).ok(),
        }
    }
}
