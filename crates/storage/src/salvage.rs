//! Reads what is left of a damaged data directory, for `kvstore restore`. Nothing is written.
//!
//! Normal recovery fails at the first damage, because a node must not vote after it has lost data.
//! A restore starts a new cluster and needs only the data: one intact snapshot (or none), and every
//! entry after it. This module therefore collects all readable records, including those after the
//! damage, and replays them on top of each intact snapshot.
//!
//! A lost record may have appended entries or replaced them. The loss is harmless only if a later
//! record proves that the replayed entries are correct. A record proves this if it rewrites the log
//! from the snapshot on, or if it refers to a replayed entry by index and term (Raft's Log Matching
//! Property).

use bytes::Bytes;
use kvstore_core::types::{LogIndex, Term};
use kvstore_wire::DecodeResult;
use kvstore_wire::entry::{Entry, SnapshotId};
use kvstore_wire::layout::take_whole;

use super::disk::{self, Disk};
use super::name_clash::is_own_snapshot;
use super::recovery::{check_format, list, open, read_snapshot, segment_numbers, unreadable};
use super::segment::{PAGE_BYTES, RecordKind, Salt, SegmentHeader, guess_salt, scan_past_damage};
use super::snapshot_file::snapshot_index;
use super::state::{DurableState, StoredBatch};
use super::wal::segment_name;
use super::{OpenError, OpenResult, RecoveredSnapshot};

/// The snapshot and log entries that [`salvage`] could read from a damaged data directory.
#[derive(Debug)]
pub struct Salvaged {
    /// The snapshot that the entries follow, or `None` if they start at index 1.
    pub snapshot: Option<RecoveredSnapshot>,
    /// The entries after the snapshot, without a gap.
    pub entries: Vec<Entry>,
    /// The part of the log after `entries` that was lost, or `None` if no entries were lost.
    pub loss: Option<Loss>,
}

/// The part of the log that damage has made unusable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The location of the damage at which the usable part of the log ends.
    pub damage: Damage,
    /// The index of the last entry that was salvaged.
    pub last_kept: LogIndex,
    /// The highest index that the log is known to have reached. If the end of the log is damaged,
    /// it may have had more entries.
    pub last_known: LogIndex,
}

/// A place where data is unreadable or missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The path of the damaged file.
    pub path: String,
    /// The byte offset of the damage in the file.
    pub offset: u64,
}

/// The effect that one record, or its loss, has on the log entries.
enum Change {
    /// The record's entries replace the log from the first entry's index on. The list is never
    /// empty.
    Append(Vec<Entry>),
    /// The log ends with the entry of this index and term.
    EndsAt(LogIndex, Term),
    /// One or more records are unreadable, so their effect on the log is unknown.
    Unknown,
}

/// The readable part of the log.
#[derive(Default)]
struct ReadableLog {
    /// The changes to the log in the order written. Each comes with its file and offset, which are
    /// reported as the damage if the change cannot be replayed.
    changes: Vec<(Change, Damage)>,
    /// The ids of all snapshots that readable records refer to.
    named: Vec<SnapshotId>,
    /// The number of the last record whose header was readable.
    last_record: u64,
    /// The file and offset just past the last readable record, reported as the damage if records
    /// are missing before the next segment.
    end: Option<Damage>,
    /// The checksum salt expected for the next segment, derived from the last readable record. Used
    /// if that segment's header page is damaged.
    next_salt: Option<Salt>,
}

