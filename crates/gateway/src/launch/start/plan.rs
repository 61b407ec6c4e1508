//! The new cluster that a member without a log wants to form.
//!
//! A cluster forms only once **all** of its members have reported the same [`Plan`], and none has a log. Without
//! data, their nodes then bootstrap as usual. With etcd's data, the member that has the most of it writes a log that
//! starts with this data and lists all members. The others start empty and receive it. So the first write already
//! needs a majority.

use std::cmp::Reverse;

use anyhow::{Context, Result, ensure};
use kvstore::kv::StateMachine;
use kvstore_core::layout;
use kvstore_core::types::{NodeId, Revision, Term};
use kvstore_core::wire::cluster_version::VersionRange;
use kvstore_core::wire::entry::{Configuration, Member, MemberRecord, MemberRole};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::directory::Marker;
use super::etcd_files::{self, EtcdFiles, RESTORE};
use super::report::{Lineage, Report, Source};
use super::rules::Decision;
use super::successor::skip_ahead;
use super::survey::Survey;
use super::{Start, main_address, new_cluster_id};
use crate::url::Url;

/// The cluster that this member wants to form.
#[derive(Default)]
pub(super) struct Plan {
    /// The cluster id in response headers.
    pub(super) cluster: u64,
    pub(super) local: NodeId,
    pub(super) lineage: Lineage,
    /// The members, sorted by id. They include `local`.
    pub(super) members: Vec<MemberRecord>,
    /// Describes the data. All members must have the same text.
    source: String,
    /// The index in etcd's log that `data` has reached.
    index: u64,
    /// The highest term that etcd has seen on this member.
    term: Term,
    /// etcd's data, and the revision at which the new cluster starts.
    data: Option<(StateMachine, Revision)>,
}

/// The summary of a [`Plan`] that a member sends in its survey responses.
#[derive(Clone)]
pub(super) struct Proposal {
    sender: Member,
    ids: Vec<NodeId>,
    source: String,
    index: u64,
    term: Term,
}

layout! { struct Proposal { sender, ids, source, index, term } }

