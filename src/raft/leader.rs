//! Leaders: replication, commitment, heartbeats, and handing over.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::core::{Core, ProposeError};
use super::log::Position;
use super::node::Transition;
use super::progress::{Progress, ProgressState};
use super::quorum;
use super::read_index::{ReadOrigin, Rounds};
use super::ready::{RaftEvent, ReadState, Timeline};
use super::snapshots::{SnapshotInput, SnapshotReceiver};
use super::transfer::Transfer;
use crate::time::{Duration, Instant};
use crate::types::{ClusterTime, LogIndex, Term};
use crate::wire::entry::{Entry, Member, Payload};
use crate::wire::peer::{
    AppendEntries, AppendEntriesResponse, AppendResult, Heartbeat, HeartbeatResponse, InstallResult,
    InstallSnapshotResponse, Message, ReadIndex, ReadIndexResponse, TimeoutNow,
};

/// A leader's own state: "volatile state on leaders" (Figure 2), and its rounds.
///
/// Invariants: `progress` holds every other member to whom something is sent, and says who of them votes by the last
/// configuration; `no_op` is the index of the first entry of the leader's own term, and nothing is committed by
/// counting below it (section 5.4.2).
#[derive(Debug)]
pub(super) struct Leader {
    pub(super) progress: BTreeMap<Member, Progress>,
    rounds: Rounds,
    heartbeat_deadline: Instant,
    /// By when followers to whom nothing is under way hear what was committed last.
    commit_deadline: Instant,
    /// What was committed at the last few heartbeats, and when the next one is. Rounds for reads come between.
    committed_before: [LogIndex; 3],
    judgement_deadline: Instant,
    no_op: LogIndex,
    term: Term,
    /// How it was won; taken when the first entry of the term commits and it is logged.
    timeline: Option<Timeline>,
    pub(super) transfer: Option<Transfer>,
}

impl Leader {
    /// "Upon election": begins with an entry that does nothing (section 8), since it may only
    /// commit entries of its own term by counting, and with them all before.
    pub(super) fn new(core: &mut Core, now: Instant, timeline: Timeline) -> Self {
        let mut leader = Self {
            progress: BTreeMap::new(),
            rounds: Rounds::new(now),
            heartbeat_deadline: now,
            commit_deadline: now,
            committed_before: [LogIndex::ZERO; 3],
            judgement_deadline: now,
            no_op: core.log.last_index().next(),
            term: core.term(),
            timeline: Some(timeline),
            transfer: None,
        };
        leader.follow_configuration(core, now);
        let local = core.config.member.id;
        leader.append(core, core.log.last_timestamp(), Payload::NoOp { leader: local });
        leader
    }

    /// The other voters, by the last configuration.
    fn voters(&self) -> impl Iterator<Item = &Progress> {
        self.progress.values().filter(|progress| progress.is_voter)
    }

    pub(super) fn append(&mut self, core: &mut Core, timestamp: ClusterTime, payload: Payload) -> LogIndex {
        let index = core.log.last_index().next();
        let timestamp = timestamp.max(core.log.last_timestamp());
        core.log.append(Entry::new(index, core.term(), timestamp, payload));
        index
    }

    /// "If command received from client: append entry to local log, respond after entry applied to
    /// state machine" (Figure 2).
    pub(super) fn propose(
        &mut self,
        core: &mut Core,
        timestamp: ClusterTime,
        command: Bytes,
    ) -> Result<LogIndex, ProposeError> {
        if self.transfer.is_some() {
            return Err(ProposeError::Transferring);
        }
        if core.log.uncommitted_bytes() >= core.config.max_uncommitted_bytes {
            return Err(ProposeError::Full);
        }
        Ok(self.append(core, timestamp, Payload::Command(command)))
    }

    pub(super) fn next_deadline(&self, core: &Core) -> Instant {
        let transfer = self.transfer.map_or(Instant::MAX, |transfer| transfer.next_deadline());
        let quorum_lost = self.heard_quorum_at() + core.config.election_max;
        let is_owed = self.progress.values().any(|progress| owed_commit(core, progress, true).is_some());
        let commit = if is_owed { self.commit_deadline } else { Instant::MAX };
        self.heartbeat_deadline.min(commit).min(transfer).min(quorum_lost)
    }

    /// Gives way after a maximum election timeout without a quorum (thesis 6.2), ends a hand-over
    /// that takes too long, and makes the next heartbeat due.
    pub(super) fn tick(&mut self, core: &mut Core, now: Instant) -> Transition {
        self.tick_transfer(core, now);
        let has_quorum = self.has_fresh_quorum(now, core.config.election_max);
        if has_quorum { Transition::Stay } else { Transition::Follower }
    }

    /// Whether a majority was heard to follow this leader within `window`.
    pub(super) fn has_fresh_quorum(&self, now: Instant, window: Duration) -> bool {
        now.since(self.heard_quorum_at()) < window
    }

