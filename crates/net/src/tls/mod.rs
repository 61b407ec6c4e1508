//! TLS for one connection, as a state machine that converts bytes and does no socket I/O. Nodes, clients
//! and the load generator share it.
//!
//! Both sides present a certificate. A node also completes the handshake with a client that has none, because
//! health probes cannot present one. [`Tls::peer`] returns the peer's certificate; permissions are checked
//! elsewhere.
//!
//! Nodes use only TLS 1.3. A gateway's listener also accepts TLS 1.2. The gateway has its own rules for
//! certificates without a kvstore identity, which it builds from the public submodules.

pub mod certificate;
pub mod chain;
mod credential;
pub mod pem;
mod records;
pub mod rejection;
mod revoked;
pub mod signers;
pub mod verifier;

use std::fmt;
use std::io::{self, BufRead, Write};
use std::sync::{Arc, OnceLock};

use bytes::BytesMut;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::{Accepted, AcceptedAlert, Acceptor, ServerConfig};
use rustls::{AlertDescription, ClientConfig, ClientConnection, Connection, InvalidMessage, IoState};
use thiserror::Error;

pub use self::certificate::{Certificate, CertificateError, ClientChain, NOTICE_SECONDS, day};
use self::chain::Chain;
pub use self::credential::{
    Credential, CredentialError, CredentialFiles, Expiry, RELOAD_PERIOD, gateway_config, is_split_credential,
    provider,
};
pub use self::pem::PemError;
pub use self::records::MAX_RECORD_BYTES;
use self::records::Records;
pub use self::revoked::Revoked;

/// The first byte of every TLS connection: the content type of a handshake record.
pub const FIRST_BYTE: u8 = 0x16;
/// The DNS name that every node's certificate contains, and that clients verify in place of the host name.
/// Certificates therefore stay valid when a node's address changes.
pub const NODE_NAME: &str = "node.kvstore";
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
    #[error(
        "the peer does not use TLS: use it on both sides or on neither (for `kvstore`, see --tls and KVSTORE_TLS)"
    )]
    Plain,
    /// The two sides have no TLS version, cipher suite or key exchange in common.
    #[error("the peer must support TLS 1.3 with X25519 or P-256 ({0:?})")]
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
            rustls::Error::InvalidCertificate(error) => Self::Certificate(verifier::take_reason(&error)),
            rustls::Error::PeerIncompatible(why) => Self::Incompatible(why),
            error => Self::Protocol(error),
        }
    }
}

/// Returns the time by which certificates are checked, in seconds since 1970.
pub fn unix_now() -> i64 {
    rejection::seconds(UnixTime::now())
}

/// Returns the server name that every outgoing connection expects.
fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("NODE_NAME is a valid DNS name")
}

/// Returns a message that explains a TLS alert from the peer and what to do about it.
fn describe_alert(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateExpired => {
            "the peer reports that a certificate has expired or is not valid yet"
        }
        AlertDescription::UnknownCA => {
            "the peer does not trust the CA that signed this certificate: use a certificate for this \
             cluster"
        }
        AlertDescription::DecryptError => {
            "the peer does not trust the CA or signature algorithm of this certificate, or the \
             private key does not match: see the peer's log"
        }
        AlertDescription::UnsupportedCertificate => {
            "the peer does not accept this certificate for this purpose: a client needs clientAuth \
             in its extended key usage, and a server needs a node certificate"
        }
        AlertDescription::CertificateRevoked => {
            "the peer reports that this certificate was revoked: request a new one"
        }
        AlertDescription::CertificateRequired => "the peer requires a certificate: pass one with --tls FILE",
        AlertDescription::AccessDenied => "the peer reports that this certificate belongs to another cluster",
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "the peer does not accept this certificate: see the peer's log for the reason"
        }
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            "the peer has no TLS version, cipher or key type in common with this side: use TLS 1.3, and \
             P-256, P-384, Ed25519 or RSA keys"
        }
        _ => "the peer closed the connection with a TLS alert",
    }
}

/// The local certificate chain, kept to explain why a peer rejected it. The peer's TLS alert is only a
/// one-byte code and carries no details.
#[derive(Debug)]
struct Local {
    chain: Arc<Chain>,
    /// The verifier that has last accepted the peer of a dialled connection.
    nodes: Arc<dyn ServerCertVerifier>,
    /// Why the credential files could not be reloaded, if that failed.
    reload_error: Option<Arc<str>>,
}

impl Local {
    /// Explains `alert` and names the local certificate that it is about. Returns `None` if it is not about a
    /// certificate.
    fn explain(&self, alert: AlertDescription) -> Option<String> {
        let leaf = self.chain.leaf();
        let details = match alert {
            AlertDescription::CertificateExpired => self.chain.explain_expiry_alert(unix_now()),
            AlertDescription::UnknownCA
            | AlertDescription::DecryptError
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::AccessDenied
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown => {
                format!("presented {leaf}, serial {}, issued by {:?}", leaf.serial, leaf.issuer)
            }
            _ => return None,
        };
        let reload = self.reload_error.as_ref().map(|error| format!("; {error}")).unwrap_or_default();
        Some(format!("{} ({details}){reload}", describe_alert(alert)))
    }
}

