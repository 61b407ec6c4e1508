//! Finds the links between voters that drop large messages, as a link with a wrong MTU does.
//!
//! Heartbeats are small enough to pass such a link, so they prove little. Entries are no better: a
//! follower sends none, and a write that cannot reach the leader never becomes an entry.
//!
//! Nodes probe only while the leader has a reason to [ask](LinkProbes::ask). Each node then sends
//! small probes, which show that a link is not blocked already. Their echoes carry the echoing
//! node's results, which is how the leader learns them. After such an echo, a node may send a large
//! probe, which fills a jumbo frame. Its only result is whether its echo arrives. The speed of a
//! link is not measured, because a probe that is large enough for that delays writes on slow links.
//!
//! A large probe that is dropped blocks its link until TCP gives up. So a node sends only one at a
//! time, and repeats a dropped one at growing intervals. It never [risks](LinkProbes::may_probe) a
//! leader's quorum unless another voter is known to have good links.

use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::peer::{LinkProbe, PeerMessage};
use kvstore_raft::Raft;
use kvstore_wire::Bytes;
use kvstore_wire::entry::Member;
use litemap::LiteMap;

use super::{MAX_WAIT, responsive_progress};
use crate::replica::transport::Transport;

/// A large probe counts as dropped once its echo is this much later than a round trip explains.
pub(super) const DROPPED_AFTER: Duration = Duration::from_millis(LinkProbe::DROPPED_MS);
/// The time between two small probes of a link.
const SMALL_PERIOD: Duration = Duration::from_millis(500);
/// How many small probes in a row a link must have echoed to count as steady.
const STEADY_ECHOES: usize = 3;
/// The time between two large probes of a link. Each dropped probe doubles it.
const LARGE_PERIOD: Duration = Duration::from_secs(4);
/// How long a node keeps probing after the leader has last asked.
const ASKED_FOR: Duration = Duration::from_secs(5);

/// What has happened to a large probe.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Echoed,
    Dropped,
}

impl Outcome {
    /// Returns the outcome that a delay in [`LinkProbe::delays`] stands for.
    fn from_delay(ms: u64) -> Self {
        if ms < LinkProbe::DROPPED_MS { Self::Echoed } else { Self::Dropped }
    }

    /// Returns the delay that stands for this outcome in [`LinkProbe::delays`].
    fn to_delay(self) -> u64 {
        match self {
            Self::Echoed => 0,
            Self::Dropped => LinkProbe::DROPPED_MS,
        }
    }
}

/// What this node knows about its link to one voter.
#[derive(Default)]
struct Link {
    /// The outcome of the last large probe. An echo is forgotten after twice `LARGE_PERIOD`.
    outcome: Option<Outcome>,
    probed_at: Instant,
    /// The time from `probed_at` until the next large probe.
    wait: Duration,
    /// How many small probes have been echoed since the last gap.
    echoes: usize,
    echoed_at: Instant,
    /// The outcomes that the voter has reported for its links.
    reported: Vec<(Member, Outcome)>,
}

impl Link {
    fn has_gap(&self, now: Instant) -> bool {
        now.since(self.echoed_at) >= SMALL_PERIOD * 2
    }

    /// Returns whether small probes pass regularly. They do not if large writes keep blocking the
    /// link.
    fn is_steady(&self, now: Instant) -> bool {
        self.echoes >= STEADY_ECHOES && !self.has_gap(now)
    }
}

/// The large probe whose echo has not arrived yet.
#[derive(Clone, Copy)]
struct InFlight {
    to: Member,
    /// When it counts as dropped.
    deadline: Instant,
}

/// This node's probes, and the results that it knows.
#[derive(Default)]
pub(crate) struct LinkProbes {
    links: LiteMap<Member, Link>,
    in_flight: Option<InFlight>,
    asked_until: Instant,
    next_small_at: Instant,
    /// The messages to send in this turn.
    outbox: Vec<(Member, LinkProbe)>,
}

impl LinkProbes {
    /// Makes this node probe its links for a few seconds. If it is the leader, its followers then
    /// probe theirs too.
    pub(super) fn ask(&mut self, now: Instant) {
        self.asked_until = now + ASKED_FOR;
    }

    /// Forgets all results, so that a new leader is not judged by a defect that has been repaired.
    pub(super) fn forget(&mut self) {
        *self = Self::default();
    }

    /// Discards the probe in flight, because a pause of this process would make its echo late.
    pub(crate) fn on_stalled(&mut self) {
        self.in_flight = None;
    }

    /// Handles a probe or an echo from `from`.
    pub(crate) fn on_message(&mut self, now: Instant, from: Member, probe: LinkProbe, raft: &Raft) {
        if !probe.is_echo {
            if raft.leader() == Some(from) {
                self.ask(now);
            }
            let results = self.links.iter();
            let delays = results.filter_map(|(to, link)| Some((*to, link.outcome?.to_delay())));
            let echo = LinkProbe { is_echo: true, delays: delays.collect(), ..probe };
            self.outbox.push((from, echo));
        } else if probe.padding.is_empty() {
            self.on_small_echo(now, from, &probe, raft);
        } else {
            // An echo counts even after its deadline. The link is then only slow, or its other end
            // was paused.
            self.record(now, from, Outcome::Echoed);
        }
    }

