//! A single client of a state machine, for tests of keys, history and transactions.

use bytes::Bytes;
use kvstore_core::types::{ClusterTime, Revision};
use kvstore_protocol::client::{Command, Event, KeyRange, Operation, Outcome, Range, Txn, Write};

use super::{named, write};
use crate::{Applied, SessionLimits, SnapshotReader, SnapshotWriter, StateMachine};

/// Numbers writes and log entries. The cluster time advances by 1 ms per entry.
pub(super) struct Driver {
    pub(super) state: StateMachine,
    sequence: u64,
}

impl Driver {
    pub(super) fn new() -> Self {
        Self { state: StateMachine::new(SessionLimits::STANDARD), sequence: 0 }
    }

    pub(super) fn next_write(&mut self, operation: Operation) -> Write {
        self.sequence += 1;
        write(&named("driver"), self.sequence, operation)
    }

    /// Starts to apply `write`, which may return [`Applied::InProgress`].
    pub(super) fn begin(&mut self, write: &Write) -> Applied {
        let index = self.state.index().next();
        self.state.apply(index, ClusterTime(index.0), Command::anonymous(write.clone()))
    }

    pub(super) fn apply(&mut self, write: &Write) -> Applied {
        let applied = self.begin(write);
        self.state.resume(u64::MAX).unwrap_or(applied)
    }

    /// Applies a new write that must not be rejected, and returns its outcome.
    pub(super) fn run(&mut self, operation: Operation) -> Outcome {
        let write = self.next_write(operation);
        match self.apply(&write) {
            Applied::Written { outcome, cached: false, .. } => outcome,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn txn(&mut self, txn: Txn) -> Outcome {
        self.run(Operation::Txn(txn))
    }

    pub(super) fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Revision {
        assert_eq!(
            self.run(Operation::Put { key: key.into(), value: value.into(), ttl_ms: None }),
            Outcome::Done
        );
        self.state.revision()
    }

    pub(super) fn delete(&mut self, key: &'static str) -> Revision {
        assert_eq!(self.run(Operation::Delete { key: key.into() }), Outcome::Done);
        self.state.revision()
    }

    pub(super) fn compact(&mut self, revision: Revision) {
        assert_eq!(self.run(Operation::Compact { revision }), Outcome::Done);
    }

    pub(super) fn events(&self, revision: Revision) -> Vec<Event> {
        let history = self.state.changes();
        history
            .since(revision.max(history.watchable()), 0)
            .map(|change| change.to_event(true))
            .collect()
    }

    /// Replaces the state with one that is read from its snapshot.
    pub(super) fn restart(&mut self) {
        let bytes = SnapshotWriter::new(self.state.clone()).next_slice(usize::MAX).unwrap();
        assert!(bytes.len() as u64 <= self.state.snapshot_bytes());
        let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
        reader.feed(&bytes).unwrap();
        let read = reader.finish().unwrap();
        assert_eq!((read.digest(), read.history()), (self.state.digest(), self.state.history()));
        assert_eq!(read.live_bytes(), self.state.live_bytes());
        self.state = read;
    }
}

/// Returns a range of all keys.
pub(super) fn everything() -> Range {
    Range::new(KeyRange::prefix(""))
}

/// Returns a range of one key.
pub(super) fn get(key: &'static str) -> Range {
    Range::new(KeyRange::key(key))
}