impl Start<'_> {
    /// Returns the cluster that this member would form, or `None` if it may only join one.
    pub(super) fn plan(&self) -> Result<Option<Plan>> {
        match etcd_files::read(&self.directory.path, self.settings.wal_dir.as_deref())? {
            Some(files) => self.plan_import(files).map(Some),
            None if self.settings.is_existing => Ok(None),
            None => self.plan_bootstrap().map(Some),
        }
    }

    /// Plans a cluster without data. Its ids are those that etcd would derive from the same settings.
    fn plan_bootstrap(&self) -> Result<Plan> {
        let record = |urls: &Vec<Url>| {
            let text =
                String::from_iter(urls.iter().map(Url::to_string)) + &self.settings.initial_cluster_token;
            let id = etcd_hash(text.as_bytes());
            MemberRecord::invited(NodeId(id), MemberRole::Voter, main_address(urls))
        };
        self.settings.check_initial_cluster()?;
        let local = record(&self.settings.initial_cluster[&self.settings.name]).id;
        let mut members = Vec::from_iter(self.settings.initial_cluster.values().map(record));
        members.sort_by_key(|record| record.id);
        let cluster = etcd_hash(&Vec::from_iter(members.iter().flat_map(|record| record.id.0.to_be_bytes())));
        Ok(Plan {
            cluster,
            local,
            members,
            source: "an empty data directory".to_owned(),
            lineage: Lineage::new(Source::Empty, Vec::new()),
            index: 0,
            term: Term::ZERO,
            data: None,
        })
    }

    /// Plans a cluster with etcd's data, ids and members. `--initial-cluster` often lacks members that were added later.
    fn plan_import(&self, EtcdFiles { ids, raft, mut members, database }: EtcdFiles) -> Result<Plan> {
        ensure!(
            !database.has_authentication || self.settings.access.is_some(),
            "etcd had authentication on, and its users are not imported, so any client could read the data. List the \
             users in a file and pass it as --access"
        );
        // The first warning of a database without a checksum is about an unclean stop, which has been ruled out.
        database
            .warnings
            .iter()
            .skip(usize::from(!database.has_checksum))
            .for_each(|line| log::warn!("{line}"));
        let (local, state) = (NodeId(ids.member), database.state);
        let (mut term, mut revision) = (Term(raft.term), state.revision());
        // A restore writes term 1, and etcd's first election raises it.
        let is_restored = raft.term == 1;
        let source = match is_restored {
            true => format!("a snapshot at revision {revision} with hash {:016x}", state.digest()),
            false => format!("the data of the stopped etcd cluster {:x}", ids.cluster),
        };
        let mut lineage = Lineage::new(Source::Imported, Vec::new());
        if is_restored && members.len() == 1 {
            // By default, `etcdutl` restores a cluster of one, even if the operator runs it on three members.
            lineage.left_out = self.listed_peers();
        }
        if self.settings.force_new_cluster {
            if members.iter().any(|record| record.id == local && self.advertises(&record.address)) {
                lineage.source = Source::Predecessor;
            }
            if members.len() > 1 {
                let addresses = members.iter().map(|record| record.address.clone());
                lineage.left_out = addresses.filter(|address| !self.advertises(address)).collect();
                (term, revision) = skip_ahead(term, revision);
            }
        }
        if self.settings.force_new_cluster || members.len() == 1 {
            let address = main_address(&self.settings.advertise_peer_urls);
            members = vec![MemberRecord::invited(local, MemberRole::Voter, address)];
        }
        // etcd 3.5.16 omits a `member update` from its database, so the other members would dial the old address.
        let record = members.iter().find(|record| record.id == local).expect("etcd lists the local member");
        ensure!(
            is_restored || self.advertises(&record.address),
            "etcd's database has this member at {}, which is not in --initial-advertise-peer-urls. Correct the flag \
             or, if the member has moved, {RESTORE}",
            record.address
        );
        Ok(Plan {
            cluster: ids.cluster,
            local,
            members,
            source,
            lineage,
            index: raft.commit,
            term,
            data: Some((state, revision)),
        })
    }

    /// Prepares the node to bootstrap with the others or, if `plan` has data, writes the first log of the cluster.
    pub(super) fn form(&mut self, plan: Plan, proposals: &[Proposal]) -> Result<()> {
        self.set_peers(plan.peers());
        let Plan { local, mut members, lineage, .. } = plan;
        let cluster = new_cluster_id(plan.cluster);
        let Some((state, revision)) = plan.data else {
            self.embedding.new_cluster = Some(cluster);
            return self.directory.write(Marker::Lineage, &lineage);
        };
        log::info!("this member imports {}", plan.source);
        lineage.left_out.iter().for_each(|peer| log::warn!("the new cluster does not include {peer}"));
        let version = VersionRange::SUPPORTED.highest;
        for (record, proposal) in members.iter_mut().zip(proposals) {
            (record.directory, record.cluster_version) = (Some(proposal.sender.incarnation), version);
            // Only the importer can be the first leader, even in the rare case that a learner was ahead of all voters.
            if record.id == local {
                record.role = MemberRole::Voter;
            }
        }
        let configuration =
            Configuration::new(cluster, version, members).context("etcd had too many members")?;
        let member = configuration.member(local).expect("a plan lists the local member");
        // Clients such as Patroni reject a term below one that they have seen on any member of the same cluster.
        let term = proposals.iter().map(|proposal| proposal.term).fold(Term(1), Term::max);
        let data = (term, state.into_restored(cluster, revision));
        self.store =
            Some(self.directory.restored_store(self.store.take(), member, configuration, &lineage, data)?);
        Ok(())
    }
}

