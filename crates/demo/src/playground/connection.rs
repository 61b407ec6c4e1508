//! A connection to a node that the main thread can read without blocking.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::BytesMut;

/// How long the main thread waits for the kernel to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection on which a request has been sent. A stopped node may never respond to it.
pub(super) struct Connection {
    stream: TcpStream,
    /// The bytes that have arrived and that the owner has not removed yet.
    pub(super) input: BytesMut,
}

impl Connection {
    /// Connects to `address` and sends `request`. The kernel accepts both even for a stopped node,
    /// until too many connections wait for it.
    pub(super) fn open(address: &str, request: &[u8]) -> io::Result<Self> {
        let mut stream = TcpStream::connect_timeout(
            &address.parse().map_err(io::Error::other)?,
            CONNECT_TIMEOUT,
        )?;
        stream.set_nodelay(true)?;
        stream.write_all(request)?;
        stream.set_nonblocking(true)?;
        Ok(Self { stream, input: BytesMut::new() })
    }

    /// Sends another request. Fails if the socket cannot take all of it immediately.
    pub(super) fn send(&mut self, request: &[u8]) -> io::Result<()> {
        self.stream.write_all(request)
    }

    /// Appends bytes that have arrived to `input`. Returns whether the connection is still open.
    pub(super) fn receive(&mut self) -> bool {
        let mut buffer = [0; 16 << 10];
        match self.stream.read(&mut buffer) {
            Ok(count) => {
                self.input.extend_from_slice(&buffer[..count]);
                count > 0
            }
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        }
    }

    /// Works like [`Self::receive`], but leaves nothing in the socket.
    pub(super) fn receive_all(&mut self) -> bool {
        let mut bytes = Vec::new();
        let result = self.stream.read_to_end(&mut bytes);
        self.input.extend_from_slice(&bytes);
        result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}
