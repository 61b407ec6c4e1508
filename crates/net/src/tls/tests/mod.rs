use kvstore_core::types::NodeId;
use kvstore_core::types::identity::Principal;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, GeneralSubtree,
    IsCa, KeyPair, NameConstraints, PKCS_ED25519,
};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::*;
use crate::test_util::TestCa;

mod other_tools;

const NODE_1: &str = "kvstore://prod/node/1";
const NODE_2: &str = "kvstore://prod/node/2";
/// A time in January 2027, in seconds since 1970.
const NOW: i64 = 1_800_000_000;
const ALICE: &str = "kvstore://prod/user/alice?can=read";

fn credential(pem: &str) -> Credential {
    Credential::from_pem(pem.as_bytes(), Revoked::default()).unwrap()
}

/// Returns the TLS states of a client and a node before their handshake.
fn pair(client: &str, node: &str) -> [Tls; 2] {
    [credential(client).dial(), credential(node).accept()]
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

/// Delivers each side's output to the other, in chunks of `step` bytes, until neither has more to send.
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

fn connected() -> [Tls; 2] {
    let ca = TestCa::new();
    let mut pair = pair(&ca.issue(ALICE), &ca.issue(NODE_1));
    shake_hands(&mut pair, usize::MAX).unwrap();
    pair
}

#[test]
fn handshake_identifies_both_peers_with_any_chunk_size() {
    let ca = TestCa::new();
    for step in [1, usize::MAX] {
        let mut ends = pair(&ca.issue(ALICE), &ca.issue(NODE_1));
        assert!(ends.iter().all(|end| !end.may_seal() && end.peer().is_none()));
        shake_hands(&mut ends, step).unwrap();
        assert!(ends.iter().all(Tls::may_seal));
        let peers = ends.map(|end| end.peer().unwrap().clone().unwrap().identity.to_string());
        assert_eq!(peers, [NODE_1, ALICE]);
    }
}

#[test]
fn hello_reveals_a_node_before_any_cryptography() {
    let ca = TestCa::new();
    let mut nothing = BytesMut::new();
    for is_node in [false, true] {
        let node = credential(&ca.issue(NODE_2));
        let mut dialled = if is_node { node.dial_as_node() } else { node.dial() };
        let mut accepted = credential(&ca.issue(NODE_1)).accept();
        let hello = output(&mut dialled);
        let (last, first) = hello.split_last().unwrap();
        accepted.open(first, &mut nothing).unwrap();
        assert!(!accepted.is_greeted() && !accepted.is_costly());
        accepted.open(&[*last], &mut nothing).unwrap();
        assert!(accepted.is_greeted() && accepted.is_costly() && !accepted.has_output());
        assert_eq!(accepted.claims_to_be_node(), is_node);
        accepted.respond(&mut nothing).unwrap();
        assert!(!accepted.is_greeted() && accepted.is_costly() && accepted.has_output());
        assert_eq!(accepted.claims_to_be_node(), is_node, "the claim is still available after responding");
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
    let HandshakeState::Open(connection) = &mut tls.state else { panic!("expected an open connection") };
    connection.refresh_traffic_keys().unwrap();
}

#[test]
fn key_updates_do_not_interrupt_the_stream() {
    let [mut client, mut node] = connected();
    let (mut cipher, mut plain) = (Vec::new(), BytesMut::new());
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
    let (mut cipher, mut plain) = (Vec::new(), BytesMut::new());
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
    assert!(matches!(node.open(&cipher, &mut plain), Err(TlsError::Protocol(_))));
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
    let mut node = credential(&ca.issue(NODE_1)).accept();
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
    use rustls::pki_types::{CertificateDer, pem::PemObject};
    use rustls::{ConnectionTrafficSecrets, ContentType, ProtocolVersion, RootCertStore};

    let ca = TestCa::new();
    let mut trusted = RootCertStore::empty();
    trusted.add(CertificateDer::from_pem_slice(ca.pem().as_bytes()).unwrap()).unwrap();
    let dialling = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let dialling = dialling.with_protocol_versions(&[&rustls::version::TLS13]).unwrap();
    let mut dialling = dialling.with_root_certificates(trusted).with_no_client_auth();
    dialling.enable_secret_extraction = true;
    let node = credential(&ca.issue(NODE_1)).accept();
    let mut ends = [Tls::dial(&Arc::new(dialling), Vec::new()), node];
    shake_hands(&mut ends, usize::MAX).unwrap();
    let [client, mut node] = ends;
    let HandshakeState::Open(client) = client.state else { panic!("expected an open connection") };
    // `rustls` never sends an empty record, so encrypt the records by hand.
    let (first, secrets) = client.dangerous_extract_secrets().unwrap().tx;
    let ConnectionTrafficSecrets::Aes256Gcm { key, iv } = secrets else { panic!("expected AES-256-GCM") };
    let suite = ring::cipher_suite::TLS13_AES_256_GCM_SHA384.tls13().unwrap();
    let mut cipher = suite.aead_alg.encrypter(key, iv);
    let mut plain = BytesMut::new();
    let opened = (first..first + 100).try_for_each(|number| {
        let payload = OutboundChunks::Single(b"");
        let (typ, version) = (ContentType::ApplicationData, ProtocolVersion::TLSv1_2);
        let record = cipher.encrypt(OutboundPlainMessage { typ, version, payload }, number).unwrap().encode();
        node.open(&record, &mut plain)
    });
    assert!(matches!(opened, Err(TlsError::Protocol(_))), "{opened:?}");
}

#[test]
fn oversized_hello_is_rejected_before_it_is_fully_buffered() {
    let ca = TestCa::new();
    let mut node = credential(&ca.issue(NODE_1)).accept();
    let mut plain = BytesMut::new();
    // Send 16 KiB records that all belong to one handshake message with a declared length of 2^24 - 1 bytes.
    let mut result = Ok(());
    for number in 0..5 {
        let mut record = vec![FIRST_BYTE, 3, 1, 0x40, 0];
        record.extend(if number == 0 { [1, 0xff, 0xff, 0xff] } else { [0; 4] });
        record.resize(5 + 0x4000, 0);
        for byte in record {
            result = result.and_then(|()| node.open(&[byte], &mut plain));
        }
    }
    assert!(matches!(result, Err(TlsError::Protocol(_))), "{result:?}");
}

/// Runs a handshake and returns the error messages of the client and the node. A side without an error
/// returns an empty string.
fn rejection(client: &str, node: &str) -> [String; 2] {
    handshake_errors(pair(client, node))
}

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
fn rejected_certificate_is_explained_on_both_sides() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    let node = ca.issue(NODE_1);
    let [client_says, node_says] = rejection(&ca.issue_until(ALICE, 2025), &node);
    assert_eq!(
        node_says,
        "the certificate of \"alice\" expired on 2025-01-01; renew it with `kvstore certs renew alice`"
    );
    assert!(client_says.contains("has expired"), "{client_says}");
    let [client_says, _] = rejection(&ca.issue(ALICE), &ca.issue_until(NODE_2, 2025));
    assert_eq!(
        client_says,
        "the certificate of node 2 expired on 2025-01-01; renew it with `kvstore certs renew node-2`"
    );
    let [client_says, _] = rejection(&ca.issue(NODE_2), &ca.issue(ALICE));
    assert!(client_says.contains("is a user certificate"), "{client_says}");
    let unfit = |params: &mut CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    };
    let [client_says, node_says] = rejection(&ca.issue_with(ALICE, unfit), &node);
    assert!([client_says, node_says].iter().all(|said| said.contains("clientAuth")));
    let strange = format!("{}{}", other.issue(ALICE), ca.pem());
    let [client_says, node_says] = rejection(&strange, &node);
    let expected = "the certificate of \"alice\" was signed by an untrusted CA (\"CN=rcgen";
    assert!(node_says.starts_with(expected), "{node_says}");
    assert!(client_says.contains("does not trust the CA"), "{client_says}");
}

