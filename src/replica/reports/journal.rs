//! Keeps this node's [`Journal`], which `kv_client events` reads. [`EventLog`] passes it the
//! events that it logs.
//!
//! [`EventLog`]: super::event_log::EventLog

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::Receiver;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LogIndex, NodeId, Term};
use kvstore_protocol::client::journal::{
    Action, Fact, Journal, JournalRequest, Record, Topic, VacancyCause,
};
use kvstore_protocol::client::{MemberNames, RequestResult, Warning, WarningKind};
use kvstore_raft::{Cause, Raft, RaftEvent, StepDown};
use kvstore_storage::Storage;
use kvstore_wire::entry::Member;

use crate::replica::leadership::{Slowness, describe_contact};
use crate::replica::membership::Membership;
use crate::replica::transport::{ClientConnection, Transport, busy};

/// The names of former members are forgotten when the journal has more names than this.
const MAX_NAMES: usize = 64;
/// The most reads of the journal in one turn. Each copies and encodes the whole journal.
const MAX_READS_PER_TURN: usize = 4;
/// If a leader exits within this time of a transfer, its shutdown is taken to be the cause.
const EXIT_AFTER_TRANSFER: Duration = Duration::from_secs(5);

/// A leader and its term.
#[derive(Clone, Copy)]
struct Leadership {
    leader: NodeId,
    term: Term,
}

/// A warning that has begun, and has not ended.
struct OpenWarning {
    warning: Warning,
    began_unix_ms: u64,
    /// Whether to record the beginning again if the warning lasts. Either it has become worse, or
    /// this node has restarted, and a reader may have concluded that it ended in the meantime.
    needs_repeat: bool,
}

/// Turns this node's observations into records.
///
/// Invariant: the journal has at most [`Topic::CAPACITY`] records of each topic.
#[derive(Default)]
pub(crate) struct Recorder {
    journal: Journal,
    /// A number that increases with each change of `journal`.
    version: u64,
    /// The wall-clock time of [`Instant::ZERO`], since the Unix epoch.
    unix_origin: Duration,
    /// The term when this process started, or `None` if its log was empty.
    recovered_term: Option<Term>,
    /// The latest leader that this process has known, and the one before it.
    latest: Option<Leadership>,
    previous: Option<Leadership>,
    /// The last leader that asked this node to take over, and when it did so.
    predecessor: Option<(Leadership, Instant)>,
    /// The term and the target of this leader's last transfer, and its cause.
    transfer: Option<(Term, Member, VacancyCause)>,
    /// The end and the length of the last pause that was long enough to cause an election.
    stall: Option<(Instant, Duration)>,
    is_stopping: bool,
    /// The warnings whose beginning is recorded, and whose end is not.
    warnings: BTreeMap<(WarningKind, NodeId), OpenWarning>,
    /// The kinds and members of the warnings at the previous check.
    last_checked: BTreeSet<(WarningKind, NodeId)>,
    /// The number of reads of the journal in this turn.
    reads: usize,
    /// The requests of this turn with their users. They are recorded at the end of the turn,
    /// because only the transport knows the clients' addresses.
    requests: Vec<(Action, Term, ClientConnection, Option<String>)>,
}

impl Recorder {
    pub(crate) fn new(raft: &Raft) -> Self {
        let has_log = raft.log().last_index() > LogIndex::ZERO;
        Self { recovered_term: has_log.then(|| raft.term()), ..Self::default() }
    }

    /// Returns the names of the current members and of recent former ones.
    pub(crate) fn names(&self) -> &MemberNames {
        &self.journal.names
    }

    /// Records the names of the `current` members.
    pub(crate) fn set_names(&mut self, current: MemberNames) {
        let mut names = self.journal.names.clone();
        names.extend(&current);
        if names != self.journal.names {
            self.journal.names = if names.len() > MAX_NAMES { current } else { names };
            self.version += 1;
        }
    }

    /// Adds a record about `term`. If the journal already has the maximum number of records of that
    /// topic, drops the oldest of them.
    pub(crate) fn add(&mut self, now: Instant, term: Term, fact: Fact) {
        self.push(Record { unix_ms: self.unix_ms(now), term, fact });
    }

    fn unix_ms(&self, now: Instant) -> u64 {
        (self.unix_origin + now.since(Instant::ZERO)).as_millis() as u64
    }

    /// Returns the time of day in milliseconds since the Unix epoch, or 0 if no wall clock is set.
    pub(crate) fn time_of_day(&self, now: Instant) -> u64 {
        if self.unix_origin.is_zero() { 0 } else { self.unix_ms(now) }
    }

