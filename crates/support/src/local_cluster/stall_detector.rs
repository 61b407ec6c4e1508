//! A helper process that detects when the whole machine stalls.
//!
//! It sleeps for one millisecond at a time and reports the longest sleep. A stall that delays this process
//! also delays the nodes, so its reports distinguish a machine pause from a problem in kvstore.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// The requested length of each sleep.
const SLEEP: Duration = Duration::from_millis(1);
/// The interval between two reports.
const PERIOD: Duration = Duration::from_millis(100);

/// Runs the stall detector: reports the longest sleep of each period in microseconds, until `report` fails.
pub fn stand_by(report: impl Fn(&str) -> Result<()>) -> Result<()> {
    loop {
        let (begin, mut longest) = (Instant::now(), Duration::ZERO);
        while begin.elapsed() < PERIOD {
            let before = Instant::now();
            // This sleep is the measurement: any overrun is a scheduling delay.
            thread::sleep(SLEEP);
            longest = longest.max(before.elapsed());
        }
        report(&longest.as_micros().to_string())?;
    }
}

/// A handle to the stall detector process. Dropping it kills the process.
pub struct StallDetector {
    process: Child,
    reports: Receiver<Gap>,
    gaps: Vec<Gap>,
}

/// The longest time that a 1 ms sleep took in one reporting period, and when that report was received.
#[derive(Clone, Copy)]
struct Gap {
    reported: Instant,
    length: Duration,
}

impl StallDetector {
    /// Spawns the stall detector process. `program` is the path of the `kvstore` binary.
    pub fn start(program: &Path) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(["demo", "--bystander"]).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = command.spawn().context("cannot start the stall detector process")?;
        let stdout = process.stdout.take().context("cannot capture the stall detector's stdout")?;
        let (sender, reports) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                let length = Duration::from_micros(line.parse().unwrap_or(0));
                if sender.send(Gap { reported: Instant::now(), length }).is_err() {
                    return;
                }
            }
        });
        Ok(Self { process, reports, gaps: Vec::new() })
    }

    /// Returns the longest stall that may have overlapped the interval from `since` to `until`.
    pub fn longest(&mut self, since: Instant, until: Instant) -> Duration {
        self.gaps.extend(self.reports.try_iter());
        let touches = |gap: &&Gap| gap.reported >= since && gap.reported <= until + PERIOD + gap.length;
        self.gaps.iter().filter(touches).map(|gap| gap.length).max().unwrap_or_default()
    }
}

impl Drop for StallDetector {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
