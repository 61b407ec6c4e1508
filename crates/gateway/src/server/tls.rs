//! The authentication of callers by their certificates.

use kvstore_core::types::account::Certified;
use kvstore_net::tls::{Tls, TlsError};
use rustls::PeerMisbehaved;

use crate::api::{Code, Status};

/// What a caller's certificate has proven, or the error for all its requests except probes.
pub type Authentication = Result<Certified, Status>;

/// Authenticates the caller of a connection that uses plain text, or has completed its handshake.
pub(super) fn authenticate(tls: Option<&Tls>) -> Authentication {
    tls.map_or(Ok(Certified::default()), Tls::identify).map_err(|why| Status::new(Code::UNAUTHENTICATED, why))
}

/// Explains for the log why a caller's TLS has failed.
pub(super) fn explain(error: &TlsError) -> String {
    match error {
        TlsError::Plain => "it does not use TLS: use an https:// URL".to_owned(),
        // Many clients withhold a certificate that the handshake shows to be unacceptable.
        TlsError::Protocol(rustls::Error::NoCertificatesPresented) => {
            "it presented no certificate: give it one from a CA in --trusted-ca-file, with a P-256, P-384, Ed25519 \
             or RSA key"
                .to_owned()
        }
        TlsError::Protocol(rustls::Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName)) => {
            "its TLS server name (SNI) is not a host name or an IP address: configure the client with one".to_owned()
        }
        TlsError::Incompatible(_) | TlsError::Protocol(_) => error.to_string(),
        TlsError::Certificate(_) | TlsError::Rejected(_) => format!("TLS failed: {error}"),
    }
}
