//! A server that echoes lines: kvstore's event loop in miniature. `docs/learning/tutorial.md` walks
//! through it.
//!
//!     cargo run --example echo [ADDRESS]
//!
//! One thread serves every client, so it must never wait for any one of them. All sockets are
//! non-blocking, and the only call that sleeps is `poll`. One iteration of the loop is called a
//! *turn*.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

use kvstore_core::time::{Clock, Duration};
use kvstore_core::timer_wheel::{TimerKey, TimerWheel};
use kvstore_net::{self as net, Stream, TcpSocket};
use mio::net::TcpListener;
use mio::{Events, Interest, Poll, Token};

/// Every event carries the token that its socket was registered with. Connections count up from 1.
const LISTENER: Token = Token(0);
/// The most that is read from one connection per turn, so that a fast client cannot starve the
/// others.
const READ_BYTES: usize = 4 << 10;
/// A client must not be able to grow a buffer without limit. This limits the input buffer...
const MAX_LINE_BYTES: usize = 16 << 10;
/// ...and this limits the output buffer.
const MAX_UNSENT_BYTES: usize = 64 << 10;

fn main() -> io::Result<()> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7007".to_owned());
    let listener = TcpListener::bind(address.parse().map_err(io::Error::other)?)?;
    println!("listening on {}", listener.local_addr()?);
    run(listener, Duration::from_secs(10))
}

/// Runs the event loop. Closes a connection once no byte has moved on it for `idle_timeout`.
fn run(mut listener: TcpListener, idle_timeout: Duration) -> io::Result<()> {
    let mut poll = Poll::new()?;
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
    let mut events = Events::with_capacity(1024);
    let clock = Clock::start();
    let mut timers = TimerWheel::new(clock.now());
    let mut connections: BTreeMap<Token, Connection> = BTreeMap::new();
    let mut last_token = LISTENER;
    let mut buffer = [0; READ_BYTES];

    loop {
        // ANCHOR: sleep
        // 1. Sleep until a socket is ready or the next timer is due. Events are edge-triggered: the
        //    kernel does not report the same input twice. So if the last turn left input unread, do
        //    not sleep at all.
        let has_work = connections.values().any(Connection::wants_to_read);
        let until_timer = timers.next_wake().map(|wake| wake.since(clock.now()));
        match poll.poll(&mut events, if has_work { Some(Duration::ZERO) } else { until_timer }) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            result => result?,
        }
        // ANCHOR_END: sleep
        let now = clock.now();

        // 2. Record the events. Each `Stream` remembers that it is ready until a read or write
        //    shows otherwise.
        for event in &events {
            if let Some(connection) = connections.get_mut(&event.token()) {
                connection.stream.on_event(net::readiness(event));
            } else if event.token() == LISTENER {
                // One event may stand for many new connections, so accept until none is left.
                loop {
                    let mut socket = match listener.accept() {
                        Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                        result => result?.0,
                    };
                    last_token.0 += 1;
                    poll.registry().register(
                        &mut socket,
                        last_token,
                        Interest::READABLE | Interest::WRITABLE,
                    )?;
                    let stream = Stream::connected(TcpSocket::from(socket));
                    let idle_timer = timers.insert(now + idle_timeout, last_token);
                    connections
                        .insert(last_token, Connection { stream, idle_timer, input_ended: false });
                }
            }
        }

        // 3. Serve each connection once. Dropping a connection closes its socket; an error affects
        //    no other client.
        connections.retain(|_, connection| {
            let served = connection.serve(&mut buffer);
            match served {
                Ok(true) => _ = timers.reschedule(connection.idle_timer, now + idle_timeout),
                Ok(false) => {}
                Err(_) => _ = timers.cancel(connection.idle_timer),
            }
            served.is_ok()
        });

        // ANCHOR: timers
        // 4. Fire timers last, so that a client whose input has just arrived is not mistaken for an
        //    idle one.
        let mut fired = Vec::new();
        timers.advance(now, &mut fired);
        for (_, token) in fired {
            connections.remove(&token);
        }
        // ANCHOR_END: timers
    }
}

