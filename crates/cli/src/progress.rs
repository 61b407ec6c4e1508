//! Progress messages for long-running commands.

use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kvstore_process::stderr;

/// The interval between progress messages.
const INTERVAL: Duration = Duration::from_secs(1);

/// Prints progress to stderr once per second, starting after two seconds, until it is dropped.
pub struct ProgressReporter {
    /// A message on this channel stops the thread.
    end: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl ProgressReporter {
    /// The delay before the first message, so that fast commands print nothing.
    pub const TIMEOUT: Duration = Duration::from_secs(2);

    /// Starts reporting progress. Each message is prefixed with `program`, and `words` returns the
    /// current status.
    pub fn begin(program: &'static str, words: impl Fn() -> String + Send + 'static) -> Self {
        let (end, ended) = mpsc::channel();
        let thread = thread::spawn(move || {
            let began = Instant::now();
            let is_terminal = io::stderr().is_terminal();
            let mut pause = Self::TIMEOUT;
            while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                pause = INTERVAL;
                // On a terminal, overwrite a single line. Otherwise, print one line per update.
                let (begin, end) = if is_terminal { ("\r", " ") } else { ("", "\n") };
                let seconds = began.elapsed().as_secs();
                _ = write!(stderr(), "{begin}{program}: {}, {seconds} s{end}", words());
            }
            if pause == INTERVAL && is_terminal {
                _ = writeln!(stderr());
            }
        });
        Self { end, thread: Some(thread) }
    }
}

impl Drop for ProgressReporter {
    fn drop(&mut self) {
        _ = self.end.send(());
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}
