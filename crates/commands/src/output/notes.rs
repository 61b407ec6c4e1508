//! Prints the warnings of the client library on stderr.

use kvstore_cli::print_error;
use log::{LevelFilter, Log, Metadata, Record};

struct Notes;

impl Log for Notes {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        // The commands report the failures of the lower layers in their own words.
        if record.target().starts_with("kvstore_client::operations") {
            print_error(format_args!("kv_client: note: {}", record.args()));
        }
    }

    fn flush(&self) {}
}

/// Prints the warnings from now on, unless the process already has a logger.
pub(crate) fn print_notes() {
    if log::set_logger(&Notes).is_ok() {
        log::set_max_level(LevelFilter::Warn);
    }
}
