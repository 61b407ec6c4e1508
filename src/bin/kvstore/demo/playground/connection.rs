//! A connection to a node that the main thread can read without blocking.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;

use bytes::BytesMut;

/// A connection on which one request has been sent. A stopped node may never respond to it.
pub(super) struct Connection {
    stream: TcpStream,
    /// The bytes that have arrived and that the owner has not removed yet.
    pub(super) input: BytesMut,
}

impl Connection {
    /// Connects to `address` and sends `request`. The kernel accepts both even for a stopped node.
    pub(super) fn open(address: &str, request: &[u8]) -> io::Result<Self> {
        let mut stream = TcpStream::connect(address)?;
        stream.write_all(request)?;
        stream.set_nonblocking(true)?;
        Ok(Self { stream, input: BytesMut::new() })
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
}