struct Connection {
    /// The socket, its readiness, and its input and output buffers.
    stream: Stream<TcpSocket>,
    idle_timer: TimerKey,
    /// The client has finished sending. It may still be waiting for the rest of its echo.
    input_ended: bool,
}

impl Connection {
    // ANCHOR: wants_to_read
    /// Returns whether to read in this turn. Back-pressure is the last condition: while a client
    /// does not read its responses, the server does not read its requests, and TCP eventually
    /// blocks the client's writes.
    fn wants_to_read(&self) -> bool {
        self.stream.is_readable() && !self.input_ended && self.stream.unsent() < MAX_UNSENT_BYTES
    }
    // ANCHOR_END: wants_to_read

    /// Reads once, echoes the complete lines, and writes. Returns whether any bytes moved, or an
    /// error if the connection should be closed.
    fn serve(&mut self, buffer: &mut [u8]) -> io::Result<bool> {
        let mut received = 0;
        if self.wants_to_read() {
            match self.stream.read(buffer) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => self.input_ended = true,
                result => received = result?,
            }
        }

        // ANCHOR: lines
        // TCP has no message boundaries: one read may bring half a line, or many lines. An
        // incomplete line stays in `input` until the rest arrives.
        while let Some(end) = self.stream.input.iter().position(|byte| *byte == b'\n') {
            let line = self.stream.input.split_to(end + 1);
            self.stream.output().put(&line);
        }
        // ANCHOR_END: lines
        self.stream.compact();
        if self.stream.input.len() > MAX_LINE_BYTES {
            return Err(ErrorKind::InvalidData.into());
        }

        // ANCHOR: flush
        // The kernel may take only part of the output. The rest stays queued until the socket is
        // writable again.
        let sent = self.stream.flush()?;
        // ANCHOR_END: flush
        if self.input_ended && !self.stream.has_output() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(received > 0 || sent > 0)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{Shutdown, TcpStream};
    use std::thread;

    use super::*;

    const NEVER: Duration = Duration::from_secs(3600);

    /// Starts a server, which runs until the test process exits, and connects to it.
    fn connect(idle_timeout: Duration) -> io::Result<TcpStream> {
        let listener = TcpListener::bind(([127, 0, 0, 1], 0).into())?;
        let client = TcpStream::connect(listener.local_addr()?)?;
        thread::spawn(move || run(listener, idle_timeout));
        client.set_read_timeout(Some(Duration::from_secs(30)))?;
        Ok(client)
    }

    #[test]
    fn echoes_every_complete_line_before_closing() -> io::Result<()> {
        let mut client = connect(NEVER)?;
        let lines: String = (0..20_000).map(|number| format!("{number:99}\n")).collect();
        let mut writer = client.try_clone()?;
        let input = format!("{lines}incomplete");
        thread::spawn(move || {
            writer.write_all(input.as_bytes()).and_then(|()| writer.shutdown(Shutdown::Write))
        });
        assert!(io::read_to_string(&mut client)? == lines, "the echo differs from the input");
        Ok(())
    }

    #[test]
    fn stops_reading_from_a_client_that_does_not_read() -> io::Result<()> {
        let mut client = connect(NEVER)?;
        client.set_write_timeout(Some(Duration::from_millis(500)))?;
        let line = format!("{:1023}\n", "");
        // 256 MiB, far more than the kernel buffers.
        let written = (0..256 << 10).try_for_each(|_| client.write_all(line.as_bytes()));
        assert_eq!(written.map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
        Ok(())
    }

    #[test]
    fn closes_a_connection_whose_line_is_too_long() -> io::Result<()> {
        let mut client = connect(NEVER)?;
        client.write_all(&[b'x'; MAX_LINE_BYTES + 1])?;
        assert_eq!(client.read(&mut [0])?, 0);
        Ok(())
    }

    #[test]
    fn closes_an_idle_connection() -> io::Result<()> {
        assert_eq!(connect(Duration::from_millis(20))?.read(&mut [0])?, 0);
        Ok(())
    }
}
