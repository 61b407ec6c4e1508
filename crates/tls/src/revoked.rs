//! Revoked certificates, from certificate revocation lists (CRLs) or from the cluster.

use std::collections::{BTreeMap, BTreeSet};

use encoding_rs::UTF_8;
use kvstore_core::types::account::{certificate_id, comparable_issuer};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::oid_registry::OID_X509_EXT_ISSUER;
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use super::certificate::{Certificate, name_text, serial_text};

const BEGIN: &str = "-----BEGIN X509 CRL";

/// A set of revoked certificates.
#[derive(Debug, Default, PartialEq)]
pub struct Revoked {
    /// The serial numbers of each CA. Those under `None` are revoked for every CA.
    serials: BTreeMap<Option<String>, BTreeSet<String>>,
    /// The CAs whose lists were read, as those spell them.
    issuers: BTreeSet<String>,
    /// A hash that is equal for lists of the same certificates, and 0 for an empty one.
    pub(super) digest: u64,
}

impl Revoked {
    /// Returns the set of the certificates with these names of issuers and serial numbers.
    pub fn of<'a>(certificates: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut revoked = Self::default();
        for (issuer, serial) in certificates {
            revoked
                .serials
                .entry(Some(comparable_issuer(issuer)))
                .or_default()
                .insert(serial.to_owned());
        }
        revoked
    }

    /// Returns whether the certificate that `issuer` has given the number `serial` is revoked.
    pub fn contains(&self, issuer: &str, serial: &str) -> bool {
        self.serials.iter().any(|(ca, serials)| {
            serials.contains(serial)
                && ca.as_ref().is_none_or(|ca| *ca == comparable_issuer(issuer))
        })
    }

    /// Returns the issuer of a list that is neither one of the `known` certificates nor has issued
    /// one.
    pub(super) fn unknown_issuer(&self, known: &[&Certificate]) -> Option<&String> {
        let names = known.iter().flat_map(|it| [&it.subject_name, &it.issuer_name]);
        let names = BTreeSet::from_iter(names.map(|name| comparable_issuer(name)));
        self.issuers.iter().find(|issuer| !names.contains(&comparable_issuer(issuer)))
    }

    fn compute_digest(&self) -> u64 {
        let ids = self.serials.iter().flat_map(|(ca, serials)| {
            serials.iter().map(move |serial| certificate_id(ca.as_deref().unwrap_or(""), serial))
        });
        ids.fold(0, u64::wrapping_add)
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
        let issuer = (!is_indirect).then(|| name_text(list.issuer()));
        let serials = list.iter_revoked_certificates().map(|entry| serial_text(entry.raw_serial()));
        revoked
            .serials
            .entry(issuer.as_deref().map(comparable_issuer))
            .or_default()
            .extend(serials);
        revoked.issuers.extend(issuer);
    }
    revoked.digest = revoked.compute_digest();
    Ok(revoked)
}
