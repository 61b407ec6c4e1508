//! How much was read, for whoever waits.

use std::fs;

use kvstore::terminal::ProgressReporter;

/// Tells of it until it is dropped, if that takes long.
pub(crate) fn watch_reading() -> ProgressReporter {
    let before = read_bytes();
    ProgressReporter::begin("kvstore", move || match (read_bytes() - before) >> 20 {
        0 => "reading".to_owned(),
        mebibytes => format!("{mebibytes} MiB"),
    })
}

/// What this process has read so far of files and pipes, as the system counts it.
fn read_bytes() -> u64 {
    let counts = fs::read_to_string("/proc/self/io").unwrap_or_default();
    counts.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).unwrap_or(0)
}
