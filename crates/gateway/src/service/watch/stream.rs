//! One watch stream: its requests, which it responds to in order, and its watches.
//!
//! # Creating a watch
//!
//! The driver's watch first starts at the current revision, because the `created` response must report that
//! revision. If the caller asked for an earlier start, the driver's watch is then replaced. If it asked for a later
//! one, the events before it are skipped.
//!
//! Consecutive create requests go to the nodes together, and are completed in order. Any other request waits for them.
//!
//! # Progress requests
//!
//! The response names one revision for all watches. It must follow their events up to that revision, and precede
//! all later ones.
//!
//! 1. A *probe*, which is a watch on no keys, reads the store's revision. Creating a watch is a linearizable read.
//! 2. That revision becomes a *barrier*: later changes are deferred in the driver. Without the barrier, a busy watch
//!    could stay ahead of an idle one indefinitely.
//! 3. Once every watch has reached the barrier, the response is sent, followed by the deferred events.
//!
//! If a watch is suspended or fails meanwhile, the request starts again later.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvstore_client::nonblocking::WatchId;
use kvstore_client::{Error, EventKind, KeyRange, Revision, StoreError, WatchOptions};

use super::Context;
use super::command::{Command, Selection};
use super::events::{Batch, shared_responses};
use crate::api::{Code, Status, WatchRequest, WatchResponse};
use crate::call::{CallHead, CallKey, Encoding, SharedEvents};
use crate::service::convert;
use crate::shares::{Permit, Quota};

/// The most unanswered progress requests on one stream. Further ones are ignored, as etcd ignores all while a watch
/// is behind.
const MAX_PROGRESS_REQUESTS: usize = 16;
/// How many suspended watches of a stream are reopened at a time. If thousands were, their node would send far more
/// than [`MAX_UNREAD_BYTES`].
const MAX_REOPENING: usize = 16;
/// How many watches of a stream are created at a time. Each can buffer 1 MiB in the driver until its turn comes.
const MAX_CREATING: usize = 16;
/// The most bytes of changes that one stream leaves in the driver, counted like credit.
const MAX_UNREAD_BYTES: u64 = 4 << 20;
/// The same limit for all streams together.
const MAX_TOTAL_UNREAD_BYTES: u64 = 32 << 20;
/// Changes of up to this many bytes do not wait for the memory that other callers hold.
const SMALL_BYTES: u64 = 16 << 10;
/// The id in a response that belongs to no single watch.
const NO_WATCH: i64 = -1;

/// Invariants:
/// - `watches` holds the watches whose `created` response has been sent, and whose `canceled` response has not.
/// - `suspended` and `awaiting_large` together list exactly the watches whose source is [`Source::Suspended`].
/// - `waiting` and `deferred` together list the watches with unread changes, and some that are suspended since.
/// - If `waiting` is not empty, the transport has reported that it has no capacity, so `Input::Writable` will follow.
/// - `unread_bytes` is the sum over `watches`, and is included in the total of all streams.
/// - `creating` is empty while there is a task.
/// - No watch is suspended while the task is [`Task::Progress`], and `deferred` is empty at all other times.
pub(super) struct Stream {
    call: CallKey,
    head: CallHead,
    /// The requests that wait for earlier ones or for capacity. The transport is paused while there are any.
    commands: VecDeque<Command>,
    is_paused: bool,
    /// The create requests that have started, oldest first.
    creating: VecDeque<Create>,
    task: Option<Task>,
    /// The number of unanswered progress requests, including the one that the task is for.
    progress_requests: usize,
    watches: BTreeMap<i64, Watch>,
    next_id: i64,
    /// The watches whose changes wait for the transport, longest waiting first.
    waiting: VecDeque<i64>,
    /// The watches whose next changes are above the barrier.
    deferred: Vec<i64>,
    unread_bytes: u64,
    /// The suspended watches, longest suspended first.
    suspended: VecDeque<i64>,
    /// The suspended watches whose next revision is large, longest suspended first.
    awaiting_large: VecDeque<i64>,
    /// Whether the stream is in a queue of the large revisions.
    is_queued: bool,
    /// The watches that were suspended, and that no node has created again yet.
    reopening: BTreeSet<i64>,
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
    /// The bytes of its changes that have been left in the driver.
    unread_bytes: u64,
    /// The compacted revision when the watch was created. etcd no longer has the pairs that this revision replaced,
    /// and Kubernetes' tests rely on their absence.
    compacted: Revision,
    /// Whether nothing has been sent since the last round of progress notifications.
    is_idle: bool,
    /// The lowest revision at which a client would resume after the responses so far. After a progress notification,
    /// that is the notification's own revision for Go clients up to 3.4, and the next one for later versions.
    resumes_at: Revision,
}

