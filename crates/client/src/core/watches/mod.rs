//! Watches that survive the failure of their node, without any I/O.
//!
//! A *watch* is what the caller sees: one sequence of whole revisions. A *stream* is one node's
//! part of it, started by a `Watch` request. That request is an ordinary call, so the dispatcher
//! chooses the node and retries. When a stream ends, the next one starts after the last revision
//! that was received whole, which leaves no gap and no duplicate.
//!
//! | event | reaction |
//! |---|---|
//! | the connection breaks | resume immediately |
//! | the node sends nothing for [`SILENCE_LIMIT`] | cancel its streams, and resume on another node |
//! | the node has left a call unanswered, and a new leader is elected | the same |
//! | the node is announced to be replaced as leader, and does not respond within the hedge delay | the same |
//! | the node ends the stream because it is cut off or removed | resume on another node |
//! | no node creates the stream | keep trying, however long the outage lasts |
//! | another cluster has replaced the dispatcher's cluster | fail |
//! | the new node no longer has the next revision | fail, after the consumer has taken the earlier ones |
//! | the store is below a revision that the watch has passed | the same, because the cluster was rolled back |

mod cursor;
mod notices;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Revision;
use kvstore_protocol::client::users::Requester;
use kvstore_protocol::client::{KeyRange, RequestBody, RequestError, ResponseBody, StoreError};
use litemap::LiteMap;
use rustc_hash::FxHashMap;

pub use self::cursor::{Changes, WatchOptions};
use self::cursor::{Cursor, EventsError};
use self::notices::Notices;
use super::denial::Explanation;
use super::error::{Error, Rejection, Result};
use super::known_nodes::LinkId;

/// How long a connection with streams may be silent before its node counts as frozen or
/// unreachable. A healthy node sends a progress notice every 100 ms.
const SILENCE_LIMIT: Duration = Duration::from_millis(300);
/// The maximum number of concurrent calls that create streams for watches without a deadline. A
/// node stops reading from a connection at 1,024 unanswered requests, so more would only block
/// other calls. They would also time out and be repeated, so that resuming many watches would take
/// more than linear time.
const MAX_CALLS: usize = 512;
/// The minimum time between two calls of one watch, so that nodes that end every stream cause no
/// busy loop.
const RESUME_INTERVAL: Duration = Duration::from_millis(10);

/// Identifies a watch within its dispatcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchId(pub u64);

/// Identifies a stream by its connection and the id of the request that created it.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamId {
    pub(super) link: LinkId,
    pub(super) request: u64,
}

/// The state of one watch. Invariant: a watch with an `error` has no `stream`. If it has neither, a
/// call to create a stream is due or in progress.
#[derive(Debug)]
struct Watch {
    cursor: Cursor,
    /// The stream that delivers the next events.
    stream: Option<StreamId>,
    /// The error that has ended the watch.
    error: Option<Box<Error>>,
    /// The identity on whose behalf every stream is requested, if any.
    caller: Requester,
    /// The time by which the first stream must be created. `None` once it has been, or if there is
    /// no limit.
    create_by: Option<Instant>,
    /// The oldest revision in the history when the first stream was created, or `None` until then.
    oldest: Option<Revision>,
    /// Whether the watch continues one that its consumer has cancelled.
    is_reopened: bool,
    /// How many progress notices the stream's connection had received when the stream was created.
    notices_before: u64,
    /// The earliest time for the watch's next call to create a stream.
    next_call: Instant,
    /// Whether the caller has asked for progress and no node has responded yet.
    awaits_progress: bool,
}

/// The streams of one connection.
#[derive(Debug, Default)]
struct LinkStreams {
    by_request: BTreeMap<u64, WatchId>,
    /// When the watches move to another node, unless something arrives before.
    leaves_at: Instant,
    notices: Notices,
    /// The watches that have received only part of a revision, with the bytes that they buffer. A
    /// progress notice updates only these, since it may complete that revision. The other watches
    /// look up the notices when they need their position.
    partial: BTreeMap<WatchId, u64>,
}

