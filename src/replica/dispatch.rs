//! What becomes of a client's request: answered, referred to the leader, proposed, or parked.

use super::requests::parking::{Arrival, Parking};
use super::requests::reads::Reads;
use super::requests::writes::{Waiter, Writes};
use super::snapshots::backups::Backups;
use super::{Replica, Timer, Transport};
use crate::kv::{self, Applied, Recorded};
use crate::raft::ProposeError;
use crate::storage::Disk;
use crate::time::Instant;
use crate::timer_wheel::TimerKey;
use crate::types::{ClientId, ClusterTime, LogIndex, Revision, Term};
use crate::wire::client::{
    Bound, Command, NodeStatus, Refused, RequestBody, Response, ResponseBody, SecurityStatus, SilentLeader,
    Write,
};

/// Reads answered in one step of a turn; the rest follows. Many more may be confirmed at once.
const MAX_ANSWERED_READS: usize = 4096;

/// Bytes that reads give in one step of a turn, but for a single larger answer; the rest follows.
const MAX_READ_BYTES: usize = 4 << 20;

/// Whether a request is answered from what this node has itself, however old that is.
fn is_of_own_data(body: &RequestBody) -> bool {
    match body {
        RequestBody::Get { stale, .. } | RequestBody::Scan { stale, .. } => *stale,
        RequestBody::Snapshot | RequestBody::Backup { .. } => true,
        _ => false,
    }
}

impl<D: Disk> Replica<D> {
    /// Serves a request that has just arrived, or was parked and is looked at again.
    pub(super) fn serve(&mut self, now: Instant, arrival: Arrival) {
        match &arrival.request.body {
            RequestBody::Status => {
                let status = Box::new(self.status());
                self.answer(arrival.waiter(), ResponseBody::Status(status));
            }
            // It has nothing to answer from, and others may have: nobody shall wait for it.
            body if self.admission().is_none() || is_of_own_data(body) && self.configuration().is_none() => {
                self.refuse(arrival.waiter(), Refused::NoCluster(String::new()));
            }
            RequestBody::Get { stale: true, .. } | RequestBody::Scan { stale: true, .. } => {
                self.on_read(arrival, true);
            }
            RequestBody::Snapshot => self.on_snapshot_request(&arrival),
            RequestBody::Backup { .. } => self.on_backup_request(now, arrival),
            _ if self.leader().is_none() => self.park(now, arrival),
            RequestBody::Get { .. } | RequestBody::Scan { .. } | RequestBody::ListSessions => {
                self.on_read(arrival, false);
            }
            _ if !self.has_news(now, arrival.request.silent_leader) => self.park(now, arrival),
            _ if !self.leads() => self.refer_to_leader(arrival),
            RequestBody::Members => {
                // Made once for all who ask in a turn.
                if self.membership.listed.is_none() {
                    self.membership.listed = self.member_list(now);
                }
                if let Some(list) = self.membership.listed.clone() {
                    self.answer(arrival.waiter(), ResponseBody::Members(list));
                }
            }
            RequestBody::ChangeMembers { seen, change } => {
                self.on_change_members(now, &arrival, *seen, change);
            }
            RequestBody::Transfer { .. } => self.on_transfer(now, arrival),
            RequestBody::Write(write) => {
                let write = write.clone();
                self.on_write(now, arrival, write);
            }
        }
    }

    /// Whether the leader is news to a client that found one silent: this node itself, or one of a later
    /// term. A client may not know in which term the leader that it found silent was elected last, so the
    /// same node is news only if it is heard here.
    fn has_news(&self, now: Instant, silent: Option<SilentLeader>) -> bool {
        let is_news = |silent: SilentLeader| {
            silent.term < self.raft.term()
                && (self.leader().is_none_or(|leader| leader.id != silent.id) || self.raft.hears_leader(now))
        };
        self.leads() || silent.is_none_or(is_news)
    }

