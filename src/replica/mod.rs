//! One cluster node without its sockets: connects Raft, the state machine and the durable log.
//!
//! The inputs are the `on_…` methods, [`Replica::bootstrap`],
//! [`Replica::begin_leadership_transfer`] and [`Replica::tick`]. All effects happen in
//! [`Replica::process_ready`], which runs once per turn (one iteration of the event loop) and alone
//! defines their order. The server and the simulator both run this code.
//!
//! # Layout
//!
//! Each folder owns a part of the state and borrows whatever else it needs. A folder imports only
//! from folders below it in this table, and none of them depends on [`Replica`].
//!
//! | folder | owns |
//! |---|---|
//! | `leases/` | grants and renewals that wait for a timestamp or an entry; proposing expiry |
//! | `users/` | passwords that wait to be checked; renewing tokens; setting the root password |
//! | `relay/` | requests that a follower passes to the leader for a client that cannot reach it |
//! | `requests/` | requests that wait for a response; the pace of expensive writes |
//! | `catch_up.rs` | the index that a restarted node must apply before it serves stale reads |
//! | `defragmentation.rs` | copying the remaining data together after most of it is gone |
//! | `retention.rs` | how long compacted changes are kept for scans and watches |
//! | `slow_calls.rs` | the log of slow calls, and when entries became durable and committed |
//! | `leader_choice.rs` | the rule that moves leadership to a better voter |
//! | `slowness.rs` | warnings about slow members |
//! | `watches/` | open watches, and the delivery of their events |
//! | `membership/` | joining, peer status, membership changes and leadership transfer |
//! | `integrity/` | comparing digests with the other members, and scanning memory |
//! | `snapshots/` | taking, sending and receiving snapshots; serving backups |
//! | `space/` | the free disk space and memory of this node and its peers; proposing the quota |
//! | `time/` | timers, the cluster clock and session expiry |
//! | `transport/` | the [`Transport`] trait and the queue of responses |
//!
//! [`Replica`] connects them: this file has its inputs, `effects.rs` the order of its effects,
//! `steps.rs` applies entries and responds, `dispatch.rs` routes client requests,
//! `authorization.rs` checks their users, `viewers.rs` those of the live view, `quarantine.rs`
//! handles a wrong state, and `queries.rs` has its read-only views. `operator.rs` executes the
//! operator's requests. For those, `load.rs` serves `kv_client top`, `leased_keys.rs` reports the
//! holders of leases, and `journal.rs` records events.

mod authorization;
mod budget;
mod catch_up;
mod counters;
mod defragmentation;
mod dispatch;
mod effects;
mod event_log;
mod integrity;
mod journal;
mod leader_choice;
mod leased_keys;
mod leases;
mod load;
mod membership;
mod operator;
mod quarantine;
mod queries;
mod recovered;
mod relay;
mod requests;
mod retention;
mod slow_calls;
mod slowness;
mod snapshots;
mod space;
mod steps;
mod test_util;
mod time;
mod transport;
mod users;
mod viewers;
mod watches;

pub use budget::{Budget, QueueLimit};
use catch_up::CatchUp;
pub use counters::Counters;
use defragmentation::Defragmentation;
use event_log::EventLog;
use integrity::Integrity;
use kvstore_core::raft::{self, LinkEvent, Message, Raft};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::Account;
use kvstore_core::types::{BootNumber, Incarnation, LogIndex};
use kvstore_core::wire::cluster_version::VersionRange;
use kvstore_core::wire::entry::{ClusterSecret, Configuration, HighWaterMark, Member, PublicKey};
use kvstore_protocol::client::{Request, ResponseBody};
use kvstore_protocol::peer::{JoinRequest, PeerMessage};
use kvstore_storage::{Recovered, Storage, WriteResult};
use leader_choice::LeaderChoice;
use leases::LeaseKeeper;
pub(crate) use load::{OpenWatch, TopRequest};
pub use membership::{Contact, ContactOf};
use membership::{LeadershipTransfers, Membership, Removal};
pub use recovered::{StateError, check_commands, state_of, whole_state};
use relay::Relay;
use requests::{Pacer, Requests};
use retention::Retention;
use slow_calls::SlowCalls;
use slowness::Slowness;
pub use snapshots::SnapshotOptions;
use snapshots::Snapshots;
use space::Space;
use time::{ClusterClock, ReplicaTimer, SessionExpiry, Timers};
pub use transport::{ClientConnection, Transport};
use transport::{Header, Responses};
pub(crate) use transport::{kind_and_key, reached_limit, resource_usage};
use users::{Passwords, SwitchSearch, UserUpkeep};
pub use users::{UserOptions, hash_password};
pub(crate) use viewers::ViewerLogin;
pub use watches::WatchCounters;
pub(crate) use watches::WatchId;
use watches::Watches;

