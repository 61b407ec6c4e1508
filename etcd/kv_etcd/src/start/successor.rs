//! Turns the local store into that of a *successor*: a new cluster with the same data and the same
//! visible id.
//!
//! The old cluster may have committed entries that the local log lacks. Continuing that log would
//! put other entries at the same terms and indexes, which Raft cannot detect. A successor's full id
//! differs, so the two logs never mix.

use std::time::SystemTime;

use anyhow::{Context, Result};
use kv_gateway::service::short_id;
use kvstore::unstable::{revision_at, whole_state};
use kvstore_core::types::{Incarnation, Revision, Term};
use kvstore_store::SessionLimits;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{ClusterSecret, Configuration, MemberRecord, MemberRole};

use super::report::{History, Report};
use super::{Start, new_cluster_id};

/// The number of revisions by which [`revision_at`] rises in a second.
const REVISIONS_PER_SECOND: u64 = 100_000;
/// The least number of terms that a successor skips.
const MIN_TERM_JUMP: u64 = 1000;
/// The number of revisions that a new cluster skips if the clock is behind its data.
pub(super) const REVISION_JUMP: u64 = 1_000_000_000;

impl Start<'_> {
    /// Forms a successor cluster whose only member is the sender of `report`.
    pub(super) fn force(&mut self, report: &Report) -> Result<()> {
        let invited = MemberRecord::invited(report.id(), MemberRole::Voter, report.address.clone());
        let record = MemberRecord {
            directory: Some(Incarnation(rand::random())),
            key: report.key,
            cluster_version: VersionRange::SUPPORTED.highest,
            priority: report.record(report.id()).map_or_default(|old| old.priority),
            ..invited
        };
        let mut history = History { is_alone: false, ..report.note.history.clone() };
        // Only a member at its recorded address discards the old cluster. A clone at another
        // address must not make the real members yield.
        if report.record_at(&report.address).is_some_and(|record| record.id == report.id()) {
            history.discarded.extend(report.cluster());
            let others = report.member_addresses().filter(|address| *address != report.address);
            history.left_out = others.map(str::to_owned).collect();
        } else {
            history.left_out.clear();
        }
        let revision = self.form_successor(report, vec![record], &history)?;
        log::warn!(
            "--force-new-cluster: this member forms a new cluster alone, at revision {revision}. \
             Restart it without the flag before you add members"
        );
        Ok(())
    }

    /// Forms a successor with the members in `records`. All except the member of `report` start
    /// empty.
    pub(super) fn resume(&mut self, report: &Report, records: Vec<MemberRecord>) -> Result<()> {
        let revision = self.form_successor(report, records, &report.note.history)?;
        log::warn!(
            "the cluster was started from copies of its data directories. It continues from the \
             newest log, which is this member's, at revision {revision}. Any later writes are gone"
        );
        Ok(())
    }

    /// Replaces the store, and returns the successor's first revision.
    fn form_successor(
        &mut self,
        report: &Report,
        records: Vec<MemberRecord>,
        history: &History,
    ) -> Result<Revision> {
        // Close the store and read the log from disk, because the store has only the end of its log
        // in memory.
        let voted_term = self.store.take().map_or_default(|store| store.recovered.hard_state.term);
        let log = self.directory.read_whole_log()?;
        let (old, state) = whole_state(log.snapshot, log.entries, SessionLimits::STANDARD)?
            .context("the log is empty")?;
        let cluster = new_cluster_id(short_id(old.configuration.cluster));
        let configuration = Configuration::new(cluster, old.configuration.cluster_version, records);
        let mut configuration =
            configuration.context("the members have reported an invalid configuration")?;
        // Keep the cluster's secret: a node that is restored from a backup uses it to recognise the
        // members that have joined since.
        configuration.secret = old.configuration.secret.or(Some(ClusterSecret(rand::random())));
        let member = configuration.member(report.id()).expect("the local member is a voter");
        let (term, revision) = skip_ahead(old.term.max(voted_term), state.revision());
        let data = (term, state.into_restored(&configuration, revision));
        self.store =
            Some(self.directory.restored_store(None, member, configuration, history, data)?);
        Ok(revision)
    }
}

/// Returns a term and a revision above those that the other members can have reached, given the
/// local ones.
///
/// Clients must not see a revision again with other data, and Patroni rejects a cluster whose term
/// has fallen. Both numbers are therefore derived from the wall clock. The derived term rises by
/// one per second, which is faster than any cluster holds elections. A clock that is behind the
/// local revision says nothing about the other members, so the revision then makes a fixed jump.
pub(super) fn skip_ahead(term: Term, revision: Revision) -> (Term, Revision) {
    let now = revision_at(SystemTime::now());
    let revision = if revision < now { now } else { Revision(revision.0 + REVISION_JUMP) };
    (Term(term.0.saturating_add(MIN_TERM_JUMP)).max(term_at(now)), revision)
}

/// Returns the term that goes with `revision`, which is a result of [`revision_at`].
pub(super) fn term_at(revision: Revision) -> Term {
    Term(revision.0 / REVISIONS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_rises_even_if_the_clock_is_behind_it() {
        let ahead = Revision(1 << 55);
        assert_eq!(skip_ahead(Term(1), ahead).1, Revision(ahead.0 + REVISION_JUMP));
    }
}
