//! The background threads that run disk jobs.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use kvstore_core::worker::{ThreadGroup, Wake, Worker};

use super::FileDisk;
use crate::{FinishedJob, Job, JobKind};

/// The capacity of each worker's job queue. Only the queue for `JobKind::Drops` can fill up,
/// because the other jobs are limited in number or submitted only after the previous one has
/// completed.
const MAX_JOBS: usize = 256;

/// How long the event loop waits for a log write before it continues without the result. Requests
/// that arrive meanwhile form one batch in the next turn, which is cheaper than handling them one
/// by one. The wait is short, because it delays heartbeats and probes, and followers give their
/// leader a multiple of the longest delay.
const LOG_WAIT: Duration = Duration::from_millis(2);

/// One worker thread for each kind of job.
#[derive(Debug)]
pub(super) struct Workers(BTreeMap<JobKind, Worker<Job, FinishedJob>>);

impl Workers {
    /// Starts the worker threads. Each keeps the directory locked while it runs.
    pub(super) fn start(disk: &FileDisk, threads: &ThreadGroup, wake: &Wake) -> io::Result<Self> {
        let mut workers = BTreeMap::new();
        for (kind, name) in [
            (JobKind::Log, "wal"),
            (JobKind::Snapshots, "snapshots"),
            (JobKind::Files, "files"),
            (JobKind::Reads, "reads"),
            (JobKind::Compute, "compute"),
            (JobKind::Passwords, "passwords"),
            (JobKind::Drops, "drops"),
            (JobKind::Space, "space"),
        ] {
            let mut disk = disk.share_waiting();
            let wake = Wake::clone(wake);
            let run = move |job: Job| job.run(&mut disk);
            workers.insert(kind, Worker::start(threads, name, MAX_JOBS, run, move || wake())?);
        }
        Ok(Self(workers))
    }

    /// Queues a job on the worker for its kind. Returns the job's result if it is a log write that
    /// completes within [`LOG_WAIT`], and `None` otherwise.
    pub(super) fn begin(&self, job: Job) -> Option<FinishedJob> {
        let worker = &self.0[&job.kind()];
        match job.kind() {
            JobKind::Log => return worker.run_within(job, LOG_WAIT),
            // If the queue is full, the job's value is dropped here, on the calling thread. That
            // limits the memory that waits to be freed.
            JobKind::Drops => _ = worker.submit(job),
            _ => worker.submit(job).expect("the job queue never fills up"),
        }
        None
    }

    /// Returns the result of a completed job from any worker, if there is one.
    pub(super) fn next_done(&self) -> Option<FinishedJob> {
        self.0.values().find_map(Worker::next_done)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::{self, Receiver, Sender};
    use std::time::Duration;

    use kvstore_core::types::{Incarnation, NodeId};

    use super::*;
    use crate::{Storage, StorageOptions};

    /// A value whose drop reports that it has begun, and then blocks until the test lets it end.
    struct SlowDrop(Sender<()>, Receiver<()>);

    impl Drop for SlowDrop {
        fn drop(&mut self) {
            _ = self.0.send(());
            _ = self.1.recv();
        }
    }

    #[test]
    fn drops_do_not_wait_for_a_computation_and_never_overflow_their_queue() {
        let directory = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(directory.path()).unwrap();
        let (mut storage, _) =
            Storage::open(disk, NodeId(1), StorageOptions::default(), Incarnation(1)).unwrap();
        let wake: Wake = Arc::new(|| {});
        storage.start_workers(&Default::default(), &wake).unwrap();

        let (_end_computation, computation_ended) = mpsc::channel::<()>();
        storage.run_in_background(move || computation_ended.recv());
        let ((begin, begun), (_end_drop, drop_ended)) = (mpsc::channel(), mpsc::channel());
        storage.drop_in_background(SlowDrop(begin, drop_ended));
        begun
            .recv_timeout(Duration::from_secs(60))
            .expect("the drop begins during the computation");

        let value = Arc::new(());
        for _ in 0..4 * MAX_JOBS {
            storage.drop_in_background(Arc::clone(&value));
        }
        assert_eq!(Arc::strong_count(&value), 1 + MAX_JOBS);
    }
}
