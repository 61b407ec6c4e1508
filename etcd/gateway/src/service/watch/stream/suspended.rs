//! Suspends watches and reopens them. The [service](crate::service::watch) lists the reasons for a
//! suspension.

use std::collections::BTreeSet;

use kvstore_client::Revision;
use kvstore_core::queue::Queue;

use super::{Context, Source, Stream, Watch};
use crate::api::WatchResponse;
use crate::call::Payload;
use crate::service::watch::Shared;
use crate::service::watch::events::shared_responses;
use crate::shares::Limit;

/// How many suspended watches of a stream are reopened at a time. If thousands were, their node
/// would send far more than the stream's backlog may hold.
const MAX_REOPENING: usize = 16;

/// The watches of a stream that are suspended, so that no node sends their events. They move from
/// `awaiting_large` through `ready` to `reopening`.
///
/// Invariant: `awaiting_large` and `ready` together list exactly the watches whose source is
/// [`Source::Suspended`].
#[derive(Default)]
pub(super) struct Suspended {
    /// The watches whose next revision is large, longest suspended first.
    pub(super) awaiting_large: Queue<i64>,
    /// Whether the stream is in one of the queues of `LargeRevisions`.
    pub(super) is_queued: bool,
    /// The watches that wait only for the caller to read, longest suspended first.
    pub(super) ready: Queue<i64>,
    /// The watches that have been opened again, and that no node has created yet.
    pub(super) reopening: BTreeSet<i64>,
}

impl Suspended {
    /// Returns whether no watch is suspended. Those in `reopening` count as open.
    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.awaiting_large.is_empty()
    }
}

impl Stream {
    /// Suspends a watch, if it is open: it stops receiving events until the caller has read
    /// everything else on the stream.
    pub(in crate::service::watch) fn suspend(&mut self, id: i64, context: &mut Context) {
        if let Some(watch @ Watch { source: Source::Open(_), .. }) = self.watches.get(&id) {
            self.stop_before(id, watch.position(context).next(), context);
            self.suspended.ready.push_back(id);
        }
    }

    /// Reopens a watch at `oldest` if only revisions before its start have been compacted, and
    /// returns whether it did. A watch with a future start can meet such a compaction: the gateway
    /// follows the store from the watch's creation on, and a node that lagged then may catch up
    /// through a snapshot.
    pub(super) fn skip_compacted(
        &mut self,
        id: i64,
        oldest: Revision,
        context: &mut Context,
    ) -> bool {
        let watch = &self.watches[&id];
        let may_skip = watch.position(context).next() < oldest && oldest <= watch.selection.start;
        if may_skip {
            self.stop_before(id, oldest, context);
            self.suspended.ready.push_back(id);
        }
        may_skip
    }

    fn stop_before(&mut self, id: i64, next: Revision, context: &mut Context) {
        self.remove_barrier(context);
        self.set_unread(id, 0);
        std::mem::replace(&mut self.watch_mut(id).source, Source::Suspended(next)).close(context);
    }

    /// Suspends a watch that is receiving the large `revision`.
    pub(in crate::service::watch) fn on_large_revision(
        &mut self,
        id: i64,
        revision: Revision,
        context: &mut Context,
    ) {
        let Some(watch @ &Watch { source: Source::Open(source), .. }) = self.watches.get(&id)
        else {
            return;
        };
        if context.status(source).unread_bytes > 0 {
            self.suspend(id, context);
        } else if revision < watch.selection.start {
            self.stop_before(id, revision.next(), context);
            self.suspended.ready.push_back(id);
        } else {
            self.stop_before(id, revision, context);
            self.suspended.awaiting_large.push_back(id);
        }
    }

    /// Sends the large revision to the watch that has waited longest for one, or requests a copy of
    /// that revision if there is none. That watch is reopened once the caller has read the
    /// revision.
    pub(in crate::service::watch) fn take_large_revision(&mut self, context: &mut Context) {
        let next = self.suspended.awaiting_large.front().filter(|_| self.is_drained(context));
        let Some(id) = next else { return self.end_turn(context) };
        let watch = &self.watches[&id];
        let revision = watch.position(context).next();
        let filter = watch.filter_at(revision);
        let Shared { large, limits, .. } = &mut *context.shared;
        let Some(result) = large.get(revision, &filter, &self.head) else {
            let driver = &mut context.cluster.driver;
            if !large.request(revision, &filter, (self.call, &self.head), driver) {
                limits.record_reached(Limit::EventBytes);
            }
            return;
        };
        self.end_turn(context);
        let events = match result {
            Ok(events) => events,
            Err(error) => return self.fail(id, &error, context),
        };
        let watch = self.watches.get_mut(&id).expect("a suspended watch exists");
        let header = context.cluster.header(revision);
        let head = WatchResponse { header, watch_id: id, ..WatchResponse::default() };
        let responses = shared_responses(head, events, watch.selection.may_fragment);
        if !responses.is_empty() {
            watch.is_idle = false;
            context.out.send_payload(self.call, Payload::Revision(responses));
        }
        watch.source = Source::Suspended(revision.next());
        self.suspended.awaiting_large.remove(id);
        self.suspended.ready.push_back(id);
    }

    /// Takes the stream out of the queues of `LargeRevisions`.
    fn end_turn(&mut self, context: &mut Context) {
        self.suspended.is_queued = false;
        context.shared.large.remove(self.call);
    }

    pub(super) fn reopen_suspended(&mut self, context: &mut Context) {
        while self.suspended.reopening.len() < MAX_REOPENING
            && self.backlog.waiting.is_empty()
            && let Some(id) = self.suspended.ready.front()
            && context.out.has_capacity(self.call)
        {
            self.suspended.ready.remove(id);
            let watch = &self.watches[&id];
            let next = watch.position(context).next();
            let source = self.open_source(Some(id), &watch.selection.filter, next, context);
            let (feeds, dispatcher) = context.feeds();
            dispatcher.watches.mark_reopened(feeds.source(source));
            self.watch_mut(id).source = Source::Open(source);
            self.suspended.reopening.insert(id);
        }
    }
}
