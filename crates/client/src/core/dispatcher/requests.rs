//! The sending half of a dispatcher: chooses the node for each attempt of a call, and when to send
//! it.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Sequence;
use kvstore_protocol::client::{Request, RequestBody, RequestOptions, UnresponsiveLeader, Write};
use rand::RngExt;

use super::call::{Call, Pending};
use super::calls::Wake;
use super::{
    Action, CALM_HEDGE_DELAY, Dispatcher, ENDPOINT_CHECK_TIMEOUT, GIVE_UP, InFlight, LinkId,
    PAUSE_MAX, PAUSE_MIN, PROBING_CALLS, SPARE_PAUSE_MAX,
};
use crate::core::attempts::{Attempt, RetryDecision};
use crate::core::denial::Explanation;
use crate::core::error::{Error, WriteId};
use crate::core::known_nodes::{KnownNode, LinkState, Route};
use crate::core::send_queue::SizeClass;

/// The next step of one call.
enum Step {
    /// Dial the node with this index.
    Dial(usize),
    /// Send an attempt to the node with this index, over this connection.
    Send(usize, LinkId),
    Wait(Wake),
    Fail(Error),
}

impl Dispatcher {
    /// Advances a call that is due until it waits or ends, and queues the resulting actions.
    pub(super) fn advance(&mut self, mut pending: Box<Pending>, now: Instant) {
        if let Some(stalled) = self.note_unresponsive(&mut pending, now) {
            self.calls.put(pending, Wake::NOW);
            return self.give_up(now, stalled, "no response");
        }
        self.probe_for_leader(&mut pending, now);
        loop {
            match self.next_step(&mut pending, now) {
                Step::Dial(index) => self.dial(index, now),
                Step::Send(index, link) => self.send_attempt(&mut pending, index, link, now),
                Step::Wait(wake) => return self.calls.put(pending, wake),
                Step::Fail(error) => return self.finish(&pending, Err(error)),
            }
        }
    }

    fn next_step(&mut self, pending: &mut Pending, now: Instant) -> Step {
        if pending.ends_at(now) <= now {
            self.withdraw_waiting(pending);
            return Step::Fail(pending.error_at_deadline(&self.known));
        }
        if let Some(step) = self.decide_rejection(pending) {
            return step;
        }
        if let Some(step) = self.check_endpoints(pending, now) {
            return step;
        }
        if pending.should_stop_retrying(now, || self.known.hedge_delay(self.writes)) {
            return Step::Wait(Wake { at: pending.deadline, on_link_change: false });
        }
        match pending.pause_until {
            Some(until) if now < until => return self.wait(pending, now),
            Some(_) => {
                pending.pause_until = None;
                self.pausing.remove(&pending.id);
                // Skip nodes that another call has just failed to dial. Otherwise many calls with
                // different pauses would dial a dead node continuously.
                pending.round = self.known.begin_round(|failed_at| now < failed_at + PAUSE_MIN);
            }
            None => {}
        }
        let to_leader = pending.route == Route::Leader;
        let within_hedge_delay = pending.attempts.is_within_hedge_delay();
        // While requests are relayed to the leader through followers, every follower would relay
        // its copy. So use one follower at a time, unless its attempt is overdue.
        let fan_out = if to_leader && self.known.is_relaying(now) {
            pending.fan_out && !within_hedge_delay
        } else {
            pending.fan_out || to_leader && self.known.leader_is_demoted(now)
        };
        let is_untried_leader = |index: usize| {
            to_leader
                && self.known.is_leader(index)
                && !self.known.is_relaying(now)
                && !self.known.leaders().any(|node| pending.awaits(node))
        };
        // Parallel attempts of a large request would compete for the bandwidth that may be delaying
        // it.
        let is_parallel = fan_out && SizeClass::of(pending.payload_bytes) != SizeClass::Large;
        match pending.next_node(&self.known, now, fan_out) {
            Some(index) if !within_hedge_delay || is_parallel || is_untried_leader(index) => {
                match self.known.nodes[index].link {
                    LinkState::Up { link } => Step::Send(index, link),
                    LinkState::Down => Step::Dial(index),
                    LinkState::Dialling { .. } => self.wait(pending, now),
                }
            }
            None if !within_hedge_delay => self.end_round(pending, now),
            _ => self.wait(pending, now),
        }
    }

