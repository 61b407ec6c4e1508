//! The free disk space that other members have reported.

use std::collections::BTreeMap;

use crate::time::{Duration, Instant};
use crate::wire::entry::Member;
use crate::wire::peer::DiskSpace;

/// The last report of each peer that is linked, or was linked recently.
#[derive(Debug, Default)]
pub(super) struct PeerDisks {
    /// What room the disks have of those that are linked (enough, until they tell), or were a moment
    /// ago: a link that flaps says nothing about a disk.
    rooms: BTreeMap<Member, DiskSpace>,
    /// Those in `rooms` that are not linked, and since when.
    unlinked: BTreeMap<Member, Instant>,
}

impl PeerDisks {
    pub(super) fn on_link_up(&mut self, peer: Member) {
        self.unlinked.remove(&peer);
        self.rooms.entry(peer).or_default();
    }

    pub(super) fn on_link_down(&mut self, now: Instant, peer: Member) {
        self.unlinked.entry(peer).or_insert(now);
    }

    pub(super) fn on_report(&mut self, peer: Member, space: DiskSpace) {
        self.rooms.insert(peer, space);
    }

    /// Forgets the rooms of members that have not been linked for so long.
    pub(super) fn forget_disk_space(&mut self, now: Instant, unlinked_for: Duration) {
        for (peer, _) in self.unlinked.extract_if(.., |_, since| now.since(*since) >= unlinked_for) {
            self.rooms.remove(&peer);
        }
    }

    /// What room a member's disk has: enough, until it tells.
    pub(super) fn disk_space(&self, member: Member) -> DiskSpace {
        self.rooms.get(&member).copied().unwrap_or_default()
    }

    /// The room of each member that is linked, or was a moment ago.
    pub(super) fn rooms(&self) -> impl Iterator<Item = (Member, DiskSpace)> {
        self.rooms.iter().map(|(id, space)| (*id, *space))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    #[test]
    fn room_of_a_member_is_forgotten_once_it_was_not_linked_for_so_long() {
        let peer = Member { id: NodeId(2), incarnation: Incarnation(2) };
        let mut disks = PeerDisks::default();
        disks.on_link_up(peer);
        disks.on_link_down(Instant::from_millis(10), peer);
        disks.on_link_up(peer);
        disks.forget_disk_space(Instant::from_millis(500), Duration::from_millis(250));
        assert_eq!(disks.rooms().count(), 1, "it is linked");
        disks.on_link_down(Instant::from_millis(500), peer);
        disks.forget_disk_space(Instant::from_millis(749), Duration::from_millis(250));
        assert_eq!(disks.rooms().count(), 1);
        disks.forget_disk_space(Instant::from_millis(750), Duration::from_millis(250));
        assert_eq!(disks.rooms().count(), 0);
    }
}
