//! One node of the cluster, without its sockets: introduces consensus, the state machine and the
//! durable log to each other.
//!
//! Inputs are the `on_…` calls, [`Replica::bootstrap`], [`Replica::begin_leadership_transfer`] and
//! [`Replica::tick`]. All effects leave once a turn, by [`Replica::process_ready`], in an order that
//! is written there and nowhere else. The server and the simulator run this very code.
//!
//! # Layout
//!
//! Each folder owns a part of the state and borrows whatever else it needs. A folder imports only from folders below it
//! in this table, and none of them knows [`Replica`].
//!
//! | folder | owns |
//! |---|---|
//! | `requests/` | reads, writes and parked requests that wait for a response |
//! | `membership/` | joining, peer status, membership changes and leadership transfer |
//! | `snapshots/` | taking, sending and receiving snapshots; backups |
//! | `space/` | the free disk space of this node and its peers |
//! | `time/` | timers, the cluster clock and session expiry |
//! | `transport/` | the [`Transport`] trait and the queue of responses |
//!
//! [`Replica`] connects them: this file has its inputs and the order of effects, `dispatch.rs` routes client requests,
//! and `queries.rs` has its read-only views.

mod counters;
mod dispatch;
mod event_log;
mod membership;
mod queries;
mod recovered;
mod requests;
mod snapshots;
mod space;
mod time;
mod transport;

pub use counters::Counters;
pub use recovered::{StateError, check_commands, state_of, whole_state};
pub use snapshots::SnapshotOptions;
pub use transport::{ClientConnection, Transport};

use crate::kv::{Applied, SessionLimits, StateMachine};
use crate::raft::{self, Envelope, Raft};
use crate::storage::{self, Batch, Disk, Recovered, Storage, WriteError};
use crate::time::{Duration, Instant};
use crate::types::account::Account;
use crate::types::{BootNumber, LogIndex, Revision};
use crate::wire::client::{Command, Request, ResponseBody};
use crate::wire::cluster_version::VersionRange;
use crate::wire::entry::{Configuration, Entry, HighWaterMark, Member, Payload};
use crate::wire::peer::{JoinRequest, Message};
use event_log::EventLog;
use membership::{LeadershipTransfers, LocalNode, Membership, Removal};
use requests::Requests;
use snapshots::Snapshots;
use space::Space;
use time::{ClusterClock, Deadlines, ReplicaTimer, SessionExpiry, Timers};
use transport::Responses;

/// What a replica is told at its start.
#[derive(Clone, Debug)]
pub struct ReplicaOptions {
    /// The `HOST:PORT` at which clients reach this node.
    pub address: String,
    /// Timing and caps of consensus. (Its member is the one whose directory this is.)
    pub raft: raft::Config,
    /// The caps of sessions. They are a part of the format: equal on all nodes.
    pub sessions: SessionLimits,
    /// The levels that this program supports.
    pub versions: VersionRange,
    /// How long all members must have run a new release before the cluster uses what it brings.
    pub upgrade_after: Duration,
    /// Whether acknowledged writes are on disk (not with `--unsafe-no-fsync`).
    pub fsync: bool,
    /// When snapshots are taken.
    pub snapshots: SnapshotOptions,
}

/// One node of the cluster without its sockets.
///
/// Invariants: the state machine's revision is the log's applied index; every answer goes through
/// `responses` and leaves in `process_ready`, never before what it tells is durable on a majority.
pub struct Replica<D: Disk> {
    raft: Raft,
    state: StateMachine,
    storage: Storage<D>,

    requests: Requests,
    responses: Responses,
    membership: Membership,
    leadership_transfer: LeadershipTransfers,
    snapshots: Snapshots<D>,
    space: Space,

    timers: Timers,
    clock: ClusterClock,
    session_expiry: SessionExpiry,

    counters: Counters,
    event_log: EventLog,
}

/// Entries applied in one step of a turn; the rest follows in the next turn. After a turn's disk it may be twice what
/// that stored: a node that has much to store would else fall behind with what it applies, further and further.
const MAX_APPLY_ENTRIES: usize = 1024;
/// So much work, at most, is what one step applies, but for a single larger entry: some milliseconds.
const MAX_APPLY_BYTES: u64 = 16 << 20;

