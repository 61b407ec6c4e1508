//! Defines [`Replica`], which owns all parts of a node, such as Raft, the storage and the watches,
//! and passes each what it needs from the others. Only code that changes several parts belongs
//! here.
//!
//! | file | contents |
//! |---|---|
//! | `inputs.rs` | messages, links, clients and timers |
//! | `dispatch.rs` | routes client requests to their handlers |
//! | `reads.rs`, `writes.rs`, `renewals.rs` | the handlers of reads, writes and leases |
//! | `relaying.rs` | relays requests between a follower and the leader |
//! | `responses.rs` | queues responses and errors |
//! | `waiting.rs` | what each event does to each place where a request can wait |
//! | `administration.rs` | executes the requests that change members, leadership or snapshots |
//! | `logins.rs` | proposes logins and the renewals of tokens |
//! | `effects.rs` | the order of a turn's effects |
//! | `steps.rs` | applies entries, and does the other work of those effects |
//! | `quarantine.rs` | takes a wrong or disputed state out of service |
//! | `verdict.rs` | gathers the evidence for the node's verdict, and follows it |
//! | `queries.rs` | read-only views for the server |
//! | `invariants.rs` | checks the invariants, for the tests and the simulator |

mod administration;
mod dispatch;
mod effects;
mod inputs;
mod invariants;
mod logins;
mod quarantine;
mod queries;
mod reads;
mod relaying;
mod renewals;
mod responses;
mod steps;
mod verdict;
mod waiting;
mod writes;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LogIndex;
use kvstore_raft::{self as raft, Mark, Raft};
use kvstore_storage::{Recovered, Storage};
use kvstore_store::{SessionLimits, StateMachine};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::Member;

use super::integrity::{Divergence, Integrity};
use super::leadership::{LeaderChoice, Slowness};
use super::leases::LeaseKeeper;
use super::membership::{ContactOf, LeadershipTransfers, Members, Membership};
use super::memory::{Budget, Defragmentation, Retention};
use super::relay::Relay;
use super::reports::Observations;
use super::requests::{CatchUp, Pacer, Requests};
use super::snapshots::{
    SnapshotOptions, Snapshots, StateError, check_commands, state_and_snapshot,
};
use super::space::Space;
use super::time::{ClusterClock, SessionExpiry, Timers};
use super::transport::Responses;
use super::users::{Authentication, UserOptions};
use super::watches::Watches;
use crate::verdict::PeerEvidence;

/// The settings for creating a replica.
#[derive(Clone, Debug)]
pub struct ReplicaOptions {
    /// The `HOST:PORT` at which the other members reach this node.
    pub address: String,
    /// Raft's timeouts and limits. Its `member` field is ignored: the identity comes from the data
    /// directory.
    pub raft: raft::Config,
    /// The session limits. They must be equal on all nodes, or the nodes' states would diverge.
    pub sessions: SessionLimits,
    /// The cluster versions that this program supports.
    pub versions: VersionRange,
    /// How long all members must have run a new release before the cluster version is raised.
    pub upgrade_after: Duration,
    /// A call that takes at least this long is logged as slow. Zero turns that logging off.
    pub slow_call: Duration,
    /// The maximum number of watches on this node.
    pub max_watches: usize,
    /// The memory that this node may use, in bytes.
    pub memory_bytes: u64,
    /// The most live data that this node can store, in bytes. The cluster's quota is the most that
    /// a majority of the voters can store.
    pub max_data_bytes: u64,
    /// Whether writes are synced to disk (`false` with `--unsafe-no-fsync`). The replica only
    /// reports this in `status`.
    pub fsync: bool,
    /// The function that gives the members' names and client addresses, or `None` if clients use
    /// the same addresses as the members.
    pub contact_of: Option<ContactOf>,
    /// When to take snapshots, and how much of the log to keep after one.
    pub snapshots: SnapshotOptions,
    /// The settings for passwords and tokens.
    pub users: UserOptions,
}

/// One cluster node without its sockets.
///
/// Invariants:
/// - The state machine's index equals the log's applied index. An entry that takes several turns to
///   apply counts in neither until it is complete, and reads and snapshots wait for it.
/// - While a snapshot is being loaded, the state machine is empty except for its index, revision,
///   time and users. Nothing is then applied to it or read from it ([`Replica::has_state`]). The
///   same holds while the node is quarantined.
/// - Every response is queued in `responses`, and is sent only after the state that it reports is
///   durable on a majority.
/// - The snapshot on disk covers only applied entries.
/// - After a turn, only a leader has a running cluster clock or paced writes. A quarantined node's
///   clock is stopped, so the node derives no entry from its wrong state.
/// - Each limit counts exactly the requests that wait in its queue, so no capacity leaks. The parts
///   state their own invariants.
///
/// The simulator and the component tests call `check_invariants` after each turn.
pub struct Replica {
    raft: Raft,
    state: StateMachine,
    storage: Storage,
    batch: Option<BatchInFlight>,

