//! TLS with ordinary X.509 certificates, for nodes, gateways and clients.
//!
//! A [`Credential`] holds a process's certificate and the CAs that it trusts, and reloads them when
//! their files change. It starts a [`Tls`] for each connection, which is a state machine that
//! converts bytes and does no socket I/O.
//!
//! A certificate proves only names: a server's hosts, and a client's common name. It grants no
//! permissions.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod blocking;
mod certificate;
mod credential;
mod local;
mod peer;
mod pem;
mod records;
mod reload;
mod revoked;
mod trust;
mod verifier;

use std::fmt;
use std::io::{self, BufRead, Write};
use std::sync::{Arc, OnceLock};

use bytes::BytesMut;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::UnixTime;
use rustls::server::{Accepted, AcceptedAlert, Acceptor, ServerConfig};
use rustls::{AlertDescription, Connection, InvalidMessage, IoState};
use thiserror::Error;

pub use self::blocking::BlockingTls;
use self::certificate::Side;
pub use self::certificate::{Certificate, NOTICE_SECONDS, day};
use self::credential::Loaded;
pub use self::credential::{Credential, CredentialError, CredentialFiles, Policy, Role};
use self::peer::PeerNames;
pub use self::records::MAX_RECORD_BYTES;
use self::records::Records;
pub use self::reload::{RELOAD_PERIOD, generation};
pub use self::revoked::Revoked;

/// The first byte of every TLS connection: the content type of a handshake record.
pub const FIRST_BYTE: u8 = 0x16;
/// The ALPN protocol name that a node sends when it connects to another node.
const NODE_PROTOCOL: &[u8] = b"kvstore-node";

/// A fatal error on a TLS connection.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum TlsError {
    /// This side rejected the peer's certificate. The message says why.
    #[error("{0}")]
    Certificate(String),
    /// The peer sent a fatal alert, usually because it rejected the local certificate.
    #[error("{0}")]
    Rejected(String),
    /// The peer sent data that is not TLS.
    #[error("the peer does not use TLS: use it on both sides or on neither")]
    Plain,
    /// The two sides have no TLS version, cipher suite or key exchange in common.
    #[error(
        "the peer must support TLS 1.2 or 1.3 with X25519 or P-256, and AES-GCM or ChaCha20 \
         ({0:?})"
    )]
    Incompatible(rustls::PeerIncompatible),
    /// The peer violated the TLS protocol.
    #[error("TLS failed: {0}")]
    Protocol(rustls::Error),
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> Self {
        match error {
            rustls::Error::AlertReceived(alert) => Self::Rejected(describe_alert(alert).to_owned()),
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Self::Plain,
            rustls::Error::InvalidCertificate(error) => {
                Self::Certificate(verifier::take_reason(&error))
            }
            rustls::Error::PeerIncompatible(why) => Self::Incompatible(why),
            error => Self::Protocol(error),
        }
    }
}

/// Returns the time by which certificates are checked, in seconds since 1970.
pub fn unix_now() -> i64 {
    seconds(UnixTime::now())
}

fn seconds(time: UnixTime) -> i64 {
    0_i64.saturating_add_unsigned(time.as_secs())
}

/// Returns the host of a `HOST:PORT`, without the brackets and the zone of an IPv6 address.
fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host.split_once('%').map_or(host, |(host, _)| host)
}

/// Returns the process-wide `rustls` crypto provider if one is installed, and otherwise `ring`. An
/// application that embeds the client may be required to use a certified provider.
pub fn provider() -> Arc<CryptoProvider> {
    // No `static` caches the result. After a fork during its initialisation, the child would wait for it
    // permanently.
    CryptoProvider::get_default().cloned().unwrap_or_else(|| Arc::new(ring_provider()))
}

