//! Decides which thread polls the sockets.
//!
//! For an async client, a background thread always polls. For a blocking client, that would add two
//! context switches to every call. So one of the threads in [`Shared::block_on`] polls for all of
//! them. The others park until their future is woken, or until the polling thread leaves and one of
//! them must take over. The background thread joins them only while there is work that no caller
//! waits for. It also runs the client's own tasks, such as those that keep mirrors current.

use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{self, Context, Wake};
use std::thread::{self, Thread};

use async_task::{Runnable, Task};
use kvstore_core::time::{Duration, Instant};
use mio::{Events, Poll, Token};

use super::{Locked, Shared, State};
use crate::driver::Registration;

/// The poll token of `Poller::interrupter`. The tokens of the `Driver` are counted from 0.
const INTERRUPTER: Token = Token(usize::MAX);
/// The maximum number of events per poll. A client has about one socket per node.
const EVENTS: usize = 32;
/// The limit on a single wait, because a very long one would overflow the system's time type.
const LONGEST_WAIT: Duration = Duration::from_secs(3_600);
/// How many times a call polls for events that arrived while no thread was polling, before it sends
/// its request. Without a limit, a node that never stops sending could stall the call.
const FIRST_LOOKS: usize = 16;

/// How a client's futures are run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// By any executor.
    Async,
    /// Only by [`Shared::block_on`].
    Blocking,
}

/// The poll, and the threads that may use it.
///
/// Invariant: if a thread is in `parked`, then another is polling or has been unparked to take
/// over.
#[derive(Debug)]
pub(super) struct Poller {
    pub(super) mode: Mode,
    /// The poll and its buffer, unless a thread has taken them.
    idle: Option<(Poll, Events)>,
    /// When the thread that is polling returns at the latest. It is [`Instant::ZERO`] if no thread
    /// is polling, or if that thread has been interrupted.
    returns_by: Instant,
    /// Makes the thread that is polling return.
    interrupter: Arc<mio::Waker>,
    /// The threads that are parked because another thread is polling. The last one in the list
    /// takes over first.
    parked: Vec<Thread>,
    background: Option<Thread>,
    /// If the background thread is sleeping until its next work, the time at which it wakes. It
    /// does not take over the poll meanwhile.
    rests_until: Option<Instant>,
    /// The number of tasks that have not ended, for which some thread must poll.
    task_count: usize,
    /// The tasks that have been woken, and that the background thread runs next.
    woken_tasks: Vec<Runnable>,
}

/// Counts a task in `Poller::task_count` until it is dropped.
struct Counted(Arc<Shared>);

impl Drop for Counted {
    fn drop(&mut self) {
        if !self.0.is_poisoned() {
            self.0.lock().poller.task_count -= 1;
        }
    }
}

/// The waker of a thread in [`Shared::block_on`].
///
/// The thread sets `is_polling` before it reads `is_woken`, and a wake-up does the reverse. So the
/// thread either sees the wake-up before it polls, or is interrupted.
struct Caller {
    thread: Thread,
    interrupter: Arc<mio::Waker>,
    is_woken: AtomicBool,
    is_polling: AtomicBool,
}

impl Wake for Caller {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, SeqCst);
        if self.is_polling.load(SeqCst) {
            interrupt(&self.interrupter);
        } else if self.thread.id() != thread::current().id() {
            // A thread that unparked itself would return early from the next `park` in the caller's
            // code.
            self.thread.unpark();
        }
    }
}

impl Poller {
    /// Creates a poll, and the registration with which a driver uses it.
    pub(super) fn new(mode: Mode) -> io::Result<(Self, Registration)> {
        let poll = Poll::new()?;
        let registry = Arc::new(poll.registry().try_clone()?);
        let poller = Self {
            mode,
            interrupter: Arc::new(mio::Waker::new(poll.registry(), INTERRUPTER)?),
            idle: Some((poll, Events::with_capacity(EVENTS))),
            returns_by: Instant::ZERO,
            parked: Vec::new(),
            background: None,
            rests_until: None,
            task_count: 0,
            woken_tasks: Vec::new(),
        };
        Ok((poller, Registration { registry, first_token: Token(0) }))
    }

    /// Interrupts the thread that is polling, if it would return later than `time`.
    pub(super) fn return_by(&mut self, time: Instant) {
        if time < self.returns_by {
            self.returns_by = Instant::ZERO;
            interrupt(&self.interrupter);
        }
    }

