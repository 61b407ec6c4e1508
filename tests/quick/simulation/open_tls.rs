//! TLS with a null cipher, so that the checkers can read what a node sends. Handshakes,
//! certificates, records and their order are real.
//!
//! Handshakes contain random numbers, so the bytes differ between runs. Their count does not,
//! because keys and signatures have a fixed length.

use std::sync::LazyLock;

use bytes::{Buf, BytesMut};
use kvstore_testkit::test_ca::TestCa;
use kvstore_tls::{Credential, Role, Tls};
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, MessageDecrypter, MessageEncrypter,
    OutboundOpaqueMessage, OutboundPlainMessage, PrefixedPayload, Tls13AeadAlgorithm,
    UnsupportedOperationError,
};
use rustls::crypto::{CryptoProvider, ring};
use rustls::{
    CipherSuiteCommon, ConnectionTrafficSecrets, ContentType, Error, ProtocolVersion,
    SupportedCipherSuite, Tls13CipherSuite,
};

/// An address whose host is in every node's certificate. It is the host of the addresses that nodes
/// start with.
const ANY_NODE: &str = "node:1";
/// The size of a TLS record header: type, version and length.
const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;

static CA: LazyLock<TestCa> = LazyLock::new(|| {
    open_provider().install_default().expect("nothing else in this process speaks TLS");
    TestCa::new()
});

/// Returns the credential of a node that advertises this `HOST:PORT`.
pub(crate) fn of_node(advertise: &str) -> Credential {
    let hosts = [advertise, ANY_NODE].map(host_of);
    // A message may quote the serial number, so it must not depend on other runs.
    CA.credential(
        Role::Node,
        &CA.issue_with("node", &hosts, |params| params.serial_number = Some(1.into())),
    )
}

/// Returns whether the certificate of a node that advertises `advertise` is valid for a dial to
/// `dialled`. Both are a `HOST:PORT`.
pub(crate) fn is_valid_for(advertise: &str, dialled: &str) -> bool {
    [advertise, ANY_NODE].map(host_of).contains(&host_of(dialled))
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').expect("it has a port").0
}

/// Returns the credential that all clients and operators use.
pub fn of_operator() -> &'static Credential {
    static OPERATOR: LazyLock<Credential> = LazyLock::new(|| CA.client("operator"));
    &OPERATOR
}

/// Starts TLS on a connection of a client or an operator, to any node.
pub(crate) fn dial() -> Tls {
    of_operator().dial(ANY_NODE).expect("the host is valid")
}

/// Removes the first record from `written` and returns its application data, which may be empty.
/// Returns `None` if the record is incomplete.
pub(crate) fn cut_record(written: &mut BytesMut) -> Option<BytesMut> {
    let length = usize::from(u16::from_be_bytes(*written.get(3..HEADER_BYTES)?.first_chunk()?));
    if written.len() < HEADER_BYTES + length {
        return None;
    }
    let kind = ContentType::from(written.get_u8());
    written.advance(HEADER_BYTES - 1);
    let mut record = written.split_to(length);
    if kind != ContentType::ApplicationData {
        return Some(BytesMut::new());
    }
    record.truncate(length - TAG_BYTES);
    let kind = record.split_off(record.len() - 1);
    Some(if kind[0] == u8::from(ContentType::ApplicationData) { record } else { BytesMut::new() })
}

/// Returns the `ring` provider with the null cipher. See `credential.rs` for the deprecation.
#[expect(deprecated)]
fn open_provider() -> CryptoProvider {
    let suite = ring::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().unwrap();
    let common = CipherSuiteCommon { ..suite.common };
    let open = Tls13CipherSuite {
        common,
        hkdf_provider: suite.hkdf_provider,
        aead_alg: &Open,
        quic: None,
    };
    CryptoProvider {
        cipher_suites: vec![SupportedCipherSuite::Tls13(Box::leak(Box::new(open)))],
        kx_groups: vec![ring::kx_group::X25519],
        ..ring::default_provider()
    }
}

/// A null cipher. It does not encrypt, but its tag detects a wrong key or an out-of-order record.
struct Open;

struct OpenKey([u8; TAG_BYTES]);

impl OpenKey {
    fn boxed(key: &AeadKey) -> Box<Self> {
        Box::new(Self(*key.as_ref().first_chunk().expect("the key is at least TAG_BYTES long")))
    }

    fn tag(&self, seq: u64) -> [u8; TAG_BYTES] {
        (u128::from_be_bytes(self.0) ^ u128::from(seq)).to_be_bytes()
    }
}

impl Tls13AeadAlgorithm for Open {
    fn encrypter(&self, key: AeadKey, _: Iv) -> Box<dyn MessageEncrypter> {
        OpenKey::boxed(&key)
    }

    fn decrypter(&self, key: AeadKey, _: Iv) -> Box<dyn MessageDecrypter> {
        OpenKey::boxed(&key)
    }

    fn key_len(&self) -> usize {
        TAG_BYTES
    }

    fn extract_keys(
        &self,
        _: AeadKey,
        _: Iv,
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

impl MessageEncrypter for OpenKey {
    fn encrypt(
        &mut self,
        message: OutboundPlainMessage<'_>,
        seq: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        let mut payload =
            PrefixedPayload::with_capacity(self.encrypted_payload_len(message.payload.len()));
        payload.extend_from_chunks(&message.payload);
        payload.extend_from_slice(&[message.typ.into()]);
        payload.extend_from_slice(&self.tag(seq));
        Ok(OutboundOpaqueMessage::new(
            ContentType::ApplicationData,
            ProtocolVersion::TLSv1_2,
            payload,
        ))
    }

    fn encrypted_payload_len(&self, payload_len: usize) -> usize {
        payload_len + 1 + TAG_BYTES
    }
}

impl MessageDecrypter for OpenKey {
    fn decrypt<'a>(
        &mut self,
        mut message: InboundOpaqueMessage<'a>,
        seq: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        match message.payload.split_last_chunk() {
            Some((plain, tag)) if *tag == self.tag(seq) => {
                let length = plain.len();
                message.payload.truncate(length);
                message.into_tls13_unpadded_message()
            }
            _ => Err(Error::DecryptError),
        }
    }
}
