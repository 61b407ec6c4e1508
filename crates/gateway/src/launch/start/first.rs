//! The start of a member that has no log yet.
//!
//! A cluster forms only once **all** of its members have reported the same [`Plan`], and none has a log. Without
//! data, their nodes then bootstrap as usual. With etcd's data, the member that has the most of it writes a log that
//! starts with this data and lists all members. The others start empty and receive it. So the first write already
//! needs a majority.

use std::cmp::Reverse;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use kvstore::kv::StateMachine;
use kvstore::server::revision_at;
use kvstore_core::layout;
use kvstore_core::types::{NodeId, Revision, Term};
use kvstore_core::wire::cluster_version::VersionRange;
use kvstore_core::wire::entry::{Configuration, Member, MemberRecord, MemberRole};
use kvstore_core::wire::layout::{take_whole, to_bytes};
use kvstore_core::wire::survey::SurveyResponse;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::directory::Store;
use super::etcd_files::{self, EtcdFiles, RESTORE};
use super::survey::Survey;
use super::{REPLACE, Start, main_address, new_cluster_id, other_addresses};
use crate::url::Url;

/// How long a member keeps responding after it has found a conflict, so that the other side reports it too.
const CONFLICT_LINGER: Duration = Duration::from_millis(200);

/// The cluster that this member wants to form.
struct Plan {
    /// The cluster id in response headers.
    cluster: u64,
    local: NodeId,
    /// The members, sorted by id. They include `local`.
    members: Vec<MemberRecord>,
    /// Describes the data. All members must have the same text.
    source: String,
    /// Whether the data is from `etcdutl snapshot restore`.
    is_restored: bool,
    /// The index in etcd's log that `data` has reached.
    index: u64,
    /// The highest term that etcd has seen on this member.
    term: Term,
    /// etcd's data, and the revision at which the new cluster starts.
    data: Option<(StateMachine, Revision)>,
}

/// The summary of a [`Plan`] that a member sends as the note in its survey responses.
#[derive(Clone)]
struct Note {
    sender: Member,
    ids: Vec<NodeId>,
    source: String,
    index: u64,
    term: Term,
}

layout! { struct Note { sender, ids, source, index, term } }

enum Outcome {
    /// The cluster exists, and has this record for the local member.
    Join(MemberRecord, Configuration),
    /// All members agree to form the cluster. Holds the note of each, sorted by id.
    Form(Vec<Note>),
}

