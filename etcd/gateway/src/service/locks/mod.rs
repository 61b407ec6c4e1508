//! The Lock and Election services.
//!
//! A call is a sequence of *steps*, which its [`Recipe`] chooses. Each step is an ordinary unary
//! call or watch stream, with the same [`CallKey`], user and caller. It therefore has the caller's
//! permissions, takes its turn at the nodes, counts towards the caller's shares, and survives a
//! failover. [`Intercept`] passes its output to the recipe.
//!
//! The lock implementation of `kvstore_client` does not fit here. It renews the lease itself,
//! rejects a lease that is already in the lock's queue, and its requests would bypass the gateway's
//! limits.

mod recipe;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use kvstore_client::nonblocking::Instant;
use kvstore_protocol::client::users::ROOT;

use self::recipe::{Next, Recipe, Responder};
use super::unary::UnaryCalls;
use super::{BasicCalls, Turn};
use crate::api::{Code, Method, ObserveRequest, Request, Response, Status};
use crate::call::{CallHead, CallKey, Input, Output, Payload};
use crate::pool::lock;
use crate::shares::{Limit, Limits, Permit, Quota};

/// The pause before a step that has failed is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// For each key in a lock's queue, the last call in any loop that ended while its write of that key
/// was in flight. Other calls with the same key wait until that call has left the queue. If they
/// joined meanwhile and were cancelled too, none of them could tell that the lock was never
/// granted.
pub(super) type Leaving = Arc<Mutex<BTreeMap<Bytes, CallKey>>>;

/// A call whose request has arrived. If its caller goes away, it continues until it has removed its
/// key from the lock's queue.
struct Call {
    head: CallHead,
    recipe: Recipe,
    /// When the recipe's next step starts, or `None` if that step is running. Responses are ignored
    /// until it starts, because they belong to the previous step.
    starts_at: Option<Instant>,
    has_ended: bool,
    /// The call's share of [`Limit::Waiters`], if it can wait indefinitely.
    permit: Option<Permit>,
}

/// All calls of the Lock and Election services. Call [`advance`](Self::advance) after any other
/// method, and after any step has produced output.
///
/// Invariant: every call in `changed` is in `calls`. Every call in `leaving` is in the `calls` of
/// some loop.
pub(super) struct Locks {
    /// The calls whose request has not arrived yet. The transport limits them.
    opened: BTreeMap<CallKey, CallHead>,
    calls: BTreeMap<CallKey, Call>,
    /// The calls whose last step must be cancelled, or whose next step is due.
    changed: BTreeSet<CallKey>,
    pub(super) leaving: Leaving,
    waiters: Quota,
}

impl Locks {
    pub(super) fn new(limits: &Limits, leaving: Leaving) -> Self {
        Self {
            opened: BTreeMap::new(),
            calls: BTreeMap::new(),
            changed: BTreeSet::new(),
            leaving,
            waiters: limits.quota(Limit::Waiters),
        }
    }

    /// Returns the number of calls that are open, or have ended but are still removing their key
    /// from a lock's queue.
    pub(super) fn len(&self) -> usize {
        self.opened.len() + self.calls.len()
    }

    pub(super) fn contains(&self, key: CallKey) -> bool {
        self.opened.contains_key(&key) || self.calls.contains_key(&key)
    }

    /// Runs `action` on the unary calls or the watch streams, and passes the output of steps to
    /// their recipes.
    pub(super) fn intercept<T>(
        &mut self,
        turn: &mut Turn,
        action: impl FnOnce(&mut Turn) -> T,
    ) -> T {
        let out = &mut Intercept { locks: self, now: turn.now, out: turn.out };
        action(&mut Turn { now: turn.now, cluster: turn.cluster, out })
    }

    /// Handles an input of a call of these services.
    pub(super) fn on_input(
        &mut self,
        key: CallKey,
        input: Input,
        basic: &mut BasicCalls,
        turn: &mut Turn,
    ) {
        let request = match input {
            Input::Opened(head) => {
                self.opened.insert(key, head);
                return;
            }
            Input::Request(request) => request,
            // As in etcd, an empty JSON body is an empty request.
            Input::RequestsEnded => ObserveRequest::default().into(),
            Input::Writable => return self.pass_to_step(key, input, basic, turn),
            Input::Cancelled => return self.abandon(turn.now, key, basic.unary.is_sent(key)),
        };
        let Some(head) = self.opened.remove(&key) else { return };
        match self.accept(head, request, turn) {
            Ok(call) => {
                self.calls.insert(key, call);
                self.changed.insert(key);
            }
            Err(status) => turn.out.finish(key, Err(status)),
        }
    }

