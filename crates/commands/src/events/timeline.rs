//! Merges the members' journals into one timeline.
//!
//! Several members record the same election or change. The term or the log index identifies it, and
//! the earliest record gives its time, because a member that was cut off learns of it late.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use kvstore_cli::status_json::warning_kind;
use kvstore_core::types::{LogIndex, NodeId, Term};
use kvstore_protocol::client::journal::{Action, Fact, Journal, Record, VacancyCause};
use kvstore_protocol::client::{MemberNames, Warning, WarningKind};

/// A gateway's report of a request is matched with a leadership transfer or a download only if
/// their times differ by at most this many milliseconds. Unlike changes of users or members, those
/// have no log index to match by.
const MAX_REPORT_DELAY_MS: u64 = 10_000;
/// The kind of the event for a lost leader that no election has followed. It is sorted after all
/// other events of its term.
const NO_LEADER: &str = "no_leader";

/// One line of the timeline.
#[derive(Debug, Default)]
pub(super) struct Event {
    pub(super) unix_ms: u64,
    /// The kind of event, as JSON shows it.
    pub(super) kind: &'static str,
    pub(super) term: Term,
    /// The log index of a change of users or members, or of the last entry that a download
    /// includes.
    pub(super) index: Option<LogIndex>,
    /// The member that was elected, lost, started, stopped, downloaded from or warned about.
    pub(super) node: Option<NodeId>,
    /// Why the cluster needed a new leader, or the kind of a warning, as JSON shows it.
    pub(super) cause: Option<&'static str>,
    pub(super) by: Requester,
    pub(super) message: String,
}

/// The client that caused an event, as far as the members know it.
#[derive(Debug, Default)]
pub(super) struct Requester {
    pub(super) user: Option<String>,
    pub(super) address: Option<String>,
    /// The address of the gateway that has reported `address`.
    pub(super) via: Option<String>,
}

impl fmt::Display for Requester {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [&self.user, &self.address].into_iter().flatten().map(String::as_str);
        f.write_str(&Vec::from_iter(parts).join(" at "))?;
        self.via.iter().try_for_each(|via| write!(f, " via {via}"))
    }
}

/// Returns the events in `journals`, oldest first.
pub(super) fn merge(journals: &[(NodeId, Journal)], names: &MemberNames) -> Vec<Event> {
    let mut records = Vec::new();
    for (node, journal) in journals {
        records.extend(journal.records.iter().map(|record| (*node, record)));
    }
    records.sort_by_key(|(_, record)| record.unix_ms);
    let records = Records { records, names };

    // The members' clocks may differ, so the log decides the order of elections and changes.
    let mut ordered = records.elections();
    ordered.extend(records.changes());
    ordered.sort_by_key(|event| (event.term, event.kind == NO_LEADER, event.index));
    let mut local = records.local_events();
    local.extend(records.warnings());
    local.sort_by_key(|event| event.unix_ms);
    let mut local = local.into_iter().peekable();
    let mut events = Vec::new();
    for event in ordered {
        events.extend(std::iter::from_fn(|| local.next_if(|it| it.unix_ms <= event.unix_ms)));
        events.push(event);
    }
    events.extend(local);
    events
}

/// The records of all members, oldest first, each with the member that made it.
struct Records<'a> {
    records: Vec<(NodeId, &'a Record)>,
    names: &'a MemberNames,
}

