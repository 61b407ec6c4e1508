//! Writes the log to stderr from a dedicated thread.
//!
//! Writing to a full pipe blocks. A blocked leader would lose its leadership, and a blocked gateway
//! would let its callers' leases expire. So log lines go to the thread through a bounded queue.
//! When the queue is full, lines are dropped and counted.
//!
//! A server's other output, such as the reason for a failed start, goes through
//! [`write_with_timeout`], so a full pipe cannot keep the server from starting or exiting either.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Duration;
use std::{env, panic, thread};

use env_logger::Target;
use env_logger::fmt::Formatter;
use log::{Level, LevelFilter, Record, warn};
use serde_json::Value;

use super::stderr;

/// The maximum number of log lines waiting to be written.
const QUEUE_LINES: usize = 4096;
/// How long an exiting process waits for its log to be written. It outlasts a typical stall of the
/// machine, so that the last line, which explains the exit, is not lost.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

enum Order {
    Line(Vec<u8>),
    /// A request that the log thread signal this channel once all earlier lines have been written.
    Flush(SyncSender<()>),
}

/// The sending end of the log queue.
#[derive(Clone, Debug)]
pub struct LogWriter {
    queue: SyncSender<Order>,
    dropped: u64,
    /// Whether stderr is one of the outputs.
    has_stderr: bool,
}

/// Starts the log thread and installs the logger. The filter comes from `RUST_LOG` and defaults to
/// `info`.
pub fn init() -> LogWriter {
    init_with(LevelFilter::Info, Format::Text, true, Vec::new())
}

/// The form of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The time, the level and the message.
    Text,
    /// An object with the fields `level`, `ts`, `caller` and `msg`.
    Json,
}

/// Starts the logger like [`init`], but writes each line to all `outputs`, and to stderr only if
/// `has_stderr` is set. Logs up to `level` unless `RUST_LOG` is set.
pub fn init_with(
    level: LevelFilter,
    format: Format,
    has_stderr: bool,
    mut outputs: Vec<Box<dyn Write + Send>>,
) -> LogWriter {
    if has_stderr {
        outputs.push(Box::new(stderr()));
    }
    let (queue, orders) = mpsc::sync_channel(QUEUE_LINES);
    thread::spawn(move || write_out(&orders, outputs));
    let writer = LogWriter { queue, dropped: 0, has_stderr };
    report_panics(writer.clone());
    let wanted = env::var("RUST_LOG").unwrap_or_else(|_| level.to_string());
    let filters = check(&wanted);
    let mut builder = env_logger::Builder::new();
    if format == Format::Json {
        builder.format(write_json);
    }
    builder
        .parse_filters(filters.unwrap_or("info"))
        .format_timestamp_millis()
        .format_target(false)
        .target(Target::Pipe(Box::new(writer.clone())))
        .init();
    if let Err(malformed) = filters {
        warn!(
            "invalid RUST_LOG filter {malformed:?}, using info instead: expected LEVEL or \
             MODULE=LEVEL, where LEVEL is off, error, warn, info, debug or trace"
        );
    }
    writer
}

fn write_json(out: &mut Formatter, record: &Record<'_>) -> io::Result<()> {
    let level = record.level().as_str().to_lowercase();
    let time = out.timestamp_micros();
    let caller = Value::from(format!("{}:{}", record.target(), record.line().unwrap_or(0)));
    let message = Value::from(record.args().to_string());
    writeln!(out, r#"{{"level":"{level}","ts":"{time}","caller":{caller},"msg":{message}}}"#)
}

/// Writes `line` and a newline to `stream` on a helper thread, and waits at most one second for the
/// write. Errors are ignored, because there is nowhere left to report them.
pub fn write_with_timeout<W: Write + 'static>(stream: fn() -> W, line: &str) {
    let line = format!("{line}\n");
    let write = move || _ = stream().write_all(line.as_bytes());
    let (done, is_done) = mpsc::sync_channel(1);
    let write_on_thread = write.clone();
    let spawned = thread::Builder::new().spawn(move || {
        write_on_thread();
        _ = done.send(());
    });
    match spawned {
        Ok(_) => _ = is_done.recv_timeout(FLUSH_TIMEOUT),
        // No thread could be spawned, so write on this thread. The line may be the error that
        // reports the shortage of threads, so it must not be lost.
        Err(_) => write(),
    }
}

/// Installs a panic hook that logs with a timeout. The default hook would block if stderr is a full
/// pipe, and the panicked node would keep its port and its data directory lock.
fn report_panics(log: LogWriter) {
    panic::set_hook(Box::new(move |panic| {
        let mut report =
            format!("thread '{}' {panic}", thread::current().name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            report = format!("{report}\n{backtrace}");
        }
        log.report_failure(&report);
    }));
}

