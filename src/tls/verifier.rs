//! The check of the other end's certificate is rustls' own. What is added here is memory: which certificate was
//! refused. After an error rustls tells only why.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ExtendedKeyPurpose, OtherError,
    RootCertStore, SignatureScheme,
};

use super::certificate::{Certificate, check_between, day};
use super::{NODE_NAME, Revoked, node_name};
use crate::types::identity::Who;

thread_local! {
    /// The last certificate that was refused on this thread. It is asked for right after that.
    static REFUSED: RefCell<Option<Certificate>> = const { RefCell::new(None) };
}

/// Why the last certificate was refused, and what to do about it.
pub(super) fn take_reason(error: &CertificateError) -> String {
    match REFUSED.take() {
        Some(refused) => reason(error, &refused),
        None => format!("its certificate is refused: {}", cause(error)),
    }
}

fn cause(error: &CertificateError) -> String {
    match error {
        CertificateError::Other(OtherError(cause)) => match cause.to_string().as_str() {
            "CaUsedAsEndEntity" => "it is an authority's; take a user's file (`kvstore certs user`)",
            "EndEntityUsedAsCa" => "its signer is no authority; take a file that was made for this cluster",
            other => other,
        }
        .to_owned(),
        error => error.to_string(),
    }
}

/// Why this certificate is refused, and what to do about it.
pub(super) fn reason(error: &CertificateError, refused: &Certificate) -> String {
    let who = refused.identity.who();
    let (name, of_whom) = match who {
        Who::Node(id) => (format!("node-{id}"), format!("node {id}")),
        Who::User { name, .. } => (name.clone(), format!("{name:?}")),
    };
    let why = match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            format!("expired on {}; \"kvstore certs renew {name}\"", day(refused.expires))
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            format!("begins on {}: set the clocks", day(refused.begins))
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "was signed by an authority that is not known here: take a file that was made for this cluster"
                .to_owned()
        }
        CertificateError::InvalidPurposeContext { required: ExtendedKeyPurpose::ClientAuth, .. } => {
            "is for nobody who dials: its extended key usage lacks clientAuth".to_owned()
        }
        CertificateError::NotValidForName
        | CertificateError::NotValidForNameContext { .. }
        | CertificateError::InvalidPurpose
        | CertificateError::InvalidPurposeContext { .. } => match who {
            Who::User { .. } => "is a user's, and was shown where a node is expected".to_owned(),
            Who::Node(_) => {
                format!("lacks the DNS name {NODE_NAME}, or serverAuth in its extended key usage")
            }
        },
        CertificateError::Revoked => "was revoked: it needs another one".to_owned(),
        // No other check of ours ends with this error.
        CertificateError::ApplicationVerificationFailure => {
            format!(
                "is one of another cluster, {:?}: give its address and --tls FILE for the same one",
                refused.identity.cluster()
            )
        }
        #[expect(deprecated)] // it may still come
        CertificateError::UnsupportedSignatureAlgorithm
        | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "was signed in a way that is not supported: its authority must have a P-256, P-384, Ed25519 or RSA key \
             (PKCS #1, 2048 bits or more), and sign with SHA-256 or better"
                .to_owned()
        }
        error => match cause(error).as_str() {
            "NameConstraintViolation" => "has names that its authority may not sign for".to_owned(),
            cause => format!("is refused: {cause}"),
        },
    };
    format!("the certificate of {of_whom} {why}")
}

/// Remembers whose certificate an inner verifier refuses. All else is handed on to that one; rustls has a trait for each
/// end, so that is written twice.
#[derive(Debug)]
struct Remembering<V: ?Sized, R> {
    inner: Arc<V>,
    /// What is asked besides.
    rules: R,
}

/// What rustls does not know of those who are dialled. Those who come in are held to the same, but later, where there is room to
/// tell them why.
#[derive(Debug)]
pub(super) struct Rules {
    /// The only one whose nodes are talked to: its authority may serve others, too.
    pub(super) cluster: String,
    pub(super) revoked: Arc<Revoked>,
}

impl Rules {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), CertificateError> {
        let Certificate { identity, serial, .. } = Certificate::read(certificate).map_err(refusal)?;
        match identity.who() {
            _ if self.revoked.has(&serial) => Err(CertificateError::Revoked),
            _ if identity.cluster() != self.cluster => Err(CertificateError::ApplicationVerificationFailure),
            Who::Node(_) => Ok(()),
            Who::User { .. } => Err(CertificateError::InvalidPurpose),
        }
    }
}

/// Checks a certificate, and remembers it if it is refused.
fn check<'a, T>(
    certificate: &CertificateDer<'_>,
    shown: &'a [CertificateDer<'a>],
    revoked: &Revoked,
    inner: impl FnOnce(&'a [CertificateDer<'a>]) -> Result<T, Error>,
) -> Result<T, Error> {
    let result = check_between(shown, revoked).map_err(|error| refusal(error).into()).and_then(inner);
    result.inspect_err(|_| REFUSED.set(Certificate::read(certificate).ok()))
}

fn refusal(error: super::CertificateError) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(error)))
}

/// Looks at a node's own certificate, with those of authorities that are shown behind it, as others will who believe these:
/// when it dials, and when it is dialled. Clocks do not count, as they may be wrong, and are put right.
pub(super) fn check_own(
    certificate: &Certificate,
    shown: &[CertificateDer<'_>],
    believed: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> Result<(), Error> {
    let unfit = |error: VerifierBuilderError| Error::General(error.to_string());
    let [own, between @ ..] = shown else { return Err(Error::NoCertificatesPresented) };
    let now = UnixTime::since_unix_epoch(Duration::from_secs(certificate.expires.unsigned_abs()));
    let clients = WebPkiClientVerifier::builder_with_provider(believed.clone(), provider.clone());
    clients.build().map_err(unfit)?.verify_client_cert(own, between, now)?;
    let nodes = WebPkiServerVerifier::builder_with_provider(believed.clone(), provider.clone());
    nodes.build().map_err(unfit)?.verify_server_cert(own, between, &node_name(), &[], now).map(drop)
}

/// Who is dialled must be a node.
pub(super) fn of_nodes(
    believed: Arc<RootCertStore>,
    rules: Rules,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
    let verifier = WebPkiServerVerifier::builder_with_provider(believed, provider.clone()).build()?;
    Ok(Arc::new(Remembering { inner: verifier, rules }))
}

/// Who comes in may have no certificate at all; what that one may see is decided elsewhere.
pub(super) fn of_clients(
    believed: Arc<RootCertStore>,
    revoked: Arc<Revoked>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(believed, provider.clone());
    let inner = verifier.allow_unauthenticated().build()?;
    Ok(Arc::new(Remembering { inner, rules: revoked }))
}

impl ServerCertVerifier for Remembering<WebPkiServerVerifier, Rules> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check(certificate, between, &self.rules.revoked, |between| {
            let fine = self.inner.verify_server_cert(certificate, between, name, ocsp_response, now)?;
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
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

impl ClientCertVerifier for Remembering<dyn ClientCertVerifier, Arc<Revoked>> {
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
            self.inner.verify_client_cert(certificate, between, now)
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
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
