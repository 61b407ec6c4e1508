//! The registration of pending futures: the news and the time that each one waits for, and its
//! waker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use kvstore_core::time::Instant;

use super::{Shared, State};
use crate::core::dispatcher::CallId;

/// The registered waiters of a client, each under a unique number.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    /// The wakers of the waiters that have not been notified since their last poll.
    wakers: BTreeMap<u64, Waker>,
    keys: BTreeSet<(CallId, u64)>,
    timers: BTreeSet<(Instant, u64)>,
    /// The wakers to call once the lock is released.
    pub(super) due: Vec<Waker>,
    last_number: u64,
}

impl Waiters {
    /// Notifies the waiters that wait for news about `key`.
    pub(super) fn notify(&mut self, key: CallId) {
        let waiting = self.keys.range((key, 0)..=(key, u64::MAX));
        self.due.extend(waiting.filter_map(|(_, number)| self.wakers.remove(number)));
    }

    pub(super) fn notify_all(&mut self) {
        self.due.extend(std::mem::take(&mut self.wakers).into_values());
    }

    /// Notifies the waiters whose time has come, and returns the time of the next one.
    pub(super) fn expire(&mut self, now: Instant) -> Instant {
        let expired = self.timers.extract_if(..=(now, u64::MAX), |_| true);
        self.due.extend(expired.filter_map(|(_, number)| self.wakers.remove(&number)));
        self.timers.first().map_or(Instant::MAX, |(at, _)| *at)
    }
}

/// One future's wait for news about some calls, watches or leases. Dropping it removes its waker.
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
    /// registers the waker.
    pub(crate) fn poll<T>(
        &mut self,
        context: &Context<'_>,
        mut check: impl FnMut(&mut State) -> Option<T>,
    ) -> Poll<Option<T>> {
        // Both wakers are declared before the guard, so that they are dropped after it.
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
            // A turn inside `check` may have brought news while this waiter was not registered.
            if state.turns == turns {
                break;
            }
        }
        let waiters = &mut state.waiters;
        waiters.last_number += 1;
        let number = *self.number.insert(waiters.last_number);
        waiters.wakers.insert(number, waker);
        waiters.keys.extend(self.keys.iter().map(|key| (*key, number)));
        waiters.timers.insert((self.until, number));
        state.turn_by(self.until);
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
            // The waker outlives the guard, which ends with this statement.
            let _waker = self.unregister(&mut self.shared.lock().waiters, number);
        }
    }
}
