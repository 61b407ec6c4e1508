//! Connects the dispatcher's watches to its calls and connections.

use kvstore_core::time::Instant;
use kvstore_core::types::Revision;
use kvstore_protocol::client::users::Requester;
use kvstore_protocol::client::{KeyRange, RequestBody, RequestError, Response, ResponseBody};

use super::call::CallId;
use super::{Action, Changes, Dispatcher, LinkId, WatchId, WatchOptions, WatchStatus};
use crate::core::error::Error;
use crate::core::watches::StreamId;

/// A watch makes one call at a time, and all of them use the watch's number as their id.
impl From<WatchId> for CallId {
    fn from(watch: WatchId) -> Self {
        CallId(watch.0)
    }
}

/// Watches. The methods that take a [`WatchId`] panic if that watch has been cancelled.
impl Dispatcher {
    /// Opens a watch, which lasts until [`cancel_watch`](Self::cancel_watch). It fails if no node
    /// has created it by `create_by`. After that, or without that limit, it resumes through any
    /// outage, unless the cluster is [replaced](Error::ClusterReplaced).
    pub fn watch(
        &mut self,
        keys: KeyRange,
        options: WatchOptions,
        create_by: Option<Instant>,
    ) -> WatchId {
        let watch = WatchId(self.calls.take_id().0);
        self.watches.open(watch, keys, options, create_by);
        watch
    }

    /// Requests every stream of a watch that has just been opened on behalf of `caller`.
    pub fn forward_watch(&mut self, watch: WatchId, caller: Requester) {
        self.watches.set_caller(watch, caller);
    }

    /// Declares that a watch that has just been opened continues a cancelled one. If a node has too
    /// many watches, it then keeps trying, as after a failover, and does not fail.
    pub fn mark_watch_reopened(&mut self, watch: WatchId) {
        self.watches.mark_reopened(watch);
    }

    /// Returns a watch that has been created, has failed, has had its progress request answered, or
    /// has further changes. Changes that are not taken are not reported again.
    pub fn next_updated_watch(&mut self) -> Option<WatchId> {
        self.watches.next_updated()
    }

    /// Takes the watch's next revision, if one has arrived whole. This lets the node send more, so
    /// call [`pull`](Self::pull) afterwards if [`has_watch_requests`](Self::has_watch_requests) is
    /// true.
    ///
    /// A watch whose changes are not taken buffers about 1 MiB, plus at most one revision. It
    /// delays no events, but other watches may report progress 500 ms late.
    ///
    /// # Errors
    /// Returns the error that ended the watch, once all earlier revisions have been taken.
    pub fn take_changes(&mut self, watch: WatchId) -> Result<Option<Changes>, Error> {
        self.watches.take(watch)
    }

    /// Returns each watch that has received only a part of a revision, with that revision and the
    /// bytes of all events that the watch buffers. A consumer with many watches can use it to avoid
    /// receiving a large revision many times.
    pub fn partial_revisions(&self) -> impl Iterator<Item = (WatchId, Revision, u64)> {
        self.watches.partial()
    }

    /// Returns whether a watch has a request to send, such as credit for its node.
    #[must_use]
    pub fn has_watch_requests(&self) -> bool {
        self.watches.has_requests()
    }

    /// Returns the position and state of a watch. The position of an idle watch rises about every
    /// 100 ms, without the watch being reported as updated.
    #[must_use]
    pub fn watch_status(&self, watch: WatchId) -> WatchStatus {
        self.watches.status(watch)
    }

    /// Returns the revision before which the history has been dropped or lies in the older half of
    /// its size limit, or 0 before the first progress notice. Nodes report it only while a watch is
    /// open. A consumer that keeps a watch's position outside this process should store it again
    /// once it is below this revision.
    #[must_use]
    pub fn watch_horizon(&self) -> Revision {
        self.watches.horizon()
    }

    /// Asks the watch's node up to which revision it has sent all events. The watch is reported as
    /// updated when the response arrives.
    pub fn request_watch_progress(&mut self, watch: WatchId) {
        self.watches.request_progress(watch);
    }

    /// Ends a watch, and discards the changes that have not been taken.
    pub fn cancel_watch(&mut self, watch: WatchId) {
        self.cancel(watch.into());
        self.watches.close(watch);
    }

    /// Moves watches away from silent nodes, queues their requests, and starts the calls that are
    /// due.
    pub(super) fn advance_watches(&mut self, now: Instant) {
        while let Some(link) = self.watches.take_silent_link(now) {
            self.known.on_unresponsive(link, now);
        }
        while let Some((watch, link, body)) = self.watches.next_request() {
            let is_progress = body == RequestBody::WatchProgress;
            let request = self.send_untracked(link, body);
            if is_progress {
                self.watches.on_progress_requested(watch, link, request);
            }
        }
        while let Some((watch, body, deadline)) = self.watches.next_call(now) {
            self.begin_as(watch.into(), now, deadline, body);
            self.forward(watch.into(), self.watches.caller(watch));
        }
    }

    /// Returns the watch that made `call`, if any.
    pub(super) fn watch_of(&self, call: CallId) -> Option<WatchId> {
        Some(WatchId(call.0)).filter(|watch| self.watches.contains(*watch))
    }

    /// Handles a frame from node `index` that no call is waiting for.
    pub(super) fn on_stream_frame(
        &mut self,
        now: Instant,
        index: usize,
        link: LinkId,
        response: Response,
    ) {
        let stream = StreamId { link, request: response.id };
        match &response.body {
            // Another attempt has created the watch's stream first, or the watch was cancelled
            // meanwhile.
            ResponseBody::WatchCreated { .. } => {
                _ = self.send_untracked(link, RequestBody::CancelWatch { watch: response.id })
            }
            // A node that has been removed may name a leader that joined after this client
            // connected.
            ResponseBody::Error(RequestError::NotLeader { term, leader })
                if self.watches.has_stream(stream)
                    && self.known.on_not_leader(index, *term, leader.clone()) =>
            {
                self.on_new_leader();
            }
            _ => {}
        }
        if self.watches.on_frame(stream, response.body) {
            self.known.on_unresponsive(link, now);
        }
    }

    /// Queues a request that belongs to no call, and returns its id.
    fn send_untracked(&mut self, link: LinkId, body: RequestBody) -> u64 {
        let request = self.untracked_request(body);
        let id = request.id;
        self.link_actions.push_back(Action::Send { link, request });
        id
    }
}