#[derive(Clone, Copy)]
enum Source {
    Open(WatchId),
    /// The events from this revision on have not been sent.
    Suspended(Revision),
}

/// A watch whose `created` response has not been sent.
struct Create {
    id: i64,
    selection: Selection,
    permits: Permits,
    source: WatchId,
    /// The store's revision, if `source` is already the replacement that starts in the past.
    current: Option<Revision>,
}

/// A progress request that is waiting for the cluster.
enum Task {
    /// A node has yet to create this probe.
    Probe(WatchId),
    /// Not all watches have reached `revision`. Those with an id below `lagging` have, and the node of `lagging` has
    /// been asked for its progress.
    Progress { revision: Revision, lagging: Option<i64> },
}

/// The interface to the set of streams.
impl Stream {
    pub(super) fn new(call: CallKey, head: CallHead) -> Self {
        Self {
            call,
            head,
            commands: VecDeque::new(),
            is_paused: false,
            creating: VecDeque::new(),
            task: None,
            progress_requests: 0,
            watches: BTreeMap::new(),
            next_id: 0,
            waiting: VecDeque::new(),
            deferred: Vec::new(),
            unread_bytes: 0,
            suspended: VecDeque::new(),
            awaiting_large: VecDeque::new(),
            is_queued: false,
            reopening: BTreeSet::new(),
            is_reading: false,
            ending: None,
        }
    }

    pub(super) fn on_request(&mut self, request: WatchRequest) {
        self.commands.extend(Command::new(request));
    }

    /// Handles the driver's report that the watch with this id, or a probe, has something new.
    pub(super) fn on_updated(&mut self, id: Option<i64>, context: &mut Context) {
        if let Some(id) = id {
            self.reopening.remove(&id);
            self.on_changes(id, context);
        }
    }

    /// Does all that is possible without waiting. Returns the stream's result if it must end now.
    pub(super) fn advance(&mut self, context: &mut Context) -> Option<Result<(), Status>> {
        loop {
            while self.ending.is_none() && self.continue_create(context) {}
            match self.task.take() {
                Some(Task::Probe(probe)) => self.continue_probe(probe, context),
                Some(Task::Progress { revision, lagging }) => {
                    self.continue_progress(revision, lagging, context)
                }
                None => {}
            }
            // Requests go first, so that a caller can cancel a watch that keeps the transport full.
            if self.ending.is_some() || !self.start_next_request(context) && !self.forward_waiting(context) {
                break;
            }
        }
        if self.task.is_some() && self.waiting.is_empty() {
            context.shared.asking_nodes = Some(self.call);
        }
        self.reopen_suspended(context);
        if !self.awaiting_large.is_empty() && !self.is_queued && self.is_drained(context) {
            self.is_queued = true;
            context.shared.large.enqueue(self.call);
        }
        if self.is_paused == self.commands.is_empty() {
            self.is_paused = !self.is_paused;
            context.out.pause_requests(self.call, self.is_paused);
        }
        self.ending.take()
    }

    /// Sends their progress to the watches that asked for it and have had no response since the last call.
    pub(super) fn notify_idle_watches(&mut self, context: &mut Context) {
        let may_notify = self.may_notify(context);
        for (&id, watch) in self.watches.iter_mut().filter(|(_, watch)| watch.selection.with_progress) {
            let position = watch.position(context);
            // A client would resume from a revision below the start, and get events that it did not ask for.
            if may_notify && watch.is_idle && position >= watch.selection.start {
                watch.notify(self.call, id, position, context);
                self.is_reading = false;
            }
            watch.is_idle = true;
        }
    }

