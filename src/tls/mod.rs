//! TLS 1.3 for one stream: bytes in, bytes out, no socket and no clock of ours. Nodes, clients and the load generator
//! share it, and it is the only module that names `rustls`.
//!
//! Both ends show a certificate, except that a node also lets in who has none: probes cannot show one. Whom a
//! certificate names is told by [`Tls::peer`]; what that one may do is decided elsewhere.

mod certificate;
mod chain;
mod credential;
mod pem;
mod records;
mod rejection;
mod revoked;
mod verifier;

use std::fmt;
use std::io::{self, BufRead, Write};
use std::sync::Arc;

use bytes::BytesMut;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::{Accepted, AcceptedAlert, Acceptor, ServerConfig};
use rustls::{AlertDescription, ClientConfig, ClientConnection, Connection, InvalidMessage, IoState};
use thiserror::Error;

pub use self::certificate::{Certificate, CertificateError, NOTICE_SECONDS, day};
use self::chain::Chain;
pub use self::credential::{Credential, CredentialError, CredentialFiles, Expiry};
pub use self::pem::PemError;
pub use self::records::MAX_RECORD_BYTES;
use self::records::Records;
pub use self::revoked::Revoked;

/// The first byte of a stream that speaks TLS: the type of a record with a part of a handshake.
pub const FIRST_BYTE: u8 = 0x16;
/// Every node's certificate has this DNS name, whatever its address: addresses change, and are not who a node is.
pub const NODE_NAME: &str = "node.kvstore";
/// The protocol that nodes name when they dial each other.
const NODE_PROTOCOL: &[u8] = b"kvstore-node";

/// Why a connection cannot go on.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum TlsError {
    /// The other end's certificate is not accepted. Whoever made it, or keeps the clocks, can act on it.
    #[error("{0}")]
    Certificate(String),
    /// The other end does not accept this one's.
    #[error("{0}")]
    Rejected(String),
    /// What arrives is no TLS.
    #[error(
        "it does not speak TLS there: start the node with --tls, or use neither --tls nor KVSTORE_TLS here"
    )]
    Plain,
    /// There is no version or cipher that both ends know.
    #[error("the other end must speak TLS 1.3, with X25519 or P-256 ({0:?})")]
    Incompatible(rustls::PeerIncompatible),
    /// The rules of TLS are broken.
    #[error("TLS failed: {0}")]
    Protocol(rustls::Error),
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> Self {
        match error {
            rustls::Error::AlertReceived(alert) => Self::Rejected(in_words(alert).to_owned()),
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Self::Plain,
            rustls::Error::InvalidCertificate(error) => Self::Certificate(verifier::take_reason(&error)),
            rustls::Error::PeerIncompatible(why) => Self::Incompatible(why),
            error => Self::Protocol(error),
        }
    }
}

/// Whom every dial expects.
fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("a valid name")
}

/// What the other end says in one byte, and what to do about it.
fn in_words(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateExpired => {
            "it says that a certificate has expired, or is not valid yet by its clock"
        }
        AlertDescription::UnknownCA => {
            "it does not know the authority that signed this certificate: take one that was made for this cluster"
        }
        AlertDescription::DecryptError => {
            "it does not know the authority that signed this certificate, or the way in which it was signed, or the \
             private key does not match: its log says which"
        }
        AlertDescription::UnsupportedCertificate => {
            "it takes this certificate for no such purpose: whoever dials needs clientAuth in its extended key usage, and \
             whoever is dialled must be a node"
        }
        AlertDescription::CertificateRevoked => "it says that this certificate was revoked: ask for another",
        AlertDescription::CertificateRequired => "it wants a certificate: give one with --tls FILE",
        AlertDescription::AccessDenied => "it belongs to another cluster than this certificate",
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "it does not accept this certificate: its log says why"
        }
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            "it has no version of TLS or no cipher in common with this end: TLS 1.3 is needed"
        }
        _ => "it has ended the connection",
    }
}

/// What the local end presents. An alert is a single byte, so the details of an error must come from here.
#[derive(Debug)]
struct Local {
    chain: Arc<Chain>,
    /// Why newer files are not in use, if they are not.
    reload_error: Option<Arc<str>>,
}

impl Local {
    /// Returns which local certificate `alert` is about, or `None` if it is not about a certificate.
    fn explain(&self, alert: AlertDescription) -> Option<String> {
        let leaf = self.chain.leaf();
        let details = match alert {
            AlertDescription::CertificateExpired => {
                self.chain.explain_expiry_alert(rejection::seconds(UnixTime::now()))
            }
            AlertDescription::UnknownCA
            | AlertDescription::DecryptError
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::AccessDenied
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown => {
                format!("this is {leaf}, serial {}, issued by {:?}", leaf.serial, leaf.issuer)
            }
            _ => return None,
        };
        let reload = self.reload_error.as_ref().map(|error| format!("; {error}")).unwrap_or_default();
        Some(format!("{} ({details}){reload}", in_words(alert)))
    }
}

/// One end of a connection.
#[derive(Debug)]
pub struct Tls {
    state: HandshakeState,
    /// Whose certificate the other end has shown, once the handshake is over.
    peer: Option<Result<Certificate, CertificateError>>,
    has_ended: bool,
    says_it_is_a_node: bool,
    records: Records,
    local: Option<Local>,
}