    /// The request waits for a leader, for as long as it may.
    pub(super) fn park(&mut self, now: Instant, arrival: Arrival) {
        if !self.parking.allows(&arrival) {
            return self.refuse_as_busy(&arrival, "too many requests wait for a leader");
        }
        if now >= arrival.leave_at {
            return self.refuse(arrival.waiter(), Refused::NoLeader);
        }
        let timer = Timer::Parked { slot: self.parking.vacant() };
        let key = self.timers.wheel.insert(arrival.leave_at, timer);
        self.parking.park(arrival, key);
    }

    /// A parked request's time is over. If the leader that the client found silent is heard here, it lives, and
    /// the client shall know: what is broken is its own way there. One of an earlier term is another matter: it is
    /// about to be deposed.
    pub(super) fn on_parking_over(&mut self, now: Instant, slot: usize, timer: TimerKey) {
        let Some(arrival) = self.parking.take(slot, timer) else { return };
        let is_outdated = arrival.request.silent_leader.is_some_and(|silent| silent.term > self.raft.term());
        match self.raft.hears_leader(now) && !is_outdated {
            true => self.refer_to_leader(arrival),
            false => self.refuse(arrival.waiter(), Refused::NoLeader),
        }
    }

    pub(super) fn refer_to_leader(&mut self, arrival: Arrival) {
        let refused = Refused::NotLeader { term: self.raft.term(), leader: self.leader_address() };
        self.refuse(arrival.waiter(), refused);
    }

    pub(super) fn on_read(&mut self, arrival: Arrival, stale: bool) {
        if !stale && self.is_joining() {
            return self.refer_to_leader(arrival);
        }
        if !self.reads.allows(&arrival) {
            return self.refuse_as_busy(&arrival, "too many reads are under way");
        }
        match stale {
            true => self.reads.push_stale(self.raft.log().applied(), arrival),
            false => self.reads.push(arrival),
        }
    }

    /// A write at the leader. Only a recorded result may be answered at once, since that is
    /// committed; a write that the log holds already is waited for; any other goes into the log,
    /// and applying it tells what it comes to.
    ///
    /// A name that was closed may be used anew, for other writes under the same numbers, and a leader that
    /// was deposed knows of no close since. So a name's result is given only after a read round, and its
    /// writes wait for no entry but their own.
    fn on_write(&mut self, now: Instant, arrival: Arrival, write: Write) {
        if let Err(refused) = kv::check_write(&write) {
            return self.refuse(arrival.waiter(), refused);
        }
        let is_named = matches!(write.client, ClientId::Named(_));
        match self.state.recorded(&write) {
            Some(_) if is_named => return self.on_read(arrival, false),
            Some(recorded) => return self.answer_recorded(&arrival, recorded),
            None => {}
        }
        if !self.writes.allows(arrival.account) {
            return self.refuse_as_busy(&arrival, "too many writes are under way");
        }
        if let Some(index) = self.writes.find_in_flight(self.raft.log(), &write) {
            return self.wait_for(index, &arrival);
        }
        if let Some(refused) = self.lacks_space(&write.operation) {
            return self.refuse(arrival.waiter(), refused);
        }
        if self.writes.throttle(arrival.waiter(), self.free_uncommitted_bytes()) {
            return self
                .refuse_as_busy(&arrival, "this identity's earlier writes wait for a majority of disks");
        }
        let command = Command::write(arrival.account, write);
        self.propose(now, arrival, &command);
    }

    fn answer_recorded(&mut self, arrival: &Arrival, recorded: Recorded) {
        let Recorded { revision, outcome } = recorded;
        let body = ResponseBody::Written { outcome, cached: true };
        self.answer_at(arrival.waiter(), revision, body);
    }

    /// A read round has confirmed what is recorded, unless the name was closed meanwhile.
    fn on_write_looked_up(&mut self, now: Instant, arrival: Arrival, write: Write) {
        match self.state.recorded(&write) {
            Some(recorded) => self.answer_recorded(&arrival, recorded),
            None => self.serve(now, arrival),
        }
    }

    fn wait_for(&mut self, index: LogIndex, arrival: &Arrival) {
        let term = self.raft.log().term_at(index).expect("the entry is in the log");
        self.writes.wait_for(index, term, arrival.waiter());
    }

