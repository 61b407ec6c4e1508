//! Records what each turn of the event loop does, for the live view and for `RUST_LOG=trace`.
//!
//! A record holds only numbers and `&'static str`, so it cannot show a key, a value or a password.
//! While there is no viewer and the trace is off, nothing is recorded and no clock is read.

use std::collections::VecDeque;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::NodeId;
use kvstore_protocol::client::MemberNames;
use kvstore_protocol::peer::PeerMessage;
use kvstore_raft::Message;
use log::{Level, log_enabled, trace};
use serde_json::{Value, json};

/// The most distinct activities that are listed for one step. Further ones are only counted.
const MAX_ACTIVITIES: usize = 8;
/// The most routine turns in one update of the live view.
const MAX_ROUTINE_TURNS: usize = 3;
/// The most turns that are not routine in one update of the live view. They have a separate limit,
/// so that heartbeats cannot displace the turn of a write.
const MAX_OTHER_TURNS: usize = 12;

/// How much an activity says about the node's work. A turn is as notable as its most notable
/// activity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Interest {
    /// The turn is not reported. This hides the turns that only serve the live view.
    None,
    /// The activity also occurs in an idle cluster, as a heartbeat does.
    Routine,
    Notable,
}

/// The type of a message between nodes, without its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MessageKind(&'static str, Interest);

impl MessageKind {
    /// Returns the type of `message`.
    pub(crate) fn of(message: &PeerMessage) -> Self {
        use Interest::{Notable, Routine};
        match message {
            PeerMessage::Raft(message) => match message {
                Message::Heartbeat(_) | Message::HeartbeatResponse(_) => {
                    Self(message.name(), Routine)
                }
                // Only a granted vote waits for the sync, so the trace must distinguish the two.
                Message::RequestVoteResponse(vote) if vote.vote_granted => {
                    Self("RequestVoteResponse (granted)", Notable)
                }
                Message::RequestVoteResponse(_) => Self("RequestVoteResponse (rejected)", Notable),
                _ => Self(message.name(), Notable),
            },
            PeerMessage::JoinAccept(_) => Self("JoinAccept", Notable),
            PeerMessage::JoinRequest(_) => Self("JoinRequest", Notable),
            PeerMessage::PeerStatus(_) => Self("PeerStatus", Routine),
            PeerMessage::RelayRequest(_) => Self("RelayRequest", Notable),
            PeerMessage::RelayResponse(_) => Self("RelayResponse", Notable),
            PeerMessage::DigestReport(_) => Self("DigestReport", Routine),
            PeerMessage::LineageReport(_) => Self("LineageReport", Routine),
            PeerMessage::Introduction(_) => Self("Introduction", Routine),
            PeerMessage::LinkProbe(_) => Self("LinkProbe", Routine),
            PeerMessage::ManualTransfer => Self("ManualTransfer", Notable),
            PeerMessage::Users(_) => Self("Users", Notable),
        }
    }
}

