//! Step 8: a key-value server that survives running out of descriptors, and stops gracefully.
//!
//! docs/learning/course/8-running-out.md explains it.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, ErrorKind, Read, Write};
use std::mem;
use std::net::Shutdown;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook_mio::v1_0::Signals;
use slab::Slab;
use socket2::{SockRef, TcpKeepalive};

use crate::log_file::LogFile;
use crate::settings;
use crate::timers::Wheel as Timers;

/// The token of a connection is its key in the slab, which never gets this high.
const LISTENER: Token = Token(usize::MAX);
const WAKER: Token = Token(usize::MAX - 1);
const SIGNALS: Token = Token(usize::MAX - 2);

/// The most that one turn reads from one connection, so that no client can keep the thread.
const READ_BYTES: usize = 4 << 10;
/// A connection with this much unsent output is paused.
const MAX_UNSENT_BYTES: usize = 64 << 10;
/// The longest payload of a request.
const MAX_PAYLOAD_BYTES: usize = 1 << 20;
/// The time before and between keep-alive probes. It is this short so that you can watch it work.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait after a failed `accept`.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// How long clients get to read their last responses after a signal.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Serves clients until a signal arrives, or the poll or the disk fails.
pub(crate) fn main() -> io::Result<()> {
    let poll = Poll::new()?;
    let mut listener = TcpListener::bind(settings::address())?;
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    poll.registry().register(&mut signals, SIGNALS, Interest::READABLE)?;
    let (log, values) = LogFile::open(&settings::log_path())?;
    let disk = Disk::start(log, Waker::new(poll.registry(), WAKER)?);
    println!("listening on {}", listener.local_addr()?);

    let mut server = Server {
        poll,
        listener: Some(listener),
        connections: Slab::new(),
        ready: BTreeSet::new(),
        values,
        disk,
        timers: Timers::new(),
        idle_timeout: settings::idle_timeout(),
        signals,
        accept_at: None,
        stop_at: None,
    };
    let mut events = Events::with_capacity(1024);
    while !server.has_stopped() {
        server.turn(&mut events)?;
    }
    Ok(())
}

/// A connection is removed only at the end of a turn, so each key in `ready` is in `connections`.
struct Server {
    poll: Poll,
    /// This is `None` once the server is stopping.
    listener: Option<TcpListener>,
    connections: Slab<Connection>,
    /// The connections that a turn visits: those with an event, and those with work left over.
    ready: BTreeSet<usize>,
    values: HashMap<Vec<u8>, Vec<u8>>,
    disk: Disk,
    /// The time at which each connection counts as idle.
    timers: Timers,
    idle_timeout: Duration,
    signals: Signals,
    /// When to call `accept` again after a failure.
    accept_at: Option<Instant>,
    /// The end of the grace period, once a signal has arrived.
    stop_at: Option<Instant>,
}