/// All watches of a dispatcher.
///
/// Invariant: `links` lists exactly the watches that have a stream, and has no empty entry.
#[derive(Debug, Default)]
pub struct Watches {
    all: FxHashMap<WatchId, Box<Watch>>,
    links: LiteMap<LinkId, LinkStreams>,
    /// The new watches that must be created by a deadline. Their calls start immediately.
    urgent: BTreeSet<WatchId>,
    /// The other watches that need a call, with the time at which it may start.
    due: BTreeSet<(Instant, WatchId)>,
    /// When the latest call was started. A new watch is due from then, so that a flood of new
    /// watches cannot overtake those that must be resumed.
    latest_call: Instant,
    /// The watches whose calls count against [`MAX_CALLS`].
    calling: BTreeSet<WatchId>,
    /// The unanswered progress requests, by the connection and the request's id.
    progress_requests: BTreeMap<(LinkId, u64), WatchId>,
    /// Credit, cancellations and progress requests that the dispatcher must send.
    outbox: VecDeque<(WatchId, LinkId, RequestBody)>,
    /// The watches that have something new for their consumer.
    updated: BTreeSet<WatchId>,
    /// Whether the only node is in this process. A stream is then kept even if nothing arrives for
    /// [`SILENCE_LIMIT`].
    pub(super) is_node_local: bool,
}

/// The methods for the consumer of the changes. Those that take a [`WatchId`] panic if that watch
/// has been cancelled.
impl Watches {
    pub(super) fn open(
        &mut self,
        id: WatchId,
        keys: KeyRange,
        options: WatchOptions,
        create_by: Option<Instant>,
    ) {
        let watch = Watch {
            cursor: Cursor::new(keys, options),
            stream: None,
            error: None,
            caller: Requester::default(),
            create_by,
            oldest: None,
            is_reopened: false,
            notices_before: 0,
            next_call: self.latest_call,
            awaits_progress: false,
        };
        self.all.insert(id, Box::new(watch));
        if create_by.is_some() {
            self.urgent.insert(id);
        } else {
            self.resume(id);
        }
    }

    /// Makes the watch request all of its streams on behalf of `caller`. Call this right after
    /// opening the watch.
    pub fn set_caller(&mut self, id: WatchId, caller: Requester) {
        self.get_mut(id).caller = caller;
    }

    /// Declares that a watch that has just been opened continues a cancelled one. If a node rejects
    /// it for having too many watches, the watch then keeps trying, as after a failover, instead of
    /// failing.
    pub fn mark_reopened(&mut self, id: WatchId) {
        self.get_mut(id).is_reopened = true;
        self.mark_start_reached(id);
    }

    /// Declares that a node has reported the revision before the start of a watch that has just
    /// been opened. The watch then notices a rollback even before it has a stream.
    pub(crate) fn mark_start_reached(&mut self, id: WatchId) {
        self.get_mut(id).cursor.on_start_reached();
    }

    /// Declares that the watch's consumer has read the store at `revision`, so that the watch also
    /// ends if the store is rolled back to before that.
    pub(crate) fn mark_read(&mut self, id: WatchId, revision: Revision) {
        self.get_mut(id).cursor.on_read(revision);
    }

    pub(super) fn close(&mut self, id: WatchId) {
        self.cancel_stream(id);
        self.updated.remove(&id);
        self.urgent.remove(&id);
        self.calling.remove(&id);
        if let Some(watch) = self.all.remove(&id) {
            self.due.remove(&(watch.next_call, id));
        }
    }

