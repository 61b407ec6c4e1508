//! The TLS credential of a node or user: a private key, its certificate, and the CAs that are trusted to
//! identify peers.

mod files;
mod source;

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use kvstore_core::types::identity::{Identity, Principal};
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};
use thiserror::Error;

pub use self::files::CredentialFiles;
use self::source::CredentialSource;
pub use self::source::RELOAD_PERIOD;
use super::certificate::{Certificate, CertificateError, CertificateKind, check_intermediate, day};
use super::chain::{Chain, ChainCertificate};
use super::pem::{self, PemError};
use super::verifier::{self, PolicyVerifier};
use super::{Local, NODE_PROTOCOL, Revoked, Tls, rejection};

/// The file names in a credential directory. They match those of a Kubernetes TLS secret.
const PARTS: [&str; 3] = ["tls.key", "tls.crt", CA_FILE];
/// The file in a credential directory that lists the trusted CAs. CAs in the other files are not trusted.
const CA_FILE: &str = "ca.crt";
/// How messages refer to a single PEM file that holds the key, the certificate and the CAs.
const SINGLE_FILE: &str = "the file";
/// The maximum size of a key, certificate or revocation list file. A bundle of all public CAs is about a
/// quarter of this size.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// The TLS versions of every connection to a node.
const NODE_VERSIONS: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// A private key with its certificate and trusted CAs, ready for TLS connections. Clones share the same data.
///
/// Only [`read`](Self::read) and [`from_pem`](Self::from_pem) are part of the client's stable API. The other methods
/// serve this project's programs.
#[derive(Clone, Debug)]
pub struct Credential {
    certificate: Arc<Certificate>,
    chain: Arc<Chain>,
    trusted: Arc<RootCertStore>,
    /// The certificates of the CAs in `trusted`, in the same order.
    trusted_cas: Arc<[ChainCertificate]>,
    /// The log line that lists the trusted CAs. See [`Credential::trust_summary`].
    trust_summary: Arc<str>,
    revoked: Arc<Revoked>,
    dialling: Arc<ClientConfig>,
    accepting: Arc<ServerConfig>,
    /// The verifier in `dialling`.
    nodes: Arc<dyn ServerCertVerifier>,
    /// The verifier in `accepting`.
    clients: Arc<dyn ClientCertVerifier>,
    /// The files that a client reloads. Only [`Credential::read`] sets this field. A node uses
    /// [`CredentialFiles`] instead, which never reads the disk on its event loop.
    source: Option<Arc<CredentialSource>>,
}

/// The first certificate in a chain to expire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expiry {
    /// When it expires, in seconds since 1970.
    pub at: i64,
    /// A description of the CA that expires first, or `None` if the node's or user's certificate expires
    /// first.
    pub ca: Option<String>,
}

/// Why a credential cannot be loaded from its files.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum CredentialError {
    /// The file cannot be read.
    #[error("the file cannot be read: {0}{hint}", hint = file_hint(.0))]
    File(io::Error),
    /// One of the three files in a credential directory cannot be read.
    #[error("{0}: {1}{hint}", hint = file_hint(.1))]
    Part(&'static str, io::Error),
    /// A part of the named file is damaged or not supported.
    #[error("{0}, {1}")]
    Pem(&'static str, PemError),
    /// The named file contains a key or certificate that is damaged or does not belong there.
    #[error("{0} contains {1}")]
    Unexpected(&'static str, String),
    /// The private key, its certificate or the CA certificate is missing.
    #[error("no {0} found: provide a private key, its certificate and the CA certificate in PEM format")]
    Missing(&'static str),
    /// The certificate has no usable identity, or its chain is too long.
    #[error("{0}")]
    Certificate(#[from] CertificateError),
    /// The private key does not match the certificate.
    #[error("the private key does not match the certificate: copy the file again")]
    Mismatch,
    /// The type of the private key is not supported.
    #[error(
        "the private key type is not supported: use a P-256, P-384, Ed25519 or RSA key (2048 bits or \
         more), and a certificate for it"
    )]
    Key,
    /// Other nodes and clients would reject the certificate.
    #[error("peers would reject this certificate: {0}")]
    Rejected(String),
    /// The certificate belongs to another node, a user or another cluster.
    #[error(
        "the certificate belongs to {0}: give each node its own file, as created by `kvstore certs init`"
    )]
    Owner(String),
    /// The revocation list is unreadable or invalid.
    #[error("cannot use the revocation list: {0}")]
    Revoked(String),
    /// A CA certificate cannot be used as a trust anchor.
    #[error("cannot use the CA certificate: {0}")]
    Ca(String),
    /// Every trusted CA is on the revocation list.
    #[error("every trusted CA is on the revocation list: use a certificate from another CA")]
    CaRevoked,
    /// The new files trust none of the current CAs, so a running node would lose all its peers and clients.
    #[error(
        "the new files contain none of the currently trusted CAs: rotate the CA in the four steps of \
         docs/operating/operations.md, or restart the nodes if all certificates change together"
    )]
    OtherCa,
}