// Inputs.
impl<D: Disk> Replica<D> {
    /// Takes what storage recovered. `clock` is asked once that is read, which may take seconds: timers begin then.
    ///
    /// # Errors
    /// If the state in its snapshot, or a command in its log, is of another format.
    pub fn new(
        options: ReplicaOptions,
        storage: Storage<D>,
        recovered: Recovered,
        clock: impl FnOnce() -> Instant,
    ) -> Result<Self, StateError> {
        let this_node = Member { id: recovered.node, incarnation: recovered.incarnation };
        let config = raft::Config { member: this_node, ..options.raft };
        let snapshots = Snapshots::new(options.snapshots, options.sessions, storage.snapshot_id());
        let (state, snapshot) = recovered::state_and_snapshot(recovered.snapshot, options.sessions)?;
        check_commands(&recovered.entries)?;
        let now = clock();
        let local = LocalNode {
            member: this_node,
            address: options.address,
            boot: recovered.boot,
            versions: options.versions,
        };
        let space = Space::new(options.fsync, storage.segment_bytes());
        Ok(Self {
            raft: Raft::recover(config, recovered.hard_state, snapshot, recovered.entries, now),
            state,
            storage,
            requests: Requests::default(),
            responses: Responses::default(),
            membership: Membership::new(
                now,
                local,
                recovered.join_record,
                recovered.peers,
                options.upgrade_after,
            ),
            leadership_transfer: LeadershipTransfers::default(),
            snapshots,
            space,
            timers: Timers::new(now),
            clock: ClusterClock::default(),
            session_expiry: SessionExpiry::new(now),
            counters: Counters::default(),
            event_log: EventLog::new(now),
        })
    }

    /// Founds a cluster of these members: this node stores the configuration, and admits the others.
    ///
    /// # Panics
    /// If this node has entries already.
    pub fn bootstrap(&mut self, now: Instant, configuration: Configuration) {
        self.membership.bootstrap(now, configuration, &mut self.raft);
    }

    /// A message of a member arrived on its link.
    pub fn on_message(&mut self, now: Instant, from: Member, message: Message) {
        match message {
            Message::JoinAccept(join_accept) => self.membership.on_join_accept(from, join_accept, &self.raft),
            _ if !self.membership.accepts_messages_from(from, &self.raft) => {}
            Message::JoinRequest(join_request) if self.raft.is_leader() => {
                self.on_join_request(now, join_request)
            }
            Message::JoinRequest(_) => {}
            Message::PeerStatus(status) => {
                self.membership.on_peer_status(from, &status, &self.raft, &mut self.space)
            }
            message => self.raft.step(now, from, message),
        }
    }

    /// Bytes of the leader wait to be read, or of somebody who may be it: no election may begin for want of them.
    pub fn on_unread(&mut self, now: Instant, from: Option<Member>) {
        self.raft.on_unread(now, from);
    }

    /// Charges the requests of a new connection to `account`.
    pub fn on_client_hello(&mut self, client: ClientConnection, account: Account) {
        self.requests.on_client_hello(client, account);
    }

    /// A client's request arrived.
    pub fn on_request(&mut self, now: Instant, client: ClientConnection, request: Request) {
        self.serve(now, self.requests.accept(now, client, request));
    }

    /// A client's connection is closed: what waits for a leader, or for its word, dies with it.
    pub fn on_client_gone(&mut self, client: ClientConnection) {
        self.requests.on_client_gone(client, &mut self.timers);
        self.leadership_transfer.on_client_gone(client);
        self.snapshots.on_client_gone(client);
        self.membership.on_client_gone(client);
    }

    /// There is a link to this member (again), whose program supports these levels.
    pub fn on_link_up(
        &mut self,
        now: Instant,
        peer: Member,
        boot: BootNumber,
        address: &str,
        versions: VersionRange,
    ) {
        self.membership.on_link_up(now, peer, boot, address, versions);
        self.space.on_link_up(peer);
        self.raft.on_link_up(now, peer);
        self.snapshots.on_link_up(now, peer);
        self.leadership_transfer.resign_again(now, &mut self.raft, &self.membership);
    }

