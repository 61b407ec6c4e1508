//! Detection on demand: replaces a frozen leader before the election timeout, if a caller waits.
//!
//! A machine that freezes or loses power closes no connection. Short heartbeats would reveal that
//! sooner, but cost CPU time all day. So a follower instead *probes* a quiet leader when a caller
//! has been [waiting](Waiting), or when a steady stream of entries has stopped:
//!
//! 1. It sends a *probe* to the leader, which responds without waiting for its disk.
//! 2. It sends an *accusation* to the other voters, which then probe the leader too.
//! 3. Any message from the leader ends the suspicion. If none arrives within the follower's *wait*,
//!    the follower presumes that the leader is dead, as after a refused connection.
//!
//! A voter whose probe is answered keeps rejecting candidates, so only a leader that is silent
//! towards a majority is replaced. A client can cause probes, but no more than two in each wait.
//! Safety depends on none of this, for the reasons in [`stickiness`](crate::stickiness).
//!
//! # The wait
//!
//! The wait is a multiple of the round trip, and of the longest recent delay of the leader's
//! heartbeats and of its responses to probes. It also grows with this node's syncs, of which an
//! election needs several. A *false alarm* is a leader that was presumed dead, but responded before
//! the election timer would have replaced it. Each voter that gave up on it sees that response, and
//! lengthens its wait [for a while](super::false_alarms). Any later majority includes such a voter.
//!
//! A wait of more than half the election timeout would gain little, so only the timer then detects
//! a failure. Two false alarms in a row always lead there.
//!
//! A process that has just started knows no delays yet, so it probes only after an accusation. The
//! accuser knows them, and the election usually needs its vote too.

use super::false_alarms::FalseAlarms;
use crate::core::Core;
use crate::ready::RaftEvent;
use kvstore_core::time::{Duration, Instant, RecentMax};
use kvstore_core::types::Term;
use kvstore_wire::entry::Member;

/// The shortest wait. A healthy leader's process can wait several milliseconds for its disk or a core.
const MIN_WAIT: Duration = Duration::from_millis(7);
/// The wait is at least this many times the round trip, a sync, and the longest recent delay.
const DELAY_FACTOR: u32 = 3;
/// The wait is at least this many times the silence that caused a false alarm.
const FALSE_ALARM_FACTOR: u32 = 4;
/// How long a delay is remembered at least.
const DELAY_MEMORY: Duration = Duration::from_secs(5);
/// The time between two measurements of the round trip.
const MEASURING_PERIOD: Duration = Duration::from_secs(30);
/// How long a process times the heartbeats before it suspects a leader by itself.
const WARM_UP: Duration = Duration::from_millis(500);
/// A stream of entries is steady after this many messages with gaps of less than [`STREAM_GAP`].
const STEADY_MESSAGES: u32 = 8;
/// The silence after which a steady stream counts as stopped.
const STREAM_GAP: Duration = Duration::from_millis(3);

/// Whether a follower's callers wait for the leader. Raft itself knows of the reads that do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Waiting {
    /// No caller waits.
    #[default]
    No,
    /// A caller has waited since this time.
    Since(Instant),
    /// A large request is on its way to the leader. A probe would be queued behind it, so the
    /// leader's silence means nothing.
    BehindLargeRequest,
}

/// Why only its election timer would make a follower give up on a frozen leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimerOnly {
    /// An election timeout has been raised.
    TurnedOff,
    /// The follower has not yet timed the heartbeats, or the round trip to this leader.
    Measuring,
    /// A leader was recently presumed dead too early.
    FalseAlarm,
    /// The heartbeats, the round trip or the syncs have been too slow.
    Delays,
    /// A probe would wait behind a large request.
    LargeRequest,
    /// The follower has no link to the leader, or too few to elect another.
    MissingLink,
}

impl TimerOnly {
    /// All reasons.
    pub const ALL: [Self; 6] = {
        use TimerOnly::*;
        [TurnedOff, Measuring, FalseAlarm, Delays, LargeRequest, MissingLink]
    };

    /// Returns the reason as operators see it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::TurnedOff => "raised timeout",
            Self::Measuring => "measuring",
            Self::FalseAlarm => "false alarm",
            Self::Delays => "delays",
            Self::LargeRequest => "large request",
            Self::MissingLink => "missing link",
        }
    }
}

/// The result of a suspicion so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    /// The leader is not suspected, or its wait has not passed.
    Short,
    /// This process has woken late. The leader may share its machine, and have been paused too.
    Unproven,
    /// The leader has been silent for the whole wait.
    Complete,
}

/// A request that measures the leader's response time.
#[derive(Clone, Copy, Debug)]
struct Probe {
    request: u64,
    sent_at: Instant,
    /// Whether the response also waits for the first commit of the leader's term.
    is_early: bool,
}

/// The response time of a leader, as one probe has measured it.
#[derive(Clone, Copy, Debug)]
struct RoundTrip {
    term: Term,
    length: Duration,
    measure_again_at: Instant,
}

