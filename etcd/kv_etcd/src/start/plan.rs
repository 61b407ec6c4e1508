//! The new cluster that a member without a log wants to form.
//!
//! A cluster forms only once **all** of its members have reported the same [`Plan`], and none has a
//! log. Without data, their nodes then bootstrap as usual. With etcd's data, the members
//! [compare](super::comparison) their copies and choose one. Each member that has the chosen copy
//! writes the same initial snapshot, which has this data and lists all members. The others start
//! empty and receive that snapshot. Because it lists all members, even the first write needs a
//! majority.

use std::collections::BTreeMap;
use std::thread;
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use kv_gateway::url::Url;
use kvstore::unstable::revision_at;
use kvstore_core::types::{NodeId, Revision, Term, mebibytes};
use kvstore_storage::Batch;
use kvstore_store::StateMachine;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Member, MemberRecord, MemberRole};
use kvstore_wire::layout::to_bytes;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::advice::clocks_are_behind;
use super::comparison::{Choice, Summary};
use super::directory::{Directory, Marker};
use super::etcd_files::{self, EtcdFiles, EtcdLog, MAX_TERM};
use super::progress::with_progress;
use super::proposal::{Proposal, compare_data};
use super::report::{History, Report};
use super::successor::{skip_ahead, term_at};
use super::{CONFLICT_LINGER, Start, cluster_id, main_address, new_cluster_id};

/// The cluster that this member wants to form.
#[derive(Default)]
pub(super) struct Plan {
    /// The cluster id in response headers.
    pub(super) cluster: u64,
    pub(super) local: NodeId,
    /// Whether `--force-new-cluster` lets the plan replace a cluster that has lost its quorum.
    pub(super) is_forced: bool,
    /// The addresses of the members that a forced or restored member leaves out.
    pub(super) left_out: Vec<String>,
    /// The members, sorted by id. They include `local`.
    members: Vec<MemberRecord>,
    /// A description of the data with which the cluster starts. All members must propose the same
    /// text.
    pub(super) source: String,
    /// The highest term that etcd has seen on this member.
    term: Term,
    /// For a restored snapshot, a revision derived from this machine's clock, and otherwise zero.
    /// The cluster starts at the [median](median_revision) of the members' values, so that it repeats
    /// no revision that was used after the snapshot.
    pub(super) min_revision: Revision,
    data: Option<Import>,
}

/// The local copy of etcd's data.
struct Import {
    state: StateMachine,
    /// The revision at which the new cluster starts, unless the members' clocks give a higher one.
    revision: Revision,
    /// Whether the operator has chosen the revision with `etcdutl`'s `--bump-revision`.
    is_bumped: bool,
    /// The digest of the key-value pairs at each recent revision.
    key_digests: BTreeMap<Revision, u64>,
    summary: Summary,
}

