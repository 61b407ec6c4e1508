//! Proposes writes on the leader, and recognises their retries.

use kvstore_core::time::Instant;
use kvstore_core::types::{ClientId, ClusterTime};
use kvstore_protocol::client::journal::Action;
use kvstore_protocol::client::users::UserChange;
use kvstore_protocol::client::{
    Command, Operation, RequestBody, RequestResult, ResponseBody, Write,
};
use kvstore_raft::ProposeError;
use kvstore_store::Recorded;

use super::Replica;
use crate::replica::requests::{Pacer, PendingRequest};
use crate::replica::transport::{Header, Progress, Waiter, at_limit};

pub(super) const LOG_FULL: &str =
    "too many log entries are waiting for a majority of nodes to store them";

impl Replica {
    /// Handles a write on the leader.
    ///
    /// If the write's session has recorded its result, that result is committed and is returned
    /// immediately. If an earlier attempt is in the log, the client waits for that entry. Otherwise
    /// the write is proposed, unless it is expensive and must wait in the pacer's queue.
    /// `has_waited` is set if the write comes from that queue.
    ///
    /// Named sessions are an exception. The name of a closed session can be reused with the same
    /// sequence numbers, and a deposed leader may not know that the session was closed. So their
    /// recorded results are returned only after a linearizable read, and their retries never wait
    /// for an earlier attempt's entry.
    pub(super) fn on_write(
        &mut self,
        now: Instant,
        mut waiter: Waiter,
        write: Write,
        mut pending: PendingRequest,
        has_waited: bool,
    ) -> RequestResult {
        kvstore_store::check_write(&write)?;
        if self.state.is_recorded(&write) {
            if let ClientId::Named(_) = write.client {
                return self.on_read(now, pending);
            }
            // Queue the retry as a read in two cases. Recomputing a transaction's results can take
            // long, so it must count towards the limit on reads. And an entry that is only partly
            // applied may be this very write, and reads wait until it is complete.
            if pending.is_scan() || self.state.is_busy() {
                return self.on_stale_read(now, pending);
            }
            self.respond_with_recorded(now, &write, pending);
            return Ok(());
        }
        self.requests.writes.check_limit(waiter.account)?;
        if let Some(index) = self.requests.writes.find_in_flight(self.raft.log(), &write) {
            waiter.trace.start(now, Progress::Proposed(index));
            self.requests.writes.wait_for_entry(waiter, index, self.raft.log());
            return Ok(());
        }
        if let Operation::ChangeUsers(change) = &write.operation
            && **change == UserChange::Disable
        {
            self.check_may_disable_authentication()?;
        }
        self.space.check_write(
            &write.operation,
            waiter.bytes,
            &self.raft,
            &self.state,
            &self.membership.members.names,
        )?;
        self.requests.check_log_share(waiter, &self.raft)?;
        let work_bytes =
            self.state.estimate_write(&write.operation, self.pacer.new_keys(self.raft.log()));
        if !has_waited && self.pacer.must_wait(now, work_bytes) {
            pending.work_bytes = work_bytes;
            return self.pacer.push(pending);
        }

        let new_keys =
            if let Operation::Txn(txn) = &write.operation { txn.item_count() as u64 } else { 0 };
        if let Operation::ChangeUsers(_) = write.operation {
            let action = Action::ChangeUsers(self.raft.log().last_index().next());
            self.record_request(action, waiter.client, &pending.author);
        }
        // ANCHOR: propose
        let (author, unix_ms) = (pending.author.clone(), self.time_of_day(now));
        let command = Command::Write { account: waiter.account, author, write, unix_ms };
        let encoded = command.encode_for(self.cluster_version())?;
        let timestamp = self.cluster_time(now);
        waiter.trace.start(now, Progress::Proposed(self.raft.log().last_index().next()));
        match self.requests.propose(waiter, &command, encoded, timestamp, &mut self.raft) {
            Ok(index) => {
                self.pacer.on_proposed(now, index, work_bytes, new_keys);
                self.space.on_taken(waiter.bytes);
                Ok(())
            }
            Err(ProposeError::NotLeader) => Err(self.not_leader()),
            Err(ProposeError::Transferring) => {
                self.requests.parking.park(now, pending, &mut self.timers)
            }
            Err(ProposeError::Full) => Err(at_limit("uncommitted_bytes", LOG_FULL)),
        }
        // ANCHOR_END: propose
    }

    /// Rejects the paced writes that have waited too long, and proposes those whose turn it is.
    pub(super) fn serve_paced_writes(&mut self, now: Instant) {
        for pending in self.pacer.take_timed_out(now) {
            self.reject(pending.waiter(), Pacer::rejection());
        }
        while let Some(pending) = self.pacer.pop(now) {
            let RequestBody::Write(write) = &pending.request.body else {
                unreachable!("only writes are paced")
            };
            let waiter = pending.waiter();
            if let Err(error) = self.on_write(now, waiter, write.clone(), pending, true) {
                self.reject(waiter, error);
            }
        }
    }

    /// Responds to a retried write with its recorded result, and returns the work that this took,
    /// in bytes. If the session was closed while the retry waited, routes the write again.
    pub(super) fn respond_with_recorded(
        &mut self,
        now: Instant,
        write: &Write,
        pending: PendingRequest,
    ) -> u64 {
        let mut work_bytes = 0;
        let Some(Recorded { revision, outcome }) =
            self.state.recorded(&pending.author, write, &mut work_bytes)
        else {
            self.serve(now, pending);
            return 0;
        };
        let body = ResponseBody::Written { outcome, cached: true };
        work_bytes += body.payload_bytes() as u64;
        self.responses.at(Header { revision, ..self.header() }).respond(pending.waiter(), body);
        work_bytes
    }

    /// Returns the time of day for a command that is proposed at `now`, or 0 while the cluster
    /// version allows none.
    pub(super) fn time_of_day(&self, now: Instant) -> u64 {
        if self.cluster_version() < Command::ATTRIBUTION_VERSION {
            return 0;
        }
        self.observations.event_log.recorder.time_of_day(now)
    }

    /// Returns the timestamp for an entry that is proposed at `now`.
    pub(super) fn cluster_time(&self, now: Instant) -> ClusterTime {
        self.clock.read(now, self.state.cluster_time())
    }
}