    fn push(&mut self, new: Record) {
        let records = &mut self.journal.records;
        let is_same_topic = |record: &Record| record.fact.topic() == new.fact.topic();
        if records.iter().filter(|record| is_same_topic(record)).count() >= Topic::CAPACITY
            && let Some(oldest) = records.iter().position(is_same_topic)
        {
            records.remove(oldest);
        }
        records.push(new);
        self.version += 1;
    }

    /// Records the warnings that have begun or ended, by comparing `current` with those of earlier
    /// calls.
    ///
    /// Until the node has caught up after its start, its data is outdated. It therefore records
    /// neither that the store is full, nor that any warning has ended.
    fn on_warnings(&mut self, now: Instant, term: Term, current: Vec<Warning>, is_caught_up: bool) {
        let mut found: BTreeMap<_, Warning> = BTreeMap::new();
        for warning in current.into_iter().filter(|it| is_caught_up || !it.kind.is_of_cluster()) {
            found
                .entry((warning.kind, warning.member))
                .and_modify(|first| first.message += &format!("; {}", warning.message))
                .or_insert(warning);
        }
        let has_ended = |key: &_, _: &mut _| is_caught_up && !found.contains_key(key);
        for (_, open) in Vec::from_iter(self.warnings.extract_if(.., has_ended)) {
            // Readers sort the records by time, and the clock may have been set back.
            let unix_ms = self.unix_ms(now).max(open.began_unix_ms);
            let fact = Fact::Warned { warning: open.warning, has_ended: true };
            self.push(Record { unix_ms, term, fact });
        }
        let previous = std::mem::replace(&mut self.last_checked, found.keys().copied().collect());
        for (key, warning) in found {
            // Every election and every start has a moment without a leader or a connection. Record
            // these warnings only if two checks in a row find them.
            let may_be_brief = matches!(key.0, WarningKind::NoLeader | WarningKind::Unreachable);
            let is_new = self.warnings.get(&key).is_none_or(|open| open.needs_repeat);
            if is_new && (!may_be_brief || previous.contains(&key)) {
                let began_unix_ms = self.unix_ms(now);
                let open =
                    OpenWarning { warning: warning.clone(), began_unix_ms, needs_repeat: false };
                self.warnings.insert(key, open);
                self.add(now, term, Fact::Warned { warning, has_ended: false });
            }
        }
    }

    /// Continues the `journal` of an earlier process, including the warnings that had not ended.
    fn resume(&mut self, journal: Journal) {
        for record in &journal.records {
            if let Fact::Warned { warning, has_ended } = &record.fact {
                let key = (warning.kind, warning.member);
                if *has_ended {
                    self.warnings.remove(&key);
                } else {
                    let (warning, began_unix_ms) = (warning.clone(), record.unix_ms);
                    let open = OpenWarning { warning, began_unix_ms, needs_repeat: true };
                    self.warnings.insert(key, open);
                }
            }
        }
        self.journal = journal;
    }

    /// Notes that `client` has requested `action` in `term`, as `user`.
    pub(crate) fn on_request(
        &mut self,
        action: Action,
        term: Term,
        client: ClientConnection,
        user: Option<String>,
    ) {
        self.requests.push((action, term, client, user));
    }

    /// Serves a request about the journal in `term`, which `user` is permitted to make.
    pub(crate) fn serve(
        &mut self,
        now: Instant,
        term: Term,
        request: JournalRequest,
        user: Option<String>,
    ) -> RequestResult<Journal> {
        match request {
            JournalRequest::Read | JournalRequest::ReadAs { .. }
                if self.reads == MAX_READS_PER_TURN =>
            {
                Err(busy("too many clients are reading the journal"))
            }
            JournalRequest::Read | JournalRequest::ReadAs { .. } => {
                self.reads += 1;
                Ok(self.journal.clone())
            }
            JournalRequest::ReportCaller { action, address } => {
                let address = Some(address);
                self.add(now, term, Fact::Requested { action, user, address, is_reported: true });
                Ok(Journal::default())
            }
        }
    }

    /// Records this turn's requests with the addresses of their clients, and resets the count of
    /// journal reads.
    pub(crate) fn end_turn(&mut self, now: Instant, transport: &dyn Transport) {
        self.reads = 0;
        for (action, term, client, user) in std::mem::take(&mut self.requests) {
            let is_relayed = client == ClientConnection::RELAY;
            let address = if is_relayed { None } else { transport.client_address(client) };
            self.add(now, term, Fact::Requested { action, user, address, is_reported: false });
        }
    }

