//! Creates ordinary TLS certificates, for operators who have no CA of their own.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use kvstore_cli::read_text;
use kvstore_core::time::Clock;
use kvstore_protocol::address;
use kvstore_protocol::client::users::is_valid_name;
use kvstore_storage::ignore_unsupported;
use kvstore_tls::{Certificate, Credential};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use tempfile::NamedTempFile;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The CA must outlive the certificates that it signs.
const CA_DAYS: u16 = 2 * CertificateRequest::MAX_DAYS;

/// Creates or renews the certificate of a node or a client. It needs the feature `certificates`.
///
/// ```
/// use kvstore::{CertificateRequest, NodeOptions, NodeTls};
///
/// # let temporary = tempfile::tempdir()?;
/// # let certs = temporary.path();
/// CertificateRequest::new(certs, "db1").with_hosts(["db1.example.com"]).issue()?;
/// let tls = NodeTls::new(certs.join("ca.crt"), certs.join("db1.crt"), certs.join("db1.key"));
/// let options = NodeOptions::new("data").with_tls(tls);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// `ca.key` signs all certificates, so keep it off the nodes.
#[derive(Clone, Debug)]
pub struct CertificateRequest {
    directory: PathBuf,
    name: String,
    hosts: Vec<String>,
    days: u16,
}

/// Why a certificate was not issued.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CertificateError {
    /// The name, a host or the number of days is invalid. Nothing was written.
    #[error("{0}")]
    Invalid(String),
    /// A file cannot be written, or the CA in the directory is unusable.
    #[error("{0}")]
    Files(String, #[source] Box<dyn std::error::Error + Send + Sync>),
}

impl CertificateRequest {
    /// The longest lifetime of a certificate, in days. It is also the default, because
    /// expired certificates are a common cause of outages.
    pub const MAX_DAYS: u16 = 3650;

    /// Prepares the files `NAME.crt` and `NAME.key` in `directory`. The name is also the certificate's
    /// common name, which [can be](crate::NodeTls::with_users_from_certificates) a client's user.
    pub fn new(directory: impl Into<PathBuf>, name: impl Into<String>) -> Self {
        Self {
            directory: directory.into(),
            name: name.into(),
            hosts: Vec::new(),
            days: Self::MAX_DAYS,
        }
    }

    /// Makes the certificate a node's, which is dialled at these IP addresses or host names. Without
    /// any, it is only a client's.
    #[must_use]
    pub fn with_hosts<H: ToString>(self, hosts: impl IntoIterator<Item = H>) -> Self {
        Self { hosts: hosts.into_iter().map(|host| host.to_string()).collect(), ..self }
    }

    /// Sets the lifetime. The default is [`MAX_DAYS`](Self::MAX_DAYS).
    #[must_use]
    pub fn with_days(self, days: u16) -> Self {
        Self { days, ..self }
    }

    /// Returns the serial number of the certificate that [`issue`](Self::issue) would replace, if there
    /// is one. That certificate stays valid until it is
    /// [revoked](kvstore_client::Client::revoke_serial).
    #[must_use]
    pub fn current_serial(&self) -> Option<String> {
        let text = read_text(self.directory.join(format!("{}.crt", self.name))).ok()?;
        Some(Certificate::all_in(text.as_bytes()).ok()?.swap_remove(0).serial)
    }

    /// Writes the certificate and its key, in place of any earlier ones. If the directory has no
    /// `ca.crt` and `ca.key`, first creates them. Returns the paths of all files that it has written.
    ///
    /// # Errors
    /// See [`CertificateError`].
    pub fn issue(&self) -> Result<Vec<PathBuf>, CertificateError> {
        self.check().map_err(CertificateError::Invalid)?;
        let mut written = Vec::new();
        let created = self.create(&mut written);
        created
            .map(|()| written)
            .map_err(|error| CertificateError::Files(format!("{error:#}"), error.into()))
    }

