//! Keeps the largest prefixes that `kv_client du` has seen, in fixed memory.

use std::cmp::Reverse;

use kvstore_protocol::client::prefix::is_separator;
use kvstore_protocol::client::{SegmentUsage, SpaceUsage};

/// The usage of one prefix, broken down by the next segment.
#[derive(Default)]
pub(crate) struct Level {
    pub(crate) prefix: Vec<u8>,
    /// Whether the level includes only the keys in which a digit follows the prefix. For example,
    /// the level for the row `user` includes `user17` but not `users/17`.
    pub(crate) is_numbered: bool,
    /// The largest segments, largest first.
    pub(crate) largest: Vec<SegmentUsage>,
    /// The number of the other segments, and their sum.
    pub(crate) other_count: u64,
    pub(crate) other: SpaceUsage,
    pub(crate) total: SpaceUsage,
}

impl Level {
    /// Adds the next part of the usage, in key order. Keeps at most twice `limit` segments.
    pub(crate) fn add(&mut self, item: SegmentUsage, limit: usize) {
        if self.is_numbered && !item.segment.first().is_some_and(u8::is_ascii_digit) {
            return;
        }
        self.total += item.usage;
        let last = self.largest.last_mut();
        if last.is_some_and(|last| last.absorb(&self.prefix, &item.segment, item.usage)) {
            return;
        }
        if self.largest.len() == 2 * limit {
            self.keep_largest(limit);
        }
        // Copy the segment, because it is a slice of the response and would keep the whole page in
        // memory.
        self.largest.push(SegmentUsage { segment: item.segment.to_vec().into(), ..item });
    }

    /// Sorts the segments by size, and moves all but the `limit` largest to `other`. No segment in
    /// the list may have more usage still to be added.
    pub(crate) fn keep_largest(&mut self, limit: usize) {
        self.largest.sort_by_key(|item| Reverse(item.usage.bytes()));
        for item in self.largest.drain(limit.min(self.largest.len())..) {
            self.other_count += 1;
            self.other += item.usage;
        }
    }

    /// Returns whether all the usage so far belongs to one segment.
    pub(crate) fn has_one_row(&self) -> bool {
        self.largest.len() == 1 && self.other_count == 0
    }

    /// Returns the prefix or the key that `item` stands for.
    pub(crate) fn path_of(&self, item: &SegmentUsage) -> Vec<u8> {
        [&self.prefix[..], &item.segment].concat()
    }

    /// Returns an empty level for the longer prefix that has more than half of the bytes, if there
    /// is one.
    pub(crate) fn dominant(&self) -> Option<Self> {
        let first = self.largest.first()?;
        let is_numbered = !is_separator(*first.segment.last()?);
        let is_prefix = !is_numbered || first.usage.keys > 1;
        (is_prefix && first.usage.bytes() > self.total.bytes() / 2).then(|| Self {
            prefix: self.path_of(first),
            is_numbered,
            ..Self::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_segments_are_exact_although_they_arrive_in_small_parts() {
        let mut level = Level { prefix: b"a/".to_vec(), ..Level::default() };
        for number in 0..1_000 {
            let (parts, live_bytes) = match number {
                300 => (50, 1),
                700 => (60, 1),
                _ => (1, 10),
            };
            for _ in 0..parts {
                let usage = SpaceUsage { live_bytes, ..SpaceUsage::default() };
                level.add(SegmentUsage { segment: format!("{number:03}").into(), usage }, 2);
                assert!(level.largest.len() <= 4);
            }
        }
        level.keep_largest(2);
        let largest = level.largest.iter().map(|item| (&item.segment[..], item.usage.bytes()));
        assert_eq!(largest.collect::<Vec<_>>(), [(&b"700"[..], 60), (b"300", 50)]);
        assert_eq!((level.other_count, level.other.bytes()), (998, 9_980));
        assert_eq!(level.total.bytes(), 10_090);
    }

    #[test]
    fn dominant_row_is_broken_down_into_exactly_its_own_keys() {
        let keys = ["/a", "user1", "user2", "user3", "users/1"];
        let fill = |mut level: Level| {
            let prefix = level.prefix.clone();
            for rest in keys.iter().filter_map(|key| key.as_bytes().strip_prefix(&prefix[..])) {
                let usage = SpaceUsage { keys: 1, live_bytes: 10, ..SpaceUsage::default() };
                level.add(SegmentUsage { segment: rest.to_vec().into(), usage }, 10);
            }
            level.keep_largest(10);
            level
        };
        let below = fill(fill(Level::default()).dominant().unwrap());
        assert_eq!((&below.prefix[..], below.total.keys), (&b"user"[..], 3));
        assert!(below.dominant().is_none());
    }
}