impl Start<'_> {
    /// Returns the cluster that this member would form, or `None` if it may only join one.
    pub(super) fn plan(&self) -> Result<Option<Plan>> {
        match etcd_files::read(self.settings)? {
            Some(files) => Ok(Some(self.plan_import(files))),
            None if self.settings.is_existing => Ok(None),
            None => self.plan_bootstrap().map(Some),
        }
    }

    /// Plans a cluster without data. Its ids are those that etcd would derive from the same
    /// settings.
    fn plan_bootstrap(&self) -> Result<Plan> {
        let record = |urls: &Vec<Url>| {
            let text = String::from_iter(urls.iter().map(Url::to_string))
                + &self.settings.initial_cluster_token;
            let id = etcd_hash(text.as_bytes());
            MemberRecord::invited(NodeId(id), MemberRole::Voter, main_address(urls))
        };
        self.settings.check_initial_cluster()?;
        let local = record(&self.settings.initial_cluster[&self.settings.name]).id;
        let mut members = Vec::from_iter(self.settings.initial_cluster.values().map(record));
        members.sort_by_key(|record| record.id);
        let cluster =
            etcd_hash(&Vec::from_iter(members.iter().flat_map(|record| record.id.0.to_be_bytes())));
        Ok(Plan::without_data(cluster, local, members))
    }

    /// Plans a cluster with etcd's data, ids and members. The members come from etcd's files,
    /// because `--initial-cluster` often lacks those that were added later.
    fn plan_import(&self, EtcdFiles { log, database, needed_bytes }: EtcdFiles) -> Plan {
        let is_restored = log.is_restored();
        let state = database.state;
        let EtcdLog { cluster, mut local, mut members, mut term, positions, .. } = log;
        let mut revision = state.revision();
        let source = if is_restored {
            format!("a snapshot at revision {revision} with hash {:016x}", state.digest())
        } else {
            format!("the data of the stopped etcd cluster {cluster:x}")
        };
        let mut left_out = Vec::new();
        if is_restored && members.len() == 1 {
            // By default, `etcdutl` restores a cluster of one, even if the operator runs it on
            // three members.
            left_out = self.listed_peers();
        }
        let is_forced = self.may_force && self.advertises(&local.address);
        if self.may_force && members.len() > 1 {
            let addresses = members.iter().map(|record| record.address.clone());
            left_out = addresses.filter(|address| !self.advertises(address)).collect();
            (term, revision) = skip_ahead(term, revision);
        }
        if self.may_force || members.len() == 1 {
            let address = main_address(&self.settings.advertise_peer_urls);
            local = MemberRecord::invited(local.id, MemberRole::Voter, address);
            members = vec![local.clone()];
        }
        let summary = Summary {
            id: local.id,
            address: local.address,
            is_voter: local.role == MemberRole::Voter,
            has_corrupt_alarm: database.has_corrupt_alarm,
            log: positions,
            revision: state.revision(),
            key_digests: BTreeMap::new(),
            // Each member of etcd 3.4 hashes a password with its own salt, so the hashes cannot be
            // compared.
            table_digest: state.leases().digest().wrapping_add(state.users().permissions_digest()),
            digest: etcd_hash(&to_bytes(&(state.digest(), members.clone()))),
            needed_bytes,
            quota_bytes: self.settings.max_data_bytes,
        };
        let (is_bumped, key_digests) = (database.is_bumped, database.key_digests);
        let data = Some(Import { state, revision, is_bumped, key_digests, summary });
        // Zero is not stored, so even a clock that is far behind must propose more for a restore.
        let by_clock = revision_at(SystemTime::now()).max(Revision(1));
        let min_revision = if is_restored { by_clock } else { Revision(0) };
        let local = local.id;
        Plan { cluster, local, is_forced, left_out, members, source, term, min_revision, data }
    }

    /// Prepares the node to bootstrap with the others or, if `plan` has data, writes the initial
    /// snapshot of the cluster.
    pub(super) fn form(&mut self, plan: Plan, proposals: &[Proposal]) -> Result<()> {
        if let Some(revision) = plan.revision_ahead_of_clocks(proposals) {
            // No member imports with these proposals, so the next start may read the clock again.
            self.directory.remove(Marker::MinRevision)?;
            thread::sleep(CONFLICT_LINGER);
            bail!(clocks_are_behind(revision, &self.settings.data_dir));
        }
        self.set_peers(plan.peers());
        let first_log = plan.first_log(proposals);
        let is_alone = plan.is_empty() && proposals.len() == 1;
        // A clone that was forced at another address records no members as left out, because the
        // original cluster is not its own.
        let is_clone = self.may_force && !plan.is_forced;
        let Plan { local, left_out, .. } = plan;
        let left_out = if is_clone { Vec::new() } else { left_out };
        let history = History { is_alone, discarded: Vec::new(), left_out };
        let Some(Import { state, .. }) = plan.data else {
            self.config.bootstrap.new_cluster = Some(new_cluster_id(plan.cluster));
            return self.directory.write(Marker::History, &history);
        };
        let Choice { importers, unconfirmed } =
            compare_data(proposals)?.expect("the comparison has ended");
        log::info!("this member imports {}", plan.source);
        for address in unconfirmed {
            log::warn!(
                "ignoring etcd's data at {address}, which differs from that of the majority"
            );
        }
        for peer in &history.left_out {
            log::warn!("the new cluster does not include {peer}");
        }
        let (configuration, term, revision) = first_log.context("etcd had too many members")?;
        log::info!("the new cluster starts at revision {revision}");
        let member = configuration.member(local).expect("a plan lists the local member");
        let step = format!("import 3/3: storing {}", mebibytes(state.snapshot_bytes()));
        let data = (term, state.into_restored(&configuration, revision));
        let mut store = with_progress(&step, || {
            self.directory.restored_store(self.store.take(), member, configuration, &history, data)
        })?;
        if importers[0] == local {
            // A node that has voted for itself campaigns without waiting for the election timeout.
            store.recovered.hard_state.voted_for = Some(member);
            store.storage.persist(&Batch {
                hard_state: Some(store.recovered.hard_state),
                ..Batch::default()
            })?;
        }
        self.store = Some(store);
        Ok(())
    }
}

