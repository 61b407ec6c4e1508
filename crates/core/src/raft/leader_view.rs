//! A read-only view of what a leader knows about its followers.

use super::latency::WriteLatency;
use super::node::Raft;
use super::progress::{Progress, ProgressState};
use super::snapshots::SnapshotReceiver;
use crate::time::Instant;
use crate::types::LogIndex;
use crate::wire::entry::Member;

/// The members to which a node replicates its log. There are none unless it is the leader.
#[derive(Clone, Copy, Debug)]
pub struct Followers<'a> {
    raft: &'a Raft,
}

/// A member's replication progress, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The highest index known to be replicated on the member.
    pub match_index: LogIndex,
    /// When the leader last received a response from the member.
    pub heard_at: Instant,
    /// Whether the member has kept up with the commit index for three consecutive heartbeats.
    pub is_ready: bool,
    /// How long the member takes to acknowledge entries on its current connection.
    pub latency: WriteLatency,
}

impl Raft {
    /// Returns the leader's view of its followers, which is empty on any other node.
    pub fn followers(&self) -> Followers<'_> {
        Followers { raft: self }
    }
}

impl<'a> Followers<'a> {
    pub(super) fn iter(self) -> impl Iterator<Item = (&'a Member, &'a Progress)> {
        self.raft.leading().into_iter().flat_map(|leader| &leader.progress)
    }

    /// Returns the replication progress of `member`, or `None` if this node is not the leader or
    /// does not replicate to it.
    pub fn progress_of(self, member: Member) -> Option<MemberProgress> {
        let progress = self.raft.leading()?.progress.get(&member)?;
        Some(MemberProgress {
            match_index: progress.match_index(),
            heard_at: progress.seen_at,
            is_ready: progress.is_ready(),
            latency: progress.latency,
        })
    }

    /// Returns, for each follower, the highest committed index known to be durable on it. Empty if
    /// this node is not the leader.
    pub fn acknowledged(self) -> impl Iterator<Item = (Member, LogIndex)> {
        // Uncommitted entries do not count, because the follower may still have to truncate them.
        self.iter().map(move |(id, progress)| {
            (*id, progress.match_index().min(self.raft.core.log.committed()))
        })
    }

    /// Returns the largest number of entry bytes in flight to any one follower, or 0 if this node
    /// is not the leader.
    pub fn in_flight_bytes(self) -> usize {
        self.iter().map(|(_, progress)| progress.window.in_flight_bytes()).max().unwrap_or(0)
    }

    /// Returns the index after which responsive followers still need entries. A follower that is
    /// receiving a snapshot needs the entries after that snapshot. Returns the last index if this
    /// node is not the leader.
    pub fn wanted_after(self, now: Instant) -> LogIndex {
        let moving =
            self.iter().filter(|(_, progress)| progress.is_responsive(&self.raft.core.config, now));
        let after = moving.map(|(_, progress)| match progress.state() {
            ProgressState::Snapshot { index } => index,
            _ => progress.match_index(),
        });
        after.min().unwrap_or(self.raft.core.log.last_index())
    }

    /// Returns the most up-to-date connected voter that satisfies `may_lead`, preferring voters
    /// that are not leaving. Returns `None` if there is none or this node is not the leader.
    pub fn successor(self, may_lead: impl Fn(Member) -> bool) -> Option<Member> {
        self.raft.leading()?.successor(&self.raft.core, may_lead)
    }

    /// Returns whether this leader has allowed `peer` to campaign in a leadership transfer during
    /// the current term. If so, the transfer may succeed even after the leader has abandoned it.
    pub fn has_confirmed_transfer(self, peer: Member) -> bool {
        let progress = self.raft.leading().and_then(|leader| leader.progress.get(&peer));
        progress.is_some_and(|progress| progress.may_win)
    }

    /// Returns the followers that need a snapshot. A quarantined leader sends none.
    pub fn snapshot_receivers(self) -> impl Iterator<Item = SnapshotReceiver> {
        let core = &self.raft.core;
        self.iter().filter_map(|(id, progress)| {
            if core.is_quarantined() {
                return None;
            }
            let at_least = match progress.state() {
                ProgressState::Snapshot { index } => index,
                _ => {
                    let saved = core.log.snapshot()?.index;
                    core.quarantined.get(id).filter(|applied| **applied < saved)?.next()
                }
            };
            Some(SnapshotReceiver {
                id: *id,
                at_least,
                is_linked: core.links.contains_key(id),
                window_bytes: progress.window.width(),
            })
        })
    }
}
