//! What is durable, as values: the payloads of the log's records, and what they add up to.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Batch;
use super::snapshots::is_replaced;
use crate::types::{BootNumber, Incarnation, LogIndex, NodeId, Term};
use crate::wire::entry::{Entries, Entry, HardState, HighWaterMark, JoinRecord, Member, Payload, SnapshotId};
use crate::wire::layout::{layout, put, take_whole, to_bytes};
use crate::wire::{DecodeError, Writer};

/// All that is durable but the entries.
///
/// ```text
/// node u64 | incarnation u64 | boot u64 | hard state | list of (node u64, incarnation u64, reached)
///   | last index u64 | last term u64 | optional id of the snapshot | optional admission
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DurableState {
    /// The node that the directory belongs to.
    pub(super) node: NodeId,
    /// The directory's incarnation.
    pub(super) incarnation: Incarnation,
    /// How often the directory was opened.
    pub(super) boot: BootNumber,
    /// "Persistent state on all servers" (the paper's Figure 2), but for the log itself.
    pub(super) hard_state: HardState,
    /// How far each peer was seen to come.
    pub(super) peers: BTreeMap<Member, HighWaterMark>,
    /// Index and term of the log's last entry, of the snapshot's if there is none after it. By this
    /// the records that follow are understood where all before them were released.
    pub(super) last: (LogIndex, Term),
    /// The snapshot after which the log begins.
    pub(super) snapshot: Option<SnapshotId>,
    /// The cluster to which the directory belongs.
    pub(super) join_record: Option<JoinRecord>,
}

impl DurableState {
    /// The state of a directory that was never opened.
    pub(super) fn new(node: NodeId, incarnation: Incarnation) -> Self {
        Self { node, incarnation, ..Self::default() }
    }

    /// The payload of a state record.
    pub(super) fn encode(&self) -> Bytes {
        to_bytes(self)
    }

    pub(super) fn decode(payload: Bytes) -> Result<Self, DecodeError> {
        take_whole(payload)
    }

    pub(super) fn apply(&mut self, batch: &Batch<'_>) {
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
        self.join_record = batch.join_record.or(self.join_record);
        for (id, high_water_mark) in batch.peers {
            self.peers.entry(*id).or_default().raise_to(*high_water_mark);
        }
    }
}

layout! { struct DurableState { node, incarnation, boot, hard_state, peers, last, snapshot, join_record } }

/// The payload of a batch record, as it is read.
///
/// ```text
/// optional hard state | optional admission | list of (node u64, incarnation u64, reached) | list of entries, each a byte string
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredBatch {
    hard_state: Option<HardState>,
    join_record: Option<JoinRecord>,
    peers: Vec<(Member, HighWaterMark)>,
    pub(super) entries: Vec<Entry>,
}

layout! { struct StoredBatch { hard_state, join_record, peers, entries: Entries } }

impl StoredBatch {
    /// Reads the payload. The entries are slices of it.
    pub(super) fn decode(payload: Bytes) -> Result<Self, DecodeError> {
        take_whole(payload)
    }

    /// The same as it was written.
    pub(super) fn as_batch(&self) -> Batch<'_> {
        let Self { hard_state, join_record, peers, entries } = self;
        Batch { hard_state: *hard_state, join_record: *join_record, entries, peers }
    }
}

/// The payload of a batch record.
pub(super) fn encode_batch(batch: &Batch<'_>) -> Bytes {
    let entries: usize = batch.entries.iter().map(|entry| 4 + entry.encoded().len()).sum();
    let mut out = Writer::with_capacity(64 + 40 * batch.peers.len() + entries);
    put(&batch.hard_state, &mut out);
    put(&batch.join_record, &mut out);
    out.list(batch.peers.iter(), |out, peer| put(peer, out));
    out.list(batch.entries.iter(), |out, entry| out.byte_string(entry.encoded()));
    out.into_bytes()
}

/// The sum of all records so far, without the entries themselves.
///
/// Invariants, kept by what [`LogSummary::contradiction`] refuses:
/// - The log is contiguous, from index 1 on or after the snapshot; entry 1 is a configuration.
/// - A directory belongs to one cluster, and is removed from it for good.
/// - A snapshot is replaced by a later one only, and no entry that it stands for is replaced.
/// - Terms never fall along the log, and none is above the hard state's.
/// - The hard state's term never falls. Within a term a vote is given once and never taken back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LogSummary {
    /// All but the log.
    pub(super) state: DurableState,
    /// Each term of the log with the index of its first entry, as far back as it is known,
    /// ascending by both.
    term_starts: Vec<(LogIndex, Term)>,
}