/// Returns the `ring` provider. It is deprecated because it has no post-quantum key exchange, but
/// the alternative takes several times as long to build as the rest of the project.
#[expect(deprecated)]
fn ring_provider() -> CryptoProvider {
    // Omit P-384 from the default key exchange groups. It is ten times slower than X25519 and
    // P-256, and adds no security when the certificates provide only 128 bits.
    let kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
    CryptoProvider { kx_groups, ..ring::default_provider() }
}

/// Returns a message that explains a TLS alert from the peer and what to do about it.
fn describe_alert(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateExpired => {
            "the peer reports that a certificate has expired or is not valid yet"
        }
        AlertDescription::UnknownCA => {
            "the peer does not trust the CA that signed this certificate"
        }
        AlertDescription::DecryptError => {
            "the peer does not trust the CA or signature algorithm of this certificate, or the \
             private key does not match: see the peer's log"
        }
        AlertDescription::UnsupportedCertificate => {
            "the peer does not accept this certificate for this purpose: a client needs clientAuth \
             in its extended key usage, and a server needs serverAuth"
        }
        AlertDescription::CertificateRevoked => {
            "the peer reports that this certificate was revoked: request a new one"
        }
        AlertDescription::CertificateRequired => {
            "the peer requires a certificate: pass one, with its key"
        }
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "the peer does not accept this certificate: see the peer's log for the reason"
        }
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            "the peer has no TLS version, cipher or key type in common with this side: use TLS 1.2 \
             or 1.3, and P-256, P-384, Ed25519 or RSA keys"
        }
        _ => "the peer closed the connection with a TLS alert",
    }
}

/// The TLS state of one side of a connection.
#[derive(Debug)]
pub struct Tls {
    state: HandshakeState,
    side: Side,
    credential: Credential,
    /// The contents of `credential` with which the handshake started.
    loaded: Arc<Loaded>,
    /// The names in the peer's certificates, which are parsed only on demand.
    peer_names: OnceLock<Option<PeerNames>>,
    has_ended: bool,
    claims_to_be_node: bool,
    records: Records,
}

enum HandshakeState {
    /// The server is waiting for the TLS `ClientHello`, which can be parsed without cryptography.
    Greeting(Acceptor, Arc<ServerConfig>),
    /// The TLS `ClientHello` has arrived and waits for [`Tls::respond`]. The buffer holds any bytes
    /// that followed it.
    Greeted(Box<Accepted>, Arc<ServerConfig>, Vec<u8>),
    /// The handshake is in progress or complete.
    Open(Connection),
    /// The connection has failed. The buffer holds the alert that remains to be sent.
    Failed(Vec<u8>),
}

impl Tls {
    fn new(state: HandshakeState, side: Side, credential: Credential, loaded: Arc<Loaded>) -> Self {
        Self {
            state,
            side,
            credential,
            loaded,
            peer_names: OnceLock::new(),
            has_ended: false,
            claims_to_be_node: false,
            records: Records::default(),
        }
    }

    /// Converts a `rustls` error. An alert is only a one-byte code, so this adds which certificate
    /// was presented.
    fn explain(&self, error: rustls::Error) -> TlsError {
        match (error.into(), self.loaded.presented_by(self.side)) {
            (TlsError::Rejected(alert), Some(local)) => {
                let leaf = local.leaf();
                let invalid =
                    local.chain.iter().find_map(|one| Some((one, one.validity_error(unix_now())?)));
                let details = match invalid {
                    Some((certificate, why)) => format!("{certificate} {why}"),
                    None => format!("presented {leaf}, issued by {:?}", leaf.issuer),
                };
                let reload_error = self.credential.last_error();
                let separator = if reload_error.is_empty() { "" } else { "; " };
                TlsError::Rejected(format!("{alert} ({details}){separator}{reload_error}"))
            }
            (error, _) => error,
        }
    }