impl Server {
    // ANCHOR: turn
    /// Runs one iteration of the event loop.
    fn turn(&mut self, events: &mut Events) -> io::Result<()> {
        match self.poll.poll(events, self.timeout()) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            result => result?,
        }
        let now = Instant::now();
        for event in events.iter() {
            match event.token() {
                LISTENER => self.accept(now),
                SIGNALS => self.on_signals(now),
                WAKER => self.finish_puts()?,
                Token(key) => {
                    // The next `read` reports the end of the input or an error, too.
                    self.connections[key].is_readable |=
                        event.is_readable() || event.is_read_closed() || event.is_error();
                    self.ready.insert(key);
                }
            }
        }
        if self.accept_at.take_if(|at| *at <= now).is_some() {
            self.accept(now);
        }
        self.read_and_handle();
        self.run_timers(now);
        self.flush_and_close();
        Ok(())
    }
    // ANCHOR_END: turn

    /// Returns how long `poll` may sleep. `None` means until the next event.
    fn timeout(&self) -> Option<Duration> {
        // The kernel does not report the same input twice, so sleeping now could be for ever.
        if !self.ready.is_empty() {
            return Some(Duration::ZERO);
        }
        let wakes = [self.timers.next_wake(), self.accept_at, self.stop_at];
        let wake = wakes.into_iter().flatten().min()?;
        Some(wake.saturating_duration_since(Instant::now()))
    }

    /// Accepts all waiting connections, because one event can stand for many of them.
    fn accept(&mut self, now: Instant) {
        while let Some(listener) = &self.listener {
            match listener.accept() {
                // If this fails, the stream is dropped, which closes only that connection.
                Ok((stream, _)) => _ = self.add(stream),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // EXERCISE: Survive the error, and try again later.
                Err(error) => {
                    eprintln!("accept failed: {error}");
                    std::process::exit(1);
                } // END OF EXERCISE
            }
        }
    }

    /// Registers a new connection with the poll.
    fn add(&mut self, mut stream: TcpStream) -> io::Result<()> {
        // A turn already collects its output into one write, so the kernel need not wait for more.
        stream.set_nodelay(true)?;
        let probes = TcpKeepalive::new().with_time(PROBE_INTERVAL).with_interval(PROBE_INTERVAL);
        SockRef::from(&stream).set_tcp_keepalive(&probes.with_retries(2))?;
        let entry = self.connections.vacant_entry();
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll.registry().register(&mut stream, Token(entry.key()), interest)?;
        self.ready.insert(entry.key());
        entry.insert(Connection::new(stream));
        Ok(())
    }

    /// Reads once from each ready connection, and handles what has arrived.
    fn read_and_handle(&mut self) {
        for &key in &self.ready {
            let connection = &mut self.connections[key];
            if connection.wants_to_read() {
                connection.must_close |= connection.read().is_err();
            }
            if self.stop_at.is_none() {
                connection.must_close |=
                    connection.handle(key, &self.values, &mut self.disk).is_err();
            }
        }
    }

    /// Applies the puts that have reached the disk, and responds to them.
    fn finish_puts(&mut self) -> io::Result<()> {
        while let Some(result) = self.disk.next_done() {
            // After a failed write or sync, the file's content is unknown, so the server exits.
            let put = result?;
            self.values.insert(put.key, put.value);
            let connection = &mut self.connections[put.connection];
            connection.is_waiting = false;
            push_frame(&mut connection.output, b"ok");
            self.ready.insert(put.connection);
        }
        Ok(())
    }

    /// Restarts the timers of active connections, and marks idle connections for closing.
    fn run_timers(&mut self, now: Instant) {
        // This comes first, so that a client whose request has just arrived does not count as idle.
        for &key in &self.ready {
            self.timers.set(key, now + self.idle_timeout);
        }
        while let Some(key) = self.timers.pop_due(now) {
            // A client that waits for the disk is not idle. Nor is one that reads too slowly to
            // cause a writable event, which only a `write` can show.
            let connection = &mut self.connections[key];
            let unsent = connection.output.len();
            if connection.flush().is_ok() && connection.output.len() < unsent {
                self.timers.set(key, now + self.idle_timeout);
            } else {
                connection.must_close |= !connection.is_waiting;
            }
            self.ready.insert(key);
        }
    }

    /// Writes the output, and closes finished connections. Those with work left stay ready.
    fn flush_and_close(&mut self) {
        for key in mem::take(&mut self.ready) {
            let connection = &mut self.connections[key];
            if !connection.must_close {
                connection.must_close = connection.flush().is_err();
            }
            if self.stop_at.is_some() {
                connection.must_close |= connection.wind_down().is_err();
            }
            if connection.is_done() {
                // Dropping the stream closes the socket, which also removes it from the poll.
                self.connections.remove(key);
                self.timers.cancel(key);
            } else if connection.has_work() {
                self.ready.insert(key);
            }
        }
    }

    /// Begins to stop at the first signal, and ends the grace period at the second.
    fn on_signals(&mut self, now: Instant) {
        for _ in self.signals.pending() {
            // EXERCISE: Close the listener, set `stop_at`, and make all connections ready.
            self.stop_at = Some(now);
            // END OF EXERCISE
        }
    }

    fn has_stopped(&self) -> bool {
        self.stop_at.is_some_and(|at| self.connections.is_empty() || at <= Instant::now())
    }
}

/// A connection stays in the slab while it `is_waiting`, even if it has failed. Otherwise a new
/// connection could get its key, and with it the response to its put.
struct Connection {
    stream: TcpStream,
    /// The bytes that have been read but not handled.
    input: Vec<u8>,
    /// The bytes that the kernel has not accepted yet.
    output: Vec<u8>,
    /// An event sets this, and only a `read` that finds nothing more clears it.
    is_readable: bool,
    /// Whether a pause has left input unhandled.
    has_backlog: bool,
    /// Whether a put of this connection is on its way to the disk.
    is_waiting: bool,
    /// Whether the client has said that it will send nothing more.
    input_ended: bool,
    /// Whether the server has said that it will send nothing more.
    output_ended: bool,
    must_close: bool,
}