    /// Decides about a rejection that was put off in `Pending::undecided`, once the call has no
    /// attempt in flight. Returns the call's next step, or `None` if the call may be sent.
    fn decide_rejection(&mut self, pending: &mut Pending) -> Option<Step> {
        let rejection = pending.undecided.as_ref()?;
        if !pending.attempts.in_flight.is_empty() {
            let at = pending.attempts.next_due().min(pending.deadline);
            return Some(Step::Wait(Wake { at, on_link_change: false }));
        }
        match pending.judge(rejection) {
            RetryDecision::Fail(error) => Some(Step::Fail(Explanation::default().add_to(error))),
            RetryDecision::Renew => {
                self.renew(pending);
                None
            }
            RetryDecision::RetryNow | RetryDecision::RetryLater => {
                unreachable!("a plain retry does not depend on the other attempts")
            }
        }
    }

    /// Handles a call that has no node left to try in this round: waits for a recent dial, pauses
    /// before the next round, or fails if another round cannot help.
    fn end_round(&mut self, pending: &mut Pending, now: Instant) -> Step {
        if self.known.nodes.iter().any(|node| pending.may_try(node) && node.has_recent_dial(now)) {
            return self.wait(pending, now);
        }
        // A refresh of the member list tries each node only once, so that idle clients do not flood
        // a cluster that has no leader.
        if matches!(pending.asked, Call::MemberRefresh) {
            return match pending.attempts.in_flight[..] {
                [] => Step::Fail(pending.error_at_deadline(&self.known)),
                _ => self.wait(pending, now),
            };
        }
        let is_status_request = matches!(pending.asked, Call::Other(RequestBody::Status));
        let is_worth_a_round =
            |node: &KnownNode| pending.can_use(node) && !node.is_blocked(now, true);
        match self.known.lost(pending.route, is_status_request) {
            Some(error) if !self.known.is_dialling() => {
                return Step::Fail(pending.early_error(error));
            }
            None if self.known.nodes.iter().any(is_worth_a_round) => self.pause(pending, now, 1),
            // A pending dial or an overdue attempt may still succeed.
            _ => {}
        }
        self.wait(pending, now)
    }

    /// Checks that endpoints missing from the member list are not in a different cluster. Returns
    /// the next step of that check, or `None` if the request may be sent.
    fn check_endpoints(&mut self, pending: &Pending, now: Instant) -> Option<Step> {
        if let Some(error) = self.known.conflict.clone() {
            return Some(Step::Fail(pending.early_error(error)));
        }
        if let Some(index) = self.known.next_to_check() {
            return Some(Step::Dial(index));
        }
        let since = self.known.checking_since()?;
        let until = since + ENDPOINT_CHECK_TIMEOUT.min(pending.deadline.since(pending.began) / 4);
        (now < until)
            .then_some(Step::Wait(Wake { at: until.min(pending.deadline), on_link_change: true }))
    }

    /// Checks whether a node that reads have been avoiding, and would prefer to node `used`, can
    /// serve them again. Does nothing unless a check is due. No call waits for the result.
    fn recheck_preferred(&mut self, used: usize, now: Instant) {
        let Some(index) = self.known.take_recheck(used, now) else { return };
        // This is the cheapest linearizable read that every certificate permits.
        self.check_node(index, RequestBody::History, now);
    }

    /// Tries to reach the leader directly, if requests are being relayed to it through a follower
    /// and a try is due.
    pub(super) fn check_leader(&mut self, now: Instant) {
        for index in self.known.take_leader_checks(now) {
            self.check_node(index, RequestBody::Status, now);
        }
    }

    /// Sends `body` to node `index` without a call that waits for it, or dials the node if it is
    /// not connected. The connection is closed if no response arrives.
    fn check_node(&mut self, index: usize, body: RequestBody, now: Instant) {
        match self.known.nodes[index].link {
            LinkState::Up { link } => {
                let request = self.tracked_request(link, body);
                let call = self.in_flight[&(link, request.id)].call;
                self.queue(link).abandon(call, request.id, now + GIVE_UP);
                self.link_actions.push_back(Action::Send { link, request });
            }
            LinkState::Down => self.dial(index, now),
            LinkState::Dialling { .. } => {}
        }
    }

