//! The source of the sockets of a `Driver`.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;

use kvstore_net::{Socket, TcpSocket};
use mio::net::UnixStream;
use mio::{Interest, Registry, Token};

/// Opens the sockets of a [`Driver`](super::Driver), and arranges for their events. A mio
/// [`Registry`] does so with TCP. The simulator has the only other implementation.
pub trait Network: Debug + Send + Sync {
    /// Starts to connect to `address`. The socket's events have `token`. It is `Send` because the
    /// threads of a blocking client share one driver.
    ///
    /// # Errors
    /// The attempt can fail immediately, for example if the process has no file descriptor left.
    fn connect(&self, token: Token, address: SocketAddr) -> io::Result<Box<dyn Socket + Send>>;

    /// Arranges for an event with `token` once `signal` is readable, which is when a name lookup
    /// has finished.
    ///
    /// # Errors
    /// Fails if `signal` cannot be registered.
    fn register_lookup(&self, token: Token, signal: &mut UnixStream) -> io::Result<()>;
}

impl Network for Registry {
    fn connect(&self, token: Token, address: SocketAddr) -> io::Result<Box<dyn Socket + Send>> {
        let socket = TcpSocket::connect(self, token, address)?;
        socket.limit_unsent()?;
        Ok(Box::new(socket))
    }

    fn register_lookup(&self, token: Token, signal: &mut UnixStream) -> io::Result<()> {
        self.register(signal, token, Interest::READABLE)
    }
}
