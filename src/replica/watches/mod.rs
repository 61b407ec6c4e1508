//! Watches: streams of the changes to a range of keys.
//!
//! # The rules of a stream
//!
//! 1. **Start.** Any node serves `Watch`. The request is a linearizable read, so it waits for a
//!    leader and can fail like a get. Its first response is either an error or `WatchCreated`,
//!    whose revision `R` includes every write acknowledged before the request. Events begin at
//!    `from`, or at `R + 1` if `from` is 0. A future `from` is allowed. If `from` is below the
//!    history, the only response is `Compacted`, unless the watch is `resumed` from an earlier
//!    stream and this node has retained the changes. For a user without the role `root`, the older
//!    part of an automatic history is always `Compacted`.
//! 2. **Events** carry the id of the `Watch` request. They are in order, unique and without gaps.
//!    `complete` says that all events up to that revision have been sent. Events above `complete`
//!    are the first part of a revision that later frames continue. A frame may have no events and
//!    only raise `complete`. The revision in a frame's header is the store's, and says nothing
//!    about the stream.
//! 3. **Credit.** Each event uses up
//!    [`Event::payload_bytes`](kvstore_protocol::client::Event::payload_bytes) of the watch's
//!    credit, and `WatchCredit` adds to it. The node begins a revision only while the credit is
//!    positive, but always finishes it, so the credit can become negative. A client returns what it
//!    has consumed, and needs no credit to receive the rest of a revision.
//! 4. **Progress.** `WatchProgress { complete }` applies to each watch of the connection whose
//!    `WatchCreated` came before it. It is the lowest progress of these watches, so it never
//!    overtakes events. It can be below the start or the last `complete` of a particular watch:
//!    clients keep the maximum, and resume at the revision after it. A connection with watches gets
//!    such a notice with id 0 every 100 ms, even if nothing has changed. One that is sent early, together
//!    with events, postpones the next by at most 50 ms more. So a longer silence means
//!    that the node or the network has failed. A `WatchProgress` request gets one response, which
//!    does not wait for credit. A watch without credit keeps these notices from advancing. The
//!    connection's idle watches then get their own progress in an empty `Events` frame after every
//!    fifth notice, or less often if there are tens of thousands of watches.
//! 5. **End.** An error with the watch's id is its last frame, and may come in the middle of a
//!    revision. `Compacted` is final. After `NoLeader` (the node is cut off or does not keep up
//!    with the leader) or `NotLeader` (it was removed), the client resumes on another node. An
//!    election alone ends no watch. A change of the users ends the watches that it forbids, before
//!    any later event.
//! 6. **Cancellation.** `CancelWatch` and `WatchCredit` get no response. They are ignored if the
//!    watch has ended or is not created yet, so a client that gives up early cancels when
//!    `WatchCreated` arrives. Frames that were sent before the node read `CancelWatch` still
//!    arrive.
//!
//! Frames about watches keep their order, but may overtake the responses to other requests.
//!
//! # How events reach the watches
//!
//! A watch is a cursor into the store's history, so a slow watch has no queue. It is in one of two
//! states:
//!
//! - *Waiting*: it has been sent everything, and is in an index of key ranges. Each new change is
//!   looked up in the index once, so a write costs nothing for the watches that it does not
//!   concern.
//! - *Behind*: it has changes to read. It gets one frame at a time, in rotation with the other
//!   watches of its connection, while the connections also rotate. It pauses while it has no credit
//!   or its connection has too much unsent output. A watch that has just been created or woken goes
//!   first, for one small frame. The history's index by key lets it skip the changes of other keys.

mod cursor;
mod index;
mod leader_check;
mod output;
mod round_robin;
mod subscriber;

use std::collections::{BTreeMap, BTreeSet};

use cursor::{Cursor, FrameSize, Position};
use index::RangeIndex;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Revision;
use kvstore_core::types::account::Usage;
use kvstore_protocol::client::users::{Author, TokenId};
use kvstore_protocol::client::{
    KEY_BYTES_PER_WATCH, KeyRange, RequestError, RequestResult, ResponseBody, StoreError,
};
use kvstore_raft::Raft;
use kvstore_store::{History, Need, Permissions, Span, StateMachine, check_not_empty};
use leader_check::LeaderCheck;
use output::{Output, STEP_WORK};
use round_robin::RoundRobin;
use subscriber::{Ending, NOTICE_INTERVAL, Subscriber};

