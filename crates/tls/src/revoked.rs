//! Certificate revocation lists (CRLs).

use std::collections::{BTreeMap, BTreeSet};

use encoding_rs::UTF_8;
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::oid_registry::OID_X509_EXT_ISSUER;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Name};

use super::certificate::{serial_text, text_of};

const BEGIN: &str = "-----BEGIN X509 CRL";

/// The name of a CA. Two names are equal if they differ only in their string types, case or spacing,
/// because a CA need not spell its name alike in its certificates and its lists (RFC 5280, 7.1).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct IssuerName(Vec<String>);

impl IssuerName {
    pub(super) fn new(name: &X509Name<'_>) -> Self {
        let parts = name.iter_attributes().map(|part| {
            let text = text_of(part).unwrap_or_default().to_lowercase();
            format!("{}={}", part.attr_type(), String::from_iter(text.split_whitespace()))
        });
        Self(parts.collect())
    }
}

/// The revoked serial numbers of each CA. Those under `None` are revoked for every CA.
#[derive(Debug, Default)]
pub(super) struct Revoked(BTreeMap<Option<IssuerName>, BTreeSet<String>>);

impl Revoked {
    /// Returns whether the certificate that `issuer` has given the number `serial` is revoked.
    pub(super) fn contains(&self, issuer: &IssuerName, serial: &str) -> bool {
        self.0.iter().any(|(ca, serials)| {
            ca.as_ref().is_none_or(|ca| ca == issuer) && serials.contains(serial)
        })
    }
}

/// Reads one CRL in DER format, or any number of them in PEM format. The operator supplies the file,
/// so its signatures and dates are not checked.
///
/// # Errors
/// Returns the reason if the file has no list, or a damaged one.
pub(super) fn read(bytes: &[u8]) -> Result<Revoked, &'static str> {
    const DAMAGED: &str = "it is not a complete certificate revocation list in PEM or DER format";
    let (text, ..) = UTF_8.decode(bytes);
    // Decode each block separately, because `rustls` skips one that does not start a line.
    let decode =
        |block| CertificateRevocationListDer::from_pem_slice(format!("{BEGIN}{block}").as_bytes());
    let lists: Result<Vec<_>, _> = text.split(BEGIN).skip(1).map(decode).collect();
    let mut lists = lists.map_err(|_| DAMAGED)?;
    if lists.is_empty() {
        lists.push(CertificateRevocationListDer::from(bytes));
    }
    let mut revoked = Revoked::default();
    for der in &lists {
        let Ok(([], list)) = CertificateRevocationList::from_der(der) else { return Err(DAMAGED) };
        // An indirect list names other CAs in its entries. Applying it to every CA errs on the safe
        // side.
        let mut extensions = list.iter_revoked_certificates().flat_map(|entry| entry.extensions());
        let is_indirect = extensions.any(|extension| extension.oid == OID_X509_EXT_ISSUER);
        let issuer = (!is_indirect).then(|| IssuerName::new(list.issuer()));
        let serials = list.iter_revoked_certificates().map(|entry| serial_text(entry.raw_serial()));
        revoked.0.entry(issuer).or_default().extend(serials);
    }
    Ok(revoked)
}
