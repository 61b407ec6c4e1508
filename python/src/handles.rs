//! Locks, leases, mirrors and streams. `kvstore._handles` documents them.

use std::future::poll_fn;
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use kvstore::client::{
    AsyncClient, AsyncLease, AsyncLock, AsyncMirror, AsyncObserver, AsyncScan, AsyncWatcher, Error,
    Revision, StoreError,
};
use pyo3::prelude::*;

use crate::call::{Call, NONE};
use crate::errors::{Failure, Result};
use crate::owned::Owned;
use crate::values::{Changes, Compare, Data, KeyValue, Seconds, Snapshot, or_forever, pairs};

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Lock {
    held: Owned<(Arc<AsyncLock>, AsyncClient)>,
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
            held: Owned::new((Arc::new(lock), client)),
        }
    }

    fn get(&self) -> Result<Option<Arc<AsyncLock>>> {
        Ok(self.held.lock()?.as_ref().map(|(lock, _)| Arc::clone(lock)))
    }
}

#[pymethods]
impl Lock {
    fn is_lost(&self) -> Result<bool> {
        Ok(self.get()?.is_none_or(|lock| lock.is_lost()))
    }

    fn wait_lost(&self, timeout: Option<Seconds>) -> Result<Call> {
        let lock = self.get()?;
        Ok(Call::new(async move {
            let Some(lock) = lock else { return Ok(true) };
            Ok(lock.wait_lost(or_forever(timeout)).await)
        }))
    }

    /// Keeps the destructor from releasing the lock.
    fn leak(&self) -> Result<()> {
        self.get().map(mem::forget)
    }

    fn close(&self) -> Result<Call> {
        let Some((lock, client)) = self.held.take()? else { return Ok(Call::done()) };
        Ok(Call::new(async move {
            if let Some(loss) = lock.loss() {
                return Err(Failure::Other("lock_lost", format!("lock lost: {loss}")));
            }
            match Arc::try_unwrap(lock) {
                Ok(lock) => lock.release().await?,
                // Another caller is in `wait_lost`, which the revocation ends.
                Err(lock) => match client.revoke_lease(lock.lease()).await {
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
    held: Owned<(Arc<AsyncLease>, AsyncClient)>,
    #[pyo3(get)]
    id: i64,
}

impl Lease {
    pub(crate) fn new(lease: AsyncLease, client: AsyncClient) -> Self {
        Self { id: lease.id().0, held: Owned::new((Arc::new(lease), client)) }
    }

    fn get(&self) -> Result<Option<Arc<AsyncLease>>> {
        Ok(self.held.lock()?.as_ref().map(|(lease, _)| Arc::clone(lease)))
    }
}

#[pymethods]
impl Lease {
    fn wait_lost(&self, timeout: Option<Seconds>) -> Result<Call> {
        let lease = self.get()?;
        Ok(Call::new(async move {
            let Some(lease) = lease else { return Ok(true) };
            Ok(lease.wait_lost(or_forever(timeout)).await)
        }))
    }

    /// Keeps the destructor from revoking the lease.
    fn leak(&self) -> Result<()> {
        self.get().map(mem::forget)
    }

    fn close(&self) -> Result<Call> {
        let Some((lease, client)) = self.held.take()? else { return Ok(Call::done()) };
        Ok(Call::new(async move {
            match Arc::try_unwrap(lease) {
                Ok(lease) => lease.revoke().await?,
                // Another caller is in `wait_lost`, which ends at the next renewal.
                Err(lease) => client.revoke_lease(lease.id()).await?.value,
            }
            Ok(NONE)
        }))
    }
}

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Mirror(Owned<Arc<AsyncMirror>>);

impl Mirror {
    pub(crate) fn new(mirror: AsyncMirror) -> Self {
        Self(Owned::new(Arc::new(mirror)))
    }
}

#[pymethods]
impl Mirror {
    fn snapshot(&self) -> Result<Snapshot> {
        Ok(Snapshot(self.0.get()?.snapshot()?))
    }

    fn is_connected(&self) -> Result<bool> {
        Ok(self.0.get()?.is_connected())
    }

    fn wait_for_revision(&self, revision: u64) -> Result<Call> {
        let (mirror, revision) = (self.0.get()?, Revision(revision));
        Ok(Call::new(async move { Ok(Snapshot(mirror.wait_for_revision(revision).await?)) }))
    }

    fn wait_for_change(&self, seen: &Snapshot, timeout: Option<Seconds>) -> Result<Call> {
        let (mirror, seen) = (self.0.get()?, seen.0.clone());
        Ok(Call::new(async move {
            Ok(mirror.wait_for_change(&seen, or_forever(timeout)).await?.map(Snapshot))
        }))
    }

    fn close(&self) -> Result<Call> {
        self.0.take().map(|_| Call::done())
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