/// The TLS state of one side of a connection.
#[derive(Debug)]
pub struct Tls {
    state: HandshakeState,
    /// The peer's certificate, available once the handshake is complete.
    peer: Option<Result<Certificate, CertificateError>>,
    /// The result of [`Tls::client_chain`], which is parsed only on demand.
    client_chain: OnceLock<Option<Box<ClientChain>>>,
    has_ended: bool,
    claims_to_be_node: bool,
    records: Records,
    local: Option<Local>,
}

enum HandshakeState {
    /// The server is waiting for the TLS `ClientHello`, which can be parsed without cryptography.
    Greeting(Acceptor, Arc<ServerConfig>),
    /// The TLS `ClientHello` has arrived and waits for [`Tls::respond`]. The buffer holds any bytes that
    /// followed it.
    Greeted(Box<Accepted>, Arc<ServerConfig>, Vec<u8>),
    /// The handshake is in progress or complete.
    Open(Connection),
    /// The connection has failed. The buffer holds the alert that remains to be sent.
    Failed(Vec<u8>),
}

impl Tls {
    fn new(state: HandshakeState) -> Self {
        Self {
            state,
            peer: None,
            client_chain: OnceLock::new(),
            has_ended: false,
            claims_to_be_node: false,
            records: Records::default(),
            local: None,
        }
    }

    fn presenting(self, local: Local) -> Self {
        Self { local: Some(local), ..self }
    }

    /// Converts a `rustls` error, and names the local certificate if the peer rejected it.
    fn explain(&self, error: rustls::Error) -> TlsError {
        let explained = match (&error, &self.local) {
            (rustls::Error::AlertReceived(alert), Some(local)) => local.explain(*alert),
            _ => None,
        };
        explained.map_or_else(|| error.into(), TlsError::Rejected)
    }

    /// Starts TLS with `config` on a connection from one node to another, whose certificate names its `host`.
    pub fn dial_host(config: &Arc<ClientConfig>, host: ServerName<'static>) -> Self {
        // An HTTP server would otherwise abort the handshake, and the caller could not report what runs at the address.
        Self::connect(config, host, vec![NODE_PROTOCOL.to_vec(), b"http/1.1".to_vec()])
    }

    fn dial(config: &Arc<ClientConfig>, protocols: Vec<Vec<u8>>) -> Self {
        Self::connect(config, node_name(), protocols)
    }

    fn connect(config: &Arc<ClientConfig>, name: ServerName<'static>, protocols: Vec<Vec<u8>>) -> Self {
        let connection = ClientConnection::new_with_alpn(config.clone(), name, protocols);
        Self::new(HandshakeState::open(
            connection.expect("the configuration was validated when it was built").into(),
        ))
    }

    /// Starts TLS with `config` on an accepted connection.
    pub fn accept(config: &Arc<ServerConfig>) -> Self {
        Self::new(HandshakeState::Greeting(Acceptor::default(), config.clone()))
    }

