//! Detects that the data directory is *lost*: deleted, moved or replaced.
//!
//! Writes to an open file still succeed in a lost directory, although the next process would not
//! find them. A background job therefore looks up the path of the segment that was written last,
//! and compares the result with the open file. That also detects a directory that was only emptied,
//! a symbolic link with a new target, and a mount on top. A lookup that fails for any reason other
//! than a missing file is ignored.
//!
//! A directory that has only been moved keeps working, because [`FileDisk`](super::FileDisk)
//! creates, opens and removes files relative to its handle. It may therefore be moved back.
//!
//! In a deleted directory, creating the next snapshot or segment fails. Nothing is written after
//! that, but the error is not fatal while the directory is lost, because the process may have the
//! only copy of the data. To the caller, the failure looks like a log write that never completes.

use std::io::ErrorKind;
use std::sync::Arc;

use super::disk::{Disk, FileHandle};
use super::jobs::{JobOutcome, JobWork};
use super::wal::segment_name;
use super::{FinishedJob, Storage, WriteError, WriteResult};

/// How many checks in a row must find a lost directory at its path before it no longer counts as
/// lost. One is not enough: a recursive delete may have made a job fail without having reached the
/// log yet. One check would then succeed, and make the job's error fatal.
const CHECKS_TO_RETURN: u8 = 2;

/// What is known about the location of the data directory.
#[derive(Debug)]
pub(super) struct Location {
    /// The number and the file of the segment that was written last.
    pub(super) written: (u64, FileHandle),
    is_checking: bool,
    /// How many more checks must find the directory at its path. The directory counts as lost while
    /// this is not zero.
    checks_to_return: u8,
}

impl Location {
    pub(super) fn new(written: (u64, FileHandle)) -> Self {
        Self { written, is_checking: false, checks_to_return: 0 }
    }
}

/// Returns whether the path of `segment` leads to `file`, or `None` if an I/O error prevents the
/// comparison.
pub(super) fn is_in_place(disk: &mut dyn Disk, segment: u64, file: &FileHandle) -> Option<bool> {
    match disk.look_up(&segment_name(segment)) {
        Err(cause) if matches!(cause.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Some(false)
        }
        found => Some(found.ok()? == file.id().ok()?),
    }
}

impl Storage {
    /// Starts to check that the data directory is still at its path, unless the last check has not
    /// ended. Call this about once per second.
    pub fn check_directory(&mut self) {
        if !std::mem::replace(&mut self.location.is_checking, true) {
            let (segment, file) = &self.location.written;
            self.begin(JobWork::Locate(*segment, Arc::clone(file)));
        }
    }

    /// Returns the path of the data directory if it has been deleted, moved or replaced. The caller
    /// must then acknowledge no write, because a restarted node would not find the write.
    pub fn lost_directory(&self) -> Option<String> {
        self.is_lost().then(|| self.disk.path_of(""))
    }

    fn is_lost(&self) -> bool {
        self.location.checks_to_return > 0
    }

    /// Returns `Ok` while the data directory is lost (deleted, moved or replaced), and `result`
    /// otherwise.
    ///
    /// # Errors
    /// The error in `result`, which is then fatal.
    pub fn unless_lost(&self, result: WriteResult) -> WriteResult {
        if self.is_lost() { Ok(()) } else { result }
    }

    /// Records the result of checking whether `segment` is still at its path.
    pub(super) fn on_located(&mut self, segment: u64, is_in_place: Option<bool>) {
        let Location { is_checking, checks_to_return, .. } = &mut self.location;
        *is_checking = false;
        match is_in_place {
            Some(true) => *checks_to_return = checks_to_return.saturating_sub(1),
            // A segment that was released during the check may have been renamed.
            Some(false) if segment >= self.wal.oldest_segment() => {
                *checks_to_return = CHECKS_TO_RETURN;
            }
            _ => {}
        }
    }

    /// Records that an operation has failed, so that nothing more is written. If a file was
    /// missing, the directory may have been deleted, so the error becomes fatal only once checks
    /// have found the directory at its path.
    pub(super) fn fail(&mut self, error: &WriteError) {
        if error.is_missing {
            self.location.checks_to_return = CHECKS_TO_RETURN;
        }
        self.failed = Some(error.clone());
    }

    /// Processes finished jobs after a failed write. Only the results of directory checks are used;
    /// the others are discarded.
    ///
    /// # Errors
    /// Returns the error of the failed write, unless the directory is lost.
    pub(super) fn wait_for_directory(&mut self) -> WriteResult {
        while self.is_lost()
            && let Some(FinishedJob(outcome)) = self.next_done()
        {
            if let Ok(JobOutcome::Located(segment, is_in_place)) = outcome {
                self.on_located(segment, is_in_place);
            }
        }
        self.unless_lost(self.usable())
    }
}
