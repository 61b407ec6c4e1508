//! How far a node has come, and the futures and threads that wait for its next step.

use std::mem;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_channel::oneshot;
use kvstore_core::time::{Clock, Instant};

use super::error::{NodeError, NodeErrorKind};
use crate::server::{Control, Ending, Monitor, NodeState, Stop};
use crate::verdict::State;

/// The event loop counts as stuck if it has sent no metrics for this long.
const STUCK_AFTER: Duration = Duration::from_secs(20);

/// What a node's thread has reported.
#[derive(Debug, Default)]
pub(super) struct Progress {
    reports: Mutex<Reports>,
    /// Wakes the threads that wait for a report.
    reported: Condvar,
}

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
    /// One sender for each future that waits for a report. Dropping it wakes that future.
    waiters: Vec<oneshot::Sender<()>>,
}

impl Reports {
    fn is_stuck(&self) -> bool {
        self.metrics.as_ref().is_some_and(|(_, age)| age.now() >= Instant::ZERO + STUCK_AFTER)
    }

    fn state(&self) -> NodeState {
        match &self.state {
            _ if self.result.is_some() => NodeState::without_loop(State::Leaving),
            _ if self.is_stuck() => NodeState::without_loop(State::Hung),
            Some(state) => state.clone(),
            None => NodeState::without_loop(State::NoLeader),
        }
    }

    /// Returns `Some` once the node serves, or has ended.
    fn serving(&self) -> Option<Result<(), NodeError>> {
        match &self.result {
            Some(Ok(Ending::Stopped)) => {
                Some(Err(NodeError::new(NodeErrorKind::Stopped, "the node has been shut down")))
            }
            Some(Ok(Ending::Removed)) => Some(Err(NodeError::new(
                NodeErrorKind::Removed,
                "the node was removed from its cluster",
            ))),
            Some(Err(error)) => Some(Err(error.clone())),
            None => self.state().is_serving.then_some(Ok(())),
        }
    }
}

impl Monitor for Progress {
    fn on_state(&self, state: &NodeState) {
        let before = self.lock().state.replace(state.clone());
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
        self.lock().has_started
    }

    pub(super) fn state(&self) -> NodeState {
        self.lock().state()
    }

    pub(super) fn metrics(&self) -> String {
        let reports = self.lock();
        let is_running = reports.result.is_none() && !reports.is_stuck();
        let latest = reports.metrics.as_ref().filter(|_| is_running);
        latest.map_or_default(|(text, _)| text.clone())
    }

    /// Withdraws the reports of the event loop, which will make no further ones.
    pub(super) fn on_loop_ended(&self) {
        self.report(|reports| {
            reports.state = Some(NodeState::without_loop(State::Leaving));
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
        let is_released = self.block(timeout, |it| it.is_released.then_some(())).is_some();
        if !is_released {
            control.stop(Stop::Immediately);
            self.end(Err(NodeError::of_hung_thread(timeout)));
        }
        is_released
    }

    /// Changes the reports, and wakes everything that waits.
    fn report(&self, change: impl FnOnce(&mut Reports)) {
        let mut reports = self.lock();
        change(&mut reports);
        let waiters = mem::take(&mut reports.waiters);
        // A waker may poll its future, which takes the lock.
        drop(reports);
        self.reported.notify_all();
        drop(waiters);
    }

    pub(super) fn result(&self) -> Option<Result<Ending, NodeError>> {
        self.lock().result.clone()
    }

    /// Blocks until the node has loaded its data, or returns the error that has ended its start.
    pub(super) fn wait_until_started(&self) -> Result<(), NodeError> {
        let failure = |reports: &Reports| reports.result.clone()?.err();
        self.block(Duration::MAX, |reports| {
            reports.has_started.then_some(Ok(())).or_else(|| failure(reports).map(Err))
        })
        .expect("the wait has no time limit")
    }

    /// Waits until the node serves, or has ended.
    pub(super) async fn serving(&self) -> Result<(), NodeError> {
        self.wait(Reports::serving).await
    }

    /// Blocks like [`Self::serving`], but returns `None` after `timeout`.
    pub(super) fn wait_until_serving(&self, timeout: Duration) -> Option<Result<(), NodeError>> {
        self.block(timeout, Reports::serving)
    }

    pub(super) async fn ended(&self) -> Result<Ending, NodeError> {
        self.wait(|reports| reports.result.clone()).await
    }

    pub(super) fn wait_until_ended(&self) -> Result<Ending, NodeError> {
        self.block(Duration::MAX, |it| it.result.clone()).expect("the wait has no time limit")
    }

    /// Calls `check` after each report, until it returns a value.
    async fn wait<T>(&self, check: impl Fn(&Reports) -> Option<T>) -> T {
        loop {
            let (waiter, reported) = oneshot::channel();
            let abandoned: Vec<_> = {
                let mut reports = self.lock();
                if let Some(value) = check(&reports) {
                    return value;
                }
                reports.waiters.push(waiter);
                // A `select!` in a loop would otherwise leave one waiter behind in each iteration.
                reports.waiters.extract_if(.., |waiter| waiter.is_canceled()).collect()
            };
            drop(abandoned);
            _ = reported.await;
        }
    }

    /// Blocks like [`Self::wait`], but returns `None` after `timeout`.
    fn block<T>(&self, timeout: Duration, check: impl Fn(&Reports) -> Option<T>) -> Option<T> {
        let waited =
            self.reported.wait_timeout_while(self.lock(), timeout, |it| check(it).is_none());
        check(&waited.unwrap_or_else(PoisonError::into_inner).0)
    }

    fn lock(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::sync::Arc;
    use std::task::{Context, Wake, Waker};

    use super::*;

    #[test]
    fn node_whose_loop_has_ended_reports_neither_service_nor_metrics() {
        let progress = Progress::default();
        let serving = NodeState { is_serving: true, ..NodeState::without_loop(State::Serving) };
        progress.on_state(&serving);
        progress.on_metrics("kvstore_is_leader 1\n".to_owned());
        assert!(progress.state().is_serving && !progress.metrics().is_empty());
        progress.on_loop_ended();
        assert_eq!(progress.state(), NodeState::without_loop(State::Leaving));
        assert_eq!(progress.metrics(), "");
        assert!(progress.wait_until_serving(Duration::ZERO).is_none());
    }

    #[test]
    fn waker_may_poll_its_future_inline() {
        struct Task(Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>);
        impl Wake for Task {
            fn wake(self: Arc<Self>) {
                let waker = Waker::from(Arc::clone(&self));
                let mut context = Context::from_waker(&waker);
                self.0.lock().unwrap().take_if(|it| it.as_mut().poll(&mut context).is_ready());
            }
        }
        let progress = Arc::new(Progress::default());
        let awaited = Arc::clone(&progress);
        let future = async move { assert_eq!(awaited.ended().await.ok(), Some(Ending::Stopped)) };
        let task = Arc::new(Task(Mutex::new(Some(Box::pin(future)))));
        Arc::clone(&task).wake();
        progress.report(|_| {});
        assert!(task.0.lock().unwrap().is_some());
        progress.report(|reports| reports.result = Some(Ok(Ending::Stopped)));
        assert!(task.0.lock().unwrap().is_none());
    }

    #[test]
    fn dropped_futures_do_not_accumulate() {
        let progress = Progress::default();
        let mut context = Context::from_waker(Waker::noop());
        for _ in 0..100 {
            assert!(pin!(progress.ended()).poll(&mut context).is_pending());
        }
        assert_eq!(progress.lock().waiters.len(), 1);
    }
}