impl Plan {
    /// Returns the plan of the member `local` for an empty cluster that has the visible id
    /// `cluster`. `members` must be sorted by id.
    pub(super) fn without_data(cluster: u64, local: NodeId, members: Vec<MemberRecord>) -> Self {
        let source = "an empty data directory".to_owned();
        Self { cluster, local, members, source, ..Self::default() }
    }

    /// Returns whether the cluster would start without data.
    pub(super) fn is_empty(&self) -> bool {
        self.data.is_none()
    }

    /// Returns the address of the local member.
    pub(super) fn address(&self) -> String {
        let record = self.members.iter().find(|record| record.id == self.local);
        record.expect("a plan lists the local member").address.clone()
    }

    /// Returns the addresses of the other members.
    pub(super) fn peers(&self) -> Vec<String> {
        let others = self.members.iter().filter(|record| record.id != self.local);
        others.map(|record| record.address.clone()).collect()
    }

    /// Stores `min_revision` in the data directory, or replaces it by the value that an earlier
    /// start has stored. Another member may already be importing with the earlier value, and both
    /// members must write the same initial snapshot. Fails if the clock is so far ahead that the
    /// cluster's term would exceed [`MAX_TERM`].
    pub(super) fn pin_min_revision(&mut self, directory: &Directory) -> Result<()> {
        match directory.read(Marker::MinRevision)? {
            Some(proposed) => self.min_revision = proposed,
            None if self.min_revision == Revision(0) => {}
            None => {
                ensure!(
                    term_at(self.min_revision).0 <= MAX_TERM,
                    "this machine's clock is decades ahead, and a restored cluster takes its \
                     revision from the clock. Correct the clock, and start this member again"
                );
                directory.write(Marker::MinRevision, &self.min_revision)?;
            }
        }
        Ok(())
    }

    /// Returns the revision of a restored snapshot if the members' clocks would not raise it, and
    /// the operator has not raised it either. The new cluster would then repeat the revisions that
    /// the old one has used after the snapshot.
    fn revision_ahead_of_clocks(&self, proposals: &[Proposal]) -> Option<Revision> {
        let revision = self.data.as_ref().filter(|data| !data.is_bumped)?.state.revision();
        let is_restored = self.min_revision > Revision(0);
        (is_restored && median_revision(proposals)? <= revision).then_some(revision)
    }

    pub(super) fn proposal(&self, sender: Member) -> Proposal {
        let (ids, addresses) =
            self.members.iter().map(|record| (record.id, record.address.clone())).unzip();
        Proposal {
            sender,
            cluster: self.cluster,
            ids,
            addresses,
            source: self.source.clone(),
            term: self.term,
            min_revision: self.min_revision,
            summary: self.data.as_ref().map(|data| data.summary.clone()),
        }
    }

