//! Step 5: a key-value server that closes idle connections.
//!
//! docs/learning/course/5-timers.md explains it.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, ErrorKind, Read, Write};
use std::mem;
use std::time::{Duration, Instant};

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use slab::Slab;

use crate::settings;
use crate::timers::Heap as Timers;

/// The token of a connection is its key in the slab, which never gets this high.
const LISTENER: Token = Token(usize::MAX);

/// The most that one turn reads from one connection, so that no client can keep the thread.
const READ_BYTES: usize = 4 << 10;
/// A connection with this much unsent output is paused.
const MAX_UNSENT_BYTES: usize = 64 << 10;
/// The longest payload of a request.
const MAX_PAYLOAD_BYTES: usize = 1 << 20;

/// Serves clients until an error occurs that is not the fault of one connection.
pub(crate) fn main() -> io::Result<()> {
    let poll = Poll::new()?;
    let mut listener = TcpListener::bind(settings::address())?;
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
    println!("listening on {}", listener.local_addr()?);

    let mut server = Server {
        poll,
        listener,
        connections: Slab::new(),
        ready: BTreeSet::new(),
        values: HashMap::new(),
        timers: Timers::new(),
        idle_timeout: settings::idle_timeout(),
    };
    let mut events = Events::with_capacity(1024);
    loop {
        server.turn(&mut events)?;
    }
}

/// A connection is removed only at the end of a turn, so each key in `ready` is in `connections`.
struct Server {
    poll: Poll,
    listener: TcpListener,
    connections: Slab<Connection>,
    /// The connections that a turn visits: those with an event, and those with work left over.
    ready: BTreeSet<usize>,
    values: HashMap<Vec<u8>, Vec<u8>>,
    /// The time at which each connection counts as idle.
    timers: Timers,
    idle_timeout: Duration,
}

impl Server {
    /// Runs one iteration of the event loop.
    fn turn(&mut self, events: &mut Events) -> io::Result<()> {
        match self.poll.poll(events, self.timeout()) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            result => result?,
        }
        let now = Instant::now();
        for event in events.iter() {
            match event.token() {
                LISTENER => self.accept()?,
                Token(key) => {
                    // The next `read` reports the end of the input or an error, too.
                    self.connections[key].is_readable |=
                        event.is_readable() || event.is_read_closed() || event.is_error();
                    self.ready.insert(key);
                }
            }
        }
        self.read_and_handle();
        self.run_timers(now);
        self.flush_and_close();
        Ok(())
    }

    /// Returns how long `poll` may sleep. `None` means until the next event.
    fn timeout(&self) -> Option<Duration> {
        // The kernel does not report the same input twice, so sleeping now could be for ever.
        if !self.ready.is_empty() {
            return Some(Duration::ZERO);
        }
        // EXERCISE: Sleep no longer than until the next timer.
        let wake = self.timers.next_wake()?;
        Some(wake.saturating_duration_since(Instant::now()))
        // END OF EXERCISE
    }

    /// Accepts all waiting connections, because one event can stand for many of them.
    fn accept(&mut self) -> io::Result<()> {
        loop {
            match self.listener.accept() {
                // If this fails, the stream is dropped, which closes only that connection.
                Ok((stream, _)) => _ = self.add(stream),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Registers a new connection with the poll.
    fn add(&mut self, mut stream: TcpStream) -> io::Result<()> {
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
            connection.must_close |= connection.handle(&mut self.values).is_err();
        }
    }

    /// Restarts the timers of active connections, and marks idle connections for closing.
    fn run_timers(&mut self, now: Instant) {
        // EXERCISE: Restart the timer of each ready connection. Then handle those that are due.
        // This comes first, so that a client whose request has just arrived does not count as idle.
        for &key in &self.ready {
            self.timers.set(key, now + self.idle_timeout);
        }
        while let Some(key) = self.timers.pop_due(now) {
            self.connections[key].must_close = true;
            self.ready.insert(key);
        }
        // END OF EXERCISE
    }

    /// Writes the output, and closes finished connections. Those with work left stay ready.
    fn flush_and_close(&mut self) {
        for key in mem::take(&mut self.ready) {
            let connection = &mut self.connections[key];
            if !connection.must_close {
                connection.must_close = connection.flush().is_err();
            }
            if connection.must_close {
                // Dropping the stream closes the socket, which also removes it from the poll.
                self.connections.remove(key);
                self.timers.cancel(key);
            } else if connection.has_work() {
                self.ready.insert(key);
            }
        }
    }
}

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
            must_close: false,
        }
    }

    fn wants_to_read(&self) -> bool {
        self.is_readable && !self.has_backlog
    }

    /// Returns whether the next turn can make progress without a new event.
    fn has_work(&self) -> bool {
        self.wants_to_read() || (self.has_backlog && !self.is_paused())
    }

    /// Returns whether the client's further input must wait.
    fn is_paused(&self) -> bool {
        self.output.len() >= MAX_UNSENT_BYTES
    }

    /// Reads at most `READ_BYTES` into `input`. An error means that the connection must close.
    fn read(&mut self) -> io::Result<()> {
        let mut buffer = [0; READ_BYTES];
        match self.stream.read(&mut buffer) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => self.input.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_readable = false,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Handles the complete requests in `input`, until the connection is paused.
    fn handle(&mut self, values: &mut HashMap<Vec<u8>, Vec<u8>>) -> io::Result<()> {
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
                    values.insert(key.to_vec(), value.to_vec());
                    push_frame(&mut self.output, b"ok");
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
