//! What people follow in the log: one line for each change of role, in fixed words.

use super::Replica;
use crate::raft::{Cause, Event, Timeline};
use crate::storage::Disk;
use crate::time::{Duration, Instant};
use crate::types::Term;

/// A broken protocol is told of once in this time.
const WARNING_PERIOD: Duration = Duration::from_secs(1);

impl<D: Disk> Replica<D> {
    /// Logs the changes of this turn.
    pub(super) fn announce(&mut self, now: Instant) {
        let id = self.own.member;
        self.counters.events = self.raft.take_events();
        for event in self.counters.events.clone() {
            match event {
                Event::ElectionStarted { term, cause } => {
                    let cause = cause.as_str();
                    *self.counters.elections.entry(cause).or_default() += 1;
                    let port = self.port(id);
                    log::info!("election started id={id} port={port} term={term} cause=\"{cause}\"");
                }
                Event::Won { .. } => {}
                Event::Elected { term, timeline, committed } => {
                    self.counters.leader_changes += 1;
                    self.announce_elected(term, timeline, committed);
                }
                Event::NewLeader { leader, term } => {
                    self.counters.leader_changes += 1;
                    let port = self.port(leader);
                    log::info!("new leader id={leader} port={port} term={term}");
                }
                Event::SteppingDown { from, to } => {
                    let port = self.port(id);
                    log::info!("stepping down id={id} port={port} term={from} new_term={to}");
                }
                // Who breaks it once may do so in every message.
                Event::ProtocolViolation { .. } if now < self.own.no_warning_before => {}
                Event::ProtocolViolation { from, what } => {
                    self.own.no_warning_before = now + WARNING_PERIOD;
                    log::error!("node {from} broke the protocol, its message was dropped: {what}");
                }
            }
        }
    }

    /// The winner's line, with the time line of the fail-over as the winner saw it.
    fn announce_elected(&mut self, term: Term, timeline: Timeline, committed: Instant) {
        let id = self.own.member;
        let steps = timeline.steps(committed);
        let [noticed, won, committed] = steps.map(millis);
        let since = match timeline.cause {
            Cause::Founding => "founding",
            _ if timeline.last_heard == self.own.started => "start",
            _ => {
                self.counters.on_failover(steps);
                "last heard"
            }
        };
        log::info!(
            "elected leader id={id} port={} term={term} cause=\"{}\" since=\"{since}\" \
             noticed_ms={noticed:.1} won_ms={won:.1} first_commit_ms={committed:.1}",
            self.port(id),
            timeline.cause.as_str(),
        );
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
