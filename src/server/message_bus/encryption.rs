//! Which connections speak TLS, and whom certificates let in.

use std::collections::BTreeMap;

use super::{MessageBus, Party};
use crate::net::{ConnectionId, Socket};
use crate::server::dialler::Failure;
use crate::server::http;
use crate::server::hub::{CloseCause, Connection};
use crate::server::traffic::HandshakeEnd;
use crate::tls::{self, Certificate, Credential, Tls};
use crate::types::NodeId;
use crate::types::identity::{Identity, Who};
use crate::wire::client::SecurityStatus;
use crate::wire::hello::{Refusal, RefusalReason};

/// Who is put out in one turn, at most: each takes a write of its own, and there may be tens of thousands.
pub(super) const PUT_OUT_PER_TURN: usize = 64;

/// What connections may speak.
#[derive(Debug, Default)]
pub struct Encryption {
    /// What this node shows of itself. Without it there is no TLS.
    credential: Option<Credential>,
    /// Whether plain text is taken where there is TLS, too. Whoever speaks it may do everything.
    pub(super) takes_plain: bool,
    /// The entries of `--peers` whose next dial is in plain text, while that is taken: a node that knows no TLS yet ends
    /// the connection. For each, whether such a dial was made.
    plain_next: BTreeMap<usize, bool>,
    /// Whether others than this machine may come in with plain text.
    is_exposed: bool,
    /// Why the files of the credential are not read anew, for `status`.
    trouble: String,
    /// Who is still to be put out: those whose certificate was revoked, or whose authority is believed no more.
    unwanted: Vec<(ConnectionId, Unwanted)>,
}

#[derive(Clone, Copy, Debug)]
enum Unwanted {
    Certificate,
    Authority,
}

impl Encryption {
    /// TLS with this credential; and plain text, too, while a running cluster moves from one to the other.
    #[must_use]
    pub fn new(credential: Credential, takes_plain: bool) -> Self {
        Self { credential: Some(credential), takes_plain, ..Self::default() }
    }

    /// What `status` tells of it.
    pub(super) fn status(&self) -> SecurityStatus {
        let expires = self.credential.as_ref().map(Credential::expires);
        SecurityStatus {
            insecure: self.is_exposed,
            certificate_expires: expires.map(|expires| expires.try_into().unwrap_or(0)),
            trouble: self.trouble.clone(),
        }
    }

    fn refuses_plain(&self) -> bool {
        self.credential.is_some() && !self.takes_plain
    }

    /// What a dial to an entry begins with, if it speaks TLS.
    pub(super) fn dial(&mut self, entry: usize) -> Option<Tls> {
        if let Some(is_tried) = self.plain_next.get_mut(&entry) {
            *is_tried = true;
            return None;
        }
        self.credential.as_ref().map(Credential::dial_as_node)
    }

    /// A dial to an entry has failed. TLS and plain text are tried by turns, also if a dial and an inquiry fail together.
    pub(super) fn on_dial_failed(&mut self, entry: usize, failure: Failure) {
        // Where nobody listens, the next process may know TLS.
        if self.plain_next.get(&entry) == Some(&true) || failure == Failure::Refused {
            self.plain_next.remove(&entry);
        } else if self.takes_plain && failure == Failure::ClosedEarly {
            self.plain_next.insert(entry, false);
        }
    }

