//! Warnings about others, who may repeat what they do wrong as often as they like: each line is logged once in a while.

use std::collections::BTreeMap;

use log::warn;

use crate::time::{Duration, Instant};

/// The same line appears once in this time.
const PERIOD: Duration = Duration::from_secs(10);
/// What passes by itself is over before this.
const TIMEOUT: Duration = Duration::from_secs(2);
/// So many different lines appear in this time, at most.
const MAX_LINES: usize = 64;

/// Lines about this node and those of its list, and lines about strangers. Each kind is counted apart, so that no
/// stranger can silence a line that somebody needs.
#[derive(Debug, Default)]
pub(super) struct RateLimitedLog {
    local: Lines,
    unauthenticated: Lines,
    passing: Passing,
}

impl RateLimitedLog {
    /// Logs a line, unless it was logged lately, or too many others were.
    pub(super) fn warn(&mut self, now: Instant, line: String) {
        self.local.warn(now, line);
    }

    /// The same of what most often passes by itself: only if it comes again after a while.
    pub(super) fn warn_if_it_lasts(&mut self, now: Instant, line: String) {
        if self.passing.has_lasted(now, &line) {
            self.local.warn(now, line);
        }
    }

    /// The same of somebody who may be anybody.
    pub(super) fn warn_of_unauthenticated(&mut self, now: Instant, line: String) {
        self.unauthenticated.warn(now, line);
    }
}

/// The lines that were written lately.
#[derive(Debug, Default)]
struct Lines {
    last: BTreeMap<String, Instant>,
}

impl Lines {
    fn warn(&mut self, now: Instant, line: String) {
        if self.permits(now, &line) {
            warn!("{line}");
            self.last.insert(line, now);
        }
    }

    fn permits(&mut self, now: Instant, line: &str) -> bool {
        self.last.retain(|_, then| now.since(*then) < PERIOD);
        !self.last.contains_key(line) && self.last.len() < MAX_LINES
    }
}

/// Lines that wait to be worth a warning: when each came first, and last.
#[derive(Debug, Default)]
struct Passing {
    seen: BTreeMap<String, (Instant, Instant)>,
}

impl Passing {
    fn has_lasted(&mut self, now: Instant, line: &str) -> bool {
        self.seen.retain(|_, (_, last)| now.since(*last) < PERIOD);
        if self.seen.len() >= MAX_LINES && !self.seen.contains_key(line) {
            return false;
        }
        let (first, last) = self.seen.entry(line.to_owned()).or_insert((now, now));
        *last = now;
        now.since(*first) >= TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_repeated_within_the_period_is_not_logged_again() {
        let mut lines = Lines::default();
        lines.warn(Instant::ZERO, "a stranger".to_owned());
        assert!(!lines.permits(Instant::from_millis(9_999), "a stranger"));
        assert!(lines.permits(Instant::from_millis(9_999), "another stranger"));
        assert!(lines.permits(Instant::from_millis(10_000), "a stranger"));
    }

    #[test]
    fn line_about_what_passes_is_logged_only_if_it_comes_again_after_a_while() {
        let mut passing = Passing::default();
        let mut came = |ms| passing.has_lasted(Instant::from_millis(ms), "too early");
        assert_eq!([0, 1_999, 2_000].map(&mut came), [false, false, true]);
        assert!(!came(12_000), "it had passed");
    }

    #[test]
    fn flood_of_lines_about_strangers_is_cut_off_and_silences_nothing_else() {
        let mut log = RateLimitedLog::default();
        for number in 0..1000 {
            log.warn_of_unauthenticated(Instant::ZERO, number.to_string());
        }
        assert_eq!(log.unauthenticated.last.len(), MAX_LINES);
        assert!(log.local.permits(Instant::ZERO, "no connections are accepted for now"));
    }
}
