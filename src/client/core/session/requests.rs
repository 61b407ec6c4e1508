//! The sending half of a session: chooses the node for each attempt, and when to send it.

use rand::RngExt;

use super::{
    Action, BACKUP_HEDGE_DELAY, Call, ENDPOINT_CHECK_TIMEOUT, GIVE_UP, LAST_ATTEMPT_MARGIN,
    LEADER_HEDGE_DELAY, LEADER_HEDGE_DELAY_MAX, LinkId, PARKED_HEDGE_DELAY, PAUSE_MAX, PAUSE_MIN, Pending,
    READ_HEDGE_DELAY, SPARE_PAUSE_MAX, Session, TAKEN_WITHIN, TRANSFER_HEDGE_DELAY,
};
use crate::client::core::attempts::{Attempt, NamedBy};
use crate::client::core::error::{Error, WriteId};
use crate::client::core::known_nodes::{LinkState, Route};
use crate::time::{Duration, Instant};
use crate::types::Sequence;
use crate::wire::client::{Request, RequestBody, Write};

impl Session {
    /// Returns the next action for the request in progress.
    pub(super) fn ask(&mut self, now: Instant) -> Action {
        if let Some(action) = self.check_endpoints(now) {
            return action;
        }
        let pending = self.pending_mut();
        if pending.should_stop_retrying(now) {
            return Action::Wait { until: pending.deadline };
        }
        match pending.pause_until {
            Some(until) if now < until => return self.wait(now),
            Some(_) => {
                pending.pause_until = None;
                self.known.begin_round();
            }
            None => {}
        }
        let pending = self.pending_mut();
        let (route, within_hedge_delay, fan_out) =
            (pending.asked.route(), pending.attempts.is_within_hedge_delay(), pending.fan_out);
        let to_leader = route == Route::Leader;
        let is_status_request = matches!(pending.asked, Call::Other(RequestBody::Status));
        let fan_out = fan_out || to_leader && self.known.leader_is_demoted(now);
        let is_untried_leader =
            |index: usize| to_leader && self.known.is_leader(index) && !self.known.leader_is_awaited();
        match self.known.next(route, now, fan_out) {
            Some(index) if !within_hedge_delay || fan_out || is_untried_leader(index) => {
                self.send_or_dial(index, now)
            }
            Some(_) => self.wait(now),
            None if within_hedge_delay || self.known.has_recent_dial(route, now) => self.wait(now),
            None => match self.known.lost(route, is_status_request) {
                Some(error) if self.known.next_dial_due(now) == Instant::MAX => {
                    self.fail_early(error);
                    self.pull(now)
                }
                // Do not fail the request yet: a pending dial may still reach a usable node.
                Some(_) => self.wait(now),
                None => {
                    if self.known.another_round_helps(route, now) {
                        self.pause(now, 1);
                    }
                    self.wait(now)
                }
            },
        }
    }

    /// Checks that endpoints missing from the member list are not in a different cluster. Returns the next
    /// action of that check, or `None` if the request may be sent.
    fn check_endpoints(&mut self, now: Instant) -> Option<Action> {
        if let Some(error) = self.known.conflict() {
            self.fail_early(error);
            return Some(self.pull(now));
        }
        if let Some(index) = self.known.next_to_check() {
            return Some(self.dial(index, now));
        }
        let since = self.known.checking_since()?;
        let Pending { began, deadline, .. } = *self.pending_mut();
        let until = since + ENDPOINT_CHECK_TIMEOUT.min(deadline.since(began) / 4);
        (now < until).then_some(Action::Wait { until: until.min(deadline) })
    }

    /// Sends an attempt to node `index` if it is connected. Otherwise dials it, or waits for its pending
    /// dial.
    fn send_or_dial(&mut self, index: usize, now: Instant) -> Action {
        match self.known.node(index).link {
            LinkState::Up { link } => Action::Send { link, request: self.next_attempt(index, link, now) },
            LinkState::Down => self.dial(index, now),
            LinkState::Dialling { .. } => self.wait(now),
        }
    }