    /// Whose certificate the other end has shown; nobody's in plain text.
    ///
    /// # Errors
    /// Why it may not come in.
    fn identify(&self, tls: Option<&Tls>) -> Result<Option<Identity>, Refusal> {
        let refused = |why: String| Err(Refusal::new(RefusalReason::Certificate, why));
        let (Some(credential), Some(tls)) = (&self.credential, tls) else { return Ok(None) };
        let Some(shown) = tls.peer() else {
            return refused(
                "a certificate is needed here: give one, with --tls FILE or, in curl, with --cert FILE"
                    .to_owned(),
            );
        };
        let Certificate { identity, serial, .. } = match shown {
            Ok(certificate) => certificate,
            Err(error) => return refused(error.to_string()),
        };
        if credential.revoked().has(serial) {
            return refused(format!(
                "the certificate {serial} of {} was revoked: ask for another",
                identity.who()
            ));
        }
        let own = credential.certificate().identity.cluster();
        match identity.cluster() {
            cluster if cluster == own => Ok(Some(identity.clone())),
            other => refused(format!(
                "the certificate is one of cluster {other:?}, and this node's of cluster {own:?}: take the file \
                 that was made for this cluster"
            )),
        }
    }
}

impl<S: Socket> MessageBus<S> {
    /// Says whether others than this machine may come in with plain text.
    pub fn set_exposed(&mut self, is_exposed: bool) {
        self.encryption.is_exposed = is_exposed;
    }

    /// Says why the files of the credential are not read anew; nothing, if they are.
    pub fn set_credential_trouble(&mut self, trouble: &str) {
        trouble.clone_into(&mut self.encryption.trouble);
    }

    /// The first bytes of a connection that came in have arrived: they say what it speaks. Whether it may go on so.
    pub(super) fn on_first_bytes(&mut self, id: ConnectionId) -> Result<bool, CloseCause> {
        let Some(Connection { stream, party, .. }) = self.hub.get_mut(id) else { return Ok(false) };
        let Some(first) = stream.input.first().filter(|_| stream.tls().is_none()) else { return Ok(true) };
        let speaks_http = http::is_first_byte(*first);
        if *first != tls::FIRST_BYTE {
            // Whoever comes in at the side door has no certificate, and gets at figures only.
            let refuses = self.encryption.refuses_plain() && matches!(party, Party::Unknown);
            if refuses {
                self.refuse_plain(id, speaks_http);
            }
            return Ok(!refuses);
        }
        let Some(credential) = &self.encryption.credential else {
            // In plain text, which the other end knows for what it is.
            let why = "it speaks TLS, and this node was started without --tls FILE";
            self.refuse(id, Refusal::new(RefusalReason::Certificate, why));
            return Ok(false);
        };
        stream.secure(credential.accept())?;
        Ok(true)
    }

    fn refuse_plain(&mut self, id: ConnectionId, speaks_http: bool) {
        let why = "this node speaks TLS only: give a certificate with --tls FILE";
        if !speaks_http {
            return self.refuse(id, Refusal::new(RefusalReason::Certificate, why));
        }
        if let Some(connection) = self.hub.get_mut(id) {
            let answer = http::Answer::line("400 Bad Request", "this node speaks TLS only: ask https://");
            answer.encode(http::LAST, connection.stream.output());
        }
        self.dismiss(id);
    }

    /// Whose certificate is behind a connection; nobody's in plain text.
    pub(super) fn identify(&self, id: ConnectionId) -> Result<Option<Identity>, Refusal> {
        let tls = self.hub.get(id).and_then(|connection| connection.stream.tls());
        self.encryption.identify(tls)
    }

    /// Whether a connection may be a node's; if it says which, that one's.
    pub(super) fn identify_node(&self, id: ConnectionId, says: Option<NodeId>) -> Result<(), Refusal> {
        let refused = |why: String| Err(Refusal::new(RefusalReason::Certificate, why));
        match self.identify(id)?.as_ref().map(Identity::who) {
            None => Ok(()),
            Some(Who::Node(node)) if says.is_none_or(|says| says == *node) => Ok(()),
            Some(Who::Node(node)) => refused(format!(
                "it says that it is node {}, and its certificate is that of node {node}: give each node its own file",
                says.unwrap_or(*node)
            )),
            Some(Who::User { name, .. }) => {
                refused(format!("the certificate of {name:?} is a user's: a node needs one of its own"))
            }
        }
    }

