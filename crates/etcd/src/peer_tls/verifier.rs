//! Decides which certificates may belong to a member.

use std::sync::Arc;

use kvstore_net::tls::signers::Side;
use kvstore_net::tls::verifier::record;
use kvstore_net::tls::{ClientChain, Revoked};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use kv_gateway::server::tls::standard::{TrustedCas, is_valid_for};

/// The rules for a peer's certificate.
///
/// They apply in both directions. A dialled connection becomes a link like an accepted one, so a check of only the
/// accepted connections would keep no peer out.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerVerifier {
    /// Whether every certificate is accepted, because the members generate theirs.
    pub(super) accepts_any: bool,
    pub(super) cas: Arc<TrustedCas>,
    pub(super) revoked: Revoked,
    /// The allowed common names. An empty list allows all.
    pub(super) common_names: Vec<String>,
}

impl PeerVerifier {
    /// Verifies a peer's certificate. `dialled` is the peer's host, or `None` on an accepted connection, which the
    /// node ties to a host later by dialling back.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        dialled: Option<&str>,
        now: UnixTime,
    ) -> Result<(), Error> {
        if self.accepts_any {
            return Ok(());
        }
        let side = if dialled.is_some() { Side::Server } else { Side::Client };
        self.cas.verify_and_explain(side, leaf, shown, now)?;
        let chain = ClientChain::read(&[std::slice::from_ref(leaf), shown].concat());
        let ClientChain { common_name, serials } = chain.ok_or(CertificateError::BadEncoding)?;
        let name = common_name.as_deref().unwrap_or_default();
        let why = if let Some(serial) = serials.iter().find(|serial| self.revoked.has(serial)) {
            format!("was revoked: --peer-crl-file lists the serial number {serial}")
        } else if !self.common_names.is_empty() && !self.common_names.iter().any(|allowed| allowed == name) {
            "has a common name that is not in --peer-cert-allowed-cn".to_owned()
        } else if let Some(host) = dialled.filter(|host| !is_valid_for(leaf, host)) {
            format!("is not valid for {host}: add the host of the peer URL to its alternative names")
        } else {
            return Ok(());
        };
        // This error becomes the alert `bad_certificate`, which refers the peer's operator to this member's log.
        record(Err(CertificateError::NotValidForName.into()), |_| {
            format!("the certificate of {name:?} {why}")
        })
    }
}

/// Implements the methods that both verifier traits of `rustls` declare.
macro_rules! verify_signatures {
    () => {
        verify_signatures!(verify_tls12_signature);
        verify_signatures!(verify_tls13_signature);

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.cas.supported_verify_schemes()
        }
    };
    ($method:ident) => {
        fn $method(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.cas.$method(message, certificate, signature)
        }
    };
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.cas.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, shown, None, now).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, shown, Some(&host.to_str()), now).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
mod tests {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    use super::*;

    const CA: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);

    /// Returns whether a changed certificate is accepted from a peer that dials, and from one that is dialled.
    fn accepted(rules: &PeerVerifier, change: impl FnOnce(&mut CertificateParams)) -> [bool; 2] {
        let mut ca = CertificateParams::default();
        ca.is_ca = CA;
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
        let mut peer = CertificateParams::new(["*.example.com".to_owned(), "::1".to_owned()]).unwrap();
        peer.distinguished_name.push(DnType::CommonName, "peer");
        change(&mut peer);
        let peer = peer.signed_by(&KeyPair::generate().unwrap(), &ca).unwrap();
        let rules = PeerVerifier {
            cas: Arc::new(
                TrustedCas::parse(ca.pem().as_bytes()).unwrap().with_allowed_hosts(vec!["::1".to_owned()]),
            ),
            ..rules.clone()
        };
        [None, Some("a.example.com")].map(|dialled| {
            let without_ca = PeerVerifier::default().verify(peer.der(), &[], dialled, UnixTime::now());
            assert!(without_ca.is_err());
            rules.verify(peer.der(), &[], dialled, UnixTime::now()).is_ok()
        })
    }

    #[test]
    fn dialled_peer_needs_a_current_server_certificate_for_its_host() {
        let rules = PeerVerifier::default();
        assert_eq!(accepted(&rules, |_| ()), [true, true]);
        assert_eq!(accepted(&rules, |peer| drop(peer.subject_alt_names.remove(0))), [true, false]);
        assert_eq!(
            accepted(&rules, |peer| peer.not_after = rcgen::date_time_ymd(2001, 1, 1)),
            [false, false]
        );
        for is_ca in [IsCa::NoCa, CA] {
            for (usage, expected) in [(ClientAuth, [true, false]), (ServerAuth, [false, true])] {
                let found =
                    accepted(&rules, |peer| (peer.is_ca, peer.extended_key_usages) = (is_ca, vec![usage]));
                assert_eq!(found, expected, "{is_ca:?}");
            }
        }
    }

    #[test]
    fn names_and_revocations_apply_in_both_directions() {
        let without_allowed_host =
            accepted(&PeerVerifier::default(), |peer| peer.subject_alt_names.truncate(1));
        assert_eq!(without_allowed_host, [false, false]);
        let list = |name: &str| vec!["other".to_owned(), name.to_owned()];
        let revoked = |line| Revoked::parse(line).unwrap();
        for (rules, expected) in [
            (PeerVerifier { common_names: list("peer"), ..Default::default() }, true),
            (PeerVerifier { common_names: list("peers"), ..Default::default() }, false),
            (PeerVerifier { revoked: revoked("1235\n"), ..Default::default() }, true),
            (PeerVerifier { revoked: revoked("1234\n"), ..Default::default() }, false),
        ] {
            assert_eq!(
                accepted(&rules, |peer| peer.serial_number = Some(0x1234.into())),
                [expected; 2],
                "{rules:?}"
            );
        }
    }
}
