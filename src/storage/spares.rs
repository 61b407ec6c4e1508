//! The files that segments are made of: blank ones, and segments that a snapshot has replaced.
//!
//! The next segment is made ready beside the loop, long before the log needs it ([`super::jobs`]).

use super::wal::{create, remove, rename, sync, write};
use super::{Disk, StorageOptions, WriteError};

/// A blank spare.
pub(super) const SPARE: &str = "spare.wal";
/// A blank spare that is not finished.
pub(super) const UNFINISHED_SPARE: &str = "spare.tmp";
/// So many spares are kept; released segments beyond them are removed.
const MAX_SPARES: usize = 4;
/// What is written of a spare before it is synced, as long as spares are ready in time. A sync of the log may have to wait for it, also for that of another node
/// on the same disk: with 1 MiB, one put in a hundred took half as long again while nodes joined.
const PART_BYTES: u64 = 256 << 10;
/// See [`Spares`]: at the most a spare takes four syncs.
const MAX_HURRY: u32 = 4;
pub(super) static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

/// The name of a spare that was this segment.
pub(super) fn recycled_name(segment: u64) -> String {
    format!("spare-{segment:010}.wal")
}

/// Whether a file of this name is a spare that was a segment.
pub(super) fn is_recycled_name(name: &str) -> bool {
    let number = name.strip_prefix("spare-").and_then(|name| name.strip_suffix(".wal"));
    number.and_then(|number| number.parse().ok()).is_some_and(|number| recycled_name(number) == name)
}

/// The spares of a directory, by name.
#[derive(Debug, Default)]
pub(super) struct Spares {
    ready: Vec<String>,
    /// The disk is making so many more.
    coming: usize,
    /// The next ones are made with [`PART_BYTES`] shifted by so much between two syncs. It grows when the log needs a
    /// spare that is not ready: then a sync takes longer than the bytes before it.
    hurry: u32,
}

impl Spares {
    /// How many there are, or will be in a moment.
    pub(super) fn len(&self) -> usize {
        self.ready.len() + self.coming
    }

    /// Whether one more is worth keeping.
    pub(super) fn has_place(&self) -> bool {
        self.len() < MAX_SPARES
    }

    /// The disk begins to make one.
    pub(super) fn expect_one(&mut self) {
        self.coming += 1;
    }

    /// What is written of the next one before each sync.
    pub(super) fn part_bytes(&self) -> u64 {
        PART_BYTES << self.hurry
    }

    /// The disk was to make so many, and has made these.
    pub(super) fn on_made(&mut self, expected: usize, made: Vec<String>) {
        self.coming -= expected;
        self.ready.extend(made);
    }

    /// Adds one that is there.
    pub(super) fn add(&mut self, name: String) {
        self.ready.push(name);
    }

    /// The log has filled a segment, and needs the next one.
    pub(super) fn on_roll(&mut self) {
        let is_late = self.ready.is_empty();
        self.hurry = if is_late { MAX_HURRY.min(self.hurry + 2) } else { self.hurry.saturating_sub(1) };
    }

    /// One that is ready.
    pub(super) fn take(&mut self) -> Option<String> {
        self.ready.pop()
    }

    /// All that are ready but the one that the log needs next.
    pub(super) fn take_surplus(&mut self) -> Vec<String> {
        self.ready.split_off(self.ready.len().min(1))
    }
}

/// Makes a blank spare: all of it is written and synced, so that later syncs store data and nothing else. Gives
/// nothing if the disk is full.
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
        // No log is in it yet, and what it took may be what the log needs now.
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
    fn spares_that_come_too_late_are_made_with_fewer_syncs_until_they_are_in_time() {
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