/// Returns two client-node pairs in which one side presents `count` CAs: the client in the first pair, and
/// the node in the second. All these CAs have the same name, so any of them could have signed any other.
fn with_many_cas(count: usize) -> [[Tls; 2]; 2] {
    let (ca, unauthenticated) = (TestCa::new(), TestCa::new());
    let mut trusted = RootCertStore::empty();
    trusted.add(CertificateDer::from_pem_slice(ca.pem().as_bytes()).unwrap()).unwrap();
    let shown = |name| {
        let pem = unauthenticated.issue(name);
        let others = (1..count).map(|_| TestCa::new().pem());
        let chain = std::iter::once(pem.clone()).chain(others).collect::<String>();
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).map(Result::unwrap).collect::<Vec<_>>();
        (chain, PrivateKeyDer::from_pem_slice(pem.as_bytes()).unwrap())
    };
    let provider = credential::provider();
    let (chain, key) = shown(ALICE);
    let client = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(trusted)
        .with_client_auth_cert(chain, key);
    let (chain, key) = shown(NODE_2);
    let node = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key);
    [
        [Tls::dial(&Arc::new(client.unwrap()), Vec::new()), credential(&ca.issue(NODE_1)).accept()],
        [credential(&ca.issue(ALICE)).dial(), Tls::accept(&Arc::new(node.unwrap()))],
    ]
}

