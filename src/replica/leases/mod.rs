//! The leader's part of leases: it timestamps grants, serves renewals, and decides when to propose
//! an expiry.
//!
//! The first renewal of a lease in a term goes through the log. Once that entry is applied, the
//! lease's deadline is *local*: further renewals move it in this leader's memory, and write nothing.
//! The next leader's first entry gives each such lease a whole TTL.
//!
//! # Invariants
//!
//! 1. **A TTL starts after its request was read.** Cluster time never runs faster than a leader's
//!    monotonic clock, so the lease then lives for its TTL after the request was sent. The time at
//!    the start of a turn may be earlier than that, because the process may be paused before it
//!    reads the socket. Grants and renewals therefore wait here until the turn has read the clock
//!    again.
//! 2. **A renewal succeeds only if the applied state marks the lease's deadline as local.** Every
//!    later leader then knows that the lease may have been renewed.
//! 3. **A renewal succeeds only once a majority has confirmed this leader after the renewal
//!    arrived.** The next leader's clock, and with it the whole TTL, then starts after the request
//!    was sent.
//! 4. **The log orders an expiry and a renewal.** An expiry names the version of its lease, so it
//!    has no effect after a renewal's entry. Once an expiry is proposed, renewals of that lease use
//!    the log again, including those that already wait for a round of heartbeats.
//! 5. **Only the first election after a renewal restarts a TTL.** A new leader resumes the cluster
//!    time from the last timestamp in the log, so the time since that entry does not count against
//!    any lease. To limit that time, an idle leader keeps appending timestamps while any deadline
//!    is not local.
//! 6. **An outage expires nothing.** [`ClusterClock`] stops while the leader cannot renew leases.
//!    After an outage, the holders of renewed leases also get [some time to redial](outages).
//! 7. **A slow majority expires nothing.** The clock's grace period covers a client whose last
//!    renewal waits for a commit or for a round of heartbeats.

mod ages;
mod holders;
mod limit;
mod local_deadlines;
mod outages;
mod reads;
mod renewals;

use ages::RevisionTimes;
use holders::Holders;
pub(super) use holders::{Holder, Sender};
use kvstore_core::time::{Duration, Instant, millis};
use kvstore_core::types::{ClusterTime, LeaseId, LogIndex, Term};
use kvstore_protocol::client::Command;
use kvstore_raft::{Priority, Raft};
use kvstore_store::{Leases, MAX_EXPIRED_KEYS, StateMachine};
use local_deadlines::LocalDeadlines;
use outages::Outages;
pub(super) use reads::{lease_info, list_leases};
pub(super) use renewals::Renewal;
use renewals::Renewals;

use super::requests::{MAX_UNAPPLIED_BYTES, PendingRequest};
use super::space::Space;
use super::time::{ClusterClock, LeaseState};
use super::transport::{Responder, Transport, Waiter};

/// The shortest and longest time that a leader leaves the log without a new timestamp while any
/// lease's deadline is in the replicated state.
const MIN_TIMESTAMP_INTERVAL: Duration = Duration::from_millis(100);
const MAX_TIMESTAMP_INTERVAL: Duration = Duration::from_secs(1);
/// Between the two limits above, the interval between timestamps is the leader's time in office
/// divided by this number. An election then loses at most that fraction of the cluster time that
/// passed under the previous leader.
const TENURE_DIVISOR: u32 = 10;
/// The size of a batch of `ExpireLease` entries, for each millisecond that a commit takes. Each
/// entry expires one lease, and each batch waits until the previous one is committed. At this size,
/// applying a batch delays other writes by about as much as their own commit, and slow disks do not
/// keep abandoned leases alive.
const EXPIRIES_PER_MILLISECOND: usize = 256;
/// The maximum number of `ExpireLease` entries in one batch, which limits the work of the turn that
/// proposes it.
const MAX_EXPIRIES: usize = 16_384;

