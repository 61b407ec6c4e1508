//! A process's certificate, its private key, and the CAs that it trusts. Clients, gateways and
//! members all use this one type, with different [roles](Role).

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use kvstore_core::worker::ThreadGroup;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::server::{Acceptor, NoServerSessionStorage};
use rustls::{ClientConfig, ClientConnection, DistinguishedName, ServerConfig};
use thiserror::Error;

use super::certificate::{Certificate, Side};
use super::local::LocalCertificate;
use super::reload::{self, Source};
use super::trust::TrustedCas;
use super::verifier::Verifier;
use super::{HandshakeState, NODE_PROTOCOL, Revoked, Tls, host_of, provider, revoked, unix_now};

/// The paths of a credential's files, in the formats that etcd and OpenSSL use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CredentialFiles {
    /// The trusted CAs, in PEM format. Without this file, the system's CAs verify the servers that
    /// are dialled.
    pub ca: Option<PathBuf>,
    /// The certificate to present, followed by any intermediate CAs, in PEM format. A client may
    /// have none.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`, in PEM format.
    pub key: Option<PathBuf>,
    /// A certificate revocation list, in PEM or DER format.
    pub crl: Option<PathBuf>,
}

/// What a process uses a credential for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It dials servers.
    #[default]
    Client,
    /// It accepts clients, and offers them HTTP/1.1 and HTTP/2.
    Gateway,
    /// It dials and accepts the other members of its cluster.
    Peer,
    /// Like `Peer`, on a port that also serves clients. Health probes have no certificate, so the
    /// handshake succeeds without one, and only [`Tls::identify`] fails.
    Node,
}

/// The settings of a credential that are not in its files.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// What the credential is used for.
    pub role: Role,
    /// Whether the common name in a client's certificate is taken as the name of the user that
    /// makes its requests.
    pub names_users: bool,
    /// Unless this is empty, a peer's certificate must have one of these common names.
    pub allowed_names: Vec<String>,
    /// Unless this is empty, a peer's certificate must be valid for one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// Whether a dialled server may present any certificate. TLS then only encrypts.
    pub trusts_any_server: bool,
    /// The certificate file and the key file for outgoing connections, if they differ from those
    /// for incoming ones.
    pub dialling_files: Option<[PathBuf; 2]>,
    /// The group of the thread that reloads the files.
    pub threads: ThreadGroup,
}

/// Why a credential cannot be loaded. The message names the file, if there is one.
#[derive(Clone, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct CredentialError {
    message: String,
    /// The operating system's error number, if a file could not be read.
    errno: Option<i32>,
}

impl CredentialError {
    pub(super) fn new(message: String) -> Self {
        Self { message, errno: None }
    }

    pub(super) fn of_read(message: String, cause: &std::io::Error) -> Self {
        Self { message, errno: cause.raw_os_error() }
    }

    /// Returns the operating system's error if a file could not be read.
    pub fn os_error(&self) -> Option<std::io::Error> {
        self.errno.map(std::io::Error::from_raw_os_error)
    }
}

/// Shows the message, because a `main` that returns this error prints this form.
impl std::fmt::Debug for CredentialError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.message)
    }
}

/// The CAs that a process trusts, and the certificate that it presents. Clones share the same data.
///
/// Only [`read`](Self::read) and [`from_pem`](Self::from_pem) are part of the client's stable API.
/// The other methods serve this project's programs.
#[derive(Clone, Debug)]
pub struct Credential(pub(super) Arc<Shared>);

#[derive(Debug)]
pub(super) struct Shared {
    /// The credential's current contents. The lock is never held while a file is read, so a slow
    /// disk cannot delay an event loop.
    pub(super) current: Mutex<Arc<Loaded>>,
    /// Why the files cannot be reloaded, or an empty string.
    pub(super) last_error: Mutex<String>,
    pub(super) sources: Mutex<Vec<Source>>,
    /// The first contents and sources, which the child of a fork can read without a lock.
    origin: (Arc<Loaded>, Vec<Source>),
    /// Ends the thread that reloads the files, by being dropped.
    pub(super) reloader: OnceLock<Sender<!>>,
}

