//! The status message that members exchange outside Raft: their high-water marks, their free space
//! (see `replica/space`) and whether they are lagging (see `replica/requests/pacing.rs`).
//!
//! A node restored from an old copy of its data directory has forgotten entries that it
//! acknowledged, and its vote could make the cluster lose them. The node cannot detect this itself.
//! So every member keeps a high-water mark for each other member: a boot number, and a log index
//! that is both on that member's disk **and** committed. (Uncommitted entries may legitimately be
//! truncated.) A node that comes back below its mark is denied a link.
//!
//! The leader learns the marks from acknowledgements. Every member sends all marks to its peers
//! when they change, at most once per heartbeat, and repeats them periodically in case a message
//! was lost. The marks are stored with the next log write, so they need no sync of their own.

use std::collections::BTreeSet;

use kvstore_core::time::Instant;
use kvstore_core::types::BootNumber;
use kvstore_protocol::peer::{
    Capacity, DiskSpace, JoinRequest, PeerMessage, PeerStatus, SpaceLevel,
};
use kvstore_raft::Raft;
use kvstore_wire::entry::{HighWaterMark, Member};

use super::Membership;
use super::members::Members;
use crate::replica::space::Space;
use crate::replica::transport::Transport;

/// An unchanged status is sent again after this many heartbeat intervals.
const REPEATED_AFTER_HEARTBEATS: u32 = 10;

/// Decides when to send this node's status, and to which peers.
#[derive(Default)]
pub(crate) struct Announcements {
    /// The boot number of this process, which increases each time the node starts.
    boot: BootNumber,
    /// This node's high-water mark (boot number and log progress), disk space and capacity, as last
    /// sent to all members.
    last_sent: Option<(HighWaterMark, DiskSpace, Capacity)>,
    sent_at: Instant,
    /// The value of [`Members::progress_version`] when the status was last sent to all members.
    sent_progress_version: u64,
    /// Newly connected peers, which receive the status immediately.
    newcomers: BTreeSet<Member>,
}

impl Announcements {
    pub(super) fn new(boot: BootNumber) -> Self {
        Self { boot, ..Self::default() }
    }

    pub(crate) fn on_link_up(&mut self, peer: Member) {
        self.newcomers.insert(peer);
    }

    pub(crate) fn on_link_down(&mut self, peer: Member) {
        self.newcomers.remove(&peer);
    }

    /// Returns this node's high-water mark: its boot number, and the last index that is both
    /// committed and on its disk.
    pub(crate) fn high_water_mark(&self, raft: &Raft) -> HighWaterMark {
        let log = raft.log();
        let index = log.committed().min(log.stable());
        HighWaterMark { boot: self.boot, index, ..HighWaterMark::default() }
    }
}

impl Membership {
    /// Returns when the status must next be sent to all members: one heartbeat interval after the
    /// last broadcast if the status has changed, and otherwise after [`REPEATED_AFTER_HEARTBEATS`]
    /// intervals. Returns `None` while this node knows no members.
    pub(crate) fn status_deadline(&self, space: &Space, raft: &Raft) -> Option<Instant> {
        self.join.known_members(raft)?;
        let Some((sent_mark, sent_space, sent_capacity)) = self.announcements.last_sent else {
            return Some(Instant::ZERO);
        };
        let has_update = self.members.progress_version != self.announcements.sent_progress_version
            || self.announcements.high_water_mark(raft) != sent_mark
            || sent_capacity.is_low_on_memory != space.capacity().is_low_on_memory
            || is_worth_reporting(sent_space, space.disk_space);
        let heartbeats = if has_update { 1 } else { REPEATED_AFTER_HEARTBEATS };
        Some(self.announcements.sent_at + raft.config().heartbeat * heartbeats)
    }

    /// Sends this node's status to all members if the deadline has passed, and otherwise only to
    /// newly connected peers.
    pub(crate) fn send_status(
        &mut self,
        now: Instant,
        space: &Space,
        (is_lagging, has_root_password): (bool, bool),
        raft: &Raft,
        transport: &mut dyn Transport,
    ) {
        let Some(configuration) = self.join.known_members(raft) else { return };
        if self.status_deadline(space, raft).is_some_and(|deadline| deadline <= now) {
            self.announcements
                .newcomers
                .extend(configuration.members().filter(|member| *member != raft.member()));
            self.announcements.last_sent = Some((
                self.announcements.high_water_mark(raft),
                space.disk_space,
                space.capacity(),
            ));
            self.announcements.sent_at = now;
            self.announcements.sent_progress_version = self.members.progress_version;
            report_address_to_leader(raft, &self.members, transport);
        }
        if self.announcements.newcomers.is_empty() {
            return;
        }
        let local = (raft.member(), self.announcements.high_water_mark(raft));
        let is_member = |member: &Member| configuration.member(member.id) == Some(*member);
        let others = self.members.high_water_mark().filter(|(member, _)| is_member(member));
        let mut high_water_mark: Vec<(Member, HighWaterMark)> = others.collect();
        let at = high_water_mark.partition_point(|(member, _)| *member <= raft.member());
        high_water_mark.insert(at, local);
        // Report only connections to members of this node's configuration, because the receiver
        // trusts the nodes in this list.
        let links = self.members.linked().into_iter().filter(is_member).collect();
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let message = PeerMessage::PeerStatus(PeerStatus {
            disk_space: space.disk_space,
            high_water_mark,
            links,
            version,
            is_lagging,
            capacity: space.capacity(),
            has_root_password,
        });
        for to in std::mem::take(&mut self.announcements.newcomers) {
            transport.send(to, &message);
        }
    }
}

/// Returns whether peers need to learn of a change in disk space: either the `SpaceLevel` changed,
/// or space is low and the number of free MiB changed.
fn is_worth_reporting(before: DiskSpace, now: DiskSpace) -> bool {
    let has_other_mebibytes = before.free_bytes >> 20 != now.free_bytes >> 20;
    before.level != now.level || now.level != SpaceLevel::Enough && has_other_mebibytes
}

/// Reports to the leader the address at which this node reached it, if the configuration has a
/// different address. The leader cannot test its address itself, so it relies on this report.
fn report_address_to_leader(raft: &Raft, members: &Members, transport: &mut dyn Transport) {
    let Some(leader) = raft.leader().filter(|leader| *leader != raft.member()) else { return };
    let noted = raft.log().member_record(leader.id);
    if let Some(address) = members.found_address(leader)
        && noted.is_some_and(|record| record.address != *address)
    {
        transport.send(
            leader,
            &PeerMessage::JoinRequest(JoinRequest { member: leader, address: address.clone() }),
        );
    }
}