    /// When a majority was last heard, this node always among it.
    fn heard_quorum_at(&self) -> Instant {
        let heard = self.voters().map(|progress| progress.heard_at);
        quorum::reached(heard.chain([Instant::MAX]))
    }

    /// A follower answered what this leader sent in this term, and not in a round. On a slow link or at
    /// a slow disk many entries lie ahead of a heartbeat, and its answer may take longer than this
    /// leader is patient, though others come all the time. That they came says enough here, where only
    /// patience depends on it; what a read is told depends on rounds alone.
    pub(super) fn note_response(&mut self, now: Instant, from: Member) {
        if let Some(progress) = self.progress.get_mut(&from) {
            progress.note_response(now);
        }
    }

    /// The end of a turn: a round for the reads that wait or because a heartbeat is due, then the
    /// turn's entries.
    pub(super) fn fill_messages(&mut self, core: &mut Core, now: Instant) {
        if self.wants_round(core, now) {
            self.begin_round(core, now);
        }
        self.renew_snapshots(core, now);
        self.fill_appends(core);
        self.send_commit(core, now);
    }

    /// Whether `fill_messages` would send anything.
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

    /// Once an entry of its own is committed; until then earlier leaders may have committed more than
    /// this one knows of (section 8).
    pub(super) fn may_read(&self, core: &Core) -> bool {
        core.log.committed() >= self.no_op
    }

    fn begin_round(&mut self, core: &mut Core, now: Instant) {
        let committed = core.log.committed();
        let read_index = self.may_read(core).then_some(committed);
        let round = self.rounds.begin(now, read_index);
        if now >= self.judgement_deadline {
            self.judgement_deadline = now + core.config.heartbeat;
            // A round trip may take as long as a heartbeat.
            let [oldest, before, last] = self.committed_before;
            self.committed_before = [before, last, committed];
            self.progress.values_mut().for_each(|progress| progress.note_whether_ready(oldest));
        }
        self.heartbeat_deadline = now + core.config.heartbeat;
        for (id, progress) in &mut self.progress {
            let commit = committed.min(progress.match_index());
            progress.sent_commit = progress.sent_commit.max(commit);
            progress.on_heartbeat(&core.config, now, round);
            let heartbeat = Heartbeat { term: core.term(), commit, round };
            core.outbox.send(*id, Message::Heartbeat(heartbeat));
        }
        self.confirm_rounds(core); // a leader without followers is a majority
    }

    fn wants_append(core: &Core, progress: &Progress) -> bool {
        let has_entries = progress.next_index() <= last_for(core, progress);
        let is_probe = matches!(progress.state(), ProgressState::Probe { .. });
        progress.may_have_lost || (may_send(core, progress) && (has_entries || is_probe))
    }

    /// At most one AppendEntries for each follower and turn, with all that fits; the rest follows
    /// within the follower's [window](super::window).
    fn fill_appends(&mut self, core: &mut Core) {
        for (id, progress) in &mut self.progress {
            if !Self::wants_append(core, progress) {
                continue;
            }
            let prev_log_index = progress.next_index().prev();
            let Some(prev_log_term) = core.log.term_at(prev_log_index) else {
                let snapshot =
                    core.durable.snapshot.as_ref().expect("only what a snapshot has is not in the log");
                progress.begin_snapshot(snapshot.index);
                continue;
            };
            let mut entries = match may_send(core, progress) {
                true => core.log.entries_from(progress.next_index(), progress.window.available(&core.config)),
                false => Vec::new(), // only to find out whether the full window was lost
            };
            if !progress.is_voter {
                entries.retain(|entry| entry.index <= core.log.committed());
            }
            let bytes = entries.iter().map(|entry| entry.encoded().len()).sum();
            let last_index = prev_log_index.plus(entries.len() as u64);
            let leader_commit = core.log.committed();
            let term = core.term();
            progress.on_sent(last_index, bytes);
            progress.sent_commit = progress.sent_commit.max(leader_commit.min(last_index));
            let append = AppendEntries { term, prev_log_index, prev_log_term, entries, leader_commit };
            core.outbox.send(*id, Message::AppendEntries(append));
        }
    }