/// A part of a credential that has its own files. The parts are reloaded separately, so that a
/// damaged one cannot delay a renewal or a revocation in another.
#[derive(Clone, Copy, Debug)]
pub(super) enum Part {
    Cas,
    Revocations,
    Certificate,
    DiallingCertificate,
}

/// The contents of a credential at one time. A connection keeps the contents that were current when
/// it started.
#[derive(Clone, Debug, Default)]
pub(super) struct Loaded {
    pub(super) verifier: Arc<Verifier>,
    certificate: Option<Arc<LocalCertificate>>,
    /// The certificate for outgoing connections, if it differs from `certificate`.
    dialling: Option<Arc<LocalCertificate>>,
    /// The number of reloads that have removed a trusted CA.
    pub(super) removals: u64,
}

impl Credential {
    /// Reads a client's credential.
    ///
    /// A thread reads the files again every two seconds. The client then switches to a renewed
    /// certificate, and disconnects from a server that is no longer trusted. While a file is
    /// unusable, its last contents stay in force.
    ///
    /// # Errors
    /// Fails if a file is unusable, or if the certificate has expired or does not match the key.
    pub fn read(files: &CredentialFiles) -> Result<Self, CredentialError> {
        Self::open(files, Policy::default())
    }

    /// Parses a client's credential from PEM text: the trusted CAs, and a certificate with its key.
    /// If `ca` is `None`, the system's CAs are trusted. If `certificate` is `None`, the client
    /// presents none.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub fn from_pem(
        ca: Option<&str>,
        certificate: Option<(&str, &str)>,
    ) -> Result<Self, CredentialError> {
        Self::parse(ca, certificate, Policy::default())
    }

    /// Reads a credential like [`read`](Self::read), with the role in `policy`.
    ///
    /// # Errors
    /// Fails like `read`, and also if a [`Role::Node`] would reject its own certificate both now
    /// and later.
    pub fn open(files: &CredentialFiles, policy: Policy) -> Result<Self, CredentialError> {
        let certificate = match (&files.cert, &files.key) {
            (Some(cert), Some(key)) => Some(vec![cert.clone(), key.clone()]),
            (None, None) => None,
            _ => {
                return Err(CredentialError::new(
                    "a certificate and its key must be given together".to_owned(),
                ));
            }
        };
        let parts = [
            (Part::Cas, files.ca.clone().map(|path| vec![path])),
            (Part::Revocations, files.crl.clone().map(|path| vec![path])),
            (Part::Certificate, certificate),
            (Part::DiallingCertificate, policy.dialling_files.clone().map(Vec::from)),
        ];
        let threads = policy.threads.clone();
        let mut loaded = Loaded::new(policy);
        let mut sources = Vec::new();
        for (part, paths) in parts {
            if let Some(paths) = paths {
                sources.push(Source::open(part, paths, &mut loaded)?);
            }
        }
        let credential = Self::new(loaded, sources)?;
        reload::start(&credential, &threads)?;
        Ok(credential)
    }

    /// Parses a credential like [`from_pem`](Self::from_pem), with the role in `policy`.
    ///
    /// # Errors
    /// See [`open`](Self::open).
    pub fn parse(
        ca: Option<&str>,
        certificate: Option<(&str, &str)>,
        policy: Policy,
    ) -> Result<Self, CredentialError> {
        let mut loaded = Loaded::new(policy);
        if let Some(ca) = ca {
            loaded.set(Part::Cas, &[ca.into()]).map_err(CredentialError::new)?;
        }
        if let Some((chain, key)) = certificate {
            loaded
                .set(Part::Certificate, &[chain.into(), key.into()])
                .map_err(CredentialError::new)?;
        }
        Self::new(loaded, Vec::new())
    }

    fn new(mut loaded: Loaded, sources: Vec<Source>) -> Result<Self, CredentialError> {
        let verifier = Arc::make_mut(&mut loaded.verifier);
        let role = verifier.policy.role;
        if !verifier.has_ca_file() && role != Role::Gateway && !verifier.policy.trusts_any_server {
            verifier.cas = Arc::new(TrustedCas::of_system());
        }
        if role != Role::Client && loaded.certificate.is_none() {
            return Err(CredentialError::new("a server needs a certificate".to_owned()));
        }
        if role == Role::Node {
            loaded.check_local_eventually().map_err(CredentialError::new)?;
        }
        Ok(Self::starting_with(Arc::new(loaded), sources))
    }

    fn starting_with(loaded: Arc<Loaded>, sources: Vec<Source>) -> Self {
        Self(Arc::new(Shared {
            origin: (Arc::clone(&loaded), sources.clone()),
            current: Mutex::new(loaded),
            last_error: Mutex::default(),
            sources: Mutex::new(sources),
            reloader: OnceLock::new(),
        }))
    }

    /// Returns the credential that replaces this one in the child of a fork, with a thread of its own.
    /// It works even if the child may no longer read the files, as after a change of its account.
    ///
    /// # Errors
    /// Fails if the thread cannot start.
    pub fn in_child(&self) -> Result<Self, CredentialError> {
        let (first, sources) = self.0.origin.clone();
        let loaded = self.0.current.try_lock().map_or(first, |current| Arc::clone(&current));
        let credential = Self::starting_with(loaded, sources);
        reload::start(&credential, &ThreadGroup::default())?;
        Ok(credential)
    }

    pub(super) fn loaded(&self) -> Arc<Loaded> {
        lock(&self.0.current).clone()
    }

    /// Starts TLS on a connection to the `HOST:PORT` in `address`. The server's certificate must be
    /// valid for that host.
    ///
    /// # Errors
    /// Fails if the host is neither a valid DNS name nor an IP address.
    pub fn dial(&self, address: &str) -> io::Result<Tls> {
        let loaded = self.loaded();
        let host = ServerName::try_from(host_of(address).to_owned()).map_err(io::Error::other)?;
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(rustls::ALL_VERSIONS)
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(loaded.verifier.clone());
        let mut config = match loaded.presented_by(Side::Client) {
            Some(certificate) => builder.with_client_cert_resolver(certificate.key.clone()),
            None => builder.with_no_client_auth(),
        };
        // A resumed session would skip the certificate check.
        config.resumption = Resumption::disabled();
        // In TLS 1.2, two sessions can have the same channel binding unless they use the extended
        // master secret.
        config.require_ems = true;
        if loaded.verifier.policy.role != Role::Client {
            // Also offer HTTP/1.1. If an HTTP server runs at the address by mistake, it would
            // otherwise abort the handshake, and this node could not report what it has reached.
            config.alpn_protocols = vec![NODE_PROTOCOL.to_vec(), b"http/1.1".to_vec()];
        }
        let connection = ClientConnection::new(Arc::new(config), host).map_err(io::Error::other)?;
        Ok(Tls::new(HandshakeState::open(connection.into()), Side::Client, self.clone(), loaded))
    }

    /// Starts TLS on an accepted connection. If there is a CA file, the client needs a certificate.
    ///
    /// # Panics
    /// Panics if this is a client's credential without a certificate.
    #[must_use]
    pub fn accept(&self) -> Tls {
        self.accept_offering(&[])
    }

    /// Like [`accept`](Self::accept), but selects the first of `protocols` that the client offers
    /// through ALPN.
    ///
    /// # Panics
    /// Panics if this is a client's credential without a certificate.
    #[must_use]
    pub fn accept_offering(&self, protocols: &[&str]) -> Tls {
        let loaded = self.loaded();
        let certificate = loaded.certificate.as_ref().expect("a server has a certificate");
        // Allow TLS 1.2, because etcd's clients 3.5.0 to 3.5.7 support nothing newer.
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(rustls::ALL_VERSIONS)
            .expect("the provider has a cipher suite")
            .with_client_cert_verifier(loaded.verifier.clone())
            .with_cert_resolver(certificate.key.clone());
        // A resumed session would skip the certificate check.
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let state = HandshakeState::Greeting(Acceptor::default(), Arc::new(config));
        Tls::new(state, Side::Server, self.clone(), loaded)
    }

    /// Returns what the credential is used for.
    #[must_use]
    pub fn role(&self) -> Role {
        self.loaded().verifier.policy.role
    }

    /// Returns the certificate that is presented, if there is one.
    #[must_use]
    pub fn certificate(&self) -> Option<Certificate> {
        self.loaded().certificate.as_ref().map(|certificate| certificate.leaf().clone())
    }

    /// Returns the first to expire among the presented certificates and the CAs that they depend
    /// on.
    #[must_use]
    pub fn first_to_expire(&self) -> Option<Certificate> {
        let loaded = self.loaded();
        let cas = self.cas();
        let issuers = loaded.presented().filter_map(|certificate| {
            cas.iter().filter(|ca| ca.subject == certificate.issuer).max_by_key(|ca| ca.expires)
        });
        loaded.presented().chain(issuers).min_by_key(|certificate| certificate.expires).cloned()
    }

    /// Returns a warning if a presented certificate, or a CA that a node needs for its own
    /// certificate, is not valid yet by this machine's clock.
    ///
    /// That is no reason to exit. A machine often boots with an old time, and corrects it seconds
    /// later.
    #[must_use]
    pub fn early_start_warning(&self) -> Option<String> {
        let (loaded, now) = (self.loaded(), unix_now());
        let is_rejected = loaded.check_local(now).is_err();
        let cas = loaded.verifier.cas.newest().map(|ca| &ca.certificate).filter(|_| is_rejected);
        let last = loaded.presented().chain(cas).max_by_key(|certificate| certificate.begins)?;
        let seconds = last.begins.saturating_sub(now);
        (seconds > 0).then(|| {
            format!(
                "{last} is not valid yet, and connections may fail until it is: check the clocks. \
                 By this machine's clock, it becomes valid in {seconds} s"
            )
        })
    }

    /// Returns the certificates in the CA file, omitting each CA for which the file also has a
    /// renewed certificate. A listener requires client certificates unless the result is empty.
    #[must_use]
    pub fn cas(&self) -> Vec<Certificate> {
        let verifier = &self.loaded().verifier;
        if !verifier.has_ca_file() {
            return Vec::new();
        }
        verifier.cas.newest().map(|ca| ca.certificate.clone()).collect()
    }

    /// Returns whether `revoked` has a certificate that this process presents.
    #[must_use]
    pub fn is_in(&self, revoked: &Revoked) -> bool {
        self.loaded().presented().any(|it| revoked.contains(&it.issuer_name, &it.serial))
    }

    /// Returns a hash of the certificates in the revocation file, which is 0 if there are none.
    #[must_use]
    pub fn revocation_digest(&self) -> u64 {
        self.loaded().verifier.revoked.digest
    }

    /// Returns a warning if the revocation file has the list of a CA that is not trusted.
    #[must_use]
    pub fn revocation_warning(&self) -> Option<String> {
        let loaded = self.loaded();
        let cas = loaded.verifier.cas.newest().map(|ca| &ca.certificate);
        let known = Vec::from_iter(cas.chain(loaded.presented()));
        let issuer = loaded.verifier.revoked.unknown_issuer(&known)?;
        Some(format!(
            "its revocation file has a list of {issuer:?}, which is not a trusted CA: use the list \
             of the CA that signs the certificates. If that is an intermediate CA, add it to the CA \
             file"
        ))
    }

    /// Returns whether a client's DER-encoded certificate is accepted at `now`, in seconds
    /// since 1970. For fuzzing.
    pub fn accepts_client(&self, certificate: &[u8], now: i64) -> bool {
        self.loaded().verifier.verify(Side::Client, &certificate.into(), &[], None, now).is_ok()
    }

    /// Returns why the files cannot be reloaded, or an empty string if they can.
    #[must_use]
    pub fn last_error(&self) -> String {
        lock(&self.0.last_error).clone()
    }
}