    /// Decrypts the bytes in `cipher` and appends the plaintext to `plain`. All decrypted data is
    /// returned by this call; none stays buffered.
    ///
    /// # Errors
    /// Any error is fatal to the connection. If [`Tls::has_output`] is true afterwards, an alert
    /// remains to be sent to the peer.
    pub fn open(&mut self, mut cipher: &[u8], plain: &mut BytesMut) -> Result<(), TlsError> {
        while !cipher.is_empty() && !self.has_ended {
            match &mut self.state {
                HandshakeState::Failed(_) => break,
                HandshakeState::Greeted(_, _, early) => {
                    early.extend_from_slice(cipher);
                    break;
                }
                HandshakeState::Greeting(acceptor, config) => {
                    if let Err(error) =
                        feed(self.records.next(&mut cipher), |bytes| acceptor.read_tls(bytes))
                    {
                        return Err(self.fail(error, None));
                    }
                    match acceptor.accept() {
                        Ok(None) => {}
                        Ok(Some(accepted)) => {
                            let protocols = accepted.client_hello().alpn();
                            self.claims_to_be_node = protocols
                                .is_some_and(|mut names| names.any(|name| name == NODE_PROTOCOL));
                            self.state = HandshakeState::Greeted(
                                Box::new(accepted),
                                config.clone(),
                                Vec::new(),
                            );
                        }
                        Err((error, alert)) => return Err(self.fail(error, Some(alert))),
                    }
                }
                HandshakeState::Open(connection) => {
                    let before = plain.len();
                    let is_handshaking = connection.is_handshaking();
                    let result = open(connection, self.records.next(&mut cipher), plain);
                    let plain_bytes = (!is_handshaking).then_some(plain.len() - before);
                    match result
                        .and_then(|state| self.records.on_opened(plain_bytes).map(|()| state))
                    {
                        Ok(state) => self.has_ended = state.peer_has_closed(),
                        Err(error) => {
                            let mut alert = Vec::new();
                            write(connection, &mut alert);
                            self.state = HandshakeState::Failed(alert);
                            return Err(self.explain(error));
                        }
                    }
                }
            }
        }
        if let HandshakeState::Open(connection) = &mut self.state
            && self.records.arrived == 0
        {
            // An empty read makes rustls shrink the buffer that it grew for a large record.
            let _ = connection.read_tls(&mut io::empty());
        }
        Ok(())
    }

    /// Responds to the client's hello if it has fully arrived, and otherwise does nothing.
    ///
    /// # Errors
    /// See [`Tls::open`].
    pub fn respond(&mut self, plain: &mut BytesMut) -> Result<(), TlsError> {
        match std::mem::replace(&mut self.state, HandshakeState::Failed(Vec::new())) {
            HandshakeState::Greeted(accepted, config, early) => {
                match accepted.into_connection(config) {
                    Ok(connection) => {
                        self.state = HandshakeState::open(connection.into());
                        self.open(&early, plain)
                    }
                    Err((error, alert)) => Err(self.fail(error, Some(alert))),
                }
            }
            state => {
                self.state = state;
                Ok(())
            }
        }
    }

    fn fail(&mut self, error: rustls::Error, alert: Option<AcceptedAlert>) -> TlsError {
        let mut output = Vec::new();
        if let Some(mut alert) = alert {
            alert.write_all(&mut output).expect("writing to memory cannot fail");
        }
        self.state = HandshakeState::Failed(output);
        error.into()
    }

    /// Returns whether the client's hello has arrived and is waiting for [`Tls::respond`].
    pub fn is_greeted(&self) -> bool {
        matches!(self.state, HandshakeState::Greeted(..))
    }

    /// Returns whether the next step of an incoming handshake needs public-key cryptography, which
    /// takes a fraction of a millisecond, or a few with a large RSA key.
    pub fn is_costly(&self) -> bool {
        match &self.state {
            HandshakeState::Greeted(..) => true,
            HandshakeState::Open(Connection::Server(connection)) => connection.is_handshaking(),
            _ => false,
        }
    }

