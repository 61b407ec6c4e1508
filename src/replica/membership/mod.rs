//! Cluster membership, and this node's information about each member.
//!
//! The configuration itself is in the Raft log. [`Membership`] owns the state around it:
//!
//! - [`join`]: which cluster this node belongs to.
//! - [`members`]: the address, links and progress of each member.
//! - [`peer_status`]: the status message in which this node shares that information.
//! - [`reconfiguration`]: how a leader adds, promotes and removes members.
//!
//! [`leadership_transfer`] moves leadership to another member, on request or at shutdown.
//! [`change_log`] logs the applied changes.

mod change_log;
mod contact;
mod facts;
mod goals;
mod join;
mod leadership_transfer;
mod member_list;
mod members;
mod next_step;
mod peer_status;
mod reconfiguration;
mod upgrade;

pub(super) use change_log::ChangeLog;
pub use contact::{Contact, ContactOf};
pub(crate) use goals::second_cluster_risk;
use join::JoinState;
pub(super) use join::Removal;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LogIndex, NodeId};
use kvstore_protocol::client::{
    MemberList, MemberNames, RequestError, RequestResult, Roster, SeenMembers,
};
use kvstore_protocol::peer::PeerStatus;
use kvstore_raft::Raft;
use kvstore_storage::{Recovered, Storage};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Goal, Member, MemberRole};
pub(super) use leadership_transfer::LeadershipTransfers;
use member_list::member_list;
pub(super) use member_list::seen_members;
pub(super) use members::Members;
use peer_status::Announcements;
use reconfiguration::Reconfiguration;

use super::space::Space;

/// This node's view of the cluster's members. Its methods are those that involve several of its
/// parts.
pub(super) struct Membership {
    pub(super) join: JoinState,
    pub(super) members: Members,
    pub(super) announcements: Announcements,
    pub(super) reconfiguration: Reconfiguration,
    /// The response to `member list`, cached for the current turn of the event loop.
    listed: Option<MemberList>,
}

// Joining and leaving a cluster.
impl Membership {
    /// Creates the membership state from `members` and from what storage has recovered: this node's
    /// cluster and its boot number.
    pub(super) fn new(
        now: Instant,
        members: Members,
        versions: VersionRange,
        upgrade_after: Duration,
        recovered: &Recovered,
    ) -> Self {
        Self {
            join: JoinState::new(recovered.join_record),
            members,
            announcements: Announcements::new(recovered.boot),
            reconfiguration: Reconfiguration::new(now, versions, upgrade_after),
            listed: None,
        }
    }

    /// Creates a new cluster with `configuration` as its first entry.
    pub(super) fn bootstrap(
        &mut self,
        now: Instant,
        configuration: Configuration,
        raft: &mut Raft,
    ) {
        let ids: Vec<String> = configuration.members().map(|member| member.to_string()).collect();
        log::info!("bootstrapped cluster={} members={}", configuration.cluster, ids.join(","));
        self.join.join(raft.member(), LogIndex(1), configuration.clone());
        raft.bootstrap(now, configuration);
    }
}

// Tracking the connections, status and progress of the other members.
impl Membership {
    /// Handles a peer's status message: records the peer's connections, its free disk space, and
    /// the members' progress (high-water marks) that it reports.
    pub(super) fn on_peer_status(
        &mut self,
        from: Member,
        status: &PeerStatus,
        raft: &Raft,
        space: &mut Space,
    ) {
        let Some(configuration) = raft.log().configuration() else { return };
        let is_known = configuration.member(from.id) == Some(from);
        // Also accept the status of a connected peer that is not a known member. If this node's log
        // is far behind, its configuration may list none of the current members.
        if is_known || self.members.is_linked(from) {
            self.members.on_status(from, status);
            space.on_peer_report(from, status);
        }
        if !is_known {
            return;
        }
        for (member, high_water_mark) in &status.high_water_mark {
            if *member != raft.member() && configuration.member(member.id) == Some(*member) {
                self.members.on_high_water_mark(*member, *high_water_mark);
            }
        }
    }

    /// Raises each follower's high-water mark (furthest known progress) to the index that it has
    /// acknowledged to this leader.
    pub(super) fn note_acknowledged(&mut self, raft: &Raft) {
        for (id, index) in raft.status().acknowledged() {
            self.members.on_acknowledged(id, index);
        }
    }

    /// Returns a number that increases whenever the configurations, the peers' reported
    /// connections, the names or the removed members may have changed.
    pub(super) fn version(&self, raft: &Raft) -> u64 {
        let Members { links_version, names_version, .. } = self.members;
        raft.log().configuration_version() + self.join.version + links_version + names_version
    }

    /// Returns the name and the client address of the member `id`, or `None` if clients use the
    /// same addresses as the members. Both are empty for an unknown member.
    pub(super) fn contact(&self, id: NodeId, raft: &Raft) -> Option<Contact> {
        let contact_of = self.members.contact_of?;
        let record =
            self.join.known_members(raft).and_then(|configuration| configuration.record(id));
        Some(record.map_or_default(contact_of))
    }