    /// States why `raft` has just begun to transfer its leadership. The cause is recorded only if
    /// the transfer succeeds.
    pub(crate) fn explain_transfer(&mut self, raft: &Raft, cause: VacancyCause) {
        self.transfer = raft.status().transferring_to().map(|to| (raft.term(), to, cause));
    }

    /// Notes that this process was paused or blocked for `length`, until `now`.
    pub(crate) fn on_stalled(&mut self, now: Instant, length: Duration, raft: &Raft) {
        if length >= raft.config().election_min {
            self.stall = Some((now, length));
        }
    }

    /// Records that a graceful shutdown begins.
    pub(crate) fn on_stopping(&mut self, now: Instant, raft: &Raft) {
        self.is_stopping = true;
        self.add(now, raft.term(), Fact::Stopping);
        // Record the end of leadership now, because a leader without a successor exits without
        // stepping down.
        if raft.is_leader() {
            let lost = Leadership { leader: raft.member().id, term: raft.term() };
            self.add_vacancy(now, lost, VacancyCause::ShutDown);
        }
    }

    /// Records that the process of `peer` is gone, if that explains an election. Call it before
    /// Raft forgets that leader.
    pub(crate) fn on_peer_dead(&mut self, now: Instant, peer: Member, raft: &Raft) {
        if raft.leader() == Some(peer) {
            let lost = Leadership { leader: peer.id, term: raft.term() };
            self.add_vacancy(now, lost, VacancyCause::Crashed);
        } else if let Some((lost, at)) = self.predecessor.take_if(|(old, _)| old.leader == peer.id)
            && now.since(at) < EXIT_AFTER_TRANSFER
        {
            self.add_vacancy(now, lost, VacancyCause::Exited);
        }
    }

    /// Records what `event` shows about an election or its cause.
    pub(crate) fn on_raft_event(&mut self, now: Instant, event: RaftEvent, raft: &Raft) {
        let local = raft.member();
        match event {
            RaftEvent::ElectionStarted { cause: Cause::LeadershipTransfer, .. } => {
                self.on_taking_over(now, raft)
            }
            RaftEvent::Won { term } => self.on_leader(now, local, term, raft),
            RaftEvent::NewLeader { leader, term } => self.on_leader(now, leader, term, raft),
            RaftEvent::Elected { timeline, .. } => {
                // Record only a timeout here. The other causes of an election were recorded when
                // they occurred.
                if timeline.cause == Cause::Timeout
                    && let Some(lost) = self.previous.filter(|old| old.leader != local.id)
                {
                    let waited_ms = timeline.noticed.since(timeline.last_heard).as_millis() as u64;
                    self.add_vacancy(now, lost, VacancyCause::Unresponsive(waited_ms));
                }
            }
            RaftEvent::SteppingDown { from, cause, .. } => {
                let cause = self.step_down_cause(now, from, cause, raft);
                self.add_vacancy(now, Leadership { leader: local.id, term: from }, cause);
            }
            RaftEvent::ElectionStarted { .. }
            | RaftEvent::FalseAlarm { .. }
            | RaftEvent::ProtocolViolation { .. } => {}
        }
    }

    /// Records that the leader has asked this node to take over.
    fn on_taking_over(&mut self, now: Instant, raft: &Raft) {
        let Some(lost) = self.latest else { return };
        self.predecessor = Some((lost, now));
        // If the leader is being removed, record that reason here, because the leader's own journal
        // will no longer be available.
        let cause = match raft.log().member_record(lost.leader).and_then(|record| record.goal) {
            Some(_) => VacancyCause::SteppedAside("it was being removed".to_owned()),
            None => VacancyCause::Transferred,
        };
        self.add_vacancy(now, lost, cause);
    }

    /// Records the election of `leader` in `term`, if this node has witnessed it.
    fn on_leader(&mut self, now: Instant, leader: Member, term: Term, raft: &Raft) {
        // A follower can lose its leader and find it again in the same term, which is no election.
        if self.latest.is_some_and(|known| known.term == term) {
            return;
        }
        self.previous = self.latest.replace(Leadership { leader: leader.id, term });
        if self.previous.is_none() {
            // The first leader that this process learns of may have been elected long ago. Record
            // its election only if this process has voted for it.
            if raft.status().hard_state().voted_for != Some(leader)
                || self.recovered_term >= Some(term)
            {
                return;
            }
            let is_new = self.recovered_term.is_none();
            let cause = if is_new { VacancyCause::Bootstrap } else { VacancyCause::Start };
            self.add(now, Term(term.0.saturating_sub(1)), Fact::Vacancy { leader: None, cause });
        }
        let previous = self.previous.map_or(Term::ZERO, |old| old.term);
        self.add(now, term, Fact::Elected { leader: leader.id, previous });
    }