/// Validates the `RUST_LOG` value `wanted`. Returns the filters to apply, or the first malformed
/// part as the error.
///
/// Without this check, env_logger would take a mistyped level for a module name and then log
/// nothing. It would also report other mistakes directly on stderr, which blocks if stderr is a
/// full pipe.
fn check(wanted: &str) -> Result<&str, &str> {
    let (directives, pattern) = wanted.split_once('/').unwrap_or((wanted, ""));
    if pattern.contains('/') {
        return Err(wanted);
    }
    let is_level = |word: &str| word.parse::<LevelFilter>().is_ok();
    let is_valid = |directive: &str| match directive.split_once('=') {
        Some((_, level)) => level.is_empty() || is_level(level.trim()),
        None => {
            is_level(directive)
                || directive.contains(':')
                || ["", "kvstore", "kv_gateway", "kv_etcd"].contains(&directive)
        }
    };
    match directives.split(',').map(str::trim).find(|directive| !is_valid(directive)) {
        None => Ok(if wanted.trim().is_empty() { "info" } else { wanted }),
        Some(malformed) => Err(malformed),
    }
}

fn write_out(orders: &Receiver<Order>, mut outputs: Vec<Box<dyn Write + Send>>) {
    for order in orders {
        match order {
            // If an output is closed, there is nowhere to report the error.
            Order::Line(line) => {
                for output in &mut outputs {
                    _ = output.write_all(&line);
                }
            }
            Order::Flush(done) => _ = done.try_send(()),
        }
    }
}

impl LogWriter {
    /// Waits up to one second for the queued lines to be written, and returns whether they were.
    pub fn flush(&self) -> bool {
        let (done, is_done) = mpsc::sync_channel(1);
        self.queue.try_send(Order::Flush(done)).is_ok()
            && is_done.recv_timeout(FLUSH_TIMEOUT).is_ok()
    }

    /// Logs why a thread or the process fails, and waits for the line to be written. If the log has
    /// not put `reason` on stderr, also prints it there, because a log file may be on the disk that
    /// has failed.
    pub fn report_failure(&self, reason: &str) {
        // Flush first, because a full queue would drop the line.
        let is_flowing = self.flush();
        log::error!("{reason}");
        let is_logged = is_flowing && self.flush() && log::log_enabled!(Level::Error);
        if !(is_logged && self.has_stderr) {
            write_with_timeout(stderr, reason);
        }
    }
}

impl Write for LogWriter {
    /// Queues one log line, or drops it if the queue is full. env_logger passes a complete line in
    /// each call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut bytes = line.to_vec();
        if self.dropped > 0 {
            bytes.splice(0..0, format!("({} lines dropped)\n", self.dropped).into_bytes());
        }
        match self.queue.try_send(Order::Line(bytes)) {
            Ok(()) => self.dropped = 0,
            Err(_) => self.dropped += 1,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::stdout;

    #[test]
    fn panic_reaches_each_output_and_stderr_once() {
        const NAME: &str = "log_writer::tests::panic_reaches_each_output_and_stderr_once";
        if let Ok(has_stderr) = env::var("PANICS_WITH_STDERR") {
            init_with(
                LevelFilter::Info,
                Format::Json,
                has_stderr == "true",
                vec![Box::new(stdout())],
            );
            panic!("on purpose");
        }
        // A process has only one logger, so this test runs itself again.
        for has_stderr in [false, true] {
            let mut again = Command::new(env::current_exe().unwrap());
            again
                .arg(NAME)
                .env("PANICS_WITH_STDERR", has_stderr.to_string())
                .env_remove("RUST_LOG");
            let output = again.output().unwrap();
            let [logged, printed] =
                [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
            assert!(
                logged.contains(r#"{"level":"error""#) && logged.contains(r"\non purpose"),
                "{logged}"
            );
            assert_eq!(printed.matches("on purpose").count(), 1, "{printed}");
            assert_eq!(printed.starts_with('{'), has_stderr, "{printed}");
        }
    }

    #[test]
    fn mistyped_log_level_does_not_disable_logging() {
        for filters in ["warn", "WARN", "debug,mio=off", "kvstore::internals::server", "kvstore"] {
            assert_eq!(check(filters), Ok(filters));
        }
        assert_eq!((check(""), check(" ")), (Ok("info"), Ok("info")));
        assert_eq!((check("warning"), check("info,verbose")), (Err("warning"), Err("verbose")));
    }

    #[test]
    fn filter_that_env_logger_would_report_on_stderr_is_rejected() {
        for filters in ["kvstore=loud", "kvstore=info=debug", "info/a/b"] {
            assert_eq!(check(filters), Err(filters));
        }
        assert_eq!(check("info,,mio=loud"), Err("mio=loud"));
        for filters in ["info,", "kvstore=", "kvstore= debug", "info/leader, term"] {
            assert_eq!(check(filters), Ok(filters));
        }
    }
}
