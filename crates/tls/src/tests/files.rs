//! Tests how a credential reads its files, and follows them.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use tempfile::TempDir;

use super::certificates::{assert_verdicts, intermediate, verdicts};
use super::*;

/// A credential with the files `ca`, `pem` for its certificate and key, and `crl`.
struct OnDisk {
    credential: Credential,
    directory: TempDir,
}

impl OnDisk {
    fn new(role: Role, ca: &TestCa, pem: &str) -> Self {
        let directory = TempDir::new().unwrap();
        let file = |name: &str, text: &str| {
            fs::write(directory.path().join(name), text).unwrap();
            Some(directory.path().join(name))
        };
        let crl = file("crl", &ca.revocation_list(&[]));
        let files = CredentialFiles {
            ca: file("ca", &ca.pem()),
            cert: file("pem", pem),
            key: file("pem", pem),
            crl,
        };
        Self {
            credential: Credential::open(&files, Policy { role, ..Policy::default() }).unwrap(),
            directory,
        }
    }

    /// Replaces a file, and reloads until the change has been seen. Returns the error, or an empty
    /// string.
    fn replace(&self, name: &str, text: &str) -> String {
        fs::write(self.directory.path().join(name), text).unwrap();
        self.reload_twice()
    }

    fn reload_twice(&self) -> String {
        self.credential.reload();
        self.credential.reload();
        self.credential.last_error()
    }
}

fn serial(pem: &str) -> String {
    pem::certificates(pem.as_bytes()).unwrap().remove(0).serial
}

#[test]
fn every_ca_is_read_however_the_file_is_laid_out() {
    let first = TestCa::new();
    let second = TestCa::new();
    let other = first.pem();
    let ca = second.pem();
    let whole = format!("{other}{ca}");
    let texts = [
        format!("{}{}", other.trim_end(), ca.trim_end()),
        format!("\u{feff}{other}\u{feff}{ca}"),
        format!(
            "{other}# -----BEGIN CERTIFICATE-----\nBag Attributes\n  subject=CN = \
             ENCRYPTED\n---\n{ca}done"
        ),
        format!(
            "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n{whole}"
        ),
        format!("{ca}{whole}{other}"),
        whole.replace('\n', "\r\n"),
        whole.replace('\n', "\r"),
        whole.replace('\n', "\n    "),
        whole.replace('\n', " "),
    ];
    let utf16 = format!("\u{feff}{whole}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for text in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        let read = trust::TrustedCas::parse(&text).unwrap();
        let keys: BTreeSet<_> = read.newest().map(|ca| ca.certificate.der.to_vec()).collect();
        assert_eq!(keys.len(), 2, "{}", String::from_utf8_lossy(&text));
    }
}

#[test]
fn part_of_a_file_that_cannot_be_used_is_an_error() {
    let first = TestCa::new();
    let second = TestCa::new();
    let ca = second.pem();
    for (appended, why) in [
        (ca[..100].to_owned(), "no matching END"),
        (ca[..100].to_owned() + &ca, "no matching END"),
        (ca[1..].to_owned(), "without a valid BEGIN"),
        (format!("# old{ca}"), "without a valid BEGIN"),
        (ca.replacen("MII", "M?I", 1), "not valid base64"),
        (ca.replacen("MII", "AAA", 1), "certificate 2 is damaged"),
        (ca.replace("CERTIFICATE", "X509 CRL"), "a file of its own"),
        (ca.replace("CERTIFICATE", "TRUSTED CERTIFICATE"), "trust settings"),
        (ca.replace("CERTIFICATE", "CERTIFCATE"), "is not supported"),
        (String::from_utf8_lossy(second.0.der()).into_owned(), "binary data"),
    ] {
        let error =
            Credential::from_pem(Some(&(first.pem() + &appended)), None).unwrap_err().to_string();
        assert!(error.contains(why), "{why}: {error}");
    }
}