    /// Makes later proposals include the digest of the local key-value pairs at the revision of
    /// each member in `reports`.
    pub(super) fn update_digests(&mut self, reports: &[Report]) {
        let Some(Import { key_digests, summary, .. }) = &mut self.data else { return };
        let others = reports
            .iter()
            .filter_map(|other| Some(other.note.proposal.as_ref()?.summary.as_ref()?.revision));
        let digest_at = |revision| (revision, key_digests.get(&revision).copied());
        summary.key_digests = others.chain([summary.revision]).map(digest_at).collect();
    }

    /// Returns the configuration, the term and the revision with which this member would import its
    /// data. Returns `None` if the plan has no data, or its members are not a valid configuration.
    pub(super) fn first_log(
        &self,
        proposals: &[Proposal],
    ) -> Option<(Configuration, Term, Revision)> {
        let data = self.data.as_ref()?;
        let mut members = self.members.clone();
        let version = VersionRange::SUPPORTED.highest;
        for (record, proposal) in members.iter_mut().zip(proposals) {
            record.directory = Some(proposal.sender.incarnation);
            record.cluster_version = version;
            // Only a member that imports the data can be the first leader, so it must be a voter.
            // This matters in the rare case that a learner was ahead of all voters.
            if record.id == self.local {
                record.role = MemberRole::Voter;
            }
        }
        // Clients such as Patroni reject a term below one that they have seen on any member of the
        // same cluster.
        let term = proposals.iter().map(|proposal| proposal.term).fold(Term(1), Term::max);
        let min_revision = median_revision(proposals)?;
        let term = term.max(term_at(min_revision));
        let revision = data.revision.max(min_revision);
        // The id is a hash of the initial snapshot, so importers get the same id exactly if they
        // write the same snapshot. It is unique, because `members` has the random incarnations of
        // the stores, each of which imports only once.
        let first_log = to_bytes(&((data.summary.digest, revision), (term, members.clone())));
        let cluster = cluster_id(self.cluster, etcd_hash(&first_log));
        Some((Configuration::new(cluster, version, members)?, term, revision))
    }
}

/// Returns the median of the revisions that the members have derived from their clocks, or the higher
/// of the two in the middle. A minority of wrong clocks thus has no effect. A clock that is ahead
/// would be as harmful as one that is behind, because the next restore would lower the revision.
fn median_revision(proposals: &[Proposal]) -> Option<Revision> {
    let mut revisions = Vec::from_iter(proposals.iter().map(|proposal| proposal.min_revision));
    revisions.sort_unstable();
    revisions.get(revisions.len() / 2).copied()
}

/// Returns the hash from which etcd takes its ids.
fn etcd_hash(bytes: &[u8]) -> u64 {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    u64::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-1 has 20 bytes"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kvstore_storage::StorageOptions;

    use super::*;

    #[test]
    fn restore_takes_the_median_of_the_clocks_or_the_later_of_two() {
        let median = |clocks: &[u64]| {
            let plan = |clock: &u64| Plan { min_revision: Revision(*clock), ..Plan::default() };
            let proposals = clocks.iter().map(|clock| plan(clock).proposal(Member::default()));
            median_revision(&Vec::from_iter(proposals)).unwrap().0
        };
        assert_eq!(median(&[50]), 50);
        assert_eq!(median(&[51, 50]), 51);
        assert_eq!([median(&[900, 50, 51]), median(&[51, 1, 50])], [51, 50]);
        assert_eq!(median(&[900, 50, 800, 52, 51]), 52);
    }

    #[test]
    fn revision_from_a_clock_that_is_decades_ahead_is_not_stored() -> Result<()> {
        let root = tempfile::tempdir()?;
        let directory = Directory::lock(root.path(), StorageOptions::default())?;
        let in_2100 = SystemTime::UNIX_EPOCH + Duration::from_secs(4_102_444_800);
        let mut plan = Plan { min_revision: revision_at(in_2100), ..Plan::default() };
        let error = plan.pin_min_revision(&directory).unwrap_err();
        assert!(error.to_string().contains("decades ahead"), "{error}");
        assert!(!directory.has(Marker::MinRevision));
        Ok(())
    }
}
