//! One client's session: which of its writes were applied, and what they came to.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::ledger::Holder;
use crate::kv::store::{Hash64, Keyed};
use crate::types::{ClientId, ClusterTime, Revision, Sequence};
use crate::wire::client::{Operation, Outcome, SessionInfo, Write};
use crate::wire::layout::{layout, put, take};
use crate::wire::{DecodeError, Reader, Writer};

/// What a kept result counts for, apart from the value that a mismatch carries: what it takes in
/// memory.
pub(crate) const RECORD_BYTES: u64 = 64;

/// Set the hashes of sessions and of results apart from each other and from those of other things.
const SESSION_DOMAIN: u64 = 2;
const RECORD_DOMAIN: u64 = 3;
const FINGERPRINT_DOMAIN: u64 = 4;

/// The result of a write that was applied, at this revision, for the first and only time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recorded {
    /// The revision that the write made.
    pub revision: Revision,
    /// What it came to.
    pub outcome: Outcome,
}

/// What a session knows of a write.
pub(crate) enum WriteStatus<'a> {
    /// Nothing: it was never applied, and may be.
    New,
    /// It was applied.
    Recorded(&'a Recorded),
    /// Another write with its number was applied.
    Reused,
    /// Its number lies below the floor.
    Forgotten,
}

/// Kept bytes and the digest of some part of the sessions. Both are sums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) kept_bytes: u64,
    pub(crate) digest: u64,
}

/// A session.
///
/// Invariants:
/// - A write with a number at or above `floor` was applied if and only if it has a record. This is
///   what makes writes exactly-once; below the floor nobody knows, so nothing is applied.
/// - `records` ascend strictly by sequence, all at or above `floor`, at most a window of them.
/// - `floor` never falls, and neither do the `last_*`.
/// - `records_totals` is the sum over `records`.
#[derive(Clone)]
pub(crate) struct SessionState {
    client: ClientId,
    holder: Holder,
    floor: Sequence,
    last_sequence: Sequence,
    last_revision: Revision,
    last_timestamp: ClusterTime,
    records: VecDeque<WriteRecord>,
    records_totals: Totals,
}

/// A write that was applied.
#[derive(Clone)]
struct WriteRecord {
    sequence: Sequence,
    fingerprint: u64,
    recorded: Recorded,
}

layout! { struct WriteRecord { sequence, fingerprint, recorded } }
layout! { struct Recorded { revision, outcome } }

impl SessionState {
    /// The session that `write` opens in an entry with this stamp, before its result is recorded.
    pub(crate) fn open(holder: Holder, write: &Write, timestamp: ClusterTime) -> Self {
        Self {
            client: write.client.clone(),
            holder,
            floor: write.acknowledged.max(Sequence(1)),
            last_sequence: Sequence(0),
            last_revision: Revision(0),
            last_timestamp: timestamp,
            // Most sessions are of commands that write once; by default there is room for four.
            records: VecDeque::with_capacity(1),
            records_totals: Totals::default(),
        }
    }

    /// Whose session it is.
    pub(crate) fn client(&self) -> &ClientId {
        &self.client
    }

    /// Returns who is charged for the session.
    pub(crate) fn holder(&self) -> Holder {
        self.holder
    }

    /// Charges the session to `holder` from now on.
    pub(crate) fn set_holder(&mut self, holder: Holder) {
        self.holder = holder;
    }

    /// Appends the session as a snapshot holds it.
    pub(crate) fn encode(&self, out: &mut Writer) {
        put(&self.client, out);
        put(&self.holder, out);
        put(&self.floor, out);
        put(&self.last_sequence, out);
        put(&self.last_revision, out);
        put(&self.last_timestamp, out);
        out.list(self.records.iter(), |out, record| put(record, out));
    }

    /// Takes a session of a snapshot. The caller compares the digest of the whole state, so the
    /// invariants are not looked at here.
    pub(crate) fn decode(bytes: &mut Reader) -> Result<Self, DecodeError> {
        let mut session = Self {
            client: take(bytes, "client id")?,
            holder: take(bytes, "holder")?,
            floor: take(bytes, "floor")?,
            last_sequence: take(bytes, "sequence")?,
            last_revision: take(bytes, "revision")?,
            last_timestamp: take(bytes, "stamp")?,
            records: bytes.list(|bytes| Ok(take::<WriteRecord>(bytes, "record")?.with_owned_bytes()))?.into(),
            records_totals: Totals::default(),
        };
        session.records.iter().for_each(|record| session.records_totals.add(record.totals()));
        Ok(session)
    }