impl Loaded {
    fn new(policy: Policy) -> Self {
        Self { verifier: Arc::new(Verifier { policy, ..Verifier::default() }), ..Self::default() }
    }

    /// Replaces `part` with the contents of its one or two `files`.
    pub(super) fn set(&mut self, part: Part, files: &[Vec<u8>]) -> Result<(), String> {
        let certificate = |side| LocalCertificate::parse(side, &files[0], &files[1]).map(Arc::new);
        match part {
            Part::Cas => {
                let cas = TrustedCas::parse(&files[0])?;
                self.removals += u64::from(!cas.trusts_all_of(&self.verifier.cas));
                let verifier = Arc::make_mut(&mut self.verifier);
                verifier.subjects = cas
                    .newest()
                    .map(|ca| DistinguishedName::in_sequence(&ca.anchor.subject))
                    .collect();
                verifier.cas = Arc::new(cas);
            }
            Part::Revocations => {
                Arc::make_mut(&mut self.verifier).revoked = revoked::read(&files[0])?.into()
            }
            Part::Certificate if self.verifier.policy.role == Role::Client => {
                self.certificate = Some(certificate(Side::Client)?);
            }
            Part::Certificate => self.certificate = Some(certificate(Side::Server)?),
            Part::DiallingCertificate => self.dialling = Some(certificate(Side::Client)?),
        }
        Ok(())
    }