    /// Returns why this node has stopped leading `term`.
    fn step_down_cause(
        &mut self,
        now: Instant,
        term: Term,
        cause: StepDown,
        raft: &Raft,
    ) -> VacancyCause {
        let stall = self.stall.filter(|(end, _)| now.since(*end) <= raft.status().election_max());
        match (cause, stall) {
            (StepDown::Transfer(_), _) if self.is_stopping => VacancyCause::ShutDown,
            (StepDown::Transfer(to), _) => match self.transfer.take() {
                Some((began_in, target, cause)) if (began_in, target) == (term, to) => cause,
                _ => VacancyCause::Transferred,
            },
            (StepDown::Withdrawn, _) => {
                VacancyCause::SteppedAside("it had lost its data directory".to_owned())
            }
            (StepDown::HungDisk(waited), None) => VacancyCause::HungDisk(waited.as_millis() as u64),
            // After a pause of this process, blame the pause: the quorum and the disk only appear
            // to have failed.
            (_, Some((_, length))) => VacancyCause::Stalled(length.as_millis() as u64),
            (StepDown::NoQuorum { responding, others }, None) => {
                VacancyCause::NoQuorum(describe_contact(responding, others))
            }
            (StepDown::HigherTerm, None) => VacancyCause::Deposed,
        }
    }

    fn add_vacancy(&mut self, now: Instant, lost: Leadership, cause: VacancyCause) {
        self.add(now, lost.term, Fact::Vacancy { leader: Some(lost.leader), cause });
    }
}

/// The journal together with its file. Only the server loads and saves the journal, so the
/// simulator's disks never see it.
pub(crate) struct JournalFile<'a> {
    pub(crate) recorder: &'a mut Recorder,
    pub(crate) storage: &'a mut Storage,
    pub(in crate::replica) membership: &'a mut Membership,
    pub(in crate::replica) slowness: &'a mut Slowness,
    pub(crate) raft: &'a Raft,
}

