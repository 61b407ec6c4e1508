//! What members report about themselves in a survey, and what follows from the reports of one
//! cluster.

use std::time::SystemTime;

use kvstore_core::layout;
use kvstore_core::types::{BootNumber, ClusterId, Incarnation, LogIndex, Term};
use kvstore_core::wire::entry::{Configuration, HighWaterMark, Member, MemberRecord};
use kvstore_core::wire::layout::{take_whole, to_bytes};
use kvstore_protocol::survey::SurveyResponse;

use super::plan::Proposal;

/// How a cluster got its first data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Source {
    /// The cluster started without data, and may be the result of one wiped disk.
    Empty,
    /// The data came from etcd, from a snapshot, or from a `--force-new-cluster` that may have been
    /// a mistake. This is also assumed for a store of an earlier release, which has no lineage.
    #[default]
    Imported,
    /// The cluster took the data and the place of an earlier one.
    Succession,
    /// The cluster started without data, but has had several members, which only an operator can
    /// bring about.
    Established,
}

layout! { enum Source "source" { 1 => Empty, 2 => Imported, 3 => Succession, 4 => Established } }

/// How and when a cluster was created. Each member stores this, and a new member takes it from the
/// others.
#[derive(Clone, Default)]
pub(super) struct Lineage {
    pub(super) source: Source,
    /// The full id of the cluster from whose log this one was formed, if any.
    pub(super) predecessor: Option<ClusterId>,
    /// The end of the predecessor's log, if a repeated `--force-new-cluster` formed this cluster at
    /// the member's address.
    pub(super) forced_again_at: Option<(Term, LogIndex)>,
    /// The Unix time in milliseconds, or 0 if it is unknown. It is above that of the predecessor.
    pub(super) created_ms: u64,
    /// The addresses of the members that were left out when the cluster was created. They may still
    /// have its data.
    pub(super) left_out: Vec<String>,
}

layout! { struct Lineage { source, predecessor, forced_again_at, created_ms, left_out } }

impl Lineage {
    /// Returns the lineage of a cluster that is created now.
    pub(super) fn new(source: Source, left_out: Vec<String>) -> Self {
        let created_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        Self { source, created_ms, left_out, ..Self::default() }
    }

    /// Returns this lineage as it is once the cluster has several members.
    pub(super) fn established(&self) -> Self {
        let source = if self.source == Source::Empty { Source::Established } else { self.source };
        Self { source, ..self.clone() }
    }
}

/// The part of a report that comes from `kv_etcd` instead of its node. Only its lineage changes
/// while the node runs.
#[derive(Clone, Default)]
pub(super) struct Note {
    pub(super) sender: Member,
    /// A random number, by which a process recognises itself under a second address.
    pub(super) process: u64,
    /// The boot number and the last log index when the store was opened.
    pub(super) opened: (BootNumber, LogIndex),
    pub(super) lineage: Lineage,
    /// Set while the member is *unverified*: its store may have been rolled back, so its node does
    /// not run. Holds the incarnation with which the member would join a successor of its cluster.
    pub(super) unverified: Option<Incarnation>,
    /// Whether the member has yet to act on `--force-new-cluster`.
    pub(super) is_forcing: bool,
    /// The cluster that a member without a log wants to form.
    pub(super) proposal: Option<Proposal>,
}

layout! { struct Note { sender, process, opened, lineage, unverified, is_forcing, proposal } }

/// A [`SurveyResponse`] with its note decoded, and with the address of its sender.
#[derive(Clone, Default)]
pub(super) struct Report {
    pub(super) address: String,
    pub(super) configuration: Option<Configuration>,
    pub(super) last_entry: (Term, LogIndex),
    pub(super) is_leader: bool,
    pub(super) high_water_marks: Vec<(Member, HighWaterMark)>,
    pub(super) note: Note,
}

impl Report {
    /// Decodes the response from `address`. A note in the format of another release counts as
    /// empty.
    pub(super) fn new(address: String, response: SurveyResponse) -> Self {
        let SurveyResponse { configuration, last_entry, is_leader, high_water_marks, note } =
            response;
        let note = take_whole(note).unwrap_or_default();
        Self { address, configuration, last_entry, is_leader, high_water_marks, note }
    }

    pub(super) fn to_response(&self) -> SurveyResponse {
        let Self { configuration, last_entry, is_leader, high_water_marks, note, .. } =
            self.clone();
        SurveyResponse {
            configuration,
            last_entry,
            is_leader,
            high_water_marks,
            note: to_bytes(&note),
        }
    }

