//! Step 3: an echo server that copes with a client that reads slowly.
//!
//! docs/learning/course/3-partial-writes.md explains it.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read, Write};
use std::mem;
use std::time::Duration;

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use slab::Slab;

use crate::settings;

/// The token of a connection is its key in the slab, which never gets this high.
const LISTENER: Token = Token(usize::MAX);

/// The most that one turn reads from one connection, so that no client can keep the thread.
const READ_BYTES: usize = 4 << 10;
/// A connection with this much unsent output is paused.
const MAX_UNSENT_BYTES: usize = 64 << 10;

/// Serves clients until an error occurs that is not the fault of one connection.
pub(crate) fn main() -> io::Result<()> {
    let poll = Poll::new()?;
    let mut listener = TcpListener::bind(settings::address())?;
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
    println!("listening on {}", listener.local_addr()?);

    let mut server = Server { poll, listener, connections: Slab::new(), ready: BTreeSet::new() };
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
}

impl Server {
    /// Runs one iteration of the event loop.
    fn turn(&mut self, events: &mut Events) -> io::Result<()> {
        match self.poll.poll(events, self.timeout()) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            result => result?,
        }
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
        self.flush_and_close();
        Ok(())
    }

    /// Returns how long `poll` may sleep. `None` means until the next event.
    fn timeout(&self) -> Option<Duration> {
        // The kernel does not report the same input twice, so sleeping now could be for ever.
        if self.ready.is_empty() { None } else { Some(Duration::ZERO) }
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
            connection.output.append(&mut connection.input);
        }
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
    must_close: bool,
}

impl Connection {
    fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            input: Vec::new(),
            output: Vec::new(),
            is_readable: false,
            must_close: false,
        }
    }

    fn wants_to_read(&self) -> bool {
        self.is_readable && !self.is_paused()
    }

    /// Returns whether the next turn can make progress without a new event.
    fn has_work(&self) -> bool {
        self.wants_to_read()
    }

    /// Returns whether the client's further input must wait.
    fn is_paused(&self) -> bool {
        // EXERCISE: Pause a connection that has too much unsent output.
        false
        // END OF EXERCISE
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

    /// Writes as much of `output` as the kernel accepts, and keeps the rest.
    fn flush(&mut self) -> io::Result<()> {
        // EXERCISE: Write until `output` is empty or the socket would block.
        self.stream.write_all(&mem::take(&mut self.output))
        // END OF EXERCISE
    }
}
