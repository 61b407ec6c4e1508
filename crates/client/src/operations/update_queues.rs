//! Lets a client's updates of one key take turns, because only one of them could succeed at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kvstore_core::time::Instant;
use kvstore_core::types::Revision;

use super::AsyncClient;
use crate::core::Reply;
use crate::core::dispatcher::CallId;

/// The value of a key and the revision that wrote it, or `None` if the key does not exist.
pub(super) type Version = Option<(Bytes, Revision)>;

/// The queue of each key that is being updated. A future reads it under the client's lock, so never
/// take that lock while holding this one.
#[derive(Debug, Default)]
pub(super) struct UpdateQueues(Mutex<BTreeMap<Bytes, Queue>>);

#[derive(Debug, Default)]
struct Queue {
    /// The ids under which the updates wait. The lowest has the turn.
    places: BTreeSet<CallId>,
    /// What the previous update has written, which saves the next one its read.
    written: Option<Reply<Version>>,
}

/// The place of one update in its key's queue. Dropping it passes the turn on.
pub(super) struct Place<'a> {
    client: &'a AsyncClient,
    key: &'a Bytes,
    id: CallId,
    /// What this update has written.
    pub(super) written: Option<Reply<Version>>,
}

impl UpdateQueues {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Bytes, Queue>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<'a> Place<'a> {
    pub(super) fn join(client: &'a AsyncClient, key: &'a Bytes) -> Self {
        // Keep the client's lock until the id is in the queue, so that a lower one cannot follow it.
        let mut state = client.shared().lock();
        let id = state.driver.dispatcher.take_id();
        client.updates.lock().entry(key.clone()).or_default().places.insert(id);
        Self { client, key, id, written: None }
    }

    /// Waits for the turn, at most until `until`. Returns what the previous update has written, if
    /// that is known. Another client may have changed the key since.
    pub(super) async fn wait(&self, until: Instant) -> Option<Reply<Version>> {
        let check = |_: &mut _| {
            let mut queues = self.client.updates.lock();
            let queue = queues.get_mut(self.key)?;
            (queue.places.first() == Some(&self.id)).then(|| queue.written.take())
        };
        self.client.shared().wait(&[self.id], until, check).await.flatten()
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut queues = self.client.updates.lock();
        let Some(queue) = queues.get_mut(self.key) else { return };
        queue.places.remove(&self.id);
        queue.written = self.written.take().or(queue.written.take());
        let Some(&next) = queue.places.first() else {
            queues.remove(self.key);
            return;
        };
        drop(queues);
        if !self.client.shared().is_poisoned() {
            self.client.shared().lock().notify(next);
        }
    }
}
