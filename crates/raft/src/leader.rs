//! The leader role: log replication, commitment and heartbeats.

use litemap::LiteMap;

use super::core::Core;
use super::log::Position;
use super::node::Transition;
use super::progress::{Progress, ProgressState};
use super::quorum;
use super::read_index::{ReadOrigin, Rounds};
use super::ready::{RaftEvent, ReadState, StepDown, Timeline};
use super::snapshots::SnapshotInput;
use super::transfer::Transfer;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClusterTime, LogIndex, Term};
use kvstore_wire::entry::{Entry, Member, Payload};
use kvstore_wire::lineage::LINEAGE_VERSION;
use kvstore_wire::raft::{
    AppendEntries, AppendEntriesResponse, AppendResult, Heartbeat, HeartbeatResponse,
    InstallResult, InstallSnapshotResponse, Message, ReadIndex, ReadIndexResponse, TimeoutNow,
};

/// The state of a leader: the "volatile state on leaders" of Figure 2, plus heartbeat rounds.
///
/// Invariants: `progress` has an entry for every other member that the leader sends to, and marks
/// the voters of the latest configuration. `no_op` is the index of the first entry of this leader's
/// term; earlier entries are never committed by counting replicas (section 5.4.2).
#[derive(Debug)]
pub(super) struct Leader {
    pub(super) progress: LiteMap<Member, Progress>,
    pub(super) rounds: Rounds,
    heartbeat_deadline: Instant,
    /// When to send the latest commit index in a separate message, to followers that have no
    /// entries in flight.
    commit_deadline: Instant,
    /// When to update each follower's [lag](super::lag). Extra heartbeats sent to confirm reads
    /// do not count as intervals.
    readiness_deadline: Instant,
    /// After a stall of this process, the leader counts as having a quorum until this time.
    grace_until: Instant,
    no_op: LogIndex,
    term: Term,
    /// The timings of the election that this leader won. Reported and cleared when its first entry
    /// is committed.
    timeline: Option<Timeline>,
    pub(super) transfer: Option<Transfer>,
}

impl Leader {
    /// Creates the state of a newly elected leader and appends a no-op entry (section 8). A leader
    /// can only commit entries of its current term by counting replicas, and committing the no-op
    /// also commits all earlier entries.
    pub(super) fn new(core: &mut Core, now: Instant, timeline: Timeline) -> Self {
        let mut leader = Self {
            progress: LiteMap::new(),
            rounds: Rounds::new(now),
            heartbeat_deadline: now,
            commit_deadline: now,
            readiness_deadline: now,
            grace_until: now,
            no_op: core.log.last_index().next(),
            term: core.term(),
            timeline: Some(timeline),
            transfer: None,
        };
        leader.follow_configuration(core, now);
        let local = core.config.member.id;
        let timestamp = core.log.last_timestamp().plus(core.no_op_step);
        // This counter starts at a random value in each process, and the election has raised it.
        let has_nonce = core.log.has_version_at(core.log.last_index(), LINEAGE_VERSION);
        let nonce = if has_nonce { core.numbers.pre_vote_round } else { 0 };
        leader.append(core, timestamp, Payload::NoOp { leader: local, nonce });
        leader
    }

    /// Returns the progress of the other voters in the latest configuration.
    fn voters(&self) -> impl Iterator<Item = &Progress> {
        self.progress.values().filter(|progress| progress.is_voter)
    }

    /// Appends an entry of the current term, and returns its index. Timestamps never decrease.
    pub(super) fn append(
        &mut self,
        core: &mut Core,
        timestamp: ClusterTime,
        payload: Payload,
    ) -> LogIndex {
        let index = core.log.last_index().next();
        let timestamp = timestamp.max(core.log.last_timestamp());
        core.log.append(Entry::new(index, core.term(), timestamp, payload));
        index
    }

    pub(super) fn next_deadline(&self, core: &Core) -> Instant {
        let transfer = self.transfer.map_or(Instant::MAX, |transfer| transfer.next_deadline());
        let quorum_lost = self.quorum_expires_at(core, core.election_max()).max(self.grace_until);
        let is_owed =
            self.progress.values().any(|progress| owed_commit(core, progress, true).is_some());
        let commit = if is_owed { self.commit_deadline } else { Instant::MAX };
        self.heartbeat_deadline.min(commit).min(transfer).min(quorum_lost)
    }