impl LogSummary {
    /// An empty log.
    pub(super) fn new(state: DurableState) -> Self {
        Self { state, term_starts: Vec::new() }
    }

    /// What a log adds up to whose beginning was released, by the state that its oldest segment
    /// begins with.
    pub(super) fn resume(state: DurableState) -> Self {
        let term_starts = vec![state.last];
        Self { state, term_starts }
    }

    /// The index after the last entry.
    pub(super) fn next_index(&self) -> LogIndex {
        self.state.last.0.next()
    }

    /// Which invariant `batch` would break, if any.
    pub(super) fn contradiction(&self, batch: &Batch<'_>) -> Option<String> {
        let (old, new) = (self.state.hard_state, batch.hard_state.unwrap_or(self.state.hard_state));
        if new.term < old.term {
            return Some(format!("the term falls from {} to {}", old.term, new.term));
        }
        if new.term == old.term && old.voted_for.is_some() && new.voted_for != old.voted_for {
            return Some(format!(
                "the vote of term {} changes from {:?} to {:?}",
                new.term, old.voted_for, new.voted_for
            ));
        }
        if let (Some(old), Some(new)) = (self.state.join_record, batch.join_record)
            && (old.cluster != new.cluster || old.removed.is_some())
        {
            return Some(format!(
                "the directory belongs to cluster {}, and not to {}",
                old.cluster, new.cluster
            ));
        }
        let first = batch.entries.first()?;
        if first.index == LogIndex::ZERO || first.index > self.next_index() {
            return Some(format!("entry {} does not follow entry {}", first.index, self.state.last.0));
        }
        if is_replaced(first.index, self.state.snapshot) {
            return Some(format!("entry {} lies in the snapshot", first.index));
        }
        let mut term = self.term_at(first.index.prev());
        for (position, entry) in (0..).zip(batch.entries) {
            if entry.index != first.index.plus(position) {
                return Some(format!("entry {} stands where {position} follow {}", entry.index, first.index));
            }
            if entry.index == LogIndex(1) && !matches!(entry.payload, Payload::Configuration(_)) {
                return Some("entry 1 is no configuration".to_owned());
            }
            if entry.term < term || entry.term > new.term {
                return Some(format!(
                    "entry {} has term {}, after an entry of term {term} and in term {}",
                    entry.index, entry.term, new.term
                ));
            }
            term = entry.term;
        }
        None
    }

    /// Takes over a batch without [`LogSummary::contradiction`].
    pub(super) fn apply(&mut self, batch: &Batch<'_>) {
        self.state.apply(batch);
        let Some(first) = batch.entries.first() else { return };
        self.term_starts.retain(|(start, _)| *start < first.index);
        for entry in batch.entries {
            if self.term_starts.is_empty() || self.term_at(entry.index.prev()) < entry.term {
                self.term_starts.push((entry.index, entry.term));
            }
            self.state.last = (entry.index, entry.term);
        }
    }

    /// Why a snapshot cannot stand for this log, or follow the one before, if it cannot.
    pub(super) fn snapshot_contradiction(&self, id: &SnapshotId, resets_log: bool) -> Option<String> {
        if self.state.snapshot.is_some_and(|before| before.index >= id.index) {
            return Some(format!("snapshot {} follows one that reaches further", id.index));
        }
        if id.term > self.state.hard_state.term {
            return Some(format!("snapshot {} is of the later term {}", id.index, id.term));
        }
        if !resets_log && id.index > self.state.last.0 {
            return Some(format!("snapshot {} is of no entry of this log", id.index));
        }
        None
    }

    /// Takes over a snapshot without [`LogSummary::snapshot_contradiction`]. Gives the one before.
    pub(super) fn apply_snapshot(&mut self, id: SnapshotId, resets_log: bool) -> Option<SnapshotId> {
        if resets_log {
            self.state.last = (id.index, id.term);
            self.term_starts = vec![self.state.last];
        }
        // What lies before is asked for no more, but for the term at the snapshot itself.
        let start = (id.index, id.term);
        self.term_starts.retain(|(index, _)| *index > id.index);
        self.term_starts.insert(0, start);
        self.state.snapshot.replace(id)
    }

    fn term_at(&self, index: LogIndex) -> Term {
        let later = self.term_starts.partition_point(|(start, _)| *start <= index);
        later.checked_sub(1).map_or(Term::ZERO, |position| self.term_starts[position].1)
    }
}

#[cfg(test)]
mod tests;
