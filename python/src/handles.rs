//! Locks, leases, mirrors and streams. `kvstore._handles` documents them.

use std::future::poll_fn;
use std::mem;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_channel::oneshot;
use kvstore::client::{
    AsyncClient, AsyncLease, AsyncLock, AsyncMirror, AsyncObserver, AsyncScan, AsyncWatcher, Error,
    Revision, StoreError,
};
use pyo3::prelude::*;

use crate::call::{Call, NONE};
use crate::errors::{Failure, Result};
use crate::owned::Owned;
use crate::values::{Changes, Compare, Data, KeyValue, Seconds, Snapshot, or_forever, pairs};

/// A value that callers wait on. Closing it ends their waits, so that none of them keeps it alive.
struct Awaited<T>(Owned<(Arc<T>, Vec<oneshot::Sender<()>>)>);

impl<T> Awaited<T> {
    fn new(value: T) -> Self {
        Self(Owned::new((Arc::new(value), Vec::new())))
    }

    fn get(&self) -> Result<Option<Arc<T>>> {
        Ok(self.0.lock()?.as_ref().map(|(value, _)| Arc::clone(value)))
    }

    fn close(&self) -> Result<Option<Arc<T>>> {
        Ok(self.0.take()?.map(|(value, _)| value))
    }

    /// Returns a call that runs `wait`, or that ends with `closed` once the value is closed.
    fn wait<R: for<'py> IntoPyObject<'py> + Send + 'static, F>(
        &self,
        closed: Result<R>,
        wait: impl FnOnce(Arc<T>) -> F,
    ) -> Result<Call>
    where
        F: Future<Output = Result<R>> + Send + 'static,
    {
        let (sender, mut closing) = oneshot::channel();
        let wait = self.0.lock()?.as_mut().map(|(value, waiters)| {
            waiters.retain(|waiter| !waiter.is_canceled());
            waiters.push(sender);
            wait(Arc::clone(value))
        });
        Ok(Call::new(async move {
            let Some(wait) = wait else { return closed };
            let mut wait = pin!(wait);
            let first = poll_fn(|context| match Pin::new(&mut closing).poll(context) {
                Poll::Ready(_) => Poll::Ready(None),
                Poll::Pending => wait.as_mut().poll(context).map(Some),
            });
            first.await.unwrap_or(closed)
        }))
    }
}

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Lock {
    held: Awaited<(AsyncLock, AsyncClient)>,
    #[pyo3(get)]
    token: u64,
    #[pyo3(get)]
    key: Data,
    #[pyo3(get)]
    lease: i64,
    #[pyo3(get)]
    condition: Compare,
}

impl Lock {
    pub(crate) fn new(lock: AsyncLock, client: AsyncClient) -> Self {
        Self {
            token: lock.token().0,
            key: Data(lock.key().clone()),
            lease: lock.lease().0,
            condition: Compare(lock.held_condition()),
            held: Awaited::new((lock, client)),
        }
    }
}

#[pymethods]
impl Lock {
    fn is_lost(&self) -> Result<bool> {
        Ok(self.held.get()?.is_none_or(|held| held.0.is_lost()))
    }

    fn wait_lost(&self, timeout: Option<Seconds>) -> Result<Call> {
        self.held
            .wait(Ok(true), |held| async move { Ok(held.0.wait_lost(or_forever(timeout)).await) })
    }

    /// Keeps the destructor from releasing the lock.
    fn leak(&self) -> Result<()> {
        self.held.get().map(mem::forget)
    }

    fn close(&self) -> Result<Call> {
        let Some(held) = self.held.close()? else { return Ok(Call::done()) };
        Ok(Call::new(async move {
            if let Some(loss) = held.0.loss() {
                return Err(Failure::Other("lock_lost", format!("lock lost: {loss}")));
            }
            match Arc::try_unwrap(held) {
                Ok((lock, _)) => lock.release().await?,
                // Another caller has not left `wait_lost` yet.
                Err(held) => match held.1.revoke_lease(held.0.lease()).await {
                    Err(Error::Store(StoreError::LeaseNotFound(_))) => Err(Error::LockLost)?,
                    result => result?.value,
                },
            }
            Ok(NONE)
        }))
    }
}

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Lease {
    held: Awaited<(AsyncLease, AsyncClient)>,
    #[pyo3(get)]
    id: i64,
}

impl Lease {
    pub(crate) fn new(lease: AsyncLease, client: AsyncClient) -> Self {
        Self { id: lease.id().0, held: Awaited::new((lease, client)) }
    }
}

#[pymethods]
impl Lease {
    fn wait_lost(&self, timeout: Option<Seconds>) -> Result<Call> {
        self.held
            .wait(Ok(true), |held| async move { Ok(held.0.wait_lost(or_forever(timeout)).await) })
    }

    /// Keeps the destructor from revoking the lease.
    fn leak(&self) -> Result<()> {
        self.held.get().map(mem::forget)
    }

