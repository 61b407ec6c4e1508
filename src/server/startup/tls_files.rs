//! The files with which a node uses TLS.

use std::io;
use std::path::{self, PathBuf};

use kvstore_tls::CredentialFiles;

/// The files with which a node uses TLS, for both clients and other nodes. `CertificateRequest`
/// creates them, with this crate's feature `certificates`. The node reads them again every two
/// seconds, so they can be renewed while it runs.
#[derive(Clone, Debug)]
pub struct NodeTls {
    pub(crate) files: CredentialFiles,
    /// Whether the common name in a client's certificate is its user.
    pub(crate) names_users: bool,
}

impl NodeTls {
    /// Creates the settings from three PEM files. The node presents the certificate `cert` with its
    /// private `key`, and requires a certificate from one of the CAs in `ca` from every caller.
    pub fn new(ca: impl Into<PathBuf>, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        let [ca, cert, key] = [ca.into(), cert.into(), key.into()].map(Some);
        Self { files: CredentialFiles { ca, cert, key, crl: None }, names_users: false }
    }

    /// Takes the common name in a client's certificate as its user name.
    #[must_use]
    pub fn with_users_from_certificates(self) -> Self {
        Self { names_users: true, ..self }
    }

    /// Rejects the certificates in the revocation list at `path`, in PEM or DER format.
    #[must_use]
    pub fn with_revocation_list(mut self, path: impl Into<PathBuf>) -> Self {
        self.files.crl = Some(path.into());
        self
    }

    /// Makes the paths independent of the working directory.
    pub(crate) fn into_absolute(mut self) -> io::Result<Self> {
        let CredentialFiles { ca, cert, key, crl } = &mut self.files;
        for file in [ca, cert, key, crl].into_iter().flatten() {
            *file = path::absolute(&*file)?;
        }
        Ok(self)
    }
}