    /// The link to this member was lost; a redial will tell whether the member is dead.
    pub fn on_link_down(&mut self, now: Instant, peer: Member) {
        self.membership.on_link_down(peer);
        self.space.on_link_down(now, peer);
        self.raft.on_link_down(now, peer);
    }

    /// Evidence that the process behind the lost link is dead: the redial was refused, or was
    /// answered by a higher boot.
    pub fn on_peer_dead(&mut self, now: Instant, peer: Member) {
        self.raft.on_peer_dead(now, peer);
    }

    /// Somebody who was invited asks this node to be let in. The leader learns of it in this turn.
    pub fn on_join_request(&mut self, now: Instant, join_request: JoinRequest) {
        self.membership.on_join_request(now, join_request);
    }

    /// The configuration at this index lacks this node. If it was let in before, that is final: the process must end, and
    /// none starts from this directory any more. Gives the index then. A node that has nothing of the cluster yet may
    /// come into it again, or into another one.
    ///
    /// # Errors
    /// A failed write.
    pub fn on_removed(&mut self, index: LogIndex) -> Result<Option<LogIndex>, WriteError> {
        match self.membership.on_removed(index, &mut self.storage)? {
            Removal::Ignored => Ok(None),
            Removal::JoinCancelled => {
                self.snapshots.stop(&mut self.storage);
                Ok(None)
            }
            Removal::Permanent => Ok(Some(index)),
        }
    }

    /// SIGTERM: hands leadership over if this node leads, so that nobody waits for an election.
    pub fn begin_leadership_transfer(&mut self, now: Instant) {
        self.leadership_transfer.begin_shutdown(now, &mut self.raft, &self.membership);
    }

    /// Fires what is due.
    pub fn tick(&mut self, now: Instant) {
        for (key, timer) in self.timers.advance(now) {
            match timer {
                ReplicaTimer::Raft => self.raft.tick(now),
                ReplicaTimer::Parked { slot } => self.on_parking_over(now, slot, key),
                ReplicaTimer::Expiry => {
                    self.session_expiry.propose(now, &self.clock, &mut self.raft, &self.state)
                }
                // Only to wake: whether there is news is looked at in every turn.
                ReplicaTimer::Announcements | ReplicaTimer::Snapshot => {}
            }
        }
    }

    /// The turn has ended by `now`; the server knows the clock.
    pub fn on_turn_end(&mut self, now: Instant) {
        self.snapshots.end_turn(now);
    }
}

