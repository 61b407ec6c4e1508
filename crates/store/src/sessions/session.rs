//! One client's session: which of its writes were applied, and their results.
//!
//! A client can have several writes in flight, and they can reach the log in any order. Remembering
//! only the highest sequence number is therefore not enough. A session keeps one record for each
//! applied write, from a number called the *floor* upwards:
//!
//! ```text
//! sequence number    1    2    |  3         4      5         6
//! status             Forgotten |  Recorded  New    Recorded  New
//!                              floor = 3
//! ```
//!
//! [`SessionState::status_of`] looks a write up, and only a `New` write is applied. Each write also
//! says which responses its client has received, so that the session can discard their records.
//! Discarding a record always raises the floor above it, so an applied write never looks new again.

use std::collections::VecDeque;
use std::sync::Arc;

use kvstore_core::types::{ClientId, ClusterTime, Revision, Sequence};
use kvstore_protocol::client::{Operation, SessionInfo, StoreError, Write};
use kvstore_wire::layout::{layout, put, take, to_bytes};
use kvstore_wire::{DecodeResult, Reader, Writer};

use super::ledger::Holder;
use super::receipt::{Receipt, Summary};
use crate::store::{Hash64, Keyed};

/// The bytes that one recorded result counts towards the quota, excluding a mismatched value or a
/// transaction's trace. This equals the size of a `WriteRecord` in memory.
pub(crate) const RECORD_BYTES: u64 = 64;

/// Hash seeds (domains) that keep the hashes of sessions, results and operations distinct.
const SESSION_DOMAIN: u64 = 2;
const RECORD_DOMAIN: u64 = 3;
const FINGERPRINT_DOMAIN: u64 = 4;

/// The result of looking up a write in a session.
pub(crate) enum WriteStatus<'a> {
    /// The write has not been applied yet.
    New,
    /// The write was applied, with this result.
    Recorded(&'a Receipt),
    /// A different write with the same sequence number was applied.
    Reused,
    /// The session has discarded the results for sequence numbers this low, so the write's outcome
    /// is unknown.
    Forgotten,
}

/// The total size and digest of a group of sessions or results. Both are sums, so they can be
/// updated incrementally.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) kept_bytes: u64,
    pub(crate) digest: u64,
}

/// The recent results of one client's writes. Results below the sequence number `floor` have been
/// forgotten.
///
/// Invariants:
/// - A write at or above `floor` was applied if and only if it has a record. This makes writes
///   exactly-once. A write below `floor` may have been applied, so it is always rejected.
/// - `records` holds at most one window of results, all at or above `floor`, in strictly ascending
///   sequence order.
/// - `floor` and the `last_*` fields never decrease.
/// - `records_totals` is the sum over `records`.
#[derive(Clone)]
pub(crate) struct SessionState {
    client: ClientId,
    /// The client identity whose share of the quota this session uses.
    pub(super) holder: Holder,
    /// The lowest sequence number for which the session knows whether it was applied.
    floor: Sequence,
    last_sequence: Sequence,
    last_revision: Revision,
    last_timestamp: ClusterTime,
    records: VecDeque<WriteRecord>,
    records_totals: Totals,
}

/// An applied write's sequence number, fingerprint (a hash of its operation) and result.
#[derive(Clone)]
struct WriteRecord {
    sequence: Sequence,
    fingerprint: u64,
    receipt: Receipt,
}

layout! { struct WriteRecord { sequence, fingerprint, receipt } }

impl SessionState {
    /// Creates the session for a client's first write. The write's result is not recorded yet.
    pub(crate) fn open(holder: Holder, write: &Write, timestamp: ClusterTime) -> Self {
        Self {
            client: write.client.clone(),
            holder,
            floor: write.acknowledged.max(Sequence(1)),
            last_sequence: Sequence(0),
            last_revision: Revision(0),
            last_timestamp: timestamp,
            // Most sessions come from CLI commands that write once, so allocate one record instead
            // of the default four.
            records: VecDeque::with_capacity(1),
            records_totals: Totals::default(),
        }
    }

    /// Returns the client that owns the session.
    pub(crate) fn client(&self) -> &ClientId {
        &self.client
    }

    /// Returns the time from which the session's lifetime is counted: its last write, or its id's
    /// creation time if that is later.
    pub(crate) fn alive(&self) -> ClusterTime {
        match self.client {
            ClientId::Ephemeral { born, .. } => born.max(self.last_timestamp),
            ClientId::Named(_) => self.last_timestamp,
        }
    }

