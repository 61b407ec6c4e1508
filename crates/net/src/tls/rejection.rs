//! Turns a verification error into a message that names the certificate at fault, the reason, and what to do.

use kvstore_core::types::identity::Principal;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ExtendedKeyPurpose, OtherError};

use super::NODE_NAME;
use super::certificate::{Certificate, CertificateKind, parse};
use super::chain::{ChainCertificate, name_in_chain};

/// The maximum number of CAs in a peer's chain to examine when explaining a rejection. A chain with more CAs
/// is rejected as too long, so the rest need not be examined.
const MAX_EXAMINED: usize = 3;

/// Explains why `leaf`, presented with `intermediates`, was rejected with `error`.
pub fn explain(
    error: &CertificateError,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    revoked_cas: &[ChainCertificate],
) -> String {
    let Ok(leaf) = ChainCertificate::read(leaf) else {
        return "the peer's certificate is not valid X.509: replace it".to_owned();
    };
    let mut chain = vec![leaf.clone()];
    chain.extend(intermediates.iter().take(MAX_EXAMINED).filter_map(|der| ChainCertificate::read(der).ok()));
    let culprit = culprit(error, &chain).unwrap_or(&leaf);
    format!("{} {}", name_in_chain(culprit, &leaf), reason(error, culprit, revoked_cas))
}

/// Explains why the handshake signature of a peer that presented `leaf` was rejected.
pub fn explain_signature(error: &CertificateError, leaf: &CertificateDer<'_>) -> String {
    let name =
        ChainCertificate::read(leaf).map_or_else(|_| "a certificate".to_owned(), |leaf| leaf.to_string());
    match error {
        CertificateError::BadSignature => {
            format!("{name} was presented without its private key: the handshake signature does not match")
        }
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            format!(
                "{name} has an unsupported key type: use P-256, P-384, Ed25519 or RSA (2048 bits or more)"
            )
        }
        error => format!("{name} has a key whose handshake signature cannot be verified: {}", cause(error)),
    }
}

/// Converts a `rustls` timestamp to seconds since 1970.
pub fn seconds(time: UnixTime) -> i64 {
    0_i64.saturating_add_unsigned(time.as_secs())
}

/// Finds the certificate that `error` is about. `chain` starts with the leaf.
fn culprit<'a>(error: &CertificateError, chain: &'a [ChainCertificate]) -> Option<&'a ChainCertificate> {
    let mut all = chain.iter();
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            all.find(|one| one.expires == seconds(*not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            all.find(|one| one.begins == seconds(*not_before))
        }
        CertificateError::InvalidPurposeContext { required, .. } => {
            all.find(|one| lacks_usage(one, required))
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { signature_algorithm_id: id, .. } => {
            all.find(|one| is_signed_with(one, id))
        }
        // Follow the presented chain upwards from the leaf. The last certificate reached is the one whose
        // issuer is unknown.
        CertificateError::UnknownIssuer => {
            let issuer = |child: &&ChainCertificate| {
                chain.iter().find(|ca| ca.kind == CertificateKind::Intermediate && ca.subject == child.issuer)
            };
            std::iter::successors(chain.first(), issuer).take(chain.len()).last()
        }
        error => match cause(error).as_str() {
            "EndEntityUsedAsCa" => all.skip(1).find(|one| one.kind == CertificateKind::Owner),
            "PathLenConstraintViolated" => all.skip(2).find(|one| limits_path_length(one)),
            _ => all.find(|one| {
                one.kind != CertificateKind::Root && ParsedCertificate::try_from(&one.der).is_err()
            }),
        },
    }
}

fn lacks_usage(certificate: &ChainCertificate, required: &ExtendedKeyPurpose) -> bool {
    parse(&certificate.der).is_ok_and(|parsed| {
        parsed.extended_key_usage().ok().flatten().is_some_and(|usage| match required {
            ExtendedKeyPurpose::ClientAuth => !usage.value.client_auth,
            _ => !usage.value.server_auth,
        })
    })
}

