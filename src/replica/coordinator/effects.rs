//! The effects of one turn of the event loop, in the order that makes them safe and fast.

use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_protocol::peer::PeerMessage;
use kvstore_raft::{Envelope, Ready};
use kvstore_storage::{Batch, WriteResult};
use kvstore_wire::lineage::LINEAGE_VERSION;

use super::steps::{LONG_TURN_BYTES, MAX_APPLY_ENTRIES};
use super::{BatchInFlight, Replica};
use crate::replica::requests::Place;
use crate::replica::transport::Transport;

/// The values that the steps of one turn share.
struct Turn {
    /// The messages that need not wait for the disk.
    messages: Vec<Envelope>,
    /// The state that Raft has to store, or `None` if that must wait for an earlier write.
    ready: Option<Ready>,
    began: Instant,
    /// The current time. It advances after the sync, so that the timeouts of later messages count
    /// from then.
    now: Instant,
    /// The state machine's total work when the turn began, in bytes.
    work_before: u64,
    /// The work on entries and reads in this turn so far, in bytes.
    work_bytes: u64,
}

impl Replica {
    /// Performs all effects of one turn: sends messages, writes to disk, applies entries and
    /// responds.
    ///
    /// `now` is the start of the turn. `clock` is read after slow operations, such as the sync.
    ///
    /// # Errors
    /// If a disk write fails. The write is never retried, and the process must exit.
    pub fn process_ready(
        &mut self,
        now: Instant,
        clock: &mut dyn FnMut() -> Instant,
        transport: &mut dyn Transport,
    ) -> WriteResult {
        // ANCHOR: process_ready
        let mut turn = self.begin_turn(now, clock);
        self.send_entries_and_heartbeats(&mut turn, clock, transport);
        self.apply_already_committed(&mut turn, clock, transport);
        self.write_and_sync_log(&turn, clock, transport)?;
        self.send_votes_and_acknowledgements(&mut turn, clock, transport);
        self.apply_newly_committed(&mut turn, clock, transport);
        self.do_background_work(turn.now, clock, transport)
        // ANCHOR_END: process_ready
    }

    /// Gives Raft the last proposals and reads of this turn, and takes its output.
    fn begin_turn(&mut self, now: Instant, clock: &mut dyn FnMut() -> Instant) -> Turn {
        self.requests.reads.forget_gone();
        self.check_leader_change(now);
        let now = self.propose_lease_entries(now, clock);
        self.serve_paced_writes(now);
        self.catch_up.request(&mut self.raft);
        if !self.holds_reads(now) {
            self.requests.reads.request_read_index(&mut self.raft);
        }
        self.raft.set_waiting(self.waiting_for_leader());
        self.observations.counters.on_log(now, self.raft.is_leader(), self.raft.log().last_index());
        let mut ready = (!self.is_writing()).then(|| self.raft.ready(now));
        let messages = match &mut ready {
            Some(ready) => std::mem::take(&mut ready.messages),
            None => self.raft.take_messages(now),
        };
        Turn {
            messages,
            ready,
            began: now,
            now,
            work_before: self.state.work_bytes(),
            work_bytes: 0,
        }
    }

    /// Step 1: sends the messages that promise nothing about the disk: entries, heartbeats,
    /// pre-votes and read confirmations. Followers can then write their logs while this node writes
    /// its log.
    fn send_entries_and_heartbeats(
        &mut self,
        turn: &mut Turn,
        clock: &mut dyn FnMut() -> Instant,
        transport: &mut dyn Transport,
    ) {
        transport.begin_step("send_entries_and_heartbeats", clock);
        self.divergence.report(turn.now, &self.raft, &self.membership.members.names, transport);
        send(transport, std::mem::take(&mut turn.messages));
        if !self.leaves_flush_to_responses() {
            transport.flush();
        }
    }

    /// Step 2: applies the committed entries and responds to their clients. These entries are
    /// durable on a majority, so they need not wait for this turn's sync. If no client is waiting,
    /// they are applied after the sync instead, because the leader may be waiting for that sync.
    fn apply_already_committed(
        &mut self,
        turn: &mut Turn,
        clock: &mut dyn FnMut() -> Instant,
        transport: &mut dyn Transport,
    ) {
        transport.begin_step("apply_already_committed", clock);
        let has_clients = Place::any(|place| self.awaits_entries_in(place));
        if std::mem::take(&mut self.is_scan_due) && self.has_state() {
            turn.work_bytes += self.respond_to_scan(turn.now);
        }
        if has_clients {
            self.apply_committed(turn.now, MAX_APPLY_ENTRIES, &mut turn.work_bytes);
        }
        self.send_to_clients(clock, transport);
    }