    fn close(&self) -> Result<Call> {
        let Some(held) = self.held.close()? else { return Ok(Call::done()) };
        Ok(Call::new(async move {
            match Arc::try_unwrap(held) {
                Ok((lease, _)) => lease.revoke().await?,
                // Another caller has not left `wait_lost` yet.
                Err(held) => held.1.revoke_lease(held.0.id()).await?.value,
            }
            Ok(NONE)
        }))
    }
}

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Mirror(Awaited<AsyncMirror>);

impl Mirror {
    pub(crate) fn new(mirror: AsyncMirror) -> Self {
        Self(Awaited::new(mirror))
    }

    fn get(&self) -> Result<Arc<AsyncMirror>> {
        self.0.get()?.ok_or_else(Failure::closed)
    }
}

#[pymethods]
impl Mirror {
    fn snapshot(&self) -> Result<Snapshot> {
        Ok(Snapshot(self.get()?.snapshot()?))
    }

    fn is_connected(&self) -> Result<bool> {
        Ok(self.get()?.is_connected())
    }

    fn wait_for_revision(&self, revision: u64) -> Result<Call> {
        self.0.wait(Err(Failure::closed()), |mirror| async move {
            Ok(Snapshot(mirror.wait_for_revision(Revision(revision)).await?))
        })
    }

    fn wait_for_change(&self, seen: &Snapshot, timeout: Option<Seconds>) -> Result<Call> {
        let seen = seen.0.clone();
        self.0.wait(Err(Failure::closed()), |mirror| async move {
            Ok(mirror.wait_for_change(&seen, or_forever(timeout)).await?.map(Snapshot))
        })
    }

    fn close(&self) -> Result<Call> {
        self.0.close().map(|_| Call::done())
    }
}

/// A stream of the client.
pub(crate) enum Source {
    Changes(AsyncWatcher),
    Leaders(AsyncObserver),
    Pages(AsyncScan),
}

#[derive(IntoPyObject)]
enum Batch {
    Changes(Vec<Changes>),
    Leaders(Vec<Option<KeyValue>>),
    Pairs(Vec<KeyValue>),
}

impl Source {
    /// Returns the next items, or `None` at the end. Only a watch has a `timeout`.
    async fn next(&mut self, timeout: Duration) -> Result<Option<Batch>> {
        Ok(match self {
            Self::Changes(watcher) => {
                let changes = watcher.next_timeout(timeout).await?;
                Some(Batch::Changes(changes.into_iter().map(Changes::from).collect()))
            }
            Self::Leaders(observer) => {
                let change = observer.next_change().await.transpose()?;
                change.map(|leader| Batch::Leaders(vec![leader.map(KeyValue::from)]))
            }
            Self::Pages(scan) => {
                scan.next().await.transpose()?.map(|page| Batch::Pairs(pairs(page.value.pairs)))
            }
        })
    }
}

/// A stream that one caller at a time reads, and that any caller can close.
#[pyclass(frozen, generic, module = "kvstore._native")]
pub(crate) struct Items(Arc<Owned<Slot>>);

enum Slot {
    Idle(Source),
    /// A [`Reader`] has the source, and this waker.
    Lent(Waker),
}

/// Returns the source to its slot, even if the call is cancelled.
struct Reader(Arc<Owned<Slot>>, Option<Source>);

impl Drop for Reader {
    fn drop(&mut self) {
        if let Ok(mut slot) = self.0.lock()
            && slot.is_some()
        {
            *slot = self.1.take().map(Slot::Idle);
        }
    }
}

impl Items {
    pub(crate) fn new(source: Source) -> Self {
        Self(Arc::new(Owned::new(Slot::Idle(source))))
    }
}

#[pymethods]
impl Items {
    fn next(&self, timeout: Option<Seconds>) -> Result<Call> {
        let shared = Arc::clone(&self.0);
        let source = match shared.lock()?.as_mut() {
            None => return Ok(Call::done()),
            Some(Slot::Lent(_)) => {
                return Err(Failure::invalid(
                    "another caller is reading this stream: open your own",
                ));
            }
            Some(slot) => mem::replace(slot, Slot::Lent(Waker::noop().clone())),
        };
        let Slot::Idle(source) = source else { unreachable!("a lent slot is rejected above") };
        let reader = Reader(Arc::clone(&shared), Some(source));
        Ok(Call::new(async move {
            let mut reader = reader;
            let source = reader.1.as_mut().expect("only the destructor takes the source");
            let mut next = pin!(source.next(or_forever(timeout)));
            poll_fn(|context| {
                match shared.lock()?.as_mut() {
                    Some(slot) => *slot = Slot::Lent(context.waker().clone()),
                    None => return Poll::Ready(Ok(None)),
                }
                next.as_mut().poll(context)
            })
            .await
        }))
    }

    fn close(&self) -> Result<Call> {
        if let Some(Slot::Lent(waker)) = self.0.take()? {
            waker.wake();
        }
        Ok(Call::done())
    }
}