    /// Takes the watch's next revision, if one has arrived whole. This lets the node send more, so
    /// call [`pull`](super::dispatcher::Dispatcher::pull) afterwards if
    /// [`has_requests`](Self::has_requests) is true.
    ///
    /// A watch whose changes are not taken buffers about 1 MiB, plus at most one revision. It does
    /// not delay the events of other watches. But they may report progress 500 ms late, or later if
    /// there are tens of thousands of watches.
    ///
    /// # Errors
    /// Returns the error that ended the watch, once all earlier revisions have been taken.
    pub fn take_changes(&mut self, id: WatchId) -> Result<Option<Changes>> {
        let watch = self.get_mut(id);
        let changes = watch.cursor.take();
        if let (None, Some(error)) = (&changes, watch.error.as_deref()) {
            return Err(error.clone());
        }
        if watch.cursor.partial().is_some() {
            self.update_partial(id);
        }
        self.grant(id);
        Ok(changes)
    }

    /// Asks the watch's node up to which revision it has sent all events. `next_updated` returns
    /// the watch when the response arrives.
    pub fn request_progress(&mut self, id: WatchId) {
        let watch = self.get_mut(id);
        watch.awaits_progress = true;
        if let Some(stream) = watch.stream {
            self.outbox.push_back((id, stream.link, RequestBody::WatchProgress));
        }
    }

    /// Returns the position and state of a watch. The position of an idle watch rises about every
    /// 100 ms, without `next_updated` returning the watch.
    #[must_use]
    pub fn status(&self, id: WatchId) -> WatchStatus {
        let watch = &self.all[&id];
        let has_unread = watch.cursor.peek().is_some();
        let noticed = if has_unread { None } else { self.noticed(id) };
        WatchStatus {
            revision: watch.cursor.taken_up_to().max(noticed),
            unread_bytes: if has_unread { watch.cursor.buffered_bytes } else { 0 },
            has_credit: watch.cursor.has_credit(),
            is_created: watch.oldest.is_some(),
            oldest: watch.oldest.unwrap_or_default(),
            is_connected: watch.stream.is_some(),
            awaits_progress: watch.awaits_progress,
            error: watch.error.as_deref().cloned(),
        }
    }

    /// Returns each watch that has received only a part of a revision, with the bytes of all events
    /// that it buffers. A consumer with many watches can use it to avoid receiving a large revision
    /// many times.
    pub fn partial_bytes(&self) -> impl Iterator<Item = (WatchId, u64)> {
        self.links.values().flat_map(|streams| &streams.partial).map(|(id, bytes)| (*id, *bytes))
    }

    /// Returns the part of a revision that a watch has received, or `None` if it has only whole
    /// ones.
    #[must_use]
    pub fn partial_changes(&self, id: WatchId) -> Option<&Changes> {
        self.all[&id].cursor.partial()
    }

    /// Returns a watch that has been created, has failed, has had its progress request answered, or
    /// has further changes. Changes that are not taken are not reported again.
    pub fn next_updated(&mut self) -> Option<WatchId> {
        self.updated.pop_first()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }
}

/// The state of a watch, as its consumer sees it.
#[derive(Debug)]
pub struct WatchStatus {
    /// The revision up to which the consumer has taken all changes. `None` if the watch starts at
    /// the current revision and no node has said yet which one that is.
    pub revision: Option<Revision>,
    /// The [`payload_bytes`](kvstore_protocol::client::Event::payload_bytes) of the buffered
    /// events, or 0 if no whole revision is ready to be taken.
    pub unread_bytes: u64,
    /// Whether the node may begin another revision before the consumer takes any.
    pub has_credit: bool,
    /// Whether a node has created the watch. This stays true while the watch moves to another node.
    pub is_created: bool,
    /// The oldest revision in the history when the watch was created, or 0 until then.
    pub oldest: Revision,
    /// Whether a node is serving the watch. This is false during a failover or an outage.
    pub is_connected: bool,
    /// Whether a progress request is still unanswered.
    pub awaits_progress: bool,
    /// The error that ended the watch. Earlier changes may still be waiting to be taken.
    pub error: Option<Error>,
}