    /// Advances or times out a leadership transfer, and steps down if no quorum has responded
    /// within the maximum election timeout (thesis 6.2) or the disk has hung.
    pub(super) fn tick(&mut self, core: &mut Core, now: Instant) -> Transition {
        self.tick_transfer(core, now);
        // Step down if the disk has hung, because a lagging follower may need entries from it. With
        // two voters or fewer that would not help, because no other leader could commit without
        // this node.
        let is_hung = core.latency.is_hung(now) && core.voters().len() > 2;
        if self.has_fresh_quorum(core, now, core.election_max()) && !is_hung {
            Transition::Stay
        } else {
            Transition::Follower
        }
    }

    /// Gives the followers time to respond after a stall of this process. A stall that began after
    /// the quorum was lost does not count, so an isolated leader still steps down.
    pub(super) fn on_stalled(&mut self, began: Instant, now: Instant, core: &Core) {
        if began < self.quorum_expires_at(core, core.election_max()) {
            self.grace_until = now + core.election_min();
        }
    }

    /// Returns whether this leader has heard from a majority within `window`, or has just resumed
    /// after a stall.
    pub(super) fn has_fresh_quorum(&self, core: &Core, now: Instant, window: Duration) -> bool {
        now < self.quorum_expires_at(core, window) || now < self.grace_until
    }

    /// Returns when the leader loses its quorum: `window` after its last contact with a majority,
    /// or after the [least wait](Core::least_wait) if that is longer.
    fn quorum_expires_at(&self, core: &Core, window: Duration) -> Instant {
        self.heard_quorum_at() + window.max(core.least_wait(core.config.member))
    }

    /// Returns the latest time at which a majority, including this node, was known to follow this
    /// leader.
    fn heard_quorum_at(&self) -> Instant {
        let heard = self.voters().map(|progress| progress.heard_at);
        quorum::reached(heard.chain([Instant::MAX]))
    }

    /// Records an AppendEntries or InstallSnapshot response as contact with a follower.
    ///
    /// On a slow link or disk, a heartbeat queues behind many entries, so its response may miss the
    /// quorum timeout even though other responses keep arriving. Counting those responses is safe
    /// because it only affects when the leader steps down, and confirms no read.
    pub(super) fn note_response(&mut self, now: Instant, from: Member) {
        if let Some(progress) = self.progress.get_mut(&from) {
            progress.note_response(now);
        }
    }

    /// Records a sign of life from a follower. Like [`note_response`](Self::note_response), it only
    /// affects when the leader steps down.
    pub(super) fn note_contact(&mut self, now: Instant, from: Member) {
        if let Some(progress) = self.progress.get_mut(&from) {
            progress.heard_at = progress.heard_at.max(now);
            progress.seen_at = now;
        }
    }

    /// Queues the leader's outgoing messages: heartbeats if they are due or reads are waiting for
    /// confirmation, then new entries and commit indexes.
    pub(super) fn fill_messages(&mut self, core: &mut Core, now: Instant) {
        if self.wants_round(core, now) {
            self.begin_round(core, now);
        }
        self.renew_snapshots(core, now);
        self.fill_appends(core, now);
        self.send_commit(core, now);
    }

    /// Returns whether `fill_messages` would send anything.
    pub(super) fn has_work(&self, core: &Core, now: Instant) -> bool {
        let is_due = now >= self.commit_deadline;
        let wants = |progress: &Progress| {
            Self::wants_append(core, progress) || owed_commit(core, progress, is_due).is_some()
        };
        self.wants_round(core, now) || self.progress.values().any(wants)
    }

    fn wants_round(&self, core: &Core, now: Instant) -> bool {
        let is_read_ready = self.rounds.has_waiting() && self.may_read(core);
        is_read_ready || now >= self.heartbeat_deadline
    }

