//! Connects the dispatcher's attempts to the send queues of their connections.

use kvstore_core::time::Instant;
use kvstore_protocol::client::RequestBody;

use super::call::{CallId, Pending};
use super::{Action, Dispatcher, LinkId};
use crate::core::error::Error;
use crate::core::send_queue::{QUEUE_DELAY, SendQueue};

impl Dispatcher {
    /// Returns whether a node may still be receiving or serving an attempt of `call`, which has
    /// failed or was cancelled. An owner that limits its calls should count such a call until this
    /// is false. It becomes false when the responses arrive or their connections time out.
    #[must_use]
    pub fn has_abandoned_attempts(&self, call: CallId) -> bool {
        self.queues.values().any(|queue| queue.has_abandoned(call))
    }

    /// Returns whether `call` has an attempt in flight. A call that pauses before a retry may have
    /// none.
    #[must_use]
    pub fn awaits_response(&self, call: CallId) -> bool {
        self.calls.get(call).is_some_and(|pending| !pending.attempts.in_flight.is_empty())
    }

    pub(super) fn queue(&mut self, link: LinkId) -> &mut SendQueue {
        self.queues.get_mut(&link).expect("a lost link has no attempts in flight")
    }

    /// Returns the action that sends a waiting attempt, if its connection has capacity now.
    pub(super) fn next_queued(&mut self, now: Instant) -> Option<Action> {
        self.queues
            .iter_mut()
            .find_map(|(&link, queue)| Some(Action::Send { link, request: queue.pop(now)? }))
    }

    /// Returns the action that asks a node for a receipt: a status request whose response proves
    /// that the earlier requests have arrived. It is sent if attempts are queued behind a full send
    /// window, and the connection's oldest call began at least `QUEUE_DELAY` ago.
    ///
    /// Only the node that takes the writes is asked. Other nodes get only hedged attempts, and
    /// sending those faster would waste bandwidth.
    pub(super) fn ask_for_receipt(&mut self, now: Instant) -> Option<Action> {
        let takes_writes = |link| {
            self.known.relies_on_relay
                || self.known.leaders().any(|node| node.link.id() == Some(link))
        };
        let is_slow = |link| {
            (self.in_flight.range((link, 0)..=(link, u64::MAX)))
                .find_map(|(_, sent)| self.calls.get(sent.call))
                .is_some_and(|oldest| oldest.began + QUEUE_DELAY <= now)
        };
        let (&link, _) = self.queues.iter().find(|(link, queue)| {
            queue.may_ask_for_receipt() && takes_writes(**link) && is_slow(**link)
        })?;
        let request = self.tracked_request(link, RequestBody::Status);
        Some(Action::Send { link, request: self.queue(link).ask_for_receipt(now, request) })
    }

    /// Discards the call's attempts that are still in a send queue, so that they do not make its
    /// outcome unknown.
    pub(super) fn withdraw_waiting(&mut self, pending: &mut Pending) {
        for attempt in pending.attempts.in_flight.clone() {
            if self.withdraw(attempt.link, attempt.request) {
                pending.attempts.on_not_sent(attempt.request);
                pending.rejection.get_or_insert(Error::TimedOut);
                self.known.on_not_awaited(attempt.link);
            }
        }
    }

    /// Stops waiting for the call's attempts, and discards those that have not been sent. If the
    /// call `is_abandoned`, the attempts already sent keep their timeouts. Without those timeouts,
    /// calls with short deadlines would never notice that a node is unresponsive.
    pub(super) fn stop_awaiting(&mut self, pending: &Pending, is_abandoned: bool) {
        for attempt in &pending.attempts.in_flight {
            self.known.on_not_awaited(attempt.link);
            if !self.withdraw(attempt.link, attempt.request) && is_abandoned {
                self.queue(attempt.link).abandon(pending.id, attempt.request, attempt.give_up_at);
            }
        }
    }

    /// Discards an attempt if it is still in the send queue, and returns whether it was.
    fn withdraw(&mut self, link: LinkId, request: u64) -> bool {
        let was_waiting = self.queue(link).withdraw(request);
        if was_waiting
            && let Some(key) = self.in_flight.remove(&(link, request)).and_then(|sent| sent.session)
        {
            self.ephemeral.on_attempt_ended(key, true);
        }
        was_waiting
    }

    /// Closes a connection whose abandoned attempts have timed out, and returns whether there was
    /// one.
    pub(super) fn close_stalled_link(&mut self, now: Instant) -> bool {
        let Some((link, _)) = self.stalls().find(|(_, at)| *at <= now) else { return false };
        self.known.on_unresponsive(link, now);
        self.give_up(now, link, "no response");
        true
    }

    /// Returns when [`close_stalled_link`](Self::close_stalled_link) may next have something to do.
    pub(super) fn next_stall(&self) -> Instant {
        self.stalls().map(|(_, at)| at).min().unwrap_or(Instant::MAX)
    }

    /// Returns each connection that has abandoned attempts, with the time at which they time out.
    fn stalls(&self) -> impl Iterator<Item = (LinkId, Instant)> {
        self.queues.iter().filter_map(|(&link, queue)| {
            let index = self.known.by_link(link)?;
            let progress_at = self.known.nodes[index].progress_at;
            let stalls_at = queue.abandoned_timeout?.max(progress_at + self.stall_timeout(index));
            Some((link, stalls_at + queue.drain_time() * 2))
        })
    }
}
