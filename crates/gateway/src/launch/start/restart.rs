//! The start of a member that has a log. It contacts no other member, unless its store was copied or it is to force
//! a new cluster.

use std::ops::ControlFlow::{Break, Continue};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use kvstore::kv::SessionLimits;
use kvstore::replica::whole_state;
use kvstore::server::revision_at;
use kvstore_core::types::{Incarnation, LogIndex, NodeId, Term};
use kvstore_core::wire::entry::{Configuration, Member, MemberRecord, MemberRole};
use kvstore_core::wire::layout::{take_whole, to_bytes};
use kvstore_core::wire::survey::SurveyResponse;
use kvstore_storage::{FileDisk, inspect};

use super::directory::Store;
use super::{REPLACE, Start, main_address, new_cluster_id, other_addresses};
use crate::service::cluster::short_id;

impl Start<'_> {
    /// Checks that the node may run on `store`, which has a log. Returns the store with which to start it.
    pub(super) fn restart(&mut self, store: Store) -> Result<Store> {
        let configuration = store.configuration().expect("the store has a log");
        let record = configuration.record(store.member().id);
        let known =
            record.and_then(|record| record.addresses().filter(|address| self.advertises(address)).last());
        let advertise = known.map_or_else(|| main_address(&self.settings.advertise_peer_urls), str::to_owned);
        let is_alone = other_addresses(configuration.records(), &store).is_empty();
        if self.settings.force_new_cluster && !is_alone {
            if !self.directory.was_forced() {
                self.check_no_quorum(configuration.records())?;
                self.set_addresses(advertise, Vec::new());
                return self.force_new_cluster(store);
            }
            log::warn!(
                "ignoring --force-new-cluster, because the last start had it too and the cluster has grown since. To \
                 force a new cluster again, first start once without the flag"
            );
        }
        ensure!(
            store.recovered.join_record.is_none_or(|joined| joined.removed.is_none()),
            "this member was removed from the cluster. To add it again, run `etcdctl member add`, and start it with \
             an empty data directory and --initial-cluster-state=existing"
        );
        if self.directory.is_copy() {
            self.clear_copy(&store, configuration)?;
        }
        self.set_addresses(advertise, if is_alone { Vec::new() } else { self.listed_peers() });
        Ok(store)
    }

    /// Fails if `members` have a leader or are about to elect one, so that `--force-new-cluster` would split them.
    pub(super) fn check_no_quorum(&self, members: &[MemberRecord]) -> Result<()> {
        let survey = self.survey(&Vec::from_iter(members.iter().map(|record| record.address.clone())))?;
        let is_running = |voter: &&MemberRecord| {
            survey.responses.iter().any(|(at, found)| *at == voter.address && found.configuration.is_some())
        };
        for (address, response) in &survey.responses {
            let voters = response.configuration.as_ref().map(voters_of).unwrap_or_default();
            ensure!(
                !response.is_leader && 2 * voters.iter().filter(is_running).count() <= voters.len(),
                "--force-new-cluster would create a second cluster, because the member at {address} still has a \
                 quorum. Remove the flag, or stop the other members first"
            );
        }
        Ok(())
    }

    /// Replaces `store` by that of a new cluster with the same data, in which this member is the only one.
    fn force_new_cluster(&self, store: Store) -> Result<Store> {
        let member = Member { incarnation: Incarnation(rand::random()), ..store.member() };
        // An open store has only the end of its log in memory.
        drop(store);
        let inspection = inspect(&mut FileDisk::read_only(&self.directory.store_path())?);
        inspection.verdict?;
        let (snapshot, entries) =
            inspection.recovered.map(|log| (log.snapshot, log.entries)).unwrap_or_default();
        let (old, state) =
            whole_state(snapshot, entries, SessionLimits::STANDARD)?.context("the log is empty")?;
        let cluster = new_cluster_id(short_id(old.configuration.cluster));
        let voters = [(member, self.config.advertise.clone())];
        let configuration = Configuration::bootstrap(cluster, old.configuration.cluster_version, voters);
        // The other members may have been ahead, and clients must not see their revisions again with other data.
        let revision = state.revision().max(revision_at(SystemTime::now()));
        log::warn!("--force-new-cluster: this member forms a new cluster alone, at revision {revision}");
        let data = (old.term, state.into_restored(cluster, revision));
        self.directory.restored_store(None, member, configuration.expect("one voter is valid"), data)
    }

    /// Waits until the vote of a copied store cannot lose a write. Fails if a member proves that the copy is outdated.
    ///
    /// The members' high-water marks are not enough, because they lag, and a crash can lose the latest ones.
    fn clear_copy(&self, store: &Store, configuration: &Configuration) -> Result<()> {
        let voters = voters_of(configuration);
        let (others, last_entry) = (other_addresses(&voters, store), store.last_entry());
        if others.is_empty() {
            return self.check_not_dialled(store);
        }
        // The other members may be copies too, and wait for this one. The note has the id while this one waits.
        self.embedding.handle.set_survey_response(SurveyResponse {
            configuration: Some(configuration.clone()),
            last_entry,
            high_water_marks: store.recovered.peers.clone(),
            is_leader: false,
            note: to_bytes(&store.member().id),
        });
        let mut check =
            CopyCheck { local: store.member().id, voters: voters.len(), last_entry, target: None };
        self.survey_until(&others, |mut survey| {
            survey.responses.retain(|(_, response)| {
                response.configuration.as_ref().is_some_and(|theirs| theirs.cluster == configuration.cluster)
            });
            let marks = survey.responses.iter().flat_map(|(_, response)| &response.high_water_marks);
            let mut ours = marks.filter(|(member, _)| *member == store.member());
            ensure!(
                ours.all(|(_, mark)| mark.index <= last_entry.1),
                "the data directory is an old copy: it lacks writes that this member has acknowledged. Put the \
                 current directory back, or replace the member: {REPLACE}"
            );
            // A voter that was added after the copy was made forms majorities that the check does not cover.
            let later = survey.responses.iter().filter(|(_, response)| response.last_entry > last_entry);
            let mut current = later.flat_map(|(_, response)| &response.configuration).flat_map(voters_of);
            let knows_all = current.all(|voter| voters.iter().any(|known| known.id == voter.id));
            let logs = Vec::from_iter(survey.responses.iter().map(|(_, response)| (response.last_entry, take_whole(response.note.clone()).ok())));
            if knows_all && check.is_safe(&logs) {
                self.embedding.handle.set_survey_response(SurveyResponse::default());
                return Ok(Break(()));
            }
            Ok(Continue(format!(
                "the data directory is a copy; waiting until the members at {} show that no write depends on it. If \
                 this member has not run since the copy was made, you may instead delete {} and restart it. \
                 Otherwise, if the wait does not end, {REPLACE}",
                others.join(", "),
                self.directory.origin_path().display()
            )))
        })
    }
}

