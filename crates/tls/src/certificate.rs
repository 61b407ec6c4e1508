//! Reads the fields of an X.509 certificate that `rustls` does not expose. Nothing here verifies a
//! signature.

use std::fmt;
use std::sync::Arc;

use encoding_rs::UTF_16BE;
use rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{
    ASN1Time, AttributeTypeAndValue, FromDer, X509Certificate, X509Name, X509Version,
};
use x509_parser::public_key::PublicKey;

/// How long before a certificate expires the warnings start: 30 days.
pub const NOTICE_SECONDS: i64 = 30 * 24 * 60 * 60;
/// The most bytes of a CA's name by which revocations tell CAs apart. It is the longest text that the
/// protocol carries.
const MAX_CA_NAME_BYTES: usize = 256;
/// The most characters of a name that a message quotes. An unauthenticated peer can send names of
/// any length.
const MAX_NAME_CHARS: usize = 120;

/// Returns whether `certificate` has an RSA key that is too short or too long for `ring`, which
/// reports every signature of such a key as forged.
pub(super) fn has_unsupported_rsa_key(certificate: &X509Certificate<'_>) -> bool {
    let Ok(PublicKey::RSA(key)) = certificate.public_key().parsed() else { return false };
    let modulus_bytes = key.modulus.iter().skip_while(|byte| **byte == 0).count();
    !(2048..=8192).contains(&(8 * modulus_bytes))
}

/// The side of a connection that a certificate identifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// The side that dialled.
    Client,
    /// The side that accepted the connection.
    Server,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => "client",
            Self::Server => "server",
        })
    }
}

/// The certificate of a server, a client or a CA. `Display` describes it for messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    pub(super) der: CertificateDer<'static>,
    pub(super) subject: String,
    pub(super) issuer: String,
    /// The subject's name, in the form in which a revocation names a CA.
    pub subject_name: String,
    /// The issuer's name, in the same form.
    pub issuer_name: String,
    /// The subject's common name, unless it is missing or empty. If there are several, the last.
    pub common_name: Option<Arc<str>>,
    /// The serial number, in hexadecimal without leading zeros.
    pub serial: String,
    /// The start of the validity period, in seconds since 1970.
    pub begins: i64,
    /// The end of the validity period, in seconds since 1970.
    pub expires: i64,
    /// Whether the certificate is marked as a CA's.
    pub is_ca: bool,
    pub(super) is_version_1: bool,
    /// How many intermediate CAs may stand between this certificate and a leaf certificate, or
    /// `None` if it may not sign certificates.
    pub(super) max_cas_below: Option<usize>,
    may_connect: bool,
    /// Whether a server may present the certificate.
    pub may_serve: bool,
}

impl Certificate {
    /// Parses the certificates in a PEM file, of which there is at least one.
    ///
    /// # Errors
    /// Returns the reason if the file has no certificate, or a damaged one.
    pub fn all_in(pem: &[u8]) -> Result<Vec<Self>, String> {
        super::pem::certificates(pem)
    }

    /// Parses a DER-encoded certificate. Returns `None` if it is damaged.
    pub(super) fn read(der: &CertificateDer<'_>) -> Option<Self> {
        let parsed = parse(der)?;
        let shorten = |name: String| name.chars().take(MAX_NAME_CHARS).collect();
        let is_version_1 = parsed.version() == X509Version::V1;
        // Version 1 has no extensions, so a root of that version cannot be marked as a CA.
        let is_ca = parsed.is_ca() || is_version_1 && parsed.subject() == parsed.issuer();
        let may_sign =
            is_ca && parsed.key_usage().ok()?.is_none_or(|usage| usage.value.key_cert_sign());
        let path_length =
            parsed.basic_constraints().ok()?.and_then(|basic| basic.value.path_len_constraint);
        let purposes = parsed.extended_key_usage().ok()?.map(|usage| usage.value);
        let common_name = parsed.subject().iter_common_name().last().and_then(text_of);
        Some(Self {
            der: der.clone().into_owned(),
            subject: shorten(parsed.subject().to_string()),
            issuer: shorten(parsed.issuer().to_string()),
            subject_name: name_text(parsed.subject()),
            issuer_name: name_text(parsed.issuer()),
            common_name: common_name.filter(|name| !name.is_empty()).map(Arc::from),
            serial: serial_text(parsed.raw_serial()),
            begins: parsed.validity().not_before.timestamp(),
            expires: parsed.validity().not_after.timestamp(),
            is_ca,
            is_version_1,
            max_cas_below: may_sign
                .then_some(path_length.map_or(usize::MAX, |limit| limit as usize)),
            may_connect: purposes.is_none_or(|purposes| purposes.any || purposes.client_auth),
            may_serve: purposes.is_none_or(|purposes| purposes.any || purposes.server_auth),
        })
    }

