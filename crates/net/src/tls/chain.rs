//! Builds certificate chains, finds the certificate that expires first, and describes certificates for error
//! messages.
//!
//! This module does not decide whether a peer is accepted. `rustls` does that, in the `verifier` module.

use std::fmt;

use kvstore_core::types::identity::Principal;
use rustls::pki_types::CertificateDer;
use x509_parser::error::X509Error;

use super::certificate::{Certificate, CertificateError, CertificateKind, day, max_cas_below, parse};

/// The most characters of a subject or issuer name that an error message quotes. The limit is needed because
/// an unauthenticated peer can send names of any length.
const MAX_NAME_CHARS: usize = 120;

/// The certificate of a node, a user or a CA. `Display` describes it for error messages, for example as "the
/// certificate of node 2".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainCertificate {
    /// The encoded certificate.
    pub der: CertificateDer<'static>,
    /// Whether the certificate belongs to a CA.
    pub kind: CertificateKind,
    /// The node or user that the certificate identifies, or `None` if it has no kvstore identity.
    pub(super) owner: Option<Principal>,
    /// The name of the certificate's subject.
    pub subject: String,
    /// The name of the CA that signed the certificate.
    pub issuer: String,
    pub(super) serial: String,
    /// The start of the validity period, in seconds since 1970.
    pub(super) begins: i64,
    /// The end of the validity period, in seconds since 1970.
    pub expires: i64,
    /// For a CA, how many further CAs may follow it in a chain, or `None` if it may not sign certificates.
    pub max_cas_below: Option<usize>,
}

impl ChainCertificate {
    /// Parses `der`, and fails if it is not an X.509 certificate.
    pub fn read(der: &CertificateDer<'_>) -> Result<Self, CertificateError> {
        let (parsed, (kind, serial)) = (parse(der)?, CertificateKind::of(der)?);
        let shorten = |name: String| name.chars().take(MAX_NAME_CHARS).collect();
        Ok(Self {
            der: der.clone().into_owned(),
            kind,
            owner: Certificate::read(der).ok().map(|certificate| certificate.identity.who().clone()),
            subject: shorten(parsed.subject().to_string()),
            issuer: shorten(parsed.issuer().to_string()),
            serial: shorten(serial),
            begins: parsed.validity().not_before.timestamp(),
            expires: parsed.validity().not_after.timestamp(),
            max_cas_below: max_cas_below(&parsed),
        })
    }

    /// Returns whether `ca` issued this certificate. Checks the signature as well as the issuer name, because
    /// a new CA often reuses the name of the old one.
    fn is_issued_by(&self, ca: &Self) -> bool {
        let verify =
            || Some(parse(&self.der).ok()?.verify_signature(Some(parse(&ca.der).ok()?.public_key())));
        self.issuer == ca.subject
            && matches!(verify(), Some(Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm)))
    }

    /// Returns why this certificate is not valid at `now` (seconds since 1970) and how to fix that, or `None`
    /// if it is valid.
    pub fn validity_error(&self, now: i64) -> Option<String> {
        if now > self.expires {
            return Some(format!("expired on {}; {}", day(self.expires), self.renewal_hint()));
        }
        (now < self.begins).then(|| format!("is not valid before {}: check the clocks", day(self.begins)))
    }

    pub(super) fn renewal_hint(&self) -> String {
        match (self.kind, &self.owner) {
            (CertificateKind::Owner, Some(Principal::Node(id))) => {
                format!("renew it with `kvstore certs renew node-{id}`")
            }
            (CertificateKind::Owner, Some(Principal::User { name, .. })) => {
                format!("renew it with `kvstore certs renew {name}`")
            }
            _ => "replace it with a renewed one".to_owned(),
        }
    }
}

impl fmt::Display for ChainCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { subject, serial, .. } = self;
        match (self.kind, &self.owner) {
            (CertificateKind::Owner, Some(Principal::Node(id))) => write!(f, "the certificate of node {id}"),
            (CertificateKind::Owner, Some(Principal::User { name, .. })) => {
                write!(f, "the certificate of {name:?}")
            }
            (CertificateKind::Owner, None) => write!(f, "the certificate {subject:?} (serial {serial})"),
            (CertificateKind::Intermediate, _) => {
                write!(f, "the intermediate CA {subject:?} (serial {serial})")
            }
            (CertificateKind::Root, _) => write!(f, "the CA {subject:?} (serial {serial})"),
        }
    }
}

