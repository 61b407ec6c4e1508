//! Tests which certificates are accepted, and how a rejection is explained. The gateway's tests
//! compare the same rules with etcd, for certificates that OpenSSL has made.

use rcgen::{CustomExtension, GeneralSubtree, KeyUsagePurpose, NameConstraints, SanType};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::*;

type Change = fn(&mut CertificateParams);

/// Returns a CA named `name` that `parent` has issued.
pub(super) fn intermediate(parent: &TestCa, name: &str, change: Change) -> TestCa {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    change(&mut params);
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    TestCa(CertifiedIssuer::signed_by(params, key, &parent.0).unwrap())
}

/// Pairs the certificates in `pem` with the key in `key_pem`, without checking anything.
fn unchecked(pem: &str, key_pem: &str) -> Arc<SingleCertAndKey> {
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).unwrap();
    let key = provider().key_provider.load_private_key(key).unwrap();
    let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::unwrap).collect();
    Arc::new(CertifiedKey::new(chain, key).into())
}

/// Starts a client that trusts `ca`, and presents `key`.
fn client_with(ca: &TestCa, key: Arc<SingleCertAndKey>) -> Tls {
    let mut roots = RootCertStore::empty();
    roots.add(ca.0.der().clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    dial_with(builder.with_root_certificates(roots).with_client_cert_resolver(key))
}

fn server_with(key: Arc<SingleCertAndKey>) -> Tls {
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    accept_with(builder.with_no_client_auth().with_cert_resolver(key))
}

/// Returns what `member`, which has a certificate from `ca`, says of the holder of `pem`: when the
/// holder dials, and when it is dialled. An empty string means that it is accepted.
pub(super) fn verdicts(ca: &TestCa, member: &Credential, pem: &str) -> [String; 2] {
    let [_, as_client] = handshake_errors([client_with(ca, unchecked(pem, pem)), member.accept()]);
    let [as_server, _] =
        handshake_errors([member.dial(ADDRESS).unwrap(), server_with(unchecked(pem, pem))]);
    [as_client, as_server]
}

#[track_caller]
pub(super) fn assert_verdicts(found: &[String; 2], expected: [&str; 2]) {
    for (said, why) in found.iter().zip(expected) {
        assert!(
            said.contains(why) && said.is_empty() == why.is_empty(),
            "{found:?} instead of {expected:?}"
        );
    }
}

/// Promise: Certificates.
#[test]
fn certificate_must_be_current_and_for_its_side_and_a_server_for_the_dialled_host() {
    let ca = TestCa::new();
    let cases: [(Change, [&str; 2]); 7] = [
        (|_| {}, ["", ""]),
        (|params| params.not_after = date_time_ymd(2025, 1, 1), ["expired on 2025-01-01"; 2]),
        (
            |params| params.not_before = date_time_ymd(2097, 1, 1),
            ["is not valid before 2097-01-01"; 2],
        ),
        (|params| _ = params.extended_key_usages.remove(0), ["lacks clientAuth", ""]),
        (|params| _ = params.extended_key_usages.remove(1), ["", "lacks serverAuth"]),
        (|params| _ = params.subject_alt_names.remove(0), ["", "is not valid for db1.example"]),
        (|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained), ["with CA:FALSE"; 2]),
    ];
    for (change, expected) in cases {
        let pem = ca.issue_with("peer", &[HOST, "db2.example"], change);
        assert_verdicts(&verdicts(&ca, &ca.node(HOST), &pem), expected);
    }
    let of_other_ca = TestCa::new().issue("peer", &[HOST]);
    assert_verdicts(
        &verdicts(&ca, &ca.node(HOST), &of_other_ca),
        ["was signed by an untrusted CA"; 2],
    );
}

#[test]
fn dialled_host_may_be_an_address_or_match_a_wildcard() {
    let ca = TestCa::new();
    let node =
        ca.credential(Role::Node, &ca.issue("node", &["*.kv.example", "10.0.0.1", "fe80::1"]));
    for (address, is_valid) in [
        ("a.kv.example:1", true),
        ("10.0.0.1:1", true),
        ("[fe80::1%2]:1", true),
        ("kv.example:1", false),
        ("10.0.0.2:1", false),
        ("node:1", false),
    ] {
        let mut ends = [ca.client("alice").dial(address).unwrap(), node.accept()];
        assert_eq!(shake_hands(&mut ends, usize::MAX).is_ok(), is_valid, "{address}");
    }
}

#[test]
fn only_a_verified_certificate_of_a_server_proves_a_host() {
    let ca = TestCa::new();
    let node = ca.node(HOST);
    let proves = |client: &Credential| connect(client, &node)[1].peer_serves("db2.example:1");
    let for_clients =
        ca.issue_with("alice", &["db2.example"], |params| params.extended_key_usages.truncate(1));
    assert!(proves(&ca.node("db2.example")));
    assert!(!proves(&ca.node("db3.example")) && !proves(&ca.client("db2.example")));
    assert!(!proves(&ca.credential(Role::Client, &for_clients)));

    let policy = Policy { role: Role::Peer, trusts_any_server: true, ..Policy::default() };
    let pem = TestCa::new().issue("peer", &[HOST]);
    let unverified = Credential::parse(None, Some((&pem, &pem)), policy).unwrap();
    assert!(connect(&unverified, &unverified).iter().all(|end| !end.peer_serves(ADDRESS)));
}