    /// Up to when the session certainly was of use: its last write, or its birth if that lies
    /// ahead (see `Sessions::rejection_to_open` for how it can). Expiry counts from here.
    pub(crate) fn alive(&self) -> ClusterTime {
        match self.client {
            ClientId::Ephemeral { born, .. } => born.max(self.last_timestamp),
            ClientId::Named(_) => self.last_timestamp,
        }
    }

    /// What is known of a write.
    pub(crate) fn known(&self, write: &Write) -> WriteStatus<'_> {
        if write.sequence < self.floor {
            return WriteStatus::Forgotten;
        }
        match self.position(write.sequence).map(|at| &self.records[at]) {
            Err(_) => WriteStatus::New,
            Ok(record) if record.fingerprint == fingerprint(&write.operation) => {
                WriteStatus::Recorded(&record.recorded)
            }
            Ok(_) => WriteStatus::Reused,
        }
    }

    /// The client has the answers to all its writes below `acknowledged`: forgets their results,
    /// and applies none of them any more.
    pub(crate) fn acknowledge(&mut self, acknowledged: Sequence) {
        self.floor = self.floor.max(acknowledged);
        while self.records.front().is_some_and(|record| record.sequence < self.floor) {
            self.forget_lowest();
        }
        // No limit counts spare capacity, so a session must not keep that of a full window.
        let needed = self.records.len() + 1;
        if self.records.capacity() > 4 * needed {
            self.records.shrink_to(2 * needed);
        }
    }

    /// Keeps the result of a write that is [`WriteStatus::New`]; beyond `window` results the lowest is
    /// forgotten. That may be this very one, if it comes after a full window of higher numbers:
    /// then its caller still gets the result, and a copy of it is told that it is forgotten.
    pub(crate) fn record(
        &mut self,
        write: &Write,
        recorded: Recorded,
        timestamp: ClusterTime,
        window: usize,
    ) {
        let at = self.position(write.sequence).expect_err("a write is recorded once");
        self.last_sequence = self.last_sequence.max(write.sequence);
        self.last_revision = recorded.revision;
        self.last_timestamp = timestamp;
        let record =
            WriteRecord { sequence: write.sequence, fingerprint: fingerprint(&write.operation), recorded };
        self.records_totals.add(record.totals());
        self.records.insert(at, record);
        if self.records.len() > window {
            self.forget_lowest();
        }
    }

    /// Bytes of results that the session keeps.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.records_totals.kept_bytes
    }

    /// Bytes that the next record frees because the window is full.
    pub(crate) fn freed_by_next(&self, window: usize) -> u64 {
        let lowest = self.records.front().filter(|_| self.records.len() == window);
        lowest.map_or(0, |record| kept_bytes(&record.recorded.outcome))
    }

    /// The session as people are shown it; `None` if it has no name.
    pub(crate) fn info(&self) -> Option<SessionInfo> {
        let ClientId::Named(name) = &self.client else { return None };
        Some(SessionInfo {
            name: name.clone(),
            last_sequence: self.last_sequence,
            kept_results: u32::try_from(self.records.len()).expect("a window is small"),
            last_write: self.last_revision,
        })
    }

    /// What the session adds to the sums over all sessions.
    pub(crate) fn totals(&self) -> Totals {
        let hash = hash_client(self.holder.hash(Hash64::new(SESSION_DOMAIN)), &self.client)
            .number(self.floor.0)
            .number(self.last_sequence.0)
            .number(self.last_revision.0)
            .number(self.last_timestamp.0)
            // Binds the records, whose own hashes do not name it, to this session.
            .number(self.records_totals.digest);
        Totals { kept_bytes: self.records_totals.kept_bytes, digest: hash.finish() }
    }

    /// The totals computed anew, after asserting the invariants.
    #[cfg(test)]
    pub(crate) fn recomputed_totals(&self, window: usize) -> Totals {
        let mut sum = Totals::default();
        self.records.iter().for_each(|record| sum.add(record.totals()));
        assert_eq!(sum, self.records_totals);
        assert!(self.records.iter().is_sorted_by(|a, b| a.sequence < b.sequence));
        assert!(self.records.front().is_none_or(|record| record.sequence >= self.floor));
        assert!(self.records.len() <= window);
        self.totals()
    }

    fn position(&self, sequence: Sequence) -> Result<usize, usize> {
        self.records.binary_search_by_key(&sequence, |record| record.sequence)
    }

    fn forget_lowest(&mut self) {
        if let Some(record) = self.records.pop_front() {
            self.records_totals.subtract(record.totals());
            self.floor = self.floor.max(record.sequence.next());
        }
    }
}