/// Returns whether `certificate` is signed with the given algorithm. `algorithm_id` is DER: the tag and
/// length of an object identifier, its bytes, and optional parameters.
fn is_signed_with(certificate: &ChainCertificate, algorithm_id: &[u8]) -> bool {
    let oid = algorithm_id.get(2..).unwrap_or_default();
    parse(&certificate.der)
        .is_ok_and(|parsed| oid.starts_with(parsed.signature_algorithm.algorithm.as_bytes()))
}

fn limits_path_length(certificate: &ChainCertificate) -> bool {
    parse(&certificate.der).is_ok_and(|parsed| {
        parsed
            .basic_constraints()
            .ok()
            .flatten()
            .is_some_and(|basic| basic.value.path_len_constraint.is_some())
    })
}

/// Returns why `culprit` was rejected, worded to follow the certificate's name in a message.
fn reason(error: &CertificateError, culprit: &ChainCertificate, revoked_cas: &[ChainCertificate]) -> String {
    let issuer = &culprit.issuer;
    let revoked_issuer = revoked_cas.iter().find(|ca| ca.subject == *issuer);
    match error {
        CertificateError::ExpiredContext { time, .. } | CertificateError::NotValidYetContext { time, .. } => {
            culprit.validity_error(seconds(*time)).unwrap_or_else(|| format!("is rejected: {error}"))
        }
        CertificateError::Expired => "has a validity period that ends before it starts: replace it".to_owned(),
        CertificateError::UnknownIssuer if let Some(ca) = revoked_issuer => {
            format!("was issued by {ca}, which was revoked: get a certificate from another CA")
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => format!(
            "was signed by an untrusted CA ({issuer:?}): use a certificate for this cluster, \
             together with its intermediate CAs"
        ),
        CertificateError::InvalidPurposeContext { required: ExtendedKeyPurpose::ClientAuth, .. } => {
            "cannot be used to connect: its extended key usage lacks clientAuth".to_owned()
        }
        CertificateError::NotValidForName
        | CertificateError::NotValidForNameContext { .. }
        | CertificateError::InvalidPurpose
        | CertificateError::InvalidPurposeContext { .. } => match (&culprit.owner, error) {
            (Some(Principal::User { .. }), _) => "is a user certificate, but a node certificate is required".to_owned(),
            (_, CertificateError::InvalidPurposeContext { .. }) => {
                "cannot be used by a node: its extended key usage lacks serverAuth".to_owned()
            }
            _ => format!("lacks the DNS name {NODE_NAME}"),
        },
        CertificateError::Revoked => "was revoked: replace it with a new one".to_owned(),
        // Only the cluster name check in `PolicyVerifier` returns `ApplicationVerificationFailure`.
        CertificateError::ApplicationVerificationFailure if let Ok(read) = Certificate::read(&culprit.der) => {
            let cluster = read.identity.cluster();
            format!("is for another cluster, {cluster:?}: check that the address and --tls FILE are for the \
                 same cluster")
        }
        #[expect(deprecated)] // `rustls` can still return it
        CertificateError::UnsupportedSignatureAlgorithm
        | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "has an unsupported signature: its CA must have a P-256, P-384, Ed25519 or RSA key (2048 bits or more), \
             and sign with SHA-256 or better. If it does, that CA is not trusted, and only shares a trusted one's name"
                .to_owned()
        }
        error => match cause(error).as_str() {
            "CaUsedAsEndEntity" => "was presented as a node's or user's certificate: use one with CA:FALSE",
            "EndEntityUsedAsCa" => "was used as a CA but lacks CA:TRUE: get a certificate from a CA",
            "PathLenConstraintViolated" => "has more CAs below it than its path length constraint allows",
            "NameConstraintViolation" => "has names that the name constraints of its CA forbid",
            "UnsupportedCertVersion" => "is not X.509 version 3: issue it again, with extensions",
            "UnsupportedCriticalExtension" => "has an unsupported critical extension: issue it again without that extension",
            cause => return format!("is rejected: {cause}"),
        }
        .to_owned(),
    }
}

/// Returns the text of `error`, unwrapping `Other`. `rustls` has no variant for some verification errors, so
/// callers recognize them by this text.
fn cause(error: &CertificateError) -> String {
    match error {
        CertificateError::Other(OtherError(cause)) => cause.to_string(),
        error => error.to_string(),
    }
}
