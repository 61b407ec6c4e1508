//! The driver that all clones of a client share, and the threads that wait on it.
//!
//! A dedicated I/O thread would add two context switches to every call. So each caller writes its own request,
//! and one of the waiting threads polls the sockets for all of them. The others sleep until their result is
//! ready, or until the polling thread leaves and one of them must take over. While the dispatcher has work
//! that no caller waits for, a background thread joins the waiting threads. Between lease renewals and
//! refreshes of the member list it rests, and leaves the poll to the callers.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;

use mio::{Events, Poll, Token, Waker};

use crate::client::core::dispatcher::{CallId, Completion, WatchId};
use crate::client::core::{Changes, Error};
use crate::client::driver::{Driver, Registration};
use crate::time::{Clock, Duration, Instant};
use crate::tls::Credential;

/// The waker's poll token. The driver's tokens are counted from 0.
const WAKER: Token = Token(usize::MAX);
/// The maximum number of events per poll. A client has about one socket per node.
const EVENTS: usize = 32;
/// The limit on a single wait, because a very long one would overflow the system's time type.
const LONGEST_WAIT: Duration = Duration::from_secs(3_600);
/// How many times a call polls for events that arrived while no thread was polling, before it sends its
/// request. Without a limit, a node that never stops sending could stall the call.
const FIRST_LOOKS: usize = 16;
/// The key under which the background thread waits. It sorts last, so a caller takes over the poll first.
const BACKGROUND: CallId = CallId(u64::MAX);
const POISONED: &str = "another thread has panicked inside the client";

/// The clients' reference to their shared state. Dropping it closes the sessions and stops the background
/// thread, which holds the state directly.
#[derive(Debug)]
pub(super) struct Handle(Arc<Shared>);

/// The state that all clones of a client share.
#[derive(Debug)]
pub(super) struct Shared(Mutex<State>);

/// The contents of [`Shared`].
///
/// Invariant: if a thread is in `sleepers`, then another is polling or has been notified to take over.
#[derive(Debug)]
pub(super) struct State {
    pub(super) driver: Driver,
    clock: Clock,
    /// A time on the system's clock that is no later than the origin of `clock`.
    origin: std::time::Instant,
    /// When the driver needs its next turn.
    next_turn: Instant,
    /// The number of turns so far.
    turns: u64,
    /// The results that their callers have not taken yet.
    results: BTreeMap<CallId, Result<Completion, Error>>,
    polling: Polling,
    /// The keys under which the thread that is polling waits.
    polling_keys: Vec<CallId>,
    /// Interrupts the thread that is polling.
    waker: Waker,
    /// The threads that wait without polling, by each of their keys and a unique number.
    sleepers: BTreeMap<(CallId, u64), Arc<Condvar>>,
    next_sleeper: u64,
    background: Background,
    /// Whether the last client has been dropped.
    is_closed: bool,
}

#[derive(Debug)]
enum Polling {
    /// No thread is polling.
    Idle(Poll, Events),
    /// A thread has taken the poll, and returns from it by `until`.
    Busy { until: Instant },
}

/// The state of the background thread.
#[derive(Debug)]
enum Background {
    NotStarted,
    Working,
    /// The thread sleeps until `until` or until `wake` is notified, and does not take over the poll.
    Resting {
        until: Instant,
        wake: Arc<Condvar>,
    },
}

impl Handle {
    /// Creates the shared state of a client.
    ///
    /// # Errors
    /// Fails if the endpoints are invalid, or the process is out of file descriptors.
    #[expect(clippy::disallowed_methods, reason = "callers compare lease deadlines with the system's clock")]
    pub(super) fn new(endpoints: &[String], tls: Option<Credential>) -> Result<Self, Error> {
        let no_poll = |error: std::io::Error| Error::Unreachable(format!("cannot open a socket: {error}"));
        let poll = Poll::new().map_err(no_poll)?;
        let registry = Arc::new(poll.registry().try_clone().map_err(no_poll)?);
        let state = State {
            driver: Driver::connect(endpoints, tls, Registration { registry, first_token: Token(0) })?,
            origin: std::time::Instant::now(),
            clock: Clock::start(),
            next_turn: Instant::MAX,
            turns: 0,
            results: BTreeMap::new(),
            waker: Waker::new(poll.registry(), WAKER).map_err(no_poll)?,
            polling: Polling::Idle(poll, Events::with_capacity(EVENTS)),
            polling_keys: Vec::new(),
            sleepers: BTreeMap::new(),
            next_sleeper: 0,
            background: Background::NotStarted,
            is_closed: false,
        };
        Ok(Self(Arc::new(Shared(Mutex::new(state)))))
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.0
    }
}

