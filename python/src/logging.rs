//! Sends each log record to Python as one datagram.

use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::OnceLock;

use log::{Level, Log, Metadata, Record};
use pyo3::prelude::*;

/// Each process replaces this socket with one of its own that never blocks. A queue would need a
/// lock, which another thread may hold at a `fork`.
static SOCKET: OnceLock<UnixDatagram> = OnceLock::new();

/// Returns the number that Python's module `logging` has for `level`.
fn number(level: Level) -> u8 {
    match level {
        Level::Error => 40,
        Level::Warn => 30,
        Level::Info => 20,
        Level::Debug => 10,
        Level::Trace => 5,
    }
}

struct Logger;

impl Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        let line = format!("{} {}", number(record.level()), record.args());
        // If Python is far behind, losing a record is better than stalling a node.
        _ = SOCKET.get().map(|socket| socket.send(line.as_bytes()));
    }

    fn flush(&self) {}
}

/// Enables the records of at least `level`, and returns the descriptor to which they are sent.
#[pyfunction]
pub(crate) fn log_descriptor(level: i64) -> PyResult<RawFd> {
    let socket = UnixDatagram::unbound()?;
    _ = log::set_logger(&Logger);
    let lowest = Level::iter().take_while(|it| i64::from(number(*it)) >= level).last();
    log::set_max_level(lowest.map_or(log::LevelFilter::Off, |it| it.to_level_filter()));
    Ok(SOCKET.get_or_init(|| socket).as_raw_fd())
}
