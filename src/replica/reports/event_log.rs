//! Logs one line for each change of Raft role, of a member or of the users, and for a leader's
//! first write. Scripts and tests depend on the wording of these lines. The changes also go into
//! the [journal](super::journal).

use kvstore_core::time::Instant;
use kvstore_core::types::{LogIndex, Term};
use kvstore_process::LineLimit;
use kvstore_protocol::client::MemberNames;
use kvstore_protocol::client::journal::{Action, Fact, VacancyCause};
use kvstore_raft::{Cause, Log, Raft, RaftEvent, StepDown};

use super::counters::Counters;
use super::journal::Recorder;
use crate::replica::leadership::describe_contact;
use crate::replica::membership::{ChangeLog, Membership};
use crate::replica::snapshots::StartedDownload;
use crate::replica::users::audit;

/// Returns the term of the entry at `index`, or `None` if this node has applied that entry late,
/// while it was catching up. See `CatchUp::timely_after`.
fn timely_term(index: LogIndex, timely_after: Option<LogIndex>, log: &Log) -> Option<Term> {
    log.term_at(index).filter(|_| timely_after.is_some_and(|after| after < index))
}

/// Logs and counts Raft's events.
pub(crate) struct EventLog {
    /// When this process started.
    pub(crate) started: Instant,
    violation_lines: LineLimit,
    /// The Raft events from the last turn of the event loop.
    pub(crate) events: Vec<RaftEvent>,
    members: ChangeLog,
    pub(crate) recorder: Recorder,
    /// The version of the configuration from which `recorder` has the members' names.
    named_version: Option<u64>,
    /// The last term in which this node has committed a client's write as the leader.
    written_term: Term,
    /// The index and kind of the first write in `written_term`, kept until the turn ends. Its log
    /// line must follow the line `elected leader`, which may be due in the same turn.
    first_write: Option<(LogIndex, &'static str)>,
}

impl EventLog {
    pub(crate) fn new(now: Instant, raft: &Raft) -> Self {
        Self {
            started: now,
            violation_lines: LineLimit::default(),
            events: Vec::new(),
            members: ChangeLog::new(raft.log()),
            recorder: Recorder::new(raft),
            named_version: None,
            written_term: Term::ZERO,
            first_write: None,
        }
    }

    /// Notes that this node has applied a write that it proposed in the current `term`, so that the
    /// term's first write can be logged. `kind` returns the kind of the client's request, and is
    /// called only until one write of that term has been logged.
    pub(crate) fn on_written(
        &mut self,
        index: LogIndex,
        term: Term,
        kind: impl FnOnce() -> Option<&'static str>,
    ) {
        if self.written_term < term
            && let Some(kind) = kind()
        {
            self.written_term = term;
            self.first_write = Some((index, kind));
        }
    }

    /// Logs a change of the users or roles that the entry at `index` has just made.
    pub(crate) fn on_users_changed(
        &mut self,
        now: Instant,
        index: LogIndex,
        change: audit::Change,
        timely_after: Option<LogIndex>,
        log: &Log,
    ) {
        if !self.members.is_new(index, log) {
            return;
        }
        log::info!("{change} index={index}");
        if let Some(term) = timely_term(index, timely_after, log) {
            let audit::Change { message, user, .. } = change;
            let action = Action::ChangeUsers(index);
            self.recorder.add(now, term, Fact::Done { action, message, user, member: None });
        }
    }

    /// Logs that a client has begun to receive a snapshot in `term`.
    pub(crate) fn on_download(&mut self, now: Instant, term: Term, download: StartedDownload) {
        let StartedDownload { export, client, user } = download;
        let message = "snapshot download started".to_owned();
        log::info!("{message} by={} index={}", audit::quote_user(user.as_deref()), export.index);
        let action = Action::Download(export);
        self.recorder.add(
            now,
            term,
            Fact::Done { action, message, user: user.clone(), member: None },
        );
        self.recorder.on_request(action, term, client, user);
    }

    /// States why this leader has decided to transfer its leadership. Call it once `raft` has begun
    /// the transfer. `reason` completes "node 1 transferred leadership because".
    pub(crate) fn explain_transfer(&mut self, raft: &Raft, reason: String) {
        self.recorder.explain_transfer(raft, VacancyCause::SteppedAside(reason));
    }

