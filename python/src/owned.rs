//! Keeps the children of a `fork` away from their parent's objects.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{mem, process};

use crate::errors::{Failure, Result};

/// A value that Python can close, and that only the process which created it uses or drops.
///
/// A child has none of the threads behind the value, but shares its sockets. Its destructor could
/// therefore hang, or release the parent's locks.
pub(crate) struct Owned<T> {
    process: u32,
    value: Mutex<Option<T>>,
}

impl<T> Owned<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { process: process::id(), value: Mutex::new(Some(value)) }
    }

    /// Locks the value, which is `None` once it is closed. No Python code may run under this lock.
    pub(crate) fn lock(&self) -> Result<MutexGuard<'_, Option<T>>> {
        if self.process != process::id() {
            let message = "this object was created before a fork: create a new one in the child";
            return Err(Failure::Other("forked", message.to_owned()));
        }
        Ok(self.value.lock().unwrap_or_else(PoisonError::into_inner))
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

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if self.process != process::id() {
            mem::forget(mem::take(&mut self.value));
        }
    }
}