/// What a node has measured of its leaders, and whether it suspects the current one.
#[derive(Debug)]
pub(crate) struct Suspicion {
    waiting: Waiting,
    /// Whether another member has accused the leader, and this node has yet to probe it.
    is_accused: bool,
    /// When this node probed the leader for a caller, if it has heard nothing since.
    since: Option<Instant>,
    /// The last leader that this node gave up on because of a probe, and when it sent that probe.
    abandoned: Option<(Member, Instant)>,
    delays: RecentMax,
    false_alarms: FalseAlarms,
    /// When the leader's last entries arrived, and how many messages have come in quick succession.
    stream: (Instant, u32),
    /// When the current leader's last round of heartbeats arrived.
    heartbeat_at: Option<Instant>,
    /// When the [`WARM_UP`] ends. It begins with the first heartbeat.
    warm_at: Option<Instant>,
    is_warm: bool,
    /// The oldest probe that has no response yet.
    probe: Option<Probe>,
    /// This is `None` while the leader's responses to probes are overdue.
    round_trip: Option<RoundTrip>,
}

impl Default for Suspicion {
    fn default() -> Self {
        Self {
            waiting: Waiting::No,
            is_accused: false,
            since: None,
            abandoned: None,
            delays: RecentMax::new(DELAY_MEMORY),
            false_alarms: FalseAlarms::default(),
            stream: (Instant::ZERO, 0),
            heartbeat_at: None,
            warm_at: None,
            is_warm: false,
            probe: None,
            round_trip: None,
        }
    }
}

impl Suspicion {
    pub(crate) fn set_waiting(&mut self, waiting: Waiting) {
        self.waiting = waiting;
        self.since.take_if(|_| waiting == Waiting::BehindLargeRequest);
    }

    /// Returns how long `leader` may leave a probe without a response.
    pub(crate) fn wait_for(&self, core: &Core, leader: Member) -> Result<Duration, TimerOnly> {
        let require = |condition: bool, reason| if condition { Ok(()) } else { Err(reason) };
        let longest = core.config.election_min / 2;
        require(core.config.detects_on_demand, TimerOnly::TurnedOff)?;
        require(self.waiting != Waiting::BehindLargeRequest, TimerOnly::LargeRequest)?;
        let after_alarm = self.false_alarms.silence() * FALSE_ALARM_FACTOR;
        require(after_alarm <= longest, TimerOnly::FalseAlarm)?;
        let round_trip = self.round_trip.filter(|round_trip| round_trip.term == core.term());
        let round_trip = round_trip.ok_or(TimerOnly::Measuring)?.length;
        let delay = round_trip.max(core.latency.typical()).max(self.delays.get());
        let wait = MIN_WAIT.max(delay * DELAY_FACTOR).max(after_alarm);
        require(wait <= longest && core.timeouts.recurring().is_none(), TimerOnly::Delays)?;
        let is_linked = core.links.contains_key(&leader) && core.least_wait(leader).is_zero();
        require(is_linked, TimerOnly::MissingLink).map(|()| wait)
    }

    /// Returns the same as [`Self::wait_for`], but only if this node would probe by itself.
    pub(crate) fn own_wait(&self, core: &Core, leader: Member) -> Result<Duration, TimerOnly> {
        let wait = self.wait_for(core, leader)?;
        if self.is_warm { Ok(wait) } else { Err(TimerOnly::Measuring) }
    }

    /// Returns when to probe `leader` for a caller, or [`Instant::MAX`] if that is not needed. The
    /// follower's reads have waited since `reads_since`, and its last sign of life was at `sign_at`.
    pub(super) fn probe_due_at(
        &self,
        core: &Core,
        leader: Member,
        reads_since: Option<Instant>,
        sign_at: Instant,
    ) -> Instant {
        let waiting_since = match (self.waiting, reads_since) {
            _ if self.since.is_some() => return Instant::MAX,
            _ if self.is_warm && self.stream.1 >= STEADY_MESSAGES => {
                return self.wait_for(core, leader).map_or(Instant::MAX, |_| sign_at + STREAM_GAP);
            }
            _ if self.is_accused => Instant::ZERO,
            _ if !self.is_warm => return Instant::MAX,
            (Waiting::Since(since), reads) => reads.map_or(since, |reads| reads.min(since)),
            (_, Some(reads)) => reads,
            (_, None) => return Instant::MAX,
        };
        let quiet_since = waiting_since.max(sign_at);
        self.wait_for(core, leader).map_or(Instant::MAX, |wait| quiet_since + wait / 2)
    }

    /// Returns when the suspicion of `leader` becomes a presumption of its death, or
    /// [`Instant::MAX`] if there is none. A learner would only lose its leader, so it keeps waiting.
    pub(super) fn ends_at(&self, core: &Core, leader: Member) -> Instant {
        let since = self.since.filter(|_| core.is_voter());
        let end = since.and_then(|since| Some(since + self.wait_for(core, leader).ok()?));
        end.unwrap_or(Instant::MAX)
    }

