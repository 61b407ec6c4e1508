//! The work behind the steps of [`Replica::process_ready`]: applying committed entries, responding
//! to clients, and advancing snapshots and timers. `effects.rs` defines the order.

use kvstore_core::time::Instant;
use kvstore_core::types::{ClusterTime, LogIndex, Term};
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{Command, Operation, Outcome, ResponseBody};
use kvstore_storage::{StorageEvent, WriteResult};
use kvstore_store::Applied;
use kvstore_wire::entry::{Entry, Payload};

use super::Replica;
use crate::replica::requests::Place;
use crate::replica::time::ReplicaTimer;
use crate::replica::transport::{Header, Transport, Waiter};
use crate::replica::users::audit;
use crate::replica::{leases, snapshots};

/// The maximum number of entries that one call to `apply_committed` applies, which keeps each turn
/// of the event loop short. After a disk write, the limit rises to twice the number of entries
/// written if that is higher, so that a node that is catching up applies entries as fast as it
/// stores them.
pub(super) const MAX_APPLY_ENTRIES: usize = 1024;
/// One call to `apply_committed` stops after the state machine has processed this many bytes, which
/// takes a few milliseconds.
const MAX_APPLY_BYTES: u64 = 16 << 20;
/// The work that one call to `apply_committed` does on an entry that takes several turns: about
/// 4,000 keys.
const MAX_RESUME_BYTES: u64 = 4 << 20;
/// After this much work on entries and reads together, a turn starts no further entry or scan, so
/// heartbeats go out first. A request cannot be interrupted, so the last one may add up to
/// `MAX_EXAMINED` keys.
pub(super) const LONG_TURN_BYTES: u64 = 2 * MAX_APPLY_BYTES;

impl Replica {
    /// Sends the queued responses, and then the watch events. This order ensures that
    /// `WatchCreated` precedes a watch's events, and that the response to a write does not wait for
    /// the watches that the write triggers.
    pub(super) fn send_to_clients(
        &mut self,
        clock: &mut dyn FnMut() -> Instant,
        transport: &mut dyn Transport,
    ) {
        self.observations.slow_calls.report(
            &mut self.responses.finished,
            self.raft.log().applied(),
            clock,
            transport,
        );
        self.send_responses(transport);
        // Deliver even while this node is quarantined. Its watches have all ended, but some of
        // their clients may not have been notified yet.
        if self.snapshots.has_state() {
            self.watches.end_forbidden(&self.state, self.header(), transport);
            self.watches.deliver(self.state.changes(), self.header(), transport);
        }
    }

    pub(super) fn release_memory(&mut self, now: Instant) {
        if let Some(revision) = self.watches.compacted_read.take() {
            self.retention.hold_for_watch(now, revision);
        }
        let is_low_on_memory = self.space.capacity().is_low_on_memory;
        self.retention.end_turn(
            now,
            self.watches.oldest_needed(),
            self.leader().is_some(),
            is_low_on_memory,
            &mut self.state,
            &mut self.storage,
        );
        // Defragmentation pauses while the state is cloned. The clone for an integrity scan does
        // not count: it is brief, and so frequent that defragmentation would starve.
        let is_cloned =
            self.snapshots.being_written().is_some() || !self.snapshots.downloads.is_empty();
        self.defragmentation.step(now, is_cloned, &mut self.state);
    }

    /// Sends the queued responses, each to its client or to the follower that relayed its request.
    pub(super) fn send_responses(&mut self, transport: &mut dyn Transport) {
        transport.follow_users(self.state.users());
        self.relay.send(self.cluster_version(), &mut self.responses, transport);
        self.responses.send(transport);
    }

    /// Returns whether this turn's entries should be flushed together with its first responses.
    ///
    /// After a follower receives entries, it waits for its log sync before it reads its sockets
    /// again. That wait would delay the responses to its relayed requests if they arrived just
    /// after the entries. The leader therefore sends both together. It does not if applying entries
    /// used up the last turn, because applying may take long again and would delay the heartbeats.
    pub(super) fn leaves_flush_to_responses(&self) -> bool {
        self.relay.owes_responses()
            && self.raft.log().peek_to_apply().is_some()
            && !self.is_scan_due
    }