    /// Interrupts the thread that is polling, if it should have returned by `now`. Its timeout does
    /// not count a suspend, so it could otherwise sleep through the timers that are set after one.
    pub(super) fn interrupt_if_overdue(&mut self, now: Instant) {
        if self.returns_by <= now {
            self.return_by(Instant::ZERO);
        }
    }

    /// Wakes the background thread, whether it is polling, parked or resting.
    pub(super) fn wake_background(&mut self) {
        self.return_by(Instant::ZERO);
        if let Some(thread) = &self.background {
            thread.unpark();
        }
    }
}

impl Shared {
    /// Runs `future` on the current thread, which polls the sockets while it waits unless another
    /// thread does.
    pub(crate) fn block_on<T>(self: &Arc<Self>, future: impl Future<Output = T>) -> T {
        let caller = Arc::new(Caller {
            thread: thread::current(),
            interrupter: Arc::clone(&self.lock().poller.interrupter),
            is_woken: AtomicBool::new(false),
            is_polling: AtomicBool::new(false),
        });
        let waker = task::Waker::from(Arc::clone(&caller));
        let mut future = pin!(future);
        loop {
            if let task::Poll::Ready(output) =
                future.as_mut().poll(&mut Context::from_waker(&waker))
            {
                self.leave(&mut self.lock());
                return output;
            }
            self.wait_until_woken(&caller);
        }
    }

    /// Runs `work` like [`block_on`](Self::block_on), on a new thread called `name`.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        name: &str,
        work: impl AsyncFnOnce() + Send + 'static,
    ) -> io::Result<()> {
        let shared = Arc::clone(self);
        thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || shared.block_on(work()))
            .map(drop)
    }

    /// Runs `work` on the background thread, until it ends or the returned task is dropped. It must
    /// neither block nor run the user's code, because that thread may be the only one that polls.
    pub(crate) fn spawn_task(
        self: &Arc<Self>,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Task<()>> {
        self.lock().poller.task_count += 1;
        let counted = Counted(Arc::clone(self));
        self.schedule_background(&mut self.lock())?;
        let shared = Arc::clone(self);
        let schedule = move |woken| {
            if !shared.is_poisoned() {
                let poller = &mut shared.lock().poller;
                poller.woken_tasks.push(woken);
                poller.wake_background();
            }
        };
        let work = async move {
            let _counted = counted;
            work.await;
        };
        let (runnable, task) = async_task::spawn(work, schedule);
        runnable.schedule();
        Ok(task)
    }

    fn wait_until_woken(self: &Arc<Self>, caller: &Caller) {
        loop {
            let mut state = self.lock();
            caller.is_polling.store(state.poller.idle.is_some(), SeqCst);
            let is_woken = caller.is_woken.swap(false, SeqCst);
            if is_woken {
                // Let another thread take over the polling, because the future may run the user's
                // callback, which can block.
                self.leave(&mut state);
            } else {
                state = self.poll_or_park(state, Vec::len);
            }
            // Clear the flag before dropping `state`, which calls the wakers. A thread that wakes
            // its own future then does not interrupt the poll needlessly.
            caller.is_polling.store(false, SeqCst);
            drop(state);
            if is_woken {
                return;
            }
        }
    }

    /// Waits for socket events without holding the lock, and then runs one turn of the `Driver`. If
    /// another thread is polling, parks instead, at the index in `parked` that `place` returns.
    fn poll_or_park<'a>(
        &'a self,
        mut state: Locked<'a>,
        place: fn(&Vec<Thread>) -> usize,
    ) -> Locked<'a> {
        let Some((mut poll, mut events)) = state.poller.idle.take() else {
            let current = thread::current();
            let index = place(&state.poller.parked);
            state.poller.parked.insert(index, current.clone());
            drop(state);
            thread::park();
            let mut state = self.lock();
            state.poller.parked.retain(|parked| parked.id() != current.id());
            return state;
        };
        state.poller.returns_by = state.next_turn;
        let timeout = state.next_turn.since(state.now());
        drop(state);
        wait_for_events(&mut poll, &mut events, timeout);
        let mut state = self.lock();
        for event in &events {
            state.driver.on_event(event);
        }
        state.poller.idle = Some((poll, events));
        state.poller.returns_by = Instant::ZERO;
        state.turn();
        state
    }

    /// Makes sure that another thread polls, if one is needed, after the current thread stops
    /// waiting.
    pub(super) fn leave(self: &Arc<Self>, state: &mut State) {
        if let Some(successor) = state.poller.parked.last()
            && state.poller.idle.is_some()
        {
            successor.unpark();
        }
        if let Err(error) = self.schedule_background(state) {
            log::warn!("cannot start a thread, so the client works only during calls: {error}");
        }
    }

    /// Starts or wakes the background thread, if it has work that it would otherwise miss.
    pub(super) fn schedule_background(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        let due = state.next_background_work();
        match &state.poller.background {
            None if due < Instant::MAX => {
                let shared = Arc::clone(self);
                let builder = thread::Builder::new().name("kv-client".to_owned());
                state.poller.background =
                    Some(builder.spawn(move || shared.run_background())?.thread().clone());
            }
            Some(thread) if state.poller.rests_until.is_some_and(|until| due < until) => {
                thread.unpark()
            }
            _ => {}
        }
        Ok(())
    }

    /// Runs the background thread, until the last client is dropped and the calls in
    /// `State::detached` have finished.
    fn run_background(self: &Arc<Self>) {
        loop {
            let mut state = self.lock();
            if state.is_closed && state.detached.is_empty() {
                return state.close_sessions();
            }
            let tasks = std::mem::take(&mut state.poller.woken_tasks);
            if !tasks.is_empty() {
                self.leave(&mut state);
                drop(state);
                tasks.into_iter().for_each(|task| _ = task.run());
                // Take one look at the sockets, so that a task that is always ready starves no call.
                self.lock().catch_up();
                continue;
            }
            let until = state.next_background_work();
            if until == Instant::ZERO {
                // Park at index 0, so that this thread is the last to take over the poll. Letting a
                // calling thread poll saves a context switch.
                drop(self.poll_or_park(state, |_| 0));
                continue;
            }
            self.leave(&mut state);
            state.poller.rests_until = Some(until);
            let timeout = until.since(state.now()).min(LONGEST_WAIT);
            drop(state);
            thread::park_timeout(timeout);
            let mut state = self.lock();
            state.poller.rests_until = None;
            if !state.is_closed {
                state.catch_up();
                state.turn();
            }
        }
    }
}