#[test]
fn long_chain_is_rejected_before_path_building() {
    let [client, node] = with_many_cas(9);
    let why = "the chain has 9 intermediate CAs, but the limit is 2";
    let [client_says, node_says] = handshake_errors(client);
    assert!(node_says.contains(why), "{node_says}");
    assert!(client_says.contains("does not accept this certificate"), "{client_says}");
    let [client_says, _] = handshake_errors(node);
    assert!(client_says.contains(why), "{client_says}");
    for count in [2, 3] {
        let [client, _] = with_many_cas(count);
        let [_, node_says] = handshake_errors(client);
        assert!(
            node_says.contains("an untrusted CA"),
            "two intermediates and a root are within the limit: {node_says}"
        );
    }
}

#[test]
fn expired_ca_is_still_trusted_and_its_expiry_is_reported() {
    let ca = TestCa::until(2025);
    let mut ends = pair(&ca.issue(ALICE), &ca.issue(NODE_1));
    shake_hands(&mut ends, usize::MAX).unwrap();
    assert!(ends.iter().all(Tls::may_seal));
    assert_eq!(day(credential(&ca.issue(NODE_1)).expiry().at), "2025-01-01");
}

#[test]
fn expiry_ignores_cas_outside_the_chain() {
    let (old, local) = (TestCa::until(2025), TestCa::new());
    for others in [old.pem(), TestCa::until(2100).pem()] {
        let node = local.issue_until(NODE_1, 2030);
        assert_eq!(day(credential(&(node + &others)).expiry().at), "2030-01-01");
    }
    assert_eq!(day(credential(&(old.issue(NODE_1) + &local.pem())).expiry().at), "2025-01-01");
}

#[test]
fn node_certificate_that_peers_would_reject_fails_to_load() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    let read = |pem: String| {
        Credential::from_pem(pem.as_bytes(), Revoked::default()).map_err(|error| error.to_string())
    };
    // Pair a certificate from `other` with `ca`. Both CAs have the same name, so only the signature reveals
    // the mismatch.
    let local = other.issue(NODE_1);
    let strange = local[..local.len() - other.pem().len()].to_owned() + &ca.pem();
    assert!(read(strange).unwrap_err().contains("node 1 was signed by an untrusted CA"));
    let unnamed = ca.issue_with(NODE_1, |params| drop(params.subject_alt_names.remove(0)));
    assert!(read(unnamed).unwrap_err().contains("node 1 lacks the DNS name node.kvstore"));
    let never_dials = ca.issue_with(NODE_1, |params| drop(params.extended_key_usages.remove(0)));
    assert!(read(never_dials).unwrap_err().contains("lacks clientAuth"));
    let permitted_subtrees = vec![GeneralSubtree::DnsName("example.com".to_owned())];
    let constraints = NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() };
    let narrow = TestCa::with(|params| params.name_constraints = Some(constraints));
    assert!(read(narrow.issue(NODE_1)).unwrap_err().contains("the name constraints of its CA forbid"));
    assert!(
        read(ca.issue_until(NODE_1, 2025)).is_ok(),
        "an expired certificate loads, because the clock may be wrong"
    );
    assert!(read(other.issue(ALICE)).is_ok());
}

