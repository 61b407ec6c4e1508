//! The memory allocator of the node and the gateway, and the thread that returns its free memory to
//! the system.
//!
//! Linux frees a killed process's memory before it closes the sockets, so slow freeing delays a
//! failover. It frees huge pages about 15 times faster than small ones, and mimalloc asks for huge
//! pages. Returning (*purging*) part of a huge page splits it, and the kernel rebuilds huge pages
//! at less than 2 MiB per second. So memory is purged only once a significant share of it is free.
//! The event loop never purges, because purging 1 GiB of small pages takes over 100 ms.

use std::ffi::c_long;
use std::time::Duration;
use std::{io, thread};

pub use mimalloc::MiMalloc as Allocator;
use mimalloc::sys::{
    mi_option_arena_purge_min_size, mi_option_page_max_reclaim, mi_option_purge_delay,
};

use crate::memory_limit::MemoryLimit;

/// The interval between checks for free memory.
const CHECK_PERIOD: Duration = Duration::from_millis(500);
/// Free memory is purged once it exceeds both this many bytes and the peak use divided by
/// `KEPT_DIVISOR`.
const KEPT_BYTES: u64 = 8 << 20;
const KEPT_DIVISOR: u64 = 8;
/// While the heap exceeds this percentage of the memory limit, every check returns free memory to
/// the system. A node that is low on memory recovers only below 80% of the limit, and unreturned
/// free memory must not keep it above that.
const SCARCE_PERCENT: u64 = 75;
/// The smallest amount of memory that mimalloc purges, in KiB. By default it purges only whole huge
/// pages, and then never purges the rest of a huge page that it has once split.
const PURGE_UNIT_KIB: c_long = 64;

/// Starts the thread that returns free memory to the system, and stops other threads from doing so.
/// `limit` is the process's memory limit, if it has one.
///
/// # Errors
/// Fails if the operating system cannot create the thread.
pub fn start_purging(limit: Option<MemoryLimit>) -> io::Result<()> {
    mimalloc::option_set(mi_option_purge_delay, c_long::MAX);
    mimalloc::option_set(mi_option_arena_purge_min_size, PURGE_UNIT_KIB);
    thread::Builder::new()
        .name("purge".to_owned())
        .spawn(move || purge_forever(limit.as_ref()))
        .map(drop)
}

/// Makes allocations fill the free space at the lowest addresses first. Copying the values that
/// survive a large delete then packs them into a few huge pages. This costs about 6% more memory
/// under random updates.
pub fn prefer_low_addresses() {
    // A thread would otherwise keep each page in which it frees a block, and fill those pages in
    // random order.
    mimalloc::option_set(mi_option_page_max_reclaim, 0);
}

fn purge_forever(limit: Option<&MemoryLimit>) {
    let mut peak_bytes = 0;
    loop {
        thread::park_timeout(CHECK_PERIOD);
        let heap = Heap::measure().unwrap_or(Heap { used_bytes: 0, unused_bytes: u64::MAX });
        peak_bytes = heap.used_bytes.max(peak_bytes);
        let scarce_bytes = limit.map_or(u64::MAX, |it| it.current_bytes() / 100 * SCARCE_PERCENT);
        if heap.needs_purge(peak_bytes, scarce_bytes) {
            mimalloc::collect(true);
            peak_bytes = heap.used_bytes;
        }
    }
}

/// The memory that the allocator has taken from the system.
struct Heap {
    /// The allocator's pages that contain at least one allocation.
    used_bytes: u64,
    /// Free pages, and the padding of large allocations, which no purge can return.
    unused_bytes: u64,
}

impl Heap {
    /// Reads mimalloc's statistics, which its safe API offers only as JSON.
    fn measure() -> Option<Self> {
        let statistics: serde_json::Value =
            serde_json::from_str(mimalloc::stats_json()?.as_str()).ok()?;
        // Threads report their statistics in batches, so a small value can be negative for a while.
        // Count that as zero.
        let bytes = |name: &str| Some(statistics[name]["current"].as_i64()?.max(0).unsigned_abs());
        let used_bytes = bytes("malloc_normal")? + bytes("malloc_huge")?;
        Some(Self { used_bytes, unused_bytes: bytes("committed")?.saturating_sub(used_bytes) })
    }

    /// Returns whether a purge is worth its cost. `peak_bytes` is the highest use seen since the
    /// last one.
    fn needs_purge(&self, peak_bytes: u64, scarce_bytes: u64) -> bool {
        // The second condition detects a peak in use that came and went between two checks. The
        // padding in `unused_bytes` alone cannot satisfy it.
        peak_bytes - self.used_bytes > KEPT_BYTES.max(peak_bytes / KEPT_DIVISOR)
            || self.unused_bytes > self.used_bytes + KEPT_BYTES
            || self.used_bytes + self.unused_bytes > scarce_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without them, every check would purge, and the huge pages would be split over time.
    #[test]
    fn mimalloc_reports_the_statistics_that_decide_when_to_purge() {
        assert!(Heap::measure().is_some());
    }

    #[test]
    fn purge_follows_a_large_drop_in_use_but_not_steady_churn() {
        let needs_purge = |peak: u64, used: u64, unused: u64| {
            Heap { used_bytes: used << 20, unused_bytes: unused << 20 }
                .needs_purge(peak << 20, 1500 << 20)
        };
        assert!(!needs_purge(1000, 900, 400));
        assert!(needs_purge(1000, 850, 150));
        assert!(!needs_purge(10, 4, 6));
        assert!(needs_purge(4, 4, 100));
        assert!(needs_purge(1500, 1450, 100), "near the memory limit, a small drop is enough");
    }
}