    /// Applies at most `most` committed entries, responds to the clients that wait for them, and
    /// serves the reads that are now ready. Adds the work that this takes to `turn_bytes`, the work
    /// of the turn so far.
    pub(super) fn apply_committed(&mut self, now: Instant, most: usize, turn_bytes: &mut u64) {
        if !self.has_state() {
            return;
        }
        self.observations.slow_calls.observe(now, self.raft.log());
        let start = self.state.work_bytes();
        let end = start + MAX_APPLY_BYTES.min(LONG_TURN_BYTES.saturating_sub(*turn_bytes));
        let was_busy = self.state.is_busy();
        for _ in 0..most {
            if self.state.work_bytes() >= end {
                break;
            }
            let Some(entry) = self.raft.log().peek_to_apply().cloned() else { break };
            self.apply(now, entry);
            if was_busy || self.state.is_busy() {
                break;
            }
        }
        let applied_bytes = self.state.work_bytes() - start;
        *turn_bytes += applied_bytes;
        let may_scan = *turn_bytes < LONG_TURN_BYTES;
        self.is_scan_due = !may_scan && applied_bytes > 0;
        self.observations.counters.on_applied(now, self.raft.log().applied());
        self.take_read_indexes(now);
        let responder = &mut self.responses.at(self.header());
        self.observations.counters.lease_renewals +=
            self.leases.respond_to_renewals(&self.state, responder);
        *turn_bytes += self.respond_to_reads(now, may_scan);
        // A large entry has just finished. Use up the turn, so that the reads and snapshots that
        // waited for it run before another large entry begins.
        if was_busy && !self.state.is_busy() {
            *turn_bytes += LONG_TURN_BYTES;
        }
    }

    /// Applies the next committed entry, or the next part of it if it is too large for one turn.
    fn apply(&mut self, now: Instant, entry: Entry) {
        let index = entry.index;
        match entry.payload {
            Payload::NoOp { .. } => {
                self.leases.outages.on_no_op(&entry, &self.state);
                self.state.begin_term(index, entry.timestamp, entry.term);
                // Start the cluster clock, unless this node has lost leadership since the no-op was
                // committed.
                if self.raft.is_leader() && entry.term == self.raft.term() {
                    self.clock.start(entry.timestamp, now);
                    self.leases.outages.on_serving(now, entry.term);
                }
            }
            Payload::Configuration(configuration) => {
                self.state.apply_configuration(index, entry.timestamp, &configuration);
                self.membership.forget_removed(
                    index,
                    &configuration,
                    &self.raft,
                    &mut self.storage,
                );
                for waiter in self.requests.writes.on_applied(index, entry.term) {
                    let description =
                        self.membership.reconfiguration.take_notice(waiter).unwrap_or_default();
                    self.respond(waiter, ResponseBody::MembersChanged(description));
                }
            }
            Payload::Command(command) => {
                let applied = if self.state.is_busy() {
                    self.state.resume(MAX_RESUME_BYTES).unwrap_or(Applied::InProgress)
                } else {
                    let command = Command::decode(command)
                        .expect("commands are validated before they are stored");
                    self.requests.writes.on_applying(&command);
                    self.apply_command(now, index, entry.timestamp, command)
                };
                for id in self.state.take_ended_leases() {
                    self.leases.local.remove(id);
                }
                if applied == Applied::InProgress {
                    return;
                }
                if let Some(revision) = self.state.take_revision_of_results() {
                    self.retention.hold_for_page(now, revision);
                }
                self.observations.counters.operations += self.state.take_operations();
                self.on_command_applied(index, entry.term, applied);
            }
        }
        let entry = self
            .raft
            .log_mut()
            .next_to_apply()
            .expect("the applied entry is the next committed one");
        self.snapshots.on_applied(&entry);
        self.integrity.on_applied(&entry, &self.state, &self.raft);
        let overwritten = self.requests.writes.take_overwritten(index);
        self.reject_lost(overwritten);
    }

