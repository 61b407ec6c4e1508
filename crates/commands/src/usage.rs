//! Keeps the largest prefixes that `kv_client du` has seen, in fixed memory.

use std::cmp::Reverse;

use kvstore_protocol::client::{SegmentUsage, SpaceUsage};

/// The usage of one prefix, broken down by the next path segment.
#[derive(Default)]
pub(crate) struct Level {
    pub(crate) prefix: Vec<u8>,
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
        self.total += item.usage;
        if let Some(last) = self.largest.last_mut().filter(|last| last.segment == item.segment) {
            last.usage += item.usage;
            return;
        }
        if self.largest.len() == 2 * limit {
            self.keep_largest(limit);
        }
        // A slice would keep its whole page in memory.
        self.largest.push(SegmentUsage { segment: item.segment.to_vec().into(), ..item });
    }

    /// Sorts the segments, which must be complete, and moves all but `limit` of them to `other`.
    pub(crate) fn keep_largest(&mut self, limit: usize) {
        self.largest.sort_by_key(|item| Reverse(item.usage.bytes()));
        for item in self.largest.drain(limit.min(self.largest.len())..) {
            self.other_count += 1;
            self.other += item.usage;
        }
    }

    /// Returns the prefix or the key that `item` stands for.
    pub(crate) fn path_of(&self, item: &SegmentUsage) -> Vec<u8> {
        [&self.prefix[..], &item.segment].concat()
    }

    /// Returns the longer prefix that has more than half of the bytes, if there is one.
    pub(crate) fn dominant_prefix(&self) -> Option<Vec<u8>> {
        let first = self.largest.first()?;
        let is_dominant = first.usage.bytes() > self.total.bytes() / 2;
        (is_dominant && first.segment.ends_with(b"/")).then(|| self.path_of(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_segments_are_exact_although_they_arrive_in_small_parts() {
        let mut level = Level::default();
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
}