/// The methods for the dispatcher.
impl Watches {
    /// Returns a watch that needs a new stream, with the request and its deadline, if it has one.
    pub(super) fn next_call(
        &mut self,
        now: Instant,
    ) -> Option<(WatchId, RequestBody, Option<Instant>)> {
        if now < self.next_call_at() {
            return None;
        }
        let id = self.urgent.pop_first().or_else(|| {
            let (_, id) = self.due.pop_first()?;
            self.calling.insert(id);
            Some(id)
        })?;
        self.latest_call = now;
        let watch = self.get_mut(id);
        watch.next_call = now + RESUME_INTERVAL;
        let request = watch.cursor.restart(watch.oldest.is_some() || watch.is_reopened);
        Some((id, request, watch.create_by))
    }

    /// Returns when the next call to create a stream may start. The end of another such call can
    /// make that time earlier.
    fn next_call_at(&self) -> Instant {
        match self.due.first() {
            _ if !self.urgent.is_empty() => Instant::ZERO,
            Some((at, _)) if self.calling.len() < MAX_CALLS => *at,
            _ => Instant::MAX,
        }
    }

    /// Records that a node has rejected an attempt of the watch's call as busy. The call continues,
    /// but no longer counts against `MAX_CALLS`. It must not delay other watches, because the node
    /// may still have capacity for their callers.
    pub(super) fn on_busy(&mut self, id: WatchId) {
        self.calling.remove(&id);
    }

    /// Returns the next request to send outside a call, with its connection. The dispatcher must
    /// send it under the id `request`.
    pub(super) fn next_request(&mut self, request: u64) -> Option<(LinkId, RequestBody)> {
        let (id, link, body) = self.outbox.pop_front()?;
        if body == RequestBody::WatchProgress {
            self.progress_requests.insert((link, request), id);
        }
        Some((link, body))
    }

    pub(super) fn caller(&self, id: WatchId) -> Requester {
        self.all[&id].caller.clone()
    }

    /// Returns whether a watch has a request to send: credit for its node, or its first call.
    #[must_use]
    pub fn has_requests(&self) -> bool {
        !self.outbox.is_empty() || self.next_call_at() <= self.latest_call
    }

    pub(crate) fn contains(&self, id: WatchId) -> bool {
        self.all.contains_key(&id)
    }

    pub(super) fn has_stream(&self, stream: StreamId) -> bool {
        self.owner_of(stream).is_some()
    }

    /// Returns when [`next_call`](Self::next_call) or [`take_silent_link`](Self::take_silent_link)
    /// may next have something to return.
    pub(super) fn next_due(&self) -> Instant {
        let silences = self.links.values().map(|streams| self.leaves_at(streams));
        silences.fold(self.next_call_at(), Instant::min)
    }

    /// Returns when the watches will move to another node if nothing more arrives on the connection
    /// of `streams`.
    fn leaves_at(&self, streams: &LinkStreams) -> Instant {
        if self.is_node_local { Instant::MAX } else { streams.leaves_at }
    }

    /// Moves all watches away from a connection that has been silent for too long, and returns it.
    pub(super) fn take_silent_link(&mut self, now: Instant) -> Option<LinkId> {
        let (&link, _) = self.links.iter().find(|(_, streams)| self.leaves_at(streams) <= now)?;
        self.leave(link);
        Some(link)
    }

    /// Makes the watches leave `link` unless something arrives on it by `deadline`. Returns whether it has
    /// any.
    pub(super) fn leave_by(&mut self, link: LinkId, deadline: Instant) -> bool {
        let Some(streams) = self.links.get_mut(&link) else { return false };
        streams.leaves_at = streams.leaves_at.min(deadline);
        true
    }

    pub(super) fn has_streams_on(&self, link: LinkId) -> bool {
        self.links.contains_key(&link)
    }

    /// Returns the oldest connection that has streams, unless its node is in this process.
    pub(super) fn first_remote_link(&self) -> Option<LinkId> {
        self.links.first().map(|(link, _)| *link).filter(|_| !self.is_node_local)
    }

