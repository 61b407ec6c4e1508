//! Fuzz target: anything that decodes encodes back to the same bytes, so each value has one
//! encoding.

use std::fmt::Debug;

use bytes::Bytes;
use kvstore_core::wire::entry::{Configuration, Entry, HardState, SnapshotId};
use kvstore_core::wire::{Reader, Writer};
use kvstore_protocol::client::{Command, Outcome, Request, Response};
use kvstore_protocol::hello::{PeerHello, Proof, Reject, ServerHello};
use kvstore_protocol::peer::PeerMessage;

use super::source::Source;

/// Runs the target. The first byte selects the type as which the rest is decoded.
pub fn messages(data: &[u8]) {
    let mut source = Source::new(data);
    let choice = source.choice(11);
    let bytes = Bytes::copy_from_slice(source.bytes(usize::MAX));
    match choice {
        0 => whole(&bytes, PeerMessage::decode, PeerMessage::encode),
        1 => whole(&bytes, Request::decode, Request::encode),
        2 => whole(&bytes, Response::decode, Response::encode),
        3 => whole(&bytes, Command::decode, Command::encode),
        4 => whole(&bytes, Entry::decode, |entry, out| out.put(entry.encoded())),
        5 => {
            prefix(&bytes, PeerHello::decode, PeerHello::encode);
            prefix(&bytes, Proof::decode, Proof::encode);
        }
        6 => server_hello(&bytes),
        7 => prefix(&bytes, Reject::decode, Reject::encode),
        8 => prefix(&bytes, HardState::decode, HardState::encode),
        9 => prefix(&bytes, Configuration::decode, Configuration::encode),
        _ => {
            prefix(&bytes, SnapshotId::decode, SnapshotId::encode);
            prefix(&bytes, Outcome::decode, Outcome::encode);
        }
    }
}

fn whole<T: PartialEq + Debug, E: Debug>(
    bytes: &Bytes,
    decode: impl Fn(Bytes) -> Result<T, E>,
    encode: impl Fn(&T, &mut Writer),
) {
    let Ok(value) = decode(bytes.clone()) else { return };
    let mut out = Writer::new();
    encode(&value, &mut out);
    let encoded = out.into_bytes();
    assert_eq!(decode(encoded.clone()).expect("what was encoded can be decoded"), value);
    assert_eq!(encoded, bytes, "{value:?}");
}

/// Checks the round trip of a server hello, whose decoder skips the bytes after the fields that it
/// knows.
fn server_hello(bytes: &Bytes) {
    let Ok(hello) = ServerHello::decode(&mut Reader::new(bytes.clone())) else { return };
    let mut out = Writer::new();
    hello.encode(&mut out);
    assert!(bytes.starts_with(out.as_slice()), "{hello:?}");
}

/// Checks the round trip of a value that may be followed by other bytes.
fn prefix<T: PartialEq + Debug, E: Debug>(
    bytes: &Bytes,
    decode: impl Fn(&mut Reader) -> Result<T, E>,
    encode: impl Fn(&T, &mut Writer),
) {
    let mut reader = Reader::new(bytes.clone());
    if decode(&mut reader).is_ok() {
        let used = bytes.len() - reader.remaining();
        whole(&bytes.slice(..used), |bytes| decode(&mut Reader::new(bytes)), encode);
    }
}
