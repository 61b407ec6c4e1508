//! What members tell each other of themselves, besides consensus: how far each has come, and what room
//! its disk has (see `replica/space`).
//!
//! A directory that is put back from an old copy forgets what it acknowledged, and its vote could
//! make others forget it too. Nothing in it can tell. So every member remembers how far each other
//! one had come: a boot, and an index up to which its disk has the log **and** which is committed,
//! since only what is committed is never taken back. A leader sees that of its followers with each
//! acknowledgement; everybody tells everybody, at most once a heartbeat and only news, what it
//! knows of all, and repeats it now and then in case it was lost. It is stored with the next write of
//! the log: nothing waits for it. Who comes back below is not linked to (`server/peers/may_link.rs`).

use std::collections::BTreeSet;

use super::members::Members;
use crate::raft::Raft;
use crate::replica::transport::Transport;
use crate::time::Instant;
use crate::types::BootNumber;
use crate::wire::entry::{Configuration, HighWaterMark, Member};
use crate::wire::peer::{DiskSpace, JoinRequest, Message, PeerStatus, SpaceLevel};

/// After so many heartbeats without news the last are told again.
const REPEATED_AFTER_HEARTBEATS: u32 = 10;

/// What was told of this node's status.
#[derive(Debug)]
pub(super) struct Announcements {
    /// The boot number of this process.
    boot: BootNumber,
    /// What was said of this node itself.
    last_sent: Option<(HighWaterMark, DiskSpace)>,
    sent_at: Instant,
    /// [`Members::progress_version`] at `sent_at`.
    told_progress_version: u64,
    /// Linked since then: to be told at once.
    newcomers: BTreeSet<Member>,
}

impl Announcements {
    pub(super) fn new(boot: BootNumber) -> Self {
        Self {
            boot,
            last_sent: None,
            sent_at: Instant::ZERO,
            told_progress_version: 0,
            newcomers: BTreeSet::new(),
        }
    }

    pub(super) fn on_link_up(&mut self, peer: Member) {
        self.newcomers.insert(peer);
    }

    pub(super) fn on_link_down(&mut self, peer: Member) {
        self.newcomers.remove(&peer);
    }

    /// How far this node itself has come.
    pub(super) fn high_water_mark(&self, raft: &Raft) -> HighWaterMark {
        let log = raft.log();
        let index = log.committed().min(log.stable());
        HighWaterMark { boot: self.boot, index, ..HighWaterMark::default() }
    }

    /// When the others are to be told: news soon, and anything again after a while.
    pub(super) fn deadline(&self, space: DiskSpace, raft: &Raft, members: &Members) -> Instant {
        let Some((told_reached, told_space)) = self.last_sent else { return Instant::ZERO };
        let has_news = members.progress_version() != self.told_progress_version
            || self.high_water_mark(raft) != told_reached
            || is_worth_reporting(told_space, space);
        let heartbeats = if has_news { 1 } else { REPEATED_AFTER_HEARTBEATS };
        self.sent_at + raft.config().heartbeat * heartbeats
    }

    /// Sends this node's status to all members of `configuration` if the deadline has passed, and otherwise only to
    /// newly linked peers.
    pub(super) fn send(
        &mut self,
        now: Instant,
        space: DiskSpace,
        configuration: &Configuration,
        raft: &Raft,
        members: &Members,
        transport: &mut impl Transport,
    ) {
        if self.deadline(space, raft, members) <= now {
            self.newcomers.extend(configuration.members().filter(|member| *member != raft.member()));
            self.last_sent = Some((self.high_water_mark(raft), space));
            self.sent_at = now;
            self.told_progress_version = members.progress_version();
            report_address_to_leader(raft, members, transport);
        }
        if self.newcomers.is_empty() {
            return;
        }
        let message = Message::PeerStatus(self.peer_status(space, configuration, raft, members));
        for to in std::mem::take(&mut self.newcomers) {
            transport.send(to, &message);
        }
    }

    fn peer_status(
        &self,
        space: DiskSpace,
        configuration: &Configuration,
        raft: &Raft,
        members: &Members,
    ) -> PeerStatus {
        let local = (raft.member(), self.high_water_mark(raft));
        let is_member = |member: &Member| configuration.member(member.id) == Some(*member);
        let others = members.high_water_mark().filter(|(member, _)| is_member(member));
        let mut high_water_mark: Vec<(Member, HighWaterMark)> = others.chain([local]).collect();
        high_water_mark.sort_unstable_by_key(|(member, _)| *member);
        // Only for those whom this node itself knows: who is told believes it.
        let links = members.linked().into_iter().filter(is_member).collect();
        let version = env!("CARGO_PKG_VERSION").to_owned();
        PeerStatus { disk_space: space, high_water_mark, links, version }
    }
}

/// Returns whether peers need to learn of this change in disk space. The amount matters only while space is low.
fn is_worth_reporting(before: DiskSpace, now: DiskSpace) -> bool {
    let has_other_mebibytes = before.free_bytes >> 20 != now.free_bytes >> 20;
    before.level != now.level || now.level != SpaceLevel::Enough && has_other_mebibytes
}

/// A leader does not see where others find it: they tell it, if that is not what the log has.
fn report_address_to_leader(raft: &Raft, members: &Members, transport: &mut impl Transport) {
    let Some(leader) = raft.leader().filter(|leader| *leader != raft.member()) else { return };
    let noted = raft.configuration().and_then(|configuration| configuration.record(leader.id));
    if let Some(address) = members.found_address(leader)
        && noted.is_some_and(|record| record.address != *address)
    {
        transport
            .send(leader, &Message::JoinRequest(JoinRequest { member: leader, address: address.clone() }));
    }
}
