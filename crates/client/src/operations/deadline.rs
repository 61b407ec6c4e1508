//! The limit on a wait for a lock, or for a change of the members.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use kvstore_core::time;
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

    /// Returns a deadline `timeout` from now. With a timeout of zero, a lock is taken only if it is
    /// free.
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

    /// Returns the deadline's time on the clock of `client`.
    pub(super) fn on_clock_of(&self, client: &AsyncClient) -> time::Instant {
        self.at.map_or(time::Instant::MAX, |at| client.shared().lock().clock.to_client(at))
    }

    /// Runs `work`, and drops it if this deadline is cancelled first.
    pub(super) async fn unless_cancelled<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let key = self.wakers().as_mut().ok_or(Error::Cancelled)?.insert(Waker::noop().clone());
        let subscription = Subscription { deadline: self, key };
        let mut work = pin!(work);
        poll_fn(|context| match subscription.replace(context.waker().clone()) {
            Some(_) => work.as_mut().poll(context),
            None => Poll::Ready(Err(Error::Cancelled)),
        })
        .await
    }

    /// Runs `work`, and drops it if this deadline is cancelled or `client` is closed first.
    pub(super) async fn while_wanted<T>(
        &self,
        client: &AsyncClient,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        client.instance.closing.unless_cancelled(self.unless_cancelled(work)).await
    }

    /// Runs `work` like [`while_wanted`](Self::while_wanted), and also drops it at the deadline.
    pub(super) async fn limit<T>(
        &self,
        client: &AsyncClient,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut work = pin!(work);
        let mut timer = pin!(client.sleep_until(self.on_clock_of(client)));
        let first = poll_fn(|context| match timer.as_mut().poll(context) {
            Poll::Ready(()) => Poll::Ready(Err(Error::TimedOut)),
            Poll::Pending => work.as_mut().poll(context),
        });
        self.while_wanted(client, first).await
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
