//! Measures how much of the machine's CPU time other programs have taken.

use std::fs;

/// The CPU time since the machine's start, in ticks.
#[derive(Clone, Copy)]
pub(crate) struct CpuTimes {
    total: u64,
    idle: u64,
    /// The time of this process, and of the children that it has waited for.
    own: u64,
}

impl CpuTimes {
    /// Returns `None` on a system without `/proc`.
    pub(crate) fn read() -> Option<Self> {
        let numbers = |line: &str, first, count| -> Option<Vec<u64>> {
            line.split_whitespace().skip(first).take(count).map(|it| it.parse().ok()).collect()
        };
        // The eighth number is the time that the host of a virtual machine has withheld.
        let machine = numbers(&fs::read_to_string("/proc/stat").ok()?, 1, 8)?;
        let own = numbers(fs::read_to_string("/proc/self/stat").ok()?.rsplit_once(')')?.1, 11, 4)?;
        let idle = machine.get(3..5)?.iter().sum();
        Some(Self { total: machine.iter().sum(), idle, own: own.iter().sum() })
    }

    /// Returns the percentage of all cores' time that other programs have used since `earlier`.
    pub(crate) fn percent_of_others(self, earlier: Self) -> u64 {
        let total = self.total - earlier.total;
        let busy = total.saturating_sub(self.idle.saturating_sub(earlier.idle));
        busy.saturating_sub(self.own - earlier.own) * 100 / total.max(1)
    }
}
