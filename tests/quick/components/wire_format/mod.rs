//! Tests the guarantees of `kvstore_wire`: each value round-trips, any other input is
//! rejected or is the only encoding of another value, decoding never panics, and the bytes match
//! the golden listings. A value with optional or ignored fields also has longer encodings.

mod golden;
mod inspection;
mod limits;
mod released;
mod store_values;
mod stream;
mod transactions;
mod unknown_fields;
mod users;
mod values;

use bytes::Bytes;
use kvstore_core::types::{ClusterTime, LogIndex, Term};
use kvstore_protocol::client::load::LoadReport;
use kvstore_protocol::client::{
    Command, Operation, Outcome, Request, RequestBody, Response, ResponseBody, Write,
};
use kvstore_protocol::hello::{
    ClientHello, Confirmation, DialBack, PeerHello, Proof, Reject, ServerHello,
};
use kvstore_protocol::peer::PeerMessage;
use kvstore_protocol::survey::{SignedSurveyResponse, SurveyRequest};
use kvstore_wire::entry::{Configuration, ENTRY_HEADER_BYTES, Entry, HardState};
use kvstore_wire::layout::{take_displayed, to_bytes};
use kvstore_wire::raft::Message;
use kvstore_wire::{DecodeError, Reader, Writer};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::Index;

/// A type with a wire encoding.
trait Format: PartialEq + std::fmt::Debug + Sized {
    fn write(&self, out: &mut Writer);

    /// Decodes exactly one value and rejects trailing bytes.
    fn read(bytes: Bytes) -> Result<Self, DecodeError>;

    /// Returns how many of an encoding's `length` bytes are required to decode it. Only an entry
    /// needs fewer, because its command extends to the end of its container.
    fn indivisible(length: usize) -> usize {
        length
    }

    /// Whether the decoder ignores bytes after the fields that it knows.
    const IS_EXTENSIBLE: bool = false;

    /// Returns whether the value has longer encodings, which spell out the default of an optional
    /// field or have a field that the decoder ignores.
    fn has_longer_encodings(&self) -> bool {
        false
    }

    /// Returns whether the encoding ends with optional fields, and so can be cut between them.
    fn ends_with_optional_fields(&self) -> bool {
        Self::IS_EXTENSIBLE
    }

    fn encoded(&self) -> Bytes {
        let mut out = Writer::new();
        self.write(&mut out);
        out.into_bytes()
    }
}

/// Implements `Format` for types whose decoder rejects trailing bytes.
macro_rules! whole {
    ($($format:ty),*) => {$(
        impl Format for $format {
            fn write(&self, out: &mut Writer) {
                self.encode(out);
            }

            fn read(bytes: Bytes) -> Result<Self, DecodeError> {
                Self::decode(bytes)
            }
        }
    )*};
}

/// Implements `Format` for types whose decoder takes a `Reader`. `: true` marks an extensible type.
macro_rules! part {
    ($($format:ty $(: $extensible:literal)?),*) => {$(
        impl Format for $format {
            $(const IS_EXTENSIBLE: bool = $extensible;)?

            fn write(&self, out: &mut Writer) {
                self.encode(out);
            }

            fn read(bytes: Bytes) -> Result<Self, DecodeError> {
                let mut bytes = Reader::new(bytes);
                let value = Self::decode(&mut bytes)?;
                bytes.finish()?;
                Ok(value)
            }
        }
    )*};
}

whole!(SurveyRequest, SignedSurveyResponse);
part!(PeerHello, Proof, DialBack, Confirmation, ClientHello: true, ServerHello: true);
part!(Reject, Configuration, HardState, Outcome);

impl Format for Request {
    fn write(&self, out: &mut Writer) {
        self.encode(out);
    }

    fn read(bytes: Bytes) -> Result<Self, DecodeError> {
        Self::decode(bytes).map_err(|rejected| rejected.error)
    }

    fn has_longer_encodings(&self) -> bool {
        true
    }