    /// Returns whether the peer announced through ALPN that it is a node. This is not
    /// authenticated, so any client can announce it.
    pub fn claims_to_be_node(&self) -> bool {
        self.claims_to_be_node
    }

    /// Encrypts `plain` and appends the records to `cipher`, after any pending handshake messages
    /// or alerts.
    pub fn seal(&mut self, plain: &[u8], cipher: &mut impl Write) {
        match &mut self.state {
            HandshakeState::Open(connection) => {
                connection.writer().write_all(plain).expect("the connection has no buffer limit");
                write(connection, cipher);
            }
            HandshakeState::Failed(alert) => {
                cipher.write_all(&std::mem::take(alert)).expect("writing to memory cannot fail")
            }
            HandshakeState::Greeting(..) | HandshakeState::Greeted(..) => {}
        }
    }

    /// Returns whether handshake messages or alerts are waiting to be sent. [`Tls::seal`] writes
    /// them.
    pub fn has_output(&self) -> bool {
        match &self.state {
            HandshakeState::Open(connection) => connection.wants_write(),
            HandshakeState::Failed(alert) => !alert.is_empty(),
            HandshakeState::Greeting(..) | HandshakeState::Greeted(..) => false,
        }
    }

    /// Returns whether plaintext can be encrypted: the handshake is complete and the connection has
    /// not failed.
    pub fn may_seal(&self) -> bool {
        self.established().is_some()
    }

    /// Returns how many bytes of an incomplete record are buffered. They cannot be decrypted until
    /// the rest arrives.
    pub fn arriving(&self) -> usize {
        self.records.arrived
    }

    /// Returns the estimated CPU cost of decrypting all records so far, as an equivalent number of
    /// bytes. Small records count as more than their size, because each record has a fixed
    /// overhead.
    pub fn work(&self) -> usize {
        self.records.work
    }

    /// Returns whether the peer has sent `close_notify`, which means that no more data follows.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Queues a `close_notify` alert, which signals to the peer that no more data follows.
    pub fn end(&mut self) {
        if let HandshakeState::Open(connection) = &mut self.state {
            connection.send_close_notify();
        }
    }
}

impl fmt::Debug for HandshakeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Greeting(..) => "Greeting",
            Self::Greeted(..) => "Greeted",
            Self::Open(_) => "Open",
            Self::Failed(_) => "Failed",
        })
    }
}

impl HandshakeState {
    fn open(mut connection: Connection) -> Self {
        connection.set_buffer_limit(None); // no limit needed: each call drains the buffers
        Self::Open(connection)
    }
}

/// Feeds a whole or partial TLS record to `connection` and appends the decrypted data to `plain`.
/// Data decrypted before an error is appended too.
fn open(
    connection: &mut Connection,
    record: &[u8],
    plain: &mut BytesMut,
) -> Result<IoState, rustls::Error> {
    feed(record, |bytes| connection.read_tls(bytes))?;
    let result = connection.process_new_packets();
    let mut reader = connection.reader();
    while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
        let length = chunk.len();
        plain.extend_from_slice(chunk);
        reader.consume(length);
    }
    result
}

/// Writes all pending TLS output of `connection` to `cipher`.
fn write(connection: &mut Connection, cipher: &mut impl Write) {
    while connection.wants_write() {
        connection.write_tls(cipher).expect("writing to memory cannot fail");
    }
}

/// Passes all of `record` to `read_tls`, which fails if a handshake message exceeds the size limit
/// of `rustls`.
fn feed(
    mut record: &[u8],
    mut read_tls: impl FnMut(&mut &[u8]) -> io::Result<usize>,
) -> Result<(), rustls::Error> {
    while !record.is_empty() {
        read_tls(&mut record).map_err(|error| rustls::Error::General(error.to_string()))?;
    }
    Ok(())
}

// The tests include a file of the testkit, which uses this name for the crate.
#[cfg(test)]
extern crate self as kvstore_tls;
#[cfg(test)]
mod tests;