/// Describes `certificate` for an error message. `certificate` is either `leaf` or one of the CAs in the
/// chain of `leaf`.
pub(super) fn name_in_chain(certificate: &ChainCertificate, leaf: &ChainCertificate) -> String {
    if certificate == leaf { leaf.to_string() } else { format!("{certificate} in the chain of {leaf}") }
}

/// This node's or user's certificate and the CAs that issued it, as far as the local files contain them.
///
/// Invariant: `path` starts with the local certificate, each later element issued the one before it, and
/// `1 <= verified <= path.len()`.
#[derive(Debug)]
pub(super) struct Chain {
    path: Vec<ChainCertificate>,
    /// The number of certificates in `path` before the first trusted CA. Peers check the validity periods of
    /// only these certificates, because a trusted CA is accepted even if it has expired.
    verified: usize,
    /// The intermediate CAs to present in a handshake, since the peer may trust only the root.
    pub(super) intermediates: Vec<CertificateDer<'static>>,
}

impl Chain {
    /// Finds the issuers of `leaf` among the `trusted` and `untrusted` CAs.
    pub(super) fn build(
        leaf: ChainCertificate,
        trusted: &[ChainCertificate],
        untrusted: &[ChainCertificate],
    ) -> Self {
        // Collect every possible issuer, because a renewed or cross-signed CA has several certificates. The
        // handshake presents all the intermediate ones, so that the peer can find a path to a CA that it
        // trusts.
        let (mut found, mut next) = (vec![&leaf], 0);
        while let Some(&child) = found.get(next) {
            for ca in untrusted.iter().chain(trusted) {
                if child.kind != CertificateKind::Root && !found.contains(&ca) && child.is_issued_by(ca) {
                    found.push(ca);
                }
            }
            next += 1;
        }
        let mut path = vec![leaf.clone()];
        while let Some(child) = path.last().filter(|child| child.kind != CertificateKind::Root) {
            let issuers = found[1..].iter().filter(|ca| !path.contains(ca) && child.is_issued_by(ca));
            let Some(&issuer) = issuers.max_by_key(|ca| (trusted.contains(ca), ca.expires)) else { break };
            path.push(issuer.clone());
        }
        let verified = path.iter().position(|ca| trusted.contains(ca)).unwrap_or(path.len());
        let intermediates =
            found.iter().filter(|ca| ca.kind == CertificateKind::Intermediate).map(|ca| ca.der.clone());
        Self { path, verified, intermediates: intermediates.collect() }
    }

    pub(super) fn leaf(&self) -> &ChainCertificate {
        &self.path[0]
    }

    pub(super) fn contains(&self, certificate: &ChainCertificate) -> bool {
        self.path.contains(certificate)
    }

    /// Returns the certificate that expires first, CAs included.
    pub(super) fn first_to_expire(&self) -> &ChainCertificate {
        self.path.iter().min_by_key(|certificate| certificate.expires).unwrap_or(self.leaf())
    }

    /// Returns the last second at which a peer that trusts the same CAs accepts this chain.
    pub(super) fn accepted_until(&self) -> i64 {
        self.path[..self.verified].iter().map(|certificate| certificate.expires).fold(i64::MAX, i64::min)
    }

    /// Returns an error message if a certificate below the first trusted CA is expired or not valid yet at
    /// `now`. Peers that trust the same CAs then reject this chain.
    pub(super) fn validity_error(&self, now: i64) -> Option<String> {
        self.path[..self.verified].iter().find_map(|certificate| self.explain_validity(certificate, now))
    }

    /// Returns the likely cause of a peer's "certificate expired" alert. The alert does not say which
    /// certificate is at fault, and is also sent for one that is not valid yet.
    pub(super) fn explain_expiry_alert(&self, now: i64) -> String {
        // Check all intermediate CAs, even locally trusted ones. A peer that trusts only the root checks
        // their validity periods too.
        let checked = || self.path.iter().filter(|certificate| certificate.kind != CertificateKind::Root);
        checked().find_map(|certificate| self.explain_validity(certificate, now)).unwrap_or_else(|| {
            let first = checked().min_by_key(|certificate| certificate.expires).unwrap_or(self.leaf());
            let (name, until) = (name_in_chain(first, self.leaf()), day(first.expires));
            format!(
                "by the local clock, {name} is valid until {until}: check the clocks, or {}",
                first.renewal_hint()
            )
        })
    }

    fn explain_validity(&self, certificate: &ChainCertificate, now: i64) -> Option<String> {
        certificate
            .validity_error(now)
            .map(|why| format!("{} {why}", name_in_chain(certificate, self.leaf())))
    }
}
