//! Runs a future for a blocking caller, or for an event loop.

use std::future::poll_fn;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::panic::{self, AssertUnwindSafe};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use kvstore::client::Deadline;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;

use crate::errors::{Failure, Result};
use crate::owned::{Owned, lock, this_process};
use crate::values::Seconds;

/// How often a blocked thread looks for a signal, because a signal does not unpark it.
const SIGNAL_CHECK: Duration = Duration::from_millis(100);

/// The result of a call that returns `None`. Rust's `()` would become an empty tuple.
pub(crate) const NONE: Option<bool> = None;

type Task = Pin<Box<dyn Future<Output = Result<Py<PyAny>>> + Send>>;
type OwnedTask = Owned<Task, true>;

/// A call, the deadline that ends it, and the process that has made it.
type Contender = (Weak<OwnedTask>, Deadline, u64);

/// The calls that wait in a lock's queue. Only a thread that has the GIL locks this.
static CONTENDERS: Mutex<Vec<Contender>> = Mutex::new(Vec::new());

/// An operation that begins with its first poll.
#[pyclass(frozen, generic, module = "kvstore._native")]
pub(crate) struct Call(Arc<OwnedTask>);

impl Call {
    pub(crate) fn new<T: for<'py> IntoPyObject<'py>>(
        future: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Self {
        Self(Arc::new(Owned::new(Box::pin(async {
            let value = future.await?;
            // The polling thread already has the GIL.
            Ok(Python::attach(|py| value.into_py_any(py))?)
        }))))
    }

    /// Marks this call as a wait for a lock, which an exit ends by cancelling `deadline`.
    pub(crate) fn contending(self, deadline: Deadline) -> Self {
        let mut contenders = lock(&CONTENDERS);
        if contenders.len() == contenders.capacity() {
            contenders.retain(|(task, ..)| task.strong_count() > 0);
        }
        contenders.push((Arc::downgrade(&self.0), deadline, this_process()));
        self
    }

    /// Returns a call that runs all `tasks` to their ends, whatever their results.
    fn joining(mut tasks: Vec<Task>) -> Self {
        Self::new(poll_fn(move |context| {
            tasks.retain_mut(|task| task.as_mut().poll(context).is_pending());
            if tasks.is_empty() { Poll::Ready(Ok(NONE)) } else { Poll::Pending }
        }))
    }

    /// Returns a call that has nothing to do.
    pub(crate) fn done() -> Self {
        Self::new(async { Ok(NONE) })
    }

    /// Runs `work`, which blocks, on a new thread. A wait for it can then be interrupted.
    pub(crate) fn on_thread<T: for<'py> IntoPyObject<'py> + Send + 'static>(
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Self {
        Self::new(async {
            let (sender, receiver) = oneshot::channel();
            let run = || _ = sender.send(panic::catch_unwind(AssertUnwindSafe(work)));
            thread::Builder::new().name("kv-python".to_owned()).spawn(run).map_err(PyErr::from)?;
            // The test cluster reports its failures by panicking.
            receiver.await.expect("the thread always sends").unwrap_or_else(|panic| {
                let literal = panic.downcast_ref::<&str>().copied().unwrap_or("a panic");
                let message = panic.downcast_ref::<String>().map_or(literal, String::as_str);
                Err(Failure::Other("failed", message.to_owned()))
            })
        })
    }

    /// Polls the future with the GIL, which is safe because a poll never waits for the network.
    fn step(&self, waker: &Waker) -> Result<Option<Py<PyAny>>> {
        let mut task = self.0.take()?.ok_or_else(Failure::closed)?;
        match task.as_mut().poll(&mut Context::from_waker(waker)) {
            Poll::Ready(result) => result.map(Some),
            Poll::Pending => {
                *self.0.lock()? = Some(task);
                Ok(None)
            }
        }
    }
}

#[pymethods]
impl Call {
    /// Returns a call that runs all `calls` together, and ignores their results.
    #[staticmethod]
    fn all(calls: Vec<PyRef<'_, Self>>) -> Self {
        Self::joining(calls.iter().filter_map(|call| call.0.take().ok()?).collect())
    }

    /// Returns a call in which all waiters of this process leave their queues. Their own threads must
    /// not run again.
    #[staticmethod]
    fn leave_queues() -> Self {
        let contenders = std::mem::take(&mut *lock(&CONTENDERS));
        let take = |(task, deadline, process): Contender| {
            let task = task.upgrade().filter(|_| process == this_process())?.take().ok()??;
            deadline.cancel();
            Some(task)
        };
        Self::joining(contenders.into_iter().filter_map(take).collect())
    }

    /// Blocks without the GIL until the call ends. After a signal, cancels it.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let waker = thread_waker();
        loop {
            if let Some(value) = self.step(&waker)? {
                return Ok(value);
            }
            py.detach(|| thread::park_timeout(SIGNAL_CHECK));
            py.check_signals().inspect_err(|_| self.cancel())?;
        }
    }

    /// Blocks until the call ends, but at most for `limit`. It works while the interpreter ends.
    fn finish(&self, limit: Seconds) {
        let (waker, began) = (thread_waker(), Instant::now());
        while matches!(self.step(&waker), Ok(None)) && began.elapsed() < limit.0 {
            thread::park_timeout(limit.0.saturating_sub(began.elapsed()));
        }
    }

    /// Returns a tuple of the result. Otherwise `wakeups` gets `token` once a poll is worthwhile.
    fn poll(&self, wakeups: &Wakeups, token: usize) -> Result<Option<(Py<PyAny>,)>> {
        let waker = Waker::from(Arc::new(Enqueue(wakeups.0.get()?, token)));
        Ok(self.step(&waker)?.map(|value| (value,)))
    }

    /// Drops the future, unless it has ended.
    fn cancel(&self) {
        drop(self.0.take());
    }
}

/// Returns a waker that unparks the current thread.
pub(crate) fn thread_waker() -> Waker {
    Waker::from(Arc::new(Unpark(thread::current())))
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// The tokens of one event loop's woken calls. Its descriptor is readable while there are any.
#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Wakeups(Owned<Arc<Queue>>);

struct Queue {
    tokens: Mutex<Vec<usize>>,
    reader: UnixStream,
    writer: UnixStream,
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Self(Owned::new(Arc::new(Queue { tokens: Mutex::default(), reader, writer }))))
    }

    fn fileno(&self) -> Result<RawFd> {
        Ok(self.0.get()?.reader.as_raw_fd())
    }

    fn take(&self) -> Result<Vec<usize>> {
        let queue = self.0.get()?;
        // Read first, so that a token which arrives meanwhile leaves its byte in the socket.
        _ = (&queue.reader).read(&mut [0; 64]);
        Ok(std::mem::take(&mut lock(&queue.tokens)))
    }
}

struct Enqueue(Arc<Queue>, usize);

impl Wake for Enqueue {
    fn wake(self: Arc<Self>) {
        let mut tokens = lock(&self.0.tokens);
        tokens.push(self.1);
        let is_first = tokens.len() == 1;
        drop(tokens);
        if is_first {
            _ = (&self.0.writer).write(&[0]);
        }
    }
}