#[test]
fn client_without_a_certificate_is_served_only_if_there_is_no_ca_file() {
    let ca = TestCa::new();
    let anonymous = Credential::from_pem(Some(&ca.pem()), None).unwrap();
    let pem = ca.issue("server", &[HOST]);
    for role in [Role::Gateway, Role::Peer] {
        let [client_says, _] = handshake_errors(pair(&anonymous, &ca.credential(role, &pem)));
        assert!(client_says.contains("requires a certificate"), "{client_says}");
    }
    assert!(
        connect(&anonymous, &ca.node(HOST))[1]
            .identify()
            .unwrap_err()
            .contains("certificate is required")
    );

    let policy = Policy { role: Role::Gateway, names_users: true, ..Policy::default() };
    let open = Credential::parse(None, Some((&pem, &pem)), policy).unwrap();
    for client in [anonymous, ca.client("root")] {
        assert_eq!(connect(&client, &open)[1].identify().unwrap().holder(), None);
    }
}

#[test]
fn allowed_names_and_hosts_apply_in_both_directions() {
    let ca = TestCa::new();
    let pem = ca.issue("peer", &[HOST, "::1"]);
    for (name, host, why) in [
        ("peer", "[::1]", ""),
        ("peers", "::1", "an allowed common name"),
        ("peer", "::2", "an allowed host"),
    ] {
        let [allowed_names, allowed_hosts] =
            [name, host].map(|one| vec!["other".to_owned(), one.to_owned()]);
        let policy = Policy { role: Role::Peer, allowed_names, allowed_hosts, ..Policy::default() };
        let member = Credential::parse(Some(&ca.pem()), Some((&pem, &pem)), policy).unwrap();
        assert_verdicts(&verdicts(&ca, &member, &pem), [why; 2]);
    }
}

#[test]
fn rejected_side_names_the_certificate_that_it_has_presented() {
    let ca = TestCa::new();
    let other = TestCa::new();
    let alice = ca.credential(Role::Client, &other.issue("alice", &[]));
    let [client_says, _] = handshake_errors(pair(&alice, &ca.node(HOST)));
    assert!(
        client_says.contains("does not trust the CA") && client_says.contains("CN=alice"),
        "{client_says}"
    );
}

#[test]
fn long_chain_of_a_client_is_rejected_before_path_building() {
    let ca = TestCa::new();
    // All these CAs have the same name, so any of them could have signed any other.
    for (count, why) in [
        (2, "an untrusted CA"),
        (3, "an untrusted CA"),
        (4, "has 4 intermediate CAs, but the limit is 2"),
    ] {
        let pem = TestCa::new().issue("alice", &[])
            + &String::from_iter((0..count).map(|_| TestCa::new().pem()));
        let [as_client, _] = verdicts(&ca, &ca.node(HOST), &pem);
        assert!(as_client.contains(why), "{count}: {as_client}");
    }
}

#[test]
fn ca_in_the_certificate_file_is_not_trusted() {
    let root = TestCa::new();
    let [ours, sibling] = ["ours", "sibling"].map(|name| intermediate(&root, name, |_| {}));
    let node =
        ours.credential(Role::Node, &(ours.issue("node", &[HOST]) + &ours.pem() + &root.pem()));
    for (issuer, why) in [(&ours, ""), (&sibling, "an untrusted CA"), (&root, "an untrusted CA")] {
        let pem = issuer.issue("peer", &[HOST]) + &issuer.pem() + &root.pem();
        assert_verdicts(&verdicts(&root, &node, &pem), [why; 2]);
    }
}

#[test]
fn each_signer_must_be_current_and_allowed_to_sign() {
    let root = TestCa::new();
    let node = root.node(HOST);
    let cases: [(Change, [&str; 2]); 5] = [
        (|_| {}, ["", ""]),
        (|params| params.not_after = date_time_ymd(2025, 1, 1), ["which expired on 2025-01-01"; 2]),
        (|params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature], ["keyCertSign"; 2]),
        (
            |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            ["clientAuth", ""],
        ),
        (
            |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            ["", "serverAuth"],
        ),
    ];
    for (change, expected) in cases {
        let issuer = intermediate(&root, "issuing", change);
        let pem = issuer.issue("peer", &[HOST]);
        assert_verdicts(&verdicts(&root, &node, &(pem.clone() + &issuer.pem())), expected);
        // The same holds if the signer is trusted directly.
        let local = root.issue("node", &[HOST]);
        let policy = Policy { role: Role::Peer, ..Policy::default() };
        let trusting =
            Credential::parse(Some(&issuer.pem()), Some((&local, &local)), policy).unwrap();
        assert_verdicts(&verdicts(&root, &trusting, &pem), expected);
    }
}