    /// Puts a command into the log, and has its client wait for the entry to be applied.
    fn propose(&mut self, now: Instant, arrival: Arrival, command: &Command) {
        let stamp = self.timers.clock.read(now, self.state.cluster_time());
        match self.raft.propose(stamp, command.to_bytes()) {
            Ok(index) => {
                self.own.space.on_taken(arrival.request.body.payload_bytes());
                self.writes.on_proposed(index, command);
                self.wait_for(index, &arrival);
            }
            Err(ProposeError::NotLeader) => self.refer_to_leader(arrival),
            Err(ProposeError::Transferring) => self.park(now, arrival),
            Err(ProposeError::Full) => {
                self.refuse_as_busy(&arrival, "the log waits for a majority of disks");
            }
        }
    }

    /// Applies a committed command and answers who waits for its entry.
    pub(super) fn apply_command(
        &mut self,
        index: LogIndex,
        term: Term,
        stamp: ClusterTime,
        command: Command,
    ) {
        if let Some(write) = command.as_write() {
            self.writes.on_recorded(write);
        }
        let applied = self.state.apply(Revision::from(index), stamp, command);
        if let Applied::Expired { .. } = applied {
            self.timers.on_expiry_applied();
        }
        let waiters = self.writes.on_applied(index, term);
        if waiters.is_empty() {
            return;
        }
        let (revision, body) = answer_of(applied, Revision::from(index));
        for waiter in waiters {
            self.answer_at(waiter, revision, body.clone());
        }
    }

    /// Another leader's entry took the place of one that clients wait for.
    pub(super) fn refuse_overwritten(&mut self, index: LogIndex) {
        let overwritten = self.writes.take_overwritten(index);
        self.refuse_lost(overwritten);
    }

    /// The log of a new leader ends before entries that clients wait for, and may end there for
    /// long.
    pub(super) fn refuse_truncated(&mut self) {
        let lost = self.writes.take_lost(self.raft.log());
        self.refuse_lost(lost);
    }

    /// The cluster has removed this node, and nobody tells it anything any more: whoever waits here is sent to the others.
    pub fn dismiss_clients(&mut self, transport: &mut impl Transport) {
        self.refuse_overwritten(LogIndex(u64::MAX));
        let parked = self.parking.take_all().into_iter().map(|(arrival, _)| arrival);
        for arrival in parked.chain(self.reads.take_all()) {
            self.refer_to_leader(arrival);
        }
        self.reply(transport);
    }

    fn refuse_lost(&mut self, waiters: Vec<Waiter>) {
        for waiter in waiters {
            self.membership.take_told(waiter);
            self.refuse(waiter, Refused::LeadershipLost);
        }
    }

    /// Answers a bounded number of the reads that the state answers by now.
    pub(super) fn answer_reads(&mut self, now: Instant) {
        let applied = self.raft.log().applied();
        let mut bytes = 0;
        for _ in 0..MAX_ANSWERED_READS {
            let Some(read) = self.reads.next_answerable(applied) else { break };
            bytes += self.answer_read(now, read);
            if bytes >= MAX_READ_BYTES {
                break;
            }
        }
        // However many others there are.
        if let Some(scan) = self.reads.next_scan(applied) {
            self.answer_read(now, scan);
        }
    }

    /// Answers a read from the state as it is, which suffices by now. Gives the bytes of the answer.
    fn answer_read(&mut self, now: Instant, arrival: Arrival) -> usize {
        let waiter = arrival.waiter();
        let body = match arrival.request.body {
            RequestBody::Backup { .. } => {
                self.begin_backup(&arrival);
                return 0;
            }
            RequestBody::Write(ref write) => {
                let write = write.clone();
                self.on_write_looked_up(now, arrival, write);
                return 0;
            }
            RequestBody::Get { key, .. } => ResponseBody::Value(self.state.get(&key)),
            RequestBody::Scan { prefix, after, limit, .. } => {
                let page = self.state.scan(&prefix, after.as_deref(), limit);
                ResponseBody::Rows { rows: page.rows, more: page.more }
            }
            RequestBody::ListSessions => ResponseBody::Sessions(self.state.sessions()),
            _ => unreachable!("only reads come here"),
        };
        let bytes = body.payload_bytes();
        self.answer(waiter, body);
        bytes
    }