#[test]
fn error_names_the_missing_or_wrong_part() {
    let ca = TestCa::new();
    let alice = ca.issue("alice", &[]);
    let expired =
        ca.issue_with("alice", &[], |params| params.not_after = date_time_ymd(2025, 1, 1));
    for (certificate, key, why) in [
        ("", &*alice, "it has no certificate"),
        (&alice, &ca.pem(), "has no private key"),
        (&alice, &ca.issue("alice", &[]), "the private key does not match"),
        (
            &alice,
            &alice.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY"),
            "the private key is encrypted",
        ),
        (&expired, &expired, "expired on 2025-01-01"),
    ] {
        let error = Credential::from_pem(Some(&ca.pem()), Some((certificate, key)))
            .unwrap_err()
            .to_string();
        assert!(error.contains(why), "{why}: {error}");
    }
    let endless = Some(PathBuf::from("/dev/zero"));
    for (files, why) in [
        (
            CredentialFiles { ca: endless.clone(), ..Default::default() },
            "/dev/zero: the file is larger than 16 MiB",
        ),
        (CredentialFiles { cert: endless, ..Default::default() }, "must be given together"),
    ] {
        assert!(Credential::read(&files).unwrap_err().to_string().contains(why), "{why}");
    }
}

#[test]
fn expiry_is_that_of_the_first_in_the_chain_including_its_newest_ca() {
    let key = KeyPair::generate().unwrap().serialize_pem();
    let ca_until = |name: &str, year| {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(year, 1, 1);
        TestCa(CertifiedIssuer::self_signed(params, KeyPair::from_pem(&key).unwrap()).unwrap())
    };
    let (root, renewed, unrelated) =
        (ca_until("root", 2050), ca_until("root", 2060), ca_until("other", 2030));
    let issuing =
        intermediate(&root, "issuing", |params| params.not_after = date_time_ymd(2040, 1, 1));
    let short =
        root.issue_with("alice", &[], |params| params.not_after = date_time_ymd(2045, 1, 1));
    for (cas, pem, year) in [
        (root.pem() + &unrelated.pem(), root.issue("alice", &[]), 2050),
        (root.pem() + &renewed.pem(), root.issue("alice", &[]), 2060),
        (root.pem(), issuing.issue("alice", &[]) + &issuing.pem(), 2040),
        (root.pem(), short, 2045),
    ] {
        let first = Credential::from_pem(Some(&cas), Some((&pem, &pem)))
            .unwrap()
            .first_to_expire()
            .unwrap();
        assert_eq!((day(first.expires), first.is_ca), (format!("{year}-01-01"), year != 2045));
        assert_eq!(first.expiry_warning(first.expires - NOTICE_SECONDS), None);
        assert!(
            first
                .expiry_warning(first.expires - NOTICE_SECONDS + 1)
                .unwrap()
                .contains("is valid until")
        );
    }
    let cas = Credential::from_pem(Some(&(root.pem() + &renewed.pem() + &unrelated.pem())), None)
        .unwrap()
        .cas();
    assert_eq!(Vec::from_iter(cas.iter().map(|ca| day(ca.expires))), ["2060-01-01", "2030-01-01"]);
}

#[test]
fn change_applies_after_two_equal_reads() {
    let ca = TestCa::new();
    let other = TestCa::new();
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("ca");
    fs::write(&path, ca.pem()).unwrap();
    let mut loaded = Loaded::default();
    let mut source =
        reload::Source::open(credential::Part::Cas, vec![path.clone()], &mut loaded).unwrap();
    let partial = other.pem();
    let whole = other.pem() + &ca.pem();
    let results =
        [&*ca.pem(), &partial, &whole, &whole, &whole, "x", "x", "x", &whole].map(|text| {
            fs::write(&path, text).unwrap();
            source.reload(&loaded).ok().map(|next| next.is_some())
        });
    let kept = Some(false);
    let changed = Some(true);
    let failed = None;
    assert_eq!(results, [kept, kept, kept, changed, kept, kept, failed, failed, kept]);
}