#[test]
fn path_length_of_a_trusted_ca_is_enforced() {
    let last = intermediate(&TestCa::new(), "last", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0))
    });
    let below = intermediate(&last, "below", |_| {});
    for (issuer, why) in [(&last, ""), (&below, "than its pathlen allows")] {
        let pem = issuer.issue("peer", &[HOST]) + &issuer.pem();
        assert_verdicts(&verdicts(&last, &last.node(HOST), &pem), [why; 2]);
    }
}

#[test]
fn chain_that_cannot_be_checked_is_rejected_with_the_true_reason() {
    fn permit(params: &mut CertificateParams, subtree: GeneralSubtree) {
        let (permitted_subtrees, excluded_subtrees) = (vec![subtree], Vec::new());
        params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees });
    }
    let constrains_mail: Change = |ca| permit(ca, GeneralSubtree::Rfc822Name("example.com".into()));
    let constrains_uris: Change = |ca| {
        let permitted = b"\x30\x11\xa0\x0f\x30\x0d\x86\x0bexample.com".to_vec();
        ca.custom_extensions.push(CustomExtension::from_oid_content(&[2, 5, 29, 30], permitted));
    };
    let has_mail: Change = |leaf| {
        leaf.subject_alt_names.push(SanType::Rfc822Name("a@example.com".try_into().unwrap()))
    };
    let has_uri: Change = |leaf| {
        leaf.subject_alt_names.push(SanType::URI("spiffe://example.com/a".try_into().unwrap()))
    };
    let has_policy: Change = |params| {
        let any_policy = b"\x30\x08\x30\x06\x06\x04\x55\x1d\x20\x00".to_vec();
        let mut policies = CustomExtension::from_oid_content(&[2, 5, 29, 32], any_policy);
        policies.set_criticality(true);
        params.custom_extensions.push(policies);
    };
    let plain: Change = |_| {};
    let root = TestCa::new();
    for (ca, leaf, why) in [
        (constrains_mail, has_mail, "name constraints on e-mail addresses, which kvstore cannot"),
        (constrains_uris, has_uri, "name constraints on URIs, which kvstore cannot"),
        (constrains_uris, has_mail, ""),
        (has_policy, plain, "a critical extension that kvstore cannot check"),
        (plain, has_policy, "a critical extension that kvstore cannot check"),
    ] {
        let ca = intermediate(&root, "below", ca);
        let pem = ca.issue_with("peer", &[HOST], leaf) + &ca.pem();
        assert_verdicts(&verdicts(&root, &root.node(HOST), &pem), [why; 2]);
    }
}

#[test]
fn node_certificate_that_peers_would_reject_fails_to_load() {
    let permitted_subtrees = vec![GeneralSubtree::DnsName("example.com".to_owned())];
    let constraints = NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() };
    let ca = TestCa::new();
    let narrow = TestCa::with(|params| params.name_constraints = Some(constraints));
    for (trusted, pem, why) in [
        (&ca, TestCa::new().issue("node", &[HOST]), "was signed by an untrusted CA"),
        (&ca, ca.issue("alice", &[]), "lacks serverAuth"),
        (
            &ca,
            ca.issue_with("node", &[HOST], |params| _ = params.extended_key_usages.remove(0)),
            "lacks clientAuth",
        ),
        (&narrow, narrow.issue("node", &[HOST]), "the name constraints of its CA forbid"),
    ] {
        let policy = Policy { role: Role::Node, ..Policy::default() };
        let error =
            Credential::parse(Some(&trusted.pem()), Some((&pem, &pem)), policy).unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
    }
}

#[test]
fn client_with_a_copied_certificate_but_not_its_key_is_rejected() {
    let ca = TestCa::new();
    let alice = ca.issue("alice", &[]);
    let node_says = |key_pem: &str| {
        let [_, said] = handshake_errors([
            client_with(&ca, unchecked(&alice, key_pem)),
            ca.node(HOST).accept(),
        ]);
        said
    };
    assert_eq!(node_says(&alice), "");
    assert_eq!(
        node_says(&ca.issue("alice", &[])),
        "the certificate \"CN=alice\" was presented without its private key"
    );
}

#[test]
fn server_with_a_copied_certificate_but_not_its_key_is_rejected() {
    let ca = TestCa::new();
    let node = ca.issue("node", &[HOST]);
    let client_says = |key_pem: &str| {
        let [said, _] = handshake_errors([
            ca.client("alice").dial(ADDRESS).unwrap(),
            server_with(unchecked(&node, key_pem)),
        ]);
        said
    };
    assert_eq!(client_says(&node), "");
    assert!(
        client_says(&ca.issue("node", &[HOST])).ends_with("was presented without its private key")
    );
}
