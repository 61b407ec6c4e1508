//! Lets other threads stop a node, and wait until it serves.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvstore_core::worker::{ThreadGroup, Wake};

/// Why a node must stop. A later variant overrides an earlier one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stop {
    /// The node first transfers its leadership, and finishes its requests.
    Gracefully,
    /// The node runs no further turn, as if its process had been killed.
    Immediately,
    /// The node stops immediately, because one of its threads has panicked with this message.
    AfterPanic(String),
}

/// Controls one run of a node from any thread, even before its event loop exists. Clones control
/// the same run.
#[derive(Clone)]
pub struct Control {
    requests: SharedRequests,
    threads: ThreadGroup,
}

/// The lock is never held during blocking work.
#[derive(Clone, Default)]
struct SharedRequests(Arc<Mutex<Requests>>);

#[derive(Default)]
struct Requests {
    /// Wakes the event loop, while that exists.
    wake: Option<Wake>,
    stop: Option<Stop>,
    /// The function to call after the next turn that leaves the node serving.
    on_serving: Option<Wake>,
    /// Why the node did not serve after the latest turn during which `on_serving` was set.
    not_ready_reason: Option<&'static str>,
}

impl Control {
    /// Creates the control of a node whose threads' names start with `thread_prefix`.
    pub fn new(thread_prefix: String) -> Self {
        let requests = SharedRequests::default();
        let for_panics = requests.clone();
        let on_panic = move |message| for_panics.stop(Stop::AfterPanic(message));
        Self { requests, threads: ThreadGroup::new(thread_prefix, on_panic) }
    }

    /// Returns the node's background threads. A panic on any of them stops the node.
    pub fn threads(&self) -> &ThreadGroup {
        &self.threads
    }

    /// Makes the node leave its event loop. It does not wait for that.
    pub fn stop(&self, reason: Stop) {
        self.requests.stop(reason);
    }

    /// Makes the event loop call `on_serving` once, as soon as `/readyz` would succeed. It replaces
    /// the function of an earlier call.
    pub(crate) fn notify_when_serving(&self, on_serving: Wake) {
        self.requests.change(|requests| requests.on_serving = Some(on_serving));
    }

    pub(super) fn set_wake(&self, wake: Option<Wake>) {
        self.requests.lock().wake = wake;
    }

    pub(crate) fn requested_stop(&self) -> Option<Stop> {
        self.requests.lock().stop.clone()
    }

    /// Returns why the node has kept a caller of [`Self::notify_when_serving`] waiting, in the words
    /// of `/readyz`.
    pub(crate) fn not_ready_reason(&self) -> Option<&'static str> {
        self.requests.lock().not_ready_reason
    }

    /// Notifies a thread that waits until the node serves. Calls `not_ready_reason` only if there is
    /// one.
    pub(super) fn report_serving(&self, not_ready_reason: impl FnOnce() -> Option<&'static str>) {
        let mut requests = self.requests.lock();
        if requests.on_serving.is_none() {
            return;
        }
        requests.not_ready_reason = not_ready_reason();
        if requests.not_ready_reason.is_none()
            && let Some(on_serving) = requests.on_serving.take()
        {
            drop(requests);
            on_serving();
        }
    }
}

impl SharedRequests {
    fn stop(&self, reason: Stop) {
        self.change(|requests| requests.stop = requests.stop.take().max(Some(reason)));
    }

    fn change(&self, change: impl FnOnce(&mut Requests)) {
        let mut requests = self.lock();
        change(&mut requests);
        if let Some(wake) = &requests.wake {
            wake();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Requests> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Control {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Control").finish_non_exhaustive()
    }
}
