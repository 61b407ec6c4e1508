//! Keeps a disk from filling up, because a node that cannot write its log exits.
//!
//! Each node keeps a **reserve** of free space: enough for its next snapshot, for two log segments, and for the largest
//! possible write. A node is **low on space** exactly while it has less free space than its reserve. That one condition
//! drives everything: the node logs a warning, reports it to its peers and in `status`, and transfers leadership if a
//! majority is not low. A leader rejects writes that need the disk of a low node. The size of a write plays no part,
//! since the reserve covers any single write.
//!
//! Deletes make the next snapshot smaller, so they are accepted until the log itself is about to run out of space.
//! Reads, elections, no-ops and expiry always continue. A node recovers by itself once it has enough free space again.

mod peer_disks;

use crate::kv::StateMachine;
use crate::raft::Raft;
use crate::storage::{Disk, Storage};
use crate::time::{Duration, Instant};
use crate::types::NodeId;
use crate::wire::MAX_CLIENT_FRAME_BYTES;
use crate::wire::client::{DiskStatus, Operation, RequestError};
use crate::wire::entry::Member;
use crate::wire::peer::{DiskSpace, SpaceLevel};
use peer_disks::PeerDisks;

/// How often the disk is asked at most.
const PERIOD: Duration = Duration::from_millis(100);
/// A leader that is low tries to hand over again after so many maximum election timeouts: one try takes
/// one of them at most.
const TRANSFER_TIMEOUTS: u32 = 2;
/// Segments of the log that are kept in reserve, besides a snapshot.
const RESERVED_SEGMENTS: u64 = 2;
/// Log capacity that deletes must leave for elections and expiry, unless segments are smaller than this.
const LOG_MARGIN_BYTES: u64 = 4 << 20;
/// An estimate of the log space that a write takes besides its key and values.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The free space on this node's disk and on its peers' disks.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// Whether writes to this disk are synced. Only reported in `status`.
    fsync: bool,
    /// The size of a log segment.
    segment_bytes: u64,
    disk_space: DiskSpace,
    peers: PeerDisks,
    looked_at: Option<Instant>,
    /// Bytes that this leader took since the last look, and between the one before and that: the rooms that others
    /// tell are of then.
    taken_bytes: [usize; 2],
    /// When this leader last tried to hand over, and to whom; it is forgotten with its leadership.
    handed_over: Option<(Instant, Member)>,
    /// There was no room for the log's next segment: it is not made before this.
    no_segment_until: Option<Instant>,
    /// A spare segment would take space that the next snapshot needs, or would not fit at all.
    is_too_full_for_spare: bool,
}

impl Space {
    pub(super) fn new(fsync: bool, segment_bytes: u64) -> Self {
        Self { fsync, segment_bytes, ..Self::default() }
    }

    pub(super) fn disk_space(&self) -> DiskSpace {
        self.disk_space
    }

    /// Returns what `peer` last reported. A peer that has not reported counts as having enough space.
    pub(super) fn peer_space(&self, peer: Member) -> DiskSpace {
        self.peers.disk_space(peer)
    }

    /// For people.
    pub(super) fn disk_status(&self) -> DiskStatus {
        let DiskSpace { free_bytes, reserve_bytes, .. } = self.disk_space;
        DiskStatus { fsync: self.fsync, free_bytes, reserve_bytes }
    }

    pub(super) fn on_link_up(&mut self, peer: Member) {
        self.peers.on_link_up(peer);
    }

    pub(super) fn on_link_down(&mut self, now: Instant, peer: Member) {
        self.peers.on_link_down(now, peer);
    }

    pub(super) fn on_peer_report(&mut self, peer: Member, space: DiskSpace) {
        self.peers.on_report(peer, space);
    }

    /// A write of so many bytes is in the log.
    pub(super) fn on_taken(&mut self, bytes: usize) {
        self.taken_bytes[0] += bytes + ENTRY_OVERHEAD_BYTES;
    }

    /// Measures the disk, at most once per [`PERIOD`], and transfers leadership if this leader is low on space.
    /// Returns whether the node became low on space or recovered.
    ///
    /// `offered_bytes` is the size of a snapshot from the leader that did not fit, or 0.
    pub(super) fn measure(
        &mut self,
        now: Instant,
        offered_bytes: u64,
        raft: &mut Raft,
        storage: &mut Storage<impl Disk>,
        state: &StateMachine,
    ) -> bool {
        if self.looked_at.is_some_and(|then| now.since(then) < PERIOD) {
            return false;
        }
        self.looked_at = Some(now);
        self.taken_bytes = [0, self.taken_bytes[0]];
        self.peers.forget_disk_space(now, raft.config().election_max);
        let before = self.disk_space.level;
        // The next snapshot is the leader's, if it offers one.
        self.disk_space = self.space_now(before, offered_bytes.max(state.snapshot_bytes()), storage);
        let has_changed = (before == SpaceLevel::Enough) != (self.disk_space.level == SpaceLevel::Enough);
        if has_changed {
            announce_space(self.disk_space, state);
        }
        self.transfer_if_low_on_space(now, raft);
        has_changed
    }

