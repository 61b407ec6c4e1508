//! A benchmark client's connection to one node, shared by all of that client's requests in flight.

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

/// A benchmark client's connection to one node. The client's lanes (sessions with one request in flight each)
/// share it, so each request id encodes its lane: see [`Numbering`].
#[derive(Debug)]
pub(super) struct BenchConnection {
    pub(super) line: Line<TcpSocket>,
    /// The credential for the TLS handshake. The handshake starts only once TCP has connected, because
    /// computing a TLS hello is expensive and would be wasted on every refused dial to a dead node.
    tls: Option<Credential>,
    /// The `HOST:PORT` of the node.
    pub(super) address: String,
    /// The node's server hello. No requests are sent until it arrives.
    pub(super) server_hello: Option<ServerHello>,
    /// The index of the client that owns this connection. `links` lists the client's lanes (sessions) that
    /// use the connection, each with the id by which that lane knows it.
    pub(super) client: usize,
    pub(super) links: Vec<(usize, LinkId)>,
    /// When bytes were last sent or received.
    pub(super) moved: Instant,
}

impl BenchConnection {
    /// Starts a non-blocking connect to `target`, a resolved address of `address`, and registers the socket
    /// under `token`.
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

    /// Queues a request, and returns whether the output buffer was empty before.
    pub(super) fn queue(&mut self, request: &Request) -> bool {
        let is_first = self.line.stream.unsent() == 0;
        self.line.queue(request);
        is_first
    }

    /// Writes as much buffered output as the socket accepts.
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

    /// Reads until the socket would block, and appends each complete message to the given list.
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
        // Reading may have advanced the TLS handshake and produced bytes to send, so flush them.
        if self.line.stream.has_output() { self.flush(now) } else { Ok(()) }
    }
}

/// Makes request ids unique on a connection that several lanes (sessions of one client) share, by encoding
/// the lane number in each id.
///
/// Invariant: `split` is the inverse of `join` for every lane below `lanes`.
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
    fn numbering_round_trips_lane_and_request_id() {
        let numbering = Numbering { lanes: 16 };
        for (lane, id) in [(0, 1), (15, 1), (0, 2), (7, 1 << 40)] {
            assert_eq!(numbering.split(numbering.join(lane, id)), (lane, id));
        }
    }
}
