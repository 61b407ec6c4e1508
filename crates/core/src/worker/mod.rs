//! Background threads for work that would block the event loop.
//!
//! The event loop must not wait for a busy disk or an unresponsive name server unless its next step
//! depends on the result. It submits such work as a **job**, which owns all its inputs and does not
//! touch the loop's state. The result comes back as an event. A worker runs its jobs one at a time,
//! in order. Each kind of work has a separate worker, so that one kind cannot delay another.

mod group;

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender, TryRecvError, TrySendError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use self::group::ThreadGroup;

/// A callback that wakes the event loop, so that it checks for results.
pub type Wake = Arc<dyn Fn() + Send + Sync>;

/// A thread that runs jobs in order and returns their results.
///
/// When the `Worker` is dropped, the thread exits after its current job. Dropping does not wait for
/// it.
#[derive(Debug)]
pub struct Worker<Job, FinishedJob> {
    jobs: SyncSender<Job>,
    done: Receiver<FinishedJob>,
    /// Whether the event loop waits for the result itself, so that waking it would only cause an
    /// empty turn.
    is_awaited: Arc<Mutex<bool>>,
}

impl<Job: Send + 'static, FinishedJob: Send + 'static> Worker<Job, FinishedJob> {
    /// Starts a thread called `name` in `threads`, with a queue of up to `capacity` jobs. The thread
    /// calls `work` for each job and then `wake`, so that the event loop collects the result.
    ///
    /// # Errors
    /// If the operating system cannot create the thread.
    pub fn start(
        threads: &ThreadGroup,
        name: &str,
        capacity: usize,
        mut work: impl FnMut(Job) -> FinishedJob + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let (jobs, waiting) = mpsc::sync_channel(capacity);
        let (results, done) = mpsc::channel();
        let is_awaited = Arc::new(Mutex::new(false));
        let worker = Self { jobs, done, is_awaited: Arc::clone(&is_awaited) };
        threads.spawn(name, move || {
            // ANCHOR: work
            for job in waiting {
                if results.send(work(job)).is_err() {
                    return;
                }
                if !*is_awaited.lock().expect("no thread panics with this lock") {
                    wake();
                }
            }
            // ANCHOR_END: work
        })?;
        Ok(worker)
    }

    /// Queues a job without blocking.
    ///
    /// # Errors
    /// Returns the job if the queue is full.
    ///
    /// # Panics
    /// If the worker thread has panicked, because its last job is then in an unknown state.
    pub fn submit(&self, job: Job) -> Result<(), Job> {
        match self.jobs.try_send(job) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(job)) => Err(job),
            Err(TrySendError::Disconnected(_)) => panic!("a worker thread has panicked"),
        }
    }

    /// Runs a job on an idle worker, and returns its result if that takes at most `timeout`.
    /// Otherwise the result is delivered like that of [`Worker::submit`]. Do not use both methods
    /// on one worker.
    ///
    /// # Panics
    /// If the queue is full, or the worker thread has panicked.
    pub fn run_within(&self, job: Job, timeout: Duration) -> Option<FinishedJob> {
        let set_awaited = |is_awaited| {
            *self.is_awaited.lock().expect("no thread panics with this lock") = is_awaited
        };
        set_awaited(true);
        assert!(self.submit(job).is_ok(), "the worker must be idle");
        self.done.recv_timeout(timeout).ok().or_else(|| {
            set_awaited(false);
            // Check once more, because a result that arrived between the timeout and
            // `set_awaited(false)` has not woken the event loop.
            self.next_done()
        })
    }

    /// Returns the next result, or `None` if none is ready. Results arrive in the order of their
    /// jobs.
    ///
    /// # Panics
    /// If the worker thread has panicked.
    pub fn next_done(&self) -> Option<FinishedJob> {
        match self.done.try_recv() {
            Ok(done) => Some(done),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => panic!("a worker thread has panicked"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn results_arrive_in_submission_order() {
        let (woken, wakes) = mpsc::channel();
        let worker = Worker::start(
            &ThreadGroup::default(),
            "doubling",
            2,
            |job: u32| 2 * job,
            move || woken.send(()).unwrap(),
        );
        let worker = worker.unwrap();
        for job in [1, 2] {
            worker.submit(job).unwrap();
        }
        wakes.iter().take(2).for_each(drop);
        assert_eq!(
            (worker.next_done(), worker.next_done(), worker.next_done()),
            (Some(2), Some(4), None)
        );
    }

    #[test]
    fn submit_returns_the_job_when_the_queue_is_full() {
        let (begin, begun) = sync_channel::<()>(0);
        let (end, ended) = sync_channel::<()>(0);
        let work = move |_: u32| {
            begin.send(()).unwrap();
            ended.recv().unwrap();
        };
        let worker = Worker::start(&ThreadGroup::default(), "waiting", 1, work, || {}).unwrap();
        worker.submit(1).unwrap();
        begun.recv().unwrap();
        worker.submit(2).unwrap();
        assert_eq!(worker.submit(3), Err(3));
        end.send(()).unwrap();
        begun.recv().unwrap();
        end.send(()).unwrap();
    }
}
