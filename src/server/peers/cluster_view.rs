//! This node's identity and its knowledge of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::membership::MembershipView;
use crate::types::{BootNumber, Incarnation, LogIndex, NodeId};
use crate::wire::cluster_version::VersionRange;
use crate::wire::entry::{HighWaterMark, Member, RollbackEvidence};
use crate::wire::hello::{DialNumber, PeerHello, Reject, RejectReason};

/// What this node says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalIdentity {
    /// Its id.
    pub node: NodeId,
    /// Its directory's incarnation.
    pub incarnation: Incarnation,
    /// Its boot number.
    pub boot: BootNumber,
    /// The last index of the log that its disk has.
    pub last_index: LogIndex,
    /// The `HOST:PORT` at which others reach it.
    pub advertise: String,
    /// The levels that its program supports.
    pub versions: VersionRange,
}

/// The facts that the replica reports about this node and its cluster. Every trust decision is based on them.
#[derive(Debug)]
pub(super) struct ClusterView {
    identity: LocalIdentity,
    membership: MembershipView,
    /// Whether a leader is known here.
    has_leader: bool,
    /// How far each member was seen to have come.
    high_water_mark: BTreeMap<Member, HighWaterMark>,
}

impl ClusterView {
    pub(super) fn new(
        identity: LocalIdentity,
        membership: MembershipView,
        high_water_mark: &[(Member, HighWaterMark)],
    ) -> Self {
        Self {
            identity,
            membership,
            has_leader: false,
            high_water_mark: high_water_mark.iter().copied().collect(),
        }
    }

    pub(super) fn identity(&self) -> &LocalIdentity {
        &self.identity
    }

    pub(super) fn local_id(&self) -> NodeId {
        self.identity.node
    }

    pub(super) fn local_member(&self) -> Member {
        Member { id: self.identity.node, incarnation: self.identity.incarnation }
    }

    /// Returns the `HOST:PORT` that this node advertises.
    pub(super) fn local_address(&self) -> &str {
        &self.identity.advertise
    }

    /// This node as `kv_client --port` takes it.
    pub(super) fn local_port(&self) -> &str {
        let advertise = self.identity.advertise.as_str();
        advertise.strip_prefix("127.0.0.1:").unwrap_or(advertise)
    }

    pub(super) fn membership(&self) -> &MembershipView {
        &self.membership
    }

    pub(super) fn has_leader(&self) -> bool {
        self.has_leader
    }

    /// Returns whether this node belongs to a cluster and has an entry of its log.
    pub(super) fn is_member(&self) -> bool {
        self.membership.join_record.is_some()
    }

    /// Whether this node belongs to a cluster, also if it has no entry of its log yet.
    pub(super) fn has_joined(&self) -> bool {
        self.is_member() || self.membership.has(self.local_member())
    }

    /// Returns whether this node is the only voter of the latest configuration.
    pub(super) fn is_only_voter(&self) -> bool {
        self.membership.is_only_voter(self.local_member())
    }

    /// Replaces the membership and returns the previous one.
    pub(super) fn replace_membership(&mut self, membership: MembershipView) -> MembershipView {
        let previous = std::mem::replace(&mut self.membership, membership);
        // A high-water mark is kept only while its node is a member.
        for member in previous.members().filter(|member| !self.membership.has(*member)) {
            self.high_water_mark.remove(&member);
        }
        previous
    }

    pub(super) fn set_has_leader(&mut self, has_leader: bool) {
        self.has_leader = has_leader;
    }

    pub(super) fn set_last_index(&mut self, last_index: LogIndex) {
        self.identity.last_index = last_index;
    }

    pub(super) fn set_committed(&mut self, committed: LogIndex) {
        self.membership.committed = committed;
    }

    pub(super) fn raise_high_water_mark(&mut self, member: Member, high_water_mark: HighWaterMark) {
        self.high_water_mark.entry(member).or_default().raise_to(high_water_mark);
    }

    /// Builds this node's hello.
    pub(super) fn hello(&self, dial: DialNumber, met: BTreeSet<Member>) -> PeerHello {
        let join_record = self.membership.join_record;
        let noted = self.membership.record(self.identity.node).map(|record| &record.address);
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
            has_moved: join_record.is_some() && noted != Some(&self.identity.advertise),
            committed_voters: self.membership.committed_voters().cloned(),
            versions: self.identity.versions,
        }
    }

    /// Whether a node still has all that it was seen to have.
    pub(super) fn check_memory(&self, hello: &PeerHello) -> Result<(), Reject> {
        let PeerHello { node, boot, last_index, .. } = hello;
        let seen = self.high_water_mark.get(&hello.member()).copied().unwrap_or_default();
        let (reason, what) = match seen.forgotten_by(*boot, *last_index) {
            None => return Ok(()),
            Some(RollbackEvidence::Boot(seen)) => {
                log::debug!("boot {boot} of node {node}, seen boot {seen}");
                (RejectReason::OldBoot, "has been started less often than was seen of it")
            }
            Some(RollbackEvidence::Index(seen)) => {
                log::debug!("log of node {node} up to {last_index}, seen up to {seen}");
                (RejectReason::StaleDirectory, "lacks entries that it had")
            }
        };
        let message = format!(
            "node {node} {what}: its directory is an old copy. If node {node} also runs elsewhere, stop the copy; \
             if the copy is all that is left, move it aside and run kv_client --port {} member replace {node}",
            self.local_port()
        );
        Err(Reject::new(reason, message))
    }

    /// Rejects a node of this cluster whose committed voters contradict the local log.
    pub(super) fn check_history(&self, hello: &PeerHello) -> Result<(), Reject> {
        let local = self.local_member();
        let cluster = self.membership.join_record.map(|join_record| join_record.cluster);
        let theirs =
            hello.committed_voters.as_ref().filter(|_| cluster.is_some() && hello.cluster == cluster);
        let Some(theirs) = theirs.filter(|theirs| self.membership.contradicts(local, theirs)) else {
            return Ok(());
        };
        let advice = match self.membership.is_only_voter(local) {
            true => format!(
                "If the directory of node {local} is an old copy, stop node {local} at once, move the directory aside and \
                 replace the member"
            ),
            false => "Stop the node whose directory is an old copy".to_owned(),
        };
        let message = format!(
            "the logs of nodes {local} and {} have diverged: they have different voters at index {}. {advice}",
            hello.node, theirs.index
        );
        Err(Reject::new(RejectReason::Contradiction, message))
    }

    /// Whether a node's program supports what this node's cluster uses.
    pub(super) fn understands(&self, hello: &PeerHello) -> Result<(), Reject> {
        // Check every configuration, committed or not. Only two nodes that both have no cluster check the version at
        // which they would bootstrap one.
        let bootstrap = self.identity.versions.highest.min(hello.versions.highest);
        let versions = self.membership.configurations.iter().map(|all| all.cluster_version);
        let mut versions =
            versions.chain((!self.is_member() && hello.cluster.is_none()).then_some(bootstrap));
        versions.try_for_each(|cluster_version| hello.versions.check(cluster_version)).map_err(|error| {
            Reject::new(
                RejectReason::ClusterVersion,
                format!("node {} cannot take part: {error}", hello.node),
            )
        })
    }
}
