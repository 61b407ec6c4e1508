//! Reads files periodically on a worker thread, and logs why they are unusable without flooding the log.

use std::io;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::worker::Worker;
use kvstore_net::tls::RELOAD_PERIOD;
use log::warn;

/// The number of consecutive failed reloads before the error is logged. A single failure may only mean that a
/// file is still being copied.
const TRIES: u32 = 3;

/// How often to repeat a warning about an expiring certificate or unusable files.
pub const REMINDER_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

/// Reloads a value of type `T` from its files every [`RELOAD_PERIOD`].
#[derive(Debug)]
pub struct Reloader<T> {
    reader: Worker<(), Result<Option<T>, String>>,
    next_read: Instant,
    failures: u32,
    /// The current reload error, or an empty string. `next_error_log` is when it is logged again.
    last_error: String,
    next_error_log: Instant,
}

impl<T: Send + 'static> Reloader<T> {
    /// Starts the worker thread, which calls `wake` after each call of `read`. `read` returns the new value,
    /// `None` if there is no change to apply, or the log line that says why the files are unusable.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(
        mut read: impl FnMut() -> Result<Option<T>, String> + Send + 'static,
        wake: impl Fn() + Send + 'static,
        now: Instant,
    ) -> io::Result<Self> {
        Ok(Self {
            reader: Worker::start("reload", 1, move |()| read(), wake)?,
            next_read: now + RELOAD_PERIOD,
            failures: 0,
            last_error: String::new(),
            next_error_log: now,
        })
    }

    /// Starts a read if one is due, and returns whether it was.
    pub fn on_time(&mut self, now: Instant) -> bool {
        let is_due = now >= self.next_read;
        if is_due {
            // If the previous read is still waiting for a slow disk, skip this one.
            _ = self.reader.submit(());
            self.next_read = now + RELOAD_PERIOD;
        }
        is_due
    }

    /// Returns the time at which the next read is due.
    pub fn next_read(&self) -> Instant {
        self.next_read
    }

    /// Returns the new value if the worker has found one.
    pub fn take_changed(&mut self, now: Instant) -> Option<T> {
        match self.reader.next_done()? {
            Ok(found) => {
                self.failures = 0;
                self.last_error.clear();
                found
            }
            Err(error) => {
                if self.should_log(now, error) {
                    warn!("{}", self.last_error);
                }
                None
            }
        }
    }

    /// Records a reload error and returns whether to log it. After `TRIES` failures in a row, an error is
    /// logged when it is new and then once a day.
    fn should_log(&mut self, now: Instant, error: String) -> bool {
        self.failures += 1;
        if self.failures < TRIES {
            return false;
        }
        let is_due = error != self.last_error || now >= self.next_error_log;
        if is_due {
            self.next_error_log = now + REMINDER_PERIOD;
        }
        self.last_error = error;
        is_due
    }

    /// Returns why the files cannot be reloaded, or an empty string if they can.
    pub fn last_error(&self) -> &str {
        &self.last_error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_file_is_logged_after_three_tries_and_then_daily() {
        let mut reloader = Reloader::<()>::start(|| Ok(None), || (), Instant::ZERO).unwrap();
        let day = |days: u32| Instant::ZERO + REMINDER_PERIOD * days;
        let mut is_reported = |days, why: &str| reloader.should_log(day(days), why.to_owned());
        let reported = [0, 0, 0, 0, 1, 1, 2].map(|days| is_reported(days, "it may not be read"));
        assert_eq!(reported, [false, false, true, false, true, false, true]);
        assert!(is_reported(2, "it is cut short"), "a different error is logged immediately");
        assert_eq!(reloader.last_error(), "it is cut short");
    }
}
