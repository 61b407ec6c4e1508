//! One watch stream: its requests, which it responds to in order, and its watches.
//!
//! Each part of its state has a module, with the steps that belong to it.
//!
//! | state | holds |
//! |---|---|
//! | [`Requests`] | the requests that have no response yet |
//! | [`Backlog`] | the watches whose changes wait in their feeds for the caller to read |
//! | [`Suspended`] | the watches whose changes wait in the store's history instead |
//! | [`Progress`] | the step that the oldest progress request is at |

mod backlog;
mod progress;
mod requests;
mod suspended;

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use kvstore_client::{Revision, WatchOptions};

use self::backlog::Backlog;
use self::progress::Progress;
use self::requests::Requests;
use self::suspended::Suspended;
use super::Context;
use super::command::{Command, Selection};
use super::feeds::ReaderId;
use crate::api::{Status, WatchRequest, WatchResponse};
use crate::call::{CallHead, CallKey, EventFilter};
use crate::shares::Permit;

/// The id in a response that belongs to no single watch.
const NO_WATCH: i64 = -1;

/// Invariants:
/// - `watches` holds the watches whose `created` response has been sent, and whose `canceled`
///   response has not.
/// - No watch is being created unless `progress` is [`Progress::Idle`].
/// - No watch is suspended while `progress` is [`Progress::Barrier`].
pub(super) struct Stream {
    call: CallKey,
    head: CallHead,
    watches: BTreeMap<i64, Watch>,
    requests: Requests,
    backlog: Backlog,
    suspended: Suspended,
    progress: Progress,
    /// Whether the transport has taken events since the last round of progress notifications.
    is_reading: bool,
    /// The result with which the stream ends.
    ending: Option<Result<(), Status>>,
}

/// A watch's shares of the limits on watches and on their keys.
type Permits = [Permit; 2];

struct Watch {
    selection: Selection,
    _permits: Permits,
    source: Source,
    /// This watch's share of the bytes that it has not read. All watches on one `Feed` share one
    /// copy of a change, so the size is divided by their number at the time of the latest change.
    unread_bytes: u64,
    /// The compacted revision when the watch was created. Events at this revision are sent without
    /// their previous pairs, because etcd no longer has those, and Kubernetes' tests rely on their
    /// absence.
    compacted: Revision,
    /// Whether nothing has been sent since the last round of progress notifications.
    is_idle: bool,
}

#[derive(Clone, Copy)]
enum Source {
    Open(ReaderId),
    /// The watch is suspended. The events from this revision on have not been sent.
    Suspended(Revision),
}

impl Stream {
    pub(super) fn new(call: CallKey, head: CallHead) -> Self {
        Self {
            call,
            head,
            watches: BTreeMap::new(),
            requests: Requests::default(),
            backlog: Backlog::default(),
            suspended: Suspended::default(),
            progress: Progress::Idle,
            is_reading: false,
            ending: None,
        }
    }

    /// Returns the id and the start of the keys of each watch with one of these `ids`, in order.
    pub(super) fn first_keys(
        &self,
        ids: impl RangeBounds<i64>,
    ) -> impl Iterator<Item = (i64, &[u8])> {
        self.watches.range(ids).map(|(id, watch)| (*id, &watch.selection.filter.keys.start[..]))
    }

    pub(super) fn on_request(&mut self, request: WatchRequest) {
        if let Some(command) = Command::new(request) {
            self.requests.queued.push_back(command);
        }
    }

    /// Handles the report that the watch `id` has new changes, progress or an error. `id` is `None`
    /// for the watch with which a progress request reads the current revision.
    pub(super) fn on_updated(&mut self, id: Option<i64>, context: &mut Context) {
        if let Some(id) = id {
            self.suspended.reopening.remove(&id);
            self.on_changes(id, context);
        }
    }