/// Returns the advice that follows the message of `error`, or an empty string if there is none.
fn file_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::NotFound => {
            "; correct the path, or put the certificate there (in Kubernetes, add it to the Secret)"
        }
        io::ErrorKind::PermissionDenied => {
            "; give it to this process's user with chown (in Kubernetes, set fsGroup)"
        }
        _ => "",
    }
}

/// Returns whether `directory` holds any of `tls.key` and `tls.crt`, the parts of a single credential.
#[must_use]
pub fn is_split_credential(directory: &Path) -> bool {
    PARTS.iter().any(|part| *part != CA_FILE && directory.join(part).exists())
}

impl Credential {
    /// Reads a credential from one PEM file, or from a directory with `tls.key`, `tls.crt` and `ca.crt`. In a
    /// directory, only the CAs in `ca.crt` are trusted. Also reads the revocation list in the same directory,
    /// if there is one.
    ///
    /// A client reads the files again for each new connection, and every two seconds on a thread. It switches
    /// to a renewed certificate, and disconnects from a node that is no longer trusted.
    ///
    /// # Errors
    /// See [`CredentialError`].
    pub fn read(path: &Path) -> Result<Self, CredentialError> {
        let texts = FileContents::read(path)?;
        let credential = texts.parse()?;
        // Reload only regular files and directories, because a pipe can be read only once.
        let path = std::path::absolute(path).ok().filter(|path| path.is_file() || path.is_dir());
        let source = path.map(|path| Arc::new(CredentialSource::new(path, texts, credential.clone())));
        Ok(Self { source, ..credential })
    }

    /// Parses PEM text that holds a private key, its certificate and CAs. Every CA in it is trusted unless it
    /// is `revoked`.
    ///
    /// # Errors
    /// See [`CredentialError`].
    pub fn from_pem(pem: &[u8], revoked: Revoked) -> Result<Self, CredentialError> {
        Self::from_files(&[(SINGLE_FILE, pem.to_vec())], revoked)
    }

    fn from_files(files: &[PemFile], revoked: Revoked) -> Result<Self, CredentialError> {
        let Parts { key, leaf, trusted, untrusted } = Parts::parse(files)?;
        let key = key.ok_or(CredentialError::Missing("private key"))?;
        let leaf = leaf.ok_or(CredentialError::Missing("node or user certificate"))?;
        let certificate = Certificate::read(&leaf.der)?;
        if trusted.is_empty() {
            return Err(CredentialError::Missing("CA certificate"));
        }
        let chain = Chain::build(leaf, &trusted, &untrusted);
        check_intermediate(&chain.intermediates, &Revoked::default())?; // peers check their revocation lists
        // Verify the chain only for a node. A user's certificate may come from a CA that only the nodes
        // trust, so it cannot be verified against the user's files.
        if let Principal::Node(_) = certificate.identity.who() {
            check_node_chain(&chain, &trusted)?;
        }
        let (revoked_cas, trusted): (Vec<_>, Vec<_>) =
            trusted.into_iter().partition(|ca| revoked.has(&ca.serial));
        if trusted.is_empty() {
            return Err(CredentialError::CaRevoked);
        }
        let summary = summarize_trust(&trusted, &revoked_cas, &untrusted);
        let cluster = certificate.identity.cluster().to_owned();
        let rules = Arc::new(PolicyVerifier {
            cluster,
            revoked: Arc::new(revoked),
            trusted_cas: trusted.clone(),
            revoked_cas,
        });
        Self::new(certificate, chain, &key, trusted, &summary, &rules)
    }

