//! Connects the dispatcher's watches to its calls and connections.

use kvstore_core::time::Instant;
use kvstore_protocol::client::{KeyRange, RequestBody, RequestError, Response, ResponseBody};

use super::call::CallId;
use super::{Action, DEFAULT_TIMEOUT, Dispatcher, LinkId, WatchId, WatchOptions};
use crate::core::watches::StreamId;

/// A watch makes one call at a time, and all of them use the watch's number as their id.
impl From<WatchId> for CallId {
    fn from(watch: WatchId) -> Self {
        CallId(watch.0)
    }
}

impl Dispatcher {
    /// Opens a watch, which lasts until [`cancel_watch`](Self::cancel_watch). It fails if no node
    /// has created it by `create_by`. After that, or without that limit, it resumes through any
    /// outage, unless the cluster is [replaced](crate::Error::ClusterReplaced).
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

    /// Ends a watch, and discards the changes that have not been taken.
    pub fn cancel_watch(&mut self, watch: WatchId) {
        self.cancel(watch.into());
        self.watches.close(watch);
    }

    /// Moves watches away from unresponsive nodes, queues the watches' requests, and starts their
    /// calls that are due.
    pub(super) fn advance_watches(&mut self, now: Instant) {
        while let Some(link) = self.watches.take_silent_link(now) {
            self.known.on_unresponsive(link, now);
        }
        while let Some((link, body)) = self.watches.next_request(self.next_request) {
            self.send_untracked(link, body);
        }
        while let Some((watch, body, deadline)) = self.watches.next_call(now) {
            self.begin_as(watch.into(), now, deadline.unwrap_or(now + DEFAULT_TIMEOUT), body);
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
                self.send_untracked(link, RequestBody::CancelWatch { watch: response.id });
            }
            ResponseBody::Events { .. }
            | ResponseBody::AttributedEvents { .. }
            | ResponseBody::WatchProgress { .. } => {
                self.watched_index = self.watched_index.max(response.index);
                if matches!(response.body, ResponseBody::WatchProgress { .. }) {
                    self.keep_lookout(now);
                }
            }
            &ResponseBody::NewLeader(leader) => {
                return self.on_announcement(now, response.term, leader);
            }
            ResponseBody::ReportWanted => {
                self.report_request.get_or_insert(link);
                return;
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

    /// Queues a request that belongs to no call. It takes the id `next_request`.
    pub(super) fn send_untracked(&mut self, link: LinkId, body: RequestBody) {
        // A node treats a connection as spare only while `AnnounceLeaders` is its last request.
        if let Some(index) = self.known.by_link(link) {
            self.known.nodes[index].is_lookout = body == RequestBody::AnnounceLeaders;
        }
        let request = self.untracked_request(body);
        self.link_actions.push_back(Action::Send { link, request });
    }
}
