//! Rate-limited warnings. A remote peer can repeat an error as often as it likes, so repeats of a
//! line are suppressed.

use std::collections::BTreeMap;

use kvstore_core::time::{Duration, Instant};

/// An identical line is logged at most once in this period.
const PERIOD: Duration = Duration::from_secs(10);
/// How long a condition that is usually transient must persist before it is logged.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of distinct lines logged per `PERIOD`.
const MAX_LINES: usize = 64;

/// A warning that has not been logged yet. [`warning!`](crate::warning) creates it.
#[derive(Debug)]
pub struct LogLine {
    /// The message.
    pub text: String,
    /// Logs the message with the target, the file and the line of the code that has created it.
    pub log: fn(&str),
}

/// Formats a [`LogLine`] like `format!`. Its log target is the calling module, so that a program can
/// filter the warnings by subject. The calling crate must depend on `log`.
#[macro_export]
macro_rules! warning {
    ($($argument:tt)+) => {
        $crate::LogLine { text: format!($($argument)+), log: |text| ::log::warn!("{text}") }
    };
}

/// Rate-limits warnings. Warnings about unauthenticated peers have a separate limit, so that a
/// flood of them cannot suppress a warning about this node or its cluster.
#[derive(Debug, Default)]
pub struct RateLimitedLog {
    local: Lines,
    unauthenticated: Lines,
    passing: Passing,
}

impl RateLimitedLog {
    /// Logs a warning, unless the same line or too many other lines were logged recently.
    pub fn warn(&mut self, now: Instant, line: LogLine) {
        self.local.warn(now, line);
    }

    /// Logs a warning about a condition that is usually transient, but only once the condition has
    /// persisted.
    pub fn warn_if_it_lasts(&mut self, now: Instant, line: LogLine) {
        if self.passing.has_lasted(now, &line.text) {
            self.local.warn(now, line);
        }
    }

    /// Logs a warning that an unauthenticated peer can cause, under a separate rate limit.
    pub fn warn_of_unauthenticated(&mut self, now: Instant, line: LogLine) {
        self.unauthenticated.warn(now, line);
    }
}

/// Recently logged lines, with the time at which each was logged.
#[derive(Debug, Default)]
struct Lines {
    last: BTreeMap<String, Instant>,
}

impl Lines {
    fn warn(&mut self, now: Instant, line: LogLine) {
        if self.permits(now, &line.text) {
            (line.log)(&line.text);
            self.last.insert(line.text, now);
        }
    }

    fn permits(&mut self, now: Instant, line: &str) -> bool {
        self.last.retain(|_, then| now.since(*then) < PERIOD);
        !self.last.contains_key(line) && self.last.len() < MAX_LINES
    }
}

/// Warnings that are held back until they persist, with the times of their first and latest
/// occurrence.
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
        lines.warn(Instant::ZERO, warning!("a warning"));
        assert!(!lines.permits(Instant::from_millis(9_999), "a warning"));
        assert!(lines.permits(Instant::from_millis(9_999), "another warning"));
        assert!(lines.permits(Instant::from_millis(10_000), "a warning"));
    }

    #[test]
    fn transient_warning_is_logged_only_if_it_persists() {
        let mut passing = Passing::default();
        let mut came = |ms| passing.has_lasted(Instant::from_millis(ms), "too early");
        assert_eq!([0, 1_999, 2_000].map(&mut came), [false, false, true]);
        assert!(!came(12_000), "the earlier occurrences have expired");
    }

    #[test]
    fn flood_of_unauthenticated_warnings_is_limited_and_suppresses_no_others() {
        let mut log = RateLimitedLog::default();
        for number in 0..1000 {
            log.warn_of_unauthenticated(Instant::ZERO, warning!("{number}"));
        }
        assert_eq!(log.unauthenticated.last.len(), MAX_LINES);
        assert!(log.local.permits(Instant::ZERO, "cannot accept connections"));
    }

    #[test]
    fn warning_has_the_target_of_the_module_that_wrote_it() {
        struct Targets(std::sync::Mutex<Vec<String>>);
        impl log::Log for Targets {
            fn enabled(&self, _: &log::Metadata) -> bool {
                true
            }
            fn log(&self, record: &log::Record) {
                if record.args().to_string() == "with a target" {
                    self.0.lock().unwrap().push(record.target().to_owned());
                }
            }
            fn flush(&self) {}
        }
        static TARGETS: Targets = Targets(std::sync::Mutex::new(Vec::new()));
        log::set_logger(&TARGETS).unwrap();
        log::set_max_level(log::LevelFilter::Warn);
        RateLimitedLog::default().warn(Instant::ZERO, warning!("with a target"));
        assert_eq!(*TARGETS.0.lock().unwrap(), [module_path!()]);
    }
}