    fn check(&self) -> Result<(), String> {
        let is_unreachable = |host: &&String| {
            let name = host.trim_prefix("*.");
            address::join(name, 1).is_none() || address::is_wildcard(name)
        };
        let name = &self.name;
        // Reject `CA` too: file names ignore case on macOS, so its files would overwrite those of the
        // CA.
        if !is_valid_name(name) || name.contains('/') || name.eq_ignore_ascii_case("ca") {
            Err(format!(
                "invalid name {name:?}: a name must be usable as a file name, and must not be `ca`"
            ))
        } else if let Some(host) = self.hosts.iter().find(is_unreachable) {
            Err(format!(
                "{host:?} is not a reachable host: give a host name or IP address, without a port"
            ))
        } else if !(1..=Self::MAX_DAYS).contains(&self.days) {
            Err(format!("invalid lifetime of {} days: give 1 to {}", self.days, Self::MAX_DAYS))
        } else {
            Ok(())
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the CA's name must be unique")]
    fn create(&self, written: &mut Vec<PathBuf>) -> Result<()> {
        let directory = &self.directory;
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        if !directory.join("ca.crt").exists() && !directory.join("ca.key").exists() {
            let key = KeyPair::generate()?;
            // Tools tell CAs apart by name, so each CA gets a random one.
            let name = format!("kvstore CA {:08x}", rand::random::<u32>());
            let mut ca = parameters(&name, Vec::new(), CA_DAYS)?;
            ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
            self.write_pair("ca", &key, &ca.self_signed(&key)?, written)?;
        }
        let issuer = self
            .read_ca()
            .with_context(|| format!("cannot use the CA in {}", directory.display()))?;
        let hosts =
            Vec::from_iter(self.hosts.iter().map(|host| host.trim_matches(['[', ']']).to_owned()));
        let is_server = !hosts.is_empty();
        let mut leaf = parameters(&self.name, hosts, self.days)?;
        leaf.use_authority_key_identifier_extension = true;
        leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if is_server {
            leaf.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = KeyPair::generate()?;
        self.write_pair(&self.name, &key, &leaf.signed_by(&key, &issuer)?, written)
    }

    fn read_ca(&self) -> Result<Issuer<'static, KeyPair>> {
        let certificate = read_text(self.directory.join("ca.crt")).context("ca.crt")?;
        let key = read_text(self.directory.join("ca.key")).context("ca.key")?;
        // This checks that the key matches, and that the CA has not expired.
        Credential::from_pem(Some(&certificate), Some((&certificate, &key)))?;
        let key = KeyPair::from_pem(&key).context("ca.key must be in PKCS #8 format")?;
        Ok(Issuer::from_ca_cert_pem(&certificate, key)?)
    }

    /// Writes `NAME.key` and `NAME.crt`. The CA's files are never replaced, not even by a
    /// concurrent call.
    fn write_pair(
        &self,
        name: &str,
        key: &KeyPair,
        certificate: &rcgen::Certificate,
        written: &mut Vec<PathBuf>,
    ) -> Result<()> {
        let prepare = |extension, text: &str, mode| {
            let path = self.directory.join(format!("{name}.{extension}"));
            let file =
                write_temporary(&self.directory, text, mode).with_context(|| failed(&path))?;
            anyhow::Ok((file, path))
        };
        // Write both files before renaming either, so that a full disk cannot break a working pair.
        let files = [
            prepare("key", &key.serialize_pem(), 0o600)?,
            prepare("crt", &certificate.pem(), 0o644)?,
        ];
        for (file, path) in files {
            let renamed =
                if name == "ca" { file.persist_noclobber(&path) } else { file.persist(&path) };
            renamed.map_err(|error| error.error).with_context(|| failed(&path))?;
            written.push(path);
        }
        let synced = File::open(&self.directory).and_then(|it| ignore_unsupported(it.sync_all()));
        synced.with_context(|| failed(&self.directory))
    }
}

fn failed(path: &Path) -> String {
    format!("cannot write {}", path.display())
}

/// Writes `text` durably to a temporary file, so that a running node never reads part of it.
fn write_temporary(directory: &Path, text: &str, mode: u32) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new_in(directory)?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    ignore_unsupported(file.as_file().sync_all())?;
    Ok(file)
}

/// Returns the parameters that all certificates share. `rcgen` derives the serial number from the
/// new key.
fn parameters(name: &str, hosts: Vec<String>, days: u16) -> Result<CertificateParams> {
    let mut parameters = CertificateParams::new(hosts)?;
    let now = SystemTime::UNIX_EPOCH + Clock::unix_time();
    // Start the validity one day early, to tolerate clock skew.
    parameters.not_before = (now - DAY).into();
    parameters.not_after = (now + DAY * days.into()).into();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    Ok(parameters)
}