    /// Returns whether the leader has committed an entry of its current term. Until then, its
    /// commit index may be behind that of an earlier leader, so it cannot serve reads (section 8).
    pub(super) fn may_read(&self, core: &Core) -> bool {
        core.log.committed() >= self.no_op
    }

    /// Sends a heartbeat to every follower. The responses confirm the reads that are waiting now.
    fn begin_round(&mut self, core: &mut Core, now: Instant) {
        let committed = core.log.committed();
        let read_index = self.may_read(core).then_some(committed);
        let round = self.rounds.begin(now, read_index);
        if now >= self.readiness_deadline {
            self.readiness_deadline = now + core.config.heartbeat;
            for (_, progress) in &mut self.progress {
                let matched = progress.match_index();
                let write = progress.latency.typical();
                progress.lag.on_interval(&core.config, matched, committed, write);
            }
        }
        self.heartbeat_deadline = now + core.config.heartbeat;
        for (id, progress) in &mut self.progress {
            let commit = committed.min(progress.match_index());
            progress.sent_commit = progress.sent_commit.max(commit);
            progress.on_heartbeat(&core.config, now, round);
            let heartbeat = Heartbeat { term: core.term(), commit, round };
            core.outbox.send(*id, Message::Heartbeat(heartbeat));
        }
        // A single voter is a majority by itself.
        self.confirm_rounds(core, now, core.config.member);
    }

    /// Returns whether a follower needs an AppendEntries now: to receive entries, to find where its
    /// log matches, or to detect lost messages.
    fn wants_append(core: &Core, progress: &Progress) -> bool {
        let next = progress.next_index();
        let is_being_read = next >= core.log.first_index() && next_entry(core, progress).is_none();
        let has_entries = next <= last_for(core, progress) && !is_being_read;
        let is_probe = matches!(progress.state(), ProgressState::Probe { .. });
        progress.may_have_lost || (may_send(core, progress) && (has_entries || is_probe))
    }

    /// Queues at most one AppendEntries per follower, with as many entries as fit in the follower's
    /// [window](super::window). The remaining entries are sent in later turns.
    fn fill_appends(&mut self, core: &mut Core, now: Instant) {
        for (id, progress) in &mut self.progress {
            if !Self::wants_append(core, progress) {
                continue;
            }
            let prev_log_index = progress.next_index().prev();
            let Some(prev_log_term) = core.log.term_at(prev_log_index) else {
                let snapshot =
                    core.log.snapshot().expect("a snapshot covers every compacted entry");
                progress.begin_snapshot(snapshot.index);
                continue;
            };
            let mut entries = if may_send(core, progress) {
                next_entries(core, progress)
            } else {
                // An empty message detects whether entries were lost.
                Vec::new()
            };
            if !progress.is_voter {
                entries.retain(|entry| entry.index <= core.log.committed());
            }
            let bytes = entries.iter().map(|entry| entry.encoded().len()).sum();
            let last_index = prev_log_index.plus(entries.len() as u64);
            let leader_commit = core.log.committed();
            let term = core.term();
            progress.on_sent(last_index, bytes);
            if !entries.is_empty() {
                progress.latency.begin(now, last_index);
            }
            progress.sent_commit = progress.sent_commit.max(leader_commit.min(last_index));
            let append =
                AppendEntries { term, prev_log_index, prev_log_term, entries, leader_commit };
            core.outbox.send(*id, Message::AppendEntries(append));
        }
    }

    /// Switches followers whose snapshot transfer has stalled to the latest snapshot, so that the
    /// leader need not keep older snapshots for them.
    fn renew_snapshots(&mut self, core: &Core, now: Instant) {
        let Some(last) = core.log.snapshot() else { return };
        for (_, progress) in &mut self.progress {
            let is_older =
                matches!(progress.state(), ProgressState::Snapshot { index } if index < last.index);
            if is_older && !progress.is_responsive(&core.config, now) {
                progress.begin_snapshot(last.index);
            }
        }
    }

