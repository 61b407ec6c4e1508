//! Logs the progress of the slow steps of an import.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use kvstore_process::resources::transferred_bytes;

const LOG_PERIOD: Duration = Duration::from_secs(1);

/// Runs `work` and returns its result. Logs `step` at the start, and then once per second with the
/// I/O done so far.
pub(super) fn with_progress<T>(step: &str, work: impl FnOnce() -> T) -> T {
    log::info!("{step}");
    let began = Instant::now();
    let before = transferred_bytes();
    thread::scope(|scope| {
        // Dropping the sender ends the thread.
        let (_sender, done) = mpsc::channel::<()>();
        scope.spawn(move || {
            while done.recv_timeout(LOG_PERIOD) == Err(RecvTimeoutError::Timeout) {
                let [read, written] =
                    [0, 1].map(|at| transferred_bytes()[at].saturating_sub(before[at]) >> 20);
                log::info!(
                    "{step}: {read} MiB read and {written} MiB written in {:.0?}",
                    began.elapsed()
                );
            }
        });
        work()
    })
}
