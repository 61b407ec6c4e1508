//! The protocols that callers may choose with TLS, and the reasons for failed handshakes.

use kvstore_tls::TlsError;
use rustls::PeerMisbehaved;

/// The protocols for ALPN, best first. A proxy offers both, and only HTTP/2 can carry gRPC.
pub(super) const PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];

/// Explains for the log why a caller's TLS has failed.
pub(super) fn explain(error: &TlsError) -> String {
    match error {
        TlsError::Plain => "it does not use TLS: use an https:// URL".to_owned(),
        // The client may have a certificate: many clients withhold one that the handshake shows to
        // be unacceptable.
        TlsError::Protocol(rustls::Error::NoCertificatesPresented) => {
            "it presented no certificate: give it one from a CA in --trusted-ca-file, with a \
             P-256, P-384, Ed25519 or RSA key"
                .to_owned()
        }
        TlsError::Protocol(rustls::Error::PeerMisbehaved(
            PeerMisbehaved::ServerNameMustContainOneHostName,
        )) => {
            "its TLS server name (SNI) is not a host name or an IP address: configure the client \
             with one"
                .to_owned()
        }
        TlsError::Incompatible(_) | TlsError::Protocol(_) => error.to_string(),
        TlsError::Certificate(_) | TlsError::Rejected(_) => format!("TLS failed: {error}"),
    }
}
