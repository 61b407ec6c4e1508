//! The timing data that a request carries until its response, for the log of slow calls.

use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_process::slow_log::KeyPrefix;
use kvstore_protocol::client::properties::{Effect, Subject};
use kvstore_protocol::client::{DeleteRange, Op, Operation, Range, RequestBody, Txn};

/// The description and the progress of one request. It has no field for a value, so no value can
/// reach the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Trace {
    /// The kind of request, or `None` if it is never logged.
    pub(crate) kind: Option<&'static str>,
    pub(crate) key: KeyPrefix,
    pub(crate) arrived_at: Instant,
    /// When the request was proposed or relayed, or began to wait for a read index. Until then, it
    /// is [`Instant::MAX`].
    pub(crate) started_at: Instant,
    pub(crate) progress: Progress,
}

/// How far a request has progressed towards its confirmation by a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// It has neither a log entry nor a read index.
    Waiting,
    /// It waits for the log entry with this index.
    Proposed(LogIndex),
    /// It is a read that got its read index, or needed none, at this time.
    Confirmed(Instant),
}

impl Trace {
    pub(crate) fn new(now: Instant, body: &RequestBody) -> Self {
        let (kind, key) = kind_and_key(body.properties().subject).unzip();
        let key = KeyPrefix::of(key.unwrap_or_default());
        Self { kind, key, arrived_at: now, started_at: Instant::MAX, progress: Progress::Waiting }
    }

    /// Records that the request was proposed, relayed or started as a read at `now`, which ends its
    /// time in the queue.
    pub(crate) fn start(&mut self, now: Instant, progress: Progress) {
        self.started_at = now;
        self.progress = progress;
    }
}

/// Returns the kind of a request and its first key, which is empty if it has none. Returns `None`
/// for a request that is never logged as slow.
pub(crate) fn kind_and_key(subject: Subject<'_>) -> Option<(&'static str, &[u8])> {
    Some(match subject {
        Subject::Write(write) => match &write.operation {
            Operation::Put { key, .. } | Operation::SetTtl { key, .. } => ("put", key),
            Operation::Delete { key } => ("delete", key),
            Operation::CompareAndSet { key, .. } => ("cas", key),
            Operation::Add { key, .. } => ("add", key),
            Operation::Txn(txn) => ("txn", first_key(txn)),
            Operation::Compact { .. } => ("compact", &[]),
            // Every client closes its session when it exits, and does not wait for the response.
            Operation::CloseSession { .. } => return None,
            other => (if other.has(Effect::ManagesLease) { "lease" } else { "write" }, &[]),
        },
        Subject::Key(key) => ("get", key),
        Subject::Range(range) | Subject::Page(range) => ("range", &range.keys.start),
        Subject::Txn(txn) => ("txn", first_key(txn)),
        Subject::Watch(keys) => ("watch", &keys.start),
        Subject::Log(keys) => ("range", &keys.start),
        Subject::Inspection(prefix, _) => ("range", prefix),
        Subject::Lease(..) | Subject::Leases => ("lease", &[]),
        Subject::Renewal(_) | Subject::Renewals(_) => ("renewal", &[]),
        // Health checks would crowd the users' calls out of the log, and backups are slow by
        // nature.
        Subject::Status | Subject::Users(_) | Subject::Admin => return None,
    })
}

fn first_key(txn: &Txn) -> &[u8] {
    match txn.ops().next() {
        Some(Op::Put(put)) => &put.key,
        Some(Op::Range(Range { keys, .. }) | Op::Delete(DeleteRange { keys, .. })) => &keys.start,
        Some(Op::Txn(nested)) => first_key(nested),
        None => txn.compares.first().map_or(&[], |compare| &compare.keys.start),
    }
}
