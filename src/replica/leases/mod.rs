//! The leader's part of leases: it timestamps grants and renewals, and decides when to propose an
//! expiry.
//!
//! The state machine applies all lease rules from log timestamps. This module makes those
//! timestamps safe to rely on:
//!
//! - **A lease never ends early.** Cluster time never runs faster than a leader's monotonic clock.
//!   So a lease lives for its TTL after a request was sent if the request's timestamp is taken
//!   after it was read. The time at the start of a turn is too old for that, because the process
//!   may be paused before it reads the socket. Grants and renewals therefore wait here until the
//!   turn has read all its input and has read the clock again.
//! - **Elections do not make a lease immortal.** A new leader resumes from the last timestamp in
//!   the log, so an election loses the time since that entry. While leases exist, an idle leader
//!   appends timestamps often enough to lose little.
//! - **An outage expires nothing.** [`ClusterClock`] stops while the leader cannot renew leases.
//! - **Slow commits expire nothing.** The clock's grace period covers a client that waits for its
//!   last renewal.

mod ages;
mod holders;
mod limit;
mod reads;
mod renewals;

use ages::RevisionTimes;
use holders::Holders;
pub(super) use holders::{Holder, Sender};
use kvstore_core::raft::{Priority, Raft};
use kvstore_core::time::{Duration, Instant, millis};
use kvstore_core::types::{ClusterTime, LogIndex, Term};
use kvstore_protocol::client::Command;
pub(super) use reads::{lease_info, list_leases};
pub(super) use renewals::Renewal;
use renewals::Renewals;

use super::requests::{MAX_UNAPPLIED_BYTES, PendingRequest};
use super::space::Space;
use super::time::{ClusterClock, LeaseState};
use super::transport::{Transport, Waiter};
use kvstore_store::StateMachine;

/// The shortest and longest time that a leader leaves the log without a new timestamp while leases
/// exist.
const MIN_TIMESTAMP_INTERVAL: Duration = Duration::from_millis(100);
const MAX_TIMESTAMP_INTERVAL: Duration = Duration::from_secs(1);
/// Between those limits, the interval is the leader's time in office divided by this number. An
/// election then loses at most that fraction of the previous leader's time.
const TENURE_DIVISOR: u32 = 10;
/// The `ExpireLeases` entries, one per lease, are proposed in batches that each wait for a commit.
/// A batch has this many for each millisecond that a commit takes. Applying it then delays other
/// writes by about as much as their own commit, and slow disks do not keep abandoned leases alive.
const EXPIRIES_PER_MILLISECOND: usize = 256;
/// The largest such batch, which limits the work of the turn that proposes it.
const MAX_EXPIRIES: usize = 16_384;

/// The grants and renewals that this node is handling as the leader, and its pending expiry entry.
#[derive(Default)]
pub(super) struct LeaseKeeper {
    /// The grants and renewals that arrived in this turn and wait for a timestamp. The turn's read
    /// budget limits their number. The clock must be read again before they are served.
    pub(super) arrived: Vec<PendingRequest>,
    pub(super) renewals: Renewals,
    pub(super) holders: Holders,
    /// Followers keep this too, so that the ages of leased keys survive an election.
    pub(super) revision_times: RevisionTimes,
    /// The index and term of the last `ExpireLeases` entry that this node proposed. It proposes no
    /// more until that one is applied, which limits the log space that expiry uses.
    last_expiry: Option<(LogIndex, Term)>,
    /// The last term in which this node has proposed to raise the limit on leases.
    limit_raised_in: Option<Term>,
}

impl LeaseKeeper {
    pub(super) fn new(max_renewals: usize) -> Self {
        Self { renewals: Renewals::new(max_renewals), ..Self::default() }
    }

    /// Returns whether any client waits for a renewal entry to be applied.
    pub(super) fn has_waiters(&self) -> bool {
        self.renewals.len() > 0
    }