    /// This node's certificate was renewed, or others were revoked: who has shown one of those is put out. If an authority is
    /// believed no more, all must come anew, since nobody has noted who was let in by which. Everybody is looked at, and that
    /// takes its time; but no stranger can cause it.
    pub fn renew(&mut self, credential: Credential) {
        let before = self.encryption.credential.as_ref();
        let is_doubted = before.is_some_and(|before| !credential.believes_all_of(before));
        let judge = |tls: &Tls| match tls.peer() {
            _ if is_doubted => Some(Unwanted::Authority),
            Some(Ok(Certificate { serial, .. })) if credential.revoked().has(serial) => {
                Some(Unwanted::Certificate)
            }
            _ => None,
        };
        let connections = self.hub.connections();
        let unwanted =
            connections.filter_map(|(id, connection)| Some((id, judge(connection.stream.tls()?)?)));
        self.encryption.unwanted.extend(unwanted);
        self.encryption.credential = Some(credential);
    }

    /// Whether some are still to be put out.
    pub(super) fn has_unwanted(&self) -> bool {
        !self.encryption.unwanted.is_empty()
    }

    /// Puts out whoever is unwanted since [`MessageBus::renew`], as many as one turn may.
    pub(super) fn put_out(&mut self) {
        for _ in 0..PUT_OUT_PER_TURN {
            let Some((id, why)) = self.encryption.unwanted.pop() else { break };
            match (self.hub.get(id).map(|connection| &connection.party), why, self.identify(id)) {
                (Some(_), Unwanted::Authority, _) => {
                    self.close(id, &CloseCause::Own("an authority is believed no more"));
                }
                (Some(Party::Http(_)), ..) => self.close(id, &CloseCause::Own("its certificate was revoked")),
                (Some(_), _, Err(refusal)) => self.refuse(id, refusal),
                _ => {}
            }
        }
        self.settle();
    }

    /// TLS with the other end has failed. It is logged here; the other end has an alert by now.
    pub(super) fn on_tls_failed(&mut self, id: ConnectionId, error: &tls::TlsError) {
        let Some(connection) = self.hub.get(id) else { return };
        match connection.party {
            Party::Dialled(entry) => {
                let line = format!("no link to {}: {error}", self.peers.address(entry));
                self.peers.on_refusal(entry, &line);
                self.log.warn(self.hub.now, line);
            }
            Party::Peer | Party::Claimant => {
                self.log.warn(self.hub.now, format!("a link has ended: {error}"));
            }
            _ => {
                if matches!(connection.party, Party::Unknown) {
                    self.traffic.on_handshake(HandshakeEnd::Failed);
                }
                let from = self.from(id);
                let line = match error {
                    tls::TlsError::Refused(why) => {
                        format!("somebody{from} refuses this node: {why}, unless the wrong file is there")
                    }
                    error => format!("refused a connection{from}: {error}"),
                };
                self.log.warn_of_stranger(self.hub.now, line);
            }
        }
        if let Some(party) = self.dismiss(id) {
            self.on_parted(id, party, &CloseCause::Refusal);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_was_down_is_dialled_over_tls_first() {
        let mut encryption = Encryption { takes_plain: true, ..Encryption::default() };
        encryption.on_dial_failed(0, Failure::ClosedEarly);
        encryption.on_dial_failed(0, Failure::Refused);
        assert!(encryption.plain_next.is_empty());
    }

    #[test]
    fn plain_text_is_tried_once_however_many_dials_over_tls_failed_together() {
        for together in 1..=3 {
            let mut encryption = Encryption { takes_plain: true, ..Encryption::default() };
            (0..together).for_each(|_| encryption.on_dial_failed(0, Failure::ClosedEarly));
            assert!(encryption.plain_next.contains_key(&0));
            encryption.dial(0);
            encryption.on_dial_failed(0, Failure::Refusal);
            assert!(encryption.plain_next.is_empty());
        }
    }
}
