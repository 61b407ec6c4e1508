//! What a node or a user has to show: a private key, the certificate that names its owner, and the authorities by whose
//! signature others are believed.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor};
use rustls::server::NoServerSessionStorage;
use rustls::{
    ClientConfig, ConfigBuilder, ConfigSide, RootCertStore, ServerConfig, WantsVerifier, WantsVersions,
};
use thiserror::Error;

use super::certificate::{Certificate, CertificateError, Kind, check_between};
use super::verifier::{self, Rules};
use super::{NODE_PROTOCOL, Revoked, Tls};
use crate::types::NodeId;
use crate::types::identity::Who;

/// What Kubernetes calls the parts, in a directory.
const PARTS: [&str; 3] = ["tls.key", "tls.crt", "ca.crt"];
/// The most that is read of one file. All public authorities together take a quarter of it.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A key with its certificate and authorities, ready for use. Clones share it.
#[derive(Clone, Debug)]
pub struct Credential {
    certificate: Arc<Certificate>,
    expires: i64,
    believed: Arc<RootCertStore>,
    revoked: Arc<Revoked>,
    dialling: Arc<ClientConfig>,
    accepting: Arc<ServerConfig>,
}

/// Why there is no credential in a file. Whoever made or copied it can act on it.
#[derive(Debug, Error)]
pub enum CredentialError {
    /// The file cannot be read.
    #[error("the file cannot be read: {0}")]
    File(io::Error),
    /// One of the three files of a directory cannot be read.
    #[error("{0}: {1}")]
    Part(&'static str, io::Error),
    /// It is damaged.
    #[error("{0} in it cannot be read as PEM: copy the file anew")]
    Pem(&'static str),
    /// A part is missing.
    #[error(
        "there is no {0} in it: it must have a private key, its certificate and that of the authority, as PEM"
    )]
    Missing(&'static str),
    /// The certificate names nobody.
    #[error("{0}")]
    Certificate(#[from] CertificateError),
    /// The parts do not belong together.
    #[error("its private key and its certificate do not belong together: copy the file anew")]
    Mismatch,
    /// The private key is of another kind.
    #[error(
        "its private key is of a kind that is not supported: make a key for P-256, P-384 or Ed25519, or an RSA key of \
         2048 bits or more, and a certificate for it"
    )]
    Key,
    /// The private key is encrypted.
    #[error(
        "its private key is encrypted, and nobody is there to decrypt it: `openssl pkey -in FILE` does that"
    )]
    Encrypted,
    /// Other nodes and clients would refuse it.
    #[error("others would refuse it: {0}")]
    Refused(String),
    /// It is somebody else's.
    #[error("it is the file of {0}: each node needs its own, such as `kvstore certs init` makes")]
    Owner(String),
    /// The list of revoked certificates is no such thing.
    #[error("the list of revoked certificates beside it cannot be used: {0}")]
    Revoked(String),
    /// The authority is no such thing.
    #[error("its authority cannot be used: {0}")]
    Authority(String),
    /// No authority is left to believe.
    #[error(
        "its authority is in the list of revoked certificates beside it: put a file of another authority in its place"
    )]
    AuthorityRevoked,
    /// A running node would lose all its links and clients by it.
    #[error(
        "it has none of the authorities that are believed so far: change the authority in the four steps of \
         docs/operations.md or, if all nodes and users change at once, restart the nodes"
    )]
    OtherAuthority,
}

impl Credential {
    /// Reads a PEM file that has all three parts, or a directory with `tls.key`, `tls.crt` and `ca.crt`; and the list of
    /// revoked certificates beside it, if there is one.
    ///
    /// # Errors
    /// See [`CredentialError`].
    pub fn read(path: &Path) -> Result<Self, CredentialError> {
        Texts::read(path)?.parse()
    }

