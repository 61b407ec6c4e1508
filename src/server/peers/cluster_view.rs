//! This node's identity and its knowledge of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::membership::Membership;
use crate::types::{BootNumber, Incarnation, LogIndex, NodeId};
use crate::wire::cluster_version::Levels;
use crate::wire::entry::{Forgotten, Member, Reached};
use crate::wire::hello::{DialNumber, PeerHello, Refusal, RefusalReason};

/// What this node says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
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
    pub levels: Levels,
}

/// The facts that the replica reports about this node and its cluster. Every trust decision is based on them.
#[derive(Debug)]
pub(super) struct ClusterView {
    identity: Identity,
    membership: Membership,
    /// Whether a leader is known here.
    has_leader: bool,
    /// How far each member was seen to have come.
    reached: BTreeMap<Member, Reached>,
}

impl ClusterView {
    pub(super) fn new(identity: Identity, membership: Membership, reached: &[(Member, Reached)]) -> Self {
        Self { identity, membership, has_leader: false, reached: reached.iter().copied().collect() }
    }

    pub(super) fn identity(&self) -> &Identity {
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
    pub(super) fn port_of_own(&self) -> &str {
        let advertise = self.identity.advertise.as_str();
        advertise.strip_prefix("127.0.0.1:").unwrap_or(advertise)
    }

    pub(super) fn membership(&self) -> &Membership {
        &self.membership
    }

    pub(super) fn has_leader(&self) -> bool {
        self.has_leader
    }

    /// Returns whether this node belongs to a cluster and has an entry of its log.
    pub(super) fn is_member(&self) -> bool {
        self.membership.admission.is_some()
    }

    /// Whether this node belongs to a cluster, also if it has no entry of its log yet.
    pub(super) fn is_let_in(&self) -> bool {
        self.is_member() || self.membership.has(self.local_member())
    }

    /// Returns whether this node is the only voter of the latest configuration.
    pub(super) fn is_only_voter(&self) -> bool {
        self.membership.is_only_voter(self.local_member())
    }

    /// Replaces the membership and returns the previous one.
    pub(super) fn replace_membership(&mut self, membership: Membership) -> Membership {
        let previous = std::mem::replace(&mut self.membership, membership);
        // A high-water mark is kept only while its node is a member.
        for member in previous.members().filter(|member| !self.membership.has(*member)) {
            self.reached.remove(&member);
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

    pub(super) fn raise_high_water_mark(&mut self, member: Member, reached: Reached) {
        self.reached.entry(member).or_default().raise_to(reached);
    }

    /// Builds this node's hello.
    pub(super) fn hello(&self, dial: DialNumber, met: BTreeSet<Member>) -> PeerHello {
        let admission = self.membership.admission;
        let noted = self.membership.row(self.identity.node).map(|row| &row.address);
        PeerHello {
            cluster: admission.map(|admission| admission.cluster),
            node: self.identity.node,
            incarnation: self.identity.incarnation,
            boot: self.identity.boot,
            last_index: self.identity.last_index,
            dial,
            advertise: self.identity.advertise.clone(),
            met: met.into_iter().collect(),
            admitted: admission.map_or(LogIndex::ZERO, |admission| admission.index),
            has_moved: admission.is_some() && noted != Some(&self.identity.advertise),
            committed_voters: self.membership.committed_voters().cloned(),
            levels: self.identity.levels,
        }
    }

    /// Whether a node still has all that it was seen to have.
    pub(super) fn check_memory(&self, hello: &PeerHello) -> Result<(), Refusal> {
        let PeerHello { node, boot, last_index, .. } = hello;
        let seen = self.reached.get(&hello.member()).copied().unwrap_or_default();
        let (reason, what) = match seen.forgotten_by(*boot, *last_index) {
            None => return Ok(()),
            Some(Forgotten::Boot(seen)) => {
                log::debug!("boot {boot} of node {node}, seen boot {seen}");
                (RefusalReason::OldBoot, "has been started less often than was seen of it")
            }
            Some(Forgotten::Index(seen)) => {
                log::debug!("log of node {node} up to {last_index}, seen up to {seen}");
                (RefusalReason::OldCopy, "lacks entries that it had")
            }
        };
        let message = format!(
            "node {node} {what}: its directory is an old copy. If node {node} also runs elsewhere, stop the copy; \
             if the copy is all that is left, move it aside and run kv_client --port {} member replace {node}",
            self.port_of_own()
        );
        Err(Refusal::new(reason, message))
    }

    /// Rejects a node of this cluster whose committed voters contradict the local log.
    pub(super) fn check_history(&self, hello: &PeerHello) -> Result<(), Refusal> {
        let own = self.local_member();
        let cluster = self.membership.admission.map(|admission| admission.cluster);
        let theirs =
            hello.committed_voters.as_ref().filter(|_| cluster.is_some() && hello.cluster == cluster);
        let Some(theirs) = theirs.filter(|theirs| self.membership.contradicts(own, theirs)) else {
            return Ok(());
        };
        let advice = match self.membership.is_only_voter(own) {
            true => format!(
                "If the directory of node {own} is an old copy, stop node {own} at once, move the directory aside and \
                 replace the member"
            ),
            false => "Stop the node whose directory is an old copy".to_owned(),
        };
        let message = format!(
            "the logs of nodes {own} and {} have diverged: they have different voters at index {}. {advice}",
            hello.node, theirs.index
        );
        Err(Refusal::new(RefusalReason::Contradiction, message))
    }

    /// Whether a node's program supports what this node's cluster uses.
    pub(super) fn understands(&self, hello: &PeerHello) -> Result<(), Refusal> {
        // Check every configuration, committed or not. Only two nodes that both have no cluster check the version at
        // which they would bootstrap one.
        let founding = self.identity.levels.highest.min(hello.levels.highest);
        let levels = self.membership.configurations.iter().map(|all| all.level);
        let mut levels = levels.chain((!self.is_member() && hello.cluster.is_none()).then_some(founding));
        levels.try_for_each(|level| hello.levels.check(level)).map_err(|error| {
            Refusal::new(RefusalReason::Level, format!("node {} cannot take part: {error}", hello.node))
        })
    }
}
