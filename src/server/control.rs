//! Lets other threads stop a node.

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

    pub(super) fn set_wake(&self, wake: Option<Wake>) {
        self.requests.lock().wake = wake;
    }

    pub(crate) fn requested_stop(&self) -> Option<Stop> {
        self.requests.lock().stop.clone()
    }
}

impl SharedRequests {
    fn stop(&self, reason: Stop) {
        let mut requests = self.lock();
        requests.stop = requests.stop.take().max(Some(reason));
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
