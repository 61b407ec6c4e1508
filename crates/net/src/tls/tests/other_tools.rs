//! Tests PEM files and certificate chains produced by other tools, and peers that present a certificate
//! without having its private key.

use std::fs;

use rcgen::date_time_ymd;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tempfile::TempDir;

use super::*;

/// Returns a CA named `name` that `parent` has issued.
fn intermediate(parent: &TestCa, name: &str, change: impl FnOnce(&mut CertificateParams)) -> TestCa {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    change(&mut params);
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    TestCa(CertifiedIssuer::signed_by(params, key, &parent.0).unwrap())
}

/// Loads a credential from a temporary directory. `key_and_chain` is split into `tls.key` and `tls.crt`, and
/// `ca` is written to `ca.crt`.
fn from_directory(key_and_chain: &str, ca: &str) -> Result<Credential, CredentialError> {
    let directory = TempDir::new().unwrap();
    let (key, chain) = key_and_chain.split_at(key_and_chain.find("-----BEGIN CERT").unwrap());
    for (name, text) in [("tls.key", key), ("tls.crt", chain), ("ca.crt", ca)] {
        fs::write(directory.path().join(name), text).unwrap();
    }
    Credential::read(directory.path())
}

#[test]
fn only_the_cas_in_ca_crt_are_trusted() {
    let root = TestCa::new();
    let [ours, sibling] = ["ours", "sibling"].map(|name| intermediate(&root, name, |_| {}));
    let node = from_directory(&(ours.issue(NODE_1) + &root.pem()), &ours.pem()).unwrap();
    for (issuer, is_accepted) in [(&ours, true), (&sibling, false), (&root, false)] {
        let alice = credential(&(issuer.issue(ALICE) + &root.pem()));
        let [_, node_says] = handshake_errors([alice.dial(), node.accept()]);
        assert_eq!(node_says.is_empty(), is_accepted, "{node_says}");
        let other = credential(&issuer.issue(NODE_2));
        let mut ends = [node.dial_as_node(), other.accept()];
        let dialled = shake_hands(&mut ends, usize::MAX);
        assert_eq!(matches!(dialled, Err(TlsError::Certificate(_))), !is_accepted, "{dialled:?}");
    }
    let (trusted, untrusted) = node.trust_summary().split_once("; not trusted").unwrap();
    assert!(trusted.starts_with("trusted CAs: \"CN=ours\"") && untrusted.contains("CN=rcgen"));
    assert!(from_directory(&ours.issue(NODE_1), "").is_err(), "an empty ca.crt trusts nothing");
}

