//! Runs a three-node kvstore cluster under the same load driver as the other systems.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use kvstore::client::{Client, Options};
use kvstore::types::{ClientId, ClusterTime, Sequence};
use kvstore::wire::client::{Operation, Outcome, Request, RequestBody, Response, ResponseBody, Write};
use kvstore::wire::frame::{self, Frame, FrameKind};
use kvstore::wire::hello::ServerHello;
use kvstore::wire::{MAX_CLIENT_FRAME_BYTES, Reader, Writer};
use testkit::load::Nodes;

use super::driver::{Measured, Protocol, TIMEOUT, fill, run};
use super::work::{Op, Work};

/// Runs a workload on a new cluster. Puts go to the leader, and reads go to all nodes.
pub(crate) fn measure(work: Work, time: Duration) -> Result<Measured> {
    let nodes = Nodes::start(3)?;
    let ports = nodes.ports();
    let leader = &ports[..1];
    let (born, next_nonce) = (cluster_time(leader[0])?, Cell::new(0));
    let protocol = || {
        next_nonce.set(next_nonce.get() + 1);
        Frames::new(ClientId::Ephemeral { born, nonce: next_nonce.get() })
    };
    if work.op != Op::Put {
        fill(leader, protocol)?;
        // A stale get on a lagging follower would miss the last keys. A linearizable read returns only after
        // its node has applied every acknowledged write.
        for port in &ports {
            Client::connect(Options::new([format!("127.0.0.1:{port}")]).with_timeout(TIMEOUT))?.get("any")?;
        }
    }
    run(if work.op == Op::Put { leader } else { &ports }, work, time, protocol)
}

/// Returns the cluster time from a node's server hello. Ephemeral client ids contain this time.
fn cluster_time(port: u16) -> Result<ClusterTime> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&encode(FrameKind::ClientHello, |_| {}))?;
    let (mut received, mut buffer) = (BytesMut::new(), [0; 4096]);
    loop {
        let count = stream.read(&mut buffer)?;
        ensure!(count > 0, "the node closed the connection");
        received.extend_from_slice(&buffer[..count]);
        if let Some(Frame { payload, .. }) = frame::cut(&mut received, MAX_CLIENT_FRAME_BYTES)? {
            return Ok(ServerHello::decode(&mut Reader::new(payload))?.cluster_time);
        }
    }
}

fn encode(kind: FrameKind, write: impl FnOnce(&mut Writer)) -> Bytes {
    let mut out = Writer::new();
    frame::encode(kind, &mut out, write);
    out.into_bytes()
}

/// The protocol of `docs/protocol.md`, with one session per connection.
struct Frames {
    client: ClientId,
    received: BytesMut,
    /// The numbers of the writes that have no response yet.
    unanswered: VecDeque<u64>,
}

impl Frames {
    fn new(client: ClientId) -> Self {
        Self { client, received: BytesMut::new(), unanswered: VecDeque::new() }
    }

    fn write(&mut self, number: u64, key: Bytes, value: &[u8]) -> Write {
        self.unanswered.push_back(number);
        // A session's writes are numbered from 1.
        let sequence = |number| Sequence(number + 1);
        Write {
            client: self.client.clone(),
            sequence: sequence(number),
            acknowledged: sequence(self.unanswered[0]),
            operation: Operation::Put { key, value: Bytes::copy_from_slice(value) },
        }
    }
}

impl Protocol for Frames {
    fn greet(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&encode(FrameKind::ClientHello, |_| {}));
    }

    fn ask(&mut self, number: u64, op: Op, key: &[u8], value: &[u8], out: &mut Vec<u8>) {
        let key = Bytes::copy_from_slice(key);
        let body = match op {
            Op::Put => RequestBody::Write(self.write(number, key, value)),
            Op::Get | Op::StaleGet => RequestBody::Get { key, stale: op == Op::StaleGet },
        };
        let time_left_ms = TIMEOUT.as_millis() as u32;
        let request = Request { id: number, time_left_ms, unresponsive_leader: None, body };
        out.extend_from_slice(&encode(FrameKind::Request, |out| request.encode(out)));
    }

    fn take(&mut self, input: &[u8], _: &mut Vec<u8>, done: &mut Vec<u64>) -> Result<usize> {
        self.received.extend_from_slice(input);
        while let Some(Frame { kind, payload }) = frame::cut(&mut self.received, MAX_CLIENT_FRAME_BYTES)? {
            if kind == FrameKind::ServerHello {
                continue;
            }
            ensure!(kind == FrameKind::Response, "a frame of kind {kind:?}");
            let Response { id, body, .. } = Response::decode(payload)?;
            match body {
                ResponseBody::Value(Some(_)) => {}
                ResponseBody::Written { outcome: Outcome::Done, .. } => {
                    let place = self.unanswered.iter().position(|number| *number == id);
                    self.unanswered.remove(place.context("a response to no request")?);
                }
                other => bail!("unexpected response {other:?}"),
            }
            done.push(id);
        }
        Ok(input.len())
    }
}
