use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, GeneralSubtree,
    IsCa, KeyPair, NameConstraints, PKCS_ED25519,
};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use testkit::ca::TestCa;

use super::*;
use crate::types::NodeId;
use crate::types::identity::Principal;

mod other_tools;

const NODE_1: &str = "kvstore://prod/node/1";
const NODE_2: &str = "kvstore://prod/node/2";
/// In 2027.
const NOW: i64 = 1_800_000_000;
const ALICE: &str = "kvstore://prod/user/alice?can=read";

fn credential(pem: &str) -> Credential {
    Credential::from_pem(pem.as_bytes(), Revoked::default()).unwrap()
}

/// A client and a node, not introduced.
fn pair(client: &str, node: &str) -> [Tls; 2] {
    [credential(client).dial(), credential(node).accept()]
}

/// Gives bytes to one end, which answers a hello at once.
fn give(tls: &mut Tls, cipher: &[u8], plain: &mut BytesMut) -> Result<(), TlsError> {
    tls.open(cipher, plain)?;
    tls.respond(plain)
}

fn output(tls: &mut Tls) -> Vec<u8> {
    let mut cipher = Vec::new();
    tls.seal(b"", &mut cipher);
    cipher
}

/// Carries what both have to say until neither says more, in pieces of `step` bytes.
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
fn handshake_in_whole_flights_and_byte_by_byte_tells_each_end_whom_it_talks_to() {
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
fn hello_is_read_before_it_costs_anything_and_tells_a_node_from_others() {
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
        assert_eq!(accepted.says_it_is_a_node(), is_node);
        accepted.respond(&mut nothing).unwrap();
        assert!(!accepted.is_greeted() && accepted.is_costly() && accepted.has_output());
        assert_eq!(accepted.says_it_is_a_node(), is_node, "the next step needs to know it, too");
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
        assert!(plain == text, "in pieces of {step}");
    }
}

