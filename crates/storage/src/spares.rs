//! Spares: preallocated files that become log segments. A spare is either blank or a recycled
//! segment.
//!
//! A background job ([`super::jobs`]) prepares the next spare long before the log needs it.

use std::io::ErrorKind;

use super::jobs::JobOutcome;
use super::wal::{create, failed, remove, rename, sync, write};
use super::{Disk, StorageOptions, WriteResult};

/// The file name of a blank spare: a zero-filled file that will become a log segment.
pub(super) const SPARE: &str = "spare.wal";
/// The temporary name of a spare while it is being filled with zeroes.
pub(super) const UNFINISHED_SPARE: &str = "spare.tmp";
/// The maximum number of spares. Beyond it, old segments are removed instead of kept for reuse.
const MAX_SPARES: usize = 4;
/// The default number of bytes written between syncs while a segment file is preallocated. It is
/// small because log syncs on the same disk may have to wait for such a sync: with 1 MiB, one put
/// in a hundred took 50% longer while nodes joined.
const PART_BYTES: u64 = 256 << 10;
/// The maximum number of times that `PART_BYTES` is doubled. At this value, preallocating a 16 MiB
/// file takes four syncs.
const MAX_HURRY: u32 = 4;
/// The average record size from which a spare is only allocated. Filling it with zeroes would double
/// the bytes written to the disk, and would save each sync only an update of the file's metadata.
const LARGE_RECORD_BYTES: u64 = 256 << 10;
static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

/// Returns the name that the file of `segment` gets when it is kept for reuse as a future segment.
pub(super) fn recycled_name(segment: u64) -> String {
    format!("spare-{segment:010}.wal")
}

/// Returns whether `name` is the name of an old segment file that is kept for reuse.
pub(super) fn is_recycled_name(name: &str) -> bool {
    recycled_segment(name).is_some_and(|number| recycled_name(number) == name)
}

fn recycled_segment(name: &str) -> Option<u64> {
    name.strip_circumfix("spare-", ".wal")?.parse().ok()
}

/// How to make a spare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Method {
    /// Whether it is enough to reserve the space.
    only_allocates: bool,
    /// How many bytes to write between two syncs, if the spare is filled with zeroes.
    part_bytes: u64,
}

/// Tracks a data directory's spares: the preallocated files that will become log segments.
#[derive(Debug, Default)]
pub(super) struct Spares {
    ready: Vec<String>,
    /// The number of spares that disk jobs are still preparing.
    coming: usize,
    /// How many times [`PART_BYTES`] is doubled to get the bytes written between syncs. It
    /// increases when a preallocated file is not ready in time, so that the next one needs fewer
    /// syncs and is ready sooner.
    hurry: u32,
    /// The average size of the records in the last full segment.
    record_bytes: u64,
}

impl Spares {
    /// Takes the ready files that were segments up to the number `last`.
    pub(super) fn take_recycled(&mut self, last: u64) -> Vec<String> {
        self.ready
            .extract_if(.., |name| recycled_segment(name).is_some_and(|it| it <= last))
            .collect()
    }

    /// Returns the number of spares, including those still being prepared.
    pub(super) fn len(&self) -> usize {
        self.ready.len() + self.coming
    }

    /// Returns whether another spare may be kept without exceeding `MAX_SPARES`.
    pub(super) fn is_below_limit(&self) -> bool {
        self.len() < MAX_SPARES
    }

    /// Records that a background job will prepare one more spare.
    pub(super) fn expect_one(&mut self) {
        self.coming += 1;
    }

    /// Returns how to preallocate the next segment file.
    pub(super) fn method(&self) -> Method {
        let only_allocates = self.record_bytes >= LARGE_RECORD_BYTES;
        Method { only_allocates, part_bytes: PART_BYTES << self.hurry }
    }

    /// Records that a job that was to prepare `expected` spare segment files has produced the files
    /// in `made`.
    pub(super) fn on_made(&mut self, expected: usize, made: Vec<String>) {
        self.coming -= expected;
        self.ready.extend(made);
    }

    /// Adds an existing file to the spares that are ready for use.
    pub(super) fn add(&mut self, name: String) {
        self.ready.push(name);
    }

    /// Adjusts the preallocation speed when the log moves to a new segment. If no preallocated file
    /// is ready, the next one is written with fewer syncs; otherwise the number of syncs moves back
    /// towards the default. `record_bytes` is the average size of the latest records.
    pub(super) fn on_roll(&mut self, record_bytes: u64) {
        self.record_bytes = record_bytes;
        let is_late = self.ready.is_empty();
        self.hurry =
            if is_late { MAX_HURRY.min(self.hurry + 2) } else { self.hurry.saturating_sub(1) };
    }

