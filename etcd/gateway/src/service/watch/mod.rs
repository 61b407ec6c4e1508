//! The Watch service.
//!
//! A *stream* is one call, and carries any number of watches. Each of them reads from a *feed*: a
//! watch that the gateway holds on a node, and that identical watches [share](feeds). The gateway's
//! client resumes its watches on another node after a failure, so a failover is invisible here.
//!
//! # Revisions in headers
//!
//! A client that reconnects resumes after the last revision that it saw in an event or a header. A
//! header that is too high therefore loses events, and one that is too low repeats them.
//! `stream::progress` describes how the response to a progress request, which applies to all
//! watches of its stream, avoids both.
//!
//! A watch gets a response without events only if it has asked for progress. Some programs, such as
//! Casbin's watcher, read the first event of every response.
//!
//! # Slow readers
//!
//! A watch takes changes only while the transport has capacity. Those of a slow caller stay in the
//! gateway's client, which then grants the node no further *credit* (permission to send more
//! bytes). The node stops sending, and the store's history holds the rest. If a faster watch shares
//! the feed, the changes wait in the feed instead.
//!
//! Credit belongs to one watch and cannot be taken back. So in three cases a watch is also
//! *suspended*: it leaves its feed, and opens a new one from the same revision once the caller has
//! read everything.
//!
//! - The unread changes of its stream or of all streams exceed their limit. Each of thousands of
//!   watches could otherwise use its full credit of 1 MiB.
//! - It has no credit, and another stream waits for progress. A node reports the progress of a
//!   connection's slowest watch, and that of each other watch only twice per second.
//! - It is receiving a large revision, which credit does not interrupt. [`large`] holds that once
//!   for all watches.

mod command;
mod events;
mod feeds;
mod large;
mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kvstore_client::Revision;
use kvstore_client::nonblocking::{Instant, WatchStatus};
use kvstore_client::unstable::dispatcher::Dispatcher;

use self::feeds::{Feeds, ReaderId};
use self::large::LargeRevisions;
use self::stream::Stream;
use super::cluster::Cluster;
use super::{CHECK_INTERVAL, ServiceConfig, Turn};
use crate::api::{Request, Status, WatchResponse};
use crate::call::{CallKey, Input, Output};
use crate::pool::Pool;
use crate::shares::{Limit, Limits, Quota};

/// The most watches whose new changes one turn of the loop handles. One event can concern a million
/// watches, which must not delay the other calls.
const UPDATES_PER_TURN: usize = 2048;

/// All watch streams. A turn visits only the streams for which something has happened.
///
/// Invariant: every call in `requiring_leader` and `shared` is in `streams`.
pub(super) struct Watches {
    streams: BTreeMap<CallKey, Stream>,
    /// The streams that end if the cluster has no leader.
    requiring_leader: BTreeSet<CallKey>,
    shared: Shared,
    next_check: Instant,
    /// How often an idle watch with `progress_notify` is sent its progress.
    notify_interval: Duration,
    next_notify: Instant,
}

/// The indexes and totals that all streams update.
struct Shared {
    feeds: Feeds,
    /// The streams whose progress response is waiting for a watch to catch up.
    awaiting_progress: BTreeSet<CallKey>,
    limits: Limits,
    watches: Quota,
    key_bytes: Quota,
    large: LargeRevisions,
    /// The bytes of changes that wait for slow watches, in all loops together.
    unread_pool: Pool,
    /// The watches to which the node has stopped sending, because their credit is used up.
    without_credit: BTreeSet<ReaderId>,
    /// The last stream in this turn whose progress request had to wait for the nodes.
    asking_nodes: Option<CallKey>,
}

/// What a stream needs besides its own state.
struct Context<'a> {
    cluster: &'a mut Cluster,
    out: &'a mut dyn Output,
    shared: &'a mut Shared,
}

impl Shared {
    fn context<'a>(&'a mut self, turn: &'a mut Turn) -> Context<'a> {
        Context { cluster: turn.cluster, out: turn.out, shared: self }
    }
}

