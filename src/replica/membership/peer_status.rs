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
use crate::wire::entry::{Configuration, Member, Reached};
use crate::wire::peer::{Knock, Message, PeerStatus, Room, RoomLevel};

/// After so many heartbeats without news the last are told again.
const REPEATED_AFTER_HEARTBEATS: u32 = 10;

/// What was told of this node's status.
#[derive(Debug)]
pub(super) struct Announcements {
    /// The boot number of this process.
    boot: BootNumber,
    /// What was said of this node itself.
    told: Option<(Reached, Room)>,
    told_at: Instant,
    /// [`Members::progress_version`] at `told_at`.
    told_progress_version: u64,
    /// Linked since then: to be told at once.
    newcomers: BTreeSet<Member>,
}

impl Announcements {
    pub(super) fn new(boot: BootNumber) -> Self {
        Self {
            boot,
            told: None,
            told_at: Instant::ZERO,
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
    pub(super) fn reached(&self, raft: &Raft) -> Reached {
        let log = raft.log();
        let index = log.committed().min(log.stable());
        Reached { boot: self.boot, index, ..Reached::default() }
    }

    /// When the others are to be told: news soon, and anything again after a while.
    pub(super) fn deadline(&self, room: Room, raft: &Raft, members: &Members) -> Instant {
        let Some((told_reached, told_room)) = self.told else { return Instant::ZERO };
        let has_news = members.progress_version() != self.told_progress_version
            || self.reached(raft) != told_reached
            || is_worth_reporting(told_room, room);
        let heartbeats = if has_news { 1 } else { REPEATED_AFTER_HEARTBEATS };
        self.told_at + raft.config().heartbeat * heartbeats
    }

    /// Sends this node's status to all members of `configuration` if the deadline has passed, and otherwise only to
    /// newly linked peers.
    pub(super) fn send(
        &mut self,
        now: Instant,
        room: Room,
        configuration: &Configuration,
        raft: &Raft,
        members: &Members,
        transport: &mut impl Transport,
    ) {
        if self.deadline(room, raft, members) <= now {
            self.newcomers.extend(configuration.members().filter(|member| *member != raft.member()));
            self.told = Some((self.reached(raft), room));
            self.told_at = now;
            self.told_progress_version = members.progress_version();
            tell_leader_where_it_is(raft, members, transport);
        }
        if self.newcomers.is_empty() {
            return;
        }
        let message = Message::PeerStatus(self.peer_status(room, configuration, raft, members));
        for to in std::mem::take(&mut self.newcomers) {
            transport.send(to, &message);
        }
    }

    fn peer_status(
        &self,
        room: Room,
        configuration: &Configuration,
        raft: &Raft,
        members: &Members,
    ) -> PeerStatus {
        let own = (raft.member(), self.reached(raft));
        let is_member = |member: &Member| configuration.member(member.id) == Some(*member);
        let others = members.reached().filter(|(member, _)| is_member(member));
        let mut reached: Vec<(Member, Reached)> = others.chain([own]).collect();
        reached.sort_unstable_by_key(|(member, _)| *member);
        // Only for those whom this node itself knows: who is told believes it.
        let links = members.linked().into_iter().filter(is_member).collect();
        let version = env!("CARGO_PKG_VERSION").to_owned();
        PeerStatus { room, reached, links, version }
    }
}

/// Returns whether peers need to learn of this change in disk space. The amount matters only while space is low.
fn is_worth_reporting(before: Room, now: Room) -> bool {
    let has_other_mebibytes = before.free_bytes >> 20 != now.free_bytes >> 20;
    before.level != now.level || now.level != RoomLevel::Enough && has_other_mebibytes
}

/// A leader does not see where others find it: they tell it, if that is not what the log has.
fn tell_leader_where_it_is(raft: &Raft, members: &Members, transport: &mut impl Transport) {
    let Some(leader) = raft.leader().filter(|leader| *leader != raft.member()) else { return };
    let noted = raft.configuration().and_then(|configuration| configuration.row(leader.id));
    if let Some(address) = members.found_address(leader)
        && noted.is_some_and(|row| row.address != *address)
    {
        transport.send(leader, &Message::Knock(Knock { member: leader, address: address.clone() }));
    }
}