    /// Schedules the next spare connection (one opened in advance of a failover), and doubles the
    /// delay for the one after it.
    pub(super) fn schedule_spare(&mut self, now: Instant) {
        let pause = self.spare_pause;
        self.next_spare_at = now + pause + pause * self.rng.random_range(0..=1_000) / 1_000;
        // A proxy must soon notice another cluster at the address of a member that is down.
        if !self.known.is_proxy {
            self.spare_pause = (pause * 2).min(SPARE_PAUSE_MAX);
        }
    }

    /// Pauses a call before the nodes are tried again. The pause is a random time from `PAUSE_MIN`
    /// to `PAUSE_MAX`, multiplied by `factor`. It is extended if many calls are pausing.
    pub(super) fn pause(&mut self, pending: &mut Pending, now: Instant, factor: u32) {
        let nanos = self.rng.random_range(PAUSE_MIN.as_nanos()..=PAUSE_MAX.as_nanos());
        let pause = Duration::from_nanos(u64::try_from(nanos).expect("milliseconds")) * factor;
        let extension = match u32::try_from(self.pausing.len() / PROBING_CALLS).unwrap_or(u32::MAX)
        {
            0 => Duration::ZERO,
            steps => PAUSE_MAX * steps * self.rng.random_range(0..=1_000) / 1_000,
        };
        self.pausing.insert(pending.id, now + pause);
        pending.pause_until = Some(now + pause + extension);
    }

    /// Removes the extension from every pause, because a node has just served a call.
    pub(super) fn shorten_pauses(&mut self) {
        for (call, usual_end) in std::mem::take(&mut self.pausing) {
            if self.calls.get(call).is_some_and(|pending| pending.pause_until > Some(usual_end)) {
                self.calls.wake(call, |pending| pending.pause_until = Some(usual_end));
            }
        }
    }

    /// Makes a call wait for its next timer. First dials another node, if it is time to connect to
    /// one in advance of a failover.
    fn wait(&mut self, pending: &mut Pending, now: Instant) -> Step {
        let within_hedge_delay = pending.attempts.is_within_hedge_delay();
        if self.next_spare_at <= now && within_hedge_delay && pending.route != Route::Given {
            self.schedule_spare(now);
            if let Some(index) = self.known.unconnected(now) {
                return Step::Dial(index);
            }
        }
        let is_expected = |node: &KnownNode| node.is_blocked(now, true) && pending.may_try(node);
        let on_link_change = pending.pause_until.is_none()
            && (!within_hedge_delay || self.known.nodes.iter().any(is_expected));
        let dial_due = if on_link_change { self.known.next_dial_due(now) } else { Instant::MAX };
        let attempt_due = pending.attempts.next_due().min(pending.probe_at);
        let call_due = pending.ends_at(now).min(pending.pause_until.unwrap_or(Instant::MAX));
        Step::Wait(Wake { at: dial_due.min(attempt_due).min(call_due), on_link_change })
    }

    /// Records the next attempt of a call as in flight. Sends it to node `index` over `link`, or
    /// queues it if that connection's send window is full.
    fn send_attempt(&mut self, pending: &mut Pending, index: usize, link: LinkId, now: Instant) {
        let id = self.take_request_id();
        let body = self.next_body(pending, now);
        let leads = self.known.is_leader(index);
        if pending.attempts.sent == 0 {
            pending.revision_before = self.revision;
        }
        let reported = if leads { None } else { self.leader_to_report(pending, now) };
        let is_relayed = reported.is_some_and(|leader| leader.relay);
        let usual = self.begin_hedge_delay(pending, leads, now);
        let hedge_delay = if is_relayed {
            pending.hedge_delay(true, usual).max(pending.hedge_delay(false, usual))
        } else {
            pending.hedge_delay(leads, usual)
        };
        // Every node may need longer than the hedge delay to begin a large export, and closing the
        // connection would discard its work.
        let timeout =
            if pending.asked.begins_export() { pending.deadline.since(now) } else { hedge_delay };
        pending.attempts.on_sent(Attempt {
            request: id,
            link,
            sent_at: now,
            to_leader: leads,
            reported,
            leader_term: self.known.leader_term,
            hedge_delay,
            hedge_at: now + hedge_delay,
            give_up_at: now + timeout + GIVE_UP,
            check_at: Instant::MAX,
            overdue: false,
        });
        pending.round.on_tried(&self.known.nodes[index]);
        self.known.on_asked(index, now);
        let session = pending.slot.map(|slot| slot.session);
        if let Some(session) = session {
            self.ephemeral.on_attempt_sent(session);
        }
        self.in_flight.insert((link, id), InFlight { call: pending.id, session });
        let time_left = pending.deadline.since(now).as_millis().max(1);
        let time_left_ms = u32::try_from(time_left).unwrap_or(u32::MAX);
        let options = RequestOptions {
            unresponsive_leader: reported,
            requester: self.requester_for(pending, &body),
            caller_address: pending.caller_address,
            max_result_bytes: pending.max_result_bytes.filter(|_| body.can_be_limited()),
            local_after: self.local_after.filter(|_| body.can_be_local()),
            certificate: None,
            login: self.login.local_for(pending, now).filter(|_| !self.known.is_proxy),
        };
        let request = Request { id, time_left_ms, options, body };
        let unblocked = if self.skips_windows {
            Some(request)
        } else {
            self.queue(link).push(now, request, pending.payload_bytes)
        };
        self.link_actions.extend(unblocked.map(|request| Action::Send { link, request }));
        if pending.route == Route::Any {
            self.recheck_preferred(index, now);
        }
    }

