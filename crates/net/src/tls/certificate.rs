//! Reads the identity, serial number and validity period of an X.509 certificate.

use std::sync::Arc;

use kvstore_core::types::identity::{Identity, IdentityError};
use rustls::pki_types::CertificateDer;
use thiserror::Error;
use x509_parser::extensions::{ExtendedKeyUsage, GeneralName};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate, X509Version};

use super::Revoked;
use super::chain::ChainCertificate;

/// The prefix of the URI that holds a kvstore identity in a certificate.
const SCHEME: &str = "kvstore://";
/// The most intermediate CAs that a peer may present. This limits the cost of verification, which tries every
/// order of the CAs that share a name: 2 CAs need 5 signature checks, 3 need 16, and 5 need 100.
pub(super) const MAX_INTERMEDIATES: usize = 2;

/// The fields of a certificate that kvstore uses after its signature has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The node or user that the certificate identifies.
    pub identity: Identity,
    /// The serial number in hexadecimal. It is unique among the certificates of one CA.
    pub serial: String,
    /// The start of the validity period, in seconds since 1970.
    pub begins: i64,
    /// The end of the validity period, in seconds since 1970.
    pub expires: i64,
}

/// Why a certificate or its chain does not provide a usable identity.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum CertificateError {
    /// The data is not a valid X.509 certificate.
    #[error("the certificate cannot be read")]
    Unreadable,
    /// The certificate has no `kvstore://` name (for example, it is a web server's), or it has several.
    #[error("the certificate has {0} names of the form kvstore://..., but must have exactly one")]
    Names(usize),
    /// The chain has too many intermediate CAs, so it was not verified.
    #[error(
        "the chain has {0} intermediate CAs, but the limit is {MAX_INTERMEDIATES}: omit the CAs that \
         peers already trust"
    )]
    Intermediate(usize),
    /// An intermediate CA in the chain was revoked.
    #[error("{0} in the certificate's chain was revoked: get a certificate from another CA")]
    Revoked(String),
    /// A certificate in the chain has signed one that it may not.
    #[error(
        "a signer in the chain lacks the key usage keyCertSign, or has more CAs below it than its pathlen allows"
    )]
    Signer,
    /// The `kvstore://` name cannot be parsed.
    #[error("the certificate has an invalid identity: {0}")]
    Name(#[from] IdentityError),
}

impl Certificate {
    /// Parses a DER-encoded certificate. The signature is not verified.
    ///
    /// # Errors
    /// Fails if the certificate is malformed or does not have exactly one valid `kvstore://` name.
    pub fn read(der: &[u8]) -> Result<Self, CertificateError> {
        let certificate = parse(der)?;
        let names = certificate.subject_alternative_name().ok().flatten();
        let names = names.map_or(&[][..], |names| &names.value.general_names);
        let ours = names.iter().filter_map(|name| match name {
            GeneralName::URI(name) if name.starts_with(SCHEME) => Some(*name),
            _ => None,
        });
        let ours: Vec<&str> = ours.collect();
        let [name] = ours[..] else { return Err(CertificateError::Names(ours.len())) };
        Ok(Self {
            identity: name.parse()?,
            serial: serial(&certificate),
            begins: certificate.validity().not_before.timestamp(),
            expires: certificate.validity().not_after.timestamp(),
        })
    }
}

/// Returns the intermediate CAs in `shown`, after checking that there are at most `MAX_INTERMEDIATES` and
/// that none is revoked. Some programs also present the root at the end, which does not count towards the
/// limit.
pub fn check_intermediate<'a>(
    shown: &'a [CertificateDer<'a>],
    revoked: &Revoked,
) -> Result<&'a [CertificateDer<'a>], CertificateError> {
    let between = match shown {
        [between @ .., last]
            if between.len() == MAX_INTERMEDIATES
                && CertificateKind::of(last)?.0 == CertificateKind::Root =>
        {
            between
        }
        all if all.len() <= MAX_INTERMEDIATES => all,
        all => return Err(CertificateError::Intermediate(all.len())),
    };
    for ca in between {
        let (_, serial) = CertificateKind::of(ca)?;
        if revoked.has(&serial) {
            return Err(CertificateError::Revoked(ChainCertificate::read(ca)?.to_string()));
        }
    }
    Ok(between)
}