impl State {
    /// Returns when the background thread is needed next, or [`Instant::ZERO`] if it must poll.
    fn next_background_work(&self) -> Instant {
        let dispatcher = &self.driver.dispatcher;
        if !self.detached.is_empty() || !self.contenders.is_empty() || self.poller.task_count > 0 {
            Instant::ZERO
        } else if self.is_closed {
            Instant::MAX
        } else if self.poller.mode == Mode::Async || dispatcher.has_background_work() {
            Instant::ZERO
        } else {
            dispatcher.next_background_call().min(self.next_suspend_check())
        }
    }

    /// Handles the events that arrived while no thread was polling, so that a request is not sent
    /// on a connection that is already closed. Polls repeatedly, because a late response may
    /// precede the close.
    pub(super) fn catch_up(&mut self) {
        for _ in 0..FIRST_LOOKS {
            let Some((poll, events)) = &mut self.poller.idle else { return };
            wait_for_events(poll, events, Duration::ZERO);
            if events.is_empty() && self.clock.now() < self.next_turn {
                return;
            }
            for event in events.iter() {
                self.driver.on_event(event);
            }
            self.turn();
        }
    }
}

fn interrupt(interrupter: &mio::Waker) {
    interrupter.wake().expect("writing to an eventfd does not fail");
}

fn wait_for_events(poll: &mut Poll, events: &mut Events, timeout: Duration) {
    match poll.poll(events, Some(timeout.min(LONGEST_WAIT))) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::Interrupted => events.clear(),
        Err(error) => panic!("poll failed: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poll_is_interrupted_only_once_it_is_overdue() {
        let (mut poller, _registration) = Poller::new(Mode::Async).unwrap();
        let (mut poll, mut events) = poller.idle.take().unwrap();
        let after = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        poller.returns_by = after(10);
        for (now, is_interrupted) in [(after(9), false), (after(60), true), (after(61), false)] {
            poller.interrupt_if_overdue(now);
            wait_for_events(&mut poll, &mut events, Duration::ZERO);
            assert_eq!(!events.is_empty(), is_interrupted, "at {now:?}");
        }
    }
}