    /// Handles the echo of a small probe: records the outcomes that `from` reports, and sends it a
    /// large probe if one is due.
    fn on_small_echo(&mut self, now: Instant, from: Member, echo: &LinkProbe, raft: &Raft) {
        let Some(link) = self.links.get_mut(&from) else { return };
        let outcomes = echo.delays.iter().map(|(to, ms)| (*to, Outcome::from_delay(*ms)));
        link.reported = outcomes.collect();
        link.echoes = if link.has_gap(now) { 1 } else { link.echoes + 1 };
        link.echoed_at = now;
        if link.is_steady(now)
            && now.since(link.probed_at) >= link.wait
            && self.in_flight.is_none()
            && self.may_probe(now, from, raft)
        {
            let round_trip = now.since(Instant::from_nanos(echo.sent_at)).min(DROPPED_AFTER);
            self.in_flight =
                Some(InFlight { to: from, deadline: now + round_trip + DROPPED_AFTER });
            self.outbox.push((from, probe(now, vec![0; LinkProbe::PADDING].into())));
        }
    }

    /// Returns whether a large probe may be sent to `to` now.
    ///
    /// A link to the leader is probed only by the leader, so that probes never block two of its
    /// links at the same time. The leader probes a voter that it needs for its quorum only if that
    /// voter could replace it. That case matters, because a follower that keeps relaying a large
    /// write keeps its link blocked.
    fn may_probe(&self, now: Instant, to: Member, raft: &Raft) -> bool {
        let Some(progress) = raft.status().progress_of(to) else {
            return raft.leader().is_some_and(|leader| leader != to);
        };
        let others = self.links.iter().filter(|(voter, link)| {
            **voter != to
                && link.is_steady(now)
                && responsive_progress(now, raft, **voter).is_some()
        });
        let is_needed = others.count() + 1 < raft.log().voters().majority();
        // Do not probe while many entries are in flight, because the probe would wait behind them.
        progress.in_flight_bytes < LinkProbe::PADDING
            && (!is_needed || self.has_good_links(raft, to))
    }

    /// Records the outcome of the large probe that was sent to `to`.
    fn record(&mut self, now: Instant, to: Member, outcome: Outcome) {
        self.in_flight.take_if(|sent| sent.to == to);
        let Some(link) = self.links.get_mut(&to) else { return };
        link.wait = match outcome {
            Outcome::Echoed => LARGE_PERIOD,
            Outcome::Dropped => {
                log::debug!("node {to} has not echoed a probe of {} bytes", LinkProbe::PADDING);
                (link.wait * 2).clamp(LARGE_PERIOD, MAX_WAIT)
            }
        };
        (link.outcome, link.probed_at) = (Some(outcome), now);
    }

    /// Sends the probes and the echoes that are due. Call this in every turn.
    pub(crate) fn step(&mut self, now: Instant, raft: &Raft, transport: &mut dyn Transport) {
        if let Some(sent) = self.in_flight.filter(|sent| now >= sent.deadline) {
            self.record(now, sent.to, Outcome::Dropped);
        }
        if now >= self.next_small_at {
            self.next_small_at = now + SMALL_PERIOD;
            self.begin_round(now, raft);
        }
        for (to, probe) in self.outbox.drain(..) {
            transport.send(to, &PeerMessage::LinkProbe(probe));
        }
    }

    /// Drops outdated results, and queues a small probe for each linked voter if the leader has
    /// recently asked for probes.
    fn begin_round(&mut self, now: Instant, raft: &Raft) {
        let (voters, is_asked) = (raft.log().voters(), now < self.asked_until);
        self.links.retain(|member, _| voters.contains(*member));
        for voter in voters.iter().filter(|voter| *voter != raft.member()) {
            let link = self.links.entry(voter).or_default();
            if now.since(link.probed_at) >= LARGE_PERIOD * 2 {
                link.outcome.take_if(|outcome| *outcome == Outcome::Echoed);
            }
            if !is_asked {
                link.reported.clear();
            } else if voters.contains(raft.member()) && raft.status().is_linked(voter) {
                self.outbox.push((voter, probe(now, Bytes::new())));
            }
        }
    }

    /// Returns whether so many links of `voter` have dropped a probe that its large messages cannot
    /// reach a majority.
    pub(super) fn has_bad_links(&self, raft: &Raft, voter: Member) -> bool {
        !reaches_majority(raft, voter, |other| {
            self.between(raft, voter, other) != Some(Outcome::Dropped)
        })
    }

    /// Returns whether probes have shown that the large messages of `voter` reach a majority without
    /// this node. Until enough links have been probed, a voter has neither good nor bad links.
    pub(super) fn has_good_links(&self, raft: &Raft, voter: Member) -> bool {
        reaches_majority(raft, voter, |other| {
            other != raft.member() && self.between(raft, voter, other) == Some(Outcome::Echoed)
        })
    }

    /// Returns the outcome for the link between two voters, if it is known. If both have probed it,
    /// one echo suffices.
    fn between(&self, raft: &Raft, one: Member, other: Member) -> Option<Outcome> {
        let reported = |from: Member, to: Member| {
            let reported = &self.links.get(&from)?.reported;
            reported.iter().find(|(peer, _)| *peer == to).map(|(_, outcome)| *outcome)
        };
        // Followers do not probe their links to the leader, so their results for those are old.
        match [one, other].map(|end| end == raft.member()) {
            [true, _] => self.links.get(&other)?.outcome,
            [_, true] => self.links.get(&one)?.outcome,
            _ => match (reported(one, other), reported(other, one)) {
                (_, echoed @ Some(Outcome::Echoed)) => echoed,
                (first, second) => first.or(second),
            },
        }
    }
}

fn probe(now: Instant, padding: Bytes) -> LinkProbe {
    LinkProbe { is_echo: false, sent_at: now.as_nanos(), padding, delays: Vec::new() }
}

/// Returns whether `voter` and the other voters for which `reaches` holds are a majority.
fn reaches_majority(raft: &Raft, voter: Member, reaches: impl Fn(Member) -> bool) -> bool {
    let voters = raft.log().voters();
    voters.iter().filter(|other| *other == voter || reaches(*other)).count() >= voters.majority()
}