enum HandshakeState {
    /// Whoever has dialled says hello. To read that takes no arithmetic.
    Greeting(Acceptor, Arc<ServerConfig>),
    /// It has said hello, and perhaps more: see [`Tls::respond`].
    Greeted(Box<Accepted>, Arc<ServerConfig>, Vec<u8>),
    /// The handshake goes on, or is over.
    Open(Connection),
    /// There is only a reason left to send.
    Failed(Vec<u8>),
}

impl Tls {
    fn new(state: HandshakeState) -> Self {
        Self {
            state,
            peer: None,
            has_ended: false,
            says_it_is_a_node: false,
            records: Records::default(),
            local: None,
        }
    }

    fn presenting(self, local: Local) -> Self {
        Self { local: Some(local), ..self }
    }

    /// Converts an error of `rustls`, naming the local certificate if the other end has rejected it.
    fn explain(&self, error: rustls::Error) -> TlsError {
        let explained = match (&error, &self.local) {
            (rustls::Error::AlertReceived(alert), Some(local)) => local.explain(*alert),
            _ => None,
        };
        explained.map_or_else(|| error.into(), TlsError::Rejected)
    }

    fn dial(config: &Arc<ClientConfig>, protocols: Vec<Vec<u8>>) -> Self {
        let connection = ClientConnection::new_with_alpn(config.clone(), node_name(), protocols);
        Self::new(HandshakeState::open(
            connection.expect("a configuration that was checked when it was made").into(),
        ))
    }

    fn accept(config: &Arc<ServerConfig>) -> Self {
        Self::new(HandshakeState::Greeting(Acceptor::default(), config.clone()))
    }

    /// Takes in all of `cipher`, and appends what it says to `plain`. Nothing that can be read is left inside.
    ///
    /// # Errors
    /// The connection cannot go on. [`Tls::has_output`] may still have the reason for the other end.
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
                            self.says_it_is_a_node =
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
            // Only when it reads does rustls give back the room that a large record took.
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

    /// Answers the hello of whoever has dialled, if all of it is there.
    ///
    /// # Errors
    /// As [`Tls::open`].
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
            alert.write_all(&mut output).expect("memory takes all");
        }
        self.state = HandshakeState::Failed(output);
        error.into()
    }

    /// Whether the other end's hello waits for [`Tls::respond`].
    #[must_use]
    pub fn is_greeted(&self) -> bool {
        matches!(self.state, HandshakeState::Greeted(..))
    }

    /// Whether the next step of a handshake that the other end has begun takes arithmetic, and so a part of a millisecond.
    #[must_use]
    pub fn is_costly(&self) -> bool {
        match &self.state {
            HandshakeState::Greeted(..) => true,
            HandshakeState::Open(Connection::Server(connection)) => connection.is_handshaking(),
            _ => false,
        }
    }

    /// Whether the other end's hello has said that it comes from a node. Anybody can say so.
    #[must_use]
    pub fn says_it_is_a_node(&self) -> bool {
        self.says_it_is_a_node
    }

    /// Appends `plain` to `cipher` as records, behind what the handshake and the like have to send.
    pub fn seal(&mut self, plain: &[u8], cipher: &mut impl Write) {
        match &mut self.state {
            HandshakeState::Open(connection) => {
                connection.writer().write_all(plain).expect("there is no limit");
                write(connection, cipher);
            }
            HandshakeState::Failed(alert) => {
                cipher.write_all(&std::mem::take(alert)).expect("memory takes all")
            }
            HandshakeState::Greeting(..) | HandshakeState::Greeted(..) => {}
        }
    }

    /// Whether something must leave although there is no plaintext to seal.
    #[must_use]
    pub fn has_output(&self) -> bool {
        match &self.state {
            HandshakeState::Open(connection) => connection.wants_write(),
            HandshakeState::Failed(alert) => !alert.is_empty(),
            HandshakeState::Greeting(..) | HandshakeState::Greeted(..) => false,
        }
    }

    /// Whether plaintext may be sealed: not before the handshake is over.
    #[must_use]
    pub fn may_seal(&self) -> bool {
        matches!(&self.state, HandshakeState::Open(connection) if !connection.is_handshaking())
    }

    /// How many bytes there are of a record whose rest is still to come: nobody can read them before.
    #[must_use]
    pub fn arriving(&self) -> usize {
        self.records.arrived
    }

    /// What it took to open all that has arrived, as so many bytes in large records: small ones take longer than their
    /// bytes tell.
    #[must_use]
    pub fn work(&self) -> usize {
        self.records.work
    }

    /// Whether the other end has said that nothing follows.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Says that nothing follows.
    pub fn end(&mut self) {
        if let HandshakeState::Open(connection) = &mut self.state {
            connection.send_close_notify();
        }
    }

    /// The certificate that the other end has shown, if it has, once the handshake is over.
    #[must_use]
    pub fn peer(&self) -> Option<&Result<Certificate, CertificateError>> {
        self.peer.as_ref()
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
        connection.set_buffer_limit(None); // it holds nothing for longer than a call
        Self::Open(connection)
    }
}

/// Takes in a record or a part of one, and takes out all that can be read, also what came before an error.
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

/// Takes out all that has to leave.
fn write(connection: &mut Connection, cipher: &mut impl Write) {
    while connection.wants_write() {
        connection.write_tls(cipher).expect("memory takes all");
    }
}

/// A message of a handshake is longer than any.
fn oversized_handshake(error: io::Error) -> (rustls::Error, Option<AcceptedAlert>) {
    (rustls::Error::General(error.to_string()), None)
}

#[cfg(test)]
mod tests;