use super::transport::{ClientConnection, Header, Transport, Waiter, at_limit};

/// The interval of the periodic work, by which a notice can be late.
const TICK: Duration = Duration::from_millis(50);
/// The units of work (see `STEP_WORK`) that one call to `deliver` spends on newly woken watches,
/// and again on watches that are behind. Each amounts to about 2,000 small frames or 2 MiB of
/// events.
const WORK: usize = 1 << 16;
/// One call to `deliver` stops looking up changes in the index after this many lookups. Waking a
/// watch counts as a lookup too.
const MAX_LOOKUPS: usize = 1 << 15;
/// The number of changes that are looked up before the watches they wake are served. A woken watch
/// examines the rest of these changes, so a larger number wastes work, while a smaller one makes
/// more frames.
const MATCH_BATCH: usize = 128;

/// A watch's connection, and the id of the request that created it.
pub(crate) type WatchId = (ClientConnection, u64);

/// The fields of a `Watch` request.
pub(super) struct NewWatch {
    pub(super) keys: KeyRange,
    pub(super) author: Author,
    pub(super) from: Revision,
    pub(super) previous: bool,
    pub(super) credit: u32,
    pub(super) resumed: bool,
    pub(super) attributed: bool,
}

/// Counts what this node has sent to watches since the process started.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatchCounters {
    /// The number of events sent.
    pub events: u64,
    /// The number of watches that the node ended, because they fell behind the history, lost their
    /// permission, or the node was cut off.
    pub ended: u64,
}

/// All watches of one node.
///
/// Invariants:
/// - A watch in `waiting` has been sent all its events before `matched`, and before its cursor's
///   position.
/// - A watch in `woken` has been sent all its events before `woken_from`. No set there is empty.
/// - A connection that has work is in `ready`, unless its output is full.
/// - `count` and `key_bytes` cover all watches in `subscribers`.
#[derive(Default)]
pub(super) struct Watches {
    subscribers: BTreeMap<ClientConnection, Subscriber>,
    waiting: RangeIndex,
    /// The position of the next change to look up in `waiting`. It is meaningless without
    /// subscribers.
    matched: Position,
    /// The watches that a change has taken out of `waiting`, but that have not been served yet.
    /// They are grouped by their keys, with the position of that change. One change can concern
    /// more watches than a turn may serve. No further change is looked up until this is empty.
    woken: BTreeMap<Span, (Position, BTreeSet<WatchId>)>,
    /// The value of `matched` before the changes that filled `woken`.
    woken_from: Position,
    ready: RoundRobin<ClientConnection>,
    /// No watch reads below this revision. It is meaningless without subscribers.
    needed: Revision,
    /// The oldest compacted revision from which a watch has read since the replica last took this
    /// value.
    pub(super) compacted_read: Option<Revision>,
    pub(super) leader_check: LeaderCheck,
    /// The revision of the users against which all watches have been checked while authentication
    /// was on.
    checked_users: Option<u64>,
    next_tick: Instant,
    next_leader_check: Instant,
    max_watches: usize,
    count: Usage,
    key_bytes: Usage,
    pub(super) counters: WatchCounters,
}

// Requests and connections.
impl Watches {
    pub(super) fn new(max_watches: usize) -> Self {
        Self { max_watches, ..Self::default() }
    }

    fn max_key_bytes(&self) -> usize {
        self.max_watches.saturating_mul(KEY_BYTES_PER_WATCH)
    }

