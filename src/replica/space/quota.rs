//! Fits the stored data to what a majority of the voters can hold.
//!
//! Every member reports its [`Capacity`]. From the voters' reports, the leader derives the
//! [`StorageLimits`], which the state machine enforces (see `quota.rs` in `kvstore-store`):
//!
//! - The quota is the largest `--max-data-bytes` that a majority of the voters has. A voter that is
//!   down counts with the current quota, so that its absence changes nothing.
//! - The live data may grow only to what a majority can hold among the voters that are *present*:
//!   connected and keeping up. That is less than the quota while the majority needs a smaller
//!   voter, which the cluster then must not lose.
//! - The history is limited while it would not fit on a voter's disk, or in the memory of a
//!   majority.
//!
//! The quota does not count fragmentation, or the old versions that snapshots and exports keep
//! alive. So a node also reports when it is **low on memory**. That has the same effect as a disk
//! that is low on space: writes that add data need the leader and a majority of the voters to have
//! enough.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LogIndex, Term, mebibytes};
use kvstore_process::LineLimit;
use kvstore_protocol::client::{
    Command, MemberNames, QuotaStatus, RequestError, RequestResult, StorageLimits, Warning,
    WarningKind,
};
use kvstore_protocol::peer::Capacity;
use kvstore_raft::{Priority, Raft};
use kvstore_store::StateMachine;
use kvstore_wire::entry::Member;

use super::Space;
use crate::replica::memory::memory_for_quota;
use crate::replica::time::ClusterClock;

/// A node is low on memory once it uses this percentage of its limit. The rest is for the kernel's
/// buffers, and for the writes that the leader accepts until it receives the report.
const LOW_MEMORY_PERCENT: u64 = 85;
/// A node that is low on memory recovers once it uses less than this percentage of its limit.
const RECOVERED_MEMORY_PERCENT: u64 = 80;
/// Data smaller than the quota divided by this number cannot be the reason why a node is low on
/// memory.
const SMALL_DIVISOR: u64 = 8;
/// A member counts as too small for the quota if its `--max-data-bytes` is below this percentage of
/// the quota. Machines of one type differ slightly in their memory, and the default of that option
/// has a margin for that.
const TOO_SMALL_PERCENT: u64 = 90;
/// A voter does not count as present if its lag exceeds the time that its writes take by more than
/// this.
const MAX_LAG: Duration = Duration::from_secs(1);
/// A lack of space never limits the history to less than this, which would free little and end
/// watches.
const MIN_HISTORY_BYTES: u64 = 1 << 20;

/// This node's memory, and the progress of its changes to the storage limits.
#[derive(Default)]
pub(super) struct QuotaState {
    /// The latest limit on the memory of the process.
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
    /// Whether the last log line said that this node cannot hold the quota.
    was_too_small: bool,
    /// Limits the rate of log lines about the quota, because clients can fill and empty the store
    /// at will.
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

    /// Records that the process uses `used_bytes` of memory, and may use `limit_bytes`.
    pub(crate) fn on_memory_measured(&mut self, used_bytes: u64, limit_bytes: u64) {
        let QuotaState { memory_bytes, capacity, .. } = &mut self.quota;
        *memory_bytes = limit_bytes;
        let percent =
            if capacity.is_low_on_memory { RECOVERED_MEMORY_PERCENT } else { LOW_MEMORY_PERCENT };
        let is_low = used_bytes >= limit_bytes / 100 * percent;
        if std::mem::replace(&mut capacity.is_low_on_memory, is_low) == is_low {
            return;
        }
        let used = mebibytes(used_bytes);
        let limit = mebibytes(limit_bytes);
        if is_low {
            log::warn!(
                "the memory is nearly full: {used} of {limit} used. Puts that need this node are \
                 rejected: delete keys, or add memory"
            );
        } else {
            log::info!("there is enough free memory again: {used} of {limit} used");
        }
    }

