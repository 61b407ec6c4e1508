//! The `Driver` that all clones of a client share, and the wakers of the futures that wait for it.
//!
//! A future begins its call, and then registers a [`Waiter`]. One thread at a time polls the sockets,
//! serves the timers and calls the wakers. [`polling`] decides which thread that is.
//!
//! A waker may poll or drop its future inline, and so may the waker's destructor. So no waker is
//! called or dropped while the lock is held.

pub(crate) mod clock;
mod contenders;
mod local_node;
mod polling;
mod waiter;

use std::ops::{Deref, DerefMut};
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::Poll;
use std::thread;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClusterId, LeaseId};
use kvstore_protocol::client::{
    ExportId, ExportStep, Operation, Outcome, RequestBody, ResponseBody,
};
use kvstore_tls::Credential;
use rustc_hash::FxHashMap;

use self::clock::{Clock, SUSPEND_CHECK_INTERVAL};
use self::contenders::Contenders;
pub use self::local_node::LocalNode;
use self::local_node::Unfinished;
pub(super) use self::polling::Mode;
use self::polling::Poller;
pub(super) use self::waiter::Waiter;
use self::waiter::Waiters;
use crate::core::dispatcher::{CallId, CallResult, Completion, WatchId};
use crate::core::{Changes, Error, Result};
use crate::driver::Driver;

/// The clients' reference to their shared state. Dropping it closes the sessions and stops the
/// background thread, which holds the state directly.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) shared: Arc<Shared>,
    pub(super) cluster: ReachedCluster,
}

/// The cluster that a client has reached, and an address of it. The child of a fork can read this,
/// even if another thread held the client's lock.
type ReachedCluster = Arc<OnceLock<(ClusterId, String)>>;

/// The state that all clones of a client share.
#[derive(Debug)]
pub(super) struct Shared(Mutex<State>);

/// The contents of [`Shared`].
///
/// Invariant: every call in `detached` is in progress, and every result in `results` has a future
/// that will take it.
#[derive(Debug)]
pub(super) struct State {
    pub(super) driver: Driver,
    pub(super) clock: Clock,
    cluster: ReachedCluster,
    /// When the next turn begins at the latest. It is early enough for `driver` and every waiter.
    next_turn: Instant,
    /// The number of turns so far.
    turns: u64,
    results: FxHashMap<CallId, CallResult>,
    /// The calls that begin or end a lease or an export and continue without a future, each with its
    /// client's timeout.
    detached: FxHashMap<CallId, (Duration, Option<Unfinished>)>,
    /// The node that waits for those calls before it stops.
    local_node: Option<LocalNode>,
    contenders: Contenders,
    waiters: Waiters,
    poller: Poller,
    /// Whether the last client has been dropped.
    is_closed: bool,
}

/// The locked [`State`]. Dropping it releases the lock, and then calls the wakers that are due.
pub(super) struct Locked<'a> {
    guard: Option<MutexGuard<'a, State>>,
    /// Whether the thread was already unwinding when it took the lock. That panic does not poison
    /// the lock.
    was_panicking: bool,
}

/// The requests that a task has queued, and that the next turn sends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unsent {
    /// The number of turns before the requests were queued.
    turns: u64,
}

impl Unsent {
    /// Lets the executor run its other tasks, which may queue requests too. Then sends them all,
    /// unless another task or the polling thread has done so.
    pub(super) async fn send(self, shared: &Shared) {
        yield_now().await;
        let mut state = shared.lock();
        if state.turns == self.turns {
            state.turn();
        }
    }
}

/// Drops `value` on a new thread, or on this one if none can start.
pub(super) fn drop_on_new_thread(value: impl Send + 'static) {
    _ = thread::Builder::new().name("kv-client-drop".to_owned()).spawn(|| drop(value));
}

/// Lets the executor run its other tasks first.
pub(super) async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl Handle {
    /// Creates the shared state of a client.
    ///
    /// # Errors
    /// Fails if the endpoints are invalid, or the process is out of file descriptors or threads.
    pub(super) fn new(
        endpoints: &[String],
        tls: Option<Credential>,
        local_node: Option<LocalNode>,
        mode: Mode,
    ) -> Result<Self> {
        let (poller, registration) =
            Poller::new(mode).map_err(|error| Error::out_of_resources("open a socket", &error))?;
        let mut driver = Driver::connect(endpoints, tls, registration)?;
        if let Some(node) = &local_node {
            driver.set_known_address(node.name.clone(), node.listener);
        }
        let cluster = ReachedCluster::default();
        let shared = Arc::new(Shared(Mutex::new(State {
            cluster: Arc::clone(&cluster),
            driver,
            local_node,
            clock: Clock::start(),
            next_turn: Instant::MAX,
            turns: 0,
            results: FxHashMap::default(),
            detached: FxHashMap::default(),
            contenders: Contenders::default(),
            waiters: Waiters::default(),
            poller,
            is_closed: false,
        })));
        let started = shared.schedule_background(&mut shared.lock());
        started.map_err(|error| Error::out_of_resources("start a thread", &error))?;
        Ok(Self { shared, cluster })
    }
}

