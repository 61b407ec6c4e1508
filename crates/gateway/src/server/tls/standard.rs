//! TLS for a gateway whose certificates come from any tool, and so hold no kvstore identity.
//!
//! Such certificates were usually made for a Go server, so the rules for a client's certificate are those of Go's
//! `crypto/x509`. `rustls` verifies the chain, except in the three cases that [`TrustedCas`] lists.

use std::sync::Arc;

use kvstore_net::tls::certificate::{CertificateKind, check_intermediate, may_connect, may_serve, parse};
use kvstore_net::tls::chain::ChainCertificate;
use kvstore_net::tls::rejection::{self, seconds};
use kvstore_net::tls::signers::{self, Side};
use kvstore_net::tls::verifier::{self, record};
use kvstore_net::tls::{NOTICE_SECONDS, Revoked, day, gateway_config, pem, provider, unix_now};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoClientAuth, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ExtendedKeyPurpose, RootCertStore,
    ServerConfig, SignatureScheme,
};
use x509_parser::error::X509Error;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{X509Certificate, X509Version};

/// A server's private key, and the certificates that it presents.
#[derive(Debug)]
pub struct ServerCertificate {
    /// The key and the certificates, as `rustls` takes them.
    pub key: Arc<CertifiedKey>,
    first_to_expire: ChainCertificate,
}

impl ServerCertificate {
    /// Parses two PEM files, which may be the same: the server's certificate followed by any intermediate CAs, and
    /// its key in the format PKCS #1, PKCS #8 or SEC 1.
    ///
    /// # Errors
    /// Returns the reason if a file is damaged, the key does not match or has an unsupported type, or the
    /// certificate is not a server's or is not valid at `now`, in seconds since 1970.
    pub fn parse(certificates: &[u8], key: &[u8], now: i64) -> Result<Self, String> {
        Self::parse_for(Side::Server, certificates, key, now)
    }

    /// Like [`Self::parse`], but with `Side::Client` for the certificate with which a server dials its peers.
    pub fn parse_for(side: Side, certificates: &[u8], key: &[u8], now: i64) -> Result<Self, String> {
        let chain = read_certificates(certificates).map_err(|why| format!("the certificate file: {why}"))?;
        let keys = pem::parse(key).map_err(|error| format!("the key file: {error}"))?.keys;
        let key = keys.first().ok_or("the key file has no private key in PEM format")?;
        // Some tools write the wrong label, so detect the format from the key itself.
        let key = PrivateKeyDer::try_from(key.secret_der().to_vec()).ok();
        let key = key.and_then(|key| provider().key_provider.load_private_key(key).ok()).ok_or(
            "the private key is damaged or its type is not supported: use P-256, P-384, Ed25519, or RSA with 2048 \
             to 4096 bits",
        )?;
        let leaf = &chain[0];
        // The check in `rustls` cannot read X.509 version 1.
        let is_match = |public: &[u8]| parse(&leaf.der).is_ok_and(|parsed| parsed.public_key().raw == public);
        if !key.public_key().is_some_and(|public| is_match(&public)) {
            return Err(format!("the private key does not match {leaf}, which is the first in its file"));
        }
        if !is_usable_by(side, &leaf.der) {
            let role = role(side);
            return Err(format!("{leaf} is not a {role}'s: its extended key usage lacks {role}Auth"));
        }
        if let Some(why) = leaf.validity_error(now) {
            return Err(format!("{leaf} {why}"));
        }
        let first_to_expire = chain.iter().min_by_key(|one| one.expires).unwrap_or(leaf).clone();
        let chain = chain.into_iter().map(|certificate| certificate.der).collect();
        Ok(Self { key: Arc::new(CertifiedKey::new(chain, key)), first_to_expire })
    }

    /// Generates a key, and a certificate for `hosts` that no CA has signed. It encrypts, but identifies nothing.
    ///
    /// # Errors
    /// Fails if a host is not ASCII.
    pub fn self_signed(hosts: Vec<String>) -> anyhow::Result<Self> {
        let rcgen::CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(hosts)?;
        Self::parse(cert.pem().as_bytes(), signing_key.serialize_pem().as_bytes(), unix_now())
            .map_err(anyhow::Error::msg)
    }

