//! One node of the cluster, without its sockets: introduces consensus, the state machine and the
//! durable log to each other.
//!
//! Inputs are the `on_…` calls, [`Replica::found`], [`Replica::begin_hand_over`] and
//! [`Replica::tick`]. All effects leave once a turn, by [`Replica::process_ready`], in an order that
//! is written there and nowhere else. The server and the simulator run this very code.

mod counters;
mod dispatch;
mod event_log;
mod membership;
mod recovered;
mod requests;
mod snapshots;
mod space;
mod time;

use std::collections::BTreeMap;

use crate::kv::{Limits, StateMachine};
use crate::raft::{self, Envelope, Raft};
use crate::storage::{self, Batch, Disk, Recovered, Storage};
use crate::time::{Duration, Instant};
use crate::types::account::Account;
use crate::types::{BootNumber, LogIndex, Revision, Term};
use crate::wire::client::{Bound, Command, Request, Response, SecurityStatus};
use crate::wire::entry::{Configuration, Entry, Member, Payload};
use crate::wire::level::Levels;
use crate::wire::peer::Message;

pub use counters::Counters;

use membership::Membership;
use membership::leadership_transfer::HandOver;
use membership::members::Members;
use requests::parking::{Arrival, Parking};
use requests::reads::Reads;
use requests::writes::Writes;
use snapshots::Snapshots;
use space::Space;
use time::timers::{Timer, Timers};

pub use recovered::{StateError, check_commands, state_of, whole_state};
pub use snapshots::SnapshotOptions;

/// A client's connection, as the server names it; opaque here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientConnection(pub u64);

/// Where messages and answers go. The server's message bus implements it, and the simulator.
pub trait Transport {
    /// Queues a message to a member. Without a link to it the message is dropped: Raft sends again.
    fn send(&mut self, to: Member, message: &Message);
    /// Queues an answer. If the connection is gone it is dropped: the client asks again.
    fn reply(&mut self, client: ClientConnection, response: &Response);
    /// Writes out what is queued, as far as the sockets take it now.
    fn flush(&mut self);
    /// The disk has taken some, and it is later now than when the turn began.
    fn on_synced(&mut self, _now: Instant) {}
    /// What is bounded on the way, for `status`; nothing, unless an implementation says so.
    fn bounds(&self) -> Vec<Bound> {
        Vec::new()
    }
    /// Who can read and write what passes here, for `status`.
    fn security(&self) -> SecurityStatus {
        SecurityStatus::default()
    }
    /// While this node is in no cluster: what it waits for, in words.
    fn waiting_for(&self) -> String {
        String::new()
    }
}

/// What a replica is told at its start.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `HOST:PORT` at which clients reach this node.
    pub address: String,
    /// Timing and caps of consensus. (Its member is the one whose directory this is.)
    pub raft: raft::Config,
    /// The caps of sessions. They are a part of the format: equal on all nodes.
    pub sessions: Limits,
    /// The levels that this program supports.
    pub levels: Levels,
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
/// `clients.responses` and leaves in `process_ready`, never before what it tells is durable on a majority.
pub struct Replica<D: Disk> {
    own: ThisNode,
    raft: Raft,
    state: StateMachine,
    storage: Storage<D>,
    members: Members,
    membership: Membership,
    writes: Writes,
    reads: Reads,
    parking: Parking,
    timers: Timers,
    snapshots: Snapshots<D::File>,
    clients: Clients,
    hand_over: HandOver,
    counters: Counters,
}

/// What a replica keeps about its clients, apart from their waiting requests.
#[derive(Default)]
struct Clients {
    /// The accounts of the connections that have a certificate.
    accounts: BTreeMap<ClientConnection, Account>,
    /// The responses that leave in this turn.
    responses: Vec<(ClientConnection, Response)>,
}

/// Who this node is, as storage and the command line have it, and what it saw last of its leader.
struct ThisNode {
    member: Member,
    levels: Levels,
    boot: BootNumber,
    fsync: bool,
    started: Instant,
    /// The leader and term for which parked requests were last looked through.
    leader_seen: (Option<Member>, Term),
    /// Since when this leader's uncommitted log is at its cap, at this commit index.
    full_since: Option<(Instant, LogIndex)>,
    /// What room its disk has.
    space: Space,
    /// A broken protocol is not told of again before this.
    no_warning_before: Instant,
}

/// Entries applied in one step of a turn; the rest follows in the next turn. After a turn's disk it may be twice what
/// that stored: a node that has much to store would else fall behind with what it applies, further and further.
const MAX_APPLY_ENTRIES: usize = 1024;
/// So much work, at most, is what one step applies, but for a single larger entry: some milliseconds.
const MAX_APPLY_BYTES: u64 = 16 << 20;

