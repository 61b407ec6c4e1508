//! The background threads that run disk jobs.

use std::fs::File;
use std::io;
use std::time::Duration;

use kvstore_core::worker::{Wake, Worker};

use super::FileDisk;
use crate::{FinishedJob, Job, JobKind};

/// The capacity of each worker's job queue. Only the queue of drops can fill up, because the other jobs are limited
/// in number or submitted only after the previous one has completed.
const MAX_JOBS: usize = 256;

/// How long the event loop waits for a log write before it continues without the result. Requests that arrive meanwhile
/// form one batch in the next turn, which is cheaper than handling them one by one. The wait is far shorter than a
/// heartbeat interval, so a node with a slow disk still responds on time.
const LOG_WAIT: Duration = Duration::from_millis(5);

/// One worker thread for each kind of job.
#[derive(Debug)]
pub(super) struct Workers {
    log: Worker<Job<File>, FinishedJob<File>>,
    snapshots: Worker<Job<File>, FinishedJob<File>>,
    files: Worker<Job<File>, FinishedJob<File>>,
    reads: Worker<Job<File>, FinishedJob<File>>,
    compute: Worker<Job<File>, FinishedJob<File>>,
    passwords: Worker<Job<File>, FinishedJob<File>>,
    drops: Worker<Job<File>, FinishedJob<File>>,
}

impl Workers {
    /// Starts the worker threads. Each keeps the directory locked while it runs.
    pub(super) fn start(disk: &FileDisk, wake: &Wake) -> io::Result<Self> {
        let worker = |name| {
            let (mut disk, wake) = (disk.share(), Wake::clone(wake));
            Worker::start(name, MAX_JOBS, move |job: Job<File>| job.run(&mut disk), move || wake())
        };
        Ok(Self {
            log: worker("wal")?,
            snapshots: worker("snapshots")?,
            files: worker("files")?,
            reads: worker("reads")?,
            compute: worker("compute")?,
            passwords: worker("passwords")?,
            drops: worker("drops")?,
        })
    }

    /// Queues a job on the worker for its kind. Returns the result of a log write that completes within [`LOG_WAIT`].
    pub(super) fn begin(&self, job: Job<File>) -> Option<FinishedJob<File>> {
        let worker = match job.kind() {
            JobKind::Log => return self.log.run_within(job, LOG_WAIT),
            JobKind::Snapshots => &self.snapshots,
            JobKind::Files => &self.files,
            JobKind::Reads => &self.reads,
            JobKind::Compute => &self.compute,
            JobKind::Passwords => &self.passwords,
            // If the queue is full, the caller frees the value. That limits the memory that waits to be freed.
            JobKind::Drops => {
                _ = self.drops.submit(job);
                return None;
            }
        };
        worker.submit(job).expect("the job queue never fills up");
        None
    }

    /// Returns the result of a completed job from any worker, if there is one.
    pub(super) fn next_done(&self) -> Option<FinishedJob<File>> {
        [&self.log, &self.snapshots, &self.files, &self.reads, &self.compute, &self.passwords, &self.drops]
            .into_iter()
            .find_map(Worker::next_done)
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
        storage.start_workers(&wake).unwrap();

        let (_end_computation, computation_ended) = mpsc::channel::<()>();
        storage.run_in_background(move || computation_ended.recv());
        let ((begin, begun), (_end_drop, drop_ended)) = (mpsc::channel(), mpsc::channel());
        storage.drop_in_background(SlowDrop(begin, drop_ended));
        begun.recv_timeout(Duration::from_secs(60)).expect("the drop begins during the computation");

        let value = Arc::new(());
        for _ in 0..4 * MAX_JOBS {
            storage.drop_in_background(Arc::clone(&value));
        }
        assert_eq!(Arc::strong_count(&value), 1 + MAX_JOBS);
    }
}