impl Start<'_> {
    /// Waits until this member may join or form a cluster, and returns the store with which to start the node.
    pub(super) fn first(&mut self, empty: Option<Store>) -> Result<Store> {
        let plan = match etcd_files::read(&self.directory.path, self.settings.wal_dir.as_deref())? {
            Some(files) => self.plan_import(files)?,
            None if self.settings.is_existing => return self.join_existing(empty),
            None => self.plan_bootstrap()?,
        };
        let store = self.directory.empty_store(empty, plan.local)?;
        self.directory.supersede_etcd()?;
        let ids = plan.members.iter().map(|record| record.id).collect();
        let note = Note {
            sender: store.member(),
            ids,
            source: plan.source.clone(),
            index: plan.index,
            term: plan.term,
        };
        self.embedding
            .handle
            .set_survey_response(SurveyResponse { note: to_bytes(&note), ..Default::default() });
        let outcome = self.survey_until(&other_addresses(&plan.members, &store), |survey| {
            let Some((address, configuration, _)) = latest_configuration(&survey) else {
                return compare_notes(&note, survey).inspect_err(|_| std::thread::sleep(CONFLICT_LINGER));
            };
            let record = self.find_place(configuration, Some(&store)).with_context(|| no_place(address))?;
            Ok(Break(Outcome::Join(record, configuration.clone())))
        })?;
        match outcome {
            Outcome::Join(record, configuration) => self.join(Some(store), record, &configuration),
            Outcome::Form(notes) => self.form(store, plan, &notes),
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
            is_restored: false,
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
        let mut revision = state.revision();
        // A restore writes term 1, and etcd's first election raises it.
        let is_restored = raft.term == 1;
        let source = match is_restored {
            true => format!("a snapshot at revision {revision} with hash {:016x}", state.digest()),
            false => format!("the data of the stopped etcd cluster {:x}", ids.cluster),
        };
        if self.settings.force_new_cluster && members.len() > 1 {
            self.check_no_quorum(&members)?;
            revision = revision.max(revision_at(SystemTime::now()));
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
            is_restored,
            index: raft.commit,
            term: Term(raft.term),
            data: Some((state, revision)),
        })
    }

    fn form(&mut self, store: Store, plan: Plan, notes: &[Note]) -> Result<Store> {
        let Plan { local, mut members, source, .. } = plan;
        let record = members.iter().find(|record| record.id == local).expect("a plan lists the local member");
        self.set_addresses(record.address.clone(), other_addresses(&members, &store));
        let cluster = new_cluster_id(plan.cluster);
        // A list of one or two is typical of a cluster that has grown since, and that the survey has not reached.
        let may_have_grown = members.len() < 3;
        let Some((state, revision)) = plan.data else {
            if may_have_grown {
                self.check_not_dialled(&store)?;
            }
            self.embedding.new_cluster = Some(cluster);
            return Ok(store);
        };
        self.config.join = true;
        let version = VersionRange::SUPPORTED.highest;
        for (record, note) in members.iter_mut().zip(notes) {
            (record.directory, record.cluster_version) = (Some(note.sender.incarnation), version);
        }
        let ranked = members.iter_mut().zip(notes);
        let best = ranked
            .max_by_key(|(record, note)| (note.index, record.role == MemberRole::Voter, Reverse(record.id)));
        let (importer, _) = best.expect("a plan has a member");
        log::info!("the member at {} imports {source}", importer.address);
        if importer.id != local {
            return Ok(store);
        }
        if may_have_grown && !self.settings.force_new_cluster {
            self.check_not_dialled(&store)?;
            if plan.is_restored && notes.len() == 1 {
                self.check_restored_alone()?;
            }
        }
        // Only the importer can be the first leader, even in the rare case that a learner was ahead of all voters.
        importer.role = MemberRole::Voter;
        let configuration =
            Configuration::new(cluster, version, members).context("etcd had too many members")?;
        let (member, state) = (store.member(), state.into_restored(cluster, revision));
        // Clients such as Patroni reject a term below one that they have seen on any member of the same cluster.
        let term = notes.iter().map(|note| note.term).fold(Term(1), Term::max);
        self.directory.restored_store(Some(store), member, configuration, (term, state))
    }

    /// Fails if another member of `--initial-cluster` has a cluster or plans one. By default, `etcdutl` restores a
    /// cluster of one, so running it on three members would otherwise create three clusters.
    fn check_restored_alone(&self) -> Result<()> {
        let survey = self.survey(&self.listed_peers())?;
        for (address, response) in survey.responses {
            ensure!(
                response == SurveyResponse::default(),
                "the snapshot was restored for a cluster of one, but the member at {address} is running too. Stop all \
                 members, and pass --name, --initial-cluster and --initial-advertise-peer-urls to `etcdutl snapshot restore`"
            );
        }
        survey.failures.iter().for_each(|peer| log::warn!("the restored cluster does not include {peer}"));
        Ok(())
    }

    /// Joins the cluster of the members in `--initial-cluster`.
    fn join_existing(&mut self, empty: Option<Store>) -> Result<Store> {
        let peers = self.listed_peers();
        ensure!(
            !peers.is_empty(),
            "the data directory is empty, and --initial-cluster lists no other member to join. Check that --data-dir \
             is mounted, or use the list that `etcdctl member add` printed"
        );
        self.embedding.handle.set_survey_response(SurveyResponse::default());
        let (record, configuration) = self.survey_until(&peers, |survey| {
            let Some((address, configuration, is_leader)) = latest_configuration(&survey) else {
                let empty =
                    survey.responses.iter().map(|(address, _)| format!("{address} (it has no cluster)"));
                let reasons = Vec::from_iter(empty.chain(survey.failures)).join(", ");
                return Ok(Continue(format!("waiting for a member of the existing cluster: {reasons}")));
            };
            match self.find_place(configuration, empty.as_ref()) {
                Some(record) => Ok(Break((record, configuration.clone()))),
                None if is_leader => bail!(no_place(address)),
                // A follower may not have received the `MemberAdd` yet.
                None => Ok(Continue(no_place(address))),
            }
        })?;
        self.join(empty, record, &configuration)
    }

    fn join(
        &mut self,
        empty: Option<Store>,
        record: MemberRecord,
        configuration: &Configuration,
    ) -> Result<Store> {
        let store = self.directory.empty_store(empty, record.id)?;
        self.set_addresses(record.address, other_addresses(configuration.records(), &store));
        self.config.join = true;
        Ok(store)
    }

    /// Returns the record that lists the store `empty`, or that awaits a new member at one of our peer URLs.
    fn find_place(&self, configuration: &Configuration, empty: Option<&Store>) -> Option<MemberRecord> {
        let is_ours = |record: &&MemberRecord| match record.member() {
            Some(member) => empty.is_some_and(|store| store.member() == member),
            None => self.advertises(&record.address),
        };
        configuration.records().iter().find(is_ours).cloned()
    }
}

