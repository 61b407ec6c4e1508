//! Encodes a response with many pairs or events piece by piece, as its caller reads. Encoding it in
//! one turn would delay every other call, including lease renewals, and would make a copy of shared
//! events.

use std::collections::VecDeque;
use std::mem::take;

use prost::Message;
use prost::encoding::{WireType, bytes, encode_key, encode_varint, message};
use serde::Serialize;

use super::limits::{CALL_UNSENT_BYTES, CONNECTION_UNSENT_BYTES};
use crate::api::{
    DeleteRangeResponse, KeyValue, PutResponse, RangeResponse, Response, TxnResponse,
};
use crate::call::{EncodedEvent, Encoding, SharedEvents};
use crate::shares::Permit;

/// A response whose pairs hold up to this many bytes is encoded in one step.
const MAX_WHOLE_BYTES: usize = 4 << 20;
/// A piece ends with the pair or event that brings it to this many bytes.
const PIECE_BYTES: usize = 128 << 10;

/// A list in a response, with everything between it and the previous list.
struct Section {
    head: Vec<u8>,
    list: List,
    /// The field number of the list in protobuf, or `None` in JSON.
    field: Option<u32>,
    /// Whether an element has been encoded.
    has_begun: bool,
}

enum List {
    Pairs(VecDeque<KeyValue>),
    Events(SharedEvents),
}

impl Section {
    fn encode(&mut self, element: &(impl Message + Serialize), piece: &mut Vec<u8>) {
        if let Some(field) = self.field {
            return message::encode(field, element, piece);
        }
        if self.has_begun {
            piece.push(b',');
        }
        self.has_begun = true;
        serde_json::to_writer(piece, element).expect("a message always serializes");
    }
}

/// The rest of a large response. Its pieces are never empty, and together they equal the encoding
/// of the whole.
#[derive(Default)]
pub(super) struct Pieces {
    sections: VecDeque<Section>,
    /// The encoded fields after the last section, until the last piece.
    pub(super) tail: Vec<u8>,
    held_bytes: usize,
    /// The `Permit` that the pairs count against instead of the memory budget, and the bytes of
    /// keys and values that it does not cover.
    permit: Option<(Permit, usize)>,
}

impl Pieces {
    /// Takes the content of `response` if its pairs exceed `MAX_WHOLE_BYTES`, and otherwise returns
    /// `None`. `permit` has counted the pairs against a limit so far. It is kept if they are large
    /// enough to congest a connection.
    pub(super) fn take(
        response: &mut Response,
        encoding: Encoding,
        permit: Option<Permit>,
    ) -> Option<Self> {
        let mut payload_bytes = 0;
        let mut held_bytes = 0;
        for_each_list(response, &mut |pairs| {
            payload_bytes += pairs.iter().map(payload_bytes_of).sum::<usize>();
            held_bytes += pairs.iter().map(bytes_held_by).sum::<usize>();
        });
        if held_bytes <= MAX_WHOLE_BYTES {
            return None;
        }
        let permit = permit.filter(|_| held_bytes >= CONNECTION_UNSENT_BYTES).map(|permit| {
            let uncovered_bytes = payload_bytes.saturating_sub(permit.amount());
            (permit, uncovered_bytes)
        });
        let mut pieces = Self { held_bytes, permit, ..Self::default() };
        match (encoding, response) {
            (Encoding::Json, response) => pieces.add_json(response),
            (Encoding::Grpc, Response::Range(range)) => pieces.add_range(range),
            (Encoding::Grpc, Response::DeleteRange(delete)) => pieces.add_delete(delete),
            (Encoding::Grpc, Response::Txn(txn)) => pieces.add_txn(txn),
            (Encoding::Grpc, _) => unreachable!("no other response has a list of pairs"),
        }
        Some(pieces)
    }