impl Drop for Handle {
    /// Closes the sessions without waiting for the responses. The background thread finishes the
    /// calls in `State::detached`.
    fn drop(&mut self) {
        if self.shared.is_poisoned() {
            return;
        }
        let mut state = self.shared.lock();
        state.is_closed = true;
        if !thread::panicking() {
            state.close_sessions();
        }
        state.poller.wake_background();
    }
}

impl Shared {
    pub(super) fn lock(&self) -> Locked<'_> {
        let guard = self.0.lock().expect("another thread has panicked inside the client");
        Locked { guard: Some(guard), was_panicking: thread::panicking() }
    }

    /// Returns whether a thread has panicked while it held the lock, so that [`lock`](Self::lock)
    /// would panic.
    pub(super) fn is_poisoned(&self) -> bool {
        self.0.is_poisoned()
    }

    /// Applies `change`, which begins calls. Their requests are sent immediately, or else the caller
    /// gets an [`Unsent`]. It must [`wait`](Self::wait) next, because no other thread may be polling.
    pub(super) fn begin<T>(&self, change: impl FnOnce(&mut State) -> T) -> (T, Option<Unsent>) {
        let mut state = self.lock_for_change();
        let is_alone = !state.driver.dispatcher.has_calls();
        let result = change(&mut state);
        // A `send` costs more than all the rest of a call, so concurrent callers share one.
        match (is_alone, state.poller.mode) {
            (true, _) => state.turn(),
            (false, Mode::Blocking) => state.turn_by(Instant::ZERO),
            (false, Mode::Async) => return (result, Some(Unsent { turns: state.turns })),
        }
        (result, None)
    }

    /// Applies `change` and sends the resulting requests, for a caller that does not wait. The
    /// background thread continues the work.
    pub(super) fn update<T>(self: &Arc<Self>, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock_for_change();
        let result = change(&mut state);
        state.turn();
        self.leave(&mut state);
        result
    }

    fn lock_for_change(&self) -> Locked<'_> {
        let mut state = self.lock();
        if state.poller.mode == Mode::Blocking {
            state.catch_up();
        }
        state
    }

    /// Applies `change` like [`update`](Self::update), but does nothing if the lock is poisoned.
    /// Destructors use this, because they must not panic.
    pub(super) fn clean_up(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        if !self.is_poisoned() {
            self.update(change);
        }
    }

    /// Waits until `check` returns a value, or returns `None` at `until`. `check` runs under the
    /// client's lock: once at first, and again whenever a call, watch or lease among `keys`
    /// finishes or changes.
    pub(super) async fn wait<T>(
        self: &Arc<Self>,
        keys: &[CallId],
        until: Instant,
        mut check: impl FnMut(&mut State) -> Option<T>,
    ) -> Option<T> {
        let mut waiter = Waiter::new(self, keys, until);
        std::future::poll_fn(|context| waiter.poll(context, &mut check)).await
    }
}

impl State {
    pub(super) fn now(&self) -> Instant {
        self.clock.now()
    }

    /// Returns when a thread must read the clock again, so that a lease's renewal and deadline are
    /// not late after a suspend.
    fn next_suspend_check(&self) -> Instant {
        if self.driver.dispatcher.leases.is_empty() {
            Instant::MAX
        } else {
            self.now() + SUSPEND_CHECK_INTERVAL
        }
    }

    /// Wakes the futures that [wait](Shared::wait) for `key`, once the lock is released.
    pub(super) fn notify(&mut self, key: CallId) {
        self.waiters.notify(key);
    }

    /// Removes and returns the result of `call`, if it has finished.
    pub(super) fn take_result(&mut self, call: CallId) -> Option<CallResult> {
        self.results.remove(&call)
    }

    /// Lets `call` finish without its future. A lease or an export that it begins is ended within
    /// `timeout`, because no caller will learn its id.
    pub(super) fn detach(&mut self, call: CallId, timeout: Duration) {
        match self.take_result(call) {
            None => self.continue_detached(call, timeout),
            Some(Ok(Completion {
                value: ResponseBody::Written { outcome: Outcome::LeaseGranted { id, .. }, .. },
                ..
            })) => self.revoke_detached(id, timeout),
            Some(Ok(Completion { value: ResponseBody::ExportChunk { export, .. }, .. })) => {
                self.end_export_detached(export, timeout)
            }
            Some(_) => {}
        }
    }

