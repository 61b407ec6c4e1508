//! Verifies the peer's certificate. The verifiers here wrap those of `rustls`, and add kvstore's checks of
//! the cluster name and the revocation list. They also record why a certificate was rejected, because
//! `rustls` errors do not say which certificate is at fault.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use kvstore_core::types::identity::Principal;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};

use super::certificate::{Certificate, check_intermediate};
use super::chain::ChainCertificate;
use super::signers::{self, Side};
use super::{Revoked, node_name, rejection};

thread_local! {
    /// The explanation of the last certificate rejection on this thread. It cannot be stored in the `rustls`
    /// error, because changing the error's variant would change the TLS alert sent to the peer.
    static REJECTION: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Returns why the certificate that caused `error` was rejected, and what to do about it.
pub(super) fn take_reason(error: &CertificateError) -> String {
    REJECTION.take().unwrap_or_else(|| format!("the peer's certificate was rejected: {error}"))
}

/// Records the explanation for `take_reason` if `result` rejects a certificate.
pub fn record<T>(
    result: Result<T, Error>,
    explain: impl FnOnce(&CertificateError) -> String,
) -> Result<T, Error> {
    if let Err(Error::InvalidCertificate(error)) = &result {
        REJECTION.set(Some(explain(error)));
    }
    result
}

/// Wraps a `rustls` verifier and records why it rejects a certificate. `rustls` has separate traits for
/// verifying clients and servers, so there are two similar implementations.
#[derive(Debug)]
struct RecordingVerifier<V: ?Sized> {
    inner: Arc<V>,
    /// The kvstore rules that are checked in addition to those of `inner`.
    rules: Arc<PolicyVerifier>,
}

/// The kvstore rules for a server's certificate: it must belong to a node of this cluster and must not be
/// revoked. Incoming connections are checked after the handshake instead, when the node can send a detailed
/// rejection.
#[derive(Debug)]
pub(super) struct PolicyVerifier {
    /// The cluster that the server must belong to. One CA may sign certificates for several clusters.
    pub(super) cluster: String,
    pub(super) revoked: Arc<Revoked>,
    pub(super) trusted_cas: Vec<ChainCertificate>,
    /// The CAs that would be trusted if they were not revoked.
    pub(super) revoked_cas: Vec<ChainCertificate>,
}

impl PolicyVerifier {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), CertificateError> {
        let Certificate { identity, serial, .. } = Certificate::read(certificate).map_err(rejection)?;
        match identity.who() {
            _ if self.revoked.has(&serial) => Err(CertificateError::Revoked),
            _ if identity.cluster() != self.cluster => Err(CertificateError::ApplicationVerificationFailure),
            Principal::Node(_) => Ok(()),
            Principal::User { .. } => Err(CertificateError::InvalidPurpose),
        }
    }
}

/// Checks the presented intermediate CAs, runs the `inner` verification, and records the reason for any
/// rejection.
fn check<'a, T>(
    certificate: &CertificateDer<'_>,
    shown: &'a [CertificateDer<'a>],
    rules: &PolicyVerifier,
    inner: impl FnOnce(&'a [CertificateDer<'a>]) -> Result<T, Error>,
) -> Result<T, Error> {
    let result =
        check_intermediate(shown, &rules.revoked).map_err(|error| rejection(error).into()).and_then(inner);
    record(result, |error| rejection::explain(error, certificate, shown, &rules.revoked_cas))
}

/// Wraps `error` in the type that a `rustls` verifier returns.
pub fn rejection(error: super::CertificateError) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(error)))
}

/// Verifies this node's certificate chain, both as a client and as a server, as a peer with the `trusted` CAs
/// would. The check uses the time `at` (seconds since 1970) instead of the local clock, which may be wrong.
pub(super) fn check_local(
    at: i64,
    shown: &[CertificateDer<'_>],
    trusted: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> Result<(), Error> {
    let unfit = |error: VerifierBuilderError| Error::General(error.to_string());
    let [local, between @ ..] = shown else { return Err(Error::NoCertificatesPresented) };
    let now = UnixTime::since_unix_epoch(Duration::from_secs(at.unsigned_abs()));
    let clients = WebPkiClientVerifier::builder_with_provider(trusted.clone(), provider.clone());
    clients.build().map_err(unfit)?.verify_client_cert(local, between, now)?;
    let nodes = WebPkiServerVerifier::builder_with_provider(trusted.clone(), provider.clone());
    nodes.build().map_err(unfit)?.verify_server_cert(local, between, &node_name(), &[], now).map(drop)
}

/// Returns the verifier for outgoing connections, which requires the server to be a node of this cluster.
pub(super) fn of_nodes(
    trusted: Arc<RootCertStore>,
    rules: Arc<PolicyVerifier>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
    let verifier = WebPkiServerVerifier::builder_with_provider(trusted, provider.clone()).build()?;
    Ok(Arc::new(RecordingVerifier { inner: verifier, rules }))
}

/// Returns the verifier for incoming connections. It allows clients without a certificate; the server
/// restricts their access later.
pub(super) fn of_clients(
    trusted: Arc<RootCertStore>,
    rules: Arc<PolicyVerifier>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(trusted, provider.clone());
    let inner = verifier.allow_unauthenticated().build()?;
    Ok(Arc::new(RecordingVerifier { inner, rules }))
}

impl ServerCertVerifier for RecordingVerifier<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check(certificate, between, &self.rules, |between| {
            let fine = self.inner.verify_server_cert(certificate, between, name, ocsp_response, now)?;
            signers::check(Side::Server, certificate, between, self.rules.trusted_cas.iter(), now)?;
            self.rules.check(certificate)?;
            Ok(fine)
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let signed_by_server = self.inner.verify_tls13_signature(message, certificate, signature);
        record(signed_by_server, |error| rejection::explain_signature(error, certificate))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

impl ClientCertVerifier for RecordingVerifier<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check(certificate, between, &self.rules, |between| {
            let fine = self.inner.verify_client_cert(certificate, between, now)?;
            signers::check(Side::Client, certificate, between, self.rules.trusted_cas.iter(), now)?;
            Ok(fine)
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let result = self.inner.verify_tls12_signature(message, certificate, signature);
        record(result, |error| rejection::explain_signature(error, certificate))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let signed_by_client = self.inner.verify_tls13_signature(message, certificate, signature);
        record(signed_by_client, |error| rejection::explain_signature(error, certificate))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