    /// Decrypts the bytes in `cipher` and appends the plaintext to `plain`. All decrypted data is returned by
    /// this call; none stays buffered.
    ///
    /// # Errors
    /// Any error is fatal to the connection. If [`Tls::has_output`] is true afterwards, an alert remains to
    /// be sent to the peer.
    pub fn open(&mut self, mut cipher: &[u8], plain: &mut BytesMut) -> Result<(), TlsError> {
        while !cipher.is_empty() && !self.has_ended {
            match &mut self.state {
                HandshakeState::Failed(_) => break,
                HandshakeState::Greeted(_, _, early) => {
                    early.extend_from_slice(cipher);
                    break;
                }
                HandshakeState::Greeting(acceptor, config) => {
                    let mut record = self.records.next(&mut cipher);
                    let mut read = Ok(0);
                    while read.is_ok() && !record.is_empty() {
                        read = acceptor.read_tls(&mut record);
                    }
                    let accepted = read
                        .map_err(oversized_handshake)
                        .and_then(|_| acceptor.accept().map_err(|(error, alert)| (error, Some(alert))));
                    match accepted {
                        Ok(None) => {}
                        Ok(Some(accepted)) => {
                            let protocols = accepted.client_hello().alpn();
                            self.claims_to_be_node =
                                protocols.is_some_and(|mut names| names.any(|name| name == NODE_PROTOCOL));
                            self.state =
                                HandshakeState::Greeted(Box::new(accepted), config.clone(), Vec::new());
                        }
                        Err((error, alert)) => return Err(self.fail(error, alert)),
                    }
                }
                HandshakeState::Open(connection) => {
                    let (before, is_handshaking) = (plain.len(), connection.is_handshaking());
                    let result = open(connection, self.records.next(&mut cipher), plain);
                    let said = (!is_handshaking).then_some(plain.len() - before);
                    match result.and_then(|state| self.records.on_opened(said).map(|()| state)) {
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
        if let HandshakeState::Open(connection) = &self.state
            && self.peer.is_none()
            && !connection.is_handshaking()
        {
            let shown = connection.peer_certificates().and_then(|chain| chain.first());
            self.peer = shown.map(|certificate| Certificate::read(certificate));
        }
        Ok(())
    }

    /// Responds to the client's hello if it has fully arrived, and otherwise does nothing.
    ///
    /// # Errors
    /// See [`Tls::open`].
    pub fn respond(&mut self, plain: &mut BytesMut) -> Result<(), TlsError> {
        match std::mem::replace(&mut self.state, HandshakeState::Failed(Vec::new())) {
            HandshakeState::Greeted(accepted, config, early) => match accepted.into_connection(config) {
                Ok(connection) => {
                    self.state = HandshakeState::open(connection.into());
                    self.open(&early, plain)
                }
                Err((error, alert)) => Err(self.fail(error, Some(alert))),
            },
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

    /// Returns whether the next step of an incoming handshake needs public-key cryptography, which takes a
    /// fraction of a millisecond, or a few with a large RSA key.
    pub fn is_costly(&self) -> bool {
        match &self.state {
            HandshakeState::Greeted(..) => true,
            HandshakeState::Open(Connection::Server(connection)) => connection.is_handshaking(),
            _ => false,
        }
    }

    /// Returns whether the peer announced through ALPN that it is a node. This is not authenticated, so any
    /// client can announce it.
    pub fn claims_to_be_node(&self) -> bool {
        self.claims_to_be_node
    }

    /// Encrypts `plain` and appends the records to `cipher`, after any pending handshake messages or alerts.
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

    /// Returns whether handshake messages or alerts are waiting to be sent. [`Tls::seal`] writes them.
    pub fn has_output(&self) -> bool {
        match &self.state {
            HandshakeState::Open(connection) => connection.wants_write(),
            HandshakeState::Failed(alert) => !alert.is_empty(),
            HandshakeState::Greeting(..) | HandshakeState::Greeted(..) => false,
        }
    }

    /// Returns whether plaintext can be encrypted: the handshake is complete and the connection has not
    /// failed.
    pub fn may_seal(&self) -> bool {
        matches!(&self.state, HandshakeState::Open(connection) if !connection.is_handshaking())
    }

    /// Returns how many bytes of an incomplete record are buffered. They cannot be decrypted until the rest
    /// arrives.
    pub fn arriving(&self) -> usize {
        self.records.arrived
    }

    /// Returns the estimated CPU cost of decrypting all records so far, as an equivalent number of bytes.
    /// Small records count as more than their size, because each record has a fixed overhead.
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

    /// Returns the peer's certificate, or `None` if the handshake is incomplete or the peer presented none.
    pub fn peer(&self) -> Option<&Result<Certificate, CertificateError>> {
        self.peer.as_ref()
    }

    /// Returns the certificates with which the peer has completed the handshake, or `None` if the handshake is
    /// incomplete or the peer presented none.
    pub fn client_chain(&self) -> Option<&ClientChain> {
        let HandshakeState::Open(connection) = &self.state else { return None };
        let shown = connection.peer_certificates().filter(|_| !connection.is_handshaking())?;
        self.client_chain.get_or_init(|| ClientChain::read(shown).map(Box::new)).as_deref()
    }

    /// Checks that `credential` would still accept the node at the other end of this dialled connection. The
    /// chain is verified again only if the credential has changed or the node's certificate has expired.
    ///
    /// # Errors
    /// Returns the error that a new handshake would have.
    pub fn recheck_node(&mut self, credential: &Credential) -> Result<(), TlsError> {
        self.recheck_node_at(credential, UnixTime::now())
    }

    fn recheck_node_at(&mut self, credential: &Credential, now: UnixTime) -> Result<(), TlsError> {
        let (HandshakeState::Open(connection), Some(Ok(peer)), Some(local)) =
            (&self.state, &self.peer, &mut self.local)
        else {
            return Ok(());
        };
        let nodes = credential.local(None).nodes;
        if (!Arc::ptr_eq(&nodes, &local.nodes) || peer.expires < rejection::seconds(now))
            && let Some([leaf, between @ ..]) = connection.peer_certificates()
        {
            nodes.verify_server_cert(leaf, between, &node_name(), &[], now)?;
            local.nodes = nodes;
        }
        Ok(())
    }

    /// Returns whether this side has presented another certificate than that of `credential`.
    pub fn presents_other_than(&self, credential: &Credential) -> bool {
        self.local.as_ref().is_some_and(|local| local.chain.leaf() != credential.local(None).chain.leaf())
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

/// Feeds a whole or partial TLS record to `connection` and appends the decrypted data to `plain`. Data
/// decrypted before an error is appended too.
fn open(
    connection: &mut Connection,
    mut record: &[u8],
    plain: &mut BytesMut,
) -> Result<IoState, rustls::Error> {
    while !record.is_empty() {
        connection.read_tls(&mut record).map_err(|error| oversized_handshake(error).0)?;
    }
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

/// Converts the I/O error that `rustls` returns for a handshake message that exceeds its size limit.
fn oversized_handshake(error: io::Error) -> (rustls::Error, Option<AcceptedAlert>) {
    (rustls::Error::General(error.to_string()), None)
}

#[cfg(test)]
mod tests;