impl Drop for Handle {
    /// Closes the sessions without waiting for the responses. During a panic, leaves them to expire.
    fn drop(&mut self) {
        let Ok(mut state) = self.0.0.lock() else { return };
        state.is_closed = true;
        state.notify(BACKGROUND);
        if let Background::Resting { wake, .. } = &state.background {
            wake.notify_one();
        }
        if !thread::panicking() {
            // Read pending input first, because closing a socket with unread data resets the connection,
            // which could lose the requests that close the sessions.
            state.catch_up();
            let now = state.now();
            state.driver.close_sessions(now);
        }
    }
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect(POISONED)
    }

    /// Returns whether a thread has panicked while it held the lock, so that [`lock`](Self::lock) would panic.
    pub(super) fn is_poisoned(&self) -> bool {
        self.0.is_poisoned()
    }

    /// Applies `change` to the driver, and sends the resulting requests. The caller must [`wait`](Self::wait)
    /// next, because no other thread may be polling.
    pub(super) fn begin<T>(&self, change: impl FnOnce(&mut Driver, Instant) -> T) -> T {
        let mut state = self.lock();
        state.catch_up();
        state.change(change)
    }

    /// Like [`begin`](Self::begin), for a caller that does not wait. The background thread continues the work.
    pub(super) fn update<T>(self: &Arc<Self>, change: impl FnOnce(&mut Driver, Instant) -> T) -> T {
        let result = self.begin(change);
        self.leave(&mut self.lock());
        result
    }

    /// Blocks until `check` returns a value, or returns `None` at `until`. `check` runs again whenever
    /// [`State::notify`] has been called for one of `keys`.
    pub(super) fn wait<T>(
        self: &Arc<Self>,
        keys: &[CallId],
        until: Instant,
        mut check: impl FnMut(&mut State) -> Option<T>,
    ) -> Option<T> {
        let mut state = self.lock();
        loop {
            let turns = state.turns;
            let (found, now) = (check(&mut state), state.now());
            if found.is_some() || until <= now {
                self.leave(&mut state);
                return found;
            }
            state = match state.polling {
                // A turn inside `check` may have sent a notification while this thread could not receive it.
                _ if state.turns != turns => state,
                Polling::Idle(..) => self.poll(state, keys, until),
                Polling::Busy { .. } => sleep(state, keys, until.since(now)),
            };
        }
    }

    /// Waits for socket events without holding the lock, and then gives the driver a turn.
    fn poll<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        keys: &[CallId],
        until: Instant,
    ) -> MutexGuard<'a, State> {
        let until = until.min(state.next_turn);
        let timeout = until.since(state.now());
        let Polling::Idle(mut poll, mut events) =
            std::mem::replace(&mut state.polling, Polling::Busy { until })
        else {
            unreachable!("no other thread is polling")
        };
        keys.clone_into(&mut state.polling_keys);
        drop(state);
        wait_for_events(&mut poll, &mut events, timeout);
        let mut state = self.lock();
        events.iter().for_each(|event| state.driver.on_event(event));
        state.polling = Polling::Idle(poll, events);
        state.turn();
        state
    }

    /// Makes sure that another thread polls, if one is needed, after the current thread has left.
    fn leave(self: &Arc<Self>, state: &mut State) {
        if let (Polling::Idle(..), Some(sleeper)) = (&state.polling, state.sleepers.values().next()) {
            sleeper.notify_one();
        }
        let due = if state.needs_polling() {
            Instant::ZERO
        } else {
            state.driver.dispatcher().next_background_call()
        };
        match &state.background {
            Background::NotStarted if due < Instant::MAX => {
                let shared = Arc::clone(self);
                match thread::Builder::new()
                    .name("kv-client".to_owned())
                    .spawn(move || shared.run_background())
                {
                    Ok(_) => state.background = Background::Working,
                    Err(error) => {
                        log::warn!("cannot start a thread, so the client works only during calls: {error}")
                    }
                }
            }
            Background::Resting { until, wake } if due < *until => wake.notify_one(),
            _ => {}
        }
    }

    /// Runs the background thread, until the last client is dropped.
    fn run_background(self: &Arc<Self>) {
        loop {
            self.wait(&[BACKGROUND], Instant::MAX, |state| (!state.needs_polling()).then_some(()));
            let mut state = self.lock();
            if !state.is_closed && !state.needs_polling() {
                let (until, wake) =
                    (state.driver.dispatcher().next_background_call(), Arc::new(Condvar::new()));
                let timeout = until.since(state.now()).min(LONGEST_WAIT);
                state.background = Background::Resting { until, wake: Arc::clone(&wake) };
                state = wake.wait_timeout(state, timeout).expect(POISONED).0;
                state.background = Background::Working;
            }
            if state.is_closed {
                return;
            }
            state.catch_up();
            state.turn();
        }
    }
}