    /// Takes the parts out of one text. The owner's certificate is the first that is no authority's; all authorities in
    /// the text are believed, so that one can be replaced by another, but for certificates that were `revoked`.
    ///
    /// # Errors
    /// See [`CredentialError`].
    pub fn from_pem(pem: &[u8], revoked: Revoked) -> Result<Self, CredentialError> {
        const ENCRYPTED: &[u8] = b"ENCRYPTED";
        if pem.windows(ENCRYPTED.len()).any(|part| part == ENCRYPTED) {
            return Err(CredentialError::Encrypted);
        }
        let key = PrivateKeyDer::pem_slice_iter(pem).next().ok_or(CredentialError::Missing("private key"))?;
        let key = key.map_err(|_| CredentialError::Pem("the private key"))?;
        let certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let certificates = certificates.map_err(|_| CredentialError::Pem("a certificate"))?;
        // What is shown: others may know only the root of those between.
        let (mut chain, mut between, mut believed) = (Vec::new(), Vec::new(), RootCertStore::empty());
        let mut ends = Vec::new();
        let mut is_revoked = Vec::new();
        for certificate in certificates {
            let (kind, end, serial) = Kind::of(&certificate)?;
            if kind == Kind::Owner {
                chain.push(certificate);
                continue;
            }
            let added = believed.add(certificate.clone());
            added.map_err(|error| CredentialError::Authority(error.to_string()))?;
            ends.push(end);
            is_revoked.push(revoked.has(&serial));
            between.extend((kind == Kind::Between).then_some(certificate));
        }
        let own = chain.first().ok_or(CredentialError::Missing("certificate of its owner"))?;
        let certificate = Certificate::read(own)?;
        if believed.is_empty() {
            return Err(CredentialError::Missing("certificate of the authority"));
        }
        check_between(&between, &Revoked::default())?; // whom others let in is theirs to say
        chain.truncate(1);
        chain.append(&mut between);
        let believed = Arc::new(believed);
        let expires = match certificate.identity.who() {
            Who::Node(_) => node_end(&certificate, &chain, &believed, &ends)?,
            Who::User { .. } => certificate.expires, // whose authority may be another one than the nodes'
        };
        // Whoever has stolen its key need not show a certificate that is known here.
        let roots = believed.roots.iter().zip(is_revoked).filter(|(_, is_revoked)| !is_revoked);
        let believed = Arc::new(roots.map(|(root, _)| root.clone()).collect::<RootCertStore>());
        if believed.is_empty() {
            return Err(CredentialError::AuthorityRevoked);
        }
        Self::new(certificate, expires, &chain, &key, believed, Arc::new(revoked))
    }