    /// Returns the memory held by the key-value pairs that are not encoded yet, in bytes. Pairs
    /// that a permit covers count as only `CALL_UNSENT_BYTES`, which is just enough to stop their
    /// call from sending more.
    pub(super) fn held_bytes(&self) -> usize {
        self.permit.as_ref().map_or(self.held_bytes, |(_, bytes)| CALL_UNSENT_BYTES.max(*bytes))
    }

    /// Returns the total length of the pieces of a JSON response, of which none has been taken.
    pub(super) fn json_len(&self) -> usize {
        let section_len = |Section { head, list, .. }: &Section| {
            let with_commas: usize = match list {
                List::Pairs(pairs) => pairs.iter().map(|pair| pair_len(pair.clone()) + 1).sum(),
                List::Events(events) => events.clone().map(|event| event_len(event) + 1).sum(),
            };
            head.len() + with_commas.saturating_sub(1)
        };
        self.sections.iter().map(section_len).sum::<usize>() + self.tail.len()
    }

    /// Appends `events`, as the protobuf field `field` or as JSON objects with commas between them.
    /// The service already limits the memory of events, so `held_bytes` does not get their real
    /// size. It is raised to `CALL_UNSENT_BYTES`, at which the call pauses until its output is
    /// sent.
    pub(super) fn add_events(&mut self, events: SharedEvents, field: Option<u32>) {
        self.held_bytes = self.held_bytes.max(CALL_UNSENT_BYTES);
        self.add_list(List::Events(events), field);
    }

    fn add_pairs(&mut self, pairs: Vec<KeyValue>, field: Option<u32>) {
        self.add_list(List::Pairs(pairs.into()), field);
    }

    fn add_list(&mut self, list: List, field: Option<u32>) {
        let head = take(&mut self.tail);
        self.sections.push_back(Section { head, list, field, has_begun: false });
    }

    fn add_json(&mut self, response: &mut Response) {
        // Replace each list with a pair that cannot exist, encode the rest, and split the text at
        // those markers. Empty lists are skipped, because JSON omits their fields.
        let marker = KeyValue { version: -1, ..KeyValue::default() };
        let mut lists = Vec::new();
        for_each_list(response, &mut |pairs| {
            if !pairs.is_empty() {
                lists.push(std::mem::replace(pairs, vec![marker.clone()]));
            }
        });
        let text = serde_json::to_string(response).expect("a response always serializes");
        let marker = serde_json::to_string(&marker).expect("a pair always serializes");
        let mut lists = lists.into_iter();
        for between in text.split(&marker) {
            self.tail = between.into();
            if let Some(pairs) = lists.next() {
                self.add_pairs(pairs, None);
            }
        }
    }

    // A protobuf message is the concatenation of its fields, so the methods below encode the fields
    // before and after a list as messages of their own.

    fn add_range(&mut self, range: &mut RangeResponse) {
        let pairs = take(&mut range.kvs);
        RangeResponse { header: range.header.take(), ..RangeResponse::default() }
            .encode_raw(&mut self.tail);
        self.add_pairs(pairs, Some(2));
        range.encode_raw(&mut self.tail);
    }

    fn add_put(&mut self, put: &mut PutResponse) {
        let pairs = Vec::from_iter(put.prev_kv.take());
        put.encode_raw(&mut self.tail);
        self.add_pairs(pairs, Some(2));
    }

    fn add_delete(&mut self, delete: &mut DeleteRangeResponse) {
        let pairs = take(&mut delete.prev_kvs);
        delete.encode_raw(&mut self.tail);
        self.add_pairs(pairs, Some(3));
    }

    fn add_txn(&mut self, txn: &mut TxnResponse) {
        let responses = take(&mut txn.responses);
        txn.encode_raw(&mut self.tail);
        for mut op in responses {
            self.begin_message(3, &op);
            if let Some(range) = &mut op.response_range {
                self.begin_message(1, range).add_range(range);
            } else if let Some(put) = &mut op.response_put {
                self.begin_message(2, put).add_put(put);
            } else if let Some(delete) = &mut op.response_delete_range {
                self.begin_message(3, delete).add_delete(delete);
            } else if let Some(nested) = &mut op.response_txn {
                self.begin_message(4, nested).add_txn(nested);
            }
        }
    }