    /// Updates this node's capacity after a measurement of its disk, and logs when the store
    /// becomes full or recovers, or the quota outgrows this node.
    pub(super) fn measure_capacity(&mut self, now: Instant, state: &StateMachine) {
        let quota = &mut self.quota;
        let disk = self.disk_space;
        // Add the history's current size, because the reserve already includes space for it in the
        // next snapshot.
        quota.capacity.max_history_bytes = disk
            .free_bytes
            .saturating_add(state.changes().bytes())
            .saturating_sub(disk.reserve_bytes);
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
        let is_small = is_too_small(quota.capacity, state);
        if !std::mem::replace(&mut quota.was_too_small, is_small) && is_small {
            log::warn!("this node {}", describe_too_small(quota.capacity, state));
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
        let limits = self.limits(raft, state);
        if limits == state.storage_limits() {
            return;
        }
        // Use the reserved priority, so that a writer that keeps the log full cannot delay this
        // entry. At most one such entry is uncommitted at a time.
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

    /// Returns the limits that the voters' reports call for.
    fn limits(&self, raft: &Raft, state: &StateMachine) -> StorageLimits {
        let before = state.storage_limits();
        let all = self.voter_capacities(raft).map(|(_, capacity)| {
            capacity.map_or(before.quota_bytes, |capacity| capacity.max_data_bytes)
        });
        let quota_bytes = held_by_majority(raft, all).unwrap_or(before.quota_bytes);
        let present = self.present_voters(raft).map(|(_, capacity)| capacity.max_data_bytes);
        let live_bytes = match held_by_majority(raft, present) {
            Some(bytes) if bytes < quota_bytes => bytes,
            Some(_) => u64::MAX,
            None => before.live_bytes,
        };
        StorageLimits { quota_bytes, history_bytes: self.history_limit(raft, state), live_bytes }
    }

    /// Returns the limit on the size of the history. Once the history exceeds three quarters of the
    /// smallest capacity among the voters, the limit is set to half of that capacity. It is lifted
    /// when the capacity has doubled, so it changes rarely.
    fn history_limit(&self, raft: &Raft, state: &StateMachine) -> u64 {
        let disks = self
            .voter_capacities(raft)
            .filter_map(|(_, capacity)| Some(capacity?.max_history_bytes));
        let memory = self.needed_voter_without_memory(raft).map(|_| MIN_HISTORY_BYTES);
        // A disk that would be too full even without the history counts only if it blocks writes.
        let is_blocked = !self.has_space_for_all(raft);
        let capacity =
            disks.filter(|bytes| *bytes > 0 || is_blocked).chain(memory).min().unwrap_or(u64::MAX);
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

    /// Returns the capacity of `member`, or `None` if it has not reported or has been disconnected
    /// for long.
    fn capacity_of(&self, raft: &Raft, member: Member) -> Option<Capacity> {
        if member == raft.member() { Some(self.capacity()) } else { self.peers.capacity(member) }
    }

    fn voter_capacities(&self, raft: &Raft) -> impl Iterator<Item = (Member, Option<Capacity>)> {
        raft.log().voters().iter().map(|voter| (voter, self.capacity_of(raft, voter)))
    }

    /// Returns the voters that have reported and can help to commit, each with its capacity. A
    /// follower that is frozen or far behind keeps its link, and never withdraws its report.
    fn present_voters(&self, raft: &Raft) -> impl Iterator<Item = (Member, Capacity)> {
        let now = self.looked_at.unwrap_or_default();
        self.voter_capacities(raft).filter_map(move |(voter, capacity)| {
            let status = raft.status();
            let keeps_up = status.progress_of(voter).is_none_or(|progress| {
                now.since(progress.heard_at) < status.election_max()
                    && progress.least_excess_lag <= MAX_LAG
            });
            Some((voter, capacity.filter(|_| keeps_up)?))
        })
    }

    /// Returns the `--max-data-bytes` of `member` if both the data and the quota exceed it.
    pub(crate) fn insufficient_quota(&self, raft: &Raft, member: Member) -> Option<u64> {
        self.capacity_of(raft, member)
            .map(|capacity| capacity.max_data_bytes)
            .filter(|bytes| *bytes < self.quota.needed_bytes)
    }

    /// Returns a voter that is low on memory, if the present voters that have enough memory are not
    /// a majority.
    pub(super) fn needed_voter_without_memory(&self, raft: &Raft) -> Option<Member> {
        // Return early if no voter is low on memory. Every put calls this function, and finding the
        // present voters costs more than this check.
        self.voter_capacities(raft).find(|(_, it)| it.is_some_and(|it| it.is_low_on_memory))?;
        let (voter, _) = self.present_voters(raft).find(|(_, it)| it.is_low_on_memory)?;
        let others = self.present_voters(raft).filter(|(_, it)| !it.is_low_on_memory);
        (others.count() < raft.log().voters().majority()).then_some(voter)
    }

    /// Describes the voter whose lack of memory blocks writes, if there is one.
    fn memory_alarm(
        &self,
        raft: &Raft,
        state: &StateMachine,
        names: &MemberNames,
    ) -> Option<String> {
        let member = self.needed_voter_without_memory(raft).filter(|_| is_large(state))?;
        Some(describe_low(member, names))
    }

    /// Returns whether the quota or the memory is used up, or this node's disk is nearly full.
    pub(crate) fn is_short(&self, raft: &Raft, state: &StateMachine) -> bool {
        state.is_full()
            || self.needed_voter_without_memory(raft).is_some() && is_large(state)
            || self.disk_space.free_bytes < self.disk_space.reserve_bytes
    }

    /// Rejects a write that adds data if this leader, or too many voters, are low on memory.
    pub(super) fn check_memory(
        &self,
        raft: &Raft,
        state: &StateMachine,
        names: &MemberNames,
    ) -> RequestResult {
        if let Some(alarm) = self.memory_alarm(raft, state, names) {
            return Err(RequestError::NoSpace(alarm));
        }
        // A leader that is low on memory rejects the write even if a majority has enough, because
        // it also holds the writes in flight and would run out first. It is about to transfer
        // leadership, so the client should retry.
        if self.capacity().is_low_on_memory && is_large(state) && !raft.status().is_transferring() {
            return Err(RequestError::busy(describe_low(raft.member(), names)));
        }
        Ok(())
    }

    /// Returns the memory in bytes that this node needs for the quota, if it is too small for it.
    pub(crate) fn needed_memory_bytes(&self, state: &StateMachine) -> Option<u64> {
        is_too_small(self.capacity(), state).then(|| memory_for_quota(state.quota_bytes()))
    }

    /// Returns a warning for each member that is too small for the quota.
    pub(crate) fn warnings(
        &self,
        raft: &Raft,
        state: &StateMachine,
        names: &MemberNames,
    ) -> impl Iterator<Item = Warning> {
        raft.log().members().into_iter().filter_map(move |member| {
            let capacity = self.capacity_of(raft, member).filter(|it| is_too_small(*it, state))?;
            let message =
                format!("node {} {}", names.label(member.id), describe_too_small(capacity, state));
            Some(Warning { kind: WarningKind::Small, member: member.id, message })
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

/// Returns the largest size that a majority of the voters can hold, given the `limits` of some of
/// them. Returns `None` if those are too few.
fn held_by_majority(raft: &Raft, limits: impl Iterator<Item = u64>) -> Option<u64> {
    let mut limits: Vec<u64> = limits.collect();
    limits.sort_unstable();
    limits.into_iter().nth_back(raft.log().voters().majority() - 1)
}

/// Returns whether the keys are large enough to be the reason for a lack of memory. If they are
/// not, writes are accepted, so that deleting all keys always ends the rejections.
fn is_large(state: &StateMachine) -> bool {
    state.key_bytes() > state.max_live_bytes() / SMALL_DIVISOR
}

fn describe_low(member: Member, names: &MemberNames) -> String {
    format!(
        "node {} is nearly out of memory: delete keys, or add memory to it",
        names.label(member.id)
    )
}

fn is_too_small(capacity: Capacity, state: &StateMachine) -> bool {
    let quota_bytes = state.quota_bytes();
    quota_bytes != u64::MAX && capacity.max_data_bytes < quota_bytes / 100 * TOO_SMALL_PERCENT
}

/// Returns the warning for a member whose `capacity` is too small for the quota. The caller puts
/// the member's name in front of it.
fn describe_too_small(capacity: Capacity, state: &StateMachine) -> String {
    format!(
        "can hold only {} of the quota of {}, so the cluster may lose it: give it {} of memory, and \
         do not set a lower limit on its data",
        mebibytes(capacity.max_data_bytes),
        mebibytes(state.quota_bytes()),
        mebibytes(memory_for_quota(state.quota_bytes()))
    )
}

fn describe_usage(state: &StateMachine) -> String {
    format!("{} of {}", mebibytes(state.live_bytes()), mebibytes(state.max_live_bytes()))
}

fn describe_full(state: &StateMachine) -> String {
    let (limit, remedy) = if state.max_live_bytes() < state.quota_bytes() {
        ("the limit of a small voter that the majority needs", "bring back the missing voters")
    } else {
        ("the quota", "raise it on every voter")
    };
    format!(
        "the data has reached {limit} ({}), and writes that exceed it are rejected: delete keys, or \
         {remedy}",
        describe_usage(state)
    )
}

fn announce_limits(before: StorageLimits, after: StorageLimits) {
    if after.quota_bytes != before.quota_bytes {
        log::info!(
            "setting the quota to {}, which a majority of the voters can hold",
            mebibytes(after.quota_bytes)
        );
    }
    match after.live_bytes {
        bytes if bytes == before.live_bytes => {}
        u64::MAX => log::info!("the data may grow to the whole quota again"),
        bytes => log::info!(
            "limiting the data to {} while the majority needs a voter that cannot hold more",
            mebibytes(bytes)
        ),
    }
    match after.history_bytes {
        bytes if bytes == before.history_bytes => {}
        u64::MAX => log::info!("the voters have enough space for the history again"),
        bytes => {
            log::warn!(
                "limiting the history to {}: the voters are low on disk space or memory",
                mebibytes(bytes)
            )
        }
    }
}