    /// Describes the presented certificate that expires first, and returns that time in seconds since 1970.
    pub fn expiry(&self) -> (String, i64) {
        (self.first_to_expire.to_string(), self.first_to_expire.expires)
    }
}

/// Logs the certificates that expire within 30 days. Each item is a description and a time in seconds since 1970.
pub fn warn_of_expiry(expiries: impl Iterator<Item = (String, i64)>) {
    let now = unix_now();
    for (name, at) in expiries {
        if at.saturating_sub(now) < NOTICE_SECONDS {
            let verb = if at > now { "is valid until" } else { "expired on" };
            log::warn!("{name} {verb} {}: replace it with a renewed one", day(at));
        }
    }
}

/// Returns whether the extended key usage of a certificate, if it has one, allows `side`.
fn is_usable_by(side: Side, der: &[u8]) -> bool {
    match side {
        Side::Client => may_connect(der),
        Side::Server => may_serve(der),
    }
}

fn role(side: Side) -> &'static str {
    match side {
        Side::Client => "client",
        Side::Server => "server",
    }
}

/// Returns whether an alternative name in `certificate` matches `host`, which is a DNS name or an IP address.
pub fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let name = ServerName::try_from(host.trim_matches(['[', ']'])).ok();
    let certificate = ParsedCertificate::try_from(certificate).ok();
    certificate.zip(name).is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
}

/// Returns the certificates in a PEM file, of which there is at least one.
fn read_certificates(text: &[u8]) -> Result<Vec<ChainCertificate>, String> {
    let blocks = pem::parse(text).map_err(|error| error.to_string())?;
    if blocks.certificates.is_empty() {
        return Err("it has no certificate in PEM format".to_owned());
    }
    let read = |(number, der)| {
        ChainCertificate::read(der)
            .map_err(|_| format!("certificate {number} is damaged: copy the file again"))
    };
    (1..).zip(&blocks.certificates).map(read).collect()
}

/// Returns the configuration of a listener that presents `certificate`. With `cas`, every client must present a
/// certificate that they accept. Without, no client is asked for one.
pub fn server_config(certificate: &ServerCertificate, cas: Option<&Arc<TrustedCas>>) -> Arc<ServerConfig> {
    let clients = cas.map_or::<Arc<dyn ClientCertVerifier>, _>(Arc::new(NoClientAuth), |cas| cas.clone());
    gateway_config(clients, Arc::new(SingleCertAndKey::from(certificate.key.clone())), &super::PROTOCOLS)
}

/// The certificates that a server trusts to identify its clients or its peers. The default trusts none.
///
/// Like Go, and unlike `rustls`, it accepts:
/// - a certificate that is itself trusted, such as a self-signed one;
/// - an X.509 version 1 certificate, if a trusted CA has signed it directly;
/// - a CA's certificate, on the same condition.
///
/// Also like Go, it rejects the clients of a trusted certificate that is expired, is not a CA's, or is only for
/// servers, and it enforces each signer's key usage and path length.
#[derive(Debug, Default)]
pub struct TrustedCas {
    trusted: Vec<Trusted>,
    /// The names from which a client selects its certificate.
    subjects: Vec<DistinguishedName>,
    /// Unless this is empty, a client's certificate must be valid for one of these hosts.
    allowed_hosts: Vec<String>,
}

#[derive(Debug)]
struct Trusted {
    certificate: ChainCertificate,
    anchor: TrustAnchor<'static>,
}

impl Trusted {
    /// Returns whether the certificate may sign those of `side` while it is valid.
    fn may_sign(&self, side: Side) -> bool {
        let ca = &self.certificate;
        ca.kind != CertificateKind::Owner && ca.max_cas_below.is_some() && is_usable_by(side, &ca.der)
    }
}