    fn new(
        certificate: Certificate,
        chain: Chain,
        key: &PrivateKeyDer<'static>,
        trusted_cas: Vec<ChainCertificate>,
        trust_summary: &str,
        rules: &Arc<PolicyVerifier>,
    ) -> Result<Self, CredentialError> {
        let (provider, trusted) = (provider(), root_store(&trusted_cas)?);
        let unfit = |error: rustls::server::VerifierBuilderError| CredentialError::Ca(error.to_string());
        let nodes = verifier::of_nodes(trusted.clone(), rules.clone(), &provider).map_err(unfit)?;
        let clients = verifier::of_clients(trusted.clone(), rules.clone(), &provider).map_err(unfit)?;
        let mut dialling = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(NODE_VERSIONS)
            .expect("the provider supports TLS 1.3")
            .dangerous() // safe: our verifier wraps the standard `rustls` verifier
            .with_custom_certificate_verifier(nodes.clone())
            .with_client_auth_cert(presented(&chain), key.clone_key())
            .map_err(of_key)?;
        // Disable TLS session resumption. A resumed session would skip the certificate check, a ticket is
        // valid only at the node that issued it, and resuming saves no round trip in TLS 1.3.
        dialling.resumption = rustls::client::Resumption::disabled();
        let key = CertifiedKey::from_der(presented(&chain), key.clone_key(), &provider).map_err(of_key)?;
        let accepting = server_config(NODE_VERSIONS, clients.clone(), Arc::new(SingleCertAndKey::from(key)));
        Ok(Self {
            certificate: Arc::new(certificate),
            chain: Arc::new(chain),
            trusted,
            trusted_cas: trusted_cas.into(),
            trust_summary: trust_summary.into(),
            revoked: rules.revoked.clone(),
            dialling: Arc::new(dialling),
            accepting: Arc::new(accepting),
            nodes,
            clients,
            source: None,
        })
    }

    /// Returns the certificate of the node or user that owns this credential.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the earliest expiry among this credential's certificate and the CAs in its chain.
    #[must_use]
    pub fn expiry(&self) -> Expiry {
        let first = self.chain.first_to_expire();
        Expiry { at: first.expires, ca: (first.kind != CertificateKind::Owner).then(|| first.to_string()) }
    }

    /// Returns the name and expiry time of each trusted CA. Skips a CA certificate if a renewed one, with the same
    /// name and key, is also trusted.
    pub fn ca_expiries(&self) -> impl Iterator<Item = (String, i64)> {
        self.newest_cas().map(|ca| (ca.to_string(), ca.expires))
    }

    /// Like [`ca_expiries`](Self::ca_expiries), but only for the CAs outside this credential's chain.
    pub fn other_ca_expiries(&self) -> impl Iterator<Item = (String, i64)> {
        self.newest_cas().filter(|ca| !self.chain.contains(ca)).map(|ca| (ca.to_string(), ca.expires))
    }

    fn newest_cas(&self) -> impl Iterator<Item = &ChainCertificate> {
        let cas = || self.trusted_cas.iter().zip(&self.trusted.roots);
        cas()
            .filter(move |(ca, root)| !cas().any(|(other, same)| same == *root && other.expires > ca.expires))
            .map(|(ca, _)| ca)
    }

    /// Returns a log line that lists the trusted CAs, and any other CAs in the files with the reason that
    /// they are not trusted.
    #[must_use]
    pub fn trust_summary(&self) -> &str {
        &self.trust_summary
    }

    /// Returns the revocation list. Certificates on it are rejected even if a trusted CA signed them.
    #[must_use]
    pub fn revoked(&self) -> &Revoked {
        &self.revoked
    }

    /// Returns whether this credential trusts every CA that `other` trusts. A CA renewed with the same name
    /// and key counts as the same CA.
    #[must_use]
    pub fn trusts_all_of(&self, other: &Self) -> bool {
        other.trusted.roots.iter().all(|root| self.trusted.roots.contains(root))
    }