    /// Step 3: stores any new term, vote and entries, with one write and one sync. On a slow disk,
    /// the write is still in flight when this step ends, and the following turns skip this step
    /// until it has completed.
    fn write_and_sync_log(
        &mut self,
        turn: &Turn,
        clock: &mut dyn FnMut() -> Instant,
        transport: &mut dyn Transport,
    ) -> WriteResult {
        transport.begin_step("write_and_sync_log", clock);
        let Some(Ready { hard_state, ref entries, mark, .. }) = turn.ready else { return Ok(()) };
        assert!(self.batch.is_none(), "only one batch may be in flight");
        let is_empty = hard_state.is_none() && entries.is_empty();
        self.batch = Some(BatchInFlight { mark, began: (!is_empty).then(clock) });
        if is_empty {
            return Ok(());
        }
        let committed = self.commit_to_store(entries.last().map(|entry| entry.index));
        let marks = self.membership.members.take_unstored();
        let peers = marks.as_slice();
        let join_record = if entries.is_empty() { None } else { self.membership.join.unstored() };
        transport.on_writing(entries.len());
        self.storage.begin_persist(&Batch {
            hard_state,
            join_record,
            entries,
            peers,
            committed,
        })?;
        if !entries.is_empty() {
            self.membership.join.on_stored();
        }
        Ok(())
    }

    /// Returns the commit index as far as the disk has the entries, given that the same write stores
    /// those up to `written`. Returns 0 while the cluster can be downgraded to a release that cannot
    /// read a commit index.
    fn commit_to_store(&self, written: Option<LogIndex>) -> LogIndex {
        let log = self.raft.log();
        let index = log.committed().min(written.unwrap_or(log.stable()));
        if log.has_version_at(index, LINEAGE_VERSION) { index } else { LogIndex::ZERO }
    }

    /// Step 4: once the log write has completed, sends the messages that must stay true after a
    /// crash: votes, vote requests and acknowledgements. Raft releases them only when it is
    /// notified of the sync.
    fn send_votes_and_acknowledgements(
        &mut self,
        turn: &mut Turn,
        clock: &mut dyn FnMut() -> Instant,
        transport: &mut dyn Transport,
    ) {
        transport.begin_step("send_votes_and_acknowledgements", clock);
        if self.storage.is_writing() {
            return;
        }
        let Some(batch) = self.batch.take() else { return };
        if let Some(began) = batch.began {
            turn.now = turn.now.max(clock());
            self.observations.counters.syncs.record(turn.now.since(began), 1);
            transport.on_synced(turn.now, turn.now.since(began));
        }
        let promised = self.raft.advance(turn.now, batch.mark);
        self.observations.slow_calls.observe(turn.now, self.raft.log());
        send(transport, promised);
        transport.flush();
    }

    /// Step 5: applies the entries that the sync has committed or that step 2 has not applied, and
    /// responds to their clients.
    fn apply_newly_committed(
        &mut self,
        turn: &mut Turn,
        clock: &mut dyn FnMut() -> Instant,
        transport: &mut dyn Transport,
    ) {
        transport.begin_step("apply_newly_committed", clock);
        self.check_leader_change(turn.now);
        if turn.work_bytes < LONG_TURN_BYTES {
            let most = MAX_APPLY_ENTRIES
                .max(2 * turn.ready.as_ref().map_or(0, |ready| ready.entries.len()));
            self.apply_committed(turn.now, most, &mut turn.work_bytes);
        }
        self.send_to_clients(clock, transport);
        let applied_bytes = self.state.work_bytes() - turn.work_before;
        // Report no work to the pacer while an entry is partly applied: one entry that takes
        // several turns does not show that this node is lagging.
        let finished_bytes = if self.state.is_busy() { 0 } else { applied_bytes };
        self.pacer.end_turn(turn.began, clock, finished_bytes, self.raft.log());
        self.snapshots.on_work(applied_bytes);
    }