    /// Returns the full id of the sender's cluster, or `None` if the sender has no log.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        Some(self.configuration.as_ref()?.cluster)
    }

    pub(super) fn records(&self) -> &[MemberRecord] {
        self.configuration.as_ref().map_or(&[], Configuration::records)
    }

    pub(super) fn voters(&self) -> Vec<Member> {
        self.configuration.iter().flat_map(Configuration::voters).collect()
    }

    /// Returns whether the sender is its cluster's only voter, and can therefore serve without any
    /// other member.
    pub(super) fn is_only_voter(&self) -> bool {
        self.voters() == [self.note.sender]
    }

    pub(super) fn is_verified(&self) -> bool {
        self.note.unverified.is_none()
    }

    pub(super) fn member_addresses(&self) -> impl Iterator<Item = &str> {
        self.records().iter().flat_map(MemberRecord::addresses)
    }

    pub(super) fn record_at(&self, address: &str) -> Option<&MemberRecord> {
        self.records().iter().find(|record| record.addresses().any(|listed| listed == address))
    }

    /// Returns the member at the address of `other`. One that has never started does not count,
    /// because a mistyped `member add` must not affect whatever runs at that address.
    pub(super) fn member_at(&self, other: &Self) -> Option<Member> {
        self.record_at(&other.address)?.member()
    }

    /// Returns whether `other` is a member, and has responded at that member's address. A copy
    /// elsewhere is not.
    pub(super) fn has_member(&self, other: &Self) -> bool {
        self.member_at(other) == Some(other.note.sender)
    }

    /// Returns whether `other` is at the address of a member, or of one that was left out.
    pub(super) fn watches(&self, other: &Self) -> bool {
        self.member_at(other).is_some() || self.note.lineage.left_out.contains(&other.address)
    }

    /// Returns whether the sender has seen `other` with more data than `other` found in its store.
    pub(super) fn proves_outdated(&self, other: &Self) -> bool {
        let (boot, last_index) = other.note.opened;
        let mut marks =
            self.high_water_marks.iter().filter(|(member, _)| *member == other.note.sender);
        marks.any(|(_, mark)| mark.forgotten_by(boot, last_index).is_some())
    }
}

/// The reports of the members of one cluster.
pub(super) struct Cluster<'a> {
    pub(super) reports: Vec<&'a Report>,
    /// The report with the most up-to-date log, whose configuration is taken as the current one.
    pub(super) newest: &'a Report,
}

impl<'a> Cluster<'a> {
    /// Selects the `reports` from the cluster of `member`. If there are none, `member` counts as
    /// the newest.
    pub(super) fn of(member: &'a Report, reports: impl IntoIterator<Item = &'a Report>) -> Self {
        let reports =
            Vec::from_iter(reports.into_iter().filter(|other| other.cluster() == member.cluster()));
        let newest = reports.iter().max_by_key(|report| (report.last_entry, report.is_leader));
        Self { newest: newest.unwrap_or(&member), reports }
    }

    /// Returns one report for each of `voters` that has responded.
    pub(super) fn reports_of(&self, voters: &[Member]) -> Vec<&'a Report> {
        let members = self.reports.iter().copied().filter(|report| self.newest.has_member(report));
        voters
            .iter()
            .filter_map(|voter| members.clone().find(|report| report.note.sender == *voter))
            .collect()
    }

    pub(super) fn have_all_responded(&self) -> bool {
        let voters = self.newest.voters();
        self.reports_of(&voters).len() == voters.len()
    }

    /// Returns whether a majority of the voters have responded and are verified.
    fn has_quorum(&self) -> bool {
        let voters = self.newest.voters();
        2 * self.reports_of(&voters).iter().filter(|report| report.is_verified()).count()
            > voters.len()
    }

    pub(super) fn has_leader(&self) -> bool {
        self.reports.iter().any(|report| report.is_leader)
    }

    /// Returns whether the cluster has a leader or is about to elect one.
    pub(super) fn may_serve(&self) -> bool {
        self.has_leader() || self.has_quorum()
    }

    /// Returns whether the cluster certainly serves. A leader alone is no proof, because it may
    /// have been deposed.
    pub(super) fn serves(&self) -> bool {
        self.has_leader() && self.has_quorum()
    }
}