impl<D: Disk> Replica<D> {
    /// Takes what storage recovered. `clock` is asked once that is read, which may take seconds: timers begin then.
    ///
    /// # Errors
    /// If the state in its snapshot, or a command in its log, is of another format.
    pub fn new(
        options: Options,
        storage: Storage<D>,
        recovered: Recovered,
        clock: impl FnOnce() -> Instant,
    ) -> Result<Self, StateError> {
        let own = Member { id: recovered.node, incarnation: recovered.incarnation };
        let config = raft::Config { member: own, ..options.raft };
        let snapshots = Snapshots::new(&options, storage.snapshot_id());
        let (state, snapshot) = recovered::state_and_snapshot(recovered.snapshot, options.sessions)?;
        check_commands(&recovered.entries)?;
        let now = clock();
        Ok(Self {
            own: ThisNode {
                member: own,
                boot: recovered.boot,
                fsync: options.fsync,
                started: now,
                levels: options.levels,
                leader_seen: (None, Term::ZERO),
                full_since: None,
                space: Space::default(),
                no_warning_before: now,
            },
            raft: Raft::recover(config, recovered.hard_state, snapshot, recovered.entries, now),
            state,
            storage,
            members: Members::new(own, options.address, recovered.peers),
            membership: Membership::new(recovered.admission, options.upgrade_after),
            writes: Writes::default(),
            reads: Reads::default(),
            parking: Parking::default(),
            timers: Timers::new(now),
            snapshots,
            clients: Clients::default(),
            hand_over: HandOver::default(),
            counters: Counters::default(),
        })
    }

    /// A message of a member arrived on its link.
    pub fn on_message(&mut self, now: Instant, from: Member, message: Message) {
        match message {
            Message::Admit(admit) => self.on_admit(from, admit),
            // Before it belongs to a cluster, a node takes part in nothing.
            _ if self.admission().is_none() || !self.is_heard(from) => {}
            Message::Knock(knock) if self.leads() => self.on_knock(now, knock),
            Message::Knock(_) => {}
            Message::PeerStatus(status) => self.on_peer_status(from, &status),
            message => self.raft.step(now, from, message),
        }
    }

    /// Bytes of the leader wait to be read, or of somebody who may be it: no election may begin for want of them.
    pub fn on_unread(&mut self, now: Instant, from: Option<Member>) {
        self.raft.on_unread(now, from);
    }

    /// Charges the requests of a new connection to `account`.
    pub fn on_client_hello(&mut self, client: ClientConnection, account: Account) {
        if account != Account::ANONYMOUS {
            self.clients.accounts.insert(client, account);
        }
    }

    /// A client's request arrived.
    pub fn on_request(&mut self, now: Instant, client: ClientConnection, request: Request) {
        let account = self.clients.accounts.get(&client).copied().unwrap_or(Account::ANONYMOUS);
        self.serve(now, Arrival::new(now, client, account, request));
    }

    /// A client's connection is closed: what waits for a leader, or for its word, dies with it.
    pub fn on_client_gone(&mut self, client: ClientConnection) {
        self.clients.accounts.remove(&client);
        self.reads.on_client_gone(client);
        self.hand_over.on_client_gone(client);
        self.snapshots.backups.on_client_gone(client);
        self.membership.on_client_gone(client);
        for timer in self.parking.take_of(client) {
            self.timers.wheel.cancel(timer);
        }
    }

    /// There is a link to this member (again), whose program supports these levels.
    pub fn on_link_up(
        &mut self,
        now: Instant,
        peer: Member,
        boot: BootNumber,
        address: &str,
        levels: Levels,
    ) {
        self.members.on_link_up(now, peer, boot, address, levels);
        self.raft.on_link_up(now, peer);
        self.snapshots.on_link_up(now, peer);
        self.resign_again(now);
    }

    /// The link to this member was lost; a redial will tell whether the member is dead.
    pub fn on_link_down(&mut self, now: Instant, peer: Member) {
        self.members.on_link_down(now, peer);
        self.raft.on_link_down(now, peer);
    }

    /// Evidence that the process behind the lost link is dead: the redial was refused, or was
    /// answered by a higher boot.
    pub fn on_peer_dead(&mut self, now: Instant, peer: Member) {
        self.raft.on_peer_dead(now, peer);
    }