    fn new(
        certificate: Certificate,
        expires: i64,
        chain: &[CertificateDer<'static>],
        key: &PrivateKeyDer<'static>,
        believed: Arc<RootCertStore>,
        revoked: Arc<Revoked>,
    ) -> Result<Self, CredentialError> {
        let provider = provider();
        let unfit =
            |error: rustls::server::VerifierBuilderError| CredentialError::Authority(error.to_string());
        let rules = Rules { cluster: certificate.identity.cluster().to_owned(), revoked: revoked.clone() };
        let nodes = verifier::of_nodes(believed.clone(), rules, &provider).map_err(unfit)?;
        let clients = verifier::of_clients(believed.clone(), revoked.clone(), &provider).map_err(unfit)?;
        let mut dialling = versions(ClientConfig::builder_with_provider(provider.clone()))
            .dangerous() // by its name: the verifier is rustls' own, and one that remembers its reasons around it
            .with_custom_certificate_verifier(nodes)
            .with_client_auth_cert(chain.to_vec(), key.clone_key())
            .map_err(of_key)?;
        // A ticket would skip the check of the certificate, is good for one node only, and saves no round trip.
        dialling.resumption = rustls::client::Resumption::disabled();
        let mut accepting = versions(ServerConfig::builder_with_provider(provider))
            .with_client_cert_verifier(clients)
            .with_single_cert(chain.to_vec(), key.clone_key())
            .map_err(of_key)?;
        accepting.send_tls13_tickets = 0;
        accepting.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(Self {
            certificate: Arc::new(certificate),
            expires,
            believed,
            revoked,
            dialling: Arc::new(dialling),
            accepting: Arc::new(accepting),
        })
    }

    /// The owner's certificate.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Until when its owner's certificate is valid, in seconds since 1970; a node's no longer than its authority's.
    #[must_use]
    pub fn expires(&self) -> i64 {
        self.expires
    }

    /// Who is not believed although an authority says who it is.
    #[must_use]
    pub fn revoked(&self) -> &Revoked {
        &self.revoked
    }

    /// Whether all authorities are still believed that another one believes. A renewed one has the same key.
    #[must_use]
    pub fn believes_all_of(&self, other: &Self) -> bool {
        other.believed.roots.iter().all(|root| self.believed.roots.contains(root))
    }

    /// TLS as a client has it with a node.
    #[must_use]
    pub fn dial(&self) -> Tls {
        Tls::dial(&self.dialling, Vec::new())
    }

    /// TLS as a node has it with another that it dials.
    #[must_use]
    pub fn dial_as_node(&self) -> Tls {
        Tls::dial(&self.dialling, vec![NODE_PROTOCOL.to_vec()])
    }

    /// TLS with whoever has dialled.
    #[must_use]
    pub fn accept(&self) -> Tls {
        Tls::accept(&self.accepting)
    }
}

fn check_time(certificate: &Certificate, now: i64) -> Result<(), CredentialError> {
    let error = match now {
        now if now > certificate.expires => rustls::CertificateError::Expired,
        now if now < certificate.begins => rustls::CertificateError::NotValidYet,
        _ => return Ok(()),
    };
    Err(CredentialError::Refused(verifier::reason(&error, certificate)))
}

#[expect(clippy::needless_pass_by_value)] // for `map_err`
fn of_key(error: rustls::Error) -> CredentialError {
    match error {
        rustls::Error::InconsistentKeys(_) => CredentialError::Mismatch,
        _ => CredentialError::Key,
    }
}

/// Until when a node's certificate and the authority that signed it are valid. `ends` tells it of each that is believed: one
/// that is to be replaced, or was, does not count.
fn node_end(
    certificate: &Certificate,
    shown: &[CertificateDer<'_>],
    believed: &Arc<RootCertStore>,
    ends: &[i64],
) -> Result<i64, CredentialError> {
    let check =
        |believed: &Arc<RootCertStore>| verifier::check_own(certificate, shown, believed, &provider());
    check(believed).map_err(|error| match &error {
        rustls::Error::InvalidCertificate(
            rustls::CertificateError::UnknownIssuer | rustls::CertificateError::BadSignature,
        ) => CredentialError::Missing("certificate of the authority that signed its owner's"),
        rustls::Error::InvalidCertificate(error) => {
            CredentialError::Refused(verifier::reason(error, certificate))
        }
        error => CredentialError::Refused(error.to_string()),
    })?;
    let has_signed =
        |root: &TrustAnchor<'static>| check(&Arc::new(RootCertStore { roots: vec![root.clone()] })).is_ok();
    let ends = believed.roots.iter().zip(ends).filter(|(root, _)| has_signed(root)).map(|(_, end)| *end);
    Ok(ends.max().map_or(certificate.expires, |end| end.min(certificate.expires)))
}

/// What a node has on its disk: its credential, and beside it the list of revoked certificates, if there is one. Both may be
/// replaced at any time.
#[derive(Debug)]
pub struct CredentialFiles {
    path: PathBuf,
    node: NodeId,
    /// The name of the node's cluster: that does not change.
    cluster: String,
    /// As they were when they could be used last.
    last: Texts,
    /// As they were found last.
    found: Option<Texts>,
}

impl CredentialFiles {
    /// Those of this node, in this file or directory, and what is in them. The certificate's time may be over, or not have
    /// begun: there is none better, and the clock may be wrong.
    ///
    /// # Errors
    /// See [`CredentialError`].
    pub fn open(path: PathBuf, node: NodeId) -> Result<(Self, Credential), CredentialError> {
        let last = Texts::read(&path)?;
        let credential = last.parse()?;
        let cluster = credential.certificate().identity.cluster().to_owned();
        let this = Self { path, node, cluster, last, found: None };
        this.check_owner(&credential)?;
        Ok((this, credential))
    }

    /// What is new in them; nothing if they are as they were, or in the middle of being copied: what has changed counts once
    /// it is found a second time. A certificate whose time is not `now`, in seconds since 1970, takes no other one's place.
    ///
    /// # Errors
    /// See [`CredentialError`].
    pub fn read(&mut self, now: i64) -> Result<Option<Credential>, CredentialError> {
        let list = Texts::read_list(&self.path)?;
        let is_list_gone = list.is_none() && self.last.revoked.is_some();
        let revoked = list.or_else(|| self.last.revoked.clone());
        let pem = Texts::read_pem(&self.path);
        let found = Texts { pem: pem.as_ref().unwrap_or(&self.last.pem).clone(), revoked };
        let before = self.found.replace(found.clone());
        if found == self.last {
            pem?;
            let why = "it is gone: copy it anew, or restart the node to let in again whom it named";
            return if is_list_gone { Err(CredentialError::Revoked(why.to_owned())) } else { Ok(None) };
        }
        let Some(before) = before.filter(|before| before.revoked == found.revoked) else { return Ok(None) };
        // Both at once, if they can be used: the new list may name the old certificate.
        let both = if before == found { self.take(found.clone(), now).map(Some) } else { Ok(None) };
        if found.revoked == self.last.revoked || matches!(both, Ok(Some(_))) {
            return both;
        }
        // Who is revoked is kept out, whatever has become of the certificate.
        self.take(Texts { pem: self.last.pem.clone(), revoked: found.revoked }, now)
            .map(Some)
            .map_err(|error| both.err().unwrap_or(error))
    }

    /// Uses these from now on, if they are fit.
    fn take(&mut self, found: Texts, now: i64) -> Result<Credential, CredentialError> {
        let credential = found.parse()?;
        self.check_owner(&credential)?;
        if self.last.pem != found.pem {
            check_time(credential.certificate(), now)?;
            // By the new list: an authority that is revoked need not be kept.
            let before = Texts { pem: self.last.pem.clone(), revoked: found.revoked.clone() }.parse();
            let is_kept = |root| credential.believed.roots.contains(root);
            if before.as_ref().is_ok_and(|before| !before.believed.roots.iter().any(is_kept)) {
                return Err(CredentialError::OtherAuthority);
            }
        }
        self.last = found;
        Ok(credential)
    }

    fn check_owner(&self, credential: &Credential) -> Result<(), CredentialError> {
        let identity = &credential.certificate().identity;
        Err(CredentialError::Owner(match identity.who() {
            Who::Node(node) if *node != self.node => format!("node {node}"),
            Who::User { name, .. } => format!("a user, {name:?}"),
            Who::Node(_) if identity.cluster() != self.cluster => {
                format!("a node of cluster {:?}", identity.cluster())
            }
            Who::Node(_) => return Ok(()),
        }))
    }
}

/// What the files of a credential say.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Texts {
    /// All parts, whether they are one file or three.
    pem: Vec<u8>,
    /// Nothing, if there is no such file.
    revoked: Option<Vec<u8>>,
}

impl Texts {
    fn read(path: &Path) -> Result<Self, CredentialError> {
        Ok(Self { pem: Self::read_pem(path)?, revoked: Self::read_list(path)? })
    }

