//! The last steps of elections as this node saw them, for those who want to watch them slowly: most are over within
//! milliseconds.

use std::cell::OnceCell;
use std::collections::VecDeque;

use serde_json::json;

use crate::raft::{Cause, RaftEvent};
use crate::time::{Duration, Instant};
use crate::types::{BootNumber, NodeId, Term};
use crate::wire::peer::Message;

/// Steps that are kept.
const KEPT: usize = 512;

/// Which way a message went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// This node sent it.
    Out,
    /// It came in.
    In,
}

/// What happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepKind {
    LinkLost,
    /// A redial was refused, or reached a later process: the one behind the lost link is dead.
    KnownDead,
    PreVoteRequest(Direction),
    /// Whether it was granted.
    PreVoteResponse(Direction, bool),
    VoteRequest(Direction),
    /// Whether it was granted.
    VoteResponse(Direction, bool),
    /// This node asks for votes, and why.
    ElectionStarted(Cause),
    Elected,
    /// The new leader's first entry is committed: from now on it serves.
    FirstCommit,
    NewLeader,
    SteppingDown,
    /// The log begins with a later snapshot.
    Snapshot,
}

impl StepKind {
    /// The step that a message is, if it belongs to an election, and its term.
    fn of(message: &Message, way: Direction) -> Option<(Self, Term)> {
        Some(match message {
            Message::PreVote(m) => (StepKind::PreVoteRequest(way), m.term),
            Message::PreVoteResponse(m) => (StepKind::PreVoteResponse(way, m.vote_granted), m.term),
            Message::RequestVote(m) => (StepKind::VoteRequest(way), m.term),
            Message::RequestVoteResponse(m) => (StepKind::VoteResponse(way, m.vote_granted), m.term),
            _ => return None,
        })
    }

    /// For the view: its name, and what there is to say of it.
    fn describe(self) -> (&'static str, Option<Direction>, Option<bool>, Option<Cause>) {
        match self {
            StepKind::LinkLost => ("link lost", None, None, None),
            StepKind::KnownDead => ("known dead", None, None, None),
            StepKind::PreVoteRequest(way) => ("pre-vote asked", Some(way), None, None),
            StepKind::PreVoteResponse(way, granted) => ("pre-vote answered", Some(way), Some(granted), None),
            StepKind::VoteRequest(way) => ("vote asked", Some(way), None, None),
            StepKind::VoteResponse(way, granted) => ("vote answered", Some(way), Some(granted), None),
            StepKind::ElectionStarted(cause) => ("election started", None, None, Some(cause)),
            StepKind::Elected => ("elected", None, None, None),
            StepKind::FirstCommit => ("first commit", None, None, None),
            StepKind::NewLeader => ("new leader", None, None, None),
            StepKind::SteppingDown => ("stepping down", None, None, None),
            StepKind::Snapshot => ("snapshot", None, None, None),
        }
    }
}

#[derive(Debug)]
struct ElectionStep {
    at: Instant,
    what: StepKind,
    member: Option<NodeId>,
    term: Term,
    /// As viewers are told of it: made for the first of them.
    event: OnceCell<Box<str>>,
}

/// The ring of them. Each has a number, counted from 0 in each boot.
#[derive(Debug, Default)]
pub(crate) struct ElectionSteps {
    kept: VecDeque<ElectionStep>,
    /// The number of the next one.
    next: u64,
    boot: BootNumber,
    /// What the clocks on the walls said at the origin of this node's time, counted from 1970.
    origin: Duration,
}

impl ElectionSteps {
    /// None yet, in this boot, whose time began so long after 1970.
    pub(crate) fn new(boot: BootNumber, origin: Duration) -> Self {
        Self { boot, origin, ..Self::default() }
    }

    /// Something happened.
    pub(crate) fn note(&mut self, at: Instant, what: StepKind, member: Option<NodeId>, term: Term) {
        if self.kept.len() == KEPT {
            self.kept.pop_front();
        }
        self.kept.push_back(ElectionStep { at, what, member, term, event: OnceCell::new() });
        self.next += 1;
    }

    /// A message passed between this node and another one. Most are no steps.
    pub(crate) fn on_message(&mut self, at: Instant, way: Direction, member: NodeId, message: &Message) {
        if let Some((what, term)) = StepKind::of(message, way) {
            self.note(at, what, Some(member), term);
        }
    }

