//! A stream of bytes over a socket that never blocks.

use std::io::{self, ErrorKind};

use bytes::BytesMut;

use super::{Readiness, Socket};
use crate::tls::{Tls, TlsError};
use crate::wire::Writer;

/// Output that has left keeps as much memory for what comes next, and no more: there are thousands.
const KEPT_BYTES: usize = 1 << 10;

/// What is sealed at once, before a write.
const SEALED_BYTES: usize = 64 << 10;

/// Bytes in, bytes out. What they mean is its owner's business. With TLS, `input` and output are its plaintext.
///
/// Invariants: `readable` and `writable` are false only if the last read or write proved it, and no event came since.
/// `read_closed` and `write_closed` never become false again. Bytes leave in the order in which they were queued.
#[derive(Debug)]
pub struct Stream<S> {
    socket: S,
    is_connected: bool,
    readable: bool,
    writable: bool,
    read_closed: bool,
    write_closed: bool,
    /// What has arrived. Its owner takes from the front what it can use, and then calls [`Stream::compact`].
    pub input: BytesMut,
    /// The most that `input` held since its memory was its own.
    held: usize,
    output: OutputBuffer,
    written: u64,
    secured: Option<Box<TlsLayer>>,
}

/// What a stream with TLS has besides.
#[derive(Debug)]
struct TlsLayer {
    tls: Tls,
    /// Records that the socket has not taken.
    records: OutputBuffer,
    /// How many bytes of output they hold.
    sealed: usize,
}

impl<S: Socket> Stream<S> {
    /// Over a socket that is connected. It is taken for ready until it proves not to be.
    pub fn connected(socket: S) -> Self {
        Self { is_connected: true, readable: true, writable: true, ..Self::dialled(socket) }
    }

    /// Over a socket that will be connected: see [`Stream::finish_connect`].
    pub fn dialled(socket: S) -> Self {
        Self {
            socket,
            is_connected: false,
            readable: false,
            writable: false,
            read_closed: false,
            write_closed: false,
            input: BytesMut::new(),
            held: 0,
            output: OutputBuffer::default(),
            written: 0,
            secured: None,
        }
    }

    /// From now on the stream speaks TLS. What has arrived is the beginning of that.
    ///
    /// # Errors
    /// It cannot go on.
    pub fn secure(&mut self, tls: Tls) -> io::Result<()> {
        self.secured = Some(Box::new(TlsLayer { tls, records: OutputBuffer::default(), sealed: 0 }));
        let cipher = std::mem::take(&mut self.input);
        self.take_in(&cipher)
    }

    /// Answers the other end's hello, if it waits for that: see [`Tls::respond`].
    ///
    /// # Errors
    /// It cannot go on.
    pub fn respond_to_hello(&mut self) -> io::Result<()> {
        let Some(secured) = &mut self.secured else { return Ok(()) };
        let result = secured.tls.respond(&mut self.input);
        self.on_opened(result)
    }

    /// Its TLS, if it has any.
    pub fn tls(&self) -> Option<&Tls> {
        self.secured.as_ref().map(|secured| &secured.tls)
    }

    /// Gives the socket back, which closes it when it is dropped. With TLS, a last record says that this is no accident.
    pub fn into_socket(mut self) -> S {
        if !self.read_closed
            && !self.has_output()
            && let Some(secured) = &mut self.secured
        {
            secured.tls.end();
            let _ = self.flush(); // if it cannot leave now, the other end hears of no end but the socket's
        }
        self.socket
    }

    /// The socket, to wait for it.
    pub fn socket(&self) -> &S {
        &self.socket
    }

    /// Takes in what an event says.
    pub fn on_event(&mut self, readiness: Readiness) {
        self.readable |= readiness.readable || readiness.read_closed;
        self.writable |= readiness.writable || readiness.write_closed;
        self.read_closed |= readiness.read_closed;
        self.write_closed |= readiness.write_closed;
    }

    /// Whether its dial has succeeded.
    pub fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// Looks whether it has by now.
    ///
    /// # Errors
    /// It never will.
    pub fn finish_connect(&mut self) -> io::Result<bool> {
        if !self.is_connected && self.socket.finish_connect()? {
            (self.is_connected, self.readable, self.writable) = (true, true, true);
        }
        Ok(self.is_connected)
    }

    /// Whether there may be something to read.
    pub fn is_readable(&self) -> bool {
        self.is_connected && self.readable
    }

    /// Whether the other end has closed, or will: nothing new comes of it.
    pub fn is_read_closed(&self) -> bool {
        self.read_closed
    }

    /// Whether the other end will take no more: nothing queued can ever be delivered.
    pub fn is_write_closed(&self) -> bool {
        self.write_closed
    }