    /// Starts a watch whose request has already waited in the queue of reads. The caller must send
    /// `WatchCreated` before the next call to `deliver`.
    pub(super) fn start(
        &mut self,
        waiter: Waiter,
        NewWatch { keys, author, from, previous, credit, resumed, attributed }: NewWatch,
        state: &StateMachine,
    ) -> RequestResult {
        let history = state.changes();
        let Waiter { client, account, request, .. } = waiter;
        // If a watch with this id exists, end it. The error carries the same id, so the client
        // takes it as that watch's last frame.
        if self.cancel(client, request) {
            return Err(RequestError::Malformed(format!(
                "request id {request} already belongs to a watch on this connection; use a new id"
            )));
        }
        check_not_empty(&keys).map_err(RequestError::Store)?;
        let from = if from == Revision(0) { Position::end_of(history).revision } else { from };
        // The previous pairs of a revision are older than that revision.
        let visible = if previous {
            state.first_visible_change(&author)
        } else {
            state.hidden_before(&author)
        };
        if from < visible {
            let oldest = visible.max(history.watchable());
            return Err(RequestError::Store(StoreError::Compacted { oldest }));
        }
        if from < history.watchable() && !(resumed && history.retains(from)) {
            return Err(compacted(history));
        }
        let keys = Span::of(&keys);
        if !self.count.allows(account, 1, self.max_watches)
            || !self.key_bytes.allows(account, keys.bytes(), self.max_key_bytes())
        {
            // A resumed watch must survive a failover, so it gets an error that its client retries.
            // A new watch gets a final error.
            return Err(if resumed {
                at_limit("watches", "this node has too many watches")
            } else {
                RequestError::Store(StoreError::TooManyWatches { limit: self.max_watches as u64 })
            });
        }
        self.count.add(account, 1);
        self.key_bytes.add(account, keys.bytes());
        // Also reset `matched` if it is beyond the history. Repairing a quarantined node can lower
        // the revision while ended watches still wait here for a connection whose output is full.
        if self.is_empty() || self.matched > Position::end_of(history) {
            self.matched = Position::end_of(history);
            self.needed = self.matched.revision;
        }
        self.needed = self.needed.min(from);
        let cursor = Cursor {
            keys,
            account,
            author,
            next: Position::start_of(from),
            first_recent: history.first_recent(),
            with_previous: previous,
            is_attributed: attributed,
            credit: credit.into(),
            last_sent: Revision(0),
        };
        let subscriber = self.subscribers.entry(client).or_insert_with(|| Subscriber::new(client));
        subscriber.insert(request, cursor);
        self.ready.insert(client);
        Ok(())
    }

    /// Removes a watch without notifying its client. Returns whether it existed.
    pub(super) fn cancel(&mut self, client: ClientConnection, id: u64) -> bool {
        let Some(subscriber) = self.subscribers.get_mut(&client) else { return false };
        let Some(cursor) = subscriber.remove(id) else { return false };
        self.waiting.remove(&cursor.keys, &(client, id));
        if let Some((_, ids)) = self.woken.get_mut(&cursor.keys)
            && ids.remove(&(client, id))
            && ids.is_empty()
        {
            self.woken.remove(&cursor.keys);
        }
        self.count.remove(cursor.account, 1);
        self.key_bytes.remove(cursor.account, cursor.keys.bytes());
        self.ready.insert(client);
        true
    }

    pub(super) fn add_credit(&mut self, client: ClientConnection, id: u64, bytes: u32) {
        self.schedule(client, |subscriber| subscriber.add_credit(id, bytes));
    }

    /// Queues a progress request. Returns `false` if the connection has no watches, in which case
    /// the caller responds.
    pub(super) fn request_progress(&mut self, waiter: Waiter) -> bool {
        self.schedule(waiter.client, |subscriber| subscriber.request_progress(waiter.request))
    }

    /// Resumes the watches of a connection whose output was full.
    pub(super) fn on_client_drained(&mut self, client: ClientConnection) {
        self.schedule(client, |_| {});
    }

    pub(super) fn on_client_gone(&mut self, client: ClientConnection) {
        self.schedule(client, |subscriber| subscriber.end(Ending::Closed));
    }

    /// Makes `deliver` end all watches with `error`.
    pub(super) fn end_all(&mut self, error: &RequestError) {
        for (client, subscriber) in &mut self.subscribers {
            subscriber.end(Ending::Failed(error.clone()));
            self.ready.insert(*client);
        }
    }