    fn ends_with_optional_fields(&self) -> bool {
        match &self.body {
            RequestBody::Write(write) => has_optional_fields(write),
            RequestBody::Watch { .. } => true,
            RequestBody::ChangeMembers { change, .. } => {
                matches!(change, kvstore_protocol::client::MemberChange::Replace { .. })
            }
            _ => false,
        }
    }
}

fn has_optional_fields(write: &Write) -> bool {
    matches!(
        write.operation,
        Operation::GrantLease { .. }
            | Operation::RevokeLease { .. }
            | Operation::Add { .. }
            | Operation::Put { .. }
            | Operation::CompareAndSet { .. }
    )
}

impl Format for Command {
    fn write(&self, out: &mut Writer) {
        self.encode(out);
    }

    fn read(bytes: Bytes) -> Result<Self, DecodeError> {
        Self::decode(bytes)
    }

    fn has_longer_encodings(&self) -> bool {
        // The parts of a transaction have optional fields too.
        self.ends_with_optional_fields()
            || self.as_write().is_some_and(|write| matches!(write.operation, Operation::Txn(_)))
    }

    fn ends_with_optional_fields(&self) -> bool {
        matches!(self, Self::ExpireLease { .. }) || self.as_write().is_some_and(has_optional_fields)
    }
}

impl Format for Response {
    fn write(&self, out: &mut Writer) {
        self.encode(out);
    }

    fn read(bytes: Bytes) -> Result<Self, DecodeError> {
        Self::decode(bytes)
    }

    fn has_longer_encodings(&self) -> bool {
        use ResponseBody as R;
        matches!(
            self.body,
            R::Status(_)
                | R::Sessions(_)
                | R::Members(_)
                | R::History(..)
                | R::Roster(_)
                | R::Top(_)
                | R::Usage(_)
                | R::LeasedKeys(_)
                | R::Journal(_)
        )
    }
}

impl Format for PeerMessage {
    fn write(&self, out: &mut Writer) {
        self.encode(out);
    }

    /// Counts a message as rejected if the leader would reject the request that it relays.
    fn read(bytes: Bytes) -> Result<Self, DecodeError> {
        match Self::decode(bytes)? {
            Self::RelayRequest(relayed) if relayed.request.is_err() => {
                Err(DecodeError::Invalid("relayed request"))
            }
            message => Ok(message),
        }
    }

    fn has_longer_encodings(&self) -> bool {
        match self {
            Self::RelayRequest(_) | Self::PeerStatus(_) | Self::Raft(Message::ReadIndex(_)) => true,
            Self::RelayResponse(relayed) => relayed.response.has_longer_encodings(),
            _ => false,
        }
    }

    fn ends_with_optional_fields(&self) -> bool {
        let Self::RelayRequest(relayed) = self else {
            return matches!(self, Self::PeerStatus(_) | Self::Raft(Message::ReadIndex(_)));
        };
        relayed.request.as_ref().is_ok_and(Request::ends_with_optional_fields)
    }
}

impl Format for LoadReport {
    fn write(&self, out: &mut Writer) {
        out.put(&to_bytes(self));
    }

    fn read(bytes: Bytes) -> Result<Self, DecodeError> {
        take_displayed(bytes)
    }

    fn has_longer_encodings(&self) -> bool {
        true
    }
}

impl Format for Entry {
    fn write(&self, out: &mut Writer) {
        out.put(self.encoded());
    }

    fn read(bytes: Bytes) -> Result<Self, DecodeError> {
        // Rebuild the entry from its fields, because a decoded entry only returns its original
        // bytes.
        Self::decode(bytes)
            .map(|entry| Entry::new(entry.index, entry.term, entry.timestamp, entry.payload))
    }

    fn indivisible(length: usize) -> usize {
        length.min(ENTRY_HEADER_BYTES)
    }
}

fn assert_decodes_to_itself<F: Format>(value: &F) {
    assert_eq!(F::read(value.encoded()).as_ref(), Ok(value));
}

/// Asserts that a cut encoding is rejected, unless it lacks only optional fields.
fn assert_cut_anywhere_is_rejected<F: Format>(value: &F) {
    let bytes = value.encoded();
    for length in 0..F::indivisible(bytes.len()) {
        let Ok(read) = F::read(bytes.slice(..length)) else { continue };
        assert!(
            value.ends_with_optional_fields() && bytes[..length].starts_with(&read.encoded()),
            "{value:?} cut to {length} of {} bytes is {read:?}",
            bytes.len()
        );
    }
}