    /// Reads once, as much as `buffer` holds, and adds it to `input`; how many bytes that were. The buffer is shared by
    /// all streams, so that an idle one needs none.
    ///
    /// # Errors
    /// The stream has ended: `UnexpectedEof` if the other end closed it in good order.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.tls().is_some_and(Tls::has_ended) {
            return Err(end());
        }
        match self.socket.read(buffer) {
            Ok(0) if self.tls().is_some_and(|tls| !tls.may_seal()) => {
                let why =
                    "it ended the connection where TLS begins: is it a node that was started with --tls?";
                Err(io::Error::new(ErrorKind::UnexpectedEof, why))
            }
            Ok(0) => Err(end()),
            Ok(count) => {
                // A short read proves the socket empty, unless the stream's end is behind it.
                self.readable = count == buffer.len() || self.read_closed;
                self.take_in(&buffer[..count])?;
                Ok(count)
            }
            // It has broken, and all that had arrived before is read.
            Err(error) if error.kind() == ErrorKind::WouldBlock && self.write_closed => Err(end()),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.readable = false;
                Ok(0)
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Takes in what was read. Of TLS nothing stays inside but a part of a record: no event would tell of it.
    fn take_in(&mut self, bytes: &[u8]) -> io::Result<()> {
        let result = match &mut self.secured {
            Some(secured) => secured.tls.open(bytes, &mut self.input),
            None => {
                self.input.extend_from_slice(bytes);
                Ok(())
            }
        };
        self.on_opened(result)
    }

    fn on_opened(&mut self, result: Result<(), TlsError>) -> io::Result<()> {
        self.held = self.held.max(self.input.len());
        // Its end is still to be told.
        self.readable |= self.tls().is_some_and(Tls::has_ended);
        result.map_err(|error| {
            let _ = self.flush(); // the reason, for the other end
            io::Error::new(ErrorKind::InvalidData, error)
        })
    }

    /// How many bytes there are of something that has not arrived whole, or was not taken from `input` yet.
    pub fn arriving(&self) -> usize {
        self.input.len() + self.tls().map_or(0, Tls::arriving)
    }

    /// What was taken from `input` shares its memory with what is left. Once that is the smaller part it gets memory
    /// of its own, so that a few bytes do not keep much alive; a stream without input keeps none. No byte is copied
    /// more than once by this.
    pub fn compact(&mut self) {
        if self.held > 0 && self.input.len() <= self.held / 2 {
            self.input = BytesMut::from(&self.input[..]);
            self.held = self.input.len();
        }
    }

    /// Where to append what shall leave.
    pub fn output(&mut self) -> &mut Writer {
        &mut self.output.bytes
    }

    /// Bytes that wait to leave.
    pub fn unsent(&self) -> usize {
        self.output.len() + self.secured.as_ref().map_or(0, |secured| secured.records.len())
    }

    /// Whether a flush would write anything if the socket took it: the output of TLS waits for its handshake, which has
    /// something to say itself.
    pub fn has_output(&self) -> bool {
        match self.secured.as_deref() {
            None => self.output.len() > 0,
            Some(TlsLayer { tls, records, .. }) => {
                records.len() > 0 || tls.has_output() || tls.may_seal() && self.output.len() > 0
            }
        }
    }

    /// How many bytes of output have left; of TLS, those in records that have left whole.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// What [`Stream::written`] will be once all has left that waits.
    pub fn end_of_output(&self) -> u64 {
        let sealed = self.secured.as_ref().map_or(0, |secured| secured.sealed);
        self.written + (sealed + self.output.len()) as u64
    }

    /// Writes as much as the socket takes. How many bytes that were.
    ///
    /// # Errors
    /// The stream takes no more. What has arrived can still be read.
    pub fn flush(&mut self) -> io::Result<u64> {
        let mut taken = 0;
        while self.is_connected && self.writable && self.seal() {
            let leaving = match &mut self.secured {
                Some(secured) => &mut secured.records,
                None => &mut self.output,
            };
            match self.socket.write(leaving.left()) {
                Ok(0) => return self.on_broken(ErrorKind::WriteZero.into()),
                Ok(count) => {
                    leaving.advance(count);
                    taken += count as u64;
                    self.written += if self.secured.is_none() { count as u64 } else { 0 };
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.writable = false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return self.on_broken(error),
            }
        }
        Ok(taken)
    }

    /// Makes records of the next output once those before have left. Whether there is anything to write.
    fn seal(&mut self) -> bool {
        let Some(TlsLayer { tls, records, sealed }) = self.secured.as_deref_mut() else {
            return self.output.len() > 0;
        };
        if records.len() > 0 {
            return true;
        }
        self.written += std::mem::take(sealed) as u64;
        if tls.may_seal() {
            *sealed = self.output.len().min(SEALED_BYTES);
        }
        tls.seal(&self.output.left()[..*sealed], &mut records.bytes);
        self.output.advance(*sealed);
        records.len() > 0
    }

    fn on_broken(&mut self, error: io::Error) -> io::Result<u64> {
        self.write_closed = true;
        self.output = OutputBuffer::default();
        if let Some(secured) = &mut self.secured {
            (secured.records, secured.sealed) = (OutputBuffer::default(), 0);
        }
        Err(error)
    }
}

/// Why a stream with TLS cannot go on, if an error says that.
#[must_use]
pub fn tls_error(error: &io::Error) -> Option<&TlsError> {
    error.get_ref()?.downcast_ref()
}

fn end() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "connection closed")
}

/// What waits to leave, in one piece.
///
/// Invariant: of what has left, no more is kept than is still to leave; no cap would know of it.
#[derive(Debug, Default)]
struct OutputBuffer {
    bytes: Writer,
    /// How many of them have left.
    written: usize,
}

impl OutputBuffer {
    fn len(&self) -> usize {
        self.bytes.len() - self.written
    }

    fn left(&self) -> &[u8] {
        &self.bytes.as_slice()[self.written..]
    }

    /// So many more have left.
    fn advance(&mut self, count: usize) {
        self.written += count;
        if self.written <= self.len() {
            return;
        }
        if self.len() == 0 && self.bytes.capacity() <= KEPT_BYTES {
            self.bytes.clear();
        } else {
            let mut rest = Writer::with_capacity(self.len());
            rest.put(self.left());
            self.bytes = rest;
        }
        self.written = 0;
    }
}

#[cfg(test)]
mod tests;
