//! The background threads of one node, which may share its process with other nodes.

use std::any::Any;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{fmt, io, mem};

/// Names a set of threads, reports their panics, and waits for them to end. Clones refer to the
/// same set. The default group adds nothing to the names, and ignores panics.
#[derive(Clone, Default)]
pub struct ThreadGroup(Arc<Shared>);

#[derive(Default)]
struct Shared {
    prefix: String,
    on_panic: Option<Arc<dyn Fn(String) + Send + Sync>>,
    threads: Mutex<Threads>,
    has_ended: Condvar,
}

/// Invariant: every name in `running` belongs to a thread in `unjoined`.
#[derive(Default)]
struct Threads {
    /// The names of the threads whose work has not returned yet.
    running: Vec<String>,
    unjoined: Vec<JoinHandle<()>>,
}

impl ThreadGroup {
    /// Creates a group whose threads' names start with `prefix`. A thread that panics calls
    /// `on_panic` with a sentence about that, and then ends.
    pub fn new(prefix: String, on_panic: impl Fn(String) + Send + Sync + 'static) -> Self {
        Self(Arc::new(Shared { prefix, on_panic: Some(Arc::new(on_panic)), ..Shared::default() }))
    }

    /// Returns a group that names its threads and reports their panics like this one, but whose
    /// threads this group's [`join`](Self::join) does not wait for.
    #[must_use]
    pub fn detached(&self) -> Self {
        let (prefix, on_panic) = (self.0.prefix.clone(), self.0.on_panic.clone());
        Self(Arc::new(Shared { prefix, on_panic, ..Shared::default() }))
    }

    /// Returns the start of the names of this group's threads.
    pub fn prefix(&self) -> &str {
        &self.0.prefix
    }

    /// Runs `work` on a new thread. Linux shows only the first 15 bytes of the prefix and `name`.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the thread.
    pub fn spawn(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let name = format!("{}{name}", self.0.prefix);
        let (group, thread_name) = (self.clone(), name.clone());
        // The lock keeps the new thread from ending before it is listed.
        let mut threads = self.lock();
        let thread = thread::Builder::new().name(name.clone()).spawn(move || {
            if let (Err(report), Some(on_panic)) = (Self::catch_panic(work), &group.0.on_panic) {
                on_panic(report);
            }
            let running = &mut group.lock().running;
            let index = running.iter().position(|other| *other == thread_name);
            running.swap_remove(index.expect("a thread is listed until it ends"));
            group.0.has_ended.notify_all();
        })?;
        threads.running.push(name);
        // Each DNS lookup has a thread, so the list would otherwise grow for as long as a node runs.
        threads.unjoined.retain(|thread| !thread.is_finished());
        threads.unjoined.push(thread);
        Ok(())
    }

    /// Runs `work` on the current thread.
    ///
    /// # Errors
    /// If `work` panics, returns a sentence with the thread's name and the panic's message.
    pub fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
        panic::catch_unwind(AssertUnwindSafe(work)).map_err(|payload| {
            let thread = thread::current();
            let name = thread.name().unwrap_or("without a name");
            format!("the thread {name} panicked: {}", message_of(&*payload))
        })
    }

    /// Waits up to `timeout` until all threads have ended. It does not ask them to.
    ///
    /// # Errors
    /// Returns the names of the threads that are still running.
    pub fn join(&self, timeout: Duration) -> Result<(), Vec<String>> {
        let is_running = |threads: &mut Threads| !threads.running.is_empty();
        let waited = self.0.has_ended.wait_timeout_while(self.lock(), timeout, is_running);
        let (mut threads, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if is_running(&mut threads) {
            return Err(threads.running.clone());
        }
        let ended = mem::take(&mut threads.unjoined);
        drop(threads);
        // Each thread has caught the panic of its work, so there is none to pass on.
        ended.into_iter().for_each(|thread| _ = thread.join());
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Threads> {
        self.0.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for ThreadGroup {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("ThreadGroup").field(&self.0.prefix).finish()
    }
}

fn message_of(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or(payload.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn panic_is_reported_with_the_name_of_its_thread() {
        let (sender, reports) = mpsc::channel();
        let group = ThreadGroup::new("kv7-".to_owned(), move |text| sender.send(text).unwrap());
        group.spawn("wal", || panic!("a broken invariant")).unwrap();
        assert_eq!(group.join(Duration::MAX), Ok(()));
        assert_eq!(reports.try_recv().unwrap(), "the thread kv7-wal panicked: a broken invariant");
    }

    #[test]
    fn join_names_the_threads_that_hang_and_can_be_repeated() {
        let group = ThreadGroup::default();
        let (release, released) = mpsc::channel::<()>();
        group.spawn("stuck", move || _ = released.recv()).unwrap();
        assert_eq!(group.join(Duration::ZERO), Err(vec!["stuck".to_owned()]));
        drop(release);
        assert_eq!(group.join(Duration::MAX), Ok(()));
    }
}
