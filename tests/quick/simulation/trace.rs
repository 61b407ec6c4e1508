//! The trace of a run: a hash of all events and, on request, a readable log.

use std::cell::RefCell;

use kvstore_core::time::Instant;

use super::mirror::hash_on;
use super::plan::DueFault;

/// The record of a run.
pub struct Trace {
    hash: u64,
    is_printed: bool,
    pub(crate) events: u64,
    /// The faults in the order in which they occurred.
    pub(crate) faults: Vec<DueFault>,
}

thread_local! {
    /// The current time and node, which prefix the lines that the code under test logs.
    static SPEAKER: RefCell<Option<(Instant, usize)>> = const { RefCell::new(None) };
}

/// A logger that prints the nodes' log lines between the trace's events.
struct NodeLog;

impl log::Log for NodeLog {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if let Some((now, node)) = SPEAKER.with_borrow(|speaker| *speaker) {
            println!("{now:>18}  node {}     | {}", node + 1, record.args());
        }
    }

    fn flush(&self) {}
}

impl Trace {
    pub(crate) fn new(is_printed: bool) -> Self {
        if is_printed && log::set_logger(&NodeLog).is_ok() {
            log::set_max_level(log::LevelFilter::Debug);
        }
        Self { hash: 0, is_printed, events: 0, faults: Vec::new() }
    }

    /// Adds an event, identified by its time and `words`, to the hash.
    pub fn note(&mut self, now: Instant, words: &[u64]) {
        self.hash =
            words.iter().fold(mix(self.hash, now.as_nanos()), |hash, word| mix(hash, *word));
    }

    /// Adds sent bytes to the hash.
    pub(crate) fn note_bytes(&mut self, bytes: &[u8]) {
        self.hash = hash_on(self.hash, bytes);
    }

    /// Prints a line of the readable log, if that is enabled.
    pub fn line(&self, now: Instant, text: impl FnOnce() -> String) {
        if self.is_printed {
            println!("{now:>18}  {}", text());
        }
    }

    /// Sets the time and node to which subsequent log lines are attributed.
    pub fn speaker(&self, speaker: Option<(Instant, usize)>) {
        if self.is_printed {
            SPEAKER.set(speaker);
        }
    }

    /// Returns the hash of all events so far.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }
}

fn mix(hash: u64, word: u64) -> u64 {
    let product = (hash ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    product ^ (product >> 32)
}