/// Asserts that `bytes` either fail to decode or encode back to the same bytes. If the value has
/// longer encodings, it may also encode to fewer bytes.
fn assert_rejected_or_canonical<F: Format>(bytes: Bytes) {
    let Ok(value) = F::read(bytes.clone()) else { return };
    let encoded = value.encoded();
    if value.has_longer_encodings() && encoded.len() < bytes.len() {
        return assert_decodes_to_itself(&value);
    }
    let known = if F::IS_EXTENSIBLE { bytes.len().min(encoded.len()) } else { bytes.len() };
    assert_eq!(encoded, bytes[..known], "{value:?} has two encodings");
}

fn assert_flips_are_rejected_or_canonical<F: Format>(value: &F) {
    let bytes = value.encoded();
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert_rejected_or_canonical::<F>(flipped.into());
    }
}

/// Encodes `value`, appends some bytes, and overwrites some.
fn damaged<F: Format>(value: &F, overwritten: &[(Index, u8)], appended: &[u8]) -> Bytes {
    let mut bytes = [&value.encoded(), appended].concat();
    for (place, byte) in overwritten {
        let length = bytes.len();
        if length > 0 {
            bytes[place.index(length)] = *byte;
        }
    }
    bytes.into()
}

/// Generates the same tests for each format.
macro_rules! promises {
    ($($name:ident: $format:ty = $values:expr;)*) => {$(
        mod $name {
            use super::*;

            #[test]
            fn released_samples_keep_their_meaning() -> anyhow::Result<()> {
                released::check::<$format>(stringify!($name), $values)
            }

            proptest! {
                #[test]
                fn encoded_decodes_to_itself(value in $values) {
                    assert_decodes_to_itself(&value);
                }

                #[test]
                fn cut_anywhere_is_rejected(value in $values) {
                    assert_cut_anywhere_is_rejected(&value);
                }

                #[test]
                fn with_any_bit_flipped_is_rejected_or_canonical(value in $values) {
                    assert_flips_are_rejected_or_canonical(&value);
                }

                #[test]
                fn damaged_is_rejected_or_canonical(
                    value in $values,
                    overwritten in vec(any::<(Index, u8)>(), 0..4),
                    appended in vec(any::<u8>(), 0..4),
                ) {
                    let bytes = damaged(&value, &overwritten, &appended);
                    assert_rejected_or_canonical::<$format>(bytes);
                }

                #[test]
                fn from_random_bytes_is_rejected_or_canonical(bytes in vec(any::<u8>(), 0..300)) {
                    assert_rejected_or_canonical::<$format>(bytes.into());
                }
            }
        }
    )*};
}

promises! {
    message: PeerMessage = values::message();
    request: Request = values::request();
    response: Response = values::response();
    command: Command = values::command();
    outcome: Outcome = values::outcome();
    peer_hello: PeerHello = values::peer_hello();
    proof: Proof = values::proof();
    dial_back: DialBack = values::dial_back();
    confirmation: Confirmation = values::confirmation();
    client_hello: ClientHello = any::<(u32, bool)>()
        .prop_map(|(protocol_version, wants_explanations)| ClientHello { protocol_version, wants_explanations });
    server_hello: ServerHello = values::server_hello();
    survey_request: SurveyRequest = values::survey_request();
    survey_response: SignedSurveyResponse = values::survey_response();
    rejection: Reject = values::rejection();
    load_report: LoadReport = values::load_report();
    entry: Entry = (any::<u64>(), any::<u64>(), any::<u64>(), values::payload())
        .prop_map(|(index, term, timestamp, payload)| {
            Entry::new(LogIndex(index), Term(term), ClusterTime(timestamp), payload)
        });
    configuration: Configuration = values::configuration();
    hard_state: HardState = (any::<u64>(), option::of(values::member()))
        .prop_map(|(term, voted_for)| HardState { term: Term(term), voted_for });
}