/// Returns as much of a directory's data as can be read without skipping an entry.
///
/// # Errors
/// Fails if the operating system cannot read a file, or if an intact file has a format that this
/// program does not support.
pub fn salvage(disk: &mut dyn Disk) -> OpenResult<Salvaged> {
    check_format(disk)?;
    let mut remains = ReadableLog::default();
    for number in segment_numbers(disk)? {
        remains.read_segment(disk, number)?;
    }
    if remains.changes.is_empty() {
        remains.changes.push((Change::Unknown, Damage { path: disk.path_of(""), offset: 0 }));
    }
    let mut best = remains.replay(None);
    let mut files: Vec<_> =
        list(disk)?.into_iter().filter_map(|name| Some((snapshot_index(&name)?, name))).collect();
    files.sort_unstable();
    let mut newest_damaged = None;
    for (index, name) in files {
        if !remains.named.iter().any(|id| id.index == index) && !is_own_snapshot(disk, &name) {
            continue;
        }
        match read_snapshot(disk, &name) {
            Ok((snapshot, id)) if id.index == index && !remains.contradicts(id) => {
                let candidate = remains.replay(Some(snapshot));
                // A snapshot that no log record refers to may hold a wrong state, so it is used
                // only if it recovers more data than the best result so far.
                let wins_tie = candidate.rank() == best.rank() && remains.named.contains(&id);
                if candidate.rank() > best.rank() || wins_tie {
                    best = candidate;
                }
            }
            Ok(_) => {
                newest_damaged = Some((index, Damage { path: disk.path_of(&name), offset: 0 }))
            }
            Err(OpenError::Damaged { path, offset, .. }) => {
                newest_damaged = Some((index, Damage { path, offset }));
            }
            Err(error) => return Err(error),
        }
    }
    // If a damaged snapshot has a higher index than the last salvaged entry, report that snapshot
    // as the cause of the data loss.
    let last_kept = best.last_index();
    if let Some((index, damage)) = newest_damaged.filter(|(index, _)| *index > last_kept) {
        let last_known = best.loss.map_or(index, |loss| loss.last_known.max(index));
        best.loss = Some(Loss { damage, last_kept, last_known });
    }
    Ok(best)
}

impl Salvaged {
    /// Returns the index and term of the last entry that the snapshot covers.
    fn base(&self) -> (LogIndex, Term) {
        let base = self.snapshot.as_ref().map(|found| (found.snapshot.index, found.snapshot.term));
        base.unwrap_or((LogIndex::ZERO, Term::ZERO))
    }

    fn last_index(&self) -> LogIndex {
        self.entries.last().map_or(self.base().0, |entry| entry.index)
    }

    /// Returns a sort key for choosing the best result. The higher last index wins; on a tie, the
    /// result without data loss wins.
    fn rank(&self) -> (LogIndex, bool) {
        (self.last_index(), self.loss.is_none())
    }

    /// Returns whether the snapshot covers `index`, or the entry at `index` has `term`.
    fn holds(&self, index: LogIndex, term: Term) -> bool {
        let position = self.entries.binary_search_by_key(&index, |entry| entry.index);
        index <= self.base().0 || position.is_ok_and(|position| self.entries[position].term == term)
    }

    fn truncate_after(&mut self, index: LogIndex) {
        self.entries.truncate(self.entries.partition_point(|entry| entry.index <= index));
    }
}

impl ReadableLog {
    fn read_segment(&mut self, disk: &mut dyn Disk, number: u64) -> OpenResult {
        let name = segment_name(number);
        let (file, size_bytes) = open(disk, &name)?;
        let bytes = disk::read_exact(&file, 0, size_bytes as usize)
            .map_err(|cause| unreadable(disk, &name, cause))?;
        let path = disk.path_of(&name);
        let at = |offset: usize| Damage { path: path.clone(), offset: offset as u64 };

        let header = bytes.get(..PAGE_BYTES).and_then(|page| SegmentHeader::decode(page).ok());
        let salt = match &header {
            Some(header) => Some(header.salt()),
            None => guess_salt(&bytes, number, self.next_salt),
        };
        let belongs_here = |salt: &Salt| {
            salt.segment == number
                && self.next_salt.is_none_or(|next| next.incarnation == salt.incarnation)
        };
        let Some(salt) = salt.filter(belongs_here) else {
            self.changes.push((Change::Unknown, at(0)));
            return Ok(());
        };

        let scan =
            scan_past_damage(&bytes, salt, header.as_ref().map_or(0, |header| header.synced_upto));
        let mut end = PAGE_BYTES;
        for record in &scan.records {
            if record.header.link.number.checked_sub(1) != Some(self.last_record) {
                // If the gap comes before this segment's first record, report the damage at the end
                // of the previous segment, where the missing records were.
                let damage = match self.end.take() {
                    Some(earlier) if record.offset == PAGE_BYTES => earlier,
                    _ => at(end),
                };
                self.changes.push((Change::Unknown, damage));
            }
            let change = match &record.payload {
                Some(payload) => self
                    .decode(record.header.kind, Bytes::copy_from_slice(&bytes[payload.clone()]))
                    .map_err(|cause| {
                        OpenError::not_understood(path.clone(), record.offset as u64, cause)
                    })?,
                // The payload is damaged. Only batch records hold entries, so other kinds can be
                // skipped.
                None => (record.header.kind == RecordKind::Batch).then_some(Change::Unknown),
            };
            if let Some(change) = change {
                self.changes.push((change, at(record.offset)));
            }
            self.last_record = record.header.link.number;
            self.next_salt = Some(Salt { previous: record.header.checksum, ..salt });
            end = record.end;
        }
        self.end = Some(at(end));
        let is_cut_short = header.is_some_and(|header| header.size_bytes > bytes.len() as u64);
        if is_cut_short || scan.records.is_empty() || scan.claimed > self.last_record {
            self.changes.push((Change::Unknown, at(end)));
        }
        Ok(())
    }