    /// Moves all watches on `link` to another node.
    pub(super) fn leave(&mut self, link: LinkId) {
        for id in self.watches_on(link) {
            self.cancel_stream(id);
            self.resume(id);
        }
    }

    /// Records that the watch's call created `stream`, when the history reached from `oldest` to
    /// `revision`.
    pub(super) fn on_created(
        &mut self,
        now: Instant,
        id: WatchId,
        stream: StreamId,
        revision: Revision,
        oldest: Revision,
    ) {
        self.calling.remove(&id);
        let empty = LinkStreams { leaves_at: now + SILENCE_LIMIT, ..LinkStreams::default() };
        let streams = self.links.entry(stream.link).or_insert(empty);
        streams.by_request.insert(stream.request, id);
        let notices_before = streams.notices.count;
        let watch = self.get_mut(id);
        // A resumed watch is a linearizable read, so even a follower that lags reports every
        // revision that any node has reported before, unless the cluster has lost it.
        let is_rolled_back = watch.cursor.is_rolled_back(revision);
        watch.cursor.on_created(revision);
        watch.oldest.get_or_insert(oldest);
        watch.stream = Some(stream);
        watch.notices_before = notices_before;
        watch.create_by = None;
        if is_rolled_back {
            self.cancel_stream(id);
            return self.fail(id, Error::Store(StoreError::Compacted { oldest }));
        }
        if watch.awaits_progress {
            self.request_progress(id);
        }
        self.updated.insert(id);
        self.grant(id);
    }

    /// Records that the watch's call failed.
    pub(super) fn on_call_failed(&mut self, id: WatchId, error: Error) {
        self.calling.remove(&id);
        if error.is_transient() && self.get_mut(id).create_by.is_none() {
            self.resume(id);
        } else {
            self.fail(id, error);
        }
    }

    /// Records that bytes arrived on `link`. Part of a frame counts too, as a large one may take
    /// long.
    pub(super) fn on_heard(&mut self, now: Instant, link: LinkId) {
        if let Some(streams) = self.links.get_mut(&link) {
            streams.leaves_at = now + SILENCE_LIMIT;
        }
    }

    pub(super) fn on_link_lost(&mut self, link: LinkId) {
        self.outbox.retain(|(_, to, _)| *to != link);
        self.progress_requests.retain(|(to, _), _| *to != link);
        for id in self.watches_on(link) {
            self.apply_notices(id);
            self.resume(id);
        }
        self.links.remove(&link);
    }

    /// Handles a frame that belongs to no call. Returns `true` if a stream has ended because its
    /// node cannot serve it, so that the dispatcher should prefer other nodes.
    pub(super) fn on_frame(&mut self, stream: StreamId, body: ResponseBody) -> bool {
        if let ResponseBody::WatchProgress { complete, .. } = body {
            self.on_progress(stream, complete);
            return false;
        }
        let Some(id) = self.owner_of(stream) else { return false };
        self.apply_notices(id);
        let (body, attributions) = match body {
            ResponseBody::AttributedEvents { events, complete, attributions } => {
                (ResponseBody::Events { events, complete }, attributions)
            }
            other => (other, Vec::new()),
        };
        let failure = match body {
            ResponseBody::Events { events, complete } => {
                match self.get_mut(id).cursor.on_events(events, attributions) {
                    Ok(()) => {
                        self.advance(id, complete);
                        return false;
                    }
                    Err(EventsError::TooLarge(message)) => Some(Rejection::TooLarge.error(message)),
                    Err(EventsError::OutOfOrder) => None,
                }
            }
            ResponseBody::Denied(why) => Some(Rejection::Denied.error(why)),
            ResponseBody::Error(RequestError::Store(error)) => {
                Some(Explanation::default().add_to(Error::Store(error)))
            }
            _ => None,
        };
        self.cancel_stream(id);
        let is_node_at_fault = failure.is_none();
        match failure {
            // The call that resumes the watch logs in again, or fails.
            Some(Error::Store(StoreError::Auth(error))) if error.needs_login() => self.resume(id),
            Some(error) => self.fail(id, error),
            None => self.resume(id),
        }
        is_node_at_fault
    }

