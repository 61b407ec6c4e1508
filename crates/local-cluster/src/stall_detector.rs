//! A thread that detects when the whole machine stalls.
//!
//! It sleeps for one millisecond at a time and reports the longest sleep. A stall that delays this
//! thread also delays the nodes, so its reports distinguish a machine pause from a problem in
//! kvstore.

use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

/// The requested length of each sleep.
const SLEEP: Duration = Duration::from_millis(1);
/// The interval between two reports.
const PERIOD: Duration = Duration::from_millis(100);

/// A handle to the stall detector's thread. Dropping it stops the thread.
pub struct StallDetector {
    reports: Receiver<Gap>,
    gaps: Vec<Gap>,
}

/// The longest time that a 1 ms sleep took in one reporting period, and when that period ended.
struct Gap {
    reported: Instant,
    length: Duration,
}

/// Sleeps repeatedly for one period, and returns the longest sleep.
fn measure_period() -> Gap {
    let begin = Instant::now();
    let mut length = Duration::ZERO;
    while begin.elapsed() < PERIOD {
        let before = Instant::now();
        // This sleep is the measurement: any overrun is a scheduling delay.
        thread::sleep(SLEEP);
        length = length.max(before.elapsed());
    }
    Gap { reported: Instant::now(), length }
}

impl StallDetector {
    /// Starts the thread.
    pub fn start() -> Self {
        let (sender, reports) = mpsc::channel();
        thread::spawn(move || while sender.send(measure_period()).is_ok() {});
        Self { reports, gaps: Vec::new() }
    }

    /// Returns the longest stall that may have overlapped the interval from `since` to `until`.
    pub fn longest(&mut self, since: Instant, until: Instant) -> Duration {
        self.gaps.extend(self.reports.try_iter());
        let touches =
            |gap: &&Gap| gap.reported >= since && gap.reported <= until + PERIOD + gap.length;
        self.gaps.iter().filter(touches).map(|gap| gap.length).max().unwrap_or_default()
    }
}