    fn dial(&mut self, index: usize, now: Instant) -> Action {
        let link = self.known.dial(index, now);
        Action::Dial { link, address: self.known.node(index).address.clone() }
    }

    /// Schedules the next spare connection (one opened in advance of a failover), and doubles the delay for
    /// the one after it.
    pub(super) fn schedule_spare(&mut self, now: Instant) {
        let (at, pause) = &mut self.next_spare;
        *at = now + *pause + *pause * self.rng.random_range(0..=1_000) / 1_000;
        *pause = (*pause * 2).min(SPARE_PAUSE_MAX);
    }

    /// Pauses the request before the nodes are tried again. The pause is a random time from `PAUSE_MIN` to
    /// `PAUSE_MAX`, multiplied by `factor`.
    pub(super) fn pause(&mut self, now: Instant, factor: u32) {
        let nanos = self.rng.random_range(PAUSE_MIN.as_nanos()..=PAUSE_MAX.as_nanos());
        let pause = Duration::from_nanos(u64::try_from(nanos).expect("milliseconds")) * factor;
        self.pending_mut().pause_until = Some(now + pause);
    }

    pub(super) fn cut_pause_if(&mut self, is_news: bool) {
        if let Some(pending) = self.pending.as_mut().filter(|_| is_news) {
            pending.pause_until = None;
        }
    }

    /// Returns an `Action::Wait` until the next timer expires, or an `Action::Dial` if it is time to connect
    /// to another node in advance of a failover.
    fn wait(&mut self, now: Instant) -> Action {
        let is_due = self.next_spare.0 <= now;
        let pending = self.pending_mut();
        if is_due && pending.attempts.is_within_hedge_delay() && pending.asked.route() != Route::Given {
            self.schedule_spare(now);
            if let Some(index) = self.known.unconnected(now) {
                return self.dial(index, now);
            }
        }
        let dial_due = self.known.next_dial_due(now);
        let pending = self.pending_mut();
        let due = pending.attempts.next_due().min(dial_due).min(pending.ends_at(now));
        Action::Wait { until: due.min(pending.pause_until.unwrap_or(Instant::MAX)) }
    }

    /// Builds the next attempt of the request for node `index`, and records it as in flight.
    fn next_attempt(&mut self, index: usize, link: LinkId, now: Instant) -> Request {
        let id = self.take_request_id();
        let body = self.next_body(now);
        let unresponsive_leader = self.known.unresponsive_leader_for(index, now);
        let leads = self.known.is_leader(index);
        self.known.on_asked(index);
        let (usual, leader_term) = (self.usual, self.known.leader_term());
        let pending = self.pending_mut();
        let hedge_at = now + pending.timeout(leads, usual);
        pending.attempts.on_sent(Attempt {
            request: id,
            link,
            sent_at: now,
            to_leader: leads,
            leader_term,
            hedge_at,
            give_up_at: hedge_at + GIVE_UP,
            overdue: false,
        });
        let time_left = pending.deadline.since(now).as_millis().max(1);
        Request {
            id,
            time_left_ms: u32::try_from(time_left).unwrap_or(u32::MAX),
            unresponsive_leader: unresponsive_leader.filter(|_| pending.asked.route() == Route::Leader),
            body,
        }
    }

    fn next_body(&mut self, now: Instant) -> RequestBody {
        let cluster_time = self.cluster_time_at(now).expect("a server hello has reported the cluster time");
        let pending = self.pending.as_mut().expect("a request is in progress");
        let operation = match &pending.asked {
            Call::Other(body) => return body.clone(),
            Call::Write(operation) => operation.clone(),
        };
        let identity =
            pending.identity.get_or_insert_with(|| self.ephemeral.next_identity(cluster_time, &mut self.rng));
        let WriteId { client, sequence } = identity.clone();
        let acknowledged = match pending.named_by {
            NamedBy::Session => sequence,
            NamedBy::Caller | NamedBy::Unnamed => Sequence(0),
        };
        RequestBody::Write(Write { client, sequence, acknowledged, operation })
    }

