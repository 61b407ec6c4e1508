//! Sends the changes of a stream's watches, or leaves them in the driver while the transport has no
//! capacity.

use kvstore_client::nonblocking::WatchId;
use kvstore_client::{Error, EventKind, StoreError};

use super::{Context, Progress, Source, Stream, Watch};
use crate::queue::Queue;
use crate::service::watch::events::Batch;

/// The most bytes of changes that one stream leaves in the driver, counted like credit.
const MAX_UNREAD_BYTES: u64 = 4 << 20;
/// The same limit for all streams together.
const MAX_TOTAL_UNREAD_BYTES: usize = 32 << 20;
/// Changes of up to this many bytes do not wait for the memory that other callers hold.
const SMALL_BYTES: u64 = 16 << 10;

/// The changes that a stream has left in the driver.
///
/// Invariants:
/// - `waiting` lists the watches with unread changes that no barrier has deferred, and some that
///   are suspended since.
/// - If `waiting` is not empty, the transport has reported that it has no capacity, so
///   `Input::Writable` will follow.
/// - `bytes` is the sum of the watches' `unread_bytes`, and is included in the total of all
///   streams.
#[derive(Default)]
pub(super) struct Backlog {
    /// The watches whose changes wait for the transport, longest waiting first.
    pub(super) waiting: Queue<i64>,
    pub(super) bytes: u64,
}

impl Stream {
    /// Sends the new changes or the error of a watch, or leaves the changes in the driver until it
    /// is their turn.
    pub(super) fn on_changes(&mut self, id: i64, context: &mut Context) {
        let Some(&Watch { source: Source::Open(source), unread_bytes, .. }) = self.watches.get(&id)
        else {
            return;
        };
        if unread_bytes == 0 {
            let bytes = context.status(source).unread_bytes;
            if bytes == 0 || self.backlog.waiting.is_empty() && self.can_send(bytes, context) {
                return self.forward_changes(id, source, context);
            }
            self.backlog.waiting.push_back(id);
        }
        self.leave_unread(id, source, context);
    }

    /// Sends the changes of the watch that has waited longest. Returns `false` if there is none, or
    /// no capacity.
    pub(super) fn forward_waiting(&mut self, context: &mut Context) -> bool {
        let Some(id) = self.backlog.waiting.front() else { return false };
        if !self.can_send(self.watches[&id].unread_bytes, context) {
            return false;
        }
        self.backlog.waiting.remove(id);
        if let Source::Open(source) = self.watches[&id].source {
            let is_behind = context.shared.without_credit.contains(&source);
            self.forward_changes(id, source, context);
            // Suspended watches wait until the stream is drained, which a watch with a backlog
            // would prevent.
            if is_behind && !self.suspended.is_empty() {
                self.suspend(id, context);
            }
        }
        true
    }

    /// Takes all changes of a watch up to the barrier, and sends them. The driver then renews the
    /// watch's credit.
    fn forward_changes(&mut self, id: i64, source: WatchId, context: &mut Context) {
        self.set_unread(id, 0, context);
        context.shared.without_credit.remove(&source);
        let mut batch = Batch::default();
        let end = loop {
            if let Progress::Barrier { revision, deferred, .. } = &mut self.progress
                && let status = context.status(source)
                && status.unread_bytes > 0
                && status.revision >= Some(*revision)
            {
                deferred.push(id);
                self.send_batch(id, batch, context);
                return self.leave_unread(id, source, context);
            }
            let mut changes = match context.cluster.driver.dispatcher.watches.take_changes(source) {
                Ok(Some(changes)) => changes,
                end => break end,
            };
            let Watch { selection, compacted, .. } = &self.watches[&id];
            changes.events.retain(|event| selection.filter.includes(event.kind == EventKind::Put));
            if changes.events.is_empty() || changes.revision < selection.start {
                continue;
            }
            if changes.revision == *compacted {
                for event in &mut changes.events {
                    event.previous = None;
                }
            }
            if !batch.has_capacity_for(&changes) {
                self.send_batch(id, std::mem::take(&mut batch), context);
            }
            batch.push(changes);
        };
        self.send_batch(id, batch, context);
        match end {
            Err(Error::Store(StoreError::Compacted { oldest }))
                if self.skip_compacted(id, oldest, context) => {}
            Err(error) => self.fail(id, &error, context),
            Ok(_) => {}
        }
    }

    fn send_batch(&mut self, id: i64, batch: Batch, context: &mut Context) {
        let Some(revision) = batch.last else { return };
        self.is_reading = true;
        let watch = self.watch_mut(id);
        watch.is_idle = false;
        for response in batch.into_responses(id, watch.selection.may_fragment) {
            context.send(self.call, revision, response);
        }
    }

    fn can_send(&self, bytes: u64, context: &mut Context) -> bool {
        context.out.has_capacity(self.call)
            || bytes <= SMALL_BYTES && context.out.has_own_capacity(self.call)
    }

    /// Returns whether no changes wait, and the caller has read most of those that were sent.
    pub(super) fn is_drained(&self, context: &mut Context) -> bool {
        self.backlog.waiting.is_empty() && context.out.has_own_capacity(self.call)
    }

    /// Counts the changes that a watch leaves in the driver, and suspends the watch if they exceed
    /// a limit.
    fn leave_unread(&mut self, id: i64, source: WatchId, context: &mut Context) {
        let status = context.status(source);
        self.set_unread(id, status.unread_bytes, context);
        let max_total = context.shared.unread_pool.limit(MAX_TOTAL_UNREAD_BYTES);
        let is_total_used = context.shared.unread_bytes > max_total as u64;
        if self.backlog.bytes > if is_total_used { SMALL_BYTES } else { MAX_UNREAD_BYTES } {
            self.suspend(id, context);
        } else if !status.has_credit {
            context.shared.without_credit.insert(source);
        }
    }

    pub(super) fn set_unread(&mut self, id: i64, bytes: u64, context: &mut Context) {
        let before = std::mem::replace(&mut self.watch_mut(id).unread_bytes, bytes);
        self.backlog.bytes = self.backlog.bytes - before + bytes;
        context.shared.unread_bytes = context.shared.unread_bytes - before + bytes;
    }
}