impl JournalFile<'_> {
    /// Loads the journal of earlier processes, and records that this one has started. Call it
    /// before the first turn, after [`set_wall_clock`](Self::set_wall_clock).
    pub(crate) fn open(self, now: Instant) {
        let Self { recorder, storage, membership, raft, .. } = self;
        recorder.resume(storage.read_journal(raft.member().incarnation).unwrap_or_default());
        recorder.set_names(membership.names(raft));
        membership.members.set_names(recorder.names());
        let version = env!("CARGO_PKG_VERSION").to_owned();
        recorder.add(now, raft.term(), Fact::Started { version });
    }

    /// Records which warnings have begun or ended since the last call. To the warnings in `status`,
    /// it adds two that `kv_client status` finds by asking all members: that this node has no
    /// leader, and that a member is unreachable.
    pub(crate) fn check_warnings(
        self,
        now: Instant,
        mut status: Vec<Warning>,
        has_caught_up: bool,
    ) {
        let Self { recorder, membership, slowness, raft, .. } = self;
        for member in slowness.take_worsened() {
            if let Some(open) = recorder.warnings.get_mut(&(WarningKind::Slow, member)) {
                open.needs_repeat = true;
            }
        }
        let (local, names) = (raft.member(), recorder.names());
        let members = raft.log().members();
        if raft.leader().is_none() && !members.is_empty() {
            let message = format!("node {} has no leader", names.label(local.id));
            status.push(Warning { kind: WarningKind::NoLeader, member: local.id, message });
        }
        for member in members {
            if member.id != local.id && !membership.members.is_linked(member) {
                let (peer, node) = (names.label(member.id), names.label(local.id));
                let message = format!("node {peer} is unreachable from node {node}");
                status.push(Warning { kind: WarningKind::Unreachable, member: member.id, message });
            }
        }
        recorder.on_warnings(now, raft.term(), status, has_caught_up);
    }

    /// Sets the wall clock for the journal's timestamps. `unix_time` is the time since the Unix
    /// epoch at `now`.
    pub(crate) fn set_wall_clock(self, now: Instant, unix_time: Duration) {
        self.recorder.unix_origin = unix_time.saturating_sub(now.since(Instant::ZERO));
    }

    /// Returns a number that increases whenever the journal changes.
    pub(crate) fn version(self) -> u64 {
        self.recorder.version
    }

    /// Begins to save the journal. The returned channel disconnects when the attempt has ended.
    pub(crate) fn save(self) -> Receiver<()> {
        self.storage.save_journal(self.raft.member().incarnation, self.recorder.journal.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_user_changes_displaces_only_older_user_changes() {
        let mut recorder = Recorder::default();
        let election = Fact::Elected { leader: NodeId(1), previous: Term::ZERO };
        let change = |index: usize| {
            let action = Action::ChangeUsers(LogIndex(index as u64));
            Fact::Done { action, message: String::new(), user: None, member: None }
        };
        recorder.add(Instant::ZERO, Term(1), election.clone());
        for index in 0..3 * Topic::CAPACITY {
            recorder.add(Instant::ZERO, Term(1), change(index));
        }
        let kept = Vec::from_iter(recorder.journal.records.into_iter().map(|record| record.fact));
        let latest = (2 * Topic::CAPACITY..3 * Topic::CAPACITY).map(change);
        assert_eq!(kept, Vec::from_iter([election].into_iter().chain(latest)));
    }

    /// Checks the warnings of these `kinds`, and returns the kinds that begin (`true`) or end.
    fn check(
        recorder: &mut Recorder,
        kinds: &[WarningKind],
        is_caught_up: bool,
    ) -> Vec<(WarningKind, bool)> {
        let warning = |&kind| Warning { kind, member: NodeId(1), message: String::new() };
        let version = recorder.version;
        let current = kinds.iter().map(warning).collect();
        recorder.on_warnings(Instant::ZERO, Term(1), current, is_caught_up);
        let added =
            recorder.journal.records.iter().rev().take((recorder.version - version) as usize);
        let change = |record: &Record| match &record.fact {
            Fact::Warned { warning, has_ended } => (warning.kind, !has_ended),
            other => panic!("{other:?}"),
        };
        added.map(change).collect()
    }

    #[test]
    fn warning_begins_once_in_each_process_and_ends_once() {
        use WarningKind::{Full, NoLeader};
        let mut recorder = Recorder::default();
        assert_eq!(check(&mut recorder, &[Full, NoLeader], true), [(Full, true)]);
        assert_eq!(check(&mut recorder, &[Full, NoLeader], true), [(NoLeader, true)]);
        assert_eq!(check(&mut recorder, &[Full], true), [(NoLeader, false)]);
        let mut restarted = Recorder::default();
        restarted.resume(recorder.journal);
        assert_eq!(check(&mut restarted, &[], false), []);
        assert_eq!(check(&mut restarted, &[Full], true), [(Full, true)]);
        assert_eq!(check(&mut restarted, &[Full], true), []);
        assert_eq!(check(&mut restarted, &[], true), [(Full, false)]);
    }

    #[test]
    fn store_that_was_full_at_its_last_snapshot_is_not_recorded_as_full() {
        assert_eq!(check(&mut Recorder::default(), &[WarningKind::Full], false), []);
    }

    #[test]
    fn warning_does_not_end_before_it_began_if_the_clock_is_set_back() {
        let mut recorder = Recorder { unix_origin: Duration::from_secs(9), ..Recorder::default() };
        check(&mut recorder, &[WarningKind::Slow], true);
        recorder.unix_origin = Duration::ZERO;
        check(&mut recorder, &[], true);
        let times = recorder.journal.records.iter().map(|record| record.unix_ms);
        assert_eq!(Vec::from_iter(times), [9_000, 9_000]);
    }

    #[test]
    fn flapping_warning_displaces_neither_an_election_nor_a_rarer_warning() {
        use WarningKind::{Corrupt, Full, Slow};
        for (rare, flapping) in [(Full, Slow), (Corrupt, Full)] {
            let mut recorder = Recorder::default();
            let election = Fact::Elected { leader: NodeId(1), previous: Term(0) };
            recorder.add(Instant::ZERO, Term(1), election);
            check(&mut recorder, &[rare], true);
            check(&mut recorder, &[], true);
            let before = recorder.journal.records.clone();
            for _ in 0..Topic::CAPACITY {
                check(&mut recorder, &[flapping], true);
                check(&mut recorder, &[], true);
            }
            assert!(recorder.journal.records.starts_with(&before));
            assert_eq!(recorder.journal.records.len(), before.len() + Topic::CAPACITY);
        }
    }
}
