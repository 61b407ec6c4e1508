//! Measures how long the links between voters take to carry a large message in both directions.
//!
//! Heartbeats are small enough to pass a link with a wrong MTU or a slow uplink, so they prove
//! little. Entries are no better: a follower sends none, and a write that cannot reach the leader
//! never becomes an entry.
//!
//! Nodes probe only while the leader has a reason to [ask](LinkProbes::ask). Each node then sends
//! small probes, which measure the round trip. Their echoes carry the echoing node's results, which
//! is how the leader learns them. After such an echo, a node may send a large probe, which is as
//! large as the recent entries. Its *delay* is the time that it takes beyond what the round trip
//! explains.
//!
//! A large probe that is dropped blocks its link until TCP gives up. So a node sends only one at a
//! time, and repeats a slow one at growing intervals. It never [risks](LinkProbes::may_probe) a
//! leader's quorum unless another voter is known to have good links.

use kvstore_core::raft::Raft;
use kvstore_core::time::{Duration, Instant, millis};
use kvstore_core::wire::Bytes;
use kvstore_core::wire::entry::Member;
use kvstore_protocol::peer::{LinkProbe, PeerMessage};
use litemap::LiteMap;

use super::{MAX_WAIT, responsive_progress};
use crate::replica::transport::Transport;

/// A link is slow from this delay on. The largest probe takes that long at 20 Mbit/s.
pub(super) const SLOW_LINK: Duration = Duration::from_millis(100);
/// The delay at which a probe counts as dropped. Measured delays are limited to this value.
pub(super) const DROPPED: Duration = Duration::from_secs(2);
/// The least padding of a large probe, in bytes. It fills a jumbo frame.
const MIN_PADDING: usize = 10_000;
/// The round trips that TCP's slow start needs to carry the largest probe there and back.
const ROUND_TRIPS: u32 = 12;
/// The time between two small probes of a link.
const SMALL_PERIOD: Duration = Duration::from_millis(500);
/// How many small probes in a row a link must have echoed to count as steady. The fastest gives the
/// round trip, because the others may have waited behind a large message.
const STEADY_ECHOES: usize = 3;
/// The time between two large probes of a link. Each slow result doubles it.
const LARGE_PERIOD: Duration = Duration::from_secs(4);
/// How long a node keeps probing after the leader has last asked.
const ASKED_FOR: Duration = Duration::from_secs(5);
/// How long a large entry determines the size of the probes.
const ENTRY_TTL: Duration = Duration::from_secs(900);

/// What this node knows about its link to one voter.
#[derive(Default)]
struct Link {
    /// The delay of the last large probe. Unless it is slow, it is forgotten after twice
    /// `LARGE_PERIOD`.
    delay: Option<Duration>,
    probed_at: Instant,
    /// The time from `probed_at` until the next large probe.
    wait: Duration,
    /// The round trips of the latest small probes that were echoed without a gap, newest first.
    round_trips: Vec<Duration>,
    echoed_at: Instant,
    /// The delays that the voter has measured on its own links, in milliseconds.
    reported: Vec<(Member, u64)>,
}

impl Link {
    fn has_gap(&self, now: Instant) -> bool {
        now.since(self.echoed_at) >= SMALL_PERIOD * 2
    }

    /// Returns the round trip if the link is steady. A link that large writes keep blocking is not.
    fn round_trip(&self, now: Instant) -> Option<Duration> {
        let is_steady = self.round_trips.len() == STEADY_ECHOES && !self.has_gap(now);
        self.round_trips.iter().copied().min().filter(|_| is_steady)
    }
}

/// The large probe whose echo has not arrived yet.
#[derive(Clone, Copy)]
struct InFlight {
    to: Member,
    sent_at: Instant,
    /// When the echo would arrive at the latest if only the distance delayed it.
    expected_at: Instant,
}