    /// Applies `command`, and logs it if it has changed the users or roles.
    fn apply_command(
        &mut self,
        now: Instant,
        index: LogIndex,
        timestamp: ClusterTime,
        command: Command,
    ) -> Applied {
        let change = audit::describe(&command, self.state.users());
        let grant = self.requester_of_grant(index, &command);
        let applied = self.state.apply(index, timestamp, command);
        if let Some((author, waiter)) = grant
            && let Applied::Written { outcome: Outcome::LeaseGranted { id, .. }, .. } = applied
        {
            self.record_holder(id, &author, waiter);
        }
        if let Some(change) = change
            && let Applied::Written { outcome: Outcome::Done, cached: false, .. } = applied
        {
            let timely_after = self.catch_up.timely_after(&self.raft);
            self.observations.event_log.on_users_changed(
                now,
                index,
                change,
                timely_after,
                self.raft.log(),
            );
        }
        applied
    }

    /// Returns the author of `command` and the client that waits for it at `index`, if the command
    /// is a lease grant that this leader has proposed.
    fn requester_of_grant(&self, index: LogIndex, command: &Command) -> Option<(Author, Waiter)> {
        let Command::Write { author, write, .. } = command else { return None };
        let Operation::GrantLease { .. } = write.operation else { return None };
        let waiter = self.requests.writes.newest_waiter(index, self.raft.term())?;
        Some((author.clone(), waiter))
    }

    /// Responds to the clients that wait for a command that was just applied, and records its
    /// effects.
    fn on_command_applied(&mut self, index: LogIndex, term: Term, applied: Applied) {
        match applied {
            Applied::Expired { .. } => self.session_expiry.on_applied(),
            Applied::LeaseExpired(lease) => {
                self.observations.counters.leases_expired += u64::from(lease.is_some())
            }
            // Only a leader that has applied the entries of earlier terms keeps local lease
            // deadlines. Its cluster clock runs exactly then.
            Applied::Renewed(ids) if self.clock.started().is_some() => {
                self.leases.on_renewed(&ids, self.state.cluster_time(), self.state.leases());
            }
            Applied::Written { revision, outcome, cached } => {
                if self.raft.is_leader() && term == self.raft.term() {
                    // Do not report the kind of a write that has no key. It may be a proxy's own
                    // write, and would be shown in place of its client's.
                    let kind = || {
                        let trace = self.requests.writes.newest_waiter(index, term)?.trace;
                        trace.kind.filter(|_| !trace.key.is_empty())
                    };
                    self.observations.event_log.on_written(index, term, kind);
                }
                // A write reports the revision at which it was first applied.
                let responder = &mut self.responses.at(Header { revision, ..self.header() });
                let body = ResponseBody::Written { outcome, cached };
                self.requests.writes.respond(index, term, body, responder);
            }
            Applied::Rejected(error) => {
                let responder = &mut self.responses.at(self.header());
                self.requests.writes.respond(index, term, ResponseBody::Error(error), responder);
            }
            Applied::InProgress | Applied::Renewed(_) | Applied::Done => {}
        }
    }

    pub(super) fn serve_parked(&mut self, now: Instant) {
        for pending in self.requests.parking.take_all(&mut self.timers) {
            self.serve(now, pending);
        }
    }

    /// Proposes this turn's lease grants and renewals, and any expiry that is due. Returns the
    /// current time.
    ///
    /// The clock is read again first. The turn's `now` may be from before a request was sent, and a
    /// TTL that started then would end early.
    pub(super) fn propose_lease_entries(
        &mut self,
        mut now: Instant,
        clock: &mut dyn FnMut() -> Instant,
    ) -> Instant {
        let has_arrivals = !self.leases.arrived.is_empty();
        if has_arrivals {
            now = now.max(clock());
            self.serve_lease_arrivals(now);
        }
        self.leases.outages.observe(now, &mut self.raft);
        self.clock.update_grace(now, &self.raft);
        let unix_ms = self.time_of_day(now);
        self.leases.propose(
            now,
            unix_ms,
            &self.clock,
            &mut self.raft,
            &self.state,
            &mut self.space,
        );
        if has_arrivals {
            // Update the cluster clock now, so that a stall in this turn's disk write does not
            // count against a lease that the write grants.
            self.extend_clock(now);
        }
        now
    }

    pub(super) fn extend_clock(&mut self, now: Instant) {
        if self.raft.is_leader() {
            self.clock.extend(
                now,
                &self.raft,
                leases::lease_state(&self.raft, &self.state, &self.space),
            );
        }
    }