    /// Starts TLS as a client. A credential from [`Credential::read`] first reloads its files, and keeps
    /// their last usable contents if they are now missing, damaged or expired.
    #[must_use]
    pub fn dial(&self) -> Tls {
        let Some(source) = &self.source else {
            return Tls::dial(&self.dialling, Vec::new()).presenting(self.local(None));
        };
        source.keep_reloading();
        let loaded = source.reload();
        Tls::dial(&loaded.credential.dialling, Vec::new())
            .presenting(loaded.credential.local(loaded.error.clone()))
    }

    /// Returns the credential as its files were at their last reload, without reading them.
    #[must_use]
    pub fn latest(&self) -> Self {
        self.source.as_ref().map_or_else(|| self.clone(), |source| source.loaded().credential.clone())
    }

    /// Starts TLS on a connection from this node to another node. The TLS `ClientHello` announces through
    /// ALPN that the caller is a node.
    #[must_use]
    pub fn dial_as_node(&self) -> Tls {
        Tls::dial(&self.dialling, vec![NODE_PROTOCOL.to_vec()]).presenting(self.local(None))
    }

    /// Starts TLS on an accepted connection.
    #[must_use]
    pub fn accept(&self) -> Tls {
        Tls::accept(&self.accepting).presenting(self.local(None))
    }

    /// Returns this credential for a gateway's listener, which also accepts TLS 1.2, and offers the ALPN
    /// `protocols` in order of preference.
    #[must_use]
    pub fn for_gateway(self, protocols: &[&[u8]]) -> Self {
        let accepting = gateway_config(self.clients.clone(), self.accepting.cert_resolver.clone(), protocols);
        Self { accepting, ..self }
    }

    /// Returns the identity in the certificate that a peer has `shown` in a handshake. See [`Tls::peer`].
    ///
    /// # Errors
    /// Returns the message for the peer if the certificate has no valid identity, is revoked, or belongs to
    /// another cluster.
    pub fn identify<'a>(
        &self,
        shown: &'a Result<Certificate, CertificateError>,
    ) -> Result<&'a Identity, String> {
        let Certificate { identity, serial, .. } = shown.as_ref().map_err(ToString::to_string)?;
        if self.revoked.has(serial) {
            return Err(format!(
                "the certificate {serial} of {} was revoked: request a new one",
                identity.who()
            ));
        }
        let (other, local) = (identity.cluster(), self.certificate.identity.cluster());
        if other != local {
            return Err(format!(
                "the certificate is for cluster {other:?}, but this {} is in cluster {local:?}: use a \
                 certificate for this cluster",
                self.server_kind()
            ));
        }
        Ok(identity)
    }

    /// Returns how messages refer to a server that has this credential.
    pub fn server_kind(&self) -> &'static str {
        match self.certificate.identity.who() {
            Principal::Node(_) => "node",
            Principal::User { .. } => "gateway",
        }
    }

    pub(super) fn local(&self, reload_error: Option<Arc<str>>) -> Local {
        Local { chain: self.chain.clone(), nodes: self.nodes.clone(), reload_error }
    }

    /// Returns an error if peers would reject the chain as expired or not valid yet at `now`, in seconds
    /// since 1970.
    fn check_time(&self, now: i64) -> Result<(), CredentialError> {
        self.chain.validity_error(now).map_or(Ok(()), |why| Err(CredentialError::Rejected(why)))
    }
}

/// The private key, certificate and CAs parsed from a credential's files.
#[derive(Default)]
struct Parts {
    key: Option<PrivateKeyDer<'static>>,
    leaf: Option<ChainCertificate>,
    /// The trusted CAs: those in `ca.crt`, or all CAs if the credential is a single PEM file.
    trusted: Vec<ChainCertificate>,
    /// The CAs found only in `tls.crt` or `tls.key`. They complete the local certificate's chain, but are not
    /// trusted to identify peers.
    untrusted: Vec<ChainCertificate>,
}

