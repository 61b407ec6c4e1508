use std::assert_matches;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, DnValue, ExtendedKeyUsagePurpose,
    IsCa, KeyPair, PKCS_ED25519, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use self::test_ca::TestCa;
use super::*;

mod certificates;
mod files;
// A dependency on the testkit would bring a second copy of this crate, whose types are different.
#[path = "../../../../tests/testkit/src/test_ca.rs"]
#[expect(unreachable_pub, reason = "the testkit exports these items")]
mod test_ca;

/// The host of the node in these tests, and the address at which it is dialled.
const HOST: &str = "db1.example";
const ADDRESS: &str = "db1.example:9001";

/// Returns the TLS states of a client and a node before their handshake.
fn pair(client: &Credential, node: &Credential) -> [Tls; 2] {
    [client.dial(ADDRESS).unwrap(), node.accept()]
}

/// Starts a client that is configured by `config`, and so can break the rules that a credential
/// enforces.
fn dial_with(config: ClientConfig) -> Tls {
    let connection = ClientConnection::new(Arc::new(config), HOST.try_into().unwrap()).unwrap();
    let credential = TestCa::new().client("unused");
    Tls::new(HandshakeState::open(connection.into()), Side::Client, credential, Arc::default())
}

/// Like [`dial_with`], for a server.
fn accept_with(config: ServerConfig) -> Tls {
    let state = HandshakeState::Greeting(Acceptor::default(), Arc::new(config));
    Tls::new(state, Side::Server, TestCa::new().client("unused"), Arc::default())
}

/// Feeds `cipher` to `tls`, and responds immediately if those bytes complete a TLS `ClientHello`.
fn give(tls: &mut Tls, cipher: &[u8], plain: &mut BytesMut) -> Result<(), TlsError> {
    tls.open(cipher, plain)?;
    tls.respond(plain)
}

fn output(tls: &mut Tls) -> Vec<u8> {
    let mut cipher = Vec::new();
    tls.seal(b"", &mut cipher);
    cipher
}

/// Delivers each side's output to the other, in chunks of `step` bytes, until neither has more to
/// send.
fn shake_hands([client, node]: &mut [Tls; 2], step: usize) -> Result<(), TlsError> {
    let mut nothing = BytesMut::new();
    while client.has_output() || node.has_output() {
        for byte in output(client).chunks(step) {
            give(node, byte, &mut nothing)?;
        }
        for byte in output(node).chunks(step) {
            client.open(byte, &mut nothing)?;
        }
    }
    assert!(nothing.is_empty());
    Ok(())
}

fn connect(client: &Credential, node: &Credential) -> [Tls; 2] {
    let mut pair = pair(client, node);
    shake_hands(&mut pair, usize::MAX).unwrap();
    pair
}

fn connected() -> [Tls; 2] {
    let ca = TestCa::new();
    connect(&ca.client("alice"), &ca.node(HOST))
}

#[test]
fn handshake_identifies_both_peers_with_any_chunk_size() {
    let ca = TestCa::new();
    for step in [1, usize::MAX] {
        let mut ends = pair(&ca.client("alice"), &ca.node(HOST));
        assert!(
            ends.iter()
                .all(|end| !end.may_seal() && end.identify().is_err() && !end.peer_serves(ADDRESS))
        );
        shake_hands(&mut ends, step).unwrap();
        assert!(ends.iter().all(Tls::may_seal) && ends[0].peer_serves(ADDRESS));
        assert_eq!(ends[1].identify().unwrap().user.as_deref(), Some("alice"));
    }
}

#[test]
fn common_name_is_the_user_in_every_string_type() {
    let ca = TestCa::new();
    for (name, user) in [
        (DnValue::BmpString("jürgen".try_into().unwrap()), "jürgen"),
        (DnValue::UniversalString("jürgen".try_into().unwrap()), "jürgen"),
        (DnValue::TeletexString("alice".try_into().unwrap()), "alice"),
        (DnValue::PrintableString("alice".try_into().unwrap()), "alice"),
    ] {
        let pem = ca.issue_with("", &[], |it| it.distinguished_name.push(DnType::CommonName, name));
        let [_, node] = connect(&ca.credential(Role::Client, &pem), &ca.node(HOST));
        assert_eq!(node.identify().unwrap().user.as_deref(), Some(user));
    }
}

#[test]
fn channel_binding_is_shared_only_by_the_ends_of_one_session() {
    let ca = TestCa::new();
    let alice = ca.client("alice");
    let node = ca.node(HOST);
    assert!(pair(&alice, &node).iter().all(|end| end.channel_binding().is_none()));
    let [first, second] =
        [(); 2].map(|()| connect(&alice, &node).map(|end| end.channel_binding().unwrap()));
    assert!(first[0] == first[1] && second[0] == second[1] && first[0] != second[0]);
}