    pub(super) fn has_snapshot_work(&self, now: Instant) -> bool {
        self.snapshots.has_work(now, &self.raft, &self.storage, &self.state, &self.space)
    }

    /// Handles completed background disk work, advances each snapshot transfer, and starts a
    /// snapshot if one is due.
    pub(super) fn work_on_snapshots(
        &mut self,
        now: Instant,
        clock: &mut dyn FnMut() -> Instant,
        transport: &mut dyn Transport,
    ) -> WriteResult {
        self.snapshots.begin_turn();
        if self.has_snapshot_work(now) {
            self.snapshots.mark_busy(clock);
        }
        while let Some(event) = self.storage.next_event()? {
            self.snapshots.mark_busy(clock);
            self.on_storage_event(now, event);
        }
        if !self.is_writing() {
            self.snapshots.save(self.may_save_unconfirmed(), &mut self.raft, &mut self.storage)?;
        }
        self.snapshots.downloads.limit_memory(
            now,
            &self.state,
            self.space.capacity().is_low_on_memory,
        );
        let responder = &mut self.responses.at(self.header());
        let names = &self.membership.members.names;
        let turn = snapshots::Turn {
            now,
            raft: &mut self.raft,
            storage: &mut self.storage,
            responder,
            names,
        };
        self.snapshots.step(clock, transport, turn)?;
        if !self.has_unsynced()
            && let Some(leader) = self.snapshots.continue_loading(
                now,
                &mut self.raft,
                &mut self.storage,
                &mut self.state,
                names,
                |storage| self.membership.join.store(storage),
            )?
        {
            self.divergence.on_divergent_snapshot(leader);
        }
        if self.snapshots.is_due(now, &self.raft, &self.storage, &self.state, &self.space) {
            self.snapshots.begin(&self.raft, &mut self.storage, &self.state);
        }
        Ok(())
    }

    fn on_storage_event(&mut self, now: Instant, event: StorageEvent) {
        match event {
            StorageEvent::SnapshotWritten if self.snapshots.being_written().is_some() => {
                self.snapshots.on_written();
            }
            StorageEvent::SnapshotWritten => {
                if let Some(received) = self.snapshots.take_received(&self.raft, &mut self.storage)
                {
                    self.integrity.forget_state(now, &mut self.storage);
                    self.snapshots.begin_loading(
                        received,
                        &self.raft,
                        &mut self.storage,
                        &mut self.state,
                    );
                }
            }
            StorageEvent::EntriesRead(entries) => self.raft.on_entries_read(&entries),
            StorageEvent::NoSpaceForSegment => {
                self.space.on_no_space_for_segment(now, self.raft.member().id)
            }
            StorageEvent::NoSpaceForSnapshot => {
                let responder = &mut self.responses.at(self.header());
                self.snapshots.on_disk_full(now, &self.raft, &mut self.storage, responder);
            }
        }
    }

    pub(super) fn arm_timers(&mut self, now: Instant) {
        let deadlines = [
            (
                ReplicaTimer::Raft,
                Some(self.raft.next_deadline()).filter(|deadline| *deadline < Instant::MAX),
            ),
            (ReplicaTimer::Expiry, self.session_expiry.deadline(&self.clock, &self.state)),
            (
                ReplicaTimer::Leases,
                self.leases.deadline(&self.clock, &self.raft, &self.state, &self.space),
            ),
            (ReplicaTimer::Users, self.upkeep_deadline()),
            (ReplicaTimer::Defragmentation, self.defragmentation.deadline()),
            (ReplicaTimer::Announcements, self.membership.status_deadline(&self.space, &self.raft)),
            (ReplicaTimer::Integrity, Some(self.integrity.deadline())),
            (ReplicaTimer::Snapshot, self.snapshots.deadline(now)),
            (
                ReplicaTimer::Watches,
                if self.has_state() { self.watches.deadline(self.state.changes()) } else { None },
            ),
        ];
        for (timer, deadline) in deadlines {
            self.timers.arm(timer, deadline);
        }
        Place::for_each(|place| {
            if let Some((timer, deadline)) = self.timer_of(place, now) {
                self.timers.arm(timer, Some(deadline));
            }
        });
    }
}