    /// Adds the number and the length of a field that holds `message`.
    fn begin_message(&mut self, field: u32, message: &impl Message) -> &mut Self {
        encode_key(field, WireType::LengthDelimited, &mut self.tail);
        encode_varint(message.encoded_len() as u64, &mut self.tail);
        self
    }
}

impl Iterator for Pieces {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut piece = Vec::new();
        while piece.len() < PIECE_BYTES {
            let Some(section) = self.sections.front_mut() else {
                piece.append(&mut self.tail);
                break;
            };
            piece.append(&mut section.head);
            if let List::Events(events) = &mut section.list
                && let Some(event) = events.next()
            {
                match section.field {
                    Some(field) => bytes::encode(field, &event.bytes, &mut piece),
                    None => section.encode(&event.decode(), &mut piece),
                }
            } else if let List::Pairs(pairs) = &mut section.list
                && let Some(pair) = pairs.pop_front()
            {
                self.held_bytes -= bytes_held_by(&pair);
                section.encode(&pair, &mut piece);
            } else {
                self.sections.pop_front();
            }
        }
        (!piece.is_empty()).then_some(piece)
    }
}

/// Calls `visit` with each list of pairs in `response`, in the order of their encoding.
fn for_each_list(response: &mut Response, visit: &mut dyn FnMut(&mut Vec<KeyValue>)) {
    match response {
        Response::Range(range) => visit(&mut range.kvs),
        Response::DeleteRange(delete) => visit(&mut delete.prev_kvs),
        Response::Txn(txn) => for_each_list_in(txn, visit),
        _ => {}
    }
}

/// Calls `visit` with the pairs of each operation of `txn`. The previous pair of a put counts as a
/// list.
fn for_each_list_in(txn: &mut TxnResponse, visit: &mut dyn FnMut(&mut Vec<KeyValue>)) {
    for op in &mut txn.responses {
        if let Some(range) = &mut op.response_range {
            visit(&mut range.kvs);
        } else if let Some(put) = &mut op.response_put {
            let mut pairs = Vec::from_iter(put.prev_kv.take());
            visit(&mut pairs);
            put.prev_kv = pairs.pop();
        } else if let Some(delete) = &mut op.response_delete_range {
            visit(&mut delete.prev_kvs);
        } else if let Some(nested) = &mut op.response_txn {
            for_each_list_in(nested, visit);
        }
    }
}

fn bytes_held_by(pair: &KeyValue) -> usize {
    size_of::<KeyValue>() + payload_bytes_of(pair)
}

fn payload_bytes_of(pair: &KeyValue) -> usize {
    pair.key.len() + pair.value.len()
}

/// Returns the length of the JSON form of `event`, without encoding its values.
pub(super) fn event_len(event: EncodedEvent) -> usize {
    let mut event = event.decode();
    let pairs = [&mut event.kv, &mut event.prev_kv].into_iter().flatten();
    pairs.map(shorten_value).sum::<usize>() + to_json(&event).len()
}

fn pair_len(mut pair: KeyValue) -> usize {
    shorten_value(&mut pair) + to_json(&pair).len()
}

/// Shortens the value of `pair`, and returns the number of characters that its JSON form has lost.
fn shorten_value(pair: &mut KeyValue) -> usize {
    // Base64 has 4 characters for each 3 bytes. Keep the first 3 bytes, because JSON would omit the
    // field of an empty value.
    let omitted = 4 * pair.value.len().div_ceil(3).saturating_sub(1);
    pair.value.truncate(3);
    omitted
}

/// Encodes `message` as JSON in one step.
pub(super) fn to_json(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("messages have no maps, so they always serialize")
}
