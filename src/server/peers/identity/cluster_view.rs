//! This node's identity and its knowledge of the cluster.

use std::collections::BTreeSet;

use kvstore_core::types::{BootNumber, Incarnation, LogIndex, NodeId};
use kvstore_protocol::hello::{ConnectionResult, DialNumber, PeerHello, Reject, RejectReason};
use kvstore_protocol::peer::LineageReport;
use kvstore_wire::MAX_MEMBERS;
use kvstore_wire::cluster_version::{Release, VersionRange};
use kvstore_wire::entry::{
    Configuration, HighWaterMark, Member, MemberRecord, MemberRole, PublicKey, RollbackEvidence,
};
use kvstore_wire::lineage::{LINEAGE_VERSION, Lineage};
use litemap::LiteMap;

use super::membership::MembershipView;
use super::proof::NodeKey;

/// The releases whose data this build opens, but whose nodes it rejects as peers, because they do not
/// know all of its messages. Each is given as its highest cluster version.
const FORMER_RELEASES: std::ops::Range<u32> = 4..6;

/// The facts about this node that it sends to other nodes in its hello.
#[derive(Debug)]
pub struct LocalIdentity {
    /// The node's ID, from `--id`.
    pub node: NodeId,
    /// The random number that identifies the node's data directory.
    pub incarnation: Incarnation,
    /// The key pair of the node's data directory.
    pub key: NodeKey,
    /// The boot number, which increases each time the node starts on this data directory.
    pub boot: BootNumber,
    /// The index of the last log entry on disk.
    pub last_index: LogIndex,
    /// The `HOST:PORT` at which other nodes can reach this node.
    pub advertise: String,
    /// The cluster versions that this binary supports.
    pub versions: VersionRange,
}

/// Returns the sentence with a program's commands that replace a member. Its arguments are the
/// member's id, and the addresses of other members with commas between them.
pub type ReplacementAdvice = fn(NodeId, &str) -> String;

/// This node's identity and what its replica knows about the cluster. Every decision on whether to
/// trust another node is based on this view.
///
/// Invariants:
///
/// * While there is a leader, `introduced` and `self_introduced` are empty, so that only the
///   membership decides which keys and addresses are trusted.
/// * `self_introduced` has at most [`MAX_MEMBERS`] records.
#[derive(Debug)]
pub(crate) struct ClusterView {
    pub(crate) identity: LocalIdentity,
    pub(crate) membership: MembershipView,
    /// Whether this node knows of a current leader.
    pub(crate) has_leader: bool,
    /// The latest terms of the local log.
    pub(crate) lineage: Lineage,
    /// The records from other members' configurations that this node relies on (see
    /// [`Self::set_introduced`]).
    introduced: Vec<MemberRecord>,
    /// The newer members that have [introduced themselves](Self::add_self_introduced) since this
    /// node last had a leader.
    self_introduced: Vec<MemberRecord>,
    /// The highest boot number and log index observed for each member.
    pub(crate) high_water_mark: LiteMap<Member, HighWaterMark>,
    pub(crate) replacement_advice: Option<ReplacementAdvice>,
}

impl ClusterView {
    pub(crate) fn new(
        identity: LocalIdentity,
        membership: MembershipView,
        high_water_mark: &[(Member, HighWaterMark)],
    ) -> Self {
        let mut marks = LiteMap::new();
        for &(member, mark) in high_water_mark {
            marks.insert(member, mark);
        }
        Self {
            identity,
            membership,
            has_leader: false,
            lineage: Lineage::default(),
            introduced: Vec::new(),
            self_introduced: Vec::new(),
            high_water_mark: marks,
            replacement_advice: None,
        }
    }

    pub(crate) fn local_id(&self) -> NodeId {
        self.identity.node
    }

    /// Returns the name that logs and errors use for the node `id`.
    pub(crate) fn label(&self, id: NodeId) -> String {
        self.membership.names.label(id)
    }

    /// Returns the name that logs and errors use for this node.
    pub(crate) fn local_label(&self) -> String {
        self.label(self.identity.node)
    }

    /// Returns the commands that replace the member `id`, as a sentence to append to a message.
    pub(crate) fn how_to_replace(&self, id: NodeId) -> String {
        let latest = self.membership.configurations.last();
        self.how_to_replace_at(id, &latest.map_or_default(|latest| addresses_except(latest, id)))
    }

