//! Cluster membership, and this node's information about each member.
//!
//! The configuration itself is in the Raft log. [`Membership`] owns the state around it:
//!
//! - [`join`]: which cluster this node belongs to.
//! - [`members`]: the address, links and progress of each member.
//! - [`peer_status`]: the status message in which this node shares that information.
//! - [`reconfiguration`]: how a leader adds, promotes and removes members.
//!
//! [`leadership_transfer`] moves leadership to another member, on request or at shutdown. [`change_log`] logs the
//! applied changes.

mod change_log;
mod contact;
mod goals;
mod join;
mod leadership_transfer;
mod member_list;
mod members;
mod next_step;
mod peer_status;
mod reconfiguration;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};

pub(super) use change_log::ChangeLog;
pub use contact::{Contact, ContactOf};
use join::JoinState;
pub(super) use join::Removal;
use kvstore_core::raft::Raft;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{BootNumber, LogIndex, NodeId};
use kvstore_core::wire::client::{MemberChange, MemberList, RequestError, Roster, SeenMembers};
use kvstore_core::wire::cluster_version::VersionRange;
use kvstore_core::wire::entry::{
    ClusterSecret, Configuration, HighWaterMark, JoinRecord, Member, MemberRole, PublicKey,
};
use kvstore_core::wire::hello::MemberAddress;
use kvstore_core::wire::peer::{JoinAccept, JoinRequest, PeerStatus};
use kvstore_storage::{Batch, Disk, Storage, WriteError};
pub(super) use leadership_transfer::LeadershipTransfers;
use member_list::member_list;
pub(super) use member_list::seen_members;
use members::Members;
use peer_status::Announcements;
use reconfiguration::Reconfiguration;

use super::space::Space;
use super::transport::{ClientConnection, Transport, Waiter};

/// This process's identity, address, boot number and supported cluster versions, as announced to the other
/// members.
#[derive(Debug)]
pub(super) struct LocalNode {
    pub(super) member: Member,
    pub(super) address: String,
    pub(super) contact_of: Option<ContactOf>,
    pub(super) boot: BootNumber,
    pub(super) versions: VersionRange,
}

/// This node's view of the cluster's members.
#[derive(Debug)]
pub(super) struct Membership {
    join: JoinState,
    members: Members,
    announcements: Announcements,
    reconfiguration: Reconfiguration,
    /// The response to `member list`, cached for the current turn of the event loop.
    listed: Option<MemberList>,
}

// Joining and leaving a cluster.
impl Membership {
    /// Creates the membership state from what storage has recovered: this node's cluster (`join_record`) and
    /// each peer's furthest known progress (`peers`).
    pub(super) fn new(
        now: Instant,
        local: LocalNode,
        join_record: Option<JoinRecord>,
        peers: Vec<(Member, HighWaterMark)>,
        upgrade_after: Duration,
    ) -> Self {
        Self {
            join: JoinState::new(join_record),
            members: Members::new(local.member, local.address, peers).with_contacts(local.contact_of),
            announcements: Announcements::new(local.boot),
            reconfiguration: Reconfiguration::new(now, local.versions, upgrade_after),
            listed: None,
        }
    }

    /// Creates a new cluster with `configuration` as its first entry.
    pub(super) fn bootstrap(&mut self, now: Instant, configuration: Configuration, raft: &mut Raft) {
        let ids: Vec<String> = configuration.members().map(|member| member.to_string()).collect();
        log::info!("bootstrapped cluster={} members={}", configuration.cluster, ids.join(","));
        self.join.join(raft.member(), LogIndex(1), configuration.clone());
        raft.bootstrap(now, configuration);
    }

    pub(super) fn on_join_accept(&mut self, from: Member, join_accept: JoinAccept, raft: &Raft) {
        self.join.on_join_accept(from, join_accept, raft, &self.members);
    }

    /// Notes that a leader with the commit index `leader_commit` treats this node as a member.
    pub(super) fn on_append_entries(&mut self, leader_commit: LogIndex) {
        self.join.on_append_entries(leader_commit);
    }

    /// Returns the cluster that this node belongs to, or `None` before it has joined one.
    pub(super) fn join_record(&self) -> Option<JoinRecord> {
        self.join.join_record()
    }

    /// Returns whether this node handles messages from `peer`. A node that is not in a cluster ignores all
    /// peers.
    pub(super) fn accepts_messages_from(&self, peer: Member, raft: &Raft) -> bool {
        self.join_record().is_some() && self.join.is_heard(peer, raft)
    }

    /// Returns whether this node has a link to `peer`.
    pub(super) fn is_linked(&self, peer: Member) -> bool {
        self.members.is_linked(peer)
    }

    /// Handles a notification that the configuration at `index` does not contain this node.
    pub(super) fn on_removed(
        &mut self,
        index: LogIndex,
        storage: &mut Storage<impl Disk>,
    ) -> Result<Removal, WriteError> {
        self.join.on_removed(index, storage)
    }