#[test]
fn client_rejects_a_node_with_a_revoked_certificate() {
    let ca = TestCa::new();
    let stolen = credential(&ca.issue(NODE_1));
    let revoked = Revoked::parse(&format!("{}\n", stolen.certificate().serial)).unwrap();
    let alice = Credential::from_pem(ca.issue(ALICE).as_bytes(), revoked).unwrap();
    let [client_says, node_says] = handshake_errors([alice.dial(), stolen.accept()]);
    assert_eq!(client_says, "the certificate of node 1 was revoked: replace it with a new one");
    assert!(node_says.contains("reports that this certificate was revoked"), "{node_says}");
}

#[test]
fn open_connection_fails_its_recheck_once_a_new_one_would_be_rejected() {
    let (ca, other_ca) = (TestCa::new(), TestCa::new());
    let (alice, node) = (ca.issue(ALICE), credential(&ca.issue(NODE_1)));
    let first = credential(&alice);
    let mut ends = [first.dial(), node.accept()];
    shake_hands(&mut ends, usize::MAX).unwrap();
    let [client, _] = &mut ends;
    let revoking = |serial: &str| {
        Credential::from_pem(alice.as_bytes(), Revoked::parse(&format!("{serial}\n")).unwrap()).unwrap()
    };
    assert_eq!(client.recheck_node(&revoking("0badc0de")), Ok(()));
    let revoked = client.recheck_node(&revoking(&node.certificate().serial)).unwrap_err();
    assert_eq!(revoked.to_string(), "the certificate of node 1 was revoked: replace it with a new one");
    assert!(client.recheck_node(&credential(&other_ca.issue(ALICE))).is_err());

    assert_eq!(client.recheck_node(&first), Ok(()));
    let after_expiry = std::time::Duration::from_secs(node.certificate().expires.unsigned_abs() + 1);
    assert!(client.recheck_node_at(&first, UnixTime::since_unix_epoch(after_expiry)).is_err());
    assert!(!client.presents_other_than(&first) && client.presents_other_than(&credential(&ca.issue(ALICE))));
}

#[test]
fn certificate_from_a_revoked_ca_is_rejected() {
    let root = TestCa::new();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "below the root");
    params.serial_number = Some(0x4fa2.into());
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let below = TestCa(CertifiedIssuer::signed_by(params, key, &root.0).unwrap());
    let (alice, node) = (below.issue(ALICE), root.issue(NODE_1));
    // Either Alice presents the intermediate CA, or the node trusts it directly.
    let shown = [alice.clone() + &root.pem(), node.clone()];
    let known = [alice.replace(&below.pem(), &root.pem()), node + &below.pem()];
    for ([alice, node], why) in [
        (shown, "(serial 4fa2) in the certificate's chain was revoked"),
        (known, "(serial 4fa2), which was revoked"),
    ] {
        for (list, rejection) in [("beef\n", ""), ("4fa2\n", why)] {
            let node = Credential::from_pem(node.as_bytes(), Revoked::parse(list).unwrap()).unwrap();
            let [_, node_says] = handshake_errors([credential(&alice).dial(), node.accept()]);
            assert!(
                node_says.contains(rejection) && node_says.is_empty() == rejection.is_empty(),
                "{node_says}"
            );
        }
    }
}

#[test]
fn client_rejects_a_node_of_another_cluster_with_the_same_ca() {
    let ca = TestCa::new();
    let alice = ca.issue(ALICE);
    let [client_says, node_says] = rejection(&alice, &ca.issue("kvstore://test/node/1"));
    assert!(client_says.contains("of node 1 is for another cluster, \"test\""), "{client_says}");
    assert!(node_says.contains("belongs to another cluster"), "{node_says}");
}

#[test]
fn plain_text_is_distinguished_from_broken_tls() {
    let [mut client, _] = connected();
    let ca = TestCa::new();
    let mut dialled = credential(&ca.issue(ALICE)).dial();
    let mut nothing = BytesMut::new();
    assert_eq!(dialled.open(b"KV1\0 a rejection in plain text", &mut nothing), Err(TlsError::Plain));
    assert!(client.open(&[23, 3, 3, 0, 1, 0], &mut nothing).is_err());
}

