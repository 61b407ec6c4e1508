//! The authority of a cluster: a key that signs certificates.

use std::time::{Duration, SystemTime};

use anyhow::Context;
use kvstore::types::identity::{Identity, Principal};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
};
use x509_parser::pem::Pem;

use super::DAY;
use super::issued::name_of;

/// How long nodes and the authority itself are good for. A node whose certificate expires protects nobody, and has
/// stopped many a cluster.
pub(super) const LONG_LIFE: Duration = Duration::from_secs(3650 * 24 * 60 * 60);
/// Every node's certificate has this name, and no user's: whoever dials a node expects it, wherever the node is.
pub(super) const NODE_NAME: &str = "node.kvstore";

/// It makes all other certificates of a cluster.
pub(super) struct ClusterCa {
    cluster: String,
    issuer: Issuer<'static, KeyPair>,
    /// Its own certificate.
    certificate: String,
    serial: String,
    /// In seconds since 1970.
    expires: i64,
}

/// A certificate that was made now.
pub(super) struct NewCertificate {
    /// All that its owner needs: private key, certificate, and that of the authority.
    pub(super) file: String,
    pub(super) certificate: String,
}

impl ClusterCa {
    /// A new one, for a cluster of this name.
    pub(super) fn new(cluster: &str) -> anyhow::Result<Self> {
        Self::sign_itself(cluster, new_key()?)
    }

    /// The same, with a certificate that ends later.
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

    /// Takes what [`ClusterCa::pem`] gave.
    pub(super) fn read(pem: &str) -> anyhow::Result<Self> {
        let key = KeyPair::from_pem(pem).context("its private key cannot be read")?;
        let parts = Pem::iter_from_buffer(pem.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let part = parts.iter().find(|part| part.label == "CERTIFICATE").context("it has no certificate")?;
        let certificate = part.parse_x509()?;
        let cluster = certificate.subject().iter_organization().next().context("it names no cluster")?;
        Ok(Self {
            cluster: cluster.as_str()?.to_owned(),
            serial: certificate.raw_serial_as_string().replace(':', ""),
            expires: certificate.validity().not_after.timestamp(),
            certificate: pem[pem.find("-----BEGIN CERTIFICATE").context("it has no certificate")?..]
                .to_owned(),
            issuer: Issuer::from_ca_cert_der(&part.contents.as_slice().into(), key)?,
        })
    }

    /// Key and certificate.
    pub(super) fn pem(&self) -> String {
        self.issuer.key().serialize_pem() + &self.certificate
    }

    /// The name of its cluster.
    pub(super) fn cluster(&self) -> &str {
        &self.cluster
    }

    pub(super) fn serial(&self) -> &str {
        &self.serial
    }

    pub(super) fn expires(&self) -> i64 {
        self.expires
    }

    /// Makes a key and its certificate, which is valid for so long. The authority may end sooner: nodes and `kv_client`
    /// believe its key, and for others it is renewed under the same one.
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
            for host in hosts {
                params.subject_alt_names.push(match host.parse() {
                    Ok(address) => SanType::IpAddress(address),
                    Err(_) => SanType::DnsName(host.as_str().try_into()?),
                });
            }
        }
        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        let file = key.serialize_pem() + &certificate + &self.certificate;
        Ok(NewCertificate { file, certificate })
    }
}

/// The curve that every client knows, and with which a node has least to compute.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// What all certificates have.
fn params(name: &str, cluster: &str, life: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    let now = SystemTime::now();
    // A day early, for clocks that differ.
    (params.not_before, params.not_after) = ((now - DAY).into(), (now + life).into());
    // Positive, and of the same length each time.
    let serial = rand::random::<u64>() >> 2 | 1 << 62;
    params.serial_number = Some(SerialNumber::from_slice(&serial.to_be_bytes()));
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, cluster);
    params.distinguished_name.push(DnType::CommonName, name);
    params
}