impl TrustedCas {
    /// Parses a PEM file with one or more certificates.
    ///
    /// # Errors
    /// Returns the reason if the file has no certificate, or is damaged.
    pub fn parse(text: &[u8]) -> Result<Self, String> {
        let (mut store, mut trusted) = (RootCertStore::empty(), Vec::new());
        let certificates = read_certificates(text)?;
        for ca in &certificates {
            store.add(ca.der.clone()).map_err(|error| format!("cannot use {ca}: {error}"))?;
        }
        let subjects = store.subjects();
        for (certificate, anchor) in certificates.into_iter().zip(store.roots) {
            trusted.push(Trusted { certificate, anchor });
        }
        Ok(Self { trusted, subjects, allowed_hosts: Vec::new() })
    }

    /// Accepts only clients whose certificate is valid for one of `allowed_hosts`, unless that list is empty.
    pub fn with_allowed_hosts(self, allowed_hosts: Vec<String>) -> Self {
        Self { allowed_hosts, ..self }
    }

    /// Describes each trusted certificate, and returns when it expires, in seconds since 1970. Skips a certificate
    /// if a renewed one is also trusted.
    pub fn expiries(&self) -> impl Iterator<Item = (String, i64)> {
        let is_renewed = |old: &Trusted| {
            self.trusted
                .iter()
                .any(|new| new.anchor == old.anchor && new.certificate.expires > old.certificate.expires)
        };
        let current = self.trusted.iter().filter(move |ca| !is_renewed(ca));
        current.map(|ca| (ca.certificate.to_string(), ca.certificate.expires))
    }

    /// Returns whether these CAs include all of `other`. A CA that was renewed with the same name and key counts
    /// as the same CA.
    pub fn trusts_all_of(&self, other: &Self) -> bool {
        let is_kept = |old: &Trusted| {
            self.trusted.iter().any(|new| {
                new.anchor == old.anchor
                    && [Side::Client, Side::Server]
                        .iter()
                        .all(|side| new.may_sign(*side) == old.may_sign(*side))
                    && new.certificate.max_cas_below >= old.certificate.max_cas_below
            })
        };
        other.trusted.iter().all(is_kept)
    }

    /// Verifies the chain that `side` has presented, and records the reason for a rejection. It does not compare a
    /// server's certificate with the dialled host.
    pub fn verify_and_explain(
        &self,
        side: Side,
        leaf: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let hosts = &self.allowed_hosts;
        if !hosts.is_empty() && !hosts.iter().any(|host| is_valid_for(leaf, host)) {
            let why = format!("the certificate is not valid for an allowed host ({})", hosts.join(", "));
            return record(Err(CertificateError::NotValidForName.into()), |_| why);
        }
        record(self.verify(side, leaf, shown, now), |error| {
            let is_unknown = *error == CertificateError::UnknownIssuer;
            let of_issuer =
                is_unknown.then(|| self.explain_issuer(side, leaf, shown, seconds(now))).flatten();
            of_issuer.unwrap_or_else(|| rejection::explain(error, leaf, shown, &[]))
        })
    }

    fn verify(
        &self,
        side: Side,
        der: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let between = check_intermediate(shown, &Revoked::default()).map_err(verifier::rejection)?;
        let leaf = parse(der).map_err(verifier::rejection)?;
        let cas = self.trusted.iter();
        let cas = cas.filter(|ca| ca.may_sign(side) && ca.certificate.validity_error(seconds(now)).is_none());
        // `ParsedCertificate` rejects unknown critical extensions. Version 1 has no extensions.
        let is_irregular =
            leaf.version() == X509Version::V1 || leaf.is_ca() && ParsedCertificate::try_from(der).is_ok();
        if self.trusted.iter().any(|trusted| trusted.certificate.der == *der) {
            return Ok(check_period_and_usage(side, der, &leaf, now)?);
        }
        if is_irregular {
            match check_issuer(der, &leaf, cas.clone()) {
                // `rustls` rejects this chain too, and its error says which certificate to replace.
                Err(CertificateError::UnknownIssuer) if !between.is_empty() => {}
                result => return Ok(result.and_then(|()| check_period_and_usage(side, der, &leaf, now))?),
            }
        }
        let roots = Arc::<RootCertStore>::new(cas.clone().map(|ca| ca.anchor.clone()).collect());
        if let Side::Server = side {
            let algorithms = provider().signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&der.try_into()?, &roots, between, now, algorithms)?;
        } else {
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
            // Building fails only if there is no CA.
            verifier.map_err(|_| CertificateError::UnknownIssuer)?.verify_client_cert(der, between, now)?;
        }
        signers::check(side, der, between, cas.map(|ca| &ca.certificate), now)
    }

    /// Explains why the chain from `leaf` has no trusted issuer, if that issuer is in the file but cannot sign.
    fn explain_issuer(
        &self,
        side: Side,
        leaf: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        now: i64,
    ) -> Option<String> {
        let chain = [leaf].into_iter().chain(shown).map(|der| ChainCertificate::read(der).ok());
        let chain = chain.collect::<Option<Vec<_>>>()?;
        let issuers =
            self.trusted.iter().filter(|ca| chain.iter().any(|one| one.issuer == ca.certificate.subject));
        let reasons = issuers.map(|issuer| {
            let (ca, role) = (&issuer.certificate, role(side));
            let why = match issuer.may_sign(side) {
                true => ca.validity_error(now)?,
                false => {
                    format!("cannot sign for {role}s: it needs CA:TRUE, and keyCertSign and {role}Auth if it lists usages")
                }
            };
            Some(format!("{} depends on {ca}, which {why}", chain[0]))
        });
        reasons.collect::<Option<Vec<_>>>()?.pop()
    }
}