#[test]
fn incomplete_credential_error_names_the_missing_part() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    let (node, alice) = (ca.issue(NODE_1), ca.issue(ALICE));
    let at = node.find("-----BEGIN CERT").unwrap();
    let read = |pem: &str| Credential::from_pem(pem.as_bytes(), Revoked::default()).unwrap_err().to_string();
    assert!(read("").contains("no private key"));
    assert!(read(&node[..at]).contains("no node or user certificate"));
    assert!(read(&node[..node.len() - ca.pem().len()]).contains("no CA certificate"));
    assert!(
        read(&node[..at + 100]).contains("PEM")
            || read(&node[..at + 100]).contains("no node or user certificate")
    );
    let key_of_another = format!("{}{}", &alice[..alice.find("-----BEGIN CERT").unwrap()], &node[at..]);
    assert!(read(&key_of_another).contains("does not match the certificate"));
    let encrypted = node.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    assert!(read(&encrypted).contains("the private key is encrypted"));
    let nameless = other.issue("https://example.com/");
    assert!(read(&nameless).contains("0 names"), "{}", read(&nameless));
    let whole = credential(&node);
    assert_eq!(*whole.certificate().identity.who(), Principal::Node(NodeId(1)));
}

#[test]
fn endless_credential_file_is_rejected() {
    let error = Credential::read(std::path::Path::new("/dev/zero")).unwrap_err().to_string();
    assert!(error.starts_with("the file cannot be read: it is larger than 1 MiB"), "{error}");
}

/// Reads the files twice and returns the second result, because a change takes effect only on the second
/// read.
fn read_twice(files: &mut CredentialFiles) -> Result<Option<Credential>, CredentialError> {
    assert!(matches!(files.read(NOW), Ok(None) | Err(_)), "a change must not take effect on the first read");
    files.read(NOW)
}

#[test]
fn changed_files_are_reloaded_only_if_valid() {
    let (directory, ca) = (tempfile::TempDir::new().unwrap(), TestCa::new());
    let (path, list) = (directory.path().join("node-1.pem"), directory.path().join(Revoked::FILE));
    let open = || CredentialFiles::open(path.clone(), NodeId(1));
    assert!(open().is_err(), "the file does not exist yet");
    let (first, second) = (ca.issue(NODE_1), ca.issue(NODE_1));
    std::fs::write(&path, &first).unwrap();
    let (mut files, read) = open().unwrap();
    assert_eq!(*read.revoked(), Revoked::default());
    assert!(files.read(NOW).unwrap().is_none(), "nothing has changed");

    let certificate = |pem: &str| pem.find("-----BEGIN CERTIFICATE").unwrap();
    let unfit = format!("{}{}", &second[..certificate(&second)], &first[certificate(&first)..]);
    let mut foreign = [NODE_2, ALICE, "kvstore://test/node/1"].map(|name| ca.issue(name)).to_vec();
    foreign.extend([ca.issue_until(NODE_1, 2025), TestCa::new().issue(NODE_1)]);
    for wrong in
        ["", &second[..second.len() / 2], &unfit].into_iter().chain(foreign.iter().map(String::as_str))
    {
        std::fs::write(&path, wrong).unwrap();
        assert!(read_twice(&mut files).is_err(), "{wrong}");
        assert!(files.read(NOW).is_err(), "the error persists until the file is fixed");
    }
    std::fs::write(&path, &second).unwrap();
    let renewed = read_twice(&mut files).unwrap().unwrap();
    assert_eq!(renewed.certificate(), credential(&second).certificate());

    std::fs::write(&path, "damaged").unwrap();
    std::fs::write(&list, "beef alice\n").unwrap();
    let kept = read_twice(&mut files).unwrap().expect("the list applies even if the certificate is damaged");
    assert!(kept.revoked().has("beef") && kept.certificate() == renewed.certificate());
    assert!(read_twice(&mut files).is_err());
    std::fs::write(&path, &second).unwrap();
    for wrong in ["alice\n", "", "beef alice\ncafe b"] {
        std::fs::write(&list, wrong).unwrap();
        assert!(read_twice(&mut files).is_err(), "a damaged list must not undo revocations: {wrong:?}");
        assert!(Credential::read(&path).is_err());
    }
    std::fs::remove_file(&list).unwrap();
    assert!(files.read(NOW).is_err(), "a deleted list must not undo revocations");
    std::fs::write(&path, &first).unwrap();
    assert!(
        read_twice(&mut files)
            .unwrap()
            .expect("the certificate is renewed despite the missing list")
            .revoked()
            .has("beef")
    );
}