    /// Who takes nothing of its snapshot is sent the last one, if it comes back: so an older one need not be kept.
    fn renew_snapshots(&mut self, core: &Core, now: Instant) {
        let Some(last) = &core.durable.snapshot else { return };
        for progress in self.progress.values_mut() {
            let is_older =
                matches!(progress.state(), ProgressState::Snapshot { index, .. } if index < last.index);
            if is_older && !progress.is_moving(&core.config, now) {
                progress.begin_snapshot(last.index);
            }
        }
    }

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
                if progress.on_match(match_index) {
                    self.advance_commit(core, now);
                    self.continue_transfer(core, now);
                }
            }
            AppendResult::Conflict { prev_log_index, hint_index, hint_term }
                if prev_log_index <= last_index =>
            {
                let hint = Position { index: hint_index, term: hint_term };
                // Nothing is known of what lies below the log's base: a snapshot must go there.
                let next_index = match hint_index < core.log.base().index {
                    true => hint_index.next(),
                    false => core.log.last_possible_match(hint).index.next(),
                };
                progress.on_conflict(prev_log_index, next_index);
            }
            _ => core.violation(from, "an acknowledgement of what was never sent"),
        }
    }

    /// A follower tells how far it is with a snapshot. It matches up to its index when it is
    /// installed durably, and not before.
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
                core.outbox.pass_to_caller(SnapshotInput::Response(from, message))
            }
            InstallResult::Installed if message.snapshot.index <= core.log.committed() => {
                if progress.on_match(message.snapshot.index) {
                    self.advance_commit(core, now);
                    self.continue_transfer(core, now);
                }
            }
            InstallResult::Installed => core.violation(from, "a snapshot that was never sent"),
        }
    }

    /// The followers to whom a snapshot is to be sent.
    pub(super) fn snapshot_receivers(&self, core: &Core) -> impl Iterator<Item = SnapshotReceiver> {
        self.progress.iter().filter_map(|(id, progress)| match progress.state() {
            ProgressState::Snapshot { index, .. } => Some(SnapshotReceiver {
                id: *id,
                at_least: index,
                is_linked: core.links.contains(id),
                window_bytes: progress.window.width(),
            }),
            _ => None,
        })
    }

    /// So many bytes of its snapshot are under way to a follower.
    pub(super) fn on_chunks(&mut self, to: Member, bytes: usize) {
        if let Some(progress) = self.progress.get_mut(&to) {
            progress.on_chunks(bytes);
        }
    }

    /// How far each follower has come with what is committed. What it acknowledged beyond, it may yet
    /// have to give up.
    pub(super) fn acknowledged(&self, core: &Core) -> impl Iterator<Item = (Member, LogIndex)> {
        let committed = core.log.committed();
        self.progress.iter().map(move |(id, progress)| (*id, progress.match_index().min(committed)))
    }

    /// The lowest index that a follower is known to have, or will have by the snapshot that is being sent:
    /// the entries after it are still wanted. Who takes nothing does not count.
    pub(super) fn wanted_after(&self, core: &Core, now: Instant) -> LogIndex {
        let moving = self.progress.values().filter(|progress| progress.is_moving(&core.config, now));
        let after = moving.map(|progress| match progress.state() {
            ProgressState::Snapshot { index, .. } => index,
            _ => progress.match_index(),
        });
        after.min().unwrap_or(core.log.last_index())
    }

    pub(super) fn on_heartbeat_response(
        &mut self,
        core: &mut Core,
        now: Instant,
        from: Member,
        message: HeartbeatResponse,
    ) {
        if message.round == 0 {
            return; // an answer to a heartbeat of an earlier term
        }
        if message.round > self.rounds.current() {
            core.violation(from, "an answer to a round that never began");
            return;
        }
        let Some(progress) = self.progress.get_mut(&from) else { return };
        progress.acked_round = progress.acked_round.max(message.round);
        progress.heard_at = self.rounds.begun_at(message.round).unwrap_or_default().max(progress.heard_at);
        progress.seen_at = now;
        progress.window.on_heartbeat_answered(&core.config, now, message.round);
        progress.on_heard(last_for(core, progress));
        self.confirm_rounds(core);
    }

    fn confirm_rounds(&mut self, core: &mut Core) {
        let acked = self.voters().map(|progress| progress.acked_round);
        let reached = quorum::reached(acked.chain([self.rounds.current()]));
        for (read_index, reader) in self.rounds.confirm(reached) {
            self.respond_to_read(core, read_index, reader);
        }
    }

    fn respond_to_read(&mut self, core: &mut Core, read_index: LogIndex, reader: ReadOrigin) {
        match reader {
            ReadOrigin::Local { batch } => core.reads.push(ReadState { batch, read_index: Some(read_index) }),
            ReadOrigin::Remote { follower, request } => {
                let term = core.term();
                let response = ReadIndexResponse { term, request, read_index: Some(read_index) };
                core.outbox.send(follower, Message::ReadIndexResponse(response));
                if let Some(progress) = self.progress.get_mut(&follower) {
                    progress.read_index = read_index;
                }
            }
        }
    }

    /// A follower's reads (thesis 6.4, last paragraph).
    pub(super) fn on_read_index(&mut self, from: Member, message: ReadIndex) {
        self.rounds.register(ReadOrigin::Remote { follower: from, request: message.request });
    }

    /// This node's own reads.
    pub(super) fn read_index(&mut self, batch: u64) {
        self.rounds.register(ReadOrigin::Local { batch });
    }

    /// "If there exists an N such that N > commitIndex, a majority of matchIndex[i] ≥ N, and
    /// log[N].term == currentTerm: set commitIndex = N" (Figure 2, sections 5.3 and 5.4). This
    /// node counts with what is on its own disk.
    pub(super) fn advance_commit(&mut self, core: &mut Core, now: Instant) {
        let matched = self.voters().map(Progress::match_index);
        let reached = quorum::reached(matched.chain([core.log.stable()]));
        if reached <= core.log.committed() || !may_commit(core, reached) {
            return;
        }
        let configured = core.log.configuration_version();
        core.commit_to(reached);
        if core.log.configuration_version() != configured {
            self.follow_configuration(core, now);
        }
        self.commit_deadline = now + core.config.commit_delay();
        if let Some(timeline) = self.timeline.take() {
            core.events.push(RaftEvent::Elected { term: core.term(), timeline, committed: now });
        }
    }

    /// Tells followers what they would not [hear soon](owed_commit) otherwise. The heartbeats are of no
    /// round: they ask for no answer.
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

    /// A round begins at once: over links that flap, the next heartbeat due may find none again, and
    /// a leader that is followed would give way for want of answers. If the link replaces another one, an
    /// order to campaign may have been lost with that.
    pub(super) fn on_link_up(&mut self, core: &mut Core, now: Instant, peer: Member) {
        self.heartbeat_deadline = self.heartbeat_deadline.min(now);
        if let Some(progress) = self.progress.get_mut(&peer) {
            progress.on_link_up(&core.config, now);
        }
        if self.has_ordered(peer) {
            core.outbox.send(peer, Message::TimeoutNow(TimeoutNow { term: core.term() }));
        }
    }

    /// What was under way may be lost. A hand-over to this peer is over: unless its order was
    /// confirmed it cannot win, and if it was, this node hears the new term soon.
    pub(super) fn on_link_down(&mut self, peer: Member) {
        if let Some(progress) = self.progress.get_mut(&peer) {
            progress.on_link_down();
        }
        if self.transfer.is_some_and(|transfer| transfer.to() == peer) {
            self.transfer = None;
        }
    }

    /// The process of a follower is dead.
    pub(super) fn on_peer_dead(&mut self, peer: Member) {
        if let Some(progress) = self.progress.get_mut(&peer) {
            progress.on_dead();
        }
    }

    /// Bytes of entries under way to the follower to whom most are.
    pub(super) fn in_flight_bytes(&self) -> usize {
        self.progress.values().map(|progress| progress.window.in_flight_bytes()).max().unwrap_or(0)
    }

    pub(super) fn counted_of(&self, peer: Member) -> Option<(LogIndex, u64)> {
        self.progress.get(&peer).map(|progress| (progress.match_index(), progress.acked_round))
    }

    /// Leadership is over: whoever waits for a read index must ask again.
    pub(super) fn give_way(self, core: &mut Core) {
        let term = core.term();
        core.events.push(RaftEvent::SteppingDown { from: self.term, to: term });
        for reader in self.rounds.abandon() {
            match reader {
                ReadOrigin::Local { batch } => core.reads.push(ReadState { batch, read_index: None }),
                ReadOrigin::Remote { follower, request } => {
                    let response = ReadIndexResponse { term, request, read_index: None };
                    core.speak(follower, Message::ReadIndexResponse(response));
                }
            }
        }
    }
}

