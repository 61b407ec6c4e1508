//! What becomes of a client's request: answered, referred to the leader, proposed, or parked.
//!
//! Each handler either responds, hands the request to the part of the replica in which it waits, or returns the error
//! to send to the client.

use super::Replica;
use super::membership::is_joining;
use super::requests::Arrival;
use super::transport::{Transport, Waiter, busy};
use crate::kv::{self, Recorded};
use crate::raft::ProposeError;
use crate::storage::Disk;
use crate::time::Instant;
use crate::timer_wheel::TimerKey;
use crate::types::{ClientId, LogIndex};
use crate::wire::client::{Command, Refused, RequestBody, ResponseBody, SilentLeader, Write};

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
        let waiter = arrival.waiter();
        if let Err(error) = self.route(now, waiter, arrival) {
            self.reject(waiter, error);
        }
    }

    /// Picks the handler for a request. Each guard applies to all arms below it.
    fn route(&mut self, now: Instant, waiter: Waiter, arrival: Arrival) -> Result<(), Refused> {
        match &arrival.request.body {
            RequestBody::Status => {
                self.respond(waiter, ResponseBody::Status(Box::new(self.status())));
                Ok(())
            }
            // It has nothing to answer from, and others may have: nobody shall wait for it.
            body if self.admission().is_none() || is_of_own_data(body) && self.configuration().is_none() => {
                Err(Refused::NoCluster(String::new()))
            }
            RequestBody::Get { stale: true, .. } | RequestBody::Scan { stale: true, .. } => {
                self.requests.push_stale_read(arrival, self.raft.log().applied())
            }
            RequestBody::Snapshot => self.snapshots.request_snapshot(waiter, self.raft.log().applied()),
            &RequestBody::Backup { snapshot: Some(snapshot), offset }
                if self.snapshots.can_resume_backup(waiter.client, snapshot, &self.storage) =>
            {
                self.snapshots.resume_backup(now, waiter, snapshot, offset)
            }

            _ if self.leader().is_none() => self.requests.park(now, arrival, &mut self.timers),
            // A new backup begins with a linearizable read.
            RequestBody::Get { .. }
            | RequestBody::Scan { .. }
            | RequestBody::ListSessions
            | RequestBody::Backup { .. } => self.on_read(arrival),

            _ if !self.has_news(now, arrival.request.silent_leader) => {
                self.requests.park(now, arrival, &mut self.timers)
            }
            _ if !self.raft.is_leader() => Err(self.not_leader()),
            RequestBody::Members => {
                let progress = |member| self.snapshots.progress(member);
                if let Some(list) = self.membership.list(now, &self.raft, &self.space, progress) {
                    self.respond(waiter, ResponseBody::Members(list));
                }
                Ok(())
            }
            RequestBody::ChangeMembers { seen, change } => {
                let index =
                    self.membership.begin_change(now, waiter, *seen, change, &mut self.raft, &self.space)?;
                self.requests.wait_for_entry(waiter, index, self.raft.log());
                Ok(())
            }
            RequestBody::Transfer { to } if *to == self.raft.member().id => {
                self.respond(waiter, ResponseBody::Transferred);
                Ok(())
            }
            RequestBody::Transfer { to } => {
                self.hand_over.request(now, waiter, *to, &mut self.raft, &self.membership)
            }
            RequestBody::Write(write) => {
                let write = write.clone();
                self.on_write(now, waiter, arrival, write)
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
        self.raft.is_leader() || silent.is_none_or(is_news)
    }

    /// Starts a linearizable read.
    fn on_read(&mut self, arrival: Arrival) -> Result<(), Refused> {
        if is_joining(&self.raft) {
            return Err(self.not_leader());
        }
        self.requests.push_read(arrival)
    }

    /// A write at the leader. Only a recorded result may be answered at once, since that is
    /// committed; a write that the log holds already is waited for; any other goes into the log,
    /// and applying it tells what it comes to.
    ///
    /// A name that was closed may be used anew, for other writes under the same numbers, and a leader that
    /// was deposed knows of no close since. So a name's result is given only after a read round, and its
    /// writes wait for no entry but their own.
    fn on_write(
        &mut self,
        now: Instant,
        waiter: Waiter,
        arrival: Arrival,
        write: Write,
    ) -> Result<(), Refused> {
        kv::check_write(&write)?;
        if let Some(recorded) = self.state.recorded(&write) {
            if let ClientId::Named(_) = write.client {
                return self.on_read(arrival);
            }
            self.answer_recorded(waiter, recorded);
            return Ok(());
        }
        self.requests.check_write_limit(waiter.account)?;
        if let Some(index) = self.requests.find_in_flight(&write, self.raft.log()) {
            self.requests.wait_for_entry(waiter, index, self.raft.log());
            return Ok(());
        }
        self.space.check_write(&write.operation, &self.raft, &self.state)?;
        self.requests.check_log_share(waiter, &self.raft)?;

        let command = Command::write(waiter.account, write);
        let timestamp = self.clock.read(now, self.state.cluster_time());
        match self.requests.propose(waiter, &command, timestamp, &mut self.raft) {
            Ok(()) => {
                self.space.on_taken(waiter.bytes);
                Ok(())
            }
            Err(ProposeError::NotLeader) => Err(self.not_leader()),
            Err(ProposeError::Transferring) => self.requests.park(now, arrival, &mut self.timers),
            Err(ProposeError::Full) => Err(busy("the log waits for a majority of disks")),
        }
    }

    /// A parked request's time is over. If the leader that the client found silent is heard here, it lives, and
    /// the client shall know: what is broken is its own way there. One of an earlier term is another matter: it is
    /// about to be deposed.
    pub(super) fn on_parking_over(&mut self, now: Instant, slot: usize, timer: TimerKey) {
        let Some(arrival) = self.requests.take_timed_out(slot, timer) else { return };
        let is_outdated = arrival.request.silent_leader.is_some_and(|silent| silent.term > self.raft.term());
        match self.raft.hears_leader(now) && !is_outdated {
            true => self.reject(arrival.waiter(), self.not_leader()),
            false => self.reject(arrival.waiter(), Refused::NoLeader),
        }
    }

    /// Reads whose leader is gone before it told their index ask the next one, or wait for it.
    pub(super) fn take_read_indexes(&mut self, now: Instant) {
        for state in self.raft.take_reads() {
            for read in self.requests.on_read_state(state) {
                self.serve(now, read);
            }
        }
    }

    /// Answers a bounded number of the reads that the state answers by now.
    pub(super) fn answer_reads(&mut self, now: Instant) {
        let applied = self.raft.log().applied();
        let mut bytes = 0;
        for _ in 0..MAX_ANSWERED_READS {
            let Some(read) = self.requests.next_read(applied) else { break };
            bytes += self.answer_read(now, read);
            if bytes >= MAX_READ_BYTES {
                break;
            }
        }
        // However many others there are.
        if let Some(scan) = self.requests.next_scan(applied) {
            self.answer_read(now, scan);
        }
    }

    /// Answers a read from the state as it is, which suffices by now. Gives the bytes of the answer.
    fn answer_read(&mut self, now: Instant, arrival: Arrival) -> usize {
        let waiter = arrival.waiter();
        let body = match arrival.request.body {
            RequestBody::Backup { .. } => {
                if let Err(error) = self.snapshots.begin_backup(waiter, self.raft.log().applied()) {
                    self.reject(waiter, error);
                }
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
        self.respond(waiter, body);
        bytes
    }

    /// A read round has confirmed what is recorded, unless the name was closed meanwhile.
    fn on_write_looked_up(&mut self, now: Instant, arrival: Arrival, write: Write) {
        match self.state.recorded(&write) {
            Some(recorded) => self.answer_recorded(arrival.waiter(), recorded),
            None => self.serve(now, arrival),
        }
    }

    fn answer_recorded(&mut self, waiter: Waiter, Recorded { revision, outcome }: Recorded) {
        self.responses.at(revision).respond(waiter, ResponseBody::Written { outcome, cached: true });
    }

    /// The cluster has removed this node, and nobody tells it anything any more: whoever waits here is sent to the others.
    pub fn dismiss_clients(&mut self, transport: &mut impl Transport) {
        let writes = self.requests.take_overwritten(LogIndex(u64::MAX));
        self.reject_lost(writes);
        let parked = self.requests.take_parked(&mut self.timers);
        for arrival in parked.into_iter().chain(self.requests.take_reads()) {
            self.reject(arrival.waiter(), self.not_leader());
        }
        self.responses.send(transport);
    }

    /// Rejects the clients whose entries this node can no longer report on.
    pub(super) fn reject_lost(&mut self, waiters: Vec<Waiter>) {
        for waiter in waiters {
            self.membership.finish_change(waiter);
            self.reject(waiter, Refused::LeadershipLost);
        }
    }

    /// Queues a response at the current revision.
    pub(super) fn respond(&mut self, waiter: Waiter, body: ResponseBody) {
        self.responses.at(self.state.revision()).respond(waiter, body);
    }

    fn reject(&mut self, waiter: Waiter, error: Refused) {
        self.responses.at(self.state.revision()).reject(waiter, error);
    }

    fn not_leader(&self) -> Refused {
        self.membership.not_leader(&self.raft)
    }
}
