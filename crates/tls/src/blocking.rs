//! TLS over a blocking socket, for tools that make one request.

use std::io::{self, Read, Write};

use bytes::{Buf, BytesMut};

use super::{MAX_RECORD_BYTES, Tls};

/// A blocking socket that encrypts what is written to it, and decrypts what is read.
#[derive(Debug)]
pub struct BlockingTls<S> {
    socket: S,
    tls: Tls,
    /// Decrypted bytes that have not been read yet.
    plain: BytesMut,
}

impl<S: Read + Write> BlockingTls<S> {
    /// Completes the handshake of `tls` on `socket`.
    ///
    /// # Errors
    /// Fails if the socket does, or with `InvalidData` if the handshake does.
    pub fn new(socket: S, tls: Tls) -> io::Result<Self> {
        let mut stream = Self { socket, tls, plain: BytesMut::new() };
        stream.flush()?;
        while !stream.tls.may_seal() {
            if !stream.receive()? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            stream.flush()?;
        }
        Ok(stream)
    }

    /// Reads from the socket once. Returns `false` at the end of the stream.
    fn receive(&mut self) -> io::Result<bool> {
        let mut cipher = [0; MAX_RECORD_BYTES];
        let count = if self.tls.has_ended() { 0 } else { self.socket.read(&mut cipher)? };
        let result = self
            .tls
            .open(&cipher[..count], &mut self.plain)
            .and_then(|()| self.tls.respond(&mut self.plain));
        result.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(count > 0)
    }
}

impl<S: Read + Write> Read for BlockingTls<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.plain.is_empty() && self.receive()? {}
        let count = self.plain.len().min(buffer.len());
        self.plain.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

impl<S: Read + Write> Write for BlockingTls<S> {
    fn write(&mut self, plain: &[u8]) -> io::Result<usize> {
        let mut cipher = Vec::new();
        self.tls.seal(plain, &mut cipher);
        self.socket.write_all(&cipher)?;
        Ok(plain.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.write(&[]).map(drop)
    }
}
