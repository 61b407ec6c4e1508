//! A thread beside the event loop, for work that may take long.
//!
//! The loop must never wait for a disk that is busy or a name server that is silent, unless what it
//! does next depends on the answer. Such work is a **job**: it has all that it needs, knows nothing
//! of the loop's state, and its result comes back as an event. A worker does one job after the other, in
//! the order in which they came; each kind of work has a worker of its own, so that none waits for another.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender, TryRecvError, TrySendError};
use std::thread;

/// Lets the loop look for results: what it waits for returns at once.
pub type Wake = Arc<dyn Fn() + Send + Sync>;

/// A thread that turns jobs into results.
///
/// It ends when this value is dropped, after the job that it is at; nobody waits for that.
#[derive(Debug)]
pub struct Worker<Job, FinishedJob> {
    jobs: SyncSender<Job>,
    done: Receiver<FinishedJob>,
}

impl<Job: Send + 'static, FinishedJob: Send + 'static> Worker<Job, FinishedJob> {
    /// Starts a thread of this name, for which at most `capacity` jobs wait. `work` does a job; after each,
    /// `wake` is called from the thread, so that the loop looks for the result.
    ///
    /// # Errors
    /// The system has no room for another thread.
    pub fn start(
        name: &str,
        capacity: usize,
        mut work: impl FnMut(Job) -> FinishedJob + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let (jobs, waiting) = mpsc::sync_channel(capacity);
        let (results, done) = mpsc::channel();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            for job in waiting {
                if results.send(work(job)).is_err() {
                    return;
                }
                wake();
            }
        })?;
        Ok(Self { jobs, done })
    }

    /// Hands a job over. Gives it back if as many wait as may.
    ///
    /// # Errors
    /// The job.
    ///
    /// # Panics
    /// If the thread panicked: what it was at is in an unknown state.
    pub fn submit(&self, job: Job) -> Result<(), Job> {
        match self.jobs.try_send(job) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(job)) => Err(job),
            Err(TrySendError::Disconnected(_)) => panic!("a worker thread has panicked"),
        }
    }

    /// The next result, if there is one, in the order of the jobs.
    ///
    /// # Panics
    /// As [`Worker::submit`].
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
    fn jobs_that_are_handed_over_come_back_done_in_their_order() {
        let (woken, wakes) = mpsc::channel();
        let worker = Worker::start("doubling", 2, |job: u32| 2 * job, move || woken.send(()).unwrap());
        let worker = worker.unwrap();
        for job in [1, 2] {
            worker.submit(job).unwrap();
        }
        wakes.iter().take(2).for_each(drop);
        assert_eq!((worker.next_done(), worker.next_done(), worker.next_done()), (Some(2), Some(4), None));
    }

    #[test]
    fn job_beyond_the_capacity_is_given_back() {
        let (begin, begun) = sync_channel::<()>(0);
        let (end, ended) = sync_channel::<()>(0);
        let work = move |_: u32| {
            begin.send(()).unwrap();
            ended.recv().unwrap();
        };
        let worker = Worker::start("waiting", 1, work, || {}).unwrap();
        worker.submit(1).unwrap();
        begun.recv().unwrap();
        worker.submit(2).unwrap();
        assert_eq!(worker.submit(3), Err(3));
        end.send(()).unwrap();
        begun.recv().unwrap();
        end.send(()).unwrap();
    }
}
