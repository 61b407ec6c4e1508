//! Reads the records of etcd's write-ahead log (WAL).
//!
//! The log is a series of files named `SEQUENCE-INDEX.wal`, after their first entry. Each record
//! follows a little-endian word whose low 56 bits are its length, and is padded to a multiple of 8
//! bytes. The unused part of a file is zeroed.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;

use super::{cannot_read, numbered_files};

const IDS_RECORD: i64 = 1;
const ENTRY_RECORD: i64 = 2;
const STATE_RECORD: i64 = 3;
const CHECKSUM_RECORD: i64 = 4;
/// A write that a crash interrupts ends at a multiple of this many bytes.
const SECTOR_BYTES: usize = 512;
/// A longer record counts as damaged. etcd's requests have at most 1.5 MiB by default.
const MAX_RECORD_BYTES: usize = 64 << 20;
/// A block of zeros, for comparison with the unused part of a file.
const ZEROS: &[u8] = &[0; 4096];

/// How etcd has left its log, which determines what may follow the last valid record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::start) enum Ending {
    /// Only zeros may follow.
    Stopped,
    /// The beginning of one more record may follow. etcd had not synced it, so nothing depends on
    /// it.
    Killed,
    /// Anything may follow, because etcd is still appending.
    Running,
}

/// One record in etcd's write-ahead log (its protobuf message `walpb.Record`).
#[derive(Message)]
struct Record {
    #[prost(int64, tag = 1)]
    kind: i64,
    /// The CRC-32C of the data of all records up to this one, including those in earlier files.
    #[prost(uint32, tag = 2)]
    checksum: u32,
    #[prost(bytes = "bytes", tag = 3)]
    data: Bytes,
}

/// etcd's message `etcdserverpb.Metadata`.
#[derive(Message)]
pub(super) struct Ids {
    #[prost(uint64, tag = 1)]
    pub(super) member: u64,
    #[prost(uint64, tag = 2)]
    pub(super) cluster: u64,
}

/// etcd's message `raftpb.HardState`, without the vote.
#[derive(Message)]
pub(super) struct RaftState {
    #[prost(uint64, tag = 1)]
    pub(super) term: u64,
    #[prost(uint64, tag = 3)]
    pub(super) commit: u64,
}

/// etcd's message `raftpb.Entry`. It replaces the entries that are logged from its index on.
#[derive(Message)]
pub(super) struct Entry {
    #[prost(bool, tag = 1)]
    pub(super) changes_members: bool,
    #[prost(uint64, tag = 2)]
    pub(super) term: u64,
    #[prost(uint64, tag = 3)]
    pub(super) index: u64,
    #[prost(bytes = "bytes", tag = 4)]
    pub(super) data: Bytes,
}

/// The latest ids, Raft state and checksum in the records that have been read so far.
#[derive(Default)]
pub(super) struct Wal {
    pub(super) ids: Ids,
    pub(super) raft: RaftState,
    checksum: Option<u32>,
}

impl Wal {
    /// Reads the log in `directory`, from the file that has the entry `index`, and calls `visit`
    /// with each entry.
    pub(super) fn read(
        directory: &Path,
        index: u64,
        ending: Ending,
        mut visit: impl FnMut(Entry) -> Result<()>,
    ) -> Result<Self> {
        let mut wal = Self::default();
        let files = numbered_files(directory, ".wal")?;
        let first = files
            .iter()
            .rposition(|(_, first)| *first <= index)
            .context("a file of the log is missing")?;
        for (position, (path, _)) in files.iter().enumerate().skip(first) {
            let file = BufReader::with_capacity(
                256 << 10,
                File::open(path).with_context(|| cannot_read(path))?,
            );
            let ending = if position + 1 == files.len() { ending } else { Ending::Stopped };
            wal.read_file(file, ending, &mut visit).with_context(|| cannot_read(path))?;
        }
        Ok(wal)
    }

    fn read_file(
        &mut self,
        mut file: impl BufRead,
        ending: Ending,
        mut visit: impl FnMut(Entry) -> Result<()>,
    ) -> Result<()> {
        let mut offset = 0;
        let is_valid_end = loop {
            let word = read_padded(&mut file, size_of::<u64>())?;
            let length = (u64::from_le_bytes(word[..].try_into()?) & (u64::MAX >> 8)) as usize;
            if !(1..=MAX_RECORD_BYTES).contains(&length) {
                break length == 0;
            }
            let bytes = read_padded(&mut file, length.next_multiple_of(word.len()))?;
            let end = offset + word.len() + bytes.len();
            let Some(Record { kind, data, .. }) = self.verify(bytes.slice(..length)) else {
                let mut last_sector = bytes.iter().rev().take((end - 1) % SECTOR_BYTES + 1);
                break ending == Ending::Killed && last_sector.all(|byte| *byte == 0);
            };
            match kind {
                IDS_RECORD => self.ids = Ids::decode(data)?,
                ENTRY_RECORD => visit(Entry::decode(data)?)?,
                STATE_RECORD => self.raft = RaftState::decode(data)?,
                _ => {}
            }
            offset = end;
        };
        // Nonzero bytes after the last valid record mean that a part of the file was lost. So does
        // a file without records, because etcd begins every file with a few.
        let is_whole = offset > 0 && is_valid_end && is_zeroed(file)?;
        ensure!(is_whole || ending == Ending::Running, "it is damaged at offset {offset}");
        Ok(())
    }

