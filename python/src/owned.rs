//! Keeps the children of a `fork` away from their parent's objects.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{mem, process};

use crate::errors::{Failure, Result};

/// The number of forks between the process that has imported the module and this one.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// Counts a fork, in its child.
#[pyo3::pyfunction]
pub(crate) fn note_fork() {
    FORKS.fetch_add(1, Relaxed);
}

/// Returns a number that no ancestor of this process has had. A process id alone can be that of an
/// ancestor which has exited.
pub(crate) fn this_process() -> u64 {
    u64::from(FORKS.load(Relaxed)) << 32 | u64::from(process::id())
}

/// A value that Python can close, and that only the process which created it uses or drops.
///
/// A child has none of the threads behind the value, but shares its sockets. Its destructor could
/// therefore hang, release the parent's locks, or close a descriptor whose number the child has reused.
///
/// Asking for the process id is a system call. A value that `IS_BRIEF` omits it, and so misses only a
/// fork that bypasses Python's hooks, as in uWSGI. Only the thread that has made such a value may use it.
pub(crate) struct Owned<T, const IS_BRIEF: bool = false> {
    process: AtomicU64,
    /// Only a thread that has the GIL locks this, so it is never locked at a fork.
    value: Mutex<Option<T>>,
}

impl<T, const IS_BRIEF: bool> Owned<T, IS_BRIEF> {
    fn process() -> u64 {
        if IS_BRIEF { FORKS.load(Relaxed).into() } else { this_process() }
    }

    pub(crate) fn new(value: T) -> Self {
        Self { process: Self::process().into(), value: Mutex::new(Some(value)) }
    }

    /// Locks the value, which is `None` once it is closed. No Python code may run under this lock.
    pub(crate) fn lock(&self) -> Result<MutexGuard<'_, Option<T>>> {
        self.lock_or_replace(|_| {
            let message = "this object was created before a fork: create a new one in the child";
            Err(Failure::Other("forked", message.to_owned()))
        })
    }

    /// Locks the value like [`lock`](Self::lock), after replacing an inherited one by the result of
    /// `replace`.
    pub(crate) fn lock_or_replace(
        &self,
        replace: impl FnOnce(&T) -> Result<T>,
    ) -> Result<MutexGuard<'_, Option<T>>> {
        let mut value = lock(&self.value);
        if self.process.load(Relaxed) != Self::process() {
            let own = value.as_ref().map(replace).transpose()?;
            mem::forget(mem::replace(&mut *value, own));
            self.process.store(Self::process(), Relaxed);
        }
        Ok(value)
    }

    pub(crate) fn take(&self) -> Result<Option<T>> {
        Ok(self.lock()?.take())
    }

    pub(crate) fn get(&self) -> Result<T>
    where
        T: Clone,
    {
        self.lock()?.clone().ok_or_else(Failure::closed)
    }
}

impl<T, const IS_BRIEF: bool> Drop for Owned<T, IS_BRIEF> {
    fn drop(&mut self) {
        if *self.process.get_mut() != Self::process() {
            mem::forget(mem::take(&mut self.value));
        }
    }
}

/// Locks `mutex`, even after a panic. PyO3 has turned that panic into an exception.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