    /// Handles expired timers. After a slow dial or an overdue response, marks the request to be sent to all
    /// nodes. Also closes connections that have timed out.
    pub(super) fn note_unresponsive(&mut self, now: Instant) {
        let began = self.pending.as_ref().map(|pending| pending.began);
        let (mut given_up, unresponsive) = self.known.note_slow_dials(now, began);
        if let Some(pending) = &mut self.pending {
            // A slow dial is no reason to send the request to all nodes while another attempt is in flight
            // and not yet overdue.
            pending.fan_out |= unresponsive && !pending.attempts.is_within_hedge_delay();
            for attempt in pending.attempts.in_flight() {
                if !attempt.overdue && attempt.hedge_at <= now {
                    attempt.overdue = true;
                    pending.fan_out = true;
                    self.known.on_unresponsive(attempt.link, now);
                }
                if attempt.give_up_at <= now {
                    given_up.push(attempt.link);
                }
            }
        }
        for link in given_up {
            self.give_up(now, link, "no response");
        }
    }

    pub(super) fn take_request_id(&mut self) -> u64 {
        self.next_request += 1;
        self.next_request - 1
    }

    pub(super) fn pending_mut(&mut self) -> &mut Pending {
        self.pending.as_mut().expect("a request is in progress")
    }
}

impl Pending {
    /// Returns the request's effective deadline. It is earlier for a snapshot or backup that no node is
    /// working on.
    pub(super) fn ends_at(&mut self, now: Instant) -> Instant {
        let takes_long =
            matches!(self.asked, Call::Other(RequestBody::Snapshot | RequestBody::Backup { .. }));
        // A node rejects a request quickly, so an attempt that has been in flight for `GIVE_UP` is being
        // worked on. Also keep the full deadline after `Busy`, because that node may accept the request soon.
        let is_taken = self.attempts.in_flight().iter().any(|attempt| attempt.sent_at + GIVE_UP <= now);
        if !takes_long || is_taken || matches!(self.rejection, Some(Error::Busy(_))) {
            self.untaken_since = None;
            return self.deadline;
        }
        self.deadline.min(*self.untaken_since.get_or_insert(now) + TAKEN_WITHIN)
    }

    /// Returns whether to stop retrying a write whose attempts were all rejected, because its deadline is
    /// near. A retry that got no response in time would turn a certain failure into an unknown outcome.
    fn should_stop_retrying(&self, now: Instant) -> bool {
        let last_attempt_margin = LAST_ATTEMPT_MARGIN.min(self.deadline.since(self.began) / 10);
        let is_rejected = self.attempts.sent() > 0 && !self.attempts.perhaps_applied();
        matches!(self.asked, Call::Write(_)) && is_rejected && self.deadline.since(now) < last_attempt_margin
    }

    /// Returns how long to wait for a node's response before also trying other nodes.
    fn timeout(&self, leads: bool, usual: Duration) -> Duration {
        match (self.asked.route(), &self.asked) {
            // Do not try other nodes while one is taking a snapshot. A snapshot can take any amount of time,
            // and another node would only start a second one.
            (_, Call::Other(RequestBody::Snapshot | RequestBody::Backup { snapshot: None, .. })) => {
                self.deadline.since(self.began)
            }
            (_, Call::Other(RequestBody::Backup { .. })) => BACKUP_HEDGE_DELAY,
            (Route::Any | Route::Given, _) => READ_HEDGE_DELAY,
            (Route::Leader, Call::Other(RequestBody::Transfer { .. })) if leads => TRANSFER_HEDGE_DELAY,
            (Route::Leader, _) if leads => (usual * 2).clamp(LEADER_HEDGE_DELAY, LEADER_HEDGE_DELAY_MAX),
            (Route::Leader, _) => PARKED_HEDGE_DELAY,
        }
    }
}