// Effects.
impl<D: Disk> Replica<D> {
    /// The effects of a turn, in this order and for these reasons:
    ///
    /// 1. Send what promises nothing (entries, heartbeats, rounds of reads, pre-votes): followers
    ///    write to their disks while this node writes to its own.
    /// 2. Apply what is committed already and answer the clients who wait for it. Their entries are durable
    ///    on a majority; they need not wait for this turn's disk. Where nobody waits, as on most followers, the
    ///    disk comes first: the leader waits for that.
    /// 3. Make the hard state and the new entries durable: one write, one sync, and an unsynced marker
    ///    that says so; only if there is something.
    /// 4. Send what that allows to promise (votes, acknowledgements, requests for votes). Nobody
    ///    held these messages before.
    /// 5. Apply and answer what that committed, and tell followers of it.
    /// 6. What others should know of this node, and what there is to do for snapshots: nobody waits for
    ///    either, and they wait for nobody.
    ///
    /// `now` is when the turn began. A sync may take long, and what leaves after it begins to wait for
    /// its answer only then: `clock` tells the time again. It is asked before and after a sync, and where work for a
    /// snapshot begins, since it is told how long these take.
    ///
    /// # Errors
    /// A failed write. It is never retried: the process must end.
    pub fn process_ready(
        &mut self,
        mut now: Instant,
        mut clock: impl FnMut() -> Instant,
        transport: &mut impl Transport,
    ) -> Result<(), WriteError> {
        self.requests.drop_abandoned_reads();
        self.look_for_leader(now);
        self.requests.request_read_index(&mut self.raft);
        self.counters.on_log(now, self.raft.is_leader(), self.raft.log().last_index());
        let ready = self.raft.ready(now);
        send(transport, &ready.messages);
        transport.flush();

        if self.requests.has_reads_or_writes() {
            self.apply_committed(now, MAX_APPLY_ENTRIES);
        }
        self.responses.send(transport);

        if ready.hard_state.is_some() || !ready.entries.is_empty() {
            let peers = self.membership.take_unstored_progress();
            let has_entries = !ready.entries.is_empty();
            let join_record = self.membership.unstored_join_record().filter(|_| has_entries);
            let batch =
                Batch { hard_state: ready.hard_state, join_record, entries: &ready.entries, peers: &peers };
            let began = clock();
            self.storage.persist(&batch)?;
            if has_entries {
                self.membership.on_join_record_stored();
            }
            // Before anything is said of it: what was promised must not pass for a torn write.
            self.storage.mark_synced()?;
            now = now.max(clock());
            self.counters.syncs.record(now.since(began), 1);
            transport.on_synced(now);
        }

        let promised = self.raft.advance(now, ready.mark);
        send(transport, &promised);
        transport.flush();

        self.look_for_leader(now);
        self.apply_committed(now, MAX_APPLY_ENTRIES.max(2 * ready.entries.len()));
        self.responses.send(transport);

        self.membership.step(now, &mut self.raft, &self.space);
        self.look_at_space(now);
        self.space.prepare_segment(now, &self.raft, &mut self.storage);
        self.membership.note_acknowledged(&self.raft);
        self.membership.forward_join_requests(&self.raft, transport);
        self.membership.send_status(now, self.space.disk_space(), &self.raft, transport);
        self.work_on_snapshots(now, &mut clock, transport)?;
        self.storage.mark_synced()?;
        self.event_log.record(now, &mut self.raft, &self.membership, &mut self.counters);
        self.arm_timers(now);
        self.requests.update_back_pressure(now, &self.raft);
        self.membership.end_turn();
        Ok(())
    }

    /// Which members were seen to have come further since the last call: by this, links to them are
    /// to be judged.
    pub fn take_high_water_marks(&mut self) -> Vec<(Member, HighWaterMark)> {
        self.membership.take_unjudged_progress()
    }

    /// Applies at most so many committed entries, answers who waited for them, and the reads
    /// that their state answers.
    fn apply_committed(&mut self, now: Instant, most: usize) {
        let end = self.state.work_bytes() + MAX_APPLY_BYTES;
        for _ in 0..most {
            let Some(entry) = self.raft.next_to_apply() else { break };
            self.apply(now, entry);
            if self.state.work_bytes() >= end {
                break;
            }
        }
        self.counters.on_applied(now, self.raft.log().applied());
        self.take_read_indexes(now);
        self.respond_to_reads(now);
    }

    fn apply(&mut self, now: Instant, entry: Entry) {
        let (index, revision) = (entry.index, Revision::from(entry.index));
        self.snapshots.on_applied(&entry);
        match entry.payload {
            Payload::NoOp { .. } => {
                self.state.advance(revision, entry.timestamp);
                // Not if this node gave way between the entry's commitment and now.
                if self.raft.is_leader() && entry.term == self.raft.term() {
                    self.clock.start(entry.timestamp, now);
                }
            }
            Payload::Configuration(configuration) => {
                self.state.advance(revision, entry.timestamp);
                self.membership.forget_removed(index, &configuration, &self.raft, &mut self.storage);
                for waiter in self.requests.take_waiters(index, entry.term) {
                    let description = self.membership.finish_change(waiter).unwrap_or_default();
                    self.respond(waiter, ResponseBody::MembersChanged(description));
                }
            }
            Payload::Command(command) => {
                let command = Command::decode(command).expect("it is looked at before it is stored");
                self.requests.on_applying(&command);
                let applied = self.state.apply(revision, entry.timestamp, command);
                if let Applied::Expired { .. } = applied {
                    self.session_expiry.on_applied();
                }
                self.requests.on_command_applied(index, entry.term, applied, &mut self.responses);
            }
        }
        let overwritten = self.requests.take_overwritten(index);
        self.reject_lost(overwritten);
    }