#[test]
fn many_records_in_one_read_leave_nothing_inside() {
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
fn part_of_a_record_counts_until_the_rest_is_there() {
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
fn end_is_told_after_what_came_before_and_hides_what_comes_behind() {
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
    let HandshakeState::Open(connection) = &mut tls.state else { panic!("it is connected") };
    connection.refresh_traffic_keys().unwrap();
}

#[test]
fn keys_change_under_way() {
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
fn who_changes_keys_for_nothing_is_refused_though_a_byte_comes_now_and_then() {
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
fn damaged_record_is_an_error_after_what_came_before() {
    let [mut client, mut node] = connected();
    let mut cipher = Vec::new();
    client.seal(b"good", &mut cipher);
    let good = cipher.len();
    client.seal(b"bad", &mut cipher);
    cipher[good + 7] ^= 1;
    let mut plain = BytesMut::new();
    assert!(matches!(node.open(&cipher, &mut plain), Err(TlsError::Protocol(_))));
    assert!(plain[..] == *b"good" && node.has_output() && !node.may_seal(), "it says why, and no more");
    node.open(&cipher, &mut plain).unwrap();
    assert_eq!(plain.len(), 4);
}

#[test]
fn flood_of_records_that_say_nothing_is_refused() {
    let ca = TestCa::new();
    let mut node = credential(&ca.issue(NODE_1)).accept();
    let mut nothing = BytesMut::new();
    // "Change cipher spec" means nothing since TLS 1.3, but is sent once for the sake of old boxes on the way.
    let flood = [20, 3, 3, 0, 1, 1].repeat(1_000);
    assert!(give(&mut node, &flood, &mut nothing).is_err());
}

#[test]
#[expect(deprecated)] // see `credential.rs`
fn flood_of_empty_records_is_refused() {
    use rustls::crypto::cipher::{OutboundChunks, OutboundPlainMessage};
    use rustls::crypto::ring;
    use rustls::pki_types::{CertificateDer, pem::PemObject};
    use rustls::{
        ConnectionTrafficSecrets, ContentType, ProtocolVersion, RootCertStore, SupportedCipherSuite,
    };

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
    let HandshakeState::Open(client) = client.state else { panic!("it is connected") };
    // No client of `rustls` sends such a record.
    let (first, secrets) = client.dangerous_extract_secrets().unwrap().tx;
    let ConnectionTrafficSecrets::Aes256Gcm { key, iv } = secrets else { panic!("another cipher") };
    let SupportedCipherSuite::Tls13(suite) = ring::cipher_suite::TLS13_AES_256_GCM_SHA384;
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
fn hello_that_says_it_is_larger_than_any_is_refused_before_it_is_kept() {
    let ca = TestCa::new();
    let mut node = credential(&ca.issue(NODE_1)).accept();
    let mut plain = BytesMut::new();
    // A record of 16 KiB after the other, all of one message that says it has 2^24 - 1 bytes.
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

/// What both ends say of a handshake between these two, the client first.
fn rejection(client: &str, node: &str) -> [String; 2] {
    last_words(pair(client, node))
}

fn last_words(mut ends: [Tls; 2]) -> [String; 2] {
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
fn certificate_that_is_refused_is_named_on_one_side_and_its_owner_told_on_the_other() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    let node = ca.issue(NODE_1);
    let [client_says, node_says] = rejection(&ca.issue_until(ALICE, 2025), &node);
    assert_eq!(
        node_says,
        "the certificate of \"alice\" expired on 2025-01-01; \"kvstore certs renew alice\""
    );
    assert!(client_says.contains("has expired"), "{client_says}");
    let [client_says, _] = rejection(&ca.issue(ALICE), &ca.issue_until(NODE_2, 2025));
    assert_eq!(
        client_says,
        "the certificate of node 2 expired on 2025-01-01; \"kvstore certs renew node-2\""
    );
    let [client_says, _] = rejection(&ca.issue(NODE_2), &ca.issue(ALICE));
    assert!(client_says.contains("is a user's"), "{client_says}");
    let unfit = |params: &mut CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    };
    let [client_says, node_says] = rejection(&ca.issue_with(ALICE, unfit), &node);
    assert!([client_says, node_says].iter().all(|said| said.contains("clientAuth")));
    let strange = format!("{}{}", other.issue(ALICE), ca.pem());
    let [client_says, node_says] = rejection(&strange, &node);
    let expected =
        "the certificate of \"alice\" was signed by an authority that is not known here (\"CN=rcgen";
    assert!(node_says.starts_with(expected), "{node_says}");
    assert!(client_says.contains("does not know the authority"), "{client_says}");
}

/// Both ends of a handshake in which one shows so many authorities behind its certificate. Here all of them have the same
/// name, so each might have signed any other.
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
fn chain_of_more_authorities_than_anybody_needs_is_refused_before_a_path_through_it_is_searched() {
    let [client, node] = with_many_cas(9);
    let why = "9 certificates of authorities stand behind it, and 2 may";
    let [client_says, node_says] = last_words(client);
    assert!(node_says.contains(why), "{node_says}");
    assert!(client_says.contains("does not accept this certificate"), "{client_says}");
    let [client_says, _] = last_words(node);
    assert!(client_says.contains(why), "{client_says}");
    for count in [2, 3] {
        let [client, _] = with_many_cas(count);
        let [_, node_says] = last_words(client);
        assert!(node_says.contains("an authority that is not known"), "two and a root are fine: {node_says}");
    }
}

#[test]
fn authority_whose_time_is_over_is_believed_for_its_key_and_its_end_is_told() {
    let ca = TestCa::until(2025);
    let mut ends = pair(&ca.issue(ALICE), &ca.issue(NODE_1));
    shake_hands(&mut ends, usize::MAX).unwrap();
    assert!(ends.iter().all(Tls::may_seal));
    assert_eq!(day(credential(&ca.issue(NODE_1)).expiry().at), "2025-01-01");
}

#[test]
fn end_of_an_authority_that_is_to_be_replaced_or_was_is_not_the_nodes() {
    let (old, local) = (TestCa::until(2025), TestCa::new());
    for others in [old.pem(), TestCa::until(2100).pem()] {
        let node = local.issue_until(NODE_1, 2030);
        assert_eq!(day(credential(&(node + &others)).expiry().at), "2030-01-01");
    }
    assert_eq!(day(credential(&(old.issue(NODE_1) + &local.pem())).expiry().at), "2025-01-01");
}

#[test]
fn node_whose_certificate_others_would_refuse_is_told_so_by_its_own_file() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    let read = |pem: String| {
        Credential::from_pem(pem.as_bytes(), Revoked::default()).map_err(|error| error.to_string())
    };
    // Each authority here has the same name.
    let local = other.issue(NODE_1);
    let strange = local[..local.len() - other.pem().len()].to_owned() + &ca.pem();
    assert!(read(strange).unwrap_err().contains("node 1 was signed by an authority that is not"));
    let unnamed = ca.issue_with(NODE_1, |params| drop(params.subject_alt_names.remove(0)));
    assert!(read(unnamed).unwrap_err().contains("node 1 lacks the DNS name node.kvstore"));
    let never_dials = ca.issue_with(NODE_1, |params| drop(params.extended_key_usages.remove(0)));
    assert!(read(never_dials).unwrap_err().contains("lacks clientAuth"));
    let permitted_subtrees = vec![GeneralSubtree::DnsName("example.com".to_owned())];
    let constraints = NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() };
    let narrow = TestCa::with(|params| params.name_constraints = Some(constraints));
    assert!(read(narrow.issue(NODE_1)).unwrap_err().contains("the name constraints of its CA forbid"));
    assert!(read(ca.issue_until(NODE_1, 2025)).is_ok(), "clocks are put right");
    assert!(read(other.issue(ALICE)).is_ok());
}

#[test]
fn node_whose_certificate_was_revoked_is_not_talked_to() {
    let ca = TestCa::new();
    let stolen = credential(&ca.issue(NODE_1));
    let revoked = Revoked::parse(&format!("{}\n", stolen.certificate().serial)).unwrap();
    let alice = Credential::from_pem(ca.issue(ALICE).as_bytes(), revoked).unwrap();
    let [client_says, node_says] = last_words([alice.dial(), stolen.accept()]);
    assert_eq!(client_says, "the certificate of node 1 was revoked: it needs another one");
    assert!(node_says.contains("says that this certificate was revoked"), "{node_says}");
}

#[test]
fn whom_a_revoked_authority_has_signed_is_refused() {
    let root = TestCa::new();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "below the root");
    params.serial_number = Some(0x4fa2.into());
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let below = TestCa(CertifiedIssuer::signed_by(params, key, &root.0).unwrap());
    let (alice, node) = (below.issue(ALICE), root.issue(NODE_1));
    // Alice shows the authority; or the node knows it.
    let shown = [alice.clone() + &root.pem(), node.clone()];
    let known = [alice.replace(&below.pem(), &root.pem()), node + &below.pem()];
    for ([alice, node], why) in
        [(shown, "(serial 4fa2) in its chain was revoked"), (known, "(serial 4fa2), which was revoked")]
    {
        for (list, rejection) in [("beef\n", ""), ("4fa2\n", why)] {
            let node = Credential::from_pem(node.as_bytes(), Revoked::parse(list).unwrap()).unwrap();
            let [_, node_says] = last_words([credential(&alice).dial(), node.accept()]);
            assert!(
                node_says.contains(rejection) && node_says.is_empty() == rejection.is_empty(),
                "{node_says}"
            );
        }
    }
}

#[test]
fn node_of_another_cluster_is_not_talked_to_though_it_has_the_same_authority() {
    let ca = TestCa::new();
    let alice = ca.issue(ALICE);
    let [client_says, node_says] = rejection(&alice, &ca.issue("kvstore://test/node/1"));
    assert!(client_says.contains("of node 1 is one of another cluster, \"test\""), "{client_says}");
    assert!(node_says.contains("belongs to another cluster"), "{node_says}");
}

#[test]
fn plain_text_is_told_apart_from_broken_tls() {
    let [mut client, _] = connected();
    let ca = TestCa::new();
    let mut dialled = credential(&ca.issue(ALICE)).dial();
    let mut nothing = BytesMut::new();
    assert_eq!(dialled.open(b"KV1\0 a refusal in plain text", &mut nothing), Err(TlsError::Plain));
    assert!(client.open(&[23, 3, 3, 0, 1, 0], &mut nothing).is_err());
}

#[test]
fn credential_that_is_not_whole_says_what_is_missing() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    let (node, alice) = (ca.issue(NODE_1), ca.issue(ALICE));
    let at = node.find("-----BEGIN CERT").unwrap();
    let read = |pem: &str| Credential::from_pem(pem.as_bytes(), Revoked::default()).unwrap_err().to_string();
    assert!(read("").contains("no private key"));
    assert!(read(&node[..at]).contains("no certificate of its owner"));
    assert!(read(&node[..node.len() - ca.pem().len()]).contains("no certificate of the authority"));
    assert!(read(&node[..at + 100]).contains("PEM") || read(&node[..at + 100]).contains("no certificate"));
    let key_of_another = format!("{}{}", &alice[..alice.find("-----BEGIN CERT").unwrap()], &node[at..]);
    assert!(read(&key_of_another).contains("do not belong together"));
    let encrypted = node.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    assert!(read(&encrypted).contains("the private key is encrypted"));
    let nameless = other.issue("https://example.com/");
    assert!(read(&nameless).contains("0 names"), "{}", read(&nameless));
    let whole = credential(&node);
    assert_eq!(*whole.certificate().identity.who(), Principal::Node(NodeId(1)));
}

#[test]
fn credential_in_a_file_without_an_end_is_refused() {
    let error = Credential::read(std::path::Path::new("/dev/zero")).unwrap_err().to_string();
    assert!(error.starts_with("the file cannot be read: it has more than 1 MiB"), "{error}");
}

/// What is found in files that nobody changes any more.
fn read_twice(files: &mut CredentialFiles) -> Result<Option<Credential>, CredentialError> {
    assert!(matches!(files.read(NOW), Ok(None) | Err(_)), "somebody may be writing there");
    files.read(NOW)
}

#[test]
fn files_are_used_again_once_they_have_changed_and_make_sense() {
    let (directory, ca) = (tempfile::TempDir::new().unwrap(), TestCa::new());
    let (path, list) = (directory.path().join("node-1.pem"), directory.path().join(Revoked::FILE));
    let open = || CredentialFiles::open(path.clone(), NodeId(1));
    assert!(open().is_err(), "there is none");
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
        assert!(files.read(NOW).is_err(), "and it stays an error until it is mended");
    }
    std::fs::write(&path, &second).unwrap();
    let renewed = read_twice(&mut files).unwrap().unwrap();
    assert_eq!(renewed.certificate(), credential(&second).certificate());

    std::fs::write(&path, "damaged").unwrap();
    std::fs::write(&list, "beef alice\n").unwrap();
    let kept = read_twice(&mut files).unwrap().expect("the list counts, whatever is beside it");
    assert!(kept.revoked().has("beef") && kept.certificate() == renewed.certificate());
    assert!(read_twice(&mut files).is_err());
    std::fs::write(&path, &second).unwrap();
    for wrong in ["alice\n", "", "beef alice\ncafe b"] {
        std::fs::write(&list, wrong).unwrap();
        assert!(read_twice(&mut files).is_err(), "nobody who is in it may be let in by mistake: {wrong:?}");
        assert!(Credential::read(&path).is_err());
    }
    std::fs::remove_file(&list).unwrap();
    assert!(files.read(NOW).is_err(), "nor by a list that is gone");
    std::fs::write(&path, &first).unwrap();
    assert!(read_twice(&mut files).unwrap().expect("renewed all the same").revoked().has("beef"));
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
fn files_whose_only_authority_was_revoked_can_be_replaced() {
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
fn files_that_are_being_copied_are_used_once_they_are_whole() {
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
    assert!(files.read(NOW).unwrap().is_none(), "a list that drops a line must be found twice");
}