#[test]
fn hello_reveals_a_node_before_any_cryptography() {
    let ca = TestCa::new();
    let mut nothing = BytesMut::new();
    for is_node in [false, true] {
        let dialler = if is_node { ca.node("db2.example") } else { ca.client("alice") };
        let [mut dialled, mut accepted] = pair(&dialler, &ca.node(HOST));
        let hello = output(&mut dialled);
        let (last, first) = hello.split_last().unwrap();
        accepted.open(first, &mut nothing).unwrap();
        assert!(!accepted.is_greeted() && !accepted.is_costly());
        accepted.open(&[*last], &mut nothing).unwrap();
        assert!(accepted.is_greeted() && accepted.is_costly() && !accepted.has_output());
        assert_eq!(accepted.claims_to_be_node(), is_node);
        accepted.respond(&mut nothing).unwrap();
        assert!(!accepted.is_greeted() && accepted.is_costly() && accepted.has_output());
        assert_eq!(
            accepted.claims_to_be_node(),
            is_node,
            "the claim is still available after responding"
        );
    }
}

#[test]
fn any_split_of_the_bytes_gives_the_same_plaintext() {
    let text: Vec<u8> = (0..100_000_u32).map(|number| number as u8).collect();
    for step in [1, 5, 4096, 16_401, usize::MAX] {
        let [mut client, mut node] = connected();
        let mut cipher = Vec::new();
        client.seal(&text, &mut cipher);
        let mut plain = BytesMut::new();
        cipher.chunks(step).for_each(|piece| node.open(piece, &mut plain).unwrap());
        assert!(plain == text, "in chunks of {step} bytes");
    }
}

#[test]
fn all_records_in_one_read_are_decrypted() {
    let [mut client, mut node] = connected();
    let mut cipher = Vec::new();
    for record in 0..40 {
        client.seal(&[record; 1_000], &mut cipher);
    }
    let mut plain = BytesMut::new();
    node.open(&cipher, &mut plain).unwrap();
    assert_eq!(plain.len(), 40_000);
}

#[test]
fn partial_record_is_counted_until_it_is_complete() {
    let [mut client, mut node] = connected();
    let mut plain = BytesMut::new();
    for text in [&b"first"[..], &[7; 300], b"x"] {
        let mut cipher = Vec::new();
        client.seal(text, &mut cipher);
        let mut parts = Vec::new();
        for byte in &cipher {
            node.open(&[*byte], &mut plain).unwrap();
            parts.push(node.arriving());
        }
        assert_eq!(parts, (1..cipher.len()).chain([0]).collect::<Vec<_>>());
        assert_eq!(plain.split(), text);
    }
    let mut cipher = Vec::new();
    client.seal(b"one", &mut cipher);
    client.seal(b"two", &mut cipher);
    cipher.truncate(cipher.len() - 1);
    node.open(&cipher, &mut plain).unwrap();
    assert_eq!((&plain[..], node.arriving()), (&b"one"[..], cipher.len().div_ceil(2) - 1));
}

#[test]
fn close_notify_delivers_earlier_data_and_ignores_later_data() {
    let [mut client, mut node] = connected();
    let mut cipher = Vec::new();
    client.seal(b"last", &mut cipher);
    client.end();
    client.seal(b"", &mut cipher);
    cipher.extend_from_slice(b"no record at all");
    let mut plain = BytesMut::new();
    assert!(!node.has_ended());
    node.open(&cipher, &mut plain).unwrap();
    node.open(b"more", &mut plain).unwrap();
    assert!(node.has_ended() && plain[..] == *b"last");
}

fn change_keys(tls: &mut Tls) {
    let HandshakeState::Open(connection) = &mut tls.state else {
        panic!("expected an open connection")
    };
    connection.refresh_traffic_keys().unwrap();
}

#[test]
fn key_updates_do_not_interrupt_the_stream() {
    let [mut client, mut node] = connected();
    let mut cipher = Vec::new();
    let mut plain = BytesMut::new();
    for round in 0..20 {
        change_keys(&mut client);
        client.seal(&[round; 1_000], &mut cipher);
        node.open(&std::mem::take(&mut cipher), &mut plain).unwrap();
        node.seal(&[round; 1_000], &mut cipher);
        client.open(&std::mem::take(&mut cipher), &mut plain).unwrap();
    }
    assert_eq!(plain.len(), 40_000);
}

#[test]
fn key_update_flood_is_rejected_despite_occasional_data() {
    let [mut client, mut node] = connected();
    let mut cipher = Vec::new();
    let mut plain = BytesMut::new();
    for _ in 0..6 {
        change_keys(&mut client);
        client.seal(b"x", &mut cipher);
    }
    assert!(node.open(&cipher, &mut plain).is_err());
    assert_eq!(plain.len(), 4);
}

