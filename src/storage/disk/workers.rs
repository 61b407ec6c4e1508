//! The background threads that run disk jobs.

use std::fs::File;
use std::io;

use super::FileDisk;
use crate::storage::{FinishedJob, Job, JobKind};
use crate::worker::{Wake, Worker};

/// The capacity of each worker's job queue. A queue never fills up, because most jobs are submitted only
/// after the previous one has completed.
const MAX_JOBS: usize = 256;

/// One worker thread for each kind of job.
#[derive(Debug)]
pub(super) struct Workers {
    snapshots: Worker<Job<File>, FinishedJob<File>>,
    files: Worker<Job<File>, FinishedJob<File>>,
    reads: Worker<Job<File>, FinishedJob<File>>,
}

impl Workers {
    /// Starts the worker threads. Each keeps the directory locked while it runs.
    pub(super) fn start(disk: &FileDisk, wake: &Wake) -> io::Result<Self> {
        let worker = |name| {
            let (mut disk, wake) = (disk.share(), Wake::clone(wake));
            Worker::start(name, MAX_JOBS, move |job: Job<File>| job.run(&mut disk), move || wake())
        };
        Ok(Self { snapshots: worker("snapshots")?, files: worker("files")?, reads: worker("reads")? })
    }

    /// Queues a job on the worker for its kind.
    pub(super) fn begin(&self, job: Job<File>) {
        let worker = match job.kind() {
            JobKind::Snapshots => &self.snapshots,
            JobKind::Files => &self.files,
            JobKind::Reads => &self.reads,
        };
        worker.submit(job).expect("the job queue never fills up");
    }

    /// Returns the result of a completed job from any worker, if there is one.
    pub(super) fn next_done(&self) -> Option<FinishedJob<File>> {
        [&self.snapshots, &self.files, &self.reads].into_iter().find_map(Worker::next_done)
    }
}
