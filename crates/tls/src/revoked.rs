//! Certificate revocation lists (CRLs).

use std::collections::BTreeSet;

use encoding_rs::UTF_8;
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use super::certificate::serial_text;

const BEGIN: &str = "-----BEGIN X509 CRL";

/// Returns the serial numbers in one CRL in DER format, or in any number of them in PEM format. The
/// operator supplies the file, so its issuer, signature and dates are not checked.
///
/// # Errors
/// Returns the reason if the file has no list, or a damaged one.
pub(super) fn read_serials(bytes: &[u8]) -> Result<BTreeSet<String>, &'static str> {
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
    let mut serials = BTreeSet::new();
    for der in &lists {
        let Ok(([], list)) = CertificateRevocationList::from_der(der) else { return Err(DAMAGED) };
        serials
            .extend(list.iter_revoked_certificates().map(|entry| serial_text(entry.raw_serial())));
    }
    Ok(serials)
}