    /// Decodes an intact record into its effect on the log entries. Returns `None` if it has no
    /// such effect.
    fn decode(&mut self, kind: RecordKind, payload: Bytes) -> DecodeResult<Option<Change>> {
        Ok(match kind {
            RecordKind::State => {
                let DurableState { last: (index, term), snapshot, .. } =
                    DurableState::decode(payload)?;
                self.named.extend(snapshot);
                Some(Change::EndsAt(index, term))
            }
            RecordKind::Batch => {
                let entries = StoredBatch::decode(payload)?.entries;
                let is_contiguous =
                    entries.is_sorted_by(|a, b| a.index.0.checked_add(1) == Some(b.index.0));
                match entries.first() {
                    None => None,
                    Some(first) if first.index > LogIndex::ZERO && is_contiguous => {
                        Some(Change::Append(entries))
                    }
                    Some(_) => Some(Change::Unknown),
                }
            }
            RecordKind::Snapshot => {
                let (id, resets_log): (SnapshotId, bool) = take_whole(payload)?;
                self.named.push(id);
                resets_log.then_some(Change::EndsAt(id.index, id.term))
            }
            RecordKind::Marker => None,
        })
    }

    /// Returns whether the log refers to a different snapshot at the index of `id`, and never to
    /// `id` itself.
    fn contradicts(&self, id: SnapshotId) -> bool {
        self.named.iter().any(|named| named.index == id.index) && !self.named.contains(&id)
    }

    /// Replays the readable records on top of `snapshot`, or from index 1 if it is `None`.
    fn replay(&self, snapshot: Option<RecoveredSnapshot>) -> Salvaged {
        let mut log = Salvaged { snapshot, entries: Vec::new(), loss: None };
        let (base, base_term) = log.base();
        // The first damage that no later record has shown to be harmless.
        let mut gap: Option<&Damage> = None;
        let mut last_known = base;
        for (change, place) in &self.changes {
            let follows = match change {
                Change::Unknown => false,
                Change::EndsAt(index, term) => {
                    last_known = *index;
                    let follows = log.holds(*index, *term);
                    if follows {
                        log.truncate_after(*index);
                    }
                    follows
                }
                Change::Append(entries) => {
                    last_known = entries[entries.len() - 1].index;
                    let previous = entries[0].index.prev();
                    // The batch continues the replayed log if no record was lost in between. It
                    // also does so if its first entry has the same term as the preceding replayed
                    // entry. One leader then created both entries, so the earlier replayed entries
                    // are correct too (Log Matching).
                    let follows = log.holds(previous, entries[0].term)
                        || gap.is_none() && previous <= log.last_index();
                    if follows {
                        log.truncate_after(previous);
                        log.entries
                            .extend(entries.iter().filter(|entry| entry.index > base).cloned());
                    }
                    follows
                }
            };
            gap = if follows { None } else { gap.or(Some(place)) };
        }
        // Entries with a term below the snapshot's are stale. Installing the snapshot discarded
        // them, but the log record of that installation may be lost, or may never have been
        // written.
        if log.entries.first().is_some_and(|first| first.term < base_term) {
            log.entries.clear();
        }
        let last_kept = log.last_index();
        let last_known = last_known.max(last_kept);
        log.loss = gap.map(|damage| Loss { damage: damage.clone(), last_kept, last_known });
        log
    }
}
