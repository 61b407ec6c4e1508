//! Decides which connections use TLS, and reports on the certificates.

use std::collections::BTreeMap;
use std::io;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::NodeId;
use kvstore_protocol::client::{SecurityStatus, Warning, WarningKind};
use kvstore_store::Users;
use kvstore_tls::{Credential, NOTICE_SECONDS, Revoked, Role, Tls, day, unix_now};

/// How long after its last use a client's certificate is still reported. That spans the pause
/// between two weekly backups.
const RECENT: Duration = Duration::from_hours(8 * 24);
/// The most certificates of clients that are reported.
const MAX_EXPIRING: usize = 64;
/// A certificate that lasts for fewer seconds is renewed by a program, so its expiry is no news.
const SHORT_LIFETIME: i64 = 2 * 24 * 60 * 60;

/// The last use of a client's certificate that expires soon.
#[derive(Clone, Debug)]
struct Expiring {
    name: String,
    expires: i64,
    used_at: Instant,
}

/// A node's TLS policy: a node with a credential accepts no plain text on its main port.
#[derive(Clone, Debug, Default)]
pub struct Encryption {
    /// This node's key and certificates, or `None` without TLS.
    credential: Option<Credential>,
    /// Whether other machines can connect in plain text.
    is_exposed: bool,
    /// The digest of the table of users whose revocations `credential` has.
    users_digest: u64,
    /// The certificates of clients that expire soon, by serial number.
    expiring: BTreeMap<String, Expiring>,
}

impl Encryption {
    /// Enables TLS with `credential`.
    pub fn new(credential: Credential) -> Self {
        Self { credential: Some(credential), ..Self::default() }
    }

    /// Records whether other machines can connect in plain text, so that `kv_client status` can
    /// report it.
    pub(crate) fn with_exposure(self, is_exposed: bool) -> Self {
        Self { is_exposed, ..self }
    }

    /// Returns the credential in use, or `None` without TLS.
    pub(crate) fn credential(&self) -> Option<&Credential> {
        self.credential.as_ref()
    }

    /// Returns whether clients and nodes pass the same TLS handshake, so that a client's
    /// certificate could be presented as a node's.
    pub(crate) fn is_shared_with_clients(&self) -> bool {
        self.credential.as_ref().is_some_and(|credential| credential.role() == Role::Node)
    }

    /// Returns the security section of the node's status.
    pub(crate) fn status(&self) -> SecurityStatus {
        let first = self.credential.as_ref().and_then(Credential::first_to_expire);
        SecurityStatus {
            insecure: self.is_exposed,
            certificate_expires: first.as_ref().map(|first| first.expires.try_into().unwrap_or(0)),
            expiring_ca: first
                .filter(|first| first.is_ca)
                .map(|ca| ca.to_string())
                .unwrap_or_default(),
            last_error: self.credential.as_ref().map_or_default(Credential::last_error),
        }
    }

    /// Returns a hash of the revocation file, or `None` without TLS.
    pub(crate) fn revocation_file(&self) -> Option<u64> {
        self.credential.as_ref().map(Credential::revocation_digest)
    }

    /// Rejects the certificates that `users` revoke from now on. Returns whether they may have changed.
    pub(crate) fn follow_users(&mut self, users: &Users) -> bool {
        let Some(credential) = &self.credential else { return false };
        if std::mem::replace(&mut self.users_digest, users.table_digest()) == self.users_digest {
            return false;
        }
        let revocations = users.revocations().iter();
        for revocation in revocations.clone() {
            self.expiring.remove(&revocation.serial);
        }
        credential
            .set_revoked_clients(Revoked::of(revocations.map(|it| (&*it.issuer, &*it.serial))));
        true
    }

    /// Remembers the certificate of the client of `tls`, if it expires soon.
    pub(crate) fn note_client(&mut self, now: Instant, tls: &Tls) {
        let Some((validity, name, serial)) = tls.peer_validity() else { return };
        let expires = validity.end;
        if expires - unix_now() >= NOTICE_SECONDS || expires - validity.start < SHORT_LIFETIME {
            return;
        }
        self.expiring.insert(serial.into(), Expiring { name: name.into(), expires, used_at: now });
        if self.expiring.len() > MAX_EXPIRING {
            let oldest = self.expiring.values().map(|it| it.used_at).min();
            self.expiring.extract_if(.., |_, it| Some(it.used_at) == oldest).next();
        }
    }

    /// Returns the certificates of recent clients that expire soon: when each does, in seconds since
    /// 1970, and its name with its serial number.
    pub(crate) fn expiring_clients(&self, now: Instant) -> impl Iterator<Item = (i64, String)> {
        let recent = self.expiring.iter().filter(move |(_, it)| now.since(it.used_at) < RECENT);
        recent.map(|(serial, it)| (it.expires, format!("{} (serial {serial})", it.name)))
    }

    /// Returns the warnings of the node `member` about its revocation file and its clients.
    pub(crate) fn warnings(&self, now: Instant, member: NodeId) -> impl Iterator<Item = Warning> {
        let of_file = self.credential.iter().filter_map(Credential::revocation_warning);
        let of_clients = self.expiring_clients(now).map(|(expires, certificate)| {
            let ends = if expires > unix_now() { "expires on" } else { "expired on" };
            format!(
                "the certificate of the client {certificate} {ends} {}: renew it, and then revoke \
                 the old one",
                day(expires)
            )
        });
        let messages = of_file.map(move |text| format!("node {member}: {text}")).chain(of_clients);
        messages.map(move |message| Warning { kind: WarningKind::Certificate, member, message })
    }

    /// Returns whether the node's main port requires TLS.
    pub(crate) fn rejects_plain(&self) -> bool {
        self.credential.is_some()
    }

    /// Returns the TLS state for an incoming connection, or `None` without TLS.
    pub(crate) fn accept(&self) -> Option<Tls> {
        self.credential.as_ref().map(Credential::accept)
    }

    /// Returns the TLS state for a connection to the node at `address`, or `None` without TLS.
    pub(crate) fn dial(&self, address: &str) -> io::Result<Option<Tls>> {
        self.credential.as_ref().map(|credential| credential.dial(address)).transpose()
    }
}
