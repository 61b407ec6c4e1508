//! Certificate revocation lists (CRLs).

use std::collections::BTreeSet;

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use super::certificate::serial_text;
use super::pem;

/// Returns the serial numbers in one CRL in DER format, or in any number of them in PEM format. The
/// operator supplies the file, so its issuer, signature and dates are not checked.
///
/// # Errors
/// Returns the reason if the file has no list, or a damaged one.
pub(super) fn read_serials(bytes: &[u8]) -> Result<BTreeSet<String>, &'static str> {
    const DAMAGED: &str = "it is not a complete certificate revocation list in PEM or DER format";
    let text = pem::decode_text(bytes);
    let count = text.matches("-----BEGIN X509 CRL").count();
    let lists: Vec<_> = match count {
        0 => vec![CertificateRevocationListDer::from(bytes)],
        _ => CertificateRevocationListDer::pem_slice_iter(text.as_bytes()).flatten().collect(),
    };
    if lists.len() < count {
        return Err(DAMAGED);
    }
    let mut serials = BTreeSet::new();
    for der in &lists {
        let Ok(([], list)) = CertificateRevocationList::from_der(der) else { return Err(DAMAGED) };
        serials
            .extend(list.iter_revoked_certificates().map(|entry| serial_text(entry.raw_serial())));
    }
    Ok(serials)
}