    /// Returns the join record (which cluster this node belongs to) if it is not on disk yet. It is stored
    /// together with the node's first log entries.
    pub(super) fn unstored_join_record(&self) -> Option<JoinRecord> {
        self.join.unstored()
    }

    pub(super) fn on_join_record_stored(&mut self) {
        self.join.on_stored();
    }

    /// Writes to disk which cluster this node belongs to. That record is normally stored with the first log
    /// entries, so this call is needed when the node's first data arrives as a snapshot.
    pub(super) fn store_join_record(&mut self, storage: &mut Storage<impl Disk>) -> Result<(), WriteError> {
        let join_record = self.join.unstored();
        storage.persist(&Batch { join_record, ..Batch::default() })?;
        self.join.on_stored();
        Ok(())
    }
}

// Tracking the connections, status and progress of the other members.
impl Membership {
    pub(super) fn on_link_up(
        &mut self,
        now: Instant,
        peer: Member,
        boot: BootNumber,
        address: &str,
        versions: VersionRange,
    ) {
        self.members.on_link_up(now, peer, boot, address, versions);
        self.announcements.on_link_up(peer);
    }

    pub(super) fn on_link_down(&mut self, peer: Member) {
        self.members.on_link_down(peer);
        self.announcements.on_link_down(peer);
    }

    /// Handles a peer's status message: records the peer's connections, its free disk space, and the members'
    /// progress (high-water marks) that it reports.
    pub(super) fn on_peer_status(
        &mut self,
        from: Member,
        status: &PeerStatus,
        raft: &Raft,
        space: &mut Space,
    ) {
        let Some(configuration) = raft.configuration() else { return };
        let is_known = configuration.member(from.id) == Some(from);
        // Also accept the status of a connected peer that is not a known member. If this node's log is far
        // behind, its configuration may list none of the current members.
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

    /// Raises each follower's high-water mark (furthest known progress) to the index that it has acknowledged
    /// to this leader.
    pub(super) fn note_acknowledged(&mut self, raft: &Raft) {
        for (id, index) in raft.acknowledged() {
            self.members.on_acknowledged(id, index);
        }
    }

    /// Sends this node's status, including its free disk space, to the peers that are due to receive it.
    pub(super) fn send_status(
        &mut self,
        now: Instant,
        space: &Space,
        is_lagging: bool,
        raft: &Raft,
        transport: &mut impl Transport,
    ) {
        if let Some(configuration) = self.join.known_members(raft) {
            self.announcements.send(now, (space, is_lagging), configuration, raft, &self.members, transport);
        }
    }

    /// Returns when this node must next send its status to its peers, or `None` while it knows no members.
    pub(super) fn status_deadline(&self, space: &Space, raft: &Raft) -> Option<Instant> {
        self.join.known_members(raft).map(|_| self.announcements.deadline(space, raft, &self.members))
    }

    /// Returns this node's high-water mark: its boot number, and the last index that is both committed and on
    /// its disk.
    pub(super) fn high_water_mark(&self, raft: &Raft) -> HighWaterMark {
        self.announcements.high_water_mark(raft)
    }

    /// Returns the high-water mark of `member`: the highest boot number and log index that it is known to
    /// have reached.
    pub(super) fn seen(&self, member: Member) -> HighWaterMark {
        let found = self.members.high_water_mark().find(|(id, _)| *id == member);
        found.map(|(_, high_water_mark)| high_water_mark).unwrap_or_default()
    }

    /// Returns the members' high-water marks (furthest known progress) that have risen since the last call,
    /// for the caller to store.
    pub(super) fn take_unstored_progress(&mut self) -> Vec<(Member, HighWaterMark)> {
        self.members.take_unstored()
    }

    /// Returns the members' high-water marks that have risen since the last call. The link layer uses them to
    /// reject a peer that reconnects with outdated data.
    pub(super) fn take_unpublished_progress(&mut self) -> Vec<(Member, HighWaterMark)> {
        self.members.take_unpublished()
    }

    /// Returns the configurations whose members this node must stay connected to.
    pub(super) fn configurations(&self, raft: &Raft) -> Vec<Configuration> {
        self.join.configurations(raft)
    }

    /// Returns the nodes to which other members report having a connection. Only reports from current members
    /// and connected peers count.
    pub(super) fn vouched(&self, raft: &Raft) -> BTreeSet<Member> {
        let members = raft.configuration().into_iter().flat_map(Configuration::members);
        let members: Vec<Member> = members.chain(self.members.linked()).collect();
        self.members.vouched(&members)
    }

    pub(super) fn removed_members(&self) -> &BTreeMap<Member, LogIndex> {
        self.join.removed_members()
    }

    /// Returns a number that increases whenever the configurations, the peers' reported connections or the
    /// removed members may have changed.
    pub(super) fn version(&self, raft: &Raft) -> u64 {
        raft.log().configuration_version() + self.join.version() + self.members.links_version()
    }

    /// Returns a member's port for log lines, or `?` if it is unknown.
    pub(super) fn port<'a>(&'a self, member: Member, raft: &'a Raft) -> &'a str {
        self.members.port(member, raft)
    }

    /// Returns the addresses at which clients reach the members.
    pub(super) fn addresses(&self, raft: &Raft) -> Vec<MemberAddress> {
        self.members.all_addresses(raft)
    }

    /// Returns the name and the client address of the member `id`, or `None` if clients use the same addresses as the
    /// members. Both are empty for an unknown member.
    pub(super) fn contact(&self, id: NodeId, raft: &Raft) -> Option<Contact> {
        let contact_of = self.members.contact_of?;
        let record = self.join.known_members(raft).and_then(|configuration| configuration.record(id));
        Some(record.map(contact_of).unwrap_or_default())
    }

    /// Returns the error that redirects a client to the leader.
    pub(super) fn not_leader(&self, raft: &Raft) -> RequestError {
        let leader = raft.leader().and_then(|leader| self.join.known_members(raft)?.record(leader.id));
        RequestError::NotLeader {
            term: raft.term(),
            leader: leader.map(|record| self.members.address(record)),
        }
    }
}

// Membership changes.
impl Membership {
    /// Proposes the change that a client has asked for, and returns the index of the entry to wait for.
    pub(super) fn begin_change(
        &mut self,
        now: Instant,
        waiter: Waiter,
        seen: SeenMembers,
        change: &MemberChange,
        raft: &mut Raft,
        space: &Space,
    ) -> Result<LogIndex, RequestError> {
        if seen != seen_members(raft) {
            return Err(RequestError::MembersMoved);
        }
        let facts = self.reconfiguration.facts(now, raft, &self.members, space);
        self.reconfiguration.begin_change(now, waiter, change, &facts, raft)
    }

