//! A cluster's certificate authority (CA), which signs the certificates of its nodes and users.

use std::time::{Duration, SystemTime};

use anyhow::Context;
use kvstore_core::types::identity::{Identity, Principal};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
};
use x509_parser::pem::Pem;

use super::DAY;
use super::issued::name_of;

/// The lifetime of node and CA certificates: ten years. A shorter lifetime would add little security, and
/// expired node certificates are a common cause of outages.
pub(super) const LONG_LIFE: Duration = Duration::from_secs(3650 * 24 * 60 * 60);
/// The DNS name in every node certificate and in no user certificate. Anything that dials a node verifies
/// this name, whatever the node's address is.
pub(super) const NODE_NAME: &str = "node.kvstore";

/// The CA's key and certificate, which are used to issue all other certificates of a cluster.
pub(super) struct ClusterCa {
    cluster: String,
    issuer: Issuer<'static, KeyPair>,
    /// The CA's self-signed certificate, in PEM format.
    certificate: String,
    serial: String,
    /// When the CA's certificate expires, in seconds since the Unix epoch.
    expires: i64,
}

/// A newly issued certificate.
pub(super) struct NewCertificate {
    /// The contents of the credential file: the private key, the certificate, and the CA's certificate.
    pub(super) file: String,
    pub(super) certificate: String,
}

impl ClusterCa {
    /// Creates a CA with a new key for the named cluster.
    pub(super) fn new(cluster: &str) -> anyhow::Result<Self> {
        Self::sign_itself(cluster, new_key()?)
    }

    /// Returns a CA with the same key and a new certificate that expires later.
    pub(super) fn renewed(self) -> anyhow::Result<Self> {
        let key = KeyPair::from_pem(&self.issuer.key().serialize_pem())?;
        Self::sign_itself(&self.cluster, key)
    }

    fn sign_itself(cluster: &str, key: KeyPair) -> anyhow::Result<Self> {
        let mut params = params("kvstore authority", cluster, LONG_LIFE);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?.pem();
        Self::read(&(key.serialize_pem() + &certificate))
    }

    /// Parses a CA from its private key and certificate in PEM format.
    pub(super) fn read(pem: &str) -> anyhow::Result<Self> {
        let key = KeyPair::from_pem(pem).context("its private key cannot be read")?;
        let parts = Pem::iter_from_buffer(pem.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let part =
            parts.iter().find(|part| part.label == "CERTIFICATE").context("it contains no certificate")?;
        let certificate = part.parse_x509()?;
        let organization = certificate.subject().iter_organization().next();
        let cluster = organization.context("its certificate has no cluster name")?;
        Ok(Self {
            cluster: cluster.as_str()?.to_owned(),
            serial: certificate.raw_serial_as_string().replace(':', ""),
            expires: certificate.validity().not_after.timestamp(),
            certificate: pem[pem.find("-----BEGIN CERTIFICATE").context("it contains no certificate")?..]
                .to_owned(),
            issuer: Issuer::from_ca_cert_der(&part.contents.as_slice().into(), key)?,
        })
    }

    /// Returns the CA's private key and certificate in PEM format.
    pub(super) fn pem(&self) -> String {
        self.issuer.key().serialize_pem() + &self.certificate
    }

    /// Returns the CA's certificate, without its key, in PEM format.
    pub(super) fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the name of the CA's cluster.
    pub(super) fn cluster(&self) -> &str {
        &self.cluster
    }

    pub(super) fn serial(&self) -> &str {
        &self.serial
    }

    pub(super) fn expires(&self) -> i64 {
        self.expires
    }

    /// Generates a key and issues a certificate for it that is valid for `life`. A user with `hosts` is a
    /// gateway, which may also act as a server under those names.
    ///
    /// The new certificate may outlive the CA's certificate. Nodes and `kv_client` trust the CA's key even
    /// after its certificate expires. For other tools, the CA's certificate can be renewed with the same key.
    pub(super) fn issue(
        &self,
        identity: &Identity,
        hosts: &[String],
        life: Duration,
    ) -> anyhow::Result<NewCertificate> {
        let mut params = params(&name_of(identity), &self.cluster, life);
        params.subject_alt_names.push(SanType::URI(identity.to_string().try_into()?));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        if matches!(identity.who(), Principal::Node(_)) {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            params.subject_alt_names.push(SanType::DnsName(NODE_NAME.try_into()?));
        } else if !hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        for host in hosts {
            params.subject_alt_names.push(match host.parse() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(host.as_str().try_into()?),
            });
        }
        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        let file = key.serialize_pem() + &certificate + &self.certificate;
        Ok(NewCertificate { file, certificate })
    }
}

/// Generates an ECDSA P-256 key. Every TLS client supports that curve, and it is cheap for a node to use.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Returns the parameters that all certificates share: validity, serial number and subject.
fn params(name: &str, cluster: &str, life: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    let now = SystemTime::now();
    // Start the validity one day early, to tolerate clock skew.
    (params.not_before, params.not_after) = ((now - DAY).into(), (now + life).into());
    // Fix the top two bits, so that the serial number is positive and always has the same length.
    let serial = rand::random::<u64>() >> 2 | 1 << 62;
    params.serial_number = Some(SerialNumber::from_slice(&serial.to_be_bytes()));
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, cluster);
    params.distinguished_name.push(DnType::CommonName, name);
    params
}
