//! Fits the stored data to the smallest voter.
//!
//! Every member reports its [`Capacity`]. From the voters' reports, the leader derives the
//! [`StorageLimits`], which the state machine enforces (see `quota.rs` in `kvstore-store`):
//!
//! - The quota is the smallest `--max-data-bytes`. It rises only once every voter has reported,
//!   because a voter that is down may be the reason for the current value.
//! - The history is limited while it would not fit a voter's disk or memory.
//!
//! The quota cannot see fragmentation, or the old versions that snapshots and exports keep alive.
//! So a node also reports when it is **low on memory**, and the leader then rejects writes that
//! carry data.

use kvstore_core::raft::{Priority, Raft};
use kvstore_core::time::Instant;
use kvstore_core::types::{LogIndex, Term, mebibytes};
use kvstore_core::wire::entry::Member;
use kvstore_process::LineLimit;
use kvstore_protocol::client::{Command, MemberNames, QuotaStatus, StorageLimits};
use kvstore_protocol::peer::Capacity;
use kvstore_store::StateMachine;

use super::Space;
use crate::replica::time::ClusterClock;

/// A node is low on memory once it uses this percentage of its limit. The rest is for the kernel's
/// buffers, and for the writes that the leader accepts until it receives the report.
const LOW_MEMORY_PERCENT: u64 = 85;
/// The node recovers below this percentage.
const RECOVERED_MEMORY_PERCENT: u64 = 80;
/// Data below this fraction of the quota is too small to be the reason why a node is low on memory.
const SMALL_DIVISOR: u64 = 8;
/// A lack of space never limits the history to less than this, which would free little and end
/// watches.
const MIN_HISTORY_BYTES: u64 = 1 << 20;

/// This node's memory, and the progress of its changes to the storage limits.
#[derive(Default)]
pub(super) struct QuotaState {
    memory_bytes: u64,
    capacity: Capacity,
    /// The live data at the last measurement, or the quota if that is smaller.
    needed_bytes: u64,
    /// Whether a measurement or a report has arrived since this node, as the leader, last checked
    /// the limits.
    pub(super) is_check_due: bool,
    /// The last entry in which this node has proposed limits.
    proposed: (Term, LogIndex),
    /// Whether the last log line said that the store is full.
    was_full: bool,
    /// Clients can reach and leave the quota at will.
    lines: LineLimit,
}

impl QuotaState {
    pub(super) fn new(memory_bytes: u64, max_data_bytes: u64) -> Self {
        let capacity = Capacity { max_data_bytes, ..Capacity::default() };
        Self { memory_bytes, capacity, is_check_due: true, ..Self::default() }
    }
}

impl Space {
    /// Returns how much this node can store.
    pub(crate) fn capacity(&self) -> Capacity {
        self.quota.capacity
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.quota.memory_bytes
    }

    /// Records that the process uses `used_bytes` of memory.
    pub(crate) fn on_memory_measured(&mut self, used_bytes: u64) {
        let QuotaState { memory_bytes, capacity, .. } = &mut self.quota;
        let percent =
            if capacity.is_low_on_memory { RECOVERED_MEMORY_PERCENT } else { LOW_MEMORY_PERCENT };
        let is_low = used_bytes >= *memory_bytes / 100 * percent;
        if std::mem::replace(&mut capacity.is_low_on_memory, is_low) == is_low {
            return;
        }
        let used = mebibytes(used_bytes);
        let limit = mebibytes(*memory_bytes);
        if is_low {
            log::warn!(
                "the memory is nearly full: {used} of {limit} used. The cluster shortens its \
                 history and rejects puts: delete keys, or add memory"
            );
        } else {
            log::info!("there is enough free memory again: {used} of {limit} used");
        }
    }

    /// Updates this node's capacity after a measurement of its disk, and logs when the store
    /// becomes full or recovers.
    pub(super) fn measure_capacity(&mut self, now: Instant, state: &StateMachine) {
        let quota = &mut self.quota;
        let disk = self.disk_space;
        // The reserve includes a snapshot of the history.
        let on_disk = disk
            .free_bytes
            .saturating_add(state.changes().bytes())
            .saturating_sub(disk.reserve_bytes);
        quota.capacity.max_history_bytes =
            if quota.capacity.is_low_on_memory { on_disk.min(MIN_HISTORY_BYTES) } else { on_disk };
        quota.needed_bytes = state.live_bytes().min(state.quota_bytes());
        quota.is_check_due = true;
        if state.is_full() != quota.was_full && quota.lines.take(now) {
            quota.was_full = state.is_full();
            if state.is_full() {
                log::warn!("{}", describe_full(state));
            } else {
                log::info!("the data is below the quota again: {}", describe_usage(state));
            }
        }
    }