impl State {
    pub(super) fn now(&self) -> Instant {
        self.clock.now()
    }

    /// Converts `instant` to the system's clock. The result may be slightly early, but is never late.
    pub(super) fn to_system_clock(&self, instant: Instant) -> std::time::Instant {
        self.origin + instant.since(Instant::ZERO)
    }

    /// Applies `change` to the driver, and sends the resulting requests.
    pub(super) fn change<T>(&mut self, change: impl FnOnce(&mut Driver, Instant) -> T) -> T {
        let result = change(&mut self.driver, self.clock.now());
        self.turn();
        result
    }

    /// Removes and returns the result of `call`, if it has finished.
    pub(super) fn take_result(&mut self, call: CallId) -> Option<Result<Completion, Error>> {
        self.results.remove(&call)
    }

    /// Takes the next revision of `watch`, and sends the node any credit that this frees.
    pub(super) fn take_changes(&mut self, watch: WatchId) -> Result<Option<Changes>, Error> {
        let changes = self.driver.take_changes(watch);
        if self.driver.has_watch_requests() {
            self.turn();
        }
        changes
    }

    /// Returns whether a thread must poll even if no caller is waiting.
    fn needs_polling(&self) -> bool {
        !self.is_closed && self.driver.dispatcher().has_background_work()
    }

    /// Handles the events that arrived while no thread was polling, so that a request is not sent on a
    /// connection that is already closed. Polls repeatedly, because a late response may precede the close.
    fn catch_up(&mut self) {
        for _ in 0..FIRST_LOOKS {
            let Polling::Idle(poll, events) = &mut self.polling else { return };
            wait_for_events(poll, events, Duration::ZERO);
            if events.is_empty() && self.clock.now() < self.next_turn {
                return;
            }
            events.iter().for_each(|event| self.driver.on_event(event));
            self.turn();
        }
    }

    /// Gives the driver a turn, and wakes the threads that it concerns.
    pub(super) fn turn(&mut self) {
        self.turns += 1;
        self.next_turn = self.driver.turn(self.clock.now());
        while let Some((call, result)) = self.driver.next_finished() {
            self.results.insert(call, result);
            self.notify(call);
        }
        while let Some(watch) = self.driver.next_updated_watch() {
            self.notify(watch.into());
        }
        while let Some(lease) = self.driver.dispatcher_mut().next_updated_lease() {
            self.notify(lease);
        }
        if matches!(self.polling, Polling::Busy { until } if self.next_turn < until) {
            self.interrupt_poll();
        }
    }

    /// Wakes the threads that wait under `key`.
    fn notify(&self, key: CallId) {
        self.sleepers.range((key, 0)..=(key, u64::MAX)).for_each(|(_, sleeper)| sleeper.notify_one());
        if matches!(self.polling, Polling::Busy { .. }) && self.polling_keys.contains(&key) {
            self.interrupt_poll();
        }
    }

    fn interrupt_poll(&self) {
        self.waker.wake().expect("writing to an eventfd does not fail");
    }
}

/// Releases the lock and sleeps, until the thread is notified or `timeout` has passed.
fn sleep<'a>(mut state: MutexGuard<'a, State>, keys: &[CallId], timeout: Duration) -> MutexGuard<'a, State> {
    let (number, condvar) = (state.next_sleeper, Arc::new(Condvar::new()));
    state.next_sleeper += 1;
    state.sleepers.extend(keys.iter().map(|key| ((*key, number), Arc::clone(&condvar))));
    let (mut state, _) = condvar.wait_timeout(state, timeout.min(LONGEST_WAIT)).expect(POISONED);
    for key in keys {
        state.sleepers.remove(&(*key, number));
    }
    state
}

fn wait_for_events(poll: &mut Poll, events: &mut Events, timeout: Duration) {
    match poll.poll(events, Some(timeout.min(LONGEST_WAIT))) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::Interrupted => events.clear(),
        Err(error) => panic!("poll failed: {error}"),
    }
}