impl Parts {
    fn parse(files: &[PemFile]) -> Result<Self, CredentialError> {
        let mut parts = Self::default();
        for (file, text) in files {
            let unexpected = |what| CredentialError::Unexpected(file, what);
            let blocks = pem::parse(text).map_err(|error| CredentialError::Pem(file, error))?;
            for key in blocks.keys {
                if *file == CA_FILE || parts.key.as_ref().is_some_and(|first| *first != key) {
                    return Err(unexpected("an extra private key: remove it".to_owned()));
                }
                parts.key = Some(key);
            }
            for (number, der) in (1..).zip(&blocks.certificates) {
                let certificate = ChainCertificate::read(der).map_err(|_| {
                    unexpected(format!("a damaged certificate (number {number}): copy the file again"))
                })?;
                parts.add(file, certificate).map_err(unexpected)?;
            }
        }
        parts.untrusted.retain(|ca| !parts.trusted.contains(ca));
        Ok(parts)
    }

    fn add(&mut self, file: &str, certificate: ChainCertificate) -> Result<(), String> {
        if certificate.kind != CertificateKind::Owner {
            let is_trusted = [CA_FILE, SINGLE_FILE].contains(&file);
            let cas = if is_trusted { &mut self.trusted } else { &mut self.untrusted };
            if !cas.contains(&certificate) {
                cas.push(certificate);
            }
            return Ok(());
        }
        match &self.leaf {
            _ if file == CA_FILE => {
                Err(format!("{certificate}, which is not a CA (it lacks CA:TRUE): remove it"))
            }
            Some(first) if *first != certificate => Err(format!(
                "both {first} and {certificate}, and neither is a CA (they lack CA:TRUE): keep one"
            )),
            _ => {
                self.leaf = Some(certificate);
                Ok(())
            }
        }
    }
}

/// Returns the certificates to present in a handshake.
fn presented(chain: &Chain) -> Vec<CertificateDer<'static>> {
    [std::slice::from_ref(&chain.leaf().der), &chain.intermediates].concat()
}

fn root_store(cas: &[ChainCertificate]) -> Result<Arc<RootCertStore>, CredentialError> {
    let mut store = RootCertStore::empty();
    for ca in cas {
        store.add(ca.der.clone()).map_err(|error| CredentialError::Ca(format!("{ca}: {error}")))?;
    }
    Ok(Arc::new(store))
}

fn summarize_trust(
    trusted: &[ChainCertificate],
    revoked: &[ChainCertificate],
    untrusted: &[ChainCertificate],
) -> String {
    let groups = [
        ("trusted CAs", trusted),
        ("revoked", revoked),
        ("not trusted because they are not in ca.crt", untrusted),
    ];
    let groups = groups.iter().filter(|(_, cas)| !cas.is_empty()).map(|(title, cas)| {
        let cas = cas
            .iter()
            .map(|ca| format!("{:?} (serial {}, until {})", ca.subject, ca.serial, day(ca.expires)));
        format!("{title}: {}", cas.collect::<Vec<_>>().join(", "))
    });
    groups.collect::<Vec<_>>().join("; ")
}

#[expect(clippy::needless_pass_by_value)] // for `map_err`
fn of_key(error: rustls::Error) -> CredentialError {
    match error {
        rustls::Error::InconsistentKeys(_) => CredentialError::Mismatch,
        _ => CredentialError::Key,
    }
}

/// Checks a node's certificate chain as a peer with the same trusted CAs would, but ignores the current time.
/// Returns an error if that peer would reject the chain.
fn check_node_chain(chain: &Chain, trusted: &[ChainCertificate]) -> Result<(), CredentialError> {
    let checked =
        verifier::check_local(chain.accepted_until(), &presented(chain), &root_store(trusted)?, &provider());
    checked.map_err(|error| {
        CredentialError::Rejected(match error {
            rustls::Error::InvalidCertificate(error) => {
                rejection::explain(&error, &chain.leaf().der, &chain.intermediates, &[])
            }
            error => error.to_string(),
        })
    })
}

/// A file's name, as used in error messages, and its contents.
type PemFile = (&'static str, Vec<u8>);

/// The raw contents of a credential's files.
#[derive(Clone, PartialEq, Eq)]
struct FileContents {
    /// The single PEM file, or the three files of a directory.
    pem: Vec<PemFile>,
    /// The revocation list, or `None` if that file does not exist.
    revoked: Option<Vec<u8>>,
}

/// Omits the file contents from debug output, because they include the private key.
impl fmt::Debug for FileContents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileContents").finish_non_exhaustive()
    }
}