    requests: Requests,
    catch_up: CatchUp,
    pacer: Pacer,
    responses: Responses,
    relay: Relay,
    retention: Retention,
    defragmentation: Defragmentation,
    watches: Watches,
    membership: Membership,
    leadership_transfer: LeadershipTransfers,
    leader_choice: LeaderChoice,
    snapshots: Snapshots,
    integrity: Integrity,
    divergence: Divergence,
    space: Space,
    slowness: Slowness,

    timers: Timers,
    clock: ClusterClock,
    session_expiry: SessionExpiry,
    leases: LeaseKeeper,
    authentication: Authentication,

    /// Whether applying entries used up the last turn. A waiting scan then runs first in this turn,
    /// so that expensive writes cannot starve scans.
    is_scan_due: bool,
    /// Whether this node was [disputed](crate::verdict::State::Disputed) at the end of the last turn.
    was_disputed: bool,
    /// Whether this node was [unchecked](crate::verdict::State::Unchecked) at the end of the
    /// last turn.
    was_unchecked: bool,
    peer_evidence: PeerEvidence,
    /// Why this node does not fit its cluster, if it has found that.
    misfit: Option<String>,

    observations: Observations,
}

impl Replica {
    /// Creates a replica from what storage has recovered. `state` is the snapshot's state, if the
    /// caller already has it in memory.
    ///
    /// Loading the snapshot can take seconds, so `clock` is read afterwards and timers start from
    /// that time.
    ///
    /// # Errors
    /// If the snapshot or a command in the log has an unsupported format.
    pub fn new(
        options: ReplicaOptions,
        storage: Storage,
        mut recovered: Recovered,
        state: Option<StateMachine>,
        clock: &mut dyn FnMut() -> Instant,
    ) -> Result<Self, StateError> {
        let this_node = Member { id: recovered.node, incarnation: recovered.incarnation };
        let config = raft::Config { member: this_node, ..options.raft };
        let snapshots = Snapshots::new(
            options.snapshots,
            options.sessions,
            options.memory_bytes,
            storage.snapshot_id(),
        );
        let (state, snapshot) = match state {
            Some(state) => (state, recovered.snapshot.take().map(|found| found.snapshot)),
            None => state_and_snapshot(recovered.snapshot.take(), options.sessions)?,
        };
        check_commands(&recovered.entries)?;
        let now = clock();
        let members =
            Members::new(this_node, options.address, options.contact_of, &recovered.peers);
        let membership =
            Membership::new(now, members, options.versions, options.upgrade_after, &recovered);
        let budget = Budget::for_memory(options.memory_bytes);
        let space = Space::new(
            options.fsync,
            storage.segment_bytes(),
            options.memory_bytes,
            options.max_data_bytes,
        );
        let Recovered { hard_state, committed, entries, .. } = recovered;
        let authentication = Authentication::new(options.users, &entries);
        let mut raft = Raft::new(config, hard_state, snapshot, storage.term_starts(), entries, now);
        raft.recover_commit(committed);
        let integrity = Integrity::new(now, raft.log().last_index() > LogIndex::ZERO);
        Ok(Self {
            observations: Observations::new(now, &raft, options.slow_call),
            raft,
            state,
            storage,
            batch: None,
            requests: Requests::new(&budget),
            catch_up: CatchUp::Due,
            pacer: Pacer::new(budget.queue),
            responses: Responses::default(),
            relay: Relay::new(recovered.boot, budget.queue),
            retention: Retention::default(),
            defragmentation: Defragmentation::default(),
            watches: Watches::new(options.max_watches),
            membership,
            leadership_transfer: LeadershipTransfers::default(),
            leader_choice: LeaderChoice::default(),
            snapshots,
            integrity,
            divergence: Divergence::default(),
            space,
            slowness: Slowness::default(),
            timers: Timers::new(now),
            clock: ClusterClock::default(),
            session_expiry: SessionExpiry::default(),
            leases: LeaseKeeper::new(budget.waiting_writes),
            authentication,
            is_scan_due: false,
            was_disputed: false,
            was_unchecked: false,
            peer_evidence: PeerEvidence::default(),
            misfit: None,
        })
    }
}

/// A batch of Raft's state that has been passed to the storage, and that Raft does not yet know to
/// be durable.
struct BatchInFlight {
    mark: Mark,
    /// When the write began, or `None` if the batch was empty.
    began: Option<Instant>,
}