    /// Proposes this turn's renewals, and then the `ExpireLeases` entries that are
    /// due. In this order, a renewal that arrives at the deadline still succeeds.
    pub(super) fn propose(
        &mut self,
        now: Instant,
        clock: &ClusterClock,
        raft: &mut Raft,
        state: &StateMachine,
        space: &mut Space,
    ) {
        let timestamp = clock.read(now, state.cluster_time());
        let before = raft.log().uncommitted_bytes();
        self.renewals.propose(timestamp, raft);
        // A new leader first applies its inherited entries, which may set the operator's own limit.
        if raft.is_leader()
            && self.limit_raised_in != Some(raft.term())
            && raft.log().term_at(raft.log().applied()) == Some(raft.term())
            && let Some(command) = limit::raise(state.leases(), timestamp, raft.term())
            && space.has_space_for_all(raft)
            && raft.propose(timestamp, command.to_bytes(), Priority::Normal).is_ok()
        {
            self.limit_raised_in = Some(raft.term());
        }
        if self.next_expiry_entry(clock, raft, state, space).is_some_and(|due| due <= timestamp) {
            let grace = clock.grace(timestamp);
            let cutoff = ClusterTime(timestamp.0.saturating_sub(millis(grace)));
            let command = if cutoff < timestamp {
                Command::ExpireLeasesBefore(cutoff)
            } else {
                Command::ExpireLeases
            };
            // A disk that is low on space may hold only the smallest batch.
            let commit_ms = if space.has_space_for_all(raft) {
                millis(slowest_write(now, raft).max(grace)) as usize
            } else {
                0
            };
            let limit = (EXPIRIES_PER_MILLISECOND * commit_ms.max(1)).min(MAX_EXPIRIES);
            // Leases with many keys expire in small batches, so that other entries are applied in
            // between.
            let mut work_bytes = 0;
            let expired = state.leases().expired(cutoff).take(limit).take_while(|id| {
                work_bytes += state.estimate_lease_end(*id);
                work_bytes <= MAX_UNAPPLIED_BYTES
            });
            for _ in 0..expired.count().max(1) {
                let index = raft.propose(timestamp, command.to_bytes(), Priority::Reserved);
                self.last_expiry = index.ok().map(|index| (index, raft.term()));
            }
        }
        space.on_lease_entries(raft.log().uncommitted_bytes() - before);
    }

    /// Returns when the event loop must wake up to propose an `ExpireLeases` entry, if it must.
    pub(super) fn deadline(
        &self,
        clock: &ClusterClock,
        raft: &Raft,
        state: &StateMachine,
        space: &Space,
    ) -> Option<Instant> {
        clock.moment_of(self.next_expiry_entry(clock, raft, state, space)?)
    }

    /// Returns the cluster time at which the next `ExpireLeases` entry is due, either to expire a
    /// lease or only to log a timestamp. Returns `None` if none is needed or this node cannot
    /// propose one now.
    fn next_expiry_entry(
        &self,
        clock: &ClusterClock,
        raft: &Raft,
        state: &StateMachine,
        space: &Space,
    ) -> Option<ClusterTime> {
        let expiry = state.leases().next_expiry()?;
        let started = clock.started()?;
        let log = raft.log();
        let is_pending = self
            .last_expiry
            .is_some_and(|(index, term)| term == raft.term() && index > log.applied());
        if is_pending || raft.status().is_transferring() || !space.has_space_for_leases(raft) {
            return None;
        }
        let interval = log.last_timestamp().since(started) / TENURE_DIVISOR;
        let interval = interval.clamp(MIN_TIMESTAMP_INTERVAL, MAX_TIMESTAMP_INTERVAL);
        let expiry = expiry.plus(clock.grace(log.last_timestamp()));
        Some(expiry.min(log.last_timestamp().plus(interval)))
    }

    /// Completes what this turn has revealed about the holders of leases and the ages of keys.
    pub(super) fn observe(&mut self, state: &StateMachine, transport: &dyn Transport) {
        self.holders.find_addresses(transport);
        self.revision_times.observe(state.revision(), state.cluster_time());
    }

    /// Takes the clients whose renewal entries another leader has truncated, or a snapshot has
    /// replaced.
    pub(super) fn take_lost(&mut self, raft: &Raft) -> Vec<Waiter> {
        let log = raft.log();
        self.renewals
            .take_if(|index, term| index <= log.applied() || log.term_at(index) != Some(term))
    }

    /// Returns the name, current usage and maximum of the limit on waiting renewals.
    pub(super) fn limit(&self) -> (&'static str, usize, usize) {
        ("waiting_renewals", self.renewals.len(), self.renewals.max_waiting)
    }
}

/// Returns how long this leader or the slowest other voter takes to store entries.
fn slowest_write(now: Instant, raft: &Raft) -> Duration {
    let followers = raft.log().voters().iter().filter_map(|voter| raft.status().progress_of(voter));
    let local = raft.status().write_latency().latest(now);
    followers.map(|progress| progress.latency.typical()).fold(local, Ord::max)
}

/// Returns whether there are leases and whether they can be renewed, which limits how the cluster
/// clock runs.
pub(super) fn lease_state(raft: &Raft, state: &StateMachine, space: &Space) -> LeaseState {
    if state.leases().is_empty() {
        LeaseState::None
    } else if space.has_space_for_leases(raft) && !raft.status().is_transferring() {
        LeaseState::Renewable
    } else {
        LeaseState::Unrenewable
    }
}
