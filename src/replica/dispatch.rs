//! Routes each client request: responds to it, redirects it to the leader, proposes it, or parks it until a
//! leader is known.
//!
//! Each handler either responds, passes the request to the part of the replica where it waits, or returns the
//! error to send to the client.

use super::Replica;
use super::membership::is_joining;
use super::requests::PendingRequest;
use super::transport::{Transport, Waiter, busy};
use crate::kv::{self, Recorded};
use crate::raft::ProposeError;
use crate::storage::Disk;
use crate::time::Instant;
use crate::timer_wheel::TimerKey;
use crate::types::{ClientId, LogIndex};
use crate::wire::client::{Command, RequestBody, RequestError, ResponseBody, UnresponsiveLeader, Write};

/// The maximum number of reads that one call to `respond_to_reads` serves. The rest wait for the next call,
/// which keeps each turn of the event loop short.
const MAX_ANSWERED_READS: usize = 4096;

/// One call to `respond_to_reads` stops once its responses total this many bytes. The remaining reads wait
/// for the next call.
const MAX_READ_BYTES: usize = 4 << 20;

/// Returns whether a request is served from this node's local state, however stale that is.
fn is_local_read(body: &RequestBody) -> bool {
    match body {
        RequestBody::Get { stale, .. } | RequestBody::Scan { stale, .. } => *stale,
        RequestBody::Snapshot | RequestBody::Backup { .. } => true,
        _ => false,
    }
}

impl<D: Disk> Replica<D> {
    /// Serves a new request, or retries one that was parked (waiting for a leader).
    pub(super) fn serve(&mut self, now: Instant, pending: PendingRequest) {
        let waiter = pending.waiter();
        if let Err(error) = self.route(now, waiter, pending) {
            self.reject(waiter, error);
        }
    }

    /// Picks the handler for a request. The order of the match arms matters: a request that an `if` guard
    /// catches never reaches the arms below it.
    fn route(&mut self, now: Instant, waiter: Waiter, pending: PendingRequest) -> Result<(), RequestError> {
        match &pending.request.body {
            RequestBody::Status => {
                self.respond(waiter, ResponseBody::Status(Box::new(self.status())));
                Ok(())
            }
            // This node has no data yet. Reject immediately, so that the client tries another node.
            body if self.join_record().is_none() || is_local_read(body) && self.configuration().is_none() => {
                Err(RequestError::NoCluster(String::new()))
            }
            RequestBody::Get { stale: true, .. } | RequestBody::Scan { stale: true, .. } => {
                self.requests.push_stale_read(pending, self.raft.log().applied())
            }
            RequestBody::Snapshot => self.snapshots.request_snapshot(waiter, self.raft.log().applied()),
            &RequestBody::Backup { snapshot: Some(snapshot), offset }
                if self.snapshots.can_resume_backup(waiter.client, snapshot, &self.storage) =>
            {
                self.snapshots.resume_backup(now, waiter, snapshot, offset)
            }

            _ if self.leader().is_none() => self.requests.park(now, pending, &mut self.timers),
            // A new backup begins with a linearizable read, so that it contains every acknowledged write.
            RequestBody::Get { .. }
            | RequestBody::Scan { .. }
            | RequestBody::ListSessions
            | RequestBody::Backup { .. } => self.on_read(pending),

            _ if !self.knows_better_leader(now, pending.request.unresponsive_leader) => {
                self.requests.park(now, pending, &mut self.timers)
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
                self.leadership_transfer.request(now, waiter, *to, &mut self.raft, &self.membership)
            }
            RequestBody::Write(write) => {
                let write = write.clone();
                self.on_write(now, waiter, pending, write)
            }
        }
    }

    /// Returns whether this node knows a better leader than the one that the client reported as unresponsive:
    /// either this node itself, or a leader of a later term. Also returns `true` if the client reported none.
    ///
    /// The unresponsive node may have been re-elected in a later term. It then counts as a better leader only
    /// if this node has heard from it recently.
    fn knows_better_leader(&self, now: Instant, unresponsive: Option<UnresponsiveLeader>) -> bool {
        let is_news = |unresponsive: UnresponsiveLeader| {
            unresponsive.term < self.raft.term()
                && (self.leader().is_none_or(|leader| leader.id != unresponsive.id)
                    || self.raft.hears_leader(now))
        };
        self.raft.is_leader() || unresponsive.is_none_or(is_news)
    }

    /// Starts a linearizable read.
    fn on_read(&mut self, pending: PendingRequest) -> Result<(), RequestError> {
        if is_joining(&self.raft) {
            return Err(self.not_leader());
        }
        self.requests.push_read(pending)
    }

    /// Handles a write on the leader.
    ///
    /// If the result is already recorded, it is committed and is returned immediately. If an earlier attempt
    /// is in the log, the client waits for that entry. Otherwise the write is proposed.
    ///
    /// Named sessions are an exception. A closed name can be reused with the same sequence numbers, and a
    /// deposed leader may not know about the close. So their recorded results are returned only after a
    /// linearizable read, and their retries never wait for an earlier attempt's entry.
    fn on_write(
        &mut self,
        now: Instant,
        waiter: Waiter,
        pending: PendingRequest,
        write: Write,
    ) -> Result<(), RequestError> {
        kv::check_write(&write)?;
        if let Some(recorded) = self.state.recorded(&write) {
            if let ClientId::Named(_) = write.client {
                return self.on_read(pending);
            }
            self.respond_with_recorded(waiter, recorded);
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
            Err(ProposeError::Transferring) => self.requests.park(now, pending, &mut self.timers),
            Err(ProposeError::Full) => {
                Err(busy("too many log entries are waiting for a majority of nodes to store them"))
            }
        }
    }