    /// Applies `change` to a connection's subscriber, and queues the connection for `deliver`.
    /// Returns `false` if the connection has no subscriber.
    fn schedule(&mut self, client: ClientConnection, change: impl FnOnce(&mut Subscriber)) -> bool {
        let Some(subscriber) = self.subscribers.get_mut(&client) else { return false };
        change(subscriber);
        self.ready.insert(client);
        true
    }
}

// Events from the rest of the replica, and queries.
impl Watches {
    pub(super) fn is_empty(&self) -> bool {
        self.subscribers.is_empty()
    }

    /// Returns whether `deliver` has work.
    pub(super) fn has_work(&self, history: &History) -> bool {
        !self.is_empty()
            && (!self.ready.is_empty() || self.idle_position() < Position::end_of(history))
    }

    /// Returns the position before which every watch that is not behind has been sent all its
    /// events.
    fn idle_position(&self) -> Position {
        // Repairing a quarantined node can lower `matched` below `woken_from`.
        if self.woken.is_empty() { self.matched } else { self.woken_from.min(self.matched) }
    }

    /// Returns when `tick` is next due, or `None` if there are neither watches nor retained
    /// changes.
    pub(super) fn deadline(&self, history: &History) -> Option<Instant> {
        (!self.is_empty() || history.retained_bytes() > 0).then_some(self.next_tick)
    }

    /// Returns a revision below which no watch will read, or `None` if there are no watches.
    pub(super) fn oldest_needed(&self) -> Option<Revision> {
        (!self.is_empty()).then_some(self.needed)
    }

    /// Returns the token of each watch that has one.
    pub(super) fn tokens(&self) -> impl Iterator<Item = TokenId> {
        self.cursors().filter_map(|(_, cursor)| {
            if let Author::Token(token) = cursor.author { Some(token) } else { None }
        })
    }

    /// Returns the author of a watch and the first key of its range, or `None` if the watch has
    /// ended.
    pub(super) fn get(&self, (client, id): WatchId) -> Option<(&Author, &[u8])> {
        let (_, cursor) = self.subscribers.get(&client)?.cursors_in(id..=id).next()?;
        Some((&cursor.author, &cursor.keys.start))
    }

    /// Returns the id, the author and the first key of each watch whose id is above `last`, in the
    /// order of their ids. Returns all watches if `last` is `None`.
    pub(super) fn after(
        &self,
        last: Option<WatchId>,
    ) -> impl Iterator<Item = (WatchId, (&Author, &[u8]))> {
        let (first_client, first_id) = last.unwrap_or_default();
        let cursors = self.subscribers.range(first_client..).flat_map(move |(client, watches)| {
            watches.cursors_in(if *client == first_client { first_id.. } else { 0.. })
        });
        let later = cursors.filter(move |(id, _)| Some(*id) != last);
        later.map(|(id, cursor)| (id, (&cursor.author, &cursor.keys.start[..])))
    }

    fn cursors(&self) -> impl Iterator<Item = (WatchId, &Cursor)> {
        self.subscribers.values().flat_map(Subscriber::cursors)
    }

    /// Does the periodic work: checks that this node still receives commits, finds the slowest
    /// watch, and makes the progress notices due.
    pub(super) fn tick(&mut self, now: Instant, history: &History, raft: &mut Raft) {
        if self.deadline(history).is_none_or(|deadline| now < deadline) {
            return;
        }
        self.next_tick = now + TICK;
        if self.next_leader_check <= now && !self.is_empty() {
            self.next_leader_check = now + NOTICE_INTERVAL;
            if self.leader_check.has_failed(now, raft) {
                self.end_all(&RequestError::NoLeader);
            }
        }
        let idle = self.idle_position();
        let positions = self.subscribers.values().map(|subscriber| subscriber.progress(idle));
        self.needed = positions.fold(idle, Position::min).revision;
        for (client, subscriber) in &mut self.subscribers {
            subscriber.tick(now, |revision| !history.retains(revision));
            if subscriber.has_work() {
                self.ready.insert(*client);
            }
        }
    }

