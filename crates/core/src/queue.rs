//! A queue from which any item can be removed.

use std::collections::BTreeMap;

/// Ids, such as those of connections or calls, in their order of arrival. It holds each id at most
/// once. Every operation takes logarithmic time, so a caller can cancel all of them in any order.
///
/// Invariant: each map is the inverse of the other.
#[derive(Debug)]
pub struct Queue<Id> {
    by_place: BTreeMap<u64, Id>,
    places: BTreeMap<Id, u64>,
}

// A derived implementation would require `Id: Default`.
impl<Id> Default for Queue<Id> {
    fn default() -> Self {
        Self { by_place: BTreeMap::new(), places: BTreeMap::new() }
    }
}

impl<Id: Copy + Ord> Queue<Id> {
    /// Returns whether the queue has no id.
    pub fn is_empty(&self) -> bool {
        self.by_place.is_empty()
    }

    /// Returns the id that has waited longest.
    pub fn front(&self) -> Option<Id> {
        self.by_place.first_key_value().map(|(_, id)| *id)
    }

    /// Adds `id` at the end, unless it is in the queue already.
    pub fn push_back(&mut self, id: Id) {
        let next = self.by_place.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_place.insert(*self.places.entry(id).or_insert(next), id);
    }

    /// Removes and returns the id that has waited longest.
    pub fn pop_front(&mut self) -> Option<Id> {
        let (_, id) = self.by_place.pop_first()?;
        self.places.remove(&id);
        Some(id)
    }

    /// Removes `id` if it is in the queue.
    pub fn remove(&mut self, id: Id) {
        if let Some(place) = self.places.remove(&id) {
            self.by_place.remove(&place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_keeps_its_place_until_it_leaves() {
        let mut queue = Queue::default();
        for id in [3, 1, 2, 3, 4] {
            queue.push_back(id);
        }
        assert_eq!(queue.pop_front(), Some(3));
        queue.remove(2);
        queue.push_back(2);
        queue.push_back(3);
        assert_eq!(queue.front(), Some(1));
        assert_eq!(std::iter::from_fn(|| queue.pop_front()).collect::<Vec<_>>(), [1, 4, 2, 3]);
        assert!(queue.is_empty());
    }
}