    /// Returns how long `leader` has been silent.
    pub(super) fn judge(&mut self, core: &Core, now: Instant, leader: Member) -> Silence {
        let ends_at = self.ends_at(core, leader);
        let lateness = now.since(ends_at);
        if lateness > MIN_WAIT / 2 {
            self.record_delay(core, now, lateness);
            return Silence::Unproven;
        }
        if now < ends_at {
            return Silence::Short;
        }
        self.abandoned = self.since.map(|since| (leader, since));
        Silence::Complete
    }

    /// Notes a message with entries.
    pub(crate) fn time_entries(&mut self, now: Instant) {
        let (last, count) = self.stream;
        self.stream = (now, if now < last + STREAM_GAP { count.saturating_add(1) } else { 1 });
    }

    /// Times a round of heartbeats.
    pub(crate) fn time_heartbeat(&mut self, core: &Core, now: Instant) {
        if let Some(previous) = self.heartbeat_at.replace(now) {
            self.record_delay(core, now, now.since(previous + core.config.heartbeat));
        }
        self.false_alarms.expire(now);
        self.is_warm = now >= *self.warm_at.get_or_insert(now + WARM_UP);
        // The stream may have ended while only the timer applied.
        if now >= self.stream.0 + core.config.election_min {
            self.stream.1 = 0;
        }
        let timeout = core.config.election_max;
        if self.probe.take_if(|probe| now.since(probe.sent_at) > timeout).is_some() {
            self.round_trip = None;
        }
    }

    /// Returns whether to measure the round trip with a probe now.
    pub(crate) fn should_measure(&self, core: &Core, now: Instant) -> bool {
        // A probe can cause a heartbeat, so a follower that lags must not repeat its early one.
        let is_measured = self.round_trip.is_some_and(|it| it.term == core.term());
        core.config.detects_on_demand
            && self.probe.is_none()
            && self.needs_round_trip(core, now)
            && (!is_measured || has_commit_of_term(core))
    }

    fn needs_round_trip(&self, core: &Core, now: Instant) -> bool {
        self.round_trip.is_none_or(|it| it.term != core.term() || now >= it.measure_again_at)
    }

    /// Times the leader's response to the request with this number.
    pub(super) fn time_response(&mut self, core: &Core, now: Instant, request: u64) {
        let Some(probe) = self.probe.take_if(|probe| probe.request <= request) else {
            return;
        };
        let length = now.since(probe.sent_at);
        // An early probe gives only an upper limit, which must not outlast the next measurement.
        if !probe.is_early && !self.record_delay(core, now, length) {
            self.round_trip = None;
        } else if self.needs_round_trip(core, now) {
            let measure_again_at = if probe.is_early { now } else { now + MEASURING_PERIOD };
            self.round_trip = Some(RoundTrip { term: core.term(), length, measure_again_at });
        }
    }

    /// Records a false alarm if `from` was presumed dead too early. Call this for every message,
    /// whatever its term.
    pub(crate) fn check_for_false_alarm(&mut self, core: &mut Core, now: Instant, from: Member) {
        if let Some((_, since)) = self.abandoned.take_if(|(leader, _)| *leader == from)
            && now.since(since) <= core.config.election_max
        {
            let silence = now.since(since);
            let memory = self.false_alarms.record(now, silence);
            core.events.push(RaftEvent::FalseAlarm { leader: from, silence, memory });
        }
    }

    /// Records a delay, unless the election timer would have ended it too. Returns whether it did.
    fn record_delay(&mut self, core: &Core, now: Instant, delay: Duration) -> bool {
        let is_short = delay <= core.config.election_max;
        if is_short {
            self.delays.record(now, delay);
        }
        is_short
    }

    /// Ends any suspicion, because the leader is alive or this node could not have heard it.
    pub(super) fn end(&mut self) {
        self.since = None;
        self.is_accused = false;
    }

    /// Notes that another member suspects the leader.
    pub(crate) fn on_accusation(&mut self) {
        self.is_accused = true;
    }

    /// Begins to suspect the leader, and returns whether to accuse it. That is not needed
    /// if another voter has.
    pub(super) fn begin(&mut self, now: Instant) -> bool {
        self.since = Some(now);
        self.stream.1 = 0;
        !self.is_accused
    }

    /// Starts to time the probe with this number, unless an earlier one is being timed.
    pub(crate) fn on_probe_sent(&mut self, core: &Core, now: Instant, request: u64) {
        let is_early = !has_commit_of_term(core);
        self.probe.get_or_insert(Probe { request, sent_at: now, is_early });
    }

    /// Discards the state that concerns the previous leader.
    pub(super) fn forget_leader(&mut self) {
        self.end();
        self.heartbeat_at = None;
        self.stream.1 = 0;
        self.probe = None;
    }

    /// Notes that the link to `peer` is down. Its next message may come from a new process, which
    /// would not show that the old one was alive.
    pub(crate) fn on_link_down(&mut self, peer: Member) {
        self.abandoned.take_if(|(leader, _)| *leader == peer);
    }
}

/// Returns whether an entry of the current term is known to be committed. A new leader responds to a
/// probe only then.
fn has_commit_of_term(core: &Core) -> bool {
    core.log.term_at(core.log.committed()) == Some(core.term())
}