/// Checks that one of `cas` has signed `leaf`. Skips a CA with name constraints, which only `rustls` can check.
fn check_issuer<'a>(
    der: &CertificateDer<'_>,
    leaf: &X509Certificate<'_>,
    cas: impl Iterator<Item = &'a Trusted>,
) -> Result<(), CertificateError> {
    // `x509_parser` accepts SHA-1, which is forgeable.
    let is_sha1 = [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&leaf.signature_algorithm.algorithm);
    let issuer = ChainCertificate::read(der).map_err(verifier::rejection)?.issuer;
    let cas = cas.filter(|ca| ca.certificate.subject == issuer && ca.anchor.name_constraints.is_none());
    let mut error = CertificateError::UnknownIssuer;
    for ca in cas.filter_map(|ca| parse(&ca.certificate.der).ok()) {
        match leaf.verify_signature(Some(ca.public_key())) {
            Ok(()) if !is_sha1 => return Ok(()),
            Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm) => {
                let (signature_algorithm_id, supported_algorithms) = Default::default();
                error = CertificateError::UnsupportedSignatureAlgorithmContext {
                    signature_algorithm_id,
                    supported_algorithms,
                };
            }
            Err(_) => {}
        }
    }
    Err(error)
}

fn check_period_and_usage(
    side: Side,
    der: &[u8],
    leaf: &X509Certificate<'_>,
    time: UnixTime,
) -> Result<(), CertificateError> {
    let unix = |seconds: i64| {
        UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds.max(0).cast_unsigned()))
    };
    let (not_before, not_after) =
        (unix(leaf.validity().not_before.timestamp()), unix(leaf.validity().not_after.timestamp()));
    if time < not_before {
        Err(CertificateError::NotValidYetContext { time, not_before })
    } else if time > not_after {
        Err(CertificateError::ExpiredContext { time, not_after })
    } else if !is_usable_by(side, der) {
        let required = match side {
            Side::Client => ExtendedKeyPurpose::ClientAuth,
            Side::Server => ExtendedKeyPurpose::ServerAuth,
        };
        Err(CertificateError::InvalidPurposeContext { required, presented: Vec::new() })
    } else {
        Ok(())
    }
}

impl ClientCertVerifier for TrustedCas {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_and_explain(Side::Client, leaf, shown, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let supported = &provider().signature_verification_algorithms;
        let parsed = parse(certificate).map_err(verifier::rejection)?;
        let result = if parsed.version() == X509Version::V1 {
            // `rustls` cannot read the certificate, and takes a bare key only in TLS 1.3.
            let key = &parsed.public_key().subject_public_key.data;
            let schemes = supported.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
            let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
            match algorithms.any(|one| one.verify_signature(key, message, signature.signature()).is_ok()) {
                true => Ok(HandshakeSignatureValid::assertion()),
                false => Err(CertificateError::BadSignature.into()),
            }
        } else {
            crypto::verify_tls12_signature(message, certificate, signature, supported)
        };
        record(result, |error| rejection::explain_signature(error, certificate))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let supported = &provider().signature_verification_algorithms;
        let parsed = parse(certificate).map_err(verifier::rejection)?;
        let key = parsed.public_key().raw.into();
        let result = crypto::verify_tls13_signature_with_raw_key(message, &key, signature, supported);
        record(result, |error| rejection::explain_signature(error, certificate))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CustomExtension, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    const CA: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);
    /// The start of 2040, in seconds since 1970.
    const YEAR_2040: i64 = 2_208_988_800;