    /// Looks up `write` by sequence number, and compares operation hashes to distinguish a retry
    /// from a reused number.
    pub(crate) fn status_of(&self, write: &Write) -> WriteStatus<'_> {
        if write.sequence < self.floor {
            return WriteStatus::Forgotten;
        }
        let Ok(at) = self.position(write.sequence) else { return WriteStatus::New };
        let record = &self.records[at];
        if record.fingerprint == fingerprint(&write.operation) {
            WriteStatus::Recorded(&record.receipt)
        } else {
            WriteStatus::Reused
        }
    }

    /// Discards the results with sequence numbers below `acknowledged`, because the client has
    /// received them. Writes below that number are rejected from now on.
    pub(crate) fn acknowledge(&mut self, acknowledged: Sequence) {
        self.floor = self.floor.max(acknowledged);
        while self.records.front().is_some_and(|record| record.sequence < self.floor) {
            self.forget_lowest();
        }
        // Unused capacity in `records` counts towards no quota, so release it once most results are
        // discarded.
        let needed = self.records.len() + 1;
        if self.records.capacity() > 4 * needed {
            self.records.shrink_to(2 * needed);
        }
    }

    /// Records the result of a [`WriteStatus::New`] write. If the session then has more than
    /// `window` results, discards the one with the lowest sequence number.
    ///
    /// The discarded result may be that of this write, if all the others have higher numbers. The
    /// client still gets the result, but a retry is rejected as forgotten.
    pub(crate) fn record(
        &mut self,
        write: &Write,
        receipt: Receipt,
        timestamp: ClusterTime,
        window: usize,
    ) {
        let at = self.position(write.sequence).expect_err("the write is already recorded");
        self.last_sequence = self.last_sequence.max(write.sequence);
        self.last_revision = receipt.revision;
        self.last_timestamp = timestamp;
        let record = WriteRecord {
            sequence: write.sequence,
            fingerprint: fingerprint(&write.operation),
            receipt,
        };
        self.records_totals.add(record.totals());
        self.records.insert(at, record);
        if self.records.len() > window {
            self.forget_lowest();
        }
    }

    /// Returns the size of the session's recorded results, in bytes.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.records_totals.kept_bytes
    }

    /// Returns the bytes that recording one more result would free. A session that already has
    /// `window` results discards its lowest one; otherwise nothing is freed.
    pub(crate) fn freed_by_next(&self, window: usize) -> u64 {
        match self.records.front() {
            Some(lowest) if self.records.len() == window => kept_bytes(&lowest.receipt.summary),
            _ => 0,
        }
    }

    /// Returns the session's entry for `session list`, or `None` if the session is ephemeral.
    pub(crate) fn info(&self) -> Option<SessionInfo> {
        let ClientId::Named(name) = &self.client else { return None };
        Some(SessionInfo {
            name: name.clone(),
            last_sequence: self.last_sequence,
            kept_results: u32::try_from(self.records.len()).expect("the window fits in a u32"),
            last_write: self.last_revision,
        })
    }

    /// Appends the session to `out` in the snapshot format.
    pub(crate) fn encode(&self, out: &mut Writer) {
        put(&self.client, out);
        put(&self.holder, out);
        put(&self.floor, out);
        put(&self.last_sequence, out);
        put(&self.last_revision, out);
        put(&self.last_timestamp, out);
        out.list(self.records.iter(), |out, record| put(record, out));
    }

    /// Decodes a session from a snapshot. The invariants are not checked, because the caller
    /// verifies the digest of the whole state.
    pub(crate) fn decode(bytes: &mut Reader) -> DecodeResult<Self> {
        let mut session = Self {
            client: take(bytes, "client id")?,
            holder: take(bytes, "holder")?,
            floor: take(bytes, "floor")?,
            last_sequence: take(bytes, "sequence")?,
            last_revision: take(bytes, "revision")?,
            last_timestamp: take(bytes, "timestamp")?,
            records: bytes.list(|bytes| take(bytes, "record"))?.into(),
            records_totals: Totals::default(),
        };
        for record in &session.records {
            session.records_totals.add(record.totals());
        }
        Ok(session)
    }

    /// Returns this session's result bytes and hash, which the session table sums over all
    /// sessions.
    pub(crate) fn totals(&self) -> Totals {
        Totals {
            kept_bytes: self.records_totals.kept_bytes,
            digest: self.hash(self.records_totals.digest),
        }
    }

    /// Returns this session's hash without trusting the stored digest of its results.
    pub(crate) fn recomputed_hash(&self) -> u64 {
        self.hash(
            self.records.iter().map(|record| record.totals().digest).fold(0, u64::wrapping_add),
        )
    }

    fn hash(&self, records_digest: u64) -> u64 {
        hash_client(self.holder.hash(Hash64::new(SESSION_DOMAIN)), &self.client)
            .number(self.floor.0)
            .number(self.last_sequence.0)
            .number(self.last_revision.0)
            .number(self.last_timestamp.0)
            // A record's hash does not include the client id. Hashing the records' digest here
            // ensures that moving a record to another session changes the total.
            .number(records_digest)
            .finish()
    }

    /// Returns the position of the record for `sequence`, or as `Err` where it would be inserted.
    fn position(&self, sequence: Sequence) -> Result<usize, usize> {
        self.records.binary_search_by_key(&sequence, |record| record.sequence)
    }

    /// Discards the record with the lowest sequence number, and raises the floor above it.
    fn forget_lowest(&mut self) {
        if let Some(record) = self.records.pop_front() {
            self.records_totals.subtract(record.totals());
            self.floor = self.floor.max(record.sequence.next());
        }
    }

    /// Returns whether a kept result has a value of the store.
    pub(super) fn has_value(&self) -> bool {
        self.records.iter().any(WriteRecord::has_value)
    }

    /// Replaces each result that has a value by `error`. Those writes have changed nothing.
    pub(super) fn forget_values(&mut self, error: StoreError) {
        for record in self.records.iter_mut().filter(|record| record.has_value()) {
            self.records_totals.subtract(record.totals());
            record.receipt.summary = Summary::Failed(error);
            self.records_totals.add(record.totals());
        }
    }
}

