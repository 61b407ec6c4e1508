//! The listener's certificate, and the authentication of callers by theirs.

mod etcd;
pub mod standard;

use std::path::Path;
use std::sync::Arc;

use kvstore_core::time::Instant;
use kvstore_core::types::account::Account;
use kvstore_core::types::identity::{Identity, Principal};
use kvstore_core::worker::Wake;
use kvstore_net::tls::{Credential, CredentialFiles, Tls, TlsError};
use kvstore_support::Renewal;
use rustls::PeerMisbehaved;

pub use self::etcd::{EtcdTls, EtcdTlsFlags};
use crate::api::{Code, Status};

/// The ALPN protocols, in order of preference. curl offers both, and JSON is served only over HTTP/1.1. gRPC
/// clients offer only `h2`.
const PROTOCOLS: [&[u8]; 2] = [b"http/1.1", b"h2"];

/// What a caller's certificate has proven, or the error for all its requests except probes.
pub type Authentication = Result<Certified, Status>;

/// What a caller's certificate has proven. The default is a caller without one.
#[derive(Clone, Debug, Default)]
pub struct Certified {
    /// The identity in the certificate, under `--listen-tls`.
    pub identity: Option<Arc<Identity>>,
    /// The certificate's common name, under `--client-cert-auth`. It is never empty.
    pub common_name: Option<Arc<str>>,
    /// The account of the certificate's holder, whose share of each limit the caller uses.
    pub account: Option<Account>,
}

/// A change to the listener's files that can affect open connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrustChange {
    /// More certificates may be revoked.
    Revocations,
    /// A CA is no longer trusted.
    LostCa,
}

/// When the listener's certificates expire, in seconds since 1970.
#[derive(Clone, Debug)]
pub struct Expiries {
    /// The time for the gateway's certificate, or for a CA in its chain if that is earlier.
    pub serving: i64,
    /// A description and the time for each CA that is trusted to identify callers.
    pub cas: Vec<(String, i64)>,
}

/// The certificates of a listener that serves TLS. They follow their files.
pub trait ListenerTls {
    /// Logs which callers are accepted.
    fn log_trust(&self);

    /// Returns whether only callers with a certificate can make calls.
    fn requires_certificate(&self) -> bool;

    /// Switches to changed files. The event loop must call it in every turn.
    fn advance(&mut self, now: Instant) -> Option<TrustChange>;

    /// Starts TLS on an accepted connection.
    fn accept(&self) -> Tls;

    /// Authenticates the caller of a completed handshake, which has verified the signatures and validity periods of
    /// any certificates. Revocations are checked here, so that the caller gets an error that explains itself.
    ///
    /// # Errors
    /// Fails with `Unauthenticated` if the certificate is missing or not accepted.
    fn authenticate(&self, tls: &Tls) -> Authentication;

    /// Returns when the current certificates expire.
    fn expiries(&self) -> Expiries;
}

/// The listener of `--listen-tls`, whose certificates are those of the cluster.
pub struct ClusterTls {
    credential: Credential,
    renewal: Renewal,
}

impl ClusterTls {
    /// Reads a PEM file or a credential directory, and the revocation list next to it.
    ///
    /// # Errors
    /// Fails if the files are unusable, or do not hold a server's certificate.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let (files, credential) = CredentialFiles::open_for_gateway(path.to_owned())?;
        // The thread need not wake the event loop, because the service's probes cause several turns per second.
        let wake: Wake = Arc::new(|| ());
        let renewal = Renewal::start(files, &wake, Instant::ZERO)?;
        Ok(Self { credential: credential.for_gateway(&PROTOCOLS), renewal })
    }
}

impl ListenerTls for ClusterTls {
    fn log_trust(&self) {
        log::info!("{}", self.credential.trust_summary());
    }

    fn requires_certificate(&self) -> bool {
        true
    }

    fn advance(&mut self, now: Instant) -> Option<TrustChange> {
        self.renewal.on_time(now, &self.credential);
        let renewed = self.renewal.take_changed(now)?.for_gateway(&PROTOCOLS);
        let previous = std::mem::replace(&mut self.credential, renewed);
        Some(if self.credential.trusts_all_of(&previous) {
            TrustChange::Revocations
        } else {
            TrustChange::LostCa
        })
    }

    fn accept(&self) -> Tls {
        self.credential.accept()
    }

    fn authenticate(&self, tls: &Tls) -> Authentication {
        // The handshake accepts a caller without a certificate, because probes have none.
        let identity = self.credential.identify(tls.peer().ok_or_else(missing)?).map_err(rejected)?;
        match identity.who() {
            Principal::User { .. } => Ok(Certified {
                identity: Some(Arc::new(identity.clone())),
                common_name: None,
                account: Some(Account::of(Some(identity))),
            }),
            // A removed node's certificate must not work, and only the nodes know for certain who the members are.
            Principal::Node(id) => Err(rejected(format!(
                "the certificate of node {id} cannot call a gateway: use a user's certificate"
            ))),
        }
    }

    fn expiries(&self) -> Expiries {
        Expiries { serving: self.credential.expiry().at, cas: self.credential.ca_expiries().collect() }
    }
}

fn rejected(why: String) -> Status {
    Status::new(Code::UNAUTHENTICATED, why)
}

fn missing() -> Status {
    rejected("a client certificate is required: pass one with --cert and --key".to_owned())
}

/// Explains for the log why a caller's TLS has failed. Some of the errors' texts give advice for the client of a node.
pub(super) fn explain(error: &TlsError) -> String {
    match error {
        TlsError::Plain => "it does not use TLS: use an https:// URL".to_owned(),
        TlsError::Incompatible(why) => {
            format!("it must support TLS 1.2 or 1.3 with X25519 or P-256, and AES-GCM or ChaCha20 ({why:?})")
        }
        // Many clients withhold a certificate that the handshake shows to be unacceptable.
        TlsError::Protocol(rustls::Error::NoCertificatesPresented) => {
            "it presented no certificate: give it one from a CA in --trusted-ca-file, with a P-256, P-384, Ed25519 \
             or RSA key"
                .to_owned()
        }
        TlsError::Protocol(rustls::Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName)) => {
            "its TLS server name (SNI) is not a host name or an IP address: configure the client with one".to_owned()
        }
        TlsError::Protocol(_) => error.to_string(),
        TlsError::Certificate(_) | TlsError::Rejected(_) => format!("TLS failed: {error}"),
    }
}
