//! Measures encoding and decoding of client requests, Raft messages and frames.

use std::hint::black_box;

use bytes::{Bytes, BytesMut};
use criterion::{Criterion, Throughput};
use kvstore_core::raft::{AppendEntries, Message};
use kvstore_core::types::{ClientId, ClusterTime, LogIndex, Sequence, Term};
use kvstore_core::wire::entry::{Entry, Payload};
use kvstore_core::wire::frame::{self, FrameKind};
use kvstore_core::wire::{MAX_CLIENT_FRAME_BYTES, Writer};
use kvstore_protocol::client::{Command, Operation, Request, RequestBody, Write};

pub(crate) fn run() {
    let mut criterion = Criterion::default().configure_from_args();
    requests(&mut criterion);
    messages(&mut criterion);
    frames(&mut criterion);
    criterion.final_summary();
}

fn put() -> Write {
    Write {
        client: ClientId::Ephemeral { born: ClusterTime(1_000), nonce: 7 },
        sequence: Sequence(42),
        acknowledged: Sequence(42),
        operation: Operation::Put {
            key: Bytes::from_static(b"a key"),
            value: Bytes::from_static(&[b'v'; 64]),
        },
    }
}

fn request() -> Request {
    Request {
        id: 9,
        time_left_ms: 5_000,
        unresponsive_leader: None,
        body: RequestBody::Write(put()),
    }
}

fn requests(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("wire/put of 64 bytes");
    let mut bytes = Writer::new();
    request().encode(&mut bytes);
    let bytes = bytes.into_bytes();
    group.throughput(Throughput::Bytes(bytes.len() as u64));
    let value = request();
    group.bench_function("encode", |bencher| {
        bencher.iter(|| {
            let mut out = Writer::new();
            frame::encode(FrameKind::Request, &mut out, |out| black_box(&value).encode(out));
            out.into_bytes()
        });
    });
    group.bench_function("decode", |bencher| {
        bencher.iter(|| Request::decode(black_box(bytes.clone())).expect("it was encoded just so"));
    });
}

fn messages(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("wire/append of 64 puts");
    let command = Command::Write(put()).to_bytes();
    let entry = |index| {
        Entry::new(LogIndex(index), Term(1), ClusterTime(1), Payload::Command(command.clone()))
    };
    let append = AppendEntries {
        term: Term(1),
        prev_log_index: LogIndex(9),
        prev_log_term: Term(1),
        entries: (10..74).map(entry).collect(),
        leader_commit: LogIndex(9),
    };
    let message = Message::AppendEntries(append);
    let mut bytes = Writer::new();
    message.encode(&mut bytes);
    let bytes = bytes.into_bytes();
    group.throughput(Throughput::Bytes(bytes.len() as u64));
    group.bench_function("encode", |bencher| {
        bencher.iter(|| {
            let mut out = Writer::new();
            frame::encode(FrameKind::Message, &mut out, |out| black_box(&message).encode(out));
            out.into_bytes()
        });
    });
    group.bench_function("decode", |bencher| {
        bencher.iter(|| Message::decode(black_box(bytes.clone())).expect("it was encoded just so"));
    });
}

/// Measures splitting a stream of small frames that arrives in reads of various sizes, as on a busy
/// connection.
fn frames(criterion: &mut Criterion) {
    let mut stream = Writer::new();
    let value = request();
    while stream.len() < 64 << 10 {
        frame::encode(FrameKind::Request, &mut stream, |out| value.encode(out));
    }
    let stream = stream.into_bytes();
    let mut group = criterion.benchmark_group("wire/frames of 64 KiB");
    group.throughput(Throughput::Bytes(stream.len() as u64));
    for read_bytes in [1 << 10, 64 << 10] {
        group.bench_function(format!("in reads of {read_bytes} bytes"), |bencher| {
            bencher.iter(|| cut(&stream, read_bytes));
        });
    }
}

fn cut(stream: &[u8], read_bytes: usize) -> usize {
    let mut received = BytesMut::new();
    let mut frames = 0;
    for read in stream.chunks(read_bytes) {
        received.extend_from_slice(read);
        while let Some(frame) =
            frame::cut(&mut received, MAX_CLIENT_FRAME_BYTES).expect("the stream is sound")
        {
            black_box(frame);
            frames += 1;
        }
    }
    frames
}