    /// Decodes a record, or returns `None` if it does not continue the checksum of the earlier
    /// ones.
    fn verify(&mut self, bytes: Bytes) -> Option<Record> {
        let record = Record::decode(bytes).ok()?;
        let previous =
            self.checksum.or((record.kind == CHECKSUM_RECORD).then_some(record.checksum))?;
        self.checksum = Some(record.checksum);
        (record.checksum == crc32c::crc32c_append(previous, &record.data)).then_some(record)
    }
}

/// Reads `length` bytes. Those beyond the end of `file` are zeros.
fn read_padded(file: impl Read, length: usize) -> Result<Bytes> {
    let mut bytes = Vec::with_capacity(length);
    file.take(length as u64).read_to_end(&mut bytes)?;
    bytes.resize(length, 0);
    Ok(bytes.into())
}

/// Returns whether the rest of `file` has only zeros.
fn is_zeroed(mut file: impl BufRead) -> Result<bool> {
    loop {
        let bytes = file.fill_buf()?;
        let length = bytes.len().min(ZEROS.len());
        if length == 0 || !ZEROS.starts_with(&bytes[..length]) {
            return Ok(length == 0);
        }
        file.consume(length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a file that continues the checksum of an earlier one, and ends with two entries of
    /// 1,000 bytes.
    fn file() -> Vec<u8> {
        let entry = |index| {
            (
                ENTRY_RECORD,
                Entry { index, data: vec![1; 1000].into(), ..Entry::default() }.encode_to_vec(),
            )
        };
        let state = (STATE_RECORD, RaftState { term: 2, commit: 300 }.encode_to_vec());
        let ids = (IDS_RECORD, Ids { member: 7, cluster: 8 }.encode_to_vec());
        let mut checksum = 1234;
        let records = [(CHECKSUM_RECORD, Vec::new()), ids, state, entry(301), entry(302)].map(
            |(kind, data)| {
                checksum = crc32c::crc32c_append(checksum, &data);
                let record = Record { kind, checksum, data: data.into() }.encode_to_vec();
                let padding = record.len().next_multiple_of(8) - record.len();
                let word = record.len() as u64 | (0x80 | padding as u64) << 56;
                [&word.to_le_bytes()[..], &record, &vec![0; padding]].concat()
            },
        );
        [&records.concat(), ZEROS].concat()
    }

    /// Returns the last index of a stopped and of a killed member after `change`, or `None` if the
    /// file is rejected.
    fn last_index(change: fn(&mut Vec<u8>)) -> [Option<u64>; 2] {
        let mut file = file();
        change(&mut file);
        [Ending::Stopped, Ending::Killed].map(|ending| {
            let mut wal = Wal::default();
            let mut last = 0;
            let visit = |entry: Entry| {
                last = entry.index;
                Ok(())
            };
            wal.read_file(&file[..], ending, visit).ok()?;
            assert_eq!((wal.ids.member, wal.ids.cluster, wal.raft.commit), (7, 8, 300));
            Some(last)
        })
    }

    #[test]
    fn torn_record_is_dropped_only_after_a_kill() {
        assert_eq!(last_index(|_| ()), [Some(302); 2]);
        assert_eq!(last_index(|file| file[3 * SECTOR_BYTES..].fill(0)), [None, Some(301)]);
        assert_eq!(last_index(|file| file.truncate(3 * SECTOR_BYTES)), [None, Some(301)]);
    }

    #[test]
    fn altered_or_lost_record_is_rejected_even_after_a_kill() {
        assert_eq!(last_index(|file| file[3 * SECTOR_BYTES] ^= 1), [None; 2]);
        assert_eq!(last_index(|file| file[2 * SECTOR_BYTES..3 * SECTOR_BYTES].fill(0)), [None; 2]);
        assert_eq!(last_index(|file| file[16..24].fill(0)), [None; 2]);
        assert_eq!(last_index(|file| file[16..].fill(0xFF)), [None; 2]);
        assert_eq!(last_index(Vec::clear), [None; 2]);
    }
}