/// Something that happens during a step of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// The poll returned for this reason.
    Woken(&'static str),
    Received(MessageKind, NodeId),
    /// A client sent a request of this kind.
    Request(&'static str),
    /// A connection changed as described.
    Changed(&'static str),
    /// The timer with this name fired.
    Fired(&'static str),
    /// A write with this many entries was passed to the log's thread.
    Writing(usize),
    /// A write, possibly from an earlier turn, was found to be durable this long after it began.
    Synced(Duration),
    Sent(MessageKind, NodeId),
    /// A message was not sent, because there is no link to its recipient.
    Dropped(MessageKind, NodeId),
    Responded,
    /// A client was sent events of a watch, or a progress notice.
    Streamed,
}

impl Activity {
    fn interest(self) -> Interest {
        match self {
            Self::Woken(_) => Interest::None,
            Self::Fired(_) | Self::Dropped(..) => Interest::Routine,
            Self::Received(kind, _) | Self::Sent(kind, _) => kind.1,
            _ => Interest::Notable,
        }
    }

    /// Returns a phrase for the log and the live view.
    fn describe(self, names: &MemberNames) -> String {
        match self {
            Self::Woken(text) | Self::Changed(text) => text.to_owned(),
            Self::Received(MessageKind(kind, _), from) => {
                format!("read {kind} from node {}", names.label(from))
            }
            Self::Request("other") => "read a client's request".to_owned(),
            Self::Request(kind) => format!("read a client's {kind} request"),
            Self::Fired(timer) => format!("the {timer} timer fired"),
            Self::Writing(0) => "passed the term and vote to the log's thread".to_owned(),
            Self::Writing(1) => "passed 1 entry to the log's thread".to_owned(),
            Self::Writing(entries) => format!("passed {entries} entries to the log's thread"),
            Self::Synced(took) => format!("the sync finished after {:.3} ms", millis(took)),
            Self::Sent(MessageKind(kind, _), to) => {
                format!("sent {kind} to node {}", names.label(to))
            }
            Self::Dropped(MessageKind(kind, _), to) => {
                format!("could not send {kind} to node {}, which is not connected", names.label(to))
            }
            Self::Responded => "responded to a client".to_owned(),
            Self::Streamed => "sent a notification to a client".to_owned(),
        }
    }
}

/// One step of a turn.
#[derive(Debug)]
struct Step {
    /// The name of the function that performs the step.
    name: &'static str,
    began: Instant,
    took: Duration,
    /// The distinct activities, and how often each occurred.
    activities: Vec<(Activity, u64)>,
    /// The number of activities that did not fit in `activities`.
    omitted: u64,
}

impl Step {
    /// Returns a phrase for each activity.
    fn describe(&self, names: &MemberNames) -> Vec<String> {
        let listed = self.activities.iter().map(|(activity, count)| match count {
            1 => activity.describe(names),
            _ => format!("{} ({count} times)", activity.describe(names)),
        });
        listed.chain((self.omitted > 0).then(|| format!("and {} more", self.omitted))).collect()
    }
}

/// One turn. Its first step is the poll that preceded it. Each step lasts until the next begins, so
/// the last one includes the rest of the turn, such as TLS handshakes. In a turn that updates
/// the live view, the record ends before that update.
#[derive(Debug, Default)]
struct TurnRecord {
    number: u64,
    /// The first of the turn's most notable activities.
    summary: Option<Activity>,
    steps: Vec<Step>,
}

impl TurnRecord {
    fn interest(&self) -> Interest {
        self.summary.map_or(Interest::None, Activity::interest)
    }

    fn end_step(&mut self, now: Instant) {
        if let Some(step) = self.steps.last_mut() {
            step.took = now.since(step.began);
        }
    }

    fn to_json(&self, names: &MemberNames) -> Value {
        let step = |step: &Step| json!([step.name, step.took.as_micros(), step.describe(names)]);
        json!({
            "number": self.number,
            "routine": self.interest() == Interest::Routine,
            "summary": self.summary.map(|summary| summary.describe(names)),
            "steps": self.steps.iter().map(step).collect::<Value>(),
        })
    }

    fn to_log_line(&self, names: &MemberNames) -> String {
        let mut line = format!("turn {}", self.number);
        for step in &self.steps {
            line += &format!(" | {} {:.3} ms", step.name, millis(step.took));
            if !step.activities.is_empty() {
                line += &format!(": {}", step.describe(names).join(", "));
            }
        }
        line
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Records the current turn, and keeps the latest turns until they are sent to the viewers.
#[derive(Debug, Default)]
pub(crate) struct TurnTrace {
    /// The number of turns that have ended, including those that were not recorded.
    ended: u64,
    /// The current turn, or `None` if it is not being recorded.
    current: Option<TurnRecord>,
    /// The turns for the next update of the live view, oldest first.
    unsent: VecDeque<TurnRecord>,
}

impl TurnTrace {
    /// Ends the current step and begins the step `name`. Calls `clock` only while recording.
    pub(crate) fn begin_step(&mut self, name: &'static str, clock: impl FnOnce() -> Instant) {
        let Some(turn) = &mut self.current else { return };
        let began = clock();
        turn.end_step(began);
        let took = Duration::ZERO;
        turn.steps.push(Step { name, began, took, activities: Vec::new(), omitted: 0 });
    }

    /// Adds an activity, if there is one, to the current step. Calls `activity` only while
    /// recording.
    pub(crate) fn note<A: Into<Option<Activity>>>(&mut self, activity: impl FnOnce() -> A) {
        let Some(turn) = &mut self.current else { return };
        let Some((step, activity)) = turn.steps.last_mut().zip(activity().into()) else { return };
        if turn.summary.is_none_or(|summary| summary.interest() < activity.interest()) {
            turn.summary = Some(activity);
        }
        if let Some((_, count)) = step.activities.iter_mut().find(|(seen, _)| *seen == activity) {
            *count += 1;
        } else if step.activities.len() < MAX_ACTIVITIES {
            step.activities.push((activity, 1));
        } else {
            step.omitted += 1;
        }
    }

    /// Ends the record of the current turn, logs it, and keeps it for the viewers. Calls `clock`
    /// only if the turn is reported.
    pub(crate) fn end_record(&mut self, clock: impl FnOnce() -> Instant, names: &MemberNames) {
        if let Some(mut turn) = self.current.take().filter(|turn| turn.interest() > Interest::None)
        {
            turn.end_step(clock());
            trace!("{}", turn.to_log_line(names));
            self.keep(turn);
        }
    }

    /// Ends the current turn at `now`. Then starts to record the next turn, if a viewer or the log
    /// will show it.
    pub(crate) fn end_turn(&mut self, now: Instant, has_viewers: bool, names: &MemberNames) {
        self.ended += 1;
        self.end_record(|| now, names);
        if !has_viewers {
            self.unsent.clear();
        }
        if has_viewers || log_enabled!(Level::Trace) {
            self.current = Some(TurnRecord { number: self.ended + 1, ..TurnRecord::default() });
            self.begin_step("poll", || now);
        }
    }

    /// Queues `turn` for the viewers. At the limit, drops the oldest turn of the same interest.
    fn keep(&mut self, turn: TurnRecord) {
        let limit =
            if turn.interest() == Interest::Routine { MAX_ROUTINE_TURNS } else { MAX_OTHER_TURNS };
        let is_alike = |other: &TurnRecord| other.interest() == turn.interest();
        if self.unsent.iter().filter(|other| is_alike(other)).count() == limit
            && let Some(oldest) = self.unsent.iter().position(is_alike)
        {
            self.unsent.remove(oldest);
        }
        self.unsent.push_back(turn);
    }

    /// Returns whether there is a turn that the viewers have not received. A turn that did only
    /// routine work counts only if `counts_routine` is set.
    pub(crate) fn has_news(&self, counts_routine: bool) -> bool {
        self.unsent.iter().any(|turn| counts_routine || turn.interest() == Interest::Notable)
    }

    /// Returns the turns that the viewers have not received. Each step is an array of its name, its
    /// duration in microseconds and its activities.
    pub(crate) fn unsent(&self, names: &MemberNames) -> Vec<Value> {
        self.unsent.iter().map(|turn| turn.to_json(names)).collect()
    }

    /// Forgets the turns that [`TurnTrace::unsent`] has returned.
    pub(crate) fn on_sent(&mut self) {
        self.unsent.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    /// Returns a trace that is recording turn 2.
    fn watched() -> TurnTrace {
        let mut trace = TurnTrace::default();
        trace.end_turn(at(0), true, &MemberNames::default());
        trace
    }

    #[test]
    fn nothing_is_evaluated_or_kept_after_the_last_viewer_has_left() {
        let mut trace = watched();
        trace.note(|| Activity::Responded);
        trace.end_turn(at(1), false, &MemberNames::default());
        trace.begin_step("read_sockets", || panic!("the clock was read"));
        trace.note(|| -> Activity { panic!("an activity was built") });
        assert!(trace.unsent(&MemberNames::default()).is_empty());
    }

    #[test]
    fn log_line_and_event_show_the_same_steps() {
        let mut trace = watched();
        trace.note(|| Activity::Woken("woken"));
        trace.begin_step("apply", || at(30));
        trace.note(|| Activity::Responded);
        trace.note(|| Activity::Responded);
        trace.end_turn(at(32), true, &MemberNames::default());
        assert_eq!(
            trace.unsent[0].to_log_line(&MemberNames::default()),
            "turn 2 | poll 30.000 ms: woken | apply 2.000 ms: responded to a client (2 times)"
        );
        let steps = json!([
            ["poll", 30_000, ["woken"]],
            ["apply", 2_000, ["responded to a client (2 times)"]]
        ]);
        let summary = "responded to a client";
        let turn = json!({ "number": 2, "routine": false, "summary": summary, "steps": steps });
        assert_eq!(trace.unsent(&MemberNames::default()), [turn]);
    }

    #[test]
    fn turn_that_updates_the_view_is_in_that_update_and_in_no_later_one() {
        let (mut trace, names) = (watched(), MemberNames::default());
        trace.note(|| Activity::Responded);
        trace.end_record(|| at(1), &names);
        assert_eq!(trace.unsent(&names).len(), 1);
        trace.on_sent();
        trace.end_turn(at(2), true, &names);
        trace.note(|| Activity::Responded);
        trace.end_turn(at(3), true, &names);
        assert_eq!(Vec::from_iter(trace.unsent.iter().map(|turn| turn.number)), [3]);
    }

    #[test]
    fn idle_and_routine_turns_do_not_displace_a_write() {
        let mut trace = watched();
        let later = [[Activity::Fired("Raft"); 50], [Activity::Woken("woken"); 50]].concat();
        for activity in [Activity::Writing(1)].into_iter().chain(later) {
            trace.note(|| activity);
            trace.end_turn(at(0), true, &MemberNames::default());
        }
        assert_eq!(Vec::from_iter(trace.unsent.iter().map(|turn| turn.number)), [2, 50, 51, 52]);
        assert!(trace.has_news(false));
        trace.unsent.pop_front();
        assert!(!trace.has_news(false), "an idle node must not send ten updates per second");
        assert!(trace.has_news(true));
    }

    #[test]
    fn heavy_load_is_reported_within_the_limits() {
        let mut trace = watched();
        for _ in 0..100 {
            (0..100).for_each(|entries| trace.note(|| Activity::Writing(entries)));
            trace.end_turn(at(0), true, &MemberNames::default());
        }
        assert_eq!(trace.unsent.len(), MAX_OTHER_TURNS);
        assert_eq!(
            trace.unsent[0].steps[0].describe(&MemberNames::default())[MAX_ACTIVITIES..],
            ["and 92 more"]
        );
    }
}
