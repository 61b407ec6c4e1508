//! Read-only views of a replica, for the server, for clients and for metrics.

use std::collections::{BTreeMap, BTreeSet};

use super::membership::seen_members;
use super::{Counters, Replica};
use crate::kv::StateMachine;
use crate::raft::{Raft, RaftEvent};
use crate::storage::Disk;
use crate::time::Instant;
use crate::types::LogIndex;
use crate::wire::client::{NodeStatus, ResourceUsage, SecurityStatus, SeenMembers};
use crate::wire::entry::{Configuration, HighWaterMark, JoinRecord, Member};
use crate::wire::hello::ServerHello;

impl<D: Disk> Replica<D> {
    /// The consensus state, to look at.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The state machine, to look at.
    #[must_use]
    pub fn state(&self) -> &StateMachine {
        &self.state
    }

    /// The leader of the current term, if known (possibly this node).
    #[must_use]
    pub fn leader(&self) -> Option<Member> {
        self.raft.leader()
    }

    /// The members; none before the founding.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        self.raft.configuration()
    }

    /// When `tick` must be called at the latest.
    #[must_use]
    pub fn next_wake(&self) -> Option<Instant> {
        self.timers.next_wake()
    }

    /// Whether `process_ready` has work left that waits for nothing.
    #[must_use]
    pub fn has_work(&self, now: Instant) -> bool {
        let log = self.raft.log();
        log.applied() < log.committed()
            || self.requests.has_work(log.applied())
            || !self.responses.is_empty()
            || self.has_snapshot_work(now)
            || self.raft.has_ready(now)
    }

    /// Whether clients should be read: not while the uncommitted log is at its cap, since it will
    /// have room in a moment. If it gets none for long, they are read all the same, and told so.
    #[must_use]
    pub fn takes_requests(&self, now: Instant) -> bool {
        self.requests.takes_requests(now)
    }

    /// After `begin_leadership_transfer`: whether the process may exit now. A leader waits until it has given
    /// way (links that are lost at this moment may be back at the next) and whoever waits here is
    /// answered or referred to its successor, for one maximum election timeout at most; what is
    /// unanswered then stays so, since nobody knows what becomes of it.
    #[must_use]
    pub fn may_exit(&self, now: Instant) -> bool {
        self.leadership_transfer.may_exit(
            now,
            self.requests.is_empty() && self.responses.is_empty(),
            &self.raft,
        )
    }

    /// When a leaving process must look at `may_exit` again, at the latest.
    #[must_use]
    pub fn exit_at(&self) -> Option<Instant> {
        self.leadership_transfer.exit_at()
    }

    /// To which cluster this node belongs; none before it is admitted.
    #[must_use]
    pub fn join_record(&self) -> Option<JoinRecord> {
        self.membership.join_record()
    }

    /// The configurations by which links are kept: the last that is known to be committed, and all later ones; among
    /// them that by which this node was admitted, as long as its log is older.
    #[must_use]
    pub fn configurations(&self) -> Vec<Configuration> {
        self.membership.configurations(&self.raft)
    }

    /// To whom others have links, as they say: the members of the last configuration, and whoever is linked.
    #[must_use]
    pub fn vouched(&self) -> BTreeSet<Member> {
        self.membership.vouched(&self.raft)
    }

    /// Rises whenever [these](Replica::configurations) or [those](Replica::vouched) change.
    #[must_use]
    pub fn configuration_version(&self) -> u64 {
        self.membership.version(&self.raft)
    }

    /// Returns the members whose removal this process has applied, each with the index of that removal.
    #[must_use]
    pub fn removed_members(&self) -> &BTreeMap<Member, LogIndex> {
        self.membership.removed_members()
    }

    /// What whoever looks at the members now names when asking for others.
    #[must_use]
    pub fn seen_members(&self) -> SeenMembers {
        seen_members(&self.raft)
    }

    /// How far this node itself has come.
    #[must_use]
    pub fn high_water_mark(&self) -> HighWaterMark {
        self.membership.high_water_mark(&self.raft)
    }

    /// How far a member was seen to come.
    #[must_use]
    pub fn seen(&self, member: Member) -> HighWaterMark {
        self.membership.seen(member)
    }

    /// The last index of the log that this node's disk has.
    #[must_use]
    pub fn durable_index(&self) -> LogIndex {
        self.raft.log().stable()
    }

    /// What a client is told first.
    #[must_use]
    pub fn server_hello(&self, now: Instant) -> ServerHello {
        // After a start all entries are still to be applied, and an id of the time before them would be too old at once.
        let timestamp = self.raft.log().last_timestamp().max(self.state.cluster_time());
        ServerHello {
            cluster: self.configuration().map(|configuration| configuration.cluster),
            node: self.raft.member().id,
            cluster_time: self.clock.read(now, timestamp),
            revision: self.state.revision(),
            term: self.raft.term(),
            leader: self.raft.leader().map(|leader| leader.id),
            members: self.membership.addresses(&self.raft),
        }
    }

    /// This node's own view; the transport knows more bounds, and why there is no cluster.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        let log = self.raft.log();
        NodeStatus {
            id: self.raft.member().id,
            // The transport knows why there is none.
            cluster: self.join_record().map(|join_record| join_record.cluster).ok_or_else(String::new),
            role: self.raft.role_name(),
            term: self.raft.term(),
            leader: self.raft.leader().map(|leader| leader.id),
            commit: log.committed(),
            applied: log.applied(),
            first_index: log.first_index(),
            last_index: log.last_index(),
            disk: self.space.disk_status(),
            security: SecurityStatus::default(), // the transport knows
            version: env!("CARGO_PKG_VERSION").to_owned(),
            members: self.membership.addresses(&self.raft),
            resources: self.resources(),
        }
    }

    /// What is bounded here, its present use, and its cap.
    fn resources(&self) -> Vec<ResourceUsage> {
        let config = self.raft.config();
        let raft = [
            ("uncommitted_bytes", self.raft.log().uncommitted_bytes(), config.max_uncommitted_bytes),
            ("in_flight_bytes", self.raft.in_flight_bytes(), config.window_bytes),
        ];
        let limits = raft.into_iter().chain(self.requests.limits()).chain([self.snapshots.backup_limit()]);
        limits
            .map(|(name, used, limit)| ResourceUsage {
                name: name.to_owned(),
                used: used as u64,
                limit: limit as u64,
            })
            .chain(self.state.resources())
            .collect()
    }

    /// What was counted.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// What changed in the last turn.
    #[must_use]
    pub fn events(&self) -> &[RaftEvent] {
        self.event_log.events()
    }

    /// The log after the last snapshot, about as it lies on disk.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.snapshots.log_bytes()
    }

    /// The last entry that the snapshot stands for after which the log begins on disk; 0 if there is none.
    #[must_use]
    pub fn snapshot_index(&self) -> LogIndex {
        self.storage.snapshot_id().map_or(LogIndex(0), |snapshot| snapshot.index)
    }

    /// The size of the last snapshot; 0 if there is none.
    #[must_use]
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshots.last_bytes()
    }
}