use kvstore_store::{SessionLimits, StateMachine};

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
    /// The duration from which a call is logged as slow, or zero to log none.
    pub slow_call: Duration,
    /// The maximum number of watches on this node.
    pub max_watches: usize,
    /// The memory that this node may use, in bytes.
    pub memory_bytes: u64,
    /// The most live data that this node can store, in bytes. The smallest voter's value is the
    /// cluster's quota.
    pub max_data_bytes: u64,
    /// Whether writes are synced to disk (`false` with `--unsafe-no-fsync`). The replica only
    /// reports this in `status`.
    pub fsync: bool,
    /// Gives the members' names and client addresses, or is `None` if clients use the same
    /// addresses as the members.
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
///   time and users. Nothing is then applied to it or read from it ([`Replica::has_state`]), and
///   neither while it is quarantined.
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
    batch: Option<effects::BatchInFlight>,

    requests: Requests,
    catch_up: CatchUp,
    pacer: Pacer,
    responses: Responses,
    slow_calls: SlowCalls,
    relay: Relay,
    retention: Retention,
    defragmentation: Defragmentation,
    watches: Watches,
    membership: Membership,
    leadership_transfer: LeadershipTransfers,
    leader_choice: LeaderChoice,
    snapshots: Snapshots,
    integrity: Integrity,
    space: Space,
    slowness: Slowness,

    timers: Timers,
    clock: ClusterClock,
    session_expiry: SessionExpiry,
    leases: LeaseKeeper,
    passwords: Passwords,
    /// The logins of browsers that have finished in this turn.
    viewer_logins: Vec<ViewerLogin>,
    /// The `Top` requests that have been permitted in this turn.
    top_requests: Vec<TopRequest>,
    user_upkeep: UserUpkeep,
    switch_search: SwitchSearch,

    /// Whether applying entries used up the last turn. A waiting scan then runs first in this turn,
    /// so that expensive writes cannot starve scans.
    is_scan_due: bool,

    counters: Counters,
    event_log: EventLog,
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
            None => recovered::state_and_snapshot(recovered.snapshot.take(), options.sessions)?,
        };
        check_commands(&recovered.entries)?;
        let now = clock();
        let membership = Membership::new(now, this_node, &options, &recovered);
        let budget = Budget::for_memory(options.memory_bytes);
        let space = Space::new(
            options.fsync,
            storage.segment_bytes(),
            options.memory_bytes,
            options.max_data_bytes,
        );
        let Recovered { hard_state, entries, .. } = recovered;
        let switch_search = SwitchSearch::new(&entries);
        let raft = Raft::new(config, hard_state, snapshot, storage.term_starts(), entries, now);
        Ok(Self {
            event_log: EventLog::new(now, &raft),
            raft,
            state,
            storage,
            batch: None,
            requests: Requests::new(&budget),
            catch_up: CatchUp::Due,
            pacer: Pacer::new(budget.queue),
            responses: Responses::default(),
            slow_calls: SlowCalls::new(options.slow_call),
            relay: Relay::new(recovered.boot, budget.queue),
            retention: Retention::default(),
            defragmentation: Defragmentation::default(),
            watches: Watches::new(options.max_watches),
            membership,
            leadership_transfer: LeadershipTransfers::default(),
            leader_choice: LeaderChoice::default(),
            snapshots,
            integrity: Integrity::new(now),
            space,
            slowness: Slowness::default(),
            timers: Timers::new(now),
            clock: ClusterClock::default(),
            session_expiry: SessionExpiry::default(),
            leases: LeaseKeeper::new(budget.waiting_writes),
            viewer_logins: Vec::new(),
            top_requests: Vec::new(),
            passwords: Passwords::new(options.users.bcrypt_cost),
            user_upkeep: UserUpkeep::new(options.users),
            switch_search,
            is_scan_due: false,
            counters: Counters::default(),
        })
    }

    /// Bootstraps a new cluster: stores `configuration` as the first entry, and lets the other
    /// members join.
    ///
    /// # Panics
    /// If this node's log is not empty.
    pub fn bootstrap(&mut self, now: Instant, configuration: Configuration) {
        self.membership.bootstrap(now, configuration, &mut self.raft);
    }

    /// Handles a message from the member `from`.
    pub fn on_message(&mut self, now: Instant, from: Member, message: PeerMessage) {
        match message {
            PeerMessage::JoinAccept(join_accept) => self.membership.join.on_join_accept(
                from,
                join_accept,
                &self.raft,
                &self.membership.members,
            ),
            _ if !self.membership.join.accepts_messages_from(from, &self.raft) => {}
            PeerMessage::JoinRequest(join_request) if self.raft.is_leader() => {
                self.on_join_request(now, join_request)
            }
            PeerMessage::Users(command) if self.is_member(from) => {
                self.propose_user_command(now, command)
            }
            PeerMessage::ManualTransfer if self.leader() == Some(from) => {
                self.leader_choice.on_chosen(now, self.raft.term())
            }
            PeerMessage::JoinRequest(_)
            | PeerMessage::Users(_)
            | PeerMessage::Introduction(_)
            | PeerMessage::ManualTransfer => {}
            PeerMessage::RelayRequest(request) => self.on_relay_request(now, from, *request),
            PeerMessage::RelayResponse(relayed) => {
                // Errors do not show that the sender still leads. A former leader has only a few
                // results left to send, but it can keep rejecting requests indefinitely.
                if !matches!(relayed.response.body, ResponseBody::Error(_)) {
                    self.raft.on_still_leading(from);
                }
                // This lets the client read its write here without a further round trip.
                self.raft.on_leader_applied(from, relayed.response.term, relayed.response.index);
                self.relay.on_response(from, *relayed, &mut self.responses)
            }
            PeerMessage::PeerStatus(status) => {
                if status.is_lagging {
                    self.pacer.on_member_lagging(now, &self.raft);
                    self.leader_choice.on_unhealthy(from);
                }
                self.membership.on_peer_status(from, &status, &self.raft, &mut self.space)
            }
            PeerMessage::DigestReport(report) => {
                let state = self.has_state().then_some(&self.state);
                self.integrity.on_report(
                    from,
                    &report,
                    state,
                    &mut self.raft,
                    self.event_log.recorder.names(),
                )
            }
            // The log must not overtake the snapshot that is being loaded. The leader sends the
            // entries again.
            PeerMessage::Raft(Message::AppendEntries(_)) if !self.snapshots.has_state() => {
                self.raft.on_still_leading(from)
            }
            PeerMessage::Raft(message) => {
                if let Message::AppendEntries(append) = &message {
                    self.membership.join.on_append_entries(append.leader_commit);
                }
                self.raft.step(now, from, message);
            }
        }
    }

    /// Notifies Raft that data from a member, or with `None` from a peer that may be the leader,
    /// has arrived but is not read yet. This delays an election, because the data may contain a
    /// heartbeat or a response to one.
    pub fn on_unread(&mut self, now: Instant, from: Option<Member>) {
        self.raft.on_unread(now, from);
    }

    /// Notifies Raft that all data that has arrived from `from` has been read, so no heartbeat is
    /// waiting behind it.
    pub fn on_drained(&mut self, now: Instant, from: Member) {
        self.raft.on_drained(now, from);
    }

    /// Reports that this process was paused or blocked from `began` until `now`. Call it before
    /// passing in the messages that arrived meanwhile.
    pub fn on_stalled(&mut self, began: Instant, now: Instant) {
        self.raft.on_stalled(began, now);
        self.event_log.recorder.on_stalled(now, now.since(began), &self.raft);
        let names = self.event_log.recorder.names();
        self.slowness.on_stalled(now, self.raft.member(), now.since(began), names);
    }

    /// Records the account of a new connection's certificate, which is anonymous if it has none.
    pub fn on_client_hello(&mut self, client: ClientConnection, account: Account) {
        self.requests.on_client_hello(client, account);
    }

    /// Charges the watches and reads of a connection without a certificate to its `machine` while
    /// they have no user.
    pub fn charge_to_machine(&mut self, client: ClientConnection, machine: Account) {
        self.requests.machines.insert(client, machine);
    }

    /// Records that a client can reach no other member, so that its requests for the leader are
    /// relayed.
    pub fn confine(&mut self, client: ClientConnection) {
        self.relay.confined.insert(client);
    }

    /// Handles a client request. The response is sent by `process_ready`, in this turn of the event
    /// loop or a later one.
    pub fn on_request(&mut self, now: Instant, client: ClientConnection, request: Request) {
        self.on_observed_request(now, client, request, |_, _, _| {});
    }

    /// Drops a closed connection's reads, watches and requests that were waiting for a leader. Its
    /// writes that are already in the log are still applied.
    pub fn on_client_gone(&mut self, client: ClientConnection) {
        self.requests.on_client_gone(client, &mut self.timers);
        self.pacer.on_client_gone(client);
        self.passwords.on_client_gone(client);
        self.relay.on_client_gone(client);
        self.leadership_transfer.on_client_gone(client);
        self.snapshots.on_client_gone(client);
        self.membership.reconfiguration.on_client_gone(client);
        self.watches.on_client_gone(client);
    }

    /// Resumes the watches of a connection for which [`Transport::may_stream`] has returned
    /// `false`.
    pub fn on_client_drained(&mut self, client: ClientConnection) {
        self.watches.on_client_drained(client);
    }

    /// Handles a new or re-established link to `peer`.
    pub fn on_link_up(
        &mut self,
        now: Instant,
        peer: Member,
        boot: BootNumber,
        address: &str,
        versions: VersionRange,
    ) {
        self.membership.members.on_link_up(now, peer, boot, address, versions);
        self.membership.announcements.on_link_up(peer);
        self.space.peers.on_link_up(peer);
        self.leader_choice.on_unhealthy(peer);
        self.raft.on_link(now, peer, LinkEvent::Up);
        self.snapshots.sender.on_link_up(now, peer);
        // The new link may replace one that was carrying relayed requests.
        self.reject_relayed(|leader| leader == peer);
        if self.leader() == Some(peer) {
            self.serve_parked(now);
        }
        self.leadership_transfer.resign_again(now, &mut self.raft, &self.membership);
    }

    /// Handles the loss of the connection to `peer`. The peer is not considered dead yet; the next
    /// connection attempt decides that.
    pub fn on_link_down(&mut self, now: Instant, peer: Member) {
        self.membership.members.on_link_down(peer);
        self.membership.announcements.on_link_down(peer);
        self.space.peers.on_link_down(now, peer);
        self.raft.on_link(now, peer, LinkEvent::Down);
        self.reject_relayed(|leader| leader == peer);
    }

    /// Handles evidence that a disconnected peer's process is dead: reconnecting was refused, or
    /// reached a process with a higher boot number.
    pub fn on_peer_dead(&mut self, now: Instant, peer: Member) {
        self.event_log.recorder.on_peer_dead(now, peer, &self.raft);
        self.raft.on_link(now, peer, LinkEvent::PeerDead);
    }

    /// Queues a join request from a node that a `member` command has invited. The request is
    /// handled, or forwarded to the leader, in this turn of the event loop.
    pub fn on_join_request(&mut self, now: Instant, join_request: JoinRequest) {
        self.membership.reconfiguration.on_join_request(now, join_request);
    }

    /// As the leader, gives the unresponsive `member` an empty data directory with this
    /// `incarnation` and the same key, at the next opportunity.
    pub fn renew(&mut self, member: Member, incarnation: Incarnation) {
        self.membership.reconfiguration.renewal = Some((member, incarnation));
    }

    /// Sets the keys that members have proven and that the configuration lacks. As the leader, this
    /// node records them, together with the random `secret` if the configuration has none.
    pub fn set_unrecorded_keys(
        &mut self,
        now: Instant,
        keys: Vec<(Member, PublicKey)>,
        secret: ClusterSecret,
    ) {
        self.membership.reconfiguration.set_unrecorded_keys(now, keys, secret);
    }

    /// Handles a notification that the configuration at `index` does not contain this node.
    ///
    /// Returns `Some(index)` if the removal is permanent: the process must exit, and the data
    /// directory cannot be used again. Returns `None` if the notification is outdated, or if this
    /// node has stored nothing yet and so may join again.
    ///
    /// # Errors
    /// If writing the removal to disk fails.
    ///
    /// # Panics
    /// If a log write is in flight. Wait until [`Replica::has_unsynced`] returns `false`.
    pub fn on_removed(&mut self, index: LogIndex) -> WriteResult<Option<LogIndex>> {
        match self.membership.join.on_removed(index, &mut self.storage)? {
            Removal::Ignored => Ok(None),
            Removal::JoinCancelled => {
                self.snapshots.stop(&mut self.storage);
                Ok(None)
            }
            Removal::Permanent => Ok(Some(index)),
        }
    }

    /// Starts a graceful shutdown. A leader transfers leadership first, so that clients do not have
    /// to wait for an election.
    pub fn begin_leadership_transfer(&mut self, now: Instant) {
        self.event_log.recorder.on_stopping(now, &self.raft);
        self.leadership_transfer.begin_shutdown(now, &mut self.raft, &self.membership);
    }

    /// Fires all timers that are due at `now`, and calls `on_fired` with the name of each.
    pub fn tick(&mut self, now: Instant, mut on_fired: impl FnMut(&'static str)) {
        for (key, timer) in self.timers.advance(now) {
            on_fired(timer.name());
            match timer {
                ReplicaTimer::Raft => self.raft.tick(now),
                ReplicaTimer::Parked { slot } => self.on_parking_timeout(now, slot, key),
                // Tokens must not expire while a full disk prevents both their renewal and a new
                // login.
                ReplicaTimer::Expiry
                    if self.state.users().is_enabled()
                        && self
                            .space
                            .check_renewal(&self.raft, &self.state, self.member_names())
                            .is_err() =>
                {
                    self.session_expiry.postpone(now + self.user_upkeep.max_report_delay())
                }
                ReplicaTimer::Expiry => {
                    self.session_expiry.propose(now, &self.clock, &mut self.raft, &self.state)
                }
                ReplicaTimer::Watches if !self.has_state() => {}
                ReplicaTimer::Watches => {
                    self.watches.tick(now, self.state.changes(), &mut self.raft)
                }
                // These timers only wake the event loop. `process_ready` checks for their work in
                // every turn.
                ReplicaTimer::Leases
                | ReplicaTimer::Pacing
                | ReplicaTimer::Passwords
                | ReplicaTimer::Users
                | ReplicaTimer::Defragmentation
                | ReplicaTimer::Integrity
                | ReplicaTimer::Announcements
                | ReplicaTimer::Snapshot => {}
            }
        }
    }

    /// Records that the process uses `bytes` of memory that the system cannot reclaim. Call it
    /// several times per second.
    pub fn on_memory_measured(&mut self, bytes: u64) {
        self.space.on_memory_measured(bytes);
    }

    /// Records when this turn of the event loop ended, so that the replica can measure how long
    /// snapshot work delayed the turn.
    pub fn on_turn_end(&mut self, now: Instant) {
        self.snapshots.end_turn(now);
    }

    /// Returns the members' high-water marks (furthest known progress) that have risen since the
    /// last call. The server uses them to reject a peer that reconnects with outdated data.
    pub fn take_high_water_marks(&mut self) -> impl Iterator<Item = (Member, HighWaterMark)> {
        self.membership.members.take_unpublished()
    }
}
