//! Spares: preallocated files that become log segments. A spare is either blank or a recycled segment.
//!
//! A background job ([`super::jobs`]) prepares the next spare long before the log needs it.

use super::wal::{create, remove, rename, sync, write};
use super::{Disk, StorageOptions, WriteError};

/// The file name of a blank spare.
pub(super) const SPARE: &str = "spare.wal";
/// The temporary file name of a blank spare while it is being written.
pub(super) const UNFINISHED_SPARE: &str = "spare.tmp";
/// The maximum number of spares. Further released segments are removed instead of recycled.
const MAX_SPARES: usize = 4;
/// The number of bytes written to a spare between syncs, as long as spares are ready in time. Log syncs,
/// including those of other nodes on the same disk, may have to wait for such a sync: with 1 MiB, one put in
/// a hundred took 50% longer while nodes joined.
const PART_BYTES: u64 = 256 << 10;
/// The maximum of `Spares::hurry`. At this value, a 16 MiB spare needs four syncs.
const MAX_HURRY: u32 = 4;
pub(super) static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

/// Returns the file name that `segment` gets when it is recycled as a spare.
pub(super) fn recycled_name(segment: u64) -> String {
    format!("spare-{segment:010}.wal")
}

/// Returns whether `name` is the name of a recycled segment.
pub(super) fn is_recycled_name(name: &str) -> bool {
    let number = name.strip_prefix("spare-").and_then(|name| name.strip_suffix(".wal"));
    number.and_then(|number| number.parse().ok()).is_some_and(|number| recycled_name(number) == name)
}

/// Tracks the spare files of a data directory.
#[derive(Debug, Default)]
pub(super) struct Spares {
    ready: Vec<String>,
    /// The number of spares that disk jobs are still preparing.
    coming: usize,
    /// New spares are synced every [`PART_BYTES`] shifted left by this value. It increases when a spare is
    /// not ready in time, which indicates that the syncs are the bottleneck.
    hurry: u32,
}

impl Spares {
    /// Returns the number of spares, including those still being prepared.
    pub(super) fn len(&self) -> usize {
        self.ready.len() + self.coming
    }

    /// Returns whether the number of spares is below the limit.
    pub(super) fn is_below_limit(&self) -> bool {
        self.len() < MAX_SPARES
    }

    /// Records that a job has started to prepare a spare.
    pub(super) fn expect_one(&mut self) {
        self.coming += 1;
    }

    /// Returns how many bytes of the next spare to write between syncs.
    pub(super) fn part_bytes(&self) -> u64 {
        PART_BYTES << self.hurry
    }

    /// Records that a job for `expected` spares has completed and produced the files in `made`.
    pub(super) fn on_made(&mut self, expected: usize, made: Vec<String>) {
        self.coming -= expected;
        self.ready.extend(made);
    }

    /// Adds an existing spare file.
    pub(super) fn add(&mut self, name: String) {
        self.ready.push(name);
    }

    /// Adjusts the sync interval when the log moves to a new segment, depending on whether a spare was ready.
    pub(super) fn on_roll(&mut self) {
        let is_late = self.ready.is_empty();
        self.hurry = if is_late { MAX_HURRY.min(self.hurry + 2) } else { self.hurry.saturating_sub(1) };
    }

    /// Takes a ready spare, if there is one.
    pub(super) fn take(&mut self) -> Option<String> {
        self.ready.pop()
    }

    /// Takes all ready spares except one, which is kept for the next segment.
    pub(super) fn take_surplus(&mut self) -> Vec<String> {
        self.ready.split_off(self.ready.len().min(1))
    }
}

/// Creates a blank spare and returns its name, or `None` if the disk is full. The whole file is written and
/// synced, so that later syncs do not have to allocate blocks or update its size.
pub(super) fn make<D: Disk>(
    disk: &mut D,
    options: StorageOptions,
    part_bytes: u64,
) -> Result<Option<String>, WriteError> {
    match fill(disk, options, part_bytes) {
        Ok(()) => {
            rename(disk, options, UNFINISHED_SPARE, SPARE)?;
            Ok(Some(SPARE.to_owned()))
        }
        // The partial file holds no log data, and the log may need its space.
        Err(full) if full.is_full => remove(disk, UNFINISHED_SPARE).map(|()| None),
        Err(error) => Err(error),
    }
}

fn fill<D: Disk>(disk: &mut D, options: StorageOptions, part_bytes: u64) -> Result<(), WriteError> {
    let file = create(disk, UNFINISHED_SPARE)?;
    let mut written_bytes = 0;
    while written_bytes < options.segment_bytes {
        let upto = options.segment_bytes.min(written_bytes + part_bytes);
        while written_bytes < upto {
            let count = (upto - written_bytes).min(ZEROES.len() as u64);
            write(disk, UNFINISHED_SPARE, &file, written_bytes as usize, &ZEROES[..count as usize])?;
            written_bytes += count;
        }
        sync(disk, options, UNFINISHED_SPARE, &file)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_spares_use_fewer_syncs_until_they_catch_up() {
        let mut spares = Spares::default();
        let usual = spares.part_bytes();
        for _ in 0..10 {
            spares.on_roll();
        }
        assert_eq!(spares.part_bytes(), 4 << 20);
        for _ in 0..4 {
            spares.add(SPARE.to_owned());
            spares.on_roll();
        }
        assert_eq!(spares.part_bytes(), usual);
    }
}