#[test]
fn member_keeps_its_files_if_the_new_ones_are_unusable_or_would_cut_it_off() {
    let ca = TestCa::new();
    let other = TestCa::new();
    for role in [Role::Peer, Role::Node] {
        let first = ca.issue("node", &[HOST]);
        let second = ca.issue("node", &[HOST]);
        let node = OnDisk::new(role, &ca, &first);
        let expired =
            ca.issue_with("node", &[HOST], |params| params.not_after = date_time_ymd(2025, 1, 1));
        for wrong in [
            "",
            &second[..second.len() / 2],
            &expired,
            &ca.issue("alice", &[]),
            &other.issue("node", &[HOST]),
        ] {
            assert!(
                node.replace("pem", wrong).contains("the previous contents stay in force"),
                "{wrong}"
            );
            assert_eq!(node.credential.certificate().unwrap().serial, serial(&first));
        }
        assert_eq!(node.replace("pem", &second), "");
        assert_eq!(node.credential.certificate().unwrap().serial, serial(&second));
        assert!(
            node.replace("ca", &other.pem()).contains("the other members would reject this one")
        );
        connect(&ca.client("alice"), &node.credential);
    }
}

#[test]
fn certificate_that_is_not_valid_yet_is_loaded_at_the_start_but_not_by_a_reload() {
    let ca = TestCa::new();
    let early =
        ca.issue_with("node", &[HOST], |params| params.not_before = date_time_ymd(2097, 1, 1));
    let valid = ca.issue("node", &[HOST]);
    for role in [Role::Client, Role::Gateway, Role::Peer, Role::Node] {
        let files = OnDisk::new(role, &ca, &early);
        assert!(files.credential.early_start_warning().unwrap().contains("is not valid yet"));
        assert_eq!(files.replace("pem", &valid), "");
        assert_eq!(files.credential.early_start_warning(), None);
        assert!(
            files.replace("pem", &early).contains("is not valid before 2097-01-01 00:00:00 UTC")
        );
        assert_eq!(files.credential.certificate().unwrap().serial, serial(&valid));
    }
}

#[test]
fn node_starts_before_its_cas_are_valid_only_if_they_will_accept_it() {
    let begin_later =
        |params: &mut CertificateParams| params.not_before = date_time_ymd(2090, 1, 1);
    let start = |ca: &TestCa, pem: &str| {
        let policy = Policy { role: Role::Node, ..Policy::default() };
        Credential::parse(Some(&ca.pem()), Some((pem, pem)), policy)
    };
    let (current, early) = (TestCa::new(), TestCa::with(begin_later));
    let credential = start(&early, &early.issue("node", &[HOST])).unwrap();
    assert!(credential.early_start_warning().is_some_and(|it| it.contains("is not valid yet")));
    let issuing = intermediate(&current, "issuing", begin_later);
    start(&current, &(issuing.issue("node", &[HOST]) + &issuing.pem())).unwrap();
    let error = start(&current, &TestCa::new().issue_with("node", &[HOST], begin_later));
    assert!(error.unwrap_err().to_string().contains("untrusted CA"));
}

#[test]
fn revocation_applies_in_both_directions_and_no_damaged_file_undoes_or_delays_it() {
    let ca = TestCa::new();
    let issuing = intermediate(&ca, "issuing", |_| {});
    let node = OnDisk::new(Role::Node, &ca, &ca.issue("node", &[HOST]));
    let stolen = ca.issue("peer", &[HOST]);
    let below = issuing.issue("peer", &[HOST]) + &issuing.pem();
    let assert_both = |why| {
        for pem in [&stolen, &below] {
            assert_verdicts(&verdicts(&ca, &node.credential, pem), [why; 2]);
        }
    };
    assert_both("");
    node.replace("pem", "damaged");
    let list =
        ca.revocation_list(&[&serial(&stolen)]) + &ca.revocation_list(&[&serial(&issuing.pem())]);
    node.replace("crl", &list);
    assert_both("was revoked");
    for wrong in ["", &list[..list.len() - 40]] {
        assert!(node.replace("crl", wrong).contains("not a complete certificate revocation list"));
        assert_both("was revoked");
    }
    fs::remove_file(node.directory.path().join("crl")).unwrap();
    assert!(node.reload_twice().contains("No such file"));
    assert_both("was revoked");
    assert_verdicts(&verdicts(&ca, &node.credential, &ca.issue("peer", &[HOST])), [""; 2]);
}