    fn read_pem(path: &Path) -> Result<Vec<u8>, CredentialError> {
        if path.is_dir() {
            let parts = PARTS
                .iter()
                .map(|part| read_file(&path.join(part)).map_err(|error| CredentialError::Part(part, error)));
            return Ok(parts.collect::<Result<Vec<_>, _>>()?.join(&b'\n'));
        }
        read_file(path).map_err(CredentialError::File)
    }

    fn read_list(path: &Path) -> Result<Option<Vec<u8>>, CredentialError> {
        let directory = if path.is_dir() { path } else { path.parent().unwrap_or(Path::new("")) };
        let list = directory.join(Revoked::FILE);
        match read_file(&list) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(CredentialError::Revoked(format!("{}: {error}", list.display()))),
            Ok(list) => Ok(Some(list)),
        }
    }

    fn parse(&self) -> Result<Credential, CredentialError> {
        let revoked = self.revoked.as_ref().map(|list| Revoked::parse(&String::from_utf8_lossy(list)));
        Credential::from_pem(&self.pem, revoked.transpose()?.unwrap_or_default())
    }
}

/// A path that was mistyped may name a backup, or a device that has no end.
fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    match File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut text)? as u64 {
        ..=MAX_FILE_BYTES => Ok(text),
        _ => Err(io::Error::other("it has more than 1 MiB, so it is not the right file")),
    }
}

fn versions<S: ConfigSide>(builder: ConfigBuilder<S, WantsVersions>) -> ConfigBuilder<S, WantsVerifier> {
    builder.with_protocol_versions(&[&rustls::version::TLS13]).expect("the provider has TLS 1.3")
}

/// What the program has installed for `rustls`, if anything: whoever uses the client as a library may have to take another,
/// such as one that an office has approved. Else `ring`.
pub(super) fn provider() -> Arc<CryptoProvider> {
    CryptoProvider::get_default().cloned().unwrap_or_else(|| Arc::new(ring_provider()))
}

/// Deprecated, as it has no key exchange against which a quantum computer could do nothing. The one that has takes
/// several times as long to build as all the rest: see `docs/decisions.md`.
#[expect(deprecated)]
fn ring_provider() -> CryptoProvider {
    // Its first choice, P-384, takes a node ten times as long as these, and gains nothing beside 128-bit certificates.
    let kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
    CryptoProvider { kx_groups, ..ring::default_provider() }
}
