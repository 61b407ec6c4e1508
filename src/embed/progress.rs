//! How far a node has come, and the futures that wait for its next step.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use kvstore_core::time::{Clock, Instant};
use slab::Slab;

use super::error::{NodeError, NodeErrorKind};
use crate::server::{Control, Ending, Stop};

/// What a node's thread has reported, and the wakers of the futures that wait for it.
#[derive(Default)]
pub(super) struct Progress(Mutex<(Reports, Slab<Option<Waker>>)>);

/// Invariant: a field that has been set never changes, and `serving_count` only rises.
#[derive(Default)]
struct Reports {
    /// The node's address, once it has loaded its data.
    address: Option<String>,
    /// How often the node has confirmed that it serves.
    serving_count: u64,
    /// How the node has ended. It is set when the threads have ended, or are overdue.
    result: Option<Result<Ending, NodeError>>,
    /// Whether the background threads have ended, and the data directory is unlocked.
    is_released: bool,
}

impl Progress {
    /// Reports that the node has loaded its data, and listens at `address`.
    pub(super) fn start(&self, address: String) {
        self.report(|reports| reports.address = Some(address));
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

    /// Returns the node's address, or the error that has ended its start.
    pub(super) async fn started(&self) -> Result<String, NodeError> {
        let failure = |reports: &Reports| reports.result.clone()?.err();
        self.wait(|reports| reports.address.clone().map(Ok).or_else(|| failure(reports).map(Err)))
            .await
    }

    /// Asks the node of `control` to confirm that it serves, and waits for that or for its end.
    pub(super) async fn serving(self: &Arc<Self>, control: &Control) -> Result<(), NodeError> {
        let earlier_count = self.lock().0.serving_count;
        let progress = Arc::clone(self);
        let confirm = move || progress.report(|reports| reports.serving_count += 1);
        control.notify_when_serving(Arc::new(confirm));
        self.wait(|reports| match &reports.result {
            Some(Ok(Ending::Stopped)) => {
                Some(Err(NodeError::new(NodeErrorKind::Stopped, "the node has been shut down")))
            }
            Some(Ok(Ending::Removed)) => Some(Err(NodeError::new(
                NodeErrorKind::Removed,
                "the node was removed from its cluster",
            ))),
            Some(Err(error)) => Some(Err(error.clone())),
            None => (reports.serving_count > earlier_count).then_some(Ok(())),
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
