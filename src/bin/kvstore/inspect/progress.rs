//! Shows progress while a large backup or data directory is being read.

use kvstore_cli::ProgressReporter;
use kvstore_process::resources::transferred_bytes;

/// Starts printing how many MiB this process has read, if reading takes long. Printing stops when
/// the returned reporter is dropped.
pub(crate) fn watch_reading() -> ProgressReporter {
    let before = transferred_bytes()[0];
    ProgressReporter::begin("kvstore", move || match (transferred_bytes()[0] - before) >> 20 {
        0 => "reading".to_owned(),
        mebibytes => format!("{mebibytes} MiB"),
    })
}
