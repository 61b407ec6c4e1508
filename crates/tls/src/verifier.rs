//! Decides whether a peer's certificate is accepted, on behalf of `rustls`.

use std::cell::RefCell;
use std::sync::{Arc, Mutex};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme, crypto,
};
use x509_parser::prelude::{X509Certificate, X509Version};

use super::certificate::{Certificate, Side, has_unsupported_rsa_key, parse};
use super::credential::lock;
use super::revoked::Revoked;
use super::trust::{TrustedCas, Untrusted};
use super::{Policy, Role, provider, seconds};

/// The most intermediate CAs that a client may present, besides a root. This limits the cost of
/// verification, which tries every order of the CAs that share a name: 2 CAs need 5 signature
/// checks, 3 need 16, and 5 need 100.
const MAX_INTERMEDIATES: usize = 2;

thread_local! {
    /// The explanation of the last rejection on this thread. It cannot be stored in the `rustls`
    /// error, because the error's variant selects the alert that the peer gets.
    static REJECTION: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Returns why the certificate that caused `error` was rejected, and what to do about it.
pub(super) fn take_reason(error: &CertificateError) -> String {
    REJECTION.take().unwrap_or_else(|| format!("the peer's certificate was rejected: {error}"))
}

impl From<Untrusted> for Error {
    /// Also records the explanation for [`take_reason`].
    fn from(rejection: Untrusted) -> Self {
        REJECTION.set(Some(rejection.message));
        rejection.error.into()
    }
}

/// The rules for a peer's certificate.
///
/// They apply to both incoming and outgoing connections. Nodes exchange the same messages on both
/// kinds, so checking only incoming ones would not keep an untrusted process out.
#[derive(Clone, Debug, Default)]
pub(super) struct Verifier {
    pub(super) policy: Policy,
    pub(super) cas: Arc<TrustedCas>,
    /// The names of the CAs in the CA file. A listener sends them to each client, which uses them
    /// to select its certificate. Empty if there is no CA file.
    pub(super) subjects: Vec<DistinguishedName>,
    /// The certificates in the revocation file.
    pub(super) revoked: Arc<Revoked>,
    /// The certificates that the cluster has revoked. All reloads of a credential share them. They
    /// never apply to a member, because the others could then lack the majority to lift them.
    pub(super) revoked_clients: Arc<Mutex<Revoked>>,
}

impl Verifier {
    /// Returns whether the CAs come from a file. Only then does a listener ask for certificates.
    pub(super) fn has_ca_file(&self) -> bool {
        !self.subjects.is_empty()
    }

    /// Verifies the chain that `side` has presented. If there is a `host`, the certificate must be
    /// valid for it.
    pub(super) fn verify(
        &self,
        side: Side,
        leaf: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        host: Option<&str>,
        now: i64,
    ) -> Result<(), Untrusted> {
        let count = shown.len();
        let too_long = || {
            Untrusted::other(format!(
                "the chain has {count} intermediate CAs, but the limit is {MAX_INTERMEDIATES}: \
                 omit the CAs that the server already trusts"
            ))
        };
        if side == Side::Client && count > MAX_INTERMEDIATES + 1 {
            return Err(too_long());
        }
        let chain: Option<Vec<_>> =
            [leaf].into_iter().chain(shown).map(Certificate::read).collect();
        let Some([leaf, presented @ ..]) = chain.as_deref() else { return Err(unreadable()) };
        let between = match presented {
            _ if side == Side::Server || count <= MAX_INTERMEDIATES => presented,
            [between @ .., root] if root.subject == root.issuer => between,
            _ => return Err(too_long()),
        };
        self.cas.verify(side, leaf, between, now)?;
        // On a node's port, only the hello after the handshake tells a client from a member.
        let is_client = side == Side::Client && self.policy.role == Role::Gateway;
        let is_revoked = |Certificate { issuer_name, serial, .. }: &&Certificate| {
            self.revoked.contains(issuer_name, serial)
                || is_client && lock(&self.revoked_clients).contains(issuer_name, serial)
        };
        if let Some(revoked) = [leaf].into_iter().chain(presented).find(is_revoked) {
            let message = format!("{revoked} was revoked: use another certificate");
            return Err(Untrusted { error: CertificateError::Revoked, message });
        }
        self.check_names(leaf, host).map_err(|why| Untrusted::other(format!("{leaf} {why}")))
    }

    fn check_names(&self, leaf: &Certificate, host: Option<&str>) -> Result<(), String> {
        let Policy { allowed_names: names, allowed_hosts: hosts, .. } = &self.policy;
        let common_name = leaf.common_name.as_deref().unwrap_or_default();
        if !names.is_empty() && !names.iter().any(|name| name == common_name) {
            return Err(format!("does not have an allowed common name ({})", names.join(", ")));
        }
        if !hosts.is_empty() && !hosts.iter().any(|host| leaf.is_valid_for(host)) {
            return Err(format!("is not valid for an allowed host ({})", hosts.join(", ")));
        }
        match host {
            Some(host) if !leaf.is_valid_for(host) => {
                Err(format!("is not valid for {host}: add that host to its alternative names"))
            }
            _ => Ok(()),
        }
    }
}

fn unreadable() -> Untrusted {
    Untrusted::other("the peer's certificate is not valid X.509: replace it".to_owned())
}

/// Verifies that the peer has the private key of `certificate`, in TLS 1.2.
fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let supported = &provider().signature_verification_algorithms;
    let parsed = parse(certificate).ok_or_else(unreadable)?;
    if parsed.version() != X509Version::V1 {
        let result = crypto::verify_tls12_signature(message, certificate, signature, supported);
        return result.map_err(|error| explain_signature(error, &parsed));
    }
    // Verify the signature directly. `rustls` cannot read an X.509 version 1 certificate, and
    // accepts a bare public key only in TLS 1.3.
    let key = &parsed.public_key().subject_public_key.data;
    let schemes = supported.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
    let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
    if algorithms.any(|one| one.verify_signature(key, message, signature.signature()).is_ok()) {
        return Ok(HandshakeSignatureValid::assertion());
    }
    Err(explain_signature(CertificateError::BadSignature.into(), &parsed))
}