    fn space_now(
        &mut self,
        before: SpaceLevel,
        snapshot_bytes: u64,
        storage: &mut Storage<impl Disk>,
    ) -> DiskSpace {
        // The next snapshot can use this room. Without it, each new snapshot would make a tight disk seem full for a moment.
        let freeing_bytes = storage.freeing_bytes();
        let Some(free_bytes) = storage.free_bytes() else { return DiskSpace::default() };
        let snapshot_bytes = snapshot_bytes.saturating_sub(freeing_bytes);
        self.is_too_full_for_spare = free_bytes < storage.reserve_bytes(snapshot_bytes, 1);
        let needed_bytes = storage.reserve_bytes(snapshot_bytes, RESERVED_SEGMENTS);
        // One of the reserved segments is for writes in flight. It may be smaller than a single write.
        let headroom_bytes = self.burst_bytes(SpaceLevel::Enough) - self.segment_bytes;
        let reserve_bytes = needed_bytes.saturating_add(headroom_bytes);
        if before == SpaceLevel::Enough && free_bytes >= reserve_bytes {
            return DiskSpace { free_bytes, reserve_bytes, level: SpaceLevel::Enough };
        }
        // The reserve is larger while the node is low, so that a disk at the threshold does not flap.
        let raised_bytes = reserve_bytes.saturating_add(needed_bytes / 8);
        let (reserve_bytes, level) = if free_bytes >= raised_bytes {
            (reserve_bytes, SpaceLevel::Enough)
        } else if storage.log_capacity_bytes(free_bytes) >= self.log_margin_bytes() {
            (raised_bytes, SpaceLevel::Low)
        } else {
            (raised_bytes, SpaceLevel::None)
        };
        DiskSpace { free_bytes, reserve_bytes, level }
    }

    fn log_margin_bytes(&self) -> u64 {
        self.segment_bytes.min(LOG_MARGIN_BYTES)
    }

    /// Returns how many bytes of a disk's reserve writes may use before the disk is measured again.
    fn burst_bytes(&self, level: SpaceLevel) -> u64 {
        match level {
            SpaceLevel::Enough => self.segment_bytes.max(MAX_CLIENT_FRAME_BYTES.into()),
            SpaceLevel::Low => self.log_margin_bytes() / 2,
            SpaceLevel::None => 0,
        }
    }

    /// There is no room for the log's next segment: it is not made for a while.
    pub(super) fn on_no_space_for_segment(&mut self, now: Instant, id: NodeId) {
        self.no_segment_until = Some(now + timeout(id));
    }

    /// Has the log's next segment made, as soon as it may be. Where the disk is low, gives back what is kept beyond
    /// that: the reserve has no use for it.
    pub(super) fn prepare_segment(&self, now: Instant, raft: &Raft, storage: &mut Storage<impl Disk>) {
        let is_early = self.no_segment_until.is_some_and(|until| now < until);
        if self.disk_space.level != SpaceLevel::Enough {
            storage.give_back();
        }
        // Without a leader the disk is kept free for votes; without room, for the log itself.
        if raft.leader().is_some() && !self.is_too_full_for_spare && !is_early {
            storage.prepare_segment();
        }
    }

    /// Whether a snapshot is worth taking early: the disk is low, and the log before it would go.
    pub(super) fn would_free_space(
        &self,
        log_bytes: u64,
        storage: &Storage<impl Disk>,
        state: &StateMachine,
    ) -> bool {
        self.disk_space.level != SpaceLevel::Enough
            && log_bytes >= self.segment_bytes * RESERVED_SEGMENTS
            && self.disk_space.free_bytes >= storage.reserve_bytes(state.snapshot_bytes(), 1)
    }

    /// Rejects `operation` if the disks cannot take it now.
    pub(super) fn check_write(
        &self,
        operation: &Operation,
        raft: &Raft,
        state: &StateMachine,
    ) -> Result<(), RequestError> {
        let needed = match operation {
            Operation::Delete { .. } | Operation::CloseSession { .. } => SpaceLevel::Low,
            _ => SpaceLevel::Enough,
        };
        if let Some((id, space)) = self.blocking_disk(raft, |space| space.level >= needed) {
            let (free, reserve) = (mebibytes(space.free_bytes), mebibytes(space.reserve_bytes));
            let advice = advice(space, state);
            return Err(RequestError::NoSpace(format!(
                "node {id} has {free} of disk left, less than its reserve of {reserve}: {advice}"
            )));
        }
        // A burst must not overrun a disk between two measurements. This passes within two periods, so clients retry.
        let bytes = (operation.payload_bytes() + self.taken_bytes.iter().sum::<usize>()) as u64;
        let overrun = self.blocking_disk(raft, |space| {
            let surplus_bytes = space.free_bytes.saturating_sub(space.reserve_bytes);
            space.level >= needed && bytes <= surplus_bytes.saturating_add(self.burst_bytes(space.level))
        });
        let Some((id, _)) = overrun else { return Ok(()) };
        Err(RequestError::Busy(format!(
            "writes are slowed down because node {id} has little disk space left"
        )))
    }