    /// Handles a follower's response. "If successful: update nextIndex and matchIndex for follower.
    /// If AppendEntries fails because of log inconsistency: decrement nextIndex and retry"
    /// (Figure 2).
    pub(super) fn on_append_entries_response(
        &mut self,
        core: &mut Core,
        now: Instant,
        from: Member,
        message: AppendEntriesResponse,
    ) {
        let last_index = core.log.last_index();
        let Some(progress) = self.progress.get_mut(&from) else { return };
        match message.result {
            AppendResult::Match { match_index } if match_index <= last_index => {
                progress.latency.end(now, match_index);
                if progress.on_match(match_index) {
                    self.advance_commit(core, now);
                    self.continue_transfer(core, now);
                }
            }
            AppendResult::Conflict { prev_log_index, hint_index, hint_term }
                if prev_log_index <= last_index =>
            {
                let hint = Position { index: hint_index, term: hint_term };
                // The follower's hint is the last index at which its log may match. If that index
                // is already compacted, continue right after it. The leader then finds that it
                // lacks the next entry, and sends a snapshot.
                let next_index = if hint_index < core.log.base().index {
                    hint_index.next()
                } else {
                    core.log.last_possible_match(hint).index.next()
                };
                progress.on_conflict(prev_log_index, next_index);
            }
            _ => core.violation(from, "a response for entries that were never sent"),
        }
    }

    /// Handles a follower's snapshot progress. Its match index advances to the snapshot's index
    /// only once the snapshot is durably installed.
    pub(super) fn on_install_snapshot_response(
        &mut self,
        core: &mut Core,
        now: Instant,
        from: Member,
        message: InstallSnapshotResponse,
    ) {
        let Some(progress) = self.progress.get_mut(&from) else { return };
        match message.result {
            InstallResult::Received { .. } => {
                core.snapshot_inputs.push(SnapshotInput::Response(from, message))
            }
            InstallResult::Installed if message.snapshot.index <= core.log.committed() => {
                progress.latency.end(now, message.snapshot.index);
                if progress.on_match(message.snapshot.index) {
                    self.advance_commit(core, now);
                    self.continue_transfer(core, now);
                }
            }
            InstallResult::Installed => {
                core.violation(from, "an acknowledgement of a snapshot that was never sent")
            }
        }
    }

    /// Records that a follower still accepts this leader, which may confirm reads.
    pub(super) fn on_heartbeat_response(
        &mut self,
        core: &mut Core,
        now: Instant,
        from: Member,
        message: HeartbeatResponse,
    ) {
        if message.round == 0 {
            // The follower is alive, but has not received a heartbeat of this term since its last
            // response.
            return self.note_contact(now, from);
        }
        if message.round > self.rounds.current() {
            core.violation(from, "a response to a heartbeat round that was never started");
            return;
        }
        let Some(progress) = self.progress.get_mut(&from) else { return };
        progress.acked_round = progress.acked_round.max(message.round);
        progress.heard_at =
            self.rounds.begun_at(message.round).unwrap_or_default().max(progress.heard_at);
        progress.seen_at = now;
        progress.window.on_heartbeat_response(&core.config, now, message.round);
        progress.on_heard(last_for(core, progress));
        self.confirm_rounds(core, now, from);
    }

    /// Confirms the heartbeat rounds that a majority has now acknowledged, after a response from
    /// `from`, and responds to the reads that waited for them.
    fn confirm_rounds(&mut self, core: &mut Core, now: Instant, from: Member) {
        let acked = self.voters().map(|progress| progress.acked_round);
        let reached = quorum::reached(acked.chain([self.rounds.current()]));
        // Record how long the quorum took to respond, except after a stall of this process. A
        // response may then be late only because it was read late.
        if now >= self.grace_until
            && let Some(began) = self.rounds.awaited_since(reached)
            && core.is_linked_since(from, began)
        {
            core.timeouts.observe(&core.config, from, began, now);
        }
        for (read_index, reader) in self.rounds.confirm(reached) {
            respond_to_read(core, reader, Some(read_index));
        }
    }