    /// Starts revoking a lease. If that fails, the lease is left to expire.
    pub(super) fn revoke_detached(&mut self, id: LeaseId, timeout: Duration) {
        let now = self.now();
        let revoke = Operation::revoke_lease(id);
        let call = self.driver.dispatcher.begin_write(now, now + timeout, revoke, None);
        self.continue_detached(call, timeout);
    }

    /// Starts releasing an export. If that fails, the export is left to expire.
    pub(super) fn end_export_detached(&mut self, export: ExportId, timeout: Duration) {
        let now = self.now();
        let end = RequestBody::Export(ExportStep::End { export });
        let call = self.driver.dispatcher.begin(now, now + timeout, end);
        self.continue_detached(call, timeout);
    }

    fn continue_detached(&mut self, call: CallId, timeout: Duration) {
        let unfinished = self.local_node.as_ref().map(LocalNode::begin_revocation);
        self.detached.insert(call, (timeout, unfinished));
    }

    /// Takes the next revision of `watch`. If that frees enough buffer space, lets the node send
    /// more events.
    pub(super) fn take_changes(&mut self, watch: WatchId) -> Result<Option<Changes>> {
        let changes = self.driver.dispatcher.watches.take_changes(watch);
        if self.driver.dispatcher.watches.has_requests() {
            self.turn();
        }
        changes
    }

    /// Runs one turn of the `Driver`, and notifies the waiters whose calls, watches, leases or
    /// timers have finished or changed.
    pub(super) fn turn(&mut self) {
        let now = self.now();
        self.turns += 1;
        self.poller.interrupt_if_overdue(now);
        // A turn that is no longer needed stays scheduled. The next call's timers are later than it,
        // so that call need not interrupt the thread that is polling.
        let scheduled = if now < self.next_turn { self.next_turn } else { Instant::MAX };
        self.next_turn = self.driver.turn(now).min(scheduled);
        self.publish_cluster();
        while let Some((call, result)) = self.driver.next_finished() {
            self.results.insert(call, result);
            self.waiters.notify(call);
            self.follow_queue(call, now);
            // A grant counts as unfinished until its revocation does.
            if let Some((timeout, _unfinished)) = self.detached.remove(&call) {
                self.detach(call, timeout);
                // `detach` may have started a revocation, which needs another turn to be sent.
                self.next_turn = now;
            }
        }
        while let Some(watch) = self.driver.dispatcher.watches.next_updated() {
            self.waiters.notify(watch.into());
            self.follow_queue(watch.into(), now);
        }
        while let Some(lease) = self.driver.dispatcher.leases.next_updated() {
            self.waiters.notify(lease);
        }
        let next_timer = self.waiters.expire(now);
        self.turn_by(next_timer.min(self.next_suspend_check()));
    }

    /// Copies the dispatcher's cluster to the [`Handle`], once it is known.
    pub(super) fn publish_cluster(&self) {
        if self.cluster.get().is_none()
            && let Some(cluster) = self.driver.dispatcher.cluster_and_address()
        {
            _ = self.cluster.set(cluster);
        }
    }

    /// Makes sure that the next turn is no later than `time`.
    fn turn_by(&mut self, time: Instant) {
        self.next_turn = self.next_turn.min(time);
        self.poller.return_by(self.next_turn);
    }

    fn close_sessions(&mut self) {
        // Read pending input first, because closing a socket with unread data resets the
        // connection, which could lose the last requests.
        self.catch_up();
        self.driver.close_sessions(self.clock.now());
    }
}

impl Deref for Locked<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        self.guard.as_ref().expect("only the destructor takes the guard")
    }
}

impl DerefMut for Locked<'_> {
    fn deref_mut(&mut self) -> &mut State {
        self.guard.as_mut().expect("only the destructor takes the guard")
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        // The lock is about to be poisoned, so let the futures panic instead of hanging.
        if thread::panicking() && !self.was_panicking {
            self.waiters.notify_all();
        }
        let due = std::mem::take(&mut self.waiters.due);
        self.guard = None;
        for waker in due {
            // One task's panic must not end the thread that serves all others.
            _ = panic::catch_unwind(AssertUnwindSafe(|| waker.wake()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduled_turn_outlasts_its_reason_but_not_its_time() {
        let endpoints = ["127.0.0.1:15000".to_owned()];
        let handle = Handle::new(&endpoints, None, None, Mode::Blocking).unwrap();
        let mut state = handle.shared.lock();
        let scheduled = state.now() + Duration::from_hours(1);
        state.turn_by(scheduled);
        state.turn();
        assert_eq!(state.next_turn, scheduled);

        state.turn_by(Instant::ZERO);
        state.turn();
        assert_eq!(state.next_turn, Instant::MAX);
    }
}
