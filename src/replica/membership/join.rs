//! How a node comes into a cluster, and how it learns that it was removed.
//!
//! A node gets its first state in one way: it is **admitted**, and takes everything from the leader. One node founds: it
//! stores entry 1, which names all that were met, and admits the others. Whoever comes later was invited by a command,
//! and asks a member to come in; the leader fills in its directory, and when that is committed it is admitted like the
//! others.
//!
//! Who is admitted votes and takes entries at once, and stores to which cluster it belongs with the first of them. Until
//! then it has promised nothing that another cluster could break, and a founder that is lost may be replaced.

use std::collections::BTreeMap;

use super::members::Members;
use crate::raft::Raft;
use crate::storage::{Batch, Disk, Storage, WriteError};
use crate::types::LogIndex;
use crate::wire::entry::{Configuration, JoinRecord, Member};
use crate::wire::peer::JoinAccept;

/// How many removed members a node remembers. Beyond this limit it forgets the earliest removal.
const MAX_REMOVED: usize = 256;

/// Which cluster this node belongs to, and which members that cluster has removed.
#[derive(Debug, Default)]
pub(super) struct JoinState {
    /// To which cluster the directory belongs, as its disk has it.
    join_record: Option<JoinRecord>,
    /// This node was admitted by this member, with this configuration; or it was away, and was told the present one. That
    /// is of use until its log has come as far: a snapshot may be older, and name nobody who is still there.
    joined: Option<(JoinRecord, Configuration, Member)>,
    /// The members whose removal this process has applied, with its index. A restart rebuilds this from the entries
    /// after the snapshot.
    removed: BTreeMap<Member, LogIndex>,
    /// Rises whenever `joined` or `removed` changes.
    version: u64,
}

/// What a configuration without this node means for this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// Nothing: this node is in no cluster, or joined after that configuration.
    Ignored,
    /// This node had stored nothing of the cluster. It may join again, or join another cluster.
    JoinCancelled,
    /// The removal is durable. The process must exit.
    Permanent,
}

impl JoinState {
    pub(super) fn new(join_record: Option<JoinRecord>) -> Self {
        Self { join_record, ..Self::default() }
    }

    /// To which cluster this node belongs; none before it is admitted.
    pub(super) fn join_record(&self) -> Option<JoinRecord> {
        self.join_record.or(self.unstored())
    }

    /// What is to be stored with the first entries.
    pub(super) fn unstored(&self) -> Option<JoinRecord> {
        self.joined.as_ref().filter(|_| self.join_record.is_none()).map(|(join_record, ..)| *join_record)
    }

    /// That is stored.
    pub(super) fn on_stored(&mut self) {
        if let Some(join_record) = self.unstored() {
            self.join_record = Some(join_record);
            self.version += 1;
        }
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn join(&mut self, by: Member, index: LogIndex, configuration: Configuration) {
        let join_record = JoinRecord { cluster: configuration.cluster, index, removed: None };
        let before = self.joined.as_ref();
        self.version += u64::from(before.is_none_or(|(_, before, _)| *before != configuration));
        self.joined = Some((join_record, configuration, by));
    }

    /// A member says that this node belongs to its cluster. If its log is older than that, it learns who is linked, and where.
    pub(super) fn on_join_accept(
        &mut self,
        from: Member,
        JoinAccept { index, configuration }: JoinAccept,
        raft: &Raft,
        members: &Members,
    ) {
        let is_in = |member: Member| configuration.member(member.id) == Some(member);
        let cluster = configuration.cluster;
        let (stored, known) = (self.join_record, &self.joined);
        let is_of_another = match (stored, known) {
            (Some(stored), _) => stored.cluster != cluster,
            // Whoever was let in by a founder that is lost, or lost its entry, may follow another one.
            (None, Some((known, _, by))) => known.cluster != cluster && *by != from && members.is_linked(*by),
            (None, None) => false,
        };
        let is_old =
            known.as_ref().is_some_and(|(known, ..)| known.cluster == cluster && known.index >= index);
        let has_it = raft.log().last_index() >= index;
        if has_it || is_of_another || is_old || !is_in(raft.member()) || !is_in(from) {
            return;
        }
        if stored.is_none() && known.as_ref().is_none_or(|(known, ..)| known.cluster != cluster) {
            log::info!("admitted to cluster={cluster} by node {from}");
        }
        self.join(from, index, configuration);
    }

    /// Before its first entry, a node takes part only in the cluster that admitted it last.
    pub(super) fn is_heard(&self, from: Member, raft: &Raft) -> bool {
        let is_new = raft.log().last_index() == LogIndex::ZERO;
        let joined = self.joined.as_ref().filter(|_| is_new);
        joined.is_none_or(|(_, configuration, _)| configuration.member(from.id) == Some(from))
    }

    /// The members, by the log or, before there is one, by what admitted this node.
    pub(super) fn known_members<'a>(&'a self, raft: &'a Raft) -> Option<&'a Configuration> {
        let joined = self.joined.as_ref().map(|(_, configuration, _)| configuration);
        raft.configuration().or(joined)
    }

    /// The configurations by which links are kept: the last that is known to be committed, and all later ones; among
    /// them that by which this node was admitted, as long as its log is older.
    pub(super) fn configurations(&self, raft: &Raft) -> Vec<Configuration> {
        let log = raft.log();
        let joined = self.joined.as_ref();
        let later =
            joined.filter(|(join_record, ..)| log.configured_at().max(log.committed()) < join_record.index);
        log.configurations().chain(later.map(|(_, configuration, _)| configuration)).cloned().collect()
    }

    /// Returns the members whose removal this process has applied, each with the index of that removal.
    pub(super) fn removed_members(&self) -> &BTreeMap<Member, LogIndex> {
        &self.removed
    }

    pub(super) fn record_removal(&mut self, member: Member, index: LogIndex) {
        self.removed.insert(member, index);
        if self.removed.len() > MAX_REMOVED
            && let Some((&earliest, _)) = self.removed.iter().min_by_key(|(_, index)| **index)
        {
            self.removed.remove(&earliest);
        }
        self.version += 1;
    }

    /// Handles the news that the configuration at `index` does not contain this node.
    pub(super) fn on_removed(
        &mut self,
        index: LogIndex,
        storage: &mut Storage<impl Disk>,
    ) -> Result<Removal, WriteError> {
        if self.join_record().is_none_or(|join_record| join_record.index >= index) {
            return Ok(Removal::Ignored);
        }
        let Some(join_record) = self.join_record else {
            log::info!("removed from the cluster before anything of it was stored");
            self.joined = None;
            self.version += 1;
            return Ok(Removal::JoinCancelled);
        };
        let join_record = Some(JoinRecord { removed: Some(index), ..join_record });
        storage.persist(&Batch { join_record, ..Batch::default() })?;
        storage.mark_synced()?;
        self.join_record = join_record;
        Ok(Removal::Permanent)
    }
}