#[test]
fn certificate_is_rejected_if_key_usage_or_path_length_forbids_its_signer() {
    let root = TestCa::new();
    let last =
        intermediate(&root, "last", |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
    let below_last = intermediate(&last, "below", |_| {});
    let no_signer = intermediate(&root, "other", |params| {
        params.key_usages = vec![rcgen::KeyUsagePurpose::DigitalSignature]
    });
    for (trusted, issuer, is_accepted) in
        [(&last, &last, true), (&last, &below_last, false), (&root, &no_signer, false)]
    {
        let node = from_directory(&trusted.issue(NODE_1), &trusted.pem()).unwrap();
        let [alice, other] = [ALICE, NODE_2].map(|name| credential(&(issuer.issue(name) + &trusted.pem())));
        let [_, node_says] = handshake_errors([alice.dial(), node.accept()]);
        let [dialler_says, _] = handshake_errors([node.dial_as_node(), other.accept()]);
        for said in [node_says, dialler_says] {
            assert!(if is_accepted { said.is_empty() } else { said.contains("keyCertSign") }, "{said}");
        }
    }
}

#[test]
fn every_ca_is_read_however_the_file_is_laid_out() {
    let (first, second) = (TestCa::new(), TestCa::new());
    let (node, ca) = (first.issue(NODE_1), second.pem());
    let whole = format!("{node}{ca}");
    let texts = [
        format!("{}{}", node.trim_end(), ca.trim_end()),
        format!("\u{feff}{node}\u{feff}{ca}"),
        format!(
            "{node}# -----BEGIN CERTIFICATE-----\nBag Attributes\n  subject=CN = ENCRYPTED\n---\n{ca}done"
        ),
        format!("-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n{whole}"),
        format!("{ca}{whole}{node}"),
        whole.replace('\n', "\r\n"),
        whole.replace('\n', "\r"),
        whole.replace('\n', "\n    "),
        whole.replace('\n', " "),
    ];
    let utf16 = format!("\u{feff}{whole}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for text in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        let read = Credential::from_pem(&text, Revoked::default()).unwrap();
        assert_eq!(read.trust_summary().matches("serial").count(), 2, "{}", String::from_utf8_lossy(&text));
    }
}

#[test]
fn part_of_a_file_that_cannot_be_used_is_an_error() {
    let (first, second) = (TestCa::new(), TestCa::new());
    let (node, ca, alice) = (first.issue(NODE_1), second.pem(), first.issue(ALICE));
    let alice_certificate = &alice[alice.find("-----BEGIN CERT").unwrap()..];
    for (appended, why) in [
        (ca[..100].to_owned(), "no matching END"),
        (ca[..100].to_owned() + &ca, "no matching END"),
        (ca[1..].to_owned(), "without a valid BEGIN"),
        (format!("# old{ca}"), "without a valid BEGIN"),
        (ca.replacen("MII", "M?I", 1), "not valid base64"),
        (ca.replacen("MII", "AAA", 1), "a damaged certificate"),
        (ca.replace("CERTIFICATE", "X509 CRL"), "the file `revoked`"),
        (ca.replace("CERTIFICATE", "TRUSTED CERTIFICATE"), "trust settings"),
        (ca.replace("CERTIFICATE", "CERTIFCATE"), "is not supported"),
        (String::from_utf8_lossy(second.0.der()).into_owned(), "binary data"),
        (alice.clone(), "an extra private key"),
        (alice_certificate.to_owned(), "the certificate of \"alice\""),
    ] {
        let single = Credential::from_pem((node.clone() + &appended).as_bytes(), Revoked::default());
        let directory = from_directory(&node, &(first.pem() + &appended));
        for (read, file) in [(single, "the file"), (directory, "ca.crt")] {
            let error = read.unwrap_err().to_string();
            assert!(error.starts_with(file) && error.contains(why), "{why}: {error}");
        }
    }
}

#[test]
fn intermediate_at_fault_is_named_with_the_reason() {
    type Change = fn(&mut CertificateParams);
    let root = TestCa::new();
    let node = credential(&root.issue(NODE_1));
    let cases: [(Change, &str, bool); 3] = [
        (|params| params.not_after = date_time_ymd(2025, 1, 1), "expired on 2025-01-01", true),
        (|params| params.not_before = date_time_ymd(2098, 1, 1), "is not valid before 2098-01-01", true),
        (
            |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            "lacks clientAuth",
            false,
        ),
    ];
    for (change, why, client_knows) in cases {
        let alice = credential(&(intermediate(&root, "issuing", change).issue(ALICE) + &root.pem()));
        let [client_says, node_says] = handshake_errors([alice.dial(), node.accept()]);
        let is_named = |said: &str| said.contains("the intermediate CA \"CN=issuing\"") && said.contains(why);
        assert!(is_named(&node_says) && node_says.contains("\"alice\""), "{node_says}");
        assert!(client_says.contains("\"alice\"") && is_named(&client_says) == client_knows, "{client_says}");
    }
}

#[test]
fn expiry_is_that_of_the_first_certificate_in_the_chain_to_expire() {
    let root = TestCa::new();
    let issuing = intermediate(&root, "issuing", |params| params.not_after = date_time_ymd(2040, 1, 1));
    for name in [NODE_1, ALICE] {
        let directory = from_directory(&issuing.issue(name), &root.pem()).unwrap();
        for Expiry { at, ca } in
            [directory.expiry(), credential(&(issuing.issue(name) + &root.pem())).expiry()]
        {
            assert_eq!(day(at), "2040-01-01");
            assert!(ca.unwrap().contains("CN=issuing"));
        }
        assert_eq!(credential(&issuing.issue_until(name, 2030)).expiry().ca, None);
    }
}

#[test]
fn client_reloads_its_certificate_and_keeps_the_last_usable_one() {
    let (directory, ca) = (TempDir::new().unwrap(), TestCa::new());
    let (path, node) = (directory.path().join("alice.pem"), credential(&ca.issue(NODE_1)));
    fs::write(&path, ca.issue_until(ALICE, 2025)).unwrap();
    let alice = Credential::read(&path).unwrap();
    let client_says_with = |pem: &str| {
        fs::write(&path, pem).unwrap();
        let [client_says, _] = handshake_errors([alice.dial(), node.accept()]);
        client_says
    };
    let said = client_says_with("damaged");
    assert!(said.contains("expired on 2025-01-01") && said.contains("cannot reload"), "{said}");
    for pem in [&ca.issue(ALICE), "damaged", &ca.issue_until(ALICE, 2025)] {
        assert_eq!(client_says_with(pem), "");
    }
    fs::write(directory.path().join(Revoked::FILE), format!("\u{feff}{}\r\n", node.certificate().serial))
        .unwrap();
    assert!(client_says_with("damaged").contains("node 1 was revoked"));
}

/// Pairs the certificate in `pem` with the key in `key_pem`, without checking that they match.
fn with_key(pem: &str, key_pem: &str) -> Arc<SingleCertAndKey> {
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).unwrap();
    let key = credential::provider().key_provider.load_private_key(key).unwrap();
    Arc::new(CertifiedKey::new(vec![CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()], key).into())
}

#[test]
fn client_with_a_copied_certificate_but_not_its_key_is_rejected() {
    let ca = TestCa::new();
    let alice = ca.issue(ALICE);
    let handshake = |key_pem: &str| {
        let mut roots = RootCertStore::empty();
        roots.add(ca.0.der().clone()).unwrap();
        let config = ClientConfig::builder_with_provider(credential::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_cert_resolver(with_key(&alice, key_pem));
        let mut ends = [Tls::dial(&Arc::new(config), Vec::new()), credential(&ca.issue(NODE_1)).accept()];
        shake_hands(&mut ends, usize::MAX).map(|()| ends[1].peer().is_some())
    };
    assert_eq!(handshake(&alice), Ok(true));
    let error = handshake(&ca.issue(ALICE)).unwrap_err().to_string();
    assert!(
        error.starts_with("the certificate of \"alice\" was presented without its private key"),
        "{error}"
    );
}

#[test]
fn server_with_a_copied_certificate_but_not_its_key_is_rejected() {
    let ca = TestCa::new();
    let node = ca.issue(NODE_1);
    let handshake = |key_pem: &str| {
        let config = ServerConfig::builder_with_provider(credential::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(with_key(&node, key_pem));
        let mut ends = [credential(&ca.issue(ALICE)).dial(), Tls::accept(&Arc::new(config))];
        shake_hands(&mut ends, usize::MAX).map(|()| ends[0].peer().is_some())
    };
    assert_eq!(handshake(&node), Ok(true));
    let error = handshake(&ca.issue(NODE_1)).unwrap_err().to_string();
    assert!(error.starts_with("the certificate of node 1 was presented without its private key"), "{error}");
}
