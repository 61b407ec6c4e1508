//! A non-blocking socket that sends and receives frames.

use std::io::{self, ErrorKind, Read, Write};

use kvstore_core::wire::frame::{self, Frame, FrameKind};
use kvstore_core::wire::layout::{self, Field};
use kvstore_core::wire::{Bytes, BytesMut, Writer};
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};

/// The largest payload of a frame. It limits the input that a connection can make this node hold.
pub const MAX_FRAME_BYTES: u32 = 64 << 10;
/// The most bytes of output that may wait for a receiver that does not read.
pub const MAX_UNSENT_BYTES: usize = 1 << 20;
/// The most bytes that one call reads, so that a fast sender cannot starve the other connections.
const READ_BYTES: usize = 16 << 10;

/// Returns a frame whose payload is the encoding of `value`.
pub fn encode(kind: FrameKind, value: &impl Field) -> Bytes {
    let mut out = Writer::new();
    frame::encode(kind, &mut out, |out| layout::put(value, out));
    out.into_bytes()
}

/// A socket and its buffers. No method blocks. After any error, drop the connection.
pub struct Connection {
    socket: TcpStream,
    /// Bytes that have arrived, but have not been returned in a frame yet.
    input: BytesMut,
    /// Bytes that the kernel has not accepted yet.
    output: Vec<u8>,
    /// Whether the socket may be ready. The poll reports readiness only once, so each flag stays
    /// set until a call fails with `WouldBlock`.
    may_read: bool,
    may_write: bool,
}

impl Connection {
    /// Registers `socket`, which may still be connecting. Its events will carry `token`.
    pub fn new(mut socket: TcpStream, registry: &Registry, token: Token) -> io::Result<Self> {
        registry.register(&mut socket, token, Interest::READABLE | Interest::WRITABLE)?;
        // By default, TCP delays a small message in the hope of sending it with the next one.
        socket.set_nodelay(true)?;
        Ok(Self {
            socket,
            input: BytesMut::new(),
            output: Vec::new(),
            may_read: false,
            may_write: false,
        })
    }

    /// Records that the poll has reported an event for this socket. The next read and write find
    /// out what the event was, so errors and a closed socket need no code of their own.
    pub fn mark_ready(&mut self) {
        self.may_read = true;
        self.may_write = true;
    }

    /// Returns whether the socket may hold input that no further event will announce.
    pub fn may_read(&self) -> bool {
        self.may_read
    }

    // ANCHOR: receive
    /// Reads from the socket once, and returns the frames that are now complete.
    ///
    /// # Errors
    /// Fails if the connection was refused, has broken or was closed, or if a frame is invalid.
    pub fn receive(&mut self) -> io::Result<Vec<Frame>> {
        if self.may_read {
            let mut buffer = [0; READ_BYTES];
            match self.socket.read(&mut buffer) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => self.input.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.may_read = false,
                Err(error) => return Err(error),
            }
        }
        let mut frames = Vec::new();
        while let Some(frame) = frame::cut(&mut self.input, MAX_FRAME_BYTES)? {
            frames.push(frame);
        }
        Ok(frames)
    }
    // ANCHOR_END: receive

    /// Queues a frame, which [`Connection::flush`] writes to the socket.
    pub fn send(&mut self, kind: FrameKind, value: &impl Field) {
        self.output.extend_from_slice(&encode(kind, value));
    }

    /// Writes as much of the queued output as the kernel accepts, and keeps the rest.
    ///
    /// # Errors
    /// Fails if the connection was refused or has broken, or if more than [`MAX_UNSENT_BYTES`]
    /// remain.
    pub fn flush(&mut self) -> io::Result<()> {
        while self.may_write && !self.output.is_empty() {
            match self.socket.write(&self.output) {
                Ok(count) => drop(self.output.drain(..count)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.may_write = false,
                Err(error) => return Err(error),
            }
        }
        if self.output.len() > MAX_UNSENT_BYTES {
            return Err(io::Error::other("the receiver does not read"));
        }
        Ok(())
    }
}