impl FileContents {
    /// Returns whether this revocation list differs from that of `other`, still contains all of its lines,
    /// and ends with a newline.
    fn extends_list_of(&self, other: &FileContents) -> bool {
        let [ours, theirs]: [&[u8]; 2] =
            [self, other].map(|texts| texts.revoked.as_ref().map_or(&[][..], AsRef::as_ref));
        let lines: BTreeSet<&[u8]> = ours.split(|byte| *byte == b'\n').collect();
        ours != theirs
            && ours.ends_with(b"\n")
            && theirs.split(|byte| *byte == b'\n').all(|line| lines.contains(line))
    }

    fn read(path: &Path) -> Result<Self, CredentialError> {
        Ok(Self { pem: Self::read_pem(path)?, revoked: Self::read_list(path)? })
    }

    fn read_pem(path: &Path) -> Result<Vec<PemFile>, CredentialError> {
        if !path.is_dir() {
            return Ok(vec![(SINGLE_FILE, read_file(path).map_err(CredentialError::File)?)]);
        }
        let read = |part| {
            Ok((part, read_file(&path.join(part)).map_err(|error| CredentialError::Part(part, error))?))
        };
        PARTS.into_iter().map(read).collect()
    }

    fn read_list(path: &Path) -> Result<Option<Vec<u8>>, CredentialError> {
        let directory = if path.is_dir() { path } else { path.parent().unwrap_or(Path::new("")) };
        let list = directory.join(Revoked::FILE);
        match read_file(&list) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !list.is_symlink() => Ok(None),
            Err(error) => Err(CredentialError::Revoked(format!("{}: {error}", list.display()))),
            Ok(list) => Ok(Some(list)),
        }
    }

    fn parse(&self) -> Result<Credential, CredentialError> {
        let revoked = self.revoked.as_ref().map(|list| Revoked::parse(&pem::decode_text(list)));
        Credential::from_files(&self.pem, revoked.transpose()?.unwrap_or_default())
    }
}

/// Reads a file, and fails if it exceeds `MAX_FILE_BYTES`. Without a limit, a mistyped path to a large backup
/// or an endless device could exhaust memory.
fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    match File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut text)? as u64 {
        ..=MAX_FILE_BYTES => Ok(text),
        _ => Err(io::Error::other("it is larger than 1 MiB; check the path")),
    }
}

/// Returns the configuration of a listener. It never resumes a session, which would skip the certificate check.
fn server_config(
    versions: &[&'static SupportedProtocolVersion],
    clients: Arc<dyn ClientCertVerifier>,
    key: Arc<dyn ResolvesServerCert>,
) -> ServerConfig {
    let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions);
    let mut config = builder
        .expect("the provider supports TLS 1.3")
        .with_client_cert_verifier(clients)
        .with_cert_resolver(key);
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config
}

/// Returns the configuration of a gateway's listener. The gateway's crate enables TLS 1.2 in `rustls`, because etcd's
/// clients 3.5.0 to 3.5.7 have nothing newer.
pub fn gateway_config(
    clients: Arc<dyn ClientCertVerifier>,
    key: Arc<dyn ResolvesServerCert>,
    protocols: &[&[u8]],
) -> Arc<ServerConfig> {
    let mut config = server_config(rustls::ALL_VERSIONS, clients, key);
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Arc::new(config)
}

/// Returns the process-wide `rustls` crypto provider if one is installed, and otherwise `ring`. An
/// application that embeds the client may be required to use a certified provider.
pub fn provider() -> Arc<CryptoProvider> {
    CryptoProvider::get_default().cloned().unwrap_or_else(|| Arc::new(ring_provider()))
}

/// Returns the `ring` provider. It is deprecated because it has no post-quantum key exchange, but the
/// alternative takes several times as long to build as the rest of the project.
#[expect(deprecated)]
fn ring_provider() -> CryptoProvider {
    // Omit P-384 from the default key exchange groups. It is ten times slower than X25519 and P-256, and adds
    // no security when the certificates provide only 128 bits.
    let kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
    CryptoProvider { kx_groups, ..ring::default_provider() }
}