/// This node's probes, and the results that it knows.
#[derive(Default)]
pub(crate) struct LinkProbes {
    links: LiteMap<Member, Link>,
    in_flight: Option<InFlight>,
    asked_until: Instant,
    next_small_at: Instant,
    /// The size of the largest recent entry in bytes, and when it was applied.
    largest_entry: (usize, Instant),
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
        *self = Self { largest_entry: self.largest_entry, ..Self::default() };
    }

    /// Records that an entry of `bytes` has been applied.
    pub(crate) fn on_applied(&mut self, now: Instant, bytes: usize) {
        let (largest, at) = self.largest_entry;
        if bytes >= largest.min(LinkProbe::MAX_PADDING) || now.since(at) >= ENTRY_TTL {
            self.largest_entry = (bytes, now);
        }
    }

    /// Discards the probe in flight, because a pause of this process would count as its delay.
    pub(crate) fn on_stalled(&mut self) {
        self.in_flight = None;
    }

    /// Handles a probe or an echo from `from`.
    pub(crate) fn on_message(&mut self, now: Instant, from: Member, probe: LinkProbe, raft: &Raft) {
        let sent_at = Instant::from_nanos(probe.sent_at);
        if !probe.is_echo {
            if raft.leader() == Some(from) {
                self.ask(now);
            }
            let results = self.links.iter();
            let delays = results.filter_map(|(to, link)| Some((*to, millis(link.delay?))));
            let echo = LinkProbe { is_echo: true, delays: delays.collect(), ..probe };
            self.outbox.push((from, echo));
        } else if probe.padding.is_empty() {
            self.on_small_echo(now, from, now.since(sent_at), probe.delays, raft);
        } else if self.in_flight.is_some_and(|sent| (sent.to, sent.sent_at) == (from, sent_at)) {
            self.end_probe(now);
        }
    }

    /// Handles the echo of a small probe: records the round trip and the delays that `from`
    /// reports, and sends it a large probe if one is due.
    fn on_small_echo(
        &mut self,
        now: Instant,
        from: Member,
        took: Duration,
        delays: Vec<(Member, u64)>,
        raft: &Raft,
    ) {
        let Some(link) = self.links.get_mut(&from) else { return };
        link.reported = delays;
        link.round_trips.truncate(if link.has_gap(now) { 0 } else { STEADY_ECHOES - 1 });
        link.round_trips.insert(0, took);
        link.echoed_at = now;
        let bytes = self.largest_entry.0.clamp(MIN_PADDING, LinkProbe::MAX_PADDING);
        if let Some(round_trip) = link.round_trip(now)
            && now.since(link.probed_at) >= link.wait
            && self.in_flight.is_none()
            && self.may_probe(now, from, bytes, raft)
        {
            let expected_at = now + round_trip.min(DROPPED) * ROUND_TRIPS;
            self.in_flight = Some(InFlight { to: from, sent_at: now, expected_at });
            self.outbox.push((from, probe(now, vec![0; bytes].into())));
        }
    }

    /// Returns whether a large probe of `bytes` may be sent to `to` now.
    ///
    /// A link to the leader is probed only by the leader, so that probes never block two of its
    /// links at the same time. The leader probes a voter that it needs for its quorum only if that
    /// voter could replace it. That case matters, because a follower that keeps relaying a large
    /// write keeps its link blocked.
    fn may_probe(&self, now: Instant, to: Member, bytes: usize, raft: &Raft) -> bool {
        let Some(progress) = raft.status().progress_of(to) else {
            return raft.leader().is_some_and(|leader| leader != to);
        };
        let others = self.links.iter().filter(|(voter, link)| {
            **voter != to
                && link.round_trip(now).is_some()
                && responsive_progress(now, raft, **voter).is_some()
        });
        let is_needed = others.count() + 1 < raft.log().voters().majority();
        // Do not probe while many entries are in flight, because the time spent behind them would
        // count as the probe's delay.
        progress.in_flight_bytes < bytes && (!is_needed || self.most_delay(raft, to) < SLOW_LINK)
    }

    /// Records the delay of the probe in flight.
    fn end_probe(&mut self, now: Instant) {
        let Some(InFlight { to, expected_at, .. }) = self.in_flight.take() else { return };
        let Some(link) = self.links.get_mut(&to) else { return };
        let delay = now.since(expected_at).min(DROPPED);
        log::debug!("a large probe of the link to node {to} had a delay of {delay:?}");
        link.wait = match delay >= SLOW_LINK {
            true => (link.wait * 2).clamp(LARGE_PERIOD, MAX_WAIT),
            false => LARGE_PERIOD,
        };
        (link.delay, link.probed_at) = (Some(delay), now);
    }

    /// Sends the probes and the echoes that are due. Call this in every turn.
    pub(crate) fn step(&mut self, now: Instant, raft: &Raft, transport: &mut dyn Transport) {
        if self.in_flight.is_some_and(|sent| now.since(sent.expected_at) >= DROPPED) {
            self.end_probe(now);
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
                link.delay.take_if(|delay| *delay < SLOW_LINK);
            }
            if !is_asked {
                link.reported.clear();
            } else if voters.contains(raft.member()) && raft.status().is_linked(voter) {
                self.outbox.push((voter, probe(now, Bytes::new())));
            }
        }
    }

    /// Returns the least delay with which `voter` may reach a majority. A link without a result
    /// counts as fast.
    pub(super) fn least_delay(&self, raft: &Raft, voter: Member) -> Duration {
        to_majority(raft, voter, |other| self.between(raft, voter, other).unwrap_or_default())
    }

    /// Returns the highest delay with which `voter` may reach a majority without this node. A link
    /// without a result counts as dropping large messages.
    pub(super) fn most_delay(&self, raft: &Raft, voter: Member) -> Duration {
        to_majority(raft, voter, |other| {
            self.between(raft, voter, other).filter(|_| other != raft.member()).unwrap_or(DROPPED)
        })
    }

    /// Returns the delay of the link between two voters, if it is known.
    fn between(&self, raft: &Raft, one: Member, other: Member) -> Option<Duration> {
        let result_of = |from: Member, to: Member| {
            let reported = &self.links.get(&from)?.reported;
            reported.iter().find(|(peer, _)| *peer == to).map(|(_, ms)| Duration::from_millis(*ms))
        };
        // Followers do not probe their links to the leader, so their results for those are old.
        match [one, other].map(|end| end == raft.member()) {
            [true, _] => self.links.get(&other)?.delay,
            [_, true] => self.links.get(&one)?.delay,
            _ => result_of(one, other).into_iter().chain(result_of(other, one)).min(),
        }
        .map(|delay| delay.min(DROPPED))
    }
}

fn probe(now: Instant, padding: Bytes) -> LinkProbe {
    LinkProbe { is_echo: false, sent_at: now.as_nanos(), padding, delays: Vec::new() }
}

/// Returns the delay with which `voter` reaches a majority, given its delay to each other voter.
fn to_majority(raft: &Raft, voter: Member, delay_to: impl Fn(Member) -> Duration) -> Duration {
    let voters = raft.log().voters();
    let delay = |other| if other == voter { Duration::ZERO } else { delay_to(other) };
    let mut delays = Vec::from_iter(voters.iter().map(delay));
    delays.sort_unstable();
    delays.get(voters.majority() - 1).copied().unwrap_or(DROPPED)
}
