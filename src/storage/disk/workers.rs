//! The threads that do the jobs of a directory.

use std::fs::File;
use std::io;

use super::FileDisk;
use crate::storage::{FinishedJob, Job, JobKind};
use crate::worker::{Wake, Worker};

/// So many jobs of a kind may wait. There are never as many: most are begun only when the one before is done.
const MAX_JOBS: usize = 256;

/// One thread for each kind of jobs.
#[derive(Debug)]
pub(super) struct Workers {
    snapshots: Worker<Job<File>, FinishedJob<File>>,
    files: Worker<Job<File>, FinishedJob<File>>,
    reads: Worker<Job<File>, FinishedJob<File>>,
}

impl Workers {
    /// Starts them for this directory, which each of them keeps locked.
    pub(super) fn start(disk: &FileDisk, wake: &Wake) -> io::Result<Self> {
        let worker = |name| {
            let (mut disk, wake) = (disk.share(), Wake::clone(wake));
            Worker::start(name, MAX_JOBS, move |job: Job<File>| job.run(&mut disk), move || wake())
        };
        Ok(Self { snapshots: worker("snapshots")?, files: worker("files")?, reads: worker("reads")? })
    }

    /// Hands a job to its worker.
    pub(super) fn begin(&self, job: Job<File>) {
        let worker = match job.kind() {
            JobKind::Snapshots => &self.snapshots,
            JobKind::Files => &self.files,
            JobKind::Reads => &self.reads,
        };
        worker.submit(job).expect("few jobs wait");
    }

    /// What came of the next one that is done.
    pub(super) fn next_done(&self) -> Option<FinishedJob<File>> {
        [&self.snapshots, &self.files, &self.reads].into_iter().find_map(Worker::next_done)
    }
}