impl Records<'_> {
    /// Returns one event for each election, and one for the loss of the last leader if no election
    /// has followed it.
    fn elections(&self) -> Vec<Event> {
        let mut elections = BTreeMap::new();
        for (_, record) in &self.records {
            if let Fact::Elected { leader, previous } = record.fact {
                let (_, _, known) =
                    elections.entry(record.term).or_insert((record.unix_ms, leader, previous));
                *known = previous.max(*known);
            }
        }
        let mut events = Vec::new();
        let mut last_term = Term::ZERO;
        for (term, (unix_ms, leader, previous)) in elections {
            events.push(self.election(unix_ms, leader, last_term.max(previous)..term));
            last_term = term;
        }
        if let Some((record, leader, cause)) = self.vacancy(last_term..Term(u64::MAX)) {
            let (code, words) = self.describe(leader, cause);
            events.push(Event {
                kind: NO_LEADER,
                node: leader,
                cause: Some(code),
                message: format!("no later election is recorded: {words}"),
                ..event_at(record)
            });
        }
        events
    }

    /// Returns the event for the election of `leader`. `terms` starts at the previous leader's term
    /// and ends at the term of this election.
    fn election(&self, unix_ms: u64, leader: NodeId, terms: Range<Term>) -> Event {
        let (mut code, mut words) = ("unknown", "no member that responded knows why".to_owned());
        let mut by = Requester::default();
        if let Some((record, lost, cause)) = self.vacancy(terms.clone()) {
            (code, words) = self.describe(lost, cause);
            if let seconds @ 1.. = unix_ms.saturating_sub(record.unix_ms) / 1000 {
                words += &format!(" ({seconds} s earlier)");
            }
            if *cause == VacancyCause::Requested {
                by = self.requester(Action::Transfer(leader), record);
            }
        }
        let (name, term) = (self.names.label(leader), terms.end);
        Event {
            unix_ms,
            kind: "election",
            term,
            index: None,
            node: Some(leader),
            cause: Some(code),
            by,
            message: format!("node {name} was elected in term {term}: {words}"),
        }
    }

    /// Returns the most informative record about the loss of a leader in `terms`, with that leader
    /// and the cause.
    fn vacancy(&self, terms: Range<Term>) -> Option<(&Record, Option<NodeId>, &VacancyCause)> {
        let vacancies = self.records.iter().filter_map(|(_, record)| match &record.fact {
            Fact::Vacancy { leader, cause } if terms.contains(&record.term) => {
                Some((*record, *leader, cause))
            }
            _ => None,
        });
        vacancies.min_by_key(|(_, _, cause)| Reverse(*cause))
    }

    /// Returns the JSON code and the description of why `leader` stopped leading.
    fn describe(&self, leader: Option<NodeId>, cause: &VacancyCause) -> (&'static str, String) {
        use VacancyCause::*;
        let old = leader.map_or("the leader".into(), |id| format!("node {}", self.names.label(id)));
        let transferred = format!("{old} transferred leadership");
        match cause {
            Bootstrap => ("bootstrap", "the cluster was bootstrapped".to_owned()),
            Start => ("start", "the cluster had no leader after a start".to_owned()),
            Deposed => ("deposed", format!("{old} stepped down when another member campaigned")),
            Unresponsive(ms) => ("unresponsive", format!("{old} was unresponsive for {ms} ms")),
            Stalled(ms) => {
                ("unresponsive", format!("{old} was unresponsive for {ms} ms: its process stalled"))
            }
            Crashed => ("crash", format!("{old} crashed or was killed")),
            NoQuorum(contact) => ("no_quorum", format!("{old} lost its quorum: {contact}")),
            HungDisk(ms) => ("hung_disk", format!("{old} had a disk that hung for {ms} ms")),
            Transferred => ("transfer", transferred),
            Requested => ("transfer", format!("{transferred} on request")),
            SteppedAside(reason) => ("transfer", format!("{transferred} because {reason}")),
            Exited => ("shutdown", format!("{transferred} and exited")),
            ShutDown => ("shutdown", format!("{old} shut down")),
        }
    }

    /// Returns one event for each change of the users or the members.
    fn changes(&self) -> Vec<Event> {
        let mut events = Vec::new();
        let mut recorded_by = BTreeMap::new();
        for (node, record) in &self.records {
            let Fact::Done { action, message, user, member } = &record.fact else { continue };
            let (kind, index) = match *action {
                Action::ChangeUsers(index) => ("users", index),
                Action::ChangeMembers(index) => ("members", index),
                Action::Transfer(_) | Action::Download(_) => continue,
            };
            // One log entry can produce several records on each member. Use only those of the first
            // member that applied the entry.
            if recorded_by.entry(index).or_insert(node) != &node {
                continue;
            }
            let mut by = self.requester(*action, record);
            by.user = user.clone().or(by.user);
            let name = member.map_or_default(|id| self.names.log_field(id));
            let message = format!("{message}{name}");
            events.push(Event { kind, index: Some(index), by, message, ..event_at(record) });
        }
        events
    }

    /// Returns the events that only one member records, oldest first.
    fn local_events(&self) -> Vec<Event> {
        let event = |&(node, record): &(NodeId, &Record)| {
            let name = self.names.label(node);
            let event = Event { node: Some(node), ..event_at(record) };
            Some(match &record.fact {
                Fact::Started { version } => {
                    let message = format!("node {name} started with release {version}");
                    Event { kind: "start", message, ..event }
                }
                Fact::Stopping => {
                    let message = format!("node {name} began to shut down");
                    Event { kind: "shutdown", message, ..event }
                }
                Fact::Done { action: action @ Action::Download(export), message, .. } => Event {
                    kind: "download",
                    index: Some(export.index),
                    by: self.requester(*action, record),
                    message: format!("{message} on node {name}"),
                    ..event
                },
                _ => return None,
            })
        };
        self.records.iter().filter_map(event).collect()
    }

    /// Returns an event when the first member raised a warning, and one when the last member
    /// cleared it. Each record of slowness gets an event, because each has another measurement.
    fn warnings(&self) -> Vec<Event> {
        let mut open: BTreeMap<_, (u64, &Warning, BTreeSet<NodeId>)> = BTreeMap::new();
        let mut events = Vec::new();
        for (at, &(node, record)) in self.records.iter().enumerate() {
            let Fact::Warned { warning, has_ended } = &record.fact else { continue };
            let subject = subject_of(warning);
            let cause = Some(warning_kind(warning.kind));
            let event = Event { node: subject.1, cause, ..event_at(record) };
            if !has_ended {
                let (_, _, observers) =
                    open.entry(subject).or_insert((record.unix_ms, warning, BTreeSet::new()));
                if observers.is_empty() || warning.kind == WarningKind::Slow {
                    let message = format!("warning: {}", self.text_of(warning));
                    events.push(Event { kind: "warning", message, ..event });
                }
                observers.insert(node);
            } else if let Some((began_ms, first, observers)) = open.get_mut(&subject)
                && observers.remove(&node)
            {
                observers.retain(|other| !self.is_down(at, *other));
                if observers.is_empty() {
                    let seconds = (record.unix_ms - *began_ms).div_ceil(1000);
                    // Keep only the part of the message before the colon, because the advice after
                    // it no longer applies.
                    let text = self.text_of(first);
                    let problem = text.split(": ").next().unwrap_or_default();
                    let message = format!("ended after {seconds} s: {problem}");
                    events.push(Event { kind: "warning_ended", message, ..event });
                    open.remove(&subject);
                }
            }
        }
        events
    }

    /// Returns a warning's message, with its member's id replaced by that member's name. A message
    /// contains the id if it was recorded before the member had published its name.
    fn text_of(&self, Warning { member, message, .. }: &Warning) -> String {
        message.replace(&format!("node {member} "), &format!("node {} ", self.names.label(*member)))
    }

    /// Returns whether `node` may have been down at the time of the record at index `at`, because
    /// its next record is a start. If that node still sees a warning after the start, it records
    /// the beginning again.
    fn is_down(&self, at: usize, node: NodeId) -> bool {
        let next = self.records[at..].iter().find(|(other, _)| *other == node);
        next.is_some_and(|(_, record)| matches!(record.fact, Fact::Started { .. }))
    }

    /// Returns the client that requested `action`, whose success is in the record `done`.
    fn requester(&self, action: Action, done: &Record) -> Requester {
        let has_index = matches!(action, Action::ChangeUsers(_) | Action::ChangeMembers(_));
        let delay = |record: &Record| record.unix_ms.abs_diff(done.unix_ms);
        let closest = |wants_report: bool| {
            let requests = self.records.iter().filter_map(|(_, record)| {
                let Fact::Requested { action: other, user, address, is_reported } = &record.fact
                else {
                    return None;
                };
                // Match a node's record of a request by term too. A leader records a request before
                // it is committed, and a later leader may use the same index for another entry.
                let is_match = match is_reported {
                    false => record.term == done.term,
                    true => has_index || delay(record) <= MAX_REPORT_DELAY_MS,
                };
                (*other == action && *is_reported == wants_report && is_match)
                    .then(|| (delay(record), user.clone(), address.clone()))
            });
            requests.min().map(|(_, user, address)| Requester { user, address, via: None })
        };
        match (closest(false), closest(true)) {
            // A gateway's report cannot be verified, so keep the user that the node saw, and show
            // the address that the node saw as `via`.
            (Some(seen), Some(reported)) => {
                Requester { user: seen.user, address: reported.address, via: seen.address }
            }
            (seen, reported) => seen.or(reported).unwrap_or_default(),
        }
    }
}

