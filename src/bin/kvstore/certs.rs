//! `kvstore certs`: creates ordinary TLS certificates, for operators who have no CA of their own.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use clap::Args;
use kvstore_cli::{Part, part_of_list, read_text};
use kvstore_process::stdout;
use kvstore_protocol::address;
use kvstore_protocol::client::users::is_valid_name;
use kvstore_storage::ignore_unsupported;
use kvstore_tls::Credential;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use tempfile::NamedTempFile;

use crate::{after_printing, fail};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The default lifetime of a server's certificate. Expired ones are a common cause of outages.
const SERVER_DAYS: u16 = 3650;
const CLIENT_DAYS: u16 = 365;
/// The CA must outlive the certificates that it signs.
const CA_DAYS: u16 = 2 * SERVER_DAYS;

/// The arguments of `kvstore certs`.
#[derive(Debug, Args)]
#[command(
    after_help = "Run the same command again to renew a certificate. ca.key signs them all: keep \
         it off the nodes."
)]
pub(crate) struct CertsFlags {
    /// The directory for NAME.crt and NAME.key. If it has no ca.crt and ca.key, they are created
    directory: PathBuf,
    /// The certificate's common name. With --client-cert-auth, that is the client's user
    #[arg(value_parser = name)]
    name: String,
    /// The IP addresses and host names at which a node or gateway is dialled. Without any, the
    /// certificate is a client's
    #[arg(value_name = "HOST", value_parser = |hosts: &str| part_of_list(hosts, host))]
    hosts: Vec<Part<String>>,
    /// The number of days for which the certificate is valid, 1 to 3650 [default: 3650 with hosts,
    /// otherwise 365]
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(SERVER_DAYS)))]
    days: Option<u16>,
}

fn name(text: &str) -> Result<String, &'static str> {
    // Reject `CA` too: file names ignore case on macOS, so its files would overwrite those of the
    // CA.
    if !is_valid_name(text) || text.contains('/') || text.eq_ignore_ascii_case("ca") {
        return Err("a name must be usable as a file name, and must not be `ca`");
    }
    Ok(text.to_owned())
}

fn host(text: &str) -> Result<String, &'static str> {
    let name = text.strip_prefix("*.").unwrap_or(text);
    if address::join(name, 1).is_none() || address::is_wildcard(name) {
        return Err("not a reachable host: give a host name or IP address, without a port");
    }
    Ok(text.trim_matches(['[', ']']).to_owned())
}

/// Creates the files, prints their paths, and returns the exit status.
pub(crate) fn run(flags: &CertsFlags) -> ExitCode {
    let mut written = Vec::new();
    let status = match flags.create(&mut written) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(format_args!("{error:#}")),
    };
    let lines: String = written.iter().map(|path| format!("wrote {}\n", path.display())).collect();
    after_printing(write!(stdout(), "{lines}"), status)
}

impl CertsFlags {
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
        let hosts = self.hosts.concat();
        let is_server = !hosts.is_empty();
        let days = self.days.unwrap_or(if is_server { SERVER_DAYS } else { CLIENT_DAYS });
        let mut leaf = parameters(&self.name, hosts, days)?;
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
    /// concurrent command.
    fn write_pair(
        &self,
        name: &str,
        key: &KeyPair,
        certificate: &rcgen::Certificate,
        written: &mut Vec<PathBuf>,
    ) -> Result<()> {
        for (extension, text, mode) in
            [("key", key.serialize_pem(), 0o600), ("crt", certificate.pem(), 0o644)]
        {
            let path = self.directory.join(format!("{name}.{extension}"));
            let result = write_temporary(&self.directory, &text, mode).and_then(|file| {
                Ok(if name == "ca" { file.persist_noclobber(&path) } else { file.persist(&path) }?)
            });
            result.with_context(|| format!("cannot write {}", path.display()))?;
            written.push(path);
        }
        Ok(())
    }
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
    let now = SystemTime::now();
    // Start the validity one day early, to tolerate clock skew.
    parameters.not_before = (now - DAY).into();
    parameters.not_after = (now + DAY * days.into()).into();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    Ok(parameters)
}
