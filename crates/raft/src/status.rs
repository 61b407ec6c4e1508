//! A read-only view of a node, for the caller's decisions and reports.

use litemap::LiteMap;

use super::candidate::Phase;
use super::core::Core;
use super::latency::WriteLatency;
use super::liveness::{Liveness, TimerOnly};
use super::node::{Raft, Role};
use super::timeouts::Stall;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LogIndex;
use kvstore_wire::entry::{HardState, LeaderPriority, Member, SnapshotId};
use kvstore_wire::raft::RoleName;

/// The state of a node, and the work that it has for the caller. Returned by [`Raft::status`].
///
/// This is only a reference to the node. Each method computes its result when it is called, and
/// none allocates, so a request pays only for what it reads.
#[derive(Clone, Copy, Debug)]
pub struct Status<'a> {
    pub(super) core: &'a Core,
    pub(super) role: &'a Role,
    pub(super) liveness: &'a Liveness,
}

impl Raft {
    /// Returns a read-only view of this node and, on a leader, of its followers.
    pub fn status(&self) -> Status<'_> {
        Status { core: &self.core, role: &self.role, liveness: &self.liveness }
    }
}

impl<'a> Status<'a> {
    /// Returns the node's role as shown to operators. Unlike the three Raft roles, the result
    /// distinguishes learners from followers and pre-candidates from candidates.
    pub fn role(self) -> RoleName {
        match self.role {
            Role::Follower(_)
                if self.core.log.configuration().is_some() && !self.core.is_voter() =>
            {
                RoleName::Learner
            }
            Role::Follower(_) => RoleName::Follower,
            Role::Candidate(candidate) => match candidate.phase() {
                Phase::PreVote { .. } => RoleName::PreCandidate,
                Phase::Vote => RoleName::Candidate,
            },
            Role::Leader(_) => RoleName::Leader,
        }
    }

    /// Returns the current term and vote, which may not be durable yet.
    pub fn hard_state(self) -> HardState {
        self.core.hard_state
    }

    /// Returns whether the term, the vote or any entry is not known to be durable.
    pub fn has_unsynced(self) -> bool {
        self.core.has_unsynced()
    }

    /// Returns the target of this leader's leadership transfer, if one is in progress.
    pub fn transferring_to(self) -> Option<Member> {
        Some(self.leading()?.transfer?.to())
    }

    /// Returns whether this node is transferring its leadership, and therefore rejects proposals.
    pub fn is_transferring(self) -> bool {
        self.transferring_to().is_some()
    }

    /// Returns when this leader began the oldest round of heartbeats that no majority has confirmed.
    /// Returns `None` if there is no such round, or this node is not the leader.
    pub fn unconfirmed_since(self) -> Option<Instant> {
        self.leading()?.rounds.unconfirmed_since()
    }

    /// Returns the minimum election timeout, which is longer than configured while stalls recur.
    pub fn election_min(self) -> Duration {
        self.core.election_min()
    }

    /// Returns the maximum election timeout, which is extended by as much as the minimum.
    pub fn election_max(self) -> Duration {
        self.core.election_max()
    }

    /// Returns the recurring stall that currently extends the election timeouts, or `None` if they
    /// are not extended.
    pub fn recurring_stall(self) -> Option<Stall> {
        self.core.timeouts.recurring()
    }

    /// Returns how long this follower lets its leader leave a probe without a response, or `None` if
    /// this node follows no leader.
    pub fn probe_wait(self) -> Option<Result<Duration, TimerOnly>> {
        let Role::Follower(follower) = self.role else { return None };
        Some(self.liveness.suspicion.own_wait(self.core, follower.leader()?))
    }

    /// Returns how long this node takes to store its term, vote and entries.
    pub fn write_latency(self) -> WriteLatency {
        self.core.latency
    }

    /// Returns the [quarantined](Raft::set_quarantined) members, each with its applied index.
    pub fn quarantined(self) -> &'a LiteMap<Member, LogIndex> {
        &self.core.quarantined
    }

    /// Returns whether this node is quarantined.
    pub fn is_quarantined(self) -> bool {
        self.core.is_quarantined()
    }

    /// Returns whether this node has [withdrawn](Raft::withdraw).
    pub fn is_withdrawn(self) -> bool {
        self.core.is_withdrawn
    }

    /// Returns whether there is anything to send or persist now. Work that waits for a timeout or a
    /// response does not count.
    pub fn has_ready(self, now: Instant) -> bool {
        self.has_messages(now) || self.has_unsynced() || !self.core.outbox.promises.is_empty()
    }

    /// Returns whether there is anything to do now that need not wait for the disk.
    pub fn has_messages(self, now: Instant) -> bool {
        let core = self.core;
        let has_role_work = match self.role {
            Role::Leader(leader) => leader.has_work(core, now),
            Role::Follower(follower) => follower.has_requests(core, self.liveness, now),
            Role::Candidate(_) => false,
        };
        has_role_work || !core.outbox.messages.is_empty() || !core.snapshot_inputs.is_empty()
    }

    /// Returns the indexes from which the caller should read entries from disk: at most one for the
    /// state machine and one for each follower. An index is returned again until
    /// [`Raft::on_entries_read`] supplies its entry.
    pub fn wanted_entries(self) -> impl Iterator<Item = LogIndex> {
        let log = &self.core.log;
        let enough_bytes = self.core.config.max_append_bytes;
        let to_send = self
            .followers()
            .filter_map(move |(_, progress)| progress.wanted_entries(log, enough_bytes));
        log.wanted_to_apply(enough_bytes).into_iter().chain(to_send)
    }

    /// Returns whether the snapshot covers entries that this node's log is not known to contain, or
    /// ends this node's quarantine.
    pub fn needs_snapshot(self, id: &SnapshotId) -> bool {
        self.core.needs_snapshot(id)
    }

    /// Returns the priority of `member` in the latest configuration, or the default if it is not
    /// listed.
    pub fn priority_of(self, member: Member) -> LeaderPriority {
        self.core.priority_of(member)
    }

    /// Returns whether this node is connected to `peer`.
    pub fn is_linked(self, peer: Member) -> bool {
        self.core.links.contains_key(&peer)
    }

    /// Returns whether this node is a follower that has heard from its leader within two heartbeat
    /// intervals.
    pub fn hears_leader(self, now: Instant) -> bool {
        let Role::Follower(follower) = self.role else { return false };
        follower.leader().is_some()
            && now.since(self.liveness.heard_at()) < self.core.config.heartbeat * 2
    }
}
