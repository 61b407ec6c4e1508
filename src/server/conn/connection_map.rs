//! State that a protocol keeps for each of its connections.

use kvstore_net::ConnectionId;

/// A map keyed by connection ID. It is backed by an array for speed, because every request needs
/// several lookups.
///
/// An entry lives until it is removed or another connection with the same slot is inserted. The map
/// is therefore never larger than the highest number of connections that were open at one time.
#[derive(Debug)]
pub(crate) struct ConnectionMap<T> {
    slots: Vec<Option<(ConnectionId, T)>>,
}

impl<T> Default for ConnectionMap<T> {
    fn default() -> Self {
        Self { slots: Vec::new() }
    }
}

impl<T> ConnectionMap<T> {
    pub(crate) fn insert(&mut self, id: ConnectionId, value: T) {
        let slot = id.slot as usize;
        if slot >= self.slots.len() {
            self.slots.resize_with(slot + 1, || None);
        }
        self.slots[slot] = Some((id, value));
    }

    pub(crate) fn get(&self, id: ConnectionId) -> Option<&T> {
        let (owner, value) = self.slots.get(id.slot as usize)?.as_ref()?;
        (*owner == id).then_some(value)
    }

    pub(crate) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut T> {
        let (owner, value) = self.slots.get_mut(id.slot as usize)?.as_mut()?;
        (*owner == id).then_some(value)
    }

    pub(crate) fn remove(&mut self, id: ConnectionId) -> Option<T> {
        let (_, value) =
            self.slots.get_mut(id.slot as usize)?.take_if(|(owner, _)| *owner == id)?;
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_of_a_closed_connection_does_not_reach_the_next_one_in_its_slot() {
        let [closed, open] = [1, 2].map(|generation| ConnectionId { generation, slot: 3 });
        let mut map = ConnectionMap::default();
        map.insert(closed, "closed");
        map.insert(open, "open");
        assert!(
            map.get(closed).is_none()
                && map.get_mut(closed).is_none()
                && map.remove(closed).is_none()
        );
        assert_eq!(map.remove(open), Some("open"));
        assert_eq!(map.get(open), None);
    }
}
