//! What members tell each other of themselves, besides consensus: how far each has come, and what room
//! its disk has (see `space.rs`).
//!
//! A directory that is put back from an old copy forgets what it acknowledged, and its vote could
//! make others forget it too. Nothing in it can tell. So every member remembers how far each other
//! one had come: a boot, and an index up to which its disk has the log **and** which is committed,
//! since only what is committed is never taken back. A leader sees that of its followers with each
//! acknowledgement; everybody tells everybody, at most once a heartbeat and only news, what it
//! knows of all, and repeats it now and then in case it was lost. It is stored with the next write of
//! the log: nothing waits for it. Who comes back below is not linked to (`server/peers/may_link.rs`).

use std::collections::BTreeSet;

use crate::replica::{Replica, Transport};
use crate::storage::Disk;
use crate::time::Instant;
use crate::types::LogIndex;
use crate::wire::entry::{Configuration, Member, Reached};
use crate::wire::peer::{Knock, Message, PeerStatus, Room, RoomLevel};

/// After so many heartbeats without news the last are told again.
const REPEATED_AFTER_HEARTBEATS: u32 = 10;

/// What was told of this node's status.
#[derive(Debug, Default)]
pub(crate) struct Announcements {
    /// What was said of this node itself.
    told: Option<(Reached, Room)>,
    told_at: Instant,
    /// Another member was seen to come further since.
    has_seen_more: bool,
    /// Linked since then: to be told at once.
    newcomers: BTreeSet<Member>,
}

impl Announcements {
    pub(crate) fn on_link_up(&mut self, peer: Member) {
        self.newcomers.insert(peer);
    }

    pub(crate) fn on_link_down(&mut self, peer: Member) {
        self.newcomers.remove(&peer);
    }

    pub(crate) fn on_seen_more(&mut self) {
        self.has_seen_more = true;
    }

    /// Whether there is more to tell than was told. How much room there is is news only while it matters.
    fn has_news(&self, reached: Reached, room: Room) -> bool {
        self.has_seen_more
            || self.told.is_none_or(|(then, told)| {
                let is_felt =
                    room.level != RoomLevel::Enough && told.free_bytes >> 20 != room.free_bytes >> 20;
                then != reached || told.level != room.level || is_felt
            })
    }
}

impl<D: Disk> Replica<D> {
    /// How far this node itself has come.
    #[must_use]
    pub fn reached(&self) -> Reached {
        let log = self.raft.log();
        let index = log.committed().min(log.stable());
        Reached { boot: self.own.boot, index, ..Reached::default() }
    }

    /// The last index of the log that this node's disk has.
    #[must_use]
    pub fn durable_index(&self) -> LogIndex {
        self.raft.log().stable()
    }

    /// How far a member was seen to come.
    #[must_use]
    pub fn seen(&self, member: Member) -> Reached {
        self.members.reached().find(|(id, _)| *id == member).map(|(_, reached)| reached).unwrap_or_default()
    }

    /// Which members were seen to have come further since the last call: by this, links to them are
    /// to be judged.
    pub fn take_reached(&mut self) -> Vec<(Member, Reached)> {
        self.members.take_unjudged()
    }

    /// A member tells how it stands.
    pub(crate) fn on_peer_status(&mut self, from: Member, status: &PeerStatus) {
        let Some(configuration) = self.raft.configuration() else { return };
        let is_known = configuration.member(from.id) == Some(from);
        // A log that is far behind may know nobody who is still there.
        if (is_known || self.members.is_linked(from)) && self.members.on_status(from, status) {
            self.membership.on_vouched();
        }
        if !is_known {
            return;
        }
        for (member, reached) in &status.reached {
            if *member != self.own.member && configuration.member(member.id) == Some(*member) {
                self.members.on_reached(*member, *reached);
            }
        }
    }

    /// A leader learns of its followers by their acknowledgements.
    pub(crate) fn note_acknowledged(&mut self) {
        for (id, index) in self.raft.acknowledged() {
            self.members.on_acknowledged(id, index);
        }
    }

    /// Tells the others how this node stands, if the time has come.
    pub(crate) fn tell_peer_status(&mut self, now: Instant, transport: &mut impl Transport) {
        if self.announcement_deadline().is_some_and(|deadline| deadline <= now) {
            self.members.announcements.newcomers.extend(self.other_members());
            let told = Some((self.reached(), self.own.space.room()));
            let announcements = &mut self.members.announcements;
            (announcements.told, announcements.told_at, announcements.has_seen_more) = (told, now, false);
            self.tell_leader_where_it_is(transport);
        }
        if self.members.announcements.newcomers.is_empty() {
            return;
        }
        let Some(status) = self.peer_status() else { return };
        let message = Message::PeerStatus(status);
        for to in std::mem::take(&mut self.members.announcements.newcomers) {
            transport.send(to, &message);
        }
    }

    /// A leader does not see where others find it: they tell it, if that is not what the log has.
    fn tell_leader_where_it_is(&self, transport: &mut impl Transport) {
        let Some(leader) = self.leader().filter(|leader| *leader != self.own.member) else { return };
        let noted = self.configuration().and_then(|configuration| configuration.row(leader.id));
        if let Some(address) = self.members.found_address(leader)
            && noted.is_some_and(|row| row.address != *address)
        {
            transport.send(leader, &Message::Knock(Knock { member: leader, address: address.clone() }));
        }
    }

    /// When the others are to be told: news soon, and anything again after a while.
    pub(crate) fn announcement_deadline(&self) -> Option<Instant> {
        self.known_members()?;
        let announcements = &self.members.announcements;
        if announcements.told.is_none() {
            return Some(Instant::ZERO);
        }
        let has_news = announcements.has_news(self.reached(), self.own.space.room());
        let heartbeats = if has_news { 1 } else { REPEATED_AFTER_HEARTBEATS };
        Some(announcements.told_at + self.raft.config().heartbeat * heartbeats)
    }

    fn peer_status(&self) -> Option<PeerStatus> {
        let configuration = self.known_members()?;
        let own = (self.own.member, self.reached());
        let is_member = |member: &Member| configuration.member(member.id) == Some(*member);
        let others = self.members.reached().filter(|(member, _)| is_member(member));
        let mut reached: Vec<(Member, Reached)> = others.chain([own]).collect();
        reached.sort_unstable_by_key(|(member, _)| *member);
        // Only for those whom this node itself knows: who is told believes it.
        let links = self.members.linked().into_iter().filter(is_member).collect();
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Some(PeerStatus { room: self.own.space.room(), reached, links, version })
    }

    fn other_members(&self) -> Vec<Member> {
        let members = self.known_members().into_iter().flat_map(Configuration::members);
        members.filter(|member| *member != self.own.member).collect()
    }
}
