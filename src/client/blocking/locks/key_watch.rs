//! Notices the deletion of one key, even if the history has been compacted in the meantime.

use std::sync::{Mutex, PoisonError};

use crate::client::blocking::Client;
use crate::client::blocking::shared::State;
use crate::client::blocking::watches::after;
use crate::client::core::Error;
use crate::client::core::session::{CallId, WatchId};
use crate::time::Instant;
use crate::types::Revision;
use crate::wire::client::{
    Compare, EventKind, KeyRange, KeyValue, Relation, RequestBody, ResponseBody, StoreError, Txn,
};

use bytes::Bytes;

/// A key in a lock's queue. A later key with the same name has a different `create_revision`.
#[derive(Clone, Debug)]
pub(super) struct QueuedKey {
    pub(super) key: Bytes,
    pub(super) create_revision: Revision,
}

impl QueuedKey {
    pub(super) fn of(pair: &KeyValue) -> Self {
        Self { key: pair.key.clone(), create_revision: pair.create_revision }
    }

    /// Returns a condition that is true until the key is deleted.
    pub(super) fn exists(&self) -> Compare {
        Compare::create(self.key.clone(), Relation::Equal, self.create_revision)
    }

    fn range(&self) -> KeyRange {
        KeyRange::key(self.key.clone())
    }
}

/// Watches a key until it is deleted.
///
/// A watch that has fallen behind the history may have missed the delete. The key is then read, and the watch
/// continues from that read. No thread blocks on the read, so it may take any time.
#[derive(Debug)]
pub(super) struct KeyWatch {
    client: Client,
    key: QueuedKey,
    watch: WatchId,
    /// The id of every read.
    read: CallId,
    /// Locked only while the client's lock is held.
    phase: Mutex<Phase>,
}

#[derive(Debug)]
enum Phase {
    Watching,
    Reading,
    /// The key was deleted, or can no longer be watched because of this error.
    Ended(Result<(), Error>),
}

impl KeyWatch {
    /// Starts watching `key`, which existed at `revision`.
    pub(super) fn start(client: &Client, key: QueuedKey, revision: Revision) -> Self {
        let (watch, read) = client.shared().update(|driver, _| {
            let session = driver.session_mut();
            (session.watch(key.range(), after(revision), None), session.reserve_call_id())
        });
        Self { client: client.clone(), key, watch, read, phase: Mutex::new(Phase::Watching) }
    }

    /// Returns the ids under which a thread must wait for [`poll`](Self::poll) to return something.
    pub(super) fn ids(&self) -> [CallId; 2] {
        [self.watch.into(), self.read]
    }

    /// Returns `Ok` once the key has been deleted, an error once a delete would go unnoticed, and otherwise
    /// `None`.
    pub(super) fn poll(&self, state: &mut State) -> Option<Result<(), Error>> {
        let mut phase = self.phase.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            *phase = match &*phase {
                Phase::Watching => self.next_after_watching(state)?,
                Phase::Reading => self.next_after_reading(state)?,
                Phase::Ended(result) => return Some(result.clone()),
            };
        }
    }

    fn next_after_watching(&self, state: &mut State) -> Option<Phase> {
        Some(match state.take_changes(self.watch).transpose()? {
            Ok(changes) if changes.events.iter().any(|event| event.kind == EventKind::Delete) => {
                Phase::Ended(Ok(()))
            }
            Ok(_) => Phase::Watching,
            Err(Error::Store(StoreError::Compacted { .. })) => {
                let read = RequestBody::Read { txn: Txn::default().when(self.key.exists()), stale: false };
                state.change(|driver, now| driver.session_mut().begin_as(self.read, now, Instant::MAX, read));
                Phase::Reading
            }
            Err(error) => Phase::Ended(Err(error)),
        })
    }

    fn next_after_reading(&self, state: &mut State) -> Option<Phase> {
        Some(match state.take_result(self.read)? {
            Ok(reply) if matches!(&reply.value, ResponseBody::Txn(result) if result.succeeded) => {
                let (keys, options) = (self.key.range(), after(reply.revision));
                state.change(|driver, _| driver.session_mut().reopen_watch(self.watch, keys, options));
                Phase::Watching
            }
            result => Phase::Ended(result.map(drop)),
        })
    }
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        let shared = self.client.shared();
        if !shared.is_poisoned() {
            shared.update(|driver, _| {
                driver.cancel_watch(self.watch);
                driver.cancel(self.read);
            });
            shared.lock().take_result(self.read);
        }
    }
}