    /// Notices that the leader or the term changed: a node that was elected looks for writes that
    /// its log holds already, one that lost its leadership forgets them, and requests that wait for
    /// a leader are looked through.
    fn look_for_leader(&mut self, now: Instant) {
        // Reads whose leader is gone are parked by this. It comes first, as the next leader may be known
        // by now: they would not be looked through again.
        self.take_read_indexes(now);
        let is_new = self.requests.observe_leader(&self.raft);
        if !self.raft.is_leader() {
            if is_new {
                self.clock.stop();
            }
            let truncated = self.requests.take_truncated(self.raft.log());
            self.reject_lost(truncated);
        }
        let was_transferring = self.leadership_transfer.note_transfer(self.raft.transferring_to());
        self.leadership_transfer
            .respond_to_transfers(&self.raft, &mut self.responses.at(self.state.revision()));
        if was_transferring {
            self.leadership_transfer.resign_again(now, &mut self.raft, &self.membership);
        }
        if (is_new || was_transferring) && self.leader().is_some() && self.raft.transferring_to().is_none() {
            for pending in self.requests.take_parked(&mut self.timers) {
                self.serve(now, pending);
            }
        }
    }

    fn look_at_space(&mut self, now: Instant) {
        let offered_bytes = self.snapshots.offered_bytes(now);
        if self.space.measure(now, offered_bytes, &mut self.raft, &mut self.storage, &self.state) {
            self.snapshots.on_space_changed();
        }
    }

    fn has_snapshot_work(&self, now: Instant) -> bool {
        self.snapshots.has_work(now, &self.raft, &self.storage, &self.state, &self.space)
    }

    /// Handles what the disk has finished in the background, moves each snapshot transfer on, and starts a snapshot if
    /// one is due.
    fn work_on_snapshots(
        &mut self,
        now: Instant,
        mut clock: impl FnMut() -> Instant,
        transport: &mut impl Transport,
    ) -> Result<(), WriteError> {
        self.snapshots.begin_turn();
        if self.has_snapshot_work(now) {
            self.snapshots.mark_busy(&mut clock);
        }
        while let Some(event) = self.storage.next_event()? {
            self.snapshots.mark_busy(&mut clock);
            self.on_storage_event(now, event)?;
        }
        let responder = &mut self.responses.at(self.state.revision());
        self.snapshots.step(now, clock, &mut self.raft, &mut self.storage, transport, responder)?;
        if self.snapshots.is_due(now, &self.raft, &self.storage, &self.state, &self.space) {
            self.snapshots.begin(&self.raft, &mut self.storage, &self.state);
        }
        Ok(())
    }

    fn on_storage_event(&mut self, now: Instant, event: storage::StorageEvent) -> Result<(), WriteError> {
        match event {
            storage::StorageEvent::SnapshotWritten if self.snapshots.being_written().is_some() => {
                self.snapshots.save(&mut self.raft, &mut self.storage)?;
            }
            storage::StorageEvent::SnapshotWritten => {
                if let Some(received) = self.snapshots.take_received(&self.raft, &mut self.storage) {
                    self.membership.store_join_record(&mut self.storage)?;
                    self.snapshots.install(received, &mut self.raft, &mut self.storage, &mut self.state)?;
                }
            }
            storage::StorageEvent::NoSpaceForSegment => {
                self.space.on_no_space_for_segment(now, self.raft.member().id)
            }
            storage::StorageEvent::NoSpaceForSnapshot => {
                let responder = &mut self.responses.at(self.state.revision());
                self.snapshots.on_disk_full(now, &self.raft, &mut self.storage, responder);
            }
        }
        Ok(())
    }

    fn arm_timers(&mut self, now: Instant) {
        self.timers.arm(Deadlines {
            raft: Some(self.raft.next_deadline()).filter(|deadline| *deadline < Instant::MAX),
            expiry: self.session_expiry.deadline(&self.clock, &self.state),
            announcements: self.membership.status_deadline(self.space.disk_space(), &self.raft),
            snapshot: self.snapshots.deadline(now),
        });
    }
}

fn send(transport: &mut impl Transport, messages: &[Envelope]) {
    for Envelope { to, message } in messages {
        transport.send(*to, message);
    }
}