    /// Returns the hedge delay of an ordinary attempt of `pending` that is sent now. If that is longer
    /// than the leader usually needs, schedules a leader probe.
    fn begin_hedge_delay(&self, pending: &mut Pending, leads: bool, now: Instant) -> Duration {
        let is_for_leader = pending.route == Route::Leader;
        let delay = self.known.hedge_delay(if is_for_leader { self.writes } else { self.reads });
        // Haste gains nothing if there is no other node to try.
        if delay >= CALM_HEDGE_DELAY || self.known.nodes.len() == 1 {
            return delay.max(CALM_HEDGE_DELAY);
        }
        if self.leader_probe == Some(pending.id) {
            return delay / 2;
        }
        if is_for_leader && leads {
            // A leader is silent while it copies and hashes a large value.
            let handling = Duration::from_millis(pending.payload_bytes / 100_000);
            pending.probe_at = now + delay / 2 + handling;
        }
        if pending.asked.reads_one_key() { delay } else { CALM_HEDGE_DELAY }
    }

    /// Returns the leader that an attempt at a follower reports as unresponsive, if any.
    fn leader_to_report(&self, pending: &Pending, now: Instant) -> Option<UnresponsiveLeader> {
        let mut at_leader = self.known.leaders().flat_map(|node| pending.attempts_at(node));
        let is_overdue = at_leader.any(|attempt| attempt.overdue);
        let is_unresponsive = is_overdue || self.known.leader_is_demoted(now);
        if pending.route != Route::Leader || !is_unresponsive {
            return None;
        }
        let mut leader = self.known.leader_as_unresponsive(now)?;
        // While a large write is in flight, a broken connection looks like a slow one for seconds.
        // A lease renewal cannot wait that long, so ask the follower to relay overdue requests
        // without side effects, which is cheap.
        leader.relay |= is_overdue && pending.has_living_leader && !pending.asked.has_effect();
        Some(leader)
    }

    fn next_body(&mut self, pending: &mut Pending, now: Instant) -> RequestBody {
        let operation = match &pending.asked {
            Call::Other(body) => return body.clone(),
            Call::MemberRefresh => return RequestBody::Status,
            Call::Write(operation) => operation.clone(),
        };
        let cluster_time =
            self.cluster_clock.read(now).expect("a server hello has reported the cluster time");
        if let Some(slot) = pending.slot
            && !pending.is_in_doubt()
            && self.ephemeral.release_if_stale(slot, cluster_time)
        {
            // No earlier attempt took effect or ever will, so a new id cannot cause a duplicate.
            pending.identity = None;
        }
        if pending.identity.is_none() {
            let (slot, identity) = self.ephemeral.assign(cluster_time, &mut self.rng);
            pending.slot = Some(slot);
            pending.identity = Some(identity);
        }
        let WriteId { client, sequence } =
            pending.identity.clone().expect("the write has an id by now");
        let acknowledged =
            pending.slot.map_or(Sequence(0), |slot| self.ephemeral.acknowledged(slot));
        RequestBody::Write(Write { client, sequence, acknowledged, operation })
    }

