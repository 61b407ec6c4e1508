//! Encodes a large range piece by piece, as its caller reads. Encoding it in one turn would delay every other call,
//! including lease renewals.

use std::vec;

use prost::Message;

use crate::api::{KeyValue, RangeResponse, Response};
use crate::call::Encoding;

/// A range whose pairs hold up to this many bytes is encoded in one step.
const MAX_WHOLE_BYTES: usize = 4 << 20;
/// A piece ends with the pair that brings it to this many bytes.
const PIECE_BYTES: usize = 128 << 10;

/// The rest of a large range. Its pieces are never empty, and together they equal the encoding of the whole range.
#[derive(Debug)]
pub(super) struct Pieces {
    encoding: Encoding,
    /// The encoded fields before the pairs, until the first piece.
    head: Vec<u8>,
    pairs: vec::IntoIter<KeyValue>,
    /// The encoded fields after the pairs, until the last piece.
    tail: Vec<u8>,
    held_bytes: usize,
}

impl Pieces {
    /// Takes the content of `response` if it is a large range.
    pub(super) fn take(response: &mut Response, encoding: Encoding) -> Option<Self> {
        let Response::Range(range) = response else { return None };
        let held_bytes = range.kvs.iter().map(bytes_held_by).sum();
        if held_bytes <= MAX_WHOLE_BYTES {
            return None;
        }
        let pairs = std::mem::take(&mut range.kvs).into_iter();
        let (head, tail) = match encoding {
            Encoding::Grpc => {
                let head = RangeResponse { header: range.header.take(), ..RangeResponse::default() };
                (head.encode_to_vec(), range.encode_to_vec())
            }
            Encoding::Json => {
                // One empty pair marks the place of the pairs. No other field is a list.
                range.kvs.push(KeyValue::default());
                let text = serde_json::to_string(range).expect("a range always serializes");
                let (head, tail) = text.split_once("[{}]").expect("an empty pair has no fields");
                (format!("{head}[").into_bytes(), format!("]{tail}").into_bytes())
            }
        };
        Some(Self { encoding, head, pairs, tail, held_bytes })
    }

    /// Returns the memory held by the key-value pairs that are not encoded yet, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }
}

impl Iterator for Pieces {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut piece = std::mem::take(&mut self.head);
        let mut one_pair = RangeResponse::default();
        while piece.len() < PIECE_BYTES {
            let Some(pair) = self.pairs.next() else {
                piece.append(&mut self.tail);
                break;
            };
            self.held_bytes -= bytes_held_by(&pair);
            match self.encoding {
                // Protobuf merges consecutive messages, and appends their repeated fields.
                Encoding::Grpc => {
                    one_pair.kvs.push(pair);
                    one_pair.encode_raw(&mut piece);
                    one_pair.kvs.clear();
                }
                Encoding::Json => {
                    serde_json::to_writer(&mut piece, &pair).expect("a pair always serializes");
                    if !self.pairs.as_slice().is_empty() {
                        piece.push(b',');
                    }
                }
            }
        }
        (!piece.is_empty()).then_some(piece)
    }
}

fn bytes_held_by(pair: &KeyValue) -> usize {
    size_of::<KeyValue>() + pair.key.len() + pair.value.len()
}