    /// Handles a follower's ReadIndex request. Responds immediately if the request confirms itself,
    /// and otherwise queues it for the next heartbeat round (thesis 6.4, last paragraph).
    pub(super) fn on_read_index(
        &mut self,
        core: &mut Core,
        now: Instant,
        from: Member,
        message: ReadIndex,
    ) {
        if let Some(progress) = self.progress.get_mut(&from).filter(|_| !message.is_only_probe) {
            progress.read_at = Some(now);
        }
        let reader = ReadOrigin::Remote { follower: from, request: message.request };
        if self.is_confirmed_by_sender(core, from) {
            // The request may have been delayed, so it is evidence for no other read, and does not
            // count as contact.
            let read_index = core.log.committed();
            respond_to_read(core, reader, Some(read_index));
        } else {
            self.rounds.register(reader);
        }
    }

    /// Returns whether a ReadIndex request of this term from `from` needs no heartbeat round,
    /// because its sender and this leader are [a majority](super::read_index).
    fn is_confirmed_by_sender(&self, core: &Core, from: Member) -> bool {
        let voters = core.voters();
        let is_majority = voters.contains(from) && voters.majority() <= 2;
        is_majority && self.may_read(core) && !core.log.has_uncommitted_configuration()
    }

    /// Queues a batch of local reads for the next heartbeat round.
    pub(super) fn read_index(&mut self, batch: u64) {
        self.rounds.register(ReadOrigin::Local { batch });
    }

    /// Advances the commit index: "if there exists an N such that N > commitIndex, a majority of
    /// matchIndex[i] ≥ N, and log[N].term == currentTerm: set commitIndex = N" (Figure 2, sections
    /// 5.3 and 5.4). The leader counts itself only for entries that are on its disk.
    pub(super) fn advance_commit(&mut self, core: &mut Core, now: Instant) {
        // ANCHOR: advance_commit
        let matched = self.voters().map(Progress::match_index);
        let reached = quorum::reached(matched.chain([core.log.stable()]));
        if reached <= core.log.committed() || !may_commit(core, reached) {
            return;
        }
        // ANCHOR_END: advance_commit
        let configured = core.log.configuration_version();
        core.log.commit_to(reached);
        if core.log.configuration_version() != configured {
            self.follow_configuration(core, now);
        }
        self.commit_deadline = now + core.config.commit_delay();
        if let Some(timeline) = self.timeline.take() {
            core.events.push(RaftEvent::Elected { term: core.term(), timeline, committed: now });
        }
    }

    /// Sends the commit index to each follower that [needs a separate message](owed_commit) for it.
    /// The message is a heartbeat with round number 0, which means that no response is expected.
    pub(super) fn send_commit(&mut self, core: &mut Core, now: Instant) {
        let is_due = now >= self.commit_deadline;
        for (id, progress) in &mut self.progress {
            if let Some(commit) = owed_commit(core, progress, is_due) {
                progress.sent_commit = commit;
                let heartbeat = Heartbeat { term: core.term(), commit, round: 0 };
                core.outbox.send(*id, Message::Heartbeat(heartbeat));
            }
        }
    }

    /// Handles a new connection to `peer` by making a heartbeat due immediately. An unstable
    /// connection may be down again by the next regular heartbeat, and a healthy leader would then
    /// step down for lack of responses. Also resends a pending TimeoutNow, which may have been lost
    /// with the previous connection.
    pub(super) fn on_link_up(&mut self, core: &mut Core, now: Instant, peer: Member) {
        self.heartbeat_deadline = self.heartbeat_deadline.min(now);
        if let Some(progress) = self.progress.get_mut(&peer) {
            progress.on_link_up(&core.config, now);
        }
        if self.has_sent_timeout_now(peer) {
            core.outbox.send(peer, Message::TimeoutNow(TimeoutNow { term: core.term() }));
        }
    }

    /// Handles a lost connection to `peer`: treats the messages in flight as lost, and abandons any
    /// leadership transfer to `peer`. If the leader has not confirmed the transfer yet, `peer` will
    /// not campaign. Otherwise `peer` may still win, and this node will soon see the new term.
    pub(super) fn on_link_down(&mut self, peer: Member) {
        if let Some(progress) = self.progress.get_mut(&peer) {
            progress.on_link_down();
        }
        if self.transfer.is_some_and(|transfer| transfer.to() == peer) {
            self.transfer = None;
        }
    }