    /// Returns a self-signed certificate that expires at the start of `year`. All have the same name.
    fn certificate(key: &KeyPair, is_ca: IsCa, year: i32) -> String {
        let mut parameters = CertificateParams::default();
        (parameters.is_ca, parameters.not_after) = (is_ca, rcgen::date_time_ymd(year, 1, 1));
        parameters.self_signed(key).unwrap().pem()
    }

    fn at(seconds: i64) -> UnixTime {
        UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds.cast_unsigned()))
    }

    fn cas(certificates: &[&str]) -> TrustedCas {
        TrustedCas::parse(certificates.concat().as_bytes()).unwrap()
    }

    #[test]
    fn expiry_is_that_of_the_first_in_a_chain_and_of_each_ca_that_was_not_renewed() {
        let [key, other] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let [old, renewed, unrelated] =
            [(&key, 2030), (&key, 2040), (&other, 2050)].map(|(key, year)| certificate(key, CA, year));
        let trusted = cas(&[&old, &renewed, &unrelated]);
        assert_eq!(trusted.root_hint_subjects().len(), 3);
        let expiries = Vec::from_iter(trusted.expiries());
        assert_eq!((expiries.len(), expiries[0].1), (2, YEAR_2040));

        let chain = certificate(&other, IsCa::NoCa, 2050) + &renewed;
        let server = ServerCertificate::parse(chain.as_bytes(), other.serialize_pem().as_bytes(), YEAR_2040);
        assert_eq!(server.unwrap().expiry(), expiries[0]);
    }

    #[test]
    fn renewed_ca_is_the_same_unless_it_has_another_key_or_may_sign_less() {
        let [key, other] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let shortened = IsCa::Ca(BasicConstraints::Constrained(0));
        let old = cas(&[&certificate(&key, CA, 2030)]);
        for (key, is_ca, expected) in
            [(&key, CA, true), (&other, CA, false), (&key, shortened, false), (&key, IsCa::NoCa, false)]
        {
            assert_eq!(cas(&[&certificate(key, is_ca, 2040)]).trusts_all_of(&old), expected, "{is_ca:?}");
        }
    }

    #[test]
    fn certificate_of_a_ca_is_rejected_as_a_client_if_it_has_an_unknown_critical_extension() {
        let [key, client_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let trusted = cas(&[&certificate(&key, CA, 2050)]);
        let issuer = Issuer::new(CertificateParams::default(), key);
        for is_critical in [false, true] {
            let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
            extension.set_criticality(is_critical);
            let mut client = CertificateParams::default();
            client.distinguished_name.push(DnType::CommonName, "client");
            (client.is_ca, client.custom_extensions) = (CA, vec![extension]);
            let client = client.signed_by(&client_key, &issuer).unwrap();
            assert_eq!(trusted.verify(Side::Client, client.der(), &[], at(YEAR_2040)).is_err(), is_critical);
        }
    }

    #[test]
    fn trusted_certificate_is_accepted_from_its_first_second_to_its_last() {
        let trusted = cas(&[&certificate(&KeyPair::generate().unwrap(), IsCa::NoCa, 2040)]);
        let der = &trusted.trusted[0].certificate.der;
        let first = parse(der).unwrap().validity().not_before.timestamp();
        for (now, expected) in [(first - 1, false), (first, true), (YEAR_2040, true), (YEAR_2040 + 1, false)]
        {
            assert_eq!(trusted.verify(Side::Client, der, &[], at(now)).is_ok(), expected, "{now}");
        }
    }
}
