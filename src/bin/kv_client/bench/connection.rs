//! One connection to one node, shared by the requests in flight of one client.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use kvstore::client::LinkId;
use kvstore::client::connection::{NodeConnection as Line, ServerFrame};
use kvstore::net::{Stream, TcpSocket};
use kvstore::time::Instant;
use kvstore::tls::Credential;
use kvstore::wire::client::Request;
use kvstore::wire::hello::ServerHello;
use mio::{Registry, Token};

/// A connection to one node. Its requests are numbered so that each lane of its client knows its
/// own: see [`Numbering`].
#[derive(Debug)]
pub(super) struct BenchConnection {
    pub(super) line: Line<TcpSocket>,
    /// Who its client is, if it speaks TLS, until it is connected: a hello takes arithmetic, and many dials are refused
    /// when a node dies.
    tls: Option<Credential>,
    /// The `HOST:PORT` of its node.
    pub(super) address: String,
    /// What the node said first; before that nobody asks it anything.
    pub(super) server_hello: Option<ServerHello>,
    /// The client, and the lanes of it that use this connection, each under a name of its own.
    pub(super) client: usize,
    pub(super) links: Vec<(usize, LinkId)>,
    /// When bytes moved last.
    pub(super) moved: Instant,
}

impl BenchConnection {
    /// Begins to dial `target`, an address of the node called `address`. Events follow under `token`.
    pub(super) fn dial(
        registry: &Registry,
        token: Token,
        address: &str,
        target: SocketAddr,
        tls: Option<&Credential>,
        client: usize,
        now: Instant,
    ) -> io::Result<Self> {
        let line = Line::new(Stream::dialled(TcpSocket::connect(registry, token, target)?));
        let (tls, address) = (tls.cloned(), address.to_owned());
        Ok(Self { line, tls, address, server_hello: None, client, links: Vec::new(), moved: now })
    }

    /// Queues a request; whether it is the first since the last flush.
    pub(super) fn queue(&mut self, request: &Request) -> bool {
        let is_first = self.line.stream.unsent() == 0;
        self.line.queue(request);
        is_first
    }

    /// Writes what the socket takes.
    pub(super) fn flush(&mut self, now: Instant) -> io::Result<()> {
        if self.line.stream.finish_connect()?
            && let Some(tls) = self.tls.take()
        {
            self.line.stream.secure(tls.dial())?;
        }
        if self.line.flush().map_err(|_| ErrorKind::BrokenPipe)? {
            self.moved = now;
        }
        Ok(())
    }

    /// Reads what is there, and hands on what arrived whole.
    pub(super) fn read(
        &mut self,
        buffer: &mut [u8],
        now: Instant,
        arrivals: &mut Vec<ServerFrame>,
    ) -> io::Result<()> {
        while self.line.stream.is_readable() {
            if self.line.stream.read(buffer)? > 0 {
                self.moved = now;
            }
            while let Some(said) = self.line.next_said()? {
                arrivals.push(said);
            }
        }
        // A handshake has said something by itself.
        if self.line.stream.has_output() { self.flush(now) } else { Ok(()) }
    }
}

/// How the lanes of a client share the request numbers of a connection.
///
/// Invariant: `join` and `split` are each other's inverse for lanes below `lanes`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Numbering {
    pub(super) lanes: u64,
}

impl Numbering {
    pub(super) fn join(self, lane: usize, id: u64) -> u64 {
        id * self.lanes + lane as u64
    }

    pub(super) fn split(self, number: u64) -> (usize, u64) {
        ((number % self.lanes) as usize, number / self.lanes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbering_gives_every_lane_its_own_numbers_back() {
        let numbering = Numbering { lanes: 16 };
        for (lane, id) in [(0, 1), (15, 1), (0, 2), (7, 1 << 40)] {
            assert_eq!(numbering.split(numbering.join(lane, id)), (lane, id));
        }
    }
}