    /// Step 6: does the work that can wait until this turn's messages and responses have been sent.
    fn do_background_work(
        &mut self,
        now: Instant,
        clock: &mut dyn FnMut() -> Instant,
        transport: &mut dyn Transport,
    ) -> WriteResult {
        transport.begin_step("do_background_work", clock);
        let is_open = self.authorizer().is_open();
        self.membership.step(now, &mut self.raft, &self.space, is_open);
        self.manage_space(now);
        self.slowness.check(now, &self.raft, &self.membership.members.names);
        self.choose_leader(now, transport);
        self.report_to_peers(now, transport);
        self.check_integrity(now, transport);
        let worked = self.work_on_snapshots(now, clock, transport);
        self.storage.unless_lost(worked)?;
        self.follow_verdict(now, transport);
        self.work_on_users(now, transport);
        self.leases.observe(&self.state, transport);
        self.maintain_log_and_memory(now)?;
        self.end_turn(now, transport);
        Ok(())
    }

    /// Measures the free space, fits the storage limits to it, and prepares the log's next segment.
    fn manage_space(&mut self, now: Instant) {
        self.space.begin_measurement(now, &mut self.storage);
        if self.snapshots.has_state() {
            let offered_bytes = self.snapshots.offered_bytes(now);
            if self.space.end_measurement(
                now,
                offered_bytes,
                &self.raft,
                &mut self.storage,
                &self.state,
            ) {
                self.snapshots.on_space_changed();
            }
        }
        self.space.propose_limits(now, &self.clock, &mut self.raft, &self.state);
        self.space.prepare_segment(now, &self.raft, &mut self.storage);
    }

    /// Transfers leadership if another voter would be a better leader. The choice depends on the
    /// free space, so this must run after `manage_space`.
    fn choose_leader(&mut self, now: Instant, transport: &mut dyn Transport) {
        let Self { leader_choice, raft, membership, space, slowness, .. } = self;
        leader_choice.notify_target(transport);
        leader_choice.probes.step(now, raft, transport);
        if let Some(reason) = leader_choice.check(now, raft, membership, space, slowness) {
            self.observations.event_log.explain_transfer(&self.raft, reason);
        }
    }

    /// Sends join requests to the leader, and this node's status to the members. The status
    /// includes the free space, so this must run after `manage_space`.
    fn report_to_peers(&mut self, now: Instant, transport: &mut dyn Transport) {
        self.membership.note_acknowledged(&self.raft);
        self.membership.reconfiguration.forward_join_requests(&self.raft, transport);
        let is_lagging = self.pacer.is_lagging() && !self.raft.status().is_quarantined();
        let flags = (is_lagging, self.reports_root_password());
        self.membership.send_status(now, &self.space, flags, &self.raft, transport);
    }

    /// Drops the entries that a snapshot covers, reads back those that Raft needs again, and frees
    /// old history. Then records in the log how far it is synced and committed.
    fn maintain_log_and_memory(&mut self, now: Instant) -> WriteResult {
        if self.has_state() {
            self.snapshots.compact_log(
                now,
                self.state.forgotten_at(),
                &mut self.raft,
                &mut self.storage,
                &self.space,
            );
            self.release_memory(now);
        }
        // A quarantined leader must still read entries from disk for its followers, because it
        // cannot resign until one of them has its whole log.
        if self.has_state() || self.raft.is_leader() {
            for from in self.raft.status().wanted_entries() {
                self.storage.read_entries(from);
            }
        }
        self.storage.set_committed(self.commit_to_store(None));
        self.storage.mark_synced()
    }

    /// Logs the turn's events, and decides when the next turn is due and whether it accepts
    /// requests. This step comes last, because the others can move a deadline or append an entry.
    fn end_turn(&mut self, now: Instant, transport: &dyn Transport) {
        let timely_after = self.catch_up.timely_after(&self.raft);
        self.observations.event_log.record(
            now,
            &mut self.raft,
            &mut self.membership,
            &mut self.observations.counters,
            timely_after,
        );
        for download in self.snapshots.downloads.take_started() {
            self.observations.event_log.on_download(now, self.raft.term(), download);
        }
        self.observations.event_log.recorder.end_turn(now, transport);
        for event in &self.observations.event_log.events {
            self.slowness.on_event(now, &self.raft, *event, &self.membership.members.names);
        }
        self.extend_clock(now);
        self.arm_timers(now);
        self.requests.update_back_pressure(now, &self.raft);
        self.membership.end_turn();
    }
}

fn send(transport: &mut dyn Transport, messages: Vec<Envelope>) {
    for Envelope { to, message } in messages {
        transport.send(to, &PeerMessage::Raft(message));
    }
}