    /// Sends their progress to the watches that accept it, would resume before `horizon`, and have reached it. Returns
    /// the lowest revision at which a watch that accepts progress would then resume.
    pub(super) fn refresh(&mut self, horizon: Revision, context: &mut Context) -> Option<Revision> {
        let may_notify = self.may_notify(context);
        let accepting = self.watches.iter_mut().filter(|(_, watch)| watch.accepts_progress(&self.head));
        let refreshed = accepting.map(|(&id, watch)| {
            // The notification is then above the watch's start and its last event, so no client repeats an event.
            if may_notify
                && watch.resumes_at < horizon
                && let position = watch.position(context)
                && position >= horizon
            {
                watch.notify(self.call, id, position, context);
                self.is_reading = false;
            }
            watch.resumes_at
        });
        refreshed.min()
    }

    /// Returns whether a round of progress notifications may be sent. One busy watch can keep the transport full,
    /// so it is enough that the caller has read since the last round.
    fn may_notify(&self, context: &mut Context) -> bool {
        self.barrier().is_none() && (self.is_reading || context.out.has_own_capacity(self.call))
    }

    /// Releases all that the stream holds in the driver and in the totals.
    pub(super) fn close(self, context: &mut Context) {
        self.creating.iter().for_each(|create| close_source(create.source, context));
        match self.task {
            Some(Task::Probe(probe)) => close_source(probe, context),
            Some(Task::Progress { .. }) => _ = context.shared.awaiting_progress.remove(&self.call),
            None => {}
        }
        self.watches.values().for_each(|watch| watch.source.close(context));
        if self.is_queued {
            context.shared.large.remove(self.call);
        }
        context.shared.unread_bytes -= self.unread_bytes;
    }
}

/// Creating and ending watches.
impl Stream {
    /// Starts or completes one request. Returns `false` if there is none that can start.
    fn start_next_request(&mut self, context: &mut Context) -> bool {
        if self.task.is_some() || !context.out.has_own_capacity(self.call) {
            return false;
        }
        let needs_probe = self.progress_requests > 0 && !self.has_suspended();
        if !self.creating.is_empty() && (needs_probe || !self.may_create_ahead(context)) {
            return false;
        }
        if needs_probe {
            self.start_probe(context);
            return true;
        }
        match self.commands.pop_front() {
            None => return false,
            Some(Command::Create(id, selection)) => self.start_create(id, selection, context),
            Some(Command::Reject(reason)) => self.reject(reason, context),
            Some(Command::Cancel(id)) => self.cancel(id, WatchResponse::default(), context),
            Some(Command::Progress) => {
                self.progress_requests = MAX_PROGRESS_REQUESTS.min(self.progress_requests + 1);
            }
        }
        true
    }

    /// Returns whether the next request may start before the earlier creates are complete. It must not be one that
    /// is responded to immediately.
    fn may_create_ahead(&self, context: &Context) -> bool {
        self.creating.len() < MAX_CREATING
            && matches!(self.commands.front(), Some(Command::Create(id, selection))
                if self.take_permits(*id, selection, context).is_ok())
    }

