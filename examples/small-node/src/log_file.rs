//! The file in which Raft's term, vote and log entries survive a crash.
//!
//! The file only grows. Each append adds one record, and waits until it is on the disk. A crash can
//! therefore leave only the last record incomplete (*torn*), and the node has not acknowledged that
//! one. A record is framed like a message, which gives it a length and a checksum.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use kvstore_core::layout;
use kvstore_core::raft::{Entry, HardState};
use kvstore_core::wire::BytesMut;
use kvstore_core::wire::entry::Entries;
use kvstore_core::wire::frame::{self, FrameKind};
use kvstore_core::wire::layout::take_whole;
use log::warn;

use crate::connection::encode;

/// The advice for a log that cannot be used. A node must never continue without its log, because it
/// would forget its votes and acknowledgements.
pub const START_AGAIN: &str = "to start a new cluster, delete the logs of all nodes";

/// What one turn of the event loop has changed.
struct Record {
    /// The new term and vote, if either has changed.
    hard_state: Option<HardState>,
    /// The new entries. If the first has index N, they replace all stored entries with an index of
    /// N or higher.
    entries: Vec<Entry>,
}

// `Entries` is the encoding for a list of entries.
layout! { struct Record { hard_state, entries: Entries } }

/// The state that the records of a file add up to.
#[derive(Debug, Default, PartialEq)]
pub struct Recovered {
    /// The latest term and vote.
    pub hard_state: HardState,
    /// The whole log, from index 1.
    pub entries: Vec<Entry>,
}

/// An open log file. Invariant: it holds only whole records, and all of them are on the disk.
pub struct LogFile {
    file: File,
}

impl LogFile {
    /// Opens or creates the file at `path`, and returns it with its contents. Removes invalid bytes
    /// at its end, which are a record that a crash has torn.
    ///
    /// # Errors
    /// Fails if the file cannot be opened, or if a valid record follows an invalid one.
    pub fn open(path: &Path) -> io::Result<(Self, Recovered)> {
        let directory = path.parent().expect("a file is in a directory");
        fs::create_dir_all(directory)?;
        let mut file = File::options().read(true).append(true).create(true).open(path)?;
        let mut contents = Vec::new();
        file.read_to_end(&mut contents)?;
        let (recovered, length) = replay(&contents)?;
        file.set_len(length as u64)?;

        // A killed process may have written its last record without syncing it. And a new file or
        // directory survives a power failure only once the directory that lists it is synced.
        file.sync_all()?;
        File::open(directory)?.sync_all()?;
        File::open(directory.join(".."))?.sync_all()?;
        Ok((Self { file }, recovered))
    }

    // ANCHOR: append
    /// Appends the changes that Raft wants stored, and returns once they are on the disk.
    ///
    /// # Errors
    /// Fails if the write or the sync fails. The process must then exit, because the kernel may
    /// have discarded the data, and a second sync could still report success.
    pub fn append(&mut self, hard_state: Option<HardState>, entries: Vec<Entry>) -> io::Result<()> {
        if hard_state.is_none() && entries.is_empty() {
            return Ok(());
        }
        self.file.write_all(&encode(FrameKind::Message, &Record { hard_state, entries }))?;
        self.file.sync_data()
    }
    // ANCHOR_END: append
}

/// Returns the state that the whole records in `contents` add up to, and their length in bytes.
fn replay(contents: &[u8]) -> io::Result<(Recovered, usize)> {
    let mut recovered = Recovered::default();
    let mut rest = BytesMut::from(contents);
    while let Ok(Some(frame)) = frame::cut(&mut rest, u32::MAX) {
        let Record { hard_state, entries } = take_whole(frame.payload)?;
        recovered.hard_state = hard_state.unwrap_or(recovered.hard_state);
        if let Some(first) = entries.first() {
            // A leader has replaced the entries that it does not have. They were never committed.
            let kept = recovered.entries.partition_point(|entry| entry.index < first.index);
            recovered.entries.truncate(kept);
        }
        recovered.entries.extend(entries);
    }
    let length = contents.len() - rest.len();
    if !rest.is_empty() {
        ensure_last(rest, length)?;
        warn!("removing a torn record of {} bytes from the log", contents.len() - length);
    }
    Ok((recovered, length))
}

/// Fails if a valid record follows the invalid one at the start of `rest`. The invalid record was
/// then synced and acknowledged, so removing it would lose data. This tries every offset, because
/// the length in the invalid record's header may be damaged too.
fn ensure_last(mut rest: BytesMut, offset: usize) -> io::Result<()> {
    while !rest.is_empty() {
        if let Ok(Some(_)) = frame::cut(&mut rest, u32::MAX) {
            let message = format!("the log is damaged at byte {offset}; {START_AGAIN}");
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        rest = rest.split_off(1);
    }
    Ok(())
}
