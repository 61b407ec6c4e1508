//! A test CA that issues both valid and invalid certificates.

use std::sync::atomic::{AtomicU64, Ordering};

use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    PKCS_ED25519, SanType, SerialNumber, date_time_ymd,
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

    /// Returns a PEM file with a new key, a certificate for `name`, and the CA's certificate.
    pub fn issue(&self, name: &str) -> String {
        self.issue_until(name, 2099)
    }

    /// Like `issue`, but the certificate expires on 1 January of `year`.
    pub fn issue_until(&self, name: &str, year: i32) -> String {
        self.issue_with(name, |params| params.not_after = date_time_ymd(year, 1, 1))
    }

    /// Like `issue`, but `change` modifies the certificate's parameters before it is signed.
    pub fn issue_with(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> String {
        let is_node = name.contains("/node/");
        let dns = if is_node { vec!["node.kvstore".to_owned()] } else { Vec::new() };
        let mut params = CertificateParams::new(dns).unwrap();
        params.subject_alt_names.push(SanType::URI(Ia5String::try_from(name).unwrap()));
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        if is_node {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2099, 1, 1));
        params.serial_number = Some(new_serial());
        change(&mut params);
        let key = new_key();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        format!("{}{}{}", key.serialize_pem(), certificate.pem(), self.pem())
    }
}