    /// The members; none before the founding.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        self.raft.configuration()
    }

    /// The leader of the current term, if known (possibly this node).
    #[must_use]
    pub fn leader(&self) -> Option<Member> {
        self.raft.leader()
    }

    fn leads(&self) -> bool {
        self.raft.leader() == Some(self.own.member)
    }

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

    /// Fires what is due.
    pub fn tick(&mut self, now: Instant) {
        let mut fired = Vec::new();
        self.timers.wheel.advance(now, &mut fired);
        for (key, timer) in fired {
            match timer {
                Timer::Raft => {
                    self.timers.raft = None;
                    self.raft.tick(now);
                }
                Timer::Parked { slot } => self.on_parking_over(now, slot, key),
                // Only to wake: whether there is news is looked at in every turn.
                Timer::Announcements => self.timers.announcements = None,
                Timer::Snapshot => self.timers.snapshot = None,
                Timer::Expiry => {
                    self.timers.expiry = None;
                    self.propose_expiry(now);
                }
            }
        }
    }

    /// When `tick` must be called at the latest.
    #[must_use]
    pub fn next_wake(&self) -> Option<Instant> {
        self.timers.wheel.next_wake()
    }

    /// Whether `process_ready` has work left that waits for nothing.
    #[must_use]
    pub fn has_work(&self, now: Instant) -> bool {
        let log = self.raft.log();
        log.applied() < log.committed()
            || self.reads.has_turn()
            || self.reads.has_answerable(log.applied())
            || !self.clients.responses.is_empty()
            || self.has_snapshot_work(now)
            || self.raft.has_ready(now)
    }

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
    ) -> Result<(), storage::WriteError> {
        self.reads.forget_gone();
        self.look_for_leader(now);
        if let Some(batch) = self.reads.begin_batch() {
            self.raft.read_index(batch);
        }
        self.counters.on_log(now, self.leads(), self.raft.log().last_index());
        let ready = self.raft.ready(now);
        send(transport, &ready.messages);
        transport.flush();

        if self.writes.waiters() + self.reads.len() > 0 {
            self.apply_committed(now, MAX_APPLY_ENTRIES);
        }
        self.reply(transport);

        if ready.hard_state.is_some() || !ready.entries.is_empty() {
            let peers = self.members.take_unstored();
            let has_entries = !ready.entries.is_empty();
            let admission = self.membership.unstored().filter(|_| has_entries);
            let batch =
                Batch { hard_state: ready.hard_state, admission, entries: &ready.entries, peers: &peers };
            let began = clock();
            self.storage.persist(&batch)?;
            if has_entries {
                self.membership.on_stored();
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
        self.reply(transport);

        self.step_members(now);
        self.look_at_space(now);
        self.prepare_segment(now);
        self.note_acknowledged();
        self.forward_knocks(transport);
        self.tell_peer_status(now, transport);
        self.work_on_snapshots(now, &mut clock, transport)?;
        self.storage.mark_synced()?;
        self.announce(now);
        self.arm_timers(now);
        self.note_whether_full(now);
        self.membership.listed = None;
        Ok(())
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
        self.answer_reads(now);
    }

    /// Reads whose leader is gone before it told their index ask the next one, or wait for it.
    fn take_read_indexes(&mut self, now: Instant) {
        for state in self.raft.take_reads() {
            for read in self.reads.on_read_state(state) {
                self.serve(now, read);
            }
        }
    }

    fn apply(&mut self, now: Instant, entry: Entry) {
        let (index, revision) = (entry.index, Revision::from(entry.index));
        self.snapshots.on_applied(&entry);
        match entry.payload {
            Payload::NoOp { .. } => {
                self.state.advance(revision, entry.stamp);
                // Not if this node gave way between the entry's commitment and now.
                if self.leads() && entry.term == self.raft.term() {
                    self.timers.clock.start(entry.stamp, now);
                }
            }
            Payload::Configuration(configuration) => {
                self.state.advance(revision, entry.stamp);
                let waiters = self.writes.on_applied(index, entry.term);
                self.on_configuration_applied(index, &configuration, waiters.into_iter());
            }
            Payload::Command(command) => {
                let command = Command::decode(command).expect("it is looked at before it is stored");
                self.apply_command(index, entry.term, entry.stamp, command);
            }
        }
        self.refuse_overwritten(index);
    }

    /// Notices that the leader or the term changed: a node that was elected looks for writes that
    /// its log holds already, one that lost its leadership forgets them, and requests that wait for
    /// a leader are looked through.
    fn look_for_leader(&mut self, now: Instant) {
        // Reads whose leader is gone are parked by this. It comes first, as the next leader may be known
        // by now: they would not be looked through again.
        self.take_read_indexes(now);
        let seen = (self.raft.leader(), self.raft.term());
        let is_new = seen != self.own.leader_seen;
        if is_new {
            self.own.leader_seen = seen;
            if self.leads() {
                self.writes.on_elected(self.raft.log());
            } else {
                self.timers.clock.stop();
                self.writes.forget_in_flight();
            }
        }
        if !self.leads() {
            self.refuse_truncated();
        }
        let was_transferring = self.hand_over.note_transfer(self.raft.transferring_to());
        self.answer_transfers();
        if was_transferring {
            self.resign_again(now);
        }
        if (is_new || was_transferring) && seen.0.is_some() && self.raft.transferring_to().is_none() {
            for (arrival, timer) in self.parking.take_all() {
                self.timers.wheel.cancel(timer);
                self.serve(now, arrival);
            }
        }
    }
}

fn send(transport: &mut impl Transport, messages: &[Envelope]) {
    for Envelope { to, message } in messages {
        transport.send(*to, message);
    }
}