    /// Returns the permits for a new watch, or the reason why its create request must be rejected.
    fn take_permits(
        &self,
        id: Option<i64>,
        selection: &Selection,
        context: &Context,
    ) -> Result<Permits, String> {
        if id.is_some_and(|id| self.is_in_use(id)) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
        }
        let take =
            |quota: &Quota, amount| quota.take(self.head.caller, amount).map_err(|status| status.message);
        Ok([
            take(&context.shared.watches, 1)?,
            take(&context.shared.key_bytes, selection.filter.keys.payload_bytes())?,
        ])
    }

    fn start_create(&mut self, id: Option<i64>, selection: Selection, context: &mut Context) {
        let permits = match self.take_permits(id, &selection, context) {
            Ok(permits) => permits,
            Err(reason) => return self.reject(reason, context),
        };
        let id = id.unwrap_or_else(|| self.take_free_id());
        let source = self.open_watch(id, &selection, Revision(0), context);
        self.creating.push_back(Create { id, selection, permits, source, current: None });
    }

    fn is_in_use(&self, id: i64) -> bool {
        self.watches.contains_key(&id) || self.creating.iter().any(|create| create.id == id)
    }

    fn take_free_id(&mut self) -> i64 {
        while self.is_in_use(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Advances the oldest create request. Returns whether it has been responded to.
    fn continue_create(&mut self, context: &mut Context) -> bool {
        let Some(Create { id, selection, permits, source, current }) = self.creating.pop_front() else {
            return false;
        };
        let status = context.cluster.driver.watch_status(source);
        let revision = match (current, status.revision, status.error) {
            // If the start is compacted, `forward_changes` says so in a second response, as etcd does.
            (Some(current), _, error) if status.is_created || error.is_some() => current,
            (None, Some(current), _) if (Revision(1)..=current).contains(&selection.start) => {
                close_source(source, context);
                let source = self.open_watch(id, &selection, selection.start, context);
                self.creating.push_front(Create { id, selection, permits, source, current: Some(current) });
                return false;
            }
            (None, Some(current), _) => current,
            (None, None, Some(error)) => {
                close_source(source, context);
                match convert::status(&error) {
                    status if status.code == Code::UNAVAILABLE => self.ending = Some(Err(status)),
                    status => self.reject(status.message.into_owned(), context),
                }
                return true;
            }
            _ => {
                self.creating.push_front(Create { id, selection, permits, source, current });
                return false;
            }
        };
        let created = WatchResponse { watch_id: id, created: true, ..Default::default() };
        context.send(self.call, revision, created);
        let resumes_at = if selection.start == Revision(0) { revision } else { selection.start };
        let watch = Watch {
            selection,
            _permits: permits,
            source: Source::Open(source),
            unread_bytes: 0,
            compacted: status.oldest,
            is_idle: false,
            resumes_at,
        };
        if watch.accepts_progress(&self.head) {
            let lowest = context.shared.lowest_resume.get_or_insert(resumes_at);
            *lowest = resumes_at.min(*lowest);
        }
        self.watches.insert(id, watch);
        self.on_changes(id, context);
        true
    }

    /// Responds to a create request that has created no watch.
    fn reject(&mut self, cancel_reason: String, context: &mut Context) {
        let response = WatchResponse {
            watch_id: NO_WATCH,
            created: true,
            canceled: true,
            cancel_reason,
            ..Default::default()
        };
        context.send(self.call, context.cluster.revision(), response);
        self.end_if_json();
    }

    /// Ends a watch that the driver cannot continue.
    fn fail(&mut self, id: i64, error: &Error, context: &mut Context) {
        self.postpone_progress(context);
        let response = match (error, convert::status(error)) {
            (Error::Store(StoreError::Compacted { oldest }), _) => {
                WatchResponse { compact_revision: convert::signed(oldest.0), ..WatchResponse::default() }
            }
            // Clients resume their watches if the stream ends with this code, but not after a `canceled` response.
            (_, status) if status.code == Code::UNAVAILABLE => {
                self.ending = Some(Err(status));
                return;
            }
            (_, status) => WatchResponse { cancel_reason: status.message.into_owned(), ..Default::default() },
        };
        self.cancel(id, response, context);
        self.end_if_json();
    }

    /// Removes a watch if it exists, and sends a `canceled` response with the reason in `response`.
    fn cancel(&mut self, id: i64, response: WatchResponse, context: &mut Context) {
        let Some(watch) = self.watches.remove(&id) else { return };
        let revision = watch.position(context).max(context.cluster.revision());
        context.send(self.call, revision, WatchResponse { watch_id: id, canceled: true, ..response });
        watch.source.close(context);
        self.reopening.remove(&id);
        self.unread_bytes -= watch.unread_bytes;
        context.shared.unread_bytes -= watch.unread_bytes;
        if watch.unread_bytes > 0 || matches!(watch.source, Source::Suspended(_)) {
            self.waiting.retain(|other| *other != id);
            self.suspended.retain(|other| *other != id);
            self.awaiting_large.retain(|other| *other != id);
        }
    }

    /// Ends a JSON stream after a cancellation that its caller did not ask for. Patroni 3.0.2 and etcd3gw ignore
    /// `canceled`, and would otherwise wait forever.
    fn end_if_json(&mut self) {
        if self.head.encoding == Encoding::Json {
            self.ending.get_or_insert(Ok(()));
        }
    }

    fn open_watch(&self, id: i64, selection: &Selection, from: Revision, context: &mut Context) -> WatchId {
        let options = WatchOptions::default().with_from(from).with_previous(selection.filter.with_previous);
        self.open_source(Some(id), selection.filter.keys.clone(), options, context)
    }

    /// Opens a watch of the driver, which waits through any outage.
    fn open_source(
        &self,
        id: Option<i64>,
        keys: KeyRange,
        options: WatchOptions,
        context: &mut Context,
    ) -> WatchId {
        let driver = context.cluster.driver.on_behalf_of(self.head.identity.clone());
        let source = driver.watch(keys, options, None).expect("`Selection` limits the keys");
        context.shared.owners.insert(source, (self.call, id));
        context.shared.has_opened = true;
        source
    }
}

/// Events.
impl Stream {
    /// Sends the new changes or the error of a watch, or leaves the changes in the driver until it is their turn.
    fn on_changes(&mut self, id: i64, context: &mut Context) {
        let Some(&Watch { source: Source::Open(source), unread_bytes, .. }) = self.watches.get(&id) else {
            return;
        };
        if unread_bytes == 0 {
            let bytes = context.cluster.driver.watch_status(source).unread_bytes;
            if bytes == 0 || self.waiting.is_empty() && self.can_send(bytes, context) {
                return self.forward_changes(id, source, context);
            }
            self.waiting.push_back(id);
        }
        self.leave_unread(id, source, context);
    }

    /// Sends the changes of the watch that has waited longest. Returns `false` if there is none, or no capacity.
    fn forward_waiting(&mut self, context: &mut Context) -> bool {
        let Some(&id) = self.waiting.front() else { return false };
        if !self.can_send(self.watches[&id].unread_bytes, context) {
            return false;
        }
        self.waiting.pop_front();
        if let Source::Open(source) = self.watches[&id].source {
            let is_behind = context.shared.without_credit.contains(&source);
            self.forward_changes(id, source, context);
            // Suspended watches wait until the stream is drained, which a watch with a backlog would prevent.
            if is_behind && self.has_suspended() {
                self.suspend(id, context);
            }
        }
        true
    }

    /// Takes all changes of a watch up to the barrier, and sends them. The driver then renews the watch's credit.
    fn forward_changes(&mut self, id: i64, source: WatchId, context: &mut Context) {
        self.set_unread(id, 0, context);
        context.shared.without_credit.remove(&source);
        let mut batch = Batch::default();
        let end = loop {
            if let Some(barrier) = self.barrier()
                && let status = context.cluster.driver.watch_status(source)
                && status.unread_bytes > 0
                && status.revision >= Some(barrier)
            {
                self.deferred.push(id);
                self.send_batch(id, batch, context);
                return self.leave_unread(id, source, context);
            }
            let mut changes = match context.cluster.driver.take_changes(source) {
                Ok(Some(changes)) => changes,
                end => break end,
            };
            let Watch { selection, compacted, .. } = &self.watches[&id];
            changes.events.retain(|event| selection.filter.includes(event.kind == EventKind::Put));
            if changes.events.is_empty() || changes.revision < selection.start {
                continue;
            }
            if changes.revision == *compacted {
                changes.events.iter_mut().for_each(|event| event.previous = None);
            }
            if !batch.has_capacity_for(&changes) {
                self.send_batch(id, std::mem::take(&mut batch), context);
            }
            batch.push(changes);
        };
        self.send_batch(id, batch, context);
        if let Err(error) = end {
            self.fail(id, &error, context);
        }
    }

    fn send_batch(&mut self, id: i64, batch: Batch, context: &mut Context) {
        let Some(revision) = batch.last else { return };
        self.is_reading = true;
        let watch = self.watch_mut(id);
        (watch.is_idle, watch.resumes_at) = (false, revision.next());
        for response in batch.into_responses(id, watch.selection.may_fragment) {
            context.send(self.call, revision, response);
        }
    }

    fn can_send(&self, bytes: u64, context: &mut Context) -> bool {
        context.out.has_capacity(self.call) || bytes <= SMALL_BYTES && context.out.has_own_capacity(self.call)
    }

    /// Returns whether no changes wait, and the caller has read most of those that were sent.
    fn is_drained(&self, context: &mut Context) -> bool {
        self.waiting.is_empty() && context.out.has_own_capacity(self.call)
    }

    /// Counts the changes that a watch leaves in the driver, and suspends the watch if they exceed a limit.
    fn leave_unread(&mut self, id: i64, source: WatchId, context: &mut Context) {
        let status = context.cluster.driver.watch_status(source);
        self.set_unread(id, status.unread_bytes, context);
        let is_total_used = context.shared.unread_bytes > MAX_TOTAL_UNREAD_BYTES;
        if self.unread_bytes > if is_total_used { SMALL_BYTES } else { MAX_UNREAD_BYTES } {
            self.suspend(id, context);
        } else if !status.has_credit {
            context.shared.without_credit.insert(source);
        }
    }

    fn set_unread(&mut self, id: i64, bytes: u64, context: &mut Context) {
        let before = std::mem::replace(&mut self.watch_mut(id).unread_bytes, bytes);
        self.unread_bytes = self.unread_bytes - before + bytes;
        context.shared.unread_bytes = context.shared.unread_bytes - before + bytes;
    }

    /// Cancels the driver's watch, if there is one, until the caller has read everything else.
    pub(super) fn suspend(&mut self, id: i64, context: &mut Context) {
        if let Some(watch @ Watch { source: Source::Open(_), .. }) = self.watches.get(&id) {
            self.stop_before(id, watch.position(context).next(), context);
            self.suspended.push_back(id);
        }
    }

    fn stop_before(&mut self, id: i64, next: Revision, context: &mut Context) {
        self.postpone_progress(context);
        self.set_unread(id, 0, context);
        std::mem::replace(&mut self.watch_mut(id).source, Source::Suspended(next)).close(context);
    }

    fn has_suspended(&self) -> bool {
        !self.suspended.is_empty() || !self.awaiting_large.is_empty()
    }

    /// Suspends a watch that is receiving the large `revision`.
    pub(super) fn on_large_revision(&mut self, id: i64, revision: Revision, context: &mut Context) {
        let Some(watch @ Watch { source: Source::Open(_), .. }) = self.watches.get(&id) else { return };
        if watch.unread_bytes > 0 {
            self.suspend(id, context);
        } else if revision < watch.selection.start {
            self.stop_before(id, revision.next(), context);
            self.suspended.push_back(id);
        } else {
            self.stop_before(id, revision, context);
            self.awaiting_large.push_back(id);
        }
    }

    /// Sends its large revision to the watch that has waited longest, after the stream has left its queue. That watch
    /// is reopened once the caller has read the revision.
    pub(super) fn take_large_revision(&mut self, context: &mut Context) {
        self.is_queued = false;
        let Some(&id) = self.awaiting_large.front().filter(|_| self.is_drained(context)) else { return };
        let watch = self.watches.get_mut(&id).expect("a suspended watch exists");
        let (revision, mut filter) = (watch.position(context).next(), watch.selection.filter.clone());
        filter.with_previous &= revision != watch.compacted;
        let all = match context.shared.large.get(revision, &filter, &self.head, &mut context.cluster.driver) {
            Some(Ok(all)) => all,
            Some(Err(error)) => return self.fail(id, &error, context),
            None => {
                (self.is_queued, context.shared.has_opened) = (true, true);
                return context.shared.large.block(self.call);
            }
        };
        let events = SharedEvents { indexes: 0..all.len(), all, filter };
        let responses =
            shared_responses(id, context.cluster.header(revision), events, watch.selection.may_fragment);
        if !responses.is_empty() {
            (watch.is_idle, watch.resumes_at) = (false, revision.next());
            context.out.send_shared(self.call, responses);
        }
        watch.source = Source::Suspended(revision.next());
        self.suspended.extend(self.awaiting_large.pop_front());
    }

    fn reopen_suspended(&mut self, context: &mut Context) {
        while self.reopening.len() < MAX_REOPENING
            && self.waiting.is_empty()
            && let Some(id) = self.suspended.pop_front_if(|_| context.out.has_capacity(self.call))
        {
            let watch = &self.watches[&id];
            let source = self.open_watch(id, &watch.selection, watch.position(context).next(), context);
            context.cluster.driver.mark_watch_reopened(source);
            self.watch_mut(id).source = Source::Open(source);
            self.reopening.insert(id);
        }
    }

    fn watch_mut(&mut self, id: i64) -> &mut Watch {
        self.watches.get_mut(&id).expect("the caller has found the watch")
    }
}

/// Progress requests.
impl Stream {
    fn start_probe(&mut self, context: &mut Context) {
        // Even an empty range must be within the caller's permissions, as the start of any of its watches is.
        let key = self
            .watches
            .values()
            .next()
            .map(|watch| watch.selection.filter.keys.start.clone())
            .unwrap_or_default();
        let probe =
            self.open_source(None, KeyRange::between(key.clone(), key), WatchOptions::default(), context);
        self.task = Some(Task::Probe(probe));
    }

    fn continue_probe(&mut self, probe: WatchId, context: &mut Context) {
        let status = context.cluster.driver.watch_status(probe);
        if status.revision.is_none() && status.error.is_none() {
            self.task = Some(Task::Probe(probe));
            return;
        }
        close_source(probe, context);
        // A watch may have been sent later events since the node read its revision.
        let positions = self.watches.values().map(|watch| watch.position(context));
        let revision = status.revision.map(|current| positions.fold(current, Revision::max));
        // A client would resume a watch that starts in the future from this lower revision. etcd also does not
        // respond then.
        match revision
            .filter(|revision| self.watches.values().all(|watch| watch.selection.start <= *revision))
        {
            None => self.progress_requests -= 1,
            Some(_) if self.has_suspended() => {}
            Some(revision) => {
                context.shared.awaiting_progress.insert(self.call);
                self.continue_progress(revision, None, context);
            }
        }
    }

    fn continue_progress(&mut self, revision: Revision, asked: Option<i64>, context: &mut Context) {
        if !self.waiting.is_empty() {
            self.task = Some(Task::Progress { revision, lagging: asked });
            return;
        }
        let mut unchecked = self.watches.range(asked.unwrap_or(i64::MIN)..);
        let Some((&id, watch)) = unchecked.find(|(_, watch)| watch.position(context) < revision) else {
            context.send(self.call, revision, WatchResponse { watch_id: NO_WATCH, ..Default::default() });
            self.progress_requests -= 1;
            return self.remove_barrier(context);
        };
        // The node's response advances all watches on its connection. If it is too low, the periodic notices follow.
        if let Source::Open(source) = watch.source
            && asked != Some(id)
        {
            context.cluster.driver.request_watch_progress(source);
        }
        self.task = Some(Task::Progress { revision, lagging: Some(id) });
    }

    /// Forgets that the nodes have been asked for progress, so that the next advance asks them again.
    pub(super) fn ask_again(&mut self, _: &mut Context) {
        if let Some(Task::Progress { lagging, .. }) = &mut self.task {
            *lagging = None;
        }
    }

    /// Stops waiting for the watches to reach the barrier. The request stays unanswered, so it starts again.
    fn postpone_progress(&mut self, context: &mut Context) {
        if self.task.take_if(|task| matches!(task, Task::Progress { .. })).is_some() {
            self.remove_barrier(context);
        }
    }

    fn barrier(&self) -> Option<Revision> {
        if let Some(Task::Progress { revision, .. }) = self.task { Some(revision) } else { None }
    }

    fn remove_barrier(&mut self, context: &mut Context) {
        context.shared.awaiting_progress.remove(&self.call);
        self.waiting.extend(self.deferred.drain(..));
    }
}

impl Watch {
    fn accepts_progress(&self, head: &CallHead) -> bool {
        self.selection.with_progress || head.accepts_progress
    }

    /// Sends a progress notification. `position` must be the watch's [position](Self::position).
    fn notify(&mut self, call: CallKey, watch_id: i64, position: Revision, context: &mut Context) {
        context.send(call, position, WatchResponse { watch_id, ..WatchResponse::default() });
        self.resumes_at = self.resumes_at.max(position);
    }

    /// Returns the revision up to which all events of this watch have been sent.
    fn position(&self, context: &Context) -> Revision {
        match self.source {
            Source::Open(source) => {
                context.cluster.driver.watch_status(source).revision.expect("a created watch knows its start")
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

fn close_source(source: WatchId, context: &mut Context) {
    context.shared.owners.remove(&source);
    context.shared.without_credit.remove(&source);
    context.cluster.driver.cancel_watch(source);
}
