//! The client side of one connection: sends the client hello and requests, and receives the server
//! hello and responses. `Driver` and the simulator both use it.

use std::collections::VecDeque;
use std::io;

use kvstore_net::{Socket, Stream};
use kvstore_protocol::client::{Request, Response};
use kvstore_protocol::hello::{ClientHello, PROTOCOL_VERSION, Reject, ServerHello};
use kvstore_wire::frame::{self, FrameError, FrameKind};
use kvstore_wire::{Bytes, MAX_CLIENT_FRAME_BYTES, Reader, Writer};

/// The first byte of the alert with which a TLS server rejects plain text.
const TLS_ALERT: u8 = 0x15;

/// Returns the encoded client hello, which is the first frame on every connection.
#[must_use]
pub fn hello() -> Writer {
    let mut out = Writer::new();
    frame::encode(FrameKind::ClientHello, &mut out, |out| ClientHello::CURRENT.encode(out));
    out
}

/// A message from a node to a client.
#[derive(Clone, Debug)]
pub enum ServerFrame {
    /// The server hello, which is the node's first message.
    ServerHello(ServerHello),
    /// The response to a request.
    Response(Response),
}

/// A stream to a node, with the framing of the client protocol on top.
#[derive(Debug)]
pub struct NodeConnection<S> {
    /// The underlying stream. The caller polls it and reads from it.
    pub stream: Stream<S>,
    /// The requests that are not completely written yet, as (end offset in the output stream,
    /// request id).
    unsent: VecDeque<(u64, u64)>,
    /// Whether the server hello has arrived, which ends the dial.
    pub(super) has_server_hello: bool,
}

impl<S: Socket> NodeConnection<S> {
    /// Wraps `stream`, and queues the client hello as its first output.
    pub fn new(mut stream: Stream<S>) -> Self {
        stream.output().put(hello().as_slice());
        Self { stream, unsent: VecDeque::new(), has_server_hello: false }
    }

    /// Appends a request to the output buffer. Nothing is written until the next flush.
    pub fn queue(&mut self, request: &Request) {
        frame::encode(FrameKind::Request, self.stream.output(), |out| request.encode(out));
        self.unsent.push_back((self.stream.end_of_output(), request.id));
    }

    /// Writes as much output as the stream accepts, and returns whether any bytes were written.
    ///
    /// # Errors
    /// If the write fails, returns the ids of the requests that were not completely written. Input
    /// that has already arrived can still be read.
    pub fn flush(&mut self) -> Result<bool, Vec<u64>> {
        let result = self.stream.flush();
        let written = self.stream.written();
        while self.unsent.pop_front_if(|(end, _)| *end <= written).is_some() {}
        result.map(|taken| taken > 0).map_err(|_| self.take_unsent())
    }

    /// Returns the ids of the requests that were not completely written. Call this only before
    /// closing the connection. A node ignores a partial frame, so none of them can have been
    /// applied.
    pub fn take_unsent(&mut self) -> Vec<u64> {
        let written = self.stream.written();
        let unsent = self.unsent.drain(..).filter(|(end, _)| written < *end);
        unsent.map(|(_, request)| request).collect()
    }

    /// Decodes the next message from the input buffer, or returns `None` if no complete frame has
    /// arrived.
    ///
    /// # Errors
    /// Fails if the frame is malformed or unexpected, or if the node rejects the connection.
    pub fn next_said(&mut self) -> io::Result<Option<ServerFrame>> {
        let frame = frame::cut(&mut self.stream.input, MAX_CLIENT_FRAME_BYTES);
        let Some(frame) = frame.map_err(frame_error)? else {
            self.stream.compact();
            return Ok(None);
        };
        let decoded = match frame.kind {
            FrameKind::ServerHello if !self.has_server_hello => {
                let hello = decode_server_hello(frame.payload)?;
                self.has_server_hello = true;
                Ok(ServerFrame::ServerHello(hello))
            }
            FrameKind::Response if self.has_server_hello => {
                Response::decode(frame.payload).map(ServerFrame::Response)
            }
            FrameKind::Reject => {
                let rejection = Reject::decode(&mut Reader::new(frame.payload));
                return Err(rejection.map_or_else(protocol_error, io::Error::other));
            }
            kind => return Err(io::Error::other(format!("unexpected frame {kind:?}"))),
        };
        decoded.map(Some).map_err(protocol_error)
    }

    /// Returns the request id with which the partly received response begins. Returns 0, which no
    /// request has, if too few bytes have arrived.
    pub fn arriving_id(&self) -> u64 {
        let payload = self.stream.input.get(frame::HEADER_BYTES..).unwrap_or_default();
        payload.first_chunk().map_or(0, |id| u64::from_le_bytes(*id))
    }
}

/// Decodes a node's hello, and fails if the node serves another version of the protocol.
fn decode_server_hello(payload: Bytes) -> io::Result<ServerHello> {
    let hello = ServerHello::decode(&mut Reader::new(payload)).map_err(protocol_error)?;
    match hello.protocol_version {
        PROTOCOL_VERSION => Ok(hello),
        other => Err(protocol_error(format_args!(
            "it serves protocol version {other}, but this client needs version {PROTOCOL_VERSION}; \
             use the client of the node's release"
        ))),
    }
}

