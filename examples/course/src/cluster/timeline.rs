//! The record of what happened in a scene.

use std::fmt;
use std::time::{Duration, Instant};

/// A long timeline shows this many of its first events, and as many of its last.
const SHOWN_EVENTS: usize = 30;

pub(super) struct Timeline {
    began: Instant,
    events: Vec<(Duration, String)>,
}

impl Timeline {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), events: Vec::new() }
    }

    pub(super) fn record(&mut self, sentence: impl Into<String>) {
        self.events.push((self.began.elapsed(), sentence.into()));
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hidden = SHOWN_EVENTS..self.events.len().saturating_sub(SHOWN_EVENTS);
        for (index, (time, sentence)) in self.events.iter().enumerate() {
            if !hidden.contains(&index) {
                writeln!(formatter, "{:>7} ms  {sentence}", time.as_millis())?;
            } else if index == hidden.start {
                writeln!(formatter, "{:>10}  ({} more events)", "...", hidden.len())?;
            }
        }
        Ok(())
    }
}