    /// Rejects a request that has waited too long for a usable leader.
    ///
    /// If this node still hears from the leader, it redirects the client there: the leader is alive, so the
    /// fault is in the client's connection to it. There is no redirect if the client has seen a later term,
    /// because this node's leader is then about to be deposed.
    pub(super) fn on_parking_timeout(&mut self, now: Instant, slot: usize, timer: TimerKey) {
        let Some(pending) = self.requests.take_timed_out(slot, timer) else { return };
        let is_outdated = pending
            .request
            .unresponsive_leader
            .is_some_and(|unresponsive| unresponsive.term > self.raft.term());
        match self.raft.hears_leader(now) && !is_outdated {
            true => self.reject(pending.waiter(), self.not_leader()),
            false => self.reject(pending.waiter(), RequestError::NoLeader),
        }
    }

    /// Collects the read indexes that Raft has confirmed. If the leader changed before a read got its index,
    /// the read is routed again like a new request.
    pub(super) fn take_read_indexes(&mut self, now: Instant) {
        for state in self.raft.take_reads() {
            for read in self.requests.on_read_state(state) {
                self.serve(now, read);
            }
        }
    }

    /// Serves the reads whose read index has been applied, up to `MAX_ANSWERED_READS` and `MAX_READ_BYTES`.
    pub(super) fn respond_to_reads(&mut self, now: Instant) {
        let applied = self.raft.log().applied();
        let mut bytes = 0;
        for _ in 0..MAX_ANSWERED_READS {
            let Some(read) = self.requests.next_read(applied) else { break };
            bytes += self.respond_to_read(now, read);
            if bytes >= MAX_READ_BYTES {
                break;
            }
        }
        // Serve one waiting scan even if the limits were reached, so that other reads cannot starve scans.
        if let Some(scan) = self.requests.next_scan(applied) {
            self.respond_to_read(now, scan);
        }
    }

    /// Serves a read whose read index has been applied. Returns the size of the response in bytes.
    fn respond_to_read(&mut self, now: Instant, pending: PendingRequest) -> usize {
        let waiter = pending.waiter();
        let body = match pending.request.body {
            RequestBody::Backup { .. } => {
                if let Err(error) = self.snapshots.begin_backup(waiter, self.raft.log().applied()) {
                    self.reject(waiter, error);
                }
                return 0;
            }
            RequestBody::Write(ref write) => {
                let write = write.clone();
                self.on_write_looked_up(now, pending, write);
                return 0;
            }
            RequestBody::Get { key, .. } => ResponseBody::Value(self.state.get(&key)),
            RequestBody::Scan { prefix, after, limit, .. } => {
                let page = self.state.scan(&prefix, after.as_deref(), limit);
                ResponseBody::Pairs { pairs: page.pairs, more: page.more }
            }
            RequestBody::ListSessions => ResponseBody::Sessions(self.state.sessions()),
            _ => unreachable!("only reads are queued as reads"),
        };
        let bytes = body.payload_bytes();
        self.respond(waiter, body);
        bytes
    }

    /// Responds to a named session's retry with the recorded result, now that a linearizable read has
    /// confirmed that the state is current. If the session was closed in the meantime, routes the write
    /// again.
    fn on_write_looked_up(&mut self, now: Instant, pending: PendingRequest, write: Write) {
        match self.state.recorded(&write) {
            Some(recorded) => self.respond_with_recorded(pending.waiter(), recorded),
            None => self.serve(now, pending),
        }
    }

    fn respond_with_recorded(&mut self, waiter: Waiter, Recorded { revision, outcome }: Recorded) {
        self.responses.at(revision).respond(waiter, ResponseBody::Written { outcome, cached: true });
    }

    /// Rejects all waiting reads, writes and parked requests, so that their clients try other nodes. Call
    /// this after the cluster has removed this node, since it will receive no more entries.
    pub fn dismiss_clients(&mut self, transport: &mut impl Transport) {
        let writes = self.requests.take_overwritten(LogIndex(u64::MAX));
        self.reject_lost(writes);
        let parked = self.requests.take_parked(&mut self.timers);
        for pending in parked.into_iter().chain(self.requests.take_reads()) {
            self.reject(pending.waiter(), self.not_leader());
        }
        self.responses.send(transport);
    }

    /// Rejects `waiters` with `LeadershipLost`, because this node can no longer determine whether their log
    /// entries will be committed.
    pub(super) fn reject_lost(&mut self, waiters: Vec<Waiter>) {
        for waiter in waiters {
            self.membership.finish_change(waiter);
            self.reject(waiter, RequestError::LeadershipLost);
        }
    }

    /// Queues a response that carries the state machine's current revision.
    pub(super) fn respond(&mut self, waiter: Waiter, body: ResponseBody) {
        self.responses.at(self.state.revision()).respond(waiter, body);
    }

    fn reject(&mut self, waiter: Waiter, error: RequestError) {
        self.responses.at(self.state.revision()).reject(waiter, error);
    }

    fn not_leader(&self) -> RequestError {
        self.membership.not_leader(&self.raft)
    }
}