/// Returns the address and the configuration of the member with the most up-to-date log, and whether it leads.
fn latest_configuration(survey: &Survey) -> Option<(&str, &Configuration, bool)> {
    let (address, latest) =
        survey.responses.iter().max_by_key(|(_, found)| (found.last_entry, found.is_leader))?;
    Some((address, latest.configuration.as_ref()?, latest.is_leader))
}

fn no_place(address: &str) -> String {
    format!(
        "a cluster is already running at {address}, but this member has none of its data and has not been added to \
         it. Check that --data-dir is mounted, or {REPLACE}. To restore a snapshot, stop all members first"
    )
}

/// Decides whether all members agree with `local`. Fails if one of them has another plan.
fn compare_notes(
    local: &Note,
    Survey { responses, mut failures }: Survey,
) -> Result<ControlFlow<Outcome, String>> {
    let mut notes = vec![local.clone()];
    for (address, response) in responses {
        let Ok(note) = take_whole::<Note>(response.note) else {
            failures.push(format!("{address} (it has no data, and --initial-cluster-state=existing)"));
            continue;
        };
        let (ours, theirs) = (&local.source, &note.source);
        ensure!(
            ours == theirs,
            "this member has {ours}, but the member at {address} has {theirs}. Restore the same snapshot on all members"
        );
        ensure!(
            note.ids == local.ids,
            "the member at {address} has another cluster token or member list. Use the same --initial-cluster-token \
             and --initial-cluster on all members, also for `etcdutl snapshot restore`. Before a conversion, let all \
             of etcd's members catch up"
        );
        notes.push(note);
    }
    if !failures.is_empty() {
        let advice = match local.index {
            0 => "remove it from --initial-cluster on all members",
            _ => "go back to etcd and run `etcdctl member remove`, or restore a snapshot without it",
        };
        return Ok(Continue(format!(
            "a first start needs all members; waiting for {}. If a member is gone permanently, {advice}",
            failures.join(", ")
        )));
    }
    notes.sort_by_key(|note| note.sender);
    ensure!(
        notes.iter().map(|note| &note.sender.id).eq(&local.ids),
        "two peer URLs lead to members with the same id. Give each member its own --name and peer URL, also for \
         `etcdutl snapshot restore`"
    );
    Ok(Break(Outcome::Form(notes)))
}

/// Returns the hash from which etcd takes its ids.
fn etcd_hash(bytes: &[u8]) -> u64 {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    u64::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-1 has 20 bytes"))
}
