//! Tests that a request is accepted whatever its `:authority` is and however HPACK encodes it, and
//! that malformed headers are rejected with a reason.

use std::collections::VecDeque;
use std::iter;
use std::rc::Rc;

use kv_gateway::api::Method;
use kv_gateway::call::Input;
use kv_gateway::server::detect_protocol;
use kv_gateway::server::protocol::{Event, HTTP2_PREFACE};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::Caller;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use super::frames::{CONTINUATION, END_HEADERS, HEADERS, frame, preface, streams};
use super::wire::Wire;

const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// What kube-apiserver 1.23 sends.
const GO_AUTHORITY: &[u8] = b"#initially=[http://127.0.0.1:2379]";
/// Strings with their Huffman code.
const HUFFMAN: [(&[u8], &[u8]); 2] = [
    (b":authority", b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f"),
    (
        GO_AUTHORITY,
        b"\xff\xa3\x54\x64\x98\x74\x51\xea\x0f\xfd\xce\x94\
          \xd7\x71\x86\x02\x27\x57\x02\xe0\x5c\x37\x04\xcb\xaf\xff\xf3",
    ),
];

/// An HPACK encoder that makes every choice at random.
struct Encoder {
    rng: StdRng,
    /// The dynamic table, newest entry first.
    table: VecDeque<(&'static str, Vec<u8>)>,
    capacity: usize,
}

impl Encoder {
    fn block(&mut self, fields: &[(&'static str, &[u8])]) -> Vec<u8> {
        let mut block = Vec::new();
        if self.rng.random_ratio(1, 100) {
            self.capacity = *[0, 300, 4096, 4096].choose(&mut self.rng).unwrap();
            self.evict();
            block = integer(0x20, 0x1f, self.capacity);
        }
        block.extend(fields.iter().flat_map(|(name, value)| self.field(name, value)));
        block
    }

    fn field(&mut self, name: &'static str, value: &[u8]) -> Vec<u8> {
        let dynamic =
            (62..).zip(&self.table).map(|(index, (name, value))| (index, *name, &value[..]));
        let named = dynamic.chain([(1, ":authority", &[][..])]).filter(|entry| entry.1 == name);
        if let Some((index, ..)) = named.clone().find(|entry| entry.2 == value)
            && self.rng.random_ratio(9, 10)
        {
            return integer(0x80, 0x7f, index);
        }
        let index = named.map(|entry| entry.0).chain([0]).choose(&mut self.rng).unwrap();
        let (tag, mask) =
            *[(0x40, 0x3f), (0x40, 0x3f), (0, 0x0f), (0x10, 0x0f)].choose(&mut self.rng).unwrap();
        if tag == 0x40 {
            self.table.push_front((name, value.to_vec()));
            self.evict();
        }
        let name = if index == 0 { self.string(name.as_bytes()) } else { Vec::new() };
        [integer(tag, mask, index), name, self.string(value)].concat()
    }

    fn string(&mut self, text: &[u8]) -> Vec<u8> {
        let code = HUFFMAN.iter().find(|(plain, _)| *plain == text && self.rng.random());
        let (tag, bytes) = code.map_or((0, text), |(_, code)| (0x80, code));
        [&integer(tag, 0x7f, bytes.len()), bytes].concat()
    }

    fn evict(&mut self) {
        while self.table.iter().map(|(name, value)| 32 + name.len() + value.len()).sum::<usize>()
            > self.capacity
        {
            self.table.pop_back();
        }
    }

    /// Splits a block into frames, of which the first may have padding and a priority.
    fn frames(&mut self, stream: u32, mut block: &[u8]) -> Vec<u8> {
        let mut frames = Vec::new();
        while !block.is_empty() {
            let length = self.rng.random_range(0..2 * block.len()).min(block.len());
            let mut payload = block.split_off(..length).unwrap().to_vec();
            let mut flags = if block.is_empty() { END_HEADERS } else { 0 };
            if frames.is_empty() && self.rng.random() {
                (flags, payload) = (flags | PRIORITY, [&[0, 0, 0, 0, 15], &payload[..]].concat());
            }
            if frames.is_empty() && self.rng.random() {
                (flags, payload) = (flags | PADDED, [&[3], &payload[..], &[0; 3]].concat());
            }
            frames.extend(frame(
                if frames.is_empty() { HEADERS } else { CONTINUATION },
                flags,
                stream,
                &payload,
            ));
        }
        frames
    }
}

fn integer(tag: u8, mask: u8, value: usize) -> Vec<u8> {
    let mut bytes = vec![tag | value.min(mask.into()) as u8];
    if let Some(rest) = value.checked_sub(mask.into()) {
        prost::encode_length_delimiter(rest, &mut bytes).unwrap();
    }
    bytes
}

#[test]
fn any_authority_is_accepted_in_any_request_and_the_other_headers_are_unchanged() {
    let authorities =
        [GO_AUTHORITY, GO_AUTHORITY, b"http://[::1]:2379", b"a", b"", b"\xff\0", &[b'/'; 5000]];
    for (seed, chunk_bytes) in (0..).zip([1, 7, 100, 1 << 16]) {
        let mut encoder =
            Encoder { rng: StdRng::seed_from_u64(seed), table: VecDeque::new(), capacity: 4096 };
        let mut bytes = preface();
        let mut expected = Vec::new();
        for stream in streams(500) {
            let method =
                *[Method::Put, Method::Range, Method::Txn].choose(&mut encoder.rng).unwrap();
            // The last authority empties the table, so it is rare. As with a real client, timeouts
            // fill the table.
            let authority =
                authorities[..6 + usize::from(stream % 101 == 0)].choose(&mut encoder.rng).unwrap();
            let millis = encoder.rng.random_range(1..200);
            let block = encoder.block(&[
                (":method", b"POST"),
                (":scheme", b"http"),
                (":path", method.grpc_path().as_bytes()),
                (":authority", authority),
                ("content-type", b"application/grpc"),
                ("grpc-timeout", format!("{millis}m").as_bytes()),
            ]);
            bytes.extend(encoder.frames(stream, &block));
            expected.push((method, Some(Instant::ZERO + Duration::from_millis(millis))));
        }

        let mut protocol = detect_protocol(
            HTTP2_PREFACE,
            &Rc::default(),
            0,
            Caller::NONE,
            Default::default(),
            false,
        )
        .expect("HTTP/2");
        bytes.chunks(chunk_bytes).for_each(|chunk| protocol.receive(Instant::ZERO, chunk.into()));
        let opened =
            iter::from_fn(|| protocol.next_event(Instant::ZERO)).map(|event| match event {
                Event::Call(_, Input::Opened(head)) => (head.method, head.deadline),
                other => panic!("unexpected {other:?}"),
            });
        assert_eq!(opened.collect::<Vec<_>>(), expected, "seed {seed}");
    }
}

#[test]
fn the_reason_for_rejecting_a_stream_or_a_connection_is_reported() {
    let headers = |flags, block: &[u8]| frame(HEADERS, flags, 1, block);
    let post = 0x83;
    let http = 0x86;
    let root = 0x84;
    let unfinished = headers(0, &[post]);
    for (bytes, reason, is_closed) in [
        (headers(END_HEADERS, &[post, root]), "missing scheme", false),
        (headers(END_HEADERS, &[post, http, 0x04, 2, b'/', b' ']), "malformed path", false),
        (headers(END_HEADERS, &[0x80 | 62]), "InvalidTableIndex", true),
        (headers(END_HEADERS, &[0xff, 63]), "invalid HPACK", true),
        (headers(END_HEADERS, &[0x41, 2, b'a']), "invalid HPACK", true),
        (headers(END_HEADERS | PADDED, &[2, post]), "too short", true),
        (headers(END_HEADERS, &[post; 16_385]), "larger than 16 KiB", true),
        ([&unfinished[..], &frame(CONTINUATION, END_HEADERS, 3, &[])].concat(), "interrupts", true),
        ([unfinished, frame(CONTINUATION, 0, 1, &[]).repeat(7_300)].concat(), "too large", true),
    ] {
        let mut wire = Wire::http2();
        assert_eq!(wire.protocol.take_rejection(), None);
        wire.write(&bytes);
        let reported = wire.protocol.take_rejection();
        assert!(
            reported.as_ref().is_some_and(|text| text.contains(reason)),
            "{reason}: {reported:?}"
        );
        wire.read();
        assert_eq!(wire.protocol.is_closed(), is_closed, "{reason}");
    }
}