/// The grants and renewals that this node is handling as the leader, and its pending expiry entry.
#[derive(Default)]
pub(super) struct LeaseKeeper {
    /// The grants and renewals that arrived in this turn and wait for a timestamp. The turn's read
    /// budget limits their number. The clock must be read again before they are served.
    pub(super) arrived: Vec<PendingRequest>,
    pub(super) renewals: Renewals,
    pub(super) local: LocalDeadlines,
    pub(super) holders: Holders,
    pub(super) outages: Outages,
    /// When the store reached each revision. Followers track this too, so that the ages of leased
    /// keys survive an election.
    pub(super) revision_times: RevisionTimes,
    /// The index and term of the last expiry or timestamp that this node proposed. It proposes no
    /// more until that one is applied, which limits the log space that they use.
    last_expiry: Option<(LogIndex, Term)>,
    /// The last term in which this node has proposed to raise the limit on leases.
    limit_raised_in: Option<Term>,
}

impl LeaseKeeper {
    pub(super) fn new(max_renewals: usize) -> Self {
        Self { renewals: Renewals::new(max_renewals), ..Self::default() }
    }

    /// Returns whether any client waits for the response to a renewal.
    pub(super) fn has_waiters(&self) -> bool {
        self.renewals.len() > 0
    }

    /// Starts this turn's renewals, and then proposes the expiries that are due. In this order, a
    /// renewal that arrives at the deadline still succeeds. `unix_ms` is the time of day.
    pub(super) fn propose(
        &mut self,
        now: Instant,
        unix_ms: u64,
        clock: &ClusterClock,
        raft: &mut Raft,
        state: &StateMachine,
        space: &mut Space,
    ) {
        let timestamp = clock.read(now, state.cluster_time());
        let before = raft.log().uncommitted_bytes();
        self.renewals.start(timestamp, raft, state.leases(), &mut self.local);
        // A new leader raises the limit on leases only after it has applied the entries of earlier
        // terms, because those may set the operator's own limit.
        if raft.is_leader()
            && self.limit_raised_in != Some(raft.term())
            && raft.log().term_at(raft.log().applied()) == Some(raft.term())
            && let Some(command) = limit::raise(state.leases(), timestamp, raft.term())
            && space.has_space_for_all(raft)
            && raft.propose(timestamp, command.to_bytes(), Priority::Normal).is_ok()
        {
            self.limit_raised_in = Some(raft.term());
        }
        if self.next_entry(clock, raft, state, space).is_some_and(|due| due <= timestamp) {
            let grace = clock.grace(timestamp);
            // A disk that is low on space may hold only the smallest batch.
            let commit_ms = if space.has_space_for_all(raft) {
                millis(slowest_write(now, raft).max(grace)) as usize
            } else {
                0
            };
            let limit = (EXPIRIES_PER_MILLISECOND * commit_ms.max(1)).min(MAX_EXPIRIES);
            let cutoff = ClusterTime(timestamp.0.saturating_sub(millis(grace)));
            let mut commands = self.take_expiries(cutoff, limit, unix_ms, state);
            if commands.is_empty() {
                commands.push(Command::Timestamp);
            }
            for command in commands {
                let index = raft
                    .propose(timestamp, command.to_bytes(), Priority::Reserved)
                    .expect("an entry is due only on a leader that is not transferring leadership");
                self.last_expiry = Some((index, raft.term()));
            }
        }
        space.on_lease_entries(raft.log().uncommitted_bytes() - before);
    }

    /// Returns the expiries of at most `limit` leases whose deadline is before `cutoff`, and those
    /// of about as many keys. The caller must propose them.
    fn take_expiries(
        &mut self,
        cutoff: ClusterTime,
        limit: usize,
        unix_ms: u64,
        state: &StateMachine,
    ) -> Vec<Command> {
        let leases = state.leases();
        // Leases with many keys expire in small batches, so that other entries are applied in
        // between.
        let mut work_bytes = 0;
        let fits = |id: &LeaseId| {
            let is_first = work_bytes == 0;
            work_bytes += state.estimate_lease_end(*id).max(1);
            is_first || work_bytes <= MAX_UNAPPLIED_BYTES
        };
        let expired =
            leases.expired(cutoff, self.outages.extension()).chain(self.local.expired(cutoff));
        let ids = Vec::from_iter(expired.take(limit).take_while(fits));
        let expiry = |id| {
            self.local.on_expiry_proposed(id);
            let version = leases.get(id).expect("a deadline has a lease").version;
            Command::ExpireLease { id, version, unix_ms }
        };
        let keys = leases.expired_keys(cutoff).take(limit).step_by(MAX_EXPIRED_KEYS);
        let keys = keys.map(|_| Command::ExpireKeys { before: cutoff, unix_ms });
        ids.into_iter().map(expiry).chain(keys).collect()
    }

