//! Lets a client's updates of one key take turns, because only one of them could succeed at a time.
//!
//! A slow function, or a future that is not polled, must not make the other updates fail. So a key
//! has several queues, and an update that has waited for half of its remaining time moves to the
//! next. It leaves behind whatever has blocked it, but still takes turns with the others that have
//! moved, as all do during a long outage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kvstore_core::time::Instant;
use kvstore_core::types::Revision;

use super::AsyncClient;
use crate::core::Reply;
use crate::core::dispatcher::CallId;

/// The number of queues of one key, which limits how many of its updates run at a time.
const QUEUES_PER_KEY: usize = 3;

/// The value of a key and the revision that wrote it, or `None` if the key does not exist.
pub(super) type Version = Option<(Bytes, Revision)>;

/// When an update sent its write, and the version that it has created.
type Written = (Instant, Reply<Version>);

/// A key, and the number of one of its queues.
type QueueId = (Bytes, usize);

/// The queues that have an update. A future reads them under the client's lock, so never take that
/// lock while holding this one.
#[derive(Debug, Default)]
pub(super) struct UpdateQueues(Mutex<BTreeMap<QueueId, Queue>>);

#[derive(Debug, Default)]
struct Queue {
    /// The ids under which the updates wait. The lowest has the turn.
    places: BTreeSet<CallId>,
    /// What the previous update has written, which saves the next one its read.
    written: Option<Written>,
}

/// The place of one update in a queue. Dropping it passes the turn on.
pub(super) struct Place<'a> {
    client: &'a AsyncClient,
    queue: QueueId,
    id: CallId,
    /// What this update has written.
    pub(super) written: Option<Written>,
}

impl UpdateQueues {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<QueueId, Queue>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<'a> Place<'a> {
    /// Waits for a turn to update `key`, or returns `None` at `give_up_at`. Also returns what the
    /// previous update has written, if that is known. Another client may have changed the key since.
    pub(super) async fn take_turn(
        client: &'a AsyncClient,
        key: &Bytes,
        give_up_at: Instant,
    ) -> Option<(Self, Option<Written>)> {
        for number in 1..=QUEUES_PER_KEY {
            let now = client.now();
            let is_last = number == QUEUES_PER_KEY;
            let until = if is_last { give_up_at } else { now + give_up_at.since(now) / 2 };
            let place = Self::join(client, (key.clone(), number));
            if let Some(written) = place.wait(until).await {
                return Some((place, written));
            }
        }
        None
    }

    fn join(client: &'a AsyncClient, queue: QueueId) -> Self {
        // Keep the client's lock until the id is in the queue, so that a lower one cannot follow it.
        let mut state = client.shared().lock();
        let id = state.driver.dispatcher.take_id();
        client.instance.updates.lock().entry(queue.clone()).or_default().places.insert(id);
        Self { client, queue, id, written: None }
    }

    /// Waits for the turn in this queue, and returns its `written`. Returns `None` at `until`.
    async fn wait(&self, until: Instant) -> Option<Option<Written>> {
        let check = |_: &mut _| {
            let mut queues = self.client.instance.updates.lock();
            let queue = queues.get_mut(&self.queue)?;
            (queue.places.first() == Some(&self.id)).then(|| queue.written.take())
        };
        self.client.shared().wait(&[self.id], until, check).await
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut queues = self.client.instance.updates.lock();
        let Some(queue) = queues.get_mut(&self.queue) else { return };
        queue.places.remove(&self.id);
        queue.written = self.written.take().or(queue.written.take());
        let Some(&next) = queue.places.first() else {
            queues.remove(&self.queue);
            return;
        };
        drop(queues);
        if !self.client.shared().is_poisoned() {
            self.client.shared().lock().notify(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use kvstore_core::time::Duration;

    use super::*;
    use crate::Options;

    #[test]
    fn updates_that_leave_a_blocked_queue_still_take_turns() {
        let client = AsyncClient::connect(Options::new(["127.0.0.1:15000"])).unwrap();
        let (key, give_up_at) = (Bytes::from("key"), client.now() + Duration::from_millis(20));
        let take_turn = |_| Box::pin(Place::take_turn(&client, &key, give_up_at));
        let (mut waiting, mut turns) = (Vec::from_iter((0..600).map(take_turn)), Vec::new());
        // No update passes its turn on.
        client.shared().block_on(poll_fn(|context| {
            waiting
                .retain_mut(|it| it.as_mut().poll(context).map(|it| turns.extend(it)).is_pending());
            if waiting.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        }));
        assert_eq!(turns.len(), QUEUES_PER_KEY);
    }
}