    /// Returns the name, current usage and maximum of each limit on watches.
    pub(super) fn limits(&self) -> [(&'static str, usize, usize); 2] {
        [
            ("watches", self.count.total(), self.max_watches),
            ("watch_key_bytes", self.key_bytes.total(), self.max_key_bytes()),
        ]
    }
}

// Delivery.
impl Watches {
    /// Ends the watches whose users no longer have permission for them, if the users have changed.
    /// Call it before `deliver`.
    pub(super) fn end_forbidden(
        &mut self,
        state: &StateMachine,
        header: Header,
        transport: &mut dyn Transport,
    ) {
        let revision = state.users().revision();
        if !state.users().is_enabled() || self.checked_users.replace(revision) == Some(revision) {
            return;
        }
        let forbidden = Vec::from_iter(self.cursors().filter_map(|(id, cursor)| {
            let check = |user: &Permissions| {
                user.check_read(&cursor.keys.to_range())?;
                let visible = cursor.first_recent.min(state.hidden_before(&cursor.author));
                if cursor.next.revision < visible { Err(Need::Root) } else { Ok(()) }
            };
            let error = ResponseBody::Error(state.require(&cursor.author, check).err()?.into());
            Some((id, state.explain(&cursor.author, check).map_or(error, ResponseBody::Denied)))
        }));
        let mut out = Output::new(transport, header);
        for ((client, id), rejection) in forbidden {
            self.cancel(client, id);
            out.stream(client, id, rejection);
        }
        self.counters.ended += out.errors;
    }

    /// Sends a limited amount of events, progress notices and errors, and flushes `transport`.
    pub(super) fn deliver(
        &mut self,
        history: &History,
        header: Header,
        transport: &mut dyn Transport,
    ) {
        if !self.has_work(history) {
            return;
        }
        let mut out = Output::new(transport, header);
        let mut lookups = 0;
        while lookups < MAX_LOOKUPS {
            if let Some((client, id)) = self.take_woken() {
                lookups += 1;
                // Once the budget of work is used up, only schedule the woken watches but keep
                // looking up changes, so that busy watches do not delay quiet ones.
                if out.work < WORK && out.may_stream(client) {
                    self.serve_watch(client, id, FrameSize::Full, history, &mut out);
                    let subscriber = self.subscribers.get_mut(&client);
                    if subscriber.is_some_and(|it| it.hasten_notice(self.next_tick)) {
                        self.ready.insert(client);
                    }
                } else {
                    self.schedule(client, |subscriber| subscriber.set_fresh(id));
                }
            } else if self.matched < Position::end_of(history) {
                self.match_changes(history, &mut lookups);
            } else {
                break;
            }
        }
        let limit = out.work + WORK;
        while out.work < limit
            && let Some(client) = self.ready.pop()
        {
            self.serve_connection(client, history, &mut out);
        }
        self.counters.events += out.events;
        self.counters.ended += out.errors;
        transport.flush();
    }

    /// Looks up the next few changes, and moves the watches that they concern from the index to
    /// `woken`, which must be empty.
    fn match_changes(&mut self, history: &History, lookups: &mut usize) {
        if !history.retains(self.matched.revision) {
            return self.skip_lost_changes(history);
        }
        self.woken_from = self.matched;
        for (count, (position, change)) in self.matched.changes(history).enumerate() {
            self.matched = position;
            if count == MATCH_BATCH || *lookups >= MAX_LOOKUPS {
                return;
            }
            *lookups += 1;
            // Wake all watches of a change in one go. If this were interrupted, the watches already
            // woken could be back in the index before the next attempt, which would then get no
            // further.
            while let Some((keys, ids)) = self.waiting.take_containing(change.key()) {
                *lookups += 1;
                self.woken.insert(keys, (position, ids));
            }
        }
        self.matched = Position::end_of(history);
    }

    /// Removes a watch from `woken`, and moves its cursor to the change that concerns it.
    fn take_woken(&mut self) -> Option<WatchId> {
        let mut entry = self.woken.first_entry()?;
        let (position, ids) = entry.get_mut();
        let (client, id) = ids.pop_first().expect("no set of woken watches is empty");
        let cursor = subscriber_of(&mut self.subscribers, client).cursor(id);
        cursor.next = cursor.next.max(*position);
        if ids.is_empty() {
            entry.remove();
        }
        Some((client, id))
    }