/// Entries of earlier terms are committed by one of this term only (Figure 8).
fn may_commit(core: &Core, index: LogIndex) -> bool {
    core.log.term_at(index) == Some(core.term())
}

/// The last entry that may be sent to a member: to one that does not vote, the last that is committed.
fn last_for(core: &Core, progress: &Progress) -> LogIndex {
    if progress.is_voter { core.log.last_index() } else { core.log.committed() }
}

/// Whether the next entries may be sent within the follower's window.
fn may_send(core: &Core, progress: &Progress) -> bool {
    let entry = core.log.entry(progress.next_index());
    progress.may_send(&core.config, entry.map_or(0, |entry| entry.encoded().len()))
}

/// The commit index that a follower must be told by a message of its own, as far as it is known to match.
/// Its reads wait for it, or it `is_due`: as long as puts follow each other closely, the entries of
/// the next tell what became of the last, and each costs the leader and its followers a message less.
fn owed_commit(core: &Core, progress: &Progress, is_due: bool) -> Option<LogIndex> {
    let commit = core.log.committed().min(progress.match_index());
    let has_waiting_reads = progress.sent_commit < progress.read_index;
    let is_owed = has_waiting_reads || (is_due && progress.window.is_empty());
    (is_owed && commit > progress.sent_commit).then_some(commit)
}