/// Verifies that the peer has the private key of `certificate`, in TLS 1.3.
fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let supported = &provider().signature_verification_algorithms;
    let parsed = parse(certificate).ok_or_else(unreadable)?;
    let key = parsed.public_key().raw.into();
    let result = crypto::verify_tls13_signature_with_raw_key(message, &key, signature, supported);
    result.map_err(|error| explain_signature(error, &parsed))
}

fn explain_signature(error: Error, certificate: &X509Certificate<'_>) -> Error {
    let Error::InvalidCertificate(error) = error else { return error };
    let why = match error {
        CertificateError::BadSignature if !has_unsupported_rsa_key(certificate) => {
            "was presented without its private key"
        }
        _ => "has an unsupported key type: use P-256, P-384, Ed25519 or RSA (2048 to 8192 bits)",
    };
    let message = format!("the certificate {:?} {why}", certificate.subject().to_string());
    Untrusted { error, message }.into()
}

/// Implements the methods that both verifier traits of `rustls` declare.
macro_rules! verify_signatures {
    () => {
        verify_signatures!(verify_tls12_signature);
        verify_signatures!(verify_tls13_signature);

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
    ($method:ident) => {
        fn $method(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            $method(message, certificate, signature)
        }
    };
}

impl ClientCertVerifier for Verifier {
    fn offer_client_auth(&self) -> bool {
        self.has_ca_file()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.has_ca_file() && self.policy.role != Role::Node
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(Side::Client, leaf, shown, None, seconds(now))?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.policy.trusts_any_server {
            self.verify(Side::Server, leaf, shown, Some(&host.to_str()), seconds(now))?;
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