    /// Records evidence that a follower's process has died.
    pub(super) fn on_peer_dead(&mut self, peer: Member) {
        if let Some(progress) = self.progress.get_mut(&peer) {
            progress.on_dead();
        }
    }

    fn step_down_cause(&self, core: &Core, now: Instant) -> StepDown {
        if core.term() > self.term {
            return self
                .transfer
                .map_or(StepDown::HigherTerm, |transfer| StepDown::Transfer(transfer.to()));
        }
        if core.is_withdrawn {
            return StepDown::Withdrawn;
        }
        if core.latency.is_hung(now) {
            return StepDown::HungDisk(core.latency.pending(now));
        }
        // Count the voters that have responded within half of the election timeout. The last
        // responses before a partition arrive at slightly different times, so with the whole
        // timeout the latest of them would still count as responding.
        let window = core.election_max() / 2;
        let responding = self.voters().filter(|voter| now.since(voter.heard_at) < window).count();
        StepDown::NoQuorum { responding, others: self.voters().count() }
    }

    /// Steps down and fails all pending reads, so that they are retried with the next leader.
    pub(super) fn step_down(self, core: &mut Core, now: Instant) {
        let term = core.term();
        let cause = self.step_down_cause(core, now);
        core.timeouts.quorum_heard_at = (term == self.term).then(|| self.heard_quorum_at());
        core.events.push(RaftEvent::SteppingDown { from: self.term, to: term, cause });
        for reader in self.rounds.abandon() {
            respond_to_read(core, reader, None);
        }
    }
}

/// Gives a waiting read its index, or fails it if `read_index` is `None`.
fn respond_to_read(core: &mut Core, reader: ReadOrigin, read_index: Option<LogIndex>) {
    match reader {
        ReadOrigin::Local { batch } => core.reads.push(ReadState { batch, read_index }),
        ReadOrigin::Remote { follower, request } => {
            let response = ReadIndexResponse { term: core.term(), request, read_index };
            core.send_in_term(follower, Message::ReadIndexResponse(response));
        }
    }
}

/// Returns whether the entry at `index` is from the current term, and so may be committed by
/// counting replicas. Entries from earlier terms are only committed together with a later entry
/// (Figure 8).
fn may_commit(core: &Core, index: LogIndex) -> bool {
    core.log.term_at(index) == Some(core.term())
}

/// Returns the last index that may be sent to a member. Non-voters only receive committed entries.
fn last_for(core: &Core, progress: &Progress) -> LogIndex {
    if progress.is_voter { core.log.last_index() } else { core.log.committed() }
}

/// Returns the follower's next entry, if it is in memory or has been read back from disk.
fn next_entry<'a>(core: &'a Core, progress: &'a Progress) -> Option<&'a Entry> {
    core.log.entry(progress.next_index()).or_else(|| progress.to_send.peek(progress.next_index()))
}

/// Returns as many of the follower's next entries as fit in its window. Returns none if they must
/// first be read back from disk.
fn next_entries(core: &Core, progress: &Progress) -> Vec<Entry> {
    let max_bytes = progress.window.available(&core.config);
    if progress.next_index() < core.log.first_in_memory() {
        progress.to_send.batch(max_bytes)
    } else {
        core.log.entries_from(progress.next_index(), max_bytes)
    }
}

/// Returns whether the follower's replication state and flow-control window allow sending its next
/// entry.
fn may_send(core: &Core, progress: &Progress) -> bool {
    let entry = next_entry(core, progress);
    progress.may_send(&core.config, entry.map_or(0, |entry| entry.encoded().len()))
}

/// Returns the commit index to send to a follower in a separate message, limited to the follower's
/// match index, or `None` if no message is needed.
///
/// A message is needed if the follower is serving reads or watches, or if the commit delay has
/// expired (`is_due`) and no entries are in flight. Under steady writes the next AppendEntries
/// carries the commit index, which saves one message per write.
fn owed_commit(core: &Core, progress: &Progress, is_due: bool) -> Option<LogIndex> {
    let commit = core.log.committed().min(progress.match_index());
    let is_owed = progress.read_at.is_some() || (is_due && progress.window.is_empty());
    (is_owed && commit > progress.sent_commit).then_some(commit)
}