fn frame_error(error: FrameError) -> io::Error {
    match error {
        FrameError::Magic(TLS_ALERT) => io::Error::other("this port requires TLS"),
        _ => protocol_error(error),
    }
}

fn protocol_error(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("not a kvstore node of a compatible version: {error}"))
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use kvstore_core::types::{ClusterTime, LogIndex, NodeId, Revision, Term};
    use kvstore_protocol::client::{RequestBody, ResponseBody};
    use kvstore_wire::codec::Writer;

    use super::*;

    /// A socket whose writes fail once it has accepted `writable_bytes`. It is not in `testkit`,
    /// because that depends on this crate.
    #[derive(Debug)]
    struct BreakingSocket {
        unread: &'static [u8],
        writable_bytes: usize,
    }

    impl Socket for BreakingSocket {
        fn finish_connect(&mut self) -> io::Result<bool> {
            Ok(true)
        }

        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if self.unread.is_empty() {
                return Err(ErrorKind::WouldBlock.into());
            }
            io::Read::read(&mut self.unread, buffer)
        }

        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.writable_bytes == 0 {
                return Err(ErrorKind::BrokenPipe.into());
            }
            let count = bytes.len().min(self.writable_bytes);
            self.writable_bytes -= count;
            Ok(count)
        }
    }

    fn connection(unread: &'static [u8], writable_bytes: usize) -> NodeConnection<BreakingSocket> {
        NodeConnection::new(Stream::connected(BreakingSocket { unread, writable_bytes }))
    }

    #[test]
    fn failed_flush_returns_only_incompletely_written_requests() {
        let request = |id| Request {
            id,
            time_left_ms: 1,
            options: Default::default(),
            body: RequestBody::Status,
        };
        let hello = hello().len();
        let mut alone = connection(b"", 0);
        alone.queue(&request(1));
        let one = alone.stream.unsent() - hello;
        for (taken, unsent) in [
            (0, &[1, 2, 3][..]),
            (1, &[1, 2, 3]),
            (one - 1, &[1, 2, 3]),
            (one, &[2, 3]),
            (2 * one, &[3]),
        ] {
            let mut connection = connection(b"", hello + taken);
            (1..=3).for_each(|id| connection.queue(&request(id)));
            assert_eq!(connection.flush(), Err(unsent.to_vec()), "{taken} bytes");
            assert_eq!(connection.stream.unsent(), 0);
        }
    }

    #[test]
    fn alert_in_response_to_plain_text_is_explained() {
        let mut connection = connection(b"", 0);
        connection.stream.input.extend_from_slice(&[0x15, 3, 3, 0, 2, 2, 50]);
        assert!(
            connection.next_said().is_err_and(|error| error.to_string().contains("requires TLS"))
        );
    }

    #[test]
    fn server_hello_without_a_protocol_version_is_explained() {
        let hello = ServerHello {
            cluster: None,
            node: NodeId(1),
            cluster_time: ClusterTime::ZERO,
            revision: Revision(1),
            index: LogIndex(1),
            term: Term(1),
            leader: None,
            members: Vec::new(),
            cluster_version: 3,
            protocol_version: PROTOCOL_VERSION,
            election_timeout_ms: 150,
        };
        let mut payload = Writer::new();
        hello.encode(&mut payload);
        let receive = |length| {
            let mut out = Writer::new();
            let payload = &payload.as_slice()[..length];
            frame::encode(FrameKind::ServerHello, &mut out, |out| out.put(payload));
            let mut connection = connection(b"", 0);
            connection.stream.input.extend_from_slice(out.as_slice());
            connection.next_said().err().map(|error| error.to_string())
        };
        assert_eq!(receive(payload.len()), None);
        assert_eq!(
            receive(payload.len() - 2 * size_of::<u32>()).unwrap(),
            "not a kvstore node of a compatible version: it serves protocol version 0, but this \
             client needs version 1; use the client of the node's release"
        );
    }

    #[test]
    fn id_of_a_response_is_known_before_the_rest_arrives() {
        let body = ResponseBody::Value(None);
        let mut out = Writer::with_capacity(64);
        let response =
            Response { id: 300, revision: Revision(1), index: LogIndex(2), term: Term(3), body };
        frame::encode(FrameKind::Response, &mut out, |out| response.encode(out));
        let mut connection = connection(b"", 0);
        for (arrived, byte) in out.into_bytes().into_iter().enumerate() {
            assert_eq!(
                connection.arriving_id(),
                if arrived < frame::HEADER_BYTES + 8 { 0 } else { 300 }
            );
            connection.stream.input.extend_from_slice(&[byte]);
        }
    }

    #[test]
    fn connection_can_still_be_read_after_a_write_error() {
        let mut connection = connection(b"KV", 0);
        assert_eq!(connection.flush(), Err(Vec::new()), "the hello is not a request");
        let mut buffer = [0; 64];
        assert_eq!(connection.stream.read(&mut buffer).unwrap(), 2);
        assert_eq!(
            connection.stream.read(&mut buffer).unwrap_err().kind(),
            ErrorKind::UnexpectedEof
        );
    }
}
