//! Watches, observers and scans. `kvstore._handles` documents them.

use std::future::poll_fn;
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use kvstore::client::{AsyncObserver, AsyncScan, AsyncWatcher, Error};
use pyo3::intern;
use pyo3::prelude::*;

use crate::call::Call;
use crate::errors::{Failure, Result};
use crate::owned::Owned;
use crate::values::{Changes, KeyValue, Seconds, or_forever, pairs};

/// A stream of the client.
pub(crate) enum Source {
    Changes(AsyncWatcher),
    Leaders(AsyncObserver),
    Pages(AsyncScan),
    /// A stream that has failed keeps failing, so that its reader cannot take that for its end.
    Failed(Error),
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
        let batch = match self {
            Self::Changes(watcher) => watcher.next_timeout(timeout).await.map(|changes| {
                Some(Batch::Changes(changes.into_iter().map(Changes::from).collect()))
            }),
            Self::Leaders(observer) => (observer.next_change().await)
                .map(|change| Ok(Batch::Leaders(vec![change?.map(KeyValue::from)])))
                .transpose(),
            Self::Pages(scan) => {
                scan.next().await.map(|page| Ok(Batch::Pairs(pairs(page?.value.pairs)))).transpose()
            }
            Self::Failed(error) => Err(error.clone()),
        };
        Ok(batch.inspect_err(|error| *self = Self::Failed(error.clone()))?)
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

impl Reader {
    /// Borrows the source from `shared`, unless that is closed.
    fn new(shared: Arc<Owned<Slot>>) -> Result<Option<Self>> {
        let lent = Slot::Lent(Waker::noop().clone());
        let source = match shared.lock()?.as_mut() {
            None => return Ok(None),
            Some(Slot::Lent(_)) => {
                return Err(Failure::invalid(
                    "another caller is reading this stream: open your own",
                ));
            }
            Some(slot) => mem::replace(slot, lent),
        };
        let Slot::Idle(source) = source else { unreachable!("a lent slot is rejected above") };
        Ok(Some(Self(shared, Some(source))))
    }

    /// Returns the next items, or `None` once the stream has ended or is closed.
    async fn next(mut self, timeout: Duration) -> Result<Option<Batch>> {
        let source = self.1.as_mut().expect("only the destructor takes the source");
        let mut next = pin!(source.next(timeout));
        poll_fn(|context| {
            match self.0.lock()?.as_mut() {
                Some(slot) => *slot = Slot::Lent(context.waker().clone()),
                None => return Poll::Ready(Ok(None)),
            }
            next.as_mut().poll(context)
        })
        .await
    }
}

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
    /// Appends the next items to the deque `ready`, and returns false at the end. No bytecode runs
    /// between taking and storing them, so the exception of a signal handler cannot lose any.
    fn fill(&self, ready: Py<PyAny>, timeout: Option<Seconds>) -> Call {
        let shared = Arc::clone(&self.0);
        Call::new(async move {
            let Some(reader) = Reader::new(shared)? else { return Ok(false) };
            let Some(batch) = reader.next(or_forever(timeout)).await? else { return Ok(false) };
            Python::attach(|py| ready.call_method1(py, intern!(py, "extend"), (batch,)))?;
            Ok(true)
        })
    }

    fn close(&self) -> Result<Call> {
        if let Some(Slot::Lent(waker)) = self.0.take()? {
            waker.wake();
        }
        Ok(Call::done())
    }
}
