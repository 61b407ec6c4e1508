//! A queue from which any item can be removed.

use std::collections::BTreeMap;

/// The ids of watches or calls in their order of arrival. Every operation takes logarithmic time,
/// so a caller can cancel all of them in any order.
///
/// Invariant: each map is the inverse of the other.
#[derive(Debug, Default)]
pub(crate) struct Queue<Id> {
    by_place: BTreeMap<u64, Id>,
    places: BTreeMap<Id, u64>,
}

impl<Id: Copy + Ord> Queue<Id> {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_place.is_empty()
    }

    pub(crate) fn front(&self) -> Option<Id> {
        self.by_place.first_key_value().map(|(_, id)| *id)
    }

    /// Adds `id` at the end, unless it is in the queue already.
    pub(crate) fn push_back(&mut self, id: Id) {
        let next = self.by_place.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_place.insert(*self.places.entry(id).or_insert(next), id);
    }

    /// Removes `id` if it is in the queue.
    pub(crate) fn remove(&mut self, id: Id) {
        if let Some(place) = self.places.remove(&id) {
            self.by_place.remove(&place);
        }
    }
}
