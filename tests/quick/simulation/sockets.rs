//! The `Socket` implementation that nodes and clients use on simulated connections.

use std::net::SocketAddr;
use std::{fmt, io};

use kvstore_net::{ConnectionId, ListenerKind, Socket, SocketDriver};
use rustix::io::Errno;

use super::node::Connection;
use super::pipes::Pipes;

/// The `errno` values that simulated sockets return.
pub(super) const EAGAIN: i32 = Errno::AGAIN.raw_os_error();
pub(super) const EMFILE: i32 = Errno::MFILE.raw_os_error();
pub(super) const ECONNABORTED: i32 = Errno::CONNABORTED.raw_os_error();

/// A process's handle to the simulated network.
pub(crate) struct Driver {
    pipes: Pipes,
    site: usize,
}

/// One end of a pipe. Dropping it closes it.
pub(crate) struct SimSocket {
    pipes: Pipes,
    pipe: Connection,
    side: usize,
}

impl Driver {
    pub(crate) fn new(pipes: Pipes, site: usize) -> Self {
        Self { pipes, site }
    }
}

impl SimSocket {
    /// Dials `to` from a client's site.
    pub(crate) fn dial_from(pipes: &Pipes, site: usize, to: SocketAddr) -> Self {
        let pipe = pipes.state().dial(site, to, None);
        Self { pipes: pipes.clone(), pipe, side: 0 }
    }

    /// Returns the id of the socket's connection.
    pub(crate) fn pipe(&self) -> Connection {
        self.pipe
    }
}

impl SocketDriver for Driver {
    fn dial(&mut self, id: ConnectionId, address: SocketAddr) -> io::Result<Box<dyn Socket>> {
        let mut state = self.pipes.state();
        if state.is_exhausted(self.site) {
            return Err(io::Error::from_raw_os_error(EMFILE));
        }
        let pipe = state.dial(self.site, address, Some(id));
        Ok(Box::new(SimSocket { pipes: self.pipes.clone(), pipe, side: 0 }))
    }

    fn accept(&mut self, _: ListenerKind, id: ConnectionId) -> io::Result<Box<dyn Socket>> {
        let pipe =
            self.pipes.state().accept(self.site, id).map_err(io::Error::from_raw_os_error)?;
        Ok(Box::new(SimSocket { pipes: self.pipes.clone(), pipe, side: 1 }))
    }
}

impl Socket for SimSocket {
    fn finish_connect(&mut self) -> io::Result<bool> {
        Ok(self.pipes.state().finish_connect(self.pipe)?)
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(self.pipes.state().read(self.pipe, self.side, buffer)?)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(self.pipes.state().write(self.pipe, self.side, bytes)?)
    }
}

impl fmt::Debug for SimSocket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "side {} of pipe {:?}", self.side, self.pipe)
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        self.pipes.state().leave(self.pipe, self.side);
    }
}
