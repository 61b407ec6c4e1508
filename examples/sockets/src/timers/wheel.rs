//! Timers in a wheel with one level.

use std::time::{Duration, Instant};

/// The time that one slot spans. A timer fires up to this much late.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// One revolution takes 102.4 s. A later timer shares its slot with those of earlier revolutions.
const SLOTS: usize = 1024;

/// A timer that is due at a tick is in the slot `tick % SLOTS`. No timer is due before `cursor`.
pub(crate) struct Wheel {
    start: Instant,
    cursor: usize,
    /// The tick and the key of each timer, in no order.
    slots: Vec<Vec<(usize, usize)>>,
    /// The slot of each key, and its index in that slot.
    place_of: Vec<Option<(usize, usize)>>,
}

impl Wheel {
    pub(crate) fn new() -> Self {
        let slots = vec![Vec::new(); SLOTS];
        Self { start: Instant::now(), cursor: 0, slots, place_of: Vec::new() }
    }

    /// Sets the timer of `key`, in place of any that it had.
    // ANCHOR: set
    pub(crate) fn set(&mut self, key: usize, deadline: Instant) {
        self.cancel(key);
        // Round up, so that no timer fires early.
        let tick = (self.tick_at(deadline) + 1).max(self.cursor);
        let slot = tick % SLOTS;
        self.place_of.resize(self.place_of.len().max(key + 1), None);
        self.place_of[key] = Some((slot, self.slots[slot].len()));
        self.slots[slot].push((tick, key));
    }
    // ANCHOR_END: set

    /// Removes the timer of `key`, if it has one.
    pub(crate) fn cancel(&mut self, key: usize) {
        let Some((slot, index)) = self.place_of.get_mut(key).and_then(Option::take) else { return };
        self.slots[slot].swap_remove(index);
        if let Some(&(_, moved)) = self.slots[slot].get(index) {
            self.place_of[moved] = Some((slot, index));
        }
    }

    /// Returns the time of the next slot that holds a timer.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        let mut ticks = self.cursor..self.cursor + SLOTS;
        let tick = ticks.find(|tick| !self.slots[tick % SLOTS].is_empty())?;
        Some(self.start + TICK * tick as u32)
    }

    /// Removes a timer that is due at `now`, and returns its key.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<usize> {
        while self.cursor <= self.tick_at(now) {
            let slot = &self.slots[self.cursor % SLOTS];
            if let Some(&(_, key)) = slot.iter().rfind(|(tick, _)| *tick == self.cursor) {
                self.cancel(key);
                return Some(key);
            }
            self.cursor += 1;
        }
        None
    }

    fn tick_at(&self, time: Instant) -> usize {
        (time.duration_since(self.start).as_millis() / TICK.as_millis()) as usize
    }
}