    /// Returns when the event loop must wake up to propose an expiry or a timestamp, or `None` if
    /// neither is pending.
    pub(super) fn deadline(
        &self,
        clock: &ClusterClock,
        raft: &Raft,
        state: &StateMachine,
        space: &Space,
    ) -> Option<Instant> {
        clock.moment_of(self.next_entry(clock, raft, state, space)?)
    }

    /// Returns the cluster time at which the next expiry or timestamp is due. Returns `None` if
    /// neither is needed, or this node cannot propose one now.
    fn next_entry(
        &self,
        clock: &ClusterClock,
        raft: &Raft,
        state: &StateMachine,
        space: &Space,
    ) -> Option<ClusterTime> {
        let started = clock.started().filter(|_| raft.is_leader())?;
        let replicated = state.leases().earliest_deadline(self.outages.extension());
        let earliest = replicated.into_iter().chain(self.local.earliest()).min()?;
        let log = raft.log();
        let is_pending = self
            .last_expiry
            .is_some_and(|(index, term)| term == raft.term() && index > log.applied());
        if is_pending || raft.status().is_transferring() || !space.has_space_for_leases(raft) {
            return None;
        }
        let grace = clock.grace(earliest.max(log.last_timestamp()));
        let expiry = earliest.plus(grace + Duration::from_millis(1));
        // If all deadlines are local, the log needs no timestamps, because the next leader restarts
        // those leases' TTLs anyway.
        if replicated.is_none() {
            return Some(expiry);
        }
        let interval = log.last_timestamp().since(started) / TENURE_DIVISOR;
        let interval = interval.clamp(MIN_TIMESTAMP_INTERVAL, MAX_TIMESTAMP_INTERVAL);
        Some(expiry.min(log.last_timestamp().plus(interval)))
    }

    /// Responds to the renewals whose wait has ended, and returns the number of leases that they
    /// have renewed.
    pub(super) fn respond_to_renewals(
        &mut self,
        state: &StateMachine,
        responder: &mut Responder<'_>,
    ) -> u64 {
        // The leases must not be read while an entry is only partly applied.
        if state.is_busy() {
            return 0;
        }
        self.renewals.respond(state.index(), state.leases(), &self.local, responder)
    }

    /// Sets the local deadlines of the leases `ids`, which an entry of this leader has renewed at
    /// `timestamp`.
    pub(super) fn on_renewed(&mut self, ids: &[LeaseId], timestamp: ClusterTime, leases: &Leases) {
        for lease in ids.iter().filter_map(|id| leases.get(*id)) {
            self.local.extend(lease, timestamp);
        }
    }

    /// Looks up the addresses of this turn's new lease holders, and records the current revision
    /// with its cluster time.
    pub(super) fn observe(&mut self, state: &StateMachine, transport: &dyn Transport) {
        self.holders.find_addresses(transport);
        self.revision_times.observe(state.revision(), state.cluster_time());
    }

    /// Forgets the local deadlines and the holders, which only a leader knows. Returns the clients
    /// that wait for a renewal.
    pub(super) fn step_down(&mut self) -> Vec<Waiter> {
        self.local = LocalDeadlines::default();
        // The holders would become outdated, because the next renewals go to another leader.
        self.holders = Holders::default();
        self.renewals.take_all()
    }

    /// Asserts the invariants that are cheap to check.
    pub(super) fn check_invariants(&self, clock: &ClusterClock, leases: &Leases) {
        self.renewals.check_invariants();
        let expected = if clock.started().is_some() { leases.count_local() } else { 0 };
        assert_eq!(self.local.len(), expected, "only the leader must know each local deadline");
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