#[test]
fn new_certificate_and_the_list_that_revokes_the_old_one_are_used_together() {
    let (directory, ca) = (tempfile::TempDir::new().unwrap(), TestCa::new());
    let (path, list) = (directory.path().join("node-1.pem"), directory.path().join(Revoked::FILE));
    let (old, new) = (ca.issue(NODE_1), ca.issue(NODE_1));
    std::fs::write(&path, &old).unwrap();
    let (mut files, before) = CredentialFiles::open(path.clone(), NodeId(1)).unwrap();
    let serial = &before.certificate().serial;
    std::fs::write(&path, &new).unwrap();
    std::fs::write(&list, format!("{serial}\n")).unwrap();
    let renewed = read_twice(&mut files).unwrap().unwrap();
    assert!(renewed.revoked().has(serial));
    assert_eq!(renewed.certificate(), credential(&new).certificate());
}

#[test]
fn files_whose_only_ca_was_revoked_can_be_replaced() {
    let directory = tempfile::TempDir::new().unwrap();
    let (path, list) = (directory.path().join("node-1.pem"), directory.path().join(Revoked::FILE));
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "stolen");
    params.serial_number = Some(0x4fa2.into());
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let stolen = TestCa(CertifiedIssuer::self_signed(params, key).unwrap());
    std::fs::write(&path, stolen.issue(NODE_1)).unwrap();
    let (mut files, _) = CredentialFiles::open(path.clone(), NodeId(1)).unwrap();
    std::fs::write(&list, "4fa2\n").unwrap();
    assert!(matches!(read_twice(&mut files), Err(CredentialError::CaRevoked)));
    std::fs::write(&path, TestCa::new().issue(NODE_1)).unwrap();
    assert!(read_twice(&mut files).unwrap().unwrap().revoked().has("4fa2"));
}

#[test]
fn partly_copied_files_are_used_only_when_complete() {
    let (directory, ca) = (tempfile::TempDir::new().unwrap(), TestCa::new());
    let (path, list) = (directory.path().join("node-1.pem"), directory.path().join(Revoked::FILE));
    std::fs::write(&path, ca.issue(NODE_1)).unwrap();
    std::fs::write(&list, "beef alice\n").unwrap();
    let (mut files, _) = CredentialFiles::open(path, NodeId(1)).unwrap();
    let whole = "beef alice\ncafe bob\nf00d carol\n";
    for end in 0..whole.len() {
        std::fs::write(&list, &whole[..end]).unwrap();
        assert!(!matches!(files.read(NOW), Ok(Some(_))), "{:?}", &whole[..end]);
    }
    std::fs::write(&list, whole).unwrap();
    assert!(read_twice(&mut files).unwrap().is_some_and(|read| read.revoked().has("f00d")));
}

#[test]
fn list_that_grows_between_all_reads_is_used_at_the_second_read() {
    let (directory, ca) = (tempfile::TempDir::new().unwrap(), TestCa::new());
    let (path, list) = (directory.path().join("node-1.pem"), directory.path().join(Revoked::FILE));
    std::fs::write(&path, ca.issue(NODE_1)).unwrap();
    let (mut files, _) = CredentialFiles::open(path, NodeId(1)).unwrap();
    std::fs::write(&list, "beef alice\n").unwrap();
    assert!(files.read(NOW).unwrap().is_none());
    std::fs::write(&list, "beef alice\ncafe bob\n").unwrap();
    assert!(files.read(NOW).unwrap().is_some_and(|read| read.revoked().has("beef")));
    std::fs::write(&list, "cafe bob\nf00d carol\n").unwrap();
    assert!(files.read(NOW).unwrap().is_none(), "a list that drops a line must be read twice");
}