/// Returns the events from the Unix time `since_ms` on, and the earlier warnings that had not ended
/// by then.
pub(super) fn since(events: Vec<Event>, since_ms: u64) -> Vec<Event> {
    let mut kept: Vec<Event> = Vec::new();
    for event in events {
        if event.unix_ms >= since_ms || event.kind == "warning" {
            kept.push(event);
        } else if event.kind == "warning_ended" {
            kept.retain(|it| {
                it.kind != "warning" || (it.cause, it.node) != (event.cause, event.node)
            });
        }
    }
    kept
}

/// Returns what identifies a warning in the journals of all members. A full store concerns no
/// particular member.
fn subject_of(warning: &Warning) -> (WarningKind, Option<NodeId>) {
    (warning.kind, (!warning.kind.is_of_cluster()).then_some(warning.member))
}

/// Returns an empty event with the time and the term of `record`.
fn event_at(record: &Record) -> Event {
    Event { unix_ms: record.unix_ms, term: record.term, ..Event::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines for the records of nodes 1, 2 and so on, each with its time and term.
    fn lines(records: Vec<Vec<(u64, u64, Fact)>>) -> Vec<String> {
        let record = |(unix_ms, term, fact)| Record { unix_ms, term: Term(term), fact };
        let journals = records.into_iter().map(|records| Journal {
            records: records.into_iter().map(record).collect(),
            ..Journal::default()
        });
        let events = merge(&Vec::from_iter((1..).map(NodeId).zip(journals)), &Default::default());
        events.iter().map(|it| format!("{} [{}] {}", it.unix_ms, it.by, it.message)).collect()
    }

    fn elected(leader: u64, previous: u64) -> Fact {
        Fact::Elected { leader: NodeId(leader), previous: Term(previous) }
    }

    fn lost(leader: u64, cause: VacancyCause) -> Fact {
        Fact::Vacancy { leader: Some(NodeId(leader)), cause }
    }

    #[test]
    fn election_has_the_earliest_time_and_the_old_leaders_own_cause() {
        let no_quorum = VacancyCause::NoQuorum("it heard from no other voter".to_owned());
        let old = vec![(1_000, 1, lost(1, no_quorum)), (9_000, 3, elected(2, 1))];
        let new =
            vec![(3_000, 3, elected(2, 1)), (3_001, 1, lost(1, VacancyCause::Unresponsive(9)))];
        assert_eq!(
            lines(vec![old, new]),
            ["3000 [] node 2 was elected in term 3: node 1 lost its quorum: it heard from no \
                 other voter (2 s earlier)"]
        );
    }

    #[test]
    fn election_does_not_take_the_cause_of_an_earlier_one_whose_record_is_gone() {
        let records = vec![(1, 1, lost(3, VacancyCause::ShutDown)), (2, 8, elected(2, 7))];
        assert_eq!(
            lines(vec![records]),
            ["2 [] node 2 was elected in term 8: no member that responded knows why"]
        );
    }

    #[test]
    fn change_follows_its_election_despite_the_clocks_and_ignores_an_overwritten_request() {
        let action = Action::ChangeUsers(LogIndex(5));
        let done =
            Fact::Done { action, message: "role added".to_owned(), user: None, member: None };
        let request = |address: &str, is_reported| Fact::Requested {
            action,
            user: None,
            address: Some(address.to_owned()),
            is_reported,
        };
        let deposed = vec![(10, 1, request("wrong:1", false)), (10, 2, done.clone())];
        let leader = vec![
            (50, 2, elected(2, 1)),
            (51, 2, request("gateway:1", false)),
            (52, 2, done),
            (53, 2, request("caller:1", true)),
            (54, 2, lost(2, VacancyCause::ShutDown)),
        ];
        assert_eq!(
            lines(vec![deposed, leader]),
            [
                "50 [] node 2 was elected in term 2: no member that responded knows why",
                "10 [caller:1 via gateway:1] role added",
                "54 [] no later election is recorded: node 2 shut down",
            ]
        );
    }

    #[test]
    fn earlier_warning_is_shown_only_if_it_lasts_into_the_requested_time() {
        let event = |unix_ms, kind, cause| Event { unix_ms, kind, cause, ..Event::default() };
        let events = vec![
            event(1, "warning", Some("full")),
            event(2, "warning", Some("slow")),
            event(3, "started", None),
            event(4, "warning_ended", Some("slow")),
            event(6, "warning_ended", Some("full")),
        ];
        assert_eq!(Vec::from_iter(since(events, 5).iter().map(|event| event.unix_ms)), [1, 6]);
    }

    fn full(member: u64, has_ended: bool) -> Fact {
        let message = "the store is full: delete keys".to_owned();
        let warning = Warning { kind: WarningKind::Full, member: NodeId(member), message };
        Fact::Warned { warning, has_ended }
    }

    #[test]
    fn warning_lasts_while_a_member_that_restarts_later_still_sees_it() {
        let started = Fact::Started { version: "1".to_owned() };
        assert_eq!(
            lines(vec![
                vec![(1_000, 1, full(1, false)), (2_000, 1, full(1, true))],
                vec![
                    (1_500, 1, full(2, false)),
                    (5_000, 1, Fact::Stopping),
                    (6_000, 1, started),
                    (7_000, 1, full(2, false)),
                    (9_000, 1, full(2, true)),
                ],
            ]),
            [
                "1000 [] warning: the store is full: delete keys",
                "5000 [] node 2 began to shut down",
                "6000 [] node 2 started with release 1",
                "9000 [] ended after 8 s: the store is full",
            ]
        );
    }

    #[test]
    fn warning_of_several_members_appears_once_and_is_not_prolonged_by_one_that_was_down() {
        let started = Fact::Started { version: "1".to_owned() };
        assert_eq!(
            lines(vec![
                vec![(1_000, 1, full(1, false)), (5_000, 1, full(1, true))],
                vec![(1_500, 1, full(2, false)), (6_000, 1, full(2, true))],
                vec![(1_700, 1, full(3, false)), (80_000, 1, started), (81_000, 1, full(3, true))],
            ]),
            [
                "1000 [] warning: the store is full: delete keys",
                "6000 [] ended after 5 s: the store is full",
                "80000 [] node 3 started with release 1",
            ]
        );
    }
}