#[test]
fn damaged_record_fails_after_earlier_data_is_delivered() {
    let [mut client, mut node] = connected();
    let mut cipher = Vec::new();
    client.seal(b"good", &mut cipher);
    let good = cipher.len();
    client.seal(b"bad", &mut cipher);
    cipher[good + 7] ^= 1;
    let mut plain = BytesMut::new();
    assert_matches!(node.open(&cipher, &mut plain), Err(TlsError::Protocol(_)));
    assert!(
        plain[..] == *b"good" && node.has_output() && !node.may_seal(),
        "only an alert may be sent after the error"
    );
    node.open(&cipher, &mut plain).unwrap();
    assert_eq!(plain.len(), 4);
}

#[test]
fn flood_of_change_cipher_spec_records_is_rejected() {
    let ca = TestCa::new();
    let mut node = ca.node(HOST).accept();
    let mut nothing = BytesMut::new();
    // A ChangeCipherSpec record has no meaning in TLS 1.3, but is sent once for compatibility with
    // middleboxes.
    let flood = [20, 3, 3, 0, 1, 1].repeat(1_000);
    assert!(give(&mut node, &flood, &mut nothing).is_err());
}

#[test]
#[expect(deprecated)] // the `ring` provider is deprecated; see `ring_provider`
fn flood_of_empty_records_is_rejected() {
    use rustls::crypto::cipher::{OutboundChunks, OutboundPlainMessage};
    use rustls::crypto::ring;
    use rustls::{ConnectionTrafficSecrets, ContentType, ProtocolVersion};

    let ca = TestCa::new();
    let mut trusted = RootCertStore::empty();
    trusted.add(CertificateDer::from_pem_slice(ca.pem().as_bytes()).unwrap()).unwrap();
    let dialling = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let dialling = dialling.with_protocol_versions(&[&rustls::version::TLS13]).unwrap();
    let mut dialling = dialling.with_root_certificates(trusted).with_no_client_auth();
    dialling.enable_secret_extraction = true;
    let node = ca.node(HOST).accept();
    let mut ends = [dial_with(dialling), node];
    shake_hands(&mut ends, usize::MAX).unwrap();
    let [client, mut node] = ends;
    let HandshakeState::Open(client) = client.state else { panic!("expected an open connection") };
    // `rustls` never sends an empty record, so encrypt the records by hand.
    let (first, secrets) = client.dangerous_extract_secrets().unwrap().tx;
    let ConnectionTrafficSecrets::Aes256Gcm { key, iv } = secrets else {
        panic!("expected AES-256-GCM")
    };
    let suite = ring::cipher_suite::TLS13_AES_256_GCM_SHA384.tls13().unwrap();
    let mut cipher = suite.aead_alg.encrypter(key, iv);
    let mut plain = BytesMut::new();
    let opened = (first..first + 100).try_for_each(|number| {
        let payload = OutboundChunks::Single(b"");
        let typ = ContentType::ApplicationData;
        let version = ProtocolVersion::TLSv1_2;
        let record = cipher
            .encrypt(OutboundPlainMessage { typ, version, payload }, number)
            .unwrap()
            .encode();
        node.open(&record, &mut plain)
    });
    assert_matches!(opened, Err(TlsError::Protocol(_)));
}

#[test]
fn oversized_hello_is_rejected_before_it_is_fully_buffered() {
    let ca = TestCa::new();
    let mut node = ca.node(HOST).accept();
    let mut plain = BytesMut::new();
    // Send 16 KiB records that all belong to one handshake message with a declared length of 2^24 -
    // 1 bytes.
    let mut result = Ok(());
    for number in 0..5 {
        let mut record = vec![FIRST_BYTE, 3, 1, 0x40, 0];
        record.extend(if number == 0 { [1, 0xff, 0xff, 0xff] } else { [0; 4] });
        record.resize(5 + 0x4000, 0);
        for byte in record {
            result = result.and_then(|()| node.open(&[byte], &mut plain));
        }
    }
    assert_matches!(result, Err(TlsError::Protocol(_)));
}

/// Runs a handshake and returns the error messages of the client and the node. A side without an
/// error returns an empty string.
fn handshake_errors(mut ends: [Tls; 2]) -> [String; 2] {
    let mut said = [String::new(), String::new()];
    let mut nothing = BytesMut::new();
    while ends.iter().any(Tls::has_output) {
        for from in 0..2 {
            let cipher = output(&mut ends[from]);
            if let Err(error) = give(&mut ends[1 - from], &cipher, &mut nothing) {
                said[1 - from] = error.to_string();
            }
        }
    }
    said
}

#[test]
fn plain_text_is_distinguished_from_broken_tls() {
    let [mut client, _] = connected();
    let mut dialled = TestCa::new().client("alice").dial(ADDRESS).unwrap();
    let mut nothing = BytesMut::new();
    assert_eq!(
        dialled.open(b"KV1\0 a rejection in plain text", &mut nothing),
        Err(TlsError::Plain)
    );
    assert!(client.open(&[23, 3, 3, 0, 1, 0], &mut nothing).is_err());
}