    /// Forgets the change that `waiter` has asked for, and returns its description for the operator.
    pub(super) fn finish_change(&mut self, waiter: Waiter) -> Option<String> {
        self.reconfiguration.take_notice(waiter)
    }

    pub(super) fn on_client_gone(&mut self, client: ClientConnection) {
        self.reconfiguration.on_client_gone(client);
    }

    pub(super) fn on_join_request(&mut self, now: Instant, join_request: JoinRequest) {
        self.reconfiguration.on_join_request(now, join_request);
    }

    pub(super) fn set_unrecorded_keys(
        &mut self,
        now: Instant,
        keys: Vec<(Member, PublicKey)>,
        secret: ClusterSecret,
    ) {
        self.reconfiguration.set_unrecorded_keys(now, keys, secret);
    }

    /// Forwards the join requests that this node has received to the leader, if another node is the leader.
    pub(super) fn forward_join_requests(&mut self, raft: &Raft, transport: &mut impl Transport) {
        self.reconfiguration.forward_join_requests(raft, transport);
    }

    /// Takes the next step of any pending membership change, if this node is the leader and a step is due.
    pub(super) fn step(&mut self, now: Instant, raft: &mut Raft, space: &Space) {
        self.reconfiguration.step(now, raft, &self.members, space);
    }

    /// Forgets the members that the committed configuration at `index` removes, and records their removal.
    pub(super) fn forget_removed(
        &mut self,
        index: LogIndex,
        now: &Configuration,
        raft: &Raft,
        storage: &mut Storage<impl Disk>,
    ) {
        let before = raft.log().configuration_at(index.prev()).into_iter();
        let removed =
            before.flat_map(Configuration::members).filter(|member| now.member(member.id) != Some(*member));
        for member in removed {
            self.members.forget(member);
            storage.forget(member);
            self.join.record_removal(member, index);
        }
    }

    /// Returns the response to `member list`. It is built at most once per turn of the event loop, however
    /// many clients ask.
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

    /// Returns the committed configuration, or `NoCluster` if there is none. A `stale` roster has the latest
    /// configuration instead, because a node that has restarted without a leader does not know what is committed.
    pub(super) fn roster(
        &self,
        now: Instant,
        stale: bool,
        raft: &Raft,
        space: &Space,
    ) -> Result<Box<Roster>, RequestError> {
        let (log, facts) = (raft.log(), self.reconfiguration.facts(now, raft, &self.members, space));
        let index = if stale { log.last_index() } else { log.committed() };
        let configuration = log.configuration_at(index).ok_or(RequestError::NoCluster(String::new()))?;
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

/// Returns whether this node is still joining, according to its log. A joining node may be far behind, so it
/// redirects reads to the leader.
pub(super) fn is_joining(raft: &Raft) -> bool {
    let record = raft.configuration().and_then(|all| all.record(raft.member().id));
    record.is_none_or(|record| record.member() != Some(raft.member()) || record.role == MemberRole::Joining)
}
