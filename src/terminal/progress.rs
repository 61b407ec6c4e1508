//! What is said while a command takes long.

use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::stderr;

/// More than one word a second is worth nothing.
const PACE: Duration = Duration::from_secs(1);

/// Tells on stderr, once a second after the first two, how far it is, until it is dropped.
pub struct ProgressReporter {
    /// Dropped first: the thread ends with it.
    end: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl ProgressReporter {
    /// What takes less than this is not worth a word.
    pub const TIMEOUT: Duration = Duration::from_secs(2);

    /// `program` begins what takes long; `words` say how far it has come, or what it waits for.
    #[expect(clippy::disallowed_methods, reason = "progress is reported in real time")]
    pub fn begin(program: &'static str, words: impl Fn() -> String + Send + 'static) -> Self {
        let (end, ended) = mpsc::channel();
        let thread = thread::spawn(move || {
            let (began, is_terminal) = (Instant::now(), io::stderr().is_terminal());
            let mut pause = Self::TIMEOUT;
            while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                pause = PACE;
                // On a terminal one line that changes; in a file a line each.
                let (begin, end) = if is_terminal { ("\r", " ") } else { ("", "\n") };
                let seconds = began.elapsed().as_secs();
                _ = write!(stderr(), "{begin}{program}: {}, {seconds} s{end}", words());
            }
            if pause == PACE && is_terminal {
                _ = writeln!(stderr());
            }
        });
        Self { end: Some(end), thread: Some(thread) }
    }
}

impl Drop for ProgressReporter {
    fn drop(&mut self) {
        drop(self.end.take());
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}
