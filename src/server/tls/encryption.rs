//! Which connections speak TLS, and whom certificates let in.

use std::collections::{BTreeMap, BTreeSet};

use crate::net::{ConnectionId, Socket};
use crate::server::conn::connections::{Hub, Party};
use crate::server::conn::hub::CloseCause;
use crate::server::peers::Failure;
use crate::tls::{Certificate, Credential, Tls};
use crate::types::NodeId;
use crate::types::identity::{Identity, Who};
use crate::wire::client::SecurityStatus;
use crate::wire::hello::{Refusal, RefusalReason};

/// Who is put out in one turn, at most: each takes a write of its own, and there may be tens of thousands.
pub(crate) const PUT_OUT_PER_TURN: usize = 64;

/// What connections may speak.
#[derive(Clone, Debug, Default)]
pub struct Encryption {
    /// What this node shows of itself. Without it there is no TLS.
    credential: Option<Credential>,
    /// Whether plain text is taken where there is TLS, too. Whoever speaks it may do everything.
    pub(crate) takes_plain: bool,
    /// The entries of `--peers` whose next dial is in plain text, while that is taken: a node that knows no TLS yet ends
    /// the connection. For each, whether such a dial was made.
    plain_next: BTreeMap<usize, bool>,
    /// Whether others than this machine may come in with plain text.
    pub(crate) is_exposed: bool,
    /// Why the files of the credential are not read anew, for `status`.
    pub(crate) trouble: String,
    /// Who is still to be put out: those whose certificate was revoked, or whose authority is believed no more.
    unwanted: Vec<(ConnectionId, Unwanted)>,
    /// The nodes whose certificates have client permissions. `None` while this node has no configuration, and so no data.
    members: Option<BTreeSet<NodeId>>,
}

#[derive(Clone, Copy, Debug)]
enum Unwanted {
    Certificate,
    Authority,
    RemovedNode,
}

impl Encryption {
    /// TLS with this credential; and plain text, too, while a running cluster moves from one to the other.
    #[must_use]
    pub fn new(credential: Credential, takes_plain: bool) -> Self {
        Self { credential: Some(credential), takes_plain, ..Self::default() }
    }

    /// Returns the credential in use, or `None` without TLS.
    pub(crate) fn credential(&self) -> Option<&Credential> {
        self.credential.as_ref()
    }

    /// What `status` tells of it.
    pub(crate) fn status(&self) -> SecurityStatus {
        let expiry = self.credential.as_ref().map(Credential::expiry);
        SecurityStatus {
            insecure: self.is_exposed,
            certificate_expires: expiry.as_ref().map(|expiry| expiry.at.try_into().unwrap_or(0)),
            expiring_ca: expiry.and_then(|expiry| expiry.ca).unwrap_or_default(),
            trouble: self.trouble.clone(),
        }
    }

    /// Whether the node's own port takes TLS only.
    pub(crate) fn refuses_plain(&self) -> bool {
        self.credential.is_some() && !self.takes_plain
    }

    /// The TLS state for a connection that came in, if this node speaks TLS.
    pub(crate) fn accept(&self) -> Option<Tls> {
        self.credential.as_ref().map(Credential::accept)
    }

    /// What a dial to an entry begins with, if it speaks TLS.
    pub(crate) fn dial(&mut self, entry: usize) -> Option<Tls> {
        if let Some(is_tried) = self.plain_next.get_mut(&entry) {
            *is_tried = true;
            return None;
        }
        self.credential.as_ref().map(Credential::dial_as_node)
    }

    /// A dial to an entry has failed. TLS and plain text are tried by turns, also if a dial and an inquiry fail together.
    pub(crate) fn on_dial_failed(&mut self, entry: usize, failure: Failure) {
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
    pub(crate) fn identify(&self, tls: Option<&Tls>) -> Result<Option<Identity>, Refusal> {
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

    /// Rejects a client that uses the certificate of a node that is not a member.
    pub(crate) fn check_client(&self, identity: Option<&Identity>) -> Result<(), Refusal> {
        match (identity.map(Identity::who), &self.members) {
            (Some(Who::Node(node)), Some(members)) if !members.contains(node) => Err(Refusal::new(
                RefusalReason::Certificate,
                format!(
                    "node {node} is not a member, so its certificate has no client permissions: use a user's certificate"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Sets the current members, and marks the client and HTTP connections of removed nodes for closing.
    pub(crate) fn set_members<S: Socket>(&mut self, hub: &Hub<S>, members: Option<BTreeSet<NodeId>>) {
        if self.members == members {
            return;
        }
        self.members = members;
        for (id, connection) in hub.connections() {
            if matches!(connection.party, Party::Client(_) | Party::Http(_))
                && let Some(Ok(certificate)) = connection.stream.tls().and_then(Tls::peer)
                && self.check_client(Some(&certificate.identity)).is_err()
            {
                self.unwanted.push((id, Unwanted::RemovedNode));
            }
        }
    }

    /// Whether a connection may be a node's; if it says which, that one's.
    pub(crate) fn identify_node(&self, tls: Option<&Tls>, says: Option<NodeId>) -> Result<(), Refusal> {
        let refused = |why: String| Err(Refusal::new(RefusalReason::Certificate, why));
        match self.identify(tls)?.as_ref().map(Identity::who) {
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
    pub(crate) fn renew<S: Socket>(&mut self, hub: &Hub<S>, credential: Credential) {
        let before = self.credential.as_ref();
        let is_doubted = before.is_some_and(|before| !credential.believes_all_of(before));
        let judge = |tls: &Tls| match tls.peer() {
            _ if is_doubted => Some(Unwanted::Authority),
            Some(Ok(Certificate { serial, .. })) if credential.revoked().has(serial) => {
                Some(Unwanted::Certificate)
            }
            _ => None,
        };
        let connections = hub.connections();
        let unwanted =
            connections.filter_map(|(id, connection)| Some((id, judge(connection.stream.tls()?)?)));
        self.unwanted.extend(unwanted);
        self.credential = Some(credential);
    }

    /// Whether some are still to be put out.
    pub(crate) fn has_unwanted(&self) -> bool {
        !self.unwanted.is_empty()
    }

    /// Makes those connections fail that are unwanted since [`Encryption::renew`], as many as one turn may end.
    pub(crate) fn put_out<S: Socket>(&mut self, hub: &mut Hub<S>) {
        let kept = self.unwanted.len().saturating_sub(PUT_OUT_PER_TURN);
        for (id, why) in self.unwanted.split_off(kept) {
            let Some(connection) = hub.get(id) else { continue };
            let cause = match (&connection.party, why, self.identify(connection.stream.tls())) {
                (_, Unwanted::Authority, _) => CloseCause::Own("an authority is believed no more"),
                (_, Unwanted::RemovedNode, _) => CloseCause::Own("its certificate is that of a removed node"),
                (Party::Http(_), ..) => CloseCause::Own("its certificate was revoked"),
                (.., Err(refusal)) => refusal.into(),
                _ => continue,
            };
            hub.fail(id, cause);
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
