//! The cluster's members according to this node's log.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{LogIndex, NodeId};
use crate::wire::entry::{Configuration, JoinRecord, Member, MemberRecord};
use crate::wire::hello::VotersAt;

/// Who belongs to the cluster, as far as this node's log tells.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipView {
    /// To which cluster this node belongs; none before it has an entry of its log.
    pub join_record: Option<JoinRecord>,
    /// The last configuration that is known to be committed, and all later ones. A node whose log has none yet, or is
    /// behind, has that by which it was admitted last.
    pub configurations: Vec<Configuration>,
    /// So much of the log is known to be committed.
    pub committed: LogIndex,
    /// Index of the first of the configurations; if it is in no entry any more, one above that.
    pub since: LogIndex,
    /// The voters of every configuration from the log's base on, oldest first.
    pub voter_history: Vec<VotersAt>,
    /// To whom the members have links, as they say: some of these may be members by entries that are not here yet.
    pub vouched: BTreeSet<Member>,
    /// The members whose removal this process has applied, each with the index of the configuration that removed it.
    pub removed: BTreeMap<Member, LogIndex>,
}

impl MembershipView {
    pub(super) fn has(&self, member: Member) -> bool {
        self.configurations.iter().any(|all| all.member(member.id) == Some(member))
    }

    /// The same, and nothing can undo it; but for the founding, which is its own beginning.
    pub(super) fn has_permanently(&self, member: Member) -> bool {
        self.configurations.first().is_some_and(|all| all.member(member.id) == Some(member))
    }

    /// The row of this id in the last configuration.
    pub(super) fn record(&self, id: NodeId) -> Option<&MemberRecord> {
        self.configurations.last()?.record(id)
    }

    /// Returns the row of `member` in the latest configuration. Earlier ones do not count: after a restart nothing is
    /// known to be committed, so they include members that were removed long ago.
    pub(super) fn current_record(&self, member: Member) -> Option<&MemberRecord> {
        self.record(member.id).filter(|record| record.member() == Some(member))
    }

    /// Whether this member is a majority by itself, in the last configuration.
    pub(super) fn is_only_voter(&self, member: Member) -> bool {
        self.configurations.last().is_some_and(|last| last.voters().eq([member]))
    }

    /// Whether the first directory of this node that comes is let in.
    pub(super) fn awaits(&self, member: Member) -> bool {
        self.record(member.id).is_some_and(MemberRecord::is_awaited) && !self.has(member)
    }

    /// Returns the latest voters that are provably committed. The commit index is not stored, but a leader appends a
    /// configuration only once the previous one is committed, so only the last one can be in doubt.
    pub(super) fn committed_voters(&self) -> Option<&VotersAt> {
        let mut newest_first = self.voter_history.iter().rev();
        newest_first
            .next()
            .filter(|last| {
                last.index <= self.committed && (last.index <= self.since || self.voter_history.len() == 1)
            })
            .or_else(|| newest_first.next())
    }

    /// Returns whether the log of `local` has diverged from a log in which `theirs` is committed. A log that merely lags, or
    /// has an uncommitted tail, has not. The only voter cannot lag, because nothing is committed without it.
    pub(super) fn contradicts(&self, local: Member, theirs: &VotersAt) -> bool {
        let ours = self.voter_history.iter().rfind(|ours| ours.index <= theirs.index);
        let is_final = theirs.index <= self.committed || self.is_only_voter(local);
        is_final && ours.is_some_and(|ours| ours.voters != theirs.voters)
    }

    /// Returns the members of every configuration, with repeats.
    pub(super) fn members(&self) -> impl Iterator<Item = Member> {
        self.configurations.iter().flat_map(Configuration::members)
    }

    /// Returns the index of the configuration that removed `member`, or zero if this node has no record of one.
    pub(super) fn removal_index(&self, member: Member) -> LogIndex {
        self.removed.get(&member).copied().unwrap_or(LogIndex::ZERO)
    }
}