    /// Returns the names of the current members.
    pub(super) fn names(&self, raft: &Raft) -> MemberNames {
        let mut names = MemberNames::default();
        if let Some(contact_of) = self.members.contact_of {
            for record in self.join.known_members(raft).into_iter().flat_map(Configuration::records)
            {
                names.insert(record.id, &contact_of(record).name);
            }
        }
        names
    }

    /// Returns the error that redirects a client to the leader.
    pub(super) fn not_leader(&self, raft: &Raft) -> RequestError {
        let leader =
            raft.leader().and_then(|leader| self.join.known_members(raft)?.record(leader.id));
        RequestError::NotLeader {
            term: raft.term(),
            leader: leader.map(|record| self.members.address(record)),
        }
    }
}

// Membership changes.
impl Membership {
    /// Takes the next step of any pending membership change, if this node is the leader and a step
    /// is due. `is_open` says whether authentication is off.
    pub(super) fn step(&mut self, now: Instant, raft: &mut Raft, space: &Space, is_open: bool) {
        self.reconfiguration.has_authentication = !is_open;
        self.reconfiguration.step(now, raft, &self.members, space);
    }

    /// Forgets the members that the committed configuration at `index` removes, and records their
    /// removal.
    pub(super) fn forget_removed(
        &mut self,
        index: LogIndex,
        now: &Configuration,
        raft: &Raft,
        storage: &mut Storage,
    ) {
        let before = raft.log().configuration_at(index.prev()).into_iter();
        for record in before.flat_map(Configuration::records) {
            let Some(member) = record.member().filter(|old| now.member(old.id) != Some(*old))
            else {
                continue;
            };
            self.members.forget(member);
            storage.forget(member);
            // Record no removal for a member that keeps its key. It has only been given a new data
            // directory, and must not be made to exit if it returns with the old one.
            let key = now.record(member.id).and_then(|record| record.key);
            if key.is_none() || key != record.key {
                self.join.record_removal(member, index);
            }
        }
    }

    /// Returns the response to `member list`. It is built at most once per turn of the event loop,
    /// however many clients ask.
    pub(super) fn list(
        &mut self,
        now: Instant,
        raft: &Raft,
        space: &Space,
        snapshot_progress: impl Fn(Member) -> Option<(u64, u64, Instant)>,
    ) -> Option<MemberList> {
        if self.listed.is_none() {
            let facts = self.reconfiguration.facts(now, raft, &self.members, space);
            self.listed = member_list(now, &facts, raft, &self.members, space, snapshot_progress);
        }
        self.listed.clone()
    }

    /// Returns the committed configuration, or `NoCluster` if there is none. If `stale` is set,
    /// returns the latest configuration instead, because a node that has restarted without a leader
    /// may not know what is committed.
    pub(super) fn roster(
        &self,
        now: Instant,
        stale: bool,
        raft: &Raft,
        space: &Space,
    ) -> RequestResult<Box<Roster>> {
        let log = raft.log();
        let facts = self.reconfiguration.facts(now, raft, &self.members, space);
        let index = if stale { log.last_index() } else { log.committed() };
        let configuration =
            log.configuration_at(index).ok_or(RequestError::NoCluster(String::new()))?;
        let in_sync = configuration.members().filter(|member| facts.is_in_sync(*member));
        Ok(Box::new(Roster {
            configuration: configuration.clone(),
            seen: SeenMembers { term: raft.term(), index: log.configured_by(index) },
            leader: raft.leader().map(|leader| leader.id),
            in_sync: in_sync.map(|member| member.id).collect(),
            last_index: log.last_index(),
        }))
    }

    /// Discards the cached `member list` response at the end of a turn of the event loop.
    pub(super) fn end_turn(&mut self) {
        self.listed = None;
    }
}

/// Returns whether `member` is still joining the cluster, according to `configuration`.
///
/// A new voter is joining until it is promoted. A read-only member never votes, so it needs no
/// promotion. A replacement node is joining until the node that it replaces has been removed,
/// because the old node counts towards the majority until then.
pub(crate) fn is_joining_in(configuration: &Configuration, member: Member) -> bool {
    let local = configuration.record(member.id).filter(|local| local.member() == Some(member));
    let mut others = configuration.records().iter().filter(|other| other.id != member.id);
    local.is_none_or(|local| local.role == MemberRole::Joining)
        || others.any(|other| other.goal == Some(Goal::ReplacedBy(member.id)))
}

/// Returns whether this node is still joining, according to its log. A joining node may be far
/// behind, so it redirects reads to the leader.
pub(super) fn is_joining(raft: &Raft) -> bool {
    let record = raft.log().member_record(raft.member().id);
    record.is_none_or(|record| {
        record.member() != Some(raft.member()) || record.role == MemberRole::Joining
    })
}