    /// Handles a call's expired timers. After a slow dial or an overdue response, marks the call to
    /// be sent to all nodes. Returns a connection that has timed out, if there is one.
    fn note_unresponsive(&mut self, pending: &mut Pending, now: Instant) -> Option<LinkId> {
        // A slow dial is no reason to send the request to all nodes while another attempt is in
        // flight and not yet overdue.
        pending.fan_out |= !pending.attempts.is_within_hedge_delay()
            && self.known.has_slow_dial(now, pending.began);
        let class = SizeClass::of(pending.payload_bytes);
        let route = pending.route;
        let mut stalled = None;
        let attempts = pending.attempts.in_flight.iter_mut();
        for attempt in attempts.filter(|attempt| attempt.hedge_at <= now) {
            let index =
                self.known.by_link(attempt.link).expect("a lost link has no attempts in flight");
            let KnownNode { progress_at, call_progress_at, .. } = self.known.nodes[index];
            let (request, answered_at) = self.known.nodes[index].last_response;
            let delivery = self.queues[&attempt.link].delivery_time(attempt.request);
            // A node that is still receiving or working through earlier requests is busy, not
            // unresponsive.
            let is_behind = request < attempt.request || delivery.is_some();
            let delivery = delivery.unwrap_or_default();
            let plain_until = attempt.sent_at.max(call_progress_at) + attempt.hedge_delay;
            // The estimated delivery time may be far too high, so limit it to leave the call enough
            // time to use another node.
            let busy_until = plain_until
                + delivery.min(GIVE_UP.max(pending.deadline.since(attempt.sent_at) / 2));
            if !attempt.overdue && is_behind {
                let until = match (class, route) {
                    // Hedging a control request costs nothing, and finds a new leader for the other
                    // calls.
                    (SizeClass::Control, _) => answered_at + attempt.hedge_delay,
                    // Another node can serve a read, whether this connection is slow or dead.
                    (SizeClass::Small, Route::Any | Route::Given) => plain_until,
                    _ => busy_until,
                };
                attempt.hedge_at = attempt.hedge_at.max(until);
                if route == Route::Leader && plain_until < until {
                    pending.probe_at = pending.probe_at.min(plain_until);
                }
            }
            if !attempt.overdue && attempt.hedge_at <= now {
                attempt.overdue = true;
                pending.fan_out = true;
                // If the node has responded to a later request, the delay concerns only this call.
                let is_unresponsive = is_behind && busy_until <= now;
                if is_unresponsive {
                    self.known.on_overdue(index, now);
                }
                // A brief delay must not move the reads to a remote node for seconds.
                if attempt.hedge_delay >= CALM_HEDGE_DELAY
                    && (is_unresponsive || route == Route::Any)
                {
                    self.known.avoid(index, now);
                }
            }
            let stalls_at = attempt.hedge_at.max(progress_at) + self.stall_timeout(index);
            attempt.give_up_at = attempt.give_up_at.max(stalls_at + delivery * 2);
            if attempt.give_up_at <= now {
                stalled = Some(attempt.link);
            } else if route == Route::Leader || self.known.relies_on_relay {
                self.check_liveness(attempt, index, delivery, now);
            }
        }
        stalled
    }

    /// Asks node `index` for its status if its overdue `attempt` is halfway to timing out.
    /// `delivery` is the time that the node may still need to receive the attempt.
    ///
    /// A commit can take many seconds on slow disks, and so can a read on a node that lags.
    /// Reconnecting and retrying would not help, because the retry would wait for an even later log
    /// index. A response to the status request keeps the connection open.
    fn check_liveness(
        &mut self,
        attempt: &mut Attempt,
        index: usize,
        delivery: Duration,
        now: Instant,
    ) {
        attempt.check_at = attempt.hedge_at.max(self.known.nodes[index].progress_at) + GIVE_UP / 2;
        if attempt.check_at <= now {
            attempt.check_at = now + GIVE_UP / 2;
            if delivery.is_zero() && self.known.take_check(index, now, attempt.check_at) {
                self.check_node(index, RequestBody::Status, now);
            }
        }
    }

    pub(super) fn take_request_id(&mut self) -> u64 {
        self.next_request += 1;
        self.next_request - 1
    }
}