impl Connection {
    fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            input: Vec::new(),
            output: Vec::new(),
            is_readable: false,
            has_backlog: false,
            is_waiting: false,
            input_ended: false,
            output_ended: false,
            must_close: false,
        }
    }

    fn wants_to_read(&self) -> bool {
        self.is_readable && !self.has_backlog && !self.input_ended
    }

    /// Returns whether the next turn can make progress without a new event.
    fn has_work(&self) -> bool {
        !self.must_close && (self.wants_to_read() || (self.has_backlog && !self.is_paused()))
    }

    /// Returns whether the client's further input must wait.
    fn is_paused(&self) -> bool {
        self.is_waiting || self.output.len() >= MAX_UNSENT_BYTES
    }

    /// Returns whether the connection can be closed now.
    fn is_done(&self) -> bool {
        let is_served = self.input_ended && !self.has_backlog && self.output.is_empty();
        (self.must_close || is_served) && !self.is_waiting
    }

    /// Reads at most `READ_BYTES` into `input`. An error means that the connection must close.
    fn read(&mut self) -> io::Result<()> {
        let mut buffer = [0; READ_BYTES];
        match self.stream.read(&mut buffer) {
            Ok(0) => self.input_ended = true,
            Ok(count) => self.input.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_readable = false,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Handles the complete requests in `input`, until the connection is paused.
    fn handle(
        &mut self,
        connection: usize,
        values: &HashMap<Vec<u8>, Vec<u8>>,
        disk: &mut Disk,
    ) -> io::Result<()> {
        while !self.is_paused()
            && let Some(request) = cut_frame(&mut self.input)?
        {
            let words: Vec<&[u8]> = request.splitn(3, |byte| *byte == b' ').collect();
            match words[..] {
                [b"get", key] => match values.get(key) {
                    Some(value) => push_frame(&mut self.output, &[b"value ", &value[..]].concat()),
                    None => push_frame(&mut self.output, b"none"),
                },
                [b"put", key, value] => {
                    disk.submit(Put { connection, key: key.to_vec(), value: value.to_vec() });
                    self.is_waiting = true;
                }
                _ => push_frame(&mut self.output, b"error: send `get KEY` or `put KEY VALUE`"),
            }
        }
        self.has_backlog = self.is_paused() && !self.input.is_empty();
        Ok(())
    }

    /// Writes as much of `output` as the kernel accepts, and keeps the rest.
    fn flush(&mut self) -> io::Result<()> {
        while !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => _ = self.output.drain(..count),
                // A writable event makes the connection ready again.
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Ends the connection of a stopping server without losing a response.
    fn wind_down(&mut self) -> io::Result<()> {
        // EXERCISE: Discard the input. After the last response, shut down the sending direction.
        // END OF EXERCISE
        Ok(())
    }
}

/// Removes the first frame from `input` and returns its payload, or `None` if it is incomplete.
fn cut_frame(input: &mut Vec<u8>) -> io::Result<Option<Vec<u8>>> {
    let Some((header, rest)) = input.split_first_chunk() else { return Ok(None) };
    let length = u32::from_le_bytes(*header) as usize;
    if length > MAX_PAYLOAD_BYTES {
        return Err(io::Error::new(ErrorKind::InvalidData, "the frame is too long"));
    }
    let Some(payload) = rest.get(..length).map(<[u8]>::to_vec) else { return Ok(None) };
    input.drain(..4 + length);
    Ok(Some(payload))
}

/// Appends a frame to `output`: the length of `payload` in four bytes, and then `payload`.
fn push_frame(output: &mut Vec<u8>, payload: &[u8]) {
    output.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    output.extend_from_slice(payload);
}

struct Put {
    /// The slab key of the connection that waits for this put.
    connection: usize,
    key: Vec<u8>,
    value: Vec<u8>,
}

/// The loop's side of the worker thread. The channels need no limit, because each connection has at
/// most one put in them.
struct Disk {
    puts: Sender<Put>,
    done: Receiver<io::Result<Put>>,
}

impl Disk {
    fn start(mut log: LogFile, waker: Waker) -> Self {
        let (puts, waiting) = mpsc::channel::<Put>();
        let (results, done) = mpsc::channel();
        thread::spawn(move || {
            for put in waiting {
                // Send first, or the loop could wake up, find nothing, and sleep again.
                _ = results.send(log.append(&put.key, &put.value).map(|()| put));
                waker.wake().expect("the poll can be woken");
            }
        });
        Self { puts, done }
    }

    /// Starts to write `put`. The waker reports when it is on disk.
    fn submit(&mut self, put: Put) {
        self.puts.send(put).expect("the worker thread is running");
    }

    /// Returns the oldest finished put, without waiting.
    fn next_done(&mut self) -> Option<io::Result<Put>> {
        self.done.try_recv().ok()
    }
}