/// Returns whether the certificate's extended key usage, if it has one, allows it to identify a server.
pub fn may_serve(der: &[u8]) -> bool {
    allows(der, |usage| usage.server_auth)
}

/// Like [`may_serve`], for a client.
pub fn may_connect(der: &[u8]) -> bool {
    allows(der, |usage| usage.client_auth)
}

fn allows(der: &[u8], is_listed: fn(&ExtendedKeyUsage<'_>) -> bool) -> bool {
    parse(der).is_ok_and(|certificate| {
        let usage = certificate.extended_key_usage();
        usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.any || is_listed(usage.value)))
    })
}

/// Returns how many CAs may stand between a CA and a leaf, or `None` if its key usage forbids signing certificates.
pub(super) fn max_cas_below(ca: &X509Certificate<'_>) -> Option<usize> {
    let may_sign = ca.key_usage().ok()?.is_none_or(|usage| usage.value.key_cert_sign());
    let limit = ca.basic_constraints().ok()?.and_then(|basic| basic.value.path_len_constraint);
    may_sign.then_some(limit.map_or(usize::MAX, |limit| limit as usize))
}

pub(super) fn serial(certificate: &X509Certificate<'_>) -> String {
    certificate.raw_serial_as_string().replace(':', "")
}

/// The position of a certificate in a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateKind {
    /// A leaf certificate, which belongs to a node or a user.
    Owner,
    /// A CA certificate signed by another CA.
    Intermediate,
    /// A self-signed CA certificate.
    Root,
}

impl CertificateKind {
    /// Returns the kind and the serial number of a certificate.
    pub(super) fn of(der: &[u8]) -> Result<(Self, String), CertificateError> {
        let certificate = parse(der)?;
        // X.509 version 1 has no extensions, so a root certificate of that version cannot be marked as a CA.
        let may_be_root = certificate.is_ca() || certificate.version() == X509Version::V1;
        let kind = if may_be_root && certificate.subject() == certificate.issuer() {
            Self::Root
        } else if certificate.is_ca() {
            Self::Intermediate
        } else {
            Self::Owner
        };
        Ok((kind, serial(&certificate)))
    }
}

/// How long before a certificate expires the warnings start: 30 days.
pub const NOTICE_SECONDS: i64 = 30 * 24 * 60 * 60;

/// Formats a time in seconds since 1970 as a date, such as `2026-12-01`.
#[must_use]
pub fn day(seconds: i64) -> String {
    let time = ASN1Time::from_timestamp(seconds);
    time.map_or_else(|_| "an out-of-range date".to_owned(), |time| time.to_datetime().date().to_string())
}

/// Parses exactly one DER certificate. Trailing bytes are an error, because they could be a second
/// certificate.
pub fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::Unreadable),
    }
}

/// The names in the certificates that a client has presented.
#[derive(Debug)]
pub struct ClientChain {
    /// The common name of the client's certificate, unless it is missing or empty. If there are several, the last.
    pub common_name: Option<Arc<str>>,
    /// The hexadecimal serial number of the client's certificate, followed by those of the presented CAs.
    pub serials: Vec<String>,
}

impl ClientChain {
    /// Parses a chain that starts with the peer's certificate. Returns `None` if it is empty or damaged.
    pub fn read(chain: &[CertificateDer<'_>]) -> Option<Self> {
        let chain = chain.iter().map(|der| parse(der).ok()).collect::<Option<Vec<_>>>()?;
        let name = chain.first()?.subject().iter_common_name().last().and_then(|name| name.as_str().ok());
        let common_name = name.filter(|name| !name.is_empty()).map(Arc::from);
        Some(Self { common_name, serials: chain.iter().map(serial).collect() })
    }
}