    /// Notes that the part of node `local` in the cluster has changed.
    pub(crate) fn on_role_event(&mut self, now: Instant, local: NodeId, event: RaftEvent) {
        let (at, what, member, term) = match event {
            RaftEvent::ElectionStarted { term, cause } => {
                (now, StepKind::ElectionStarted(cause), local, term)
            }
            RaftEvent::Won { term } => (now, StepKind::Elected, local, term),
            RaftEvent::Elected { term, committed, .. } => (committed, StepKind::FirstCommit, local, term),
            RaftEvent::NewLeader { leader, term } => (now, StepKind::NewLeader, leader.id, term),
            RaftEvent::SteppingDown { to, .. } => (now, StepKind::SteppingDown, local, to),
            RaftEvent::ProtocolViolation { .. } => return,
        };
        self.note(at, what, Some(member), term);
    }

    /// Microseconds between 1970 and a moment.
    pub(crate) fn micros_at(&self, at: Instant) -> u64 {
        let since = self.origin + at.since(Instant::ZERO);
        u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
    }

    /// From which number on somebody is to be told who has seen the step of this id, or none.
    pub(crate) fn after(&self, seen: Option<(BootNumber, u64)>) -> u64 {
        let seen = seen.filter(|(boot, number)| *boot == self.boot && *number < self.next);
        seen.map_or(0, |(_, number)| number + 1)
    }

    /// The events from a number on, and the number of the first of them: a higher one, if some were lost.
    pub(crate) fn events_from(&self, number: u64) -> (u64, impl Iterator<Item = &str>) {
        let oldest = self.next - self.kept.len() as u64;
        let first = number.max(oldest);
        let skipped = usize::try_from(first - oldest).unwrap_or(usize::MAX);
        let steps = (first..).zip(self.kept.iter().skip(skipped));
        (first, steps.map(|(number, step)| &**step.event.get_or_init(|| self.event(number, step))))
    }

    fn event(&self, number: u64, step: &ElectionStep) -> Box<str> {
        let ElectionStep { at, what, member, term, .. } = *step;
        let (what, way, granted, cause) = what.describe();
        let data = json!({
            "at_us": self.micros_at(at),
            "what": what,
            "member": member.map(|member| member.0),
            "term": term.0,
            "way": way.map(|way| if way == Direction::Out { "out" } else { "in" }),
            "granted": granted,
            "cause": cause.map(Cause::as_str),
        });
        format!("event: step\nid: {}-{number}\ndata: {data}\n\n", self.boot).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(count: u64) -> ElectionSteps {
        let mut steps = ElectionSteps::new(BootNumber(9), Duration::from_secs(100));
        (0..count)
            .for_each(|term| steps.note(Instant::from_millis(term), StepKind::Elected, None, Term(term)));
        steps
    }

    #[test]
    fn who_comes_back_gets_what_it_has_not_seen() {
        let steps = steps(3);
        let reported = |seen| {
            let (first, events) = steps.events_from(steps.after(seen));
            (first, events.count())
        };
        assert_eq!(reported(None), (0, 3));
        assert_eq!(reported(Some((BootNumber(9), 1))), (2, 1));
        assert_eq!(reported(Some((BootNumber(9), 2))), (3, 0));
        assert_eq!(reported(Some((BootNumber(8), 2))), (0, 3), "all of another boot are news");
        assert_eq!(reported(Some((BootNumber(9), 7))), (0, 3), "nobody can have seen that");
    }

    #[test]
    fn steps_beyond_the_last_ones_are_lost() {
        let steps = steps(KEPT as u64 + 10);
        let (number, mut events) = steps.events_from(9);
        let first = events.next().unwrap();
        assert!(
            number == 10 && first.starts_with("event: step\nid: 9-10\ndata: {\"at_us\":100010000,"),
            "{first}"
        );
        assert_eq!(events.count(), KEPT - 1);
    }

    #[test]
    fn view_has_words_for_each_step_of_an_election() {
        let view = include_str!("../http/view.html");
        for what in [
            StepKind::LinkLost,
            StepKind::KnownDead,
            StepKind::PreVoteRequest(Direction::In),
            StepKind::PreVoteResponse(Direction::In, true),
            StepKind::VoteRequest(Direction::In),
            StepKind::VoteResponse(Direction::In, true),
            StepKind::ElectionStarted(Cause::Timeout),
            StepKind::Elected,
            StepKind::FirstCommit,
            StepKind::NewLeader,
            StepKind::SteppingDown,
        ] {
            let (name, ..) = what.describe();
            assert!(view.contains(&format!("\"{name}\": (s) =>")), "no words for {name}");
        }
        for cause in [Cause::Timeout, Cause::LostConnection, Cause::LeadershipTransfer, Cause::Bootstrap] {
            assert!(view.contains(&format!("\"{}\": \"", cause.as_str())), "no words for {cause:?}");
        }
    }
}
