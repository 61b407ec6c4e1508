//! Connections between two event loops of one process, and connections that one of them passes to
//! the other.
//!
//! A connection within the process has no address, so no other process can dial it. It consists of
//! two pipes. A socket pair would wake the sender's poll whenever the receiver reads, whereas a
//! Linux pipe does so only if it was full.

use std::any::Any;
use std::io::{self, Read, Write};

use mio::unix::pipe::{self, Receiver, Sender};
use mio::{Interest, Registry, Token};

use super::{Socket, Stream, TcpSocket};

/// The capacity of each pipe. With the default of 64 KiB, a large response would take dozens of
/// turns. The kernel allocates memory only for the bytes that wait. Only Linux can resize a pipe.
#[cfg(target_os = "linux")]
const PIPE_BYTES: usize = 1 << 20;

/// One end of a non-blocking connection within the process.
#[derive(Debug)]
pub struct PipeSocket {
    input: Receiver,
    output: Sender,
}

impl PipeSocket {
    /// Creates both ends of a connection.
    ///
    /// # Errors
    /// Fails if the process cannot open four more file descriptors.
    pub fn pair() -> io::Result<(Self, Self)> {
        let (to_first, first) = pipe::new()?;
        let (to_second, second) = pipe::new()?;
        #[cfg(target_os = "linux")]
        for pipe in [&first, &second] {
            // The system may limit the size. A smaller pipe is only slower.
            _ = rustix::pipe::fcntl_setpipe_size(pipe, PIPE_BYTES);
        }
        Ok((Self { input: first, output: to_second }, Self { input: second, output: to_first }))
    }

    /// Registers this end for events under `token`, and returns it.
    ///
    /// # Errors
    /// Fails if mio cannot register a pipe.
    pub fn register(mut self, registry: &Registry, token: Token) -> io::Result<Self> {
        registry.register(&mut self.input, token, Interest::READABLE)?;
        registry.register(&mut self.output, token, Interest::WRITABLE)?;
        Ok(self)
    }
}

impl Socket for PipeSocket {
    fn finish_connect(&mut self) -> io::Result<bool> {
        Ok(true)
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.input.read(buffer)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.write(bytes)
    }
}

/// A client's connection that one event loop has accepted, and that another one serves from now on.
#[derive(Debug)]
pub struct PassedConnection {
    /// The connection, which is registered with no poll. Its input holds a whole hello or HTTP
    /// request.
    pub stream: Stream<TcpSocket>,
    /// A guard that the receiving event loop keeps while the connection is open, so that the
    /// sending loop can count the connections that it has passed on.
    pub slot: Box<dyn Any + Send>,
}

#[cfg(test)]
mod tests {
    use kvstore_core::time::Duration;
    use mio::{Events, Poll};

    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "kqueue reports every read")]
    fn reading_wakes_the_sender_only_if_the_pipe_was_full() {
        let mut poll = Poll::new().unwrap();
        let mut events = Events::with_capacity(4);
        let (sender, mut receiver) = PipeSocket::pair().unwrap();
        let mut sender = sender.register(poll.registry(), Token(0)).unwrap();
        let mut is_woken = || {
            poll.poll(&mut events, Some(Duration::ZERO)).unwrap();
            !events.is_empty()
        };
        assert!(is_woken(), "a new connection is writable");
        let mut buffer = vec![0; 2 << 20];
        for (bytes, fills_pipe) in [(100, false), (buffer.len(), true)] {
            let written = sender.write(&buffer[..bytes]).unwrap();
            assert_eq!(receiver.read(&mut buffer).unwrap(), written);
            assert_eq!(is_woken(), fills_pipe);
        }
        drop(receiver);
        assert!(is_woken());
        assert_eq!(sender.read(&mut buffer).unwrap(), 0);
    }
}
