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
/// The most bytes that one `read` returns.
const READ_BYTES: usize = 16 << 10;

/// Returns a frame whose payload is the encoding of `value`.
pub fn encode(kind: FrameKind, value: &impl Field) -> Bytes {
    let mut out = Writer::new();
    frame::encode(kind, &mut out, |out| layout::put(value, out));
    out.into_bytes()
}

/// A socket and its buffers. No method blocks. After any error, drop the connection.
///
/// Invariant: the socket is read only while `input` holds no whole frame. So `input` never exceeds
/// one frame and one read, and `is_readable` stays set as long as a frame waits in it.
pub struct Connection {
    stream: TcpStream,
    /// Bytes that have arrived, but have not been returned in a frame yet.
    input: BytesMut,
    /// Bytes that the kernel has not accepted yet.
    output: Vec<u8>,
    /// Whether the socket may be ready. The poll reports readiness only once, so each flag stays
    /// set until a call fails with `WouldBlock`.
    is_readable: bool,
    is_writable: bool,
}

impl Connection {
    /// Registers `stream`, which may still be connecting. Its events will carry `token`.
    pub fn new(mut stream: TcpStream, registry: &Registry, token: Token) -> io::Result<Self> {
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        // By default, TCP delays a small message in the hope of sending it with the next one.
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            input: BytesMut::new(),
            output: Vec::new(),
            is_readable: false,
            is_writable: false,
        })
    }

    /// Records that the poll has reported an event for this socket. The next read and write find
    /// out what the event was, so errors and a closed socket need no code of their own.
    pub fn mark_ready(&mut self) {
        self.is_readable = true;
        self.is_writable = true;
    }

    /// Returns whether [`Connection::receive`] may find a frame that no event will announce.
    pub fn is_readable(&self) -> bool {
        self.is_readable
    }

    /// Returns whether the kernel has accepted all queued output.
    pub fn is_flushed(&self) -> bool {
        self.output.is_empty()
    }

    /// Returns the next frame, or `None` if it has not arrived completely.
    ///
    /// # Errors
    /// Fails if the connection was refused or has broken, if the frame is invalid, or if the other
    /// end has finished sending and all of its frames have been returned.
    pub fn receive(&mut self) -> io::Result<Option<Frame>> {
        while self.is_readable {
            if let Some(frame) = frame::cut(&mut self.input, MAX_FRAME_BYTES)? {
                return Ok(Some(frame));
            }
            let mut buffer = [0; READ_BYTES];
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => self.input.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_readable = false,
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Queues a frame, which [`Connection::flush`] writes to the socket.
    pub fn send(&mut self, kind: FrameKind, value: &impl Field) {
        self.output.extend_from_slice(&encode(kind, value));
    }

    /// Returns whether the receiver has read anything since the kernel's buffer was last full. The
    /// poll reports that only once much of the buffer is free, so this tries a write.
    pub fn is_draining(&mut self) -> bool {
        let unsent = self.output.len();
        self.is_writable = true;
        self.flush().is_ok() && self.output.len() < unsent
    }

    /// Writes as much of the queued output as the kernel accepts, and keeps the rest.
    ///
    /// # Errors
    /// Fails if the connection was refused or has broken, or if more than [`MAX_UNSENT_BYTES`]
    /// remain.
    pub fn flush(&mut self) -> io::Result<()> {
        while self.is_writable && !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Ok(count) => drop(self.output.drain(..count)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_writable = false,
                Err(error) => return Err(error),
            }
        }
        if self.output.len() > MAX_UNSENT_BYTES {
            return Err(io::Error::other("the receiver does not read"));
        }
        Ok(())
    }
}
