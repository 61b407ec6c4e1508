//! How far a node has come, and the futures that wait for its next step.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use kvstore_core::time::{Clock, Instant};
use slab::Slab;

use super::error::{NodeError, NodeErrorKind};
use crate::server::{Condition, Control, Ending, Monitor, NodeState, Stop};

/// The event loop counts as stuck if it has sent no metrics for this long.
const STUCK_AFTER: Duration = Duration::from_secs(20);

/// What a node's thread has reported, and the wakers of the futures that wait for it.
#[derive(Debug, Default)]
pub(super) struct Progress(Mutex<(Reports, Slab<Option<Waker>>)>);

/// Invariant: `has_started`, `result` and `is_released` never change once they are set.
#[derive(Debug, Default)]
struct Reports {
    /// Whether the node has loaded its data.
    has_started: bool,
    state: Option<NodeState>,
    /// The latest metrics, and a clock that started when they arrived.
    metrics: Option<(String, Clock)>,
    /// How the node has ended. It is set when the threads have ended, or are overdue.
    result: Option<Result<Ending, NodeError>>,
    /// Whether the background threads have ended, and the data directory is unlocked.
    is_released: bool,
}

impl Reports {
    fn is_stuck(&self) -> bool {
        self.metrics.as_ref().is_some_and(|(_, age)| age.now() >= Instant::ZERO + STUCK_AFTER)
    }

    fn state(&self) -> NodeState {
        match &self.state {
            _ if self.result.is_some() => NodeState::without_loop(Condition::Stopped),
            _ if self.is_stuck() => NodeState::without_loop(Condition::Stuck),
            Some(state) => state.clone(),
            None => NodeState::without_loop(Condition::Starting),
        }
    }
}

impl Monitor for Progress {
    fn on_state(&self, state: &NodeState) {
        let before = self.lock().0.state.replace(state.clone());
        // The state changes with every write, but the futures wait only until the node serves.
        if state.is_serving && !before.is_some_and(|before| before.is_serving) {
            self.report(|_| {});
        }
    }

    fn on_metrics(&self, text: String) {
        // This also wakes a future that began to wait while the loop was stuck.
        self.report(|reports| reports.metrics = Some((text, Clock::start())));
    }
}

impl Progress {
    /// Reports that the node has loaded its data.
    pub(super) fn start(&self) {
        self.report(|reports| reports.has_started = true);
    }

    pub(super) fn has_started(&self) -> bool {
        self.lock().0.has_started
    }

    pub(super) fn state(&self) -> NodeState {
        self.lock().0.state()
    }

    pub(super) fn metrics(&self) -> String {
        let reports = &self.lock().0;
        let is_running = reports.result.is_none() && !reports.is_stuck();
        let latest = reports.metrics.as_ref().filter(|_| is_running);
        latest.map(|(text, _)| text.clone()).unwrap_or_default()
    }

    /// Withdraws the reports of the event loop, which will make no further ones.
    pub(super) fn on_loop_ended(&self) {
        self.report(|reports| {
            reports.state = Some(NodeState::without_loop(Condition::Stopped));
            reports.metrics = None;
        });
    }

    /// Reports how the node has ended, unless that is known already.
    pub(super) fn end(&self, result: Result<Ending, NodeError>) {
        self.report(|reports| _ = reports.result.get_or_insert(result));
    }

    /// Reports the end like [`Self::end`], and that nothing of the node is left.
    pub(super) fn release(&self, result: Result<Ending, NodeError>) {
        self.report(|reports| {
            reports.result.get_or_insert(result);
            reports.is_released = true;
        });
    }

    /// Waits up to `timeout` until the node of `control` is released, and returns whether it is.
    /// Otherwise ends it with an error, and makes sure that it runs no further turn.
    pub(super) fn release_within(&self, timeout: Duration, control: &Control) -> bool {
        let released = self.wait(|reports| reports.is_released.then_some(()));
        let is_released = block_on(released, timeout).is_some();
        if !is_released {
            control.stop(Stop::Immediately);
            self.end(Err(NodeError::of_hung_thread(timeout)));
        }
        is_released
    }

    /// Changes the reports, and wakes every future.
    fn report(&self, change: impl FnOnce(&mut Reports)) {
        let mut guard = self.lock();
        let (reports, wakers) = &mut *guard;
        change(reports);
        let due = Vec::from_iter(wakers.iter_mut().filter_map(|(_, waker)| waker.take()));
        // A waker may poll its future, which takes the lock.
        drop(guard);
        due.into_iter().for_each(Waker::wake);
    }

    pub(super) fn result(&self) -> Option<Result<Ending, NodeError>> {
        self.lock().0.result.clone()
    }

    /// Waits until the node has loaded its data, or returns the error that has ended its start.
    pub(super) async fn started(&self) -> Result<(), NodeError> {
        let failure = |reports: &Reports| reports.result.clone()?.err();
        self.wait(|reports| {
            reports.has_started.then_some(Ok(())).or_else(|| failure(reports).map(Err))
        })
        .await
    }

    /// Waits until the node serves, or has ended.
    pub(super) async fn serving(&self) -> Result<(), NodeError> {
        self.wait(|reports| match &reports.result {
            Some(Ok(Ending::Stopped)) => {
                Some(Err(NodeError::new(NodeErrorKind::Stopped, "the node has been shut down")))
            }
            Some(Ok(Ending::Removed)) => Some(Err(NodeError::new(
                NodeErrorKind::Removed,
                "the node was removed from its cluster",
            ))),
            Some(Err(error)) => Some(Err(error.clone())),
            None => reports.state().is_serving.then_some(Ok(())),
        })
        .await
    }

    pub(super) async fn ended(&self) -> Result<Ending, NodeError> {
        self.wait(|reports| reports.result.clone()).await
    }

    /// Calls `check` after each report, until it returns a value.
    async fn wait<T>(&self, check: impl Fn(&Reports) -> Option<T>) -> T {
        let slot = WakerSlot { progress: self, key: self.lock().1.insert(None) };
        std::future::poll_fn(|context| {
            let mut waker = Some(context.waker().clone());
            let mut guard = self.lock();
            std::mem::swap(&mut guard.1[slot.key], &mut waker);
            check(&guard.0).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    fn lock(&self) -> MutexGuard<'_, (Reports, Slab<Option<Waker>>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes the waker of a future that is dropped, so that a `select!` in a loop leaks nothing.
struct WakerSlot<'a> {
    progress: &'a Progress,
    key: usize,
}

impl Drop for WakerSlot<'_> {
    fn drop(&mut self) {
        // Bind the waker, so that its destructor runs after the lock is released.
        let _waker = self.progress.lock().1.remove(self.key);
    }
}

/// Runs `future` on the current thread. Returns `None` if it is not ready within `timeout`.
pub(super) fn block_on<T>(future: impl Future<Output = T>, timeout: Duration) -> Option<T> {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let clock = Clock::start();
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        thread::park_timeout(timeout.checked_sub(clock.now().since(Instant::ZERO))?);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_whose_loop_has_ended_reports_neither_service_nor_metrics() {
        let progress = Progress::default();
        let serving = NodeState { is_serving: true, ..NodeState::without_loop(Condition::Serving) };
        progress.on_state(&serving);
        progress.on_metrics("kvstore_is_leader 1\n".to_owned());
        assert!(progress.state().is_serving && !progress.metrics().is_empty());
        progress.on_loop_ended();
        assert_eq!(progress.state(), NodeState::without_loop(Condition::Stopped));
        assert_eq!(progress.metrics(), "");
        assert!(block_on(progress.serving(), Duration::ZERO).is_none());
    }
}
