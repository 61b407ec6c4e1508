//! Records the recent election steps that this node observed. Most elections take only
//! milliseconds, so the live view replays them in slow motion.

use std::cell::OnceCell;
use std::collections::VecDeque;

use kvstore_cli::status_json;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{BootNumber, NodeId, Term};
use kvstore_protocol::peer::PeerMessage;
use kvstore_raft::{Cause, Message, RaftEvent, Timeline};
use serde_json::json;

/// The number of most recent steps to keep.
const KEPT: usize = 512;

/// Whether this node sent or received a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// This node sent the message.
    Out,
    /// This node received the message.
    In,
}

/// A kind of event in an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepKind {
    LinkLost,
    /// The peer's process is presumed dead: reconnecting to its address was refused or reached a
    /// newer process.
    PresumedDead,
    PreVoteRequest(Direction),
    /// A response to a pre-vote request. The `bool` is true if the pre-vote was granted.
    PreVoteResponse(Direction, bool),
    VoteRequest(Direction),
    /// A response to a vote request. The `bool` is true if the vote was granted.
    VoteResponse(Direction, bool),
    /// This node started an election for the given cause.
    ElectionStarted(Cause),
    Elected,
    /// The new leader committed its first entry and can now serve clients.
    FirstCommit(Timeline),
    NewLeader,
    SteppingDown,
    /// This node has a new snapshot, which replaces the start of its log.
    Snapshot,
}

impl StepKind {
    /// Returns the step and term of an election message, or `None` for any other message.
    fn of(message: &Message, way: Direction) -> Option<(Self, Term)> {
        Some(match message {
            Message::PreVote(m) => (StepKind::PreVoteRequest(way), m.term),
            Message::PreVoteResponse(m) => (StepKind::PreVoteResponse(way, m.vote_granted), m.term),
            Message::RequestVote(m) => (StepKind::VoteRequest(way), m.term),
            Message::RequestVoteResponse(m) => {
                (StepKind::VoteResponse(way, m.vote_granted), m.term)
            }
            _ => return None,
        })
    }

    /// Returns the step's name in the event stream.
    fn name(self) -> &'static str {
        match self {
            Self::LinkLost => "link lost",
            Self::PresumedDead => "presumed dead",
            Self::PreVoteRequest(..) => "pre-vote asked",
            Self::PreVoteResponse(..) => "pre-vote answered",
            Self::VoteRequest(..) => "vote asked",
            Self::VoteResponse(..) => "vote answered",
            Self::ElectionStarted(..) => "election started",
            Self::Elected => "elected",
            Self::FirstCommit(_) => "first commit",
            Self::NewLeader => "new leader",
            Self::SteppingDown => "stepping down",
            Self::Snapshot => "snapshot",
        }
    }
}

#[derive(Debug)]
struct ElectionStep {
    at: Instant,
    what: StepKind,
    member: Option<NodeId>,
    term: Term,
    /// The step encoded as a server-sent event. It is built the first time that it is sent to a
    /// browser.
    event: OnceCell<Box<str>>,
}

/// A ring buffer of the most recent election steps. Steps are numbered from 0 each time the process
/// starts.
#[derive(Debug, Default)]
pub(crate) struct ElectionSteps {
    kept: VecDeque<ElectionStep>,
    /// The number that the next step will get.
    next: u64,
    boot: BootNumber,
    /// The wall-clock time of `Instant::ZERO`, as a duration since the Unix epoch.
    origin: Duration,
    /// When this node started, which a [`Timeline`] gives if the node has heard no leader since.
    started: Instant,
}

impl ElectionSteps {
    /// Creates an empty buffer. `origin` is the wall-clock time of `Instant::ZERO`, as a duration
    /// since the Unix epoch.
    pub(crate) fn new(boot: BootNumber, origin: Duration, started: Instant) -> Self {
        Self { boot, origin, started, ..Self::default() }
    }

    /// Records a step, and drops the oldest one if the buffer is full.
    pub(crate) fn note(&mut self, at: Instant, what: StepKind, member: Option<NodeId>, term: Term) {
        if self.kept.len() == KEPT {
            self.kept.pop_front();
        }
        self.kept.push_back(ElectionStep { at, what, member, term, event: OnceCell::new() });
        self.next += 1;
    }

    /// Records a message sent to or received from `member`, if it is part of an election.
    pub(crate) fn on_message(
        &mut self,
        at: Instant,
        way: Direction,
        member: NodeId,
        message: &PeerMessage,
    ) {
        if let PeerMessage::Raft(message) = message
            && let Some((what, term)) = StepKind::of(message, way)
        {
            self.note(at, what, Some(member), term);
        }
    }

    /// Records a change of role or leader on this node, whose id is `local`.
    pub(crate) fn on_role_event(&mut self, now: Instant, local: NodeId, event: RaftEvent) {
        let (at, what, member, term) = match event {
            RaftEvent::ElectionStarted { term, cause } => {
                (now, StepKind::ElectionStarted(cause), local, term)
            }
            RaftEvent::Won { term } => (now, StepKind::Elected, local, term),
            RaftEvent::Elected { term, timeline, committed } => {
                (committed, StepKind::FirstCommit(timeline), local, term)
            }
            RaftEvent::NewLeader { leader, term } => (now, StepKind::NewLeader, leader.id, term),
            RaftEvent::SteppingDown { to, .. } => (now, StepKind::SteppingDown, local, to),
            RaftEvent::FalseAlarm { .. } | RaftEvent::ProtocolViolation { .. } => return,
        };
        self.note(at, what, Some(member), term);
    }

