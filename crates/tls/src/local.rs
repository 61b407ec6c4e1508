//! The certificate that this process presents, and its private key.

use std::sync::Arc;

use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::certificate::{Certificate, Side, parse};
use super::{pem, provider, trust, unix_now};

/// A private key, and the certificates that are presented with it.
///
/// Invariant: `chain` starts with the certificate of `key`.
#[derive(Debug)]
pub(super) struct LocalCertificate {
    pub(super) chain: Vec<Certificate>,
    pub(super) key: Arc<SingleCertAndKey>,
}

impl LocalCertificate {
    /// Parses two PEM files, which may be the same: a certificate followed by any intermediate CAs,
    /// and its key in the format PKCS #1, PKCS #8 or SEC 1.
    ///
    /// # Errors
    /// Returns the reason if a file is damaged, the key does not match or has an unsupported type,
    /// or the certificate is not for `side` or has expired. Its validity may begin in the future.
    pub(super) fn parse(side: Side, certificates: &[u8], key: &[u8]) -> Result<Self, String> {
        let chain = pem::certificates(certificates)
            .map_err(|why| format!("the certificate file: {why}"))?;
        let keys = pem::parse(key).map_err(|error| format!("the key file: {error}"))?.keys;
        let key = keys.first().ok_or("the key file has no private key in PEM format")?;
        // Some tools write the wrong label, so detect the format from the key itself.
        let key = PrivateKeyDer::try_from(key.secret_der().to_vec()).ok();
        let key = key.and_then(|key| provider().key_provider.load_private_key(key).ok()).ok_or(
            "the private key is damaged or its type is not supported: use P-256, P-384, Ed25519, \
             or RSA with 2048 to 4096 bits",
        )?;
        let leaf = &chain[0];
        // Check here that the key matches the certificate, because the check in `rustls` cannot
        // read X.509 version 1.
        let is_match = |public: &[u8]| {
            parse(&leaf.der).is_some_and(|parsed| parsed.public_key().raw == public)
        };
        if !key.public_key().is_some_and(|public| is_match(&public)) {
            return Err(format!(
                "the private key does not match {leaf}, which is the first in its file"
            ));
        }
        trust::check_leaf(side, leaf, unix_now().max(leaf.begins)).map_err(|why| why.message)?;
        let presented = chain.iter().map(|certificate| certificate.der.clone()).collect();
        Ok(Self { chain, key: Arc::new(CertifiedKey::new(presented, key).into()) })
    }

    pub(super) fn leaf(&self) -> &Certificate {
        &self.chain[0]
    }
}
