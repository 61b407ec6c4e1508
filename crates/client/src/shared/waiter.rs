//! Registers each pending future with its waker, its time limit, and the calls, watches or leases
//! that it waits for.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use kvstore_core::time::Instant;
use rustc_hash::FxHashMap;

use super::{Shared, State};
use crate::core::dispatcher::CallId;

/// The registered waiters of a client, each under a unique number.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    /// The wakers of the waiters that have not been notified since their last poll.
    wakers: FxHashMap<u64, Waker>,
    keys: BTreeSet<(CallId, u64)>,
    /// The time limits of the waiters that have one.
    timers: BTreeSet<(Instant, u64)>,
    /// The wakers to call once the lock is released.
    pub(super) due: Vec<Waker>,
    last_number: u64,
}

impl Waiters {
    /// Notifies the waiters that wait for the call, watch or lease with the id `key`.
    pub(super) fn notify(&mut self, key: CallId) {
        let waiting = self.keys.range((key, 0)..=(key, u64::MAX));
        self.due.extend(waiting.filter_map(|(_, number)| self.wakers.remove(number)));
    }

    pub(super) fn notify_all(&mut self) {
        self.due.extend(std::mem::take(&mut self.wakers).into_values());
    }

    /// Notifies the waiters whose time limit has passed, and returns the next time limit.
    pub(super) fn expire(&mut self, now: Instant) -> Instant {
        let expired = self.timers.extract_if(..=(now, u64::MAX), |_| true);
        self.due.extend(expired.filter_map(|(_, number)| self.wakers.remove(&number)));
        self.timers.first().map_or(Instant::MAX, |(at, _)| *at)
    }
}

/// Lets one future wait until certain calls, watches or leases finish or change. Dropping it
/// removes its waker.
#[derive(Debug)]
pub(crate) struct Waiter {
    shared: Arc<Shared>,
    keys: Vec<CallId>,
    until: Instant,
    /// The waiter's number in [`Waiters`], while it is pending.
    number: Option<u64>,
}

impl Waiter {
    pub(crate) fn new(shared: &Arc<Shared>, keys: &[CallId], until: Instant) -> Self {
        Self { shared: Arc::clone(shared), keys: keys.to_vec(), until, number: None }
    }

    /// Returns the value of `check` if there is one, or `None` if the time is up. Otherwise
    /// registers the waker and returns `Pending`.
    pub(crate) fn poll<T>(
        &mut self,
        context: &Context<'_>,
        mut check: impl FnMut(&mut State) -> Option<T>,
    ) -> Poll<Option<T>> {
        // Declare both wakers before locking, so that they are dropped only after the lock is
        // released.
        let (waker, _previous);
        waker = context.waker().clone();
        let mut state = self.shared.lock();
        _previous =
            self.number.take().and_then(|number| self.unregister(&mut state.waiters, number));
        loop {
            let turns = state.turns;
            let found = check(&mut state);
            if found.is_some() || self.until <= state.now() {
                return Poll::Ready(found);
            }
            // If `check` ran a turn, this waiter may have missed a notification while it was not
            // registered, so check again.
            if state.turns == turns {
                break;
            }
        }
        let waiters = &mut state.waiters;
        waiters.last_number += 1;
        let number = *self.number.insert(waiters.last_number);
        waiters.wakers.insert(number, waker);
        waiters.keys.extend(self.keys.iter().map(|key| (*key, number)));
        if self.until < Instant::MAX {
            waiters.timers.insert((self.until, number));
            state.turn_by(self.until);
        }
        Poll::Pending
    }

    fn unregister(&self, waiters: &mut Waiters, number: u64) -> Option<Waker> {
        for key in &self.keys {
            waiters.keys.remove(&(*key, number));
        }
        waiters.timers.remove(&(self.until, number));
        waiters.wakers.remove(&number)
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if let Some(number) = self.number
            && !self.shared.is_poisoned()
        {
            // Bind the waker to a variable, so that it is dropped only after the lock is released
            // at the end of this statement.
            let _waker = self.unregister(&mut self.shared.lock().waiters, number);
        }
    }
}