    /// Converts `at` to microseconds since the Unix epoch.
    pub(crate) fn micros_at(&self, at: Instant) -> u64 {
        let since = self.origin + at.since(Instant::ZERO);
        u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns the number of the first step to send to a browser whose last received step is
    /// `seen`. Returns 0, so that all steps are sent, if `seen` is `None` or was not recorded by
    /// this process.
    pub(crate) fn after(&self, seen: Option<(BootNumber, u64)>) -> u64 {
        let seen = seen.filter(|(boot, number)| *boot == self.boot && *number < self.next);
        seen.map_or(0, |(_, number)| number + 1)
    }

    /// Returns the number of the first available step at or after `number`, and the encoded events
    /// from that step on. The returned number is higher than `number` if steps have been dropped.
    pub(crate) fn events_from(&self, number: u64) -> (u64, impl Iterator<Item = &str>) {
        let oldest = self.next - self.kept.len() as u64;
        let first = number.max(oldest);
        let skipped = usize::try_from(first - oldest).unwrap_or(usize::MAX);
        let steps = (first..).zip(self.kept.iter().skip(skipped));
        (first, steps.map(|(number, step)| &**step.event.get_or_init(|| self.event(number, step))))
    }

    fn event(&self, number: u64, step: &ElectionStep) -> Box<str> {
        let ElectionStep { at, what, member, term, .. } = *step;
        let (way, granted) = match what {
            StepKind::PreVoteRequest(way) | StepKind::VoteRequest(way) => (Some(way), None),
            StepKind::PreVoteResponse(way, granted) | StepKind::VoteResponse(way, granted) => {
                (Some(way), Some(granted))
            }
            _ => (None, None),
        };
        let (cause, timeline) = match what {
            StepKind::ElectionStarted(cause) => (Some(cause), None),
            StepKind::FirstCommit(timeline) => (Some(timeline.cause), Some(timeline)),
            _ => (None, None),
        };
        // These are the same durations as in the log line `elected leader`.
        let timeline = timeline.map(|timeline| {
            let [noticed, _, committed] = timeline.steps(at).map(|step| step.as_secs_f64() * 1e3);
            let is_since_start = timeline.last_heard == self.started;
            json!({ "noticed": noticed, "committed": committed, "is_since_start": is_since_start })
        });
        let data = json!({
            "at_us": self.micros_at(at),
            "what": what.name(),
            "member": member.map(status_json::id),
            "term": term.0,
            "way": way.map(|way| if way == Direction::Out { "out" } else { "in" }),
            "granted": granted,
            "cause": cause.map(Cause::as_str),
            "timeline_ms": timeline,
        });
        format!("event: step\nid: {}-{number}\ndata: {data}\n\n", self.boot).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(count: u64) -> ElectionSteps {
        let mut steps = ElectionSteps::new(BootNumber(9), Duration::from_secs(100), Instant::ZERO);
        (0..count).for_each(|term| {
            steps.note(Instant::from_millis(term), StepKind::Elected, None, Term(term))
        });
        steps
    }

    #[test]
    fn reconnecting_viewer_gets_the_steps_it_missed() {
        let steps = steps(3);
        let reported = |seen| {
            let (first, events) = steps.events_from(steps.after(seen));
            (first, events.count())
        };
        assert_eq!(reported(None), (0, 3));
        assert_eq!(reported(Some((BootNumber(9), 1))), (2, 1));
        assert_eq!(reported(Some((BootNumber(9), 2))), (3, 0));
        assert_eq!(
            reported(Some((BootNumber(8), 2))),
            (0, 3),
            "a viewer of an earlier boot gets all steps"
        );
        assert_eq!(reported(Some((BootNumber(9), 7))), (0, 3), "an id from the future is ignored");
    }

    #[test]
    fn oldest_steps_are_dropped_when_the_buffer_is_full() {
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
    fn view_has_text_for_each_election_step() {
        let view = include_str!("../http/view/view.js");
        let at = Instant::ZERO;
        let timeline = Timeline { cause: Cause::Timeout, last_heard: at, noticed: at, won: at };
        for what in [
            StepKind::LinkLost,
            StepKind::PresumedDead,
            StepKind::PreVoteRequest(Direction::In),
            StepKind::PreVoteResponse(Direction::In, true),
            StepKind::VoteRequest(Direction::In),
            StepKind::VoteResponse(Direction::In, true),
            StepKind::ElectionStarted(Cause::Timeout),
            StepKind::Elected,
            StepKind::FirstCommit(timeline),
            StepKind::NewLeader,
            StepKind::SteppingDown,
        ] {
            let name = what.name();
            assert!(
                view.contains(&format!("\"{name}\": (s) =>")),
                "the view has no text for {name}"
            );
        }
        for cause in [
            Cause::Timeout,
            Cause::LostConnection,
            Cause::LeadershipTransfer,
            Cause::Bootstrap,
            Cause::OnlyVoter,
        ] {
            assert!(
                view.contains(&format!("\"{}\": \"", cause.as_str())),
                "the view has no text for {cause:?}"
            );
        }
    }
}