    /// Checks a request, and returns its call with the share that it needs.
    fn accept(&self, head: CallHead, request: Request, turn: &Turn) -> Result<Call, Status> {
        if head.requires_leader && turn.cluster.is_leaderless(turn.now) {
            return Err(Status::NO_LEADER);
        }
        let recipe = Recipe::new(request)?;
        let permit =
            head.method.is_waiter().then(|| self.waiters.take(head.caller, 1)).transpose()?;
        Ok(Call { head, recipe, starts_at: Some(turn.now), has_ended: false, permit })
    }

    /// Cancels the steps that are over, and starts those that are due. Returns whether there were
    /// any.
    pub(super) fn advance(&mut self, basic: &mut BasicCalls, turn: &mut Turn) -> bool {
        let has_changes = !self.changed.is_empty();
        while let Some(key) = self.changed.pop_first() {
            self.pass_to_step(key, Input::Cancelled, basic, turn);
            let call = self.calls.get_mut(&key).expect("a changed call exists");
            let Some(requests) = call.recipe.requests() else {
                let mut leaving = lock(&self.leaving);
                if leaving.get(&call.recipe.key) == Some(&key) {
                    leaving.remove(&call.recipe.key);
                }
                self.calls.remove(&key);
                continue;
            };
            // A call must not join the queue while an ended call with the same key is still leaving
            // it. `expire` schedules the blocked call again.
            let is_blocked =
                call.recipe.is_joining() && lock(&self.leaving).contains_key(&call.recipe.key);
            if is_blocked || call.starts_at.take_if(|start| *start <= turn.now).is_none() {
                continue;
            }
            let mut head = CallHead { method: requests[0].method(), ..call.head.clone() };
            if call.recipe.leaves_as_root {
                head.token = None;
                head.common_name = Some(ROOT.into());
            }
            if call.permit.is_some() {
                // Give the step no deadline and no need for a leader, because `expire` checks both
                // for the whole call. If a step did so too, it could abandon a write whose outcome
                // the recipe must know to leave the queue.
                head.deadline = Some(Instant::MAX);
                head.requires_leader = false;
            }
            self.pass_to_step(key, Input::Opened(head), basic, turn);
            for request in requests {
                self.pass_to_step(key, Input::Request(request), basic, turn);
            }
        }
        has_changes
    }

    /// Passes an input to the current step of the call `key`, and the step's output to its recipe.
    ///
    /// A step is either a unary call or a watch stream. [`Input::Opened`] begins a step, and its
    /// method says which of the two it is. A later input goes to the unary calls if they have the
    /// key, and otherwise to the watches. That is also correct if no step is running, because the
    /// watches ignore a key that they do not know.
    fn pass_to_step(
        &mut self,
        key: CallKey,
        input: Input,
        basic: &mut BasicCalls,
        turn: &mut Turn,
    ) {
        let is_unary = match &input {
            Input::Opened(head) => head.method != Method::Watch,
            _ => basic.unary.contains(key),
        };
        self.intercept(turn, |turn| {
            if is_unary {
                basic.unary.on_input(key, input, turn);
            } else {
                basic.watches.on_input(key, input, turn);
            }
        });
    }

    /// Ends the waiters whose deadline has passed or that require a missing leader, and schedules
    /// the retries.
    pub(super) fn expire(&mut self, unary: &UnaryCalls, turn: &mut Turn) {
        for (key, call) in &self.calls {
            if call.starts_at.is_some_and(|start| start <= turn.now) {
                self.changed.insert(*key);
            }
        }
        let now = turn.now;
        let is_leaderless = turn.cluster.is_leaderless(now);
        self.end_waiters(unary, turn, |head| {
            if head.requires_leader && is_leaderless {
                Some(Status::NO_LEADER)
            } else {
                overdue(head, now)
            }
        });
    }

    /// Ends the waiters, so that their callers can retry at another gateway. They leave their
    /// queues, because the key of a caller that does not retry would take the lock and keep it for
    /// as long as its lease is renewed.
    pub(super) fn shut_down(&mut self, unary: &UnaryCalls, turn: &mut Turn) {
        self.end_waiters(unary, turn, |_| Some(Status::STOPPED));
    }

    /// Ends every call with `status`, and leaves the keys as they are.
    pub(super) fn end_all(&mut self, status: &Status, turn: &mut Turn) {
        for key in self.opened.keys().chain(self.calls.keys()).copied().collect::<Vec<_>>() {
            if let Some(call) = self.calls.get_mut(&key) {
                call.recipe.stop();
            }
            self.end(turn.now, key, Err(status.clone()), false, turn.out);
        }
    }

    /// Ends each open waiter for which `failure` returns an error.
    fn end_waiters(
        &mut self,
        unary: &UnaryCalls,
        turn: &mut Turn,
        failure: impl Fn(&CallHead) -> Option<Status>,
    ) {
        let open = self.calls.iter().filter(|(_, call)| !call.has_ended);
        let heads = open.map(|(key, call)| (key, &call.head)).chain(&self.opened);
        let waiters = heads.filter(|(_, head)| head.method.is_waiter());
        let failed = waiters.filter_map(|(key, head)| Some((*key, failure(head)?)));
        for (key, status) in failed.collect::<Vec<_>>() {
            self.end(turn.now, key, Err(status), unary.is_sent(key), turn.out);
        }
    }

