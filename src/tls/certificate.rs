//! What is read in a certificate beside its signature: whom it names, and its time.

use rustls::pki_types::CertificateDer;
use thiserror::Error;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate, X509Version};

use super::Revoked;
use super::chain::ChainCertificate;
use crate::types::identity::{Identity, IdentityError};

/// What each of our names begins with.
const SCHEME: &str = "kvstore://";
/// Certificates of authorities that may be shown behind one's own. Those with the same name may each have signed any other, and
/// the search for the right path tries all orders: with two it checks five signatures, with three sixteen, with five a hundred.
const MAX_INTERMEDIATES: usize = 2;

/// A certificate, as far as it matters once its signature was found good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// Whom it names.
    pub identity: Identity,
    /// Unique among those that its authority has made, in hexadecimal digits.
    pub serial: String,
    /// From when on it is valid, in seconds since 1970.
    pub begins: i64,
    /// Until when.
    pub expires: i64,
}

/// Why a certificate names nobody. Whoever made it can act on it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CertificateError {
    /// It is none.
    #[error("the certificate cannot be read")]
    Unreadable,
    /// Others have none, such as those of web sites, or several.
    #[error("the certificate has {0} names of the form kvstore://..., and must have one")]
    Names(usize),
    /// So many certificates of authorities stand behind it, and nobody looks at them.
    #[error(
        "{0} certificates of authorities stand behind it, and {MAX_INTERMEDIATES} may: leave out those that others know"
    )]
    Intermediate(usize),
    /// One of these was revoked.
    #[error("{0} in its chain was revoked: get a certificate from another CA")]
    Revoked(String),
    /// The name cannot be read.
    #[error("the certificate names nobody: {0}")]
    Name(#[from] IdentityError),
}

impl Certificate {
    /// Reads a certificate in DER.
    ///
    /// # Errors
    /// It names nobody.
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

/// The certificates of authorities behind a certificate, if they are few enough to look for a path through them, and none was
/// revoked. Some programs show the root, too, which must be known anyway.
pub(super) fn check_intermediate<'a>(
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

fn serial(certificate: &X509Certificate<'_>) -> String {
    certificate.raw_serial_as_string().replace(':', "")
}

/// Whose certificate it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CertificateKind {
    /// It names somebody.
    Owner,
    /// An authority's, which another one has signed.
    Intermediate,
    /// An authority's that has signed itself.
    Root,
}

impl CertificateKind {
    /// Returns the kind and the serial number of a certificate.
    pub(super) fn of(der: &[u8]) -> Result<(Self, String), CertificateError> {
        let certificate = parse(der)?;
        // Version 1 has no extensions, so an old root cannot say that it is a CA.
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

/// The end of a certificate is spoken of so long before it.
pub const NOTICE_SECONDS: i64 = 30 * 24 * 60 * 60;

/// The day of a time in seconds since 1970, as `2026-12-01`.
#[must_use]
pub fn day(seconds: i64) -> String {
    let time = ASN1Time::from_timestamp(seconds);
    time.map_or_else(|_| "another age".to_owned(), |time| time.to_datetime().date().to_string())
}

/// Parses exactly one certificate. Trailing bytes are an error, because they could be a second one.
pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::Unreadable),
    }
}