#[test]
fn revocation_applies_only_to_the_ca_that_its_list_names_in_any_encoding() {
    let named = |name: DnValue| {
        TestCa::with(|params| params.distinguished_name.push(DnType::CommonName, name))
    };
    let [ca, other] = ["our ca", "other ca"].map(|name| named(name.into()));
    let node = OnDisk::new(Role::Node, &ca, &ca.issue("node", &[HOST]));
    let pem = ca.issue("peer", &[HOST]);
    let [_, open] = connect(&ca.credential(Role::Client, &pem), &node.credential);
    let recoded = named(DnValue::BmpString("Our  CA".try_into().unwrap()));
    for (issuer, why) in [(&other, ""), (&ca, "was revoked"), (&recoded, "was revoked")] {
        node.replace("crl", &issuer.revocation_list(&[&serial(&pem)]));
        assert_verdicts(&verdicts(&ca, &node.credential, &pem), [why; 2]);
        assert_eq!(open.recheck().is_ok(), why.is_empty());
    }
}

#[test]
fn indirect_revocation_list_applies_to_every_ca() {
    let time = date_time_ymd(2020, 1, 1);
    let entry = rcgen::RevokedCertParams {
        serial_number: 7.into(),
        revocation_time: time,
        reason_code: Some(rcgen::RevocationReason::KeyCompromise),
        invalidity_date: None,
    };
    let list = rcgen::CertificateRevocationListParams {
        this_update: time,
        next_update: date_time_ymd(2090, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![entry],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    let ca = TestCa::new();
    let other = intermediate(&ca, "other", |_| {}).client("alice").certificate().unwrap();
    let is_revoked = |der: &[u8]| revoked::read(der).unwrap().contains(&other.issuer_name, "7");
    let mut der = list.signed_by(&ca.0).unwrap().der().to_vec();
    assert!(!is_revoked(&der));
    // `rcgen` cannot name an entry's issuer (2.5.29.29), so rename its reason (2.5.29.21).
    let oid = der.windows(5).position(|bytes| bytes == [6, 3, 85, 29, 21]).unwrap();
    der[oid + 4] = 29;
    assert!(is_revoked(&der));
}

#[test]
fn open_connection_fails_its_recheck_after_its_revocation_or_the_removal_of_a_ca() {
    let ca = TestCa::new();
    let other = TestCa::new();
    let node = OnDisk::new(Role::Node, &ca, &ca.issue("node", &[HOST]));
    let alice = ca.client("alice");
    let peer = ca.node(HOST);
    let [_, of_alice] = connect(&alice, &node.credential);
    let [_, of_bob] = connect(&ca.client("bob"), &node.credential);
    let [to_peer, _] = connect(&node.credential, &peer);
    let unfinished = node.credential.accept();
    let are_kept = || [&of_alice, &of_bob, &to_peer, &unfinished].map(|tls| tls.recheck().is_ok());

    let before = generation();
    node.replace("ca", &(ca.pem() + &other.pem()));
    assert!(generation() != before && are_kept() == [true; 4]);
    let serials = [alice, peer].map(|holder| holder.certificate().unwrap().serial);
    node.replace("crl", &ca.revocation_list(&[&serials[0], &serials[1]]));
    assert_eq!(are_kept(), [false, true, false, false]);
    assert!(of_alice.identify().is_err() && of_bob.identify().is_ok());
    node.replace("ca", &ca.pem());
    assert_eq!(are_kept(), [false; 4]);
}

#[test]
fn connection_is_outdated_once_the_client_has_another_certificate() {
    let ca = TestCa::new();
    let alice = OnDisk::new(Role::Client, &ca, &ca.issue("alice", &[]));
    let [tls, _] = connect(&alice.credential, &ca.node(HOST));
    alice.replace("pem", "damaged");
    assert!(!tls.differs_from(&alice.credential) && tls.differs_from(&ca.client("alice")));
    alice.replace("pem", &TestCa::new().issue("alice", &[]));
    assert!(tls.differs_from(&alice.credential) && tls.recheck().is_ok());
}