impl WriteRecord {
    fn has_value(&self) -> bool {
        matches!(self.receipt.summary, Summary::Mismatch { current: Some(_), .. })
    }

    fn totals(&self) -> Totals {
        let Receipt { revision, summary } = &self.receipt;
        let hash = Hash64::new(RECORD_DOMAIN)
            .number(self.sequence.0)
            .number(self.fingerprint)
            .number(revision.0);
        Totals { kept_bytes: kept_bytes(summary), digest: summary.hash(hash).finish() }
    }
}

impl Keyed for Arc<SessionState> {
    type Key = ClientId;

    fn key(&self) -> &ClientId {
        &self.client
    }
}

impl Totals {
    /// Adds `part` to the totals.
    pub(crate) fn add(&mut self, part: Totals) {
        self.kept_bytes += part.kept_bytes;
        self.digest = self.digest.wrapping_add(part.digest);
    }

    /// Subtracts `part`, which must have been added before.
    pub(crate) fn subtract(&mut self, part: Totals) {
        self.kept_bytes = self
            .kept_bytes
            .checked_sub(part.kept_bytes)
            .expect("subtracted more bytes than were added");
        self.digest = self.digest.wrapping_sub(part.digest);
    }
}

/// Returns the bytes that a recorded `summary` counts towards the session quota.
pub(crate) fn kept_bytes(summary: &Summary) -> u64 {
    RECORD_BYTES + summary.heap_bytes() as u64
}

/// Returns the hash that distinguishes a retry from a different operation with the same sequence
/// number. An accidental collision has a probability of 2^-64.
fn fingerprint(operation: &Operation) -> u64 {
    let hash = Hash64::new(FINGERPRINT_DOMAIN);
    let with_ttl = |ttl_ms: Option<u64>| ttl_ms.map_or(hash, |ms| hash.number(u64::MAX).number(ms));
    match operation {
        Operation::Put { key, value, ttl_ms } => {
            with_ttl(*ttl_ms).bytes(key).number(1).bytes(value)
        }
        Operation::Delete { key } => hash.bytes(key).number(2),
        Operation::CompareAndSet { key, expected, new, ttl_ms } => {
            with_ttl(*ttl_ms).bytes(key).number(3).option(expected.as_deref()).bytes(new)
        }
        Operation::CloseSession { client } => hash_client(hash.number(4), client),
        other => hash.number(5).bytes(&to_bytes(other)),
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
    use kvstore_core::types::account::Account;

    use super::*;

    impl SessionState {
        /// Asserts the invariants, recomputing the totals from scratch, and returns the totals.
        pub(crate) fn recomputed_totals(&self, window: usize) -> Totals {
            let mut sum = Totals::default();
            self.records.iter().for_each(|record| sum.add(record.totals()));
            assert_eq!(sum, self.records_totals);
            assert!(self.records.iter().is_sorted_by(|a, b| a.sequence < b.sequence));
            assert!(self.records.front().is_none_or(|record| record.sequence >= self.floor));
            assert!(self.records.len() <= window);
            self.totals()
        }
    }

    #[test]
    fn acknowledged_results_release_their_memory() {
        let write = |sequence| Write {
            client: ClientId::Ephemeral { born: ClusterTime::ZERO, nonce: 1 },
            sequence: Sequence(sequence),
            acknowledged: Sequence(0),
            operation: Operation::Delete { key: "key".into() },
        };
        let holder = Holder { account: Account::ANONYMOUS, is_owner: false, is_postdated: false };
        let mut session = SessionState::open(holder, &write(1), ClusterTime::ZERO);
        for sequence in 1..=256 {
            let receipt = Receipt { revision: Revision(sequence), summary: Summary::NotFound };
            session.record(&write(sequence), receipt, ClusterTime::ZERO, 256);
        }
        session.acknowledge(Sequence(256));
        assert!(session.records.capacity() <= 8, "{}", session.records.capacity());
    }

    #[test]
    fn record_is_charged_its_size_in_memory() {
        assert_eq!(size_of::<WriteRecord>() as u64, RECORD_BYTES);
    }
}
