//! Locks, leases, registrations and mirrors. `kvstore._held` and `kvstore._handles` document them.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_channel::oneshot;
use kvstore::client::unstable::mirror_in_child;
use kvstore::client::{AsyncLease, AsyncLock, AsyncMirror, AsyncRegistration, Error, Revision};
use pyo3::prelude::*;

use crate::call::{Call, NONE};
use crate::errors::{Failure, Result};
use crate::owned::{Owned, lock};
use crate::txn::Compare;
use crate::values::{Data, Seconds, Snapshot, or_forever};

/// A caller's wait, until the value that it refers to is closed.
type Wait = Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>;

/// A value that callers wait on.
struct Awaited<T> {
    value: Arc<T>,
    waits: Vec<Weak<Wait>>,
}

impl<T> Awaited<T> {
    fn new(value: T) -> Self {
        Self { value: Arc::new(value), waits: Vec::new() }
    }

    /// Ends all waits, and returns the value.
    fn close(self) -> T {
        for wait in self.waits.iter().filter_map(Weak::upgrade) {
            drop(lock(&wait).take());
        }
        Arc::into_inner(self.value).expect("only the waits share the value")
    }

    /// Returns a call that runs `wait`, or that ends with `closed` once the value is closed.
    fn wait<R: for<'py> IntoPyObject<'py> + Send + 'static, F>(
        awaited: &mut Option<Self>,
        closed: Result<R>,
        wait: impl FnOnce(Arc<T>) -> F,
    ) -> Call
    where
        F: Future<Output = Result<R>> + Send + 'static,
    {
        let Some(Self { value, waits }) = awaited else { return Call::new(async { closed }) };
        let (sender, mut result) = oneshot::channel();
        let wait = wait(Arc::clone(value));
        let wait: Arc<Wait> =
            Arc::new(Mutex::new(Some(Box::pin(async { drop(sender.send(wait.await)) }))));
        waits.retain(|wait| wait.strong_count() > 0);
        waits.push(Arc::downgrade(&wait));
        let outcome = poll_fn(move |context| {
            lock(&wait).take_if(|wait| wait.as_mut().poll(context).is_ready());
            Pin::new(&mut result).poll(context)
        });
        Call::new(async { outcome.await.unwrap_or(closed) })
    }
}

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Lock {
    held: Owned<Awaited<AsyncLock>>,
    #[pyo3(get)]
    family: u64,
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
    pub(crate) fn new(lock: AsyncLock, family: u64) -> Self {
        Self {
            family,
            token: lock.token().0,
            key: Data(lock.key().clone()),
            lease: lock.lease().0,
            condition: Compare(lock.held_condition()),
            held: Owned::new(Awaited::new(lock)),
        }
    }
}

#[pymethods]
impl Lock {
    fn has_ended(&self) -> Result<bool> {
        Ok(self.held.lock()?.as_ref().is_none_or(|held| held.value.is_lost()))
    }

    fn wait_lost(&self, timeout: Option<Seconds>) -> Result<Call> {
        Ok(Awaited::wait(&mut *self.held.lock()?, Ok(true), |lock| async move {
            Ok(lock.wait_lost(or_forever(timeout)).await)
        }))
    }

    fn close(&self) -> Result<Call> {
        let Some(lock) = self.held.take()?.map(Awaited::close) else { return Ok(Call::done()) };
        Ok(Call::new(async {
            match (lock.loss(), lock.release().await) {
                (Some(loss), Err(Error::LockLost)) => {
                    Err(Failure::Other("lock_lost", format!("lock lost: {loss}")))
                }
                (_, released) => Ok(released.map(|()| NONE)?),
            }
        }))
    }
}

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Lease {
    held: Owned<Awaited<AsyncLease>>,
    #[pyo3(get)]
    family: u64,
    #[pyo3(get)]
    id: i64,
}

impl Lease {
    pub(crate) fn new(lease: AsyncLease, family: u64) -> Self {
        Self { family, id: lease.id().0, held: Owned::new(Awaited::new(lease)) }
    }
}