    /// Proposes new storage limits if this node is the leader and the voters' reports call for
    /// them.
    pub(crate) fn propose_limits(
        &mut self,
        now: Instant,
        clock: &ClusterClock,
        raft: &mut Raft,
        state: &StateMachine,
    ) {
        // The clock starts once this leader has applied all entries of earlier terms, and so knows
        // their limits.
        let (term, index) = self.quota.proposed;
        if !raft.is_leader()
            || clock.started().is_none()
            || term == raft.term() && index > state.index()
        {
            self.quota.is_check_due = true;
            return;
        }
        if !std::mem::take(&mut self.quota.is_check_due) {
            return;
        }
        let quotas = self.voter_capacities(raft).map(|(_, capacity)| {
            capacity.map_or(state.quota_bytes(), |capacity| capacity.max_data_bytes)
        });
        let limits = StorageLimits {
            quota_bytes: quotas.min().unwrap_or(state.quota_bytes()),
            history_bytes: self.history_limit(raft, state),
        };
        if limits == state.storage_limits() {
            return;
        }
        // A writer that keeps the log full must not delay this entry. At most one is uncommitted.
        let timestamp = clock.read(now, state.cluster_time());
        if let Ok(index) = raft.propose(
            timestamp,
            Command::SetStorageLimits(limits).to_bytes(),
            Priority::Reserved,
        ) {
            self.quota.proposed = (raft.term(), index);
            announce_limits(state.storage_limits(), limits);
        }
    }

    /// Returns the limit on the history. It is set to half of the smallest capacity when the
    /// history has three quarters of that, and lifted when the capacity has doubled, so that it
    /// changes rarely.
    fn history_limit(&self, raft: &Raft, state: &StateMachine) -> u64 {
        let capacities = self
            .voter_capacities(raft)
            .filter_map(|(_, capacity)| Some(capacity?.max_history_bytes));
        // A disk that would be too full even without the history counts only if it blocks writes.
        let is_blocked = !self.has_space_for_all(raft);
        let capacity =
            capacities.filter(|bytes| *bytes > 0 || is_blocked).min().unwrap_or(u64::MAX);
        let limit = state.storage_limits().history_bytes;
        let lowered = MIN_HISTORY_BYTES.max(capacity / 2);
        if state.changes().bytes().min(limit) > lowered.max(capacity / 4 * 3) {
            lowered
        } else if limit <= capacity / 4 {
            u64::MAX
        } else {
            limit
        }
    }

    /// Returns each voter with its capacity, or with `None` if it has not reported or has been
    /// disconnected for long.
    fn voter_capacities(&self, raft: &Raft) -> impl Iterator<Item = (Member, Option<Capacity>)> {
        raft.log().voters().iter().map(|voter| {
            if voter == raft.member() {
                (voter, Some(self.capacity()))
            } else {
                (voter, self.peers.capacity(voter))
            }
        })
    }

    /// Returns the `--max-data-bytes` of `peer` if the data exceeds it, and the quota would fall to
    /// it if `peer` became a voter.
    pub(crate) fn insufficient_quota(&self, peer: Member) -> Option<u64> {
        self.peers
            .capacity(peer)
            .map(|capacity| capacity.max_data_bytes)
            .filter(|bytes| *bytes < self.quota.needed_bytes)
    }

    /// Describes the voter whose lack of memory blocks writes, if there is one.
    pub(super) fn memory_alarm(
        &self,
        raft: &Raft,
        state: &StateMachine,
        names: &MemberNames,
    ) -> Option<String> {
        let now = self.looked_at?;
        // A frozen follower keeps its link, but never withdraws its report.
        let is_responsive = |voter| {
            raft.status()
                .progress_of(voter)
                .is_none_or(|progress| now.since(progress.heard_at) < raft.status().election_max())
        };
        let (member, _) = self.voter_capacities(raft).find(|(voter, capacity)| {
            capacity.is_some_and(|capacity| capacity.is_low_on_memory) && is_responsive(*voter)
        })?;
        // Deleting all keys must always end the rejections.
        (state.key_bytes() > state.quota_bytes() / SMALL_DIVISOR).then(|| {
            format!(
                "node {} is nearly out of memory: delete keys, or add memory to it",
                names.label(member.id)
            )
        })
    }

    /// Returns the size of the data, and why writes that add to it are rejected, as far as this
    /// node knows.
    pub(crate) fn quota_status(
        &self,
        raft: &Raft,
        state: &StateMachine,
        names: &MemberNames,
    ) -> QuotaStatus {
        let full = state.is_full().then(|| describe_full(state));
        QuotaStatus {
            live_bytes: state.live_bytes(),
            stored_bytes: state.stored_bytes(),
            quota_bytes: state.quota_bytes(),
            alarm: full.or_else(|| self.memory_alarm(raft, state, names)).unwrap_or_default(),
        }
    }
}

fn describe_usage(state: &StateMachine) -> String {
    format!("{} of {}", mebibytes(state.live_bytes()), mebibytes(state.quota_bytes()))
}

fn describe_full(state: &StateMachine) -> String {
    format!(
        "the data has reached the quota ({}), and writes that exceed it are rejected: delete keys, \
         or raise it on every voter",
        describe_usage(state)
    )
}

fn announce_limits(before: StorageLimits, after: StorageLimits) {
    if after.quota_bytes != before.quota_bytes {
        log::info!(
            "setting the quota to {}, the smallest voter's limit",
            mebibytes(after.quota_bytes)
        );
    }
    match after.history_bytes {
        bytes if bytes == before.history_bytes => {}
        u64::MAX => log::info!("the voters have enough space for the history again"),
        bytes => {
            log::warn!(
                "limiting the history to {}: a voter is low on disk space or memory",
                mebibytes(bytes)
            )
        }
    }
}