    /// Returns whether the extended key usage, if there is one, allows `side`.
    pub(super) fn allows(&self, side: Side) -> bool {
        match side {
            Side::Client => self.may_connect,
            Side::Server => self.may_serve,
        }
    }

    /// Returns whether an alternative name matches `host`, which is a DNS name or an IP address.
    pub(super) fn is_valid_for(&self, host: &str) -> bool {
        let Ok(name) = ServerName::try_from(host.trim_matches(['[', ']'])) else { return false };
        EndEntityCert::try_from(&self.der)
            .is_ok_and(|leaf| leaf.verify_is_valid_for_subject_name(&name).is_ok())
    }

    /// Returns why the certificate is not valid at `now`, in seconds since 1970, or `None` if it is
    /// valid. The text is meant to follow the certificate's name in a message, as in "expired on
    /// ...".
    pub(super) fn validity_error(&self, now: i64) -> Option<String> {
        if now > self.expires {
            return Some(format!(
                "expired on {}: replace it with a renewed one",
                day(self.expires)
            ));
        }
        // A wrong clock is often behind by only seconds, so the day alone would not explain this.
        (now < self.begins).then(|| {
            let seconds = self.begins.rem_euclid(86_400);
            let (hour, minute, second) = (seconds / 3_600, seconds / 60 % 60, seconds % 60);
            format!(
                "is not valid before {} {hour:02}:{minute:02}:{second:02} UTC: check the clocks",
                day(self.begins)
            )
        })
    }

    /// Returns a warning if the certificate has expired at `now`, or expires within
    /// [`NOTICE_SECONDS`].
    pub fn expiry_warning(&self, now: i64) -> Option<String> {
        let verb = if self.expires > now { "is valid until" } else { "expired on" };
        (self.expires.saturating_sub(now) < NOTICE_SECONDS)
            .then(|| format!("{self} {verb} {}: replace it with a renewed one", day(self.expires)))
    }
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_ca { "CA" } else { "certificate" };
        write!(f, "the {kind} {:?} (serial {:.MAX_NAME_CHARS$})", self.subject, self.serial)
    }
}

/// Parses exactly one DER certificate. Trailing bytes are an error, because they could be a second
/// certificate.
pub(super) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Some(certificate),
        _ => None,
    }
}

/// Formats a name. Revocations store the result, so it must not depend on a library's version.
pub(super) fn name_text(name: &X509Name<'_>) -> String {
    let parts = name.iter_attributes().map(|part| {
        let oid = part.attr_type().to_id_string();
        let label = match oid.as_str() {
            "2.5.4.3" => "CN",
            "2.5.4.6" => "C",
            "2.5.4.7" => "L",
            "2.5.4.8" => "ST",
            "2.5.4.10" => "O",
            "2.5.4.11" => "OU",
            other => other,
        };
        let text = text_of(part).unwrap_or_default();
        format!("{label}={}", Vec::from_iter(text.split_whitespace()).join(" "))
    });
    let mut text = Vec::from_iter(parts).join(", ");
    text.truncate(text.floor_char_boundary(MAX_CA_NAME_BYTES));
    text
}

/// Decodes a part of a name, in any of the string types that X.509 allows. Returns `None` if it is
/// damaged or not a string.
fn text_of(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.as_slice();
    match attribute.attr_value().tag() {
        Tag::BmpString => {
            UTF_16BE.decode_without_bom_handling_and_without_replacement(bytes).map(String::from)
        }
        Tag::UniversalString => {
            let (chars, []) = bytes.as_chunks() else { return None };
            chars.iter().map(|code| char::from_u32(u32::from_be_bytes(*code))).collect()
        }
        // OpenSSL also reads this type as Latin-1.
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

/// Formats an encoded serial number in hexadecimal, without leading zeros.
pub(super) fn serial_text(bytes: &[u8]) -> String {
    let digits =
        bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]).skip_while(|digit| *digit == 0);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// Formats a time in seconds since 1970 as a date, such as `2026-12-01`.
#[must_use]
pub fn day(seconds: i64) -> String {
    let time = ASN1Time::from_timestamp(seconds);
    time.map_or_else(
        |_| "an out-of-range date".to_owned(),
        |time| time.to_datetime().date().to_string(),
    )
}
