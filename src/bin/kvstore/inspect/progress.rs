//! Shows progress while a large backup or data directory is being read.

use std::fs;

use kvstore_support::terminal::ProgressReporter;

/// Starts printing how many MiB this process has read, if reading takes long. Printing stops when the
/// returned reporter is dropped.
pub(crate) fn watch_reading() -> ProgressReporter {
    let before = read_bytes();
    ProgressReporter::begin("kvstore", move || match (read_bytes() - before) >> 20 {
        0 => "reading".to_owned(),
        mebibytes => format!("{mebibytes} MiB"),
    })
}

/// Returns how many bytes this process has read from files and pipes, according to the kernel.
fn read_bytes() -> u64 {
    let counts = fs::read_to_string("/proc/self/io").unwrap_or_default();
    counts.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).unwrap_or(0)
}