    /// Returns the fullest disk that fails `has_space`, if this leader's disk fails it or no majority passes it.
    fn blocking_disk(
        &self,
        raft: &Raft,
        has_space: impl Fn(DiskSpace) -> bool + Copy,
    ) -> Option<(Member, DiskSpace)> {
        let quorum = quorum(raft)?;
        let (with_space, without) = self.count_by_space(raft, has_space);
        let is_local = !has_space(self.disk_space) && raft.transferring_to().is_none();
        let is_majority = with_space < quorum && with_space + without >= quorum;
        if !is_local && !is_majority {
            return None;
        }
        // A learner's disk blocks nothing, and a full follower is not the cause if only the leader's disk blocks.
        let voters = raft.log().voters();
        let others = self.peers.rooms().filter(|(member, _)| is_majority && voters.contains(*member));
        let rooms = [(raft.member(), self.disk_space)].into_iter().chain(others);
        rooms.filter(|(_, space)| !has_space(*space)).min_by_key(|(_, space)| space.free_bytes)
    }

    /// A leader that is low gives way if a majority of the others are not.
    fn transfer_if_low_on_space(&mut self, now: Instant, raft: &mut Raft) {
        if !raft.is_leader() {
            self.handed_over = None;
            return;
        }
        let is_low = self.disk_space.level != SpaceLevel::Enough;
        let pause = raft.config().election_max * TRANSFER_TIMEOUTS;
        let is_early = self.handed_over.is_some_and(|(then, _)| now.since(then) < pause);
        if !is_low || is_early || raft.transferring_to().is_some() {
            return;
        }
        let Some(quorum) = quorum(raft) else { return };
        if self.count_by_space(raft, |space| space.level == SpaceLevel::Enough).0 < quorum {
            return;
        }
        let has_space = |id: Member| {
            let mut rooms = self.peers.rooms();
            rooms.any(|(member, space)| member == id && space.level == SpaceLevel::Enough)
        };
        // Who was tried in vain may hear nothing, or be asleep: another one's turn comes.
        let tried = self.handed_over.map(|(_, to)| to);
        let another = raft.successor(|id| has_space(id) && Some(id) != tried);
        if let Some(to) = another.or_else(|| raft.successor(has_space))
            && raft.transfer_leadership(now, to).is_ok()
        {
            self.handed_over = Some((now, to));
            log::warn!("handing over to id={to}, whose disk has more room");
        }
    }

    /// How many voters, this one included, have room, and how many have not. Who has not been linked for a
    /// while is not counted.
    fn count_by_space(&self, raft: &Raft, has_space: impl Fn(DiskSpace) -> bool) -> (usize, usize) {
        let voters = raft.log().voters();
        let others = self.peers.rooms().filter(|(member, _)| voters.contains(*member));
        let rooms = others.map(|(_, space)| space).chain([self.disk_space]);
        rooms.fold((0, 0), |(with_space, without), space| match has_space(space) {
            true => (with_space + 1, without),
            false => (with_space, without + 1),
        })
    }
}

fn quorum(raft: &Raft) -> Option<usize> {
    let voters = raft.log().voters();
    (!voters.is_empty()).then(|| voters.majority())
}

fn announce_space(space: DiskSpace, state: &StateMachine) {
    let (free, reserve) = (mebibytes(space.free_bytes), mebibytes(space.reserve_bytes));
    match space.level {
        SpaceLevel::Enough => log::info!("the disk has room again: {free} are free, {reserve} in reserve"),
        SpaceLevel::Low | SpaceLevel::None => log::warn!(
            "the disk is nearly full: {free} are free, less than the reserve of {reserve}. Writes that need this node \
             are rejected: {}",
            advice(space, state)
        ),
    }
}

/// Returns what ends a shortage. Suggests deleting keys only if deletes are accepted and can lower the reserve enough.
fn advice(space: DiskSpace, state: &StateMachine) -> String {
    let missing_bytes = space.reserve_bytes.saturating_sub(space.free_bytes);
    let deleting_helps = space.level == SpaceLevel::Low && state.data_bytes() >= missing_bytes;
    let alternative = if deleting_helps { ", or delete keys" } else { "" };
    format!("free some space on that disk (at least {} MiB){alternative}", missing_bytes.div_ceil(1 << 20))
}

/// How long a node tries nothing again for which there was no room. Nodes that share a disk differ in it,
/// so that one of them finds what the others gave back.
pub(super) fn timeout(id: NodeId) -> Duration {
    Duration::from_secs(1 + id.0 % 4)
}

#[expect(clippy::cast_precision_loss, reason = "for people, one digit behind the point")]
pub(super) fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