impl Context<'_> {
    /// Sends `response`, with `revision` in its header.
    fn send(&mut self, call: CallKey, revision: Revision, response: WatchResponse) {
        let header = self.cluster.header(revision);
        self.out.send(call, WatchResponse { header, ..response }.into());
    }

    /// Returns the position and state of `reader`.
    fn status(&self, reader: ReaderId) -> WatchStatus {
        self.shared.feeds.status(reader, &self.cluster.driver.dispatcher)
    }

    /// Returns the loop's `Feeds`, and the `Dispatcher` that holds their watches on the nodes.
    fn feeds(&mut self) -> (&mut Feeds, &mut Dispatcher) {
        (&mut self.shared.feeds, &mut self.cluster.driver.dispatcher)
    }
}

impl Watches {
    pub(super) fn new(
        now: Instant,
        ServiceConfig { limits, tuning, .. }: &ServiceConfig,
        cluster: &Cluster,
    ) -> Self {
        let copies = Arc::clone(&cluster.known().copies);
        Self {
            streams: BTreeMap::new(),
            requiring_leader: BTreeSet::new(),
            shared: Shared {
                feeds: Feeds::default(),
                awaiting_progress: BTreeSet::new(),
                limits: limits.clone(),
                watches: limits.quota(Limit::Watches),
                key_bytes: limits.quota(Limit::WatchKeyBytes),
                large: LargeRevisions::new(limits.get(Limit::EventBytes), &limits.pools, copies),
                unread_pool: limits.pools.join("unread changes"),
                without_credit: BTreeSet::new(),
                asking_nodes: None,
            },
            next_check: now,
            notify_interval: tuning.progress_interval,
            next_notify: now + tuning.progress_interval,
        }
    }

    /// Handles an input of a watch stream.
    pub(super) fn on_input(&mut self, call: CallKey, input: Input, turn: &mut Turn) {
        match input {
            Input::Opened(head) => {
                if head.requires_leader {
                    self.requiring_leader.insert(call);
                }
                self.streams.insert(call, Stream::new(call, head));
            }
            Input::Request(Request::Watch(request)) => {
                self.serve(call, turn, |stream, _| stream.on_request(request));
            }
            Input::Request(_) => {
                unreachable!("the transport decodes a request by the method of its call")
            }
            // The watches continue after the caller has stopped sending, because a JSON caller
            // always ends its requests before it reads.
            Input::RequestsEnded => {}
            Input::Writable => self.serve(call, turn, |_, _| {}),
            Input::Cancelled => self.remove(call, turn),
        }
    }

    /// Sends the changes that have arrived from the nodes since the last turn, and does the
    /// periodic work. Returns when the next turn is due.
    pub(super) fn turn(&mut self, turn: &mut Turn) -> Instant {
        let now = turn.now;
        let mut checks_progress = self.next_check <= now;
        while let Some(source) = turn.cluster.driver.dispatcher.watches.next_updated() {
            if self.shared.large.is_fetch(source) {
                self.shared.large.on_updated(source, &mut turn.cluster.driver);
            } else if !self.shared.feeds.on_updated(source, &turn.cluster.driver.dispatcher) {
                checks_progress = true;
            }
        }
        for _ in 0..UPDATES_PER_TURN {
            let Some((call, id)) = self.shared.feeds.next_updated() else { break };
            self.serve(call, turn, |stream, context| stream.on_updated(id, context));
        }
        let receivers = self.shared.large.find_receivers(&turn.cluster.driver, &self.shared.limits);
        for (source, revision) in receivers {
            for reader in self.shared.feeds.idle_readers(source, UPDATES_PER_TURN) {
                if let Some((call, Some(id))) = self.shared.feeds.owner(reader) {
                    self.serve(call, turn, |stream, context| {
                        stream.on_large_revision(id, revision, context)
                    });
                }
            }
        }
        // Measuring a response visits all of its events, so a turn does that for only one stream.
        if let Some(call) = self.shared.large.next_ready() {
            self.serve(call, turn, Stream::take_large_revision);
        }
        if checks_progress {
            for call in self.shared.awaiting_progress.clone() {
                self.serve(call, turn, |_, _| {});
            }
        }
        if self.next_check <= now {
            self.next_check = now + CHECK_INTERVAL;
            self.shared.large.drop_unused(now);
            if turn.cluster.is_leaderless(now) {
                while let Some(&call) = self.requiring_leader.first() {
                    self.end(call, Err(Status::NO_LEADER), turn);
                }
            }
        }
        self.unblock_progress(turn);
        self.shared.unread_pool.set(self.shared.feeds.unread_bytes as usize);
        if self.next_notify <= now {
            self.next_notify = now + self.notify_interval;
            let context = &mut self.shared.context(turn);
            for stream in self.streams.values_mut() {
                stream.notify_idle_watches(context);
            }
        }
        let awaits_line = self.shared.large.update_line();
        if !self.shared.feeds.updated.is_empty() || self.shared.large.next_ready().is_some() {
            now
        } else if awaits_line && let Some(at) = self.shared.limits.pools.next_check(now) {
            at
        } else if self.requiring_leader.is_empty()
            && self.shared.awaiting_progress.is_empty()
            && self.shared.large.is_empty()
        {
            self.next_notify
        } else {
            self.next_notify.min(self.next_check)
        }
    }

