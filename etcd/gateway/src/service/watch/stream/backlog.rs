//! Sends the changes of a stream's watches, or leaves them in their `Feed`s while the transport has
//! no capacity.

use kvstore_client::{Error, StoreError};
use kvstore_core::queue::Queue;

use super::{Context, Progress, ReaderId, Source, Stream, Watch};
use crate::api::WatchResponse;
use crate::call::Payload;
use crate::service::watch::events::Batch;

/// The maximum bytes of changes that one stream or one watch may leave unread before a watch is
/// suspended.
const MAX_UNREAD_BYTES: u64 = 4 << 20;
/// The limit on the bytes of unread changes for all streams together.
const MAX_TOTAL_UNREAD_BYTES: usize = 32 << 20;
/// The minimum by which new changes raise the unread bytes of a watch. Watches that share a `Feed`
/// each count only a fraction of a change's size, but each still costs time. Without a minimum,
/// thousands of watches that never read would keep the loop busy long before they reached their
/// limit.
const VISIT_BYTES: u64 = 16;
/// Changes of up to this many bytes do not wait for the memory that other callers hold.
const SMALL_BYTES: u64 = 16 << 10;

/// The changes that a stream has not sent yet, and has left in the `Feed`s of its watches.
///
/// Invariants:
/// - `waiting` lists the watches with unread changes, except those that `Progress::Barrier` has
///   deferred. It may also list watches that have been suspended since.
/// - If `waiting` is not empty, the transport has reported that it has no capacity, so
///   `Input::Writable` will follow.
/// - `bytes` is the sum of the watches' `unread_bytes`.
#[derive(Default)]
pub(super) struct Backlog {
    /// The watches whose changes wait for the transport, longest waiting first.
    pub(super) waiting: Queue<i64>,
    pub(super) bytes: u64,
}

impl Stream {
    /// Sends the new changes or the error of a watch. If other watches are waiting or the transport
    /// has no capacity, leaves the changes in the watch's `Feed` until it is their turn.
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
        let source = self.watches[&id].source;
        let bytes = if let Source::Open(it) = source { context.status(it).unread_bytes } else { 0 };
        if !self.can_send(bytes, context) {
            return false;
        }
        self.backlog.waiting.remove(id);
        if let Source::Open(source) = source {
            let is_behind = context.shared.without_credit.contains(&source);
            self.forward_changes(id, source, context);
            // Suspend this watch too. The suspended watches reopen only once the stream has sent
            // everything, and a watch that is far behind would keep it from getting there.
            if is_behind && !self.suspended.is_empty() {
                self.suspend(id, context);
            }
        }
        true
    }

    /// Takes all changes of a watch and sends them, after which its node may send more. While a
    /// progress request is pending, stops at the revision of `Progress::Barrier`.
    fn forward_changes(&mut self, id: i64, source: ReaderId, context: &mut Context) {
        self.set_unread(id, 0);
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
            let (feeds, dispatcher) = context.feeds();
            let (revision, events) = match feeds.take(source, dispatcher) {
                Ok(Some(changes)) => changes,
                end => break end,
            };
            let watch = &self.watches[&id];
            let filter = watch.filter_at(revision);
            if revision >= watch.selection.start
                && let Some(full) =
                    batch.push(revision, events.iter().filter_map(|event| filter.apply(event)))
            {
                self.send_batch(id, full, context);
            }
        };
        self.send_batch(id, batch, context);
        match end {
            Err(Error::Store(StoreError::Compacted { oldest }))
                if self.skip_compacted(id, oldest, context) => {}
            Err(error) => self.fail(id, &error, context),
            // Do not move the watch to a shared `Feed` while it waits for a report of progress or
            // of its reopening. It would miss that report if it left its own feed.
            Ok(_) if self.progress != Progress::Idle || self.suspended.reopening.contains(&id) => {}
            Ok(_) => context.shared.feeds.share(source, &mut context.cluster.driver.dispatcher),
        }
    }

    fn send_batch(&mut self, id: i64, batch: Batch, context: &mut Context) {
        let Some(revision) = batch.last else { return };
        self.is_reading = true;
        let watch = self.watch_mut(id);
        watch.is_idle = false;
        let header = context.cluster.header(revision);
        let head = WatchResponse { header, watch_id: id, ..WatchResponse::default() };
        batch.send(head, watch.selection.may_fragment, |response| {
            context.out.send_payload(self.call, Payload::Events(response))
        });
    }

    fn can_send(&self, bytes: u64, context: &mut Context) -> bool {
        context.out.has_capacity(self.call)
            || bytes <= SMALL_BYTES && context.out.has_own_capacity(self.call)
    }

    /// Returns whether no changes wait, and the caller has read most of those that were sent.
    pub(super) fn is_drained(&self, context: &mut Context) -> bool {
        self.backlog.waiting.is_empty() && context.out.has_own_capacity(self.call)
    }

    /// Counts the changes that a watch leaves unread in its `Feed`, and suspends the watch if they
    /// exceed a limit.
    fn leave_unread(&mut self, id: i64, source: ReaderId, context: &mut Context) {
        let status = context.status(source);
        let sharers = context.shared.feeds.sharers(source) as u64;
        let least = self.watches[&id].unread_bytes + VISIT_BYTES;
        self.set_unread(id, status.unread_bytes.div_ceil(sharers).max(least));
        let max_total = context.shared.unread_pool.limit(MAX_TOTAL_UNREAD_BYTES);
        let is_total_used = context.shared.feeds.unread_bytes > max_total as u64;
        let max_bytes = if is_total_used { SMALL_BYTES } else { MAX_UNREAD_BYTES };
        if self.backlog.bytes.max(status.unread_bytes) > max_bytes {
            self.suspend(id, context);
        } else if !status.has_credit {
            context.shared.without_credit.insert(source);
        }
    }

    pub(super) fn set_unread(&mut self, id: i64, bytes: u64) {
        let before = std::mem::replace(&mut self.watch_mut(id).unread_bytes, bytes);
        self.backlog.bytes = self.backlog.bytes - before + bytes;
    }
}