    /// Returns the same sentence for a cluster whose other members are at the addresses `others`.
    pub(crate) fn how_to_replace_at(&self, id: NodeId, others: &str) -> String {
        self.replacement_advice.map_or_default(|advice| {
            let limit = "If a majority has lost its data, restore a surviving directory instead";
            format!(". {limit}. {}", advice(id, others))
        })
    }

    pub(crate) fn local_member(&self) -> Member {
        Member { id: self.identity.node, incarnation: self.identity.incarnation }
    }

    /// Returns the `HOST:PORT` that this node advertises.
    pub(crate) fn local_address(&self) -> &str {
        &self.identity.advertise
    }

    /// Returns whether this node belongs to a cluster and has at least one log entry.
    pub(crate) fn is_member(&self) -> bool {
        self.membership.join_record.is_some()
    }

    /// Returns whether this node has been accepted into a cluster, even if its log is still empty.
    pub(crate) fn has_joined(&self) -> bool {
        self.is_member() || self.membership.has(self.local_member())
    }

    /// Returns whether this node is the only voter of the latest configuration.
    pub(crate) fn is_only_voter(&self) -> bool {
        self.membership.is_only_voter(self.local_member())
    }

    /// Trusts the member records in `introductions`, which are the latest configurations of the
    /// members to which this node has links.
    ///
    /// A linked member may itself lag, and list members that were removed. A record therefore
    /// counts only while there is no leader to ask, and while some member reports a link to that
    /// node.
    pub(crate) fn set_introduced<'a>(
        &mut self,
        introductions: impl Iterator<Item = &'a Configuration>,
    ) {
        let is_trusted = |record: &&MemberRecord| {
            !self.has_leader
                && record.member().is_some_and(|member| self.membership.vouched.contains(&member))
        };
        self.introduced =
            introductions.flat_map(Configuration::records).filter(is_trusted).cloned().collect();
        if self.has_leader {
            self.self_introduced.clear();
        }
    }

    /// Trusts the key and the address in `hello` until there is a leader, if the sender is a member
    /// that the log lacks. Returns whether it has done so.
    ///
    /// The hello must be *endorsed*: the sender has shown that it knows the cluster's secret, and
    /// so has the cluster's log. That log must also list the sender at its address, which excludes
    /// a clone that was started elsewhere.
    pub(crate) fn add_self_introduced(&mut self, hello: &PeerHello) -> bool {
        let is_known = self.knows(hello.member()) || self.membership.has(hello.member());
        if is_known
            || !hello.is_endorsed
            || hello.has_moved
            || self.self_introduced.len() == MAX_MEMBERS
        {
            return false;
        }
        self.self_introduced.push(MemberRecord {
            directory: Some(hello.incarnation),
            key: hello.key,
            ..MemberRecord::invited(hello.node, MemberRole::Joining, hello.advertise.clone())
        });
        true
    }

    /// Returns the records whose addresses and keys are trusted. A member may have several.
    ///
    /// Only the last two configurations count, although after a restart the membership reaches back
    /// to the last snapshot. Only the last one can be uncommitted, so an address that is in neither
    /// of the two has been given up, and any process may have it now.
    pub(crate) fn trusted_records(&self) -> impl Iterator<Item = &MemberRecord> {
        let last_two = self.membership.configurations.iter().rev().take(2);
        last_two
            .flat_map(Configuration::records)
            .chain(&self.introduced)
            .chain(&self.self_introduced)
    }

    /// Returns the endorsement of this node's key, which shows that this node knows the cluster's
    /// secret. Returns `None` if the log has no secret yet.
    pub(crate) fn endorsement(&self) -> Option<[u8; 32]> {
        Some(self.identity.key.endorsement(self.membership.secret()?))
    }

    /// Returns whether a trusted record lists `member`.
    pub(crate) fn knows(&self, member: Member) -> bool {
        self.trusted_records().any(|record| record.member() == Some(member))
    }

    /// Returns the key that `member` must prove, or `None` if no trusted record has one.
    pub(crate) fn key_of(&self, member: Member) -> Option<PublicKey> {
        self.trusted_records()
            .filter(|record| record.member() == Some(member))
            .find_map(|record| record.key)
    }

    /// Replaces the membership and returns the previous one.
    pub(crate) fn replace_membership(&mut self, membership: MembershipView) -> MembershipView {
        let previous = std::mem::replace(&mut self.membership, membership);
        // Forget the highest observed boot number and log index of nodes that are no longer
        // members.
        for member in previous.members().filter(|member| !self.membership.has(*member)) {
            self.high_water_mark.remove(&member);
        }
        previous
    }

    pub(crate) fn raise_high_water_mark(&mut self, member: Member, high_water_mark: HighWaterMark) {
        self.high_water_mark.entry(member).or_default().raise_to(high_water_mark);
    }

    /// Builds the hello with which this node introduces itself to another node. `met` is the set of
    /// nodes that it has reached before a bootstrap.
    pub(crate) fn hello(&self, dial: DialNumber, met: BTreeSet<Member>) -> PeerHello {
        let join_record = self.membership.join_record;
        let record = self.membership.record(self.identity.node);
        let is_recorded_for =
            record.is_some_and(|record| record.addresses().any(|at| at == self.identity.advertise));
        PeerHello {
            cluster: join_record.map(|join_record| join_record.cluster),
            node: self.identity.node,
            incarnation: self.identity.incarnation,
            boot: self.identity.boot,
            last_index: self.identity.last_index,
            dial,
            advertise: self.identity.advertise.clone(),
            met: met.into_iter().collect(),
            joined: join_record.map_or(LogIndex::ZERO, |join_record| join_record.index),
            has_moved: join_record.is_some() && !is_recorded_for,
            committed_voters: self.membership.committed_voters().cloned(),
            versions: self.identity.versions,
            key: None,
            is_endorsed: false,
        }
    }

    /// Returns the history that this node attaches to a rejection. Before lineages were stored, a
    /// snapshot hid where terms began, so such a log reports nothing as committed.
    pub(crate) fn history(&self) -> LineageReport {
        let latest = self.membership.configurations.last();
        let is_complete = latest.is_some_and(|it| it.cluster_version >= LINEAGE_VERSION);
        let committed = if is_complete { self.membership.committed } else { LogIndex::ZERO };
        LineageReport { lineage: self.lineage.clone(), committed, has_leader: self.has_leader }
    }

    /// Returns whether the sender of `hello` runs a release that this build cannot run beside, at
    /// any cluster version.
    pub(crate) fn is_too_old(&self, hello: &PeerHello) -> bool {
        let release = hello.versions.highest;
        release < self.identity.versions.lowest || FORMER_RELEASES.contains(&release)
    }

    /// Rejects a node that is [too old](Self::is_too_old).
    pub(crate) fn check_release(&self, hello: &PeerHello) -> ConnectionResult {
        if !self.is_too_old(hello) {
            return Ok(());
        }
        let current = self.membership.configurations.last().map_or(0, |it| it.cluster_version);
        let message = format!(
            "node {} cannot take part: it needs kvstore {} or later. To skip a release, stop all \
             nodes, and start them with the new one",
            self.label(hello.node),
            Release(current.max(FORMER_RELEASES.end))
        );
        Err(Reject::new(RejectReason::ClusterVersion, message))
    }

    /// Rejects a node that has not proven the key that is recorded for the member that it claims to
    /// be.
    pub(crate) fn check_key(&self, hello: &PeerHello) -> ConnectionResult {
        if hello.key.is_none() {
            let message = format!(
                "node {} has not proven a key; run the same release on all members",
                self.label(hello.node)
            );
            return Err(Reject::new(RejectReason::NotConfirmed, message));
        }
        if self.key_of(hello.member()).is_none_or(|key| hello.key == Some(key)) {
            return Ok(());
        }
        let message = format!(
            "node {} does not have the key that the cluster has recorded for it. If the file `key` \
             in its data directory was lost, restore that file or replace the member{}",
            self.label(hello.node),
            self.how_to_replace(hello.node)
        );
        Err(Reject::new(RejectReason::NotConfirmed, message))
    }

    /// Rejects a node whose boot number or log is behind what was observed earlier, which means
    /// that its data directory was rolled back.
    pub(crate) fn check_no_rollback(&self, hello: &PeerHello) -> ConnectionResult {
        let PeerHello { node, boot, last_index, .. } = *hello;
        let seen = self.high_water_mark.get(&hello.member()).copied().unwrap_or_default();
        let (reason, what) = match seen.forgotten_by(boot, last_index) {
            None => return Ok(()),
            Some(RollbackEvidence::Boot(seen)) => {
                log::debug!(
                    "node {} reports boot {boot}, but boot {seen} was seen before",
                    self.label(node)
                );
                (RejectReason::OldBoot, "has a lower boot number than it had before")
            }
            Some(RollbackEvidence::Index(seen)) => {
                log::debug!(
                    "node {} reports last index {last_index}, but index {seen} was seen before",
                    self.label(node)
                );
                (RejectReason::StaleDirectory, "lacks log entries that it had before")
            }
        };
        // Without a leader, this node may be the one that the others have left behind.
        let remedy = if self.has_leader {
            format!("move the directory aside and replace the member{}", self.how_to_replace(node))
        } else {
            "keep the directory, and check the cluster's status".to_owned()
        };
        let message = format!(
            "node {node} {what}, so its data directory is an old copy. If node {node} also runs \
             elsewhere, stop the copy; otherwise {remedy}",
            node = self.label(node)
        );
        Err(Reject::new(reason, message))
    }

    /// Rejects a node of this cluster whose log has diverged from the local log, as shown by the
    /// committed set of voters in its hello.
    pub(crate) fn check_history(&self, hello: &PeerHello) -> ConnectionResult {
        let local = self.local_member();
        let (Some(ours), Some(theirs)) = (self.membership.join_record, &hello.committed_voters)
        else {
            return Ok(());
        };
        if hello.cluster != Some(ours.cluster) || !self.membership.contradicts(local, theirs) {
            return Ok(());
        }
        let advice = if self.is_only_voter() {
            format!(
                "If the directory of node {local} is an old copy, stop node {local} immediately, \
                 move the directory aside and replace the member{}",
                self.how_to_replace(local.id),
                local = self.label(local.id)
            )
        } else {
            "Stop the node whose directory is an old copy".to_owned()
        };
        let message = format!(
            "the logs of nodes {} and {} have diverged: they have different voters at index \
             {}. {advice}",
            self.label(local.id),
            self.label(hello.node),
            theirs.index
        );
        Err(Reject::new(RejectReason::Contradiction, message))
    }

    /// Rejects a node that does not support this cluster's version.
    pub(crate) fn check_cluster_version(&self, hello: &PeerHello) -> ConnectionResult {
        let check = |version| {
            hello.versions.check(version).map_err(|error| {
                let message = format!("node {} cannot take part: {error}", self.label(hello.node));
                Reject::new(RejectReason::ClusterVersion, message)
            })
        };
        self.check_release(hello)?;
        // The latest configuration counts, committed or not. Versions only rise, so it has the
        // highest.
        if let Some(latest) = self.membership.configurations.last() {
            check(latest.cluster_version)?;
        }
        // If neither node has a cluster, check the version at which they would bootstrap one.
        if !self.is_member() && hello.cluster.is_none() {
            check(self.identity.versions.highest.min(hello.versions.highest))?;
        }
        Ok(())
    }
}

/// Returns the advice for an operator who wanted a new cluster, although the node with this `label`
/// already has one.
pub(crate) fn old_directory_hint(label: &str) -> String {
    format!(
        "If you meant to create a new cluster without data, node {label} has started on an old \
         data directory, such as ./data: stop all nodes, and move that directory aside"
    )
}

/// Returns the addresses of the members other than `id`, with commas between them.
pub(crate) fn addresses_except(configuration: &Configuration, id: NodeId) -> String {
    let others = configuration.records().iter().filter(|it| it.id != id && !it.address.is_empty());
    Vec::from_iter(others.map(|record| record.address.as_str())).join(",")
}

impl ClusterView {
    /// Asserts the invariants that are listed on the struct.
    pub(crate) fn check_invariants(&self) {
        let has_introductions = !self.introduced.is_empty() || !self.self_introduced.is_empty();
        assert!(!(self.has_leader && has_introductions), "introductions count despite a leader");
        assert!(self.self_introduced.len() <= MAX_MEMBERS, "too many nodes introduced themselves");
    }
}