    fn on_progress(&mut self, stream: StreamId, complete: Revision) {
        let requester = self.progress_requests.remove(&(stream.link, stream.request));
        let Some(streams) = self.links.get_mut(&stream.link) else { return };
        streams.notices.push(complete);
        for id in Vec::from_iter(streams.partial.keys().copied()) {
            self.advance(id, complete);
        }
        if let Some(id) = requester.filter(|id| self.link_of(*id) == Some(stream.link)) {
            self.advance(id, complete);
            self.get_mut(id).awaits_progress = false;
            self.updated.insert(id);
        }
    }

    /// Returns the highest revision among the progress notices that apply to the watch's current
    /// stream.
    fn noticed(&self, id: WatchId) -> Option<Revision> {
        self.links.get(&self.link_of(id)?)?.notices.highest_after(self.all[&id].notices_before)
    }

    fn apply_notices(&mut self, id: WatchId) {
        if let Some(complete) = self.noticed(id) {
            self.advance(id, complete);
        }
    }

    /// Records that the watch's stream has delivered all events up to `complete`.
    fn advance(&mut self, id: WatchId, complete: Revision) {
        let cursor = &mut self.get_mut(id).cursor;
        cursor.on_complete(complete);
        if cursor.peek().is_some() {
            self.updated.insert(id);
        }
        self.update_partial(id);
    }

    /// Records whether the watch holds part of a revision from its current stream, if it has one.
    fn update_partial(&mut self, id: WatchId) {
        let Watch { cursor, stream: Some(stream), .. } = &*self.all[&id] else { return };
        let streams = self.links.get_mut(&stream.link);
        let partial = &mut streams.expect("every stream is listed under its link").partial;
        if cursor.partial().is_some() {
            partial.insert(id, cursor.buffered_bytes);
        } else {
            partial.remove(&id);
        }
    }

    fn grant(&mut self, id: WatchId) {
        let watch = self.get_mut(id);
        if let Some(StreamId { link, request }) = watch.stream
            && let Some(bytes) = watch.cursor.grant()
        {
            self.outbox.push_back((id, link, RequestBody::WatchCredit { watch: request, bytes }));
        }
    }

    /// Forgets the watch's stream, if it has one, and asks the node to end it.
    fn cancel_stream(&mut self, id: WatchId) {
        self.apply_notices(id);
        let stream = self.all.get_mut(&id).and_then(|watch| watch.stream.take());
        let Some(StreamId { link, request }) = stream else { return };
        self.outbox.push_back((id, link, RequestBody::CancelWatch { watch: request }));
        let streams = self.links.get_mut(&link).expect("every stream is listed under its link");
        streams.by_request.remove(&request);
        streams.partial.remove(&id);
        if streams.by_request.is_empty() {
            self.links.remove(&link);
        }
    }

    fn resume(&mut self, id: WatchId) {
        let watch = self.get_mut(id);
        watch.stream = None;
        let at = watch.next_call;
        self.due.insert((at, id));
    }

    fn fail(&mut self, id: WatchId, error: Error) {
        self.get_mut(id).error = Some(Box::new(error));
        self.updated.insert(id);
    }

    fn link_of(&self, id: WatchId) -> Option<LinkId> {
        Some(self.all.get(&id)?.stream?.link)
    }

    fn watches_on(&self, link: LinkId) -> Vec<WatchId> {
        let Some(streams) = self.links.get(&link) else { return Vec::new() };
        streams.by_request.values().copied().collect()
    }

    fn owner_of(&self, stream: StreamId) -> Option<WatchId> {
        self.links.get(&stream.link)?.by_request.get(&stream.request).copied()
    }

    fn get_mut(&mut self, id: WatchId) -> &mut Watch {
        self.all.get_mut(&id).expect("the watch is open")
    }
}

#[cfg(test)]
mod tests;
