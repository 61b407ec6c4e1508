//! Enforces two limits on signing that `rustls` ignores: a signer's key usage, and a trusted CA's path length.
//!
//! Without them, the holder of a certificate that was issued with `CA:TRUE` by mistake could sign one for any name.

use std::sync::Arc;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{Error, RootCertStore};

use super::certificate::{CertificateError, MAX_INTERMEDIATES, max_cas_below, parse};
use super::chain::ChainCertificate;
use super::credential::provider;
use super::verifier::rejection;

/// The side of a connection that a certificate identifies.
#[derive(Clone, Copy)]
pub enum Side {
    /// The side that dialled.
    Client,
    /// The side that accepted the connection.
    Server,
}

/// Checks a chain that `rustls` has accepted with the CAs in `trusted`.
///
/// `rustls` does not say which path it found. So if a limit could apply, this verifies the chain again with each
/// selection of the certificates that may sign, against only the CAs that allow a path of that length.
pub fn check<'a>(
    side: Side,
    leaf: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
    trusted: impl Iterator<Item = &'a ChainCertificate> + Clone,
    now: UnixTime,
) -> Result<(), Error> {
    let may_sign = |der: &&CertificateDer<'_>| parse(der).is_ok_and(|ca| max_cas_below(&ca).is_some());
    let signers: Vec<_> = between.iter().filter(may_sign).cloned().collect();
    if signers.len() == between.len() && trusted.clone().all(|ca| ca.max_cas_below >= Some(between.len())) {
        return Ok(());
    }
    const { assert!(MAX_INTERMEDIATES == 2, "with more, the selections below are incomplete") };
    let mut selections = [&signers[..0]].into_iter().chain(signers.windows(1)).chain(signers.windows(2));
    let is_allowed = selections.any(|selection| {
        let mut roots = RootCertStore::empty();
        let cas = trusted.clone().filter(|ca| ca.max_cas_below >= Some(selection.len()));
        roots.add_parsable_certificates(cas.map(|ca| ca.der.clone()));
        has_path(side, leaf, selection, roots, now)
    });
    if is_allowed { Ok(()) } else { Err(rejection(CertificateError::Signer).into()) }
}

fn has_path(
    side: Side,
    leaf: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
    roots: RootCertStore,
    now: UnixTime,
) -> bool {
    match side {
        Side::Client => WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider())
            .build()
            .is_ok_and(|verifier| verifier.verify_client_cert(leaf, between, now).is_ok()),
        Side::Server => ParsedCertificate::try_from(leaf).is_ok_and(|leaf| {
            let algorithms = provider().signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&leaf, &roots, between, now, algorithms).is_ok()
        }),
    }
}