    /// Sends `result` to the caller unless the call has ended, and [abandons](Self::abandon) the
    /// call.
    fn end(
        &mut self,
        now: Instant,
        key: CallKey,
        result: Result<(), Status>,
        is_sent: bool,
        out: &mut dyn Output,
    ) {
        if self.calls.get(&key).is_none_or(|call| !call.has_ended) {
            out.finish(key, result);
        }
        self.abandon(now, key, is_sent);
    }

    /// Makes a call that has ended remove its key from the lock's queue. `is_sent` says whether its
    /// last step may have reached a node.
    fn abandon(&mut self, now: Instant, key: CallKey, is_sent: bool) {
        self.opened.remove(&key);
        let Some(call) = self.calls.get_mut(&key) else { return };
        call.has_ended = true;
        if call.recipe.abandon(is_sent && call.starts_at.is_none()) {
            lock(&self.leaving).insert(call.recipe.key.clone(), key);
        } else {
            call.starts_at = Some(now);
            self.changed.insert(key);
        }
    }
}

/// Returns the error of a call whose deadline has passed. It is not `Unavailable`, because the
/// cluster is not at fault.
fn overdue(head: &CallHead, now: Instant) -> Option<Status> {
    head.is_overdue(now).then(|| Status::new(Code::DEADLINE_EXCEEDED, "context deadline exceeded"))
}

/// Passes the output of each step to its recipe, and that of all other calls to their callers.
struct Intercept<'a> {
    locks: &'a mut Locks,
    now: Instant,
    out: &'a mut dyn Output,
}

impl Intercept<'_> {
    /// Lets the recipe of `key` handle an output of its step. `handle` gets a function that
    /// responds to the caller.
    fn deliver(&mut self, key: CallKey, handle: impl FnOnce(&mut Recipe, Responder) -> Next) {
        let Self { locks, now, out } = self;
        // Check the deadline here too. `expire` runs only periodically, and a caller that has given
        // up must not be granted the lock.
        let call = &locks.calls[&key];
        if call.permit.is_some()
            && !call.has_ended
            && let Some(status) = overdue(&call.head, *now)
        {
            locks.end(*now, key, Err(status), true, *out);
        }
        let Some(call) = locks.calls.get_mut(&key).filter(|call| call.starts_at.is_none()) else {
            return;
        };
        call.starts_at =
            Some(match handle(&mut call.recipe, &mut |response| out.send(key, response)) {
                Next::Continue => return,
                Next::Step => *now,
                Next::Retry => *now + RETRY_PAUSE,
                Next::End(result) => return locks.end(*now, key, result, false, *out),
            });
        locks.changed.insert(key);
    }

    /// Returns whether the call is a `Lock` or a `Campaign`. Their steps send nothing large to the
    /// caller, and must go on after it has disconnected, so they never wait for capacity.
    fn is_contender(&self, key: CallKey) -> bool {
        let method = self.locks.calls.get(&key).map(|call| call.head.method);
        matches!(method, Some(Method::Lock | Method::Campaign))
    }
}

impl Output for Intercept<'_> {
    fn send_payload(&mut self, key: CallKey, payload: Payload) {
        if !self.locks.calls.contains_key(&key) {
            return self.out.send_payload(key, payload);
        }
        payload.for_each(|response| {
            self.deliver(key, |recipe, send| recipe.on_response(response, send));
        });
    }

    fn respond(&mut self, key: CallKey, response: Response, permit: Permit) {
        if self.locks.calls.contains_key(&key) {
            self.send(key, response);
        } else {
            self.out.respond(key, response, permit);
        }
    }

    fn finish(&mut self, key: CallKey, result: Result<(), Status>) {
        // A step's success needs no handling, because the recipe has already seen its response.
        if !self.locks.calls.contains_key(&key) {
            self.out.finish(key, result);
        } else if let Err(status) = result {
            self.deliver(key, |recipe, _| recipe.on_error(status));
        }
    }

    fn has_capacity(&mut self, key: CallKey) -> bool {
        self.is_contender(key) || self.out.has_capacity(key)
    }

    fn has_own_capacity(&mut self, key: CallKey) -> bool {
        self.is_contender(key) || self.out.has_own_capacity(key)
    }

    fn is_full(&mut self, key: CallKey) -> bool {
        self.out.is_full(key)
    }

    fn is_reading(&mut self, key: CallKey) -> bool {
        self.out.is_reading(key)
    }

    fn pause_requests(&mut self, key: CallKey, is_paused: bool) {
        if !self.locks.calls.contains_key(&key) {
            self.out.pause_requests(key, is_paused);
        }
    }
}