#[pymethods]
impl Lease {
    fn has_ended(&self) -> Result<bool> {
        Ok(self.held.lock()?.as_ref().is_none_or(|held| {
            let ended = pin!(held.value.wait_ended(Duration::ZERO));
            ended.poll(&mut Context::from_waker(Waker::noop())) == Poll::Ready(true)
        }))
    }

    fn wait_lost(&self, timeout: Option<Seconds>) -> Result<Call> {
        Ok(Awaited::wait(&mut *self.held.lock()?, Ok(true), |lease| async move {
            Ok(lease.wait_lost(or_forever(timeout)).await)
        }))
    }

    fn close(&self) -> Result<Call> {
        let Some(lease) = self.held.take()?.map(Awaited::close) else { return Ok(Call::done()) };
        Ok(Call::new(async { Ok(lease.revoke().await.map(|()| NONE)?) }))
    }
}

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Registration {
    held: Owned<Awaited<AsyncRegistration>>,
    #[pyo3(get)]
    family: u64,
}

impl Registration {
    pub(crate) fn new(registration: AsyncRegistration, family: u64) -> Self {
        Self { family, held: Owned::new(Awaited::new(registration)) }
    }
}

#[pymethods]
impl Registration {
    fn has_ended(&self) -> Result<bool> {
        Ok(self.held.lock()?.is_none())
    }

    fn is_registered(&self) -> Result<bool> {
        Ok(self.held.lock()?.as_ref().is_some_and(|held| held.value.is_registered()))
    }

    fn error(&self) -> Result<Option<PyErr>> {
        let error = self.held.lock()?.as_ref().and_then(|held| held.value.error());
        Ok(error.map(|error| Failure::from(error).into()))
    }

    fn set_healthy(&self, is_healthy: bool) -> Result<()> {
        self.held.lock()?.as_ref().ok_or_else(Failure::closed)?.value.set_healthy(is_healthy);
        Ok(())
    }

    fn wait_registered(&self, timeout: Option<Seconds>) -> Result<Call> {
        Ok(Awaited::wait(&mut *self.held.lock()?, Ok(false), |registration| async move {
            Ok(registration.wait_registered(or_forever(timeout)).await)
        }))
    }

    fn close(&self) -> Result<Call> {
        let Some(held) = self.held.take()?.map(Awaited::close) else { return Ok(Call::done()) };
        Ok(Call::new(async { Ok(held.close().await.map(|()| NONE)?) }))
    }
}

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Mirror(Owned<Awaited<AsyncMirror>>);

impl Mirror {
    pub(crate) fn new(mirror: AsyncMirror) -> Self {
        Self(Owned::new(Awaited::new(mirror)))
    }

    fn lock(&self) -> Result<MutexGuard<'_, Option<Awaited<AsyncMirror>>>> {
        self.0.lock_or_replace(|inherited| Ok(Awaited::new(mirror_in_child(&inherited.value)?)))
    }
}

#[pymethods]
impl Mirror {
    fn snapshot(&self) -> Result<Snapshot> {
        Ok(Snapshot(self.lock()?.as_ref().ok_or_else(Failure::closed)?.value.snapshot()?))
    }

    fn is_connected(&self) -> Result<bool> {
        Ok(self.lock()?.as_ref().ok_or_else(Failure::closed)?.value.is_connected())
    }

    fn wait_for_revision(&self, revision: u64) -> Result<Call> {
        Ok(Awaited::wait(&mut *self.lock()?, Err(Failure::closed()), |mirror| async move {
            Ok(Snapshot(mirror.wait_for_revision(Revision(revision)).await?))
        }))
    }

    fn wait_for_change(&self, seen: &Snapshot, timeout: Option<Seconds>) -> Result<Call> {
        let seen = seen.0.clone();
        Ok(Awaited::wait(&mut *self.lock()?, Err(Failure::closed()), |mirror| async move {
            Ok(mirror.wait_for_change(&seen, or_forever(timeout)).await?.map(Snapshot))
        }))
    }

    fn close(&self) -> Result<Call> {
        drop(self.lock()?.take().map(Awaited::close));
        Ok(Call::done())
    }
}