fn voters_of(configuration: &Configuration) -> Vec<MemberRecord> {
    configuration.records().iter().filter(|record| record.role == MemberRole::Voter).cloned().collect()
}

/// Decides whether a member may vote although it may have forgotten entries that it has acknowledged.
struct CopyCheck {
    local: NodeId,
    /// The number of voters in the cluster.
    voters: usize,
    /// The end of the local log.
    last_entry: (Term, LogIndex),
    /// The end of a log that has every entry that was committed with this member's help. It is chosen once, because
    /// the logs of a busy cluster never end at the same entry.
    target: Option<(Term, LogIndex)>,
}

impl CopyCheck {
    /// Returns whether voting is safe, given where the `logs` of some other voters end. A log has its voter's id if
    /// that voter is a copy that is still waiting.
    fn is_safe(&mut self, logs: &[((Term, LogIndex), Option<NodeId>)]) -> bool {
        let is_in_every_majority = |count: usize| 2 * count >= self.voters;
        if self.target.is_none() && is_in_every_majority(logs.len()) {
            self.target = logs.iter().map(|(end, _)| *end).max();
        }
        let Some(target) = self.target else { return false };
        // A candidate that lacks the target gets no vote from a member that has it, or from one that waits. Only
        // higher ids count as waiting, so that two copies never rely on each other.
        let opponents = logs.iter().filter(|(end, waiting)| *end >= target || *waiting > Some(self.local));
        self.last_entry >= target || is_in_every_majority(opponents.count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict after each survey, for a copy whose log ends at index 5.
    fn verdicts(voters: usize, surveys: &[&[u64]]) -> Vec<bool> {
        let end = |index: &u64| (Term(1), LogIndex(*index));
        let mut check = CopyCheck { local: NodeId(1), voters, last_entry: end(&5), target: None };
        surveys
            .iter()
            .map(|logs| check.is_safe(&Vec::from_iter(logs.iter().map(|index| (end(index), None)))))
            .collect()
    }

    #[test]
    fn copy_waits_for_a_member_of_every_majority() {
        assert_eq!(verdicts(2, &[&[], &[9]]), [false, true]);
        assert_eq!(verdicts(3, &[&[5], &[5, 4]]), [false, true]);
        assert_eq!(verdicts(5, &[&[5, 5], &[5, 5, 5]]), [false, true]);
    }

    #[test]
    fn only_one_of_two_lagging_copies_starts() {
        let (behind, ahead) = ((Term(1), LogIndex(5)), (Term(1), LogIndex(6)));
        for (local, other, expected) in [(1, 2, true), (2, 1, false)] {
            let mut check = CopyCheck { local: NodeId(local), voters: 3, last_entry: behind, target: None };
            assert_eq!(check.is_safe(&[(ahead, None), (behind, Some(NodeId(other)))]), expected);
        }
    }

    #[test]
    fn copy_waits_while_it_could_elect_a_member_that_lacks_an_entry() {
        assert_eq!(verdicts(3, &[&[6, 5], &[5], &[9, 6]]), [false, false, true]);
    }
}