    /// Returns the certificate with which this process acts as `side`.
    pub(super) fn presented_by(&self, side: Side) -> Option<&LocalCertificate> {
        match (side, &self.dialling) {
            (Side::Client, Some(dialling)) => Some(dialling),
            _ => self.certificate.as_deref(),
        }
    }

    /// Returns the certificates that this process presents on either side, with their intermediate
    /// CAs.
    fn presented(&self) -> impl Iterator<Item = &Certificate> {
        self.certificate.iter().chain(&self.dialling).flat_map(|local| &local.chain)
    }

    /// Checks that the certificate of `part` is valid at `now`, in seconds since 1970. Checks
    /// nothing for the other parts.
    pub(super) fn check_validity(&self, part: Part, now: i64) -> Result<(), String> {
        let local = match part {
            Part::Certificate => self.certificate.as_deref(),
            Part::DiallingCertificate => self.dialling.as_deref(),
            Part::Cas | Part::Revocations => None,
        };
        let Some(leaf) = local.map(LocalCertificate::leaf) else { return Ok(()) };
        leaf.validity_error(now).map_or(Ok(()), |why| Err(format!("{leaf} {why}")))
    }

    /// Like [`check_local`](Self::check_local), but also succeeds if the check will succeed once a
    /// certificate or a CA has become valid.
    fn check_local_eventually(&self) -> Result<(), String> {
        let leaves = self.certificate.iter().chain(&self.dialling).map(|local| local.leaf());
        let first = leaves.map(|leaf| leaf.begins).fold(unix_now(), i64::max);
        let cas = self.verifier.cas.newest().map(|ca| &ca.certificate);
        let mut later = self.presented().chain(cas).map(|it| it.begins).filter(|at| *at > first);
        match self.check_local(first) {
            Err(_) if later.any(|at| self.check_local(at).is_ok()) => Ok(()),
            result => result,
        }
    }

    /// Checks that another member with the same CAs would accept this member's certificates at
    /// `time`, in seconds since 1970. It checks nothing for a client or a gateway, whose
    /// certificates may come from a CA that only their peers trust.
    pub(super) fn check_local(&self, time: i64) -> Result<(), String> {
        if matches!(self.verifier.policy.role, Role::Client | Role::Gateway) {
            return Ok(());
        }
        for side in [Side::Server, Side::Client] {
            if let Some(local) = self.presented_by(side) {
                let result = self.verifier.cas.verify(side, local.leaf(), &local.chain[1..], time);
                result.map_err(|why| {
                    format!("the other members would reject this one, because {}", why.message)
                })?;
            }
        }
        Ok(())
    }
}

/// Locks `mutex`. No code leaves the value half changed, so a panic cannot have damaged it.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