    /// Removes and returns the name of a spare that is ready, if there is one.
    pub(super) fn take(&mut self) -> Option<String> {
        self.ready.pop()
    }

    /// Removes and returns the names of all ready spares except `kept` of them.
    pub(super) fn take_surplus(&mut self, kept: usize) -> Vec<String> {
        self.ready.split_off(self.ready.len().min(kept))
    }
}

/// Preallocates a zero-filled segment file, unless the disk is full. The whole file is usually written
/// and synced, so that later syncs do not have to allocate blocks or update its size.
pub(super) fn make(
    disk: &mut dyn Disk,
    options: StorageOptions,
    method: Method,
) -> WriteResult<JobOutcome> {
    let mut fitted_bytes = 0;
    match fill(disk, options, method, &mut fitted_bytes) {
        Ok(()) => {
            rename(disk, options, UNFINISHED_SPARE, SPARE)?;
            Ok(JobOutcome::Spares(vec![SPARE.to_owned()]))
        }
        // The disk is full. Remove the partial file: it holds no log data, and the log may need its
        // space.
        Err(full) if full.is_full => {
            remove(disk, UNFINISHED_SPARE).map(|()| JobOutcome::NoSpaceForSpare { fitted_bytes })
        }
        Err(error) => Err(error),
    }
}

/// Writes the file of a spare, and keeps the number of its synced bytes in `synced_bytes`.
fn fill(
    disk: &mut dyn Disk,
    options: StorageOptions,
    Method { only_allocates, part_bytes }: Method,
    synced_bytes: &mut u64,
) -> WriteResult {
    let file = create(disk, UNFINISHED_SPARE)?;
    // If the disk is full, writing shows how much still fits.
    if only_allocates && file.allocate(options.segment_bytes).is_ok() {
        return sync(disk, options, UNFINISHED_SPARE, &file);
    }
    for start in (0..options.segment_bytes).step_by(part_bytes as usize) {
        // A stop must not wait for up to 64 syncs. The next start removes the unfinished file.
        if disk.is_stopping() {
            return Err(failed(disk, "fill", UNFINISHED_SPARE, &ErrorKind::Interrupted.into()));
        }
        let end = options.segment_bytes.min(start + part_bytes) as usize;
        for offset in (start as usize..end).step_by(ZEROES.len()) {
            write(
                disk,
                UNFINISHED_SPARE,
                &file,
                offset,
                &ZEROES[..ZEROES.len().min(end - offset)],
            )?;
        }
        sync(disk, options, UNFINISHED_SPARE, &file)?;
        *synced_bytes = end as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FileDisk;

    #[test]
    fn late_spares_use_fewer_syncs_until_they_catch_up() {
        let mut spares = Spares::default();
        let usual = spares.method();
        for _ in 0..10 {
            spares.on_roll(100);
        }
        assert_eq!(spares.method().part_bytes, 4 << 20);
        for _ in 0..4 {
            spares.add(SPARE.to_owned());
            spares.on_roll(100);
        }
        assert_eq!(spares.method(), usual);
    }

    #[test]
    fn spare_after_large_records_is_only_allocated_but_reads_the_same() {
        let mut spares = Spares::default();
        for (record_bytes, only_allocates) in [(1 << 20, true), (100, false)] {
            spares.on_roll(record_bytes);
            assert_eq!(spares.method().only_allocates, only_allocates);
            let directory = tempfile::tempdir().unwrap();
            let mut disk = FileDisk::open(directory.path()).unwrap();
            let options = StorageOptions { segment_bytes: 1 << 20, ..StorageOptions::default() };
            make(&mut disk, options, spares.method()).unwrap();
            assert_eq!(std::fs::read(directory.path().join(SPARE)).unwrap(), vec![0; 1 << 20]);
        }
    }

    #[test]
    fn stopping_node_gives_up_its_spare() {
        let directory = tempfile::tempdir().unwrap();
        let mut disk = FileDisk::open(directory.path()).unwrap();
        let mut of_worker = disk.share();
        disk.begin_stop();
        assert!(
            make(&mut of_worker, StorageOptions::default(), Spares::default().method()).is_err()
        );
        assert_eq!(disk.open(UNFINISHED_SPARE).unwrap().size().unwrap(), 0);
        assert!(disk.open(SPARE).is_err());
    }
}
