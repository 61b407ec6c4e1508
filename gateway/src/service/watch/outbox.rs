//! The responses of one stream that the transport has no capacity for, or that must follow a progress response.

use std::collections::VecDeque;

use bytes::Bytes;
use kvstore::client::Revision;
use prost::Message;

use super::Context;
use crate::api::{Event, WatchResponse};
use crate::call::{CallKey, SharedResponse};

/// The size at which one outbox is full. Suspending a watch discards up to 1 MiB that its node has already sent, so
/// this is several times as much.
const MAX_BYTES: usize = 4 << 20;
/// The total size at which all outboxes are full.
const MAX_TOTAL_BYTES: usize = 32 << 20;
/// The largest response that does not wait for the memory that other callers hold, in bytes.
const SMALL_BYTES: usize = 16 << 10;

/// Invariants:
/// - `bytes` is the size of `ready` and `deferred`, and is included in the total of all outboxes.
/// - `deferred` is empty unless there is a barrier.
/// - If `ready` is not empty, the transport has reported that it has no capacity, so `Input::Writable` will follow.
pub(super) struct Outbox {
    call: CallKey,
    ready: VecDeque<WatchResponse>,
    /// Responses above this revision are deferred.
    barrier: Option<Revision>,
    deferred: Vec<WatchResponse>,
    bytes: usize,
    highest: Revision,
}

impl Outbox {
    pub(super) fn new(call: CallKey) -> Self {
        Self {
            call,
            ready: VecDeque::new(),
            barrier: None,
            deferred: Vec::new(),
            bytes: 0,
            highest: Revision(0),
        }
    }

    /// Returns the highest revision in any header so far.
    pub(super) fn highest_revision(&self) -> Revision {
        self.highest
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns whether the transport would take the next response immediately.
    pub(super) fn is_drained(&self, context: &mut Context) -> bool {
        self.is_empty() && context.out.has_capacity(self.call)
    }

    /// Returns whether more responses may be pushed. A caller that keeps up is served even if others have used up
    /// the total.
    pub(super) fn has_capacity(&self, context: &mut Context) -> bool {
        self.bytes < MAX_BYTES && context.shared.queued_bytes < MAX_TOTAL_BYTES || self.is_drained(context)
    }

    /// Returns whether a response of `bytes` bytes can be sent immediately, even if other callers have used up the
    /// total and the transport's memory.
    pub(super) fn can_bypass(&self, bytes: usize, context: &mut Context) -> bool {
        bytes <= SMALL_BYTES && self.is_empty() && context.out.has_own_capacity(self.call)
    }

    /// Sends or queues `response`, with `revision` in its header.
    pub(super) fn push(&mut self, revision: Revision, mut response: WatchResponse, context: &mut Context) {
        response.header = context.cluster.header(revision);
        self.highest = self.highest.max(revision);
        let is_deferred = self.barrier.is_some_and(|barrier| barrier < revision);
        if !is_deferred
            && self.ready.is_empty()
            && (context.out.has_capacity(self.call) || self.can_bypass(response.encoded_len(), context))
        {
            return context.out.send(self.call, response.into());
        }
        detach(&mut response);
        let bytes = bytes_of(&response);
        self.bytes += bytes;
        context.shared.queued_bytes += bytes;
        if is_deferred { self.deferred.push(response) } else { self.ready.push_back(response) }
    }

    /// Sends the responses for a large revision. They never wait here, so [`can_bypass`](Self::can_bypass) must hold,
    /// and there must be no barrier.
    pub(super) fn send_shared(
        &mut self,
        revision: Revision,
        mut responses: Vec<SharedResponse>,
        context: &mut Context,
    ) {
        debug_assert!(self.is_empty() && self.barrier.is_none());
        responses.iter_mut().for_each(|response| response.head.header = context.cluster.header(revision));
        self.highest = self.highest.max(revision);
        context.out.send_shared(self.call, responses);
    }

    /// Passes responses to the transport while it has capacity.
    pub(super) fn flush(&mut self, context: &mut Context) {
        while let Some(response) = self.ready.pop_front_if(|_| context.out.has_capacity(self.call)) {
            let bytes = bytes_of(&response);
            self.bytes -= bytes;
            context.shared.queued_bytes -= bytes;
            context.out.send(self.call, response.into());
        }
    }

    pub(super) fn barrier(&self) -> Option<Revision> {
        self.barrier
    }

    /// Defers the responses above `revision` until [`remove_barrier`](Self::remove_barrier).
    pub(super) fn set_barrier(&mut self, revision: Revision) {
        debug_assert!(self.barrier.is_none() && self.highest <= revision);
        self.barrier = Some(revision);
    }

    pub(super) fn remove_barrier(&mut self, context: &mut Context) {
        self.barrier = None;
        self.ready.extend(self.deferred.drain(..));
        self.flush(context);
    }

    /// Discards the queued responses.
    pub(super) fn close(self, context: &mut Context) {
        context.shared.queued_bytes -= self.bytes;
    }
}

/// Estimates the memory that `response` uses.
fn bytes_of(response: &WatchResponse) -> usize {
    size_of::<WatchResponse>() + response.events.capacity() * size_of::<Event>() + response.encoded_len()
}

/// Copies the keys and values. As slices they would keep the driver's read buffers, which no limit accounts for.
fn detach(response: &mut WatchResponse) {
    response.events.shrink_to_fit();
    for pair in response.events.iter_mut().flat_map(|event| [&mut event.kv, &mut event.prev_kv]).flatten() {
        pair.key = Bytes::copy_from_slice(&pair.key);
        pair.value = Bytes::copy_from_slice(&pair.value);
    }
}
