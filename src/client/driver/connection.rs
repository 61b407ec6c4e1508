//! One connection to a node, as its client has it: a hello and requests go out, a welcome and answers come in. Its
//! stream may be the blocking client's, one of a load's thousands, or a simulated one.

use std::collections::VecDeque;
use std::io;

use crate::net::{Socket, Stream};
use crate::wire::client::{Request, Response};
use crate::wire::frame::{self, Frame, FrameKind};
use crate::wire::hello::{Reject, ServerHello};
use crate::wire::{MAX_CLIENT_FRAME_BYTES, Reader, Writer};

/// The first words on a connection.
#[must_use]
pub fn hello() -> Writer {
    let mut out = Writer::new();
    frame::encode(FrameKind::ClientHello, &mut out, |_| {});
    out
}

/// What a node says.
#[derive(Clone, Debug)]
pub enum ServerFrame {
    /// Its first words.
    ServerHello(ServerHello),
    /// An answer.
    Response(Response),
}

/// A stream, and what is said on it.
#[derive(Debug)]
pub struct NodeConnection<S> {
    /// To wait for it, and to read from it.
    pub stream: Stream<S>,
    /// Requests that have not left whole, each behind its end among all bytes that leave.
    unsent: VecDeque<(u64, u64)>,
    has_server_hello: bool,
}

impl<S: Socket> NodeConnection<S> {
    /// Begins to talk: the hello is the first that waits to leave.
    pub fn new(mut stream: Stream<S>) -> Self {
        stream.output().put(hello().as_slice());
        Self { stream, unsent: VecDeque::new(), has_server_hello: false }
    }

    /// Queues a request behind what has not left yet.
    pub fn queue(&mut self, request: &Request) {
        frame::encode(FrameKind::Request, self.stream.output(), |out| request.encode(out));
        self.unsent.push_back((self.stream.end_of_output(), request.id));
    }

    /// Writes what the stream takes; whether it took any bytes.
    ///
    /// # Errors
    /// The requests that were not written whole, and never will be. What had arrived can still be read.
    pub fn flush(&mut self) -> Result<bool, Vec<u64>> {
        let result = self.stream.flush();
        let written = self.stream.written();
        while self.unsent.pop_front_if(|(end, _)| *end <= written).is_some() {}
        match result {
            Ok(taken) => Ok(taken > 0),
            Err(_) => Err(self.unsent.drain(..).map(|(_, request)| request).collect()),
        }
    }

    /// Ends the connection. Gives the requests that were not written whole: a node takes no part of a frame, so it can
    /// have none of them.
    #[must_use]
    pub fn into_unsent(self) -> Vec<u64> {
        self.unsent.into_iter().map(|(_, request)| request).collect()
    }

    /// The next thing that was said, once it has arrived.
    ///
    /// # Errors
    /// It is nothing that belongs here, or the reason why the node closes the connection.
    pub fn next_said(&mut self) -> io::Result<Option<ServerFrame>> {
        let Some(frame) =
            frame::cut(&mut self.stream.input, MAX_CLIENT_FRAME_BYTES).map_err(protocol_error)?
        else {
            self.stream.compact();
            return Ok(None);
        };
        match frame.kind {
            FrameKind::ServerHello if !self.has_server_hello => {
                self.has_server_hello = true;
                let server_hello =
                    ServerHello::decode(&mut Reader::new(frame.payload)).map_err(protocol_error)?;
                Ok(Some(ServerFrame::ServerHello(server_hello)))
            }
            FrameKind::Response if self.has_server_hello => {
                Ok(Some(ServerFrame::Response(Response::decode(frame.payload).map_err(protocol_error)?)))
            }
            _ => Err(unexpected(frame)),
        }
    }
}

/// A frame that is no answer: the node's reason to close, or nothing that belongs here.
fn unexpected(frame: Frame) -> io::Error {
    let rejection =
        (frame.kind == FrameKind::Reject).then(|| Reject::decode(&mut Reader::new(frame.payload)));
    match rejection {
        Some(Ok(rejection)) => io::Error::other(rejection),
        Some(Err(error)) => protocol_error(error),
        None => io::Error::other(format!("unexpected frame {:?}", frame.kind)),
    }
}

fn protocol_error(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("it is no node of this version: {error}"))
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;
    use crate::net::scripted::ScriptedSocket;
    use crate::wire::client::RequestBody;

    fn connection(
        reads: impl IntoIterator<Item = io::Result<Vec<u8>>>,
        writes: impl IntoIterator<Item = io::Result<usize>>,
    ) -> NodeConnection<ScriptedSocket> {
        let (reads, writes) = (reads.into_iter().collect(), writes.into_iter().collect());
        NodeConnection::new(Stream::connected(ScriptedSocket { reads, writes, ..ScriptedSocket::default() }))
    }

    #[test]
    fn requests_that_were_written_whole_may_have_arrived_and_no_others() {
        let request =
            |id| Request { id, time_left_ms: 1, unresponsive_leader: None, body: RequestBody::Status };
        let hello = hello().len();
        let mut alone = connection([], []);
        alone.queue(&request(1));
        let one = alone.stream.unsent() - hello;
        for (taken, unsent) in
            [(0, &[1, 2, 3][..]), (1, &[1, 2, 3]), (one - 1, &[1, 2, 3]), (one, &[2, 3]), (2 * one, &[3])]
        {
            let mut connection = connection([], [Ok(hello + taken), Err(ErrorKind::BrokenPipe.into())]);
            (1..=3).for_each(|id| connection.queue(&request(id)));
            assert_eq!(connection.flush(), Err(unsent.to_vec()), "{taken} bytes");
            assert_eq!(connection.stream.unsent(), 0);
        }
    }

    #[test]
    fn connection_that_takes_no_more_is_read_to_its_end() {
        let mut connection = connection([Ok(b"KV".to_vec())], [Err(ErrorKind::BrokenPipe.into())]);
        assert_eq!(connection.flush(), Err(Vec::new()), "the hello is no request");
        let mut buffer = [0; 64];
        assert_eq!(connection.stream.read(&mut buffer).unwrap(), 2);
        assert_eq!(connection.stream.read(&mut buffer).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }
}