    /// Takes this turn's events from Raft, logs them, and updates `counters`.
    pub(crate) fn record(
        &mut self,
        now: Instant,
        raft: &mut Raft,
        membership: &mut Membership,
        counters: &mut Counters,
        timely_after: Option<LogIndex>,
    ) {
        let version = Some(raft.log().configuration_version());
        if std::mem::replace(&mut self.named_version, version) != version {
            self.recorder.set_names(membership.names(raft));
            membership.members.set_names(self.recorder.names());
        }
        let names = &membership.members.names;
        self.members.record(raft.log(), names, |index, member, message| {
            if let Some(term) = timely_term(index, timely_after, raft.log()) {
                let action = Action::ChangeMembers(index);
                let fact = Fact::Done { action, message, user: None, member: Some(member) };
                self.recorder.add(now, term, fact);
            }
        });
        let id = raft.member();
        self.events = raft.take_events();
        for &event in &self.events {
            self.recorder.on_raft_event(now, event, raft);
            let port = membership.members.port(id, raft);
            let name = names.log_field(id.id);
            match event {
                RaftEvent::ElectionStarted { term, cause } => {
                    let cause = cause.as_str();
                    *counters.elections.entry(cause).or_default() += 1;
                    log::info!(
                        "election started id={id} port={port} term={term} cause=\"{cause}\"{name}"
                    );
                }
                RaftEvent::Won { .. } => {}
                RaftEvent::Elected { term, timeline, committed } => {
                    counters.leader_changes += 1;
                    let steps = timeline.steps(committed);
                    let [noticed, won, committed] = steps.map(|step| step.as_secs_f64() * 1e3);
                    let since = match timeline.cause {
                        Cause::Bootstrap => "the bootstrap",
                        _ if timeline.last_heard == self.started => "this node started",
                        _ => {
                            counters.on_failover(steps);
                            "the old leader's last message"
                        }
                    };
                    log::info!(
                        "elected leader id={id} port={port} term={term} cause=\"{}\"{name}: \
                         serving {committed:.1} ms after {since} (the election began at \
                         {noticed:.1} ms and was won at {won:.1} ms)",
                        timeline.cause.as_str()
                    );
                }
                RaftEvent::NewLeader { leader, term } => {
                    counters.leader_changes += 1;
                    let port = membership.members.port(leader, raft);
                    let name = names.log_field(leader.id);
                    log::info!("new leader id={leader} port={port} term={term}{name}");
                }
                RaftEvent::SteppingDown { from, to, cause } => {
                    let cause = describe_step_down(cause, names);
                    log::info!(
                        "stepping down id={id} port={port} term={from} new_term={to} \
                         cause=\"{cause}\"{name}"
                    );
                }
                RaftEvent::FalseAlarm { leader, silence, memory } => log::info!(
                    "node {} seemed frozen, but responded after {} ms; for the next {} s, this \
                     node waits longer for an unresponsive leader",
                    names.label(leader.id),
                    silence.as_millis(),
                    memory.as_secs()
                ),
                // Rate-limit the log line, because a faulty peer may violate the protocol in every
                // message.
                RaftEvent::ProtocolViolation { .. } if !self.violation_lines.take(now) => {}
                RaftEvent::ProtocolViolation { from, what } => {
                    log::error!(
                        "dropped a message from node {} that violates the protocol: {what}",
                        names.label(from.id)
                    );
                }
            }
        }
        self.log_first_write();
    }

    fn log_first_write(&mut self) {
        if let Some((index, kind)) = self.first_write.take() {
            let term = self.written_term;
            log::info!("first write committed term={term} index={index}: {kind}");
        }
    }
}

fn describe_step_down(cause: StepDown, names: &MemberNames) -> String {
    match cause {
        StepDown::HigherTerm => "higher term".to_owned(),
        StepDown::Transfer(to) => {
            format!("transfer to node {}", names.label(to.id))
        }
        StepDown::NoQuorum { responding, others } => {
            format!("no quorum: {}", describe_contact(responding, others))
        }
        StepDown::HungDisk(_) => "hung disk".to_owned(),
        StepDown::Withdrawn => "lost data directory".to_owned(),
    }
}
