//! Queues each log record for a thread of Python.

use std::future::poll_fn;
use std::mem;
use std::sync::{Mutex, OnceLock};
use std::task::{Poll, Waker};

use log::{Level, Log, Metadata, Record};
use pyo3::prelude::*;

use crate::call::Call;
use crate::errors::in_python_terms;
use crate::owned::{lock, this_process};

/// If Python is this many records behind, losing one is better than stalling a node.
const MAX_RECORDS: usize = 4_096;

static FIRST: OnceLock<Box<Queue>> = OnceLock::new();

/// The records of one process. The child of a fork appends a queue of its own, because another thread
/// may have held the parent's lock.
struct Queue {
    process: u64,
    state: Mutex<State>,
    of_child: OnceLock<Box<Queue>>,
}

#[derive(Default)]
struct State {
    records: Vec<(u8, String)>,
    reader: Option<Waker>,
    has_ended: bool,
}

impl Queue {
    /// Returns the place of this process's queue, which is empty until it is first needed.
    fn place() -> &'static OnceLock<Box<Self>> {
        let mut place = &FIRST;
        while let Some(inherited) = place.get().filter(|queue| queue.process != this_process()) {
            place = &inherited.of_child;
        }
        place
    }

    /// Returns this process's queue. The caller has the GIL, so no fork interrupts its creation.
    fn own(_: Python<'_>) -> &'static Self {
        Self::place().get_or_init(|| {
            Box::new(Self {
                process: this_process(),
                state: Mutex::default(),
                of_child: OnceLock::new(),
            })
        })
    }

    /// Changes the state, and wakes the reader.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.state);
        change(&mut state);
        let reader = state.reader.take();
        drop(state);
        reader.into_iter().for_each(Waker::wake);
    }
}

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
        let Some(queue) = Queue::place().get() else { return };
        let record = (number(record.level()), in_python_terms(record.args().to_string()));
        queue.change(|state| {
            if state.records.len() < MAX_RECORDS {
                state.records.push(record);
            }
        });
    }

    fn flush(&self) {}
}

/// Enables the records of at least `level`.
#[pyfunction]
pub(crate) fn enable_log(py: Python<'_>, level: i64) {
    Queue::own(py);
    _ = log::set_logger(&Logger);
    let lowest = Level::iter().take_while(|it| i64::from(number(*it)) >= level).last();
    log::set_max_level(lowest.map_or(log::LevelFilter::Off, |it| it.to_level_filter()));
}

/// Returns a call that waits for the next records. It returns none once the log has ended.
#[pyfunction]
pub(crate) fn read_log(py: Python<'_>) -> Call {
    let queue = Queue::own(py);
    Call::new(poll_fn(|context| {
        let mut state = lock(&queue.state);
        if state.records.is_empty() && !state.has_ended {
            state.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(mem::take(&mut state.records)))
    }))
}

/// Lets the reader end after the last records.
#[pyfunction]
pub(crate) fn end_log(py: Python<'_>) {
    Queue::own(py).change(|state| state.has_ended = true);
}
