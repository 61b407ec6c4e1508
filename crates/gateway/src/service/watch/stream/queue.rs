//! A queue of watches that any of them can leave.

use std::collections::BTreeMap;

/// The ids of watches in their order of arrival. Every operation takes logarithmic time, so a
/// caller can cancel all its watches in any order.
///
/// Invariant: each map is the inverse of the other.
#[derive(Default)]
pub(super) struct Queue {
    by_place: BTreeMap<u64, i64>,
    places: BTreeMap<i64, u64>,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.by_place.is_empty()
    }

    pub(super) fn front(&self) -> Option<i64> {
        self.by_place.first_key_value().map(|(_, id)| *id)
    }

    /// Adds `id` at the end, unless it is in the queue already.
    pub(super) fn push_back(&mut self, id: i64) {
        let next = self.by_place.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_place.insert(*self.places.entry(id).or_insert(next), id);
    }

    /// Removes `id` if it is in the queue.
    pub(super) fn remove(&mut self, id: i64) {
        if let Some(place) = self.places.remove(&id) {
            self.by_place.remove(&place);
        }
    }
}