impl Plan {
    /// Returns the address of the local member.
    pub(super) fn address(&self) -> String {
        let record = self.members.iter().find(|record| record.id == self.local);
        record.expect("a plan lists the local member").address.clone()
    }

    /// Returns the addresses of the other members.
    pub(super) fn peers(&self) -> Vec<String> {
        self.members
            .iter()
            .filter(|record| record.id != self.local)
            .map(|record| record.address.clone())
            .collect()
    }

    pub(super) fn proposal(&self, sender: Member) -> Proposal {
        let ids = self.members.iter().map(|record| record.id).collect();
        Proposal { sender, ids, source: self.source.clone(), index: self.index, term: self.term }
    }

    /// Decides whether all members agree with this plan of the member `local`, and whether that member acts on it.
    pub(super) fn compare(&self, local: &Report, survey: &Survey) -> Decision {
        self.try_compare(local, survey).unwrap_or_else(|conflict| Decision::Fail(conflict.to_string()))
    }

    fn try_compare(&self, local: &Report, survey: &Survey) -> Result<Decision> {
        for other in survey.reports.iter().filter(|other| self.lineage.left_out.contains(&other.address)) {
            let is_forming = other.configuration.is_none() && other.note.proposal.is_some();
            ensure!(
                !is_forming && !survey.cluster_of(other).may_serve(),
                "this member was forced or restored for a cluster of one, but the member at {} is running too. Stop all \
                 other members. To restore several, pass --name, --initial-cluster and --initial-advertise-peer-urls to etcdutl",
                other.address
            );
        }
        let ours = self.proposal(local.note.sender);
        let (mut proposals, mut missing) = (vec![ours.clone()], Vec::new());
        for address in self.peers() {
            let report = survey.reports.iter().find(|other| other.address == address);
            let Some(theirs) = report.and_then(|other| other.note.proposal.clone()) else {
                let failure = survey.failures.iter().find(|(failed, _)| *failed == address);
                let cause = failure.map_or("it has no data, and waits to join a cluster", |(_, cause)| cause);
                missing.push(format!("{address} ({cause})"));
                continue;
            };
            ensure!(
                ours.source == theirs.source,
                "this member has {}, but the member at {address} has {}. Restore the same snapshot on all members",
                ours.source,
                theirs.source
            );
            ensure!(
                ours.ids == theirs.ids,
                "the member at {address} has another cluster token or member list. Use the same --initial-cluster-token \
                 and --initial-cluster on all members, also for `etcdutl snapshot restore`. Before a conversion, let all \
                 of etcd's members catch up"
            );
            proposals.push(theirs);
        }
        if !missing.is_empty() {
            let advice = match self.index {
                0 => "remove it from --initial-cluster on all members",
                _ => "go back to etcd and run `etcdctl member remove`, or restore a snapshot without it",
            };
            return Ok(Decision::Wait(format!(
                "a first start needs all members; waiting for {}. If a member is gone permanently, {advice}",
                missing.join(", ")
            )));
        }
        proposals.sort_by_key(|proposal| proposal.sender);
        ensure!(
            proposals.iter().map(|proposal| &proposal.sender.id).eq(&ours.ids),
            "two peer URLs lead to members with the same id. Give each member its own --name and peer URL, also for \
             `etcdutl snapshot restore`"
        );
        let ranked = self.members.iter().zip(&proposals);
        let best = ranked.max_by_key(|(record, proposal)| {
            (proposal.index, record.role == MemberRole::Voter, Reverse(record.id))
        });
        let (importer, _) = best.expect("a plan has a member");
        Ok(match self.data.is_none() || importer.id == self.local {
            true => Decision::Form(proposals),
            false => Decision::Wait(format!("the member at {} imports {}", importer.address, self.source)),
        })
    }
}

/// Returns the hash from which etcd takes its ids.
fn etcd_hash(bytes: &[u8]) -> u64 {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    u64::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-1 has 20 bytes"))
}
