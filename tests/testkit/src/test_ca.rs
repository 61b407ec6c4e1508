//! A test CA that issues both valid and invalid certificates.
//!
//! The unit tests of `kvstore-tls` and `kvstore-client` include this file, so it must use nothing
//! else of the testkit.

use std::sync::atomic::{AtomicU64, Ordering};

use kvstore_tls::{Credential, Policy, Role};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, PKCS_ED25519, RevokedCertParams,
    SerialNumber, date_time_ymd,
};

/// Generates an Ed25519 key. Its signatures have a fixed length, so certificates do too.
fn new_key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ED25519).unwrap()
}

/// Returns a unique serial number with a fixed encoded length.
fn new_serial() -> SerialNumber {
    static NEXT: AtomicU64 = AtomicU64::new(1 << 62);
    SerialNumber::from(NEXT.fetch_add(1, Ordering::Relaxed))
}

/// A certificate authority for tests.
pub struct TestCa(pub CertifiedIssuer<'static, KeyPair>);

impl Default for TestCa {
    fn default() -> Self {
        Self::new()
    }
}

impl TestCa {
    /// Creates a self-signed CA with a new key.
    pub fn new() -> Self {
        Self::until(2099)
    }

    /// Creates a CA whose certificate expires on 1 January of `year`.
    pub fn until(year: i32) -> Self {
        Self::with(|params| params.not_after = date_time_ymd(year, 1, 1))
    }

    /// Creates a CA whose certificate parameters are first modified by `change`.
    pub fn with(change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::default();
        change(&mut params);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, new_key()).unwrap())
    }

    /// Returns the CA's certificate in PEM format.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Returns a PEM file with a new key, and a certificate with the common name `name`. With
    /// `hosts`, it is a member's, and otherwise a client's.
    pub fn issue(&self, name: &str, hosts: &[&str]) -> String {
        self.issue_with(name, hosts, |_| {})
    }

    /// Like `issue`, but `change` modifies the certificate's parameters before it is signed.
    pub fn issue_with(
        &self,
        name: &str,
        hosts: &[&str],
        change: impl FnOnce(&mut CertificateParams),
    ) -> String {
        let mut params =
            CertificateParams::new(Vec::from_iter(hosts.iter().map(|host| (*host).to_owned())))
                .unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        if !hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        (params.not_before, params.not_after) =
            (date_time_ymd(2020, 1, 1), date_time_ymd(2098, 1, 1));
        params.serial_number = Some(new_serial());
        change(&mut params);
        let key = new_key();
        key.serialize_pem() + &params.signed_by(&key, &self.0).unwrap().pem()
    }

    /// Returns the credential for `role` that trusts this CA, and has the key and the certificates
    /// in `pem`. Common names are users.
    pub fn credential(&self, role: Role, pem: &str) -> Credential {
        let policy = Policy { role, names_users: true, ..Policy::default() };
        Credential::parse(Some(&self.pem()), Some((pem, pem)), policy).unwrap()
    }

    /// Returns the credential of a new client.
    pub fn client(&self, name: &str) -> Credential {
        self.credential(Role::Client, &self.issue(name, &[]))
    }

    /// Returns the credential of a new node at `host`.
    pub fn node(&self, host: &str) -> Credential {
        self.credential(Role::Node, &self.issue("node", &[host]))
    }

    /// Returns a revocation list in PEM format, with these hexadecimal serial numbers.
    pub fn revocation_list(&self, serials: &[&str]) -> String {
        revocation_list(&self.0, serials)
    }
}

/// Returns a revocation list of `issuer` in PEM format, with these hexadecimal serial numbers.
pub fn revocation_list(issuer: &Issuer<'_, KeyPair>, serials: &[&str]) -> String {
    let this_update = date_time_ymd(2020, 1, 1);
    let revoke = |serial: &&str| {
        let digits = format!("{serial:0>40}");
        let bytes =
            (0..40).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap());
        let serial_number = Vec::from_iter(bytes).into();
        RevokedCertParams {
            serial_number,
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        }
    };
    let list = CertificateRevocationListParams {
        this_update,
        next_update: date_time_ymd(2090, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: serials.iter().map(revoke).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(issuer).unwrap().pem().unwrap()
}