    /// Suspends the watches whose node has stopped sending because their changes are unread, if
    /// they would delay the progress request of another stream.
    fn unblock_progress(&mut self, turn: &mut Turn) {
        let Some(asking) = self.shared.asking_nodes.take() else { return };
        let mut has_suspended = false;
        for reader in self.shared.without_credit.clone() {
            if let Some((call, Some(id))) = self.shared.feeds.owner(reader)
                && call != asking
            {
                self.serve(call, turn, |stream, context| stream.suspend(id, context));
                has_suspended = true;
            }
        }
        // Ask for progress again, because a node may already have responded with the low revision
        // of a watch that is now suspended.
        if has_suspended {
            for call in self.shared.awaiting_progress.clone() {
                self.serve(call, turn, Stream::ask_again);
            }
        }
    }

    /// Ends all streams with `status`.
    pub(super) fn end_all(&mut self, status: Status, turn: &mut Turn) {
        while let Some((&call, _)) = self.streams.first_key_value() {
            self.end(call, Err(status.clone()), turn);
        }
        self.shared.large.cancel_fetch(&mut turn.cluster.driver);
        debug_assert_eq!(self.shared.feeds.unread_bytes, 0);
    }

    /// Returns the number of watches in all loops.
    pub(super) fn watch_count(&self) -> usize {
        self.shared.watches.used()
    }

    /// Returns the start of the keys of the watch `id` on the stream `call`, unless it has ended.
    pub(super) fn first_key(&self, call: CallKey, id: i64) -> Option<&[u8]> {
        self.streams.get(&call)?.first_keys(id..=id).next().map(|(_, key)| key)
    }

    /// Returns the call, the id and the first watched key of each watch that comes after `last`, in
    /// order. If `last` is `None`, returns all watches.
    pub(super) fn after(
        &self,
        last: Option<(CallKey, i64)>,
    ) -> impl Iterator<Item = ((CallKey, i64), &[u8])> {
        let (first_call, first_id) = last.unwrap_or((CallKey::default(), i64::MIN));
        let watches = self.streams.range(first_call..).flat_map(move |(call, stream)| {
            let ids = if *call == first_call { first_id.. } else { i64::MIN.. };
            stream.first_keys(ids).map(|(id, key)| ((*call, id), key))
        });
        watches.filter(move |(watch, _)| Some(*watch) != last)
    }

    pub(super) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    pub(super) fn contains(&self, call: CallKey) -> bool {
        self.streams.contains_key(&call)
    }

    /// Applies `change` to a stream, unless it has ended, and then lets the stream do all that it
    /// can.
    fn serve(
        &mut self,
        call: CallKey,
        turn: &mut Turn,
        change: impl FnOnce(&mut Stream, &mut Context),
    ) {
        let Some(stream) = self.streams.get_mut(&call) else { return };
        let context = &mut self.shared.context(turn);
        change(stream, context);
        if let Some(result) = stream.advance(context) {
            self.end(call, result, turn);
        }
    }

    fn end(&mut self, call: CallKey, result: Result<(), Status>, turn: &mut Turn) {
        self.remove(call, turn);
        turn.out.finish(call, result);
    }

    fn remove(&mut self, call: CallKey, turn: &mut Turn) {
        self.requiring_leader.remove(&call);
        if let Some(stream) = self.streams.remove(&call) {
            stream.close(&mut self.shared.context(turn));
        }
    }
}