    /// Does all that is possible without waiting. Returns the stream's result if it must end now.
    pub(super) fn advance(&mut self, context: &mut Context) -> Option<Result<(), Status>> {
        loop {
            while self.ending.is_none() && self.continue_create(context) {}
            self.continue_probe(context);
            self.continue_progress(context);
            // Requests go first, so that a caller can cancel a watch that keeps the transport full.
            if self.ending.is_some()
                || !self.start_next_request(context) && !self.forward_waiting(context)
            {
                break;
            }
        }
        if self.progress != Progress::Idle && self.backlog.waiting.is_empty() {
            context.shared.asking_nodes = Some(self.call);
        }
        self.reopen_suspended(context);
        if !self.suspended.awaiting_large.is_empty()
            && !self.suspended.is_queued
            && self.is_drained(context)
        {
            self.suspended.is_queued = true;
            context.shared.large.ready.push_back(self.call);
        }
        if self.requests.is_paused == self.requests.queued.is_empty() {
            self.requests.is_paused = !self.requests.is_paused;
            context.out.pause_requests(self.call, self.requests.is_paused);
        }
        self.ending.take()
    }

    /// Sends a progress notification to each watch that asked for them and has had no response
    /// since this method was last called.
    pub(super) fn notify_idle_watches(&mut self, context: &mut Context) {
        let may_notify = self.may_notify(context);
        let subscribed = self.watches.iter_mut().filter(|(_, watch)| watch.selection.with_progress);
        for (&id, watch) in subscribed {
            let position = watch.position(context);
            // Send nothing below the watch's start revision. A client would resume from that
            // revision, and get events that it did not ask for.
            if may_notify && watch.is_idle && position >= watch.selection.start {
                let notification = WatchResponse { watch_id: id, ..WatchResponse::default() };
                context.send(self.call, position, notification);
                self.is_reading = false;
            }
            watch.is_idle = true;
        }
    }

    /// Returns whether a round of progress notifications may be sent. That needs no capacity if the
    /// caller has read events since the last round, because one busy watch can keep the transport
    /// full. Nor does it if the caller is reading other calls' responses and this stream's unsent
    /// ones are within their limit, because large ranges can keep the connection full.
    fn may_notify(&self, context: &mut Context) -> bool {
        let reads_other_calls =
            context.out.is_reading(self.call) && !context.out.is_full(self.call);
        !matches!(self.progress, Progress::Barrier { .. })
            && (self.is_reading || reads_other_calls || context.out.has_own_capacity(self.call))
    }

    /// Closes the stream's readers of `Feed`s, and removes the stream from the indexes and totals
    /// in `Shared`.
    pub(super) fn close(self, context: &mut Context) {
        for create in &self.requests.creating {
            close_source(create.source, context);
        }
        if let Progress::Probing(probe) = self.progress {
            close_source(probe, context);
        }
        for watch in self.watches.values() {
            watch.source.close(context);
        }
        context.shared.awaiting_progress.remove(&self.call);
        context.shared.large.remove(self.call);
    }

    /// Opens a watch on a node for the caller's watch `id`, or for a progress request if `id` is
    /// `None`. It starts at `from`, or after the current revision if that is 0.
    fn open_source(
        &self,
        id: Option<i64>,
        filter: &EventFilter,
        from: Revision,
        context: &mut Context,
    ) -> ReaderId {
        let options = WatchOptions::default().with_from(from).with_previous(filter.with_previous);
        let (feeds, dispatcher) = context.feeds();
        feeds.open(((self.call, id), &self.head), filter.keys.clone(), options, dispatcher)
    }

    fn watch_mut(&mut self, id: i64) -> &mut Watch {
        self.watches.get_mut(&id).expect("the caller has found the watch")
    }
}

impl Watch {
    /// Returns the filter for the events of `revision`.
    fn filter_at(&self, revision: Revision) -> EventFilter {
        let with_previous = self.selection.filter.with_previous && revision != self.compacted;
        EventFilter { with_previous, ..self.selection.filter.clone() }
    }

    /// Returns the revision up to which all events of this watch have been sent.
    fn position(&self, context: &Context) -> Revision {
        match self.source {
            Source::Open(source) => {
                context.status(source).revision.expect("a created watch knows its start")
            }
            Source::Suspended(next) => Revision(next.0 - 1),
        }
    }
}

impl Source {
    fn close(self, context: &mut Context) {
        if let Self::Open(source) = self {
            close_source(source, context);
        }
    }
}

fn close_source(source: ReaderId, context: &mut Context) {
    context.shared.without_credit.remove(&source);
    let (feeds, dispatcher) = context.feeds();
    feeds.close(source, dispatcher);
}