    /// This node's own view; the transport knows more bounds, and why there is no cluster.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        let log = self.raft.log();
        NodeStatus {
            id: self.own.member.id,
            // The transport knows why there is none.
            cluster: self.admission().map(|admission| admission.cluster).ok_or_else(String::new),
            role: self.raft.role_name(),
            term: self.raft.term(),
            leader: self.raft.leader().map(|leader| leader.id),
            commit: log.committed(),
            applied: log.applied(),
            first_index: log.first_index(),
            last_index: log.last_index(),
            disk: self.disk_status(),
            security: SecurityStatus::default(), // the transport knows
            version: env!("CARGO_PKG_VERSION").to_owned(),
            members: self.member_addresses(),
            bounds: self.bounds(),
        }
    }

    /// What is bounded here, its present use, and its cap.
    fn bounds(&self) -> Vec<Bound> {
        let count = |number: usize| number as u64;
        let uncommitted_cap = self.raft.config().max_uncommitted_bytes;
        let own = [
            ("uncommitted_bytes", self.raft.log().uncommitted_bytes(), uncommitted_cap),
            ("in_flight_bytes", self.raft.in_flight_bytes(), self.raft.config().window_bytes),
            ("waiting_writes", self.writes.waiters(), Writes::MAX_WAITERS),
            ("waiting_reads", self.reads.len(), Reads::MAX_READS),
            ("waiting_read_bytes", self.reads.bytes(), Reads::MAX_BYTES),
            ("parked_requests", self.parking.len(), Parking::MAX_PARKED),
            ("parked_bytes", self.parking.bytes(), Parking::MAX_BYTES),
            ("backups", self.snapshots.backups.len(), Backups::<D::File>::MAX_BACKUPS),
        ];
        let own =
            own.map(|(name, used, cap)| Bound { name: name.to_owned(), used: count(used), cap: count(cap) });
        own.into_iter().chain(self.state.bounds()).collect()
    }

    /// Lets the answers of this turn leave. Some tell what only the transport knows.
    pub(super) fn reply(&mut self, transport: &mut impl Transport) {
        // Looked up once for all who ask in a turn: it takes longer the more connections there are.
        let mut bounds = None;
        for (client, mut response) in self.clients.responses.drain(..) {
            match &mut response.body {
                ResponseBody::Status(status) => {
                    status.bounds.extend_from_slice(bounds.get_or_insert_with(|| transport.bounds()));
                    status.security = transport.security();
                    if let Err(waiting_for) = &mut status.cluster {
                        *waiting_for = transport.waiting_for();
                    }
                }
                ResponseBody::Refused(Refused::NoCluster(why)) => *why = transport.waiting_for(),
                _ => {}
            }
            transport.reply(client, &response);
        }
        transport.flush();
    }

    /// Answers at the present revision.
    pub(super) fn answer(&mut self, waiter: Waiter, body: ResponseBody) {
        self.answer_at(waiter, self.state.revision(), body);
    }

    pub(super) fn refuse(&mut self, waiter: Waiter, refused: Refused) {
        self.answer(waiter, ResponseBody::Refused(refused));
    }

    /// A cap is reached that makes room by itself.
    pub(super) fn refuse_as_busy(&mut self, arrival: &Arrival, cause: &str) {
        let busy = Refused::Busy(format!("{cause}; try again in a moment"));
        self.refuse(arrival.waiter(), busy);
    }

    fn answer_at(&mut self, waiter: Waiter, revision: Revision, body: ResponseBody) {
        self.clients.responses.push((waiter.client, Response { id: waiter.request, revision, body }));
    }
}

/// What a client is told of an applied command; an entry of its own has the entry's revision.
fn answer_of(applied: Applied, revision: Revision) -> (Revision, ResponseBody) {
    match applied {
        Applied::Written { revision, outcome, cached } => {
            (revision, ResponseBody::Written { outcome, cached })
        }
        Applied::Refused(refused) => (revision, ResponseBody::Refused(refused)),
        Applied::Expired { .. } => unreachable!("no client waits for an expiry"),
    }
}
