//! Records the history of a run, with one JSON line per client call or fault.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Context, Result};
use kvstore::client::Error;
use kvstore_testkit::checker::history::Attempt;
use serde_json::{Value as Json, json};

/// Writes the history file. Timestamps are nanoseconds since the start of the run, from one
/// monotonic clock.
pub(crate) struct Recorder {
    began: Instant,
    attempts: AtomicU64,
    file: Mutex<BufWriter<File>>,
}

impl Recorder {
    pub(crate) fn create(path: &Path) -> Result<Self> {
        let file =
            File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
        let file = Mutex::new(BufWriter::new(file));
        Ok(Self { began: Instant::now(), attempts: AtomicU64::new(1), file })
    }

    /// Returns the nanoseconds since the start of the run.
    pub(crate) fn now_ns(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).expect("a run is shorter than 500 years")
    }

    /// Returns a unique id for a new attempt.
    pub(crate) fn next_attempt(&self) -> u64 {
        self.attempts.fetch_add(1, Ordering::Relaxed)
    }

    /// Records a finished attempt. `how` holds the number of sends or the error, which the checkers
    /// ignore.
    pub(crate) fn attempt(&self, attempt: &Attempt, how: &Result<u32, Error>) {
        let mut line: Json =
            serde_json::from_str(&attempt.to_string()).expect("an attempt is JSON");
        match how {
            Ok(sent) => line["attempts"] = json!(sent),
            Err(error) => line["error"] = json!(error.to_string()),
        }
        self.write(&line);
    }

    /// Records an injected fault.
    pub(crate) fn fault(&self, what: &str) {
        self.write(&json!({ "at_ns": self.now_ns(), "fault": what }));
    }

    /// Writes all buffered lines to the file.
    pub(crate) fn flush(&self) -> Result<()> {
        Ok(self.file.lock().expect("writing does not panic").flush()?)
    }

    fn write(&self, line: &Json) {
        let mut file = self.file.lock().expect("writing does not panic");
        writeln!(file, "{line}").expect("the history can be written");
    }
}
