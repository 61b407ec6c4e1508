//! Measures encoding and decoding of client requests, Raft messages and frames.

use std::hint::black_box;

use bytes::{Bytes, BytesMut};
use criterion::{Criterion, Throughput};
use kvstore_core::types::{ClientId, ClusterTime, LogIndex, Sequence, Term};
use kvstore_protocol::client::{Command, Operation, Request, RequestBody, Write};
use kvstore_raft::{AppendEntries, Message};
use kvstore_wire::entry::{Entry, Payload};
use kvstore_wire::frame::{self, FrameKind};
use kvstore_wire::{MAX_CLIENT_FRAME_BYTES, Writer};

use crate::VALUE_BYTES;

/// The number of puts in the measured `AppendEntries` message.
const ENTRIES: u64 = 64;
/// The size of the stream that is split into frames, and of each read from it.
const STREAM_BYTES: usize = 64 << 10;
const READ_BYTES: usize = 4 << 10;

/// Runs the benchmarks.
pub(crate) fn run(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("framing");

    let request = request();
    group.bench_function("encode a put", |bencher| {
        bencher.iter(|| framed(FrameKind::Request, |out| black_box(&request).encode(out)));
    });
    let body = encoded(|out| request.encode(out));
    group.bench_function("decode a put", |bencher| {
        bencher.iter(|| Request::decode(black_box(body.clone())).expect("the request is valid"));
    });

    let message = append_entries();
    group.bench_function(format!("encode {ENTRIES} entries"), |bencher| {
        bencher.iter(|| framed(FrameKind::Message, |out| black_box(&message).encode(out)));
    });
    let body = encoded(|out| message.encode(out));
    group.bench_function(format!("decode {ENTRIES} entries"), |bencher| {
        bencher.iter(|| Message::decode(black_box(body.clone())).expect("the message is valid"));
    });

    let frame = framed(FrameKind::Request, |out| request.encode(out));
    let frames = STREAM_BYTES / frame.len();
    let stream = frame.repeat(frames);
    group.throughput(Throughput::Bytes(stream.len() as u64));
    group.bench_function("split a stream of puts", |bencher| {
        bencher.iter(|| assert_eq!(count_frames(black_box(&stream)), frames));
    });
}

fn put() -> Write {
    Write {
        client: ClientId::Ephemeral { born: ClusterTime(1_000), nonce: 7 },
        sequence: Sequence(42),
        acknowledged: Sequence(42),
        operation: Operation::Put {
            key: Bytes::from_static(b"a key"),
            value: Bytes::from_static(&[b'v'; VALUE_BYTES]),
            ttl_ms: None,
        },
    }
}

fn request() -> Request {
    Request {
        id: 9,
        time_left_ms: 5_000,
        options: Default::default(),
        body: RequestBody::Write(put()),
    }
}

fn append_entries() -> Message {
    let command = Command::anonymous(put()).to_bytes();
    let previous = LogIndex(9);
    let entry = |offset| {
        let payload = Payload::Command(command.clone());
        Entry::new(previous.plus(offset), Term(1), ClusterTime(1), payload)
    };
    Message::AppendEntries(AppendEntries {
        term: Term(1),
        prev_log_index: previous,
        prev_log_term: Term(1),
        entries: (1..=ENTRIES).map(entry).collect(),
        leader_commit: previous,
    })
}

/// Returns the bytes that `encode` writes.
fn encoded(encode: impl FnOnce(&mut Writer)) -> Bytes {
    let mut out = Writer::new();
    encode(&mut out);
    out.into_bytes()
}

/// Returns a frame whose body `encode` writes.
fn framed(kind: FrameKind, encode: impl FnOnce(&mut Writer)) -> Bytes {
    encoded(|out| frame::encode(kind, out, encode))
}

/// Splits `stream` into frames, and returns their number. As on a busy connection, most reads end
/// in the middle of a frame.
fn count_frames(stream: &[u8]) -> usize {
    let mut received = BytesMut::new();
    let mut frames = 0;
    for read in stream.chunks(READ_BYTES) {
        received.extend_from_slice(read);
        while let Some(frame) =
            frame::cut(&mut received, MAX_CLIENT_FRAME_BYTES).expect("the stream is valid")
        {
            black_box(frame);
            frames += 1;
        }
    }
    frames
}
