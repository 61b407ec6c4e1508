//! The watches of one connection, and its progress notices.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Revision;
use kvstore_protocol::client::{RequestError, ResponseBody};

use super::cursor::{Cursor, FrameSize, Position};
use super::output::Output;
use super::round_robin::RoundRobin;
use crate::replica::transport::ClientConnection;

/// The interval between a connection's progress notices.
pub(super) const NOTICE_INTERVAL: Duration = Duration::from_millis(100);
/// A progress notice covers all watches of a connection, so one lagging watch keeps it from
/// advancing. After this many notices have been held back, the node does a *sweep*: it sends each
/// idle watch its own progress. Otherwise a failover could make those watches resume from a
/// compacted revision.
const NOTICES_PER_SWEEP: usize = 5;
/// A connection waits at least one notice between sweeps for each this many watches that it has.
/// Otherwise one stalled watch would keep the node and the client busy with the empty frames of the
/// others.
const SWEPT_PER_NOTICE: usize = 4096;
/// The number of watches that one step of a sweep visits (see `NOTICES_PER_SWEEP`).
const SWEEP_STEP: usize = 64;
/// After this many watches in a row have been served from `Subscriber::fresh`, one from
/// `Subscriber::runnable` is served.
const MAX_FRESH_TURNS: u32 = 64;

/// Why all watches of a connection are ending.
#[derive(Clone)]
pub(super) enum Ending {
    /// The connection is closed.
    Closed,
    /// The node cannot serve them any longer. Each of them gets this error.
    Failed(RequestError),
}

/// The watches of one connection, by the id of the request that created them.
///
/// Invariants:
/// - A watch is either *waiting*, or *behind*. A waiting watch is in the node's index, or has just
///   been woken from it. A watch that is behind is listed in `behind` with its cursor's position.
/// - A watch that is behind is in either `fresh` or `runnable`, unless it needs credit.
#[derive(Default)]
pub(super) struct Subscriber {
    client: ClientConnection,
    /// The cursors are boxed because the map allocates space for several even if there is only one.
    cursors: BTreeMap<u64, Box<Cursor>>,
    behind: BTreeSet<(Position, u64)>,
    /// The watches that have not been served since they were created or woken. They go first, but
    /// only for a small frame. Otherwise they would wait for a round of all other watches, which
    /// takes long if hundreds of those replay large values.
    fresh: RoundRobin<u64>,
    fresh_turns: u32,
    runnable: RoundRobin<u64>,
    pub(super) ending: Option<Ending>,
    is_notice_due: bool,
    /// The first tick from this time on makes a notice due.
    notice_at: Instant,
    /// The ids of the progress requests that have no response yet.
    progress_requests: Vec<u64>,
    /// The number of consecutive notices that were held back by a watch that is behind.
    late_notices: usize,
    /// The lowest id that the current sweep over the idle watches has not visited.
    sweep_from: Option<u64>,
}

impl Subscriber {
    /// Returns the connection, the id and the cursor of each watch.
    pub(super) fn cursors(&self) -> impl Iterator<Item = ((ClientConnection, u64), &Cursor)> {
        self.cursors_in(..)
    }

    /// Works like [`cursors`](Self::cursors), for the watches with these `ids`.
    pub(super) fn cursors_in(
        &self,
        ids: impl RangeBounds<u64>,
    ) -> impl Iterator<Item = ((ClientConnection, u64), &Cursor)> {
        self.cursors.range(ids).map(|(id, cursor)| ((self.client, *id), &**cursor))
    }

