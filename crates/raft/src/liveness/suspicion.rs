//! Detection on demand: replaces a frozen leader before the election timeout, if a caller waits.
//!
//! A machine that freezes or loses power closes no connection. Short heartbeats would reveal that
//! sooner, but cost CPU time all day. So a follower instead *probes* its leader when a caller has
//! been [waiting](Waiting) and the leader is quiet:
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
//! lengthens its wait for at least [`FALSE_ALARM_MEMORY`]. Any later majority includes such a voter.
//!
//! A wait of more than half the election timeout would gain little, so only the timer then detects
//! a failure. Two false alarms in a row always lead there.

use crate::core::Core;
use crate::ready::RaftEvent;
use kvstore_core::time::{Duration, Instant, RecentMax};
use kvstore_core::types::Term;
use kvstore_wire::entry::Member;

/// The shortest wait. A healthy leader's loop can wait 5 ms for its disk.
const MIN_WAIT: Duration = Duration::from_millis(7);
/// The wait is at least this many times the round trip, a sync, and the longest recent delay.
const DELAY_FACTOR: u32 = 3;
/// The wait is at least this many times the silence that caused a false alarm.
const FALSE_ALARM_FACTOR: u32 = 4;
/// How long a delay is remembered at least.
const DELAY_MEMORY: Duration = Duration::from_secs(5);
/// How long a false alarm is remembered at least.
const FALSE_ALARM_MEMORY: Duration = Duration::from_mins(30);
/// The time between two measurements of the round trip. It is long, because the leader sends its
/// commits separately for a second after each ReadIndex request.
const MEASURING_PERIOD: Duration = Duration::from_secs(30);
/// How long a process times the heartbeats before it judges any leader by them.
const WARM_UP: Duration = Duration::from_millis(500);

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
}

/// The response time of a leader, as one probe has measured it.
#[derive(Clone, Copy, Debug)]
struct RoundTrip {
    term: Term,
    length: Duration,
    measured_at: Instant,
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
    false_alarms: RecentMax,
    /// When the current leader's last round of heartbeats arrived.
    heartbeat_at: Option<Instant>,
    /// When the [`WARM_UP`] ends. It begins with the first heartbeat.
    warm_at: Option<Instant>,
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
            false_alarms: RecentMax::new(FALSE_ALARM_MEMORY),
            heartbeat_at: None,
            warm_at: None,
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

    /// Returns how long `leader` may leave a probe without a response, or `None` if only the
    /// election timer may replace it.
    pub(crate) fn wait_for(&self, core: &Core, leader: Member) -> Option<Duration> {
        let Suspicion { waiting, delays, false_alarms, round_trip, .. } = self;
        let round_trip = round_trip.filter(|round_trip| round_trip.term == core.term())?;
        let delay = round_trip.length.max(core.latency.typical()).max(delays.get());
        let wait = MIN_WAIT.max(delay * DELAY_FACTOR).max(false_alarms.get() * FALSE_ALARM_FACTOR);
        let is_useful = *waiting != Waiting::BehindLargeRequest
            && wait <= core.config.election_min / 2
            && core.timeouts.recurring().is_none()
            && core.links.contains_key(&leader)
            && core.least_wait(leader).is_zero();
        is_useful.then_some(wait)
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
            _ if self.is_accused => Instant::ZERO,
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
        since.and_then(|since| Some(since + self.wait_for(core, leader)?)).unwrap_or(Instant::MAX)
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

    /// Times a round of heartbeats, and returns whether to measure the round trip now.
    pub(crate) fn time_heartbeat(&mut self, core: &Core, now: Instant) -> bool {
        if !core.config.detects_on_demand {
            return false;
        }
        if let Some(previous) = self.heartbeat_at.replace(now) {
            self.record_delay(core, now, now.since(previous + core.config.heartbeat));
        }
        let timeout = core.config.election_max;
        // Only a sample lets old false alarms expire.
        self.false_alarms.record(now, Duration::ZERO);
        if self.probe.take_if(|probe| now.since(probe.sent_at) > timeout).is_some() {
            self.round_trip = None;
        }
        now >= *self.warm_at.get_or_insert(now + WARM_UP)
            && self.probe.is_none()
            && self.needs_round_trip(core, now)
            // A new leader responds to a probe only once an entry of its term is committed.
            && core.log.term_at(core.log.committed()) == Some(core.term())
    }

    fn needs_round_trip(&self, core: &Core, now: Instant) -> bool {
        self.round_trip.is_none_or(|RoundTrip { term, measured_at, .. }| {
            term != core.term() || now >= measured_at + MEASURING_PERIOD
        })
    }

    /// Times the leader's response to the request with this number.
    pub(super) fn time_response(&mut self, core: &Core, now: Instant, request: u64) {
        let Some(probe) = self.probe.take_if(|probe| probe.request <= request) else {
            return;
        };
        let length = now.since(probe.sent_at);
        if !self.record_delay(core, now, length) {
            self.round_trip = None;
        } else if self.needs_round_trip(core, now) {
            self.round_trip = Some(RoundTrip { term: core.term(), length, measured_at: now });
        }
    }

    /// Records a false alarm if `from` was presumed dead too early. Call this for every message,
    /// whatever its term.
    pub(crate) fn check_for_false_alarm(&mut self, core: &mut Core, now: Instant, from: Member) {
        if let Some((_, since)) = self.abandoned.take_if(|(leader, _)| *leader == from)
            && now.since(since) <= core.config.election_max
        {
            self.false_alarms.record(now, now.since(since));
            core.events.push(RaftEvent::FalseAlarm { leader: from, silence: now.since(since) });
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
        !self.is_accused
    }

    /// Starts to time the probe with this number, unless an earlier one is being timed.
    pub(crate) fn on_probe_sent(&mut self, now: Instant, request: u64) {
        self.probe.get_or_insert(Probe { request, sent_at: now });
    }

    /// Discards the state that concerns the previous leader.
    pub(super) fn forget_leader(&mut self) {
        self.end();
        self.heartbeat_at = None;
        self.probe = None;
    }

    /// Notes that the link to `peer` is down. Its next message may come from a new process, which
    /// would not show that the old one was alive.
    pub(crate) fn on_link_down(&mut self, peer: Member) {
        self.abandoned.take_if(|(leader, _)| *leader == peer);
    }
}
