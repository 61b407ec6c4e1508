//! A raw connection for tests, which can send arbitrary bytes and read individual frames.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use kvstore_core::types::{ClientId, Sequence};
use kvstore_local_cluster::TIMEOUT;
use kvstore_protocol::client::users::Requester;
use kvstore_protocol::client::{
    Operation, Request, RequestBody, RequestOptions, Response, Write as ClientWrite,
};
use kvstore_protocol::hello::{ClientHello, ServerHello};
use kvstore_wire::frame::{self, Frame, FrameKind};
use kvstore_wire::{MAX_PEER_FRAME_BYTES, Reader, Writer};
use socket2::SockRef;

/// Encodes a frame whose payload is written by `write`.
pub(super) fn frame(kind: FrameKind, write: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut out = Writer::new();
    frame::encode(kind, &mut out, write);
    out.into_bytes().to_vec()
}

/// Encodes a `ClientHello` frame.
pub(super) fn client_hello() -> Vec<u8> {
    frame(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out))
}

/// Encodes a request frame.
pub(super) fn request(id: u64, body: RequestBody) -> Vec<u8> {
    request_as(Requester::default(), id, body)
}

/// Encodes a request frame for `requester`.
pub(super) fn request_as(requester: Requester, id: u64, body: RequestBody) -> Vec<u8> {
    let options = RequestOptions { requester, ..RequestOptions::default() };
    let request = Request { id, time_left_ms: 10_000, options, body };
    frame(FrameKind::Request, |out| request.encode(out))
}

/// Encodes a put with sequence number 1 in the session of `client`.
pub(super) fn put(id: u64, client: ClientId, key: &str, value: &[u8]) -> Vec<u8> {
    let operation = Operation::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value),
        ttl_ms: None,
    };
    let write = ClientWrite { client, sequence: Sequence(1), acknowledged: Sequence(0), operation };
    request(id, RequestBody::Write(write))
}

/// Encodes a linearizable get.
pub(super) fn get(id: u64, key: &str) -> Vec<u8> {
    request(id, RequestBody::Get { key: Bytes::copy_from_slice(key.as_bytes()), stale: false })
}

/// Encodes a frame header that announces a payload of `length` bytes.
pub(super) fn header(kind: FrameKind, length: u32) -> Vec<u8> {
    let mut header = frame(kind, |_| {});
    header[4..8].copy_from_slice(&length.to_le_bytes());
    header
}

/// A connection to a node.
pub(super) struct Raw {
    stream: TcpStream,
    received: BytesMut,
}

impl Raw {
    /// Connects without sending anything.
    pub(super) fn connect(port: u16) -> Result<Self> {
        Self::new(TcpStream::connect(("127.0.0.1", port))?)
    }

    /// Wraps an existing connection.
    pub(super) fn new(stream: TcpStream) -> Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self { stream, received: BytesMut::new() })
    }

    /// Connects and completes the client handshake.
    pub(super) fn client(port: u16) -> Result<(Self, ServerHello)> {
        let mut raw = Self::connect(port)?;
        raw.send(&client_hello())?;
        let frame = raw.next()?.context("the connection was closed before the server hello")?;
        ensure!(frame.kind == FrameKind::ServerHello, "expected a server hello, got {frame:?}");
        let server_hello = ServerHello::decode(&mut Reader::new(frame.payload))?;
        Ok((raw, server_hello))
    }

    /// Sends `bytes`. A closed connection is not an error here; the next read reports it.
    pub(super) fn send(&mut self, bytes: &[u8]) -> Result<()> {
        match self.stream.write_all(bytes) {
            Err(error)
                if !matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) =>
            {
                Err(error).context("sending")
            }
            _ => Ok(()),
        }
    }

    /// Sends `bytes` until a write blocks for `time`. Returns how many bytes were sent.
    pub(super) fn send_for(&mut self, bytes: &[u8], time: Duration) -> Result<usize> {
        self.stream.set_write_timeout(Some(time))?;
        let mut sent = 0;
        while sent < bytes.len() {
            match self.stream.write(&bytes[sent..]) {
                Ok(count @ 1..) => sent += count,
                _ => break,
            }
        }
        Ok(sent)
    }

    /// Returns the next frame, or `None` once the node has closed or reset the connection.
    pub(super) fn next(&mut self) -> Result<Option<Frame>> {
        let mut buffer = [0; 16 << 10];
        loop {
            if let Some(frame) = frame::cut(&mut self.received, MAX_PEER_FRAME_BYTES)? {
                return Ok(Some(frame));
            }
            match self.stream.read(&mut buffer) {
                Ok(0) => return Ok(None),
                Ok(count) => self.received.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    bail!("the node neither responded nor closed the connection")
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return Ok(None),
            }
        }
    }

    /// Reads the next frame, which must be a response.
    pub(super) fn response(&mut self) -> Result<Response> {
        let frame = self.next()?.context("the connection was closed before the response")?;
        ensure!(frame.kind == FrameKind::Response, "expected a response, got {frame:?}");
        Ok(Response::decode(frame.payload)?)
    }

    /// Returns all remaining frames until the node closes the connection.
    pub(super) fn rest(&mut self) -> Result<Vec<Frame>> {
        let mut frames = Vec::new();
        while let Some(frame) = self.next()? {
            frames.push(frame);
        }
        Ok(frames)
    }

    /// Returns whether the node has closed the connection, without blocking. Discards any bytes
    /// that it reads.
    pub(super) fn is_closed(&mut self) -> Result<bool> {
        self.stream.set_nonblocking(true)?;
        let read = self.stream.read(&mut [0; 4096]);
        self.stream.set_nonblocking(false)?;
        Ok(match read {
            Ok(count) => count == 0,
            Err(error) => error.kind() != ErrorKind::WouldBlock,
        })
    }

    /// Shuts down the sending half of the connection.
    pub(super) fn close_half(&self) -> Result<()> {
        Ok(self.stream.shutdown(Shutdown::Write)?)
    }

    /// Closes the connection with a TCP reset.
    pub(super) fn reset(self) -> Result<()> {
        Ok(SockRef::from(&self.stream).set_linger(Some(Duration::ZERO))?)
    }
}