    pub(super) fn new(client: ClientConnection) -> Self {
        Self { client, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cursors.is_empty()
    }

    /// Begins to end all watches. Thousands of them take several turns, so they are removed one at
    /// a time.
    pub(super) fn end(&mut self, ending: Ending) {
        if !matches!(self.ending, Some(Ending::Closed)) {
            self.ending = Some(ending);
        }
    }

    /// Returns whether there is anything to send or to remove.
    pub(super) fn has_work(&self) -> bool {
        self.has_runnable()
            || self.ending.is_some()
            || self.is_notice_due
            || !self.progress_requests.is_empty()
            || self.sweep_from.is_some()
    }

    fn has_runnable(&self) -> bool {
        !self.fresh.is_empty() || !self.runnable.is_empty()
    }

    /// Adds a watch, which starts out behind.
    pub(super) fn insert(&mut self, id: u64, cursor: Cursor) {
        self.cursors.insert(id, Box::new(cursor));
        self.set_fresh(id);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Box<Cursor>> {
        let cursor = self.cursors.remove(&id)?;
        self.behind.remove(&(cursor.next, id));
        self.fresh.remove(id);
        self.runnable.remove(id);
        Some(cursor)
    }

    pub(super) fn add_credit(&mut self, id: u64, bytes: u32) {
        let Some(cursor) = self.cursors.get_mut(&id) else { return };
        cursor.credit = cursor.credit.saturating_add(bytes.into());
        if self.behind.contains(&(cursor.next, id)) && !self.fresh.contains(id) {
            self.runnable.insert(id);
        }
    }

    /// Returns the cursor of a watch that the caller has taken from the index or from
    /// [`Self::next_runnable`]. The caller must then return the watch to the index, call
    /// [`Self::set_behind`] or remove it.
    pub(super) fn cursor(&mut self, id: u64) -> &mut Cursor {
        self.cursors.get_mut(&id).expect("a watch leaves the index when it is removed")
    }

    pub(super) fn set_behind(&mut self, id: u64, is_runnable: bool) {
        self.behind.insert((self.cursors[&id].next, id));
        if is_runnable {
            self.runnable.insert(id);
        }
    }

    /// Like [`Self::set_behind`], for a watch that has just been created or woken.
    pub(super) fn set_fresh(&mut self, id: u64) {
        self.set_behind(id, false);
        self.fresh.insert(id);
    }

    /// Makes all waiting watches runnable from `matched`, after the caller has emptied the index.
    pub(super) fn wake_all(&mut self, matched: Position) {
        for (id, cursor) in &mut self.cursors {
            if !self.behind.contains(&(cursor.next, *id)) {
                cursor.next = cursor.next.max(matched);
                self.behind.insert((cursor.next, *id));
                self.runnable.insert(*id);
            }
        }
    }

    /// Returns the watch to serve next or, if all watches are ending, the watch to end next.
    pub(super) fn next_runnable(&mut self) -> Option<(u64, FrameSize)> {
        if self.ending.is_some() {
            return Some((*self.cursors.keys().next()?, FrameSize::Full));
        }
        let is_fresh = !self.fresh.is_empty()
            && (self.fresh_turns < MAX_FRESH_TURNS || self.runnable.is_empty());
        self.fresh_turns = if is_fresh { MAX_FRESH_TURNS.min(self.fresh_turns + 1) } else { 0 };
        let id = if is_fresh { self.fresh.pop() } else { self.runnable.pop() }?;
        self.behind.remove(&(self.cursors[&id].next, id));
        Some((id, if is_fresh && self.has_runnable() { FrameSize::Small } else { FrameSize::Full }))
    }

    /// Returns the position before which all watches have been sent all their events. `matched` is
    /// that position for the waiting watches.
    pub(super) fn progress(&self, matched: Position) -> Position {
        self.behind.first().map_or(matched, |(position, _)| matched.min(*position))
    }

    pub(super) fn request_progress(&mut self, request: u64) {
        self.progress_requests.push(request);
    }

    /// Makes a notice due now, so that it shares a packet with the events that were just sent. That
    /// happens at most once before `next_tick`. Returns whether it did.
    pub(super) fn hasten_notice(&mut self, next_tick: Instant) -> bool {
        let is_first = self.notice_at < next_tick + NOTICE_INTERVAL;
        if is_first {
            (self.is_notice_due, self.notice_at) = (true, next_tick + NOTICE_INTERVAL);
        }
        is_first
    }

    /// Makes a progress notice due if it is time. Also schedules the watches for whose next revision `is_lost`
    /// returns `true`, so that they end even if they never get more credit.
    pub(super) fn tick(&mut self, now: Instant, is_lost: impl Fn(Revision) -> bool) {
        if self.notice_at <= now {
            (self.is_notice_due, self.notice_at) = (true, now + NOTICE_INTERVAL);
        }
        for (_, id) in self.behind.iter().take_while(|(position, _)| is_lost(position.revision)) {
            self.fresh.remove(*id);
            self.runnable.insert(*id);
        }
    }

    /// Sends the progress notice if it is due, and responds to progress requests.
    ///
    /// `is_current` says whether `matched` is the end of the history. A progress request waits
    /// until that holds and no watch is runnable, so that it usually reports the current revision.
    /// It never waits longer than until the next notice.
    pub(super) fn send_progress(&mut self, matched: Position, is_current: bool, out: &mut Output) {
        let complete = self.progress(matched).complete();
        if self.is_notice_due || self.is_empty() || is_current && !self.has_runnable() {
            for request in std::mem::take(&mut self.progress_requests) {
                out.reply(self.client, request, ResponseBody::WatchProgress { complete });
            }
        }
        if std::mem::take(&mut self.is_notice_due) && !self.is_empty() {
            out.stream(self.client, 0, ResponseBody::WatchProgress { complete });
            self.late_notices =
                if complete < matched.complete() { self.late_notices + 1 } else { 0 };
            if self.late_notices >= NOTICES_PER_SWEEP.max(self.len() / SWEPT_PER_NOTICE) {
                self.late_notices = 0;
                self.sweep_from.get_or_insert(0);
            }
        }
        let Some(from) = self.sweep_from else { return };
        let mut cursors = self.cursors.range(from..);
        for (id, cursor) in cursors.by_ref().take(SWEEP_STEP) {
            if cursor.next < matched && !self.behind.contains(&(cursor.next, *id)) {
                let complete = matched.complete();
                out.stream(self.client, *id, ResponseBody::Events { events: Vec::new(), complete });
            }
        }
        self.sweep_from = cursors.next().map(|(id, _)| *id);
    }
}

impl Subscriber {
    /// Returns the number of watches.
    pub(super) fn len(&self) -> usize {
        self.cursors.len()
    }
}
