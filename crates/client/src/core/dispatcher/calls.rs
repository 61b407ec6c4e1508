//! The calls in progress, indexed so that an event visits only the calls that it concerns.

use std::collections::BTreeSet;

use kvstore_core::time::Instant;
use rustc_hash::FxHashMap;

use super::call::{CallId, Pending};

/// When a call must be advanced again.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wake {
    pub(super) at: Instant,
    /// Whether to advance the call earlier if a dial ends or a connection is lost.
    pub(super) on_link_change: bool,
}

impl Wake {
    pub(super) const NOW: Wake = Wake { at: Instant::ZERO, on_link_change: false };
}

/// The calls in progress. To advance a call, take it out and put it back.
///
/// Invariant: `timers` has exactly one item per call, and `link_waiters` has the calls that wake on
/// a link change. Both match the call's `Wake`.
#[derive(Debug, Default)]
pub(super) struct Calls {
    calls: FxHashMap<CallId, (Wake, Box<Pending>)>,
    timers: BTreeSet<(Instant, CallId)>,
    link_waiters: BTreeSet<CallId>,
    last_id: u64,
}

impl Calls {
    /// Returns an unused id.
    pub(super) fn take_id(&mut self) -> CallId {
        self.last_id += 1;
        CallId(self.last_id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) fn get(&self, id: CallId) -> Option<&Pending> {
        self.calls.get(&id).map(|(_, pending)| &**pending)
    }

    /// Returns a call for modification. The change must not affect when the call is due.
    pub(super) fn get_mut(&mut self, id: CallId) -> Option<&mut Pending> {
        self.calls.get_mut(&id).map(|(_, pending)| &mut **pending)
    }

    /// Adds a new call, which is due immediately.
    pub(super) fn begin(&mut self, pending: Pending) {
        self.put(Box::new(pending), Wake::NOW);
    }

    pub(super) fn put(&mut self, pending: Box<Pending>, wake: Wake) {
        self.timers.insert((wake.at, pending.id));
        if wake.on_link_change {
            self.link_waiters.insert(pending.id);
        }
        self.calls.insert(pending.id, (wake, pending));
    }

    pub(super) fn take(&mut self, id: CallId) -> Option<Box<Pending>> {
        let (wake, pending) = self.calls.remove(&id)?;
        self.timers.remove(&(wake.at, id));
        if wake.on_link_change {
            self.link_waiters.remove(&id);
        }
        Some(pending)
    }

    /// Takes out the call that has been due for longest. Calls that an event has woken come first,
    /// in the order in which they began.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Box<Pending>> {
        let (_, id) = *self.timers.first().filter(|(at, _)| *at <= now)?;
        self.take(id)
    }

    /// Returns when the next call is due.
    pub(super) fn next_due(&self) -> Instant {
        self.timers.first().map_or(Instant::MAX, |(at, _)| *at)
    }

    /// Applies `change` to a call and makes it due. Does nothing if the call has finished.
    pub(super) fn wake(&mut self, id: CallId, change: impl FnOnce(&mut Pending)) {
        if let Some(mut pending) = self.take(id) {
            change(&mut pending);
            self.put(pending, Wake::NOW);
        }
    }

    /// Applies `change` to every call and makes it due.
    pub(super) fn wake_all(&mut self, mut change: impl FnMut(&mut Pending)) {
        for (_, id) in self.timers.clone() {
            self.wake(id, &mut change);
        }
    }

    /// Wakes the calls that wait for a dial to end or a connection to close, and returns their ids.
    pub(super) fn wake_link_waiters(&mut self) -> BTreeSet<CallId> {
        let woken = std::mem::take(&mut self.link_waiters);
        for id in &woken {
            self.wake(*id, |_| {});
        }
        woken
    }
}