impl WriteRecord {
    /// Copies the value in it, as when it was recorded: a slice would keep the snapshot's bytes alive.
    fn with_owned_bytes(mut self) -> Self {
        if let Outcome::Mismatch { current: Some(value), .. } = &mut self.recorded.outcome {
            *value = Bytes::copy_from_slice(value);
        }
        self
    }

    fn totals(&self) -> Totals {
        let Recorded { revision, outcome } = &self.recorded;
        let hash =
            Hash64::new(RECORD_DOMAIN).number(self.sequence.0).number(self.fingerprint).number(revision.0);
        let hash = match outcome {
            Outcome::Done => hash.number(0),
            Outcome::NotFound => hash.number(1),
            Outcome::Mismatch { current, truncated } => {
                hash.number(2).option(current.as_deref()).number(u64::from(*truncated))
            }
        };
        Totals { kept_bytes: kept_bytes(outcome), digest: hash.finish() }
    }
}

impl Keyed for Arc<SessionState> {
    type Key = ClientId;

    fn key(&self) -> &ClientId {
        &self.client
    }
}

impl Totals {
    /// Counts a part in.
    pub(crate) fn add(&mut self, part: Totals) {
        self.kept_bytes += part.kept_bytes;
        self.digest = self.digest.wrapping_add(part.digest);
    }

    /// Counts a part out.
    pub(crate) fn subtract(&mut self, part: Totals) {
        self.kept_bytes = self.kept_bytes.checked_sub(part.kept_bytes).expect("only what was added leaves");
        self.digest = self.digest.wrapping_sub(part.digest);
    }
}

/// What a kept result counts for.
pub(crate) fn kept_bytes(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Mismatch { current: Some(value), .. } => RECORD_BYTES + value.len() as u64,
        _ => RECORD_BYTES,
    }
}

/// By what a session knows an operation again. Two operations of one client with one number and
/// the same fingerprint pass for the same; by accident that happens once in 2^64.
fn fingerprint(operation: &Operation) -> u64 {
    let hash = Hash64::new(FINGERPRINT_DOMAIN);
    match operation {
        Operation::Put { key, value } => hash.bytes(key).number(1).bytes(value),
        Operation::Delete { key } => hash.bytes(key).number(2),
        Operation::CompareAndSet { key, expected, new } => {
            hash.bytes(key).number(3).option(expected.as_deref()).bytes(new)
        }
        Operation::CloseSession { client } => hash_client(hash.number(4), client),
    }
    .finish()
}

fn hash_client(hash: Hash64, client: &ClientId) -> Hash64 {
    match client {
        ClientId::Ephemeral { born, nonce } => hash.number(0).number(born.0).number(*nonce),
        ClientId::Named(name) => hash.number(1).bytes(name.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::account::Account;

    #[test]
    fn acknowledged_results_release_their_memory() {
        let write = |sequence| Write {
            client: ClientId::Ephemeral { born: ClusterTime::ZERO, nonce: 1 },
            sequence: Sequence(sequence),
            acknowledged: Sequence(0),
            operation: Operation::Delete { key: "key".into() },
        };
        let holder = Holder { account: Account::ANONYMOUS, is_postdated: false };
        let mut session = SessionState::open(holder, &write(1), ClusterTime::ZERO);
        for sequence in 1..=256 {
            let recorded = Recorded { revision: Revision(sequence), outcome: Outcome::NotFound };
            session.record(&write(sequence), recorded, ClusterTime::ZERO, 256);
        }
        session.acknowledge(Sequence(256));
        assert!(session.records.capacity() <= 8, "{}", session.records.capacity());
    }

    #[test]
    fn record_counts_for_what_it_takes() {
        assert_eq!(size_of::<WriteRecord>() as u64, RECORD_BYTES);
    }
}
