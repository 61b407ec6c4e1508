//! The limit on a wait for a lock, or for a change of the members.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use slab::Slab;

use super::AsyncClient;
use crate::core::{Error, Result};

/// When to stop waiting for a lock, an election or a change of the members: at a given time, or
/// once any thread cancels the wait.
///
/// ```no_run
/// # use std::time::Duration;
/// # use kvstore_client::{Client, Deadline, Error, Options};
/// # let client = Client::connect(Options::new(["127.0.0.1:9001"]))?;
/// let deadline = Deadline::after(Duration::from_secs(60));
/// std::thread::scope(|scope| {
///     let waiter = scope.spawn(|| client.lock("report", Duration::from_secs(10), &deadline));
///     deadline.cancel();
///     assert!(matches!(waiter.join().unwrap(), Ok(_) | Err(Error::Cancelled)));
/// });
/// # Ok::<(), Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Deadline {
    at: Option<Instant>,
    /// The wakers of the calls that are waiting, or `None` once cancelled.
    wakers: Arc<Mutex<Option<Slab<Waker>>>>,
}

/// The place of one call's waker in a [`Deadline`]. Dropping it removes the waker.
struct Subscription<'a> {
    deadline: &'a Deadline,
    key: usize,
}

impl Deadline {
    /// Returns a deadline that ends a wait only if it is cancelled.
    #[must_use]
    pub fn never() -> Self {
        Self { at: None, wakers: Arc::new(Mutex::new(Some(Slab::new()))) }
    }

    /// Returns a deadline at `instant`.
    #[must_use]
    pub fn at(instant: Instant) -> Self {
        Self { at: Some(instant), ..Self::never() }
    }

    /// Returns a deadline `timeout` from now. The timeout must also cover the two writes that join
    /// a lock's queue: granting a lease and creating a key.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "callers give deadlines on the system's clock")]
    pub fn after(timeout: Duration) -> Self {
        Self { at: Instant::now().checked_add(timeout), ..Self::never() }
    }

    /// Makes every current and later wait with this deadline, or a clone of it, fail with
    /// [`Error::Cancelled`]. A lock that has already been returned stays held.
    pub fn cancel(&self) {
        let wakers = self.wakers().take();
        for (_, waker) in wakers.into_iter().flatten() {
            waker.wake();
        }
    }

    /// Runs `work`, and drops it if the deadline comes first. Then fails with `timed_out`.
    pub(super) async fn limit<T>(
        &self,
        client: &AsyncClient,
        work: impl Future<Output = Result<T>>,
        timed_out: Error,
    ) -> Result<T> {
        let key = self.wakers().as_mut().ok_or(Error::Cancelled)?.insert(Waker::noop().clone());
        let subscription = Subscription { deadline: self, key };
        let until = self.at.map_or(kvstore_core::time::Instant::MAX, |at| {
            client.shared().lock().clock.to_client(at)
        });
        let mut work = pin!(work);
        let mut timer = pin!(client.sleep_until(until));
        poll_fn(|context| {
            if subscription.replace(context.waker().clone()).is_none() {
                Poll::Ready(Err(Error::Cancelled))
            } else if timer.as_mut().poll(context).is_ready() {
                Poll::Ready(Err(timed_out.clone()))
            } else {
                work.as_mut().poll(context)
            }
        })
        .await
    }

    fn wakers(&self) -> MutexGuard<'_, Option<Slab<Waker>>> {
        self.wakers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Subscription<'_> {
    /// Stores `waker` and returns the previous one, or returns `None` if the deadline was
    /// cancelled.
    fn replace(&self, waker: Waker) -> Option<Waker> {
        let mut wakers = self.deadline.wakers();
        Some(std::mem::replace(&mut wakers.as_mut()?[self.key], waker))
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        // Bind the waker to a variable, so that it is dropped only after the mutex is unlocked at
        // the end of this statement.
        let _waker = self.deadline.wakers().as_mut().map(|wakers| wakers.remove(self.key));
    }
}