    /// Moves past changes that were dropped before they were matched, as happens when a snapshot is
    /// installed. They may have concerned any waiting watch, so all of those are woken. They then
    /// end as compacted, unless they start after the lost changes.
    fn skip_lost_changes(&mut self, history: &History) {
        self.waiting = RangeIndex::default();
        for (client, subscriber) in &mut self.subscribers {
            subscriber.wake_all(self.matched);
            self.ready.insert(*client);
        }
        self.matched = Position::start_of(history.watchable());
    }

    /// Serves or ends one watch of a connection, and sends the connection's progress if that is
    /// due.
    fn serve_connection(&mut self, client: ClientConnection, history: &History, out: &mut Output) {
        out.work += STEP_WORK;
        let subscriber = subscriber_of(&mut self.subscribers, client);
        let ending = subscriber.ending.clone();
        if !matches!(ending, Some(Ending::Closed)) && !out.may_stream(client) {
            return;
        }
        match (subscriber.next_runnable(), ending) {
            (None, _) => {}
            (Some((id, size)), None) => self.serve_watch(client, id, size, history, out),
            (Some((id, _)), Some(Ending::Closed)) => {
                self.cancel(client, id);
            }
            (Some((id, _)), Some(Ending::Failed(error))) => self.fail(client, id, error, out),
        }
        let idle = self.idle_position();
        let subscriber = subscriber_of(&mut self.subscribers, client);
        subscriber.send_progress(idle, idle == Position::end_of(history), out);
        if subscriber.is_empty() {
            self.subscribers.remove(&client);
            self.ready.remove(client);
        } else if subscriber.has_work() {
            self.ready.insert(client);
        }
    }

    /// Sends at most one frame to a watch that the caller has just taken out of the waiting or
    /// behind state. Then puts the watch back in one of these states, or ends it.
    fn serve_watch(
        &mut self,
        client: ClientConnection,
        id: u64,
        size: FrameSize,
        history: &History,
        out: &mut Output,
    ) {
        let subscriber = subscriber_of(&mut self.subscribers, client);
        let cursor = subscriber.cursor(id);
        // A watch reads to the end of a revision before it waits again, so that it can report it as
        // complete.
        let end = self.matched.rounded_up();
        let mut needs_credit = false;
        if cursor.next < end {
            let start = cursor.next;
            if !history.retains(start.revision) {
                return self.fail(client, id, compacted(history), out);
            }
            let read = cursor.read(history, end, size);
            if start.revision < history.watchable() && cursor.next > start {
                self.compacted_read = Some(
                    self.compacted_read.map_or(start.revision, |other| other.min(start.revision)),
                );
            }
            needs_credit = read.needs_credit;
            out.work += read.examined;
            if let Some(frame) = read.frame {
                out.stream(client, id, frame);
            }
        } else {
            // The watch was woken in vain, for example because it starts in the future. That takes
            // time too.
            out.work += STEP_WORK;
        }
        if cursor.next >= end {
            self.waiting.insert(&cursor.keys, (client, id));
        } else {
            self.schedule(client, |subscriber| subscriber.set_behind(id, !needs_credit));
        }
    }

    fn fail(&mut self, client: ClientConnection, id: u64, error: RequestError, out: &mut Output) {
        self.cancel(client, id);
        out.stream(client, id, ResponseBody::Error(error));
    }
}

fn subscriber_of(
    subscribers: &mut BTreeMap<ClientConnection, Subscriber>,
    client: ClientConnection,
) -> &mut Subscriber {
    subscribers.get_mut(&client).expect("a subscriber is removed only when nothing refers to it")
}

fn compacted(history: &History) -> RequestError {
    RequestError::Store(StoreError::Compacted { oldest: history.watchable() })
}

impl Watches {
    /// Counts the watches of all connections.
    pub(super) fn count_open(&self) -> usize {
        self.subscribers.values().map(Subscriber::len).sum()
    }
}
